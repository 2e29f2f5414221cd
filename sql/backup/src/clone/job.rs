//! Runs the job of a clone on its owner, and resumes the clones whose owner has died.
//!
//! Every catalog change of the job checks that its record is unfinished and names this server. The job
//! therefore ends once: it either publishes the copy, or is rolled back, after which its data is destroyed.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_catalog::meta::replica::ReplicaAccess;
use rutile_catalog::service::leased_locks::LeasedLocks;
use rutile_catalog::service::{IdAllocator, now_ms};
use rutile_catalog::{auto_id, meta};
use rutile_client::{KvPair, Snapshot};
use rutile_cluster::auto_increment::sequence::{self, Sequence};
use rutile_cluster::jobs::{
    Claimant, Fence, JobGuard, JobKey, JobKind, PendingJob, Placement, RETRY_DELAY, Servers,
};
use rutile_cluster::metadata_lock::{LockOwner, LockSet};
use rutile_ddl::job::failover::Takeover;
use rutile_ddl::job::{INTERRUPTIONS_MAX, JobOutcome, control, is_transient, report};
use rutile_ddl::job_context::JobHost;
use rutile_ddl::job_context::ownership::JobOwnership;
use rutile_ddl::job_context::progress::{ProgressTracker, StopReason};
use rutile_ddl::{copy, locks, logging};
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_schema::model::job::{
    Checkpoint, CloneWork, DdlJob, JobError, JobId, JobProgress, JobStage, JobState,
};
use rutile_schema::model::{CatalogChange, InfoSchema, SchemaState, TableDelta, TableId, TableInfo};
use rutile_schema::table::row;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::copy::DataCopier;
use super::{CloneName, ClonePlan, clone_error};

/// Interval between checks for clones without an owner.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of warnings in the record of a job.
const RECORDED_WARNINGS_MAX: usize = 100;

/// Runs the job of a clone on its owner.
pub(super) struct CloneRunner {
    host: JobHost,
    job: DdlJob,
    work: Arc<CloneWork>,
    /// The session that has submitted the job, if it is on this server, because it holds some of the job's
    /// locks.
    lock_owner: Arc<LockOwner>,
    ownership: JobOwnership,
    progress: Arc<ProgressTracker>,
    /// Whether the job was taken over, so that no client may be waiting for it.
    is_adopted: bool,
}

impl CloneRunner {
    /// Creates the runner of a job, with the progress that an earlier owner has saved.
    pub fn new(
        job: DdlJob,
        saved: Option<JobProgress>,
        host: JobHost,
        lock_owner: Arc<LockOwner>,
    ) -> Result<CloneRunner> {
        let work = job.cloning.clone().ok_or(Error::SchemaChanged)?;
        let saved = saved.unwrap_or_else(|| JobProgress {
            stage: JobStage::Copying,
            rows_done: 0,
            rows_finished: 0,
            rows_estimated: 0,
            rows_per_s: 0.0,
            finished: Vec::new(),
            // The reporting task keeps the safe point at this timestamp.
            checkpoint: Some(Checkpoint { snapshot_ts: work.read_ts, ..Checkpoint::default() }),
        });
        let ownership = JobOwnership::new(&job, host.catalog.client());
        let progress = Arc::new(ProgressTracker::resumed(&saved));
        Ok(CloneRunner { host, job, work, lock_owner, ownership, progress, is_adopted: false })
    }

    /// Spawns the runner as a task, for the statement that has submitted the job.
    pub fn start(self, guard: JobGuard) -> (Arc<ProgressTracker>, JoinHandle<Result<JobOutcome>>) {
        let progress = Arc::clone(&self.progress);
        let running = tokio::spawn(async move {
            let _guard = guard;
            self.run_to_end().await
        });
        (progress, running)
    }

