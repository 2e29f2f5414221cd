//! Privileges on individual procedures and functions.

use serde::{Deserialize, Serialize};

use super::access::SecurityContext;
use super::account::{AccountName, Grants, names_equal};
use super::account_set::AccountSet;
use super::privileges::Privileges;
use rutile_error::{Error, Result};
use rutile_parser::NameCase;
use rutile_parser::ast::ProgramKind;

/// The privileges granted on one procedure or function.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutineGrant {
    pub kind: ProgramKind,
    pub database: String,
    pub name: String,
    pub privileges: Privileges,
    /// `user@host` of the most recent grantor.
    pub grantor: String,
    /// Time of the most recent grant, in milliseconds since the Unix epoch.
    pub at_ms: i64,
}

impl RoutineGrant {
    fn is_on(&self, case: NameCase, kind: ProgramKind, database: &str, name: &str) -> bool {
        self.kind == kind && names_equal(&self.name, name) && case.same_database(&self.database, database)
    }

    /// Adds privileges, and records who granted them and when.
    pub fn add(&mut self, privileges: Privileges, grantor: &AccountName) {
        self.privileges = self.privileges.or(privileges);
        self.grantor = format!("{}@{}", grantor.user, grantor.host);
        self.at_ms = rutile_base::clock::now_us() / 1000;
    }
}

impl Grants {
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

impl SecurityContext {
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

    /// Revokes the privileges on a dropped routine from all accounts.
    pub fn revoke_on_routine(&mut self, kind: ProgramKind, database: &str, name: &str) {
        let case = self.name_case();
        self.update(
            |account| account.grants.routines.iter().any(|grant| grant.is_on(case, kind, database, name)),
            |account| account.grants.routines.retain(|grant| !grant.is_on(case, kind, database, name)),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Account;

    #[test]
    fn creator_holds_privileges_until_routine_is_dropped() {
        let name = AccountName::new("app", "%");
        let mut accounts = AccountSet::new(1, vec![Account::new(name.clone())]);
        accounts.grant_to_creator(&name, ProgramKind::Procedure, "shop", "Pay");
        let account = accounts.get(&name).unwrap();
        assert_eq!(Account::decode(&serde_json::to_vec(&account).unwrap()).unwrap(), **account);

        let access = accounts.security_context(&name);
        assert_eq!(access.on_routine(ProgramKind::Procedure, "shop", "pay"), Privileges::ROUTINE_LEVEL);
        assert!(access.can_see_database("shop") && !access.can_see_table("shop", "pay"));
        let denied = access.check_routine(Privileges::EXECUTE, ProgramKind::Function, "shop", "pay");
        assert_eq!(
            denied.unwrap_err().to_string(),
            "execute command denied to user 'app'@'%' for routine 'shop.pay'"
        );

        accounts.revoke_on_routine(ProgramKind::Procedure, "shop", "PAY");
        assert!(!accounts.security_context(&name).can_see_database("shop"));
    }
}
