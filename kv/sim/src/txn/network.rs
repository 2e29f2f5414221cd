//! The simulated RPC network between clients, stores and PD. Raft messages use `crate::net` instead.

use std::collections::BTreeMap;
use std::fmt::Arguments;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_client::{StoreRequest, TransportError};
use rutile_kv_server::service::Service;
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::liveness::Keeper;
use rutile_proto::pdpb::{RenewLeaseRequest, RenewLeaseResponse};
use tokio::sync::mpsc;

use super::outcomes::Outcomes;
use crate::pd::SimPd;

/// Time after which a caller gives up on a store, for example a paused one.
const RPC_TIMEOUT_MS: u64 = 3_000;
/// PD's clock at the start of a simulation.
const EPOCH_MS: u64 = 1_000_000;

/// The most by which a new PD leader's timestamps are ahead of its predecessor's.
const FAILOVER_JUMP_MS: u64 = 3_000;

/// A request on its way to a store.
pub(super) type Request = Box<dyn FnOnce(Service) -> BoxFuture<'static, ()> + Send>;

/// The simulated delivery outcome of one RPC.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Delivery {
    Normal,
    RequestLost,
    ResponseLost,
    /// The caller sees a broken connection, but the request still arrives, possibly after its retries.
    RequestLate,
    ResponseLate,
}

struct State {
    rng: StdRng,
    stores: BTreeMap<StoreId, mpsc::UnboundedSender<Request>>,
    fault_probability: f64,
    /// Whether messages have random delays.
    has_latency: bool,
    last_ts: Timestamp,
    keeper: Keeper,
    /// The time at which the current PD leader's term begins. PD answers nothing before.
    term_start_ms: u64,
    /// The sum of the jumps of PD's clock.
    jumps_ms: u64,
    counts: BTreeMap<String, u64>,
}

pub(super) struct Network {
    pub(super) pd: SimPd,
    /// The requests that clients have sent, of which a copy may arrive at any later time.
    pub(super) sent: Mutex<Vec<(StoreId, StoreRequest)>>,
    pub(super) outcomes: Mutex<Outcomes>,
    state: Mutex<State>,
    started: Instant,
    verbose: bool,
}

