//! Scans of information_schema tables, whose rows are generated on each read.

use std::sync::Arc;

use arrow::record_batch::{RecordBatch, RecordBatchOptions};
use futures::StreamExt;
use rutile_error::{Error, Result};
use rutile_expr::batch;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::MemTable;

use crate::operator::{ExecContext, RowStream};
use crate::system_tables::SystemScan;

pub(crate) fn open(table: &MemTable, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let scan = Box::new(SystemScan::new(table.clone(), Arc::clone(&ctx.statement), &ctx.eval)?);
    let state = Some((scan, schema.clone(), ctx.clone()));
    let batches = futures::stream::try_unfold(state, |state| async move {
        let Some((mut scan, schema, ctx)) = state else { return Ok(None) };
        let batch = read(&mut scan, &schema, &ctx).await?;
        let rest = scan.has_more().then_some((scan, schema, ctx));
        Ok::<_, Error>(Some((batch, rest)))
    });
    Ok(batches.boxed())
}

/// Returns the next rows that pass the filter. Only the last batch may be empty.
async fn read(scan: &mut SystemScan, schema: &SchemaRef, ctx: &ExecContext) -> Result<RecordBatch> {
    loop {
        let full_batch = scan.next_batch().await?;
        let batch = select(&full_batch, scan.node(), schema, ctx)?;
        if batch.num_rows() > 0 || !scan.has_more() {
            return Ok(batch);
        }
        ctx.statement.check_cancelled()?;
        rutile_base::cpu::yield_turn().await;
    }
}

fn select(
    full_batch: &RecordBatch,
    table: &MemTable,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(full_batch.num_rows()));
    let columns = table.access.offsets.iter().map(|offset| full_batch.column(*offset).clone()).collect();
    let batch = RecordBatch::try_new_with_options(schema.arrow(), columns, &options).map_err(|error| {
        Error::internal(format!("system table does not match the plan's schema: {error}"))
    })?;
    batch::filter(batch, &table.filter, &ctx.eval)
}
