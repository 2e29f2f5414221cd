//! The standard steps of hardening a MySQL server. They are not among the `.slt` cases because they affect
//! all accounts.

use anyhow::Result;
use rutile_tests::process::{Playground, SqlServer};

use super::partial_revokes::run_script;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hardening_statements_take_effect_on_all_servers() -> Result<()> {
    let db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    run_script([db.ports.sql, second.port], include_str!("hardening.txt")).await
}
