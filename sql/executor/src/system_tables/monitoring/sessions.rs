//! System tables for connections, with their attributes and variables.

use rutile_types::Datum;

use super::{NamedRow, THREAD_INSTRUMENT, host_of};
use crate::context::{ProcessInfo, StatementContext, ThreadInfo};
use crate::system_tables::cluster::{self, ListSessionVariables, ListSessions, ListThreads};
use crate::system_tables::{opt_string, string, uint, yes_no};

/// Returns all connections ordered by id, regardless of the account's privileges.
async fn all_threads(ctx: &StatementContext) -> Vec<ThreadInfo> {
    let mut threads = cluster::list_all(ListThreads, ctx).await;
    threads.sort_by_key(|thread| thread.process.id);
    threads
}

/// Returns the rows of `threads`.
pub async fn threads(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |ThreadInfo { process, tls, memory_bytes, resource_group, .. }| {
        vec![
            ("THREAD_ID", uint(process.id)),
            ("NAME", string(THREAD_INSTRUMENT)),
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
            ("HISTORY", yes_no(true)),
            ("CONNECTION_TYPE", string(if tls.is_some() { "SSL/TLS" } else { "TCP/IP" })),
            ("RESOURCE_GROUP", opt_string(resource_group)),
            ("EXECUTION_ENGINE", string("PRIMARY")),
            ("CONTROLLED_MEMORY", uint(memory_bytes)),
            ("TOTAL_MEMORY", uint(memory_bytes)),
            ("TELEMETRY_ACTIVE", yes_no(false)),
        ]
    };
    all_threads(ctx).await.into_iter().map(row).collect()
}

/// Returns the rows of `session_connect_attrs`. With `only_own`, returns those of
/// `session_account_connect_attrs`, which has only the connections of the same user from the same host.
pub async fn attributes(only_own: bool, ctx: &StatementContext) -> Vec<NamedRow> {
    let threads = all_threads(ctx).await;
    let access = ctx.environment.security_context();
    let mut rows = Vec::new();
    for ThreadInfo { process, attributes, .. } in threads {
        if only_own && (process.user != access.account.user || host_of(&process.host) != access.client) {
            continue;
        }
        for ((name, value), position) in attributes.into_iter().zip(0..) {
            rows.push(vec![
                ("PROCESSLIST_ID", uint(process.id)),
                ("ATTR_NAME", string(name)),
                ("ATTR_VALUE", opt_string(Some(value).filter(|value| !value.is_empty()))),
                ("ORDINAL_POSITION", Datum::Int(position)),
            ]);
        }
    }
    rows
}

/// Returns the rows of `socket_instances`: the clients' connections.
pub async fn sockets(ctx: &StatementContext) -> Vec<NamedRow> {
    let row = |ThreadInfo { process, .. }| {
        let (host, port) = process.host.rsplit_once(':')?;
        Some(vec![
            ("EVENT_NAME", string("wait/io/socket/sql/client_connection")),
            ("OBJECT_INSTANCE_BEGIN", uint(process.id)),
            ("THREAD_ID", uint(process.id)),
            ("IP", string(if host == "localhost" { "127.0.0.1" } else { host })),
            ("PORT", Datum::Int(port.parse().ok()?)),
            ("STATE", string(if process.command == "Sleep" { "IDLE" } else { "ACTIVE" })),
        ])
    };
    all_threads(ctx).await.into_iter().filter_map(row).collect()
}

/// Returns the rows of `status_by_thread` that describe the encryption of each connection.
pub async fn tls_status(ctx: &StatementContext) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    for ThreadInfo { process, tls, .. } in all_threads(ctx).await {
        let (version, cipher) = tls.unwrap_or_default();
        for (name, value) in [("Ssl_cipher", cipher), ("Ssl_version", version)] {
            rows.push(variable_row(process.id, name.to_owned(), string(value)));
        }
    }
    rows
}

fn variable_row(thread: u64, name: String, value: Datum) -> NamedRow {
    vec![("THREAD_ID", uint(thread)), ("VARIABLE_NAME", string(name)), ("VARIABLE_VALUE", value)]
}

/// Returns the rows of `variables_by_thread`.
pub async fn variables(ctx: &StatementContext) -> Vec<NamedRow> {
    let variables = cluster::list_all(ListSessionVariables, ctx).await;
    variables.into_iter().map(|(thread, (name, value))| variable_row(thread, name, string(value))).collect()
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

/// Returns the rows of `user_variables_by_thread`.
pub async fn user_variables(ctx: &StatementContext) -> Vec<NamedRow> {
    let mut rows = Vec::new();
    let request = ListSessions { with_user_variables: true, ..ListSessions::default() };
    for session in cluster::sessions(request, ctx).await {
        for (name, value) in session.user_variables {
            rows.push(variable_row(session.process.id, name, value.map_or(Datum::Null, Datum::Bytes)));
        }
    }
    rows
}
