//! Runs a job from the stage it is at to its end, or back.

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

/// How long a step that must be made and cannot waits for better times.
const AGAIN_PAUSE: Duration = Duration::from_millis(500);
/// How long those who read a table as it was are waited for when there is no way back.
const PATIENCE: Duration = Duration::from_secs(3600);

/// What a job has to tell its client.
#[derive(Default)]
pub struct Outcome {
    pub affected_rows: u64,
    pub warnings: Vec<Warning>,
}

/// What a job's record says, beside what its runner knew.
enum Record {
    /// The same.
    Level,
    /// A step was made whose answer did not come back.
    Ahead,
    /// It is over or another server's, or this one stops.
    Lost,
}

/// A job on its way, in the server that has it.
pub struct Runner {
    host: Host,
    job: Job,
    progress: Arc<Progress>,
    outcome: Outcome,
    /// There may be rows of a copy already.
    has_copied: bool,
    /// The copy that was made while the table was in use.
    follower: Option<Follower>,
}

impl Runner {
    /// A job that has just begun here.
    pub fn new(job: Job, host: Host) -> Runner {
        let (progress, outcome) = (Arc::default(), Outcome::default());
        Runner { host, job, progress, outcome, has_copied: false, follower: None }
    }

    /// A job that another server has left.
    pub fn resumed(job: Job, progress: Progress, host: Host) -> Runner {
        if job.state == JobState::Paused {
            progress.halt(Halt::Paused);
        }
        Runner { progress: Arc::new(progress), has_copied: true, ..Runner::new(job, host) }
    }

    /// Runs it in a task of its own.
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
                tracing::debug!(%error, "old versions are kept for a while");
            }
            drop(own);
            done.map(|()| self.outcome)
        });
        (progress, running)
    }

    fn claim(&self) -> Claim {
        Claim::new(&self.job, self.host.catalog.client())
    }

    /// What was broken off, here or in another server, goes on where it can.
    async fn resume(&mut self) -> Result<()> {
        if let Some(anchor) = self.progress.anchor()
            && !self.claim().keep_versions(Timestamp(anchor.at)).await?
        {
            self.progress.restart();
        }
        self.progress.rewind();
        let work = self.work()?;
        if work.in_use && work.stage == Stage::Frozen {
            // Nobody is to wait while the copy is looked at.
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
                tracing::info!(job = self.job.id.0, %error, "a schema change that cannot be undone goes on");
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

    /// Leaves the work as it is until it can go on: at once, after a pause, or when the stores are back.
    async fn break_off(&mut self, cause: &Error) {
        self.follower = None;
        if is_outage(cause) {
            tracing::info!(job = self.job.id.0, error = %cause, "a schema change waits for the cluster");
            let _shown = self.progress.stage().enter(format!("to be tried again: {cause}"));
            tokio::time::sleep(AGAIN_PAUSE).await;
        }
        if let Err(error) = self.pause().await {
            tracing::info!(job = self.job.id.0, %error, "a schema change is still to be paused");
            tokio::time::sleep(AGAIN_PAUSE).await;
        }
    }

    fn work(&self) -> Result<Arc<Work>> {
        self.job.work.clone().ok_or(Error::SchemaChanged)
    }

    /// Stage after stage.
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

    /// Waits until nobody works with what was before this stage.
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
        // What was asked a moment too late is not heeded.
        let stops = |why: Option<Halt>| why.is_some_and(|why| why == Halt::LetGo || !is_irrevocable);
        tokio::select! {
            biased;
            () = self.progress.until(stops) => Err(Error::QueryInterrupted),
            waited = self.host.catalog.wait_for_version(work.since, &tables, limit, self.progress.stage()) => waited,
        }
    }

    /// What a stage has to do with the rows that are there.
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
                    // The same once more, as a new version: whoever may not have seen all entries is waited for.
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
                    // MySQL copies them then, once.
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

    /// If there may be something of a copy, it is given up, and another one begun.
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

    /// Changes the catalog, and the job's record with it, if that is as this server knows it.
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

    /// Finds out how the job stands after a failure, however long that takes.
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
                    shown.get_or_insert_with(|| stage.enter(format!("to be tried again: {error}")));
                    tokio::time::sleep(AGAIN_PAUSE).await;
                }
            }
        }
        Record::Lost
    }

    /// Rests until somebody wants it to go on, or to be undone.
    async fn pause(&mut self) -> Result<()> {
        let work = self.work()?;
        if work.anew && work.stage > Stage::Copying {
            // Nobody is to wait for the table meanwhile.
            self.step(Stage::Copying).await?;
        }
        if self.progress.halted() != Some(Halt::Paused) && self.job.state != JobState::Paused {
            return Ok(());
        }
        self.record(JobState::Paused).await?;
        self.progress.until(|why| why != Some(Halt::Paused)).await;
        // If this cannot be written down now, the next step does it.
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

    /// Makes the table what it was. `asked`: somebody wanted it so.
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
                // A transaction that is open for longer may find a duplicate that is none: it does no harm.
                Ok(()) => drop(self.wait().await),
                Err(error) => {
                    tracing::warn!(job = self.job.id.0, %error, "a schema change is still to be undone");
                    match self.read_record().await {
                        // The record tells the client what has become of it.
                        Record::Lost => return,
                        Record::Ahead => drop(self.wait().await),
                        Record::Level => tokio::time::sleep(AGAIN_PAUSE).await,
                    }
                }
            }
        }
    }
}

/// Whether the cluster could not be reached: that is no reason to give a job up.
pub fn is_outage(error: &Error) -> bool {
    matches!(error, Error::PdUnavailable { .. } | Error::RegionUnavailable { .. } | Error::ResultUndetermined)
}

/// Whether the same work may succeed the next time. A pause may be over before the work has noticed that it was to stop; a server that
/// stood still may have lost its locks.
fn is_passing(error: &Error) -> bool {
    is_outage(error) || matches!(error, Error::QueryInterrupted | Error::WriteConflict { .. })
}

pub fn cancelled() -> Error {
    Error::CancelledDdlJob
}
