//! CREATE USER, ALTER USER, DROP USER, RENAME USER, SET PASSWORD.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_auth::{Account, AccountName, AccountOptions, AccountSet, AuthPlugin, PastPassword, Tls};
use rutile_auth::{
    GlobalPrivilege as Global,
    password::{hash_password, is_hash, random_password, verify},
};
use rutile_error::{Error, Result, WarningLevel};
use rutile_executor::context::Output;
use rutile_parser::ast::{self, ProgramKind};
use rutile_parser::ast::{AuthOption, CreateUser, PasswordOption, SetPassword, TlsRequirement, UserLimit};
use rutile_schema::model::resource_group::{DEFAULT_KEY, group_key};
use rutile_schema::model::{NameHash, StoredProgram, TableInfo, TableKey};
use rutile_types::json::{self, JsonParseError};
use rutile_types::{Collation, Datum, FieldType};

use super::{AccountChange, AccountCommand};
use crate::instance::now_micros;
use crate::show::ShowResult;

pub(super) const EXISTS: &str = "User account already exists";
const MISSING: &str = "User account does not exist";
/// Keeping or discarding a second password needs one of these privileges.
const SECOND_PASSWORD_PRIVILEGES: &[Global] = &[Global::CREATE_USER, Global::APPLICATION_PASSWORD_ADMIN];

/// Returns the error `Operation … failed for 'a'@'%' (reason),'b'@'%' (reason)`.
pub(super) fn operation_failed(operation: &'static str, names: &[AccountName], reason: &str) -> Error {
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    let users: Vec<String> = names.iter().map(|name| format!("{name}{reason}")).collect();
    Error::UserOperationFailed { operation, users: users.join(",") }
}

/// Global password policy. It applies where an account has no setting of its own.
#[derive(Clone, Copy)]
struct PasswordPolicy {
    require_current: bool,
    history: u64,
    reuse_days: u64,
    /// Length of generated passwords.
    length: usize,
}

/// A generated password, which is returned to the client once.
struct GeneratedPassword {
    name: AccountName,
    password: String,
}

