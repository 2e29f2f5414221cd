//! Runs requests that may write to completion, even if their caller disconnects or times out.
//!
//! A proposal takes effect whether or not anybody waits for it. Its handler must therefore keep its locks
//! until the outcome is known, and then update the leader's state in memory.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use rutile_net::CertRole;

use super::listener::required_role;

/// Returns whether a request may be dropped at any point. A client can change nothing. Splitting and
/// scattering only create operators, and retry for as long as the caller asks.
fn is_cancel_safe(path: &str) -> bool {
    required_role(path) <= CertRole::Client
        || matches!(
            path.strip_prefix("/pdpb.PD/"),
            Some("ScatterRegion" | "SplitRegions" | "SplitAndScatterRegions")
        )
}

/// Middleware that runs a handler in a task of its own, unless it is cancel-safe.
pub async fn run_to_completion(request: Request, next: Next) -> Response {
    if is_cancel_safe(request.uri().path()) {
        return next.run(request).await;
    }
    match tokio::spawn(next.run(request)).await {
        Ok(response) => response,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => StatusCode::SERVICE_UNAVAILABLE.into_response(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;
    use rutile_proto::etcdserverpb::LeaseGrantRequest;
    use rutile_proto::etcdserverpb::lease_client::LeaseClient;

    use crate::config::Config;
    use crate::server::{Server, grpc};

    #[tokio::test]
    async fn abandoned_write_reaches_the_state_of_the_leader() {
        let dir = tempfile::tempdir().unwrap();
        let server =
            Server::start(Config { data_dir: dir.path().into(), ..Config::default() }).await.unwrap();
        let mut client = LeaseClient::new(grpc::router(server.service()));
        drop(client.lease_grant(LeaseGrantRequest { id: 7, ttl: 3600 }).now_or_never());
        let leader_state = server.service().leader_state().unwrap();
        let tracked = async {
            while leader_state.leases.remaining_ttl_s(7).is_none() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), tracked).await.expect("the lease has a deadline");
        server.shutdown().await;
    }
}
