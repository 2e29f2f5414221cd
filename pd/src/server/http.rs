//! The read-only HTTP API: cluster metadata as JSON, and metrics as text.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Json, Router};
use rutile_health::progress::PdProgress;
use rutile_net::release::UpgradeState;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::{Peer, PeerRole};
use rutile_proto::pdpb::{Member, RegionLoad};
use serde_json::{Value, json};

use super::health::is_healthy;
use super::{PdService, http_admin, http_nodes, progress, release};
use crate::cluster::ClusterState;
use crate::cluster::region_tree::RegionInfo;
use crate::cluster::stores::StoreInfo;
use crate::schedule::config::ScheduleConfig;
use crate::schedule::locality::load;
use crate::schedule::proposal::OperatorKind;
use crate::schedule::view::StoreHealth;

type Service = State<Arc<PdService>>;

/// Builds the routes under `/pd/api/v1`, `/metrics` and `/health`.
pub fn router(service: Arc<PdService>) -> Router {
    Router::new()
        .route("/pd/api/v1/regions", get(regions))
        .route("/pd/api/v1/region/id/{id}", get(region_by_id))
        .route("/pd/api/v1/region/key/{hex}", get(region_by_key))
        .route("/pd/api/v1/stores", get(stores))
        .route("/pd/api/v1/store/{id}", get(store).delete(http_admin::decommission))
        .route("/pd/api/v1/hotspot/regions/write", get(hot_write))
        .route("/pd/api/v1/hotspot/regions/read", get(hot_read))
        .route("/pd/api/v1/hotspot/tables", get(hot_tables))
        .route("/pd/api/v1/members", get(members))
        .route("/pd/api/v1/leader", get(leader))
        .route("/pd/api/v1/health", get(health))
        .route("/pd/api/v1/cluster", get(cluster))
        .route(UpgradeState::PATH, get(release::show).post(release::finalize))
        .route(PdProgress::PATH, get(progress::observe))
        .route("/pd/api/v1/version", get(|| async { Json(json!({ "version": env!("CARGO_PKG_VERSION") })) }))
        .route("/health", get(etcd_health))
        .route("/status", get(status))
        .route("/metrics", get(metrics))
        .merge(http_admin::router())
        .merge(http_nodes::router())
        .with_state(service)
}

/// HTTP 503 response: this member is not the leader.
pub struct NotLeader;

impl From<tonic::Status> for NotLeader {
    fn from(_: tonic::Status) -> Self {
        NotLeader
    }
}

impl IntoResponse for NotLeader {
    fn into_response(self) -> Response {
        (StatusCode::SERVICE_UNAVAILABLE, Json(json!({ "error": "not leader" }))).into_response()
    }
}

async fn regions(State(service): Service) -> Result<Json<Value>, NotLeader> {
    let leader_state = service.leader_state()?;
    let view = leader_state.cluster.view();
    let regions: Vec<Value> = view.regions.iter().map(|info| region_json(info)).collect();
    Ok(Json(json!({ "count": regions.len(), "regions": regions })))
}

async fn region_by_id(State(service): Service, Path(id): Path<RegionId>) -> Result<Response, NotLeader> {
    let leader_state = service.leader_state()?;
    let view = leader_state.cluster.view();
    Ok(json_or_not_found(view.regions.by_id(id).map(|info| region_json(info)), "region not found"))
}

async fn region_by_key(State(service): Service, Path(key): Path<String>) -> Result<Response, NotLeader> {
    let Some(key) = from_hex(&key) else {
        let error = json!({ "error": "the key must be hexadecimal" });
        return Ok((StatusCode::BAD_REQUEST, Json(error)).into_response());
    };
    let leader_state = service.leader_state()?;
    let view = leader_state.cluster.view();
    Ok(json_or_not_found(view.regions.by_key(&key).map(|info| region_json(info)), "region not found"))
}

async fn stores(State(service): Service) -> Result<Json<Value>, NotLeader> {
    let now_ms = service.clock.now_ms();
    let leader_state = service.leader_state()?;
    let view = leader_state.cluster.view();
    let config = leader_state.scheduling.config();
    let stores: Vec<Value> = view
        .stores
        .iter()
        .filter(|info| !info.is_tombstone())
        .map(|info| store_json(&view, info, now_ms, &config))
        .collect();
    Ok(Json(json!({ "count": stores.len(), "stores": stores })))
}

