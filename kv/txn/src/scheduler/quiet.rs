//! Quiet regions: subscribed regions without locks or recent writes, which share one resolved timestamp, so
//! that a round does nothing for each of them.
//!
//! A region becomes quiet when a quorum has acknowledged its leader. The other stores of that quorum become
//! *witnesses*. The timestamp of a later round holds for every quiet region if, after taking it, the round
//! finds that:
//!
//! 1. the region has applied nothing since it had no locks;
//! 2. no local peer has changed or given up a write, so this store still leads it;
//! 3. no peer of a witness has changed, so the quorum has elected no other leader.
//!
//! Any doubt *wakes* the region, or all of them. They then take part in the rounds again, so a false alarm is
//! harmless.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::{RegionId, StoreId, Timestamp};

/// Number of rounds in which a region must have applied nothing before it becomes quiet.
fn idle_rounds_min() -> u32 {
    if in_unit_tests!() { 2 } else { 10 }
}

/// The regions that have woken since a feed last asked.
pub(crate) type WokenRegions = Mutex<BTreeSet<RegionId>>;

/// The state in which a round has found a leader without locks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IdleState {
    pub term: u64,
    pub version: u64,
    pub applied_index: u64,
}

#[derive(Default)]
struct Subscribed {
    subscriptions: usize,
    /// The last idle state, and the number of rounds that have found it again.
    state: IdleState,
    idle_rounds: u32,
}

/// The regions of a store that have change feed subscriptions.
#[derive(Default)]
pub(super) struct SubscribedRegions {
    regions: HashMap<RegionId, Subscribed>,
    /// The regions that are not quiet.
    active: BTreeSet<RegionId>,
    /// The resolved timestamp of the quiet regions. It may decrease.
    quiet_ts: Timestamp,
    /// The `peers_version` of this store and of each witness, for which the regions are quiet.
    local_version: u64,
    witnesses: BTreeMap<StoreId, u64>,
    listeners: Vec<Weak<WokenRegions>>,
}

impl SubscribedRegions {
    pub fn subscribe(&mut self, region_id: RegionId) {
        let region = self.regions.entry(region_id).or_default();
        region.subscriptions += 1;
        if region.subscriptions == 1 {
            self.active.insert(region_id);
        }
    }

    pub fn unsubscribe(&mut self, region_id: RegionId) {
        let region = self.regions.get_mut(&region_id).expect("the region is subscribed");
        region.subscriptions -= 1;
        if region.subscriptions == 0 {
            self.regions.remove(&region_id);
            self.active.remove(&region_id);
        }
    }

    pub fn is_empty(&self) -> bool {
        self.regions.is_empty()
    }

    /// Returns the regions that a round must examine.
    pub fn active(&self) -> Vec<RegionId> {
        self.active.iter().copied().collect()
    }

    pub fn quiet_ts(&self) -> Timestamp {
        self.quiet_ts
    }

    /// Returns the state of a region if it is quiet.
    pub fn quiet_state(&self, region_id: RegionId) -> Option<IdleState> {
        let region = self.regions.get(&region_id).filter(|_| !self.active.contains(&region_id))?;
        Some(region.state)
    }

    /// Returns a set to which regions are added as they wake.
    pub fn listen(&mut self) -> Arc<WokenRegions> {
        let woken = Arc::<WokenRegions>::default();
        self.listeners.retain(|listener| listener.strong_count() > 0);
        self.listeners.push(Arc::downgrade(&woken));
        woken
    }

    /// Wakes the regions that have applied entries, or all if a local peer has changed. Returns the witnesses
    /// to check, with their expected versions.
    pub fn begin_round(&mut self, applied: Vec<RegionId>, local_version: u64) -> BTreeMap<StoreId, u64> {
        self.wake(applied);
        if std::mem::replace(&mut self.local_version, local_version) != local_version {
            self.wake_all();
        }
        self.witnesses.clone()
    }

    /// Advances the quiet regions to the round's timestamp, or wakes them all if a witness has not confirmed
    /// its version.
    pub fn end_round(&mut self, ts: Timestamp, is_witnessed: bool) {
        if !is_witnessed {
            self.wake_all();
        }
        self.quiet_ts = ts;
    }

