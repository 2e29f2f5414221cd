//! The client's cache of region locations. Keys and boundaries are in PD form.
//!
//! Invariant of [`RegionMap`]: regions never overlap. On overlap, the region with the larger epoch version
//! wins.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::RwLock;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::key::{KeyRange, in_range};
use rutile_proto::kvrpcpb::{ApiVersion, Context};
use rutile_proto::{codec, metapb};

use crate::error::{Error, Result};
use crate::pd_client::{PdClient, RegionAndLeader};

/// A cached region and its presumed leader.
#[derive(Debug)]
pub struct Region {
    id: RegionId,
    meta: metapb::Region,
    epoch: metapb::RegionEpoch,
    leader: AtomicUsize,
    /// The decoded boundaries, cached because every ranged request needs them.
    txn_bounds: OnceLock<(Bytes, Bytes)>,
}

impl Region {
    /// Creates a cached region, or returns `None` if `meta` lacks an id, an epoch or peers.
    #[must_use]
    pub fn new(meta: metapb::Region, leader: Option<&metapb::Peer>) -> Option<Self> {
        let id = meta.id().if_set()?;
        let epoch = meta.region_epoch?;
        if meta.peers.is_empty() {
            return None;
        }
        let first_voter =
            || meta.peers.iter().position(|p| p.role() == metapb::PeerRole::Voter && !p.is_witness);
        let leader_index =
            leader.and_then(|l| meta.peers.iter().position(|p| p.id() == l.id())).or_else(first_voter);
        let leader = AtomicUsize::new(leader_index.unwrap_or(0));
        Some(Region { id, epoch, leader, meta, txn_bounds: OnceLock::new() })
    }

    /// Returns the region id.
    #[must_use]
    pub fn id(&self) -> RegionId {
        self.id
    }

    /// Returns the inclusive start key.
    #[must_use]
    pub fn start_key(&self) -> &Bytes {
        &self.meta.start_key
    }

    /// Returns the exclusive end key, which is empty if unbounded.
    #[must_use]
    pub fn end_key(&self) -> &Bytes {
        &self.meta.end_key
    }

    /// Returns the start and end keys as transactional keys. An empty end key is unbounded.
    ///
    /// # Errors
    ///
    /// Returns `Error::Protocol` if a boundary is not an encoded key.
    pub fn txn_bounds(&self) -> Result<(Bytes, Bytes)> {
        let decode = |bound: &Bytes| {
            if bound.is_empty() {
                return Ok(Bytes::new());
            }
            codec::decode_bytes_exact(bound).map(Bytes::from).map_err(|_| {
                Error::Protocol(format!("region {} has a boundary that is not an encoded key", self.id))
            })
        };
        if let Some(bounds) = self.txn_bounds.get() {
            return Ok(bounds.clone());
        }
        let bounds = (decode(self.start_key())?, decode(self.end_key())?);
        Ok(self.txn_bounds.get_or_init(|| bounds).clone())
    }

    /// Returns the part of a range of transactional keys that lies in the region. A request must not name
    /// more, because TiKV rejects a range that crosses a region boundary.
    ///
    /// # Errors
    ///
    /// Returns `Error::Protocol` if a boundary of the region is not an encoded key.
    pub(crate) fn clip(&self, range: &KeyRange) -> Result<KeyRange> {
        let (start, end) = self.txn_bounds()?;
        Ok(range.intersection(&start, &end))
    }

    /// Returns whether the region contains `pd_key`.
    #[must_use]
    pub fn contains(&self, pd_key: &[u8]) -> bool {
        in_range(pd_key, &self.meta.start_key, &self.meta.end_key)
    }

    /// Returns the region epoch.
    #[must_use]
    pub fn epoch(&self) -> metapb::RegionEpoch {
        self.epoch
    }

    /// Returns all peers.
    #[must_use]
    pub fn peers(&self) -> &[metapb::Peer] {
        &self.meta.peers
    }

    /// Returns the presumed leader.
    #[must_use]
    pub fn leader(&self) -> &metapb::Peer {
        &self.meta.peers[self.leader.load(Ordering::Relaxed)]
    }

    /// Returns the store of the presumed leader.
    #[must_use]
    pub fn leader_store(&self) -> Option<StoreId> {
        self.leader().store_id().if_set()
    }

    /// Returns the peer on `store`, unless it is the presumed leader.
    pub(crate) fn follower_on(&self, store: StoreId) -> Option<&metapb::Peer> {
        let peer = self.meta.peers.iter().find(|peer| peer.store_id() == store)?;
        (peer.id != self.leader().id).then_some(peer)
    }

