//! The `/vitals` endpoint, through which a process reports its clock, limits, release and certificate expiry.

use std::time::{SystemTime, UNIX_EPOCH};

use axum::routing::get;
use axum::{Json, Router};
use rutile_proto::release::Release;
use serde::{Deserialize, Serialize};

use crate::tls;

/// Clock, limits, release and certificate expiry of a process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Vitals {
    pub now_ms: u64,
    pub release: String,
    pub open_files_max: Option<u64>,
    /// Certificate expiry in Unix seconds, or `None` without TLS.
    pub certificate_expires_s: Option<u64>,
}

impl Vitals {
    /// HTTP path of the endpoint.
    pub const PATH: &str = "/vitals";

    /// Collects the current values for this process.
    #[must_use]
    pub fn current() -> Vitals {
        Vitals {
            now_ms: now_ms(),
            release: Release::current().to_string(),
            open_files_max: crate::descriptors::limit(),
            certificate_expires_s: tls::identity().map(|identity| identity.expires_s),
        }
    }

    /// Builds the router for the endpoint.
    pub fn router() -> Router {
        Router::new().route(Vitals::PATH, get(async || Json(Vitals::current())))
    }

    /// Returns the metrics that every process appends to its `/metrics`.
    #[must_use]
    pub fn metrics() -> String {
        let name = "rutile_certificate_expiry_timestamp_seconds";
        tls::identity()
            .map(|identity| format!("# TYPE {name} gauge\n{name} {}\n", identity.expires_s))
            .unwrap_or_default()
    }
}

/// Returns the system time in Unix milliseconds.
#[must_use]
pub fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
