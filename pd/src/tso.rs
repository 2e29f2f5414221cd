//! Timestamp oracle (TSO). A timestamp is `unix_ms << 18 | logical`.
//!
//! The physical part is the [cluster time](rutile_base::clock) plus the lead in the
//! [history](rutile_proto::clock).
//!
//! Invariants:
//!
//! - Timestamps strictly increase, even across restarts and backward clock jumps.
//! - Their clock never goes back or stops. A step takes effect only after it is replicated.
//! - All timestamps of a batch share one millisecond.
//! - No timestamp reaches the persisted `window_end_ms`, where the next process or leader starts.
//! - Requests cannot push the timestamps more than about 50 ms ahead of the clock. A batch that does not fit
//!   in the current millisecond *borrows* the next one, and borrowing is limited to half of real time.
//!
//! The window is extended on the Raft thread when half of it is left, and only on demand, so an idle cluster
//! writes nothing. The fast path is one compare-and-swap. A leader allocates only while it holds the leader
//! lease, and starts after its predecessor's window, so two leaders never allocate concurrently.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, RwLock};
use prost::Message as _;
use rutile_base::clock::{Reading, STEP_US_MIN, SteadyClock};
use rutile_proto::ids::{LOGICAL_BITS, Timestamp};
use rutile_proto::pdpb::ClockHistory;

use crate::clock;
use crate::error::{Error, Result};
use crate::replicated::ReplicatedStore;
use crate::replicated::command::{ApplyResult, CommandOp, SystemBatch};
use crate::replicated::state::StateMachine;

pub(crate) const WINDOW_KEY: &[u8] = b"tso/window_end_ms";
/// The cluster time at which the window was last extended.
pub(crate) const SAVED_TIME_KEY: &[u8] = b"tso/clock_ms";
const HISTORY_KEY: &[u8] = b"tso/clock_history";
/// Maximum number of timestamps per request, so that a batch fits in one millisecond.
pub const COUNT_MAX: u32 = (1 << LOGICAL_BITS) - 1;

/// Real time that pays for one borrowed millisecond.
const BORROW_COST: Duration = Duration::from_millis(2);
/// Unpaid cost at which a batch waits before it borrows. A large batch waits at half of it, so that a flood
/// of large batches does not delay ordinary ones.
const DEBT_MAX: Duration = Duration::from_millis(100);
/// Number of timestamps above which a batch is large.
const SMALL_COUNT_MAX: u64 = 1024;

/// The reason why timestamps cannot be allocated yet.
#[derive(Debug)]
pub enum Blocked {
    /// The window must first be extended beyond this millisecond.
    Window(u64),
    /// The batch must wait this long before it may borrow a millisecond.
    Borrowing(Duration),
}

/// Allocates timestamps while this member is the leader.
pub struct Tso {
    store: Arc<ReplicatedStore>,
    /// The physical time of timestamps.
    clock: SteadyClock,
    /// Locked while `clock` makes a step, so that the two are read consistently.
    history: RwLock<ClockHistory>,
    window_ms: u64,
    /// Raft term in which timestamps are allocated, or 0 if inactive.
    term: AtomicU64,
    /// Largest timestamp allocated so far.
    last: AtomicU64,
    /// Persisted exclusive upper bound on the physical time of allocated timestamps.
    window_end_ms: AtomicU64,
    extending: AtomicBool,
    /// The time at which all borrowed milliseconds are paid for. It does not depend on `clock`, which is
    /// behind the timestamps after a failover.
    debt_paid_at: Mutex<Instant>,
}

impl Tso {
    /// Creates an allocator that is inactive until [`Tso::activate`] is called.
    #[must_use]
    pub fn new(store: Arc<ReplicatedStore>, window_ms: u64) -> Arc<Self> {
        Arc::new(Tso {
            store,
            clock: SteadyClock::default(),
            history: RwLock::default(),
            window_ms,
            term: AtomicU64::new(0),
            last: AtomicU64::new(0),
            window_end_ms: AtomicU64::new(0),
            extending: AtomicBool::new(false),
            debt_paid_at: Mutex::new(Instant::now()),
        })
    }

    /// Creates an allocator and activates it in the current term, at the time of the system clock.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader or the window cannot be persisted.
    pub async fn open(store: Arc<ReplicatedStore>, window_ms: u64) -> Result<Arc<Self>> {
        let term = store.leadership().term;
        let tso = Self::new(store, window_ms);
        tso.activate(term, Reading::local()).await?;
        Ok(tso)
    }

