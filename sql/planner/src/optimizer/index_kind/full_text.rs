//! The access path through the result of a full-text search, and the order that it provides.

use std::sync::Arc;

use rutile_expr::Expr;
use rutile_expr::func::fulltext::as_match;

use crate::optimizer::access_path::AccessPath;
use crate::optimizer::ranges::KeyMatch;
use crate::plan::exprs::column_id;
use crate::plan::logical::{LogicalPlan, LogicalScan, SortKey};
use crate::plan::range::AccessConditions;

/// Returns the only path of a scan that `rules::full_text` has assigned a search to.
pub fn path(scan: &LogicalScan) -> Option<AccessPath> {
    let search = scan.search.as_ref()?;
    let conditions = AccessConditions { search: Some(search.slot), ..AccessConditions::default() };
    let rows = scan.source_rows().max(1.0);
    Some(AccessPath {
        index: Some(Arc::clone(&search.index)),
        key_match: KeyMatch { conditions, ..KeyMatch::default() },
        merged_reads: Vec::new(),
        covering: false,
        ordered: false,
        desc: false,
        rows,
        cost: rows,
    })
}

/// Returns whether `keys` ask for the descending order of relevance in which `plan` reads its table anyway.
pub fn provides_order(plan: &LogicalPlan, keys: &[SortKey]) -> bool {
    matches!(keys, [SortKey { expr, desc: true }] if is_relevance(plan, expr))
}

fn is_relevance(plan: &LogicalPlan, expr: &Expr) -> bool {
    match plan {
        LogicalPlan::Scan(LogicalScan { search: Some(search), .. }) => {
            as_match(expr).is_some_and(|(slot, _)| slot == search.slot)
        }
        LogicalPlan::Filter { input, .. } => is_relevance(input, expr),
        LogicalPlan::Project { input, exprs, schema } => {
            let computed = column_id(expr).and_then(|id| exprs.get(schema.position(id)?));
            is_relevance(input, computed.unwrap_or(expr))
        }
        _ => false,
    }
}
