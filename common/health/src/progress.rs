//! The answers of stores and PD to the question "has every voter got what its leader had when I asked?".
//!
//! This barrier needs no constant for an acceptable lag, and nothing is remembered between two questions. It
//! also finds a follower that answers heartbeats but drops entries.

use std::time::Duration;

use rutile_proto::ids::{RegionId, StoreId};
use serde::{Deserialize, Serialize};

/// Time for which an answer waits for the followers. A healthy cluster needs milliseconds.
pub const WAIT: Duration = Duration::from_secs(3);

/// The progress of the regions in which a store votes.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreProgress {
    pub store_id: StoreId,
    pub voter_sets: Vec<VoterSet>,
    /// The followers that lack entries of the regions which this store leads, and the store itself if it has
    /// not applied what was committed.
    pub behind: Vec<Behind>,
    /// The number of its replicas that know no leader.
    pub leaderless: u64,
    /// Why the store could not observe its replicas.
    pub error: Option<String>,
}

impl StoreProgress {
    /// HTTP path on a store's gRPC port.
    pub const PATH: &str = "/progress";
}

/// The replicas of one store that have the same voters and leader. A joint configuration counts as two sets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct VoterSet {
    /// In ascending order.
    pub voters: Vec<StoreId>,
    /// `UNSET` if it is unknown.
    pub leader: StoreId,
    pub regions: u64,
    /// The number of hibernating regions.
    pub hibernating: u64,
}

/// A store that is behind in some regions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Behind {
    pub store_id: StoreId,
    pub regions: u64,
    pub example: RegionId,
}

/// The progress of PD's members, as its leader sees it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PdProgress {
    pub members: Vec<MemberProgress>,
    /// Whether a membership change is in progress.
    pub is_changing: bool,
}

impl PdProgress {
    /// HTTP path on PD's client port.
    pub const PATH: &str = "/pd/api/v1/progress";
}

/// A member of PD's Raft group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberProgress {
    /// For a node, its PD address. A replaced node has the same name as its successor.
    pub name: String,
    /// The id and the store of its node, unless it belongs to none or that has been removed.
    pub node: Option<(u64, StoreId)>,
    pub is_voter: bool,
    /// Whether the member has failed to acknowledge a new entry in time.
    pub is_behind: bool,
}
