//! Background workers of the raftstore: PD heartbeats, split checks, log GC, disk monitoring, consistency
//! checks and repairs.

mod consistency;
pub(super) mod disk;
pub(super) mod ingest_gc;
pub mod log_gc;
pub mod pd;
mod reclaim;
pub mod region;
mod repair;
mod split_check;
mod stall;

use std::sync::Arc;

use rutile_base::supervisor;
use rutile_kv_engine::Result;
use rutile_proto::ids::RegionId;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::task::JoinHandle;

use super::context::StoreContext;
use super::messages::PdEvent;
use crate::pd_client::PdClient;

/// The running workers.
pub(super) struct Workers {
    tasks: Vec<JoinHandle<()>>,
}

impl Workers {
    pub(super) fn start(
        ctx: &Arc<StoreContext>,
        pd: &Arc<dyn PdClient>,
        events: UnboundedReceiver<PdEvent>,
        size_checks: UnboundedReceiver<RegionId>,
        start_time_s: u32,
    ) -> Result<Self> {
        let tasks = vec![
            supervisor::spawn(
                "store-heartbeats",
                pd::store_heartbeats(Arc::clone(ctx), Arc::clone(pd), start_time_s),
            ),
            supervisor::spawn(
                "region-heartbeats",
                pd::region_heartbeats(Arc::clone(ctx), Arc::clone(pd), events),
            ),
            supervisor::spawn("split-check", split_check::run(Arc::clone(ctx), Arc::clone(pd), size_checks)),
            supervisor::spawn("log-gc", log_gc::run(Arc::clone(ctx))),
            supervisor::spawn("disk-monitor", disk::run(Arc::clone(ctx))),
            supervisor::spawn("stall-monitor", stall::run(Arc::clone(ctx))),
            supervisor::spawn("reclaim", reclaim::run(Arc::clone(ctx))),
            supervisor::spawn("consistency-check", consistency::run(Arc::clone(ctx))),
            supervisor::spawn("store-repair", repair::run(Arc::clone(ctx), Arc::clone(pd))),
        ];
        Ok(Self { tasks })
    }

    /// Stops the workers. Work that one has passed to a blocking thread runs to its end, and keeps the engines
    /// open until then.
    pub(super) async fn stop(self) {
        for task in self.tasks {
            task.abort();
            let _ = task.await;
        }
    }
}
