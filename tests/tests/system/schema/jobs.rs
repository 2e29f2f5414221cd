//! DDL jobs: visibility, pause, cancellation and failover.

use rutile_tests::limiter::{Permit, Weight};

use super::*;

/// A row of ADMIN SHOW DDL JOBS.
#[derive(Debug, Clone)]
pub struct JobRow {
    pub id: u64,
    table: String,
    schema_state: String,
    pub rows: u64,
    state: String,
    percent: Option<u64>,
}

pub async fn jobs(conn: &mut Conn, filter: &str) -> Result<Vec<JobRow>> {
    let rows: Vec<mysql_async::Row> = conn.query(format!("ADMIN SHOW DDL JOBS WHERE {filter}")).await?;
    let job = |row: &mysql_async::Row| {
        let missing = || format!("a column is missing: {row:?}");
        Ok(JobRow {
            id: row.get("JOB_ID").with_context(missing)?,
            table: row.get("TABLE_NAME").with_context(missing)?,
            schema_state: row.get("SCHEMA_STATE").with_context(missing)?,
            rows: row.get("ROW_COUNT").with_context(missing)?,
            state: row.get("STATE").with_context(missing)?,
            percent: row.get("PERCENT").with_context(missing)?,
        })
    };
    rows.iter().map(job).collect()
}

async fn running_job(conn: &mut Conn) -> Result<Option<JobRow>> {
    Ok(jobs(conn, "STATE = 'running'").await?.into_iter().next())
}

