//! The `Export` command.

use futures::future::BoxFuture;
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{ExportRequest, ExportResponse};

use crate::error::{Error, Result};
use crate::mvcc::{self, ReadOptions};
use crate::read::encoded_bound;
use crate::read::replica::{ReadScope, read_snapshot};
use crate::scheduler::Scheduler;
use crate::scheduler::blocking::run_for;

/// Exports a range as a sorted file. As with any read, nothing can commit in the range at or below its
/// timestamp afterwards.
///
/// # Errors
///
/// Fails if the range is invalid, a key is locked or `since` is below the GC safe point, or on a region
/// error.
pub fn export<'a>(scheduler: &'a Scheduler, req: &'a ExportRequest) -> BoxFuture<'a, Result<ExportResponse>> {
    Box::pin(async move {
        if req.start_key >= req.end_key || req.since > req.version {
            return Err(Error::InvalidRequest(
                "the export's key range or timestamp range is invalid".to_owned(),
            ));
        }
        let ctx = req.context.clone().unwrap_or_default();
        let options = ReadOptions::from_context(&ctx, Timestamp(req.version));
        let snapshot =
            read_snapshot(scheduler, &ctx, &options, ReadScope::Range(&req.start_key, &req.end_key)).await?;
        scheduler.timestamps().check_safe_point(Timestamp(req.since))?;
        let lower = encoded_bound(&req.start_key);
        let mut upper = encoded_bound(&req.end_key);
        if !snapshot.contains(&lower) {
            return Err(key_not_in_region(&req.start_key, snapshot.region()).into());
        }
        if !snapshot.contains(&upper) {
            upper = snapshot.region().end_key.to_vec();
        }
        let req = req.clone();
        let work = move || mvcc::export::export(&snapshot, (&lower, &upper), &options, &req);
        Ok(run_for(&ctx, work).await??)
    })
}
