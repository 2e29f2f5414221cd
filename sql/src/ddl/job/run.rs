//! The DDL job runner: drives a job from its current stage to completion, or rolls it back.

use std::sync::Arc;
use std::time::Duration;

use rutile_client::Timestamp;
use rutile_expr::context::Warning;
use tokio::task::JoinHandle;

use super::claim::Claim;
use super::context::Host;
use super::progress::{Halt, Progress};
use super::stages::{self, has_work};
use super::{judge, report, step};
use crate::ddl::backfill;
use crate::ddl::definition::foreign_key;
use crate::ddl::rebuild;
use crate::ddl::rebuild::Copier;
use crate::ddl::rebuild::online;
use crate::ddl::rebuild::online::Follower;
use rutile_catalog::meta;
use rutile_catalog::model::job::{Job, JobError, JobState, Stage, Way, Work};
use rutile_catalog::model::{Change, InfoSchema};
use rutile_catalog::service::Ids;
use rutile_catalog::service::active_changes::OwnChange;
use rutile_error::panic::contained;
use rutile_error::{Error, Result};

/// Backoff before retrying a step that must eventually succeed.
const AGAIN_PAUSE: Duration = Duration::from_millis(500);
/// Metadata lock timeout once the job can no longer be rolled back.
const PATIENCE: Duration = Duration::from_secs(3600);

/// The result that a job reports to its client.
#[derive(Default)]
pub struct Outcome {
    pub affected_rows: u64,
    pub warnings: Vec<Warning>,
}

/// How the stored job record compares with the runner's copy.
enum Record {
    /// The record matches.
    Level,
    /// A step was committed, but its response was lost.
    Ahead,
    /// The job has ended, another server owns it, or this server is stopping.
    Lost,
}

/// Runs a job on its owner.
pub struct Runner {
    host: Host,
    job: Job,
    progress: Arc<Progress>,
    outcome: Outcome,
    /// Whether the rebuild target may already contain rows.
    has_copied: bool,
    /// The online rebuild in progress.
    follower: Option<Follower>,
}

impl Runner {
    /// Creates the runner of a job that has just started on this server.
    pub fn new(job: Job, host: Host) -> Runner {
        let (progress, outcome) = (Arc::default(), Outcome::default());
        Runner { host, job, progress, outcome, has_copied: false, follower: None }
    }

    /// Creates the runner of a job taken over from another server.
    pub fn resumed(job: Job, progress: Progress, host: Host) -> Runner {
        if job.state == JobState::Paused {
            progress.halt(Halt::Paused);
        }
        Runner { progress: Arc::new(progress), has_copied: true, ..Runner::new(job, host) }
    }

    /// Spawns the runner as a task.
    pub fn start(mut self, own: OwnChange) -> (Arc<Progress>, JoinHandle<Result<Outcome>>) {
        let progress = Arc::clone(&self.progress);
        let running = tokio::spawn(async move {
            let report =
                tokio::spawn(report::keep(self.job.clone(), self.host.clone(), Arc::clone(&self.progress)));
            let done = contained("schema change", self.run()).await;
            report.abort();
            if self.progress.was_anchored()
                && self.progress.halted() != Some(Halt::LetGo)
                && let Err(error) = self.claim().release_versions().await
            {
                tracing::debug!(%error, "failed to remove the service safe point; it will expire");
            }
            drop(own);
            done.map(|()| self.outcome)
        });
        (progress, running)
    }

    fn claim(&self) -> Claim {
        Claim::new(&self.job, self.host.catalog.client())
    }

    /// Prepares to resume interrupted work, from the checkpoint if it is still valid.
    async fn resume(&mut self) -> Result<()> {
        if let Some(anchor) = self.progress.anchor()
            && !self.claim().keep_versions(Timestamp(anchor.at)).await?
        {
            self.progress.restart();
        }
        self.progress.rewind();
        let work = self.work()?;
        if work.in_use && work.stage == Stage::Frozen {
            // Unblock writers while the copy is being checked.
            self.step(Stage::Copying).await?;
        }
        Ok(())
    }

