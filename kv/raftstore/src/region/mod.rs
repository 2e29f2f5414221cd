//! Read-side state of a region: snapshots, change tracking, and views of its metadata.

pub(crate) mod commit_buffer;
pub(crate) mod dirty_keys;
pub(crate) mod empty_ranges;
pub(crate) mod late_commits;
pub(crate) mod snapshot;

use raft::eraftpb::ConfState;
use rutile_proto::ids::StoreId;
use rutile_proto::{kvrpcpb, metapb};

/// Converts a region's peers to a raft-rs `ConfState`.
pub(crate) fn conf_state(region: &metapb::Region) -> ConfState {
    let mut state = ConfState::default();
    let joint = region
        .peers
        .iter()
        .any(|p| matches!(p.role(), metapb::PeerRole::IncomingVoter | metapb::PeerRole::DemotingVoter));
    for peer in &region.peers {
        match peer.role() {
            metapb::PeerRole::Voter => {
                state.voters.push(peer.id);
                if joint {
                    state.voters_outgoing.push(peer.id);
                }
            }
            metapb::PeerRole::Learner => state.learners.push(peer.id),
            metapb::PeerRole::IncomingVoter => state.voters.push(peer.id),
            metapb::PeerRole::DemotingVoter => {
                state.voters_outgoing.push(peer.id);
                state.learners_next.push(peer.id);
            }
        }
    }
    state
}

/// Builds a context for an internal request to the local peer.
pub fn leader_context(region: &metapb::Region, store_id: StoreId) -> kvrpcpb::Context {
    kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: region.peers.iter().find(|p| p.store_id() == store_id).copied(),
        ..Default::default()
    }
}
