//! The `KvDeleteRange` command.

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::{Modify, WriteData};
use rutile_proto::kvrpcpb::{DeleteRangeRequest, DeleteRangeResponse};

use crate::error::Result;
use crate::read::encoded_bound;
use crate::scheduler::Scheduler;

/// Removes all versions and locks of a range within the region, without checking for conflicts.
///
/// # Errors
///
/// Fails on a region error.
pub fn delete_range<'a>(
    scheduler: &'a Scheduler,
    req: &'a DeleteRangeRequest,
) -> BoxFuture<'a, Result<DeleteRangeResponse>> {
    boxed(|| async move {
        if req.notify_only {
            return Ok(DeleteRangeResponse::default());
        }
        let ctx = req.context.clone().unwrap_or_default();
        let (region, _) = scheduler.raft().check(&ctx)?;
        let start = region.start_key.clone().max(Bytes::from(encoded_bound(&req.start_key)));
        let end = match (&region.end_key, Bytes::from(encoded_bound(&req.end_key))) {
            (bound, end) if end.is_empty() => bound.clone(),
            (bound, end) if bound.is_empty() => end,
            (bound, end) => end.min(bound.clone()),
        };
        if end.is_empty() || start < end {
            let remove = |cf| Modify::DeleteRange(cf, start.clone(), end.clone());
            let modifies = Cf::DATA.into_iter().map(remove).collect();
            scheduler.raft().write(&ctx, WriteData::new(modifies)).await?;
        }
        Ok(DeleteRangeResponse::default())
    })
}
