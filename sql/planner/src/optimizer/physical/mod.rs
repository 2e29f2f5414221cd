//! Physical planning: chooses an operator for each logical node and replaces column ids by positions.

mod join;
mod vector_search;

use std::collections::HashSet;
use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_operators::store_plan::aggregate::AggregatePhase;
use rutile_schema::statistics::model::PSEUDO_ROWS;

use self::join::{apply_fallback, join_node};
use super::access_path::{self, AccessPath};
use super::cardinality::Estimates;
use super::index_join::Route;
use super::skip_scan::{self, Groups};
use super::{constant_table, demand, key_order};
use crate::plan::ApplyKind;
use crate::plan::exprs::{locks_rows, varies};
use crate::plan::logical::{
    BoundAggregateCall, LimitClause, LogicalAggregate, LogicalApply, LogicalCteRead, LogicalJsonTable,
    LogicalPlan, LogicalRecursion, LogicalScan, LogicalWindow, SortKey,
};
use crate::plan::physical::{
    AggregateNode, BatchPointGet, IndexLookup, IndexReader, MemTable, PartitionPruning, PhysicalApply,
    PhysicalCteRead, PhysicalJsonTable, PhysicalNode, PhysicalPlan, PhysicalRecursion, PhysicalWindow,
    PointGet, ScanFallback, TableAccess, TableReader,
};
use crate::plan::schema::{Schema, SchemaRef};

/// Number of keys of a batch point get that cost as much as one key of a range scan.
const RANGE_GETS: f64 = 4.0;

/// Converts a logical plan to a physical plan.
///
/// # Errors
///
/// Fails if a null-aware anti join has no hashable key, or with an internal error if a column is missing from
/// a node's input.
pub fn plan(logical: &LogicalPlan) -> Result<PhysicalPlan> {
    plan_unordered(logical, &Estimates::default())
}

/// Plans a node whose rows are all needed, in any order.
fn plan_unordered<'p>(logical: &'p LogicalPlan, estimates: &Estimates<'p>) -> Result<PhysicalPlan> {
    Ok(node(logical, &RequiredProperties::default(), estimates)?.0)
}

/// Plans the inner side of a join for lookups along `route`.
fn plan_lookup_side<'p>(
    side: &'p LogicalPlan,
    route: Route,
    estimates: &Estimates<'p>,
) -> Result<PhysicalPlan> {
    Ok(node(side, &RequiredProperties { route: Some(route), ..RequiredProperties::default() }, estimates)?.0)
}

/// The physical properties that a parent requests: a sort order and a row limit.
#[derive(Default, Clone)]
struct RequiredProperties {
    /// The sort keys, which are all columns.
    order: Vec<SortKey>,
    limit: Option<LimitClause>,
    /// The estimated number of rows after which a limit above stops reading. Unlike `limit`, it passes
    /// through filters, nested loops and stream aggregations.
    rows_wanted: Option<f64>,
    /// Whether the limit of `rows_wanted` is above locking reads, whose plans do not rely on the estimated
    /// effect of filters.
    locks_rows: bool,
    /// The values that an aggregate above needs, if it does not need all rows.
    groups: Option<Groups>,
    /// The way in which the keys of an index join reach the tables below, if this is its inner side.
    route: Option<Route>,
}

impl RequiredProperties {
    /// Returns the properties for an input whose rows are all read, in any order.
    fn without_order_and_limit(&self) -> RequiredProperties {
        RequiredProperties { route: self.route.clone(), ..RequiredProperties::default() }
    }

    /// Returns the properties for the `input` of a filter or nested loop that keeps the order of its rows and
    /// returns `rows` rows.
    fn for_streamed_input<'p>(
        &self,
        input: &'p LogicalPlan,
        rows: impl FnOnce() -> f64,
        estimates: &Estimates<'p>,
    ) -> RequiredProperties {
        let rows_wanted = match self.rows_wanted {
            Some(wanted) if !self.locks_rows => {
                Some(demand::rows_read_for(wanted, estimates.rows(input), rows()))
            }
            wanted => wanted,
        };
        RequiredProperties { limit: None, rows_wanted, groups: None, ..self.clone() }
    }
}

