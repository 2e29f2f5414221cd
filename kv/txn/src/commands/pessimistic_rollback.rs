//! The `KVPessimisticRollback` command.

use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Context, PessimisticRollbackRequest, PessimisticRollbackResponse};

use super::keys;
use crate::actions;
use crate::error::Result;
use crate::mvcc::key::Key;
use crate::scheduler::Scheduler;

/// Releases the transaction's pessimistic locks on `keys`, or all of them in the region if no keys are
/// given.
///
/// # Errors
///
/// Fails on a region or storage error.
pub fn pessimistic_rollback<'a>(
    scheduler: &'a Scheduler,
    req: &'a PessimisticRollbackRequest,
) -> BoxFuture<'a, Result<PessimisticRollbackResponse>> {
    pessimistic_rollback_where(scheduler, req, |_| true)
}

/// Like `pessimistic_rollback`, but a request for the whole region covers only the keys that pass `filter`.
pub fn pessimistic_rollback_where<'a>(
    scheduler: &'a Scheduler,
    req: &'a PessimisticRollbackRequest,
    filter: fn(&[u8]) -> bool,
) -> BoxFuture<'a, Result<PessimisticRollbackResponse>> {
    boxed(|| async move {
        let ctx = req.context.clone().unwrap_or_default();
        let start_ts = Timestamp(req.start_version);
        let for_update_ts = Timestamp(req.for_update_ts);
        if !req.keys.is_empty() {
            roll_back_pessimistic_keys(scheduler, &ctx, keys(&req.keys), start_ts, for_update_ts).await?;
            return Ok(PessimisticRollbackResponse::default());
        }
        let mut rest = Some(Vec::new());
        while let Some(start) = rest {
            let reader = scheduler.unlatched_reader(&ctx).await?;
            let page = reader.lock_page(&start, |lock| lock.is_pessimistic() && lock.start_ts == start_ts)?;
            drop(reader);
            let keys: Vec<Key> =
                page.locks.into_iter().map(|(key, _)| key).filter(|key| filter(key.raw())).collect();
            roll_back_pessimistic_keys(scheduler, &ctx, keys, start_ts, for_update_ts).await?;
            rest = page.rest;
        }
        Ok(PessimisticRollbackResponse::default())
    })
}

async fn roll_back_pessimistic_keys(
    scheduler: &Scheduler,
    ctx: &Context,
    keys: Vec<Key>,
    start_ts: Timestamp,
    for_update_ts: Timestamp,
) -> Result<()> {
    scheduler
        .run(ctx, &keys, |txn, reader| {
            keys.iter().try_for_each(|key| {
                actions::pessimistic_rollback::pessimistic_rollback(txn, reader, key, start_ts, for_update_ts)
            })
        })
        .await
}
