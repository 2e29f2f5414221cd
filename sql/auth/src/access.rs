//! Privilege checks against the combined privileges of an account and its active roles.

use std::collections::BTreeSet;

use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;

use super::account::{Account, Grants, TableGrant};
use super::account_set::AccountSet;
use super::privileges::Privileges;
use super::{GlobalPrivilege as Global, pattern};
use crate::names::{AccountName, names_equal};

/// The effective privileges of an account with its active roles.
#[derive(Debug, Clone)]
pub struct SecurityContext {
    /// The account.
    pub account: AccountName,
    /// The client's host, used in error messages.
    pub client: String,
    /// The active roles.
    pub roles: BTreeSet<AccountName>,
    /// The [`AccountSet::privileges_version`] that this was built from.
    pub version: i64,
    /// The combined grants of the account and its roles.
    pub grants: Grants,
    /// Database patterns, most specific first.
    databases: Vec<(String, Privileges)>,
    /// The rules for the names of databases and tables.
    pub(super) name_case: NameCase,
    /// The global privileges that are not restricted on any database.
    everywhere: Privileges,
    /// Whether `partial_revokes` is on, so that database grants have no wildcards.
    partial_revokes: bool,
    /// The earliest schema version whose [past](crate::past) the account may read.
    pub(super) horizon: i64,
}

/// The tables of `performance_schema` that every account may read.
const PUBLIC_PERFORMANCE_TABLES: [&str; 8] = [
    "global_status",
    "global_variables",
    "persisted_variables",
    "processlist",
    "session_account_connect_attrs",
    "session_status",
    "session_variables",
    "variables_info",
];

impl SecurityContext {
    /// Computes the privileges of an account with the given roles. A dropped account or role contributes
    /// none.
    pub fn new(
        accounts: &AccountSet,
        account: &AccountName,
        roles: &BTreeSet<AccountName>,
        client: &str,
    ) -> SecurityContext {
        let name_case = accounts.name_case();
        let mut grants = accounts.get(account).map_or_else(Grants::default, |account| account.grants.clone());
        accounts.with_roles(roles).iter().for_each(|role| grants.add(name_case, &role.grants));
        let mut databases: Vec<_> = grants.databases.clone().into_iter().collect();
        databases.sort_by_key(|(pattern, _)| std::cmp::Reverse(pattern::specificity(pattern)));
        SecurityContext {
            account: account.clone(),
            client: client.to_owned(),
            roles: roles.clone(),
            version: accounts.privileges_version(),
            everywhere: grants.global.without(grants.restrictions.total()),
            partial_revokes: accounts.partial_revokes(),
            horizon: accounts.horizon(account, roles),
            grants,
            databases,
            name_case,
        }
    }

    /// Returns a context with all privileges, for internal work and `skip_grant_tables`.
    pub fn unrestricted() -> SecurityContext {
        let root = Account::root();
        SecurityContext {
            version: i64::MAX,
            ..SecurityContext::new(&AccountSet::default(), &root.name, &BTreeSet::new(), "localhost")
        }
    }

    /// Returns whether the privileges are granted globally and not restricted on any database, in which case
    /// no other check is needed.
    pub fn has_global(&self, required: Privileges) -> bool {
        self.everywhere.has(required)
    }

    /// Returns the global privileges that are not restricted on a database.
    pub fn global_on(&self, database: &str) -> Privileges {
        self.grants.global.without(self.grants.restrictions.on(self.name_case, database))
    }

    /// Returns the privileges that apply to a whole database.
    pub fn on_database(&self, database: &str) -> Privileges {
        self.on_databases(database, |granted| {
            pattern::matches_name(self.name_case.within(database), granted, database)
        })
    }

    /// Returns the privileges that apply to every database that a pattern matches.
    pub fn on_database_pattern(&self, databases: &str) -> Privileges {
        self.on_databases(databases, |granted| pattern::covers(self.name_case, granted, databases))
    }

    /// Returns the global privileges, and the privileges of the database patterns that `applies` accepts.
    /// With `partial_revokes` there are no patterns, and only `name` counts.
    fn on_databases(&self, name: &str, applies: impl Fn(&str) -> bool) -> Privileges {
        if self.partial_revokes {
            return self.grants.on_database_name(self.name_case, name).or(self.global_on(name));
        }
        let mut granted = Privileges::NONE;
        for (database_pattern, privileges) in &self.databases {
            if applies(database_pattern) {
                granted = granted.or(*privileges);
                // With active roles all matching patterns apply; otherwise only the most specific pattern
                // applies.
                if self.roles.is_empty() || pattern::specificity(database_pattern) == pattern::NO_PATTERN {
                    break;
                }
            }
        }
        granted.or(self.global_on(name))
    }

