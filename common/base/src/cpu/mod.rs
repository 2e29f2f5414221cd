//! The CPU scheduler of the process, which makes long work yield to short work.
//!
//! *Long work* is a statement that has used 50 ms of CPU time, the requests that it sends to the stores, and
//! background work. It asks for a [`Turn`] before each slice of a few milliseconds, and is [charged](charge)
//! for the CPU time afterwards. *Short work* only [reports](record_short) its CPU time. Nothing else, such as
//! Raft, is ever delayed.
//!
//! | Mode | When | Turns |
//! |---|---|---|
//! | Limited | short work is running | by weight, within the CPU time that short work leaves, but at least 15 % |
//! | Shared | several [groups](Group) do long work | by weight, one per core |
//! | Free | otherwise, and always without [`install`] | granted at once |
//!
//! A turn expires whatever its holder does, so a holder that blocks or is never polled cannot stop the
//! others.
//!
//! Nice values would be simpler, but they cannot be undone, invert priorities on mutexes, and guarantee no
//! share.

mod current;
mod fair_queue;
mod group;
mod policy;
mod round_trip;
mod task;
mod time;

use std::num::NonZeroUsize;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::Thread;
use std::time::{Duration, Instant};

use futures::channel::oneshot;
use parking_lot::Mutex;

pub(crate) use self::current::at_checkpoint;
pub use self::current::{
    RoundTrip, current, inherit, pace, paced, poll_time, poll_turn, scheduled, with_current, yield_turn,
};
pub use self::fair_queue::FairQueue;
pub use self::group::{DEFAULT_WEIGHT, Group, background_group, default_group, group};
use self::policy::{Mode, Policy, ShortWork};
pub use self::task::Task;
pub use self::time::measure;
pub(crate) use self::time::process_time;
use crate::{faults, supervisor};

const THREAD_NAME: &str = "cpu-scheduler";
/// Interval between two rounds of the scheduler while there is long work, and while there is none.
const BUSY_TICK: Duration = Duration::from_millis(5);
const IDLE_TICK: Duration = Duration::from_millis(100);
/// The most that one report of short work counts, so that a few slower statements do not pass for a busy
/// application.
const SHORT_CPU_MAX: Duration = Duration::from_millis(2);
/// Longest wait for a turn by a request or a thread. It is well below the time after which a client suspects
/// a store.
const WAIT_MAX: Duration = Duration::from_millis(500);

static POLICY: LazyLock<Mutex<Policy<Waiter>>> =
    LazyLock::new(|| Mutex::new(Policy::new(cores(), Instant::now())));
/// The scheduler's thread, once it is installed.
static THREAD: OnceLock<Thread> = OnceLock::new();
/// The mode, for readers that do not lock the policy.
static IS_CONTENDED: AtomicBool = AtomicBool::new(false);
static IS_LIMITED: AtomicBool = AtomicBool::new(false);
/// The short work since the last round.
static SHORT_NS: AtomicU64 = AtomicU64::new(0);
static HAS_SHORT_STATEMENT: AtomicBool = AtomicBool::new(false);
/// All CPU time that has been charged.
static LONG_NS: AtomicU64 = AtomicU64::new(0);

struct Waiter {
    sender: oneshot::Sender<Turn>,
    since: Instant,
}

/// Permission to run one slice of long work. [`charge`] the slice before dropping it.
pub struct Turn {
    /// `None` if the turn was granted without the policy.
    id: Option<u64>,
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(id) = self.id {
            update(|policy, _| policy.release(id));
        }
    }
}

/// The state of the scheduler, for metrics.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// Cores that short work has recently used.
    pub short_cores: f64,
    /// Cores that long work may use beside it.
    pub allowed_cores: f64,
    /// Total CPU time of long work.
    pub long_cpu: Duration,
    /// Number of statements, requests and threads that wait for a turn.
    pub waiting: usize,
}

/// Returns the number of cores that the process may use.
#[must_use]
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZeroUsize::get)
}

/// Starts the scheduler. Tests that run servers in their own process do not call it.
pub fn install() {
    let spawned = std::thread::Builder::new()
        .name(THREAD_NAME.to_owned())
        .spawn(|| supervisor::run(THREAD_NAME, run_rounds));
    match spawned {
        Ok(handle) => {
            THREAD.get_or_init(|| handle.thread().clone());
        }
        Err(error) => supervisor::fail(&format!("cannot start the CPU scheduler: {error}")),
    }
}

