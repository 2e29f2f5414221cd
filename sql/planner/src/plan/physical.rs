//! The optimizer's output: which operator and which access path. Expressions refer to columns by their position in the
//! input batch. A physical plan holds no value of an execution, so a prepared statement reuses it.

use std::sync::Arc;

use rutile_expr::Expr;
pub use rutile_expr::store_plan::aggregate::Stage;

use super::logical::{
    AggregateCall, CteRows, JoinKind, LimitClause, LockClause, LockedTable, SortKey, WindowCall,
};
use super::range::{AccessConditions, RangeExpr};
use super::schema::SchemaRef;
use rutile_catalog::model::partition::router::Router;
use rutile_catalog::model::{IndexInfo, TableInfo};

#[derive(Debug, Clone)]
pub struct PhysicalPlan {
    pub node: PhysicalNode,
    pub schema: SchemaRef,
    /// Estimated number of output rows.
    pub rows: f64,
}

#[derive(Debug, Clone)]
pub enum PhysicalNode {
    PointGet(PointGet),
    BatchPointGet(BatchPointGet),
    TableReader(TableReader),
    IndexReader(IndexReader),
    IndexLookup(IndexLookup),
    /// A table of information_schema.
    MemTable(MemTable),
    Values {
        rows: Vec<Vec<Expr>>,
    },
    Filter {
        input: Box<PhysicalPlan>,
        predicates: Vec<Expr>,
    },
    Project {
        input: Box<PhysicalPlan>,
        exprs: Vec<Expr>,
    },
    HashJoin(HashJoin),
    /// Neither side has an equality to hash.
    LoopJoin(LoopJoin),
    IndexJoin(IndexJoin),
    Aggregate(AggregateNode),
    Sort {
        input: Box<PhysicalPlan>,
        keys: Vec<SortKey>,
        limit: Option<LimitClause>,
    },
    Limit {
        input: Box<PhysicalPlan>,
        limit: LimitClause,
    },
    Union {
        inputs: Vec<PhysicalPlan>,
    },
    Lock(Lock),
    Apply(Apply),
    CteRead(CteRead),
    Recursion(Arc<Recursion>),
    JsonTable(JsonTable),
    Window(Window),
    /// Runs its input in the stores that hold the rows, region by region.
    Gather(Gather),
}

/// What a reader takes from a table. Output column i is `table.columns[offsets[i]]`.
#[derive(Debug, Clone)]
pub struct TableAccess {
    pub db: String,
    pub alias: String,
    pub table: Arc<TableInfo>,
    pub offsets: Vec<usize>,
    /// The newest committed data are read, not the transaction's snapshot.
    pub current: bool,
    /// Of a table with partitions: which of them.
    pub partitions: Option<PartitionRead>,
}

/// What says which partitions of a table are read.
#[derive(Debug, Clone)]
pub struct PartitionRead {
    pub router: Arc<Router>,
    /// Places of those that the statement names.
    pub named: Option<Arc<[usize]>>,
    /// Conditions on the columns that the partitioning looks at, by the columns' offsets.
    pub conditions: Vec<(usize, Vec<RangeExpr>)>,
}

/// The row of one primary or unique key: executed without an operator tree.
#[derive(Debug, Clone)]
pub struct PointGet {
    pub access: TableAccess,
    /// The columns of `access`.
    pub columns: SchemaRef,
    pub key: PointKey,
    /// Remaining conditions, over these columns.
    pub filter: Vec<Expr>,
    /// Computed output; `None` when the columns are the output as they are.
    pub project: Option<Vec<Expr>>,
    /// The row is locked before it is looked at: one request.
    pub lock: Option<LockClause>,
}

/// Several of them (`IN`).
#[derive(Debug, Clone)]
pub struct BatchPointGet {
    pub access: TableAccess,
    pub keys: Vec<PointKey>,
    pub filter: Vec<Expr>,
}

/// One key's values: literals or parameters, one per key column.
#[derive(Debug, Clone)]
pub struct PointKey {
    /// `None`: the primary key that is the row's handle.
    pub index: Option<Arc<IndexInfo>>,
    pub values: Vec<Expr>,
}

/// Rows of ranges of handles.
#[derive(Debug, Clone)]
pub struct TableReader {
    pub access: TableAccess,
    pub conditions: AccessConditions,
    pub filter: Vec<Expr>,
    pub desc: bool,
    /// The parent relies on the order of keys.
    pub keep_order: bool,
    pub limit: Option<LimitClause>,
    /// Estimated number of rows looked at.
    pub scanned: f64,
}

