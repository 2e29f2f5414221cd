//! The metadata locks of statements that have a plan. They are all weak, and so are taken in local memory.
//!
//! The locks follow from the plan, but the plan is valid only under the locks. A statement that has to wait,
//! or whose tables have changed before it got the locks, therefore resolves its names again.

use std::sync::Arc;
use std::time::Duration;

use rutile_cluster::metadata_lock::{LockSet, LockWait, Precedence};
use rutile_cluster::schema_use::TouchedTables;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_expr::EvalContext;
use rutile_parser::ast::{LockStrength, Locking, ObjectReference, Statement};
use rutile_planner::plan::{Plan, PlanBody};
use rutile_schema::model::implied_locks::RowChanges;
use rutile_schema::model::lock::{LockMode, LockRequest};
use rutile_schema::model::{InfoSchema, TableAccess, TableChange, TableInfo};

use super::{Frame, Runner, Source};
use crate::plan_cache::prepared_locks::{PlanLocks, PreparedLocks};
use crate::transaction::{OpenTransaction, TransactionState};

/// The reason why a statement cannot run yet.
pub(super) enum Blocker {
    Locks(Vec<LockRequest>),
    /// A schema change denies the access to a table in this schema version.
    Change(TableChange, i64),
    /// The statement can never run in its transaction.
    Failed(Error),
}

/// The locks of one attempt to run a statement.
pub(super) struct StatementLocks<'a> {
    pub set: &'a LockSet,
    pub frame: &'a Frame,
    pub txn: &'a TransactionState,
    /// The shared schema from before the statement was planned.
    pub pinned: &'a InfoSchema,
}

