//! DISTINCT elimination: removes a DISTINCT whose columns include a unique key of its input.

use crate::optimizer::cardinality::Estimates;
use crate::plan::exprs::children_mut;
use crate::plan::logical::LogicalPlan;

/// Applies the rule to a whole tree.
pub fn drop_distinct(mut plan: LogicalPlan) -> LogicalPlan {
    for child in children_mut(&mut plan) {
        let input = std::mem::replace(child, LogicalPlan::dual());
        *child = drop_distinct(input);
    }
    match plan {
        LogicalPlan::Distinct { input } if is_distinct(&input) => *input,
        other => other,
    }
}

fn is_distinct(plan: &LogicalPlan) -> bool {
    let schema = plan.schema();
    Estimates::default().unique_keys(plan).iter().any(|key| key.iter().all(|id| schema.contains(*id)))
}
