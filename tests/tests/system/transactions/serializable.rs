//! SERIALIZABLE isolation: concurrent transactions are equivalent to some serial order.

use anyhow::{Result, bail, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};
use rutile_tests::process::Playground;

const CLIENTS: usize = 4;
const ROUNDS: usize = 6;

/// Returns whether the transaction must be retried.
fn is_deadlock(error: &Error) -> bool {
    matches!(error, Error::Server(error) if error.code == 1213)
}

/// Retries a transaction until it commits.
async fn commit_with_retry(conn: &mut Conn, statements: &[String]) -> Result<()> {
    'again: for _ in 0..1000 {
        conn.query_drop("BEGIN").await?;
        for statement in statements.iter().map(String::as_str).chain(["COMMIT"]) {
            match conn.query_drop(statement).await {
                Ok(()) => {}
                Err(error) if is_deadlock(&error) => {
                    conn.query_drop("ROLLBACK").await?;
                    continue 'again;
                }
                Err(error) => bail!("{statement}: {error}"),
            }
        }
        return Ok(());
    }
    bail!("never committed: {statements:?}")
}

async fn connect_serializable(db: &Playground, database: &str) -> Result<Conn> {
    let mut conn = db.connect(database).await?;
    conn.query_drop("SET SESSION TRANSACTION ISOLATION LEVEL SERIALIZABLE").await?;
    Ok(conn)
}

/// Each transaction counts the rows and inserts one that holds the count. In a serial order, all counts
/// differ. The transactions conflict only through the range that they read.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_phantoms_in_counted_range() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.seen (id INT PRIMARY KEY, at_a_time INT, alone INT, KEY (alone))")
        .await?;
    let mut clients = Vec::new();
    for client in 0..CLIENTS {
        let mut conn = connect_serializable(&db, "s").await?;
        clients.push(tokio::spawn(async move {
            for round in 0..ROUNDS {
                let id = client * ROUNDS + round;
                let count = "SELECT COUNT(*) FROM seen WHERE at_a_time IS NOT NULL INTO @seen".to_owned();
                let insert = format!("INSERT INTO seen VALUES ({id}, @seen, NULL)");
                commit_with_retry(&mut conn, &[count, insert]).await?;
                // An autocommit statement is serializable too.
                let autocommit =
                    format!("INSERT INTO seen SELECT {}, NULL, COUNT(alone) FROM seen", 1000 + id);
                while let Err(error) = conn.query_drop(&autocommit).await {
                    ensure!(is_deadlock(&error), "{autocommit}: {error}");
                }
            }
            Ok(())
        }));
    }
    for client in clients {
        client.await??;
    }
    for column in ["at_a_time", "alone"] {
        let counts: Vec<usize> =
            conn.query(format!("SELECT {column} FROM s.seen WHERE {column} IS NOT NULL ORDER BY 1")).await?;
        ensure!(counts == (0..CLIENTS * ROUNDS).collect::<Vec<_>>(), "{column}: {counts:?}");
    }
    db.stop()
}

/// Two transactions that each read what the other writes cannot both commit: each INSERT waits for the
/// other's range lock, and one of them is the deadlock victim.
#[tokio::test]
async fn no_write_skew() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.a (id INT PRIMARY KEY); CREATE TABLE s.b (id INT PRIMARY KEY)").await?;
    let mut one = connect_serializable(&db, "s").await?;
    let mut two = connect_serializable(&db, "s").await?;
    one.query_drop("BEGIN; SELECT * FROM a").await?;
    two.query_drop("BEGIN; SELECT * FROM b").await?;
    let inserts =
        tokio::join!(one.query_drop("INSERT INTO b VALUES (1)"), two.query_drop("INSERT INTO a VALUES (1)"));
    let (expected, mut victim) = match inserts {
        (Ok(()), Err(error)) if is_deadlock(&error) => {
            one.query_drop("COMMIT").await?;
            ([0, 1], two)
        }
        (Err(error), Ok(())) if is_deadlock(&error) => {
            two.query_drop("COMMIT").await?;
            ([1, 0], one)
        }
        other => bail!("{other:?}"),
    };
    victim.query_drop("COMMIT").await?;
    let rows: Vec<u64> = conn.query("SELECT COUNT(*) FROM s.a UNION ALL SELECT COUNT(*) FROM s.b").await?;
    ensure!(rows == expected, "{rows:?}");
    // The connection remains usable.
    victim.query_drop("BEGIN; SELECT * FROM b; INSERT INTO a VALUES (2); COMMIT").await?;
    db.stop()
}
