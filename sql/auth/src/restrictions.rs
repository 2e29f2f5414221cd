//! Partial revokes: global privileges that do not apply to certain databases. See "Privilege Restriction
//! Using Partial Revokes" in the MySQL manual.
//!
//! An account is restricted only in privileges that it has globally, and not in privileges that it has on the
//! database. Grants on tables, columns and routines apply regardless. Restrictions name databases, never
//! patterns.

use std::collections::BTreeMap;

use rutile_parser::NameCase;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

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

    pub(super) fn add(&mut self, case: NameCase, database: &str, privileges: Privileges) {
        if !privileges.is_none() {
            let existing = self.0.keys().find(|name| case.same_database(name, database)).cloned();
            let withheld = self.0.entry(existing.unwrap_or_else(|| case.stored(database))).or_default();
            *withheld = withheld.or(privileges);
        }
    }

    /// Stops withholding the privileges that `lifted` returns for each database.
    pub(super) fn lift(&mut self, lifted: impl Fn(&str) -> Privileges) {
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

    /// Reads the member `Restrictions` of `mysql.user.User_attributes`, for an account with these global
    /// privileges. Returns `None` if it is malformed.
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
