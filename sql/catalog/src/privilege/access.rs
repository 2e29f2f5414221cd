//! Privilege checks against the combined privileges of an account and its active roles.

use std::collections::BTreeSet;

use super::account::{Account, AccountName, Grants, TableGrant, same};
use super::account_set::AccountSet;
use super::pattern;
use super::privileges::Privileges;
use rutile_error::{Error, Result};

/// The effective privileges of an account with its active roles.
#[derive(Debug, Clone)]
pub struct Access {
    /// The account.
    pub account: AccountName,
    /// The client's host, used in error messages.
    pub client: String,
    /// The active roles.
    pub roles: BTreeSet<AccountName>,
    /// The accounts version that this was built from.
    pub version: i64,
    /// The combined grants of the account and its roles.
    pub grants: Grants,
    /// Database patterns, most specific first.
    databases: Vec<(String, Privileges)>,
}

/// Returns whether every account may read the database. Its rows are still filtered by privileges.
fn is_open(database: &str) -> bool {
    database.eq_ignore_ascii_case("information_schema") || database.eq_ignore_ascii_case("performance_schema")
}

impl Access {
    /// Computes the privileges of an account with the given roles. A dropped account or role contributes
    /// none.
    pub fn new(
        accounts: &AccountSet,
        account: &AccountName,
        roles: &BTreeSet<AccountName>,
        client: &str,
    ) -> Access {
        let mut grants = accounts.get(account).map_or_else(Grants::default, |account| account.grants.clone());
        accounts.with_roles(roles).iter().for_each(|role| grants.add(&role.grants));
        let mut databases: Vec<_> = grants.databases.clone().into_iter().collect();
        databases.sort_by_key(|(pattern, _)| std::cmp::Reverse(pattern::closeness(pattern)));
        Access {
            account: account.clone(),
            client: client.to_owned(),
            roles: roles.clone(),
            version: accounts.version(),
            grants,
            databases,
        }
    }

    /// Returns a context with all privileges, for internal work and `skip_grant_tables`.
    pub fn everything() -> Access {
        let root = Account::root();
        Access {
            version: i64::MAX,
            ..Access::new(&AccountSet::default(), &root.name, &BTreeSet::new(), "localhost")
        }
    }

    /// Returns whether the privileges are granted globally, in which case no other check is needed.
    pub fn has_everywhere(&self, wanted: Privileges) -> bool {
        self.grants.global.has(wanted)
    }

    /// Returns the privileges that apply to a whole database.
    pub fn on_database(&self, database: &str) -> Privileges {
        let mut found = Privileges::NONE;
        for (known, privileges) in &self.databases {
            if pattern::matches(known, database) {
                found = found.or(*privileges);
                // With active roles all matching patterns apply; otherwise only the most specific one.
                if self.roles.is_empty() || pattern::closeness(known) == pattern::NO_PATTERN {
                    break;
                }
            }
        }
        found.or(self.grants.global)
    }

    fn table(&self, database: &str, table: &str) -> Option<&TableGrant> {
        self.grants.tables.iter().find(|grant| grant.is_on(database, table))
    }

    /// Returns the privileges that apply to a whole table.
    pub fn on_table(&self, database: &str, table: &str) -> Privileges {
        let own = self.table(database, table).map_or(Privileges::NONE, |grant| grant.privileges);
        // The `events_*` tables expose other users' statements, so they are not public.
        let is_open = is_open(database) && !table.starts_with("events_");
        let open = if is_open { Privileges::SELECT } else { Privileges::NONE };
        own.or(open).or(self.on_database(database))
    }

    /// Returns the privileges that apply to a column.
    pub fn on_column(&self, database: &str, table: &str, column: &str) -> Privileges {
        let columns = self.table(database, table).into_iter().flat_map(|grant| &grant.columns);
        let own = columns.filter(|(name, _)| same(name, column)).map(|(_, privileges)| *privileges);
        own.fold(self.on_table(database, table), Privileges::or)
    }

    /// Returns whether any of the privileges is granted on the table or on one of its columns.
    pub fn has_some(&self, one_of: Privileges, database: &str, table: &str) -> bool {
        let on_columns = self.table(database, table).map_or(Privileges::NONE, TableGrant::on_columns);
        self.on_table(database, table).or(on_columns).has_any(one_of)
    }

    /// Checks that each privilege is granted on the table or on at least one of its columns.
    ///
    /// # Errors
    ///
    /// Returns error 1142, or 1044 for `information_schema`.
    pub fn check_table(&self, wanted: Privileges, database: &str, table: &str) -> Result<()> {
        if self.has_everywhere(wanted) {
            return Ok(());
        }
        let missing = wanted.without(self.on_table(database, table));
        let on_columns = self.table(database, table).map_or(Privileges::NONE, TableGrant::on_columns);
        match missing.without(on_columns) {
            missing if missing.is_none() => Ok(()),
            _ if database.eq_ignore_ascii_case("information_schema") => Err(self.denied_database(database)),
            missing => Err(self.denied(missing, table)),
        }
    }

