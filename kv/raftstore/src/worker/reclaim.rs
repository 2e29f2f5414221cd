//! Frees the space of deleted data while the disk is full, with
//! [`Engine::reclaim`](rutile_kv_engine::Engine::reclaim). It does nothing while the reserve is free.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_base::disk::DiskSpace;
use rutile_kv_engine::DataRange;

use crate::context::StoreContext;
use crate::registry::data_range;

/// Interval between checks for work.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a compaction, in which automatic compactions can start.
const BUSY_INTERVAL: Duration = Duration::from_millis(100);
/// Pause after a compaction that ran out of space.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a compacted range is skipped, so that a range with constant small deletions does not delay
/// the other ranges.
const COOLDOWN: Duration = Duration::from_secs(5);
/// Time for which the disk must be full before all regions are compacted, once. That covers deletions from
/// before the process started, and the versions that only the compaction filter drops.
const ALL_REGIONS_AFTER: Duration = Duration::from_secs(60);
/// Free space that a compaction always leaves. RocksDB allocates 18 MB at once for each output file of a
/// small store.
const FLOOR_BYTES_MIN: u64 = 32 << 20;

/// Chooses the ranges to compact.
#[derive(Default)]
struct Candidates {
    /// The ranges that were compacted during the last `COOLDOWN`.
    recent: Vec<(DataRange, Instant)>,
    /// The regions that remain of the pass over all of them, once it has begun.
    regions: Option<Vec<DataRange>>,
}

impl Candidates {
    fn take(&mut self, ctx: &StoreContext, full_for: Duration) -> Option<DataRange> {
        self.recent.retain(|(_, compacted_at)| compacted_at.elapsed() < COOLDOWN);
        let deleted = ctx.engine.take_deleted(|range| self.recent.iter().all(|(recent, _)| recent != range));
        if deleted.is_some() || full_for < ALL_REGIONS_AFTER {
            return deleted;
        }
        let all = || ctx.registry.all().iter().map(|handle| data_range(&handle.delegate().region)).collect();
        self.regions.get_or_insert_with(all).pop()
    }
}

/// Runs until the task is aborted, which also cancels its compaction.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let running = Arc::new(());
    let mut candidates = Candidates::default();
    let mut pause = IDLE_INTERVAL;
    let mut had_space_at = Instant::now();
    let mut has_warned = false;
    loop {
        tokio::time::sleep(std::mem::replace(&mut pause, IDLE_INTERVAL)).await;
        if ctx.disk.has_space(false) {
            had_space_at = Instant::now();
            has_warned = false;
            continue;
        }
        let Some(floor) = floor_bytes(&ctx) else { continue };
        let Some(range) = candidates.take(&ctx, had_space_at.elapsed()) else { continue };
        let engine = ctx.engine.clone();
        let compacted = range.clone();
        let task = Arc::downgrade(&running);
        let work = tokio::task::spawn_blocking(move || {
            let has_room = || DiskSpace::of(engine.dir()).is_ok_and(|disk| disk.available_bytes > floor);
            engine.reclaim(&compacted, || task.strong_count() > 0 && has_room())
        });
        match work.await {
            Ok(Ok(true)) => {
                candidates.recent.push((range, Instant::now()));
                pause = BUSY_INTERVAL;
            }
            Ok(Ok(false)) => {
                if !std::mem::replace(&mut has_warned, true) {
                    tracing::warn!(store_id = %ctx.store_id, "too little free space to compact deleted data");
                }
                ctx.engine.defer_deleted(range);
                pause = RETRY_INTERVAL;
            }
            Ok(Err(error)) => ctx.engine.fail(error),
            Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
            Err(_) => return,
        }
    }
}

/// Returns the free space that a compaction must leave, or `None` if even the flush before it might not. If
/// possible, that is the last quarter of the reserve, below which the store would refuse all writes.
fn floor_bytes(ctx: &StoreContext) -> Option<u64> {
    let disk = DiskSpace::of(ctx.engine.dir()).ok()?;
    let free = disk.available_bytes.saturating_sub(ctx.engine.memtable_bytes());
    let floor = (ctx.disk.reserve_bytes() / 4).min(free / 2).max(FLOOR_BYTES_MIN);
    (free > floor).then_some(floor)
}
