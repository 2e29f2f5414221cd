//! Resolved timestamp: for each region, the timestamp at or below which no further commit can appear. Stale
//! reads depend on it.
//!
//! In each round, a leader takes a timestamp T from PD and raises `max_ts` to it. It then reads, in this
//! order, the smallest bound of the in-flight writes, and the smallest bound of the persisted locks as of an
//! applied index A, and finally confirms its leadership. Let S be the minimum of T and these bounds. Every
//! commit at or below S is applied at A, because:
//!
//! - a lock applied by A keeps S below any commit timestamp that it can get;
//! - a transaction that locks after A takes its commit timestamp from PD after T, or from `max_ts`;
//! - any newer leader started after T, and takes its own timestamp before it derives commit timestamps.
//!
//! (A, S) is therefore a property of the region's log at this epoch version: any peer that has applied A can
//! serve reads at S locally. Leaders send it to followers with `CheckLeader`, which also confirms leadership
//! without a lease. That RPC bypasses Raft, so it does not wake hibernating regions.
//!
//! A round covers the active regions, but only a bounded number of hibernating regions, which take turns. A
//! stale read that finds such a region behind goes to its leader. While change feeds are subscribed,
//! additional rounds cover their regions, hibernating or not, except that the quiet regions are covered as a
//! whole.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use dashmap::DashMap;
use futures::StreamExt;
use futures::future::{join, join_all};
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use rutile_kv_raftstore::region::leader_context;
use rutile_kv_raftstore::{AppliedRegions, PeerStatus, RaftKv, RegionSnapshot};
use rutile_proto::errorpb;
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::kvrpcpb::{
    CheckLeaderRequest, CheckLeaderResponse, CommandPri, Context, KeyRange, LeaderInfo, ReadState,
    StoreSafeTsRequest,
};
use rutile_proto::metapb::{self, PeerRole};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep_until};

use super::blocking::run_blocking;
use super::lock_tracker::{LockTracker, bound};
use super::quiet::{IdleState, SubscribedRegions, WokenRegions};
use super::store_rpc::StoreRpc;
use crate::error::{Error, Result};
use crate::lock_manager::concurrency::ConcurrencyManager;
use crate::lock_manager::memory_locks::MemoryLocks;
use crate::lock_manager::span::KeySpan;
use crate::mvcc::lock::Lock;
use crate::mvcc::reader::MvccReader;
use crate::timestamps::StoreTimestamps;

/// Number of read states retained per region, because the newest states may not be applied locally yet.
const READ_STATES_MAX: usize = 8;
/// Maximum number of regions whose locks are scanned in one round.
const SCANS_MAX: usize = 1024;
/// Maximum number of hibernating regions in one round, on average.
const HIBERNATING_MAX: usize = 1024;
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which a silent witness is replaced.
const WITNESS_TIMEOUT: Duration = Duration::from_millis(500);
/// Interval of the rounds for regions with change feeds.
const FEED_INTERVAL: Duration = Duration::from_millis(100);

/// Any peer that has applied `applied_index`, at epoch `version`, can serve reads at `ts`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SafeReadState {
    version: u64,
    applied_index: u64,
    ts: Timestamp,
}

/// The resolved timestamp state of a store's regions.
#[derive(Default)]
pub struct ResolvedTs {
    trackers: Mutex<HashMap<RegionId, Arc<LockTracker>>>,
    read_states: DashMap<RegionId, VecDeque<SafeReadState>, ahash::RandomState>,
    rounds: AtomicUsize,
    /// Number of hibernating leaders in the last round.
    hibernating: AtomicUsize,
    subscribed: Arc<Mutex<SubscribedRegions>>,
    /// The quiet regions that have applied entries since the last round for change feeds.
    applied: Arc<AppliedRegions>,
    new_subscription: Notify,
    /// Announces the end of each round, and holds whether the rounds have stopped.
    round_ends: watch::Sender<bool>,
}

/// Keeps a region in the rounds for change feeds until it is dropped.
pub(crate) struct SubscribedRegion {
    region_id: RegionId,
    subscribed: Arc<Mutex<SubscribedRegions>>,
}

