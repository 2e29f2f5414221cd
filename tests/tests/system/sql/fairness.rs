//! Long statements yield to short ones, unless others wait for them. New transactions queue, but never for
//! long behind those that only wait.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, OptsBuilder};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, Ports, ServerProcess, connect, localhost, words};
use rutile_tests::tools;
use rutile_tests::wait::{TIMEOUT, until_async};
use tokio::task::JoinHandle;

const ACCESS_DENIED: u16 = 1227;
const INTERRUPTED: u16 = 1317;
/// Queries that use far more CPU time than a short statement: in the SQL server, and in the store.
const JOIN: &str = "SELECT MAX(MD5(CONCAT(a.id, b.id))) FROM t a, t b WHERE a.id < 1200 AND b.id < 1200";
const SCAN: &str = "SELECT MAX(id) FROM t WHERE MD5(REPEAT(CONCAT(id, 'abcd'), 1000)) < '8'";

/// A playground in which the CPU can be withheld from long work.
struct Server {
    process: ServerProcess,
    ports: Ports,
    _dir: tempfile::TempDir,
}

impl Server {
    fn start() -> Result<Server> {
        let dir = tempfile::tempdir()?;
        let ports = Ports::free()?;
        let command = words(&["playground", "--data-dir", &dir.path().join("data").display().to_string()]);
        let args = [command, ports.args()].concat();
        let mut process = ServerProcess::new(dir.path(), "playground", localhost(ports.sql), args);
        process.arm_faults();
        process.restart()?;
        Ok(Server { process, ports, _dir: dir })
    }

    async fn connect(&self) -> Result<Conn> {
        let mut conn = connect(self.ports.sql, "test").await?;
        conn.query_drop("SET rutile_result_cache = OFF").await?;
        Ok(conn)
    }

    /// Reads a metric over HTTP, which needs no turn.
    fn metric(&self, name: &str) -> Result<f64> {
        let url = format!("http://127.0.0.1:{}/metrics", self.ports.status);
        let metrics = tools::run(Command::new("curl").args(["-fsS", "--noproxy", "*"]).arg(url))?;
        let value = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        Ok(value.with_context(|| format!("no metric {name}"))?.parse()?)
    }

    /// Starts a query, and returns when long work waits for a turn.
    async fn start_long(&self, mut conn: Conn, sql: &'static str) -> Result<LongQuery> {
        let query: LongQuery = tokio::spawn(async move {
            let result = conn.query_first(sql).await;
            (conn, result)
        });
        until_async("long work waits", async || {
            Ok(query.is_finished() || self.metric("rutile_cpu_long_waiting")? > 0.0)
        })
        .await?;
        Ok(query)
    }
}

type LongQuery = JoinHandle<(Conn, Result<Option<String>, Error>)>;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_statements_wait_for_the_cpu_unless_others_wait_for_them() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let server = Server::start()?;
    let mut short = server.connect().await?;
    short.query_drop("CREATE TABLE t (id INT PRIMARY KEY, v INT)").await?;
    let rows: Vec<_> = (0..16_000).map(|id| format!("({id}, 0)")).collect();
    short.query_drop(format!("INSERT INTO t VALUES {}", rows.join(", "))).await?;
    let joined: Option<String> = short.query_first(JOIN).await?;
    let scanned: Option<String> = short.query_first(SCAN).await?;
    let update = "UPDATE t SET v = v + 1 WHERE id = 1";
    short.query_drop(update).await?;
    let mut holder = server.connect().await?;
    let victim = server.connect().await?;
    let reader = server.connect().await?;

    server.process.inject("cpu-exhausted")?;
    until_async("the CPU is exhausted", async || Ok(server.metric("rutile_cpu_short_cores")? > 0.95)).await?;

    // A statement that gets no turn lets short ones pass, and can be killed.
    let id = victim.id();
    let killed = server.start_long(victim, JOIN).await?;
    short.query_drop(update).await?;
    until_async("the statement is killed", async || {
        short.query_drop(format!("KILL QUERY {id}")).await?;
        Ok(killed.is_finished())
    })
    .await?;
    let (_, result) = killed.await?;
    ensure!(matches!(&result, Err(Error::Server(error)) if error.code == INTERRUPTED), "{result:?}");

    // It finishes without turns once another session waits for its transaction.
    holder.query_drop("BEGIN").await?;
    holder.query_drop(update).await?;
    let holding = server.start_long(holder, JOIN).await?;
    short.query_drop("SET innodb_lock_wait_timeout = 600").await?;
    let waiter = tokio::spawn(async move { short.query_drop(update).await });
    let (mut holder, result) = tokio::time::timeout(TIMEOUT, holding).await??;
    ensure!(result? == joined);
    holder.query_drop("COMMIT").await?;
    waiter.await??;

    // The store defers a scan again and again, which does not change its result.
    let scan = server.start_long(reader, SCAN).await?;
    let join = server.start_long(holder, JOIN).await?;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    ensure!(!join.is_finished(), "the join has run without turns");
    server.process.inject("")?;
    let (mut reader, scan) = scan.await?;
    let (_, join) = join.await?;
    ensure!(scan? == scanned && join? == joined);
    ensure!(reader.query_first("SELECT v FROM t WHERE id = 1").await? == Some(4_u64));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn long_inserts_wait_for_the_cpu() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let server = Server::start()?;
    let mut conn = server.connect().await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, v TEXT)").await?;
    server.process.inject("cpu-exhausted")?;
    until_async("the CPU is exhausted", async || Ok(server.metric("rutile_cpu_short_cores")? > 0.95)).await?;
    let rows: Vec<_> = (0..12_000).map(|id| format!("({id}, MD5(REPEAT('{id}', 2000)))")).collect();
    let sql = format!("INSERT INTO t VALUES {}", rows.join(", "));
    let insert = tokio::spawn(async move { conn.query_drop(sql).await });
    until_async("long work waits", async || {
        Ok(insert.is_finished() || server.metric("rutile_cpu_long_waiting")? > 0.0)
    })
    .await?;
    ensure!(!insert.is_finished(), "the statement has run without turns");
    server.process.inject("")?;
    Ok(insert.await??)
}

