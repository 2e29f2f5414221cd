//! Index join planning: decides whether to look up a join's inner side by the outer rows instead of scanning
//! it.
//!
//! The keys pass down the inner side until they reach a table that has an index for them:
//!
//! | Operator | The keys pass |
//! |---|---|
//! | Filter, projection, `DISTINCT` | If their columns pass unchanged |
//! | Aggregate | If their columns are grouping keys, so that all rows of a group have the lookup key |
//! | Union | To every input |
//! | Join | To one side that is not padded with NULLs, whose rows then look up the other side |

use rutile_expr::Expr;

use super::access_path::{self, AccessPath};
use super::cardinality::Estimates;
use super::join_order::plan_cost;
use super::rules::pull_up::hashable_key;
use super::rules::push_down::join_schema;
use crate::plan::exprs::{children_mut, column_id, is_volatile, same_expr, varies};
use crate::plan::logical::{JoinKind, JoinMethod, LogicalJoin, LogicalPlan, LogicalScan};
use crate::plan::physical::INDEX_JOIN_OUTER_ROWS_MAX;
use crate::plan::schema::{ColumnId, Schema};

/// Maximum number of build rows for which a hash join may switch to lookups at run time.
pub const LOOKUP_ROWS_MAX: f64 = 16_384.0;

/// Cost of starting a hash join, in scanned rows. It makes the index join the usual join of small inputs.
pub const HASH_JOIN_COST: f64 = 200.0;

/// Maximum number of joins and union inputs that the search for a route visits.
const ROUTE_STEPS_MAX: usize = 12;

/// A candidate index join and its benefit.
pub struct IndexJoinChoice {
    pub lookup: LookupPath,
    /// Cost saved compared with scanning the inner side, in scanned rows; negative if the lookups cost more.
    pub saved: f64,
    /// Whether a hint or the join order requires this index join.
    pub is_required: bool,
}

/// The way in which outer rows are looked up in the inner side.
#[derive(Debug, Clone)]
pub struct LookupPath {
    pub route: Route,
    /// The lookup keys, as expressions over the outer rows.
    pub keys: Vec<Expr>,
    /// The estimated number of rows that one lookup finds.
    pub rows: f64,
    /// The cost of one lookup, in scanned rows.
    pub cost: f64,
}

/// The way from the top of an inner side to the tables that the keys select from. It has a node for each
/// table, join and union.
#[derive(Debug, Clone)]
pub enum Route {
    /// The access path into a table; its conditions are a placeholder for the keys.
    Table(Box<AccessPath>),
    Join(Box<JoinRoute>),
    Union(Vec<Route>),
}

/// A [`Route`] through a join.
#[derive(Debug, Clone)]
pub struct JoinRoute {
    /// Whether the keys lead to the right side.
    pub starts_right: bool,
    pub first: Route,
    /// The lookup of the other side by the rows of the first.
    pub second: LookupPath,
    /// The estimated number of joined rows for one key.
    pub rows: f64,
}

impl LookupPath {
    /// Returns the number of lookups that cost as much as reading `inner` by its own filters.
    pub fn lookups_per_scan(&self, inner: &LogicalPlan) -> f64 {
        // Point gets are cheaper than any lookup.
        if base_scan(inner).is_some_and(|scan| access_path::point_keys(scan).is_some()) {
            return 0.0;
        }
        plan_cost(inner, None) / self.cost
    }
}

impl Route {
    /// Fixes the order and the method of the joins along the route, so that no later rule changes them.
    pub fn impose_on(&self, plan: &mut LogicalPlan) {
        match (self, plan) {
            (Route::Table(_), _) => {}
            (Route::Join(route), LogicalPlan::Join(join)) => {
                if route.starts_right {
                    std::mem::swap(&mut join.left, &mut join.right);
                }
                route.first.impose_on(&mut join.left);
                route.second.route.impose_on(&mut join.right);
                join.straight = true;
                join.looks_up = true;
                join.schema = join_schema(join);
            }
            (Route::Union(routes), LogicalPlan::Union { inputs, .. }) => {
                routes.iter().zip(inputs).for_each(|(route, input)| route.impose_on(input));
            }
            (_, plan) => children_mut(plan).into_iter().for_each(|input| self.impose_on(input)),
        }
    }
}

