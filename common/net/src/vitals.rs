//! The `/vitals` endpoint, through which a process reports its clock, limits, release, certificate expiry and
//! health.

use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;
use std::time::Duration;

use axum::routing::{get, post};
use axum::{Json, Router};
use futures::future::join_all;
use rutile_base::usage::ResourceUsage;
use rutile_base::{clock, cpu, encryption};
use rutile_health::Finding;
use rutile_proto::release::Release;
use serde::{Deserialize, Serialize};

use crate::rotation::{self, KeyRotation};
use crate::{http, tls};

/// Maximum number of addresses that one request for `/links` tries.
const LINKS_MAX: usize = 1024;
const LINK_TIMEOUT: Duration = Duration::from_secs(2);

static PROCESS_ID: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0u8));

/// Clock, limits, release, certificate expiry and health of a process.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Vitals {
    /// The time of the system clock, which may differ from the cluster time.
    pub now_ms: u64,
    pub release: String,
    pub open_files_max: Option<u64>,
    /// Certificate expiry in Unix seconds, or `None` without TLS.
    pub certificate_expires_s: Option<u64>,
    /// The id of the master key, or `None` without encryption at rest.
    pub master_key_id: Option<String>,
    /// A random number, which tells whether two addresses belong to one process.
    pub process_id: u64,
    pub findings: Vec<Finding>,
    /// `None` if the release does not report it.
    pub usage: Option<ResourceUsage>,
}

impl Vitals {
    /// HTTP path of the endpoint.
    pub const PATH: &str = "/vitals";
    /// HTTP path that returns only the time of the system clock, in Unix microseconds.
    pub const CLOCK_PATH: &str = "/clock";
    /// HTTP path to which a list of addresses is posted. The process returns the addresses that it cannot
    /// reach.
    pub const LINKS_PATH: &str = "/links";

    /// Collects the current values for this process.
    #[must_use]
    pub fn current() -> Vitals {
        Vitals {
            now_ms: (clock::system_us() / 1000) as u64,
            release: Release::current().to_string(),
            open_files_max: crate::descriptors::limit(),
            certificate_expires_s: tls::identity().map(|identity| identity.expires_s),
            master_key_id: encryption::master_key().map(|key| key.id()),
            process_id: *PROCESS_ID,
            findings: rutile_health::local_findings(),
            usage: Some(ResourceUsage::current()),
        }
    }

    /// Builds the router for the endpoints.
    pub fn router() -> Router {
        Vitals::clock_router()
            .route(Vitals::PATH, get(async || Json(Vitals::current())))
            .route(Vitals::LINKS_PATH, post(broken_links))
            .route(KeyRotation::PATH, post(rotation::rotate))
            .merge(crate::diagnostics::router())
    }

    /// Builds the router for [`Vitals::CLOCK_PATH`] alone, which may be public.
    pub fn clock_router() -> Router {
        Router::new().route(Vitals::CLOCK_PATH, get(async || Json(clock::system_us())))
    }

    /// Returns the metrics that every process appends to its `/metrics`.
    #[must_use]
    pub fn metrics() -> String {
        let name = "rutile_certificate_expiry_timestamp_seconds";
        let help = "Unix time at which the certificate of the process expires. Absent without certificates";
        let mut text = tls::identity()
            .map(|identity| {
                format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {}\n", identity.expires_s)
            })
            .unwrap_or_default();
        if let Some(offset_us) = clock::system_offset_us() {
            let name = "rutile_clock_offset_seconds";
            let help = "How far the system clock is ahead of the cluster time, on a node or SQL server";
            text +=
                &format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {}\n", offset_us as f64 / 1e6);
        }
        let usage = cpu::usage();
        for (name, kind, help, value) in [
            ("short_cores", "gauge", "Cores used by short statements and requests", usage.short_cores),
            (
                "long_allowed_cores",
                "gauge",
                "Cores that long statements and background work may use",
                usage.allowed_cores,
            ),
            (
                "long_seconds_total",
                "counter",
                "CPU time of long statements and background work",
                usage.long_cpu.as_secs_f64(),
            ),
            (
                "long_waiting",
                "gauge",
                "Long statements and background work that wait for the CPU",
                usage.waiting as f64,
            ),
        ] {
            let name = format!("rutile_cpu_{name}");
            text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n");
        }
        text
    }
}

async fn broken_links(Json(addresses): Json<Vec<String>>) -> Json<Vec<String>> {
    let attempts: Vec<_> = addresses.into_iter().take(LINKS_MAX).map(if_unreachable).collect();
    let results = join_all(attempts).await;
    Json(results.into_iter().flatten().collect())
}

async fn if_unreachable(address: String) -> Option<String> {
    let answer = tokio::time::timeout(LINK_TIMEOUT, http::call(&address, "GET", Vitals::PATH, None)).await;
    matches!(answer, Err(_) | Ok(Err(http::Error::Unreachable { .. }))).then_some(address)
}
