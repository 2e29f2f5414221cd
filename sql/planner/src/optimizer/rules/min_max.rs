//! MIN/MAX elimination: answers `MIN(c)` or `MAX(c)` by reading the first or last key, if an index or the
//! handle starts with `c`, or continues with it after columns that the filters fix.

use rutile_expr::types::field_type::Family;
use rutile_expr::{EvalContext, Expr, registry};

use crate::optimizer::access_path;
use crate::plan::exprs::children_mut;
use crate::plan::logical::{LimitClause, LogicalPlan, LogicalScan, SortKey};
use rutile_catalog::model::HandleKind;

/// Applies the rule to a whole tree.
pub fn eliminate_min_max(mut plan: LogicalPlan, eval: &EvalContext) -> LogicalPlan {
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = eliminate_min_max(input, eval);
    }
    if let LogicalPlan::Aggregate(aggregate) = &mut plan
        && let ([], [call]) = (aggregate.group.as_slice(), aggregate.calls.as_slice())
        && let ("min" | "max", [column @ Expr::Column { index, .. }]) =
            (call.name.as_str(), call.args.as_slice())
        && let LogicalPlan::Scan(scan) = &*aggregate.input
        // An ENUM is indexed by its number, but MIN and MAX compare its text.
        && !scan.is_virtual
        && column.field_type().family() != Family::Enum
        && let keys = vec![SortKey { expr: column.clone(), desc: call.name == "max" }]
        && (is_leading_key_column(scan, *index) || is_read_in_order(scan, &keys))
        && let Ok(is_null) = registry::resolve(eval, "is_null", vec![column.clone()])
        && let Ok(not_null) = registry::resolve(eval, "not", vec![is_null])
    {
        let mut scan = scan.clone();
        if !column.field_type().not_null {
            scan.filters.push(not_null);
        }
        let sort = LogicalPlan::Sort { input: Box::new(LogicalPlan::Scan(scan)), keys };
        let limit = LimitClause::first(Expr::int(1));
        *aggregate.input = LogicalPlan::Limit { input: Box::new(sort), limit };
    }
    plan
}

/// Returns whether a key provides the order, and its first row is likely to pass the filters or must be the
/// only one that is locked.
fn is_read_in_order(scan: &LogicalScan, order: &[SortKey]) -> bool {
    let path = access_path::choose(scan, order, Some(1.0));
    path.ordered
        && (scan.lock.is_some() || path.key_match.exact.len() == scan.filters.len())
        && access_path::point_keys(scan).is_none()
}

fn is_leading_key_column(scan: &LogicalScan, id: usize) -> bool {
    let Some(position) = scan.schema.position(id) else { return false };
    let offset = scan.offsets[position];
    let public = scan.table.indexes.iter().filter(|index| index.state.is_public() && !index.invisible);
    let mut leading = public.filter_map(|index| index.columns.first());
    scan.table.handle == (HandleKind::Int { offset })
        || leading.any(|column| column.offset == offset && column.prefix.is_none() && !column.multi)
}
