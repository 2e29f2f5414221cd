//! RawKV commands on top of the replication layer.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_kv_raftstore::{Modify, RaftKv, RegionSnapshot, WriteData};
use rutile_proto::kvrpcpb::{self, Context, KvPair};
use rutile_proto::reserved::RAW_KEYS;

use super::encoding::{RawApi, RawValue};
use super::{Error, Result};
use crate::lock_manager::latch::{LatchGuard, Latches};
use crate::scheduler::detached::Detached;

/// Scans of more pairs than this run on a blocking thread.
const INLINE_SCAN_LIMIT: usize = 512;
/// Number of raw keys deleted per batch within the reserved ranges.
const DELETE_BATCH_KEYS: usize = 4096;

/// A clock that returns Unix seconds.
pub type UnixClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The RawKV interface of a store. Cheap to clone.
#[derive(Clone)]
pub struct RawStore {
    raft: Arc<dyn RaftKv>,
    latches: Latches,
    clock: UnixClock,
}

/// A storage range and its scan options.
#[derive(Clone)]
struct RangeScan {
    api: RawApi,
    cf: Cf,
    lower: Bytes,
    upper: Bytes,
    reverse: bool,
    key_only: bool,
    limit: usize,
    now_secs: u64,
    skip_cache: bool,
}

/// Returns whether a key is an encoded SQL key followed by a timestamp. The long values of such keys share
/// the `default` CF with API V1 raw keys.
fn is_sql_key(mut key: &[u8]) -> bool {
    RAW_KEYS.contains(key)
        && rutile_proto::codec::decode_bytes(&mut key).is_ok()
        && key.len() == size_of::<u64>()
}

/// Returns the bounds of a batch scan's ranges. A range without an end stops where the next range starts.
pub fn batch_scan_ranges(req: &kvrpcpb::RawBatchScanRequest) -> Vec<(Bytes, Bytes)> {
    let next_starts = req.ranges.iter().skip(1).map(|r| r.start_key.clone()).chain([Bytes::new()]);
    req.ranges
        .iter()
        .zip(next_starts)
        .map(|(r, next)| (r.start_key.clone(), if r.end_key.is_empty() { next } else { r.end_key.clone() }))
        .collect()
}

fn system_clock() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |d| d.as_secs())
}

impl RawStore {
    /// Creates a raw store on top of `raft`.
    #[must_use]
    pub fn new(raft: Arc<dyn RaftKv>) -> Self {
        RawStore { raft, latches: Latches::default(), clock: Arc::new(system_clock) }
    }

    /// Replaces the clock used for TTLs.
    #[must_use]
    pub fn with_clock(self, clock: UnixClock) -> Self {
        RawStore { clock, ..self }
    }

    async fn snapshot(&self, ctx: &Context) -> Result<RegionSnapshot> {
        match self.raft.try_snapshot(ctx) {
            Some(result) => Ok(result?),
            None => Ok(self.raft.snapshot(ctx).await?),
        }
    }

    fn read(&self, snapshot: &RegionSnapshot, api: RawApi, cf: Cf, key: &Bytes) -> Result<Option<RawValue>> {
        let stored_key = api.key(key)?;
        if !snapshot.contains(&stored_key) {
            return Err(key_not_in_region(key, snapshot.region()).into());
        }
        let Some(stored) = snapshot.get(cf, &stored_key)? else { return Ok(None) };
        let value = api.decode(stored)?;
        Ok(Some(value).filter(|v| !v.is_expired((self.clock)())))
    }

    /// Returns the value of a key.
    ///
    /// # Errors
    ///
    /// Fails on a region or engine error, or if the request is invalid for its API version.
    pub async fn get(&self, ctx: &Context, cf: &str, key: &Bytes) -> Result<Option<RawValue>> {
        let api = RawApi::from_context(ctx);
        let cf = api.cf(cf)?;
        let snapshot = self.snapshot(ctx).await?;
        let raw_value = self.read(&snapshot, api, cf, key)?;
        snapshot.count_read(1, key.len() + raw_value.as_ref().map_or(0, |found| found.value.len()));
        Ok(raw_value)
    }

