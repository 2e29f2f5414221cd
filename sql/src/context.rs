//! What one execution of a statement knows: the session made it, the binder and the executor read it.
//!
//! A context lives for one execution. It is shared (`Arc`) with every operator of the plan, so everything that an operator
//! changes sits behind an atomic or a lock: counters in [`Effects`], warnings in the [`EvalContext`], writes in the
//! transaction.

use std::borrow::Cow;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rutile_client::{Client, ReadFrom, ReadView, Timestamp, Transaction, TxnMode, TxnOptions};
use rutile_expr::context::Warning;
use rutile_expr::types::{Collation, Datum, FieldType, Locale, TimeZone};
use rutile_expr::{EvalContext, Expr, Memory, Reservation, SqlMode};
use tokio::sync::{OnceCell, mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use crate::catalog::Catalog;
use crate::catalog::binding::Bindings;
use crate::catalog::model::{InfoSchema, LockHolder, TableId, TableInfo};
use crate::catalog::temporary::TemporaryTables;
use crate::catalog::usage::TransactionSchema;
use crate::monitor::slow_log::SlowLog;
use crate::monitor::statements::Statements;
use crate::plan::{Plan, SchemaRef};
use crate::privilege::{Access, AccountName};
use crate::statistics::{Change, Statistics, TableStats};
use crate::table::partition::Router;
use crate::{Error, Result};

/// What one execution of a statement knows.
pub struct StatementContext {
    /// `CONNECTION_ID()`
    pub connection_id: u64,
    /// The cluster.
    pub client: Client,
    /// The schema of all sessions, for who changes it; plans made apart from a server have none.
    pub catalog: Option<Arc<Catalog>>,
    /// Every name of the statement is resolved in this snapshot.
    pub schema: Arc<InfoSchema>,
    /// How often the schema may have changed without this server when the snapshot was taken: see `Catalog::hold_lease`.
    pub lapses: u64,
    /// The current database in the spelling of USE, if one is selected.
    pub database: Option<String>,
    /// The statement as it was written.
    pub text: Bytes,
    /// For expressions: sql_mode, time zone, clock, parameters, user variables, warnings.
    pub eval: Arc<EvalContext>,
    /// The transaction the statement runs in, and what it reads through.
    pub txn: StatementTxn,
    /// The session's temporary tables; `schema` has them as well.
    pub temporary: Arc<TemporaryTables>,
    /// The session as a holder of LOCK TABLES.
    pub locks: Option<LockHolder>,
    /// What is known of the tables' values.
    pub statistics: Arc<Statistics>,
    /// Set while a plan is made by what was known earlier.
    pub earlier_statistics: Mutex<Option<Arc<Statistics>>>,
    /// Variables, processes, accounts: what the server around the session knows.
    pub environment: Arc<dyn Environment>,
    /// What the statement may take and has taken: whatever grows with data is charged here first, and kept as a
    /// [`rutile_expr::Reservation`] for as long as it is there.
    pub memory: Arc<Memory>,
    /// What session variables ask of the executor.
    pub settings: Settings,
    /// What the OK packet will say.
    pub effects: Effects,
    /// Set by KILL, a time-out or a client that went away: stop with [`Error::QueryInterrupted`].
    pub cancel: CancellationToken,
    /// How LOAD DATA LOCAL asks the client for a file.
    pub local_files: Option<LocalFiles>,
    /// What the transaction has written, as far as charged to the statement.
    pub written: Mutex<Option<Reservation>>,
    /// The tables of a statement outside transactions, held as long as it runs.
    pub used: OnceLock<TransactionSchema>,
    /// Of the tables that it may change, as far as they have any.
    pub rules: OnceLock<Vec<(TableId, RowRules)>>,
}

impl StatementContext {
    /// Whether plans are sent to the stores: those of another make do not know them.
    pub fn computes_in_stores(&self) -> bool {
        self.settings.coprocessor && self.client.has(rutile_client::Feature::Plans)
    }

    /// What plans are made by.
    pub fn statistics_of(&self, table: &TableInfo) -> Arc<TableStats> {
        let earlier = self.earlier_statistics.lock().clone();
        earlier.map_or_else(|| self.statistics.of(table), |earlier| earlier.of(table))
    }

    /// What the rows of a table must be like; `None` if it asks nothing.
    pub fn rules_of(&self, table: TableId) -> Option<&RowRules> {
        self.rules.get()?.iter().find(|(id, _)| *id == table).map(|(_, rules)| rules)
    }

    /// The generated columns of a table: offset and value.
    pub fn generated_of(&self, table: TableId) -> &[(usize, Expr)] {
        self.rules_of(table).map_or(&[], |rules| &rules.generated)
    }
}

/// Expressions that a table has for its rows, bound over a row (`Expr::Column(offset)`).
#[derive(Debug, Default)]
pub struct RowRules {
    /// Enforced CHECK constraints: name and condition.
    pub checks: Vec<(String, Expr)>,
    /// Generated columns: offset and value, in the order in which they are computed.
    pub generated: Vec<(usize, Expr)>,
    /// Of a table with partitions.
    pub router: Option<Arc<Router>>,
}

/// What of the session's variables has a part in a plan, so that a plan serves only under the same.
#[derive(Debug, Clone, PartialEq)]
pub struct PlanSettings {
    /// `sql_mode`
    pub sql_mode: SqlMode,
    /// `collation_connection`: the collation of literals and parameters.
    pub collation: Collation,
    /// `time_zone`: constants are computed when the plan is made.
    pub time_zone: TimeZone,
    /// `div_precision_increment`: types depend on it.
    pub div_precision_increment: u8,
    /// `default_week_format`
    pub default_week_format: u8,
    /// `lc_time_names`
    pub time_names: &'static Locale,
    /// `sql_select_limit`
    pub select_limit_rows: u64,
    /// `sql_safe_updates`
    pub safe_updates: bool,
}

impl Default for PlanSettings {
    fn default() -> Self {
        PlanSettings {
            sql_mode: SqlMode::DEFAULT,
            collation: Collation::DEFAULT,
            time_zone: TimeZone::utc(),
            div_precision_increment: 4,
            default_week_format: 0,
            time_names: Locale::english(),
            select_limit_rows: u64::MAX,
            safe_updates: false,
        }
    }
}

/// What session variables ask of the executor.
#[derive(Debug, Clone, PartialEq)]
pub struct Settings {
    /// What plans depend on.
    pub plan: Arc<PlanSettings>,
    /// `innodb_lock_wait_timeout`
    pub lock_wait_timeout_ms: u64,
    /// `lock_wait_timeout`: how long a change of a table waits for those who use it.
    pub table_wait_timeout_ms: u64,
    /// `auto_increment_increment` and `auto_increment_offset`
    pub auto_increment: (u64, u64),
    /// `foreign_key_checks`
    pub foreign_key_checks: bool,
    /// `unique_checks`
    pub unique_checks: bool,
    /// `rutile_coprocessor`
    pub coprocessor: bool,
    /// `rutile_result_cache`
    pub result_cache: bool,
    /// `rutile_scan_concurrency`
    pub scan_concurrency: usize,
    /// `rutile_mem_quota_query`: memory one statement may take.
    pub memory_quota_bytes: usize,
    /// `cte_max_recursion_depth`
    pub recursion_depth_max: u64,
    /// The client counts rows found by UPDATE, not rows changed.
    pub found_rows: bool,
    /// `secure_file_priv`: where LOAD DATA INFILE may read; `None` is nowhere, empty is anywhere.
    pub secure_file_priv: Option<String>,
    /// `local_infile`
    pub local_infile: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            plan: Arc::default(),
            lock_wait_timeout_ms: 50_000,
            table_wait_timeout_ms: 31_536_000_000,
            auto_increment: (1, 1),
            foreign_key_checks: true,
            unique_checks: true,
            coprocessor: true,
            result_cache: true,
            scan_concurrency: 8,
            memory_quota_bytes: 1 << 30,
            recursion_depth_max: 1000,
            found_rows: false,
            secure_file_priv: None,
            local_infile: true,
        }
    }
}