/// Waits for the job of an ALTER that was just sent.
pub async fn wait_for_running_job(conn: &mut Conn) -> Result<JobRow> {
    let start = Instant::now();
    loop {
        if let Some(job) = running_job(conn).await? {
            return Ok(job);
        }
        ensure!(start.elapsed() < Duration::from_secs(30), "no job is running");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// One client rebuilds a table and another adds an index, while a third writes and watches the progress. The
/// job owner is then killed, and another server takes over.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rebuild_and_backfill_fail_over() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT AUTO_INCREMENT PRIMARY KEY, k INT, pad VARCHAR(100))").await?;
    let rows: Vec<String> = (0..4000).map(|i| format!("({i}, REPEAT('x', 90))")).collect();
    conn.query_drop(format!("INSERT INTO s.t (k, pad) VALUES {}", rows.join(","))).await?;
    for round in 0.. {
        // Double the rows until the copy is slow enough to observe.
        conn.query_drop("INSERT INTO s.t (k, pad) SELECT k, pad FROM s.t").await?;
        conn.query_drop(format!("CREATE TABLE s.c{round} LIKE s.t")).await?;
        conn.query_drop(format!("INSERT INTO s.c{round} SELECT * FROM s.t WHERE k >= 0")).await?;
        let second = SqlServer::start(&db)?;
        let change = async |statement: String| -> Result<_> {
            let mut changer = rutile_tests::process::connect(second.port, "").await?;
            Ok(tokio::spawn(async move { changer.query_drop(statement).await }))
        };
        let copying = change(format!("ALTER TABLE s.c{round} MODIFY k VARCHAR(20), ADD INDEX k (k)")).await?;
        let mut seen = Vec::new();
        while !copying.is_finished() && seen.is_empty() {
            seen = jobs(&mut conn, "STATE = 'running' AND ROW_COUNT > 0 AND PERCENT IS NOT NULL").await?;
            conn.query_drop("INSERT INTO s.t (k) VALUES (-1)").await?;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let [copy] = &seen[..] else {
            ensure!(round < 8, "the copy is too fast to be seen");
            copying.await??;
            continue;
        };
        ensure!(copy.table == format!("c{round}") && copy.state == "running" && copy.rows > 0, "{copy:?}");
        ensure!(copy.schema_state == "write reorganization" && copy.percent.is_some(), "{copy:?}");
        // The state of this job when its server dies is not deterministic.
        let adding = change(format!("ALTER TABLE s.t ADD INDEX k{round} (k)")).await?;
        while !adding.is_finished() && jobs(&mut conn, "STATE = 'running'").await?.len() < 2 {
            conn.query_drop("INSERT INTO s.t (k) VALUES (-1)").await?;
        }
        drop(second);
        let was_interrupted = copying.await?.is_err();
        let added = adding.await?;
        ensure!(!matches!(added, Err(mysql_async::Error::Server(_))), "ADD INDEX was refused: {added:?}");
        let start = Instant::now();
        loop {
            let left = jobs(&mut conn, "STATE <> 'synced'").await?;
            if left.is_empty() {
                break;
            }
            ensure!(start.elapsed() < Duration::from_secs(90), "no server resumed {left:?}");
            conn.query_drop("INSERT INTO s.t (k) VALUES (-2)").await?;
            conn.query_drop("DELETE FROM s.t WHERE k = -1 LIMIT 1").await?;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        check_index(&mut conn, "s.t", &format!("k{round}"), "k").await?;
        conn.query_drop(format!("ADMIN CHECK TABLE s.t, s.c{round}")).await?;
        let matching =
            format!("SELECT COUNT(*) FROM s.c{round} JOIN s.t ON t.id = c{round}.id AND t.k = c{round}.k");
        let all = format!("SELECT COUNT(*) FROM s.c{round}");
        let matching: Option<i64> = conn.query_first(matching).await?;
        let all: Option<i64> = conn.query_first(all).await?;
        ensure!(matching == all && all > Some(4000), "only {matching:?} of {all:?} rows match");
        if was_interrupted {
            break;
        }
        ensure!(round < 8, "the copy is too fast to interrupt");
    }
    db.stop()
}

/// A client that did not submit a job, or has lost the connection that did, learns of its end from the list.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_is_listed_as_done_has_taken_effect() -> Result<()> {
    let mut db = Playground::start()?;
    let mut watcher = db.connect("").await?;
    watcher.query_drop("CREATE DATABASE s").await?;
    let second = SqlServer::start(&db)?;
    for round in 0..20 {
        let table = format!("t{round}");
        watcher
            .query_drop(format!("CREATE TABLE s.{table} (k INT); INSERT INTO s.{table} VALUES (1)"))
            .await?;
        let mut changer = rutile_tests::process::connect(second.port, "").await?;
        let alter = format!("ALTER TABLE s.{table} ADD INDEX k (k)");
        let adding = tokio::spawn(async move { changer.query_drop(alter).await });
        let done_jobs = if round % 2 == 0 {
            format!("ADMIN SHOW DDL JOBS WHERE TABLE_NAME = '{table}' AND STATE = 'synced'")
        } else {
            format!("SHOW JOBS WHERE Subject = 's.{table}' AND Kind = 'schema change' AND State = 'done'")
        };
        // CREATE TABLE is a job too.
        loop {
            let has_returned = adding.is_finished();
            let rows: Vec<mysql_async::Row> = watcher.query(&done_jobs).await?;
            if rows.len() == 2 {
                break;
            }
            ensure!(!has_returned, "{rows:?} after {:?}", adding.await);
        }
        watcher.query_drop(format!("SELECT k FROM s.{table} FORCE INDEX (k)")).await?;
        adding.await??;
    }
    drop(second);
    db.stop()
}

/// Injects a missing index entry, an extra one, and one that points to another row.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admin_check_detects_index_corruption() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    let client = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
    for fault in ["missing", "added", "moved"] {
        let table = format!("s.{fault}");
        conn.query_drop(format!(
            "CREATE TABLE {table} (id INT PRIMARY KEY, k INT, KEY other (id, k), KEY k (k))"
        ))
        .await?;
        conn.query_drop(format!("INSERT INTO {table} VALUES (1, 10), (2, 20), (3, 30)")).await?;
        conn.query_drop(format!("ADMIN CHECK TABLE {table}")).await?;
        let id = table_id(&mut conn, fault).await?.context("the table has no id")?;
        let sortable = |id: i64| ((id as u64) ^ (1 << 63)).to_be_bytes();
        let entries = [&b"t"[..], &sortable(id)[..], &b"_i"[..]].concat();
        let mut end = entries.clone();
        end.push(0xff);
        let mut txn = client.begin_optimistic().await?;
        let pairs: Vec<_> = txn.scan(entries..end, 100).await?.collect();
        ensure!(pairs.len() == 6, "{} entries", pairs.len());
        let last = pairs.last().context("no entries")?;
        let mut key: Vec<u8> = last.key().clone().into();
        if fault != "added" {
            txn.delete(key.clone()).await?;
        }
        if fault != "missing" {
            // The handle is at the end.
            *key.last_mut().context("an empty key")? += 1;
            txn.put(key, last.value().clone()).await?;
        }
        txn.commit().await?;
        let result = conn.query_drop(format!("ADMIN CHECK TABLE {table}")).await;
        ensure!(
            matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 8223),
            "{fault}: {result:?}"
        );
        let messages: Vec<(String, String, String, String)> =
            conn.query(format!("CHECK TABLE {table}")).await?;
        ensure!(messages.last().is_some_and(|last| last.3 == "Corrupt"), "{fault}: {messages:?}");
        conn.query_drop(format!("ADMIN CHECK INDEX {table} other")).await?;
        let result = conn.query_drop(format!("ADMIN CHECK INDEX {table} k")).await;
        ensure!(
            matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 8223),
            "{fault}: {result:?}"
        );
    }
    db.stop()
}

