//! Confirmation of reads: by the leader's [lease](crate::lease), or else by a read index. That confirms
//! leadership with a round of heartbeats, and then waits until the index is applied.
//!
//! Invariant: no two rounds share a context. Raft matches acknowledgements by context alone, and a round also
//! confirms all earlier rounds, so a late acknowledgement of a reused context would confirm reads that began
//! after it was sent.

use std::collections::VecDeque;

use raft::{RawNode, ReadState, StateRole, Storage};
use rutile_proto::metapb;

use super::Peer;
use crate::context::StoreContext;
use crate::messages::ReadCallback;
use crate::region_error;

/// Ticks after which unanswered read index requests get another round.
const RETRY_TICKS: u32 = 4;
/// Maximum number of replica reads that wait for a peer. A read whose caller has given up stays in the queue
/// until the peer has caught up.
const WAITING_READS_MAX: usize = 256;

struct ReadIndexRequest {
    id: u64,
    callbacks: Vec<ReadCallback>,
}

/// The pending reads of a peer.
#[derive(Default)]
pub(super) struct ReadIndexQueue {
    /// Reads not yet sent to Raft. They wait here while the leader has committed nothing in its term.
    queued: Vec<ReadCallback>,
    /// Requests awaiting confirmation, in order.
    in_flight: VecDeque<ReadIndexRequest>,
    /// Confirmed reads, each waiting for its index to be applied.
    confirmed: Vec<(u64, ReadCallback)>,
    last_id: u64,
    ticks: u32,
}

impl ReadIndexQueue {
    /// Creates a queue whose IDs start at the random `seed` of this process, because responses to the
    /// previous process may still be in flight.
    pub(super) fn new(seed: u64) -> Self {
        ReadIndexQueue { last_id: seed / 2, ..Default::default() }
    }

    /// Returns whether no reads are pending.
    pub(super) fn is_empty(&self) -> bool {
        self.queued.is_empty() && self.in_flight.is_empty() && self.confirmed.is_empty()
    }

    /// Returns the ID of the last request.
    pub(super) fn last_id(&self) -> u64 {
        self.last_id
    }

    /// Continues numbering requests after `last_id`.
    pub(super) fn resume_at(&mut self, last_id: u64) {
        self.last_id = last_id;
    }

    /// Completes the reads whose index is applied.
    pub(super) fn finish(&mut self, applied: u64) {
        let mut i = 0;
        while i < self.confirmed.len() {
            if self.confirmed[i].0 <= applied {
                let (_, callback) = self.confirmed.swap_remove(i);
                callback(Ok(()));
            } else {
                i += 1;
            }
        }
    }

    /// Fails all pending reads.
    pub(super) fn fail_all(&mut self, error: &rutile_proto::errorpb::Error) {
        let in_flight = self.in_flight.drain(..).flat_map(|r| r.callbacks);
        let confirmed = self.confirmed.drain(..).map(|(_, c)| c);
        let callbacks = self.queued.drain(..).chain(in_flight).chain(confirmed);
        callbacks.for_each(|callback| callback(Err(error.clone())));
    }

    /// Starts a round and returns its ID. The context names the peer, because followers forward theirs to the
    /// leader.
    fn start_round(&mut self, raft: &mut RawNode<impl Storage>) -> u64 {
        self.last_id += 1;
        let context = [self.last_id.to_be_bytes(), raft.raft.id.to_be_bytes()].concat();
        raft.read_index(context);
        self.last_id
    }

    /// Removes the next request that the round with this context confirms. A round of another process
    /// confirms none.
    fn pop_confirmed(&mut self, context: &[u8]) -> Option<ReadIndexRequest> {
        let id = u64::from_be_bytes(*context.first_chunk::<8>()?);
        let is_confirmed = (self.in_flight.front()?.id..=self.last_id).contains(&id);
        if is_confirmed { self.in_flight.pop_front() } else { None }
    }

    /// Periodically starts another round for the in-flight requests, because Raft messages can be lost.
    pub(super) fn retry(&mut self, raft: &mut RawNode<impl Storage>) {
        self.ticks += 1;
        if self.ticks < RETRY_TICKS {
            return;
        }
        self.ticks = 0;
        if !self.in_flight.is_empty() {
            self.start_round(raft);
        }
    }
}

impl Peer {
    /// Confirms leadership (a follower asks the leader to do so) and invokes the callback when the read may
    /// be served.
    pub(crate) fn read_index(&mut self, callback: ReadCallback) {
        if self.is_merging() {
            callback(Err(region_error::merging(self.region.id())));
            return;
        }
        if !self.is_leader && self.raft.raft.leader_id == raft::INVALID_ID {
            callback(Err(region_error::not_leader(self.region.id(), None)));
            return;
        }
        self.wake();
        self.reads.queued.push(callback);
    }

    /// Invokes the callback once `index` is applied.
    pub(crate) fn await_applied(&mut self, index: u64, callback: ReadCallback) {
        self.reads.confirmed.push((index, callback));
        self.finish_reads();
    }

