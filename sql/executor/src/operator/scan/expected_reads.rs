//! Predicts whether a query's snapshot will be read more than once. If so, the client asks the leaders of all
//! its tables for read indexes at the start, and followers can serve the later reads. A single read is left
//! to the leader.

use rutile_client::ExpectedReads;
use rutile_planner::plan::physical::{PhysicalNode, PhysicalPlan};
use rutile_planner::plan::{Plan, PlanBody};
use rutile_schema::model::TableKind;
use rutile_schema::table::row;

use crate::context::{IsolationLevel, StatementTxn};

/// Maximum number of tables and partitions for which read indexes are requested in advance.
const TABLES_MAX: usize = 16;

/// Tells the statement's transaction which reads the plan will make.
pub(crate) fn record(plan: &Plan, txn: &StatementTxn) {
    let PlanBody::Query(query) = &plan.body else { return };
    if plan.properties.locks_rows || !txn.may_read_followers() {
        return;
    }
    let tables = plan.tables().filter(|table| table.kind == TableKind::Base && !table.id.is_temporary());
    let keeps_snapshot = txn.is_explicit() && txn.isolation() == IsolationLevel::RepeatableRead;
    let reads = if keeps_snapshot || tables.clone().count() > 1 {
        Some(ExpectedReads::Several)
    } else {
        follows_entries(query).then_some(ExpectedReads::IndexLookup)
    };
    if let Some(reads) = reads {
        let tables = tables.flat_map(|table| table.physical_tables()).take(TABLES_MAX);
        txn.expect_reads(tables.map(|table| row::table_range(table.id)).collect(), reads);
    }
}

/// Returns whether a plan follows index entries to their rows.
fn follows_entries(plan: &PhysicalPlan) -> bool {
    match &plan.node {
        PhysicalNode::PointGet(get) => get.key.index.is_some(),
        PhysicalNode::BatchPointGet(get) => get.keys.iter().any(|key| key.index.is_some()),
        PhysicalNode::IndexLookup(_) => true,
        _ => plan.inputs().into_iter().any(follows_entries),
    }
}
