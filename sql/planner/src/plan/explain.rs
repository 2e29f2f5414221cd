//! Converts a plan to the tree of operator descriptions that EXPLAIN prints.

use std::fmt::Write as _;

use rutile_expr::Expr;
use rutile_operators::store_plan::aggregate::AggregatePhase;
use rutile_schema::model::IndexInfo;

use super::dml::{InsertSource, InsertValue};
use super::logical::{CteRows, JoinKind, LimitClause, LockClause, LockWaitPolicy, SortKey};
use super::physical::{PhysicalNode, PhysicalPlan, PointKey, TableAccess};
use super::range::{AccessConditions, RangeExpr, RangeOp, SkipRead, SkipRows};
use super::{ApplyKind, Plan, PlanBody, SubqueryKind};

/// Runtime statistics of one plan node for EXPLAIN ANALYZE, summed over all its executions.
#[derive(Debug, Clone, Default)]
pub struct RuntimeStats {
    pub rows: usize,
    /// Number of times the node was executed.
    pub loops: usize,
    pub first_ms: f64,
    pub last_ms: f64,
    /// Operator-specific execution details.
    pub text: String,
    /// The method to which the node has switched because its estimate was wrong.
    pub switched_to: Option<String>,
}

/// Looks up the runtime statistics of a plan node.
pub type RuntimeStatsFn<'a> = &'a dyn Fn(&PhysicalPlan) -> Option<RuntimeStats>;

/// Returns the names of the partitions that a reader accesses in this execution, or `None` if the table is
/// not partitioned or they are unknown.
pub type PartitionsFn<'a> = &'a dyn Fn(&TableAccess) -> Option<String>;

/// One plan node as EXPLAIN shows it.
#[derive(Debug)]
pub struct ExplainNode {
    pub name: &'static str,
    /// One-based number of the node in output order.
    pub serial: usize,
    /// Estimated row count; `None` for nodes that are not operators.
    pub rows: Option<f64>,
    /// Runtime statistics, for EXPLAIN ANALYZE.
    pub runtime_stats: Option<RuntimeStats>,
    /// The place where the node runs: the SQL server (`root`) or the stores (`store`).
    pub task: &'static str,
    /// The access object: the table and index.
    pub object: String,
    pub info: String,
    pub inputs: Vec<ExplainNode>,
}

/// Returns the tree of the main plan, followed by those of its CTEs and subqueries.
pub fn describe(plan: &Plan, measure: RuntimeStatsFn<'_>, partitions: PartitionsFn<'_>) -> Vec<ExplainNode> {
    let mut builder = ExplainBuilder { measure, partitions, serial: 0, task: "root" };
    let body = match &plan.body {
        PlanBody::Query(query) => builder.node(query),
        PlanBody::Insert(insert) => {
            let name = if insert.replace { "Replace" } else { "Insert" };
            let rows = match &insert.source {
                InsertSource::Values(rows) => format!("rows:{}", rows.len()),
                InsertSource::Query(_) | InsertSource::File(_) => String::new(),
            };
            let query = match &insert.source {
                InsertSource::Values(_) | InsertSource::File(_) => None,
                InsertSource::Query(query) => Some(&**query),
            };
            builder.statement(name, format!("table:{}", insert.table.name), rows, query)
        }
        PlanBody::Update(update) => {
            let set = update.assignments.iter().map(|assignment| {
                let column = &update.targets[assignment.target].table.columns[assignment.column].name;
                match &assignment.value {
                    InsertValue::Expr(expr) => format!("{column}={expr}"),
                    InsertValue::Default => format!("{column}=DEFAULT"),
                }
            });
            let set = set.collect::<Vec<_>>().join(", ");
            builder.statement("Update", target_names(&update.targets), set, Some(&update.reader))
        }
        PlanBody::Delete(delete) => {
            builder.statement("Delete", target_names(&delete.targets), String::new(), Some(&delete.reader))
        }
        PlanBody::Explain(explain) => return describe(&explain.target, measure, partitions),
    };
    let mut trees = vec![body];
    for cte in &plan.ctes {
        trees.push(builder.statement("CTE", format!("cte:{}", cte.name), String::new(), Some(&cte.plan)));
    }
    for subquery in &plan.subqueries {
        let kind = if subquery.kind == SubqueryKind::Exists { "exists" } else { "scalar" };
        let info = match subquery.timing {
            super::SubqueryTiming::OnDemand { is_batched: true, .. } => {
                format!("{kind}, in batches:{}", subquery.slot)
            }
            super::SubqueryTiming::OnDemand { .. } => format!("{kind}, on demand:{}", subquery.slot),
            super::SubqueryTiming::Search(_) => format!("full-text search, param:{}", subquery.slot),
            _ => format!("{kind}, param:{}", subquery.slot),
        };
        trees.push(builder.statement("Subquery", String::new(), info, Some(&*subquery.plan)));
    }
    trees
}

