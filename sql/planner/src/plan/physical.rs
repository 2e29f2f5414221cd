//! Physical plans, the optimizer's output: operators and access paths.
//!
//! Expressions refer to columns by position in the input batch. A physical plan holds no per-execution
//! values, so a prepared statement can reuse it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rutile_expr::Expr;
use rutile_operators::store_plan::aggregate::AggregatePhase;
use rutile_schema::model::partition::router::Router;
use rutile_schema::model::{IndexInfo, TableInfo};
use smallvec::SmallVec;

use super::AsOf;
use super::logical::{
    BoundAggregateCall, BoundWindowCall, CteRows, JoinKind, LimitClause, LockClause, SortKey,
};
use super::range::{AccessConditions, RangeExpr};
use super::schema::SchemaRef;

/// A physical operator with its output schema and row estimate.
#[derive(Debug, Clone)]
pub struct PhysicalPlan {
    pub node: PhysicalNode,
    pub schema: SchemaRef,
    /// Estimated number of output rows.
    pub rows: f64,
    /// Identifies the node and its copies in runtime statistics. It is unique in the process, because nested
    /// statements record theirs in the same place. It is 0 for a node that EXPLAIN does not show.
    pub id: usize,
}

/// The operator of a physical plan node.
#[derive(Debug, Clone)]
pub enum PhysicalNode {
    PointGet(PointGet),
    BatchPointGet(BatchPointGet),
    TableReader(TableReader),
    IndexReader(IndexReader),
    IndexLookup(IndexLookup),
    VectorSearch(VectorSearch),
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
    /// A nested loop join, for joins without an equi-join key.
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
    Apply(PhysicalApply),
    CteRead(PhysicalCteRead),
    Recursion(Arc<PhysicalRecursion>),
    JsonTable(PhysicalJsonTable),
    Window(PhysicalWindow),
    /// Runs its input as coprocessor requests in the stores, one per region.
    Gather(Gather),
}

/// The table and columns that a reader accesses. Output column `i` is `table.columns[offsets[i]]`.
#[derive(Debug, Clone)]
pub struct TableAccess {
    pub db: String,
    pub alias: String,
    pub table: Arc<TableInfo>,
    pub offsets: Vec<usize>,
    /// The lock to take on every row and gap that is read, before any filter. `None` for a snapshot read.
    pub lock: Option<LockClause>,
    /// The past time at which the table is read, instead of from the transaction's view.
    pub as_of: Option<Arc<AsOf>>,
    /// Partition pruning state of a partitioned table.
    pub partitions: Option<PartitionPruning>,
}

/// The inputs of partition pruning.
#[derive(Debug, Clone)]
pub struct PartitionPruning {
    pub router: Arc<Router>,
    /// Indexes of the partitions named in the statement's PARTITION clause.
    pub named: Option<Arc<[usize]>>,
    /// Conditions on the partitioning columns, by column offset.
    pub conditions: Vec<(usize, Vec<RangeExpr>)>,
}

/// A point get by primary or unique key. It is executed without an operator tree.
#[derive(Debug, Clone)]
pub struct PointGet {
    pub access: TableAccess,
    /// The columns of `access`.
    pub columns: SchemaRef,
    pub key: PointKey,
    /// Remaining conditions, over these columns.
    pub filter: Vec<Expr>,
    /// The projection; `None` if the columns are output unchanged.
    pub project: Option<Vec<Expr>>,
}

/// Point gets for several keys (`IN`).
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

/// A table scan over ranges of handles.
#[derive(Debug, Clone)]
pub struct TableReader {
    pub access: TableAccess,
    pub conditions: AccessConditions,
    pub filter: Vec<Expr>,
    pub desc: bool,
    /// The parent relies on the order of keys.
    pub keep_order: bool,
    pub limit: Option<LimitClause>,
    /// Estimated number of rows scanned.
    pub scanned: f64,
}

