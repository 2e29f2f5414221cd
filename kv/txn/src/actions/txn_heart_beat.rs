//! Extends the lock TTL of a transaction.

use rutile_proto::ids::Timestamp;

use super::reader::CommandReader;
use crate::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;

/// Raises the TTL of the primary lock to `ttl` and returns the resulting TTL. It also raises `min_commit_ts`,
/// except for async commit. Change feeds use that to copy the primary's `min_commit_ts` to a secondary lock.
///
/// # Errors
///
/// Fails with `TxnNotFound` if the transaction has no lock on its primary key.
pub fn txn_heart_beat(
    txn: &mut MvccTxn,
    reader: &CommandReader,
    primary: &Key,
    start_ts: Timestamp,
    ttl: u64,
    min_commit_ts: Timestamp,
) -> Result<u64> {
    match reader.find_lock(primary, start_ts)? {
        Some(mut found) if found.lock.start_ts == start_ts => {
            let lock = &mut found.lock;
            let pushes = min_commit_ts > lock.min_commit_ts && !lock.use_async_commit;
            if lock.ttl < ttl || pushes {
                lock.ttl = lock.ttl.max(ttl);
                if pushes {
                    lock.min_commit_ts = min_commit_ts;
                }
                txn.update_lock(primary, lock, found.in_memory);
            }
            Ok(found.lock.ttl)
        }
        _ => Err(Error::TxnNotFound { start_ts, primary: primary.raw().clone() }),
    }
}