/// Plans the outer input of a nested loop that keeps the order of its rows and returns `rows` rows. Also
/// returns whether they have the order that is `required` of the loop.
fn plan_outer<'p>(
    outer: &'p LogicalPlan,
    required: &RequiredProperties,
    rows: f64,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    // Without a limit, an order does not reduce the rows that are locked.
    let matters = required.rows_wanted.is_some() || !(required.order.is_empty() || locks_rows(outer));
    if !matters || !demand::is_ordered_by(&required.order, outer.schema()) {
        return Ok((plan_unordered(outer, estimates)?, false));
    }
    let required =
        RequiredProperties { route: None, ..required.for_streamed_input(outer, || rows, estimates) };
    let (plan, ordered) = node(outer, &required, estimates)?;
    Ok((plan, ordered && !required.order.is_empty()))
}

/// Plans the `input` of an aggregate or DISTINCT. Also returns whether the rows of each group are adjacent,
/// and the groups in the required order.
fn plan_grouped_input<'p>(
    grouping: &'p LogicalPlan,
    input: &'p LogicalPlan,
    required: &RequiredProperties,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    let mut child_required =
        RequiredProperties { groups: Groups::of(grouping), ..required.without_order_and_limit() };
    if let Some(wanted) = required.rows_wanted.filter(|_| !required.locks_rows)
        && let Some(order) = demand::input_order(grouping, &required.order)
        && let Some(rows) = demand::input_rows(grouping, wanted, estimates)
    {
        child_required.order = order;
        child_required.rows_wanted = Some(rows);
    }
    let (plan, ordered) = node(input, &child_required, estimates)?;
    Ok((plan, ordered && !child_required.order.is_empty()))
}

