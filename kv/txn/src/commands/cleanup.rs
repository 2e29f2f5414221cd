//! The `KvCleanup` command.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{CleanupRequest, CleanupResponse};

use crate::actions;
use crate::error::{Error, Result};
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;

/// Rolls back one key if its lock has expired. Returns the commit timestamp if the transaction has
/// already committed.
///
/// # Errors
///
/// Fails with `KeyIsLocked` if the lock has not expired, or on a region error.
pub fn cleanup<'a>(
    scheduler: &'a Scheduler,
    req: &'a CleanupRequest,
) -> BoxFuture<'a, Result<CleanupResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        let current_ts = Timestamp(req.current_ts);
        scheduler.timestamps().observe_ts(start_ts).await?;
        let key = Key::from_raw(&req.key);
        let keys = std::slice::from_ref(&key);
        let result = scheduler.run(&ctx, keys, |txn, reader| {
            actions::rollback::cleanup(txn, reader, &key, start_ts, current_ts, true)
        });
        match result.await {
            Ok(()) => Ok(CleanupResponse::default()),
            Err(Error::Committed { commit_ts, .. }) => {
                Ok(CleanupResponse { commit_version: commit_ts.0, ..CleanupResponse::default() })
            }
            Err(e) => Err(e),
        }
    })
}
