//! Allocation of AUTO_INCREMENT values and hidden row ids.
//!
//! | Values | Source |
//! |---|---|
//! | AUTO_INCREMENT, and the counter's part of AUTO_RANDOM | The table's [counter](rutile_cluster::auto_increment) |
//! | with `AUTO_ID_CACHE = n` | A range on each server, which takes `n` values at a time from that counter |
//! | Hidden row ids, whose order does not matter | A range on each server, reserved directly in the store |
//! | Both kinds in a temporary table | An unbounded range |

use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};

use dashmap::DashMap;
use futures::future::BoxFuture;
use rutile_client::{Client, Transaction, TxnOptions};
use rutile_cluster::auto_increment::sequence::{Sequence, decode_bound, encode_bound, key};
use rutile_cluster::auto_increment::{CounterId, Demand, Series, try_commit};
use rutile_error::{Error, Result};
use rutile_proto::ids::ClusterId;
use rutile_schema::model::{AUTO_ID_CACHE, ColumnInfo, TableId, TableInfo};
use rutile_schema::table::{Handle, index};
use rutile_types::{Datum, FieldType};
use tokio::sync::Mutex;

use crate::Catalog;

/// Size of the first range of row ids. Each further range is twice as large, up to `ROW_IDS_MAX`.
const ROW_IDS_MIN: u64 = 16;
const ROW_IDS_MAX: u64 = 8192;
/// Maximum number of attempts to reserve a range when other servers conflict.
const ATTEMPTS_MAX: usize = 50;

/// The numbers that this process may allocate: `next..=last`.
#[derive(Default)]
struct IdRange {
    next: u64,
    last: u64,
    /// The size of the last range of row ids.
    size: u64,
    /// The version of the table for which AUTO_INCREMENT values were cached.
    version: i64,
}

type Ranges = DashMap<(ClusterId, TableId, Sequence), Arc<Mutex<IdRange>>>;

/// The reserved ranges, shared by all sessions of the process. The key includes the cluster, as a process may
/// connect to several.
static RANGES: LazyLock<Ranges> = LazyLock::new(DashMap::new);

fn cached_range(client: &Client, table: TableId, sequence: Sequence) -> Arc<Mutex<IdRange>> {
    RANGES.entry((client.cluster_id(), table, sequence)).or_default().clone()
}

/// Discards the cached ranges of a dropped temporary table, whose epoch is always 0.
pub fn remove_table(cluster: ClusterId, table: TableId) {
    for sequence in [Sequence::Increment { epoch: 0 }, Sequence::RowId] {
        RANGES.remove(&(cluster, table, sequence));
    }
}

fn cache_size(table: &TableInfo) -> Option<u64> {
    table.options.iter().find(|(name, _)| name == AUTO_ID_CACHE)?.1.parse().ok()
}

fn type_max(table: &TableInfo) -> u64 {
    table.auto_column().map_or(u64::MAX, |(_, column)| counter_max(column))
}

/// Returns an operation on a table's counter, which also raises it to the table's `AUTO_INCREMENT = n`
/// option.
fn demand(table: &TableInfo, min: u64, count: u64, series: Series) -> Demand {
    Demand { min: min.max(table.auto_increment).max(1), count, series, type_max: type_max(table) }
}

/// Allocates `count` consecutive values of a series, and returns the interval that contains them. They are at
/// least `min` and the table's `AUTO_INCREMENT = n` option. There are fewer if the sequence ends first.
///
/// If `txn` has no start timestamp yet, it may get its start timestamp in the same round trip.
///
/// # Errors
///
/// Fails with `AutoIncrementFailed` if the sequence is exhausted or has no leader, or on a storage error.
pub async fn allocate(
    catalog: &Catalog,
    txn: Option<&Transaction>,
    table: &TableInfo,
    series: Series,
    min: u64,
    count: u64,
) -> Result<RangeInclusive<u64>> {
    let demand = demand(table, min, count, series);
    let values = if table.id.is_temporary() || cache_size(table).is_some() {
        apply_to_range(catalog, table, demand).await?
    } else {
        catalog.counters.apply(CounterId::of(table), demand, txn).await?
    };
    if values.is_empty() { Err(Error::AutoIncrementFailed) } else { Ok(values.start..=values.end - 1) }
}

