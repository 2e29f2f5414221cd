//! Leader leases, which rest on the support of other stores. Counterpart of CockroachDB's store liveness and
//! leader leases. The proof is in `docs/internals/raft.md`.
//!
//! | Level | The follower's side | The leader's side |
//! |---|---|---|
//! | Store | [`Support`]: is renewed on request until it is withdrawn, and is named by an epoch | The time at which the support of each store and epoch expires |
//! | Region | [`Pledge`]: not to vote until that support is withdrawn and has expired | [`LeaderLease`]: the epoch under which each voter has pledged |
//!
//! A leader holds its lease while a quorum has pledged under support that has not expired. Renewals are per
//! pair of stores, so a region needs no messages to keep its lease.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use rutile_proto::ids::{PeerId, StoreId};
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::raft_serverpb::{LeaseRenewal, RaftMessage};

use super::clock::MonotonicClock;
use crate::config::RaftConfig;

/// Maximum duration of a renewal. A store forgets its support when it restarts, and then assumes that it has
/// promised this duration.
pub(crate) const LEASE_MAX: Duration = Duration::from_millis(400);
/// The bit of [`Support::state`] that marks it as withdrawn.
const WITHDRAWN: u64 = 1 << 63;

/// Returns the longest time for which a store renews its support.
pub(crate) fn lease_duration(config: &RaftConfig) -> Duration {
    (config.tick.0 * (config.election_ticks as u32 - 2) / 2).min(LEASE_MAX)
}

/// Returns the value of `RaftMessage::checksum`. A corrupt time in a response could make a lease last
/// forever.
fn checksum(renewal: &LeaseRenewal) -> u32 {
    crc32fast::hash(&renewal.encode_to_vec())
}

/// This store's support for the leaders on another store.
struct Support {
    /// Never 0, and never reused.
    epoch: u64,
    /// The number of renewals, and [`WITHDRAWN`]. One word holds both, so that no renewal follows the
    /// withdrawal.
    state: AtomicU64,
}

impl Support {
    /// Counts a renewal. Returns false if the support is withdrawn.
    fn renew(&self) -> bool {
        let renew = |state: u64| (state & WITHDRAWN == 0).then_some(state + 1);
        self.state.try_update(Ordering::SeqCst, Ordering::SeqCst, renew).is_ok()
    }

    fn is_withdrawn(&self) -> bool {
        self.state.load(Ordering::SeqCst) & WITHDRAWN != 0
    }
}

/// A follower's promise to the leader of a term, that the follower neither votes nor campaigns in a later
/// term.
#[derive(Clone)]
pub(crate) struct Pledge {
    pub(crate) term: u64,
    support: Arc<Support>,
    /// The number of renewals at the last tick.
    renewals: Option<u64>,
    /// The number of consecutive ticks that have seen that number.
    unrenewed_ticks: usize,
}

impl Pledge {
    /// Returns the value of `RaftMessage::support_epoch`.
    pub(crate) fn epoch(&self) -> u64 {
        self.support.epoch
    }

    /// Returns whether the leader of `term` can keep a lease with this pledge.
    pub(crate) fn supports(&self, term: u64) -> bool {
        self.term == term && !self.support.is_withdrawn()
    }

    /// Withdraws the support, for all regions. This store supports the other store again under a new epoch.
    pub(crate) fn withdraw(&self) {
        self.support.state.fetch_or(WITHDRAWN, Ordering::SeqCst);
    }

    /// Counts a tick. Returns the number of ticks since the last renewal, and at most that since the pledge
    /// was made.
    pub(crate) fn tick(&mut self) -> usize {
        let renewals = Some(self.support.state.load(Ordering::SeqCst) & !WITHDRAWN);
        if self.renewals != renewals {
            self.renewals = renewals;
            self.unrenewed_ticks = 0;
        }
        self.unrenewed_ticks = self.unrenewed_ticks.saturating_add(1);
        self.unrenewed_ticks
    }
}

/// The time at which another store's support expires, in nanoseconds of this store's clock.
type Expiry = Arc<AtomicU64>;

/// The support that this store gives.
struct Given {
    by_store: BTreeMap<StoreId, Arc<Support>>,
    last_epoch: u64,
}

/// The support that this store receives.
#[derive(Default)]
struct Received {
    /// By store and epoch. Voters that have not pledged share the entry without an epoch, which is never
    /// renewed.
    expiries: BTreeMap<(StoreId, Option<u64>), Expiry>,
    /// The time of the last requests.
    requested_at: Duration,
    /// The time of the first request to each store since its last response.
    unanswered_since: BTreeMap<StoreId, Duration>,
}

impl Received {
    /// Returns the stores that have a voter of a region which this store leads.
    fn needed_stores(&self) -> BTreeSet<StoreId> {
        let in_use = self.expiries.iter().filter(|(_, expiry)| Arc::strong_count(expiry) > 1);
        in_use.map(|((store_id, _), _)| *store_id).collect()
    }
}

