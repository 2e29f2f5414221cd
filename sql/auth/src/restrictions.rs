//! Partial revokes: global privileges that do not apply to certain databases. See "Privilege Restriction Using Partial
//! Revokes" in the MySQL manual.
//!
//! An account is restricted only in privileges that it has globally, and not in those that it has on the database. Grants on
//! tables, columns and routines apply regardless. Restrictions name databases, never patterns.

use std::collections::BTreeMap;

use rutile_parser::NameCase;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::account::Grants;
use super::privileges::Privileges;

/// The privileges that can be restricted.
const RESTRICTABLE: Privileges = Privileges::DATABASE_LEVEL.or(Privileges::GRANT);

/// The global privileges that are withheld, by database. No entry is empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Restrictions(BTreeMap<String, Privileges>);

impl Restrictions {
    /// Returns whether nothing is withheld.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Iterates over the databases, each with the privileges that are withheld on it.
    pub fn iter(&self) -> impl Iterator<Item = (&str, Privileges)> {
        self.0.iter().map(|(database, privileges)| (database.as_str(), *privileges))
    }

    /// Returns the privileges that are withheld on a database.
    pub fn on(&self, case: NameCase, database: &str) -> Privileges {
        let entries = self.iter().filter(|(name, _)| case.same_database(name, database));
        entries.fold(Privileges::NONE, |union, (_, privileges)| union.or(privileges))
    }

    /// Returns the privileges that are withheld on any database.
    pub fn total(&self) -> Privileges {
        self.0.values().copied().fold(Privileges::NONE, Privileges::or)
    }

    /// Returns whether `other` withholds `privileges` wherever these restrictions do.
    pub fn are_kept_by(&self, case: NameCase, other: &Restrictions, privileges: Privileges) -> bool {
        self.iter().all(|(database, withheld)| other.on(case, database).has(withheld.and(privileges)))
    }

    /// Returns these restrictions with the names that `new_name` gives to their databases.
    #[must_use]
    pub fn renamed(&self, case: NameCase, new_name: impl Fn(&str) -> String) -> Restrictions {
        let mut renamed = Restrictions::default();
        for (database, withheld) in self.iter() {
            renamed.add(case, &new_name(database), withheld);
        }
        renamed
    }

    fn add(&mut self, case: NameCase, database: &str, privileges: Privileges) {
        if !privileges.is_none() {
            let existing = self.0.keys().find(|name| case.same_database(name, database)).cloned();
            let withheld = self.0.entry(existing.unwrap_or_else(|| case.stored(database))).or_default();
            *withheld = withheld.or(privileges);
        }
    }

    /// Stops withholding the privileges that `lifted` returns for each database.
    fn lift(&mut self, lifted: impl Fn(&str) -> Privileges) {
        self.0.retain(|database, withheld| {
            *withheld = withheld.without(lifted(database));
            !withheld.is_none()
        });
    }

    /// Returns the member `Restrictions` of `mysql.user.User_attributes`.
    pub(super) fn to_json(&self) -> Value {
        let entry = |(database, privileges): (&str, Privileges)| {
            let names: Vec<&str> = privileges.names().collect();
            json!({ "Database": database, "Privileges": names })
        };
        Value::Array(self.iter().map(entry).collect())
    }

    /// Reads the member `Restrictions` of `mysql.user.User_attributes`, for an account with these global privileges. Returns
    /// `None` if it is malformed.
    pub fn from_json(case: NameCase, value: &Value, global: Privileges) -> Option<Restrictions> {
        let mut restrictions = Restrictions::default();
        for entry in value.as_array()? {
            let database = entry["Database"].as_str()?;
            for name in entry["Privileges"].as_array()? {
                let privilege = Privileges::from_name(name.as_str()?)?;
                restrictions.add(case, database, privilege.and(global).and(RESTRICTABLE));
            }
        }
        Some(restrictions)
    }
}

impl Grants {
    /// Returns the privileges that are granted on exactly this database name.
    pub(super) fn on_database_name(&self, case: NameCase, database: &str) -> Privileges {
        let entry = self.databases.iter().find(|(name, _)| case.same_database(name, database));
        entry.map_or(Privileges::NONE, |(_, privileges)| *privileges)
    }

    /// Adds global privileges from a source that has `restrictions`. These pass on, except where the privileges are
    /// already held.
    pub fn grant_global(&mut self, case: NameCase, privileges: Privileges, restrictions: &Restrictions) {
        self.restrictions.lift(|database| privileges.without(restrictions.on(case, database)));
        for (database, withheld) in restrictions.iter() {
            let held = self.global.or(self.on_database_name(case, database));
            self.restrictions.add(case, database, withheld.and(privileges).without(held));
        }
        self.global = self.global.or(privileges);
    }

    /// Removes global privileges with their restrictions.
    pub fn revoke_global(&mut self, privileges: Privileges) {
        self.global = self.global.without(privileges);
        self.restrictions.lift(|_| privileges);
    }

