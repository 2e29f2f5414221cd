//! Routing of Raft messages from other stores, including the creation and destruction of the peers that they
//! address.

use raft::eraftpb::{Message, MessageType};
use rutile_kv_engine::Error;
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{PeerState, RaftMessage};

use super::StoreLoop;
use crate::metrics;
use crate::peer::{Peer, is_initial_message};

/// Maximum number of buffered vote requests.
const PENDING_VOTES_MAX: usize = 1024;

/// Vote requests for regions that do not exist here yet, because this store has not applied their split.
#[derive(Default)]
pub(super) struct PendingVotes(Vec<RaftMessage>);

impl PendingVotes {
    fn push(&mut self, message: &RaftMessage) {
        self.0.retain(|m| m.region_id() != message.region_id() || m.from_peer != message.from_peer);
        if self.0.len() == PENDING_VOTES_MAX {
            self.0.remove(0);
        }
        self.0.push(message.clone());
    }

    /// Removes and returns the requests for a region.
    pub(super) fn take(&mut self, region_id: RegionId) -> Vec<RaftMessage> {
        if self.0.is_empty() {
            return Vec::new();
        }
        let (votes, remaining) =
            std::mem::take(&mut self.0).into_iter().partition(|m| m.region_id() == region_id);
        self.0 = remaining;
        votes
    }
}

/// Decodes the raft-rs payload of a message. Returns `None` if it is corrupt.
pub(super) fn decode(message: &RaftMessage) -> Option<Message> {
    let is_intact = message.checksum == 0 || message.checksum == crc32fast::hash(&message.message);
    protobuf::Message::parse_from_carllerche_bytes(&message.message).ok().filter(|_| is_intact)
}

impl StoreLoop {
    pub(super) fn step(&mut self, message: &RaftMessage) {
        self.step_decoded(message, decode(message));
    }

