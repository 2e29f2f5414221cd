//! Keeps the processes of [incompatible releases](Release::is_compatible) apart.
//!
//! A starting process asks the others for their release ([`check_processes`]). A running process refuses the
//! requests of an incompatible one, which may have been started later or been unreachable at the time.
//!
//! Those releases do not name themselves in their requests, so they are recognized by two properties together:
//! the bare user agent of their gRPC library, and a method that TiKV's Rust client never calls.

use std::time::Duration;

use axum::http::{Request, header};
use rutile_proto::release::{IncompatibleRelease, Release};
use tokio::task::JoinSet;

use crate::{CertRole, Vitals, http, strip_scheme};

/// The user agent of all incompatible releases.
const INCOMPATIBLE_USER_AGENT: &str = "tonic/0.14.9";
/// The method that carries the transactional requests of every release's SQL server.
const BATCH_COMMANDS_PATH: &str = "/tikvpb.Tikv/BatchCommands";
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks the release of the PD members or stores at `addresses`. Those that do not answer are ignored.
///
/// # Errors
///
/// Fails if one of them runs an incompatible release.
pub async fn check_processes(addresses: &[String]) -> Result<(), IncompatibleRelease> {
    let probe = |address: String| async move {
        let response = tokio::time::timeout(PROBE_TIMEOUT, http::call(&address, "GET", Vitals::PATH, None));
        let vitals: Vitals = serde_json::from_value(response.await.ok()?.ok()?).ok()?;
        Release::parse(&vitals.release)?.check_compatible(strip_scheme(&address)).err()
    };
    let probes: JoinSet<_> = addresses.iter().cloned().map(probe).collect();
    probes.join_all().await.into_iter().flatten().next().map_or(Ok(()), Err)
}

/// Returns whether a request comes from an incompatible release. `required` is the role that its path requires.
pub(crate) fn is_incompatible<B>(request: &Request<B>, required: CertRole) -> bool {
    let is_internal = match required {
        CertRole::Node => true,
        CertRole::Client => request.uri().path() == BATCH_COMMANDS_PATH,
        CertRole::Admin | CertRole::Anonymous => false,
    };
    is_internal
        && request.headers().get(header::USER_AGENT).is_some_and(|agent| agent == INCOMPATIBLE_USER_AGENT)
}
