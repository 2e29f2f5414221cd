//! Clones: their contents, privileges, cancellation and failover.

use super::jobs::{jobs, wait_for_running_job};
use super::*;

const SOURCE: &str = "
    CREATE DATABASE a; USE a;
    CREATE TABLE parent (id INT AUTO_INCREMENT PRIMARY KEY, k INT, pad VARCHAR(100), KEY (k), CHECK (k >= 0));
    CREATE TABLE child (id INT, FOREIGN KEY (id) REFERENCES parent (id) ON DELETE CASCADE);
    CREATE TABLE log (id INT) PARTITION BY HASH (id) PARTITIONS 2;
    INSERT INTO parent (k, pad) WITH RECURSIVE r AS (SELECT 1 AS n UNION ALL SELECT n + 1 FROM r WHERE n < 1000)
        SELECT n, REPEAT('x', 100) FROM r;
    CREATE TRIGGER logs AFTER INSERT ON child FOR EACH ROW INSERT INTO a.log VALUES (NEW.id);
    INSERT INTO child VALUES (1), (2);
    CREATE VIEW v AS SELECT id FROM parent;
    CREATE PROCEDURE dynamic_sql() EXECUTE s;
    CREATE EVENT e ON SCHEDULE EVERY 1 DAY STARTS NOW() + INTERVAL 1 DAY DO DELETE FROM a.log";

async fn number(conn: &mut Conn, query: &str) -> Result<i64> {
    conn.query_first(query).await?.context("no row")
}

pub(super) async fn error_code(conn: &mut Conn, statement: &str) -> Option<u16> {
    match conn.query_drop(statement).await {
        Err(mysql_async::Error::Server(error)) => Some(error.code),
        _ => None,
    }
}

