//! Handling of Raft messages between the peers of a region, and follower health tracking.

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, SnapshotStatus};
use rutile_proto::ids::{PeerId, StoreId};
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{ExtraMessageType, RaftMessage};

use super::{Peer, validate};
use crate::context::StoreContext;
use crate::disk_state::DiskLevel;
use crate::follower_health::FollowerHealth;
use crate::messages::{PdEvent, PeerProgress};

/// Maximum number of cached non-member senders.
const PEER_CACHE_LEN_MAX: usize = 8;
/// A follower is considered down after this many election timeouts of silence.
const DOWN_ELECTION_TIMEOUTS: u32 = 3;

/// Returns whether a message may be the first one sent to a peer, causing its store to create the peer.
pub(crate) fn is_initial_message(message: &Message) -> bool {
    match message.get_msg_type() {
        MessageType::MsgRequestVote | MessageType::MsgRequestPreVote => true,
        MessageType::MsgHeartbeat => message.commit == 0,
        _ => false,
    }
}

/// Wraps a raft-rs message with routing information and a checksum.
pub(crate) fn wrap_message(
    region: &metapb::Region,
    from: metapb::Peer,
    to: metapb::Peer,
    message: &Message,
) -> Option<RaftMessage> {
    let bytes = protobuf::Message::write_to_bytes(message).ok()?;
    Some(RaftMessage {
        region_id: region.id,
        from_peer: Some(from),
        to_peer: Some(to),
        checksum: crc32fast::hash(&bytes),
        message: bytes.into(),
        region_epoch: region.region_epoch,
        ..Default::default()
    })
}

impl Peer {
    /// Handles a message from another peer of the region. `disk_level` is the level that the message reports.
    pub(crate) fn step(
        &mut self,
        ctx: &StoreContext,
        from: &metapb::Peer,
        message: Message,
        disk_level: DiskLevel,
    ) {
        if matches!(
            message.get_msg_type(),
            MessageType::MsgAppendResponse | MessageType::MsgHeartbeatResponse
        ) {
            ctx.disk.record_peer(from.store_id(), disk_level);
        }
        let is_vote =
            matches!(message.get_msg_type(), MessageType::MsgRequestVote | MessageType::MsgRequestPreVote);
        if is_vote && self.withholds_vote(&message) {
            // The peer must keep ticking until it may vote.
            self.wake();
            return;
        }
        if self.ignores_while_merging(message.get_msg_type()) || self.is_void_transfer(&message) {
            return;
        }
        // Raft would look for entries that the snapshot covers. The leader transfer will be retried.
        if self.is_applying_snapshot() && message.get_msg_type() == MessageType::MsgTimeoutNow {
            return;
        }
        // Heartbeats do not count as activity; otherwise a region could never hibernate.
        if !matches!(message.get_msg_type(), MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse) {
            self.wake();
        }
        if let Some(fault) =
            validate::find_violation(&message, self.raft.raft.term, self.raft.raft.raft_log.last_index())
        {
            let region_id = self.region.id();
            tracing::warn!(
                %region_id,
                store_id = %from.store_id(),
                fault,
                "dropping an invalid raft message"
            );
            return;
        }
        if message.get_msg_type() == MessageType::MsgAppend && !self.admit_append(ctx, &message, disk_level) {
            // Backpressure: drop the append as if it were lost. The leader resends it.
            return;
        }
        self.record_sender(ctx, from);
        // Raft sends no more entries to a peer that has requested a snapshot, so the snapshot must not depend
        // on any. The peer repeats its request.
        if message.request_snapshot > self.raft.raft.raft_log.committed {
            return;
        }
        if message.get_msg_type() == MessageType::MsgReadIndex {
            self.handle.raise_lease_floor(self.raft.raft.raft_log.committed);
        }
        // Raft would answer by repeating its snapshot request, which is not sent during the flush. A leader
        // that needs this peer for its quorum would then step down, and the next term would void the
        // snapshot.
        let hidden_request = (message.get_msg_type() == MessageType::MsgHeartbeat
            && self.snapshot_awaiting_flush.is_some())
        .then(|| std::mem::replace(&mut self.raft.raft.pending_request_snapshot, raft::INVALID_INDEX));
        if let Err(error) = self.raft.step(message) {
            tracing::debug!(region_id = %self.region.id(), %error, "raft message rejected");
        }
        if let Some(index) = hidden_request {
            self.raft.raft.pending_request_snapshot = index;
        }
        self.complete_transfer_probes(from.id());
    }

