//! DDL job failover: resumes jobs whose owner has died, runs backfill subtasks, and prunes the job history.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_client::{TxnMode, TxnOptions};
use rutile_proto::ids::Timestamp;
use tokio_util::sync::CancellationToken;

use super::run::Runner;
use super::{queue, step};
use crate::backfill::subtasks::SubtaskExecutor;
use crate::job_context::JobHost;
use crate::job_context::progress::{ProgressTracker, StopReason};
use rutile_catalog::meta;
use rutile_catalog::meta::Meta;
use rutile_cluster::registry;
use rutile_cluster::tasks::ClusterTask;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_schema::model::job::{ControlRequest, DdlJob, JobId, JobProgress, JobStage, JobState};
use rutile_schema::model::{CatalogChange, TableChange, TableId, TableInfo, TableKey};

/// Interval between checks for jobs without an owner.
const TICK: Duration = Duration::from_millis(250);
/// Number of ticks between prunings of the job history.
const PRUNE_TICKS: u32 = 60;
/// Number of ticks after which a pruning also visits the IDs that earlier prunings have passed. A job that
/// was pruned while it was queued is written there again.
const FULL_PRUNE_TICKS: u32 = 40 * PRUNE_TICKS;
/// A job of this server that has not been running for this long was abandoned, rather than just created.
const START_GRACE_PERIOD: Duration = Duration::from_secs(2);
/// Number of finished jobs retained.
const HISTORY_MAX: usize = 1000;

/// Runs the failover loop until the server stops.
pub fn run(host: JobHost, stop: CancellationToken) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut tick = 0u32;
        let mut idle = HashMap::new();
        let mut oldest_job = JobId(0);
        let mut executor = SubtaskExecutor::default();
        loop {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(TICK) => {}
            }
            tick = tick.wrapping_add(1);
            let iteration = async {
                adopt_abandoned(&host, &mut idle).await?;
                let jobs = tables_with_jobs(&host)
                    .into_iter()
                    .filter(|(_, change)| change.server != host.catalog.membership().server_id());
                executor.poll(jobs.map(|(_, change)| JobId(change.job as i64)).collect(), &host).await?;
                if tick.is_multiple_of(PRUNE_TICKS)
                    && host.catalog.membership().is_assigned(ClusterTask::JobFailover).await?
                {
                    let first = if tick.is_multiple_of(FULL_PRUNE_TICKS) { JobId(0) } else { oldest_job };
                    oldest_job = prune_history(&host, first).await?;
                }
                Ok(())
            };
            if let Err(error) = catch_panic("schema changes", iteration).await {
                tracing::info!(%error, "DDL job failover check failed; will retry");
            }
        }
    })
}

/// Returns the tables whose definitions record a running job.
fn tables_with_jobs(host: &JobHost) -> Vec<(TableId, TableChange)> {
    let schema = host.catalog.snapshot();
    let recorded = |table: &TableInfo| table.change.filter(|change| change.recorded);
    schema
        .tables_with(TableKey::Changing)
        .filter_map(|(_, table)| Some((table.id, recorded(table)?)))
        .collect()
}

/// Takes over abandoned jobs. `idle` records since when each of this server's own jobs has not been running.
async fn adopt_abandoned(host: &JobHost, idle: &mut HashMap<u64, Instant>) -> Result<()> {
    let server_id = host.catalog.membership().server_id();
    let mut candidates = tables_with_jobs(host);
    candidates.retain(|(_, change)| change.server != server_id || host.catalog.is_abandoned(change));
    let own_jobs = candidates.iter().map(|(_, change)| change).filter(|change| change.server == server_id);
    let since = |job: u64| (job, idle.get(&job).copied().unwrap_or_else(Instant::now));
    *idle = own_jobs.map(|change| since(change.job)).collect();
    if candidates.is_empty() {
        return Ok(());
    }
    let assignment = host.catalog.membership().task_assignment().await?;
    let is_assigned = assignment.is_local(ClusterTask::JobFailover);
    let responding: Vec<u64> = assignment.servers().collect();
    for (table, change) in candidates {
        let is_stalled = idle.get(&change.job).is_some_and(|since| since.elapsed() > START_GRACE_PERIOD);
        // An owner that is merely slow finds out at its next step that it has lost the job.
        if is_stalled || is_assigned && !responding.contains(&change.server) {
            adopt(table, change, host).await?;
        }
    }
    Ok(())
}