/// Plans a node. Also returns whether its output has the required order.
fn node<'p>(
    logical: &'p LogicalPlan,
    required: &RequiredProperties,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    let plan = match logical {
        LogicalPlan::Scan(scan) => return plan_scan(scan, required),
        LogicalPlan::Filter { input, predicates } => {
            let child_required = required.for_streamed_input(input, || estimates.rows(logical), estimates);
            let (input, ordered) = node(input, &child_required, estimates)?;
            return Ok((filter(input, predicates)?, ordered));
        }
        LogicalPlan::Project { input, exprs, schema } => {
            let groups = required.groups.as_ref().and_then(|groups| groups.below_projection(exprs, schema));
            // If the order cannot be passed down, all input rows are needed.
            let child_required = match demand::input_order(logical, &required.order) {
                Some(order) => RequiredProperties { order, groups, ..required.clone() },
                None => RequiredProperties { groups, ..required.without_order_and_limit() },
            };
            let (input, ordered) = node(input, &child_required, estimates)?;
            return Ok((project(input, exprs, schema.clone())?, ordered));
        }
        LogicalPlan::Limit { input, limit } => return plan_limit(input, limit, required, estimates),
        LogicalPlan::Sort { input, keys } => {
            let is_sorted = demand::starts_with(keys, &required.order);
            let rows_wanted = required.rows_wanted.filter(|_| is_sorted);
            let limited = RequiredProperties {
                rows_wanted,
                locks_rows: required.locks_rows,
                ..RequiredProperties::default()
            };
            return Ok((
                plan_sort(input, keys, limited, estimates)?,
                is_sorted && !required.order.is_empty(),
            ));
        }
        LogicalPlan::Values { rows, schema } => {
            let count = rows.len() as f64;
            let rows = rows.clone();
            PhysicalPlan::new(PhysicalNode::Values { rows }, schema.clone(), count)
        }
        LogicalPlan::Join(join) => return join_node(join, required, estimates.rows(logical), estimates),
        LogicalPlan::Aggregate(aggregate) => {
            let (input, is_sorted) = plan_grouped_input(logical, &aggregate.input, required, estimates)?;
            let plan = aggregate_node(aggregate, input, is_sorted, required, estimates.rows(logical))?;
            return Ok((plan, is_sorted && !required.order.is_empty()));
        }
        LogicalPlan::Distinct { input } => {
            let (input, is_sorted) = plan_grouped_input(logical, input, required, estimates)?;
            return Ok((distinct(input, is_sorted), is_sorted && !required.order.is_empty()));
        }
        LogicalPlan::Union { inputs, schema } => {
            let plan_input = |(position, input): (usize, &'p LogicalPlan)| match &required.route {
                Some(Route::Union(routes)) => plan_lookup_side(input, routes[position].clone(), estimates),
                _ => plan_unordered(input, estimates),
            };
            let inputs: Vec<_> = inputs.iter().enumerate().map(plan_input).collect::<Result<_>>()?;
            let rows = inputs.iter().map(|input| input.rows).sum();
            PhysicalPlan::new(PhysicalNode::Union { inputs }, schema.clone(), rows)
        }
        LogicalPlan::Apply(apply) => return apply_node(apply, required, estimates.rows(logical), estimates),
        LogicalPlan::JsonTable(LogicalJsonTable { input, document, table, optional, schema }) => {
            let input = Box::new(node(input, &required.without_order_and_limit(), estimates)?.0);
            let rows = estimates.rows(logical);
            let document = resolve_columns(document, &input.schema)?;
            // The order of a join's columns depends on its algorithm.
            let extracted = &schema.columns[schema.len() - table.width()..];
            let schema = Schema::new(input.schema.columns.iter().chain(extracted).cloned().collect());
            let table = Arc::clone(table);
            let node = PhysicalJsonTable { input, document, table, optional: *optional };
            PhysicalPlan::new(PhysicalNode::JsonTable(node), schema, rows)
        }
        LogicalPlan::Window(window) => return window_node(window, required, estimates),
        LogicalPlan::Recursion(LogicalRecursion { number, seed, steps, distinct, limit, schema }) => {
            let recursion = PhysicalRecursion {
                number: *number,
                seed: plan_unordered(seed, estimates)?,
                steps: steps.iter().map(|step| plan_unordered(step, estimates)).collect::<Result<_>>()?,
                distinct: *distinct,
                limit: limit.clone(),
            };
            let node = PhysicalNode::Recursion(Arc::new(recursion));
            let rows = estimates.rows(logical);
            PhysicalPlan::new(node, schema.clone(), rows)
        }
        LogicalPlan::CteRead(LogicalCteRead { source, name, positions, schema, rows, .. }) => {
            let read = PhysicalCteRead { source: *source, name: name.clone(), positions: positions.clone() };
            PhysicalPlan::new(PhysicalNode::CteRead(read), schema.clone(), *rows)
        }
    };
    Ok((plan, false))
}

/// Replaces the column ids in `expr` by positions in `schema`.
fn resolve_columns(expr: &Expr, schema: &Schema) -> Result<Expr> {
    if let Some(id) = expr.columns().into_iter().find(|id| !schema.contains(*id)) {
        return Err(Error::internal(format!("column {id} of {expr} is not in the input schema")));
    }
    Ok(expr.clone().map_columns(&|id| schema.position(id).unwrap_or(id)))
}

fn resolve_all<'e>(exprs: impl IntoIterator<Item = &'e Expr>, schema: &Schema) -> Result<Vec<Expr>> {
    exprs.into_iter().map(|expr| resolve_columns(expr, schema)).collect()
}

fn filter(input: PhysicalPlan, predicates: &[Expr]) -> Result<PhysicalPlan> {
    if predicates.is_empty() {
        return Ok(input);
    }
    let predicates = resolve_all(predicates, &input.schema)?;
    let schema = input.schema.clone();
    let rows = (input.rows * 0.8).max(1.0);
    Ok(PhysicalPlan::new(PhysicalNode::Filter { input: Box::new(input), predicates }, schema, rows))
}

