//! Releases a pessimistic lock. Writes no record and never touches a prewritten lock.

use rutile_proto::ids::Timestamp;

use super::reader::CommandReader;
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::mvcc::lock::Lock;
use crate::mvcc::txn::MvccTxn;

/// Removes the transaction's pessimistic lock on `key`, unless the transaction has been prepared since.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn release_key(txn: &mut MvccTxn, reader: &CommandReader, key: &Key, start_ts: Timestamp) -> Result<()> {
    unlock_if(txn, reader, key, start_ts, |lock| !lock.is_prepared)
}

/// Removes the transaction's pessimistic lock on `key` if it was acquired at or below `for_update_ts`.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn pessimistic_rollback(
    txn: &mut MvccTxn,
    reader: &CommandReader,
    key: &Key,
    start_ts: Timestamp,
    for_update_ts: Timestamp,
) -> Result<()> {
    unlock_if(txn, reader, key, start_ts, |lock| lock.for_update_ts <= for_update_ts)
}

fn unlock_if(
    txn: &mut MvccTxn,
    reader: &CommandReader,
    key: &Key,
    start_ts: Timestamp,
    condition: impl Fn(&Lock) -> bool,
) -> Result<()> {
    if let Some(found) = reader.find_lock(key, start_ts)?
        && found.lock.is_pessimistic()
        && found.lock.start_ts == start_ts
        && condition(&found.lock)
    {
        txn.unlock(key, &found.lock, found.in_memory);
    }
    Ok(())
}