    /// Records `peer` as the leader. Returns `false` if the region has no such peer.
    pub fn set_leader(&self, peer: &metapb::Peer) -> bool {
        let position = self.meta.peers.iter().position(|p| p.id() == peer.id());
        if let Some(i) = position {
            self.leader.store(i, Ordering::Relaxed);
        }
        position.is_some()
    }

    /// Switches the presumed leader to the next voter. Returns `false` if there is no other voter.
    pub fn try_next_peer(&self) -> bool {
        let current = self.leader.load(Ordering::Relaxed);
        let count = self.meta.peers.len();
        let votes = |i: &usize| self.meta.peers[*i].role() == metapb::PeerRole::Voter;
        match (1..count).map(|step| (current + step) % count).find(votes) {
            Some(next) => {
                self.leader.store(next, Ordering::Relaxed);
                true
            }
            None => false,
        }
    }

    /// Switches the presumed leader away from `store`, unless another request already did. Returns `false` if
    /// there is no other voter.
    pub fn switch_from_store(&self, store: StoreId) -> bool {
        self.leader_store() != Some(store) || self.try_next_peer()
    }

    /// Builds the context for a request to the leader.
    #[must_use]
    pub fn context(&self) -> Context {
        Context {
            region_id: self.id.get(),
            region_epoch: Some(self.epoch),
            peer: Some(*self.leader()),
            api_version: ApiVersion::V1 as i32,
            ..Default::default()
        }
    }

    fn overlaps(&self, other: &Region) -> bool {
        let before = |end: &Bytes, start: &Bytes| !end.is_empty() && end <= start;
        !before(self.end_key(), other.start_key()) && !before(other.end_key(), self.start_key())
    }

    fn is_older_than(&self, other: &Region) -> bool {
        (self.epoch.version, self.epoch.conf_ver) < (other.epoch.version, other.epoch.conf_ver)
    }
}

/// An in-memory index of regions by key and by id.
#[derive(Debug, Default)]
pub struct RegionMap {
    by_start: BTreeMap<Bytes, Arc<Region>>,
    start_by_id: HashMap<RegionId, Bytes>,
}

impl RegionMap {
    /// Returns the region that contains `pd_key`.
    #[must_use]
    pub fn get(&self, pd_key: &[u8]) -> Option<Arc<Region>> {
        let range = (Bound::Unbounded, Bound::Included(pd_key));
        let (_, region) = self.by_start.range::<[u8], _>(range).next_back()?;
        region.contains(pd_key).then(|| region.clone())
    }

    /// Returns the region that contains the keys just below `pd_end`, or the last region if it is empty.
    #[must_use]
    pub fn get_before(&self, pd_end: &[u8]) -> Option<Arc<Region>> {
        let below = if pd_end.is_empty() { Bound::Unbounded } else { Bound::Excluded(pd_end) };
        let (_, region) = self.by_start.range::<[u8], _>((Bound::Unbounded, below)).next_back()?;
        let end = region.end_key();
        let reaches = end.is_empty() || (!pd_end.is_empty() && pd_end <= &end[..]);
        reaches.then(|| region.clone())
    }

    /// Returns the region with the given id.
    #[must_use]
    pub fn get_by_id(&self, id: RegionId) -> Option<Arc<Region>> {
        self.by_start.get(self.start_by_id.get(&id)?).cloned()
    }

    /// Inserts a region and removes the older ones that it overlaps. Returns the inserted region, or `None`
    /// if a newer one is already cached.
    pub fn insert(&mut self, region: Region) -> Option<Arc<Region>> {
        if self.get_by_id(region.id).is_some_and(|cached| region.is_older_than(&cached)) {
            return None;
        }
        let overlapping = self.overlapping(&region);
        let stale =
            |cached: &Arc<Region>| cached.id != region.id && cached.epoch.version > region.epoch.version;
        if overlapping.iter().any(stale) {
            return None;
        }
        self.remove(region.id);
        for cached in overlapping {
            self.remove(cached.id);
        }
        let region = Arc::new(region);
        self.start_by_id.insert(region.id, region.start_key().clone());
        self.by_start.insert(region.start_key().clone(), region.clone());
        Some(region)
    }

    /// Removes a region.
    pub fn remove(&mut self, id: RegionId) {
        if let Some(start) = self.start_by_id.remove(&id) {
            self.by_start.remove(&start);
        }
    }

