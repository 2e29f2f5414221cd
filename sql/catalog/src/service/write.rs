//! Persists schema changes as catalog records.

use std::sync::Arc;

use futures::future::BoxFuture;

use crate::meta::recycle_bin::{BinEntry, BinObject, Operation};
use crate::meta::{DroppedTable, Meta};
use rutile_error::{Error, Result};
use rutile_schema::model::{
    CatalogChange, DatabaseEntry, InfoSchema, ProgramKey, TableId, TableInfo, TableKind,
};

/// Sets the version of every changed table to `version`, which follows `schema`. Also moves the horizons that
/// bound the past which accounts can read. Every change passes here, so no way of giving a privilege can omit
/// that.
pub fn stamp(changes: Vec<CatalogChange>, schema: &InfoSchema, version: i64) -> Vec<CatalogChange> {
    changes
        .into_iter()
        .map(|change| match change {
            CatalogChange::PutTable(database, table) => {
                let mut table = Arc::unwrap_or_clone(table);
                table.version = version;
                CatalogChange::PutTable(database, Arc::new(table.shared()))
            }
            CatalogChange::PutAccount(mut account) if schema.variables().common_horizon.is_some() => {
                let old = schema.accounts().get(&account.name).map(Arc::as_ref);
                Arc::make_mut(&mut account).update_horizon(old, version);
                CatalogChange::PutAccount(account)
            }
            CatalogChange::PutVariables(mut variables) => {
                Arc::make_mut(&mut variables).update_horizon(schema.variables(), version);
                CatalogChange::PutVariables(variables)
            }
            other => other,
        })
        .collect()
}

/// Returns the IDs under which a table's rows and index entries are stored.
fn physical_ids(schema: &InfoSchema, id: TableId) -> Vec<TableId> {
    schema.table_by_id(id).map_or_else(|| vec![id], |(_, table)| table.physical_ids())
}

/// Puts a dropped table into the recycle bin. If the table has never been accessible, returns its deletion
/// records instead.
fn recycle_table(
    meta: &Meta<'_>,
    schema: &InfoSchema,
    id: TableId,
    operation: Operation,
) -> Result<Vec<DroppedTable>> {
    let Some((database, table)) = schema.table_by_id(id) else {
        return Ok(vec![DroppedTable::garbage(id, None)]);
    };
    if table.kind != TableKind::Base {
        return Ok(Vec::new());
    }
    let entry = BinEntry::of_table(&database.name, table, operation, schema.version() + 1, meta.ts().0);
    if table.is_being_filled() {
        return Ok(entry.data.iter().map(|id| DroppedTable::garbage(*id, None)).collect());
    }
    meta.put_bin_entry(&entry, &[BinObject::Table(Arc::clone(table))])?;
    Ok(Vec::new())
}

/// Puts the physical partitions `ids` of a table into the recycle bin.
fn recycle_partitions(
    meta: &Meta<'_>,
    schema: &InfoSchema,
    table: TableId,
    ids: &[TableId],
    operation: Operation,
) -> Result<()> {
    let (database, table) = schema.table_by_id(table).ok_or(Error::SchemaChanged)?;
    let mut definition = TableInfo { original_id: None, triggers: Vec::new(), ..TableInfo::clone(table) };
    let partitioning = definition.partitioning.take().ok_or(Error::SchemaChanged)?;
    let whole = BinEntry::of_table(&database.name, &definition, operation, schema.version() + 1, meta.ts().0);
    let objects = [BinObject::Table(Arc::new(definition))];
    for part in partitioning.physical().filter(|part| ids.contains(&part.id)) {
        let partition = Some(part.name.clone());
        let entry = BinEntry { id: part.id.0, partition, data: vec![part.id], ..whole.clone() };
        meta.put_bin_entry(&entry, &objects)?;
    }
    Ok(())
}

/// Puts a database into the recycle bin, with its views and programs.
fn recycle_database(meta: &Meta<'_>, schema: &InfoSchema, database: &DatabaseEntry) -> Result<()> {
    let views = database.tables.values().filter(|table| table.kind == TableKind::View && table.id.0 > 0);
    let mut objects: Vec<BinObject> = views.cloned().map(BinObject::Table).collect();
    objects.extend(schema.programs(database.info.id).cloned().map(BinObject::Program));
    objects.push(BinObject::Database(database.info.as_ref().clone()));
    let entry = BinEntry {
        id: database.info.id.0,
        version: schema.version() + 1,
        dropped_ts: meta.ts().0,
        operation: Operation::DropDatabase,
        database: database.info.name.clone(),
        table: None,
        partition: None,
        data: Vec::new(),
        objects: objects.len(),
        bytes: Some(0),
    };
    meta.put_bin_entry(&entry, &objects)
}