    /// Returns the pairs that exist, in request order.
    ///
    /// # Errors
    ///
    /// Fails on a region or engine error, or if the request is invalid for its API version.
    pub async fn batch_get(&self, ctx: &Context, cf: &str, keys: &[Bytes]) -> Result<Vec<KvPair>> {
        let api = RawApi::from_context(ctx);
        let cf = api.cf(cf)?;
        let snapshot = self.snapshot(ctx).await?;
        let mut pairs = Vec::with_capacity(keys.len());
        for key in keys {
            if let Some(raw_value) = self.read(&snapshot, api, cf, key)? {
                pairs.push(KvPair { key: key.clone(), value: raw_value.value, ..KvPair::default() });
            }
        }
        snapshot.count_read(keys.len(), pairs.iter().map(|pair| pair.key.len() + pair.value.len()).sum());
        Ok(pairs)
    }

    /// Writes pairs with their TTLs in seconds (0 means none). With `atomic`, the write is serialized with
    /// compare-and-swap operations.
    ///
    /// # Errors
    ///
    /// Fails on a region error, or if the request is invalid for its API version.
    pub async fn put(
        &self,
        ctx: &Context,
        cf: &str,
        pairs: impl IntoIterator<Item = (Bytes, Bytes, u64)>,
        atomic: bool,
    ) -> Result<()> {
        let api = RawApi::from_context(ctx);
        let cf = api.cf(cf)?;
        let now = (self.clock)();
        let mut modifies = Vec::new();
        for (key, value, ttl) in pairs {
            modifies.push(Modify::Put(cf, api.key(&key)?, api.encode(&value, ttl, now)?));
        }
        self.write(ctx, modifies, atomic).await
    }

    /// Deletes keys. With `atomic`, the write is serialized with compare-and-swap operations.
    ///
    /// # Errors
    ///
    /// Fails on a region error, or if the request is invalid for its API version.
    pub async fn delete(&self, ctx: &Context, cf: &str, keys: &[Bytes], atomic: bool) -> Result<()> {
        let api = RawApi::from_context(ctx);
        let cf = api.cf(cf)?;
        let mut modifies = Vec::with_capacity(keys.len());
        for key in keys {
            modifies.push(Modify::Delete(cf, api.key(key)?));
        }
        self.write(ctx, modifies, atomic).await
    }

    async fn write(&self, ctx: &Context, modifies: Vec<Modify>, atomic: bool) -> Result<()> {
        let (region, _) = self.raft.check(ctx)?;
        for modify in &modifies {
            let (Modify::Put(_, key, _) | Modify::Delete(_, key)) = modify else { continue };
            if !rutile_proto::key::in_range(key, &region.start_key, &region.end_key) {
                let user_key = RawApi::from_context(ctx).user_key(key)?;
                return Err(key_not_in_region(&user_key, &region).into());
            }
        }
        if !atomic {
            return Ok(self.raft.write(ctx, WriteData::new(modifies)).await?);
        }
        let keys = modifies.iter().filter_map(|m| match m {
            Modify::Put(_, key, _) | Modify::Delete(_, key) => Some(&key[..]),
            Modify::DeleteRange(..) | Modify::DeleteVersions(_) => None,
        });
        let latches = self.latches.acquire(keys).await;
        self.write_latched(ctx.clone(), modifies, latches).await
    }

    /// Holds the latches until the write is applied, even if the caller is cancelled.
    async fn write_latched(&self, ctx: Context, modifies: Vec<Modify>, latches: LatchGuard) -> Result<()> {
        let raft = self.raft.clone();
        let write = Detached::new(async move {
            let result = raft.write(&ctx, WriteData::new(modifies)).await;
            drop(latches);
            result
        });
        Ok(write.await?)
    }

