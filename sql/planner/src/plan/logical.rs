//! The binder's output: relational algebra over column ids (see [`ColumnId`]).

use std::sync::Arc;

use rutile_expr::types::{Collation, FieldType};
use rutile_expr::{Expr, agg, window};

use super::physical::PartitionRead;
use super::schema::{ColumnId, OutputColumn, Schema, SchemaRef};
use rutile_catalog::model::TableInfo;
use rutile_catalog::statistics::{TableStats, selectivity};

/// A node of the logical tree. Expressions refer to columns by id, so a node can move without renumbering.
#[derive(Debug, Clone)]
pub enum LogicalPlan {
    Scan(Scan),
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
    Join(Join),
    Aggregate(Aggregate),
    /// One row of each set of equal rows.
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
    /// Locks the rows that its input was made of: `FOR UPDATE`, `FOR SHARE`.
    Lock {
        input: Box<LogicalPlan>,
        tables: Vec<LockedTable>,
    },
    /// `UNION ALL`: the inputs' columns in order are `schema`'s; a distinct union has a `Distinct` above.
    Union {
        inputs: Vec<LogicalPlan>,
        schema: SchemaRef,
    },
    /// Runs `inner` once per row of `outer`, for subqueries and derived tables that depend on the row.
    Apply(Apply),
    CteRead(CteRead),
    Recursion(Recursion),
    JsonTable(JsonTable),
    Window(Window),
}

/// Window functions over the rows in one order.
#[derive(Debug, Clone)]
pub struct Window {
    pub input: Box<LogicalPlan>,
    /// Columns of the input, as are the keys of `order_by`.
    pub partition_by: Vec<Expr>,
    pub order_by: Vec<SortKey>,
    pub calls: Vec<WindowCall>,
    /// The input's columns, then the calls.
    pub schema: SchemaRef,
}

impl Window {
    /// The same functions over another input.
    pub fn over(self, input: LogicalPlan) -> Window {
        let calls = self.calls.iter().map(|call| call.output.clone());
        let schema = Schema::new(input.schema().columns.iter().cloned().chain(calls).collect());
        Window { input: Box::new(input), schema, ..self }
    }

    /// The order in which it reads its input.
    pub fn order(&self) -> Vec<SortKey> {
        let partitions = self.partition_by.iter().map(|expr| SortKey { expr: expr.clone(), desc: false });
        partitions.chain(self.order_by.iter().cloned()).collect()
    }
}

/// One window function of a query block.
#[derive(Debug, Clone)]
pub struct WindowCall {
    pub function: window::WindowCall,
    pub output: OutputColumn,
}

/// JSON_TABLE: behind each row of its input the rows of a document.
#[derive(Debug, Clone)]
pub struct JsonTable {
    /// One row of no columns, unless the document depends on a row.
    pub input: Box<LogicalPlan>,
    pub document: Expr,
    pub table: Arc<rutile_expr::json_table::Table>,
    /// An input row whose document has no rows is kept, with NULLs.
    pub optional: bool,
    /// The input's columns, then the document's.
    pub schema: SchemaRef,
}

impl JsonTable {
    /// The same rows behind those of another input.
    pub fn over(self, input: LogicalPlan) -> JsonTable {
        let own = self.schema.len() - self.table.width();
        let own = self.schema.columns[own..].iter().cloned().map(|mut column| {
            column.ty.not_null &= !self.optional;
            column
        });
        let schema = Schema::new(input.schema().columns.iter().cloned().chain(own).collect());
        JsonTable { input: Box::new(input), schema, ..self }
    }
}

/// Reading a common table expression.
#[derive(Debug, Clone)]
pub struct CteRead {
    pub rows_of: CteRows,
    pub name: String,
    /// Where each of `schema`'s columns stands among the expression's.
    pub places: Vec<usize>,
    /// Each reading has column ids of its own; the first one those inside the expression.
    pub schema: SchemaRef,
    /// The columns of outer queries that the expression depends on.
    pub outward: Vec<Expr>,
    /// Estimated, once the expression has been optimized.
    pub rows: f64,
}

/// Which rows a [`CteRead`] reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CteRows {
    /// Those of an expression that is computed once: which of the statement's, see [`Bound::ctes`].
    All(usize),
    /// Within the steps of the [`Recursion`] of this number: what has come since the step last ran.
    New(usize),
}

