//! Operators: sequences of steps that a region's leader executes one at a time.
//!
//! A step is complete once a heartbeat shows its effect, regardless of what caused it. Until then it is
//! resent.

use std::fmt;

use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use rutile_proto::pdpb::{self, RegionHeartbeatResponse};

use super::proposal::OperatorKind;
use crate::cluster::region_tree::RegionInfo;

/// Timeout of a step that moves no data.
const STEP_TIMEOUT_MS: u64 = 60_000;
/// Timeout of a leader transfer. It is short because the target may be down and the operator blocks other
/// scheduling of the region.
const TRANSFER_TIMEOUT_MS: u64 = 10_000;
/// Base timeout for a new peer to catch up, before adding the time for its size.
const ADD_PEER_TIMEOUT_MS: u64 = 600_000;
/// Assumed minimum snapshot transfer rate, in bytes per millisecond.
const SNAPSHOT_BYTES_PER_MS_MIN: u64 = 2048;

/// `eraftpb.ConfChangeType`.
const ADD_NODE: i32 = 0;
const REMOVE_NODE: i32 = 1;
const ADD_LEARNER: i32 = 2;

/// One action executed by a region's leader.
#[derive(Clone, Debug, PartialEq)]
pub enum OperatorStep {
    /// Adds a learner and waits for it to catch up.
    AddLearner(Peer),
    /// Promotes a learner to a voter.
    Promote(Peer),
    /// Enters joint consensus, promoting and demoting several peers at once.
    EnterJoint {
        /// Learners that become voters.
        promote: Vec<Peer>,
        /// Voters that become learners.
        demote: Vec<Peer>,
    },
    /// Leaves joint consensus.
    LeaveJoint,
    /// Removes a peer.
    Remove(Peer),
    /// Transfers leadership to the voter on the given store.
    TransferLeader(StoreId),
    /// Splits at the given encoded keys, or in the middle if there are none.
    Split(Vec<bytes::Bytes>),
    /// Merges this region into the given neighbor.
    Merge(Region),
    /// Waits for a neighbor to merge into this region, blocking other operators meanwhile.
    AwaitMerge {
        /// Id of the source region.
        source: RegionId,
    },
}

impl fmt::Display for OperatorStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stores = |peers: &[Peer]| peers.iter().map(|peer| peer.store_id()).collect::<Vec<_>>();
        match self {
            OperatorStep::AddLearner(peer) => write!(f, "add learner on {}", peer.store_id()),
            OperatorStep::Promote(peer) => write!(f, "promote on {}", peer.store_id()),
            OperatorStep::EnterJoint { promote, demote } => {
                write!(f, "enter joint: promote {:?}, demote {:?}", stores(promote), stores(demote))
            }
            OperatorStep::LeaveJoint => write!(f, "leave joint"),
            OperatorStep::Remove(peer) => write!(f, "remove from {}", peer.store_id()),
            OperatorStep::TransferLeader(store) => write!(f, "transfer leader to {store}"),
            OperatorStep::Split(keys) => write!(f, "split at {} keys", keys.len()),
            OperatorStep::Merge(target) => write!(f, "merge into {}", target.id()),
            OperatorStep::AwaitMerge { source } => write!(f, "await the merge of {source}"),
        }
    }
}

impl OperatorStep {
    /// Returns whether `region` shows this step as complete. `version` is the region's epoch version when the
    /// operator was created.
    #[must_use]
    pub fn is_done(&self, region: &RegionInfo, version: u64) -> bool {
        let role = |peer: &Peer| region.meta.peers.iter().find(|p| p.id() == peer.id()).map(Peer::role);
        match self {
            OperatorStep::AddLearner(peer) => {
                role(peer).is_some() && region.pending_peers.iter().all(|pending| pending.id() != peer.id())
            }
            OperatorStep::Promote(peer) => role(peer) == Some(PeerRole::Voter),
            OperatorStep::EnterJoint { promote, demote } => {
                let votes = |p| matches!(role(p), Some(PeerRole::Voter | PeerRole::IncomingVoter));
                let leaves = |p| matches!(role(p), None | Some(PeerRole::Learner | PeerRole::DemotingVoter));
                promote.iter().all(votes) && demote.iter().all(leaves)
            }
            OperatorStep::LeaveJoint => !region.is_in_joint_state(),
            OperatorStep::Remove(peer) => role(peer).is_none(),
            OperatorStep::TransferLeader(store) => {
                region.leader.is_some_and(|leader| leader.store_id() == *store)
            }
            OperatorStep::Split(_) => region.epoch().version > version,
            OperatorStep::Merge(_) => false, // A merged region no longer exists, so no heartbeat shows this.
            OperatorStep::AwaitMerge { .. } => region.epoch().version > version,
        }
    }

