//! Semi-consistent reads in joins.
//!
//! If a multi-table UPDATE under READ COMMITTED finds a row of its first table locked, MySQL passes the
//! committed version through the whole join, which locks the rows of the other tables. Only then does it
//! discard the result and wait for the row.

use arrow::record_batch::RecordBatch;
use futures::TryStreamExt;
use rutile_error::Result;
use rutile_expr::Expr;
use rutile_planner::plan::physical::{PhysicalNode, PhysicalPlan};
use rutile_types::array::datum_at;

use crate::operator;
use crate::operator::ExecContext;

/// Locks the rows that the statement's join reads for one row of its first table.
///
/// # Errors
///
/// Fails if a lock cannot be acquired or a condition cannot be evaluated.
pub(super) async fn lock_joined_rows(row: &RecordBatch, ctx: &ExecContext) -> Result<()> {
    let Some(mut join) = ctx.semi_consistent_join.as_deref().cloned() else { return Ok(()) };
    replace_first_table(&mut join, row);
    let ctx = ExecContext { semi_consistent: None, profile: None, ..ctx.without_demand() };
    let mut rows = operator::open(&join, &ctx)?;
    while rows.try_next().await?.is_some() {}
    Ok(())
}

/// Replaces the scan that drives a chain of index joins by one of its rows.
fn replace_first_table(plan: &mut PhysicalPlan, row: &RecordBatch) {
    match &mut plan.node {
        PhysicalNode::Project { input, .. } | PhysicalNode::Filter { input, .. } => {
            replace_first_table(input, row)
        }
        PhysicalNode::IndexJoin(join) => replace_first_table(&mut join.outer, row),
        PhysicalNode::Gather(gather) => {
            let input = (*gather.input).clone();
            *plan = input;
            replace_first_table(plan, row);
        }
        _ => {
            let columns = row.columns().iter().zip(&plan.schema.columns);
            let values = columns
                .map(|(array, column)| Expr::literal(datum_at(array, &column.ty, 0), column.ty.clone()));
            plan.node = PhysicalNode::Values { rows: vec![values.collect()] };
        }
    }
}