impl Drop for SubscribedRegion {
    fn drop(&mut self) {
        self.subscribed.lock().unsubscribe(self.region_id);
    }
}

/// The locally led regions that a round covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoundScope {
    All,
    Subscribed,
}

impl ResolvedTs {
    /// Adds a region to the rounds for change feeds, and starts one.
    pub(crate) fn subscribe(&self, region_id: RegionId) -> SubscribedRegion {
        self.subscribed.lock().subscribe(region_id);
        self.new_subscription.notify_one();
        SubscribedRegion { region_id, subscribed: Arc::clone(&self.subscribed) }
    }

    fn has_subscribers(&self) -> bool {
        !self.subscribed.lock().is_empty()
    }

    /// Returns a set that collects the quiet regions which wake, for [`ResolvedTs::poll_quiet`].
    pub(crate) fn listen_for_wakes(&self) -> Arc<WokenRegions> {
        self.subscribed.lock().listen()
    }

    /// Returns the resolved timestamp of the quiet regions, and the regions for which it does not hold
    /// because they have woken since the previous call.
    pub(crate) fn poll_quiet(&self, woken: &WokenRegions) -> (Timestamp, BTreeSet<RegionId>) {
        let subscribed = self.subscribed.lock();
        let woken = std::mem::take(&mut *woken.lock());
        (subscribed.quiet_ts(), woken)
    }

    /// Returns whether a region is quiet at this term and epoch version.
    pub(crate) fn is_quiet(&self, region_id: RegionId, term: u64, version: u64) -> bool {
        let quiet = self.subscribed.lock().quiet_state(region_id);
        quiet.is_some_and(|quiet| (quiet.term, quiet.version) == (term, version))
    }

    /// Like [`ResolvedTs::safe_ts`], for a subscribed region, which may be quiet.
    pub(crate) fn feed_ts(&self, state: &PeerStatus) -> Timestamp {
        let safe_ts = self.safe_ts(state);
        let subscribed = self.subscribed.lock();
        let is_quiet = subscribed.quiet_state(state.region.id()).is_some_and(|quiet| {
            quiet.version == epoch_version(&state.region) && quiet.applied_index <= state.applied_index
        });
        if is_quiet { safe_ts.max(subscribed.quiet_ts()) } else { safe_ts }
    }

    /// Returns a receiver that is notified after each round, and holds whether the rounds have stopped.
    pub(crate) fn rounds(&self) -> watch::Receiver<bool> {
        self.round_ends.subscribe()
    }

    /// Returns the start timestamps of the `limit` transactions that hold back a region the most.
    pub(crate) fn lock_owners(&self, region_id: RegionId, limit: usize) -> Vec<Timestamp> {
        let tracker = self.trackers.lock().get(&region_id).cloned();
        tracker.map(|tracker| tracker.owners(limit)).unwrap_or_default()
    }

    /// Returns encoded keys at which to look for one of a transaction's locks in a region.
    pub(crate) fn lock_keys(&self, region_id: RegionId, start_ts: Timestamp) -> Vec<Vec<u8>> {
        let tracker = self.trackers.lock().get(&region_id).cloned();
        tracker.map(|tracker| tracker.keys_of(start_ts)).unwrap_or_default()
    }

    fn record(&self, region_id: RegionId, read_state: SafeReadState) {
        let mut states = self.read_states.entry(region_id).or_default();
        states.retain(|existing| existing.version >= read_state.version);
        let newer =
            |existing: &SafeReadState| existing.version == read_state.version && existing.ts < read_state.ts;
        if states.back().is_none_or(newer) {
            if states.len() == READ_STATES_MAX {
                states.pop_front();
            }
            states.push_back(read_state);
        }
    }

    /// Returns the largest timestamp at which a peer may serve stale reads, or zero if there is none.
    pub(crate) fn safe_ts(&self, state: &PeerStatus) -> Timestamp {
        let version = epoch_version(&state.region);
        let Some(read_states) = self.read_states.get(&state.region.id()) else { return Timestamp::ZERO };
        let is_usable = |read_state: &&SafeReadState| {
            read_state.version == version && read_state.applied_index <= state.applied_index
        };
        read_states.iter().rev().find(is_usable).map_or(Timestamp::ZERO, |read_state| read_state.ts)
    }

