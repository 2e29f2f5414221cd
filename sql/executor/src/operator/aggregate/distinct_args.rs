//! COUNT, SUM and AVG with DISTINCT.
//!
//! An argument that its group has had before is replaced by NULL, which these functions ignore. The rows are
//! then aggregated as without DISTINCT. None is dropped or moved, so other aggregates are not affected. The
//! operator `MarkDistinct` of Trino works in the same way.

use arrow::compute::{not, nullif, partition};
use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::Expr;
use rutile_operators::store_plan::aggregate::ComputedInput;
use rutile_types::array;

use crate::operator::row_set::RowSet;
use crate::operator::{ExecContext, RowStream};

/// Replaces the repeated arguments in `rows`, which have the columns of `input`. `is_streaming` says that the
/// rows of a group are adjacent.
pub(super) fn open(
    rows: RowStream,
    input: &ComputedInput,
    is_streaming: bool,
    ctx: &ExecContext,
) -> RowStream {
    if input.distinct_args.is_empty() {
        return rows;
    }
    let column = |position: usize| Expr::column(position, "", input.exprs[position].field_type().clone());
    let new_set =
        |arg: usize| (arg, RowSet::new((0..input.key_count).chain([arg]).map(column).collect(), ctx));
    let state = Box::new(Deduplicator {
        rows,
        seen: input.distinct_args.iter().copied().map(new_set).collect(),
        sorted_key_count: if is_streaming { input.key_count } else { 0 },
        ctx: ctx.clone(),
    });
    let batches = futures::stream::try_unfold(state, |mut state| async move {
        let batch = state.next_batch().await?;
        Ok::<_, Error>(batch.map(|batch| (batch, state)))
    });
    batches.boxed()
}

struct Deduplicator {
    rows: RowStream,
    /// The position of each DISTINCT argument, and its values so far, together with the keys of their groups.
    seen: Vec<(usize, RowSet)>,
    /// The number of group keys if the rows of a group are adjacent, and otherwise 0.
    sorted_key_count: usize,
    ctx: ExecContext,
}

impl Deduplicator {
    async fn next_batch(&mut self) -> Result<Option<RecordBatch>> {
        let Some(batch) = self.rows.try_next().await? else { return Ok(None) };
        self.ctx.wait_for_memory().await?;
        let open_group = last_of_several_groups(&batch, self.sorted_key_count)?;
        let mut columns = batch.columns().to_vec();
        for (arg, seen) in &mut self.seen {
            let is_new = seen.insert(&batch, &self.ctx).await?;
            columns[*arg] = nullif(batch.column(*arg).as_ref(), &not(&is_new)?)?;
            if let Some(rows) = &open_group {
                // The earlier groups are complete.
                seen.clear();
                seen.insert(rows, &self.ctx).await?;
            }
        }
        Ok(Some(array::from_arrays(&batch.schema(), columns, batch.num_rows())?))
    }
}

/// Returns the last run of rows that are equal in the first `key_count` columns, unless that is the whole
/// batch.
fn last_of_several_groups(batch: &RecordBatch, key_count: usize) -> Result<Option<RecordBatch>> {
    if key_count == 0 {
        return Ok(None);
    }
    let last = partition(&batch.columns()[..key_count])?.ranges().pop();
    Ok(last.filter(|run| run.start > 0).map(|run| batch.slice(run.start, run.len())))
}