    /// Adds privileges on a database. For one that is withheld there, it only lifts the restriction.
    pub fn grant_on_database(&mut self, case: NameCase, database: &str, privileges: Privileges) {
        let added = privileges.without(self.restrictions.on(case, database));
        self.restrictions
            .lift(|name| if case.same_database(name, database) { privileges } else { Privileges::NONE });
        if !added.is_none() {
            let current = self.database_mut(case, database);
            *current = current.or(added);
        }
    }

    /// Revokes privileges on a database while `partial_revokes` is on. One that is granted on the database is removed, and
    /// one that is only granted globally becomes restricted. Returns `None` if one is not granted at all, unless the statement
    /// says ALL and something is granted on the database.
    pub fn revoke_partially(
        &mut self,
        case: NameCase,
        database: &str,
        privileges: Privileges,
        is_all: bool,
    ) -> Option<()> {
        let held = self.on_database_name(case, database);
        let is_granted = held.or(self.global).has(privileges) || is_all && !held.is_none();
        if !is_granted {
            return None;
        }
        self.restrictions.add(case, database, privileges.and(self.global).without(held));
        *self.database_mut(case, database) = held.without(privileges);
        self.remove_empty();
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{Account, AccountName, AccountSet};

    const CASE: NameCase = NameCase::Sensitive;

    /// Returns global SELECT and INSERT, without SELECT on these databases.
    fn restricted(databases: &[&str]) -> Grants {
        let mut grants = Grants { global: Privileges::SELECT.or(Privileges::INSERT), ..Grants::default() };
        for database in databases {
            grants.revoke_partially(CASE, database, Privileges::SELECT, false).unwrap();
        }
        grants
    }

    #[test]
    fn merged_grants_withhold_only_what_all_sources_withhold() {
        let mut grants = Grants::default();
        grants.grant_on_database(CASE, "c", Privileges::SELECT);
        grants.add(CASE, &restricted(&["a", "b", "c"]));
        assert_eq!(grants.restrictions, restricted(&["a", "b"]).restrictions);
        grants.add(CASE, &restricted(&["b", "d"]));
        assert_eq!(grants.restrictions, restricted(&["b"]).restrictions);
        grants.grant_global(CASE, Privileges::INSERT, &Restrictions::default());
        assert_eq!(grants.restrictions.on(CASE, "b"), Privileges::SELECT);
        grants.add(CASE, &restricted(&[]));
        assert!(grants.restrictions.is_empty());
    }

    #[test]
    fn restrictions_follow_lower_case_table_names() {
        let select = Privileges::SELECT;
        let insert = Privileges::INSERT;
        for case in [NameCase::Sensitive, NameCase::Lowercase, NameCase::Insensitive] {
            let is_sensitive = case == NameCase::Sensitive;
            let mut account = Account::new(AccountName::new("app", "%"));
            account.grants.global = select;
            account.grants.revoke_partially(case, "Hr", select, false).unwrap();
            account.grants.grant_on_database(case, "Shop", insert);
            let restrictions = account.grants.restrictions.clone();
            let stored = if case == NameCase::Lowercase { "hr" } else { "Hr" };
            assert_eq!(restrictions.iter().collect::<Vec<_>>(), [(stored, select)]);
            let dumped = json!([{ "Database": "Hr", "Privileges": ["SELECT"] }]);
            assert_eq!(Restrictions::from_json(case, &dumped, select).as_ref(), Some(&restrictions));

            let mut accounts = Arc::new(AccountSet::new(1, vec![account.clone()]).with_name_case(case));
            AccountSet::set_variables(&mut accounts, true, None);
            let access = accounts.security_context(&account.name);
            assert!(!access.on_database("Hr").has(select) && access.on_database("Shop").has(insert));
            assert_eq!(access.on_database("HR").has(select), is_sensitive, "{case}");
            assert_eq!(access.on_database("SHOP").has(insert), !is_sensitive, "{case}");

            // Where `hr` is another database, its restriction does not stand in for that of `Hr`, nor does its grant lift it.
            assert_eq!(
                restrictions.are_kept_by(case, &restricted(&["hr"]).restrictions, select),
                !is_sensitive
            );
            account.grants.grant_on_database(case, "hr", select);
            assert_eq!(account.grants.restrictions.is_empty(), !is_sensitive, "{case}");
        }
    }

    #[test]
    fn user_attribute_round_trips_or_is_refused() {
        let grants = restricted(&["a", "b%"]);
        let read = |value: Value| Restrictions::from_json(CASE, &value, grants.global);
        assert_eq!(read(grants.restrictions.to_json()).as_ref(), Some(&grants.restrictions));
        assert_eq!(read(json!([{ "Database": "a", "Privileges": ["NOPE"] }])), None);
        assert_eq!(read(json!([{ "Privileges": ["SELECT"] }])), None);
    }
}