fn target_names(targets: &[super::dml::DmlTarget]) -> String {
    targets.iter().map(|target| format!("table:{}", target.table.name)).collect::<Vec<_>>().join(", ")
}

struct ExplainBuilder<'a> {
    measure: RuntimeStatsFn<'a>,
    partitions: PartitionsFn<'a>,
    serial: usize,
    task: &'static str,
}

impl ExplainBuilder<'_> {
    /// Describes a node that is not an operator (a DML statement, CTE or subquery) above its input plan.
    fn statement(
        &mut self,
        name: &'static str,
        object: String,
        info: String,
        input: Option<&PhysicalPlan>,
    ) -> ExplainNode {
        self.serial += 1;
        let serial = self.serial;
        let inputs = input.map(|input| self.node(input)).into_iter().collect();
        ExplainNode { name, serial, rows: None, runtime_stats: None, task: "root", object, info, inputs }
    }

    fn node(&mut self, plan: &PhysicalPlan) -> ExplainNode {
        self.serial += 1;
        let serial = self.serial;
        let task = self.task;
        let (name, mut object, mut info) = operator_info(plan);
        if let Some(lock) = plan.access().and_then(|access| access.lock) {
            info = join_non_empty([info, lock_text(lock)]);
        }
        if let Some(partitions) = plan.access().and_then(self.partitions) {
            let _ = write!(object, ", partition:{partitions}");
        }
        if matches!(plan.node, PhysicalNode::Gather(_)) {
            self.task = "store";
        }
        let inputs = plan.inputs().into_iter().map(|input| self.node(input)).collect();
        self.task = task;
        let runtime_stats = (self.measure)(plan);
        ExplainNode { name, serial, rows: Some(plan.rows), runtime_stats, task, object, info, inputs }
    }
}

