//! Cancelling, pausing, resuming and rate-limiting DDL jobs. Requests are stored in the catalog, where the
//! job owner polls for them.

use std::sync::Arc;

use rutile_client::{TxnMode, TxnOptions};

use super::stages;
use rutile_catalog::Catalog;
use rutile_catalog::meta;
use rutile_catalog::meta::Meta;
use rutile_catalog::model::job::{Job, JobId, JobState, Stage, Wish, Work};
use rutile_error::{Error, Result};
use rutile_parser::ast::JobVerb;

/// Submits a control request for all of the jobs, or for none if any rejects it.
///
/// # Errors
///
/// Returns error 8224, 8225, 8226, 8260 or 8261 if a job is unknown or in the wrong state, or a storage
/// error.
pub async fn ask(verb: JobVerb, ids: &[u64], catalog: &Catalog) -> Result<()> {
    let client = catalog.client();
    let txn = client.begin(TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() }).await?;
    let snapshot = client.snapshot(txn.start_ts().await?);
    let meta = Meta::new(&txn).await?;
    for id in ids {
        let id = JobId(i64::try_from(*id).unwrap_or(i64::MAX));
        let refusal = match meta::job(&snapshot, id).await? {
            None => Some(Error::DdlJobNotFound { id: id.0 }),
            Some(job) => refusal(verb, &job, meta::wish(&snapshot, id).await?),
        };
        if let Some(error) = refusal {
            txn.rollback().await?;
            return Err(error);
        }
        match verb {
            JobVerb::Cancel => meta.set_wish(id, Some(Wish::Cancel))?,
            JobVerb::Pause => meta.set_wish(id, Some(Wish::Pause))?,
            JobVerb::Resume => meta.set_wish(id, None)?,
            JobVerb::Limit(rows_per_s) => meta.set_limit(id, rows_per_s)?,
        }
    }
    txn.commit().await?;
    Ok(())
}

/// Returns TiDB's error if the job cannot accept the request.
fn refusal(verb: JobVerb, job: &Job, wish: Option<Wish>) -> Option<Error> {
    let id = job.id.0;
    if job.state.is_over() {
        let done = match verb {
            JobVerb::Cancel => {
                return Some(Error::CancelFinishedDdlJob { id });
            }
            JobVerb::Pause => "paused",
            JobVerb::Resume => "resumed",
            JobVerb::Limit(_) => "altered",
        };
        return Some(Error::DdlJobFinished { id, done });
    }
    let goes_back = job.state == JobState::RollingBack || wish == Some(Wish::Cancel);
    let is_almost_done = job.work.as_ref().is_some_and(|work| stages::is_irrevocable(work));
    let freezes = |work: &Arc<Work>| work.anew && (!work.in_use || work.stage >= Stage::Frozen);
    let freezes = job.work.as_ref().is_some_and(freezes);
    match verb {
        JobVerb::Pause if freezes => Some(Error::CannotPauseBlockingDdlJob { id }),
        JobVerb::Cancel if is_almost_done => Some(Error::CannotCancelDdlJob { id }),
        JobVerb::Pause if goes_back || is_almost_done => {
            Some(Error::CannotPauseDdlJob { id, state: job.state.name() })
        }
        JobVerb::Resume if wish != Some(Wish::Pause) => Some(Error::CannotResumeDdlJob { id }),
        _ => None,
    }
}
