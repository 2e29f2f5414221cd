//! Persists schema changes as catalog records.

use std::sync::Arc;

use crate::meta::{DroppedDefinition, DroppedTable, Meta};
use crate::model::{CatalogChange, InfoSchema, ProgramKey, TableId, TableInfo, TableKind};
use rutile_error::Result;

/// Sets the version of every changed table to `version`.
pub fn stamp(changes: Vec<CatalogChange>, version: i64) -> Vec<CatalogChange> {
    changes
        .into_iter()
        .map(|change| match change {
            CatalogChange::PutTable(database, table) => {
                let mut table = Arc::unwrap_or_clone(table);
                table.version = version;
                CatalogChange::PutTable(database, Arc::new(table.shared()))
            }
            other => other,
        })
        .collect()
}

/// Returns the IDs under which a table's rows and index entries are stored.
fn physical_ids(schema: &InfoSchema, id: TableId) -> Vec<TableId> {
    schema.table_by_id(id).map_or_else(|| vec![id], |(_, table)| table.physical_ids())
}

/// Returns the deletion records for a dropped table and its partitions.
fn dropped_table(schema: &InfoSchema, id: TableId) -> Vec<DroppedTable> {
    let is_recoverable = |table: &TableInfo| {
        table.kind == TableKind::Base && !table.change.is_some_and(|change| change.creates)
    };
    let recoverable = schema.table_by_id(id).filter(|(_, table)| is_recoverable(table));
    let definition = recoverable.map(|(database, table)| DroppedDefinition {
        database: database.name.clone(),
        table: Arc::new(TableInfo { change: None, ..TableInfo::clone(table) }),
        version: schema.version() + 1,
    });
    let parts = physical_ids(schema, id).into_iter().filter(|part| *part != id);
    let record = DroppedTable { definition, ..DroppedTable::garbage(id, None) };
    std::iter::once(record).chain(parts.map(|part| DroppedTable::garbage(part, None))).collect()
}

/// Writes `changes` into a transaction, and records the data that [`crate::gc`] must delete later.
///
/// # Errors
///
/// Fails if a record cannot be serialized or the transaction rejects a write.
pub fn write(meta: &Meta<'_>, schema: &InfoSchema, changes: &[CatalogChange]) -> Result<()> {
    let mut dropped = Vec::new();
    for change in changes {
        match change {
            CatalogChange::PutDatabase(info) => meta.put_database(info)?,
            CatalogChange::DropDatabase(id) => {
                meta.delete_database(*id)?;
                for program in schema.programs(*id) {
                    meta.delete_program(&ProgramKey::new(*id, program.kind(), &program.name))?;
                }
                if let Some(entry) = schema.database_by_id(*id) {
                    for table in entry.tables.values() {
                        meta.delete_table(*id, table.id)?;
                        dropped.extend(dropped_table(schema, table.id));
                    }
                }
            }
            CatalogChange::PutTable(database, table) => meta.put_table(*database, table)?,
            CatalogChange::DropTable(database, table) => {
                meta.delete_table(*database, *table)?;
                dropped.extend(dropped_table(schema, *table));
            }
            CatalogChange::DetachTable(database, table) => meta.delete_table(*database, *table)?,
            CatalogChange::PutProgram(database, program) => meta.put_program(*database, program)?,
            CatalogChange::DropProgram(key) => meta.delete_program(key)?,
            CatalogChange::PutAccount(account) => meta.put_account(account)?,
            CatalogChange::DropAccount(name) => meta.delete_account(name)?,
            CatalogChange::PutBindings(bindings) => meta.put_bindings(bindings)?,
            CatalogChange::PutResourceGroups(groups) => meta.put_resource_groups(groups)?,
            CatalogChange::PutSpatialSystems(systems) => meta.put_spatial_systems(systems)?,
            CatalogChange::PutVariables(variables) => meta.put_variables(variables)?,
            CatalogChange::SetBinlog(enabled) => meta.set_binlog(*enabled)?,
            // The statement is stored in the schema diff.
            CatalogChange::Log(_) => {}
            CatalogChange::PutJob(job) => meta.put_job(job)?,
            CatalogChange::KeepData(table) => meta.delete_dropped(&DroppedTable::garbage(*table, None))?,
            CatalogChange::DropData(table) => dropped.push(DroppedTable::garbage(*table, None)),
            CatalogChange::DropIndexData(table, index) => {
                let garbage = |id| DroppedTable::garbage(id, Some(index.0));
                dropped.extend(physical_ids(schema, *table).into_iter().map(garbage));
            }
        }
    }
    dropped.iter().try_for_each(|dropped| meta.put_dropped(dropped))
}
