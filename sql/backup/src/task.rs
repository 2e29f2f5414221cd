//! Backup tasks: the continuous and the scheduled backups, at most one per location. A task is stored as JSON
//! under the key `mbackup` + location, with everything that a runner needs to go on after a
//! crash.
//!
//! A late commit or a recovery of the cluster stops a task until a BACKUP statement starts it again from a
//! full backup.

use rutile_client::Client;
use rutile_cluster::jobs::{FencedRecord, TokenKind};
use rutile_cluster::records;
use rutile_error::Result;
use rutile_parser::ast::Backup;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};

use super::incident::Incident;
use super::last::LastBackup;
use super::progress::BackupProgress;
use super::schedule::Schedule;
use super::segment::Segment;
use super::storage::BackupStorage;
use super::{RESUME_TTL_S, ServiceSafePoint};
use crate::schedule::KEEP_HOURS;
use crate::scope::BackupScope;
use crate::storage::PENDING;

const PREFIX: &[u8] = rutile_proto::reserved::LOG_BACKUPS;

/// A continuous or scheduled backup. Its credentials and encryption key are stored with the same protection
/// as the rows that they guard.
#[derive(Clone, Serialize, Deserialize)]
pub struct BackupTask {
    #[serde(rename = "place")]
    pub location: String,
    /// The reason why the task has stopped, or the error of the last attempt to write a log segment.
    pub(super) error: Option<String>,
    /// The gap that has stopped the task.
    #[serde(default)]
    pub(super) incident: Option<Incident>,
    /// The cluster's ID when the task began.
    #[serde(default)]
    pub(super) cluster_id: u64,
    /// Whether a recovery of the cluster has stopped the task.
    #[serde(default)]
    pub(crate) is_forked: bool,
    pub(super) url: String,
    pub(super) key: Option<[u8; 32]>,
    pub(super) scope: BackupScope,
    /// The segment on which the next log segment or incremental backup builds.
    pub(super) last: Segment,
    /// Retention time of versions while the task makes no progress, in seconds.
    pub(super) keep_s: u64,
    #[serde(default)]
    pub schedule: Schedule,
    /// The limits of full and incremental backups.
    #[serde(default)]
    pub(super) mb_per_s: Option<u64>,
    #[serde(default)]
    pub(super) concurrency: Option<u64>,
    /// Identifies the statement that has defined the task.
    #[serde(default)]
    pub(super) generation: u64,
    /// The SQL server that runs the task.
    #[serde(default)]
    pub(super) runner: Option<u64>,
    #[serde(default)]
    pub(super) state: TaskState,
}

impl FencedRecord for BackupTask {
    const TOKEN_KIND: TokenKind = TokenKind::ServerId;

    fn token(&self) -> Option<u64> {
        self.runner
    }

    fn set_token(&mut self, token: u64) {
        self.runner = Some(token);
    }
}

/// The work in progress of a task, and its outcomes.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct TaskState {
    /// The log segment in progress, and the number of attempts to write it.
    pub log: Option<(Segment, u32)>,
    /// Whether the stores had to export the last log segment.
    pub was_scanned: bool,
    /// The full or incremental backup in progress.
    pub snapshot: Option<Segment>,
    /// Whether the log cannot continue from `last`, and waits for a full backup.
    pub needs_base: bool,
    /// The bounds of the latest period that the log has lost.
    pub gap: Option<(Timestamp, Timestamp)>,
    pub earliest: Option<Timestamp>,
    pub snapshot_error: Option<String>,
    pub retention_error: Option<String>,
}

/// The service safe points of a task.
pub(super) struct TaskHolds<'a> {
    /// The changes that the log has yet to write.
    pub log: ServiceSafePoint<'a>,
    /// The changes for the next incremental backup. A full disk releases it.
    pub incremental: ServiceSafePoint<'a>,
    /// The full or incremental backup in progress.
    pub snapshot: ServiceSafePoint<'a>,
}

