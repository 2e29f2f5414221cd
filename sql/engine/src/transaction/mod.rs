//! A session's transaction state: the open transaction with its savepoints, the view that each statement gets
//! of it, its XA state, and the locks that outlast it.

pub(crate) mod explicit_locks;
pub(crate) mod xa;

use std::sync::Arc;

use rutile_base::{MemoryTracker, Reservation};
use rutile_client::{Client, CommitGate, ReadFrom, Savepoint, SpillConfig, Transaction, TxnMode, TxnOptions};
use rutile_expr::EvalContext;
use rutile_proto::ids::Timestamp;
use serde::{Deserialize, Serialize};
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;

use self::explicit_locks::ExplicitLocks;
use self::xa::{XaBranch, XaState};
use crate::instance::connection::ConnectionHandle;
use crate::variables::SessionSettings;
use crate::xa::BranchWork;
use rutile_catalog::Catalog;
use rutile_catalog::history::History;
use rutile_catalog::service::commit_gate::SchemaGate;
use rutile_catalog::service::leased_locks::LeasedLocks;
use rutile_cluster::membership::SchemaLease;
use rutile_cluster::metadata_lock::{LockOwner, LockSet};
use rutile_cluster::schema_use::{TouchedTables, TransactionSchema};
use rutile_error::{Error, Result};
use rutile_executor::bulk;
use rutile_executor::context::{IsolationLevel, SharedReads, StatementTxn};
use rutile_executor::writer::duplicate_key_error;
use rutile_planner::plan::Plan;
use rutile_schema::model::lock::LockMode;
use rutile_schema::model::{InfoSchema, TableDelta, TableInfo};

/// The transactional state of a session, which all of its frames share.
#[derive(Default)]
pub struct TransactionState {
    /// The transaction that BEGIN, or a statement with autocommit off, has opened.
    pub open: Option<OpenTransaction>,
    /// Isolation level and READ ONLY mode for the next transaction only, from SET TRANSACTION without a
    /// scope.
    pub next: (Option<IsolationLevel>, Option<bool>),
    /// The XA transaction branch that XA START has begun.
    pub xa: Option<XaBranch>,
    /// The locks of LOCK TABLES.
    pub locked_tables: Option<ExplicitLocks>,
    /// Whether this is the state of a stored function or trigger whose session is in LOCK TABLES mode.
    pub inherits_table_locks: bool,
    /// The locks of FLUSH TABLES WITH READ LOCK.
    pub global_read_lock: Option<ExplicitLocks>,
    /// The lock of LOCK INSTANCE FOR BACKUP.
    pub backup_lock: Option<ExplicitLocks>,
    /// The result of a commit is unknown. The connection must be closed, so that the client does not assume a
    /// rollback.
    pub is_undetermined: bool,
    /// Whether the last transaction that the client could see has committed, until monitoring takes the
    /// value.
    pub outcome: Option<bool>,
}

impl TransactionState {
    /// Returns the state for a stored function or trigger, which shares the open transaction.
    /// `invoker` is the transaction of the invoking statement.
    pub fn nested(&self, invoker: &StatementTxn) -> TransactionState {
        let open = self.open.as_ref().map(|outer| OpenTransaction {
            cell: Arc::clone(&outer.cell),
            options: outer.options.clone(),
            scope: TransactionScope::Nested,
            shared_reads: invoker.shared_reads(),
            schema: outer.schema.clone(),
            locks: outer.locks.clone(),
            lease: outer.lease,
            history: outer.history.clone(),
            // No savepoint of a program may release the locks of the whole transaction.
            activity: TransactionActivity { uses_storage: true, ..outer.activity },
            ..OpenTransaction::new(false, outer.isolation, outer.read_only, true)
        });
        let inherits_table_locks = self.inherits_table_locks || self.locked_tables.is_some();
        TransactionState { open, inherits_table_locks, ..TransactionState::default() }
    }