async fn store(State(service): Service, Path(id): Path<StoreId>) -> Result<Response, NotLeader> {
    let now_ms = service.clock.now_ms();
    let leader_state = service.leader_state()?;
    let view = leader_state.cluster.view();
    let info = view.stores.get(id);
    Ok(json_or_not_found(
        info.map(|info| store_json(&view, info, now_ms, &leader_state.scheduling.config())),
        "store not found",
    ))
}

async fn members(State(service): Service) -> Json<Value> {
    let leader = service.role.leader_member().as_ref().map(member);
    Json(json!({
        "header": { "cluster_id": service.cluster_id() },
        "members": service.roster.all_members().iter().map(member).collect::<Vec<_>>(),
        "leader": leader,
        "etcd_leader": leader,
    }))
}

async fn status(State(service): Service) -> Json<Value> {
    let state = if service.role.leader_member().is_some() { "ready" } else { "waiting" };
    Json(
        json!({ "version": env!("CARGO_PKG_VERSION"), "state": state, "leads": service.leader_state().is_ok() }),
    )
}

async fn leader(State(service): Service) -> Response {
    json_or_not_found(service.role.leader_member().as_ref().map(member), "no leader")
}

/// Answers as etcd's `/health` does.
async fn etcd_health(State(service): Service) -> (StatusCode, Json<Value>) {
    let is_healthy = is_healthy(&service.store);
    let code = if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(json!({ "health": is_healthy.to_string() })))
}

async fn health(State(service): Service) -> Json<Value> {
    let member = service.roster.member();
    Json(json!([{
        "name": member.name,
        "member_id": member.member_id,
        "client_urls": member.client_urls,
        "health": is_healthy(&service.store),
    }]))
}

async fn cluster(State(service): Service) -> Result<Json<Value>, NotLeader> {
    let leader_state = service.leader_state()?;
    let release = service.release();
    let config = leader_state.scheduling.config();
    let view = leader_state.cluster.view();
    Ok(Json(json!({
        "id": service.cluster_id(),
        "release": release.map(|release| release.to_string()),
        "max_peer_count": config.max_replicas,
        "is_bootstrapped": view.bootstrapped,
        "regions": view.regions.len(),
        "regions_lacking_replicas": under_replicated_count(&view, &config, service.clock.now_ms()),
    })))
}

/// Counts the regions that have fewer working voters than the target, also if there are too few stores to
/// reach it.
fn under_replicated_count(view: &ClusterState, config: &ScheduleConfig, now_ms: u64) -> usize {
    let is_working = |region: &RegionInfo, peer: &Peer| {
        let is_live = view.stores.get(peer.store_id()).is_some_and(|store| {
            matches!(StoreHealth::from_store(store, config, now_ms), StoreHealth::Up | StoreHealth::Offline)
        });
        let down = region.down_peers.iter().filter_map(|down| down.peer.as_ref());
        let lags = down.chain(&region.pending_peers).any(|other| other.id == peer.id);
        is_live && !lags && peer.role() != PeerRole::Learner
    };
    let working =
        |region: &RegionInfo| region.meta.peers.iter().filter(|peer| is_working(region, peer)).count();
    view.regions.iter().filter(|region| working(region) < config.max_replicas as usize).count()
}

async fn hot_write(State(service): Service) -> Result<Json<Value>, NotLeader> {
    hot_regions_json(&service, |load| load.writes)
}

async fn hot_read(State(service): Service) -> Result<Json<Value>, NotLeader> {
    hot_regions_json(&service, |load| load.reads)
}

/// Lists the hot regions that have one kind of load, hottest first.
fn hot_regions_json(service: &PdService, rate: fn(&RegionLoad) -> u64) -> Result<Json<Value>, NotLeader> {
    let leader_state = service.leader_state()?;
    let regions: Vec<Value> = leader_state.with_view(service.clock.now_ms(), |cluster, _| {
        let mut hot = load::hot_regions(cluster);
        hot.retain(|(_, load)| rate(load) > 0);
        hot.sort_by_key(|(_, load)| std::cmp::Reverse(rate(load)));
        hot.into_iter().map(|(info, _)| region_json(info)).collect()
    });
    Ok(Json(json!({ "count": regions.len(), "regions": regions })))
}