    /// Removes the tracked locks in `[start, end)` (encoded keys; an empty end means unbounded), which were
    /// deleted outside Raft.
    pub fn remove_locks(&self, start: &[u8], end: &[u8]) {
        self.trackers.lock().values().for_each(|tracker| tracker.remove_range(start, end));
    }
}

fn epoch_version(region: &metapb::Region) -> u64 {
    region.region_epoch.map_or(0, |epoch| epoch.version)
}

fn idle_state(state: &PeerStatus) -> IdleState {
    IdleState { term: state.term, version: epoch_version(&state.region), applied_index: state.applied_index }
}

/// A locally led region whose resolved timestamp awaits leadership confirmation.
struct Candidate {
    state: PeerStatus,
    resolved: Timestamp,
    /// Whether the region is known to have no prewrite locks at the applied index of `state`.
    is_idle: bool,
    /// Whether the region may become quiet in this round. A leader lease is not enough for that, because a
    /// lease expires.
    needs_witnesses: bool,
}

/// The responses to a broadcast of `CheckLeader`.
#[derive(Default)]
struct Acknowledgements {
    stores: HashMap<RegionId, Vec<StoreId>>,
    /// The `peers_version` in each store's response.
    versions: HashMap<StoreId, u64>,
}

impl Acknowledgements {
    /// Returns the stores that have acknowledged a leader.
    fn of(&self, candidate: &Candidate) -> &[StoreId] {
        self.stores.get(&candidate.state.region.id()).map_or(&[][..], Vec::as_slice)
    }
}

impl Candidate {
    fn info(&self, store_id: StoreId, with_state: bool) -> LeaderInfo {
        let local_peer = self.state.region.peers.iter().find(|peer| peer.store_id() == store_id);
        LeaderInfo {
            region_id: self.state.region.id,
            peer_id: local_peer.map_or(0, |peer| peer.id),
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
        let mut total = 0;
        let mut votes = 0;
        for voter in voters {
            total += 1;
            votes += usize::from(agrees(voter));
        }
        votes * 2 > total
    }
}

/// Advances the resolved timestamps of a store's regions, and serves the requests that depend on them. Cheap
/// to clone.
#[derive(Clone)]
pub struct Resolver {
    pub(super) raft: Arc<dyn RaftKv>,
    pub(super) timestamps: Arc<StoreTimestamps>,
    pub(super) concurrency: ConcurrencyManager,
    pub(super) memory_locks: MemoryLocks,
    pub(super) store_rpc: Arc<OnceLock<Arc<dyn StoreRpc>>>,
    pub(super) state: Arc<ResolvedTs>,
}

impl Resolver {
    /// Advances the resolved timestamps until stopped. A round for all regions runs every `interval`, unless
    /// `interval` is zero. Rounds for the regions with change feeds run more often.
    pub async fn run(self, interval: Duration, mut stop: watch::Receiver<bool>) {
        let rounds = async {
            let mut all_at = Instant::now() + interval;
            let mut subscribed_at = Instant::now();
            loop {
                let scope = tokio::select! {
                    biased;
                    () = sleep_until(all_at), if !interval.is_zero() => RoundScope::All,
                    () = self.state.new_subscription.notified() => RoundScope::Subscribed,
                    () = sleep_until(subscribed_at), if self.state.has_subscribers() => RoundScope::Subscribed,
                };
                if scope == RoundScope::Subscribed {
                    subscribed_at = Instant::now() + FEED_INTERVAL;
                }
                self.resolve_round(scope).await;
                if scope == RoundScope::All {
                    all_at = Instant::now() + interval;
                }
            }
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            () = rounds => {}
        }
        self.state.round_ends.send_replace(true);
    }