/// What a statement did, for its OK packet and for `ROW_COUNT()`, `LAST_INSERT_ID()`, `FOUND_ROWS()`.
#[derive(Debug, Default)]
pub struct Effects {
    affected_rows: AtomicU64,
    found_rows: AtomicI64,
    /// The first generated AUTO_INCREMENT value: `LAST_INSERT_ID()` from now on. 0 is none.
    generated_id: AtomicU64,
    /// The last value stored in an AUTO_INCREMENT column, given or generated: the OK packet's, if nothing was generated.
    stored_id: AtomicU64,
    info: Mutex<String>,
    changes: Mutex<Vec<Change>>,
}

impl Effects {
    /// Counts rows that were inserted, changed or deleted, as MySQL counts them.
    pub fn add_affected(&self, rows: u64) {
        self.affected_rows.fetch_add(rows, Ordering::Relaxed);
    }

    /// Rows that were counted are not there after all.
    pub fn take_affected(&self, rows: u64) {
        self.affected_rows.fetch_sub(rows, Ordering::Relaxed);
    }

    /// Rows counted so far.
    pub fn affected_rows(&self) -> u64 {
        self.affected_rows.load(Ordering::Relaxed)
    }

    /// `SQL_CALC_FOUND_ROWS` counted so many rows.
    pub fn set_found_rows(&self, rows: u64) {
        self.found_rows.store(rows as i64 + 1, Ordering::Relaxed);
    }

