//! GRANT and REVOKE of privileges.

use std::collections::{BTreeMap, BTreeSet};

use rutile_auth::{
    AccountName, AccountSet, DYNAMIC, GlobalPrivilege as Global, Grants, Privileges, Restrictions,
    SecurityContext, dynamic,
};
use rutile_error::{Error, Result, WarningLevel};
use rutile_parser::ast::{Grant, GrantLevel, ProgramKind, Revoke, SetRole};
use rutile_parser::{NameCase, ast};
use rutile_schema::model::InfoSchema;

use super::{AccountChange, AccountCommand};
use crate::instance::now_micros;

/// The privilege level of a GRANT or REVOKE.
enum GrantScope {
    Server,
    /// A database name pattern.
    Database(String),
    Table {
        database: String,
        table: String,
    },
    Routine {
        kind: ProgramKind,
        database: String,
        name: String,
    },
}

/// The privileges that a statement grants or revokes.
#[derive(Default)]
struct PrivilegeList {
    /// ALL was specified.
    all: bool,
    privileges: Privileges,
    /// Column-level privileges.
    columns: BTreeMap<String, Privileges>,
    dynamic: Vec<&'static str>,
    /// Only dynamic privileges were specified.
    only_dynamic: bool,
    /// Names that match no privilege.
    unknown: Vec<String>,
}

/// Returns the warning for an account that IGNORE UNKNOWN USER skips.
pub(super) fn unknown_user_warning(name: &AccountName) -> Error {
    Error::UserDoesNotExist { user: name.user.clone() }
}

/// Returns error 1141, 1147 or 1403 for a grant that does not exist.
fn no_such_grant(name: &AccountName, scope: &GrantScope) -> Error {
    let user = name.user.clone();
    let host = name.host.clone();
    match scope {
        GrantScope::Table { table, .. } => Error::NonexistingTableGrant { user, host, table: table.clone() },
        GrantScope::Routine { name, .. } => {
            Error::NonexistingRoutineGrant { user, host, routine: name.clone() }
        }
        GrantScope::Server | GrantScope::Database(_) => Error::NonexistingGrant { user, host },
    }
}

impl PrivilegeList {
    /// Resolves the privilege names and checks that they are valid at this level.
    fn new(list: &[ast::Privilege], scope: &GrantScope) -> Result<PrivilegeList> {
        let mut resolved = PrivilegeList { only_dynamic: true, ..PrivilegeList::default() };
        for ast::Privilege { name, columns } in list {
            if let Some(name) = dynamic(name) {
                if !matches!(scope, GrantScope::Server) {
                    return Err(Error::IllegalPrivilegeLevel { privilege: name.to_string() });
                }
                resolved.dynamic.push(name);
                continue;
            }
            resolved.only_dynamic = false;
            let privilege = match (name.as_str(), scope) {
                ("USAGE", _) => Privileges::NONE,
                ("ALL", GrantScope::Server) => Privileges::GLOBAL_LEVEL,
                ("ALL", GrantScope::Database(_)) => Privileges::DATABASE_LEVEL,
                ("ALL", GrantScope::Table { .. }) => Privileges::TABLE_LEVEL,
                ("ALL", GrantScope::Routine { .. }) => Privileges::ROUTINE_LEVEL,
                _ => match Privileges::from_name(name) {
                    Some(privilege) => privilege,
                    None => {
                        resolved.unknown.push(name.clone());
                        continue;
                    }
                },
            };
            resolved.all |= name == "ALL";
            if columns.is_empty() {
                resolved.privileges = resolved.privileges.or(privilege);
            } else {
                columns.iter().for_each(|column| {
                    let current = resolved.columns.entry(column.clone()).or_default();
                    *current = current.or(privilege);
                })
            }
        }
        let exceeds = |allowed: Privileges| !allowed.or(Privileges::GRANT).has(resolved.privileges);
        match scope {
            GrantScope::Database(_) if exceeds(Privileges::DATABASE_LEVEL) => {
                Err(Error::WrongUsage { left: "DB GRANT".into(), right: "GLOBAL PRIVILEGES".into() })
            }
            GrantScope::Table { .. } if exceeds(Privileges::TABLE_LEVEL) => Err(Error::IllegalGrantForTable),
            GrantScope::Routine { .. } if !resolved.columns.is_empty() => Err(Error::Syntax),
            GrantScope::Routine { .. } if exceeds(Privileges::ROUTINE_LEVEL) => {
                Err(Error::IllegalGrantForTable)
            }
            GrantScope::Server | GrantScope::Database(_) if !resolved.columns.is_empty() => {
                Err(Error::IllegalGrantForTable)
            }
            _ => Ok(resolved),
        }
    }