    fn overlapping(&self, region: &Region) -> Vec<Arc<Region>> {
        let below = if region.end_key().is_empty() {
            Bound::Unbounded
        } else {
            Bound::Excluded(&region.end_key()[..])
        };
        let candidates = self.by_start.range::<[u8], _>((Bound::Unbounded, below)).rev().map(|(_, r)| r);
        candidates.take_while(|r| r.overlaps(region)).cloned().collect()
    }
}

/// The region map, filled from PD on demand.
pub struct RegionCache {
    map: RwLock<RegionMap>,
    pd: PdClient,
}

impl RegionCache {
    /// Creates an empty cache.
    #[must_use]
    pub fn new(pd: PdClient) -> Self {
        RegionCache { map: RwLock::default(), pd }
    }

    /// Returns the cached region that contains `pd_key`, if any.
    #[must_use]
    pub fn cached(&self, pd_key: &[u8]) -> Option<Arc<Region>> {
        self.map.read().get(pd_key)
    }

    /// Returns the last `limit` cached regions that overlap `[pd_start, pd_end)`, in descending order. An
    /// empty end is unbounded.
    pub(crate) fn cached_in(&self, pd_start: &[u8], pd_end: &[u8], limit: usize) -> Vec<Arc<Region>> {
        let below = if pd_end.is_empty() { Bound::Unbounded } else { Bound::Excluded(pd_end) };
        let map = self.map.read();
        let candidates = map.by_start.range::<[u8], _>((Bound::Unbounded, below)).rev().map(|(_, r)| r);
        candidates
            .take_while(|r| r.end_key().is_empty() || r.end_key()[..] > *pd_start)
            .take(limit)
            .cloned()
            .collect()
    }

    /// Returns the region that contains `pd_key`, querying PD on a cache miss.
    ///
    /// # Errors
    ///
    /// Returns `Error::RegionUnavailable` if PD knows no such region, and `Error::Pd` if the query fails.
    pub async fn locate(&self, pd_key: &[u8]) -> Result<Arc<Region>> {
        if let Some(region) = self.cached(pd_key) {
            return Ok(region);
        }
        let response = Box::pin(self.pd.region(pd_key)).await?;
        self.fill(response, |map| map.get(pd_key))
    }

    /// Returns the region that contains the keys just below `pd_end`, or the last region if it is empty.
    ///
    /// # Errors
    ///
    /// Returns `Error::RegionUnavailable` if PD knows no such region, and `Error::Pd` if the query fails.
    pub async fn locate_before(&self, pd_end: &[u8]) -> Result<Arc<Region>> {
        if let Some(region) = self.map.read().get_before(pd_end) {
            return Ok(region);
        }
        // No key used by this client starts with nine 0xFF bytes.
        let probe_key: &[u8] = if pd_end.is_empty() { &[0xFF; 9] } else { pd_end };
        let mut response = Box::pin(self.pd.region(probe_key)).await?;
        if response.as_ref().is_some_and(|a| a.region.start_key == probe_key) {
            response = Box::pin(self.pd.prev_region(probe_key)).await?;
        }
        self.fill(response, |map| map.get_before(pd_end))
    }

    fn fill(
        &self,
        response: Option<RegionAndLeader>,
        lookup: impl Fn(&RegionMap) -> Option<Arc<Region>>,
    ) -> Result<Arc<Region>> {
        let missing =
            || Error::RegionUnavailable { region: None, message: "no region holds the key yet".to_owned() };
        let response = response.ok_or_else(missing)?;
        let region = Region::new(response.region, response.leader.as_ref()).ok_or_else(missing)?;
        let mut map = self.map.write();
        let inserted = map.insert(region);
        inserted
            .filter(|r| lookup(&map).is_some_and(|k| Arc::ptr_eq(&k, r)))
            .or_else(|| lookup(&map))
            .ok_or_else(missing)
    }

    /// Evicts a region, unless its entry has since been replaced.
    pub fn invalidate(&self, region: &Arc<Region>) {
        let mut map = self.map.write();
        if map.get_by_id(region.id()).is_some_and(|cached| Arc::ptr_eq(&cached, region)) {
            map.remove(region.id());
        }
    }

