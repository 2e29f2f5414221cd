//! Allocation of AUTO_INCREMENT values and hidden row ids. Each server reserves ranges in the key-value store
//! and allocates from them in memory.
//!
//! For each table and sequence, the store holds the last number reserved by any server, under `m ‖ auto ‖
//! table_id (8 B) ‖ kind [‖ epoch (4 B)]`. The unused part of a range is lost when a server stops, which only
//! leaves a gap.
//!
//! A stored counter never decreases. Lowering a table's AUTO_INCREMENT starts a new epoch instead, which has its
//! own counter, so the ranges that servers have cached for the previous epoch are never used again.

use std::ops::RangeInclusive;
use std::sync::{Arc, LazyLock};

use dashmap::DashMap;
use futures::future::BoxFuture;
use rutile_client::{Client, TxnOptions};
use rutile_expr::{Datum, FieldType};
use rutile_proto::codec;
use rutile_proto::ids::ClusterId;
use tokio::sync::Mutex;

use crate::model::{TableId, TableInfo};
use rutile_error::{Error, Result};

/// Key prefix of all sequences.
pub const KEY_PREFIX: &[u8] = rutile_proto::reserved::AUTO_IDS;
/// Size of the first range. Each further range is twice as large, up to `RANGE_MAX`.
const RANGE_MIN: u64 = 16;
const RANGE_MAX: u64 = 8192;
/// Maximum number of attempts to reserve a range when other servers conflict.
const ATTEMPTS_MAX: usize = 50;

/// One of a table's id sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Sequence {
    /// The AUTO_INCREMENT column, in an epoch.
    Increment { epoch: u32 },
    /// The hidden row id of a table without a primary key.
    RowId,
}

impl Sequence {
    /// Returns the current AUTO_INCREMENT sequence of a table.
    pub fn increment(table: &TableInfo) -> Sequence {
        Sequence::Increment { epoch: table.auto_increment_epoch }
    }
}

/// The values that a session generates: `auto_increment_offset` plus a multiple of `auto_increment_increment`.
#[derive(Debug, Clone, Copy)]
pub struct Series {
    increment: u64,
    offset: u64,
}

impl Series {
    /// Creates a series. As in MySQL, an offset above the increment is ignored.
    pub fn new(increment: u64, offset: u64) -> Series {
        let increment = increment.max(1);
        Series { increment, offset: if offset > increment { 1 } else { offset } }
    }

    /// Returns the smallest value of the series that is at least `value`, or `u64::MAX` if there is none.
    pub fn align(self, value: u64) -> u64 {
        if self.increment == 1 {
            return value;
        }
        let steps = value.saturating_sub(self.offset).div_ceil(self.increment);
        steps.saturating_mul(self.increment).saturating_add(self.offset)
    }
}

/// The numbers that this process may allocate: `next..=last`.
#[derive(Default)]
struct IdRange {
    next: u64,
    last: u64,
    size: u64,
}

impl IdRange {
    /// Returns the range that follows this one, given the last number that any server has reserved. If that is
    /// the end of this range, the range is extended, so that a single server leaves no gaps.
    fn refilled(&self, reserved: u64, demand: Demand) -> IdRange {
        let size = (self.size * 2).clamp(RANGE_MIN, RANGE_MAX);
        let base = reserved.max(demand.above);
        let last = base.saturating_add(size.max(demand.count).saturating_mul(demand.increment));
        let next = match reserved == self.last {
            true => self.next.max(demand.above.saturating_add(1)),
            false => base.saturating_add(1),
        };
        IdRange { next, last, size }
    }
}

type Ranges = DashMap<(ClusterId, TableId, Sequence), Arc<Mutex<IdRange>>>;

/// The reserved ranges, shared by all sessions of the process. The key includes the cluster, as a process may
/// connect to several.
static RANGES: LazyLock<Ranges> = LazyLock::new(DashMap::new);

/// Returns the key under which a sequence is stored.
pub fn key(table: TableId, sequence: Sequence) -> Vec<u8> {
    let mut key = KEY_PREFIX.to_vec();
    codec::encode_i64(&mut key, table.0);
    match sequence {
        Sequence::Increment { epoch: 0 } => key.push(b'a'),
        Sequence::Increment { epoch } => {
            key.push(b'a');
            key.extend_from_slice(&epoch.to_be_bytes());
        }
        Sequence::RowId => key.push(b'r'),
    }
    key
}

fn cached_range(client: &Client, table: TableId, sequence: Sequence) -> Arc<Mutex<IdRange>> {
    RANGES.entry((client.cluster_id(), table, sequence)).or_default().clone()
}

