//! Writes down how far a running job is, and looks what people ask of it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::Timestamp;

use super::claim::Claim;
use super::context::Host;
use super::progress::{Halt, Progress};
use rutile_catalog::meta;
use rutile_catalog::model::job::{Job, Wish};
use rutile_error::Result;

/// How often somebody's wish is looked for.
const TICK: Duration = Duration::from_millis(250);
/// Ticks between two notes.
const NOTE_TICKS: u32 = 2;
/// Ticks after which it is said again which versions are needed.
const VERSIONS_TICKS: u32 = 120;

/// Works until it is aborted.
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
            tracing::debug!(job = job.id.0, %error, "nobody can be asked what is wished of a job");
        }
        tick = tick.wrapping_add(1);
        if tick.is_multiple_of(NOTE_TICKS) {
            match claim.note(&progress, speed.measure(&progress)).await {
                Ok(true) => {}
                Ok(false) => progress.halt(Halt::LetGo),
                Err(error) => tracing::debug!(job = job.id.0, %error, "a job's progress is not written down"),
            }
        }
        versions_in = u32::saturating_sub(versions_in, 1);
        if let Some(anchor) = progress.anchor()
            && versions_in == 0
        {
            match claim.keep_versions(Timestamp(anchor.at)).await {
                Ok(_) => versions_in = VERSIONS_TICKS,
                Err(error) => {
                    tracing::debug!(job = job.id.0, %error, "what a job reads is kept only by its server");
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

/// Rows per second, of late.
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
