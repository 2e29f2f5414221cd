//! Distributed backfill: the job owner assigns some regions of each range to every other SQL server.
//!
//! Subtasks are stored in the catalog, where each server finds its own and reports the result. The job owner
//! holds the snapshot, and runs a subtask itself if its server fails or becomes unresponsive. Backfilling a
//! range twice at the same timestamp is harmless because it writes the same entries.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_client::{Client, TxnOptions};
use rutile_cluster::jobs::{Attempt, JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use super::{IngestBackfill, indexes_by_id};
use crate::job_context::progress::{ProgressTracker, StopReason};
use crate::job_context::{JobHost, tables_with_jobs};
use rutile_catalog::meta::Meta;
use rutile_catalog::{Catalog, meta};
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_schema::model::job::{BackfillResult, JobId, Subtask, Subtasks};

/// Minimum number of regions per subtask. Fewer would finish locally before another server noticed them.
const REGIONS_MIN: usize = 2;
/// Interval at which a server looks for its subtasks.
const SEARCH_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which the job owner polls a subtask.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

impl IngestBackfill<'_> {
    /// Backfills a range, distributing it if it is large. Also returns the number of parts.
    pub(super) async fn fill_distributed(
        &self,
        job: JobId,
        range: &KeyRange,
    ) -> Result<(BackfillResult, usize)> {
        let catalog = self.ctx.catalog.as_deref().ok_or_else(|| Error::internal("DDL job has no catalog"))?;
        let (local, subtasks) = self.divide(range, catalog).await?;
        if subtasks.is_empty() {
            return Ok((self.fill_range(local).await?, 1));
        }
        edit(job, &self.ctx.client, |stored| stored.clone_from(&subtasks)).await?;
        let run = async {
            let mut total = self.fill_range(local).await?;
            for (server, subtask) in &subtasks {
                let result = self.await_subtask(job, *server, subtask, catalog).await?;
                total.rows += result.rows;
                total.entries += result.entries;
            }
            Ok((total, 1 + subtasks.len()))
        };
        let outcome = run.await;
        // Remove the subtasks even after a failure, so that the other servers stop too.
        edit(job, &self.ctx.client, |stored| {
            stored.retain(|server, subtask| subtasks.get(server) != Some(subtask))
        })
        .await?;
        outcome
    }

    /// Splits a range into this server's part and subtasks for the other servers.
    async fn divide(&self, range: &KeyRange, catalog: &Catalog) -> Result<(KeyRange, Subtasks)> {
        let regions = self.ctx.client.regions(range).await?;
        let mut local = range.clone();
        let mut subtasks = Subtasks::new();
        if regions.len() < 2 * REGIONS_MIN || self.progress.limiter().limit().is_some() {
            return Ok((local, subtasks));
        }
        let mut other_servers = catalog.membership().responsive_servers().await?;
        other_servers.retain(|server| *server != catalog.membership().server_id());
        let parts = (other_servers.len() + 1).min(regions.len() / REGIONS_MIN);
        for (part, server) in (1..parts).rev().zip(other_servers) {
            let end =
                std::mem::replace(&mut local.end, regions[part * regions.len() / parts].1.start.clone());
            let indexes = self.indexes.iter().map(|index| index.id).collect();
            let rows = (local.end.to_vec(), end.to_vec());
            subtasks.insert(
                server,
                Subtask { table: self.table.id, indexes, rows, snapshot_ts: self.ts.0, result: None },
            );
        }
        Ok((local, subtasks))
    }

    /// Waits for the result of a subtask, running it locally if its server fails.
    async fn await_subtask(
        &self,
        job: JobId,
        server: u64,
        subtask: &Subtask,
        catalog: &Catalog,
    ) -> Result<BackfillResult> {
        loop {
            self.ctx.check_cancelled()?;
            let stored =
                meta::subtasks(&self.ctx.client.snapshot(Timestamp::MAX), job).await?.remove(&server);
            match stored
                .filter(|record| (&record.rows, record.snapshot_ts) == (&subtask.rows, subtask.snapshot_ts))
            {
                Some(Subtask { result: Some(filled), .. }) => {
                    self.progress.add_rows_throttled(filled.rows).await;
                    return Ok(filled);
                }
                Some(_) if catalog.membership().responsive_servers().await?.contains(&server) => {
                    tokio::time::sleep(POLL_INTERVAL).await
                }
                _ => return self.fill_range(subtask_range(subtask)).await,
            }
        }
    }
}

fn subtask_range(subtask: &Subtask) -> KeyRange {
    KeyRange::new(subtask.rows.0.clone(), subtask.rows.1.clone())
}

