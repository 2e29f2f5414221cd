//! Timeout for requests to processes that may be down.

use std::time::Duration;

pub(crate) const TIMEOUT: Duration = Duration::from_secs(2);

/// Awaits a request with a short timeout, and converts its error to a string.
pub(crate) async fn with_timeout<T>(
    request: impl Future<Output = Result<T, impl ToString>>,
) -> Result<T, String> {
    tokio::time::timeout(TIMEOUT, request)
        .await
        .map_err(|_| "timed out".to_owned())?
        .map_err(|error| error.to_string())
}