/// Runs a statement, and returns the texts of its warnings.
async fn warnings(conn: &mut Conn, statement: &str) -> Result<Vec<String>> {
    conn.query_drop(statement).await?;
    let rows: Vec<(String, u16, String)> = conn.query("SHOW WARNINGS").await?;
    Ok(rows.into_iter().map(|(_, _, text)| text).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_is_complete_and_independent() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop(SOURCE).await?;
    conn.query_drop("DO SLEEP(0.05); SET @before = NOW(3); DO SLEEP(0.05)").await?;

    let texts = warnings(&mut conn, "CREATE DATABASE b CLONE a").await?;
    ensure!(texts.len() == 1 && texts[0].starts_with("PROCEDURE b.dynamic_sql"), "{texts:?}");
    conn.query_drop("ADMIN CHECK TABLE b.parent; INSERT INTO b.child VALUES (3)").await?;
    conn.query_drop("DELETE FROM b.v WHERE id = 1; INSERT INTO b.parent (k) VALUES (0)").await?;
    for (query, expected) in [
        ("SELECT COUNT(*) FROM a.log", 2),
        ("SELECT COUNT(*) FROM b.log", 3),
        ("SELECT COUNT(*) FROM a.child WHERE id = 1", 1),
        ("SELECT COUNT(*) FROM b.child WHERE id = 1", 0),
        ("SELECT COUNT(*) FROM b.parent WHERE id > 1000", 1),
        ("SELECT COUNT(*) FROM b.parent", 1000),
        (
            "SELECT COUNT(*) FROM information_schema.events WHERE event_schema = 'b' AND status = 'DISABLED'",
            1,
        ),
    ] {
        ensure!(number(&mut conn, query).await? == expected, "{query}");
    }
    ensure!(error_code(&mut conn, "CREATE DATABASE b CLONE a").await == Some(1007));
    ensure!(warnings(&mut conn, "CREATE DATABASE IF NOT EXISTS b CLONE a").await?.len() == 1);

    // A single table keeps its foreign key and its trigger, under new names.
    let texts = warnings(&mut conn, "CREATE TABLE twin CLONE child").await?.join("\n");
    ensure!(texts.contains("TRIGGER a.twin_logs") && texts.contains("FOREIGN KEY of a.twin"), "{texts}");
    ensure!(error_code(&mut conn, "INSERT INTO twin VALUES (-1)").await == Some(1452));
    let named =
        "SELECT COUNT(*) FROM information_schema.table_constraints WHERE constraint_name = 'twin_ibfk_1'";
    ensure!(number(&mut conn, named).await? == 1);

    // The rows of the past have lost a parent.
    conn.query_drop("DELETE FROM parent WHERE id = 1; DROP TABLE child").await?;
    let texts =
        warnings(&mut conn, "CREATE TABLE child CLONE child AS OF TIMESTAMP @before").await?.join("\n");
    ensure!(texts.contains("lost its parent") && number(&mut conn, "SELECT COUNT(*) FROM child").await? == 2);

    conn.query_drop("CREATE USER u; GRANT ALL ON c.* TO u; GRANT SELECT (id) ON a.parent TO u").await?;
    conn.query_drop("GRANT SELECT, TRIGGER ON a.child TO u; GRANT SELECT ON a.log TO u; CREATE DATABASE c")
        .await?;
    let options = mysql_async::OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(db.ports.sql);
    let mut user = Conn::new(options.user(Some("u")).prefer_socket(false)).await?;
    for (source, expected) in [
        ("a.parent", Some(1142)),
        // The trigger has another definer.
        ("a.child", Some(1227)),
        ("a.log AS OF TIMESTAMP @before", Some(1142)),
        ("a.log", None),
    ] {
        let before: String = conn.query_first("SELECT CAST(@before AS CHAR)").await?.context("no time")?;
        let statement =
            format!("CREATE TABLE c.t CLONE {}", source.replace("@before", &format!("'{before}'")));
        ensure!(error_code(&mut user, &statement).await == expected, "{statement}");
    }

    // The old names give no access to what has been renamed since.
    conn.query_drop(
        "CREATE DATABASE d; GRANT ALL ON d.* TO u; GRANT ALL ON e.* TO u;
         CREATE TABLE narrowed (id INT); GRANT SELECT (id) ON narrowed TO u;
         CREATE TABLE d.moved (id INT) PARTITION BY HASH (id) PARTITIONS 2; ALTER TABLE d.moved TRUNCATE PARTITION p0;
         DO SLEEP(0.01)",
    )
    .await?;
    let before: String = conn.query_first("SELECT CAST(NOW(3) AS CHAR)").await?.context("no time")?;
    conn.query_drop(
        "DO SLEEP(0.01); RENAME TABLE d.moved TO a.moved; ALTER TABLE narrowed RENAME COLUMN id TO secret",
    )
    .await?;
    let statements = [
        format!("CREATE TABLE c.t1 CLONE d.moved AS OF TIMESTAMP '{before}'"),
        format!("CREATE DATABASE e CLONE d AS OF TIMESTAMP '{before}'"),
        format!("CREATE TABLE c.t2 CLONE a.narrowed AS OF TIMESTAMP '{before}'"),
        "FLASHBACK TABLE d.moved PARTITION p0 TO part".to_owned(),
    ];
    for statement in &statements {
        ensure!(error_code(&mut user, statement).await == Some(1142), "{statement}");
    }
    conn.query_drop("RENAME TABLE a.moved TO d.moved; ALTER TABLE narrowed RENAME COLUMN secret TO id")
        .await?;
    for statement in &statements {
        user.query_drop(statement).await?;
    }
    db.stop()
}

/// An open transaction on the parent of a foreign key keeps the clone from ending.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clone_can_be_cancelled_and_fails_over() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    let mut holder = db.connect("").await?;
    conn.query_drop(SOURCE).await?;
    holder.query_drop("BEGIN; INSERT INTO a.parent (k) VALUES (0)").await?;
    let start = async || -> Result<_> {
        let mut cloner = rutile_tests::process::connect(second.port, "a").await?;
        Ok(tokio::spawn(async move { error_code(&mut cloner, "CREATE TABLE twin CLONE child").await }))
    };

    let cloning = start().await?;
    let job = wait_for_running_job(&mut conn).await?;
    conn.query_drop(format!("ADMIN CANCEL DDL JOBS {}", job.id)).await?;
    ensure!(cloning.await? == Some(8214));
    ensure!(error_code(&mut conn, "SELECT * FROM twin").await == Some(1146));

    let cloning = start().await?;
    let job = wait_for_running_job(&mut conn).await?;
    drop(second);
    cloning.await?;
    // The copied rows lose a parent after they have been copied.
    holder.query_drop("DELETE FROM a.parent WHERE id = 1; COMMIT").await?;
    let done =
        format!("JOB_ID = {} AND STATE = 'synced' AND ERROR LIKE '%lost its parent%twin_logs%'", job.id);
    until_async("the clone is complete", async || Ok(!jobs(&mut conn, &done).await?.is_empty())).await?;
    ensure!(number(&mut conn, "SELECT COUNT(*) FROM twin").await? == 2);
    db.stop()
}
