//! What one execution of a statement knows: the session made it, the binder and the executor read it.
//!
//! A context lives for one execution. It is shared (`Arc`) with every operator of the plan, so everything that an operator
//! changes sits behind an atomic or a lock: counters in [`Effects`], warnings in the [`EvalContext`], writes in the
//! transaction.

mod effects;
mod txn;

use std::borrow::Cow;
use std::sync::{Arc, OnceLock};

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rutile_client::Client;
use rutile_expr::context::Warning;
use rutile_expr::types::{Collation, Datum, FieldType, Locale, TimeZone};
use rutile_expr::{EvalContext, Expr, Memory, Reservation, SqlMode};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

pub use self::effects::Effects;
pub use self::txn::{Isolation, StatementTxn};
use crate::plan::{Plan, SchemaRef};
use rutile_catalog::Catalog;
use rutile_catalog::metadata_lock::TransactionSchema;
use rutile_catalog::model::binding::Bindings;
use rutile_catalog::model::partition::router::Router;
use rutile_catalog::model::{InfoSchema, LockHolder, TableId, TableInfo};
use rutile_catalog::privilege::{Access, AccountName};
use rutile_catalog::statistics::{Statistics, TableStats};
use rutile_catalog::temporary::TemporaryTables;
use rutile_error::{Error, Result};
use rutile_monitor::slow_log::SlowLog;
use rutile_monitor::statements::Statements;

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