impl StatementLocks<'_> {
    /// Takes the metadata locks of a plan that was made in `schema`, and hands the locks on tables over to
    /// the open transaction. Returns the tables that the plan may reach without naming them, each with a flag
    /// that says whether the table may be written. The work is charged to `eval`, which is `None` for a point
    /// read.
    pub fn try_lock(
        &self,
        plan: &Plan,
        prepared: Option<&PreparedLocks>,
        schema: &InfoSchema,
        eval: Option<&EvalContext>,
    ) -> Result<Vec<(Arc<TableInfo>, bool)>, Blocker> {
        let locks = self.locks_of(plan, prepared, eval).map_err(Blocker::Failed)?;
        let PlanLocks { requests, named } = &*locks;
        let named = *named;
        if requests.is_empty() || self.txn.open.as_ref().is_some_and(OpenTransaction::is_historical) {
            return Ok(Vec::new());
        }
        if self.txn.global_read_lock.is_some() && requests.contains(&LockRequest::WRITE) {
            return Err(Blocker::Failed(Error::CantUpdateWithReadlock));
        }
        if !self.try_acquire(requests) {
            // The named tables may have other relations after a wait.
            let mut requests = requests.clone();
            if !requests[..named].iter().all(|request| self.set.owner().holds(request)) {
                requests.truncate(named);
            }
            return Err(Blocker::Locks(requests));
        }
        for used in plan.present_uses() {
            if used.table.is_unpublished && !self.frame.state.connection.is_applier() {
                let (db, table) = (used.db.to_string(), used.table.name.clone());
                return Err(Blocker::Failed(Error::TableUnpublished { db, table }));
            }
            self.check_access(&used.table, used.writes && plan.properties.writes || used.locks_exclusively)?;
            self.check_identity(&used.table)?;
        }
        let mut implied = Vec::new();
        for request in &requests[named..] {
            if let Some(table) =
                request.key.table_name().and_then(|(database, name)| schema.permanent(database, name))
                // A foreign key can lead back to the table that CREATE TABLE … SELECT is filling.
                && !schema.is_private(table.id)
            {
                let writes = request.mode == LockMode::SharedWrite;
                self.check_access(table, writes)?;
                implied.push((Arc::clone(table), writes));
            }
        }
        if let Some(open) = &self.txn.open {
            open.adopt_locks(self.set);
        }
        Ok(implied)
    }

    /// Returns the locks of a plan, which a cached plan may have `prepared`.
    fn locks_of(
        &self,
        plan: &Plan,
        prepared: Option<&PreparedLocks>,
        eval: Option<&EvalContext>,
    ) -> Result<Arc<PlanLocks>> {
        if let Some(locks) = prepared.and_then(|prepared| prepared.get(self.pinned.version())) {
            return Ok(locks);
        }
        // Finding the implied locks parses the programs and views that the plan reaches.
        let find = || Ok::<_, Error>(requests(plan, self.pinned, self.frame.settings().foreign_key_checks));
        let (requests, named) = match eval {
            Some(eval) => eval.interruptible(find),
            None => find(),
        }?;
        let locks = Arc::new(PlanLocks { requests, named });
        if let Some(prepared) = prepared {
            prepared.set(plan, self.pinned.version(), Arc::clone(&locks));
        }
        Ok(locks)
    }

    /// Returns the blocker of a statement that names a missing table. The table may be about to appear, so
    /// the statement waits for the lock on that name, and for the locks on the names that precede it.
    pub fn blocker_of(&self, error: &Error, source: Source<'_>, ctx: &StatementContext) -> Option<Blocker> {
        let Error::NoSuchTable { db, table } = error else { return None };
        if self.txn.locked_tables.is_some() {
            return Some(Blocker::Failed(Error::TableNotLocked { table: table.clone() }));
        }
        let mode = |writes| if writes { LockMode::SharedWrite } else { LockMode::SharedRead };
        let (references, is_for_update) = match source {
            Source::Statement(statement @ Statement::Query(query)) => {
                let is_update = |clause: &Locking| clause.strength == LockStrength::Update;
                (statement.references(), query.locking.iter().any(is_update))
            }
            Source::Statement(statement) => (statement.references(), false),
            Source::Filter { .. } | Source::Reversal(_) => (Vec::new(), false),
        };
        let case = ctx.schema.name_case();
        let mut missing = LockRequest::table(case, db, table, mode(source.is_write()));
        let mut requests = Vec::new();
        let access = ctx.environment.security_context();
        for reference in references {
            let ObjectReference::Table { name, may_write } = reference else { continue };
            let Some(database) = name.schema.as_ref().or(ctx.database.as_ref()) else { continue };
            let request = LockRequest::table(case, database, &name.name, mode(may_write || is_for_update));
            if request.key == missing.key {
                missing = request;
                break;
            }
            // The statement has not been authorized.
            if ctx.schema.table(database, &name.name).is_some_and(|table| is_shared(table))
                && access.can_see_table(database, &name.name)
            {
                requests.push(request);
            }
        }
        requests.push(missing);
        if insert_global_lock(&mut requests).is_some() && self.txn.global_read_lock.is_some() {
            return Some(Blocker::Failed(Error::CantUpdateWithReadlock));
        }
        (!self.try_acquire(&requests)).then_some(Blocker::Locks(requests))
    }

    /// Takes locks, and returns whether their tables are still as they were before planning.
    fn try_acquire(&self, requests: &[LockRequest]) -> bool {
        if !self.set.try_acquire(requests) {
            return false;
        }
        let current = self.frame.instance().catalog.snapshot();
        let version = |schema: &InfoSchema, (database, name)| Some(schema.permanent(database, name)?.version);
        let mut names = requests.iter().filter_map(|request| request.key.table_name());
        current.version() == self.pinned.version()
            || names.all(|name| version(&current, name) == version(self.pinned, name))
    }

    /// Fails if the open transaction has used this table under other IDs, so that its row locks no longer
    /// protect the rows. The transaction's metadata lock prevents that, unless a server of release 0.5.0 has
    /// rebuilt the table.
    fn check_identity(&self, table: &TableInfo) -> Result<(), Blocker> {
        match &self.txn.open {
            Some(open) if open.has_used_predecessor(table, self.pinned) => {
                Err(Blocker::Failed(Error::Deadlock))
            }
            _ => Ok(()),
        }
    }

    fn check_access(&self, table: &TableInfo, writes: bool) -> Result<(), Blocker> {
        let Some(change) = table.change else { return Ok(()) };
        if change.access == TableAccess::All || change.access == TableAccess::Read && !writes {
            return Ok(());
        }
        let latest = self.pinned.table_by_id(table.id).and_then(|(_, latest)| latest.change);
        Err(match latest {
            Some(latest) => Blocker::Change(latest, self.pinned.version()),
            // The change has been rolled back, but the transaction keeps its definition until it ends.
            None => Blocker::Failed(Error::Deadlock),
        })
    }
}

/// Returns the locks of a plan in MySQL's order, and the position of the first lock on an object that the
/// statement does not name.
pub(super) fn requests(
    plan: &Plan,
    schema: &InfoSchema,
    foreign_key_checks: bool,
) -> (Vec<LockRequest>, usize) {
    let changes = row_changes(plan);
    let shared = || plan.present_uses().filter(|used| is_shared(&used.table));
    let mut requests = Vec::new();
    for used in shared() {
        let writes = used.writes && plan.properties.writes || used.locks_exclusively;
        let mode = if writes { LockMode::SharedWrite } else { LockMode::SharedRead };
        requests.push(LockRequest::table(schema.name_case(), &used.db, &used.table.name, mode));
    }
    let mut named = requests.len();
    // The plan names the tables of its views itself.
    for used in shared().filter(|used| used.writes && plan.properties.writes && used.table.view.is_none()) {
        let Some((_, table)) = schema.table_by_id(used.table.id) else { continue };
        if let Some(implied) = schema.locks_implied_by_table(&used.db, table, changes, foreign_key_checks) {
            requests.extend_from_slice(&implied);
        }
    }
    for used in plan.routines.iter().filter(|used| used.slot.is_some()) {
        requests.extend_from_slice(&schema.locks_implied_by_function(
            &used.db,
            &used.routine.name,
            foreign_key_checks,
        ));
    }
    if let Some(position) = insert_global_lock(&mut requests) {
        named += usize::from(position < named);
    }
    (requests, named)
}