/// The support between this store and the others.
pub(crate) struct StoreLeases {
    store_id: StoreId,
    /// Distinguishes the responses to this process from responses to an earlier process, which had a
    /// different clock.
    process_id: u64,
    duration: Duration,
    clock: MonotonicClock,
    given: Mutex<Given>,
    received: Mutex<Received>,
}

impl StoreLeases {
    /// Creates the state of a process. `seed` must be random, so that no epoch of an earlier process is used
    /// again.
    pub(crate) fn new(store_id: StoreId, duration: Duration, clock: MonotonicClock, seed: u64) -> Self {
        let given = Mutex::new(Given { by_store: BTreeMap::new(), last_epoch: seed / 2 });
        Self { store_id, process_id: seed, duration, clock, given, received: Mutex::default() }
    }

    /// Returns a new pledge to the leader of `term` on another store.
    pub(crate) fn pledge(&self, store_id: StoreId, term: u64) -> Pledge {
        Pledge { term, support: self.support_for(store_id), renewals: None, unrenewed_ticks: 0 }
    }

    fn support_for(&self, store_id: StoreId) -> Arc<Support> {
        let mut given = self.given.lock();
        if let Some(support) = given.by_store.get(&store_id).filter(|support| !support.is_withdrawn()) {
            return Arc::clone(support);
        }
        given.last_epoch += 1;
        let support = Arc::new(Support { epoch: given.last_epoch, state: AtomicU64::new(0) });
        given.by_store.insert(store_id, Arc::clone(&support));
        support
    }

    fn expiry(&self, store_id: StoreId, epoch: Option<u64>) -> Expiry {
        Arc::clone(self.received.lock().expiries.entry((store_id, epoch)).or_default())
    }

    /// Returns the longest interval between two requests for renewal.
    pub(crate) fn renewal_interval(&self) -> Duration {
        self.duration / 2
    }

    /// Returns the time at which the store must sync a write to keep its leases, or `None` if they need no
    /// support.
    pub(crate) fn sync_due_at(&self) -> Option<Duration> {
        let received = self.received.lock();
        (!received.needed_stores().is_empty()).then(|| received.requested_at + self.renewal_interval())
    }

    /// Called after each synced write of the Raft log. Returns the requests for renewal to send.
    pub(crate) fn on_synced(&self) -> Vec<RaftMessage> {
        let now = self.clock.now();
        let mut received = self.received.lock();
        if now < received.requested_at + self.renewal_interval() / 2 {
            return Vec::new();
        }
        let now_ns = now.as_nanos() as u64;
        received
            .expiries
            .retain(|_, expiry| Arc::strong_count(expiry) > 1 || now_ns < expiry.load(Ordering::Acquire));
        let stores = received.needed_stores();
        received.unanswered_since.retain(|store_id, _| stores.contains(store_id));
        let mut requests = Vec::with_capacity(stores.len());
        for store_id in stores {
            received.requested_at = now;
            // If only the responses are lost, further renewals would give no lease, but would delay
            // elections.
            let is_answering =
                now < *received.unanswered_since.entry(store_id).or_insert(now) + self.duration;
            let request = LeaseRenewal {
                process_id: self.process_id,
                requested_at_ns: now_ns,
                duration_ns: if is_answering { self.duration.as_nanos() as u64 } else { 0 },
                support_epoch: 0,
            };
            requests.push(self.message(store_id, request));
        }
        requests
    }

    /// Handles a message with a `lease_renewal`. Returns the response, if it is a request.
    pub(crate) fn step(&self, message: &RaftMessage) -> Option<RaftMessage> {
        let renewal = message.lease_renewal?;
        let from = message.from_peer?.store_id();
        if message.to_peer?.store_id() != self.store_id || message.checksum != checksum(&renewal) {
            return None;
        }
        if renewal.support_epoch == 0 {
            let support = self.support_for(from);
            let is_renewed = renewal.duration_ns > 0 && support.renew();
            let duration_ns =
                if is_renewed { renewal.duration_ns.min(self.duration.as_nanos() as u64) } else { 0 };
            let response = LeaseRenewal { support_epoch: support.epoch, duration_ns, ..renewal };
            return Some(self.message(from, response));
        }
        if renewal.process_id == self.process_id {
            let until_ns = renewal.requested_at_ns.saturating_add(renewal.duration_ns);
            self.expiry(from, Some(renewal.support_epoch)).fetch_max(until_ns, Ordering::AcqRel);
            self.received.lock().unanswered_since.remove(&from);
        }
        None
    }

