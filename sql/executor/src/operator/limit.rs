//! The LIMIT operator.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, Expr};
use rutile_planner::context::FastPath;
use rutile_planner::plan::logical::LimitClause;
use rutile_planner::plan::physical::{PhysicalNode, PhysicalPlan};
use rutile_types::Datum;

use super::{ExecContext, RowStream, demand};
use crate::context::StatementContext;

/// The number of rows to skip and the number to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    pub skip: usize,
    pub count: usize,
}

impl Bounds {
    /// Returns the number of rows that the input must produce.
    pub fn fetch(self) -> usize {
        self.skip.saturating_add(self.count)
    }
}

/// Evaluates a LIMIT clause for this execution.
///
/// # Errors
///
/// Fails with `WrongArguments` if the offset or count is not a non-negative integer.
pub fn bounds(limit: &LimitClause, eval: &EvalContext) -> Result<Bounds> {
    let number = |expr: &Option<Expr>, default: usize| match expr {
        None => Ok(default),
        Some(expr) => rows(&expr.eval_scalar(eval)?),
    };
    Ok(Bounds { skip: number(&limit.offset, 0)?, count: number(&limit.count, usize::MAX)? })
}

fn rows(value: &Datum) -> Result<usize> {
    let number = match value {
        Datum::Null => Some(0),
        Datum::String(text) => text.parse().ok(),
        Datum::Bytes(bytes) => String::from_utf8_lossy(bytes).parse().ok(),
        other => other.as_u64(),
    };
    let number = number.ok_or_else(|| Error::WrongArguments { to: "LIMIT".to_owned() })?;
    Ok(usize::try_from(number).unwrap_or(usize::MAX))
}

/// The rows of an OFFSET that remain to be skipped. A reader may skip some without decoding them or looking
/// them up, and an index join without joining them. Each does so only before it returns its first batch. The
/// LIMIT operator discards the rest.
#[derive(Clone)]
pub(crate) struct Offset(Arc<AtomicUsize>);

