//! The registry of [nodes](crate::nodes): admission, heartbeats, and the leader's loop that changes the
//! voters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use rutile_proto::ids::StoreId;
use rutile_proto::metapb::StoreState;
use rutile_proto::release::Release;
use serde::{Deserialize, Serialize};

use super::join::{self, NodeDescription};
use super::leader::LeaderState;
use super::roster::Roster;
use super::{preference, release};
use crate::error::{Error, Result};
use crate::nodes::{NodeRecord, NodeState, Step, next_step, step_towards};
use crate::replicated::command::SystemBatch;
use crate::schedule::config::ScheduleConfig;
use crate::schedule::locality::DatabaseUsage;
use crate::schedule::placement;
use crate::schedule::preferred_node::NodeReport;
use crate::schedule::view::{StoreHealth, location_labels};

/// The member list that a node sends in its introduction.
pub(super) const NODE_MEMBER_LIST: &str = "nodes started with `rutile start`";
/// The reason for refusing a node that has a former id of the cluster.
pub(super) const RECOVERED_WITHOUT_NODE: &str = "the cluster was recovered without this data directory; if it is in the \
    recovery plan, run `rutile recover --plan` on it, and otherwise use an empty data directory";
/// HTTP path of a node's heartbeats.
pub(super) const HEARTBEAT_PATH: &str = "/pd/api/v1/nodes/heartbeat";
/// The acknowledged index that is reported to a node whose data directory has rejoined since. Only a copy of
/// the directory can still have the old id, and this index makes the copy conclude that it is outdated.
pub(super) const BEYOND_ANY_LOG: u64 = u64::MAX;
/// Interval between the leader's checks of the membership.
const MANAGEMENT_INTERVAL: Duration = Duration::from_millis(200);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a moved node's old address may answer. A heartbeat waits for it within its own
/// timeout of one second.
const OLD_ADDRESS_TIMEOUT: Duration = Duration::from_millis(500);

/// A node's report on its store and its SQL server.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStatus {
    /// The id of the store, or `StoreId::UNSET` until it has started.
    pub store_id: StoreId,
    /// Advertised `host:port` of the SQL server.
    pub sql_address: String,
    /// The state and the load of the SQL server.
    pub report: NodeReport,
    /// The use of its busiest databases.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub databases: Vec<DatabaseUsage>,
}

/// The body of a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    pub cluster_id: u64,
    pub id: u64,
    pub incarnation: u64,
    pub address: String,
    pub version: String,
    pub status: NodeStatus,
}

/// The body of a request to join.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct JoinRequest {
    pub incarnation: u64,
    pub address: String,
    pub version: String,
    /// Whether the node still has the store of an earlier membership.
    pub has_store: bool,
    /// The id and the incarnation that the data directory has, if its member has lost its state.
    #[serde(default)]
    pub replaces: Option<(u64, u64)>,
}

/// The leader's response to a heartbeat or a request to join.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Admission {
    Accepted {
        cluster_id: u64,
        id: u64,
        /// An index up to which the node is known to have acknowledged PD's log.
        #[serde(default)]
        acknowledged_index: u64,
        /// The version of the leader's choice of the preferred node.
        #[serde(default)]
        preference_version: u64,
    },
    /// The node cannot be a member, for this reason.
    Refused(String),
}

impl Admission {
    /// Accepts a node without telling it about the preferred node, because it joins or is about to restart.
    fn of_member(cluster_id: u64, id: u64, acknowledged_index: u64) -> Admission {
        Admission::Accepted { cluster_id, id, acknowledged_index, preference_version: 0 }
    }
}

/// Returns the version of this binary, as members report it.
pub(super) fn version() -> String {
    format!("v{}", Release::current())
}

/// The end of the reason with which a removed node is refused.
const REMOVED: &str = "was removed from the cluster; to add this machine again, use an empty data directory";

pub(super) fn removed_message(id: u64) -> String {
    format!("node {id} {REMOVED}")
}

impl Error {
    /// Returns whether the cluster has refused this node because it is no longer a member. Members send a
    /// refusal as text.
    #[must_use]
    pub fn is_removal(&self) -> bool {
        matches!(self, Error::Rejected(reason) if reason.ends_with(REMOVED) || reason == RECOVERED_WITHOUT_NODE)
    }
}

impl LeaderState {
    /// Returns the state of a node.
    pub(super) fn node_state(&self, node: &NodeRecord, now_ms: u64) -> NodeState {
        let config = self.scheduling.config();
        let view = self.cluster.view();
        match view
            .stores
            .get(StoreId(node.store_id))
            .map(|store| StoreHealth::from_store(store, &config, now_ms))
        {
            _ if node.is_removed => NodeState::Removed,
            None => NodeState::Starting,
            Some(StoreHealth::Up) => NodeState::Up,
            Some(StoreHealth::Disconnected) => NodeState::Disconnected,
            Some(StoreHealth::Down) => NodeState::Down,
            Some(StoreHealth::Offline) => NodeState::Leaving,
            Some(StoreHealth::Tombstone) => NodeState::Drained,
        }
    }

