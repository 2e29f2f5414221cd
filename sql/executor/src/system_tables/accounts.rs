//! The grant tables of the `mysql` database and the privilege and role tables of `information_schema`.

use std::sync::Arc;

use rutile_auth::{Account, AccountName, Grants, PastPassword, Privileges, RoutineGrant, TableGrant};
use rutile_types::Datum;

use super::{CATALOG, Row, opt_string, opt_uint, string, timestamp_from_micros, uint, yes_no};
use crate::context::StatementContext;

fn y_n(yes: bool) -> Datum {
    string(if yes { "Y" } else { "N" })
}

/// Converts Unix milliseconds to a TIMESTAMP without a fraction.
fn timestamp(ms: i64) -> Datum {
    timestamp_from_micros(ms / 1000 * 1_000_000)
}

/// Returns the accounts visible to the session: all of them with SELECT on `mysql`, otherwise only its own.
fn visible_accounts(ctx: &StatementContext) -> impl Iterator<Item = &Arc<Account>> {
    let access = ctx.environment.security_context();
    let sees_all = access.on_database("mysql").has(Privileges::SELECT);
    ctx.schema.accounts().iter().filter(move |account| sees_all || account.name == access.account)
}

/// Returns the rows of a grant table in the `mysql` database.
pub fn mysql(table: &str, ctx: &StatementContext) -> Vec<Row> {
    let accounts = || ctx.schema.accounts().iter();
    match table {
        "user" => accounts().map(|account| user(account)).collect(),
        "db" => accounts().flat_map(|account| databases(account)).collect(),
        "tables_priv" => accounts().flat_map(|account| tables(account)).collect(),
        "columns_priv" => accounts().flat_map(|account| columns(account)).collect(),
        "procs_priv" => accounts().flat_map(|account| routines(account)).collect(),
        "global_grants" => accounts().flat_map(|account| dynamic(account)).collect(),
        "password_history" => accounts().flat_map(|account| password_history(account)).collect(),
        "role_edges" => accounts().flat_map(|account| role_edges(account)).collect(),
        "default_roles" => accounts().flat_map(|account| default_roles(account)).collect(),
        _ => Vec::new(),
    }
}

/// Returns an account's row of `mysql.user`.
fn user(account: &Account) -> Row {
    let name = &account.name;
    let options = &account.options;
    let global = account.grants.global;
    let roles = Privileges::CREATE_ROLE.or(Privileges::DROP_ROLE);
    let mut row = vec![string(&name.host), string(&name.user)];
    let columns = Privileges::columns().filter(|(privilege, _)| !roles.has(*privilege));
    row.extend(columns.map(|(privilege, _)| y_n(global.has(privilege))));
    row.extend(options.tls.columns().map(string));
    row.extend([uint(options.queries_per_hour), uint(options.updates_per_hour)]);
    row.extend([uint(options.connections_per_hour), uint(options.connections_max)]);
    row.push(string(account.plugin.name()));
    row.push(string(String::from_utf8_lossy(&account.auth)));
    row.push(y_n(options.expired));
    row.push(if options.changed_ms > 0 { timestamp(options.changed_ms) } else { Datum::Null });
    row.push(opt_uint(options.lifetime_days));
    row.push(y_n(account.locked));
    row.extend([y_n(global.has(Privileges::CREATE_ROLE)), y_n(global.has(Privileges::DROP_ROLE))]);
    row.extend([opt_uint(options.history), opt_uint(options.reuse_days)]);
    row.push(options.require_current.map_or(Datum::Null, y_n));
    row.push(opt_string(options.user_attributes(&account.old_auth, &account.grants.restrictions)));
    row
}

