//! The DDL job runner: drives a job from its current stage to completion, or rolls it back.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_base::stage::ExecutionStage;
use rutile_catalog::meta;
use rutile_catalog::meta::replica::ReplicaAccess;
use rutile_catalog::service::IdAllocator;
use rutile_catalog::service::leased_locks::LeasedLocks;
use rutile_catalog::service::older_users::WaitListing;
use rutile_client::TxnOptions;
use rutile_cluster::jobs::{Fence, JobGuard, RETRY_DELAY};
use rutile_cluster::metadata_lock::{LockOwner, LockSet, LockWait, Precedence};
use rutile_cluster::schema_use::OlderUsers;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result, Warning};
use rutile_executor::context::StatementContext;
use rutile_proto::ids::Timestamp;
use rutile_schema::model::job::{
    ControlRequest, DdlAlgorithm, DdlJob, JobError, JobStage, JobState, JobWork,
};
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{CatalogChange, ForeignKeyInfo, InfoSchema, TableAccess};
use rutile_statistics::worker::carry_over;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::stages::{self, Switch, has_work};
use super::withdrawals::Withdrawals;
use super::{ONLINE_REBUILD_ROWS_MIN, control, locks_for_step, report, step, validate};
use crate::alter::{auto_increment, columns};
use crate::definition::foreign_key;
use crate::job_context::JobHost;
use crate::job_context::ownership::JobOwnership;
use crate::job_context::progress::{ProgressTracker, StopReason};
use crate::rebuild::online::OnlineRebuild;
use crate::rebuild::{Copier, online};
use crate::{backfill, locks, rebuild};

/// Number of server failures without progress after which a job is rolled back, or paused if it no longer can
/// be.
pub const INTERRUPTIONS_MAX: u32 = 5;
/// Metadata lock timeout once the job can no longer be rolled back.
const IRREVOCABLE_WAIT_TIMEOUT: Duration = Duration::from_secs(3600);

/// The result that a job reports to its client.
#[derive(Default)]
pub struct JobOutcome {
    pub affected_rows: u64,
    pub warnings: Vec<Warning>,
}

/// The result of comparing the stored job record with the runner's copy.
enum RecordState {
    /// The record matches.
    Unchanged,
    /// A step was committed, but its response was lost.
    Ahead,
    /// The job has ended, another server owns it, or this server is stopping.
    Lost,
}

/// Runs a job on its owner.
pub struct Runner {
    host: JobHost,
    job: DdlJob,
    /// The session that has submitted the job, if it is on this server, because it may hold LOCK TABLES.
    lock_owner: Arc<LockOwner>,
    progress: Arc<ProgressTracker>,
    outcome: JobOutcome,
    /// Whether the rebuild target may already contain rows.
    has_copied: bool,
    /// The online rebuild in progress.
    online_rebuild: Option<OnlineRebuild>,
    /// The number of rows in a rebuild's complete copy.
    copied_rows: Option<u64>,
    /// The value to which the AUTO_INCREMENT counter is lowered when the target is shown. It is not in the
    /// job record, so a job that is taken over leaves the counter higher, which does no harm.
    lowered_counter: Option<u64>,
    withdrawals: Withdrawals,
}

impl Runner {
    /// Creates the runner of a job that has just started on this server.
    pub fn new(
        job: DdlJob,
        lowered_counter: Option<u64>,
        host: JobHost,
        lock_owner: Arc<LockOwner>,
    ) -> Runner {
        Runner {
            host,
            job,
            lock_owner,
            progress: Arc::default(),
            outcome: JobOutcome::default(),
            has_copied: false,
            online_rebuild: None,
            copied_rows: None,
            lowered_counter,
            withdrawals: Withdrawals::default(),
        }
    }

