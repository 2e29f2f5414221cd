//! Schema changes whose server is killed or stalled after each of their commits.

use anyhow::Result;
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_tests::commit_gate::KeyMatcher;
use rutile_tests::wait::{TIMEOUT, until_async};

use super::changes::Change;
use super::clients::{Clients, Write};
use super::servers::{DATABASE, Rehearsal, Server, Servers};
use super::{Case, enumerate, replay};
use crate::schema::jobs::jobs;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    /// The server is stopped until it has lost its lease and its job. Its next commit arrives only then.
    Stall,
}

#[derive(Debug)]
struct Interrupted {
    /// The number of commits that the change has made before the fault.
    commits: usize,
    fault: Fault,
}

impl Case for Interrupted {
    // A case mostly waits for a lease to end.
    const CLUSTERS: usize = 4;
    const SAMPLE_STEP: usize = 6;
    /// The schema version, the entries of the recycle bin, the counters of row IDs, and rows.
    const COMMITS: KeyMatcher = |key| {
        let is_row_id_counter = key.starts_with(b"mauto") && key.ends_with(b"r");
        key == b"m/v" || key.starts_with(b"m/G") || is_row_id_counter || key.starts_with(b"t")
    };

    fn all(commits: usize) -> Vec<Interrupted> {
        (0..=commits)
            .flat_map(|commits| [Fault::Kill, Fault::Stall].map(|fault| Interrupted { commits, fault }))
            .collect()
    }

    async fn run(
        &self,
        change: &Change,
        rehearsal: &Rehearsal,
        servers: &mut Servers,
    ) -> Result<Vec<String>> {
        let model = servers.prepare(change).await?;
        let mut running = servers.begin(change, Self::COMMITS, TIMEOUT).await?;
        running.run_until(self.commits, TIMEOUT).await?;
        let owner = servers.process(Server::Owner);
        match self.fault {
            Fault::Kill => owner.kill(),
            Fault::Stall => owner.signal(Signal::SIGSTOP)?,
        }
        running.hold_no_more();

        let mut clients = Clients::default();
        let mut conn = servers.connect(Server::Other).await?;
        clients.write(servers.port(Server::Other), &Write::ALL, 0).await;
        wait_for_recovery(&mut conn).await?;
        let mut events = clients.finish().await?;
        clients.write(servers.port(Server::Other), &Write::ALL, 1).await;
        events.extend(clients.finish().await?);

        match self.fault {
            Fault::Kill => owner.spawn().and_then(|()| owner.wait_ready())?,
            Fault::Stall => owner.signal(Signal::SIGCONT)?,
        }
        let result = running.finish().await?;
        wait_for_recovery(&mut conn).await?;
        clients.write(owner.port, &Write::ALL, 2).await;
        events.extend(clients.finish().await?);
        model.check(change, rehearsal, &result, &events, &mut conn).await
    }
}

/// Waits until a failed server has lost its locks, and whatever it had begun is finished or rolled back.
async fn wait_for_recovery(conn: &mut Conn) -> Result<()> {
    // An exclusive lock needs an answer from every server that still counts.
    conn.query_drop("DROP TABLE IF EXISTS test.missing").await?;
    let unfinished = "STATE IN ('running', 'rollingback')";
    until_async("all jobs have ended", async || Ok(jobs(conn, unfinished).await?.is_empty())).await?;
    // This waits for a table that is still being filled, and fails if there is none.
    conn.query_drop(format!("SELECT * FROM {DATABASE}.copy LIMIT 1")).await.ok();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_changes_survive_the_loss_of_their_server() -> Result<()> {
    enumerate::<Interrupted>().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exchange_commits_its_row_id_counters_with_the_tables() -> Result<()> {
    replay::<Interrupted>("EXCHANGE PARTITION p1", |case| case.commits == 1 && case.fault == Fault::Kill)
        .await
}
