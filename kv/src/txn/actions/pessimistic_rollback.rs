//! Releases a pessimistic lock. Writes no record and never touches a prewritten lock.

use rutile_proto::ids::Timestamp;

use super::reader::CommandReader;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::txn::error::Result;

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
    if let Some(found) = reader.find_lock(key, start_ts)?
        && found.lock.is_pessimistic()
        && found.lock.start_ts == start_ts
        && found.lock.for_update_ts <= for_update_ts
    {
        txn.unlock(key, &found.lock, found.in_memory);
    }
    Ok(())
}
