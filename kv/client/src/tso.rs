//! TSO request batching: concurrent callers share RPCs, several of which may be in flight.
//!
//! A caller never joins an RPC that was sent before it asked, so its timestamp exceeds all timestamps that
//! were issued before it asked.
//!
//! Once someone has asked for a *pooled* timestamp, each RPC also refills the pool. Pooled timestamps are
//! unique and recent, but not ordered after anything.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_base::cpu::RoundTrip;
use rutile_base::supervisor;
use rutile_base::trace::{Span, SpanContext, SpanKind};
use rutile_proto::ids::Timestamp;
use tokio::sync::oneshot;

use crate::backoff::retry_pd;
use crate::error::{Error, Result, TransportError};
use crate::transport::Transport;

/// Maximum number of callers per RPC.
const BATCH_MAX: usize = 10_000;
/// A batch is sent once the callers in flight are at most this many times its size. Under steady load, that
/// spreads about as many RPCs evenly over a round trip.
const BATCHES_PER_ROUND_TRIP: usize = 4;
/// Number of timestamps with which an RPC refills the pool.
const POOL_LEN: u32 = 32;
/// Age from which a pooled timestamp is not used. It is the shortest GC life time.
const POOLED_AGE_MAX: Duration = Duration::from_secs(1);

/// The number of timestamps that a caller asks for, and the channel for the largest.
type Waiter = (u32, oneshot::Sender<Result<Timestamp>>);

/// Unused timestamps, and the time at which they were requested.
struct Pool {
    timestamps: Range<u64>,
    requested: Instant,
}

#[derive(Default)]
struct BatchState {
    /// `None` until a pooled timestamp is first asked for.
    pool: Option<Pool>,
    waiting: Vec<Waiter>,
    /// The spans of the waiting callers that are traced.
    traced: Vec<SpanContext>,
    /// Number of callers whose RPCs have been sent and not answered.
    in_flight: usize,
    /// Whether a task is about to take the waiting callers.
    is_claimed: bool,
}

impl BatchState {
    /// Returns whether the caller must send the next batch now.
    fn claim_batch(&mut self) -> bool {
        let is_due = !self.is_claimed
            && !self.waiting.is_empty()
            && self.waiting.len() * BATCHES_PER_ROUND_TRIP >= self.in_flight;
        self.is_claimed |= is_due;
        is_due
    }

    /// Replaces the pool, if there is one, with newer timestamps.
    fn refill(&mut self, new: Pool) {
        if self.pool.as_ref().is_some_and(|old| old.timestamps.end < new.timestamps.end) {
            self.pool = Some(new);
        }
    }

    fn take_batch(&mut self) -> Vec<Waiter> {
        let count = self.waiting.len().min(BATCH_MAX);
        self.in_flight += count;
        self.is_claimed = false;
        self.waiting.drain(..count).collect()
    }

    /// Notes that `count` callers have been answered, and then acts like [`BatchState::claim_batch`].
    fn finish_batch(&mut self, count: usize) -> bool {
        self.in_flight -= count;
        self.claim_batch()
    }
}

/// Allocates timestamps in batches. Cheap to clone.
#[derive(Clone)]
pub struct TsoBatcher {
    transport: Arc<dyn Transport>,
    state: Arc<Mutex<BatchState>>,
}

impl TsoBatcher {
    /// Creates a batcher on top of a transport.
    #[must_use]
    pub fn new(transport: Arc<dyn Transport>) -> Self {
        TsoBatcher { transport, state: Arc::default() }
    }

    /// Returns a new timestamp. Cancel-safe: an abandoned request only wastes a timestamp.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if all retries fail or the runtime is shutting down.
    pub async fn get(&self) -> Result<Timestamp> {
        self.get_largest(1).await
    }

    /// Like [`TsoBatcher::get`], but allocates `count` timestamps and returns the largest.
    pub(crate) async fn get_largest(&self, count: u32) -> Result<Timestamp> {
        if let Some(ts) = self.transport.try_tso(count) {
            return Ok(ts);
        }
        let trip = RoundTrip::begin();
        let span = Span::start(SpanKind::Call, "tso");
        let (waiter, receiver) = oneshot::channel();
        let start = {
            let mut state = self.state.lock();
            state.waiting.push((count, waiter));
            if let Some(context) = span.context() {
                state.traced.push(context);
            }
            state.claim_batch()
        };
        if start {
            supervisor::spawn("tso-batcher", self.clone().run());
        }
        let response = receiver.await;
        if !self.transport.is_pd_local() {
            trip.end();
        }
        response.unwrap_or_else(|_| Err(Error::Pd("the client is shutting down".to_owned())))
    }

    /// Returns a new timestamp if that needs no waiting, or else a pooled timestamp, with the time of its
    /// request.
    pub(crate) fn try_get_recent(&self) -> Option<(Timestamp, Instant)> {
        if let Some(ts) = self.transport.try_tso(1) {
            return Some((ts, Instant::now()));
        }
        let mut state = self.state.lock();
        let pool = state.pool.get_or_insert_with(|| Pool { timestamps: 0..0, requested: Instant::now() });
        let ts = pool.timestamps.next().filter(|_| pool.requested.elapsed() < POOLED_AGE_MAX)?;
        Some((Timestamp(ts), pool.requested))
    }

