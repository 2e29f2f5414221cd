//! The counters in the memory of the leader, and the reservation of values ahead of use.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_client::{Client, Transaction};
use rutile_error::{Error, Result};
use rutile_schema::model::InfoSchema;

use super::election::{LEASE_MS, Leadership, optimistic, try_commit};
use super::seats::Seat;
use super::{Answer, Batch, CounterId, Demand};
use crate::auto_increment::sequence::{self, Sequence};

/// The leader reserves the values that it expects to issue in this time. A failover skips at most the
/// reserved values.
const WINDOW_MS: u64 = 2_000;
const WINDOW_VALUES_MIN: u64 = 16;
const WINDOW_VALUES_MAX: u64 = 16_384;
/// A reservation takes at most this fraction of the values that are left in the column's type.
const REMAINDER_DIVISOR: u64 = 64;
/// Time after the last request for which the lease is renewed.
const IDLE_MS: u64 = 5_000;
/// Maximum number of attempts to store a bound.
const ATTEMPTS_MAX: usize = 50;
/// Maximum number of counters whose unused values a leader gives back, so that its successor does not wait
/// long.
const RELEASED_COUNTERS_MAX: usize = 1024;

/// The state of the leader in one term. It is discarded with the term.
pub(super) struct Term {
    client: Client,
    seat: Seat,
    pub number: u64,
    counters: DashMap<CounterId, Arc<Counter>>,
    /// The end of the lease in cluster timestamps.
    until_ms: AtomicU64,
    started: Instant,
    /// When the last renewal began, in milliseconds since `started`.
    renewed_ms: AtomicU64,
    /// When the last request arrived, in milliseconds since `started`.
    used_ms: AtomicU64,
    has_ended: AtomicBool,
}

#[derive(Default)]
struct Counter {
    /// `None` until the first bound of the term is stored, and after a transfer to another seat.
    state: Mutex<Option<CounterState>>,
    /// Held while the stored bound is accessed.
    storing: Arc<tokio::sync::Mutex<()>>,
}

#[derive(Debug, Clone, Copy)]
struct CounterState {
    next: u64,
    reservation: Reservation,
}

#[derive(Debug, Clone, Copy)]
struct Reservation {
    /// The largest value that may be issued.
    bound: u64,
    /// The value from which the next reservation is made in the background.
    refill_at: u64,
    /// The number of values to reserve ahead, regardless of the column's type.
    window: u64,
    /// The counter's next value when the reservation was made, and that time.
    origin: (u64, Instant),
}

impl Reservation {
    /// Plans the reservation that follows `previous`. It covers `demands` on a counter at `next`, and a
    /// window beyond.
    fn plan(previous: Option<Reservation>, next: u64, demands: &[Demand], now: Instant) -> Reservation {
        let increment = demands.iter().map(|demand| demand.series.increment).max().unwrap_or(1);
        let window = previous.map_or(0, |Reservation { window, origin: (from, since), .. }| {
            let elapsed_ms = now.saturating_duration_since(since).as_millis() as u64;
            let expected = ((next - from) / increment).saturating_mul(WINDOW_MS) / elapsed_ms.max(1);
            expected.min(window * 2)
        });
        let window = window.clamp(WINDOW_VALUES_MIN, WINDOW_VALUES_MAX);
        let last = next_after(next, demands) - 1;
        let type_max = demands.iter().map(|demand| demand.type_max).min().unwrap_or(u64::MAX);
        let ahead =
            window.saturating_mul(increment).min(type_max.saturating_sub(last) / REMAINDER_DIVISOR).max(1);
        let bound = last.saturating_add(ahead).max(previous.map_or(0, |previous| previous.bound));
        Reservation { bound, refill_at: (bound - ahead / 2).saturating_add(1), window, origin: (next, now) }
    }
}

fn next_after(mut next: u64, demands: &[Demand]) -> u64 {
    for demand in demands {
        demand.apply(&mut next);
    }
    next
}

fn bound_key(id: CounterId) -> Bytes {
    sequence::key(id.table, Sequence::Increment { epoch: id.epoch }).into()
}

impl Term {
    /// Begins the term of `record`, whose transaction began at `started`.
    pub fn new(client: Client, seat: Seat, record: Leadership, started: Instant) -> Term {
        Term {
            client,
            seat,
            number: record.term,
            counters: DashMap::new(),
            until_ms: AtomicU64::new(record.until_ms),
            started,
            renewed_ms: AtomicU64::new(0),
            used_ms: AtomicU64::new(started.elapsed().as_millis() as u64),
            has_ended: AtomicBool::new(false),
        }
    }

    fn elapsed_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Records a renewal whose transaction began at `started`.
    pub fn extend_lease(&self, until_ms: u64, started: Instant) {
        self.until_ms.store(until_ms, Ordering::Relaxed);
        self.renewed_ms.store(started.duration_since(self.started).as_millis() as u64, Ordering::Relaxed);
    }

