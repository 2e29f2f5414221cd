//! Wait queues for pessimistic locks, one per key.
//!
//! The longest waiter is woken first and retries while the others keep waiting. A wakeup is a token: unless
//! the woken waiter acquires the lock or queues again, dropping the token wakes the next one. No wakeup is
//! therefore lost when a waiter is cancelled.
//!
//! A waiter for a shared lock waits for all of its holders.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_proto::deadlock::{DeadlockRequest, DeadlockRequestType};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Deadlock, WaitForEntry};
use tokio::sync::{mpsc, oneshot};

use super::deadlock::{Edge, WaitForGraph, key_hash};
use crate::mvcc::key::Key;

/// Maximum wait per request. It is below the 2 s after which some clients abandon a request.
pub const WAIT_MS_MAX: u64 = 1000;
/// When a woken transaction fails with a write conflict, its retry gets this head start before the next
/// waiter is woken.
const WAKE_UP_DELAY: Duration = Duration::from_millis(5);

/// The reason why a waiter is woken.
pub enum WakeReason {
    /// The lock was released; retry.
    Released(WakeToken),
    /// Another transaction acquired the lock, and waiting for it would deadlock.
    Deadlock(Box<Deadlock>),
}

struct Waiter {
    start_ts: Timestamp,
    holders: Vec<Timestamp>,
    /// Time at which the holders last changed.
    holder_since: Instant,
    /// Whether the waiter requests a shared lock.
    shared: bool,
    /// Whether the wait is an edge in the graph.
    in_graph: bool,
    sender: oneshot::Sender<WakeReason>,
}

#[derive(Default)]
struct WaitState {
    queues: HashMap<Vec<u8>, BTreeMap<u64, Waiter>>,
    graph: WaitForGraph,
    next_ticket: u64,
}

#[derive(Default)]
struct Inner {
    state: Mutex<WaitState>,
    /// Number of waiters in all queues. Lets a release skip the mutex.
    waiting: AtomicUsize,
    /// Channel to the cluster-wide deadlock detector.
    detector: OnceLock<mpsc::Sender<DeadlockRequest>>,
    /// An update was dropped because the channel was full.
    updates_dropped: AtomicBool,
}

/// The wait queues of a store. Cheap to clone.
#[derive(Clone, Default)]
pub struct LockWaitQueues(Arc<Inner>);

/// The obligation to wake the next waiter of a key. Dropping it does so.
pub struct WakeToken {
    queue: Option<(LockWaitQueues, Vec<u8>)>,
}

/// A position in a wait queue. Dropping it leaves the queue.
pub struct WaitHandle {
    lock_wait: LockWaitQueues,
    key: Key,
    ticket: u64,
    receiver: oneshot::Receiver<WakeReason>,
}

/// A request to wait for a lock.
pub struct WaitRequest<'a> {
    pub key: &'a Key,
    pub start_ts: Timestamp,
    /// The transactions that hold the lock or are queued ahead for it.
    pub holders: &'a [Timestamp],
    /// Whether a shared lock is requested.
    pub shared: bool,
    /// The queue position from an earlier wait of the same request.
    pub ticket: Option<u64>,
    /// False if the transaction holds no lock yet, so that it cannot be part of a cycle.
    pub detect_deadlock: bool,
}

impl WaitState {
    fn waits(&self, filter: fn(&Waiter) -> bool) -> Vec<WaitForEntry> {
        let waiters = self.queues.iter().flat_map(|(encoded, queue)| {
            let raw = Bytes::from(rutile_proto::codec::decode_bytes_exact(encoded).unwrap_or_default());
            queue.values().filter(|w| filter(w)).flat_map(move |waiter| {
                let raw = raw.clone();
                waiter.holders.iter().map(move |holder| WaitForEntry {
                    wait_time: waiter.holder_since.elapsed().as_millis() as u64,
                    ..entry(waiter.start_ts, *holder, &raw)
                })
            })
        });
        waiters.collect()
    }
}

