//! The HTTP status port: `/metrics` (Prometheus), `/status`, `/config` and profiles.

use std::sync::Arc;

use axum::Router;
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use axum::routing::get;
use rutile_health::checks;
use rutile_kv_raftstore::{RaftKv, RaftStore};
use rutile_net::{AccessPolicy, CertRole, ClientAuth, Vitals};
use rutile_proto::ids::StoreId;
use serde::Serialize;

use crate::config::Config;
use crate::metrics;

/// Health probes and Prometheus do not present a client certificate.
pub(super) const ACCESS_POLICY: AccessPolicy = AccessPolicy {
    client_auth: ClientAuth::Optional,
    required_role: |path| {
        if matches!(path, "/status" | "/metrics") { CertRole::Anonymous } else { CertRole::Admin }
    },
};

/// The response body of `/status`.
#[derive(Serialize)]
struct Status {
    version: &'static str,
    cluster_id: u64,
    store_id: StoreId,
    regions: usize,
    leaders: usize,
    data_size_bytes: u64,
    raft_log_size_bytes: u64,
    engine_memory_bytes: u64,
}

/// Builds the routes of the status port.
pub(super) fn router(config: Config, cluster_id: u64, raft: Arc<RaftStore>) -> Router {
    let config = Arc::new(config);
    let status = move || async move {
        let regions = raft.regions();
        axum::Json(Status {
            version: env!("CARGO_PKG_VERSION"),
            cluster_id,
            store_id: raft.store_id(),
            regions: regions.len(),
            leaders: regions.iter().filter(|(_, is_leader)| *is_leader).count(),
            data_size_bytes: raft.engine().used_size_bytes(),
            raft_log_size_bytes: raft.raft_log_size_bytes(),
            engine_memory_bytes: raft.engine().memory_bytes(),
        })
    };
    let text = [(CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")];
    Router::new()
        .route(
            "/metrics",
            get(move || async move {
                (
                    text,
                    metrics::render()
                        + &Vitals::metrics()
                        + &checks::metrics(&rutile_health::local_findings()),
                )
                    .into_response()
            }),
        )
        .route("/status", get(status))
        .route("/config", get(move || async move { axum::Json((*config).clone()) }))
        .merge(rutile_profile::http::router())
}
