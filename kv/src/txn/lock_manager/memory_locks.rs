//! Pessimistic locks that live only on the leader: they cost no replication and no fsync.
//!
//! Before a planned hand-over they are replicated. Otherwise they are lost with the leadership; prewrite then checks that nothing was written since (see the amend rule in
//! `actions/prewrite.rs`). Locks of a region are valid for one term: another term starts with none. When the leader's region is
//! split, they go with their keys: they hold in the first term of a new region, before which nobody can have led it. Access to one key
//! is ordered by its latch.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::{key::in_range, metapb};
use smallvec::SmallVec;

use crate::raftstore::{FIRST_TERM, RegionEvent, RegionObserver};

use crate::mvcc::key::Key;
use crate::mvcc::lock::{KeyLocks, Lock, locks_to_bytes, parse_locks};

/// Above this many bytes new pessimistic locks are replicated instead.
const MEMORY_BYTES_MAX: usize = 256 << 20;
/// A hand-over that takes longer has failed.
const CLOSED: Duration = Duration::from_secs(5);
/// Rough cost of a key's place in the tree, in bytes.
const PLACE_BYTES: usize = 112;

/// A key in PD form.
type LockedKey = SmallVec<[u8; 32]>;
/// Its locks as they would be stored: a transaction may have millions.
type Stored = Box<[u8]>;
type Locks = BTreeMap<LockedKey, Stored>;

#[derive(Default)]
struct RegionLocks {
    term: u64,
    version: u64,
    locks: Locks,
    /// The lead is about to be handed over: until then new locks are replicated.
    closed_until: Option<Instant>,
}

#[derive(Default)]
struct Inner {
    regions: DashMap<RegionId, Arc<Mutex<RegionLocks>>, ahash::RandomState>,
    bytes: AtomicUsize,
}

/// The pessimistic locks in memory, by region. Cheap to clone.
#[derive(Clone, Default)]
pub struct MemoryLocks(Arc<Inner>);

/// The memory locks of one region as seen at one term and epoch.
#[derive(Clone)]
pub struct RegionView {
    inner: Arc<Inner>,
    locks: Option<Arc<Mutex<RegionLocks>>>,
    region_id: RegionId,
    term: u64,
    version: u64,
}

/// Bytes of a key's locks.
fn cost(key: &[u8], stored: &[u8]) -> usize {
    PLACE_BYTES + key.len().saturating_sub(32) + stored.len()
}

fn read(stored: &[u8]) -> KeyLocks {
    parse_locks(stored).expect("written here")
}

impl MemoryLocks {
    /// The view of a command whose snapshot has this region and term. Drops what is no longer valid.
    #[must_use]
    pub fn view(&self, region: &metapb::Region, term: u64) -> RegionView {
        let version = region.region_epoch.as_ref().map_or(0, |e| e.version);
        let locks = self.0.regions.get(&region.id()).map(|l| l.value().clone());
        if let Some(locks) = &locks {
            let mut state = locks.lock();
            if state.term < term {
                self.0.release(std::mem::take(&mut state.locks));
                state.term = term;
                state.version = version;
            } else if state.term == term && state.version < version {
                let (keep, gone) = std::mem::take(&mut state.locks)
                    .into_iter()
                    .partition(|(k, _)| in_range(k, &region.start_key, &region.end_key));
                state.locks = keep;
                state.version = version;
                self.0.release(gone);
            }
        }
        RegionView { inner: self.0.clone(), locks, region_id: region.id(), term, version }
    }

    /// Moves the locks of a region that this store leads in `term` to the regions that it was split into.
    fn split(&self, region_id: RegionId, regions: &[Arc<metapb::Region>], term: u64) {
        let Some(parent) = self.0.regions.get(&region_id).map(|l| Arc::clone(l.value())) else { return };
        let mut parent = parent.lock();
        if parent.term != term {
            return;
        }
        for region in regions {
            let version = region.region_epoch.as_ref().map_or(0, |e| e.version);
            if region.id() == region_id {
                parent.version = parent.version.max(version);
                continue;
            }
            let (moved, kept) = std::mem::take(&mut parent.locks)
                .into_iter()
                .partition::<Locks, _>(|(k, _)| in_range(k, &region.start_key, &region.end_key));
            parent.locks = kept;
            if !moved.is_empty() {
                let state = RegionLocks { term: FIRST_TERM, version, locks: moved, closed_until: None };
                self.0.regions.insert(region.id(), Arc::new(Mutex::new(state)));
            }
        }
    }

