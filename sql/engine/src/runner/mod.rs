//! The statement runner: the one pipeline of all statements that have a plan.
//!
//! [`Runner::run`] takes a parsed statement through these steps:
//!
//! 1. Plan: reuse a cached plan, or bind and optimize (`planning`). If an analysis or a past time (`past`)
//!    was missing, load it and plan again.
//! 2. Choose the transaction mode from the plan's properties (`retry`), and set the statement's savepoint.
//! 3. Authorize: check privileges (`authorize`), then take metadata locks (`locks`).
//! 4. Execute, on a dedicated thread if the plan may block, and validate the definitions that were used
//!    (`definitions`).
//! 5. Finish: commit an autocommit statement. After an error, roll back to the savepoint and, if the error
//!    was a conflict of an autocommit statement, start again at step 1 (`attempts`).
//!
//! An autocommit statement has the outcome of BEGIN, the statement, COMMIT. If it is addressed by key, its
//! first attempt is optimistic, which saves the lock requests; that attempt never waits, and any conflict
//! leads to a pessimistic one.
//!
//! An autocommit statement that may run stored functions or triggers opens a transaction that ends with it,
//! which their statements share.
//!
//! The runner works on a [`Frame`] and the session's [`TransactionState`], and knows nothing of sessions or
//! the protocol.

mod attempts;
pub mod authorize;
pub(crate) mod baseline;
pub mod binlog;
pub mod checkpoint;
mod definitions;
mod frame;
mod identity;
mod locks;
pub(crate) mod past;
pub(crate) mod past_access;
pub mod permits;
mod plan_counters;
pub mod planning;
pub mod point_read;
mod read_only;
mod retry;
pub(crate) mod reversal;
mod select_into;
pub mod state;
mod undetermined;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_base::{Reservation, cpu};
use rutile_client::Transaction;
use rutile_types::array::datum_at;
use rutile_types::{Datum, FieldType};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

pub use self::frame::{Frame, ProgramHost, StatementState};
pub use self::identity::Identity;
use self::locks::StatementLocks;
use crate::plan_cache::CachedStatement;
use crate::plan_cache::program::FragmentPlans;
use crate::transaction::{OpenTransaction, TransactionScope, TransactionState, commit_error};
use rutile_base::checkpoint::THREAD_STACK_BYTES;
use rutile_base::memory::measure;
use rutile_catalog::meta::binlog::mark_unlogged;
use rutile_catalog::service::commit_gate::SchemaGate;
use rutile_cluster::metadata_lock::LockSet;
use rutile_cluster::schema_use::SchemaPin;
use rutile_error::{Error, Result, Warning};
use rutile_executor::context::{LocalFiles, Output, PastTime, ResultRows, RowBuffer, StatementContext};
use rutile_executor::writer::reversal::Reversal;
use rutile_parser::ast::{Expr, LoadConflict, SetExpr, SetVar, Statement};
use rutile_planner::binder::bind_all_rules;
use rutile_planner::plan::dml::ExpiredRows;
use rutile_planner::plan::{Plan, PlanBody, SchemaRef};
use rutile_types::function_names::is_aggregate;

