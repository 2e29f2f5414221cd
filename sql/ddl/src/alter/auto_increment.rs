//! The AUTO_INCREMENT counter in ALTER TABLE.
//!
//! A table's generated values are at least [`TableInfo::auto_increment`] and above its stored counter. A
//! job's target only raises that minimum. Lowering it needs the largest stored value, so the job does that
//! under the exclusive lock, in the step that shows the target.

use bytes::Bytes;
use rutile_client::ScanOptions;
use rutile_proto::key::KeyRange;

use rutile_catalog::auto_id;
use rutile_catalog::service::Catalog;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_parser::ast::AlterAction;
use rutile_schema::model::{AutoRandom, ColumnInfo, TableInfo};
use rutile_schema::table::{index, row};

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

/// Returns the minimum generated value of a rebuilt table. `copied_next` follows its largest copied value.
/// The values of rows that were deleted before the rebuild are not generated again.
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

/// Returns the value that the statement requests for the counter, if the counter is above it.
///
/// # Errors
///
/// Fails if the counter cannot be read.
pub async fn requested_lowering(
    actions: &[AlterAction],
    old: &TableInfo,
    new: &TableInfo,
    catalog: &Catalog,
) -> Result<Option<u64>> {
    let Some(requested) = requested(actions).filter(|_| keeps_counter(old, new)) else { return Ok(None) };
    Ok((auto_id::next_unused(catalog, old).await? > requested.max(1)).then_some(requested))
}

/// Returns a table with its counter restarted at `requested`, or just above its largest value. The table must
/// stay locked against writes until that definition is committed.
///
/// # Errors
///
/// Fails on cancellation or a storage error.
pub async fn lowered(table: &TableInfo, requested: u64, ctx: &StatementContext) -> Result<TableInfo> {
    let largest = largest_value(table, ctx).await?;
    let mut lowered = table.clone();
    restart(&mut lowered, requested);
    lowered.auto_increment = auto_id::raised_minimum(&lowered, largest.saturating_add(1));
    Ok(lowered)
}

/// Returns the largest value of the counter that is stored, or 0 if none is positive. It is at one end of an
/// index that starts with the column, or of one of its shards.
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
