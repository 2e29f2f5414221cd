//! Operators: sequences of steps that a region's leader executes one at a time.
//!
//! A step is complete once a heartbeat shows its effect, regardless of what caused it. Until then it is
//! resent.

use std::fmt;

use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};
use rutile_proto::pdpb::{self, RegionHeartbeatResponse};

use super::proposal::Kind;
use crate::cluster::region_tree::RegionInfo;

/// Timeout of a step that moves no data.
const STEP_MS: u64 = 60_000;
/// Timeout of a leader transfer. It is short because the target may be down and the operator blocks other
/// scheduling of the region.
const TRANSFER_MS: u64 = 10_000;
/// Base timeout for a new peer to catch up, before adding the time for its size.
const ADD_MS: u64 = 600_000;
/// Assumed minimum snapshot transfer rate, in bytes per millisecond.
const ADD_BYTES_PER_MS: u64 = 2048;

/// `eraftpb.ConfChangeType`.
const ADD_NODE: i32 = 0;
const REMOVE_NODE: i32 = 1;
const ADD_LEARNER: i32 = 2;

/// One action executed by a region's leader.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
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

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let stores = |peers: &[Peer]| peers.iter().map(|peer| peer.store_id()).collect::<Vec<_>>();
        match self {
            Step::AddLearner(peer) => write!(f, "add learner on {}", peer.store_id()),
            Step::Promote(peer) => write!(f, "promote on {}", peer.store_id()),
            Step::EnterJoint { promote, demote } => {
                write!(f, "enter joint: promote {:?}, demote {:?}", stores(promote), stores(demote))
            }
            Step::LeaveJoint => write!(f, "leave joint"),
            Step::Remove(peer) => write!(f, "remove from {}", peer.store_id()),
            Step::TransferLeader(store) => write!(f, "transfer leader to {store}"),
            Step::Split(keys) => write!(f, "split at {} keys", keys.len()),
            Step::Merge(target) => write!(f, "merge into {}", target.id()),
            Step::AwaitMerge { source } => write!(f, "await the merge of {source}"),
        }
    }
}

impl Step {
    /// Returns whether `region` shows this step as complete. `version` is the region's epoch version when the
    /// operator was created.
    #[must_use]
    pub fn is_done(&self, region: &RegionInfo, version: u64) -> bool {
        let role = |peer: &Peer| region.meta.peers.iter().find(|p| p.id() == peer.id()).map(Peer::role);
        match self {
            Step::AddLearner(peer) => {
                role(peer).is_some() && region.pending_peers.iter().all(|pending| pending.id() != peer.id())
            }
            Step::Promote(peer) => role(peer) == Some(PeerRole::Voter),
            Step::EnterJoint { promote, demote } => {
                let votes = |p| matches!(role(p), Some(PeerRole::Voter | PeerRole::IncomingVoter));
                let leaves = |p| matches!(role(p), None | Some(PeerRole::Learner | PeerRole::DemotingVoter));
                promote.iter().all(votes) && demote.iter().all(leaves)
            }
            Step::LeaveJoint => !region.is_in_joint_state(),
            Step::Remove(peer) => role(peer).is_none(),
            Step::TransferLeader(store) => region.leader.is_some_and(|leader| leader.store_id() == *store),
            Step::Split(_) => region.epoch().version > version,
            Step::Merge(_) => false, // A merged region no longer exists, so no heartbeat shows this.
            Step::AwaitMerge { .. } => region.epoch().version > version,
        }
    }

    /// Returns the maximum amount by which this step increases `conf_ver`.
    fn conf_changes(&self) -> u64 {
        match self {
            // Preparing a merge increments both `version` and `conf_ver`.
            Step::AddLearner(_) | Step::Promote(_) | Step::Remove(_) | Step::Merge(_) => 1,
            Step::EnterJoint { promote, demote } => (promote.len() + demote.len()) as u64,
            Step::LeaveJoint => 16,
            _ => 0,
        }
    }

    fn time_limit_ms(&self, region_size_bytes: u64) -> u64 {
        match self {
            Step::AddLearner(_) => ADD_MS + region_size_bytes / ADD_BYTES_PER_MS,
            Step::TransferLeader(_) => TRANSFER_MS,
            Step::AwaitMerge { .. } | Step::Merge(_) => 4 * STEP_MS,
            _ => STEP_MS,
        }
    }

    /// Builds the command for the region's leader. A response without an action requests an immediate
    /// heartbeat. The caller sets the header.
    #[must_use]
    pub fn instruct(&self, region: &RegionInfo) -> Option<RegionHeartbeatResponse> {
        let mut answer = RegionHeartbeatResponse {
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
            Step::AddLearner(peer) if region.meta.peers.iter().any(|p| p.id() == peer.id()) => {}
            Step::AddLearner(peer) => answer.change_peer = Some(change(peer, ADD_LEARNER)),
            Step::Promote(peer) => answer.change_peer = Some(change(peer, ADD_NODE)),
            Step::Remove(peer) => {
                let peer = Some(*peer);
                answer.change_peer = Some(pdpb::ChangePeer { peer, change_type: REMOVE_NODE });
            }
            Step::EnterJoint { promote, demote } => {
                let promote = promote.iter().map(|peer| change(peer, ADD_NODE));
                let changes = promote.chain(demote.iter().map(|peer| change(peer, ADD_LEARNER))).collect();
                answer.change_peer_v2 = Some(pdpb::ChangePeerV2 { changes });
            }
            Step::LeaveJoint => answer.change_peer_v2 = Some(pdpb::ChangePeerV2::default()),
            Step::TransferLeader(store) => {
                let peer = region.meta.peers.iter().find(|peer| peer.store_id() == *store).copied();
                answer.transfer_leader = Some(pdpb::TransferLeader { peer: Some(peer?), peers: vec![] });
            }
            Step::Split(keys) => {
                let policy = match keys.is_empty() {
                    true => pdpb::split_region::Policy::Scan,
                    false => pdpb::split_region::Policy::Usekey,
                };
                answer.split_region = Some(pdpb::SplitRegion { policy: policy as i32, keys: keys.clone() });
            }
            Step::Merge(target) => answer.merge = Some(pdpb::Merge { target: Some(target.clone()) }),
            Step::AwaitMerge { .. } => return None,
        }
        Some(answer)
    }
}

