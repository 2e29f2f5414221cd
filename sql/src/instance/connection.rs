//! The state of a connection that other connections can see and change: SHOW PROCESSLIST and KILL.

use std::sync::Arc;
use std::sync::Weak;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_client::Transaction;
use rutile_expr::Stage;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use rutile_monitor::secrets;
use rutile_planner::context::Process;
use rutile_planner::context::StatementTxn;
use rutile_planner::plan::Plan;

/// A connection's entry in the registry, through which other sessions inspect or kill it.
pub struct Connection {
    /// Value of `CONNECTION_ID()`.
    pub id: u64,
    /// `host:port` of the client.
    pub host: String,
    /// Cancelled to close the connection.
    pub ended: CancellationToken,
    /// Kill flag that expression evaluation polls.
    pub killed: Arc<AtomicBool>,
    /// Execution stage of the running statement, shown in the process list.
    pub stage: Arc<Stage>,
    /// The client disconnected or the server is shutting down.
    pub(crate) lost: AtomicBool,
    pub(crate) now: Mutex<Now>,
}

pub(crate) struct Now {
    pub(crate) user: String,
    pub(crate) database: Option<String>,
    pub(crate) command: &'static str,
    pub(crate) since: Instant,
    pub(crate) statement: Option<Bytes>,
    /// Plan of the running statement, once it has one.
    pub(crate) plan: Option<Arc<Plan>>,
    pub(crate) cancel: CancellationToken,
    pub(crate) transaction: Weak<OnceCell<Transaction>>,
}

impl Connection {
    /// Marks the start of a statement. Returns the token that KILL QUERY cancels.
    pub fn begin(&self, command: &'static str, statement: Option<Bytes>) -> CancellationToken {
        let mut now = self.now.lock();
        now.command = command;
        now.since = Instant::now();
        now.statement = statement;
        if now.cancel.is_cancelled() {
            now.cancel = self.ended.child_token();
            self.killed.store(self.ended.is_cancelled(), Ordering::Relaxed);
        }
        now.cancel.clone()
    }

    /// Records the plan and transaction of the running statement.
    pub fn set_plan(&self, plan: Arc<Plan>, txn: &StatementTxn) {
        let mut now = self.now.lock();
        (now.plan, now.transaction) = (Some(plan), txn.watched());
    }

    /// The plan of the running statement, if it has one.
    pub fn plan(&self) -> Option<Arc<Plan>> {
        self.now.lock().plan.clone()
    }

    /// Returns the SQL text of the running statement.
    pub fn statement(&self) -> Option<String> {
        let now = self.now.lock();
        now.statement.as_ref().map(|text| String::from_utf8_lossy(text).into_owned())
    }

    /// Marks the end of a statement. Returns its duration and its plan.
    pub fn end(&self, at: Instant) -> (Duration, Option<Arc<Plan>>) {
        let mut now = self.now.lock();
        now.command = "Sleep";
        let begun = std::mem::replace(&mut now.since, at);
        now.statement = None;
        (at.saturating_duration_since(begun), now.plan.take())
    }

    /// Records the user name after login.
    pub fn set_user(&self, user: &str) {
        self.now.lock().user = user.to_owned();
    }

    /// Records the current database.
    pub fn set_database(&self, database: Option<&str>) {
        self.now.lock().database = database.map(str::to_owned);
    }

    /// Returns the account's user name.
    pub fn user(&self) -> String {
        self.now.lock().user.clone()
    }

    /// Stops the running statement.
    pub fn kill_query(&self) {
        let now = self.now.lock();
        if now.command != "Sleep" {
            self.killed.store(true, Ordering::Relaxed);
            now.cancel.cancel();
        }
    }

    /// Marks the client as disconnected and stops the running statement.
    pub fn lose_client(&self) {
        self.lost.store(true, Ordering::Relaxed);
        self.kill_query();
    }

    /// Returns whether the statement was stopped because the client disconnected or the server is shutting
    /// down.
    pub fn is_lost(&self) -> bool {
        self.lost.load(Ordering::Relaxed)
    }

    /// Stops the running statement and ends the connection.
    pub fn kill(&self) {
        self.killed.store(true, Ordering::Relaxed);
        self.ended.cancel();
    }

    /// Returns whether a statement is running.
    pub fn is_busy(&self) -> bool {
        self.now.lock().command != "Sleep"
    }

    pub(crate) fn process(&self) -> Process {
        let now = self.now.lock();
        let busy = now.command != "Sleep";
        Process {
            id: self.id,
            user: now.user.clone(),
            host: self.host.clone(),
            database: now.database.clone(),
            command: now.command,
            seconds: now.since.elapsed().as_secs(),
            state: match self.stage.text() {
                _ if !busy => "".into(),
                stage if stage.is_empty() => "executing".into(),
                stage => stage,
            },
            info: now
                .statement
                .as_ref()
                .map(|text| String::from_utf8_lossy(&secrets::masked(text)).into_owned()),
            transaction: now.transaction.upgrade().and_then(|cell| Some(cell.get()?.start_ts_now()?.0)),
        }
    }
}
