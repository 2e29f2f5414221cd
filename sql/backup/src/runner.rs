//! The [backup tasks](super::task) as a kind of [job](rutile_cluster::jobs).
//!
//! A task names its runner. Another server takes over only when the runner has given up the task or lost its
//! lease, and a runner stops when either happens. Every change of the record checks the runner. A server that
//! was paused may still write the same segment as its successor, which is harmless.
//!
//! A task has three loops, so that none delays the others: the log, full and incremental backups, and
//! retention. The bounds of a segment are stored before it is written, so the next attempt finds its
//! checkpoints.
//!
//! Until a log segment is written, the log is just the stores' MVCC versions, protected from GC by a service
//! safe point that progress renews. If it expires, the log starts again from a full backup, and the task
//! reports the gap.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_catalog::Catalog;
use rutile_catalog::change_cursor::ChangeCursor;
use rutile_client::Client;
use rutile_cluster::jobs::{Attempt, Fence, JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_cluster::records;
use rutile_cluster::tasks::ClusterTask;
use rutile_error::{Error, Result};
use rutile_parser::ast::{BackupKind, BackupOptions};
use rutile_proto::ids::Timestamp;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::incident::Incident;
use super::policy::StoragePolicy;
use super::progress::BackupProgress;
use super::schedule::log_step;
use super::segment::Segment;
use super::storage::BackupStorage;
use super::task::{self, BackupTask, TaskHolds};
use super::{RESUME_TTL_S, ServiceSafePoint, backup_error, export, format_utc, is_lost, retention};

/// The pause between log segments, after a failure, and between searches for a first task.
const INTERVAL: Duration = Duration::from_secs(5);
/// The interval at which existing tasks are read.
const POLL: Duration = Duration::from_secs(1);
const LEASE_POLL: Duration = Duration::from_millis(100);
/// Retention runs ten times per period, and at least once in this time.
const RETENTION_INTERVAL_S_MAX: u64 = 3600;
const RETENTION_RETRY_S: u64 = 60;
/// Number of attempts after which the stores export a log segment. Unlike reading the feed, that has
/// checkpoints.
const FEED_ATTEMPTS_MAX: u32 = 3;
/// File size after a failure, which may have been an upload that took longer than a request may.
const RETRY_FILE_BYTES_MAX: usize = 1 << 20;

/// The continuous and scheduled backups.
pub struct BackupTasks {
    catalog: Arc<Catalog>,
    policy: StoragePolicy,
    /// Whether the last poll has found a task.
    has_tasks: AtomicBool,
}

impl JobKind for BackupTasks {
    fn name(&self) -> &'static str {
        "backup-tasks"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(sleep(if self.has_tasks.load(Ordering::Relaxed) { POLL } else { INTERVAL }))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        Box::pin(async move {
            let tasks = BackupTask::list(self.catalog.client()).await?;
            self.has_tasks.store(!tasks.is_empty(), Ordering::Relaxed);
            let pending = tasks.into_iter().map(|task| {
                let key = JobKey::Backup(task.location.clone());
                let placement =
                    Placement::HandedOver { task: ClusterTask::ContinuousBackup, owner: task.runner };
                let generation = task.generation;
                let tasks = Arc::clone(&self);
                PendingJob::new(key, placement, |attempt| tasks.resume(task, attempt))
                    .with_revision(generation)
            });
            Ok(pending.collect())
        })
    }
}

impl BackupTasks {
    pub fn new(catalog: Arc<Catalog>, policy: StoragePolicy) -> BackupTasks {
        BackupTasks { catalog, policy, has_tasks: AtomicBool::new(false) }
    }

    /// Claims a task, and runs it until it is redefined, deleted or assigned to another server.
    async fn resume(self: Arc<Self>, task: BackupTask, attempt: Attempt) -> Result<()> {
        let client = self.catalog.client();
        let mut fence = None;
        records::update(client, &task::key(&task.location), |mut stored: Option<BackupTask>| {
            fence = stored.as_mut().and_then(|stored| Fence::claim(stored, attempt.claimant()).ok());
            stored
        })
        .await?;
        // The task has been deleted, or another server has claimed it first.
        let Some(fence) = fence else { return Ok(()) };
        // A task whose URL this server does not accept reports that as its error.
        let storage = BackupStorage::open(&task.url, &self.policy).map(|mut storage| {
            storage.key = task.key;
            storage
        });
        let runner = Runner {
            catalog: &self.catalog,
            client,
            location: &task.location,
            generation: task.generation,
            fence,
            deposed: CancellationToken::new(),
            storage,
            holds: TaskHolds::new(client, &task.location),
        };
        runner.run(&attempt).await
    }
}

