//! Uses the key order of scans for stream aggregation and merge joins, which need no hash table.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_schema::model::{HandleKind, IndexInfo};
use rutile_types::field_type::Family;

use crate::plan::exprs::column_id;
use crate::plan::logical::{JoinKind, SortKey};
use crate::plan::physical::{
    HashJoin, IndexReader, PhysicalNode, PhysicalPlan, ScanFallback, TableAccess, TableReader,
};

/// Makes `input` keep its order if that makes the rows of each group adjacent. Returns whether it does.
pub fn try_stream_aggregate(input: &mut PhysicalPlan, keys: &[Expr]) -> bool {
    let order = output_order(input);
    let is_key = |position: &usize| keys.iter().any(|key| column_id(key) == Some(*position));
    let is_sorted = !keys.is_empty() && order.get(..keys.len()).is_some_and(|first| first.iter().all(is_key));
    if is_sorted {
        keep_order(input);
    }
    is_sorted
}

/// Converts a hash join to a merge join if both sides can be read in the order of all join keys, and their
/// types limit the size of their rows.
pub fn try_merge_join(join: &mut HashJoin) {
    let may_be_wide = [&join.left, &join.right].iter().any(|side| side.schema.declared_row_bytes().is_none());
    if may_be_wide || join.null_equal || matches!(join.kind, JoinKind::Mark | JoinKind::NullAwareAnti) {
        return;
    }
    let pair = |(left, right)| {
        join.on.iter().find(|(l, r)| column_id(l) == Some(left) && column_id(r) == Some(right))
    };
    let on: Vec<_> = output_order(&join.left)
        .into_iter()
        .zip(output_order(&join.right))
        .map_while(pair)
        .cloned()
        .collect();
    if on.len() == join.on.len() && on.iter().all(|(key, _)| !key.field_type().is_string()) {
        keep_order(&mut join.left);
        keep_order(&mut join.right);
        join.on = on;
        join.is_merge_join = true;
    }
}

/// Returns the positions of the columns by which a plan's rows ascend if it keeps its order.
fn output_order(plan: &PhysicalPlan) -> Vec<usize> {
    let through = |input: &PhysicalPlan, exprs: &[Expr]| {
        let position_of =
            |input_position| exprs.iter().position(|expr| column_id(expr) == Some(input_position));
        output_order(input).into_iter().map_while(position_of).collect()
    };
    match &plan.node {
        PhysicalNode::TableReader(reader) if !reader.desc => {
            let table = &reader.access.table;
            match (&table.handle, table.primary()) {
                (HandleKind::Int { offset }, _) => output_positions(&reader.access, [*offset].into_iter()),
                (HandleKind::Common, Some(primary)) => output_positions(&reader.access, ascending(primary)),
                _ => Vec::new(),
            }
        }
        PhysicalNode::IndexReader(reader) if !reader.desc => {
            output_positions(&reader.access, ascending(&reader.index))
        }
        PhysicalNode::Filter { input, .. } => output_order(input),
        PhysicalNode::Project { input, exprs } => through(input, exprs),
        PhysicalNode::Aggregate(node) if node.is_streaming => through(&node.input, &node.group),
        _ => Vec::new(),
    }
}

/// Returns the offsets of an index's leading columns that are ascending and not prefixes.
fn ascending(index: &IndexInfo) -> impl Iterator<Item = usize> {
    let leading = index.ordered_parts().iter().take_while(|part| part.prefix.is_none() && !part.desc);
    leading.map(|part| part.offset)
}

/// Returns the output positions of a key's leading columns, as far as they are read and in order.
fn output_positions(access: &TableAccess, offsets: impl Iterator<Item = usize>) -> Vec<usize> {
    let position_of = |offset: usize| {
        let ty = &access.table.columns[offset].ty;
        // Floating-point zeros are signed.
        let is_in_order = ty.family() != Family::Double;
        access.offsets.iter().position(|read| *read == offset).filter(|_| is_in_order)
    };
    // A partitioned table has no global order without merging its partitions.
    if access.table.partitioning.is_some() { Vec::new() } else { offsets.map_while(position_of).collect() }
}

fn keep_order(plan: &mut PhysicalPlan) {
    let order = output_order(plan);
    match &mut plan.node {
        PhysicalNode::TableReader(TableReader { keep_order, conditions, .. })
        | PhysicalNode::IndexReader(IndexReader { keep_order, conditions, .. }) => {
            *keep_order = true;
            // The rows of another key must be sorted, which a locking read does not do.
            let fallback = conditions.fallback.take().filter(|fallback| fallback.access.lock.is_none());
            let key = |position: usize| {
                let column = &plan.schema.columns[position];
                SortKey { expr: Expr::column(position, &column.name, column.ty.clone()), desc: false }
            };
            conditions.fallback = fallback.map(|fallback| {
                let order = order.into_iter().map(key).collect();
                Arc::new(ScanFallback { order, ..Arc::unwrap_or_clone(fallback) })
            });
        }
        PhysicalNode::Filter { input, .. } | PhysicalNode::Project { input, .. } => keep_order(input),
        _ => {}
    }
}
