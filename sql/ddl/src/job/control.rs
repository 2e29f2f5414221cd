//! Cancelling, pausing, resuming and rate-limiting DDL jobs. Requests are stored in the catalog, where the
//! job owner polls for them.

use std::sync::Arc;

use rutile_client::{TxnMode, TxnOptions};

use super::stages;
use rutile_catalog::meta::Meta;
use rutile_catalog::{Catalog, meta};
use rutile_error::{Error, Result};
use rutile_parser::ast::JobAction;
use rutile_schema::model::job::{ControlRequest, DdlJob, JobId, JobStage, JobState, JobWork};

/// Submits a control request for all of the jobs, or for none if any rejects it.
///
/// # Errors
///
/// Returns error 8224, 8225, 8226, 8260 or 8261 if a job is unknown or in the wrong state, or a storage
/// error.
pub async fn submit(verb: JobAction, ids: &[u64], catalog: &Catalog) -> Result<()> {
    let client = catalog.client();
    let txn = client
        .begin(TxnOptions { mode: TxnMode::Optimistic, allow_on_almost_full: true, ..TxnOptions::default() })
        .await?;
    let snapshot = client.snapshot(txn.start_ts().await?);
    let meta = Meta::new(&txn).await?;
    for id in ids {
        let id = JobId(i64::try_from(*id).unwrap_or(i64::MAX));
        let rejection = match meta::job(&snapshot, id).await? {
            None => Some(Error::DdlJobNotFound { id: id.0 }),
            Some(job) => rejection_error(verb, &job, meta::control_request(&snapshot, id).await?),
        };
        if let Some(error) = rejection {
            txn.rollback().await?;
            return Err(error);
        }
        match verb {
            JobAction::Cancel => meta.set_control_request(id, Some(ControlRequest::Cancel))?,
            JobAction::Pause => meta.set_control_request(id, Some(ControlRequest::Pause))?,
            JobAction::Resume => meta.set_control_request(id, None)?,
            JobAction::Limit(rows_per_s) => meta.set_rate_limit(id, rows_per_s)?,
        }
    }
    txn.commit().await?;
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
    let is_almost_done = job.work.as_ref().is_some_and(|work| stages::is_irrevocable(work));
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
