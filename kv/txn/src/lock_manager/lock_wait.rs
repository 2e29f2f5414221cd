//! Lock wait queues, one per key, served first in, first out.
//!
//! A waiter keeps its place until it holds the lock or gives up, and later requests that conflict with it
//! queue behind it. Whenever a lock on the key is released or a waiter leaves, the *front* waiters, which no
//! earlier waiter blocks, are woken. Each repeats its request under the key's latch, and either acquires the
//! lock or records the key's current holders here.
//!
//! The wait-for edges are derived from the queue after every change. A released lock is forgotten before its
//! transaction can wait for anything else, so no edge is stale, and a new holder is recorded as soon as a
//! front waiter sees it. A waiter behind an exclusive waiter needs no edges to what that one waits for, so a
//! queue of n writers has n edges.
//!
//! Between two requests of one wait, a waiter is *parked*. It keeps its place for a short time, but takes no
//! part in deadlock detection, because its client may have given up.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_kv_raftstore::{RegionEvent, RegionObserver};
use rutile_proto::deadlock::{DeadlockRequest, DeadlockRequestType};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{Deadlock, WaitForEntry};
use smallvec::SmallVec;
use tokio::sync::{Notify, mpsc};

use super::deadlock::{Edge, WaitForGraph, for_waiter, victim_position, wait_entry};
use super::mode::{Access, Holder, LockMode, Standing};
use super::range_locks::RangeLockId;
use super::span::KeySpan;
use crate::metrics;
use crate::mvcc::key::Key;

/// Maximum wait per request. It is below the 2 s after which some clients abandon a request.
pub const WAIT_MS_MAX: u64 = 1000;

type Txns = SmallVec<Timestamp, 2>;

/// A request to wait for a lock.
#[derive(Debug, Clone)]
pub struct WaitRequest {
    pub start_ts: Timestamp,
    pub mode: LockMode,
    /// The primary key and TTL of the requested lock, which are reported to the requests that it blocks.
    pub primary: Bytes,
    pub ttl: u64,
    /// The id of the range locks that the request takes, or zero.
    pub range_lock_id: u64,
    /// Whether the request is a scan, which holds the gap before the key while it waits.
    pub is_scan: bool,
    /// The cost of rolling the transaction back, by which deadlock victims are chosen.
    pub weight: u64,
}

/// The channel from a queue to one waiting request.
#[derive(Default)]
struct Signal {
    woken: Notify,
    /// Set when the waiter is removed from its queue by someone else.
    removed: Mutex<Option<Removal>>,
}

/// The reason why a waiter was removed.
enum Removal {
    Deadlock(Box<Deadlock>),
    Cancelled,
}

struct Waiter {
    request: WaitRequest,
    queued_at: Instant,
    /// The transactions that it waits for in the graph, and since when.
    edges: SmallVec<(Timestamp, Instant), 1>,
    /// The transactions that have since locked the gap around the key in order to wait at its end.
    later_scans: Txns,
    /// Whether a scan was made a deadlock victim in its place.
    has_priority: bool,
    /// `None` while the waiter is parked.
    signal: Option<Arc<Signal>>,
}

struct Queue {
    key: Key,
    /// Whether the key existed when a waiter last examined it.
    exists: bool,
    /// The holders that a waiter last saw, without the transactions that have released a lock since.
    holders: Vec<Holder>,
    holders_changed_at: Instant,
    /// The waiters, by ticket.
    waiters: BTreeMap<u64, Waiter>,
}

/// The transactions that block one waiter.
struct Blockers {
    /// No earlier waiter blocks it.
    is_front: bool,
    /// The waiter's edges in the wait-for graph.
    txns: Txns,
}

/// The place of a parked waiter.
struct Parked {
    key: Key,
    ticket: u64,
    /// Whether only a request that presents the ticket may take the place.
    needs_ticket: bool,
    expires_at: tokio::time::Instant,
}

#[derive(Default)]
struct WaitState {
    /// The queues, by encoded key.
    queues: BTreeMap<Vec<u8>, Queue>,
    parked: HashMap<Timestamp, Parked>,
    graph: WaitForGraph,
    next_ticket: u64,
}

#[derive(Default)]
struct Inner {
    state: Mutex<WaitState>,
    /// Number of waiters in all queues. Lets other commands skip the mutex.
    waiting: AtomicUsize,
    /// Channel to the cluster-wide deadlock detector.
    detector: OnceLock<mpsc::Sender<DeadlockRequest>>,
    /// An update was dropped because the channel was full.
    updates_dropped: AtomicBool,
}

