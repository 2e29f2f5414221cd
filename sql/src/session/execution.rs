//! Execution of planned statements: plans and runs a statement, retries it after a conflict, and commits or
//! rolls it back.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use arrow::record_batch::RecordBatch;
use rutile_client::{Savepoint, TxnMode};
use rutile_expr::types::FieldType;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use super::transaction::OpenTransaction;
use super::{OkInfo, QueryResult, ResultSet, Session, StatementRequest};
use crate::instance::Counters;
use crate::plan_cache::CachedPlan;
use rutile_catalog::metadata_lock::SchemaPin;
use rutile_catalog::model::{TableAccess, TableId, TableInfo};
use rutile_catalog::privilege::Privileges;
use rutile_catalog::service::commit_gate::SchemaGate;
use rutile_error::{Error, Result};
use rutile_executor::dml::load_data;
use rutile_executor::into_file;
use rutile_parser::ast::{IntoClause, LoadConflict, Query, SetExpr, Statement};
use rutile_planner::binder::BindContext;
use rutile_planner::context::{IsolationLevel, Output, ResultRows, StatementContext, StatementTxn};
use rutile_planner::plan::{Plan, SchemaRef};

/// Maximum number of attempts for a statement that conflicts with other transactions.
const ATTEMPTS_MAX: u32 = 30;
/// A transaction that waits this long for a schema change, while a schema change waits for it, is treated as
/// deadlocked.
const DDL_DEADLOCK_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of optimistic attempts of an autocommit statement. Later attempts are pessimistic, so they cannot
/// hit write conflicts.
const OPTIMISTIC_ATTEMPTS_MAX: u32 = 3;

impl Session {
    /// Plans and runs a statement up to the point where its result is available.
    pub(super) async fn run(
        &mut self,
        statement: Arc<Statement>,
        request: StatementRequest,
        cancel: CancellationToken,
    ) -> Result<QueryResult> {
        self.count_statement(&statement);
        if uses_tables(&statement) {
            self.instance.catalog.catch_up().await;
            self.open_implicitly();
        }
        if let Some(open) = &mut self.open_txn {
            open.pin(&self.instance.catalog, self.connection.id);
        }
        self.time_limit = self.time_limit(&statement, &cancel);
        let locks_reads = self.open_txn.as_ref().is_some_and(OpenTransaction::locks_reads);
        let writes = writes(&statement) || locks_reads;
        let strict = strict_mode_applies(&statement);
        let autocommit_read_only = uses_tables(&statement) && self.take_autocommit_read_only();
        let start = Instant::now();
        let mut attempts = 0;
        let mut schema_reloaded = false;
        let mut retry_txn = None;
        loop {
            attempts += 1;
            // Pin the schema so that DDL can see that this statement may be using it.
            let pin = self.instance.catalog.pin();
            let version = pin.schema.version();
            let savepoint = match &self.open_txn {
                Some(open) if writes => Some(open.begin_statement(&self.client).await?),
                _ => None,
            };
            let txn = match retry_txn.take() {
                Some(txn) => txn,
                None => self.statement_txn(&statement, writes, attempts, autocommit_read_only),
            };
            let ctx = Arc::new(self.context(txn, &request, strict, cancel.clone()));
            let error = match self.plan_and_run(&statement, &request, &ctx, pin).await {
                Ok(result) => return Ok(result),
                Err(error) => error,
            };
            if error == Error::RowsChanged && !cancel.is_cancelled() {
                // The statement keeps its locks, so the rows cannot change again before the retry.
                match (&self.open_txn, savepoint) {
                    (Some(open), Some(savepoint)) => open.prepare_retry(savepoint),
                    _ => retry_txn = Some(ctx.txn.for_retry()),
                }
                Counters::increment(&self.instance.counters.retries);
                self.warnings.clear();
                attempts -= 1;
                continue;
            }
            Box::pin(self.rollback_statement(&ctx, savepoint, &error)).await;
            if error == Error::TableChanging && !cancel.is_cancelled() {
                drop(ctx);
                match self.await_schema(version, start, &cancel).await {
                    Err(Error::Deadlock) => return Err(Box::pin(self.abort_on_deadlock()).await),
                    result => result?,
                }
                attempts -= 1;
                continue;
            }
            if !schema_reloaded && self.reload_schema_if_missing(&error).await {
                schema_reloaded = true;
                self.warnings.clear();
                continue;
            }
            if !self.may_retry(&error, !ctx.txn.is_explicit(), attempts) || cancel.is_cancelled() {
                return Err(error);
            }
            Counters::increment(&self.instance.counters.retries);
            self.warnings.clear();
            tokio::time::sleep(retry_backoff(attempts)).await;
        }
    }

