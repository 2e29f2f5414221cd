//! Chooses the join algorithm: index join, hash join, merge join or nested loop join.

use std::sync::Arc;

use rutile_expr::Expr;

use super::{
    RequiredProperties, plan_lookup_side, plan_outer, plan_unordered, project, resolve_all, resolve_columns,
};
use crate::optimizer::cardinality::Estimates;
use crate::optimizer::demand::Demand;
use crate::optimizer::index_join::{
    self, HASH_JOIN_COST, IndexJoinChoice, JoinRoute, LOOKUP_ROWS_MAX, LookupPath, Route,
};
use crate::optimizer::join_graph::is_reorderable;
use crate::optimizer::join_order::{hashing_cost, start_cost, streamed_cost};
use crate::optimizer::key_order;
use crate::optimizer::nested_loop::may_hash_instead;
use crate::plan::exprs::{column_expr, locks_rows};
use crate::plan::logical::{JoinKind, JoinMethod, LogicalApply, LogicalJoin, LogicalPlan, SubqueryJoin};
use crate::plan::physical::{
    HashFallback, HashJoin, IndexJoin, LoopJoin, PhysicalNode, PhysicalPlan, ProbeLookup,
};
use crate::plan::schema::{Schema, SchemaRef};
use rutile_error::{Error, Result};

/// Build side size above which a merge join is preferred. The hash table would be large, and its runtime
/// filter not selective.
const HASHED_ROWS_MAX: f64 = 1e6;
/// Maximum number of keys of a join; further equalities are filters. All keys of a batch are held in memory,
/// and setting up a hash join takes time quadratic in their number.
const KEYS_MAX: usize = 64;

/// Plans a join. Also returns whether its output has the required order.
pub(super) fn join_node<'p>(
    join: &'p LogicalJoin,
    required: &RequiredProperties,
    rows: f64,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    let mark = match join.kind {
        JoinKind::Mark => join.schema.columns.last().cloned(),
        _ => None,
    };
    let (mut plan, ordered) = match &required.route {
        Some(Route::Join(route)) => (routed_join(join, route, estimates)?, false),
        _ => {
            let (plan, ordered) = pick_join(join, required, rows, estimates)?;
            (PhysicalPlan { rows, ..plan }, ordered)
        }
    };
    if mark.is_some() {
        plan.schema = Schema::new(plan.schema.columns.iter().cloned().chain(mark).collect());
    }
    Ok((plan, ordered))
}

fn pick_join<'p>(
    join: &'p LogicalJoin,
    required: &RequiredProperties,
    rows: f64,
    estimates: &Estimates<'p>,
) -> Result<(PhysicalPlan, bool)> {
    let LogicalJoin { kind, left, right, filter, straight, .. } = join;
    // Only a mark join needs the demand here. The join order search has already applied it to the other kinds
    // of join.
    let is_streamed = |rows: &f64| {
        *kind == JoinKind::Mark
            && !required.locks_rows
            && streamed_cost(left, &Demand { order: required.order.clone(), rows: *rows }).is_some()
    };
    let left_rows = estimates.rows(left).min(required.rows_wanted.filter(is_streamed).unwrap_or(f64::MAX));
    let choose = |outer: (&'p LogicalPlan, f64), inner: &'p LogicalPlan| {
        let is_candidate =
            *kind != JoinKind::NullAwareAnti && (join.looks_up || is_lookup_candidate(*kind, inner));
        is_candidate.then(|| index_join::choose(outer, inner, filter, estimates)).flatten()
    };
    let mut forwards = choose((left, left_rows), right);
    if let Some(choice) = &mut forwards {
        choice.is_required |= join.looks_up;
    }
    // An inner join can be swapped to look up in the left table.
    let can_swap = *kind == JoinKind::Inner && !straight;
    let backwards = can_swap.then(|| choose((right, estimates.rows(right)), left)).flatten();
    let benefit = |choice: &Option<IndexJoinChoice>| match choice {
        Some(choice) if choice.is_required => f64::MAX,
        Some(choice) => choice.saved,
        None => f64::MIN,
    };
    let (best, outer, inner) = if benefit(&backwards) > benefit(&forwards) {
        (backwards, right, left)
    } else {
        (forwards, left, right)
    };
    if let Some(choice) = best.as_ref().filter(|_| *kind == JoinKind::Semi && !straight && !locks_rows(left))
    {
        let right_rows = estimates.rows(right);
        let reverse = (right_rows <= LOOKUP_ROWS_MAX).then(|| choose((right, right_rows), left)).flatten();
        if !choice.is_required
            && reverse.is_some_and(|reverse| reverse.saved > choice.saved.max(0.0) + HASH_JOIN_COST)
        {
            return Ok((hash_or_loop(join, true, estimates)?, false));
        }
    }
    // An index join needs a hashable key to match the fetched rows with the outer rows.
    let has_hash_key =
        filter.iter().any(|part| matches!(hash_key(part, outer.schema(), inner.schema()), Some((false, _))));
    if let Some(choice) = best.filter(|choice| has_hash_key && (choice.is_required || choice.saved > 0.0)) {
        let (outer, ordered) = plan_outer(outer, required, rows, estimates)?;
        return Ok((index_join(join, outer, inner, choice.lookup, estimates)?, ordered));
    }
    Ok((hash_or_loop(join, false, estimates)?, false))
}

/// Returns whether a side of a join may be looked up although the choice of the join order does not rely on
/// it. If the side is a tree of the same join graph, that choice has already compared the alternatives.
fn is_lookup_candidate(kind: JoinKind, side: &LogicalPlan) -> bool {
    let is_tree = |plan: &LogicalPlan| matches!(plan, LogicalPlan::Join(join) if is_reorderable(join));
    let is_in_graph = kind == JoinKind::Inner
        && match side {
            LogicalPlan::Filter { input, .. } => is_tree(input),
            _ => is_tree(side),
        };
    index_join::base_scan(side).is_some() || !(is_in_graph || locks_rows(side))
}

/// Plans a join on the inner side of an index join. The keys lead to one of its sides, whose rows look up the
/// other.
fn routed_join<'p>(
    join: &'p LogicalJoin,
    route: &JoinRoute,
    estimates: &Estimates<'p>,
) -> Result<PhysicalPlan> {
    let (first, second) =
        if route.starts_right { (&join.right, &join.left) } else { (&join.left, &join.right) };
    let first = plan_lookup_side(first, route.first.clone(), estimates)?;
    let plan = index_join(join, first, second, route.second.clone(), estimates)?;
    Ok(PhysicalPlan { rows: route.rows, ..plan })
}

