//! The `KvBatchRollback` command.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{BatchRollbackRequest, BatchRollbackResponse};

use super::keys;
use crate::actions::rollback::cleanup;
use crate::error::Result;
use crate::scheduler::Scheduler;

/// Rolls back keys of a transaction, regardless of their lock TTL.
///
/// # Errors
///
/// Fails with `Committed` if the transaction has committed, or on a region error.
pub fn batch_rollback<'a>(
    scheduler: &'a Scheduler,
    req: &'a BatchRollbackRequest,
) -> BoxFuture<'a, Result<BatchRollbackResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        // No later 1PC or async commit may use the rollback record's timestamp.
        scheduler.timestamps().observe_ts(start_ts).await?;
        let keys = keys(&req.keys);
        scheduler
            .run(&ctx, &keys, |txn, reader| {
                keys.iter().try_for_each(|key| cleanup(txn, reader, key, start_ts, Timestamp::ZERO, false))
            })
            .await?;
        Ok(BatchRollbackResponse::default())
    })
}
