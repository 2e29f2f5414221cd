//! Sessions: the state of a connection, and the beginning and end of the client's statements.
//!
//! The connection passes parsed statements to [`Session::execute`] one at a time, which runs them as a stored
//! program would (`crate::commands`). The result is either OK or a result set. Rows are computed as they are
//! sent, so a statement with a result set ends, and commits if it is an autocommit statement, in
//! [`Session::finish_rows`].

mod admission;
pub mod checkpoint;
pub mod console;
mod event;
mod monitoring;
mod named_locks;
pub mod outage;
mod plan_samples;
pub mod point_read;
mod prepare;
mod queueing;
pub mod replication;
mod statement_trace;
pub(crate) mod ttl;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use mysql_common::constants::StatusFlags;
use parking_lot::{Mutex, RwLock};
use rutile_auth::{AccountName, Grants};
use rutile_base::future::boxed;
use rutile_base::{MemoryTracker, Reservation};
use rutile_catalog::short_uuid::TimestampUuids;
use rutile_catalog::temporary::TemporaryTables;
use rutile_error::{Error, Result, Warning};
use rutile_executor::context::StatementContext;
use rutile_expr::context::{UserVars, Warnings};
use rutile_monitor::Execution;
use rutile_monitor::status::Counter;
use rutile_parser::ast::{ObjectName, Statement};
use rutile_schema::model::TableInfo;
use rutile_types::Collation;

use self::named_locks::SessionLocks;
use crate::commands::audit::Audit;
pub use crate::commands::explain_connection::serve_explain_requests;
use crate::commands::outcome::status_flags;
pub use crate::commands::outcome::{OkInfo, QueryResult, StateChange};
use crate::commands::prepared::PreparedStatements;
pub use crate::commands::program::{ProcedureResult, ResultSink};
use crate::commands::program::{ProgramCache, ProgramState, diagnostics};
use crate::commands::tracking::SessionTracker;
use crate::commands::{Caller, SessionObjects, admin, dispatch, is_diagnostic, privileges, set, table_locks};
use crate::instance::account_share::ClientTimeouts;
use crate::instance::account_usage::ConnectionGuard;
use crate::instance::admission_queue::Permit;
use crate::instance::connection::{ConnectionHandle, InspectedSession};
use crate::instance::{Counters, Instance};
use crate::runner::permits::Continuity;
use crate::runner::state::SessionState;
use crate::runner::{Frame, Identity, StatementState, past_access};
pub use crate::runner::{ResultSet, StatementRequest};
use crate::transaction::{OpenTransaction, TransactionState};
use crate::variables::{SessionSettings, SessionVariables};

/// The state of one client connection.
pub struct Session {
    instance: Arc<Instance>,
    connection: Arc<ConnectionHandle>,
    /// The frame in which the client's statements run.
    frame: Frame,
    txn: TransactionState,
    programs: ProgramState,
    objects: SessionObjects,
    named_locks: Arc<SessionLocks>,
    connection_guard: Option<ConnectionGuard>,
    exemption: outage::Exemption,
    tracker: SessionTracker,
    /// The packet that ends a result set can carry session state changes (CLIENT_DEPRECATE_EOF).
    deprecate_eof: bool,
    /// Whether the session runs a statement of the web console.
    is_console: bool,
    running: Option<monitoring::RunningStatement>,
    sampling: statement_trace::Sampling,
    /// The parameters of the running statement, in case it turns out to be one of the slowest.
    params: Vec<rutile_types::Datum>,
    /// The admission of the running statement or the open transaction.
    permit: Option<Permit>,
    /// The catalog version at which the session last compared its `system_time_zone` with the cluster's.
    system_zone_version: i64,
    /// The copy of the session's state that its proxy holds, if the session has a proxy.
    saved: checkpoint::SavedSession,
    /// Whether a proxied session has changed its own password, until its login record has the new one.
    has_changed_password: bool,
}

