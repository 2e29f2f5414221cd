//! The read indexes of a snapshot, with which followers serve its reads. See "Replica reads" in
//! `docs/internals/transactions.md`.
//!
//! A read index is requested at most once for each region and epoch version. If the request fails, the leader
//! serves that region for the rest of the snapshot.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use rutile_base::cpu::RoundTrip;
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::key::{KeyRange, txn_pd_key};
use rutile_proto::kvrpcpb::{BatchReadIndexRequest, RegionReadIndex};
use rutile_proto::metapb;

use crate::read_from::ReadFrom;
use crate::region_cache::Region;
use crate::sender::ClusterHandle;
use crate::transport::{StoreRequest, StoreResponse};
use crate::txn::TxnCore;

/// Nothing is requested in advance for a range with more regions, because most of them would not be read.
const REGIONS_PER_RANGE_MAX: usize = 16;
/// Timeout of a request for read indexes.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(1500);

/// The reads that a caller is about to make in some ranges.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpectedReads {
    /// Several reads, one after the other.
    Several,
    /// A read of index entries, and one of their rows. A store that leads all the regions serves both at
    /// once.
    IndexLookup,
}

/// The response of one store, which is empty if the request has failed.
type Response = Shared<BoxFuture<'static, Arc<[RegionReadIndex]>>>;

#[derive(Clone)]
enum State {
    /// The leader has served one read, which may remain the only one.
    ReadOnce,
    /// The round trip counts once a read uses the response. A request to this process has none.
    Requested(Response, Option<RoundTrip>),
    /// The local replica has applied the read index.
    Applied(RegionReadIndex),
}

/// The read indexes for one timestamp.
pub(crate) struct ReadIndexes {
    cluster: Arc<ClusterHandle>,
    ts: Timestamp,
    /// The store whose followers serve the reads, or `None` for any.
    local_store: Option<StoreId>,
    /// The states by region and epoch version.
    states: Mutex<HashMap<(RegionId, u64), State, ahash::RandomState>>,
}

fn key_of(region: &Region) -> (RegionId, u64) {
    (region.id(), region.epoch().version)
}

impl ReadIndexes {
    /// Returns the read indexes for a snapshot, or `None` if it uses none. PD must have issued `ts`.
    pub fn for_snapshot(core: &TxnCore, ts: Timestamp, from: ReadFrom) -> Option<Arc<Self>> {
        let local_store = match from {
            ReadFrom::Leader | ReadFrom::Stale => return None,
            ReadFrom::Local => Some(core.cluster.transport().local_store()?),
            ReadFrom::Follower | ReadFrom::Any => None,
        };
        if ts == Timestamp::MAX || core.is_on_tikv() {
            return None;
        }
        let cluster = Arc::clone(&core.cluster);
        Some(Arc::new(ReadIndexes { cluster, ts, local_store, states: Mutex::default() }))
    }

    /// Returns whether the region has a follower that may serve the reads.
    pub fn has_follower(&self, region: &Region) -> bool {
        match self.local_store {
            Some(store) => region.follower_on(store).is_some(),
            None => region.peers().len() > 1,
        }
    }

    /// Requests the read indexes of the cached regions in `ranges`.
    pub fn request_ranges(&self, ranges: &[KeyRange], reads: ExpectedReads) {
        let mut regions: Vec<Arc<Region>> = Vec::new();
        for range in ranges {
            let start = if range.start.is_empty() { Vec::new() } else { txn_pd_key(&range.start) };
            let end = if range.end.is_empty() { Vec::new() } else { txn_pd_key(&range.end) };
            let cached = self.cluster.regions().cached_in(&start, &end, REGIONS_PER_RANGE_MAX + 1);
            if cached.len() <= REGIONS_PER_RANGE_MAX {
                regions.extend(cached);
            }
        }
        let has_one_leader = regions.iter().all(|region| region.leader_store() == regions[0].leader_store());
        if reads == ExpectedReads::IndexLookup && has_one_leader {
            return;
        }
        regions.retain(|region| self.has_follower(region));
        regions.sort_unstable_by_key(|region| key_of(region));
        regions.dedup_by_key(|region| key_of(region));
        self.request(&regions);
    }

