//! Sessions: per-connection state (variables, transaction, prepared statements) and the statement lifecycle.
//!
//! The connection passes parsed statements to [`Session::execute`] one at a time. Those that have a plan go to
//! the statement runner (`crate::runner`); the session handles the others. The result is either OK or
//! a result set. Rows are computed as they are sent, so a statement with a result set ends, and commits if it
//! is an autocommit statement, in [`Session::finish_rows`].

mod admission;
#[path = "../commands/privileges.rs"]
mod authorization;
#[path = "../commands/created_names.rs"]
mod created_names;
#[path = "../commands/dispatch.rs"]
mod dispatch;
mod event;
#[path = "../commands/explain_connection.rs"]
mod explain_connection;
mod monitoring;
mod named_locks;
pub mod outage;
#[path = "../commands/outcome.rs"]
mod outcome;
mod plan_cache;
pub mod point_read;
#[path = "../commands/prepared.rs"]
pub mod prepared;
#[path = "../commands/program/mod.rs"]
pub mod program;
#[path = "../commands/stale_read.rs"]
mod stale_read;
#[path = "../commands/mod.rs"]
pub mod statement;
#[path = "../commands/tracking.rs"]
mod tracking;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Instant;

use mysql_common::constants::StatusFlags;
use parking_lot::{Mutex, RwLock};
use rutile_expr::SqlMode;
use rutile_expr::context::{ConnectionInfo, Warning, Warnings};
use rutile_expr::types::Collation;

use named_locks::SessionLocks;

pub use self::explain_connection::serve_explain_requests;
pub use self::outcome::{OkInfo, QueryResult, StateChange};
use self::program::{ProgramCache, ProgramState};
use self::statement::handler::OpenHandlers;
use self::statement::set;
use crate::instance::account_usage::ConnectionGuard;
use crate::instance::connection::ConnectionHandle;
use crate::instance::{Counters, Instance, VERSION};
use crate::runner::state::SessionState;
use crate::runner::{Frame, Runner, StatementState};
pub use crate::runner::{ResultSet, StatementRequest};
use crate::transaction::{OpenTransaction, TransactionState};
use crate::variables::{SessionSettings, SessionVariables, VariableValue};
use prepared::PreparedStatements;
use rutile_auth::{AccountName, SecurityContext};
use rutile_catalog::model::TableInfo;
use rutile_catalog::short_uuid::TimestampUuids;
use rutile_catalog::temporary::TemporaryTables;
use rutile_error::{Error, Result};
use rutile_monitor::Execution;
use rutile_monitor::status::Counter;
use rutile_parser::ast::{ObjectName, Statement};
use rutile_planner::context::{Output, StatementContext};