    /// Returns whether every account may read the database. Its rows are still filtered by privileges.
    fn is_public_database(&self, database: &str) -> bool {
        ["information_schema", "performance_schema"]
            .iter()
            .any(|public| self.name_case.same_database(database, public))
    }

    fn table(&self, database: &str, table: &str) -> Option<&TableGrant> {
        self.grants.tables.iter().find(|grant| grant.is_on(self.name_case, database, table))
    }

    /// Returns the privileges that apply to a whole table.
    pub fn on_table(&self, database: &str, table: &str) -> Privileges {
        let granted = self.table(database, table).map_or(Privileges::NONE, |grant| grant.privileges);
        // Most of `performance_schema` exposes other users' statements and transactions.
        let is_private = || {
            self.name_case.same_database(database, "performance_schema")
                && !PUBLIC_PERFORMANCE_TABLES.iter().any(|public| self.name_case.equal(public, table))
        };
        let is_public = self.is_public_database(database) && !is_private();
        let public = if is_public { Privileges::SELECT } else { Privileges::NONE };
        granted.or(public).or(self.on_database(database))
    }

    /// Returns the privileges that apply to a column.
    pub fn on_column(&self, database: &str, table: &str, column: &str) -> Privileges {
        let columns = self.table(database, table).into_iter().flat_map(|grant| &grant.columns);
        let granted =
            columns.filter(|(name, _)| names_equal(name, column)).map(|(_, privileges)| *privileges);
        granted.fold(self.on_table(database, table), Privileges::or)
    }

    /// Returns whether any of the privileges is granted on the table or on one of its columns.
    pub fn has_any_on_table(&self, one_of: Privileges, database: &str, table: &str) -> bool {
        let on_columns = self.table(database, table).map_or(Privileges::NONE, TableGrant::on_columns);
        self.on_table(database, table).or(on_columns).has_any(one_of)
    }

    /// Checks that each privilege is granted on the table or on at least one of its columns.
    ///
    /// # Errors
    ///
    /// Returns error 1142, or 1044 for `information_schema`.
    pub fn check_table(&self, required: Privileges, database: &str, table: &str) -> Result<()> {
        if self.has_global(required) {
            return Ok(());
        }
        let missing = required.without(self.on_table(database, table));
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
        required: Privileges,
        database: &str,
        table: &str,
        columns: impl IntoIterator<Item = &'c str>,
    ) -> Result<()> {
        if self.has_global(required) || self.on_table(database, table).has(required) {
            return Ok(());
        }
        let denied =
            columns.into_iter().find(|column| !self.on_column(database, table, column).has(required));
        match denied {
            None => Ok(()),
            Some(column) => Err(Error::ColumnAccessDenied {
                privilege: required.to_string().into(),
                account: format!("'{}'@'{}'", self.account.user, self.client),
                column: column.into(),
                table: table.into(),
            }),
        }
    }

    /// Checks that the privileges are granted on the database.
    ///
    /// # Errors
    ///
    /// Returns `DbAccessDenied` (1044) otherwise.
    pub fn check_database(&self, required: Privileges, database: &str) -> Result<()> {
        if self.on_database(database).has(required) { Ok(()) } else { Err(self.denied_database(database)) }
    }

    /// Returns whether one of these privileges is granted.
    pub fn has_any_global(&self, one_of: &[Global]) -> bool {
        one_of.iter().any(|privilege| match privilege {
            Global::Static(privilege, _) => self.has_global(*privilege),
            Global::Dynamic(name) => self.grants.dynamic.contains_key(*name),
        })
    }

    /// Checks that one of these privileges is granted.
    ///
    /// # Errors
    ///
    /// Returns `SpecificAccessDenied` (1227) otherwise, which lists them as `A, B or C`.
    pub fn check_global(&self, one_of: &[Global]) -> Result<()> {
        if self.has_any_global(one_of) {
            return Ok(());
        }
        let names: Vec<_> = one_of.iter().map(|privilege| privilege.name()).collect();
        let privilege = match names.split_last() {
            Some((last, others @ [_, ..])) => format!("{} or {last}", others.join(", ")),
            _ => names.concat(),
        };
        Err(Error::SpecificAccessDenied { privilege })
    }