/// Returns an account's rows of `mysql.db`.
fn databases(account: &Account) -> Vec<Row> {
    let database_privileges = Privileges::DATABASE_LEVEL.or(Privileges::GRANT);
    // The columns are in the order in which MySQL introduced the privileges.
    let mut order: Vec<Privileges> = Privileges::columns()
        .map(|(privilege, _)| privilege)
        .filter(|p| database_privileges.has(*p))
        .collect();
    let execute = order.iter().position(|privilege| *privilege == Privileges::EXECUTE);
    let event = order.iter().position(|privilege| *privilege == Privileges::EVENT);
    if let (Some(execute), Some(event)) = (execute, event) {
        order[execute..event].rotate_left(1);
    }
    let row = |(pattern, privileges): (&String, &Privileges)| {
        let mut row = vec![string(&account.name.host), string(pattern), string(&account.name.user)];
        row.extend(order.iter().map(|privilege| y_n(privileges.has(*privilege))));
        row
    };
    account.grants.databases.iter().map(row).collect()
}

/// Formats privileges as a SET value, such as `Select,Insert,Create View`.
fn privilege_set(privileges: Privileges) -> Datum {
    let word = |name: &str| {
        let mut letters = name.to_lowercase().into_bytes();
        letters[0].make_ascii_uppercase();
        match String::from_utf8_lossy(&letters).into_owned() {
            word if word == "Create view" => "Create View".to_owned(),
            word => word,
        }
    };
    string(privileges.names().map(word).collect::<Vec<_>>().join(","))
}

/// Returns an account's rows of `mysql.tables_priv`.
fn tables(account: &Account) -> Vec<Row> {
    let name = &account.name;
    let row = |grant: &TableGrant| {
        vec![
            string(&name.host),
            string(&grant.database),
            string(&name.user),
            string(&grant.table),
            string(&grant.grantor),
            timestamp(grant.at_ms),
            privilege_set(grant.privileges),
            privilege_set(grant.on_columns()),
        ]
    };
    account.grants.tables.iter().map(row).collect()
}

/// Returns an account's rows of `mysql.columns_priv`.
fn columns(account: &Account) -> Vec<Row> {
    let name = &account.name;
    let mut rows = Vec::new();
    for grant in &account.grants.tables {
        for (column, privileges) in &grant.columns {
            let database = string(&grant.database);
            let table = string(&grant.table);
            let granted_at = timestamp(grant.at_ms);
            rows.push(vec![
                string(&name.host),
                database,
                string(&name.user),
                table,
                string(column),
                granted_at,
                privilege_set(*privileges),
            ]);
        }
    }
    rows
}

/// Formats the privileges on a routine as a SET value.
fn routine_privilege_set(grant: &RoutineGrant) -> Datum {
    let members = [
        (Privileges::EXECUTE, "Execute"),
        (Privileges::ALTER_ROUTINE, "Alter Routine"),
        (Privileges::GRANT, "Grant"),
    ];
    let granted = members.into_iter().filter(|(privilege, _)| grant.privileges.has(*privilege));
    string(granted.map(|(_, name)| name).collect::<Vec<_>>().join(","))
}

/// Returns an account's rows of `mysql.procs_priv`.
fn routines(account: &Account) -> Vec<Row> {
    let row = |grant: &RoutineGrant| {
        vec![
            string(&account.name.host),
            string(&grant.database),
            string(&account.name.user),
            string(&grant.name),
            string(grant.kind.name()),
            string(&grant.grantor),
            routine_privilege_set(grant),
            timestamp(grant.at_ms),
        ]
    };
    account.grants.routines.iter().map(row).collect()
}

/// Returns an account's rows of `mysql.global_grants`.
fn dynamic(account: &Account) -> Vec<Row> {
    let name = &account.name;
    let grants = account.grants.dynamic.iter();
    grants
        .map(|(privilege, option)| {
            vec![string(&name.user), string(&name.host), string(privilege), y_n(*option)]
        })
        .collect()
}

