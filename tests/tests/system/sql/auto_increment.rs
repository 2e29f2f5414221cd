//! One AUTO_INCREMENT counter per table, on several SQL servers whose counter leader stalls, dies and stops.

use anyhow::{Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_tests::ports;
use rutile_tests::process::{Playground, ServerProcess, SqlServer, connect, localhost, words};
use rutile_tests::tikv::{Options, TikvStandIn};

async fn insert(conn: &mut Conn, table: &str) -> Result<u64> {
    conn.query_drop(format!("INSERT INTO {table} VALUES (NULL)")).await?;
    Ok(conn.last_insert_id().unwrap_or(0))
}

async fn definition(conn: &mut Conn, table: &str) -> Result<String> {
    let row: Option<(String, String)> = conn.query_first(format!("SHOW CREATE TABLE {table}")).await?;
    Ok(row.unwrap_or_default().1)
}

/// The last ids of the tables `wide` and `tiny`.
struct LastIds([u64; 2]);

impl LastIds {
    /// Inserts into both tables. The ids must ascend, and skip no more than a failover may.
    async fn insert(&mut self, conn: &mut Conn, when: &str) -> Result<()> {
        for (last, (table, step_max)) in self.0.iter_mut().zip([("wide", 100), ("tiny", 3)]) {
            let id = insert(conn, table).await?;
            ensure!(id > *last && id <= *last + step_max, "{when}, {table} got {id} after {last}");
            *last = id;
        }
        Ok(())
    }
}

async fn check_counters(mut servers: [ServerProcess; 3]) -> Result<()> {
    let mut conns = Vec::new();
    for server in &servers {
        conns.push(connect(server.port, "test").await?);
    }
    for (table, ty) in [("wide", "INT"), ("tiny", "TINYINT"), ("given", "INT")] {
        conns[0].query_drop(format!("CREATE TABLE {table} (id {ty} PRIMARY KEY AUTO_INCREMENT)")).await?;
    }
    // The first server that needs a counter becomes the leader.
    let mut uuid = 0;
    for (expected, at) in (1..=6).zip((0..3).cycle()) {
        for table in ["wide", "tiny"] {
            let id = insert(&mut conns[at], table).await?;
            ensure!(id == expected, "{table} got {id} instead of {expected}");
        }
        let next: i64 = conns[at].query_first("SELECT UUID_SHORT()").await?.unwrap_or(0);
        ensure!(next > uuid, "UUID_SHORT() returned {next} after {uuid}");
        uuid = next;
    }
    for (at, statement, expected) in [
        (1, "INSERT INTO given VALUES (5)", 6),
        (0, "INSERT INTO given VALUES (1000)", 1001),
        (2, "UPDATE given SET id = 2000 WHERE id = 5", 2001),
    ] {
        conns[at].query_drop(statement).await?;
        let shown = definition(&mut conns[(at + 1) % 3], "given").await?;
        ensure!(shown.contains(&format!(" AUTO_INCREMENT={expected} ")), "after {statement}: {shown}");
        let id = insert(&mut conns[(at + 2) % 3], "given").await?;
        ensure!(id == expected, "{id} after {statement}");
    }

    // An open transaction would keep generating values below the new minimum.
    conns[1].query_drop("BEGIN; SELECT * FROM wide").await?;
    conns[2].query_drop("SET lock_wait_timeout = 1").await?;
    let raised = conns[2].query_drop("ALTER TABLE wide AUTO_INCREMENT = 900").await;
    ensure!(matches!(&raised, Err(mysql_async::Error::Server(error)) if error.code == 1205), "{raised:?}");
    conns[2].query_drop("SET lock_wait_timeout = DEFAULT").await?;
    conns[1].query_drop("COMMIT").await?;

    let mut last = LastIds([6, 6]);
    servers[0].signal(Signal::SIGSTOP)?;
    last.insert(&mut conns[1], "during a stall of the leader").await?;
    // The stalled leader would issue this value next.
    conns[1].query_drop("INSERT INTO given VALUES (2002)").await?;
    servers[0].signal(Signal::SIGCONT)?;
    // The third server still takes the first for the leader.
    let id = insert(&mut conns[2], "given").await?;
    ensure!(id > 2002, "the previous leader issued {id}");
    last.insert(&mut conns[0], "on the previous leader").await?;

    servers[1].kill();
    last.insert(&mut conns[2], "after the leader's death").await?;
    last.insert(&mut conns[0], "on the other survivor").await?;
    conns.truncate(1);
    tokio::task::block_in_place(|| servers[2].stop())?;
    let expected = last.0.map(|id| id + 1);
    last.insert(&mut conns[0], "after the leader has stopped").await?;
    ensure!(last.0 == expected, "a leader that stopped left a gap: {:?} instead of {expected:?}", last.0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_ascend_across_servers_and_failovers() -> Result<()> {
    let mut db = Playground::start()?;
    let dir = tempfile::tempdir()?;
    let start = || {
        let [port, status] = ports::free()?;
        let [addr, status, pd] = [port, status, db.ports.pd].map(|port| localhost(port).to_string());
        let args = words(&["sql", "--addr", &addr, "--status-addr", &status, "--pd", &pd]);
        ServerProcess::start(dir.path(), &format!("sql-{port}"), port, args)
    };
    check_counters([start()?, start()?, start()?]).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ids_ascend_across_servers_and_failovers_on_tikv() -> Result<()> {
    let tikv = TikvStandIn::start_without_sql(Options::default())?;
    check_counters([tikv.start_sql()?, tikv.start_sql()?, tikv.start_sql()?]).await?;
    tikv.check_requests()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn auto_id_cache_gives_each_server_a_range() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conns = [db.connect("test").await?, connect(second.port, "test").await?];
    conns[0].query_drop("CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT) AUTO_ID_CACHE = 100").await?;
    let shown = definition(&mut conns[0], "t").await?;
    ensure!(shown.ends_with(" /*T![auto_id_cache] AUTO_ID_CACHE=100 */"), "{shown}");
    conns[0].query_drop(format!("DROP TABLE t; {shown}")).await?;
    let mut ids = Vec::new();
    for statement in ["DO 0", "ALTER TABLE t AUTO_ID_CACHE = 1", "ALTER TABLE t AUTO_ID_CACHE = 10"] {
        conns[0].query_drop(statement).await?;
        for at in [0, 1, 0, 1] {
            ids.push(insert(&mut conns[at], "t").await?);
        }
    }
    ensure!(ids == [1, 101, 2, 102, 201, 202, 203, 204, 205, 215, 206, 216], "{ids:?}");
    drop(second);
    db.stop()
}
