//! Client error types, and the MySQL errors that report them.

use bytes::Bytes;
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{KeyError, WriteConflict, write_conflict};

/// Result of a client call.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A request did not reach the server, or its response was lost.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{message}")]
pub struct TransportError {
    /// Human-readable description.
    pub message: String,
    /// Whether the server may have executed the request nevertheless.
    pub maybe_executed: bool,
}

impl TransportError {
    /// Creates an error for a request that definitely was not executed.
    pub fn not_sent(message: impl Into<String>) -> Self {
        TransportError { message: message.into(), maybe_executed: false }
    }

    /// Creates an error for a request that may have been executed.
    pub fn unknown(message: impl Into<String>) -> Self {
        TransportError { message: message.into(), maybe_executed: true }
    }
}

/// A client error. Each variant describes how the caller can react.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// PD is unreachable or rejected the request; retry later.
    #[error("placement driver: {0}")]
    Pd(String),
    /// A store is unreachable and the retries are exhausted.
    #[error("store {store}: {message}")]
    Store {
        /// The store.
        store: StoreId,
        /// The last error.
        message: String,
    },
    /// No region could serve the key within the backoff budget.
    #[error("region {} unavailable: {message}", describe(.region))]
    RegionUnavailable {
        /// The last region tried.
        region: Option<RegionId>,
        /// The last region error.
        message: String,
    },
    /// A store has too little disk space for the write.
    #[error("region {region} is rejecting writes: {message}")]
    DiskFull {
        /// The region.
        region: RegionId,
        /// The store's message.
        message: String,
    },
    /// A write exceeds the store's limit for a Raft entry. Requests are split by size, so a single value is too
    /// large.
    #[error("entry of {size_bytes} bytes is too large for region {}", describe(.region))]
    EntryTooLarge {
        /// The region.
        region: Option<RegionId>,
        /// Size of the rejected entry.
        size_bytes: u64,
    },
    /// A key exceeds TiKV's `storage.max-key-size`.
    #[error("key of {size_bytes} bytes exceeds the store's limit of {limit_bytes} bytes")]
    KeyTooLarge {
        /// Size of the encoded key.
        size_bytes: u64,
        /// The store's limit.
        limit_bytes: u64,
    },
    /// A newer version was committed after this transaction's snapshot; restart the transaction.
    #[error("write conflict: start_ts {start_ts}, conflict_commit_ts {conflict_commit_ts}: {reason}")]
    WriteConflict {
        /// The conflicting key.
        key: Bytes,
        /// Start timestamp of this transaction.
        start_ts: Timestamp,
        /// Start timestamp of the conflicting transaction.
        conflict_start_ts: Timestamp,
        /// Commit timestamp of the conflicting transaction.
        conflict_commit_ts: Timestamp,
        /// The store's reason.
        reason: &'static str,
    },
    /// A store has lost a lock of this transaction. Without range locks, it also means that a scanned range has
    /// changed. The transaction must be rolled back, and may be retried.
    #[error("a lock was lost")]
    LockLost {
        /// The key, or empty if the store did not name it.
        key: Bytes,
    },
    /// Another transaction's lock blocked the request until the backoff budget was exhausted.
    #[error("key locked by start_ts {lock_ts}")]
    KeyIsLocked {
        /// The key.
        key: Bytes,
        /// Start timestamp of the lock's owner.
        lock_ts: Timestamp,
    },
    /// A lock request with `LockWait::NoWait` found the key locked.
    #[error("key locked by start_ts {lock_ts}, and NOWAIT is set")]
    LockNoWait {
        /// The key.
        key: Bytes,
        /// Start timestamp of the lock's owner.
        lock_ts: Timestamp,
    },
    /// The lock was not released in time. The statement fails, but the transaction remains active.
    #[error("lock wait timeout")]
    LockWaitTimeout {
        /// The key.
        key: Bytes,
    },
    /// Waiting would create a deadlock; roll the transaction back.
    #[error("deadlock: waiting for start_ts {lock_ts}")]
    Deadlock {
        /// The key being waited for.
        key: Bytes,
        /// Start timestamp of the transaction being waited for.
        lock_ts: Timestamp,
    },
    /// An inserted key already exists.
    #[error("key already exists")]
    AlreadyExists {
        /// The key.
        key: Bytes,
    },
    /// The transaction may or may not have committed. Callers must not report a failure or retry it.
    #[error("result of the commit is undetermined: {0}")]
    ResultUndetermined(String),
    /// Another transaction rolled this one back after its locks expired; restart it.
    #[error("transaction {start_ts} was aborted: {message}")]
    Aborted {
        /// Start timestamp of the transaction.
        start_ts: Timestamp,
        /// The store's message.
        message: String,
    },
    /// The transaction's [`CommitGate`](crate::CommitGate) rejected the commit timestamp; nothing was
    /// committed.
    #[error("the commit timestamp is past the transaction's deadline")]
    CommitTsRejected,
    /// The transaction's [`CommitGate`](crate::CommitGate) cancelled the commit; nothing was committed.
    #[error("the commit was cancelled")]
    Cancelled,
    /// The transaction was already committed or rolled back, which is a bug in the caller.
    #[error("the transaction has ended")]
    TransactionEnded,
    /// A spill file could not be written or read. After a failed read, a transaction can only be rolled back.
    #[error("spill file: {message}")]
    Spill {
        /// The I/O error.
        message: String,
        /// Whether the quota of spill files or their disk is full.
        is_full: bool,
    },
    /// A raw request failed in the store.
    #[error("raw: {0}")]
    Raw(String),
    /// A coprocessor request failed in the store.
    #[error("coprocessor: {0}")]
    Coprocessor(String),
    /// A change feed cannot continue.
    #[error("change feed: {0}")]
    ChangeFeed(String),
    /// A change feed may have missed a transaction that committed at or below a resolved timestamp. Its consumer must
    /// not continue from its checkpoint, but start again from a new snapshot.
    #[error("change feed: a transaction committed at {commit_ts} after {resolved_ts} was resolved")]
    LateCommit {
        /// Commit timestamp of the transaction.
        commit_ts: Timestamp,
        /// The resolved timestamp when the transaction was written.
        resolved_ts: Timestamp,
    },
    /// The server's response violates the protocol.
    #[error("protocol: {0}")]
    Protocol(String),
}