    /// Returns the location labels, and the labels of each node that has a store, by node id.
    fn node_locations(&self, nodes: &[NodeRecord]) -> (Vec<String>, BTreeMap<u64, BTreeMap<String, String>>) {
        let config = self.scheduling.config();
        let view = self.cluster.view();
        let locations = nodes
            .iter()
            .filter_map(|node| Some((node.id, view.stores.get(StoreId(node.store_id))?.labels())));
        let locations = locations.collect();
        (location_labels(&config, &view.stores), locations)
    }

    /// Records that a node has permanently left the cluster.
    pub(super) async fn mark_node_removed(&self, id: u64) -> Result<()> {
        let _guard = self.nodes_lock.lock().await;
        let Some(node) = NodeRecord::get(&self.store.read(), id) else { return Ok(()) };
        tracing::info!(node = id, address = node.address, "the node has left the cluster");
        self.put_node(&NodeRecord { is_removed: true, ..node }).await
    }

    async fn put_node(&self, node: &NodeRecord) -> Result<()> {
        self.store.write_system(node.put_into(SystemBatch::default())).await.map(drop)
    }
}

/// Checks that node `id`, which a process at `address` claims to be, does not still run at another address.
pub(super) async fn check_not_copied(
    roster: &Roster,
    id: u64,
    address: &str,
) -> std::result::Result<(), String> {
    let Some(old) = roster.node(id).map(|node| node.address).filter(|old| old != address) else {
        return Ok(());
    };
    let probe = tokio::time::timeout(OLD_ADDRESS_TIMEOUT, join::describe(&old)).await;
    if let Ok(Ok(NodeDescription::Member { cluster_id, identity, .. })) = probe
        && cluster_id == roster.cluster_id()
        && identity.is_some_and(|(other_id, other_address)| other_id == id && other_address == old)
    {
        return Err(format!(
            "this data directory belongs to node {id}, which is running at {old}; to add a node, use an empty \
             data directory, and to move one, stop it first"
        ));
    }
    Ok(())
}

/// Records the node that created the cluster, or whose data directory was a playground's.
pub(super) async fn register_first_node(roster: &Roster, leader_state: &LeaderState) -> Result<()> {
    let id = roster.members.raft_id();
    if roster.node(id).is_some() {
        return Ok(());
    }
    // A playground limits the replicas to its number of stores, and may have persisted that.
    let config = leader_state.scheduling.config();
    if config.max_replicas < roster.config.replicas_max {
        let max_replicas = roster.config.replicas_max;
        leader_state.set_config(ScheduleConfig { max_replicas, ..ScheduleConfig::clone(&config) }).await?;
    }
    let incarnation = roster.members.incarnation;
    let address = roster.config.name.clone();
    leader_state
        .put_node(&NodeRecord { id, incarnation, address, version: version(), ..Default::default() })
        .await
}

/// Admits a new node. The caller has verified that it answers at its address, so an earlier node with that
/// address is lost: it is removed and, unless the new node still has it, its store is decommissioned. The
/// same holds for the node that the request replaces.
pub(super) async fn admit(
    roster: &Roster,
    leader_state: &LeaderState,
    request: JoinRequest,
) -> Result<Admission> {
    let JoinRequest { incarnation, address, version, has_store, replaces } = request;
    let _guard = leader_state.nodes_lock.lock().await;
    if let Some(Err(reason)) = Release::parse(&version).map(|release| release::check(&roster.store, release))
    {
        return Ok(Admission::Refused(reason));
    }
    let nodes = roster.nodes();
    let cluster_id = roster.cluster_id();
    // The default has an id that no node has.
    let mut predecessor = NodeRecord::default();
    if let Some((id, incarnation)) = replaces {
        let Some(current) = roster.current_node(id, incarnation) else {
            return Ok(Admission::Refused(removed_message(id)));
        };
        if let Err(reason) = check_not_copied(roster, current.id, &address).await {
            return Ok(Admission::Refused(reason));
        }
        predecessor = current;
    }
    let mut batch = SystemBatch::default();
    for node in
        nodes.iter().filter(|node| !node.is_removed && (node.address == address || node.id == predecessor.id))
    {
        if node.incarnation == incarnation {
            return Ok(Admission::of_member(cluster_id, node.id, 0));
        }
        tracing::warn!(node = node.id, address, "a node with a new PD member replaces this node");
        if !has_store && node.store_id != 0 {
            let store = StoreId(node.store_id);
            let now_ms = leader_state.clock.now_ms();
            // This fails only for a store that is already gone.
            drop(leader_state.cluster.set_store_state(store, StoreState::Offline, now_ms).await?);
        }
        batch = NodeRecord { is_removed: true, ..node.clone() }.put_into(batch);
    }
    let id = nodes.last().map_or(0, |node| node.id) + 1;
    tracing::info!(node = id, address, "a node joins the cluster");
    let first_id = predecessor.lineage();
    let store_id = if has_store { predecessor.store_id } else { 0 };
    let node = NodeRecord { id, incarnation, address, version, store_id, first_id, ..Default::default() };
    leader_state.store.write_system(node.put_into(batch)).await?;
    Ok(Admission::of_member(cluster_id, id, 0))
}

