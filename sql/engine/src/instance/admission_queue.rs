//! Admission control: under overload, new transactions wait in order instead of slowing down the running
//! ones. Like CockroachDB's, it adapts the number of slots to the delay in the runtime's scheduler.
//!
//! Transactions that are idle or wait for locks leave the runtime idle, so the limit soon grows past them.
//! Whatever the load and the memory pressure, waiters keep being admitted, so the queue is never part of a
//! lasting deadlock. It never rejects: `max_connections` bounds its length.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use rutile_base::cpu::{self, FairQueue};
use rutile_base::memory::Pressure;
use tokio::sync::{Notify, oneshot};

/// The lowest limit is this many transactions per core, and at least [`LIMIT_MIN`].
const LIMIT_PER_CORE: usize = 16;
const LIMIT_MIN: usize = 64;
/// Interval between adjustments of the limit.
const TICK: Duration = Duration::from_millis(10);
/// Scheduling delay above which the runtime is overloaded.
const DELAY_MAX: Duration = Duration::from_millis(1);
/// Number of ticks without an admission after which one waiter is admitted regardless of the limit.
const STALLED_TICKS_MAX: u32 = 10;
/// The cost of an admission to its group. It is constant, so only the weights matter.
const COST: Duration = Duration::from_millis(1);

/// The queue of a SQL server. It is first in, first out within a group, and serves the groups by weight.
pub struct AdmissionQueue {
    limit_min: usize,
    /// Returns the memory pressure. From [`Pressure::Queue`] on, a waiter mostly has to replace a transaction
    /// that ends.
    pressure: fn() -> Pressure,
    state: Mutex<State>,
    /// Whether `State::waiters` has entries.
    has_waiters: AtomicBool,
    /// Notified when a waiter arrives.
    arrival: Notify,
}

struct State {
    /// Number of permits.
    active: usize,
    limit: usize,
    /// The next increase of the limit. It doubles while the runtime stays idle, so that one lucky sample
    /// changes little.
    step: usize,
    /// Number of ticks since a waiter was admitted.
    stalled_ticks: u32,
    /// The waiting transactions. A waiter that has given up stays in the queue until it is its turn.
    waiters: FairQueue<oneshot::Sender<Permit>>,
    waits: u64,
}

/// The admission of one transaction. Dropping it makes room for the next.
pub(crate) struct Permit(Arc<AdmissionQueue>);

impl Drop for Permit {
    fn drop(&mut self) {
        let queue = &self.0;
        let mut state = queue.state.lock();
        state.active -= 1;
        let count = if (queue.pressure)() < Pressure::Queue {
            state.limit.saturating_sub(state.active)
        } else {
            usize::from(state.active < queue.limit_min)
        };
        queue.admit_waiters(state, count);
    }
}

impl AdmissionQueue {
    pub(super) fn new(pressure: fn() -> Pressure) -> Arc<AdmissionQueue> {
        let limit_min = LIMIT_MIN.max(LIMIT_PER_CORE * cpu::cores());
        let waiters = FairQueue::default();
        Arc::new(AdmissionQueue {
            limit_min,
            pressure,
            state: Mutex::new(State {
                active: 0,
                limit: limit_min,
                step: 1,
                stalled_ticks: 0,
                waiters,
                waits: 0,
            }),
            has_waiters: AtomicBool::new(false),
            arrival: Notify::new(),
        })
    }

    /// Returns whether a new transaction would have to wait behind others. It costs one relaxed load.
    pub(crate) fn has_waiters(&self) -> bool {
        self.has_waiters.load(Ordering::Relaxed)
    }

    /// Admits a transaction if it need not wait.
    pub(crate) fn try_admit(self: &Arc<Self>) -> Option<Permit> {
        self.take_permit(&mut self.state.lock())
    }

