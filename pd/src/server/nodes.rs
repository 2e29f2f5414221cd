//! The registry of [nodes](crate::nodes): admission, heartbeats, and the leader's loop that changes the voters.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_net::{http, strip_scheme};
use rutile_proto::ids::StoreId;
use rutile_proto::metapb::StoreState;
use rutile_proto::pdpb::Member;
use rutile_proto::pdpeerpb::Introduction;
use rutile_proto::release::Release;
use serde::{Deserialize, Serialize};

use super::PdService;
use super::join::{self, NodeDescription};
use super::leader::LeaderState;
use super::preference::PreferenceLease;
use crate::error::{Error, Result};
use crate::nodes::{NodeRecord, NodeState, Step, next_step, step_towards};
use crate::replicated::command::SystemBatch;
use crate::schedule::affinity::NodeReport;
use crate::schedule::config::ScheduleConfig;
use crate::schedule::placement;
use crate::schedule::view::{StoreHealth, location_labels};

/// The member list that a node sends in its introduction.
pub(super) const NODE_MEMBER_LIST: &str = "nodes started with `rutile start`";
/// The reason for refusing a node that has a former id of the cluster.
pub(super) const RECOVERED_WITHOUT_NODE: &str = "the cluster was recovered without this data directory; if it is in the \
    recovery plan, run `rutile recover --plan` on it, and otherwise use an empty data directory";
/// HTTP path of a node's heartbeats.
pub(super) const HEARTBEAT_PATH: &str = "/pd/api/v1/nodes/heartbeat";
/// The acknowledged index that is reported to a node whose data directory has rejoined since. Only a copy can still have
/// that id, and it thus takes itself for outdated.
pub(super) const BEYOND_ANY_LOG: u64 = u64::MAX;
/// Interval between the leader's checks of the membership.
const MANAGEMENT_INTERVAL: Duration = Duration::from_millis(200);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Time after which a heartbeat is sent to another member instead.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which a moved node's old address may answer. A heartbeat waits for it within `HEARTBEAT_TIMEOUT`.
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
}

/// The body of a heartbeat.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    cluster_id: u64,
    id: u64,
    incarnation: u64,
    address: String,
    version: String,
    status: NodeStatus,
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

fn removed_message(id: u64) -> String {
    format!("node {id} {REMOVED}")
}

impl Error {
    /// Returns whether the cluster has refused this node because it is no longer a member. Members send a refusal as text.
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

impl PdService {
    pub(super) fn nodes(&self) -> Vec<NodeRecord> {
        NodeRecord::all(&self.store.read())
    }

    /// Returns the PD addresses of the nodes that have not been removed, as far as this member knows them.
    #[must_use]
    pub fn node_addresses(&self) -> Vec<String> {
        self.nodes().into_iter().filter(|node| !node.is_removed).map(|node| node.address).collect()
    }

    fn node(&self, id: u64) -> Option<NodeRecord> {
        NodeRecord::get(&self.store.read(), id)
    }

    /// Returns the node that now has the data directory which had this id and incarnation, unless it was removed.
    fn current_node(&self, id: u64, incarnation: u64) -> Option<NodeRecord> {
        let lineage = self.node(id).filter(|node| node.incarnation == incarnation)?.lineage();
        self.nodes().into_iter().find(|node| !node.is_removed && node.lineage() == lineage)
    }

    /// Returns whether the data directory which had this id and incarnation has rejoined under another id.
    pub(super) fn has_rejoined(&self, id: u64, incarnation: u64) -> bool {
        self.members.is_node && self.current_node(id, incarnation).is_some_and(|node| node.id != id)
    }

    /// Returns the address of a node that has not been removed. An introduction may be newer than the local state.
    pub(super) fn node_address(&self, id: u64) -> Option<String> {
        let record = self.node(id);
        if record.as_ref().is_some_and(|record| record.is_removed) {
            return None;
        }
        let introductions = self.introductions.lock();
        let introduced = introductions.values().find(|other| other.successor_id == id);
        introduced.map(|other| other.name.clone()).or(record.map(|record| record.address))
    }

