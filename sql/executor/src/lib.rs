//! Physical plan to rows.
//!
//! [`execute`] runs a statement: first its uncorrelated subqueries, whose values join the parameters, then its body. A query is
//! opened from the leaves up ([`builder`]): each node becomes a stream of batches over its inputs' streams. Readers, filters
//! and projections are ours; sorting, hashing and grouping are DataFusion's operators, each run over its input streams
//! ([`operator`]). A point get builds nothing at all. Dropping a stream stops everything below it.

pub mod bulk;
pub mod dml;
pub mod into_file;
pub mod operator;
pub mod system_tables;
pub mod writer;

use std::sync::Arc;

use futures::TryStreamExt;

use self::dml::delete;
use self::dml::insert;
use self::dml::update;
use self::operator::ExecContext;
use self::operator::explain;
use self::operator::limit;
use self::operator::prepare;
use self::operator::scan::point_get;
use rutile_error::Result;
use rutile_planner::context::{Output, Rows, StatementContext};
use rutile_planner::plan::physical::PhysicalNode;
use rutile_planner::plan::{Plan, PlanBody};

/// Runs a statement.
pub async fn execute(plan: &Plan, statement: &Arc<StatementContext>) -> Result<Output> {
    let ctx = prepare(plan, ExecContext::new(Arc::clone(statement))).await?;
    match &plan.body {
        PlanBody::Query(query) => {
            let schema = Arc::clone(&query.schema);
            if let Some(clause) = &plan.counted_limit {
                let bounds = limit::bounds(clause, &ctx.eval)?;
                let rows = limit::counted(operator::open(query, &ctx)?, bounds, Arc::clone(statement));
                return Ok(Output::Rows { schema, rows: Rows::Stream(rows) });
            }
            if let PhysicalNode::PointGet(get) = &query.node {
                let rows = point_get::run(get, &query.schema, &ctx, true).await?;
                return Ok(Output::Rows { schema, rows: Rows::Batches(rows.into_iter().collect()) });
            }
            let rows = operator::open(query, &ctx)?;
            if plan.locks {
                // Until the last row is locked, it may turn out that all has to run again.
                let rows = Rows::Batches(rows.try_collect().await?);
                return Ok(Output::Rows { schema, rows });
            }
            Ok(Output::Rows { schema, rows: Rows::Stream(rows) })
        }
        PlanBody::Explain(plan) => Box::pin(explain::run(plan, ctx)).await,
        PlanBody::Insert(plan) => Box::pin(insert::execute(plan, &ctx)).await.map(|()| Output::Done),
        PlanBody::Update(plan) => Box::pin(update::execute(plan, &ctx)).await.map(|()| Output::Done),
        PlanBody::Delete(plan) => Box::pin(delete::execute(plan, &ctx)).await.map(|()| Output::Done),
    }
}