impl Error {
    /// Converts a key error other than a lock to wait for.
    pub(crate) fn from_key_error(start_ts: Timestamp, error: KeyError) -> Error {
        match error {
            KeyError { lock_lost: Some(lost), .. } => Error::LockLost { key: lost.key },
            KeyError { already_exist: Some(exists), .. } => Error::AlreadyExists { key: exists.key },
            KeyError { conflict: Some(conflict), .. } => write_conflict_error(&conflict),
            KeyError { deadlock: Some(deadlock), .. } => {
                Error::Deadlock { key: deadlock.lock_key, lock_ts: Timestamp(deadlock.lock_ts) }
            }
            // TiKV reports a lost key lock only in the message.
            KeyError { abort, .. } if abort.contains("PessimisticLockNotFound") => {
                Error::LockLost { key: Bytes::new() }
            }
            KeyError { abort, .. } if !abort.is_empty() => Error::from_abort(start_ts, abort),
            KeyError { retryable, .. } if !retryable.is_empty() => Error::from_abort(start_ts, retryable),
            error => Error::Aborted { start_ts, message: format!("{error:?}") },
        }
    }

    /// Returns the error of an optimistic transaction that gives up instead of waiting for the transaction with
    /// start timestamp `lock_ts`.
    pub(crate) fn would_wait(key: Bytes, start_ts: Timestamp, lock_ts: Timestamp) -> Error {
        Error::WriteConflict {
            key,
            start_ts,
            conflict_start_ts: lock_ts,
            conflict_commit_ts: Timestamp::ZERO,
            reason: "optimistic",
        }
    }