    /// Returns the union of the table-level and column-level privileges.
    fn total(&self) -> Privileges {
        self.columns.values().fold(self.privileges, |union, column| union.or(*column))
    }

    /// Returns the static privileges, with GRANT OPTION if `option` is set.
    fn with_option(&self, option: bool) -> Privileges {
        if option { self.privileges.or(Privileges::GRANT) } else { self.privileges }
    }

    /// Adds the privileges to `grants`. Global ones pass on `restrictions`.
    fn grant_to(
        &self,
        case: NameCase,
        grants: &mut Grants,
        scope: &GrantScope,
        option: bool,
        grantor: &SecurityContext,
        restrictions: &Restrictions,
    ) {
        let privileges = self.with_option(option);
        match scope {
            GrantScope::Server => {
                if !self.only_dynamic {
                    grants.grant_global(case, privileges, restrictions);
                }
                // GRANT ALL includes only the dynamic privileges that the grantor may grant.
                let grantable = DYNAMIC
                    .iter()
                    .filter(|name| self.all && grantor.grants.dynamic.get(**name) == Some(&true));
                for name in self.dynamic.iter().chain(grantable) {
                    *grants.dynamic.entry((*name).to_owned()).or_default() |= option;
                }
            }
            GrantScope::Database(pattern) => grants.grant_on_database(case, pattern, privileges),
            GrantScope::Table { database, table } => {
                let grant = grants.table_mut(case, database, table);
                grant.privileges = grant.privileges.or(privileges);
                for (column, privileges) in &self.columns {
                    let current = grant.column_mut(column);
                    *current = current.or(*privileges);
                }
                grant.grantor = format!("{}@{}", grantor.account.user, grantor.account.host);
                grant.at_ms = now_micros() / 1000;
            }
            GrantScope::Routine { kind, database, name } => {
                grants.routine_mut(case, *kind, database, name).add(privileges, &grantor.account);
            }
        }
        grants.remove_empty();
    }

    /// Removes the privileges from `grants`. Returns `None` if they were not granted.
    fn revoke_from(
        &self,
        case: NameCase,
        grants: &mut Grants,
        scope: &GrantScope,
        partial_revokes: bool,
    ) -> Option<()> {
        let revoke = |current: &mut Privileges| {
            let is_granted = !current.is_none() && (self.all || current.has(self.privileges));
            *current = current.without(self.privileges);
            is_granted.then_some(())
        };
        match scope {
            // As in MySQL, this is the same as REVOKE ALL, GRANT OPTION.
            GrantScope::Server if self.all => *grants = Grants::default(),
            GrantScope::Server => {
                grants.revoke_global(self.privileges);
                grants.dynamic.retain(|name, _| !self.dynamic.contains(&name.as_str()));
            }
            GrantScope::Database(name) if partial_revokes => {
                grants.revoke_partially(case, name, self.privileges, self.all)?
            }
            GrantScope::Database(pattern) => revoke(grants.database_mut(case, pattern))?,
            GrantScope::Routine { kind, database, name } => {
                revoke(&mut grants.routine_mut(case, *kind, database, name).privileges)?
            }
            GrantScope::Table { database, table } => {
                let grant = grants.tables.iter_mut().find(|grant| grant.is_on(case, database, table))?;
                if !self.all && !grant.privileges.or(grant.on_columns()).has(self.privileges) {
                    return None;
                }
                for (column, privileges) in &self.columns {
                    let current = grant.column_mut(column);
                    if !current.has(*privileges) {
                        return None;
                    }
                    *current = current.without(*privileges);
                }
                grant.privileges = grant.privileges.without(self.privileges);
                // Revoking a table privilege also revokes it on the table's columns.
                grant.columns.values_mut().for_each(|current| *current = current.without(self.privileges));
            }
        }
        grants.remove_empty();
        Some(())
    }
}