/// Rows restored from an index alone.
#[derive(Debug, Clone)]
pub struct IndexReader {
    pub access: TableAccess,
    pub index: Arc<IndexInfo>,
    pub conditions: AccessConditions,
    pub filter: Vec<Expr>,
    pub desc: bool,
    pub keep_order: bool,
    pub limit: Option<LimitClause>,
    /// Estimated number of entries looked at.
    pub scanned: f64,
}

/// Part of an index, or of the rows' own keys.
#[derive(Debug, Clone)]
pub struct KeyRead {
    pub index: Option<Arc<IndexInfo>>,
    pub conditions: AccessConditions,
}

/// Handles from an index, then their rows.
#[derive(Debug, Clone)]
pub struct IndexLookup {
    pub access: TableAccess,
    pub index: Arc<IndexInfo>,
    pub conditions: AccessConditions,
    /// More keys to find rows by; a row that several of them find comes once.
    pub also: Vec<KeyRead>,
    /// Its rows go into groups, so that nobody sees their order.
    pub is_summed_up: bool,
    pub filter: Vec<Expr>,
    pub desc: bool,
    pub keep_order: bool,
    pub limit: Option<LimitClause>,
}

#[derive(Debug, Clone)]
pub struct MemTable {
    pub access: TableAccess,
    pub filter: Vec<Expr>,
}

/// Builds a hash table of the left side. Output: the left columns, then the right ones (semi and anti joins: the left ones).
#[derive(Debug, Clone)]
pub struct HashJoin {
    pub kind: JoinKind,
    pub left: Box<PhysicalPlan>,
    pub right: Box<PhysicalPlan>,
    /// Pairs of expressions over the left and over the right input.
    pub on: Vec<(Expr, Expr)>,
    /// NULL matches NULL (`<=>`).
    pub null_equal: bool,
    /// Over the concatenation of both inputs' columns.
    pub filter: Vec<Expr>,
    /// Of a semi or anti join: the right side is kept in memory, instead of the left one.
    pub build_right: bool,
    /// How the side that is not kept is read when the other one turns out to have few rows.
    pub lookup: Option<Lookup>,
    /// Places of pairs in `on`, with the parameter that is to be the set of the kept side's keys while the other side is read.
    pub key_sets: Vec<(usize, usize)>,
    /// A merge join instead: both sides come in the order of `on`, and none is kept.
    pub merges: bool,
}

/// A side of a join, read by what the rows of the other side have.
#[derive(Debug, Clone)]
pub struct Lookup {
    /// As the inner side of an [`IndexJoin`].
    pub plan: Box<PhysicalPlan>,
    /// Over the other side: the values of the reader's leading key columns.
    pub keys: Vec<Expr>,
    /// For more rows reading the whole side is cheaper.
    pub rows_max: usize,
}

impl HashJoin {
    /// The side that is kept in memory, and the one whose rows look in it.
    pub fn kept_and_read(&self) -> (&PhysicalPlan, &PhysicalPlan) {
        if self.build_right { (&self.right, &self.left) } else { (&self.left, &self.right) }
    }

    /// The same over inputs that only say which columns they have.
    pub fn without_inputs(&self) -> HashJoin {
        let columns = |plan: &PhysicalPlan| {
            let node = PhysicalNode::Values { rows: Vec::new() };
            Box::new(PhysicalPlan { node, schema: Arc::clone(&plan.schema), rows: plan.rows })
        };
        HashJoin {
            kind: self.kind,
            left: columns(&self.left),
            right: columns(&self.right),
            on: self.on.clone(),
            null_equal: self.null_equal,
            filter: self.filter.clone(),
            build_right: self.build_right,
            lookup: None,
            key_sets: Vec::new(),
            merges: self.merges,
        }
    }
}

#[derive(Debug, Clone)]
pub struct LoopJoin {
    pub kind: JoinKind,
    pub left: Box<PhysicalPlan>,
    pub right: Box<PhysicalPlan>,
    pub filter: Vec<Expr>,
}

/// Outer rows of an [`IndexJoin`] whose keys are looked up together, each only once.
pub const INDEX_JOIN_OUTER_ROWS_MAX: usize = 4096;

/// Looks the outer rows' keys up in a table, some hundred at a time. Output as of [`HashJoin`], the outer side being the left.
#[derive(Debug, Clone)]
pub struct IndexJoin {
    /// Inner, left, semi or anti.
    pub kind: JoinKind,
    pub outer: Box<PhysicalPlan>,
    /// A reader, or filters, projections and groups over one; the reader's conditions are replaced by the keys of each batch.
    pub inner: Box<PhysicalPlan>,
    /// Over the outer input: the values of the reader's leading key columns.
    pub keys: Vec<Expr>,
    pub on: Vec<(Expr, Expr)>,
    /// Over the concatenation of both inputs' columns.
    pub filter: Vec<Expr>,
}

