//! Statement context: the state of one statement execution, created by the session and read by the executor.
//! The planner reads a part of it, the [`BindContext`].
//!
//! The context is shared (`Arc`) by all operators of the plan, so its mutable state uses atomics or locks:
//! counters are in [`Effects`], warnings in the `EvalContext`, and writes in the transaction.

mod batch_file;
mod effects;
mod local_file;
mod memory_queue;
mod past;
mod programs;
mod row_buffer;
mod sessions;
mod txn;

use std::borrow::Cow;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rutile_base::{MemoryTracker, Reservation};
use rutile_client::Client;
use rutile_expr::{EvalContext, Expr};
use rutile_planner::plan::InsertValue;
use rutile_planner::plan::OutputColumn;
use rutile_types::array;
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::{Collation, Datum, FieldType, MysqlType};
use tokio_util::sync::CancellationToken;

pub(crate) use self::batch_file::{BatchFile, BatchReader};
pub use self::effects::{Effects, RowCounts};
pub use self::local_file::{LocalFileReader, LocalFileRequest, LocalFiles};
pub use self::memory_queue::MemoryQueue;
pub(crate) use self::memory_queue::MemorySlot;
pub use self::past::{PastReads, PastTime};
pub use self::programs::Programs;
pub use self::row_buffer::{BufferedBatches, RowBuffer, RowCursor};
pub use self::sessions::{RowLockInfo, SessionInfo, ThreadInfo, TransactionInfo, TransactionProperties};
pub use self::txn::{IsolationLevel, SharedReads, StatementTxn};
use rutile_catalog::Catalog;
use rutile_catalog::history::History;
use rutile_catalog::temporary::TemporaryTables;
use rutile_cluster::membership::SchemaLease;
use rutile_cluster::metadata_lock::{LockSet, LockWait, Precedence};
use rutile_cluster::schema_use::TransactionSchema;
use rutile_error::{Error, Result};
use rutile_parser::ast::ObjectName;
use rutile_planner::context::{
    BindContext, Environment, FastPath, PlanSettings, RowRules, StatisticsSource, TableRules,
};
use rutile_planner::plan::SchemaRef;
use rutile_schema::model::{InfoSchema, TableId, TableInfo};
use rutile_schema::statistics::TableStats;
use rutile_statistics::{Analysis, Statistics};
use rutile_vector::VectorIndexes;

/// The state of one statement execution.
pub struct StatementContext {
    /// The state that the statements of a session share. The context dereferences to it.
    pub session: Arc<SessionContext>,
    /// Schema snapshot in which all names of the statement are resolved.
    pub schema: Arc<InfoSchema>,
    /// This server's schema lease just before the snapshot was taken.
    pub lease: SchemaLease,
    /// Original SQL text of the statement.
    pub text: Bytes,
    /// The options with which `text` was parsed. The session's may have changed since.
    pub parse_options: rutile_parser::ParseOptions,
    /// Expression evaluation context: `sql_mode`, time zone, clock, parameters, user variables and warnings.
    pub eval: Arc<EvalContext>,
    /// The statement's transaction and read views.
    pub txn: StatementTxn,
    /// The times and tables that the statement reads `AS OF TIMESTAMP`.
    pub past: PastReads,
    /// The metadata locks that end with the statement.
    pub locks: Option<Arc<LockSet>>,
    /// The statistics that this statement has in addition to the cache, or lacks.
    pub planning_statistics: Mutex<PlanningStatistics>,
    /// Memory quota of the statement. Any allocation that grows with the data must be charged here first and
    /// its `Reservation` held while the allocation lives.
    pub memory: Arc<MemoryTracker>,
    /// The queue in which the statement waits for working memory. `None` if it must not wait, as when its
    /// session holds locks.
    pub memory_queue: Option<MemoryQueue>,
    /// Counters reported in the OK packet.
    pub effects: Effects,
    /// Cancelled by KILL, a timeout or a client disconnect. The statement must then stop with
    /// `Error::QueryInterrupted`.
    pub cancel: CancellationToken,
    /// Channel used by LOAD DATA LOCAL to request a file from the client.
    pub local_files: Option<LocalFiles>,
    /// The rows of `INSERT … VALUES`, if the plan is a cached one, which has only a template of them. The
    /// executor takes them.
    pub inserted_rows: Mutex<Option<Vec<Vec<InsertValue>>>>,
    /// The table definitions that an autocommit statement holds until it ends.
    pub definitions: OnceLock<TransactionSchema>,
    /// Row rules of the tables that the statement may modify. Tables without rules are omitted.
    pub rules: OnceLock<TableRules>,
    /// The words of the session's stopword table, if it has one and the statement may create a FULLTEXT
    /// index.
    pub stopwords: OnceLock<rutile_expr::fulltext::Stopwords>,
    /// In a stored program, the declared types of the variables that the parameters stand for.
    pub variable_types: Option<Arc<[FieldType]>>,
    /// The positions of the parameters that the client has sent as DATEs.
    pub date_params: Box<[usize]>,
    /// Runs the statement's stored functions and triggers, if it has any.
    pub programs: Option<Arc<dyn Programs>>,
}