    /// Returns whether the apply threads, the engine and the disk can take the entries of an append.
    fn admit_append(&self, ctx: &StoreContext, append: &Message, disk_level: DiskLevel) -> bool {
        let bytes: usize = append.entries.iter().map(|entry| entry.data.len()).sum();
        // A new leader serves no reads until its empty entry is committed, which takes no more space than the
        // vote for it.
        if bytes == 0 {
            return true;
        }
        // Raft rejects an append that follows a dropped one. It writes nothing, and the rejection stops the
        // leader's stream.
        let leaves_gap = append.index > self.raft.raft.raft_log.last_index();
        // The leader's own throttle has paced the entries that are not yet committed, and clients wait for
        // them.
        let is_committed = append.entries.last().is_some_and(|last| last.index <= append.commit);
        !ctx.backlog.is_full()
            && (leaves_gap || !is_committed || ctx.throttle.admit_catch_up(bytes))
            && ctx.disk.admit_entries(disk_level, || bytes)
    }

    /// Returns whether a message proves that this peer has lost entries: the commit index of a heartbeat is
    /// at most what the peer has acknowledged to that leader. A log without entries proves nothing, because
    /// it may be new.
    pub(crate) fn has_lost_entries(&self, from: &metapb::Peer, message: &Message) -> bool {
        let log = &self.raft.raft.raft_log;
        message.get_msg_type() == MessageType::MsgHeartbeat
            && message.term >= self.raft.raft.term
            && message.commit > log.last_index()
            && log.last_index() >= log.first_index()
            && self.region.peers.iter().any(|p| p.id() == from.id())
    }

    /// Returns whether a message is ordinary replication traffic in this peer's term and epoch.
    pub(crate) fn is_plain_replication(&self, outer: &RaftMessage, message: &Message) -> bool {
        use MessageType::{MsgAppend, MsgAppendResponse, MsgHeartbeat, MsgHeartbeatResponse};
        matches!(message.get_msg_type(), MsgAppend | MsgAppendResponse | MsgHeartbeat | MsgHeartbeatResponse)
            && message.term == self.raft.raft.term
            && (self.is_leader || message.from == self.raft.raft.leader_id)
            && outer.to_peer.is_some_and(|to| to.id() == self.peer.id())
            && outer.region_epoch == self.region.region_epoch
            && !outer.is_tombstone
            && outer.extra_msg.is_none()
    }

    fn record_sender(&mut self, ctx: &StoreContext, from: &metapb::Peer) {
        if self.is_leader {
            match self.last_heard.iter_mut().find(|(id, _)| *id == from.id()) {
                Some((_, heard_at)) => *heard_at = ctx.clock.now(),
                None => self.last_heard.push((from.id(), ctx.clock.now())),
            }
        }
        if let Some(removal) = &mut self.pending_removal {
            removal.record_answer(from.id());
        }
        let contains_sender = |peers: &[metapb::Peer]| peers.iter().any(|p| p.id() == from.id());
        if !contains_sender(&self.region.peers) && !contains_sender(&self.peer_cache) {
            if self.peer_cache.len() == PEER_CACHE_LEN_MAX {
                self.peer_cache.remove(0);
            }
            self.peer_cache.push(*from);
        }
    }

    /// Records the applied index that a member reported.
    pub(crate) fn record_peer_applied(&mut self, peer_id: PeerId, index: u64) {
        match self.peer_applied_indexes.iter_mut().find(|(id, _)| *id == peer_id) {
            Some((_, applied)) => *applied = index,
            None => {
                self.peer_applied_indexes.retain(|(id, _)| self.region.peers.iter().any(|p| p.id() == *id));
                self.peer_applied_indexes.push((peer_id, index));
            }
        }
    }

    fn find_peer(&self, peer_id: PeerId) -> Option<metapb::Peer> {
        self.region.peers.iter().chain(&self.peer_cache).find(|p| p.id() == peer_id).copied()
    }

    pub(super) fn to_raft_message(&self, message: &Message) -> Option<RaftMessage> {
        let to_peer = self.find_peer(PeerId(message.to))?;
        let mut out = wrap_message(&self.region, self.peer, to_peer, message)?;
        out.applied_index = self.handle.applied_index();
        out.replicated_index = self.handle.replicated_index();
        if let Some(pledge) = self.leader_watch.pledge.as_ref().filter(|pledge| pledge.term == message.term) {
            out.support_epoch = pledge.epoch();
        }
        if is_initial_message(message) {
            out.start_key = self.region.start_key.clone();
            out.end_key = self.region.end_key.clone();
        }
        Some(out)
    }

    /// Returns whether the sender is a former member with a stale epoch.
    pub(crate) fn is_removed_peer(&self, from: &metapb::Peer, epoch: &metapb::RegionEpoch) -> bool {
        let local = self.region.region_epoch.unwrap_or_default();
        self.is_initialized()
            && epoch.conf_ver < local.conf_ver
            && self.region.peers.iter().all(|p| p.id() != from.id())
    }

    /// Tells a peer that it has been removed from the region.
    pub(crate) fn send_tombstone(&self, ctx: &StoreContext, to: metapb::Peer) {
        ctx.transport.send(RaftMessage {
            region_id: self.region.id,
            from_peer: Some(self.peer),
            to_peer: Some(to),
            region_epoch: self.region.region_epoch,
            is_tombstone: true,
            ..Default::default()
        });
    }

