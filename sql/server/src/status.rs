//! HTTP status port: serves `/status` (liveness) and `/ready` (readiness) as JSON, and `/metrics` for Prometheus.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};

use rutile_backup::log::LogBackup;
use rutile_catalog::JobTotals;
use rutile_engine::instance::drain::Phase;
use rutile_engine::instance::{Instance, VERSION};
use rutile_monitor::statements::{BUCKET_ENDS, BUCKETS};

/// Number of statement latency buckets merged into one `/metrics` bucket.
const BUCKETS_MERGED: usize = 10;
/// Number of latency buckets that are exported. They cover up to 100 s.
const BUCKETS_EXPORTED: usize = 351;
const PICOS_PER_SECOND: f64 = 1e12;

/// Returns the router for `/status`, `/ready` and `/metrics`. `extra_metrics` supplies the metrics of other
/// components in the process.
pub fn router(instance: Arc<Instance>, extra_metrics: fn() -> String) -> Router {
    Router::new()
        .route("/status", get(status))
        .route("/ready", get(ready))
        .route("/metrics", get(move |state| metrics(state, extra_metrics)))
        .with_state(instance)
}

fn statement_metrics(instance: &Instance, text: &mut String) {
    let (mut buckets, mut seconds) = ([0; BUCKETS], 0.0);
    for (_, totals) in instance.statements.list() {
        buckets.iter_mut().zip(totals.buckets()).for_each(|(total, count)| *total += count);
        seconds += totals.time as f64 / PICOS_PER_SECOND;
    }
    let (name, mut count) = ("rutile_sql_statement_duration_seconds", 0);
    let _ = writeln!(text, "# TYPE {name} histogram");
    for (index, bucket_count) in buckets.iter().enumerate() {
        count += bucket_count;
        if index < BUCKETS_EXPORTED && index % BUCKETS_MERGED == 0 {
            let _ = writeln!(
                text,
                "{name}_bucket{{le=\"{:.6}\"}} {count}",
                BUCKET_ENDS[index] as f64 / PICOS_PER_SECOND
            );
        }
    }
    let _ =
        writeln!(text, "{name}_bucket{{le=\"+Inf\"}} {count}\n{name}_sum {seconds}\n{name}_count {count}");
    let (name, errors) = ("rutile_sql_errors_total", instance.counters.errors.load(Ordering::Relaxed));
    let _ = writeln!(text, "# TYPE {name} counter\n{name} {errors}");
}

/// Appends the backup metrics. They are omitted if the cluster does not respond in time, so that the other
/// metrics remain available during an outage.
async fn backup_metrics(instance: &Instance, text: &mut String) {
    let Ok(Ok(logs)) = tokio::time::timeout(Duration::from_secs(1), LogBackup::list(&instance.client)).await
    else {
        return;
    };
    let lag_ms = logs.iter().map(|log| rutile_net::now_ms().saturating_sub(log.until().physical_ms())).max();
    let name = "rutile_sql_backup_lag_seconds";
    let _ = writeln!(text, "# TYPE {name} gauge\n{name} {}", lag_ms.unwrap_or(0) / 1000);
    let (name, stopped) = ("rutile_sql_backups_stopped", logs.iter().filter(|log| log.is_stopped()).count());
    let _ = writeln!(text, "# TYPE {name} gauge\n{name} {stopped}");
}

fn binlog_metrics(instance: &Instance, text: &mut String) {
    let state = instance.binlog.state();
    for (name, kind, value) in [
        ("lag_seconds", "gauge", state.lag.as_secs_f64()),
        ("stopped", "gauge", f64::from(u8::from(state.incident.is_some()))),
        ("size_bytes", "gauge", state.size_bytes as f64),
        ("transactions_total", "counter", state.transactions as f64),
    ] {
        let _ = writeln!(text, "# TYPE rutile_sql_binlog_{name} {kind}\nrutile_sql_binlog_{name} {value}");
    }
}

/// Returns the name of the state that keeps the server from taking new clients, if any.
fn unready_state(instance: &Instance) -> Option<&'static str> {
    if instance.drain.has_reached(Phase::Unready) {
        return Some("draining");
    }
    // Renewing the lease takes a timestamp and a write, so it also fails without a quorum.
    (!instance.catalog.is_current()).then_some("unavailable")
}

async fn ready(State(instance): State<Arc<Instance>>) -> impl IntoResponse {
    instance.drain.record_check();
    let state = unready_state(&instance);
    let code = if state.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (code, Json(serde_json::json!({ "state": state.unwrap_or("ready") })))
}

async fn status(State(instance): State<Arc<Instance>>) -> impl IntoResponse {
    Json(serde_json::json!({
        "version": VERSION,
        "state": unready_state(&instance).unwrap_or("ready"),
        "connections": instance.connection_count(),
        "schema_version": instance.catalog.snapshot().version(),
        "uptime_seconds": instance.uptime_seconds(),
    }))
}

async fn metrics(State(instance): State<Arc<Instance>>, extra_metrics: fn() -> String) -> impl IntoResponse {
    let mut text = rutile_net::Vitals::metrics() + &extra_metrics();
    statement_metrics(&instance, &mut text);
    backup_metrics(&instance, &mut text).await;
    binlog_metrics(&instance, &mut text);
    for (name, value) in instance.status() {
        let name = format!("rutile_sql_{}", name.to_lowercase());
        let _ = writeln!(text, "# TYPE {name} gauge\n{name} {value}");
    }
    let job_totals = instance.catalog.job_counters.totals();
    let job_metrics: [(&str, fn(&JobTotals) -> f64); 3] = [
        ("jobs", |totals| totals.jobs as f64),
        ("job_seconds", |totals| totals.milliseconds as f64 / 1e3),
        ("job_rows", |totals| totals.rows as f64),
    ];
    for (name, value) in job_metrics {
        let _ = writeln!(text, "# TYPE rutile_sql_ddl_{name}_total counter");
        for (kind, outcome, totals) in &job_totals {
            let labels = format!("kind=\"{kind}\",outcome=\"{outcome}\"");
            let _ = writeln!(text, "rutile_sql_ddl_{name}_total{{{labels}}} {}", value(totals));
        }
    }
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], text)
}
