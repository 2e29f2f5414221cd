//! The MySQL errors that report the errors of the key-value client.

use rutile_client_error::Error as KvError;

use crate::Error;

/// `AlreadyExists` is normally intercepted by the table layer, which can decode its key.
impl From<KvError> for Error {
    fn from(error: KvError) -> Self {
        match error {
            KvError::Pd(reason) => Error::PdUnavailable { reason },
            KvError::Store { .. } | KvError::RegionUnavailable { .. } => {
                Error::RegionUnavailable { reason: error.to_string() }
            }
            KvError::DiskFull { .. } => Error::DiskFull { reason: error.to_string() },
            KvError::EntryTooLarge { size_bytes, .. } => Error::RowTooLargeForStore { bytes: size_bytes },
            KvError::KeyTooLarge { size_bytes, limit_bytes } => {
                Error::KeyTooLargeForStore { bytes: size_bytes, limit_bytes }
            }
            KvError::WriteConflict { .. } | KvError::Aborted { .. } => {
                Error::WriteConflict { detail: error.to_string() }
            }
            KvError::KeyIsLocked { .. } | KvError::LockWaitTimeout { .. } => Error::LockWaitTimeout,
            KvError::LockLost { .. } => Error::LockLost,
            KvError::LockNoWait { .. } => Error::LockNowait,
            KvError::Deadlock { .. } => Error::Deadlock,
            KvError::AlreadyExists { key } => {
                Error::DupEntry { entry: hex::encode(&key), key: "?".to_owned() }
            }
            KvError::ResultUndetermined(_) => Error::ResultUndetermined,
            KvError::CommitTsRejected => Error::SchemaChanged,
            KvError::Cancelled => Error::QueryInterrupted,
            KvError::LateCommit { commit_ts, resolved_ts } => Error::LateCommit { commit_ts, resolved_ts },
            KvError::Spill { is_full: true, .. } => {
                Error::RecordFileFull { table: "temporary files; see spill-limit".to_owned() }
            }
            KvError::TransactionEnded
            | KvError::Spill { .. }
            | KvError::Raw(_)
            | KvError::Coprocessor(_)
            | KvError::ChangeFeed(_)
            | KvError::Protocol(_) => Error::internal(error.to_string()),
        }
    }
}
