//! Chooses the join algorithm: index join, hash join, merge join or nested loop join.

use rutile_expr::Expr;

use super::{RequiredProperties, node, plan_outer, plan_unordered, resolve_all, resolve_columns};
use crate::optimizer::access_path::AccessPath;
use crate::optimizer::cardinality::Estimates;
use crate::optimizer::demand::Demand;
use crate::optimizer::index_join::{self, IndexJoinChoice, LOOKUP_ROWS_MAX};
use crate::optimizer::join_order::streamed_cost;
use crate::optimizer::key_order;
use crate::plan::logical::{JoinKind, JoinMethod, LogicalJoin, LogicalPlan};
use crate::plan::physical::{HashJoin, IndexJoin, LoopJoin, PhysicalNode, PhysicalPlan, ProbeLookup};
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
    let (mut plan, ordered) = pick_join(join, required, rows, estimates)?;
    plan.rows = rows;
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
    let forwards = index_join::choose(*kind, (left, left_rows), right, filter, estimates);
    // An inner join can be swapped to look up in the left table.
    let can_swap = *kind == JoinKind::Inner && !straight;
    let backwards = can_swap
        .then(|| index_join::choose(*kind, (right, estimates.rows(right)), left, filter, estimates))
        .flatten();
    let benefit = |choice: &Option<IndexJoinChoice>| match choice {
        Some(choice) if choice.hinted => f64::MAX,
        Some(choice) => choice.saved,
        None => f64::MIN,
    };
    let (best, outer, inner) = if benefit(&backwards) > benefit(&forwards) {
        (backwards, right, left)
    } else {
        (forwards, left, right)
    };
    // An index join needs a hashable key to match the fetched rows with the outer rows.
    let has_hash_key =
        filter.iter().any(|part| matches!(hash_key(part, outer.schema(), inner.schema()), Some((false, _))));
    if let Some(choice) = best.filter(|choice| has_hash_key && (choice.hinted || choice.saved > 0.0)) {
        let inner = plan_lookup_side(inner, choice.lookup.path, estimates)?;
        let (outer, ordered) = plan_outer(outer, required, rows, estimates)?;
        let is_one_to_one = is_one_to_one(join, estimates);
        return Ok((index_join(*kind, outer, inner, &choice.lookup.keys, filter, is_one_to_one)?, ordered));
    }
    Ok((hash_or_loop(join, estimates)?, false))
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

/// Plans the inner side of a join for lookups through `path`.
fn plan_lookup_side<'p>(
    side: &'p LogicalPlan,
    path: AccessPath,
    estimates: &Estimates<'p>,
) -> Result<PhysicalPlan> {
    Ok(node(side, &RequiredProperties { path: Some(path), ..RequiredProperties::default() }, estimates)?.0)
}

/// Builds an index join that looks up the outer rows by `keys`.
pub(super) fn index_join(
    kind: JoinKind,
    outer: PhysicalPlan,
    inner: PhysicalPlan,
    keys: &[Expr],
    conditions: &[Expr],
    is_one_to_one: bool,
) -> Result<PhysicalPlan> {
    let mut on = Vec::new();
    let mut rest = Vec::new();
    for condition in conditions {
        match hash_key(condition, &outer.schema, &inner.schema) {
            Some((false, pair)) if has_room_for_key(kind, on.len()) => on.push(pair),
            _ => rest.push(condition),
        }
    }
    let joined_schema =
        Schema::new(outer.schema.columns.iter().chain(&inner.schema.columns).cloned().collect());
    let filter = resolve_all(rest, &joined_schema)?;
    let keys = resolve_all(keys, &outer.schema)?;
    let schema = output_schema(kind, &outer.schema, &inner.schema);
    // A placeholder; `join_node` sets the real estimate.
    let rows = outer.rows;
    let outer = Box::new(outer);
    let inner = Box::new(inner);
    let node = PhysicalNode::IndexJoin(IndexJoin { kind, outer, inner, keys, on, filter, is_one_to_one });
    Ok(PhysicalPlan { node, schema, rows })
}

fn hash_or_loop<'p>(join: &'p LogicalJoin, estimates: &Estimates<'p>) -> Result<PhysicalPlan> {
    let LogicalJoin { kind, left, right, filter: conditions, straight, .. } = join;
    let mut kind = *kind;
    let mut logical: (&'p LogicalPlan, &'p LogicalPlan) = (left, right);
    let mut left = plan_unordered(left, estimates)?;
    let mut right = plan_unordered(right, estimates)?;
    // The left side is the build side, so make it the smaller one.
    if left.rows > right.rows
        && !*straight
        && matches!(kind, JoinKind::Inner | JoinKind::Left | JoinKind::Right)
    {
        std::mem::swap(&mut left, &mut right);
        logical = (logical.1, logical.0);
        kind = match kind {
            JoinKind::Left => JoinKind::Right,
            JoinKind::Right => JoinKind::Left,
            other => other,
        };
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
    let build_right =
        matches!(kind, JoinKind::Semi | JoinKind::Anti | JoinKind::Mark) && right.rows < left.rows;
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
            join.lookup = lookup(build, probe, &join.build_and_probe().0.schema, conditions, estimates)?;
        }
        PhysicalNode::HashJoin(join)
    };
    Ok(PhysicalPlan { node, schema, rows })
}

/// Plans the alternative of looking up the probe side by the build side's rows.
fn lookup<'p>(
    build: &'p LogicalPlan,
    probe: &'p LogicalPlan,
    build_schema: &Schema,
    conditions: &[Expr],
    estimates: &Estimates<'p>,
) -> Result<Option<ProbeLookup>> {
    let Some(lookup_path) = index_join::find_lookup(build.schema(), probe, conditions) else {
        return Ok(None);
    };
    let rows_max = lookup_path.rows_max.min(LOOKUP_ROWS_MAX) as usize;
    if rows_max == 0 {
        return Ok(None);
    }
    let plan = plan_lookup_side(probe, lookup_path.path, estimates)?;
    let keys = resolve_all(&lookup_path.keys, build_schema)?;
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
