//! Estimates the number of rows that a physical plan examines.

use crate::plan::logical::LimitClause;
use crate::plan::physical::{
    HashFallback, IndexLookup, IndexReader, PhysicalNode, PhysicalPlan, TableReader,
};

/// Estimates the number of rows that a plan examines if its parent reads `share` of its rows.
pub fn examined_rows(plan: &PhysicalPlan, share: f64) -> f64 {
    let limited = |limit: Option<&LimitClause>, rows: f64| {
        limit.and_then(LimitClause::rows_consumed).map_or(share, |wanted| share.min(wanted / rows.max(1.0)))
    };
    let nested_loop = |outer: &PhysicalPlan, inner: &PhysicalPlan, fallback: Option<&HashFallback>| {
        let lookups = (outer.rows * share).max(1.0) * examined_rows(inner, 1.0);
        // A nested loop switches once it has cost as much as its fallback.
        let switched = fallback.map_or(f64::INFINITY, |fallback| 2.0 * examined_rows(&fallback.inner, 1.0));
        examined_rows(outer, share) + lookups.min(switched)
    };
    let inputs = |share: f64| plan.inputs().into_iter().map(|input| examined_rows(input, share)).sum();
    match &plan.node {
        PhysicalNode::PointGet(_) => 1.0,
        PhysicalNode::BatchPointGet(get) => get.keys.len() as f64,
        PhysicalNode::TableReader(TableReader { scanned, limit, .. })
        | PhysicalNode::IndexReader(IndexReader { scanned, limit, .. })
        | PhysicalNode::IndexLookup(IndexLookup { scanned, limit, .. }) => {
            (scanned * limited(limit.as_ref(), plan.rows)).max(1.0)
        }
        PhysicalNode::Limit { input, limit } => inputs(limited(Some(limit), input.rows)),
        PhysicalNode::IndexJoin(join) => nested_loop(&join.outer, &join.inner, join.fallback.as_deref()),
        PhysicalNode::Apply(apply) => nested_loop(&apply.outer, &apply.inner, apply.fallback.as_deref()),
        PhysicalNode::HashJoin(join) => {
            let (build, probe) = join.build_and_probe();
            let probed = match join.lookup.as_ref().filter(|lookup| build.rows <= lookup.rows_max as f64) {
                Some(lookup) => build.rows * examined_rows(&lookup.plan, 1.0),
                None => examined_rows(probe, share),
            };
            examined_rows(build, 1.0) + probed
        }
        PhysicalNode::Filter { .. } | PhysicalNode::Project { .. } | PhysicalNode::Gather(_) => inputs(share),
        _ => inputs(1.0),
    }
}
