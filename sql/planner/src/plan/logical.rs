//! Logical plans, the binder's output: relational algebra over column ids (see `ColumnId`).

use std::ops::RangeInclusive;
use std::sync::Arc;

use rutile_expr::{EvalContext, Expr, registry};
use rutile_operators::{agg, window};
use rutile_parser::ast::IndexHintKind;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::statistics::{TableStats, selectivity};
use rutile_types::{Collation, FieldType};

use super::AsOf;
use super::physical::PartitionPruning;
use super::schema::{ColumnId, OutputColumn, Schema, SchemaRef};

/// A node of the logical tree. Expressions refer to columns by id, so a node can move without renumbering.
#[derive(Debug, Clone)]
pub enum LogicalPlan {
    Scan(LogicalScan),
    /// Rows of expressions; one row of no columns is `DUAL`.
    Values {
        rows: Vec<Vec<Expr>>,
        schema: SchemaRef,
    },
    Filter {
        input: Box<LogicalPlan>,
        predicates: Vec<Expr>,
    },
    /// `exprs[i]` computes `schema.columns[i]`; a bare column keeps its id.
    Project {
        input: Box<LogicalPlan>,
        exprs: Vec<Expr>,
        schema: SchemaRef,
    },
    Join(LogicalJoin),
    Aggregate(LogicalAggregate),
    /// Removes duplicate rows.
    Distinct {
        input: Box<LogicalPlan>,
    },
    Sort {
        input: Box<LogicalPlan>,
        keys: Vec<SortKey>,
    },
    Limit {
        input: Box<LogicalPlan>,
        limit: LimitClause,
    },
    /// `UNION ALL`: the inputs' columns in order are `schema`'s; a distinct union has a `Distinct` above.
    Union {
        inputs: Vec<LogicalPlan>,
        schema: SchemaRef,
    },
    /// Runs `inner` once per row of `outer`, for subqueries and derived tables that depend on the row.
    Apply(LogicalApply),
    CteRead(LogicalCteRead),
    Recursion(LogicalRecursion),
    JsonTable(LogicalJsonTable),
    Window(LogicalWindow),
}

/// Window functions that share one partitioning and order.
#[derive(Debug, Clone)]
pub struct LogicalWindow {
    pub input: Box<LogicalPlan>,
    /// The partition keys. These and the keys of `order_by` are plain input columns.
    pub partition_by: Vec<Expr>,
    pub order_by: Vec<SortKey>,
    pub calls: Vec<BoundWindowCall>,
    /// The input's columns, then the calls.
    pub schema: SchemaRef,
}

impl LogicalWindow {
    /// Replaces the input and recomputes the schema.
    pub fn with_input(self, input: LogicalPlan) -> LogicalWindow {
        let calls = self.calls.iter().map(|call| call.output.clone());
        let schema = Schema::new(input.schema().columns.iter().cloned().chain(calls).collect());
        LogicalWindow { input: Box::new(input), schema, ..self }
    }

    /// Returns the sort order that the input must have.
    pub fn order(&self) -> Vec<SortKey> {
        let partitions = self.partition_by.iter().map(|expr| SortKey { expr: expr.clone(), desc: false });
        partitions.chain(self.order_by.iter().cloned()).collect()
    }
}

/// One window function of a query block.
#[derive(Debug, Clone)]
pub struct BoundWindowCall {
    pub function: window::WindowCall,
    pub output: OutputColumn,
}

/// JSON_TABLE: joins each input row with the rows extracted from a JSON document.
#[derive(Debug, Clone)]
pub struct LogicalJsonTable {
    /// One row of no columns, unless the document depends on a row.
    pub input: Box<LogicalPlan>,
    pub document: Expr,
    pub table: Arc<rutile_expr::json_table::JsonTableSpec>,
    /// Whether an input row whose document yields no rows is retained and padded with NULLs.
    pub optional: bool,
    /// The input's columns, then the document's.
    pub schema: SchemaRef,
}

