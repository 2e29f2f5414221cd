//! Logs the administrative changes that arrive through the HTTP API, such as those of `rutile ctl`.

use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;

use super::join::JOIN_PATH;
use super::nodes::HEARTBEAT_PATH;

/// Maximum length of a logged URI.
const URI_BYTES_MAX: usize = 512;

/// Middleware that logs each successful request that may change something, except the requests that nodes
/// send by themselves.
pub async fn log_change(request: Request, next: Next) -> Response {
    let path = request.uri().path();
    if !path.starts_with("/pd/api/")
        || request.method().is_safe()
        || [HEARTBEAT_PATH, JOIN_PATH].contains(&path)
    {
        return next.run(request).await;
    }
    let method = request.method().clone();
    let mut uri = request.uri().to_string();
    uri.truncate(uri.floor_char_boundary(URI_BYTES_MAX));
    let response = next.run(request).await;
    if response.status().is_success() {
        tracing::info!(target: "audit", %method, %uri, "administrative request");
    }
    response
}
