//! Join planning for locking reads: builds MySQL's left-deep nested loops.
//!
//! A hash join reads, and so locks, both of its inputs completely. Here one input drives the join instead,
//! and each of the others is read only where it can match: with an index join, or else with an Apply whose
//! parameters give its ranges. Every input is tried as the driver, including the subquery of an `IN`, and the
//! order that locks the fewest rows wins. The resulting joins are marked as straight, so that `join_order`
//! leaves them alone.
//!
//! A join that takes only shared locks, on very many rows, is left to `join_order`.

use rutile_expr::{EvalContext, Expr};

use super::path::{guessed_fraction, guessed_lookup_fraction, has_reliable_statistics};
use crate::optimizer::access_path;
use crate::optimizer::demand::{Demand, is_ordered_by};
use crate::optimizer::index_join::{Route, base_scan, find_lookup, hinted_method};
use crate::optimizer::join_graph::{JoinGraph, JoinNode, Mask, NODES_MAX, count_nodes, is_reorderable};
use crate::optimizer::nested_loop::{NestedLoops, Probe, outer_columns};
use crate::optimizer::rules::pull_up::{groupable_key, hashable_key};
use crate::optimizer::rules::push_down::join_schema;
use crate::plan::exprs::{any_lock, children, children_mut, locks_rows, replace, varies, with_filter};
use crate::plan::logical::{JoinKind, JoinMethod, LogicalJoin, LogicalPlan, LogicalScan};
use crate::plan::schema::Schema;
use rutile_schema::statistics::model::{PSEUDO_ROWS, PSEUDO_ROWS_MIN};

/// Cost of a row that is locked exclusively, relative to a row with a shared lock.
const EXCLUSIVE_COST: f64 = 2.0;
/// Cost of a row that is read without a lock.
const UNLOCKED_COST: f64 = 0.01;
/// Factor on the cost of the driver. Of two join orders that lock the same rows, this factor favors the order
/// whose first table locks fewer rows, as MySQL does.
const DRIVER_FACTOR: f64 = 1.1;
/// Maximum fraction of a table that ranges or lookups are assumed to lock. A full scan also locks all gaps.
const RANGES_FRACTION_MAX: f64 = 0.9;
/// Minimum number of rows that a range of a non-unique key is assumed to hold.
const RANGE_ROWS_MIN: f64 = 2.0;
/// Number of rows read above which speed matters more than shared locks.
const BULK_ROWS_MIN: f64 = 100_000.0;
/// Maximum number of outer rows for which an Apply is preferred to an index join, which batches its requests
/// but cannot stop at a first match.
const FEW_ROWS_MAX: f64 = 200.0;
/// Maximum number of outer rows for which an Apply is preferred to a scan.
const APPLY_RUNS_MAX: f64 = 10_000.0;
/// Maximum number of pairs of inputs that the search examines after it has tried the first driver.
const EXAMINED_PAIRS_MAX: usize = 1000;

/// Plans all joins of a tree that contain locking reads. New parameter slots are allocated from `next_slot`.
pub fn plan_joins(plan: LogicalPlan, eval: &EvalContext, next_slot: &mut usize) -> LogicalPlan {
    if !locks_rows(&plan) {
        return plan;
    }
    JoinPlanner { loops: NestedLoops::new(&plan, eval, next_slot) }.visit(plan, None)
}

/// Returns whether a plan has so few rows that a locking subquery is better run for each of them.
pub fn has_few_rows(plan: &LogicalPlan) -> bool {
    footprint(plan).rows <= FEW_ROWS_MAX
}

/// Returns whether a plan reads only ranges of its first table.
pub fn reads_ranges(plan: &LogicalPlan) -> bool {
    footprint(plan).is_restricted()
}

/// The estimated size of one execution of a plan.
#[derive(Debug, Clone, Copy)]
struct Footprint {
    /// Number of rows that are read.
    read: f64,
    /// Number of rows that are returned.
    rows: f64,
    /// Number of rows that a full scan would read.
    table_rows: f64,
    /// Cost of each row that is read.
    row_cost: f64,
}

