//! Continuous (log) backup. Every few seconds, one SQL server writes a segment with all new versions.
//! Tasks are stored as JSON under the key `mbackup` + location.
//!
//! The versions come from a change feed, which is dropped when a segment fails and reopened at the last one.
//! Until a segment is written, the log is just the stores' MVCC versions, protected from GC by a service safe
//! point. The backup storage, a store or a server may therefore be unavailable for hours. If two servers both
//! do this, they write overlapping segments, which is harmless.
//!
//! A late commit or a recovery of the cluster stops a task until a BACKUP statement starts it again from a full backup.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_client::{Client, Timestamp};
use serde::{Deserialize, Serialize};

use super::definitions::BackupScope;
use super::incident::Incident;
use super::last::LastBackup;
use super::policy::StoragePolicy;
use super::progress::BackupProgress;
use super::segment::Segment;
use super::storage::BackupStorage;
use super::{ServiceSafePoint, export};
use rutile_catalog::change_cursor::ChangeCursor;
use rutile_catalog::{Catalog, ClusterTask, meta};
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};

const PREFIX: &[u8] = rutile_proto::reserved::LOG_BACKUPS;
const INTERVAL: Duration = Duration::from_secs(5);

/// A continuous backup task. Its credentials and encryption key are stored with the same protection as the
/// rows that they guard.
#[derive(Clone, Serialize, Deserialize)]
pub struct LogBackup {
    #[serde(rename = "place")]
    pub location: String,
    /// The error from the last attempt to write a segment, if it failed.
    pub error: Option<String>,
    /// The gap that has stopped the task.
    #[serde(default)]
    incident: Option<Incident>,
    /// The cluster's ID when the task began.
    #[serde(default)]
    cluster_id: u64,
    /// Whether a recovery of the cluster has stopped the task.
    #[serde(default)]
    is_forked: bool,
    url: String,
    key: Option<[u8; 32]>,
    scope: BackupScope,
    last: Segment,
    /// Retention time of versions while the backup storage is unavailable, in seconds.
    keep_s: u64,
}

fn key(location: &str) -> Vec<u8> {
    [PREFIX, location.as_bytes()].concat()
}

impl LogBackup {
    /// Lists all continuous backup tasks.
    ///
    /// # Errors
    ///
    /// Fails if the scan fails or a record is corrupt.
    pub async fn list(client: &Client) -> Result<Vec<LogBackup>> {
        meta::scan_records(client, PREFIX).await
    }

    /// Returns the latest timestamp that can be restored.
    pub fn until(&self) -> Timestamp {
        Timestamp(self.last.to)
    }

