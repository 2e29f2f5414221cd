//! The gate for reading the past.
//!
//! An account's *horizon* is the last schema version that let it read or see more than before. Without the
//! global SELECT privilege, it cannot go back further. Whatever it may read now, it could therefore read at
//! any time that it can reach, and the ordinary privilege checks suffice for the past too.
//!
//! For example, a row is deleted at version 10, and the account is granted SELECT on the table by version 11.
//! The account's horizon is then 11, so no `AS OF` query, clone, reversal or flashback can show it the row.

use std::collections::{BTreeMap, BTreeSet};

use rutile_error::{Error, Result};

use crate::{Account, AccountName, AccountSet, Grants, Privileges, SecurityContext};

/// The privileges that reveal rows or the text of definitions.
const READ_PRIVILEGES: Privileges = Privileges::SELECT.or(Privileges::SHOW_VIEW).or(Privileges::EXECUTE);

impl SecurityContext {
    /// Returns whether the account may read all retained history, whenever it got its privileges.
    pub fn reads_all_history(&self) -> bool {
        self.has_global(Privileges::SELECT)
    }

    /// Returns whether the account may use its privileges on a time at which the catalog had
    /// `schema_version`.
    pub fn reaches_past(&self, schema_version: i64) -> bool {
        self.reads_all_history() || schema_version >= self.horizon
    }

    /// Checks [`SecurityContext::reaches_past`].
    ///
    /// # Errors
    ///
    /// Returns `BeforePrivileges` (1142), which says nothing about that time.
    pub fn check_past(&self, schema_version: i64) -> Result<()> {
        if self.reaches_past(schema_version) {
            return Ok(());
        }
        Err(Error::BeforePrivileges { account: self.account.to_string() })
    }
}

impl AccountSet {
    /// Returns the horizon of an account with these active roles.
    pub(crate) fn horizon(&self, name: &AccountName, roles: &BTreeSet<AccountName>) -> i64 {
        let Some(account) = self.get(name) else { return i64::MAX };
        let Some(common_horizon) = self.common_horizon else {
            // Servers of release 0.5 record only the last change of any account, and not when a role became
            // mandatory.
            let has_mandatory_role = roles.iter().any(|role| !account.roles.contains_key(role));
            return if has_mandatory_role { i64::MAX } else { self.version() };
        };
        let holders = self.with_roles(roles).into_iter().chain([account]);
        holders.filter_map(|holder| holder.horizon).fold(common_horizon, i64::max)
    }
}

impl Account {
    /// Sets the horizon of an account that schema version `version` stores in place of `old`.
    pub fn update_horizon(&mut self, old: Option<&Account>, version: i64) {
        self.horizon = match old {
            // The horizons differ if RENAME USER has put another account in the place of `old`.
            Some(old) if self.horizon == old.horizon && !self.may_read_more_than(old) => old.horizon,
            _ => Some(version),
        };
    }

    /// Returns `false` only if this account certainly cannot read or see more than `old`.
    fn may_read_more_than(&self, old: &Account) -> bool {
        let has_new_role = self.roles.keys().any(|role| !old.roles.contains_key(role));
        // Only the most specific database pattern applies, so removing a pattern can uncover another.
        let has_other_databases = !self.grants.databases.keys().eq(old.grants.databases.keys());
        if has_new_role || has_other_databases || self.grants.restrictions != old.grants.restrictions {
            return true;
        }
        let old_grants = by_object(&old.grants);
        by_object(&self.grants).into_iter().any(|(object, privileges)| {
            let before = old_grants.get(&object).copied().unwrap_or_default();
            // Any privilege on a table reveals its name and its columns.
            let becomes_visible =
                privileges.has_any(Privileges::TABLE_LEVEL) && !before.has_any(Privileges::TABLE_LEVEL);
            becomes_visible || privileges.without(before).has_any(READ_PRIVILEGES)
        })
    }
}

/// The object of a grant.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Object<'a> {
    Server,
    Database(&'a str),
    Table { database: &'a str, table: &'a str },
    Column { database: &'a str, table: &'a str, column: &'a str },
    Routine { kind: &'static str, database: &'a str, name: &'a str },
}

fn by_object(grants: &Grants) -> BTreeMap<Object<'_>, Privileges> {
    let mut objects = BTreeMap::from([(Object::Server, grants.global)]);
    for (pattern, privileges) in &grants.databases {
        objects.insert(Object::Database(pattern), *privileges);
    }
    for grant in &grants.tables {
        let database = grant.database.as_str();
        let table = grant.table.as_str();
        objects.insert(Object::Table { database, table }, grant.privileges);
        for (column, privileges) in &grant.columns {
            objects.insert(Object::Column { database, table, column }, *privileges);
        }
    }
    for grant in &grants.routines {
        let routine =
            Object::Routine { kind: grant.kind.name(), database: &grant.database, name: &grant.name };
        objects.insert(routine, grant.privileges);
    }
    objects
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rutile_parser::NameCase;

    use super::*;

    fn name() -> AccountName {
        AccountName::new("u", "%")
    }

    /// Returns every account that has nothing, INSERT or SELECT at each of five levels.
    fn all_accounts() -> Vec<Account> {
        let case = NameCase::default();
        let choices = [Privileges::NONE, Privileges::INSERT, Privileges::SELECT];
        let account = |number: usize| {
            let choice = |level: u32| choices[number / 3_usize.pow(level) % 3];
            let mut account = Account::new(name());
            account.grants.global = choice(0);
            *account.grants.database_mut(case, "d%") = choice(1);
            *account.grants.database_mut(case, "db") = choice(2);
            account.grants.table_mut(case, "db", "t").privileges = choice(3);
            *account.grants.table_mut(case, "db", "t").column_mut("c") = choice(4);
            account.grants.remove_empty();
            account
        };
        (0..3_usize.pow(5)).map(account).collect()
    }

    /// Returns whether the account can see, and whether it can read, each of several columns.
    fn abilities(account: &Account) -> Vec<bool> {
        let access = AccountSet::new(1, vec![account.clone()]).security_context(&name());
        let columns =
            [("db", "t", "c"), ("db", "t", "x"), ("db", "x", "x"), ("dx", "x", "x"), ("x", "x", "x")];
        let privileges = columns.map(|(database, table, column)| access.on_column(database, table, column));
        privileges.iter().flat_map(|granted| [!granted.is_none(), granted.has(Privileges::SELECT)]).collect()
    }

    #[test]
    fn every_change_that_reveals_more_moves_the_horizon() {
        let accounts: Vec<_> =
            all_accounts().into_iter().map(|account| (abilities(&account), account)).collect();
        for (before, old) in &accounts {
            assert!(!old.may_read_more_than(old));
            for (after, new) in &accounts {
                let reveals_more = before.iter().zip(after).any(|(before, after)| *after && !before);
                assert!(!reveals_more || new.may_read_more_than(old), "{:?} to {:?}", old.grants, new.grants);
            }
        }
    }

    #[test]
    fn any_account_change_is_the_horizon_until_the_upgrade_is_finalized() {
        let mut accounts = Arc::new(AccountSet::new(9, vec![Account::new(name())]));
        let mandatory = BTreeSet::from([AccountName::new("everyone", "%")]);
        assert_eq!(accounts.horizon(&name(), &BTreeSet::new()), 9);
        assert_eq!(accounts.horizon(&name(), &mandatory), i64::MAX);
        AccountSet::set_variables(&mut accounts, false, Some(4));
        assert_eq!(accounts.horizon(&name(), &mandatory), 4);
    }
}
