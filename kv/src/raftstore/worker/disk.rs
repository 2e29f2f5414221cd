//! Disk space monitor. A full disk would stop the store, so writes are rejected once free space falls below
//! the reserve. Writes that free space or finish a transaction may use most of the reserve. Reads,
//! replication and range destruction are always allowed.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::raftstore::context::StoreContext;

const INTERVAL: Duration = Duration::from_secs(1);

/// Refreshes the free space periodically.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let mut ticks = tokio::time::interval(INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        refresh(&ctx);
    }
}

/// Refreshes the free space once.
pub(in crate::raftstore) fn refresh(ctx: &StoreContext) {
    let Ok(available) = fs2::available_space(ctx.engine.dir()) else { return };
    let full = available < ctx.config.disk_reserve.bytes();
    let was_full = !ctx.has_disk_space(false);
    ctx.disk_available.store(available, Ordering::Relaxed);
    if full != was_full {
        let store_id = ctx.store_id;
        if full {
            tracing::error!(%store_id, available, "disk space is low: rejecting writes");
        } else {
            tracing::info!(%store_id, available, "disk space has recovered: accepting writes");
        }
    }
}
