//! Aggregation with [parallel jobs](crate::operator::parallel). The groups themselves stay in one operator,
//! which can spill, and which sees them in the same order as without jobs.
//!
//! | Input | Jobs | The statement's task |
//! |---|---|---|
//! | Few groups, and exact results | Aggregate their morsels | Merges the partial results |
//! | Otherwise | Compute the keys and arguments | Aggregates them |

use std::sync::Arc;

use arrow::datatypes::SchemaRef;
use arrow::record_batch::RecordBatch;
use futures::{FutureExt, StreamExt, TryStreamExt};
use rutile_error::Result;
use rutile_expr::{Expr, Warnings};
use rutile_operators::agg::AggregateCall;
use rutile_operators::store_plan::aggregate::{AggregatePhase, Grouping};
use rutile_operators::store_plan::can_push_down_aggregate;
use rutile_planner::plan::logical::BoundAggregateCall;
use rutile_planner::plan::physical::AggregateNode;
use rutile_types::batch_size::BATCH_ROWS_MAX;
use rutile_types::field_type::Family;

use super::{compute, distinct_args, run};
use crate::operator::parallel::{self, MORSEL_BYTES_MAX, MORSEL_ROWS_MAX};
use crate::operator::{ExecContext, RowStream};

/// Number of rows from which the size of the groups is estimated. A shorter input needs no jobs.
const SAMPLE_ROWS: usize = BATCH_ROWS_MAX;
/// Average size of the sample's groups from which partial aggregation saves more work than it adds.
const GROUP_ROWS_MIN: usize = 4;

/// Returns whether the complete stage of an aggregation should use jobs.
pub(super) fn suits(node: &AggregateNode, ctx: &ExecContext) -> bool {
    (!node.is_streaming || node.group.is_empty())
        && parallel::suits_input(&node.input, ctx)
        && parallel::can_aggregate(node)
}

/// Runs the complete stage.
pub(super) fn open(
    node: &AggregateNode,
    input: RowStream,
    schema: SchemaRef,
    ctx: &ExecContext,
) -> Result<RowStream> {
    let calls: Vec<AggregateCall> = node.calls.iter().map(BoundAggregateCall::to_agg_call).collect();
    // A floating-point result would depend on where the morsels end.
    let has_partial_stage = calls.iter().all(can_push_down_aggregate)
        && node.calls.iter().all(|call| call.output.ty.family() != Family::Double);
    let group = node.group.clone();
    let input_schema = node.input.schema.arrow();
    let ctx = ctx.clone();
    let plain = Grouping::new(&group, &calls, &input_schema, &ctx.eval)?;
    let groups = async move {
        let (sample, input) = read_sample(input).await?;
        let is_large = sample.is_some();
        if has_partial_stage && sample.is_some_and(|sample| has_few_groups(&plain, sample, &ctx)) {
            let grouping = plain.clone();
            let states = parallel::flat_map(input, MORSEL_ROWS_MAX, &ctx, move |rows, _| {
                partial(grouping.clone(), rows)
            });
            return run(plain, AggregatePhase::Final, false, states, schema, &ctx);
        }
        let computing = if is_large {
            Grouping::with_computed_input(&group, &calls, &input_schema, &ctx.eval)?
        } else {
            plain.clone()
        };
        let has_call = |exprs: &[Expr]| exprs.iter().any(|expr| matches!(expr, Expr::Call(_)));
        let (grouping, input) = match computing.computed_input().cloned() {
            Some(columns) if is_large && has_call(&columns.exprs) => {
                let shared = Arc::clone(&columns);
                let rows = parallel::flat_map(input, MORSEL_ROWS_MAX, &ctx, move |rows, ctx| {
                    Ok(compute(rows, &shared, ctx))
                });
                (computing, distinct_args::open(rows, &columns, false, &ctx))
            }
            Some(columns) if !columns.distinct_args.is_empty() => {
                (computing, distinct_args::open(compute(input, &columns, &ctx), &columns, false, &ctx))
            }
            _ => (plain, input),
        };
        run(grouping, AggregatePhase::Complete, false, input, schema, &ctx)
    };
    Ok(futures::stream::once(groups).try_flatten().boxed())
}

/// Returns the first rows unless there are no others, and the whole input.
async fn read_sample(mut input: RowStream) -> Result<(Option<Vec<RecordBatch>>, RowStream)> {
    let mut sample = Vec::new();
    let mut rows = 0;
    let mut bytes = 0;
    while rows < SAMPLE_ROWS && bytes < MORSEL_BYTES_MAX {
        let Some(batch) = input.try_next().await? else { return Ok((None, replay(sample))) };
        if batch.num_rows() > 0 {
            rows += batch.num_rows();
            bytes += parallel::batch_bytes(&batch);
            sample.push(batch);
        }
    }
    let input = replay(sample.clone()).chain(input).boxed();
    Ok((Some(sample), input))
}

fn replay(batches: Vec<RecordBatch>) -> RowStream {
    futures::stream::iter(batches.into_iter().map(Ok)).boxed()
}

fn partial(grouping: Grouping, rows: RowStream) -> Result<RowStream> {
    if grouping.has_keys() {
        grouping.hash_aggregate(AggregatePhase::Partial, rows)
    } else {
        grouping.single_group(AggregatePhase::Partial, rows)
    }
}

/// Returns whether partial aggregation makes a sample much shorter. Its warnings and errors are left for the
/// real pass.
fn has_few_groups(grouping: &Grouping, sample: Vec<RecordBatch>, ctx: &ExecContext) -> bool {
    if !grouping.has_keys() {
        return true;
    }
    let rows: usize = sample.iter().map(RecordBatch::num_rows).sum();
    let Ok(states) = partial(grouping.clone(), replay(sample)) else { return false };
    let discarded = Arc::new(Warnings::new(0, false));
    let states = ctx.eval.warnings.divert(&discarded, || states.try_collect::<Vec<_>>().now_or_never());
    let Some(Ok(states)) = states else { return false };
    states.iter().map(RecordBatch::num_rows).sum::<usize>() * GROUP_ROWS_MIN <= rows
}
