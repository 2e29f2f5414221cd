//! Chooses the join algorithm: index join, hash join, merge join or nested loop join.

use rutile_expr::Expr;

use super::{Wanted, node, place, place_all, whole};
use crate::optimizer::access_path::Path;
use crate::optimizer::cardinality::Estimates;
use crate::optimizer::index_join::{self, Choice, LOOKUP_ROWS_MAX};
use crate::optimizer::key_order;
use crate::plan::logical::{Join, JoinKind, JoinMethod, LogicalPlan};
use crate::plan::physical::{HashJoin, IndexJoin, Lookup, LoopJoin, PhysicalNode, PhysicalPlan};
use crate::plan::schema::{Schema, SchemaRef};
use rutile_error::{Error, Result};

/// Build side size above which a merge join is preferred. The hash table would be large, and its runtime
/// filter not selective.
const HASHED_ROWS_MAX: f64 = 1e6;

pub(super) fn join_node<'p>(join: &'p Join, rows: f64, estimates: &Estimates<'p>) -> Result<PhysicalPlan> {
    let mark = match join.kind {
        JoinKind::Mark => join.schema.columns.last().cloned(),
        _ => None,
    };
    let mut plan = pick_join(join, estimates)?;
    plan.rows = rows;
    if mark.is_some() {
        plan.schema = Schema::new(plan.schema.columns.iter().cloned().chain(mark).collect());
    }
    Ok(plan)
}

fn pick_join<'p>(join: &'p Join, estimates: &Estimates<'p>) -> Result<PhysicalPlan> {
    let Join { kind, left, right, filter, straight, .. } = join;
    let forwards = index_join::choose(*kind, left, right, filter, estimates);
    // An inner join can be swapped to look up in the left table.
    let turned = *kind == JoinKind::Inner && !straight;
    let backwards = turned.then(|| index_join::choose(*kind, right, left, filter, estimates)).flatten();
    let pays = |choice: &Option<Choice>| match choice {
        Some(choice) if choice.wanted => f64::MAX,
        Some(choice) => choice.saved,
        None => f64::MIN,
    };
    let (best, outer, inner) = match pays(&backwards) > pays(&forwards) {
        true => (backwards, right, left),
        false => (forwards, left, right),
    };
    // An index join needs a hashable key to match the fetched rows with the outer rows.
    let hashed =
        filter.iter().any(|part| matches!(hash_key(part, outer.schema(), inner.schema()), Some((false, _))));
    if let Some(choice) = best.filter(|choice| hashed && (choice.wanted || choice.saved > 0.0)) {
        let (inner, outer) = (looked_up(inner, choice.way.path, estimates)?, whole(outer, estimates)?);
        return index_join(*kind, outer, inner, &choice.way.keys, filter);
    }
    hash_or_loop(join, estimates)
}

/// Plans the inner side of a join for lookups through `path`.
fn looked_up<'p>(side: &'p LogicalPlan, path: Path, estimates: &Estimates<'p>) -> Result<PhysicalPlan> {
    Ok(node(side, &Wanted { path: Some(path), ..Wanted::default() }, estimates)?.0)
}

/// Builds an index join that looks up the outer rows by `keys`.
pub(super) fn index_join(
    kind: JoinKind,
    outer: PhysicalPlan,
    inner: PhysicalPlan,
    keys: &[Expr],
    conditions: &[Expr],
) -> Result<PhysicalPlan> {
    let (mut on, mut rest) = (Vec::new(), Vec::new());
    for condition in conditions {
        match hash_key(condition, &outer.schema, &inner.schema) {
            Some((false, pair)) => on.push(pair),
            _ => rest.push(condition),
        }
    }
    let both = Schema::new(outer.schema.columns.iter().chain(&inner.schema.columns).cloned().collect());
    let filter = place_all(rest, &both)?;
    let keys = place_all(keys, &outer.schema)?;
    let schema = output_schema(kind, &outer.schema, &inner.schema);
    // A placeholder; `join_node` sets the real estimate.
    let rows = outer.rows;
    let (outer, inner) = (Box::new(outer), Box::new(inner));
    let node = PhysicalNode::IndexJoin(IndexJoin { kind, outer, inner, keys, on, filter });
    Ok(PhysicalPlan { node, schema, rows })
}

