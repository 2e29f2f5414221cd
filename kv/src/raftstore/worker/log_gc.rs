//! Raft log GC: truncates logs whose effects are flushed to SST files, and purges old raft-engine files.
//!
//! Invariant: a log is never truncated beyond its region's flushed applied index. RocksDB runs without a
//! write-ahead log, so a crash loses the memtables, and their contents are replayed from the Raft log.

use std::sync::Arc;

use ahash::AHashMap;
use prost::Message as _;
use rutile_proto::ids::RegionId;
use rutile_proto::raft_serverpb::RaftApplyState;

use super::ingest_gc;
use crate::engine::{Cf, Error, Result};
use crate::raftstore::context::StoreContext;
use crate::raftstore::keys;
use crate::raftstore::messages::StoreMsg;

/// Runs log GC periodically.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let mut ticks = tokio::time::interval(ctx.config.log_gc_interval.0);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut truncated_at = AHashMap::new();
    loop {
        ticks.tick().await;
        let ctx = Arc::clone(&ctx);
        let work = tokio::task::spawn_blocking(move || {
            let result = collect(&ctx, &mut truncated_at);
            if let Err(error) = result {
                ctx.engine.fail(error);
            }
            truncated_at
        });
        match work.await {
            Ok(updated) => truncated_at = updated,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        }
    }
}

fn collect(ctx: &StoreContext, truncated_at: &mut AHashMap<RegionId, u64>) -> Result<()> {
    ctx.ingested.remove_flushed(ctx)?;
    ingest_gc::remove_unused(ctx, false)?;
    let keep = ctx.config.log_gc_keep;
    for handle in ctx.registry.all() {
        let last = truncated_at.entry(handle.region_id).or_default();
        if handle.applied_index() < *last + 2 * keep.max(1) {
            continue;
        }
        let flushed = flushed_index(ctx, handle.region_id)?;
        if flushed >= *last + 2 * keep.max(1) {
            *last = flushed - keep;
            truncate(ctx, handle.region_id, flushed - keep, false);
        }
    }
    let blocking_regions = ctx.raft_log.purge()?;
    if !blocking_regions.is_empty() {
        // Their oldest entries are unflushed, or are retained for followers that lag too far behind.
        ctx.engine.flush()?;
        for region_id in blocking_regions {
            truncate(ctx, region_id, flushed_index(ctx, region_id)?, true);
        }
    }
    Ok(())
}

/// Truncates every log to `keep` entries below its flushed index. With `force`, does so even if a follower
/// still needs the entries.
pub(crate) fn truncate_all(ctx: &StoreContext, keep: u64, force: bool) {
    for handle in ctx.registry.all() {
        match flushed_index(ctx, handle.region_id) {
            Ok(flushed) => truncate(ctx, handle.region_id, flushed.saturating_sub(keep), force),
            Err(error) => ctx.engine.fail(error),
        }
    }
}

fn truncate(ctx: &StoreContext, region_id: RegionId, index: u64, force: bool) {
    let _ = ctx.store_sender(region_id).send(StoreMsg::Truncate { region_id, index, force });
}

/// Returns the applied index that would survive a crash now.
pub(in crate::raftstore) fn flushed_index(ctx: &StoreContext, region_id: RegionId) -> Result<u64> {
    let Some(state) = ctx.engine.get_flushed(Cf::Raft, &keys::apply_state(region_id))? else { return Ok(0) };
    let state = RaftApplyState::decode(state).map_err(|_| {
        Error::Corruption(format!(
            "{}: the apply state of region {region_id} cannot be decoded",
            ctx.engine.dir().display()
        ))
    })?;
    Ok(state.applied_index)
}