/// Deletes the entries that `changes` take from the recycle bin.
///
/// # Errors
///
/// Returns `NotInRecycleBin` if an entry has left the bin, or fails if the catalog cannot be read or written.
pub fn take_from_bin<'a>(meta: &'a Meta<'a>, changes: &[CatalogChange]) -> BoxFuture<'a, Result<()>> {
    let wanted = changes.iter().filter_map(|change| match change {
        CatalogChange::TakeFromBin { id, version } => Some((*id, *version)),
        _ => None,
    });
    let wanted: Vec<(i64, i64)> = wanted.collect();
    Box::pin(async move {
        if wanted.is_empty() {
            return Ok(());
        }
        let entries = meta.bin_entries(&wanted).await?;
        if entries.len() < wanted.len() {
            return Err(Error::NotInRecycleBin { object: "an object that has just been removed".to_owned() });
        }
        entries.iter().try_for_each(|entry| meta.delete_bin_entry(entry))
    })
}

/// Checks that `changes` give a table other IDs only through a `Replacement` of the `identity` module.
///
/// # Errors
///
/// Returns an internal error otherwise.
pub fn check_identities(schema: &InfoSchema, changes: &[CatalogChange]) -> Result<()> {
    for change in changes {
        let CatalogChange::PutTable(database, new) = change else { continue };
        let by_name = || schema.permanent(&schema.database_by_id(*database)?.info.name, &new.name);
        let Some(old) = schema.table_by_id(new.id).map(|(_, old)| old).or_else(by_name) else { continue };
        let keeps_ids = old.id == new.id && old.physical_ids() == new.physical_ids();
        if keeps_ids || old.kind != TableKind::Base {
            continue;
        }
        let announces = |change: &CatalogChange| matches!(change, CatalogChange::AssignIds { table, .. } if *table == new.id);
        if !changes.iter().any(announces) {
            return Err(Error::internal(format!("table {} would get new IDs without its lock", new.name)));
        }
    }
    Ok(())
}

/// Writes the hidden row ID counters of the tables that `changes` put under new IDs.
///
/// # Errors
///
/// Fails if the catalog cannot be read or written.
pub async fn continue_row_ids(meta: &Meta<'_>, changes: &[CatalogChange]) -> Result<()> {
    for change in changes {
        if let CatalogChange::AssignIds { table, row_ids_of } = change {
            for other in row_ids_of {
                meta.continue_row_ids(*table, *other).await?;
            }
        }
    }
    Ok(())
}

/// Writes `changes` into a transaction, and records the data that [`crate::gc`] must delete later.
///
/// # Errors
///
/// Fails if a record cannot be serialized or the transaction rejects a write.
pub fn write(meta: &Meta<'_>, schema: &InfoSchema, changes: &[CatalogChange]) -> Result<()> {
    let mut dropped = Vec::new();
    for (at, change) in changes.iter().enumerate() {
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
                        dropped.extend(recycle_table(meta, schema, table.id, Operation::DropDatabase)?);
                    }
                    recycle_database(meta, schema, entry)?;
                }
            }
            CatalogChange::PutTable(database, table) => meta.put_table(*database, table)?,
            CatalogChange::DropTable(database, table) => {
                meta.delete_table(*database, *table)?;
                let is_replaced = schema.table_by_id(*table).is_some_and(|(_, old)| {
                    matches!(changes.get(at + 1), Some(CatalogChange::PutTable(_, new)) if new.name == old.name)
                });
                let operation = if is_replaced { Operation::TruncateTable } else { Operation::DropTable };
                dropped.extend(recycle_table(meta, schema, *table, operation)?);
            }
            CatalogChange::DropPartitions { table, ids, is_truncated } => {
                let operation =
                    if *is_truncated { Operation::TruncatePartition } else { Operation::DropPartition };
                recycle_partitions(meta, schema, *table, ids, operation)?;
            }
            // See `take_from_bin` and `continue_row_ids`.
            CatalogChange::TakeFromBin { .. } | CatalogChange::AssignIds { .. } => {}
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
    let version = schema.version() + 1;
    dropped.into_iter().try_for_each(|dropped| meta.put_dropped(&DroppedTable { version, ..dropped }))
}
