//! The administrative HTTP API: operators, schedulers, configuration and store decommissioning.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::StoreState;
use serde::Deserialize;
use serde_json::{Value, json};

use super::http::NotLeader;
use super::leader::LeaderState;
use super::{PdService, files};
use crate::cluster::region_tree::RegionInfo;
use crate::error::Error;
use crate::schedule::config::{SCHEDULERS, ScheduleConfig};
use crate::schedule::operator::{Operator, OperatorStep};
use crate::schedule::proposal::{Goal, OperatorKind, Proposal};
use crate::schedule::view::StoreHealth;

type Service = State<Arc<PdService>>;

/// Builds the administrative routes.
pub fn router() -> Router<Arc<PdService>> {
    Router::new()
        .route("/pd/api/v1/rewrite-files", post(files::rewrite_on_request))
        .route("/pd/api/v1/operators", get(operators).post(add_operator))
        .route("/pd/api/v1/operators/records", get(operator_records))
        .route("/pd/api/v1/operators/{region}", get(operator).delete(cancel_operator))
        .route("/pd/api/v1/schedulers", get(schedulers).post(start_scheduler))
        .route("/pd/api/v1/schedulers/{name}", post(enable_scheduler).delete(disable_scheduler))
        .route("/pd/api/v1/config", get(config).post(set_config))
        .route("/pd/api/v1/config/schedule", get(schedule_config).post(set_config))
        .route("/pd/api/v1/config/replicate", get(replication_config).post(set_config))
        .route("/pd/api/v1/store/{id}/state", post(set_state))
        .route("/pd/api/v1/store/{id}/progress", get(progress))
}

/// Error response of the administrative API.
pub enum ApiError {
    /// HTTP 503: this member is not the leader.
    NotLeader,
    /// HTTP 400, with the reason.
    BadRequest(String),
    /// HTTP 404, with a description of the missing object.
    NotFound(String),
    /// HTTP 500: the change may or may not have been applied.
    Internal(String),
}

impl From<tonic::Status> for ApiError {
    fn from(_: tonic::Status) -> Self {
        ApiError::NotLeader
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        match error {
            Error::NotLeader | Error::Stopping => ApiError::NotLeader,
            Error::Invalid(text) => ApiError::BadRequest(text),
            other => ApiError::Internal(other.to_string()),
        }
    }
}

impl IntoResponse for ApiError {
    fn into_response(self) -> Response {
        let (status, text) = match self {
            ApiError::NotLeader => return NotLeader.into_response(),
            ApiError::BadRequest(text) => (StatusCode::BAD_REQUEST, text),
            ApiError::NotFound(text) => (StatusCode::NOT_FOUND, text),
            ApiError::Internal(text) => (StatusCode::INTERNAL_SERVER_ERROR, text),
        };
        (status, Json(json!({ "error": text }))).into_response()
    }
}

pub type ApiResult = Result<Json<Value>, ApiError>;

async fn operators(State(service): Service) -> ApiResult {
    let leader_state = service.leader_state()?;
    let controller = leader_state.scheduling.controller.lock();
    Ok(Json(controller.running().map(|operator| Value::from(operator.to_string())).collect()))
}

async fn operator_records(State(service): Service) -> ApiResult {
    let leader_state = service.leader_state()?;
    let controller = leader_state.scheduling.controller.lock();
    let record = |operator: &Operator| format!("{operator} -> {}", operator.status.name());
    Ok(Json(controller.history().map(|operator| Value::from(record(operator))).collect()))
}

async fn operator(State(service): Service, Path(region): Path<RegionId>) -> ApiResult {
    let leader_state = service.leader_state()?;
    let controller = leader_state.scheduling.controller.lock();
    let missing = || ApiError::NotFound(format!("region {region} has no operator"));
    let operator = controller.latest_for_region(region).ok_or_else(missing)?;
    Ok(Json(json!({ "operator": operator.to_string(), "status": operator.status.name() })))
}

async fn cancel_operator(State(service): Service, Path(region): Path<RegionId>) -> ApiResult {
    let leader_state = service.leader_state()?;
    if leader_state.scheduling.controller.lock().cancel(region) {
        Ok(Json(json!("The pending operator is canceled.")))
    } else {
        Err(ApiError::NotFound(format!("region {region} has no running operator")))
    }
}

/// Request body for creating an operator.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NewOperator {
    name: String,
    region_id: Option<RegionId>,
    store_id: Option<StoreId>,
    from_store_id: Option<StoreId>,
    to_store_id: Option<StoreId>,
    to_store_ids: Vec<StoreId>,
    source_region_id: Option<RegionId>,
    target_region_id: Option<RegionId>,
    keys: Vec<String>,
    group: String,
}

