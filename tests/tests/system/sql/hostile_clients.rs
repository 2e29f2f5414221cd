//! Clients that stall, take all connections, or try to learn or break what is not theirs.

use std::io::{Read, Write};
use std::net::TcpStream;

use anyhow::{Result, bail, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Opts};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, Ports, ServerProcess, connect, localhost, words};
use rutile_tests::wait::until_async;

/// A derived table with the numbers `n` from 1 to 900.
const NUMBERS: &str =
    "(WITH RECURSIVE r (n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < 900) SELECT n FROM r) r";

/// Creates the account `u`, which owns the database `own` and may run the routines of `s`. Returns root's
/// connection.
async fn set_up(db: &Playground) -> Result<Conn> {
    let mut root = db.connect("").await?;
    root.query_drop("CREATE DATABASE own; CREATE DATABASE s; USE s; CREATE USER u").await?;
    root.query_drop("GRANT ALL ON own.* TO u; GRANT EXECUTE ON s.* TO u").await?;
    Ok(root)
}

async fn log_in(db: &Playground) -> mysql_async::Result<Conn> {
    Conn::new(Opts::from_url(&format!("mysql://u@127.0.0.1:{}/own?prefer_socket=false", db.ports.sql))?).await
}

/// Returns the error number of a result, or 0.
fn code<T>(result: mysql_async::Result<T>) -> Result<u16> {
    match result {
        Ok(_) => Ok(0),
        Err(Error::Server(error)) => Ok(error.code),
        Err(other) => bail!(other),
    }
}

