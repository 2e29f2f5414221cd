//! Range latches: make a locking scan atomic with respect to the commands on keys in its range.
//!
//! Every command registers its keys here once it holds their [latches](super::latch), and a scan registers
//! its range. So does a command that writes many keys of a range that its transaction has locked; those keys
//! then need no latches of their own.
//!
//! A request waits for the earlier requests that it overlaps, whether they run or wait, so neither
//! scans nor writers starve. Two requests without a range never conflict. No request needs a key latch after
//! it has registered, so there are no deadlocks.
//!
//! A request registers in the shards of its keys and its range, so two requests that conflict meet in at
//! least one. It holds the mutexes of all those shards at once, taken in ascending order, so all shards agree
//! on which of two requests is the earlier.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::key_shards::KeyShards;
use super::span::KeySpan;

/// A scan registers in every stripe, so there are few.
const CORES_PER_STRIPE: usize = 8;
const STRIPES_MAX: usize = 4;

struct Request {
    /// Raw keys, in order.
    keys: SmallVec<Bytes, 2>,
    range: Option<KeySpan>,
}

/// A request in one of its shards.
struct Entry {
    request: Arc<Request>,
    /// Number of earlier requests in the shard that conflict with this request.
    blockers: usize,
    granted: Option<oneshot::Sender<()>>,
}

/// The running and waiting requests of one shard, by order of arrival.
#[derive(Default)]
struct Shard {
    next_id: u64,
    with_range: BTreeMap<u64, Entry>,
    keys_only: BTreeMap<u64, Entry>,
}

/// The range latches of a store. Cheap to clone.
#[derive(Clone)]
pub struct RangeLatches(Arc<KeyShards<Mutex<Shard>>>);

/// A registered request; released on drop.
pub struct RangeLatchGuard {
    latches: RangeLatches,
    /// The index of each of its shards, and its id there.
    entries: SmallVec<(usize, u64), 2>,
}

impl Request {
    fn touches(&self, span: &KeySpan) -> bool {
        let first = self.keys.partition_point(|key| *key < span.start);
        self.keys.get(first).is_some_and(|key| span.contains(key))
            || self.range.as_ref().is_some_and(|range| range.overlaps(span))
    }

    fn conflicts_with(&self, other: &Request) -> bool {
        self.range.as_ref().is_some_and(|range| other.touches(range))
            || other.range.as_ref().is_some_and(|range| self.touches(range))
    }
}

impl Entry {
    fn on_earlier_released(&mut self, earlier: &Request) {
        if self.blockers > 0 && self.request.conflicts_with(earlier) {
            self.blockers -= 1;
            if self.blockers == 0
                && let Some(granted) = self.granted.take()
            {
                // A cancelled request is removed by its guard.
                let _ = granted.send(());
            }
        }
    }
}

impl Shard {
    /// Adds a request. Returns its id, and a receiver if it has to wait.
    fn insert(&mut self, request: Arc<Request>) -> (u64, Option<oneshot::Receiver<()>>) {
        let conflicts = |earlier: &BTreeMap<u64, Entry>| {
            earlier.values().filter(|other| request.conflicts_with(&other.request)).count()
        };
        let has_range = request.range.is_some();
        let blockers = conflicts(&self.with_range) + if has_range { conflicts(&self.keys_only) } else { 0 };
        let (granted, waiting) = (blockers > 0).then(oneshot::channel).unzip();
        self.next_id += 1;
        let entries = if has_range { &mut self.with_range } else { &mut self.keys_only };
        entries.insert(self.next_id, Entry { request, blockers, granted });
        (self.next_id, waiting)
    }

    /// Removes a request, and grants the requests that it alone was blocking.
    fn remove(&mut self, id: u64) -> Option<Entry> {
        let removed = self.keys_only.remove(&id).or_else(|| self.with_range.remove(&id))?;
        let released: &Request = &removed.request;
        self.with_range.range_mut(id..).for_each(|(_, later)| later.on_earlier_released(released));
        if released.range.is_some() {
            self.keys_only.range_mut(id..).for_each(|(_, later)| later.on_earlier_released(released));
        }
        Some(removed)
    }