impl LockWaitQueues {
    /// Adds a waiter. Call this while holding the key's latch and after seeing the lock, so that its release
    /// cannot be missed.
    ///
    /// # Errors
    ///
    /// Returns the deadlock if the wait would close a cycle on this store.
    pub fn enqueue(&self, request: &WaitRequest<'_>) -> Result<WaitHandle, Deadlock> {
        let raw: &Bytes = request.key.raw();
        let mut state = self.0.state.lock();
        if request.detect_deadlock {
            for (i, holder) in request.holders.iter().enumerate() {
                if let Err(deadlock) = state.graph.add(request.start_ts, edge(*holder, raw)) {
                    for added in &request.holders[..i] {
                        state.graph.remove(0, request.start_ts, *added, raw);
                    }
                    return Err(deadlock);
                }
            }
            for holder in request.holders {
                self.report(DeadlockRequestType::Detect, entry(request.start_ts, *holder, raw));
            }
        }
        let ticket = request.ticket.unwrap_or_else(|| {
            state.next_ticket += 1;
            state.next_ticket
        });
        let (sender, receiver) = oneshot::channel();
        let waiter = Waiter {
            start_ts: request.start_ts,
            holders: request.holders.to_vec(),
            holder_since: Instant::now(),
            shared: request.shared,
            in_graph: request.detect_deadlock,
            sender,
        };
        let queue = state.queues.entry(request.key.encoded().to_vec()).or_default();
        let previous = queue.insert(ticket, waiter);
        assert!(previous.is_none(), "a request waits twice for one key");
        self.0.waiting.fetch_add(1, Ordering::SeqCst);
        Ok(WaitHandle { lock_wait: self.clone(), key: request.key.clone(), ticket, receiver })
    }

    /// Wakes the longest waiter of an encoded key whose lock was released.
    pub fn wake(&self, encoded: &[u8]) {
        if self.0.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        // Send outside the mutex: a cancelled waiter drops the token, which re-enters this function.
        let woken = {
            let mut state = self.0.state.lock();
            let first = state.queues.get(encoded).and_then(|q| q.keys().next().copied());
            first.and_then(|ticket| self.remove_waiter(&mut state, encoded, ticket))
        };
        if let Some(waiter) = woken {
            let queue = Some((self.clone(), encoded.to_vec()));
            // If the send fails, dropping the token wakes the next waiter.
            let _ = waiter.sender.send(WakeReason::Released(WakeToken { queue }));
        }
    }

    /// Updates the waiters of `key` to wait for its new `holder`. A shared lock does not block waiters that
    /// also request a shared lock.
    pub fn on_lock_acquired(&self, key: &Key, holder: Timestamp, shared: bool) {
        if self.0.waiting.load(Ordering::SeqCst) == 0 {
            return;
        }
        let mut deadlocked = Vec::new();
        {
            let mut guard = self.0.state.lock();
            let state = &mut *guard;
            let Some(queue) = state.queues.get_mut(key.encoded()) else { return };
            let is_affected = |w: &Waiter| {
                if shared { !w.shared && !w.holders.contains(&holder) } else { w.holders != [holder] }
            };
            for (ticket, waiter) in queue.iter_mut().filter(|(_, w)| is_affected(w)) {
                let previous_holders = if shared { Vec::new() } else { std::mem::take(&mut waiter.holders) };
                waiter.holders.push(holder);
                waiter.holder_since = Instant::now();
                if waiter.in_graph {
                    for old in previous_holders {
                        state.graph.remove(0, waiter.start_ts, old, key.raw());
                        self.report(
                            DeadlockRequestType::CleanUpWaitFor,
                            entry(waiter.start_ts, old, key.raw()),
                        );
                    }
                    match state.graph.add(waiter.start_ts, edge(holder, key.raw())) {
                        Ok(()) => {
                            self.report(
                                DeadlockRequestType::Detect,
                                entry(waiter.start_ts, holder, key.raw()),
                            );
                        }
                        Err(deadlock) => {
                            waiter.holders.pop();
                            deadlocked.push((*ticket, deadlock));
                        }
                    }
                }
            }
            for (ticket, deadlock) in deadlocked {
                if let Some(waiter) = self.remove_waiter(state, key.encoded(), ticket) {
                    let _ = waiter.sender.send(WakeReason::Deadlock(Box::new(deadlock)));
                }
            }
        }
    }

    fn remove_waiter(&self, state: &mut WaitState, encoded: &[u8], ticket: u64) -> Option<Waiter> {
        let queue = state.queues.get_mut(encoded)?;
        let waiter = queue.remove(&ticket)?;
        if queue.is_empty() {
            state.queues.remove(encoded);
        }
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
        if waiter.in_graph {
            let raw = Bytes::from(rutile_proto::codec::decode_bytes_exact(encoded).unwrap_or_default());
            for holder in &waiter.holders {
                state.graph.remove(0, waiter.start_ts, *holder, &raw);
                self.report(DeadlockRequestType::CleanUpWaitFor, entry(waiter.start_ts, *holder, &raw));
            }
        }
        Some(waiter)
    }

