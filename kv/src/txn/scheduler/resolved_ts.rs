//! Resolved timestamp: for each region, the timestamp at or below which no further commit can appear. Stale
//! reads depend on it.
//!
//! In each round, a leader takes a timestamp T from PD and raises `max_ts` to it. It then reads, in this
//! order, the smallest bound of the in-flight writes, the applied index A, and the smallest bound of the
//! persisted locks, and finally confirms its leadership. Let S be the minimum of T and these bounds. Every
//! commit at or below S is applied at A, because:
//!
//! - a lock applied by A keeps S below any commit timestamp that it can get;
//! - a transaction that locks after A takes its commit timestamp from PD after T, or from `max_ts`;
//! - any newer leader started after T, and takes its own timestamp before it derives commit timestamps.
//!
//! (A, S) is therefore a property of the region's log at this epoch version: any peer that has applied A can
//! serve reads at S locally. Leaders send it to followers with `CheckLeader`, which also confirms leadership
//! without a lease. That RPC bypasses Raft, so it does not wake hibernating regions.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use ahash::AHashMap;
use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_proto::errorpb;
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{
    CheckLeaderRequest, CheckLeaderResponse, Context, LeaderInfo, ReadState, StoreSafeTsRequest,
};
use rutile_proto::metapb::{self, PeerRole};
use tokio::sync::watch;

use super::Scheduler;
use crate::engine::{Cf, IterOptions};
use crate::mvcc::lock::{Lock, LockType};
use crate::raftstore::{LockWatch, PeerState, RegionSnapshot};
use crate::txn::error::{Error, Result};

/// Number of read states retained per region, because the newest ones may not be applied locally yet.
const FACTS_MAX: usize = 8;
/// Maximum number of regions whose locks are scanned in one round.
const SCANS_MAX: usize = 1024;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns a timestamp at or below which this lock cannot commit.
fn bound(lock: &Lock) -> Timestamp {
    lock.start_ts.max(Timestamp(lock.min_commit_ts.0.saturating_sub(1)))
}

/// Returns the bound of a persisted lock. Pessimistic locks have none, because their transactions take a
/// commit timestamp after prewrite. Neither do shared locks, whose commits no read observes.
fn bound_of(stored: &[u8]) -> Option<Timestamp> {
    match Lock::parse_exclusive(stored) {
        Ok(None) => None,
        Ok(Some(lock)) if lock.lock_type == LockType::Pessimistic => None,
        Ok(Some(lock)) => Some(bound(&lock)),
        Err(_) => Some(Timestamp::ZERO),
    }
}

#[derive(Default)]
enum Known {
    /// The locks are unknown and must be scanned.
    #[default]
    Nothing,
    /// A scan is in progress; holds the changes since it began, by key.
    Changes(AHashMap<Box<[u8]>, Option<Timestamp>>),
    /// Holds the bound of every lock, by key.
    All(AHashMap<Box<[u8]>, Timestamp>),
}

/// Tracks the locks of a region for one term and epoch version.
struct Tracker {
    term: u64,
    version: u64,
    known: Mutex<Known>,
}

impl LockWatch for Tracker {
    fn digest(&self, lock: &[u8]) -> Option<Timestamp> {
        bound_of(lock)
    }

    fn on_changes(&self, changes: &mut Vec<(Box<[u8]>, Option<Timestamp>)>) {
        match &mut *self.known.lock() {
            Known::Nothing => {}
            Known::Changes(changed) => changed.extend(changes.drain(..)),
            Known::All(locks) => {
                for (key, bound) in changes.drain(..) {
                    match bound {
                        Some(bound) => drop(locks.insert(key, bound)),
                        None => drop(locks.remove(&key)),
                    }
                }
            }
        }
    }

    fn on_lost(&self) {
        *self.known.lock() = Known::Nothing;
    }
}