/// The text, parameters and other inputs that accompany a parsed statement.
#[derive(Default)]
pub struct StatementRequest {
    /// SQL text of the statement.
    pub text: Bytes,
    /// The options with which the text was parsed. `None` stands for the session's, and suits only a
    /// statement whose text is neither stored nor logged.
    pub parse_options: Option<rutile_parser::ParseOptions>,
    /// Values of the `?` placeholders.
    pub params: Vec<Datum>,
    /// The positions of the parameters that are DATEs rather than DATETIMEs.
    pub date_params: Vec<usize>,
    /// Id of the prepared statement being executed, if any.
    pub prepared: Option<u32>,
    /// The statement's entry in the plan cache. With an entry, the text of an unprepared statement is not
    /// parsed. The syntax tree that accompanies the request then belongs to an earlier text of the same
    /// shape: for example, `… WHERE id = 7` may come with the tree of `… WHERE id = 3`.
    pub cached: Option<CachedStatement>,
    /// Channel through which LOAD DATA LOCAL requests a file from the client.
    pub local_files: Option<LocalFiles>,
    /// Variables set by `SET_VAR` hints.
    pub set_vars: Arc<[SetVar]>,
    /// Warnings raised by the parser.
    pub warnings: Vec<Warning>,
    /// Query attributes sent by the client.
    pub attributes: Arc<[(String, Datum)]>,
    /// The user variables that EXECUTE has bound to the placeholders.
    pub marker_variables: Vec<String>,
    /// In a stored program, the types of the variables whose values are `params`.
    pub variable_types: Option<Arc<[FieldType]>>,
    /// In a stored program, the statement's plan.
    pub program_plan: Option<Arc<FragmentPlans>>,
    /// Whether the value is for a variable, a parameter or the result of a stored program. Strict mode then
    /// rejects invalid values.
    pub is_assigned: bool,
    /// The rows that a DELETE of row expiry deletes.
    pub expired: Option<Arc<ExpiredRows>>,
    /// The times of `AS OF TIMESTAMP` clauses that an earlier step of the statement has opened.
    pub past_times: Vec<Arc<PastTime>>,
    /// Whether the statement is the only one in the client's command.
    pub is_whole_command: bool,
}

/// A result set to send to the client.
pub struct ResultSet {
    /// Column definitions.
    pub schema: SchemaRef,
    /// Rows, either materialized or streamed.
    pub rows: ResultRows,
    /// Context of the execution that produces the rows.
    pub context: Arc<StatementContext>,
}

/// The result of running a statement.
pub enum Outcome {
    /// The statement has finished. Its counters are in the context's `effects`.
    Done(Arc<StatementContext>),
    /// The statement has a result set. After reading the rows, the caller must end it with [`Runner::finish`]
    /// or [`Runner::abort`].
    Rows(ResultSet),
}