    /// Runs the job until it ends or has another owner.
    fn run_to_end(&self) -> BoxFuture<'_, Result<JobOutcome>> {
        Box::pin(report::alongside(&self.job, &self.host, &self.progress, self.run()))
    }

    fn is_lost(&self) -> bool {
        self.progress.stop_reason() == Some(StopReason::OwnershipLost)
    }

    fn target(&self) -> CloneName<'_> {
        let table = self.work.table.is_some().then_some(self.job.table.as_str());
        CloneName { database: &self.job.database, table }
    }

    /// Repeats attempts until the copy is published, the job is rolled back, or it has another owner.
    async fn run(&self) -> Result<JobOutcome> {
        let mut is_first = !self.is_adopted;
        loop {
            let attempt: BoxFuture<'_, Result<JobOutcome>> = Box::pin(self.attempt(is_first));
            let error = match catch_panic("clone", attempt).await {
                Ok(outcome) => return Ok(outcome),
                Err(error) => error,
            };
            is_first = false;
            let (state, error) = match self.progress.stop_reason() {
                Some(StopReason::OwnershipLost) => return Err(error),
                Some(StopReason::Cancelled) => (JobState::Cancelled, Error::CancelledDdlJob),
                Some(StopReason::Killed) => (JobState::Cancelled, Error::QueryInterrupted),
                Some(StopReason::Paused) => {
                    self.set_state(JobState::Paused, None).await;
                    self.progress.wait_until(|reason| reason != Some(StopReason::Paused)).await;
                    self.set_state(JobState::Running, None).await;
                    continue;
                }
                None if is_transient(&error) || matches!(error, Error::SchemaChanged | Error::Deadlock) => {
                    tracing::info!(job = self.job.id.0, %error, "a clone was interrupted; will retry");
                    let _stage = self.progress.stage().enter(format!("will retry: {error}"));
                    sleep(RETRY_DELAY).await;
                    continue;
                }
                None => (JobState::RolledBack, error),
            };
            if self.set_state(state, Some(&error)).await {
                self.destroy_data().await;
            }
            return Err(error);
        }
    }

    async fn attempt(&self, is_first: bool) -> Result<JobOutcome> {
        let ctx = self.host.context(&self.work.settings, &self.progress);
        let leased = Arc::new(LeasedLocks::default());
        leased.set_replica_access(ReplicaAccess::Admitted);
        let catalog = &self.host.catalog;
        let set = self.lock_owner.new_set();
        let prepare = async {
            let (mut plan, rows) = self.copy(is_first, &ctx).await?;
            let fence = leased.fence_statement(catalog);
            let CloneName { database, table } = self.target();
            let batches = |schema: &InfoSchema| locks::for_copy(database, table, schema);
            locks::acquire(&set, catalog, || ctx.lock_wait(), batches).await?;
            self.check_parents(&mut plan, &set, &ctx).await?;
            // Data that was collected or purged would have read as missing rows.
            self.hold_safe_point().await?;
            plan.check_intact(catalog).await?;
            self.apply_control_request().await?;
            Ok::<_, Error>((plan, rows, fence))
        };
        let (plan, rows, _fence) = tokio::select! {
            biased;
            () = self.progress.wait_until(|reason| reason.is_some()) => return Err(Error::QueryInterrupted),
            prepared = Box::pin(prepare) => prepared?,
        };
        let affected_rows: u64 = rows.values().sum();
        // A request to stop must not interrupt the commit, whose outcome would be unknown.
        leased.fence(catalog, self.publish(&plan, affected_rows, &ctx)).await?;
        drop(set);
        self.copy_statistics(&plan, &rows).await;
        Ok(JobOutcome { affected_rows, warnings: ctx.eval.warnings.list() })
    }

    /// Copies the data. Returns the final definitions, and the number of rows of each new table.
    async fn copy(
        &self,
        is_first: bool,
        ctx: &StatementContext,
    ) -> Result<(ClonePlan, HashMap<TableId, u64>)> {
        let catalog = &self.host.catalog;
        let client = &ctx.client;
        let work = &self.work;
        // An earlier attempt may have published the copy without learning of it.
        let record = meta::job(&client.snapshot(client.timestamp().await?), self.job.id).await?;
        self.check_owned(record.as_ref())?;
        if work.interruptions.count >= INTERRUPTIONS_MAX {
            return Err(Error::DdlJobInterrupted { times: work.interruptions.count });
        }
        self.hold_safe_point().await?;
        self.apply_control_request().await?;
        let source = client.snapshot(Timestamp(work.read_ts));
        let name = CloneName { database: &work.database, table: work.table.as_deref() };
        let mut plan = ClonePlan::new(&catalog.schema_at(&source).await?, name, self.target())?;
        if plan.0.renumber(work.ids.start) != work.ids.end {
            return Err(Error::internal("the tables of a clone differ from those that it began with"));
        }
        plan.check_intact(catalog).await?;
        self.progress.rewind();
        let estimated = plan.tables().map(|(old, _)| self.estimated_rows(old)).sum();
        self.progress.enter(JobStage::Copying, estimated);
        let counters = self.copy_counters(&mut plan, &source).await?;
        let copier = DataCopier {
            source: source.in_background(),
            commit_ts: Timestamp(work.commit_ts),
            ownership: &self.ownership,
            progress: &self.progress,
            ctx,
        };
        let mut rows = copier.run(&plan.0, is_first, counters).await?;
        for table in &mut plan.0.tables {
            if !is_first && table.new.view.is_none() {
                // The rows that earlier attempts have ingested were not counted.
                let counted = rows.entry(table.new.id).or_default();
                *counted = self.estimated_rows(&table.old).max(*counted);
            }
            table.new.create_time_ms = now_ms();
        }
        Ok((plan, rows))
    }

    /// Removes the foreign keys to other tables that no longer hold, and warns of the remaining keys. `set`
    /// gets their parents' locks.
    async fn check_parents(&self, plan: &mut ClonePlan, set: &LockSet, ctx: &StatementContext) -> Result<()> {
        let catalog = &self.host.catalog;
        let CloneName { database, table: name } = self.target();
        let case = catalog.name_case();
        let mut tables = Vec::new();
        for table in &mut plan.0.tables {
            let keys = copy::outer_keys(&table.new, (database, name), case);
            tables.push((&mut table.new, keys));
        }
        let removed = copy::remove_broken_keys(tables, set, ctx, catalog).await?;
        plan.0.warnings.extend(removed);
        for table in &plan.0.tables {
            for key in copy::outer_keys(&table.new, (database, name), case) {
                plan.0.warnings.push(Error::CopyReachesOutside {
                    // The key gets its final name only when the table is published.
                    kind: "A FOREIGN KEY of",
                    name: format!("{database}.{}", table.new.name),
                    uses: format!("{}.{}", key.parent_database, key.parent),
                });
            }
        }
        Ok(())
    }

    fn estimated_rows(&self, table: &TableInfo) -> u64 {
        self.host.statistics.counts(table.id).map_or(0, |counts| counts.rows.max(0) as u64)
    }

    /// Makes the new tables continue the AUTO_INCREMENT values and row IDs of the old tables, and returns the
    /// necessary writes. A counter that is still in use gives its exact value, and any other counter gives
    /// its stored bound.
    async fn copy_counters(&self, plan: &mut ClonePlan, source: &Snapshot) -> Result<Vec<KvPair>> {
        let catalog = &self.host.catalog;
        let mut keys = Vec::new();
        let current = catalog.snapshot();
        for table in &mut plan.0.tables {
            let old = &*table.old;
            let mut sequences = vec![Sequence::RowId];
            if let Some((_, column)) = old.auto_column() {
                let is_in_use = current
                    .table_by_id(old.id)
                    .is_some_and(|(_, now)| now.auto_increment_epoch == old.auto_increment_epoch);
                let next = if is_in_use && !self.work.is_past {
                    auto_id::next_unused(catalog, old).await.ok()
                } else {
                    None
                };
                match next {
                    Some(1) => {}
                    Some(next) => table.new.auto_increment = next.min(auto_id::counter_max(column)),
                    None => sequences.push(Sequence::increment(old)),
                }
            }
            for kind in sequences {
                let [from, to] = [old.id, table.new.id].map(|id| Bytes::from(sequence::key(id, kind)));
                keys.push((from, to));
            }
        }
        let sources: Vec<Bytes> = keys.iter().map(|(from, _)| from.clone()).collect();
        let bounds = source.batch_get(sources).await?;
        Ok(keys
            .into_iter()
            .filter_map(|(from, key)| Some(KvPair { key, value: bounds.get(&from)?.clone() }))
            .collect())
    }

    /// Creates all objects and ends the job, in one catalog change.
    async fn publish(&self, plan: &ClonePlan, rows: u64, ctx: &StatementContext) -> Result<()> {
        let target = self.target();
        let mut warnings = Vec::new();
        self.change(|schema, ids| {
            target.check_available(schema)?;
            let mut changes = plan.0.changes(schema, ids, &mut warnings)?;
            if self.work.log_bin && schema.binlog_enabled() {
                warnings.extend(copy::remove_invalid_views(&mut changes, schema, ctx));
                changes = logging::with_server_definitions(changes, schema);
            }
            let mut job = DdlJob {
                state: JobState::Done,
                schema_state: SchemaState::Public,
                rows_done: rows,
                ended_ms: Some(now_ms()),
                ..self.job.clone()
            };
            if self.is_adopted {
                let all = plan.0.warnings.iter().chain(&warnings);
                let texts: Vec<String> = all.take(RECORDED_WARNINGS_MAX).map(Error::to_string).collect();
                let note = Error::CloneHasWarnings { warnings: texts.join("; ") };
                job.error = (!texts.is_empty()).then(|| JobError::from_error(&note));
            }
            changes.push(CatalogChange::PutJob(Arc::new(job)));
            Ok(changes)
        })
        .await?;
        for warning in plan.0.warnings.iter().chain(&warnings) {
            ctx.eval.warn(warning);
        }
        Ok(())
    }

    /// Gives the new tables their row counts and the last analyses of the old tables. Any other table is
    /// analyzed as usual.
    async fn copy_statistics(&self, plan: &ClonePlan, rows: &HashMap<TableId, u64>) {
        let statistics = &self.host.statistics;
        let client = self.host.catalog.client();
        for table in &plan.0.tables {
            let Some(&rows) = rows.get(&table.new.id) else { continue };
            let is_analyzed = !self.work.is_past
                && statistics.copy_analysis(client, table.old.id, table.new.id).await.unwrap_or(false);
            let modified = if is_analyzed {
                statistics.counts(table.old.id).map_or(0, |counts| counts.modified)
            } else {
                rows
            };
            statistics.record_changes(&[TableDelta { table: table.new.id, rows: rows as i64, modified }]);
        }
    }

    async fn hold_safe_point(&self) -> Result<()> {
        if self.ownership.hold_safe_point(Timestamp(self.work.read_ts)).await? {
            Ok(())
        } else {
            Err(clone_error("the state that it copies has been garbage collected; run it again"))
        }
    }

    /// Acts on a request that the reporting task has not polled yet.
    async fn apply_control_request(&self) -> Result<()> {
        report::apply_control_requests(&self.job, &self.host, &self.progress).await?;
        match self.progress.stop_reason() {
            Some(_) => Err(Error::QueryInterrupted),
            None => Ok(()),
        }
    }

    /// Stops the runner if the job has ended or has another owner. Its client then learns the outcome from
    /// the record.
    fn check_owned(&self, record: Option<&DdlJob>) -> Result<()> {
        if record.is_some_and(|record| Fence::of(&self.job).admits(record) && !record.state.is_finished()) {
            return Ok(());
        }
        self.progress.stop(StopReason::OwnershipLost);
        Err(Error::SchemaChanged)
    }

    /// Commits a catalog change, provided that this server owns the unfinished job.
    async fn change(
        &self,
        mut decide: impl FnMut(&InfoSchema, &mut IdAllocator) -> Result<Vec<CatalogChange>> + Send,
    ) -> Result<()> {
        let changed = self.host.catalog.change_with_job(Some(self.job.id), |schema, ids, record, request| {
            self.check_owned(record.as_ref())?;
            let changes = decide(schema, ids)?;
            control::check_changes(request, &changes, &self.progress)?;
            Ok(changes)
        });
        changed.await.map(drop)
    }

    /// Records a state, retrying until that succeeds. Returns `false` if the job was lost instead.
    async fn set_state(&self, state: JobState, error: Option<&Error>) -> bool {
        let mut job = DdlJob { state, error: error.map(JobError::from_error), ..self.job.clone() };
        if state.is_finished() {
            job.schema_state = SchemaState::Absent;
            job.ended_ms = Some(now_ms());
        }
        let job = Arc::new(job);
        while !self.is_lost() {
            match self.change(|_, _| Ok(vec![CatalogChange::PutJob(Arc::clone(&job))])).await {
                Ok(()) => return true,
                Err(error) => tracing::info!(job = job.id.0, %error, "failed to record the state of a clone"),
            }
            sleep(RETRY_DELAY).await;
        }
        false
    }

    /// Frees the space of a job that has been rolled back. Garbage collection removes whatever this misses.
    async fn destroy_data(&self) {
        let [start, end] =
            [self.work.ids.start, self.work.ids.end].map(|id| row::table_range(TableId(id)).start);
        let range = KeyRange::new(start, end);
        if !range.is_empty()
            && let Err(error) = self.host.catalog.client().unsafe_destroy_range(&range).await
        {
            tracing::info!(job = self.job.id.0, %error, "garbage collection will remove the data of a clone");
        }
    }
}

