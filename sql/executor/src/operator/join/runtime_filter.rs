//! The keys of the side of a join that is kept in memory, noted for the scan of the other side.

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

/// A set of more keys travels with each request to a store, and says little.
const KEYS_MAX: usize = 1 << 20;

/// One of the sets, while its keys come.
struct Noted {
    key: Expr,
    slot: usize,
    /// `None` once there are too many.
    keys: Option<KeySet>,
}

/// Both sides of a join: the one that is kept, and the other, which is opened when all keys of the first are there.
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