/// The input of the pipeline.
#[derive(Clone, Copy)]
enum Source<'a> {
    /// A query, a DML statement, DO or EXPLAIN.
    Statement(&'a Statement),
    /// A condition over constant rows.
    Filter { columns: &'a [(String, FieldType)], rows: &'a [Vec<Datum>], condition: &'a Expr },
    /// The reversal of a committed transaction, which is always a transaction of its own.
    Reversal(&'a Reversal),
}

/// Runs statements in a frame.
pub struct Runner<'a> {
    pub frame: &'a mut Frame,
    pub txn: &'a mut TransactionState,
}

impl Runner<'_> {
    /// Runs a query, a DML statement, DO or EXPLAIN up to the point where its result is available.
    ///
    /// # Errors
    ///
    /// Returns the statement's error after rolling the statement back.
    pub async fn run(&mut self, statement: &Statement, request: &StatementRequest) -> Result<Outcome> {
        self.frame.statement.time_limit = self.time_limit(statement);
        match self.run_source(Source::Statement(statement), request).await? {
            Outcome::Rows(result) if matches!(statement, Statement::Do(_)) => {
                let ctx = Arc::clone(&result.context);
                Box::pin(self.finish_with_rows(result)).await?;
                Ok(Outcome::Done(ctx))
            }
            outcome => Ok(outcome),
        }
    }

    /// Evaluates expressions, which may contain subqueries, as one statement.
    ///
    /// # Errors
    ///
    /// Fails as `DO` with the same expressions would, and for aggregate functions.
    pub async fn evaluate(
        &mut self,
        exprs: Vec<Expr>,
        request: &StatementRequest,
    ) -> Result<Vec<(Datum, FieldType)>> {
        self.evaluate_statement(&Statement::Do(exprs), request).await
    }

    /// Like [`Runner::evaluate`], for the expressions of a DO statement.
    ///
    /// # Errors
    ///
    /// Fails as [`Runner::evaluate`] does.
    pub async fn evaluate_statement(
        &mut self,
        statement: &Statement,
        request: &StatementRequest,
    ) -> Result<Vec<(Datum, FieldType)>> {
        let is_aggregate_call = |expr: &Expr| match expr {
            Expr::Function(call) => call.schema.is_none() && is_aggregate(&call.name),
            _ => false,
        };
        if let Statement::Do(exprs) = statement
            && exprs.iter().any(|expr| expr.any(&mut |part| is_aggregate_call(part)))
        {
            return Err(Error::InvalidGroupFunction);
        }
        let result = self.query(Source::Statement(statement), request).await?;
        let schema = Arc::clone(&result.schema);
        let eval = Arc::clone(&result.context.eval);
        let row = self.finish_with_rows(result).await?.pop();
        let values = row.ok_or_else(|| Error::internal("expressions returned no row"))?.into_iter();
        let values = values.zip(&schema.columns);
        Ok(values
            .map(|(value, column)| rutile_expr::timestamp::local_value(&eval.time_zone, value, &column.ty))
            .collect())
    }

    /// Returns the indexes of the rows that satisfy `condition`, in ascending order. The condition refers to
    /// `columns` by name and may contain subqueries.
    ///
    /// # Errors
    ///
    /// Fails if the condition cannot be bound, authorized or evaluated.
    pub async fn filter(
        &mut self,
        columns: &[(String, FieldType)],
        rows: &[Vec<Datum>],
        condition: &Expr,
        request: &StatementRequest,
    ) -> Result<Vec<usize>> {
        let result = self.query(Source::Filter { columns, rows, condition }, request).await?;
        let matches = self.finish_with_rows(result).await?;
        let mut indexes: Vec<usize> =
            matches.iter().filter_map(|row| Some(row[0].as_i64()? as usize)).collect();
        indexes.sort_unstable();
        Ok(indexes)
    }

    /// Undoes a committed transaction in a new transaction, and returns the statement's context, which has
    /// the row counts. The session must have no open transaction.
    ///
    /// # Errors
    ///
    /// Fails with `CannotUndo`, or as an autocommit UPDATE of the same rows would.
    pub(crate) async fn reverse(
        &mut self,
        reversal: &Reversal,
        request: &StatementRequest,
    ) -> Result<Arc<StatementContext>> {
        match boxed(|| self.run_source(Source::Reversal(reversal), request)).await? {
            Outcome::Done(ctx) => Ok(ctx),
            Outcome::Rows(_) => Err(Error::internal("a reversal returned a result set")),
        }
    }

    async fn query(&mut self, source: Source<'_>, request: &StatementRequest) -> Result<ResultSet> {
        // The enclosing statement goes on after any commit of this query.
        self.frame.statement.is_whole_command = false;
        match boxed(|| self.run_source(source, request)).await? {
            Outcome::Rows(result) => Ok(result),
            Outcome::Done(_) => Err(Error::internal("query returned no result set")),
        }
    }

    /// Reads a whole result set and ends its statement.
    ///
    /// # Errors
    ///
    /// Fails if the statement fails or its rows exceed the memory quota.
    pub async fn collect(&mut self, result: ResultSet) -> Result<(Vec<RecordBatch>, Reservation)> {
        let ResultSet { rows, context, .. } = result;
        self.end_after(&context, rows.collect(&context.memory)).await
    }

    /// Like [`Runner::collect`], but the rows may spill to disk.
    ///
    /// # Errors
    ///
    /// Fails if the statement fails or there is no room for spill files.
    pub async fn buffer(&mut self, result: ResultSet) -> Result<RowBuffer> {
        let ResultSet { rows, context, .. } = result;
        self.end_after(&context, rows.buffer(&context.memory)).await
    }

    /// Ends a statement once `read` has read its rows, or when it is cancelled.
    async fn end_after<T>(
        &mut self,
        ctx: &StatementContext,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let rows = tokio::select! {
            biased;
            rows = read => rows,
            () = ctx.cancel.cancelled() => Err(Error::QueryInterrupted),
        };
        match &rows {
            Ok(_) => self.finish(ctx).await?,
            Err(error) => self.abort(ctx, error).await,
        }
        rows
    }

    /// Reads a small result set and ends its statement.
    pub(crate) async fn finish_with_rows(&mut self, result: ResultSet) -> Result<Vec<Vec<Datum>>> {
        if let ResultRows::Single(row) = result.rows {
            self.finish(&result.context).await?;
            return Ok(vec![row.into_values()]);
        }
        let schema = Arc::clone(&result.schema);
        let (batches, _reservation) = self.collect(result).await?;
        let mut rows = Vec::new();
        for batch in &batches {
            for index in 0..batch.num_rows() {
                let columns = batch.columns().iter().zip(&schema.columns);
                rows.push(columns.map(|(array, column)| datum_at(array, &column.ty, index)).collect());
            }
        }
        Ok(rows)
    }

    /// Discards the warnings of a failed attempt.
    fn reset_warnings(&self, request: &StatementRequest) {
        self.frame.warnings.clear();
        for Warning { level, code, message } in &request.warnings {
            self.frame.warnings.push(*level, *code, message.clone());
        }
    }

    /// Authorizes and executes a plan once. It also finishes the statement if there is no result set, or if
    /// the statement is an autocommit locking read whose rows have all been read.
    async fn attempt(
        &mut self,
        source: Source<'_>,
        plan: Result<Arc<Plan>>,
        request: &StatementRequest,
        ctx: &Arc<StatementContext>,
        locks: &LockSet,
        pin: SchemaPin,
    ) -> Result<Outcome> {
        self.frame.statement.savepoint = None;
        // A bulk load publishes its rows with a catalog change instead of a commit.
        let may_bulk_load = self.txn.open.is_none() && plan.as_ref().is_ok_and(|plan| plan.properties.writes);
        let leased = &self.frame.state.connection.leased_locks;
        let _fence = may_bulk_load.then(|| leased.fence_outermost(&self.frame.instance().catalog));
        let locks = StatementLocks { set: locks, frame: self.frame, txn: self.txn, pinned: &pin.schema };
        let locked = match plan {
            Ok(plan) => {
                authorize::authorize(&plan, self.frame, self.txn)?;
                let prepared = self.frame.statement.prepared_locks.as_deref();
                locks.try_lock(&plan, prepared, &ctx.schema, Some(&ctx.eval)).map(|related| (plan, related))
            }
            Err(error) => Err(locks.blocker_of(&error, source, ctx).ok_or(error)?),
        };
        let (plan, related) = locked.map_err(|blocker| {
            self.frame.statement.blocker = Some(blocker);
            Error::TableChanging
        })?;
        // The cluster may have become read-only just before the locks were granted.
        self.frame.identity.check_plan_writable(&plan)?;
        self.frame.check_plan_unreplicated(&plan, &ctx.schema)?;
        if let Some(open) = &mut self.txn.open {
            if plan.properties.writes || plan.properties.locks_rows || plan.properties.runs_programs {
                self.frame.statement.savepoint = Some(open.begin_statement(&self.frame.client).await?);
            }
            if matches!(plan.body, PlanBody::Query(_)) {
                if let Err(error) = open.check_readable(plan.tables())
                    && !Box::pin(open.can_read_despite_bulk_loads(&plan, &self.frame.client)).await?
                {
                    self.frame.statement.has_newer_table = true;
                    return Err(error);
                }
            } else if plan.properties.writes
                && ctx.txn.effective_lock(plan.properties.implicit_lock).is_none()
            {
                open.check_readable(plan.present_uses().filter(|used| !used.writes).map(|used| &used.table))?;
            }
            open.activity.add(&plan);
        }
        let named = plan.present_uses().map(|used| (&used.table, used.writes || used.locks_exclusively));
        self.hold_definitions(named.chain(related.iter().map(|(table, writes)| (table, *writes))), ctx, pin);
        // A statement that is bound to fail must not wait for locks or assign variables.
        if let Some(check) = self.txn.open.as_ref().and_then(|_| self.read_check(&plan, ctx)) {
            check.check().await?;
        }
        let is_historical = self.txn.open.as_ref().is_some_and(OpenTransaction::is_historical);
        if is_historical || plan.reads_past() {
            Box::pin(past::begin_reads(&plan, is_historical, ctx)).await?;
        }
        // A cached plan brings its rules along.
        if plan.properties.writes && ctx.rules.get().is_none() {
            let related: Vec<_> =
                plan.changed_tables().flat_map(|table| ctx.schema.related_tables(table)).collect();
            let (rules, bytes) =
                measure(|| bind_all_rules(plan.changed_tables().chain(&related), ctx.bind_context(&[])));
            let _ = ctx.rules.set(rules?);
            planning::keep_charged(bytes, ctx)?;
        }
        if plan.properties.accesses_files && !plan.properties.writes {
            Box::pin(self.frame.state.permit_effects()).await?;
        }
        if self.frame.settings().traces_plans && matches!(source, Source::Statement(_)) {
            self.trace_plan(request, &plan);
        }
        self.frame.state.plan_from_binding.store(plan.from_binding, Ordering::Relaxed);
        self.frame.state.connection.set_plan(Arc::clone(&plan), ctx);
        plan_counters::count(&plan, &mut self.frame.state.connection.status.lock().counters);
        let output = if plan.properties.may_block {
            Box::pin(execute_on_thread(Arc::clone(&plan), Arc::clone(ctx))).await
        } else {
            tokio::select! {
                biased;
                output = source.execute(&plan, ctx) => output,
                () = interruption(ctx) => return Err(Error::QueryInterrupted),
            }
        };
        let output = match self.read_check(&plan, ctx) {
            Some(check) => check.apply(output).await?,
            None => output?,
        };
        if let Output::Rows { schema, rows } = output {
            let into = match source {
                Source::Statement(Statement::Query(query)) => query.into.as_ref(),
                Source::Statement(Statement::Explain(explain)) => explain.into.as_ref(),
                _ => None,
            };
            let Some(into) = into else {
                let is_locking_read = plan.properties.locks_rows && !plan.properties.writes;
                if is_locking_read && self.txn.open.is_none() && !matches!(rows, ResultRows::Stream(_)) {
                    // The commit validates the locks, and the statement can run again as long as no row was
                    // sent. The caller's `finish` or `abort` finds the transaction ended.
                    Box::pin(self.finish(ctx)).await?;
                }
                return Ok(Outcome::Rows(ResultSet { schema, rows, context: Arc::clone(ctx) }));
            };
            boxed(|| select_into::store(into, &schema, rows, ctx, self.frame)).await?;
        }
        self.finish(ctx).await?;
        Ok(Outcome::Done(Arc::clone(ctx)))
    }

    /// Finishes a successful statement, and commits it if it is an autocommit statement.
    ///
    /// # Errors
    ///
    /// Fails if the commit fails or the writes cannot be spilled.
    pub async fn finish(&mut self, ctx: &StatementContext) -> Result<()> {
        if self.txn.scope() != Some(TransactionScope::Statement) {
            return self.finish_statement(ctx).await;
        }
        Box::pin(async {
            let finished = self.finish_statement(ctx).await;
            match &finished {
                Ok(()) => self.commit_open(Some(ctx)).await?,
                Err(error) => self.abort(ctx, error).await,
            }
            finished
        })
        .await
    }

    /// Commits the open transaction, if any. `ctx` is given if it is that of an autocommit statement.
    ///
    /// # Errors
    ///
    /// Fails if the commit fails, which ends the transaction too.
    pub async fn commit_open(&mut self, ctx: Option<&StatementContext>) -> Result<()> {
        let is_session_transaction = self.txn.scope() == Some(TransactionScope::Session);
        let Some(open) = self.txn.open.take() else { return Ok(()) };
        if open.is_visible() {
            self.txn.outcome = Some(false);
        }
        let instance = self.frame.instance();
        if let Some(txn) = open.started_transaction().filter(|_| self.frame.state.connection.is_applier())
            && let Err(error) = Box::pin(self.frame.fence_commit(txn)).await
        {
            open.abort().await?;
            return Err(error);
        }
        let gate =
            open.gate(&instance.catalog, &self.frame.state.connection.leased_locks, Some(&self.frame.cancel));
        let admission = async {
            let Some((gate, txn)) = gate.as_ref().zip(open.started_transaction()) else { return Ok(None) };
            // An autocommit statement still holds its global lock.
            let lock = if is_session_transaction && open.has_write_locks() {
                Some(self.frame.lock_commit(open.definitions()).await?)
            } else {
                None
            };
            self.frame.identity.check_commit_writable(txn)?;
            self.frame.check_commit_unreplicated(&open)?;
            gate.wait().await.map(|()| lock)
        };
        let _lock = match admission.await {
            Ok(lock) => lock,
            Err(error) => {
                open.abort().await?;
                if matches!(error, Error::Deadlock | Error::LockWaitTimeout) {
                    self.txn.pass_on_locks(open, &self.frame.settings());
                }
                return Err(error);
            }
        };
        if let Some(txn) = open.started_transaction().filter(|_| self.frame.skips_binlog())
            && let Err(error) = Box::pin(mark_unlogged(txn)).await
        {
            open.abort().await?;
            return Err(error);
        }
        let gate = gate.map(|gate| permits::commit_gate(gate, self.frame, self.txn, ctx));
        match open.commit(gate).await {
            Ok(commit_ts) => {
                if let Some(txn) = open.started_transaction().filter(|_| commit_ts.is_some()) {
                    self.frame.state.connection.record_commit(txn, is_session_transaction);
                }
                instance.statistics.record_changes(open.changes());
                if open.is_visible() {
                    self.txn.outcome = Some(true);
                }
                Ok(())
            }
            // The transaction stalled until its locks expired and others rolled them back.
            Err(rutile_client::Error::WriteConflict { .. } | rutile_client::Error::Aborted { .. })
                if open.is_pessimistic() =>
            {
                Err(Error::LockLost)
            }
            Err(error) => {
                let schema = instance.catalog.snapshot();
                let eval = rutile_expr::EvalContext::default();
                let error =
                    commit_error(error, &schema, &self.frame.client, &eval, open.started_transaction()).await;
                if error == Error::ResultUndetermined {
                    self.txn.is_undetermined = true;
                    Box::pin(undetermined::outlast_commit(instance)).await;
                }
                Err(error)
            }
        }
    }

    async fn finish_statement(&mut self, ctx: &StatementContext) -> Result<()> {
        if let Some(txn) = ctx.txn.active_transaction() {
            txn.check_spill()?;
        }
        // A bulk load has checked before it published its rows.
        if ctx.past.tables.get().is_some()
            && !is_publishing(ctx)
            && let Err(error) = Box::pin(ctx.check_past_intact()).await
        {
            Box::pin(self.abort(ctx, &error)).await;
            return Err(error);
        }
        if !ctx.txn.is_explicit()
            && let Some(txn) = ctx.txn.active_transaction()
            // A bulk load ends the transaction itself.
            && !txn.is_ended()
        {
            let gate = txn.is_dirty().then(|| {
                SchemaGate::new(
                    &self.frame.instance().catalog,
                    ctx.lease.expirations,
                    &self.frame.state.connection.leased_locks,
                    None,
                    Some(ctx.cancel.clone()),
                )
            });
            if let Some(gate) = &gate {
                Box::pin(gate.wait()).await?;
                if self.frame.state.connection.is_applier() {
                    Box::pin(self.frame.fence_commit(txn)).await?;
                }
                if self.frame.skips_binlog() {
                    Box::pin(mark_unlogged(txn)).await?;
                }
            }
            self.frame.writes_hot_row |= txn.locker().has_unconfirmed_reads();
            let gate = gate.map(|gate| permits::commit_gate(gate, self.frame, self.txn, Some(ctx)));
            let committed = txn.commit_with_gate(gate).await;
            if matches!(committed, Ok(Some(_))) {
                self.frame.state.connection.record_commit(txn, false);
            }
            if let Err(error) = committed {
                if matches!(error, rutile_client::Error::ResultUndetermined(_)) {
                    self.txn.is_undetermined = true;
                    Box::pin(undetermined::outlast_commit(self.frame.instance())).await;
                }
                let client = &self.frame.client;
                return Err(Box::pin(commit_error(error, &ctx.schema, client, &ctx.eval, Some(txn))).await);
            }
        }
        // Only a statement that may write or lock has a savepoint.
        if ctx.txn.is_explicit()
            && self.frame.statement.savepoint.is_some()
            && let Err(error) = ctx.spill_writes().await
        {
            Box::pin(self.abort(ctx, &error)).await;
            return Err(error);
        }
        let changes = ctx.effects.take_changes();
        match &mut self.txn.open {
            Some(open) if ctx.txn.is_explicit() && self.frame.invocation.is_none() => {
                open.add_changes(changes)
            }
            _ => self.frame.instance().statistics.record_changes(&changes),
        }
        if ctx.effects.generated_id() != 0 {
            let id = ctx.effects.generated_id();
            self.frame.state.last_insert_id.store(id, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Rolls back the changes of a statement that failed with `error`. A deadlock or a lost lock rolls back
    /// the whole transaction.
    pub async fn abort(&mut self, ctx: &StatementContext, error: &Error) {
        if *error == Error::Deadlock
            && let Some((report, waits)) = rutile_executor::system_tables::deadlock_report(ctx).await
        {
            *self.frame.instance().last_deadlock.lock() = Some(report);
            for wait in waits {
                self.frame.instance().lock_waits.add(wait);
            }
        }
        let savepoint = self.frame.statement.savepoint.take();
        if ctx.txn.is_explicit() {
            match (&self.txn.open, savepoint) {
                (Some(_), _)
                    if matches!(error, Error::Deadlock | Error::LockLost)
                        || self.txn.scope() == Some(TransactionScope::Statement) =>
                {
                    self.abort_on_deadlock().await;
                }
                (Some(open), Some(savepoint)) => open.undo_statement(savepoint).await,
                _ => {}
            }
        } else if let Some(txn) = ctx.txn.active_transaction() {
            // A commit whose result is unknown must not be rolled back.
            if *error != Error::ResultUndetermined
                && let Err(error) = txn.rollback().await
            {
                tracing::debug!(%error, "failed to roll back a statement");
            }
        }
    }

    /// Rolls back the whole transaction of a deadlock victim and returns the deadlock error.
    async fn abort_on_deadlock(&mut self) -> Error {
        // The error of a function or trigger reaches the invoking statement, which rolls back.
        if self.frame.invocation.is_none()
            && let Err(error) = self.txn.rollback().await
        {
            tracing::debug!(%error, "failed to roll back after a deadlock");
        }
        Error::Deadlock
    }

    /// Starts a timer that cancels a SELECT after `max_execution_time`, or after the time given by its hint.
    fn time_limit(&self, statement: &Statement) -> Option<TimeLimit> {
        let Statement::Query(query) = statement else { return None };
        let hinted = rutile_planner::binder::hints::execution_time_ms(query);
        let limit_ms = hinted.unwrap_or_else(|| self.frame.settings().max_execution_ms);
        if limit_ms == 0 || !self.frame.call_stack.is_empty() {
            return None;
        }
        let connection = Arc::clone(&self.frame.state.connection);
        let cancel = self.frame.cancel.clone();
        let exceeded = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&exceeded);
        let task = tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(limit_ms)).await;
            flag.store(true, Ordering::Relaxed);
            connection.kill_query();
            cancel.cancel();
        });
        Some(TimeLimit { task, exceeded })
    }
}