/// A covering index scan, which does not read the table's rows.
#[derive(Debug, Clone)]
pub struct IndexReader {
    pub access: TableAccess,
    pub index: Arc<IndexInfo>,
    pub conditions: AccessConditions,
    pub filter: Vec<Expr>,
    pub desc: bool,
    pub keep_order: bool,
    pub limit: Option<LimitClause>,
    /// Estimated number of index entries scanned.
    pub scanned: f64,
}

/// Ranges of an index, or of the table's handles if `index` is `None`.
#[derive(Debug, Clone)]
pub struct KeyRead {
    pub index: Option<Arc<IndexInfo>>,
    pub conditions: AccessConditions,
}

/// The other keys by which a reader can find its rows. See "Plans that recover" in
/// `docs/internals/executor.md`.
#[derive(Debug, Clone)]
pub struct ScanFallback {
    pub access: TableAccess,
    /// The estimated number of keys that the reader examines.
    pub keys_expected: usize,
    /// The number of keys that the reader examines before it counts those of `reads`.
    pub keys_max: usize,
    pub reads: Vec<KeyRead>,
    /// All conditions on the table. Those of the reader's own ranges come first, so that the others see no
    /// row that they would not have seen anyway.
    pub filter: Vec<Expr>,
    /// The order that the reader provides, or nothing.
    pub order: Vec<SortKey>,
}

/// An index lookup: scans an index for handles, then fetches their rows.
#[derive(Debug, Clone)]
pub struct IndexLookup {
    pub access: TableAccess,
    pub index: Arc<IndexInfo>,
    pub conditions: AccessConditions,
    /// Further ranges whose handles are unioned with those of `index` (index merge). Each row is returned
    /// once.
    pub merged_reads: Vec<KeyRead>,
    /// Whether the rows feed an aggregate, so that their order does not matter.
    pub feeds_aggregate: bool,
    pub filter: Vec<Expr>,
    pub desc: bool,
    pub keep_order: bool,
    pub limit: Option<LimitClause>,
    /// Estimated number of index entries scanned.
    pub scanned: f64,
}

/// A search of a vector index, below a TopN by distance. Returns, in any order, a few more rows than the TopN
/// needs: those that pass the filter and are approximately the nearest.
#[derive(Debug, Clone)]
pub struct VectorSearch {
    pub access: TableAccess,
    pub index: Arc<IndexInfo>,
    /// The constant vector from which distances are measured.
    pub query: Expr,
    pub filter: Vec<Expr>,
    /// The limit of the TopN.
    pub limit: LimitClause,
    /// The reader of all rows that pass the filter, which runs if the index is of no help. It does not count
    /// as an input of this node.
    pub exact: Box<PhysicalPlan>,
}

/// A scan of an information_schema table.
#[derive(Debug, Clone)]
pub struct MemTable {
    pub access: TableAccess,
    pub filter: Vec<Expr>,
}

/// A hash join, which builds on the left side by default. Outputs the left columns followed by the right
/// ones; semi and anti joins output only the left ones.
#[derive(Debug, Clone)]
pub struct HashJoin {
    pub kind: JoinKind,
    pub left: Box<PhysicalPlan>,
    pub right: Box<PhysicalPlan>,
    /// Pairs of expressions over the left and over the right input.
    pub on: Vec<(Expr, Expr)>,
    /// Whether NULL matches NULL (`<=>`).
    pub null_equal: bool,
    /// Remaining conditions, over the concatenated columns of both inputs.
    pub filter: Vec<Expr>,
    /// Whether the hash table is built on the right side. Used for semi and anti joins.
    pub build_right: bool,
    /// An alternative plan for the probe side, used if the build side turns out to be small.
    pub lookup: Option<ProbeLookup>,
    /// Runtime filters: the index of a pair in `on`, and the parameter slot that holds the set of build keys
    /// while the probe side is read.
    pub runtime_filters: Vec<(usize, usize)>,
    /// Whether this is a merge join: both inputs are sorted by `on`, and no hash table is built.
    pub is_merge_join: bool,
}

