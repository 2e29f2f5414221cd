//! The state of a connection that other connections can see and change: SHOW PROCESSLIST, KILL and
//! `performance_schema`.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_base::stage::ExecutionStage;
use rutile_base::{MemoryBudget, MemoryTracker, cpu};
use rutile_catalog::meta::replica::ReplicaAccess;
use rutile_catalog::service::leased_locks::LeasedLocks;
use rutile_client::txn::GrantedLock;
use rutile_client::{Transaction, TxnPhase, TxnProgress};
use rutile_cluster::metadata_lock::LockOwner;
use rutile_executor::context::{ProcessInfo, RowLockInfo, TransactionInfo};
use rutile_executor::context::{SessionInfo, StatementContext, StatementTxn, TransactionProperties};
use rutile_executor::system_tables::cluster::ListSessions;
use rutile_expr::context::UserVars;
use rutile_monitor::events::SessionStatus;
use rutile_net::logins::{PendingLogin, source_of};
use rutile_parser::ast::RunawayAction;
use rutile_parser::text::secrets::redact_start;
use rutile_parser::{Digest, ParseOptions};
use rutile_planner::plan::Plan;
use rutile_types::format;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use super::memory_backstop::StatementMemory;
use super::proxied::ProxyLink;
use super::resource_groups::Membership;

/// The user name of a connection that has not logged in.
pub(super) const UNAUTHENTICATED: &str = "unauthenticated user";
/// Maximum number of locks that are listed for one transaction.
const LOCKS_MAX: usize = 10_000;
/// Maximum length of a statement in the process list.
const INFO_BYTES_MAX: usize = 1 << 20;
/// Number of changed rows from which the process list shows a statement's progress.
const PROGRESS_ROWS_MIN: u64 = 10_000;

/// The state of a session that other connections can read.
pub(crate) trait InspectedSession: Send + Sync {
    /// Returns the names and values of the variables that have a session scope.
    fn session_variables(&self) -> Vec<(String, String)>;
    /// Returns the TLS version and cipher.
    fn tls(&self) -> Option<(String, String)>;
    /// Returns the memory that the session holds between statements.
    fn memory_bytes(&self) -> usize;
}

