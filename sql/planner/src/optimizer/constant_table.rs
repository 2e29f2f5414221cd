//! Constant tables: a table of which a unique key selects one row is read first, and its columns become
//! parameters of the rest of the join. See "const" in "EXPLAIN Join Types" of the MySQL manual.
//!
//! `… tenant t JOIN post p ON p.tenant = t.id WHERE t.slug = 'a' ORDER BY p.at LIMIT 3` is then planned like
//! `WHERE p.tenant = ? ORDER BY p.at LIMIT 3`, for which an index on `(tenant, at)` provides the order.

use super::access_path;
use super::join_graph::is_reorderable;
use super::nested_loop::NestedLoops;
use super::rules::propagate::propagate;
use super::rules::push_down::{apply_schema, join_schema, push_down};
use crate::plan::ApplyKind;
use crate::plan::exprs::{bind_columns, with_filter};
use crate::plan::logical::{JoinKind, LogicalApply, LogicalPlan, SortKey};
use crate::plan::schema::{ColumnId, Schema};

/// A constant table that has been taken out of a join.
pub struct ConstantRow {
    table: LogicalPlan,
    /// The table's columns that the join conditions read, each with the parameter slot that replaces it.
    bindings: Vec<(ColumnId, usize)>,
}

impl ConstantRow {
    /// Returns the join of the row with `rest`, the plan from which it was extracted.
    pub fn apply(self, rest: LogicalPlan) -> LogicalPlan {
        let mut apply = LogicalApply {
            outer: Box::new(self.table),
            inner: Box::new(rest),
            kind: ApplyKind::Rows { optional: false },
            bindings: self.bindings,
            schema: Schema::empty(),
            fallback: None,
        };
        apply.schema = apply_schema(&apply, None);
        LogicalPlan::Apply(apply)
    }
}

/// Returns whether a plan is a snapshot read of one row by a unique key.
pub fn is_constant(plan: &LogicalPlan) -> bool {
    let LogicalPlan::Scan(scan) = plan else { return false };
    scan.lock.is_none()
        && scan.join_method.is_none()
        && access_path::point_keys(scan).is_some_and(|(keys, _)| keys.len() == 1)
}

/// Removes a constant table that has no key of `order` from a tree of joins, if there is one.
pub fn extract(
    plan: &mut LogicalPlan,
    order: &[SortKey],
    loops: &mut NestedLoops<'_>,
) -> Option<ConstantRow> {
    let row = remove(plan, order, loops)?;
    *plan = push_down(propagate(std::mem::replace(plan, LogicalPlan::dual())), loops.eval());
    Some(row)
}

fn remove(plan: &mut LogicalPlan, order: &[SortKey], loops: &mut NestedLoops<'_>) -> Option<ConstantRow> {
    let LogicalPlan::Join(join) = plan else { return None };
    if !is_reorderable(join) {
        return None;
    }
    let is_inner = join.kind == JoinKind::Inner;
    let is_candidate = |side: &LogicalPlan| {
        is_inner
            && !order.iter().flat_map(|key| key.expr.columns()).any(|id| side.schema().contains(id))
            && is_constant(side)
    };
    if is_candidate(&join.right) {
        std::mem::swap(&mut join.left, &mut join.right);
    }
    let is_found = is_candidate(&join.left);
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