/// A plan that reads the probe side of a hash join by key lookups from the build side's rows.
#[derive(Debug, Clone)]
pub struct ProbeLookup {
    /// The plan, in the form of the inner side of an [`IndexJoin`].
    pub plan: Box<PhysicalPlan>,
    /// Expressions over the build side that give the values of the reader's leading key columns.
    pub keys: Vec<Expr>,
    /// Maximum number of build rows; above it, scanning the probe side is cheaper.
    pub rows_max: usize,
}

impl HashJoin {
    /// Returns the build side and the probe side.
    pub fn build_and_probe(&self) -> (&PhysicalPlan, &PhysicalPlan) {
        if self.build_right { (&self.right, &self.left) } else { (&self.left, &self.right) }
    }

    /// Returns a copy whose inputs are empty placeholders with the same schemas.
    pub fn without_inputs(&self) -> HashJoin {
        let placeholder = |plan: &PhysicalPlan| {
            let node = PhysicalNode::Values { rows: Vec::new() };
            Box::new(PhysicalPlan::new(node, Arc::clone(&plan.schema), plan.rows))
        };
        HashJoin {
            kind: self.kind,
            left: placeholder(&self.left),
            right: placeholder(&self.right),
            on: self.on.clone(),
            null_equal: self.null_equal,
            filter: self.filter.clone(),
            build_right: self.build_right,
            lookup: None,
            runtime_filters: Vec::new(),
            is_merge_join: self.is_merge_join,
        }
    }
}

/// A nested loop join.
#[derive(Debug, Clone)]
pub struct LoopJoin {
    pub kind: JoinKind,
    pub left: Box<PhysicalPlan>,
    pub right: Box<PhysicalPlan>,
    pub filter: Vec<Expr>,
}

/// Maximum number of outer rows in one lookup batch of an [`IndexJoin`]. Keys are deduplicated within a
/// batch.
pub const INDEX_JOIN_OUTER_ROWS_MAX: usize = 4096;

/// An index nested loop join, which looks up the outer rows' keys in batches. The output is as for
/// [`HashJoin`], with the outer side on the left. It has the order of the outer rows.
#[derive(Debug, Clone)]
pub struct IndexJoin {
    /// Inner, left, semi or anti.
    pub kind: JoinKind,
    pub outer: Box<PhysicalPlan>,
    /// A reader, possibly below filters, projections, aggregates and the outer sides of index joins, or a
    /// union of such plans. The access conditions of these readers are replaced by the keys of each batch.
    pub inner: Box<PhysicalPlan>,
    /// Expressions over the outer input that give the values of the reader's leading key columns.
    pub keys: Vec<Expr>,
    pub on: Vec<(Expr, Expr)>,
    /// Remaining conditions, over the concatenated columns of both inputs.
    pub filter: Vec<Expr>,
    /// Whether each outer row becomes exactly one output row.
    pub is_one_to_one: bool,
    pub fallback: Option<Arc<HashFallback>>,
}

impl IndexJoin {
    /// Returns the key by which the inner side is read, if that has only one table.
    pub fn inner_key(&self) -> Option<&Arc<IndexInfo>> {
        let mut plan = &*self.inner;
        loop {
            match &plan.node {
                PhysicalNode::TableReader(reader) => return reader.access.table.primary(),
                PhysicalNode::IndexReader(reader) => return Some(&reader.index),
                PhysicalNode::IndexLookup(reader) => return Some(&reader.index),
                PhysicalNode::IndexJoin(_) | PhysicalNode::Union { .. } => return None,
                _ => plan = plan.inputs().first().copied()?,
            }
        }
    }

    /// Returns whether each lookup gives all columns of a unique key.
    pub fn looks_up_unique_key(&self) -> bool {
        self.inner_key().is_some_and(|key| key.unique && key.columns.len() == self.keys.len())
    }
}

