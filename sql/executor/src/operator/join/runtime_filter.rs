//! Runtime filters: collects the keys of a hash join's build side to filter the scan of its probe side.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rutile_base::Reservation;
use rutile_error::Result;
use rutile_expr::Expr;
use rutile_expr::func::compare::runtime_filter::RuntimeFilterBuilder;
use rutile_planner::context::FastPath;
use rutile_planner::plan::physical::HashJoin;
use rutile_types::Datum;

use crate::operator;
use crate::operator::{ExecContext, RowStream};

/// Maximum number of keys in a runtime filter. A larger set is costly to send with each request and not
/// selective.
const KEYS_MAX: usize = 1 << 20;

/// A runtime filter whose keys are being collected.
struct FilterBuilder {
    key: Expr,
    slot: usize,
    /// The keys so far; `None` if there are too many, or runtime filters are off.
    keys: Option<RuntimeFilterBuilder>,
}

/// Returns the build and probe streams of a join. The probe side is opened after all build keys have been
/// collected.
pub(crate) fn with_runtime_filters(
    join: &Arc<HashJoin>,
    build: RowStream,
    ctx: &ExecContext,
) -> Result<(RowStream, RowStream)> {
    if join.runtime_filters.is_empty() {
        return Ok((build, operator::open(join.build_and_probe().1, ctx)?));
    }
    let new_builder = |(index, slot): &(usize, usize)| {
        let (left, right) = &join.on[*index];
        let key = if join.build_right { right } else { left };
        let keys = ctx.statement.allows(FastPath::AdaptiveJoins).then(RuntimeFilterBuilder::default);
        FilterBuilder { key: key.clone(), slot: *slot, keys }
    };
    let builders: Vec<FilterBuilder> = join.runtime_filters.iter().map(new_builder).collect();
    let builders = Arc::new(Mutex::new((builders, ctx.statement.memory.reserve())));
    let shared_builders = Arc::clone(&builders);
    let eval = Arc::clone(&ctx.eval);
    let build = build.map(move |batch| {
        let batch = batch?;
        let (sets, memory) = &mut *shared_builders.lock();
        add_keys(sets, memory, &batch, &eval)?;
        Ok(batch)
    });
    let join = Arc::clone(join);
    let ctx = ctx.clone();
    let opened = async move {
        let (builders, memory) = &mut *builders.lock();
        let builders = std::mem::take(builders).into_iter();
        memory.resize(0)?;
        let values = builders
            .map(|builder| (builder.slot, builder.keys.map_or(Datum::Null, RuntimeFilterBuilder::finish)));
        operator::open(join.build_and_probe().1, &ctx.with_params(values))
    };
    Ok((build.boxed(), futures::stream::once(opened).try_flatten().boxed()))
}

fn add_keys(
    builders: &mut [FilterBuilder],
    memory: &mut Reservation,
    batch: &RecordBatch,
    eval: &rutile_expr::EvalContext,
) -> Result<()> {
    for builder in builders.iter_mut() {
        let Some(keys) = &mut builder.keys else { continue };
        keys.add(&builder.key.eval(eval, batch)?);
        if keys.len() > KEYS_MAX {
            builder.keys = None;
        }
    }
    memory.resize(
        builders.iter().filter_map(|builder| builder.keys.as_ref()).map(RuntimeFilterBuilder::bytes).sum(),
    )?;
    Ok(())
}