/// The part of a [`StatementContext`] that stays the same from one statement of a session to the next. It is
/// never changed, but replaced when a setting, the account or the database changes, so no statement can leave
/// anything in it.
#[derive(Clone)]
pub struct SessionContext {
    /// `CONNECTION_ID()`
    pub connection_id: u64,
    /// Client for the key-value cluster.
    pub client: Client,
    /// The server-wide catalog, needed for schema changes. `None` when planning without a server.
    pub catalog: Option<Arc<Catalog>>,
    /// The current database as spelled in USE, if one is selected.
    pub database: Option<String>,
    /// The session's temporary tables. They are also visible in `schema`.
    pub temporary: Arc<TemporaryTables>,
    /// Optimizer statistics.
    pub statistics: Arc<Statistics>,
    /// This server's state of the vector indexes.
    pub vector_indexes: Arc<VectorIndexes>,
    /// Access to server state: variables, connections and accounts.
    pub environment: Arc<dyn Environment>,
    /// Session variables that affect execution.
    pub settings: ExecutionSettings,
}

impl Deref for StatementContext {
    type Target = SessionContext;

    #[inline]
    fn deref(&self) -> &SessionContext {
        &self.session
    }
}

/// The state of one planning that concerns statistics.
#[derive(Default)]
pub struct PlanningStatistics {
    /// The analyses that were loaded for the statement. The cache may have evicted them already.
    pub loaded: Vec<Arc<Analysis>>,
    /// The tables whose analyses were not in memory, so that their summaries were used instead.
    pub missing: Vec<TableId>,
    /// Older statistics that override the current ones while a baseline plan is being built.
    pub baseline: Vec<(TableId, Arc<TableStats>)>,
}

impl StatementContext {
    /// Returns whether planning has missed an analysis. Its plan is then valid, but must not be cached.
    pub fn lacks_statistics(&self) -> bool {
        !self.planning_statistics.lock().missing.is_empty()
    }

    /// Returns whether `rutile_fast_paths` allows a fast path.
    pub fn allows(&self, path: FastPath) -> bool {
        self.settings.plan.fast_paths.has(path)
    }

    /// Returns whether plans are pushed down to the coprocessor. This requires stores that support Rutile's
    /// plans, and parameters that can be read without raising diagnostics.
    pub fn uses_coprocessor(&self) -> bool {
        self.settings.coprocessor && !self.client.is_on_tikv() && !self.eval.state.has_deferred()
    }

    /// Returns the context in which the statement is planned, with parameters of these types.
    pub fn bind_context<'a>(&'a self, param_types: &'a [FieldType]) -> BindContext<'a> {
        BindContext {
            schema: &self.schema,
            statistics: self,
            history: &self.past,
            database: self.database.as_deref(),
            text: &self.text,
            eval: &self.eval,
            environment: &*self.environment,
            settings: &self.settings.plan,
            cancel: &self.cancel,
            param_types,
            variable_types: self.variable_types.as_deref(),
            locks_reads: self.txn.locks_reads(),
            implicit_lock_max: self.txn.implicit_lock_max(),
        }
    }

    /// Returns the server-wide catalog.
    ///
    /// # Errors
    ///
    /// Fails if the statement does not run in a server.
    pub fn server_catalog(&self) -> Result<&Catalog> {
        self.catalog.as_deref().ok_or_else(|| Error::internal("the statement needs a server"))
    }