/// A connection's entry in the registry, through which other sessions inspect or kill it.
pub struct ConnectionHandle {
    /// Value of `CONNECTION_ID()`.
    pub id: u64,
    /// `host:port` of the other end of the connection, which may be a proxy.
    pub(super) peer: String,
    /// `host:port` of the client, once the login has determined it.
    pub(super) client: OnceLock<String>,
    /// Cancelled to close the connection.
    pub ended: CancellationToken,
    /// Kill flag that expression evaluation polls.
    pub killed: Arc<AtomicBool>,
    /// Execution stage of the running statement, shown in the process list.
    pub stage: Arc<ExecutionStage>,
    /// The scheduling state of the running statement. One that is stopped becomes urgent, so that it ends at
    /// once.
    pub cpu: Arc<cpu::Task>,
    /// The session's status counters and events. Other connections lock them only to read them.
    pub status: Arc<Mutex<SessionStatus>>,
    /// Name and level of the protocol compression algorithm, if the connection uses one.
    pub compression: OnceLock<(&'static str, u8)>,
    /// The session had the SYSTEM_USER privilege at login or at its last SET ROLE. Only accounts that have it
    /// too may kill the connection.
    pub(crate) is_system_session: AtomicBool,
    /// The session had the CONNECTION_ADMIN or SUPER privilege at login or at its last SET ROLE.
    pub(crate) is_admin_session: AtomicBool,
    /// The client has answered the server's greeting.
    pub has_answered: AtomicBool,
    /// A client has logged in on the connection.
    pub(crate) is_client: AtomicBool,
    /// The client disconnected or the server is shutting down.
    pub(crate) disconnected: AtomicBool,
    /// The session had the transaction of a dump when its last command ended.
    pub(crate) is_dump: AtomicBool,
    /// The timestamp of the transaction that was open when the last statement ended, or 0.
    pub(crate) snapshot_ts: AtomicU64,
    pub(crate) activity: Mutex<ConnectionActivity>,
    /// The named locks and table locks of the session.
    pub leased_locks: Arc<LeasedLocks>,
    /// The replica that uses the connection, if any.
    pub replica: Mutex<super::replicas::ReplicaState>,
    /// The connection to the proxy, if one relays the session.
    pub proxy: OnceLock<Arc<dyn ProxyLink>>,
    /// The resource group. It may be locked while `activity` is, but not the other way around.
    pub(crate) group: Mutex<Membership>,
    /// The schema version for which `group` is valid. It is written under that lock, and read without it.
    pub(super) group_version: AtomicI64,
}

pub(crate) struct ConnectionActivity {
    pub(crate) user: String,
    pub(crate) database: Option<String>,
    pub(crate) command: &'static str,
    pub(crate) since: Instant,
    /// The text of the running statement, and the options with which it is parsed.
    pub(crate) statement: Option<(Bytes, ParseOptions)>,
    /// Plan of the running statement, once it has one.
    pub(crate) plan: Option<Arc<Plan>>,
    /// The memory of the running statement, and of the statements of its stored programs.
    pub(super) memory: Vec<Weak<MemoryTracker>>,
    pub(crate) cancel: CancellationToken,
    /// Whether `cancel` was cancelled because the server is short of memory.
    pub(super) is_out_of_memory: bool,
    /// The time for which the statement has waited for admission.
    pub(crate) admission_wait: Duration,
    /// The action taken when the statement exceeded the `QUERY_LIMIT` of its group.
    pub(super) runaway: Option<RunawayAction>,
    pub(crate) transaction: Weak<OnceCell<Transaction>>,
    pub(crate) properties: TransactionProperties,
    pub(crate) user_vars: Weak<UserVars>,
    pub(crate) metadata_locks: Weak<LockOwner>,
    pub(crate) session: Option<Weak<dyn InspectedSession>>,
    /// The connection attributes that the client has sent.
    pub(super) attributes: Vec<(String, String)>,
}

impl ConnectionActivity {
    fn redacted_statement(&self) -> Option<String> {
        let (text, options) = self.statement.as_ref()?;
        Some(String::from_utf8_lossy(&redact_start(text, *options, INFO_BYTES_MAX)).into_owned())
    }

    fn memory_bytes(&self) -> usize {
        self.memory.iter().filter_map(Weak::upgrade).map(|memory| memory.used_bytes()).sum()
    }

    /// Counts a tracker as memory of the running statement, until that ends.
    pub(crate) fn add_memory(&mut self, tracker: &Arc<MemoryTracker>) {
        self.memory.retain(|memory| memory.strong_count() > 0 && memory.as_ptr() != Arc::as_ptr(tracker));
        self.memory.push(Arc::downgrade(tracker));
    }

    /// Records the transaction that the session uses.
    pub(crate) fn set_transaction(&mut self, txn: &StatementTxn, foreign_key_checks: bool) {
        let previous = std::mem::replace(&mut self.transaction, txn.downgrade());
        self.properties = TransactionProperties {
            isolation: txn.isolation(),
            is_read_only: txn.is_read_only(),
            is_explicit: txn.is_explicit(),
            foreign_key_checks,
            rows_modified: if previous.ptr_eq(&self.transaction) { self.properties.rows_modified } else { 0 },
        };
    }
}

impl ConnectionHandle {
    /// Marks the start of a statement. Returns the token that KILL QUERY cancels.
    pub fn begin(
        &self,
        command: &'static str,
        statement: Option<(Bytes, ParseOptions)>,
    ) -> CancellationToken {
        let mut activity = self.activity.lock();
        self.cpu.begin_statement();
        activity.command = command;
        activity.since = Instant::now();
        activity.statement = statement;
        activity.admission_wait = Duration::ZERO;
        activity.runaway = None;
        self.stage.clear_changed();
        if activity.cancel.is_cancelled() {
            activity.cancel = self.ended.child_token();
            activity.is_out_of_memory = false;
            self.killed.store(self.ended.is_cancelled(), Ordering::Relaxed);
        }
        activity.cancel.clone()
    }

