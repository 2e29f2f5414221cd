//! The proxy's status port: `/status` (liveness) and `/ready` (readiness) as JSON, and `/metrics` for Prometheus.

use std::sync::Arc;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use prometheus::core::Collector;
use prometheus::{IntCounter, IntGauge, IntGaugeVec, Opts, TEXT_FORMAT, TextEncoder};
use serde_json::json;

use crate::Proxy;
use crate::protocol::Availability;

/// The counters of a proxy.
pub(crate) struct Metrics {
    pub accepted: IntCounter,
    pub permits: IntCounter,
    pub moves: IntCounter,
    pub failed_moves: IntCounter,
    pub resumptions: IntCounter,
    pub lost_sessions: IntCounter,
}

fn opts(name: &str, help: &str) -> Opts {
    Opts::new(name, help).namespace("rutile_proxy")
}

impl Default for Metrics {
    fn default() -> Metrics {
        let counter = |name, help| IntCounter::with_opts(opts(name, help)).expect("the name is valid");
        Metrics {
            accepted: counter("connections_total", "Connections that clients have opened"),
            permits: counter("permits_total", "Commits and other lasting effects that nodes have announced"),
            moves: counter("moves_total", "Idle sessions that have moved to another node"),
            failed_moves: counter(
                "failed_moves_total",
                "Moves after which the session has stayed on its node",
            ),
            resumptions: counter(
                "resumptions_total",
                "Sessions that were resumed after their node stopped or was lost",
            ),
            lost_sessions: counter(
                "lost_sessions_total",
                "Connections that were closed because they could not be resumed. The log gives the reason",
            ),
        }
    }
}

/// Returns the router for these pages.
pub fn router(proxy: Arc<Proxy>) -> Router {
    Router::new()
        .route("/status", get(status))
        .route("/ready", get(ready))
        .route("/metrics", get(metrics))
        .with_state(proxy)
}

fn name_of(availability: Availability) -> &'static str {
    match availability {
        Availability::CutOff => "cut-off",
        Availability::Draining => "draining",
        Availability::Unready => "unready",
        Availability::Ready => "ready",
    }
}

fn state_of(proxy: &Proxy) -> &'static str {
    if proxy.registry.is_stopping() {
        "draining"
    } else if proxy.has_working_server() {
        "ready"
    } else {
        "no-node"
    }
}

async fn ready(State(proxy): State<Arc<Proxy>>) -> impl IntoResponse {
    let state = state_of(&proxy);
    let code = if state == "ready" { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (code, Json(json!({ "state": state })))
}

async fn status(State(proxy): State<Arc<Proxy>>) -> impl IntoResponse {
    let mut nodes = Vec::new();
    for server in proxy.servers.leased() {
        let state = name_of(server.availability());
        nodes.push(json!({ "address": server.address, "state": state, "sessions": server.session_count() }));
    }
    Json(json!({
        "state": state_of(&proxy),
        "connections": proxy.registry.count(),
        "nodes": nodes,
        "failures": proxy.servers.failures(),
    }))
}

async fn metrics(State(proxy): State<Arc<Proxy>>) -> impl IntoResponse {
    let by_node = |name, help| IntGaugeVec::new(opts(name, help), &["node"]).expect("the name is valid");
    let sessions = by_node("node_sessions", "Sessions on each node that the proxy reaches");
    let is_ready = by_node("node_ready", "1 if a node that the proxy reaches is ready");
    for server in proxy.servers.leased() {
        sessions.with_label_values(&[&server.address]).set(server.session_count() as i64);
        is_ready
            .with_label_values(&[&server.address])
            .set((server.availability() == Availability::Ready).into());
    }
    let connections =
        IntGauge::with_opts(opts("connections", "Open connections of clients")).expect("the name is valid");
    connections.set(proxy.registry.count() as i64);
    let Metrics { accepted, permits, moves, failed_moves, resumptions, lost_sessions } = &proxy.metrics;
    let collectors: [&dyn Collector; 9] = [
        &connections,
        &sessions,
        &is_ready,
        accepted,
        permits,
        moves,
        failed_moves,
        resumptions,
        lost_sessions,
    ];
    let mut families: Vec<_> = collectors.iter().flat_map(|collector| collector.collect()).collect();
    families.retain(|family| !family.get_metric().is_empty());
    (
        [(header::CONTENT_TYPE, TEXT_FORMAT)],
        TextEncoder::new().encode_to_string(&families).unwrap_or_default(),
    )
}