    /// Falls back to the recorded address of a node that cannot be reached at the one that it introduced.
    pub(super) fn forget_node_introduction(&self, id: u64) {
        if self.members.is_node && self.node(id).is_some() {
            self.introductions.lock().retain(|_, other| other.successor_id != id);
        }
    }

    pub(super) fn describe_node(&self, id: u64) -> Option<Member> {
        if id == self.members.raft_id() {
            return Some(self.member());
        }
        let address = self.node_address(id)?;
        Some(Member {
            member_id: self.member_id_of(&address),
            peer_urls: vec![rutile_net::url(&address)],
            client_urls: vec![rutile_net::url(&address)],
            binary_version: self.node(id).map(|node| node.version).unwrap_or_default(),
            name: address,
            ..Default::default()
        })
    }

    /// Validates the introduction of another node. One without a record may be newer than the local state.
    pub(super) fn check_node_introduction(&self, other: &Introduction) -> std::result::Result<(), String> {
        let name = &other.name;
        let local_name = &self.config.name;
        let cluster_id = self.cluster_id();
        if other.members != NODE_MEMBER_LIST {
            return Err(format!("{name} was started with `rutile pd`, but {local_name} with `rutile start`"));
        }
        if other.cluster_id != cluster_id {
            let other_id = other.cluster_id;
            return Err(format!(
                "{name} belongs to cluster {other_id}, but {local_name} to cluster {cluster_id}"
            ));
        }
        match self.node(other.successor_id) {
            Some(node) if node.is_removed || node.incarnation != other.incarnation => {
                Err(removed_message(node.id))
            }
            _ => Ok(()),
        }
    }