/// Atomically updates the stored subtasks of a job.
async fn edit(job: JobId, client: &Client, edit: impl Fn(&mut Subtasks)) -> Result<()> {
    loop {
        let txn = client.begin(TxnOptions::default()).await?;
        let mut subtasks = meta::subtasks(&client.snapshot(txn.start_ts().await?), job).await?;
        edit(&mut subtasks);
        Meta::new(&txn).await?.put_subtasks(job, &subtasks)?;
        match txn.commit().await.map_err(Error::from) {
            Err(Error::WriteConflict { .. }) => {}
            result => return result.map(drop),
        }
    }
}

/// The subtasks that other servers' jobs have given to this server.
pub struct BackfillSubtasks(pub JobHost);

impl JobKind for BackfillSubtasks {
    fn name(&self) -> &'static str {
        "backfill-subtasks"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(SEARCH_INTERVAL))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        Box::pin(async move {
            let catalog = &self.0.catalog;
            let server = catalog.membership().server_id();
            let mut pending = Vec::new();
            for (_, change) in tables_with_jobs(catalog) {
                if change.server == server {
                    continue;
                }
                let job = JobId(change.job as i64);
                let mut subtasks = meta::subtasks(&catalog.client().snapshot(Timestamp::MAX), job).await?;
                if let Some(subtask) = subtasks.remove(&server).filter(|subtask| subtask.result.is_none()) {
                    let revision = revision(&subtask);
                    let host = self.0.clone();
                    let resume = move |attempt| run_subtask(job, subtask, host, attempt);
                    let key = JobKey::Backfill(job);
                    pending.push(PendingJob::new(key, Placement::Local, resume).with_revision(revision));
                }
            }
            Ok(pending)
        })
    }
}

/// Returns a number that tells a subtask from the other subtasks of its job.
fn revision(subtask: &Subtask) -> u64 {
    let mut hasher = DefaultHasher::new();
    (subtask.table, &subtask.indexes, &subtask.rows, subtask.snapshot_ts).hash(&mut hasher);
    hasher.finish()
}

/// Runs a subtask and reports its result. A failed subtask is handed back, so the job owner hits the error
/// itself if the data caused it.
async fn run_subtask(job: JobId, subtask: Subtask, host: JobHost, attempt: Attempt) -> Result<()> {
    let progress = ProgressTracker::default();
    let mut filling = Box::pin(catch_panic("backfill subtask", fill(job, &subtask, &progress, &host)));
    let filled = tokio::select! {
        filled = &mut filling => filled,
        () = attempt.stopped() => {
            progress.stop(StopReason::OwnershipLost);
            filling.await
        }
    };
    match &filled {
        Ok(filled) => tracing::info!(job = job.0, rows = filled.rows, "backfill subtask finished"),
        Err(error) => tracing::info!(
            job = job.0,
            code = error.code(),
            "backfill subtask failed; returning it to the job owner"
        ),
    }
    let server_id = host.catalog.membership().server_id();
    let filled = filled.ok();
    let report = |subtasks: &mut Subtasks| {
        if subtasks.get(&server_id) == Some(&subtask) {
            subtasks.remove(&server_id);
            subtasks.extend(filled.map(|_| (server_id, Subtask { result: filled, ..subtask.clone() })));
        }
    };
    edit(job, host.catalog.client(), report).await
}

async fn fill(
    job: JobId,
    subtask: &Subtask,
    progress: &ProgressTracker,
    host: &JobHost,
) -> Result<BackfillResult> {
    host.catalog.refresh().await?;
    let job = meta::job(&host.catalog.client().snapshot(Timestamp::MAX), job).await?;
    let work = job.and_then(|job| job.work).ok_or(Error::SchemaChanged)?;
    let ctx = host.context(&work.settings, progress);
    let (_, current) = ctx.schema.table_by_id(work.old.id).ok_or(Error::SchemaChanged)?;
    // The target of a rebuild is not in the schema yet.
    let table = if work.rebuild { &work.target } else { current }
        .physical_tables()
        .find(|table| table.id == subtask.table);
    let table = Arc::new(table.ok_or(Error::SchemaChanged)?.clone());
    let indexes = indexes_by_id(&table, &subtask.indexes);
    if indexes.len() < subtask.indexes.len() {
        return Err(Error::SchemaChanged);
    }
    IngestBackfill::begin(&table, &indexes, Timestamp(subtask.snapshot_ts), progress, &ctx)
        .fill_range(subtask_range(subtask))
        .await
}