impl Footprint {
    fn unlocked(rows: f64) -> Footprint {
        Footprint { read: rows, rows, table_rows: rows, row_cost: UNLOCKED_COST }
    }

    fn is_restricted(self) -> bool {
        self.read < self.table_rows
    }
}

fn footprint(plan: &LogicalPlan) -> Footprint {
    let inputs: Vec<Footprint> = children(plan).into_iter().map(footprint).collect();
    let row_cost = inputs.iter().map(|input| input.row_cost).fold(UNLOCKED_COST, f64::max);
    match (plan, inputs.as_slice()) {
        (LogicalPlan::Scan(scan), _) => scan_footprint(scan),
        (LogicalPlan::Values { rows, .. }, _) => Footprint::unlocked(rows.len() as f64),
        (LogicalPlan::CteRead(read), _) => Footprint::unlocked(read.rows.min(PSEUDO_ROWS_MIN)),
        // The smaller side will drive the join.
        (LogicalPlan::Join(join), [left, right])
            if join.kind == JoinKind::Inner && right.read < left.read =>
        {
            Footprint { row_cost, ..*right }
        }
        // So will the keys of a subquery, if they can be looked up.
        (LogicalPlan::Join(join), [left, right]) if join.kind == JoinKind::Semi && right.is_restricted() => {
            let rows = lookup_rows(JoinKind::Inner, &join.left, &join.filter).map(|each| right.rows * each);
            match rows.filter(|rows| right.read + rows < left.read) {
                Some(rows) => Footprint { read: right.read + rows, rows, row_cost, ..*left },
                None => Footprint { row_cost, ..*left },
            }
        }
        (LogicalPlan::Union { .. }, _) => {
            let sum = |part: fn(&Footprint) -> f64| inputs.iter().map(part).sum::<f64>();
            let read = sum(|input| input.read);
            let rows = sum(|input| input.rows);
            Footprint { read, rows, table_rows: sum(|input| input.table_rows), row_cost }
        }
        (LogicalPlan::Limit { limit, .. }, [input]) => {
            Footprint { rows: input.rows.min(limit.rows_consumed().unwrap_or(f64::MAX)), ..*input }
        }
        (LogicalPlan::Aggregate(aggregate), [input]) if aggregate.group.is_empty() => {
            Footprint { rows: 1.0, ..*input }
        }
        (_, [first, ..]) => Footprint { row_cost, ..*first },
        (_, []) => Footprint::unlocked(1.0),
    }
}

fn scan_footprint(scan: &LogicalScan) -> Footprint {
    let table_rows = table_rows(scan);
    let row_cost = scan.lock.map_or(UNLOCKED_COST, |lock| if lock.exclusive { EXCLUSIVE_COST } else { 1.0 });
    if let Some((keys, _)) = access_path::point_keys(scan) {
        let read = (keys.len() as f64).min(table_rows * RANGES_FRACTION_MAX);
        return Footprint { read, rows: read, table_rows, row_cost };
    }
    let path = access_path::choose(scan, &[], None);
    let read = if scan.is_virtual || path.key_match.conditions.is_full() {
        table_rows
    } else {
        range_rows(scan, path.rows, guessed_fraction(scan, &path))
    };
    let rows = (read * (scan.rows() / path.rows).min(1.0)).max(1.0);
    Footprint { read, rows, table_rows, row_cost }
}

/// Returns the assumed size of a table. It is at least `PSEUDO_ROWS_MIN`, because a small table may grow at
/// any time.
fn table_rows(scan: &LogicalScan) -> f64 {
    let is_unknown = scan.stats.is_pseudo() && scan.stats.rows == PSEUDO_ROWS;
    if is_unknown { PSEUDO_ROWS_MIN } else { scan.stats.rows.max(PSEUDO_ROWS_MIN) }
}

/// Returns the assumed number of rows in ranges, from their `estimated` rows or their `guessed` fraction.
fn range_rows(scan: &LogicalScan, estimated: f64, guessed: f64) -> f64 {
    let rows = if has_reliable_statistics(scan) { estimated } else { table_rows(scan) * guessed };
    rows.max(RANGE_ROWS_MIN).min(table_rows(scan) * RANGES_FRACTION_MAX)
}

