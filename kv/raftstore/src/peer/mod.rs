//! A peer: one replica of a region, driven by its store thread.

mod committed;
mod conf_change;
mod consistency;
mod election;
mod hibernate;
mod merge;
mod message;
mod propose;
mod read;
mod ready;
mod snapshot;
mod split;
mod transfer;
mod unloaded;
mod validate;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use raft::{RawNode, StateRole};
use rutile_kv_engine::{Error, Result};
use rutile_proto::ids::{PeerId, RegionId};
use rutile_proto::{errorpb, metapb};

pub(crate) use self::message::{is_initial_message, wrap_message};
use self::read::ReadIndexQueue;
pub(crate) use self::ready::{PendingReady, UnpersistedReady};
pub(crate) use self::unloaded::UnloadedPeer;
use super::api::RegionEvent;
use super::context::StoreContext;
use super::messages::Callback;
use super::region_error;
use super::registry::{ReadDelegate, RegionHandle};
use super::storage::peer_storage::PeerStorage;
use crate::follower_health::FollowerHealth;
use crate::messages::ApplyMsg;
use crate::metrics;

/// Maximum size of the entries in one append message, unless a single entry is larger.
const APPEND_SIZE_BYTES_MAX: usize = 1 << 20;

/// A proposed entry and its callback.
struct Proposal {
    index: u64,
    term: u64,
    proposed_at: Duration,
    callback: Callback,
}

/// A small deterministic random number generator for timeouts (SplitMix64).
struct SplitMix64(u64);

impl SplitMix64 {
    fn new(seed: u64) -> Self {
        SplitMix64(seed)
    }

    /// Returns a number in `0..bound`.
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        rutile_base::hash::mix(self.0) % bound
    }
}

/// One replica of a region.
pub struct Peer {
    pub(crate) region: Arc<metapb::Region>,
    pub(crate) handle: Arc<RegionHandle>,
    peer: metapb::Peer,
    raft: RawNode<PeerStorage>,
    proposals: VecDeque<Proposal>,
    /// Ticks since the peer lost the leadership under which its pending proposals were made.
    orphaned_ticks: usize,
    reads: ReadIndexQueue,
    is_leader: bool,
    /// The peer is in the store loop's list of peers to poll.
    pub(crate) is_pending: bool,
    /// Last index that is in `committed` or was sent to the apply thread.
    last_applying_index: u64,
    committed: committed::CommittedEntries,
    /// Indexes of configuration changes that are still being applied. Raft's applied index must not pass them
    /// until it is given their results.
    applying_conf_changes: VecDeque<u64>,
    pending_removal: Option<Box<conf_change::PendingRemoval>>,
    transfer_probes: Vec<transfer::TransferProbe>,
    /// Message senders that are not (yet) known as members, cached so that replies can be addressed.
    peer_cache: Vec<metapb::Peer>,
    /// Index and term of a snapshot that is passed to Raft once all applied data is flushed.
    snapshot_awaiting_flush: Option<(u64, u64)>,
    /// The snapshot that is being applied to the engine. Raft is paused meanwhile.
    applying_snapshot: Option<snapshot::ApplyingSnapshot>,
    /// Ticks during which the peer must not vote. After a restart, a leader's lease may still rely on the
    /// peer's earlier promise.
    vote_suppression_ticks: usize,
    /// Time at which each member was last heard from. Maintained by the leader.
    last_heard: Vec<(PeerId, Duration)>,
    /// The applied index that each member last reported.
    peer_applied_indexes: Vec<(PeerId, u64)>,
    /// The lease is suspended until the entry at this index is committed: a split, a merge, or the first
    /// entry after a requested leader transfer. It only grows within a term.
    lease_barrier: u64,
    leaderless_since: Option<Duration>,
    /// Randomizes election timeouts.
    rng: SplitMix64,
    leader_watch: election::LeaderWatch,
    hibernation: hibernate::HibernateState,
    checksums: consistency::Checksums,
    /// Set while the region is waiting to be merged into another.
    merge: Option<merge::PendingMerge>,
    /// Number of committed splits whose results have not yet returned from the apply thread.
    pending_splits: usize,
    /// Log index of the latest split or merge that this peer has proposed.
    last_admin_index: u64,
    /// Number of committed `PrepareMerge` entries whose results have not yet returned from the apply thread.
    pending_prepares: usize,
    /// The proposed merge into this region: source region ID, index of its prepare, and term of the proposal.
    merging_source: Option<(RegionId, u64, u64)>,
    /// The log cannot be applied on this store.
    needs_snapshot: bool,
    /// The term in which a snapshot was last requested.
    snapshot_request_term: u64,
}

