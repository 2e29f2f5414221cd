//! System tables for threads, their transactions and user variables, users, and the instrumentation setup.

use std::collections::BTreeMap;

use rutile_expr::types::Datum;

use super::{NamedRow, PICOS_PER_MS, age_ms, host_of};
use crate::context::{ProcessInfo, SessionInfo, StatementContext};
use crate::system_tables::cluster::{self, ListProcesses, ListSessions, ListUsers};
use crate::system_tables::{opt_string, string, uint, yes_no};
use rutile_auth::Privileges;
use rutile_error::Result;
use rutile_monitor::status::UserTotals;
use rutile_parser::{Digest, ParseOptions};

/// Returns all connections ordered by id, regardless of the account's privileges.
async fn all_processes(ctx: &StatementContext) -> Vec<ProcessInfo> {
    let mut processes = cluster::list_all(ListProcesses { user: None }, ctx).await;
    processes.sort_by_key(|process| process.id);
    processes
}

/// Returns the activity of each user name on all servers.
async fn user_totals(ctx: &StatementContext) -> BTreeMap<String, UserTotals> {
    let mut users = BTreeMap::<String, UserTotals>::new();
    for (user, totals) in cluster::list_all(ListUsers, ctx).await {
        users.entry(user).or_default().merge(totals);
    }
    users
}

/// Returns the rows of `threads`.
pub async fn threads(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |process: ProcessInfo| {
        vec![
            ("THREAD_ID", uint(process.id)),
            ("NAME", string("thread/sql/one_connection")),
            ("TYPE", string("FOREGROUND")),
            ("PROCESSLIST_ID", uint(process.id)),
            ("PROCESSLIST_USER", string(process.user)),
            ("PROCESSLIST_HOST", string(host_of(&process.host))),
            ("PROCESSLIST_DB", opt_string(process.database)),
            ("PROCESSLIST_COMMAND", string(process.command)),
            ("PROCESSLIST_TIME", Datum::Int(process.seconds as i64)),
            ("PROCESSLIST_STATE", opt_string(Some(process.state).filter(|state| !state.is_empty()))),
            ("PROCESSLIST_INFO", opt_string(process.info)),
            ("INSTRUMENTED", yes_no(true)),
            ("HISTORY", yes_no(false)),
            ("EXECUTION_ENGINE", string("PRIMARY")),
            ("TELEMETRY_ACTIVE", yes_no(false)),
        ]
    };
    all_processes(ctx).await.into_iter().map(row).collect()
}

/// Returns the rows of `performance_schema.processlist`.
pub async fn process_list(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |process: ProcessInfo| {
        vec![
            ("ID", uint(process.id)),
            ("USER", string(process.user)),
            ("HOST", string(process.host)),
            ("DB", opt_string(process.database)),
            ("COMMAND", string(process.command)),
            ("TIME", Datum::Int(process.seconds as i64)),
            ("STATE", string(process.state)),
            ("INFO", opt_string(process.info)),
            ("EXECUTION_ENGINE", string("PRIMARY")),
        ]
    };
    cluster::processes(ctx).await.into_iter().map(row).collect()
}

/// Returns the rows of `events_statements_current`: the running statements.
pub async fn statements(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |process: ProcessInfo| {
        let text = process.info?;
        let digest = Digest::new(text.as_bytes(), ParseOptions::default());
        let hash = digest.hash().map(|byte| format!("{byte:02x}")).concat();
        let digest_text = digest.text();
        let verb = digest_text.split(' ').find(|word| *word != "(").unwrap_or_default().to_lowercase();
        Some(vec![
            ("THREAD_ID", uint(process.id)),
            ("EVENT_NAME", string(format!("statement/sql/{verb}"))),
            ("TIMER_WAIT", uint(process.seconds.saturating_mul(1000 * PICOS_PER_MS))),
            ("SQL_TEXT", string(&text)),
            ("DIGEST", string(hash)),
            ("DIGEST_TEXT", string(digest_text)),
            ("CURRENT_SCHEMA", opt_string(process.database)),
            ("EXECUTION_ENGINE", string("PRIMARY")),
        ])
    };
    all_processes(ctx).await.into_iter().filter_map(row).collect()
}

