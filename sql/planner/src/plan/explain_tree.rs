//! Describes a plan in the terms of MySQL's `EXPLAIN FORMAT=TREE`, for clients and tools that only understand
//! MySQL's plans.
//!
//! Each plan node becomes an [`ExplainStep`]. Nodes without a MySQL equivalent are omitted: projections
//! and coprocessor gathers.

use std::fmt::Write;

use rutile_expr::{Coercibility, Expr};
use rutile_operators::store_plan::aggregate::AggregatePhase;
use rutile_schema::model::{HandleKind, IndexInfo, TableInfo};
use rutile_types::FieldType;
use serde_json::{Map, Value, json};

use super::dml::InsertSource;
use super::explain::{RuntimeStats, RuntimeStatsFn};
use super::logical::{BoundAggregateCall, CteRows, JoinKind, LimitClause, SortKey};
use super::physical::{IndexJoin, PhysicalNode, PhysicalPlan, PointKey, TableAccess};
use super::range::{AccessConditions, RangeExpr, RangeOp, SkipRows};
use super::schema::OutputColumn;
use super::{ApplyKind, Plan, PlanBody};

/// One iterator in MySQL's plan tree.
#[derive(Debug, Default)]
pub struct ExplainStep {
    /// The description, such as `Table scan on t`.
    pub operation: String,
    /// The machine-readable properties for the JSON format.
    pub properties: Map<String, Value>,
    pub rows: Option<f64>,
    pub runtime_stats: Option<RuntimeStats>,
    /// The heading of a subquery, such as `Select #2 (subquery in condition; run only once)`.
    pub heading: Option<String>,
    pub inputs: Vec<ExplainStep>,
}

/// Builds the tree for a whole plan, including its subqueries.
pub fn build_tree(plan: &Plan, measure: RuntimeStatsFn<'_>) -> ExplainStep {
    let mut builder = TreeBuilder {
        plan,
        measure,
        printed_ctes: vec![false; plan.ctes.len()],
        selects: 1,
        keys: Vec::new(),
    };
    let mut root = match &plan.body {
        PlanBody::Query(query) => builder.node(query),
        PlanBody::Insert(insert) => {
            let verb = if insert.replace { "Replace" } else { "Insert" };
            let source = match &insert.source {
                InsertSource::Values(_) => ExplainStep::new("Rows fetched before execution", json!({})),
                InsertSource::File(_) => ExplainStep::new("Rows read from a file", json!({})),
                InsertSource::Query(query) => builder.node(query),
            };
            let kind = if matches!(insert.source, InsertSource::Values(_)) { "values" } else { "select" };
            let properties = json!({ "access_type": format!("{}_{kind}", verb.to_lowercase()), "table_name": insert.table.name });
            ExplainStep::new(format!("{verb} into {}", insert.table.name), properties).with_inputs([source])
        }
        PlanBody::Update(update) => builder.dml("Update", &update.targets, &update.reader),
        PlanBody::Delete(delete) => builder.dml("Delete from", &delete.targets, &delete.reader),
        PlanBody::Explain(explain) => return self::build_tree(&explain.target, measure),
    };
    for (i, subquery) in plan.written_subqueries().enumerate() {
        let mut step = builder.node(&subquery.plan);
        let timing = match subquery.timing {
            super::SubqueryTiming::OnDemand { .. } => "subquery; run on demand",
            _ => "subquery in condition; run only once",
        };
        step.heading = Some(format!("Select #{} ({timing})", i + 2));
        step.set_property("subquery", true);
        root.inputs.push(step);
    }
    root
}

impl ExplainStep {
    fn new(operation: impl Into<String>, properties: Value) -> ExplainStep {
        let properties = if let Value::Object(map) = properties { map } else { Map::new() };
        ExplainStep { operation: operation.into(), properties, ..ExplainStep::default() }
    }

    fn with_inputs(mut self, inputs: impl IntoIterator<Item = ExplainStep>) -> ExplainStep {
        self.inputs.extend(inputs);
        self
    }

    fn set_property(&mut self, name: &str, value: impl Into<Value>) {
        self.properties.insert(name.to_owned(), value.into());
    }