    /// What [`Effects::set_found_rows`] said, if anything.
    pub fn found_rows(&self) -> Option<u64> {
        (self.found_rows.load(Ordering::Relaxed) as u64).checked_sub(1)
    }

    /// An AUTO_INCREMENT value was generated; only the first of a statement counts.
    pub fn set_generated_id(&self, id: u64) {
        let _ = self.generated_id.compare_exchange(0, id, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// The first generated value; 0 is none.
    pub fn generated_id(&self) -> u64 {
        self.generated_id.load(Ordering::Relaxed)
    }

    /// A value was given for the AUTO_INCREMENT column; the last one counts.
    pub fn set_stored_id(&self, id: u64) {
        self.stored_id.store(id, Ordering::Relaxed);
    }

    /// What the OK packet carries as its insert id.
    pub fn insert_id(&self) -> u64 {
        match self.generated_id() {
            0 => self.stored_id.load(Ordering::Relaxed),
            id => id,
        }
    }

    /// The text of the OK packet: `Records: 3  Duplicates: 0  Warnings: 0`.
    pub fn set_info(&self, info: String) {
        *self.info.lock() = info;
    }

    /// The text of the OK packet.
    pub fn info(&self) -> String {
        self.info.lock().clone()
    }

    /// A row of a table was inserted (1), deleted (-1) or changed (0).
    pub fn changed_row(&self, table: TableId, rows: i64) {
        let mut changes = self.changes.lock();
        match changes.iter_mut().find(|change| change.table == table) {
            Some(change) => {
                change.rows += rows;
                change.modified += 1;
            }
            None => changes.push(Change { table, rows, modified: 1 }),
        }
    }

    /// A table has got so many rows at once.
    pub fn filled(&self, table: TableId, rows: u64) {
        self.changes.lock().push(Change { table, rows: rows as i64, modified: rows });
    }

    /// What was written to a table is not written after all.
    pub fn forget_changes(&self, table: TableId) {
        self.changes.lock().retain(|change| change.table != table);
    }

    /// What was done to tables that others know, once.
    pub fn take_changes(&self) -> Vec<Change> {
        let mut changes = std::mem::take(&mut *self.changes.lock());
        changes.retain(|change| !change.table.is_temporary());
        changes
    }

    /// The last temporary table that was changed.
    pub fn changed_temporary(&self) -> Option<TableId> {
        let changes = self.changes.lock();
        changes.iter().map(|change| change.table).rfind(|table| table.is_temporary())
    }

    /// Forgets everything: the statement is run again after a conflict.
    pub fn reset(&self) {
        self.affected_rows.store(0, Ordering::Relaxed);
        self.found_rows.store(0, Ordering::Relaxed);
        self.generated_id.store(0, Ordering::Relaxed);
        self.stored_id.store(0, Ordering::Relaxed);
        self.info.lock().clear();
        self.changes.lock().clear();
    }
}

/// Transaction isolation levels that exist here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Isolation {
    /// Each statement reads what is committed when it starts.
    ReadCommitted,
    /// All statements read one snapshot: snapshot isolation.
    RepeatableRead,
    /// All statements read the newest data and lock it, shared: no row that was read changes before the transaction ends.
    Serializable,
}

/// The transaction one statement runs in. Timestamps and transactions are taken when first asked for, never before: a
/// SELECT of constants costs nothing, a point read outside a transaction no timestamp.
pub struct StatementTxn {
    client: Client,
    /// The open transaction of a session inside BEGIN or with autocommit off; for a lone statement, its own.
    txn: Arc<OnceCell<Transaction>>,
    options: TxnOptions,
    isolation: Isolation,
    /// Whether the transaction outlives the statement.
    explicit: bool,
    /// The statement may write while it still reads: it does not see what it has written itself.
    writes: bool,
    read_only: bool,
    /// How old the data may be that a lone SELECT reads, in seconds.
    staleness_s: u64,
    view: OnceCell<ReadView>,
    current_view: OnceCell<ReadView>,
}

impl StatementTxn {
    /// For those who look on: it does not keep the transaction alive.
    pub fn watched(&self) -> std::sync::Weak<OnceCell<Transaction>> {
        Arc::downgrade(&self.txn)
    }

