//! Sessions page: running statements, open transactions and lock waits, with buttons to kill them, and past
//! lock waits.

use std::collections::BTreeMap;

use axum::Form;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};
use rutile_auth::GlobalPrivilege as Global;
use rutile_engine::instance::kill::KillRequest;
use rutile_engine::instance::resource_groups::GroupUsage;
use rutile_engine::session::console::ConsoleQuery;
use rutile_error::{Error, Result};
use rutile_history::keys;
use rutile_monitor::audit::Event;
use serde::Deserialize;

use super::{PageRequest, duration, moment, or_error, table};
use crate::servers::{ActiveSession, ServerStatus, Servers};
use crate::timeout::with_timeout;

const KILL_PRIVILEGES: &[Global] = &[Global::SUPER, Global::CONNECTION_ADMIN];
const ROWS_MAX: usize = 100;
/// Maximum length of the statements in a past wait.
const TEXT_BYTES_MAX: usize = 1500;

/// Renders the sessions page.
///
/// # Errors
///
/// Currently never fails: stores and servers that do not respond are skipped.
pub async fn page(request: &PageRequest) -> Result<Html> {
    let instance = &request.console.instance;
    let can_kill = request.user.access.has_any_global(KILL_PRIVILEGES);
    let (servers, waits, past_waits) = tokio::join!(
        Servers::ask(instance),
        with_timeout(instance.client.lock_waits()),
        request.run(ConsoleQuery::LockWaits)
    );
    let waits = waits.unwrap_or_default();
    let schema = instance.catalog.snapshot();
    let mut sessions: Vec<(&ServerStatus, &ActiveSession)> = servers
        .reachable
        .iter()
        .flat_map(|server| server.sessions.iter().map(move |session| (server, session)))
        .collect();
    sessions.sort_by_key(|(_, session)| std::cmp::Reverse(session.seconds));
    let mut key_values = BTreeMap::new();
    for wait in waits.iter().take(ROWS_MAX) {
        key_values.insert(wait.txn, request.key_values(&wait.key, &schema).await.unwrap_or_default());
    }
    let rows = html! {
        @for (server, session) in sessions.iter().take(ROWS_MAX) {
            tr id=(session.id) {
                td { b { (session.id) } " at " (server.address) br; span.quiet { (session.user_host) @if let Some(group) = &session.group { " in " (group) } } }
                td { (session.seconds) }
                td {
                    @if let Some(statement) = &session.statement { code { (statement) } br; span.quiet { (session.state) } }
                    @else { span.quiet { "idle in transaction" } }
                }
                td {
                    @if let Some(wait) = waits.iter().find(|wait| Some(wait.txn) == session.transaction) {
                        "waits for "
                        @match sessions.iter().find(|(_, other)| other.transaction == Some(wait.wait_for_txn)) {
                            Some((owner, other)) => a href={ "#" (other.id) } { (other.id) " at " (owner.address) },
                            None => { "transaction " (wait.wait_for_txn) },
                        }
                        br;
                        span.quiet { (keys::name(keys::split(&wait.key).0, &schema)) " " (key_values.get(&wait.txn).map_or("", String::as_str)) }
                    }
                    @let blocked = waits.iter().filter(|wait| Some(wait.wait_for_txn) == session.transaction).count();
                    @if blocked > 0 { span.chip.problem { "blocks " (blocked) } }
                }
                td { @if can_kill { (buttons(session)) } }
            }
        }
    };
    Ok(html! {
        p.quiet { "Running statements and open transactions." }
        @for address in &servers.unreachable { p { span.chip.problem { "The SQL server at " (address) " is unreachable" } } }
        (table("Sessions", &["Connection", "Seconds", "Statement", "Locks", "Actions"], &rows, "No active sessions."))
        h2 { "Past lock waits and deadlocks" }
        (or_error(past_waits, past_lock_waits))
        h2 { "Resource groups" }
        (resource_groups(&servers.reachable))
    })
}