    /// Formats the estimates and runtime statistics that follow the operation.
    fn stats_text(&self) -> String {
        let mut text = String::new();
        if let Some(rows) = self.rows {
            let _ = write!(text, "  (rows={})", format_estimate(rows));
        }
        match &self.runtime_stats {
            None => {}
            Some(measured) if measured.loops == 0 => text.push_str(" (never executed)"),
            Some(measured) => {
                let loops = measured.loops as f64;
                let _ = write!(
                    text,
                    " (actual time={}..{} rows={} loops={})",
                    format_estimate(measured.first_ms / loops),
                    format_estimate(measured.last_ms / loops),
                    format_estimate(measured.rows as f64 / loops),
                    measured.loops
                );
                if let Some(method) = &measured.switched_to {
                    let _ = write!(text, " (switched to {method})");
                }
            }
        }
        text
    }

    /// Writes the tree in `FORMAT=TREE`.
    pub fn write_tree(&self, depth: usize, text: &mut impl Write) {
        let depth = match &self.heading {
            Some(heading) => {
                let _ = writeln!(text, "{:indent$}-> {heading}", "", indent = depth * 4);
                depth + 1
            }
            None => depth,
        };
        let _ =
            writeln!(text, "{:indent$}-> {}{}", "", self.operation, self.stats_text(), indent = depth * 4);
        self.inputs.iter().for_each(|input| input.write_tree(depth + 1, text));
    }

    /// Converts the tree to `FORMAT=JSON`, version 2.
    pub fn to_json(&self) -> Value {
        let mut object = self.properties.clone();
        object.insert("operation".to_owned(), self.operation.as_str().into());
        if let Some(heading) = &self.heading {
            object.insert("heading".to_owned(), heading.as_str().into());
        }
        if let Some(rows) = self.rows {
            object.insert("estimated_rows".to_owned(), rows.into());
        }
        if let Some(measured) = &self.runtime_stats {
            let loops = measured.loops.max(1) as f64;
            object.insert("actual_rows".to_owned(), (measured.rows as f64 / loops).into());
            object.insert("actual_loops".to_owned(), measured.loops.into());
            object.insert("actual_first_row_ms".to_owned(), (measured.first_ms / loops).into());
            object.insert("actual_last_row_ms".to_owned(), (measured.last_ms / loops).into());
            object.insert("execution_info".to_owned(), measured.text.as_str().into());
        }
        if !self.inputs.is_empty() {
            object.insert("inputs".to_owned(), self.inputs.iter().map(ExplainStep::to_json).collect());
        }
        Value::Object(object)
    }
}

/// Formats a number with three significant digits, as MySQL does for estimates.
fn format_estimate(number: f64) -> String {
    if number == 0.0 || !number.is_finite() {
        return "0".to_owned();
    }
    let digits = 2 - number.abs().log10().floor() as i32;
    if digits <= 0 {
        return if number < 1e6 { format!("{number:.0}") } else { format!("{number:.2e}") };
    }
    let text = format!("{number:.*}", digits.min(9) as usize);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

/// Returns a placeholder expression that prints as `text`, for syntax that the expression library prints
/// differently.
fn verbatim(field_type: &FieldType, text: String) -> Expr {
    Expr::Column {
        index: 0,
        name: text.into(),
        field_type: field_type.clone(),
        coercibility: Coercibility::Implicit,
    }
}

struct TreeBuilder<'p> {
    plan: &'p Plan,
    measure: RuntimeStatsFn<'p>,
    /// For each common table expression, whether its plan has been printed already.
    printed_ctes: Vec<bool>,
    selects: usize,
    /// The keys that the enclosing index join looks up in its inner reader.
    keys: Vec<String>,
}