    /// Returns the maximum amount by which this step increases `conf_ver`.
    fn conf_changes(&self) -> u64 {
        match self {
            // Preparing a merge increments both `version` and `conf_ver`.
            OperatorStep::AddLearner(_)
            | OperatorStep::Promote(_)
            | OperatorStep::Remove(_)
            | OperatorStep::Merge(_) => 1,
            OperatorStep::EnterJoint { promote, demote } => (promote.len() + demote.len()) as u64,
            OperatorStep::LeaveJoint => 16,
            _ => 0,
        }
    }

    fn timeout_ms(&self, region_size_bytes: u64) -> u64 {
        match self {
            OperatorStep::AddLearner(_) => {
                ADD_PEER_TIMEOUT_MS + region_size_bytes / SNAPSHOT_BYTES_PER_MS_MIN
            }
            OperatorStep::TransferLeader(_) => TRANSFER_TIMEOUT_MS,
            OperatorStep::AwaitMerge { .. } | OperatorStep::Merge(_) => 4 * STEP_TIMEOUT_MS,
            _ => STEP_TIMEOUT_MS,
        }
    }

    /// Builds the command for the region's leader. A response without an action requests an immediate
    /// heartbeat. The caller sets the header.
    #[must_use]
    pub fn to_response(&self, region: &RegionInfo) -> Option<RegionHeartbeatResponse> {
        let mut response = RegionHeartbeatResponse {
            region_id: region.meta.id,
            region_epoch: region.meta.region_epoch,
            target_peer: region.leader,
            ..Default::default()
        };
        let change = |peer: &Peer, change_type: i32| {
            let role = if change_type == ADD_LEARNER { PeerRole::Learner } else { PeerRole::Voter };
            pdpb::ChangePeer { peer: Some(Peer { role: role as i32, ..*peer }), change_type }
        };
        match self {
            // The learner exists and is catching up, so only request a heartbeat.
            OperatorStep::AddLearner(peer) if region.meta.peers.iter().any(|p| p.id() == peer.id()) => {}
            OperatorStep::AddLearner(peer) => response.change_peer = Some(change(peer, ADD_LEARNER)),
            OperatorStep::Promote(peer) => response.change_peer = Some(change(peer, ADD_NODE)),
            OperatorStep::Remove(peer) => {
                let peer = Some(*peer);
                response.change_peer = Some(pdpb::ChangePeer { peer, change_type: REMOVE_NODE });
            }
            OperatorStep::EnterJoint { promote, demote } => {
                let promote = promote.iter().map(|peer| change(peer, ADD_NODE));
                let changes = promote.chain(demote.iter().map(|peer| change(peer, ADD_LEARNER))).collect();
                response.change_peer_v2 = Some(pdpb::ChangePeerV2 { changes });
            }
            OperatorStep::LeaveJoint => response.change_peer_v2 = Some(pdpb::ChangePeerV2::default()),
            OperatorStep::TransferLeader(store) => {
                let peer = region.meta.peers.iter().find(|peer| peer.store_id() == *store).copied();
                response.transfer_leader = Some(pdpb::TransferLeader { peer: Some(peer?), peers: vec![] });
            }
            OperatorStep::Split(keys) => {
                let policy = if keys.is_empty() {
                    pdpb::split_region::Policy::Scan
                } else {
                    pdpb::split_region::Policy::Usekey
                };
                response.split_region = Some(pdpb::SplitRegion { policy: policy as i32, keys: keys.clone() });
            }
            OperatorStep::Merge(target) => {
                response.merge = Some(pdpb::Merge { target: Some(target.clone()) })
            }
            OperatorStep::AwaitMerge { .. } => return None,
        }
        Some(response)
    }
}

/// Status of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperatorStatus {
    /// The operator is in progress.
    Running,
    /// All steps are done.
    Success,
    /// A step timed out.
    Timeout,
    /// The operator was cancelled by a user or by a change to the region.
    Cancelled,
    /// The operator was replaced by one of higher priority.
    Replaced,
}

impl OperatorStatus {
    /// Returns the name used in API responses and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            OperatorStatus::Running => "running",
            OperatorStatus::Success => "success",
            OperatorStatus::Timeout => "timeout",
            OperatorStatus::Cancelled => "cancelled",
            OperatorStatus::Replaced => "replaced",
        }
    }
}

