//! The partition actions of ALTER TABLE that need no job. Adding, dropping, truncating and exchanging
//! partitions only changes physical IDs, under an exclusive metadata lock.

use std::sync::Arc;

use rutile_catalog::display::describe;
use rutile_catalog::identity::{OldTable, Replacement, UsedValues};
use rutile_catalog::meta::binlog::mark_unlogged;
use rutile_catalog::service::{Catalog, IdAllocator};
use rutile_client::{Client, ScanOptions, TxnMode, TxnOptions};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::{ObjectName, PartitionAction, PartitionNames};
use rutile_planner::binder::bind_router;
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::partition::{PartitionInfo, Partitioning};
use rutile_schema::model::{CatalogChange, ColumnInfo, InfoSchema, TableId, TableInfo, TableKind};
use rutile_schema::table::row;
use rutile_statistics::store::TableCounts;
use rutile_statistics::worker::carry_over;
use rutile_types::row::{Cell, RowView};

use super::{base_table, layout};
use crate::alter::auto_increment;
use crate::alter::partitions::{
    add, cannot_remove_all, is_range_or_list, not_partitioned, partition_list_error, resolve_names,
};
use crate::definition::partition;
use crate::lookup::{ResolvedTable, database_name, find_table};
use crate::{job, locks, logging};

/// Returns whether an action only changes physical IDs, so that [`execute`] can run it without a rebuild.
pub fn is_metadata_only(table: &TableInfo, action: &PartitionAction) -> bool {
    match action {
        PartitionAction::Add(_) => table.partitioning.as_ref().is_some_and(is_range_or_list),
        PartitionAction::Drop(_) | PartitionAction::Truncate(_) | PartitionAction::Exchange { .. } => true,
        _ => false,
    }
}

/// Executes a metadata-only partition action.
///
/// # Errors
///
/// Fails if the action is invalid for the table, or on a metadata lock timeout.
pub async fn execute(
    action: &PartitionAction,
    name: &ObjectName,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let database = database_name(name, ctx)?;
    if let PartitionAction::Exchange { partition, table, .. } = action {
        return exchange((&database, &name.name), partition, table, ctx, catalog).await;
    }
    // Validate the statement before blocking other sessions.
    edit(&lookup_table(&catalog.snapshot(), &database, &name.name, ctx)?.1, action, None, ctx)?;
    let lock = locks::new_set(ctx)?;
    let request = LockRequest::table(ctx.schema.name_case(), &database, &name.name, LockMode::Exclusive);
    lock.acquire(&[request], ctx.lock_wait()).await?;
    let names = (database.clone(), name.name.as_str());
    let restarts_counter = matches!(action, PartitionAction::Truncate(PartitionNames::All));
    let change = catalog.change(|schema, ids| {
        let (database, table) = lookup_table(schema, &database, &name.name, ctx)?;
        let (mut table, dropped) = edit(&table, action, Some(ids), ctx)?;
        if restarts_counter {
            auto_increment::restart(&mut table, 0);
        }
        let is_truncated = matches!(action, PartitionAction::Truncate(_));
        let recycled = CatalogChange::DropPartitions { table: table.id, ids: dropped, is_truncated };
        // The table keeps its own ID, and with it its counters.
        let replacement = Replacement {
            old: table.id,
            old_table: OldTable::Forgotten,
            database,
            new: table,
            used: &UsedValues::default(),
        };
        let mut changes = vec![recycled];
        changes.extend(replacement.changes(lock.owner(), schema)?);
        let names = (names.0.as_str(), names.1);
        Ok(job::with_history(changes, "alter table partition", names, schema, ctx, catalog))
    });
    change.await.map(drop)
}

fn lookup_table(
    schema: &InfoSchema,
    database: &str,
    name: &str,
    ctx: &StatementContext,
) -> Result<ResolvedTable> {
    let table = base_table(schema, database, name, ctx)?;
    let entry = schema.database(database).ok_or_else(|| Error::BadDb { db: database.to_owned() })?;
    Ok((entry.info.id, table))
}