    /// Runs one round. Rounds must not overlap.
    async fn resolve_round(&self, scope: RoundScope) {
        let ts = match self.timestamps.allocate().await {
            Ok(ts) => ts,
            Err(error) => {
                tracing::debug!(%error, "failed to get a timestamp to advance resolved timestamps");
                return;
            }
        };
        self.concurrency.update_max_ts(ts);
        let upper_bound = self.concurrency.smallest_in_flight(bound).unwrap_or(ts).min(ts);
        let witnesses = match scope {
            RoundScope::All => BTreeMap::new(),
            RoundScope::Subscribed => self.begin_quiet_round(),
        };
        let (candidates, outdated) = self.resolve_candidates(upper_bound, scope);
        let ((confirmed, acks), is_witnessed) =
            join(self.confirm_leadership(candidates), self.check_witnesses(witnesses)).await;
        if scope == RoundScope::Subscribed {
            self.end_quiet_round(upper_bound, is_witnessed, &confirmed, &acks);
        }
        for candidate in &confirmed {
            assert!(
                candidate.resolved <= self.concurrency.max_ts(),
                "a commit timestamp could still be derived below the resolved timestamp {}",
                candidate.resolved
            );
            let read_state = SafeReadState {
                version: epoch_version(&candidate.state.region),
                applied_index: candidate.state.applied_index,
                ts: candidate.resolved,
            };
            self.state.record(candidate.state.region.id(), read_state);
        }
        self.state.round_ends.send_replace(false);
        if scope == RoundScope::All {
            let this = self.clone();
            let broadcast = async move { drop(this.broadcast_check_leader(&confirmed, true).await) };
            // An unresponsive store must not delay the next round for change feeds.
            if self.state.has_subscribers() { drop(tokio::spawn(broadcast)) } else { broadcast.await }
        }
        if !outdated.is_empty() {
            let raft = Arc::clone(&self.raft);
            let read = move || outdated.iter().for_each(|(region, tracker)| tracker.refresh(&*raft, region));
            let _ = run_blocking(CommandPri::Normal, read).await;
        }
    }

    /// Wakes the quiet regions that have changed here, and returns the witnesses of the others. This must
    /// follow the reading of the in-flight writes, each of which wakes its region before it ends.
    fn begin_quiet_round(&self) -> BTreeMap<StoreId, u64> {
        let applied = std::mem::take(&mut *self.state.applied.lock());
        self.state.subscribed.lock().begin_round(applied, self.raft.peers_version())
    }

    /// Returns whether all witnesses still have the given `peers_version`.
    async fn check_witnesses(&self, witnesses: BTreeMap<StoreId, u64>) -> bool {
        let check = |(store_id, version): (StoreId, u64)| async move {
            let response = self.send_check_leader(store_id, Vec::new(), WITNESS_TIMEOUT).await;
            response.is_some_and(|response| response.peers_version == version)
        };
        let checks: Vec<_> = witnesses.into_iter().map(check).collect();
        !join_all(checks).await.contains(&false)
    }

    /// Advances the quiet regions to `ts`, and makes a confirmed region quiet if it has been idle for long
    /// enough.
    fn end_quiet_round(
        &self,
        ts: Timestamp,
        is_witnessed: bool,
        confirmed: &[Candidate],
        acks: &Acknowledgements,
    ) {
        let raft = &self.raft;
        let mut subscribed = self.state.subscribed.lock();
        subscribed.end_round(ts, is_witnessed);
        for candidate in confirmed.iter().filter(|candidate| candidate.is_idle) {
            let region = &candidate.state.region;
            let applied_index = candidate.state.applied_index;
            if subscribed.count_idle_round(region.id(), idle_state(&candidate.state))
                && candidate.has_quorum(raft.store_id(), acks.of(candidate))
                && raft.watch_applied(region.id(), applied_index, &self.state.applied)
            {
                let witnesses =
                    acks.of(candidate).iter().map(|store_id| (*store_id, acks.versions[store_id]));
                subscribed.make_quiet(region.id(), witnesses);
            }
        }
    }

