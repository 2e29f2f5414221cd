//! The traffic counters of the regions that a store leads, and the path by which their load reaches PD.

use std::sync::Arc;

use rutile_proto::{metapb, pdpb};

use super::RaftStore;
use crate::registry::RegionHandle;

/// Number of keys of a scan that cost as much as one read of a single key.
const SCANNED_KEYS_PER_READ: u64 = 32;

/// The traffic that a peer has counted since it was created.
pub struct Traffic {
    pub region: Arc<metapb::Region>,
    pub term: u64,
    /// Reads, in which a scan counts more by its length.
    pub reads: u64,
    /// Puts and deletes applied to the engine.
    pub writes: u64,
}

impl RaftStore {
    /// Returns the counters of the regions that this store leads.
    pub fn leader_traffic(&self) -> Vec<Traffic> {
        let traffic = |handle: &RegionHandle| {
            let delegate = handle.delegate();
            let flow = &handle.flow;
            delegate.is_leader.then(|| Traffic {
                region: Arc::clone(&delegate.region),
                term: delegate.term,
                reads: flow.read.operations() + flow.read.total().1 / SCANNED_KEYS_PER_READ,
                writes: flow.written.total().1,
            })
        };
        self.ctx.registry.all().iter().filter_map(|handle| traffic(handle)).collect()
    }

    /// Sends a heartbeat with the load of a region, unless its range changes first.
    pub fn report_load(&self, region: &metapb::Region, load: pdpb::RegionLoad) {
        let Some(handle) = self.ctx.registry.get(region.id()) else { return };
        let version = region.region_epoch.unwrap_or_default().version;
        *handle.flow.unreported_load.lock() = Some((version, Box::new(load)));
        self.ctx.heartbeat(region.id());
    }
}