    /// Returns whether a late commit or a recovery of the cluster has stopped the task.
    pub fn is_stopped(&self) -> bool {
        self.incident.is_some() || self.is_forked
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

    async fn write_next_segment(
        &self,
        catalog: &Catalog,
        storage: &Result<BackupStorage>,
        changes: &mut Option<ChangeCursor>,
    ) -> Result<()> {
        let client = catalog.client();
        if let Some(incident) = self.incident {
            ServiceSafePoint::new(client, "log", &self.location).release().await?;
            return incident.record(storage.as_ref().map_err(Error::clone)?).await;
        }
        if self.is_forked {
            return ServiceSafePoint::new(client, "log", &self.location).release().await;
        }
        let segment = Segment { to: client.timestamp().await?.0, from: self.last.to, is_log: true };
        let error = match storage {
            Ok(storage) => {
                let progress = BackupProgress::new(&Default::default(), usize::MAX);
                let written = export::write(
                    catalog,
                    storage,
                    &self.scope,
                    segment,
                    Some(self.last),
                    &progress,
                    changes,
                );
                match written.await {
                    Err(error @ Error::LateCommit { commit_ts, .. }) => {
                        return self.stop_at_incident(client, storage, commit_ts, &error).await;
                    }
                    result => result.err().map(|error| error.to_string()),
                }
            }
            Err(error) => {
                *changes = None;
                Some(error.to_string())
            }
        };
        let last = if error.is_none() { segment } else { self.last };
        if let Some(error) = error.as_ref().filter(|_| self.error.is_none()) {
            tracing::warn!(error, "continuous backup is falling behind");
        }
        let mut is_current = false;
        meta::update(client, &key(&self.location), |stored: Option<LogBackup>| {
            is_current = stored.as_ref().is_some_and(|task| task.last == self.last && !task.is_stopped());
            stored
                .map(|task| if is_current { LogBackup { last, error: error.clone(), ..task } } else { task })
        })
        .await?;
        if is_current && error.is_none() {
            let safe_point = ServiceSafePoint::new(client, "log", &self.location);
            safe_point.hold(Timestamp(last.to), self.keep_s).await?;
            // BACKUP STOP may have released the safe point since the update, and would not do so again.
            if LogBackup::list(client).await?.iter().all(|log| log.location != self.location) {
                return safe_point.release().await;
            }
            // Release the safe point of the last snapshot backup: an incremental backup would now start from
            // this segment.
            ServiceSafePoint::new(client, "backup", &self.location).release().await?;
        }
        Ok(())
    }

    /// Stops the task on all servers, and records the gap in its location.
    async fn stop_at_incident(
        &self,
        client: &Client,
        storage: &BackupStorage,
        commit_ts: u64,
        cause: &Error,
    ) -> Result<()> {
        tracing::error!(error = %cause, location = self.location, "a continuous backup has stopped: run BACKUP again");
        let (key, error) = (key(&self.location), format!("stopped: {cause}. Run BACKUP again"));
        let store = || async {
            let incident = Incident { commit_ts, detected_ts: client.timestamp().await?.0 };
            let stop = |task| LogBackup { error: Some(error.clone()), incident: Some(incident), ..task };
            meta::update(client, &key, |stored: Option<LogBackup>| stored.map(stop)).await?;
            Ok::<_, Error>(incident)
        };
        // The next segment would continue after the gap, so this must not give up.
        loop {
            match store().await {
                Ok(incident) => return incident.record(storage).await,
                Err(error) => {
                    tracing::warn!(%error, "failed to store a continuous backup's incident; will retry")
                }
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// Returns the incident that has stopped a location's task, which may not be recorded in the location yet.
pub(super) async fn incident(client: &Client, location: &str) -> Result<Option<Incident>> {
    Ok(LogBackup::list(client)
        .await?
        .iter()
        .find(|log| log.location == location)
        .and_then(|log| log.incident))
}

/// Starts a continuous backup from segment `last`. An existing task that can still continue from its own
/// position does so, with the new credentials.
pub(super) async fn begin(
    client: &Client,
    url: &str,
    storage: &BackupStorage,
    scope: &BackupScope,
    last: Segment,
    keep_s: u64,
) -> Result<()> {
    let (location, safe_point) =
        (storage.location.clone(), ServiceSafePoint::new(client, "log", &storage.location));
    let existing =
        LogBackup::list(client).await?.into_iter().find(|log| log.location == location && last.from != 0);
    let last = match existing {
        Some(existing) if !existing.is_stopped() && safe_point.hold(existing.until(), keep_s).await? => {
            existing.last
        }
        _ => last,
    };
    safe_point.hold(Timestamp(last.to), keep_s).await?;
    let log = LogBackup {
        location,
        error: None,
        incident: None,
        cluster_id: client.cluster_id().get(),
        is_forked: false,
        url: url.to_owned(),
        key: storage.key,
        scope: scope.clone(),
        last,
        keep_s,
    };
    meta::update(client, &key(&log.location), |_| Some(log.clone())).await
}

/// Stops the tasks that began before the cluster was recovered. Their locations may hold writes that the cluster has
/// lost, which further segments would hide.
///
/// # Errors
///
/// Fails if a task cannot be read or written.
pub async fn enter_timeline(client: &Client) -> Result<()> {
    let cluster_id = client.cluster_id().get();
    let error = "stopped: the cluster was recovered. The backup may hold writes that the cluster has lost; restore \
                 them, then run BACKUP again";
    let stop = |task: LogBackup| match task.cluster_id == cluster_id {
        true => task,
        false => LogBackup { is_forked: true, error: Some(error.to_owned()), ..task },
    };
    for task in LogBackup::list(client).await? {
        meta::update(client, &key(&task.location), |stored: Option<LogBackup>| stored.map(stop)).await?;
    }
    Ok(())
}

/// Executes BACKUP STOP: deletes the location's task and releases its safe points. Returns whether it had a
/// continuous backup.
///
/// # Errors
///
/// Fails if the URL is invalid, or on a storage or PD error.
pub async fn stop(client: &Client, url: &str) -> Result<bool> {
    let (location, mut stopped) = (BackupStorage::parse_location(url)?.1, None::<LastBackup>);
    meta::update(client, &key(&location), |stored: Option<LogBackup>| {
        stopped = stored.as_ref().map(LogBackup::last_backup);
        None
    })
    .await?;
    if let Some(stopped) = &stopped {
        stopped.record(client).await;
    }
    for purpose in ["log", "backup", "pending"] {
        ServiceSafePoint::new(client, purpose, &location).release().await?;
    }
    Ok(stopped.is_some())
}

/// Runs the continuous backup loop until the future is dropped.
pub fn run(catalog: Arc<Catalog>, policy: StoragePolicy) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let (mut storages, mut cursors) = (HashMap::new(), HashMap::new());
        loop {
            tokio::time::sleep(INTERVAL).await;
            let tick = tick(&catalog, &policy, &mut storages, &mut cursors);
            if let Err(error) = catch_panic("continuous backups", tick).await {
                tracing::debug!(%error, "continuous backup iteration failed; will retry");
            }
        }
    })
}

/// Writes the next segment of every task. A task whose URL this server does not accept reports that as its
/// error, and does not stop the others.
async fn tick(
    catalog: &Catalog,
    policy: &StoragePolicy,
    storages: &mut HashMap<String, Result<BackupStorage>>,
    cursors: &mut HashMap<String, Option<ChangeCursor>>,
) -> Result<()> {
    // Only the feeds of the tasks that run now are kept.
    let mut previous = std::mem::take(cursors);
    let logs = LogBackup::list(catalog.client()).await?;
    storages.retain(|url, storage| storage.is_ok() && logs.iter().any(|log| log.url == *url));
    if logs.is_empty() || !catalog.is_assigned(ClusterTask::ContinuousBackup).await? {
        return Ok(());
    }
    for log in &logs {
        let open = || BackupStorage::open(&log.url, policy);
        if let Ok(storage) = storages.entry(log.url.clone()).or_insert_with(open) {
            storage.key = log.key;
        }
    }
    let mut changes: Vec<_> = logs.iter().map(|log| previous.remove(&log.location).flatten()).collect();
    drop(previous);
    let mut writes = Vec::new();
    for (log, changes) in logs.iter().zip(&mut changes) {
        writes.push(log.write_next_segment(catalog, &storages[&log.url], changes));
    }
    let results = futures::future::join_all(writes).await;
    cursors.extend(logs.into_iter().map(|log| log.location).zip(changes));
    results.into_iter().collect()
}