    /// Starts allocating as the leader of `term`, above every timestamp of earlier leaders. `now` is the
    /// cluster time. The local state must include all previously acknowledged writes.
    ///
    /// # Errors
    ///
    /// Fails if this member is not the leader in `term` or the window cannot be persisted.
    pub async fn activate(self: &Arc<Self>, term: u64, now: Reading) -> Result<()> {
        self.deactivate();
        let mut history = stored_history(&self.store.read());
        let old_period = history.current();
        let old_end_ms = self.store.system_get_u64(WINDOW_KEY).max(old_period.start_ms);
        let saved_ms = self.store.system_get_u64(SAVED_TIME_KEY);
        let wall_ms = (now.unix_us / 1000) as u64;
        clock::take_over(&mut history, old_end_ms, saved_ms, wall_ms, self.window_ms);
        let lead_ms = history.current().lead_ms;
        if lead_ms > old_period.lead_ms {
            tracing::warn!(
                lead_ms,
                "the clocks have been set back; timestamps stay ahead of the cluster time"
            );
        }
        self.clock.set(&Reading { unix_us: now.unix_us + lead_ms as i64 * 1000, ..now });
        let start_ms = self.clock.now_ms().max(old_end_ms).max(self.last().physical_ms() + 1);
        self.last.fetch_max(Timestamp::compose(start_ms, 0).0, Ordering::AcqRel);
        let end_ms = self.write_history(term, &history, start_ms, wall_ms).await?;
        *self.history.write() = history;
        self.raise_window(end_ms);
        self.term.store(term, Ordering::Release);
        Ok(())
    }

    /// Replicates a history together with a window from `start_ms`, and returns the end of the window.
    async fn write_history(
        &self,
        term: u64,
        history: &ClockHistory,
        start_ms: u64,
        wall_ms: u64,
    ) -> Result<u64> {
        let (end_ms, batch) = self.window_batch(start_ms, wall_ms);
        self.store.in_term(term).write_system(batch.put(HISTORY_KEY, history.encode_to_vec())).await?;
        Ok(end_ms)
    }

    /// Returns the cluster time and the clock history.
    #[must_use]
    pub fn cluster_time(&self) -> (Reading, ClockHistory) {
        let history = self.history.read();
        let now = self.clock.read();
        (Reading { unix_us: now.unix_us - history.current().lead_ms as i64 * 1000, ..now }, history.clone())
    }

    fn wall_ms(&self) -> u64 {
        let history = self.history.read();
        self.clock.now_ms().saturating_sub(history.current().lead_ms)
    }

    /// Returns a time that makes no steps, and advances only while PD has a leader.
    #[must_use]
    pub fn running_ms(&self) -> u64 {
        let history = self.history.read();
        self.clock.now_ms().saturating_sub(history.skipped_ms)
    }

    /// Moves the cluster time by `error_us`, if this member still leads in `term`. Calls must not overlap.
    ///
    /// # Errors
    ///
    /// Fails if a step cannot be replicated. It then has no effect in this term.
    pub async fn correct(&self, term: u64, error_us: i64) -> Result<()> {
        if self.term.load(Ordering::Acquire) != term {
            return Err(Error::NotLeader);
        }
        if error_us.abs() <= STEP_US_MIN {
            self.clock.slew(error_us);
            return Ok(());
        }
        let mut history = self.history.read().clone();
        let from_ms = self.clock.now_ms();
        let step_ms = error_us / 1000;
        let wall_ms = from_ms.saturating_sub(history.current().lead_ms).saturating_add_signed(step_ms);
        let start_ms = history.step(from_ms, wall_ms);
        assert!(start_ms >= from_ms, "the clock of the timestamps goes back from {from_ms} to {start_ms}");
        let end_ms = self.write_history(term, &history, start_ms, wall_ms).await?;
        let mut current = self.history.write();
        if self.term.load(Ordering::Acquire) != term {
            return Err(Error::NotLeader);
        }
        self.raise_window(end_ms);
        self.clock.step((start_ms - from_ms) as i64 * 1000);
        *current = history;
        drop(current);
        tracing::warn!(step_ms, "a majority of the clocks has made a step; the cluster time follows it");
        Ok(())
    }