impl TreeBuilder<'_> {
    /// Prints an expression with table-qualified column names.
    fn sql(&self, expr: &Expr, columns: &[&OutputColumn]) -> String {
        let slots: Vec<usize> = self.plan.written_subqueries().map(|subquery| subquery.slot).collect();
        let named = expr.clone().transform(&mut |part| match part {
            Expr::Column { index, name, field_type, coercibility } => {
                let name = match columns.get(index) {
                    Some(column) if !column.table.is_empty() => format!("{}.{}", column.table, column.name),
                    Some(column) if name.is_empty() => column.name.clone(),
                    _ => name.to_string(),
                };
                Expr::Column { index, name: name.into(), field_type, coercibility }
            }
            Expr::Call(call) => match (call.func.name, &call.args[..]) {
                ("in", [value, list @ ..]) => {
                    let list = list.iter().map(ToString::to_string).collect::<Vec<_>>().join(",");
                    verbatim(&call.field_type, format!("({value} in ({list}))"))
                }
                ("is_null", [value]) => verbatim(&call.field_type, format!("({value} is null)")),
                _ => match slots.iter().position(|slot| Some(*slot) == call.subquery_slot()) {
                    Some(i) => verbatim(&call.field_type, format!("(select #{})", i + 2)),
                    None => Expr::Call(call),
                },
            },
            Expr::Param { index, field_type, coercibility } => {
                match slots.iter().position(|slot| *slot == index) {
                    Some(i) => Expr::Column {
                        index,
                        name: format!("(select #{})", i + 2).into(),
                        field_type,
                        coercibility,
                    },
                    None => Expr::Param { index, field_type, coercibility },
                }
            }
            other => other,
        });
        named.to_string()
    }

    fn list(&self, exprs: &[Expr], columns: &[&OutputColumn], separator: &str) -> String {
        exprs.iter().map(|expr| self.sql(expr, columns)).collect::<Vec<_>>().join(separator)
    }

    fn condition(&self, predicates: &[Expr], columns: &[&OutputColumn]) -> String {
        let text = self.list(predicates, columns, " and ");
        if predicates.len() > 1 { format!("({text})") } else { text }
    }

    fn with_filter(&self, step: ExplainStep, predicates: &[Expr], columns: &[&OutputColumn]) -> ExplainStep {
        if predicates.is_empty() {
            return step;
        }
        let condition = self.condition(predicates, columns);
        let properties = json!({ "access_type": "filter", "condition": condition });
        ExplainStep::new(format!("Filter: {condition}"), properties).with_inputs([step])
    }

    fn with_limit(&self, step: ExplainStep, limit: &LimitClause) -> ExplainStep {
        let number = |expr: &Option<Expr>| expr.as_ref().map(ToString::to_string);
        let count = number(&limit.count).unwrap_or_default();
        let offset = number(&limit.offset).filter(|offset| offset != "0");
        let properties = json!({ "access_type": "limit", "limit": count, "limit_offset": offset.as_deref().unwrap_or("0") });
        let text = match offset {
            Some(offset) => format!("Limit/Offset: {count}/{offset} row(s)"),
            None => format!("Limit: {count} row(s)"),
        };
        ExplainStep::new(text, properties).with_inputs([step])
    }

    fn dml(&mut self, verb: &str, targets: &[super::dml::DmlTarget], reader: &PhysicalPlan) -> ExplainStep {
        let names = targets.iter().map(|target| target.table.name.as_str()).collect::<Vec<_>>().join(", ");
        let access = verb.split(' ').next().unwrap_or_default().to_lowercase();
        let properties = json!({ "access_type": access, "table_name": names });
        ExplainStep::new(format!("{verb} {names}"), properties).with_inputs([self.node(reader)])
    }

    fn node(&mut self, plan: &PhysicalPlan) -> ExplainStep {
        let mut step = self.describe_node(plan);
        // A reader with a filter or limit is one plan node but several steps; its statistics go on the
        // outermost step.
        if step.rows.is_none() {
            step.rows = Some(plan.rows);
        }
        let measured = (self.measure)(plan);
        match measured {
            Some(measured) if measured.loops > 0 || step.runtime_stats.is_none() => {
                step.runtime_stats = Some(measured)
            }
            _ => {}
        }
        step
    }

    fn describe_node(&mut self, plan: &PhysicalPlan) -> ExplainStep {
        let output_columns: Vec<&OutputColumn> = plan.schema.columns.iter().collect();
        match &plan.node {
            PhysicalNode::PointGet(get) => {
                let key = self.point(&get.access, &get.key);
                let step = self.lookup("Single-row index lookup", &get.access, get.key.index.as_deref(), key);
                let columns: Vec<&OutputColumn> = get.columns.columns.iter().collect();
                self.with_filter(step, &get.filter, &columns)
            }
            PhysicalNode::BatchPointGet(get) => {
                let index = get.keys.first().and_then(|key| key.index.as_deref());
                let keys = get.keys.iter().map(|key| format!("({})", self.point(&get.access, key)));
                let keys = keys.collect::<Vec<_>>().join(" OR ");
                let step = self.range("Index range scan", &get.access, index, keys);
                self.with_filter(step, &get.filter, &output_columns)
            }
            PhysicalNode::TableReader(reader) => {
                let mut step = if reader.conditions.is_full() {
                    table_scan(&reader.access)
                } else {
                    self.reader("Index", &reader.access, None, &reader.conditions, reader.desc)
                };
                step.rows = Some(reader.scanned);
                self.with_filter(step, &reader.filter, &output_columns)
            }
            PhysicalNode::IndexReader(reader) => {
                let index = Some(&*reader.index);
                let mut step =
                    self.reader("Covering index", &reader.access, index, &reader.conditions, reader.desc);
                step.set_property("covering", true);
                step.rows = Some(reader.scanned);
                self.with_filter(step, &reader.filter, &output_columns)
            }
            PhysicalNode::IndexLookup(reader) => {
                let index = Some(&*reader.index);
                let mut step = self.reader("Index", &reader.access, index, &reader.conditions, reader.desc);
                step.set_property("covering", false);
                if !reader.merged_reads.is_empty() {
                    let properties = json!({ "access_type": "rowid_union" });
                    let merged = reader.merged_reads.iter().map(|read| {
                        self.reader("Index", &reader.access, read.index.as_deref(), &read.conditions, false)
                    });
                    let inputs = std::iter::once(step).chain(merged).collect::<Vec<_>>();
                    step =
                        ExplainStep::new("Deduplicate rows sorted by row ID", properties).with_inputs(inputs);
                }
                self.with_filter(step, &reader.filter, &output_columns)
            }
            PhysicalNode::VectorSearch(search) => {
                let all = AccessConditions::default();
                let step = self.reader("Vector index", &search.access, Some(&search.index), &all, false);
                self.with_filter(step, &search.filter, &output_columns)
            }
            PhysicalNode::MemTable(table) => {
                self.with_filter(table_scan(&table.access), &table.filter, &output_columns)
            }
            PhysicalNode::Values { rows } if rows.is_empty() => {
                ExplainStep::new("Zero rows", json!({ "access_type": "zero_rows" }))
            }
            PhysicalNode::Values { .. } => {
                let properties = json!({ "access_type": "rows_fetched_before_execution" });
                ExplainStep::new("Rows fetched before execution", properties)
            }
            PhysicalNode::JsonTable(table) => {
                let properties = json!({ "access_type": "materialized_table_function" });
                let step = ExplainStep::new("Materialize table function", properties);
                match &table.input.node {
                    PhysicalNode::Values { .. } => step,
                    _ => join("Nested loop inner join", "nested_loop")
                        .with_inputs([self.node(&table.input), step]),
                }
            }
            PhysicalNode::Filter { input, predicates } => {
                let columns: Vec<&OutputColumn> = input.schema.columns.iter().collect();
                let child = self.node(input);
                self.with_filter(child, predicates, &columns)
            }
            PhysicalNode::Project { input, .. } => self.node(input),
            PhysicalNode::Gather(gather) => self.node(&gather.input),
            PhysicalNode::Limit { input, limit } => {
                let child = self.node(input);
                self.with_limit(child, limit)
            }
            PhysicalNode::Sort { input, keys, limit } => {
                let columns: Vec<&OutputColumn> = input.schema.columns.iter().collect();
                let order = self.order(keys, &columns);
                let properties = json!({ "access_type": "sort", "sort_fields": order });
                let mut text = format!("Sort: {order}");
                let count = limit.as_ref().and_then(|limit| limit.count.as_ref());
                if let Some(count) = count {
                    let _ = write!(text, ", limit input to {count} row(s) per chunk");
                }
                let step = ExplainStep::new(text, properties).with_inputs([self.node(input)]);
                limit.iter().fold(step, |step, limit| self.with_limit(step, limit))
            }
            PhysicalNode::Window(window) => {
                let columns: Vec<&OutputColumn> = window.input.schema.columns.iter().collect();
                let mut over = String::new();
                if !window.partition_by.is_empty() {
                    let _ = write!(over, "PARTITION BY {} ", self.list(&window.partition_by, &columns, ","));
                }
                if !window.order_by.is_empty() {
                    let _ = write!(over, "ORDER BY {} ", self.order(&window.order_by, &columns));
                }
                let call = |call: &super::logical::BoundWindowCall| {
                    format!(
                        "{}({}) OVER ({over})",
                        call.function.name,
                        self.list(&call.function.args, &columns, ",")
                    )
                };
                let calls = window.calls.iter().map(call).collect::<Vec<_>>().join(", ");
                let properties = json!({ "access_type": "window", "functions": calls });
                ExplainStep::new(format!("Window aggregate: {calls}"), properties)
                    .with_inputs([self.node(&window.input)])
            }
            PhysicalNode::Aggregate(aggregate) => {
                let columns: Vec<&OutputColumn> = aggregate.input.schema.columns.iter().collect();
                let call = |call: &BoundAggregateCall| {
                    let distinct = if call.distinct { "distinct " } else { "" };
                    let args = if call.args.is_empty() {
                        "0".to_owned()
                    } else {
                        self.list(&call.args, &columns, ",")
                    };
                    format!("{}({distinct}{args})", call.name)
                };
                let visible = aggregate.calls.iter().filter(|call| call.name != "first_row");
                let calls: Vec<String> = visible.map(call).collect();
                let name = if aggregate.group.is_empty() { "Aggregate" } else { "Group aggregate" };
                let stage = if aggregate.stage == AggregatePhase::Partial { " in the stores" } else { "" };
                let text = if calls.is_empty() {
                    format!("Group (no aggregates){stage}")
                } else {
                    format!("{name}{stage}: {}", calls.join(", "))
                };
                let properties = json!({ "access_type": "aggregate", "functions": calls, "group_by": !aggregate.group.is_empty() });
                ExplainStep::new(text, properties).with_inputs([self.node(&aggregate.input)])
            }
            PhysicalNode::HashJoin(hash) => {
                let left: Vec<_> = hash.left.schema.columns.iter().collect();
                let right: Vec<_> = hash.right.schema.columns.iter().collect();
                let on =
                    |(l, r): &(Expr, Expr)| format!("({} = {})", self.sql(l, &left), self.sql(r, &right));
                let on = hash.on.iter().map(on).collect::<Vec<_>>().join(", ");
                let join_columns: Vec<&OutputColumn> = left.iter().chain(&right).copied().collect();
                let kind = match hash.kind {
                    JoinKind::Inner => "Inner hash join",
                    JoinKind::Left | JoinKind::Right => "Left hash join",
                    JoinKind::Semi | JoinKind::Mark => "Hash semijoin",
                    JoinKind::Anti | JoinKind::NullAwareAnti => "Hash antijoin",
                };
                let mut text = format!("{kind} {}", if on.is_empty() { "(no condition)" } else { &on });
                if !hash.filter.is_empty() {
                    let _ =
                        write!(text, ", extra conditions: {}", self.condition(&hash.filter, &join_columns));
                }
                if hash.is_merge_join {
                    let text =
                        text.replacen(kind, &kind.replace("hash", "merge").replace("Hash", "Merge"), 1);
                    return join(&text, "merge").with_inputs([self.node(&hash.left), self.node(&hash.right)]);
                }
                let (probe, build) =
                    if hash.build_right { (&hash.left, &hash.right) } else { (&hash.right, &hash.left) };
                let probe = self.node(probe);
                let build = ExplainStep::new("Hash", json!({ "access_type": "hash" }))
                    .with_inputs([self.node(build)]);
                join(&text, "hash").with_inputs([probe, build])
            }
            PhysicalNode::LoopJoin(loops) => {
                let join_columns: Vec<&OutputColumn> =
                    loops.left.schema.columns.iter().chain(&loops.right.schema.columns).collect();
                let inputs = [self.node(&loops.left), self.node(&loops.right)];
                let step = join(nested_loop(loops.kind), "nested_loop").with_inputs(inputs);
                self.with_filter(step, &loops.filter, &join_columns)
            }
            PhysicalNode::IndexJoin(index) => self.index_join(index),
            PhysicalNode::Union { inputs } => {
                let inputs: Vec<ExplainStep> = inputs.iter().map(|input| self.node(input)).collect();
                ExplainStep::new("Append", json!({ "access_type": "append" })).with_inputs(inputs)
            }
            PhysicalNode::Apply(apply) => {
                let outer = self.node(&apply.outer);
                let mut inner = self.node(&apply.inner);
                match apply.kind {
                    ApplyKind::Rows { optional } => {
                        let kind = if optional { JoinKind::Left } else { JoinKind::Inner };
                        join(nested_loop(kind), "nested_loop").with_inputs([outer, inner])
                    }
                    ApplyKind::Value(_) => {
                        self.selects += 1;
                        let number = self.selects + self.plan.written_subqueries().count();
                        inner.heading = Some(format!("Select #{number} (subquery; dependent)"));
                        inner.set_property("subquery", true);
                        outer.with_inputs([inner])
                    }
                }
            }
            PhysicalNode::CteRead(read) => self.cte(read),
            PhysicalNode::Recursion(recursion) => {
                let seed = self.node(&recursion.seed);
                let steps: Vec<ExplainStep> = recursion.steps.iter().map(|step| self.node(step)).collect();
                let repeated = ExplainStep::new("Repeat until convergence", json!({})).with_inputs(steps);
                ExplainStep::new("Materialize recursive CTE", json!({ "access_type": "materialize" }))
                    .with_inputs([seed, repeated])
            }
        }
    }

    fn cte(&mut self, read: &super::physical::PhysicalCteRead) -> ExplainStep {
        let properties = json!({ "access_type": "table", "table_name": read.name });
        let CteRows::All(number) = read.source else {
            return ExplainStep::new(format!("Scan new records on {}", read.name), properties);
        };
        let step = ExplainStep::new(format!("Table scan on {}", read.name), properties);
        let materialize = format!("Materialize CTE {} if needed", read.name);
        let properties = json!({ "access_type": "materialize" });
        let child = match self
            .plan
            .ctes
            .get(number)
            .filter(|_| !std::mem::replace(&mut self.printed_ctes[number], true))
        {
            Some(cte) => ExplainStep::new(materialize, properties).with_inputs([self.node(&cte.plan)]),
            None => ExplainStep::new(format!("{materialize} (query plan printed elsewhere)"), properties),
        };
        step.with_inputs([child])
    }

    fn index_join(&mut self, index: &IndexJoin) -> ExplainStep {
        let outer_columns: Vec<&OutputColumn> = index.outer.schema.columns.iter().collect();
        let outer = self.node(&index.outer);
        let keys = index.keys.iter().map(|key| self.sql(key, &outer_columns)).collect();
        let saved_keys = std::mem::replace(&mut self.keys, keys);
        let inner = self.node(&index.inner);
        self.keys = saved_keys;
        let join_columns: Vec<&OutputColumn> =
            outer_columns.into_iter().chain(&index.inner.schema.columns).collect();
        let step = join(nested_loop(index.kind), "nested_loop").with_inputs([outer, inner]);
        self.with_filter(step, &index.filter, &join_columns)
    }

    fn order(&self, keys: &[SortKey], columns: &[&OutputColumn]) -> String {
        let key = |key: &SortKey| {
            format!("{}{}", self.sql(&key.expr, columns), if key.desc { " DESC" } else { "" })
        };
        keys.iter().map(key).collect::<Vec<_>>().join(", ")
    }

    fn point(&self, access: &TableAccess, key: &PointKey) -> String {
        let names = key_names(&access.table, key.index.as_deref());
        let part = |(name, value): (&str, &Expr)| format!("{name} = {}", self.sql(value, &[]));
        names.into_iter().zip(&key.values).map(part).collect::<Vec<_>>().join(", ")
    }

    /// Describes a lookup, range scan or full scan of an index or the primary key.
    fn reader(
        &self,
        name: &str,
        access: &TableAccess,
        index: Option<&IndexInfo>,
        conditions: &AccessConditions,
        desc: bool,
    ) -> ExplainStep {
        let reverse = if desc { " (reverse)" } else { "" };
        if conditions.is_full() {
            let mut step = self.range(&format!("{name} scan"), access, index, String::new());
            step.operation.push_str(reverse);
            return step;
        }
        if conditions.search.is_some() {
            return self.range("Full-text index search", access, index, String::new());
        }
        if let Some(skip) = &conditions.skip {
            let reads_all = skip.reads.iter().any(|read| read.rows == SkipRows::All);
            let purpose = if reads_all { "" } else { " for grouping" };
            return self.range(&format!("{name} skip scan{purpose}"), access, index, String::new());
        }
        let mut names = key_names(&access.table, index);
        names.extend(index.into_iter().flat_map(|_| key_names(&access.table, None)));
        let is_point = |conditions: &Vec<RangeExpr>| match &conditions[..] {
            [RangeExpr::Cmp { op: RangeOp::Eq | RangeOp::NullEq, .. }] => true,
            [RangeExpr::In(keys)] => keys.is_empty() && !self.keys.is_empty(),
            _ => false,
        };
        // An empty list stands for a key of the index join.
        let key_count = if conditions.keys.is_some() { self.keys.len() } else { 0 };
        let mut columns = vec![vec![RangeExpr::In(Vec::new())]; key_count];
        columns.extend_from_slice(&conditions.columns);
        let parts = names.into_iter().zip(&columns).enumerate();
        let parts = parts
            .map(|(position, (name, column_conditions))| self.key_part(name, column_conditions, position));
        let parts: Vec<String> = parts.collect();
        let mut step = if columns.iter().all(is_point) {
            self.lookup(&format!("{name} lookup"), access, index, parts.join(", "))
        } else {
            let ranges = parts.iter().map(|part| format!("({part})")).collect::<Vec<_>>().join(" AND ");
            self.range(&format!("{name} range scan"), access, index, ranges)
        };
        step.operation.push_str(reverse);
        step
    }

    /// Prints the conditions on one key column.
    fn key_part(&self, name: &str, conditions: &[RangeExpr], position: usize) -> String {
        let value = |value: &Expr| self.sql(value, &[]);
        let mut low = None;
        let mut high = None;
        let mut parts = Vec::new();
        for condition in conditions {
            match condition {
                RangeExpr::Cmp { op: RangeOp::Gt, value: v } => low = Some(format!("{} < ", value(v))),
                RangeExpr::Cmp { op: RangeOp::Ge, value: v } => low = Some(format!("{} <= ", value(v))),
                RangeExpr::Cmp { op: RangeOp::Lt, value: v } => high = Some(format!(" < {}", value(v))),
                RangeExpr::Cmp { op: RangeOp::Le, value: v } => high = Some(format!(" <= {}", value(v))),
                RangeExpr::Cmp { op: RangeOp::Eq | RangeOp::NullEq, value: v } => {
                    parts.push(format!("{name} = {}", value(v)));
                }
                RangeExpr::In(keys) if keys.is_empty() => {
                    parts.push(format!("{name} = {}", self.keys.get(position).map_or("…", String::as_str)));
                }
                RangeExpr::In(keys) => {
                    parts.push(
                        keys.iter()
                            .map(|key| format!("{name} = {}", value(key)))
                            .collect::<Vec<_>>()
                            .join(") OR ("),
                    );
                }
                RangeExpr::NotIn(keys) => {
                    parts.extend(keys.iter().map(|key| format!("{name} <> {}", value(key))))
                }
                RangeExpr::IsNull => parts.push(format!("{name} = NULL")),
                RangeExpr::Near(_) => parts.push(format!("{name} unprintable_geometry_value")),
                RangeExpr::Guard(condition) => parts.push(value(condition)),
                RangeExpr::IsNotNull => low = Some("NULL < ".to_owned()),
                RangeExpr::Padded(key) => parts.push(format!("{name} = {}", value(key))),
                RangeExpr::Like { pattern, .. } => parts.push(format!("{name} like {}", value(pattern))),
                RangeExpr::Or(alternatives) => {
                    let disjuncts =
                        alternatives.iter().map(|alternative| self.key_part(name, alternative, position));
                    parts.push(disjuncts.collect::<Vec<_>>().join(") OR ("));
                }
            }
        }
        if low.is_some() || high.is_some() {
            parts.push(format!("{}{name}{}", low.unwrap_or_default(), high.unwrap_or_default()));
        }
        parts.join(" AND ")
    }

    fn lookup(
        &self,
        name: &str,
        access: &TableAccess,
        index: Option<&IndexInfo>,
        key: String,
    ) -> ExplainStep {
        let mut step = index_step(access, index);
        step.operation = format!("{name} on {} using {} ({key})", table_label(access), index_name(index));
        step.set_property("index_access_type", "index_lookup");
        step.set_property("lookup_condition", key);
        step
    }

    fn range(
        &self,
        name: &str,
        access: &TableAccess,
        index: Option<&IndexInfo>,
        ranges: String,
    ) -> ExplainStep {
        let mut step = index_step(access, index);
        step.operation = format!("{name} on {} using {}", table_label(access), index_name(index));
        step.set_property(
            "index_access_type",
            if ranges.is_empty() { "index_scan" } else { "index_range_scan" },
        );
        if !ranges.is_empty() {
            let _ = write!(step.operation, " over {ranges}");
            step.set_property("ranges", vec![ranges]);
        }
        step
    }
}

