//! Index of the regions reported by heartbeats, by start key and by id.
//!
//! Invariant: regions in the tree never overlap. On overlap, the region with the larger epoch version wins.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use rutile_proto::pdpb::{PeerStats, RegionLoad};

use super::heat::RegionHeat;

/// The least weight of a region in bytes. It stands for the cost of a Raft group, however little data it has.
pub const WEIGHT_BYTES_MIN: u64 = 8 << 20;

/// Metadata and statistics of a region.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RegionInfo {
    /// Key range, epoch and peers.
    pub meta: Region,
    /// The leader peer, if known.
    pub leader: Option<Peer>,
    /// Raft term of the reporting leader.
    pub term: u64,
    /// Time of the last change to `meta`, in Unix milliseconds, or 0 before the first heartbeat.
    pub meta_changed_ms: u64,
    /// Peers that do not respond to the leader.
    pub down_peers: Vec<PeerStats>,
    /// Peers that are catching up.
    pub pending_peers: Vec<Peer>,
    /// Approximate data size in bytes.
    pub approximate_size_bytes: u64,
    /// Estimated number of keys.
    pub approximate_keys: u64,
    /// Bytes written in the last heartbeat interval.
    pub written_bytes: u64,
    /// Bytes read in the last heartbeat interval.
    pub read_bytes: u64,
    /// Time of the last heartbeat, in Unix milliseconds.
    pub last_heartbeat_ms: u64,
    /// Time at which the region was last split or first seen, in Unix milliseconds.
    pub split_ms: u64,
    /// Average read and write rates.
    pub flow: RegionFlow,
    /// The load by which the region is scheduled.
    pub heat: RegionHeat,
}

/// Moving averages of a region's read and write rates over recent heartbeats.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RegionFlow {
    /// Write rate in bytes per second.
    pub written_bytes_per_s: u64,
    /// Read rate in bytes per second.
    pub read_bytes_per_s: u64,
}

impl RegionFlow {
    /// Returns the averages updated with one more heartbeat.
    #[must_use]
    pub fn updated(self, written_bytes: u64, read_bytes: u64, interval_ms: u64) -> Self {
        let interval_ms = interval_ms.max(1);
        let average = |old: u64, bytes: u64| {
            let new = bytes.saturating_mul(1000) / interval_ms;
            if old == 0 { new } else { (old + new) / 2 }
        };
        RegionFlow {
            written_bytes_per_s: average(self.written_bytes_per_s, written_bytes),
            read_bytes_per_s: average(self.read_bytes_per_s, read_bytes),
        }
    }
}

impl RegionInfo {
    /// Returns the region epoch.
    #[must_use]
    pub fn epoch(&self) -> RegionEpoch {
        self.meta.region_epoch.unwrap_or_default()
    }

    /// Returns the region's size in bytes for the purpose of balancing; at least [`WEIGHT_BYTES_MIN`].
    #[must_use]
    pub fn weight(&self) -> i64 {
        // The upper limit keeps sums from overflowing, whatever a store reports.
        self.approximate_size_bytes.clamp(WEIGHT_BYTES_MIN, 1 << 40) as i64
    }

    /// Returns whether this region's range contains that of `other`.
    fn covers(&self, other: &RegionInfo) -> bool {
        let this = &self.meta;
        let other = &other.meta;
        this.start_key <= other.start_key
            && (this.end_key.is_empty() || !other.end_key.is_empty() && other.end_key <= this.end_key)
    }

    /// Returns whether a peer is neither down nor catching up.
    #[must_use]
    pub fn is_responsive(&self, id: PeerId) -> bool {
        self.pending_peers.iter().all(|peer| peer.id() != id)
            && self.down_peers.iter().all(|down| down.peer.is_none_or(|peer| peer.id() != id))
    }

    /// Returns whether the region is in joint consensus.
    #[must_use]
    pub fn is_in_joint_state(&self) -> bool {
        let joint = |peer: &Peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter);
        self.meta.peers.iter().any(joint)
    }
}

/// Result of updating the region tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RegionUpdate {
    /// The report is older than the cached region and was ignored.
    Stale,
    /// Only statistics changed.
    Statistics,
    /// The range, epoch, peers or leader changed.
    Changed {
        /// Ids of the overlapping regions that were removed from the tree.
        removed: Vec<RegionId>,
    },
}

