//! The lock buffer: a sorted map in memory that keeps short-lived locks out of RocksDB's `lock` column family.
//!
//! Most locks are removed a few milliseconds after they were written. In a memtable, each would cost two
//! insertions at a random place, and leave a tombstone for scans and compactions. In the buffer, the removal
//! cancels the lock. A lock is *buffered* while it is here, and *stored* once it is in the column family.
//!
//! Nothing outside the engine can tell the two apart:
//!
//! | Invariant | Enforced by |
//! |---|---|
//! | No key has both a buffered and a stored lock, so removing one never uncovers the other | A lock that replaces a stored one is stored too |
//! | A snapshot has the buffered locks of exactly the batches that it has in RocksDB | [`LockBuffer::pair_with`] |
//! | After a crash, the buffer has the locks of exactly the batches that were flushed | The [journal], which is written with each batch |
//!
//! A large batch bypasses the buffer, after moving all buffered locks to the column family. So does a batch
//! that deletes a range of locks. Each checkpoint of the journal moves the old locks there.

mod iterator;
mod journal;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use rocksdb::Snapshot;

pub(super) use self::iterator::BufferCursor;
pub use self::iterator::EngineIterator;
use self::journal::{Journal, LockChange, Slot};
use super::Inner;
use crate::unit_tests::{EngineBug, is_injected};
use crate::{Cf, Engine, Result, WriteBatch, in_unit_tests};

/// A batch bypasses the buffer if its lock changes are larger than this. The keys of such a batch are mostly
/// adjacent, which makes them cheap to insert into a memtable.
fn batch_size_bytes_max() -> usize {
    if in_unit_tests!() { 1 << 10 } else { 64 << 10 }
}

/// The size that a lock change has for [`batch_size_bytes_max`] in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// If the keys and values of the buffered locks are larger than this at a checkpoint, all are stored. The buffer
/// can grow to about three times this size before the next checkpoint.
const CHECKPOINT_SIZE_BYTES_MAX: usize = 1 << 20;

/// Returns the age, in journal records, from which a checkpoint stores a lock.
fn lock_age_max() -> u64 {
    if in_unit_tests!() { 6 } else { 512 }
}

/// A lock in the buffer.
#[derive(Clone, Debug)]
pub(super) struct BufferedLock {
    pub(super) value: Bytes,
    /// The number of the journal record that has set the lock.
    record_number: u64,
}

/// The contents of the buffer by data key. A clone shares the nodes, and is unaffected by later changes.
pub(super) type BufferedLocks = rpds::RedBlackTreeMapSync<Bytes, BufferedLock>;

/// The state of the buffer that readers see.
#[derive(Clone, Default)]
struct Published {
    /// The locks after the last completed write.
    locks: BufferedLocks,
    write_in_progress: Option<WriteInProgress>,
}

/// A batch that RocksDB may or may not have made visible yet.
#[derive(Clone)]
struct WriteInProgress {
    /// The locks after the batch.
    locks: BufferedLocks,
    record_number: u64,
    slot: Slot,
    /// A sequence number of RocksDB that precedes the batch.
    earlier_sequence: u64,
}

/// The lock buffer of an engine.
#[derive(Default)]
pub(super) struct LockBuffer {
    is_enabled: AtomicBool,
    published: RwLock<Published>,
    /// Counts the changes of `published`. It rises while that is locked.
    generation: AtomicU64,
    /// Every batch that changes a lock holds this until it is visible.
    journal: Mutex<Journal>,
}

impl LockBuffer {
    /// Takes a RocksDB snapshot with `take_snapshot`, and returns it with the locks that were buffered at that
    /// moment. It does not wait for a write in progress.
    pub(super) fn pair_with<'db>(
        &self,
        inner: &Inner,
        take_snapshot: impl Fn() -> Arc<Snapshot<'db>>,
    ) -> (Arc<Snapshot<'db>>, BufferedLocks) {
        loop {
            let generation = self.generation.load(Ordering::SeqCst);
            let published = self.published.read().clone();
            let snapshot = take_snapshot();
            if self.generation.load(Ordering::SeqCst) != generation {
                continue;
            }
            let Some(write) = published.write_in_progress else { return (snapshot, published.locks) };
            if snapshot.sequence_number() <= write.earlier_sequence {
                return (snapshot, published.locks);
            }
            // The later sequence number may also be that of a batch without lock changes.
            match write.slot.has_record(inner, &snapshot, write.record_number) {
                Ok(true) => return (snapshot, write.locks),
                Ok(false) => return (snapshot, published.locks),
                // No read is needed once the write has ended.
                Err(_) => std::thread::yield_now(),
            }
        }
    }

    fn publish(&self, locks: BufferedLocks, write_in_progress: Option<WriteInProgress>) {
        let mut published = self.published.write();
        let previous = std::mem::replace(&mut *published, Published { locks, write_in_progress });
        self.generation.fetch_add(1, Ordering::SeqCst);
        // Readers need not wait until the old nodes are freed.
        drop(published);
        drop(previous);
    }

    fn locks(&self) -> BufferedLocks {
        self.published.read().locks.clone()
    }
}

