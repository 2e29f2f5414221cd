//! Cluster discovery: a [node](crate::nodes) with an empty data directory joins a cluster or creates one.
//!
//! The node asks all addresses that it was given. If any belongs to a cluster, it joins that. It creates a
//! cluster only if all of them are new nodes with the same list, and its own address sorts first in it. Two
//! nodes with a common address therefore never both create one, and a node that has lost its data waits for
//! the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::routing::get;
use futures::future::join_all;
use parking_lot::Mutex;
use rutile_base::clock::system_us;
use rutile_net::{Vitals, http};
use rutile_proto::pdpeerpb::peer_server::Peer;
use rutile_proto::pdpeerpb::{Chunk, Done, Introduction};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tonic::{Request, Response, Status, Streaming};

use super::listener::Listener;
use super::nodes::{Admission, JoinRequest, NODE_MEMBER_LIST, RECOVERED_WITHOUT_NODE, version};
use super::roster::Roster;
use super::{nodes, peers};
use crate::error::{Error, Result};
use crate::members::Members;

/// HTTP path at which a node describes itself.
pub(super) const DESCRIPTION_PATH: &str = "/pd/api/v1/node";
/// HTTP path at which the leader admits nodes.
pub(super) const JOIN_PATH: &str = "/pd/api/v1/nodes/join";
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Time for which a node without other addresses waits to be contacted by a cluster that it once belonged to.
const CONTACT_WAIT: Duration = Duration::from_millis(1500);
/// Time for which all addresses must be incompatible before the node gives up. A restart looks the same
/// briefly.
const INCOMPATIBLE_WAIT: Duration = Duration::from_secs(2);
/// Time after which a damaged node that knows no other and has not been contacted takes itself for a single
/// node.
const SINGLE_NODE_WAIT: Duration = Duration::from_secs(5);
/// The text that a node adds to its reason for waiting if its member has lost its state.
const REJOINING: &str = "this node's PD member is damaged or outdated, and only a majority of the other voters can \
    replace it (docs/operating/runbooks.md#no-quorum)";
/// Why a node whose list names only itself waits.
const ONLY_ITSELF: &str =
    "--join names only this node; list all nodes, or omit --join to create a new cluster";

/// The addresses at which a node looks for its cluster.
pub struct JoinOptions {
    /// The `host:port` of other nodes' PD members.
    pub addresses: Vec<String>,
    /// The node's own address, as the other nodes list it.
    pub listed_as: String,
    /// Whether the list names only this node. Such a node never creates a cluster, because it cannot tell a
    /// first start from the loss of its data.
    pub lists_only_itself: bool,
    /// Whether the data directory has a store. Such a node never creates a cluster.
    pub has_store: bool,
    /// Called repeatedly with the reason why the node has not joined yet.
    pub on_waiting: Box<dyn Fn(String) + Send + Sync>,
    /// Called if the PD member's directory is an old copy, before the member forgets that. It must record
    /// durably that the store may have forgotten entries and votes too. It can be called again at the next
    /// start.
    pub on_old_copy: Box<dyn Fn() -> Result<()> + Send + Sync>,
}

/// The identity and state that a node reports.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum NodeDescription {
    /// The node has not joined a cluster. `addresses` holds the addresses that the node was given, and its
    /// own address.
    New {
        incarnation: u64,
        addresses: BTreeSet<String>,
        has_store: bool,
        #[serde(default)]
        version: String,
    },
    /// The node belongs to a cluster, whose id is 0 for a moment after its creation.
    Member {
        cluster_id: u64,
        leader: Option<String>,
        /// The node's id and advertised address.
        identity: Option<(u64, String)>,
        /// The ids that the cluster had before its recoveries.
        #[serde(default)]
        former_cluster_ids: Vec<u64>,
    },
}

/// The reason why an address gave no description.
#[derive(Debug)]
pub(super) struct ProbeFailure {
    pub reason: String,
    /// Whether something answers at the address, but is not a node or has incompatible certificates.
    is_incompatible: bool,
}