/// Returns the id of a newly created table.
async fn table_id(conn: &mut Conn, table: &str) -> Result<Option<i64>> {
    let filter = format!("ADMIN SHOW DDL JOBS WHERE TABLE_NAME = '{table}' AND JOB_TYPE = 'create table'");
    let row: Option<mysql_async::Row> = conn.query_first(filter).await?;
    Ok(row.and_then(|row| row.get("TABLE_ID")))
}

/// A job is paused and resumed, and another is cancelled. The waiting client gets an error and the table is
/// unchanged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_can_be_paused_resumed_and_cancelled() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, k INT)").await?;
    conn.query_drop("INSERT INTO s.t VALUES (1, 1), (2, 2)").await?;
    let before: Option<(String, String)> = conn.query_first("SHOW CREATE TABLE s.t").await?;
    let mut holder = db.connect("").await?;
    holder.query_drop("BEGIN").await?;
    holder.query_drop("INSERT INTO s.t VALUES (3, 3)").await?;
    let mut changer = db.connect("").await?;
    let change =
        tokio::spawn(
            async move { changer.query_drop("ALTER TABLE s.t ADD COLUMN c INT, ADD UNIQUE (k)").await },
        );
    wait_until(&mut conn, WAITING, 1).await?;
    let waits = "SELECT COUNT(*) FROM information_schema.processlist WHERE state LIKE '%waiting for the transaction of%'";
    wait_until(&mut conn, waits, 1).await?;
    let job = wait_for_running_job(&mut conn).await?;
    conn.query_drop(format!("ADMIN PAUSE DDL JOBS {}", job.id)).await?;
    let paused = "SELECT COUNT(*) FROM information_schema.processlist WHERE state LIKE '%: paused'";
    wait_until(&mut conn, paused, 1).await?;
    holder.query_drop("COMMIT").await?;
    conn.query_drop(format!("ADMIN RESUME DDL JOBS {}", job.id)).await?;
    change.await??;
    let unknown = conn.query_drop("ADMIN CANCEL DDL JOBS 999999").await;
    ensure!(matches!(&unknown, Err(mysql_async::Error::Server(e)) if e.code == 8224), "{unknown:?}");
    let finished = conn.query_drop(format!("ADMIN CANCEL DDL JOBS {}", job.id)).await;
    ensure!(matches!(&finished, Err(mysql_async::Error::Server(e)) if e.code == 8225), "{finished:?}");
    conn.query_drop("ALTER TABLE s.t DROP COLUMN c, DROP INDEX k").await?;
    // Run the same ALTER again and cancel it, once with ADMIN CANCEL and once with KILL.
    for by_kill in [false, true] {
        holder.query_drop("BEGIN").await?;
        holder.query_drop("UPDATE s.t SET k = k + 1").await?;
        let mut changer = db.connect("").await?;
        let change = tokio::spawn(async move {
            changer.query_drop("ALTER TABLE s.t ADD COLUMN c INT, ADD UNIQUE (k)").await
        });
        let job = wait_for_running_job(&mut conn).await?;
        let expected = if by_kill {
            let id = "SELECT id FROM information_schema.processlist WHERE info LIKE 'ALTER TABLE%'";
            let id: Option<u64> = conn.query_first(id).await?;
            conn.query_drop(format!("KILL QUERY {}", id.context("no ALTER is running")?)).await?;
            1317
        } else {
            conn.query_drop(format!("ADMIN CANCEL DDL JOBS {}", job.id)).await?;
            8214
        };
        let result = change.await?;
        ensure!(matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == expected), "{result:?}");
        let after: Option<(String, String)> = conn.query_first("SHOW CREATE TABLE s.t").await?;
        ensure!(after == before, "{after:?} and not {before:?}");
        ensure!(jobs(&mut conn, "STATE = 'cancelled'").await?.len() == 1 + usize::from(by_kill));
        holder.query_drop("COMMIT").await?;
    }
    db.stop()
}