    /// Creates the runner of a job taken over from another server.
    pub fn resumed(job: DdlJob, progress: ProgressTracker, host: JobHost) -> Runner {
        if job.state == JobState::Paused {
            progress.stop(StopReason::Paused);
        }
        let lock_owner = host.catalog.metadata_locks().new_owner(0);
        Runner { progress: Arc::new(progress), has_copied: true, ..Runner::new(job, None, host, lock_owner) }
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
    ///
    /// # Errors
    ///
    /// Returns the error that has ended the job, or that has shown the loss of its ownership.
    pub fn run_to_end(mut self) -> BoxFuture<'static, Result<JobOutcome>> {
        Box::pin(async move {
            let job = self.job.clone();
            let host = self.host.clone();
            let progress = Arc::clone(&self.progress);
            report::alongside(&job, &host, &progress, catch_panic("schema change", Box::pin(self.run())))
                .await?;
            Ok(self.outcome)
        })
    }

    fn ownership(&self) -> JobOwnership {
        JobOwnership::new(&self.job, self.host.catalog.client())
    }

    /// Prepares to resume interrupted work, from the checkpoint if it is still valid.
    async fn resume(&mut self) -> Result<()> {
        if let Some(checkpoint) = self.progress.checkpoint()
            && !self.ownership().hold_safe_point(Timestamp(checkpoint.snapshot_ts)).await?
        {
            self.progress.restart();
        }
        self.progress.rewind();
        let work = self.work()?;
        if work.online && work.stage == JobStage::Frozen {
            // Unblock writers while the copy is being checked.
            self.step(JobStage::Copying).await?;
        }
        Ok(())
    }

    async fn run(&mut self) -> Result<()> {
        if self.job.state == JobState::RollingBack {
            self.roll_back(false).await;
            return Err(Error::QueryInterrupted);
        }
        let times = self.work()?.interruptions.count;
        if times >= INTERRUPTIONS_MAX {
            // The job itself may be what stops its servers.
            let error = Error::DdlJobInterrupted { times };
            let is_irrevocable = stages::is_irrevocable(&*self.work()?);
            tracing::error!(job = self.job.id.0, table = self.job.table, is_irrevocable, %error, "giving up a DDL job");
            self.job.error = Some(JobError::from_error(&error));
            if !is_irrevocable {
                self.roll_back(false).await;
                return Err(error);
            }
            if self.job.state == JobState::Running {
                self.request_pause().await?;
            }
            self.pause().await?;
            if self.job.state == JobState::Running {
                // An administrator has resumed it.
                self.job.error = None;
                self.edit(|work| work.interruptions.count = 0);
                self.record(JobState::Running).await?;
            }
        }
        let mut is_resumed = self.has_copied;
        loop {
            let attempt = async {
                if is_resumed {
                    self.resume().await?;
                    is_resumed = false;
                }
                self.run_stages().await
            };
            let Err(error) = catch_panic("schema change", attempt).await else { return Ok(()) };
            match self.read_record().await {
                RecordState::Lost => return Err(error),
                RecordState::Ahead => continue,
                RecordState::Unchanged => {}
            }
            if stages::is_irrevocable(&*self.work()?) {
                tracing::info!(job = self.job.id.0, %error, "retrying a DDL job that can no longer be rolled back");
                tokio::time::sleep(RETRY_DELAY).await;
                continue;
            }
            let reason = self.progress.stop_reason();
            let error = match (reason, error) {
                (Some(StopReason::Cancelled), _) => cancelled(),
                (Some(StopReason::Killed), _) => Error::QueryInterrupted,
                (Some(StopReason::OwnershipLost), error) => return Err(error),
                (None, error) if !is_transient(&error) => error,
                (Some(StopReason::Paused) | None, error) => {
                    self.suspend(&error).await;
                    is_resumed = true;
                    continue;
                }
            };
            self.job.error = Some(JobError::from_error(&error));
            self.roll_back(reason.is_some()).await;
            return Err(error);
        }
    }

