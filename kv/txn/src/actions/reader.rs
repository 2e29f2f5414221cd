//! The reader of a write command: a region snapshot combined with the in-memory locks and the wait queues.

use std::ops::{Deref, DerefMut};

use rutile_kv_engine::{Cf, IterOptions, in_unit_tests};
use rutile_kv_raftstore::RegionIterator;
use rutile_proto::ids::Timestamp;

use crate::error::Result;
use crate::lock_manager::lock_wait::LockWaitQueues;
use crate::lock_manager::memory_locks::RegionView;
use crate::lock_manager::span::KeySpan;
use crate::mvcc::key::Key;
use crate::mvcc::lock::{Lock, LockRef, has_lock, parse_locks};
use crate::mvcc::reader::MvccReader;
use crate::mvcc::write::WriteType;

/// Number of locks that a command for a whole region reads at a time, and that a locking scan passes.
fn page_locks_max() -> usize {
    if in_unit_tests!() { 2 } else { 8192 }
}

/// Size of the keys and inline values at which a page ends early. A commit writes them all again.
fn page_bytes_max() -> usize {
    if in_unit_tests!() { 1 << 10 } else { 2 << 20 }
}

/// Number of locks that are added to a page between two checks of its size, and of in-memory locks that a
/// limited search examines at a time.
fn page_step_locks() -> usize {
    if in_unit_tests!() { 1 } else { 512 }
}

/// Number of keys with locks or waiters from which a latched span is examined key by key.
const CONTENDED_KEYS_MAX: usize = 8;

/// A part of the locks of a region.
pub struct LockPage {
    /// The key and the start timestamp of each lock, in key order.
    pub locks: Vec<(Key, Timestamp)>,
    /// The encoded lower bound of the next page, if there may be one.
    pub rest: Option<Vec<u8>>,
}

/// A lock and its location.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FoundLock {
    pub lock: Lock,
    /// The lock exists only on the leader and is not replicated.
    pub in_memory: bool,
}

/// Reads the locks of ascending keys with one pass over storage, instead of a lookup for each key.
pub struct LockCursor {
    stored: RegionIterator,
    memory: RegionView,
}

impl LockCursor {
    /// Returns the locks on `key`, in memory and persisted. The key must be greater than the previous one.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or the lock record is corrupt.
    pub fn advance_to(&mut self, key: &Key) -> crate::mvcc::Result<impl Iterator<Item = FoundLock> + use<>> {
        while self.stored.valid() && self.stored.key() < key.encoded() {
            self.stored.next()?;
        }
        let is_stored = self.stored.valid() && self.stored.key() == key.encoded();
        let stored = if is_stored { parse_locks(self.stored.value())? } else { Vec::new() };
        let stored = stored.into_iter().map(|lock| FoundLock { lock, in_memory: false });
        let in_memory = self.memory.get(key.encoded()).into_iter();
        Ok(stored.chain(in_memory.map(|lock| FoundLock { lock, in_memory: true })))
    }
}

/// Reads locks from both memory and storage. Dereferences to an [`MvccReader`] for versions.
pub struct CommandReader {
    mvcc: MvccReader,
    memory: RegionView,
    waiters: LockWaitQueues,
    /// A latched raw span, and all of its keys that have locks or waiters.
    contended: Option<Box<(KeySpan, Vec<Key>)>>,
}

impl CommandReader {
    /// Combines a snapshot reader with the in-memory locks of the same region and term.
    #[must_use]
    pub fn new(mvcc: MvccReader, memory: RegionView, waiters: LockWaitQueues) -> Self {
        CommandReader { mvcc, memory, waiters, contended: None }
    }

    /// Returns the region's in-memory locks.
    #[must_use]
    pub fn memory(&self) -> &RegionView {
        &self.memory
    }

    /// Returns the store's wait queues.
    #[must_use]
    pub fn waiters(&self) -> &LockWaitQueues {
        &self.waiters
    }