    /// Checks that the privilege is granted on the table or on each of the columns.
    ///
    /// # Errors
    ///
    /// Returns `ColumnAccessDenied` (1143) for the first column without it.
    pub fn check_columns<'c>(
        &self,
        wanted: Privileges,
        database: &str,
        table: &str,
        columns: impl IntoIterator<Item = &'c str>,
    ) -> Result<()> {
        if self.has_everywhere(wanted) || self.on_table(database, table).has(wanted) {
            return Ok(());
        }
        let denied = columns.into_iter().find(|column| !self.on_column(database, table, column).has(wanted));
        match denied {
            None => Ok(()),
            Some(column) => Err(Error::ColumnAccessDenied {
                privilege: wanted.to_string(),
                user: self.account.user.clone(),
                host: self.client.clone(),
                column: column.to_owned(),
                table: table.to_owned(),
            }),
        }
    }

    /// Checks that the privileges are granted on the database.
    ///
    /// # Errors
    ///
    /// Returns `DbAccessDenied` (1044) otherwise.
    pub fn check_database(&self, wanted: Privileges, database: &str) -> Result<()> {
        match self.on_database(database).has(wanted) {
            true => Ok(()),
            false => Err(self.denied_database(database)),
        }
    }

    /// Checks that one of the listed global privileges is granted. `one_of` is spelled as in the error
    /// message, such as `SUPER or SYSTEM_VARIABLES_ADMIN`.
    ///
    /// # Errors
    ///
    /// Returns `SpecificAccessDenied` (1227) otherwise.
    pub fn check_server(&self, one_of: &str) -> Result<()> {
        let has = |name: &str| match Privileges::named(name) {
            Some(privilege) => self.has_everywhere(privilege),
            None => self.grants.dynamic.contains_key(name),
        };
        match one_of.split(", ").flat_map(|part| part.split(" or ")).any(has) {
            true => Ok(()),
            false => Err(Error::SpecificAccessDenied { privilege: one_of.to_owned() }),
        }
    }

    /// Returns whether the database is visible to this account.
    pub fn sees_database(&self, database: &str) -> bool {
        let tables = || self.grants.tables.iter().any(|grant| same(&grant.database, database));
        let some = Privileges::OF_DATABASE.or(Privileges::SHOW_DATABASES).or(Privileges::GRANT);
        self.on_database(database).has_any(some) || is_open(database) || tables()
    }

    /// Returns whether the account may select the database with USE.
    pub fn enters_database(&self, database: &str) -> bool {
        let is_seen_by_all = database.eq_ignore_ascii_case("performance_schema");
        self.sees_database(database) && !(is_seen_by_all && self.on_database(database).is_none())
    }

    /// Returns whether the account may see a table's columns and indexes. This needs SELECT or any grant on
    /// the table itself.
    pub fn sees_structure(&self, database: &str, table: &str) -> bool {
        self.on_table(database, table).has(Privileges::SELECT) || self.table(database, table).is_some()
    }

    /// Returns whether the table is visible to this account.
    pub fn sees_table(&self, database: &str, table: &str) -> bool {
        let some = Privileges::OF_TABLE.or(Privileges::GRANT);
        self.on_table(database, table).has_any(some) || self.table(database, table).is_some()
    }

    /// Error 1142.
    pub fn denied(&self, missing: Privileges, table: &str) -> Error {
        self.denied_command(&missing.to_string(), table)
    }

    /// Returns error 1142 for a command that is not a privilege, such as SHOW or GRANT.
    pub fn denied_command(&self, command: &str, table: &str) -> Error {
        Error::TableAccessDenied {
            privilege: command.to_owned(),
            user: self.account.user.clone(),
            host: self.client.clone(),
            table: table.to_owned(),
        }
    }

    /// Error 1044.
    pub fn denied_database(&self, database: &str) -> Error {
        Error::DbAccessDenied {
            user: self.account.user.clone(),
            host: self.account.host.clone(),
            db: database.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(change: impl FnOnce(&mut Grants)) -> Access {
        let mut account = Account::new(AccountName::new("app", "%"));
        change(&mut account.grants);
        let name = account.name.clone();
        Access::new(&AccountSet::new(1, vec![account]), &name, &BTreeSet::new(), "localhost")
    }

    #[test]
    fn the_closest_pattern_decides_about_a_database() {
        let access = access(|grants| {
            *grants.database_mut("shop%") = Privileges::SELECT.or(Privileges::INSERT);
            *grants.database_mut("shop\\_1%") = Privileges::SELECT;
            *grants.database_mut("shop_12") = Privileges::DELETE;
            *grants.database_mut("SHOP") = Privileges::UPDATE;
        });
        assert_eq!(access.on_database("shop2"), Privileges::SELECT.or(Privileges::INSERT));
        assert_eq!(access.on_database("shop_13"), Privileges::SELECT);
        assert_eq!(access.on_database("shop"), Privileges::UPDATE);
        assert_eq!(access.on_database("other"), Privileges::NONE);
    }

    #[test]
    fn columns_are_asked_where_the_table_is_not_granted() {
        let access = access(|grants| {
            grants.tables.push(TableGrant {
                database: "shop".to_owned(),
                table: "item".to_owned(),
                privileges: Privileges::INSERT,
                columns: [("id".to_owned(), Privileges::SELECT)].into(),
                grantor: String::new(),
                at_ms: 0,
            });
        });
        assert_eq!(access.check_table(Privileges::SELECT.or(Privileges::INSERT), "shop", "item"), Ok(()));
        let missing = access.check_table(Privileges::SELECT.or(Privileges::DELETE), "shop", "item");
        assert_eq!(missing.map_err(|e| e.code()), Err(1142));
        assert_eq!(access.check_columns(Privileges::SELECT, "shop", "item", ["ID"]), Ok(()));
        assert_eq!(
            access.check_columns(Privileges::SELECT, "shop", "item", ["id", "name"]).map_err(|e| e.code()),
            Err(1143)
        );
        assert!(access.sees_database("shop") && access.sees_table("shop", "item"));
        assert!(!access.sees_table("shop", "other") && !access.sees_database("other"));
    }
}
