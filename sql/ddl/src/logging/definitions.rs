//! Generates the statements that repeat catalog changes on a replica, where the original statement cannot.

use std::collections::BTreeSet;
use std::sync::Arc;

use rutile_auth::{Account, AccountName};
use rutile_catalog::display::{programs, show_create};
use rutile_catalog::service::now_ms;
use rutile_parser::ast::{ProgramKind, quote_name};
use rutile_schema::model::program::{ProgramDetail, RoutineInfo};
use rutile_schema::model::{
    CatalogChange, DatabaseId, InfoSchema, LoggedStatement, StoredProgram, TableId, TableInfo, ViewInfo,
};
use rutile_types::{Collation, SqlMode, TimeZone};

use super::UTF8MB4_GENERAL_CI;
use super::text::StatementText;

/// Returns the statements for the databases, tables, programs, views and accounts of `changes`, in this
/// order. Changes to tables that are already accessible in `old` are ignored.
///
/// MySQL creates no view over a view or function whose definer is missing or lacks privileges, as is common
/// in a copy. Such views and functions are therefore created with `SQL SECURITY INVOKER`, and get their
/// definers' rights after everything that uses them.
///
/// A logged index is explicit, so the implicit indexes of foreign keys become that in `changes` too, as after
/// a dump. Otherwise later statements would rename or drop them here, but not on the replica.
pub(super) fn statements(changes: &mut [CatalogChange], old: &InfoSchema) -> Vec<LoggedStatement> {
    let new = old.with_changes(old.version(), changes);
    let name_of = |id: DatabaseId| new.database_by_id(id).map_or("", |entry| entry.info.name.as_str());
    let is_accessible = |id: TableId| {
        old.table_by_id(id).is_some_and(|(_, table)| !table.change.is_some_and(|change| change.creates))
    };
    let mut logged = Vec::new();
    let mut later = Vec::new();
    let mut views = BTreeSet::new();
    let mut accounts = Vec::new();
    let mut secured = Vec::new();
    let has_views = changes
        .iter()
        .any(|change| matches!(change, CatalogChange::PutTable(_, table) if table.view.is_some()));
    for change in changes {
        match change {
            CatalogChange::PutDatabase(info) => {
                logged.push(generated(None, show_create::database(info, true)))
            }
            CatalogChange::PutTable(_, table) if is_accessible(table.id) => {}
            CatalogChange::PutTable(_, table) if table.view.is_some() => drop(views.insert(table.id)),
            CatalogChange::PutTable(database, table) => {
                for index in Arc::make_mut(table).indexes.iter_mut().filter(|index| index.generated) {
                    Arc::make_mut(index).generated = false;
                }
                let database = name_of(*database);
                let mut replicated = TableInfo::clone(table);
                replicated.indexes.retain(|index| show_create::is_portable(table, index));
                let sql = show_create::table(database, &replicated, table.auto_increment, &TimeZone::utc());
                logged.push(LoggedStatement { contents: vec![table.id], ..generated(Some(database), sql) });
                later.extend(
                    table.triggers.iter().map(|trigger| create_program(database, trigger, &table.name, old)),
                );
            }
            CatalogChange::PutProgram(database, program) => {
                let database = name_of(*database);
                let kind = program.kind();
                if old.program(database, kind, &program.name).is_some() {
                    later.push(drop_program(database, kind, &program.name));
                }
                let invoked = function_by_invoker(program).filter(|_| has_views);
                later.push(create_program(database, invoked.as_ref().unwrap_or(program), "", old));
                let sql = format!("ALTER FUNCTION {} SQL SECURITY DEFINER", quote_name(&program.name));
                secured.extend(invoked.map(|_| generated(Some(database), sql)));
            }
            CatalogChange::DropProgram(key) => {
                later.push(drop_program(name_of(key.database), key.kind, &key.name));
            }
            CatalogChange::PutSpatialSystems(systems) => {
                let added = systems.changes().filter(|(srid, _)| old.spatial_systems().get(*srid).is_none());
                let sql = added
                    .filter_map(|(srid, definition)| Some(show_create::spatial_system(srid, definition?)));
                logged.extend(sql.map(|sql| generated(None, sql)));
            }
            CatalogChange::PutAccount(account) => accounts.push(&**account),
            _ => {}
        }
    }
    logged.append(&mut later);
    let mut ordered = Vec::new();
    let mut visited = BTreeSet::new();
    for view in &views {
        order_views(*view, &new, &mut visited, &mut ordered);
    }
    let sources: BTreeSet<TableId> =
        ordered.iter().flat_map(|(_, table)| view_sources(table, &new)).collect();
    ordered.retain(|(_, table)| views.contains(&table.id));
    for (database, table) in ordered {
        let invoked = view_by_invoker(table).filter(|_| sources.contains(&table.id));
        logged.extend(create_view("CREATE", database, invoked.as_ref().unwrap_or(table)));
        secured.extend(invoked.and_then(|_| create_view("CREATE OR REPLACE", database, table)));
    }
    logged.extend(secured.into_iter().rev());
    logged.extend(account_statements(&accounts, old).into_iter().map(|sql| generated(None, sql)));
    logged
}

/// Returns a statement with settings under which any generated definition is valid.
pub(super) fn generated(database: Option<&str>, sql: String) -> LoggedStatement {
    LoggedStatement {
        database: database.map(str::to_owned),
        sql,
        sql_mode: SqlMode::ALLOW_INVALID_DATES.0,
        character_set_client: UTF8MB4_GENERAL_CI,
        collation_connection: Collation::DEFAULT.id(),
        collation_server: Collation::DEFAULT.id(),
        time_zone: "+00:00".to_owned(),
        time_us: now_ms() * 1000,
        explicit_defaults_for_timestamp: true,
        ..LoggedStatement::default()
    }
}