/// The wait queues of a store. Cheap to clone.
#[derive(Clone, Default)]
pub struct LockWaitQueues(Arc<Inner>);

/// A place in a wait queue. Dropping it leaves the queue.
pub struct WaitHandle {
    lock_wait: LockWaitQueues,
    key: Key,
    ticket: u64,
    signal: Arc<Signal>,
    is_parked: bool,
}

/// The waiters to wake after a queue has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wake {
    /// The waiters that nothing blocks. The recorded holders are up to date.
    Unblocked,
    /// The front waiters. The key may have holders that are not recorded.
    Front,
    All,
}

impl Queue {
    /// Returns the holders that a waiter waits for. InnoDB queues a later scan behind the waiter, so that
    /// scan counts only once the others are gone.
    fn blocking_holders(&self, waiter: &Waiter) -> Txns {
        let start_ts = waiter.request.start_ts;
        let access = waiter.request.mode.access(self.exists);
        let others = self.holders.iter().filter(|holder| holder.start_ts != start_ts);
        let blocking = others.filter(|holder| holder.blocks(access, self.exists));
        let mut txns: Txns = blocking.map(|holder| holder.start_ts).collect();
        if !txns.iter().all(|txn| waiter.later_scans.contains(txn)) {
            txns.retain(|txn| !waiter.later_scans.contains(txn));
        }
        txns
    }

    fn standing(&self, request: &WaitRequest) -> Standing {
        let own = self.holders.iter().copied().filter(|holder| holder.start_ts == request.start_ts);
        Standing::new(request.mode.access(self.exists), self.exists, own)
    }

    /// Returns the other transactions' waiters that the waiter with this ticket queues behind.
    fn waiters_ahead(&self, ticket: u64, request: &WaitRequest) -> Vec<&Waiter> {
        let standing = self.standing(request);
        let earlier = self.waiters.range(..ticket);
        let blocks = |other: &&Waiter| {
            other.request.start_ts != request.start_ts
                && standing.queues_behind(other.request.mode.access(self.exists))
        };
        earlier.map(|(_, other)| other).filter(blocks).collect()
    }

    /// Returns the blockers of each waiter, in queue order.
    fn blockers(&self) -> Vec<Blockers> {
        // Two distinct transactions are enough to tell whether one other than a given one is ahead.
        let mut any_ahead = Txns::new();
        let mut exclusive_ahead = Txns::new();
        // The last exclusive waiter that is not parked, and the others since.
        let mut last_exclusive = None;
        let mut since_exclusive = Vec::new();
        let mut all = Vec::with_capacity(self.waiters.len());
        for (ticket, waiter) in &self.waiters {
            let start_ts = waiter.request.start_ts;
            let access = waiter.request.mode.access(self.exists);
            let is_other = |txn: &Timestamp| *txn != start_ts;
            let standing = self.standing(&waiter.request);
            let behind_exclusive = standing.queues_behind(Access::Exclusive);
            let behind_any = standing.queues_behind(Access::Gap);
            let shared_ahead = match standing {
                Standing::Upgrade => self.waiters_ahead(*ticket, &waiter.request),
                _ => Vec::new(),
            };
            let is_behind = (behind_exclusive && exclusive_ahead.iter().any(is_other))
                || (behind_any && any_ahead.iter().any(is_other))
                || !shared_ahead.is_empty();
            let mut txns = Txns::new();
            if waiter.signal.is_some() {
                match last_exclusive.filter(|txn| behind_exclusive && is_other(txn)) {
                    Some(txn) => txns.push(txn),
                    None => txns.extend(self.blocking_holders(waiter)),
                }
                let active = shared_ahead.iter().filter(|other| other.signal.is_some());
                txns.extend(active.map(|other| other.request.start_ts));
                if behind_any {
                    txns.extend(since_exclusive.iter().copied().filter(is_other));
                }
                txns.sort_unstable();
                txns.dedup();
                if access == Access::Exclusive {
                    last_exclusive = Some(start_ts);
                    since_exclusive.clear();
                } else {
                    since_exclusive.push(start_ts);
                }
            }
            let note = |ahead: &mut Txns| {
                if ahead.len() < 2 && !ahead.contains(&start_ts) {
                    ahead.push(start_ts);
                }
            };
            note(&mut any_ahead);
            if access == Access::Exclusive {
                note(&mut exclusive_ahead);
            }
            all.push(Blockers { is_front: !is_behind, txns });
        }
        all
    }
}