/// The authenticated user and the connection options from the handshake.
pub struct Login {
    /// User name sent by the client.
    pub user: String,
    /// The account that was matched.
    pub account: AccountName,
    /// Client host, in the form used to match accounts.
    pub host: String,
    /// The password has expired and must be changed before any other statement runs.
    pub password_expired: bool,
    /// Guard that counts the connection, if the account has resource limits.
    pub connection_guard: Option<ConnectionGuard>,
    /// Id of the client's collation.
    pub collation_id: u16,
    /// The client set CLIENT_FOUND_ROWS.
    pub client_found_rows: bool,
    /// The client set CLIENT_DEPRECATE_EOF.
    pub deprecate_eof: bool,
    /// The client set CLIENT_INTERACTIVE.
    pub interactive: bool,
    /// TLS version and cipher.
    pub tls: Option<(String, String)>,
}

impl Login {
    /// Returns the login of a session that the server opens itself.
    fn internal(account: AccountName, host: String) -> Login {
        Login {
            user: account.user.clone(),
            account,
            host,
            password_expired: false,
            connection_guard: None,
            collation_id: Collation::DEFAULT.id(),
            client_found_rows: false,
            deprecate_eof: false,
            interactive: false,
            tls: None,
        }
    }
}

impl Session {
    /// Creates a session for an authenticated user.
    pub fn new(instance: Arc<Instance>, connection: Arc<ConnectionHandle>, login: Login) -> Session {
        let mut variables = SessionVariables::new(instance.globals());
        let collation = Collation::from_id(login.collation_id).unwrap_or(Collation::DEFAULT);
        set::set_names(&mut variables, collation);
        if login.interactive {
            let timeout = variables.get_by_name("interactive_timeout");
            variables.set([("wait_timeout", timeout)]);
        }
        if connection.user() != login.account.user {
            instance.retire_origins(&connection);
        }
        connection.set_user(&login.account.user);
        let share = instance.share_of(&login.account);
        instance.assign_share(&connection, Some(Arc::clone(&share)));
        let memory = Arc::new(MemoryTracker::with_budget(&share.memory, instance.config.query_quota_bytes()));
        let state = Arc::new(SessionState {
            instance: Arc::clone(&instance),
            connection: Arc::clone(&connection),
            memory: Arc::clone(&memory),
            variables: RwLock::new(variables),
            last_insert_id: Arc::new(AtomicU64::new(0)),
            short_uuids: Arc::new(TimestampUuids::new(instance.catalog.client().clone())),
            user: login.user,
            host: login.host,
            password_expired: AtomicBool::new(login.password_expired),
            is_released: AtomicBool::new(false),
            tls: login.tls,
            plan_from_cache: AtomicBool::new(false),
            last_plan_from_cache: AtomicBool::new(false),
            optimizer_trace: Mutex::default(),
            gtid_executed: Default::default(),
            bindings: RwLock::default(),
            bindings_reservation: Mutex::new(memory.reserve()),
            plan_from_binding: AtomicBool::new(false),
            last_plan_from_binding: AtomicBool::new(false),
            previous_warnings: Mutex::new(Vec::new()),
            dropped_warnings: AtomicU64::new(0),
            changes: Mutex::default(),
            continuity: connection.proxy.get().map(|link| Arc::new(Continuity::new(Arc::clone(link)))),
        });
        let identity = Identity::at_login(&state, login.account);
        let named_locks =
            Arc::new(SessionLocks::new(&instance, Arc::clone(&connection), Arc::clone(&memory)));
        let (client, temporary) = TemporaryTables::new(&instance.client, Arc::clone(&share.memory));
        let programs = Arc::new(ProgramCache::default());
        let mut frame = Frame {
            state,
            identity: Arc::clone(&identity),
            cancel: connection.ended.clone(),
            info: Arc::default(),
            database: None,
            user_vars: Arc::new(UserVars::new(&memory)),
            client,
            temporary,
            named_locks: Arc::clone(&named_locks) as _,
            locks: instance.catalog.metadata_locks().new_owner(connection.id),
            client_found_rows: login.client_found_rows,
            warnings: Arc::default(),
            inherited_warnings: 0,
            found_rows: 0,
            row_count: -1,
            writes_hot_row: false,
            statement: StatementState::default(),
            programs: Arc::clone(&programs) as _,
            call_stack: Vec::new(),
            hides_statements: false,
            has_switched_account: false,
            invocation: None,
            assigned_variables: Vec::new(),
            shared_contexts: Default::default(),
        };
        frame.set_identity(identity);
        connection.activity.lock().user_vars = Arc::downgrade(&frame.user_vars);
        connection.activity.lock().metadata_locks = Arc::downgrade(&frame.locks);
        let objects = SessionObjects::new(&connection);
        let inspected = Arc::clone(&frame.state) as Arc<dyn InspectedSession>;
        connection.activity.lock().session = Some(Arc::downgrade(&inspected));
        Session {
            instance,
            connection,
            frame,
            txn: TransactionState::default(),
            programs: ProgramState::new(programs),
            objects,
            named_locks,
            connection_guard: login.connection_guard,
            exemption: outage::Exemption::default(),
            tracker: SessionTracker::default(),
            deprecate_eof: login.deprecate_eof,
            is_console: false,
            running: None,
            sampling: Default::default(),
            params: Vec::new(),
            permit: None,
            system_zone_version: 0,
            saved: Default::default(),
            has_changed_password: false,
        }
    }