/// Returns whether `plan` returns the rows of `demand` first, without reading all others.
fn is_streamed_by(demand: &Demand, plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Filter { input, .. } | LogicalPlan::Project { input, .. } => {
            is_streamed_by(demand, input)
        }
        LogicalPlan::Scan(scan) if !demand.order.is_empty() => {
            is_ordered_by(&demand.order, &scan.schema)
                && access_path::choose(scan, &demand.order, Some(demand.rows)).ordered
        }
        LogicalPlan::Scan(_) => true,
        _ => false,
    }
}

/// The way an input is joined to the rows before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Method {
    /// An index join.
    Lookup,
    /// One execution per outer row.
    Apply,
    /// One execution, and a hash join or a nested loop join.
    Scan,
}

/// The estimated result of joining one more input.
#[derive(Debug, Clone, Copy)]
struct Step {
    method: Method,
    read: f64,
    cost: f64,
    rows: f64,
}

/// A possible first input of a join.
struct Driver {
    node: usize,
    /// For the subquery of a semi join: its distinct keys, which replace the node, and the join's conditions
    /// with the nodes that they reference.
    semi_join: Option<(LogicalPlan, Vec<(Expr, Mask)>)>,
}

impl Driver {
    fn plan<'a>(&'a self, graph: &'a JoinGraph) -> &'a LogicalPlan {
        self.semi_join.as_ref().map_or(&graph.nodes[self.node].plan, |(plan, _)| plan)
    }

    /// Returns the conditions for joining the node `index` to the `joined` nodes, and the conditions on the
    /// result of that join.
    fn conditions(&self, graph: &JoinGraph, joined: Mask, index: usize) -> (Vec<Expr>, Vec<Expr>) {
        let node: &JoinNode = &graph.nodes[index];
        let added: Mask = 1 << index;
        let is_dependent = node.kind != JoinKind::Inner;
        let mut between = graph.conditions_between(joined, added, is_dependent);
        let of_driver = self.semi_join.iter().flat_map(|(_, conditions)| conditions);
        let evaluable = of_driver.filter(|(_, mask)| mask & added != 0 && mask & !(joined | added) == 0);
        between.extend(evaluable.map(|(condition, _)| condition.clone()));
        if is_dependent { (node.on.clone(), between) } else { (between, Vec::new()) }
    }
}

/// A join order: the nodes that follow a driver.
struct JoinOrder {
    steps: Vec<(usize, Method)>,
    read: f64,
    cost: f64,
}

struct JoinPlanner<'a> {
    loops: NestedLoops<'a>,
}

