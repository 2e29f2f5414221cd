//! The requests with which system tables gather the in-memory state of all SQL servers.
//!
//! A statement asks its own server through the same handlers as the others, by a direct call. It relies on
//! the cached server registry, so it sees its own server even without a quorum. A server that does not answer
//! causes one warning, and is not asked again by that statement.

use std::collections::HashSet;
use std::time::Duration;

use rutile_auth::Privileges;
use rutile_base::stage::{IoTarget, TableIo};
use rutile_catalog::Catalog;
use rutile_cluster::metadata_lock::ListedLock;
use rutile_cluster::peers::{PeerError, PeerRequest, Peers};
use rutile_error::Error;
use rutile_monitor::activity::{Activity, Actor};
use rutile_monitor::events::{PreparedUse, StatementEvent, TransactionEvent};
use rutile_monitor::lock_waits::PastWait;
use rutile_monitor::origins::Origin;
use rutile_monitor::slow_log::SlowLogEntry;
use rutile_monitor::statements::SummaryReport;

use crate::context::{ProcessInfo, SessionInfo, StatementContext, ThreadInfo};
use futures::future::join_all;
use serde::{Deserialize, Serialize};

/// Time for which a statement waits for the other servers.
pub const TIMEOUT: Duration = Duration::from_secs(2);
/// Time for which the sessions of a lock wait are waited for. The victim of a deadlock keeps its locks meanwhile.
const LOCK_PARTIES_TIMEOUT: Duration = Duration::from_millis(250);

/// Lists the connections.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListProcesses {
    /// Limits the list to the connections of this user name.
    pub user: Option<String>,
}

impl PeerRequest for ListProcesses {
    const METHOD: &'static str = "list_processes";
    type Response = Vec<ProcessInfo>;
}

/// Lists the sessions with their transactions.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct ListSessions {
    /// Limits the list to the sessions of these transactions.
    pub transactions: Option<Vec<u64>>,
    pub with_locks: bool,
    pub with_user_variables: bool,
}

impl PeerRequest for ListSessions {
    const METHOD: &'static str = "list_sessions";
    type Response = Vec<SessionInfo>;
}

/// Lists the metadata locks that the server's sessions hold or wait for.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListMetadataLocks;

impl PeerRequest for ListMetadataLocks {
    const METHOD: &'static str = "list_metadata_locks";
    type Response = Vec<ListedLock>;
}

/// Asks for the last deadlock whose victim ran on the server.
#[derive(Clone, Serialize, Deserialize)]
pub struct LastDeadlock;

/// A deadlock, as SHOW ENGINE INNODB STATUS describes it.
#[derive(Clone, Serialize, Deserialize)]
pub struct DeadlockReport {
    /// Time of the deadlock in Unix milliseconds.
    pub at_ms: u64,
    pub text: String,
}

impl PeerRequest for LastDeadlock {
    const METHOD: &'static str = "last_deadlock";
    type Response = Option<DeadlockReport>;
}

/// Lists the connections with their attributes.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListThreads;

impl PeerRequest for ListThreads {
    const METHOD: &'static str = "list_threads";
    type Response = Vec<ThreadInfo>;
}

/// Lists the activity of each session, or that of each account including its past sessions.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListActivity {
    pub by_thread: bool,
}

impl PeerRequest for ListActivity {
    const METHOD: &'static str = "list_activity";
    type Response = Vec<(Actor, Activity)>;
}

/// Lists the current statement of each connection, or its last finished ones.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListStatementEvents {
    pub history: bool,
}

impl PeerRequest for ListStatementEvents {
    const METHOD: &'static str = "list_statement_events";
    type Response = Vec<(u64, StatementEvent)>;
}

/// Lists the current transaction of each connection, or its last finished ones.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListTransactionEvents {
    pub history: bool,
}

impl PeerRequest for ListTransactionEvents {
    const METHOD: &'static str = "list_transaction_events";
    /// The connection, the start timestamp of an active transaction that has one, and the event.
    type Response = Vec<(u64, (Option<u64>, TransactionEvent))>;
}

/// Lists the accounts and statements of those committed transactions that the server remembers.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListOrigins {
    /// The start timestamps of the transactions.
    pub transactions: HashSet<u64>,
}

impl PeerRequest for ListOrigins {
    const METHOD: &'static str = "list_origins";
    type Response = Vec<Origin>;
}

/// Lists the prepared statements of each connection.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListPrepared;

impl PeerRequest for ListPrepared {
    const METHOD: &'static str = "list_prepared";
    type Response = Vec<(u64, PreparedUse)>;
}

/// Lists the names and values of the session variables of each connection.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListSessionVariables;

impl PeerRequest for ListSessionVariables {
    const METHOD: &'static str = "list_session_variables";
    type Response = Vec<(u64, (String, String))>;
}

/// Asks for the numbers of connections and of statement summaries.
#[derive(Clone, Serialize, Deserialize)]
pub struct CountInstruments;

impl PeerRequest for CountInstruments {
    const METHOD: &'static str = "count_instruments";
    type Response = (usize, usize);
}

/// Lists the operation counts of the tables and indexes that the server has used.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListTableIo;

/// The operation counts of one table or index.
#[derive(Serialize, Deserialize)]
pub struct IoCount {
    pub target: IoTarget,
    pub io: TableIo,
}