/// A job continues after its client disconnects.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_continues_after_client_disconnects() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, k INT)").await?;
    conn.query_drop("INSERT INTO s.t VALUES (1, 1), (2, 2)").await?;
    conn.query_drop("BEGIN").await?;
    conn.query_drop("INSERT INTO s.t VALUES (3, 3)").await?;
    let mut changer = db.connect("").await?;
    let change = tokio::spawn(async move { changer.query_drop("ALTER TABLE s.t ADD INDEX k (k)").await });
    let mut other = db.connect("").await?;
    wait_for_running_job(&mut other).await?;
    change.abort();
    wait_until(&mut other, WAITING, 0).await?;
    conn.query_drop("COMMIT").await?;
    let index_exists =
        "SELECT COUNT(*) FROM information_schema.statistics WHERE table_name = 't' AND index_name = 'k'";
    wait_until(&mut conn, index_exists, 1).await?;
    check_index(&mut conn, "s.t", "k", "k").await?;
    db.stop()
}

/// An ALTER that is queued behind another on the same table is listed and can be cancelled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_on_one_table_are_queued() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s").await?;
    conn.query_drop("CREATE TABLE s.t (id INT PRIMARY KEY, k INT)").await?;
    conn.query_drop("INSERT INTO s.t VALUES (1, 1)").await?;
    let mut user = db.connect("").await?;
    user.query_drop("BEGIN").await?;
    user.query_drop("INSERT INTO s.t VALUES (2, 2)").await?;
    let alter = async |sql: &'static str| -> Result<_> {
        let mut changer = db.connect("").await?;
        Ok(tokio::spawn(async move { changer.query_drop(sql).await }))
    };
    let first = alter("ALTER TABLE s.t ADD INDEX a (k)").await?;
    wait_for_running_job(&mut conn).await?;
    let second = alter("ALTER TABLE s.t ADD INDEX b (k)").await?;
    let third = alter("CREATE INDEX c ON s.t (k)").await?;
    let start = Instant::now();
    let waiting = loop {
        let waiting = jobs(&mut conn, "STATE = 'queueing' AND JOB_TYPE = 'add index'").await?;
        if waiting.len() == 2 {
            break waiting;
        }
        ensure!(start.elapsed() < Duration::from_secs(30), "queued jobs: {waiting:?}");
    };
    ensure!(waiting.iter().all(|job| job.table == "t"), "{waiting:?}");
    let created = jobs(&mut conn, "STATE = 'queueing' AND QUERY LIKE 'CREATE INDEX%'").await?;
    conn.query_drop(format!("ADMIN CANCEL DDL JOBS {}", created[0].id)).await?;
    let cancelled = third.await?;
    ensure!(matches!(&cancelled, Err(mysql_async::Error::Server(e)) if e.code == 8214), "{cancelled:?}");
    ensure!(jobs(&mut conn, "STATE = 'cancelled'").await?.len() == 1);
    let failed: Option<(String, u64)> = conn.query_first("SHOW STATUS LIKE 'Ddl_jobs_failed'").await?;
    ensure!(failed.is_some_and(|(_, jobs)| jobs == 1));
    user.query_drop("COMMIT").await?;
    first.await??;
    second.await??;
    ensure!(jobs(&mut conn, "STATE <> 'synced' AND STATE <> 'cancelled'").await?.is_empty());
    let indexes =
        "SELECT COUNT(*) FROM information_schema.statistics WHERE table_schema = 's' AND column_name = 'k'";
    wait_until(&mut conn, indexes, 2).await?;
    db.stop()
}

