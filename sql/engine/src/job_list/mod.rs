//! The list of the cluster's jobs, for SHOW JOBS, the console and `rutile doctor`. An account sees a job if
//! the statement of its kind would show the job.
//!
//! | Kind | Statement | Source |
//! |---|---|---|
//! | Schema change, clone | ADMIN SHOW DDL JOBS | The job records |
//! | Backup, restore, import, export | SHOW BACKUPS and its relatives | The task records |
//! | Row expiry | `RUTILE_TTL_STATUS` | The record of each table |
//! | Statistics | SHOW STATS_META | The memory of each server |
//! | Binlog | SHOW BINARY LOG STATUS | The head of the log |
//! | Replication | SHOW REPLICA STATUS | The job's definition and report |

mod status;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use rutile_auth::GlobalPrivilege as Global;
use rutile_auth::SecurityContext;
use rutile_backup::format_utc;
use rutile_backup::task::BackupTask;
use rutile_catalog::meta;
use rutile_catalog::meta::ttl_jobs;
use rutile_cluster::background_task::BackgroundTask;
use rutile_cluster::jobs::{FencedRecord, ProgressReport};
use rutile_cluster::peers::PeerRequest;
use rutile_cluster::tasks::{ClusterTask, FailoverDelay, ServerView};
use rutile_error::Result;
use rutile_proto::ids::Timestamp;
use rutile_proto::release::Release;
use rutile_schema::model::TableKey;
use rutile_schema::model::job::JobState;
use rutile_schema::model::replica::ReplicaState;
use rutile_statistics::history::AnalysisRecord;
use serde::{Deserialize, Serialize};

pub use self::status::{JobStatus, JobType, Phase};
use crate::instance::Instance;
use crate::replica;
use crate::variables::value_by_name;

/// Any of these privileges shows the schema changes and clones.
pub(crate) const SHOW_DDL_JOBS: &[Global] = &[Global::SUPER];
/// Any of these privileges shows the backups, restores, imports and exports.
pub(crate) const SHOW_TASKS: &[Global] = &[Global::PROCESS, Global::BACKUP_ADMIN];
/// Any of these privileges shows the state of the binary log and of replication.
pub(crate) const SHOW_REPLICATION: &[Global] = &[Global::SUPER, Global::REPLICATION_CLIENT];

/// The release that has the requests of this module. They are sent only once it has been enabled.
pub const FIRST_RELEASE: Release = Release(0, 6, 0);
/// Number of ended jobs of each kind that are listed.
const ENDED_JOBS_MAX: usize = 30;
/// Time for which the list waits for the analyses of another server.
const PEER_TIMEOUT: Duration = Duration::from_secs(1);

/// Asks a server for the analyses that it is running or has recently run.
#[derive(Clone, Serialize, Deserialize)]
struct ListAnalyses;

impl PeerRequest for ListAnalyses {
    const METHOD: &'static str = "list_analyses";
    type Response = Vec<AnalysisRecord>;
}

/// Asks a server for the cluster's jobs that have not ended and do not just wait for their next run.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListActiveJobs;

impl PeerRequest for ListActiveJobs {
    const METHOD: &'static str = "list_active_jobs";
    type Response = Result<Vec<JobStatus>, String>;
}

/// Answers the requests of the other servers, and of `rutile doctor`.
pub(crate) fn serve(instance: &Arc<Instance>) {
    instance.handle(|instance, ListAnalyses| instance.statistics.history().list());
    let shared = Arc::clone(instance);
    instance.catalog.peers().handle(move |ListActiveJobs| {
        let instance = Arc::clone(&shared);
        async move {
            let jobs = list(&instance, &SecurityContext::unrestricted()).await;
            let mut jobs = jobs.map_err(|error| error.to_string())?;
            jobs.retain(|job| !job.phase.has_ended() && job.phase != Phase::Scheduled);
            Ok(jobs)
        }
    });
}

/// Lists the jobs that an account may see: those that have not ended by kind, and then the newest ended jobs.
///
/// # Errors
///
/// Fails if the records cannot be read.
pub fn list<'a>(
    instance: &'a Instance,
    access: &'a SecurityContext,
) -> BoxFuture<'a, Result<Vec<JobStatus>>> {
    Box::pin(async move {
        let view = instance.catalog.membership().view().await?;
        let mut lister = Lister { instance, access, view, jobs: Vec::new() };
        let may_see = |one_of: &[Global]| access.has_any_global(one_of);
        if may_see(SHOW_DDL_JOBS) {
            lister.add_ddl_jobs().await?;
        }
        if may_see(SHOW_TASKS) {
            lister.add_backup_tasks().await?;
            lister.add_background_tasks().await?;
        }
        lister.add_row_expiry().await?;
        lister.add_analyses().await;
        if may_see(SHOW_REPLICATION) {
            lister.add_binlog().await?;
            lister.add_replication().await?;
        }
        if !may_see(&[Global::PROCESS, Global::SUPER]) {
            // No other statement shows such an account the servers, or the errors of other users' analyses.
            for job in &mut lister.jobs {
                job.server = None;
                job.error.take_if(|_| job.kind == JobType::Statistics);
            }
        }
        Ok(in_display_order(lister.jobs))
    })
}

