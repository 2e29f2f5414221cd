//! Errors of transactional commands, and their conversion to protobuf.

use bytes::Bytes;
use rutile_kv_raftstore::region_error;
use rutile_proto::errorpb;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::write_conflict::Reason;
use rutile_proto::kvrpcpb::{self, KeyError, LockInfo};

use crate::mvcc;

/// Result of a transactional command.
pub type Result<T> = std::result::Result<T, Error>;

/// Details of a write conflict: a version newer than the transaction may overwrite.
#[derive(Debug, Clone)]
pub struct WriteConflictInfo {
    /// Start timestamp of the failing transaction.
    pub start_ts: Timestamp,
    pub conflict_start_ts: Timestamp,
    pub conflict_commit_ts: Timestamp,
    pub key: Bytes,
    /// Primary key of the failing transaction.
    pub primary: Bytes,
    pub reason: Reason,
}

/// An error from a transactional command.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The region cannot serve the request. The client should refresh its routing and retry.
    #[error("region: {}", .0.message)]
    Region(Box<errorpb::Error>),
    /// A conflicting lock or a malformed record.
    #[error(transparent)]
    Mvcc(mvcc::Error),
    /// A newer version exists. The client should retry with a newer timestamp.
    #[error("write conflict with commit_ts {}", .0.conflict_commit_ts)]
    WriteConflict(Box<WriteConflictInfo>),
    /// An insert found that the key already exists.
    #[error("key already exists")]
    AlreadyExists { key: Bytes },
    /// Waiting would deadlock. The client should roll back.
    #[error("deadlock with transaction {}", .0.lock_ts)]
    Deadlock(Box<kvrpcpb::Deadlock>),
    /// The client should retry the commit with a timestamp of at least `min_commit_ts`.
    #[error("commit_ts {commit_ts} is below min_commit_ts {min_commit_ts}")]
    CommitTsExpired { start_ts: Timestamp, commit_ts: Timestamp, key: Bytes, min_commit_ts: Timestamp },
    /// `min_commit_ts` exceeds the request's `max_commit_ts`. Handled by falling back to two-phase commit.
    #[error("commit_ts {min_commit_ts} is too large")]
    CommitTsTooLarge { min_commit_ts: Timestamp },
    /// The transaction has neither a lock nor a write record.
    #[error("transaction {start_ts} not found")]
    TxnNotFound { start_ts: Timestamp, primary: Bytes },
    /// The transaction was rolled back, or never prewrote this key.
    #[error("lock of transaction {start_ts} not found")]
    TxnLockNotFound { start_ts: Timestamp, key: Bytes },
    /// The key's existence does not match the client's assertion.
    #[error("assertion failed")]
    AssertionFailed {
        start_ts: Timestamp,
        key: Bytes,
        assertion: kvrpcpb::Assertion,
        existing_start_ts: Timestamp,
        existing_commit_ts: Timestamp,
    },
    /// The key is not the primary of the lock found on it.
    #[error("the key is not the transaction's primary")]
    PrimaryMismatch(Box<LockInfo>),
    /// A pessimistic lock was lost and cannot be restored. The client should roll back.
    #[error("pessimistic lock of transaction {start_ts} not found: {reason}")]
    PessimisticLockNotFound { start_ts: Timestamp, key: Bytes, reason: &'static str },
    /// A lock was lost, so others may have held it meanwhile. The client should roll back.
    #[error("a lock of transaction {start_ts} was lost")]
    LockLost { start_ts: Timestamp, key: Bytes },
    /// The store has no memory left for range locks.
    #[error("the total number of range locks exceeds the lock table size")]
    LockTableFull,
    /// The transaction's own lock has a different type than the command expects.
    #[error("lock of transaction {start_ts} has an unexpected type")]
    LockTypeNotMatch { start_ts: Timestamp, key: Bytes, pessimistic: bool },
    /// The transaction was already rolled back.
    #[error("transaction {start_ts} was rolled back on this key")]
    PessimisticLockRolledBack { start_ts: Timestamp, key: Bytes },
    /// The transaction is already committed and cannot be rolled back.
    #[error("transaction {start_ts} is committed at {commit_ts}")]
    Committed { start_ts: Timestamp, commit_ts: Timestamp, key: Bytes },
    /// The versions at this timestamp may have been garbage-collected. The client should restart with a new
    /// timestamp.
    #[error("timestamp {ts} is below the GC safe point {safe_point}")]
    BelowSafePoint { ts: Timestamp, safe_point: Timestamp },
    /// The request is inconsistent.
    #[error("invalid request: {0}")]
    InvalidRequest(String),
    /// A step that never waits cannot continue, and has had no effect. The command then waits and repeats the
    /// step, so a client never sees this error.
    #[error("the command must wait")]
    MustWait,
}

impl From<errorpb::Error> for Error {
    fn from(e: errorpb::Error) -> Self {
        Error::Region(Box::new(e))
    }
}

impl From<Box<errorpb::Error>> for Error {
    fn from(e: Box<errorpb::Error>) -> Self {
        Error::Region(e)
    }
}