    /// Returns the locally led regions with their bounds, and the regions whose trackers must read locks from
    /// the engine.
    #[allow(clippy::type_complexity)]
    fn resolve_candidates(
        &self,
        upper_bound: Timestamp,
        scope: RoundScope,
    ) -> (Vec<Candidate>, Vec<(Arc<metapb::Region>, Arc<LockTracker>)>) {
        let mut candidates = Vec::new();
        let mut outdated = Vec::new();
        let mut trackers = self.state.trackers.lock();
        let mut local_regions = ahash::AHashSet::new();
        let covers_all = scope == RoundScope::All;
        let round = self.state.rounds.fetch_add(usize::from(covers_all), Ordering::Relaxed);
        let turns = self.state.hibernating.load(Ordering::Relaxed).div_ceil(HIBERNATING_MAX).max(1);
        let mut hibernating = 0;
        let regions = if covers_all {
            self.raft.regions()
        } else {
            let active = self.state.subscribed.lock().active();
            let states = active.into_iter().filter_map(|region_id| self.raft.peer_status(region_id));
            states.map(|state| (state.region, state.is_leader)).collect()
        };
        for (region, is_leader) in regions {
            local_regions.insert(region.id());
            if !is_leader {
                if trackers.remove(&region.id()).is_some() {
                    self.raft.set_lock_observer(region.id(), None);
                }
                continue;
            }
            // The applied index must be read after the in-flight writes.
            let Some(mut state) = self.raft.peer_status(region.id()) else { continue };
            if !state.is_leader || state.merging || state.applied_term != state.term {
                continue;
            }
            hibernating += usize::from(state.hibernating);
            if covers_all && state.hibernating && hibernating % turns != round % turns {
                continue;
            }
            let version = epoch_version(&state.region);
            let tracker = match trackers.get(&region.id()) {
                Some(tracker) if (tracker.term, tracker.version) == (state.term, version) => {
                    Arc::clone(tracker)
                }
                _ => {
                    let tracker = Arc::new(LockTracker::new(state.term, version));
                    trackers.insert(region.id(), Arc::clone(&tracker));
                    tracker
                }
            };
            if outdated.len() < SCANS_MAX && tracker.needs_refresh() {
                outdated.push((Arc::clone(&state.region), Arc::clone(&tracker)));
            }
            if let Some(smallest) = tracker.min_bound() {
                // A commit may have removed a lock since the status was read.
                let seen_index = tracker.applied_index();
                // The locks of entries beyond the status may not have been in the tracker yet.
                let is_idle = smallest == Timestamp::MAX && seen_index <= state.applied_index;
                state.applied_index = state.applied_index.max(seen_index);
                let needs_witnesses = is_idle
                    && !covers_all
                    && self.state.subscribed.lock().is_due(region.id(), idle_state(&state));
                let resolved = upper_bound.min(smallest);
                candidates.push(Candidate { state, resolved, is_idle, needs_witnesses });
            }
        }
        if covers_all {
            self.state.hibernating.store(hibernating, Ordering::Relaxed);
            trackers.retain(|id, _| local_regions.contains(id));
            self.state.read_states.retain(|id, _| local_regions.contains(id));
        }
        (candidates, outdated)
    }

    /// Returns the encoded bounds of locally led regions that have no lock of a transaction which started at
    /// or before `max_ts`. Unlike a scan of each region, this wakes none of them. It may omit any region.
    ///
    /// # Errors
    ///
    /// Fails if `max_ts` is in the future.
    pub async fn unlocked_regions(&self, max_ts: Timestamp) -> Result<Vec<KeyRange>> {
        self.timestamps.observe_ts(max_ts).await?;
        if self.concurrency.smallest_in_flight(|lock| lock.start_ts).is_some_and(|oldest| oldest <= max_ts) {
            return Ok(Vec::new());
        }
        let this = self.clone();
        let find = move || {
            let states =
                this.raft.regions().into_iter().filter_map(|(region, _)| this.raft.peer_status(region.id()));
            let leaders =
                states.filter(|state| state.is_leader && !state.merging && state.applied_term == state.term);
            let unlocked = leaders.filter(|state| this.is_unlocked(state, max_ts) == Some(true));
            unlocked
                .map(|state| Candidate { state, resolved: max_ts, is_idle: false, needs_witnesses: false })
                .collect()
        };
        let (confirmed, _) = self.confirm_leadership(run_blocking(CommandPri::Normal, find).await?).await;
        let bounds = |Candidate { state, .. }| KeyRange {
            start_key: state.region.start_key.clone(),
            end_key: state.region.end_key.clone(),
        };
        Ok(confirmed.into_iter().map(bounds).collect())
    }

