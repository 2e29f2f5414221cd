//! Cancelling, pausing, resuming and rate-limiting DDL jobs. Requests are stored in the catalog, where the
//! job owner polls for them.
//!
//! **Invariant:** a job that has accepted a request to cancel it is rolled back. The request writes the job's
//! record, as every step does, so of two concurrent ones only one commits. The other starts again: a request
//! then sees that it is too late, and a step [sees the request](check_changes).

use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_client::{TxnMode, TxnOptions};

use super::stages;
use crate::job_context::progress::{ProgressTracker, StopReason};
use rutile_catalog::Catalog;
use rutile_catalog::meta::Meta;
use rutile_error::{Error, Result};
use rutile_parser::ast::JobAction;
use rutile_schema::model::CatalogChange;
use rutile_schema::model::job::{ControlRequest, DdlJob, JobId, JobStage, JobState, JobWork};

/// Time limit for repeating a request that conflicts with the transactions of its jobs.
const CONFLICT_RETRY_TIMEOUT: Duration = Duration::from_secs(20);

/// Submits a control request for all of the jobs, or for none if any rejects it.
///
/// # Errors
///
/// Returns error 8224, 8225, 8226, 8260 or 8261 if a job is unknown or in the wrong state, or a storage
/// error.
pub async fn submit(verb: JobAction, ids: &[u64], catalog: &Catalog) -> Result<()> {
    let started_at = Instant::now();
    loop {
        match try_submit(verb, ids, catalog).await {
            Err(Error::WriteConflict { .. } | Error::LockWaitTimeout)
                if started_at.elapsed() < CONFLICT_RETRY_TIMEOUT => {}
            result => return result,
        }
    }
}

async fn try_submit(verb: JobAction, ids: &[u64], catalog: &Catalog) -> Result<()> {
    let client = catalog.client();
    let txn = client
        .begin(TxnOptions { mode: TxnMode::Optimistic, allow_on_almost_full: true, ..TxnOptions::default() })
        .await?;
    let meta = Meta::new(&txn).await?;
    for id in ids {
        let id = JobId(i64::try_from(*id).unwrap_or(i64::MAX));
        let Some(job) = meta.job(id).await? else {
            txn.rollback().await?;
            return Err(Error::DdlJobNotFound { id: id.0 });
        };
        if let Some(error) = rejection_error(verb, &job, meta.control_request(id).await?) {
            txn.rollback().await?;
            return Err(error);
        }
        match verb {
            JobAction::Cancel => {
                meta.put_job(&job)?;
                meta.set_control_request(id, Some(ControlRequest::Cancel))?;
            }
            JobAction::Pause => meta.set_control_request(id, Some(ControlRequest::Pause))?,
            JobAction::Resume => meta.set_control_request(id, None)?,
            JobAction::Limit(rows_per_s) => meta.set_rate_limit(id, rows_per_s)?,
        }
    }
    txn.commit().await?;
    Ok(())
}

/// Returns whether a job has passed its point of no return.
pub(super) fn is_past_cancelling(job: &DdlJob) -> bool {
    job.state == JobState::Done || job.work.as_deref().is_some_and(stages::is_irrevocable)
}

/// Checks the changes of a job that can still be rolled back against the `request` that their transaction has
/// read.
///
/// # Errors
///
/// Returns error 8214, and stops `progress`, if they would take a cancelled job past its point of no return.
pub fn check_changes(
    request: Option<ControlRequest>,
    changes: &[CatalogChange],
    progress: &ProgressTracker,
) -> Result<()> {
    let is_final =
        |change: &CatalogChange| matches!(change, CatalogChange::PutJob(job) if is_past_cancelling(job));
    if request == Some(ControlRequest::Cancel) && changes.iter().any(is_final) {
        progress.stop(StopReason::Cancelled);
        return Err(Error::CancelledDdlJob);
    }
    Ok(())
}

/// Returns TiDB's error if the job cannot accept the request.
fn rejection_error(verb: JobAction, job: &DdlJob, pending: Option<ControlRequest>) -> Option<Error> {
    let id = job.id.0;
    if job.state.is_finished() {
        let done = match verb {
            JobAction::Cancel => {
                return Some(Error::CancelFinishedDdlJob { id });
            }
            JobAction::Pause => "paused",
            JobAction::Resume => "resumed",
            JobAction::Limit(_) => "altered",
        };
        return Some(Error::DdlJobFinished { id, done });
    }
    let is_rolling_back = job.state == JobState::RollingBack || pending == Some(ControlRequest::Cancel);
    let is_almost_done = is_past_cancelling(job);
    let blocks_writes =
        |work: &Arc<JobWork>| work.rebuild && (!work.online || work.stage >= JobStage::Frozen);
    let blocks_writes = job.work.as_ref().is_some_and(blocks_writes);
    match verb {
        JobAction::Pause if blocks_writes => Some(Error::CannotPauseBlockingDdlJob { id }),
        JobAction::Cancel if is_almost_done => Some(Error::CannotCancelDdlJob { id }),
        JobAction::Pause if is_rolling_back || is_almost_done => {
            Some(Error::CannotPauseDdlJob { id, state: job.state.name() })
        }
        JobAction::Resume if pending != Some(ControlRequest::Pause) => Some(Error::CannotResumeDdlJob { id }),
        _ => None,
    }
}
