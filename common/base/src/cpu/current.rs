//! The [`Task`] that a thread is running: its accounting, its yield points, and the hand-over of runtime
//! workers.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeFlavor};

use super::task::Task;
use super::time::{measure, thread_time};
use super::{Turn, is_contended, is_limited, turn_blocking};

/// Time for which a loop or a [`paced`] thread runs on one turn.
const SLICE_TIME: Duration = Duration::from_millis(5);
/// Time that a task may compute on a runtime worker without yielding.
const WORKER_TIME_MAX: Duration = Duration::from_millis(50);
/// Time for another thread to take over a worker. If none does, the next period tries again.
const HANDOVER_TIME: Duration = Duration::from_millis(1);

thread_local! {
    static CURRENT: RefCell<Option<Current>> = const { RefCell::new(None) };
}

struct Current {
    task: Arc<Task>,
    /// The turn of this poll or slice.
    turn: Option<Turn>,
    place: Place,
}

#[derive(Clone, Copy)]
enum Place {
    /// A poll on the runtime: when it began, and when it began or last handed over its worker.
    Runtime { since: Instant, busy_since: Instant },
    /// A thread of the task's own, and the time and the thread's CPU time at the start of the slice.
    Thread { since: Instant, cpu: Duration },
}

impl Current {
    fn new(task: Arc<Task>) -> Current {
        let now = Instant::now();
        Current { task, turn: None, place: Place::Runtime { since: now, busy_since: now } }
    }

    /// On a thread of the task's own, waits for a turn if the task is long.
    fn begin_slice(&mut self) {
        if self.task.is_long() {
            self.turn = turn_blocking(&self.task.group());
        }
        self.place = Place::Thread { since: Instant::now(), cpu: thread_time() };
    }

    fn end_slice(&mut self) {
        if let Place::Thread { cpu, .. } = self.place {
            self.task.account(thread_time().saturating_sub(cpu), self.task.is_long());
            self.turn = None;
        }
    }

    fn pace(&mut self) {
        if matches!(self.place, Place::Thread { since, .. } if since.elapsed() >= SLICE_TIME) {
            self.end_slice();
            self.begin_slice();
        }
    }
}

/// Runs `work` with a current task. Returns its result, and the state in which it has left the task.
fn enter<T>(current: Current, work: impl FnOnce() -> T) -> (T, Option<Current>) {
    /// Restores the previous task, even after a panic.
    struct Restore(Option<Current>);
    impl Drop for Restore {
        fn drop(&mut self) {
            CURRENT.set(self.0.take());
        }
    }
    let _restore = Restore(CURRENT.replace(Some(current)));
    let result = work();
    (result, CURRENT.take())
}

/// Runs one poll on behalf of `task`, and accounts for it.
fn poll_as<T>(task: &Arc<Task>, poll: impl FnOnce() -> T) -> T {
    let current = Current::new(Arc::clone(task));
    let was_long = task.is_long();
    // The turn ends with `_left`, after the charge.
    let ((result, _left), cpu) = measure(|| enter(current, poll));
    task.account(cpu, was_long);
    result
}

fn has_other_workers() -> bool {
    Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Returns the task that the calling thread is running.
#[must_use]
pub fn current() -> Option<Arc<Task>> {
    CURRENT.with_borrow(|current| current.as_ref().map(|current| Arc::clone(&current.task)))
}

/// Calls `action` with the task that the calling thread is running, if any. It must not pass a checkpoint.
pub fn with_current(action: impl FnOnce(&Task)) {
    CURRENT.with_borrow(|current| {
        if let Some(current) = current {
            action(&current.task);
        }
    });
}

/// A request to another process. The request is counted only for a statement that both begins and ends it. A
/// request that is abandoned, or left to a background task, is therefore not counted.
#[derive(Clone, Copy)]
#[must_use]
pub struct RoundTrip {
    sent: u64,
}

impl RoundTrip {
    /// Notes that a request is sent.
    pub fn begin() -> RoundTrip {
        let mut sent = 0;
        with_current(|task| sent = task.round_trip_clock.now());
        RoundTrip { sent }
    }

    /// Notes that the current task has the response. Repeating this changes nothing.
    pub fn end(self) {
        with_current(|task| task.round_trip_clock.receive(self.sent));
    }
}

/// Returns the time since the current task last yielded, if the calling thread is polling one on the runtime.
#[must_use]
pub fn poll_time() -> Option<Duration> {
    CURRENT.with_borrow(|current| match current.as_ref()?.place {
        Place::Runtime { since, .. } => Some(since.elapsed()),
        Place::Thread { .. } => None,
    })
}

/// Runs a future as `task`. Beside short work, each poll of a long statement first hands the runtime worker
/// over to another thread, so that no socket and no other task waits for it. A poll that computes for too
/// long does so at a checkpoint.
pub async fn scheduled<F: Future + Unpin>(task: Arc<Task>, mut future: F) -> F::Output {
    poll_fn(|cx| {
        let mut poll = || poll_as(&task, || Pin::new(&mut future).poll(cx));
        if task.is_demoted() && is_limited() && has_other_workers() {
            tokio::task::block_in_place(poll)
        } else {
            poll()
        }
    })
    .await
}

/// Makes a future that is about to be spawned a part of the task that is current now.
pub fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let task = current();
    let mut future = Box::pin(future);
    poll_fn(move |cx| match &task {
        Some(task) => poll_as(task, || future.as_mut().poll(cx)),
        None => future.as_mut().poll(cx),
    })
}