    fn touches(&self, range: &KeySpan) -> bool {
        self.with_range.values().chain(self.keys_only.values()).any(|entry| entry.request.touches(range))
    }
}

impl Default for RangeLatches {
    fn default() -> Self {
        let stripes = (rutile_base::cpu::cores() / CORES_PER_STRIPE).min(STRIPES_MAX);
        RangeLatches(Arc::new(KeyShards::for_raw_keys(stripes)))
    }
}

impl RangeLatches {
    /// Registers raw `keys` and a raw `range`, and waits for the earlier requests that conflict. Cancel-safe.
    pub async fn acquire(&self, keys: SmallVec<Bytes, 2>, range: Option<KeySpan>) -> RangeLatchGuard {
        let (guard, waiting) = self.register(keys, range);
        for granted in waiting {
            // The sender stays registered for as long as the guard exists.
            let _ = granted.await;
        }
        guard
    }

    /// Like [`RangeLatches::acquire`], but returns `None` instead of waiting.
    pub fn try_acquire(&self, keys: SmallVec<Bytes, 2>, range: Option<KeySpan>) -> Option<RangeLatchGuard> {
        let (guard, waiting) = self.register(keys, range);
        waiting.is_empty().then_some(guard)
    }

    /// Returns the indexes of a request's shards, in ascending order.
    fn shards_of(&self, request: &Request) -> SmallVec<usize, 4> {
        let mut indexes: SmallVec<usize, 4> = SmallVec::new();
        // Only ranges look for keys, and they look in every stripe, so all keys can use the same one.
        let stripe = request.keys.first().map_or(0, |key| self.0.stripe_of(key));
        for key in &request.keys {
            let index = self.0.index_of(key, stripe);
            if indexes.last() != Some(&index) {
                indexes.push(index);
            }
        }
        if let Some(range) = &request.range {
            indexes.extend(self.0.indexes_of_range(&range.start, &range.end));
        }
        indexes.sort_unstable();
        indexes.dedup();
        indexes
    }

    /// Adds a request to its shards. Returns a receiver for each shard in which it has to wait.
    fn register(
        &self,
        mut keys: SmallVec<Bytes, 2>,
        range: Option<KeySpan>,
    ) -> (RangeLatchGuard, Vec<oneshot::Receiver<()>>) {
        // The keys of a large command are sorted, apart from one at the end, which a merge sort exploits.
        keys.sort();
        let request = Arc::new(Request { keys, range });
        let indexes = self.shards_of(&request);
        let mut guard = RangeLatchGuard { latches: self.clone(), entries: SmallVec::new() };
        let mut waiting = Vec::new();
        let mut shards: SmallVec<MutexGuard<'_, Shard>, 4> =
            indexes.iter().map(|index| self.0.get(*index).lock()).collect();
        for (index, shard) in indexes.iter().zip(shards.iter_mut()) {
            let (id, granted) = shard.insert(Arc::clone(&request));
            guard.entries.push((*index, id));
            waiting.extend(granted);
        }
        (guard, waiting)
    }

    /// Returns whether a request for a raw range would have to wait now.
    #[must_use]
    pub fn is_busy(&self, range: &KeySpan) -> bool {
        self.0.indexes_of_range(&range.start, &range.end).any(|index| self.0.get(index).lock().touches(range))
    }
}

