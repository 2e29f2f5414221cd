//! The `SampleRows` command.

use futures::future::BoxFuture;
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{SampleRowsRequest, SampleRowsResponse};

use crate::error::{Error, Result};
use crate::mvcc::sample::sample;
use crate::mvcc::{self, ReadOptions};
use crate::read::encoded_bound;
use crate::read::replica::{ReadScope, read_snapshot};
use crate::scheduler::Scheduler;
use crate::scheduler::blocking::run_for;

/// Samples the rows at the start of a range, and estimates their number.
///
/// # Errors
///
/// Fails if the range or a rate is invalid, a key is locked or the timestamp is below the GC safe point, or
/// on a region error.
pub fn sample_rows<'a>(
    scheduler: &'a Scheduler,
    req: &'a SampleRowsRequest,
) -> BoxFuture<'a, Result<SampleRowsResponse>> {
    Box::pin(async move {
        let is_rate = |rate: f64| rate.is_sign_positive() && rate <= 1.0;
        if req.start_key >= req.end_key || !is_rate(req.cell_rate) || !is_rate(req.row_rate) {
            return Err(Error::InvalidRequest("the sample's key range or rates are invalid".to_owned()));
        }
        let ctx = req.context.clone().unwrap_or_default();
        let options =
            ReadOptions { skip_cache: true, ..ReadOptions::from_context(&ctx, Timestamp(req.version)) };
        let snapshot =
            read_snapshot(scheduler, &ctx, &options, ReadScope::Range(&req.start_key, &req.end_key)).await?;
        scheduler.timestamps().check_safe_point(options.ts)?;
        if !snapshot.contains(&encoded_bound(&req.start_key)) {
            return Err(key_not_in_region(&req.start_key, snapshot.region()).into());
        }
        let mut keys = KeyRange::new(req.start_key.clone(), req.end_key.clone());
        if !snapshot.contains(&encoded_bound(&req.end_key)) {
            keys.end =
                codec::decode_bytes_exact(&snapshot.region().end_key).map_err(mvcc::Error::from)?.into();
        }
        let req = req.clone();
        let work = move || sample(&snapshot, &keys, &options, &req);
        Ok(run_for(&ctx, work).await??)
    })
}