impl Tracker {
    /// Returns the smallest bound, or `None` if the locks are unknown.
    fn smallest(&self) -> Option<Timestamp> {
        match &*self.known.lock() {
            Known::All(locks) => Some(locks.values().copied().min().unwrap_or(Timestamp::MAX)),
            Known::Nothing | Known::Changes(_) => None,
        }
    }

    /// Removes the locks in a destroyed range.
    fn forget(&self, start: &[u8], end: &[u8]) {
        let mut known = self.known.lock();
        match &mut *known {
            Known::Nothing => {}
            // The scan in progress may or may not include them.
            Known::Changes(_) => *known = Known::Nothing,
            Known::All(locks) => locks.retain(|key, _| !rutile_proto::key::in_range(key, start, end)),
        }
    }

    /// Starts buffering changes until `finish_scan` is called.
    fn begin(&self) {
        *self.known.lock() = Known::Changes(AHashMap::new());
    }

    /// Merges the scanned locks with the buffered changes. A key's last change wins, whether or not the scan
    /// saw it.
    fn finish(&self, read: AHashMap<Box<[u8]>, Timestamp>) {
        let mut known = self.known.lock();
        let Known::Changes(changed) = &mut *known else { return };
        let mut locks = read;
        for (key, bound) in changed.drain() {
            match bound {
                Some(bound) => drop(locks.insert(key, bound)),
                None => drop(locks.remove(&key)),
            }
        }
        *known = Known::All(locks);
    }
}

/// Any peer that has applied `applied_index`, at epoch `version`, can serve reads at `ts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Fact {
    version: u64,
    applied_index: u64,
    ts: Timestamp,
}

/// The resolved timestamp state of a store's regions.
#[derive(Default)]
pub struct ResolvedTs {
    trackers: Mutex<HashMap<RegionId, Arc<Tracker>>>,
    facts: DashMap<RegionId, VecDeque<Fact>, ahash::RandomState>,
}

impl ResolvedTs {
    fn learn(&self, region_id: RegionId, fact: Fact) {
        let mut facts = self.facts.entry(region_id).or_default();
        facts.retain(|known| known.version >= fact.version);
        let newer = |known: &Fact| known.version == fact.version && known.ts < fact.ts;
        if facts.back().is_none_or(newer) {
            if facts.len() == FACTS_MAX {
                facts.pop_front();
            }
            facts.push_back(fact);
        }
    }

    /// Returns the largest timestamp at which a peer may serve stale reads, or zero if there is none.
    fn safe_ts(&self, state: &PeerState) -> Timestamp {
        let version = version_of(&state.region);
        let Some(facts) = self.facts.get(&state.region.id()) else { return Timestamp::ZERO };
        let holds = |fact: &&Fact| fact.version == version && fact.applied_index <= state.applied_index;
        facts.iter().rev().find(holds).map_or(Timestamp::ZERO, |fact| fact.ts)
    }

    /// Removes the tracked locks in `[start, end)` (encoded keys; an empty end means unbounded), which were
    /// deleted outside Raft.
    pub fn forget_locks(&self, start: &[u8], end: &[u8]) {
        self.trackers.lock().values().for_each(|tracker| tracker.forget(start, end));
    }
}

fn version_of(region: &metapb::Region) -> u64 {
    region.region_epoch.map_or(0, |epoch| epoch.version)
}

/// A locally led region whose resolved timestamp awaits leadership confirmation.
struct Candidate {
    state: PeerState,
    resolved: Timestamp,
}

impl Candidate {
    fn info(&self, store_id: StoreId, with_state: bool) -> LeaderInfo {
        let own = self.state.region.peers.iter().find(|peer| peer.store_id() == store_id);
        LeaderInfo {
            region_id: self.state.region.id,
            peer_id: own.map_or(0, |peer| peer.id),
            term: self.state.term,
            region_epoch: self.state.region.region_epoch,
            read_state: with_state
                .then_some(ReadState { applied_index: self.state.applied_index, safe_ts: self.resolved.0 }),
        }
    }

