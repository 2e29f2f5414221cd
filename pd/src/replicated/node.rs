//! The thread that drives PD's Raft group.
//!
//! Each `Ready` is handled in this order:
//!
//! 1. Send the leader's messages.
//! 2. Append and sync the log; all queued proposals share one sync.
//! 3. Send the messages that depend on persistence.
//! 4. Apply the committed entries.
//! 5. Respond to the proposers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use prost::Message as _;
use raft::eraftpb::{
    ConfChange, ConfChangeSingle, ConfChangeType, ConfChangeV2, Entry, EntryType, Message, MessageType,
    Snapshot,
};
use raft::{INVALID_ID, RawNode, ReadState, Ready, SnapshotStatus, StateRole};
use rutile_base::{faults, supervisor};
use tokio::sync::mpsc;

use super::command::{ApplyResult, CommandOp, LogCommand, StateImage, SystemBatch};
use super::membership::{MemberChange, Membership};
use super::raft_log::RaftStorage;
use super::state::StateMachine;
use super::{
    ELECTION_TICKS, GroupOptions, HEARTBEAT_TICKS, Leadership, MEMBER_SLOTS, PeerTransport, Shared,
    acknowledged_key,
};
use crate::error::{Error, Result};

/// Maximum number of requests handled per log sync.
const BATCH_MAX: usize = 256;
/// Number of committed entries that a member may lack and still count as caught up.
const LAG_ENTRIES_MAX: u64 = 16;
/// Number of ticks over which campaigns are spread after the connection to the leader has failed.
const EARLY_CAMPAIGN_SPREAD_TICKS: usize = 4;

/// Callback invoked once on the Raft thread with the result of a proposal.
pub type ProposeCallback = Box<dyn FnOnce(Result<ApplyResult>) + Send>;

/// A request to the Raft thread.
pub enum RaftRequest {
    /// Replicates a command and reports the result.
    Propose {
        /// The required term, or 0 for any term.
        term: u64,
        /// The encoded command.
        data: Vec<u8>,
        /// Receives the result.
        reply: ProposeCallback,
    },
    /// Delivers a message from another member.
    Step(Box<Message>),
    /// Advances the Raft clock.
    Tick,
    /// Reports that a member is unreachable.
    Unreachable(u64),
    /// Reports whether a snapshot was sent to a member successfully.
    SnapshotSent(u64, bool),
    /// Transfers leadership to a member, or to the most up-to-date member if the id is 0.
    TransferLeader(u64),
    /// Sets the replacement members that should become voters.
    SetSuccessors(Vec<u64>),
    /// Proposes a membership change, unless the voters and learners have changed since it was planned.
    ChangeMembers(Box<Membership>, MemberChange),
    /// Replaces the snapshot and the log, unless they have been replaced more often than this.
    Rewrite(u64),
    /// Reports that this member lacks entries that it has acknowledged, so that it stops for good.
    Retire,
    /// Responds to all pending proposals and exits.
    Stop,
}

pub(super) struct RaftNode {
    raft: RawNode<RaftStorage>,
    shared: Arc<Shared>,
    transport: Box<dyn PeerTransport>,
    /// Callbacks of this process's proposals in the current term, by number. An entry's context is
    /// `(instance_id, number)`.
    pending: HashMap<u64, ProposeCallback>,
    next_proposal: u64,
    instance_id: u64,
    applied: u64,
    /// Term of the last applied entry.
    applied_term: u64,
    log_size_bytes_max: u64,
    ticks: u64,
    /// The tick at which each other member last sent a message.
    heard_at: HashMap<u64, u64>,
    /// Send times of the outstanding heartbeats that renew the lease when acknowledged.
    heartbeats: HashMap<u64, Instant>,
    next_heartbeat: u64,
    /// The last term in which this member has offered its leadership to another member. This member holds no
    /// lease in the rest of that term, because the offer may arrive at any time.
    transfer_term: u64,
    /// Vote requests are ignored until this time, because a leader may hold a lease that this member has
    /// acknowledged. Raft ensures this only while it knows the leader, which it forgets on a restart and on
    /// any response from a later term.
    no_vote_until: Option<Instant>,
    election_timeout: Duration,
    /// The election timeouts that other members have reported in their heartbeat responses.
    reported_timeouts: HashMap<u64, Duration>,
    /// The id and term of a leader whose connection has failed, until it is heard from again.
    lost_leader: Option<(u64, u64)>,
    /// Replacement members that should become voters.
    successors: Vec<u64>,
    leadership: Leadership,
    /// Index of the last entry in which this member has recorded the acknowledgements.
    recorded_index: u64,
    /// Whether this member lacks entries that it has acknowledged.
    is_outdated: bool,
}