    /// Returns whether a leader's region has no lock from `max_ts` or earlier, or `None` if that is unknown.
    fn is_unlocked(&self, state: &PeerStatus, max_ts: Timestamp) -> Option<bool> {
        // A lock may move from memory to storage, but never back.
        let memory = self.memory_locks.view(&state.region, state.term);
        let in_memory = memory.locked_keys(&KeySpan::default(), false, 1, |lock| lock.start_ts <= max_ts);
        let is_old = |lock: &Lock| lock.start_ts <= max_ts;
        let snapshot = self.raft.local_snapshot(&leader_context(&state.region, self.raft.store_id())).ok()?;
        let stored = MvccReader::new(snapshot).scan_locks(&[], &[], 1, is_old).ok()?;
        Some(in_memory.is_empty() && stored.is_empty() && memory.is_current())
    }

    /// Returns the candidates whose leadership was confirmed at some point during this call, and the
    /// acknowledgements for the candidates that have no lease or need witnesses.
    async fn confirm_leadership(&self, candidates: Vec<Candidate>) -> (Vec<Candidate>, Acknowledgements) {
        let store_id = self.raft.store_id();
        let is_still_leader = |candidate: &Candidate, require_lease: bool| {
            let status = self.raft.peer_status(candidate.state.region.id());
            status.is_some_and(|status| {
                status.is_leader
                    && status.term == candidate.state.term
                    && status.region.region_epoch == candidate.state.region.region_epoch
                    && (status.has_lease || !require_lease)
            })
        };
        let (mut confirmed, asked): (Vec<_>, Vec<_>) = candidates
            .into_iter()
            .partition(|candidate| !candidate.needs_witnesses && is_still_leader(candidate, true));
        let acks = self.broadcast_check_leader(&asked, false).await;
        confirmed.extend(asked.into_iter().filter(|candidate| {
            let require_lease = !candidate.has_quorum(store_id, acks.of(candidate));
            is_still_leader(candidate, require_lease)
        }));
        (confirmed, acks)
    }

    /// Sends `CheckLeader` to the stores of all followers.
    async fn broadcast_check_leader(&self, candidates: &[Candidate], with_state: bool) -> Acknowledgements {
        let local_store_id = self.raft.store_id();
        let mut by_store: BTreeMap<StoreId, Vec<LeaderInfo>> = BTreeMap::new();
        for candidate in candidates {
            for peer in candidate.state.region.peers.iter().filter(|peer| peer.store_id() != local_store_id) {
                by_store.entry(peer.store_id()).or_default().push(candidate.info(local_store_id, with_state));
            }
        }
        let send = |(store_id, regions)| async move {
            (store_id, self.send_check_leader(store_id, regions, CALL_TIMEOUT).await.unwrap_or_default())
        };
        let mut acks = Acknowledgements::default();
        let mut responses: FuturesUnordered<_> = by_store.into_iter().map(send).collect();
        while let Some((store_id, response)) = responses.next().await {
            acks.versions.insert(store_id, response.peers_version);
            for region_id in response.regions {
                acks.stores.entry(RegionId(region_id)).or_default().push(store_id);
            }
            let is_confirmed =
                |candidate: &Candidate| candidate.has_quorum(local_store_id, acks.of(candidate));
            // Change feeds do not wait for an unresponsive minority.
            if !with_state && self.state.has_subscribers() && candidates.iter().all(is_confirmed) {
                break;
            }
        }
        acks
    }

    /// Sends `CheckLeader` to one store. Returns `None` if it fails.
    async fn send_check_leader(
        &self,
        store_id: StoreId,
        regions: Vec<LeaderInfo>,
        timeout: Duration,
    ) -> Option<CheckLeaderResponse> {
        let call = self.store_rpc.get()?.check_leader(store_id, CheckLeaderRequest { regions, ts: 0 });
        tokio::time::timeout(timeout, call).await.ok()?.ok()
    }