    /// Returns the past that the open transaction reads, if it is an `AS OF` transaction.
    pub fn history(&self) -> Option<&History> {
        self.open.as_ref()?.history.as_deref()
    }

    /// Returns the scope of the open transaction.
    pub fn scope(&self) -> Option<TransactionScope> {
        self.open.as_ref().map(|open| open.scope)
    }

    /// Opens a transaction if autocommit is off and none is open.
    pub fn open_implicitly(&mut self, settings: &SessionSettings) {
        if self.open.is_none() && !settings.autocommit && self.xa.is_none() {
            let (isolation, read_only) = std::mem::take(&mut self.next);
            let isolation = isolation.unwrap_or(settings.isolation);
            let read_only = read_only.unwrap_or(settings.read_only);
            let open = OpenTransaction::new(settings.optimistic, isolation, read_only, false);
            self.open = Some(open.read_from(settings.read_from));
        }
    }

    /// Ends a transaction that did not get the commit lock. As in MySQL, its metadata locks pass to the next
    /// one if autocommit is off.
    pub fn pass_on_locks(&mut self, failed: OpenTransaction, settings: &SessionSettings) {
        self.open_implicitly(settings);
        if let Some(next) = &mut self.open {
            next.locks = failed.locks;
        }
    }

    /// Returns the transaction for planning, or for a statement that has no plan.
    pub fn for_metadata(&self, client: &Client) -> StatementTxn {
        match &self.open {
            Some(open) => open.statement(client, false),
            None => StatementTxn::autocommit(client.clone(), TxnMode::Optimistic, false),
        }
    }

    /// Returns whether a transaction is open and visible to the client.
    pub fn is_in_transaction(&self) -> bool {
        self.open.as_ref().is_some_and(OpenTransaction::is_visible)
    }

    /// Returns whether the session holds LOCK TABLES or FLUSH TABLES WITH READ LOCK.
    pub fn has_locked_tables(&self) -> bool {
        self.locked_tables.is_some() || self.global_read_lock.is_some()
    }

    /// Returns whether the open transaction may belong to a dump. Dump tools lock tables or begin WITH
    /// CONSISTENT SNAPSHOT, and some leave a connection idle for hours.
    pub fn is_dump(&self) -> bool {
        self.open.as_ref().is_some_and(|open| {
            self.has_locked_tables()
                || self.backup_lock.is_some()
                || (open.has_consistent_snapshot && !open.activity.wrote && !open.has_write_locks())
        })
    }

    /// Checks that the session has no XA transaction, which only XA statements may end.
    ///
    /// # Errors
    ///
    /// Fails with `XaWrongState` if it has one.
    pub fn check_no_xa(&self) -> Result<()> {
        self.xa.as_ref().map_or(Ok(()), |branch| Err(branch.wrong_state()))
    }

    /// Rolls back the open transaction, if any. If it is an XA transaction, XA ROLLBACK must still end it.
    ///
    /// # Errors
    ///
    /// Fails if the KV transaction cannot be rolled back.
    pub async fn rollback(&mut self) -> Result<()> {
        if let (Some(branch), Some(_)) = (&mut self.xa, &self.open) {
            branch.state = XaState::RollbackOnly;
        }
        if self.is_in_transaction() {
            self.outcome = Some(false);
        }
        match self.open.take() {
            Some(open) => open.rollback().await,
            None => Ok(()),
        }
    }
}

/// The kinds of work that a transaction has done so far.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionActivity {
    pub read: bool,
    pub wrote: bool,
    /// A table or the snapshot was used since the start, or since a rollback to before the first use.
    pub uses_storage: bool,
    /// A result set was sent.
    pub sent_result_set: bool,
}

impl TransactionActivity {
    /// Records the reads and writes of a plan.
    pub fn add(&mut self, plan: &Plan) {
        self.read |= plan.uses.iter().any(|used| !used.writes);
        self.wrote |= plan.uses.iter().any(|used| used.writes);
        self.uses_storage |= !plan.uses.is_empty();
    }
}

