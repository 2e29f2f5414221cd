//! Applies membership changes.
//!
//! A single change takes effect directly. Several changes go through a joint configuration, in which both the
//! old and the new majority must agree (Raft dissertation, section 4.3); an empty change leaves it. The
//! resulting region is computed by pure functions.

use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry};
use rutile_kv_engine::Cf;
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::raft_serverpb::{PeerState, RegionLocalState};

use super::{Applier, ApplyDelegate};
use crate::command::{ConfChangeContext, MalformedEntry};
use crate::messages::{Callback, ExecResult};
use crate::{keys, region_error};

impl Applier {
    /// Writes the region's new membership to the batch. The store thread informs Raft whether or not the
    /// entry had an effect.
    pub(super) fn exec_conf_change(
        &mut self,
        delegate: &mut ApplyDelegate,
        entry: &Entry,
        callback: Option<Callback>,
    ) -> Result<(), MalformedEntry> {
        let change: ConfChangeV2 =
            protobuf::Message::parse_from_bytes(&entry.data).map_err(|_| MalformedEntry)?;
        let command = ConfChangeContext::decode(&entry.context[..]).map_err(|_| MalformedEntry)?;
        if command.peers.len() != change.changes.len() {
            return Err(MalformedEntry);
        }
        let callback = match callback {
            Some(Callback::Admin(callback)) => Some(callback),
            _ => None,
        };
        let epoch = delegate.region.region_epoch.unwrap_or_default();
        let result = if (command.conf_ver, command.version) == (epoch.conf_ver, epoch.version) {
            let types = change.changes.iter().map(|c| c.get_change_type());
            let changes: Vec<_> = types.zip(command.peers).collect();
            change_members(&delegate.region, &changes).map_err(region_error::other)
        } else {
            Err(region_error::epoch_not_match(delegate.region.id(), vec![(*delegate.region).clone()]))
        };
        let (changed, callback) = match result {
            Ok(region) => {
                let state = RegionLocalState {
                    state: PeerState::Normal.into(),
                    region: Some(region.clone()),
                    ..Default::default()
                };
                self.batch.put(Cf::Raft, &keys::region_state(region.id()), &state.encode_to_vec());
                delegate.region = Arc::new(region);
                (Some((Arc::clone(&delegate.region), change)), callback)
            }
            Err(error) => {
                callback.into_iter().for_each(|callback| callback(Err(error.clone())));
                (None, None)
            }
        };
        delegate.results.push(ExecResult::ConfChange { index: entry.index, changed, callback });
        Ok(())
    }
}

/// Returns the region after a membership change, or the reason why the change is invalid. An empty list
/// leaves the joint configuration.
pub(crate) fn change_members(
    region: &metapb::Region,
    changes: &[(ConfChangeType, metapb::Peer)],
) -> Result<metapb::Region, String> {
    let joint = is_joint(region);
    let (peers, conf_ver_delta) = match changes.len() {
        0 if joint => leave_joint(region),
        0 => return Err(format!("region {} is not in a joint configuration", region.id())),
        _ if joint => return Err(format!("region {} is already in a joint configuration", region.id())),
        n => {
            let mut peers = region.peers.clone();
            for (kind, peer) in changes {
                apply_peer_change(&mut peers, *kind, peer, n > 1)?;
            }
            (peers, n as u64)
        }
    };
    if !peers.iter().any(|p| matches!(p.role(), PeerRole::Voter | PeerRole::IncomingVoter)) {
        return Err("no voter would be left".to_owned());
    }
    let mut region = metapb::Region { peers, ..region.clone() };
    let epoch = region.region_epoch.get_or_insert_default();
    epoch.conf_ver += conf_ver_delta;
    Ok(region)
}

/// Returns whether the region is in a joint configuration.
pub fn is_joint(region: &metapb::Region) -> bool {
    region.peers.iter().any(|p| matches!(p.role(), PeerRole::IncomingVoter | PeerRole::DemotingVoter))
}

fn leave_joint(region: &metapb::Region) -> (Vec<metapb::Peer>, u64) {
    let mut peers = region.peers.clone();
    let mut changed_peers = 0;
    for peer in &mut peers {
        let role = match peer.role() {
            PeerRole::IncomingVoter => PeerRole::Voter,
            PeerRole::DemotingVoter => PeerRole::Learner,
            _ => continue,
        };
        peer.set_role(role);
        changed_peers += 1;
    }
    (peers, changed_peers)
}

