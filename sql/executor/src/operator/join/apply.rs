//! The Apply operator: runs a correlated subquery or lateral derived table once per outer row.

use std::sync::Arc;

use arrow::array::new_null_array;
use arrow::compute::concat_batches;
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::Result;
use rutile_planner::plan::physical::{PhysicalApply, PhysicalPlan};
use rutile_planner::plan::{ApplyKind, SchemaRef};
use rutile_types::array::{ColumnBuilder, datum_at};
use rutile_types::batch_size::{BATCH_BYTES_MAX, BATCH_ROWS_MAX, string_bytes};
use rutile_types::{Datum, array};

use crate::operator;
use crate::operator::explain::OriginalNodes;
use crate::operator::subquery::ResultCache;
use crate::operator::{ExecContext, RowStream, filter, row_wise};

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
    let kind = &apply.kind;
    let apply = copy;
    let schema = Arc::clone(schema);
    let ctx = ctx.without_demand();
    let kind = match *kind {
        ApplyKind::Value(kind) => kind,
        ApplyKind::Rows { optional } => return Ok(open_rows(outer, apply, optional, schema, ctx)),
    };
    let cache: Arc<ResultCache> = Arc::default();
    let rows = outer.then(move |batch| {
        let apply = Arc::clone(&apply);
        let schema = Arc::clone(&schema);
        let ctx = ctx.clone();
        let cache = Arc::clone(&cache);
        async move {
            let batch = batch?;
            let ty = &schema.columns[schema.len() - 1].ty;
            let slots: Vec<usize> = apply.bindings.iter().map(|(_, slot)| *slot).collect();
            let mut values = ColumnBuilder::new(ty, batch.num_rows());
            let mut reservation = ctx.statement.memory.reserve();
            for row in 0..batch.num_rows() {
                ctx.statement.check_cancelled()?;
                let outer = outer_values(&apply, &batch, row);
                let value = cache.get_or_run(&apply.inner, kind, &slots, outer, &ctx).await?;
                reservation.grow(value.as_bytes().map_or(0, <[u8]>::len))?;
                values.push(&value)?;
            }
            let mut columns = batch.columns().to_vec();
            columns.push(values.finish());
            array::from_arrays(&schema.arrow(), columns, batch.num_rows())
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
    let joined = outer.map_ok(move |outer| {
        let apply = Arc::clone(&apply);
        let schema = Arc::clone(&schema);
        let ctx = ctx.clone();
        let join = LateralJoin { apply, optional, schema, ctx, outer, row: 0, inner: None };
        futures::stream::try_unfold(join, LateralJoin::next_rows).try_flatten()
    });
    joined.try_flatten().boxed()
}

/// The lateral join of one batch of outer rows.
struct LateralJoin {
    apply: Arc<Subplan>,
    optional: bool,
    schema: SchemaRef,
    ctx: ExecContext,
    outer: RecordBatch,
    /// The first outer row that is not finished.
    row: usize,
    /// The remaining inner rows of that row, after its first batch.
    inner: Option<RowStream>,
}

impl LateralJoin {
    /// Reads about one batch of inner rows, and joins them.
    async fn next_rows(mut self) -> Result<Option<(RowStream, LateralJoin)>> {
        let inner_schema = self.apply.inner.schema.arrow();
        let mut positions = Vec::new();
        let mut batches = Vec::new();
        let mut bytes = 0;
        while self.row < self.outer.num_rows() && positions.len() < BATCH_ROWS_MAX && bytes < BATCH_BYTES_MAX
        {
            let position = self.row as u32;
            let is_first = self.inner.is_none();
            let mut rows = match self.inner.take() {
                Some(rows) => rows,
                None => self.open_inner()?,
            };
            let batch = if let Some(batch) = rows.try_next().await? {
                self.inner = Some(rows);
                batch
            } else {
                self.row += 1;
                if !(is_first && self.optional) {
                    continue;
                }
                let nulls = inner_schema.fields().iter().map(|field| new_null_array(field.data_type(), 1));
                array::from_arrays(&inner_schema, nulls.collect(), 1)?
            };
            positions.resize(positions.len() + batch.num_rows(), position);
            bytes += string_bytes(batch.columns());
            batches.push(batch);
        }
        if batches.is_empty() {
            return Ok(None);
        }
        let inner = concat_batches(&inner_schema, &batches)?.columns().to_vec();
        let rows = filter::append_to_copies(self.outer.clone(), positions, inner, self.schema.arrow());
        Ok(Some((rows, self)))
    }

    /// Returns the inner rows of the current outer row, without empty batches.
    fn open_inner(&self) -> Result<RowStream> {
        self.ctx.statement.check_cancelled()?;
        let slots = self.apply.bindings.iter().map(|(_, slot)| *slot);
        let ctx = self.ctx.with_params(slots.zip(outer_values(&self.apply, &self.outer, self.row)));
        let rows = operator::open(&self.apply.inner, &ctx)?;
        Ok(rows.try_filter(|batch| std::future::ready(batch.num_rows() > 0)).boxed())
    }
}