    /// Records a read of a region, and requests its read index. For the local replica, that waits for the
    /// second read.
    pub fn on_read(&self, region: &Arc<Region>) {
        let mut states = self.states.lock();
        if self.local_store.is_some()
            && let Entry::Vacant(entry) = states.entry(key_of(region))
        {
            entry.insert(State::ReadOnce);
            return;
        }
        drop(states);
        self.request(std::slice::from_ref(region));
    }

    /// Sends one request to each store that leads some of the regions, except for the regions that were
    /// requested before.
    fn request(&self, regions: &[Arc<Region>]) {
        let mut states = self.states.lock();
        let mut by_store: BTreeMap<StoreId, Vec<Arc<Region>>> = BTreeMap::new();
        for region in regions {
            if matches!(states.get(&key_of(region)), None | Some(State::ReadOnce))
                && let Some(store) = region.leader_store()
            {
                by_store.entry(store).or_default().push(Arc::clone(region));
            }
        }
        let mut responses = Vec::with_capacity(by_store.len());
        for (store, regions) in by_store {
            let contexts = regions.iter().map(|region| region.context()).collect();
            let request = BatchReadIndexRequest { ts: self.ts.0, regions: contexts, ..Default::default() };
            let trip = (self.cluster.transport().local_store() != Some(store)).then(RoundTrip::begin);
            let response = send(Arc::clone(&self.cluster), store, request).boxed().shared();
            for region in &regions {
                states.insert(key_of(region), State::Requested(response.clone(), trip));
            }
            responses.push(response);
        }
        drop(states);
        for response in responses {
            // The first poll queues the request, ahead of the read that follows.
            if response.clone().now_or_never().is_none() {
                tokio::spawn(response);
            }
        }
    }

    fn state(&self, region: &Region) -> Option<State> {
        self.states.lock().get(&key_of(region)).cloned()
    }

    /// Waits for the read index of a region. Returns `None` if it was not requested, or not received.
    /// Cancel-safe.
    pub async fn get(&self, region: &Region) -> Option<RegionReadIndex> {
        match self.state(region)? {
            State::ReadOnce => None,
            State::Requested(response, trip) => {
                let indexes = response.await;
                if let Some(trip) = trip {
                    trip.end();
                }
                indexes.iter().find(|index| index.region_id() == region.id()).copied()
            }
            State::Applied(index) => Some(index),
        }
    }

    /// Like [`ReadIndexes::get`], but also waits until the local replica has applied the index. Cancel-safe.
    pub async fn catch_up(&self, region: &Region) -> Option<RegionReadIndex> {
        if let Some((_, index)) = self.applied(region) {
            return Some(index);
        }
        let index = self.get(region).await?;
        if !self.cluster.transport().catch_up(index).await {
            return None;
        }
        self.states.lock().insert(key_of(region), State::Applied(index));
        Some(index)
    }

    /// Returns the local follower of a region and the read index, if the follower is known to have applied
    /// the read index.
    pub fn applied(&self, region: &Region) -> Option<(metapb::Peer, RegionReadIndex)> {
        let peer = *region.follower_on(self.local_store?)?;
        let State::Applied(index) = self.state(region)? else { return None };
        Some((peer, index))
    }
}

/// Sends a request once. Errors are left to the reads, which then go to the leaders and update the region
/// cache.
async fn send(
    cluster: Arc<ClusterHandle>,
    store: StoreId,
    request: BatchReadIndexRequest,
) -> Arc<[RegionReadIndex]> {
    let call = cluster.transport().store(store, StoreRequest::BatchReadIndex(request));
    let indexes = match tokio::time::timeout(REQUEST_TIMEOUT, call).await {
        Ok(Ok(StoreResponse::BatchReadIndex(response))) => response.indexes,
        _ => Vec::new(),
    };
    indexes.into()
}
