//! HTTP status port: serves `/status` (liveness), `/ready` (readiness) and `/preferred` (routing) as JSON,
//! and `/metrics` for Prometheus.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::extract::{Query, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Extension, Json, Router};
use prometheus::core::Collector as _;
use prometheus::proto::{Bucket, Histogram, Metric, MetricFamily, MetricType};
use prometheus::{Counter, CounterVec, Gauge, GaugeVec, Opts, TEXT_FORMAT, TextEncoder};
use rutile_backup::task::{BackupTask, last_backup};
use rutile_catalog::JobTotals;
use rutile_engine::instance::drain::Phase;
use rutile_engine::instance::gc_holds::HoldKind;
use rutile_engine::instance::gc_report::GcReport;
use rutile_engine::instance::status::description;
use rutile_engine::instance::{Instance, VERSION};
use rutile_engine::replica;
use rutile_health::{Finding, Severity, checks};
use rutile_monitor::statements::{BUCKET_ENDS, BUCKETS};
use rutile_proto::ids::Timestamp;
use rutile_types::SystemZone;

/// Number of statement latency buckets merged into one `/metrics` bucket.
const BUCKETS_MERGED: usize = 10;
/// Number of latency buckets that are exported. They cover up to 100 s.
const BUCKETS_EXPORTED: usize = 351;
const PICOS_PER_SECOND: f64 = 1e12;
/// Lag of the binary log from which it is reported.
const BINLOG_LAG_MAX: Duration = Duration::from_secs(60);
/// Age of a prepared XA transaction from which it is reported.
const XA_PREPARED_SECONDS_MAX: u64 = 300;

/// Renders the metrics of the other components in the process.
pub type ExtraMetrics = Arc<dyn Fn() -> String + Send + Sync>;

/// Returns the router for these pages, and for `/clock`, with which other nodes probe the port.
pub fn router(instance: Arc<Instance>, extra_metrics: ExtraMetrics) -> Router {
    let weak = Arc::downgrade(&instance);
    let registration = rutile_health::register(move |findings| {
        if let Some(instance) = weak.upgrade() {
            report_health(&instance, findings);
        }
    });
    Router::new()
        .route("/status", get(status))
        .route("/ready", get(ready))
        .route("/preferred", get(preferred))
        .route("/metrics", get(move |state| metrics(state, extra_metrics)))
        // The pages own the registration, because `/ready` must still fail after the server has shut down.
        .layer(Extension(Arc::new(registration)))
        .with_state(instance)
        .merge(rutile_net::Vitals::clock_router())
}

fn opts(name: &str, help: &str) -> Opts {
    Opts::new(name, help).namespace("rutile_sql")
}

fn gauge(name: &str, help: &str, value: f64) -> Vec<MetricFamily> {
    let gauge = Gauge::with_opts(opts(name, help)).expect("the name is valid");
    gauge.set(value);
    gauge.collect()
}

fn counter(name: &str, help: &str, value: u64) -> Vec<MetricFamily> {
    let counter = Counter::with_opts(opts(name, help)).expect("the name is valid");
    counter.inc_by(value as f64);
    counter.collect()
}

fn statement_durations(instance: &Instance) -> MetricFamily {
    let mut counts = [0u64; BUCKETS];
    let mut seconds = 0.0;
    for (_, totals) in instance.statements.list() {
        counts.iter_mut().zip(totals.buckets()).for_each(|(total, count)| *total += count);
        seconds += totals.time as f64 / PICOS_PER_SECOND;
    }
    let bucket = |index: usize| {
        let mut bucket = Bucket::default();
        // Rounded to microseconds.
        bucket.set_upper_bound((BUCKET_ENDS[index] as f64 / 1e6).round() / 1e6);
        bucket.set_cumulative_count(counts[..=index].iter().sum());
        bucket
    };
    let (mut histogram, mut metric, mut family) = <(Histogram, Metric, MetricFamily)>::default();
    histogram.set_bucket((0..BUCKETS_EXPORTED).step_by(BUCKETS_MERGED).map(bucket).collect());
    histogram.set_sample_count(counts.iter().sum());
    histogram.set_sample_sum(seconds);
    metric.set_histogram(histogram);
    family.set_name("rutile_sql_statement_duration_seconds".to_owned());
    family.set_help("Duration of statements".to_owned());
    family.set_field_type(MetricType::HISTOGRAM);
    family.set_metric(vec![metric]);
    family
}