/// A recursive common table expression: the rows of its seed, and what its steps make of new rows until there are none.
#[derive(Debug, Clone)]
pub struct Recursion {
    /// Unique in the statement.
    pub number: usize,
    pub seed: Box<LogicalPlan>,
    pub steps: Vec<LogicalPlan>,
    /// A row that is there already is not new.
    pub distinct: bool,
    /// More rows are not computed.
    pub limit: LimitClause,
    /// All rows are converted to these columns, which are the seed's.
    pub schema: SchemaRef,
}

/// Reading a stored or a virtual table.
#[derive(Debug, Clone)]
pub struct Scan {
    pub db: String,
    pub alias: String,
    pub table: Arc<TableInfo>,
    /// The columns read; `offsets[i]` is where `schema.columns[i]` stands in `table.columns`, [`ROW_KEY_OFFSET`] for the row's key.
    pub offsets: Vec<usize>,
    pub schema: SchemaRef,
    /// Key columns that are computed, each with what it is computed from.
    pub computed: Vec<(ColumnId, Expr)>,
    /// Conditions pushed down to the table, ANDed.
    pub filters: Vec<Expr>,
    /// How its rows are locked, by a [`LogicalPlan::Lock`] or the statement that changes them.
    pub lock: Option<LockClause>,
    /// The newest committed data are read, not the transaction's snapshot.
    pub current: bool,
    /// Of a table with partitions; conditions are found when it is known how the table is read.
    pub partitions: Option<PartitionRead>,
    /// A table of information_schema.
    pub is_virtual: bool,
    pub hints: Vec<IndexHint>,
    /// Rows wanted at most, in any order.
    pub limit: Option<LimitClause>,
    /// How a hint wants it joined, where it is the inner side.
    pub join_method: Option<JoinMethod>,
    /// What is known of the table's values.
    pub stats: Arc<TableStats>,
    /// See [`super::TableUse::definer`].
    pub definer: Option<super::Definer>,
}

impl Scan {
    /// Where a column of the scan stands in the table.
    pub fn offset_of(&self, id: ColumnId) -> Option<usize> {
        let place = self.schema.position(id)?;
        self.offsets.get(place).copied().filter(|offset| *offset != ROW_KEY_OFFSET)
    }

    /// What part of the table's rows passes these conditions; they may be about the scan's columns only.
    pub fn selectivity(&self, filters: &[Expr]) -> f64 {
        selectivity::of(&self.stats, &self.table, &|id| self.offset_of(id), filters)
    }

    /// Rows that pass the scan's own conditions; at least 1.
    pub fn rows(&self) -> f64 {
        (self.stats.rows * self.selectivity(&self.filters)).max(1.0)
    }

    /// Different values of a column among all the table's rows; `None` if the scan does not read it.
    pub fn ndv(&self, id: ColumnId) -> Option<f64> {
        Some(self.stats.ndv(&self.table, self.offset_of(id)?))
    }
}

/// `Scan::offsets` entry of the row's key, by which it is locked and changed: a binary string, no column of the table.
pub const ROW_KEY_OFFSET: usize = usize::MAX;

/// What a column of rows' keys says of its width; a longer key is no error.
const ROW_KEY_LEN_MAX: u32 = 3072;

/// The type of the column at [`ROW_KEY_OFFSET`].
pub fn row_key_type() -> FieldType {
    FieldType::varchar(ROW_KEY_LEN_MAX, Collation::Binary)
}

/// `INL_JOIN(t)`, `HASH_JOIN(t)`.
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

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IndexHintKind {
    Use,
    Force,
    Ignore,
}

/// A table whose rows a [`LogicalPlan::Lock`] locks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockedTable {
    /// The column of the rows' keys: its id, in a physical plan its position. NULL where an outer join found no row.
    pub key: ColumnId,
    pub clause: LockClause,
}

