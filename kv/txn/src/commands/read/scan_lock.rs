//! The `KvScanLock` command.

use futures::future::BoxFuture;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{ScanLockRequest, ScanLockResponse};

use crate::actions::reader::FoundLock;
use crate::error::Result;
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, to_lock_info};
use crate::read::{EncodedScope, begin_read, encoded_bound};
use crate::scheduler::Scheduler;

/// Returns the locks, of every type, of transactions that started at or before `max_version`.
///
/// # Errors
///
/// Fails on a region or storage error, a future timestamp, or a blocking in-flight lock.
pub fn scan_lock<'a>(
    scheduler: &'a Scheduler,
    req: &'a ScanLockRequest,
) -> BoxFuture<'a, Result<ScanLockResponse>> {
    Box::pin(async move {
        let ctx = req.context.clone().unwrap_or_default();
        let max_ts = Timestamp(req.max_version);
        if req.all_regions {
            let unlocked_regions = Box::pin(scheduler.resolver().unlocked_regions(max_ts)).await?;
            return Ok(ScanLockResponse { unlocked_regions, ..ScanLockResponse::default() });
        }
        let lower = encoded_bound(&req.start_key);
        let upper = encoded_bound(&req.end_key);
        begin_read(scheduler, EncodedScope::Range(&lower, &upper), &ReadOptions::for_ts(max_ts)).await?;
        let reader = scheduler.unlatched_reader(&ctx).await?;
        let found_locks = reader.find_locks(&lower, &upper, req.limit as usize, |l| l.start_ts <= max_ts)?;
        let same_key = |(a, _): &(Key, FoundLock), (b, _): &(Key, FoundLock)| a == b;
        let info = |key_locks: &[(Key, FoundLock)]| {
            let locks: Vec<Lock> = key_locks.iter().map(|(_, found)| found.lock.clone()).collect();
            to_lock_info(&locks, key_locks[0].0.raw())
        };
        let locks = found_locks.chunk_by(same_key).map(info).collect();
        Ok(ScanLockResponse { locks, ..ScanLockResponse::default() })
    })
}
