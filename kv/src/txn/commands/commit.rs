//! The `KvCommit` command.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{CommitRequest, CommitResponse};

use super::{check_commit_ts, keys};
use crate::txn::actions::commit::commit;
use crate::txn::error::{Error, Result};
use crate::txn::scheduler::Scheduler;

impl Scheduler {
    /// Commits all keys of the request atomically (the second phase). If lock resolution already committed
    /// them at another timestamp, the response reports it. A transaction is never committed at two
    /// timestamps.
    ///
    /// # Errors
    ///
    /// Fails with `TxnLockNotFound`, `CommitTsExpired`, or `Committed` if the keys would get different
    /// timestamps, or on a region error.
    pub async fn commit(&self, req: &CommitRequest) -> Result<CommitResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let (start_ts, commit_ts) = (Timestamp(req.start_version), Timestamp(req.commit_version));
        check_commit_ts(start_ts, commit_ts)?;
        let keys = keys(&req.keys);
        let committed = self.run(&ctx, &keys, |txn, reader| {
            let mut committed = None;
            for key in &keys {
                let actual_ts = commit(txn, reader, key, start_ts, commit_ts)?;
                if *committed.get_or_insert(actual_ts) != actual_ts {
                    return Err(Error::Committed { start_ts, commit_ts: actual_ts, key: key.raw().clone() });
                }
            }
            Ok(committed.unwrap_or(commit_ts))
        });
        let committed = committed.await;
        self.push_pauses().end(start_ts, &req.keys);
        Ok(CommitResponse { commit_version: committed?.0, ..CommitResponse::default() })
    }
}
