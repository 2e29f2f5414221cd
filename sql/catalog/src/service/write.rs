//! Persists schema changes as catalog records.

use std::sync::Arc;

use crate::meta::{Definition, DroppedTable, Meta};
use crate::model::{Change, InfoSchema, TableId, TableInfo, TableKind};
use rutile_error::Result;

/// Sets the version of every changed table to `version`.
pub fn stamp(changes: Vec<Change>, version: i64) -> Vec<Change> {
    changes
        .into_iter()
        .map(|change| match change {
            Change::PutTable(database, table) => {
                let mut table = Arc::unwrap_or_clone(table);
                table.version = version;
                Change::PutTable(database, Arc::new(table))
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
    let is_whole = |table: &TableInfo| {
        table.kind == TableKind::Base && !table.change.is_some_and(|change| change.creates)
    };
    let known = schema.table_by_id(id).filter(|(_, table)| is_whole(table));
    let definition = known.map(|(database, table)| Definition {
        database: database.name.clone(),
        table: Arc::new(TableInfo { change: None, locks: Vec::new(), ..TableInfo::clone(table) }),
        version: schema.version() + 1,
    });
    let parts = physical_ids(schema, id).into_iter().filter(|part| *part != id);
    let whole = DroppedTable { definition, ..DroppedTable::garbage(id, None) };
    std::iter::once(whole).chain(parts.map(|part| DroppedTable::garbage(part, None))).collect()
}

/// Writes changes into a transaction, with what data is to be removed later ([`crate::gc`]).
///
/// # Errors
///
/// Fails if a record cannot be serialized or the transaction rejects a write.
pub fn write(meta: &Meta<'_>, schema: &InfoSchema, changes: &[Change]) -> Result<()> {
    let mut dropped = Vec::new();
    for change in changes {
        match change {
            Change::PutDatabase(info) => meta.put_database(info)?,
            Change::DropDatabase(id) => {
                meta.delete_database(*id)?;
                if let Some(entry) = schema.databases().find(|entry| entry.info.id == *id) {
                    for table in entry.tables.values() {
                        meta.delete_table(*id, table.id)?;
                        dropped.extend(dropped_table(schema, table.id));
                    }
                }
            }
            Change::PutTable(database, table) => meta.put_table(*database, table)?,
            Change::DropTable(database, table) => {
                meta.delete_table(*database, *table)?;
                dropped.extend(dropped_table(schema, *table));
            }
            Change::ForgetTable(database, table) => meta.delete_table(*database, *table)?,
            Change::PutAccount(account) => meta.put_account(account)?,
            Change::DropAccount(name) => meta.delete_account(name)?,
            Change::PutBindings(bindings) => meta.put_bindings(bindings)?,
            Change::PutJob(job) => meta.put_job(job)?,
            Change::KeepData(table) => meta.delete_dropped(&DroppedTable::garbage(*table, None))?,
            Change::DropData(table) => dropped.push(DroppedTable::garbage(*table, None)),
            Change::DropIndexData(table, index) => {
                let garbage = |id| DroppedTable::garbage(id, Some(index.0));
                dropped.extend(physical_ids(schema, *table).into_iter().map(garbage));
            }
        }
    }
    dropped.iter().try_for_each(|dropped| meta.put_dropped(dropped))
}