    /// Converts the `abort` or `retryable` message of a key error. TiKV reports an oversized key only there, as
    /// `KeyTooLarge { size: 9000, limit: 8192 }`.
    pub(crate) fn from_abort(start_ts: Timestamp, message: String) -> Error {
        let sizes = message.split_once("KeyTooLarge { size: ").and_then(|(_, rest)| {
            let (size, limit) = rest.split_once(" }")?.0.split_once(", limit: ")?;
            Some((size.parse().ok()?, limit.parse().ok()?))
        });
        match sizes {
            Some((size_bytes, limit_bytes)) => Error::KeyTooLarge { size_bytes, limit_bytes },
            None => Error::Aborted { start_ts, message },
        }
    }

    /// Returns whether retrying the whole transaction may succeed.
    #[must_use]
    pub fn is_retryable_transaction(&self) -> bool {
        matches!(
            self,
            Error::WriteConflict { .. }
                | Error::LockLost { .. }
                | Error::KeyIsLocked { .. }
                | Error::Aborted { .. }
        )
    }
}

/// `AlreadyExists` is normally intercepted by the table layer, which can decode its key.
impl From<Error> for rutile_error::Error {
    fn from(error: Error) -> Self {
        match error {
            Error::Pd(reason) => Self::PdUnavailable { reason },
            Error::Store { .. } | Error::RegionUnavailable { .. } => {
                Self::RegionUnavailable { reason: error.to_string() }
            }
            Error::DiskFull { .. } => Self::DiskFull { reason: error.to_string() },
            Error::EntryTooLarge { size_bytes, .. } => Self::RowTooLargeForStore { bytes: size_bytes },
            Error::KeyTooLarge { size_bytes, limit_bytes } => {
                Self::KeyTooLargeForStore { bytes: size_bytes, limit_bytes }
            }
            Error::WriteConflict { .. } | Error::Aborted { .. } => {
                Self::WriteConflict { detail: error.to_string() }
            }
            Error::KeyIsLocked { .. } | Error::LockWaitTimeout { .. } => Self::LockWaitTimeout,
            Error::LockLost { .. } => Self::LockLost,
            Error::LockNoWait { .. } => Self::LockNowait,
            Error::Deadlock { .. } => Self::Deadlock,
            Error::AlreadyExists { key } => Self::DupEntry { entry: hex::encode(&key), key: "?".to_owned() },
            Error::ResultUndetermined(_) => Self::ResultUndetermined,
            Error::CommitTsRejected => Self::SchemaChanged,
            Error::Cancelled => Self::QueryInterrupted,
            Error::LateCommit { commit_ts, resolved_ts } => {
                Self::LateCommit { commit_ts: commit_ts.0, resolved_ts: resolved_ts.0 }
            }
            Error::Spill { is_full: true, .. } => {
                Self::RecordFileFull { table: "temporary files; see spill-limit".to_owned() }
            }
            Error::TransactionEnded
            | Error::Spill { .. }
            | Error::Raw(_)
            | Error::Coprocessor(_)
            | Error::ChangeFeed(_)
            | Error::Protocol(_) => Self::internal(error.to_string()),
        }
    }
}

fn write_conflict_error(c: &WriteConflict) -> Error {
    let reason = match c.reason() {
        write_conflict::Reason::Unknown => "unknown",
        write_conflict::Reason::Optimistic => "optimistic",
        write_conflict::Reason::PessimisticRetry => "pessimistic retry",
        write_conflict::Reason::SelfRolledBack => "rolled back by others",
        write_conflict::Reason::RcCheckTs => "read committed check",
        write_conflict::Reason::LazyUniquenessCheck => "lazy uniqueness check",
        _ => "not locked",
    };
    Error::WriteConflict {
        key: c.key.clone(),
        start_ts: Timestamp(c.start_ts),
        conflict_start_ts: Timestamp(c.conflict_ts),
        conflict_commit_ts: Timestamp(c.conflict_commit_ts),
        reason,
    }
}

/// Formats an optional region id for error messages.
fn describe(region: &Option<RegionId>) -> String {
    region.map_or_else(|| "None".to_owned(), |id| format!("Some(RegionId({id}))"))
}
