//! Batch point get: reads the rows of several primary or unique keys (`IN`) together.

use std::collections::HashSet;
use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_client::ReadView;
use rutile_error::Result;
use rutile_expr::batch;
use rutile_planner::context::FastPath;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::BatchPointGet;
use rutile_schema::table::index::{handle_of_values, unique_key};
use rutile_schema::table::index_kind::handle_of_entry;
use rutile_schema::table::row::{row_key, table_of_key};

use super::row_batch::BatchDecoder;
use super::row_fetch::{RowFetch, RowSlot};
use super::{io_counts, partitions, point_get};
use crate::operator::{ExecContext, RowStream};
use crate::partition_use;

pub(crate) fn open(get: &BatchPointGet, schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let get = get.clone();
    let schema = Arc::clone(schema);
    let ctx = ctx.clone();
    futures::stream::once(BatchPointGetState::begin(get, schema, ctx)).try_flatten().boxed()
}

struct BatchPointGetState {
    get: BatchPointGet,
    view: ReadView,
    decoder: BatchDecoder,
    fetch: RowFetch,
    ctx: ExecContext,
}

impl BatchPointGetState {
    async fn begin(get: BatchPointGet, schema: SchemaRef, ctx: ExecContext) -> Result<RowStream> {
        let view = ctx.view(get.access.as_of.as_deref()).await?;
        let decoder = BatchDecoder::for_rows(&get.access, schema.arrow(), &ctx.eval, get.keys.len())?
            .found_through(&get.access.table, get.keys.first().and_then(|key| key.index.as_deref()));
        io_counts::count_keys(&get.access.table, &get.keys, &ctx.eval);
        let fetch = RowFetch::from_slots(row_slots(&get, &view, &ctx).await?);
        let state = BatchPointGetState { get, view, decoder, fetch, ctx };
        Ok(futures::stream::try_unfold(state, |mut state| async move {
            Ok(state.next().await?.map(|batch| (batch, state)))
        })
        .boxed())
    }

    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        let Some(rows) = self.fetch.next(&self.view).await? else { return Ok(None) };
        batch::filter(self.decoder.decode(&rows)?, &self.get.filter, &self.ctx.eval).map(Some)
    }
}

/// Returns the distinct row keys, looking them up in the unique index if necessary, with the rows that came
/// with their entries.
async fn row_slots(get: &BatchPointGet, view: &ReadView, ctx: &ExecContext) -> Result<Vec<RowSlot>> {
    let mut slots = Vec::with_capacity(get.keys.len());
    let mut entries = Vec::new();
    let mut seen = HashSet::new();
    for (number, key) in get.keys.iter().enumerate() {
        let logical_table = &get.access.table;
        let Some(values) = point_get::key_values(logical_table, key, ctx)? else { continue };
        let columns = point_get::key_columns(logical_table, key);
        let Some(table) = partitions::physical_table(&get.access, columns, &values)? else { continue };
        partition_use::note(logical_table, table.id, number, &ctx.eval);
        let encoded = match &key.index {
            None => handle_of_values(table, &values)?.map(|handle| row_key(table.id, &handle)),
            Some(index) => unique_key(table, index, &values)?,
        };
        if let Some(found) = encoded.filter(|encoded| seen.insert(encoded.clone())) {
            if key.index.is_none() { slots.push((found, None)) } else { entries.push(found) }
        }
    }
    if let Some(index) = get.keys.first().and_then(|key| key.index.as_ref()) {
        let mut values = if ctx.statement.allows(FastPath::RowLookups) {
            view.batch_get_with_rows(entries.clone()).await?
        } else {
            view.batch_get(entries.clone()).await?
        };
        for entry in entries {
            if let Some(value) = values.remove(&entry) {
                let handle = handle_of_entry(&get.access.table, index, &entry, &value)?;
                let key = row_key(table_of_key(&entry), &handle);
                if seen.insert(key.clone()) {
                    let row = values.remove(&key);
                    slots.push((key, row));
                }
            }
        }
    }
    Ok(slots)
}