/// The owner of an [`OpenTransaction`], which ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransactionScope {
    /// The session, with COMMIT or ROLLBACK.
    Session,
    /// An autocommit statement that may run stored functions or triggers.
    Statement,
    /// The statement that has invoked this function or trigger.
    Nested,
}

/// The numbers of metadata locks and of definitions that a transaction held at some point.
#[derive(Debug, Clone, Copy, Default)]
pub struct TablesInUse {
    locks: usize,
    definitions: usize,
}

/// A transaction that spans several statements.
pub struct OpenTransaction {
    /// KV transaction, created when the first statement needs it. Its start timestamp is fetched later still.
    cell: Arc<OnceCell<Transaction>>,
    options: TxnOptions,
    isolation: IsolationLevel,
    read_only: bool,
    /// True if the transaction was started with BEGIN, false if it was opened because autocommit is off.
    explicit: bool,
    scope: TransactionScope,
    /// In a function or trigger, the snapshot and the implicit lock of the outermost statement.
    shared_reads: Option<Arc<SharedReads>>,
    /// The transaction's view of the schema, set by its first statement. Functions and triggers share it.
    schema: Option<Arc<TransactionSchema>>,
    /// The metadata locks on the tables that the statements have used. Functions and triggers share them.
    locks: Option<Arc<LockSet>>,
    /// The schema lease under which the first statement started, with its renewals up to the last statement.
    pub(crate) lease: SchemaLease,
    /// The past that an `AS OF` transaction reads.
    history: Option<Arc<History>>,
    /// Row count changes per table, for statistics.
    changes: Vec<TableDelta>,
    /// Savepoints with lowercase names, oldest first. `None` marks one that precedes every use of a table.
    savepoints: Vec<(String, Option<Savepoint>, TablesInUse, Reservation)>,
    /// Reads and writes so far, for session state tracking.
    pub activity: TransactionActivity,
    /// Whether the transaction began WITH CONSISTENT SNAPSHOT.
    pub has_consistent_snapshot: bool,
    /// Flags for whether temporary tables were created and dropped, in that order.
    pub changed_temporary: (bool, bool),
    /// Statements that start an equivalent transaction, if the client tracks them.
    characteristics: String,
    /// Whether this stands in for a transaction that the session had on another server.
    is_lost: bool,
}

/// The transaction state that another server needs to resume a session.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SavedTransaction {
    /// Whether the client knows of the transaction. Otherwise it has not begun, and nothing is lost with it.
    is_visible: bool,
    is_optimistic: bool,
    isolation: IsolationLevel,
    is_read_only: bool,
    is_explicit: bool,
    activity: TransactionActivity,
    characteristics: String,
}

impl OpenTransaction {
    pub(crate) fn save(&self) -> SavedTransaction {
        SavedTransaction {
            is_visible: self.is_visible(),
            is_optimistic: !self.is_pessimistic(),
            isolation: self.isolation,
            is_read_only: self.read_only,
            is_explicit: self.explicit,
            activity: self.activity,
            characteristics: self.characteristics.clone(),
        }
    }

    /// Creates an empty transaction that looks like the saved one to the client. If that had begun, it is lost.
    pub(crate) fn restore(saved: SavedTransaction, settings: &SessionSettings) -> OpenTransaction {
        let open =
            OpenTransaction::new(saved.is_optimistic, saved.isolation, saved.is_read_only, saved.is_explicit);
        OpenTransaction {
            activity: saved.activity,
            characteristics: saved.characteristics,
            is_lost: saved.is_visible,
            ..open.read_from(settings.read_from)
        }
    }

    /// Returns whether the transaction was left behind on another server. It can only be rolled back.
    pub fn is_lost(&self) -> bool {
        self.is_lost
    }