impl LogicalJsonTable {
    /// Replaces the input and recomputes the schema.
    pub fn with_input(self, input: LogicalPlan) -> LogicalJsonTable {
        let input_width = self.schema.len() - self.table.width();
        let json_columns = self.schema.columns[input_width..].iter().cloned().map(|mut column| {
            column.ty.not_null &= !self.optional;
            column
        });
        let schema = Schema::new(input.schema().columns.iter().cloned().chain(json_columns).collect());
        LogicalJsonTable { input: Box::new(input), schema, ..self }
    }
}

/// A reference to a common table expression.
#[derive(Debug, Clone)]
pub struct LogicalCteRead {
    pub source: CteRows,
    pub name: String,
    /// Position of each of `schema`'s columns in the CTE's output.
    pub positions: Vec<usize>,
    /// The output columns. Each reference has its own column ids. The first reference uses the ids of the
    /// CTE's plan.
    pub schema: SchemaRef,
    /// The outer query columns that the CTE depends on.
    pub outer_columns: Vec<Expr>,
    /// Estimated row count, set once the CTE has been optimized.
    pub rows: f64,
}

/// The rows that a [`LogicalCteRead`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CteRows {
    /// All rows of a materialized CTE, identified by its index in [`BoundStatement::ctes`].
    All(usize),
    /// The new rows since the step last ran, inside a step of the [`LogicalRecursion`] with this number.
    New(usize),
}

/// A recursive common table expression: the seed's rows, plus the rows that the steps derive from new rows
/// until there are no more.
#[derive(Debug, Clone)]
pub struct LogicalRecursion {
    /// An identifier that is unique in the statement.
    pub number: usize,
    pub seed: Box<LogicalPlan>,
    pub steps: Vec<LogicalPlan>,
    /// Whether duplicate rows are discarded (UNION DISTINCT).
    pub distinct: bool,
    /// The recursion stops when this limit is reached.
    pub limit: LimitClause,
    /// The seed's columns, to whose types all rows are converted.
    pub schema: SchemaRef,
}

/// A scan of a stored or virtual table.
#[derive(Debug, Clone)]
pub struct LogicalScan {
    pub db: String,
    pub alias: String,
    pub table: Arc<TableInfo>,
    /// The columns read: `offsets[i]` is the index of `schema.columns[i]` in `table.columns`, or
    /// [`ROW_KEY_OFFSET`] for the row key.
    pub offsets: Vec<usize>,
    pub schema: SchemaRef,
    /// Indexed generated columns, each with its expression.
    pub computed: Vec<(ColumnId, Expr)>,
    /// Virtual columns whose value depends on the session, so that the stored value cannot be used.
    pub session_columns: Vec<SessionColumn>,
    /// Conditions pushed down to the table, ANDed.
    pub filters: Vec<Expr>,
    /// The full-text search to whose rows the scan is restricted, before its filters.
    pub search: Option<SearchAccess>,
    /// The lock to take on everything that the scan reads, before its filters. `None` for a snapshot read.
    pub lock: Option<LockClause>,
    /// The past time at which the table is read. Such a scan takes no lock.
    pub as_of: Option<Arc<AsOf>>,
    /// Partition pruning state of a partitioned table. Its conditions are filled in when the access path is
    /// chosen.
    pub partitions: Option<PartitionPruning>,
    /// Whether this is an information_schema table.
    pub is_virtual: bool,
    pub hints: Vec<IndexHint>,
    /// Maximum number of rows needed, in any order.
    pub limit: Option<LimitClause>,
    /// The join method that a hint requests when this table is the inner side.
    pub join_method: Option<JoinMethod>,
    /// The table's statistics.
    pub stats: Arc<TableStats>,
    /// The assumed selectivity of the filters, which overrides the statistics.
    pub assumed: AssumedFilters,
    /// The context in which estimates evaluate constants such as `NOW()`.
    pub eval: Arc<EvalContext>,
    /// Index of the table's entry in `Plan::uses`.
    pub reference: usize,
}

/// An assumption about the filters of a scan, under which the rival of a plan is built.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum AssumedFilters {
    AsEstimated,
    /// Only `factor` times the estimated rows pass, and the joins start at this table.
    Selective {
        factor: f64,
    },
    /// Many rows pass, and they are spread evenly.
    Unselective,
}

/// Minimum fraction of rows that pass [unselective](AssumedFilters::Unselective) filters.
const UNSELECTIVE_FRACTION: f64 = 0.5;