    /// Records the read states that leaders send, and returns the regions whose leader this store
    /// acknowledges.
    #[must_use]
    pub fn check_leader(&self, req: &CheckLeaderRequest) -> CheckLeaderResponse {
        // Read first, so that any later change of the peers below changes it.
        let peers_version = self.raft.peers_version();
        let mut response =
            CheckLeaderResponse { ts: req.ts, peers_version, ..CheckLeaderResponse::default() };
        for info in &req.regions {
            let Some(state) = self.raft.peer_status(info.region_id()) else { continue };
            // After a split that the leader has not applied yet, the new region may have a leader of its own.
            let [known, claimed] =
                [state.region.region_epoch, info.region_epoch].map(|e| e.map(|epoch| epoch.version));
            if state.term == info.term
                && state.leader.is_some_and(|leader| leader.id() == info.peer_id())
                && claimed.is_none_or(|claimed| known <= Some(claimed))
            {
                response.regions.push(info.region_id);
            }
            if let Some(read) = &info.read_state {
                let read_state = SafeReadState {
                    version: info.region_epoch.map_or(0, |epoch| epoch.version),
                    applied_index: read.applied_index,
                    ts: Timestamp(read.safe_ts),
                };
                self.state.record(info.region_id(), read_state);
            }
        }
        response
    }

    /// Returns whether the snapshot's region is still in the snapshot's term, and is resolved up to `ts`.
    pub(crate) fn has_resolved(&self, snapshot: &RegionSnapshot, ts: Timestamp) -> bool {
        let state = self.raft.peer_status(snapshot.region().id());
        state.is_some_and(|state| state.term == snapshot.term() && ts <= self.state.safe_ts(&state))
    }