    /// Waits for the next schema version. A transaction that holds metadata locks waits no longer than the
    /// row lock timeout, because others may be waiting for it.
    async fn await_schema(&self, version: i64, start: Instant, cancel: &CancellationToken) -> Result<()> {
        let settings = self.settings();
        let limit = Duration::from_millis(match &self.open_txn {
            Some(open) if open.holds_metadata_locks() => settings.lock_wait_timeout_ms,
            _ => settings.table_wait_timeout_ms,
        });
        let _stage = self.connection.stage.enter("Waiting for table metadata lock");
        while self.instance.catalog.snapshot().version() == version {
            if start.elapsed() > limit {
                return Err(Error::TableChanging);
            }
            if start.elapsed() > DDL_DEADLOCK_TIMEOUT && self.blocks_ddl() {
                return Err(Error::Deadlock);
            }
            if cancel.is_cancelled() {
                return Err(Error::QueryInterrupted);
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        Ok(())
    }

    /// Returns whether a schema change is waiting for the open transaction.
    fn blocks_ddl(&self) -> bool {
        self.open_txn.as_ref().is_some_and(|open| open.blocks_ddl(&self.instance.catalog.snapshot()))
    }

    fn count_statement(&self, statement: &Statement) {
        let counters = &self.instance.counters;
        match statement {
            Statement::Query(_) => Counters::increment(&counters.com_select),
            Statement::Insert(_) | Statement::LoadData(_) => Counters::increment(&counters.com_insert),
            Statement::Update(_) => Counters::increment(&counters.com_update),
            Statement::Delete(_) => Counters::increment(&counters.com_delete),
            _ => {}
        }
    }

    /// Returns whether an autocommit statement runs as a READ ONLY transaction. Consumes the settings that
    /// SET TRANSACTION made for the next transaction.
    fn take_autocommit_read_only(&mut self) -> bool {
        if self.open_txn.is_some() {
            return false;
        }
        let (_, read_only) = std::mem::take(&mut self.next_transaction);
        read_only.unwrap_or_else(|| self.settings().read_only)
    }

    fn statement_txn(
        &self,
        statement: &Statement,
        writes: bool,
        attempts: u32,
        autocommit_read_only: bool,
    ) -> StatementTxn {
        let client = &self.client;
        match &self.open_txn {
            Some(open) => open.statement(client, writes),
            None => {
                let locks = attempts > OPTIMISTIC_ATTEMPTS_MAX || locks_rows(statement);
                let mode = if locks { TxnMode::Pessimistic } else { TxnMode::Optimistic };
                let settings = self.settings();
                let serializable = writes && settings.isolation == IsolationLevel::Serializable;
                let txn = StatementTxn::autocommit(client.clone(), mode, autocommit_read_only);
                let txn = txn.with_lock_wait(settings.lock_wait_timeout_ms);
                let txn = if serializable { txn.serializable() } else { txn };
                // A stale read must not go back before the last schema change, because older data may not
                // match the schema.
                let schema_age_s = self.instance.catalog.unchanged_for().as_secs();
                let allows_stale_read = schema_age_s > settings.read_staleness_s;
                txn.read_from(
                    settings.read_from,
                    if allows_stale_read { settings.read_staleness_s } else { 0 },
                )
            }
        }
    }

    async fn plan_and_run(
        &mut self,
        statement: &Arc<Statement>,
        request: &StatementRequest,
        ctx: &Arc<StatementContext>,
        pin: SchemaPin,
    ) -> Result<QueryResult> {
        if let Statement::LoadData(load) = &**statement {
            self.check_statement(statement)?;
            let bind_ctx = BindContext { statement: ctx, param_types: &[] };
            let target = rutile_planner::binder::load_target(load, bind_ctx)?;
            let table = Arc::clone(&target.table);
            self.check_lock(&target.db, &table)?;
            let related = ctx.schema.related_tables(&table);
            self.acquire_metadata_locks(std::iter::once(&table).chain(&related), ctx, pin)?;
            bind_rules(std::iter::once(&table).chain(&related), ctx)?;
            let defaults = rutile_planner::binder::bind_defaults("", &table, bind_ctx)?;
            let text = load_data::text_type(load)?;
            let fields: Vec<_> = load_data::target_variables(load).map(|name| (name, text.clone())).collect();
            let set = rutile_planner::binder::bind_load(&target, &fields, &load.assignments, bind_ctx)?;
            Box::pin(load_data::execute(load, target, defaults, set, ctx)).await?;
            self.end_execution(ctx).await?;
            return Ok(QueryResult::Ok(self.effects_ok(ctx)));
        }
        let plan = self.plan(statement, request, ctx)?;
        let related: Vec<_> =
            plan.changed_tables().flat_map(|table| ctx.schema.related_tables(table)).collect();
        if let (Statement::Query(_), Some(open)) = (&**statement, &self.open_txn) {
            open.check_readable(plan.tables(), &pin.schema)?;
        }
        self.acquire_metadata_locks(plan.tables().chain(&related), ctx, pin)?;
        bind_rules(plan.changed_tables().chain(&related), ctx)?;
        self.check_plan(&plan)?;
        self.check_locks(&plan)?;
        if let Some(open) = &mut self.open_txn {
            open.activity.add(&plan);
        }
        if self.settings().traces_plans {
            self.trace_plan(request, &plan);
        }
        self.state.plan_from_binding.store(plan.from_binding, Ordering::Relaxed);
        self.connection.set_plan(Arc::clone(&plan), &ctx.txn);
        let output = match may_block(statement, &request.text) {
            true => run_blocking(Arc::clone(&plan), Arc::clone(ctx)).await?,
            false => tokio::select! {
                biased;
                output = rutile_executor::execute(&plan, ctx) => output?,
                () = ctx.cancel.cancelled() => return Err(Error::QueryInterrupted),
            },
        };
        let (schema, rows) = match output {
            Output::Rows { schema, rows } => (schema, rows),
            Output::Done => {
                self.end_execution(ctx).await?;
                return Ok(QueryResult::Ok(self.effects_ok(ctx)));
            }
        };
        match &**statement {
            Statement::Query(query) if query.into.is_some() => {
                Box::pin(self.select_into(query, &schema, rows, ctx)).await?;
                self.end_execution(ctx).await?;
                Ok(QueryResult::Ok(self.effects_ok(ctx)))
            }
            Statement::Do(_) => {
                rows.collect(&ctx.memory).await?;
                self.end_execution(ctx).await?;
                Ok(QueryResult::Ok(self.ok()))
            }
            _ => Ok(QueryResult::Rows(ResultSet { schema, rows, context: Arc::clone(ctx) })),
        }
    }

    /// Takes metadata locks on the statement's tables and releases the pin on the whole schema.
    fn acquire_metadata_locks<'t>(
        &self,
        tables: impl Iterator<Item = &'t Arc<TableInfo>> + Clone,
        ctx: &StatementContext,
        pin: SchemaPin,
    ) -> Result<()> {
        if tables.clone().any(|table| table.access(ctx.locks) == TableAccess::None) {
            return Err(Error::TableChanging);
        }
        match &self.open_txn {
            Some(open) => open.touch(tables),
            None => {
                let txn_schema = self.instance.catalog.begin_transaction(self.connection.id);
                txn_schema.touch(tables);
                ctx.hold_metadata_locks(txn_schema);
            }
        }
        drop(pin);
        Ok(())
    }

    /// Converts an already materialized output into a query result.
    pub(super) fn output_to_result(&mut self, output: Output, ctx: Arc<StatementContext>) -> QueryResult {
        match output {
            Output::Done => QueryResult::Ok(self.effects_ok(&ctx)),
            Output::Rows { schema, rows } => QueryResult::Rows(ResultSet { schema, rows, context: ctx }),
        }
    }

    /// Returns the statement's cached plan if it is still valid, or builds a new one.
    fn plan(
        &mut self,
        statement: &Statement,
        request: &StatementRequest,
        ctx: &StatementContext,
    ) -> Result<Arc<Plan>> {
        if ctx.txn.locks_reads() {
            // Plans of other transactions lock nothing.
            return Ok(Arc::new(plan_without_stalling(statement, &request.text, request.params.len(), ctx)?));
        }
        if let Some(plan) = self.cached_non_prepared_plan(request, ctx) {
            self.record_plan_cache_hit();
            return Ok(plan);
        }
        let Some(id) = request.prepared else {
            let text = request.text.clone();
            return Ok(Arc::new(self.plan_with_baseline(
                statement,
                (request, &text),
                request.params.len(),
                ctx,
            )?));
        };
        let in_transaction = self.open_txn.is_some();
        let prepared = self.prepared.get(id, "mysqld_stmt_execute")?;
        if let Some(cached) = &prepared.plan
            && cached.key.matches(ctx, in_transaction)
            && cached.plan.accepts(&ctx.eval.params)
        {
            let plan = Arc::clone(&cached.plan);
            self.record_plan_cache_hit();
            return Ok(plan);
        }
        let (text, params) = (prepared.text.clone(), prepared.params);
        let plan = Arc::new(self.plan_with_baseline(statement, (request, &text), params, ctx)?);
        let prepared = self.prepared.get(id, "mysqld_stmt_execute")?;
        prepared.plan = plan.cacheable.then(|| CachedPlan::new(&plan, ctx, in_transaction));
        Ok(plan)
    }

    /// Finishes a successful statement, and commits it if it is an autocommit statement.
    pub(super) async fn end_execution(&mut self, ctx: &StatementContext) -> Result<()> {
        if let Some(table) = ctx.effects.changed_temporary() {
            let written = ctx.txn.active_transaction().map_or(0, |txn| txn.memory_bytes());
            self.temporary.charge(written).map_err(|_| table_full(table, ctx))?;
        }
        if !ctx.txn.is_explicit()
            && let Some(txn) = ctx.txn.active_transaction()
        {
            let gate =
                txn.is_dirty().then(|| SchemaGate::new(&self.instance.catalog, ctx.lease_expirations, None));
            if let Some(gate) = &gate {
                gate.wait().await?;
            }
            let committed = Box::pin(txn.commit_with_gate(gate.map(|gate| gate as _))).await;
            if let Err(error) = committed {
                self.released |= matches!(error, rutile_client::Error::ResultUndetermined(_));
                let client = &self.client;
                return Err(super::transaction::commit_error(
                    error,
                    &ctx.schema,
                    client,
                    &ctx.eval,
                    Some(txn),
                )
                .await);
            }
        }
        if ctx.txn.is_explicit()
            && let Some(open) = &mut self.open_txn
        {
            if open.isolation() == IsolationLevel::ReadCommitted
                && let Some(txn) = open.started_transaction()
            {
                // Release the locks on rows that matched in an earlier attempt but no longer do. On failure
                // they are released when the transaction ends.
                if let Err(error) = txn.release_unused_locks().await {
                    tracing::debug!(%error, "failed to release locks of an earlier attempt");
                }
            }
            open.charge(&self.instance.memory)?;
        }
        let changes = ctx.effects.take_changes();
        match &mut self.open_txn {
            Some(open) if ctx.txn.is_explicit() => open.add_changes(changes),
            _ => self.instance.statistics.record_changes(&changes),
        }
        if ctx.effects.generated_id() != 0 {
            let id = ctx.effects.generated_id();
            self.state.last_insert_id.store(id, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Rolls back a statement that failed while its rows were being sent.
    pub(super) async fn abandon_execution(&mut self, ctx: &StatementContext, error: &Error) {
        Box::pin(self.rollback_statement(ctx, None, error)).await;
    }

    /// Rolls back the changes of a failed statement.
    async fn rollback_statement(
        &mut self,
        ctx: &StatementContext,
        savepoint: Option<Savepoint>,
        error: &Error,
    ) {
        if ctx.txn.is_explicit() {
            match (&self.open_txn, savepoint) {
                (Some(_), _) if *error == Error::Deadlock => drop(self.abort_on_deadlock().await),
                (Some(open), Some(savepoint)) => open.undo_statement(savepoint),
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
        if let Err(error) = self.rollback_open_txn().await {
            tracing::debug!(%error, "failed to roll back after a deadlock");
        }
        Error::Deadlock
    }

    /// Returns whether the statement can be retried: it conflicted with another transaction or a schema
    /// change, and the client has seen nothing that depends on it. `autocommit` is true if the statement was
    /// not part of a transaction. A deadlock victim inside a transaction is not retried, because its
    /// transaction was rolled back.
    fn may_retry(&self, error: &Error, autocommit: bool, attempts: u32) -> bool {
        let conflicted = matches!(error, Error::WriteConflict { .. } | Error::SchemaChanged)
            || *error == Error::Deadlock && autocommit;
        let is_retryable = self.open_txn.as_ref().is_none_or(OpenTransaction::is_pessimistic);
        conflicted && is_retryable && attempts < ATTEMPTS_MAX
    }

    /// Builds the OK response for a statement that changed rows.
    fn effects_ok(&mut self, ctx: &StatementContext) -> OkInfo {
        self.found_rows = ctx.effects.found_rows().unwrap_or(self.found_rows);
        OkInfo {
            affected_rows: ctx.effects.affected_rows(),
            insert_id: ctx.effects.insert_id(),
            info: ctx.effects.info(),
            ..self.ok()
        }
    }

    /// Starts a timer that cancels a SELECT after `max_execution_time`, or after the time given by its hint.
    fn time_limit(&self, statement: &Statement, cancel: &CancellationToken) -> Option<TimeLimit> {
        let Statement::Query(query) = statement else { return None };
        let hinted = rutile_planner::binder::hints::execution_time_ms(query);
        let limit_ms = hinted.unwrap_or_else(|| self.settings().max_execution_ms);
        if limit_ms == 0 {
            return None;
        }
        let connection = Arc::clone(&self.connection);
        let cancel = cancel.clone();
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

    /// Runs `SELECT … INTO` for user variables, OUTFILE and DUMPFILE.
    async fn select_into(
        &mut self,
        query: &Query,
        schema: &SchemaRef,
        rows: ResultRows,
        ctx: &StatementContext,
    ) -> Result<()> {
        let to_file = matches!(query.into, Some(IntoClause::Outfile { .. } | IntoClause::Dumpfile(_)));
        if to_file && !self.state.access().has_global(Privileges::FILE) {
            return Err(self.access_denied_error());
        }
        let names = match &query.into {
            Some(IntoClause::Vars(names)) => names,
            Some(IntoClause::Outfile { path, format }) => {
                let count = into_file::write(path, Some(format), schema, rows, ctx).await?;
                ctx.effects.add_affected(count);
                return Ok(());
            }
            Some(IntoClause::Dumpfile(path)) => {
                let count = into_file::write(path, None, schema, rows, ctx).await?;
                ctx.effects.add_affected(count);
                return Ok(());
            }
            None => return Err(Error::internal("query has no INTO clause")),
        };
        if names.len() != schema.len() {
            return Err(Error::WrongNumberOfColumns);
        }
        let (batches, _reservation) = rows.collect(&ctx.memory).await?;
        let count: usize = batches.iter().map(RecordBatch::num_rows).sum();
        let Some(first) = batches.iter().find(|batch| batch.num_rows() > 0) else {
            let warning = Error::SpFetchNoData;
            ctx.eval.warnings.push(
                rutile_expr::context::WarningLevel::Warning,
                warning.code(),
                warning.to_string(),
            );
            return Ok(());
        };
        for ((name, column), array) in names.iter().zip(&schema.columns).zip(first.columns()) {
            let datum = rutile_expr::array::datum_at(array, &column.ty, 0);
            let (datum, ty) = rutile_expr::timestamp::local_value(&ctx.eval.time_zone, datum, &column.ty);
            self.user_vars.set(name, datum, FieldType { not_null: false, ..ty });
        }
        if count > 1 {
            return Err(Error::TooManyRows);
        }
        ctx.effects.add_affected(count as u64);
        Ok(())
    }
}

/// Execution timer of a statement. Dropping it stops the timer.
pub(super) struct TimeLimit {
    task: JoinHandle<()>,
    exceeded: Arc<AtomicBool>,
}

impl TimeLimit {
    /// Returns whether the statement exceeded its time limit.
    pub(super) fn is_exceeded(&self) -> bool {
        self.exceeded.load(Ordering::Relaxed)
    }
}

impl Drop for TimeLimit {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Longest SQL text that is planned inline. A longer statement may join enough tables for planning to stall
/// other sessions.
const INLINE_PLANNING_BYTES_MAX: usize = 500;

/// Plans a statement. A long one is planned in `block_in_place`, so that other workers take over this
/// thread's tasks.
pub(super) fn plan_without_stalling(
    statement: &Statement,
    text: &[u8],
    params: usize,
    ctx: &StatementContext,
) -> Result<Plan> {
    let plan = || super::planning::plan(statement, params, ctx);
    let single_threaded = Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread;
    if single_threaded || text.len() <= INLINE_PLANNING_BYTES_MAX {
        plan()
    } else {
        tokio::task::block_in_place(plan)
    }
}

/// Returns whether the statement may block its thread while evaluating a row, as SLEEP, BENCHMARK and the
/// locking functions do.
fn may_block(statement: &Statement, text: &[u8]) -> bool {
    const BLOCKING_FUNCTIONS: [&[u8]; 3] = [b"sleep", b"benchmark", b"_lock"];
    let calls = |name: &&[u8]| text.windows(name.len()).any(|word| word.eq_ignore_ascii_case(name));
    matches!(statement, Statement::Query(_) | Statement::Do(_)) && BLOCKING_FUNCTIONS.iter().any(calls)
}

/// Runs a plan to completion on a blocking thread, so that this task can keep watching the client.
async fn run_blocking(plan: Arc<Plan>, ctx: Arc<StatementContext>) -> Result<Output> {
    let runtime = Handle::current();
    let execution = async move {
        match rutile_executor::execute(&plan, &ctx).await? {
            Output::Done => Ok(Output::Done),
            Output::Rows { schema, rows } => {
                Ok(Output::Rows { schema, rows: ResultRows::Batches(rows.collect(&ctx.memory).await?.0) })
            }
        }
    };
    let result = tokio::task::spawn_blocking(move || runtime.block_on(execution)).await;
    result.unwrap_or_else(|error| Err(Error::internal(error.to_string())))
}

/// Binds the row rules of the tables and stores them in the context for the write path.
fn bind_rules<'t>(tables: impl Iterator<Item = &'t Arc<TableInfo>>, ctx: &StatementContext) -> Result<()> {
    let bind_ctx = BindContext { statement: ctx, param_types: &[] };
    let mut bound = Vec::new();
    for table in tables.filter(|table| table.has_row_rules()) {
        bound.push((table.id, rutile_planner::binder::bind_rules(table, bind_ctx)?));
    }
    if !bound.is_empty() {
        let _ = ctx.rules.set(bound);
    }
    Ok(())
}

/// Returns error 1114 for a temporary table that exceeds the server's memory quota.
fn table_full(table: TableId, ctx: &StatementContext) -> Error {
    let name = ctx.schema.table_by_id(table).map_or("", |(_, table)| &table.name);
    Error::RecordFileFull { table: name.to_owned() }
}

/// Returns the delay before the next attempt.
fn retry_backoff(attempts: u32) -> Duration {
    Duration::from_micros(200 << attempts.min(8))
}

/// Returns whether the statement may change or lock rows.
fn writes(statement: &Statement) -> bool {
    match statement {
        Statement::Query(query) => !query.locking.is_empty(),
        Statement::Explain(explain) => explain.analyze,
        Statement::Do(_) => false,
        _ => true,
    }
}

/// Returns whether the statement is a locking read.
fn locks_rows(statement: &Statement) -> bool {
    matches!(statement, Statement::Query(query) if !query.locking.is_empty())
}

/// Returns whether the statement opens a transaction when autocommit is off.
fn uses_tables(statement: &Statement) -> bool {
    match statement {
        Statement::Query(query) => match &query.body {
            SetExpr::Select(select) => !select.from.is_empty(),
            SetExpr::Values(_) => false,
            SetExpr::Table(_) | SetExpr::Query(_) | SetExpr::SetOp { .. } => true,
        },
        Statement::Do(_) | Statement::Explain(_) => false,
        _ => true,
    }
}

/// Returns whether strict `sql_mode` turns invalid values into errors for this statement. It does for
/// data-changing statements without IGNORE.
fn strict_mode_applies(statement: &Statement) -> bool {
    match statement {
        Statement::Insert(insert) => !insert.ignore,
        Statement::Update(update) => !update.ignore,
        Statement::Delete(delete) => !delete.ignore,
        Statement::LoadData(load) => !load.local && load.on_conflict != LoadConflict::Ignore,
        _ => false,
    }
}
