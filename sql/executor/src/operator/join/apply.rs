//! The Apply operator: runs a correlated subquery or lateral derived table once per outer row.

use std::collections::HashMap;
use std::sync::Arc;

use arrow::array::{UInt32Array, new_null_array};
use arrow::compute::{concat_batches, take};
use arrow::record_batch::RecordBatch;
use futures::StreamExt;
use parking_lot::Mutex;
use rutile_expr::array::{ColumnBuilder, datum_at};
use rutile_expr::types::Datum;

use crate::operator;
use crate::operator::explain::Originals;
use crate::operator::filter;
use crate::operator::{ExecContext, RowStream, subquery_value};
use rutile_error::Result;
use rutile_planner::plan::physical::Apply;
use rutile_planner::plan::{ApplyKind, SchemaRef};

/// Maximum number of cached subquery results.
const ANSWERS_MAX: usize = 4096;

/// Maximum number of outer rows whose inner rows are buffered at a time.
const OUTER_ROWS_MAX: usize = 64;

pub(crate) fn open(apply: &Apply, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let outer = operator::open(&apply.outer, ctx)?;
    let copy = Arc::new(apply.clone());
    if let Some(profile) = &ctx.profile {
        profile.add_copy(&Originals::of(&apply.inner), &copy.inner);
    }
    let apply = copy;
    let (schema, ctx) = (Arc::clone(schema), ctx.clone());
    let kind = match apply.kind {
        ApplyKind::Value(kind) => kind,
        ApplyKind::Rows { optional } => return Ok(open_rows(outer, apply, optional, schema, ctx)),
    };
    // Cache the results by the debug representation of the correlated values.
    let known: Arc<Mutex<HashMap<String, Datum>>> = Arc::default();
    let rows = outer.then(move |batch| {
        let (apply, schema, ctx) = (Arc::clone(&apply), Arc::clone(&schema), ctx.clone());
        let known = Arc::clone(&known);
        async move {
            let batch = batch?;
            let ty = &schema.columns[schema.len() - 1].ty;
            let mut values = ColumnBuilder::new(ty, batch.num_rows());
            for row in 0..batch.num_rows() {
                ctx.statement.check_cancelled()?;
                let outer = outer_values(&apply, &batch, row);
                let key = format!("{outer:?}");
                let before = known.lock().get(&key).cloned();
                if let Some(value) = before {
                    values.push(&value)?;
                    continue;
                }
                let slots = apply.bindings.iter().map(|(_, slot)| *slot);
                let inner = ctx.with_params(slots.zip(outer));
                let value = Box::pin(subquery_value(&apply.inner, kind, &inner)).await?;
                values.push(&value)?;
                let mut known = known.lock();
                if known.len() >= ANSWERS_MAX {
                    known.clear();
                }
                known.insert(key, value);
            }
            let mut columns = batch.columns().to_vec();
            columns.push(values.finish());
            filter::batch(&schema.arrow(), columns, batch.num_rows())
        }
    });
    Ok(rows.boxed())
}

/// Returns the correlated values of an outer row.
fn outer_values(apply: &Apply, batch: &RecordBatch, row: usize) -> Vec<Datum> {
    let value = |place: usize| datum_at(batch.column(place), &apply.outer.schema.columns[place].ty, row);
    apply.bindings.iter().map(|(place, _)| value(*place)).collect()
}

/// Runs a lateral join: appends each inner row to a copy of its outer row.
fn open_rows(
    outer: RowStream,
    apply: Arc<Apply>,
    optional: bool,
    schema: SchemaRef,
    ctx: ExecContext,
) -> RowStream {
    let few = outer.flat_map(|batch| {
        let parts = match batch {
            Ok(batch) => (0..batch.num_rows())
                .step_by(OUTER_ROWS_MAX)
                .map(|from| Ok(batch.slice(from, OUTER_ROWS_MAX.min(batch.num_rows() - from))))
                .collect(),
            Err(error) => vec![Err(error)],
        };
        futures::stream::iter(parts)
    });
    let joined = few.then(move |batch| {
        let (apply, schema, ctx) = (Arc::clone(&apply), Arc::clone(&schema), ctx.clone());
        async move { join_rows(&apply, optional, batch?, &schema, &ctx).await }
    });
    joined.boxed()
}

async fn join_rows(
    apply: &Apply,
    optional: bool,
    batch: RecordBatch,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RecordBatch> {
    let inner_schema = apply.inner.schema.arrow();
    let (mut places, mut found) = (Vec::new(), Vec::new());
    for row in 0..batch.num_rows() {
        ctx.statement.check_cancelled()?;
        let slots = apply.bindings.iter().map(|(_, slot)| *slot);
        let inner = ctx.with_params(slots.zip(outer_values(apply, &batch, row)));
        let before = places.len();
        let mut rows = operator::open(&apply.inner, &inner)?;
        while let Some(part) = rows.next().await {
            let part = part?;
            places.resize(places.len() + part.num_rows(), row as u32);
            found.push(part);
        }
        if optional && places.len() == before {
            let nulls = inner_schema.fields().iter().map(|field| new_null_array(field.data_type(), 1));
            found.push(filter::batch(&inner_schema, nulls.collect(), 1)?);
            places.push(row as u32);
        }
    }
    let rows = places.len();
    let places = UInt32Array::from(places);
    let copies = batch.columns().iter().map(|column| Ok(take(column, &places, None)?));
    let mut columns = copies.collect::<Result<Vec<_>>>()?;
    columns.extend(concat_batches(&inner_schema, &found)?.columns().iter().cloned());
    filter::batch(&schema.arrow(), columns, rows)
}
