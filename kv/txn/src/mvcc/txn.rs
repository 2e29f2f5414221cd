//! Write buffer of one transactional command; its changes are replicated atomically. Counterpart of TiKV's
//! `MvccTxn`.

use std::collections::BTreeMap;

use bytes::Bytes;
use rutile_kv_engine::{Cf, test_assert};
use rutile_kv_raftstore::{DiskLevel, Modify};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::DiskFullOpt;

use super::Result;
use super::key::Key;
use super::lock::{KeyLocks, Lock, locks_to_bytes};
use super::reader::MvccReader;
use super::write::Write;

/// A change to the in-memory pessimistic locks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemoryLockChange {
    /// Sets the lock of a key.
    Put(Key, Lock),
    /// Removes the lock that a transaction has on a key.
    Remove(Key, Timestamp),
}

/// A change to one transaction's persisted shared lock on a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedLockChange {
    pub key: Key,
    pub start_ts: Timestamp,
    /// The new lock; `None` removes it.
    pub lock: Option<Lock>,
}

/// Merges shared lock changes into the existing lock records, which hold all the shared locks of a key, and
/// returns the resulting writes.
///
/// # Errors
///
/// Fails if the existing locks cannot be read.
pub fn merge_shared_locks(reader: &MvccReader, changes: Vec<SharedLockChange>) -> Result<Vec<Modify>> {
    let mut by_key: BTreeMap<Key, KeyLocks> = BTreeMap::new();
    for SharedLockChange { key, start_ts, lock } in changes {
        if !by_key.contains_key(&key) {
            by_key.insert(key.clone(), reader.load_locks(&key)?);
        }
        let locks = by_key.get_mut(&key).expect("the key was just inserted");
        locks.retain(|other| other.start_ts != start_ts);
        locks.extend(lock);
    }
    let modify = |(key, locks): (Key, KeyLocks)| {
        let encoded = Bytes::copy_from_slice(key.encoded());
        match &locks[..] {
            [] => Modify::Delete(Cf::Lock, encoded),
            locks => Modify::Put(Cf::Lock, encoded, locks_to_bytes(locks).into()),
        }
    };
    Ok(by_key.into_iter().map(modify).collect())
}

/// All changes of a command.
#[derive(Debug, Default)]
pub struct TxnChanges {
    /// Writes to replicate.
    pub modifies: Vec<Modify>,
    /// Shared lock changes, replicated after they are merged with the other locks on their keys.
    pub shared: Vec<SharedLockChange>,
    pub memory: Vec<MemoryLockChange>,
    /// Keys on which a lock is released, with its transaction.
    pub released: Vec<(Key, Timestamp)>,
    /// Whether the command prewrites a value.
    pub adds_data: bool,
    /// Whether the command prewrites a deletion, which takes space before it frees any.
    pub deletes_keys: bool,
}

impl TxnChanges {
    /// Returns the fullest disk level at which the changes are accepted. Commands that prewrite nothing only
    /// lock keys, finish transactions or collect garbage.
    #[must_use]
    pub fn disk_level_max(&self, requested: DiskFullOpt) -> DiskLevel {
        match requested {
            DiskFullOpt::NotAllowedOnFull if self.adds_data => DiskLevel::Normal,
            DiskFullOpt::NotAllowedOnFull if self.deletes_keys => DiskLevel::Low,
            DiskFullOpt::AllowedAboveHalfReserve => DiskLevel::Low,
            _ => DiskLevel::VeryLow,
        }
    }
}

/// Buffers the changes of one command.
#[derive(Debug, Default)]
pub struct MvccTxn {
    changes: TxnChanges,
}

impl MvccTxn {
    /// Creates an empty buffer.
    #[must_use]
    pub fn new() -> Self {
        MvccTxn::default()
    }

    /// Creates an empty buffer with room for `modifies` writes to replicate.
    #[must_use]
    pub fn with_capacity(modifies: usize) -> Self {
        MvccTxn { changes: TxnChanges { modifies: Vec::with_capacity(modifies), ..TxnChanges::default() } }
    }