    /// Caches the current regions from an `EpochNotMatch` error for `region`, assuming that the same store
    /// leads them. Returns whether the cache changed.
    pub fn on_epoch_not_match(&self, region: &Arc<Region>, current: Vec<metapb::Region>) -> bool {
        let store_id = region.leader().store_id();
        let mut map = self.map.write();
        let mut updated = false;
        for meta in current {
            let leader = meta.peers.iter().find(|p| p.store_id() == store_id).copied();
            let newer = |r: &Region| map.get_by_id(r.id()).is_none_or(|cached| cached.is_older_than(r));
            if let Some(new) = Region::new(meta, leader.as_ref()).filter(newer) {
                updated |= map.insert(new).is_some();
            }
        }
        updated
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meta(id: u64, version: u64, start: u8, end: u8) -> metapb::Region {
        let bound = |b: u8| if b == 0 { Bytes::new() } else { Bytes::from(vec![b]) };
        metapb::Region {
            id,
            start_key: bound(start),
            end_key: bound(end),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            peers: (1..=3)
                .map(|store_id| metapb::Peer { id: id * 10 + store_id, store_id, ..Default::default() })
                .collect(),
            ..Default::default()
        }
    }

    fn region(id: u64, version: u64, start: u8, end: u8) -> Region {
        Region::new(meta(id, version, start, end), None).unwrap()
    }

    #[test]
    fn split_replaces_parent_and_stale_updates_are_ignored() {
        let mut map = RegionMap::default();
        map.insert(region(1, 1, 0, 0));
        assert_eq!(map.get(b"x").unwrap().id().get(), 1);
        map.insert(region(2, 2, 0, 50));
        assert!(map.get(&[60]).is_none(), "the parent is gone");
        map.insert(region(1, 2, 50, 0));
        assert_eq!(map.get(&[60]).unwrap().id().get(), 1);
        assert!(map.insert(region(1, 1, 0, 0)).is_none());
        assert_eq!(map.get(&[10]).unwrap().id().get(), 2);
    }

    #[test]
    fn lookup_by_end_key() {
        let mut map = RegionMap::default();
        map.insert(region(1, 1, 0, 50));
        map.insert(region(2, 1, 50, 0));
        assert_eq!(map.get_before(&[50]).unwrap().id().get(), 1);
        assert_eq!(map.get_before(&[51]).unwrap().id().get(), 2);
        assert_eq!(map.get_before(b"").unwrap().id().get(), 2);
        map.remove(RegionId(2));
        assert!(map.get_before(b"").is_none());
        assert!(map.get_before(&[60]).is_none());
    }

    #[test]
    fn leaders_change() {
        let region =
            Region::new(meta(1, 1, 0, 0), Some(&metapb::Peer { id: 12, ..Default::default() })).unwrap();
        assert_eq!(region.leader().store_id(), StoreId(2));
        assert!(region.set_leader(&metapb::Peer { id: 13, ..Default::default() }));
        assert!(!region.set_leader(&metapb::Peer { id: 99, ..Default::default() }));
        assert_eq!(region.leader().store_id(), StoreId(3));
        assert!(region.try_next_peer());
        assert_eq!(region.leader().store_id(), StoreId(1));
        // Concurrent failures on one store switch the leader only once.
        let lost = StoreId(1);
        assert!(
            region.switch_from_store(lost)
                && region.switch_from_store(lost)
                && region.switch_from_store(lost)
        );
        assert_eq!(region.leader().store_id(), StoreId(2));
    }

    proptest::proptest! {
        /// For any sequence of updates, regions never overlap, both indexes agree, and a region is displaced
        /// only by one that is at least as new.
        #[test]
        fn never_overlaps(updates in proptest::collection::vec((1u64..6, 1u64..8, 0u8..20, 0u8..20), 1..40)) {
            let mut map = RegionMap::default();
            for (id, version, a, b) in updates {
                let (start, end) = if b == 0 { (a, 0) } else { (a.min(b), a.max(b)) };
                if start == end && end != 0 {
                    continue;
                }
                let before: Vec<Arc<Region>> = map.by_start.values().cloned().collect();
                let new = region(id, version, start, end);
                let conflicts: Vec<&Arc<Region>> = before.iter().filter(|r| r.overlaps(&new) || r.id() == new.id()).collect();
                let wins = conflicts.iter().all(|r| r.epoch().version <= version);
                let inserted = map.insert(new).is_some();
                assert_eq!(inserted, wins);
                let expected = if wins { before.len() - conflicts.len() + 1 } else { before.len() };
                assert_eq!(map.by_start.len(), expected);
                assert_eq!(map.start_by_id.len(), expected);
                let all: Vec<&Arc<Region>> = map.by_start.values().collect();
                assert!(all.windows(2).all(|w| !w[0].overlaps(w[1])));
                for probe in 0..=21u8 {
                    let holder = all.iter().find(|r| r.contains(&[probe])).map(|r| r.id());
                    assert_eq!(map.get(&[probe]).map(|r| r.id()), holder);
                }
            }
        }
    }
}