    /// Returns the types of the parameters.
    pub fn param_types(&self) -> Vec<FieldType> {
        self.variable_types
            .as_ref()
            .map_or_else(|| param_types(&self.eval, &self.date_params), |types| types.to_vec())
    }

    /// Returns the values of the parameters, so that a cached plan can append the values of its slots.
    pub fn params_mut(&mut self) -> &mut Vec<Datum> {
        if Arc::get_mut(&mut self.eval).is_none() {
            let params = self.eval.params.clone();
            let warnings = Arc::clone(&self.eval.warnings);
            self.eval = Arc::new(EvalContext { params, warnings, ..self.eval.for_folding() });
        }
        &mut Arc::get_mut(&mut self.eval).expect("the context is not shared").params
    }

    /// Returns the row rules of a table, or `None` if it has none.
    pub fn row_rules(&self, table: TableId) -> Option<&RowRules> {
        self.rules.get()?.iter().find(|(id, _)| *id == table).map(|(_, rules)| rules)
    }

    /// Returns the offset and expression of each generated column of a table.
    pub fn generated_columns(&self, table: TableId) -> &[(usize, Expr)] {
        self.row_rules(table).map_or(&[], |rules| &rules.generated)
    }
}

impl StatisticsSource for StatementContext {
    fn table_statistics(&self, table: &TableInfo) -> Arc<TableStats> {
        let mut planning = self.planning_statistics.lock();
        if let Some((_, stats)) = planning.baseline.iter().find(|(id, _)| *id == table.id) {
            return Arc::clone(stats);
        }
        if let Some(stats) = self.statistics.try_table_stats(table, &planning.loaded) {
            return stats;
        }
        if !planning.missing.contains(&table.id) {
            planning.missing.push(table.id);
        }
        self.statistics.summary_stats(table)
    }
}

/// Returns the parameter types of one execution. They depend on the values that the client binds, not on
/// where the parameters are used.
fn param_types(eval: &rutile_expr::EvalContext, dates: &[usize]) -> Vec<FieldType> {
    let ty = |(position, value): (usize, &Datum)| match value {
        Datum::Null => FieldType::null(),
        Datum::Int(_) => FieldType::bigint(),
        Datum::UInt(_) => FieldType::bigint_unsigned(),
        Datum::Double(_) => FieldType::double(),
        Datum::Decimal(value) => FieldType::decimal(value.precision(), value.scale()),
        Datum::String(_) => FieldType::varchar(LENGTH_UNSPECIFIED, eval.connection_collation),
        Datum::Bytes(_) => FieldType::varchar(LENGTH_UNSPECIFIED, Collation::Binary),
        Datum::Time(_) if dates.binary_search(&position).is_ok() => FieldType::date(),
        Datum::Time(_) => FieldType::new(MysqlType::DateTime).with_decimals(6),
        Datum::Duration(_) => FieldType::time(6),
    };
    eval.params.iter().enumerate().map(ty).collect()
}

/// Session variables that affect execution.
#[derive(Debug, Clone, PartialEq)]
pub struct ExecutionSettings {
    /// Variables that affect planning.
    pub plan: Arc<PlanSettings>,
    /// `innodb_lock_wait_timeout`
    pub lock_wait_timeout_ms: u64,
    /// `lock_wait_timeout`: how long DDL waits for metadata locks.
    pub table_wait_timeout_ms: u64,
    /// `auto_increment_increment` and `auto_increment_offset`
    pub auto_increment: (u64, u64),
    /// `foreign_key_checks`
    pub foreign_key_checks: bool,
    /// `unique_checks`
    pub unique_checks: bool,
    /// `sql_log_bin`
    pub log_bin: bool,
    /// `rutile_coprocessor`
    pub coprocessor: bool,
    /// `rutile_result_cache`
    pub result_cache: bool,
    /// `rutile_scan_concurrency`
    pub scan_concurrency: usize,
    /// `rutile_executor_concurrency`; 0 stands for the number of cores.
    pub executor_concurrency: usize,
    /// `mhnsw_ef_search`
    pub vector_search_effort: usize,
    /// `rutile_mem_quota_query`: the memory quota of one statement.
    pub memory_quota_bytes: usize,
    /// `cte_max_recursion_depth`
    pub recursion_depth_max: u64,
    /// `CLIENT_FOUND_ROWS`: UPDATE reports matched rows instead of changed rows.
    pub found_rows: bool,
    /// `secure_file_priv`: the directory that LOAD DATA INFILE may read. `None` disables it; an empty string
    /// allows any path.
    pub secure_file_priv: Option<String>,
}