    /// Returns the client as the caller of statements.
    fn caller(&mut self) -> Caller<'_> {
        Caller {
            frame: &mut self.frame,
            txn: &mut self.txn,
            programs: &mut self.programs,
            objects: Some(&mut self.objects),
        }
    }

    /// Returns an empty reservation for data that the connection keeps between commands.
    pub fn reserve_memory(&self) -> Reservation {
        self.frame.state.memory.reserve()
    }

    /// Returns the session's prepared statements.
    pub fn prepared(&self) -> &PreparedStatements {
        &self.objects.prepared
    }

    /// Sets the destination of the result sets of procedures.
    pub fn set_result_sink(&mut self, sink: ResultSink) {
        self.programs.sink = sink;
    }

    /// Returns the server status flags sent with every response.
    pub fn status(&self) -> StatusFlags {
        status_flags(&self.frame, &self.txn)
    }

    /// See [`Frame::warning_count`].
    pub fn warning_count(&self) -> u16 {
        self.frame.warning_count()
    }

    /// Handles COM_INIT_DB.
    ///
    /// # Errors
    ///
    /// Fails as USE does.
    pub fn use_database(&mut self, name: &str) -> Result<()> {
        set::use_database(&mut self.frame, name)
    }

    /// Handles COM_PROCESS_KILL.
    ///
    /// # Errors
    ///
    /// Fails as KILL does.
    pub async fn kill_connection(&mut self, id: u64) -> Result<()> {
        self.frame.state.permit_effects().await?;
        let result = admin::kill_connection(&self.frame, id, false).await;
        let text = format!("KILL {id}");
        let options = self.settings().parse;
        Audit::of_kill(&self.frame)
            .record(&self.frame, text.as_bytes(), options, result.as_ref().err())
            .await;
        result
    }

    /// Returns the settings derived from the session variables.
    pub fn settings(&self) -> Arc<SessionSettings> {
        self.frame.settings()
    }

    /// Returns the server instance that owns the session.
    pub fn instance(&self) -> &Arc<Instance> {
        &self.instance
    }

    /// Returns the session's entry in the connection registry.
    pub fn connection(&self) -> &Arc<ConnectionHandle> {
        &self.connection
    }

    /// Returns whether the connection must be closed after the current response.
    pub fn is_released(&self) -> bool {
        self.frame.state.is_released.load(Ordering::Relaxed) || self.txn.is_undetermined
    }

    /// Returns whether closing the connection would roll back a transaction, or release a table lock or a
    /// named lock.
    pub fn holds_resources(&self) -> bool {
        self.txn.open.as_ref().is_some_and(OpenTransaction::is_visible)
            || self.txn.xa.is_some()
            || self.connection.leased_locks.generation().is_some()
    }

    /// Begins the wait for the next command, and returns the timeouts for it. That for an idle transaction
    /// applies if the transaction holds back garbage collection and is not a dump.
    pub fn begin_idle(&self) -> ClientTimeouts {
        let settings = self.settings();
        let idle_s = settings.idle_transaction_timeout_s;
        let mut timeouts = ClientTimeouts {
            wait: Duration::from_secs(settings.wait_timeout_s),
            idle_transaction: (idle_s > 0).then(|| Duration::from_secs(idle_s)),
            read: Duration::from_secs(settings.read_timeout_s),
            write: Duration::from_secs(settings.write_timeout_s),
        };
        let mut is_dump = self.txn.is_dump();
        if let Some(share) = self.connection.share() {
            share.limit_timeouts(&mut timeouts);
            if is_dump && share.is_limited() {
                // An account without privileges has nothing to dump.
                is_dump = self.frame.identity.security_context().grants != Grants::default();
            }
        }
        self.connection.is_dump.store(is_dump, Ordering::Relaxed);
        if !self.publish_snapshot() || is_dump {
            timeouts.idle_transaction = None;
        }
        timeouts
    }

    /// Records the timestamp of the open transaction for the check of `GC_HOLD_TIMEOUT`. Returns whether
    /// there is one.
    fn publish_snapshot(&self) -> bool {
        let ts = self.txn.open.as_ref().and_then(OpenTransaction::held_timestamp);
        self.connection.snapshot_ts.store(ts.map_or(0, |ts| ts.0), Ordering::Relaxed);
        ts.is_some()
    }

    /// Rolls back a transaction that has been idle for `limit`, and returns the error for the client. The
    /// session must not run another command.
    pub async fn roll_back_idle_transaction(&mut self, limit: Duration) -> Error {
        let connection = self.connection.id;
        let user = self.connection.user();
        let seconds = limit.as_secs();
        tracing::warn!(
            connection,
            user,
            host = self.connection.host(),
            seconds,
            "rolling back an idle transaction"
        );
        self.txn.xa = None;
        if let Err(error) = self.txn.rollback().await {
            tracing::debug!(connection, %error, "rollback of an idle transaction failed");
        }
        self.record_rollback();
        self.release_permit();
        self.publish_snapshot();
        Error::IdleTransaction { seconds }
    }

    /// Returns whether the session may have lost a named lock or a table lock, in which case it must not run
    /// another command.
    pub fn has_lost_locks(&self) -> impl Future<Output = bool> + '_ {
        let locks = &self.connection.leased_locks;
        let catalog = &self.instance.catalog;
        async move { locks.generation().is_some() && Box::pin(locks.confirm(catalog)).await.is_err() }
    }

    /// The current database.
    pub fn database(&self) -> Option<&str> {
        self.frame.database.as_deref()
    }

    /// Builds the contents of the packet that ends a result set. An EOF packet cannot carry state changes, so
    /// they are then left for the next response.
    fn end_of_rows(&mut self) -> OkInfo {
        if let Some(open) = &mut self.txn.open {
            open.activity.sent_result_set = true;
        }
        let state_changes =
            if self.deprecate_eof { self.tracker.take_changes(&self.frame, &self.txn) } else { Vec::new() };
        OkInfo { state_changes, ..OkInfo::new(&self.frame, &self.txn) }
    }

    /// Builds the OK response for a protocol command that is not a statement.
    pub fn command_ok(&mut self) -> OkInfo {
        OkInfo {
            warnings: 0,
            state_changes: self.tracker.take_changes(&self.frame, &self.txn),
            ..OkInfo::new(&self.frame, &self.txn)
        }
    }

    /// Runs a statement.
    ///
    /// # Errors
    ///
    /// Returns the statement's error, which is also recorded for SHOW WARNINGS.
    pub fn execute(
        &mut self,
        statement: Arc<Statement>,
        request: StatementRequest,
    ) -> BoxFuture<'_, Result<QueryResult>> {
        boxed(|| async move {
            self.follow_system_zone();
            let command = if request.prepared.is_some() { "Execute" } else { "Query" };
            let options = request.parse_options.unwrap_or_else(|| self.settings().parse);
            self.frame.cancel = self.connection.begin(command, Some((request.text.clone(), options)));
            self.begin_trace(&request.text, options, request.prepared);
            self.begin_record(&statement, &request, options);
            self.connection.status.lock().counters[Counter::Questions] += 1;
            self.frame.state.begin_statement();
            let diagnostic = is_diagnostic(&statement);
            if diagnostic {
                // A diagnostic statement reads the previous statement's warnings and does not clear them.
                *self.frame.state.previous_warnings.lock() = self.frame.warnings.list();
                self.frame.inherited_warnings = self.frame.warnings.count();
            } else {
                self.clear_warnings();
            }
            for Warning { level, code, message } in &request.warnings {
                self.frame.warnings.push(*level, *code, message.clone());
            }
            self.frame.statement.is_whole_command = request.is_whole_command;
            if self.has_lost_transaction()
                && let Err(error) = Box::pin(self.report_lost_transaction(&statement)).await
            {
                self.frame.row_count = -1;
                self.fail(&error);
                return Err(error);
            }
            self.enter_group(request.set_vars.iter().find_map(|set| set.resource_group()));
            if !self.is_admitted()
                && let Err(error) = Box::pin(self.admit_statement(&statement)).await
            {
                self.fail(&error);
                return Err(error);
            }
            if self.has_resource_limits()
                && let Err(error) = self.check_resource_limits(&statement)
            {
                self.fail(&error);
                return Err(error);
            }
            if !self.try_take_permit(&statement)
                && let Err(error) = Box::pin(self.wait_for_permit()).await
            {
                self.fail(&error);
                return Err(error);
            }
            let may_change_password = self.frame.state.continuity.is_some()
                && matches!(*statement, Statement::SetPassword(_) | Statement::AlterUser(_));
            let old_password = may_change_password.then(|| Box::new(self.password_hash()));
            let dispatched = dispatch::execute(&mut self.caller(), statement, request).await;
            if let Some(old_password) = old_password {
                self.has_changed_password |= dispatched.is_ok() && *old_password != self.password_hash();
            }
            // The client's next statement may reach any server.
            if self.connection.leased_locks.take_catalog_change() {
                Box::pin(self.instance.catalog.sync()).await;
            }
            if diagnostic && let Ok(QueryResult::Rows(result_set)) = &dispatched {
                result_set.context.effects.set_found_rows(self.frame.found_rows);
            }
            match dispatched {
                Ok(QueryResult::Ok(ok)) => {
                    if !diagnostic {
                        self.frame.row_count = ok.affected_rows as i64;
                    }
                    self.end_statement(Execution { rows_affected: ok.affected_rows, ..Execution::default() });
                    Ok(QueryResult::Ok(OkInfo {
                        state_changes: self.tracker.take_changes(&self.frame, &self.txn),
                        ..ok
                    }))
                }
                Ok(rows) => Ok(rows),
                Err(error) => {
                    self.frame.row_count = -1;
                    let error = self.map_timeout_error(error);
                    self.fail(&error);
                    Err(error)
                }
            }
        })
    }

    /// Adopts a new `system_time_zone` before a statement, so that `SYSTEM` means the same in old and new
    /// sessions.
    fn follow_system_zone(&mut self) {
        let version = self.instance.catalog.version();
        if std::mem::replace(&mut self.system_zone_version, version) != version {
            self.frame.state.variables.write().follow_system_zone(&self.instance.globals());
        }
    }

    fn has_resource_limits(&self) -> bool {
        self.connection_guard.as_ref().is_some_and(|guard| guard.counts_statements)
    }

    /// Counts the statement against the account's resource limits.
    fn check_resource_limits(&self, statement: &Statement) -> Result<()> {
        let access = self.frame.identity.security_context();
        let schema = self.instance.catalog.snapshot();
        let Some(account) = schema.accounts().get(&access.account) else { return Ok(()) };
        let is_update = matches!(
            statement,
            Statement::Insert(_) | Statement::Update(_) | Statement::Delete(_) | Statement::LoadData(_)
        );
        let is_update = is_update || statement.commits_implicitly();
        self.instance.account_limiter.count_statement(
            &access.account,
            &account.options,
            is_update,
            Instant::now(),
        )
    }

    /// Converts an interruption caused by `max_execution_time` into `QueryTimeout`, one for lack of memory
    /// into `ServerMemoryExceeded`, and one by a resource group into `RunawayQuery`.
    fn map_timeout_error(&self, error: Error) -> Error {
        if error.code() == Error::QueryInterrupted.code() && self.connection.is_out_of_memory() {
            return Error::ServerMemoryExceeded;
        }
        if error.code() == Error::QueryInterrupted.code() && self.connection.is_killed_as_runaway() {
            return Error::RunawayQuery;
        }
        let exceeded = self.frame.statement.has_timed_out();
        if exceeded && error.code() == Error::QueryInterrupted.code() { Error::QueryTimeout } else { error }
    }

    /// Records the failure of a statement that could not be parsed.
    pub fn record_parse_error(&mut self, error: &Error) {
        self.connection.status.lock().counters[Counter::Questions] += 1;
        self.connection.status.lock().counters.count_command(None);
        self.clear_warnings();
        self.frame.row_count = -1;
        self.fail(error);
    }

    fn fail(&mut self, error: &Error) {
        Counters::increment(&self.instance.counters.errors);
        diagnostics::add_error(&mut self.caller(), error);
        let is_lock_lost = *error == Error::LockLost;
        self.end_statement(Execution { error: error.code(), is_lock_lost, ..Execution::default() });
    }

    fn clear_warnings(&mut self) {
        self.frame.inherited_warnings = 0;
        let mut previous = self.frame.state.previous_warnings.lock();
        if !previous.is_empty() || self.frame.warnings.count() > 0 {
            *previous = self.frame.warnings.list();
        }
        let dropped = self.frame.warnings.count() - previous.len() as u64;
        self.frame.state.dropped_warnings.store(dropped, Ordering::Relaxed);
        drop(previous);
        let settings = self.settings();
        let warnings = Warnings::new(settings.max_error_count, settings.notes);
        match Arc::get_mut(&mut self.frame.warnings) {
            Some(current) => *current = warnings,
            None => self.frame.warnings = Arc::new(warnings),
        }
    }

    /// Ends a statement after its rows were sent, and commits it if it is an autocommit statement. `result`
    /// is the outcome of sending the rows.
    ///
    /// # Errors
    ///
    /// Fails if `result` is an error or the commit fails.
    pub fn finish_rows(
        &mut self,
        context: Arc<StatementContext>,
        rows: u64,
        result: Result<()>,
    ) -> BoxFuture<'_, Result<OkInfo>> {
        boxed(|| async move {
            let result = match result {
                Ok(()) => self.caller().runner().finish(&context).await,
                Err(error) => {
                    Box::pin(self.caller().runner().abort(&context, &error)).await;
                    Err(error)
                }
            };
            self.frame.found_rows = context.effects.found_rows().unwrap_or(rows);
            self.frame.row_count = -1;
            match result {
                Ok(()) => {
                    let ok = self.end_of_rows();
                    self.end_statement(Execution { rows_sent: rows, ..Execution::default() });
                    Ok(ok)
                }
                Err(error) => {
                    let error = self.map_timeout_error(error);
                    self.fail(&error);
                    Err(error)
                }
            }
        })
    }

    /// Resolves the table of COM_FIELD_LIST in the current database.
    ///
    /// # Errors
    ///
    /// Fails as DESCRIBE does if the table is missing or the account has no privilege on it.
    pub fn table_to_list(&self, name: String) -> Result<Arc<TableInfo>> {
        let db = self.database().ok_or(Error::NoDatabase)?;
        privileges::check(
            &self.frame,
            &Statement::Describe { table: ObjectName::bare(name.as_str()), column: None },
        )?;
        past_access::check_definitions(&self.frame, &self.txn)?;
        let table = self.frame.schema(&self.txn).table(db, &name).cloned();
        table.ok_or_else(|| Error::NoSuchTable { db: db.to_owned(), table: name })
    }

    /// Handles COM_RESET_CONNECTION: restores the state after login, with the same user and no open
    /// transaction.
    ///
    /// # Errors
    ///
    /// Fails if the open transaction cannot be rolled back.
    pub fn reset(&mut self) -> BoxFuture<'_, Result<()>> {
        boxed(|| async move {
            self.txn.xa = None;
            self.permit = None;
            self.txn.rollback().await?;
            self.record_rollback();
            table_locks::unlock_tables(&mut self.caller()).await;
            table_locks::unlock_instance(&mut self.caller()).await;
            self.frame.temporary.clear();
            self.named_locks.reset().await;
            if !self.connection.is_applier() {
                self.connection.leased_locks.set_replica_access(Default::default());
            }
            let closed = self.objects.prepared.clear() as u64;
            self.instance.counters.prepared.fetch_sub(closed, Ordering::Relaxed);
            *self.frame.state.variables.write() = SessionVariables::new(self.instance.globals());
            self.tracker = SessionTracker::default();
            self.connection.choose_group(None);
            *self.frame.state.changes.lock() = Default::default();
            self.objects.handlers = Default::default();
            *self.frame.state.bindings.write() = Arc::default();
            self.frame.state.bindings_reservation.lock().force_resize(0);
            *self.frame.state.optimizer_trace.lock() = None;
            self.frame.user_vars = Arc::new(UserVars::new(&self.frame.state.memory));
            self.frame.shared_contexts = Default::default();
            self.connection.activity.lock().user_vars = Arc::downgrade(&self.frame.user_vars);
            self.frame.state.last_insert_id.store(0, Ordering::Relaxed);
            self.txn.next = (None, None);
            self.clear_warnings();
            self.frame.found_rows = 0;
            self.frame.row_count = -1;
            Ok(())
        })
    }

    /// Handles COM_CHANGE_USER after the new user has been authenticated.
    ///
    /// # Errors
    ///
    /// Fails if the session cannot be reset.
    pub async fn change_user(&mut self, login: Login) -> Result<()> {
        self.reset().await?;
        // A session's memory belongs to the share of one account, so the new account gets a new session.
        let exemption = std::mem::take(&mut self.exemption);
        *self = Session::new(Arc::clone(&self.instance), Arc::clone(&self.connection), login);
        self.exemption = exemption;
        self.frame.set_database(None);
        Ok(())
    }

    /// Closes the session, rolling back the open transaction and releasing its locks. A prepared XA
    /// transaction is detached.
    pub async fn close(mut self) {
        self.txn.xa = None;
        if let Err(error) = self.txn.rollback().await {
            tracing::debug!(connection = self.connection.id, %error, "rollback on disconnect failed");
        }
        self.record_rollback();
        (self.txn, self.objects.handlers) = Default::default();
        self.frame.temporary.clear();
        self.named_locks.reset().await;
        let closed = self.objects.prepared.clear() as u64;
        self.instance.counters.prepared.fetch_sub(closed, Ordering::Relaxed);
        self.instance.disconnect(self.connection.id);
    }
}
