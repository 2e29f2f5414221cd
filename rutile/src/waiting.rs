//! Waits for a process's dependencies at startup, so that the processes of a cluster can start in any order.
//! While it waits, the process logs the reason, serves `/status`, fails `/ready` and retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use parking_lot::Mutex;
use tokio::net::TcpListener;

use crate::error::{Error, Result};
use rutile_base::signals::StopSignals;

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// Publishes why a process is still waiting. Cheap to clone.
#[derive(Clone)]
pub struct WaitReporter {
    dependency: Arc<str>,
    /// The latest reason, and the time of the last log message.
    state: Arc<Mutex<(String, Option<Instant>)>>,
}

impl WaitReporter {
    /// Sets the reason that `/status` shows, and logs it from time to time.
    pub fn report(&self, reason: String) {
        let (latest, logged_at) = &mut *self.state.lock();
        if logged_at.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
            tracing::warn!(reason, "waiting for {}", self.dependency);
            *logged_at = Some(Instant::now());
        }
        *latest = reason;
    }
}

/// Runs `work`, and serves `/status` on `status` in the meantime. Returns `None` if a stop signal arrives first.
///
/// # Errors
///
/// Fails with `System` if the status listener cannot be duplicated.
pub async fn during<T>(
    dependency: &str,
    status: Option<&std::net::TcpListener>,
    signals: &mut StopSignals,
    work: impl AsyncFnOnce(WaitReporter) -> T,
) -> Result<Option<T>> {
    let reporter = WaitReporter { dependency: dependency.into(), state: Arc::default() };
    let status_task = status.map(|listener| serve_status(listener, reporter.clone())).transpose()?;
    let result = tokio::select! {
        value = work(reporter) => Some(value),
        _ = signals.wait() => None,
    };
    if let Some(server_task) = status_task {
        server_task.abort();
        let _ = server_task.await;
    }
    Ok(result)
}

/// Retries `attempt` until it succeeds; see [`during`].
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
    let retry = async |reporter: WaitReporter| loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) => reporter.report(error.to_string()),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    };
    during(dependency, status, signals, retry).await
}

/// Serves `/status` on a duplicate of the listener. Its owner takes over once the dependencies are up.
fn serve_status(
    listener: &std::net::TcpListener,
    reporter: WaitReporter,
) -> Result<tokio::task::JoinHandle<()>> {
    let copy = listener.try_clone().and_then(TcpListener::from_std);
    let copy = copy.map_err(|error| Error::System(format!("HTTP status: {error}")))?;
    let status = move || {
        let reason = reporter.state.lock().0.clone();
        let body = serde_json::json!({
            "version": env!("CARGO_PKG_VERSION"),
            "state": "waiting",
            "waiting_for": &*reporter.dependency,
            "reason": reason,
        });
        async { Json(body) }
    };
    let ready =
        || async { (StatusCode::SERVICE_UNAVAILABLE, Json(serde_json::json!({ "state": "waiting" }))) };
    let router = Router::new()
        .route("/status", get(status))
        .route("/ready", get(ready))
        .route("/preferred", get(ready));
    Ok(tokio::spawn(rutile_net::serve(
        copy,
        router,
        rutile_net::AccessPolicy::OPEN,
        std::future::pending(),
        drop,
    )))
}