fn past_lock_waits(waits: &[Vec<String>]) -> Html {
    let party = |connection: &str, text: &str| {
        html! {
            @if connection.is_empty() { span.quiet { "unknown" } } @else {
                code.lines { (text[..text.floor_char_boundary(TEXT_BYTES_MAX)]) } br; span.quiet { "connection " (connection) }
            }
        }
    };
    let rows = html! {
        @for row in waits {
            @if let [start, wait_us, outcome, database, table, key, waiter, waiting, holder, holding] = &row[..] {
                tr {
                    td.unbroken { (moment(start)) br; span.chip.problem[outcome != "GRANTED"] { (outcome.to_lowercase()) } }
                    td.unbroken { (duration(wait_us)) }
                    td { @if !table.is_empty() { (database) "." (table) } br; span.quiet { (key) } }
                    td { (party(waiter, waiting)) }
                    td { (party(holder, holding)) }
                }
            }
        }
    };
    let titles = ["Time (UTC)", "Wait", "Row", "Waiting statement", "Statements of the holder"];
    table("Past lock waits", &titles, &rows, "No deadlock, and no wait of half a second or more.")
}

/// Renders the usage of the resource groups, summed over the servers.
fn resource_groups(servers: &[ServerStatus]) -> Html {
    let mut groups: BTreeMap<&str, GroupUsage> = BTreeMap::new();
    for usage in servers.iter().flat_map(|server| &server.groups) {
        let sum = groups.entry(usage.name.as_str()).or_default();
        sum.weight = usage.weight;
        sum.sessions += usage.sessions;
        sum.cpu_ms += usage.cpu_ms;
        sum.cpu_wait_ms += usage.cpu_wait_ms;
        sum.runaways += usage.runaways;
        if let Some(bytes) = usage.memory_bytes {
            *sum.memory_bytes.get_or_insert(0) += bytes;
        }
    }
    let total_ms = groups.values().map(|group| group.cpu_ms).sum::<u64>().max(1);
    let rows = html! {
        @for (name, group) in &groups {
            tr {
                td { (name) }
                td { (group.weight) }
                td { (group.sessions) }
                td { (group.cpu_ms * 100 / total_ms) " %" }
                td { (group.cpu_wait_ms / 1000) " s" }
                td { @if let Some(bytes) = group.memory_bytes { (crate::units::bytes(bytes as f64)) } @else { "no limit" } }
                td { (group.runaways) }
            }
        }
    };
    let titles =
        ["Group", "Weight", "Sessions", "Share of CPU since start", "Wait for CPU", "Memory", "Runaways"];
    table("Resource groups", &titles, &rows, "No resource groups.")
}

fn buttons(session: &ActiveSession) -> Html {
    html! {
        form method="post" action="/sessions" {
            input type="hidden" name="connection" value=(session.id);
            @if session.statement.is_some() { button name="whole" value="false" { "Kill query" } " " }
            button name="whole" value="true" { "Kill connection" }
        }
    }
}

/// The form of the kill buttons.
#[derive(Deserialize)]
pub struct KillForm {
    connection: u64,
    /// Kills the connection if true, and only its running statement otherwise.
    whole: bool,
}

/// Handles a kill request and writes it to the audit log.
pub async fn kill(request: PageRequest, Form(kill): Form<KillForm>) -> Response {
    let instance = &request.console.instance;
    let user = &request.user;
    let result = async {
        user.access.check_global(KILL_PRIVILEGES)?;
        instance.kill(KillRequest::new(kill.connection, !kill.whole, &user.access, None)).await
    }
    .await;
    let error = result.as_ref().map_or_else(Error::code, |()| 0);
    let statement = format!("KILL {}", kill.connection);
    let written = instance.add_audit_event(&Event {
        event: "console",
        user: &user.user,
        host: &user.host,
        error,
        statement: Some(&statement),
        is_change: true,
    });
    written.await;
    match result {
        Ok(()) | Err(Error::NoSuchThread { .. }) => Redirect::to("/sessions").into_response(),
        Err(error @ Error::ServerUnreachable { .. }) => {
            (StatusCode::BAD_GATEWAY, error.to_string()).into_response()
        }
        Err(error) => (StatusCode::FORBIDDEN, error.to_string()).into_response(),
    }
}