/// Returns all that a query tells the client: its rows or its error.
async fn answer(conn: &mut Conn, sql: &str) -> String {
    match conn.query::<mysql_async::Row, _>(sql).await {
        Ok(rows) => {
            rows.into_iter().flat_map(mysql_async::Row::unwrap).map(|value| value.as_sql(true)).collect()
        }
        Err(error) => error.to_string(),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_that_stops_reading_loses_its_locks() -> Result<()> {
    let mut db = Playground::start()?;
    let mut root = set_up(&db).await?;
    root.query_drop("CREATE TABLE own.big (id INT PRIMARY KEY, t TEXT)").await?;
    root.query_drop(format!("INSERT INTO own.big SELECT n, REPEAT('a', 50000) FROM {NUMBERS}")).await?;
    for is_killed in [false, true] {
        let mut client = log_in(&db).await?;
        let id = client.id();
        let timeout_s = if is_killed { 3600 } else { 1 };
        client
            .query_drop(format!("SET net_write_timeout = {timeout_s}; BEGIN; DELETE FROM big WHERE id = 1"))
            .await?;
        let _unread = client.query_iter("SELECT * FROM big").await?;
        if is_killed {
            root.query_drop(format!("KILL {id}")).await?;
        }
        root.query_drop("UPDATE own.big SET t = CONCAT(t, 'b') WHERE id = 1").await?;
        ensure!(root.affected_rows() == 1);
    }
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn administrator_can_connect_to_a_full_server() -> Result<()> {
    let mut db = Playground::start()?;
    let mut root = set_up(&db).await?;
    root.query_drop("SET GLOBAL max_user_connections = 2").await?;
    let mut held = vec![log_in(&db).await?, log_in(&db).await?];
    ensure!(code(log_in(&db).await)? == 1203);
    root.query_drop("SET GLOBAL max_user_connections = 0, GLOBAL max_connections = 4").await?;
    held.push(log_in(&db).await?);
    ensure!(code(log_in(&db).await)? == 1040);
    let silent =
        (0..300).map(|_| TcpStream::connect(localhost(db.ports.sql))).collect::<Result<Vec<_>, _>>()?;
    db.connect("").await?.query_drop(format!("KILL {}", held[0].id())).await?;
    drop(silent);
    until_async("there is room again", async || Ok(log_in(&db).await.is_ok())).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_sockets_leave_file_descriptors_for_storage() -> Result<()> {
    let _permit = Permit::acquire(Weight::Light);
    let dir = tempfile::tempdir()?;
    let ports = Ports::free()?;
    let args =
        [words(&["playground", "--data-dir", &dir.path().join("data").display().to_string()]), ports.args()];
    let mut process = ServerProcess::new(dir.path(), "playground", localhost(ports.sql), args.concat());
    process.launcher = words(&["sh", "-c", "ulimit -n 320; exec \"$0\" \"$@\""]);
    process.spawn()?;
    process.wait_ready()?;
    let mut root = connect(ports.sql, "").await?;
    root.query_drop("CREATE DATABASE s; CREATE TABLE s.t (t BLOB)").await?;
    for port in [ports.status, ports.pd, ports.kv, ports.sql] {
        let silent = (0..330).map(|_| TcpStream::connect(localhost(port))).collect::<Result<Vec<_>, _>>()?;
        if port == ports.sql {
            // Connections register in any order, and each may displace an unfinished login. Wait until every
            // one has been greeted or closed.
            for socket in &silent {
                socket.set_read_timeout(Some(std::time::Duration::from_secs(60)))?;
                drop(socket.peek(&mut [0]));
            }
        }
        let mut admin = connect(ports.sql, "s").await?;
        admin
            .query_drop(format!("INSERT INTO t SELECT REPEAT(RANDOM_BYTES(1000), 5) FROM {NUMBERS}"))
            .await?;
    }
    ensure!(!process.log().contains("Too many open files"), "{}", process.log());
    process.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn accounts_cannot_make_the_server_slow_or_unreadable() -> Result<()> {
    let mut db = Playground::start()?;
    let mut root = set_up(&db).await?;
    ensure!(
        code(log_in(&db).await?.query_drop(format!("SET PASSWORD = '{}'", "a".repeat(257))).await)? == 1819
    );
    // A hash chooses its number of rounds, and each password of a list is hashed while the catalog is locked.
    for costly in [format!("AS '$A$FFF${}'", "a".repeat(63)), "BY 'a', u IDENTIFIED BY 'b'".to_owned()] {
        let refused = log_in(&db).await?.query_drop(format!("ALTER USER u IDENTIFIED {costly}")).await;
        ensure!(code(refused)? == 1227, "{costly}");
    }
    let nested = format!("ALTER USER u ATTRIBUTE '{{\"a\": {}{}}}'", "[".repeat(126), "]".repeat(126));
    ensure!(code(root.query_drop(nested).await)? == 3157);
    db.kill()?;
    db.spawn()?;
    log_in(&db).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn secrets_of_other_accounts_stay_hidden() -> Result<()> {
    let mut db = Playground::start()?;
    let mut root = set_up(&db).await?;
    for statement in [
        "CREATE TABLE card (id INT PRIMARY KEY, pin TEXT)",
        "INSERT INTO card VALUES (1, 'SECRET')",
        "CREATE VIEW narrowed AS SELECT * FROM card",
        "CREATE FUNCTION signed_id(x INT) RETURNS TEXT DETERMINISTIC RETURN SHA2(CONCAT('SECRET', x), 256)",
        "CREATE PROCEDURE look_up() SELECT COUNT(*) FROM card WHERE pin = 'SECRET'",
        "CREATE PROCEDURE promote() GRANT RELOAD ON *.* TO u",
        "CREATE GLOBAL BINDING FOR SELECT * FROM card WHERE pin = 'a' USING SELECT * FROM card USE INDEX () WHERE pin = 'SECRET'",
        "CREATE VIEW definer AS SELECT CURRENT_USER() AS name",
        "CREATE TABLE own.t (id INT)",
        "DO SLEEP(0.1)",
    ] {
        root.query_drop(statement).await?;
    }
    let mut user = log_in(&db).await?;
    user.query_drop("SET @before = NOW(3); DO SLEEP(0.1)").await?;
    root.query_drop("ALTER VIEW narrowed AS SELECT id FROM card").await?;
    root.query_drop("GRANT SELECT ON narrowed TO u; GRANT SELECT ON definer TO u").await?;
    for (prelude, query, expected) in [
        ("DO 0", "EXPLAIN FORMAT = TREE SELECT * FROM t WHERE LENGTH(s.signed_id(id)) = 1", "signed_id"),
        (
            "SET optimizer_trace = 'enabled=on'; CALL s.look_up()",
            "TABLE information_schema.optimizer_trace",
            "''",
        ),
        ("DO 0", "SHOW GLOBAL BINDINGS", "1227"),
        ("DO 0", "TABLE s.definer", "root@"),
        (
            "PREPARE p FROM 'SET PASSWORD = ''SECRET'''; EXECUTE p",
            "SHOW CREATE USER CURRENT_USER",
            "<secret>",
        ),
        ("DO 0", "START TRANSACTION READ ONLY AS OF TIMESTAMP @before", "1142"),
    ] {
        user.query_drop(prelude).await?;
        let answer = answer(&mut user, query).await;
        ensure!(!answer.contains("SECRET") && answer.contains(expected), "{query}: {answer}");
    }
    let samples = "SELECT query_sample_text FROM performance_schema.events_statements_summary_by_digest \
                   WHERE digest_text LIKE 'PREPARE%'";
    let samples = answer(&mut root, samples).await;
    ensure!(samples.contains("<secret>") && !samples.contains("SECRET"), "{samples}");
    root.query_drop("CALL promote()").await?;
    ensure!(std::fs::read_to_string(db.data_dir().join("audit.log"))?.contains("GRANT RELOAD"));
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn wide_values_stay_within_the_memory_quota() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start_configured("[sql]\nmemory_quota_total_bytes = 268435456\n")?;
    let mut root = set_up(&db).await?;
    root.query_drop("CREATE TABLE g (id INT PRIMARY KEY, k INT, t LONGTEXT)").await?;
    root.query_drop(format!("INSERT INTO g SELECT n, 1, IF(n = 1, REPEAT('a', 3000000), '') FROM {NUMBERS}"))
        .await?;
    // The first join is small, and the second is not.
    for (limit, expected) in [(3, "'1800'"), (901, "'810000'")] {
        let join = format!("SELECT COUNT(LEFT(a.t, b.id)) FROM g a JOIN g b USING (k) WHERE a.id < {limit}");
        let answer = answer(&mut root, &join).await;
        ensure!(answer == expected, "{answer}");
    }
    // The last row of `w` has 900 partners. Its column `t` is not wide yet.
    root.query_drop("CREATE TABLE w (id INT PRIMARY KEY, k INT, t LONGTEXT)").await?;
    root.query_drop("INSERT INTO w SELECT id, 1800, '' FROM g UNION ALL SELECT id + 900, id, '' FROM g")
        .await?;
    let on = "a.id + 0 = b.k AND LENGTH(a.t) < b.id - 100";
    let exists = format!("EXISTS (SELECT 1 FROM w a WHERE {on})");
    let outer_join = "SELECT COUNT(*), COUNT(LEFT(a.t, b.id)) FROM w b LEFT JOIN w a ON";
    for (query, expected) in [
        (format!("{outer_join} {on}"), "'1800''1700'"),
        (format!("{outer_join} LENGTH(a.t) + a.id < b.id - 1790"), "'1836''45'"),
        (format!("SELECT COUNT(*) FROM w b WHERE {exists}"), "'1700'"),
        (format!("SELECT COUNT(*) FROM w b WHERE NOT {exists}"), "'100'"),
        (format!("SELECT SUM({exists}) FROM w b"), "'1700'"),
        ("UPDATE w SET t = REPEAT('a', 3000000) WHERE id = 1800".to_owned(), ""),
        (format!("{outer_join} a.id + 0 = b.k"), "'1800''1800'"),
    ] {
        let answer = answer(&mut root, &query).await;
        ensure!(answer == expected, "{query}: {answer}");
    }
    for repeats in [
        "LATERAL (SELECT i.id AS n FROM w i WHERE i.id < w.id ORDER BY i.id LIMIT 900)",
        "JSON_TABLE(CONCAT('[', REPEAT('1,', w.id), '1]'), '$[*]' COLUMNS (n FOR ORDINALITY))",
    ] {
        let query = format!("SELECT LEFT(t, n) > '' FROM w, {repeats} r WHERE w.id = 1800 LIMIT 1");
        let answer = answer(&mut root, &query).await;
        ensure!(answer == "'1'", "{query}: {answer}");
    }
    let merged = "EXPLAIN FORMAT = ROW SELECT /*+ MERGE_JOIN(a) */ a.t FROM w a JOIN w b USING (id)";
    ensure!(!answer(&mut root, merged).await.contains("MergeJoin"));
    ensure!(code(root.query_drop("SELECT FIRST_VALUE(t) OVER (ORDER BY id DESC) FROM w").await)? == 8175);
    let copies = format!("DO JSON_EXTRACT(CONCAT('[', REPEAT('1,', 1000000), '1]'){})", ", '$'".repeat(100));
    ensure!(code(root.query_drop(copies).await)? == 8175);
    // Rows that are in memory are read in pages too.
    root.query_drop(
        "CREATE TEMPORARY TABLE m SELECT REPEAT('a', 1000000 + id % 2) AS t FROM g WHERE id <= 12",
    )
    .await?;
    root.query_drop("SET rutile_mem_quota_query = 20000000").await?;
    let total = answer(&mut root, "SELECT SUM(LENGTH(t)) FROM m").await;
    ensure!(total == "'12000006'", "{total}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn protective_settings_take_effect() -> Result<()> {
    let mut db = Playground::start()?;
    let mut root = set_up(&db).await?;
    root.query_drop(format!("CREATE TABLE t (PRIMARY KEY (n)) SELECT n FROM {NUMBERS}; ANALYZE TABLE t"))
        .await?;
    root.query_drop("SET max_join_size = 10000; SELECT * FROM t; EXPLAIN SELECT * FROM t a, t b").await?;
    ensure!(code(root.query_drop("SELECT COUNT(a.n + b.n) FROM t a, t b").await)? == 1104);
    root.query_drop("SET sql_big_selects = ON; SELECT COUNT(a.n + b.n) FROM t a, t b").await?;
    root.query_drop("SET GLOBAL local_infile = OFF").await?;
    ensure!(code(root.query_drop("LOAD DATA LOCAL INFILE 'f' INTO TABLE t").await)? == 3948);
    let mut page = TcpStream::connect(localhost(db.ports.pd))?;
    let mut status = [0; 12];
    page.write_all(b"POST / HTTP/1.1\r\nHost: a.example\r\nOrigin: http://a.example\r\n\r\n")?;
    page.read_exact(&mut status)?;
    ensure!(&status == b"HTTP/1.1 403", "PD serves a web page's request");
    db.stop()
}