/// Sums over the regions that have a peer on one store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreTotals {
    /// Number of peers.
    pub peers: i64,
    /// Number of leaders.
    pub leaders: i64,
    /// Number of voters that are catching up.
    pub pending_voters: i64,
    /// Size of the peers' regions in bytes.
    pub peer_bytes: i64,
    /// Size of the leaders' regions in bytes.
    pub leader_bytes: i64,
    /// Sum of the peers' [weights](RegionInfo::weight).
    pub weight: i64,
}

/// All regions, ordered by start key. Every update also maintains what the schedulers need, so that a
/// scheduling round takes the same time for any number of regions.
#[derive(Debug, Default)]
pub struct RegionTree {
    by_start: BTreeMap<Bytes, Arc<RegionInfo>>,
    /// The regions in no particular order, and the position of each.
    slots: Vec<Arc<RegionInfo>>,
    slot_by_id: HashMap<RegionId, usize>,
    totals: HashMap<StoreId, StoreTotals>,
    /// The regions that have a report of their load, which may have expired.
    hot: BTreeSet<RegionId>,
    /// The keys at which regions were split because of their load.
    load_bounds: BTreeSet<Bytes>,
}

impl RegionTree {
    /// Returns the number of regions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.by_start.len()
    }

    /// Returns whether the tree is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.by_start.is_empty()
    }

    /// Returns the region with the given id.
    #[must_use]
    pub fn by_id(&self, id: RegionId) -> Option<&Arc<RegionInfo>> {
        self.slots.get(*self.slot_by_id.get(&id)?)
    }

    /// Returns the sums over a store's peers.
    #[must_use]
    pub fn totals(&self, store: StoreId) -> StoreTotals {
        self.totals.get(&store).copied().unwrap_or_default()
    }

    /// Iterates over the hot regions and their loads.
    pub fn hot(&self, now_ms: u64) -> impl Iterator<Item = (&Arc<RegionInfo>, &RegionLoad)> {
        let regions = self.hot.iter().filter_map(|id| self.by_id(*id));
        regions.filter_map(move |region| Some((region, region.heat.current(now_ms)?)))
    }

    /// Records that a region is being split at `keys` because of its load.
    pub fn add_load_bounds(&mut self, keys: &[Bytes]) {
        self.load_bounds.extend(keys.iter().cloned());
    }

    /// Returns whether a region boundary exists only because of load.
    #[must_use]
    pub fn is_load_bound(&self, key: &[u8]) -> bool {
        self.load_bounds.contains(key)
    }

    /// Iterates over all regions, starting at the `offset`th of an order that changes only when regions are
    /// removed.
    pub fn cycle_from(&self, offset: u64) -> impl Iterator<Item = &Arc<RegionInfo>> {
        let (before, after) = self.slots.split_at((offset % self.slots.len().max(1) as u64) as usize);
        after.iter().chain(before)
    }

    /// Returns the region that contains `key`, which must be in PD's encoded form.
    #[must_use]
    pub fn by_key(&self, key: &[u8]) -> Option<&Arc<RegionInfo>> {
        let (_, region) =
            self.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        (region.meta.end_key.is_empty() || key < region.meta.end_key.as_ref()).then_some(region)
    }

    /// Returns the left neighbor of the region that contains `key`.
    #[must_use]
    pub fn before_key(&self, key: &[u8]) -> Option<&Arc<RegionInfo>> {
        let start = &self.by_key(key)?.meta.start_key;
        let (_, region) = self
            .by_start
            .range::<[u8], _>((Bound::Unbounded, Bound::Excluded(start.as_ref())))
            .next_back()?;
        (region.meta.end_key == *start).then_some(region)
    }

    /// Iterates in key order over the regions that overlap `[start, end)`. An empty `end` is unbounded.
    pub fn scan<'a>(
        &'a self,
        start: &'a [u8],
        end: &'a [u8],
    ) -> impl Iterator<Item = &'a Arc<RegionInfo>> + 'a {
        let first = self.by_key(start).map_or(start, |region| region.meta.start_key.as_ref());
        self.by_start
            .range::<[u8], _>((Bound::Included(first), Bound::Unbounded))
            .map(|(_, region)| region)
            .take_while(move |region| end.is_empty() || region.meta.start_key.as_ref() < end)
    }

    /// Iterates over all regions in key order.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<RegionInfo>> {
        self.by_start.values()
    }

    /// Applies a leader's report unless it is stale, and removes overlapping regions.
    pub fn update(&mut self, mut region: RegionInfo) -> RegionUpdate {
        let epoch = region.epoch();
        let existing = self.by_id(region.meta.id()).cloned();
        if let Some(previous) = &existing {
            let old = previous.epoch();
            let older_epoch = epoch.version < old.version || epoch.conf_ver < old.conf_ver;
            let older_term = epoch == old && region.term != 0 && region.term < previous.term;
            if older_epoch || older_term {
                return RegionUpdate::Stale;
            }
        }
        let overlapping: Vec<Arc<RegionInfo>> = self
            .scan(&region.meta.start_key, &region.meta.end_key)
            .filter(|other| other.meta.id() != region.meta.id())
            .cloned()
            .collect();
        if overlapping.iter().any(|other| epoch.version < other.epoch().version) {
            return RegionUpdate::Stale;
        }
        let is_unchanged = existing.as_ref().is_some_and(|previous| {
            previous.meta == region.meta && previous.leader == region.leader && overlapping.is_empty()
        });
        if let Some(previous) = existing {
            if previous.meta == region.meta && previous.meta_changed_ms != 0 {
                region.meta_changed_ms = previous.meta_changed_ms;
            }
            if region.covers(&previous) {
                region.split_ms = previous.split_ms;
            }
            self.unlink(&previous);
        }
        let removed: Vec<RegionId> = overlapping.iter().map(|other| other.meta.id()).collect();
        for other in overlapping {
            if region.covers(&other) {
                self.forget_load_bounds_within(&region.meta, &other.meta);
            }
            self.unlink(&other);
            self.free_slot(other.meta.id());
        }
        // A malformed report may break this, so only the tests check it.
        if cfg!(test) {
            let remaining = self.scan(&region.meta.start_key, &region.meta.end_key).next();
            assert!(remaining.is_none(), "region {} overlaps {remaining:?}", region.meta.id());
        }
        self.link(Arc::new(region));
        if is_unchanged { RegionUpdate::Statistics } else { RegionUpdate::Changed { removed } }
    }

    /// Forgets the bounds of `source` that its merge into `merged` has removed.
    fn forget_load_bounds_within(&mut self, merged: &Region, source: &Region) {
        for bound in [&source.start_key, &source.end_key] {
            if *bound != merged.start_key && *bound != merged.end_key {
                self.load_bounds.remove(bound);
            }
        }
    }

    /// Adds a region, in the slot of its previous version if there is one.
    fn link(&mut self, region: Arc<RegionInfo>) {
        let id = region.meta.id();
        self.add_to_totals(&region, 1);
        if region.heat.load.is_some() {
            self.hot.insert(id);
        }
        self.by_start.insert(region.meta.start_key.clone(), Arc::clone(&region));
        let slot = *self.slot_by_id.entry(id).or_insert(self.slots.len());
        match self.slots.get_mut(slot) {
            Some(previous) => *previous = region,
            None => self.slots.push(region),
        }
    }

    /// Removes a region from everything but its slot.
    fn unlink(&mut self, region: &RegionInfo) {
        self.add_to_totals(region, -1);
        self.hot.remove(&region.meta.id());
        self.by_start.remove(&region.meta.start_key);
    }

    fn free_slot(&mut self, id: RegionId) {
        let Some(slot) = self.slot_by_id.remove(&id) else { return };
        self.slots.swap_remove(slot);
        if let Some(moved) = self.slots.get(slot) {
            self.slot_by_id.insert(moved.meta.id(), slot);
        }
    }

    fn add_to_totals(&mut self, region: &RegionInfo, sign: i64) {
        let bytes = sign * (region.approximate_size_bytes.min(region.weight() as u64) as i64);
        for peer in &region.meta.peers {
            let totals = self.totals.entry(peer.store_id()).or_default();
            totals.peers += sign;
            if peer.role() == PeerRole::Voter && region.pending_peers.iter().any(|p| p.id() == peer.id()) {
                totals.pending_voters += sign;
            }
            totals.peer_bytes += bytes;
            totals.weight += sign * region.weight();
        }
        if let Some(leader) = region.leader {
            let totals = self.totals.entry(leader.store_id()).or_default();
            totals.leaders += sign;
            totals.leader_bytes += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> RegionInfo {
        let meta = Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version }),
            peers: vec![Peer { id: id * 10, store_id: 1, ..Default::default() }],
            ..Default::default()
        };
        RegionInfo { leader: meta.peers.first().copied(), meta, term: 5, ..Default::default() }
    }

    fn ids<'a>(regions: impl Iterator<Item = &'a Arc<RegionInfo>>) -> Vec<u64> {
        regions.map(|region| region.meta.id).collect()
    }

    #[test]
    fn split_time_is_reset_by_split_but_not_merge() {
        let mut tree = RegionTree::default();
        let mut split_ms = |start, end, version| {
            tree.update(RegionInfo { split_ms: version, ..region(1, start, end, version) });
            tree.by_id(RegionId(1)).map(|region| region.split_ms)
        };
        assert_eq!(split_ms("", "", 1), Some(1));
        assert_eq!(split_ms("", "d", 2), Some(2));
        assert_eq!(split_ms("b", "d", 3), Some(3));
        assert_eq!(split_ms("a", "d", 4), Some(3));
        assert_eq!(split_ms("a", "", 5), Some(3));
    }

    #[test]
    fn lookups() {
        let mut tree = RegionTree::default();
        for r in [region(1, "", "b", 1), region(2, "b", "d", 1), region(3, "d", "", 1)] {
            assert_eq!(tree.update(r), RegionUpdate::Changed { removed: vec![] });
        }
        let by_key = |key: &str| tree.by_key(key.as_bytes()).map(|r| r.meta.id);
        assert_eq!(
            (by_key(""), by_key("b"), by_key("cz"), by_key("zz")),
            (Some(1), Some(2), Some(2), Some(3))
        );
        assert_eq!(tree.before_key(b"c").map(|r| r.meta.id), Some(1));
        assert_eq!(tree.before_key(b"a").map(|r| r.meta.id), None);
        assert_eq!(ids(tree.scan(b"c", b"")), [2, 3]);
        assert_eq!(ids(tree.scan(b"", b"b")), [1]);
        assert_eq!(ids(tree.scan(b"a", b"bb")), [1, 2]);
        assert_eq!(tree.by_id(RegionId(3)).map(|r| r.meta.start_key.clone()), Some("d".into()));
        assert_eq!(tree.update(region(2, "b", "d", 1)), RegionUpdate::Statistics);
    }

    #[test]
    fn split_reported_in_any_order_leaves_no_overlap() {
        for order in [[0, 1], [1, 0]] {
            let mut tree = RegionTree::default();
            tree.update(region(1, "", "", 1));
            let halves = [region(1, "m", "", 2), region(2, "", "m", 2)];
            for at in order {
                assert!(matches!(tree.update(halves[at].clone()), RegionUpdate::Changed { .. }));
            }
            assert_eq!(ids(tree.iter()), [2, 1], "order {order:?}");
            assert_eq!(tree.update(region(1, "", "", 1)), RegionUpdate::Stale);
            assert_eq!(tree.len(), 2);
        }
    }

    #[test]
    fn load_bound_lasts_until_its_merge() {
        let mut tree = RegionTree::default();
        tree.update(region(1, "", "", 1));
        tree.add_load_bounds(&["d".into(), "m".into()]);
        for piece in [region(2, "", "d", 3), region(3, "d", "m", 3), region(1, "m", "", 3)] {
            tree.update(piece);
        }
        assert!(tree.is_load_bound(b"d") && tree.is_load_bound(b"m"));
        tree.update(region(1, "d", "", 4));
        assert!(tree.is_load_bound(b"d") && !tree.is_load_bound(b"m"));
    }

    #[test]
    fn merge_removes_the_neighbor() {
        let mut tree = RegionTree::default();
        tree.update(region(1, "", "m", 2));
        tree.update(region(2, "m", "", 2));
        assert_eq!(tree.update(region(1, "", "", 3)), RegionUpdate::Changed { removed: vec![RegionId(2)] });
        assert_eq!(tree.update(region(2, "m", "", 2)), RegionUpdate::Stale);
        assert_eq!(tree.by_id(RegionId(2)), None);
        let mut old_leader = region(1, "", "", 3);
        old_leader.term = 4;
        assert_eq!(tree.update(old_leader), RegionUpdate::Stale);
    }
}