/// Adds a projection, unless it only renames columns. A projection over a point get is merged into it, so
/// that no operator tree is needed.
fn project(mut input: PhysicalPlan, exprs: &[Expr], schema: SchemaRef) -> Result<PhysicalPlan> {
    let exprs = resolve_all(exprs, &input.schema)?;
    let is_identity = exprs.len() == input.schema.len()
        && exprs
            .iter()
            .enumerate()
            .all(|(i, expr)| matches!(expr, Expr::Column { index, .. } if *index == i));
    if is_identity {
        input.schema = schema;
        return Ok(input);
    }
    if let PhysicalNode::PointGet(get) = &mut input.node
        && !exprs.iter().any(Expr::is_row_wise)
    {
        let computed = match get.project.take() {
            None => Some(exprs.clone()),
            Some(existing) => {
                let chosen = exprs.iter().map(|expr| match expr {
                    Expr::Column { index, .. } => existing.get(*index).cloned(),
                    _ => None,
                });
                let chosen = chosen.collect();
                get.project = Some(existing);
                chosen
            }
        };
        if computed.is_some() {
            get.project = computed;
            input.schema = schema;
            return Ok(input);
        }
    }
    let rows = input.rows;
    Ok(PhysicalPlan::new(PhysicalNode::Project { input: Box::new(input), exprs }, schema, rows))
}

fn plan_limit<'p>(
    input: &'p LogicalPlan,
    limit: &LimitClause,
    required: &RequiredProperties,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    let limited = RequiredProperties {
        limit: Some(limit.clone()),
        rows_wanted: limit.rows_consumed(),
        locks_rows: locks_rows(input),
        ..RequiredProperties::default()
    };
    if let LogicalPlan::Sort { input, keys } = input {
        let ordered = !required.order.is_empty() && demand::starts_with(keys, &required.order);
        return Ok((plan_sort(input, keys, limited, estimates)?, ordered));
    }
    let input = node(input, &limited, estimates)?.0;
    if matches!(input.node, PhysicalNode::PointGet(_)) && limit.keeps_first_row() {
        return Ok((input, true));
    }
    Ok((limit_node(input, limit.clone()), false))
}

fn limit_node(input: PhysicalPlan, limit: LimitClause) -> PhysicalPlan {
    let schema = input.schema.clone();
    let rows = input.rows.min(limit.count_estimate().unwrap_or(f64::MAX));
    PhysicalPlan::new(PhysicalNode::Limit { input: Box::new(input), limit }, schema, rows)
}

/// Adds a Sort node, unless the input can be read in the order of `keys`. `limited` holds the limit above it.
fn plan_sort<'p>(
    input: &'p LogicalPlan,
    keys: &[SortKey],
    limited: RequiredProperties,
    estimates: &Estimates<'p>,
) -> Result<PhysicalPlan> {
    let limit = limited.limit.clone();
    let is_by_relevance = super::index_kind::full_text::provides_order(input, keys);
    // If the order cannot be passed down, all input rows are needed.
    let child_required = if is_by_relevance {
        limited
    } else if !keys.is_empty() && demand::is_ordered_by(keys, input.schema()) {
        RequiredProperties { order: keys.to_vec(), ..limited }
    } else {
        RequiredProperties::default()
    };
    let nearest = keys.first().zip(limit.as_ref()).map(|(key, limit)| vector_search::plan(input, key, limit));
    let (input, ordered) = match nearest.transpose()?.flatten() {
        Some(nearest) => (nearest, false),
        None => node(input, &child_required, estimates)?,
    };
    if ordered || is_by_relevance {
        return Ok(match limit {
            Some(limit) => limit_node(input, limit),
            None => input,
        });
    }
    let keys = sort_keys(keys, &input.schema)?;
    let count = limit.as_ref().and_then(LimitClause::count_estimate);
    let schema = input.schema.clone();
    let rows = input.rows.min(count.unwrap_or(f64::MAX));
    Ok(PhysicalPlan::new(PhysicalNode::Sort { input: Box::new(input), keys, limit }, schema, rows))
}

fn sort_keys(keys: &[SortKey], schema: &Schema) -> Result<Vec<SortKey>> {
    keys.iter().map(|key| Ok(SortKey { expr: resolve_columns(&key.expr, schema)?, desc: key.desc })).collect()
}