impl LockWaitQueues {
    /// Queues a request for `key`, or keeps its `place` if it already waits there. A deadlock is reported by
    /// [`WaitHandle::wait`].
    ///
    /// The caller must hold a latch on the key, so that the release of a key lock cannot be missed. Range
    /// locks are released without latches, so `holders` must read them again. It runs while the queues cannot
    /// change.
    pub fn enqueue(
        &self,
        place: &mut Option<WaitHandle>,
        key: &Key,
        request: WaitRequest,
        exists: bool,
        holders: impl FnOnce() -> Vec<Holder>,
    ) {
        drop(place.take_if(|handle| handle.key != *key));
        let mut guard = self.0.state.lock();
        let state = &mut *guard;
        if let Some(handle) = place.as_ref() {
            let queue = state.queues.get_mut(key.encoded());
            // A cancelled waiter or a deadlock victim has already been removed.
            let Some(waiter) = queue.and_then(|queue| queue.waiters.get_mut(&handle.ticket)) else { return };
            waiter.request = request;
        } else {
            metrics::LOCK_WAITS.inc();
            self.0.waiting.fetch_add(1, Ordering::SeqCst);
            state.next_ticket += 1;
            let ticket = state.next_ticket;
            let now = Instant::now();
            let signal = Arc::<Signal>::default();
            let queue = state.queues.entry(key.encoded().to_vec()).or_insert_with(|| Queue {
                key: key.clone(),
                exists,
                holders: Vec::new(),
                holders_changed_at: now,
                waiters: BTreeMap::new(),
            });
            let waiter = Waiter {
                request,
                queued_at: now,
                edges: SmallVec::new(),
                later_scans: Txns::new(),
                has_priority: false,
                signal: Some(Arc::clone(&signal)),
            };
            queue.waiters.insert(ticket, waiter);
            *place = Some(WaitHandle {
                lock_wait: self.clone(),
                key: key.clone(),
                ticket,
                signal,
                is_parked: false,
            });
        }
        if let Some(queue) = state.queues.get_mut(key.encoded()) {
            let holders = holders();
            if !holders.iter().map(|new| new.start_ts).eq(queue.holders.iter().map(|old| old.start_ts)) {
                queue.holders_changed_at = Instant::now();
            }
            queue.exists = exists;
            queue.holders = holders;
        }
        self.refresh(state, key.encoded(), Wake::Unblocked);
    }

    /// Returns the place that a transaction has parked, if the request `wants` its raw key and presents the
    /// ticket where one is needed.
    pub fn resume(
        &self,
        start_ts: Timestamp,
        ticket: u64,
        wants: impl FnOnce(&Bytes) -> bool,
    ) -> Option<WaitHandle> {
        if self.waiter_count() == 0 {
            return None;
        }
        let mut state = self.0.state.lock();
        if !wants(state.parked.get(&start_ts)?.key.raw()) {
            return None;
        }
        let parked = state.parked.remove(&start_ts)?;
        if parked.needs_ticket && parked.ticket != ticket {
            self.leave(&mut state, parked.key.encoded(), parked.ticket);
            return None;
        }
        let Parked { key, ticket, .. } = parked;
        let signal = Arc::<Signal>::default();
        state.queues.get_mut(key.encoded())?.waiters.get_mut(&ticket)?.signal = Some(Arc::clone(&signal));
        self.refresh(&mut state, key.encoded(), Wake::Unblocked);
        Some(WaitHandle { lock_wait: self.clone(), key, ticket, signal, is_parked: false })
    }

    /// Returns whether a transaction has a parked request, which its next request may resume.
    #[must_use]
    pub fn has_parked(&self, start_ts: Timestamp) -> bool {
        self.waiter_count() > 0 && self.0.state.lock().parked.contains_key(&start_ts)
    }

    /// Returns whether any request waits for `key`.
    #[must_use]
    pub fn has_waiters(&self, key: &Key) -> bool {
        self.waiter_count() > 0 && self.0.state.lock().queues.contains_key(key.encoded())
    }

    /// Returns the keys in an encoded span for which requests wait.
    #[must_use]
    pub fn keys_in(&self, span: &KeySpan) -> Vec<Key> {
        if self.waiter_count() == 0 {
            return Vec::new();
        }
        let state = self.0.state.lock();
        state.queues.range::<[u8], _>(span.bounds()).map(|(_, queue)| queue.key.clone()).collect()
    }