/// The changes that a [`WriteBatch`] makes to the `lock` column family.
#[derive(Default)]
pub(super) struct BatchLocks {
    /// The changes that are not in RocksDB's batch yet, in order.
    changes: Vec<LockChange>,
    size_bytes: usize,
    /// Whether the changes go straight into RocksDB's batch. `changes` is then empty.
    bypasses_buffer: bool,
}

impl BatchLocks {
    /// Returns the approximate size of the changes that are not in RocksDB's batch.
    pub(super) fn size_bytes(&self) -> usize {
        self.size_bytes
    }
}

impl WriteBatch {
    /// Sets a lock, or removes it if `value` is `None`.
    pub(super) fn change_lock(&mut self, key: &[u8], value: Option<&[u8]>) {
        let size_bytes =
            self.locks.size_bytes + key.len() + value.map_or(0, <[u8]>::len) + CHANGE_OVERHEAD_BYTES;
        if self.locks.bypasses_buffer
            || size_bytes > batch_size_bytes_max()
            || !self.inner.lock_buffer.is_enabled.load(Ordering::Relaxed)
        {
            self.bypass_lock_buffer();
            self.change_stored_lock(key, value);
            return;
        }
        self.locks.size_bytes = size_bytes;
        let change =
            LockChange { key: Bytes::copy_from_slice(key), value: value.map(Bytes::copy_from_slice) };
        self.locks.changes.push(change);
    }

    /// Sends all lock changes of this batch, earlier and later ones, to the column family.
    pub(super) fn bypass_lock_buffer(&mut self) {
        if self.locks.bypasses_buffer {
            return;
        }
        let bypassing = BatchLocks { bypasses_buffer: true, ..BatchLocks::default() };
        for change in std::mem::replace(&mut self.locks, bypassing).changes {
            self.change_stored_lock(&change.key, change.value.as_deref());
        }
    }

    fn change_stored_lock(&mut self, key: &[u8], value: Option<&[u8]>) {
        let family = self.inner.handle(Cf::Lock);
        match value {
            Some(value) => self.batch.put_cf(family, key, value),
            None => self.batch.delete_cf(family, key),
        }
    }
}

/// One atomic change of the buffer and of RocksDB, while it is being built.
struct BufferWrite {
    batch: WriteBatch,
    /// The contents of the buffer after this write.
    locks: BufferedLocks,
    record_number: u64,
    buffer_changes: Vec<LockChange>,
    /// Whether a lookup in the column family has failed.
    has_failed_lookup: bool,
}

impl BufferWrite {
    fn new(batch: WriteBatch, journal: &Journal) -> Self {
        let locks = batch.inner.lock_buffer.locks();
        let record_number = journal.next_number();
        BufferWrite { batch, locks, record_number, buffer_changes: Vec::new(), has_failed_lookup: false }
    }

    /// Makes a change in the buffer, or else in the column family if the key's lock is there.
    fn apply(&mut self, change: LockChange) {
        let belongs_in_buffer = self.locks.contains_key(&change.key)
            || (change.value.is_some() && !self.may_be_stored(&change.key));
        if belongs_in_buffer {
            replay(&mut self.locks, &change, self.record_number);
            self.buffer_changes.push(change);
        } else {
            self.batch.change_stored_lock(&change.key, change.value.as_deref());
        }
    }

    /// Returns whether the column family may have a lock on a key, or may get one from an earlier change of this
    /// batch. Without a failed lookup, those changes only replace locks that it has.
    fn may_be_stored(&mut self, key: &[u8]) -> bool {
        if in_unit_tests!() && is_injected(EngineBug::BufferOverStoredLock) {
            return false;
        }
        let inner = &self.batch.inner;
        match inner.db.get_pinned_cf(inner.handle(Cf::Lock), key) {
            Ok(stored) => stored.is_some() || self.has_failed_lookup,
            // A damaged file must not keep the replica from applying its log.
            Err(_) => {
                self.has_failed_lookup = true;
                true
            }
        }
    }