impl AccountCommand<'_> {
    /// `CREATE USER`
    pub(super) async fn create_users(&mut self, create: &CreateUser) -> Result<Output> {
        let names: Vec<_> = create.users.iter().map(|(account, _)| self.resolve_account(account)).collect();
        let options = apply_account_options(AccountOptions::default(), create)?;
        let roles = match &create.default_roles {
            Some(ast::SetRole::Roles(roles)) => self.resolve_accounts(roles),
            _ => Vec::new(),
        };
        self.check_role_admin(&roles)?;
        self.check_resource_group(create)?;
        self.check_new_accounts("CREATE USER", &names)?;
        let mut existing = Vec::new();
        let mut generated = Vec::new();
        let policy = self.password_policy();
        let change = |accounts: &mut AccountSet| {
            existing = names.iter().filter(|name| accounts.get(name).is_some()).cloned().collect();
            generated.clear();
            if let Some(role) = roles.iter().find(|role| accounts.get(role).is_none()) {
                return Err(unknown_id(&role.quoted()));
            }
            for (name, (_, option)) in names.iter().zip(&create.users) {
                self.check_killed()?;
                if accounts.get(name).is_some() {
                    if !existing.contains(name) {
                        existing.push(name.clone());
                    }
                    continue;
                }
                let mut account = Account::new(name.clone());
                account.options = options.clone();
                account.options.changed_ms = now_micros() / 1000;
                account.locked = create.account_locked.unwrap_or(false);
                generated.extend(apply_auth(&mut account, option, true, policy)?);
                account.options.expired |= options.expired;
                account.roles = roles.iter().map(|role| (role.clone(), false)).collect();
                account.default_roles = roles.iter().cloned().collect();
                accounts.put(account);
            }
            if existing.is_empty() || create.if_clause {
                Ok(())
            } else {
                Err(operation_failed("CREATE USER", &existing, EXISTS))
            }
        };
        self.commit_accounts(change).await?;
        for name in existing {
            self.frame.warnings.add(WarningLevel::Note, &Error::UserAlreadyExists { user: name.to_string() });
        }
        generated_passwords_result(generated)
    }

    /// Runs `ALTER USER`. Any account may change its own password; everything else requires CREATE USER.
    pub(super) async fn alter_users(&mut self, alter: &CreateUser) -> Result<Output> {
        self.check_resource_group(alter)?;
        let names: Vec<_> = alter.users.iter().map(|(account, _)| self.resolve_account(account)).collect();
        if let Some(roles) = &alter.default_roles {
            self.change_default_roles(roles, names).await?;
            return Ok(Output::Done);
        }
        let current_user = self.frame.identity.account.clone();
        let only_password = *alter
            == CreateUser { users: alter.users.clone(), if_clause: alter.if_clause, ..CreateUser::default() };
        let sets_password = |(_, option): &(ast::AccountRef, AuthOption)| {
            *option != AuthOption::default() && option.plugin.is_none() && option.hash.is_none()
        };
        if !only_password
            || names.len() > 1
            || names.iter().any(|name| *name != current_user)
            || !alter.users.iter().all(sets_password)
        {
            self.frame.identity.security_context().check_global(&[Global::CREATE_USER])?;
        }
        if alter.users.iter().any(|(_, option)| option.retain_current || option.discard_old) {
            self.frame.identity.security_context().check_global(SECOND_PASSWORD_PRIVILEGES)?;
        }
        self.frame.identity.check_system_users(&names)?;
        let mut missing = Vec::new();
        let mut generated = Vec::new();
        let policy = self.password_policy();
        let change = |accounts: &mut AccountSet| {
            missing = Vec::new();
            generated = Vec::new();
            for (name, (_, option)) in names.iter().zip(&alter.users) {
                self.check_killed()?;
                let Some(account) = accounts.get_mut(name) else {
                    missing.push(name.clone());
                    continue;
                };
                check_current_password(account, option, *name == current_user, policy)?;
                generated.extend(apply_auth(account, option, false, policy)?);
                account.options = apply_account_options(std::mem::take(&mut account.options), alter)?;
                account.locked = alter.account_locked.unwrap_or(account.locked);
                let concerns_blocking = |option: &PasswordOption| {
                    matches!(option, PasswordOption::FailedLogins(_) | PasswordOption::LockDays(_))
                };
                if alter.account_locked == Some(false) || alter.password_options.iter().any(concerns_blocking)
                {
                    account.options.reset_failed_logins(None);
                }
            }
            if missing.is_empty() || alter.if_clause {
                Ok(())
            } else {
                Err(operation_failed("ALTER USER", &missing, MISSING))
            }
        };
        self.commit_accounts(change).await?;
        for name in missing {
            self.frame.warnings.add(WarningLevel::Note, &Error::UserDoesNotExist { user: name.to_string() });
        }
        self.frame
            .state
            .password_expired
            .fetch_and(!(only_password && names.contains(&current_user)), Ordering::Relaxed);
        generated_passwords_result(generated)
    }

    /// Authorizes the clause RESOURCE GROUP. An unknown group is only a warning, because a dump or the binary
    /// log names groups without creating them.
    fn check_resource_group(&self, statement: &CreateUser) -> Result<()> {
        let Some(name) = &statement.resource_group else { return Ok(()) };
        self.frame.identity.security_context().check_global(&[Global::RESOURCE_GROUP_ADMIN])?;
        if self.frame.instance().catalog.snapshot().resource_groups().get(name).is_none() {
            self.frame.warnings.warn(&Error::ResourceGroupNotExists { name: name.clone() });
        }
        Ok(())
    }

    /// `DROP USER`
    pub(super) async fn drop_users(&mut self, if_exists: bool, users: &[ast::AccountRef]) -> Result<()> {
        self.drop_accounts("DROP USER", if_exists, self.resolve_accounts(users)).await
    }

    /// Drops accounts or roles, and removes them from the roles of other accounts.
    pub(super) async fn drop_accounts(
        &self,
        operation: &'static str,
        if_exists: bool,
        names: Vec<AccountName>,
    ) -> Result<()> {
        self.commit_change(self.prepare_drop(operation, if_exists, names)?, WarningLevel::Note).await
    }

    /// Authorizes DROP USER or DROP ROLE, and returns its change.
    pub(super) fn prepare_drop(
        &self,
        operation: &'static str,
        if_exists: bool,
        names: Vec<AccountName>,
    ) -> Result<AccountChange<'_>> {
        let mandatory = self.frame.state.mandatory_roles();
        if let Some(role) = names.iter().find(|name| mandatory.contains(name)) {
            return Err(super::roles::mandatory_role_error(role));
        }
        self.frame.identity.check_system_users(&names)?;
        self.check_definers(operation, &names)?;
        let change = move |accounts: &mut AccountSet| {
            let before = accounts.clone();
            let mut missing = Vec::new();
            for name in &names {
                if accounts.remove(name).is_none() {
                    missing.push(name.clone());
                }
            }
            accounts.update(
                |account| names.iter().any(|name| account.roles.contains_key(name)),
                |account| {
                    account.roles.retain(|role, _| !names.contains(role));
                    account.default_roles.retain(|role| !names.contains(role));
                },
            );
            if !missing.is_empty() && !if_exists {
                return Err(operation_failed(operation, &missing, MISSING));
            }
            self.check_administrator_remains(&before, accounts)?;
            Ok(missing.iter().map(|name| Error::UserDoesNotExist { user: name.to_string() }).collect())
        };
        Ok(Box::new(change))
    }

    /// Checks that no account is the definer of a view or stored program, which would become unusable. With
    /// ALLOW_NONEXISTENT_DEFINER this is only a warning.
    fn check_definers(&self, operation: &'static str, names: &[AccountName]) -> Result<()> {
        let schema = self.frame.instance().catalog.snapshot();
        let mut tables: Vec<&Arc<TableInfo>> = Vec::new();
        let mut programs: Vec<&Arc<StoredProgram>> = Vec::new();
        for AccountName { user, host } in names {
            let definer = TableKey::Definer(NameHash::of(&[user, host]));
            tables.extend(schema.tables_with(definer).map(|(_, table)| table));
            programs.extend(schema.programs_defined_by(user, host));
        }
        let views = tables.iter().filter_map(|table| table.view.as_ref());
        let triggers = tables.iter().flat_map(|table| &table.triggers);
        let programs = programs.into_iter().chain(triggers).map(|program| match program.kind() {
            ProgramKind::Function | ProgramKind::Procedure => (&program.definer, "a stored routine"),
            ProgramKind::Trigger => (&program.definer, "a trigger"),
            ProgramKind::Event => (&program.definer, "an event"),
        });
        let mut definers = Vec::new();
        for ((user, host), object) in views.map(|view| (&view.definer, "a view")).chain(programs) {
            let definer = (AccountName::new(user, host), object);
            if names.contains(&definer.0) && !definers.contains(&definer) {
                definers.push(definer);
            }
        }
        for (name, object) in definers {
            let user = name.to_string();
            if !self.frame.identity.security_context().has_any_global(&[Global::ALLOW_NONEXISTENT_DEFINER]) {
                return Err(Error::CannotUserReferencedAsDefiner { operation, user, object });
            }
            self.frame.warnings.warn(&Error::UserReferencedAsDefiner { user, object });
        }
        Ok(())
    }

    /// Checks that a MySQL replica can store the names of new accounts, and that none would adopt a view or
    /// stored program whose definer does not exist.
    pub(super) fn check_new_accounts(&self, operation: &'static str, names: &[AccountName]) -> Result<()> {
        let schema = self.frame.instance().catalog.snapshot();
        let new: Vec<_> =
            names.iter().filter(|name| schema.accounts().get(name).is_none()).cloned().collect();
        if new.iter().flat_map(|name| name.user.chars()).any(|character| character > '\u{FFFF}') {
            return Err(Error::not_supported("a character beyond U+FFFF in the name of an account"));
        }
        self.check_definers(operation, &new)
    }

    /// `RENAME USER`
    pub(super) async fn rename_users(&mut self, pairs: &[(ast::AccountRef, ast::AccountRef)]) -> Result<()> {
        let pairs: Vec<_> =
            pairs.iter().map(|(from, to)| (self.resolve_account(from), self.resolve_account(to))).collect();
        let (old_names, new_names): (Vec<_>, Vec<_>) = pairs.iter().cloned().unzip();
        self.frame.identity.check_system_users(&old_names)?;
        self.check_definers("RENAME USER", &old_names)?;
        self.check_new_accounts("RENAME USER", &new_names)?;
        let change = |accounts: &mut AccountSet| {
            for (from, to) in &pairs {
                if accounts.iter().any(|other| other.roles.contains_key(from)) {
                    return Err(Error::RenameRole);
                }
                let is_free = accounts.get(to).is_none();
                let Some(account) = accounts.remove(from).filter(|_| is_free) else {
                    return Err(operation_failed("RENAME USER", std::slice::from_ref(from), ""));
                };
                let mut account = Account::clone(&account);
                account.name = to.clone();
                accounts.put(account);
            }
            Ok(())
        };
        self.commit_accounts(change).await
    }

    /// `SET PASSWORD`
    pub(super) async fn set_password(&mut self, set: &SetPassword) -> Result<Output> {
        let access = self.frame.identity.security_context();
        let name =
            set.user.as_ref().map_or_else(|| access.account.clone(), |user| self.resolve_account(user));
        let is_current_user = name == access.account;
        if !is_current_user && !access.has_any_global(&[Global::CREATE_USER]) {
            return Err(access.denied_database("mysql"));
        }
        if set.retain_current {
            access.check_global(SECOND_PASSWORD_PRIVILEGES)?;
        }
        self.frame.identity.check_system_users([&name])?;
        let option = AuthOption {
            password: set.password.clone(),
            random_password: set.password.is_none(),
            replace: set.replace.clone(),
            retain_current: set.retain_current,
            ..AuthOption::default()
        };
        let mut generated = None;
        let policy = self.password_policy();
        let change = |accounts: &mut AccountSet| {
            let account = accounts.get_mut(&name).ok_or(Error::PasswordNoMatch)?;
            check_current_password(account, &option, is_current_user, policy)?;
            generated = apply_auth(account, &option, false, policy)?;
            Ok(())
        };
        self.commit_accounts(change).await?;
        self.frame.state.password_expired.fetch_and(!is_current_user, Ordering::Relaxed);
        generated_passwords_result(generated.into_iter().collect())
    }

    fn password_policy(&self) -> PasswordPolicy {
        let value = |name| self.frame.state.value(None, name);
        let number = |name| value(name).map_or(0, |value| value.as_u64());
        PasswordPolicy {
            require_current: value("password_require_current").is_ok_and(|value| value.is_on()),
            history: number("password_history"),
            reuse_days: number("password_reuse_interval"),
            length: number("generated_random_password_length") as usize,
        }
    }
}

