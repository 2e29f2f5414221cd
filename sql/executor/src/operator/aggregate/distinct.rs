//! DISTINCT that returns each row as soon as it is first seen, so that a LIMIT can stop its input early.

use ahash::AHashSet;
use arrow::array::BooleanArray;
use arrow::compute::filter_record_batch;
use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_base::Reservation;
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_operators::store_plan::aggregate::{AggregatePhase, Grouping};
use rutile_types::FieldType;

use super::{in_plan_order, keys, spilling};
use crate::operator::{ExecContext, RowStream};

/// Estimated overhead per row in the set of seen rows.
const SEEN_ROW_BYTES: usize = 48;
/// Size of the set of seen rows above which the rest of the input goes to an operator that can spill.
const SEEN_BYTES_MAX: usize = 256 << 10;

/// A set of rows, which are compared as SQL compares them.
pub(crate) struct SeenRows {
    columns: Vec<Expr>,
    keys: AHashSet<Box<[u8]>>,
    memory: Reservation,
}

impl SeenRows {
    pub(crate) fn new<'t>(types: impl Iterator<Item = &'t FieldType>, ctx: &ExecContext) -> SeenRows {
        SeenRows {
            columns: types.enumerate().map(|(position, ty)| Expr::column(position, "", ty.clone())).collect(),
            keys: AHashSet::new(),
            memory: ctx.statement.memory.reserve(),
        }
    }

    /// Adds the rows of a batch to the set, and returns those that were new.
    ///
    /// # Errors
    ///
    /// Fails if the memory quota is exceeded.
    pub(crate) fn insert(&mut self, batch: &RecordBatch, ctx: &ExecContext) -> Result<RecordBatch> {
        let mut is_new = Vec::with_capacity(batch.num_rows());
        let mut bytes = 0;
        for key in &keys(&self.columns, batch.columns(), batch, ctx)? {
            let inserted = !self.keys.contains(key.data()) && self.keys.insert(key.data().into());
            bytes += if inserted { key.data().len() + SEEN_ROW_BYTES } else { 0 };
            is_new.push(inserted);
        }
        self.memory.grow(bytes)?;
        Ok(filter_record_batch(batch, &BooleanArray::from(is_new))?)
    }

    /// Returns the rows of a batch that are not in the set.
    fn unseen(&self, batch: &RecordBatch, ctx: &ExecContext) -> Result<RecordBatch> {
        let keys = keys(&self.columns, batch.columns(), batch, ctx)?;
        let is_new: Vec<bool> = keys.iter().map(|key| !self.keys.contains(key.data())).collect();
        Ok(filter_record_batch(batch, &BooleanArray::from(is_new))?)
    }
}

/// Removes the duplicates from `rows`, without reading ahead until the set of seen rows is full.
pub(super) fn incremental(
    rows: RowStream,
    seen: SeenRows,
    schema: SchemaRef,
    ctx: &ExecContext,
) -> RowStream {
    let state = Some(Box::new((rows, seen, schema, ctx.clone())));
    let parts = futures::stream::try_unfold(state, |state| async move {
        let Some(mut state) = state else { return Ok::<_, Error>(None) };
        let (rows, seen, _, ctx) = &mut *state;
        if seen.memory.bytes() > SEEN_BYTES_MAX {
            let (rows, seen, schema, ctx) = *state;
            return Ok(Some((remaining(rows, seen, schema, ctx).await?, None)));
        }
        let Some(batch) = rows.try_next().await? else { return Ok(None) };
        let new = futures::stream::iter([seen.insert(&batch, ctx)]).boxed();
        Ok(Some((new, Some(state))))
    });
    parts.try_flatten().boxed()
}

/// Returns the distinct `rows` that have not been seen.
async fn remaining(
    rows: RowStream,
    seen: SeenRows,
    schema: SchemaRef,
    ctx: ExecContext,
) -> Result<RowStream> {
    let grouping = Grouping::new(&seen.columns, &[], &schema, &ctx.eval)?;
    let groups = spilling(&grouping, AggregatePhase::Complete, rows, &ctx).await?;
    let groups = in_plan_order(groups, grouping.order().to_vec(), schema);
    Ok(groups.map(move |batch| seen.unseen(&batch?, &ctx)).boxed())
}
