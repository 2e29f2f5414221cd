//! Backfill of unique indexes while concurrent writers, which cannot see all entries yet, create duplicates.

use tokio::task::JoinHandle;

use rutile_tests::limiter::{Permit, Weight};

use super::jobs::jobs;
use super::*;

const ADD: &str = "ALTER TABLE s.t ADD UNIQUE INDEX u (u)";
const USE: &str = "SELECT * FROM s.t WHERE id = 0";

/// Creates a table in which each row's value equals its id.
async fn create_numbered_table(db: &Playground, rows: u64) -> Result<Conn> {
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, u INT)").await?;
    let rows: Vec<String> = (0..rows).map(|i| format!("({i}, {i})")).collect();
    conn.query_drop(format!("INSERT INTO s.t VALUES {}", rows.join(","))).await?;
    Ok(conn)
}

pub async fn begin(db: &Playground, statement: &str) -> Result<Conn> {
    let mut conn = db.connect("").await?;
    conn.query_drop("BEGIN").await?;
    conn.query_drop(statement).await?;
    Ok(conn)
}

async fn wait_for_job(conn: &mut Conn, filter: &str) -> Result<()> {
    until_async(&format!("a job has {filter}"), async || Ok(!jobs(conn, filter).await?.is_empty())).await
}

/// Waits until the job waits for the transaction of `holder`. The job's server has then loaded the schema of
/// the current stage, which the job record alone does not imply.
pub async fn wait_until_blocked_by(conn: &mut Conn, holder: &Conn) -> Result<()> {
    let blocked = format!("state LIKE '%the transaction of connection {}%'", holder.id());
    wait_until(conn, &format!("SELECT COUNT(*) FROM information_schema.processlist WHERE {blocked}"), 1).await
}

/// Starts adding the index. Returns a transaction that ran `statement` while the index was writable but still
/// empty.
async fn open_during_backfill(
    db: &Playground,
    statement: &str,
) -> Result<(Conn, JoinHandle<mysql_async::Result<()>>)> {
    let mut changer = db.connect("").await?;
    let mut watcher = db.connect("").await?;
    let mut open = begin(db, USE).await?;
    let change = tokio::spawn(async move { changer.query_drop(ADD).await });
    for (state, statement) in [("delete only", USE), ("write%", statement)] {
        wait_for_job(&mut watcher, &format!("SCHEMA_STATE LIKE '{state}'")).await?;
        wait_until_blocked_by(&mut watcher, &open).await?;
        let next = begin(db, statement).await?;
        std::mem::replace(&mut open, next).query_drop("COMMIT").await?;
    }
    Ok((open, change))
}

fn is_duplicate(result: &mysql_async::Result<()>) -> bool {
    matches!(result, Err(mysql_async::Error::Server(e)) if e.code == 1062)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn duplicate_committed_after_ingest_is_detected() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let mut conn = create_numbered_table(&db, 3000).await?;
    let (mut writer, change) = open_during_backfill(&db, "UPDATE s.t SET u = 900 WHERE id = 1").await?;
    wait_for_job(&mut conn, "ROW_COUNT >= 3000").await?;
    wait_until_blocked_by(&mut conn, &writer).await?;
    writer.query_drop("COMMIT").await?;
    let added = change.await?;
    ensure!(is_duplicate(&added), "{added:?}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_moved_to_backfilled_row_keeps_its_entry() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let mut conn = create_numbered_table(&db, 1000).await?;
    let (mut holder, change) =
        open_during_backfill(&db, "SELECT * FROM s.t WHERE id = 400 FOR UPDATE").await?;
    wait_for_job(&mut conn, "ROW_COUNT > 0").await?;
    conn.query_drop("UPDATE s.t SET u = 900 WHERE id = 1").await?;
    conn.query_drop("UPDATE s.t SET u = -1 WHERE id = 900").await?;
    holder.query_drop("COMMIT").await?;
    change.await??;
    conn.query_drop("ADMIN CHECK TABLE s.t").await?;
    db.stop()
}

/// Foreign keys to a non-unique index keep using it while indexes that suit them better have no entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parents_are_found_while_their_key_is_added() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = create_numbered_table(&db, 2).await?;
    conn.query_drop(
        "SET restrict_fk_on_non_standard_key = OFF; ALTER TABLE s.t ADD INDEX k (u);
         CREATE TABLE s.c (u INT, id INT, FOREIGN KEY (u) REFERENCES t (u), FOREIGN KEY (u, id) REFERENCES t (u, id))",
    )
    .await?;
    let mut holder = begin(&db, USE).await?;
    let mut changer = db.connect("").await?;
    let change =
        tokio::spawn(async move { changer.query_drop(format!("{ADD}, ADD INDEX wide (u, id)")).await });
    wait_for_job(&mut conn, "SCHEMA_STATE = 'delete only'").await?;
    wait_until_blocked_by(&mut conn, &holder).await?;
    conn.query_drop("INSERT INTO s.c VALUES (1, 1)").await?;
    holder.query_drop("COMMIT").await?;
    change.await??;
    db.stop()
}

