//! Limits the load that concurrently running tests put on the machine.
//!
//! The machine has four slots per CPU and at least eight; `RUTILE_TEST_SLOTS` overrides the number. A test
//! holds one [`Permit`], and its [`Weight`] says how many slots that takes. Playgrounds and clusters acquire
//! a permit themselves. A test that needs a larger one acquires it first:
//!
//! ```text
//! let _permit = Permit::acquire(Weight::CpuHeavy);
//! ```
//!
//! - Permits are granted in arrival order, so light tests cannot starve a heavy test.
//! - A thread that already holds a permit gets further permits at once, and they take no slots. A test can
//!   therefore start several clusters without a deadlock, provided that it starts them on its own thread.
//! - A waiting test occupies a libtest thread. Adjacent heavy tests therefore lower the parallelism, which is
//!   intended: the CPUs are busy then.
//! - The time that a test waits counts neither towards its timeout nor towards its reported duration.

use std::collections::HashMap;
use std::io::Write;
use std::sync::{Condvar, LazyLock, Mutex};
use std::thread::ThreadId;

/// The environment variable that `scripts/test-runner.py` sets. That script times the tests.
pub const TEST_RUNNER: &str = "RUTILE_TEST_RUNNER";

/// The number of slots that a test takes.
#[derive(Clone, Copy, Debug)]
pub enum Weight {
    /// A playground that mostly waits.
    Light = 1,
    /// A cluster of several processes that mostly wait.
    Cluster = 2,
    /// Keeps a CPU busy: bulk data, a load generator, a compiler or a browser.
    CpuHeavy = 3,
    /// Asserts on latency or on the absence of timeouts. On two CPUs it never runs beside a CPU-heavy test.
    TimingSensitive = 6,
}

/// The slots of one test thread, and how many permits share them.
struct Holder {
    slots: usize,
    permits: usize,
}

#[derive(Default)]
struct State {
    holders: HashMap<ThreadId, Holder>,
    next_ticket: u64,
    /// The ticket at the head of the queue.
    head_ticket: u64,
}

static STATE: LazyLock<Mutex<State>> = LazyLock::new(Mutex::default);
static CHANGED: Condvar = Condvar::new();

fn total_slots() -> usize {
    let cpus = std::thread::available_parallelism().map_or(2, usize::from).max(2);
    crate::tools::env_number("RUTILE_TEST_SLOTS", 4 * cpus as u64) as usize
}

/// Stops the test runner's clock for the current test, until it is dropped.
pub(crate) struct Waiting(());

impl Waiting {
    pub(crate) fn begin() -> Waiting {
        report_to_runner("waiting");
        Waiting(())
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        report_to_runner("resumed");
    }
}

/// Prints an event of the current test in libtest's JSON format. A test's thread has the name of the test.
fn report_to_runner(event: &str) {
    if std::env::var_os(TEST_RUNNER).is_none() {
        return;
    }
    let thread = std::thread::current();
    let name = thread.name().unwrap_or_default();
    let line = format!("{{ \"type\": \"test\", \"name\": \"{name}\", \"event\": \"{event}\" }}\n");
    // libtest would capture the output of `print!`.
    std::io::stdout().write_all(line.as_bytes()).ok();
}

/// The right to run a test; released when dropped, on any thread.
#[must_use]
pub struct Permit(ThreadId);

impl Permit {
    /// Blocks until enough slots are free.
    pub fn acquire(weight: Weight) -> Permit {
        let thread = std::thread::current().id();
        let total = total_slots();
        let slots = (weight as usize).min(total);
        let _waiting = Waiting::begin();
        let mut state = STATE.lock().unwrap();
        if let Some(holder) = state.holders.get_mut(&thread) {
            holder.permits += 1;
            return Permit(thread);
        }
        let ticket = state.next_ticket;
        state.next_ticket += 1;
        let must_wait = |state: &mut State| {
            let used: usize = state.holders.values().map(|holder| holder.slots).sum();
            state.head_ticket != ticket || used + slots > total
        };
        let mut state = CHANGED.wait_while(state, must_wait).unwrap();
        state.head_ticket += 1;
        state.holders.insert(thread, Holder { slots, permits: 1 });
        CHANGED.notify_all();
        Permit(thread)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut state = STATE.lock().unwrap();
        let Some(holder) = state.holders.get_mut(&self.0) else { return };
        holder.permits -= 1;
        if holder.permits == 0 {
            state.holders.remove(&self.0);
            CHANGED.notify_all();
        }
    }
}