    async fn run(&mut self) -> Result<()> {
        if self.job.state == JobState::RollingBack {
            self.roll_back(false).await;
            return Err(Error::QueryInterrupted);
        }
        let mut is_resumed = self.has_copied;
        loop {
            let going = async {
                if is_resumed {
                    self.resume().await?;
                    is_resumed = false;
                }
                self.go_on().await
            };
            let Err(error) = contained("schema change", going).await else { return Ok(()) };
            match self.read_record().await {
                Record::Lost => return Err(error),
                Record::Ahead => continue,
                Record::Level => {}
            }
            if stages::is_irrevocable(&*self.work()?) {
                tracing::info!(job = self.job.id.0, %error, "retrying a DDL job that can no longer be rolled back");
                tokio::time::sleep(AGAIN_PAUSE).await;
                continue;
            }
            let why = self.progress.halted();
            let error = match (why, error) {
                (Some(Halt::Cancelled), _) => cancelled(),
                (Some(Halt::Killed), _) => Error::QueryInterrupted,
                (Some(Halt::LetGo), error) => return Err(error),
                (None, error) if !is_passing(&error) => error,
                (Some(Halt::Paused) | None, error) => {
                    self.break_off(&error).await;
                    is_resumed = true;
                    continue;
                }
            };
            self.job.error = Some(JobError::of(&error));
            self.roll_back(why.is_some()).await;
            return Err(error);
        }
    }

    /// Suspends the job until it can continue: immediately, after a pause, or once the cluster is reachable.
    async fn break_off(&mut self, cause: &Error) {
        self.follower = None;
        if is_outage(cause) {
            tracing::info!(job = self.job.id.0, error = %cause, "DDL job is waiting for the cluster to become available");
            let _shown = self.progress.stage().enter(format!("will retry: {cause}"));
            tokio::time::sleep(AGAIN_PAUSE).await;
        }
        if let Err(error) = self.pause().await {
            tracing::info!(job = self.job.id.0, %error, "failed to pause DDL job; will retry");
            tokio::time::sleep(AGAIN_PAUSE).await;
        }
    }

    fn work(&self) -> Result<Arc<Work>> {
        self.job.work.clone().ok_or(Error::SchemaChanged)
    }

    /// Runs the remaining stages.
    async fn go_on(&mut self) -> Result<()> {
        loop {
            self.wait().await?;
            let work = self.work()?;
            if has_work(&work, work.stage) {
                self.look_at_rows(&work).await?;
            }
            let to = stages::next(&*self.work()?);
            self.step(to).await?;
            if to == Stage::Done {
                return Ok(());
            }
        }
    }

    /// Waits until no session uses a definition from before the current stage.
    async fn wait(&self) -> Result<()> {
        let work = self.work()?;
        let table = step::table_id(&work);
        let mut tables = vec![table];
        if work.stage == Stage::Judged {
            let keys: Vec<_> =
                work.target.foreign_keys.iter().filter(|key| !key.state.is_public()).cloned().collect();
            tables.extend(foreign_key::parents(&keys, table, &self.host.catalog.snapshot()));
        }
        let is_irrevocable = stages::is_irrevocable(&work);
        let limit = if is_irrevocable { PATIENCE } else { Duration::from_millis(work.settings.wait_ms) };
        // A request that arrived after the point of no return is ignored.
        let stops = |why: Option<Halt>| why.is_some_and(|why| why == Halt::LetGo || !is_irrevocable);
        tokio::select! {
            biased;
            () = self.progress.until(stops) => Err(Error::QueryInterrupted),
            waited = self.host.catalog.wait_for_version(work.since, &tables, limit, self.progress.stage()) => waited,
        }
    }

