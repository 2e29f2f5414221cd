//! Raft log GC: truncates logs whose effects are flushed to SST files, and purges old raft-engine files.
//!
//! Every replica retains the entries after the *replicated index*, which all members are known to have, so
//! that a member that was absent can catch up without a snapshot, whichever replica leads by then. While any
//! entry is retained, the store purges no files, until the log reaches its limit. The regions with the oldest
//! entries then give them up.
//!
//! Invariant: a log is never truncated beyond its region's flushed applied index. RocksDB runs without a
//! write-ahead log, so a crash loses the memtables, and their contents are replayed from the Raft log. The
//! replicated index can only lower a truncation, so a wrong one costs space or a snapshot.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ahash::AHashMap;
use prost::Message as _;
use rutile_base::memory;
use rutile_base::units::ByteSize;
use rutile_kv_engine::{Cf, Error, Result};
use rutile_proto::ids::RegionId;
use rutile_proto::raft_serverpb::RaftApplyState;

use super::{disk, ingest_gc};
use crate::context::StoreContext;
use crate::keys;
use crate::messages::StoreMsg;
use crate::registry::RegionHandle;

/// Upper bound of the log's default limit, because a store reads the whole log when it starts.
const DEFAULT_SIZE_BYTES_MAX: u64 = 16 << 30;
/// Memory that the process must have for each entry. raft-engine's index then takes at most a twentieth of
/// it.
const MEMORY_BYTES_PER_ENTRY: u64 = 2048;

/// Runs log GC periodically.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let mut ticks = tokio::time::interval(ctx.config.log_gc_interval.0);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    ticks.tick().await;
    let mut collector = Collector::default();
    loop {
        ticks.tick().await;
        let ctx = Arc::clone(&ctx);
        let work = tokio::task::spawn_blocking(move || {
            if let Err(error) = collector.collect(&ctx) {
                ctx.engine.fail(error);
            }
            collector
        });
        match work.await {
            Ok(updated) => collector = updated,
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        }
    }
}

/// The state that log GC keeps between its rounds.
#[derive(Default)]
struct Collector {
    truncated_at: AHashMap<RegionId, u64>,
    /// Whether the last round found an oversized log on a full disk.
    was_crowding: bool,
}

impl Collector {
    fn collect(&mut self, ctx: &StoreContext) -> Result<()> {
        ctx.ingested.remove_flushed(ctx)?;
        ingest_gc::remove_unused(ctx, false)?;
        let is_crowding = !ctx.disk.has_space(false) && ctx.raft_log.is_oversized();
        let was_crowding = std::mem::replace(&mut self.was_crowding, is_crowding);
        if is_crowding && !was_crowding {
            // A purge copies some of the entries that remain, for which there may be no room, so it waits for
            // the next round. A region needs one entry to be merged.
            truncate_all(ctx, 1);
            return Ok(());
        }
        let is_retaining = self.truncate_unneeded(ctx)?;
        // raft-engine would copy the retained entries to other files.
        if is_retaining && !is_at_limit(ctx)? {
            return Ok(());
        }
        purge(ctx, is_retaining)
    }

    /// Truncates the entries that are flushed and that no member needs. Returns whether any member needs a
    /// flushed entry.
    fn truncate_unneeded(&mut self, ctx: &StoreContext) -> Result<bool> {
        let keep = ctx.config.log_gc_keep;
        let mut is_retaining = false;
        for handle in ctx.registry.all() {
            let applied = handle.applied_index();
            let unneeded = unneeded_index(ctx, &handle);
            let last = self.truncated_at.entry(handle.region_id).or_default();
            if unneeded >= applied && applied < *last + 2 * keep.max(1) {
                continue;
            }
            let flushed = flushed_index(ctx, handle.region_id)?;
            is_retaining |= unneeded < flushed;
            let index = flushed.saturating_sub(keep).min(unneeded);
            if index >= *last + keep.max(1) {
                *last = index;
                truncate(ctx, handle.region_id, index);
            }
        }
        Ok(is_retaining)
    }
}

