//! Waits for a process's dependencies at startup, so that the processes of a cluster can start in any order.
//! While it waits, the process logs the reason, serves `/status` and retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::routing::get;
use axum::{Json, Router};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::error::{Error, Result};
use crate::signals::StopSignals;

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Retries `attempt` until it succeeds. Returns `None` if a stop signal arrives first. Serves `/status` on
/// `status` in the meantime.
///
/// # Errors
///
/// Fails with `System` if the status listener cannot be duplicated.
pub async fn until<T, E: std::fmt::Display>(
    dependency: &str,
    status: Option<&std::net::TcpListener>,
    signals: &mut StopSignals,
    mut attempt: impl AsyncFnMut() -> std::result::Result<T, E>,
) -> Result<Option<T>> {
    let reason = Arc::new(Mutex::new(String::new()));
    let status_task = match status {
        Some(listener) => Some(serve_status(listener, dependency.to_owned(), Arc::clone(&reason))?),
        None => None,
    };
    let mut last_logged: Option<Instant> = None;
    let retry = async {
        loop {
            let error = match attempt().await {
                Ok(value) => return value,
                Err(error) => error.to_string(),
            };
            if last_logged.is_none_or(|logged| logged.elapsed() > LOG_INTERVAL) {
                tracing::warn!(reason = error, "waiting for {dependency}");
                last_logged = Some(Instant::now());
            }
            *reason.lock() = error;
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    };
    let result = tokio::select! {
        value = retry => Some(value),
        () = signals.wait() => None,
    };
    if let Some(server_task) = status_task {
        server_task.abort();
        let _ = server_task.await;
    }
    Ok(result)
}

/// Serves `/status` on a duplicate of the listener. Its owner takes over once the dependencies are up.
fn serve_status(
    listener: &std::net::TcpListener,
    dependency: String,
    reason: Arc<Mutex<String>>,
) -> Result<tokio::task::JoinHandle<()>> {
    let copy = listener.try_clone().and_then(TcpListener::from_std);
    let copy = copy.map_err(|error| Error::System(format!("HTTP status: {error}")))?;
    let status = move || {
        let reason = reason.lock().clone();
        let body = serde_json::json!({
            "version": env!("CARGO_PKG_VERSION"),
            "state": "waiting",
            "waiting_for": dependency,
            "reason": reason,
        });
        async { Json(body) }
    };
    let router = Router::new().route("/status", get(status));
    Ok(tokio::spawn(rutile_net::serve(
        copy,
        router,
        rutile_net::AccessPolicy::OPEN,
        std::future::pending(),
        drop,
    )))
}