impl RaftNode {
    /// # Errors
    ///
    /// Returns `Error::Raft` if the Raft configuration is invalid.
    pub fn new(
        options: GroupOptions,
        log: RaftStorage,
        shared: Arc<Shared>,
        no_vote_until: Option<Instant>,
    ) -> Result<Self> {
        shared.stats.last_index.store(log.last_entry_index(), Ordering::SeqCst);
        let applied = log.snapshot_index();
        let config = raft::Config {
            id: options.raft_id,
            applied,
            election_tick: ELECTION_TICKS as usize,
            heartbeat_tick: HEARTBEAT_TICKS as usize,
            max_size_per_msg: 1 << 20,
            max_inflight_msgs: 256,
            pre_vote: true,
            check_quorum: true,
            ..Default::default()
        };
        let raft = RawNode::new(&config, log, &slog::Logger::root(slog::Discard, slog::o!()))?;
        Ok(RaftNode {
            raft,
            shared,
            transport: options.transport,
            pending: HashMap::new(),
            next_proposal: 1,
            instance_id: rand::random(),
            applied,
            applied_term: 0,
            log_size_bytes_max: options.log_size_bytes_max,
            ticks: 0,
            heard_at: HashMap::new(),
            heartbeats: HashMap::new(),
            next_heartbeat: 1,
            transfer_term: 0,
            no_vote_until,
            election_timeout: options.election_timeout,
            reported_timeouts: HashMap::new(),
            lost_leader: None,
            successors: Vec::new(),
            leadership: Leadership::default(),
            recorded_index: 0,
            is_outdated: false,
        })
    }

    /// Applies all committed entries. A sole voter also becomes the leader, without waiting for a timeout.
    ///
    /// # Errors
    ///
    /// Fails if the campaign fails or the log cannot be written or applied.
    pub fn recover(&mut self) -> Result<()> {
        self.drive()?;
        if self.is_sole_voter() {
            self.raft.campaign()?;
            self.drive()?;
        }
        Ok(())
    }

    fn is_sole_voter(&self) -> bool {
        let members = self.raft.store().members();
        members.voters == [self.raft.raft.id] && members.voters_outgoing.is_empty()
    }

    /// Runs until stopped. A failure of the log ends the process.
    pub fn run(mut self, mut requests: mpsc::Receiver<RaftRequest>) {
        let mut stopping = false;
        while !stopping {
            let Some(request) = requests.blocking_recv() else { break };
            faults::panic_point("pd-raft");
            stopping = self.handle_request(request);
            for _ in 1..BATCH_MAX {
                let Ok(request) = requests.try_recv() else { break };
                stopping |= self.handle_request(request);
            }
            if self.is_outdated {
                self.retire();
                break;
            }
            let started_us = self.shared.opened_at.elapsed().as_micros() as u64;
            self.shared.round_started_us.store(started_us.max(1), Ordering::Relaxed);
            let driven = self.drive();
            self.shared.round_started_us.store(0, Ordering::Relaxed);
            if let Err(error) = driven {
                tracing::error!(%error, "the PD Raft log has failed");
                self.publish_step_down();
                supervisor::fail(&format!("placement driver: {error}"));
                break;
            }
        }
        self.publish_step_down();
        for (_, reply) in self.pending.drain() {
            reply(Err(Error::Undetermined("the placement driver is stopping".into())));
        }
        requests.close();
        while let Ok(request) = requests.try_recv() {
            if let RaftRequest::Propose { reply, .. } = request {
                reply(Err(Error::Stopping));
            }
        }
    }