/// Execution timer of a statement. Dropping it stops the timer.
struct TimeLimit {
    task: JoinHandle<()>,
    exceeded: Arc<AtomicBool>,
}

impl TimeLimit {
    /// Returns whether the statement exceeded its time limit.
    fn is_exceeded(&self) -> bool {
        self.exceeded.load(Ordering::Relaxed)
    }
}

impl Drop for TimeLimit {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Returns whether the statement is a bulk load that has ended its transaction in order to publish its rows.
/// As with a commit, only the load itself can tell from then on whether it has taken effect.
fn is_publishing(ctx: &StatementContext) -> bool {
    !ctx.txn.is_explicit() && ctx.txn.active_transaction().is_some_and(Transaction::is_ended)
}

/// Completes when the statement is cancelled, unless its execution must not be dropped any more.
async fn interruption(ctx: &StatementContext) {
    ctx.cancel.cancelled().await;
    if is_publishing(ctx) {
        std::future::pending::<()>().await;
    }
}

/// Runs a plan that may block to completion on a new thread, so that it stalls no runtime worker and this
/// task can keep watching the client. A thread pool would let enough sleeping statements hold up all others.
async fn execute_on_thread(plan: Arc<Plan>, ctx: Arc<StatementContext>) -> Result<Output> {
    let execution = async move {
        let materialized = async {
            Ok(match rutile_executor::execute(&plan, &ctx).await? {
                Output::Done => Output::Done,
                Output::Rows { schema, rows } => {
                    Output::Rows { schema, rows: ResultRows::Batches(rows.collect(&ctx.memory).await?.0) }
                }
            })
        };
        // As in MySQL, an interrupted SLEEP or GET_LOCK returns a value unless the statement uses tables.
        if plan.uses.is_empty() {
            return materialized.await;
        }
        let output = tokio::select! {
            biased;
            output = materialized => output,
            () = interruption(&ctx) => Err(Error::QueryInterrupted),
        };
        if !is_publishing(&ctx) {
            ctx.check_cancelled()?;
        }
        output
    };
    let runtime = Handle::current();
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let thread =
        std::thread::Builder::new().name("blocking-statement".to_owned()).stack_size(THREAD_STACK_BYTES);
    let task = cpu::current().unwrap_or_else(cpu::Task::new);
    thread
        .spawn(move || drop(sender.send(cpu::paced(task, || runtime.block_on(execution)))))
        .map_err(|error| Error::internal(format!("cannot start a thread for the statement: {error}")))?;
    receiver.await.unwrap_or_else(|_| Err(Error::internal("the statement's thread panicked")))
}

/// Returns whether a statement that has a plan can refer to a table.
pub(crate) fn may_use_tables(statement: &Statement) -> bool {
    Source::Statement(statement).may_use_tables()
}

impl<'a> Source<'a> {
    /// Executes the plan of the source.
    fn execute(self, plan: &'a Plan, ctx: &'a Arc<StatementContext>) -> BoxFuture<'a, Result<Output>> {
        match self {
            Source::Reversal(reversal) => {
                Box::pin(async move { reversal.apply(ctx).await.map(|()| Output::Done) })
            }
            Source::Statement(_) | Source::Filter { .. } => rutile_executor::execute(plan, ctx),
        }
    }