    /// Like [`SecurityContext::check_global`], where MySQL words the list differently.
    ///
    /// # Errors
    ///
    /// Returns `SpecificAccessDenied` (1227) with `wording` unless one of the privileges is granted.
    pub fn check_global_as(&self, one_of: &[Global], wording: &str) -> Result<()> {
        self.check_global(one_of).map_err(|_| Error::SpecificAccessDenied { privilege: wording.to_owned() })
    }

    /// Returns whether the account is exempt from `read_only`, `offline_mode` and `init_connect`.
    pub fn is_connection_admin(&self) -> bool {
        self.has_any_global(&[Global::SUPER, Global::CONNECTION_ADMIN])
    }

    /// Returns whether the account has the SYSTEM_USER privilege.
    pub fn is_system_user(&self) -> bool {
        self.has_any_global(&[Global::SYSTEM_USER])
    }

    /// Checks that this account may change or impersonate `other`. An account with SYSTEM_USER is protected
    /// from accounts without SYSTEM_USER.
    ///
    /// # Errors
    ///
    /// Returns `SpecificAccessDenied` (1227) otherwise.
    pub fn check_system_user(&self, other: &Account) -> Result<()> {
        if other.grants.dynamic.contains_key(Global::SYSTEM_USER.name()) {
            self.check_global(&[Global::SYSTEM_USER])
        } else {
            Ok(())
        }
    }

    /// Checks that this account may create an object whose definer is `name`, and so act as that account.
    ///
    /// # Errors
    ///
    /// Returns `SpecificAccessDenied` (1227) otherwise.
    pub fn check_definer(&self, name: &AccountName, accounts: &AccountSet) -> Result<()> {
        if *name == self.account {
            return Ok(());
        }
        self.check_global(&[Global::SUPER, Global::SET_ANY_DEFINER])?;
        let Some(account) = accounts.resolve_definer(name) else {
            return self.check_global(&[Global::SUPER, Global::ALLOW_NONEXISTENT_DEFINER]);
        };
        for other in accounts.with_roles([&account.name]) {
            self.check_system_user(other)?;
        }
        Ok(())
    }

    /// Returns whether the account has a privilege on the database or on something in it.
    pub fn can_access_database(&self, database: &str) -> bool {
        let tables =
            || self.grants.tables.iter().any(|grant| self.name_case.same_database(&grant.database, database));
        let routines = || {
            self.grants.routines.iter().any(|grant| self.name_case.same_database(&grant.database, database))
        };
        self.on_database(database).has_any(Privileges::DATABASE_LEVEL)
            || self.is_public_database(database)
            || tables()
            || routines()
    }

    /// Returns whether the database is listed for this account. A global GRANT OPTION does not count.
    pub fn can_see_database(&self, database: &str) -> bool {
        self.has_global(Privileges::SHOW_DATABASES)
            || self.can_access_database(database)
            || self.on_database(database).without(self.grants.global).has(Privileges::GRANT)
    }

    /// Returns whether the account may select the database with USE.
    pub fn can_use_database(&self, database: &str) -> bool {
        let is_performance_schema = self.name_case.same_database(database, "performance_schema");
        self.can_access_database(database) && !(is_performance_schema && self.on_database(database).is_none())
    }

    /// Returns whether the account may see a table's columns and indexes. This needs SELECT or any grant on
    /// the table itself.
    pub fn can_see_structure(&self, database: &str, table: &str) -> bool {
        self.on_table(database, table).has(Privileges::SELECT) || self.table(database, table).is_some()
    }

    /// Returns whether the table is visible to this account.
    pub fn can_see_table(&self, database: &str, table: &str) -> bool {
        self.on_table(database, table).has_any(Privileges::TABLE_LEVEL)
            || self.table(database, table).is_some()
    }

    /// Error 1142.
    pub fn denied(&self, missing: Privileges, table: &str) -> Error {
        self.denied_command(&missing.to_string(), table)
    }

