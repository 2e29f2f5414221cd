//! The errors of the key-value client, as plain data.
//!
//! They have a crate of their own, so that a user of the client can convert them into its own errors without
//! depending on the client or on gRPC. For the same reason, ids and timestamps are plain numbers here.

use bytes::Bytes;

/// An error of the key-value client. Each variant describes how the caller can react.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// PD is unreachable or rejected the request; retry later.
    #[error("placement driver: {0}")]
    Pd(String),
    /// A store is unreachable and the retries are exhausted.
    #[error("store {store}: {message}")]
    Store {
        /// Id of the store.
        store: u64,
        /// The last error.
        message: String,
    },
    /// No region could serve the key within the backoff budget.
    #[error("region {} unavailable: {message}", describe(.region))]
    RegionUnavailable {
        /// Id of the last region tried.
        region: Option<u64>,
        /// The last region error.
        message: String,
    },
    /// A store has too little disk space for the write.
    #[error("region {region} is rejecting writes: {message}")]
    DiskFull {
        /// Id of the region.
        region: u64,
        /// The store's message.
        message: String,
    },
    /// A write exceeds the store's limit for a Raft entry. Requests are split by size, so a single value is
    /// too large.
    #[error("entry of {size_bytes} bytes is too large for region {}", describe(.region))]
    EntryTooLarge {
        /// Id of the region.
        region: Option<u64>,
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
        start_ts: u64,
        /// Start timestamp of the conflicting transaction.
        conflict_start_ts: u64,
        /// Commit timestamp of the conflicting transaction.
        conflict_commit_ts: u64,
        /// The store's reason.
        reason: &'static str,
    },
    /// A store has lost a lock of this transaction. Without range locks, it also means that a scanned range
    /// has changed. The transaction must be rolled back, and may be retried.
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
        lock_ts: u64,
    },
    /// A lock request with `LockWait::NoWait` found the key locked.
    #[error("key locked by start_ts {lock_ts}, and NOWAIT is set")]
    LockNoWait {
        /// The key.
        key: Bytes,
        /// Start timestamp of the lock's owner.
        lock_ts: u64,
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
        lock_ts: u64,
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
        start_ts: u64,
        /// The store's message.
        message: String,
    },
    /// The transaction's `CommitGate` rejected the commit timestamp; nothing was
    /// committed.
    #[error("the commit timestamp is past the transaction's deadline")]
    CommitTsRejected,
    /// The transaction's `CommitGate` cancelled the commit; nothing was committed.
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
    /// A change feed may have missed a transaction that committed at or below a resolved timestamp. Its
    /// consumer must not continue from its checkpoint, but start again from a new snapshot.
    #[error("change feed: a transaction committed at {commit_ts} after {resolved_ts} was resolved")]
    LateCommit {
        /// Commit timestamp of the transaction.
        commit_ts: u64,
        /// The resolved timestamp when the transaction was written.
        resolved_ts: u64,
    },
    /// The server's response violates the protocol.
    #[error("protocol: {0}")]
    Protocol(String),
}

impl Error {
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

/// Formats an optional region id for error messages.
fn describe(region: &Option<u64>) -> String {
    region.map_or_else(|| "None".to_owned(), |id| format!("Some(RegionId({id}))"))
}