impl<'a> TaskHolds<'a> {
    pub fn new(client: &'a Client, location: &str) -> TaskHolds<'a> {
        // A BACKUP statement may write to the location at the same time.
        let own = format!("{location}#scheduled");
        TaskHolds {
            log: ServiceSafePoint::new(client, "log", location),
            incremental: ServiceSafePoint::new(client, "backup", &own),
            snapshot: ServiceSafePoint::new(client, PENDING, &own),
        }
    }

    /// Keeps the changes after `last` for a task's next segment.
    pub async fn keep_changes(&self, task: &BackupTask, last: Segment) -> Result<()> {
        if !task.schedule.is_periodic {
            self.log.hold(Timestamp(last.to), task.keep_s).await?;
        } else if task.schedule.has_incrementals() {
            self.incremental.hold(Timestamp(last.to), task.keep_s).await?;
        }
        Ok(())
    }
}

/// Releases the safe points that a location's task does not need in its current state.
pub(super) async fn release_unused(client: &Client, location: &str) -> Result<()> {
    let holds = TaskHolds::new(client, location);
    let task = BackupTask::read(client, location).await?.filter(|task| !task.is_stopped());
    let (has_log, has_incrementals, has_snapshot) = task.map_or((false, false, false), |task| {
        (!task.schedule.is_periodic, task.schedule.has_incrementals(), task.state.snapshot.is_some())
    });
    for (hold, is_needed) in
        [(&holds.log, has_log), (&holds.incremental, has_incrementals), (&holds.snapshot, has_snapshot)]
    {
        if !is_needed {
            hold.release().await?;
        }
    }
    Ok(())
}

pub(super) fn key(location: &str) -> Vec<u8> {
    [PREFIX, location.as_bytes()].concat()
}

impl BackupTask {
    /// Lists all tasks.
    ///
    /// # Errors
    ///
    /// Fails if the scan fails or a record is corrupt.
    pub async fn list(client: &Client) -> Result<Vec<BackupTask>> {
        records::scan_records(client, PREFIX).await
    }

    pub(super) async fn read(client: &Client, location: &str) -> Result<Option<BackupTask>> {
        let tasks: Vec<BackupTask> = records::scan_records(client, &key(location)).await?;
        Ok(tasks.into_iter().find(|task| task.location == location))
    }

    /// Returns the earliest timestamp that can be restored, if it is known.
    pub fn earliest(&self) -> Option<Timestamp> {
        self.state.earliest
    }

    /// Returns the latest timestamp that can be restored.
    pub fn until(&self) -> Timestamp {
        Timestamp(self.last.to)
    }

    /// Returns the bounds of the latest period that cannot be restored, because the log has lost it.
    pub fn gap(&self) -> Option<(Timestamp, Timestamp)> {
        self.state.gap
    }

    /// Returns whether a late commit or a recovery of the cluster has stopped the task.
    pub fn is_stopped(&self) -> bool {
        self.incident.is_some() || self.is_forked
    }

    /// Returns whether a scheduled backup waits for its next run.
    pub fn is_idle(&self) -> bool {
        self.schedule.is_periodic && self.state.snapshot.is_none() && !self.state.needs_base
    }

    /// Returns the error of a part of the task whose last attempt has failed.
    pub fn last_error(&self) -> Option<&str> {
        self.error
            .as_deref()
            .or(self.state.snapshot_error.as_deref())
            .or(self.state.retention_error.as_deref())
    }

    /// Describes what the task is doing, or why it cannot write.
    pub fn status(&self) -> &str {
        match &self.error {
            Some(error) => error.as_str(),
            None if self.state.needs_base => "taking a new full backup, because the log cannot continue",
            None if !self.schedule.is_periodic => "continuous",
            None if self.state.snapshot_error.is_some() => "retrying",
            None if self.state.snapshot.is_some() => "running",
            None => "scheduled",
        }
    }

    pub fn subject(&self) -> String {
        format!("{} to {}", self.scope, self.location)
    }

    /// Returns the newest state that the task has backed up completely.
    pub(super) fn last_backup(&self) -> LastBackup {
        let ts =
            self.incident.map_or(self.until(), |incident| self.until().min(Timestamp(incident.commit_ts)));
        LastBackup { ts, subject: self.subject() }
    }