/// The read of a table through the result of a full-text search.
#[derive(Debug, Clone)]
pub struct SearchAccess {
    /// The parameter slot that identifies the search.
    pub slot: usize,
    pub index: Arc<IndexInfo>,
}

/// Assumed fraction of rows that a full-text search finds.
const SEARCH_SELECTIVITY: f64 = 0.001;

/// A virtual column that is computed when it is read, with the settings of the reading session.
#[derive(Debug, Clone)]
pub struct SessionColumn {
    pub id: ColumnId,
    /// The column's value, over the other columns of the scan.
    pub expr: Expr,
    /// Whether an index holds the column's stored value, or the row's partition depends on it.
    pub is_key: bool,
}

impl LogicalScan {
    /// Returns the table offset of one of the scan's columns.
    pub fn offset_of(&self, id: ColumnId) -> Option<usize> {
        let position = self.schema.position(id)?;
        self.offsets.get(position).copied().filter(|offset| *offset != ROW_KEY_OFFSET)
    }

    /// Estimates the fraction of rows that pass `filters`, which may reference only the scan's columns.
    pub fn selectivity(&self, filters: &[Expr]) -> f64 {
        let estimate =
            selectivity::estimate(&self.stats, &self.table, &|id| self.offset_of(id), filters, &self.eval);
        if filters.is_empty() { estimate } else { self.assumed_fraction(estimate) }
    }

    /// Returns the fraction of rows that is assumed to pass some filters, given its `estimate`.
    pub fn assumed_fraction(&self, estimate: f64) -> f64 {
        match self.assumed {
            AssumedFilters::AsEstimated => estimate,
            AssumedFilters::Selective { factor } => estimate * factor,
            AssumedFilters::Unselective => estimate.max(UNSELECTIVE_FRACTION),
        }
    }

    /// Estimates the number of rows to which the scan's filters apply.
    pub fn source_rows(&self) -> f64 {
        self.stats.rows * if self.search.is_some() { SEARCH_SELECTIVITY } else { 1.0 }
    }

    /// Estimates the number of rows that pass the scan's filters; at least 1.
    pub fn rows(&self) -> f64 {
        (self.source_rows() * self.selectivity(&self.filters)).max(1.0)
    }

    /// Estimates a column's number of distinct values (NDV) in the table, or returns `None` if the scan does
    /// not read it.
    pub fn ndv(&self, id: ColumnId) -> Option<f64> {
        Some(self.stats.ndv(&self.table, self.offset_of(id)?))
    }

    /// Estimates the number of distinct combinations of some of the scan's columns in the table; at least 1.
    pub fn joint_ndv(&self, ids: &[ColumnId]) -> f64 {
        let mut offsets: Vec<usize> = ids.iter().filter_map(|id| self.offset_of(*id)).collect();
        offsets.sort_unstable();
        offsets.dedup();
        self.stats.joint_ndv(&self.table, &offsets)
    }
}

/// The `offsets` entry of the row key, by which a row is modified. The key is a binary string, not
/// a table column.
pub const ROW_KEY_OFFSET: usize = usize::MAX;

/// Declared length of the row key column. Longer keys are allowed.
const ROW_KEY_LEN_MAX: u32 = 3072;

/// The type of the column at [`ROW_KEY_OFFSET`].
pub fn row_key_type() -> FieldType {
    FieldType::varchar(ROW_KEY_LEN_MAX, Collation::Binary)
}

/// A join method requested by a hint such as `INL_JOIN(t)` or `HASH_JOIN(t)`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JoinMethod {
    Index,
    Hash,
    Merge,
}

/// `USE | FORCE | IGNORE INDEX (…)`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexHint {
    pub kind: IndexHintKind,
    pub indexes: Vec<String>,
}

/// The lock of a locking read, which returns the newest committed rows instead of a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockClause {
    pub exclusive: bool,
    pub wait: LockWaitPolicy,
    /// Whether this is the implicit lock on a source of `INSERT … SELECT` or of a single-table UPDATE. READ
    /// COMMITTED reads such rows from a snapshot instead.
    pub source: bool,
}

