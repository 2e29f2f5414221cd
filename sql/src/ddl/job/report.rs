//! The background task of a running job: saves its progress, polls for control requests and renews its
//! service safe point.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::Timestamp;

use super::claim::Claim;
use super::context::Host;
use super::progress::{Halt, Progress};
use rutile_catalog::meta;
use rutile_catalog::model::job::{Job, Wish};
use rutile_error::Result;

/// Polling interval for control requests.
const TICK: Duration = Duration::from_millis(250);
/// Number of ticks between progress saves.
const NOTE_TICKS: u32 = 2;
/// Number of ticks between renewals of the service safe point.
const VERSIONS_TICKS: u32 = 120;

/// Runs until the task is aborted or the server stops.
pub async fn keep(job: Job, host: Host, progress: Arc<Progress>) {
    let claim = Claim::new(&job, host.catalog.client());
    let mut speed = Speed { at: Instant::now(), rows: progress.rows().0, rows_per_s: 0.0 };
    let (mut tick, mut versions_in) = (0u32, 0);
    loop {
        tokio::select! {
            () = host.catalog.stopped() => return progress.halt(Halt::LetGo),
            () = tokio::time::sleep(TICK) => {}
        }
        if let Err(error) = heed(&job, &host, &progress).await {
            tracing::debug!(job = job.id.0, %error, "failed to read DDL job control requests");
        }
        tick = tick.wrapping_add(1);
        if tick.is_multiple_of(NOTE_TICKS) {
            match claim.note(&progress, speed.measure(&progress)).await {
                Ok(true) => {}
                Ok(false) => progress.halt(Halt::LetGo),
                Err(error) => tracing::debug!(job = job.id.0, %error, "failed to save DDL job progress"),
            }
        }
        versions_in = u32::saturating_sub(versions_in, 1);
        if let Some(anchor) = progress.anchor()
            && versions_in == 0
        {
            match claim.keep_versions(Timestamp(anchor.at)).await {
                Ok(_) => versions_in = VERSIONS_TICKS,
                Err(error) => {
                    tracing::debug!(job = job.id.0, %error, "failed to renew the DDL job service safe point");
                }
            }
        }
    }
}

async fn heed(job: &Job, host: &Host, progress: &Progress) -> Result<()> {
    let newest = host.catalog.client().snapshot(Timestamp::MAX);
    progress.set_limit(meta::limit(&newest, job.id).await?);
    match meta::wish(&newest, job.id).await? {
        Some(Wish::Cancel) => progress.halt(Halt::Cancelled),
        Some(Wish::Pause) => progress.halt(Halt::Paused),
        None if progress.halted() == Some(Halt::Paused) => progress.go_on(),
        None => {}
    }
    Ok(())
}

/// An exponential moving average of rows per second.
struct Speed {
    at: Instant,
    rows: u64,
    rows_per_s: f64,
}

impl Speed {
    fn measure(&mut self, progress: &Progress) -> f64 {
        let (now, (rows, _)) = (Instant::now(), progress.rows());
        let rate = rows.saturating_sub(self.rows) as f64 / (now - self.at).as_secs_f64();
        let rows_per_s = if self.rows_per_s > 0.0 { self.rows_per_s * 0.7 + rate * 0.3 } else { rate };
        *self = Speed { at: now, rows, rows_per_s };
        rows_per_s
    }
}