async fn add_operator(State(service): Service, Json(request): Json<NewOperator>) -> ApiResult {
    let leader_state = service.leader_state()?;
    let now_ms = service.clock.now_ms();
    let name = request.name.as_str();
    let region_id = request.region_id.or(request.source_region_id);
    let region_id = region_id.ok_or_else(|| ApiError::BadRequest("region_id is missing".into()))?;
    if name == "scatter-region" {
        leader_state.scatter(region_id, &request.group, now_ms).await?;
        return Ok(Json(json!("The operator is created.")));
    }
    let region = leader_state.cluster.view().regions.by_id(region_id).cloned();
    let region = region.ok_or_else(|| ApiError::NotFound(format!("there is no region {region_id}")))?;
    if name == "split-region" {
        let keys = request.keys.iter().map(|key| super::http::from_hex(key).map(Into::into)).collect();
        let keys: Option<Vec<bytes::Bytes>> = keys;
        let keys = keys.ok_or_else(|| ApiError::BadRequest("keys must be hexadecimal".into()))?;
        let inside = |key: &bytes::Bytes| {
            *key > region.meta.start_key && (region.meta.end_key.is_empty() || *key < region.meta.end_key)
        };
        if let Some(bad) = keys.iter().position(|key| !inside(key)) {
            return Err(ApiError::BadRequest(format!(
                "key {} is not inside region {region_id}",
                request.keys[bad]
            )));
        }
        let steps = vec![OperatorStep::Split(keys)];
        leader_state.add_operator(Operator::new(
            &region,
            "admin-split-region",
            OperatorKind::Split,
            steps,
            now_ms,
        ))?;
    } else {
        let goal = goal_from_request(&leader_state, &request, &region, now_ms)?;
        let proposal = Proposal { region_id, reason: "admin", kind: OperatorKind::Admin, goal };
        leader_state.start_proposal(&proposal, &format!("admin-{name}"), now_ms).await?;
    }
    leader_state.scheduling.wake();
    Ok(Json(json!("The operator is created.")))
}

fn goal_from_request(
    leader_state: &LeaderState,
    request: &NewOperator,
    region: &RegionInfo,
    now_ms: u64,
) -> Result<Goal, ApiError> {
    fn required<T>(field: Option<T>, name: &str) -> Result<T, ApiError> {
        field.ok_or_else(|| ApiError::BadRequest(format!("{name} is missing")))
    }
    let voters = || -> BTreeSet<StoreId> { region.meta.peers.iter().map(|peer| peer.store_id()).collect() };
    let place = |voters: BTreeSet<StoreId>, leader: Option<StoreId>| Goal::Place { voters, leader };
    let goal = match request.name.as_str() {
        "transfer-leader" => place(voters(), Some(required(request.to_store_id, "to_store_id")?)),
        "add-peer" => {
            let store = required(request.store_id, "store_id")?;
            place(voters().into_iter().chain([store]).collect(), None)
        }
        "remove-peer" => {
            let store = required(request.store_id, "store_id")?;
            if !voters().contains(&store) {
                return Err(ApiError::BadRequest(format!(
                    "region {} has no peer on store {store}",
                    region.meta.id()
                )));
            }
            place(voters().into_iter().filter(|id| *id != store).collect(), None)
        }
        "transfer-peer" => {
            let from = required(request.from_store_id, "from_store_id")?;
            let to = required(request.to_store_id, "to_store_id")?;
            if !voters().contains(&from) {
                return Err(ApiError::BadRequest(format!(
                    "region {} has no peer on store {from}",
                    region.meta.id()
                )));
            }
            place(voters().into_iter().filter(|id| *id != from).chain([to]).collect(), None)
        }
        "transfer-region" => place(request.to_store_ids.iter().copied().collect(), None),
        "merge-region" => Goal::MergeInto { target: required(request.target_region_id, "target_region_id")? },
        other => {
            return Err(ApiError::BadRequest(format!(
                "there is no operator \"{other}\"; there are transfer-leader, add-peer, remove-peer, transfer-peer, \
                 transfer-region, split-region, merge-region, scatter-region"
            )));
        }
    };
    if let Goal::Place { voters, .. } = &goal {
        leader_state.with_view(now_ms, |cluster, _| {
            let has_peer = |id: StoreId| region.meta.peers.iter().any(|peer| peer.store_id() == id);
            for id in voters {
                match cluster.stores.get(id).map(|store| store.health) {
                    None => return Err(ApiError::BadRequest(format!("there is no store {id}"))),
                    Some(health) if health != StoreHealth::Up && !has_peer(*id) => {
                        return Err(ApiError::BadRequest(format!(
                            "store {id} cannot take a peer: it is {}",
                            health.name()
                        )));
                    }
                    Some(_) => {}
                }
            }
            Ok(())
        })?;
    }
    Ok(goal)
}

async fn schedulers(State(service): Service) -> ApiResult {
    let config = service.leader_state()?.scheduling.config();
    Ok(Json(
        SCHEDULERS.iter().filter(|name| config.is_enabled(name)).map(|name| Value::from(*name)).collect(),
    ))
}

#[derive(Deserialize)]
struct SchedulerName {
    name: String,
}

async fn start_scheduler(service: Service, Json(request): Json<SchedulerName>) -> ApiResult {
    set_scheduler_enabled(service, &request.name, true).await
}

async fn enable_scheduler(service: Service, Path(name): Path<String>) -> ApiResult {
    set_scheduler_enabled(service, &name, true).await
}

