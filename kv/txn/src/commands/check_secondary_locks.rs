//! The `KvCheckSecondaryLocks` command.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{CheckSecondaryLocksRequest, CheckSecondaryLocksResponse};

use super::keys;
use crate::actions;
use crate::actions::check_secondary_locks::SecondaryLocks;
use crate::error::Result;
use crate::scheduler::Scheduler;

/// Checks whether an async-commit transaction prewrote these keys.
///
/// # Errors
///
/// Fails on a region or storage error, or if the timestamp is in the future.
pub fn check_secondary_locks<'a>(
    scheduler: &'a Scheduler,
    req: &'a CheckSecondaryLocksRequest,
) -> BoxFuture<'a, Result<CheckSecondaryLocksResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        scheduler.timestamps().observe_ts(start_ts).await?;
        let keys = keys(&req.keys);
        let status = scheduler
            .run(&ctx, &keys, |txn, reader| {
                actions::check_secondary_locks::check_secondary_locks(txn, reader, &keys, start_ts)
            })
            .await?;
        Ok(match status {
            SecondaryLocks::Locked(locks) => CheckSecondaryLocksResponse { locks, ..Default::default() },
            SecondaryLocks::Committed(ts) => {
                CheckSecondaryLocksResponse { commit_ts: ts.0, ..Default::default() }
            }
            SecondaryLocks::RolledBack => CheckSecondaryLocksResponse::default(),
        })
    })
}