/// Plans a Window node over sorted input. Also returns whether that order satisfies the parent.
fn window_node<'p>(
    window: &'p LogicalWindow,
    required: &RequiredProperties,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    let order = window.order();
    let ordered = !required.order.is_empty() && demand::starts_with(&order, &required.order);
    let input = if order.is_empty() {
        plan_unordered(&window.input, estimates)?
    } else {
        plan_sort(&window.input, &order, RequiredProperties::default(), estimates)?
    };
    let mut calls = window.calls.clone();
    for expr in calls.iter_mut().flat_map(|call| call.function.exprs_mut()) {
        *expr = resolve_columns(expr, &input.schema)?;
    }
    let partition_by = resolve_all(&window.partition_by, &input.schema)?;
    let order_by = sort_keys(&window.order_by, &input.schema)?;
    let outputs = calls.iter().map(|call| call.output.clone());
    let schema = Schema::new(input.schema.columns.iter().cloned().chain(outputs).collect());
    let rows = input.rows;
    let node = PhysicalWindow { input: Box::new(input), partition_by, order_by, calls };
    Ok((PhysicalPlan::new(PhysicalNode::Window(node), schema, rows), ordered))
}

fn distinct(input: PhysicalPlan, is_streaming: bool) -> PhysicalPlan {
    let schema = input.schema.clone();
    let group =
        schema.columns.iter().enumerate().map(|(i, c)| Expr::column(i, &c.name, c.ty.clone())).collect();
    let rows = input.rows;
    let aggregate = AggregateNode {
        stage: AggregatePhase::Complete,
        input: Box::new(input),
        group,
        calls: Vec::new(),
        is_streaming,
    };
    PhysicalPlan::new(PhysicalNode::Aggregate(aggregate), schema, rows)
}

fn aggregate_node(
    aggregate: &LogicalAggregate,
    mut input: PhysicalPlan,
    is_sorted: bool,
    required: &RequiredProperties,
    rows: f64,
) -> Result<PhysicalPlan> {
    let group = resolve_all(&aggregate.group, &input.schema)?;
    let mut calls = Vec::with_capacity(aggregate.calls.len());
    for call in &aggregate.calls {
        let args = resolve_all(&call.args, &input.schema)?;
        let order_by = sort_keys(&call.order_by, &input.schema)?;
        calls.push(BoundAggregateCall { args, order_by, ..call.clone() });
    }
    // Index join lookups return rows in any order, which rules out stream aggregation.
    let is_streaming =
        is_sorted || (required.route.is_none() && key_order::try_stream_aggregate(&mut input, &group));
    let node =
        AggregateNode { stage: AggregatePhase::Complete, input: Box::new(input), group, calls, is_streaming };
    Ok(PhysicalPlan::new(PhysicalNode::Aggregate(node), aggregate.schema.clone(), rows))
}

/// Plans an Apply. Also returns whether its output has the required order.
fn apply_node<'p>(
    apply: &'p LogicalApply,
    required: &RequiredProperties,
    rows: f64,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    let inner_order = constant_table::order_without(&required.order, &apply.outer);
    let follows_inner = apply.kind == ApplyKind::Rows { optional: false }
        && !required.locks_rows
        && constant_table::is_constant(&apply.outer)
        && demand::is_ordered_by(&inner_order, apply.inner.schema());
    let (outer, inner, ordered) = if follows_inner {
        let is_constant_order = inner_order.is_empty();
        let of_inner =
            RequiredProperties { order: inner_order, groups: None, route: None, ..required.clone() };
        let (inner, ordered) = node(&apply.inner, &of_inner, estimates)?;
        let ordered = (ordered || is_constant_order) && !required.order.is_empty();
        (plan_unordered(&apply.outer, estimates)?, inner, ordered)
    } else {
        let (outer, ordered) = plan_outer(&apply.outer, required, rows, estimates)?;
        (outer, plan_unordered(&apply.inner, estimates)?, ordered)
    };
    let mut bindings = Vec::with_capacity(apply.bindings.len());
    for (id, slot) in &apply.bindings {
        let position = outer
            .schema
            .position(*id)
            .ok_or_else(|| Error::internal("correlated column is missing from the Apply input"))?;
        bindings.push((position, *slot));
    }
    let mut columns = outer.schema.columns.clone();
    // Physical inputs may order their columns differently from the logical plans.
    match apply.kind {
        ApplyKind::Value(_) => columns.extend(apply.schema.columns.last().cloned()),
        ApplyKind::Rows { .. } => columns.extend(inner.schema.columns.iter().cloned()),
    }
    let schema = Schema::new(columns);
    let node = PhysicalNode::Apply(PhysicalApply {
        fallback: apply_fallback(apply, &outer.schema, &schema, estimates)?,
        outer: Box::new(outer),
        inner: Box::new(inner),
        kind: apply.kind,
        bindings,
        follows_inner,
    });
    Ok((PhysicalPlan::new(node, schema, rows), ordered))
}

