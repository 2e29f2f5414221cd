//! The AUTO_INCREMENT counter in ALTER TABLE.
//!
//! A table's generated values are at least [`TableInfo::auto_increment`] and above its stored counter. A DDL job
//! only raises that minimum. Lowering it needs the largest stored value, so it is a separate step.

use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{KeyRange, ScanOptions};

use rutile_catalog::auto_id;
use rutile_catalog::metadata_lock::{LockMode, LockRequest};
use rutile_catalog::model::{AutoRandom, CatalogChange, ColumnInfo, TableInfo};
use rutile_catalog::service::Catalog;
use rutile_catalog::table::{index, row};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::AlterAction;

use super::partitions::lookup_table;
use crate::locks;

/// Returns the value of the statement's last `AUTO_INCREMENT = n` or `AUTO_RANDOM_BASE = n` option.
pub fn requested(actions: &[AlterAction]) -> Option<u64> {
    actions.iter().rev().find_map(|action| match action {
        AlterAction::Option(option) => option.counter_start(),
        _ => None,
    })
}

/// Returns whether both definitions have the same AUTO_INCREMENT column, whose counter then continues.
pub fn keeps_counter(old: &TableInfo, new: &TableInfo) -> bool {
    let column_id = |table: &TableInfo| table.auto_column().map(|(_, column)| column.id);
    column_id(old).is_some() && column_id(old) == column_id(new)
}

/// Returns the minimum generated value of a rebuilt table. `copied_next` follows its largest copied value. The
/// values of rows that were deleted before the rebuild are not generated again.
///
/// # Errors
///
/// Fails if the old table's counter cannot be read.
pub async fn after_rebuild(
    old: &TableInfo,
    new: &TableInfo,
    copied_next: u64,
    catalog: &Catalog,
) -> Result<u64> {
    let carried = if keeps_counter(old, new) { auto_id::next_unused(catalog, old).await? } else { 0 };
    Ok(auto_id::raised_minimum(new, carried.max(copied_next)))
}

/// Restarts the counter at `next` on all servers.
pub fn restart(table: &mut TableInfo, next: u64) {
    table.auto_increment = next;
    table.auto_increment_epoch += 1;
}

/// Lowers a table's counter to `requested`, or to just above its largest value. Does nothing if the counter is
/// not above `requested`.
///
/// # Errors
///
/// Fails on a metadata lock timeout, cancellation or a storage error.
pub async fn lower(
    database: &str,
    table: &TableInfo,
    requested: u64,
    ctx: &StatementContext,
    catalog: &Catalog,
) -> Result<()> {
    if auto_id::next_unused(catalog, table).await? <= requested.max(1) {
        return Ok(());
    }
    let lock = locks::new_set(ctx)?;
    let request = LockRequest::table(ctx.schema.name_case(), database, &table.name, LockMode::Exclusive);
    lock.acquire(&[request], ctx.lock_wait()).await?;
    let (_, current) = lookup_table(&catalog.snapshot(), database, &table.name, ctx)?;
    let largest = largest_value(&current, ctx).await?;
    let change = catalog.change(|schema, _| {
        let (database_id, current) = lookup_table(schema, database, &table.name, ctx)?;
        let mut lowered = TableInfo::clone(&current);
        restart(&mut lowered, requested);
        lowered.auto_increment = auto_id::raised_minimum(&lowered, largest.saturating_add(1));
        Ok(vec![CatalogChange::PutTable(database_id, Arc::new(lowered))])
    });
    change.await.map(drop)
}

/// Returns the largest value of the counter that is stored, or 0 if none is positive. It is at one end of an index
/// that starts with the column, or of one of its shards.
async fn largest_value(table: &TableInfo, ctx: &StatementContext) -> Result<u64> {
    let Some((offset, column)) = table.auto_column() else { return Ok(0) };
    let key = table.indexes.iter().find(|key| key.columns.first().is_some_and(|part| part.offset == offset));
    let key = key.ok_or(Error::WrongAutoKey)?;
    let snapshot = ctx.client.snapshot(ctx.client.timestamp().await?);
    let is_clustered = table.is_clustered(key);
    let mut largest = 0;
    let physical_tables: Vec<&TableInfo> = table.physical_tables().collect();
    for physical in physical_tables {
        let ranges = match column.auto_random {
            Some(layout) => shard_ranges(physical, column, layout)?,
            None if is_clustered => vec![row::row_range(physical.id)],
            None => vec![index::index_range(physical, key)],
        };
        for range in ranges {
            ctx.check_cancelled()?;
            for reverse in [false, true] {
                let options = ScanOptions { limit: Some(1), reverse, ..ScanOptions::default() };
                for pair in snapshot.scan(range.clone(), options).collect().await? {
                    let value = if is_clustered {
                        let handle = row::handle_of_row_key(physical, &pair.key)?;
                        row::decode_row(&ctx.eval, physical, &handle, &pair.value)?.swap_remove(offset)
                    } else {
                        index::values_of_entry(physical, key, &pair.key, &pair.value)?.swap_remove(0)
                    };
                    largest = largest.max(auto_id::to_counter(&value, column));
                }
            }
        }
    }
    Ok(largest)
}

/// Returns the range of the rows in each shard of an AUTO_RANDOM column.
fn shard_ranges(physical: &TableInfo, column: &ColumnInfo, layout: AutoRandom) -> Result<Vec<KeyRange>> {
    let key = |value: u64| -> Result<Bytes> {
        Ok(row::row_key(physical.id, &auto_id::to_handle(value, physical, column)?))
    };
    let range = |shard: u64| -> Result<KeyRange> {
        // The key may be descending.
        let mut ends = [key(layout.value(shard, 0))?, key(layout.value(shard, layout.counter_max()))?];
        ends.sort();
        let [first, last] = ends;
        Ok(KeyRange::new(first, KeyRange::prefix(&last).end))
    };
    (0..layout.shards()).map(range).collect()
}
