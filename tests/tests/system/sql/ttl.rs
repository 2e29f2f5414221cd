//! Row expiry: which rows are deleted, and when none may be.

use std::time::Duration;

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_tests::process::{Playground, connect};
use rutile_tests::tikv::{Options, TikvStandIn};
use rutile_tests::wait::until_async;

const TTL: &str = "TTL = c + INTERVAL 1 MONTH TTL_JOB_INTERVAL = '1s'";
const OLD: &str = "'2001-02-03'";

async fn count(conn: &mut Conn, from: &str) -> Result<u64> {
    Ok(conn.query_first(format!("SELECT COUNT(*) FROM {from}")).await?.unwrap_or(0))
}

async fn await_count(conn: &mut Conn, from: &str, expected: u64) -> Result<()> {
    let description = format!("{from} has {expected} rows");
    until_async(&description, async || Ok(count(conn, from).await? == expected)).await
}

/// Waits until a job that starts from now on has finished.
async fn await_job(conn: &mut Conn, table: &str) -> Result<()> {
    conn.query_drop("SET @since = NOW(6)").await?;
    let finished = format!(
        "information_schema.rutile_ttl_status WHERE table_schema = 'test' AND table_name = '{table}' \
         AND job_start_time > @since AND job_finish_time IS NOT NULL"
    );
    await_count(conn, &finished, 1).await
}

async fn error_code(conn: &mut Conn, sql: &str) -> Result<u16> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(0),
        Err(mysql_async::Error::Server(error)) => Ok(error.code),
        Err(error) => Err(error.into()),
    }
}

/// Inserts rows with ids from 1 on. Those whose id is a multiple of 10 do not expire.
async fn fill(conn: &mut Conn, table: &str, rows: u64) -> Result<()> {
    let row = |id: u64| match id % 30 {
        0 => format!("({id}, NULL)"),
        10 => format!("({id}, '0000-00-00')"),
        20 => format!("({id}, CURDATE() - INTERVAL 20 DAY)"),
        _ => format!("({id}, {OLD})"),
    };
    let values = (1..=rows).map(row).collect::<Vec<_>>().join(",");
    Ok(conn.query_drop(format!("SET sql_mode = ''; INSERT INTO {table} (id, c) VALUES {values}")).await?)
}