    fn message(&self, to: StoreId, renewal: LeaseRenewal) -> RaftMessage {
        let on_store = |store_id: StoreId| metapb::Peer { store_id: store_id.get(), ..Default::default() };
        RaftMessage {
            from_peer: Some(on_store(self.store_id)),
            to_peer: Some(on_store(to)),
            checksum: checksum(&renewal),
            lease_renewal: Some(renewal),
            ..Default::default()
        }
    }
}

/// A voter, as its leader sees it.
struct Voter {
    id: PeerId,
    role: PeerRole,
    /// The epoch under which it has pledged in this term.
    epoch: Option<u64>,
    /// `None` for the leader itself.
    expiry: Option<Expiry>,
}

#[derive(Default)]
struct LeaseState {
    is_enabled: bool,
    voters: Vec<Voter>,
}

/// The lease of a region's leader. The store thread changes it, and any thread reads it.
#[derive(Default)]
pub(crate) struct LeaderLease(RwLock<LeaseState>);

impl LeaderLease {
    /// Returns whether the lease is enabled, and a quorum has pledged under support that has not expired.
    pub(crate) fn is_held(&self, clock: &MonotonicClock) -> bool {
        let state = self.0.read();
        let now_ns = LazyCell::new(|| clock.now().as_nanos() as u64);
        let has_majority_without = |role: PeerRole| {
            let mut total = 0_usize;
            let mut bound = 0_usize;
            for voter in state.voters.iter().filter(|voter| voter.role != role) {
                let expiry = voter.expiry.as_ref();
                total += 1;
                bound += usize::from(expiry.is_none_or(|expiry| *now_ns < expiry.load(Ordering::Acquire)));
            }
            2 * bound > total
        };
        // These are the two halves of a joint configuration. Otherwise both are all voters.
        state.is_enabled
            && has_majority_without(PeerRole::DemotingVoter)
            && has_majority_without(PeerRole::IncomingVoter)
    }

    /// Suspends or resumes the lease. The pledges are kept.
    pub(crate) fn set_enabled(&self, is_enabled: bool) {
        let was_enabled = self.0.read().is_enabled;
        if was_enabled != is_enabled {
            self.0.write().is_enabled = is_enabled;
        }
    }

    /// Ends the lease and forgets the pledges, which hold for one term.
    pub(crate) fn clear(&self) {
        *self.0.write() = LeaseState::default();
    }