/// Returns the name, access object and operator info of a node.
fn operator_info(plan: &PhysicalPlan) -> (&'static str, String, String) {
    match &plan.node {
        PhysicalNode::PointGet(get) => (
            "Point_Get",
            object(&get.access, get.key.index.as_deref()),
            join_non_empty([key(&get.key), filter(&get.filter)]),
        ),
        PhysicalNode::BatchPointGet(get) => {
            let index = get.keys.first().and_then(|key| key.index.as_deref());
            let keys = format!("keys:{}", get.keys.len());
            ("Batch_Point_Get", object(&get.access, index), join_non_empty([keys, filter(&get.filter)]))
        }
        PhysicalNode::TableReader(reader) => {
            let name = if reader.conditions.is_full() { "TableFullScan" } else { "TableRangeScan" };
            let details = [
                ranges(&reader.conditions, None),
                filter(&reader.filter),
                order(reader.keep_order, reader.desc),
            ];
            (name, object(&reader.access, None), join_non_empty(details))
        }
        PhysicalNode::IndexReader(reader) => {
            let name = if reader.conditions.is_full() { "IndexFullScan" } else { "IndexRangeScan" };
            let details = [
                ranges(&reader.conditions, Some(&reader.index)),
                filter(&reader.filter),
                order(reader.keep_order, reader.desc),
            ];
            (name, object(&reader.access, Some(&reader.index)), join_non_empty(details))
        }
        PhysicalNode::IndexLookup(reader) => {
            let extra_reads = reader.merged_reads.iter().map(|read| {
                let name = read.index.as_ref().map_or("PRIMARY", |index| &index.name);
                format!("or {name} {}", ranges(&read.conditions, read.index.as_deref()))
            });
            let details = [
                ranges(&reader.conditions, Some(&reader.index)),
                extra_reads.collect::<Vec<_>>().join(" "),
                filter(&reader.filter),
                order(reader.keep_order, reader.desc),
            ];
            ("IndexLookUp", object(&reader.access, Some(&reader.index)), join_non_empty(details))
        }
        PhysicalNode::VectorSearch(search) => {
            ("VectorSearch", object(&search.access, Some(&search.index)), filter(&search.filter))
        }
        PhysicalNode::MemTable(table) => ("MemTableScan", object(&table.access, None), filter(&table.filter)),
        PhysicalNode::Values { rows } => ("TableDual", String::new(), format!("rows:{}", rows.len())),
        PhysicalNode::JsonTable(table) => {
            ("JsonTable", String::new(), format!("document:{}", table.document))
        }
        PhysicalNode::Window(window) => {
            let call = |call: &super::logical::BoundWindowCall| {
                format!("{}({})", call.function.name, exprs(&call.function.args))
            };
            let calls = window.calls.iter().map(call).collect::<Vec<_>>().join(", ");
            let partition = if window.partition_by.is_empty() {
                String::new()
            } else {
                format!("partition by:{}", exprs(&window.partition_by))
            };
            let order = if window.order_by.is_empty() {
                String::new()
            } else {
                format!("order by:{}", sort_keys(&window.order_by))
            };
            ("Window", String::new(), join_non_empty([format!("funcs:{calls}"), partition, order]))
        }
        PhysicalNode::Filter { predicates, .. } => ("Selection", String::new(), exprs(predicates)),
        PhysicalNode::Project { exprs: list, .. } => ("Projection", String::new(), exprs(list)),
        PhysicalNode::HashJoin(join) => {
            let on = join.on.iter().map(|(l, r)| format!("eq({l}, {r})")).collect::<Vec<_>>().join(", ");
            let lookup = join.lookup.as_ref().map_or_else(String::new, |lookup| {
                format!("up to {} rows look up by:{}", lookup.rows_max, exprs(&lookup.keys))
            });
            (
                if join.is_merge_join { "MergeJoin" } else { "HashJoin" },
                String::new(),
                join_non_empty([
                    join_kind(join.kind).into(),
                    format!("equal:[{on}]"),
                    filter(&join.filter),
                    lookup,
                ]),
            )
        }
        PhysicalNode::LoopJoin(join) => {
            ("LoopJoin", String::new(), join_non_empty([join_kind(join.kind).into(), filter(&join.filter)]))
        }
        PhysicalNode::IndexJoin(join) => {
            let kind = join_kind(join.kind).to_owned();
            (
                "IndexJoin",
                String::new(),
                join_non_empty([kind, format!("outer key:{}", exprs(&join.keys)), filter(&join.filter)]),
            )
        }
        PhysicalNode::Aggregate(aggregate) => {
            let call = |call: &super::logical::BoundAggregateCall| {
                let distinct = if call.distinct { "distinct " } else { "" };
                format!("{}({distinct}{})", call.name, exprs(&call.args))
            };
            let calls = aggregate.calls.iter().map(call).collect::<Vec<_>>().join(", ");
            let group = if aggregate.group.is_empty() {
                String::new()
            } else {
                format!("group by:{}", exprs(&aggregate.group))
            };
            let calls = if calls.is_empty() { calls } else { format!("funcs:{calls}") };
            let stage = match aggregate.stage {
                AggregatePhase::Complete => String::new(),
                AggregatePhase::Partial => "partial".to_owned(),
                AggregatePhase::Final => "final".to_owned(),
            };
            (
                if aggregate.is_streaming { "StreamAgg" } else { "HashAgg" },
                String::new(),
                join_non_empty([stage, group, calls]),
            )
        }
        PhysicalNode::Sort { keys, limit, .. } => match limit {
            Some(limit) => ("TopN", String::new(), join_non_empty([sort_keys(keys), limit_text(limit)])),
            None => ("Sort", String::new(), sort_keys(keys)),
        },
        PhysicalNode::Limit { limit, .. } => ("Limit", String::new(), limit_text(limit)),
        PhysicalNode::Union { .. } => ("Union", String::new(), String::new()),
        PhysicalNode::Gather(gather) => {
            let order = if gather.keep_order { "keep order:true" } else { "" };
            ("Gather", String::new(), order.to_owned())
        }
        PhysicalNode::Apply(apply) => {
            let kind = match apply.kind {
                ApplyKind::Value(_) => "",
                ApplyKind::Rows { optional: false } => "inner join",
                ApplyKind::Rows { optional: true } => "left outer join",
            };
            ("Apply", String::new(), kind.to_owned())
        }
        PhysicalNode::CteRead(read) => {
            let info = if matches!(read.source, CteRows::New(_)) { "new rows" } else { "" };
            ("CTEFullScan", format!("cte:{}", read.name), info.to_owned())
        }
        PhysicalNode::Recursion(recursion) => {
            let info = if recursion.distinct { "distinct" } else { "" };
            ("Recursion", String::new(), info.to_owned())
        }
    }
}

fn object(access: &TableAccess, index: Option<&IndexInfo>) -> String {
    let as_of = access.as_of.as_ref().map(|as_of| format!(", as of:{}", as_of.time));
    let table = format!("table:{}{}", access.alias, as_of.unwrap_or_default());
    match index {
        None => table,
        Some(index) => {
            let columns = index.columns.iter().map(|c| access.table.columns[c.offset].label());
            format!("{table}, index:{}({})", index.name, columns.collect::<Vec<_>>().join(", "))
        }
    }
}