    /// Makes sure that this log is not opened again, and restarts the process, which replaces the member. No
    /// message of the current batch has been sent.
    fn retire(&mut self) {
        self.publish_step_down();
        let reason = Error::Outdated.to_string();
        match self.raft.store().mark_outdated() {
            Ok(()) => supervisor::restart(&reason),
            Err(error) => supervisor::fail(&format!("{reason}; recording that has failed: {error}")),
        }
    }

    /// Handles a request. Returns `true` if the thread should stop after this batch.
    fn handle_request(&mut self, request: RaftRequest) -> bool {
        match request {
            RaftRequest::Propose { term, data, reply } => self.propose(term, data, reply),
            RaftRequest::Step(message) => self.step(*message),
            RaftRequest::Tick => self.tick(),
            RaftRequest::Unreachable(id) => {
                self.raft.report_unreachable(id);
                if id == self.raft.raft.leader_id {
                    self.lost_leader = Some((id, self.raft.raft.term));
                }
            }
            RaftRequest::SnapshotSent(id, ok) => {
                let status = if ok { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
                self.raft.report_snapshot(id, status);
            }
            RaftRequest::TransferLeader(to) => self.transfer_leader(to),
            RaftRequest::SetSuccessors(successors) => self.successors = successors,
            RaftRequest::ChangeMembers(seen, change) => self.propose_member_change(&seen, &change),
            RaftRequest::Rewrite(seen) => self.raft.store().request_rewrite(seen),
            RaftRequest::Retire => self.is_outdated = true,
            RaftRequest::Stop => return true,
        }
        false
    }

    fn propose(&mut self, term: u64, data: Vec<u8>, reply: ProposeCallback) {
        let raft = &self.raft.raft;
        if raft.state != StateRole::Leader || (term != 0 && term != raft.term) {
            return reply(Err(Error::NotLeader));
        }
        let number = self.next_proposal;
        self.next_proposal += 1;
        let context = [self.instance_id.to_le_bytes(), number.to_le_bytes()].concat();
        match self.raft.propose(context, data) {
            Ok(()) => {
                self.shared.stats.proposals.fetch_add(1, Ordering::Relaxed);
                self.pending.insert(number, reply);
            }
            Err(raft::Error::ProposalDropped) => reply(Err(Error::NotLeader)),
            Err(error) => reply(Err(Error::Raft(error))),
        }
    }

    fn step(&mut self, message: Message) {
        self.shared.stats.messages_received.fetch_add(1, Ordering::Relaxed);
        if message.to != self.raft.raft.id {
            // The message is addressed to the member that this one replaced.
            return;
        }
        if message.get_msg_type() == MessageType::MsgHeartbeat && self.lacks_entry_of(&message) {
            self.is_outdated = true;
            return;
        }
        self.heard_at.insert(message.from, self.ticks);
        self.lost_leader.take_if(|(id, _)| *id == message.from);
        if message.get_msg_type() == MessageType::MsgHeartbeatResponse {
            self.reported_timeouts.insert(message.from, Duration::from_millis(message.reject_hint));
        }
        let is_vote_request =
            matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        // A leader gives up its lease before it transfers the leadership.
        let is_transfer = message.context == raft::CAMPAIGN_TRANSFER;
        if is_vote_request && !is_transfer && self.withholds_votes() {
            return;
        }
        let knew_leader =
            self.raft.raft.state == StateRole::Follower && self.raft.raft.leader_id != INVALID_ID;
        let silent_ticks = self.raft.raft.election_elapsed as u32;
        if let Err(error) = self.raft.step(message) {
            tracing::debug!(%error, "Raft message rejected");
        }
        if knew_leader && !is_transfer && self.raft.raft.leader_id == INVALID_ID {
            let silence = self.election_timeout / ELECTION_TICKS as u32 * silent_ticks;
            let until = Instant::now() + self.election_timeout.saturating_sub(silence);
            self.no_vote_until = self.no_vote_until.max(Some(until));
        }
    }

    /// Returns whether the log lacks the entry that a heartbeat commits, which its receiver has acknowledged.
    /// An old copy may have an entry of an earlier term in its place.
    fn lacks_entry_of(&self, heartbeat: &Message) -> bool {
        let log = &self.raft.raft.raft_log;
        let index = heartbeat.commit;
        let term = heartbeat.log_term;
        index > log.last_index() || (index > log.committed && term != 0 && !log.match_term(index, term))
    }

    fn withholds_votes(&self) -> bool {
        self.no_vote_until.is_some_and(|until| Instant::now() < until)
    }

    /// Returns the shortest election timeout among the members, which limits the lease.
    fn shortest_election_timeout(&self) -> Duration {
        let members = self.raft.raft.prs().iter().filter_map(|(id, _)| self.reported_timeouts.get(id));
        members.copied().fold(self.election_timeout, Duration::min)
    }

    fn tick(&mut self) {
        if self.withholds_votes() && self.raft.raft.state == StateRole::Follower {
            // A campaign would include this member's own vote.
            self.raft.raft.election_elapsed =
                self.raft.raft.election_elapsed.min(ELECTION_TICKS as usize - 2);
        }
        // If the leader is known to be gone, campaign as soon as the others may vote. This leaves the lease
        // intact.
        let raft = &mut self.raft.raft;
        let earliest = ELECTION_TICKS as usize + 1;
        if self.lost_leader.is_some_and(|(_, term)| term == raft.term)
            && raft.randomized_election_timeout() >= earliest + EARLY_CAMPAIGN_SPREAD_TICKS
        {
            raft.set_randomized_election_timeout(
                earliest + rand::random_range(0..EARLY_CAMPAIGN_SPREAD_TICKS),
            );
        }
        self.raft.tick();
        self.ticks += 1;
        let transferring = self.raft.raft.term == self.transfer_term;
        // A sole voter wins at once, and Raft asserts that a new leader's log is persisted.
        let log = &self.raft.raft.raft_log;
        let can_campaign = !self.is_sole_voter() || log.persisted == log.last_index();
        if transferring
            && self.raft.raft.state == StateRole::Leader
            && self.raft.raft.lead_transferee.is_none()
            && can_campaign
        {
            return self.start_next_term();
        }
        if self.leadership.is_leader && !transferring && self.ticks.is_multiple_of(HEARTBEAT_TICKS) {
            let number = self.next_heartbeat;
            self.next_heartbeat += 1;
            self.heartbeats.insert(number, Instant::now());
            self.raft.read_index(number.to_le_bytes().to_vec());
            self.advance_replacement();
        }
        if self.leadership.is_leader && self.ticks.is_multiple_of(ELECTION_TICKS) {
            self.record_acknowledgements();
        }
    }

    /// Voids a failed transfer by an election. The others may vote at once, because this member has given up
    /// its lease.
    fn start_next_term(&mut self) {
        let raft = &mut self.raft.raft;
        let id = raft.id;
        let term = raft.term;
        raft.become_follower(term, INVALID_ID);
        let mut timeout = Message { from: id, to: id, term, ..Default::default() };
        timeout.set_msg_type(MessageType::MsgTimeoutNow);
        if let Err(error) = raft.step(timeout) {
            tracing::debug!(%error, "failed to campaign after a leader transfer");
        }
    }

    /// Replicates how far each member has acknowledged the log, which a later leader would not know. The
    /// record does not cause another one, so an idle group writes nothing.
    fn record_acknowledgements(&mut self) {
        let members = self.raft.raft.prs().iter();
        let committed = self.raft.raft.raft_log.committed;
        let batch = members.fold(SystemBatch::default(), |batch, (id, progress)| {
            batch.raise(acknowledged_key(*id), progress.matched.min(committed))
        });
        if batch.raises.len() > 1 && committed > self.recorded_index {
            let command = LogCommand { op: Some(CommandOp::System(batch)) };
            self.propose(0, command.encode_to_vec(), Box::new(|_| {}));
            self.recorded_index = self.raft.raft.raft_log.last_index();
        }
    }

    /// Proposes the next step of a member replacement: first remove the lost member, then add its successor.
    fn advance_replacement(&mut self) {
        let voters = &self.raft.store().members().voters;
        let holder = |id: u64| voters.iter().copied().find(|voter| voter % MEMBER_SLOTS == id % MEMBER_SLOTS);
        let Some(&next) = self.successors.iter().find(|id| holder(**id) < Some(**id)) else { return };
        let (change_type, node_id) =
            holder(next).map_or((ConfChangeType::AddNode, next), |lost| (ConfChangeType::RemoveNode, lost));
        if !self.raft.raft.has_pending_conf()
            && let Err(error) = self
                .raft
                .propose_conf_change(Vec::new(), ConfChange { change_type, node_id, ..ConfChange::default() })
        {
            tracing::debug!(%error, "membership change failed, will retry");
        }
    }

    /// Proposes a change. A change that affects several voters passes through a joint configuration, which
    /// the leader leaves by itself.
    fn propose_member_change(&mut self, seen: &Membership, change: &MemberChange) {
        let current = self.membership();
        if current.is_changing || (&current.voters, &current.learners) != (&seen.voters, &seen.learners) {
            return;
        }
        let steps = match *change {
            MemberChange::AddLearner(id) => vec![(ConfChangeType::AddLearnerNode, id)],
            MemberChange::RemoveLearner(id) => vec![(ConfChangeType::RemoveNode, id)],
            MemberChange::Promote(ids) => ids.map(|id| (ConfChangeType::AddNode, id)).to_vec(),
            MemberChange::Demote(ids) => ids.map(|id| (ConfChangeType::AddLearnerNode, id)).to_vec(),
            MemberChange::Replace { voter, learner } => {
                vec![(ConfChangeType::AddNode, learner), (ConfChangeType::AddLearnerNode, voter)]
            }
        };
        let single = |(change_type, node_id)| ConfChangeSingle { change_type, node_id, ..Default::default() };
        let change = ConfChangeV2 { changes: steps.into_iter().map(single).collect(), ..Default::default() };
        if let Err(error) = self.raft.propose_conf_change(Vec::new(), change) {
            tracing::debug!(%error, "membership change failed, will retry");
        }
    }

    fn apply_member_change(&mut self, entry: &Entry) -> Result<()> {
        fn parse<T: protobuf::Message>(entry: &Entry) -> raft::Result<T> {
            Ok(T::parse_from_bytes(entry.get_data())?)
        }
        let was_sole_voter = self.is_sole_voter();
        let members = match entry.get_entry_type() {
            EntryType::EntryConfChangeV2 => self.raft.apply_conf_change(&parse::<ConfChangeV2>(entry)?)?,
            _ => self.raft.apply_conf_change(&parse::<ConfChange>(entry)?)?,
        };
        tracing::info!(voters = ?members.voters, learners = ?members.learners, "membership changed");
        let image = self.shared.state.read().image();
        self.raft.mut_store().set_members(members, entry.index, image)?;
        if was_sole_voter && !self.is_sole_voter() && self.leadership.is_leader {
            // No election is possible without this member until the others have heard from it again.
            self.shared.lease.renew(self.leadership.term, Instant::now(), self.shortest_election_timeout());
        }
        Ok(())
    }

    /// Returns whether another member has sent a message within the election timeout.
    fn is_live(&self, id: u64) -> bool {
        self.heard_at.get(&id).is_some_and(|at| self.ticks - at <= ELECTION_TICKS)
    }

    fn membership(&self) -> Membership {
        let raft = &self.raft.raft;
        let members = self.raft.store().members();
        let caught_up = raft.prs().iter().filter(|(id, progress)| {
            **id == raft.id
                || self.is_live(**id)
                    && progress.matched + LAG_ENTRIES_MAX >= raft.raft_log.committed
                    && progress.matched > 0
        });
        Membership {
            voters: members.voters.iter().chain(&members.voters_outgoing).copied().collect(),
            learners: members.learners.iter().copied().collect(),
            caught_up: caught_up.map(|(id, _)| *id).collect(),
            is_changing: raft.state != StateRole::Leader
                || raft.has_pending_conf()
                || !members.voters_outgoing.is_empty(),
        }
    }

    fn transfer_leader(&mut self, to: u64) {
        let raft = &self.raft.raft;
        if raft.state != StateRole::Leader {
            return;
        }
        let voters = &self.raft.store().members().voters;
        let candidates = raft.prs().iter().filter(|(id, _)| voters.contains(id) && self.is_live(**id));
        let best = candidates.max_by_key(|(_, progress)| progress.matched).map(|(id, _)| *id);
        let Some(to) = Some(to).filter(|to| *to != 0).or(best) else { return };
        // The transferee can win at any moment from now on, because its election ignores the lease.
        self.shared.lease.expire();
        self.heartbeats.clear();
        self.raft.transfer_leader(to);
        if self.raft.raft.lead_transferee.is_some() {
            self.transfer_term = self.raft.raft.term;
        }
    }

    fn drive(&mut self) -> Result<()> {
        while self.raft.has_ready() {
            self.handle_ready()?;
        }
        *self.shared.membership.write() = self.membership();
        *self.shared.stats.matched.lock() =
            self.raft.raft.prs().iter().map(|(id, progress)| (*id, progress.matched)).collect();
        self.publish_leadership();
        self.maybe_compact()
    }

    fn handle_ready(&mut self) -> Result<()> {
        let mut ready: Ready = self.raft.ready();
        if ready.ss().is_some() {
            self.publish_leadership();
        }
        self.send(ready.take_messages());
        self.renew_lease(&ready.take_read_states());
        if !ready.snapshot().is_empty() {
            self.install_snapshot(ready.snapshot(), &ready)?;
        }
        let hard_state = ready.hs().cloned();
        let sync = ready.must_sync();
        let begin = Instant::now();
        self.raft.mut_store().append(ready.entries(), hard_state.as_ref(), sync)?;
        // This precedes the acknowledgements, or the member could take itself for outdated.
        self.shared.stats.last_index.store(self.raft.store().last_entry_index(), Ordering::SeqCst);
        if sync {
            self.count_sync(begin.elapsed());
        }
        self.send(ready.take_persisted_messages());
        let committed = ready.take_committed_entries();
        self.apply(committed)?;
        let mut light = self.raft.advance(ready);
        if let Some(commit) = light.commit_index() {
            self.raft.mut_store().set_commit(commit);
        }
        self.send(light.take_messages());
        let committed = light.take_committed_entries();
        self.apply(committed)?;
        self.raft.advance_apply();
        Ok(())
    }

    fn count_sync(&self, elapsed: Duration) {
        let stats = &self.shared.stats;
        stats.syncs.fetch_add(1, Ordering::Relaxed);
        stats.sync_us.fetch_add(elapsed.as_micros() as u64, Ordering::Relaxed);
        stats.size_bytes.store(self.raft.store().log_size_bytes(), Ordering::Relaxed);
    }

    fn send(&mut self, messages: Vec<Message>) {
        self.shared.stats.messages_sent.fetch_add(messages.len() as u64, Ordering::Relaxed);
        for mut message in messages {
            // Raft does not use these fields in these messages.
            match message.get_msg_type() {
                MessageType::MsgHeartbeat => {
                    message.log_term = self.raft.raft.raft_log.term(message.commit).unwrap_or(0);
                }
                MessageType::MsgHeartbeatResponse => {
                    message.reject_hint = self.election_timeout.as_millis() as u64;
                }
                _ => {}
            }
            self.transport.send(message);
        }
    }

    /// Renews the lease from the newest heartbeat that a quorum has acknowledged.
    fn renew_lease(&mut self, states: &[ReadState]) {
        let numbers = states.iter().filter_map(|state| state.request_ctx.as_slice().try_into().ok());
        let Some(newest) = numbers.map(u64::from_le_bytes).max() else { return };
        let sent = self.heartbeats.get(&newest).copied();
        self.heartbeats.retain(|number, _| *number > newest);
        let raft = &self.raft.raft;
        if let Some(sent) = sent
            && raft.state == StateRole::Leader
            && raft.term != self.transfer_term
        {
            if self.is_sole_voter() {
                self.shared.lease.hold(raft.term)
            } else {
                self.shared.lease.renew(raft.term, sent, self.shortest_election_timeout())
            }
        }
    }

    /// Installs a snapshot from the leader, sent because the required log entries were compacted.
    fn install_snapshot(&mut self, snapshot: &Snapshot, ready: &Ready) -> Result<()> {
        let image = StateImage::decode(snapshot.get_data())
            .map_err(|e| Error::Undetermined(format!("failed to decode the leader's snapshot: {e}")))?;
        let hard_state = ready.hs().cloned().unwrap_or_else(|| self.raft.store().hard_state().clone());
        self.raft.mut_store().install(snapshot, &hard_state, image.clone())?;
        let state = StateMachine::from_image(image);
        let revision = state.revision();
        *self.shared.state.write() = state;
        self.applied = snapshot.get_metadata().index;
        self.applied_term = snapshot.get_metadata().term;
        self.shared.stats.snapshots_installed.fetch_add(1, Ordering::Relaxed);
        self.shared.revision.send_replace(revision);
        tracing::info!(index = self.applied, "installed a snapshot from the leader");
        Ok(())
    }

    fn apply(&mut self, entries: Vec<Entry>) -> Result<()> {
        let mut responses = Vec::new();
        let mut revision = None;
        for entry in entries {
            let index = entry.get_index();
            assert!(index == self.applied + 1, "entry {index} applied after {}", self.applied);
            self.applied = index;
            self.applied_term = entry.get_term();
            if entry.get_entry_type() != EntryType::EntryNormal {
                self.apply_member_change(&entry)?;
            }
            if entry.get_entry_type() != EntryType::EntryNormal || entry.get_data().is_empty() {
                continue;
            }
            let command = LogCommand::decode(entry.get_data())
                .map_err(|e| Error::Undetermined(format!("failed to decode log entry {index}: {e}")))?;
            let mut state = self.shared.state.write();
            let outcome = state.apply(command);
            revision = Some(state.revision());
            drop(state);
            if let Some(reply) = self.take_callback(entry.get_context()) {
                responses.push((reply, outcome));
            }
        }
        self.shared.stats.applied_index.store(self.applied, Ordering::Relaxed);
        if let Some(revision) = revision {
            self.shared.revision.send_if_modified(|old| std::mem::replace(old, revision) != revision);
        }
        for (reply, outcome) in responses {
            reply(Ok(outcome));
        }
        Ok(())
    }

    /// Takes the callback of an entry. Returns `None` if another member or an earlier process proposed it.
    fn take_callback(&mut self, context: &[u8]) -> Option<ProposeCallback> {
        let number = context.strip_prefix(self.instance_id.to_le_bytes().as_slice())?;
        self.pending.remove(&u64::from_le_bytes(number.try_into().ok()?))
    }

    /// Publishes leadership changes. Proposals still pending from an ended term fail as undetermined.
    fn publish_leadership(&mut self) {
        let raft = &self.raft.raft;
        let is_leader = raft.state == StateRole::Leader;
        let leadership = Leadership {
            term: raft.term,
            leader: if raft.leader_id == INVALID_ID { 0 } else { raft.leader_id },
            is_leader: is_leader && self.applied_term == raft.term,
        };
        if leadership == self.leadership {
            return;
        }
        let lost = (!is_leader || leadership.term != self.leadership.term) && !self.pending.is_empty();
        if !leadership.is_leader {
            self.shared.lease.expire();
            self.heartbeats.clear();
        } else if !self.leadership.is_leader {
            self.shared.stats.elections_won.fetch_add(1, Ordering::Relaxed);
            if self.is_sole_voter() {
                self.shared.lease.hold(leadership.term);
            }
        }
        self.leadership = leadership;
        self.shared.leadership.send_replace(leadership);
        if lost {
            for (_, reply) in self.pending.drain() {
                reply(Err(Error::Undetermined("the placement driver's leader changed".into())));
            }
        }
    }

    fn publish_step_down(&mut self) {
        self.shared.lease.expire();
        self.leadership = Leadership { leader: 0, is_leader: false, ..self.leadership };
        self.shared.leadership.send_replace(self.leadership);
    }

    fn maybe_compact(&mut self) -> Result<()> {
        self.raft.mut_store().finish_compaction(false)?;
        self.shared.stats.rewrites.store(self.raft.store().rewrites(), Ordering::Release);
        if !self.raft.store().needs_compaction(self.log_size_bytes_max) {
            return Ok(());
        }
        let image = self.shared.state.read().image();
        self.raft.mut_store().start_compaction(self.applied, image)
    }
}