impl LockClause {
    /// The lock on the rows that UPDATE or DELETE examines in a table that it modifies.
    pub const EXCLUSIVE: LockClause =
        LockClause { exclusive: true, wait: LockWaitPolicy::Default, source: false };
    /// A shared lock that is taken at every isolation level.
    pub const SHARED: LockClause = LockClause { exclusive: false, ..LockClause::EXCLUSIVE };
    /// A shared lock that READ COMMITTED does not take.
    pub const SOURCE: LockClause = LockClause { source: true, ..LockClause::SHARED };
}

/// The behavior of a locking read when a row is already locked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockWaitPolicy {
    /// Waits for up to `innodb_lock_wait_timeout`.
    Default,
    NoWait,
    SkipLocked,
}

/// The type of a join.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JoinKind {
    Inner,
    Left,
    /// Occurs only in physical plans, as a left join whose hash table holds the nullable side.
    Right,
    /// Left rows with a match.
    Semi,
    /// Left rows without a match.
    Anti,
    /// `NOT IN`: like `Anti`, but outputs no rows if the right side contains a NULL. A left NULL is output
    /// only if the right side is empty.
    NullAwareAnti,
    /// All left rows, each with an extra column that is 1 if it has a match and 0 otherwise.
    Mark,
}

/// A join of two inputs.
#[derive(Debug, Clone)]
pub struct LogicalJoin {
    pub kind: JoinKind,
    pub left: Box<LogicalPlan>,
    pub right: Box<LogicalPlan>,
    /// The conjuncts of the ON clause. The optimizer extracts the equi-join keys from them.
    pub filter: Vec<Expr>,
    pub schema: SchemaRef,
    /// `STRAIGHT_JOIN`: the left side is read first.
    pub straight: bool,
    /// Whether the choice of the join order relies on looking up the right side by the left rows.
    pub looks_up: bool,
}

/// Grouping and aggregation.
#[derive(Debug, Clone)]
pub struct LogicalAggregate {
    pub input: Box<LogicalPlan>,
    /// `group[i]` computes `schema.columns[i]`; the calls follow.
    pub group: Vec<Expr>,
    pub calls: Vec<BoundAggregateCall>,
    pub schema: SchemaRef,
}

impl LogicalAggregate {
    /// Creates an aggregate whose grouping expressions are output as `keys`.
    pub fn new(
        input: LogicalPlan,
        group: Vec<Expr>,
        keys: Vec<OutputColumn>,
        calls: Vec<BoundAggregateCall>,
    ) -> Self {
        let schema =
            Schema::new(keys.into_iter().chain(calls.iter().map(|call| call.output.clone())).collect());
        LogicalAggregate { input: Box::new(input), group, calls, schema }
    }
}

/// One aggregate function of a query block.
#[derive(Debug, Clone)]
pub struct BoundAggregateCall {
    /// The function name in lower case, such as `count`, `sum` or `first_row` (any value of the group).
    pub name: String,
    /// Empty for `COUNT(*)`.
    pub args: Vec<Expr>,
    pub distinct: bool,
    /// `GROUP_CONCAT(… ORDER BY …)`.
    pub order_by: Vec<SortKey>,
    /// `GROUP_CONCAT(… SEPARATOR '…')`.
    pub separator: Option<String>,
    pub output: OutputColumn,
}

impl BoundAggregateCall {
    /// Converts the call to the expression library's representation.
    pub fn to_agg_call(&self) -> agg::AggregateCall {
        let name = if self.name == "first_row" { "any_value" } else { &self.name };
        agg::AggregateCall {
            name: name.to_owned(),
            args: self.args.clone(),
            distinct: self.distinct,
            order_by: self.order_by.iter().map(|key| (key.expr.clone(), key.desc)).collect(),
            separator: self.separator.clone(),
        }
    }

    /// Creates a call without DISTINCT or ORDER BY.
    pub fn new(name: &str, args: Vec<Expr>, output: OutputColumn) -> Self {
        let name = name.to_owned();
        BoundAggregateCall { name, args, distinct: false, order_by: Vec::new(), separator: None, output }
    }
}

/// A sort expression and its direction.
#[derive(Debug, Clone)]
pub struct SortKey {
    pub expr: Expr,
    pub desc: bool,
}

