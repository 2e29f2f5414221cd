//! GRANT and REVOKE of privileges.

use std::collections::BTreeMap;

use rutile_expr::context::Level;

use crate::instance::now_micros;
use crate::session::Session;
use rutile_catalog::model::InfoSchema;
use rutile_catalog::privilege::{Access, AccountName, AccountSet, DYNAMIC, Grants, Privileges, dynamic};
use rutile_error::{Error, Result};
use rutile_parser::ast;
use rutile_parser::ast::{Grant, GrantLevel, Revoke, SetRole};

/// The privilege level of a GRANT or REVOKE.
enum Scope {
    Server,
    /// A database name pattern.
    Database(String),
    Table {
        database: String,
        table: String,
    },
}

/// The privileges that a statement grants or revokes.
#[derive(Default)]
struct Named {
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
pub(super) fn ignored(name: &AccountName) -> (u16, String) {
    let error = Error::UserDoesNotExist { user: name.user.clone() };
    (error.code(), error.to_string())
}

/// Errors 1141 and 1147.
fn no_such_grant(name: &AccountName, scope: &Scope) -> Error {
    let (user, host) = (name.user.clone(), name.host.clone());
    match scope {
        Scope::Table { table, .. } => Error::NonexistingTableGrant { user, host, table: table.clone() },
        Scope::Server | Scope::Database(_) => Error::NonexistingGrant { user, host },
    }
}

impl Named {
    /// Resolves the privilege names and checks that they are valid at this level.
    fn new(list: &[ast::Privilege], scope: &Scope) -> Result<Named> {
        let mut named = Named { only_dynamic: true, ..Named::default() };
        for ast::Privilege { name, columns } in list {
            if let Some(name) = dynamic(name) {
                if !matches!(scope, Scope::Server) {
                    return Err(Error::IllegalPrivilegeLevel { privilege: name.to_string() });
                }
                named.dynamic.push(name);
                continue;
            }
            named.only_dynamic = false;
            let privilege = match (name.as_str(), scope) {
                ("USAGE", _) => Privileges::NONE,
                ("ALL", Scope::Server) => Privileges::OF_SERVER,
                ("ALL", Scope::Database(_)) => Privileges::OF_DATABASE,
                ("ALL", Scope::Table { .. }) => Privileges::OF_TABLE,
                _ => match Privileges::named(name) {
                    Some(privilege) => privilege,
                    None => {
                        named.unknown.push(name.clone());
                        continue;
                    }
                },
            };
            named.all |= name == "ALL";
            match columns.is_empty() {
                true => named.privileges = named.privileges.or(privilege),
                false => columns.iter().for_each(|column| {
                    let known = named.columns.entry(column.clone()).or_default();
                    *known = known.or(privilege);
                }),
            }
        }
        let beyond = |most: Privileges| !most.or(Privileges::GRANT).has(named.privileges);
        match scope {
            Scope::Database(_) if beyond(Privileges::OF_DATABASE) => {
                Err(Error::WrongUsage { left: "DB GRANT".into(), right: "GLOBAL PRIVILEGES".into() })
            }
            Scope::Table { .. } if beyond(Privileges::OF_TABLE) => Err(Error::IllegalGrantForTable),
            Scope::Server | Scope::Database(_) if !named.columns.is_empty() => {
                Err(Error::IllegalGrantForTable)
            }
            _ => Ok(named),
        }
    }

    /// Returns the union of the table-level and column-level privileges.
    fn total(&self) -> Privileges {
        self.columns.values().fold(self.privileges, |all, column| all.or(*column))
    }

    /// Adds the privileges to `grants`.
    fn give(&self, grants: &mut Grants, scope: &Scope, option: bool, by: &Access) {
        let privileges = if option { self.privileges.or(Privileges::GRANT) } else { self.privileges };
        match scope {
            Scope::Server => {
                if !self.only_dynamic {
                    grants.global = grants.global.or(privileges);
                }
                // GRANT ALL includes only the dynamic privileges that the grantor may grant.
                let all =
                    DYNAMIC.iter().filter(|name| self.all && by.grants.dynamic.get(**name) == Some(&true));
                for name in self.dynamic.iter().chain(all) {
                    *grants.dynamic.entry((*name).to_owned()).or_default() |= option;
                }
            }
            Scope::Database(pattern) => {
                let known = grants.database_mut(pattern);
                *known = known.or(privileges);
            }
            Scope::Table { database, table } => {
                let grant = grants.table_mut(database, table);
                grant.privileges = grant.privileges.or(privileges);
                for (column, privileges) in &self.columns {
                    let known = grant.column_mut(column);
                    *known = known.or(*privileges);
                }
                grant.grantor = format!("{}@{}", by.account.user, by.account.host);
                grant.at_ms = now_micros() / 1000;
            }
        }
        grants.tidy();
    }

