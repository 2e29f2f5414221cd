//! MIN/MAX elimination: answers `MIN(c)` or `MAX(c)` by reading the first or last key, if an index or the
//! handle starts with `c`, or continues with it after columns that the filters fix.
//!
//! The aggregate remains, over the rows at those ends. They all pass the filters, so a row that is read for
//! one call cannot change the result of another.

use rutile_expr::{EvalContext, Expr, registry};
use rutile_schema::model::HandleKind;
use rutile_types::field_type::Family;

use crate::optimizer::access_path;
use crate::optimizer::nested_loop::project;
use crate::plan::exprs::{children_mut, column_id, locks_rows};
use crate::plan::logical::{
    BoundAggregateCall, LimitClause, LogicalAggregate, LogicalPlan, LogicalScan, SortKey,
};
use crate::plan::schema::{ColumnId, Schema};

/// Maximum number of calls that each read the table once.
const CALLS_MAX: usize = 8;

/// Applies the rule to a whole tree.
pub fn eliminate_min_max(mut plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = eliminate_min_max(input, eval);
    }
    if let LogicalPlan::Aggregate(aggregate) = &mut plan
        && aggregate.group.is_empty()
        && let Some(input) = rows_at_ends(aggregate, eval)
    {
        *aggregate.input = input;
    }
    plan
}

/// Returns the plan for the rows that decide all calls of an aggregate.
fn rows_at_ends(aggregate: &LogicalAggregate, eval: &EvalContext) -> Option<LogicalPlan> {
    let LogicalAggregate { input, calls, .. } = aggregate;
    if let [call] = calls.as_slice() {
        return row_at_end(input, call, true, eval);
    }
    if calls.is_empty() || calls.len() > CALLS_MAX || locks_rows(input) {
        return None;
    }
    let is_argument = |id| calls.iter().flat_map(|call| &call.args).any(|arg| column_id(arg) == Some(id));
    let columns: Vec<_> =
        input.schema().columns.iter().filter(|column| is_argument(column.id)).cloned().collect();
    let rows = calls.iter().map(|call| Some(project(row_at_end(input, call, false, eval)?, columns.clone())));
    let inputs = rows.collect::<Option<_>>()?;
    Some(LogicalPlan::Union { inputs, schema: Schema::new(columns) })
}

/// Returns the plan for the row of `input` that decides a call of MIN or MAX. If `may_sort` is set, the plan
/// is returned even if it may have to sort instead of reading a key in order.
fn row_at_end(
    input: &LogicalPlan,
    call: &BoundAggregateCall,
    may_sort: bool,
    eval: &EvalContext,
) -> Option<LogicalPlan> {
    let ("min" | "max", [column @ Expr::Column { index, field_type, .. }]) =
        (call.name.as_str(), call.args.as_slice())
    else {
        return None;
    };
    // An ENUM is indexed by its number, but MIN and MAX compare its text.
    if field_type.family() == Family::Enum {
        return None;
    }
    let keys = vec![SortKey { expr: column.clone(), desc: call.name == "max" }];
    let is_leading = may_sort && is_leading_key_column(input, *index);
    let input = match input {
        LogicalPlan::Scan(scan) if !scan.is_virtual && (is_leading || is_read_in_order(scan, &keys)) => {
            let mut scan = scan.clone();
            if !field_type.not_null {
                let is_null = registry::resolve(eval, "is_null", vec![column.clone()]).ok()?;
                scan.filters.push(registry::resolve(eval, "not", vec![is_null]).ok()?);
            }
            LogicalPlan::Scan(scan)
        }
        LogicalPlan::Join(join) if is_leading && field_type.not_null && !locks_rows(input) => {
            join.schema.columns[join.schema.position(*index)?].ty.not_null.then(|| input.clone())?
        }
        _ => return None,
    };
    let sort = LogicalPlan::Sort { input: Box::new(input), keys };
    Some(LogicalPlan::Limit { input: Box::new(sort), limit: LimitClause::first(Expr::int(1)) })
}

/// Returns whether a key provides the order and reading it is worthwhile: either its first row is likely to
/// pass the filters, or the scan locks rows and must lock only that row.
fn is_read_in_order(scan: &LogicalScan, order: &[SortKey]) -> bool {
    let path = access_path::choose(scan, order, Some(1.0));
    path.ordered
        && (scan.lock.is_some() || path.key_match.exact.len() == scan.filters.len())
        && access_path::point_keys(scan).is_none()
}

/// Returns whether a key of a table in a tree of joins starts with the column.
fn is_leading_key_column(plan: &LogicalPlan, id: ColumnId) -> bool {
    let scan = match plan {
        LogicalPlan::Scan(scan) => scan,
        LogicalPlan::Join(join) => {
            return is_leading_key_column(&join.left, id) || is_leading_key_column(&join.right, id);
        }
        _ => return false,
    };
    let Some(position) = scan.schema.position(id) else { return false };
    let offset = scan.offsets[position];
    let public = scan.table.indexes.iter().filter(|index| index.state.is_public() && !index.invisible);
    let mut leading = public.filter_map(|index| index.leading_columns().next());
    scan.table.handle == (HandleKind::Int { offset }) || leading.any(|leading| leading == offset)
}