impl Peer {
    /// Creates an empty peer in response to a message from another store.
    pub(crate) fn uninitialized(ctx: &StoreContext, region_id: RegionId, peer: metapb::Peer) -> Result<Self> {
        let region = Arc::new(metapb::Region { id: region_id.get(), ..Default::default() });
        let storage = PeerStorage::uninitialized(ctx.engine.clone(), ctx.raft_log.clone(), region_id)?;
        Self::build(ctx, region, peer, storage, 0, None)
    }

    /// Loads a peer from disk. `applied` is the index of the last applied entry.
    pub(crate) fn load(ctx: &StoreContext, region: Arc<metapb::Region>, applied: u64) -> Result<Self> {
        let Some(peer) = ctx.local_peer(&region).copied() else {
            return Err(Error::Corruption(format!(
                "region {} has no peer on store {}",
                region.id(),
                ctx.store_id
            )));
        };
        let storage = PeerStorage::load(ctx.engine.clone(), ctx.raft_log.clone(), &region, applied)?;
        let loaded = Self::build(ctx, region, peer, storage, applied, None)?;
        loaded.handle.is_fenced.store(ctx.raft_log.is_fenced(loaded.region.id())?, Ordering::Relaxed);
        Ok(loaded)
    }

    fn build(
        ctx: &StoreContext,
        region: Arc<metapb::Region>,
        peer: metapb::Peer,
        storage: PeerStorage,
        applied: u64,
        handle: Option<Arc<RegionHandle>>,
    ) -> Result<Self> {
        let applied_term = raft::Storage::term(&storage, applied).map_err(|e| {
            Error::Corruption(format!(
                "{}: term of entry {applied} of region {}: {e}",
                ctx.raft_log.dir().display(),
                region.id()
            ))
        })?;
        let handle = handle.unwrap_or_else(|| {
            Arc::new(RegionHandle::new(Arc::clone(&region), peer, (applied, applied_term)))
        });
        let config = raft::Config {
            id: peer.id,
            election_tick: ctx.config.election_ticks,
            heartbeat_tick: ctx.config.heartbeat_ticks,
            applied,
            max_size_per_msg: APPEND_SIZE_BYTES_MAX as u64,
            max_inflight_msgs: 256,
            check_quorum: true,
            pre_vote: true,
            skip_bcast_commit: true,
            // The batching in raft-rs does not check that entries are contiguous; see `join_appends`.
            batch_append: false,
            max_committed_size_per_ready: 16 << 20,
            ..Default::default()
        };
        let mut raft =
            RawNode::new(&config, storage, &ctx.raft_logger).map_err(|e| Error::RaftLog(e.to_string()))?;
        raft.mut_store().clear_conf_state();
        raft.mut_store().set_pacer(Arc::clone(&ctx.log_reads));
        let last_applying_index = applied;
        Ok(Self {
            region,
            handle,
            peer,
            raft,
            proposals: VecDeque::new(),
            orphaned_ticks: 0,
            reads: ReadIndexQueue::new(ctx.seed),
            is_leader: false,
            is_pending: false,
            last_applying_index,
            committed: committed::CommittedEntries::default(),
            applying_conf_changes: VecDeque::new(),
            pending_removal: None,
            transfer_probes: Vec::new(),
            peer_cache: Vec::new(),
            snapshot_awaiting_flush: None,
            applying_snapshot: None,
            vote_suppression_ticks: 0,
            rng: SplitMix64::new(ctx.seed ^ peer.id().get()),
            last_heard: Vec::new(),
            peer_applied_indexes: Vec::new(),
            lease_barrier: 0,
            leaderless_since: None,
            leader_watch: election::LeaderWatch::default(),
            hibernation: hibernate::HibernateState::default(),
            checksums: consistency::Checksums::default(),
            merge: None,
            pending_splits: 0,
            last_admin_index: 0,
            pending_prepares: 0,
            needs_snapshot: false,
            snapshot_request_term: 0,
            merging_source: None,
        })
    }

