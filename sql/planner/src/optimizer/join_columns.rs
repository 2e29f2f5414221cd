//! Removes the columns that a large hash join neither reads nor has to output from its inputs.
//!
//! After column pruning, a reader still outputs the columns of its filter, and a join still outputs the
//! columns of its conditions. The stores would send these columns, and every join above would copy them.

use rutile_expr::Expr;

use crate::plan::exprs::column_expr;
use crate::plan::logical::JoinKind;
use crate::plan::physical::{HashJoin, PhysicalNode, PhysicalPlan};
use crate::plan::schema::{Schema, SchemaRef};

/// Estimated number of rows in an input of a join above which further operators pay off.
const INPUT_ROWS_MIN: f64 = 20_000.0;

/// Adds projections below the hash joins whose parent is a projection or an aggregate. Such a projection is
/// in turn the parent of the next join. Must run before coprocessor pushdown.
pub fn prune(plan: &mut PhysicalPlan) {
    match &mut plan.node {
        PhysicalNode::Project { input, exprs } => narrow_join(input, exprs.iter_mut()),
        PhysicalNode::Aggregate(node) => {
            let args = node.calls.iter_mut().flat_map(|call| {
                call.args.iter_mut().chain(call.order_by.iter_mut().map(|key| &mut key.expr))
            });
            narrow_join(&mut node.input, node.group.iter_mut().chain(args));
        }
        _ => {}
    }
    plan.inputs_mut().into_iter().for_each(prune);
}

/// Narrows the inputs of `plan` if it is a large hash join. `readers` are all expressions over its output,
/// and are adapted to the new positions.
fn narrow_join<'e>(plan: &mut PhysicalPlan, readers: impl Iterator<Item = &'e mut Expr>) {
    let PhysicalNode::HashJoin(join) = &mut plan.node else { return };
    if join.left.rows.max(join.right.rows) <= INPUT_ROWS_MIN
        || join.left.locks_rows()
        || join.right.locks_rows()
    {
        return;
    }
    let readers: Vec<&mut Expr> = readers.collect();
    let split = join.left.schema.len();
    let outputs_right = matches!(join.kind, JoinKind::Inner | JoinKind::Left | JoinKind::Right);
    let mut needed: Vec<usize> = readers.iter().flat_map(|expr| expr.columns()).collect();
    // This leaves out the mark of a mark join.
    needed.retain(|position| outputs_right || *position < split);
    let mut kept = narrow_inputs(join, needed);
    if !outputs_right {
        kept.retain(|position| *position < split);
        kept.extend(split..plan.schema.len());
    }
    plan.schema = select(&plan.schema, &kept);
    readers.into_iter().for_each(|expr| move_columns(expr, &kept));
}

/// Narrows the inputs of a join to the `needed` columns and the columns that the join itself reads. Positions
/// refer to the left columns followed by the right columns. Returns the positions that remain, in ascending
/// order.
fn narrow_inputs(join: &mut HashJoin, mut needed: Vec<usize>) -> Vec<usize> {
    let split = join.left.schema.len();
    needed.extend(join.filter.iter().flat_map(Expr::columns));
    for (left, right) in &join.on {
        needed.extend(left.columns());
        needed.extend(right.columns().into_iter().map(|position| split + position));
    }
    if let Some(lookup) = &join.lookup {
        let build_start = if join.build_right { split } else { 0 };
        needed.extend(lookup.keys.iter().flat_map(Expr::columns).map(|position| build_start + position));
    }
    needed.sort_unstable();
    needed.dedup();
    let (left, right) = needed.split_at(needed.partition_point(|position| *position < split));
    let right: Vec<usize> = right.iter().map(|position| position - split).collect();
    project(&mut join.left, left);
    project(&mut join.right, &right);
    join.filter.iter_mut().for_each(|expr| move_columns(expr, &needed));
    for (left_key, right_key) in &mut join.on {
        move_columns(left_key, left);
        move_columns(right_key, &right);
    }
    if let Some(lookup) = &mut join.lookup {
        let (build, probe) = if join.build_right { (&right[..], left) } else { (left, &right[..]) };
        lookup.keys.iter_mut().for_each(|key| move_columns(key, build));
        project(&mut lookup.plan, probe);
    }
    needed
}

/// Makes `plan` output only the columns at the `kept` positions.
fn project(plan: &mut PhysicalPlan, kept: &[usize]) {
    if kept.len() == plan.schema.len() {
        return;
    }
    let column = |position: &usize| column_expr(&plan.schema.columns[*position]).map_columns(&|_| *position);
    let exprs: Vec<Expr> = kept.iter().map(column).collect();
    let node = PhysicalNode::Values { rows: Vec::new() };
    let narrow = PhysicalPlan::new(node, select(&plan.schema, kept), plan.rows);
    let input = Box::new(std::mem::replace(plan, narrow));
    plan.node = PhysicalNode::Project { input, exprs };
}

fn select(schema: &Schema, kept: &[usize]) -> SchemaRef {
    Schema::new(kept.iter().map(|position| schema.columns[*position].clone()).collect())
}

/// Adapts `expr` to an input of which only the columns at the `kept` positions remain.
fn move_columns(expr: &mut Expr, kept: &[usize]) {
    let new_position = |old: usize| kept.partition_point(|position| *position < old);
    *expr = std::mem::replace(expr, Expr::null()).map_columns(&new_position);
}