    /// Records the plan, transaction and memory of the running statement.
    pub fn set_plan(&self, plan: Arc<Plan>, ctx: &StatementContext) {
        let mut activity = self.activity.lock();
        activity.plan = Some(plan);
        activity.set_transaction(&ctx.txn, ctx.settings.foreign_key_checks);
        activity.add_memory(&ctx.memory);
    }

    pub(super) fn statement_memory(&self) -> StatementMemory {
        let activity = self.activity.lock();
        StatementMemory {
            connection: self.id,
            bytes: activity.memory_bytes(),
            is_cancelled: activity.cancel.is_cancelled(),
        }
    }

    /// Stops the running statement if it holds at least `bytes_min`, and returns whether it does.
    pub(super) fn cancel_for_memory(&self, bytes_min: usize) -> bool {
        let mut activity = self.activity.lock();
        let is_large = activity.command != "Sleep" && activity.memory_bytes() >= bytes_min;
        if is_large {
            activity.is_out_of_memory = true;
            self.killed.store(true, Ordering::Relaxed);
            activity.cancel.cancel();
            self.cpu.set_urgent();
        }
        is_large
    }

    /// Returns whether the last statement was stopped because the server is short of memory.
    pub(crate) fn is_out_of_memory(&self) -> bool {
        self.activity.lock().is_out_of_memory
    }

    /// Returns whether the last statement was stopped by the `QUERY_LIMIT` of its group.
    pub(crate) fn is_killed_as_runaway(&self) -> bool {
        self.activity.lock().runaway == Some(RunawayAction::Kill)
    }

    /// Returns the budget of the session's statements.
    pub(crate) fn memory_budget(&self) -> Arc<MemoryBudget> {
        Arc::clone(&self.group.lock().memory)
    }

    /// The plan of the running statement, if it has one.
    pub fn plan(&self) -> Option<Arc<Plan>> {
        self.activity.lock().plan.clone()
    }

    /// Records that the running statement has committed the changes of `txn`, or prepared them for XA.
    /// `is_open` tells the session's open transaction from that of an autocommit statement.
    pub(crate) fn record_commit(&self, txn: &Transaction, is_open: bool) {
        if let Some(start_ts) = txn.try_start_ts() {
            self.status.lock().events.add_commit(start_ts.0, is_open);
        }
    }

    /// Returns the text of the running statement without its secrets.
    pub fn statement(&self) -> Option<String> {
        self.activity.lock().redacted_statement()
    }

    /// Returns the digest hash and text of the running statement.
    pub(super) fn digest(&self) -> Option<([u8; 32], String)> {
        let (text, options) = self.activity.lock().statement.clone()?;
        let digest = Digest::new(&text[..text.len().min(INFO_BYTES_MAX)], options);
        Some((digest.hash(), digest.text()))
    }

    /// Marks the end of a statement. Returns its duration and its plan.
    pub fn end(&self, now: Instant) -> (Duration, Option<Arc<Plan>>) {
        let mut activity = self.activity.lock();
        self.cpu.end_statement();
        activity.command = "Sleep";
        if activity.cancel.is_cancelled() {
            // Preparing a statement polls the flag too.
            self.killed.store(self.ended.is_cancelled(), Ordering::Relaxed);
        }
        let start = std::mem::replace(&mut activity.since, now);
        activity.statement = None;
        activity.memory.clear();
        (now.saturating_duration_since(start), activity.plan.take())
    }

    /// Returns `host:port` of the client.
    pub fn host(&self) -> &str {
        self.client.get().unwrap_or(&self.peer)
    }

    /// Records `host:port` of the client. Only the first call has an effect.
    pub fn set_host(&self, host: String) {
        let _ = self.client.set(host);
    }

    /// Records the user name after login.
    pub fn set_user(&self, user: &str) {
        self.activity.lock().user = user.to_owned();
    }