/// Returns the rows of `events_transactions_current`: the active transactions.
pub async fn transactions(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |SessionInfo { process, transaction, properties, .. }| {
        let id = transaction?.id;
        Some(vec![
            ("THREAD_ID", uint(process.id)),
            ("EVENT_NAME", string("transaction")),
            ("STATE", string("ACTIVE")),
            ("TRX_ID", uint(id)),
            ("GTID", string("AUTOMATIC")),
            ("TIMER_WAIT", uint(age_ms(id, ctx).saturating_mul(PICOS_PER_MS))),
            ("ACCESS_MODE", string(if properties.is_read_only { "READ ONLY" } else { "READ WRITE" })),
            ("ISOLATION_LEVEL", string(properties.isolation.name())),
            ("AUTOCOMMIT", yes_no(!properties.is_explicit)),
        ])
    };
    cluster::sessions(ListSessions::default(), ctx).await.into_iter().filter_map(row).collect()
}

/// Returns the rows of `user_variables_by_thread`.
pub async fn user_variables(ctx: &StatementContext) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    let request = ListSessions { with_user_variables: true, ..ListSessions::default() };
    for session in cluster::sessions(request, ctx).await {
        for (name, value) in session.user_variables {
            let value = value.map_or(Datum::Null, Datum::Bytes);
            let thread = uint(session.process.id);
            rows.push(vec![
                ("THREAD_ID", thread),
                ("VARIABLE_NAME", string(name)),
                ("VARIABLE_VALUE", value),
            ]);
        }
    }
    rows
}

/// Returns the rows of `users`.
pub async fn users(ctx: &StatementContext) -> Vec<NamedRow> {
    let users = user_totals(ctx).await.into_iter();
    let rows = users.map(|(user, totals)| {
        vec![
            ("USER", string(user)),
            ("CURRENT_CONNECTIONS", Datum::Int(totals.current_connections as i64)),
            ("TOTAL_CONNECTIONS", Datum::Int((totals.current_connections + totals.ended_connections) as i64)),
        ]
    });
    rows.collect()
}

/// Returns the rows of `sys.x$user_summary`.
///
/// # Errors
///
/// Fails if the account may not read `performance_schema.users`.
pub async fn user_summary(ctx: &StatementContext) -> Result<Vec<NamedRow>> {
    let access = ctx.environment.security_context();
    if !access.on_table("performance_schema", "users").has(Privileges::SELECT) {
        return Err(access.denied(Privileges::SELECT, "users"));
    }
    let users = user_totals(ctx).await.into_iter();
    let rows = users.map(|(user, totals)| {
        let picos = totals.statement_time.as_nanos() as f64 * 1000.0;
        vec![
            ("user", string(user)),
            ("statements", uint(totals.statements)),
            ("statement_latency", Datum::Double(picos)),
            ("statement_avg_latency", Datum::Double((picos / totals.statements.max(1) as f64).round())),
            ("table_scans", uint(totals.table_scans)),
            ("current_connections", uint(totals.current_connections)),
            ("total_connections", uint(totals.current_connections + totals.ended_connections)),
            ("unique_hosts", uint(totals.hosts.len() as u64)),
        ]
    });
    Ok(rows.collect())
}

/// Returns the rows of `setup_instruments`. The instruments are always enabled.
pub fn instruments() -> Vec<NamedRow> {
    let instruments =
        [("transaction", true), ("wait/io/table/sql/handler", false), ("wait/lock/metadata/sql/mdl", true)];
    let row = |(name, is_timed): (&str, bool)| {
        vec![("NAME", string(name)), ("ENABLED", yes_no(true)), ("TIMED", yes_no(is_timed))]
    };
    instruments.map(row).into()
}

/// Returns the rows of `setup_consumers`. The consumers are always enabled.
pub fn consumers() -> Vec<NamedRow> {
    let consumers = [
        "events_statements_current",
        "events_transactions_current",
        "global_instrumentation",
        "thread_instrumentation",
        "statements_digest",
    ];
    consumers.map(|name| vec![("NAME", string(name)), ("ENABLED", yes_no(true))]).into()
}