/// Status of an operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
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

impl Status {
    /// Returns the name used in API responses and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Status::Running => "running",
            Status::Success => "success",
            Status::Timeout => "timeout",
            Status::Cancelled => "cancelled",
            Status::Replaced => "replaced",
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
    pub kind: Kind,
    /// The region's epoch when the operator was created.
    pub epoch: RegionEpoch,
    /// The steps, in execution order.
    pub steps: Vec<Step>,
    /// Number of completed steps.
    pub done: usize,
    /// Creation time, in Unix milliseconds.
    pub created_ms: u64,
    /// Start time of the current step, in Unix milliseconds.
    pub step_ms: u64,
    /// Size of the region, used to compute step timeouts.
    pub region_size_bytes: u64,
    /// Current status.
    pub status: Status,
}

impl Operator {
    /// Creates an operator for the region at its current epoch.
    #[must_use]
    pub fn new(
        region: &RegionInfo,
        reason: impl Into<String>,
        kind: Kind,
        steps: Vec<Step>,
        now_ms: u64,
    ) -> Self {
        Operator {
            region_id: region.meta.id(),
            reason: reason.into(),
            kind,
            epoch: region.epoch(),
            steps,
            done: 0,
            created_ms: now_ms,
            step_ms: now_ms,
            region_size_bytes: region.approximate_size_bytes,
            status: Status::Running,
        }
    }

    /// Returns the step in progress.
    #[must_use]
    pub fn current(&self) -> Option<&Step> {
        self.steps.get(self.done)
    }

    /// Advances past the steps that a heartbeat shows as complete. Marks the operator as successful after the
    /// last step, or as cancelled if the epoch changed unexpectedly.
    pub fn advance(&mut self, region: &RegionInfo, now_ms: u64) {
        while self.current().is_some_and(|step| step.is_done(region, self.epoch.version)) {
            self.done += 1;
            self.step_ms = now_ms;
        }
        if self.current().is_none() {
            self.status = Status::Success;
            return;
        }
        let epoch = region.epoch();
        let changes: u64 = self.steps[..=self.done].iter().map(Step::conf_changes).sum();
        let is_merge = self.steps.iter().any(|s| matches!(s, Step::Merge(_) | Step::AwaitMerge { .. }));
        let elsewhere = epoch.conf_ver > self.epoch.conf_ver + changes;
        if elsewhere || (epoch.version != self.epoch.version && !is_merge) {
            self.status = Status::Cancelled;
        }
    }

    /// Marks the operator as timed out if the current step is overdue.
    pub fn check_time(&mut self, now_ms: u64) {
        if let Some(step) = self.current()
            && now_ms.saturating_sub(self.step_ms) > step.time_limit_ms(self.region_size_bytes)
        {
            self.status = Status::Timeout;
        }
    }

    /// Iterates over the stores to which the remaining steps add a peer.
    pub fn adds(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.steps[self.done.min(self.steps.len())..].iter().filter_map(|step| match step {
            Step::AddLearner(peer) => Some(peer.store_id()),
            _ => None,
        })
    }

    /// Iterates over the stores from which the remaining steps remove a peer.
    pub fn removes(&self) -> impl Iterator<Item = StoreId> + '_ {
        self.steps[self.done.min(self.steps.len())..].iter().filter_map(|step| match step {
            Step::Remove(peer) => Some(peer.store_id()),
            _ => None,
        })
    }

    /// Returns whether the remaining steps add a peer to `store` or move the leader there.
    #[must_use]
    pub fn needs(&self, store: StoreId) -> bool {
        self.leader_goes_to() == Some(store) || self.adds().any(|added| added == store)
    }

    /// Returns the store to which the remaining steps move the leader.
    #[must_use]
    pub fn leader_goes_to(&self) -> Option<StoreId> {
        let rest = &self.steps[self.done.min(self.steps.len())..];
        rest.iter().rev().find_map(|step| match step {
            Step::TransferLeader(store) => Some(*store),
            _ => None,
        })
    }
}

impl fmt::Display for Operator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {} {} ({}):", self.region_id, self.reason, self.kind.name())?;
        for (at, step) in self.steps.iter().enumerate() {
            let mark = match at.cmp(&self.done) {
                std::cmp::Ordering::Less => "done ",
                std::cmp::Ordering::Equal => "now ",
                std::cmp::Ordering::Greater => "",
            };
            write!(f, "{} {mark}{step}", if at == 0 { "" } else { ";" })?;
        }
        Ok(())
    }
}