impl AccountCommand<'_> {
    /// Warns that SUPER is deprecated, as MySQL does.
    fn warn_super_deprecated(&self, privileges: &[ast::Privilege]) {
        if privileges.iter().any(|privilege| privilege.name == "SUPER") {
            self.frame.warnings.warn(&Error::DeprecatedSuperPrivilege);
        }
    }

    fn scope(&self, level: &GrantLevel) -> Result<GrantScope> {
        let current = || self.frame.database.clone().ok_or(Error::NoDatabase);
        Ok(match level {
            GrantLevel::Global => GrantScope::Server,
            GrantLevel::CurrentDatabase => GrantScope::Database(current()?),
            GrantLevel::Database(pattern) => GrantScope::Database(pattern.clone()),
            GrantLevel::Table(name) => {
                let database = name.schema.clone().map_or_else(current, Ok)?;
                GrantScope::Table { database, table: name.name.clone() }
            }
            GrantLevel::Routine { kind, name } => {
                let database = name.schema.clone().map_or_else(current, Ok)?;
                GrantScope::Routine { kind: *kind, database, name: name.name.clone() }
            }
        })
    }

    /// Checks that the current account holds the privileges and GRANT OPTION.
    fn check_grantor(
        &self,
        access: &SecurityContext,
        privileges: &PrivilegeList,
        scope: &GrantScope,
    ) -> Result<()> {
        let required = privileges.total().or(Privileges::GRANT);
        match scope {
            GrantScope::Server => {
                let can_grant = |name: &&str| access.grants.dynamic.get(*name) == Some(&true);
                if !privileges.dynamic.iter().all(can_grant) {
                    return Err(Error::SpecificAccessDenied { privilege: "GRANT OPTION".to_owned() });
                }
                if privileges.only_dynamic || access.grants.global.has(required) {
                    Ok(())
                } else {
                    Err(self.frame.identity.access_denied_error())
                }
            }
            GrantScope::Database(pattern) => {
                if access.on_database_pattern(pattern).has(required) {
                    Ok(())
                } else {
                    Err(access.denied_database(pattern))
                }
            }
            GrantScope::Routine { kind, database, name } => {
                access.check_routine(required, *kind, database, name)
            }
            GrantScope::Table { database, table } => {
                access.check_table(required, database, table)?;
                // A privilege on some columns does not extend to the others, or to the table.
                let missing = privileges.privileges.without(access.on_table(database, table));
                if !missing.is_none() {
                    return Err(access.denied(missing, table));
                }
                privileges.columns.iter().try_for_each(|(column, required)| {
                    access.check_columns(*required, database, table, [column.as_str()])
                })
            }
        }
    }

    /// `GRANT privileges ON level TO users`
    pub(super) async fn grant(&self, grant: &Grant) -> Result<()> {
        let scope = self.scope(&grant.level)?;
        let privileges = PrivilegeList::new(&grant.privileges, &scope)?;
        if !privileges.unknown.is_empty() {
            return Err(Error::Syntax);
        }
        let grantor = self.frame.identity.security_context();
        let case = self.frame.name_case();
        self.check_grantor(&grantor, &privileges, &scope)?;
        let restrictions = match &grant.as_user {
            Some((user, roles)) => self.restrictions_as(user, roles.as_ref(), &scope)?,
            None => grantor.grants.restrictions.clone(),
        };
        if !grantor.grants.restrictions.are_kept_by(
            case,
            &restrictions,
            privileges.with_option(grant.with_grant_option),
        ) {
            return Err(Error::UnknownAuthIdOrAccessDeniedForGrantAs);
        }
        let scope = resolve_object(scope, &privileges, &self.frame.instance().catalog.snapshot())?;
        let to = self.resolve_accounts(&grant.to);
        self.frame.identity.check_system_users(&to)?;
        let change = |accounts: &mut AccountSet| {
            // The variable may have been turned off since the restrictions were read.
            if !restrictions.is_empty() && !accounts.partial_revokes() {
                return Err(Error::PartialRevokesExist);
            }
            for name in &to {
                self.check_killed()?;
                let unknown = || Error::CantCreateUserWithGrant;
                let account = accounts.get_mut(name).ok_or_else(unknown)?;
                privileges.grant_to(
                    case,
                    &mut account.grants,
                    &scope,
                    grant.with_grant_option,
                    &grantor,
                    &restrictions,
                );
            }
            Ok(())
        };
        self.commit_accounts(change).await?;
        self.warn_super_deprecated(&grant.privileges);
        Ok(())
    }

    /// Returns the restrictions of the account and roles in `AS user WITH ROLE …`, which replace those of the
    /// grantor.
    fn restrictions_as(
        &self,
        user: &ast::AccountRef,
        roles: Option<&SetRole>,
        scope: &GrantScope,
    ) -> Result<Restrictions> {
        if !matches!(scope, GrantScope::Server) {
            return Err(Error::UnsupportedUseOfGrantAs);
        }
        let snapshot = self.frame.instance().catalog.snapshot();
        let name = self.resolve_account(user);
        let account = snapshot.accounts().get(&name).ok_or(Error::UnknownAuthIdOrAccessDeniedForGrantAs)?;
        let select = |roles: &SetRole| {
            let selected = self.select_roles(roles, &name, Some(account), account.default_roles.clone());
            selected.map_err(|_| Error::UnknownAuthIdOrAccessDeniedForGrantAs)
        };
        if let Some(SetRole::AllExcept(excepted)) = roles {
            select(&SetRole::Roles(excepted.clone()))?;
        }
        let roles = roles.map_or(Ok(BTreeSet::new()), select)?;
        Ok(SecurityContext::new(snapshot.accounts(), &name, &roles, &name.host).grants.restrictions)
    }

    /// `REVOKE privileges ON level FROM users`, `REVOKE ALL, GRANT OPTION FROM users`
    pub(super) async fn revoke(&self, revoke: &Revoke) -> Result<()> {
        self.commit_change(self.prepare_revoke(revoke)?, WarningLevel::Warning).await?;
        self.warn_super_deprecated(&revoke.privileges);
        Ok(())
    }

    /// Authorizes a REVOKE of privileges, and returns its change.
    pub(super) fn prepare_revoke<'s>(&'s self, revoke: &'s Revoke) -> Result<AccountChange<'s>> {
        let access = self.frame.identity.security_context();
        let target = match &revoke.level {
            None => {
                access.check_global(&[Global::CREATE_USER])?;
                None
            }
            Some(level) => {
                let scope = self.scope(level)?;
                let privileges = PrivilegeList::new(&revoke.privileges, &scope)?;
                for name in &privileges.unknown {
                    let error = Error::DynamicPrivilegeNotRegistered { privilege: name.clone() };
                    if revoke.if_exists {
                        self.frame.warnings.warn(&error)
                    } else {
                        return Err(error);
                    }
                }
                self.check_grantor(&access, &privileges, &scope)?;
                Some((privileges, scope))
            }
        };
        let revoked_globally = match &target {
            None => Privileges::GLOBAL_LEVEL.or(Privileges::GRANT),
            Some((privileges, GrantScope::Server)) => privileges.with_option(privileges.all),
            Some(_) => Privileges::NONE,
        };
        let from = self.resolve_accounts(&revoke.from);
        self.frame.identity.check_system_users(&from)?;
        let case = self.frame.name_case();
        let change = move |accounts: &mut AccountSet| {
            let mut warnings = Vec::new();
            let partial_revokes = accounts.partial_revokes();
            // Every account may read it, so a restriction would have no effect.
            if let Some((_, GrantScope::Database(name))) = &target
                && partial_revokes
                && name.eq_ignore_ascii_case("information_schema")
            {
                return Err(access.denied_database(name));
            }
            for name in &from {
                self.check_killed()?;
                let Some(account) = accounts.get_mut(name) else {
                    if !revoke.ignore_unknown {
                        return Err(revoke_unknown_user_error(name, target.as_ref()));
                    }
                    warnings.push(unknown_user_warning(name));
                    continue;
                };
                check_restrictions(case, &access, revoked_globally, &account.grants.restrictions)?;
                let Some((privileges, scope)) = &target else {
                    account.grants = Grants::default();
                    continue;
                };
                let mut grants = account.grants.clone();
                if privileges.revoke_from(case, &mut grants, scope, partial_revokes).is_some() {
                    account.grants = grants;
                } else {
                    let error = no_such_grant(name, scope);
                    if !revoke.if_exists {
                        return Err(error);
                    }
                    warnings.push(error);
                }
            }
            Ok(warnings)
        };
        Ok(Box::new(change))
    }
}

