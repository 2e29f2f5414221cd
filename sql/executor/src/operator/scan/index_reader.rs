//! Covering index scan: decodes rows from index entries alone.

use futures::StreamExt;

use super::key_ranges;
use super::row_batch::BatchDecoder;
use super::table_reader::{PagedScan, row_limit};
use crate::operator::{ExecContext, RowStream};
use crate::operator::{filter, limit};
use rutile_error::Result;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::IndexReader;

pub(crate) fn open(reader: &IndexReader, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let ranges = key_ranges::for_index(&reader.access, &reader.index, &reader.conditions, &ctx.eval)?;
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder = BatchDecoder::for_index_entries(&reader.access, &reader.index, schema.arrow(), &ctx.eval);
    let scan_bounds = bounds.filter(|_| reader.filter.is_empty());
    let pages = PagedScan::new(ranges, reader.desc, reader.keep_order, false, scan_bounds);
    let state = (reader.clone(), decoder, pages, ctx.clone(), row_limit(bounds));
    Ok(futures::stream::try_unfold(
        state,
        |(reader, mut decoder, mut pages, ctx, mut remaining)| async move {
            while remaining > 0 {
                ctx.statement.check_cancelled()?;
                let view = ctx.view().await?;
                let Some(pairs) = pages.next(&view).await? else { return Ok(None) };
                let batch = filter::filter(decoder.decode(&pairs)?, &reader.filter, &ctx.eval)?;
                if batch.num_rows() > 0 {
                    let batch = batch.slice(0, batch.num_rows().min(remaining));
                    remaining -= batch.num_rows();
                    return Ok(Some((batch, (reader, decoder, pages, ctx, remaining))));
                }
            }
            Ok(None)
        },
    )
    .boxed())
}
