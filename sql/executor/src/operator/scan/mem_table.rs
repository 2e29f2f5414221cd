//! Scans of information_schema tables, whose rows are generated on each read.

use futures::StreamExt;

use crate::operator::{ExecContext, RowStream, filter};
use crate::system_tables;
use rutile_error::{Error, Result};
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::MemTable;

pub(crate) fn open(table: &MemTable, schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let (table, schema, ctx) = (table.clone(), schema.clone(), ctx.clone());
    futures::stream::once(async move { read(&table, &schema, &ctx).await }).boxed()
}

async fn read(
    table: &MemTable,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<arrow::record_batch::RecordBatch> {
    let access = &table.access;
    let (name, offsets) = (&access.table.name, &access.offsets);
    let full_batch = system_tables::read(&access.db, name, offsets, &table.filter, &ctx.statement).await?;
    let options = arrow::record_batch::RecordBatchOptions::new().with_row_count(Some(full_batch.num_rows()));
    let columns = access.offsets.iter().map(|offset| full_batch.column(*offset).clone()).collect();
    let batch = arrow::record_batch::RecordBatch::try_new_with_options(schema.arrow(), columns, &options)
        .map_err(|error| {
            Error::internal(format!("system table does not match the plan's schema: {error}"))
        })?;
    filter::filter(batch, &table.filter, &ctx.eval)
}
