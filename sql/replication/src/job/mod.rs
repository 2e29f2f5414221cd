//! One attempt to run the replication job: it finds the source, completes the copy, and applies the binary
//! log.
//!
//! An attempt never reconnects. At a failure it ends, and its host begins another from the stored progress.

mod accounts;
mod apply;
mod batch;
mod binlog;
mod cascades;
mod context;
mod conversions;
mod copy;
mod ddl;
mod progress;
mod ranges;
mod recopy;
mod repeatable;
mod temporary;
mod writes;

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_schema::model::replica::{BinlogPosition, SourceReport};
use rutile_transfer::error::{Error, Result};

use self::context::Job;
use super::source::{Continuation, Source};
use crate::host::{AttemptInputs, Failure, ReplicaHost};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time without an answer from the source that ends the attempt. What has been received is applied meanwhile.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Time over which the rate of the copy is averaged.
const RATE_WINDOW: Duration = Duration::from_secs(30);
/// Interval between searches for a writable server, while the source is read-only.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);

/// Runs an attempt until it fails or is dropped.
pub fn replicate(
    attempt: AttemptInputs,
    host: Arc<dyn ReplicaHost>,
) -> Pin<Box<dyn Future<Output = Failure> + Send>> {
    Box::pin(async move {
        let error = match Job::open(attempt, host).await {
            Ok(job) => {
                let error = tokio::select! {
                    result = Box::pin(work(&job)) => result.err(),
                    error = Box::pin(monitor(&job)) => Some(error),
                    error = Box::pin(watch_successors(&job)) => Some(error),
                };
                error.unwrap_or_else(|| Error::Connection("the binary log has ended".to_owned()))
            }
            Err(error) => error,
        };
        Failure { is_final: !matches!(error, Error::Connection(_)), message: error.to_string() }
    })
}

async fn work(job: &Job) -> Result<()> {
    // A file position must never be stored without its server.
    job.save().await?;
    if job.is_copied() {
        Box::pin(accounts::sync(job)).await?;
    } else {
        Box::pin(copy::run(job)).await?;
    }
    Box::pin(recopy::run(job)).await?;
    Box::pin(apply::catch_up(job, None)).await.map(drop)
}

/// The state of the source at one time.
struct Sample {
    time_s: u64,
    is_writable: bool,
    end: BinlogPosition,
}

async fn sample(source: &Source, conn: Option<Conn>) -> Result<(Conn, Sample)> {
    let mut conn = match conn {
        Some(conn) => conn,
        None => source.connect().await?,
    };
    let row: Option<(u64, String)> = conn.query_first("SELECT UNIX_TIMESTAMP(), @@global.read_only").await?;
    let (time_s, read_only) = row.unwrap_or_default();
    let end = source.position(&mut conn).await?;
    Ok((conn, Sample { time_s, is_writable: matches!(read_only.as_str(), "0" | "OFF"), end }))
}

/// Reports the source and the lag, until the source has been silent for too long.
async fn monitor(job: &Job) -> Error {
    let mut conn = None;
    let mut previous = None::<Sample>;
    let mut answered_at = Instant::now();
    let mut counts = VecDeque::new();
    loop {
        report_rate(job, &mut counts);
        let sampled = tokio::time::timeout(SAMPLE_TIMEOUT, sample(&job.source, conn.take())).await;
        if let Ok(Ok((kept, current))) = sampled {
            report(job, previous.as_ref(), &current);
            conn = Some(kept);
            previous = Some(current);
            answered_at = Instant::now();
        } else if answered_at.elapsed() > SILENCE_MAX {
            return Error::Connection(format!("{} does not answer", job.source.server.address()));
        } else {
            let mut report = job.report.lock();
            report.source = None;
            report.lag_s = None;
            previous = None;
        }
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Updates the rate of the copy. `counts` holds the number of copied rows at recent times.
fn report_rate(job: &Job, counts: &mut VecDeque<(Instant, u64)>) {
    let is_copying = !job.is_copied() || job.is_recopying();
    let mut report = job.report.lock();
    let copied_rows = report.copied_rows;
    // The count falls when a table has to begin again.
    counts.retain(|(time, rows)| is_copying && time.elapsed() < RATE_WINDOW && *rows <= copied_rows);
    report.copy_rows_per_s = counts
        .front()
        .map_or(0, |(time, rows)| ((copied_rows - rows) as f64 / time.elapsed().as_secs_f64()) as u64);
    counts.push_back((Instant::now(), copied_rows));
}

/// Updates the report. The lag is 0 if the previous sample has been applied, and the source is read-only if
/// it was so at both. Together, the two therefore mean that the copy has everything.
fn report(job: &Job, previous: Option<&Sample>, current: &Sample) {
    let earlier = previous.unwrap_or(current);
    let is_copied = job.is_copied();
    let has_caught_up = job.has_applied(&earlier.end);
    let applying_s = job.progress.lock().time_s.filter(|_| previous.is_some());
    let age_s = applying_s.map(|time_s| current.time_s.saturating_sub(time_s.into()).max(1));
    let lag_s = if has_caught_up { Some(0) } else { age_s };
    let mut report = job.report.lock();
    report.lag_s = lag_s.filter(|_| is_copied);
    report.source = Some(SourceReport {
        host: job.source.server.0.ip_or_hostname().to_owned(),
        port: job.source.server.0.tcp_port(),
        server_id: job.source.variable("server_id").parse().unwrap_or_default(),
        uuid: job.source.variable("server_uuid").to_owned(),
        is_writable: earlier.is_writable || current.is_writable,
    });
    if is_copied {
        report.error = None;
    }
}

/// Returns when the source is read-only, and another of its addresses has a writable server that can continue
/// the job.
async fn watch_successors(job: &Job) -> Error {
    let settings = &job.definition.settings;
    let password = &job.definition.password.0;
    loop {
        tokio::time::sleep(SEARCH_INTERVAL).await;
        let is_read_only = job.report.lock().source.as_ref().is_some_and(|source| !source.is_writable);
        if !is_read_only || settings.addresses().len() < 2 {
            continue;
        }
        let server = job.source.identity().to_owned();
        let continuation = Continuation { position: job.position(), server, own_uuid: job.own_uuid.clone() };
        if let Ok(found) = Source::find(settings, password, &continuation).await
            && found.was_writable()
            && found.identity() != job.source.identity()
        {
            return Error::Connection(format!("{} has become the writable server", found.server.address()));
        }
    }
}