/// Output: the group columns, then the calls.
#[derive(Debug, Clone)]
pub struct AggregateNode {
    /// In two stages: a final one over the [`Gather`] of a partial one with the same groups and calls, which are expressions over the
    /// partial one's input in both. What a partial one gives are states: its schema names what they become.
    pub stage: Stage,
    pub input: Box<PhysicalPlan>,
    pub group: Vec<Expr>,
    pub calls: Vec<AggregateCall>,
    /// Stream aggregation: the input comes in the order of the groups' keys.
    pub streams: bool,
}

/// A chain over one reader. Where stores cannot do it (own writes of the transaction, the switch `rutile_coprocessor`), the same chain
/// runs here.
#[derive(Debug, Clone)]
pub struct Gather {
    pub input: Box<PhysicalPlan>,
    /// The parent relies on the order of keys.
    pub keep_order: bool,
    /// Of the inner side of an [`IndexJoin`]: each execution reads a little behind each of some keys.
    pub looks_up: bool,
}

/// Locks the rows that its input was made of. If one of them has changed since it was read, the statement runs again.
#[derive(Debug, Clone)]
pub struct Lock {
    pub input: Box<PhysicalPlan>,
    pub tables: Vec<LockedTable>,
    /// So many rows are wanted: the others stay free.
    pub limit: Option<LimitClause>,
}

/// Window functions over an input that is sorted by partition, then by the window's order. Output: the input's columns, then the calls.
#[derive(Debug, Clone)]
pub struct Window {
    pub input: Box<PhysicalPlan>,
    pub partition_by: Vec<Expr>,
    pub order_by: Vec<SortKey>,
    pub calls: Vec<WindowCall>,
}

/// Behind each input row the rows of a document.
#[derive(Debug, Clone)]
pub struct JsonTable {
    pub input: Box<PhysicalPlan>,
    pub document: Expr,
    pub table: Arc<rutile_expr::json_table::Table>,
    pub optional: bool,
}

/// Reads one of [`super::Plan::ctes`], or the new rows of a recursion around it.
#[derive(Debug, Clone)]
pub struct CteRead {
    pub rows_of: CteRows,
    pub name: String,
    /// Which of its columns.
    pub places: Vec<usize>,
}

/// The seed's rows, and what the steps make of new ones: see [`super::logical::Recursion`].
#[derive(Debug, Clone)]
pub struct Recursion {
    pub number: usize,
    pub seed: PhysicalPlan,
    pub steps: Vec<PhysicalPlan>,
    pub distinct: bool,
    pub limit: LimitClause,
}

#[derive(Debug, Clone)]
pub struct Apply {
    pub outer: Box<PhysicalPlan>,
    pub inner: Box<PhysicalPlan>,
    pub kind: super::ApplyKind,
    /// Positions of outer columns and the parameter slots they fill.
    pub bindings: Vec<(usize, usize)>,
}

impl PhysicalPlan {
    /// The table that it reads itself.
    pub fn access(&self) -> Option<&TableAccess> {
        match &self.node {
            PhysicalNode::PointGet(get) => Some(&get.access),
            PhysicalNode::BatchPointGet(get) => Some(&get.access),
            PhysicalNode::TableReader(reader) => Some(&reader.access),
            PhysicalNode::IndexReader(reader) => Some(&reader.access),
            PhysicalNode::IndexLookup(reader) => Some(&reader.access),
            _ => None,
        }
    }

    /// Whether its only table's row is locked before it is read.
    pub fn locks_first(&self) -> bool {
        match &self.node {
            PhysicalNode::PointGet(get) => get.lock.is_some(),
            PhysicalNode::Filter { input, .. }
            | PhysicalNode::Project { input, .. }
            | PhysicalNode::Sort { input, .. }
            | PhysicalNode::Limit { input, .. } => input.locks_first(),
            _ => false,
        }
    }

    /// Whether it locks rows after it has read them.
    pub fn locks_rows(&self) -> bool {
        matches!(self.node, PhysicalNode::Lock(_)) || self.inputs().into_iter().any(PhysicalPlan::locks_rows)
    }