    /// Returns whether the peer knows its region metadata.
    pub(crate) fn is_initialized(&self) -> bool {
        !self.region.peers.is_empty()
    }

    /// Returns whether the peer may have forgotten entries or votes. It then only waits to be destroyed.
    pub(crate) fn is_fenced(&self) -> bool {
        self.handle.is_fenced()
    }

    /// Registers the peer with the registry and its apply thread.
    pub(crate) fn register(&self, ctx: &StoreContext) {
        let register = ApplyMsg::Register {
            region: Arc::clone(&self.region),
            handle: Arc::clone(&self.handle),
            merging: self.is_merging(),
            replay_end: self.raft.raft.raft_log.last_index(),
        };
        let _ = ctx.apply_sender(self.region.id()).send(register);
        ctx.registry.insert(Arc::clone(&self.handle));
    }

    pub(crate) fn id(&self) -> PeerId {
        self.peer.id()
    }

    /// Returns whether this peer is the only voter.
    pub(crate) fn is_only_voter(&self) -> bool {
        let conf = self.raft.raft.prs().conf();
        conf.voters().ids().iter().all(|id| id == self.peer.id) && conf.voters().contains(self.peer.id)
    }

    /// Returns whether the peer needs Raft ticks. A leader that is the only member needs neither heartbeats
    /// nor elections.
    pub(crate) fn needs_ticks(&self) -> bool {
        let needs_clock = self.region.peers.len() != 1 || !self.is_leader || self.is_merging();
        needs_clock && self.applying_snapshot.is_none() && !self.is_hibernating() && !self.is_fenced()
    }

    pub(crate) fn tick(&mut self, ctx: &StoreContext) {
        self.vote_suppression_ticks = self.vote_suppression_ticks.saturating_sub(1);
        self.adjust_election_timer(ctx);
        self.raft.tick();
        self.expire_orphaned_proposals(ctx);
        self.reads.retry(&mut self.raft);
        self.offer_merge(ctx);
        self.maybe_request_snapshot();
        self.advance_removal(ctx);
        self.expire_transfer_probes();
        if self.is_leader {
            self.void_failed_transfer();
            let committed = self.raft.raft.raft_log.committed;
            self.raft.mut_store().on_leader_tick(committed, self.region.peers.len());
            self.check_followers(ctx);
            self.maybe_hibernate(ctx);
        } else {
            self.check_stale_peer(ctx);
        }
    }

    /// Starts an election.
    pub(crate) fn campaign(&mut self) {
        if self.is_applying_snapshot() || self.is_fenced() {
            return;
        }
        if let Err(error) = self.raft.campaign() {
            tracing::warn!(region_id = %self.region.id(), %error, "cannot campaign");
        }
    }

    /// Starts an election without pre-vote, for a new region that cannot have a leader yet.
    pub(crate) fn campaign_without_pre_vote(&mut self) {
        self.raft.raft.pre_vote = false;
        self.campaign();
        self.raft.raft.pre_vote = true;
    }

    /// Returns whether a snapshot is being applied.
    pub(crate) fn is_applying_snapshot(&self) -> bool {
        self.applying_snapshot.is_some()
    }