/// The hash join that replaces an index join or an Apply once its lookups have cost as much as reading the
/// whole inner side. The outer rows probe, so they keep their order. Costs are in scanned rows.
#[derive(Debug, Clone)]
pub struct HashFallback {
    /// Inner, left, semi, anti or mark.
    pub kind: JoinKind,
    /// The whole inner side.
    pub inner: PhysicalPlan,
    pub on: Vec<(Expr, Expr)>,
    /// Remaining conditions, over the concatenated columns of both inputs.
    pub filter: Vec<Expr>,
    /// The schema of the join's result.
    pub joined: SchemaRef,
    /// The expressions over that result which give the columns of the replaced operator, if they differ.
    pub project: Option<Vec<Expr>>,
    /// The cost of reading and hashing the inner side.
    pub cost: f64,
    /// The cost of looking up one key, or of starting one run of an Apply.
    pub lookup_cost: f64,
}

/// Plans that compute the same rows as a query's chosen plan, but start at other tables or keys.
#[derive(Debug, Clone)]
pub struct Rivals {
    /// The number of rows that the first turn may examine.
    pub first_budget: u64,
    /// Whether the rivals share the first turn. Otherwise the chosen plan has it.
    pub go_first: bool,
    /// Each plan with its description for EXPLAIN ANALYZE. Its root has the id of the chosen plan's root.
    pub plans: Vec<(String, PhysicalPlan)>,
}

impl Rivals {
    /// The number of rows that the chosen plan may examine before the rivals are given up.
    pub const EXAMINED_ROWS_MAX: u64 = 1 << 16;
}

/// An aggregation. Outputs the group columns followed by the calls.
#[derive(Debug, Clone)]
pub struct AggregateNode {
    /// The aggregation stage. A two-stage aggregation is a final stage over a [`Gather`] of a partial stage.
    /// Both have the same groups and calls, expressed over the partial stage's input. The partial stage
    /// outputs intermediate states, although its schema describes the final values.
    pub stage: AggregatePhase,
    pub input: Box<PhysicalPlan>,
    pub group: Vec<Expr>,
    pub calls: Vec<BoundAggregateCall>,
    /// Whether this is a stream aggregation, whose input is sorted by the group keys.
    pub is_streaming: bool,
}

/// A chain of operators over one reader, pushed down to the coprocessor. The chain runs in the SQL server
/// instead if the transaction has uncommitted writes or `rutile_coprocessor` is off.
#[derive(Debug, Clone)]
pub struct Gather {
    pub input: Box<PhysicalPlan>,
    /// The parent relies on the order of keys.
    pub keep_order: bool,
    /// Whether this is the inner side of an [`IndexJoin`], where each execution reads a few rows for each of
    /// a set of keys.
    pub is_lookup: bool,
}

/// Window functions over an input that is sorted by partition, then by the window's order. Outputs the input
/// columns followed by the calls.
#[derive(Debug, Clone)]
pub struct PhysicalWindow {
    pub input: Box<PhysicalPlan>,
    pub partition_by: Vec<Expr>,
    pub order_by: Vec<SortKey>,
    pub calls: Vec<BoundWindowCall>,
}

/// JSON_TABLE: joins each input row with the rows extracted from a JSON document.
#[derive(Debug, Clone)]
pub struct PhysicalJsonTable {
    pub input: Box<PhysicalPlan>,
    pub document: Expr,
    pub table: Arc<rutile_expr::json_table::JsonTableSpec>,
    pub optional: bool,
}

/// Reads one of `Plan::ctes`, or the new rows of an enclosing recursion.
#[derive(Debug, Clone)]
pub struct PhysicalCteRead {
    pub source: CteRows,
    pub name: String,
    /// Positions of the CTE's columns to output.
    pub positions: Vec<usize>,
}

/// A recursive common table expression; see `LogicalRecursion`.
#[derive(Debug, Clone)]
pub struct PhysicalRecursion {
    pub number: usize,
    pub seed: PhysicalPlan,
    pub steps: Vec<PhysicalPlan>,
    pub distinct: bool,
    pub limit: LimitClause,
}