    /// Serves a claimed batch, and then further batches for as long as a batch is due when a response
    /// arrives.
    async fn run(self) {
        loop {
            let (batch, traced, pool_len) = {
                let mut state = self.state.lock();
                let pool_len = if state.pool.is_some() { POOL_LEN } else { 0 };
                (state.take_batch(), std::mem::take(&mut state.traced), pool_len)
            };
            let total: u32 = batch.iter().map(|(count, _)| count).sum();
            let requested = Instant::now();
            let result = self.call(pool_len + total, &traced).await;
            let has_next = self.state.lock().finish_batch(batch.len());
            match result {
                Ok(largest) => {
                    let mut ts = largest.0 - u64::from(total);
                    let timestamps = ts + 1 - u64::from(pool_len)..ts + 1;
                    self.state.lock().refill(Pool { timestamps, requested });
                    for (count, waiter) in batch {
                        ts += u64::from(count);
                        let _ = waiter.send(Ok(Timestamp(ts)));
                    }
                }
                Err(error) => {
                    for (_, waiter) in batch {
                        let _ = waiter.send(Err(Error::Pd(error.message.clone())));
                    }
                }
            }
            if !has_next {
                return;
            }
        }
    }

    async fn call(&self, count: u32, traced: &[SpanContext]) -> Result<Timestamp, TransportError> {
        let transport = &*self.transport;
        let call =
            || if traced.is_empty() { transport.tso(count) } else { transport.traced_tso(count, traced) };
        retry_pd(transport, call).await
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::atomic::{AtomicU64, Ordering};

    use async_trait::async_trait;
    use rutile_proto::ids::{ClusterId, StoreId};

    use super::*;
    use crate::transport::{PdRequest, PdResponse, StoreRequest, StoreResponse};

    #[derive(Default)]
    struct CountingTransport {
        calls: AtomicU64,
        last: AtomicU64,
        failures_left: AtomicU64,
        /// RPCs wait while this is locked for writing.
        network: tokio::sync::RwLock<()>,
    }

    #[async_trait]
    impl Transport for CountingTransport {
        fn cluster_id(&self) -> ClusterId {
            ClusterId::new(1).unwrap()
        }

        async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
            self.calls.fetch_add(1, Ordering::SeqCst);
            tokio::task::yield_now().await;
            drop(self.network.read().await);
            let failing = |left: u64| left.checked_sub(1);
            if self.failures_left.try_update(Ordering::SeqCst, Ordering::SeqCst, failing).is_ok() {
                return Err(TransportError::not_sent("not leader"));
            }
            Ok(Timestamp(self.last.fetch_add(u64::from(count), Ordering::SeqCst) + u64::from(count)))
        }

        async fn pd(&self, _request: PdRequest) -> Result<PdResponse, TransportError> {
            Err(TransportError::not_sent("no placement driver here"))
        }

        async fn store(&self, _: StoreId, _: StoreRequest) -> Result<StoreResponse, TransportError> {
            Err(TransportError::not_sent("no store here"))
        }
    }

    #[tokio::test]
    async fn concurrent_requests_share_rpcs_and_get_distinct_timestamps() {
        let transport = Arc::new(CountingTransport::default());
        let tso = TsoBatcher::new(transport.clone());
        let all = futures::future::join_all((0..500).map(|_| tso.get())).await;
        let distinct: HashSet<Timestamp> = all.into_iter().map(|ts| ts.unwrap()).collect();
        assert_eq!(distinct.len(), 500);
        assert!(transport.calls.load(Ordering::SeqCst) < 10);
        let next = tso.get().await.unwrap();
        assert!(distinct.iter().all(|ts| *ts < next));
        let pair = futures::future::try_join(tso.get_largest(2), tso.get()).await.unwrap();
        assert_eq!(pair, (Timestamp(next.0 + 2), Timestamp(next.0 + 3)));
    }

    #[tokio::test]
    async fn later_callers_do_not_wait_for_the_rpc_in_flight() {
        let transport = Arc::new(CountingTransport::default());
        let tso = TsoBatcher::new(transport.clone());
        let network = transport.network.write().await;
        let mut callers = Vec::new();
        for count in 1..=200 {
            let tso = tso.clone();
            callers.push(tokio::spawn(async move { tso.get().await.unwrap() }));
            for _ in 0..4 {
                tokio::task::yield_now().await;
            }
            if count <= BATCHES_PER_ROUND_TRIP as u64 {
                assert_eq!(transport.calls.load(Ordering::SeqCst), count);
            }
        }
        assert!(transport.calls.load(Ordering::SeqCst) < 25, "batches grow with the load");
        drop(network);
        let all = futures::future::try_join_all(callers).await.unwrap();
        assert_eq!(all.into_iter().collect::<HashSet<Timestamp>>().len(), 200);
    }

    #[tokio::test]
    async fn pooled_timestamps_are_unique_and_expire() {
        let transport = Arc::new(CountingTransport::default());
        let tso = TsoBatcher::new(transport.clone());
        assert!(tso.try_get_recent().is_none());
        let mut all = HashSet::new();
        for _ in 0..2 {
            all.insert(tso.get().await.unwrap());
            // The test itself may be slow.
            tso.state.lock().pool.as_mut().unwrap().requested += Duration::from_secs(3600);
            all.extend(std::iter::from_fn(|| tso.try_get_recent()).map(|(ts, _)| ts));
        }
        assert_eq!(all, (1..=2 * (u64::from(POOL_LEN) + 1)).map(Timestamp).collect::<HashSet<_>>());
        assert_eq!(transport.calls.load(Ordering::SeqCst), 2);
        tso.get().await.unwrap();
        tso.state.lock().pool.as_mut().unwrap().requested -= POOLED_AGE_MAX;
        assert!(tso.try_get_recent().is_none());
    }

    #[tokio::test]
    async fn failed_rpc_is_retried() {
        let transport =
            Arc::new(CountingTransport { failures_left: AtomicU64::new(2), ..CountingTransport::default() });
        assert_eq!(TsoBatcher::new(transport).get().await.unwrap(), Timestamp(1));
    }
}