    /// Like `await_applied`, for an entry that the leader of its own `term` has committed. By the log
    /// matching property, a log that has this entry is committed up to it, and every leader that this peer
    /// can still follow has it too.
    pub(crate) fn await_committed(&mut self, index: u64, term: u64, callback: ReadCallback) {
        if self.raft.raft.state == StateRole::Follower
            && index <= self.raft.raft.raft_log.last_index()
            && term != 0
            && self.snapshot_in_progress().is_none()
            && !self.is_fenced()
        {
            self.raft.raft.raft_log.maybe_commit(index, term);
        }
        if self.reads.confirmed.len() >= WAITING_READS_MAX {
            callback(Err(region_error::server_is_busy("too many reads are waiting for this peer")));
            return;
        }
        self.await_applied(index, callback);
    }

    /// Sends one read index request for all queued reads, once the leader has committed an entry in its term.
    pub(super) fn send_queued_reads(&mut self) {
        if self.reads.queued.is_empty() || (self.is_leader && !self.raft.raft.commit_to_current_term()) {
            return;
        }
        let id = self.reads.start_round(&mut self.raft);
        let callbacks = std::mem::take(&mut self.reads.queued);
        self.reads.in_flight.push_back(ReadIndexRequest { id, callbacks });
    }

    /// Suspends or resumes the lease. Must be called before the peer sends a message or passes an entry to
    /// the apply thread, because either may let another leader take over keys of this region.
    pub(super) fn update_lease(&self) {
        let is_settled = self.last_applying_index >= self.lease_barrier && self.pending_splits == 0;
        // A sole voter has no successor, and also leads the regions that it splits off.
        let is_enabled = self.is_leader
            && self.raft.raft.state == StateRole::Leader
            && !self.is_merging()
            && (is_settled || self.is_only_voter());
        self.handle.lease.set_enabled(is_enabled);
    }

    /// Records that a follower has pledged to the leader of `term`, under the support `epoch` of its store.
    pub(crate) fn on_pledge(&self, ctx: &StoreContext, from: &metapb::Peer, term: u64, epoch: u64) {
        if self.raft.raft.state == StateRole::Leader && self.raft.raft.term == term {
            self.handle.lease.record_pledge(&ctx.leases, from, epoch);
        }
    }

    /// Handles read index requests confirmed by Raft.
    pub(super) fn on_read_states(&mut self, states: Vec<ReadState>) {
        for state in states {
            while let Some(request) = self.reads.pop_confirmed(&state.request_ctx) {
                self.reads.confirmed.extend(request.callbacks.into_iter().map(|c| (state.index, c)));
            }
        }
        self.finish_reads();
    }

    /// Completes the reads whose index is applied, and requests a notification for the next read.
    pub(super) fn finish_reads(&mut self) {
        if self.pending_splits > 0 {
            return;
        }
        loop {
            self.reads.finish(self.handle.applied_index());
            match self.reads.confirmed.iter().map(|(index, _)| *index).min() {
                // The index was applied before the request was registered.
                Some(next) if !self.handle.request_apply_notification(next) => {}
                _ => return,
            }
        }
    }

    /// Fails unconfirmed reads with `not_leader`. Confirmed reads remain valid.
    pub(super) fn fail_reads(&mut self) {
        let reads = std::mem::take(&mut self.reads);
        self.reads.last_id = reads.last_id;
        let in_flight = reads.in_flight.into_iter().flat_map(|r| r.callbacks);
        let callbacks = reads.queued.into_iter().chain(in_flight);
        for callback in callbacks {
            callback(Err(region_error::not_leader(self.region.id(), self.read_delegate().leader)));
        }
        self.reads.confirmed = reads.confirmed;
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::{Message, MessageType};
    use raft::storage::MemStorage;

    use super::*;

    #[test]
    fn round_of_another_process_confirms_no_read() {
        let [lower, mut reads, higher] = [100, 200, 300].map(|seed| {
            let mut reads = ReadIndexQueue::new(seed);
            reads.last_id += 1;
            let request = ReadIndexRequest { id: reads.last_id, callbacks: Vec::new() };
            reads.in_flight.push_back(request);
            reads
        });
        for (id, confirms) in [(lower.last_id, false), (higher.last_id, false), (reads.last_id, true)] {
            assert_eq!(reads.pop_confirmed(&id.to_be_bytes()).is_some(), confirms, "round {id}");
        }
    }

    #[test]
    fn late_acknowledgement_confirms_no_later_read() {
        let storage = MemStorage::new_with_conf_state((vec![1_u64, 2, 3], Vec::<u64>::new()));
        let logger = slog::Logger::root(slog::Discard, slog::o!());
        let mut node = RawNode::new(&raft::Config::new(1), storage, &logger).unwrap();
        node.raft.become_candidate();
        node.raft.become_leader();
        node.raft.raft_log.commit_to(1);
        let mut reads = ReadIndexQueue::default();
        let [first, _second] = [(); 2].map(|()| {
            let id = reads.start_round(&mut node);
            reads.in_flight.push_back(ReadIndexRequest { id, callbacks: Vec::new() });
            node.raft.msgs.last().unwrap().context.clone()
        });
        let acknowledge_first = |node: &mut RawNode<MemStorage>, from: u64| {
            let mut response = Message { from, to: 1, term: 1, context: first.clone(), ..Default::default() };
            response.set_msg_type(MessageType::MsgHeartbeatResponse);
            node.step(response).unwrap();
        };
        acknowledge_first(&mut node, 2);
        // The peer has not seen the confirmation yet.
        for _ in 0..RETRY_TICKS {
            reads.retry(&mut node);
        }
        acknowledge_first(&mut node, 3);
        assert_eq!(node.raft.read_states.len(), 1);
    }
}