    /// Returns whether a transaction waits to insert into an encoded span, and has won a deadlock against a
    /// scan.
    #[must_use]
    pub fn has_priority_in(&self, start_ts: Timestamp, span: &KeySpan) -> bool {
        let state = self.0.state.lock();
        let mut waiters =
            state.queues.range::<[u8], _>(span.bounds()).flat_map(|(_, queue)| queue.waiters.values());
        waiters.any(|waiter| waiter.has_priority && waiter.request.start_ts == start_ts)
    }

    /// Returns the first waiter for `key` that is ahead of `place` and satisfies `blocks`.
    pub fn first_ahead(
        &self,
        key: &Key,
        place: Option<&WaitHandle>,
        blocks: impl Fn(&WaitRequest) -> bool,
    ) -> Option<WaitRequest> {
        let ticket = place.filter(|handle| handle.key == *key).map_or(u64::MAX, |handle| handle.ticket);
        let state = self.0.state.lock();
        let mut ahead = state.queues.get(key.encoded())?.waiters.range(..ticket).map(|(_, w)| &w.request);
        ahead.find(|request| blocks(request)).cloned()
    }

    /// Ends a transaction's waits for `keys`, and the waits of its scans within the encoded spans of their
    /// range locks.
    pub fn cancel(&self, start_ts: Timestamp, keys: &[Key], range_locks: &[(RangeLockId, KeySpan)]) {
        if self.waiter_count() == 0 {
            return;
        }
        let mut guard = self.0.state.lock();
        let state = &mut *guard;
        let mut cancelled = Vec::new();
        let mut search = |queue: &Queue, id: Option<u64>| {
            for (ticket, Waiter { request, .. }) in &queue.waiters {
                if request.start_ts == start_ts && id.is_none_or(|id| id == request.range_lock_id) {
                    cancelled.push((queue.key.clone(), *ticket));
                }
            }
        };
        keys.iter().filter_map(|key| state.queues.get(key.encoded())).for_each(|queue| search(queue, None));
        for (lock, span) in range_locks {
            state.queues.range::<[u8], _>(span.bounds()).for_each(|(_, queue)| search(queue, Some(lock.id)));
        }
        for (key, ticket) in cancelled {
            if let Some(queue) = state.queues.get_mut(key.encoded()) {
                self.abort(&mut state.graph, queue, ticket, Removal::Cancelled);
                self.refresh(state, key.encoded(), Wake::Front);
            }
        }
    }

    /// Wakes the waiters of keys on which the given transactions have released a lock.
    pub fn on_keys_released(&self, released: &[(Key, Timestamp)]) {
        if released.is_empty() || self.waiter_count() == 0 {
            return;
        }
        let mut state = self.0.state.lock();
        for (key, start_ts) in released {
            if let Some(queue) = state.queues.get_mut(key.encoded()) {
                queue.holders.retain(|holder| holder.start_ts != *start_ts);
                self.refresh(&mut state, key.encoded(), Wake::Front);
            }
        }
    }

    /// Wakes the waiters in an encoded span on which a transaction has taken or released a range lock. The
    /// waiters that the transaction blocks record it as a holder.
    pub fn on_range_changed(&self, start_ts: Timestamp, span: &KeySpan) {
        self.wake_span(span, Wake::Front, |holder| holder.start_ts != start_ts);
    }

    /// Tells the waiters in an encoded span that a scan is about to lock it as the gap before a key that it
    /// waits for.
    pub fn on_scan_waiting(&self, start_ts: Timestamp, gap: &KeySpan) {
        if self.waiter_count() == 0 {
            return;
        }
        for (_, queue) in self.0.state.lock().queues.range_mut::<[u8], _>(gap.bounds()) {
            if queue.holders.iter().all(|holder| holder.start_ts != start_ts) {
                queue.waiters.values_mut().for_each(|waiter| waiter.later_scans.push(start_ts));
            }
        }
    }

    /// Wakes all waiters in an encoded span whose locks may have been dropped or moved.
    pub fn wake_all(&self, span: &KeySpan) {
        self.wake_span(span, Wake::All, |_| false);
    }

    fn wake_span(&self, span: &KeySpan, wake: Wake, still_holds: impl Fn(&Holder) -> bool) {
        if self.waiter_count() == 0 {
            return;
        }
        let mut state = self.0.state.lock();
        let mut keys = Vec::new();
        for (encoded, queue) in state.queues.range_mut::<[u8], _>(span.bounds()) {
            queue.holders.retain(&still_holds);
            keys.push(encoded.clone());
        }
        for encoded in keys {
            self.refresh(&mut state, &encoded, wake);
        }
    }

