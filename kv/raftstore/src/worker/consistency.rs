//! Periodically triggers replica consistency checks for the regions that this store leads.

use std::sync::Arc;
use std::time::Duration;

use crate::context::StoreContext;
use crate::messages::StoreMsg;
use crate::registry::data_range;

/// Delay between regions, to limit the impact of the scans.
const REGION_INTERVAL: Duration = Duration::from_millis(200);
/// Average rate at which the regions are checked, which the followers must be able to keep up with.
const BYTES_PER_SECOND: f64 = 16e6;

/// Checks all locally led regions at the configured interval.
pub(super) async fn run(ctx: Arc<StoreContext>) {
    let interval = ctx.config.consistency_check_interval.0;
    if interval.is_zero() {
        return;
    }
    loop {
        tokio::time::sleep(interval).await;
        for handle in ctx.registry.all() {
            let delegate = handle.delegate();
            if delegate.is_leader && delegate.region.peers.len() > 1 {
                let region_id = handle.region_id;
                let _ = ctx.store_sender(region_id).send(StoreMsg::CheckConsistency { region_id });
                let (start, end) = data_range(&delegate.region);
                let seconds = ctx.engine.approximate_size_bytes(&start, &end) as f64 / BYTES_PER_SECOND;
                tokio::time::sleep(REGION_INTERVAL + Duration::from_secs_f64(seconds)).await;
            }
        }
    }
}