    /// Deletes the keys of `[start, end)` that lie in the region.
    ///
    /// # Errors
    ///
    /// Fails on a region or engine error, or if the column family is invalid.
    pub async fn delete_range(&self, ctx: &Context, cf: &str, start: &[u8], end: &[u8]) -> Result<()> {
        let api = RawApi::from_context(ctx);
        let cf = api.cf(cf)?;
        let (region, _) = self.raft.check(ctx)?;
        let (lower, upper) = api.range(start, end)?;
        let mut lower = lower.max(region.start_key.clone());
        let upper = match (upper.is_empty(), region.end_key.is_empty()) {
            (true, _) => region.end_key.clone(),
            (false, true) => upper,
            (false, false) => upper.min(region.end_key.clone()),
        };
        let clamp =
            |bound: &Bytes| if upper.is_empty() || *bound < upper { bound.clone() } else { upper.clone() };
        let mut modifies = Vec::new();
        for (start, end) in RAW_KEYS.ranges() {
            let start = clamp(start).max(lower.clone());
            let end = clamp(end);
            if cf == Cf::Default && start < end {
                modifies
                    .extend((lower < start).then(|| Modify::DeleteRange(cf, lower.clone(), start.clone())));
                self.delete_each(ctx, start, end.clone()).await?;
                lower = end;
            }
        }
        modifies.extend((upper.is_empty() || lower < upper).then(|| Modify::DeleteRange(cf, lower, upper)));
        if modifies.is_empty() {
            return Ok(());
        }
        Ok(self.raft.write(ctx, WriteData::new(modifies)).await?)
    }

    /// Scans a range and deletes the raw keys in it one by one.
    async fn delete_each(&self, ctx: &Context, mut start: Bytes, end: Bytes) -> Result<()> {
        // Scan as API V1, so that expired keys are included.
        let ctx = Context { api_version: kvrpcpb::ApiVersion::V1.into(), ..ctx.clone() };
        loop {
            let pairs =
                self.scan_ranges(&ctx, "", &[(start, end.clone())], (false, true), DELETE_BATCH_KEYS).await?;
            let keys: Vec<Bytes> = pairs.into_iter().map(|pair| pair.key).collect();
            let Some(last) = keys.last() else { return Ok(()) };
            start = [last, &[0][..]].concat().into();
            self.delete(&ctx, "", &keys, false).await?;
        }
    }

    /// Scans `[start, end)` forward, or `[end, start)` in reverse from the largest key.
    ///
    /// # Errors
    ///
    /// Fails on a region or engine error, or if the request or a stored pair is invalid for the API version.
    pub async fn scan(&self, req: &kvrpcpb::RawScanRequest) -> Result<Vec<KvPair>> {
        let ctx = req.context.clone().unwrap_or_default();
        let ranges = [(req.start_key.clone(), req.end_key.clone())];
        let flags = (req.reverse, req.key_only);
        self.scan_ranges(&ctx, &req.cf, &ranges, flags, req.limit as usize).await
    }

    /// Returns up to `each_limit` pairs from each range in turn.
    ///
    /// # Errors
    ///
    /// Fails on a region or engine error, or if the request or a stored pair is invalid for the API version.
    pub async fn batch_scan(&self, req: &kvrpcpb::RawBatchScanRequest) -> Result<Vec<KvPair>> {
        let ctx = req.context.clone().unwrap_or_default();
        let ranges = batch_scan_ranges(req);
        let flags = (req.reverse, req.key_only);
        self.scan_ranges(&ctx, &req.cf, &ranges, flags, req.each_limit as usize).await
    }

    async fn scan_ranges(
        &self,
        ctx: &Context,
        cf: &str,
        ranges: &[(Bytes, Bytes)],
        (reverse, key_only): (bool, bool),
        limit: usize,
    ) -> Result<Vec<KvPair>> {
        let api = RawApi::from_context(ctx);
        let cf = api.cf(cf)?;
        let snapshot = self.snapshot(ctx).await?;
        let mut scans = Vec::with_capacity(ranges.len());
        for (start, end) in ranges {
            let (lower, upper) = if reverse { api.range(end, start)? } else { api.range(start, end)? };
            scans.push(RangeScan {
                api,
                cf,
                lower,
                upper,
                reverse,
                key_only,
                limit,
                now_secs: (self.clock)(),
                skip_cache: ctx.not_fill_cache,
            });
        }
        let work = move || {
            let mut pairs = Vec::new();
            let mut bytes = 0;
            for scan in &scans {
                scan.run(&snapshot, |key, value| {
                    bytes += key.len() + value.len();
                    pairs.push(KvPair { key, value, ..KvPair::default() });
                })?;
            }
            snapshot.count_read(pairs.len(), bytes);
            Ok(pairs)
        };
        if limit.saturating_mul(ranges.len()) <= INLINE_SCAN_LIMIT {
            work()
        } else {
            run_blocking(work).await
        }
    }

