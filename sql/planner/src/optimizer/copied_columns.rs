//! Finds the columns that an UPDATE by key can copy without decoding them.

use rutile_types::field_type::Family;

use crate::plan::{InsertValue, PhysicalNode, UpdatePlan};

/// Returns the [copied columns](UpdatePlan::copied_columns) of a plan. There are none unless the row stays
/// under its key, and only indexes, foreign keys and the statement's own expressions can depend on its values.
pub(super) fn find(plan: &UpdatePlan) -> Vec<usize> {
    let (PhysicalNode::PointGet(get), [target]) = (&plan.reader.node, &plan.targets[..]) else {
        return Vec::new();
    };
    let table = &target.table;
    let column_count = table.columns.len();
    let reads_row_in_order = get.project.is_none()
        && target.first_column == 0
        && get.access.offsets.iter().copied().take(column_count).eq(0..column_count);
    let has_other_readers = !plan.checks.is_empty()
        || !table.checks.is_empty()
        || !table.triggers.is_empty()
        || table.partitioning.is_some()
        || table.change.is_some()
        || table.columns.iter().any(|column| column.generated.is_some() || !column.state.is_public());
    let is_assigned = |offset: usize| plan.assignments.iter().any(|assignment| assignment.column == offset);
    let may_move = table.primary().is_some_and(|key| {
        key.columns.iter().any(|part| is_assigned(part.offset) || table.columns[part.offset].on_update_now)
    });
    let assigned_values = plan.assignments.iter().filter_map(|assignment| match &assignment.value {
        InsertValue::Expr(expr) => Some(expr),
        InsertValue::Default => None,
    });
    let exprs: Vec<_> = assigned_values.chain(&get.filter).collect();
    if !reads_row_in_order || has_other_readers || may_move || exprs.iter().any(|expr| expr.runs_subquery()) {
        return Vec::new();
    }
    let read: Vec<usize> = exprs.iter().flat_map(|expr| expr.columns()).collect();
    let is_copied = |offset: &usize| {
        let column = &table.columns[*offset];
        column.ty.family() == Family::String
            && column.srid.is_none()
            && !is_assigned(*offset)
            && !read.contains(offset)
            && !table.indexes.iter().flat_map(|index| &index.columns).any(|part| part.offset == *offset)
            && !table.foreign_keys.iter().any(|key| key.columns.contains(&column.id))
    };
    (0..column_count).filter(is_copied).collect()
}