    /// Brings the edges of a queue up to date, removes a victim from each cycle that a new edge would close,
    /// and wakes other waiters.
    fn refresh(&self, state: &mut WaitState, encoded: &[u8], wake: Wake) {
        let (queue, blockers) = loop {
            let Some(queue) = state.queues.get_mut(encoded) else { return };
            let blockers = queue.blockers();
            let Err((ticket, deadlock)) = self.update_edges(&mut state.graph, queue, &blockers) else {
                break (queue, blockers);
            };
            let (victim_key, ticket, deadlock) = choose_victim(state, encoded, ticket, deadlock);
            if let Some(queue) = state.queues.get_mut(&victim_key) {
                self.abort(&mut state.graph, queue, ticket, Removal::Deadlock(Box::new(deadlock)));
            }
            if victim_key != encoded {
                self.refresh(state, &victim_key, Wake::Front);
            }
        };
        for (waiter, blockers) in queue.waiters.values().zip(&blockers) {
            let is_woken = match wake {
                Wake::Unblocked => blockers.is_front && blockers.txns.is_empty(),
                Wake::Front => blockers.is_front,
                Wake::All => true,
            };
            if is_woken && let Some(signal) = &waiter.signal {
                signal.woken.notify_one();
            }
        }
        if queue.waiters.is_empty() {
            state.queues.remove(encoded);
        }
    }

    /// Replaces the edges of a queue. Fails with the ticket of a waiter that would close a cycle.
    fn update_edges(
        &self,
        graph: &mut WaitForGraph,
        queue: &mut Queue,
        blockers: &[Blockers],
    ) -> Result<(), (u64, Deadlock)> {
        let raw = queue.key.raw();
        // Remove all outdated edges first, so that they cannot be part of a cycle.
        for (waiter, blockers) in queue.waiters.values_mut().zip(blockers) {
            let start_ts = waiter.request.start_ts;
            waiter.edges.retain(|(txn, _)| {
                let is_current = blockers.txns.binary_search(txn).is_ok();
                if !is_current {
                    self.remove_edge(graph, start_ts, *txn, raw);
                }
                is_current
            });
        }
        for ((ticket, waiter), blockers) in queue.waiters.iter_mut().zip(blockers) {
            if waiter.edges.len() == blockers.txns.len() {
                continue;
            }
            let start_ts = waiter.request.start_ts;
            let now = Instant::now();
            for txn in &blockers.txns {
                if waiter.edges.iter().all(|(old, _)| old != txn) {
                    let edge = Edge { holder: *txn, key: raw.clone(), session_id: 0, reported_at: now };
                    graph.add(start_ts, edge).map_err(|deadlock| (*ticket, deadlock))?;
                    self.report(DeadlockRequestType::Detect, wait_entry(start_ts, *txn, raw));
                    waiter.edges.push((*txn, now));
                }
            }
        }
        Ok(())
    }

    fn remove_edge(&self, graph: &mut WaitForGraph, waiter: Timestamp, holder: Timestamp, raw: &Bytes) {
        graph.remove(0, waiter, holder, raw);
        self.report(DeadlockRequestType::CleanUpWaitFor, wait_entry(waiter, holder, raw));
    }

    fn remove_waiter(&self, graph: &mut WaitForGraph, queue: &mut Queue, ticket: u64) -> Option<Waiter> {
        let waiter = queue.waiters.remove(&ticket)?;
        self.0.waiting.fetch_sub(1, Ordering::SeqCst);
        for (txn, _) in &waiter.edges {
            self.remove_edge(graph, waiter.request.start_ts, *txn, queue.key.raw());
        }
        Some(waiter)
    }

    /// Removes a waiter and tells its request.
    fn abort(&self, graph: &mut WaitForGraph, queue: &mut Queue, ticket: u64, removal: Removal) {
        if let Some(signal) = self.remove_waiter(graph, queue, ticket).and_then(|waiter| waiter.signal) {
            *signal.removed.lock() = Some(removal);
            signal.woken.notify_one();
        }
    }

    fn leave(&self, state: &mut WaitState, encoded: &[u8], ticket: u64) {
        let Some(queue) = state.queues.get_mut(encoded) else { return };
        if self.remove_waiter(&mut state.graph, queue, ticket).is_some() {
            self.refresh(state, encoded, Wake::Front);
        }
    }