/// Runs `inner` once per row of `outer`.
#[derive(Debug, Clone)]
pub struct PhysicalApply {
    pub outer: Box<PhysicalPlan>,
    pub inner: Box<PhysicalPlan>,
    pub kind: super::ApplyKind,
    /// Positions of outer columns and the parameter slots they fill.
    pub bindings: Vec<(usize, usize)>,
    /// Whether `outer` has at most one row, so that the output has the order of `inner`, and a limit above
    /// applies to `inner`.
    pub follows_inner: bool,
    pub fallback: Option<Arc<HashFallback>>,
}

impl PhysicalPlan {
    /// Creates a node that has no id yet.
    pub fn new(node: PhysicalNode, schema: SchemaRef, rows: f64) -> PhysicalPlan {
        PhysicalPlan { node, schema, rows, id: 0 }
    }

    /// Returns the secondary indexes that this node reads.
    pub fn indexes(&self) -> Vec<&Arc<IndexInfo>> {
        match &self.node {
            PhysicalNode::PointGet(get) => get.key.index.iter().collect(),
            PhysicalNode::BatchPointGet(get) => get.keys.iter().take(1).flat_map(|key| &key.index).collect(),
            PhysicalNode::IndexReader(reader) => vec![&reader.index],
            PhysicalNode::IndexLookup(lookup) => {
                let merged = lookup.merged_reads.iter().flat_map(|read| &read.index);
                std::iter::once(&lookup.index).chain(merged).collect()
            }
            PhysicalNode::VectorSearch(search) => vec![&search.index],
            _ => Vec::new(),
        }
    }

    /// Gives each node its id. A plan that may run instead of an input gets the id of that input.
    pub(crate) fn assign_ids(&mut self) {
        static NEXT_ID: AtomicUsize = AtomicUsize::new(1);
        self.id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
        self.inputs_mut().into_iter().for_each(PhysicalPlan::assign_ids);
        let inner = self.inputs().last().map_or(0, |inner| inner.id);
        if let Some(fallback) = self.hash_fallback_mut() {
            fallback.inner.id = inner;
        }
        if let PhysicalNode::HashJoin(join) = &mut self.node {
            let probe = join.build_and_probe().1.id;
            join.lookup.iter_mut().for_each(|lookup| lookup.plan.id = probe);
        }
    }

    /// Returns the table that this node reads directly, if any.
    pub fn access(&self) -> Option<&TableAccess> {
        match &self.node {
            PhysicalNode::PointGet(get) => Some(&get.access),
            PhysicalNode::BatchPointGet(get) => Some(&get.access),
            PhysicalNode::TableReader(reader) => Some(&reader.access),
            PhysicalNode::IndexReader(reader) => Some(&reader.access),
            PhysicalNode::IndexLookup(reader) => Some(&reader.access),
            PhysicalNode::VectorSearch(search) => Some(&search.access),
            _ => None,
        }
    }

    /// Returns the fallback of an index join or an Apply. Its inner side is not an input of this node.
    pub fn hash_fallback_mut(&mut self) -> Option<&mut HashFallback> {
        match &mut self.node {
            PhysicalNode::IndexJoin(IndexJoin { fallback, .. })
            | PhysicalNode::Apply(PhysicalApply { fallback, .. }) => fallback.as_mut().map(Arc::make_mut),
            _ => None,
        }
    }

    /// Returns whether the plan has a locking read.
    pub fn locks_rows(&self) -> bool {
        self.access().is_some_and(|access| access.lock.is_some())
            || self.inputs().into_iter().any(PhysicalPlan::locks_rows)
    }

    /// Returns whether a table row may appear in the output more than once.
    pub fn may_repeat_rows(&self) -> bool {
        let joins = matches!(
            self.node,
            PhysicalNode::HashJoin(_)
                | PhysicalNode::LoopJoin(_)
                | PhysicalNode::IndexJoin(_)
                | PhysicalNode::Union { .. }
                | PhysicalNode::JsonTable(_)
                | PhysicalNode::Recursion(_)
                | PhysicalNode::Apply(PhysicalApply { kind: super::ApplyKind::Rows { .. }, .. })
        );
        joins || self.inputs().into_iter().any(PhysicalPlan::may_repeat_rows)
    }