/// Returns the new definition and the physical IDs that the table loses. New partitions are assigned
/// IDs only if `ids` is given.
fn edit(
    table: &TableInfo,
    action: &PartitionAction,
    ids: Option<&mut IdAllocator>,
    ctx: &StatementContext,
) -> Result<(TableInfo, Vec<TableId>)> {
    let mut table = table.clone();
    let mut partitioning = table.partitioning.clone().ok_or_else(not_partitioned)?;
    let mut dropped = Vec::new();
    // Positions of the partitions that need new IDs.
    let mut fresh = Vec::new();
    match action {
        PartitionAction::Add(defs) => {
            let first = partitioning.physical().count();
            add(&table, &mut partitioning, defs, ctx)?;
            fresh.extend(first..partitioning.physical().count());
        }
        PartitionAction::Drop(_) if !is_range_or_list(&partitioning) => {
            return Err(Error::OnlyOnRangeListPartition);
        }
        PartitionAction::Drop(names) => {
            for name in names {
                let same = |info: &PartitionInfo| info.name.to_lowercase() == name.to_lowercase();
                let position = partitioning
                    .partitions
                    .iter()
                    .position(same)
                    .ok_or_else(|| partition_list_error("DROP"))?;
                let subpartition_count = partitioning.subpartition_count();
                dropped.extend(
                    (position * subpartition_count..(position + 1) * subpartition_count)
                        .map(|index| partitioning.at(index).id),
                );
                partitioning.partitions.remove(position);
                if partitioning.partitions.is_empty() {
                    return Err(cannot_remove_all());
                }
            }
        }
        PartitionAction::Truncate(names) => {
            let missing = || {
                let is_unknown = |name: &&String| partitioning.positions_of(name).is_none();
                let partition = match names {
                    PartitionNames::Named(names) => {
                        names.iter().find(is_unknown).cloned().unwrap_or_default()
                    }
                    PartitionNames::All => String::new(),
                };
                Error::UnknownPartition { partition, table: table.name.clone() }
            };
            fresh = resolve_names(&partitioning, names).ok_or_else(missing)?;
            dropped.extend(fresh.iter().map(|index| partitioning.at(*index).id));
        }
        _ => return Err(Error::internal("partition action is not metadata-only")),
    }
    if let Some(ids) = ids {
        for position in fresh {
            partitioning.at_mut(position).id = TableId(ids.next_id());
        }
    }
    table.partitioning = Some(partitioning);
    partition::check(&table, ctx)?;
    Ok((table, dropped))
}

