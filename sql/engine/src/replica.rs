//! Replication as a kind of [job](rutile_cluster::jobs), and its status, which any server can read.
//!
//! The job itself is a client of the MySQL protocol, in [`rutile_replication`]. Each
//! attempt gets an epoch, and a port on the loopback interface that admits only a secret user name. The
//! sessions on that port carry the epoch's [`ReplicaFence`].

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, TryFutureExt};
use parking_lot::Mutex;
use rutile_base::clock;
use rutile_base::redact::UserData;
use rutile_catalog::Catalog;
use rutile_catalog::meta::replica::{Progress, Record, ReplicaFence};
use rutile_client::Snapshot;
use rutile_cluster::jobs::{Attempt, JobKey, JobKind, PendingJob, Placement, Servers};
use rutile_cluster::tasks::{ClusterTask, FailoverDelay};
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_executor::bulk::ranges;
use rutile_proto::ids::Timestamp;
use rutile_proto::release::Release;
use rutile_replication::host::{AttemptInputs, Failure, HostFuture, ReplicaHost};
use rutile_schema::model::replica::{
    BinlogPosition, Checkpoint, Hold, RecopyRequest, ReplicaJob, ReplicaReport, ReplicaState, ReplicaStatus,
    SourceTable, StatementId,
};
use rutile_schema::model::variables::StoredVariables;
use rutile_schema::model::{CatalogChange, InfoSchema};
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};

use crate::instance::Instance;
use crate::instance::connection::ConnectionHandle;

/// Interval between checks whether this server should run the job.
const TICK: Duration = Duration::from_millis(250);
const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// Interval at which a report is stored even if it has not changed.
const HEARTBEAT_MS: u64 = 2_000;
/// Age from which a report no longer shows that the source answers.
const REPORT_AGE_MS_MAX: u64 = 6_000;
/// Duration of a hold that is not renewed.
const HOLD_MS: u64 = 5_000;
const NOTES_MAX: usize = 200;
const NOTE_CHARS_MAX: usize = 500;

/// Serves a connection to the private port of an attempt.
pub type Acceptor = Box<dyn Fn(TcpStream, SocketAddr, Arc<Applier>) + Send + Sync>;

/// The stored form of a report.
#[derive(Clone, Default, Serialize, Deserialize)]
struct StoredReport {
    run: u64,
    updated_ms: u64,
    report: ReplicaReport,
}

/// The stored form of a hold.
#[derive(Clone, Serialize, Deserialize)]
struct StoredHold {
    created_ms: u64,
    hold: Hold,
}

/// The SQL server's side of one attempt.
pub struct Applier {
    instance: Arc<Instance>,
    job: ReplicaJob,
    pub(crate) fence: Arc<ReplicaFence>,
    /// The user name that the private port admits.
    user: String,
    connections: Mutex<Vec<Weak<ConnectionHandle>>>,
    report: Arc<Mutex<ReplicaReport>>,
    notes: Mutex<Vec<String>>,
}

impl Applier {
    /// Returns whether a client of the private port belongs to the attempt.
    pub fn admits(&self, user: &str) -> bool {
        let difference =
            user.bytes().zip(self.user.bytes()).fold(0, |bits, (given, own)| bits | (given ^ own));
        user.len() == self.user.len() && difference == 0
    }

    /// Registers a connection, to be closed when the attempt ends.
    pub(crate) fn add_connection(&self, connection: &Arc<ConnectionHandle>) {
        let mut connections = self.connections.lock();
        connections.retain(|connection| connection.strong_count() > 0);
        connections.push(Arc::downgrade(connection));
    }

    fn close_connections(&self) {
        for connection in self.connections.lock().iter().filter_map(Weak::upgrade) {
            // A schema job then continues, and the next attempt waits for it.
            connection.mark_disconnected();
            connection.kill();
        }
    }