fn hash_or_loop<'p>(join: &'p Join, estimates: &Estimates<'p>) -> Result<PhysicalPlan> {
    let Join { kind, left, right, filter: conditions, straight, .. } = join;
    let mut kind = *kind;
    let mut logical: (&'p LogicalPlan, &'p LogicalPlan) = (left, right);
    let (mut left, mut right) = (whole(left, estimates)?, whole(right, estimates)?);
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
    let (mut on, mut null_on, mut rest) = (Vec::new(), Vec::new(), Vec::new());
    for condition in conditions {
        match hash_key(condition, &left.schema, &right.schema) {
            Some((false, pair)) => on.push((pair, condition)),
            Some((true, pair)) => null_on.push((pair, condition)),
            None => rest.push(condition),
        }
    }
    // A hash join uses either `=` or `<=>` for all keys; the other kind becomes a filter.
    let null_equal = on.is_empty() && !null_on.is_empty();
    let (pairs, others) = if null_equal { (null_on, on) } else { (on, null_on) };
    rest.extend(others.into_iter().map(|(_, condition)| condition));
    let both = Schema::new(left.schema.columns.iter().chain(&right.schema.columns).cloned().collect());
    let filter = place_all(rest, &both)?;
    let keys: Vec<(Expr, Expr)> = pairs.into_iter().map(|(pair, _)| pair).collect();
    let schema = output_schema(kind, &left.schema, &right.schema);
    // A placeholder; `join_node` sets the real estimate.
    let rows = left.rows.max(right.rows);
    // Semi and anti joins can build on either side.
    let build_right =
        matches!(kind, JoinKind::Semi | JoinKind::Anti | JoinKind::Mark) && right.rows < left.rows;
    let (left, right) = (Box::new(left), Box::new(right));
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
            key_sets: Vec::new(),
            merges: false,
        };
        let is_large = join.kept_and_read().0.rows > HASHED_ROWS_MAX;
        let hinted = index_join::hinted(logical.0).or(index_join::hinted(logical.1));
        if hinted.map_or(is_large, |method| method == JoinMethod::Merge) {
            key_order::merge(&mut join);
        }
        if join.reads_for_partners_only() && !null_equal && !join.merges {
            let (kept, read) = if build_right { (logical.1, logical.0) } else { logical };
            join.lookup = lookup(kept, read, &join.kept_and_read().0.schema, conditions, estimates)?;
        }
        PhysicalNode::HashJoin(join)
    };
    Ok(PhysicalPlan { node, schema, rows })
}

/// Plans the alternative of looking up the probe side by the build side's rows.
fn lookup<'p>(
    kept: &'p LogicalPlan,
    read: &'p LogicalPlan,
    kept_schema: &Schema,
    conditions: &[Expr],
    estimates: &Estimates<'p>,
) -> Result<Option<Lookup>> {
    let Some(way) = index_join::way(kept.schema(), read, conditions) else { return Ok(None) };
    let rows_max = way.rows_max.min(LOOKUP_ROWS_MAX) as usize;
    if rows_max == 0 {
        return Ok(None);
    }
    let (plan, keys) = (looked_up(read, way.path, estimates)?, place_all(&way.keys, kept_schema)?);
    Ok(Some(Lookup { plan: Box::new(plan), keys, rows_max }))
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
    let inside = |expr: &Expr, schema: &Schema| {
        let columns = expr.columns();
        !columns.is_empty() && columns.iter().all(|id| schema.contains(*id))
    };
    let (l, r) = match () {
        () if inside(a, left) && inside(b, right) => (a, b),
        () if inside(b, left) && inside(a, right) => (b, a),
        () => return None,
    };
    let (l, r) = crate::optimizer::join_key::alike(l.clone(), r.clone(), call.collation)?;
    Some((null_equal, (place(&l, left).ok()?, place(&r, right).ok()?)))
}