    fn take_permit(self: &Arc<Self>, state: &mut State) -> Option<Permit> {
        let limit = if (self.pressure)() < Pressure::Queue { state.limit } else { 1 };
        if self.has_waiters() || state.active >= limit {
            return None;
        }
        state.active += 1;
        Some(Permit(Arc::clone(self)))
    }

    /// Waits until a transaction of the group is admitted. This is cancel-safe.
    pub(crate) async fn admit(self: &Arc<Self>, group: &Arc<cpu::Group>) -> Permit {
        let (sender, receiver) = oneshot::channel();
        {
            let mut state = self.state.lock();
            if let Some(permit) = self.take_permit(&mut state) {
                return permit;
            }
            state.waiters.push(group, sender);
            state.waits += 1;
            self.has_waiters.store(true, Ordering::Relaxed);
        }
        self.arrival.notify_one();
        receiver.await.expect("the queue keeps a waiter until it has been admitted or has left")
    }

    /// Admits up to `count` waiters, after releasing the lock.
    fn admit_waiters(self: &Arc<Self>, mut state: MutexGuard<'_, State>, count: usize) {
        if !self.has_waiters() {
            return;
        }
        let mut admitted = Vec::new();
        while admitted.len() < count
            && let Some((group, waiter)) = state.waiters.pop()
        {
            if !waiter.is_closed() {
                state.waiters.charge(&group, COST);
                state.active += 1;
                state.stalled_ticks = 0;
                admitted.push(waiter);
            }
        }
        self.has_waiters.store(!state.waiters.is_empty(), Ordering::Relaxed);
        drop(state);
        for waiter in admitted {
            // A permit without a receiver is dropped, which passes it on.
            let _ = waiter.send(Permit(Arc::clone(self)));
        }
    }

    /// Adjusts the limit, and admits the waiters for whom there is room.
    fn tick(self: &Arc<Self>, is_overloaded: bool) {
        let pressure = (self.pressure)();
        let mut state = self.state.lock();
        if is_overloaded {
            state.limit = (state.limit.min(state.active) * 7 / 8).max(self.limit_min);
            state.step = 1;
        } else if self.has_waiters() && pressure < Pressure::Queue {
            state.limit = state.limit.max(state.active) + state.step;
            state.step = (2 * state.step).min(state.limit / 4);
        }
        state.stalled_ticks = state.stalled_ticks.saturating_add(1);
        let stalled_ticks_max = if pressure == Pressure::Queue { 1 } else { STALLED_TICKS_MAX };
        let room = if pressure < Pressure::Queue { state.limit.saturating_sub(state.active) } else { 0 };
        let count = room.max(usize::from(state.stalled_ticks >= stalled_ticks_max));
        self.admit_waiters(state, count);
    }

    /// Resets the limit if the load is far below it, and returns whether it is.
    fn reset_if_idle(&self) -> bool {
        let mut state = self.state.lock();
        let is_idle = !self.has_waiters() && state.active < self.limit_min / 2;
        if is_idle {
            state.limit = self.limit_min;
            state.step = 1;
        }
        is_idle
    }

    /// Adapts the limit to the load, until the task is aborted. It sleeps while there is little.
    pub async fn run(self: Arc<Self>) {
        loop {
            if self.reset_if_idle() {
                self.arrival.notified().await;
            }
            let start = Instant::now();
            tokio::task::yield_now().await;
            self.tick(start.elapsed() > DELAY_MAX);
            tokio::time::sleep(TICK).await;
        }
    }

