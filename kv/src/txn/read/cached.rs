//! Serves reads from the version cache, and fills it after misses. See `mvcc::version_cache`.

use std::sync::Arc;

use rutile_proto::ids::RegionId;
use rutile_proto::kvrpcpb::{Context, IsolationLevel};

use super::replica::ReadScope;
use crate::metrics;
use crate::mvcc::ReadOptions;
use crate::mvcc::version_cache::{CacheMiss, VersionCache};
use crate::raftstore::FlowCounter;
use crate::txn::error::Result;
use crate::txn::scheduler::Scheduler;

/// A leader read that tries the version cache first.
pub struct CachedRead {
    region_id: RegionId,
    /// The region's cache and read counter, if the cache may be used now.
    cache: Option<(Arc<VersionCache>, Arc<FlowCounter>)>,
    /// The key at which to fill the cache after a miss.
    fill_from: Option<Vec<u8>>,
}

impl CachedRead {
    /// Runs `read` against the cache. Returns `None` on a miss, in which case the engine must be read.
    pub fn try_read<T>(
        &mut self,
        from: &[u8],
        read: impl FnOnce(&VersionCache, &FlowCounter) -> std::result::Result<T, CacheMiss>,
    ) -> Option<T> {
        let result = match &self.cache {
            Some((cache, flow)) => read(cache, flow),
            None => Err(CacheMiss::Unknown(from.to_vec())),
        };
        if self.cache.is_some() {
            let counter =
                if result.is_ok() { &metrics::VERSION_CACHE_HITS } else { &metrics::VERSION_CACHE_MISSES };
            counter.inc();
        }
        match result {
            Ok(value) => return Some(value),
            Err(CacheMiss::Unknown(from)) => self.fill_from = Some(from),
            Err(CacheMiss::Other) => {}
        }
        None
    }
}

impl Scheduler {
    /// Starts a read that the cache may serve. Returns `None` if the read's options rule out the cache.
    ///
    /// # Errors
    ///
    /// Fails if an in-flight lock blocks the read or the read timestamp is rejected.
    pub async fn begin_cached_read(
        &self,
        ctx: &Context,
        options: &ReadOptions,
        scope: ReadScope<'_>,
    ) -> Result<Option<CachedRead>> {
        let is_cacheable = !ctx.stale_read
            && !ctx.replica_read
            && !options.skip_cache
            && options.isolation == IsolationLevel::Si
            && options.access_locks.is_empty();
        if !is_cacheable {
            return Ok(None);
        }
        let region_id = ctx.region_id();
        let Some(cache) = self.version_caches().get(region_id) else {
            return Ok(Some(CachedRead { region_id, cache: None, fill_from: None }));
        };
        self.begin_scoped_read(options, scope).await?;
        let flow = self.raft().check_cached_read(ctx, &*cache).inspect(|_| cache.observe_epoch(ctx));
        Ok(Some(CachedRead { region_id, cache: flow.map(|flow| (cache, flow)), fill_from: None }))
    }

    /// Fills the cache after a read that missed, so that nearby reads can hit.
    pub fn fill_cache(&self, ctx: &Context, read: Option<CachedRead>) {
        let Some(CachedRead { region_id, fill_from: Some(from), .. }) = read else { return };
        let caches = self.version_caches();
        let Some(cache) = caches.get(region_id).or_else(|| caches.create(region_id)) else { return };
        if !cache.should_fill() || !caches.has_capacity() {
            return;
        }
        if !self.raft().set_record_observer(region_id, Arc::clone(&cache) as _) {
            return;
        }
        let Some(fill) = cache.fill(from) else { return };
        if let Some(Ok(snapshot)) = self.raft().try_snapshot(ctx)
            && let Err(error) = fill.load(&snapshot)
        {
            tracing::warn!(%region_id, %error, "failed to fill the version cache");
        }
    }
}