/// Returns the backup metrics. They are omitted if the cluster does not respond in time, so that the other
/// metrics remain available during an outage.
async fn backup_metrics(instance: &Instance) -> Vec<MetricFamily> {
    let read = futures::future::try_join(BackupTask::list(&instance.client), last_backup(&instance.client));
    let Ok(Ok((tasks, last))) = tokio::time::timeout(Duration::from_secs(1), read).await else {
        return Vec::new();
    };
    // Without a backup there is no age, and 0 would look like a fresh backup.
    let age =
        |ts: Option<Timestamp>| ts.map_or(f64::NAN, |ts| (rutile_client::clock::age_ms(ts) / 1000) as f64);
    let lag = age(tasks.iter().filter(|task| !task.schedule.is_periodic).map(BackupTask::until).min());
    let overdue = age(tasks.iter().filter_map(|task| task.schedule.next_run()).min());
    let count = |test: fn(&BackupTask) -> bool| tasks.iter().filter(|task| test(task)).count() as f64;
    [
        gauge(
            "last_backup_age_seconds",
            "Age of the newest state that any backup can restore, or NaN if no backup is recorded",
            age(last.map(|last| last.ts)),
        ),
        gauge("backup_lag_seconds", "Largest lag of a continuous backup, or NaN if there is none", lag),
        gauge(
            "backup_overdue_seconds",
            "Longest time since an unfinished scheduled backup was due, or NaN without a schedule",
            overdue,
        ),
        gauge(
            "backups_stopped",
            "Continuous and scheduled backups that a late commit or a recovery has stopped",
            count(BackupTask::is_stopped),
        ),
        gauge(
            "backups_failing",
            "Continuous and scheduled backups that have stopped, or whose last attempt failed",
            count(|task| task.last_error().is_some()),
        ),
    ]
    .concat()
}

/// Returns the metrics of garbage collection. They are omitted if PD does not respond in time.
async fn gc_metrics(instance: &Instance) -> Vec<MetricFamily> {
    let Ok(Ok(report)) = tokio::time::timeout(Duration::from_secs(1), GcReport::read_local(instance)).await
    else {
        return Vec::new();
    };
    let hold_opts = opts(
        "gc_hold_age_seconds",
        "Age of the oldest hold on garbage collection, or 0. A server reports only its own sessions",
    );
    let holds = GaugeVec::new(hold_opts, &["kind"]).expect("the name is valid");
    for kind in HoldKind::ALL {
        let oldest = report.holds.iter().find(|hold| hold.kind == kind);
        holds.with_label_values(&[kind.name()]).set(oldest.map_or(0, |hold| report.age_s(hold.ts)) as f64);
    }
    let age = if report.safe_point.is_zero() { f64::NAN } else { report.age_s(report.safe_point) as f64 };
    [
        gauge(
            "gc_safe_point_age_seconds",
            "Age of the safe point of garbage collection, or NaN before the first round",
            age,
        ),
        gauge(
            "gc_life_time_seconds",
            "Retention of old row versions, `rutile_history_retention`",
            report.life_time_s as f64,
        ),
        holds.collect(),
    ]
    .concat()
}