/// Sorts the jobs, and leaves out the oldest ended jobs of each kind.
fn in_display_order(jobs: Vec<JobStatus>) -> Vec<JobStatus> {
    let (mut ended, mut listed): (Vec<_>, Vec<_>) = jobs.into_iter().partition(|job| job.phase.has_ended());
    listed.sort_by_key(|job| job.kind);
    ended.sort_by_key(|job| Reverse(job.started_ms));
    let mut counts: HashMap<&str, usize> = HashMap::new();
    for job in ended {
        let count = counts.entry(job.kind.name()).or_default();
        *count += 1;
        if *count <= ENDED_JOBS_MAX {
            listed.push(job);
        }
    }
    listed
}

struct Lister<'a> {
    instance: &'a Instance,
    access: &'a SecurityContext,
    view: ServerView,
    jobs: Vec<JobStatus>,
}

impl Lister<'_> {
    fn address_of(&self, server: u64) -> Option<String> {
        self.instance.catalog.peers().address_of(server)
    }

    /// Returns the address of the server to which a task is assigned.
    fn assignee(&self, task: ClusterTask, delay: FailoverDelay) -> Option<String> {
        self.address_of(self.view.assignment(delay).server_of(task)?)
    }

    async fn add_ddl_jobs(&mut self) -> Result<()> {
        let snapshot = self.instance.client.snapshot(Timestamp::MAX);
        for job in meta::jobs(&snapshot).await? {
            let phase = match job.state {
                JobState::Queueing => Phase::Queued,
                JobState::Running => Phase::Running,
                JobState::Paused => Phase::Paused,
                JobState::RollingBack => Phase::RollingBack,
                JobState::Done => Phase::Done,
                JobState::Cancelled => Phase::Cancelled,
                JobState::RolledBack => Phase::Failed,
            };
            let saved = if phase.has_ended() { None } else { meta::progress(&snapshot, job.id).await? };
            let progress = ProgressReport::of_ddl_job(&job, saved.as_ref());
            let kind = if job.cloning.is_some() { JobType::Clone } else { JobType::SchemaChange };
            let subject =
                if job.table.is_empty() { job.database } else { format!("{}.{}", job.database, job.table) };
            self.jobs.push(JobStatus {
                id: Some(job.id.0 as u64),
                server: self.address_of(job.server),
                percent: progress.percent,
                seconds_left: progress.seconds_left,
                started_ms: Some(job.created_ms as u64),
                details: job.kind,
                error: job.error.map(|error| error.message),
                ..JobStatus::new(kind, subject, phase)
            });
        }
        Ok(())
    }

    /// Adds the continuous and scheduled backups.
    async fn add_backup_tasks(&mut self) -> Result<()> {
        for task in BackupTask::list(&self.instance.client).await? {
            let phase = if task.is_stopped() {
                Phase::Stopped
            } else if task.last_error().is_some() {
                Phase::Retrying
            } else if task.is_idle() {
                Phase::Scheduled
            } else {
                Phase::Running
            };
            self.jobs.push(JobStatus {
                server: task.token().and_then(|server| self.address_of(server)),
                details: format!("{}, complete until {}", task.schedule, format_utc(task.until())),
                error: task.last_error().map(str::to_owned),
                ..JobStatus::new(JobType::Backup, task.subject(), phase)
            });
        }
        Ok(())
    }

    /// Adds the jobs that last as long as their statement or command.
    async fn add_background_tasks(&mut self) -> Result<()> {
        let kinds = [JobType::Backup, JobType::Restore, JobType::Import, JobType::Export];
        for task in BackgroundTask::list(&self.instance.client).await? {
            let Some(kind) = kinds.into_iter().find(|kind| kind.name() == task.kind) else { continue };
            let phase = match task.end.as_deref() {
                Some(BackgroundTask::DONE) => Phase::Done,
                Some(_) => Phase::Failed,
                None if task.is_running() => Phase::Running,
                None => Phase::Interrupted,
            };
            let progress = task.progress();
            self.jobs.push(JobStatus {
                percent: progress.percent,
                seconds_left: progress.seconds_left,
                started_ms: Some(task.started_ms),
                error: task.end.filter(|_| phase == Phase::Failed),
                ..JobStatus::new(kind, task.subject, phase)
            });
        }
        Ok(())
    }

    async fn add_row_expiry(&mut self) -> Result<()> {
        let schema = self.instance.catalog.snapshot();
        let records = ttl_jobs::load(&self.instance.client).await?;
        let is_enabled = value_by_name(&self.instance.globals(), "rutile_ttl_job_enable").is_on();
        let server = self.assignee(ClusterTask::RowExpiry, FailoverDelay::UntilUnresponsive);
        for (database, table) in schema.tables_with(TableKey::Expiring) {
            if !self.access.can_see_table(&database.name, &table.name) {
                continue;
            }
            let is_paused = !is_enabled
                || table.ttl.as_ref().is_none_or(|ttl| !ttl.enabled)
                || schema.is_replicated(&database.name);
            let record = records.get(&table.id);
            let phase = match record {
                _ if is_paused => Phase::Paused,
                Some(record) if record.error.is_some() => Phase::Retrying,
                Some(record) if record.cursor.is_some() => Phase::Running,
                _ => Phase::Scheduled,
            };
            self.jobs.push(JobStatus {
                server: server.clone().filter(|_| !is_paused),
                started_ms: record.map(|record| record.started_ms as u64),
                details: record.map(|record| format!("{} rows deleted", record.deleted)).unwrap_or_default(),
                error: record.and_then(|record| record.error.clone()),
                ..JobStatus::new(JobType::RowExpiry, format!("{}.{}", database.name, table.name), phase)
            });
        }
        Ok(())
    }

    /// Adds the analyses of the servers that answer.
    async fn add_analyses(&mut self) {
        let peers = self.instance.catalog.peers();
        let mut servers = vec![(peers.id(), Ok(self.instance.statistics.history().list()))];
        if Release::enabled() >= FIRST_RELEASE {
            servers.extend(peers.call_others(ListAnalyses, PEER_TIMEOUT).await);
        }
        let schema = self.instance.catalog.snapshot();
        for (server, records) in servers {
            for record in records.unwrap_or_default() {
                let Some((database, table)) = schema.table_by_id(record.table) else { continue };
                if !self.access.can_see_table(&database.name, &table.name) {
                    continue;
                }
                let phase = match record.outcome {
                    None => Phase::Running,
                    Some(Ok(())) => Phase::Done,
                    Some(Err(_)) => Phase::Failed,
                };
                self.jobs.push(JobStatus {
                    server: self.address_of(server),
                    percent: (phase == Phase::Done).then_some(100),
                    started_ms: Some(record.started_ms),
                    details: if record.is_automatic { "auto-analyze" } else { "analyze table" }.to_owned(),
                    error: record.outcome.and_then(Result::err),
                    ..JobStatus::new(JobType::Statistics, format!("{}.{}", database.name, table.name), phase)
                });
            }
        }
    }

    async fn add_binlog(&mut self) -> Result<()> {
        self.instance.binlog.refresh().await?;
        let state = self.instance.binlog.state();
        if !state.enabled {
            return Ok(());
        }
        let phase = if state.incident.is_some() { Phase::Stopped } else { Phase::Running };
        self.jobs.push(JobStatus {
            server: self.assignee(ClusterTask::Binlog, FailoverDelay::UntilUnresponsive),
            details: format!("{} bytes, lag {} s", state.size_bytes, state.lag.as_secs()),
            error: state.incident,
            ..JobStatus::new(JobType::Binlog, "sequencer".to_owned(), phase)
        });
        Ok(())
    }

    async fn add_replication(&mut self) -> Result<()> {
        let Some(status) = replica::status(self.instance, None).await? else { return Ok(()) };
        let phase = match status.state {
            ReplicaState::New | ReplicaState::Stopped => Phase::Paused,
            ReplicaState::Failed { .. } => Phase::Stopped,
            ReplicaState::Running { .. } if status.error().is_some() => Phase::Retrying,
            ReplicaState::Running { .. } => Phase::Running,
        };
        let databases = if status.settings.databases.is_empty() {
            "all databases".to_owned()
        } else {
            status.settings.databases.join(", ")
        };
        let position =
            status.position.as_ref().map(|position| format!(", at {position}")).unwrap_or_default();
        self.jobs.push(JobStatus {
            server: self
                .assignee(ClusterTask::Replication, FailoverDelay::UntilLeaseExpires)
                .filter(|_| status.is_running()),
            percent: (!status.is_copied).then(|| status.copy_percent()),
            details: format!("{}{position}", status.summary()),
            error: status.error().map(str::to_owned),
            ..JobStatus::new(
                JobType::Replication,
                format!("{databases} from {}", status.settings.hosts),
                phase,
            )
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unfinished_jobs_come_first_and_one_kind_does_not_displace_the_history_of_another() {
        let job = |kind, phase, started_ms| JobStatus {
            started_ms: Some(started_ms),
            ..JobStatus::new(kind, String::new(), phase)
        };
        let mut jobs: Vec<_> = (10..100).map(|ms| job(JobType::SchemaChange, Phase::Done, ms)).collect();
        jobs.extend([job(JobType::Restore, Phase::Failed, 2), job(JobType::Backup, Phase::Running, 1)]);
        let times: Vec<u64> = in_display_order(jobs).iter().filter_map(|job| job.started_ms).collect();
        assert_eq!(times, Vec::from_iter([1].into_iter().chain((70..100).rev()).chain([2])));
    }
}
