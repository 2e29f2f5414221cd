//! Checks that a transaction has held its key locks without interruption, and that the versions it has read
//! are committed.
//!
//! A lost lock is never restored. Another transaction may have held the key meanwhile without leaving a
//! record, for example under a range lock.

use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::kvrpcpb::PendingVersion;

use super::reader::CommandReader;
use crate::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::mvcc::lock::Lock;
use crate::mvcc::reader::TxnRecord;

/// Returns whether a transaction's lock is the one that was granted as `grant`. Any lock matches an unset
/// grant.
#[must_use]
pub fn is_granted(lock: &Lock, grant: GrantId) -> bool {
    grant == GrantId::UNSET || lock.grant == grant
}

/// Checks that the transaction still holds a key lock. The caller must hold the key's latch.
///
/// # Errors
///
/// Fails with `LockLost`, or if storage cannot be read.
pub fn validate_key(reader: &CommandReader, key: &Key, start_ts: Timestamp, grant: GrantId) -> Result<()> {
    match reader.find_lock(key, start_ts)? {
        Some(found) if found.lock.start_ts == start_ts && is_granted(&found.lock, grant) => Ok(()),
        _ => Err(Error::LockLost { start_ts, key: key.raw().clone() }),
    }
}

/// Checks that the pending versions which transaction `start_ts` has read are committed, or precede this
/// command in the log. `is_latched` tells whether the command holds the latch of a key.
///
/// # Errors
///
/// Fails with `LockLost` if a version's commit has failed, or with `InvalidRequest` if its key is not
/// latched.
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
