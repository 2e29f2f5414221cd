//! The scheduling state of a connection or a background job.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures::channel::oneshot;
use parking_lot::Mutex;

use super::group::{Group, background_group, default_group};
use super::round_trip::RoundTripClock;
use super::{Turn, charge, enqueue, record_short, record_short_statement};
use crate::span_context::StatementTrace;

/// CPU time from which a statement is long.
pub(super) const LONG_CPU: Duration = Duration::from_millis(50);

/// Runs one statement at a time, which starts out short. Time outside of statements never makes it long.
pub struct Task {
    /// Whether the statement has used `LONG_CPU`, or has been demoted.
    is_demoted: AtomicBool,
    is_urgent: AtomicBool,
    pub(super) round_trip_clock: RoundTripClock,
    /// The number and the total microseconds of the statement's waits for row locks.
    lock_waits: AtomicU64,
    lock_wait_us: AtomicU64,
    /// The trace of the statement, if it is sampled.
    pub(crate) trace: Mutex<Option<StatementTrace>>,
    state: Mutex<State>,
    parked: Arc<Parked>,
}

struct State {
    group: Arc<Group>,
    is_running: bool,
    /// The CPU time of the statement while it was short: in its own polls, and in the stores.
    cpu: Duration,
    store_cpu: Duration,
    /// Whether a short statement has ended in the current poll.
    has_ended: bool,
    /// The task's place in the queue for a turn.
    ticket: Option<oneshot::Receiver<Turn>>,
}

/// The futures of a task that wait for its turn. Each may have a waker of its own.
#[derive(Default)]
struct Parked(Mutex<Vec<Waker>>);

impl Parked {
    fn add(&self, waker: &Waker) {
        let mut wakers = self.0.lock();
        if !wakers.iter().any(|known| known.will_wake(waker)) {
            wakers.push(waker.clone());
        }
    }

    fn wake_all(&self) {
        let wakers = std::mem::take(&mut *self.0.lock());
        wakers.into_iter().for_each(Waker::wake);
    }
}

impl Wake for Parked {
    fn wake(self: Arc<Self>) {
        self.wake_all();
    }
}

impl Task {
    /// Creates a task in the default group.
    #[must_use]
    pub fn new() -> Arc<Task> {
        Arc::new(Task {
            is_demoted: AtomicBool::new(false),
            is_urgent: AtomicBool::new(false),
            round_trip_clock: RoundTripClock::default(),
            lock_waits: AtomicU64::new(0),
            lock_wait_us: AtomicU64::new(0),
            trace: Mutex::new(None),
            state: Mutex::new(State {
                group: default_group(),
                is_running: false,
                cpu: Duration::ZERO,
                store_cpu: Duration::ZERO,
                has_ended: false,
                ticket: None,
            }),
            parked: Arc::default(),
        })
    }

    /// Creates a task for background work, which is long from the start.
    #[must_use]
    pub fn background() -> Arc<Task> {
        let task = Task::new();
        task.set_group(background_group());
        task.demote();
        task
    }

    /// Returns the group that the task's work counts for.
    #[must_use]
    pub fn group(&self) -> Arc<Group> {
        Arc::clone(&self.state.lock().group)
    }

    /// Changes the group, from the next turn on.
    pub fn set_group(&self, group: Arc<Group>) {
        self.state.lock().group = group;
    }

    /// Starts a statement, which is neither long nor urgent.
    pub fn begin_statement(&self) {
        self.round_trip_clock.begin_statement();
        self.lock_waits.store(0, Ordering::Relaxed);
        self.lock_wait_us.store(0, Ordering::Relaxed);
        self.reset(&mut self.state.lock(), true);
    }

    /// Returns the number of sequential [round trips](super::RoundTrip) of the latest statement.
    #[must_use]
    pub fn round_trips(&self) -> u64 {
        self.round_trip_clock.count()
    }

    /// Adds to the statement's waits for row locks. `count` is 0 if an earlier wait has continued.
    pub fn add_lock_waits(&self, count: u64, micros: u64) {
        self.lock_waits.fetch_add(count, Ordering::Relaxed);
        self.lock_wait_us.fetch_add(micros, Ordering::Relaxed);
    }