    /// Returns whether [`SubscribedRegions::count_idle_round`] would let the region become quiet.
    pub fn is_due(&self, region_id: RegionId, state: IdleState) -> bool {
        let region = self.regions.get(&region_id);
        region.is_some_and(|region| region.state == state && region.idle_rounds >= idle_rounds_min() - 1)
    }

    /// Counts a round that has found a region without locks. Returns whether the region may become quiet.
    pub fn count_idle_round(&mut self, region_id: RegionId, state: IdleState) -> bool {
        let Some(region) = self.regions.get_mut(&region_id) else { return false };
        region.idle_rounds = if region.state == state { region.idle_rounds.saturating_add(1) } else { 0 };
        region.state = state;
        region.idle_rounds >= idle_rounds_min()
    }

    /// Makes a region quiet, after the end of a round in which `witnesses` have acknowledged its leader.
    pub fn make_quiet(&mut self, region_id: RegionId, witnesses: impl Iterator<Item = (StoreId, u64)>) {
        assert!(
            self.regions.contains_key(&region_id),
            "region {region_id} becomes quiet without a subscription"
        );
        self.active.remove(&region_id);
        for (store_id, version) in witnesses {
            // If the store has changed since an earlier acknowledgement, the next round must notice.
            self.witnesses.entry(store_id).or_insert(version);
        }
    }

    fn wake_all(&mut self) {
        self.wake(self.regions.keys().copied().collect());
    }

    fn wake(&mut self, mut regions: Vec<RegionId>) {
        regions.retain(|id| self.regions.contains_key(id) && self.active.insert(*id));
        for listener in self.listeners.iter().filter_map(Weak::upgrade) {
            listener.lock().extend(regions.iter().copied());
        }
        if self.active.len() == self.regions.len() {
            self.witnesses.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATE: IdleState = IdleState { term: 6, version: 1, applied_index: 9 };
    const BOTH: [RegionId; 2] = [RegionId(1), RegionId(2)];

    /// Runs a round at local version 1 in which store 2 acknowledges all leaders.
    fn idle_round(regions: &mut SubscribedRegions, witness_version: u64) {
        regions.begin_round(Vec::new(), 1);
        regions.end_round(Timestamp(100), true);
        for id in regions.active() {
            if regions.count_idle_round(id, STATE) {
                regions.make_quiet(id, std::iter::once((StoreId(2), witness_version)));
            }
        }
    }

    fn quiet() -> (SubscribedRegions, Arc<WokenRegions>) {
        let mut regions = SubscribedRegions::default();
        let woken = regions.listen();
        for id in BOTH {
            regions.subscribe(id);
        }
        for _ in 0..=idle_rounds_min() {
            assert_eq!(regions.active(), BOTH);
            idle_round(&mut regions, 7);
        }
        assert!(regions.active().is_empty() && woken.lock().is_empty());
        (regions, woken)
    }

    #[test]
    fn write_wakes_only_its_region() {
        let (mut regions, woken) = quiet();
        regions.begin_round(vec![RegionId(1), RegionId(3)], 1);
        assert_eq!(*woken.lock(), BTreeSet::from([RegionId(1)]));
        assert_eq!(BOTH.map(|id| regions.quiet_state(id)), [None, Some(STATE)]);
        assert!(!regions.count_idle_round(RegionId(1), IdleState { applied_index: 10, ..STATE }));
    }

    #[test]
    fn change_of_any_peer_wakes_all_for_one_round() {
        for (local_version, is_witnessed) in [(2, true), (1, false)] {
            let (mut regions, woken) = quiet();
            regions.begin_round(Vec::new(), local_version);
            regions.end_round(Timestamp(200), is_witnessed);
            assert_eq!(*woken.lock(), BTreeSet::from(BOTH));
            idle_round(&mut regions, 8);
            assert!(regions.active().is_empty());
            assert_eq!(regions.begin_round(Vec::new(), 1), BTreeMap::from([(StoreId(2), 8)]));
        }
    }

    #[test]
    fn witness_keeps_its_oldest_version() {
        let (mut regions, _) = quiet();
        regions.begin_round(vec![RegionId(1)], 1);
        idle_round(&mut regions, 8);
        assert_eq!(regions.begin_round(Vec::new(), 1), BTreeMap::from([(StoreId(2), 7)]));
        for id in BOTH {
            regions.unsubscribe(id);
        }
        assert!(regions.is_empty() && regions.begin_round(Vec::new(), 1).is_empty());
    }
}