impl Offset {
    pub(crate) fn rows_left(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn record_skipped(&self, rows: usize) {
        self.0.fetch_sub(rows, Ordering::Relaxed);
    }

    /// Discards rows from the start of a stream until no rows of the offset remain to be skipped.
    pub(crate) fn discard_from(self, rows: RowStream) -> RowStream {
        let rest = move |batch: RecordBatch| {
            let skipped = self.rows_left().min(batch.num_rows());
            self.record_skipped(skipped);
            let len = batch.num_rows() - skipped;
            std::future::ready(Ok::<_, Error>((len > 0).then(|| batch.slice(skipped, len))))
        };
        rows.try_filter_map(rest).boxed()
    }
}

pub(crate) fn open(input: &PhysicalPlan, clause: &LimitClause, ctx: &ExecContext) -> Result<RowStream> {
    let bounds = bounds(clause, &ctx.eval)?;
    if bounds.skip == 0 && ctx.offset.is_none() {
        return Ok(apply(demand::open(input, bounds.fetch(), ctx)?, clause, bounds, ctx));
    }
    let can_skip = bounds.count > 0 && takes_offset(input) && ctx.statement.allows(FastPath::OffsetSkipping);
    let offset = match bounds.skip {
        _ if !can_skip => None,
        // This LIMIT has no offset. The offset of an enclosing LIMIT is passed on if it is less than this
        // LIMIT's row count.
        0 => ctx.offset.clone().filter(|offset| offset.rows_left() < bounds.count),
        rows => Some(Offset(Arc::new(AtomicUsize::new(rows)))),
    };
    let input = demand::open(input, bounds.fetch(), &ExecContext { offset: offset.clone(), ..ctx.clone() })?;
    let Some(offset) = offset else { return Ok(apply(input, clause, bounds, ctx)) };
    let mut input = input.fuse();
    let rows_to_skip = offset.rows_left();
    let statement = clause.counts_skipped.then(|| Arc::clone(&ctx.statement));
    let rows = async move {
        let first = input.try_next().await?;
        let rows = futures::stream::iter(first.map(Ok)).chain(input);
        let skipped = rows_to_skip - offset.rows_left();
        let left = match bounds.skip {
            0 => Bounds { skip: 0, count: bounds.count - skipped },
            skip => Bounds { skip: skip - skipped, count: bounds.count },
        };
        Ok::<_, Error>(limited_after(rows.boxed(), left, skipped, statement))
    };
    Ok(futures::stream::once(rows).try_flatten().boxed())
}

/// Returns whether a plan may be opened with an [`Offset`]: it leads to a reader or a join that can skip
/// rows, through operators that neither filter nor reorder them.
pub(crate) fn takes_offset(plan: &PhysicalPlan) -> bool {
    if plan.access().is_some_and(|access| access.lock.is_some()) {
        return false;
    }
    match &plan.node {
        PhysicalNode::Project { input, exprs } => !exprs.iter().any(Expr::is_row_wise) && takes_offset(input),
        PhysicalNode::Gather(gather) => takes_offset(&gather.input),
        PhysicalNode::Limit { input, .. } => takes_offset(input),
        PhysicalNode::IndexJoin(join) => {
            let mut conditions = join.on.iter().flat_map(|(outer, inner)| [outer, inner]).chain(&join.filter);
            join.is_one_to_one && !conditions.any(Expr::is_row_wise) && !plan.locks_rows()
        }
        PhysicalNode::TableReader(reader) => reader.filter.is_empty(),
        PhysicalNode::IndexReader(reader) => reader.filter.is_empty(),
        PhysicalNode::IndexLookup(reader) => {
            reader.filter.is_empty() && reader.merged_reads.is_empty() && reader.index.is_ordered()
        }
        _ => false,
    }
}

/// Applies `clause`, which evaluated to `bounds`, and records the rows for FOUND_ROWS() if it asks for that.
pub fn apply(input: RowStream, clause: &LimitClause, bounds: Bounds, ctx: &ExecContext) -> RowStream {
    limited_after(input, bounds, 0, clause.counts_skipped.then(|| Arc::clone(&ctx.statement)))
}

/// Returns the rows within `bounds`. If there is a statement, records all rows that were read for its
/// FOUND_ROWS(), including the `skipped` rows that the input left out.
fn limited_after(
    input: RowStream,
    bounds: Bounds,
    skipped: usize,
    statement: Option<Arc<StatementContext>>,
) -> RowStream {
    let Some(statement) = statement else { return limited(input, bounds) };
    let fetched = limited(input, Bounds { skip: 0, count: bounds.fetch() });
    count_found_rows(fetched, bounds, skipped as u64, statement)
}

/// Returns the rows within `bounds`, and drops the input once there are enough.
fn limited(input: RowStream, bounds: Bounds) -> RowStream {
    let state = (input, bounds.skip, bounds.count);
    futures::stream::try_unfold(state, |(mut input, mut skip, mut remaining)| async move {
        while remaining > 0 {
            let Some(batch) = input.next().await else { break };
            let batch: RecordBatch = batch?;
            let rows = batch.num_rows();
            if skip >= rows {
                skip -= rows;
                continue;
            }
            let len = (rows - skip).min(remaining);
            let part = batch.slice(skip, len);
            remaining -= len;
            skip = 0;
            return Ok(Some((part, (input, skip, remaining))));
        }
        Ok(None)
    })
    .boxed()
}

/// Returns the rows within `bounds`, then counts the remaining rows for SQL_CALC_FOUND_ROWS.
pub fn limit_with_found_rows(
    input: RowStream,
    bounds: Bounds,
    statement: Arc<StatementContext>,
) -> RowStream {
    count_found_rows(input, bounds, 0, statement)
}

fn count_found_rows(
    input: RowStream,
    bounds: Bounds,
    found_before: u64,
    statement: Arc<StatementContext>,
) -> RowStream {
    let state = (input, bounds.skip, bounds.count, found_before);
    futures::stream::try_unfold(state, move |(mut input, mut skip, mut remaining, mut found_rows)| {
        let statement = Arc::clone(&statement);
        async move {
            while let Some(batch) = input.next().await {
                let batch: RecordBatch = batch?;
                let rows = batch.num_rows();
                found_rows += rows as u64;
                let from = skip.min(rows);
                let len = (rows - from).min(remaining);
                skip -= from;
                remaining -= len;
                if len > 0 {
                    return Ok(Some((batch.slice(from, len), (input, skip, remaining, found_rows))));
                }
            }
            statement.effects.set_found_rows(found_rows);
            Ok(None)
        }
    })
    .boxed()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::Int64Array;
    use arrow::datatypes::{DataType, Field, Schema};

    use super::*;

    #[tokio::test]
    async fn offset_and_count_span_batches() {
        let schema = Arc::new(Schema::new(vec![Field::new("a", DataType::Int64, true)]));
        let batch = |values: Vec<i64>| {
            RecordBatch::try_new(schema.clone(), vec![Arc::new(Int64Array::from(values))])
                .map_err(Error::from)
        };
        let batches = vec![batch(vec![1, 2]), batch(vec![3, 4, 5]), batch(vec![6])];
        let input = futures::stream::iter(batches).boxed();
        let out: Vec<_> = limited(input, Bounds { skip: 1, count: 3 }).collect().await;
        let values: Vec<i64> = out
            .into_iter()
            .flat_map(|b| {
                let b = b.expect("a batch");
                let array = b.column(0).as_any().downcast_ref::<Int64Array>().expect("integers").clone();
                array.values().to_vec()
            })
            .collect();
        assert_eq!(values, [2, 3, 4]);
    }
}
