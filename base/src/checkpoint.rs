//! Checkpoints in long computations: planning, and the evaluation of functions.
//!
//! Code that loops or recurses over input of unbounded size calls [`checkpoint`]. Every few thousand steps:
//!
//! - Inside [`interruptible`], the computation stops if its statement has been killed, or if its expressions and
//!   schemas exceed the memory quota. It stops by unwinding, like a cancelled query in rust-analyzer, so optimizer
//!   rules and comparisons remain infallible functions. Do not leave shared state half-updated at a checkpoint.
//! - Inside [`cpu::scheduled`], a task that has computed for too long hands its runtime worker over to another
//!   thread, so that other connections keep running. Inside [`cpu::paced`], it waits for its turn.

use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::memory::{MemoryTracker, Reservation};
use crate::{Error, cpu};

/// Stack size of the threads that run statements. It fits the deepest syntax tree, expression and plan that the
/// limits allow. Only the pages that are used consume memory.
pub const THREAD_STACK_BYTES: usize = 128 << 20;
/// Number of bytes that can be copied or scanned in one step.
pub const STEP_BYTES: usize = 32;
/// Number of steps between checks.
const CHECK_INTERVAL_STEPS: usize = 8192;
/// Number of steps from which work without a further checkpoint may hold up other tasks, so that the worker is
/// handed over before it starts.
const LONG_WORK_STEPS: usize = (8 << 20) / STEP_BYTES;
/// Memory that a computation may hold without charging it, so that only huge statements depend on the quota.
const UNCHARGED_BYTES_MAX: usize = 4 << 20;

/// The statement that an [`interruptible`] computation belongs to.
struct Scope {
    killed: Arc<AtomicBool>,
    reservation: Reservation,
    /// The largest amount that has been passed to [`use_working_memory`].
    working_bytes: usize,
}

thread_local! {
    static STEPS_LEFT: Cell<usize> = const { Cell::new(CHECK_INTERVAL_STEPS) };
    /// The sum of the [`Charge`]s that the current computation holds.
    static HELD_BYTES: Cell<usize> = const { Cell::new(0) };
    /// The memory that [`allocate`] has reported for the current function call.
    static CALL_BYTES: Cell<usize> = const { Cell::new(0) };
    static SCOPE: RefCell<Option<Scope>> = const { RefCell::new(None) };
}

/// Accounts for `steps` units of work, each about as long as visiting one node of a tree.
#[inline]
pub fn checkpoint(steps: usize) {
    match STEPS_LEFT.get().checked_sub(steps) {
        Some(left) => STEPS_LEFT.set(left),
        None => check(steps),
    }
}

#[cold]
fn check(steps: usize) {
    STEPS_LEFT.set(CHECK_INTERVAL_STEPS);
    cpu::at_checkpoint(steps >= LONG_WORK_STEPS);
    let checked = SCOPE.with_borrow_mut(|scope| match scope {
        None => Ok(()),
        Some(scope) if scope.killed.load(Ordering::Relaxed) => Err(Error::Interrupted),
        Some(scope) => {
            let bytes = HELD_BYTES.get().saturating_add(scope.working_bytes).saturating_add(CALL_BYTES.get());
            scope.reservation.resize(bytes.saturating_sub(UNCHARGED_BYTES_MAX))
        }
    });
    if let Err(error) = checked {
        interrupt(error);
    }
}

/// Reports the memory that an algorithm needs at present. From the next check on, the largest such amount is charged
/// to the enclosing [`interruptible`] computation until it ends.
pub fn use_working_memory(bytes: usize) {
    SCOPE.with_borrow_mut(|scope| {
        if let Some(scope) = scope {
            scope.working_bytes = scope.working_bytes.max(bytes);
        }
    });
}

/// Reports memory that a SQL function may hold until it returns, such as a node of a JSON tree. This is a checkpoint.
#[inline]
pub fn allocate(bytes: usize) {
    CALL_BYTES.set(CALL_BYTES.get().saturating_add(bytes));
    checkpoint(bytes.div_ceil(STEP_BYTES));
}

/// Releases what [`allocate`] has reported.
#[inline]
pub fn end_call() {
    CALL_BYTES.set(0);
}

/// Stops the enclosing [`interruptible`] computation with `error`. Does nothing outside of one.
pub fn interrupt(error: Error) {
    if SCOPE.with_borrow(Option::is_some) && !std::thread::panicking() {
        resume_unwind(Box::new(error));
    }
}

/// Runs `work` so that its checkpoints can stop it. A nested call is part of the outermost computation.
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
    HELD_BYTES.set(0);
    end_call();
    SCOPE.set(Some(Scope { killed: Arc::clone(killed), reservation: memory.reserve(), working_bytes: 0 }));
    let result = catch_unwind(AssertUnwindSafe(work));
    SCOPE.set(None);
    result.unwrap_or_else(|payload| match payload.downcast::<Error>() {
        Ok(error) => Err(E::from(*error)),
        Err(panic) => resume_unwind(panic),
    })
}

/// Charges the memory of the value that contains it, and of its clones, to the current [`interruptible`]
/// computation. Creating or cloning a charge is a checkpoint.
#[derive(Debug, Default)]
pub struct Charge {
    bytes: usize,
}

impl Charge {
    /// Charges `bytes` until the charge is dropped.
    #[must_use]
    pub fn new(bytes: usize) -> Charge {
        HELD_BYTES.set(HELD_BYTES.get().saturating_add(bytes));
        checkpoint(bytes / STEP_BYTES);
        Charge { bytes }
    }
}

impl Clone for Charge {
    fn clone(&self) -> Charge {
        Charge::new(self.bytes)
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        HELD_BYTES.set(HELD_BYTES.get().saturating_sub(self.bytes));
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn long_computation_does_not_stall_other_tasks() {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let computation = async {
            let (other, start) = (tokio::spawn(async {}), Instant::now());
            while !other.is_finished() && start.elapsed() < Duration::from_secs(60) {
                checkpoint(1);
            }
            other.is_finished()
        };
        let task = cpu::scheduled(cpu::Task::new(), Box::pin(computation));
        assert!(runtime.block_on(runtime.spawn(task)).unwrap());
    }
}
