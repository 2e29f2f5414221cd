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
            KvError::WriteConflict { start_ts, conflict_commit_ts, reason, .. } => Error::WriteConflict {
                detail: format!("start_ts {start_ts}, conflict_commit_ts {conflict_commit_ts}: {reason}"),
            },
            KvError::Aborted { .. } => Error::WriteConflict { detail: error.to_string() },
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_conflict_is_named_once() {
        let error = Error::from(KvError::WriteConflict {
            key: Vec::new().into(),
            start_ts: 1,
            conflict_start_ts: 2,
            conflict_commit_ts: 3,
            reason: "optimistic",
        });
        assert_eq!(
            error.to_string(),
            "Write conflict, start_ts 1, conflict_commit_ts 3: optimistic [try again later]"
        );
    }
}