impl JoinPlanner<'_> {
    fn visit(&mut self, mut plan: LogicalPlan, demand: Option<&Demand>) -> LogicalPlan {
        let demand = match &plan {
            LogicalPlan::Join(_) if !locks_rows(&plan) => return plan,
            LogicalPlan::Join(join) if is_reorderable(join) && count_nodes(&plan) <= NODES_MAX => {
                return self.reorder(plan, demand);
            }
            LogicalPlan::Limit { limit, .. } => {
                limit.rows_consumed().map(|rows| Demand { order: Vec::new(), rows })
            }
            LogicalPlan::Sort { keys, .. } => {
                demand.map(|demand| Demand { order: keys.clone(), rows: demand.rows })
            }
            LogicalPlan::Filter { .. }
            | LogicalPlan::Project { .. }
            | LogicalPlan::Apply(_)
            | LogicalPlan::Join(_) => demand.cloned(),
            _ => None,
        };
        if let LogicalPlan::Join(join) = plan {
            return self.join_as_written(join, demand.as_ref());
        }
        for (position, child) in children_mut(&mut plan).into_iter().enumerate() {
            let input = std::mem::replace(child, LogicalPlan::dual());
            *child = self.visit(input, demand.as_ref().filter(|_| position == 0));
        }
        plan
    }

    /// Plans a join whose left side must be read first.
    fn join_as_written(&mut self, mut join: LogicalJoin, demand: Option<&Demand>) -> LogicalPlan {
        let demand = demand.filter(|demand| is_ordered_by(&demand.order, join.left.schema()));
        let step = self.step(footprint(&join.left).rows, demand, join.kind, &join.right, &join.filter);
        *join.left = self.visit(*join.left, demand);
        self.build_join(join, step.method)
    }

    /// Chooses the order and the methods of a tree of joins.
    fn reorder(&mut self, plan: LogicalPlan, demand: Option<&Demand>) -> LogicalPlan {
        let graph = JoinGraph::new(plan.clone(), &mut |input| input);
        let mut drivers: Vec<(f64, Driver)> = Vec::new();
        for node in 0..graph.nodes.len() {
            let Some(driver) = self.driver(&graph, node) else { continue };
            let size = footprint(driver.plan(&graph));
            drivers.push((size.read * size.row_cost, driver));
        }
        drivers.sort_by(|a, b| a.0.total_cmp(&b.0));
        let orders = drivers.into_iter().take(1 + EXAMINED_PAIRS_MAX / graph.nodes.len().pow(2));
        let orders =
            orders.filter_map(|(_, driver)| Some((self.join_order(&graph, &driver, demand)?, driver)));
        match orders.min_by(|a, b| a.0.cost.total_cmp(&b.0.cost)) {
            Some((order, driver)) if order.read < BULK_ROWS_MIN || any_lock(&plan, |lock| lock.exclusive) => {
                self.build(&graph, &driver, &order, demand)
            }
            _ => plan,
        }
    }

    /// Returns the driver for a node that can come first. A semi join on equalities is an inner join with the
    /// distinct keys of its subquery.
    fn driver(&mut self, graph: &JoinGraph, index: usize) -> Option<Driver> {
        let node = &graph.nodes[index];
        match node.kind {
            JoinKind::Inner => return Some(Driver { node: index, semi_join: None }),
            JoinKind::Semi if !node.on.is_empty() => {}
            _ => return None,
        }
        let mut exprs = Vec::new();
        let mut columns = Vec::new();
        let mut conditions = Vec::new();
        for condition in &node.on {
            let mask = graph.mask_of(condition);
            let key = groupable_key(condition, &node.plan).filter(|_| mask != 0 && !varies(condition))?;
            let column = self.loops.new_column(key.field_type().clone());
            let mut condition = condition.clone();
            replace(&mut condition, std::slice::from_ref(&key), std::slice::from_ref(&column));
            conditions.push((condition, mask));
            exprs.push(key);
            columns.push(column);
        }
        let keys =
            LogicalPlan::Project { input: Box::new(node.plan.clone()), exprs, schema: Schema::new(columns) };
        let distinct = LogicalPlan::Distinct { input: Box::new(keys) };
        Some(Driver { node: index, semi_join: Some((distinct, conditions)) })
    }

    /// Orders the other nodes after a driver, greedily. Each step prefers the nodes that can be probed, and
    /// among them the node that yields the fewest rows.
    fn join_order(&self, graph: &JoinGraph, driver: &Driver, demand: Option<&Demand>) -> Option<JoinOrder> {
        let first = footprint(driver.plan(graph));
        let mut demand = demand.filter(|demand| is_streamed_by(demand, driver.plan(graph)));
        let cost = first.read * first.row_cost * DRIVER_FACTOR;
        let mut order = JoinOrder { steps: Vec::new(), read: first.read, cost };
        let mut joined: Mask = 1 << driver.node;
        let mut rows: f64 = first.rows;
        while order.steps.len() + 1 < graph.nodes.len() {
            let ready = graph.nodes.iter().enumerate();
            let ready =
                ready.filter(|(index, node)| joined & (1 << index) == 0 && node.requires & !joined == 0);
            let steps = ready.map(|(index, node)| {
                let (conditions, _) = driver.conditions(graph, joined, index);
                let step = self.step(rows, demand, node.kind, &node.plan, &conditions);
                let is_product = conditions.is_empty() && step.rows > rows;
                ((is_product, step.method == Method::Scan, step.rows, step.cost), index, step)
            });
            let (_, index, step) = steps.reduce(|best, next| if next.0 < best.0 { next } else { best })?;
            demand = demand.filter(|_| step.method != Method::Scan);
            order.steps.push((index, step.method));
            order.read += step.read;
            order.cost += step.cost;
            joined |= 1 << index;
            rows = step.rows;
        }
        if let Some(demand) = demand {
            order.cost *= (demand.rows / rows).min(1.0);
        }
        Some(order)
    }

    /// Chooses how to join `inner` to `outer_rows` rows, which satisfy `demand` if they keep their order.
    fn step(
        &self,
        outer_rows: f64,
        demand: Option<&Demand>,
        kind: JoinKind,
        inner: &LogicalPlan,
        conditions: &[Expr],
    ) -> Step {
        let alone = footprint(inner);
        let step = |method, read: f64, matches: f64| {
            let rows = match kind {
                JoinKind::Inner | JoinKind::Left => outer_rows * matches.max(1.0),
                _ => outer_rows,
            };
            Step { method, read, cost: read * alone.row_cost, rows }
        };
        let probed = |method, read_each: f64, matches: f64| {
            step(method, (outer_rows * read_each).min(alone.table_rows * RANGES_FRACTION_MAX), matches)
        };
        let is_ordered =
            demand.is_some_and(|demand| !demand.order.is_empty() && demand.rows <= APPLY_RUNS_MAX);
        let apply = || {
            let each = footprint(&self.loops.probe(kind, inner, conditions)?.plan);
            let is_narrower = each.read < alone.read;
            let is_affordable = outer_rows <= APPLY_RUNS_MAX && outer_rows * each.read <= BULK_ROWS_MIN;
            // Unlike a hash join, an Apply reads nothing if there is no outer row, and keeps their order.
            let is_small =
                each.is_restricted() && (outer_rows <= 1.0 || (demand.is_some() && each.read <= 1.0));
            if is_narrower && (is_affordable || is_ordered || is_small) {
                Some(probed(Method::Apply, each.read, each.rows))
            } else if is_small {
                Some(step(Method::Apply, each.read, each.rows))
            } else {
                None
            }
        };
        let lookup = || {
            let read = lookup_rows(kind, inner, conditions).filter(|read| *read <= 2.0 * alone.read)?;
            Some(probed(Method::Lookup, read, read))
        };
        // An index join reads all matches of a semi join, and does not keep the order of a left join.
        let prefers_apply = match kind {
            _ if base_scan(inner).is_none() && outer_rows <= FEW_ROWS_MAX => true,
            JoinKind::Inner => false,
            JoinKind::Left => is_ordered,
            _ => outer_rows <= FEW_ROWS_MAX,
        };
        let chosen = match hinted_method(inner) {
            Some(JoinMethod::Hash | JoinMethod::Merge) => None,
            // The joins of a subquery may start from its own conditions, which its probes would only test.
            None if base_scan(inner).is_none() && alone.is_restricted() && alone.read < outer_rows => None,
            None if prefers_apply => apply().or_else(lookup),
            _ => lookup().or_else(apply),
        };
        let matches = if conditions.is_empty() { alone.rows } else { alone.rows / outer_rows.max(1.0) };
        chosen.unwrap_or_else(|| step(Method::Scan, alone.read, matches))
    }

    fn build(
        &mut self,
        graph: &JoinGraph,
        driver: &Driver,
        order: &JoinOrder,
        demand: Option<&Demand>,
    ) -> LogicalPlan {
        let mut plan = self.visit(driver.plan(graph).clone(), demand);
        let mut joined: Mask = 1 << driver.node;
        for &(index, method) in &order.steps {
            let (filter, above) = driver.conditions(graph, joined, index);
            let JoinNode { kind, plan: right, .. } = &graph.nodes[index];
            let schema = plan.schema().clone();
            let left = Box::new(plan);
            let right = Box::new(right.clone());
            let join =
                LogicalJoin { kind: *kind, left, right, filter, schema, straight: true, looks_up: false };
            plan = with_filter(self.build_join(join, method), above);
            joined |= 1 << index;
        }
        let constant = graph.conditions.iter().filter(|(_, mask)| *mask == 0);
        with_filter(plan, constant.map(|(condition, _)| condition.clone()).collect())
    }

    /// Implements a join whose left side is already planned.
    fn build_join(&mut self, mut join: LogicalJoin, method: Method) -> LogicalPlan {
        let mut above = Vec::new();
        match method {
            Method::Lookup => {
                above = defer_conditions_of_constant_row(&mut join);
                join.looks_up = true;
                let outer = Schema::new(outer_columns(&join.right, &join.filter));
                if let Some(lookup) = find_lookup(&outer, &join.right, &join.filter) {
                    lookup.route.impose_on(&mut join.right);
                }
            }
            Method::Apply => match self.loops.begin_apply(&join) {
                Some(Probe { plan, bindings }) => {
                    let plan = self.visit(plan, None);
                    return self.loops.finish_apply(join, Probe { plan, bindings });
                }
                None => *join.right = self.visit(*join.right, None),
            },
            Method::Scan => *join.right = self.visit(*join.right, None),
        }
        join.straight = true;
        join.schema = join_schema(&join);
        with_filter(LogicalPlan::Join(join), above)
    }
}