/// Records that the server of a running job has failed.
fn count_interruption(mut job: DdlJob, saved: Option<&JobProgress>) -> DdlJob {
    if let Some(work) = job.work.as_mut().filter(|_| job.state == JobState::Running) {
        let rows = saved.filter(|saved| saved.stage == work.stage).map_or(0, |saved| saved.rows_finished);
        // An online rebuild resumes by copying.
        let stage =
            if work.online && work.stage == JobStage::Frozen { JobStage::Copying } else { work.stage };
        Arc::make_mut(work).interruptions = work.interruptions.and_one_at((stage, rows));
    }
    job
}

async fn adopt(table: TableId, change: TableChange, host: &JobHost) -> Result<()> {
    let id = JobId(change.job as i64);
    let catalog = &host.catalog;
    // An earlier local task for this job must end first, even if another server owned the job in between.
    // Otherwise both tasks would act as the owner.
    let Some(guard) = catalog.register_job(id) else { return Ok(()) };
    let newest = catalog.client().snapshot(Timestamp::MAX);
    let saved = meta::progress(&newest, id).await?;
    let is_orderly = registry::has_stopped_in_order(&newest, change.server).await?;
    let mut adopted = None;
    let changed = catalog.change_with_job(Some(id), |schema, _, record| {
        let (database, current) = schema.table_by_id(table).ok_or(Error::SchemaChanged)?;
        let current_change =
            current.change.filter(|marker| marker.is_same_change(change)).ok_or(Error::SchemaChanged)?;
        let job = record.map(|record| DdlJob { server: guard.server, ..record });
        adopted = if is_orderly { job } else { job.map(|job| count_interruption(job, saved.as_ref())) };
        // The table and the record are written together, so the record has been lost. Leave the definition as
        // it is and make the table usable again.
        let Some(job) = &adopted else { return Ok(vec![current.undo_change(database.id)]) };
        let info = TableInfo {
            change: Some(step::table_change(job, current_change.access)),
            ..TableInfo::clone(current)
        };
        Ok(vec![
            CatalogChange::PutTable(database.id, Arc::new(info)),
            CatalogChange::PutJob(Arc::new(job.clone())),
        ])
    });
    let schema = match changed.await {
        // Another server took over first, or the job has ended.
        Err(Error::SchemaChanged) => return Ok(()),
        result => result?,
    };
    let Some(job) = adopted else {
        let name = schema.table_by_id(table).map_or("", |(_, table)| &table.name);
        tracing::error!(job = id.0, table = name, "DDL job record is missing; check the table");
        return Ok(());
    };
    // Read the progress only after the takeover, because the previous owner could write progress and data
    // until then.
    let client = catalog.client();
    let snapshot = client.snapshot(client.timestamp().await?);
    let saved = meta::progress(&snapshot, id).await?;
    let stage = job.work.as_ref().map(|work| work.stage);
    // The final catch-up of a rebuild runs in the `Frozen` stage and reuses the progress of `Copying`.
    let is_current = |saved_job: &JobProgress| {
        Some(saved_job.stage) == stage
            || (saved_job.stage, stage) == (JobStage::Copying, Some(JobStage::Frozen))
    };
    let saved = saved.filter(is_current);
    tracing::info!(job = id.0, kind = job.kind, table = job.table, "resuming DDL job");
    let progress = saved.as_ref().map_or_else(ProgressTracker::default, ProgressTracker::resumed);
    // A short job could finish before its first poll for control requests.
    match meta::control_request(&snapshot, id).await? {
        Some(ControlRequest::Pause) => progress.stop(StopReason::Paused),
        Some(ControlRequest::Cancel) => progress.stop(StopReason::Cancelled),
        None => {}
    }
    drop(Runner::resumed(job, progress, host.clone()).start(guard));
    Ok(())
}

/// Deletes the oldest finished jobs, and cancels queued jobs whose server has died. It starts at `first`, so
/// that it does not scan the deleted records again, and returns the oldest job that remains.
async fn prune_history(host: &JobHost, first: JobId) -> Result<JobId> {
    let client = host.catalog.client();
    let snapshot = client.snapshot(Timestamp::MAX);
    let servers = host.catalog.membership().live_servers().await?;
    let mut kept: Vec<JobId> = Vec::new();
    let mut running: Vec<JobId> = Vec::new();
    for job in meta::jobs_from(&snapshot, first).await? {
        kept.push(job.id);
        running.extend(job.is_unfinished_clone().then_some(job.id));
        if job.state == JobState::Queueing && !servers.contains(&job.server) {
            queue::cancel_queued(job, &Error::QueryInterrupted, &host.catalog).await?;
        }
    }
    running.extend(tables_with_jobs(host).iter().map(|(_, change)| JobId(change.job as i64)));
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