/// Returns whether each left row of a join becomes exactly one output row.
fn is_one_to_one<'p>(join: &'p LogicalJoin, estimates: &Estimates<'p>) -> bool {
    // After a conversion, several values of a unique key can equal one value.
    let converts = |condition: &Expr| match (condition.function_name(), condition.args()) {
        (Some("="), [a, b]) => a.field_type().family() != b.field_type().family(),
        _ => false,
    };
    matches!(join.kind, JoinKind::Left | JoinKind::Mark)
        && !estimates.may_duplicate_left(join)
        && !join.filter.iter().any(converts)
}

/// Builds an index join from the planned `outer` side of `join` into its other side.
fn index_join<'p>(
    join: &'p LogicalJoin,
    outer: PhysicalPlan,
    inner_side: &'p LogicalPlan,
    lookup: LookupPath,
    estimates: &Estimates<'p>,
) -> Result<PhysicalPlan> {
    let kind = join.kind;
    let inner = plan_lookup_side(inner_side, lookup.route, estimates)?;
    let JoinConditions { on, filter } = split_conditions(kind, &outer.schema, &inner.schema, &join.filter)?;
    let keys = resolve_all(&lookup.keys, &outer.schema)?;
    let schema = output_schema(kind, &outer.schema, &inner.schema);
    let mut fallback = None;
    // A single lookup cannot cost more than reading the whole inner side.
    if !outer.reads_single_rows() && may_hash_instead(kind, inner_side, &join.filter) {
        let mut joined = schema.columns.clone();
        joined.extend(join.schema.columns.last().filter(|_| kind == JoinKind::Mark).cloned());
        fallback = Some(Arc::new(HashFallback {
            kind,
            inner: with_columns(plan_unordered(inner_side, estimates)?, &inner.schema)?,
            on: on.clone(),
            filter: filter.clone(),
            joined: Schema::new(joined),
            project: None,
            cost: hashing_cost(inner_side, estimates),
            lookup_cost: lookup.cost,
        }));
    }
    // A placeholder; the caller sets the real estimate.
    let rows = outer.rows;
    let is_one_to_one = is_one_to_one(join, estimates);
    let outer = Box::new(outer);
    let inner = Box::new(inner);
    let node = IndexJoin { kind, outer, inner, keys, on, filter, is_one_to_one, fallback };
    Ok(PhysicalPlan::new(PhysicalNode::IndexJoin(node), schema, rows))
}