    /// Whether a row of a table may be in its output more than once.
    pub fn repeats_rows(&self) -> bool {
        let joins = matches!(
            self.node,
            PhysicalNode::HashJoin(_)
                | PhysicalNode::LoopJoin(_)
                | PhysicalNode::IndexJoin(_)
                | PhysicalNode::Union { .. }
                | PhysicalNode::JsonTable(_)
                | PhysicalNode::Recursion(_)
        );
        joins || self.inputs().into_iter().any(PhysicalPlan::repeats_rows)
    }

    /// Whether some table is read from end to end, without a key and without a LIMIT.
    pub fn reads_whole_table(&self) -> bool {
        match &self.node {
            PhysicalNode::TableReader(reader) => reader.conditions.is_full(),
            PhysicalNode::IndexReader(reader) => reader.conditions.is_full(),
            PhysicalNode::IndexLookup(reader) => reader.conditions.is_full(),
            PhysicalNode::Limit { .. } | PhysicalNode::Sort { limit: Some(_), .. } => false,
            PhysicalNode::IndexJoin(join) => join.outer.reads_whole_table(),
            _ => self.inputs().into_iter().any(PhysicalPlan::reads_whole_table),
        }
    }

    /// The same to be changed.
    pub fn inputs_mut(&mut self) -> Vec<&mut PhysicalPlan> {
        match &mut self.node {
            PhysicalNode::PointGet(_)
            | PhysicalNode::BatchPointGet(_)
            | PhysicalNode::TableReader(_)
            | PhysicalNode::IndexReader(_)
            | PhysicalNode::IndexLookup(_)
            | PhysicalNode::MemTable(_)
            | PhysicalNode::CteRead(_)
            | PhysicalNode::Values { .. } => Vec::new(),
            PhysicalNode::Filter { input, .. }
            | PhysicalNode::Project { input, .. }
            | PhysicalNode::Sort { input, .. }
            | PhysicalNode::Limit { input, .. } => vec![input],
            PhysicalNode::Aggregate(aggregate) => vec![&mut aggregate.input],
            PhysicalNode::HashJoin(join) => vec![&mut join.left, &mut join.right],
            PhysicalNode::LoopJoin(join) => vec![&mut join.left, &mut join.right],
            PhysicalNode::IndexJoin(join) => vec![&mut join.outer, &mut join.inner],
            PhysicalNode::Gather(gather) => vec![&mut gather.input],
            PhysicalNode::JsonTable(table) => vec![&mut table.input],
            PhysicalNode::Recursion(recursion) => {
                let recursion = Arc::make_mut(recursion);
                std::iter::once(&mut recursion.seed).chain(&mut recursion.steps).collect()
            }
            PhysicalNode::Window(window) => vec![&mut window.input],
            PhysicalNode::Lock(lock) => vec![&mut lock.input],
            PhysicalNode::Union { inputs } => inputs.iter_mut().collect(),
            PhysicalNode::Apply(apply) => vec![&mut apply.outer, &mut apply.inner],
        }
    }

    /// The node's inputs, left to right.
    pub fn inputs(&self) -> Vec<&PhysicalPlan> {
        match &self.node {
            PhysicalNode::PointGet(_)
            | PhysicalNode::BatchPointGet(_)
            | PhysicalNode::TableReader(_)
            | PhysicalNode::IndexReader(_)
            | PhysicalNode::IndexLookup(_)
            | PhysicalNode::MemTable(_)
            | PhysicalNode::CteRead(_)
            | PhysicalNode::Values { .. } => Vec::new(),
            PhysicalNode::Filter { input, .. }
            | PhysicalNode::Project { input, .. }
            | PhysicalNode::Sort { input, .. }
            | PhysicalNode::Limit { input, .. } => vec![input],
            PhysicalNode::Aggregate(aggregate) => vec![&aggregate.input],
            PhysicalNode::HashJoin(join) => vec![&join.left, &join.right],
            PhysicalNode::LoopJoin(join) => vec![&join.left, &join.right],
            PhysicalNode::IndexJoin(join) => vec![&join.outer, &join.inner],
            PhysicalNode::Gather(gather) => vec![&gather.input],
            PhysicalNode::JsonTable(table) => vec![&table.input],
            PhysicalNode::Recursion(recursion) => {
                std::iter::once(&recursion.seed).chain(&recursion.steps).collect()
            }
            PhysicalNode::Window(window) => vec![&window.input],
            PhysicalNode::Lock(lock) => vec![&lock.input],
            PhysicalNode::Union { inputs } => inputs.iter().collect(),
            PhysicalNode::Apply(apply) => vec![&apply.outer, &apply.inner],
        }
    }
}
