//! The journal of the lock buffer, from which the buffer is restored when the engine is opened.
//!
//! Each batch that changes the buffer also writes one numbered record into the `raft` column family. RocksDB
//! flushes all families together, so it may flush at any moment without losing a buffered lock.
//!
//! Each record has a *slot*, which is its key. Slot 0 holds a *checkpoint* with all buffered locks, and each
//! further slot holds the changes of one later batch. Once those are large, the next checkpoint starts a new
//! *cycle*, whose records overwrite the old ones:
//!
//! ```text
//! slot     0             1        2        3       4
//! record   41            42       43       39      40
//!          checkpoint    changes  changes  left over from the previous cycle
//! ```
//!
//! A flush therefore writes at most two cycles. That matters, because damage to this family costs a store all its
//! replicas.
//!
//! Invariant: replaying the consecutively numbered records from slot 0 yields the contents of the buffer.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use rocksdb::Snapshot;

use crate::rocks::Inner;
use crate::{Cf, Engine, Error, IterOptions, Result, WriteBatch, in_unit_tests};

/// The first byte of the journal's keys. It follows that of the regions' records.
const KEY_PREFIX: u8 = 0x02;

/// Returns the size of the changes from which a cycle may end.
fn cycle_size_bytes_min() -> usize {
    if in_unit_tests!() { 200 } else { 32 << 10 }
}

/// A checkpoint, or the changes that one batch has made to the buffer, in order.
#[derive(Message)]
pub(super) struct Record {
    /// Consecutive, starting at 1.
    #[prost(uint64, tag = "1")]
    pub(super) number: u64,
    #[prost(message, repeated, tag = "2")]
    pub(super) changes: Vec<LockChange>,
}

/// Sets or removes the lock on one key.
#[derive(Message)]
pub(super) struct LockChange {
    /// The data key.
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) key: Bytes,
    /// The new lock, or `None` for a removal.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(super) value: Option<Bytes>,
}

/// The key of a record.
#[derive(Clone, Copy)]
pub(super) struct Slot(u32);

impl Slot {
    fn key(self) -> [u8; 5] {
        let mut key = [KEY_PREFIX; 5];
        key[1..].copy_from_slice(&self.0.to_be_bytes());
        key
    }

    /// Returns whether this slot has the record with the given number in a snapshot.
    pub(super) fn has_record(self, inner: &Inner, snapshot: &Snapshot<'_>, number: u64) -> Result<bool> {
        let stored = snapshot.get_cf(inner.handle(Cf::Raft), self.key()).map_err(|e| inner.read_failed(e))?;
        let record = stored.and_then(|stored| Record::decode(Bytes::from(stored)).ok());
        Ok(record.is_some_and(|record| record.number == number))
    }
}

/// The position at which the journal continues.
#[derive(Clone, Default)]
pub(super) struct Journal {
    last_number: u64,
    /// The number of slots that the current cycle has written.
    cycle_len: u32,
    /// The number of slots that hold a record, of this cycle or of the previous one.
    used_slots: u32,
    /// The size of the changes that the current cycle can still take.
    cycle_bytes_left: usize,
}

impl Journal {
    /// Reads the journal of an engine. Returns it with the records of its current cycle, oldest first.
    pub(super) fn read(engine: &Engine) -> Result<(Journal, Vec<Record>)> {
        let corrupt = || {
            Error::Corruption(format!(
                "{}: the journal of the lock buffer is damaged",
                engine.dir().display()
            ))
        };
        let bounds =
            IterOptions { lower: vec![KEY_PREFIX], upper: vec![KEY_PREFIX + 1], ..IterOptions::default() };
        let mut cursor = Arc::new(engine.snapshot()).iter(Cf::Raft, bounds);
        let mut journal = Journal::default();
        let mut records = Vec::new();
        cursor.seek_to_first()?;
        while cursor.valid() {
            let record = Record::decode(cursor.value()).map_err(|_| corrupt())?;
            if cursor.key() != Slot(journal.used_slots).key() {
                return Err(corrupt());
            }
            // The records of the previous cycle have lower numbers.
            if record.number > journal.last_number {
                journal.last_number = record.number;
                journal.cycle_len += 1;
                records.push(record);
            }
            journal.used_slots += 1;
            cursor.next()?;
        }
        Ok((journal, records))
    }

    /// Returns the number of the next record.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// Returns whether the next record must be a checkpoint.
    pub(super) fn needs_checkpoint(&self) -> bool {
        self.cycle_bytes_left == 0
    }

    /// Adds a record with the changes of a batch to that batch.
    pub(super) fn append_changes(&mut self, batch: &mut WriteBatch, changes: Vec<LockChange>) -> Slot {
        assert!(!self.needs_checkpoint(), "a cycle begins with a checkpoint");
        let (slot, size_bytes) = self.append(batch, changes);
        self.cycle_bytes_left = self.cycle_bytes_left.saturating_sub(size_bytes);
        slot
    }

    /// Adds a checkpoint to a batch. `locks` are all locks that the buffer has after that batch.
    pub(super) fn append_checkpoint(&mut self, batch: &mut WriteBatch, locks: Vec<LockChange>) -> Slot {
        // The first slot is overwritten in any case.
        let kept_slots = self.cycle_len.max(1);
        for left_over in kept_slots..self.used_slots {
            batch.delete(Cf::Raft, &Slot(left_over).key());
        }
        self.used_slots = kept_slots;
        self.cycle_len = 0;
        let (slot, size_bytes) = self.append(batch, locks);
        // Checkpoints thus make up at most a third of what is written.
        self.cycle_bytes_left = cycle_size_bytes_min().max(2 * size_bytes);
        slot
    }

    /// Adds a record to a batch, and returns its slot and its size.
    fn append(&mut self, batch: &mut WriteBatch, changes: Vec<LockChange>) -> (Slot, usize) {
        let slot = Slot(self.cycle_len);
        let record = Record { number: self.next_number(), changes }.encode_to_vec();
        batch.put(Cf::Raft, &slot.key(), &record);
        self.last_number += 1;
        self.cycle_len += 1;
        self.used_slots = self.used_slots.max(self.cycle_len);
        (slot, record.len())
    }
}
