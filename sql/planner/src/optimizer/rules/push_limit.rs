//! Limit pushdown: passes a limit to the scans below it, if no operator in between adds or removes rows.

use crate::plan::exprs::children_mut;
use crate::plan::logical::{LimitClause, LogicalPlan};

/// Applies the rule to a whole tree.
pub fn push_limit(mut plan: LogicalPlan) -> LogicalPlan {
    visit(&mut plan);
    plan
}

fn visit(plan: &mut LogicalPlan) {
    if let LogicalPlan::Limit { input, limit } = plan {
        push_into(input, limit);
    }
    children_mut(plan).into_iter().for_each(visit);
}

fn push_into(plan: &mut LogicalPlan, limit: &LimitClause) {
    match plan {
        // A sort in between is handled by physical planning, where its order is matched with an index.
        LogicalPlan::Project { input, .. } => push_into(input, limit),
        LogicalPlan::Scan(scan) => scan.limit = Some(limit.clone()),
        LogicalPlan::Union { inputs, .. } => inputs.iter_mut().for_each(|input| push_into(input, limit)),
        _ => {}
    }
}