    /// A lone statement's: its transaction is begun on the first write and committed by the session when it ends.
    pub fn autocommit(client: Client, mode: TxnMode, read_only: bool) -> StatementTxn {
        StatementTxn {
            client,
            txn: Arc::default(),
            options: TxnOptions { mode, autocommit: true, ..TxnOptions::default() },
            isolation: Isolation::RepeatableRead,
            explicit: false,
            writes: true,
            read_only,
            staleness_s: 0,
            view: OnceCell::new(),
            current_view: OnceCell::new(),
        }
    }

    /// A statement's within the session's open transaction.
    pub fn within(
        client: Client,
        txn: Arc<OnceCell<Transaction>>,
        options: TxnOptions,
        isolation: Isolation,
        read_only: bool,
        writes: bool,
    ) -> StatementTxn {
        StatementTxn {
            client,
            txn,
            options,
            isolation,
            explicit: true,
            writes,
            read_only,
            staleness_s: 0,
            view: OnceCell::new(),
            current_view: OnceCell::new(),
        }
    }

    /// The same for a lone statement that writes and must find at its end what it has read.
    #[must_use]
    pub fn serializable(mut self) -> StatementTxn {
        self.options.serializable = true;
        self
    }

    /// The same for a lone statement, with reads of these peers, and of data that may be so old.
    #[must_use]
    pub fn read_from(mut self, from: ReadFrom, staleness_s: u64) -> StatementTxn {
        self.options.read_from = from;
        self.staleness_s = staleness_s;
        self
    }

    /// For another try of a lone statement: nothing is written yet, its locks are still there, and its views are new.
    pub fn again(&self) -> StatementTxn {
        if let Some(txn) = self.txn.get() {
            txn.undo_writes();
        }
        StatementTxn {
            client: self.client.clone(),
            txn: Arc::clone(&self.txn),
            options: self.options.clone(),
            view: OnceCell::new(),
            current_view: OnceCell::new(),
            ..*self
        }
    }

    fn view_of(&self, txn: &Transaction, ts: Timestamp) -> ReadView {
        match (self.explicit, self.writes) {
            // Whatever its transaction has written, it has written itself.
            (false, _) if !self.options.serializable => {
                self.client.snapshot(ts).read_from(self.options.read_from).into()
            }
            (true, false) => txn.view(ts),
            _ => txn.view(ts).before_statement(),
        }
    }

    /// Whether the transaction outlives the statement (BEGIN, or autocommit off).
    pub fn is_explicit(&self) -> bool {
        self.explicit
    }

    /// Whether what is read is locked although no statement asks for it.
    pub fn locks_reads(&self) -> bool {
        self.explicit && !self.read_only && self.isolation == Isolation::Serializable
    }

    /// The same, whose commit waits so long for others' locks.
    #[must_use]
    pub fn waiting(mut self, lock_wait_ms: u64) -> StatementTxn {
        self.options.lock_wait_ms = Some(lock_wait_ms);
        self
    }

    /// Whether what is not there is locked, too: nobody can insert it then.
    pub fn locks_absent(&self) -> bool {
        self.isolation != Isolation::ReadCommitted
    }

    /// Whether writes lock the keys first.
    pub fn is_pessimistic(&self) -> bool {
        self.options.mode == TxnMode::Pessimistic
    }

    /// Whether what was read is checked when the transaction ends.
    pub fn is_serializable(&self) -> bool {
        self.options.serializable
    }

    /// The transaction, begun if it is not yet. Writes and locks go through it; refused when it is READ ONLY.
    pub async fn transaction(&self) -> Result<&Transaction> {
        if self.read_only {
            return Err(Error::ReadOnlyTransaction);
        }
        self.begun().await
    }