/// Checks that the current account may take global privileges from a holder. Wherever they are withheld from
/// the current account, they must be withheld from the holder too, as they are after a GRANT by the current
/// account.
pub(super) fn check_restrictions(
    case: NameCase,
    access: &SecurityContext,
    privileges: Privileges,
    of_holder: &Restrictions,
) -> Result<()> {
    let mut restrictions = access.grants.restrictions.iter();
    match restrictions.find(|(db, withheld)| !of_holder.on(case, db).has(withheld.and(privileges))) {
        Some((db, _)) => {
            Err(Error::RestrictedOnDatabase { account: access.account.quoted(), db: db.to_owned() })
        }
        None => Ok(()),
    }
}

/// Returns the error of REVOKE for an account that does not exist.
fn revoke_unknown_user_error(name: &AccountName, target: Option<&(PrivilegeList, GrantScope)>) -> Error {
    match target {
        Some((privileges, scope)) if !(privileges.all && matches!(scope, GrantScope::Server)) => {
            no_such_grant(name, scope)
        }
        _ => Error::RevokeGrants,
    }
}

/// Resolves a table or routine to its stored spelling. It must exist, unless the grant is on a table and
/// includes CREATE.
fn resolve_object(scope: GrantScope, privileges: &PrivilegeList, schema: &InfoSchema) -> Result<GrantScope> {
    if let GrantScope::Routine { kind, database, name } = scope {
        let Some((database, routine)) = schema.program(&database, kind, &name) else {
            return Err(Error::DoesNotExist { kind: kind.name(), name });
        };
        return Ok(GrantScope::Routine { kind, database: database.name.clone(), name: routine.name.clone() });
    }
    let GrantScope::Table { database, table } = scope else { return Ok(scope) };
    let Some(info) = schema.table(&database, &table) else {
        return if privileges.privileges.has(Privileges::CREATE) {
            Ok(GrantScope::Table { database, table })
        } else {
            Err(Error::NoSuchTable { db: database, table })
        };
    };
    let missing = privileges.columns.keys().find(|column| info.column_offset(column).is_none());
    match missing {
        Some(column) => Err(Error::bad_field(column, &info.name)),
        None => {
            let database = schema.database(&database).map_or(database, |entry| entry.info.name.clone());
            Ok(GrantScope::Table { database, table: info.name.clone() })
        }
    }
}
