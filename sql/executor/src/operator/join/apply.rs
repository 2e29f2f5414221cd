//! The Apply operator: runs a correlated subquery or lateral derived table once per outer row.

use std::sync::Arc;

use arrow::array::new_null_array;
use arrow::compute::concat_batches;
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::Result;
use rutile_planner::plan::physical::{PhysicalApply, PhysicalPlan};
use rutile_planner::plan::{ApplyKind, SchemaRef, SubqueryKind};
use rutile_types::array::{ColumnBuilder, datum_at};
use rutile_types::batch_size::{BATCH_BYTES_MAX, BATCH_ROWS_MAX, string_bytes};
use rutile_types::{Datum, array};

use super::fallback::AdaptiveJoin;
use crate::operator;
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
    schema: SchemaRef,
    adaptive: Option<Arc<AdaptiveJoin>>,
    /// The values of a subquery.
    results: ResultCache,
    ctx: ExecContext,
}

impl Subplan {
    /// Counts the cost of `runs` runs, which began when the statement had examined `examined_before` rows.
    fn spend(&self, runs: usize, examined_before: u64) {
        if let Some(join) = &self.adaptive {
            join.spend(runs, self.ctx.eval.stage.examined().saturating_sub(examined_before));
        }
    }
}

pub(crate) fn open(apply: &PhysicalApply, plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowStream> {
    let kind = apply.kind;
    let mut outer = match kind {
        ApplyKind::Value(_) => operator::open(&apply.outer, ctx)?,
        ApplyKind::Rows { .. } => operator::open(&apply.outer, &ctx.with_fan_out())?,
    };
    let adaptive = AdaptiveJoin::new(apply.fallback.as_ref(), plan, &apply.outer, ctx);
    if matches!(kind, ApplyKind::Rows { .. }) || ctx.rows_wanted.is_some() {
        outer = row_wise::in_slices(outer, OUTER_ROWS_MAX, ctx);
    } else if adaptive.is_some() {
        // The cost is checked between batches, so the first ones must be small.
        outer = row_wise::in_slices(outer, BATCH_ROWS_MAX, ctx);
    }
    if let Some(join) = &adaptive {
        outer = join.watch(outer, &[]);
    }
    let subplan = Arc::new(Subplan {
        inner: (*apply.inner).clone(),
        bindings: apply.bindings.clone(),
        outer_schema: Arc::clone(&apply.outer.schema),
        schema: Arc::clone(&plan.schema),
        adaptive,
        results: ResultCache::default(),
        ctx: if apply.follows_inner { ctx.clone() } else { ctx.without_demand() },
    });
    let joined = outer.map(move |outer| {
        let outer = outer?;
        if let Some(joined) = subplan.adaptive.as_ref().and_then(|join| join.join(&outer)) {
            return joined;
        }
        let apply = Arc::clone(&subplan);
        Ok(match kind {
            ApplyKind::Value(kind) => futures::stream::once(append_values(apply, kind, outer)).boxed(),
            ApplyKind::Rows { optional } => {
                let join = LateralJoin { apply, optional, outer, row: 0, inner: None };
                futures::stream::try_unfold(join, LateralJoin::next_rows).try_flatten().boxed()
            }
        })
    });
    Ok(joined.try_flatten().boxed())
}

/// Appends the value of a subquery to each outer row.
async fn append_values(apply: Arc<Subplan>, kind: SubqueryKind, outer: RecordBatch) -> Result<RecordBatch> {
    let Subplan { schema, ctx, .. } = &*apply;
    let slots: Vec<usize> = apply.bindings.iter().map(|(_, slot)| *slot).collect();
    let mut values = ColumnBuilder::new(&schema.columns[schema.len() - 1].ty, outer.num_rows());
    let mut reservation = ctx.statement.memory.reserve();
    let examined_before = ctx.eval.stage.examined();
    let runs_before = apply.results.runs();
    for row in 0..outer.num_rows() {
        ctx.statement.check_cancelled()?;
        let value = apply
            .results
            .get_or_run(&apply.inner, kind, &slots, outer_values(&apply, &outer, row), ctx)
            .await?;
        reservation.grow(value.as_bytes().map_or(0, <[u8]>::len))?;
        values.push(&value)?;
    }
    apply.spend(apply.results.runs() - runs_before, examined_before);
    let mut columns = outer.columns().to_vec();
    columns.push(values.finish());
    array::from_arrays(&schema.arrow(), columns, outer.num_rows())
}

/// Returns the correlated values of an outer row.
fn outer_values(apply: &Subplan, batch: &RecordBatch, row: usize) -> Vec<Datum> {
    let value =
        |position: usize| datum_at(batch.column(position), &apply.outer_schema.columns[position].ty, row);
    apply.bindings.iter().map(|(position, _)| value(*position)).collect()
}

/// The lateral join of one batch of outer rows, which appends each inner row to a copy of its outer row.
struct LateralJoin {
    apply: Arc<Subplan>,
    optional: bool,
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
        let rows_max = if self.apply.ctx.has_demand() { 1 } else { BATCH_ROWS_MAX };
        let first_row = self.row;
        let examined_before = self.apply.ctx.eval.stage.examined();
        while self.row < self.outer.num_rows() && positions.len() < rows_max && bytes < BATCH_BYTES_MAX {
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
        self.apply.spend(self.row - first_row, examined_before);
        if batches.is_empty() {
            return Ok(None);
        }
        let inner = concat_batches(&inner_schema, &batches)?.columns().to_vec();
        let rows = filter::append_to_copies(self.outer.clone(), positions, inner, self.apply.schema.arrow());
        Ok(Some((rows, self)))
    }

    /// Returns the inner rows of the current outer row, without empty batches.
    fn open_inner(&self) -> Result<RowStream> {
        self.apply.ctx.statement.check_cancelled()?;
        let slots = self.apply.bindings.iter().map(|(_, slot)| *slot);
        let ctx = self.apply.ctx.with_params(slots.zip(outer_values(&self.apply, &self.outer, self.row)));
        let rows = operator::open(&self.apply.inner, &ctx)?;
        Ok(rows.try_filter(|batch| std::future::ready(batch.num_rows() > 0)).boxed())
    }
}