/// Returns the index join of `outer_rows` rows of `outer` into `inner`, if a usable key exists. `saved` says
/// whether it is worthwhile.
pub fn choose<'p>(
    (outer, outer_rows): (&'p LogicalPlan, f64),
    inner: &'p LogicalPlan,
    conditions: &[Expr],
    estimates: &Estimates<'p>,
) -> Option<IndexJoinChoice> {
    let lookup = find_lookup(outer.schema(), inner, conditions)?;
    let lookups = match lookup.keys.as_slice() {
        [Expr::Column { index, .. }] => {
            let rounds = (outer_rows / INDEX_JOIN_OUTER_ROWS_MAX as f64).ceil();
            outer_rows.min(rounds * estimates.ndv(outer, *index))
        }
        _ => outer_rows,
    };
    let lookups_per_scan = lookup.lookups_per_scan(inner);
    let start = if lookups_per_scan > 0.0 { HASH_JOIN_COST } else { 0.0 };
    let saved = start + (lookups_per_scan - lookups) * lookup.cost;
    Some(IndexJoinChoice { lookup, saved, is_required: hinted_method(inner) == Some(JoinMethod::Index) })
}

/// Finds the best way to look up rows with the columns of `schema` in `inner`.
pub fn find_lookup(schema: &Schema, inner: &LogicalPlan, conditions: &[Expr]) -> Option<LookupPath> {
    let lookup = RouteSearch { steps_left: ROUTE_STEPS_MAX }.start(schema, inner, conditions)?;
    // A row that several batches look up would be computed again for each of them.
    (matches!(lookup.route, Route::Table(_)) || !is_volatile(inner)).then_some(lookup)
}

/// The search for a [`Route`].
struct RouteSearch {
    steps_left: usize,
}

impl RouteSearch {
    fn start(&mut self, outer: &Schema, inner: &LogicalPlan, conditions: &[Expr]) -> Option<LookupPath> {
        let reads_outer = |condition: &&Expr| condition.columns().iter().any(|id| outer.contains(*id));
        let conditions: Vec<Expr> = conditions.iter().filter(reads_outer).cloned().collect();
        self.descend(outer, inner, &conditions)
    }

    /// Finds the route through `plan` for `conditions`, which read its columns and those of `outer`.
    fn descend(&mut self, outer: &Schema, plan: &LogicalPlan, conditions: &[Expr]) -> Option<LookupPath> {
        if conditions.is_empty() {
            return None;
        }
        match plan {
            LogicalPlan::Scan(scan) => table_lookup(outer, scan, conditions),
            LogicalPlan::Filter { input, .. } | LogicalPlan::Distinct { input } => {
                self.descend(outer, input, conditions)
            }
            LogicalPlan::Project { input, exprs, schema } => {
                let source = |id| column_id(&exprs[schema.position(id)?]);
                self.descend(outer, input, &for_input(conditions, outer, source))
            }
            LogicalPlan::Aggregate(aggregate) => {
                let source = |id| column_id(aggregate.group.get(aggregate.schema.position(id)?)?);
                let conditions = for_input(conditions, outer, source);
                (!aggregate.group.is_empty()).then(|| self.descend(outer, &aggregate.input, &conditions))?
            }
            LogicalPlan::Union { inputs, schema } => self.through_union(outer, inputs, schema, conditions),
            LogicalPlan::Join(join) if join.kind != JoinKind::NullAwareAnti => {
                self.steps_left = self.steps_left.checked_sub(1)?;
                let from_left = self.through_join(outer, join, false, conditions);
                let can_swap = join.kind == JoinKind::Inner && !join.straight;
                let from_right = can_swap.then(|| self.through_join(outer, join, true, conditions)).flatten();
                from_left.into_iter().chain(from_right).min_by(|a, b| a.cost.total_cmp(&b.cost))
            }
            _ => None,
        }
    }