    /// Removes the privileges from `grants`. Returns `None` if they were not granted.
    fn take(&self, grants: &mut Grants, scope: &Scope) -> Option<()> {
        match scope {
            Scope::Server => {
                grants.global = grants.global.without(self.privileges);
                grants.dynamic.retain(|name, _| !self.all && !self.dynamic.contains(&name.as_str()));
            }
            Scope::Database(pattern) => {
                let known = grants.database_mut(pattern);
                if known.is_none() || !self.all && !known.has(self.privileges) {
                    return None;
                }
                *known = known.without(self.privileges);
            }
            Scope::Table { database, table } => {
                let grant = grants.tables.iter_mut().find(|grant| grant.is_on(database, table))?;
                if !self.all && !grant.privileges.or(grant.on_columns()).has(self.privileges) {
                    return None;
                }
                grant.privileges = grant.privileges.without(self.privileges);
                // Revoking a table privilege also revokes it on the table's columns.
                grant.columns.values_mut().for_each(|known| *known = known.without(self.privileges));
                for (column, privileges) in &self.columns {
                    let known = grant.column_mut(column);
                    if !known.has(*privileges) {
                        return None;
                    }
                    *known = known.without(*privileges);
                }
            }
        }
        grants.tidy();
        Some(())
    }
}

impl Session {
    /// Warns that SUPER is deprecated, as MySQL does.
    fn remark_super(&self, privileges: &[ast::Privilege]) {
        if privileges.iter().any(|privilege| privilege.name == "SUPER") {
            let warning = Error::DeprecatedSuperPrivilege;
            self.note(Level::Warning, warning.code(), warning.to_string());
        }
    }

    fn scope(&self, level: &GrantLevel) -> Result<Scope> {
        let current = || self.database().map(str::to_owned).ok_or(Error::NoDatabase);
        Ok(match level {
            GrantLevel::Global => Scope::Server,
            GrantLevel::CurrentDatabase => Scope::Database(current()?),
            GrantLevel::Database(pattern) => Scope::Database(pattern.clone()),
            GrantLevel::Table(name) => {
                let database = name.schema.clone().map_or_else(current, Ok)?;
                Scope::Table { database, table: name.name.clone() }
            }
            GrantLevel::Routine { kind, name } => {
                let kind = if kind == "PROCEDURE" { "PROCEDURE" } else { "FUNCTION" };
                return Err(Error::DoesNotExist { kind, name: name.name.clone() });
            }
        })
    }

    /// Checks that the current account holds the privileges and GRANT OPTION.
    fn check_grantor(&self, named: &Named, scope: &Scope) -> Result<()> {
        let access = self.state.access();
        let wanted = named.total().or(Privileges::GRANT);
        match scope {
            Scope::Server => {
                let may = |name: &&str| access.grants.dynamic.get(*name) == Some(&true);
                if !named.dynamic.iter().all(may) {
                    return Err(Error::SpecificAccessDenied { privilege: "GRANT OPTION".to_owned() });
                }
                match named.only_dynamic || access.has_everywhere(wanted) {
                    true => Ok(()),
                    false => Err(self.denied_login()),
                }
            }
            Scope::Database(pattern) => access.check_database(wanted, pattern),
            Scope::Table { database, table } => access.check_table(wanted, database, table),
        }
    }

    /// `GRANT privileges ON level TO users`
    pub(super) async fn grant(&self, grant: &Grant) -> Result<()> {
        let scope = self.scope(&grant.level)?;
        let named = Named::new(&grant.privileges, &scope)?;
        if !named.unknown.is_empty() {
            return Err(Error::Syntax);
        }
        self.check_grantor(&named, &scope)?;
        if let Some((user, roles)) = &grant.as_user {
            self.check_grant_as(user, roles.as_ref(), &scope)?;
        }
        let scope = known_table(scope, &named, &self.instance.catalog.snapshot())?;
        let (to, by) = (self.all_named(&grant.to), self.state.access());
        let change = |accounts: &mut AccountSet| {
            for name in &to {
                let unknown = || Error::CantCreateUserWithGrant;
                let account = accounts.get_mut(name).ok_or_else(unknown)?;
                named.give(&mut account.grants, &scope, grant.with_grant_option, &by);
            }
            Ok(())
        };
        self.instance.catalog.change_accounts(change).await?;
        self.remark_super(&grant.privileges);
        Ok(())
    }