    /// Stops allocating, because another member may become the leader.
    pub fn deactivate(&self) {
        self.term.store(0, Ordering::Release);
        self.window_end_ms.store(0, Ordering::Release);
    }

    /// Allocates `count` consecutive timestamps and returns the largest.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if `count` is out of range and `Error::NotLeader` without the leader lease.
    /// Also fails if the window cannot be extended.
    pub async fn allocate(self: &Arc<Self>, count: u32) -> Result<Timestamp> {
        loop {
            match self.try_allocate(count)? {
                Ok(ts) => return Ok(ts),
                Err(Blocked::Window(needed_ms)) => self.extend(needed_ms).await?,
                Err(Blocked::Borrowing(delay)) => tokio::time::sleep(delay).await,
            }
        }
    }

    /// Allocates timestamps without waiting. The inner error says what to wait for.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if `count` is out of range and `Error::NotLeader` without the leader lease.
    pub fn try_allocate(self: &Arc<Self>, count: u32) -> Result<std::result::Result<Timestamp, Blocked>> {
        if count == 0 || count > COUNT_MAX {
            return Err(Error::Invalid(format!("tso count must be between 1 and {COUNT_MAX}, not {count}")));
        }
        let count = u64::from(count);
        let term = self.term.load(Ordering::Acquire);
        if term == 0 {
            return Err(Error::NotLeader);
        }
        let now_ms = self.clock.now_ms();
        let mut last = self.last.load(Ordering::Relaxed);
        loop {
            let next = next_after(Timestamp(last), now_ms, count);
            assert!(
                next.0 >= last + count && next.logical() >= count,
                "the {count} timestamps up to {next} overlap earlier ones or span two milliseconds"
            );
            let window_end_ms = self.window_end_ms.load(Ordering::Acquire);
            if next.physical_ms() >= window_end_ms {
                return Ok(Err(Blocked::Window(next.physical_ms())));
            }
            if next.physical_ms() > now_ms.max(Timestamp(last).physical_ms())
                && let Err(delay) = self.borrow_millisecond(count)
            {
                return Ok(Err(Blocked::Borrowing(delay)));
            }
            match self.last.compare_exchange_weak(last, next.0, Ordering::AcqRel, Ordering::Relaxed) {
                Ok(_) => {
                    // Check the lease after taking the timestamp. This proves that no other leader had
                    // allocated a larger one. The term proves that `close` will keep it inside the window.
                    if !self.store.holds_lease(term) || self.term.load(Ordering::Acquire) != term {
                        return Err(Error::NotLeader);
                    }
                    if next.physical_ms() + self.window_ms / 2 > window_end_ms {
                        self.extend_in_background(next.physical_ms());
                    }
                    return Ok(Ok(next));
                }
                Err(newer) => last = newer,
            }
        }
    }

    /// Charges for a borrowed millisecond, or returns how long a batch of `count` timestamps must wait.
    fn borrow_millisecond(&self, count: u64) -> std::result::Result<(), Duration> {
        let debt_max = if count <= SMALL_COUNT_MAX { DEBT_MAX } else { DEBT_MAX / 2 };
        let mut paid_at = self.debt_paid_at.lock();
        let now = Instant::now();
        let debt = paid_at.saturating_duration_since(now) + BORROW_COST;
        if debt > debt_max {
            return Err(debt - debt_max);
        }
        *paid_at = now + debt;
        Ok(())
    }

    /// Returns the largest timestamp allocated so far.
    #[must_use]
    pub fn last(&self) -> Timestamp {
        Timestamp(self.last.load(Ordering::Acquire))
    }

    fn window_batch(&self, from_ms: u64, wall_ms: u64) -> (u64, SystemBatch) {
        let end_ms = from_ms + self.window_ms;
        let batch = SystemBatch::default().raise(WINDOW_KEY, end_ms);
        (end_ms, batch.put(SAVED_TIME_KEY, wall_ms.to_be_bytes().to_vec()))
    }

    async fn extend(&self, from_ms: u64) -> Result<()> {
        // Read the term first, so that the write below cannot happen in a later term.
        let term = self.term.load(Ordering::Acquire);
        if term == 0 {
            return Err(Error::NotLeader);
        }
        let (end_ms, batch) = self.window_batch(from_ms, self.wall_ms());
        self.store.in_term(term).write_system(batch).await?;
        self.raise_window(end_ms);
        Ok(())
    }