    /// Stores the report and the notes, if they differ from the `stored` report and number of notes or those
    /// are old.
    async fn publish(&self, stored: &mut (StoredReport, usize)) -> Result<()> {
        let client = &self.instance.client;
        let run = self.job.run().unwrap_or_default();
        let report = StoredReport { run, updated_ms: clock::now_ms(), report: self.report.lock().clone() };
        let notes = Some(self.notes.lock().clone()).filter(|notes| notes.len() != stored.1);
        if let Some(count) = notes.as_ref().map(Vec::len) {
            Record::Notes.write(client, &self.job, notes).await?;
            stored.1 = count;
        }
        if report.report != stored.0.report || report.updated_ms.abs_diff(stored.0.updated_ms) >= HEARTBEAT_MS
        {
            Record::Report.write(client, &self.job, Some(report.clone())).await?;
            stored.0 = report;
        }
        Ok(())
    }

    async fn read_hold(&self) -> Result<Option<Hold>> {
        let snapshot = self.instance.client.snapshot(Timestamp::MAX);
        let stored: Option<StoredHold> = Record::Hold.read(&snapshot, &self.job).await?;
        // The clock may have been set back.
        Ok(stored
            .filter(|stored| stored.created_ms.abs_diff(clock::now_ms()) < HOLD_MS)
            .map(|stored| stored.hold))
    }
}

impl ReplicaHost for Applier {
    fn save(&self, checkpoint: Checkpoint) -> HostFuture<'_, ()> {
        self.fence
            .save(&self.instance.client, &self.job, checkpoint)
            .map_err(|error| error.to_string())
            .boxed()
    }

    fn advance(&self, position: BinlogPosition) -> HostFuture<'_, ()> {
        self.fence.advance(&self.instance.client, position).map_err(|error| error.to_string()).boxed()
    }

    fn roll_back_ranges(&self) -> HostFuture<'_, ()> {
        Box::pin(async {
            let rolled_back = ranges::roll_back(&self.fence, &self.instance.catalog).await;
            let keys = rolled_back.map_err(|error| error.to_string())?;
            if keys > 0 {
                tracing::warn!(keys, "replication has rolled back unfinished ranges");
            }
            Ok(())
        })
    }

    fn name_statement(&self, statement: Option<StatementId>) {
        *self.fence.statement.lock() = statement;
    }

    fn request_recopy(&self, tables: Vec<SourceTable>) -> HostFuture<'_, bool> {
        Box::pin(async move {
            if Release::enabled() < Release(0, 6, 0) {
                return Ok(false);
            }
            let requested = change_job(&self.instance.catalog, |current, schema, revision| {
                match current.as_mut().filter(|current| **current == self.job) {
                    Some(job) => request_recopy(job, tables.clone(), schema, revision),
                    // The next run meets the same statement.
                    None => Ok(()),
                }
            });
            requested.await.map(|()| true).map_err(|error| error.to_string())
        })
    }

    fn hold(&self) -> HostFuture<'_, Option<Hold>> {
        self.read_hold().map_err(|error| error.to_string()).boxed()
    }

    fn note(&self, text: String) {
        let text: String = text.chars().take(NOTE_CHARS_MAX).collect();
        let mut notes = self.notes.lock();
        if notes.contains(&text) {
            return;
        }
        tracing::warn!(note = UserData(&text).to_string(), "replication has skipped or translated something");
        if notes.len() < NOTES_MAX {
            notes.push(text);
        } else if notes.len() == NOTES_MAX {
            notes.push("further notes are only in the log of the SQL server that runs the job".to_owned());
        }
    }
}

/// The job that copies and follows another server.
pub struct Replication {
    pub instance: Arc<Instance>,
    pub acceptor: Acceptor,
}

impl JobKind for Replication {
    fn name(&self) -> &'static str {
        "replication"
    }

    fn next_poll(&self) -> BoxFuture<'_, ()> {
        Box::pin(tokio::time::sleep(TICK))
    }

    fn pending<'a>(self: Arc<Self>, _: &'a Servers<'_>) -> BoxFuture<'a, Result<Vec<PendingJob>>> {
        let mut jobs = Vec::new();
        // The settings of a job cannot change during a run.
        if let Some(job) = self.instance.catalog.snapshot().replica_job()
            && let Some(run) = job.run()
            && !self.instance.drain.closing.is_cancelled()
        {
            // A new attempt repeats the unfinished part of a copy or of a large transaction.
            let placement = Placement::WhileAssigned {
                task: ClusterTask::Replication,
                delay: FailoverDelay::UntilLeaseExpires,
            };
            let job = job.clone();
            let resume =
                move |attempt| async move { replicate(&self.instance, job, &self.acceptor, attempt).await };
            jobs.push(PendingJob::new(JobKey::Replication, placement, resume).with_revision(run));
        }
        Box::pin(std::future::ready(Ok(jobs)))
    }
}

