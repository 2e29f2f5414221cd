//! The limits on definitions, and the charges for what short statements expand to.

use anyhow::{Result, bail, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error};
use rutile_tests::process::Playground;

const TOTAL: &str = "rutile_definitions_max_bytes";
const PER_DATABASE: &str = "rutile_database_definitions_max_bytes";
const QUOTA: &str = "rutile_mem_quota_query";

/// Checks that a statement fails with a message that names `variable`.
async fn check_refused(conn: &mut Conn, sql: &str, variable: &str) -> Result<()> {
    match conn.query_drop(sql).await {
        Err(Error::Server(error)) if error.message.contains(variable) => Ok(()),
        other => bail!("{sql:.100}: {other:?}"),
    }
}

/// Returns `count` copies of `item` as a list, with their numbers in place of `#`.
fn list(item: &str, count: usize) -> String {
    (0..count).map(|number| item.replace('#', &number.to_string())).collect::<Vec<_>>().join(", ")
}

#[tokio::test(flavor = "multi_thread")]
async fn definitions_cannot_grow_beyond_their_limits() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop(
        "CREATE DATABASE other; CREATE TABLE other.o (a INT); CREATE DATABASE d; USE d; \
         CREATE TABLE t (a INT PRIMARY KEY, b INT, c INT, KEY (b), CHECK (a > 0)); INSERT INTO t VALUES (1, 1, 1); \
         CREATE TABLE parts (a INT) PARTITION BY LIST (a) (PARTITION p1 VALUES IN (1), PARTITION p2 VALUES IN (2)); \
         CREATE VIEW v AS SELECT a FROM t; CREATE PROCEDURE p() DO 1; \
         CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW DO 1; CREATE TABLE gone (a INT); DROP TABLE gone",
    )
    .await?;
    let moves = ["RENAME TABLE other.o TO d.o", "ALTER TABLE other.o ADD KEY (a), RENAME TO d.o"];
    let databases = ["CREATE DATABASE e", "CREATE GLOBAL BINDING USING SELECT * FROM t USE INDEX (b)"];
    for (variable, further) in [(PER_DATABASE, moves), (TOTAL, databases)] {
        conn.query_drop(format!("SET GLOBAL {variable} = 5000")).await?;
        let growing = [
            "CREATE TABLE n (a INT)",
            "CREATE TABLE n LIKE t",
            "CREATE TABLE n SELECT * FROM t",
            "CREATE TABLE n CLONE t",
            "CREATE DATABASE n CLONE d",
            "FLASHBACK TABLE gone",
            "ALTER TABLE t ADD d INT",
            "ALTER TABLE t ADD d INT AS (a) STORED",
            "CREATE INDEX i ON t (c)",
            "ALTER TABLE parts ADD PARTITION (PARTITION p3 VALUES IN (3))",
            "ALTER VIEW v AS SELECT a, b FROM t",
            "ALTER PROCEDURE p COMMENT 'longer'",
            "CREATE FUNCTION f() RETURNS INT DETERMINISTIC RETURN 1",
            "CREATE TRIGGER h AFTER INSERT ON t FOR EACH ROW DO 1",
            "CREATE EVENT e ON SCHEDULE EVERY 1 DAY DO DO 1",
        ];
        for sql in growing.into_iter().chain(further) {
            check_refused(&mut conn, sql, variable).await?;
        }
    }
    drop(conn);
    db.stop()?;
    db.spawn()?;
    let mut conn = db.connect("d").await?;
    check_refused(&mut conn, "CREATE TABLE n (a INT)", TOTAL).await?;
    conn.query_drop(
        "ALTER TABLE t FORCE; DROP INDEX b ON t; ALTER TABLE t DROP c; ALTER TABLE t DROP PRIMARY KEY; \
         ALTER TABLE parts DROP PARTITION p1; TRUNCATE t; RENAME TABLE t TO longer_name; \
         DROP TRIGGER g; DROP VIEW v; DROP PROCEDURE p; DROP TABLE longer_name; DROP DATABASE d",
    )
    .await?;
    check_refused(&mut conn, "FLASHBACK DATABASE d", TOTAL).await?;
    conn.query_drop(format!(
        "SET GLOBAL {TOTAL} = DEFAULT, GLOBAL {PER_DATABASE} = DEFAULT; FLASHBACK DATABASE d"
    ))
    .await?;
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn default_limit_admits_a_hundred_thousand_tables_in_two_gibibytes() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE d; USE d").await?;
    let mut totals = Vec::new();
    for name in ["t0", "t1"] {
        conn.query_drop(format!(
            "CREATE TABLE {name} (id BIGINT PRIMARY KEY, owner BIGINT, name VARCHAR(80), body TEXT, state INT, \
             created DATETIME, UNIQUE (name), KEY (state, created), FOREIGN KEY (owner) REFERENCES t0 (id))"
        ))
        .await?;
        let status: Option<(String, u64)> =
            conn.query_first("SHOW GLOBAL STATUS LIKE 'Rutile_definitions_bytes'").await?;
        totals.extend(status.map(|(_, bytes)| bytes));
    }
    ensure!((totals[1] - totals[0]) * 100_000 < (2 << 30) / 4, "{totals:?}");
    db.stop()
}

#[tokio::test(flavor = "multi_thread")]
async fn expansions_of_short_statements_are_charged() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop(format!(
        "CREATE DATABASE d; USE d; CREATE TABLE t (a INT PRIMARY KEY); INSERT INTO t VALUES {}; \
         CREATE TABLE wide (a INT, {}); CREATE PROCEDURE dense() IF 0 THEN DO {}; END IF; \
         CREATE PROCEDURE copies(v LONGTEXT) SET v = CONCAT({}); CREATE PROCEDURE gone() DO '{}'",
        list("(#)", 500),
        list("c# LONGTEXT AS (REPEAT(a, 500000))", 20),
        list("1", 200_000),
        list("v", 40),
        "a".repeat(3 << 20)
    ))
    .await?;
    conn.query_drop("DO SLEEP(0.3); SET @then = NOW(3); DO SLEEP(0.3); DROP PROCEDURE gone").await?;
    conn.query_drop("CREATE VIEW v0 AS SELECT a FROM t").await?;
    for below in 0..11 {
        let query = format!("SELECT a FROM v{below}");
        conn.query_drop(format!("CREATE VIEW v{} AS {query} UNION ALL {query}", below + 1)).await?;
    }
    conn.query_drop(format!("SET @long = REPEAT('a', 100000), {QUOTA} = 2 << 20")).await?;
    for sql in [
        "SELECT COUNT(*) FROM v11",
        "SELECT * FROM t AS OF TIMESTAMP @then",
        "START TRANSACTION READ ONLY AS OF TIMESTAMP @then",
        "CALL dense()",
        "CALL copies(REPEAT('a', 500000))",
        "INSERT INTO wide (a) VALUES (1)",
        "SELECT MAX(IF(a >= 0, @long, '')) FROM t",
        &format!(
            "SELECT COUNT(*) FROM t GROUP BY {}",
            list("IF(a >= -#, REPEAT(_binary 'a', 1000), '')", 200)
        ),
    ] {
        check_refused(&mut conn, sql, QUOTA).await?;
    }
    // Numbers and predicates are computed in parts.
    let sum = "SELECT SUM(LENGTH(IF(a >= 0, @long, ''))) FROM t WHERE LENGTH(IF(a % 2, @long, '')) > 0";
    ensure!(conn.query_first(sum).await? == Some(25_000_000));
    db.stop()
}