    fn through_union(
        &mut self,
        outer: &Schema,
        inputs: &[LogicalPlan],
        schema: &Schema,
        conditions: &[Expr],
    ) -> Option<LookupPath> {
        self.steps_left = self.steps_left.checked_sub(inputs.len())?;
        let mut lookups = Vec::with_capacity(inputs.len());
        for input in inputs {
            let source = |id| Some(input.schema().columns[schema.position(id)?].id);
            lookups.push(self.descend(outer, input, &for_input(conditions, outer, source))?);
        }
        let keys = lookups.first()?.keys.clone();
        let has_same_keys = |lookup: &LookupPath| {
            lookup.keys.len() == keys.len() && lookup.keys.iter().zip(&keys).all(|(a, b)| same_expr(a, b))
        };
        lookups.iter().all(has_same_keys).then_some(())?;
        let rows = lookups.iter().map(|lookup| lookup.rows).sum();
        let cost = lookups.iter().map(|lookup| lookup.cost).sum();
        let route = Route::Union(lookups.into_iter().map(|lookup| lookup.route).collect());
        Some(LookupPath { route, keys, rows, cost })
    }

    fn through_join(
        &mut self,
        outer: &Schema,
        join: &LogicalJoin,
        starts_right: bool,
        conditions: &[Expr],
    ) -> Option<LookupPath> {
        let (first_side, second_side) =
            if starts_right { (&*join.right, &*join.left) } else { (&*join.left, &*join.right) };
        let source = |id| first_side.schema().contains(id).then_some(id);
        let first = self.descend(outer, first_side, &for_input(conditions, outer, source))?;
        if !join
            .filter
            .iter()
            .any(|condition| hashable_key(condition, second_side).is_some() && !varies(condition))
        {
            return None;
        }
        let second = self.start(first_side.schema(), second_side, &join.filter)?;
        let fan_out = if matches!(join.kind, JoinKind::Inner | JoinKind::Left) { second.rows } else { 1.0 };
        let rows = first.rows * fan_out;
        let cost = first.cost + first.rows * second.cost;
        let route = Route::Join(Box::new(JoinRoute { starts_right, first: first.route, second, rows }));
        Some(LookupPath { route, keys: first.keys, rows, cost })
    }
}

fn table_lookup(outer: &Schema, scan: &LogicalScan, conditions: &[Expr]) -> Option<LookupPath> {
    let is_forbidden = matches!(scan.join_method, Some(JoinMethod::Hash | JoinMethod::Merge));
    if is_forbidden
        || scan.limit.is_some()
        || (scan.lock.is_some() && access_path::point_keys(scan).is_some())
    {
        return None;
    }
    let (path, keys) = access_path::lookup(scan, conditions, outer)?;
    Some(LookupPath { keys, rows: path.rows, cost: path.cost, route: Route::Table(Box::new(path)) })
}

/// Rewrites conditions on an operator's output in terms of its input, in which `source` finds a column. The
/// columns of `outer` stay. A condition on any other column is left out.
fn for_input(
    conditions: &[Expr],
    outer: &Schema,
    source: impl Fn(ColumnId) -> Option<ColumnId>,
) -> Vec<Expr> {
    let renamed = |id| if outer.contains(id) { Some(id) } else { source(id) };
    let passes = |condition: &&Expr| condition.columns().into_iter().all(|id| renamed(id).is_some());
    let rename = |condition: &Expr| condition.clone().map_columns(&|id| renamed(id).unwrap_or(id));
    conditions.iter().filter(passes).map(rename).collect()
}

/// Returns the join method that a hint requests for the plan's table.
pub fn hinted_method(plan: &LogicalPlan) -> Option<JoinMethod> {
    base_scan(plan)?.join_method
}

/// Returns the only table of a plan, if a key filter on the plan's output can be pushed down to it.
pub fn base_scan(plan: &LogicalPlan) -> Option<&LogicalScan> {
    match plan {
        LogicalPlan::Scan(scan) => scan.limit.is_none().then_some(scan),
        LogicalPlan::Filter { input, .. }
        | LogicalPlan::Project { input, .. }
        | LogicalPlan::Distinct { input } => base_scan(input),
        LogicalPlan::Aggregate(aggregate) if !aggregate.group.is_empty() => base_scan(&aggregate.input),
        _ => None,
    }
}
