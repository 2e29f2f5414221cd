//! Frames: the environment in which statements run.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_base::MemoryTracker;
use rutile_catalog::temporary::TemporaryTables;
use rutile_client::{Client, Savepoint};
use rutile_cluster::metadata_lock::LockOwner;
use rutile_error::Result;
use rutile_executor::context::SessionContext;
use rutile_executor::context::{
    Effects, ExecutionSettings, PastReads, Programs, StatementContext, StatementTxn,
};
use rutile_expr::EvalSession;
use rutile_expr::context::{ConnectionInfo, NamedLocks, UserVars, Warnings};
use rutile_expr::{EvalContext, OnBadValue};
use rutile_monitor::statements::Summary;
use rutile_parser::NameCase;
use rutile_parser::ast::{AssignmentTarget, BodyKind};
use rutile_planner::plan::Plan;
use rutile_schema::model::{InfoSchema, StoredProgram, TableId};
use rutile_types::{Datum, FieldType};
use tokio_util::sync::CancellationToken;

use super::baseline::PlanVerification;
use super::locks::Blocker;
use super::state::SessionState;
use super::{Identity, StatementRequest, TimeLimit};
use crate::instance::{Instance, VERSION, now_micros};
use crate::plan_cache::prepared_locks::PreparedLocks;
use crate::transaction::TransactionState;
use crate::variables::{SessionSettings, SessionVariables};

/// The environment in which a sequence of statements runs: whose privileges apply, which variables are
/// visible, where diagnostics go, and what cancels them. A session has one frame for the client's statements,
/// and every run of a stored program has a [child](Frame::child) of its caller's. The transaction is not part
/// of a frame; see [`TransactionState`].
pub struct Frame {
    /// The system variables, and what else all frames of the session share.
    pub state: Arc<SessionState>,
    pub identity: Arc<Identity>,
    /// Cancelled when the client's statement is killed.
    pub cancel: CancellationToken,
    /// The values of `USER()`, `CURRENT_USER()`, `DATABASE()` and similar functions.
    pub info: Arc<ConnectionInfo>,
    /// The default database.
    pub database: Option<String>,
    pub user_vars: Arc<UserVars>,

    /// KV client, overlaid with the session's private keys for temporary tables.
    pub client: Client,
    pub temporary: Arc<TemporaryTables>,
    pub named_locks: Arc<dyn NamedLocks>,
    /// The owner of the session's metadata locks.
    pub locks: Arc<LockOwner>,
    /// Reports matched rows instead of changed rows (CLIENT_FOUND_ROWS).
    pub client_found_rows: bool,

    /// The conditions of the diagnostics area.
    pub warnings: Arc<Warnings>,
    /// Number of the warnings that a diagnostic statement has kept from earlier statements.
    pub inherited_warnings: u64,
    /// Value of `FOUND_ROWS()`.
    pub found_rows: u64,
    /// Value of `ROW_COUNT()`.
    pub row_count: i64,

    /// Whether the last autocommit write met a hot row, so that the next one skips its optimistic attempt.
    pub writes_hot_row: bool,

    pub statement: StatementState,

    /// Runs stored functions and triggers.
    pub programs: Arc<dyn ProgramHost>,
    /// The stored programs that are running, outermost first.
    pub call_stack: Vec<Arc<StoredProgram>>,
    /// Whether the caller of one of them may not read its body. Set only while plans are traced.
    pub hides_statements: bool,
    /// Whether one of the running programs has another account than its caller.
    pub has_switched_account: bool,
    /// The statement in which this frame runs a stored function or trigger, if it does.
    pub invocation: Option<Invocation>,
    /// The values that the running statement assigns to variables of its program, by slot.
    pub assigned_variables: Vec<(usize, Datum, FieldType)>,
    pub shared_contexts: SharedContexts,
}

/// The parts of the contexts that the statements of a frame share. They are derived from the frame when its
/// next statement finds them missing or outdated.
#[derive(Default)]
pub struct SharedContexts(Mutex<Option<DerivedContexts>>);

#[derive(Clone)]
struct DerivedContexts {
    /// The inputs that can be replaced in a frame, and that the contexts do not hold themselves.
    settings: Arc<SessionSettings>,
    identity: Arc<Identity>,
    statement: Arc<SessionContext>,
    eval: Arc<EvalSession>,
}

impl DerivedContexts {
    /// Returns whether deriving the contexts from `frame` again would give the same result.
    fn are_current(&self, frame: &Frame, settings: &Arc<SessionSettings>) -> bool {
        Arc::ptr_eq(&self.settings, settings)
            && Arc::ptr_eq(&self.identity, &frame.identity)
            && Arc::ptr_eq(&self.eval.connection, &frame.info)
            && Arc::ptr_eq(&self.eval.user_vars, &frame.user_vars)
            && Arc::ptr_eq(&self.statement.temporary, &frame.temporary)
            && self.statement.database == frame.database
            && self.statement.settings.found_rows == frame.client_found_rows
    }
}