/// Returns whether other sessions can lock the table.
fn is_shared(table: &TableInfo) -> bool {
    table.id.0 > 0 && !table.id.is_temporary()
}

/// Inserts the global intention lock before the first lock for writing, and returns its position.
fn insert_global_lock(requests: &mut Vec<LockRequest>) -> Option<usize> {
    let position = requests.iter().position(|request| request.mode == LockMode::SharedWrite)?;
    requests.insert(position, LockRequest::WRITE);
    Some(position)
}

fn row_changes(plan: &Plan) -> RowChanges {
    match &plan.body {
        PlanBody::Insert(insert) => RowChanges {
            inserts: true,
            updates: insert.replace || !insert.on_duplicate.is_empty(),
            deletes: insert.replace,
        },
        PlanBody::Update(_) => RowChanges { updates: true, ..RowChanges::NONE },
        PlanBody::Delete(_) => RowChanges { deletes: true, ..RowChanges::NONE },
        PlanBody::Explain(explain) => row_changes(&explain.target),
        // The plan of a reversal.
        PlanBody::Query(_) if plan.properties.writes => RowChanges::ALL,
        PlanBody::Query(_) => RowChanges::NONE,
    }
}

impl Runner<'_> {
    /// Takes weak locks on behalf of a statement that has no plan.
    ///
    /// # Errors
    ///
    /// Fails as [`LockSet::acquire`] does. A deadlock rolls back the transaction.
    pub async fn acquire(&mut self, locks: &LockSet, requests: Vec<LockRequest>) -> Result<()> {
        while !locks.try_acquire(&requests) {
            self.await_blocker(Blocker::Locks(requests.clone()), locks).await?;
        }
        Ok(())
    }

    /// Waits until a blocked statement may try again. As in MySQL, the victim of a deadlock also tries again,
    /// unless it held locks before the statement began.
    pub(super) async fn await_blocker(&mut self, blocker: Blocker, locks: &LockSet) -> Result<()> {
        let wait = self.frame.lock_wait(self.txn.open.as_ref().and_then(OpenTransaction::definitions));
        let waited = match blocker {
            Blocker::Locks(requests) => locks.acquire(&requests, wait).await,
            Blocker::Change(change, version) => {
                locks.release(|_| true);
                locks.await_step(change, version, wait).await
            }
            Blocker::Failed(error) => Err(error),
        };
        if matches!(waited, Err(Error::Deadlock | Error::LockLost)) {
            locks.release(|_| true);
            let has_definitions = self.txn.open.as_ref().is_some_and(OpenTransaction::has_definitions);
            if locks.is_alone() && !has_definitions && self.frame.invocation.is_none() {
                return Ok(());
            }
            self.abort_on_deadlock().await;
        }
        waited
    }
}

impl Frame {
    /// Returns whether the session holds named locks or table locks. Its reads must then have a timestamp,
    /// which keeps a delayed one-phase commit of the previous holder from taking effect after them.
    pub(super) fn holds_leased_locks(&self) -> bool {
        self.state.connection.leased_locks.generation().is_some()
    }

    /// Takes the lock under which a transaction that has written is committed or prepared.
    ///
    /// # Errors
    ///
    /// Fails as [`LockSet::acquire`] does.
    pub async fn lock_commit(&self, uses: Option<TouchedTables>) -> Result<LockSet> {
        let locks = self.locks.new_set();
        if !locks.try_acquire(&[LockRequest::COMMIT]) {
            locks.acquire(&[LockRequest::COMMIT], self.lock_wait(uses)).await?;
        }
        Ok(locks)
    }

    fn lock_wait(&self, uses: Option<TouchedTables>) -> LockWait<'_> {
        let timeout = Duration::from_millis(self.settings().table_wait_timeout_ms);
        LockWait {
            timeout,
            cancel: &self.cancel,
            stage: &self.state.connection.stage,
            uses,
            runs: None,
            precedence: Precedence::Normal,
        }
    }
}
