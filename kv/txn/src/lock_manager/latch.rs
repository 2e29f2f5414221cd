//! Latches: serialize write commands on the same key. Counterpart of TiKV's `Latches`.
//!
//! A key is identified by a 64-bit hash, so distinct keys practically never share a latch, and a latch exists
//! only while it is held. A command acquires its latches in ascending order, which prevents deadlocks.
//! Waiters are served first in, first out. Acquisition is cancel-safe: a cancelled waiter passes the latch
//! on.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::oneshot;

const SHARD_COUNT: usize = 64;

/// The waiters for a held latch.
type Waiters = VecDeque<oneshot::Sender<Latch>>;

struct Inner {
    /// The held latches, by key hash.
    shards: Vec<Mutex<HashMap<u64, Waiters, ahash::RandomState>>>,
    /// Not seeded at random, so that a simulation always acquires the latches of a command in the same order.
    hasher: ahash::RandomState,
}

/// All latches of a store. Cheap to clone.
#[derive(Clone)]
pub struct Latches(Arc<Inner>);

/// A latch that is being passed to a waiter.
struct Latch {
    /// `None` once the waiter has it.
    latches: Option<Arc<Inner>>,
    hash: u64,
}

/// The latches of one command; released on drop.
pub struct LatchGuard {
    latches: Arc<Inner>,
    hashes: SmallVec<u64, 8>,
}

impl Default for Latches {
    fn default() -> Self {
        let shards = (0..SHARD_COUNT).map(|_| Mutex::default()).collect();
        Latches(Arc::new(Inner { shards, hasher: ahash::RandomState::with_seeds(1, 2, 3, 4) }))
    }
}

impl Inner {
    fn shard(&self, hash: u64) -> &Mutex<HashMap<u64, Waiters, ahash::RandomState>> {
        &self.shards[hash as usize % SHARD_COUNT]
    }

    /// Takes a latch if it is free, and otherwise joins its queue.
    fn take_or_queue(&self, hash: u64) -> Option<oneshot::Receiver<Latch>> {
        match self.shard(hash).lock().entry(hash) {
            Entry::Occupied(waiters) => {
                let (sender, receiver) = oneshot::channel();
                waiters.into_mut().push_back(sender);
                Some(receiver)
            }
            Entry::Vacant(free) => {
                free.insert(Waiters::new());
                None
            }
        }
    }

    /// Passes a latch to its first waiter that has not been cancelled, or else frees it.
    fn release(self: &Arc<Self>, hash: u64) {
        loop {
            let next = {
                let mut shard = self.shard(hash).lock();
                let Entry::Occupied(mut waiters) = shard.entry(hash) else {
                    unreachable!("a latch is released twice")
                };
                let Some(next) = waiters.get_mut().pop_front() else {
                    waiters.remove();
                    return;
                };
                next
            };
            match next.send(Latch { latches: Some(Arc::clone(self)), hash }) {
                Ok(()) => return,
                Err(mut latch) => latch.latches = None,
            }
        }
    }
}

impl Latches {
    /// Acquires the latches of `keys`, waiting for their current holders.
    pub async fn acquire<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> LatchGuard {
        let hashes = self.hashes_of(keys);
        let mut guard = self.empty_guard(hashes.len());
        for hash in hashes {
            if let Some(receiver) = self.0.take_or_queue(hash) {
                // The sender is only consumed by passing the latch on.
                let mut latch = receiver.await.expect("a latch outlives its waiters");
                latch.latches = None;
            }
            guard.hashes.push(hash);
        }
        guard
    }

    /// Acquires the latches of `keys` if all of them are free.
    pub fn try_acquire<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> Option<LatchGuard> {
        let hashes = self.hashes_of(keys);
        let mut guard = self.empty_guard(hashes.len());
        for hash in hashes {
            match self.0.shard(hash).lock().entry(hash) {
                Entry::Occupied(_) => return None,
                Entry::Vacant(free) => free.insert(Waiters::new()),
            };
            guard.hashes.push(hash);
        }
        Some(guard)
    }

    /// Returns whether no command holds the latch of a key at the moment.
    #[must_use]
    pub fn is_free(&self, key: &[u8]) -> bool {
        let hash = self.0.hasher.hash_one(key);
        !self.0.shard(hash).lock().contains_key(&hash)
    }

    /// Returns the distinct hashes of `keys`, in ascending order.
    fn hashes_of<'a>(&self, keys: impl Iterator<Item = &'a [u8]>) -> SmallVec<u64, 8> {
        let mut hashes: SmallVec<u64, 8> = keys.map(|key| self.0.hasher.hash_one(key)).collect();
        if hashes.len() > 1 {
            hashes.sort_unstable();
            hashes.dedup();
        }
        hashes
    }

    fn empty_guard(&self, capacity: usize) -> LatchGuard {
        LatchGuard { latches: Arc::clone(&self.0), hashes: SmallVec::with_capacity(capacity) }
    }
}

impl LatchGuard {
    /// Returns whether the latch of `key` is among these.
    #[must_use]
    pub fn holds(&self, key: &[u8]) -> bool {
        self.hashes.binary_search(&self.latches.hasher.hash_one(key)).is_ok()
    }
}

impl Drop for LatchGuard {
    fn drop(&mut self) {
        self.hashes.iter().for_each(|hash| self.latches.release(*hash));
    }
}

impl Drop for Latch {
    fn drop(&mut self) {
        if let Some(latches) = self.latches.take() {
            latches.release(self.hash);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt;

    fn keys<'a>(keys: &'a [&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
        keys.iter().copied()
    }

    #[tokio::test]
    async fn one_holder_at_a_time_in_order() {
        let latches = Latches::default();
        let first = latches.acquire(keys(&[b"a", b"b"])).await;
        let mut second = Box::pin(latches.acquire(keys(&[b"b", b"c"])));
        let mut third = Box::pin(latches.acquire(keys(&[b"b"])));
        assert!((&mut second).now_or_never().is_none());
        assert!((&mut third).now_or_never().is_none());
        drop(first);
        let second = second.now_or_never().unwrap();
        assert!((&mut third).now_or_never().is_none());
        drop(second);
        third.now_or_never().unwrap();
    }

    #[tokio::test]
    async fn large_command_does_not_block_other_keys() {
        let latches = Latches::default();
        let many: Vec<[u8; 4]> = (0u32..20_000).map(u32::to_be_bytes).collect();
        let large = latches.acquire(many.iter().map(|key| &key[..])).await;
        for i in 20_000u32..20_100 {
            assert!(latches.acquire(keys(&[&i.to_be_bytes()])).now_or_never().is_some());
        }
        drop(large);
        assert!(latches.0.shards.iter().all(|shard| shard.lock().is_empty()));
    }

    #[tokio::test]
    async fn cancelled_waiter_passes_latch_to_next_waiter() {
        let latches = Latches::default();
        let first = latches.acquire(keys(&[b"a"])).await;
        let mut cancelled_before = Box::pin(latches.acquire(keys(&[b"a"])));
        let mut cancelled_after = Box::pin(latches.acquire(keys(&[b"a"])));
        let mut last = Box::pin(latches.acquire(keys(&[b"a"])));
        assert!((&mut cancelled_before).now_or_never().is_none());
        assert!((&mut cancelled_after).now_or_never().is_none());
        assert!((&mut last).now_or_never().is_none());
        drop(cancelled_before);
        drop(first);
        drop(cancelled_after);
        last.now_or_never().unwrap();
        latches.acquire(keys(&[b"a"])).now_or_never().unwrap();
    }
}