fn apply_peer_change(
    peers: &mut Vec<metapb::Peer>,
    kind: ConfChangeType,
    peer: &metapb::Peer,
    joint: bool,
) -> Result<(), String> {
    let position = peers.iter().position(|p| p.store_id() == peer.store_id());
    if let Some(index) = position
        && peers[index].id() != peer.id()
    {
        return Err(format!(
            "store {} already has peer {}, not {}",
            peer.store_id(),
            peers[index].id(),
            peer.id()
        ));
    }
    if position.is_none() && peers.iter().any(|p| p.id() == peer.id()) {
        return Err(format!("peer {} is on another store", peer.id()));
    }
    let with_role = |role: PeerRole| metapb::Peer { role: role.into(), ..*peer };
    let incoming = if joint { PeerRole::IncomingVoter } else { PeerRole::Voter };
    let demoted = if joint { PeerRole::DemotingVoter } else { PeerRole::Learner };
    match (position.map(|index| (index, peers[index].role())), kind) {
        (None, ConfChangeType::AddNode) => peers.push(with_role(incoming)),
        (None, ConfChangeType::AddLearnerNode) => peers.push(with_role(PeerRole::Learner)),
        (None, ConfChangeType::RemoveNode) => return Err(format!("peer {} is not a member", peer.id())),
        (Some((index, PeerRole::Learner)), ConfChangeType::AddNode) => peers[index].set_role(incoming),
        (Some((index, PeerRole::Voter)), ConfChangeType::AddLearnerNode) => peers[index].set_role(demoted),
        (Some((index, PeerRole::Learner)), ConfChangeType::RemoveNode) => drop(peers.remove(index)),
        (Some((index, PeerRole::Voter)), ConfChangeType::RemoveNode) if !joint => drop(peers.remove(index)),
        (Some((_, PeerRole::Voter)), ConfChangeType::RemoveNode) => {
            return Err(format!("peer {} is a voter: it must become a learner first", peer.id()));
        }
        (Some((_, role)), _) => return Err(format!("peer {} is already {role:?}", peer.id())),
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn peer(id: u64, role: PeerRole) -> metapb::Peer {
        metapb::Peer { id, store_id: id, role: role.into(), ..Default::default() }
    }

    fn region(peers: &[(u64, PeerRole)]) -> metapb::Region {
        metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 5, version: 1 }),
            peers: peers.iter().map(|(id, role)| peer(*id, *role)).collect(),
            ..Default::default()
        }
    }

    fn roles(region: &metapb::Region) -> Vec<(u64, PeerRole)> {
        region.peers.iter().map(|p| (p.id, p.role())).collect()
    }

    #[test]
    fn simple_changes_take_effect_immediately() {
        use ConfChangeType::*;
        let single_voter = region(&[(1, PeerRole::Voter)]);
        let apply = |r: &metapb::Region, kind, id| change_members(r, &[(kind, peer(id, PeerRole::Voter))]);
        let with_learner = apply(&single_voter, AddLearnerNode, 2).unwrap();
        assert_eq!(roles(&with_learner), [(1, PeerRole::Voter), (2, PeerRole::Learner)]);
        assert_eq!(with_learner.region_epoch.unwrap().conf_ver, 6);
        let promoted = apply(&with_learner, AddNode, 2).unwrap();
        assert_eq!(roles(&promoted), [(1, PeerRole::Voter), (2, PeerRole::Voter)]);
        assert_eq!(roles(&apply(&promoted, RemoveNode, 1).unwrap()), [(2, PeerRole::Voter)]);
        assert!(apply(&single_voter, RemoveNode, 1).unwrap_err().contains("no voter"));
        assert!(apply(&single_voter, RemoveNode, 3).unwrap_err().contains("not a member"));
        assert!(apply(&single_voter, AddNode, 1).is_err());
        let other = metapb::Peer { id: 9, store_id: 1, ..Default::default() };
        assert!(
            change_members(&single_voter, &[(AddNode, other)]).unwrap_err().contains("already has peer 1")
        );
    }

    #[test]
    fn several_changes_go_through_a_joint_configuration() {
        use ConfChangeType::*;
        use PeerRole::*;
        let original = region(&[(1, Voter), (2, Voter), (3, Voter), (4, Learner)]);
        let changes = [(AddNode, peer(4, Voter)), (AddLearnerNode, peer(1, Voter))];
        let joint = change_members(&original, &changes).unwrap();
        assert_eq!(roles(&joint), [(1, DemotingVoter), (2, Voter), (3, Voter), (4, IncomingVoter)]);
        assert!(is_joint(&joint) && joint.region_epoch.unwrap().conf_ver == 7);
        assert!(change_members(&joint, &changes).is_err(), "one joint change at a time");
        let after_joint = change_members(&joint, &[]).unwrap();
        assert_eq!(roles(&after_joint), [(1, Learner), (2, Voter), (3, Voter), (4, Voter)]);
        assert_eq!(after_joint.region_epoch.unwrap().conf_ver, 9);
        assert!(change_members(&after_joint, &[]).is_err());
        let remove = [(RemoveNode, peer(1, Voter)), (AddNode, peer(4, Voter))];
        assert!(change_members(&original, &remove).unwrap_err().contains("learner first"));
    }
}