/// Plans the hash join that may replace an Apply whose input has the columns of `outer`, and whose result
/// those of `output`.
pub(super) fn apply_fallback<'p>(
    apply: &'p LogicalApply,
    outer: &SchemaRef,
    output: &SchemaRef,
    estimates: &Estimates<'p>,
) -> Result<Option<Arc<HashFallback>>> {
    let Some(SubqueryJoin { kind, right, conditions, value }) = apply.fallback.as_deref() else {
        return Ok(None);
    };
    let inner = plan_unordered(right, estimates)?;
    let JoinConditions { on, filter } = split_conditions(*kind, outer, &inner.schema, conditions)?;
    let (joined, project) = if *kind == JoinKind::Mark {
        (Arc::clone(output), None)
    } else {
        let joined = output_schema(*kind, outer, &inner.schema);
        let mut exprs: Vec<Expr> = output.columns.iter().map(column_expr).collect();
        if let (Some(value), Some(last)) = (value, exprs.last_mut()) {
            last.clone_from(value);
        }
        let exprs = resolve_all(&exprs, &joined)?;
        (joined, Some(exprs))
    };
    let cost = hashing_cost(right, estimates);
    let lookup_cost = start_cost(&apply.inner);
    Ok(Some(Arc::new(HashFallback { kind: *kind, inner, on, filter, joined, project, cost, lookup_cost })))
}

/// Returns `plan` with its columns in the order of `schema`. That of a join depends on its algorithm.
fn with_columns(plan: PhysicalPlan, schema: &SchemaRef) -> Result<PhysicalPlan> {
    if plan.schema.ids().eq(schema.ids()) {
        return Ok(plan);
    }
    let exprs: Vec<Expr> = schema.columns.iter().map(column_expr).collect();
    project(plan, &exprs, Arc::clone(schema))
}

/// The conditions of a join whose outer rows probe.
struct JoinConditions {
    /// Pairs of hash keys, over the outer and over the inner columns.
    on: Vec<(Expr, Expr)>,
    /// The other conditions, over the concatenated columns.
    filter: Vec<Expr>,
}

fn split_conditions(
    kind: JoinKind,
    outer: &Schema,
    inner: &Schema,
    conditions: &[Expr],
) -> Result<JoinConditions> {
    let mut on = Vec::new();
    let mut rest = Vec::new();
    for condition in conditions {
        match hash_key(condition, outer, inner) {
            Some((false, pair)) if has_room_for_key(kind, on.len()) => on.push(pair),
            _ => rest.push(condition),
        }
    }
    if rest.is_empty() {
        return Ok(JoinConditions { on, filter: Vec::new() });
    }
    let joined = Schema::new(outer.columns.iter().chain(&inner.columns).cloned().collect());
    Ok(JoinConditions { on, filter: resolve_all(rest, &joined)? })
}