/// The state of one client connection.
pub struct Session {
    instance: Arc<Instance>,
    connection: Arc<ConnectionHandle>,
    /// The frame in which the client's statements run.
    frame: Frame,
    txn: TransactionState,
    named_locks: Arc<SessionLocks>,
    /// Number of the frame's warnings that a diagnostic statement kept from earlier statements.
    inherited_warnings: u64,
    /// Prepared statements of this session.
    pub prepared: PreparedStatements,
    programs: ProgramState,
    handlers: OpenHandlers,
    created_names: created_names::CreatedNames,
    user: String,
    /// The password has expired and must be changed before any other statement runs.
    password_expired: bool,
    connection_guard: Option<ConnectionGuard>,
    exemption: outage::Exemption,
    tracker: tracking::SessionTracker,
    /// The packet that ends a result set can carry session state changes (CLIENT_DEPRECATE_EOF).
    deprecate_eof: bool,
    running: Option<monitoring::RunningStatement>,
    /// Session variables saved before the current statement's `SET_VAR` hints were applied.
    saved_variables: Option<Box<SessionVariables>>,
    /// The client asked to close the connection, with COMMIT RELEASE or by killing itself.
    released: bool,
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
        connection.set_user(&login.account.user);
        let state = Arc::new(SessionState {
            instance: Arc::clone(&instance),
            connection: Arc::clone(&connection),
            variables: RwLock::new(variables),
            last_insert_id: Arc::new(AtomicU64::new(0)),
            short_uuids: Arc::new(TimestampUuids::new(instance.catalog.client().clone())),
            account: RwLock::new(login.account.clone()),
            host: login.host,
            roles: RwLock::default(),
            security_context: RwLock::new(Arc::new(SecurityContext::unrestricted())),
            tls: login.tls,
            plan_from_cache: AtomicBool::new(false),
            last_plan_from_cache: AtomicBool::new(false),
            optimizer_trace: Mutex::default(),
            gtid_executed: Default::default(),
            bindings: RwLock::default(),
            plan_from_binding: AtomicBool::new(false),
            last_plan_from_binding: AtomicBool::new(false),
            previous_warnings: Mutex::new(Vec::new()),
            dropped_warnings: AtomicU64::new(0),
            changes: Mutex::default(),
        });
        state.set_account(login.account);
        let named_locks = Arc::new(SessionLocks::new(&instance, Arc::clone(&connection)));
        let (client, temporary) = TemporaryTables::new(&instance.client, Arc::clone(&instance.memory));
        let programs = ProgramCache::new(Arc::clone(&named_locks));
        let frame = Frame {
            state,
            info: Arc::default(),
            database: None,
            user_vars: Arc::default(),
            client,
            temporary,
            named_locks: Arc::clone(&named_locks) as _,
            locks: instance.catalog.metadata_locks().new_owner(connection.id),
            client_found_rows: login.client_found_rows,
            warnings: Arc::default(),
            found_rows: 0,
            row_count: -1,
            writes_hot_row: false,
            statement: StatementState::default(),
            programs: Arc::clone(&programs) as _,
            call_stack: Vec::new(),
            hides_statements: false,
            invocation: None,
            assigned_variables: Vec::new(),
        };
        let mut session = Session {
            password_expired: login.password_expired,
            connection_guard: login.connection_guard,
            deprecate_eof: login.deprecate_eof,
            ..Session::with_frame(
                frame,
                TransactionState::default(),
                named_locks,
                ProgramState::new(programs),
                login.user,
            )
        };
        session.refresh_connection_info();
        session.connection.activity.lock().user_vars = Arc::downgrade(&session.frame.user_vars);
        session
    }

    fn with_frame(
        frame: Frame,
        txn: TransactionState,
        named_locks: Arc<SessionLocks>,
        programs: ProgramState,
        user: String,
    ) -> Session {
        Session {
            instance: Arc::clone(frame.instance()),
            connection: Arc::clone(&frame.state.connection),
            frame,
            txn,
            inherited_warnings: 0,
            named_locks,
            prepared: PreparedStatements::default(),
            programs,
            handlers: OpenHandlers::default(),
            created_names: created_names::CreatedNames::default(),
            user,
            password_expired: false,
            connection_guard: None,
            exemption: outage::Exemption::default(),
            tracker: tracking::SessionTracker::default(),
            deprecate_eof: false,
            running: None,
            saved_variables: None,
            released: false,
        }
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
        self.released || self.txn.is_undetermined
    }

    /// Returns whether closing the connection would roll back a transaction, or release a table lock or a named lock.
    pub fn holds_resources(&self) -> bool {
        self.txn.open.as_ref().is_some_and(OpenTransaction::is_visible)
            || self.txn.xa.is_some()
            || self.connection.leased_locks.generation().is_some()
    }

    /// Returns whether the session may have lost a named lock or a table lock, in which case it must not run another
    /// command.
    pub fn has_lost_locks(&self) -> impl Future<Output = bool> + '_ {
        let (locks, catalog) = (&self.connection.leased_locks, &self.instance.catalog);
        async move { locks.generation().is_some() && Box::pin(locks.confirm(catalog)).await.is_err() }
    }

    /// Returns a runner for the session's frame.
    fn runner(&mut self) -> Runner<'_> {
        Runner { frame: &mut self.frame, txn: &mut self.txn }
    }

    /// The current database.
    pub fn database(&self) -> Option<&str> {
        self.frame.database.as_deref()
    }

    fn refresh_connection_info(&mut self) {
        let account = self.frame.state.account.read();
        let host = self.connection.host().rsplit_once(':').map_or(self.connection.host(), |(host, _)| host);
        self.frame.info = Arc::new(ConnectionInfo {
            connection_id: self.connection.id,
            user: format!("{}@{host}", self.user),
            current_user: format!("{}@{}", account.user, account.host),
            database: self.frame.database.clone(),
            version: VERSION.to_owned(),
            current_role: Some(self.frame.state.current_role()),
        });
    }

    /// Returns the server status flags sent with every response.
    pub fn status(&self) -> StatusFlags {
        let settings = self.settings();
        let mut status = StatusFlags::empty();
        status.set(StatusFlags::SERVER_STATUS_AUTOCOMMIT, settings.autocommit);
        let open_txn = self.txn.open.as_ref().filter(|open| open.is_visible());
        status.set(StatusFlags::SERVER_STATUS_IN_TRANS, open_txn.is_some() || self.txn.xa.is_some());
        status.set(
            StatusFlags::SERVER_STATUS_IN_TRANS_READONLY,
            open_txn.is_some_and(OpenTransaction::is_read_only),
        );
        let no_escapes = settings.sql_mode.contains(SqlMode::NO_BACKSLASH_ESCAPES);
        status.set(StatusFlags::SERVER_STATUS_NO_BACKSLASH_ESCAPES, no_escapes);
        status
    }

    /// Builds the OK response for a statement that affects no rows.
    fn ok(&self) -> OkInfo {
        OkInfo { status: self.status(), warnings: self.warning_count(), ..OkInfo::default() }
    }

    /// Builds the contents of the packet that ends a result set. An EOF packet cannot carry state changes, so they are
    /// then left for the next response.
    fn end_of_rows(&mut self) -> OkInfo {
        if let Some(open) = &mut self.txn.open {
            open.activity.sent_result_set = true;
        }
        let state_changes = if self.deprecate_eof { self.take_state_changes() } else { Vec::new() };
        OkInfo { state_changes, ..self.ok() }
    }

    /// Builds the OK response for a statement that changed rows.
    fn effects_ok(&mut self, ctx: &StatementContext) -> OkInfo {
        self.frame.found_rows = ctx.effects.found_rows().unwrap_or(self.frame.found_rows);
        OkInfo {
            affected_rows: ctx.effects.affected_rows(),
            insert_id: ctx.effects.insert_id(),
            info: ctx.effects.info(),
            ..self.ok()
        }
    }

    /// Converts an already materialized output into a query result.
    fn output_to_result(&mut self, output: Output, ctx: Arc<StatementContext>) -> QueryResult {
        match output {
            Output::Done => QueryResult::Ok(self.effects_ok(&ctx)),
            Output::Rows { schema, rows } => QueryResult::Rows(ResultSet { schema, rows, context: ctx }),
        }
    }

    /// Builds the OK response for a protocol command that is not a statement.
    pub fn command_ok(&mut self) -> OkInfo {
        OkInfo { warnings: 0, state_changes: self.take_state_changes(), ..self.ok() }
    }

    /// Returns the number of warnings that the current statement raised. Those that SHOW WARNINGS lists are not
    /// its own: Connector/J would answer them with another SHOW WARNINGS, without end.
    pub fn warning_count(&self) -> u16 {
        u16::try_from(self.frame.warnings.count().saturating_sub(self.inherited_warnings)).unwrap_or(u16::MAX)
    }

    /// Runs a statement.
    ///
    /// # Errors
    ///
    /// Returns the statement's error, which is also recorded for SHOW WARNINGS.
    pub async fn execute(
        &mut self,
        statement: Arc<Statement>,
        request: StatementRequest,
    ) -> Result<QueryResult> {
        let command = if request.prepared.is_some() { "Execute" } else { "Query" };
        let cancel = self.connection.begin(command, Some(request.text.clone()));
        self.begin_record(&statement, &request);
        self.connection.status.lock()[Counter::Questions] += 1;
        self.frame.state.begin_statement();
        let diagnostic = is_diagnostic(&statement);
        if diagnostic {
            // A diagnostic statement reads the previous statement's warnings and does not clear them.
            *self.frame.state.previous_warnings.lock() = self.frame.warnings.list();
            self.inherited_warnings = self.frame.warnings.count();
        } else {
            self.clear_warnings();
        }
        for Warning { level, code, message } in &request.warnings {
            self.frame.warnings.push(*level, *code, message.clone());
        }
        if !self.is_admitted()
            && let Err(error) = Box::pin(self.admit_statement(&statement, &cancel)).await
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
        let dispatched = self.dispatch(statement, request, cancel).await;
        // The client's next statement may reach any server.
        if self.connection.leased_locks.take_catalog_change() {
            Box::pin(self.instance.catalog.sync()).await;
        }
        if let (true, Ok(QueryResult::Rows(result_set))) = (diagnostic, &dispatched) {
            result_set.context.effects.set_found_rows(self.frame.found_rows);
        }
        match dispatched {
            Ok(QueryResult::Ok(ok)) => {
                if !diagnostic {
                    self.frame.row_count = ok.affected_rows as i64;
                }
                self.end_statement(Execution { rows_affected: ok.affected_rows, ..Execution::default() });
                Ok(QueryResult::Ok(OkInfo { state_changes: self.take_state_changes(), ..ok }))
            }
            Ok(rows) => Ok(rows),
            Err(error) => {
                self.frame.row_count = -1;
                let error = self.map_timeout_error(error);
                self.fail(&error);
                Err(error)
            }
        }
    }

    fn has_resource_limits(&self) -> bool {
        self.connection_guard.as_ref().is_some_and(|guard| guard.counts_statements)
    }

    /// Counts the statement against the account's resource limits.
    fn check_resource_limits(&self, statement: &Statement) -> Result<()> {
        let access = self.frame.state.security_context();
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

    /// Converts an interruption caused by `max_execution_time` into `QueryTimeout`, and one for lack of memory into
    /// `ServerMemoryExceeded`.
    fn map_timeout_error(&self, error: Error) -> Error {
        if error.code() == Error::QueryInterrupted.code() && self.connection.is_out_of_memory() {
            return Error::ServerMemoryExceeded;
        }
        let exceeded = self.frame.statement.has_timed_out();
        if exceeded && error.code() == Error::QueryInterrupted.code() { Error::QueryTimeout } else { error }
    }

    /// Records the failure of a statement that could not be parsed.
    pub fn record_parse_error(&mut self, error: &Error) {
        self.connection.status.lock()[Counter::Questions] += 1;
        self.connection.status.lock().count_command(None);
        self.clear_warnings();
        self.frame.row_count = -1;
        self.fail(error);
    }

    fn fail(&mut self, error: &Error) {
        Counters::increment(&self.instance.counters.errors);
        self.add_error(error);
        let is_lock_lost = *error == Error::LockLost;
        self.end_statement(Execution { error: error.code(), is_lock_lost, ..Execution::default() });
    }

    fn clear_warnings(&mut self) {
        self.inherited_warnings = 0;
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
    pub async fn finish_rows(
        &mut self,
        context: Arc<StatementContext>,
        rows: u64,
        result: Result<()>,
    ) -> Result<OkInfo> {
        let result = match result {
            Ok(()) => self.runner().finish(&context).await,
            Err(error) => {
                Box::pin(self.runner().abort(&context, &error)).await;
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
    }

    /// Resolves the table of COM_FIELD_LIST in the current database.
    ///
    /// # Errors
    ///
    /// Fails as DESCRIBE does if the table is missing or the account has no privilege on it.
    pub fn table_to_list(&self, name: String) -> Result<Arc<TableInfo>> {
        let db = self.database().ok_or(Error::NoDatabase)?;
        self.check_statement(&Statement::Describe { table: ObjectName::bare(name.as_str()), column: None })?;
        let table = self.frame.schema(&self.txn).table(db, &name).cloned();
        table.ok_or_else(|| Error::NoSuchTable { db: db.to_owned(), table: name })
    }

    /// Handles USE and COM_INIT_DB.
    ///
    /// # Errors
    ///
    /// Fails with `DbAccessDenied` if the account has no access to the database, or with `BadDb` if it does
    /// not exist.
    pub async fn use_database(&mut self, name: &str) -> Result<()> {
        let access = self.frame.state.security_context();
        if !access.can_use_database(name) {
            return Err(access.denied_database(name));
        }
        let schema = self.instance.catalog.snapshot();
        let entry = schema.database(name).ok_or_else(|| Error::BadDb { db: name.to_owned() })?;
        let collation = entry.info.collation;
        self.frame.database = Some(entry.info.name.clone());
        self.connection.set_database(Some(&entry.info.name));
        self.frame.state.variables.write().set([
            ("character_set_database", VariableValue::text(collation.charset().name())),
            ("collation_database", VariableValue::text(collation.name())),
        ]);
        self.refresh_connection_info();
        let mut changes = self.frame.state.changes.lock();
        (changes.database, changes.has_changed) = (Some(name.to_owned()), true);
        Ok(())
    }

    /// Handles COM_RESET_CONNECTION: restores the state after login, with the same user and no open
    /// transaction.
    ///
    /// # Errors
    ///
    /// Fails if the open transaction cannot be rolled back.
    pub async fn reset(&mut self) -> Result<()> {
        self.txn.xa = None;
        self.txn.rollback().await?;
        self.unlock_tables().await;
        self.unlock_instance().await;
        self.frame.temporary.clear();
        self.named_locks.reset().await;
        let closed = self.prepared.clear() as u64;
        self.instance.counters.prepared.fetch_sub(closed, Ordering::Relaxed);
        *self.frame.state.variables.write() = SessionVariables::new(self.instance.globals());
        self.tracker = tracking::SessionTracker::default();
        *self.frame.state.changes.lock() = Default::default();
        self.handlers = OpenHandlers::default();
        self.frame.user_vars = Arc::default();
        self.connection.activity.lock().user_vars = Arc::downgrade(&self.frame.user_vars);
        self.frame.state.last_insert_id.store(0, Ordering::Relaxed);
        self.txn.next = (None, None);
        self.clear_warnings();
        (self.frame.found_rows, self.frame.row_count) = (0, -1);
        Ok(())
    }

    /// Handles COM_CHANGE_USER after the new user has been authenticated.
    ///
    /// # Errors
    ///
    /// Fails if the session cannot be reset.
    pub async fn change_user(&mut self, login: Login) -> Result<()> {
        self.reset().await?;
        self.user = login.user;
        self.password_expired = login.password_expired;
        self.connection_guard = login.connection_guard;
        self.connection.set_user(&login.account.user);
        self.frame.state.set_account(login.account);
        let collation = Collation::from_id(login.collation_id).unwrap_or(Collation::DEFAULT);
        set::set_names(&mut self.frame.state.variables.write(), collation);
        self.frame.database = None;
        self.connection.set_database(None);
        self.refresh_connection_info();
        Ok(())
    }

    /// Closes the session, rolling back the open transaction and releasing its locks. A prepared XA
    /// transaction is detached.
    pub async fn close(mut self) {
        self.txn.xa = None;
        if let Err(error) = self.txn.rollback().await {
            tracing::debug!(connection = self.connection.id, %error, "rollback on disconnect failed");
        }
        (self.txn, self.handlers) = Default::default();
        self.frame.temporary.clear();
        self.named_locks.reset().await;
        let closed = self.prepared.clear() as u64;
        self.instance.counters.prepared.fetch_sub(closed, Ordering::Relaxed);
        self.instance.disconnect(self.connection.id);
    }
}

/// Returns whether the statement reads the previous statement's warnings and must therefore preserve them.
fn is_diagnostic(statement: &Statement) -> bool {
    use rutile_parser::ast::ShowTarget;
    match statement {
        Statement::Show(show) => {
            matches!(show.target, ShowTarget::Warnings { .. } | ShowTarget::Errors { .. })
        }
        Statement::GetDiagnostics(_) => true,
        _ => false,
    }
}
