//! Column types that MySQL accepts, but whose values Rutile could not keep.

use super::clones::error_code;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_is_not_utf8_is_refused() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE d").await?;
    for (ty, expected) in [("ENUM(0xff)", Some(1235)), ("SET(0xff)", Some(1235)), ("ENUM(0xc3a9)", None)] {
        let create = format!("CREATE TABLE d.t (e {ty} CHARACTER SET binary)");
        ensure!(error_code(&mut conn, &create).await == expected, "{ty}");
    }
    db.stop()
}
