//! Scheduler output: the desired placement of a region's replicas and leader.

use std::collections::BTreeSet;
use std::fmt;

use bytes::Bytes;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::PeerRole;

use crate::cluster::region_tree::RegionInfo;

/// Kind of operator, which determines its priority and the schedule limit it counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum OperatorKind {
    /// Repairs missing, extra, dead, broken or misplaced replicas.
    Replica,
    /// Balances peers.
    Region,
    /// Balances leaders.
    Leader,
    /// Moves a hot region.
    Hot,
    /// Merges two adjacent regions.
    Merge,
    /// Splits a region.
    Split,
    /// Requested by an administrator.
    Admin,
}

impl OperatorKind {
    /// Every kind.
    pub const ALL: [OperatorKind; 7] = [
        OperatorKind::Replica,
        OperatorKind::Region,
        OperatorKind::Leader,
        OperatorKind::Hot,
        OperatorKind::Merge,
        OperatorKind::Split,
        OperatorKind::Admin,
    ];

    /// Returns the priority. An operator replaces one of lower priority on the same region.
    #[must_use]
    pub fn priority(self) -> u8 {
        match self {
            OperatorKind::Admin => 3,
            OperatorKind::Replica => 2,
            OperatorKind::Hot | OperatorKind::Merge | OperatorKind::Split => 1,
            OperatorKind::Region | OperatorKind::Leader => 0,
        }
    }

    /// Returns the name used in API responses and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            OperatorKind::Replica => "replica",
            OperatorKind::Region => "region",
            OperatorKind::Leader => "leader",
            OperatorKind::Hot => "hot-region",
            OperatorKind::Merge => "merge",
            OperatorKind::Split => "split",
            OperatorKind::Admin => "admin",
        }
    }
}

/// The desired state of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Place the voters, and optionally the leader, on specific stores.
    Place {
        /// Stores that should hold a voter.
        voters: BTreeSet<StoreId>,
        /// Store that should hold the leader, if it matters.
        leader: Option<StoreId>,
    },
    /// Replace a broken peer by a new one on the same store.
    Rebuild {
        /// The store of both peers.
        store: StoreId,
    },
    /// Leave an unfinished joint consensus state.
    LeaveJoint,
    /// Split because of the load.
    Split {
        /// The start keys of the pieces after the first, in PD's encoded form.
        keys: Vec<Bytes>,
    },
    /// Merge into a neighbor whose peers are on the same stores.
    MergeInto {
        /// Id of the target region.
        target: RegionId,
    },
}

/// A proposed goal for a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposal {
    /// Id of the region.
    pub region_id: RegionId,
    /// Reason for the proposal. It is a metric label and must remain stable.
    pub reason: &'static str,
    /// Kind of the resulting operator.
    pub kind: OperatorKind,
    /// The desired state.
    pub goal: Goal,
}

impl Proposal {
    /// Proposes to transfer a region's leadership to its voter on `store`.
    #[must_use]
    pub fn transfer_leader(region: &RegionInfo, store: StoreId, reason: &'static str) -> Proposal {
        let voters = region.meta.peers.iter().filter(|peer| peer.role() == PeerRole::Voter);
        let goal = Goal::Place { voters: voters.map(|peer| peer.store_id()).collect(), leader: Some(store) };
        Proposal { region_id: region.meta.id(), reason, kind: OperatorKind::Leader, goal }
    }
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {} {}: ", self.region_id, self.reason)?;
        match &self.goal {
            Goal::Place { voters, leader } => {
                write!(f, "voters on {voters:?}")?;
                leader.map_or(Ok(()), |leader| write!(f, ", leader on {leader}"))
            }
            Goal::Rebuild { store } => write!(f, "a new peer on {store}"),
            Goal::LeaveJoint => write!(f, "leave the joint state"),
            Goal::Split { keys } => write!(f, "split at {keys:?}"),
            Goal::MergeInto { target } => write!(f, "merge into {target}"),
        }
    }
}