/// Clones as a kind of [job](rutile_cluster::jobs).
pub struct Clones {
    host: JobHost,
    /// A schema version without unfinished clones. Submitting a clone changes the version.
    idle_version: AtomicI64,
}

impl Clones {
    pub fn new(host: JobHost) -> Clones {
        Clones { host, idle_version: AtomicI64::new(-1) }
    }

    /// Takes a clone over, and runs it.
    async fn resume(self: Arc<Self>, id: JobId, claimant: Claimant) -> Result<()> {
        let catalog = &self.host.catalog;
        let takeover = Takeover::prepare(id, claimant, catalog).await?;
        let mut adopted = None;
        let claimed = catalog.change_with_job(Some(id), |_, _, record, _| {
            // The clone may have ended, or another server may have taken it over first.
            let unfinished = record.filter(|record| !record.state.is_finished());
            let claimed = unfinished.and_then(|record| takeover.claim(record).ok());
            adopted = claimed.map(|job| DdlJob { state: JobState::Running, ..job });
            Ok(adopted.iter().map(|job| CatalogChange::PutJob(Arc::new(job.clone()))).collect())
        });
        claimed.await?;
        let Some(job) = adopted else { return Ok(()) };
        tracing::info!(job = job.id.0, kind = job.kind, database = job.database, "resuming a clone");
        // The work whose progress the previous owner has saved since then is only repeated.
        let runner =
            CloneRunner::new(job, takeover.saved, self.host.clone(), catalog.metadata_locks().new_owner(0))?;
        // The record holds the outcome, including the error of a clone that has been rolled back.
        drop(CloneRunner { is_adopted: true, ..runner }.run_to_end().await);
        Ok(())
    }
}

impl JobKind for Clones {
    fn name(&self) -> &'static str {
        "clones"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(sleep(POLL_INTERVAL))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        Box::pin(async move {
            let catalog = &self.host.catalog;
            let version = catalog.version();
            if version == self.idle_version.load(Ordering::Relaxed) {
                return Ok(Vec::new());
            }
            let jobs = meta::unfinished_clones(&catalog.client().snapshot(Timestamp::MAX)).await?;
            if jobs.is_empty() {
                self.idle_version.store(version, Ordering::Relaxed);
            }
            let pending = jobs.into_iter().map(|DdlJob { id, server, .. }| {
                let clones = Arc::clone(&self);
                PendingJob::new(JobKey::Ddl(id), Placement::Owned { owner: server }, move |attempt| {
                    clones.resume(id, attempt.claimant())
                })
            });
            Ok(pending.collect())
        })
    }
}
