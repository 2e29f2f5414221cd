//! Construction of joins from their bound sides and conditions.

use rutile_error::Result;
use rutile_expr::Expr;
use rutile_expr::expr::resumable::is_conditional;

use super::from::BoundFrom;
use super::subquery::PendingApply;
use crate::binder::ids::IdAllocator;
use crate::plan::ApplyKind;
use crate::plan::exprs::{append_columns, column_expr, free_columns, varies, with_filter};
use crate::plan::logical::{JoinKind, LogicalApply, LogicalJoin, LogicalPlan};
use crate::plan::schema::Schema;

/// Joins two bound sides; the columns of an outer join's inner side become nullable. A right join becomes a
/// left join with its sides swapped.
pub(in crate::binder) fn join(
    left: BoundFrom,
    right: BoundFrom,
    kind: JoinKind,
    filter: Vec<Expr>,
    straight: bool,
) -> Result<BoundFrom> {
    let mut columns = left.plan.schema().columns.clone();
    let split = columns.len();
    columns.extend(right.plan.schema().columns.iter().cloned());
    let mut scope = left.scope;
    let scope_split = scope.columns.len();
    scope = scope.concat(right.scope)?;
    let (schema_part, scope_part) = match kind {
        JoinKind::Left => (split..columns.len(), scope_split..scope.columns.len()),
        JoinKind::Right => (0..split, 0..scope_split),
        _ => (0..0, 0..0),
    };
    columns[schema_part].iter_mut().for_each(|column| column.ty.not_null = false);
    scope.columns[scope_part].iter_mut().for_each(|column| column.column.ty.not_null = false);
    let schema = Schema::new(columns);
    let (kind, left, right) = match kind {
        JoinKind::Right => (JoinKind::Left, Box::new(right.plan), Box::new(left.plan)),
        _ => (kind, Box::new(left.plan), Box::new(right.plan)),
    };
    let is_lateral = free_columns(&right).iter().flat_map(Expr::columns).any(|id| left.schema().contains(id));
    let plan = if is_lateral {
        LogicalPlan::Apply(LogicalApply {
            outer: left,
            inner: Box::new(with_filter(*right, filter)),
            kind: ApplyKind::Rows { optional: kind != JoinKind::Inner },
            bindings: Vec::new(),
            schema,
            fallback: None,
        })
    } else {
        LogicalPlan::Join(LogicalJoin { kind, left, right, filter, schema, straight, looks_up: false })
    };
    Ok(BoundFrom { plan, scope })
}

/// Binds a join whose condition has correlated subqueries. Each is evaluated on the side that provides
/// all of its columns, if there is one.
pub(super) fn join_with_subqueries(
    ids: &mut IdAllocator,
    mut left: BoundFrom,
    mut right: BoundFrom,
    kind: JoinKind,
    filter: Vec<Expr>,
    straight: bool,
    applies: Vec<PendingApply>,
) -> Result<BoundFrom> {
    let mut above = Vec::new();
    for apply in applies {
        let needed: Vec<usize> =
            crate::plan::exprs::free_columns(&apply.plan).iter().flat_map(Expr::columns).collect();
        let count_in =
            |from: &BoundFrom| needed.iter().filter(|id| from.plan.schema().contains(**id)).count();
        match (count_in(&left), count_in(&right)) {
            (_, 0) => left.plan = apply.attach_to(left.plan),
            (0, _) => right.plan = apply.attach_to(right.plan),
            _ if kind == JoinKind::Inner => above.push(apply),
            // The nullable side then depends on the preserved side, like a LATERAL table.
            _ if kind == JoinKind::Right => left.plan = apply.attach_to(left.plan),
            _ => right.plan = apply.attach_to(right.plan),
        }
    }
    let computed: Vec<usize> = above.iter().map(|apply| apply.output.id).collect();
    let (conditions, mut after): (Vec<_>, Vec<_>) =
        filter.into_iter().partition(|part| part.columns().iter().all(|id| !computed.contains(id)));
    let mut on: Vec<Expr> = Vec::with_capacity(conditions.len());
    for mut condition in conditions {
        if hoist_subquery_calls(ids, &mut condition, [&mut left.plan, &mut right.plan], &on) {
            on.push(condition);
            continue;
        }
        let nullable_side = match kind {
            JoinKind::Left => &mut right.plan,
            JoinKind::Right => &mut left.plan,
            _ => {
                after.push(condition);
                continue;
            }
        };
        let input = std::mem::replace(nullable_side, LogicalPlan::dual());
        *nullable_side = with_filter(input, vec![condition]);
    }
    let mut joined = join(left, right, kind, on, straight)?;
    for apply in above {
        joined.plan = apply.attach_to(joined.plan);
    }
    joined.plan = with_filter(joined.plan, after);
    Ok(joined)
}

/// Moves the parts of a join condition that call subqueries to the sides of the join, because joins cannot
/// call them. A part is computed only for rows that satisfy the `preceding` conditions on its side.
/// Returns false if a call or its guard needs both sides.
fn hoist_subquery_calls(
    ids: &mut IdAllocator,
    expr: &mut Expr,
    [left, right]: [&mut LogicalPlan; 2],
    preceding: &[Expr],
) -> bool {
    if !expr.runs_subquery() {
        return true;
    }
    let columns = expr.columns();
    let reads = |side: &LogicalPlan| columns.iter().any(|id| side.schema().contains(*id));
    let side = match (reads(left), reads(right), &mut *expr) {
        (true, true, Expr::Call(call)) => {
            return call.subquery_slot().is_none()
                && !is_conditional(call.func.name)
                && call
                    .args
                    .iter_mut()
                    .all(|arg| hoist_subquery_calls(ids, arg, [&mut *left, &mut *right], preceding));
        }
        (_, true, _) => right,
        (_, false, _) => left,
    };
    let column = ids.output("", expr.field_type().clone().with_not_null(false));
    let mut value = std::mem::replace(expr, column_expr(&column));
    let is_guard = |condition: &&Expr| {
        !varies(condition) && condition.columns().iter().all(|id| side.schema().contains(*id))
    };
    for guard in preceding.iter().filter(is_guard).rev() {
        value = rutile_expr::func::control::guarded(guard.clone(), value);
    }
    *side = append_columns(std::mem::replace(side, LogicalPlan::dual()), vec![(value, column)]);
    true
}