impl Default for ExecutionSettings {
    fn default() -> Self {
        ExecutionSettings {
            plan: Arc::default(),
            lock_wait_timeout_ms: 50_000,
            table_wait_timeout_ms: 31_536_000_000,
            auto_increment: (1, 1),
            foreign_key_checks: true,
            unique_checks: true,
            log_bin: true,
            coprocessor: true,
            result_cache: true,
            scan_concurrency: 8,
            executor_concurrency: 0,
            vector_search_effort: 20,
            memory_quota_bytes: 1 << 30,
            recursion_depth_max: 1000,
            found_rows: false,
            secure_file_priv: None,
        }
    }
}

/// One row of SHOW PROCESSLIST.
#[derive(Debug, Clone, PartialEq, serde::Serialize, serde::Deserialize)]
pub struct ProcessInfo {
    /// Connection id.
    pub id: u64,
    /// Account name.
    pub user: String,
    /// `host:port` of the client.
    pub host: String,
    /// Current database.
    pub database: Option<String>,
    /// The `Command` column: `Sleep`, `Query`, `Execute`, …
    pub command: Cow<'static, str>,
    /// Seconds in this state.
    pub seconds: u64,
    /// The `State` column.
    pub state: Cow<'static, str>,
    /// The running statement.
    pub info: Option<String>,
    /// Start timestamp of the connection's transaction.
    pub transaction: Option<u64>,
}

/// The rows of a result set.
pub enum ResultRows {
    /// A single row, which has not passed through Arrow.
    Single(SingleRow),
    /// Fully materialized rows.
    Batches(Vec<RecordBatch>),
    /// Rows streamed as they are computed.
    Stream(BoxStream<'static, Result<RecordBatch>>),
}

/// A result of one row. Each value has the [form](array::Scalar::of) that an array of its column would store.
pub struct SingleRow {
    schema: SchemaRef,
    values: Vec<Datum>,
}

impl SingleRow {
    /// Returns the values, one for each column.
    pub fn into_values(self) -> Vec<Datum> {
        self.values
    }
}

/// Returns a batch of one row.
pub(crate) fn batch_of_row(schema: &SchemaRef, row: &[Datum]) -> Result<RecordBatch> {
    let mut arrays = Vec::with_capacity(row.len());
    for (value, column) in row.iter().zip(&schema.columns) {
        arrays.push(array::array_from_datums(&column.ty, [value])?);
    }
    array::from_arrays(&schema.arrow(), arrays, 1)
}

impl ResultRows {
    /// Returns a result of at most one row.
    pub(crate) fn of_row(schema: &SchemaRef, row: Option<Vec<Datum>>) -> Result<ResultRows> {
        let Some(values) = row else { return Ok(ResultRows::Batches(Vec::new())) };
        let has_form =
            |(value, column): (&Datum, &OutputColumn)| array::Scalar::of(value, &column.ty).is_some();
        if values.len() == schema.len() && values.iter().zip(&schema.columns).all(has_form) {
            return Ok(ResultRows::Single(SingleRow { schema: Arc::clone(schema), values }));
        }
        Ok(ResultRows::Batches(vec![batch_of_row(schema, &values)?]))
    }

    /// Returns the rows as a stream of batches.
    pub fn into_stream(self) -> BoxStream<'static, Result<RecordBatch>> {
        match self {
            ResultRows::Single(row) => {
                futures::stream::iter([batch_of_row(&row.schema, &row.values)]).boxed()
            }
            ResultRows::Batches(batches) => futures::stream::iter(batches.into_iter().map(Ok)).boxed(),
            ResultRows::Stream(stream) => stream,
        }
    }