/// A command reads before it proposes, so another replica can safely repeat a command whose read has failed.
impl From<rutile_kv_engine::Error> for Error {
    fn from(e: rutile_kv_engine::Error) -> Self {
        Error::Region(Box::new(region_error::from_engine(&e)))
    }
}

impl From<mvcc::Error> for Error {
    fn from(e: mvcc::Error) -> Self {
        match e {
            mvcc::Error::Engine(e) => Error::from(e),
            e => Error::Mvcc(e),
        }
    }
}

impl Error {
    /// Returns the conflicting lock, if this is a `KeyIsLocked` error.
    #[must_use]
    pub fn lock_info(&self) -> Option<&LockInfo> {
        match self {
            Error::Mvcc(mvcc::Error::KeyIsLocked(info)) => Some(info),
            _ => None,
        }
    }

    /// Creates a `KeyIsLocked` error for another transaction's lock.
    #[must_use]
    pub fn locked(info: LockInfo) -> Self {
        Error::Mvcc(mvcc::Error::KeyIsLocked(Box::new(info)))
    }

    /// Converts the error to a `KeyError` for the response's `error` field.
    ///
    /// # Errors
    ///
    /// Returns the region error instead, if this is one.
    pub fn split(self) -> std::result::Result<KeyError, Box<errorpb::Error>> {
        match self {
            Error::Region(e) => Err(e),
            e => Ok(e.into_key_error()),
        }
    }

    fn into_key_error(self) -> KeyError {
        let text = self.to_string();
        let mut e = KeyError::default();
        match self {
            Error::Mvcc(mvcc::Error::KeyIsLocked(info)) => e.locked = Some(*info),
            Error::Mvcc(mvcc::Error::RcCheckTs(conflict)) => {
                e.conflict = Some(*conflict);
                e.retryable = text;
            }
            Error::WriteConflict(c) => {
                e.conflict = Some(kvrpcpb::WriteConflict {
                    start_ts: c.start_ts.0,
                    conflict_ts: c.conflict_start_ts.0,
                    key: c.key,
                    primary: c.primary,
                    conflict_commit_ts: c.conflict_commit_ts.0,
                    reason: c.reason as i32,
                });
                e.retryable = text;
            }
            Error::AlreadyExists { key } => e.already_exist = Some(kvrpcpb::AlreadyExist { key }),
            Error::Deadlock(deadlock) => e.deadlock = Some(*deadlock),
            Error::CommitTsExpired { start_ts, commit_ts, key, min_commit_ts } => {
                e.commit_ts_expired = Some(kvrpcpb::CommitTsExpired {
                    start_ts: start_ts.0,
                    attempted_commit_ts: commit_ts.0,
                    key,
                    min_commit_ts: min_commit_ts.0,
                });
            }
            Error::CommitTsTooLarge { min_commit_ts } => {
                e.commit_ts_too_large = Some(kvrpcpb::CommitTsTooLarge { commit_ts: min_commit_ts.0 });
            }
            Error::TxnNotFound { start_ts, primary } => {
                e.txn_not_found = Some(kvrpcpb::TxnNotFound { start_ts: start_ts.0, primary_key: primary });
            }
            Error::TxnLockNotFound { key, .. } => {
                e.txn_lock_not_found = Some(kvrpcpb::TxnLockNotFound { key });
                e.retryable = text;
            }
            Error::AssertionFailed { start_ts, key, assertion, existing_start_ts, existing_commit_ts } => {
                e.assertion_failed = Some(kvrpcpb::AssertionFailed {
                    start_ts: start_ts.0,
                    key,
                    assertion: assertion as i32,
                    existing_start_ts: existing_start_ts.0,
                    existing_commit_ts: existing_commit_ts.0,
                });
            }
            Error::PrimaryMismatch(info) => {
                e.primary_mismatch = Some(kvrpcpb::PrimaryMismatch { lock_info: Some(*info) });
            }
            Error::LockLost { key, .. }
            | Error::PessimisticLockNotFound { key, .. }
            | Error::PessimisticLockRolledBack { key, .. } => {
                e.lock_lost = Some(kvrpcpb::LockLost { key });
                e.abort = text;
            }
            Error::Region(_)
            | Error::Mvcc(_)
            | Error::LockTableFull
            | Error::LockTypeNotMatch { .. }
            | Error::Committed { .. }
            | Error::BelowSafePoint { .. }
            | Error::MustWait
            | Error::InvalidRequest(_) => e.abort = text,
        }
        e
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_reads_are_retried_elsewhere_unless_the_data_is_lost() {
        let is_lost = |error: rutile_kv_engine::Error| {
            Error::from(mvcc::Error::Engine(error)).split().unwrap_err().data_lost
        };
        let lost = |is_final: bool| rutile_kv_engine::Error::Lost { what: "a key".to_owned(), is_final };
        assert!(!is_lost(rutile_kv_engine::Error::Corruption("a bad block".to_owned())));
        assert!(!is_lost(lost(false)));
        assert!(is_lost(lost(true)));
    }
}