    /// Suspends the job until it can continue: immediately, after a pause, or once the cluster is reachable.
    async fn suspend(&mut self, cause: &Error) {
        self.online_rebuild = None;
        if is_outage(cause) {
            tracing::info!(job = self.job.id.0, error = %cause, "DDL job is waiting for the cluster to become available");
            let _stage_guard = self.progress.stage().enter(format!("will retry: {cause}"));
            tokio::time::sleep(RETRY_DELAY).await;
        }
        if let Err(error) = self.pause().await {
            tracing::info!(job = self.job.id.0, %error, "failed to pause DDL job; will retry");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    fn work(&self) -> Result<Arc<JobWork>> {
        self.job.work.clone().ok_or(Error::SchemaChanged)
    }

    /// Runs the remaining stages.
    async fn run_stages(&mut self) -> Result<()> {
        self.withdrawals = Withdrawals::default();
        loop {
            let work = self.work()?;
            if self.can_unblock_writers(&work) {
                let mut listing = self.new_listing();
                let timeout = self.withdrawals.attempt_timeout(&work);
                match self.wait_for(false, timeout, self.progress.stage(), &mut listing).await {
                    Err(Error::LockWaitTimeout) => {
                        self.withdraw(listing).await?;
                        continue;
                    }
                    waited => waited?,
                }
            } else {
                tokio::select! {
                    biased;
                    waited = self.wait(self.new_listing()) => waited?,
                    Some(error) = self.find_orphan() => return Err(error),
                }
            }
            if has_work(&work, work.stage) {
                self.process_rows(&work).await?;
            }
            if self.leave_stage().await? == JobStage::Done {
                return Ok(());
            }
        }
    }

    /// Moves on from a stage whose rows have been processed, and returns the new stage. The new stage is
    /// `Copying` again if a rebuild has had to make way for a transaction.
    async fn leave_stage(&mut self) -> Result<JobStage> {
        let work = self.work()?;
        let to = stages::next(&work);
        while !Box::pin(self.try_step(to)).await? {
            self.withdraw(self.new_listing()).await?;
            if self.work()?.stage != work.stage {
                return Ok(JobStage::Copying);
            }
        }
        if to == JobStage::Done && work.target.id != work.old.id {
            let JobHost { catalog, statistics, .. } = &self.host;
            let mut counts = statistics.counts(work.old.id).unwrap_or_default();
            counts.rows = self.copied_rows.map_or(counts.rows, |rows| rows as i64);
            Box::pin(carry_over(catalog, statistics, &work.old, &work.target, counts)).await;
        }
        Ok(to)
    }

    /// Returns whether the job blocks writers, and could let them continue without having to copy many rows
    /// again.
    fn can_unblock_writers(&self, work: &JobWork) -> bool {
        let has_copied_few = self.copied_rows.is_none_or(|rows| rows < ONLINE_REBUILD_ROWS_MIN as u64);
        work.stage == JobStage::Frozen && (self.online_rebuild.is_some() || has_copied_few)
    }

    /// Gives up an attempt to get the table for itself, and waits until the transactions that use it now have
    /// ended. The job stays in `listing` until then.
    async fn withdraw(&mut self, listing: WaitListing) -> Result<()> {
        let work = self.work()?;
        let pause = self.withdrawals.attempt_timeout(&work);
        self.withdrawals.add_attempt(&work);
        if self.withdrawals.time_left(&work).is_zero() {
            return Err(Error::LockWaitTimeout);
        }
        // Even a repeated stage is a new version, which tells those transactions from later transactions.
        self.step(if self.can_unblock_writers(&work) { JobStage::Copying } else { work.stage }).await?;
        let started = Instant::now();
        self.wait(listing).await?;
        let for_transactions = started.elapsed();
        // The lock may be held without a transaction, by HANDLER for example. The next attempt notices a
        // request to stop.
        let stopped = self.progress.wait_until(|reason| reason.is_some());
        tokio::time::timeout(pause.saturating_sub(for_transactions), stopped).await.ok();
        self.withdrawals.add_pause(started.elapsed(), for_transactions);
        Ok(())
    }

    /// Takes a step under the metadata locks that it needs. Returns `false` if it has given up waiting for
    /// them, and must be tried again.
    async fn try_step(&mut self, to: JobStage) -> Result<bool> {
        let catalog = Arc::clone(&self.host.catalog);
        if locks_for_step(&self.job, to, &catalog.snapshot()).is_empty() {
            return self.step(to).await.map(|()| true);
        }
        let leased = Arc::new(LeasedLocks::default());
        leased.set_replica_access(ReplicaAccess::Admitted);
        let _fence = leased.fence_statement(&catalog);
        let set = self.lock_owner.new_set();
        let work = self.work()?;
        let time_left = self.withdrawals.time_left(&work);
        let attempt_timeout = self.withdrawals.attempt_timeout(&work);
        let switch = stages::switch(&work);
        let step_locks = |schema: &InfoSchema| locks_for_step(&self.job, to, schema);
        if matches!(switch, Switch::WhenIdle | Switch::NewIds) {
            // This waits for LOCK TABLES … READ without holding up other statements.
            let online = |schema: &InfoSchema| {
                vec![LockRequest::table(
                    schema.name_case(),
                    &self.job.database,
                    &work.old.name,
                    LockMode::OnlineChange,
                )]
            };
            self.lock(&set, online, time_left, Precedence::Normal).await?;
        }
        let mut validated_rows = 0;
        let locked = match switch {
            Switch::Online | Switch::Queued => {
                self.lock(&set, step_locks, time_left, Precedence::Normal).await
            }
            Switch::WhenIdle => self.lock(&set, step_locks, attempt_timeout, Precedence::Lowest).await,
            Switch::NewIds => {
                let attempt = async {
                    if to == JobStage::Done {
                        validated_rows = self.validate_copy(&work, &set, attempt_timeout).await?;
                    }
                    self.lock(&set, step_locks, attempt_timeout, Precedence::Normal).await
                };
                attempt.await
            }
        };
        match (locked, switch) {
            (Err(Error::LockWaitTimeout), Switch::WhenIdle | Switch::NewIds) => return Ok(false),
            (Err(Error::Deadlock), Switch::WhenIdle) => return Ok(false),
            (locked, _) => locked?,
        }
        // MySQL copies the table to validate a key, and counts each row once.
        self.outcome.affected_rows = self.outcome.affected_rows.max(validated_rows);
        let mut job = self.job.clone();
        if let Some(requested) = self.lowered_counter {
            let exclusive = |schema: &InfoSchema| {
                vec![LockRequest::table(
                    schema.name_case(),
                    &self.job.database,
                    &work.old.name,
                    LockMode::Exclusive,
                )]
            };
            self.lock(&set, exclusive, time_left, Precedence::Normal).await?;
            let ctx = self.host.context(&work.settings, &self.progress);
            let target = Arc::new(auto_increment::lowered(&work.target, requested, &ctx).await?);
            job.work = Some(Arc::new(JobWork { target, ..JobWork::clone(&work) }));
        }
        leased.fence(&catalog, self.step_with(job, to)).await.map(|()| true)
    }

    /// Adds the metadata locks that `requests` derives from the schema to `set`.
    async fn lock(
        &self,
        set: &LockSet,
        requests: impl Fn(&InfoSchema) -> Vec<LockRequest>,
        timeout: Duration,
        precedence: Precedence,
    ) -> Result<()> {
        let cancel = CancellationToken::new();
        let runs = Some(step::table_change(&self.job, TableAccess::All));
        let stage = self.progress.stage();
        let wait = || LockWait { timeout, cancel: &cancel, stage, uses: None, runs, precedence };
        let batches = |schema: &InfoSchema| vec![locks::Batch::new(requests(schema))];
        // A rollback continues although the request to cancel the job is still there.
        let moves_forward = matches!(self.job.state, JobState::Running | JobState::Paused);
        let stops = |reason: Option<StopReason>| {
            reason.is_some_and(|reason| moves_forward || reason == StopReason::OwnershipLost)
        };
        tokio::select! {
            biased;
            () = self.progress.wait_until(stops) => Err(Error::QueryInterrupted),
            locked = locks::acquire(set, &self.host.catalog, wait, batches) => locked,
        }
    }

    /// Checks a rebuild's copy against the foreign keys that it adds, and returns the number of checked rows.
    /// The keys are not enforced before the copy replaces the table, so their parents stay locked against
    /// writes in `set`.
    async fn validate_copy(&self, work: &JobWork, set: &LockSet, attempt_timeout: Duration) -> Result<u64> {
        let keys = stages::added_keys(work);
        if keys.is_empty() || !work.settings.foreign_key_checks {
            return Ok(0);
        }
        let parent_locks = |schema: &InfoSchema| {
            // The published definition has the parents' present names.
            let table = schema.table_by_id(work.old.id).map(|(_, table)| table);
            let added =
                table.iter().flat_map(|table| &table.foreign_keys).filter(|key| !key.state.is_public());
            let lock = |key: &ForeignKeyInfo| {
                LockRequest::table(
                    schema.name_case(),
                    &key.parent_database,
                    &key.parent,
                    LockMode::SharedNoWrite,
                )
            };
            Vec::from_iter(added.map(lock).collect::<BTreeSet<_>>())
        };
        self.lock(set, parent_locks, attempt_timeout, Precedence::Normal).await?;
        let schema = step::with_copy(&self.job, &self.host.catalog.snapshot())?;
        let ctx = self.host.context(&work.settings, &self.progress);
        validate::validate_foreign_keys(work.target.id, &schema, &ProgressTracker::default(), &ctx).await
    }

    /// Returns the error for a row that violates an added foreign key, as soon as the older writers have
    /// ended. The job then fails without waiting for the older readers too, as in MySQL.
    async fn find_orphan(&self) -> Option<Error> {
        let work = self.work().ok().filter(|work| stages::can_validate_early(work))?;
        let scratch = ProgressTracker::default();
        self.wait_for(true, self.withdrawals.time_left(&work), scratch.stage(), &mut self.new_listing())
            .await
            .ok()?;
        let schema = self.host.catalog.snapshot();
        let ctx = self.host.context(&work.settings, &scratch);
        let validated = validate::validate_foreign_keys(work.old.id, &schema, &scratch, &ctx).await;
        validated.err().filter(|error| matches!(error, Error::NoReferencedRow { .. }))
    }

    fn new_listing(&self) -> WaitListing {
        WaitListing::new(self.lock_owner.connection())
    }

    /// Waits until no session uses a definition from before the current stage.
    async fn wait(&self, mut listing: WaitListing) -> Result<()> {
        let work = self.work()?;
        let timeout = if stages::is_irrevocable(&work) {
            IRREVOCABLE_WAIT_TIMEOUT
        } else {
            self.withdrawals.time_left(&work)
        };
        self.wait_for(false, timeout, self.progress.stage(), &mut listing).await
    }

    async fn wait_for(
        &self,
        only_writers: bool,
        timeout: Duration,
        stage: &ExecutionStage,
        listing: &mut WaitListing,
    ) -> Result<()> {
        let work = self.work()?;
        let table = step::table_id(&work);
        let mut tables = vec![table];
        // A rollback need not wait for them: an outdated transaction merely enforces a key for longer.
        if stages::involves_parents(work.stage) && self.job.state != JobState::RollingBack {
            tables.extend(foreign_key::parents(
                &stages::added_keys(&work),
                table,
                &self.host.catalog.snapshot(),
            ));
        }
        let is_irrevocable = stages::is_irrevocable(&work);
        // A request that arrived after the point of no return is ignored.
        let stops = |reason: Option<StopReason>| {
            reason.is_some_and(|reason| reason == StopReason::OwnershipLost || !is_irrevocable)
        };
        let users = OlderUsers { tables: &tables, version: work.since, only_writers };
        tokio::select! {
            biased;
            () = self.progress.wait_until(stops) => Err(Error::QueryInterrupted),
            waited = self.host.catalog.wait_for(users, timeout, stage, Some(listing)) => waited,
        }
    }

    /// Processes the existing rows for the current stage: backfill, rebuild or validation.
    async fn process_rows(&mut self, work: &JobWork) -> Result<()> {
        let catalog = Arc::clone(&self.host.catalog);
        let rows = self.host.statistics.counts(work.old.id).map_or(0, |counts| counts.rows.max(0) as u64);
        if self.online_rebuild.is_none() {
            self.progress.enter(work.stage, rows);
        }
        self.progress
            .limiter()
            .set_limit(meta::rate_limit(&catalog.client().snapshot(Timestamp::MAX), self.job.id).await?);
        let ctx = self.host.context(&work.settings, &self.progress);
        match work.stage {
            JobStage::WriteOnly => {
                let schema = catalog.snapshot();
                let (_, table) = schema.table_by_id(work.old.id).ok_or(Error::SchemaChanged)?;
                let added: Vec<_> = stages::added_indexes(work).map(|index| index.id).collect();
                let mut pending_checks = Vec::new();
                for table in table.physical_tables() {
                    let table = Arc::new(table.clone());
                    let filled = backfill::fill(self.job.id, &table, &added, &self.progress, &ctx).await?;
                    pending_checks.extend(filled.map(|pending| (pending, table)));
                }
                if !pending_checks.is_empty() {
                    // Repeat the stage as a new version, to wait for transactions that may not have seen all
                    // entries.
                    self.step(work.stage).await?;
                    self.wait(self.new_listing()).await?;
                }
                for (pending, table) in pending_checks {
                    backfill::check::verify_unique(pending, &table, &ctx).await?;
                }
            }
            JobStage::Copying if self.online_rebuild.is_some() => {
                if let Some(rebuild) = &mut self.online_rebuild {
                    rebuild.converge(&ctx, &self.progress).await?;
                }
            }
            JobStage::Copying => {
                let checkpoint_target = self.progress.checkpoint().map(|checkpoint| checkpoint.target_id);
                if checkpoint_target != Some(online::first_id(&work.old, &work.target)) {
                    self.reset_rebuild_target().await?;
                }
                let work = self.work()?;
                let copy = Copier::new(&work.old, &work.target, work.algorithm, &ctx)?;
                self.online_rebuild =
                    OnlineRebuild::begin(copy, self.ownership(), &ctx, &self.progress).await?;
            }
            JobStage::Frozen => {
                let copied = match &mut self.online_rebuild {
                    Some(rebuild) => {
                        rebuild.catch_up(&ctx, &self.progress).await?;
                        rebuild.result()
                    }
                    None => {
                        // An earlier copy may have reported the same rows.
                        self.outcome.warnings.clear();
                        self.reset_rebuild_target().await?;
                        let work = self.work()?;
                        let copy = Copier::new(&work.old, &work.target, work.algorithm, &ctx)?;
                        rebuild::rows(copy, &ctx, &self.progress).await?
                    }
                };
                if copied.rows > 0 {
                    check_added_columns(work, &ctx)?;
                }
                let old = &work.old;
                let target = &work.target;
                let next = auto_increment::after_rebuild(old, target, copied.next_auto_id, &catalog).await?;
                self.edit(|work| Arc::make_mut(&mut work.target).auto_increment = next);
                self.copied_rows = Some(copied.rows);
                if work.algorithm == DdlAlgorithm::Copy {
                    self.outcome.affected_rows = copied.rows;
                }
            }
            JobStage::Validating if work.settings.foreign_key_checks => {
                let table = step::table_id(work);
                let rows =
                    validate::validate_foreign_keys(table, &catalog.snapshot(), &self.progress, &ctx).await?;
                if self.outcome.affected_rows == 0 {
                    // MySQL copies the table in this case and counts each row once.
                    self.outcome.affected_rows += rows;
                }
            }
            _ => {}
        }
        self.outcome.warnings.extend(ctx.eval.warnings.list());
        Ok(())
    }

    fn edit(&mut self, edit: impl FnOnce(&mut JobWork)) {
        if let Some(work) = &mut self.job.work {
            edit(Arc::make_mut(work));
        }
    }

    /// Discards a possibly partial copy by assigning new IDs to the rebuild target.
    async fn reset_rebuild_target(&mut self) -> Result<()> {
        if !std::mem::replace(&mut self.has_copied, true) {
            return Ok(());
        }
        self.progress.restart();
        let job = self.job.clone();
        self.change(|schema, ids| {
            step::owned_table(&job, schema)?;
            let mut job = job.clone();
            let work = job.work.as_mut().ok_or(Error::SchemaChanged)?;
            let work = Arc::make_mut(work);
            let discarded = work.target.physical_ids_not_in(&work.old);
            let target = Arc::make_mut(&mut work.target);
            if target.id == work.old.id {
                target.clear_partition_ids(&discarded);
                target.assign_partition_ids(|| ids.next_id());
            } else {
                target.renumber(ids.allocate_for(target))
            }
            Ok((job, discarded.into_iter().map(CatalogChange::DropData).collect()))
        })
        .await
        .map(|job| self.job = job)
    }

    async fn step(&mut self, to: JobStage) -> Result<()> {
        self.step_with(self.job.clone(), to).await
    }

    /// Takes a step with `job`, an edited copy of the runner's job record. The copy is kept only if the step
    /// commits.
    async fn step_with(&mut self, job: DdlJob, to: JobStage) -> Result<()> {
        let (rows, _) = self.progress.rows();
        let job = DdlJob { rows_done: rows.max(job.rows_done), ..job };
        self.job = self.change(|schema, _| step::step(&job, to, schema, &self.lock_owner)).await?;
        Ok(())
    }

    /// Commits a catalog change together with the job record, provided that the stored record matches the
    /// runner's copy.
    async fn change(
        &self,
        mut decide: impl FnMut(&InfoSchema, &mut IdAllocator) -> Result<(DdlJob, Vec<CatalogChange>)> + Send,
    ) -> Result<DdlJob> {
        let mut changed = None;
        self.host
            .catalog
            .change_with_job(Some(self.job.id), |schema, ids, record, request| {
                if !record.is_some_and(|record| self.matches(&record)) {
                    return Err(Error::SchemaChanged);
                }
                let (job, mut changes) = decide(schema, ids)?;
                if !changes.iter().any(|change| matches!(change, CatalogChange::PutJob(_))) {
                    changes.push(CatalogChange::PutJob(Arc::new(job.clone())));
                }
                if !control::is_past_cancelling(&self.job) {
                    control::check_changes(request, &changes, &self.progress)?;
                }
                changed = Some(job);
                Ok(changes)
            })
            .await?;
        changed.ok_or(Error::SchemaChanged)
    }

    /// Returns whether this server still owns the stored job, and the job is at the runner's step.
    fn matches(&self, record: &DdlJob) -> bool {
        Fence::of(&self.job).admits(record) && record.is_at_same_step(&self.job)
    }

    /// Reads the job record after a failure, retrying until it succeeds or ownership is lost.
    async fn read_record(&mut self) -> RecordState {
        let catalog = Arc::clone(&self.host.catalog);
        let client = catalog.client();
        let id = self.job.id;
        let stage = Arc::clone(self.progress.stage());
        let mut stage_guard = None;
        while self.progress.stop_reason() != Some(StopReason::OwnershipLost) {
            let reading = async {
                let record = meta::job(&client.snapshot(client.timestamp().await?), id).await?;
                catalog.refresh().await.map(|()| record)
            };
            match reading.await {
                Ok(Some(record)) if self.matches(&record) => return RecordState::Unchanged,
                Ok(Some(record)) if Fence::of(&self.job).admits(&record) && !record.state.is_finished() => {
                    self.job.work = record.work;
                    return RecordState::Ahead;
                }
                Ok(_) => self.progress.stop(StopReason::OwnershipLost),
                Err(error) => {
                    stage_guard.get_or_insert_with(|| stage.enter(format!("will retry: {error}")));
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
        RecordState::Lost
    }

    /// Pauses the job as `ADMIN PAUSE DDL JOBS` would, so that it lasts until an administrator resumes it.
    async fn request_pause(&self) -> Result<()> {
        let options = TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() };
        let txn = self.host.catalog.client().begin(options).await?;
        meta::Meta::new(&txn).await?.set_control_request(self.job.id, Some(ControlRequest::Pause))?;
        txn.commit().await?;
        self.progress.stop(StopReason::Paused);
        Ok(())
    }

    /// Waits until a paused job is resumed or cancelled.
    async fn pause(&mut self) -> Result<()> {
        let work = self.work()?;
        if work.rebuild && work.stage > JobStage::Copying && !stages::is_irrevocable(&work) {
            // Do not block the table while paused.
            self.step(JobStage::Copying).await?;
        }
        if self.progress.stop_reason() != Some(StopReason::Paused) && self.job.state != JobState::Paused {
            return Ok(());
        }
        self.record(JobState::Paused).await?;
        self.progress.wait_until(|reason| reason != Some(StopReason::Paused)).await;
        if self.progress.stop_reason() == Some(StopReason::OwnershipLost) {
            // The job stays paused for its next owner.
            return Ok(());
        }
        // If saving the state fails now, the next step saves it.
        self.job.state = JobState::Running;
        self.record(JobState::Running).await
    }

    async fn record(&mut self, state: JobState) -> Result<()> {
        let job = DdlJob { state, ..self.job.clone() };
        self.job = self
            .change(|schema, _| {
                step::owned_table(&job, schema)?;
                Ok((job.clone(), Vec::new()))
            })
            .await?;
        Ok(())
    }

    /// Restores the table's old definition. `cancelled_by_user` selects the job's final state.
    async fn roll_back(&mut self, cancelled_by_user: bool) {
        self.progress.resume();
        self.withdrawals = Withdrawals::default();
        loop {
            let Ok(work) = self.work() else { return };
            let to = stages::previous(&work);
            self.job.state = match to {
                JobStage::Initial if cancelled_by_user => JobState::Cancelled,
                JobStage::Initial => JobState::RolledBack,
                _ => JobState::RollingBack,
            };
            match Box::pin(self.try_step(to)).await {
                Ok(false) => tokio::time::sleep(RETRY_DELAY).await,
                Ok(true) if to == JobStage::Initial => return,
                // Ignore a timeout: a longer-running transaction may see a spurious duplicate, which is
                // harmless.
                Ok(true) => drop(self.wait(self.new_listing()).await),
                Err(error) => {
                    tracing::warn!(job = self.job.id.0, %error, "failed to roll back DDL job; will retry");
                    match self.read_record().await {
                        // The client learns the outcome from the job record.
                        RecordState::Lost => return,
                        RecordState::Ahead => drop(self.wait(self.new_listing()).await),
                        RecordState::Unchanged => tokio::time::sleep(RETRY_DELAY).await,
                    }
                }
            }
        }
    }
}

/// Checks that the rows of a rebuilt table can get the values of its added columns. The statement has checked
/// that too, unless the table was still empty.
fn check_added_columns(work: &JobWork, ctx: &StatementContext) -> Result<()> {
    // In other modes, this would only repeat the statement's warnings.
    if ctx.eval.sql_mode.is_strict() {
        columns::check_zero_dates(&columns::added_zero_dates(&work.old, &work.target), &work.old.name, ctx)?;
    }
    if work.statement.is_some()
        && ctx.schema.binlog_enabled()
        && !Copier::new(&work.old, &work.target, work.algorithm, ctx)?.is_deterministic()
    {
        return Err(Error::BinlogUnsafeSystemFunction);
    }
    Ok(())
}

/// Returns whether the error means that the cluster is unreachable, which does not fail a job.
pub fn is_outage(error: &Error) -> bool {
    matches!(error, Error::PdUnavailable { .. } | Error::RegionUnavailable { .. } | Error::ResultUndetermined)
}

/// Returns whether the work may succeed when retried. A pause may end before the worker notices the
/// interruption, and a stalled server may have lost its locks.
pub fn is_transient(error: &Error) -> bool {
    is_outage(error)
        || matches!(error, Error::QueryInterrupted | Error::WriteConflict { .. } | Error::LockLost)
}

/// Returns the error of a cancelled DDL job (8214).
pub fn cancelled() -> Error {
    Error::CancelledDdlJob
}
