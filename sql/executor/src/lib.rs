//! The executor: runs physical plans.
//!
//! [`execute`] first runs a statement's uncorrelated subqueries, whose values become parameters, and then its
//! body. A query is opened from the leaves up (`operator::open`): each node becomes a stream of batches over
//! its inputs' streams. Merge joins, and the sorting and hash aggregation of large inputs, use DataFusion's
//! operators; the others are implemented here. A point get builds no operator tree. Dropping a stream cancels
//! everything below it.
//!
//! - `context`: the state of one execution of a statement, with its transaction.
//! - `operator`: query operators (scans, locking reads, joins, aggregation, sorting).
//! - `dml`: INSERT, REPLACE, UPDATE, DELETE and LOAD DATA.
//! - `writer`: writes rows and index entries, and enforces unique and foreign keys.
//! - `own_writes`: makes the snapshot of the indexes agree with the transaction's own rows.
//! - `key_set`: a set of keys that spills to disk.
//! - `bulk`: bulk load through SST ingestion.
//! - `partition_use`: notes the partitions that a statement uses.
//! - `regions`: finds, splits and scatters the regions of a table.
//! - `system_tables`: the rows of `information_schema` and the other virtual tables.
//! - `confinement`: keeps access to server files within a directory.
//! - `into_file`: `SELECT … INTO OUTFILE`.

pub mod bulk;
pub mod confinement;
pub mod context;
pub mod dml;
pub mod into_file;
mod key_set;
pub mod operator;
mod own_writes;
mod partition_use;
pub mod regions;
pub mod system_tables;
pub mod writer;

use std::sync::Arc;

use self::dml::{delete, insert, update};
use self::operator::scan::point_get;
use self::operator::small_input::{self, Buffered};
use self::operator::{ExecContext, competition, cooperative, explain, limit, prepare};
use crate::context::{Output, ResultRows, StatementContext};
use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_error::Result;
use rutile_planner::plan::physical::PhysicalNode;
use rutile_planner::plan::{Plan, PlanBody};

/// Runs a statement.
///
/// # Errors
///
/// Fails if a subquery or the statement fails, for example on a storage, evaluation or constraint error.
/// Errors of a streamed query are returned by its stream.
pub fn execute<'a>(plan: &'a Plan, statement: &'a Arc<StatementContext>) -> BoxFuture<'a, Result<Output>> {
    boxed(|| async move {
        if let Some(txn) = own_writes::needing_reconciliation(plan, statement) {
            Box::pin(own_writes::reconcile_indexes(plan, txn, statement)).await?;
        }
        let ctx = prepare(plan, ExecContext::new(Arc::clone(statement))).await?;
        match &plan.body {
            PlanBody::Query(query) => {
                let schema = Arc::clone(&query.schema);
                if let (PhysicalNode::PointGet(get), None) = (&query.node, &plan.found_rows_limit) {
                    let row = point_get::read(get, &ctx, true).await?;
                    return Ok(Output::Rows { rows: ResultRows::of_row(&schema, row)?, schema });
                }
                let rows = match &plan.found_rows_limit {
                    Some(clause) => {
                        let bounds = limit::bounds(clause, &ctx.eval)?;
                        limit::limit_with_found_rows(
                            operator::open(query, &ctx)?,
                            bounds,
                            Arc::clone(statement),
                        )
                    }
                    None if plan.properties.locks_rows => {
                        operator::open(query, &ctx.combining_ranges(query))?
                    }
                    None => competition::open(query, plan.rivals.as_ref(), &ctx)?,
                };
                if plan.properties.locks_rows {
                    // As in MySQL, a failed lock request is reported instead of a small result, not after its
                    // first rows.
                    let rows = match small_input::read_up_to(small_input::ROWS_MAX, rows).await? {
                        Buffered::Small(batches) => ResultRows::Batches(batches),
                        Buffered::Large(rows) => ResultRows::Stream(cooperative::until_cancelled(rows, &ctx)),
                    };
                    return Ok(Output::Rows { schema, rows });
                }
                Ok(Output::Rows { schema, rows: ResultRows::Stream(rows) })
            }
            PlanBody::Explain(plan) => Box::pin(explain::run(plan, ctx)).await,
            PlanBody::Insert(plan) => {
                dml::finish(boxed(|| insert::execute(plan, &ctx)).await, statement).await
            }
            PlanBody::Update(plan) => {
                dml::finish(boxed(|| update::execute(plan, &ctx)).await, statement).await
            }
            PlanBody::Delete(plan) => {
                dml::finish(boxed(|| delete::execute(plan, &ctx)).await, statement).await
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use rutile_base::future::{assert_sizes, size_of_future};

    use super::*;

    #[test]
    fn futures_of_frequent_statements_are_small() {
        assert_sizes(&[
            ("insert", size_of_future(&|(plan, ctx)| insert::execute(plan, ctx)), 2400),
            ("update", size_of_future(&|(plan, ctx)| update::execute(plan, ctx)), 3400),
            ("delete", size_of_future(&|(plan, ctx)| delete::execute(plan, ctx)), 1500),
            ("point get", size_of_future(&|(get, ctx)| point_get::read(get, ctx, true)), 1000),
        ]);
    }
}