/// `LIMIT`: constant expressions.
#[derive(Debug, Clone, Default)]
pub struct LimitClause {
    pub offset: Option<Expr>,
    pub count: Option<Expr>,
    /// Whether FOUND_ROWS() counts the rows that the offset skips, as it does for the outermost query.
    pub counts_skipped: bool,
    /// The values that `offset` and `count` have in the execution that is being planned, for estimates.
    pub peeked: (Option<u64>, Option<u64>),
}

/// Assumed value of a parameter in `LIMIT`.
const LIMIT_PARAMETER_ESTIMATE: f64 = 10.0;

impl LimitClause {
    /// `LIMIT count`
    pub fn first(count: Expr) -> LimitClause {
        LimitClause { count: Some(count), ..LimitClause::default() }
    }

    /// Returns whether the first input row is known to pass.
    pub fn keeps_first_row(&self) -> bool {
        let is_positive = |count: &Expr| match count {
            Expr::Literal { value, .. } => value.as_u64().is_some_and(|count| count > 0),
            _ => is_limit_slot(count),
        };
        self.offset.is_none() && self.count.as_ref().is_some_and(is_positive)
    }

    /// Estimates the count, or returns `None` if there is none or it is unknown.
    pub fn count_estimate(&self) -> Option<f64> {
        limit_estimate(self.count.as_ref()?, self.peeked.1)
    }

    /// Estimates the number of input rows that the limit consumes, or returns `None` if it has no count.
    pub fn rows_consumed(&self) -> Option<f64> {
        let number = |expr: &Expr, peeked| limit_estimate(expr, peeked).unwrap_or(LIMIT_PARAMETER_ESTIMATE);
        let offset = self.offset.as_ref().map_or(0.0, |offset| number(offset, self.peeked.0));
        Some(number(self.count.as_ref()?, self.peeked.1) + offset)
    }

    /// Returns a limit without an offset that lets through all rows that this limit consumes: `LIMIT 15` for
    /// `LIMIT 10 OFFSET 5`. Returns `None` if there is no count, or if the sum of count and offset might be
    /// invalid.
    pub fn without_offset(&self) -> Option<LimitClause> {
        let count = self.count.as_ref()?;
        let number = |expr: &Expr| match expr {
            Expr::Literal { value, .. } => i64::try_from(value.as_u64()?).ok(),
            _ => None,
        };
        let total = match &self.offset {
            None => count.clone(),
            Some(offset) if is_limit_slot(offset) || is_limit_slot(count) => {
                let term = |expr: &Expr| {
                    if is_limit_slot(expr) {
                        Some(expr.clone())
                    } else {
                        number(expr).filter(|number| *number <= i64::from(u32::MAX)).map(Expr::int)
                    }
                };
                registry::resolve(&EvalContext::default(), "+", vec![term(offset)?, term(count)?]).ok()?
            }
            Some(offset) => Expr::int(number(offset)?.checked_add(number(count)?)?),
        };
        let is_known = self.count_estimate().is_some();
        let peeked = (None, self.rows_consumed().filter(|_| is_known).map(|rows| rows as u64));
        Some(LimitClause { peeked, ..LimitClause::first(total) })
    }
}

/// Returns whether a number in a LIMIT clause is a slot of a generic plan, whose value is positive and far
/// from overflowing. Unlike a parameter, it cannot be NULL.
fn is_limit_slot(number: &Expr) -> bool {
    matches!(number, Expr::Param { field_type, .. } if field_type.not_null)
}

fn limit_estimate(number: &Expr, peeked: Option<u64>) -> Option<f64> {
    match number {
        Expr::Literal { value, .. } => Some(value.as_u64().unwrap_or(u64::MAX) as f64),
        _ => peeked.map(|value| value as f64),
    }
}

