//! The `KvScanLock` command.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{ScanLockRequest, ScanLockResponse};

use crate::actions::reader::FoundLock;
use crate::error::Result;
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, to_lock_info};
use crate::read::encoded_bound;
use crate::scheduler::Scheduler;

impl Scheduler {
    /// Returns the locks, of every type, of transactions that started at or before `max_version`.
    ///
    /// # Errors
    ///
    /// Fails on a region or storage error, a future timestamp, or a blocking in-flight lock.
    pub async fn scan_lock(&self, req: &ScanLockRequest) -> Result<ScanLockResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let max_ts = Timestamp(req.max_version);
        if req.all_regions {
            let unlocked_regions = Box::pin(self.unlocked_regions(max_ts)).await?;
            return Ok(ScanLockResponse { unlocked_regions, ..ScanLockResponse::default() });
        }
        let lower = encoded_bound(&req.start_key);
        let upper = encoded_bound(&req.end_key);
        self.begin_range_read(&lower, &upper, &ReadOptions::for_ts(max_ts)).await?;
        let reader = self.unlatched_reader(&ctx).await?;
        let found_locks = reader.find_locks(&lower, &upper, req.limit as usize, |l| l.start_ts <= max_ts)?;
        let same_key = |(a, _): &(Key, FoundLock), (b, _): &(Key, FoundLock)| a == b;
        let info = |key_locks: &[(Key, FoundLock)]| {
            let locks: Vec<Lock> = key_locks.iter().map(|(_, found)| found.lock.clone()).collect();
            to_lock_info(&locks, key_locks[0].0.raw())
        };
        let locks = found_locks.chunk_by(same_key).map(info).collect();
        Ok(ScanLockResponse { locks, ..ScanLockResponse::default() })
    }
}
