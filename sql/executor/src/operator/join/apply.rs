//! The Apply operator: runs a correlated subquery or lateral derived table once per outer row.

use std::sync::Arc;

use arrow::array::{UInt32Array, new_null_array};
use arrow::compute::{concat_batches, take};
use arrow::record_batch::RecordBatch;
use futures::StreamExt;
use rutile_expr::array::{ColumnBuilder, datum_at};
use rutile_expr::types::Datum;

use crate::operator;
use crate::operator::explain::OriginalNodes;
use crate::operator::subquery::ResultCache;
use crate::operator::{ExecContext, RowStream};
use crate::operator::{filter, row_wise};
use rutile_error::Result;
use rutile_planner::plan::physical::{PhysicalApply, PhysicalPlan};
use rutile_planner::plan::{ApplyKind, SchemaRef};

/// Maximum number of outer rows whose inner rows are buffered at a time.
const OUTER_ROWS_MAX: usize = 64;

/// The plan that runs for each outer row.
struct Subplan {
    inner: PhysicalPlan,
    /// Positions of outer columns and the parameter slots they fill.
    bindings: Vec<(usize, usize)>,
    outer_schema: SchemaRef,
}

pub(crate) fn open(apply: &PhysicalApply, schema: &SchemaRef, ctx: &ExecContext) -> Result<RowStream> {
    let outer = match apply.kind {
        ApplyKind::Value(_) => operator::open(&apply.outer, ctx)?,
        ApplyKind::Rows { .. } => operator::open(&apply.outer, &ctx.with_fan_out())?,
    };
    let outer = match apply.kind {
        ApplyKind::Value(_) if ctx.rows_wanted.is_none() => outer,
        _ => row_wise::in_slices(outer, OUTER_ROWS_MAX, ctx),
    };
    let copy = Arc::new(Subplan {
        inner: (*apply.inner).clone(),
        bindings: apply.bindings.clone(),
        outer_schema: Arc::clone(&apply.outer.schema),
    });
    if let Some(profile) = &ctx.profile {
        profile.add_copy(&OriginalNodes::from_plan(&apply.inner), &copy.inner);
    }
    let (kind, apply) = (&apply.kind, copy);
    let (schema, ctx) = (Arc::clone(schema), ctx.without_demand());
    let kind = match *kind {
        ApplyKind::Value(kind) => kind,
        ApplyKind::Rows { optional } => return Ok(open_rows(outer, apply, optional, schema, ctx)),
    };
    let cache: Arc<ResultCache> = Arc::default();
    let rows = outer.then(move |batch| {
        let (apply, schema, ctx) = (Arc::clone(&apply), Arc::clone(&schema), ctx.clone());
        let cache = Arc::clone(&cache);
        async move {
            let batch = batch?;
            let ty = &schema.columns[schema.len() - 1].ty;
            let slots: Vec<usize> = apply.bindings.iter().map(|(_, slot)| *slot).collect();
            let mut values = ColumnBuilder::new(ty, batch.num_rows());
            for row in 0..batch.num_rows() {
                ctx.statement.check_cancelled()?;
                let outer = outer_values(&apply, &batch, row);
                let value = cache.get_or_run(&apply.inner, kind, &slots, outer, &ctx).await?;
                values.push(&value)?;
            }
            let mut columns = batch.columns().to_vec();
            columns.push(values.finish());
            filter::batch(&schema.arrow(), columns, batch.num_rows())
        }
    });
    Ok(rows.boxed())
}

/// Returns the correlated values of an outer row.
fn outer_values(apply: &Subplan, batch: &RecordBatch, row: usize) -> Vec<Datum> {
    let value =
        |position: usize| datum_at(batch.column(position), &apply.outer_schema.columns[position].ty, row);
    apply.bindings.iter().map(|(position, _)| value(*position)).collect()
}

/// Runs a lateral join: appends each inner row to a copy of its outer row.
fn open_rows(
    outer: RowStream,
    apply: Arc<Subplan>,
    optional: bool,
    schema: SchemaRef,
    ctx: ExecContext,
) -> RowStream {
    let joined = outer.then(move |batch| {
        let (apply, schema, ctx) = (Arc::clone(&apply), Arc::clone(&schema), ctx.clone());
        async move { join_rows(&apply, optional, batch?, &schema, &ctx).await }
    });
    joined.boxed()
}

async fn join_rows(
    apply: &Subplan,
    optional: bool,
    batch: RecordBatch,
    schema: &SchemaRef,
    ctx: &ExecContext,
) -> Result<RecordBatch> {
    let inner_schema = apply.inner.schema.arrow();
    let (mut outer_indices, mut inner_batches) = (Vec::new(), Vec::new());
    for row in 0..batch.num_rows() {
        ctx.statement.check_cancelled()?;
        let slots = apply.bindings.iter().map(|(_, slot)| *slot);
        let inner = ctx.with_params(slots.zip(outer_values(apply, &batch, row)));
        let before = outer_indices.len();
        let mut rows = operator::open(&apply.inner, &inner)?;
        while let Some(part) = rows.next().await {
            let part = part?;
            outer_indices.resize(outer_indices.len() + part.num_rows(), row as u32);
            inner_batches.push(part);
        }
        if optional && outer_indices.len() == before {
            let nulls = inner_schema.fields().iter().map(|field| new_null_array(field.data_type(), 1));
            inner_batches.push(filter::batch(&inner_schema, nulls.collect(), 1)?);
            outer_indices.push(row as u32);
        }
    }
    let rows = outer_indices.len();
    let outer_indices = UInt32Array::from(outer_indices);
    let copies = batch.columns().iter().map(|column| Ok(take(column, &outer_indices, None)?));
    let mut columns = copies.collect::<Result<Vec<_>>>()?;
    columns.extend(concat_batches(&inner_schema, &inner_batches)?.columns().iter().cloned());
    filter::batch(&schema.arrow(), columns, rows)
}
