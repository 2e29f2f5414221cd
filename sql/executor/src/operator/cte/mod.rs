//! Materialized common table expressions: the first reader computes the rows, and the others share them.

pub(crate) mod recursive;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_base::Reservation;
use tokio::sync::OnceCell;

use super::{ExecContext, RowStream, filter};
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
    rows: OnceCell<MaterializedRows>,
}

struct MaterializedRows {
    batches: Vec<RecordBatch>,
    /// The batches' share of the statement's memory quota, released when they are dropped.
    _memory: Reservation,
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

    async fn rows(&self, ctx: &ExecContext) -> Result<&[RecordBatch]> {
        if self.is_speculative && self.has_failed.load(Ordering::Relaxed) {
            return Ok(&[]);
        }
        let computed = self.rows.get_or_try_init(|| async {
            let mut memory = ctx.statement.memory.reserve();
            let mut batches = Vec::new();
            let mut rows = operator::open(&self.plan, ctx)?;
            while let Some(batch) = rows.next().await {
                let batch = batch?;
                memory.grow(batch.get_array_memory_size())?;
                batches.push(batch);
            }
            Ok::<_, rutile_error::Error>(MaterializedRows { batches, _memory: memory })
        });
        Ok(&computed.await.inspect_err(|_| self.has_failed.store(true, Ordering::Relaxed))?.batches)
    }
}

pub(crate) fn open(read: &PhysicalCteRead, schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let (read, schema, ctx) = (read.clone(), schema.arrow(), ctx.clone());
    let batches = async move {
        let mut projected = Vec::new();
        let cte_batches = match read.source {
            CteRows::All(cte) => ctx.ctes[cte].rows(&ctx).await?,
            CteRows::New(number) => {
                let new = ctx.new_rows.iter().find(|(other, _)| *other == number);
                &new.ok_or_else(|| Error::internal("recursive CTE rows are read outside the recursion"))?.1
            }
        };
        for batch in cte_batches {
            projected.push(filter::select(batch, &read.positions, &schema));
        }
        Ok::<_, rutile_error::Error>(futures::stream::iter(projected))
    };
    futures::stream::once(batches).try_flatten().boxed()
}