/// A sequence of steps that changes one region.
#[derive(Clone, Debug)]
pub struct Operator {
    /// Id of the region.
    pub region_id: RegionId,
    /// Reason for the operator, used as a metric label.
    pub reason: String,
    /// Kind of operator, which determines its priority and schedule limit.
    pub kind: OperatorKind,
    /// The region's epoch when the operator was created.
    pub epoch: RegionEpoch,
    /// The steps, in execution order.
    pub steps: Vec<OperatorStep>,
    /// Number of completed steps.
    pub completed_steps: usize,
    /// Start time of the current step, in Unix milliseconds.
    pub step_started_ms: u64,
    /// Size of the region, used to compute step timeouts.
    pub region_size_bytes: u64,
    /// Current status.
    pub status: OperatorStatus,
}

impl Operator {
    /// Creates an operator for the region at its current epoch.
    #[must_use]
    pub fn new(
        region: &RegionInfo,
        reason: impl Into<String>,
        kind: OperatorKind,
        steps: Vec<OperatorStep>,
        now_ms: u64,
    ) -> Self {
        Operator {
            region_id: region.meta.id(),
            reason: reason.into(),
            kind,
            epoch: region.epoch(),
            steps,
            completed_steps: 0,
            step_started_ms: now_ms,
            region_size_bytes: region.approximate_size_bytes,
            status: OperatorStatus::Running,
        }
    }

    /// Returns the step in progress.
    #[must_use]
    pub fn current_step(&self) -> Option<&OperatorStep> {
        self.steps.get(self.completed_steps)
    }

    /// Advances past the steps that a heartbeat shows as complete. Marks the operator as successful after the
    /// last step, or as cancelled if the epoch changed unexpectedly.
    pub fn advance(&mut self, region: &RegionInfo, now_ms: u64) {
        while self.current_step().is_some_and(|step| step.is_done(region, self.epoch.version)) {
            self.completed_steps += 1;
            self.step_started_ms = now_ms;
        }
        if self.current_step().is_none() {
            self.status = OperatorStatus::Success;
            return;
        }
        let epoch = region.epoch();
        let changes: u64 = self.steps[..=self.completed_steps].iter().map(OperatorStep::conf_changes).sum();
        let is_merge =
            self.steps.iter().any(|s| matches!(s, OperatorStep::Merge(_) | OperatorStep::AwaitMerge { .. }));
        let changed_externally = epoch.conf_ver > self.epoch.conf_ver + changes;
        // A previous PD leader may have added another peer on the same store.
        let is_preempted = matches!(self.current_step(), Some(OperatorStep::AddLearner(new))
            if region.meta.peers.iter().any(|peer| peer.store_id() == new.store_id() && peer.id() != new.id()));
        if changed_externally || is_preempted || (epoch.version != self.epoch.version && !is_merge) {
            self.status = OperatorStatus::Cancelled;
        }
    }

    /// Marks the operator as timed out if the current step is overdue.
    pub fn check_timeout(&mut self, now_ms: u64) {
        if let Some(step) = self.current_step()
            && now_ms.saturating_sub(self.step_started_ms) > step.timeout_ms(self.region_size_bytes)
        {
            self.status = OperatorStatus::Timeout;
        }
    }

    /// Iterates over the stores to which the remaining steps add a peer.
    pub fn added_stores(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.steps[self.completed_steps.min(self.steps.len())..].iter().filter_map(|step| match step {
            OperatorStep::AddLearner(peer) => Some(peer.store_id()),
            _ => None,
        })
    }

    /// Iterates over the stores from which the remaining steps remove a peer.
    pub fn removed_stores(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.steps[self.completed_steps.min(self.steps.len())..].iter().filter_map(|step| match step {
            OperatorStep::Remove(peer) => Some(peer.store_id()),
            _ => None,
        })
    }

    /// Returns whether the remaining steps add a peer to `store` or move the leader there.
    #[must_use]
    pub fn depends_on(&self, store: StoreId) -> bool {
        self.leader_target() == Some(store) || self.added_stores().any(|added| added == store)
    }

    /// Returns the store to which the remaining steps move the leader.
    #[must_use]
    pub fn leader_target(&self) -> Option<StoreId> {
        let rest = &self.steps[self.completed_steps.min(self.steps.len())..];
        rest.iter().rev().find_map(|step| match step {
            OperatorStep::TransferLeader(store) => Some(*store),
            _ => None,
        })
    }
}

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {} {} ({}):", self.region_id, self.reason, self.kind.name())?;
        for (index, step) in self.steps.iter().enumerate() {
            let mark = match index.cmp(&self.completed_steps) {
                std::cmp::Ordering::Less => "done ",
                std::cmp::Ordering::Equal => "now ",
                std::cmp::Ordering::Greater => "",
            };
            write!(f, "{} {mark}{step}", if index == 0 { "" } else { ";" })?;
        }
        Ok(())
    }
}