/// A paused job that would finish at once stays paused when its server is restarted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn paused_job_stays_paused_after_restart() -> Result<()> {
    let mut db = Playground::start_with(&["--log-level", "info"])?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s; USE s; CREATE TABLE p (id INT PRIMARY KEY)").await?;
    conn.query_drop("CREATE TABLE c (id INT PRIMARY KEY, p INT, KEY (p))").await?;
    conn.query_drop("INSERT INTO p VALUES (1); INSERT INTO c VALUES (1, 1)").await?;
    let mut holder = db.connect("s").await?;
    holder.query_drop("BEGIN; INSERT INTO c VALUES (2, 1)").await?;
    let mut changer = db.connect("s").await?;
    let change = "ALTER TABLE c ADD FOREIGN KEY (p) REFERENCES p (id)";
    let change = tokio::spawn(async move { changer.query_drop(change).await });
    let id = wait_for_running_job(&mut conn).await?.id;
    conn.query_drop(format!("ADMIN PAUSE DDL JOBS {id}")).await?;
    let paused = format!("JOB_ID = {id} AND STATE = 'paused'");
    until_async("the job is paused", async || Ok(!jobs(&mut conn, &paused).await?.is_empty())).await?;
    holder.query_drop("COMMIT").await?;
    db.stop()?;
    ensure!(change.await?.is_err(), "the job finished");
    db.spawn()?;
    let mut conn = db.connect("s").await?;
    until_async("the job has a new owner", async || Ok(db.log().contains("resuming DDL job"))).await?;
    let state = jobs(&mut conn, &format!("JOB_ID = {id}")).await?;
    ensure!(state.iter().all(|job| job.state == "paused"), "{state:?}");
    conn.query_drop(format!("ADMIN RESUME DDL JOBS {id}")).await?;
    let done = format!("JOB_ID = {id} AND STATE = 'synced'");
    until_async("the job is done", async || Ok(!jobs(&mut conn, &done).await?.is_empty())).await?;
    db.stop()
}

/// A job may be what crashes its server, so it is not resumed for ever.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_that_keeps_being_interrupted_is_rolled_back() -> Result<()> {
    let mut db = Playground::start_with(&["--log-level", "info"])?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s; USE s; CREATE TABLE t (id INT PRIMARY KEY, k INT)").await?;
    conn.query_drop("INSERT INTO t VALUES (1, 1)").await?;
    // A prepared transaction holds up the job across restarts.
    conn.query_drop("XA START 'x'; INSERT INTO t VALUES (2, 2); XA END 'x'; XA PREPARE 'x'").await?;
    let mut changer = db.connect("s").await?;
    tokio::spawn(async move { changer.query_drop("ALTER TABLE t ADD INDEX k (k)").await });
    let id = wait_for_running_job(&mut db.connect("").await?).await?.id;
    for takeovers in 1..=5 {
        db.kill()?;
        db.spawn()?;
        let is_resumed = async || Ok(db.log().matches("resuming DDL job").count() >= takeovers);
        until_async("the job has a new owner", is_resumed).await?;
    }
    let mut conn = db.connect("s").await?;
    conn.query_drop("XA COMMIT 'x'").await?;
    let undone = format!("JOB_ID = {id} AND STATE = 'rollback done'");
    until_async("the job is rolled back", async || Ok(!jobs(&mut conn, &undone).await?.is_empty())).await?;
    conn.query_drop("ALTER TABLE t ADD INDEX k (k); ADMIN CHECK TABLE t").await?;
    db.stop()
}