    /// Returns the queue's status variables.
    pub(super) fn status(&self) -> [(&'static str, u64); 3] {
        let state = self.state.lock();
        let waiting = state.waiters.items().filter(|waiter| !waiter.is_closed()).count();
        [
            ("Rutile_admission_limit", state.limit as u64),
            ("Rutile_admission_waiting", waiting as u64),
            ("Rutile_admission_waits", state.waits),
        ]
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;

    type Waiter = BoxFuture<'static, Permit>;

    /// Takes all permits that need no wait.
    fn fill(queue: &Arc<AdmissionQueue>) -> Vec<Permit> {
        std::iter::from_fn(|| queue.try_admit()).collect()
    }

    fn wait(queue: &Arc<AdmissionQueue>, group: &Arc<cpu::Group>) -> Waiter {
        let queue = Arc::clone(queue);
        let group = Arc::clone(group);
        let mut waiter = async move { queue.admit(&group).await }.boxed();
        assert!((&mut waiter).now_or_never().is_none());
        waiter
    }

    fn numbered(queue: &Arc<AdmissionQueue>, count: usize) -> Vec<(usize, Waiter)> {
        (0..count).map(|number| (number, wait(queue, &cpu::default_group()))).collect()
    }

    /// Moves the waiters that have been admitted to `permits`, and returns their numbers.
    fn admitted(waiters: &mut Vec<(usize, Waiter)>, permits: &mut Vec<Permit>) -> Vec<usize> {
        let mut numbers = Vec::new();
        waiters.retain_mut(|(number, waiter)| {
            let Some(permit) = waiter.now_or_never() else { return true };
            permits.push(permit);
            numbers.push(*number);
            false
        });
        numbers
    }

    #[test]
    fn waiters_are_admitted_in_order_and_groups_by_weight() {
        let queue = AdmissionQueue::new(|| Pressure::None);
        let mut permits = fill(&queue);
        assert_eq!(permits.len(), queue.limit_min);
        let heavy = cpu::group("admission heavy", 400);
        let mut waiters = numbered(&queue, 50);
        waiters.extend((100..150).map(|number| (number, wait(&queue, &heavy))));
        let mut order = Vec::new();
        for _ in 0..50 {
            permits.pop();
            assert!(queue.try_admit().is_none(), "a waiter is never overtaken");
            order.extend(admitted(&mut waiters, &mut permits));
        }
        let (light, heavy): (Vec<usize>, Vec<usize>) = order.into_iter().partition(|number| *number < 100);
        assert!(light.into_iter().eq(0..10) && heavy.into_iter().eq(100..140));
    }

    #[test]
    fn waiter_that_leaves_takes_no_permit_along() {
        let queue = AdmissionQueue::new(|| Pressure::None);
        let mut permits = fill(&queue);
        let mut waiters = numbered(&queue, 3);
        // One leaves before its admission, and one after.
        drop(waiters.remove(0));
        permits.pop();
        drop(waiters.remove(0));
        assert_eq!(admitted(&mut waiters, &mut permits), [2]);
        permits.clear();
        assert_eq!(fill(&queue).len(), queue.limit_min);
    }

    #[test]
    fn limit_grows_past_idle_transactions_and_shrinks_under_overload() {
        let queue = AdmissionQueue::new(|| Pressure::None);
        let mut permits = fill(&queue);
        let mut waiters = numbered(&queue, 500);
        (0..20).for_each(|_| queue.tick(false));
        assert!(admitted(&mut waiters, &mut permits).into_iter().eq(0..500));
        (0..30).for_each(|_| queue.tick(true));
        permits.truncate(queue.limit_min);
        assert!(queue.try_admit().is_none());
        permits.pop();
        assert!(queue.try_admit().is_some());
    }

    #[test]
    fn waiters_advance_slowly_if_no_transaction_ends() {
        let cases: [(fn() -> Pressure, bool, usize); 3] =
            [(|| Pressure::None, true, 3), (|| Pressure::Queue, false, 30), (|| Pressure::Cancel, false, 3)];
        for (pressure, is_overloaded, expected) in cases {
            let queue = AdmissionQueue::new(pressure);
            let mut permits = fill(&queue);
            assert!(!permits.is_empty(), "the first transaction never waits");
            let mut waiters = numbered(&queue, 100);
            (0..3 * STALLED_TICKS_MAX).for_each(|_| queue.tick(is_overloaded));
            assert_eq!(admitted(&mut waiters, &mut permits).len(), expected, "{:?}", pressure());
        }
    }
}