    /// Sends all future wait-for updates to `detector`, in order. Use `edges` for the waits that already
    /// exist.
    pub fn set_detector(&self, detector: mpsc::Sender<DeadlockRequest>) {
        assert!(self.0.detector.set(detector).is_ok(), "the detector is already set");
    }

    /// Sends an update to the detector. Called under the mutex, so that updates stay in order.
    fn report(&self, tp: DeadlockRequestType, entry: WaitForEntry) {
        if let Some(detector) = self.0.detector.get()
            && detector.try_send(DeadlockRequest { tp: tp.into(), entry: Some(entry) }).is_err()
        {
            self.0.updates_dropped.store(true, Ordering::SeqCst);
        }
    }

    /// Returns whether an update was dropped since the last call.
    #[must_use]
    pub fn take_updates_dropped(&self) -> bool {
        self.0.updates_dropped.swap(false, Ordering::SeqCst)
    }

    /// Returns this store's wait-for edges with their wait times. `under_lock` runs while the queues cannot
    /// change.
    #[must_use]
    pub fn edges(&self, under_lock: impl FnOnce()) -> Vec<WaitForEntry> {
        let state = self.0.state.lock();
        under_lock();
        state.waits(|waiter| waiter.in_graph)
    }

    /// Returns all waits, including those of transactions that hold no lock.
    #[must_use]
    pub fn all_waits(&self) -> Vec<WaitForEntry> {
        self.0.state.lock().waits(|_| true)
    }

    /// Reports a wait to the detector again, if it still exists.
    pub fn report_again(&self, wait: &WaitForEntry) {
        let state = self.0.state.lock();
        if find_ticket(&state, wait).is_some() {
            self.report(DeadlockRequestType::Detect, WaitForEntry { wait_time: 0, ..wait.clone() });
        }
    }

    /// Fails a wait that closes a cross-store cycle. Returns false if the wait has already ended.
    pub fn fail(&self, wait: &WaitForEntry, deadlock: Deadlock) -> bool {
        let woken = {
            let mut state = self.0.state.lock();
            let Some((encoded, ticket)) = find_ticket(&state, wait) else { return false };
            self.remove_waiter(&mut state, &encoded, ticket)
        };
        woken.is_some_and(|waiter| waiter.sender.send(WakeReason::Deadlock(Box::new(deadlock))).is_ok())
    }

    /// Returns the first exclusive waiter for `key` that is ahead of `ticket`.
    #[must_use]
    pub fn exclusive_ahead(&self, key: &Key, ticket: Option<u64>) -> Option<Timestamp> {
        if self.0.waiting.load(Ordering::SeqCst) == 0 {
            return None;
        }
        let state = self.0.state.lock();
        let queue = state.queues.get(key.encoded())?;
        let mut ahead = queue.iter().take_while(|(other, _)| ticket.is_none_or(|ticket| **other < ticket));
        ahead.find(|(_, waiter)| !waiter.shared).map(|(_, waiter)| waiter.start_ts)
    }

    /// Returns the number of waiters.
    #[must_use]
    pub fn waiter_count(&self) -> usize {
        self.0.waiting.load(Ordering::SeqCst)
    }
}

fn edge(holder: Timestamp, key: &Bytes) -> Edge {
    Edge { holder, key: key.clone(), session_id: 0, reported_at: Instant::now() }
}

fn entry(waiter: Timestamp, holder: Timestamp, key: &Bytes) -> WaitForEntry {
    WaitForEntry {
        txn: waiter.0,
        wait_for_txn: holder.0,
        key_hash: key_hash(key),
        key: key.clone(),
        ..WaitForEntry::default()
    }
}

/// Returns the encoded key and ticket of a wait.
fn find_ticket(state: &WaitState, wait: &WaitForEntry) -> Option<(Vec<u8>, u64)> {
    let encoded = rutile_proto::codec::encoded_bytes(&wait.key);
    let same = |w: &Waiter| {
        w.in_graph && w.start_ts.0 == wait.txn && w.holders.contains(&Timestamp(wait.wait_for_txn))
    };
    let ticket = state.queues.get(&encoded)?.iter().find(|(_, w)| same(w)).map(|(ticket, _)| *ticket)?;
    Some((encoded, ticket))
}

impl WaitHandle {
    /// Returns the queue position, for a later wait of the same request on the same key.
    #[must_use]
    pub fn ticket(&self) -> u64 {
        self.ticket
    }

