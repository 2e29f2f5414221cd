//! Pulls correlated predicates out of a subquery, so that they can become join conditions.
//!
//! Predicates move up through filters, projections (which then also output the columns they need), sorts,
//! inner joins and the preserved sides of other joins. Equalities also move through aggregates: their inner
//! columns are added to the grouping keys, which keeps the groups of different outer rows apart.

use std::collections::HashSet;

use rutile_expr::Expr;

use super::push_down::join_schema;
use crate::optimizer::join_key;
use crate::plan::logical::{JoinKind, LogicalAggregate, LogicalPlan};
use crate::plan::schema::{ColumnId, OutputColumn, Schema};

/// Returns the subquery without its correlated predicates, and those predicates. Predicates that cannot be
/// moved stay in place. If `preserve_distinct` is true, DISTINCT is not removed.
pub fn pull_up(plan: LogicalPlan, preserve_distinct: bool) -> (LogicalPlan, Vec<Expr>) {
    match plan {
        LogicalPlan::Project { input, exprs, schema } => {
            let (input, pulled) = pull_up(*input, preserve_distinct);
            let (exprs, schema) = extend_projection(&input, exprs, schema.columns.clone(), &pulled);
            (LogicalPlan::Project { input: Box::new(input), exprs, schema: Schema::new(schema) }, pulled)
        }
        LogicalPlan::Filter { input, predicates } => {
            let (input, mut pulled) = pull_up(*input, preserve_distinct);
            let produced: HashSet<ColumnId> = input.schema().ids().collect();
            let (local, outer): (Vec<_>, Vec<_>) = predicates.into_iter().partition(|predicate| {
                predicate.runs_subquery() || predicate.columns().iter().all(|id| produced.contains(id))
            });
            pulled.extend(outer);
            if local.is_empty() {
                return (input, pulled);
            }
            (LogicalPlan::Filter { input: Box::new(input), predicates: local }, pulled)
        }
        LogicalPlan::Sort { input, .. } => pull_up(*input, preserve_distinct),
        LogicalPlan::Distinct { input } if !preserve_distinct => pull_up(*input, preserve_distinct),
        LogicalPlan::Join(mut join) => {
            let (left, mut pulled) = pull_up(*join.left, preserve_distinct);
            join.left = Box::new(left);
            if join.kind == JoinKind::Inner {
                let (right, right_pulled) = pull_up(*join.right, preserve_distinct);
                pulled.extend(right_pulled);
                join.right = Box::new(right);
                let produced: HashSet<ColumnId> =
                    join.left.schema().ids().chain(join.right.schema().ids()).collect();
                let (local, outer): (Vec<_>, Vec<_>) = std::mem::take(&mut join.filter)
                    .into_iter()
                    .partition(|condition| condition.columns().iter().all(|id| produced.contains(id)));
                join.filter = local;
                pulled.extend(outer);
            }
            join.schema = join_schema(&join);
            (LogicalPlan::Join(join), pulled)
        }
        LogicalPlan::Aggregate(aggregate) if !aggregate.group.is_empty() => {
            pull_up_through_aggregate(aggregate)
        }
        other => (other, Vec::new()),
    }
}

/// Extends a projection with the input columns that `conditions` need.
fn extend_projection(
    input: &LogicalPlan,
    mut exprs: Vec<Expr>,
    mut columns: Vec<OutputColumn>,
    conditions: &[Expr],
) -> (Vec<Expr>, Vec<OutputColumn>) {
    for id in conditions.iter().flat_map(Expr::columns) {
        let Some(position) = input.schema().position(id) else { continue };
        if !columns.iter().any(|column| column.id == id) {
            let column = input.schema().columns[position].clone();
            exprs.push(Expr::column(column.id, &column.name, column.ty.clone()));
            columns.push(column);
        }
    }
    (exprs, columns)
}

fn pull_up_through_aggregate(aggregate: LogicalAggregate) -> (LogicalPlan, Vec<Expr>) {
    let original = LogicalPlan::Aggregate(aggregate.clone());
    let LogicalAggregate { input, mut group, calls, schema } = aggregate;
    let width = group.len();
    let (input, pulled) = pull_up(*input, true);
    if pulled.is_empty() {
        return (original, pulled);
    }
    let Some(keys) =
        pulled.iter().map(|condition| groupable_key(condition, &input)).collect::<Option<Vec<_>>>()
    else {
        return (original, Vec::new());
    };
    let mut columns: Vec<OutputColumn> = schema.columns[..width].to_vec();
    for key in keys {
        // Only bare columns qualify, as they keep the ids that the conditions refer to.
        let Expr::Column { index, name, field_type, .. } = &key else { return (original, Vec::new()) };
        if !columns.iter().any(|column| column.id == *index) {
            columns.push(OutputColumn::computed(*index, &**name, field_type.clone()));
            group.push(key);
        }
    }
    columns.extend(schema.columns[width..].iter().cloned());
    let aggregate = LogicalAggregate { input: Box::new(input), group, calls, schema: Schema::new(columns) };
    (LogicalPlan::Aggregate(aggregate), pulled)
}

/// Returns the inner side of a correlated equality, if at most one distinct inner value can equal an outer
/// value.
pub fn groupable_key(condition: &Expr, inner: &LogicalPlan) -> Option<Expr> {
    let inner_key = hashable_key(condition, inner)?;
    let Expr::Call(call) = condition else { return None };
    let ty = inner_key.field_type();
    (!ty.is_string() || ty.collation == call.collation).then(|| inner_key.clone())
}

/// Returns the inner side of a correlated equality, if a hash join can use it as a key.
pub fn hashable_key<'e>(condition: &'e Expr, inner: &LogicalPlan) -> Option<&'e Expr> {
    let Expr::Call(call) = condition else { return None };
    let [a, b] = call.args.as_slice() else { return None };
    if call.func.name != "=" {
        return None;
    }
    let side = |expr: &Expr| {
        let columns = expr.columns();
        let inner_count = columns.iter().filter(|id| inner.schema().contains(**id)).count();
        (inner_count == columns.len() && inner_count > 0, inner_count == 0)
    };
    let (inner_key, outer_key) = match (side(a), side(b)) {
        ((true, _), (_, true)) => (a, b),
        ((_, true), (true, _)) => (b, a),
        _ => return None,
    };
    join_key::hash_keys(inner_key.clone(), outer_key.clone(), call.collation)?;
    Some(inner_key)
}