    pub fn is_busy(&self) -> bool {
        self.elapsed_ms() < self.used_ms.load(Ordering::Relaxed) + IDLE_MS
    }

    /// Stops answering. All answers have been decided when this returns.
    pub fn end(&self) {
        self.has_ended.store(true, Ordering::SeqCst);
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended.load(Ordering::SeqCst)
    }

    /// Returns the next value of a counter that is in memory, unless the term has ended. Operations after its
    /// end go unanswered, and a successor need not continue above them.
    pub fn next(&self, id: CounterId) -> Option<u64> {
        let next = self.counters.get(&id)?.state.lock().map(|state| state.next);
        next.filter(|_| !self.has_ended())
    }

    /// Lowers the stored bounds to the last values that were used, so that a successor leaves no gap. The
    /// term must have ended, and `txn` must have found it in the leader record and must write that record.
    ///
    /// # Errors
    ///
    /// Fails on a storage error.
    pub async fn release_unused(&self, txn: &Transaction) -> Result<()> {
        assert!(self.has_ended(), "a leader may still issue its reserved values");
        let used = self.last_used();
        if used.is_empty() {
            return Ok(());
        }
        let keys: Vec<Bytes> = used.iter().map(|(key, _)| key.clone()).collect();
        let stored = txn.batch_get(keys).await?;
        for (key, last) in used {
            // A dropped table has no bound any more.
            if sequence::decode_bound(stored.get(&key))? > last {
                txn.put(key, sequence::encode_bound(last))?;
            }
        }
        Ok(())
    }

    /// Returns the keys of the counters' bounds, each with the last value that was issued or skipped.
    fn last_used(&self) -> Vec<(Bytes, u64)> {
        let used = self.counters.iter().filter_map(|counter| {
            let state = (*counter.state.lock())?;
            Some((bound_key(*counter.key()), state.next - 1))
        });
        used.take(RELEASED_COUNTERS_MAX).collect()
    }

    /// Removes the counters that `schema` lacks, unless they have reserved values within `idle`: a bulk load
    /// fills a table before it is in the schema.
    pub fn evict(&self, schema: &InfoSchema, idle: Duration) {
        self.counters.retain(|id, counter| {
            id.exists_in(schema)
                || Arc::strong_count(counter) > 1
                || counter.state.lock().is_some_and(|state| state.reservation.origin.1.elapsed() < idle)
        });
    }

    /// Completes an answer. It must be called after the counter was accessed, so that this happened within
    /// the term.
    fn answer(&self, next: u64) -> Option<Answer> {
        let now_ms = self.elapsed_ms();
        if self.used_ms.load(Ordering::Relaxed) != now_ms {
            self.used_ms.store(now_ms, Ordering::Relaxed);
        }
        let is_recent = now_ms < self.renewed_ms.load(Ordering::Relaxed) + LEASE_MS;
        let until_ms = if is_recent { self.until_ms.load(Ordering::Relaxed) } else { 0 };
        (!self.has_ended()).then_some(Answer { next, seat: self.seat, term: self.number, until_ms })
    }

    /// Applies operations to a counter if its stored bound covers them.
    pub fn try_serve(self: &Arc<Self>, id: CounterId, demands: &[Demand]) -> Option<Answer> {
        let counter = self.counters.get(&id)?;
        let (before, is_low) = {
            let mut guard = counter.state.lock();
            let state = guard.as_mut()?;
            let next = next_after(state.next, demands);
            if next - 1 > state.reservation.bound {
                return None;
            }
            let is_low = next > state.next && next >= state.reservation.refill_at;
            (std::mem::replace(&mut state.next, next), is_low)
        };
        if is_low
            && let Some(last) = demands.iter().rfind(|demand| !demand.is_read())
            && let Ok(storing) = Arc::clone(&counter.storing).try_lock_owned()
        {
            let term = Arc::clone(self);
            let counter = Arc::clone(&counter);
            let ahead = Demand { count: 0, ..*last };
            tokio::spawn(async move {
                if let Err(error) = term.reserve(id, &counter, &[ahead]).await {
                    tracing::debug!(%error, "cannot reserve AUTO_INCREMENT values ahead of use");
                }
                drop(storing);
            });
        }
        self.answer(before)
    }

    /// Applies a batch, after raising the stored bound if necessary. Returns `None` if the term has ended, or
    /// the counter belongs to another seat.
    ///
    /// # Errors
    ///
    /// Fails with `AutoIncrementFailed` if every attempt to store the bound conflicts, or on a storage error.
    pub async fn serve(self: &Arc<Self>, batch: &Batch) -> Result<Option<Answer>> {
        let id = batch.counter;
        let demands = batch.demands.as_slice();
        if let Some(answer) = self.try_serve(id, demands) {
            return Ok(Some(answer));
        }
        self.used_ms.store(self.elapsed_ms(), Ordering::Relaxed);
        let counter = Arc::clone(&self.counters.entry(id).or_default());
        let _storing = counter.storing.lock().await;
        if demands.iter().all(Demand::is_read) && self.next(id).is_none() {
            // Reserving would write, and leave a gap in a table that this term may never insert into.
            let stored = self.read_bound(&self.client.begin(optimistic()).await?, id).await?;
            return Ok(stored.and_then(|bound| self.answer(bound.saturating_add(1))));
        }
        while !self.has_ended() {
            if let Some(answer) = self.try_serve(id, demands) {
                return Ok(Some(answer));
            }
            if !self.reserve(id, &counter, demands).await? {
                break;
            }
        }
        Ok(None)
    }

