//! Scheduler output: the desired placement of a region's replicas and leader.

use rutile_proto::ids::{RegionId, StoreId};

use std::collections::BTreeSet;
use std::fmt;

/// Kind of operator, which determines its priority and the schedule limit it counts against.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Kind {
    /// Repairs missing, extra, dead or misplaced replicas.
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

impl Kind {
    /// Returns the priority. An operator replaces one of lower priority on the same region.
    #[must_use]
    pub fn priority(self) -> u8 {
        match self {
            Kind::Admin => 3,
            Kind::Replica => 2,
            Kind::Hot | Kind::Merge | Kind::Split => 1,
            Kind::Region | Kind::Leader => 0,
        }
    }

    /// Returns the name used in API responses and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Kind::Replica => "replica",
            Kind::Region => "region",
            Kind::Leader => "leader",
            Kind::Hot => "hot-region",
            Kind::Merge => "merge",
            Kind::Split => "split",
            Kind::Admin => "admin",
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
    /// Leave an unfinished joint consensus state.
    LeaveJoint,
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
    pub kind: Kind,
    /// The desired state.
    pub goal: Goal,
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "region {} {}: ", self.region_id, self.reason)?;
        match &self.goal {
            Goal::Place { voters, leader } => {
                write!(f, "voters on {voters:?}")?;
                leader.map_or(Ok(()), |leader| write!(f, ", leader on {leader}"))
            }
            Goal::LeaveJoint => write!(f, "leave the joint state"),
            Goal::MergeInto { target } => write!(f, "merge into {target}"),
        }
    }
}
