//! Serves reads from the version cache, and fills it after misses. See `mvcc::version_cache`.

use std::sync::Arc;

use rutile_proto::ids::RegionId;
use rutile_proto::kvrpcpb::{Context, IsolationLevel};

use super::replica::ReadScope;
use crate::metrics;
use crate::mvcc::ReadOptions;
use crate::mvcc::version_cache::{Miss, VersionCache};
use crate::raftstore::Flow;
use crate::txn::error::Result;
use crate::txn::scheduler::Scheduler;

/// A leader read that tries the version cache first.
pub struct KnownRead {
    region_id: RegionId,
    /// The region's cache and read counter, if the cache may be used now.
    known: Option<(Arc<VersionCache>, Arc<Flow>)>,
    /// The key at which to fill the cache after a miss.
    unknown: Option<Vec<u8>>,
}

impl KnownRead {
    /// Runs `read` against the cache. Returns `None` on a miss, in which case the engine must be read.
    pub fn try_read<T>(
        &mut self,
        from: &[u8],
        read: impl FnOnce(&VersionCache, &Flow) -> std::result::Result<T, Miss>,
    ) -> Option<T> {
        let found = match &self.known {
            Some((cache, flow)) => read(cache, flow),
            None => Err(Miss::Unknown(from.to_vec())),
        };
        if self.known.is_some() {
            let counter = if found.is_ok() { &metrics::KNOWN_READS } else { &metrics::UNKNOWN_READS };
            counter.inc();
        }
        match found {
            Ok(found) => return Some(found),
            Err(Miss::Unknown(from)) => self.unknown = Some(from),
            Err(Miss::Other) => {}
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
    pub async fn known_read(
        &self,
        ctx: &Context,
        options: &ReadOptions,
        scope: ReadScope<'_>,
    ) -> Result<Option<KnownRead>> {
        let is_plain = !ctx.stale_read
            && !ctx.replica_read
            && !options.skip_cache
            && options.isolation == IsolationLevel::Si
            && options.access_locks.is_empty();
        if !is_plain {
            return Ok(None);
        }
        let region_id = ctx.region_id();
        let Some(cache) = self.versions().get(region_id) else {
            return Ok(Some(KnownRead { region_id, known: None, unknown: None }));
        };
        self.begin(options, scope).await?;
        let flow = self.raft().serves_from(ctx, &*cache).inspect(|_| cache.enter(ctx));
        Ok(Some(KnownRead { region_id, known: flow.map(|flow| (cache, flow)), unknown: None }))
    }

    /// Fills the cache after a read that missed, so that nearby reads can hit.
    pub fn learn(&self, ctx: &Context, read: Option<KnownRead>) {
        let Some(KnownRead { region_id, unknown: Some(from), .. }) = read else { return };
        let versions = self.versions();
        let Some(cache) = versions.get(region_id).or_else(|| versions.begin(region_id)) else { return };
        if !cache.is_worth_it() || !versions.has_room() {
            return;
        }
        if !self.raft().watch_records(region_id, Arc::clone(&cache) as _) {
            return;
        }
        let Some(filling) = cache.fill(from) else { return };
        if let Some(Ok(snapshot)) = self.raft().try_snapshot(ctx)
            && let Err(error) = filling.read(&snapshot)
        {
            tracing::warn!(%region_id, %error, "failed to fill the version cache");
        }
    }
}