/// One writer creates an index entry. Another, still in the delete-only state, changes the value to one with
/// the same key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changing_letter_case_is_not_a_duplicate() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let mut conn = create_numbered_table(&db, 1).await?;
    conn.query_drop("ALTER TABLE s.t MODIFY u VARCHAR(9)").await?;
    let mut before = begin(&db, USE).await?;
    let mut changer = db.connect("").await?;
    let change = tokio::spawn(async move { changer.query_drop(ADD).await });
    wait_for_job(&mut conn, "SCHEMA_STATE = 'delete only'").await?;
    wait_until_blocked_by(&mut conn, &before).await?;
    let mut lagging = begin(&db, USE).await?;
    before.query_drop("COMMIT").await?;
    wait_for_job(&mut conn, "SCHEMA_STATE LIKE 'write%'").await?;
    wait_until_blocked_by(&mut conn, &lagging).await?;
    conn.query_drop("INSERT INTO s.t VALUES (1, 'a')").await?;
    lagging.query_drop("UPDATE s.t SET u = 'A' WHERE id = 1").await?;
    lagging.query_drop("COMMIT").await?;
    change.await??;
    conn.query_drop("ADMIN CHECK TABLE s.t").await?;
    db.stop()
}

/// Rows briefly hold duplicate values while a unique index is added. Either the ALTER fails or the index
/// covers every row.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unique_backfill_detects_concurrent_duplicates() -> Result<()> {
    const ROWS: u64 = 12_000;
    let mut db = Playground::start()?;
    let mut conn = create_numbered_table(&db, ROWS).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for writer in 0..3 {
        let mut conn = db.connect("").await?;
        let stop = Arc::clone(&stop);
        writers.push(tokio::spawn(async move {
            for i in 1.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let id = i * 7919 % (ROWS / 3) * 3 + writer;
                let other = i * 104_729 % ROWS;
                for value in [other, id + ROWS * (i % 50 + 1)] {
                    let update = format!("UPDATE s.t SET u = {value} WHERE id = {id}");
                    match conn.query_drop(update).await {
                        Err(mysql_async::Error::Server(e)) if e.code == 1062 => {}
                        result => result?,
                    }
                }
                // Pace the writers, so that some ALTERs see no duplicate.
                tokio::time::sleep(Duration::from_millis(i * 31 % 150)).await;
            }
            Ok::<_, mysql_async::Error>(())
        }));
    }
    for _ in 0..6 {
        match conn.query_drop(ADD).await {
            Err(mysql_async::Error::Server(e)) if e.code == 1062 => {}
            result => {
                result?;
                conn.query_drop("ADMIN CHECK TABLE s.t").await?;
                conn.query_drop("ALTER TABLE s.t DROP INDEX u").await?;
            }
        }
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await??;
    }
    db.stop()
}
