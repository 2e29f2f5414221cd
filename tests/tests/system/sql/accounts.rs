//! Privileges across servers, connections and cached plans. Single statements are covered by the `.slt`
//! cases.

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use rutile_tests::process::{Playground, SqlServer, connect};

pub(super) async fn connect_as(port: u16, user: &str) -> Result<Conn> {
    let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).user(Some(user));
    Ok(Conn::new(options.prefer_socket(Some(false))).await?)
}

/// Returns a statement's error number, or 0 if it succeeds.
pub(super) async fn error_code(conn: &mut Conn, sql: &str) -> Result<u16> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(0),
        Err(mysql_async::Error::Server(error)) => Ok(error.code),
        Err(error) => Err(error.into()),
    }
}

/// Returns the error number of a login, or 0 if it succeeds.
pub(super) async fn login_code(port: u16, user: &str, password: &str) -> Result<u16> {
    let options =
        OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(port).prefer_socket(Some(false));
    match Conn::new(options.user(Some(user)).pass(Some(password))).await {
        Ok(_) => Ok(0),
        Err(mysql_async::Error::Server(error)) => Ok(error.code),
        Err(error) => Err(error.into()),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_logins_and_the_rsa_key_are_shared() -> Result<()> {
    const KEY: &str = "SELECT variable_value FROM performance_schema.global_status \
                       WHERE variable_name = 'Caching_sha2_password_rsa_public_key'";
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let a = db.ports.sql;
    let b = second.port;
    let mut root = db.connect("").await?;
    let mut remote = connect(b, "").await?;
    // Both servers generate a key, and one of them wins.
    let (key, shown) = tokio::try_join!(
        root.query_first::<String, _>(KEY),
        remote.query_first::<(String, String), _>("SHOW STATUS LIKE 'caching_sha2%'")
    )?;
    ensure!(key.as_ref().is_some_and(|key| key.starts_with("-----BEGIN PUBLIC KEY-----")), "{key:?}");
    ensure!(shown.map(|(_, value)| value) == key);

    root.query_drop("CREATE USER app IDENTIFIED BY 'p' FAILED_LOGIN_ATTEMPTS 3 PASSWORD_LOCK_TIME 1").await?;
    let failures = [(a, "x", 1045), (b, "x", 1045), (a, "x", 3955), (b, "p", 3955)];
    let interrupted = [(a, "x", 1045), (a, "x", 1045), (b, "p", 0)];
    for unblock in ["ALTER USER app ACCOUNT UNLOCK", "FLUSH PRIVILEGES", "DO 0"] {
        for (step, (port, password, expected)) in interrupted.into_iter().chain(failures).enumerate() {
            let code = login_code(port, "app", password).await?;
            ensure!(code == expected, "step {step} before {unblock}: {code}");
        }
        root.query_drop(unblock).await?;
    }
    root.query_drop("GRANT SELECT ON test.* TO app").await?;
    drop(second);
    db.kill()?;
    db.spawn()?;
    ensure!(login_code(a, "app", "p").await? == 3955);
    ensure!(db.connect("").await?.query_first::<String, _>(KEY).await? == key);
    db.stop()
}

/// A GRANT or REVOKE takes effect on every server by the time it returns, including in existing sessions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grant_and_revoke_apply_on_all_servers_immediately() -> Result<()> {
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut root = db.connect("").await?;
    root.query_drop("CREATE DATABASE s; CREATE TABLE s.t (id INT PRIMARY KEY, v INT)").await?;
    root.query_drop("INSERT INTO s.t VALUES (1, 2)").await?;
    root.query_drop("CREATE USER app").await?;
    let mut app = connect_as(second.port, "app").await?;
    for _ in 0..5 {
        ensure!(error_code(&mut app, "SELECT v FROM s.t WHERE id = 1").await? == 1142);
        root.query_drop("GRANT SELECT ON s.t TO app").await?;
        ensure!(error_code(&mut app, "SELECT v FROM s.t WHERE id = 1").await? == 0);
        root.query_drop("REVOKE SELECT ON s.t FROM app").await?;
    }
    root.query_drop("DROP USER app").await?;
    ensure!(connect_as(second.port, "app").await.is_err(), "a dropped account can still log in");
    ensure!(error_code(&mut app, "SELECT v FROM s.t").await? == 1142);
    drop(second);
    db.stop()
}

/// Neither prepared plans nor plans cached by other accounts bypass privilege checks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cached_plans_check_privileges() -> Result<()> {
    const READ: &str = "SELECT v FROM s.t WHERE id = 1";
    let mut db = Playground::start()?;
    let mut root = db.connect("").await?;
    root.query_drop("CREATE DATABASE s; CREATE TABLE s.t (id INT PRIMARY KEY, v INT, w INT)").await?;
    root.query_drop("INSERT INTO s.t VALUES (1, 2, 3)").await?;
    root.query_drop("CREATE USER app, other; GRANT SELECT (id, v) ON s.t TO app").await?;
    let mut app = connect_as(db.ports.sql, "app").await?;
    let mut other = connect_as(db.ports.sql, "other").await?;
    for _ in 0..4 {
        ensure!(error_code(&mut root, READ).await? == 0 && error_code(&mut app, READ).await? == 0);
        ensure!(error_code(&mut other, READ).await? == 1142);
        ensure!(error_code(&mut root, "SELECT w FROM s.t WHERE id = 1").await? == 0);
        ensure!(error_code(&mut app, "SELECT w FROM s.t WHERE id = 1").await? == 1143);
    }
    let prepared = app.prep("SELECT v FROM s.t WHERE id = ?").await?;
    for _ in 0..3 {
        let v: Option<i64> = app.exec_first(&prepared, (1,)).await?;
        ensure!(v == Some(2), "{v:?}");
    }
    root.query_drop("REVOKE SELECT (v) ON s.t FROM app").await?;
    let denied = app.exec_first::<i64, _, _>(&prepared, (1,)).await;
    ensure!(matches!(&denied, Err(mysql_async::Error::Server(e)) if e.code == 1143), "{denied:?}");
    db.stop()
}
