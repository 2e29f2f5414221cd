//! The privilege matrix in `privileges.matrix`, and the text of access errors.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, OptsBuilder};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::privilege_matrix;
use rutile_tests::process::Playground;

/// With `UPDATE_GOLDENFILES=1` and `MYSQL_PEER=host:port`, the outcomes are first recorded from that server.
#[tokio::test]
async fn privilege_matrix_matches_mysql() -> Result<()> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/sql/privileges.matrix");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some()
        && let Ok(peer) = std::env::var("MYSQL_PEER")
    {
        let (host, port) = peer.rsplit_once(':').context("MYSQL_PEER is not host:port")?;
        privilege_matrix::record(host, port.parse()?, &path).await?;
    }
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    privilege_matrix::check("127.0.0.1", db.ports.sql, &path).await?;
    db.stop()
}

#[tokio::test]
async fn system_database_error_names_the_account() -> Result<()> {
    let mut db = Playground::start()?;
    db.connect("").await?.query_drop("CREATE USER ann; GRANT ALL ON *.* TO ann").await?;
    let options = OptsBuilder::default().ip_or_hostname("127.0.0.1").tcp_port(db.ports.sql);
    let mut conn = Conn::new(options.user(Some("ann")).prefer_socket(Some(false))).await?;
    for sql in ["CREATE TABLE information_schema.t (a INT)", "LOCK TABLES information_schema.tables WRITE"] {
        let error = conn.query_drop(sql).await.err().map(|error| error.to_string()).unwrap_or_default();
        ensure!(error.contains("Access denied for user 'ann'@'%' to database"), "{sql}: {error}");
    }
    db.stop()
}
