//! The privilege matrix in `privileges.matrix`.

use std::path::Path;

use anyhow::{Context, Result};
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