    /// The same to write a table: temporary ones may be written in a READ ONLY transaction, too.
    pub async fn transaction_for(&self, table: TableId) -> Result<&Transaction> {
        if table.is_temporary() { self.begun().await } else { self.transaction().await }
    }

    async fn begun(&self) -> Result<&Transaction> {
        self.txn.get_or_try_init(|| async { Ok(self.client.begin(self.options.clone()).await?) }).await
    }

    /// The transaction if it has begun.
    pub fn begun_transaction(&self) -> Option<&Transaction> {
        self.txn.get()
    }

    /// What a plain SELECT reads: one consistent view for the whole statement, own writes over it.
    pub async fn read_view(&self) -> Result<ReadView> {
        let view = self.view.get_or_try_init(|| async {
            if !self.explicit && self.txn.get().is_none() && !self.options.serializable {
                let now = self.client.timestamp().await?;
                if self.staleness_s > 0 {
                    let past = now.physical_ms().saturating_sub(self.staleness_s * 1000);
                    let past = self.client.snapshot(Timestamp::compose(past, 0));
                    return Ok(past.read_from(ReadFrom::Stale).into());
                }
                return Ok::<_, Error>(self.client.snapshot(now).read_from(self.options.read_from).into());
            }
            let txn = self.begun().await?;
            let ts = match self.isolation {
                Isolation::RepeatableRead | Isolation::Serializable => txn.start_ts().await?,
                Isolation::ReadCommitted => self.client.timestamp().await?,
            };
            Ok(self.view_of(txn, ts))
        });
        Ok(view.await?.clone())
    }

    /// What a read of one single key may use instead of [`StatementTxn::read_view`] when the statement is nothing but
    /// that read: the newest committed version, without asking for a timestamp. `None` inside a transaction.
    pub fn newest_view(&self) -> Option<ReadView> {
        let lone = !self.explicit && self.txn.get().is_none() && self.staleness_s == 0;
        let lone = lone && !self.options.serializable;
        lone.then(|| self.client.snapshot(Timestamp::MAX).read_from(self.options.read_from).into())
    }

    /// What UPDATE, DELETE and SELECT … FOR UPDATE read: the newest committed data in a pessimistic transaction (a
    /// fresh for_update_ts, taken once per statement), the transaction's snapshot in an optimistic one; own writes over it.
    pub async fn current_view(&self) -> Result<ReadView> {
        let view = self.current_view.get_or_try_init(|| async {
            let txn = self.begun().await?;
            let ts = match self.is_pessimistic() {
                true => txn.refresh_for_update_ts().await?,
                false => txn.start_ts().await?,
            };
            Ok::<_, Error>(self.view_of(txn, ts).read_from(ReadFrom::Leader))
        });
        Ok(view.await?.clone())
    }
}

/// A scope of system variables.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum VariableScope {
    /// `@@global.x`
    Global,
    /// `@@session.x`, `@@local.x`
    Session,
}

/// One line of SHOW PROCESSLIST.
#[derive(Debug, Clone, PartialEq)]
pub struct Process {
    /// Connection id.
    pub id: u64,
    /// Account name.
    pub user: String,
    /// `host:port` of the client.
    pub host: String,
    /// Current database.
    pub database: Option<String>,
    /// `Sleep`, `Query`, `Execute` …
    pub command: &'static str,
    /// Seconds in this state.
    pub seconds: u64,
    /// What the thread is doing.
    pub state: Cow<'static, str>,
    /// The running statement.
    pub info: Option<String>,
    /// The start timestamp of its transaction.
    pub transaction: Option<u64>,
}

