//! A stub PD for the simulation: allocates IDs, tracks the regions that leaders report, and holds the GC safe
//! point.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rutile_kv_raftstore::pd_client::{Error, PdClient, Result};
use rutile_proto::ids::{ClusterId, RegionId, StoreId, Timestamp};
use rutile_proto::{key, metapb, pdpb};
use tokio::sync::mpsc;

/// The stub PD. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct SimPd {
    ids: Arc<AtomicU64>,
    regions: Arc<Mutex<BTreeMap<RegionId, metapb::Region>>>,
    leaders: Arc<Mutex<BTreeMap<RegionId, StoreId>>>,
    safe_point: Arc<AtomicU64>,
}

fn epoch(region: &metapb::Region) -> (u64, u64) {
    let epoch = region.region_epoch.unwrap_or_default();
    (epoch.version, epoch.conf_ver)
}

fn overlap(a: &metapb::Region, b: &metapb::Region) -> bool {
    (b.end_key.is_empty() || a.start_key < b.end_key) && (a.end_key.is_empty() || b.start_key < a.end_key)
}

impl SimPd {
    pub(super) fn alloc_id(&self) -> u64 {
        1000 + self.ids.fetch_add(1, Ordering::Relaxed)
    }

    /// Handles a region heartbeat.
    pub(super) fn on_heartbeat(&self, region: &metapb::Region, leader: StoreId) {
        let mut regions = self.regions.lock();
        let is_superseded_by = |existing: &metapb::Region| {
            if existing.id() == region.id() {
                epoch(existing) > epoch(region)
            } else {
                epoch(existing).0 > epoch(region).0
            }
        };
        if regions.values().any(|existing| overlap(existing, region) && is_superseded_by(existing)) {
            return;
        }
        regions.retain(|_, existing| !overlap(existing, region));
        regions.insert(region.id(), region.clone());
        self.leaders.lock().insert(region.id(), leader);
    }

    pub(super) fn region(&self, id: RegionId) -> Option<metapb::Region> {
        self.regions.lock().get(&id).cloned()
    }

    pub(super) fn region_by_key(&self, key: &[u8]) -> Option<metapb::Region> {
        self.regions.lock().values().find(|r| key::in_range(key, &r.start_key, &r.end_key)).cloned()
    }

    /// Returns the left neighbor of the region that contains `key`.
    pub(super) fn previous_region(&self, key: &[u8]) -> Option<metapb::Region> {
        let start = self.region_by_key(key)?.start_key;
        self.regions.lock().values().find(|r| !start.is_empty() && r.end_key == start).cloned()
    }

    /// Returns the peer that sent the latest heartbeat of a region.
    pub(super) fn leader(&self, region: &metapb::Region) -> Option<metapb::Peer> {
        let store_id = *self.leaders.lock().get(&region.id())?;
        region.peers.iter().find(|peer| peer.store_id() == store_id).copied()
    }

    pub(super) fn safe_point(&self) -> Timestamp {
        Timestamp(self.safe_point.load(Ordering::Relaxed))
    }

    pub(super) fn raise_safe_point(&self, safe_point: Timestamp) {
        self.safe_point.fetch_max(safe_point.0, Ordering::Relaxed);
    }
}

fn unsupported<T>() -> Result<T> {
    Err(Error::Unavailable("not supported in the simulation".to_owned()))
}

#[async_trait]
impl PdClient for SimPd {
    async fn cluster_id(&self) -> Result<ClusterId> {
        unsupported()
    }
    async fn is_bootstrapped(&self) -> Result<bool> {
        unsupported()
    }
    async fn bootstrap(&self, _: metapb::Store, _: metapb::Region) -> Result<()> {
        unsupported()
    }
    async fn alloc_ids(&self, _: u32) -> Result<u64> {
        unsupported()
    }
    async fn put_store(&self, _: metapb::Store) -> Result<()> {
        unsupported()
    }
    async fn get_store(&self, _: StoreId) -> Result<metapb::Store> {
        unsupported()
    }
    async fn get_all_stores(&self) -> Result<Vec<metapb::Store>> {
        unsupported()
    }
    async fn get_region(&self, _: &[u8]) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>> {
        unsupported()
    }
    async fn get_region_by_id(&self, id: RegionId) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>> {
        Ok(self.region(id).map(|region| (region, None)))
    }
    async fn timestamps(&self, _: u32) -> Result<Timestamp> {
        unsupported()
    }
    async fn store_heartbeat(&self, _: pdpb::StoreStats) -> Result<()> {
        unsupported()
    }
    async fn region_heartbeats(
        &self,
        _: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
    ) -> Result<BoxStream<'static, Result<pdpb::RegionHeartbeatResponse>>> {
        unsupported()
    }
    async fn ask_batch_split(&self, region: metapb::Region, count: u32) -> Result<Vec<pdpb::SplitId>> {
        let ids = |_| pdpb::SplitId {
            new_region_id: self.alloc_id(),
            new_peer_ids: region.peers.iter().map(|_| self.alloc_id()).collect(),
        };
        Ok((0..count).map(ids).collect())
    }
    async fn report_batch_split(&self, _: Vec<metapb::Region>) -> Result<()> {
        Ok(())
    }
    async fn gc_safe_point(&self) -> Result<Timestamp> {
        Ok(self.safe_point())
    }
}