    /// Checks that node `id`, which a process at `address` claims to be, does not still run at another address.
    pub(super) async fn check_not_copied(&self, id: u64, address: &str) -> std::result::Result<(), String> {
        let Some(old) = self.node(id).map(|node| node.address).filter(|old| old != address) else {
            return Ok(());
        };
        let probe = tokio::time::timeout(OLD_ADDRESS_TIMEOUT, join::describe(&old)).await;
        if let Ok(Ok(NodeDescription::Member { cluster_id, identity, .. })) = probe
            && cluster_id == self.cluster_id()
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
    pub(super) async fn register_first_node(&self, leader_state: &LeaderState) -> Result<()> {
        let id = self.members.raft_id();
        if self.node(id).is_some() {
            return Ok(());
        }
        // A playground limits the replicas to its number of stores, and may have persisted that.
        let config = leader_state.scheduling.config();
        if config.max_replicas < self.config.replicas_max {
            let max_replicas = self.config.replicas_max;
            leader_state
                .set_config(ScheduleConfig { max_replicas, ..ScheduleConfig::clone(&config) })
                .await?;
        }
        let incarnation = self.members.incarnation;
        let address = self.config.name.clone();
        leader_state
            .put_node(&NodeRecord { id, incarnation, address, version: version(), ..Default::default() })
            .await
    }

    /// Admits a new node. The caller has verified that it answers at its address, so an earlier node with that
    /// address is lost: it is removed and, unless the new node still has it, its store is decommissioned. The same holds
    /// for the node that the request replaces.
    pub(super) async fn admit_node(
        &self,
        leader_state: &LeaderState,
        request: JoinRequest,
    ) -> Result<Admission> {
        let JoinRequest { incarnation, address, version, has_store, replaces } = request;
        let _guard = leader_state.nodes_lock.lock().await;
        if let Some(Err(reason)) = Release::parse(&version).map(|release| self.check_release(release)) {
            return Ok(Admission::Refused(reason));
        }
        let nodes = self.nodes();
        let cluster_id = self.cluster_id();
        // The default has an id that no node has.
        let mut predecessor = NodeRecord::default();
        if let Some((id, incarnation)) = replaces {
            let Some(current) = self.current_node(id, incarnation) else {
                return Ok(Admission::Refused(removed_message(id)));
            };
            if let Err(reason) = self.check_not_copied(current.id, &address).await {
                return Ok(Admission::Refused(reason));
            }
            predecessor = current;
        }
        let mut batch = SystemBatch::default();
        for node in nodes
            .iter()
            .filter(|node| !node.is_removed && (node.address == address || node.id == predecessor.id))
        {
            if node.incarnation == incarnation {
                return Ok(Admission::of_member(cluster_id, node.id, 0));
            }
            tracing::warn!(node = node.id, address, "a node with a new PD member replaces this node");
            if !has_store && node.store_id != 0 {
                let store = StoreId(node.store_id);
                let now_ms = self.clock.now_ms();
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
    pub(super) async fn handle_node_heartbeat(
        &self,
        leader_state: &LeaderState,
        heartbeat: Heartbeat,
    ) -> Result<Admission> {
        let Heartbeat { cluster_id, id, incarnation, address, version, status } = heartbeat;
        if self.former_cluster_ids().contains(&cluster_id) {
            return Ok(Admission::Refused(RECOVERED_WITHOUT_NODE.into()));
        }
        if cluster_id != self.cluster_id() {
            return Err(Error::Invalid(format!(
                "{} belongs to cluster {}",
                self.config.name,
                self.cluster_id()
            )));
        }
        if let Err(reason) = self.check_not_copied(id, &address).await {
            return Ok(Admission::Refused(reason));
        }
        let _guard = leader_state.nodes_lock.lock().await;
        if let Err(reason) = self.check_release(Release::from_member_version(&version)) {
            return Ok(Admission::Refused(reason));
        }
        let Some(known) = self.node(id).filter(|node| !node.is_removed && node.incarnation == incarnation)
        else {
            return Ok(if self.has_rejoined(id, incarnation) {
                Admission::of_member(cluster_id, id, BEYOND_ANY_LOG)
            } else {
                Admission::Refused(removed_message(id))
            });
        };
        let NodeStatus { store_id, sql_address, report } = status;
        let store_id = store_id.if_set().map_or(known.store_id, StoreId::get);
        let node = NodeRecord { address, version, store_id, sql_address, ..known.clone() };
        if node != known {
            leader_state.put_node(&node).await?;
        }
        if let Some(store) = StoreId(store_id).if_set() {
            leader_state.scheduling.affinity.lock().record(store, report, self.clock.now_ms());
        }
        let acknowledged_index = self.store.acknowledged_index(id);
        let preference_version = self.stored_preference().version;
        Ok(Admission::Accepted { cluster_id, id, acknowledged_index, preference_version })
    }

    /// Sends this node's heartbeat to the leader, through any member if necessary. `addresses` are further nodes to try.
    ///
    /// # Errors
    ///
    /// Returns `Error::Rejected` if this node has been removed from the cluster or also runs at another address, and
    /// `Error::NoLeader` if no leader responds. If the node is outdated, it restarts the process, or else returns
    /// `Error::Outdated`.
    pub async fn send_node_heartbeat(&self, status: NodeStatus, addresses: &[String]) -> Result<()> {
        let heartbeat = Heartbeat {
            cluster_id: self.cluster_id(),
            id: self.members.raft_id(),
            incarnation: self.members.incarnation,
            address: self.config.name.clone(),
            version: version(),
            status,
        };
        let since = Instant::now();
        let admission = match self.leader_state() {
            Ok(leader_state) => self.handle_node_heartbeat(&leader_state, heartbeat).await?,
            Err(_) => self.forward_node_heartbeat(&heartbeat, addresses).await?,
        };
        match admission {
            Admission::Accepted { acknowledged_index, preference_version, .. } => {
                self.store.check_acknowledged(acknowledged_index).await?;
                *self.preference_lease.lock() = Some(PreferenceLease { since, version: preference_version });
                Ok(())
            }
            Admission::Refused(reason) => Err(Error::Rejected(reason)),
        }
    }

    async fn forward_node_heartbeat(&self, heartbeat: &Heartbeat, addresses: &[String]) -> Result<Admission> {
        let body = serde_json::to_value(heartbeat).map_err(|error| Error::Invalid(error.to_string()))?;
        let members = self.leader_member().into_iter().chain(self.all_members());
        let mut tried = vec![self.config.name.clone()];
        let mut failures = Vec::new();
        for address in members.map(|member| member.name).chain(addresses.iter().cloned()) {
            if tried.contains(&address) {
                continue;
            }
            let call = http::call(strip_scheme(&address), "POST", HEARTBEAT_PATH, Some(&body));
            match tokio::time::timeout(HEARTBEAT_TIMEOUT, call).await {
                Ok(Ok(response)) => {
                    return serde_json::from_value(response).map_err(|e| Error::Invalid(e.to_string()));
                }
                // A node that waits for a cluster does not serve this path.
                Ok(Err(http::Error::Rejected(reason))) if reason.is_empty() => {
                    failures.push(format!("{address}: it has not joined a cluster yet, see its log"));
                }
                Ok(Err(http::Error::Rejected(reason) | http::Error::Unreachable { reason, .. })) => {
                    failures.push(format!("{address}: {reason}"));
                }
                Err(_) => failures.push(format!("{address}: no answer")),
            }
            tried.push(address);
        }
        if failures.is_empty() {
            failures.push("no other node is known yet".into());
        }
        Err(Error::NoLeader(failures.join("; ")))
    }

    /// Keeps the Raft group in line with the node records, chooses the preferred node, and moves the leadership
    /// there. Runs until dropped.
    pub(super) async fn run_node_management(self: Arc<Self>, leader_state: Arc<LeaderState>) {
        loop {
            tokio::time::sleep(MANAGEMENT_INTERVAL).await;
            if leader_state.is_valid()
                && let Err(error) = self.manage_nodes(&leader_state).await
            {
                tracing::warn!(%error, "failed to update the records of the nodes");
            }
        }
    }

    async fn manage_nodes(&self, leader_state: &LeaderState) -> Result<()> {
        self.update_preference(leader_state).await?;
        let nodes = self.nodes();
        let now_ms = self.clock.now_ms();
        let local = self.members.raft_id();
        let states: Vec<_> =
            nodes.iter().map(|node| (node.id, leader_state.node_state(node, now_ms))).collect();
        let group = self.store.membership();
        let (labels, locations) = leader_state.node_locations(&nodes);
        let distance = |a: u64, b: u64| {
            locations.get(&a).zip(locations.get(&b)).map_or(0, |(a, b)| placement::distance(&labels, a, b))
        };
        let follow_preference = || {
            let preferences = self.leader_preferences(leader_state, now_ms);
            let store = preferences.store.filter(|_| preferences.is_ready)?;
            let id = nodes.iter().find(|node| !node.is_removed && node.store_id == store.get())?.id;
            step_towards(id, preferences.moves_replicas, &states, &group, local, distance)
        };
        let replicas = leader_state.scheduling.config().max_replicas;
        match next_step(&states, &group, local, replicas, distance).or_else(follow_preference) {
            Some(Step::Change(change)) => self.store.change_members(group, change).await,
            Some(Step::TransferLeader(id)) => {
                tracing::info!(node = id, "transferring the leadership");
                self.store.transfer_leader(id, TRANSFER_TIMEOUT).await;
            }
            Some(Step::MarkRemoved(id)) => leader_state.mark_node_removed(id).await?,
            None => {}
        }
        Ok(())
    }
}