    /// Returns a local snapshot for a stale read at `ts`.
    ///
    /// # Errors
    ///
    /// Fails with `data_is_not_ready` if `ts` is above this peer's resolved timestamp, or with another region
    /// error.
    pub fn stale_snapshot(&self, ctx: &Context, ts: Timestamp) -> Result<RegionSnapshot> {
        self.raft.check(ctx)?;
        let state = self.raft.peer_status(ctx.region_id());
        let safe_ts = state.as_ref().map_or(Timestamp::ZERO, |state| self.state.safe_ts(state));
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
        Ok(self.raft.local_snapshot(ctx)?)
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
        let regions = self.raft.regions();
        let states = regions.iter().filter(|(region, _)| overlaps(region));
        let safe_timestamps = states.map(|(region, _)| {
            let state = self.raft.peer_status(region.id());
            state.map_or(Timestamp::ZERO, |state| self.state.safe_ts(&state))
        });
        safe_timestamps.min().map_or(0, |ts| ts.0)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicBool;

    use async_trait::async_trait;
    use rutile_kv_raftstore::LockObserver;
    use rutile_proto::kvrpcpb::{ReadIndexRequest, ReadIndexResponse};

    use super::*;
    use crate::scheduler::test_kv::test_scheduler;

    /// Stores that acknowledge every leader while they are reachable.
    #[derive(Default)]
    struct Followers {
        is_reachable: AtomicBool,
    }

    #[async_trait]
    impl StoreRpc for Followers {
        async fn read_index(
            &self,
            _: StoreId,
            _: ReadIndexRequest,
        ) -> std::result::Result<ReadIndexResponse, String> {
            Err("not the leader".to_owned())
        }

        async fn check_leader(
            &self,
            _: StoreId,
            request: CheckLeaderRequest,
        ) -> std::result::Result<CheckLeaderResponse, String> {
            if !self.is_reachable.load(Ordering::SeqCst) {
                return Err("unreachable".to_owned());
            }
            let regions = request.regions.iter().map(|info| info.region_id).collect();
            Ok(CheckLeaderResponse { regions, ..CheckLeaderResponse::default() })
        }
    }

    #[tokio::test]
    async fn leader_with_a_lease_becomes_quiet_once_it_has_witnesses() {
        let (scheduler, kv) = test_scheduler();
        let followers = Arc::new(Followers::default());
        kv.add_voters(&[2, 3]);
        scheduler.set_store_rpc(followers.clone());
        let resolved = scheduler.resolved_ts();
        let status = scheduler.raft().peer_status(RegionId(1)).unwrap();
        let _subscription = resolved.subscribe(RegionId(1));
        let is_quiet = || resolved.is_quiet(RegionId(1), status.term, epoch_version(&status.region));
        scheduler.resolver().resolve_round(RoundScope::Subscribed).await;
        for _ in 0..5 {
            let before = resolved.feed_ts(&status);
            scheduler.resolver().resolve_round(RoundScope::Subscribed).await;
            assert!(resolved.feed_ts(&status) > before, "the lease confirms each round");
            assert!(!is_quiet());
        }
        followers.is_reachable.store(true, Ordering::SeqCst);
        scheduler.resolver().resolve_round(RoundScope::Subscribed).await;
        assert!(is_quiet());
    }

    #[tokio::test]
    async fn region_is_not_idle_at_an_index_whose_locks_may_be_untracked() {
        let (scheduler, _kv) = test_scheduler();
        let _subscription = scheduler.resolved_ts().subscribe(RegionId(1));
        // The first round scans the locks.
        scheduler.resolver().resolve_round(RoundScope::Subscribed).await;
        let examine = || {
            let (candidates, _) =
                scheduler.resolver().resolve_candidates(Timestamp(100), RoundScope::Subscribed);
            (candidates[0].state.applied_index, candidates[0].is_idle)
        };
        assert_eq!(examine(), (0, true));
        // This is what a round sees if the apply thread stalls between the index of an entry and its locks.
        let tracker = Arc::clone(&scheduler.resolved_ts().trackers.lock()[&RegionId(1)]);
        tracker.on_changes(1, &mut Vec::new());
        assert_eq!(examine(), (1, false));
    }

    #[test]
    fn read_states_require_matching_version_and_applied_index() {
        let resolved = ResolvedTs::default();
        let state = |version, applied_index| PeerStatus {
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
            hibernating: false,
        };
        let read_state =
            |version, applied_index, ts| SafeReadState { version, applied_index, ts: Timestamp(ts) };
        resolved.record(RegionId(1), read_state(1, 10, 100));
        resolved.record(RegionId(1), read_state(1, 20, 200));
        assert_eq!(resolved.safe_ts(&state(1, 9)), Timestamp::ZERO);
        assert_eq!(resolved.safe_ts(&state(1, 19)), Timestamp(100));
        assert_eq!(resolved.safe_ts(&state(1, 20)), Timestamp(200));
        resolved.record(RegionId(1), read_state(1, 15, 150));
        assert_eq!(resolved.safe_ts(&state(1, 20)), Timestamp(200), "the safe timestamp never decreases");
        assert_eq!(resolved.safe_ts(&state(2, 20)), Timestamp::ZERO, "split or merged since");
        resolved.record(RegionId(1), read_state(2, 30, 300));
        assert_eq!(resolved.safe_ts(&state(1, 99)), Timestamp::ZERO);
        assert_eq!(resolved.safe_ts(&state(2, 30)), Timestamp(300));
    }

    #[test]
    fn quorum_respects_learners_and_joint_configurations() {
        let peer = |store_id, role: PeerRole| metapb::Peer {
            id: store_id,
            store_id,
            role: role.into(),
            ..Default::default()
        };
        let candidate = |roles: &[PeerRole]| {
            let peers = roles.iter().zip(1..).map(|(role, store)| peer(store, *role)).collect();
            let state = PeerStatus {
                region: Arc::new(metapb::Region { id: 1, peers, ..Default::default() }),
                term: 1,
                is_leader: true,
                leader: None,
                has_lease: false,
                applied_index: 1,
                applied_term: 1,
                merging: false,
                hibernating: false,
            };
            Candidate { state, resolved: Timestamp(1), is_idle: false, needs_witnesses: false }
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