/// Discards the cached ranges of a dropped temporary table, whose epoch is always 0.
pub fn remove_table(cluster: ClusterId, table: TableId) {
    for sequence in [Sequence::Increment { epoch: 0 }, Sequence::RowId] {
        RANGES.remove(&(cluster, table, sequence));
    }
}

/// Allocates `count` consecutive values of a series, and returns the interval that contains them. They are at
/// least `min` and the table's `AUTO_INCREMENT = n` option. There are fewer if the sequence ends first.
///
/// # Errors
///
/// Fails with `AutoIncrementFailed` if the sequence is exhausted or every attempt conflicts, or on a storage
/// error.
pub async fn allocate(
    client: &Client,
    table: &TableInfo,
    series: Series,
    min: u64,
    count: u64,
) -> Result<RangeInclusive<u64>> {
    let sequence = Sequence::increment(table);
    let shared = cached_range(client, table.id, sequence);
    let mut range = shared.lock().await;
    let min = min.max(table.auto_increment).max(1);
    loop {
        let first = series.align(range.next.max(min));
        if first == u64::MAX {
            return Err(Error::AutoIncrementFailed);
        }
        let span = count.saturating_sub(1).saturating_mul(series.increment);
        let last = first.saturating_add(span).min(u64::MAX - 1);
        if last <= range.last {
            range.next = last + 1;
            return Ok(first..=last);
        }
        let demand = Demand { above: first - 1, count, increment: series.increment };
        refill(client, table.id, sequence, &mut range, demand).await?;
    }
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
        refill(client, table, Sequence::RowId, &mut range, Demand::above(0)).await?;
    }
    let value = i64::try_from(range.next).map_err(|_| Error::AutoIncrementFailed)?;
    range.next += 1;
    Ok(value)
}

/// Returns the highest hidden row id that any server may have allocated.
///
/// # Errors
///
/// Fails if the stored value cannot be read or is corrupt.
pub async fn last_row_id(client: &Client, table: TableId) -> Result<u64> {
    last_reserved(client, table, Sequence::RowId).await
}

/// Returns the highest number that any server has reserved, or 0 if there is none.
async fn last_reserved(client: &Client, table: TableId, sequence: Sequence) -> Result<u64> {
    let stored = client.snapshot(client.timestamp().await?).get(&key(table, sequence)).await?;
    stored.map_or(Ok(0), |value| codec::decode_u64(&mut &value[..])).map_err(corrupt)
}

/// Makes a table that is not in use yet allocate hidden row ids above `last`.
///
/// # Errors
///
/// Fails if a new range cannot be reserved.
pub async fn rebase_row_id(client: &Client, table: TableId, last: u64) -> Result<()> {
    let shared = cached_range(client, table, Sequence::RowId);
    let mut range = shared.lock().await;
    refill(client, table, Sequence::RowId, &mut range, Demand::above(last)).await
}