/// Returns whether a table's counter is known to be above `value`, without a request.
pub fn has_passed(catalog: &Catalog, table: &TableInfo, value: u64) -> bool {
    catalog.counters.has_passed(CounterId::of(table), value)
}

/// Records that an explicit value was stored, so that values generated later are larger. `txn` is as in
/// [`allocate`].
///
/// # Errors
///
/// Fails with `AutoIncrementFailed` if the counter has no leader, or on a storage error.
pub async fn rebase(
    catalog: &Catalog,
    txn: Option<&Transaction>,
    table: &TableInfo,
    value: u64,
) -> Result<()> {
    let id = CounterId::of(table);
    let demand = demand(table, value.saturating_add(1), 0, Series::ALL);
    if table.id.is_temporary() || cache_size(table).is_some() {
        apply_to_range(catalog, table, demand).await?;
    } else if !catalog.counters.has_passed(id, demand.min - 1) {
        catalog.counters.apply(id, demand, txn).await?;
    }
    Ok(())
}

/// Applies an operation to this server's range of a table's AUTO_INCREMENT values.
fn apply_to_range<'a>(
    catalog: &'a Catalog,
    table: &'a TableInfo,
    demand: Demand,
) -> BoxFuture<'a, Result<std::ops::Range<u64>>> {
    Box::pin(async move {
        let shared = cached_range(catalog.client(), table.id, Sequence::increment(table));
        let mut range = shared.lock().await;
        if table.id.is_temporary() {
            return Ok(demand.apply(&mut range.next));
        }
        // A change of the option also applies to transactions that use an older definition.
        let schema = catalog.snapshot();
        let latest = schema.table_by_id(table.id).map_or(table, |(_, latest)| &**latest);
        let size = cache_size(latest).unwrap_or(0);
        if range.version != latest.version || size == 0 {
            *range = IdRange { version: latest.version, ..IdRange::default() };
        }
        let mut next = range.next;
        let values = demand.apply(&mut next);
        if range.last > 0 && next - 1 <= range.last {
            range.next = next;
            return Ok(values);
        }
        let refill = Demand { count: demand.count.max(size), ..demand };
        let taken = catalog.counters.apply(CounterId::of(table), refill, None).await?;
        // Extending the range spares a single server the gap.
        if taken.is_empty() || taken.start != range.last + 1 {
            range.next = taken.start;
        }
        range.last = taken.end - 1;
        let values = demand.apply(&mut range.next);
        assert!(range.next <= taken.end, "the new range covers the operation");
        Ok(values)
    })
}

/// Allocates a hidden row id.
///
/// # Errors
///
/// Fails with `AutoIncrementFailed` if the sequence is exhausted or every attempt conflicts, or on a storage
/// error.
pub async fn next_row_id(client: &Client, table: TableId) -> Result<i64> {
    let shared = cached_range(client, table, Sequence::RowId);
    let mut range = shared.lock().await;
    if range.next == 0 || range.next > range.last {
        reserve_row_ids(client, table, &mut range).await?;
    }
    let value = i64::try_from(range.next).map_err(|_| Error::AutoIncrementFailed)?;
    range.next += 1;
    Ok(value)
}

/// Replaces `range` with row ids above all reserved row ids. This is rare, so the future is boxed to keep the
/// per-row callers' futures small.
fn reserve_row_ids<'a>(
    client: &'a Client,
    table: TableId,
    range: &'a mut IdRange,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if table.is_temporary() {
            // No other session allocates from a temporary table.
            range.next = range.next.max(1);
            range.last = u64::MAX;
            return Ok(());
        }
        let key = key(table, Sequence::RowId);
        let size = (range.size * 2).clamp(ROW_IDS_MIN, ROW_IDS_MAX);
        for _ in 0..ATTEMPTS_MAX {
            let options = TxnOptions { autocommit: true, waits_for_locks: true, ..TxnOptions::default() };
            let txn = client.begin(options).await?;
            let base = decode_bound(txn.get(&key).await?.as_ref())?;
            let last = base.saturating_add(size);
            txn.put(key.clone(), encode_bound(last))?;
            if try_commit(&txn).await? {
                range.next = base.saturating_add(1);
                range.last = last;
                range.size = size;
                return Ok(());
            }
        }
        Err(Error::AutoIncrementFailed)
    })
}