async fn disable_scheduler(service: Service, Path(name): Path<String>) -> ApiResult {
    set_scheduler_enabled(service, &name, false).await
}

async fn set_scheduler_enabled(State(service): Service, name: &str, enabled: bool) -> ApiResult {
    let leader_state = service.leader_state()?;
    let mut config = ScheduleConfig::clone(&leader_state.scheduling.config());
    if enabled {
        if !SCHEDULERS.contains(&name) {
            return Err(ApiError::NotFound(format!(
                "there is no scheduler \"{name}\"; there are {}",
                SCHEDULERS.join(", ")
            )));
        }
        config.paused_schedulers.remove(name);
    } else {
        config.paused_schedulers.insert(name.to_owned());
    }
    leader_state.set_config(config).await?;
    Ok(Json(json!(if enabled { "The scheduler is on." } else { "The scheduler is off." })))
}

async fn config(State(service): Service) -> ApiResult {
    let leader_state = service.leader_state()?;
    let mut json = serde_json::to_value(service.config()).unwrap_or_default();
    json["schedule"] = serde_json::to_value(&*leader_state.scheduling.config()).unwrap_or_default();
    json["replication"] = replication(&leader_state.scheduling.config());
    Ok(Json(json))
}

fn replication(config: &ScheduleConfig) -> Value {
    json!({ "max-replicas": config.max_replicas, "location-labels": config.location_labels.join(",") })
}

async fn schedule_config(State(service): Service) -> ApiResult {
    Ok(Json(serde_json::to_value(&*service.leader_state()?.scheduling.config()).unwrap_or_default()))
}

async fn replication_config(State(service): Service) -> ApiResult {
    Ok(Json(replication(&service.leader_state()?.scheduling.config())))
}

/// Updates settings by name. A name may have the prefix `schedule.` or `replication.`.
async fn set_config(
    State(service): Service,
    Json(settings): Json<serde_json::Map<String, Value>>,
) -> ApiResult {
    let leader_state = service.leader_state()?;
    let mut config = ScheduleConfig::clone(&leader_state.scheduling.config());
    for (name, value) in settings {
        let short = name.trim_start_matches("schedule.").trim_start_matches("replication.");
        let text = match &value {
            Value::String(text) => text.clone(),
            Value::Array(items) => items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
            other => other.to_string(),
        };
        config = config.with_setting(short, &text).map_err(ApiError::BadRequest)?;
    }
    leader_state.set_config(config).await?;
    Ok(Json(json!("The config is updated.")))
}

#[derive(Deserialize)]
struct StateQuery {
    state: String,
}

async fn set_state(service: Service, Path(id): Path<StoreId>, Query(query): Query<StateQuery>) -> ApiResult {
    let state = match query.state.as_str() {
        "Up" => StoreState::Up,
        "Offline" => return decommission(service, Path(id)).await,
        other => {
            return Err(ApiError::BadRequest(format!("a store can become Up or Offline, not \"{other}\"")));
        }
    };
    let State(service) = service;
    let leader_state = service.leader_state()?;
    let result = leader_state.cluster.set_store_state(id, state, service.clock.now_ms()).await?;
    result.map_err(ApiError::BadRequest)?;
    Ok(Json(json!("The store's state is updated.")))
}

/// Marks a store as offline, so that its replicas are moved away.
///
/// # Errors
///
/// Fails if this member is not the leader, the store is unknown or a tombstone, or too few other stores are
/// up to hold the replicas.
pub async fn decommission(State(service): Service, Path(id): Path<StoreId>) -> ApiResult {
    let leader_state = service.leader_state()?;
    let now_ms = service.clock.now_ms();
    let (remaining, required) = leader_state.with_view(now_ms, |cluster, _| {
        let survivors =
            cluster.stores.values().filter(|store| store.id != id && store.health == StoreHealth::Up);
        (survivors.count(), cluster.config.max_replicas as usize)
    });
    let has_peers = leader_state.cluster.view().regions.totals(id).peers > 0;
    if remaining < required && has_peers {
        return Err(ApiError::BadRequest(format!(
            "store {id} cannot leave: {remaining} other stores are up, and max-replicas is {required}"
        )));
    }
    let result = leader_state.cluster.set_store_state(id, StoreState::Offline, now_ms).await?;
    result.map_err(ApiError::BadRequest)?;
    leader_state.scheduling.wake();
    Ok(Json(json!("The store is set as Offline.")))
}

/// Reports the decommissioning progress of a store.
async fn progress(State(service): Service, Path(id): Path<StoreId>) -> ApiResult {
    let leader_state = service.leader_state()?;
    let view = leader_state.cluster.view();
    let store = view.stores.get(id).ok_or_else(|| ApiError::NotFound(format!("there is no store {id}")))?;
    let totals = view.regions.totals(id);
    let config = leader_state.scheduling.config();
    Ok(Json(json!({
        "store_id": id,
        "state_name": StoreHealth::from_store(store, &config, service.clock.now_ms()).name(),
        "region_count": totals.peers,
        "leader_count": totals.leaders,
        "operator_count": leader_state.scheduling.controller.lock().running().filter(|o| o.removed_stores().any(|s| s == id)).count(),
    })))
}