/// Implements EXCHANGE PARTITION: swaps the rows and index entries of a partition and a table.
async fn exchange(
    names @ (database, name): (&str, &str),
    partition: &str,
    other: &ObjectName,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    let other_database = database_name(other, ctx)?;
    if ctx.schema.temporary(&other_database, &other.name).is_some() {
        return Err(Error::PartitionExchangeTempTable { table: other.name.clone() });
    }
    let find = |schema: &InfoSchema| -> Result<Vec<ResolvedTable>> {
        if find_table(schema, &other_database, &other.name)?.kind == TableKind::View {
            return Err(Error::PartitionExchangeView);
        }
        let tables = [
            lookup_table(schema, database, name, ctx)?,
            lookup_table(schema, &other_database, &other.name, ctx)?,
        ];
        check_exchangeable(&tables[0].1, partition, &tables[1].1, schema)?;
        Ok(tables.to_vec())
    };
    let client = catalog.client();
    let mut requests =
        [(database, name), (other_database.as_str(), other.name.as_str())].map(|(database, table)| {
            LockRequest::table(ctx.schema.name_case(), database, table, LockMode::Exclusive)
        });
    requests.sort();
    let lock = locks::new_set(ctx)?;
    lock.acquire(&requests, ctx.lock_wait()).await?;
    let tables = find(&catalog.snapshot())?;
    let table = &tables[0].1;
    let other = &tables[1].1;
    prepare_rows(table, partition, other, ctx, client).await?;
    let row_counts = [table, other].map(|table| ctx.statistics.counts(table.id).unwrap_or_default().rows);
    let other = &if layout::is_same(table, other) {
        Arc::clone(other)
    } else {
        layout::adopt((tables[1].0, other), table, lock.owner(), ctx, catalog).await?
    };
    let used = UsedValues::of(&[table, other], catalog).await?;
    let mut new_ids = [TableId(0); 2];
    let change = catalog.change(|schema, allocator| {
        let [(database, old_table), (other_database, old_other)] = &find(schema)?[..] else {
            return Err(Error::SchemaChanged);
        };
        if !layout::is_same(old_table, old_other) {
            return Err(Error::SchemaChanged);
        }
        let mut table = TableInfo::clone(old_table);
        let mut other = TableInfo::clone(old_other);
        let mut changes = Vec::new();
        for side in [&mut table, &mut other] {
            changes.extend(logging::rebuild_for_exchange(side, schema, ctx));
        }
        let partitioning = table.partitioning.as_mut().ok_or_else(not_partitioned)?;
        let position = single_position(partitioning, partition).ok_or(Error::SchemaChanged)?;
        std::mem::swap(&mut partitioning.at_mut(position).id, &mut other.id);
        // Use new IDs, for which no server has cached row IDs.
        table.id = TableId(allocator.next_id());
        new_ids = [table.id, other.id];
        // Rows may lack the columns that were added later, and hold the values of dropped columns.
        for (column, source) in other.columns.iter_mut().zip(&table.columns) {
            column.origin_default.clone_from(&source.origin_default);
            column.utc_origin_default = source.utc_origin_default;
        }
        let next_column_id = table.next_column_id.max(other.next_column_id);
        let next_index_id = table.next_index_id.max(other.next_index_id);
        for (database, old, mut new) in
            [(*database, old_table.id, table), (*other_database, old_other.id, other)]
        {
            new.next_column_id = next_column_id;
            new.next_index_id = next_index_id;
            let replacement = Replacement { old, old_table: OldTable::Forgotten, database, new, used: &used };
            changes.extend(replacement.changes(lock.owner(), schema)?);
        }
        Ok(job::with_history(changes, "exchange partition", names, schema, ctx, catalog))
    });
    let schema = change.await?;
    drop(lock);
    for ((old, new_id), rows) in [table, other].into_iter().zip(new_ids).zip(row_counts) {
        // Any number of the rows may have been exchanged, so the table is due for an analysis.
        let counts = TableCounts { rows, modified: rows.unsigned_abs() };
        if let Some((_, new)) = schema.table_by_id(new_id) {
            carry_over(catalog, &ctx.statistics, old, new, counts).await;
        }
    }
    Ok(())
}

fn single_position(partitioning: &Partitioning, name: &str) -> Option<usize> {
    partitioning.positions_of(name).filter(|positions| positions.len() == 1).map(|range| range.start)
}

/// Checks that a table can be exchanged with a partition.
fn check_exchangeable(
    table: &TableInfo,
    partition: &str,
    other: &TableInfo,
    schema: &InfoSchema,
) -> Result<()> {
    let partitioning = table.partitioning.as_ref().ok_or_else(not_partitioned)?;
    if other.partitioning.is_some() {
        return Err(Error::PartitionExchangePartTable { table: other.name.clone() });
    }
    if !other.foreign_keys.is_empty() || !schema.referrers(other.id).is_empty() {
        return Err(Error::PartitionExchangeForeignKey { table: other.name.clone() });
    }
    let positions = partitioning.positions_of(partition).ok_or_else(|| Error::UnknownPartition {
        partition: partition.to_owned(),
        table: table.name.clone(),
    })?;
    if positions.len() != 1 {
        return Err(Error::PartitionInsteadOfSubpartition);
    }
    let mut pairs = table.columns.iter().zip(other.columns.iter());
    if table.columns.len() == other.columns.len() && pairs.any(|(a, b)| a.is_virtual() != b.is_virtual()) {
        let what = "Exchanging partitions for non-generated columns";
        return Err(Error::UnsupportedActionOnGeneratedColumn { what });
    }
    let columns = |table: &TableInfo| -> Vec<_> {
        // The counter of one AUTO_RANDOM layout says nothing about the values of another.
        let definition = |column: &ColumnInfo| {
            (column.name.to_lowercase(), column.ty.clone(), column.generated.clone(), column.auto_random)
        };
        table.columns.iter().map(definition).collect()
    };
    let indexes = |table: &TableInfo| -> Vec<_> {
        let parts = |index: &Arc<rutile_schema::model::IndexInfo>| -> Vec<_> {
            index.columns.iter().map(|part| (part.offset, part.prefix, part.desc)).collect()
        };
        table
            .indexes
            .iter()
            .map(|index| (index.name.to_lowercase(), index.kind.clone(), index.unique, parts(index)))
            .collect()
    };
    if columns(table) != columns(other)
        || indexes(table) != indexes(other)
        || table.engine() != other.engine()
    {
        return Err(Error::TablesDifferentMetadata);
    }
    if let Some(option) = differing_option(table, partitioning, positions.start, other) {
        return Err(Error::PartitionExchangeDifferentOption { option });
    }
    Ok(())
}