fn join(text: &str, algorithm: &str) -> ExplainStep {
    let kind = text.split(" join").next().unwrap_or_default().rsplit(' ').next().unwrap_or_default();
    ExplainStep::new(
        text,
        json!({ "access_type": "join", "join_algorithm": algorithm, "join_type": format!("{kind} join") }),
    )
}

fn nested_loop(kind: JoinKind) -> &'static str {
    match kind {
        JoinKind::Inner => "Nested loop inner join",
        JoinKind::Left | JoinKind::Right => "Nested loop left join",
        JoinKind::Semi | JoinKind::Mark => "Nested loop semijoin",
        JoinKind::Anti | JoinKind::NullAwareAnti => "Nested loop antijoin",
    }
}

fn index_name(index: Option<&IndexInfo>) -> &str {
    index.map_or("PRIMARY", |index| &index.name)
}

/// Returns the column names of an index, or of the handle if `index` is `None`.
fn key_names<'t>(table: &'t TableInfo, index: Option<&'t IndexInfo>) -> Vec<&'t str> {
    match (index, &table.handle) {
        (None, HandleKind::Int { offset }) => vec![&table.columns[*offset].name],
        (index, _) => {
            let parts = index.or(table.primary().map(|index| &**index)).map(|index| &index.columns);
            parts.into_iter().flatten().map(|part| table.columns[part.offset].name.as_str()).collect()
        }
    }
}