/// Returns an account's rows of `mysql.password_history`.
fn password_history(account: &Account) -> Vec<Row> {
    let name = &account.name;
    let row = |past: &PastPassword| {
        let hash = string(String::from_utf8_lossy(&past.auth));
        vec![string(&name.host), string(&name.user), timestamp_from_micros(past.at_ms * 1000), hash]
    };
    account.options.past.iter().map(row).collect()
}

/// Returns an account's rows of `mysql.role_edges`.
fn role_edges(account: &Account) -> Vec<Row> {
    let name = &account.name;
    let row = |(role, admin): (&AccountName, &bool)| {
        vec![string(&role.host), string(&role.user), string(&name.host), string(&name.user), y_n(*admin)]
    };
    account.roles.iter().map(row).collect()
}

/// Returns an account's rows of `mysql.default_roles`.
fn default_roles(account: &Account) -> Vec<Row> {
    let name = &account.name;
    let row = |role: &AccountName| {
        vec![string(&name.host), string(&name.user), string(&role.host), string(&role.user)]
    };
    account.default_roles.iter().map(row).collect()
}

/// Returns rows for a `*_PRIVILEGES` table: grantee, catalog, the parts of `object`, privilege and
/// `IS_GRANTABLE`.
fn privilege_rows(name: &AccountName, privileges: Privileges, object: &[&str]) -> Vec<Row> {
    let option = privileges.has(Privileges::GRANT);
    let names = privileges.without(Privileges::GRANT).names();
    let names: Vec<&str> = if object.is_empty() && privileges.without(Privileges::GRANT).is_none() {
        vec!["USAGE"]
    } else {
        names.collect()
    };
    let row = |privilege: &str| {
        let mut row = vec![string(name.to_string()), string(CATALOG)];
        row.extend(object.iter().map(|part| string(*part)));
        row.extend([string(privilege), yes_no(option)]);
        row
    };
    names.into_iter().map(row).collect()
}

pub fn user_privileges(ctx: &StatementContext) -> Vec<Row> {
    let mut rows = Vec::new();
    for account in visible_accounts(ctx) {
        rows.extend(privilege_rows(&account.name, account.grants.global, &[]));
        for (privilege, option) in &account.grants.dynamic {
            rows.push(vec![
                string(account.name.to_string()),
                string(CATALOG),
                string(privilege),
                yes_no(*option),
            ]);
        }
    }
    rows
}

pub fn schema_privileges(ctx: &StatementContext) -> Vec<Row> {
    let account_rows = |account: &Account| {
        let grants = account.grants.databases.iter();
        grants
            .flat_map(|(pattern, granted)| privilege_rows(&account.name, *granted, &[pattern]))
            .collect::<Vec<_>>()
    };
    visible_accounts(ctx).flat_map(|account| account_rows(account)).collect()
}

pub fn table_privileges(ctx: &StatementContext) -> Vec<Row> {
    let account_rows = |account: &Account| {
        let row = |grant: &TableGrant| {
            privilege_rows(&account.name, grant.privileges, &[&grant.database, &grant.table])
        };
        account.grants.tables.iter().flat_map(row).collect::<Vec<_>>()
    };
    visible_accounts(ctx).flat_map(|account| account_rows(account)).collect()
}

pub fn column_privileges(ctx: &StatementContext) -> Vec<Row> {
    let mut rows = Vec::new();
    for account in visible_accounts(ctx) {
        for grant in &account.grants.tables {
            let option = grant.privileges.and(Privileges::GRANT);
            for (column, granted) in &grant.columns {
                let object = [grant.database.as_str(), grant.table.as_str(), column.as_str()];
                rows.extend(privilege_rows(&account.name, granted.or(option), &object));
            }
        }
    }
    rows
}

pub fn user_attributes(ctx: &StatementContext) -> Vec<Row> {
    let row = |account: &Arc<Account>| {
        vec![
            string(&account.name.user),
            string(&account.name.host),
            opt_string(account.options.attribute_text()),
        ]
    };
    visible_accounts(ctx).map(row).collect()
}