    /// Returns the number and the total microseconds of the latest statement's waits for row locks.
    #[must_use]
    pub fn lock_waits(&self) -> (u64, u64) {
        (self.lock_waits.load(Ordering::Relaxed), self.lock_wait_us.load(Ordering::Relaxed))
    }

    /// Ends a statement. A statement that is too short to be worth a [`Task::begin_statement`] counts too.
    pub fn end_statement(&self) {
        let mut state = self.state.lock();
        if !self.is_demoted() {
            record_short(state.cpu);
            record_short_statement();
            state.has_ended = true;
        }
        self.reset(&mut state, false);
    }

    fn reset(&self, state: &mut State, is_running: bool) {
        self.is_demoted.store(false, Ordering::Relaxed);
        self.is_urgent.store(false, Ordering::Relaxed);
        state.is_running = is_running;
        state.cpu = Duration::ZERO;
        state.store_cpu = Duration::ZERO;
        if state.ticket.take().is_some() {
            self.parked.wake_all();
        }
    }

    /// Returns whether the statement waits for turns.
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.is_demoted() && !self.is_urgent()
    }

    /// Returns whether the statement is long, or would be if it were not urgent.
    pub(super) fn is_demoted(&self) -> bool {
        self.is_demoted.load(Ordering::Relaxed)
    }

    /// Makes the statement long, however little CPU time it has used.
    pub fn demote(&self) {
        self.is_demoted.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Task::set_urgent`] has been called for the statement.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.is_urgent.load(Ordering::Relaxed)
    }

    /// Lets the statement run to its end without turns, because others wait for it.
    pub fn set_urgent(&self) {
        // The lock orders this with `poll_turn`, so that no future parks after the others have been woken.
        let mut state = self.state.lock();
        self.is_urgent.store(true, Ordering::Relaxed);
        state.ticket = None;
        self.parked.wake_all();
    }

    /// Adds CPU time that a store has used for the statement. The store does its own charging.
    pub fn add_store_time(&self, cpu: Duration) {
        let mut state = self.state.lock();
        state.group.add_cpu(cpu);
        state.store_cpu += cpu;
        self.demote_if_due(&state);
    }

    /// Accounts for a poll or a slice, at whose start [`Task::is_long`] returned `was_long`.
    pub(super) fn account(&self, cpu: Duration, was_long: bool) {
        let mut state = self.state.lock();
        state.group.add_cpu(cpu);
        if was_long || self.is_long() {
            charge(&state.group, cpu);
        } else if std::mem::take(&mut state.has_ended) {
            record_short(cpu);
        } else {
            state.cpu += cpu;
            self.demote_if_due(&state);
        }
    }

    fn demote_if_due(&self, state: &State) {
        if state.is_running && !self.is_demoted() && state.cpu + state.store_cpu >= LONG_CPU {
            self.demote();
            // Otherwise a series of statements that are barely long would run almost for free.
            charge(&state.group, state.cpu + state.store_cpu.min(LONG_CPU));
        }
    }

    /// Waits for a turn. Returns `None` if the statement needs none.
    pub(super) fn poll_turn(&self, cx: &Context<'_>) -> Poll<Option<Turn>> {
        let mut guard = self.state.lock();
        if !self.is_long() {
            return Poll::Ready(None);
        }
        let State { group, ticket, .. } = &mut *guard;
        let receiver = ticket.get_or_insert_with(|| enqueue(group));
        self.parked.add(cx.waker());
        let waker = Waker::from(Arc::clone(&self.parked));
        let turn = std::task::ready!(Pin::new(receiver).poll(&mut Context::from_waker(&waker)));
        *ticket = None;
        // The caller needs no wake-up, but futures that have parked since the grant do.
        self.parked.0.lock().retain(|parked| !parked.will_wake(cx.waker()));
        self.parked.wake_all();
        Poll::Ready(turn.ok())
    }
}