    /// Prepares a follower for an election if its leader's store is unreachable. Returns whether it is.
    pub(crate) fn on_store_unreachable(&mut self, store_id: StoreId) -> bool {
        let leader = self.raft.raft.leader_id;
        let is_affected = !self.is_leader
            && self.region.peers.iter().any(|p| p.id() == PeerId(leader) && p.store_id() == store_id);
        if is_affected {
            self.wake();
            self.on_leader_unreachable();
        }
        is_affected
    }

    /// A message to a member was lost.
    pub(crate) fn on_unreachable(&mut self, peer_id: PeerId) {
        if self.is_leader {
            self.raft.report_unreachable(peer_id.get());
        } else if peer_id.get() == self.raft.raft.leader_id {
            self.on_leader_unreachable();
        }
    }

    /// Reports to Raft whether a snapshot was delivered to a member.
    pub(crate) fn on_snapshot_sent(&mut self, peer_id: PeerId, delivered: bool) {
        let status = if delivered { SnapshotStatus::Finish } else { SnapshotStatus::Failure };
        self.raft.report_snapshot(peer_id.get(), status);
    }

    /// Updates the replicated index, and the lists of pending and down followers that are reported to PD.
    pub(super) fn check_followers(&mut self, ctx: &StoreContext) {
        let slowest = self.raft.raft.prs().iter().map(|(_, progress)| progress.matched).min();
        self.handle.raise_replicated_index(slowest.unwrap_or(0));
        let now = ctx.clock.now();
        let down_after = ctx.config.tick.0 * ctx.config.election_ticks as u32 * DOWN_ELECTION_TIMEOUTS;
        let (committed, first_index) = {
            let log = &self.raft.raft.raft_log;
            (log.committed, raft::Storage::first_index(self.raft.store()).unwrap_or(0))
        };
        let mut followers = FollowerHealth::default();
        for peer in self.region.peers.iter().filter(|p| p.id() != self.peer.id()) {
            let Some(progress) = self.raft.raft.prs().get(peer.id) else { continue };
            // A follower is pending if it needs a snapshot or lags far behind.
            if progress.matched < first_index.saturating_sub(1) || progress.matched + PENDING_LAG < committed
            {
                followers.pending.push(*peer);
            }
            let last_heard_at = match self.last_heard.iter().find(|(id, _)| *id == peer.id()) {
                Some((_, heard_at)) => *heard_at,
                None => {
                    self.last_heard.push((peer.id(), now));
                    now
                }
            };
            if now.saturating_sub(last_heard_at) >= down_after {
                followers.down.push((*peer, last_heard_at));
            }
        }
        let previous = std::mem::replace(&mut *self.handle.followers.lock(), followers.clone());
        if previous.pending != followers.pending || previous.down.len() != followers.down.len() {
            // Report at once: PD may be waiting for a member to catch up, or need to replace it.
            ctx.heartbeat(self.region.id());
        }
    }

    /// Returns the peer's position in the log, unless it has no vote or other stores have merged its region.
    pub(crate) fn progress(&self) -> Option<PeerProgress> {
        let voters = || self.region.peers.iter().filter(|p| p.role() != metapb::PeerRole::Learner);
        if voters().all(|p| p.id != self.peer.id) || self.handle.merged.lock().is_some() {
            return None;
        }
        let raft = &self.raft.raft;
        let followers = voters().filter(|p| self.is_leader && p.id != self.peer.id);
        Some(PeerProgress {
            is_leader: self.is_leader,
            has_leader: raft.leader_id != INVALID_ID,
            last_index: raft.raft_log.last_index(),
            committed: raft.raft_log.committed,
            applied: self.handle.applied_index(),
            matched: followers.filter_map(|p| Some((p.store_id(), raft.prs().get(p.id)?.matched))).collect(),
        })
    }

    /// After a long time without a leader, asks PD and the other members whether this peer is still a member.
    pub(super) fn check_stale_peer(&mut self, ctx: &StoreContext) {
        // A learner never campaigns, so it keeps its last known leader.
        let raft = &self.raft.raft;
        let silent = raft.election_elapsed > ctx.config.election_ticks * DOWN_ELECTION_TIMEOUTS as usize;
        if (raft.leader_id != INVALID_ID && !silent) || !self.is_initialized() {
            self.leaderless_since = None;
            return;
        }
        let now = ctx.clock.now();
        let since = *self.leaderless_since.get_or_insert(now);
        if now.saturating_sub(since) >= ctx.config.leaderless_max.0 {
            self.leaderless_since = None;
            let _ = ctx.pd.send(PdEvent::ValidatePeer { region_id: self.region.id(), peer: self.peer });
            // PD does not remember merged regions, but the stores that hosted them do.
            for to in self.region.peers.iter().filter(|p| p.id() != self.peer.id()) {
                self.send_extra_message(ctx, *to, ExtraMessageType::MsgCheckStalePeer);
            }
        }
    }
}

/// Number of entries by which a follower may lag before it is reported as pending.
const PENDING_LAG: u64 = 1024;