    /// Materializes all rows. They are charged to the statement until the returned reservation is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the stream fails or the memory quota is exceeded.
    pub async fn collect(self, memory: &Arc<MemoryTracker>) -> Result<(Vec<RecordBatch>, Reservation)> {
        let mut reservation = memory.reserve();
        let mut stream = self.into_stream();
        let mut batches = Vec::new();
        while let Some(batch) = stream.next().await {
            let batch = batch?;
            reservation.grow(batch.get_array_memory_size())?;
            batches.push(batch);
        }
        Ok((batches, reservation))
    }

    /// Materializes all rows, in a spill file if they are many.
    ///
    /// # Errors
    ///
    /// Fails if the stream fails or there is no room for spill files.
    pub async fn buffer(self, memory: &Arc<MemoryTracker>) -> Result<RowBuffer> {
        let mut buffer = RowBuffer::new(memory);
        let mut stream = self.into_stream();
        while let Some(batch) = stream.next().await {
            buffer.push(batch?)?;
        }
        Ok(buffer)
    }
}

/// The result of a statement.
pub enum Output {
    /// An OK packet; the counters are in [`StatementContext::effects`].
    Done,
    /// A result set.
    Rows {
        /// Result columns.
        schema: SchemaRef,
        /// Result rows.
        rows: ResultRows,
    },
}

impl StatementContext {
    /// Returns the terms on which the statement waits for metadata locks, outside a transaction.
    pub fn lock_wait(&self) -> LockWait<'_> {
        let timeout = std::time::Duration::from_millis(self.settings.table_wait_timeout_ms);
        LockWait {
            timeout,
            cancel: &self.cancel,
            stage: &self.eval.stage,
            uses: None,
            runs: None,
            precedence: Precedence::Normal,
        }
    }

    /// Holds the definitions in `tables` until the statement ends.
    pub fn hold_definitions(&self, tables: TransactionSchema) {
        let _ = self.definitions.set(tables);
    }

    /// Lets the transaction spill its writes and locks to disk if they take too much memory. They are not
    /// charged to the statement, so it must call this between its chunks.
    ///
    /// # Errors
    ///
    /// Returns `RecordFileFull` (1114) if there is no room for spill files.
    pub async fn spill_writes(&self) -> Result<()> {
        if let Some(txn) = self.txn.active_transaction() {
            txn.spill_if_needed().await?;
        }
        Ok(())
    }

    /// Checks that no table whose past the statement reads has been purged, which would make it appear empty.
    ///
    /// # Errors
    ///
    /// Fails as [`History::check_intact`] does.
    pub async fn check_past_intact(&self) -> Result<()> {
        for table in self.past.tables.get().map_or(&[][..], Vec::as_slice) {
            Box::pin(History::check_intact(self.server_catalog()?, table)).await?;
        }
        Ok(())
    }

    /// Takes the locks that the statement's writers have postponed.
    ///
    /// # Errors
    ///
    /// Fails on a lock wait timeout, a deadlock or a storage error.
    pub async fn take_postponed_locks(&self) -> Result<()> {
        if let Some(txn) = self.txn.active_transaction().filter(|txn| txn.locker().has_postponed_locks()) {
            let wait = rutile_client::LockWait::TimeoutMs(self.settings.lock_wait_timeout_ms);
            Box::pin(txn.locker().lock_writes(wait)).await?;
        }
        Ok(())
    }

    /// Returns the database used to resolve unqualified names.
    ///
    /// # Errors
    ///
    /// Returns `NoDatabase` (1046) if no database is selected.
    pub fn current_database(&self) -> Result<&str> {
        self.database.as_deref().ok_or(Error::NoDatabase)
    }

    /// Returns the database of a name: its qualifier or the current database.
    ///
    /// # Errors
    ///
    /// Returns `NoDatabase` (1046) if there is neither.
    pub fn database_of<'a>(&'a self, name: &'a ObjectName) -> Result<&'a str> {
        name.schema.as_deref().or(self.database.as_deref()).ok_or(Error::NoDatabase)
    }

    /// Checks whether the statement has been cancelled.
    ///
    /// # Errors
    ///
    /// Returns `QueryInterrupted` (1317) if it has.
    pub fn check_cancelled(&self) -> Result<()> {
        if self.cancel.is_cancelled() { Err(Error::QueryInterrupted) } else { Ok(()) }
    }
}
