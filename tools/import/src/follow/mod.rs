//! `rutile import --follow`: takes a consistent copy of a running MySQL or MariaDB server, and then
//! replicates its binlog until cutover.
//!
//! Checksums are compared without stopping writes: a snapshot of the source is taken at some position, the
//! binlog is applied exactly up to it, and a snapshot of the target is taken. This happens when replication
//! first catches up, and again at the end.

mod copy;
mod position;
mod programs;
mod replay;
mod source;
mod state;
mod table;

use std::io::IsTerminal;
use std::time::{Duration, Instant};

use futures::FutureExt;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;

use self::replay::Replay;
use self::source::{SourceServer, SourceSnapshot, begin_snapshot};
use self::state::ReplicationState;
use super::load::TRIGGERS_OFF;
use super::progress::ImportProgress;
use crate::args::ImportArgs;
use crate::error::{Error, Result};
use crate::remote::RemoteServer;
use rutile_base::signals::StopSignals;

const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// When stderr is redirected, a status line is printed once per this many status intervals.
const INTERVALS_PER_LOG_LINE: u64 = 10;
/// Time for which lost connections are retried.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(600);

/// A migration from a source server to a target cluster.
struct Migration {
    source: SourceServer,
    target: RemoteServer,
    jobs: usize,
    progress: ImportProgress,
}

/// Runs the command.
///
/// # Errors
///
/// Fails if the source cannot be replicated, a connection stays down or the checksums differ.
pub async fn run(url: &str, args: &ImportArgs) -> Result<()> {
    let migration = Migration {
        source: SourceServer::open(url).await?,
        target: RemoteServer::from_args(&args.to)?,
        jobs: args.jobs.max(1),
        progress: ImportProgress::default(),
    };
    let (mut target, name) = (migration.connect().await?, migration.source.name());
    let saved_state = ReplicationState::claim(&mut target, &name).await?;
    if saved_state.as_ref().is_none_or(|state| state.position.is_none()) {
        migration.progress.show();
        let position = Some(
            migration
                .progress
                .run_reported(&migration.target, &name, migration.copy(&mut target, saved_state.is_some()))
                .await?,
        );
        migration.progress.end();
        target.query_drop(ReplicationState { position, ddl_in_progress: false }.statement(&name)).await?;
    }
    target.disconnect().await?;
    let (mut signals, mut connected) = (StopSignals::install()?, Instant::now());
    migration.progress.print_line("following; to cut over, stop all writes to the source and press Ctrl-C");
    loop {
        match migration.follow(&mut signals, &mut connected).await {
            Ok(replay) => {
                return tokio::select! {
                    result = migration.cut_over(replay) => result,
                    _ = signals.wait() => Err(Error::Import("interrupted; rerun the command to resume".to_owned())),
                };
            }
            Err(Error::Connection(reason)) if connected.elapsed() < RECONNECT_TIMEOUT => {
                migration.progress.print_line(&format!("retrying: {reason}"));
                if tokio::time::timeout(STATUS_INTERVAL * 2, signals.wait()).await.is_ok() {
                    return Err(Error::Connection(reason));
                }
            }
            Err(error) => return Err(error),
        }
    }
}

impl Migration {
    async fn connect(&self) -> Result<Conn> {
        let mut conn = self.target.connect("").await?;
        conn.query_drop(table::SESSION_SETUP).await?;
        conn.query_drop(TRIGGERS_OFF).await?;
        Ok(conn)
    }

    /// Replicates until a stop signal arrives.
    async fn follow(&self, signals: &mut StopSignals, connected: &mut Instant) -> Result<Replay<'_>> {
        let (mut source, mut target) = (self.source.server.connect("").await?, self.connect().await?);
        let state = ReplicationState::claim(&mut target, &self.source.name()).await?.unwrap_or_default();
        let position = state
            .position
            .ok_or_else(|| Error::Import(format!("database {} was dropped", state::DATABASE)))?;
        self.sync_events(false).await?;
        let mut replay = Replay::open(self, target, position, state.ddl_in_progress).await?;
        let (caught_up, snapshots) = tokio::sync::oneshot::channel();
        let comparing = async {
            if let Ok((source, target)) = snapshots.await
                && let Err(error) = self.compare(source, target).await
            {
                self.progress.print_line(&format!("warning: {error}"));
            }
            std::future::pending().await
        };
        let following = async {
            let mut caught_up = Some(caught_up);
            for tick in 0.. {
                let (end, rows) = (self.source.current_position(&mut source).await?, replay.rows);
                *connected = Instant::now();
                while connected.elapsed() < STATUS_INTERVAL {
                    replay.apply_batch(None).await?;
                    if signals.wait().now_or_never().is_some() {
                        return Ok(());
                    }
                }
                let now_s: u32 = source.query_first("SELECT UNIX_TIMESTAMP()").await?.unwrap_or_default();
                let lag_s = if replay.position.contains(&end) {
                    0
                } else {
                    now_s.saturating_sub(replay.applied_time_s.unwrap_or(now_s)).max(1)
                };
                let line = format!(
                    "lag {lag_s} s, {:.0} rows/s, at {}",
                    (replay.rows - rows) as f64 / connected.elapsed().as_secs_f64(),
                    replay.position
                );
                match std::io::stderr().is_terminal() {
                    true => eprint!("\r{line:.78}\x1b[K"),
                    false if tick % INTERVALS_PER_LOG_LINE == 0 => eprintln!("{line}"),
                    false => {}
                }
                if let Some(caught_up) = caught_up.take_if(|_| lag_s == 0) {
                    drop(caught_up.send(self.sync_snapshots(&mut replay).await?));
                }
            }
            Ok::<_, Error>(())
        };
        tokio::select! {
            followed = following => followed?,
            never = comparing => never,
        }
        Ok(replay)
    }

    /// Returns source and target connections with snapshots at the source's current position.
    async fn sync_snapshots(&self, replay: &mut Replay<'_>) -> Result<(Conn, Conn)> {
        let (SourceSnapshot { mut conns, position }, mut target) =
            (self.source.snapshot(1).await?, self.connect().await?);
        while !replay.position.contains(&position) {
            replay.apply_batch(Some(&position)).await?;
        }
        begin_snapshot(&mut target).await?;
        Ok((conns.remove(0), target))
    }

    async fn cut_over(&self, mut replay: Replay<'_>) -> Result<()> {
        let (source, target) = self.sync_snapshots(&mut replay).await?;
        self.progress.print_line(&format!(
            "replicated up to {}: applications can now use {}",
            replay.position,
            self.target.address()
        ));
        self.compare(source, target).await?;
        let end = self.source.current_position(&mut self.source.server.connect("").await?).await?;
        if replay.position.contains(&end) {
            return self.sync_events(true).await;
        }
        self.progress.print_line(&format!(
            "warning: the source is still being written to, up to {end}; rerun the command to catch up and \
             enable events"
        ));
        Ok(())
    }
}