    /// Returns the stored bound of a counter, or `None` if it belongs to another seat. Also returns `None`, and
    /// ends the term, if a later term has begun.
    async fn read_bound(&self, txn: &Transaction, id: CounterId) -> Result<Option<u64>> {
        let keys = [self.seat.leader_key(), Seat::assignment_key(id), bound_key(id)];
        let stored = txn.batch_get(keys.to_vec()).await?;
        let [leader, assignment, bound] = keys.map(|key| stored.get(&key));
        if Leadership::decode(self.seat, leader)?.term != self.number {
            self.end();
            return Ok(None);
        }
        if Seat::decode(assignment)? == self.seat {
            sequence::decode_bound(bound).map(Some)
        } else {
            Ok(None)
        }
    }

    /// Tries once to assign a counter to another seat, and to give back its unused values. The answers that this
    /// term has given stay valid, because they precede everything that the other seat's leader does. After a
    /// failure, this term continues above the stored bound.
    ///
    /// # Errors
    ///
    /// Fails on a storage error.
    pub async fn transfer(&self, id: CounterId, seat: Seat) -> Result<()> {
        self.used_ms.store(self.elapsed_ms(), Ordering::Relaxed);
        let counter = Arc::clone(&self.counters.entry(id).or_default());
        let _storing = counter.storing.lock().await;
        let txn = self.client.begin(optimistic()).await?;
        let Some(stored) = self.read_bound(&txn, id).await? else { return Ok(()) };
        let last = counter.state.lock().take().map_or(stored, |state| state.next - 1);
        txn.put(bound_key(id), sequence::encode_bound(last))?;
        txn.put(Seat::assignment_key(id), seat.encode())?;
        try_commit(&txn).await.map(drop)
    }

    /// Stores a bound that covers `demands`. Returns false if this term does not lead the counter. The caller
    /// holds [`Counter::storing`].
    async fn reserve(&self, id: CounterId, counter: &Counter, demands: &[Demand]) -> Result<bool> {
        for _ in 0..ATTEMPTS_MAX {
            let txn = self.client.begin(optimistic()).await?;
            let Some(stored) = self.read_bound(&txn, id).await? else {
                assert!(self.has_ended() || counter.state.lock().is_none(), "a counter has one leader");
                return Ok(false);
            };
            // Once this term has stored a bound, no other can, so the values up to `stored` are its own.
            let previous = *counter.state.lock();
            let next = previous.map_or(stored.saturating_add(1), |state| state.next);
            let reservation =
                Reservation::plan(previous.map(|state| state.reservation), next, demands, Instant::now());
            txn.put(bound_key(id), sequence::encode_bound(reservation.bound.max(stored)))?;
            if try_commit(&txn).await? {
                counter.state.lock().get_or_insert(CounterState { next, reservation }).reservation =
                    reservation;
                return Ok(true);
            }
        }
        Err(Error::AutoIncrementFailed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::auto_increment::Series;

    /// Issues single values at a constant rate. Returns the number of reservations, and the gap of a failover
    /// then.
    fn run(values: u64, interval: Duration, type_max: u64) -> (u64, u64) {
        let one = Demand { min: 1, count: 1, series: Series::ALL, type_max };
        let mut now = Instant::now();
        let mut reservation = Reservation::plan(None, 1, &[one], now);
        let mut reservations = 1;
        for value in 1..=values {
            assert!(value <= reservation.bound, "{value} had to wait");
            now += interval;
            if value + 1 >= reservation.refill_at {
                reservation =
                    Reservation::plan(Some(reservation), value + 1, &[Demand { count: 0, ..one }], now);
                reservations += 1;
            }
        }
        (reservations, reservation.bound - values)
    }

    #[test]
    fn window_follows_the_rate_and_the_type() {
        let (_, gap) = run(1_000, Duration::from_secs(1), u64::MAX);
        assert!(gap <= WINDOW_VALUES_MIN, "{gap}");
        let (reservations, gap) = run(10_000, Duration::from_millis(10), u64::MAX);
        assert!(gap <= 200 && reservations < 110, "{gap} {reservations}");
        let (reservations, gap) = run(1_000_000, Duration::from_micros(10), u64::MAX);
        assert!(gap <= WINDOW_VALUES_MAX && reservations < 140, "{gap} {reservations}");
        assert_eq!(run(100, Duration::from_micros(10), 127).1, 1);
    }
}