/// Returns the error `Authorization ID … does not exist.`
fn unknown_id(name: &str) -> Error {
    Error::UserDoesNotExist { user: name.to_owned() }
}

/// Verifies the current password in the REPLACE clause, and requires the clause where the policy does.
fn check_current_password(
    account: &Account,
    option: &AuthOption,
    is_current_user: bool,
    policy: PasswordPolicy,
) -> Result<()> {
    let changes_password = option.password.is_some() || option.random_password;
    match &option.replace {
        Some(_) if !is_current_user => Err(Error::CurrentPasswordNotRequired),
        Some(current) if !verify(&account.auth, current.as_bytes()) => Err(Error::IncorrectCurrentPassword),
        None if changes_password
            && is_current_user
            && account.options.require_current.unwrap_or(policy.require_current) =>
        {
            Err(Error::MissingCurrentPassword)
        }
        _ => Ok(()),
    }
}

/// Updates an account's credentials. Returns the password if it was generated.
fn apply_auth(
    account: &mut Account,
    option: &AuthOption,
    is_new: bool,
    policy: PasswordPolicy,
) -> Result<Option<GeneratedPassword>> {
    if option.discard_old {
        account.old_auth.clear();
    }
    if option.retain_current {
        if account.auth.is_empty() {
            return Err(Error::SecondPasswordCannotBeEmpty { user: account.name.to_string() });
        }
        account.old_auth.clone_from(&account.auth);
    }
    if let Some(plugin) = &option.plugin {
        account.plugin = AuthPlugin::from_name(plugin)?;
        account.auth.clear();
        account.old_auth.clear();
        // Changing the plugin of an existing account expires its password.
        account.options.expired |= !is_new;
    }
    let generated = option.random_password.then(|| random_password(policy.length));
    if let Some(password) = generated.as_ref().or(option.password.as_ref()) {
        check_password_history(account, password)?;
        set_auth(account, hash_password(account.plugin, password.as_bytes())?, policy);
    }
    if let Some(hash) = &option.hash {
        if !hash.is_empty() && !is_hash(account.plugin, hash) {
            return Err(Error::PasswordFormat);
        }
        set_auth(account, hash.clone(), policy);
    }
    Ok(generated.map(|password| GeneratedPassword { name: account.name.clone(), password }))
}