impl PeerRequest for ListTableIo {
    const METHOD: &'static str = "list_table_io";
    type Response = Vec<IoCount>;
}

/// Lists the statement summaries.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListStatements;

impl PeerRequest for ListStatements {
    const METHOD: &'static str = "list_statements";
    type Response = Vec<SummaryReport>;
}

/// Lists the statement summaries with their plans and slowest executions.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListStatementDetails;

impl PeerRequest for ListStatementDetails {
    const METHOD: &'static str = "list_statement_details";
    type Response = Vec<SummaryReport>;
}

/// Lists the latest long lock waits and deadlocks.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListLockWaits;

impl PeerRequest for ListLockWaits {
    const METHOD: &'static str = "list_lock_waits";
    type Response = Vec<PastWait>;
}

/// Lists the rows of `mysql.slow_log`.
#[derive(Clone, Serialize, Deserialize)]
pub struct ListSlowQueries;

impl PeerRequest for ListSlowQueries {
    const METHOD: &'static str = "list_slow_queries";
    type Response = Vec<SlowLogEntry>;
}

/// Truncates a table that accumulates rows.
#[derive(Clone, Serialize, Deserialize)]
pub enum Truncate {
    Statements,
    SlowQueries,
}

impl PeerRequest for Truncate {
    const METHOD: &'static str = "truncate";
    type Response = ();
}

/// Sends a statement's request to a server.
///
/// # Errors
///
/// Fails as [`Peers::call`] does. Without a current catalog, the
/// account's privileges may have been revoked, so a request to another server fails too.
pub async fn call<R: PeerRequest>(
    catalog: &Catalog,
    server: u64,
    request: R,
    timeout: Duration,
) -> Result<R::Response, PeerError> {
    if server != catalog.membership().server_id() && !catalog.is_current() {
        return Err(PeerError::Failed("this server has lost contact with the cluster".to_owned()));
    }
    catalog.peers().call(server, request, timeout).await
}

/// Sends a request to all servers, or only to this server under `rutile_local_monitoring`, and returns the
/// answers.
pub async fn ask_all<R: PeerRequest + Clone>(request: R, ctx: &StatementContext) -> Vec<R::Response> {
    let Some(catalog) = &ctx.catalog else { return Vec::new() };
    let peers = catalog.peers();
    let is_local = ctx.environment.variable(None, "rutile_local_monitoring");
    let mut servers = vec![peers.id()];
    if !is_local.is_ok_and(|(value, _)| value.as_i64() == Some(1)) {
        servers.extend(peers.others().into_iter().filter(|server| !ctx.effects.is_unreachable(*server)));
    }
    let mut addresses = Vec::new();
    let mut calls = Vec::new();
    let mut answers = Vec::new();
    for server in servers {
        addresses.push((server, peers.address_of(server).unwrap_or_default()));
        calls.push(call(catalog, server, request.clone(), TIMEOUT));
    }
    let results = join_all(calls).await;
    for ((server, address), result) in addresses.into_iter().zip(results) {
        match result {
            Ok(answer) => answers.push(answer),
            // A server that is not registered or not serving has no sessions.
            Err(PeerError::NotRegistered | PeerError::NotServing) => {}
            Err(error) if ctx.effects.mark_unreachable(server) => {
                ctx.eval.warn(&Error::ServerUnreachable { address, reason: error.to_string() });
            }
            Err(_) => {}
        }
    }
    answers
}

/// Returns the concatenated answers of [`ask_all`].
pub async fn list_all<R, T>(request: R, ctx: &StatementContext) -> Vec<T>
where
    R: PeerRequest<Response = Vec<T>> + Clone,
{
    ask_all(request, ctx).await.into_iter().flatten().collect()
}

/// Returns the process list, ordered by id. Without the PROCESS privilege, it has only the user's own
/// connections.
pub async fn processes(ctx: &StatementContext) -> Vec<ProcessInfo> {
    let access = ctx.environment.security_context();
    let user = (!access.has_global(Privileges::PROCESS)).then(|| access.account.user.clone());
    let mut processes = list_all(ListProcesses { user }, ctx).await;
    processes.sort_by_key(|process| process.id);
    processes
}

/// Returns the sessions of some transactions. It asks the other servers only if this server does not have all
/// of the sessions.
pub async fn sessions_of(transactions: Vec<u64>, peers: &Peers) -> Vec<SessionInfo> {
    let count = transactions.len();
    let request = ListSessions { transactions: Some(transactions), ..ListSessions::default() };
    let mut sessions =
        peers.call(peers.id(), request.clone(), LOCK_PARTIES_TIMEOUT).await.unwrap_or_default();
    if sessions.len() < count {
        let answers = peers.call_others(request, LOCK_PARTIES_TIMEOUT).await;
        sessions.extend(answers.into_iter().flat_map(|(_, answer)| answer.unwrap_or_default()));
    }
    sessions
}

/// Returns the sessions ordered by id, regardless of the account's privileges.
pub(super) async fn sessions(request: ListSessions, ctx: &StatementContext) -> Vec<SessionInfo> {
    let mut sessions = list_all(request, ctx).await;
    sessions.sort_by_key(|session| session.process.id);
    sessions
}