/// Asks the node at `address` to describe itself.
pub(super) async fn describe(address: &str) -> std::result::Result<NodeDescription, ProbeFailure> {
    let reason = match timeout(PROBE_TIMEOUT, http::call(address, "GET", DESCRIPTION_PATH, None)).await {
        Err(_) => return Err(ProbeFailure { reason: "no answer".into(), is_incompatible: false }),
        Ok(Ok(body)) => match serde_json::from_value(body) {
            Ok(description) => return Ok(description),
            Err(_) => String::new(),
        },
        Ok(Err(http::Error::Rejected(reason) | http::Error::Unreachable { reason, .. })) => reason,
    };
    let is_listening =
        timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await.is_ok_and(|stream| stream.is_ok());
    let is_readable = !reason.is_empty() && !reason.contains('<');
    let reason = if is_readable { reason } else { "this is not the PD port of a node".into() };
    Err(ProbeFailure { reason, is_incompatible: is_listening })
}

/// Notes the members of a running cluster that try to reach an earlier node at this address.
struct ContactRecorder(Arc<Mutex<BTreeSet<String>>>);

#[tonic::async_trait]
impl Peer for ContactRecorder {
    async fn introduce(
        &self,
        request: Request<Introduction>,
    ) -> std::result::Result<Response<Introduction>, Status> {
        let other = request.into_inner();
        if other.members == NODE_MEMBER_LIST {
            self.0.lock().insert(other.name);
        }
        Err(Status::unavailable("this node has not joined a cluster yet"))
    }

    async fn messages(&self, _: Request<Streaming<Chunk>>) -> std::result::Result<Response<Done>, Status> {
        Err(Status::unavailable("this node has not joined a cluster yet"))
    }
}

/// The next step of a new node after it has asked all addresses.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Ask the leader at this address for admission.
    Join(String),
    Create,
    Wait(String),
    /// All addresses are incompatible.
    GiveUp(String),
}

type Probe = (String, std::result::Result<NodeDescription, ProbeFailure>);

/// Decides for the node at `own`, which is one of `listed`.
fn decide(own: &str, listed: &BTreeSet<String>, has_store: bool, probes: &[Probe]) -> Decision {
    let mut clusters = BTreeSet::new();
    let mut leader = None;
    let mut addresses_by_obstacle: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for (address, probe) in probes {
        let obstacle = match probe {
            Ok(NodeDescription::Member { cluster_id, leader: known, .. }) => {
                clusters.extend(Some(*cluster_id).filter(|id| *id != 0));
                // A member may still believe that the earlier node at this address is the leader.
                leader = leader.or(known.as_ref().filter(|known| *known != own));
                "its cluster has no leader"
            }
            Ok(NodeDescription::New { has_store: true, .. }) => "it has the store of an existing cluster",
            Ok(NodeDescription::New { addresses, .. }) if addresses == listed => continue,
            Ok(NodeDescription::New { .. }) => "it is new too, and has another --join list",
            Err(failure) => &failure.reason,
        };
        addresses_by_obstacle.entry(obstacle).or_default().push(address);
    }
    let obstacles: Vec<String> = addresses_by_obstacle
        .iter()
        .map(|(obstacle, addresses)| format!("{}: {obstacle}", addresses.join(", ")))
        .collect();
    let is_incompatible = |(_, probe): &Probe| probe.as_ref().is_err_and(|failure| failure.is_incompatible);
    match (leader, listed.first()) {
        _ if clusters.len() > 1 => {
            Decision::GiveUp(format!("the addresses belong to different clusters, {clusters:?}"))
        }
        (Some(leader), _) => Decision::Join(leader.clone()),
        _ if !probes.is_empty() && probes.iter().all(is_incompatible) => {
            Decision::GiveUp(obstacles.join("; "))
        }
        _ if !obstacles.is_empty() => Decision::Wait(obstacles.join("; ")),
        _ if has_store => {
            Decision::Wait("the data directory belongs to an existing cluster, so it can only join".into())
        }
        (_, Some(first)) if first != own => Decision::Wait(format!("{first} creates the cluster")),
        _ => Decision::Create,
    }
}