    /// Returns the XOR of the CRC64 of every pair in the ranges, the number of pairs and their total size.
    ///
    /// # Errors
    ///
    /// Fails on a region or engine error, or if a stored pair is invalid for the API version.
    pub async fn checksum(&self, req: &kvrpcpb::RawChecksumRequest) -> Result<(u64, u64, u64)> {
        let ctx = req.context.clone().unwrap_or_default();
        let api = RawApi::from_context(&ctx);
        let snapshot = self.snapshot(&ctx).await?;
        let mut scans = Vec::with_capacity(req.ranges.len());
        for range in &req.ranges {
            let (lower, upper) = api.range(&range.start_key, &range.end_key)?;
            scans.push(RangeScan {
                api,
                cf: Cf::Default,
                lower,
                upper,
                reverse: false,
                key_only: false,
                limit: usize::MAX,
                now_secs: (self.clock)(),
                skip_cache: true,
            });
        }
        run_blocking(move || {
            let mut checksum = 0;
            let mut kvs = 0;
            let mut bytes = 0;
            for scan in &scans {
                scan.run(&snapshot, |key, value| {
                    let mut digest = crc64fast::Digest::new();
                    digest.write(&key);
                    digest.write(&value);
                    checksum ^= digest.sum64();
                    kvs += 1;
                    bytes += (key.len() + value.len()) as u64;
                })?;
            }
            Ok((checksum, kvs, bytes))
        })
        .await
    }

    /// Replaces the value if it matches the expected one. Returns whether it did, and the previous value.
    ///
    /// # Errors
    ///
    /// Fails on a region or engine error, or if the request is invalid for its API version.
    pub async fn compare_and_swap(&self, req: &kvrpcpb::RawCasRequest) -> Result<(bool, Option<Bytes>)> {
        let ctx = req.context.clone().unwrap_or_default();
        let api = RawApi::from_context(&ctx);
        let cf = api.cf(&req.cf)?;
        let stored_key = api.key(&req.key)?;
        let now = (self.clock)();
        let modify = if req.delete {
            Modify::Delete(cf, stored_key.clone())
        } else {
            Modify::Put(cf, stored_key.clone(), api.encode(&req.value, req.ttl, now)?)
        };
        let latches = self.latches.acquire([&stored_key[..]].into_iter()).await;
        let snapshot = self.snapshot(&ctx).await?;
        let previous = self.read(&snapshot, api, cf, &req.key)?.map(|v| v.value);
        let expected = if req.previous_not_exist { None } else { Some(&req.previous_value) };
        if previous.as_ref() != expected {
            return Ok((false, previous));
        }
        let term = snapshot.term();
        drop(snapshot);
        self.write_latched(Context { term, ..ctx }, vec![modify], latches).await?;
        Ok((true, previous))
    }

    /// Returns the current time in Unix seconds.
    #[must_use]
    pub fn now_secs(&self) -> u64 {
        (self.clock)()
    }
}

impl RangeScan {
    fn run(&self, snapshot: &RegionSnapshot, mut visitor: impl FnMut(Bytes, Bytes)) -> Result<()> {
        let options = IterOptions {
            lower: self.lower.to_vec(),
            upper: self.upper.to_vec(),
            prefix_seek: false,
            skip_cache: self.skip_cache,
        };
        if self.limit == 0 {
            return Ok(());
        }
        let mut cursor = snapshot.iter(self.cf, options);
        let mut valid = if self.reverse { cursor.seek_to_last()? } else { cursor.seek_to_first()? };
        let mut count = 0;
        while valid && count < self.limit {
            if !(self.cf == Cf::Default && is_sql_key(cursor.key()))
                && let value = self.api.decode(Bytes::copy_from_slice(cursor.value()))?
                && !value.is_expired(self.now_secs)
            {
                let key = self.api.user_key(cursor.key())?;
                visitor(key, if self.key_only { Bytes::new() } else { value.value });
                count += 1;
            }
            valid = if self.reverse { cursor.prev()? } else { cursor.next()? };
        }
        Ok(())
    }
}

async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(|e| Error::InvalidRequest(format!("scan stopped: {e}")))?
}
