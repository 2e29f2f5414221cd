//! A client that stalls in the middle of a statement must lose its locks, by a network timeout or by KILL.

use std::future::pending;

use anyhow::{Context, Result};
use mysql_async::prelude::Queryable;
use rand::RngExt;
use rand::rngs::StdRng;
use rutile_tests::process::Playground;
use tokio::time::{sleep, timeout};

use super::watchdog::HANG_TIMEOUT;
use super::{Finding, Limits};

/// The ways to take a row lock, a gap lock and a table lock. Each blocks [`PROBE`].
const LOCKS: [&str; 3] =
    ["BEGIN; INSERT INTO t VALUES (1)", "BEGIN; SELECT * FROM t FOR UPDATE", "LOCK TABLES t WRITE"];
/// A result that exceeds the socket buffers and is never read, and a file that is never sent.
const STALLS: [&str; 2] = [
    "WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < 900) SELECT REPEAT(n % 10, 50000) FROM r",
    "LOAD DATA LOCAL INFILE 'stalled' INTO TABLE t",
];
const PROBE: &str = "DO GET_LOCK('stalled', -1); BEGIN; INSERT INTO t VALUES (1); ROLLBACK";

/// Stalls a client that holds a named lock and one of [`LOCKS`], and kills it or lets it time out. Returns a
/// finding if its locks are not released.
///
/// # Errors
///
/// Fails if the client cannot take its locks or start its statement.
pub async fn check(
    rng: &mut StdRng,
    server: &Playground,
    limits: Limits,
    is_killed: bool,
) -> Result<Option<Finding>> {
    let lock = LOCKS[rng.random_range(0..LOCKS.len())];
    let sql = STALLS[rng.random_range(0..STALLS.len())];
    let timeout_s = if is_killed { 3600 } else { 1 };
    let setup = format!(
        "SET net_read_timeout = {timeout_s}, net_write_timeout = {timeout_s}; DO GET_LOCK('stalled', -1); {lock}"
    );
    let mut client = server.connect("fuzz_probe").await?;
    let mut observer = server.connect("fuzz_probe").await?;
    client.query_drop(setup.as_str()).await?;
    client.set_infile_handler(pending());
    let id = client.id();
    let stall = async {
        match client.query_iter(sql).await {
            Err(error) if !is_killed => error,
            _unread => pending::<mysql_async::Error>().await,
        }
    };
    let release = async {
        if is_killed {
            sleep(limits.run_time).await;
            observer.query_drop(format!("KILL {id}")).await?;
        }
        observer.query_drop(PROBE).await
    };
    let reason = tokio::select! {
        error = stall => return Err(error).context(sql),
        released = timeout(limits.latency + HANG_TIMEOUT, release) => match released {
            Ok(Ok(())) => return Ok(None),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        },
    };
    let end = if is_killed { "KILL" } else { "its network timeout" };
    Ok(Some(Finding {
        problem: format!("a stalled client kept its locks after {end}: {reason}"),
        statement: sql.to_owned(),
        history: vec!["CREATE TABLE t (id INT PRIMARY KEY)".to_owned(), setup],
    }))
}
