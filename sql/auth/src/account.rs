//! An account: its name, credentials and grants.

use std::collections::{BTreeMap, BTreeSet};

use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;
use serde::{Deserialize, Serialize};

use super::dynamic::DYNAMIC;
use super::names::{AccountName, names_equal};
use super::options::AccountOptions;
use super::privileges::Privileges;
use super::restrictions::Restrictions;
use super::routine::RoutineGrant;

/// An authentication plugin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthPlugin {
    /// `mysql_native_password`
    NativePassword,
    /// `caching_sha2_password`, MySQL's default.
    CachingSha2Password,
    /// `sha256_password`
    Sha256Password,
}

impl AuthPlugin {
    /// Returns the plugin with this name.
    ///
    /// # Errors
    ///
    /// Returns `PluginNotLoaded` (1524) for an unknown name.
    pub fn from_name(name: &str) -> Result<AuthPlugin> {
        match name {
            "mysql_native_password" => Ok(AuthPlugin::NativePassword),
            "caching_sha2_password" => Ok(AuthPlugin::CachingSha2Password),
            "sha256_password" => Ok(AuthPlugin::Sha256Password),
            _ => Err(Error::PluginNotLoaded { plugin: name.to_owned() }),
        }
    }

    /// Returns the plugin's name.
    pub fn name(self) -> &'static str {
        match self {
            AuthPlugin::NativePassword => "mysql_native_password",
            AuthPlugin::CachingSha2Password => "caching_sha2_password",
            AuthPlugin::Sha256Password => "sha256_password",
        }
    }
}

/// A user account or role.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Account {
    /// The account's user and host.
    #[serde(flatten)]
    pub name: AccountName,
    /// The authentication plugin.
    pub plugin: AuthPlugin,
    /// The password hash; empty if there is no password.
    #[serde(with = "crate::hex_bytes")]
    pub auth: Vec<u8>,
    /// The secondary password hash (RETAIN CURRENT PASSWORD).
    #[serde(default, with = "crate::hex_bytes")]
    pub old_auth: Vec<u8>,
    /// Whether the account is locked against logins.
    #[serde(default)]
    pub locked: bool,
    /// TLS, password and resource options.
    #[serde(default)]
    #[serde(rename = "terms")]
    pub options: AccountOptions,
    /// The privileges granted directly to the account.
    #[serde(default)]
    pub grants: Grants,
    /// The granted roles, each with its ADMIN OPTION.
    #[serde(default, with = "names")]
    pub roles: BTreeMap<AccountName, bool>,
    /// The roles activated at login.
    #[serde(default)]
    pub default_roles: BTreeSet<AccountName>,
    /// The last schema version that let the account read more than before. `None` if that preceded release
    /// 0.6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub horizon: Option<i64>,
    /// The grants in the format of release 0.1. They are read only to refuse the record, which would
    /// otherwise lose them.
    #[serde(default, skip_serializing)]
    all_on: BTreeMap<String, bool>,
}

/// The privileges granted to an account or role.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grants {
    /// Global privileges.
    pub global: Privileges,
    /// Dynamic privileges, each with its GRANT OPTION.
    pub dynamic: BTreeMap<String, bool>,
    /// Database privileges by pattern. `%` matches any number of characters, `_` matches one, and `\` escapes
    /// the next. With `partial_revokes`, they are plain names.
    pub databases: BTreeMap<String, Privileges>,
    /// Table and column privileges.
    pub tables: Vec<TableGrant>,
    /// Privileges on procedures and functions.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub routines: Vec<RoutineGrant>,
    /// Partial revokes of the global privileges.
    #[serde(skip_serializing_if = "Restrictions::is_empty")]
    pub restrictions: Restrictions,
}

/// The privileges granted on one table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableGrant {
    pub database: String,
    pub table: String,
    /// Table-level privileges.
    pub privileges: Privileges,
    /// Column-level privileges.
    #[serde(default)]
    pub columns: BTreeMap<String, Privileges>,
    /// `user@host` of the most recent grantor.
    #[serde(default)]
    pub grantor: String,
    /// Time of the most recent grant, in milliseconds since the Unix epoch.
    #[serde(default)]
    pub at_ms: i64,
}