/// Returns the metrics of the replication job. Without a job, or if the cluster does not respond in time, the
/// gauges are NaN and the counters are omitted.
async fn replica_metrics(instance: &Instance) -> Vec<MetricFamily> {
    let read = tokio::time::timeout(Duration::from_secs(1), replica::status(instance, None)).await;
    let status = read.ok().and_then(Result::ok).flatten();
    let job = status.as_ref();
    let job_gauge = |name, help, value: Option<f64>| gauge(name, help, value.unwrap_or(f64::NAN));
    let is_running = job.map(|job| job.is_running().into());
    let is_connected = job.map(|job| job.report.source.is_some().into());
    let copied_ratio = job.map(|job| job.copy_percent() as f64 / 100.0);
    let lag_s = job.and_then(|job| job.report.lag_s).map(|lag_s| lag_s as f64);
    let mut families = vec![
        job_gauge("replica_running", "1 if the replication job is running, or NaN without a job", is_running),
        job_gauge(
            "replica_connected",
            "1 if the source of the replication job answers, or NaN without a job",
            is_connected,
        ),
        job_gauge(
            "replica_copied_ratio",
            "Progress of the initial copy from 0 to 1, or NaN without a replication job",
            copied_ratio,
        ),
        job_gauge("replica_lag_seconds", "Lag of the replication job, or NaN if it is unknown", lag_s),
    ];
    if let Some(report) = job.map(|job| &job.report) {
        let transactions = report.applied_transactions;
        families.push(counter(
            "replica_transactions_total",
            "Transactions that the replication job has applied. Absent without a job",
            transactions,
        ));
        families.push(counter(
            "replica_rows_total",
            "Row changes that the replication job has applied. Absent without a job",
            report.applied_rows,
        ));
    }
    families.concat()
}

fn job_metrics(instance: &Instance) -> Vec<MetricFamily> {
    let job_totals = instance.catalog.job_counters.totals();
    let family = |name: &str, help: &str, value: fn(&JobTotals) -> f64| {
        let counters = CounterVec::new(opts(name, help), &["kind", "outcome"]).expect("the name is valid");
        for (kind, outcome, totals) in &job_totals {
            counters.with_label_values(&[kind.as_str(), *outcome]).inc_by(value(totals));
        }
        counters.collect()
    };
    [
        family("ddl_jobs_total", "Schema jobs that have ended on this server", |totals| totals.jobs as f64),
        family("ddl_job_seconds_total", "Duration of the schema jobs that have ended", |totals| {
            totals.milliseconds as f64 / 1e3
        }),
        family("ddl_job_rows_total", "Rows processed by the schema jobs that have ended", |totals| {
            totals.rows as f64
        }),
    ]
    .concat()
}

/// Adds the findings of the SQL server.
fn report_health(instance: &Instance, findings: &mut Vec<Finding>) {
    if instance.drain.has_reached(Phase::Unready) {
        findings.push(checks::DRAINING.finding(Severity::Warning, "it is shutting down"));
    } else if !instance.catalog.is_current() {
        // Renewing the lease takes a timestamp and a write, so it also fails without a quorum.
        let message = "the SQL server has no schema lease or cannot load the catalog";
        findings.push(checks::UNAVAILABLE.finding(Severity::Problem, message));
    }
    if instance.config.skip_grant_tables {
        findings.push(checks::SKIP_GRANT_TABLES.finding(Severity::Warning, "skip-grant-tables is on"));
    }
    let own_zone = SystemZone::of_process();
    let cluster_zone = instance.catalog.snapshot().variables().system_zone();
    if !own_zone.agrees_with(&cluster_zone) {
        let message =
            format!("its time zone is {own_zone}, but the cluster's system_time_zone is {cluster_zone}");
        findings.push(checks::TIME_ZONE.finding(Severity::Warning, message));
    }
    let binlog = instance.binlog.state();
    if binlog.incident.is_none() && binlog.lag > BINLOG_LAG_MAX {
        let message = format!("the binary log is {} s behind", binlog.lag.as_secs());
        findings.push(checks::BINLOG_BEHIND.finding(Severity::Problem, message));
    }
    let seconds = instance.xa.backlog().oldest_seconds;
    if seconds > XA_PREPARED_SECONDS_MAX {
        let message = format!("an XA transaction has been prepared for {seconds} s, and holds its locks");
        findings.push(checks::XA_PREPARED.finding(Severity::Warning, message));
    }
}

