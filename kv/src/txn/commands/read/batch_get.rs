//! The `KvBatchGet` command.

use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{BatchGetRequest, BatchGetResponse, KvPair};

use super::bytes_max;
use crate::mvcc::key::Key;
use crate::mvcc::point_getter::PointGetter;
use crate::mvcc::version_cache::{CacheMiss, VersionCache};
use crate::mvcc::{Error as MvccError, ReadOptions};
use crate::raftstore::FlowCounter;
use crate::txn::commands::keys;
use crate::txn::error::{Error, Result};
use crate::txn::read::replica::ReadScope;
use crate::txn::scheduler::{Scheduler, key_not_in_region};

/// Reads all keys from the version cache.
fn cached_pairs(
    cache: &VersionCache,
    flow: &FlowCounter,
    keys: &[Key],
    ts: Timestamp,
    req: &BatchGetRequest,
) -> std::result::Result<Vec<KvPair>, CacheMiss> {
    let mut pairs = Vec::with_capacity(keys.len());
    let mut bytes = 0;
    for key in keys {
        let Some(version) = cache.get(key.encoded(), ts)? else { continue };
        bytes += key.raw().len() + version.value.len();
        if bytes >= bytes_max(req.max_bytes) {
            return Err(CacheMiss::Other);
        }
        let commit_ts = if req.need_commit_ts { version.commit_ts.0 } else { 0 };
        pairs.push(KvPair { key: key.raw().clone(), value: version.value, commit_ts, error: None });
    }
    flow.add(keys.len() as u64, bytes as u64);
    Ok(pairs)
}

impl Scheduler {
    /// Reads several keys at one timestamp. Returns the keys that exist or are locked, in request order.
    ///
    /// # Errors
    ///
    /// Fails on a region or storage error, a rejected timestamp, or a blocking in-flight lock.
    pub async fn batch_get(&self, req: &BatchGetRequest) -> Result<BatchGetResponse> {
        let ctx = req.context.clone().unwrap_or_default();
        let options = ReadOptions::from_context(&ctx, Timestamp(req.version));
        let keys = keys(&req.keys);
        if ctx.report_locks {
            self.report_locks(&ctx, options.ts, &keys).await?;
        }
        let mut cached = self.begin_cached_read(&ctx, &options, ReadScope::Keys(&keys)).await?;
        if let (Some(cached_entry), [first, ..]) = (&mut cached, &keys[..])
            && let Some(pairs) = cached_entry
                .try_read(first.encoded(), |cache, flow| cached_pairs(cache, flow, &keys, options.ts, req))
        {
            self.check_safe_point(options.ts)?;
            return Ok(BatchGetResponse { pairs, ..BatchGetResponse::default() });
        }
        let snapshot = self.read_snapshot(&ctx, &options, ReadScope::Keys(&keys)).await?;
        self.check_safe_point(options.ts)?;
        let mut getter = PointGetter::new(&snapshot, &options);
        let mut pairs = Vec::with_capacity(keys.len());
        let (mut bytes, bytes_max) = (0, bytes_max(req.max_bytes));
        let mut unread = 0;
        for (i, key) in keys.iter().enumerate() {
            if bytes >= bytes_max {
                unread = keys.len() - i;
                break;
            }
            if !snapshot.contains(key.encoded()) {
                return Err(key_not_in_region(key.raw(), snapshot.region()).into());
            }
            match getter.get(key) {
                Ok(None) => {}
                Ok(Some(version)) => {
                    bytes += key.raw().len() + version.value.len();
                    pairs.push(KvPair {
                        key: key.raw().clone(),
                        value: version.value,
                        commit_ts: if req.need_commit_ts { version.commit_ts.0 } else { 0 },
                        error: None,
                    });
                }
                Err(e @ (MvccError::KeyIsLocked(_) | MvccError::RcCheckTs(_))) => {
                    let error = Some(Box::new(Error::from(e).split()?));
                    pairs.push(KvPair { key: key.raw().clone(), error, ..KvPair::default() });
                }
                Err(e) => return Err(e.into()),
            }
        }
        snapshot.count_read(keys.len() - unread, bytes);
        self.fill_cache(&ctx, cached);
        Ok(BatchGetResponse { pairs, left_off: unread as u32, ..BatchGetResponse::default() })
    }
}