/// Returns the alias of a table, with the past time at which it is read.
fn table_label(access: &TableAccess) -> String {
    match &access.as_of {
        Some(as_of) => format!("{} as of '{}'", access.alias, as_of.time),
        None => access.alias.clone(),
    }
}

fn table_scan(access: &TableAccess) -> ExplainStep {
    let mut step =
        ExplainStep::new(format!("Table scan on {}", table_label(access)), json!({ "access_type": "table" }));
    set_table_properties(&mut step, access);
    step
}

fn index_step(access: &TableAccess, index: Option<&IndexInfo>) -> ExplainStep {
    let mut step = ExplainStep::new("", json!({ "access_type": "index", "index_name": index_name(index) }));
    step.set_property("key_columns", key_names(&access.table, index));
    set_table_properties(&mut step, access);
    step
}

fn set_table_properties(step: &mut ExplainStep, access: &TableAccess) {
    step.set_property("table_name", access.alias.as_str());
    step.set_property("schema_name", access.db.as_str());
    if let Some(as_of) = &access.as_of {
        step.set_property("as_of", as_of.time.as_str());
    }
    let columns = access.offsets.iter().filter_map(|offset| access.table.columns.get(*offset));
    step.set_property("used_columns", columns.map(|column| column.name.as_str()).collect::<Vec<_>>());
}