    /// Waits until woken, or returns `None` at `deadline`. Cancel-safe.
    pub async fn wait(&mut self, deadline: tokio::time::Instant) -> Option<WakeReason> {
        match tokio::time::timeout_at(deadline, &mut self.receiver).await {
            Ok(Ok(wake)) => Some(wake),
            // The sender is only dropped together with this handle.
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Returns for how many milliseconds the current holder has been observed holding the lock.
    #[must_use]
    pub fn holder_age_ms(&self) -> u64 {
        let state = self.lock_wait.0.state.lock();
        let waiter = state.queues.get(self.key.encoded()).and_then(|q| q.get(&self.ticket));
        waiter.map_or(0, |w| w.holder_since.elapsed().as_millis() as u64)
    }
}

impl Drop for WaitHandle {
    fn drop(&mut self) {
        // A token that was already sent is dropped with the receiver and wakes the next waiter.
        let removed = {
            let mut state = self.lock_wait.0.state.lock();
            self.lock_wait.remove_waiter(&mut state, self.key.encoded(), self.ticket)
        };
        // This waiter may have been the only thing blocking shared waiters behind it.
        if removed.is_some_and(|waiter| !waiter.shared) {
            self.lock_wait.wake(self.key.encoded());
        }
    }
}

impl WakeToken {
    /// Consumes the token, because the woken waiter acquired the lock or queued again.
    pub fn consume(mut self) {
        self.queue = None;
    }

    /// Wakes the next waiter after a delay, because the woken one failed and will probably retry with a newer
    /// timestamp.
    pub fn wake_next_delayed(mut self) {
        let Some((lock_wait, key)) = self.queue.take() else { return };
        if lock_wait.waiter_count() > 0 {
            tokio::spawn(async move {
                tokio::time::sleep(WAKE_UP_DELAY).await;
                lock_wait.wake(&key);
            });
        }
    }
}

impl Drop for WakeToken {
    fn drop(&mut self) {
        if let Some((lock_wait, key)) = self.queue.take() {
            lock_wait.wake(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(k: &'static str) -> Key {
        Key::from_raw(&Bytes::from_static(k.as_bytes()))
    }

    fn request(key: &Key, waiter: u64, holder: u64) -> WaitRequest<'_> {
        let holders = Box::leak(Box::new([Timestamp(holder)]));
        WaitRequest {
            key,
            start_ts: Timestamp(waiter),
            holders,
            shared: false,
            ticket: None,
            detect_deadlock: true,
        }
    }

    fn deadline() -> tokio::time::Instant {
        tokio::time::Instant::now() + Duration::from_secs(5)
    }

    #[tokio::test]
    async fn waiters_wake_in_order_and_unused_wakeups_propagate() {
        let waits = LockWaitQueues::default();
        let k = key("k");
        let mut first = waits.enqueue(&request(&k, 2, 1)).unwrap();
        let second = waits.enqueue(&request(&k, 3, 1)).unwrap();
        let mut third = waits.enqueue(&request(&k, 4, 1)).unwrap();
        waits.wake(k.encoded());
        let Some(WakeReason::Released(token)) = first.wait(deadline()).await else { panic!("not woken") };
        token.consume();
        drop(first);
        waits.wake(k.encoded());
        drop(second);
        assert!(matches!(third.wait(deadline()).await, Some(WakeReason::Released(_))));
        assert_eq!(waits.waiter_count(), 0);
    }

    #[tokio::test]
    async fn wait_ends_at_deadline() {
        let waits = LockWaitQueues::default();
        let k = key("k");
        let mut waiter = waits.enqueue(&request(&k, 2, 1)).unwrap();
        assert!(waiter.wait(tokio::time::Instant::now()).await.is_none());
        drop(waiter);
        assert_eq!(waits.waiter_count(), 0);
        assert!(waits.0.state.lock().graph.is_empty());
    }

    #[tokio::test]
    async fn deadlocks_are_detected_on_enqueue_and_on_holder_change() {
        let waits = LockWaitQueues::default();
        let (a, b, c) = (key("a"), key("b"), key("c"));
        let _one = waits.enqueue(&request(&a, 1, 2)).unwrap();
        assert!(waits.enqueue(&request(&b, 2, 1)).is_err());
        // 3 waits on c for 9; 2 waits for 3; then 2 gets c: 3 must fail.
        let mut three = waits.enqueue(&request(&c, 3, 9)).unwrap();
        let _two = waits.enqueue(&request(&b, 2, 3)).unwrap();
        waits.on_lock_acquired(&c, Timestamp(2), false);
        assert!(matches!(three.wait(deadline()).await, Some(WakeReason::Deadlock(_))));
    }
}