    fn extend_in_background(self: &Arc<Self>, from_ms: u64) {
        if self.extending.swap(true, Ordering::AcqRel) {
            return;
        }
        let term = self.term.load(Ordering::Acquire);
        let (end_ms, batch) = self.window_batch(from_ms, self.wall_ms());
        let this = self.clone();
        self.store.in_term(term).propose_with(CommandOp::System(batch), move |result| {
            match result {
                Ok(ApplyResult::System { applied: true }) => this.raise_window(end_ms),
                // The next request that needs the window reports the error to its caller.
                other => tracing::debug!(?other, "the timestamp window was not extended"),
            }
            this.extending.store(false, Ordering::Release);
        });
    }

    fn raise_window(&self, end_ms: u64) {
        self.window_end_ms.fetch_max(end_ms, Ordering::AcqRel);
    }

    /// Releases the unused part of the window, so that the next start uses the current time. No timestamps
    /// are allocated afterwards.
    ///
    /// # Errors
    ///
    /// Fails if the update cannot be replicated.
    pub async fn close(&self) -> Result<()> {
        let term = self.term.load(Ordering::Acquire);
        if term == 0 {
            return Ok(());
        }
        self.deactivate();
        // This is a write, so that an allocation which it does not see is certain to see the deactivation.
        let end_ms = Timestamp(self.last.fetch_add(1, Ordering::AcqRel)).physical_ms() + 1;
        self.store
            .in_term(term)
            .write_system(SystemBatch::default().put(WINDOW_KEY, end_ms.to_be_bytes().to_vec()))
            .await?;
        Ok(())
    }
}

/// Returns the replicated clock history.
pub(crate) fn stored_history(state: &StateMachine) -> ClockHistory {
    state.system_get(HISTORY_KEY).and_then(|bytes| ClockHistory::decode(bytes).ok()).unwrap_or_default()
}