    /// Removes the parked waiter of a transaction if its time is up.
    fn expire_parked(&self, start_ts: Timestamp) {
        let mut state = self.0.state.lock();
        if state.parked.get(&start_ts).is_some_and(|parked| parked.expires_at <= tokio::time::Instant::now())
            && let Some(parked) = state.parked.remove(&start_ts)
        {
            self.leave(&mut state, parked.key.encoded(), parked.ticket);
        }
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

    /// Returns this store's wait-for edges with their ages and weights. `under_lock` runs while the queues
    /// cannot change.
    #[must_use]
    pub fn edges(&self, under_lock: impl FnOnce()) -> Vec<WaitForEntry> {
        let state = self.0.state.lock();
        under_lock();
        let mut edges = Vec::new();
        for queue in state.queues.values() {
            for waiter in queue.waiters.values() {
                for (txn, since) in &waiter.edges {
                    let WaitRequest { start_ts, weight, .. } = waiter.request;
                    edges.push(WaitForEntry { weight, ..aged_entry(start_ts, *txn, &queue.key, *since) });
                }
            }
        }
        edges
    }

    /// Returns what every waiter waits for: the holders that block it or, if there are none, earlier waiters.
    #[must_use]
    pub fn all_waits(&self) -> Vec<WaitForEntry> {
        let state = self.0.state.lock();
        let mut waits = Vec::new();
        for queue in state.queues.values() {
            for (ticket, waiter) in &queue.waiters {
                let start_ts = waiter.request.start_ts;
                let mut txns = queue.blocking_holders(waiter);
                txns.sort_unstable();
                txns.dedup();
                if txns.is_empty() {
                    let ahead = queue.waiters_ahead(*ticket, &waiter.request);
                    txns.extend(ahead.first().map(|other| other.request.start_ts));
                }
                waits.extend(txns.iter().map(|txn| aged_entry(start_ts, *txn, &queue.key, waiter.queued_at)));
            }
        }
        waits
    }

    /// Reports a wait to the detector again, if it still exists.
    pub fn report_again(&self, wait: &WaitForEntry) {
        let state = self.0.state.lock();
        if find_ticket(&state, wait).is_some() {
            self.report(DeadlockRequestType::Detect, WaitForEntry { wait_time: 0, ..wait.clone() });
        }
    }

    /// Fails the wait of the victim of a cross-store cycle. Returns false if the wait has already ended.
    pub fn fail(&self, wait: &WaitForEntry, deadlock: Deadlock) -> bool {
        let mut guard = self.0.state.lock();
        let state = &mut *guard;
        let Some((encoded, ticket)) = find_ticket(state, wait) else { return false };
        let Some(queue) = state.queues.get_mut(&encoded) else { return false };
        self.abort(&mut state.graph, queue, ticket, Removal::Deadlock(Box::new(deadlock)));
        self.refresh(state, &encoded, Wake::Front);
        true
    }

    /// Returns the number of waiters, including parked ones.
    #[must_use]
    pub fn waiter_count(&self) -> usize {
        self.0.waiting.load(Ordering::SeqCst)
    }
}

/// Wakes the waiters of a region whose leadership or range has changed, so that their clients retry at once.
impl RegionObserver for LockWaitQueues {
    fn on_region_event(&self, event: &RegionEvent) {
        if let RegionEvent::Split { regions, .. } = event {
            regions.iter().for_each(|region| self.wake_all(&KeySpan::of_region(region)));
        } else if let RegionEvent::LostLeader { region, .. } | RegionEvent::Destroyed { region } = event {
            self.wake_all(&KeySpan::of_region(region));
        }
    }
}

fn aged_entry(waiter: Timestamp, holder: Timestamp, key: &Key, since: Instant) -> WaitForEntry {
    WaitForEntry { wait_time: since.elapsed().as_millis() as u64, ..wait_entry(waiter, holder, key.raw()) }
}

/// Chooses the victim of the cycle that the waiter with `ticket` in the queue of `encoded` would close.
/// Returns the victim's encoded key and ticket, and the cycle from its point of view.
///
/// The victim is the waiter at [`victim_position`], unless the cycle is closed by an insert whose blocker
/// waits in a scan and is just as light. Scans that queue for the last row of a range all hold the gap after
/// it, so each scan would otherwise get the row only to fail at its own insert.
fn choose_victim(
    state: &mut WaitState,
    encoded: &[u8],
    ticket: u64,
    deadlock: Deadlock,
) -> (Vec<u8>, u64, Deadlock) {
    let mut cycle = deadlock.wait_chain;
    let mut places = Vec::new();
    for wait in &mut cycle {
        // Only the last wait has no edge yet.
        let (key, place) = find_ticket(state, wait).unwrap_or_else(|| (encoded.to_vec(), ticket));
        wait.weight = state.queues[&key].waiters[&place].request.weight;
        places.push((key, place));
    }
    let queue = &state.queues[encoded];
    let mut position = victim_position(&cycle);
    if !queue.exists
        && queue.waiters[&ticket].request.mode.access(false) == Access::Exclusive
        && state.queues[&places[0].0].waiters[&places[0].1].request.is_scan
        && cycle[0].weight <= cycle[position].weight
        && let Some(insert) = state.queues.get_mut(encoded).and_then(|queue| queue.waiters.get_mut(&ticket))
    {
        insert.has_priority = true;
        position = 0;
    }
    let (key, place) = places.swap_remove(position);
    (key, place, for_waiter(cycle, position))
}

/// Returns the encoded key and ticket of a wait.
fn find_ticket(state: &WaitState, wait: &WaitForEntry) -> Option<(Vec<u8>, u64)> {
    let encoded = rutile_proto::codec::encoded_bytes(&wait.key);
    let same = |w: &Waiter| {
        w.request.start_ts.0 == wait.txn && w.edges.iter().any(|(txn, _)| txn.0 == wait.wait_for_txn)
    };
    let ticket = *state.queues.get(&encoded)?.waiters.iter().find(|(_, w)| same(w))?.0;
    Some((encoded, ticket))
}

impl WaitHandle {
    /// Waits until the request should be repeated, which it should once more at `deadline`. Returns false if
    /// the deadline has already passed or the wait was cancelled. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Returns the deadlock if the waiter was chosen as its victim.
    pub async fn wait(&self, deadline: tokio::time::Instant) -> Result<bool, Box<Deadlock>> {
        let is_in_time = tokio::time::Instant::now() < deadline;
        if is_in_time {
            let _ = tokio::time::timeout_at(deadline, self.signal.woken.notified()).await;
        }
        match self.signal.removed.lock().take() {
            Some(Removal::Deadlock(deadlock)) => Err(deadlock),
            Some(Removal::Cancelled) => Ok(false),
            None => Ok(is_in_time),
        }
    }

