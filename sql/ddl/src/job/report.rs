//! The background task of a running job: saves its progress, polls for control requests and renews its
//! service safe point.

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_proto::ids::Timestamp;
use tokio_util::task::AbortOnDropHandle;

use crate::job_context::JobHost;
use crate::job_context::ownership::JobOwnership;
use crate::job_context::progress::{ProgressTracker, StopReason};
use rutile_catalog::meta;
use rutile_error::Result;
use rutile_schema::model::job::{ControlRequest, DdlJob};

/// Polling interval for control requests.
const TICK: Duration = Duration::from_millis(250);
/// Number of ticks between progress saves.
const SAVE_TICKS: u32 = 2;
/// Number of ticks between renewals of the service safe point.
const SAFE_POINT_TICKS: u32 = 120;

/// Runs the `work` of a job beside its background task. Afterwards it removes the job's service safe point,
/// unless the next owner needs it.
pub async fn alongside<T>(
    job: &DdlJob,
    host: &JobHost,
    progress: &Arc<ProgressTracker>,
    work: impl Future<Output = T>,
) -> T {
    let reporting = tokio::spawn(run(job.clone(), host.clone(), Arc::clone(progress)));
    let reporting = AbortOnDropHandle::new(reporting);
    let outcome = work.await;
    drop(reporting);
    if progress.had_checkpoint()
        && progress.stop_reason() != Some(StopReason::OwnershipLost)
        && let Err(error) = JobOwnership::new(job, host.catalog.client()).release_safe_point().await
    {
        tracing::debug!(%error, "failed to remove the service safe point; it will expire");
    }
    outcome
}

/// Runs until the task is aborted or the server stops.
async fn run(job: DdlJob, host: JobHost, progress: Arc<ProgressTracker>) {
    let ownership = JobOwnership::new(&job, host.catalog.client());
    let mut speed = RowRate { measured_at: Instant::now(), rows: progress.rows().0, rows_per_s: 0.0 };
    let mut tick = 0u32;
    let mut ticks_to_renewal = 0;
    loop {
        tokio::select! {
            () = host.catalog.stopped() => return progress.stop(StopReason::OwnershipLost),
            () = tokio::time::sleep(TICK) => {}
        }
        if let Err(error) = apply_control_requests(&job, &host, &progress).await {
            tracing::debug!(job = job.id.0, %error, "failed to read DDL job control requests");
        }
        tick = tick.wrapping_add(1);
        if tick.is_multiple_of(SAVE_TICKS) {
            match ownership.save_progress(&progress, speed.measure(&progress)).await {
                Ok(true) => {}
                Ok(false) => progress.stop(StopReason::OwnershipLost),
                Err(error) => tracing::debug!(job = job.id.0, %error, "failed to save DDL job progress"),
            }
        }
        ticks_to_renewal = u32::saturating_sub(ticks_to_renewal, 1);
        if let Some(checkpoint) = progress.checkpoint()
            && ticks_to_renewal == 0
        {
            match ownership.hold_safe_point(Timestamp(checkpoint.snapshot_ts)).await {
                Ok(_) => ticks_to_renewal = SAFE_POINT_TICKS,
                Err(error) => {
                    tracing::debug!(job = job.id.0, %error, "failed to renew the DDL job service safe point");
                }
            }
        }
    }
}

/// Passes the job's rate limit, and any request to cancel, pause or resume it, to `progress`.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn apply_control_requests(job: &DdlJob, host: &JobHost, progress: &ProgressTracker) -> Result<()> {
    let newest = host.catalog.client().snapshot(Timestamp::MAX);
    progress.limiter().set_limit(meta::rate_limit(&newest, job.id).await?);
    match meta::control_request(&newest, job.id).await? {
        Some(ControlRequest::Cancel) => progress.stop(StopReason::Cancelled),
        Some(ControlRequest::Pause) => progress.stop(StopReason::Paused),
        None if progress.stop_reason() == Some(StopReason::Paused) => progress.resume(),
        None => {}
    }
    Ok(())
}

/// An exponential moving average of rows per second.
struct RowRate {
    measured_at: Instant,
    rows: u64,
    rows_per_s: f64,
}

impl RowRate {
    fn measure(&mut self, progress: &ProgressTracker) -> f64 {
        let now = Instant::now();
        let (rows, _) = progress.rows();
        let rate = rows.saturating_sub(self.rows) as f64 / (now - self.measured_at).as_secs_f64();
        let rows_per_s = if self.rows_per_s > 0.0 { self.rows_per_s * 0.7 + rate * 0.3 } else { rate };
        *self = RowRate { measured_at: now, rows, rows_per_s };
        rows_per_s
    }
}
