//! `FROM t AS OF TIMESTAMP e`.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, Row};
use rutile_tests::process::Playground;
use rutile_tests::wait::until_async;

/// The answer for a time that precedes the account's privileges.
const BEFORE_GRANT: &str = "~Access to that time denied";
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
    present_privileges_apply(&db, &mut root).await?;
    no_grant_reveals_what_preceded_it(&db, &mut root).await?;
    definers_lend_nothing_to_the_past(&db, &mut root).await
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

async fn connect_as(db: &Playground, user: &str) -> Result<Conn> {
    let url = format!("mysql://{user}@127.0.0.1:{}/?prefer_socket=false", db.ports.sql);
    Ok(Conn::new(Opts::from_url(&url)?).await?)
}

async fn present_privileges_apply(db: &Playground, root: &mut Conn) -> Result<()> {
    run(root, "CREATE USER u; CREATE DATABASE vault").await?;
    for table in ["open", "late", "moved", "revoked", "narrow", "outside"] {
        run(root, &format!("CREATE TABLE s.{table} SELECT 1 AS id, 2 AS a, 3 AS b")).await?;
    }
    run(root, "CREATE TABLE swapped (id INT); CREATE TABLE inside (id INT)").await?;
    run(root, "CREATE TABLE vault.whole (id INT) PARTITION BY HASH (id) PARTITIONS 1").await?;
    for table in ["open", "moved", "revoked", "swapped", "inside"] {
        run(root, &format!("GRANT SELECT ON s.{table} TO u")).await?;
    }
    run(root, "GRANT SELECT (id, a) ON narrow TO u").await?;
    let mut user = connect_as(db, "u").await?;
    run(&mut user, &format!("USE s; {MARK}")).await?;
    // None of these lets the account read more.
    run(root, "REVOKE SELECT ON revoked FROM u; GRANT SELECT, INSERT ON s.open TO u; CREATE USER other")
        .await?;
    run(root, "RENAME TABLE moved TO vault.hidden; ALTER TABLE narrow RENAME COLUMN a TO secret").await?;
    run(root, "ALTER TABLE vault.whole EXCHANGE PARTITION p0 WITH TABLE swapped").await?;
    run(root, "DELETE FROM outside; DROP TABLE inside; RENAME TABLE outside TO inside").await?;
    let cases = [
        ("SELECT * FROM s.open THEN", "1 2 3"),
        ("SELECT id FROM revoked THEN", "~1142"),
        ("SELECT id FROM moved THEN", "~for table 'moved'"),
        ("SELECT id FROM narrow THEN", "1"),
        ("SELECT a FROM narrow THEN", "~denied"),
        ("SELECT b FROM narrow THEN", "~1143"),
        ("SHOW TRANSACTIONS FOR TABLE inside", ""),
        ("START TRANSACTION READ ONLY THEN", ""),
        ("TABLE s.open", "1 2 3"),
        ("SELECT id FROM moved", "~1142"),
        ("TABLE swapped", "~1142"),
        ("SHOW TABLE STATUS", "~global SELECT"),
        ("SELECT column_name FROM information_schema.columns", "~global SELECT"),
        ("SHOW VARIABLES LIKE 'autocommit'", "autocommit ON"),
    ];
    expect(&mut user, &cases).await?;

    // A grant arrives while the transaction is open.
    run(root, "ALTER TABLE late DROP b; GRANT SELECT ON late TO u").await?;
    ensure!(user.prep("TABLE late").await.is_err(), "the earlier columns are described");
    let cases = [
        ("SELECT b FROM late", BEFORE_GRANT),
        ("SELECT missing FROM late", BEFORE_GRANT),
        ("COMMIT", ""),
        ("TABLE late", "1 2"),
    ];
    expect(&mut user, &cases).await
}