    /// Returns whether the newest committed version of `key` has a value.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn exists(&mut self, key: &Key) -> Result<bool> {
        let newest = self.mvcc.visible_write(key, Timestamp::MAX)?;
        Ok(newest.is_some_and(|(_, write)| write.write_type == WriteType::Put))
    }

    /// Returns keys of an encoded span that have a lock which passes `filter`: the first `limit` in the given
    /// direction from memory, followed by the first `limit` from storage. If it gives up because storage has
    /// too many other locks, it also returns the last key that it has examined there.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a lock record is corrupt.
    pub fn locked_keys(
        &self,
        span: &KeySpan,
        reverse: bool,
        limit: usize,
        filter: impl Fn(&LockRef<'_>) -> bool,
    ) -> crate::mvcc::Result<(Vec<Key>, Option<Key>)> {
        let mut keys = Vec::new();
        for encoded in self.memory.locked_keys(span, reverse, limit, &filter) {
            keys.push(Key::from_encoded(&encoded)?);
        }
        let len_max = keys.len() + limit;
        let bounds =
            IterOptions { lower: span.start.to_vec(), upper: span.end.to_vec(), ..IterOptions::default() };
        let (snapshot, _) =
            self.mvcc.snapshot().skipping_empty_ranges(&span.start, &span.end, Timestamp::MAX);
        let mut cursor = snapshot.iter(Cf::Lock, bounds);
        let mut valid = if reverse { cursor.seek_to_last()? } else { cursor.seek_to_first()? };
        let mut passed = 0;
        while valid && keys.len() < len_max {
            if has_lock(cursor.value(), &filter)? {
                keys.push(Key::from_encoded(cursor.key())?);
            } else {
                passed += 1;
                if passed == page_locks_max() {
                    return Ok((keys, Some(Key::from_encoded(cursor.key())?)));
                }
            }
            valid = if reverse { cursor.prev()? } else { cursor.next()? };
        }
        Ok((keys, None))
    }

    /// Finds the keys of a raw span that have locks or waiters, with one pass over each lock table, for
    /// [`CommandReader::is_known_uncontended`]. The command of transaction `start_ts` must hold a range latch
    /// on the span, which keeps others from adding locks or waiters to it.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a lock record is corrupt.
    pub fn find_contended_keys(&mut self, start_ts: Timestamp, span: &KeySpan) -> Result<()> {
        let encoded = span.encoded();
        if self.memory.ranges_may_block(start_ts, &encoded, false) {
            return Ok(());
        }
        let (mut keys, _) = self.locked_keys(&encoded, false, CONTENDED_KEYS_MAX, |_| true)?;
        keys.extend(self.waiters.keys_in(&encoded));
        if keys.len() < CONTENDED_KEYS_MAX {
            self.contended = Some(Box::new((span.clone(), keys)));
        }
        Ok(())
    }

    /// Returns whether `key` is known to have no key lock, no waiter and no range lock of another transaction.
    #[must_use]
    pub fn is_known_uncontended(&self, key: &Key) -> bool {
        self.contended.as_deref().is_some_and(|(span, keys)| span.contains(key.raw()) && !keys.contains(key))
    }

    /// Returns all locks on `key`, in memory and persisted: either one exclusive lock or several shared ones.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or the lock record is corrupt.
    pub fn locks(&self, key: &Key) -> Result<Vec<FoundLock>> {
        let in_memory = self.memory.get(key.encoded());
        let mut locks: Vec<FoundLock> =
            in_memory.into_iter().map(|lock| FoundLock { lock, in_memory: true }).collect();
        if locks.first().is_none_or(|found| found.lock.shared) {
            let stored = self.mvcc.load_locks(key)?;
            locks.extend(stored.into_iter().map(|lock| FoundLock { lock, in_memory: false }));
        }
        Ok(locks)
    }

    /// Returns a cursor for the locks of sorted keys.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read.
    pub fn lock_cursor(&self, keys: &[Key]) -> crate::mvcc::Result<LockCursor> {
        let lower = keys.first().map_or_else(Vec::new, |key| key.encoded().to_vec());
        let upper = keys.last().map_or_else(Vec::new, |key| [key.encoded(), &[0]].concat());
        let mut stored =
            self.mvcc.snapshot().iter(Cf::Lock, IterOptions { lower, upper, ..IterOptions::default() });
        stored.seek_to_first()?;
        Ok(LockCursor { stored, memory: self.memory.clone() })
    }

    /// Returns the lock of transaction `start_ts` on `key`, or else any other transaction's lock.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or the lock record is corrupt.
    pub fn find_lock(&self, key: &Key, start_ts: Timestamp) -> Result<Option<FoundLock>> {
        let mut locks = self.locks(key)?;
        let own_index = locks.iter().position(|found| found.lock.start_ts == start_ts);
        Ok(if locks.is_empty() { None } else { Some(locks.swap_remove(own_index.unwrap_or(0))) })
    }

    /// Returns the in-memory and persisted locks in `[start, end)` (encoded keys) that pass `filter`, in key
    /// order. Stops after `limit` locks (0 means no limit), but always returns all the locks of one key
    /// together.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a lock record is corrupt.
    pub fn find_locks(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        filter: impl Fn(&Lock) -> bool,
    ) -> Result<Vec<(Key, FoundLock)>> {
        if limit == 0 {
            return self.merge_locks(start, end, limit, &filter);
        }
        // Both tables advance together. Otherwise the one without matching locks would be read to its end
        // for each page of the other, and the work for a region would be quadratic.
        let mut locks = Vec::new();
        let mut rest = Some(start.to_vec());
        while locks.len() < limit
            && let Some(start) = rest.take()
        {
            rest = self.memory.nth_key(&start, end, page_step_locks());
            let step_end = rest.as_deref().unwrap_or(end);
            locks.extend(self.merge_locks(&start, step_end, limit - locks.len(), &filter)?);
        }
        Ok(locks)
    }

    /// Like [`CommandReader::find_locks`], but reads one table after the other.
    fn merge_locks(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        filter: impl Fn(&Lock) -> bool,
    ) -> Result<Vec<(Key, FoundLock)>> {
        let stored = self.mvcc.scan_locks(start, end, limit, &filter)?;
        let in_memory = self.memory.scan(start, end, limit, &filter);
        let mut locks: Vec<_> =
            stored.into_iter().map(|(key, lock)| (key, FoundLock { lock, in_memory: false })).collect();
        if !in_memory.is_empty() {
            for (encoded, lock) in in_memory {
                let key = Key::from_encoded(&encoded).map_err(crate::mvcc::Error::from)?;
                locks.push((key, FoundLock { lock, in_memory: true }));
            }
            locks.sort_by(|(a, _), (b, _)| a.cmp(b));
            if limit > 0 && locks.len() > limit {
                let last = locks[limit - 1].0.clone();
                let end = locks.partition_point(|(key, _)| *key <= last);
                locks.truncate(end);
            }
        }
        Ok(locks)
    }

    /// Returns a page of the region's locks that pass `filter`, from the encoded bound `start` on.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a lock record is corrupt.
    pub fn lock_page(&self, start: &[u8], filter: impl Fn(&Lock) -> bool) -> Result<LockPage> {
        let mut locks = Vec::new();
        let mut bytes = 0;
        let mut rest = Some(start.to_vec());
        while locks.len() < page_locks_max()
            && bytes < page_bytes_max()
            && let Some(start) = rest.take()
        {
            let step = self.find_locks(&start, b"", page_step_locks(), &filter)?;
            let last = step.last().filter(|_| step.len() >= page_step_locks());
            rest = last.map(|(key, _)| [key.encoded(), &[0]].concat());
            for (key, found) in step {
                bytes += key.encoded().len() + found.lock.short_value.as_deref().map_or(0, <[u8]>::len);
                locks.push((key, found.lock.start_ts));
            }
        }
        Ok(LockPage { locks, rest })
    }
}

impl Deref for CommandReader {
    type Target = MvccReader;

    fn deref(&self) -> &MvccReader {
        &self.mvcc
    }
}

impl DerefMut for CommandReader {
    fn deref_mut(&mut self) -> &mut MvccReader {
        &mut self.mvcc
    }
}