    /// Keeps the place for the transaction's next request, for at most `grace`. With `needs_ticket`, that
    /// request must present the returned ticket. Returns zero if the waiter has been removed.
    pub fn park(mut self, grace: Duration, needs_ticket: bool) -> u64 {
        self.is_parked = true;
        let lock_wait = self.lock_wait.clone();
        let ticket = self.ticket;
        let expires_at = tokio::time::Instant::now() + grace;
        let mut state = self.lock_wait.0.state.lock();
        let queue = state.queues.get_mut(self.key.encoded());
        let Some(waiter) = queue.and_then(|queue| queue.waiters.get_mut(&ticket)) else { return 0 };
        waiter.signal = None;
        let start_ts = waiter.request.start_ts;
        let parked = Parked { key: self.key.clone(), ticket, needs_ticket, expires_at };
        if let Some(earlier) = state.parked.insert(start_ts, parked) {
            lock_wait.leave(&mut state, earlier.key.encoded(), earlier.ticket);
        }
        lock_wait.refresh(&mut state, self.key.encoded(), Wake::Unblocked);
        drop(state);
        tokio::spawn(async move {
            tokio::time::sleep_until(expires_at).await;
            lock_wait.expire_parked(start_ts);
        });
        ticket
    }

    /// Returns for how many milliseconds the current holders have been observed holding the lock.
    #[must_use]
    pub fn holder_age_ms(&self) -> u64 {
        let state = self.lock_wait.0.state.lock();
        let queue = state.queues.get(self.key.encoded());
        queue.map_or(0, |queue| queue.holders_changed_at.elapsed().as_millis() as u64)
    }
}

impl Drop for WaitHandle {
    fn drop(&mut self) {
        if !self.is_parked {
            self.lock_wait.leave(&mut self.lock_wait.0.state.lock(), self.key.encoded(), self.ticket);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    /// The only transaction that has a weight.
    const HEAVY: u64 = 100;

    fn key(k: &'static str) -> Key {
        Key::from_raw(&Bytes::from_static(k.as_bytes()))
    }

    /// Queues an exclusive request that has seen `holder`.
    fn requeue(waits: &LockWaitQueues, place: &mut Option<WaitHandle>, key: &Key, waiter: u64, holder: u64) {
        let request = WaitRequest {
            start_ts: Timestamp(waiter),
            mode: LockMode::key(false),
            primary: Bytes::new(),
            ttl: 0,
            range_lock_id: 0,
            is_scan: false,
            weight: if waiter == HEAVY { 5000 } else { 0 },
        };
        let holder = Holder { start_ts: Timestamp(holder), ..Holder::default() };
        waits.enqueue(place, key, request, true, || vec![holder]);
    }

    fn enqueue(waits: &LockWaitQueues, key: &Key, waiter: u64, holder: u64) -> WaitHandle {
        let mut place = None;
        requeue(waits, &mut place, key, waiter, holder);
        place.unwrap()
    }

    /// Returns `None` if the waiter is not woken, and otherwise whether it may retry.
    fn poll(handle: &WaitHandle) -> Option<bool> {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(3600);
        handle.wait(deadline).now_or_never().map(|result| result.is_ok())
    }

    fn edges(waits: &LockWaitQueues) -> Vec<(u64, u64)> {
        waits.edges(|| ()).iter().map(|edge| (edge.txn, edge.wait_for_txn)).collect()
    }

    #[tokio::test]
    async fn waiters_wake_in_order_and_unused_wakeups_propagate() {
        let waits = LockWaitQueues::default();
        let k = key("k");
        let [first, second, third] = [2, 3, 4].map(|waiter| enqueue(&waits, &k, waiter, 1));
        assert_eq!(edges(&waits), [(2, 1), (3, 2), (4, 3)]);
        assert!(waits.all_waits().iter().all(|wait| wait.wait_for_txn == 1));
        waits.on_keys_released(&[(k.clone(), Timestamp(1))]);
        assert_eq!([poll(&first), poll(&second), poll(&third)], [Some(true), None, None]);
        drop(first);
        assert_eq!(poll(&third), None);
        drop(second);
        assert_eq!(poll(&third), Some(true));
        drop(third);
        assert_eq!(waits.waiter_count(), 0);
    }

    #[tokio::test]
    async fn wait_ends_at_deadline() {
        let waits = LockWaitQueues::default();
        let waiter = enqueue(&waits, &key("k"), 2, 1);
        assert!(!waiter.wait(tokio::time::Instant::now()).await.unwrap());
        drop(waiter);
        assert_eq!(waits.waiter_count(), 0);
        assert!(waits.0.state.lock().graph.is_empty());
    }

    #[tokio::test]
    async fn deadlocks_are_detected_on_enqueue_and_on_holder_change() {
        let waits = LockWaitQueues::default();
        let a = key("a");
        let b = key("b");
        let c = key("c");
        let _one = enqueue(&waits, &a, 1, 2);
        assert_eq!(poll(&enqueue(&waits, &b, 2, 1)), Some(false));
        // 3 waits on c for 9; 2 waits for 3; then 3 sees that 2 has c, and must fail.
        let mut three = Some(enqueue(&waits, &c, 3, 9));
        let two = enqueue(&waits, &b, 2, 3);
        requeue(&waits, &mut three, &c, 3, 2);
        assert_eq!((poll(&three.unwrap()), poll(&two)), (Some(false), None));
    }

    #[tokio::test]
    async fn heavy_transaction_survives_the_cycle_that_it_closes() {
        let waits = LockWaitQueues::default();
        let light = enqueue(&waits, &key("a"), 1, HEAVY);
        let heavy = enqueue(&waits, &key("b"), HEAVY, 1);
        assert_eq!((poll(&light), poll(&heavy)), (Some(false), None));
        assert_eq!(edges(&waits), [(HEAVY, 1)]);
    }

    #[tokio::test]
    async fn released_lock_is_not_part_of_a_cycle() {
        let waits = LockWaitQueues::default();
        let a = key("a");
        let _two = enqueue(&waits, &a, 2, 1);
        waits.on_keys_released(&[(a, Timestamp(1))]);
        assert_eq!(poll(&enqueue(&waits, &key("b"), 1, 2)), None);
    }

    #[tokio::test]
    async fn parked_waiter_keeps_its_place_until_the_grace_period_ends() {
        let waits = LockWaitQueues::default();
        let k = key("k");
        let [first, second] = [2, 3].map(|waiter| enqueue(&waits, &k, waiter, 1));
        let ticket = first.park(Duration::from_secs(3600), true);
        assert_eq!(edges(&waits), [(3, 1)], "a parked waiter is not in the graph");
        waits.on_keys_released(&[(k.clone(), Timestamp(1))]);
        let first = waits.resume(Timestamp(2), ticket, |_| true).unwrap();
        assert_eq!([poll(&first), poll(&second)], [Some(true), None]);
        first.park(Duration::ZERO, true);
        assert!(second.wait(tokio::time::Instant::now() + Duration::from_secs(60)).await.unwrap());
        assert_eq!(waits.waiter_count(), 1);
    }
}