impl TableGrant {
    /// Creates an empty grant for a table.
    pub fn new(database: &str, table: &str) -> TableGrant {
        TableGrant {
            database: database.to_owned(),
            table: table.to_owned(),
            privileges: Privileges::NONE,
            columns: BTreeMap::new(),
            grantor: String::new(),
            at_ms: 0,
        }
    }

    /// Returns the privileges of a column for modification, adding an entry if necessary.
    pub fn column_mut(&mut self, column: &str) -> &mut Privileges {
        let existing = self.columns.keys().find(|name| names_equal(name, column)).cloned();
        self.columns.entry(existing.unwrap_or_else(|| column.to_owned())).or_default()
    }

    /// Returns whether the grant applies to this table.
    pub fn is_on(&self, case: NameCase, database: &str, table: &str) -> bool {
        case.same_table((&self.database, &self.table), (database, table))
    }

    /// Returns the union of all column-level privileges.
    pub fn on_columns(&self) -> Privileges {
        self.columns.values().fold(Privileges::NONE, |union, column| union.or(*column))
    }
}

/// Serializes a map keyed by account names as a list, because JSON keys must be strings.
mod names {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serializer};

    use crate::names::AccountName;

    /// Writes the map as a sequence of pairs.
    ///
    /// # Errors
    ///
    /// Fails if the serializer does.
    pub fn serialize<S: Serializer>(
        map: &BTreeMap<AccountName, bool>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(map)
    }

    /// Reads the map from a sequence of pairs.
    ///
    /// # Errors
    ///
    /// Fails if the input is not a sequence of pairs.
    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<BTreeMap<AccountName, bool>, D::Error> {
        Ok(Vec::deserialize(deserializer)?.into_iter().collect())
    }
}

impl Grants {
    /// Returns ALL PRIVILEGES on `*.*` WITH GRANT OPTION.
    pub fn all() -> Grants {
        Grants {
            global: Privileges::GLOBAL_LEVEL.or(Privileges::GRANT),
            dynamic: DYNAMIC.iter().map(|name| ((*name).to_owned(), true)).collect(),
            ..Grants::default()
        }
    }

    /// Returns the privileges of exactly this database pattern for modification, adding an entry if
    /// necessary.
    pub fn database_mut(&mut self, case: NameCase, pattern: &str) -> &mut Privileges {
        let existing = self.databases.keys().find(|name| case.same_database(name, pattern)).cloned();
        self.databases.entry(existing.unwrap_or_else(|| case.stored(pattern))).or_default()
    }

    /// Merges `other` into these grants.
    pub fn add(&mut self, case: NameCase, other: &Grants) {
        for (name, option) in &other.dynamic {
            *self.dynamic.entry(name.clone()).or_default() |= option;
        }
        for (pattern, privileges) in &other.databases {
            self.grant_on_database(case, pattern, *privileges);
        }
        self.grant_global(case, other.global, &other.restrictions);
        for grant in &other.routines {
            let existing = self.routine_mut(case, grant.kind, &grant.database, &grant.name);
            existing.privileges = existing.privileges.or(grant.privileges);
        }
        for grant in &other.tables {
            let existing = self.table_mut(case, &grant.database, &grant.table);
            existing.privileges = existing.privileges.or(grant.privileges);
            for (column, privileges) in &grant.columns {
                let existing = existing.column_mut(column);
                *existing = existing.or(*privileges);
            }
        }
    }

    /// Returns the grant of a table for modification, adding an entry if necessary.
    pub fn table_mut(&mut self, case: NameCase, database: &str, table: &str) -> &mut TableGrant {
        let position = self.tables.iter().position(|grant| grant.is_on(case, database, table));
        let position = position.unwrap_or_else(|| {
            self.tables.push(TableGrant::new(&case.stored(database), &case.stored(table)));
            self.tables.len() - 1
        });
        &mut self.tables[position]
    }

    /// Removes empty entries.
    pub fn remove_empty(&mut self) {
        self.databases.retain(|_, privileges| !privileges.is_none());
        self.routines.retain(|grant| !grant.privileges.is_none());
        for grant in &mut self.tables {
            grant.columns.retain(|_, privileges| !privileges.is_none());
        }
        self.tables.retain(|grant| !grant.privileges.is_none() || !grant.columns.is_empty());
    }

    /// Returns the privileges that are granted on exactly this database name.
    pub(super) fn on_database_name(&self, case: NameCase, database: &str) -> Privileges {
        let entry = self.databases.iter().find(|(name, _)| case.same_database(name, database));
        entry.map_or(Privileges::NONE, |(_, privileges)| *privileges)
    }