/// The provider of [`Programs`], which the runner cannot implement because programs also run commands.
pub trait ProgramHost: Send + Sync {
    /// Returns the programs for one execution of `plan` in an open transaction.
    fn nest(
        self: Arc<Self>,
        frame: &Frame,
        txn: &TransactionState,
        plan: &Arc<Plan>,
        ctx: &StatementContext,
    ) -> Arc<dyn Programs>;
}

/// The effects of the enclosing statements on a stored function or trigger.
#[derive(Clone)]
pub struct Invocation {
    /// The kind of the running program.
    pub kind: BodyKind,
    /// The value of `NOW()`, which does not advance.
    now_micros: i64,
    /// The tables that the enclosing statements use, which must not be changed.
    pub(super) tables: Arc<[TableId]>,
}

/// The state of a frame's running statement.
#[derive(Default)]
pub struct StatementState {
    /// SQL text as the client sent it.
    pub text: Bytes,
    /// The summary that accumulates executions with the same digest, once it is known.
    pub summary: Option<Arc<Summary>>,
    /// The statement runs even if the server's catalog is not current.
    pub(crate) accepts_outdated_catalog: bool,
    /// Whether the statement is all that the client's command does, and ends with its commit, if it has one. Another
    /// server can then answer the command; see [`super::permits`].
    pub(crate) is_whole_command: bool,
    /// The metadata locks of the current attempt's plan, if that is a cached one.
    pub(super) prepared_locks: Option<Arc<PreparedLocks>>,
    /// The point in the open transaction to which a failure rolls back.
    pub(super) savepoint: Option<Savepoint>,
    pub(super) time_limit: Option<TimeLimit>,
    /// The reason why the last attempt ended with `TableChanging`.
    pub(super) blocker: Option<Blocker>,
    /// The last attempt did not start, because the query names a table that is not in the transaction's
    /// snapshot.
    pub(super) has_newer_table: bool,
    /// The session variables from before the statement's `SET_VAR` hints.
    pub(crate) saved_variables: Option<Box<SessionVariables>>,
    /// Plan verification to start in the background when the statement ends.
    pub(crate) verification: Option<PlanVerification>,
}

impl StatementState {
    /// Creates the state of a statement that is starting.
    pub fn new(text: Bytes, summary: Option<Arc<Summary>>) -> StatementState {
        StatementState { text, summary, ..StatementState::default() }
    }

    /// Restores the variables that the statement's hints have overridden.
    pub fn restore_variables(self, state: &SessionState) {
        if let Some(saved) = self.saved_variables {
            *state.variables.write() = *saved;
        }
    }

    /// Returns whether the statement was interrupted by `max_execution_time`.
    pub fn has_timed_out(&self) -> bool {
        self.time_limit.as_ref().is_some_and(TimeLimit::is_exceeded)
    }
}

impl Frame {
    /// Returns a frame with the same identity, database and diagnostics area, and no running statement.
    pub fn child(&self) -> Frame {
        Frame {
            state: Arc::clone(&self.state),
            identity: Arc::clone(&self.identity),
            cancel: self.cancel.clone(),
            info: Arc::clone(&self.info),
            database: self.database.clone(),
            user_vars: Arc::clone(&self.user_vars),
            client: self.client.clone(),
            temporary: Arc::clone(&self.temporary),
            named_locks: Arc::clone(&self.named_locks),
            locks: Arc::clone(&self.locks),
            warnings: Arc::clone(&self.warnings),
            statement: StatementState::default(),
            programs: Arc::clone(&self.programs),
            call_stack: self.call_stack.clone(),
            invocation: self.invocation.clone(),
            assigned_variables: Vec::new(),
            shared_contexts: SharedContexts(Mutex::new(self.shared_contexts.0.lock().clone())),
            ..*self
        }
    }

    /// Returns the frame from which an execution of `plan` calls stored functions and triggers.
    pub fn nested(&self, plan: &Plan, ctx: &StatementContext) -> Frame {
        let outer_tables = self.invocation.iter().flat_map(|outer| outer.tables.iter().copied());
        let tables = outer_tables.chain(plan.tables().map(|table| table.id)).collect();
        let settings = self.settings();
        Frame {
            warnings: Arc::new(Warnings::new(settings.max_error_count, settings.notes)),
            invocation: Some(Invocation {
                kind: BodyKind::Function,
                now_micros: ctx.eval.now_micros,
                tables,
            }),
            ..self.child()
        }
    }