    /// Adopts the voters of `region`. The voters that remain keep their pledges.
    pub(crate) fn set_voters(&self, leases: &StoreLeases, region: &metapb::Region) {
        let mut state = self.0.write();
        let previous = std::mem::take(&mut state.voters);
        state.voters.reserve_exact(region.peers.len());
        for peer in region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner) {
            let epoch = previous.iter().find(|voter| voter.id == peer.id()).and_then(|voter| voter.epoch);
            let expiry = (peer.store_id() != leases.store_id).then(|| leases.expiry(peer.store_id(), epoch));
            state.voters.push(Voter { id: peer.id(), role: peer.role(), epoch, expiry });
        }
    }

    /// Records that a peer has pledged in the leader's term, under the support `epoch` of its store.
    pub(crate) fn record_pledge(&self, leases: &StoreLeases, peer: &metapb::Peer, epoch: u64) {
        let is_outdated = |voter: &Voter| voter.id == peer.id() && voter.epoch != Some(epoch);
        let Some(position) = self.0.read().voters.iter().position(is_outdated) else { return };
        let expiry = leases.expiry(peer.store_id(), Some(epoch));
        let mut state = self.0.write();
        let voter = &mut state.voters[position];
        assert!(voter.id == peer.id(), "another thread has changed the voters of a lease");
        voter.epoch = Some(epoch);
        voter.expiry = Some(expiry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERM: u64 = 6;

    /// A leader on store 1, and the stores 2 to 5.
    struct Cluster {
        nanos: Arc<AtomicU64>,
        stores: Vec<StoreLeases>,
        lease: LeaderLease,
    }

    fn peer(store_id: u64, role: PeerRole) -> metapb::Peer {
        metapb::Peer { id: 10 + store_id, store_id, role: role.into(), ..Default::default() }
    }

    impl Cluster {
        fn new(roles: &[PeerRole]) -> Self {
            let nanos = Arc::new(AtomicU64::new(0));
            let mut cluster = Cluster { nanos, stores: Vec::new(), lease: LeaderLease::default() };
            cluster.stores = (1..=5).map(|id| cluster.start(id, id * 1000)).collect();
            cluster.set_roles(roles);
            cluster.lease.set_enabled(true);
            cluster
        }

        fn start(&self, id: u64, seed: u64) -> StoreLeases {
            StoreLeases::new(StoreId(id), LEASE_MAX, MonotonicClock::manual(Arc::clone(&self.nanos)), seed)
        }

        fn store(&self, id: u64) -> &StoreLeases {
            &self.stores[id as usize - 1]
        }

        fn set_roles(&self, roles: &[PeerRole]) {
            let peers = (1..).zip(roles).map(|(id, role)| peer(id, *role)).collect();
            self.lease.set_voters(self.store(1), &metapb::Region { peers, ..Default::default() });
        }

        fn pledge(&self, id: u64) -> Pledge {
            let pledge = self.store(id).pledge(StoreId(1), TERM);
            self.lease.record_pledge(self.store(1), &peer(id, PeerRole::Voter), pledge.epoch());
            pledge
        }

        /// Lets half a lease pass, and returns the responses to the requests after a synced write.
        fn request(&self) -> Vec<RaftMessage> {
            self.nanos.fetch_add(LEASE_MAX.as_nanos() as u64 / 2, Ordering::SeqCst);
            let answer = |request: &RaftMessage| self.store(request.to_peer?.store_id).step(request);
            self.store(1).on_synced().iter().filter_map(answer).collect()
        }

        fn deliver(&self, responses: &[RaftMessage]) {
            for response in responses {
                assert!(self.store(1).step(response).is_none());
            }
        }

        fn renew(&self) {
            self.deliver(&self.request());
        }

        fn is_held(&self) -> bool {
            self.lease.is_held(&self.store(1).clock)
        }
    }

    #[test]
    fn lease_needs_pledges_and_support_of_the_same_epoch() {
        let cluster = Cluster::new(&[PeerRole::Voter; 3]);
        cluster.renew();
        assert!(!cluster.is_held(), "no follower has pledged");
        let pledge = cluster.pledge(2);
        for _ in 0..3 {
            assert!(cluster.is_held());
            cluster.renew();
        }
        pledge.withdraw();
        cluster.renew();
        assert!(cluster.is_held(), "the last renewal still lasts");
        cluster.renew();
        assert!(!cluster.is_held() && !pledge.supports(TERM));
        assert!(cluster.pledge(2).supports(TERM) && cluster.is_held());
    }

    #[test]
    fn joint_configuration_needs_both_majorities() {
        use PeerRole::{DemotingVoter, IncomingVoter, Learner};
        let cluster = Cluster::new(&[PeerRole::Voter, PeerRole::Voter, PeerRole::Voter, Learner]);
        cluster.renew();
        cluster.pledge(4);
        assert!(!cluster.is_held(), "a learner does not count");
        cluster.pledge(3);
        assert!(cluster.is_held());
        cluster.set_roles(&[PeerRole::Voter, PeerRole::Voter, DemotingVoter, IncomingVoter]);
        cluster.renew();
        assert!(!cluster.is_held());
        cluster.pledge(4);
        assert!(cluster.is_held());
    }

    #[test]
    fn restart_of_either_store_renews_nothing_of_the_earlier_process() {
        let mut cluster = Cluster::new(&[PeerRole::Voter; 2]);
        let late = cluster.request();
        cluster.stores[0] = cluster.start(1, 7000);
        cluster.set_roles(&[PeerRole::Voter; 2]);
        cluster.pledge(2);
        cluster.deliver(&late);
        assert!(!cluster.is_held());
        cluster.renew();
        assert!(cluster.is_held());
        cluster.stores[1] = cluster.start(2, 8000);
        cluster.renew();
        cluster.renew();
        assert!(!cluster.is_held());
    }

    #[test]
    fn corrupt_response_renews_nothing() {
        let cluster = Cluster::new(&[PeerRole::Voter; 2]);
        cluster.pledge(2);
        let mut responses = cluster.request();
        responses[0].lease_renewal.as_mut().unwrap().duration_ns ^= 1 << 50;
        cluster.deliver(&responses);
        assert!(!cluster.is_held());
    }

    #[test]
    fn store_that_gets_no_responses_does_not_delay_elections() {
        let cluster = Cluster::new(&[PeerRole::Voter; 2]);
        let mut pledge = cluster.pledge(2);
        let mut tick_after_request = || {
            cluster.request();
            pledge.tick()
        };
        assert_eq!([(); 4].map(|()| tick_after_request()), [1, 1, 2, 3]);
        cluster.renew();
        assert!(!cluster.is_held());
        cluster.renew();
        assert!(cluster.is_held());
    }

    #[test]
    fn only_leaders_with_other_voters_need_renewals() {
        let cluster = Cluster::new(&[PeerRole::Voter, PeerRole::Learner]);
        assert!(cluster.is_held() && cluster.store(1).sync_due_at().is_none());
        cluster.set_roles(&[PeerRole::Voter; 3]);
        assert!(!cluster.is_held() && cluster.store(1).sync_due_at().is_some());
        assert_eq!(cluster.request().len(), 2);
        cluster.lease.clear();
        assert!(cluster.request().is_empty() && cluster.store(1).sync_due_at().is_none());
    }
}