    /// Returns whether the source can refer to a table, and therefore opens a transaction when autocommit is
    /// off. The transaction determines the schema, so this must be known before binding.
    fn may_use_tables(self) -> bool {
        let is_subquery = &mut Expr::is_subquery;
        match self {
            Source::Statement(Statement::Query(query)) => match &query.body {
                SetExpr::Select(select) if select.from.is_empty() => query.any_expr(is_subquery),
                SetExpr::Values(_) => query.any_expr(is_subquery),
                _ => true,
            },
            Source::Statement(Statement::Do(exprs)) => exprs.iter().any(|expr| expr.any(is_subquery)),
            Source::Statement(Statement::Explain(_)) => false,
            Source::Statement(_) | Source::Reversal(_) => true,
            Source::Filter { condition, .. } => condition.any(is_subquery),
        }
    }

    fn is_write(self) -> bool {
        use Statement as S;
        matches!(self, Source::Statement(S::Insert(_) | S::Update(_) | S::Delete(_) | S::LoadData(_)))
    }

    /// Returns whether strict `sql_mode` turns invalid values into errors. It does for data-changing
    /// statements without IGNORE.
    fn is_strict(self) -> bool {
        match self {
            Source::Statement(Statement::Insert(insert)) => !insert.ignore,
            Source::Statement(Statement::Update(update)) => !update.ignore,
            Source::Statement(Statement::Delete(delete)) => !delete.ignore,
            Source::Statement(Statement::LoadData(load)) => {
                !load.local && load.on_conflict != LoadConflict::Ignore
            }
            _ => false,
        }
    }
}