    /// A region's locks hold no longer.
    fn forget(&self, region_id: RegionId) {
        if let Some((_, locks)) = self.0.regions.remove(&region_id) {
            let mut state = locks.lock();
            // Views that are still around must not add any.
            state.term = u64::MAX;
            self.0.release(std::mem::take(&mut state.locks));
        }
    }

    /// Forgets the locks in `[start, end)` (PD form, empty end = unbounded) of all regions.
    pub fn remove_range(&self, start: &[u8], end: &[u8]) {
        for region in self.0.all() {
            let locks = &mut region.lock().locks;
            let gone: Vec<LockedKey> =
                locks.range::<[u8], _>(bounds(start, end)).map(|(k, _)| k.clone()).collect();
            self.0.release(gone.iter().filter_map(|key| locks.remove_entry(key)).collect());
        }
    }

    /// Bytes held by all locks.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.bytes.load(Ordering::Relaxed)
    }
}

impl RegionObserver for MemoryLocks {
    fn on_region_event(&self, event: &RegionEvent) {
        match event {
            RegionEvent::Split { region_id, regions, term: Some(term) } => {
                self.split(*region_id, regions, *term);
            }
            RegionEvent::LostLeader { region, .. } | RegionEvent::Destroyed { region } => {
                self.forget(region.id());
            }
            _ => {}
        }
    }
}

impl Inner {
    /// The locks of all regions. A split adds a region to the map while it holds its parent's locks: nobody may lock a region while
    /// looking at the map.
    fn all(&self) -> Vec<Arc<Mutex<RegionLocks>>> {
        self.regions.iter().map(|region| Arc::clone(region.value())).collect()
    }

    /// Removes a lock wherever a split has taken it.
    fn remove_moved(&self, encoded: &[u8], start_ts: Timestamp) {
        loop {
            let regions = self.all();
            for region in &regions {
                if let Some(freed) = take(&mut region.lock().locks, encoded, start_ts) {
                    self.bytes.fetch_sub(freed, Ordering::Relaxed);
                    return;
                }
            }
            // Another split may have moved it from a region not looked at yet to one that was not there.
            if self.regions.len() <= regions.len() {
                return;
            }
        }
    }

    fn release(&self, locks: Locks) {
        let freed = locks.iter().map(|(key, stored)| cost(key, stored)).sum();
        self.bytes.fetch_sub(freed, Ordering::Relaxed);
    }
}

/// `[start, end)`; an empty end is unbounded, one before the start holds nothing.
fn bounds<'a>(start: &'a [u8], end: &'a [u8]) -> (Bound<&'a [u8]>, Bound<&'a [u8]>) {
    (Bound::Included(start), if end.is_empty() { Bound::Unbounded } else { Bound::Excluded(end.max(start)) })
}

/// Takes one transaction's lock on a key out; answers how many bytes that frees.
fn take(locks: &mut Locks, encoded: &[u8], start_ts: Timestamp) -> Option<usize> {
    let stored = locks.get_mut(encoded)?;
    let mut held = read(stored);
    held.swap_remove(held.iter().position(|lock| lock.start_ts == start_ts)?);
    let before = cost(encoded, stored);
    if held.is_empty() {
        locks.remove(encoded);
        return Some(before);
    }
    *stored = locks_to_bytes(&held).into();
    Some(before - cost(encoded, stored))
}

impl RegionView {
    fn with<R>(&self, f: impl FnOnce(&mut Locks) -> R) -> Option<R> {
        let mut state = self.locks.as_ref()?.lock();
        (state.term == self.term && state.version == self.version).then(|| f(&mut state.locks))
    }

    fn state(&mut self) -> &Mutex<RegionLocks> {
        let fresh = || {
            Arc::new(Mutex::new(RegionLocks {
                term: self.term,
                version: self.version,
                ..RegionLocks::default()
            }))
        };
        self.locks
            .get_or_insert_with(|| self.inner.regions.entry(self.region_id).or_insert_with(fresh).clone())
    }