/// A correlated subquery or lateral join: `inner` is evaluated for each row of `outer`.
#[derive(Debug, Clone)]
pub struct LogicalApply {
    pub outer: Box<LogicalPlan>,
    pub inner: Box<LogicalPlan>,
    pub kind: super::ApplyKind,
    /// The outer columns that the inner plan reads, each with the parameter slot that replaces it. Empty
    /// until the optimizer decides not to decorrelate; until then the inner plan references the columns
    /// directly.
    pub bindings: Vec<(ColumnId, usize)>,
    /// The outer columns, then the subquery's value or the inner columns.
    pub schema: SchemaRef,
    /// The equivalent join, which takes over if there are many more outer rows than estimated. Its right side
    /// is not a child of this node.
    pub fallback: Option<Box<SubqueryJoin>>,
}

/// A subquery in the form of a join with the outer rows.
#[derive(Debug, Clone)]
pub struct SubqueryJoin {
    pub kind: JoinKind,
    /// The subquery without its correlated conditions.
    pub right: LogicalPlan,
    pub conditions: Vec<Expr>,
    /// The value of a scalar subquery, over the columns of both sides.
    pub value: Option<Expr>,
}

impl SubqueryJoin {
    /// Returns the ids of the columns that the conditions and the value read.
    pub fn columns(&self) -> impl Iterator<Item = ColumnId> {
        self.conditions.iter().chain(&self.value).flat_map(Expr::columns)
    }
}

impl LogicalPlan {
    /// The columns this node outputs.
    pub fn schema(&self) -> &SchemaRef {
        match self {
            LogicalPlan::Scan(scan) => &scan.schema,
            LogicalPlan::Values { schema, .. }
            | LogicalPlan::Project { schema, .. }
            | LogicalPlan::Union { schema, .. } => schema,
            LogicalPlan::Filter { input, .. }
            | LogicalPlan::Distinct { input }
            | LogicalPlan::Sort { input, .. }
            | LogicalPlan::Limit { input, .. } => input.schema(),
            LogicalPlan::Join(join) => &join.schema,
            LogicalPlan::Aggregate(aggregate) => &aggregate.schema,
            LogicalPlan::Apply(apply) => &apply.schema,
            LogicalPlan::CteRead(read) => &read.schema,
            LogicalPlan::Recursion(recursion) => &recursion.schema,
            LogicalPlan::JsonTable(table) => &table.schema,
            LogicalPlan::Window(window) => &window.schema,
        }
    }

    /// Returns a plan that produces one row with no columns.
    pub fn dual() -> Self {
        LogicalPlan::Values { rows: vec![Vec::new()], schema: Schema::empty() }
    }
}

/// The logical form of `SubqueryPlan`.
#[derive(Debug, Clone)]
pub struct LogicalSubquery {
    pub kind: super::SubqueryKind,
    pub plan: LogicalPlan,
    pub slot: usize,
    pub timing: super::SubqueryTiming,
}

/// A bound statement, before optimization.
#[derive(Debug, Clone)]
pub enum LogicalStatement {
    Query(LogicalPlan),
    Insert(super::dml::InsertPlan<LogicalPlan>),
    Update(super::dml::UpdatePlan<LogicalPlan>),
    Delete(super::dml::DeletePlan<LogicalPlan>),
}

/// A common table expression, read by any number of [`LogicalCteRead`] nodes.
#[derive(Debug, Clone)]
pub struct LogicalCte {
    pub name: String,
    pub plan: LogicalPlan,
    /// The CTE is always materialized, and only its first reader gets its error. Later readers get no rows.
    pub is_speculative: bool,
}

/// A bound statement with the subqueries to run before it.
#[derive(Debug, Clone)]
pub struct BoundStatement {
    pub statement: LogicalStatement,
    /// The common table expressions. Each references only earlier ones.
    pub ctes: Vec<LogicalCte>,
    /// See `Plan::found_rows_limit`.
    pub found_rows_limit: Option<LimitClause>,
    pub subqueries: Vec<LogicalSubquery>,
    /// One more than the highest column id.
    pub next_id: ColumnId,
    /// The first unused parameter slot.
    pub next_slot: usize,
    pub params: Vec<FieldType>,
    /// See `Plan::derived_params`.
    pub derived_params: Vec<Option<super::DerivedParam>>,
    /// See `Plan::limit_variables`.
    pub limit_variables: Vec<(usize, RangeInclusive<u64>)>,
    pub uses: Vec<super::TableUse>,
    pub routines: Vec<super::RoutineUse>,
    pub properties: super::PlanProperties,
}