    /// Records the current database.
    pub fn set_database(&self, database: Option<&str>) {
        self.activity.lock().database = database.map(str::to_owned);
    }

    /// Returns the account's user name.
    pub fn user(&self) -> String {
        self.activity.lock().user.clone()
    }

    fn host_without_port(&self) -> &str {
        self.host().rsplit_once(':').map_or(self.host(), |(host, _)| host)
    }

    /// Returns the user name and the client's host, once the client has logged in.
    pub(super) fn account(&self) -> Option<(String, &str)> {
        Some((self.user(), self.host_without_port())).filter(|(user, _)| user != UNAUTHENTICATED)
    }

    /// Describes the login, if it is still in progress.
    pub(super) fn pending_login(&self) -> Option<PendingLogin> {
        let activity = self.activity.lock();
        let is_pending = activity.user == UNAUTHENTICATED && activity.command == "Connect";
        (is_pending && !self.ended.is_cancelled()).then(|| PendingLogin {
            connection: self.id,
            start: activity.since,
            source: source_of(self.host_without_port()),
            has_answered: self.has_answered.load(Ordering::Relaxed),
        })
    }

    /// Returns whether SYSTEM_USER protects the connection from being killed by an account.
    pub fn is_protected_from(&self, by_system_user: bool) -> bool {
        !by_system_user && self.is_system_session.load(Ordering::Relaxed)
    }

    /// Returns whether the connection belongs to a client to which `offline_mode` and `init_connect` apply.
    pub fn is_ordinary_client(&self) -> bool {
        self.is_client.load(Ordering::Relaxed) && !self.is_admin_session.load(Ordering::Relaxed)
    }

    /// Returns whether the connection belongs to the replication job.
    pub fn is_applier(&self) -> bool {
        matches!(self.leased_locks.replica_access(), ReplicaAccess::Apply(_))
    }

    /// Stops the running statement.
    pub fn kill_query(&self) {
        let activity = self.activity.lock();
        if activity.command != "Sleep" {
            self.killed.store(true, Ordering::Relaxed);
            activity.cancel.cancel();
            self.cpu.set_urgent();
        }
    }

    /// Marks the client as disconnected and stops the running statement.
    pub fn mark_disconnected(&self) {
        self.disconnected.store(true, Ordering::Relaxed);
        self.kill_query();
    }

    /// Returns whether the statement was stopped because the client disconnected or the server is shutting
    /// down.
    pub fn is_disconnected(&self) -> bool {
        self.disconnected.load(Ordering::Relaxed)
    }

    /// Stops the running statement and ends the connection.
    pub fn kill(&self) {
        self.killed.store(true, Ordering::Relaxed);
        self.ended.cancel();
        self.cpu.set_urgent();
    }

    /// Like [`ConnectionHandle::kill`], if the server is shutting down or has lost the session's proxy. A proxy may
    /// resume the session.
    pub fn abandon(&self) {
        self.disconnected.store(true, Ordering::Relaxed);
        self.kill();
    }

    /// Returns whether a statement is running.
    pub fn is_busy(&self) -> bool {
        self.activity.lock().command != "Sleep"
    }

    /// Returns the session's transaction, from when it has a start timestamp until it ends.
    pub(super) fn transaction(&self) -> Option<Transaction> {
        let transaction = self.activity.lock().transaction.upgrade()?.get().cloned();
        transaction.filter(|txn| txn.try_start_ts().is_some() && !txn.is_ended())
    }