/// Lists the tables' rows and indexes that have much load, once for each region in which they do.
async fn hot_tables(State(service): Service) -> Result<Json<Value>, NotLeader> {
    let leader_state = service.leader_state()?;
    let now_ms = service.clock.now_ms();
    let view = leader_state.cluster.view();
    let mut spots = Vec::new();
    for (info, load) in view.regions.hot(now_ms).filter(|(info, _)| info.heat.reports > 0) {
        for spot in &load.hot_spots {
            spots.push(json!({
                "region_id": info.meta.id(),
                "prefix": to_hex(&spot.prefix),
                "pattern": spot.pattern().as_str_name(),
                "load": spot.load,
            }));
        }
    }
    Ok(Json(Value::Array(spots)))
}

async fn metrics(State(service): Service) -> String {
    let findings = rutile_health::checks::metrics(&rutile_health::local_findings());
    render_metrics(&service) + &rutile_net::Vitals::metrics() + &findings
}

/// Returns PD's own metrics in the Prometheus text format, without the metrics that every process has.
#[must_use]
pub fn render_metrics(service: &PdService) -> String {
    // Only the leader has these values.
    service.metrics.store_states.reset();
    service.metrics.store_bytes.reset();
    service.metrics.regions_under_replicated.set(0);
    for kind in OperatorKind::ALL {
        service.metrics.operators_running.with_label_values(&[kind.name()]).set(0);
    }
    if let Ok(leader_state) = service.leader_state() {
        let view = leader_state.cluster.view();
        service.metrics.regions.set(view.regions.len() as i64);
        service.metrics.stores.set(view.stores.iter().count() as i64);

        let config = leader_state.scheduling.config();
        let now_ms = service.clock.now_ms();
        for store in view.stores.iter() {
            let state = StoreHealth::from_store(store, &config, now_ms).name();
            service.metrics.store_states.with_label_values(&[state]).inc();
            if let Some(stats) = store.stats.as_ref().filter(|_| !store.is_tombstone()) {
                for (kind, bytes) in
                    [("used", stats.used_size), ("available", stats.available), ("capacity", stats.capacity)]
                {
                    service
                        .metrics
                        .store_bytes
                        .with_label_values(&[store.meta.address.as_str(), kind])
                        .set(bytes as i64);
                }
            }
        }
        service.metrics.regions_under_replicated.set(under_replicated_count(&view, &config, now_ms) as i64);
        let controller = leader_state.scheduling.controller.lock();
        for (reason, event, count) in controller.counts() {
            service.metrics.operators.with_label_values(&[reason, event]).set(count as i64);
        }
        for operator in controller.running() {
            service.metrics.operators_running.with_label_values(&[operator.kind.name()]).inc();
        }
    }
    let role = service.store.leadership();
    let stats = service.store.stats();
    let is_leader = i64::from(service.leader_state().is_ok());
    for (name, value) in [
        ("term", role.term as i64),
        ("leads", is_leader),
        ("last_index", stats.last_index.load(Ordering::Relaxed) as i64),
        ("applied_index", stats.applied_index.load(Ordering::Relaxed) as i64),
        ("acknowledged_index", service.store.acknowledged_index(service.roster.members.raft_id()) as i64),
        ("log_size_bytes", stats.size_bytes.load(Ordering::Relaxed) as i64),
        ("proposals", stats.proposals.load(Ordering::Relaxed) as i64),
        ("messages_sent", stats.messages_sent.load(Ordering::Relaxed) as i64),
        ("messages_received", stats.messages_received.load(Ordering::Relaxed) as i64),
        ("snapshots_installed", stats.snapshots_installed.load(Ordering::Relaxed) as i64),
        ("elections_won", stats.elections_won.load(Ordering::Relaxed) as i64),
        ("syncs", stats.syncs.load(Ordering::Relaxed) as i64),
        ("sync_microseconds", stats.sync_us.load(Ordering::Relaxed) as i64),
    ] {
        service.metrics.raft.with_label_values(&[name]).set(value);
    }
    service.metrics.encode_text()
}

fn json_or_not_found(value: Option<Value>, missing: &str) -> Response {
    match value {
        Some(value) => Json(value).into_response(),
        None => (StatusCode::NOT_FOUND, Json(json!({ "error": missing }))).into_response(),
    }
}