    /// Processes the existing rows for the current stage: backfill, rebuild or validation.
    async fn look_at_rows(&mut self, work: &Work) -> Result<()> {
        let catalog = Arc::clone(&self.host.catalog);
        let rows = self.host.statistics.counts(work.old.id).map_or(0, |counts| counts.rows.max(0) as u64);
        if self.follower.is_none() {
            self.progress.enter(work.stage, rows);
        }
        self.progress.set_limit(meta::limit(&catalog.client().snapshot(Timestamp::MAX), self.job.id).await?);
        let ctx = self.host.context(&work.settings, &self.progress);
        match work.stage {
            Stage::WriteOnly => {
                let schema = catalog.snapshot();
                let (_, table) = schema.table_by_id(work.old.id).ok_or(Error::SchemaChanged)?;
                let added: Vec<_> = stages::added_indexes(work).map(|index| index.id).collect();
                let mut unsettled = Vec::new();
                for table in table.physical_tables() {
                    let table = Arc::new(table.clone());
                    let filled = backfill::fill(self.job.id, &table, &added, &self.progress, &ctx).await?;
                    unsettled.extend(filled.map(|unsettled| (unsettled, table)));
                }
                if !unsettled.is_empty() {
                    // Repeat the stage as a new version, to wait for transactions that may not have seen all
                    // entries.
                    self.step(work.stage).await?;
                    self.wait().await?;
                }
                for (unsettled, table) in unsettled {
                    backfill::check::settle(unsettled, &table, &ctx).await?;
                }
            }
            Stage::Copying => {
                let begun = self.progress.anchor().map(|anchor| anchor.into);
                if begun != Some(online::first_id(&work.old, &work.target)) {
                    self.copy_elsewhere().await?;
                }
                let work = self.work()?;
                let copy = Copier::new(&work.old, &work.target, work.way, &ctx)?;
                self.follower = Follower::begin(copy, self.claim(), &ctx, &self.progress).await?;
            }
            Stage::Frozen => {
                let copied = match self.follower.take() {
                    Some(mut follower) => {
                        follower.catch_up(&ctx, &self.progress).await?;
                        follower.finish(catalog.client()).await?
                    }
                    None => {
                        self.copy_elsewhere().await?;
                        let work = self.work()?;
                        let copy = Copier::new(&work.old, &work.target, work.way, &ctx)?;
                        rebuild::rows(copy, &ctx, &self.progress).await?
                    }
                };
                self.edit(|work| {
                    let target = Arc::make_mut(&mut work.target);
                    target.auto_increment = target.auto_increment.max(copied.next_auto_id);
                });
                if work.way == Way::Copy {
                    self.outcome.affected_rows = copied.rows;
                }
            }
            Stage::Judged if work.settings.foreign_key_checks => {
                let table = step::table_id(work);
                let rows = judge::judge(table, &catalog.snapshot(), &self.progress, &ctx).await?;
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

    fn edit(&mut self, edit: impl FnOnce(&mut Work)) {
        if let Some(work) = &mut self.job.work {
            edit(Arc::make_mut(work));
        }
    }

    /// Discards a possibly partial copy by assigning new IDs to the rebuild target.
    async fn copy_elsewhere(&mut self) -> Result<()> {
        if !std::mem::replace(&mut self.has_copied, true) {
            return Ok(());
        }
        self.progress.restart();
        let job = self.job.clone();
        self.change(|schema, ids| {
            step::held(&job, schema)?;
            let mut job = job.clone();
            let work = job.work.as_mut().ok_or(Error::SchemaChanged)?;
            let work = Arc::make_mut(work);
            let gone = work.target.ids_beside(&work.old);
            let target = Arc::make_mut(&mut work.target);
            match target.id == work.old.id {
                true => {
                    target.forget_partitions(&gone);
                    target.number_new_partitions(|| ids.next_id());
                }
                false => target.renumber(ids.take(target)),
            }
            Ok((job, gone.into_iter().map(Change::DropData).collect()))
        })
        .await
        .map(|job| self.job = job)
    }

    async fn step(&mut self, to: Stage) -> Result<()> {
        let (rows, _) = self.progress.rows();
        let job = Job { rows_done: rows.max(self.job.rows_done), ..self.job.clone() };
        self.job = self.change(|schema, _| step::step(&job, to, schema)).await?;
        Ok(())
    }

    /// Commits a catalog change together with the job record, provided that the stored record matches the
    /// runner's copy.
    async fn change(
        &self,
        mut decide: impl FnMut(&InfoSchema, &mut Ids) -> Result<(Job, Vec<Change>)>,
    ) -> Result<Job> {
        let mut changed = None;
        self.host
            .catalog
            .change_knowing(Some(self.job.id), |schema, ids, record| {
                if !record.is_some_and(|record| record.is_level_with(&self.job)) {
                    return Err(Error::SchemaChanged);
                }
                let (job, mut changes) = decide(schema, ids)?;
                if !changes.iter().any(|change| matches!(change, Change::PutJob(_))) {
                    changes.push(Change::PutJob(Arc::new(job.clone())));
                }
                changed = Some(job);
                Ok(changes)
            })
            .await?;
        changed.ok_or(Error::SchemaChanged)
    }

    /// Reads the job record after a failure, retrying until it succeeds or ownership is lost.
    async fn read_record(&mut self) -> Record {
        let catalog = Arc::clone(&self.host.catalog);
        let (client, id, stage) = (catalog.client(), self.job.id, Arc::clone(self.progress.stage()));
        let mut shown = None;
        while self.progress.halted() != Some(Halt::LetGo) {
            let reading = async {
                let record = meta::job(&client.snapshot(client.timestamp().await?), id).await?;
                catalog.refresh().await.map(|()| record)
            };
            match reading.await {
                Ok(Some(record)) if record.is_level_with(&self.job) => return Record::Level,
                Ok(Some(record)) if record.server == self.job.server && !record.state.is_over() => {
                    self.job.work = record.work;
                    return Record::Ahead;
                }
                Ok(_) => self.progress.halt(Halt::LetGo),
                Err(error) => {
                    shown.get_or_insert_with(|| stage.enter(format!("will retry: {error}")));
                    tokio::time::sleep(AGAIN_PAUSE).await;
                }
            }
        }
        Record::Lost
    }

    /// Waits until a paused job is resumed or cancelled.
    async fn pause(&mut self) -> Result<()> {
        let work = self.work()?;
        if work.anew && work.stage > Stage::Copying {
            // Do not block the table while paused.
            self.step(Stage::Copying).await?;
        }
        if self.progress.halted() != Some(Halt::Paused) && self.job.state != JobState::Paused {
            return Ok(());
        }
        self.record(JobState::Paused).await?;
        self.progress.until(|why| why != Some(Halt::Paused)).await;
        // If saving the state fails now, the next step saves it.
        self.job.state = JobState::Running;
        self.record(JobState::Running).await
    }

    async fn record(&mut self, state: JobState) -> Result<()> {
        let job = Job { state, ..self.job.clone() };
        self.job = self
            .change(|schema, _| {
                step::held(&job, schema)?;
                Ok((job.clone(), Vec::new()))
            })
            .await?;
        Ok(())
    }

    /// Restores the table's old definition. `cancelled_by_user` selects the job's final state.
    async fn roll_back(&mut self, asked: bool) {
        self.progress.go_on();
        loop {
            let Ok(work) = self.work() else { return };
            let to = stages::back(&work);
            self.job.state = match to {
                Stage::Begun if asked => JobState::Cancelled,
                Stage::Begun => JobState::RolledBack,
                _ => JobState::RollingBack,
            };
            match self.step(to).await {
                Ok(()) if to == Stage::Begun => return,
                // Ignore a timeout: a longer-running transaction may see a spurious duplicate, which is
                // harmless.
                Ok(()) => drop(self.wait().await),
                Err(error) => {
                    tracing::warn!(job = self.job.id.0, %error, "failed to roll back DDL job; will retry");
                    match self.read_record().await {
                        // The client learns the outcome from the job record.
                        Record::Lost => return,
                        Record::Ahead => drop(self.wait().await),
                        Record::Level => tokio::time::sleep(AGAIN_PAUSE).await,
                    }
                }
            }
        }
    }
}

/// Returns whether the error means that the cluster is unreachable, which does not fail a job.
pub fn is_outage(error: &Error) -> bool {
    matches!(error, Error::PdUnavailable { .. } | Error::RegionUnavailable { .. } | Error::ResultUndetermined)
}

/// Returns whether the work may succeed when retried. A pause may end before the worker notices the
/// interruption, and a stalled server may have lost its locks.
fn is_passing(error: &Error) -> bool {
    is_outage(error) || matches!(error, Error::QueryInterrupted | Error::WriteConflict { .. })
}

pub fn cancelled() -> Error {
    Error::CancelledDdlJob
}
