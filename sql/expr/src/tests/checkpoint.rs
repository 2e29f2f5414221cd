//! Interruption of computations at checkpoints.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::checkpoint::checkpoint;
use crate::{Error, EvalContext, Expr, MemoryTracker, Result, registry};

#[test]
fn kill_stops_a_computation() {
    let ctx = EvalContext::default();
    let work = || -> Result<()> {
        checkpoint(usize::MAX);
        Ok(())
    };
    assert_eq!(ctx.interruptible(work), Ok(()));
    ctx.killed.store(true, Ordering::Relaxed);
    assert_eq!(ctx.interruptible(work), Err(Error::Interrupted));
    assert_eq!(work(), Ok(()));
}

#[test]
fn only_live_expressions_count_against_the_quota() {
    let ctx = EvalContext { memory: Arc::new(MemoryTracker::with_quota(1 << 20)), ..EvalContext::default() };
    let double = |levels: usize| {
        (0..levels).try_fold(Expr::int(1), |sum, _| registry::resolve(&ctx, "+", vec![sum.clone(), sum]))
    };
    assert_eq!(ctx.interruptible(|| (0..100).try_for_each(|_| double(10).map(drop))), Ok(()));
    assert_eq!(ctx.interruptible(|| double(60).map(drop)), Err(Error::MemoryQuotaExceeded));
    assert_eq!(ctx.memory.used_bytes(), 0);
}