/// Updates a node's record, and takes its report.
pub(super) async fn handle_heartbeat(
    roster: &Roster,
    leader_state: &LeaderState,
    heartbeat: Heartbeat,
) -> Result<Admission> {
    let Heartbeat { cluster_id, id, incarnation, address, version, status } = heartbeat;
    if roster.former_cluster_ids().contains(&cluster_id) {
        return Ok(Admission::Refused(RECOVERED_WITHOUT_NODE.into()));
    }
    if cluster_id != roster.cluster_id() {
        return Err(Error::Invalid(format!(
            "{} belongs to cluster {}",
            roster.config.name,
            roster.cluster_id()
        )));
    }
    if let Err(reason) = check_not_copied(roster, id, &address).await {
        return Ok(Admission::Refused(reason));
    }
    let _guard = leader_state.nodes_lock.lock().await;
    if let Err(reason) = release::check(&roster.store, Release::from_member_version(&version)) {
        return Ok(Admission::Refused(reason));
    }
    let Some(known) = roster.node(id).filter(|node| !node.is_removed && node.incarnation == incarnation)
    else {
        return Ok(if roster.has_rejoined(id, incarnation) {
            Admission::of_member(cluster_id, id, BEYOND_ANY_LOG)
        } else {
            Admission::Refused(removed_message(id))
        });
    };
    let NodeStatus { store_id, sql_address, report, databases } = status;
    let store_id = store_id.if_set().map_or(known.store_id, StoreId::get);
    let node = NodeRecord { address, version, store_id, sql_address, ..known.clone() };
    if node != known {
        leader_state.put_node(&node).await?;
    }
    if let Some(store) = StoreId(store_id).if_set() {
        let now_ms = leader_state.clock.now_ms();
        leader_state.scheduling.preferred_node.lock().record(store, report, now_ms);
        leader_state.scheduling.usage_reports.lock().insert(store, (databases, now_ms));
    }
    let acknowledged_index = roster.store.acknowledged_index(id);
    let preference_version = preference::stored(&roster.store).version;
    Ok(Admission::Accepted { cluster_id, id, acknowledged_index, preference_version })
}

/// Keeps the Raft group in line with the node records, chooses the preferred node, and moves the leadership
/// there. Runs until dropped.
pub(super) async fn run_management(roster: Arc<Roster>, leader_state: Arc<LeaderState>) {
    loop {
        tokio::time::sleep(MANAGEMENT_INTERVAL).await;
        if leader_state.is_valid()
            && let Err(error) = manage_nodes(&roster, &leader_state).await
        {
            tracing::warn!(%error, "failed to update the records of the nodes");
        }
    }
}

async fn manage_nodes(roster: &Roster, leader_state: &LeaderState) -> Result<()> {
    preference::update(roster, leader_state).await?;
    let nodes = roster.nodes();
    let now_ms = leader_state.clock.now_ms();
    let local = roster.members.raft_id();
    let states: Vec<_> = nodes.iter().map(|node| (node.id, leader_state.node_state(node, now_ms))).collect();
    let group = roster.store.membership();
    let (labels, locations) = leader_state.node_locations(&nodes);
    let distance = |a: u64, b: u64| {
        locations.get(&a).zip(locations.get(&b)).map_or(0, |(a, b)| placement::distance(&labels, a, b))
    };
    let follow_preference = || {
        let preferences = preference::leader_preferences(roster, leader_state, now_ms);
        let store = preferences.store.filter(|_| preferences.is_ready)?;
        let id = nodes.iter().find(|node| !node.is_removed && node.store_id == store.get())?.id;
        step_towards(id, preferences.moves_replicas, &states, &group, local, distance)
    };
    let replicas = leader_state.scheduling.config().max_replicas;
    match next_step(&states, &group, local, replicas, distance).or_else(follow_preference) {
        Some(Step::Change(change)) => roster.store.change_members(group, change).await,
        Some(Step::TransferLeader(id)) => {
            tracing::info!(node = id, "transferring the leadership");
            roster.store.transfer_leader(id, TRANSFER_TIMEOUT).await;
        }
        Some(Step::MarkRemoved(id)) => leader_state.mark_node_removed(id).await?,
        None => {}
    }
    Ok(())
}