/// A job that can no longer be rolled back has been interrupted four times. One more crash pauses it, but an
/// orderly restart does not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn irrevocable_job_is_paused_by_crashes_only() -> Result<()> {
    let mut db = Playground::start_configured("[sql]\ngraceful-shutdown = \"100ms\"\n")?;
    db.connect("").await?.query_drop("CREATE DATABASE s; CREATE TABLE s.t (k INT)").await?;
    for is_crash in [false, true] {
        let mut conn = db.connect("s").await?;
        // A prepared transaction holds up the job across restarts.
        conn.query_drop("XA START 'x'; INSERT INTO t VALUES (1); XA END 'x'; XA PREPARE 'x'").await?;
        let mut changer = db.connect("s").await?;
        tokio::spawn(async move { changer.query_drop("ALTER TABLE t ADD INDEX (k)").await });
        let id = wait_for_running_job(&mut db.connect("").await?).await?.id;
        let client = TransactionClient::new(vec![format!("127.0.0.1:{}", db.ports.pd)]).await?;
        let mut txn = client.begin_optimistic().await?;
        let key = [&b"m/j"[..], &(id ^ (1 << 63)).to_be_bytes()[..]].concat();
        let record = txn.get(key.clone()).await?.context("the job has no record")?;
        let mut record: serde_json::Value = serde_json::from_slice(&record)?;
        record["work"]["is_logged"] = true.into();
        record["work"]["interruptions"] = serde_json::json!({"count": 4, "position": ["Done", 0]});
        txn.put(key, record.to_string().into_bytes()).await?;
        txn.commit().await?;

        if is_crash {
            db.kill()?
        } else {
            db.stop()?
        }
        db.spawn()?;
        let mut conn = db.connect("s").await?;
        conn.query_drop("XA COMMIT 'x'").await?;
        let [paused, done] = ["paused", "synced"].map(|state| format!("JOB_ID = {id} AND STATE = '{state}'"));
        if is_crash {
            until_async("the job is paused", async || Ok(!jobs(&mut conn, &paused).await?.is_empty()))
                .await?;
            conn.query_drop(format!("ADMIN RESUME DDL JOBS {id}")).await?;
        }
        until_async("the job is done", async || Ok(!jobs(&mut conn, &done).await?.is_empty())).await?;
        conn.query_drop("ADMIN CHECK TABLE t").await?;
    }
    db.stop()
}

/// A rebuild is paused during a catch-up round that ends with a duplicate of the new primary key. The
/// repeated round must report the duplicate instead of deleting the row that has the key.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resumed_rebuild_reports_duplicate_key() -> Result<()> {
    const ROWS: u64 = 20_000;
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s; USE s; CREATE TABLE t (id INT PRIMARY KEY, v INT NOT NULL)").await?;
    let rows: Vec<String> = (1..=ROWS).map(|id| format!("({id}, {id})")).collect();
    conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(","))).await?;
    // Hold the job back until its copy is rate-limited, and change the rows while it copies them.
    conn.query_drop("BEGIN; SELECT * FROM t LIMIT 1").await?;
    let mut changer = db.connect("s").await?;
    let change = "ALTER TABLE t DROP PRIMARY KEY, ADD PRIMARY KEY (v)";
    let change = tokio::spawn(async move { changer.query_drop(change).await });
    let id = wait_for_running_job(&mut conn).await?.id;
    conn.query_drop(format!("ADMIN ALTER DDL JOBS {id} MAX_ROWS_PER_SECOND = 10; COMMIT")).await?;
    let copying = format!("JOB_ID = {id} AND ROW_COUNT > 0");
    until_async("the copy starts", async || Ok(!jobs(&mut conn, &copying).await?.is_empty())).await?;
    conn.query_drop(format!("UPDATE t SET v = IF(id = {ROWS}, 1, -v) WHERE id > 1")).await?;
    conn.query_drop(format!("ADMIN ALTER DDL JOBS {id} MAX_ROWS_PER_SECOND = 0")).await?;
    let copied = format!("JOB_ID = {id} AND (ROW_COUNT >= {ROWS} OR STATE <> 'running')");
    until_async("the copy ends", async || Ok(!jobs(&mut conn, &copied).await?.is_empty())).await?;
    // On a very fast machine, the job may have found the duplicate before it is paused.
    if conn.query_drop(format!("ADMIN PAUSE DDL JOBS {id}")).await.is_ok() {
        let stopped = format!("JOB_ID = {id} AND STATE <> 'running'");
        until_async("the job stops", async || Ok(!jobs(&mut conn, &stopped).await?.is_empty())).await?;
        if jobs(&mut conn, &stopped).await?.iter().any(|job| job.state == "paused") {
            conn.query_drop(format!("ADMIN RESUME DDL JOBS {id}")).await?;
        }
    }
    let result = change.await?;
    ensure!(matches!(&result, Err(mysql_async::Error::Server(e)) if e.code == 1062), "{result:?}");
    wait_until(&mut conn, "SELECT COUNT(*) FROM t", ROWS as i64).await?;
    db.stop()
}
