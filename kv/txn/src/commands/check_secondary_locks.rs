//! The `KvCheckSecondaryLocks` command.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{CheckSecondaryLocksRequest, CheckSecondaryLocksResponse};

use super::keys;
use crate::actions::check_secondary_locks::{SecondaryLocks, check_secondary_locks};
use crate::error::Result;
use crate::scheduler::Scheduler;

impl Scheduler {
    /// Checks whether an async-commit transaction prewrote these keys.
    ///
    /// # Errors
    ///
    /// Fails on a region or storage error, or if the timestamp is in the future.
    pub async fn check_secondary_locks(
        &self,
        req: &CheckSecondaryLocksRequest,
    ) -> Result<CheckSecondaryLocksResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        self.observe_ts(start_ts).await?;
        let keys = keys(&req.keys);
        let status =
            self.run(&ctx, &keys, |txn, reader| check_secondary_locks(txn, reader, &keys, start_ts)).await?;
        Ok(match status {
            SecondaryLocks::Locked(locks) => CheckSecondaryLocksResponse { locks, ..Default::default() },
            SecondaryLocks::Committed(ts) => {
                CheckSecondaryLocksResponse { commit_ts: ts.0, ..Default::default() }
            }
            SecondaryLocks::RolledBack => CheckSecondaryLocksResponse::default(),
        })
    }
}