/// Plans a hash join or a nested loop join. With `looks_up_left`, the rows of a semi join's subquery are hashed
/// even if they are more, so that they can look up the left side.
fn hash_or_loop<'p>(
    join: &'p LogicalJoin,
    looks_up_left: bool,
    estimates: &Estimates<'p>,
) -> Result<PhysicalPlan> {
    let LogicalJoin { kind, left, right, filter: conditions, straight, .. } = join;
    let mut kind = *kind;
    let mut logical: (&'p LogicalPlan, &'p LogicalPlan) = (left, right);
    let mut left = plan_unordered(left, estimates)?;
    let mut right = plan_unordered(right, estimates)?;
    // The left side is the build side, so make it the smaller one.
    if left.rows > right.rows && !*straight && matches!(kind, JoinKind::Inner | JoinKind::Left) {
        std::mem::swap(&mut left, &mut right);
        logical = (logical.1, logical.0);
        if kind == JoinKind::Left {
            kind = JoinKind::Right;
        }
    }
    let mut on = Vec::new();
    let mut null_on = Vec::new();
    let mut rest = Vec::new();
    for condition in conditions {
        match hash_key(condition, &left.schema, &right.schema) {
            Some((false, pair)) if has_room_for_key(kind, on.len()) => on.push((pair, condition)),
            Some((true, pair)) if has_room_for_key(kind, null_on.len()) => null_on.push((pair, condition)),
            _ => rest.push(condition),
        }
    }
    // A hash join uses either `=` or `<=>` for all keys; the other kind becomes a filter.
    let null_equal = on.is_empty() && !null_on.is_empty();
    let (pairs, residual) = if null_equal { (null_on, on) } else { (on, null_on) };
    rest.extend(residual.into_iter().map(|(_, condition)| condition));
    let joined_schema =
        Schema::new(left.schema.columns.iter().chain(&right.schema.columns).cloned().collect());
    let filter = resolve_all(rest, &joined_schema)?;
    let keys: Vec<(Expr, Expr)> = pairs.into_iter().map(|(pair, _)| pair).collect();
    let schema = output_schema(kind, &left.schema, &right.schema);
    // A placeholder; `join_node` sets the real estimate.
    let rows = left.rows.max(right.rows);
    // Semi and anti joins can build on either side.
    let build_right = matches!(kind, JoinKind::Semi | JoinKind::Anti | JoinKind::Mark)
        && (right.rows < left.rows || looks_up_left);
    let left = Box::new(left);
    let right = Box::new(right);
    let node = if keys.is_empty() {
        if kind == JoinKind::NullAwareAnti {
            return Err(Error::not_supported("NOT IN (subquery) with such operands"));
        }
        PhysicalNode::LoopJoin(LoopJoin { kind, left, right, filter })
    } else {
        let mut join = HashJoin {
            kind,
            left,
            right,
            on: keys,
            null_equal,
            filter,
            build_right,
            lookup: None,
            runtime_filters: Vec::new(),
            is_merge_join: false,
        };
        let is_large = join.build_and_probe().0.rows > HASHED_ROWS_MAX;
        let hinted = index_join::hinted_method(logical.0).or(index_join::hinted_method(logical.1));
        if hinted.map_or(is_large, |method| method == JoinMethod::Merge) {
            key_order::try_merge_join(&mut join);
        }
        if join.discards_unmatched_probe_rows() && !null_equal && !join.is_merge_join {
            let (build, probe) = if build_right { (logical.1, logical.0) } else { logical };
            if is_lookup_candidate(kind, probe) {
                join.lookup = lookup(&join, build, probe, conditions, estimates)?;
            }
        }
        PhysicalNode::HashJoin(join)
    };
    Ok(PhysicalPlan::new(node, schema, rows))
}

/// Plans the alternative of looking up the probe side by the build side's rows.
fn lookup<'p>(
    join: &HashJoin,
    build: &'p LogicalPlan,
    probe: &'p LogicalPlan,
    conditions: &[Expr],
    estimates: &Estimates<'p>,
) -> Result<Option<ProbeLookup>> {
    let Some(lookup) = index_join::find_lookup(build.schema(), probe, conditions) else { return Ok(None) };
    let rows_max = lookup.lookups_per_scan(probe).min(LOOKUP_ROWS_MAX) as usize;
    if rows_max == 0 {
        return Ok(None);
    }
    let (planned_build, planned_probe) = join.build_and_probe();
    let plan = with_columns(plan_lookup_side(probe, lookup.route, estimates)?, &planned_probe.schema)?;
    let keys = resolve_all(&lookup.keys, &planned_build.schema)?;
    Ok(Some(ProbeLookup { plan: Box::new(plan), keys, rows_max }))
}

/// Returns whether a join with `count` keys can take another key. A null-aware join has no limit, because
/// moving an equality from its keys to its filters would change the result.
fn has_room_for_key(kind: JoinKind, count: usize) -> bool {
    count < KEYS_MAX || kind == JoinKind::NullAwareAnti
}

fn output_schema(kind: JoinKind, left: &SchemaRef, right: &SchemaRef) -> SchemaRef {
    if matches!(kind, JoinKind::Semi | JoinKind::Anti | JoinKind::NullAwareAnti | JoinKind::Mark) {
        return left.clone();
    }
    Schema::new(left.columns.iter().chain(&right.columns).cloned().collect())
}

/// Returns the hash keys of an equality between the two sides, if their types allow hashing. The flag is true
/// for `<=>`.
fn hash_key(condition: &Expr, left: &Schema, right: &Schema) -> Option<(bool, (Expr, Expr))> {
    let Expr::Call(call) = condition else { return None };
    let null_equal = match call.func.name {
        "=" => false,
        "<=>" => true,
        _ => return None,
    };
    let [a, b] = call.args.as_slice() else { return None };
    let references_only = |expr: &Expr, schema: &Schema| {
        let columns = expr.columns();
        !columns.is_empty() && columns.iter().all(|id| schema.contains(*id))
    };
    let (l, r) = if references_only(a, left) && references_only(b, right) {
        (a, b)
    } else if references_only(b, left) && references_only(a, right) {
        (b, a)
    } else {
        return None;
    };
    let (l, r) = crate::optimizer::join_key::hash_keys(l.clone(), r.clone(), call.collation)?;
    Some((null_equal, (resolve_columns(&l, left).ok()?, resolve_columns(&r, right).ok()?)))
}
