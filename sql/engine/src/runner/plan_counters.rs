//! The status counters that depend on the shape of a plan: `Select_*`, `Sort_scan`, `Sort_range` and
//! `Created_tmp_tables`.

use rutile_monitor::status::{Counter, StatusCounters};
use rutile_planner::plan::{InsertSource, PhysicalNode, PhysicalPlan, Plan, PlanBody};

/// Counts one execution of a plan.
pub fn count(plan: &Plan, counters: &mut StatusCounters) {
    let root: &PhysicalPlan = match &plan.body {
        PlanBody::Query(query) => query,
        PlanBody::Insert(insert) => {
            let InsertSource::Query(query) = &insert.source else { return };
            query
        }
        PlanBody::Update(update) => &update.reader,
        PlanBody::Delete(delete) => &delete.reader,
        PlanBody::Explain(_) => return,
    };
    count_node(root, false, counters);
}

/// Counts a node and its inputs. `is_joined` is false for the first table of a join.
fn count_node(plan: &PhysicalPlan, is_joined: bool, counters: &mut StatusCounters) {
    match &plan.node {
        PhysicalNode::TableReader(_) | PhysicalNode::IndexReader(_) | PhysicalNode::IndexLookup(_) => {
            let counter = match (is_joined, plan.has_full_scan()) {
                (false, true) => Counter::SelectScan,
                (false, false) => Counter::SelectRange,
                (true, true) => Counter::SelectFullJoin,
                (true, false) => Counter::SelectFullRangeJoin,
            };
            counters[counter] += 1;
        }
        PhysicalNode::IndexJoin(join) => return count_node(&join.outer, is_joined, counters),
        // The operators below a Gather node run in the stores, and those above it complete their work.
        PhysicalNode::Gather(gather) => {
            let mut scan: &PhysicalPlan = &gather.input;
            while let Some(input) = scan.inputs().pop() {
                scan = input;
            }
            return count_node(scan, is_joined, counters);
        }
        PhysicalNode::Sort { input, .. } => {
            counters[if input.has_full_scan() { Counter::SortScan } else { Counter::SortRange }] += 1;
        }
        // MySQL computes these in internal temporary tables.
        PhysicalNode::Aggregate(node) if !node.group.is_empty() && !node.is_streaming => {
            counters[Counter::CreatedTmpTables] += 1;
        }
        PhysicalNode::Window(_) | PhysicalNode::CteRead(_) | PhysicalNode::Recursion(_) => {
            counters[Counter::CreatedTmpTables] += 1;
        }
        _ => {}
    }
    let is_join = matches!(plan.node, PhysicalNode::HashJoin(_) | PhysicalNode::LoopJoin(_));
    for (position, input) in plan.inputs().into_iter().enumerate() {
        count_node(input, is_joined || (is_join && position > 0), counters);
    }
}