    /// Returns the oldest timestamp that the location must be able to restore for the task to go on.
    pub(super) fn oldest_in_use(&self) -> Timestamp {
        self.state.snapshot.map_or(Timestamp::MAX, Segment::since).min(self.last.since())
    }
}

/// Returns the incident that has stopped a location's task, which may not be recorded in the location yet.
pub(super) async fn incident(client: &Client, location: &str) -> Result<Option<Incident>> {
    Ok(BackupTask::read(client, location).await?.and_then(|task| task.incident))
}

/// Defines the location's task, which starts from segment `last`. An existing log that can still continue
/// from its own position continues from there, with the new credentials and schedule.
pub(super) async fn begin(
    client: &Client,
    backup: &Backup,
    storage: &BackupStorage,
    scope: &BackupScope,
    last: Segment,
    mut schedule: Schedule,
    progress: &BackupProgress,
) -> Result<()> {
    let location = &storage.location;
    let holds = TaskHolds::new(client, &storage.location);
    let segments = Segment::list(storage).await?;
    let newest_full = segments.iter().find(|segment| segment.from == 0).map_or(last.to, |full| full.to);
    schedule.start(Timestamp(last.to), Timestamp(newest_full));
    // The versions must outlast the wait for the next incremental backup.
    let wait_s = schedule.interval_s().filter(|_| schedule.has_incrementals()).unwrap_or_default();
    let keep_s = backup.options.keep_hours.unwrap_or(KEEP_HOURS).saturating_mul(3600);
    let keep_s = keep_s.max(RESUME_TTL_S).saturating_add(wait_s);
    let is_running_log =
        |task: &BackupTask| !task.is_stopped() && !task.schedule.is_periodic && !task.state.needs_base;
    let existing = BackupTask::read(client, location).await?.filter(is_running_log);
    let continues = match existing {
        Some(existing) if last.from != 0 && !schedule.is_periodic => {
            holds.log.hold(existing.until(), keep_s).await?
        }
        _ => false,
    };
    let new = BackupTask {
        location: location.clone(),
        error: None,
        incident: None,
        cluster_id: client.cluster_id().get(),
        is_forked: false,
        url: backup.url.clone(),
        key: storage.key,
        scope: scope.clone(),
        last,
        keep_s,
        schedule,
        mb_per_s: backup.options.mb_per_s,
        concurrency: Some(progress.concurrency as u64),
        generation: rand::random(),
        runner: None,
        state: TaskState {
            earliest: segments.last().map(|first| Timestamp(first.to)),
            ..TaskState::default()
        },
    };
    records::update(client, &key(location), |stored: Option<BackupTask>| {
        let mut task = BackupTask { runner: stored.as_ref().and_then(|stored| stored.runner), ..new.clone() };
        if let Some(stored) = stored.filter(|stored| continues && is_running_log(stored)) {
            task.last = stored.last;
            task.state = TaskState { snapshot_error: None, retention_error: None, ..stored.state };
        }
        Some(task)
    })
    .await?;
    // The statement's own safe point has kept these versions so far.
    if !continues {
        holds.keep_changes(&new, last).await?;
    }
    release_unused(client, location).await?;
    ServiceSafePoint::new(client, "backup", location).release().await
}

/// Stops the tasks that began before the cluster was recovered. Their locations may hold writes that the
/// cluster has lost, which further segments would hide.
///
/// # Errors
///
/// Fails if a task cannot be read or written.
pub async fn enter_timeline(client: &Client) -> Result<()> {
    let cluster_id = client.cluster_id().get();
    let error = "stopped: the cluster was recovered. The backup may hold writes that the cluster has lost; restore \
                 them, then run BACKUP again";
    let stop = |task: BackupTask| {
        if task.cluster_id == cluster_id {
            task
        } else {
            BackupTask { is_forked: true, error: Some(error.to_owned()), ..task }
        }
    };
    for task in BackupTask::list(client).await? {
        records::update(client, &key(&task.location), |stored: Option<BackupTask>| stored.map(stop)).await?;
    }
    Ok(())
}

/// Executes BACKUP STOP: deletes the location's task and releases its safe points. Returns whether it had a
/// task.
///
/// # Errors
///
/// Fails if the URL is invalid, or on a storage or PD error.
pub async fn stop(client: &Client, url: &str) -> Result<bool> {
    let location = BackupStorage::parse_location(url)?.1;
    let mut stopped = None::<LastBackup>;
    records::update(client, &key(&location), |stored: Option<BackupTask>| {
        stopped = stored.as_ref().map(BackupTask::last_backup);
        None
    })
    .await?;
    if let Some(stopped) = &stopped {
        stopped.record(client).await;
    }
    release_unused(client, &location).await?;
    for purpose in ["backup", PENDING] {
        ServiceSafePoint::new(client, purpose, &location).release().await?;
    }
    Ok(stopped.is_some())
}

/// Returns the cluster's most recent backup, among the finished backups and the backups of existing tasks.
///
/// # Errors
///
/// Fails if the records cannot be read.
pub async fn last_backup(client: &Client) -> Result<Option<LastBackup>> {
    let (finished, tasks) = tokio::try_join!(LastBackup::read(client), BackupTask::list(client))?;
    let backups = finished.into_iter().chain(tasks.iter().map(BackupTask::last_backup));
    Ok(backups.max_by_key(|backup| backup.ts))
}