/// Removes obsolete files, and truncates the logs that keep the oldest files in use. With `force`, does so
/// even if a member needs the entries.
fn purge(ctx: &StoreContext, force: bool) -> Result<()> {
    let blocking_regions = ctx.raft_log.purge()?;
    if blocking_regions.is_empty() {
        return Ok(());
    }
    ctx.engine.flush()?;
    let mut regions = 0_usize;
    for region_id in blocking_regions {
        let flushed = flushed_index(ctx, region_id)?;
        let unneeded = ctx.registry.get(region_id).map_or(u64::MAX, |handle| unneeded_index(ctx, &handle));
        regions += usize::from(force && unneeded < flushed);
        truncate(ctx, region_id, if force { flushed } else { flushed.min(unneeded) });
    }
    if regions > 0 {
        tracing::info!(store_id = %ctx.store_id, regions, "the Raft log is at its limit: lagging replicas need snapshots");
    }
    Ok(())
}

/// Returns the index up to which a replica need not retain entries for other members.
fn unneeded_index(ctx: &StoreContext, handle: &RegionHandle) -> u64 {
    // A region hibernates only when all members have the whole log.
    if handle.hibernating.load(Ordering::Acquire) || handle.delegate().region.peers.len() == 1 {
        return u64::MAX;
    }
    let too_old = ctx.config.log_gc_lag_max.map_or(0, |lag| handle.applied_index().saturating_sub(lag));
    handle.replicated_index().max(too_old)
}

/// Returns whether the log takes more disk space or memory than it may.
fn is_at_limit(ctx: &StoreContext) -> Result<bool> {
    let configured = ctx.config.log_size_max.map(ByteSize::bytes);
    let used = ctx.raft_log.used_size_bytes();
    Ok(used > size_limit(configured, disk::capacity_bytes(ctx), ctx.disk.usable_bytes(), used)
        || ctx.raft_log.entry_count()? > memory::limit_bytes() as u64 / MEMORY_BYTES_PER_ENTRY)
}

/// Returns the size up to which a log of `used` bytes may grow, on a disk that has `usable` bytes above its
/// reserve. That is at most a quarter of the space that data could use, so the log shrinks as the disk fills.
fn size_limit(configured: Option<u64>, capacity: u64, usable: u64, used: u64) -> u64 {
    configured.unwrap_or((capacity / 10).min(DEFAULT_SIZE_BYTES_MAX)).min(usable.saturating_add(used) / 4)
}

/// Truncates every log to `keep` entries below its flushed index, even if a member needs the entries.
pub fn truncate_all(ctx: &StoreContext, keep: u64) {
    for handle in ctx.registry.all() {
        match flushed_index(ctx, handle.region_id) {
            Ok(flushed) => truncate(ctx, handle.region_id, flushed.saturating_sub(keep)),
            Err(error) => ctx.engine.fail(error),
        }
    }
}

fn truncate(ctx: &StoreContext, region_id: RegionId, index: u64) {
    let _ = ctx.store_sender(region_id).send(StoreMsg::Truncate { region_id, index });
}

/// Returns the applied index that would survive a crash now.
pub(crate) fn flushed_index(ctx: &StoreContext, region_id: RegionId) -> Result<u64> {
    let Some(state) = ctx.engine.get_flushed(Cf::Raft, &keys::apply_state(region_id))? else { return Ok(0) };
    let state = RaftApplyState::decode(state).map_err(|_| {
        Error::Corruption(format!(
            "{}: the apply state of region {region_id} cannot be decoded",
            ctx.engine.dir().display()
        ))
    })?;
    Ok(state.applied_index)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_follows_the_disk_and_its_free_space() {
        let limit_gib = |configured: Option<u64>, capacity: u64, usable: u64, used: u64| {
            size_limit(configured.map(|gib| gib << 30), capacity << 30, usable << 30, used << 30) >> 30
        };
        assert_eq!(limit_gib(None, 100, 80, 0), 10);
        assert_eq!(limit_gib(None, 4000, 3000, 0), 16);
        assert_eq!(limit_gib(Some(50), 4000, 3000, 0), 50);
        assert_eq!(limit_gib(None, 100, 12, 8), 5);
        assert_eq!(limit_gib(Some(50), 100, 0, 8), 2, "a full disk");
    }
}