/// Sleeps in virtual time. Unlike tokio's timer, it does not round zero up.
pub(super) async fn sleep_ms(ms: u64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

impl Network {
    pub(super) fn new(seed: u64, pd: SimPd) -> Self {
        let state = State {
            rng: StdRng::seed_from_u64(seed),
            stores: BTreeMap::new(),
            fault_probability: 0.0,
            has_latency: true,
            last_ts: Timestamp::ZERO,
            keeper: Keeper::default(),
            term_start_ms: 0,
            jumps_ms: 0,
            counts: BTreeMap::new(),
        };
        let verbose = std::env::var_os("SIM_TRACE").is_some();
        Network {
            pd,
            sent: Mutex::default(),
            outcomes: Mutex::default(),
            state: Mutex::new(state),
            started: Instant::now(),
            verbose,
        }
    }

    /// Returns the virtual time since the start of the simulation.
    pub(super) fn elapsed_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Returns PD's clock, in milliseconds.
    pub(super) fn now_ms(&self) -> u64 {
        EPOCH_MS + self.elapsed_ms() + self.state.lock().jumps_ms
    }

    /// Replaces the PD leader after an outage. The new one knows no leases, and its timestamps jump ahead.
    pub(super) fn fail_over_pd(&self, outage_ms: u64) {
        self.trace(format_args!("PD fails over in {outage_ms} ms"));
        self.count("PD failover");
        let mut state = self.state.lock();
        state.keeper = Keeper::default();
        state.term_start_ms = self.elapsed_ms() + outage_ms;
        state.jumps_ms += FAILOVER_JUMP_MS;
    }

    pub(super) fn renew_lease(&self, request: &RenewLeaseRequest) -> RenewLeaseResponse {
        let now = self.allocate_timestamps(1);
        let elapsed_ms = self.elapsed_ms();
        let State { keeper, term_start_ms, .. } = &mut *self.state.lock();
        keeper.renew(request, Duration::from_millis(elapsed_ms.saturating_sub(*term_start_ms)), now)
    }

    /// Returns the time until PD answers again.
    pub(super) fn pd_outage_ms(&self) -> u64 {
        self.state.lock().term_start_ms.saturating_sub(self.elapsed_ms())
    }

    /// Prints an event if `SIM_TRACE` is set.
    pub(super) fn trace(&self, event: Arguments<'_>) {
        if self.verbose {
            eprintln!("txn {:>6} {event}", self.elapsed_ms());
        }
    }

    /// Counts an event, so that tests can verify what a run has exercised. Returns its number.
    pub(super) fn count(&self, event: &str) -> u64 {
        *self.state.lock().counts.entry(event.to_owned()).and_modify(|count| *count += 1).or_insert(1)
    }

    pub(super) fn counts(&self) -> BTreeMap<String, u64> {
        self.state.lock().counts.clone()
    }

    /// Sets the probability that an RPC is lost or late.
    pub(super) fn set_fault_probability(&self, probability: f64) {
        self.state.lock().fault_probability = probability;
    }

    /// Delivers all further messages without delay, so that their order depends on the protocol alone.
    pub(super) fn remove_latency(&self) {
        self.state.lock().has_latency = false;
    }

    /// Returns the requests for a store that has started.
    #[expect(clippy::disallowed_methods, reason = "the store empties the queue whenever it runs")]
    pub(super) fn listen(&self, store: StoreId) -> mpsc::UnboundedReceiver<Request> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.state.lock().stores.insert(store, sender);
        receiver
    }

    /// Returns whether a store has listened since it last started.
    pub(super) fn is_listening(&self, store: StoreId) -> bool {
        self.state.lock().stores.get(&store).is_some_and(|sender| !sender.is_closed())
    }

    /// Returns the usual delay of a message.
    fn latency_ms(&self) -> u64 {
        let State { rng, has_latency, .. } = &mut *self.state.lock();
        match rng.random_range(0..100) {
            _ if !*has_latency => 0,
            0..85 => 0,
            85..99 => rng.random_range(1..30),
            _ => rng.random_range(30..200),
        }
    }

    /// Runs a request on PD, between the delays of the request and of the response.
    pub(super) async fn call_pd<T>(&self, handle: impl FnOnce() -> T) -> T {
        sleep_ms(self.latency_ms()).await;
        while self.pd_outage_ms() > 0 {
            sleep_ms(self.pd_outage_ms()).await;
        }
        let response = handle();
        sleep_ms(self.latency_ms()).await;
        response
    }

    /// Allocates `count` timestamps at once and returns the largest.
    pub(super) fn allocate_timestamps(&self, count: u32) -> Timestamp {
        let now = Timestamp::compose(self.now_ms(), 0);
        let mut state = self.state.lock();
        state.last_ts = Timestamp(state.last_ts.max(now).0 + u64::from(count));
        state.last_ts
    }

    /// Asks PD for `count` timestamps and returns the largest.
    pub(super) async fn timestamps(&self, count: u32) -> Timestamp {
        self.call_pd(|| self.allocate_timestamps(count)).await
    }

    /// Runs a request on a store, if the store is up, and discards the response.
    pub(super) fn send_to_store(&self, store: StoreId, request: Request) {
        let listener = self.state.lock().stores.get(&store).cloned();
        drop(listener.map(|listener| listener.send(request)));
    }

    /// Runs a request in a store's process. As in the real transport, it continues if the caller goes away.
    pub(super) async fn call_store<T: Send + 'static>(
        &self,
        store: StoreId,
        handle: impl FnOnce(Service) -> BoxFuture<'static, T> + Send + 'static,
    ) -> Result<T, TransportError> {
        let (delivery, late_ms, listener) = {
            let State { rng, stores, fault_probability, .. } = &mut *self.state.lock();
            let faults = [
                Delivery::RequestLost,
                Delivery::ResponseLost,
                Delivery::RequestLate,
                Delivery::ResponseLate,
            ];
            let fault = faults[rng.random_range(0..faults.len())];
            let delivery = if rng.random_bool(*fault_probability) { fault } else { Delivery::Normal };
            (delivery, rng.random_range(30..800), stores.get(&store).cloned())
        };
        let delay_ms = |late| if delivery == late { late_ms } else { self.latency_ms() };
        let request_ms = delay_ms(Delivery::RequestLate);
        let response_ms = delay_ms(Delivery::ResponseLate);
        // A crash drops tasks in no particular order, so dropping a responder must not wake its caller.
        let (responder, mut responses) = mpsc::channel::<Option<T>>(1);
        let _keeps_channel_open = responder.clone();
        let request: Request = Box::new(move |service| {
            Box::pin(async move {
                sleep_ms(request_ms).await;
                let mut response = None;
                if delivery != Delivery::RequestLost {
                    response = Some(handle(service).await);
                    sleep_ms(response_ms).await;
                }
                let _ = responder.try_send(response.filter(|_| delivery != Delivery::ResponseLost));
            })
        });
        let Some(listener) = listener.filter(|listener| listener.send(request).is_ok()) else {
            return Err(TransportError::not_sent("connection refused"));
        };
        let timeout_ms = if delivery == Delivery::RequestLate { 10 } else { RPC_TIMEOUT_MS };
        let response = tokio::select! {
            biased;
            response = responses.recv() => response.flatten(),
            () = listener.closed() => None,
            () = sleep_ms(timeout_ms) => None,
        };
        response.ok_or_else(|| TransportError::unknown("connection lost"))
    }
}
