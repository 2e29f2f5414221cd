//! Finds the databases, tables and triggers that DDL statements name.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::ObjectName;
use rutile_schema::model::{
    DatabaseEntry, DatabaseId, InfoSchema, NameHash, StoredProgram, TableId, TableInfo, TableKey,
    collated_name,
};

/// A table and its database.
pub(crate) type ResolvedTable = (DatabaseId, Arc<TableInfo>);

/// Returns the database of a name: its qualifier or the current database.
pub(crate) fn database_name(name: &ObjectName, ctx: &StatementContext) -> Result<String> {
    ctx.database_of(name).map(str::to_owned)
}

/// Looks up a database in which tables may be created.
pub(crate) fn writable_database<'a>(
    schema: &'a InfoSchema,
    name: &str,
    ctx: &StatementContext,
) -> Result<&'a DatabaseEntry> {
    let entry = schema.database(name).ok_or_else(|| Error::BadDb { db: name.into() })?;
    if entry.info.id.0 < 0 {
        return Err(access_denied(&entry.info.name, ctx));
    }
    Ok(entry)
}

/// Returns the error for an attempt to change a system database.
pub(crate) fn access_denied(database: &str, ctx: &StatementContext) -> Error {
    ctx.environment.security_context().denied_database(database)
}

/// Looks up a table that must exist.
pub(crate) fn find_table<'a>(
    schema: &'a InfoSchema,
    database: &str,
    table: &str,
) -> Result<&'a Arc<TableInfo>> {
    if schema.database(database).is_none() {
        return Err(Error::BadDb { db: database.into() });
    }
    schema
        .table(database, table)
        .ok_or_else(|| Error::NoSuchTable { db: database.into(), table: table.into() })
}

pub(crate) fn trigger_has_name(trigger: &StoredProgram, name: &str) -> bool {
    trigger.name.to_lowercase() == name.to_lowercase()
}

/// Returns the table of the trigger with this name. Names are unique within a database.
pub fn table_of_trigger<'a>(
    schema: &'a InfoSchema,
    database: &str,
    name: &str,
) -> Option<&'a Arc<TableInfo>> {
    find_table_by_trigger(schema, database, name, |trigger| trigger_has_name(trigger, name))
}

/// Returns the table of a trigger whose name MySQL [cannot tell](collated_name) from `name`.
pub(crate) fn table_with_conflicting_trigger<'a>(
    schema: &'a InfoSchema,
    database: &str,
    name: &str,
) -> Option<&'a Arc<TableInfo>> {
    let collated = collated_name(name);
    find_table_by_trigger(schema, database, name, |trigger| collated_name(&trigger.name) == collated)
}

/// Searches the tables that may have a trigger with this collated name for one with a trigger that `matches`.
fn find_table_by_trigger<'a>(
    schema: &'a InfoSchema,
    database: &str,
    name: &str,
    matches: impl Fn(&StoredProgram) -> bool,
) -> Option<&'a Arc<TableInfo>> {
    let id = schema.database(database)?.info.id;
    let candidates = schema.tables_with(TableKey::Trigger(NameHash::of_collated(database, name)));
    let mut tables = candidates.filter(|(info, _)| info.id == id).map(|(_, table)| table);
    tables.find(|table| table.triggers.iter().any(|trigger| matches(trigger)))
}

/// Returns whether a table other than `table` has this name.
pub(crate) fn name_exists(schema: &InfoSchema, database: &str, name: &str, table: TableId) -> bool {
    schema.table(database, name).is_some_and(|other| other.id != table)
}
