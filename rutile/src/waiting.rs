//! Waits for a process's dependencies at startup, so that the processes of a cluster can start in any order.
//! While it waits, the process logs the reason, serves `/status`, fails `/ready` and retries.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use parking_lot::Mutex;
use rutile_client::Client;
use tokio::net::TcpListener;

use crate::error::{Error, Result};
use rutile_base::signals::StopSignals;

/// Interval between attempts.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(30);
/// Time that a SQL server gets after a stop signal to finish its start, so that it can stop in an orderly
/// way.
const START_GRACE: Duration = Duration::from_secs(5);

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

/// Runs `work`, and serves `/status` on `status` in the meantime. Returns `None` if a stop signal arrives
/// first.
///
/// # Errors
///
/// Fails with `System` if the status listener cannot be duplicated.
pub async fn during<T>(
    dependency: &str,
    status: &[std::net::TcpListener],
    signals: &mut StopSignals,
    work: impl AsyncFnOnce(WaitReporter) -> T,
) -> Result<Option<T>> {
    let reporter = WaitReporter { dependency: dependency.into(), state: Arc::default() };
    let status_task = serve_status(status, reporter.clone())?;
    let result = tokio::select! {
        value = work(reporter) => Some(value),
        _ = signals.wait() => None,
    };
    status_task.abort();
    let _ = status_task.await;
    Ok(result)
}

/// Retries `attempt` until it succeeds; see [`during`].
///
/// # Errors
///
/// Fails with `System` if the status listener cannot be duplicated.
pub async fn until<T, E: std::fmt::Display>(
    dependency: &str,
    status: &[std::net::TcpListener],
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

/// Runs the `start` of a SQL server, during which its `client` waits for a PD leader instead of failing.
/// Returns `None` if the start is abandoned after a stop signal. Otherwise the caller's own [`StopSignals`]
/// still reports that signal.
///
/// # Errors
///
/// Returns the error of `start`, and fails if the signal handlers cannot be installed.
pub async fn for_pd_leader<T>(client: &Client, start: impl Future<Output = Result<T>>) -> Result<Option<T>> {
    let mut signals = StopSignals::install()?;
    let abandoned = async {
        signals.wait().await;
        tokio::time::sleep(START_GRACE).await;
    };
    client.set_waits_for_pd_leader(true);
    let started = tokio::select! {
        started = start => Some(started),
        () = abandoned => None,
    };
    client.set_waits_for_pd_leader(false);
    started.transpose()
}

/// Serves `/status` on duplicates of the listeners. Their owner takes over once the dependencies are up.
fn serve_status(
    listeners: &[std::net::TcpListener],
    reporter: WaitReporter,
) -> Result<tokio::task::JoinHandle<()>> {
    let copies: std::io::Result<Vec<TcpListener>> =
        listeners.iter().map(|listener| listener.try_clone().and_then(TcpListener::from_std)).collect();
    let copies = copies.map_err(|error| Error::System(format!("HTTP status: {error}")))?;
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
    Ok(tokio::spawn(rutile_net::serve_all(
        copies,
        router,
        rutile_net::AccessPolicy::OPEN,
        std::future::pending(),
        drop,
    )))
}
