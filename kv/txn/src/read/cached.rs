//! Serves reads from the version cache, and collects their misses. See `mvcc::version_cache`.

use std::sync::Arc;

use rutile_kv_raftstore::{FlowCounter, RegionSnapshot};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Context, IsolationLevel};

use super::replica::{ReadScope, try_order_read};
use crate::cache_fill::MissKind;
use crate::error::Result;
use crate::metrics;
use crate::mvcc::ReadOptions;
use crate::mvcc::key::Key;
use crate::mvcc::point_getter::VersionedValue;
use crate::mvcc::version_cache::{CacheMiss, CacheView, RowLoader};
use crate::scheduler::Scheduler;

/// Maximum number of keys around which one read has the cache filled.
const FILL_KEYS_MAX: usize = 256;

/// Maximum number of keys that one request adds to the cache itself.
const LOADED_ROWS_MAX: usize = 64;

/// A read that tries the version cache first.
pub struct CachedRead {
    /// The region's cache and read counter, if the cache may be used now.
    cache: Option<(CacheView, Arc<FlowCounter>)>,
    /// The encoded keys around which to fill the cache.
    missed: Vec<Vec<u8>>,
}

impl CachedRead {
    /// Runs `read` against the cache. Returns `None` on a miss, in which case the engine must be read.
    pub fn try_read<T>(
        &mut self,
        from: &[u8],
        read: impl FnOnce(&CacheView, &FlowCounter) -> std::result::Result<T, CacheMiss>,
    ) -> Option<T> {
        let result = match &self.cache {
            Some((cache, flow)) => read(cache, flow).inspect(|_| count(true)).inspect_err(|_| count(false)),
            None => Err(CacheMiss::Unknown(from.to_vec())),
        };
        self.hit(result)
    }

    /// Returns the version of each key, or `None` for a key that must be read from the engine.
    pub fn try_get_all(&mut self, keys: &[Key], ts: Timestamp) -> Vec<Option<Option<VersionedValue>>> {
        let Some((cache, flow)) = &self.cache else {
            keys.iter().for_each(|key| self.fill_around(key.encoded().to_vec()));
            return vec![None; keys.len()];
        };
        let versions = cache.get_all(keys, ts);
        let mut hits = 0;
        let mut bytes = 0;
        for (key, version) in keys.iter().zip(&versions) {
            if let Ok(version) = version {
                hits += 1;
                bytes += key.raw().len() + version.as_ref().map_or(0, |version| version.value.len());
            }
        }
        flow.add(hits as u64, bytes as u64);
        count(hits == keys.len());
        versions.into_iter().map(|version| self.hit(version)).collect()
    }

    /// Returns a loader for the missed keys of a point read. The snapshot must be taken afterwards.
    #[must_use]
    pub fn row_loader(&self) -> Option<RowLoader> {
        let (cache, _) =
            self.cache.as_ref().filter(|_| (1..=LOADED_ROWS_MAX).contains(&self.missed.len()))?;
        RowLoader::new(cache.clone())
    }

    /// Loads the missed `keys`. Returns the version of each, or `None` for a key that must still be read from
    /// the engine.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn load(
        &self,
        loader: &RowLoader,
        snapshot: &RegionSnapshot,
        keys: &[Key],
        ts: Timestamp,
    ) -> Result<Vec<Option<Option<VersionedValue>>>> {
        loader.load(snapshot, keys)?;
        let (cache, _) = self.cache.as_ref().expect("the loader belongs to this read's cache");
        Ok(cache.get_all(keys, ts).into_iter().map(std::result::Result::ok).collect())
    }

    /// Returns whether the read has met a key that is not cached.
    #[must_use]
    pub fn has_missed(&self) -> bool {
        !self.missed.is_empty()
    }

    /// Asks for an encoded key and its neighbors to be cached.
    pub fn fill_around(&mut self, key: Vec<u8>) {
        if self.missed.len() < FILL_KEYS_MAX {
            self.missed.push(key);
        }
    }

    fn hit<T>(&mut self, result: std::result::Result<T, CacheMiss>) -> Option<T> {
        match result {
            Ok(value) => return Some(value),
            Err(CacheMiss::Unknown(key)) => self.fill_around(key),
            Err(CacheMiss::Other) => {}
        }
        None
    }
}

fn count(is_hit: bool) {
    let counter = if is_hit { &metrics::VERSION_CACHE_HITS } else { &metrics::VERSION_CACHE_MISSES };
    counter.inc();
}

/// Starts a read that the cache may serve. Returns `None` if the read's options rule out the cache.
/// `has_waited` tells that the read has an [awaited snapshot](super), which has ordered it already.
///
/// # Errors
///
/// Fails with `MustWait`, or with a region error if the read index is of no use.
pub fn begin_cached_read(
    scheduler: &Scheduler,
    ctx: &Context,
    options: &ReadOptions,
    scope: ReadScope<'_>,
    has_waited: bool,
) -> Result<Option<CachedRead>> {
    let is_cacheable = !ctx.stale_read
        && (!ctx.replica_read || ctx.read_index.is_some())
        && !options.skip_cache
        && options.isolation == IsolationLevel::Si;
    if !is_cacheable {
        return Ok(None);
    }
    let Some(cache) = scheduler.version_caches().get(ctx.region_id()) else {
        return Ok(Some(CachedRead { cache: None, missed: Vec::new() }));
    };
    if !has_waited {
        try_order_read(scheduler, ctx, options, scope)?;
    }
    let flow = scheduler.raft().check_cached_read(ctx, &*cache);
    Ok(Some(CachedRead { cache: flow.map(|flow| (cache.view(ctx), flow)), missed: Vec::new() }))
}

/// Returns a loader for the keys of a lock request. The snapshot must be taken afterwards.
#[must_use]
pub fn row_loader(scheduler: &Scheduler, ctx: &Context, key_count: usize) -> Option<RowLoader> {
    let cache = scheduler.version_caches().get(ctx.region_id()).filter(|_| key_count <= LOADED_ROWS_MAX)?;
    scheduler.raft().check_cached_read(ctx, &*cache)?;
    RowLoader::new(cache.view(ctx))
}

/// Has the cache filled after a read that missed, so that nearby reads can hit.
pub fn fill_cache(scheduler: &Scheduler, ctx: &Context, read: Option<CachedRead>, kind: MissKind) {
    scheduler.cache_filler().on_misses(ctx, read.map(|read| read.missed).unwrap_or_default(), kind);
}
