//! Disk monitor: keeps the store's [`DiskState`](crate::disk_state::DiskState) and its write throttle up to
//! date, and hands over the regions whose writes a full disk has refused.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_base::disk::DiskSpace;
use rutile_base::memory::{self, Pressure};
use rutile_kv_engine::{Engine, RaftLog};
use rutile_proto::ids::RegionId;
use tokio::task::JoinHandle;

use crate::admin::handover;
use crate::config::RaftConfig;
use crate::context::StoreContext;

const INTERVAL: Duration = Duration::from_millis(250);
/// The interval between checks while the usable space could be used up within a few `INTERVAL`s.
const LOW_SPACE_INTERVAL: Duration = Duration::from_millis(50);
const LOW_SPACE_BYTES: u64 = 2 << 30;
/// The least write pressure while the process is short of memory.
const LOW_MEMORY_WRITE_PRESSURE: f64 = 0.5;

/// Refreshes the state periodically.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let mut transfers = BTreeMap::new();
    loop {
        let start = Instant::now();
        tokio::time::sleep(if ctx.disk.usable_bytes() < LOW_SPACE_BYTES {
            LOW_SPACE_INTERVAL
        } else {
            INTERVAL
        })
        .await;
        refresh(&ctx, start.elapsed());
        let least = if memory::pressure() >= Pressure::Queue { LOW_MEMORY_WRITE_PRESSURE } else { 0.0 };
        ctx.throttle.set_pressure(ctx.engine.write_pressure().max(least));
        hand_over(&ctx, &mut transfers);
    }
}

/// Starts the requested leader transfers that are still needed. One that fails is requested again by the next
/// write.
fn hand_over(ctx: &Arc<StoreContext>, transfers: &mut BTreeMap<RegionId, JoinHandle<()>>) {
    transfers.retain(|_, transfer| !transfer.is_finished());
    let attempt = ctx.clock.now().as_secs() as usize;
    for region_id in ctx.disk.take_handover_requests() {
        if let Entry::Vacant(entry) = transfers.entry(region_id)
            && let Some(handle) = ctx.registry.get(region_id)
            && let Some((region, peer)) = handover::successor(ctx, &handle, attempt)
            && ctx.disk.region_level(ctx.store_id, &region, &handle.followers).0 < ctx.disk.level()
        {
            entry.insert(handover::spawn_transfer(Arc::clone(ctx), region, peer));
        }
    }
}

/// Returns the size of the disk, or `raft.disk-capacity` if that is smaller.
pub(super) fn capacity_bytes(ctx: &StoreContext) -> u64 {
    let total = DiskSpace::of(ctx.engine.dir()).map_or(0, |disk| disk.total_bytes);
    ctx.config.disk_capacity.map_or(total, |capacity| total.min(capacity.bytes()))
}

/// Returns the size of the store's files. The Raft log's own figure counts each of its files as full.
fn used_bytes(engine: &Engine, raft_log: &RaftLog) -> u64 {
    let files = std::fs::read_dir(raft_log.dir()).into_iter().flatten().flatten();
    let log_bytes: u64 = files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum();
    engine.used_size_bytes() + log_bytes
}

/// Returns the free space of the disk, or what is left of `raft.disk-capacity` if that is less.
fn free_bytes(config: &RaftConfig, engine: &Engine, raft_log: &RaftLog) -> Option<u64> {
    let free = DiskSpace::of(engine.dir()).ok()?.available_bytes;
    let Some(capacity) = config.disk_capacity else { return Some(free) };
    Some(free.min(capacity.bytes().saturating_sub(used_bytes(engine, raft_log))))
}

/// Returns the reserve of a store that is starting.
pub(crate) fn reserve_bytes(config: &RaftConfig, engine: &Engine, raft_log: &RaftLog) -> u64 {
    let free = free_bytes(config, engine, raft_log).unwrap_or(0);
    config.reserve_bytes(free.saturating_add(used_bytes(engine, raft_log)))
}

/// Refreshes the state, `elapsed` after the last time.
pub(crate) fn refresh(ctx: &StoreContext, elapsed: Duration) {
    let Some(free) = free_bytes(&ctx.config, &ctx.engine, &ctx.raft_log) else { return };
    let store_id = ctx.store_id;
    let had_space = ctx.disk.has_space(false);
    let was_slow = ctx.disk.is_slow();
    let available = free.saturating_sub(ctx.engine.memtable_bytes() + ctx.backlog.bytes() as u64);
    ctx.disk.refresh(available, elapsed);
    ctx.engine.limit_compactions(available);
    match (had_space, ctx.disk.has_space(false)) {
        (true, false) => tracing::error!(%store_id, free, "disk space is low: rejecting writes"),
        (false, true) => tracing::info!(%store_id, free, "disk space has recovered: accepting writes"),
        _ => {}
    }
    match (was_slow, ctx.disk.is_slow()) {
        (false, true) => tracing::warn!(%store_id, "the disk is slow: asking PD to move the leaders away"),
        (true, false) => tracing::info!(%store_id, "the disk is no longer slow"),
        _ => {}
    }
}
