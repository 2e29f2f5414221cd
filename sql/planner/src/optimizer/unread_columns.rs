//! Finds the string columns that an UPDATE or DELETE need not decode.

use rutile_expr::Expr;
use rutile_types::field_type::Family;

use crate::plan::{DeletePlan, DmlTarget, InsertValue, PhysicalNode, PhysicalPlan, UpdatePlan};

/// Returns the [unread columns](UpdatePlan::unread_columns) of an UPDATE. There are none unless the rows stay
/// under their keys.
pub(super) fn of_update(plan: &UpdatePlan) -> Vec<usize> {
    let [target] = &plan.targets[..] else { return Vec::new() };
    let table = &target.table;
    let is_assigned = |offset: usize| plan.assignments.iter().any(|assignment| assignment.column == offset);
    let may_move = table.primary().is_some_and(|key| {
        key.columns.iter().any(|part| is_assigned(part.offset) || table.columns[part.offset].on_update_now)
    });
    if may_move || !plan.checks.is_empty() || !table.checks.is_empty() {
        return Vec::new();
    }
    let values = plan.assignments.iter().filter_map(|assignment| match &assignment.value {
        InsertValue::Expr(expr) => Some(expr),
        InsertValue::Default => None,
    });
    let mut columns = find(&plan.reader, target, values.collect());
    columns.retain(|offset| !is_assigned(*offset));
    columns
}

/// Returns the [unread columns](DeletePlan::unread_columns) of a DELETE.
pub(super) fn of_delete(plan: &DeletePlan) -> Vec<usize> {
    let [target] = &plan.targets[..] else { return Vec::new() };
    find(&plan.reader, target, Vec::new())
}

/// Returns the string columns that neither `exprs`, an index nor a foreign key of the target reads. There are
/// none if anything else can depend on the row's values.
fn find<'p>(reader: &'p PhysicalPlan, target: &DmlTarget, mut exprs: Vec<&'p Expr>) -> Vec<usize> {
    let scan = scan_below(reader);
    let Some(access) = scan.access() else { return Vec::new() };
    // The other scans evaluate their filters on a copy of the rows.
    if let PhysicalNode::PointGet(get) = &scan.node {
        if get.project.is_some() {
            return Vec::new();
        }
        exprs.extend(&get.filter);
    }
    let table = &target.table;
    let column_count = table.columns.len();
    let reads_row_in_order =
        target.first_column == 0 && access.offsets.iter().copied().take(column_count).eq(0..column_count);
    let has_other_readers = !table.triggers.is_empty()
        || table.partitioning.is_some()
        || table.change.is_some()
        || table.columns.iter().any(|column| column.generated.is_some() || !column.state.is_public());
    if !reads_row_in_order || has_other_readers || exprs.iter().any(|expr| expr.runs_subquery()) {
        return Vec::new();
    }
    let read: Vec<usize> = exprs.iter().flat_map(|expr| expr.columns()).collect();
    let is_unread = |offset: &usize| {
        let column = &table.columns[*offset];
        column.ty.family() == Family::String
            && column.srid.is_none()
            && !read.contains(offset)
            && !table.indexes.iter().flat_map(|index| &index.columns).any(|part| part.offset == *offset)
            && !table.foreign_keys.iter().any(|key| key.columns.contains(&column.id))
    };
    (0..column_count).filter(is_unread).collect()
}

/// Returns the first node of a plan that does more than pass rows on.
fn scan_below(plan: &PhysicalPlan) -> &PhysicalPlan {
    match &plan.node {
        PhysicalNode::Gather(gather) => scan_below(&gather.input),
        PhysicalNode::Limit { input, .. } => scan_below(input),
        _ => plan,
    }
}