    /// Returns error 1142 for a command that is not a privilege, such as SHOW or GRANT.
    pub fn denied_command(&self, command: &str, table: &str) -> Error {
        Error::TableAccessDenied {
            privilege: command.into(),
            user: self.account.user.as_str().into(),
            host: self.client.as_str().into(),
            table: table.into(),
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

    /// Returns the privileges that apply to a procedure or function.
    pub fn on_routine(&self, kind: ProgramKind, database: &str, name: &str) -> Privileges {
        let grant =
            self.grants.routines.iter().find(|grant| grant.is_on(self.name_case, kind, database, name));
        grant.map_or(Privileges::NONE, |grant| grant.privileges).or(self.on_database(database))
    }

    /// Checks that the privileges are granted on a procedure or function.
    ///
    /// # Errors
    ///
    /// Returns `RoutineAccessDenied` (1370) otherwise.
    pub fn check_routine(
        &self,
        required: Privileges,
        kind: ProgramKind,
        database: &str,
        name: &str,
    ) -> Result<()> {
        if self.has_global(required) {
            return Ok(());
        }
        let missing = required.without(self.on_routine(kind, database, name));
        if missing.is_none() {
            return Ok(());
        }
        // The message names one privilege, and GRANT only if no other is missing.
        let privilege = missing.without(Privileges::GRANT).names().next().unwrap_or("GRANT");
        Err(Error::RoutineAccessDenied {
            privilege: privilege.to_lowercase().into(),
            user: self.account.user.as_str().into(),
            host: self.account.host.as_str().into(),
            routine: format!("{database}.{name}"),
        })
    }
}

impl AccountSet {
    /// Returns the privileges of an account that is not logged in, with its default roles.
    pub fn security_context(&self, name: &AccountName) -> SecurityContext {
        let roles = self.get(name).map(|account| account.default_roles.clone()).unwrap_or_default();
        SecurityContext::new(self, name, &roles, &name.host)
    }

    /// Grants EXECUTE and ALTER ROUTINE on a new routine to the account that created it, unless the
    /// account already has them.
    pub fn grant_to_creator(&mut self, account: &AccountName, kind: ProgramKind, database: &str, name: &str) {
        let held = self.security_context(account).on_routine(kind, database, name);
        let case = self.name_case();
        if !held.has(Privileges::ROUTINE_LEVEL)
            && let Some(creator) = self.get_mut(account)
        {
            creator.grants.routine_mut(case, kind, database, name).add(Privileges::ROUTINE_LEVEL, account);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn access(case: NameCase, change: impl FnOnce(&mut Grants)) -> SecurityContext {
        let mut account = Account::new(AccountName::new("app", "%"));
        change(&mut account.grants);
        let name = account.name.clone();
        SecurityContext::new(
            &AccountSet::new(1, vec![account]).with_name_case(case),
            &name,
            &BTreeSet::new(),
            "localhost",
        )
    }

    #[test]
    fn most_specific_database_pattern_wins() {
        let case = NameCase::Insensitive;
        let access = access(case, |grants| {
            *grants.database_mut(case, "shop%") = Privileges::SELECT.or(Privileges::INSERT);
            *grants.database_mut(case, "shop\\_1%") = Privileges::SELECT;
            *grants.database_mut(case, "shop_12") = Privileges::DELETE;
            *grants.database_mut(case, "SHOP") = Privileges::UPDATE;
        });
        assert_eq!(access.on_database("shop2"), Privileges::SELECT.or(Privileges::INSERT));
        assert_eq!(access.on_database("shop_13"), Privileges::SELECT);
        assert_eq!(access.on_database("shop"), Privileges::UPDATE);
        assert_eq!(access.on_database("other"), Privileges::NONE);
    }

    #[test]
    fn grants_extend_to_other_letter_cases_only_if_names_ignore_case() {
        for case in [NameCase::Sensitive, NameCase::Lowercase, NameCase::Insensitive] {
            let access = access(case, |grants| {
                *grants.database_mut(case, "Shop%") = Privileges::SELECT;
                grants.table_mut(case, "Hr", "Users").privileges = Privileges::SELECT;
            });
            let reads = |database, table| access.check_table(Privileges::SELECT, database, table).is_ok();
            assert!(reads("Shop1", "t") && reads("Hr", "Users") && reads("INFORMATION_SCHEMA", "tables"));
            for (database, table) in [("shop1", "t"), ("Hr", "users"), ("hr", "Users")] {
                assert_eq!(reads(database, table), case != NameCase::Sensitive, "{case} {database}.{table}");
            }
            assert_eq!(access.on_database_pattern("shop1%").is_none(), case == NameCase::Sensitive);
        }
    }

    #[test]
    fn column_grants_apply_without_table_grant() {
        let access = access(NameCase::default(), |grants| {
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
        assert!(access.can_see_database("shop") && access.can_see_table("shop", "item"));
        assert!(!access.can_see_table("shop", "other") && !access.can_see_database("other"));
    }
}