    /// Returns whether unique keys limit the plan to one row of each table. Such a plan relies on no estimate.
    pub fn reads_single_rows(&self) -> bool {
        match &self.node {
            PhysicalNode::PointGet(_) => true,
            PhysicalNode::Project { input, .. } | PhysicalNode::Filter { input, .. } => {
                input.reads_single_rows()
            }
            PhysicalNode::IndexJoin(join) => join.outer.reads_single_rows() && join.looks_up_unique_key(),
            _ => false,
        }
    }

    /// Returns whether the plan has a full table scan without a LIMIT.
    pub fn has_full_scan(&self) -> bool {
        match &self.node {
            PhysicalNode::TableReader(reader) => reader.conditions.is_full(),
            PhysicalNode::IndexReader(reader) => reader.conditions.is_full(),
            PhysicalNode::IndexLookup(reader) => reader.conditions.is_full(),
            PhysicalNode::Limit { .. } | PhysicalNode::Sort { limit: Some(_), .. } => false,
            PhysicalNode::IndexJoin(join) => join.outer.has_full_scan(),
            _ => self.inputs().into_iter().any(PhysicalPlan::has_full_scan),
        }
    }

    /// Returns mutable references to the node's inputs, left to right.
    pub fn inputs_mut(&mut self) -> Vec<&mut PhysicalPlan> {
        match &mut self.node {
            PhysicalNode::PointGet(_)
            | PhysicalNode::BatchPointGet(_)
            | PhysicalNode::TableReader(_)
            | PhysicalNode::IndexReader(_)
            | PhysicalNode::IndexLookup(_)
            | PhysicalNode::VectorSearch(_)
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
            PhysicalNode::Union { inputs } => inputs.iter_mut().collect(),
            PhysicalNode::Apply(apply) => vec![&mut apply.outer, &mut apply.inner],
        }
    }

    /// The node's inputs, left to right.
    pub fn inputs(&self) -> SmallVec<&PhysicalPlan, 2> {
        match &self.node {
            PhysicalNode::PointGet(_)
            | PhysicalNode::BatchPointGet(_)
            | PhysicalNode::TableReader(_)
            | PhysicalNode::IndexReader(_)
            | PhysicalNode::IndexLookup(_)
            | PhysicalNode::VectorSearch(_)
            | PhysicalNode::MemTable(_)
            | PhysicalNode::CteRead(_)
            | PhysicalNode::Values { .. } => SmallVec::new(),
            PhysicalNode::Filter { input, .. }
            | PhysicalNode::Project { input, .. }
            | PhysicalNode::Sort { input, .. }
            | PhysicalNode::Limit { input, .. } => SmallVec::from([&**input]),
            PhysicalNode::Aggregate(aggregate) => SmallVec::from([&*aggregate.input]),
            PhysicalNode::HashJoin(join) => SmallVec::from([&*join.left, &*join.right]),
            PhysicalNode::LoopJoin(join) => SmallVec::from([&*join.left, &*join.right]),
            PhysicalNode::IndexJoin(join) => SmallVec::from([&*join.outer, &*join.inner]),
            PhysicalNode::Gather(gather) => SmallVec::from([&*gather.input]),
            PhysicalNode::JsonTable(table) => SmallVec::from([&*table.input]),
            PhysicalNode::Recursion(recursion) => {
                std::iter::once(&recursion.seed).chain(&recursion.steps).collect()
            }
            PhysicalNode::Window(window) => SmallVec::from([&*window.input]),
            PhysicalNode::Union { inputs } => inputs.iter().collect(),
            PhysicalNode::Apply(apply) => SmallVec::from([&*apply.outer, &*apply.inner]),
        }
    }
}
