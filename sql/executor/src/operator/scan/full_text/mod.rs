//! Full-text search: runs the searches of a statement, and reads the rows that one of them has found.

mod search;

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_client::KvPair;
use rutile_expr::{Expr, batch};

pub(crate) use self::search::{SearchResult, run};
use super::reader::row_limit;
use super::row_batch::{BatchDecoder, FEW_ROWS};
use super::row_fetch::RowFetch;
use crate::operator::{ExecContext, RowStream, limit};
use rutile_error::Result;
use rutile_planner::plan::physical::{IndexLookup, PhysicalPlan};

/// Maximum number of rows that are fetched together.
const BATCH_ROWS_MAX: usize = 4096;
/// Factor by which the batches grow while a LIMIT needs more rows.
const BATCH_GROWTH: usize = 4;

/// Opens a reader of the rows that the search in `slot` has found, in descending order of relevance.
pub(crate) fn open(
    reader: &IndexLookup,
    slot: usize,
    plan: &PhysicalPlan,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let bounds = reader.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let decoder = BatchDecoder::for_rows(&reader.access, plan.schema.arrow(), &ctx.eval, FEW_ROWS)?
        .found_through(&reader.access.table, Some(&reader.index));
    let remaining = row_limit(bounds);
    let state = Box::new(RankedRows {
        result: Arc::clone(SearchResult::of(slot, ctx)?),
        position: 0,
        batch_rows: ctx.first_batch_rows().unwrap_or(remaining).clamp(1, BATCH_ROWS_MAX),
        remaining,
        fetch: RowFetch::default(),
        decoder,
        filter: reader.filter.clone(),
        ctx: ctx.clone(),
    });
    Ok(futures::stream::try_unfold(state, |mut state| async move {
        Ok(state.next().await?.map(|batch| (batch, state)))
    })
    .boxed())
}

struct RankedRows {
    result: Arc<SearchResult>,
    /// The number of the result's rows that have been requested.
    position: usize,
    batch_rows: usize,
    /// The number of rows that may still be returned.
    remaining: usize,
    fetch: RowFetch,
    decoder: BatchDecoder,
    filter: Vec<Expr>,
    ctx: ExecContext,
}

impl RankedRows {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.remaining > 0 {
            self.ctx.statement.check_cancelled()?;
            let Some(rows) = self.next_rows().await? else { break };
            let batch = batch::filter(self.decoder.decode(&rows)?, &self.filter, &self.ctx.eval)?;
            let count = batch.num_rows().min(self.remaining);
            if count > 0 {
                self.remaining -= count;
                return Ok(Some(batch.slice(0, count)));
            }
        }
        Ok(None)
    }

    async fn next_rows(&mut self) -> Result<Option<Vec<KvPair>>> {
        if self.fetch.is_empty() {
            let keys: Vec<Bytes> = self.result.row_keys(self.position).take(self.batch_rows).collect();
            self.position += keys.len();
            self.batch_rows = (self.batch_rows * BATCH_GROWTH).min(BATCH_ROWS_MAX);
            if self.decoder.keys_only() && !keys.is_empty() {
                return Ok(Some(keys.into_iter().map(|key| KvPair { key, value: Bytes::new() }).collect()));
            }
            self.fetch = RowFetch::new(keys);
        }
        let view = self.ctx.view(self.result.as_of()).await?;
        self.fetch.next(&view).await
    }
}