    /// Handles a message whose payload was already decoded by `decode`.
    pub(super) fn step_decoded(&mut self, message: &RaftMessage, raft: Option<Message>) {
        metrics::RAFT_MESSAGES_RECEIVED.inc();
        let Some(from) = message.from_peer else { return };
        let Some(to) = message.to_peer else { return };
        if to.store_id() != self.ctx.store_id || self.clearing.contains(&message.region_id()) {
            return;
        }
        if message.is_tombstone {
            self.on_tombstone_message(message, &to);
            return;
        }
        let Some(raft) = raft else {
            tracing::warn!(region_id = %message.region_id(), store_id = %from.store_id(), "corrupt raft message");
            return;
        };
        if !self.maybe_create_peer(message, &raft, &from, &to) {
            return;
        }
        let Some(peer) = self.peers.get(message.region_id()).filter(|peer| !peer.is_fenced()) else { return };
        let is_removed = peer.is_removed_peer(&from, &message.region_epoch.unwrap_or_default());
        if let Some(extra) = message.extra_msg.as_ref().filter(|_| !is_removed) {
            peer.on_extra_message(&self.ctx, &from, extra.r#type(), &raft);
            self.mark_pending(message.region_id());
            return;
        }
        if is_removed {
            peer.send_tombstone(&self.ctx, from);
            return;
        }
        if message.checksum != 0 && peer.has_lost_entries(&from, &raft) {
            let region_id = message.region_id();
            let index = raft.commit;
            let reason = format!("region {region_id} lacks entry {index}, which this store had acknowledged");
            self.ctx.engine.fail(Error::Outdated(reason));
            return;
        }
        peer.record_peer_applied(from.id(), message.applied_index);
        if raft.get_msg_type() == MessageType::MsgSnapshot {
            peer.step_snapshot(&self.ctx, &from, raft);
        } else {
            let is_from_leader =
                matches!(raft.get_msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat);
            let term = raft.term;
            peer.step(&self.ctx, &from, raft, message.disk_level.into());
            if is_from_leader {
                peer.on_leader_message(&self.ctx, &from, term);
                peer.handle.raise_replicated_index(message.replicated_index);
            } else if message.support_epoch != 0 {
                peer.on_pledge(&self.ctx, &from, term, message.support_epoch);
            }
        }
        self.mark_pending(message.region_id());
    }

    /// Returns whether the addressed peer exists, creating it if appropriate.
    fn maybe_create_peer(
        &mut self,
        message: &RaftMessage,
        raft: &Message,
        from: &metapb::Peer,
        to: &metapb::Peer,
    ) -> bool {
        let region_id = message.region_id();
        match self.peers.get(region_id).map(|p| p.id()) {
            Some(id) if id == to.id() => return true,
            // A store has one peer per region, so a higher ID means that the local peer was replaced.
            Some(id) if id < to.id() => {
                self.destroy_replaced(region_id, message.region_epoch.unwrap_or_default());
                return false;
            }
            Some(_) => return false,
            None => {}
        }
        let is_vote = is_initial_message(raft) && raft.get_msg_type() != MessageType::MsgHeartbeat;
        if !self.may_create_peer(message, from, is_vote) || !is_initial_message(raft) {
            return false;
        }
        if self.ctx.registry.overlaps(&message.start_key, &message.end_key, region_id) {
            // An overlapping local region has yet to be split or removed.
            self.destroy_merged_overlaps(message);
            if is_vote {
                self.votes.push(message);
            }
            return false;
        }
        if to.id < self.ctx.peer_floor {
            // The store may have had this peer, and forgotten its votes.
            self.ctx.repair.request_pass();
            return false;
        }
        match Peer::uninitialized(&self.ctx, region_id, *to) {
            Ok(mut peer) => {
                peer.suppress_votes_if_recreated(&self.ctx);
                self.peers.insert(region_id, peer);
                true
            }
            Err(error) => {
                self.ctx.engine.fail(error);
                false
            }
        }
    }

    /// Returns whether the region's persisted state allows creating a peer.
    fn may_create_peer(&mut self, message: &RaftMessage, from: &metapb::Peer, is_vote: bool) -> bool {
        let Some(state) = self.ctx.load_region_state(message.region_id()) else { return true };
        if state.state() != PeerState::Tombstone {
            // A split has been applied. Its peer is about to be created and will respond then.
            if is_vote {
                self.votes.push(message);
            }
            return false;
        }
        let tombstone = state.region.unwrap_or_default();
        let local_epoch = tombstone.region_epoch.unwrap_or_default();
        let message_epoch = message.region_epoch.unwrap_or_default();
        if message_epoch.conf_ver > local_epoch.conf_ver {
            return true;
        }
        if message_epoch.conf_ver < local_epoch.conf_ver
            && tombstone.peers.iter().all(|p| p.id() != from.id())
        {
            self.ctx.transport.send(RaftMessage {
                region_id: message.region_id,
                from_peer: message.to_peer,
                to_peer: message.from_peer,
                region_epoch: tombstone.region_epoch,
                is_tombstone: true,
                merge_target: state.merge_state.and_then(|m| m.target),
                ..Default::default()
            });
        }
        false
    }

    /// Handles a tombstone message, with which a member or PD reports that this peer was removed.
    fn on_tombstone_message(&mut self, message: &RaftMessage, to: &metapb::Peer) {
        let Some(peer) = self.peers.get(message.region_id()) else { return };
        let message_epoch = message.region_epoch.unwrap_or_default();
        let id = peer.id();
        let local_epoch = peer.region.region_epoch.unwrap_or_default();
        if id != to.id() || message_epoch.conf_ver <= local_epoch.conf_ver {
            return;
        }
        match message.merge_target.as_ref().filter(|target| target.id() != RegionId::UNSET) {
            Some(target) => {
                self.on_merged_elsewhere(message.region_id(), target, message_epoch);
            }
            None => self.destroy_replaced(message.region_id(), message_epoch),
        }
    }

    fn destroy_replaced(&mut self, region_id: RegionId, epoch: metapb::RegionEpoch) {
        let initialized = self.peers.get(region_id).is_some_and(|peer| peer.is_initialized());
        let state = self.ctx.load_region_state(region_id);
        if initialized && state.is_some_and(|state| state.state() == PeerState::Tombstone) {
            // A merge target has absorbed the range and data; this thread is about to be notified.
            return;
        }
        let Some(peer) = self.peers.get(region_id) else { return };
        if peer.is_applying_snapshot() {
            // Wait for the snapshot to be applied. The sender will repeat its message.
            return;
        }
        let peer_id = peer.id();
        let mut tombstone = (*peer.region).clone();
        let local_epoch = tombstone.region_epoch.unwrap_or_default();
        tombstone.peers.retain(|p| p.id() != peer_id);
        // The new peer was added in a later epoch than the one in which this peer was removed.
        let conf_ver = epoch.conf_ver.saturating_sub(1).max(local_epoch.conf_ver);
        tombstone.region_epoch =
            Some(metapb::RegionEpoch { conf_ver, version: epoch.version.max(local_epoch.version) });
        self.destroy(region_id, tombstone);
    }
}
