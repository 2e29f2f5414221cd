//! Constant tables: a table of which a unique key selects one row is read first, and its columns become
//! parameters of the rest of the join. See "const" in "EXPLAIN Join Types" of the MySQL manual.
//!
//! `… tenant t JOIN post p ON p.tenant = t.id WHERE t.slug = 'a' ORDER BY p.at LIMIT 3` is then planned like
//! `WHERE p.tenant = ? ORDER BY p.at LIMIT 3`, for which an index on `(tenant, at)` provides the order. A
//! condition such as `p.at > t.since` likewise becomes a range. Other joins gain nothing over an index join.

use rutile_expr::Expr;

use super::access_path;
use super::join_graph::is_reorderable;
use super::nested_loop::{NestedLoops, project};
use super::rules::propagate::propagate;
use super::rules::push_down::{apply_schema, join_schema, push_down};
use crate::plan::ApplyKind;
use crate::plan::exprs::{bind_columns, column_id, with_filter};
use crate::plan::logical::{JoinKind, LogicalApply, LogicalJoin, LogicalPlan, SortKey};
use crate::plan::schema::{ColumnId, Schema};

/// A constant table that has been taken out of a join.
pub struct ConstantRow {
    table: LogicalPlan,
    /// The table's columns that the join conditions read, each with the parameter slot that replaces it.
    bindings: Vec<(ColumnId, usize)>,
}

impl ConstantRow {
    /// Returns the keys of `order` by which the rest of the join must be sorted.
    pub fn remaining_order(&self, order: &[SortKey]) -> Vec<SortKey> {
        order_without(order, &self.table)
    }

    /// Returns the join of the row with `rest`, the plan from which it was extracted. That plan had `schema`.
    pub fn apply(self, rest: LogicalPlan, schema: &Schema) -> LogicalPlan {
        let mut apply = LogicalApply {
            outer: Box::new(self.table),
            inner: Box::new(rest),
            kind: ApplyKind::Rows { optional: false },
            bindings: self.bindings,
            schema: Schema::empty(),
            fallback: None,
        };
        apply.schema = apply_schema(&apply, None);
        // A semi join does not return the columns of its table.
        if apply.schema.len() == schema.len() {
            LogicalPlan::Apply(apply)
        } else {
            project(LogicalPlan::Apply(apply), schema.columns.clone())
        }
    }
}

/// Returns whether a plan is a snapshot read of one row by a unique key.
pub fn is_constant(plan: &LogicalPlan) -> bool {
    match plan {
        LogicalPlan::Project { input, exprs, .. } => {
            exprs.iter().all(|expr| column_id(expr).is_some()) && is_constant(input)
        }
        LogicalPlan::Scan(scan) => {
            scan.lock.is_none()
                && scan.join_method.is_none()
                && access_path::point_keys(scan).is_some_and(|(keys, _)| keys.len() == 1)
        }
        _ => false,
    }
}

/// Returns the keys of `order` that are not columns of a constant `table`.
pub fn order_without(order: &[SortKey], table: &LogicalPlan) -> Vec<SortKey> {
    let varies = |key: &&SortKey| column_id(&key.expr).is_none_or(|id| !table.schema().contains(id));
    order.iter().filter(varies).cloned().collect()
}

/// Returns whether a condition of `join` bounds a column of another table by a value of `table`.
fn bounds_range(join: &LogicalJoin, table: &LogicalPlan) -> bool {
    let is_bound = |bound: &Expr| bound.columns().iter().all(|id| table.schema().contains(*id));
    let is_range =
        |column: &Expr, bound: &Expr| column_id(column).is_some() && !is_bound(column) && is_bound(bound);
    join.filter.iter().any(|condition| match (condition.function_name(), condition.args()) {
        (Some("<" | "<=" | ">" | ">="), [a, b]) => is_range(a, b) || is_range(b, a),
        _ => false,
    })
}

/// Removes a constant table from a tree of joins, if its values may let a key provide `order` or a range.
pub fn extract(
    plan: &mut LogicalPlan,
    order: &[SortKey],
    loops: &mut NestedLoops<'_>,
) -> Option<ConstantRow> {
    let row = remove(plan, order, loops)?;
    *plan = push_down(propagate(std::mem::replace(plan, LogicalPlan::dual()), loops.eval()), loops.eval());
    Some(row)
}

fn remove(plan: &mut LogicalPlan, order: &[SortKey], loops: &mut NestedLoops<'_>) -> Option<ConstantRow> {
    let LogicalPlan::Join(join) = plan else { return None };
    if !is_reorderable(join) {
        return None;
    }
    let is_inner = join.kind == JoinKind::Inner;
    let is_candidate = |join: &LogicalJoin, side: &LogicalPlan| {
        let order = order_without(order, side);
        (!order.is_empty() || bounds_range(join, side))
            && !order.iter().flat_map(|key| key.expr.columns()).any(|id| side.schema().contains(id))
            && is_constant(side)
    };
    // A semi join with at most one row is an inner join.
    let is_on_right = (is_inner || join.kind == JoinKind::Semi) && is_candidate(join, &join.right);
    if is_on_right {
        join.kind = JoinKind::Inner;
        std::mem::swap(&mut join.left, &mut join.right);
    }
    let is_found = is_on_right || (is_inner && is_candidate(join, &join.left));
    let mut row = if is_found {
        ConstantRow { table: std::mem::replace(&mut *join.left, LogicalPlan::dual()), bindings: Vec::new() }
    } else {
        let on_left = remove(&mut join.left, order, loops);
        on_left.or_else(|| is_inner.then(|| remove(&mut join.right, order, loops))?)?
    };
    for condition in &mut join.filter {
        for id in condition.columns() {
            if row.table.schema().contains(id) && !row.bindings.iter().any(|(bound, _)| *bound == id) {
                row.bindings.push((id, loops.new_slot()));
            }
        }
        bind_columns(condition, &row.bindings);
    }
    join.schema = join_schema(join);
    if is_found {
        let rest = std::mem::replace(&mut *join.right, LogicalPlan::dual());
        *plan = with_filter(rest, std::mem::take(&mut join.filter));
    }
    Some(row)
}