    /// Creates a transaction without contacting the cluster.
    pub fn new(
        optimistic: bool,
        isolation: IsolationLevel,
        read_only: bool,
        explicit: bool,
    ) -> OpenTransaction {
        let mode = if optimistic { TxnMode::Optimistic } else { TxnMode::Pessimistic };
        OpenTransaction {
            cell: Arc::default(),
            options: TxnOptions {
                mode,
                lazy: true,
                pooled_start: true,
                spill: Some(SpillConfig::default()),
                ..TxnOptions::default()
            },
            isolation,
            read_only,
            explicit,
            scope: TransactionScope::Session,
            shared_reads: None,
            schema: None,
            locks: None,
            lease: SchemaLease::default(),
            history: None,
            changes: Vec::new(),
            savepoints: Vec::new(),
            activity: TransactionActivity::default(),
            has_consistent_snapshot: false,
            changed_temporary: (false, false),
            characteristics: String::new(),
            is_lost: false,
        }
    }

    /// Creates the transaction of an autocommit statement that may run stored functions or triggers.
    pub fn for_statement(isolation: IsolationLevel, read_only: bool) -> OpenTransaction {
        let mut open = OpenTransaction::new(false, isolation, read_only, false);
        open.scope = TransactionScope::Statement;
        open
    }

    /// Returns to the invoking statement, which began at `statement_start`, and forgets the program's
    /// savepoints.
    pub fn end_nested_program(&mut self, statement_start: Option<Savepoint>) {
        self.savepoints.clear();
        if let Some((txn, start)) = self.cell.get().zip(statement_start) {
            txn.resume_statement(start);
        }
    }

    /// Returns the timestamp at which the transaction holds back garbage collection, once it has one.
    pub(crate) fn held_timestamp(&self) -> Option<Timestamp> {
        self.options.start_ts.or_else(|| self.started_transaction()?.try_start_ts())
    }

    /// Charges the writes and locks to the account and the group of the connection's statement, unless the
    /// transaction has begun.
    pub(crate) fn join_group(&mut self, connection: &ConnectionHandle) {
        if self.cell.get().is_none() {
            self.options.memory_budget = connection.group_budget();
        }
    }

    /// Sets the text returned by [`OpenTransaction::characteristics`].
    pub fn set_characteristics(&mut self, characteristics: String) {
        self.characteristics = characteristics;
    }

    /// Returns the statements that start an equivalent transaction, or an empty string if they are not
    /// tracked.
    pub fn characteristics(&self) -> &str {
        &self.characteristics
    }

    /// Sets the replicas that the transaction reads from.
    #[must_use]
    pub fn read_from(mut self, from: ReadFrom) -> OpenTransaction {
        self.options.read_from = from;
        self
    }

    /// Creates a READ ONLY transaction that sees the data and schema of `history`, using stale reads from any
    /// replica.
    pub fn as_of(history: History) -> OpenTransaction {
        let mut open = OpenTransaction::new(true, IsolationLevel::RepeatableRead, true, true);
        open.options.start_ts = Some(history.ts());
        open.history = Some(Arc::new(history));
        open.read_from(ReadFrom::Stale)
    }

    /// Prepares the transaction's view of the schema for a statement. Until the snapshot is taken, the view
    /// follows `current`. `lease` must be from before the statement was planned.
    pub fn pin(
        &mut self,
        catalog: &Catalog,
        lease: SchemaLease,
        current: &Arc<InfoSchema>,
        owner: &Arc<LockOwner>,
    ) {
        let has_snapshot = self.has_snapshot();
        self.locks.get_or_insert_with(|| Arc::new(owner.new_set()));
        if self.schema.is_none() || lease.expirations == self.lease.expirations {
            self.lease = lease;
        }
        let schema =
            self.schema.get_or_insert_with(|| Arc::new(catalog.begin_transaction(owner.connection())));
        if let Some(schema) = Arc::get_mut(schema).filter(|_| !has_snapshot) {
            schema.advance_snapshot(current);
        }
    }

