//! Schema changes that are held at each stage, beside open transactions and writes.

use std::time::Duration;

use anyhow::Result;
use mysql_async::prelude::Queryable;
use rutile_tests::commit_gate::KeyMatcher;
use rutile_tests::wait::TIMEOUT;

use super::changes::Change;
use super::clients::{BLOCKED_AFTER, Clients, Open, Write};
use super::servers::{Rehearsal, RunningChange, Server, Servers};
use super::{Case, enumerate, replay};
use crate::schema::jobs::jobs;

/// The `lock_wait_timeout` of a change that is to time out.
const SHORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time in which a job notices a request to cancel it.
const CANCEL_DELAY: Duration = Duration::from_millis(400);

/// The course of the change while the transaction stays open.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Ending {
    /// It runs up to its last commit, or until it is blocked.
    FinishLater,
    /// It runs to its end, or until it is blocked.
    Finish,
    TimeOut,
    Cancel,
}

#[derive(Debug)]
struct Held {
    /// The number of commits that the change has made when the clients start.
    stage: usize,
    open: Open,
    /// The server of the transaction, and of the first writes. The later writes go to the other one.
    server: Server,
    /// Whether clients write to `t` directly, or only delete its parents. Direct writes keep a bulk load from
    /// being published, and hold up a change.
    writes_directly: bool,
    ending: Ending,
}

impl Case for Held {
    const CLUSTERS: usize = 2;
    const SAMPLE_STEP: usize = 1;
    /// The schema version, and the entries of the recycle bin.
    const COMMITS: KeyMatcher = |key| key == b"m/v" || key.starts_with(b"m/G");

    fn all(commits: usize) -> Vec<Held> {
        let mut cases = Vec::new();
        for stage in 0..commits {
            for open in Open::ALL {
                for ending in [Ending::FinishLater, Ending::Finish, Ending::TimeOut, Ending::Cancel] {
                    for server in [Server::Owner, Server::Other] {
                        cases.extend([true, false].map(|writes_directly| Held {
                            stage,
                            open,
                            server,
                            writes_directly,
                            ending,
                        }));
                    }
                }
            }
        }
        cases
    }

    async fn run(
        &self,
        change: &Change,
        rehearsal: &Rehearsal,
        servers: &mut Servers,
    ) -> Result<Vec<String>> {
        let model = servers.prepare(change).await?;
        let writes: &[Write] = if self.writes_directly { &Write::ALL } else { &[Write::Cascade] };
        let port = servers.port(self.server);
        let other_port = servers.port(self.server.opposite());
        let wait_timeout = if self.ending == Ending::TimeOut { SHORT_TIMEOUT } else { TIMEOUT };
        let mut running = servers.begin(change, Self::COMMITS, wait_timeout).await?;
        running.run_until(self.stage, TIMEOUT).await?;

        let mut clients = Clients::default();
        let transaction = clients.open(port, self.open).await;
        clients.write(port, writes, 0).await;
        match self.ending {
            Ending::FinishLater => running.run_until(rehearsal.commits - 1, BLOCKED_AFTER).await?,
            Ending::Finish | Ending::TimeOut => running.run_until(usize::MAX, BLOCKED_AFTER).await?,
            Ending::Cancel => {
                cancel(&running, servers).await?;
                running.run_until(usize::MAX, BLOCKED_AFTER).await?;
            }
        }
        clients.write(other_port, writes, 1).await;
        if self.ending == Ending::TimeOut {
            running.run_until(usize::MAX, 2 * SHORT_TIMEOUT).await?;
        }
        clients.rival(other_port, self.open).await;
        drop(transaction);
        clients.settle().await;

        let result = running.finish().await?;
        let mut events = clients.finish().await?;
        clients.write(port, &Write::ALL, 2).await;
        events.extend(clients.finish().await?);
        model.check(change, rehearsal, &result, &events, &mut servers.connect(Server::Other).await?).await
    }
}

/// Cancels the change's job, or kills its statement if it has none. Either may come too late.
async fn cancel(running: &RunningChange, servers: &Servers) -> Result<()> {
    let mut conn = servers.connect(Server::Owner).await?;
    let statement = match jobs(&mut conn, "STATE = 'running'").await?.first() {
        Some(job) => format!("ADMIN CANCEL DDL JOBS {}", job.id),
        None => format!("KILL QUERY {}", running.connection),
    };
    if conn.query_drop(statement).await.is_ok() {
        tokio::time::sleep(CANCEL_DELAY).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_changes_keep_the_rows_of_their_clients() -> Result<()> {
    enumerate::<Held>().await
}

/// Replays the cases of a change at all its stages.
async fn replay_stages(name: &str, open: Open, writes_directly: bool, ending: Ending) -> Result<()> {
    let wanted = (open, Server::Other, writes_directly, ending);
    replay::<Held>(name, |case| (case.open, case.server, case.writes_directly, case.ending) == wanted).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuild_keeps_row_locks() -> Result<()> {
    replay_stages("Related: ALTER TABLE t MODIFY extra VARCHAR", Open::ForUpdate, false, Ending::Finish)
        .await?;
    replay_stages("Large: ALTER TABLE t MODIFY extra VARCHAR", Open::Serializable, false, Ending::Finish)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replace_deletes_no_other_row_while_a_unique_column_is_dropped() -> Result<()> {
    replay_stages("Related: ALTER TABLE t DROP COLUMN code", Open::ReadCommittedReader, true, Ending::Finish)
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_a_column_leaves_no_trace_if_it_times_out() -> Result<()> {
    replay_stages("DROP COLUMN state", Open::ReadCommittedReader, true, Ending::TimeOut).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bulk_load_leaves_no_orphans() -> Result<()> {
    replay_stages("INSERT INTO t (id, n, p, code) VALUES", Open::Snapshot, false, Ending::Finish).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_key_check_reads_no_index_that_is_being_dropped() -> Result<()> {
    replay_stages("ADD INDEX wide (p, n)", Open::Snapshot, false, Ending::FinishLater).await
}