/// Rejects a password that is in the account's password history.
fn check_password_history(account: &Account, password: &str) -> Result<()> {
    let is_reused = |past: &PastPassword| verify(&past.auth, password.as_bytes());
    if account.options.past.iter().any(is_reused) {
        Err(Error::CredentialsContradictToHistory {
            user: account.name.user.clone(),
            host: account.name.host.clone(),
        })
    } else {
        Ok(())
    }
}

/// Stores the password hash and updates the password history.
fn set_auth(account: &mut Account, auth: Vec<u8>, policy: PasswordPolicy) {
    const DAY_MS: u64 = 86_400_000;
    let now_ms = now_micros() / 1000;
    account.auth = auth;
    let options = &mut account.options;
    options.expired = false;
    options.changed_ms = now_ms;
    if !account.auth.is_empty() {
        options.past.insert(0, PastPassword { auth: account.auth.clone(), at_ms: now_ms });
    }
    let history = options.history.unwrap_or(policy.history);
    let reuse_ms = options.reuse_days.unwrap_or(policy.reuse_days).saturating_mul(DAY_MS);
    let mut position = 0;
    options.past.retain(|past| {
        position += 1;
        position <= history || (now_ms.saturating_sub(past.at_ms) as u64) < reuse_ms
    });
}

/// Converts a REQUIRE clause.
fn tls_requirement(requirements: &[TlsRequirement]) -> Result<Tls> {
    let mut cipher = None;
    let mut issuer = None;
    let mut subject = None;
    for requirement in requirements {
        let (option, slot, text) = match requirement {
            TlsRequirement::Ssl => return Ok(Tls::Ssl),
            TlsRequirement::X509 => return Ok(Tls::X509),
            TlsRequirement::Cipher(text) => ("CIPHER", &mut cipher, text),
            TlsRequirement::Issuer(text) => ("ISSUER", &mut issuer, text),
            TlsRequirement::Subject(text) => ("SUBJECT", &mut subject, text),
        };
        if Option::replace(slot, text.clone()).is_some() {
            return Err(Error::OptionUsedTwice { option });
        }
    }
    Ok(if requirements.is_empty() { Tls::None } else { Tls::Specified { cipher, issuer, subject } })
}