/// Runs `work` as `task` on the calling thread, which must not be a runtime worker. While the task is long,
/// the thread blocks for a turn at the start, and every 5 ms at a checkpoint, a yield point or a call of
/// [`pace`]. It goes on without one after half a second, because it may hold locks.
pub fn paced<T>(task: Arc<Task>, work: impl FnOnce() -> T) -> T {
    let mut current = Current::new(task);
    current.begin_slice();
    let (result, left) = enter(current, work);
    if let Some(mut current) = left {
        current.end_slice();
    }
    result
}

/// Within [`paced`], waits for the next turn if the slice is used up. Does nothing elsewhere.
pub fn pace() {
    CURRENT.with_borrow_mut(|current| {
        if let Some(current) = current {
            current.pace();
        }
    });
}

/// A yield point: pending while the current task is long and waits for a turn, which then lasts to the end of
/// the poll. The wait has no limit, so the caller must not be in the middle of a request, or hold anything
/// else that others may need unnoticed.
pub fn poll_turn(cx: &Context<'_>) -> Poll<()> {
    CURRENT.with_borrow_mut(|current| {
        let Some(current) = current else { return Poll::Ready(()) };
        if matches!(current.place, Place::Thread { .. }) {
            current.pace();
        } else if current.turn.is_none() && current.task.is_long() && is_contended() {
            current.turn = ready!(current.task.poll_turn(cx));
        }
        Poll::Ready(())
    })
}

/// Lets other tasks run, and then passes the yield point of [`poll_turn`]. A task that has a turn first uses
/// up its slice.
pub async fn yield_turn() {
    let has_turn =
        CURRENT.with_borrow(|current| current.as_ref().is_some_and(|current| current.turn.is_some()));
    if has_turn && poll_time().is_some_and(|time| time < SLICE_TIME) {
        return;
    }
    tokio::task::yield_now().await;
    poll_fn(|cx| poll_turn(cx)).await;
}

/// Keeps a computation that does not yield from holding up others. With `precedes_long_work`, the next call
/// may be far off.
pub(crate) fn at_checkpoint(precedes_long_work: bool) {
    CURRENT.with_borrow_mut(|current| {
        let Some(current) = current else { return };
        let Place::Runtime { busy_since, .. } = &mut current.place else { return current.pace() };
        if (precedes_long_work || busy_since.elapsed() >= WORKER_TIME_MAX) && has_other_workers() {
            // Another thread runs the other tasks of this worker. This task stays here until it yields.
            tokio::task::block_in_place(|| std::thread::sleep(HANDOVER_TIME));
            *busy_since = Instant::now();
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cpu::task::LONG_CPU;

    fn compute(cpu: Duration) {
        let start = thread_time();
        while thread_time() - start < cpu {
            std::hint::spin_loop();
        }
    }

    #[test]
    fn only_cpu_time_within_a_statement_makes_it_long() {
        let task = Task::new();
        poll_as(&task, || compute(2 * LONG_CPU));
        assert!(!task.is_long(), "no statement runs");
        task.begin_statement();
        poll_as(&task, || std::thread::sleep(2 * LONG_CPU));
        assert!(!task.is_long(), "waiting does not count");
        poll_as(&task, || compute(2 * LONG_CPU));
        assert!(task.is_long());
        task.set_urgent();
        assert!(!task.is_long());
        task.begin_statement();
        assert!(!task.is_long() && !task.is_urgent());
        task.add_store_time(LONG_CPU);
        assert!(task.is_long());
        task.end_statement();
        assert!(!task.is_long());
    }

    #[test]
    fn thread_and_spawned_future_count_for_their_task() {
        let task = Task::new();
        task.begin_statement();
        paced(Arc::clone(&task), || compute(2 * LONG_CPU));
        assert!(task.is_long() && current().is_none());
        task.begin_statement();
        let helper = poll_as(&task, || inherit(async { compute(2 * LONG_CPU) }));
        assert!(!task.is_long());
        futures::executor::block_on(helper);
        assert!(task.is_long() && current().is_none());
    }
}
