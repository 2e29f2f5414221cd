//! The protection of the last administrator.
//!
//! Hardening scripts remove every `root` account that is not local. In MySQL, that leaves
//! `'root'@'localhost'`. Here it would leave no administrator, because the initial account is `'root'@'%'`.

use rutile_auth::{Account, AccountSet, GlobalPrivilege as Global, Privileges, SecurityContext};
use rutile_error::{Error, Result};

use super::AccountCommand;

/// The privileges that some administrator must keep. An account that can only manage other accounts does not
/// replace `root`.
const ESSENTIAL_PRIVILEGES: [Global; 3] = [Global::CREATE_USER, Global::SUPER, Global::SYSTEM_USER];

/// Returns whether an account can log in, create accounts and grant privileges, and has `privilege`. All its
/// roles count.
fn is_administrator_with(privilege: Global, account: &Account, accounts: &AccountSet) -> bool {
    if account.locked {
        return false;
    }
    let roles = account.roles.keys().cloned().collect();
    let access = SecurityContext::new(accounts, &account.name, &roles, &account.name.host);
    access.grants.global.has(Privileges::CREATE_USER.or(Privileges::GRANT))
        && access.has_any_global(&[privilege])
}

impl AccountCommand<'_> {
    /// Checks that a change of the accounts does not remove the last administrator. The replication job is
    /// exempt, because it must follow its source.
    pub(super) fn check_administrator_remains(&self, before: &AccountSet, after: &AccountSet) -> Result<()> {
        if self.frame.state.connection.is_applier() {
            return Ok(());
        }
        for privilege in ESSENTIAL_PRIVILEGES {
            if !after.iter().any(|account| is_administrator_with(privilege, account, after))
                && let Some(last) =
                    before.iter().find(|account| is_administrator_with(privilege, account, before))
            {
                return Err(Error::LastAdministrator { account: last.name.to_string() });
            }
        }
        Ok(())
    }
}