    /// Replaces the identity, at a login or for SET ROLE.
    pub fn set_identity(&mut self, identity: Arc<Identity>) {
        if self.call_stack.is_empty() {
            let access = identity.security_context();
            let connection = &self.state.connection;
            connection.is_system_session.store(access.is_system_user(), Ordering::Relaxed);
            connection.is_admin_session.store(access.is_connection_admin(), Ordering::Relaxed);
        }
        self.identity = identity;
        self.refresh_info();
    }

    /// Returns the cluster's `lower_case_table_names`.
    pub fn name_case(&self) -> NameCase {
        self.instance().catalog.name_case()
    }

    /// Replaces the default database, also in the process list.
    pub fn set_database(&mut self, database: Option<String>) {
        if self.call_stack.is_empty() {
            self.state.connection.set_database(database.as_deref());
        }
        self.database = database;
        self.refresh_info();
    }

    /// Derives [`Frame::info`] from the identity and the default database.
    pub fn refresh_info(&mut self) {
        let account = &self.identity.account;
        let connection = &self.state.connection;
        let host = connection.host().rsplit_once(':').map_or(connection.host(), |(host, _)| host);
        self.info = Arc::new(ConnectionInfo {
            connection_id: connection.id,
            user: format!("{}@{host}", self.state.user),
            current_user: format!("{}@{}", account.user, account.host),
            database: self.database.clone(),
            version: VERSION.to_owned(),
            current_role: Some(self.identity.current_role()),
            resource_group: connection.group.lock().name(),
        });
    }

    /// Returns the number of warnings that the current statement raised. The warnings that SHOW WARNINGS
    /// lists do not count as its own: Connector/J would answer them with another SHOW WARNINGS, without end.
    pub fn warning_count(&self) -> u16 {
        u16::try_from(self.warnings.count().saturating_sub(self.inherited_warnings)).unwrap_or(u16::MAX)
    }

    /// Assigns a user variable, or a variable of the running program when the statement ends.
    ///
    /// # Errors
    ///
    /// Fails if the value exceeds the session's memory quota.
    pub fn assign(&mut self, target: &AssignmentTarget, value: Datum, ty: FieldType) -> Result<()> {
        match target {
            AssignmentTarget::Local(slot) => self.assigned_variables.push((*slot, value, ty)),
            AssignmentTarget::User(name) => {
                let (value, ty) = rutile_expr::timestamp::local_value(&self.settings().time_zone, value, &ty);
                self.user_vars.set(name, value, FieldType { not_null: false, ..ty })?;
            }
        }
        Ok(())
    }

    /// Returns the server instance.
    pub fn instance(&self) -> &Arc<Instance> {
        &self.state.instance
    }

    /// Returns the settings derived from the system variables.
    pub fn settings(&self) -> Arc<SessionSettings> {
        Arc::clone(&self.state.variables.read().derived)
    }

    /// Returns whether the session's transactions must be left out of the binary log.
    pub fn skips_binlog(&self) -> bool {
        !self.state.variables.read().derived.log_bin && self.instance().catalog.snapshot().binlog_enabled()
    }

    /// Returns the summary that accumulates the executions of `text`. This computes its digest.
    pub fn summary(&self, text: &[u8]) -> Arc<Summary> {
        self.instance().statements.summary(text, self.settings().parse, self.database.as_deref())
    }

    /// Creates the context for one execution of a statement.
    pub fn context(
        &self,
        session_txn: &TransactionState,
        txn: StatementTxn,
        request: &StatementRequest,
        strict: bool,
    ) -> StatementContext {
        let settings = self.settings();
        let strict = strict && settings.sql_mode.is_strict();
        let memory = Arc::new(MemoryTracker::with_budget(
            &self.state.connection.memory_budget(),
            settings.memory_quota_bytes,
        ));
        let lease = self.instance().catalog.membership().lease();
        let schema = self.schema(session_txn);
        let (session, eval_session) = self.session_contexts(&settings);
        let eval = Arc::new(EvalContext {
            session: eval_session,
            sql_mode: settings.sql_mode,
            time_zone: settings.time_zone.clone(),
            system_zone: settings.system_zone.clone(),
            now_micros: settings
                .timestamp_micros
                .or(self.invocation.as_ref().map(|outer| outer.now_micros))
                .unwrap_or_else(now_micros),
            params: request.params.clone(),
            on_bad_value: if strict { OnBadValue::Fail } else { OnBadValue::Warn },
            warnings: Arc::clone(&self.warnings),
            connection_collation: settings.connection_collation,
            utf8mb4_collation: settings.utf8mb4_collation,
            client_charset: settings.client_charset,
            found_rows: self.found_rows,
            row_count: self.row_count,
            div_precision_increment: settings.div_precision_increment,
            group_concat_max_len: settings.group_concat_max_len,
            max_allowed_packet: settings.max_allowed_packet,
            default_week_format: settings.default_week_format,
            time_names: settings.plan.time_names,
            spatial_systems: schema.spatial_systems().clone(),
            memory: Arc::clone(&memory),
            state: Arc::default(),
            query_attributes: Arc::clone(&request.attributes),
        });
        // The executor checks for row locks. The statement that invokes a stored function may hold any.
        let may_hold_locks = self.invocation.is_some()
            || session_txn.has_locked_tables()
            || session_txn.backup_lock.is_some()
            || self.state.connection.leased_locks.generation().is_some();
        StatementContext {
            session,
            inserted_rows: Mutex::default(),
            locks: None,
            lease,
            schema,
            text: request.text.clone(),
            parse_options: request.parse_options.unwrap_or(settings.parse),
            eval,
            txn,
            memory,
            memory_queue: (!may_hold_locks).then(|| self.instance().memory_queue_of(&self.state.connection)),
            effects: Effects::default(),
            cancel: self.cancel.clone(),
            local_files: request.local_files.clone(),
            past: PastReads::new(request.past_times.clone()),
            planning_statistics: Mutex::default(),
            definitions: OnceLock::new(),
            rules: OnceLock::new(),
            stopwords: OnceLock::new(),
            date_params: request.date_params.as_slice().into(),
            variable_types: request.variable_types.clone(),
            programs: None,
        }
    }