fn lock_text(lock: LockClause) -> String {
    let mode = match (lock.exclusive, lock.source) {
        (true, _) => "exclusive",
        (false, true) => "shared source",
        (false, false) => "shared",
    };
    let wait = match lock.wait {
        LockWaitPolicy::Default => "",
        LockWaitPolicy::NoWait => " nowait",
        LockWaitPolicy::SkipLocked => " skip locked",
    };
    format!("lock:{mode}{wait}")
}

fn join_non_empty<const N: usize>(parts: [String; N]) -> String {
    parts.into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>().join(", ")
}

fn exprs(list: &[Expr]) -> String {
    list.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

fn filter(list: &[Expr]) -> String {
    if list.is_empty() { String::new() } else { format!("filter:{}", exprs(list)) }
}

fn key(key: &PointKey) -> String {
    let name = if key.index.is_some() { "key" } else { "handle" };
    format!("{name}:{}", exprs(&key.values))
}

fn order(keep: bool, desc: bool) -> String {
    let order = format!("keep order:{keep}");
    if desc { format!("{order}, desc") } else { order }
}

fn ranges(conditions: &AccessConditions, _index: Option<&IndexInfo>) -> String {
    if conditions.is_full() {
        return String::new();
    }
    if let Some(slot) = conditions.search {
        return format!("search:?{slot}");
    }
    let format_columns = |columns: &Vec<Vec<RangeExpr>>| {
        let columns =
            columns.iter().map(|conjuncts| conjuncts.iter().map(range).collect::<Vec<_>>().join(" and "));
        format!("[{}]", columns.collect::<Vec<_>>().join("; "))
    };
    if conditions.keys.is_some() {
        return if conditions.columns.is_empty() {
            "range:[in(outer keys)]".to_owned()
        } else {
            format!("range:[in(outer keys)] then {}", format_columns(&conditions.columns))
        };
    }
    if let Some(skip) = &conditions.skip {
        let format_read = |read: &SkipRead| {
            let rows = match read.rows {
                SkipRows::All => "all",
                SkipRows::First => "first",
                SkipRows::Last => "last",
            };
            format!("{rows} of {}", format_columns(&read.columns))
        };
        let reads = skip.reads.iter().map(format_read).collect::<Vec<_>>().join(" and ");
        return format!(
            "range:{}, skip by:{}, read:{reads}",
            format_columns(&conditions.columns),
            skip.prefix_len
        );
    }
    let branches = match conditions.alternatives.as_slice() {
        [] => std::slice::from_ref(&conditions.columns),
        alternatives => alternatives,
    };
    format!("range:{}", branches.iter().map(format_columns).collect::<Vec<_>>().join(" or "))
}

fn range(condition: &RangeExpr) -> String {
    match condition {
        RangeExpr::Cmp { op, value } => {
            let op = match op {
                RangeOp::Eq => "=",
                RangeOp::NullEq => "<=>",
                RangeOp::Lt => "<",
                RangeOp::Le => "<=",
                RangeOp::Gt => ">",
                RangeOp::Ge => ">=",
            };
            format!("{op}{value}")
        }
        RangeExpr::In(list) => format!("in({})", exprs(list)),
        RangeExpr::NotIn(list) => format!("not in({})", exprs(list)),
        RangeExpr::IsNull => "is null".into(),
        RangeExpr::IsNotNull => "is not null".into(),
        RangeExpr::Near(proximity) => proximity.to_string(),
        RangeExpr::Guard(condition) => format!("all if {condition}"),
        RangeExpr::Padded(value) => format!("starts with {value}"),
        RangeExpr::Like { pattern, .. } => format!("like {pattern}"),
        RangeExpr::Or(alternatives) => {
            let format_disjunct =
                |conjuncts: &Vec<RangeExpr>| conjuncts.iter().map(range).collect::<Vec<_>>().join(" and ");
            alternatives.iter().map(format_disjunct).collect::<Vec<_>>().join(" or ")
        }
    }
}

fn join_kind(kind: JoinKind) -> &'static str {
    match kind {
        JoinKind::Inner => "inner join",
        JoinKind::Left => "left outer join",
        JoinKind::Right => "right outer join",
        JoinKind::Semi => "semi join",
        JoinKind::Anti => "anti semi join",
        JoinKind::NullAwareAnti => "null-aware anti semi join",
        JoinKind::Mark => "mark join",
    }
}

fn sort_keys(keys: &[SortKey]) -> String {
    let key = |key: &SortKey| if key.desc { format!("{}:desc", key.expr) } else { key.expr.to_string() };
    keys.iter().map(key).collect::<Vec<_>>().join(", ")
}

fn limit_text(limit: &LimitClause) -> String {
    let number = |expr: &Option<Expr>| expr.as_ref().map_or_else(|| "0".to_owned(), ToString::to_string);
    format!("offset:{}, count:{}", number(&limit.offset), number(&limit.count))
}