fn run_rounds() {
    loop {
        faults::panic_point(THREAD_NAME);
        // With this fault, short work seems to fill the machine, and no turn is granted.
        let is_exhausted = faults::is_active("cpu-exhausted");
        let is_idle = update(|policy, now| {
            let cpu = Duration::from_nanos(SHORT_NS.swap(0, Ordering::Relaxed));
            let has_statement = HAS_SHORT_STATEMENT.swap(false, Ordering::Relaxed);
            if is_exhausted {
                policy.advance(ShortWork { cpu: Duration::from_secs(3600), has_statement: true }, now);
                policy.charge(&background_group(), Duration::from_secs(3600), now);
            } else {
                policy.advance(ShortWork { cpu, has_statement }, now);
            }
            IS_CONTENDED.store(policy.mode() != Mode::Free, Ordering::Relaxed);
            IS_LIMITED.store(policy.mode() == Mode::Limited, Ordering::Relaxed);
            policy.is_idle(now)
        });
        std::thread::park_timeout(if is_idle { IDLE_TICK } else { BUSY_TICK });
    }
}

/// Changes the policy, and hands out the turns that it then grants.
fn update<T>(change: impl FnOnce(&mut Policy<Waiter>, Instant) -> T) -> T {
    let mut policy = POLICY.lock();
    let now = Instant::now();
    let was_idle = policy.is_idle(now);
    let result = change(&mut policy, now);
    let grants = policy.grant(now, |waiter| !waiter.sender.is_canceled());
    let has_become_busy = was_idle && !policy.is_idle(now);
    drop(policy);
    if has_become_busy && let Some(thread) = THREAD.get() {
        thread.unpark();
    }
    for (id, group, waiter) in grants {
        group.add_wait(now - waiter.since);
        // A turn without a receiver is dropped, which passes it on.
        let _ = waiter.sender.send(Turn { id: Some(id) });
    }
    result
}

/// Returns whether long work has to wait for turns. It costs one relaxed load.
#[must_use]
pub fn is_contended() -> bool {
    IS_CONTENDED.load(Ordering::Relaxed)
}

/// Returns whether long work runs beside short work.
fn is_limited() -> bool {
    IS_LIMITED.load(Ordering::Relaxed)
}

/// Returns whether a long statement, or one of its requests, has used CPU time in the last second.
pub(crate) fn has_long_statement() -> bool {
    POLICY.lock().has_long_statement(Instant::now())
}

/// Returns the current state of the scheduler.
#[must_use]
pub fn usage() -> Usage {
    let policy = POLICY.lock();
    Usage {
        short_cores: policy.short_cores(),
        allowed_cores: policy.allowed_cores(),
        long_cpu: Duration::from_nanos(LONG_NS.load(Ordering::Relaxed)),
        waiting: policy.waiters().filter(|waiter| !waiter.sender.is_canceled()).count(),
    }
}

/// Reports the CPU time of one short statement or request.
pub fn record_short(cpu: Duration) {
    if !cpu.is_zero() {
        SHORT_NS.fetch_add(cpu.min(SHORT_CPU_MAX).as_nanos() as u64, Ordering::Relaxed);
    }
}

/// Reports that a short statement has ended.
fn record_short_statement() {
    if !HAS_SHORT_STATEMENT.load(Ordering::Relaxed) {
        HAS_SHORT_STATEMENT.store(true, Ordering::Relaxed);
    }
}

/// Reports the CPU time of long work, with or without a turn. It does not add to [`Group::cpu`].
pub fn charge(group: &Arc<Group>, cpu: Duration) {
    if THREAD.get().is_some() {
        LONG_NS.fetch_add(cpu.as_nanos() as u64, Ordering::Relaxed);
        update(|policy, now| policy.charge(group, cpu, now));
    }
}

/// Joins the queue for a turn. Dropping the receiver leaves it.
fn enqueue(group: &Arc<Group>) -> oneshot::Receiver<Turn> {
    let (sender, receiver) = oneshot::channel();
    update(|policy, since| policy.enqueue(group, Waiter { sender, since }));
    receiver
}

/// Waits for a turn. Returns `None` if no turn comes within half a second. This is cancel-safe.
pub async fn turn(group: &Arc<Group>) -> Option<Turn> {
    if !is_contended() {
        return Some(Turn { id: None });
    }
    tokio::time::timeout(WAIT_MAX, enqueue(group)).await.ok()?.ok()
}

/// Like [`turn`], but blocks the thread.
fn turn_blocking(group: &Arc<Group>) -> Option<Turn> {
    struct Unpark(Thread);
    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    if !is_contended() {
        return Some(Turn { id: None });
    }
    let mut receiver = enqueue(group);
    let start = Instant::now();
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    loop {
        if let Poll::Ready(turn) = Pin::new(&mut receiver).poll(&mut Context::from_waker(&waker)) {
            return turn.ok();
        }
        std::thread::park_timeout(WAIT_MAX.checked_sub(start.elapsed())?);
    }
}