/// What the server around a statement knows, for `@@x`, SHOW and information_schema.
pub trait Environment: Send + Sync {
    /// The value of `@@[scope.]name` and its type. Without a scope: the session's value if it has one, else the global.
    fn variable(&self, scope: Option<VariableScope>, name: &str) -> Result<(Datum, FieldType)>;
    /// All variables of a scope, by name, as SHOW VARIABLES prints them.
    fn variables(&self, scope: VariableScope) -> Vec<(String, String)>;
    /// All status counters, by name, as SHOW STATUS prints them.
    fn status(&self, scope: VariableScope) -> Vec<(String, String)>;
    /// The connections.
    fn processes(&self) -> Vec<Process>;
    /// Text and plan of the last statement under `optimizer_trace`.
    fn optimizer_trace(&self) -> Option<(String, String)>;
    /// What the statement before this one remarked.
    fn remarks(&self) -> Vec<Warning>;
    /// Who runs the statement, and what they may do.
    fn access(&self) -> Arc<Access>;
    /// Roles that everybody has.
    fn mandatory_roles(&self) -> Vec<AccountName>;
    /// Whether the statement was interrupted because nobody waits for its answer any more.
    fn client_is_gone(&self) -> bool;
    /// The statement that another connection runs, and its plan; an error if there is no such connection, or no plan.
    fn plan_of(&self, connection: u64) -> Result<(String, Arc<Plan>)> {
        Err(Error::NoSuchThread { id: connection })
    }
    /// Bindings of plans that only this session has.
    fn bindings(&self) -> Arc<Bindings> {
        Arc::default()
    }
    /// What the server's statements have done, by digest.
    fn statements(&self) -> Arc<Statements> {
        Arc::default()
    }
    /// The server's slow-query log.
    fn slow_log(&self) -> Arc<SlowLog> {
        Arc::default()
    }
}

/// How LOAD DATA LOCAL asks the client for a file.
#[derive(Clone)]
pub struct LocalFiles {
    requests: mpsc::Sender<LocalFileRequest>,
}

/// The connection's side of [`LocalFiles::open`].
pub struct LocalFileRequest {
    /// The file the client is asked for.
    pub path: String,
    /// Where its contents go, piece by piece; answered once the client has been asked.
    pub reply: oneshot::Sender<mpsc::Receiver<Bytes>>,
}

impl LocalFiles {
    /// A pair: the statement's side and the connection's.
    pub fn channel() -> (LocalFiles, mpsc::Receiver<LocalFileRequest>) {
        let (requests, receiver) = mpsc::channel(1);
        (LocalFiles { requests }, receiver)
    }

    /// Asks the client for a file; its contents come in pieces until the channel closes. Dropping the receiver early
    /// discards the rest.
    pub async fn open(&self, path: &str) -> Result<mpsc::Receiver<Bytes>> {
        let (reply, answer) = oneshot::channel();
        let request = LocalFileRequest { path: path.to_owned(), reply };
        self.requests.send(request).await.map_err(|_| Error::LocalInfileDisabled)?;
        answer.await.map_err(|_| Error::LocalInfileDisabled)
    }
}

/// The rows of a result set.
pub enum Rows {
    /// They are all here.
    Batches(Vec<RecordBatch>),
    /// They come as they are computed.
    Stream(BoxStream<'static, Result<RecordBatch>>),
}

impl Rows {
    /// All of them, computed and charged to the statement for as long as the reservation is kept.
    pub async fn collect(self, memory: &Arc<Memory>) -> Result<(Vec<RecordBatch>, Reservation)> {
        let mut held = memory.reserve();
        let mut stream = match self {
            Rows::Batches(batches) => {
                held.grow(batches.iter().map(RecordBatch::get_array_memory_size).sum())?;
                return Ok((batches, held));
            }
            Rows::Stream(stream) => stream,
        };
        let mut batches = Vec::new();
        while let Some(batch) = stream.next().await {
            let batch = batch?;
            held.grow(batch.get_array_memory_size())?;
            batches.push(batch);
        }
        Ok((batches, held))
    }
}

/// What a statement answers.
pub enum Output {
    /// OK; the numbers are in [`StatementContext::effects`].
    Done,
    /// A result set.
    Rows {
        /// Its columns.
        schema: SchemaRef,
        /// Its rows.
        rows: Rows,
    },
}

impl StatementContext {
    /// Holds on to tables until the statement ends.
    pub fn uses(&self, tables: TransactionSchema) {
        let _ = self.used.set(tables);
    }

    /// Charges what the transaction has written so far.
    pub fn charge_writes(&self) -> Result<()> {
        let Some(txn) = self.txn.begun_transaction() else { return Ok(()) };
        let mut written = self.written.lock();
        let written = written.get_or_insert_with(|| self.memory.reserve());
        Ok(written.resize(txn.memory_bytes())?)
    }

    /// The database that an unqualified name means.
    pub fn current_database(&self) -> Result<&str> {
        self.database.as_deref().ok_or(Error::NoDatabase)
    }

    /// Fails once the statement is to stop.
    pub fn check_cancelled(&self) -> Result<()> {
        if self.cancel.is_cancelled() { Err(Error::QueryInterrupted) } else { Ok(()) }
    }
}