    /// Adds global privileges from a source that has `restrictions`. These pass on, except where the
    /// privileges are already held.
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

    /// Adds privileges on a database. If a privilege is withheld on the database, only its restriction is
    /// lifted.
    pub fn grant_on_database(&mut self, case: NameCase, database: &str, privileges: Privileges) {
        let added = privileges.without(self.restrictions.on(case, database));
        self.restrictions
            .lift(|name| if case.same_database(name, database) { privileges } else { Privileges::NONE });
        if !added.is_none() {
            let current = self.database_mut(case, database);
            *current = current.or(added);
        }
    }

    /// Revokes privileges on a database while `partial_revokes` is on. A privilege that is granted on the
    /// database is removed, and a privilege that is only granted globally becomes restricted. Returns `None`
    /// if a privilege is not granted at all, unless the statement says ALL and something is granted on the
    /// database.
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

    /// Returns the grant of a routine for modification, adding an entry if necessary.
    pub fn routine_mut(
        &mut self,
        case: NameCase,
        kind: ProgramKind,
        database: &str,
        name: &str,
    ) -> &mut RoutineGrant {
        let position = self.routines.iter().position(|grant| grant.is_on(case, kind, database, name));
        let position = position.unwrap_or_else(|| {
            self.routines.push(RoutineGrant {
                kind,
                database: case.stored(database),
                name: name.to_owned(),
                privileges: Privileges::NONE,
                grantor: String::new(),
                at_ms: 0,
            });
            self.routines.len() - 1
        });
        &mut self.routines[position]
    }
}

impl Account {
    /// Creates an account with the default plugin, no password and no privileges.
    pub fn new(name: AccountName) -> Account {
        Account {
            name,
            plugin: AuthPlugin::CachingSha2Password,
            auth: Vec::new(),
            old_auth: Vec::new(),
            locked: false,
            options: AccountOptions::default(),
            grants: Grants::default(),
            roles: BTreeMap::new(),
            default_roles: BTreeSet::new(),
            horizon: None,
            all_on: BTreeMap::new(),
        }
    }

    /// Creates a role: a locked account with an expired password.
    pub fn role(name: AccountName) -> Account {
        let options = AccountOptions { expired: true, ..AccountOptions::default() };
        Account { locked: true, options, ..Account::new(name) }
    }

    /// Returns the initial account: root with all privileges and no password, which restricts it to logins
    /// from localhost.
    pub fn root() -> Account {
        Account { grants: Grants::all(), ..Account::new(AccountName::new("root", "%")) }
    }

    /// Returns the hashes of the primary and secondary passwords that are set.
    pub fn password_hashes(&self) -> impl Iterator<Item = &Vec<u8>> {
        [&self.auth, &self.old_auth].into_iter().filter(|auth| !auth.is_empty())
    }

    /// Deserializes an account.
    ///
    /// # Errors
    ///
    /// Fails if the record is corrupt, or has the format of release 0.1.
    pub fn decode(value: &[u8]) -> Result<Account> {
        let corrupt = |error| Error::internal(format!("corrupt account record: {error}"));
        let account: Account = serde_json::from_slice(value).map_err(corrupt)?;
        if !account.all_on.is_empty() {
            return Err(Error::OldData { subject: format!("The account '{}'", account.name.user) });
        }
        Ok(account)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn account_round_trips_through_json() {
        let mut account = Account::root();
        account.auth = vec![0, 255, b'$'];
        account.roles.insert(AccountName::new("reader", "%"), true);
        account.grants.tables.push(TableGrant {
            database: "shop".to_owned(),
            table: "item".to_owned(),
            privileges: Privileges::SELECT,
            columns: [("price".to_owned(), Privileges::UPDATE)].into(),
            grantor: "root@%".to_owned(),
            at_ms: 1,
        });
        assert_eq!(Account::decode(&serde_json::to_vec(&account).unwrap()).unwrap(), account);
    }

    #[test]
    fn format_of_the_first_release_is_refused() {
        let stored =
            r#"{"user":"root","host":"%","plugin":"CachingSha2Password","auth":"","all_on":{"*":true}}"#;
        assert!(matches!(Account::decode(stored.as_bytes()), Err(Error::OldData { .. })));
    }
}