/// Returns the name of the check that keeps the process from taking new clients, if any. A drain comes first,
/// because it is final.
pub(crate) fn unready_state() -> Option<String> {
    let failed = rutile_health::local_findings().into_iter().filter(|finding| finding.fails_ready);
    failed.map(|finding| finding.check).min_by_key(|check| check != checks::DRAINING.name)
}

async fn ready(State(instance): State<Arc<Instance>>) -> impl IntoResponse {
    instance.drain.record_check();
    let state = unready_state();
    let code = if state.is_some() { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (code, Json(serde_json::json!({ "state": state.as_deref().unwrap_or("ready") })))
}

/// Like `/ready`, but succeeds only on the cluster's preferred node, or with `?database=name` on the home of that
/// database. The latter has no effect on the cluster, and every name has a home.
async fn preferred(
    State(instance): State<Arc<Instance>>,
    Query(parameters): Query<HashMap<String, String>>,
) -> impl IntoResponse {
    instance.drain.record_check();
    let is_home = |name: &str| instance.catalog.home_of(name).is_some_and(|home| home.is_local);
    let is_preferred = match parameters.get("database") {
        Some(name) => instance.routing.is_attached().then(|| is_home(name)),
        None => instance.routing.check(),
    };
    let unready = unready_state();
    let (code, state) = match (unready.as_deref(), is_preferred) {
        (Some(state), _) => (StatusCode::SERVICE_UNAVAILABLE, state),
        (None, Some(true)) => (StatusCode::OK, "preferred"),
        (None, Some(false)) => (StatusCode::SERVICE_UNAVAILABLE, "not-preferred"),
        (None, None) => (StatusCode::NOT_IMPLEMENTED, "not-a-node"),
    };
    (code, Json(serde_json::json!({ "state": state })))
}

async fn status(State(instance): State<Arc<Instance>>) -> impl IntoResponse {
    Json(serde_json::json!({
        "version": VERSION,
        "state": unready_state().unwrap_or_else(|| "ready".to_owned()),
        "connections": instance.connection_count(),
        "schema_version": instance.catalog.snapshot().version(),
        "uptime_seconds": instance.uptime_seconds(),
    }))
}

async fn metrics(State(instance): State<Arc<Instance>>, extra_metrics: ExtraMetrics) -> impl IntoResponse {
    let (backups, gc, replication) =
        tokio::join!(backup_metrics(&instance), gc_metrics(&instance), replica_metrics(&instance));
    let binlog = instance.binlog.state();
    let errors = instance.counters.errors.load(Ordering::Relaxed);
    let mut families = [
        vec![statement_durations(&instance)],
        counter("errors_total", "Statements that have failed", errors),
        counter(
            "auto_increment_calls_total",
            "Calls to other servers for AUTO_INCREMENT values",
            instance.catalog.counter_calls(),
        ),
        backups,
        gc,
        replication,
        gauge(
            "binlog_lag_seconds",
            "Age of the binary log's checkpoint: up to about 2 seconds when idle, and 0 while the log is off",
            binlog.lag.as_secs_f64(),
        ),
        gauge(
            "binlog_stopped",
            "1 if a late commit has stopped the binary log",
            binlog.incident.is_some().into(),
        ),
        gauge(
            "binlog_size_bytes",
            "Size of the binary log's files before compression",
            binlog.size_bytes as f64,
        ),
        counter(
            "binlog_transactions_total",
            "Number of the last GTID in the binary log",
            binlog.transactions,
        ),
        job_metrics(&instance),
    ]
    .concat();
    for (name, value) in instance.status() {
        let help = match description(&name) {
            Some(description) => format!("Status variable {name}: {description}"),
            None => format!("Status variable {name}"),
        };
        families.extend(gauge(&name.to_lowercase(), &help, value.parse().unwrap_or(f64::NAN)));
    }
    families.retain(|family| !family.get_metric().is_empty());
    let mut text = rutile_net::Vitals::metrics() + &extra_metrics();
    TextEncoder::new().encode_utf8(&families, &mut text).expect("every family has a name and a metric");
    ([(header::CONTENT_TYPE, TEXT_FORMAT)], text)
}
