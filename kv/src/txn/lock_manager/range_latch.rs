//! Range latches: make a locking scan atomic with respect to the commands on keys in its range.
//!
//! Every command registers its keys here once it holds their [latches](super::latch), and a scan registers
//! its range. A request waits for the earlier requests that it overlaps, whether they run or wait, so neither
//! scans nor writers starve. Two requests without a range never conflict. No request needs a key latch after
//! it has registered, so there are no deadlocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::oneshot;

use super::span::KeySpan;

struct Request {
    /// Raw keys, in order.
    keys: SmallVec<[Bytes; 2]>,
    range: Option<KeySpan>,
    /// Number of earlier requests that conflict with this one.
    blockers: usize,
    granted: Option<oneshot::Sender<()>>,
}

/// The running and waiting requests, by order of arrival.
#[derive(Default)]
struct State {
    next_id: u64,
    with_range: BTreeMap<u64, Request>,
    keys_only: BTreeMap<u64, Request>,
}

/// The range latches of a store. Cheap to clone.
#[derive(Clone, Default)]
pub struct RangeLatches(Arc<Mutex<State>>);

/// A registered request; released on drop.
pub struct RangeLatchGuard {
    latches: RangeLatches,
    id: u64,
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

    fn on_earlier_released(&mut self, earlier: &Request) {
        if self.blockers > 0 && self.conflicts_with(earlier) {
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

impl RangeLatches {
    /// Registers raw `keys` and a raw `range`, and waits for the earlier requests that conflict. Cancel-safe.
    pub async fn acquire(&self, mut keys: SmallVec<[Bytes; 2]>, range: Option<KeySpan>) -> RangeLatchGuard {
        keys.sort_unstable();
        let (id, waiting) = self.register(Request { keys, range, blockers: 0, granted: None });
        let guard = RangeLatchGuard { latches: self.clone(), id };
        if let Some(granted) = waiting {
            // The sender stays registered for as long as the guard exists.
            let _ = granted.await;
        }
        guard
    }

    fn register(&self, mut request: Request) -> (u64, Option<oneshot::Receiver<()>>) {
        let mut state = self.0.lock();
        let conflicts = |earlier: &BTreeMap<u64, Request>| {
            earlier.values().filter(|other| request.conflicts_with(other)).count()
        };
        let has_range = request.range.is_some();
        let blockers = conflicts(&state.with_range) + if has_range { conflicts(&state.keys_only) } else { 0 };
        let (granted, waiting) = (blockers > 0).then(oneshot::channel).unzip();
        (request.blockers, request.granted) = (blockers, granted);
        state.next_id += 1;
        let id = state.next_id;
        let requests = if has_range { &mut state.with_range } else { &mut state.keys_only };
        requests.insert(id, request);
        (id, waiting)
    }

    /// Returns whether a request for a raw range would have to wait now.
    #[must_use]
    pub fn is_busy(&self, range: &KeySpan) -> bool {
        let state = self.0.lock();
        state.with_range.values().chain(state.keys_only.values()).any(|request| request.touches(range))
    }
}

impl Drop for RangeLatchGuard {
    fn drop(&mut self) {
        let mut guard = self.latches.0.lock();
        let state = &mut *guard;
        let removed = state.keys_only.remove(&self.id).or_else(|| state.with_range.remove(&self.id));
        let Some(released) = removed else { return };
        state.with_range.range_mut(self.id..).for_each(|(_, later)| later.on_earlier_released(&released));
        if released.range.is_some() {
            state.keys_only.range_mut(self.id..).for_each(|(_, later)| later.on_earlier_released(&released));
        }
        // Free the keys outside the mutex.
        drop(guard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;
    use futures::future::BoxFuture;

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
        let (mut scan, mut later_scan) = (range(&latches, "a", ""), range(&latches, "x", ""));
        assert!((&mut scan).now_or_never().is_none() && (&mut later_scan).now_or_never().is_none());
        drop(scan);
        later_scan.now_or_never().unwrap();
    }
}
