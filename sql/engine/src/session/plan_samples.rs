//! Describes the plan of a finished statement for its summary. Nothing here contains a literal.

use rutile_base::stage::ExecutionStage;
use rutile_monitor::Execution;
use rutile_monitor::plans::{SampledExecution, TableRead};
use rutile_monitor::slow_executions::{OPERATORS_MAX, OperatorRows};
use rutile_planner::plan::explain::{ExplainNode, RuntimeStats, RuntimeStatsFn, describe};
use rutile_planner::plan::physical::{IndexLookup, IndexReader, TableReader};
use rutile_planner::plan::{PhysicalNode, PhysicalPlan, Plan, PlanBody};

/// Returns the first operators in the order of EXPLAIN, each with its indented name and access object.
fn operators(plan: &Plan, measure: RuntimeStatsFn<'_>) -> Vec<(String, ExplainNode)> {
    let mut operators = Vec::new();
    let mut pending: Vec<_> =
        describe(plan, measure, &|_| None).into_iter().rev().map(|node| (0, node)).collect();
    while let Some((depth, mut node)) = pending.pop().filter(|_| operators.len() < OPERATORS_MAX) {
        let suffix = if node.task == "root" { "" } else { " (in the stores)" };
        let line =
            [&"  ".repeat(depth), format!("{} {}", node.name, node.object).trim_end(), suffix].concat();
        pending.extend(node.inputs.drain(..).rev().map(|input| (depth + 1, input)));
        operators.push((line, node));
    }
    operators
}

/// Returns the plan's operators, tables and indexes, which do not depend on parameter values.
pub(super) fn outline(plan: &Plan) -> String {
    operators(plan, &|_| None).into_iter().map(|(line, _)| line + "\n").collect()
}

/// Returns the estimated and the actual rows of the operators.
pub(super) fn operator_rows(plan: &Plan, stage: &ExecutionStage, execution: &Execution) -> Vec<OperatorRows> {
    let measure = |node: &PhysicalPlan| {
        let is_root = matches!(&plan.body, PlanBody::Query(root) if root.id == node.id);
        let rows = stage
            .operator_rows(node.id)
            .or((is_root && execution.error == 0).then_some(execution.rows_sent))?;
        Some(RuntimeStats { rows: rows as usize, ..RuntimeStats::default() })
    };
    let rows = operators(plan, &measure).into_iter().map(|(operator, node)| OperatorRows {
        operator,
        estimated: node.rows.map(|rows| rows.round() as u64),
        actual: node.runtime_stats.map(|stats| stats.rows as u64),
    });
    rows.collect()
}

/// Returns the measurements by which the plan is compared with others.
pub(super) fn measurements(plan: &Plan, stage: &ExecutionStage, execution: &Execution) -> SampledExecution {
    SampledExecution {
        elapsed: execution.elapsed,
        rows_returned: execution.rows_sent + execution.rows_affected,
        rows_matched: plan.readers().next().and_then(|reader| matched_rows(reader, None, stage)),
    }
}

/// Returns the rows below the groupings and sorts at the top of a plan, or `None` if a limit ends their
/// search. `counted` is the count of a parent that only passes the rows on. Rows that were aggregated in the
/// stores have no count, so their estimate is used.
fn matched_rows(plan: &PhysicalPlan, counted: Option<u64>, stage: &ExecutionStage) -> Option<u64> {
    let counted = stage.operator_rows(plan.id).or(counted);
    match &plan.node {
        PhysicalNode::Limit { .. }
        | PhysicalNode::TableReader(TableReader { limit: Some(_), .. })
        | PhysicalNode::IndexReader(IndexReader { limit: Some(_), .. })
        | PhysicalNode::IndexLookup(IndexLookup { limit: Some(_), .. }) => None,
        PhysicalNode::Project { input, .. } => matched_rows(input, counted, stage),
        PhysicalNode::Gather(gather) => matched_rows(&gather.input, counted, stage),
        PhysicalNode::Sort { input, .. } => matched_rows(input, None, stage),
        PhysicalNode::Aggregate(aggregate) => matched_rows(&aggregate.input, None, stage),
        // The filter of a HAVING clause.
        PhysicalNode::Filter { input, .. } if matches!(input.node, PhysicalNode::Aggregate(_)) => {
            matched_rows(input, None, stage)
        }
        _ => Some(counted.unwrap_or(plan.rows.round() as u64)),
    }
}

/// Returns how the plan reads its tables, in join order.
pub(super) fn reads(plan: &Plan) -> Vec<TableRead> {
    let mut reads = Vec::new();
    plan.readers().for_each(|reader| add_reads(reader, None, &mut reads));
    reads
}

/// Adds the reads of a plan that is joined to earlier tables by the method of `join_hint`.
fn add_reads(plan: &PhysicalPlan, join_hint: Option<&str>, reads: &mut Vec<TableRead>) {
    if let Some(access) = plan.access() {
        let mut indexes: Vec<String> = plan.indexes().iter().map(|index| index.name.clone()).collect();
        let is_looked_up = join_hint == Some("INL_JOIN");
        if indexes.is_empty() && (is_looked_up || !plan.has_full_scan()) {
            indexes.extend(access.table.primary().map(|primary| primary.name.clone()));
        }
        reads.push(TableRead {
            database: access.db.clone(),
            table: access.table.name.clone(),
            alias: access.alias.clone(),
            indexes,
            join_hint: join_hint.map(str::to_owned),
        });
    }
    let inner_hint = match &plan.node {
        PhysicalNode::IndexJoin(_) | PhysicalNode::Apply(_) => Some("INL_JOIN"),
        PhysicalNode::HashJoin(join) if join.is_merge_join => Some("MERGE_JOIN"),
        // A hash join that may look its rows up has no hint.
        PhysicalNode::HashJoin(join) if join.lookup.is_none() => Some("HASH_JOIN"),
        _ => None,
    };
    for (position, input) in plan.inputs().into_iter().enumerate() {
        add_reads(input, if position == 0 { join_hint } else { inner_hint }, reads);
    }
}