/// Returns an option in which the physical partition at `position` and `other` differ. The options do not
/// change how rows are stored, but a MySQL replica would refuse the statement.
fn differing_option(
    table: &TableInfo,
    partitioning: &Partitioning,
    position: usize,
    other: &TableInfo,
) -> Option<&'static str> {
    if describe::row_format(table) != describe::row_format(other) {
        return Some("ROW_FORMAT");
    }
    if table.collation != other.collation {
        return Some("CHARACTER SET");
    }
    let parent = &partitioning.partitions[position / partitioning.subpartition_count()];
    ["MAX_ROWS", "MIN_ROWS"].into_iter().find(|option| {
        let of_partition = partitioning.at(position).option(option).or_else(|| parent.option(option));
        let of_table = other.options.iter().find(|(name, _)| name == option);
        of_partition.unwrap_or("0") != of_table.map_or("0", |(_, value)| value.as_str())
    })
}

/// Checks that all rows of `other` belong in the partition. Rows that lack a column, and would read another
/// value for it in `table`, are written again with the value that they have now.
async fn prepare_rows(
    table: &TableInfo,
    partition: &str,
    other: &TableInfo,
    ctx: &StatementContext,
    client: &Client,
) -> Result<()> {
    let bind_ctx = ctx.bind_context(&[]);
    let router = bind_router(table, bind_ctx)?.ok_or_else(not_partitioned)?;
    let position =
        table.partitioning.as_ref().and_then(|partitioning| single_position(partitioning, partition));
    let origin = |column: &ColumnInfo| (column.origin_default.clone(), column.utc_origin_default);
    let differing = other.columns.iter().zip(&table.columns).filter(|(a, b)| origin(a) != origin(b));
    let differing: Vec<_> = differing.map(|(column, _)| column.id).collect();
    let snapshot = client.snapshot(client.timestamp().await?);
    let mut scanner = snapshot.scan(row::row_range(other.id), ScanOptions::default());
    while let Some(page) = scanner.next_page().await? {
        ctx.check_cancelled()?;
        let mut completed = Vec::new();
        for pair in page {
            let handle = row::handle_of_row_key(other, &pair.key)?;
            let values = row::decode_row(&ctx.eval, other, &handle, &pair.value)?;
            if router.locate(&values).ok() != position {
                return Err(Error::RowDoesNotMatchPartition);
            }
            let stored = RowView::new(&pair.value)?;
            if differing.iter().any(|id| matches!(stored.cell(id.0), Ok(Cell::Missing))) {
                completed.push((pair.key, pair.value.clone(), row::encode_row(other, &values)?));
            }
        }
        if !completed.is_empty() {
            let options = TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() };
            let txn = client.begin(options).await?;
            // If the metadata lock has been lost, a row may have been written since the scan, with all its
            // columns.
            let current = txn.batch_get(completed.iter().map(|(key, _, _)| key.clone()).collect()).await?;
            for (key, old, new) in completed {
                if current.get(&key) == Some(&old) {
                    txn.put(key, new)?;
                }
            }
            mark_unlogged(&txn).await?;
            txn.commit().await?;
        }
    }
    Ok(())
}