/// Tries each way into the past after each way of getting a privilege.
async fn no_grant_reveals_what_preceded_it(db: &Playground, root: &mut Conn) -> Result<()> {
    // The statements that run before and after the secret is removed.
    let grants = [
        ("DO 0", "GRANT ALL ON g.* TO grantee"),
        ("GRANT CREATE, DROP, INSERT ON g.* TO grantee", "GRANT SELECT ON g.* TO grantee"),
        ("GRANT ALL ON g.* TO reader", "GRANT reader TO grantee"),
        ("GRANT reader TO grantee", "GRANT ALL ON g.* TO reader"),
        ("GRANT ALL ON g.* TO reader", "SET GLOBAL mandatory_roles = 'reader'"),
        (
            "GRANT ALL ON g.* TO grantee",
            "DROP USER grantee; CREATE USER grantee; GRANT ALL ON g.* TO grantee",
        ),
        (
            "GRANT ALL ON g.* TO grantee",
            "CREATE USER heir; GRANT ALL ON g.* TO heir; RENAME USER grantee TO former, heir TO grantee",
        ),
        (
            "GRANT ALL ON `g%`.* TO grantee; GRANT INSERT ON g.* TO grantee",
            "REVOKE INSERT ON g.* FROM grantee",
        ),
        (
            "SET GLOBAL partial_revokes = ON; GRANT ALL ON `g%`.* TO grantee",
            "SET GLOBAL partial_revokes = OFF",
        ),
    ];
    for (before, after) in grants {
        run(root, &format!("CREATE USER grantee; CREATE ROLE reader; CREATE DATABASE g; {before}")).await?;
        run(root, "CREATE TABLE g.t SELECT 'secret' AS v; CREATE TABLE g.gone TABLE g.t").await?;
        run(root, &format!("{MARK}; DELETE FROM g.t; DROP TABLE g.gone; {after}")).await?;
        let then = answer(root, "SELECT CAST(@then AS CHAR)").await;
        let listed = answer(root, "SHOW TRANSACTIONS FOR TABLE g.t LIMIT 1").await;
        let preview =
            format!("FLASHBACK TRANSACTION {} DRY RUN", listed.split(' ').next().unwrap_or_default());
        expect(root, &[(preview.as_str(), "~secret")]).await?;

        let mut user = connect_as(db, "grantee").await?;
        run(&mut user, &format!("SET ROLE ALL; USE g; SET @then = '{then}'")).await?;
        let cases = [
            ("SELECT v FROM t THEN", BEFORE_GRANT),
            ("SELECT v FROM missing THEN", BEFORE_GRANT),
            ("START TRANSACTION READ ONLY THEN", BEFORE_GRANT),
            ("CREATE TABLE copy CLONE t THEN", BEFORE_GRANT),
            ("CREATE TABLE copy CLONE missing THEN", BEFORE_GRANT),
            ("SELECT /*+ SET_VAR(rutile_read_staleness = 1) */ v FROM t", ""),
            ("SHOW TRANSACTIONS FOR TABLE t", ""),
            (preview.as_str(), "~no transaction with this ID"),
            ("SHOW RECYCLEBIN", ""),
            ("FLASHBACK TABLE gone", "~recycle bin"),
            ("PURGE TABLE gone", "~recycle bin"),
        ];
        expect(&mut user, &cases).await.context(after)?;

        // The time since the grant is readable.
        run(&mut user, &format!("INSERT INTO t VALUES ('own'); {MARK}; DROP TABLE t")).await?;
        expect(&mut user, &[("SELECT v FROM t THEN", "own"), ("FLASHBACK TABLE t", "")])
            .await
            .context(after)?;
        run(root, "SET GLOBAL mandatory_roles = ''; DROP USER grantee, reader; DROP DATABASE g").await?;
    }
    Ok(())
}

async fn definers_lend_nothing_to_the_past(db: &Playground, root: &mut Conn) -> Result<()> {
    let setup = [
        "CREATE DATABASE api; USE api; CREATE USER caller; GRANT ALL ON api.* TO caller",
        "CREATE TABLE vault.balance SELECT 100 AS amount; CREATE TABLE own SELECT 1 AS id",
        "CREATE VIEW lent AS TABLE vault.balance; CREATE VIEW withdrawn AS TABLE vault.balance",
        "CREATE VIEW plain AS TABLE own; CREATE PROCEDURE balance() TABLE vault.balance",
        "CREATE FUNCTION amount() RETURNS INT READS SQL DATA SQL SECURITY INVOKER RETURN (TABLE vault.balance)",
        "CREATE VIEW calling AS SELECT amount()",
    ];
    run(root, &setup.join("; ")).await?;
    let mut user = connect_as(db, "caller").await?;
    run(&mut user, &format!("USE api; CREATE PROCEDURE mine() TABLE own; {MARK}")).await?;
    run(root, "DROP VIEW withdrawn").await?;
    let refused = "~cannot use its definer's privileges";
    let cases = [
        ("START TRANSACTION READ ONLY THEN", ""),
        ("TABLE plain", "1"),
        ("CALL mine", "1"),
        ("TABLE lent", refused),
        ("TABLE withdrawn", refused),
        ("TABLE calling", "~1356"),
        ("CALL balance", refused),
        ("COMMIT", ""),
    ];
    expect(&mut user, &cases).await?;

    run(&mut user, "SET rutile_read_staleness = 1").await?;
    until_async("the account's own reads are stale", async || {
        run(root, "UPDATE own SET id = id + 1").await?;
        Ok(answer(&mut user, "TABLE own").await != answer(root, "TABLE own").await)
    })
    .await?;
    run(root, "UPDATE vault.balance SET amount = 0").await?;
    expect(&mut user, &[("CALL balance", "0"), ("TABLE lent", "0"), ("TABLE calling", "0")]).await?;

    run(root, "DROP DATABASE api").await?;
    expect(&mut user, &[("FLASHBACK DATABASE api", "~SET_ANY_DEFINER")]).await
}