/// Checks that exactly the expired rows of [`fill`] are deleted.
async fn await_expiry(conn: &mut Conn, table: &str, rows: u64) -> Result<()> {
    await_job(conn, table).await?;
    await_count(conn, &format!("{table} WHERE id % 10 != 0"), 0).await?;
    ensure!(count(conn, table).await? == rows / 10, "{table} has lost rows");
    Ok(conn.query_drop(format!("ADMIN CHECK TABLE {table}")).await?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_the_expired_rows_are_deleted_and_logged() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("SET GLOBAL rutile_binlog = ON; CREATE TABLE fired (id INT)").await?;
    let tables = [
        ("by_integer", "id INT PRIMARY KEY, c DATETIME", "", 5000),
        ("by_two", "id INT, s CHAR(1) DEFAULT 'a', c DATE, PRIMARY KEY (s, id), KEY (c)", "", 300),
        ("by_none", "id INT UNIQUE, c TIMESTAMP(3) NULL", "", 300),
        ("parted", "id INT, c DATE, KEY (id)", "PARTITION BY HASH (id) PARTITIONS 3", 300),
    ];
    for (table, columns, partitions, rows) in tables {
        conn.query_drop(format!("CREATE TABLE {table} ({columns}) {TTL} {partitions}")).await?;
        let body = "FOR EACH ROW INSERT INTO fired VALUES (OLD.id)";
        conn.query_drop(format!("CREATE TRIGGER on_{table} AFTER DELETE ON {table} {body}")).await?;
        fill(&mut conn, table, rows).await?;
    }
    for (table, _, _, rows) in tables {
        await_expiry(&mut conn, table, rows).await?;
    }
    ensure!(count(&mut conn, "fired").await? == 0);
    until_async("the binary log has the definitions and the deletes", async || {
        let events: Vec<Row> = conn.query("SHOW BINLOG EVENTS").await?;
        let has = |column: usize, text: &str| {
            events.iter().any(|event| {
                event.get::<Option<String>, _>(column).flatten().is_some_and(|value| value.contains(text))
            })
        };
        Ok(has(2, "Delete_rows") && has(5, "/*T![ttl] TTL = c + INTERVAL 1 MONTH */"))
    })
    .await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_and_refreshed_rows_are_kept() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    let mut other = db.connect("test").await?;
    conn.query_drop("SET GLOBAL rutile_ttl_job_enable = OFF; SET GLOBAL rutile_ttl_delete_rate_limit = 1")
        .await?;
    conn.query_drop(format!("CREATE TABLE t (id INT PRIMARY KEY, c DATETIME) {TTL}")).await?;
    fill(&mut conn, "t", 5).await?;
    other.query_drop("BEGIN; UPDATE t SET c = NOW() WHERE id = 2").await?;
    conn.query_drop("SET GLOBAL rutile_ttl_job_enable = ON").await?;
    // The scan has then found all rows expired, and the last is deleted seconds later.
    await_count(&mut conn, "t WHERE id = 1", 0).await?;
    conn.query_drop("UPDATE t SET c = NOW() WHERE id = 5").await?;
    let refreshed = conn.affected_rows();
    await_count(&mut conn, "t WHERE id IN (3, 4)", 0).await?;
    other.query_drop("COMMIT").await?;
    await_job(&mut conn, "t").await?;
    ensure!(count(&mut conn, "t WHERE id = 2").await? == 1 && count(&mut conn, "t").await? == 1 + refreshed);

    conn.query_drop("SET GLOBAL read_only = ON").await?;
    conn.query_drop(format!("INSERT INTO t VALUES (6, {OLD})")).await?;
    tokio::time::sleep(Duration::from_secs(3)).await;
    ensure!(count(&mut conn, "t WHERE id = 6").await? == 1, "a row has expired under read_only");
    conn.query_drop("SET GLOBAL read_only = OFF").await?;
    await_count(&mut conn, "t WHERE id = 6", 0).await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn locked_index_entry_does_not_keep_the_rest_of_its_batch() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    let mut other = db.connect("test").await?;
    conn.query_drop("SET GLOBAL rutile_ttl_job_enable = OFF").await?;
    conn.query_drop(format!("CREATE TABLE t (id INT PRIMARY KEY, c DATETIME, k INT, KEY (k)) {TTL}")).await?;
    let rows: Vec<String> = (1..=20).map(|id| format!("({id}, {OLD}, {id})")).collect();
    conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(","))).await?;
    other.query_drop("BEGIN; SELECT k FROM t FORCE INDEX (k) WHERE k = 10 FOR SHARE").await?;
    conn.query_drop("SET GLOBAL rutile_ttl_job_enable = ON").await?;
    // The gap locks may also keep the neighbours.
    await_count(&mut conn, "t WHERE id NOT BETWEEN 9 AND 11", 0).await?;
    ensure!(count(&mut conn, "t WHERE id = 10").await? == 1);
    drop((conn, other));
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn parents_and_copies_do_not_expire() -> Result<()> {
    let mut db = Playground::start()?;
    let dir = tempfile::tempdir()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop(format!("CREATE TABLE t (id INT PRIMARY KEY, c DATE) {TTL}")).await?;
    conn.query_drop("CREATE TABLE parent (id INT PRIMARY KEY, c DATE)").await?;
    for (sql, expected) in [
        (format!("CREATE TABLE child (id INT, c DATE, FOREIGN KEY (id) REFERENCES parent (id)) {TTL}"), 0),
        (format!("ALTER TABLE parent {TTL}"), 8152),
        ("ALTER TABLE child ADD FOREIGN KEY (id) REFERENCES t (id)".to_owned(), 8152),
        (format!("CREATE TEMPORARY TABLE scratch (c DATE) {TTL}"), 8151),
        ("SET foreign_key_checks = 0".to_owned(), 0),
        ("CREATE TABLE early (id INT, FOREIGN KEY (id) REFERENCES later (id))".to_owned(), 0),
        ("SET foreign_key_checks = 1".to_owned(), 0),
        ("RENAME TABLE t TO later".to_owned(), 8152),
        ("ALTER TABLE t RENAME TO later".to_owned(), 8152),
        ("DROP TABLE early".to_owned(), 0),
    ] {
        ensure!(error_code(&mut conn, &sql).await? == expected, "{sql}");
    }

    conn.query_drop("CREATE USER designer; GRANT ALTER, CREATE, INSERT ON test.* TO designer").await?;
    let options = mysql_async::OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(db.ports.sql);
    let mut designer = Conn::new(options.user(Some("designer")).prefer_socket(false)).await?;
    ensure!(error_code(&mut designer, "ALTER TABLE test.t TTL = c + INTERVAL 1 DAY").await? == 1142);

    let url = format!("file://{}/backup", dir.path().display());
    conn.query_drop(format!("BACKUP DATABASE test TO '{url}'")).await?;
    conn.query_drop(format!("RESTORE DATABASE test AS copy FROM '{url}'")).await?;
    conn.query_drop("DROP TABLE t; RECOVER TABLE t").await?;
    let query = "SELECT CONCAT(table_schema, '.', table_name, ' ', enabled) \
                 FROM information_schema.rutile_ttl_status ORDER BY table_schema, table_name";
    let tables: Vec<String> = conn.query(query).await?;
    ensure!(tables == ["copy.child NO", "copy.t NO", "test.child YES", "test.t NO"], "{tables:?}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn next_server_finishes_the_job_on_tikv() -> Result<()> {
    let tikv = TikvStandIn::start_without_sql(Options::default())?;
    let first = tikv.start_sql()?;
    let mut conn = connect(first.port, "test").await?;
    conn.query_drop("SET GLOBAL rutile_ttl_delete_rate_limit = 100").await?;
    conn.query_drop(format!("CREATE TABLE t (id INT PRIMARY KEY, c DATETIME, KEY (c)) {TTL}")).await?;
    fill(&mut conn, "t", 300).await?;
    await_count(&mut conn, "t WHERE id = 1", 0).await?;
    drop(conn);
    first.kill();
    let second = tikv.start_sql()?;
    await_expiry(&mut connect(second.port, "test").await?, "t", 300).await?;
    tikv.check_requests()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn virtual_column_is_computed_in_the_global_time_zone() -> Result<()> {
    const COLUMNS: &str = "id INT PRIMARY KEY, seconds BIGINT, base DATETIME AS (FROM_UNIXTIME(seconds)), \
                           c DATETIME AS (base + INTERVAL 1 MINUTE)";
    const RULE: &str = "TTL = c + INTERVAL 1 HOUR TTL_JOB_INTERVAL = '1s'";
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop("SET GLOBAL time_zone = '+02:00'").await?;
    for (table, keys) in [("bare", ""), ("keyed", ", KEY (c)")] {
        conn.query_drop(format!("CREATE TABLE {table} ({COLUMNS}{keys}) {RULE}")).await?;
        for (id, zone) in [(10, "-08:00"), (20, "+02:00"), (30, "+12:00")] {
            let rows =
                format!("({id}, UNIX_TIMESTAMP()), ({id} + 1, UNIX_TIMESTAMP() - 7200), ({id} + 2, NULL)");
            conn.query_drop(format!(
                "SET time_zone = '{zone}'; INSERT INTO {table} (id, seconds) VALUES {rows}"
            ))
            .await?;
        }
        await_count(&mut conn, &format!("{table} WHERE id % 10 = 1"), 0).await?;
        await_job(&mut conn, table).await?;
        let ids: Vec<u32> = conn.query(format!("SELECT id FROM {table} ORDER BY id")).await?;
        assert_eq!(ids, [10, 12, 20, 22, 30, 32], "{table}");
    }
    ensure!(count(&mut conn, "keyed FORCE INDEX (c) WHERE c > '2000-01-01'").await? == 3);
    db.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn create_table_like_copies_the_rule_as_disabled() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("test").await?;
    conn.query_drop(format!("SET GLOBAL rutile_binlog = ON; CREATE TABLE t (id INT, c DATE) {TTL}")).await?;
    conn.query_drop("CREATE TABLE archive LIKE t").await?;
    let warnings: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
    ensure!(warnings.len() == 1 && warnings[0].2.contains("'archive' is disabled"), "{warnings:?}");
    conn.query_drop("CREATE TABLE second LIKE archive").await?;
    ensure!(conn.get_warnings() == 0);

    fill(&mut conn, "archive", 10).await?;
    fill(&mut conn, "t", 10).await?;
    await_expiry(&mut conn, "t", 10).await?;
    await_job(&mut conn, "t").await?;
    ensure!(count(&mut conn, "archive").await? == 10);
    until_async("the binary log has the disabled rule", async || {
        let events: Vec<Row> = conn.query("SHOW BINLOG EVENTS").await?;
        let mut texts = events.iter().filter_map(|event| event.get::<Option<String>, _>(5).flatten());
        Ok(texts.any(|text| text.contains("CREATE TABLE `archive`") && text.contains("TTL_ENABLE='OFF'")))
    })
    .await?;
    conn.query_drop("ALTER TABLE archive TTL_ENABLE = 'ON'").await?;
    await_expiry(&mut conn, "archive", 10).await?;
    db.stop()
}
