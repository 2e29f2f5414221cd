//! System tables for the current and recent statements and transactions of each connection, and its prepared
//! statements.

use rutile_error::Error;
use rutile_monitor::activity::picos;
use rutile_monitor::events::{PreparedUse, StatementEvent, TransactionEvent};
use rutile_parser::{Digest, ParseOptions};
use rutile_types::Datum;

use super::NamedRow;
use super::summaries::{EXECUTE_TIMERS, statement_columns};
use crate::context::StatementContext;
use crate::system_tables::cluster::{self, ListPrepared, ListStatementEvents, ListTransactionEvents};
use crate::system_tables::{opt_string, opt_uint, string, uint, yes_no};

/// Returns the rows of `events_statements_history`, or else of `events_statements_current`.
pub async fn statements(history: bool, ctx: &StatementContext) -> Vec<NamedRow> {
    let mut events = cluster::list_all(ListStatementEvents { history }, ctx).await;
    events.sort_by_key(|(thread, event)| (*thread, event.id));
    events.into_iter().map(|(thread, event)| statement(thread, event)).collect()
}

fn statement(thread: u64, event: StatementEvent) -> NamedRow {
    let StatementEvent { id, kind, start, execution, text, digest, database, transaction } = event;
    let has_ended = kind.is_some();
    let (kind, digest) = match kind {
        Some(kind) => (kind.into_owned(), digest),
        None => {
            let (hash, digest_text) = digest.unwrap_or_else(|| {
                let digest = Digest::new(text.as_bytes(), ParseOptions::default());
                (digest.hash(), digest.text())
            });
            let verb = digest_text.split(' ').find(|word| *word != "(").unwrap_or_default().to_lowercase();
            (verb, Some((hash, digest_text)))
        }
    };
    let (hash, digest_text) = digest.unzip();
    let elapsed = picos(execution.elapsed);
    let has_failed = execution.error != 0;
    vec![
        ("THREAD_ID", uint(thread)),
        ("EVENT_ID", uint(id)),
        ("END_EVENT_ID", opt_uint(has_ended.then_some(id))),
        ("EVENT_NAME", string(format!("statement/sql/{kind}"))),
        ("TIMER_START", uint(start)),
        ("TIMER_END", uint(start.wrapping_add(elapsed))),
        ("TIMER_WAIT", uint(elapsed)),
        ("SQL_TEXT", string(text)),
        ("DIGEST", opt_string(hash.map(hex::encode))),
        ("DIGEST_TEXT", opt_string(digest_text)),
        ("CURRENT_SCHEMA", opt_string(database)),
        ("MYSQL_ERRNO", Datum::Int(i64::from(execution.error))),
        ("RETURNED_SQLSTATE", opt_string(has_failed.then(|| Error::sql_state_of(execution.error)))),
        ("ERRORS", uint(u64::from(has_failed))),
        ("WARNINGS", uint(execution.warnings)),
        ("ROWS_AFFECTED", uint(execution.rows_affected)),
        ("ROWS_SENT", uint(execution.rows_sent)),
        ("ROWS_EXAMINED", uint(execution.rows_examined)),
        ("CREATED_TMP_TABLES", uint(execution.tmp_tables)),
        ("SELECT_SCAN", uint(u64::from(execution.has_full_scan))),
        ("SORT_ROWS", uint(execution.rows_sorted)),
        ("NO_INDEX_USED", uint(u64::from(execution.has_full_scan))),
        ("NESTING_EVENT_ID", opt_uint(transaction)),
        ("NESTING_EVENT_TYPE", opt_string(transaction.map(|_| "TRANSACTION"))),
        ("NESTING_EVENT_LEVEL", Datum::Int(0)),
        ("EXECUTION_ENGINE", string("PRIMARY")),
    ]
}

/// Returns the rows of `events_transactions_history`, or else of `events_transactions_current`.
pub async fn transactions(history: bool, ctx: &StatementContext) -> Vec<NamedRow> {
    let mut events = cluster::list_all(ListTransactionEvents { history }, ctx).await;
    events.sort_by_key(|(thread, (_, event))| (*thread, event.id));
    events.into_iter().map(|(thread, (start_ts, event))| transaction(thread, start_ts, event)).collect()
}

fn transaction(thread: u64, start_ts: Option<u64>, event: TransactionEvent) -> NamedRow {
    let TransactionEvent { id, end, start, elapsed, characteristics } = event;
    let state = match end {
        None => "ACTIVE",
        Some((_, true)) => "COMMITTED",
        Some((_, false)) => "ROLLED BACK",
    };
    vec![
        ("THREAD_ID", uint(thread)),
        ("EVENT_ID", uint(id)),
        ("END_EVENT_ID", opt_uint(end.map(|(last, _)| last))),
        ("EVENT_NAME", string("transaction")),
        ("STATE", string(state)),
        ("TRX_ID", opt_uint(start_ts)),
        ("GTID", string("AUTOMATIC")),
        ("TIMER_START", uint(start)),
        ("TIMER_END", uint(start.wrapping_add(picos(elapsed)))),
        ("TIMER_WAIT", uint(picos(elapsed))),
        ("ACCESS_MODE", string(if characteristics.is_read_only { "READ ONLY" } else { "READ WRITE" })),
        ("ISOLATION_LEVEL", string(characteristics.isolation)),
        ("AUTOCOMMIT", yes_no(characteristics.is_autocommit)),
        // The statement that begins a transaction is the event before it.
        ("NESTING_EVENT_ID", uint(id - 1)),
        ("NESTING_EVENT_TYPE", string("STATEMENT")),
    ]
}

/// Returns the rows of `prepared_statements_instances`.
pub async fn prepared_statements(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |(thread, statement): (u64, PreparedUse)| {
        let id = u64::from(statement.id);
        let mut row = vec![
            ("OBJECT_INSTANCE_BEGIN", uint((thread << 32) | id)),
            ("STATEMENT_ID", uint(id)),
            ("STATEMENT_NAME", opt_string(statement.name)),
            ("SQL_TEXT", string(statement.text)),
            ("OWNER_THREAD_ID", uint(thread)),
            ("EXECUTION_ENGINE", string("PRIMARY")),
        ];
        row.extend(statement_columns(EXECUTE_TIMERS, &statement.totals));
        row
    };
    cluster::list_all(ListPrepared, ctx).await.into_iter().map(row).collect()
}