/// Runs the job in a new epoch, until it fails or the attempt is stopped.
async fn replicate(
    instance: &Arc<Instance>,
    job: ReplicaJob,
    acceptor: &Acceptor,
    attempt: Attempt,
) -> Result<()> {
    let client = &instance.client;
    let no_port =
        |error: std::io::Error| Error::internal(format!("cannot listen on the loopback interface: {error}"));
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(no_port)?;
    let address = listener.local_addr().map_err(no_port)?;
    let (fence, progress) = ReplicaFence::claim(client, &job, attempt.claimant()).await?;
    let snapshot = client.snapshot(client.timestamp().await?);
    let state: String = Record::State.read_of_any_job(&snapshot).await?.unwrap_or_default();
    let notes: Vec<String> = Record::Notes.read(&snapshot, &job).await?.unwrap_or_default();
    let report = ReplicaReport { source: None, lag_s: None, ..read_report(&snapshot, &job).await? };
    let mut stored = (StoredReport::default(), notes.len());
    let applier = Arc::new(Applier {
        instance: Arc::clone(instance),
        job: job.clone(),
        fence: Arc::new(fence),
        user: hex::encode(rand::random::<[u8; 16]>()),
        connections: Mutex::default(),
        report: Arc::new(Mutex::new(report)),
        notes: Mutex::new(notes),
    });
    let inputs = AttemptInputs {
        job: job.clone(),
        checkpoint: Checkpoint {
            position: progress.position,
            is_copied: progress.is_copied,
            recopied: progress.recopied,
            state,
        },
        applied_statement: progress.statement,
        address,
        user: applier.user.clone(),
        report: Arc::clone(&applier.report),
    };
    let running = rutile_replication::replicate(inputs, Arc::clone(&applier) as Arc<dyn ReplicaHost>);
    let accepting = async {
        loop {
            match listener.accept().await {
                Ok((stream, peer)) => acceptor(stream, peer, Arc::clone(&applier)),
                Err(_) => tokio::time::sleep(TICK).await,
            }
        }
    };
    let reporting = async {
        loop {
            if let Err(error) = applier.publish(&mut stored).await {
                tracing::debug!(%error, "cannot store the replication status");
            }
            if !attempt.pause(REPORT_INTERVAL).await {
                return;
            }
        }
    };
    let failure = tokio::select! {
        ended = catch_panic("replication", running.map(Ok)) => {
            Some(ended.unwrap_or_else(|panic| Failure { message: panic.to_string(), is_final: true }))
        }
        () = accepting => None,
        () = reporting => None,
    };
    applier.close_connections();
    let Some(Failure { message, is_final }) = failure else { return Ok(()) };
    // An attempt that has been deposed may have mistaken the work of its successor for a divergence.
    applier.fence.resign(client).await?;
    {
        let mut report = applier.report.lock();
        report.source = None;
        report.lag_s = None;
        // A final error belongs to the job's state. In the report, it would announce a retry.
        report.error = (!is_final).then(|| message.clone());
    }
    applier.publish(&mut stored).await?;
    if !is_final {
        return Err(Error::internal(message));
    }
    tracing::error!(error = UserData(&message).to_string(), "replication has stopped");
    change_job(&instance.catalog, |current, _, _| {
        if let Some(current) = current.as_mut().filter(|current| **current == job) {
            current.state = ReplicaState::Failed { error: message.clone() };
        }
        Ok(())
    })
    .await
}

