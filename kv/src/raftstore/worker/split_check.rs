//! Split checker: splits regions that have grown too large.
//!
//! The bytes written since the last check are an upper bound on a region's growth. Only when that bound
//! exceeds the maximum is the region scanned to measure it and find split keys. The bound counts a transactional write two or
//! three times, so a region that turns out to be close to the maximum is split at once instead of being scanned again and again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ahash::AHashMap;
use bytes::Bytes;
use rutile_base::background;
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use tokio::sync::mpsc::UnboundedReceiver;

use crate::engine::{Cf, IterOptions, Result};
use crate::metrics;
use crate::pd_client::PdClient;
use crate::raftstore::RegionSnapshot;
use crate::raftstore::admin::split;
use crate::raftstore::context::StoreContext;
use crate::raftstore::registry::data_range;

/// Number of bytes that a scan reads between two checks for its turn.
const THROTTLE_BYTES: u64 = 256 << 10;
/// Larger scans run at background priority, so that they yield to client requests.
const FOREGROUND_SCAN_BYTES_MAX: u64 = 16 << 20;

/// Checks the regions that the apply threads report.
pub(super) async fn run(
    ctx: Arc<StoreContext>,
    pd: Arc<dyn PdClient>,
    mut checks: UnboundedReceiver<RegionId>,
) {
    // The size of each region at its last scan.
    let mut measured = AHashMap::new();
    while let Some(region_id) = checks.recv().await {
        let worker_ctx = Arc::clone(&ctx);
        let last = measured.get(&region_id).copied().unwrap_or(0);
        let check = tokio::task::spawn_blocking(move || snapshot_if_oversized(&worker_ctx, region_id, last));
        let Ok(Some(snapshot)) = check.await else { continue };
        let (max, split_size) = (ctx.config.region_size_max.bytes(), ctx.config.region_split_size.bytes());
        let read = move || measure(&snapshot, snapshot.region(), split_size);
        let read = match max > FOREGROUND_SCAN_BYTES_MAX {
            true => background::run(read).await.ok(),
            false => tokio::task::spawn_blocking(read).await.ok(),
        };
        let Some(Ok((size_bytes, keys))) = read else { continue };
        measured.insert(region_id, size_bytes);
        metrics::SPLIT_SCANS.inc();
        let Some(handle) = ctx.registry.get(region_id) else { continue };
        handle.approximate_size.store(size_bytes, Ordering::Relaxed);
        if size_bytes <= split_size.midpoint(max) || keys.is_empty() {
            continue;
        }
        let delegate = handle.delegate();
        match split::split(&ctx, &*pd, &delegate, keys).await {
            Ok(_) => {
                measured.remove(&region_id);
            }
            Err(error) => tracing::info!(%region_id, ?error, "size-based split postponed"),
        }
    }
}

/// Returns the key that splits a region into roughly equal halves, or `None` if it has too few keys.
pub(super) fn midpoint(ctx: &StoreContext, region: &Arc<metapb::Region>) -> Result<Option<Bytes>> {
    let snapshot = RegionSnapshot::new(Arc::new(ctx.engine.snapshot()), Arc::clone(region), 0);
    let (size, _) = measure(&snapshot, region, u64::MAX)?;
    let (_, keys) = measure(&snapshot, region, (size / 2).max(1))?;
    Ok(keys.into_iter().next())
}

/// Returns a snapshot of the region if it may be too large.
fn snapshot_if_oversized(
    ctx: &StoreContext,
    region_id: RegionId,
    last_measured: u64,
) -> Option<RegionSnapshot> {
    let handle = ctx.registry.get(region_id)?;
    let written = handle.unchecked_bytes.swap(0, Ordering::Relaxed);
    handle.split_check_pending.store(false, Ordering::Release);
    let delegate = handle.delegate();
    let (start, end) = data_range(&delegate.region);
    let grown = handle.approximate_size.fetch_add(written, Ordering::Relaxed) + written;
    let bound = grown.max(ctx.engine.approximate_size_bytes(&start, &end));
    handle.approximate_size.store(bound, Ordering::Relaxed);
    let max = ctx.config.region_size_max.bytes();
    // Do not rescan a region just below the maximum until it could have grown by an eighth.
    if !delegate.is_leader || bound <= max || bound < last_measured + max / 8 {
        return None;
    }
    Some(RegionSnapshot::new(Arc::new(ctx.engine.snapshot()), Arc::clone(&delegate.region), delegate.term))
}

/// Returns the size of a region and the keys that split it into parts of `split_size` bytes.
fn measure(snapshot: &RegionSnapshot, region: &metapb::Region, split_size: u64) -> Result<(u64, Vec<Bytes>)> {
    let options = || IterOptions { skip_cache: true, ..Default::default() };
    // Until a large transaction commits, most of its data is in its locks.
    let mut iters = Cf::DATA.map(|cf| snapshot.iter(cf, options()));
    for iter in &mut iters {
        iter.seek_to_first()?;
    }
    let (mut size, mut part_size) = (0_u64, 0);
    let mut keys: Vec<Bytes> = Vec::new();
    while let Some(iter) = iters.iter_mut().filter(|iter| iter.valid()).min_by(|a, b| a.key().cmp(b.key())) {
        if part_size >= split_size {
            let bound = split::split_bound(iter.key());
            let after = keys.last().unwrap_or(&region.start_key);
            if bound > *after && (region.end_key.is_empty() || bound < region.end_key) {
                keys.push(bound);
                part_size = 0;
            }
        }
        let bytes = (iter.key().len() + iter.value().len()) as u64;
        if (size + bytes) / THROTTLE_BYTES > size / THROTTLE_BYTES {
            background::throttle();
        }
        size += bytes;
        part_size += bytes;
        iter.next()?;
    }
    // Avoid a small final region.
    if part_size < split_size / 2 && keys.len() > 1 {
        keys.pop();
    }
    Ok((size, keys))
}