fn plan_scan(scan: &LogicalScan, required: &RequiredProperties) -> Result<(PhysicalPlan, bool)> {
    let access = table_access(scan);
    if let Some(Route::Table(path)) = &required.route {
        return plan_reader(scan, access, AccessPath::clone(path), required);
    }
    let schema = scan.schema.clone();
    if scan.is_virtual {
        let filter = resolve_all(&scan.filters, &schema)?;
        let node = PhysicalNode::MemTable(MemTable { access, filter });
        return Ok((PhysicalPlan::new(node, schema, PSEUDO_ROWS), false));
    }
    let limit = required.limit.as_ref().or(scan.limit.as_ref());
    let wanted = required.rows_wanted.or_else(|| limit.and_then(LimitClause::rows_consumed));
    // A batch point get reads all its keys, and locks them in ascending order.
    let needs_range_scan = |keys: usize| {
        let stops_early = wanted.is_some_and(|rows| rows < keys as f64);
        match scan.lock {
            Some(_) => keys > 1 && (stops_early || required.order.first().is_some_and(|key| key.desc)),
            None => {
                stops_early
                    && access_path::choose(scan, &required.order, wanted).cost < keys as f64 / RANGE_GETS
            }
        }
    };
    // A point get locks the row, which a shared lock on a covering index does not.
    let locks_entries_only = || {
        scan.lock.is_some_and(|lock| !lock.exclusive) && {
            let path = access_path::choose(scan, &required.order, wanted);
            path.covering && path.index.is_some()
        }
    };
    let point_keys = access_path::point_keys(scan).filter(|(keys, _)| {
        let is_secondary = keys.first().is_some_and(|key| key.index.is_some());
        !(needs_range_scan(keys.len()) || (is_secondary && locks_entries_only()))
    });
    if let Some((mut keys, exact)) = point_keys {
        let filter = resolve_all(residual_filters(&scan.filters, &exact), &schema)?;
        let rows = keys.len() as f64;
        if keys.len() == 1 {
            let key = keys.remove(0);
            let node = PhysicalNode::PointGet(PointGet {
                access,
                columns: schema.clone(),
                key,
                filter,
                project: None,
            });
            return Ok((PhysicalPlan::new(node, schema, rows), true));
        }
        let node = PhysicalNode::BatchPointGet(BatchPointGet { access, keys, filter });
        return Ok((PhysicalPlan::new(node, schema, rows), false));
    }
    let path = access_path::choose(scan, &required.order, wanted);
    // A skip scan provides no order, but the few rows of a loose index scan are cheap to sort.
    let may_skip = (!path.ordered || required.groups.is_some()) && scan.search.is_none();
    let is_sorted = !required.order.is_empty();
    let skipping =
        if may_skip { skip_scan::choose(scan, required.groups.as_ref(), is_sorted, path.cost) } else { None };
    let mut path = skipping.unwrap_or(path);
    // A locking read has another order once it has switched. Without a limit it locks all rows anyway, so
    // they can be sorted afterwards.
    let may_be_sorted = scan.lock.is_some() && limit.is_none() && wanted.is_none() && !required.locks_rows;
    let keeps_order = path.ordered && !may_be_sorted;
    let fallback = scan_fallback(scan, &access, &path, keeps_order, required, wanted)?;
    let loses_order = fallback.is_some() && !keeps_order;
    path.key_match.conditions.fallback = fallback;
    let (plan, ordered) = plan_reader(scan, access, path, required)?;
    Ok((plan, ordered && !loses_order))
}

