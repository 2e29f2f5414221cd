//! Checkpoints in long computations: planning, and the evaluation of functions.
//!
//! Code that loops or recurses over input of unbounded size calls [`checkpoint`]. Every few thousand steps,
//! and after every mebibyte that the thread has allocated:
//!
//! - Inside [`interruptible`], the computation stops if its statement has been killed, or if the memory that
//!   it holds exceeds the memory quota. It stops by unwinding, like a cancelled query in rust-analyzer, so
//!   optimizer rules and comparisons remain infallible functions. Do not leave shared state half-updated at a
//!   checkpoint.
//! - Inside [`cpu::scheduled`], a task that has computed for too long hands its runtime worker over to
//!   another thread, so that other connections keep running. Inside [`cpu::paced`], it waits for its turn.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::memory::{AllocationMeter, MemoryTracker, Reservation};
use crate::{Error, cpu};

/// Stack size of the threads that run statements. It fits the deepest syntax tree, expression and plan that
/// the limits allow. Only the pages that are used consume memory.
pub const THREAD_STACK_BYTES: usize = 128 << 20;
/// Number of bytes that can be copied or scanned in one step.
pub const STEP_BYTES: usize = 32;
/// Number of steps between checks.
const CHECK_INTERVAL_STEPS: usize = 8192;
/// Growth of the allocated memory between checks.
const CHECK_INTERVAL_BYTES: usize = 1 << 20;
/// Number of steps from which work without a further checkpoint may hold up other tasks, so that the worker
/// is handed over before it starts.
const LONG_WORK_STEPS: usize = (8 << 20) / STEP_BYTES;
/// Memory that a computation may hold without charging it, so that only huge statements depend on the quota.
pub const UNCHARGED_BYTES_MAX: usize = 4 << 20;

/// The statement that an [`interruptible`] computation belongs to.
struct Scope {
    killed: Arc<AtomicBool>,
    reservation: Reservation,
    allocated: AllocationMeter,
    /// The memory that is not charged; see [`exempt`].
    uncharged_bytes: usize,
    /// The largest amount that has been passed to [`use_working_memory`].
    working_bytes: usize,
}

thread_local! {
    static STEPS_LEFT: Cell<usize> = const { Cell::new(CHECK_INTERVAL_STEPS) };
    /// The steps up to the last check.
    static CHECKED_STEPS: Cell<u64> = const { Cell::new(0) };
    static SINCE_CHECK: Cell<AllocationMeter> = const { Cell::new(AllocationMeter::SINCE_THREAD_START) };
    static SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// Accounts for `steps` units of work, each about as long as visiting one node of a tree.
#[inline]
pub fn checkpoint(steps: usize) {
    match STEPS_LEFT.get().checked_sub(steps) {
        Some(left) if SINCE_CHECK.get().bytes() < CHECK_INTERVAL_BYTES => STEPS_LEFT.set(left),
        _ => check(steps),
    }
}

/// Returns the number of steps that the calling thread has accounted for.
#[must_use]
pub fn total_steps() -> u64 {
    CHECKED_STEPS.get().wrapping_add((CHECK_INTERVAL_STEPS - STEPS_LEFT.get()) as u64)
}

#[cold]
fn check(steps: usize) {
    CHECKED_STEPS.set(total_steps().wrapping_add(steps as u64));
    STEPS_LEFT.set(CHECK_INTERVAL_STEPS);
    SINCE_CHECK.set(AllocationMeter::start());
    cpu::at_checkpoint(steps >= LONG_WORK_STEPS);
    let checked = SCOPE.with_borrow_mut(|scope| match scope {
        None => Ok(()),
        Some(scope) if scope.killed.load(Ordering::Relaxed) => Err(Error::Interrupted),
        Some(scope) => {
            let bytes = scope.allocated.bytes().max(scope.working_bytes);
            scope.reservation.resize(bytes.saturating_sub(scope.uncharged_bytes))
        }
    });
    if let Err(error) = checked {
        interrupt(error);
    }
}

/// Announces the memory that an algorithm without checkpoints will need. The enclosing [`interruptible`]
/// computation is charged at least that much until it ends, or stops here.
pub fn use_working_memory(bytes: usize) {
    let has_grown = SCOPE.with_borrow_mut(|scope| match scope {
        Some(scope) if bytes >= scope.working_bytes.saturating_add(CHECK_INTERVAL_BYTES) => {
            scope.working_bytes = bytes;
            true
        }
        _ => false,
    });
    if has_grown {
        check(0);
    }
}

/// Lets the enclosing [`interruptible`] computation hold `bytes` without a charge, if `bytes` exceeds the
/// usual allowance.
pub fn exempt(bytes: usize) {
    SCOPE.with_borrow_mut(|scope| {
        if let Some(scope) = scope {
            scope.uncharged_bytes = scope.uncharged_bytes.max(bytes);
        }
    });
}

/// Stops the enclosing [`interruptible`] computation with `error`. Does nothing outside of such a
/// computation.
pub fn interrupt(error: Error) {
    if SCOPE.with_borrow(Option::is_some) && !std::thread::panicking() {
        resume_unwind(Box::new(error));
    }
}

/// Runs `work` so that its checkpoints can stop it, and charge all that it has allocated to `memory` until it
/// returns. A nested call is part of the outermost computation.
///
/// # Errors
///
/// Returns the error of `work`, `Interrupted`, `MemoryQuotaExceeded` or `TooDeep`.
pub fn interruptible<T, E: From<Error>>(
    killed: &Arc<AtomicBool>,
    memory: &Arc<MemoryTracker>,
    work: impl FnOnce() -> std::result::Result<T, E>,
) -> std::result::Result<T, E> {
    if SCOPE.with_borrow(Option::is_some) {
        return work();
    }
    let allocated = AllocationMeter::start();
    SINCE_CHECK.set(allocated);
    SCOPE.set(Some(Scope {
        killed: Arc::clone(killed),
        reservation: memory.reserve(),
        allocated,
        uncharged_bytes: UNCHARGED_BYTES_MAX,
        working_bytes: 0,
    }));
    let result = catch_unwind(AssertUnwindSafe(work));
    SCOPE.set(None);
    result.unwrap_or_else(|payload| match payload.downcast::<Error>() {
        Ok(error) => Err(E::from(*error)),
        Err(panic) => resume_unwind(panic),
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn long_computation_does_not_stall_other_tasks() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let computation = async {
            let other = tokio::spawn(async {});
            let start = Instant::now();
            while !other.is_finished() && start.elapsed() < Duration::from_secs(60) {
                checkpoint(1);
            }
            other.is_finished()
        };
        let task = cpu::scheduled(cpu::Task::new(), Box::pin(computation));
        assert!(runtime.block_on(runtime.spawn(task)).unwrap());
    }
}
