//! `FROM t AS OF TIMESTAMP e`.

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, Row};
use rutile_tests::process::Playground;

/// Sets `@then` to a time between the preceding and the following statements.
const MARK: &str = "DO SLEEP(0.05); SET @then = NOW(6); DO SLEEP(0.05)";

/// Runs statements separated by `; `, in which `THEN` stands for the clause.
async fn run(conn: &mut Conn, statements: &str) -> Result<()> {
    for statement in statements.split("; ") {
        let answer = answer(conn, statement).await;
        ensure!(!answer.contains("ERROR"), "{statement}: {answer}");
    }
    Ok(())
}

/// Returns a statement's error, or its values separated by spaces.
async fn answer(conn: &mut Conn, sql: &str) -> String {
    match conn.query::<Row, _>(sql.replace("THEN", "AS OF TIMESTAMP @then")).await {
        Ok(rows) => {
            let values = rows.into_iter().flat_map(Row::unwrap);
            values.map(|value| value.as_sql(true).trim_matches('\'').to_owned()).collect::<Vec<_>>().join(" ")
        }
        Err(error) => format!("ERROR {error}"),
    }
}

/// Checks each answer. An expectation that starts with `~` need only be contained in it.
async fn expect(conn: &mut Conn, cases: &[(&str, &str)]) -> Result<()> {
    for (sql, expected) in cases {
        let answer = answer(conn, sql).await;
        let matches = expected.strip_prefix('~').map_or(answer == *expected, |part| answer.contains(part));
        ensure!(matches, "{sql}: {answer} instead of {expected}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tables_are_read_as_of_a_past_time() -> Result<()> {
    let db = Playground::start()?;
    let mut root = db.connect("").await?;
    run(&mut root, "CREATE DATABASE s; USE s").await?;
    past_joins_and_repairs_the_present(&mut root).await?;
    definitions_are_those_of_the_time(&mut root).await?;
    past_reveals_nothing_new(&db, &mut root).await
}

async fn past_joins_and_repairs_the_present(conn: &mut Conn) -> Result<()> {
    run(conn, "CREATE TABLE t (id INT PRIMARY KEY, v INT, w TEXT, KEY (v), FULLTEXT (w))").await?;
    run(conn, "INSERT INTO t VALUES (1, 10, 'apple'), (2, 20, 'pear'), (3, 30, 'plum')").await?;
    run(conn, "CREATE VIEW tv AS SELECT id FROM t; CREATE TEMPORARY TABLE temp (a INT)").await?;
    run(conn, "CREATE PROCEDURE p(moment DATETIME(6)) SELECT SUM(v) FROM t AS OF TIMESTAMP moment").await?;
    run(conn, MARK).await?;
    run(conn, "UPDATE t SET v = 0, w = 'none'; DELETE FROM t WHERE id = 3; DO SLEEP(0.05)").await?;
    run(conn, "SET @later = NOW(6); DO SLEEP(0.05); PREPARE q FROM 'SELECT v FROM t AS OF TIMESTAMP ? WHERE id = 1'")
        .await?;
    // The repetitions would use cached plans.
    for _ in 0..3 {
        let cases = [
            ("SELECT v FROM t THEN WHERE id = 1", "10"),
            ("SELECT v FROM t THEN WHERE id IN (2, 3) ORDER BY v", "20 30"),
            ("SELECT w FROM t old THEN FORCE INDEX (v) WHERE old.v > 25", "plum"),
            ("SELECT COUNT(*) FROM t FOR SYSTEM_TIME AS OF @then AS old", "3"),
            ("SELECT w FROM t THEN WHERE MATCH (w) AGAINST ('pear')", "pear"),
            ("SELECT a.v, b.v FROM t THEN a JOIN t AS OF TIMESTAMP @later b USING (id) WHERE id = 2", "20 0"),
            (
                "WITH old AS (SELECT id FROM t THEN) SELECT id FROM old WHERE id NOT IN (SELECT id FROM t)",
                "3",
            ),
            ("EXECUTE q USING @then", "10"),
            ("EXECUTE q USING @later", "0"),
            ("CALL p(@then)", "60"),
            ("CALL p(@later)", "0"),
        ];
        expect(conn, &cases).await?;
    }
    let cases = [
        ("EXPLAIN FORMAT = TRADITIONAL SELECT * FROM t THEN", "~As of "),
        ("EXPLAIN FORMAT = TREE SELECT * FROM t THEN", "~t as of "),
        (
            "EXPLAIN FORMAT = TRADITIONAL UPDATE t THEN old STRAIGHT_JOIN t USING (id) SET t.v = old.v",
            "~SIMPLE old",
        ),
        ("UPDATE t THEN SET v = 1", "~1288"),
        ("DELETE old FROM t JOIN t THEN old USING (id)", "~1288"),
        ("SELECT * FROM tv THEN", "~on a view"),
        ("SELECT * FROM temp THEN", "~on a temporary table"),
        ("SELECT * FROM mysql.user THEN", "~on a system table"),
        ("CREATE VIEW bad AS SELECT * FROM t AS OF TIMESTAMP NOW()", "~definition of a view"),
        ("SELECT * FROM t AS OF TIMESTAMP NOW() - INTERVAL 1 YEAR", "~earliest time"),
        ("SELECT * FROM t AS OF TIMESTAMP NOW() + INTERVAL 1 HOUR", "~future"),
        ("SELECT * FROM t AS OF TIMESTAMP (SELECT NOW())", "~subquery"),
        ("BEGIN", ""),
        ("UPDATE t JOIN t THEN old USING (id) SET t.v = old.v + 1", ""),
        ("INSERT INTO t SELECT * FROM t THEN WHERE id = 3", ""),
        ("SELECT SUM(t.v), SUM(old.v) FROM t JOIN t THEN old USING (id) FOR UPDATE", "62 60"),
        ("COMMIT", ""),
        ("REPLACE INTO t SELECT * FROM t THEN", ""),
        ("SELECT v, w FROM t ORDER BY id", "10 apple 20 pear 30 plum"),
    ];
    expect(conn, &cases).await
}

async fn definitions_are_those_of_the_time(conn: &mut Conn) -> Result<()> {
    let changes = [
        "TRUNCATE TABLE d0",
        "DROP TABLE d1",
        "RENAME TABLE d2 TO renamed",
        "ALTER TABLE d3 MODIFY v VARCHAR(5), ADD extra INT",
        "ALTER TABLE d4 DROP KEY v, DROP v",
    ];
    for number in 0..changes.len() {
        run(conn, &format!("CREATE TABLE d{number} (id INT PRIMARY KEY, v INT, KEY (v))")).await?;
        run(conn, &format!("INSERT INTO d{number} VALUES (1, 7)")).await?;
    }
    run(conn, MARK).await?;
    for (number, change) in changes.into_iter().enumerate() {
        run(conn, change).await?;
        let query = format!("SELECT * FROM d{number} THEN FORCE INDEX (v) WHERE v = 7");
        expect(conn, &[(query.as_str(), "1 7")]).await?;
    }
    let cases = [
        ("SELECT * FROM renamed THEN", "~1146"),
        ("START TRANSACTION READ ONLY THEN", ""),
        ("SELECT * FROM d0, d1", "1 7 1 7"),
        ("COMMIT", ""),
        ("CREATE TABLE d1 SELECT * FROM d1 THEN", ""),
        ("TABLE d1", "1 7"),
    ];
    // The column of `d4` has been dropped.
    for (table, described) in [("d0", 1), ("d4", 0)] {
        let statement =
            conn.prep(format!("SELECT v FROM {table} AS OF TIMESTAMP @then WHERE id = ?")).await?;
        ensure!(statement.num_columns() == described, "{table} is described wrongly");
        ensure!(conn.exec::<i64, _, _>(&statement, (1,)).await? == [7]);
    }
    expect(conn, &cases).await
}

async fn past_reveals_nothing_new(db: &Playground, root: &mut Conn) -> Result<()> {
    run(root, "CREATE USER u; CREATE ROLE r; CREATE DATABASE vault").await?;
    for table in ["open", "late", "by_role", "moved", "revoked", "narrow"] {
        run(root, &format!("CREATE TABLE s.{table} SELECT 1 AS id, 2 AS a, 3 AS b")).await?;
    }
    run(root, "GRANT SELECT ON s.open TO u; GRANT SELECT ON moved TO u; GRANT SELECT ON revoked TO u")
        .await?;
    run(root, "GRANT SELECT (id, a) ON narrow TO u; GRANT SELECT ON by_role TO r").await?;
    let url = format!("mysql://u@127.0.0.1:{}/s?prefer_socket=false", db.ports.sql);
    let mut user = Conn::new(Opts::from_url(&url)?).await?;
    run(&mut user, MARK).await?;
    run(root, "GRANT SELECT ON late TO u; GRANT r TO u; REVOKE SELECT ON revoked FROM u").await?;
    run(root, "RENAME TABLE moved TO vault.hidden; ALTER TABLE narrow RENAME COLUMN a TO secret").await?;
    let cases = [
        ("SET ROLE r", ""),
        ("SELECT * FROM s.open THEN", "1 2 3"),
        ("SELECT missing FROM late THEN", "~for table 'late' at that time"),
        ("SELECT id FROM by_role", "1"),
        ("SELECT id FROM by_role THEN", "~1142"),
        ("SELECT id FROM revoked THEN", "~1142"),
        ("SELECT id FROM moved THEN", "~for table 'moved'"),
        ("SELECT id FROM narrow THEN", "1"),
        ("SELECT a FROM narrow THEN", "~denied"),
        ("SELECT b FROM narrow THEN", "~1143"),
        ("START TRANSACTION READ ONLY THEN", ""),
        ("SELECT id FROM moved", "~1142"),
        ("SELECT id FROM late", "~both now and then"),
        ("SHOW CREATE TABLE late", "~other privileges"),
        ("SELECT column_name FROM information_schema.columns", "~other privileges"),
        ("SHOW VARIABLES LIKE 'autocommit'", "autocommit ON"),
        ("PREPARE s FROM 'TABLE late'", "~1142"),
        ("COMMIT", ""),
    ];
    expect(&mut user, &cases).await?;
    run(&mut user, MARK).await?;
    let cases = [("START TRANSACTION READ ONLY THEN", ""), ("SHOW TABLES LIKE 'late'", "late")];
    expect(&mut user, &cases).await?;

    run(root, "CREATE PROCEDURE kept() TABLE revoked; CREATE PROCEDURE ungranted() TABLE revoked").await?;
    run(root, "CREATE PROCEDURE replaced() DO 1; GRANT EXECUTE ON PROCEDURE kept TO u").await?;
    run(root, "CREATE FUNCTION withdrawn() RETURNS INT READS SQL DATA RETURN (SELECT a FROM revoked)")
        .await?;
    run(root, "GRANT EXECUTE ON PROCEDURE replaced TO u; GRANT EXECUTE ON FUNCTION withdrawn TO u").await?;
    run(root, "CREATE FUNCTION hidden() RETURNS INT READS SQL DATA RETURN (SELECT b FROM revoked)").await?;
    run(root, "CREATE VIEW calling AS SELECT hidden(); GRANT SELECT ON calling TO u").await?;
    run(root, "CREATE ROLE everyone; GRANT SELECT ON revoked TO everyone").await?;
    run(root, "CREATE TABLE swapped (id INT); GRANT SELECT ON swapped TO u").await?;
    run(root, "CREATE TABLE vault.whole (id INT) PARTITION BY HASH (id) PARTITIONS 1").await?;
    run(&mut user, &format!("COMMIT; {MARK}; START TRANSACTION READ ONLY THEN")).await?;
    run(root, "ALTER TABLE vault.whole EXCHANGE PARTITION p0 WITH TABLE swapped").await?;
    expect(&mut user, &[("TABLE swapped", "~1142"), ("SHOW TABLE STATUS", "~for table 'swapped'")]).await?;
    run(root, "DROP FUNCTION withdrawn; DROP PROCEDURE replaced; CREATE PROCEDURE replaced() TABLE revoked")
        .await?;
    run(root, "GRANT EXECUTE ON PROCEDURE ungranted TO u; GRANT EXECUTE ON PROCEDURE replaced TO u").await?;
    run(
        root,
        "CREATE FUNCTION withdrawn() RETURNS INT NO SQL RETURN 0; GRANT EXECUTE ON FUNCTION withdrawn TO u",
    )
    .await?;
    run(root, "SET GLOBAL mandatory_roles = 'everyone'; ALTER PROCEDURE kept COMMENT 'the same'").await?;
    let cases = [
        ("CALL kept", "1 2 3"),
        ("TABLE calling", "3"),
        ("CALL ungranted", "~at that time"),
        ("CALL replaced", "~has changed since"),
        ("SELECT withdrawn()", "~has changed since"),
        ("COMMIT", ""),
        ("SET ROLE everyone", ""),
        ("TABLE revoked", "1 2 3"),
        ("SELECT id FROM revoked THEN", "~1142"),
    ];
    expect(&mut user, &cases).await?;
    run(&mut user, MARK).await?;
    expect(&mut user, &[("SELECT id FROM revoked THEN", "1")]).await
}