async fn status(conn: &mut Conn, name: &str) -> Result<u64> {
    let row: Option<(String, u64)> = conn.query_first(format!("SHOW GLOBAL STATUS LIKE '{name}'")).await?;
    Ok(row.with_context(|| format!("no status variable {name}"))?.1)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lock_waiters_beyond_the_admission_limit_stall_nobody() -> Result<()> {
    let db = Playground::start()?;
    let mut holder = db.connect("test").await?;
    let mut reader = db.connect("test").await?;
    holder.query_drop("CREATE TABLE t (id INT PRIMARY KEY, v INT)").await?;
    holder.query_drop("INSERT INTO t VALUES (1, 0)").await?;
    let update = "UPDATE t SET v = v + 1 WHERE id = 1";
    holder.query_drop("BEGIN").await?;
    holder.query_drop(update).await?;

    let sessions = status(&mut reader, "Rutile_admission_limit").await? + 30;
    let mut waiters = Vec::new();
    for _ in 0..sessions {
        let mut conn = db.connect("test").await?;
        conn.query_drop("SET innodb_lock_wait_timeout = 600").await?;
        conn.query_drop("BEGIN").await?;
        waiters.push(tokio::spawn(async move {
            conn.query_drop(update).await?;
            conn.query_drop("COMMIT").await
        }));
    }
    until_async("all sessions have been admitted", async || {
        Ok(status(&mut reader, "Threads_running").await? > sessions
            && status(&mut reader, "Rutile_admission_waits").await? > 0
            && status(&mut reader, "Rutile_admission_waiting").await? == 0)
    })
    .await?;
    ensure!(reader.query_first("SELECT MAX(v) FROM t").await? == Some(0_u64));
    holder.query_drop(update).await?;
    holder.query_drop("COMMIT").await?;
    for waiter in waiters {
        waiter.await??;
    }
    ensure!(reader.query_first("SELECT MAX(v) FROM t").await? == Some(sessions + 2));
    Ok(())
}

/// Runs a statement, and returns its error number or 0.
async fn error_code(conn: &mut Conn, sql: &str) -> Result<u16> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(0),
        Err(Error::Server(error)) => Ok(error.code),
        Err(error) => Err(error.into()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn resource_groups_limit_their_sessions() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    let large = "SELECT LENGTH(GROUP_CONCAT(REPEAT(id, 3000000))) FROM t";
    let steps = [
        ("CREATE TABLE t (id INT PRIMARY KEY)", 0),
        ("INSERT INTO t VALUES (1), (2), (3)", 0),
        ("SET rutile_result_cache = OFF, group_concat_max_len = 100000000", 0),
        (
            "CREATE RESOURCE GROUP brief PRIORITY = LOW, QUERY_LIMIT = (EXEC_ELAPSED = '200ms', ACTION = KILL)",
            0,
        ),
        ("CREATE RESOURCE GROUP small TYPE = USER THREAD_PRIORITY = 5 MEMORY_LIMIT = '1MiB'", 0),
        ("CREATE RESOURCE GROUP BRIEF", 3650),
        ("CREATE RESOURCE GROUP IF NOT EXISTS brief", 0),
        ("CREATE RESOURCE GROUP g TYPE = USER THREAD_PRIORITY = -1", 3654),
        ("CREATE RESOURCE GROUP g TYPE = USER VCPU = 0", 1235),
        ("CREATE RESOURCE GROUP `a*/b`", 1525),
        ("DROP RESOURCE GROUP default", 3655),
        ("SET RESOURCE GROUP missing", 3651),
        ("SET RESOURCE GROUP SYS_default", 3661),
        ("SET RESOURCE GROUP brief", 0),
        ("SELECT BENCHMARK(1000000000, MD5(id)) FROM t", 8253),
        ("SET RESOURCE GROUP small", 0),
        (large, 8175),
        ("ALTER RESOURCE GROUP small DISABLE", 0),
        (large, 0),
        ("SET RESOURCE GROUP small", 3657),
        ("CREATE USER early RESOURCE GROUP missing", 0),
        ("CREATE USER analyst RESOURCE GROUP brief", 0),
        ("DROP RESOURCE GROUP brief", 3656),
    ];
    for (sql, expected) in steps {
        let code = error_code(&mut conn, sql).await?;
        ensure!(code == expected, "{sql}: {code}");
    }
    let shown: String = conn.query_first("SHOW CREATE USER analyst").await?.context("no row")?;
    ensure!(shown.ends_with("/*T![resource_group] RESOURCE GROUP `brief` */"), "{shown}");
    conn.query_drop("DROP RESOURCE GROUP brief FORCE").await?;
    let shown: String = conn.query_first("SHOW CREATE USER analyst").await?.context("no row")?;
    ensure!(!shown.contains("RESOURCE GROUP"), "{shown}");
    ensure!(
        conn.query_first("SELECT COUNT(*) FROM information_schema.RESOURCE_GROUPS").await? == Some(3_u64)
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn query_limit_applies_to_procedures_without_queries() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    let steps = [
        ("CREATE PROCEDURE spin() BEGIN DECLARE i INT DEFAULT 0; LOOP SET i = 1 - i; END LOOP; END", 0),
        ("CREATE PROCEDURE recurse(n INT) IF n > 0 THEN CALL recurse(n - 1); CALL recurse(n - 1); END IF", 0),
        ("CREATE PROCEDURE nap(n INT) WHILE n > 0 DO DO SLEEP(0.1); SET n = n - 1; END WHILE", 0),
        ("SET max_sp_recursion_depth = 50", 0),
        ("CREATE RESOURCE GROUP brief QUERY_LIMIT = (EXEC_ELAPSED = '50ms', ACTION = KILL)", 0),
        ("SET RESOURCE GROUP brief", 0),
        ("CALL spin()", 8253),
        ("CALL recurse(40)", 8253),
        ("CALL nap(2)", 8253),
        ("ALTER RESOURCE GROUP brief QUERY_LIMIT = (EXEC_ELAPSED = '50ms', ACTION = COOLDOWN)", 0),
        ("CALL nap(2)", 0),
    ];
    for (sql, expected) in steps {
        let code = tokio::time::timeout(TIMEOUT, error_code(&mut conn, sql)).await.context(sql)??;
        ensure!(code == expected, "{sql}: {code}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn choosing_a_resource_group_needs_a_privilege() -> Result<()> {
    let db = Playground::start()?;
    let mut root = db.connect("").await?;
    root.query_drop("CREATE RESOURCE GROUP a QUERY_LIMIT = (EXEC_ELAPSED = '1m30s', ACTION = DRYRUN)")
        .await?;
    root.query_drop("CREATE RESOURCE GROUP b").await?;
    root.query_drop("CREATE USER analyst RESOURCE GROUP a").await?;
    let (_, shown): (String, String) =
        root.query_first("SHOW CREATE RESOURCE GROUP a").await?.context("no row")?;
    ensure!(shown.ends_with("WEIGHT = 100 QUERY_LIMIT = (EXEC_ELAPSED = '90s', ACTION = DRYRUN)"), "{shown}");
    root.query_drop(shown.replace("`a`", "c")).await?;

    let options = OptsBuilder::from_opts(root.opts().clone()).user(Some("analyst"));
    let plain = "SELECT CURRENT_RESOURCE_GROUP()";
    let hinted = "SELECT /*+ RESOURCE_GROUP(b) */ CURRENT_RESOURCE_GROUP()";
    let mut conn = Conn::new(options.clone()).await?;
    ensure!(error_code(&mut conn, "SET RESOURCE GROUP b").await? == ACCESS_DENIED);
    ensure!(conn.query_first(hinted).await? == Some("a".to_owned()));

    root.query_drop("GRANT RESOURCE_GROUP_USER ON *.* TO analyst").await?;
    let mut conn = Conn::new(options).await?;
    for sql in
        ["CREATE RESOURCE GROUP d", "SET RESOURCE GROUP b FOR 1", "ALTER USER analyst RESOURCE GROUP b"]
    {
        ensure!(error_code(&mut conn, sql).await? == ACCESS_DENIED, "{sql}");
    }
    ensure!(conn.query_first(hinted).await? == Some("b".to_owned()));
    ensure!(conn.query_first(plain).await? == Some("a".to_owned()));
    conn.query_drop("SET RESOURCE GROUP c").await?;
    ensure!(conn.query_first(plain).await? == Some("c".to_owned()));
    Ok(())
}