/// Returns an AUTO_INCREMENT column's value as an integer, or `None` for NULL.
pub fn to_number(value: &Datum) -> Option<i128> {
    match value {
        Datum::Int(v) => Some(i128::from(*v)),
        Datum::UInt(v) => Some(i128::from(*v)),
        Datum::Double(v) => Some(v.round() as i128),
        _ => None,
    }
}

/// Returns the value that the counter must pass once a column has stored `value`, or 0 if `value` is NULL or
/// negative.
pub fn to_counter(value: &Datum, column: &ColumnInfo) -> u64 {
    let number = to_number(value).map_or(0, |number| number.clamp(0, i128::from(u64::MAX)) as u64);
    column.auto_random.map_or(number, |layout| layout.counter_of(number))
}

/// Converts a generated AUTO_INCREMENT value to its column's type.
///
/// # Errors
///
/// Returns `AutoIncrementFailed` if the value is above the type's maximum.
pub fn to_datum(value: u64, ty: &FieldType) -> Result<Datum> {
    match ty {
        ty if value > max_value(ty) => Err(Error::AutoIncrementFailed),
        ty if !ty.is_integer() => Ok(Datum::Double(value as f64)),
        ty if ty.unsigned => Ok(Datum::UInt(value)),
        _ => Ok(Datum::Int(value as i64)),
    }
}

/// Returns the handle of the row with this value in the first column of the primary key, or the start of the
/// handles of all such rows if the key has more columns.
///
/// # Errors
///
/// Fails if the value is above the type's maximum, or the table has no primary key.
pub fn to_handle(value: u64, table: &TableInfo, column: &ColumnInfo) -> Result<Handle> {
    let handle = index::handle_of_values(table, &[to_datum(value, &column.ty)?])?;
    handle.ok_or_else(|| Error::internal("an AUTO_RANDOM column is not in a primary key"))
}

/// Returns the largest value of a column's counter.
pub fn counter_max(column: &ColumnInfo) -> u64 {
    column.auto_random.map_or_else(|| max_value(&column.ty), |layout| layout.counter_max())
}

/// Returns the largest value that an AUTO_INCREMENT column of this type can generate.
fn max_value(ty: &FieldType) -> u64 {
    match ty {
        ty if !ty.is_integer() => u64::MAX - 1,
        ty if ty.unsigned => ty.unsigned_max(),
        ty => ty.signed_range().1 as u64,
    }
}

/// Returns the table's minimum generated value after raising it to `next`, within the range of its column.
pub fn raised_minimum(table: &TableInfo, next: u64) -> u64 {
    let type_max = table.auto_column().map_or(0, |(_, column)| counter_max(column));
    table.auto_increment.max(next.min(type_max))
}

/// Returns the next value that would be generated, for SHOW CREATE TABLE.
///
/// # Errors
///
/// Fails as [`next_unused`] does.
pub async fn peek(catalog: &Catalog, table: &TableInfo) -> Result<u64> {
    Ok(next_unused(catalog, table).await?.min(type_max(table).max(table.auto_increment)))
}

/// Returns a value above all AUTO_INCREMENT values that any server has generated or stored so far. A table
/// that replaces `table` continues from that value.
///
/// # Errors
///
/// Fails with `AutoIncrementFailed` if the counter has no leader, or on a storage error.
pub async fn next_unused(catalog: &Catalog, table: &TableInfo) -> Result<u64> {
    let next = if table.auto_column().is_none() {
        0
    } else if table.id.is_temporary() {
        apply_to_range(catalog, table, Demand::READ).await?.end
    } else {
        Box::pin(catalog.counters.apply(CounterId::of(table), Demand::READ, None)).await?.end
    };
    Ok(next.max(table.auto_increment).max(1))
}