    /// Describes the session, if `request` selects it.
    pub(super) fn session(&self, request: &ListSessions) -> Option<SessionInfo> {
        let transaction = self.transaction().and_then(|txn| Some((txn.try_start_ts()?.0, txn)));
        if let Some(selected) = &request.transactions
            && !selected.contains(&transaction.as_ref()?.0)
        {
            return None;
        }
        let lock = |lock: GrantedLock| RowLockInfo {
            key: lock.key.to_vec(),
            end: lock.end.map(|end| end.to_vec()),
            shared: lock.shared,
        };
        let transaction = transaction.map(|(id, txn)| TransactionInfo {
            id,
            has_writes: !txn.is_read_only(),
            requests_shared_lock: txn.locker().requests_shared_lock(),
            lock_count: txn.locker().lock_count() as u64,
            locks: if request.with_locks {
                txn.locker().granted_locks(LOCKS_MAX).into_iter().map(lock).collect()
            } else {
                Vec::new()
            },
        });
        let (properties, variables) = {
            let activity = self.activity.lock();
            (activity.properties, activity.user_vars.upgrade().filter(|_| request.with_user_variables))
        };
        let variables = variables.iter().flat_map(|variables| variables.list());
        let user_variables = variables
            .map(|(name, value)| (name, (!value.0.is_null()).then(|| format::to_bytes(&value.0, &value.1))))
            .collect();
        let earlier_statements = match request.transactions {
            Some(_) => self.status.lock().events.transaction_statements(),
            None => Vec::new(),
        };
        let digest = if request.transactions.is_some() { self.digest() } else { None };
        Some(SessionInfo {
            process: self.process(),
            transaction,
            properties,
            user_variables,
            earlier_statements,
            digest_text: digest.map(|(_, text)| text),
        })
    }

    pub(crate) fn process(&self) -> ProcessInfo {
        let activity = self.activity.lock();
        let busy = activity.command != "Sleep";
        let cell = activity.transaction.upgrade();
        let txn = cell.as_ref().and_then(|cell| cell.get());
        ProcessInfo {
            id: self.id,
            user: activity.user.clone(),
            host: self.host().to_owned(),
            database: activity.database.clone(),
            command: if self.ended.is_cancelled() { "Killed" } else { activity.command }.into(),
            seconds: activity.since.elapsed().as_secs(),
            state: match self.stage.text() {
                _ if !busy => "".into(),
                stage if stage.is_empty() => {
                    state_text(txn.map(Transaction::progress).unwrap_or_default(), self.stage.rows())
                }
                stage => stage,
            },
            info: activity.redacted_statement(),
            transaction: txn.and_then(|txn| Some(txn.try_start_ts()?.0)),
        }
    }
}

/// Returns the state of a statement that has entered no stage, given its numbers of changed and of examined
/// rows.
fn state_text(progress: TxnProgress, (changed, examined): (u64, u64)) -> Cow<'static, str> {
    let TxnProgress { phase, keys_written, keys_done, .. } = progress;
    match phase {
        TxnPhase::Running if changed < PROGRESS_ROWS_MIN => "executing".into(),
        TxnPhase::Running => format!("updating: {changed} rows changed, {examined} examined").into(),
        TxnPhase::Locking => format!("locking index entries: {keys_done} done").into(),
        TxnPhase::Prewriting => {
            // Keys that are only locked are prewritten too.
            let percent = (keys_done * 100 / keys_written.max(1)).min(99);
            format!("preparing commit: {percent}% of {keys_written} keys").into()
        }
        TxnPhase::Committing => "committing".into(),
        TxnPhase::RollingBack => "rolling back".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_shows_the_progress_of_large_statements() {
        for (phase, keys_done, changed, expected) in [
            (TxnPhase::Running, 0, 25, "executing"),
            (TxnPhase::Running, 0, 10_000, "updating: 10000 rows changed, 20000 examined"),
            (TxnPhase::Locking, 30, 10_000, "locking index entries: 30 done"),
            (TxnPhase::Prewriting, 10, 10_000, "preparing commit: 20% of 50 keys"),
            (TxnPhase::Prewriting, 60, 0, "preparing commit: 99% of 50 keys"),
            (TxnPhase::Committing, 50, 10_000, "committing"),
            (TxnPhase::RollingBack, 0, 10_000, "rolling back"),
        ] {
            let progress = TxnProgress { phase, keys_written: 50, keys_done, spilled_bytes: 0 };
            assert_eq!(state_text(progress, (changed, 20_000)), expected);
        }
    }
}