    /// Returns the shared parts of a statement's contexts.
    fn session_contexts(&self, settings: &Arc<SessionSettings>) -> (Arc<SessionContext>, Arc<EvalSession>) {
        let mut shared = self.shared_contexts.0.lock();
        let derived = match &mut *shared {
            Some(derived) if derived.are_current(self, settings) => derived,
            outdated => outdated.insert(self.derive_contexts(settings)),
        };
        (Arc::clone(&derived.statement), Arc::clone(&derived.eval))
    }

    #[cold]
    fn derive_contexts(&self, settings: &Arc<SessionSettings>) -> DerivedContexts {
        let statement = SessionContext {
            connection_id: self.state.connection.id,
            client: self.client.clone(),
            catalog: Some(Arc::clone(&self.instance().catalog)),
            database: self.database.clone(),
            temporary: Arc::clone(&self.temporary),
            statistics: Arc::clone(&self.instance().statistics),
            vector_indexes: Arc::clone(&self.instance().vector_indexes),
            environment: Arc::clone(&self.identity) as _,
            settings: self.executor_settings(settings),
        };
        let eval = EvalSession {
            user_vars: Arc::clone(&self.user_vars),
            connection: Arc::clone(&self.info),
            last_insert_id: Arc::clone(&self.state.last_insert_id),
            max_points_in_geometry: settings.max_points_in_geometry,
            explicit_defaults_for_timestamp: settings.explicit_defaults_for_timestamp,
            cipher_mode: settings.cipher_mode,
            killed: Arc::clone(&self.state.connection.killed),
            stage: Arc::clone(&self.state.connection.stage),
            named_locks: Some(Arc::clone(&self.named_locks)),
            short_uuids: Some(Arc::clone(&self.state.short_uuids) as _),
            server: Some(Arc::clone(&self.identity) as _),
        };
        DerivedContexts {
            settings: Arc::clone(settings),
            identity: Arc::clone(&self.identity),
            statement: Arc::new(statement),
            eval: Arc::new(eval),
        }
    }

    /// Returns the schema that the next statement uses, including temporary tables.
    pub fn schema(&self, txn: &TransactionState) -> Arc<InfoSchema> {
        let current = self.instance().catalog.snapshot();
        self.temporary.overlay(match &txn.open {
            // An account that no longer reaches the time of its transaction must not learn of it from binding
            // errors.
            Some(open) if self.reaches_time_of(txn) => open.schema(current),
            _ => current,
        })
    }

    fn reaches_time_of(&self, txn: &TransactionState) -> bool {
        txn.history()
            .is_none_or(|history| self.identity.security_context().reaches_past(history.schema_version))
    }

    fn executor_settings(&self, settings: &SessionSettings) -> ExecutionSettings {
        ExecutionSettings {
            lock_wait_timeout_ms: settings.lock_wait_timeout_ms,
            table_wait_timeout_ms: settings.table_wait_timeout_ms,
            plan: Arc::clone(&settings.plan),
            auto_increment: settings.auto_increment,
            foreign_key_checks: settings.foreign_key_checks,
            unique_checks: settings.unique_checks,
            log_bin: settings.log_bin,
            coprocessor: settings.coprocessor,
            result_cache: settings.result_cache,
            scan_concurrency: settings.scan_concurrency,
            executor_concurrency: settings.executor_concurrency,
            vector_search_effort: settings.vector_search_effort,
            memory_quota_bytes: settings.memory_quota_bytes,
            recursion_depth_max: settings.recursion_depth_max,
            found_rows: self.client_found_rows,
            secure_file_priv: self.instance().config.secure_file_priv.clone(),
        }
    }
}
