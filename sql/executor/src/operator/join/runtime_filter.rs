//! Runtime filters: collects the keys of a hash join's build side to filter the scan of its probe side.

use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use futures::{StreamExt, TryStreamExt};
use parking_lot::Mutex;
use rutile_expr::func::compare::runtime_filter::KeySet;
use rutile_expr::types::Datum;
use rutile_expr::{Expr, Reservation};

use crate::operator;
use crate::operator::{ExecContext, RowStream};
use rutile_error::Result;
use rutile_planner::plan::physical::HashJoin;

/// Maximum number of keys in a runtime filter. A larger set is costly to send with each request and not
/// selective.
const KEYS_MAX: usize = 1 << 20;

/// A runtime filter whose keys are being collected.
struct Noted {
    key: Expr,
    slot: usize,
    /// The keys so far; `None` once there are too many.
    keys: Option<KeySet>,
}

/// Returns the build and probe streams of a join. The probe side is opened after all build keys have been
/// collected.
pub(crate) fn telling(
    join: &Arc<HashJoin>,
    kept: RowStream,
    ctx: &ExecContext,
) -> Result<(RowStream, RowStream)> {
    if join.key_sets.is_empty() {
        return Ok((kept, operator::open(join.kept_and_read().1, ctx)?));
    }
    let noted = |(place, slot): &(usize, usize)| {
        let (left, right) = &join.on[*place];
        let key = if join.build_right { right } else { left };
        Noted { key: key.clone(), slot: *slot, keys: Some(KeySet::default()) }
    };
    let sets: Vec<Noted> = join.key_sets.iter().map(noted).collect();
    let sets = Arc::new(Mutex::new((sets, ctx.statement.memory.reserve())));
    let (noting, eval) = (Arc::clone(&sets), Arc::clone(&ctx.eval));
    let kept = kept.map(move |batch| {
        let batch = batch?;
        let (sets, memory) = &mut *noting.lock();
        note(sets, memory, &batch, &eval)?;
        Ok(batch)
    });
    let (join, ctx) = (Arc::clone(join), ctx.clone());
    let opened = async move {
        let (sets, memory) = &mut *sets.lock();
        let sets = std::mem::take(sets).into_iter();
        memory.resize(0)?;
        let values = sets.map(|set| (set.slot, set.keys.map_or(Datum::Null, KeySet::finish)));
        operator::open(join.kept_and_read().1, &ctx.with_params(values))
    };
    Ok((kept.boxed(), futures::stream::once(opened).try_flatten().boxed()))
}

fn note(
    sets: &mut [Noted],
    memory: &mut Reservation,
    batch: &RecordBatch,
    eval: &rutile_expr::EvalContext,
) -> Result<()> {
    for set in sets.iter_mut() {
        let Some(keys) = &mut set.keys else { continue };
        keys.add(&set.key.eval(eval, batch)?);
        if keys.len() > KEYS_MAX {
            set.keys = None;
        }
    }
    memory.resize(sets.iter().filter_map(|set| set.keys.as_ref()).map(KeySet::bytes).sum())?;
    Ok(())
}