/// Returns the assumed number of rows that an index join reads from `inner` per outer row, if it is possible.
fn lookup_rows(kind: JoinKind, inner: &LogicalPlan, conditions: &[Expr]) -> Option<f64> {
    let is_supported = matches!(kind, JoinKind::Inner | JoinKind::Left | JoinKind::Semi | JoinKind::Anti);
    if !is_supported || !conditions.iter().any(|condition| hashable_key(condition, inner).is_some()) {
        return None;
    }
    let lookup = find_lookup(&Schema::new(outer_columns(inner, conditions)), inner, conditions)?;
    Some(rows_along(&lookup.route, inner, lookup.keys.len()))
}

/// Returns the assumed number of rows that a lookup by `key_len` columns reads from its last tables.
fn rows_along(route: &Route, plan: &LogicalPlan, key_len: usize) -> f64 {
    match (route, plan) {
        (Route::Table(path), LogicalPlan::Scan(scan)) => {
            let fraction = guessed_lookup_fraction(scan, path.index.as_deref(), key_len);
            if fraction > 0.0 { range_rows(scan, path.rows, fraction) } else { 1.0 }
        }
        (Route::Join(route), LogicalPlan::Join(join)) => {
            let (first, second) =
                if route.starts_right { (&join.right, &join.left) } else { (&join.left, &join.right) };
            rows_along(&route.first, first, key_len)
                * rows_along(&route.second.route, second, route.second.keys.len())
        }
        (Route::Union(routes), LogicalPlan::Union { inputs, .. }) => {
            routes.iter().zip(inputs).map(|(route, input)| rows_along(route, input, key_len)).sum()
        }
        _ => children(plan).into_iter().map(|input| rows_along(route, input, key_len)).sum(),
    }
}

/// Moves the conditions that are not on the key out of the left scan of an index join, if that scan reads one
/// row by a unique key. Returns them if they belong above the join. This reproduces MySQL's locks: MySQL
/// reads and locks such a row while it optimizes, does the same for a unique lookup from that row, and only
/// then tests the other conditions.
fn defer_conditions_of_constant_row(join: &mut LogicalJoin) -> Vec<Expr> {
    let LogicalPlan::Scan(scan) = &mut *join.left else { return Vec::new() };
    let Some((_, on_key)) = access_path::point_keys(scan).filter(|(keys, _)| keys.len() == 1) else {
        return Vec::new();
    };
    let mut deferred = Vec::new();
    for (position, condition) in std::mem::take(&mut scan.filters).into_iter().enumerate() {
        if on_key.contains(&position) { scan.filters.push(condition) } else { deferred.push(condition) }
    }
    if matches!(join.kind, JoinKind::Inner | JoinKind::Left)
        && lookup_rows(join.kind, &join.right, &join.filter).is_some_and(|rows| rows < RANGE_ROWS_MIN)
    {
        return deferred;
    }
    *join.left = with_filter(std::mem::replace(&mut *join.left, LogicalPlan::dual()), deferred);
    Vec::new()
}