/// Plans what a reader does if `path` holds far more than was estimated. With `keeps_order`, it must then still
/// provide the required order.
fn scan_fallback(
    scan: &LogicalScan,
    access: &TableAccess,
    path: &AccessPath,
    keeps_order: bool,
    required: &RequiredProperties,
    wanted: Option<f64>,
) -> Result<Option<Arc<ScanFallback>>> {
    let order = if keeps_order { &required.order[..] } else { &[] };
    let wanted = wanted.filter(|_| path.ordered || required.order.is_empty());
    // A locking read chooses before it keeps a lock, so it must be expected to read all of its ranges.
    let stops_early = !order.is_empty() || wanted.is_some_and(|rows| rows < scan.rows());
    if (scan.lock.is_some() && stops_early)
        || scan.filters.iter().any(varies)
        || !access_path::may_switch(scan, path)
    {
        return Ok(None);
    }
    let reads = access_path::fallback_reads(scan, path);
    if reads.is_empty() {
        return Ok(None);
    }
    let expected = access_path::expected_keys(scan, path, wanted);
    let used = &path.key_match.used;
    let of_ranges = used.iter().map(|position| &scan.filters[*position]);
    Ok(Some(Arc::new(ScanFallback {
        access: access.clone(),
        keys_expected: expected as usize,
        keys_max: access_path::unchecked_keys(expected),
        reads,
        filter: resolve_all(of_ranges.chain(residual_filters(&scan.filters, used)), &scan.schema)?,
        order: sort_keys(order, &scan.schema)?,
    })))
}

fn table_access(scan: &LogicalScan) -> TableAccess {
    TableAccess {
        db: scan.db.clone(),
        alias: scan.alias.clone(),
        table: scan.table.clone(),
        offsets: scan.offsets.clone(),
        lock: scan.lock,
        as_of: scan.as_of.clone(),
        partitions: scan.partitions.clone().map(|read| with_conditions(read, scan)),
    }
}

/// Adds the scan's conditions on the partitioning columns.
fn with_conditions(read: PartitionPruning, scan: &LogicalScan) -> PartitionPruning {
    let on_column = |offset| (offset, access_path::conditions_on(scan, offset));
    PartitionPruning { conditions: read.router.offsets().into_iter().map(on_column).collect(), ..read }
}

/// Returns the filters that the ranges do not make redundant.
fn residual_filters<'e>(filters: &'e [Expr], exact: &[usize]) -> Vec<&'e Expr> {
    let exact: HashSet<&usize> = exact.iter().collect();
    filters.iter().enumerate().filter(|(i, _)| !exact.contains(i)).map(|(_, filter)| filter).collect()
}

fn plan_reader(
    scan: &LogicalScan,
    access: TableAccess,
    path: AccessPath,
    required: &RequiredProperties,
) -> Result<(PhysicalPlan, bool)> {
    let schema = scan.schema.clone();
    let rows = if scan.filters.is_empty() { path.rows } else { path.rows.min(scan.rows()) };
    let filter = resolve_all(residual_filters(&scan.filters, &path.key_match.exact), &schema)?;
    let ordered = path.ordered;
    let scanned = path.rows;
    // The limit can be pushed into the reader only if the reader provides the required order.
    let limit = if (required.order.is_empty() || ordered) && path.key_match.conditions.skip.is_none() {
        required.limit.clone().or_else(|| scan.limit.clone())
    } else {
        None
    };
    let conditions = path.key_match.conditions;
    let desc = path.desc;
    let keep_order = ordered;
    let node = match path.index {
        None => PhysicalNode::TableReader(TableReader {
            access,
            conditions,
            filter,
            desc,
            keep_order,
            limit,
            scanned,
        }),
        Some(index) if path.covering => PhysicalNode::IndexReader(IndexReader {
            access,
            index,
            conditions,
            filter,
            desc,
            keep_order,
            limit,
            scanned,
        }),
        Some(index) => PhysicalNode::IndexLookup(IndexLookup {
            access,
            index,
            conditions,
            merged_reads: path.merged_reads,
            feeds_aggregate: false,
            filter,
            desc,
            keep_order,
            limit,
            scanned,
        }),
    };
    Ok((PhysicalPlan::new(node, schema, rows), ordered))
}