/// Changes the job's definition, and waits until all servers have loaded the change. `change` also gets the
/// schema and the new revision, and may run several times.
///
/// # Errors
///
/// Returns the error of `change`, or fails if the catalog change cannot be committed.
pub(crate) async fn change_job(
    catalog: &Catalog,
    mut change: impl FnMut(&mut Option<ReplicaJob>, &InfoSchema, u64) -> Result<()> + Send,
) -> Result<()> {
    let changed = catalog.change_and_sync(|schema| {
        let mut variables = StoredVariables::clone(schema.variables());
        variables.revision += 1;
        change(&mut variables.replica, schema, variables.revision)?;
        if Release::enabled() < Release(0, 6, 0) && variables.replica.as_ref().is_some_and(ReplicaJob::needs_release_0_6) {
            return Err(Error::not_supported(
                "table filters, rate limits, changed text and copying a table again before the upgrade is finalized",
            ));
        }
        if variables.replica.as_ref() == schema.replica_job() {
            return Ok(Vec::new());
        }
        crate::instance::cutover::update_former_job(&mut variables, schema.replica_job());
        Ok(vec![CatalogChange::PutVariables(Arc::new(variables))])
    });
    changed.await
}

/// Records that tables must be copied again. A running job begins a new run, because the definition of a
/// run does not change.
///
/// # Errors
///
/// Fails if the job does not follow the database of a table.
pub(crate) fn request_recopy(
    job: &mut ReplicaJob,
    tables: Vec<SourceTable>,
    schema: &InfoSchema,
    revision: u64,
) -> Result<()> {
    if let Some(table) = tables.iter().find(|table| !schema.is_replicated(&table.database)) {
        return Err(Error::ReplicaRefused {
            reason: format!("the job does not follow the database {}", table.database),
        });
    }
    job.recopies.retain(|request| !tables.contains(&request.table));
    job.recopies.extend(tables.into_iter().map(|table| RecopyRequest { table, revision }));
    if job.run().is_some() {
        job.state = ReplicaState::Running { run: revision };
    }
    Ok(())
}

/// Places, renews or, for `None`, ends the hold on the job.
///
/// # Errors
///
/// Fails if there is no job, or the record cannot be written.
pub(crate) async fn set_hold(instance: &Instance, hold: Option<Hold>) -> Result<()> {
    let job = instance.catalog.snapshot().replica_job().cloned().ok_or(Error::NotAReplica)?;
    let stored = hold.map(|hold| StoredHold { created_ms: clock::now_ms(), hold });
    Record::Hold.write(&instance.client, &job, stored).await
}

/// Reads the report, without what is no longer true.
async fn read_report(snapshot: &Snapshot, job: &ReplicaJob) -> Result<ReplicaReport> {
    let stored: Option<StoredReport> = Record::Report.read(snapshot, job).await?;
    let StoredReport { run, updated_ms, mut report } = stored.unwrap_or_default();
    let is_current = job.run() == Some(run);
    if !is_current {
        report.error = None;
    }
    if !is_current || clock::now_ms() > updated_ms + REPORT_AGE_MS_MAX {
        report.source = None;
        report.lag_s = None;
    }
    Ok(report)
}

/// Reads the status of the job, if there is one, as of `ts` or else now.
///
/// # Errors
///
/// Fails if its records cannot be read.
pub fn status(instance: &Instance, ts: Option<Timestamp>) -> BoxFuture<'_, Result<Option<ReplicaStatus>>> {
    Box::pin(async move {
        let Some(job) = instance.catalog.snapshot().replica_job().cloned() else { return Ok(None) };
        let ts = match ts {
            Some(ts) => ts,
            None => instance.client.timestamp().await?,
        };
        read_status(&instance.client.snapshot(ts), job).await.map(Some)
    })
}

/// Reads the status of a job in a snapshot. This needs no SQL server.
///
/// # Errors
///
/// Fails if its records cannot be read.
pub async fn read_status(snapshot: &Snapshot, job: ReplicaJob) -> Result<ReplicaStatus> {
    let Progress { position, is_copied, recopied, .. } = Progress::read(snapshot, &job).await?;
    let is_recopying = is_copied && recopied < job.recopy_revision();
    let report = read_report(snapshot, &job).await?;
    let notes: Vec<String> = Record::Notes.read(snapshot, &job).await?.unwrap_or_default();
    Ok(ReplicaStatus {
        settings: job.settings,
        state: job.state,
        position,
        is_copied: is_copied && !is_recopying,
        is_recopying,
        report,
        notes,
    })
}
