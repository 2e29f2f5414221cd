//! Point get: reads one row of a snapshot by primary or unique key, without an operator tree.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_client::ReadView;
use rutile_expr::types::Datum;

use super::row_batch::BatchDecoder;
use super::{key_ranges, partitions};
use crate::operator::filter;
use crate::operator::{ExecContext, RowStream};
use rutile_catalog::model::{HandleKind, TableInfo};
use rutile_catalog::table::index::{handle_of_entry, handle_of_values, unique_key};
use rutile_catalog::table::row::{Handle, row_key};
use rutile_error::Result;
use rutile_planner::plan::SchemaRef;
use rutile_planner::plan::physical::{PointGet, PointKey};

/// Opens a point get as a node of a larger plan.
pub(crate) fn open(get: &PointGet, schema: &SchemaRef, ctx: &ExecContext) -> RowStream {
    let (get, schema, ctx) = (get.clone(), Arc::clone(schema), ctx.clone());
    futures::stream::once(async move { run(&get, &schema, &ctx, false).await })
        .filter_map(|row| async move { row.transpose() })
        .boxed()
}

/// Returns the row, if it exists and passes the filter. If `is_whole_statement` is true, the get may read the
/// latest version without a timestamp.
///
/// # Errors
///
/// Fails if the read fails, or an expression cannot be evaluated.
pub async fn run(
    get: &PointGet,
    schema: &SchemaRef,
    ctx: &ExecContext,
    is_whole_statement: bool,
) -> Result<Option<RecordBatch>> {
    let Some(values) = key_values(&get.access.table, &get.key, ctx)? else { return Ok(None) };
    let columns = key_columns(&get.access.table, &get.key);
    let Some(table) = partitions::physical_table(&get.access, columns, &values)? else { return Ok(None) };
    let newest =
        if is_whole_statement && get.key.index.is_none() { ctx.statement.txn.latest_view() } else { None };
    let view = match newest {
        Some(view) => view,
        None => ctx.view().await?,
    };
    let Some(handle) = find_handle(table, &get.key, &values, &view).await? else { return Ok(None) };
    let key = row_key(table.id, &handle);
    let value = read(&view, &key).await?;
    let Some(value) = value else { return Ok(None) };
    let input = get.columns.arrow();
    let mut decoder = BatchDecoder::for_rows(&get.access, input, &ctx.eval, 1)?;
    let mut row = decoder.decode_one(&key, &value)?;
    if !get.filter.is_empty() {
        row = filter::filter(row, &get.filter, &ctx.eval)?;
        if row.num_rows() == 0 {
            return Ok(None);
        }
    }
    match &get.project {
        Some(exprs) => Ok(Some(filter::project(&row, exprs, &schema.arrow(), &ctx.eval)?)),
        None => Ok(Some(row)),
    }
}

async fn read(view: &ReadView, key: &Bytes) -> Result<Option<Bytes>> {
    match view.try_get(key) {
        Some(value) => Ok(value),
        None => Ok(view.get(key).await?),
    }
}

/// Returns the row's handle, looking it up in the unique index if necessary.
async fn find_handle(
    table: &TableInfo,
    key: &PointKey,
    values: &[Datum],
    view: &ReadView,
) -> Result<Option<Handle>> {
    let Some(index) = &key.index else { return handle_of_values(table, values) };
    let Some(entry_key) = unique_key(table, index, values)? else { return Ok(None) };
    let entry = read(view, &entry_key).await?;
    entry.map(|value| handle_of_entry(table, index, &entry_key, &value)).transpose()
}

/// Returns the offsets of a key's columns.
pub(crate) fn key_columns<'t>(table: &'t TableInfo, key: &'t PointKey) -> impl Iterator<Item = usize> + 't {
    let handle = match table.handle {
        HandleKind::Int { offset } if key.index.is_none() => Some(offset),
        _ => None,
    };
    let index = key.index.as_ref().or_else(|| table.primary()).filter(|_| handle.is_none());
    handle.into_iter().chain(index.into_iter().flat_map(|index| &index.columns).map(|part| part.offset))
}

/// Returns a key's values in storage form, or `None` if no row can have them.
pub(crate) fn key_values(table: &TableInfo, key: &PointKey, ctx: &ExecContext) -> Result<Option<Vec<Datum>>> {
    let mut values = Vec::with_capacity(key.values.len());
    for (offset, value) in key_columns(table, key).zip(&key.values) {
        let value = value.eval_scalar(&ctx.eval)?;
        match key_ranges::point_value(value, &table.columns[offset].ty) {
            Some(value) => values.push(value),
            None => return Ok(None),
        }
    }
    Ok(Some(values))
}
