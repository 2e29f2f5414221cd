//! Schema changes as a kind of [job](rutile_cluster::jobs): lists the unfinished changes, and resumes a
//! change from its record.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_catalog::{Catalog, meta};
use rutile_cluster::jobs::{Claimant, Fence, JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_cluster::registry;
use rutile_error::{Error, Result};
use rutile_proto::ids::Timestamp;
use rutile_schema::model::job::{ControlRequest, DdlJob, JobId, JobProgress, JobStage, JobState};
use rutile_schema::model::{CatalogChange, TableChange, TableId, TableInfo};

use super::run::Runner;
use super::step;
use crate::job_context::progress::{ProgressTracker, StopReason};
use crate::job_context::{JobHost, tables_with_jobs};

/// Interval between checks for jobs without an owner.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The schema changes that have a job record.
pub struct SchemaChanges(pub JobHost);

impl JobKind for SchemaChanges {
    fn name(&self) -> &'static str {
        "schema-changes"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(POLL_INTERVAL))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        let mut jobs = Vec::new();
        for (table, change) in tables_with_jobs(&self.0.catalog) {
            let host = self.0.clone();
            let key = JobKey::Ddl(JobId(change.job as i64));
            jobs.push(PendingJob::new(key, Placement::Owned { owner: change.server }, move |attempt| {
                resume(table, change, host, attempt.claimant())
            }));
        }
        Box::pin(std::future::ready(Ok(jobs)))
    }
}

/// The takeover of a schema change or a clone.
pub struct Takeover {
    claimant: Claimant,
    /// The progress of the previous owner, which may still save more until the takeover has committed.
    pub saved: Option<JobProgress>,
    /// Whether the previous owner has been stopped in order, rather than having failed.
    is_orderly: bool,
}

impl Takeover {
    /// Reads what the previous owner of a job has left.
    ///
    /// # Errors
    ///
    /// Fails if the records cannot be read.
    pub async fn prepare(id: JobId, claimant: Claimant, catalog: &Catalog) -> Result<Takeover> {
        let newest = catalog.client().snapshot(Timestamp::MAX);
        let saved = meta::progress(&newest, id).await?;
        let is_orderly = match claimant.previous_owner {
            Some(owner) => registry::has_stopped_in_order(&newest, owner).await?,
            None => true,
        };
        Ok(Takeover { claimant, saved, is_orderly })
    }

    /// Returns the record with this server as its owner, and with the failure of the previous owner counted.
    ///
    /// # Errors
    ///
    /// Fails if another server has taken the job over first.
    pub fn claim(&self, mut job: DdlJob) -> Result<DdlJob> {
        Fence::claim(&mut job, self.claimant)?;
        if self.is_orderly || job.state != JobState::Running {
            return Ok(job);
        }
        let rows_in = |stage: JobStage| {
            self.saved.as_ref().filter(|saved| saved.stage == stage).map_or(0, |saved| saved.rows_finished)
        };
        if let Some(work) = job.work.as_mut().map(Arc::make_mut) {
            // An online rebuild resumes by copying.
            let is_catching_up = work.online && work.stage == JobStage::Frozen;
            let stage = if is_catching_up { JobStage::Copying } else { work.stage };
            work.interruptions = work.interruptions.and_one_at((stage, rows_in(work.stage)));
        }
        if let Some(work) = job.cloning.as_mut().map(Arc::make_mut) {
            work.interruptions =
                work.interruptions.and_one_at((JobStage::Copying, rows_in(JobStage::Copying)));
        }
        Ok(job)
    }
}

/// Takes a job over, and runs it. An owner that is merely slow finds out at its next step that it has lost
/// the job.
async fn resume(table: TableId, change: TableChange, host: JobHost, claimant: Claimant) -> Result<()> {
    let id = JobId(change.job as i64);
    let catalog = &host.catalog;
    let takeover = Takeover::prepare(id, claimant, catalog).await?;
    let mut adopted = None;
    let changed = catalog.change_with_job(Some(id), |schema, _, record, _| {
        let (database, current) = schema.table_by_id(table).ok_or(Error::SchemaChanged)?;
        let current_change =
            current.change.filter(|marker| marker.is_same_change(change)).ok_or(Error::SchemaChanged)?;
        adopted = record.map(|record| takeover.claim(record)).transpose()?;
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
    // The record holds the outcome, including the error of a job that has been rolled back.
    drop(Runner::resumed(job, progress, host.clone()).run_to_end().await);
    Ok(())
}