/// Waits until a cluster admits this node, and sets its identity in `members`, or until it may create a
/// cluster. Meanwhile it describes itself and reports its clock on `listener`. With the `loss` of its
/// member's state, it only asks to replace that member.
///
/// # Errors
///
/// Returns `Error::Rejected` if the leader refuses the node, `Error::Incompatible` if it runs an incompatible
/// release, and `Error::Config` if all addresses are incompatible. A single node returns its `loss`.
pub(super) async fn join_or_create(
    members: &mut Members,
    options: &JoinOptions,
    listener: TcpListener,
    mut loss: Option<Error>,
) -> Result<()> {
    let replaces = loss.is_some().then_some((members.raft_id(), members.incarnation));
    let wait = |reason: String| {
        (options.on_waiting)(if replaces.is_some() { format!("{reason}; {REJOINING}") } else { reason });
    };
    members.incarnation = rand::random::<u64>().max(1);
    let listed: BTreeSet<String> = options.addresses.iter().chain([&options.listed_as]).cloned().collect();
    let incarnation = members.incarnation;
    let has_store = options.has_store || replaces.is_some();
    let description =
        NodeDescription::New { incarnation, addresses: listed.clone(), has_store, version: version() };
    let contacts = Arc::new(Mutex::new(BTreeSet::new()));
    let router = peers::peer_routes(ContactRecorder(Arc::clone(&contacts)))
        .route(Vitals::CLOCK_PATH, get(|| async { Json(system_us()) }))
        .route(DESCRIPTION_PATH, get(move || async move { Json(description) }));
    let listener = Listener::for_members(listener, router);
    let address = members.local().name.clone();
    let request =
        JoinRequest { incarnation, address, version: version(), has_store: options.has_store, replaces };
    let request = serde_json::to_value(request).map_err(|error| Error::Invalid(error.to_string()))?;
    let started = Instant::now();
    let mut compatible_at = Instant::now();
    loop {
        let addresses: BTreeSet<String> =
            options.addresses.iter().chain(&*contacts.lock()).cloned().collect();
        if addresses.is_empty()
            && !options.lists_only_itself
            && started.elapsed() > SINGLE_NODE_WAIT
            && let Some(damage) = loss.take_if(|loss| matches!(loss, Error::Corrupt { .. }))
        {
            return Err(damage);
        }
        let probes = join_all(addresses.into_iter().map(|address| async move {
            let probe = describe(&address).await;
            (address, probe)
        }));
        let decision = decide(&options.listed_as, &listed, has_store, &probes.await);
        if !matches!(decision, Decision::GiveUp(_)) {
            compatible_at = Instant::now();
        }
        if let Decision::Join(leader) = &decision {
            rutile_net::release::check_processes(std::slice::from_ref(leader)).await?;
        }
        match decision {
            Decision::Join(leader) => match request_admission(&leader, &request).await {
                Ok(Admission::Accepted { cluster_id, id, .. }) => {
                    members.joined_cluster_id = cluster_id;
                    members.successor_id = id;
                    break;
                }
                Ok(Admission::Refused(reason)) => return Err(Error::Rejected(reason)),
                Err(reason) => wait(reason),
            },
            Decision::Create if options.lists_only_itself => wait(ONLY_ITSELF.into()),
            Decision::Create if listed.len() > 1 || started.elapsed() > CONTACT_WAIT => break,
            Decision::Wait(reason) => wait(reason),
            Decision::GiveUp(reason) if compatible_at.elapsed() > INCOMPATIBLE_WAIT => {
                return Err(Error::Config(format!("cannot join ({reason}); correct --join or --certs")));
            }
            Decision::Create | Decision::GiveUp(_) => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    listener.shutdown().await;
    Ok(())
}

async fn request_admission(
    leader: &str,
    request: &serde_json::Value,
) -> std::result::Result<Admission, String> {
    let response =
        http::call(leader, "POST", JOIN_PATH, Some(request)).await.map_err(|error| error.to_string())?;
    serde_json::from_value(response).map_err(|error| format!("{leader}: {error}"))
}

/// Checks that the nodes which answer belong to this node's cluster and accept it. The introductions also
/// tell both sides about changed addresses.
///
/// # Errors
///
/// Returns `Error::Config` if the data directory is a copy of a running node's, or if `--join` lists a node
/// of another cluster and none of its own. Returns `Error::Rejected` if this node has been removed, or the
/// cluster has been recovered without it.
pub(super) async fn check_cluster(roster: &Roster, options: &JoinOptions) -> Result<()> {
    // A copy must stop before its introductions divert the original's Raft messages.
    let id = roster.members.raft_id();
    nodes::check_not_copied(roster, id, &roster.config.name).await.map_err(Error::Config)?;
    let voters = roster.all_members().into_iter().map(|member| member.name);
    let addresses: BTreeSet<String> = voters.chain(options.addresses.iter().cloned()).collect();
    let addresses: Vec<String> =
        addresses.into_iter().filter(|address| *address != roster.config.name).collect();
    let probes = join_all(addresses.iter().map(|address| describe(address))).await;
    let own_id = roster.cluster_id();
    let mut same = Vec::new();
    let mut conflicts = Vec::new();
    for (address, probe) in addresses.into_iter().zip(probes) {
        match probe {
            Ok(NodeDescription::Member { former_cluster_ids, .. })
                if former_cluster_ids.contains(&own_id) =>
            {
                return Err(Error::Rejected(RECOVERED_WITHOUT_NODE.into()));
            }
            Ok(NodeDescription::Member { cluster_id, .. }) if cluster_id == own_id => same.push(address),
            Ok(NodeDescription::Member { cluster_id, .. }) if cluster_id != 0 => {
                conflicts.push((address, cluster_id));
            }
            Ok(_) | Err(_) => {}
        }
    }
    if !conflicts.is_empty() {
        let others: Vec<String> =
            conflicts.iter().map(|(address, id)| format!("{address} to cluster {id}")).collect();
        let conflict =
            format!("this data directory belongs to cluster {own_id}, but {}", others.join(" and "));
        // If the list is right, a peer has created a cluster by mistake, and the others may need this node's
        // vote.
        let peers = roster.node_addresses();
        let is_peer = |address: &String| same.contains(address) || peers.contains(address);
        let is_foreign = |address: &String| conflicts.iter().any(|(foreign, _)| foreign == address);
        if options.addresses.iter().any(is_foreign) && !options.addresses.iter().any(is_peer) {
            return Err(Error::Config(format!("{conflict}; correct --join or --data-dir")));
        }
        tracing::warn!("{conflict}; correct --join, or stop that node if it created a cluster by mistake");
    }
    peers::check_accepted_by_peers(roster, same).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(addresses: &[&str]) -> BTreeSet<String> {
        addresses.iter().map(|address| (*address).to_owned()).collect()
    }

    fn new(address: &str, addresses: &[&str]) -> Probe {
        (
            address.into(),
            Ok(NodeDescription::New {
                incarnation: 1,
                addresses: list(addresses),
                has_store: false,
                version: version(),
            }),
        )
    }

    fn member(address: &str, cluster_id: u64, leader: Option<&str>) -> Probe {
        let leader = leader.map(str::to_owned);
        (
            address.into(),
            Ok(NodeDescription::Member { cluster_id, leader, identity: None, former_cluster_ids: vec![] }),
        )
    }

    fn failed(address: &str, is_incompatible: bool) -> Probe {
        (address.into(), Err(ProbeFailure { reason: "failed".into(), is_incompatible }))
    }

    const ALL: [&str; 3] = ["a", "b", "c"];

    #[test]
    fn cluster_is_created_only_by_the_first_of_equal_new_nodes() {
        let waits = |own, has_store, probes: &[Probe]| {
            matches!(decide(own, &list(&ALL), has_store, probes), Decision::Wait(_))
        };
        assert_eq!(decide("a", &list(&ALL), false, &[new("b", &ALL), new("c", &ALL)]), Decision::Create);
        assert!(waits("b", false, &[new("a", &ALL), new("c", &ALL)]));
        assert!(waits("a", true, &[new("b", &ALL), new("c", &ALL)]), "it has a store");
        assert!(waits("a", false, &[new("b", &ALL), failed("c", false)]), "c may belong to a cluster");
        assert!(waits("a", false, &[new("b", &ALL), failed("c", true)]));
        assert!(waits("a", false, &[new("b", &ALL), member("c", 7, None)]));
        assert!(waits("a", false, &[new("b", &ALL), member("c", 7, Some("a"))]));
        assert!(waits("a", false, &[new("b", &ALL), new("c", &["c", "d"])]));
    }

    #[test]
    fn existing_cluster_is_joined() {
        let decide = |probes: &[Probe]| decide("a", &list(&ALL), false, probes);
        assert_eq!(decide(&[failed("b", false), member("c", 7, Some("d"))]), Decision::Join("d".into()));
        assert!(matches!(
            decide(&[member("b", 7, Some("b")), member("c", 8, Some("c"))]),
            Decision::GiveUp(_)
        ));
        assert_eq!(decide(&[failed("b", true), failed("c", true)]), Decision::GiveUp("b, c: failed".into()));
    }
}
