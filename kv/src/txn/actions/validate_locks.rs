//! Validates locks that the store has lost. Such a lock still counts as held if no other transaction has
//! changed or prewritten anything under it since its transaction started.

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::PendingVersion;

use super::reader::CommandReader;
use crate::mvcc::changes::changed_since;
use crate::mvcc::key::Key;
use crate::mvcc::lock::LockType;
use crate::mvcc::reader::TxnRecord;
use crate::mvcc::{self, ReadOptions};
use crate::txn::error::{Error, Result};
use crate::txn::lock_manager::span::KeySpan;

/// Validates a key lock. Returns whether the store still holds it. The caller must hold the key's latch.
///
/// # Errors
///
/// Fails with `LockLost`, or if storage cannot be read.
pub fn validate_key(reader: &mut CommandReader, key: &Key, start_ts: Timestamp) -> Result<bool> {
    let lock = reader.find_lock(key, start_ts)?.map(|found| found.lock);
    if lock.as_ref().is_some_and(|lock| lock.start_ts == start_ts) {
        return Ok(true);
    }
    let is_prewritten = lock.is_some_and(|lock| matches!(lock.lock_type, LockType::Put | LockType::Delete));
    let newest = reader.visible_write(key, Timestamp::MAX)?;
    if is_prewritten || newest.is_some_and(|(commit_ts, _)| commit_ts > start_ts) {
        return Err(Error::LockLost { start_ts, key: key.raw().clone() });
    }
    Ok(false)
}

/// Validates the lost part of a range lock, given in encoded keys. The caller must hold a range latch on it.
///
/// # Errors
///
/// Fails with `LockLost`, or if storage cannot be read.
pub fn validate_lost_range(reader: &CommandReader, span: &KeySpan, start_ts: Timestamp) -> Result<()> {
    // Unlike a read at `MAX`, this one is blocked by primary locks too.
    let options =
        ReadOptions { bypass_locks: vec![start_ts.0], ..ReadOptions::for_ts(Timestamp::MAX.prev()) };
    let changed: Option<Bytes> =
        match changed_since(reader.snapshot(), &span.start, &span.end, &options, start_ts, 1) {
            Ok(keys) => keys.into_iter().next(),
            Err(mvcc::Error::KeyIsLocked(info)) => Some(info.key),
            Err(error) => return Err(error.into()),
        };
    changed.map_or(Ok(()), |key| Err(Error::LockLost { start_ts, key }))
}

/// Checks that the pending versions which transaction `start_ts` has read are committed, or precede this command in
/// the log. `is_latched` tells whether the command holds the latch of a key.
///
/// # Errors
///
/// Fails with `LockLost` if a version's commit has failed, or with `InvalidRequest` if its key is not latched.
pub fn validate_pending_versions(
    reader: &mut CommandReader,
    versions: &[PendingVersion],
    start_ts: Timestamp,
    is_latched: impl Fn(&Key) -> bool,
) -> Result<()> {
    for version in versions {
        let key = Key::from_raw(&version.key);
        if !is_latched(&key) {
            return Err(Error::InvalidRequest(
                "a pending version of a key that the request does not name".into(),
            ));
        }
        match reader.txn_record(&key, Timestamp(version.start_version))? {
            TxnRecord::Own { commit_ts, write }
                if write.is_data() && commit_ts.0 == version.commit_version => {}
            _ => return Err(Error::LockLost { start_ts, key: version.key.clone() }),
        }
    }
    Ok(())
}
