//! Allocation of AUTO_INCREMENT values and hidden row ids. Each server reserves ranges in the key-value store
//! and allocates from them in memory.
//!
//! For each table and sequence, the store holds the last number reserved by any server, under `m ‖ auto ‖
//! table_id (8 B) ‖ kind`. The unused part of a range is lost when a server stops, which only leaves a gap.

use std::sync::{Arc, LazyLock};

use dashmap::DashMap;
use futures::future::BoxFuture;
use rutile_client::{Client, TxnOptions};
use rutile_expr::FieldType;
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
    /// The AUTO_INCREMENT column.
    Increment,
    /// The hidden row id of a table without a primary key.
    RowId,
}

/// The numbers that this process may allocate: `next..=last`.
#[derive(Default)]
struct IdRange {
    next: u64,
    last: u64,
    size: u64,
}

type Ranges = DashMap<(ClusterId, TableId, Sequence), Arc<Mutex<IdRange>>>;

/// The reserved ranges, shared by all sessions of the process. The key includes the cluster, as a process may
/// connect to several.
static RANGES: LazyLock<Ranges> = LazyLock::new(DashMap::new);

/// Returns the key under which a sequence is stored.
pub fn key(table: TableId, sequence: Sequence) -> Vec<u8> {
    let mut key = KEY_PREFIX.to_vec();
    codec::encode_i64(&mut key, table.0);
    key.push(match sequence {
        Sequence::Increment => b'a',
        Sequence::RowId => b'r',
    });
    key
}

fn cached_range(client: &Client, table: TableId, sequence: Sequence) -> Arc<Mutex<IdRange>> {
    RANGES.entry((client.cluster_id(), table, sequence)).or_default().clone()
}

/// Discards the cached ranges of a dropped table.
pub fn remove_table(cluster: ClusterId, table: TableId) {
    for sequence in [Sequence::Increment, Sequence::RowId] {
        RANGES.remove(&(cluster, table, sequence));
    }
}

/// Allocates the next AUTO_INCREMENT value. It is `offset` plus a multiple of `increment`, and at least the
/// table's `AUTO_INCREMENT = n` option.
///
/// # Errors
///
/// Fails with `AutoIncrementFailed` if the sequence is exhausted or every attempt conflicts, or on a storage
/// error.
pub async fn next_increment(client: &Client, table: &TableInfo, increment: u64, offset: u64) -> Result<u64> {
    let shared = cached_range(client, table.id, Sequence::Increment);
    let mut range = shared.lock().await;
    let (increment, offset) = if offset > increment { (increment, 1) } else { (increment, offset) };
    loop {
        let value = align(range.next.max(1), increment, offset);
        if range.next > 0 && value >= table.auto_increment && value <= range.last {
            range.next = value + 1;
            return Ok(value);
        }
        let floor = table.auto_increment.saturating_sub(1);
        refill(client, table.id, Sequence::Increment, &mut range, floor, increment).await?;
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
        refill(client, table, Sequence::RowId, &mut range, 0, 1).await?;
    }
    let value = range.next;
    range.next += 1;
    i64::try_from(value).map_err(|_| Error::AutoIncrementFailed)
}

/// Returns the highest hidden row id that any server may have allocated.
///
/// # Errors
///
/// Fails if the stored value cannot be read or is corrupt.
pub async fn last_row_id(client: &Client, table: TableId) -> Result<u64> {
    let stored = client.snapshot(client.timestamp().await?).get(&key(table, Sequence::RowId)).await?;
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
    refill(client, table, Sequence::RowId, &mut range, last, 1).await
}

/// Records that an explicit value was stored, so that values generated later are larger.
///
/// # Errors
///
/// Fails if a new range is needed and cannot be reserved.
pub async fn rebase(client: &Client, table: TableId, value: u64) -> Result<()> {
    let shared = cached_range(client, table, Sequence::Increment);
    let mut range = shared.lock().await;
    if value < range.next {
        return Ok(());
    }
    if value <= range.last {
        range.next = value + 1;
        return Ok(());
    }
    // Reserve a range beyond the value, so that ascending explicit values do not each need a store request.
    refill(client, table, Sequence::Increment, &mut range, value, 1).await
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
    let shared = cached_range(client, table.id, Sequence::Increment);
    let range = shared.lock().await;
    if range.next > 0 || table.id.is_temporary() {
        return Ok(range.next.max(table.auto_increment));
    }
    let stored = client.snapshot(client.timestamp().await?).get(&key(table.id, Sequence::Increment)).await?;
    let last = stored.map_or(Ok(0), |v| codec::decode_u64(&mut &v[..])).map_err(corrupt)?;
    Ok(if last == 0 { table.auto_increment } else { (last + 1).max(table.auto_increment) })
}

/// Reserves a new range above all reserved numbers and above `floor`. This is rare, so the future is boxed to
/// keep the per-row callers' futures small.
fn refill<'a>(
    client: &'a Client,
    table: TableId,
    sequence: Sequence,
    range: &'a mut IdRange,
    floor: u64,
    increment: u64,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(reserve_range(client, table, sequence, range, floor, increment))
}

async fn reserve_range(
    client: &Client,
    table: TableId,
    sequence: Sequence,
    range: &mut IdRange,
    floor: u64,
    increment: u64,
) -> Result<()> {
    if table.is_temporary() {
        // No other session allocates from a temporary table.
        let next =
            floor.max(range.next.saturating_sub(1)).checked_add(1).ok_or(Error::AutoIncrementFailed)?;
        *range = IdRange { next, last: u64::MAX - 1, size: 0 };
        return Ok(());
    }
    let size = (range.size * 2).clamp(RANGE_MIN, RANGE_MAX).saturating_mul(increment);
    let key = key(table, sequence);
    for _ in 0..ATTEMPTS_MAX {
        let txn = client.begin(TxnOptions { autocommit: true, ..TxnOptions::default() }).await?;
        let stored = txn.get(&key).await?;
        let reserved = stored.map_or(Ok(0), |v| codec::decode_u64(&mut &v[..])).map_err(corrupt)?;
        let base = reserved.max(floor);
        if base == u64::MAX {
            return Err(Error::AutoIncrementFailed);
        }
        let last = base.saturating_add(size);
        let mut value = Vec::with_capacity(8);
        codec::encode_u64(&mut value, last);
        txn.put(key.clone(), value)?;
        match txn.commit().await {
            Ok(_) => {
                *range = IdRange { next: base + 1, last, size: size / increment };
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

/// The smallest `offset + k * increment` that is at least `value`.
fn align(value: u64, increment: u64, offset: u64) -> u64 {
    if increment <= 1 {
        return value;
    }
    if value <= offset {
        return offset;
    }
    let steps = (value - offset).div_ceil(increment);
    steps.checked_mul(increment).and_then(|s| s.checked_add(offset)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_aligned_to_offset_and_increment() {
        let aligned: Vec<u64> = (1..=9).map(|v| align(v, 3, 2)).collect();
        assert_eq!(aligned, [2, 2, 5, 5, 5, 8, 8, 8, 11]);
        assert_eq!(align(7, 1, 1), 7);
        assert_eq!(align(u64::MAX, 10, 1), u64::MAX);
    }
}