    /// Returns the age from which the next checkpoint stores a lock.
    fn age_to_store(&self) -> u64 {
        let size_bytes: usize = self.locks.iter().map(|(key, lock)| key.len() + lock.value.len()).sum();
        if size_bytes > CHECKPOINT_SIZE_BYTES_MAX { 0 } else { lock_age_max() }
    }

    /// Moves the locks of at least the given age to the column family, and returns the others.
    fn store_locks(&mut self, age: u64) -> Vec<LockChange> {
        let mut remaining = Vec::new();
        for (key, lock) in &self.locks.clone() {
            if self.record_number - lock.record_number >= age {
                self.batch.change_stored_lock(key, Some(&lock.value));
                self.locks.remove_mut(key);
            } else {
                remaining.push(LockChange { key: key.clone(), value: Some(lock.value.clone()) });
            }
        }
        remaining
    }
}

/// Applies one change of a journal record to the contents of a buffer.
fn replay(locks: &mut BufferedLocks, change: &LockChange, record_number: u64) {
    match &change.value {
        Some(value) => {
            locks.insert_mut(change.key.clone(), BufferedLock { value: value.clone(), record_number });
        }
        None => {
            locks.remove_mut(&change.key);
        }
    }
}

impl Engine {
    /// Starts to keep short-lived locks in memory. Reads and crash recovery give the same results as before,
    /// but release 0.5 can no longer read the files: it would miss locks.
    pub fn enable_lock_buffer(&self) {
        self.inner.lock_buffer.is_enabled.store(true, Ordering::Relaxed);
    }

    /// Restores the buffer from the journal, when the engine is opened.
    pub(super) fn load_lock_buffer(&self) -> Result<()> {
        let (journal, mut records) = Journal::read(self)?;
        if in_unit_tests!() && is_injected(EngineBug::IgnoreLockJournal) {
            records.clear();
        }
        let mut locks = BufferedLocks::default();
        for record in records {
            for change in &record.changes {
                replay(&mut locks, change, record.number);
            }
        }
        *self.inner.lock_buffer.journal.lock() = journal;
        self.inner.lock_buffer.publish(locks, None);
        Ok(())
    }

    /// Writes a batch, whose lock changes go to the buffer if they can.
    pub(super) fn write_through_lock_buffer(&self, mut batch: WriteBatch) -> Result<()> {
        let BatchLocks { changes, bypasses_buffer, .. } = std::mem::take(&mut batch.locks);
        if changes.is_empty() && !bypasses_buffer {
            return self.write_to_rocksdb(batch);
        }
        let mut journal = self.inner.lock_buffer.journal.lock();
        if bypasses_buffer {
            if !self.inner.lock_buffer.locks().is_empty() {
                let emptying = BufferWrite::new(self.batch(), &journal);
                self.write_with_record(emptying, &mut journal, Some(0))?;
            }
            return self.write_to_rocksdb(batch);
        }
        let mut write = BufferWrite::new(batch, &journal);
        for change in changes {
            write.apply(change);
        }
        if write.buffer_changes.is_empty() {
            return self.write_to_rocksdb(write.batch);
        }
        let age_to_store = journal.needs_checkpoint().then(|| write.age_to_store());
        self.write_with_record(write, &mut journal, age_to_store)
    }

    /// Writes a change of the buffer with its journal record. With `age_to_store`, that record is a checkpoint,
    /// and the locks of at least this age are stored.
    fn write_with_record(
        &self,
        mut write: BufferWrite,
        journal: &mut Journal,
        age_to_store: Option<u64>,
    ) -> Result<()> {
        let mut new_journal = journal.clone();
        let slot = match age_to_store {
            Some(age) => {
                let remaining = write.store_locks(age);
                new_journal.append_checkpoint(&mut write.batch, remaining)
            }
            None => new_journal.append_changes(&mut write.batch, write.buffer_changes),
        };

        let buffer = &self.inner.lock_buffer;
        let old_locks = buffer.locks();
        let in_progress = WriteInProgress {
            locks: write.locks.clone(),
            record_number: write.record_number,
            slot,
            earlier_sequence: self.inner.db.latest_sequence_number(),
        };
        buffer.publish(old_locks.clone(), Some(in_progress));
        let written = self.write_to_rocksdb(write.batch);
        if written.is_ok() {
            *journal = new_journal;
            buffer.publish(write.locks, None);
        } else {
            buffer.publish(old_locks, None);
        }
        written
    }
}
