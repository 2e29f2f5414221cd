//! `rutile import --follow`: takes a consistent copy of a running MySQL or MariaDB server, and then
//! replicates its binlog until cutover.
//!
//! Checksums are compared without stopping writes: a snapshot of the source is taken at some position, the
//! binlog is applied exactly up to it, and a snapshot of the target is taken. This happens when replication
//! first catches up, and again at the end.

mod copy;
mod position;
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
use self::source::{Snapshot, Source, hold_still};
use self::state::State;
use super::progress::Progress;
use crate::cli::ImportArgs;
use crate::error::{Error, Result};
use crate::remote::Server;
use crate::signals::StopSignals;

const LOOK: Duration = Duration::from_secs(1);
/// When stderr is redirected, a status line is printed once per this many status intervals.
const LOOKS_PER_LINE: u64 = 10;
/// Time for which lost connections are retried.
const PATIENCE: Duration = Duration::from_secs(600);

/// A migration from a source server to a target cluster.
struct Move {
    source: Source,
    target: Server,
    jobs: usize,
    progress: Progress,
}

/// Runs the command.
///
/// # Errors
///
/// Fails if the source cannot be replicated, a connection stays down or the checksums differ.
pub async fn run(url: &str, args: &ImportArgs) -> Result<()> {
    let this = Move {
        source: Source::open(url).await?,
        target: Server::of(&args.to)?,
        jobs: args.jobs.max(1),
        progress: Progress::default(),
    };
    let (mut target, name) = (this.connect().await?, this.source.name());
    let known = State::claim(&mut target, &name).await?;
    if known.as_ref().is_none_or(|known| known.position.is_none()) {
        this.progress.show();
        let position =
            Some(this.progress.told(&this.target, &name, this.copy(&mut target, known.is_some())).await?);
        this.progress.end();
        target.query_drop(State { position, is_changing: false }.statement(&name)).await?;
    }
    target.disconnect().await?;
    let (mut signals, mut connected) = (StopSignals::install()?, Instant::now());
    this.progress.say("following; to cut over, stop all writes to the source and press Ctrl-C");
    loop {
        match this.follow(&mut signals, &mut connected).await {
            Ok(replay) => {
                return tokio::select! {
                    ended = this.end(replay) => ended,
                    () = signals.wait() => Err(Error::Import("interrupted; rerun the command to resume".to_owned())),
                };
            }
            Err(Error::Connection(why)) if connected.elapsed() < PATIENCE => {
                this.progress.say(&format!("retrying: {why}"));
                if tokio::time::timeout(LOOK * 2, signals.wait()).await.is_ok() {
                    return Err(Error::Connection(why));
                }
            }
            Err(error) => return Err(error),
        }
    }
}

impl Move {
    async fn connect(&self) -> Result<Conn> {
        let mut conn = self.target.connect("").await?;
        conn.query_drop(table::SESSION).await?;
        Ok(conn)
    }

    /// Replicates until a stop signal arrives.
    async fn follow(&self, signals: &mut StopSignals, connected: &mut Instant) -> Result<Replay<'_>> {
        let (mut source, mut target) = (self.source.server.connect("").await?, self.connect().await?);
        let state = State::claim(&mut target, &self.source.name()).await?.unwrap_or_default();
        let position = state
            .position
            .ok_or_else(|| Error::Import(format!("database {} was dropped", state::DATABASE)))?;
        let mut replay = Replay::open(self, target, position, state.is_changing).await?;
        let (caught_up, held) = tokio::sync::oneshot::channel();
        let comparing = async {
            if let Ok((source, target)) = held.await
                && let Err(error) = self.compare(source, target).await
            {
                self.progress.say(&format!("warning: {error}"));
            }
            std::future::pending().await
        };
        let following = async {
            let mut caught_up = Some(caught_up);
            for look in 0.. {
                let (end, rows) = (self.source.end(&mut source).await?, replay.rows);
                *connected = Instant::now();
                while connected.elapsed() < LOOK {
                    replay.round(None).await?;
                    if signals.wait().now_or_never().is_some() {
                        return Ok(());
                    }
                }
                let now_s: u32 = source.query_first("SELECT UNIX_TIMESTAMP()").await?.unwrap_or_default();
                let lag_s = if replay.position.has(&end) {
                    0
                } else {
                    now_s.saturating_sub(replay.done_s.unwrap_or(now_s)).max(1)
                };
                let line = format!(
                    "lag {lag_s} s, {:.0} rows/s, at {}",
                    (replay.rows - rows) as f64 / connected.elapsed().as_secs_f64(),
                    replay.position
                );
                match std::io::stderr().is_terminal() {
                    true => eprint!("\r{line:.78}\x1b[K"),
                    false if look % LOOKS_PER_LINE == 0 => eprintln!("{line}"),
                    false => {}
                }
                if let Some(caught_up) = caught_up.take_if(|_| lag_s == 0) {
                    drop(caught_up.send(self.meet(&mut replay).await?));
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
    async fn meet(&self, replay: &mut Replay<'_>) -> Result<(Conn, Conn)> {
        let (Snapshot { mut conns, position }, mut target) =
            (self.source.snapshot(1).await?, self.connect().await?);
        while !replay.position.has(&position) {
            replay.round(Some(&position)).await?;
        }
        hold_still(&mut target).await?;
        Ok((conns.remove(0), target))
    }

    async fn end(&self, mut replay: Replay<'_>) -> Result<()> {
        let (source, target) = self.meet(&mut replay).await?;
        self.progress.say(&format!(
            "replicated up to {}: applications can now use {}",
            replay.position,
            self.target.address()
        ));
        self.compare(source, target).await?;
        let end = self.source.end(&mut self.source.server.connect("").await?).await?;
        if !replay.position.has(&end) {
            self.progress.say(&format!(
                "warning: the source is still being written to, up to {end}; rerun the command to catch up"
            ));
        }
        Ok(())
    }
}