/// Records that an explicit value was stored, so that values generated later are larger.
///
/// # Errors
///
/// Fails if a new range is needed and cannot be reserved.
pub async fn rebase(client: &Client, table: &TableInfo, value: u64) -> Result<()> {
    // A `next` of `u64::MAX` marks an exhausted sequence.
    let (sequence, value) = (Sequence::increment(table), value.min(u64::MAX - 1));
    let shared = cached_range(client, table.id, sequence);
    let mut range = shared.lock().await;
    if value < range.next {
        return Ok(());
    }
    if value <= range.last {
        range.next = value + 1;
        return Ok(());
    }
    // Reserve a range beyond the value, so that ascending explicit values do not each need a store request.
    refill(client, table.id, sequence, &mut range, Demand::above(value)).await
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

/// Returns an AUTO_INCREMENT column's value if it can advance the counter, and 0 if it is NULL or negative.
pub fn to_counter(value: &Datum) -> u64 {
    to_number(value).map_or(0, |number| number.clamp(0, i128::from(u64::MAX)) as u64)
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

/// Returns the largest value that an AUTO_INCREMENT column of this type can generate.
pub fn max_value(ty: &FieldType) -> u64 {
    match ty {
        ty if !ty.is_integer() => u64::MAX - 1,
        ty if ty.unsigned => ty.unsigned_max(),
        ty => ty.signed_range().1 as u64,
    }
}

/// Returns the next value that would be generated, for SHOW CREATE TABLE; 0 if the sequence was never used or
/// set.
///
/// # Errors
///
/// Fails if the stored value cannot be read or is corrupt.
pub async fn peek(client: &Client, table: &TableInfo) -> Result<u64> {
    let type_max = table.auto_column().map_or(u64::MAX, |(_, column)| max_value(&column.ty));
    Ok(peek_uncapped(client, table).await?.min(type_max.max(table.auto_increment)))
}

async fn peek_uncapped(client: &Client, table: &TableInfo) -> Result<u64> {
    let shared = cached_range(client, table.id, Sequence::increment(table));
    let range = shared.lock().await;
    if range.next > 0 || table.id.is_temporary() {
        return Ok(range.next.max(table.auto_increment));
    }
    let last = last_reserved(client, table.id, Sequence::increment(table)).await?;
    Ok(if last == 0 { table.auto_increment } else { last.saturating_add(1).max(table.auto_increment) })
}

/// Returns a value above all AUTO_INCREMENT values that any server has generated or stored so far. A table that
/// replaces this one continues from it.
///
/// # Errors
///
/// Fails if the stored value cannot be read or is corrupt.
pub async fn next_unused(client: &Client, table: &TableInfo) -> Result<u64> {
    let shared = cached_range(client, table.id, Sequence::increment(table));
    let range = shared.lock().await;
    let reserved = match table.id.is_temporary() {
        true => range.last,
        false => last_reserved(client, table.id, Sequence::increment(table)).await?,
    };
    // If this server reserved the latest range, the ranges of all other servers are below it.
    let next = if range.last == reserved { range.next } else { reserved.saturating_add(1) };
    Ok(next.max(table.auto_increment).max(1))
}

/// The minimum that a new range must provide: `count` numbers greater than `above`, `increment` apart.
#[derive(Clone, Copy)]
struct Demand {
    above: u64,
    count: u64,
    increment: u64,
}

impl Demand {
    fn above(above: u64) -> Demand {
        Demand { above, count: 1, increment: 1 }
    }
}

/// Reserves more numbers, above all reserved ones. This is rare, so the future is boxed to keep the per-row
/// callers' futures small.
fn refill<'a>(
    client: &'a Client,
    table: TableId,
    sequence: Sequence,
    range: &'a mut IdRange,
    demand: Demand,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(reserve_range(client, table, sequence, range, demand))
}

async fn reserve_range(
    client: &Client,
    table: TableId,
    sequence: Sequence,
    range: &mut IdRange,
    demand: Demand,
) -> Result<()> {
    if table.is_temporary() {
        // No other session allocates from a temporary table.
        *range = IdRange { next: range.next.max(demand.above.saturating_add(1)), last: u64::MAX, size: 0 };
        return Ok(());
    }
    let key = key(table, sequence);
    for _ in 0..ATTEMPTS_MAX {
        let txn = client
            .begin(TxnOptions { autocommit: true, waits_for_locks: true, ..TxnOptions::default() })
            .await?;
        let stored = txn.get(&key).await?;
        let reserved = stored.map_or(Ok(0), |v| codec::decode_u64(&mut &v[..])).map_err(corrupt)?;
        let refilled = range.refilled(reserved, demand);
        let mut value = Vec::with_capacity(8);
        codec::encode_u64(&mut value, refilled.last);
        txn.put(key.clone(), value)?;
        match txn.commit().await {
            Ok(_) => {
                *range = refilled;
                return Ok(());
            }
            Err(error) if error.is_retryable_transaction() => {}
            // The range may have been reserved. The next attempt rereads the counter, so at worst a range is
            // lost.
            Err(rutile_client::Error::ResultUndetermined(_)) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Err(Error::AutoIncrementFailed)
}

fn corrupt<E: std::fmt::Display>(error: E) -> Error {
    Error::internal(format!("stored AUTO_INCREMENT value: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_aligned_to_offset_and_increment() {
        let aligned: Vec<u64> = (1..=9).map(|v| Series::new(3, 2).align(v)).collect();
        assert_eq!(aligned, [2, 2, 5, 5, 5, 8, 8, 8, 11]);
        assert_eq!(Series::new(1, 1).align(7), 7);
        assert_eq!(Series::new(10, 1).align(u64::MAX), u64::MAX);
    }

    #[test]
    fn range_is_extended_unless_another_server_reserved_after_it() {
        let range = IdRange { next: 15, last: 16, size: 16 };
        let refilled = |reserved| {
            let range = range.refilled(reserved, Demand { above: 14, count: 100, increment: 1 });
            (range.next, range.last)
        };
        assert_eq!(refilled(16), (15, 116));
        assert_eq!(refilled(32), (33, 132));
        assert_eq!(refilled(u64::MAX), (u64::MAX, u64::MAX));
    }
}
