//! The pruning of the history of DDL jobs.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_catalog::meta::Meta;
use rutile_catalog::{Catalog, meta};
use rutile_client::{TxnMode, TxnOptions};
use rutile_cluster::jobs::{Attempt, JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_cluster::tasks::{ClusterTask, FailoverDelay};
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::job::{JobId, JobState};

use super::queue;
use crate::job_context::tables_with_jobs;

/// Interval between prunings.
const INTERVAL: Duration = Duration::from_secs(15);
/// Number of prunings after which a pruning also visits the IDs that earlier prunings have passed. A job that
/// was pruned while it was queued is written there again.
const FULL_PRUNING_ROUNDS: u32 = 40;
/// Number of finished jobs retained.
const HISTORY_MAX: usize = 1000;

/// The job that prunes the history.
pub struct HistoryPruning(pub Arc<Catalog>);

impl JobKind for HistoryPruning {
    fn name(&self) -> &'static str {
        "ddl-history"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(INTERVAL))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        let placement = Placement::WhileAssigned {
            task: ClusterTask::JobFailover,
            delay: FailoverDelay::UntilUnresponsive,
        };
        let job = PendingJob::new(JobKey::DdlHistory, placement, |attempt| self.run(attempt));
        Box::pin(std::future::ready(Ok(vec![job])))
    }
}

impl HistoryPruning {
    async fn run(self: Arc<Self>, attempt: Attempt) -> Result<()> {
        loop {
            let mut oldest_job = JobId(0);
            for _ in 0..FULL_PRUNING_ROUNDS {
                oldest_job = prune(&self.0, oldest_job).await?;
                if !attempt.pause(INTERVAL).await {
                    return Ok(());
                }
            }
        }
    }
}

/// Deletes the oldest finished jobs, and cancels queued jobs whose server has died. It starts at `first`, so
/// that it does not scan the deleted records again, and returns the oldest job that remains.
async fn prune(catalog: &Catalog, first: JobId) -> Result<JobId> {
    let client = catalog.client();
    let snapshot = client.snapshot(Timestamp::MAX);
    let servers = catalog.membership().live_servers().await?;
    let mut kept: Vec<JobId> = Vec::new();
    let mut running: Vec<JobId> = Vec::new();
    for job in meta::jobs_from(&snapshot, first).await? {
        kept.push(job.id);
        running.extend(job.is_unfinished_clone().then_some(job.id));
        if job.state == JobState::Queueing && !servers.contains(&job.server) {
            queue::cancel_queued(job, &Error::QueryInterrupted, catalog).await?;
        }
    }
    running.extend(tables_with_jobs(catalog).iter().map(|(_, change)| JobId(change.job as i64)));
    let mut old = kept.split_off(kept.len().min(HISTORY_MAX));
    kept.extend(old.extract_if(.., |id| running.contains(id)));
    let oldest = kept.last().copied().unwrap_or(first);
    if old.is_empty() {
        return Ok(oldest);
    }
    let txn = client
        .begin(TxnOptions { mode: TxnMode::Optimistic, allow_on_almost_full: true, ..TxnOptions::default() })
        .await?;
    let meta = Meta::new(&txn).await?;
    let old: BTreeSet<JobId> = old.into_iter().collect();
    meta.delete_jobs(&old).await?;
    txn.commit().await?;
    Ok(oldest)
}