/// Returns a statement that defines nothing, with collations that MySQL 5.7 and MariaDB know too.
pub(super) fn portable(database: &str, sql: String) -> LoggedStatement {
    LoggedStatement {
        collation_connection: UTF8MB4_GENERAL_CI,
        collation_server: UTF8MB4_GENERAL_CI,
        ..generated(Some(database), sql)
    }
}

fn create_program(
    database: &str,
    program: &StoredProgram,
    table: &str,
    schema: &InfoSchema,
) -> LoggedStatement {
    let system_zone = &schema.variables().system_zone();
    let mut statement = generated(Some(database), String::new());
    let mut program = program.clone();
    if let ProgramDetail::Event(event) = &mut program.detail {
        statement.time_zone = TimeZone::resolve(&event.time_zone, system_zone)
            .map_or_else(|_| event.time_zone.clone(), |zone| super::logged_zone(&zone, schema));
        // The replica would otherwise skip an expired event, and stop at a later statement on it.
        event.preserve |= event.schedule.end_s().is_some_and(|end_s| end_s < statement.time_us / 1_000_000);
    }
    let sql = programs::create(&program, table, SqlMode(program.sql_mode), system_zone);
    let mut text = StatementText::new(sql.as_bytes(), program.parse_options());
    text.hide_extensions_in_program();
    statement.sql = text.finish();
    statement.sql_mode = program.sql_mode;
    statement.collation_connection = program.connection_collation.id();
    statement.default_collation_for_utf8mb4 = program.utf8mb4_collation.id();
    statement
}

fn drop_program(database: &str, kind: ProgramKind, name: &str) -> LoggedStatement {
    generated(Some(database), format!("DROP {} IF EXISTS {}", kind.name(), quote_name(name)))
}

/// Returns a change as the replica knows it while it creates the views of [`statements`].
pub(crate) fn without_definer_rights(change: &CatalogChange) -> CatalogChange {
    let changed = match change {
        CatalogChange::PutTable(id, table) => {
            view_by_invoker(table).map(|view| CatalogChange::PutTable(*id, Arc::new(view)))
        }
        CatalogChange::PutProgram(id, program) => {
            function_by_invoker(program).map(|function| CatalogChange::PutProgram(*id, Arc::new(function)))
        }
        _ => None,
    };
    changed.unwrap_or_else(|| change.clone())
}

/// Returns a view with `SQL SECURITY INVOKER`, if it has `DEFINER`.
fn view_by_invoker(table: &TableInfo) -> Option<TableInfo> {
    let view = table.view.as_deref().filter(|view| !view.by_invoker)?;
    Some(TableInfo { view: Some(Arc::new(ViewInfo { by_invoker: true, ..view.clone() })), ..table.clone() })
}

/// Returns a function with `SQL SECURITY INVOKER`, if it has `DEFINER`.
fn function_by_invoker(program: &StoredProgram) -> Option<StoredProgram> {
    let info =
        program.routine().filter(|info| program.kind() == ProgramKind::Function && !info.by_invoker)?;
    let detail = ProgramDetail::Routine(RoutineInfo { by_invoker: true, ..info.clone() });
    Some(StoredProgram { detail, ..program.clone() })
}

/// Returns the tables and views that a view reads.
fn view_sources(table: &TableInfo, schema: &InfoSchema) -> Vec<TableId> {
    let names = table.view.iter().flat_map(|view| &view.tables);
    names.filter_map(|(database, name)| Some(schema.permanent(database, name)?.id)).collect()
}

/// Appends a table or view and the name of its database, after everything that it reads.
fn order_views<'a>(
    id: TableId,
    schema: &'a InfoSchema,
    visited: &mut BTreeSet<TableId>,
    ordered: &mut Vec<(&'a str, &'a TableInfo)>,
) {
    let Some((database, table)) = schema.table_by_id(id).filter(|_| visited.insert(id)) else { return };
    for source in view_sources(table, schema) {
        order_views(source, schema, visited, ordered);
    }
    ordered.push((&database.name, table));
}

fn create_view(verb: &str, database: &str, table: &TableInfo) -> Option<LoggedStatement> {
    let view = table.view.as_ref()?;
    let sql = show_create::view(database, table, view, None, false).inspect_err(|error| {
        tracing::error!(%error, view = table.name, "an invalid view is missing from the binary log");
    });
    let statement = generated(Some(database), sql.ok()?.replacen("CREATE", verb, 1));
    Some(LoggedStatement { collation_connection: view.collation.id(), ..statement })
}

/// Returns the statements that create or overwrite accounts. Roles must exist before they are granted.
fn account_statements(accounts: &[&Account], old: &InfoSchema) -> Vec<String> {
    let mut created = Vec::new();
    let mut granted = Vec::new();
    for account in accounts {
        let name = account.name.quoted();
        let mut without_roles = Account::clone(account);
        without_roles.default_roles.clear();
        let create = without_roles.create_statement(true, true);
        match old.accounts().get(&account.name) {
            None => created.push(create),
            Some(_) => {
                created.push(create.replacen("CREATE", "ALTER", 1));
                created.push(format!("REVOKE ALL PRIVILEGES, GRANT OPTION FROM {name}"));
            }
        }
        granted.extend(account.grant_lines(old.accounts(), &[], &[]));
        let roles: Vec<String> = account.default_roles.iter().map(AccountName::quoted).collect();
        if !roles.is_empty() {
            granted.push(format!("ALTER USER {name} DEFAULT ROLE {}", roles.join(",")));
        }
    }
    created.append(&mut granted);
    created
}
