//! Privileges on what a statement causes: skipping triggers, expiring rows, giving roles and writing task
//! records.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Opts, Row};
use rutile_tests::process::Playground;

const SETUP: &str = "CREATE DATABASE s; USE s; CREATE USER u; CREATE ROLE r;
    GRANT SELECT, INSERT, CREATE, ALTER ON s.* TO u; GRANT PROCESS ON *.* TO u;
    CREATE TABLE plain (id INT PRIMARY KEY, at DATETIME, v INT) TTL = at + INTERVAL 1 DAY;
    CREATE TABLE computed (id INT PRIMARY KEY, base DATETIME, at DATETIME AS (base) STORED) TTL = at + INTERVAL 1 DAY;
    CREATE TABLE ledger (id INT PRIMARY KEY, at DATETIME);
    CREATE TRIGGER keep BEFORE DELETE ON ledger FOR EACH ROW SIGNAL SQLSTATE '45000';
    INSERT INTO ledger VALUES (1, NOW())";

async fn fails(conn: &mut Conn, statement: &str, code: u16) -> Result<()> {
    let result = conn.query_drop(statement).await;
    let has_code = matches!(&result, Err(mysql_async::Error::Server(error)) if error.code == code);
    ensure!(has_code, "{statement}: {result:?} instead of error {code}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn effects_need_their_privileges() -> Result<()> {
    let db = Playground::start()?;
    let mut root = db.connect("").await?;
    root.query_drop(SETUP).await?;
    let url = format!("mysql://u@127.0.0.1:{}/s?prefer_socket=false", db.ports.sql);
    let mut user = Conn::new(Opts::from_url(&url)?).await?;
    user.query_drop("ALTER TABLE plain MODIFY v BIGINT, ADD KEY (at), ADD w INT").await?;
    user.query_drop("ALTER TABLE plain TTL_ENABLE = 'OFF'").await?;
    let listed: Row =
        user.query_first("SHOW TRANSACTIONS FOR TABLE ledger").await?.context("no transaction")?;
    let undo = format!("FLASHBACK TRANSACTION {}", listed.get::<u64, _>(0).context("no ID")?);

    let expiring = [
        "ALTER TABLE plain TTL_ENABLE = 'ON'",
        "ALTER TABLE plain TTL = at + INTERVAL 1 HOUR",
        "ALTER TABLE plain ALTER at SET DEFAULT '2000-01-01'",
        "ALTER TABLE plain MODIFY at DATETIME AS ('2000-01-01') STORED",
        "ALTER TABLE computed MODIFY base DATETIME AS ('2000-01-01') STORED",
        "CREATE TABLE created (at DATETIME) TTL = at + INTERVAL 1 DAY",
    ];
    let skipping_triggers = [undo.as_str(), "ALTER TABLE ledger TTL = at + INTERVAL 1 DAY"];
    let import = "ADMIN NOTE IMPORT 1 'dump' 0 OF 1";
    let cases: [(&[&str], u16, &str); 3] = [
        (&expiring, 1142, "DELETE ON s.*"),
        (&skipping_triggers, 1142, "TRIGGER ON s.*"),
        (&[import], 1227, "BACKUP_ADMIN ON *.*"),
    ];
    for (statements, code, privilege) in cases {
        for statement in statements {
            fails(&mut user, statement, code).await?;
        }
        root.query_drop(format!("GRANT {privilege} TO u")).await?;
        for statement in statements {
            user.query_drop(*statement).await.with_context(|| (*statement).to_owned())?;
        }
    }

    root.query_drop("GRANT SYSTEM_VARIABLES_ADMIN ON *.* TO u; SET PERSIST mandatory_roles = 'r'").await?;
    for statement in ["SET GLOBAL mandatory_roles = 'r'", "SET PERSIST mandatory_roles = ''", "RESET PERSIST"]
    {
        fails(&mut user, statement, 1227).await?;
    }
    root.query_drop("GRANT ROLE_ADMIN ON *.* TO u").await?;
    fails(&mut user, "SET GLOBAL mandatory_roles = 'root'", 3880).await?;
    user.query_drop("SET GLOBAL mandatory_roles = '', GLOBAL super_read_only = ON").await?;
    fails(&mut user, import, 1290).await
}