    /// Takes no more locks for a while; answers the keys (PD form) that have some.
    pub fn close(&mut self) -> Vec<Vec<u8>> {
        let mut state = self.state().lock();
        state.closed_until = Some(Instant::now() + CLOSED);
        state.locks.keys().map(|key| key.to_vec()).collect()
    }

    /// The locks on `encoded`.
    #[must_use]
    pub fn get(&self, encoded: &[u8]) -> KeyLocks {
        self.with(|locks| locks.get(encoded).map(|stored| read(stored))).flatten().unwrap_or_default()
    }

    /// Puts a lock in place of the one that its transaction has there; false when it has to be replicated: memory is short, the view is outdated, or the lead is handed over.
    #[must_use]
    pub fn put(&mut self, key: &Key, lock: Lock) -> bool {
        if self.inner.bytes.load(Ordering::Relaxed) + PLACE_BYTES > MEMORY_BYTES_MAX {
            return false;
        }
        // The region cannot be closed between the look and the lock.
        let (term, version) = (self.term, self.version);
        let mut state = self.state().lock();
        if (state.term, state.version) != (term, version)
            || state.closed_until.is_some_and(|until| Instant::now() < until)
        {
            return false;
        }
        let encoded = key.encoded();
        let before = state.locks.get(encoded);
        let mut held = before.map(|stored| read(stored)).unwrap_or_default();
        held.retain(|old| old.start_ts != lock.start_ts);
        held.push(lock);
        let stored: Stored = locks_to_bytes(&held).into();
        let (before, after) = (before.map_or(0, |stored| cost(encoded, stored)), cost(encoded, &stored));
        state.locks.insert(encoded.into(), stored);
        drop(state);
        self.inner.bytes.fetch_add(after, Ordering::Relaxed);
        self.inner.bytes.fetch_sub(before, Ordering::Relaxed);
        true
    }

    /// Removes the lock of one transaction on `encoded`, if there is one; the caller holds the key's latch.
    pub fn remove(&self, encoded: &[u8], start_ts: Timestamp) {
        match self.with(|locks| take(locks, encoded, start_ts)) {
            Some(Some(freed)) => drop(self.inner.bytes.fetch_sub(freed, Ordering::Relaxed)),
            Some(None) => {}
            None if self.locks.is_some() => self.inner.remove_moved(encoded, start_ts),
            None => {}
        }
    }

    /// Copies the locks in `[start, end)` (PD form, empty end = unbounded) that `want` accepts, in key order.
    #[must_use]
    pub fn scan(&self, start: &[u8], end: &[u8], want: impl Fn(&Lock) -> bool) -> Vec<(Vec<u8>, Lock)> {
        self.with(|locks| {
            let range = locks.range::<[u8], _>(bounds(start, end));
            let each = range.flat_map(|(key, stored)| read(stored).into_iter().map(move |lock| (key, lock)));
            each.filter(|(_, lock)| want(lock)).map(|(key, lock)| (key.to_vec(), lock)).collect()
        })
        .unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::lock::LockType;
    use bytes::Bytes;

    fn region(version: u64, end: &'static [u8]) -> metapb::Region {
        metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            end_key: Bytes::from_static(end),
            ..Default::default()
        }
    }

