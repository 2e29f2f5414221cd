//! `COUNT(DISTINCT …)` as the only aggregate of a query without GROUP BY.
//!
//! The set in the function's accumulator cannot spill. A large input is therefore grouped by the counted value, which
//! can, and the groups are counted. DataFusion's rule `SingleDistinctToGroupBy` makes the same rewrite.

use std::sync::Arc;

use arrow::array::Int64Array;
use arrow::datatypes::{Field, Schema, SchemaRef};
use futures::{StreamExt, TryStreamExt};
use rutile_expr::operator::working_bytes;
use rutile_expr::store_plan::aggregate::{AggregatePhase, Grouping};
use rutile_expr::types::field_type::Family;
use rutile_expr::{Expr, agg};

use super::spilling;
use crate::operator::small_input::{self, Buffered};
use crate::operator::{ExecContext, RowStream, filter, sort};
use rutile_error::{Error, Result};
use rutile_planner::plan::physical::AggregateNode;

/// Returns the expression whose distinct values a node counts, or `None` if the rewrite does not apply.
pub(super) fn key(node: &AggregateNode, ctx: &ExecContext) -> Result<Option<Expr>> {
    match node.calls.as_slice() {
        [call] if node.group.is_empty() && call.distinct && call.name == "count" => {
            let key = agg::resolve(&ctx.eval, call.to_agg_call())?.args.pop();
            // The accumulator tells positive from negative zero, and grouping does not.
            Ok(key.filter(|key| key.field_type().family() != Family::Double))
        }
        _ => Ok(None),
    }
}

/// Counts the distinct values of `key` that are not NULL. `grouping` does the same for a small input.
pub(super) fn open(
    key: Expr,
    grouping: Grouping,
    input: RowStream,
    schema: SchemaRef,
    ctx: &ExecContext,
) -> RowStream {
    let ctx = ctx.clone();
    let result = async move {
        let rows = match small_input::read(input, &ctx.statement).await? {
            Buffered::Small(batches) => {
                let rows = futures::stream::iter(batches.into_iter().map(Ok)).boxed();
                return grouping.single_group(AggregatePhase::Complete, rows);
            }
            Buffered::Large(rows) => rows,
        };
        let (mut keys, mut count) = (distinct_keys(key, rows, &ctx).await?, 0_usize);
        while let Some(batch) = keys.try_next().await? {
            count += batch.num_rows() - batch.column(0).logical_null_count();
        }
        let row = filter::batch(&schema, vec![Arc::new(Int64Array::from(vec![count as i64]))], 1);
        Ok::<RowStream, Error>(futures::stream::iter([row]).boxed())
    };
    futures::stream::once(result).try_flatten().boxed()
}

/// Returns each value of `key` once.
async fn distinct_keys(key: Expr, rows: RowStream, ctx: &ExecContext) -> Result<RowStream> {
    let schema = Arc::new(Schema::new(vec![Field::new("key", key.field_type().arrow(), true)]));
    let column = Expr::column(0, "key", key.field_type().clone());
    let grouping = Grouping::new(&[column], &[], &schema, &ctx.eval)?;
    // The keys are computed first, so that batches are sized by them. They can be much wider than the rows.
    let projection = Arc::new(([key], Arc::clone(&schema), Arc::clone(&ctx.eval)));
    let keys = rows.flat_map(move |batch| {
        let projection = Arc::clone(&projection);
        futures::stream::iter(filter::compute_in_slices(batch, move |part| {
            let (exprs, schema, eval) = &*projection;
            filter::project(part, exprs, schema, eval)
        }))
    });
    let keys = sort::split_batches(keys.boxed(), working_bytes(&ctx.statement.memory) / 4);
    spilling(&grouping, AggregatePhase::Complete, keys, schema, ctx).await
}
