//! The attempts of one statement. Each is prepared and then executed, and either step may ask for a
//! [`Restart`].

use std::ops::{ControlFlow, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rutile_client::{Transaction, TxnMode};
use rutile_cluster::metadata_lock::LockSet;
use rutile_cluster::schema_use::SchemaPin;
use rutile_error::{Error, Result};
use rutile_executor::context::{IsolationLevel, StatementContext, StatementTxn};
use rutile_expr::context::UserVarValues;
use rutile_planner::context::FastPath;
use rutile_planner::plan::logical::LockClause;
use rutile_planner::plan::{Plan, PlanProperties};
use rutile_schema::model::TableId;
use tokio_util::sync::CancellationToken;

use super::locks::Blocker;
use super::planning::{self, AnalysisLoads};
use super::retry::{self, ATTEMPTS_MAX, Failure, History, Mode, Needs};
use super::{Outcome, Runner, Source, StatementRequest, definitions, past, past_access};
use crate::instance::Counters;
use crate::transaction::{OpenTransaction, TransactionScope};

/// The state of a statement that lasts through all of its attempts.
struct Attempts {
    cancel: CancellationToken,
    /// The characteristics of the statement's own transaction. Only an autocommit statement uses them.
    autocommit: Characteristics,
    /// The metadata locks.
    locks: Arc<LockSet>,
    /// The number of the current attempt, which counts towards [`ATTEMPTS_MAX`].
    number: u32,
    history: History,
    /// The AUTO_INCREMENT values that the previous attempt reserved. The next attempt reuses them, so that a
    /// retry leaves no gap.
    reserved_ids: Option<(TableId, RangeInclusive<u64>)>,
    /// Whether the statement is a snapshot read that has met a table which is newer than the snapshot.
    reads_before_bulk_loads: bool,
    /// Whether the statement has waited for a metadata lock or a schema change.
    was_blocked: bool,
    loads: AnalysisLoads,
    /// The user variables and `LAST_INSERT_ID()` from before the current attempt. `None` if the plan cannot
    /// assign them.
    saved_variables: Option<(UserVarValues, u64)>,
}

/// The settings of a transaction that `SET TRANSACTION` chooses.
#[derive(Clone, Copy)]
struct Characteristics {
    isolation: IsolationLevel,
    read_only: bool,
}

/// An attempt that is ready to execute.
struct Prepared {
    /// The plan, or the error of planning. The attempt reports that error, unless its cause is a table that
    /// is being changed: then the statement waits for the change and plans again.
    plan: Result<Arc<Plan>>,
    properties: PlanProperties,
    mode: Mode,
    ctx: Arc<StatementContext>,
    /// Lets DDL see that the statement may be using the schema.
    pin: SchemaPin,
}

/// The reason why a statement starts again with planning.
enum Restart {
    /// Planning has missed the analyses of some tables, which must be loaded first.
    MissingAnalyses,
    /// Planning has missed the position of the binary log, which is known now.
    BinlogPosition,
    /// The statement must first wait for a metadata lock or a schema change.
    Blocked(Blocker),
    /// A snapshot read has met a table that is newer than its snapshot, perhaps only because of a bulk load.
    NewerTable,
    /// The attempt has conflicted with another transaction or a schema change.
    Conflict {
        history: History,
        delay: Option<Duration>,
        /// The number of attempts that the failed attempt uses up; see [`retry::cost`].
        cost: u32,
    },
}

impl Runner<'_> {
    /// Runs the pipeline until an attempt succeeds or fails with an error that is not retried.
    pub(super) async fn run_source(
        &mut self,
        source: Source<'_>,
        request: &StatementRequest,
    ) -> Result<Outcome> {
        let mut attempts = self.begin_attempts(source).await?;
        loop {
            let restart = match self.prepare(source, request, &mut attempts).await {
                ControlFlow::Continue(prepared) => {
                    match self.execute(source, request, prepared, &mut attempts).await? {
                        ControlFlow::Continue(outcome) => return Ok(outcome),
                        ControlFlow::Break(restart) => restart,
                    }
                }
                ControlFlow::Break(restart) => restart,
            };
            Box::pin(self.restart(restart, &mut attempts)).await?;
            self.reset_warnings(request);
            self.restore_variables(&mut attempts);
        }
    }

    /// Waits for a current catalog, and opens the session's transaction if autocommit is off.
    async fn begin_attempts(&mut self, source: Source<'_>) -> Result<Attempts> {
        let cancel = self.frame.cancel.clone();
        let mut autocommit = Characteristics { isolation: IsolationLevel::RepeatableRead, read_only: false };
        if source.may_use_tables() {
            let catalog = &self.frame.instance().catalog;
            if !catalog.is_current() && !self.frame.statement.accepts_outdated_catalog {
                let current = Box::pin(cancel.run_until_cancelled(catalog.await_current())).await;
                current.ok_or(Error::QueryInterrupted)??;
            }
            if !matches!(source, Source::Reversal(_)) {
                self.txn.open_implicitly(&self.frame.settings());
            }
            if self.txn.open.is_none() {
                autocommit = self.take_autocommit_characteristics();
            }
        }
        Ok(Attempts {
            cancel,
            autocommit,
            locks: Arc::new(self.frame.locks.new_set()),
            number: 1,
            history: History::None,
            reserved_ids: None,
            reads_before_bulk_loads: false,
            was_blocked: false,
            loads: AnalysisLoads::default(),
            saved_variables: None,
        })
    }

    /// Plans an attempt, and gives it a context and a transaction.
    async fn prepare(
        &mut self,
        source: Source<'_>,
        request: &StatementRequest,
        attempts: &mut Attempts,
    ) -> ControlFlow<Restart, Prepared> {
        let catalog = &self.frame.instance().catalog;
        let pin = catalog.pin();
        if let Some(open) = &mut self.txn.open {
            open.pin(catalog, catalog.membership().lease(), &pin.schema, &self.frame.locks);
        }
        // The block keeps the large context out of the future's later states.
        let mut prepared = {
            let txn = self.txn.for_metadata(&self.frame.client);
            let is_strict = source.is_strict() || request.is_assigned;
            let mut ctx = self.frame.context(self.txn, txn, request, is_strict);
            ctx.locks = Some(Arc::clone(&attempts.locks));
            if let Some(open) = self.txn.open.as_ref().filter(|_| attempts.reads_before_bulk_loads)
                && let Some(schema) = open.before_bulk_loads(&ctx.schema)
            {
                ctx.schema = schema;
            }
            attempts.loads.provide(&mut ctx);
            let mut plan = self.plan(source, request, &mut ctx);
            while ctx.past.is_missing() {
                self.reset_warnings(request);
                let opened = Box::pin(past::open_missing(self.frame, &ctx)).await;
                plan = opened.and_then(|()| self.plan(source, request, &mut ctx));
            }
            if plan.is_ok() && attempts.loads.take_missing(&mut ctx) {
                return ControlFlow::Break(Restart::MissingAnalyses);
            }
            let properties = plan.as_ref().map_or_else(|_| PlanProperties::default(), |plan| plan.properties);
            if properties.runs_programs {
                if self.txn.open.is_none() && !source.may_use_tables() && attempts.number == 1 {
                    self.txn.open_implicitly(&self.frame.settings());
                    attempts.autocommit = self.take_autocommit_characteristics();
                }
                let Characteristics { isolation, read_only } = attempts.autocommit;
                let open =
                    self.txn.open.get_or_insert_with(|| OpenTransaction::for_statement(isolation, read_only));
                open.pin(&self.frame.instance().catalog, ctx.lease, &pin.schema, &self.frame.locks);
            }
            if let Some(open) = &mut self.txn.open {
                open.join_group(&self.frame.state.connection);
            }
            let mode = self.choose_mode(plan.as_deref().ok(), &ctx, attempts.history);
            ctx.txn = self.statement_txn(plan.as_deref().ok(), mode, attempts);
            if properties.runs_programs {
                // A query without tables is planned before it opens the session's transaction.
                let locks_reads =
                    ctx.txn.locks_reads() && self.txn.scope() == Some(TransactionScope::Session);
                ctx.txn.share_reads(properties.implicit_lock.or(locks_reads.then_some(LockClause::SHARED)));
                let nest = |plan| Arc::clone(&self.frame.programs).nest(self.frame, self.txn, plan, &ctx);
                ctx.programs = plan.as_ref().ok().map(nest);
            }
            if let Some((table, ids)) = attempts.reserved_ids.take() {
                ctx.effects.reserve_ids(table, ids);
            }
            Prepared { plan, properties, mode, ctx: Arc::new(ctx), pin }
        };
        if self.frame.state.gtid_executed.was_missing() {
            match Box::pin(self.binlog_position()).await {
                Ok(position) => {
                    self.frame.state.gtid_executed.provide(position);
                    return ControlFlow::Break(Restart::BinlogPosition);
                }
                Err(error) => prepared.plan = Err(error),
            }
        }
        ControlFlow::Continue(prepared)
    }

    /// Executes an attempt. After a failure, it rolls the attempt back, and returns a restart or the client's
    /// error.
    async fn execute(
        &mut self,
        source: Source<'_>,
        request: &StatementRequest,
        Prepared { plan, properties, mode, ctx, pin }: Prepared,
        attempts: &mut Attempts,
    ) -> Result<ControlFlow<Restart, Outcome>> {
        attempts.saved_variables = properties
            .assigns_variables
            .then(|| (self.frame.user_vars.list(), self.frame.state.last_insert_id.load(Ordering::Relaxed)));
        let named_locks = properties.may_change_named_locks().then(|| self.frame.named_locks.held());
        let error = match self.attempt(source, plan, request, &ctx, &attempts.locks, pin).await {
            Ok(outcome) => return Ok(ControlFlow::Continue(outcome)),
            Err(error) => planning::with_slot_values(error, request.params.len(), &ctx),
        };
        let is_large = ctx.txn.active_transaction().is_some_and(Transaction::is_large);
        // The error may stem from a version whose commit fails.
        let unconfirmed = match ctx.txn.active_transaction().filter(|_| mode == Mode::Pipelined) {
            Some(txn) => Box::pin(txn.locker().confirm_reads()).await.err(),
            None => None,
        };
        let error = unconfirmed.map_or(error, Error::from);
        Box::pin(self.abort(&ctx, &error)).await;
        if mode == Mode::Pipelined {
            // The attempt may have computed variables and warnings from a row version that never becomes
            // durable.
            self.restore_variables(attempts);
            self.reset_warnings(request);
        }
        let failure = Failure::of(&error);
        // The rollback has not undone changes to named locks, so another attempt would repeat them.
        let is_undone = named_locks.is_none_or(|before| before == self.frame.named_locks.held());
        let retry = mode.retry(failure).filter(|_| is_undone);
        let blocker = self.frame.statement.blocker.take();
        let is_too_new = std::mem::take(&mut self.frame.statement.has_newer_table);
        if attempts.cancel.is_cancelled() {
            // A client would otherwise see a conflict that only asks for another attempt.
            let is_conflict = matches!(failure, Failure::WriteConflict | Failure::LockLost);
            let would_retry = (retry.is_some() && is_conflict) || blocker.is_some();
            return Err(if would_retry { Error::QueryInterrupted } else { error });
        }
        let restart = if let Some(blocker) = blocker {
            Restart::Blocked(blocker)
        } else if is_too_new
            && definitions::is_snapshot_read(properties, &ctx)
            && !attempts.reads_before_bulk_loads
        {
            Restart::NewerTable
        } else if let Some(history) = retry.filter(|_| attempts.number < ATTEMPTS_MAX) {
            attempts.reserved_ids = ctx.effects.reserved_ids().filter(|_| error != Error::SchemaChanged);
            Restart::Conflict { history, delay: mode.backoff(attempts.number), cost: retry::cost(is_large) }
        } else {
            return Err(error);
        };
        Ok(ControlFlow::Break(restart))
    }

    /// Removes the reason for a restart. The previous attempt no longer holds table definitions, so waiting
    /// here delays no schema change.
    async fn restart(&mut self, restart: Restart, attempts: &mut Attempts) -> Result<()> {
        match restart {
            Restart::MissingAnalyses => {
                attempts.loads.load(self.frame.instance(), &attempts.cancel).await;
                self.frame.state.plan_from_cache.store(false, Ordering::Relaxed);
            }
            Restart::BinlogPosition => {}
            Restart::Blocked(blocker) => {
                attempts.was_blocked = true;
                self.await_blocker(blocker, &attempts.locks).await?;
            }
            Restart::NewerTable => attempts.reads_before_bulk_loads = true,
            Restart::Conflict { history, delay, cost } => {
                Counters::increment(&self.frame.instance().counters.retries);
                if let Some(delay) = delay {
                    tokio::time::sleep(delay).await;
                }
                attempts.number += cost;
                attempts.history = history;
            }
        }
        Ok(())
    }

    /// Undoes the assignments of a failed attempt to user variables and `LAST_INSERT_ID()`.
    fn restore_variables(&mut self, attempts: &mut Attempts) {
        if let Some((user_vars, last_insert_id)) = attempts.saved_variables.take() {
            self.frame.user_vars.restore(user_vars);
            self.frame.state.last_insert_id.store(last_insert_id, Ordering::Relaxed);
        }
    }

    /// Returns the isolation level and READ ONLY mode of an autocommit statement. Consumes the settings that
    /// SET TRANSACTION made for the next transaction.
    fn take_autocommit_characteristics(&mut self) -> Characteristics {
        let (isolation, read_only) = std::mem::take(&mut self.txn.next);
        let settings = self.frame.settings();
        Characteristics {
            isolation: isolation.unwrap_or(settings.isolation),
            read_only: read_only.unwrap_or(settings.read_only),
        }
    }

    /// Returns the mode of the next attempt. `plan` is `None` if planning has failed.
    fn choose_mode(&mut self, plan: Option<&Plan>, ctx: &StatementContext, history: History) -> Mode {
        match &self.txn.open {
            Some(_) if self.txn.scope() == Some(TransactionScope::Statement) => Mode::WithPrograms,
            Some(open) if open.is_pessimistic() => Mode::InPessimistic,
            Some(_) => Mode::InOptimistic,
            None => {
                let needs = plan.map_or(Needs::Snapshot, |plan| Needs::of(plan, ctx));
                let is_first_attempt_by_key = needs == Needs::Keys && history == History::None;
                let is_hot = is_first_attempt_by_key && std::mem::take(&mut self.frame.writes_hot_row);
                let history = if is_hot { History::HotRow } else { history };
                Mode::choose(needs, history).if_allowed(ctx)
            }
        }
    }

    /// Returns the transaction for one attempt. `plan` is `None` if planning has failed.
    fn statement_txn(&self, plan: Option<&Plan>, mode: Mode, attempts: &Attempts) -> StatementTxn {
        let client = &self.frame.client;
        let locks = plan.is_some_and(|plan| plan.properties.writes || plan.properties.locks_rows);
        if let Some(open) = &self.txn.open {
            return open.statement(client, locks);
        }
        let txn_mode = if matches!(mode, Mode::Snapshot | Mode::Optimistic) {
            TxnMode::Optimistic
        } else {
            TxnMode::Pessimistic
        };
        let settings = self.frame.settings();
        let allows_stale_read = settings.read_staleness_s > 0
            && !locks
            && plan.is_some_and(|plan| {
                past_access::allows_stale_read(plan, settings.read_staleness_s, self.frame)
            });
        let Characteristics { isolation, read_only } = attempts.autocommit;
        StatementTxn::autocommit(client.clone(), txn_mode, read_only)
            .starting_lazily(mode == Mode::Optimistic)
            .reading_early(settings.plan.fast_paths.has(FastPath::EarlyReads))
            .requiring_timestamp(attempts.was_blocked || self.frame.holds_leased_locks())
            .deferring_write_locks(mode == Mode::Deferred)
            .pipelined(mode == Mode::Pipelined)
            .with_isolation(isolation)
            .with_memory_budget(if locks { self.frame.state.connection.group_budget() } else { None })
            .with_lock_wait(settings.lock_wait_timeout_ms)
            .read_from(settings.read_from, if allows_stale_read { settings.read_staleness_s } else { 0 })
    }
}

#[cfg(test)]
mod tests {
    use rutile_base::future::{assert_sizes, size_of_future};

    use super::*;

    #[test]
    fn future_and_context_of_a_statement_are_small() {
        assert_sizes(&[
            (
                "run_source",
                size_of_future(&|(runner, source, request)| Runner::run_source(runner, source, request)),
                2000,
            ),
            ("StatementContext", size_of::<StatementContext>(), 1100),
            ("EvalContext", size_of::<rutile_expr::EvalContext>(), 224),
            ("Outcome", size_of::<Outcome>(), 56),
        ]);
    }
}