    /// Returns whether there are no changes, either persisted or in memory.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.changes.modifies.is_empty() && self.changes.shared.is_empty() && self.changes.memory.is_empty()
    }

    /// Returns whether all changes, if any, set in-memory locks.
    #[must_use]
    pub fn only_sets_memory_locks(&self) -> bool {
        let TxnChanges { modifies, shared, memory, .. } = &self.changes;
        modifies.is_empty()
            && shared.is_empty()
            && memory.iter().all(|change| matches!(change, MemoryLockChange::Put(..)))
    }

    /// Returns the number of writes to replicate.
    #[must_use]
    pub fn modify_count(&self) -> usize {
        self.changes.modifies.len()
    }

    /// Returns the changes so far.
    #[must_use]
    pub fn changes(&self) -> &TxnChanges {
        &self.changes
    }

    /// Returns the buffered changes.
    #[must_use]
    pub fn into_changes(self) -> TxnChanges {
        self.changes
    }

    fn put(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.changes.modifies.push(Modify::Put(cf, key.into(), value.into()));
    }

    fn delete(&mut self, cf: Cf, key: impl Into<Bytes>) {
        self.changes.modifies.push(Modify::Delete(cf, key.into()));
    }

    /// Marks the command as adding data.
    pub fn set_adds_data(&mut self) {
        self.changes.adds_data = true;
    }

    /// Marks the command as prewriting a deletion.
    pub fn set_deletes_keys(&mut self) {
        self.changes.deletes_keys = true;
    }

    /// Persists a lock. An exclusive lock replaces any existing lock record.
    pub fn put_lock(&mut self, key: &Key, lock: &Lock) {
        if lock.shared {
            test_assert!(lock.short_value.is_none(), "a shared lock has a value");
            let start_ts = lock.start_ts;
            let lock = Some(lock.clone());
            self.changes.shared.push(SharedLockChange { key: key.clone(), start_ts, lock });
            return;
        }
        self.put(Cf::Lock, Bytes::copy_from_slice(key.encoded()), lock.to_bytes());
    }

    /// Updates a lock in its current location: in memory or in storage.
    pub fn update_lock(&mut self, key: &Key, lock: &Lock, in_memory: bool) {
        if in_memory {
            self.put_memory_lock(key, lock.clone());
        } else {
            self.put_lock(key, lock);
        }
    }

    /// Sets an in-memory pessimistic lock. The scheduler persists it instead if the memory limit is reached.
    pub fn put_memory_lock(&mut self, key: &Key, lock: Lock) {
        assert!(lock.is_pessimistic(), "a prewritten lock is not replicated");
        self.changes.memory.push(MemoryLockChange::Put(key.clone(), lock));
    }

    /// Removes an in-memory lock that is being replaced by a persisted one.
    pub fn replace_memory_lock(&mut self, key: &Key, start_ts: Timestamp) {
        self.changes.memory.push(MemoryLockChange::Remove(key.clone(), start_ts));
    }

    /// Releases a lock, in memory or in storage, and records the key so that its waiters are woken.
    pub fn unlock(&mut self, key: &Key, lock: &Lock, in_memory: bool) {
        if in_memory {
            self.changes.memory.push(MemoryLockChange::Remove(key.clone(), lock.start_ts));
        } else if lock.shared {
            self.changes.shared.push(SharedLockChange {
                key: key.clone(),
                start_ts: lock.start_ts,
                lock: None,
            });
        } else {
            self.delete(Cf::Lock, Bytes::copy_from_slice(key.encoded()));
        }
        self.changes.released.push((key.clone(), lock.start_ts));
    }

    /// Writes a value that is too long to inline to the `default` CF.
    pub fn put_value(&mut self, key: &Key, start_ts: Timestamp, value: Bytes) {
        self.put(Cf::Default, key.with_ts(start_ts), value);
    }

    /// Deletes a long value from the `default` CF.
    pub fn delete_value(&mut self, key: &Key, start_ts: Timestamp) {
        self.delete(Cf::Default, key.with_ts(start_ts));
    }

    /// Writes a commit or rollback record.
    pub fn put_write(&mut self, key: &Key, commit_ts: Timestamp, write: &Write) {
        test_assert!(
            commit_ts >= write.start_ts,
            "a record at {commit_ts} precedes its transaction {}",
            write.start_ts
        );
        self.put(Cf::Write, key.with_ts(commit_ts), write.to_bytes());
    }

    /// Deletes a commit or rollback record.
    pub fn delete_write(&mut self, key: &Key, commit_ts: Timestamp) {
        self.delete(Cf::Write, key.with_ts(commit_ts));
    }

    /// Deletes a write record and all older records of its key that a replica still has.
    pub fn delete_writes_from(&mut self, key: &Key, commit_ts: Timestamp) {
        self.changes.modifies.push(Modify::DeleteVersions(key.with_ts(commit_ts).into()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_writes_leave_room_for_essential_ones() {
        use DiskFullOpt::{AllowedAboveHalfReserve, AllowedOnAlmostFull, NotAllowedOnFull};
        for (adds_data, deletes_keys, requested, expected) in [
            (true, true, NotAllowedOnFull, DiskLevel::Normal),
            (false, true, NotAllowedOnFull, DiskLevel::Low),
            (false, false, NotAllowedOnFull, DiskLevel::VeryLow),
            (true, false, AllowedAboveHalfReserve, DiskLevel::Low),
            (true, true, AllowedOnAlmostFull, DiskLevel::VeryLow),
        ] {
            let changes = TxnChanges { adds_data, deletes_keys, ..TxnChanges::default() };
            assert_eq!(changes.disk_level_max(requested), expected, "{changes:?}, {requested:?}");
        }
    }
}
