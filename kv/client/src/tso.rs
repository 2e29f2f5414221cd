//! TSO request batching: requests that arrive while one RPC is in flight share the next one.

use std::sync::Arc;

use parking_lot::Mutex;
use rutile_base::supervisor;
use rutile_proto::ids::Timestamp;
use tokio::sync::oneshot;

use crate::backoff::retry_pd;
use crate::error::{Error, Result, TransportError};
use crate::transport::Transport;

/// Maximum number of timestamps per RPC.
const BATCH_MAX: usize = 10_000;

type Waiter = oneshot::Sender<Result<Timestamp>>;

#[derive(Default)]
struct BatchState {
    waiting: Vec<Waiter>,
    running: bool,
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
        if let Some(ts) = self.transport.try_tso(1) {
            return Ok(ts);
        }
        let (waiter, receiver) = oneshot::channel();
        let start = {
            let mut state = self.state.lock();
            state.waiting.push(waiter);
            !std::mem::replace(&mut state.running, true)
        };
        if start {
            supervisor::spawn("tso-batcher", self.clone().run());
        }
        receiver.await.unwrap_or_else(|_| Err(Error::Pd("the client is shutting down".to_owned())))
    }

    /// Serves batches until no request is waiting.
    async fn run(self) {
        loop {
            let batch = {
                let mut state = self.state.lock();
                if state.waiting.is_empty() {
                    state.running = false;
                    return;
                }
                let count = state.waiting.len().min(BATCH_MAX);
                state.waiting.drain(..count).collect::<Vec<_>>()
            };
            match self.call(batch.len() as u32).await {
                Ok(largest) => {
                    let first = largest.0 - (batch.len() as u64 - 1);
                    for (ts, waiter) in (first..).zip(batch) {
                        let _ = waiter.send(Ok(Timestamp(ts)));
                    }
                }
                Err(error) => {
                    for waiter in batch {
                        let _ = waiter.send(Err(Error::Pd(error.message.clone())));
                    }
                }
            }
        }
    }

    async fn call(&self, count: u32) -> Result<Timestamp, TransportError> {
        retry_pd(&*self.transport, || self.transport.tso(count)).await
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
    }

    #[async_trait]
    impl Transport for CountingTransport {
        fn cluster_id(&self) -> ClusterId {
            ClusterId::new(1).unwrap()
        }

        async fn tso(&self, count: u32) -> Result<Timestamp, TransportError> {
            self.calls.fetch_add(1, Ordering::SeqCst);
            tokio::task::yield_now().await;
            let failing = |left: u64| left.checked_sub(1);
            if self.failures_left.fetch_update(Ordering::SeqCst, Ordering::SeqCst, failing).is_ok() {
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
    }

    #[tokio::test]
    async fn failed_rpc_is_retried() {
        let transport =
            Arc::new(CountingTransport { failures_left: AtomicU64::new(2), ..CountingTransport::default() });
        assert_eq!(TsoBatcher::new(transport).get().await.unwrap(), Timestamp(1));
    }
}
