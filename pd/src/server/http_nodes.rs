//! The HTTP API for [nodes](crate::nodes): joining, heartbeats, listing and removal.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use rutile_proto::ids::StoreId;
use serde_json::{Value, json};

use super::http_admin::{self, ApiError, ApiResult};
use super::join::{self, DESCRIPTION_PATH, JOIN_PATH, NodeDescription};
use super::nodes::{Admission, HEARTBEAT_PATH, Heartbeat, JoinRequest};
use super::{PdService, nodes, preference};
use crate::nodes::NodeRecord;

type Service = State<Arc<PdService>>;

/// Builds the routes.
pub fn router() -> Router<Arc<PdService>> {
    Router::new()
        .route(DESCRIPTION_PATH, get(describe))
        .route(JOIN_PATH, post(admit))
        .route(HEARTBEAT_PATH, post(heartbeat))
        .route("/pd/api/v1/nodes", get(list))
        .route("/pd/api/v1/nodes/{id}", delete(remove))
}

fn require_node(service: &PdService) -> Result<(), ApiError> {
    let text = "it is a playground or runs `rutile pd`; only `rutile start` runs nodes";
    if service.roster.members.is_node { Ok(()) } else { Err(ApiError::BadRequest(text.into())) }
}

async fn describe(State(service): Service) -> Result<Json<NodeDescription>, ApiError> {
    require_node(&service)?;
    let leader = service.role.leader_member().map(|leader| leader.name);
    let identity = Some((service.roster.members.raft_id(), service.config.name.clone()));
    let cluster_id = service.cluster_id();
    let former_cluster_ids = service.roster.former_cluster_ids();
    Ok(Json(NodeDescription::Member { cluster_id, leader, identity, former_cluster_ids }))
}

async fn admit(
    State(service): Service,
    Json(request): Json<JoinRequest>,
) -> Result<Json<Admission>, ApiError> {
    require_node(&service)?;
    let leader_state = service.leader_state()?;
    let reason = match join::describe(&request.address).await {
        Ok(NodeDescription::New { incarnation, .. }) if incarnation == request.incarnation => {
            return Ok(Json(nodes::admit(&service.roster, &leader_state, request).await?));
        }
        Ok(_) => "another node answers there".to_owned(),
        Err(failure) => failure.reason,
    };
    Err(ApiError::BadRequest(format!(
        "the cluster cannot reach this node at {} ({reason}); correct --host, --advertise-host or the certificate",
        request.address
    )))
}

async fn heartbeat(
    State(service): Service,
    Json(heartbeat): Json<Heartbeat>,
) -> Result<Json<Admission>, ApiError> {
    require_node(&service)?;
    let leader_state = service.leader_state()?;
    Ok(Json(nodes::handle_heartbeat(&service.roster, &leader_state, heartbeat).await?))
}

/// Lists the nodes, including removed ones that still have to be replaced as voters, and names the preferred
/// one.
async fn list(State(service): Service) -> ApiResult {
    require_node(&service)?;
    let leader_state = service.leader_state()?;
    let voters = service.store.membership().voters;
    let now_ms = service.clock.now_ms();
    let describe = |node: &NodeRecord| {
        let role = if node.id == service.roster.members.raft_id() {
            "leader"
        } else if voters.contains(&node.id) {
            "voter"
        } else {
            "learner"
        };
        json!({
            "id": node.id,
            "address": node.address,
            "sql_address": node.sql_address,
            "store_id": node.store_id,
            "pd_role": role,
            "state_name": format!("{:?}", leader_state.node_state(node, now_ms)),
            "version": node.version,
        })
    };
    let nodes = service.roster.nodes();
    let preference = preference::stored(&service.store);
    let preferred = nodes
        .iter()
        .find(|node| !node.is_removed && preference.store.if_set() == Some(StoreId(node.store_id)))
        .map(|node| json!({ "id": node.id, "sql_address": node.sql_address, "gathering": preference.gathering }));
    let nodes: Vec<Value> =
        nodes.iter().filter(|node| !node.is_removed || voters.contains(&node.id)).map(describe).collect();
    Ok(Json(json!({ "count": nodes.len(), "nodes": nodes, "preferred": preferred })))
}

/// Starts to remove a node by decommissioning its store. The leader does the rest.
async fn remove(State(service): Service, Path(id): Path<u64>) -> ApiResult {
    require_node(&service)?;
    let leader_state = service.leader_state()?;
    let node = service.roster.nodes().into_iter().find(|node| node.id == id && !node.is_removed);
    let node = node.ok_or_else(|| ApiError::NotFound(format!("there is no node {id}")))?;
    match StoreId(node.store_id).if_set() {
        Some(store) => drop(http_admin::decommission(State(service), Path(store)).await?),
        None if id == service.roster.members.raft_id() => {
            return Err(ApiError::BadRequest(format!("node {id} is still starting")));
        }
        None => leader_state.mark_node_removed(id).await?,
    }
    Ok(Json(json!(format!("Node {id} is leaving."))))
}
