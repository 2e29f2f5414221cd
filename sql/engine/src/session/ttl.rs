//! The session in which expired rows are deleted. Its transaction takes the path of any other, with the same
//! metadata locks, commit checks and binary logging. It has the global settings, in which it computes virtual
//! columns.

use std::sync::Arc;

use bytes::Bytes;
use rutile_auth::AccountName;
use rutile_base::cpu;
use rutile_client::TxnMode;
use rutile_error::panic::catch_panic;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementTxn;
use rutile_executor::dml::expire::{self, ExpiredKeys, VirtualTime};
use rutile_parser::{ParseOptions, parse_one};
use rutile_planner::binder::bind_rules;
use rutile_planner::plan::dml::ExpiredRows;
use rutile_schema::model::TableInfo;
use rutile_types::Time;

use super::{Login, QueryResult, Session, StatementRequest};
use crate::instance::Instance;
use crate::runner::Identity;
use crate::variables::VariableValue;

/// MySQL's name for the user of the server's own threads.
const USER: &str = "system user";

/// Scans a part of a table; see [`expire::scan`].
///
/// # Errors
///
/// Fails if the stores cannot be read, or a virtual column needs a session and the server has no connection
/// to spare.
pub(crate) async fn scan_expired(
    instance: &Arc<Instance>,
    table: &TableInfo,
    cutoff: Time,
    cursor: &[u8],
) -> Result<ExpiredKeys> {
    if !table.ttl_column().is_some_and(|(_, column)| column.is_virtual()) {
        return expire::scan(&instance.client, table, None, cutoff, cursor).await;
    }
    let session = open(instance)?;
    let txn = StatementTxn::autocommit(instance.client.clone(), TxnMode::Optimistic, true);
    let ctx = session.frame.context(&session.txn, txn, &StatementRequest::default(), false);
    let keys = catch_panic("row expiry", async move {
        let rules = bind_rules(table, ctx.bind_context(&[]))?;
        let time = VirtualTime::new(&ctx.eval, table, &rules.generated);
        drop(ctx);
        expire::scan(&instance.client, table, time.as_ref(), cutoff, cursor).await
    })
    .await;
    session.close().await;
    keys
}

/// Deletes the rows that are still expired in one transaction of a new session, and returns their number.
/// `table` is qualified and quoted.
///
/// # Errors
///
/// Fails as the DELETE or its commit does, or if the server has no connection to spare.
pub(crate) async fn delete_expired(instance: &Arc<Instance>, table: &str, rows: ExpiredRows) -> Result<u64> {
    cpu::scheduled(cpu::Task::background(), Box::pin(delete(instance, table, rows))).await
}

async fn delete(instance: &Arc<Instance>, table: &str, rows: ExpiredRows) -> Result<u64> {
    // The best time to wait for the CPU is before any lock is held.
    cpu::yield_turn().await;
    let mut session = open(instance)?;
    let deleted = catch_panic("row expiry", async {
        // The explicit transaction rules out an optimistic attempt.
        run(&mut session, "BEGIN".to_owned(), None).await?;
        let text = format!("DELETE /* row expiry */ FROM {table} WHERE FALSE");
        let deleted = run(&mut session, text, Some(rows)).await?;
        run(&mut session, "COMMIT".to_owned(), None).await?;
        Ok(deleted)
    })
    .await;
    session.close().await;
    deleted
}

fn open(instance: &Arc<Instance>) -> Result<Session> {
    let account = AccountName::new(USER, "");
    let login = Login::internal(account.clone(), String::new());
    let mut session = Session::new(Arc::clone(instance), instance.connect(String::new())?, login);
    instance.assign_share(&session.connection, None);
    session.connection.group.lock().is_background = true;
    let identity = Identity::system(&session.frame.state, account);
    session.frame.set_identity(identity);
    session.frame.state.variables.write().set([
        ("lock_wait_timeout", VariableValue::UInt(1)),
        ("rutile_triggers", VariableValue::Bool(false)),
        ("rutile_txn_mode", VariableValue::text("pessimistic")),
        ("sql_safe_updates", VariableValue::Bool(false)),
        ("transaction_isolation", VariableValue::text("READ-COMMITTED")),
        ("transaction_read_only", VariableValue::Bool(false)),
    ]);
    Ok(session)
}

/// Runs a statement and returns the number of affected rows.
async fn run(session: &mut Session, text: String, expired: Option<ExpiredRows>) -> Result<u64> {
    let statement = Arc::new(parse_one(text.as_bytes(), ParseOptions::default())?.statement);
    let request = StatementRequest {
        text: Bytes::from(text),
        expired: expired.map(Arc::new),
        ..StatementRequest::default()
    };
    match session.execute(statement, request).await? {
        QueryResult::Ok(ok) => Ok(ok.affected_rows),
        QueryResult::Rows(_) => Err(Error::internal("a statement of row expiry has returned rows")),
    }
}
