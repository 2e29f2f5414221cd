//! Materialized common table expressions: the first reader computes the rows, and the others share them.

pub(crate) mod recursive;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::{StreamExt, TryStreamExt};
use tokio::sync::OnceCell;

use super::{ExecContext, RowStream, filter};
use crate::context::{ResultRows, RowBuffer};
use crate::operator;
use rutile_error::{Error, Result};
use rutile_planner::plan::logical::CteRows;
use rutile_planner::plan::physical::PhysicalCteRead;
use rutile_planner::plan::{CtePlan, PhysicalPlan, SchemaRef};

/// A common table expression's state in one execution.
pub struct MaterializedCte {
    plan: Arc<PhysicalPlan>,
    is_speculative: bool,
    has_failed: AtomicBool,
    rows: OnceCell<Arc<RowBuffer>>,
}

impl MaterializedCte {
    /// Creates the state of a CTE that has not been read yet.
    pub fn new(cte: &CtePlan) -> MaterializedCte {
        MaterializedCte {
            plan: Arc::clone(&cte.plan),
            is_speculative: cte.is_speculative,
            has_failed: AtomicBool::new(false),
            rows: OnceCell::new(),
        }
    }

    async fn rows(&self, ctx: &ExecContext) -> Result<Arc<RowBuffer>> {
        let memory = &ctx.statement.memory;
        if self.is_speculative && self.has_failed.load(Ordering::Relaxed) {
            return Ok(Arc::new(RowBuffer::new(memory)));
        }
        let computed = self.rows.get_or_try_init(|| async {
            let rows = ResultRows::Stream(operator::open(&self.plan, ctx)?);
            Ok::<_, Error>(Arc::new(rows.buffer(memory).await?))
        });
        let buffer = computed.await.inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))?;
        Ok(Arc::clone(buffer))
    }
}

pub(crate) fn open(read: &PhysicalCteRead, schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let source = read.source;
    let positions = read.positions.clone();
    let schema = schema.arrow();
    let ctx = ctx.clone();
    let batches = futures::stream::once(async move { read_rows(source, &ctx).await }).try_flatten();
    batches.map(move |batch| filter::select(&batch?, &positions, &schema)).boxed()
}

async fn read_rows(source: CteRows, ctx: &ExecContext) -> Result<RowStream> {
    match source {
        CteRows::All(cte) => {
            let buffer = ctx.ctes[cte].rows(ctx).await?;
            Ok(futures::stream::iter(buffer.batches()).boxed())
        }
        CteRows::New(number) => {
            let new = ctx.new_rows.iter().find(|(other, _)| *other == number);
            let (_, batches) =
                new.ok_or_else(|| Error::internal("recursive CTE rows are read outside the recursion"))?;
            let batches = batches.to_vec();
            Ok(futures::stream::iter(batches).map(Ok).boxed())
        }
    }
}
