//! The `MvccGetByKey` command, which returns all records of one key for debugging.

use futures::future::BoxFuture;
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{
    MvccGetByKeyRequest, MvccGetByKeyResponse, MvccInfo, MvccLock, MvccValue, MvccWrite,
};

use crate::error::Result;
use crate::mvcc::key::Key;
use crate::mvcc::write::WriteType;
use crate::scheduler::Scheduler;

/// Returns the lock, write records (newest first) and long values of a key.
///
/// # Errors
///
/// Fails on a region or storage error.
pub fn mvcc_get_by_key<'a>(
    scheduler: &'a Scheduler,
    req: &'a MvccGetByKeyRequest,
) -> BoxFuture<'a, Result<MvccGetByKeyResponse>> {
    Box::pin(async move {
        let ctx = req.context.clone().unwrap_or_default();
        let key = Key::from_raw(&req.key);
        let mut reader = scheduler.unlatched_reader(&ctx).await?;
        if !reader.snapshot().contains(key.encoded()) {
            return Err(key_not_in_region(key.raw(), reader.snapshot().region()).into());
        }
        let mut info = MvccInfo::default();
        if let Some(found) = reader.locks(&key)?.into_iter().next() {
            let lock = found.lock;
            info.lock = Some(MvccLock {
                r#type: lock.lock_type.to_op() as i32,
                start_ts: lock.start_ts.0,
                primary: lock.primary,
                short_value: lock.short_value.unwrap_or_default(),
            });
        }
        let mut record = reader.seek_write(&key, Timestamp::MAX)?;
        while let Some((commit_ts, write)) = record {
            if write.write_type == WriteType::Put && write.short_value.is_none() {
                let value = reader.load_value(&key, &write)?.unwrap_or_default();
                info.values.push(MvccValue { start_ts: write.start_ts.0, value });
            }
            info.writes.push(MvccWrite {
                r#type: write.write_type.to_op() as i32,
                start_ts: write.start_ts.0,
                commit_ts: commit_ts.0,
                short_value: write.short_value.unwrap_or_default(),
            });
            record = reader.next_write(&key)?;
        }
        Ok(MvccGetByKeyResponse { info: Some(info), ..MvccGetByKeyResponse::default() })
    })
}