    /// Shuts the peer down. Pending proposals fail with `outcome`, and pending reads with `region_not_found`.
    pub(crate) fn shut_down(mut self, ctx: &StoreContext, outcome: &errorpb::Error) {
        self.handle.lease.clear();
        self.send_committed(ctx);
        if self.is_leader {
            let region = Arc::clone(&self.region);
            let term = self.raft.raft.term;
            ctx.notify_then_publish(&RegionEvent::LostLeader { region, term }, || ());
        }
        for proposal in std::mem::take(&mut self.proposals) {
            proposal.callback.fail(outcome.clone());
        }
        self.reads.fail_all(&region_error::region_not_found(self.region.id()));
    }

    /// Advances Raft's applied index and completes waiting reads. Returns whether the peer should be polled
    /// again soon.
    pub(crate) fn on_applied(&mut self) -> bool {
        let applied = self.applied_for_raft();
        if applied > self.raft.raft.raft_log.applied {
            self.raft.advance_apply_to(applied);
            self.raft.mut_store().trim_cache(applied);
        }
        self.finish_reads();
        self.raft.store().has_cached_entries()
    }

    /// Truncates the log up to `index`, but not beyond the applied index. Returns the state for the caller to
    /// persist.
    pub(crate) fn truncate(&mut self, index: u64) -> Option<rutile_proto::raft_serverpb::RaftTruncatedState> {
        if self.applying_snapshot.is_some() || !self.is_initialized() {
            return None;
        }
        // Before a campaign, Raft reads the entries after its own applied index, which may lag behind the
        // apply thread's.
        self.on_applied();
        let index = index.min(self.raft.raft.raft_log.applied).min(self.merge_truncation_limit());
        if index <= self.raft.store().truncated().index {
            return None;
        }
        let term = raft::Storage::term(self.raft.store(), index).ok()?;
        let truncated = rutile_proto::raft_serverpb::RaftTruncatedState { index, term };
        self.raft.mut_store().set_truncated(truncated);
        self.raft.mut_store().trim_cache(index);
        Some(truncated)
    }

    fn read_delegate(&self) -> ReadDelegate {
        let leader_id = PeerId(self.raft.raft.leader_id);
        ReadDelegate {
            region: Arc::clone(&self.region),
            term: self.raft.raft.term,
            is_leader: self.is_leader,
            merging: self.is_merging(),
            leader: self.region.peers.iter().find(|p| p.id() == leader_id).copied(),
        }
    }

    /// Publishes the role, term and leader after Raft's state has changed.
    fn on_role_changed(&mut self, ctx: &StoreContext) {
        let is_leader = self.raft.raft.state == StateRole::Leader;
        let was_leader = std::mem::replace(&mut self.is_leader, is_leader);
        let state = self.read_delegate();
        let region = Arc::clone(&self.region);
        let term = state.term;
        let publish = || ctx.registry.publish(&self.handle, state);
        match (was_leader, is_leader) {
            (false, true) => {
                metrics::LEADER_ELECTIONS_WON.inc();
                self.last_heard.clear();
                *self.handle.followers.lock() = FollowerHealth::default();
                self.leader_watch.pledge = None;
                self.lease_barrier = 0;
                self.handle.lease.set_voters(&ctx.leases, &self.region);
                self.update_lease();
                ctx.notify_then_publish(&RegionEvent::BecameLeader { region, term }, publish);
                ctx.heartbeat(self.region.id());
            }
            (true, false) => {
                self.raft.skip_bcast_commit(true);
                self.transfer_probes.clear();
                self.handle.lease.clear();
                publish();
                ctx.notify_then_publish(&RegionEvent::LostLeader { region, term }, || ());
            }
            _ => publish(),
        }
    }

    /// Returns the current Raft term.
    pub(crate) fn term(&self) -> u64 {
        self.raft.raft.term
    }

    /// Returns whether this peer is the leader.
    pub(crate) fn is_leader(&self) -> bool {
        self.is_leader
    }
}