/// `FOR UPDATE`, `FOR SHARE`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockClause {
    pub exclusive: bool,
    pub wait: LockWait,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LockWait {
    /// For `innodb_lock_wait_timeout`.
    Default,
    NoWait,
    SkipLocked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum JoinKind {
    Inner,
    Left,
    Right,
    /// Left rows with a match.
    Semi,
    /// Left rows without a match.
    Anti,
    /// `NOT IN`: nothing passes when the right side holds a NULL, nor does a left NULL unless the right side is empty.
    NullAwareAnti,
    /// All left rows, each with a last column that is 1 where it has a match, else 0.
    Mark,
}

#[derive(Debug, Clone)]
pub struct Join {
    pub kind: JoinKind,
    pub left: Box<LogicalPlan>,
    pub right: Box<LogicalPlan>,
    /// The ON clause, ANDed; the optimizer takes the equalities to hash out of it.
    pub filter: Vec<Expr>,
    pub schema: SchemaRef,
    /// `STRAIGHT_JOIN`: the left side is read first.
    pub straight: bool,
}

#[derive(Debug, Clone)]
pub struct Aggregate {
    pub input: Box<LogicalPlan>,
    /// `group[i]` computes `schema.columns[i]`; the calls follow.
    pub group: Vec<Expr>,
    pub calls: Vec<AggregateCall>,
    pub schema: SchemaRef,
}

/// One aggregate function of a query block.
#[derive(Debug, Clone)]
pub struct AggregateCall {
    /// Lower case: `count`, `sum`, `first_row` (any value of the group), …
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

impl AggregateCall {
    /// The call as the expression library knows it.
    pub fn resolvable(&self) -> agg::AggregateCall {
        let name = if self.name == "first_row" { "any_value" } else { &self.name };
        agg::AggregateCall {
            name: name.to_owned(),
            args: self.args.clone(),
            distinct: self.distinct,
            order_by: self.order_by.iter().map(|key| (key.expr.clone(), key.desc)).collect(),
            separator: self.separator.clone(),
        }
    }

    /// A call without DISTINCT or an order.
    pub fn new(name: &str, args: Vec<Expr>, output: OutputColumn) -> Self {
        let name = name.to_owned();
        AggregateCall { name, args, distinct: false, order_by: Vec::new(), separator: None, output }
    }
}

#[derive(Debug, Clone)]
pub struct SortKey {
    pub expr: Expr,
    pub desc: bool,
}

/// `LIMIT`: literals or parameters.
#[derive(Debug, Clone, Default)]
pub struct LimitClause {
    pub offset: Option<Expr>,
    pub count: Option<Expr>,
}

#[derive(Debug, Clone)]
pub struct Apply {
    pub outer: Box<LogicalPlan>,
    pub inner: Box<LogicalPlan>,
    pub kind: super::ApplyKind,
    /// Once the optimizer has settled that it is run by row: outer columns the inner plan reads, each with the parameter slot that stands
    /// for it there. Before, the inner plan has the columns themselves.
    pub bindings: Vec<(ColumnId, usize)>,
    /// The outer columns, then the subquery's value or the inner columns.
    pub schema: SchemaRef,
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
            | LogicalPlan::Limit { input, .. }
            | LogicalPlan::Lock { input, .. } => input.schema(),
            LogicalPlan::Join(join) => &join.schema,
            LogicalPlan::Aggregate(aggregate) => &aggregate.schema,
            LogicalPlan::Apply(apply) => &apply.schema,
            LogicalPlan::CteRead(read) => &read.schema,
            LogicalPlan::Recursion(recursion) => &recursion.schema,
            LogicalPlan::JsonTable(table) => &table.schema,
            LogicalPlan::Window(window) => &window.schema,
        }
    }

    /// One row without columns.
    pub fn dual() -> Self {
        LogicalPlan::Values { rows: vec![Vec::new()], schema: Schema::empty() }
    }
}

/// An uncorrelated subquery: see [`super::SubqueryPlan`].
#[derive(Debug, Clone)]
pub struct LogicalSubquery {
    pub kind: super::SubqueryKind,
    pub plan: LogicalPlan,
    pub slot: usize,
}

/// A bound statement, before optimization.
#[derive(Debug, Clone)]
pub enum LogicalStatement {
    Query(LogicalPlan),
    Insert(super::dml::InsertPlan<LogicalPlan>),
    Update(super::dml::UpdatePlan<LogicalPlan>),
    Delete(super::dml::DeletePlan<LogicalPlan>),
}

/// A common table expression, which any number of [`CteRead`]s read.
#[derive(Debug, Clone)]
pub struct LogicalCte {
    pub name: String,
    pub plan: LogicalPlan,
}

/// A bound statement with the subqueries to run before it.
#[derive(Debug, Clone)]
pub struct Bound {
    pub statement: LogicalStatement,
    /// Each reads only such as come before it.
    pub ctes: Vec<LogicalCte>,
    /// See [`super::Plan::counted_limit`].
    pub counted_limit: Option<LimitClause>,
    pub subqueries: Vec<LogicalSubquery>,
    /// One more than the highest column id.
    pub next_id: ColumnId,
    /// The first parameter slot that is free.
    pub next_slot: usize,
    pub params: Vec<FieldType>,
    /// See [`super::Plan::cacheable`].
    pub cacheable: bool,
    pub uses: Vec<super::TableUse>,
}