    #[test]
    fn locks_live_for_one_term() {
        let table = MemoryLocks::default();
        let key = Key::from_raw(&Bytes::from_static(b"k"));
        let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"k"), Timestamp(1), 10);
        let mut old = table.view(&region(1, b""), 5);
        assert!(old.put(&key, lock.clone()));
        assert_eq!(table.view(&region(1, b""), 5).get(key.encoded())[..], *std::slice::from_ref(&lock));
        assert_eq!(table.view(&region(1, b""), 5).scan(b"", b"", |_| true).len(), 1);
        assert!(table.bytes() > 0);
        assert!(table.view(&region(1, b""), 6).get(key.encoded()).is_empty());
        assert_eq!(table.bytes(), 0);
        assert!(!old.put(&key, lock), "an outdated view must not add locks");
    }

    #[test]
    fn a_split_keeps_the_locks_that_stay() {
        let table = MemoryLocks::default();
        let (a, z) = (Key::from_raw(&Bytes::from_static(b"a")), Key::from_raw(&Bytes::from_static(b"z")));
        let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"a"), Timestamp(1), 10);
        let mut view = table.view(&region(1, b""), 5);
        assert!(view.put(&a, lock.clone()) && view.put(&z, lock));
        let view = table.view(&region(2, b"m"), 5);
        assert_eq!(view.get(a.encoded()).len(), 1);
        assert!(view.get(z.encoded()).is_empty());
        view.remove(a.encoded(), Timestamp(1));
        assert_eq!(table.bytes(), 0);
    }

    #[test]
    fn locks_follow_a_split_into_the_first_term_of_the_new_region() {
        let table = MemoryLocks::default();
        let (a, z) = (Key::from_raw(&Bytes::from_static(b"a")), Key::from_raw(&Bytes::from_static(b"z")));
        let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"a"), Timestamp(1), 10);
        let mut old = table.view(&region(1, b""), 9);
        assert!(old.put(&a, lock.clone()) && old.put(&z, lock.clone()));
        let left = Arc::new(metapb::Region { id: 2, ..region(2, b"m") });
        let right = Arc::new(metapb::Region { start_key: Bytes::from_static(b"m"), ..region(2, b"") });
        let split = |term| {
            let regions = vec![Arc::clone(&left), Arc::clone(&right)];
            table.on_region_event(&RegionEvent::Split { region_id: RegionId(1), regions, term });
        };
        split(None);
        split(Some(8));
        assert!(table.view(&left, FIRST_TERM).get(a.encoded()).is_empty(), "not of this leadership");
        split(Some(9));
        assert_eq!(table.view(&left, FIRST_TERM).get(a.encoded())[..], *std::slice::from_ref(&lock));
        assert_eq!(table.view(&right, 9).get(z.encoded())[..], *std::slice::from_ref(&lock));
        assert!(!old.put(&a, lock.clone()), "a view from before the split adds nothing");
        // The command that held the lock began before the split and ends behind it.
        old.remove(a.encoded(), Timestamp(1));
        assert!(table.view(&left, FIRST_TERM).get(a.encoded()).is_empty());
        // Another leader may have given the key to another transaction.
        let mut view = table.view(&left, FIRST_TERM);
        assert!(view.put(&a, lock));
        assert!(table.view(&left, FIRST_TERM + 1).get(a.encoded()).is_empty());
        table.on_region_event(&RegionEvent::LostLeader { region: right, term: 10 });
        assert_eq!(table.bytes(), 0);
    }

    #[test]
    fn splits_and_searches_do_not_wait_for_each_other() {
        let table = MemoryLocks::default();
        let key = |i: u64| Key::from_raw(&Bytes::from(format!("{i:08}")));
        let searched = table.clone();
        let (done, wait) = std::sync::mpsc::sync_channel(1);
        let search = std::thread::spawn(move || {
            while wait.try_recv() == Err(std::sync::mpsc::TryRecvError::Empty) {
                searched.0.remove_moved(b"no such key", Timestamp(1));
                searched.remove_range(b"x", b"y");
            }
        });
        let (finished, result) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || {
            for i in 1..20_000 {
                let bound = |i: u64| Bytes::copy_from_slice(key(i).encoded());
                let parent = metapb::Region { id: i, start_key: bound(i), ..region(i, b"") };
                let lock = Lock::new(LockType::Pessimistic, Bytes::from_static(b"a"), Timestamp(1), 10);
                assert!(table.view(&parent, FIRST_TERM).put(&key(i + 1), lock));
                let child = metapb::Region { id: i + 1, start_key: bound(i + 1), ..region(i + 1, b"") };
                let parent = metapb::Region { end_key: bound(i + 1), ..parent };
                let regions = vec![Arc::new(child), Arc::new(parent)];
                let term = Some(FIRST_TERM);
                table.on_region_event(&RegionEvent::Split { region_id: RegionId(i), regions, term });
                table.forget(RegionId(i));
            }
            finished.send(()).unwrap();
        });
        result.recv_timeout(std::time::Duration::from_secs(60)).expect("they wait for each other");
        done.send(()).unwrap();
        search.join().unwrap();
    }
}