    /// Returns whether the snapshot that all later plain reads use has been taken.
    fn has_snapshot(&self) -> bool {
        self.isolation != IsolationLevel::ReadCommitted
            && self.started_transaction().and_then(Transaction::try_read_ts).is_some()
    }

    /// Returns the timestamp of the snapshot of a REPEATABLE READ transaction, if it has one.
    pub fn snapshot_ts(&self) -> Option<Timestamp> {
        let ts = self.options.start_ts.or_else(|| self.started_transaction()?.try_read_ts());
        ts.filter(|_| self.isolation == IsolationLevel::RepeatableRead)
    }

    /// Rejects tables that were created, rebuilt or repartitioned after the transaction's snapshot, in which
    /// they would lack rows. Under READ COMMITTED, a stored function or trigger reads them from a new
    /// snapshot instead.
    ///
    /// # Errors
    ///
    /// Fails with `TableDefinitionChanged` for such a table.
    pub fn check_readable<'a>(&self, mut tables: impl Iterator<Item = &'a Arc<TableInfo>>) -> Result<()> {
        let renewable =
            self.shared_reads.as_deref().filter(|_| self.isolation == IsolationLevel::ReadCommitted);
        if (renewable.is_none() && !self.has_snapshot()) || self.history.is_some() {
            return Ok(());
        }
        let Some(schema) = &self.schema else { return Ok(()) };
        if tables.any(|table| schema.is_newer_than_snapshot(table)) {
            renewable.ok_or(Error::TableDefinitionChanged)?.discard_snapshot();
        }
        Ok(())
    }

    /// Returns whether a query that [`OpenTransaction::check_readable`] has rejected may run nevertheless. To
    /// clients a bulk load is an ordinary write, so a table that it has given a new ID is readable if the
    /// query locks its rows, or if the snapshot has no rows under either ID.
    ///
    /// # Errors
    ///
    /// Fails if a table cannot be scanned.
    pub async fn can_read_despite_bulk_loads(&self, plan: &Plan, client: &Client) -> Result<bool> {
        let snapshot_ts = self.started_transaction().and_then(Transaction::try_read_ts);
        let Some((schema, snapshot_ts)) = self.schema.as_ref().zip(snapshot_ts) else { return Ok(false) };
        let snapshot = client.snapshot(snapshot_ts);
        let locks_only_table = plan.properties.locks_rows && plan.uses.len() == 1;
        let newer: Vec<_> =
            plan.present_uses().filter(|used| schema.is_newer_than_snapshot(&used.table)).collect();
        for used in &newer {
            let Some(earlier) = schema.before_bulk_load(&used.table) else { return Ok(false) };
            if used.locks_exclusively || locks_only_table {
                continue;
            }
            for table in [earlier, &used.table] {
                if !bulk::is_empty(table, &snapshot).await? {
                    return Ok(false);
                }
            }
        }
        Ok(!newer.is_empty())
    }

    /// Returns whether this is an `AS OF` transaction, which takes no metadata locks.
    pub fn is_historical(&self) -> bool {
        self.history.is_some()
    }

    /// Keeps a statement's metadata locks on tables until the transaction ends.
    pub fn adopt_locks(&self, statement: &LockSet) {
        self.locks.iter().for_each(|locks| statement.move_table_locks(locks));
    }

    /// Returns whether a statement has changed a shared table or locked its rows for update.
    pub fn has_write_locks(&self) -> bool {
        self.locks.as_ref().is_some_and(|locks| locks.count(|lock| lock.mode == LockMode::SharedWrite) > 0)
    }

    /// Returns the database of each table that the transaction has locked for writing.
    pub fn written_databases(&self) -> Vec<String> {
        let locks = self.locks.iter().flat_map(|locks| locks.requests());
        let writes = locks.filter(|lock| lock.mode == LockMode::SharedWrite);
        writes.filter_map(|lock| Some(lock.key.table_name()?.0.to_owned())).collect()
    }

    /// Returns whether the transaction has used a table.
    pub fn has_definitions(&self) -> bool {
        self.tables_in_use().definitions > 0
    }

    /// Returns the definitions that the transaction holds.
    pub fn definitions(&self) -> Option<TouchedTables> {
        self.schema.as_deref().map(TransactionSchema::tables)
    }

    /// Returns the point to which [`OpenTransaction::release_tables`] goes back.
    pub fn tables_in_use(&self) -> TablesInUse {
        TablesInUse {
            locks: self.locks.as_ref().map_or(0, |locks| locks.count(|_| true)),
            definitions: self.schema.as_ref().map_or(0, |schema| schema.count()),
        }
    }

    /// Releases the tables that were first used after `kept`. The transaction must have no writes in them.
    pub fn release_tables(&self, kept: TablesInUse) {
        if let Some((schema, locks)) = self.schema.as_ref().zip(self.locks.as_ref())
            && self.scope == TransactionScope::Session
        {
            schema.truncate(kept.definitions);
            let mut positions = 0..;
            locks.release(|_| positions.next() >= Some(kept.locks));
        }
    }

    /// Returns the schema check that must pass at commit, or `None` if nothing was written.
    ///
    /// `cancel` interrupts only the commit of a large transaction. A disconnect cancels it too, and a client
    /// may close its connection without awaiting the result of an ordinary COMMIT.
    pub fn gate(
        &self,
        catalog: &Arc<Catalog>,
        locks: &LeasedLocks,
        cancel: Option<&CancellationToken>,
    ) -> Option<Arc<SchemaGate>> {
        let cancel =
            cancel.filter(|_| self.started_transaction().is_some_and(Transaction::is_large)).cloned();
        let is_dirty = self.started_transaction().is_some_and(Transaction::is_dirty);
        self.definitions()
            .filter(|_| is_dirty)
            .map(|tables| SchemaGate::new(catalog, self.lease.expirations, locks, Some(tables), cancel))
    }

    /// Returns what XA PREPARE must store.
    pub fn branch_work(&self, catalog: &Arc<Catalog>, locks: &LeasedLocks) -> BranchWork<'_> {
        let tables = self.definitions();
        BranchWork {
            txn: self.started_transaction(),
            tables: tables.as_ref().map(TouchedTables::versions).unwrap_or_default(),
            changes: &self.changes,
            gate: self.gate(catalog, locks, None),
        }
    }

    /// Returns the schema for the next statement, given the latest schema.
    pub fn schema(&self, current: Arc<InfoSchema>) -> Arc<InfoSchema> {
        match (&self.history, &self.schema) {
            (Some(history), _) => Arc::clone(&history.schema),
            (None, Some(schema)) => schema.view(&current),
            (None, None) => current,
        }
    }

    /// See [`TransactionSchema::before_bulk_loads`].
    pub fn before_bulk_loads(&self, view: &InfoSchema) -> Option<Arc<InfoSchema>> {
        self.schema.as_ref()?.before_bulk_loads(view)
    }

    /// See [`TransactionSchema::has_used_predecessor`].
    pub fn has_used_predecessor(&self, table: &TableInfo, current: &InfoSchema) -> bool {
        self.schema.as_ref().is_some_and(|schema| schema.has_used_predecessor(table, current))
    }

    /// See [`TransactionSchema::touch`].
    pub fn touch<'a>(&self, tables: impl IntoIterator<Item = (&'a Arc<TableInfo>, bool)>) {
        if let Some(schema) = &self.schema
            && self.history.is_none()
        {
            schema.touch(tables);
        }
    }

    /// Returns whether the in-transaction status flag is reported to the client.
    pub fn is_visible(&self) -> bool {
        self.scope != TransactionScope::Statement
            && (self.explicit || self.is_lost || self.cell.get().is_some())
    }

    /// Returns whether the transaction was started with BEGIN rather than by autocommit being off.
    pub fn is_explicit(&self) -> bool {
        self.explicit
    }

    /// Returns the isolation level.
    pub fn isolation(&self) -> IsolationLevel {
        self.isolation
    }

    /// Returns whether the transaction is READ ONLY.
    pub fn is_read_only(&self) -> bool {
        self.read_only
    }

    /// Returns whether writes lock their keys immediately.
    pub fn is_pessimistic(&self) -> bool {
        self.options.mode == TxnMode::Pessimistic
    }

    /// Returns the transaction that AND CHAIN starts, with the same characteristics.
    pub fn chained(&self) -> OpenTransaction {
        let optimistic = self.options.mode == TxnMode::Optimistic;
        let mut next = OpenTransaction::new(optimistic, self.isolation, self.read_only, true);
        next.characteristics.clone_from(&self.characteristics);
        match self.options.read_from {
            // The chained transaction reads current data.
            ReadFrom::Stale => next,
            from => next.read_from(from),
        }
    }

    /// Returns the transaction handle for the next statement.
    pub fn statement(&self, client: &Client, writes: bool) -> StatementTxn {
        let cell = Arc::clone(&self.cell);
        let options = self.options.clone();
        StatementTxn::explicit(client.clone(), cell, options, self.isolation, self.read_only, writes)
            .with_shared_reads(self.shared_reads.clone())
    }

    async fn transaction(&self, client: &Client) -> Result<&Transaction> {
        if let Some(txn) = self.cell.get() {
            return Ok(txn);
        }
        Box::pin(self.cell.get_or_try_init(|| async { Ok(client.begin(self.options.clone()).await?) })).await
    }

    /// Takes the snapshot immediately, for WITH CONSISTENT SNAPSHOT.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained from PD.
    pub async fn take_snapshot(&self, client: &Client) -> Result<()> {
        self.transaction(client).await?.read_ts().await?;
        Ok(())
    }

    /// Starts a statement that may write. Returns the savepoint to roll back to if it fails.
    ///
    /// # Errors
    ///
    /// Fails if the KV transaction cannot be started.
    pub async fn begin_statement(&self, client: &Client) -> Result<Savepoint> {
        Ok(self.transaction(client).await?.begin_statement())
    }

    /// Rolls back the writes made since `savepoint`. As in InnoDB, the locks on rows that exist are kept, and
    /// those on undone inserts are released.
    pub async fn undo_statement(&self, savepoint: Savepoint) {
        let Some(txn) = self.cell.get() else { return };
        txn.locker().keep_awaited_locks(savepoint).await;
        txn.rollback_to(savepoint);
        // On failure the locks are released when the transaction ends.
        if let Err(error) = txn.locker().release_undone_locks().await {
            tracing::debug!(%error, "failed to release the locks of undone writes");
        }
    }

    /// Returns the KV transaction, if it has been started.
    pub fn started_transaction(&self) -> Option<&Transaction> {
        self.cell.get()
    }

    /// Runs `SAVEPOINT name`, replacing an older savepoint with the same name.
    ///
    /// # Errors
    ///
    /// Fails if the KV transaction cannot be started, or the savepoint exceeds the quota of `memory`.
    pub async fn add_savepoint(
        &mut self,
        client: &Client,
        name: &str,
        memory: &Arc<MemoryTracker>,
    ) -> Result<()> {
        const SAVEPOINT_BYTES: usize = 128;
        let mut reservation = memory.reserve();
        reservation.grow(SAVEPOINT_BYTES + name.len())?;
        let savepoint = self.transaction(client).await?.savepoint();
        let name = name.to_lowercase();
        self.savepoints.retain(|(other, ..)| *other != name);
        self.savepoints.push((
            name,
            self.activity.uses_storage.then_some(savepoint),
            self.tables_in_use(),
            reservation,
        ));
        Ok(())
    }

    fn position(&self, name: &str) -> Result<usize> {
        let lower = name.to_lowercase();
        let position = self.savepoints.iter().position(|(other, ..)| *other == lower);
        position.ok_or_else(|| no_savepoint(name))
    }

    /// Runs `ROLLBACK TO name`. Later savepoints are removed. As in MySQL, a savepoint that precedes every
    /// use of a table also releases all row locks and the snapshot. Later metadata locks are released then,
    /// or if the transaction has only read, which `mysqldump --single-transaction` relies on.
    ///
    /// # Errors
    ///
    /// Fails with error 1305 if the savepoint does not exist, or if the locks cannot be released.
    pub async fn rollback_to(&mut self, client: &Client, name: &str) -> Result<()> {
        let position = self.position(name)?;
        self.savepoints.truncate(position + 1);
        let (_, savepoint, tables, _) = self.savepoints[position];
        if let Some(savepoint) = savepoint {
            self.undo_statement(savepoint).await;
            if !self.has_write_locks() {
                self.release_tables(tables);
            }
            return Ok(());
        }
        let aborted = self.abort().await;
        self.release_tables(tables);
        self.cell = Arc::default();
        self.activity.uses_storage = false;
        self.transaction(client).await?;
        aborted
    }

    /// Runs `RELEASE SAVEPOINT name`. The savepoint and all later ones are removed, and the writes are kept.
    ///
    /// # Errors
    ///
    /// Fails with error 1305 if the savepoint does not exist.
    pub fn release_savepoint(&mut self, name: &str) -> Result<()> {
        let position = self.position(name)?;
        self.savepoints.truncate(position);
        Ok(())
    }

    /// Returns whether a savepoint exists.
    pub fn has_savepoint(&self, name: &str) -> bool {
        self.position(name).is_ok()
    }

    /// Accumulates the row count changes of a successful statement.
    pub fn add_changes(&mut self, changes: Vec<TableDelta>) {
        for change in changes {
            match self.changes.iter_mut().find(|total| total.table == change.table) {
                Some(total) => {
                    total.rows += change.rows;
                    total.modified += change.modified;
                }
                None => self.changes.push(change),
            }
        }
    }

    /// Returns the row count changes per table. Changes undone by ROLLBACK TO are included.
    pub fn changes(&self) -> &[TableDelta] {
        &self.changes
    }

    /// Commits the transaction. Returns the commit timestamp, unless it has written nothing.
    ///
    /// # Errors
    ///
    /// Fails on a write conflict, a duplicate key or a failed schema check, or if the result is undetermined.
    pub async fn commit(
        &self,
        gate: Option<Arc<dyn CommitGate>>,
    ) -> rutile_client::Result<Option<Timestamp>> {
        assert!(!self.is_lost, "the loss of a transaction is reported before anything could commit it");
        let Some(txn) = self.cell.get() else { return Ok(None) };
        txn.commit_with_gate(gate).await
    }

    /// Rolls back the transaction without consuming it.
    ///
    /// # Errors
    ///
    /// Fails if the KV transaction cannot be rolled back.
    pub async fn abort(&self) -> Result<()> {
        if let Some(txn) = self.cell.get() {
            txn.rollback().await?;
        }
        Ok(())
    }

    /// Rolls back the transaction.
    ///
    /// # Errors
    ///
    /// Fails if the KV transaction cannot be rolled back.
    pub async fn rollback(self) -> Result<()> {
        self.abort().await
    }
}

/// Returns error 1305 for an unknown savepoint.
pub fn no_savepoint(name: &str) -> Error {
    Error::DoesNotExist { kind: "SAVEPOINT", name: name.to_owned() }
}

/// Converts a commit error to a SQL error. An `AlreadyExists` key becomes a duplicate-entry error that shows
/// the row's values.
pub async fn commit_error(
    error: rutile_client::Error,
    schema: &InfoSchema,
    client: &Client,
    eval: &EvalContext,
    txn: Option<&Transaction>,
) -> Error {
    match error {
        rutile_client::Error::AlreadyExists { key } => {
            duplicate_key_error(schema, client, eval, &key, txn).await
        }
        other => other.into(),
    }
}