    /// Returns whether this store and the `agreed` stores form a quorum, which rules out another leader.
    fn has_quorum(&self, store_id: StoreId, agreed: &[StoreId]) -> bool {
        let peers = &self.state.region.peers;
        let agrees = |peer: &metapb::Peer| peer.store_id() == store_id || agreed.contains(&peer.store_id());
        if peers.iter().any(|peer| matches!(peer.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter)) {
            return peers.iter().all(agrees);
        }
        let voters = peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
        let (mut all, mut yes) = (0, 0);
        for voter in voters {
            all += 1;
            yes += usize::from(agrees(voter));
        }
        yes * 2 > all
    }
}

impl Scheduler {
    /// Advances the resolved timestamps every `interval` until stopped.
    pub async fn advance_resolved_ts(self, interval: Duration, mut stop: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = tokio::time::sleep(interval) => {}
            }
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = self.resolve_round() => {}
            }
        }
    }

    /// Runs one round for all locally led regions.
    pub async fn resolve_round(&self) {
        let ts = match self.timestamp().await {
            Ok(ts) => ts,
            Err(error) => {
                tracing::debug!(%error, "failed to get a timestamp to advance resolved timestamps");
                return;
            }
        };
        self.concurrency().update_max_ts(ts);
        let floor = self.concurrency().smallest_in_flight(bound).unwrap_or(ts).min(ts);
        let (candidates, unread) = self.candidates(floor);
        let confirmed = self.confirm(candidates).await;
        for candidate in &confirmed {
            let fact = Fact {
                version: version_of(&candidate.state.region),
                applied_index: candidate.state.applied_index,
                ts: candidate.resolved,
            };
            self.resolved().learn(candidate.state.region.id(), fact);
        }
        self.ask_followers(&confirmed, true).await;
        if !unread.is_empty() {
            let this = self.clone();
            let read = move || unread.iter().for_each(|(region, tracker)| this.read_locks(region, tracker));
            let _ = tokio::task::spawn_blocking(read).await;
        }
    }

    /// Returns the locally led regions with their bounds, and those whose locks must be scanned first.
    #[allow(clippy::type_complexity)]
    fn candidates(&self, floor: Timestamp) -> (Vec<Candidate>, Vec<(Arc<metapb::Region>, Arc<Tracker>)>) {
        let (mut candidates, mut unread) = (Vec::new(), Vec::new());
        let mut trackers = self.resolved().trackers.lock();
        let mut here = ahash::AHashSet::new();
        for (region, leads) in self.raft().regions() {
            here.insert(region.id());
            if !leads {
                if trackers.remove(&region.id()).is_some() {
                    self.raft().watch_locks(region.id(), None);
                }
                continue;
            }
            // The applied index must be read after the in-flight writes and before the locks.
            let Some(state) = self.raft().peer_state(region.id()) else { continue };
            if !state.is_leader || state.merging || state.applied_term != state.term {
                continue;
            }
            let version = version_of(&state.region);
            let tracker = trackers.get(&region.id());
            let tracker = tracker.filter(|t| (t.term, t.version) == (state.term, version));
            match tracker.map(|tracker| (tracker, tracker.smallest())) {
                Some((_, Some(smallest))) => {
                    candidates.push(Candidate { state, resolved: floor.min(smallest) });
                }
                other if unread.len() < SCANS_MAX => {
                    let tracker = other.map_or_else(
                        || Arc::new(Tracker { term: state.term, version, known: Mutex::default() }),
                        |(tracker, _)| Arc::clone(tracker),
                    );
                    trackers.insert(region.id(), Arc::clone(&tracker));
                    unread.push((state.region, tracker));
                }
                _ => {}
            }
        }
        trackers.retain(|id, _| here.contains(id));
        self.resolved().facts.retain(|id, _| here.contains(id));
        (candidates, unread)
    }

    /// Scans the locks of a region while the tracker buffers concurrent changes.
    fn read_locks(&self, region: &metapb::Region, tracker: &Arc<Tracker>) {
        tracker.begin();
        if !self.raft().watch_locks(region.id(), Some(Arc::clone(tracker) as Arc<dyn LockWatch>)) {
            return;
        }
        let ctx = Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: region.peers.iter().find(|p| p.store_id() == self.raft().store_id()).copied(),
            ..Context::default()
        };
        let read = || -> Option<AHashMap<Box<[u8]>, Timestamp>> {
            let snapshot = self.raft().local_snapshot(&ctx).ok()?;
            let mut cursor =
                snapshot.iter(Cf::Lock, IterOptions { skip_cache: true, ..IterOptions::default() });
            let mut locks = AHashMap::new();
            let mut valid = cursor.seek_to_first().ok()?;
            while valid {
                if let Some(bound) = bound_of(cursor.value()) {
                    locks.insert(cursor.key().into(), bound);
                }
                valid = cursor.next().ok()?;
            }
            Some(locks)
        };
        match read() {
            Some(locks) => tracker.finish(locks),
            None => tracker.on_lost(),
        }
    }

    /// Returns the candidates whose leadership was confirmed at some point during this call.
    async fn confirm(&self, candidates: Vec<Candidate>) -> Vec<Candidate> {
        let store_id = self.raft().store_id();
        let still = |candidate: &Candidate, lease: bool| {
            let now = self.raft().peer_state(candidate.state.region.id());
            now.is_some_and(|now| {
                now.is_leader && now.term == candidate.state.term && (now.has_lease || !lease)
            })
        };
        let (mut confirmed, doubtful): (Vec<_>, Vec<_>) =
            candidates.into_iter().partition(|candidate| still(candidate, true));
        let agreed = self.ask_followers(&doubtful, false).await;
        let none = Vec::new();
        confirmed.extend(doubtful.into_iter().filter(|candidate| {
            let agreed = agreed.get(&candidate.state.region.id()).unwrap_or(&none);
            candidate.has_quorum(store_id, agreed) && still(candidate, false)
        }));
        confirmed
    }

    /// Sends `CheckLeader` to the stores of all followers. Returns, for each region, the stores that
    /// acknowledge the leader.
    async fn ask_followers(
        &self,
        candidates: &[Candidate],
        with_state: bool,
    ) -> HashMap<RegionId, Vec<StoreId>> {
        let own = self.raft().store_id();
        let mut by_store: HashMap<StoreId, Vec<LeaderInfo>> = HashMap::new();
        for candidate in candidates {
            for peer in candidate.state.region.peers.iter().filter(|peer| peer.store_id() != own) {
                by_store.entry(peer.store_id()).or_default().push(candidate.info(own, with_state));
            }
        }
        let Some(others) = self.other_stores() else { return HashMap::new() };
        let ask = |(store_id, regions)| async move {
            let request = CheckLeaderRequest { regions, ts: 0 };
            let answer = tokio::time::timeout(CALL_TIMEOUT, others.check_leader(store_id, request)).await;
            (store_id, answer.ok().and_then(std::result::Result::ok).unwrap_or_default())
        };
        let mut agreed: HashMap<RegionId, Vec<StoreId>> = HashMap::new();
        for (store_id, answer) in futures::future::join_all(by_store.into_iter().map(ask)).await {
            for region_id in answer.regions {
                agreed.entry(RegionId(region_id)).or_default().push(store_id);
            }
        }
        agreed
    }

    /// Records the read states that leaders send, and returns the regions whose leader this store
    /// acknowledges.
    #[must_use]
    pub fn check_leader(&self, req: &CheckLeaderRequest) -> CheckLeaderResponse {
        let mut response = CheckLeaderResponse { ts: req.ts, ..CheckLeaderResponse::default() };
        for info in &req.regions {
            let Some(state) = self.raft().peer_state(info.region_id()) else { continue };
            if state.term == info.term && state.leader.is_some_and(|leader| leader.id() == info.peer_id()) {
                response.regions.push(info.region_id);
            }
            if let Some(read) = &info.read_state {
                let fact = Fact {
                    version: info.region_epoch.map_or(0, |epoch| epoch.version),
                    applied_index: read.applied_index,
                    ts: Timestamp(read.safe_ts),
                };
                self.resolved().learn(info.region_id(), fact);
            }
        }
        response
    }

    /// Returns a local snapshot for a stale read at `ts`.
    ///
    /// # Errors
    ///
    /// Fails with `data_is_not_ready` if `ts` is above this peer's resolved timestamp, or with another region
    /// error.
    pub fn stale_snapshot(&self, ctx: &Context, ts: Timestamp) -> Result<RegionSnapshot> {
        self.raft().check(ctx)?;
        let state = self.raft().peer_state(ctx.region_id());
        let safe_ts = state.as_ref().map_or(Timestamp::ZERO, |state| self.resolved().safe_ts(state));
        if ts > safe_ts {
            let region_id = ctx.region_id();
            let peer_id = ctx.peer.map_or(0, |peer| peer.id);
            return Err(Error::from(errorpb::Error {
                message: format!("region {region_id} is resolved up to {safe_ts} here, not {ts}"),
                data_is_not_ready: Some(errorpb::DataIsNotReady {
                    region_id: region_id.get(),
                    peer_id,
                    safe_ts: safe_ts.0,
                }),
                ..errorpb::Error::default()
            }));
        }
        Ok(self.raft().local_snapshot(ctx)?)
    }

    /// Returns the minimum resolved timestamp of the local regions in a range (encoded keys; empty means
    /// all), or 0 if any of them has none.
    #[must_use]
    pub fn store_safe_ts(&self, req: &StoreSafeTsRequest) -> u64 {
        let range = req.key_range.clone().unwrap_or_default();
        let overlaps = |region: &metapb::Region| {
            (range.end_key.is_empty() || region.start_key < range.end_key)
                && (region.end_key.is_empty() || region.end_key > range.start_key)
        };
        let regions = self.raft().regions();
        let states = regions.iter().filter(|(region, _)| overlaps(region));
        let safe = states.map(|(region, _)| {
            let state = self.raft().peer_state(region.id());
            state.map_or(Timestamp::ZERO, |state| self.resolved().safe_ts(&state))
        });
        safe.min().map_or(0, |ts| ts.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tracker() -> Tracker {
        Tracker { term: 1, version: 1, known: Mutex::default() }
    }

    fn changes(list: &[(&str, Option<u64>)]) -> Vec<(Box<[u8]>, Option<Timestamp>)> {
        list.iter().map(|(key, ts)| (key.as_bytes().into(), ts.map(Timestamp))).collect()
    }

    fn read(list: &[(&str, u64)]) -> AHashMap<Box<[u8]>, Timestamp> {
        list.iter().map(|(key, ts)| (key.as_bytes().into(), Timestamp(*ts))).collect()
    }

    #[test]
    fn the_last_change_of_a_key_counts() {
        let tracker = tracker();
        tracker.on_changes(&mut changes(&[("a", Some(5))]));
        assert_eq!(tracker.smallest(), None);
        tracker.begin();
        // `a` was scanned and then removed, `b` was added and removed, and `c` was locked again.
        tracker.on_changes(&mut changes(&[
            ("a", None),
            ("b", Some(2)),
            ("b", None),
            ("c", None),
            ("c", Some(30)),
        ]));
        assert_eq!(tracker.smallest(), None);
        tracker.finish(read(&[("a", 1), ("c", 3), ("d", 40)]));
        assert_eq!(tracker.smallest(), Some(Timestamp(30)));
        tracker.on_changes(&mut changes(&[("c", None)]));
        assert_eq!(tracker.smallest(), Some(Timestamp(40)));
        tracker.on_changes(&mut changes(&[("d", None)]));
        assert_eq!(tracker.smallest(), Some(Timestamp::MAX));
        tracker.on_changes(&mut changes(&[("e", Some(50)), ("f", Some(60))]));
        tracker.forget(b"e", b"f");
        assert_eq!(tracker.smallest(), Some(Timestamp(60)), "the other locks are still tracked");
        tracker.on_lost();
        assert_eq!(tracker.smallest(), None);
    }

    #[test]
    fn changes_lost_while_reading() {
        let tracker = tracker();
        tracker.begin();
        tracker.on_lost();
        tracker.finish(read(&[("a", 1)]));
        assert_eq!(tracker.smallest(), None, "the scan may be outdated");
    }

    #[test]
    fn facts_hold_for_one_version_and_what_is_applied() {
        let known = ResolvedTs::default();
        let state = |version, applied_index| PeerState {
            region: Arc::new(metapb::Region {
                id: 1,
                region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
                ..Default::default()
            }),
            term: 1,
            is_leader: false,
            leader: None,
            has_lease: false,
            applied_index,
            applied_term: 1,
            merging: false,
        };
        let fact = |version, applied_index, ts| Fact { version, applied_index, ts: Timestamp(ts) };
        known.learn(RegionId(1), fact(1, 10, 100));
        known.learn(RegionId(1), fact(1, 20, 200));
        assert_eq!(known.safe_ts(&state(1, 9)), Timestamp::ZERO);
        assert_eq!(known.safe_ts(&state(1, 19)), Timestamp(100));
        assert_eq!(known.safe_ts(&state(1, 20)), Timestamp(200));
        known.learn(RegionId(1), fact(1, 15, 150));
        assert_eq!(known.safe_ts(&state(1, 20)), Timestamp(200), "the safe timestamp never decreases");
        assert_eq!(known.safe_ts(&state(2, 20)), Timestamp::ZERO, "split or merged since");
        known.learn(RegionId(1), fact(2, 30, 300));
        assert_eq!(known.safe_ts(&state(1, 99)), Timestamp::ZERO);
        assert_eq!(known.safe_ts(&state(2, 30)), Timestamp(300));
    }

    #[test]
    fn quorums() {
        let peer = |store_id, role: PeerRole| metapb::Peer {
            id: store_id,
            store_id,
            role: role.into(),
            ..Default::default()
        };
        let candidate = |roles: &[PeerRole]| {
            let peers = roles.iter().zip(1..).map(|(role, store)| peer(store, *role)).collect();
            let state = PeerState {
                region: Arc::new(metapb::Region { id: 1, peers, ..Default::default() }),
                term: 1,
                is_leader: true,
                leader: None,
                has_lease: false,
                applied_index: 1,
                applied_term: 1,
                merging: false,
            };
            Candidate { state, resolved: Timestamp(1) }
        };
        use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
        assert!(candidate(&[Voter]).has_quorum(StoreId(1), &[]));
        assert!(!candidate(&[Voter, Voter]).has_quorum(StoreId(1), &[]));
        assert!(candidate(&[Voter, Voter, Voter]).has_quorum(StoreId(1), &[StoreId(3)]));
        assert!(
            !candidate(&[Voter, Voter, Voter, Learner]).has_quorum(StoreId(1), &[StoreId(4)]),
            "a learner has no vote"
        );
        assert!(
            !candidate(&[Voter, Voter, DemotingVoter, IncomingVoter])
                .has_quorum(StoreId(1), &[StoreId(2), StoreId(3)])
        );
        assert!(
            candidate(&[Voter, Voter, DemotingVoter, IncomingVoter])
                .has_quorum(StoreId(1), &[StoreId(2), StoreId(3), StoreId(4)])
        );
    }
}