/// Applies the statement's account options to `options`.
fn apply_account_options(mut options: AccountOptions, statement: &CreateUser) -> Result<AccountOptions> {
    if let Some(requirements) = &statement.require {
        options.tls = tls_requirement(requirements)?;
    }
    for (limit, value) in &statement.limits {
        match limit {
            UserLimit::QueriesPerHour => options.queries_per_hour = *value,
            UserLimit::UpdatesPerHour => options.updates_per_hour = *value,
            UserLimit::ConnectionsPerHour => options.connections_per_hour = *value,
            UserLimit::Connections => options.connections_max = *value,
        }
    }
    let incorrect_value =
        |kind: &str, value: u64| Error::IncorrectValue { kind: kind.to_owned(), value: value.to_string() };
    for option in &statement.password_options {
        match *option {
            PasswordOption::Expired => options.expired = true,
            PasswordOption::ExpireDays(days) => options.lifetime_days = days,
            PasswordOption::History(count) => options.history = count,
            PasswordOption::ReuseDays(days) => options.reuse_days = days,
            PasswordOption::RequireCurrent(required) => options.require_current = required,
            PasswordOption::FailedLogins(count) if count > 32_767 => {
                return Err(incorrect_value("FAILED_LOGIN_ATTEMPTS", count));
            }
            PasswordOption::FailedLogins(count) => options.failed_logins = count,
            PasswordOption::LockDays(Some(days)) if days > 32_767 => {
                return Err(incorrect_value("PASSWORD_LOCK_TIME", days));
            }
            PasswordOption::LockDays(days) => options.lock_days = days.map_or(-1, |days| days as i64),
        }
    }
    if let Some(name) = &statement.resource_group {
        options.resource_group = (group_key(name) != DEFAULT_KEY).then(|| name.clone());
    }
    if let Some(comment) = &statement.comment {
        let attribute = options.attribute.get_or_insert_default();
        attribute.insert("comment".to_owned(), comment.clone().into());
    }
    if let Some(text) = &statement.attribute {
        if let Err(JsonParseError::TooDeep) = json::parse(text) {
            return Err(Error::JsonTooDeep);
        }
        let Ok(serde_json::Value::Object(new)) = serde_json::from_str(text) else {
            return Err(Error::InvalidUserAttributeJson);
        };
        let attribute = options.attribute.get_or_insert_default();
        attribute.extend(new);
        attribute.retain(|_, value| !value.is_null());
    }
    Ok(options)
}

/// Returns the generated passwords as a result set, or OK if there are none.
fn generated_passwords_result(generated: Vec<GeneratedPassword>) -> Result<Output> {
    if generated.is_empty() {
        return Ok(Output::Done);
    }
    let text = || FieldType::varchar(255, Collation::DEFAULT);
    let columns = [
        ("user", text()),
        ("host", text()),
        ("generated password", text()),
        ("auth_factor", FieldType::bigint()),
    ];
    let row = |entry: GeneratedPassword| {
        vec![
            Datum::String(entry.name.user),
            Datum::String(entry.name.host),
            Datum::String(entry.password),
            Datum::Int(1),
        ]
    };
    ShowResult::new(columns, generated.into_iter().map(row).collect()).output()
}