/// Returns the rows of `ENABLED_ROLES`: the session's active roles.
pub fn enabled_roles(ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.security_context();
    let account = ctx.schema.accounts().get(&access.account);
    let mandatory = ctx.environment.mandatory_roles();
    let row = |role: &AccountName| {
        let is_default = account.is_some_and(|account| account.default_roles.contains(role));
        vec![string(&role.user), string(&role.host), yes_no(is_default), yes_no(mandatory.contains(role))]
    };
    access.roles.iter().map(row).collect()
}

/// Returns the rows of `APPLICABLE_ROLES`: the roles that the account can activate and the roles granted to
/// them. With `only_grantable`, returns only roles granted WITH ADMIN OPTION.
pub fn applicable_roles(only_grantable: bool, ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.security_context();
    let accounts = ctx.schema.accounts();
    let mandatory = ctx.environment.mandatory_roles();
    let current = &access.account;
    let mut rows = Vec::new();
    let mut add = |grantee: &Account, role: &AccountName, admin: bool, is_mandatory: bool| {
        if admin || !only_grantable {
            rows.push(vec![
                string(&current.user),
                string(&current.host),
                string(&grantee.name.user),
                string(&grantee.name.host),
                string(&role.user),
                string(&role.host),
                yes_no(admin),
                yes_no(grantee.default_roles.contains(role)),
                yes_no(is_mandatory),
            ]);
        }
    };
    for grantee in accounts.with_roles([current]) {
        if grantee.name == *current {
            let implicit = mandatory.iter().filter(|role| !grantee.roles.contains_key(role));
            implicit.for_each(|role| add(grantee, role, false, true));
        }
        for (role, admin) in &grantee.roles {
            add(grantee, role, *admin, grantee.name == *current && mandatory.contains(role));
        }
    }
    rows
}

/// Returns the rows of `ROLE_ROUTINE_GRANTS`: the privileges of the active roles on routines.
pub fn role_routine_grants(ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for role in ctx.schema.accounts().with_roles(&access.roles) {
        for grant in &role.grants.routines {
            let (grantor, grantor_host) = grant.grantor.rsplit_once('@').unwrap_or_default();
            let accounts = [grantor, grantor_host, role.name.user.as_str(), role.name.host.as_str()];
            let routine = [CATALOG, grant.database.as_str(), grant.name.as_str()];
            let mut row: Row = accounts.into_iter().chain(routine).chain(routine).map(string).collect();
            row.extend([routine_privilege_set(grant), yes_no(grant.privileges.has(Privileges::GRANT))]);
            rows.push(row);
        }
    }
    rows
}

/// Returns the rows of `ROLE_TABLE_GRANTS` or, with `column_level`, `ROLE_COLUMN_GRANTS`: the privileges of
/// the active roles.
pub fn role_grants(column_level: bool, ctx: &StatementContext) -> Vec<Row> {
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for role in ctx.schema.accounts().with_roles(&access.roles) {
        let Grants { tables, .. } = &role.grants;
        for grant in tables {
            let (grantor, grantor_host) = grant.grantor.rsplit_once('@').unwrap_or_default();
            let option = grant.privileges.has(Privileges::GRANT);
            let mut add = |column: Option<&String>, granted: Privileges| {
                let mut row = vec![
                    string(grantor),
                    string(grantor_host),
                    string(&role.name.user),
                    string(&role.name.host),
                ];
                row.extend([string(CATALOG), string(&grant.database), string(&grant.table)]);
                row.extend(column.map(string));
                row.extend([privilege_set(granted.without(Privileges::GRANT)), yes_no(option)]);
                rows.push(row);
            };
            if column_level {
                grant.columns.iter().for_each(|(column, granted)| add(Some(column), *granted));
            } else if !grant.privileges.is_none() {
                add(None, grant.privileges);
            }
        }
    }
    rows
}
