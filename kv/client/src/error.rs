//! The client's error types, and the conversion of the stores' key errors.

use bytes::Bytes;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{KeyError, WriteConflict, write_conflict};

/// Error of a client call.
pub type Error = rutile_client_error::Error;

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

/// Converts a key error other than a lock to wait for.
pub(crate) fn from_key_error(start_ts: Timestamp, error: KeyError) -> Error {
    match error {
        KeyError { lock_lost: Some(lost), .. } => Error::LockLost { key: lost.key },
        KeyError { already_exist: Some(exists), .. } => Error::AlreadyExists { key: exists.key },
        KeyError { conflict: Some(conflict), .. } => write_conflict_error(&conflict),
        KeyError { deadlock: Some(deadlock), .. } => {
            Error::Deadlock { key: deadlock.lock_key, lock_ts: deadlock.lock_ts }
        }
        // TiKV reports a lost key lock only in the message.
        KeyError { abort, .. } if abort.contains("PessimisticLockNotFound") => {
            Error::LockLost { key: Bytes::new() }
        }
        KeyError { abort, .. } if !abort.is_empty() => from_abort(start_ts, abort),
        KeyError { retryable, .. } if !retryable.is_empty() => from_abort(start_ts, retryable),
        error => Error::Aborted { start_ts: start_ts.0, message: format!("{error:?}") },
    }
}

/// Returns the error of an optimistic transaction that gives up instead of waiting for the transaction with
/// start timestamp `lock_ts`.
pub(crate) fn would_wait(key: Bytes, start_ts: Timestamp, lock_ts: Timestamp) -> Error {
    Error::WriteConflict {
        key,
        start_ts: start_ts.0,
        conflict_start_ts: lock_ts.0,
        conflict_commit_ts: 0,
        reason: "optimistic",
    }
}

/// Converts the `abort` or `retryable` message of a key error. TiKV reports an oversized key only there, as
/// `KeyTooLarge { size: 9000, limit: 8192 }`.
fn from_abort(start_ts: Timestamp, message: String) -> Error {
    let sizes = message.split_once("KeyTooLarge { size: ").and_then(|(_, rest)| {
        let (size, limit) = rest.split_once(" }")?.0.split_once(", limit: ")?;
        Some((size.parse().ok()?, limit.parse().ok()?))
    });
    match sizes {
        Some((size_bytes, limit_bytes)) => Error::KeyTooLarge { size_bytes, limit_bytes },
        None => Error::Aborted { start_ts: start_ts.0, message },
    }
}

fn write_conflict_error(conflict: &WriteConflict) -> Error {
    let reason = match conflict.reason() {
        write_conflict::Reason::Unknown => "unknown",
        write_conflict::Reason::Optimistic => "optimistic",
        write_conflict::Reason::PessimisticRetry => "pessimistic retry",
        write_conflict::Reason::SelfRolledBack => "rolled back by others",
        write_conflict::Reason::RcCheckTs => "read committed check",
        write_conflict::Reason::LazyUniquenessCheck => "lazy uniqueness check",
        _ => "not locked",
    };
    Error::WriteConflict {
        key: conflict.key.clone(),
        start_ts: conflict.start_ts,
        conflict_start_ts: conflict.conflict_ts,
        conflict_commit_ts: conflict.conflict_commit_ts,
        reason,
    }
}