struct Runner<'a> {
    catalog: &'a Catalog,
    client: &'a Client,
    location: &'a str,
    generation: u64,
    fence: Fence,
    /// Cancelled once a read has shown that this runner no longer owns the task.
    deposed: CancellationToken,
    storage: Result<BackupStorage>,
    holds: TaskHolds<'a>,
}

impl Runner<'_> {
    async fn run(&self, attempt: &Attempt) -> Result<()> {
        let task = self.task().await?;
        let work = async {
            tokio::join!(
                Box::pin(self.write_log(&task)),
                Box::pin(self.take_snapshots(&task)),
                Box::pin(self.apply_retention(&task))
            );
            std::future::pending::<()>().await;
        };
        // No fence reaches the location, so the runner stops even if it cannot read the registry.
        let lease_lost = async {
            while self.catalog.is_current() {
                sleep(LEASE_POLL).await;
            }
        };
        let ended = tokio::select! {
            biased;
            () = lease_lost => Err(backup_error("this server has lost its lease")),
            () = attempt.stopped() => Ok(()),
            () = self.deposed.cancelled() => Ok(()),
            () = work => Ok(()),
        };
        // BACKUP STOP may have released a safe point just before this runner renewed it.
        task::release_unused(self.client, self.location).await?;
        self.release().await?;
        ended
    }

    /// Gives up the task, so that the next runner need not wait for the end of this server's lease.
    async fn release(&self) -> Result<()> {
        records::update(self.client, &task::key(self.location), |stored: Option<BackupTask>| {
            stored
                .map(|task| if self.fence.admits(&task) { BackupTask { runner: None, ..task } } else { task })
        })
        .await
    }

    fn owns(&self, task: &BackupTask) -> bool {
        task.generation == self.generation && self.fence.admits(task)
    }

    /// Reads the task. Fails, and ends the attempt, unless this runner owns it.
    async fn task(&self) -> Result<BackupTask> {
        let task = BackupTask::read(self.client, self.location).await?;
        task.filter(|task| self.owns(task)).ok_or_else(|| {
            self.deposed.cancel();
            replaced_error()
        })
    }

    /// Changes the task. Fails unless this runner owns it, and it has not stopped.
    async fn update(&self, change: impl Fn(&mut BackupTask)) -> Result<()> {
        let mut is_changed = false;
        records::update(self.client, &task::key(self.location), |mut stored: Option<BackupTask>| {
            is_changed = false;
            if let Some(task) = stored.as_mut().filter(|task| self.owns(task) && !task.is_stopped()) {
                change(task);
                is_changed = true;
            }
            stored
        })
        .await?;
        if is_changed { Ok(()) } else { Err(replaced_error()) }
    }

    /// Stores an error in a field of the task, and logs the first of a series.
    async fn report(&self, error: &Error, field: fn(&mut BackupTask) -> &mut Option<String>) {
        let Ok(mut task) = self.task().await else { return };
        if !task.is_stopped() && field(&mut task).is_none() {
            tracing::warn!(%error, location = self.location, "a backup task is failing; will retry");
        }
        let text = error.to_string();
        if let Err(error) = self.update(|task| *field(task) = Some(text.clone())).await {
            tracing::debug!(%error, "failed to store the error of a backup task");
        }
    }

    fn storage(&self) -> Result<&BackupStorage> {
        self.storage.as_ref().map_err(Error::clone)
    }

    /// Returns whether a segment can follow the task's last segment. Fails if the location is unreachable or
    /// has been replaced.
    async fn can_continue(&self, task: &BackupTask) -> Result<bool> {
        if !self.storage()?.exists(&task.last.name()).await? {
            self.storage()?.check_identity(task.cluster_id, &task.scope).await?;
            return Ok(false);
        }
        let next = Segment {
            to: self.client.timestamp().await?.0,
            from: task.last.to,
            is_log: !task.schedule.is_periodic,
        };
        Ok(!is_lost(self.client, next).await?)
    }

    /// Writes a segment, and renews the safe point that it needs as long as it makes progress.
    async fn write(
        &self,
        task: &BackupTask,
        segment: Segment,
        feed: Option<&mut Option<ChangeCursor>>,
    ) -> Result<()> {
        let (hold, ttl_s, options) = if segment.is_log {
            (&self.holds.log, task.keep_s, BackupOptions::default())
        } else {
            (
                &self.holds.snapshot,
                RESUME_TTL_S,
                BackupOptions {
                    mb_per_s: task.mb_per_s,
                    concurrency: task.concurrency,
                    ..BackupOptions::default()
                },
            )
        };
        let mut progress = BackupProgress::new(&options, usize::MAX);
        let has_failed = if segment.is_log { feed.is_none() } else { task.state.snapshot_error.is_some() };
        if has_failed {
            progress.file_bytes_max = RETRY_FILE_BYTES_MAX;
        }
        let previous = (segment.from != 0).then_some(task.last);
        let writing =
            export::write(self.catalog, self.storage()?, &task.scope, segment, previous, &progress, feed);
        let mut writing = Box::pin(writing);
        loop {
            let renewal = async {
                sleep(INTERVAL).await;
                if progress.take_has_uploaded() {
                    let _ = hold.hold(segment.since(), ttl_s).await;
                }
            };
            tokio::select! {
                written = &mut writing => return written.map(drop),
                () = renewal => {}
            }
        }
    }

    async fn write_log(&self, task: &BackupTask) {
        if task.schedule.is_periodic {
            return;
        }
        let mut changes = None;
        loop {
            match self.write_log_segment(&mut changes).await {
                Ok(true) => continue,
                Ok(false) => {}
                Err(error) => {
                    // Nothing may accumulate in the feed during an outage.
                    changes = None;
                    self.report(&error, |task| &mut task.error).await;
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Writes the next log segment. Returns whether the following segment is already due.
    async fn write_log_segment(&self, changes: &mut Option<ChangeCursor>) -> Result<bool> {
        let task = self.task().await?;
        if task.is_stopped() {
            *changes = None;
            task::release_unused(self.client, self.location).await?;
            if let Some(incident) = task.incident {
                incident.record(self.storage()?).await?;
            }
            return Ok(false);
        }
        if task.state.needs_base {
            return Ok(false);
        }
        if !self.can_continue(&task).await? {
            *changes = None;
            let location = self.location;
            let until = format_utc(task.until());
            tracing::warn!(
                location,
                until,
                "a continuous backup has lost its history; taking a new full backup"
            );
            self.update(|task| {
                task.error = None;
                task.state.log = None;
                task.state.snapshot = None;
                task.state.needs_base = true;
            })
            .await?;
            return self.holds.log.release().await.map(|()| false);
        }
        let now = self.client.timestamp().await?;
        // A scan takes as long for a part of the backlog as for all of it.
        let to = if task.state.was_scanned { now } else { log_step(task.until(), now) };
        let (segment, attempts) =
            task.state.log.unwrap_or((Segment { to: to.0, from: task.last.to, is_log: true }, 0));
        self.update(|task| task.state.log = Some((segment, attempts.saturating_add(1)))).await?;
        let feed = if attempts < FEED_ATTEMPTS_MAX { Some(&mut *changes) } else { None };
        match self.write(&task, segment, feed).await {
            Err(error @ Error::LateCommit { commit_ts, .. }) => {
                return self.stop_at_incident(commit_ts, &error).await.map(|()| false);
            }
            written => written?,
        }
        let was_scanned = changes.is_none();
        self.update(|task| {
            task.last = segment;
            task.error = None;
            task.state.log = None;
            task.state.was_scanned = was_scanned;
        })
        .await?;
        self.advance_holds(&task, segment).await?;
        Ok(segment.to < now.0)
    }

    async fn advance_holds(&self, task: &BackupTask, last: Segment) -> Result<()> {
        self.holds.keep_changes(task, last).await?;
        // The incremental backup of a statement would now start from this segment too.
        ServiceSafePoint::new(self.client, "backup", self.location).release().await
    }

    /// Stops the task, whichever server runs it by now, and records the gap in its location.
    async fn stop_at_incident(&self, commit_ts: u64, cause: &Error) -> Result<()> {
        tracing::error!(error = %cause, location = self.location, "a continuous backup has stopped: run BACKUP again");
        let key = task::key(self.location);
        let error = format!("stopped: {cause}. Run BACKUP again");
        let client = self.client.clone();
        // The next segment would continue after the gap, so this must not give up, even if the runner is
        // dropped.
        let stored = tokio::spawn(async move {
            loop {
                match store_incident(&client, &key, commit_ts, &error).await {
                    Ok(incident) => return incident,
                    Err(error) => {
                        tracing::warn!(%error, "failed to store a continuous backup's incident; will retry")
                    }
                }
                sleep(INTERVAL).await;
            }
        });
        let incident = stored.await.map_err(backup_error)?;
        incident.record(self.storage()?).await
    }

    async fn take_snapshots(&self, task: &BackupTask) {
        let is_frequent = task.schedule.interval_s().is_some_and(|seconds| seconds < 60);
        loop {
            if let Err(error) = self.take_snapshot().await {
                self.report(&error, |task| &mut task.state.snapshot_error).await;
                sleep(INTERVAL).await;
            }
            sleep(if is_frequent { POLL } else { INTERVAL }).await;
        }
    }

    /// Resumes the full or incremental backup in progress, or takes one if it is due.
    async fn take_snapshot(&self) -> Result<()> {
        let task = self.task().await?;
        let now = self.client.timestamp().await?;
        if task.is_stopped() {
            return if task.schedule.is_periodic {
                task::release_unused(self.client, self.location).await
            } else {
                Ok(())
            };
        }
        if task.state.snapshot.is_none() && !task.state.needs_base && task.schedule.due(now).is_none() {
            return match task.state.snapshot_error {
                Some(_) => self.update(|task| task.state.snapshot_error = None).await,
                None => Ok(()),
            };
        }
        let storage = self.storage()?;
        storage.check_identity(task.cluster_id, &task.scope).await?;
        let Some(segment) = self.choose_snapshot(&task, now).await? else { return Ok(()) };
        if !storage.exists(&segment.name()).await? {
            self.write(&task, segment, None).await?;
        }
        let is_last = task.schedule.is_periodic || task.state.needs_base;
        if is_last {
            self.advance_holds(&task, segment).await?;
        }
        self.update(|task| {
            // The log may have lost its history meanwhile, and then needs a later backup.
            if task.state.snapshot != Some(segment) {
                return;
            }
            if std::mem::take(&mut task.state.needs_base) {
                task.state.gap = Some((task.until(), Timestamp(segment.to)));
                task.state.was_scanned = false;
            }
            if is_last {
                task.last = segment;
            }
            task.state.snapshot = None;
            task.state.snapshot_error = None;
            task.schedule.complete(segment);
        })
        .await?;
        self.holds.snapshot.release().await
    }

    /// Returns the backup in progress if it can be resumed, or stores a new backup. Returns `None` if the new
    /// backup has to wait.
    async fn choose_snapshot(&self, task: &BackupTask, now: Timestamp) -> Result<Option<Segment>> {
        if let Some(segment) = task.state.snapshot
            && !is_lost(self.client, segment).await?
            && (segment.from == 0 || self.can_continue(task).await?)
        {
            return Ok(Some(segment));
        }
        let mut segment = Segment { to: now.0, from: 0, is_log: false };
        if !task.schedule.is_periodic && !task.state.needs_base {
            // Retention can cut the location only at the end of a log segment. An older end would not count
            // as the run.
            if !task.last.is_log || task.schedule.due(task.until()).is_none() {
                return Ok(None);
            }
            segment.to = task.last.to;
        } else if task.schedule.due(now) == Some(BackupKind::Incremental) && self.can_continue(task).await? {
            segment.from = task.last.to;
        }
        if !self.holds.snapshot.hold(segment.since(), RESUME_TTL_S).await? {
            if segment.from == 0 {
                return Ok(None);
            }
            segment.from = 0;
            self.holds.snapshot.hold(now, RESUME_TTL_S).await?;
        }
        let needs_base = task.state.needs_base;
        self.update(|task| task.state.snapshot = (task.state.needs_base == needs_base).then_some(segment))
            .await?;
        Ok(Some(segment))
    }

    async fn apply_retention(&self, task: &BackupTask) {
        let Some(retention_s) = task.schedule.retention_s else { return };
        let interval_s = (retention_s / 10).clamp(1, RETENTION_INTERVAL_S_MAX);
        loop {
            let is_done = match self.expire(retention_s).await {
                Ok(is_done) => is_done,
                Err(error) => {
                    self.report(&error, |task| &mut task.state.retention_error).await;
                    false
                }
            };
            sleep(Duration::from_secs(if is_done { interval_s } else { interval_s.min(RETENTION_RETRY_S) }))
                .await;
        }
    }

    /// Deletes the expired backups. Returns `false` if a restore has put that off.
    async fn expire(&self, retention_s: u64) -> Result<bool> {
        let task = self.task().await?;
        if task.is_stopped() {
            return Ok(true);
        }
        self.storage()?.check_identity(task.cluster_id, &task.scope).await?;
        let earliest = retention::expire(self.client, self.storage()?, retention_s).await?;
        self.update(|task| {
            task.state.retention_error = None;
            task.state.earliest = earliest.or(task.state.earliest);
            task.state.gap = task.state.gap.filter(|(_, end)| Some(*end) > earliest);
        })
        .await?;
        Ok(earliest.is_some())
    }
}

async fn store_incident(client: &Client, key: &[u8], commit_ts: u64, error: &str) -> Result<Incident> {
    let incident = Incident { commit_ts, detected_ts: client.timestamp().await?.0 };
    let stop = |task| BackupTask { error: Some(error.to_owned()), incident: Some(incident), ..task };
    records::update(client, key, |stored: Option<BackupTask>| stored.map(stop)).await?;
    Ok(incident)
}

fn replaced_error() -> Error {
    backup_error("the task has been stopped or taken over")
}