impl Drop for RangeLatchGuard {
    fn drop(&mut self) {
        for (index, id) in &self.entries {
            let removed = self.latches.0.get(*index).lock().remove(*id);
            assert!(removed.is_some(), "a range latch is released twice");
            // Free the keys outside the mutex.
            drop(removed);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::{BoxFuture, MaybeDone, maybe_done};
    use proptest::prelude::*;

    use super::*;
    use crate::lock_manager::key_shards::tests::raw_key;

    fn keys<'a>(latches: &'a RangeLatches, keys: &[&'static str]) -> BoxFuture<'a, RangeLatchGuard> {
        latches.acquire(keys.iter().map(|key| Bytes::from(*key)).collect(), None).boxed()
    }

    fn range<'a>(
        latches: &'a RangeLatches,
        start: &'static str,
        end: &'static str,
    ) -> BoxFuture<'a, RangeLatchGuard> {
        latches.acquire(SmallVec::new(), KeySpan::new(&start.into(), &end.into())).boxed()
    }

    #[test]
    fn scans_and_writers_take_turns() {
        let latches = RangeLatches::default();
        let writer = keys(&latches, &["z", "c"]).now_or_never().unwrap();
        assert!(range(&latches, "d", "z").now_or_never().is_some(), "only the keys themselves are latched");
        let mut scan = range(&latches, "a", "d");
        assert!((&mut scan).now_or_never().is_none());
        let mut later_writer = keys(&latches, &["b"]);
        assert!((&mut later_writer).now_or_never().is_none(), "writers do not starve a scan");
        assert!(keys(&latches, &["d"]).now_or_never().is_some());
        drop(writer);
        let scan = scan.now_or_never().unwrap();
        assert!((&mut later_writer).now_or_never().is_none());
        drop(scan);
        later_writer.now_or_never().unwrap();
        assert!(!latches.is_busy(&KeySpan::default()));
    }

    #[test]
    fn cancelled_scan_unblocks_later_requests() {
        let latches = RangeLatches::default();
        let _writer = keys(&latches, &["c"]).now_or_never().unwrap();
        let mut scan = range(&latches, "a", "");
        let mut later_scan = range(&latches, "x", "");
        assert!((&mut scan).now_or_never().is_none() && (&mut later_scan).now_or_never().is_none());
        drop(scan);
        later_scan.now_or_never().unwrap();
    }

    /// Generates the keys and the range of a request.
    fn request() -> impl Strategy<Value = (Vec<Bytes>, Option<KeySpan>)> {
        let range = (any::<bool>(), raw_key(), raw_key())
            .prop_map(|(has_range, start, end)| KeySpan::new(&start, &end).filter(|_| has_range));
        (prop::collection::vec(raw_key(), 0..4), range)
    }

    /// Registers each request, and then releases or cancels the one at the given position, if there is one.
    fn compare_with_one_queue(steps: Vec<((Vec<Bytes>, Option<KeySpan>), usize)>) {
        let latches = RangeLatches::default();
        let mut queue: Vec<Request> = Vec::new();
        let mut futures: Vec<MaybeDone<BoxFuture<'_, RangeLatchGuard>>> = Vec::new();
        for ((mut keys, range), position) in steps {
            if let Some(range) = &range {
                assert_eq!(latches.is_busy(range), queue.iter().any(|earlier| earlier.touches(range)));
            }
            let mut future =
                maybe_done(latches.acquire(keys.iter().cloned().collect(), range.clone()).boxed());
            // The first poll registers the request.
            let _ = (&mut future).now_or_never();
            futures.push(future);
            keys.sort_unstable();
            queue.push(Request { keys: keys.into_iter().collect(), range });
            if position < queue.len() {
                queue.remove(position);
                drop(futures.remove(position));
            }
            for (at, future) in futures.iter_mut().enumerate() {
                let is_blocked = queue[..at].iter().any(|earlier| earlier.conflicts_with(&queue[at]));
                assert_eq!(future.now_or_never().is_none(), is_blocked, "request {at}");
            }
        }
        drop(futures);
        assert!(!latches.is_busy(&KeySpan::default()));
    }

    proptest! {
        #[test]
        fn shards_behave_like_one_queue(steps in prop::collection::vec((request(), 0..10usize), 1..30)) {
            compare_with_one_queue(steps);
        }
    }
}