    /// Validates `AS user WITH ROLE …`. The clause only matters with partial revokes, which are not
    /// supported, so it has no effect, as in MySQL without `partial_revokes`.
    fn check_grant_as(&self, user: &ast::Account, roles: Option<&SetRole>, scope: &Scope) -> Result<()> {
        if !matches!(scope, Scope::Server) {
            return Err(Error::UnsupportedUseOfGrantAs);
        }
        let snapshot = self.instance.catalog.snapshot();
        let known = snapshot.accounts().get(&self.named(user));
        let named = match roles {
            Some(SetRole::Roles(roles) | SetRole::AllExcept(roles)) => self.all_named(roles),
            _ => Vec::new(),
        };
        match known.is_some_and(|account| named.iter().all(|role| account.roles.contains_key(role))) {
            true => Ok(()),
            false => Err(Error::UnknownAuthIdOrAccessDeniedForGrantAs),
        }
    }

    /// `REVOKE privileges ON level FROM users`, `REVOKE ALL, GRANT OPTION FROM users`
    pub(super) async fn revoke(&self, revoke: &Revoke) -> Result<()> {
        let mut notes = Vec::new();
        let asked = match &revoke.level {
            None => {
                self.state.access().check_server("CREATE USER")?;
                None
            }
            Some(level) => {
                let scope = self.scope(level)?;
                let named = Named::new(&revoke.privileges, &scope)?;
                for name in &named.unknown {
                    let error = Error::DynamicPrivilegeNotRegistered { privilege: name.clone() };
                    match revoke.if_exists {
                        true => self.note(Level::Warning, error.code(), error.to_string()),
                        false => return Err(error),
                    }
                }
                self.check_grantor(&named, &scope)?;
                Some((named, scope))
            }
        };
        let from = self.all_named(&revoke.from);
        let change = |accounts: &mut AccountSet| {
            notes.clear();
            for name in &from {
                let Some(account) = accounts.get_mut(name) else {
                    if !revoke.ignore_unknown {
                        return Err(not_revoked(name, asked.as_ref()));
                    }
                    notes.push(ignored(name));
                    continue;
                };
                let Some((named, scope)) = &asked else {
                    account.grants = Grants::default();
                    continue;
                };
                let mut grants = account.grants.clone();
                if named.take(&mut grants, scope).is_some() {
                    account.grants = grants;
                } else {
                    let error = no_such_grant(name, scope);
                    if !revoke.if_exists {
                        return Err(error);
                    }
                    notes.push((error.code(), error.to_string()));
                }
            }
            Ok(())
        };
        self.instance.catalog.change_accounts(change).await?;
        self.remark_super(&revoke.privileges);
        notes.into_iter().for_each(|(code, message)| self.note(Level::Warning, code, message));
        Ok(())
    }
}

/// Returns the error of REVOKE for an account that does not exist.
fn not_revoked(name: &AccountName, asked: Option<&(Named, Scope)>) -> Error {
    match asked {
        Some((named, scope)) if !(named.all && matches!(scope, Scope::Server)) => no_such_grant(name, scope),
        _ => Error::RevokeGrants,
    }
}

/// Resolves the table to its stored spelling. A grant on a missing table is allowed only if it includes
/// CREATE.
fn known_table(scope: Scope, named: &Named, schema: &InfoSchema) -> Result<Scope> {
    let Scope::Table { database, table } = scope else { return Ok(scope) };
    let Some(info) = schema.table(&database, &table) else {
        return match named.privileges.has(Privileges::CREATE) {
            true => Ok(Scope::Table { database, table }),
            false => Err(Error::NoSuchTable { db: database, table }),
        };
    };
    let missing = named.columns.keys().find(|column| info.column_offset(column).is_none());
    match missing {
        Some(column) => Err(Error::bad_field(column, &info.name)),
        None => {
            let database = schema.database(&database).map_or(database, |entry| entry.info.name.clone());
            Ok(Scope::Table { database, table: info.name.clone() })
        }
    }
}
