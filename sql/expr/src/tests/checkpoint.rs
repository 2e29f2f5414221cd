//! Interruption of computations at checkpoints.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use rutile_base::MemoryTracker;
use rutile_base::checkpoint::checkpoint;
use rutile_base::memory::CountingAllocator;
use rutile_error::{Error, Result};
use rutile_types::{Collation, Datum, FieldType};

use crate::{EvalContext, Expr, registry};

#[global_allocator]
static ALLOCATOR: CountingAllocator<std::alloc::System> = CountingAllocator(std::alloc::System);

#[test]
fn kill_stops_a_computation() {
    let ctx = EvalContext::default();
    let work = || -> Result<()> {
        checkpoint(usize::MAX);
        Ok(())
    };
    assert_eq!(ctx.interruptible(work), Ok(()));
    ctx.killed.store(true, Ordering::Relaxed);
    assert_eq!(ctx.interruptible(work), Err(Error::QueryInterrupted));
    assert_eq!(work(), Ok(()));
}

#[test]
fn kill_stops_the_sort_key_of_a_long_string() {
    let ctx = EvalContext::default();
    ctx.killed.store(true, Ordering::Relaxed);
    let key = |text: String| -> Result<usize> {
        ctx.interruptible(|| Ok(Collation::DEFAULT.sort_key(text.as_bytes()).len()))
    };
    assert_eq!(key("é".repeat(100_000)), Err(Error::QueryInterrupted));
    assert_eq!(key("é".to_owned()), Ok(2));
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

/// Calls a function of constant strings at run time.
fn call(ctx: &EvalContext, function: &str, args: &[&str]) -> Result<Datum> {
    let text = FieldType::varchar(1 << 20, Collation::DEFAULT);
    let columns = (0..args.len()).map(|index| Expr::column(index, "c", text.clone())).collect();
    let row: Vec<Datum> = args.iter().map(|arg| Datum::from(*arg)).collect();
    registry::resolve(ctx, function, columns)?.eval_row(ctx, &row)
}

#[test]
fn computed_points_are_charged_and_interruptible() {
    let line = call(&EvalContext::default(), "st_geomfromtext", &["LINESTRING(0 0,1 1)"]).unwrap();
    let interpolate = |ctx: &EvalContext, fraction: &str| {
        let args = vec![Expr::literal(line.clone(), FieldType::geometry(None)), Expr::number(fraction)?];
        let points = registry::resolve(ctx, "st_lineinterpolatepoints", args)?;
        points.eval_scalar(ctx).map(drop)
    };
    let ctx = EvalContext { memory: Arc::new(MemoryTracker::with_quota(4 << 20)), ..EvalContext::default() };
    assert_eq!(interpolate(&ctx, "1e-3"), Ok(()));
    assert_eq!(interpolate(&ctx, "1e-5"), Err(Error::MemoryQuotaExceeded));
    ctx.killed.store(true, Ordering::Relaxed);
    assert_eq!(interpolate(&ctx, "1e-5"), Err(Error::QueryInterrupted));
}

#[test]
fn kill_stops_a_regular_expression() {
    let ctx = EvalContext::default();
    let subject = "ab".repeat(40_000);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            // The search takes several seconds, and the KILL should arrive after it has started.
            std::thread::sleep(std::time::Duration::from_millis(50));
            ctx.killed.store(true, Ordering::Relaxed);
        });
        let matched = ctx.interruptible(|| call(&ctx, "regexp", &[&subject, "(?=.*[yz])a"]));
        assert_eq!(matched, Err(Error::QueryInterrupted));
    });
}

#[test]
fn long_subjects_match_like_short_ones() {
    let ctx = EvalContext::default();
    let subject = "é12 ".repeat(5000);
    let replaced = call(&ctx, "regexp_replace", &[&subject, r"(\d)\d+", "<$1>"]);
    assert_eq!(replaced, Ok(Datum::from("é<1> ".repeat(5000))));
    assert_eq!(call(&ctx, "regexp_substr", &[&subject, r"\d+"]), Ok(Datum::from("12")));
    assert_eq!(call(&ctx, "regexp", &[&subject, "x+"]), Ok(Datum::Int(0)));
    assert_eq!(call(&ctx, "upper", &[&subject]), Ok(Datum::from("É12 ".repeat(5000))));
}