fn region_json(info: &RegionInfo) -> Value {
    let epoch = info.epoch();
    json!({
        "id": info.meta.id(),
        "start_key": to_hex(&info.meta.start_key),
        "end_key": to_hex(&info.meta.end_key),
        "epoch": { "conf_ver": epoch.conf_ver, "version": epoch.version },
        "peers": info.meta.peers.iter().map(peer).collect::<Vec<_>>(),
        "leader": info.leader.as_ref().map(peer),
        "down_peers": info.down_peers.iter().filter_map(|down| down.peer.as_ref().map(peer)).collect::<Vec<_>>(),
        "pending_peers": info.pending_peers.iter().map(peer).collect::<Vec<_>>(),
        "written_bytes_per_s": info.flow.written_bytes_per_s,
        "read_bytes_per_s": info.flow.read_bytes_per_s,
        "written_bytes": info.written_bytes,
        "read_bytes": info.read_bytes,
        "approximate_size": info.approximate_size_bytes >> 20,
        "approximate_keys": info.approximate_keys,
    })
}

fn peer(peer: &Peer) -> Value {
    json!({ "id": peer.id(), "store_id": peer.store_id(), "role_name": peer.role().as_str_name() })
}

fn store_json(view: &ClusterState, info: &StoreInfo, now_ms: u64, config: &ScheduleConfig) -> Value {
    let id = info.meta.id();
    let stats = info.stats.clone().unwrap_or_default();
    let totals = view.regions.totals(id);
    let leaders = totals.leaders;
    let leader_mib = totals.leader_bytes >> 20;
    let regions = totals.peers;
    let region_mib = totals.peer_bytes >> 20;
    let labels = info.meta.labels.iter();
    let interval = stats.interval.unwrap_or_default();
    let interval_s = interval.end_timestamp.saturating_sub(interval.start_timestamp).max(1);
    let uptime_s = (now_ms / 1000).saturating_sub(u64::from(stats.start_time));
    json!({
        "store": {
            "id": id,
            "address": info.meta.address,
            "status_address": info.meta.status_address,
            "version": info.meta.version,
            "labels": labels.map(|l| json!({ "key": l.key, "value": l.value })).collect::<Vec<_>>(),
            "state": info.meta.state,
            "state_name": StoreHealth::from_store(info, config, now_ms).name(),
            "node_state_name": info.meta.node_state().as_str_name(),
            "last_heartbeat": info.last_heartbeat_ms.saturating_mul(1_000_000),
        },
        "status": {
            "capacity": format_size(stats.capacity),
            "available": format_size(stats.available),
            "used_size": format_size(stats.used_size),
            "capacity_bytes": stats.capacity,
            "available_bytes": stats.available,
            "used_bytes": stats.used_size,
            "leader_count": leaders,
            "leader_weight": 1,
            "leader_score": leaders,
            "leader_size": leader_mib,
            "region_count": regions,
            "region_weight": 1,
            "region_score": regions,
            "region_size": region_mib,
            "sending_snap_count": stats.sending_snap_count,
            "receiving_snap_count": stats.receiving_snap_count,
            "is_busy": stats.is_busy,
            "is_stalled": stats.is_stalled,
            "written_bytes_per_s": stats.bytes_written / interval_s,
            "read_bytes_per_s": stats.bytes_read / interval_s,
            "start_ts": stats.start_time,
            "last_heartbeat_ms": info.last_heartbeat_ms,
            "uptime": format!("{}h{}m{}s", uptime_s / 3600, uptime_s / 60 % 60, uptime_s % 60),
        },
    })
}

/// Formats a size as TiKV's PD does, such as `1.500GiB`.
fn format_size(bytes: u64) -> String {
    format!("{:.3}", bytesize::ByteSize(bytes).display().iec()).replace(' ', "")
}

fn member(member: &Member) -> Value {
    json!({
        "name": member.name,
        "member_id": member.member_id,
        "peer_urls": member.peer_urls,
        "client_urls": member.client_urls,
        "binary_version": member.binary_version,
    })
}

fn to_hex(key: &[u8]) -> String {
    key.iter().map(|byte| format!("{byte:02X}")).collect()
}

pub(super) fn from_hex(text: &str) -> Option<Vec<u8>> {
    if !text.len().is_multiple_of(2) || !text.is_ascii() {
        return None;
    }
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).ok()).collect()
}
