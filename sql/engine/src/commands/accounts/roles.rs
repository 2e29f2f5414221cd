//! CREATE ROLE, DROP ROLE, GRANT and REVOKE of roles, SET ROLE, SET DEFAULT ROLE.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_auth::{Account, AccountName, AccountSet, GlobalPrivilege as Global};
use rutile_error::{Error, Result, WarningLevel};
use rutile_parser::ast;
use rutile_parser::ast::SetRole;

use super::{AccountChange, AccountCommand};
use crate::runner::Identity;

/// Returns error 3523 for an unknown role.
pub(super) fn unknown_role_error(name: &AccountName) -> Error {
    Error::UnknownAuthId { id: name.quoted() }
}

/// Returns error 3628 for a role that is listed in `mandatory_roles`.
pub(super) fn mandatory_role_error(role: &AccountName) -> Error {
    Error::MandatoryRole { role: role.quoted() }
}

/// Returns error 3530 for a role that is not granted to the account.
fn not_granted(role: &AccountName, to: &AccountName) -> Error {
    Error::RoleNotGranted { role: role.quoted(), user: to.quoted() }
}

impl AccountCommand<'_> {
    /// `CREATE ROLE`
    pub(super) async fn create_roles(&self, if_not_exists: bool, roles: &[ast::AccountRef]) -> Result<()> {
        let names = self.resolve_accounts(roles);
        self.check_new_accounts("CREATE ROLE", &names)?;
        let mut existing = Vec::new();
        let change = |accounts: &mut AccountSet| {
            existing.clear();
            for name in &names {
                match accounts.get(name) {
                    Some(_) => existing.push(name.clone()),
                    None => accounts.put(Account::role(name.clone())),
                }
            }
            if existing.is_empty() || if_not_exists {
                Ok(())
            } else {
                Err(super::users::operation_failed("CREATE ROLE", &existing, super::users::EXISTS))
            }
        };
        self.commit_accounts(change).await?;
        for name in existing {
            self.frame.warnings.add(WarningLevel::Note, &Error::UserAlreadyExists { user: name.to_string() });
        }
        Ok(())
    }

    /// `DROP ROLE`
    pub(super) async fn drop_roles(&self, if_exists: bool, roles: &[ast::AccountRef]) -> Result<()> {
        let access = self.frame.identity.security_context();
        let names = self.resolve_accounts(roles);
        // An account that can log in is a user, not a role.
        let schema = self.frame.instance().catalog.snapshot();
        if names.iter().filter_map(|name| schema.accounts().get(name)).any(|account| !account.locked) {
            access.check_global(&[Global::CREATE_USER])?;
        }
        self.drop_accounts("DROP ROLE", if_exists, names).await
    }

    /// Checks that the account may grant and revoke the roles: it holds them WITH ADMIN OPTION, or has
    /// ROLE_ADMIN.
    pub(super) fn check_role_admin(&self, roles: &[AccountName]) -> Result<()> {
        let snapshot = self.frame.instance().catalog.snapshot();
        let account = snapshot.accounts().get(&self.frame.identity.account);
        let has_admin_option =
            |role: &AccountName| account.is_some_and(|account| account.roles.get(role) == Some(&true));
        if !roles.iter().all(has_admin_option) {
            self.frame
                .identity
                .security_context()
                .check_global_as(&[Global::ROLE_ADMIN, Global::SUPER], "WITH ADMIN, ROLE_ADMIN, SUPER")?;
        }
        self.frame.identity.check_system_users(roles)
    }

    /// `GRANT role TO user`
    pub(super) async fn grant_roles(
        &self,
        roles: &[ast::AccountRef],
        to: &[ast::AccountRef],
        with_admin: bool,
    ) -> Result<()> {
        let roles = self.resolve_accounts(roles);
        let to = self.resolve_accounts(to);
        self.check_role_admin(&roles)?;
        self.frame.identity.check_system_users(&to)?;
        let change = |accounts: &mut AccountSet| {
            if let Some(missing) = roles.iter().chain(&to).find(|name| accounts.get(name).is_none()) {
                return Err(unknown_role_error(missing));
            }
            for name in &to {
                for role in &roles {
                    self.check_killed()?;
                    if accounts.with_roles(std::slice::from_ref(role)).iter().any(|other| other.name == *name)
                    {
                        return Err(Error::RoleGrantedToItself { user: name.quoted(), role: role.quoted() });
                    }
                    let account = accounts.get_mut(name).ok_or_else(|| unknown_role_error(name))?;
                    *account.roles.entry(role.clone()).or_default() |= with_admin;
                }
            }
            Ok(())
        };
        self.commit_accounts(change).await
    }

    /// Authorizes `REVOKE role FROM user`, and returns its change.
    pub(super) fn prepare_revoke_roles(
        &self,
        roles: &[ast::AccountRef],
        from: &[ast::AccountRef],
        if_exists: bool,
        ignore_unknown: bool,
    ) -> Result<AccountChange<'_>> {
        let roles = self.resolve_accounts(roles);
        let from = self.resolve_accounts(from);
        self.check_role_admin(&roles)?;
        self.frame.identity.check_system_users(&from)?;
        let mandatory = self.frame.state.mandatory_roles();
        if let Some(role) = roles.iter().find(|role| mandatory.contains(role)) {
            return Err(mandatory_role_error(role));
        }
        let change = move |accounts: &mut AccountSet| {
            let mut warnings = Vec::new();
            for role in roles.iter().filter(|role| accounts.get(role).is_none()) {
                if !if_exists {
                    return Err(unknown_role_error(role));
                }
                warnings.push(unknown_role_error(role));
            }
            for name in &from {
                self.check_killed()?;
                let Some(account) = accounts.get_mut(name) else {
                    if !ignore_unknown {
                        return Err(unknown_role_error(name));
                    }
                    warnings.push(super::grant::unknown_user_warning(name));
                    continue;
                };
                account.roles.retain(|role, _| !roles.contains(role));
                account.default_roles.retain(|role| !roles.contains(role));
            }
            Ok(warnings)
        };
        Ok(Box::new(change))
    }

    /// `SET ROLE`
    pub(super) fn set_role(&mut self, set: &SetRole) -> Result<()> {
        // The roles would end with the invoking statement.
        if self.frame.invocation.is_some() {
            return Err(Error::not_supported("SET ROLE in a stored function or trigger"));
        }
        let name = self.frame.identity.account.clone();
        let snapshot = self.frame.instance().catalog.snapshot();
        let account = snapshot.accounts().get(&name);
        let defaults = account.map(|account| account.default_roles.clone()).unwrap_or_default();
        let roles = self.select_roles(set, &name, account, defaults)?;
        self.frame.set_identity(Identity::new(&self.frame.state, name, roles));
        Ok(())
    }

    /// Returns the roles that `set` selects from those granted to an account.
    pub(super) fn select_roles(
        &self,
        set: &SetRole,
        name: &AccountName,
        account: Option<&Arc<Account>>,
        defaults: BTreeSet<AccountName>,
    ) -> Result<BTreeSet<AccountName>> {
        let mut granted: BTreeSet<AccountName> =
            account.into_iter().flat_map(|account| account.roles.keys().cloned()).collect();
        granted.extend(self.frame.state.mandatory_roles());
        Ok(match set {
            SetRole::Default => defaults,
            SetRole::None => BTreeSet::new(),
            SetRole::All => granted,
            SetRole::AllExcept(roles) => {
                let roles = self.resolve_accounts(roles);
                granted.into_iter().filter(|role| !roles.contains(role)).collect()
            }
            SetRole::Roles(roles) => {
                let roles = self.resolve_accounts(roles);
                match roles.iter().find(|role| !granted.contains(role)) {
                    Some(role) => return Err(not_granted(role, name)),
                    None => roles.into_iter().collect(),
                }
            }
        })
    }

    /// `SET DEFAULT ROLE … TO …`
    pub(super) async fn set_default_roles(&self, roles: &SetRole, users: &[ast::AccountRef]) -> Result<()> {
        self.change_default_roles(roles, self.resolve_accounts(users)).await
    }

    /// Sets default roles, also for ALTER USER. Changing one's own default roles needs no privilege.
    pub(super) async fn change_default_roles(&self, roles: &SetRole, users: Vec<AccountName>) -> Result<()> {
        self.commit_change(self.prepare_default_roles(roles, users)?, WarningLevel::Warning).await
    }

    /// Authorizes a change of default roles, and returns it.
    pub(super) fn prepare_default_roles<'s>(
        &'s self,
        roles: &'s SetRole,
        users: Vec<AccountName>,
    ) -> Result<AccountChange<'s>> {
        let current_user = self.frame.identity.account.clone();
        if users.iter().any(|user| *user != current_user) {
            self.frame.identity.security_context().check_global(&[Global::CREATE_USER])?;
        }
        self.frame.identity.check_system_users(&users)?;
        let change = move |accounts: &mut AccountSet| {
            for name in &users {
                self.check_killed()?;
                let account = accounts.get(name);
                let chosen = self.select_roles(roles, name, account, BTreeSet::new())?;
                accounts.get_mut(name).ok_or_else(|| unknown_role_error(name))?.default_roles = chosen;
            }
            Ok(Vec::new())
        };
        Ok(Box::new(change))
    }
}