/// Returns the largest of the next `count` timestamps, which all share one millisecond.
fn next_after(last: Timestamp, now_ms: u64, count: u64) -> Timestamp {
    if now_ms > last.physical_ms() {
        return Timestamp::compose(now_ms, count);
    }
    if last.logical() + count < (1 << LOGICAL_BITS) {
        return Timestamp(last.0 + count);
    }
    Timestamp::compose(last.physical_ms() + 1, count)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_US: i64 = 3_600_000_000;
    const YEAR_US: i64 = 365 * 24 * HOUR_US;

    fn open_store(dir: &std::path::Path) -> Arc<ReplicatedStore> {
        Arc::new(ReplicatedStore::open(dir, 1 << 20).unwrap())
    }

    #[test]
    fn next_is_larger_and_in_one_millisecond() {
        let last = Timestamp::compose(100, (1 << LOGICAL_BITS) - 3);
        assert_eq!(next_after(last, 50, 2), Timestamp::compose(100, (1 << LOGICAL_BITS) - 1));
        assert_eq!(next_after(last, 100, 3), Timestamp::compose(101, 3));
        assert_eq!(next_after(last, 105, 7), Timestamp::compose(105, 7));
        assert_eq!(
            next_after(last, 100, u64::from(COUNT_MAX)),
            Timestamp::compose(101, u64::from(COUNT_MAX))
        );
    }

    #[tokio::test]
    async fn monotonic_across_restarts_and_clock_rollback() {
        let dir = tempfile::tempdir().unwrap();
        let mut last = Timestamp::ZERO;
        let mut wall_us = YEAR_US;
        for restart in 0..6 {
            let store = open_store(dir.path());
            let tso = Tso::new(store.clone(), 300);
            tso.activate(store.leadership().term, Reading::at(Instant::now(), wall_us)).await.unwrap();
            for step in 0..400 {
                let ts = tso.allocate(1 + step % 5).await.unwrap();
                assert!(ts > last, "restart {restart}: {ts} after {last}");
                last = ts;
                tso.clock.step(7000);
            }
            if restart % 2 == 0 {
                tso.close().await.unwrap();
            }
            store.shutdown();
            wall_us -= 2_200_000;
        }
    }

    #[tokio::test]
    async fn timestamps_keep_their_pace_after_a_step_back() {
        let dir = tempfile::tempdir().unwrap();
        let store = open_store(dir.path());
        let term = store.leadership().term;
        let tso = Tso::open(store.clone(), 3000).await.unwrap();
        let before = tso.allocate(1).await.unwrap();
        let running_ms = tso.running_ms();
        tso.correct(term, YEAR_US).await.unwrap();
        let ahead = tso.allocate(1).await.unwrap();
        assert!(ahead.physical_ms() >= before.physical_ms() + YEAR_US as u64 / 1000);
        tso.correct(term, -YEAR_US).await.unwrap();
        let after = tso.allocate(1).await.unwrap();
        tokio::time::sleep(Duration::from_millis(5)).await;
        assert!(after > ahead && tso.allocate(1).await.unwrap().physical_ms() > after.physical_ms());
        let (now, history) = tso.cluster_time();
        assert!(now.offset_us(&Reading::local()).abs() < HOUR_US);
        assert!(tso.running_ms().abs_diff(running_ms) < HOUR_US as u64 / 1000);
        store.shutdown();
        drop((tso, store));

        let tso = Tso::open(open_store(dir.path()), 3000).await.unwrap();
        assert_eq!(tso.cluster_time().1.periods, history.periods);
        assert!(tso.allocate(1).await.unwrap() > after);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 4)]
    async fn concurrent_batches_never_overlap() {
        let dir = tempfile::tempdir().unwrap();
        let tso = Tso::open(open_store(dir.path()), 200).await.unwrap();
        let mut tasks = Vec::new();
        for task in 0..8u32 {
            let tso = tso.clone();
            tasks.push(tokio::spawn(async move {
                let mut batches = Vec::new();
                for i in 0..20_000u32 {
                    let count = 1 + (i * 7 + task) % 64;
                    let ts = tso.allocate(count).await.unwrap();
                    assert!(ts.logical() + 1 >= u64::from(count), "a batch underflows its millisecond");
                    batches.push((ts.0 + 1 - u64::from(count), ts.0));
                }
                assert!(batches.windows(2).all(|w| w[0].1 < w[1].0));
                batches
            }));
        }
        let mut all = Vec::new();
        for task in tasks {
            all.extend(task.await.unwrap());
        }
        all.sort_unstable();
        assert!(all.windows(2).all(|w| w[0].1 < w[1].0), "two batches share a timestamp");
    }

    #[tokio::test]
    async fn requests_cannot_outrun_real_time() {
        for count in [COUNT_MAX, SMALL_COUNT_MAX as u32] {
            let dir = tempfile::tempdir().unwrap();
            let tso = Tso::open(open_store(dir.path()), 3000).await.unwrap();
            tso.clock.step(-HOUR_US);
            let started_at = Instant::now();
            let end_ms = tso.last().physical_ms() + 300;
            while tso.allocate(count).await.unwrap().physical_ms() < end_ms {}
            assert!(started_at.elapsed() >= BORROW_COST * 300 - DEBT_MAX, "batches of {count}");
        }
    }

    #[tokio::test]
    async fn large_batches_do_not_delay_small_ones() {
        let dir = tempfile::tempdir().unwrap();
        let tso = Tso::open(open_store(dir.path()), 60_000).await.unwrap();
        tso.clock.step(-HOUR_US);
        while tso.try_allocate(COUNT_MAX).unwrap().is_ok() {}
        assert!(tso.try_allocate(1).unwrap().is_ok());
    }

    #[test]
    fn close_refuses_an_allocation_in_progress() {
        let dir = tempfile::tempdir().unwrap();
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let tso = runtime.block_on(async { Tso::open(open_store(dir.path()), 60_000).await }).unwrap();
        tso.clock.step(-HOUR_US);
        tso.try_allocate(1).unwrap().unwrap();
        // A batch that borrows a millisecond needs this lock after it has checked the window.
        let debt = tso.debt_paid_at.lock();
        std::thread::scope(|scope| {
            let allocation = scope.spawn(|| tso.try_allocate(COUNT_MAX));
            std::thread::sleep(Duration::from_millis(50));
            runtime.block_on(tso.close()).unwrap();
            drop(debt);
            assert!(
                !matches!(allocation.join().unwrap(), Ok(Ok(_))),
                "a timestamp was issued after the close"
            );
        });
    }

    #[tokio::test]
    async fn out_of_range_count_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let tso = Tso::open(open_store(dir.path()), 3000).await.unwrap();
        assert!(tso.allocate(0).await.is_err());
        assert!(tso.allocate(COUNT_MAX + 1).await.is_err());
        assert!(tso.allocate(COUNT_MAX).await.is_ok());
    }
}
