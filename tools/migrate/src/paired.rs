//! Both sides of a running job, for a process outside the cluster, and snapshots of them at exactly the same
//! position.
//!
//! 1. ADMIN HOLD REPLICA pauses the job, and the source's snapshot is taken.
//! 2. ADMIN HOLD REPLICA UNTIL lets the job apply up to that position, and the copy's snapshot is taken.
//! 3. ADMIN RELEASE REPLICA lets it go on. A hold that is not renewed expires, so a killed process delays it
//!    by seconds.
//!
//! Nothing relies on the hold. Each of the copy's transactions reads the job's position, and if that is not
//! the source's, all begins again.

use std::time::Duration;

use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_replication::scope::Scope;
use rutile_replication::snapshot::{BEGIN_SNAPSHOT, REPEATABLE_READ, Snapshot};
use rutile_replication::source::{Continuation, Source};
use rutile_schema::model::replica::BinlogPosition;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::{ServerArgs, literal};
use tokio::sync::oneshot;

use super::args::SourceArgs;
use super::control::{JobControl, has_reached, no_job, read_status};

const HOLD: &str = "ADMIN HOLD REPLICA";
/// There is one hold, so its users take turns. The lock ends with its connection.
const TAKE_TURN: &str = "SELECT GET_LOCK('rutile_replica_hold', 600)";
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);
const POSITION_INTERVAL: Duration = Duration::from_millis(10);
const TRIES_MAX: usize = 5;

/// Connections to both sides, whose transactions all see the followed tables at `position`.
pub struct PairedSnapshots {
    pub source: Vec<Conn>,
    /// As many as in `source`.
    pub copy: Vec<Conn>,
    pub position: BinlogPosition,
}

/// A job whose copy is complete, and its source.
pub struct Migration {
    pub control: JobControl,
    pub source: Source,
    pub scope: Scope,
    /// The source follows the cluster, which has no job. Snapshots then match only while both sides are idle.
    pub is_reversed: bool,
}

impl Migration {
    /// Connects to both sides. The source defaults to the job's, but the password must be given, because the
    /// cluster never reveals it.
    pub async fn open(to: &ServerArgs, from: &SourceArgs) -> Result<Migration> {
        let control = JobControl::new(to)?;
        // The job can begin a recopy by itself.
        control.wait_for_recopy().await?;
        let status = control.job().await?;
        if !status.is_copied {
            return Err(Error::Import(format!("the copy is not complete: {}", status.summary())));
        }
        let mut settings = status.settings.clone();
        let password = from.apply(&mut settings)?.unwrap_or_default();
        settings.databases = status.settings.databases;
        let continuation = Continuation { position: status.position, ..Continuation::default() };
        let source = Source::find(&settings, &password, &continuation).await?;
        let mut conn = control.connect().await?;
        let copy_case: Option<u64> = conn.query_first("SELECT @@lower_case_table_names").await?;
        let scope = Scope::new(&settings, source.name_case(), copy_case.unwrap_or_default())?;
        Ok(Migration { control, source, scope, is_reversed: false })
    }

    /// Takes snapshots on up to `count` pairs of connections, and at least one. It waits for the job to catch
    /// up. A stopped job must be at the source's position.
    pub async fn snapshots(&self, count: usize) -> Result<PairedSnapshots> {
        let mut holder = self.control.connect().await?;
        let mut copy = Vec::new();
        for _ in 0..count.max(1) {
            let mut conn = self.control.connect().await?;
            conn.query_drop(REPEATABLE_READ).await?;
            copy.push(conn);
        }
        if self.is_reversed {
            let Snapshot { conns, position } = Snapshot::take(&self.source, &self.scope, count).await?;
            copy.truncate(conns.len());
            for conn in &mut copy {
                conn.query_drop(BEGIN_SNAPSHOT).await?;
            }
            return Ok(PairedSnapshots { source: conns, copy, position });
        }
        holder.query_drop(TAKE_TURN).await?;
        for _ in 0..TRIES_MAX {
            let taken = self.take_while_held(&mut holder, &mut copy).await;
            let released = holder.query_drop("ADMIN RELEASE REPLICA").await;
            if let Some(Snapshot { conns, position }) = taken? {
                released?;
                copy.truncate(conns.len());
                return Ok(PairedSnapshots { source: conns, copy, position });
            }
        }
        Err(Error::Connection("cannot take snapshots of both sides at the same position".to_owned()))
    }

    /// Takes a snapshot of the source, and stops the job at its position. Returns the snapshot's connection.
    /// The job may be stopped after a failure too.
    pub async fn stop_at_snapshot(&self) -> Result<Conn> {
        let mut holder = self.control.connect().await?;
        holder.query_drop(TAKE_TURN).await?;
        for _ in 0..TRIES_MAX {
            let mut copy = [self.control.connect().await?];
            let taken = self.take_while_held(&mut holder, &mut copy).await?;
            self.control.stop().await?;
            holder.query_drop("ADMIN RELEASE REPLICA").await?;
            let status = self.control.job().await?;
            if let Some(Snapshot { mut conns, position }) = taken
                && status.is_copied
                && status.position.is_some_and(|applied| applied.is_at(&position))
                && let Some(conn) = conns.pop()
            {
                return Ok(conn);
            }
            self.control.start().await?;
        }
        Err(Error::Connection("cannot stop the job at the position of a snapshot".to_owned()))
    }

    /// Begins the copy's transactions. Returns the source's snapshot if they match it.
    async fn take_while_held(&self, holder: &mut Conn, copy: &mut [Conn]) -> Result<Option<Snapshot>> {
        holder.query_drop(HOLD).await?;
        let (done, mut is_done) = oneshot::channel::<()>();
        let count = copy.len();
        let taking = async move {
            let snapshot = Snapshot::take(&self.source, &self.scope, count).await;
            drop(done);
            snapshot
        };
        let renewing = async {
            while tokio::time::timeout(RENEWAL_INTERVAL, &mut is_done).await.is_err() {
                holder.query_drop(HOLD).await?;
            }
            Ok::<(), Error>(())
        };
        let (snapshot, renewed) = tokio::join!(taking, renewing);
        let snapshot = renewed.and(snapshot)?;
        let hold = format!("{HOLD} UNTIL {}", literal(&snapshot.position.to_string()));
        let mut renewal = tokio::time::Instant::now();
        loop {
            if renewal <= tokio::time::Instant::now() {
                holder.query_drop(hold.as_str()).await?;
                renewal = tokio::time::Instant::now() + RENEWAL_INTERVAL;
            }
            let status = read_status(holder).await?.ok_or_else(no_job)?;
            if has_reached(&status, &snapshot.position)? {
                break;
            }
            tokio::time::sleep(POSITION_INTERVAL).await;
        }
        for conn in copy {
            conn.query_drop(BEGIN_SNAPSHOT).await?;
            let applied = read_status(conn).await?.and_then(|status| status.position);
            if !applied.is_some_and(|applied| applied.is_at(&snapshot.position)) {
                return Ok(None);
            }
        }
        Ok(Some(snapshot))
    }
}
