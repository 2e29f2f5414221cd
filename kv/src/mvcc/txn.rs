//! The changes one command makes, gathered before they are replicated together.

use std::collections::BTreeMap;

use bytes::Bytes;
use rutile_proto::ids::Timestamp;

use super::Result;
use super::key::Key;
use super::lock::{KeyLocks, Lock, locks_to_bytes};
use super::reader::MvccReader;
use super::write::Write;
use crate::engine::Cf;
use crate::raftstore::Modify;

/// A change of the pessimistic locks kept in memory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemoryChange {
    /// Sets the lock of a key.
    Put(Key, Lock),
    /// Removes the lock that a transaction has on a key.
    Remove(Key, Timestamp),
}

/// What becomes of one transaction's stored lock on a key that it shares with others.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedChange {
    pub key: Key,
    pub start_ts: Timestamp,
    /// `None` removes it.
    pub lock: Option<Lock>,
}

/// The changes of the records in which shared locks lie together.
pub fn merge_shared(reader: &MvccReader, changes: Vec<SharedChange>) -> Result<Vec<Modify>> {
    let mut by_key: BTreeMap<Key, KeyLocks> = BTreeMap::new();
    for SharedChange { key, start_ts, lock } in changes {
        if !by_key.contains_key(&key) {
            by_key.insert(key.clone(), reader.load_locks(&key)?);
        }
        let locks = by_key.get_mut(&key).expect("was put there");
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
pub struct TxnParts {
    /// To be replicated.
    pub modifies: Vec<Modify>,
    /// To be replicated as well, once merged with what else is on the keys.
    pub shared: Vec<SharedChange>,
    pub memory: Vec<MemoryChange>,
    /// Keys of which a lock goes away.
    pub released: Vec<Key>,
    /// Whether data is added, which a full disk refuses; everything else ends what has begun.
    pub adds_data: bool,
}

/// The gathered changes of one command.
#[derive(Debug, Default)]
pub struct MvccTxn {
    parts: TxnParts,
}

impl MvccTxn {
    /// No changes.
    #[must_use]
    pub fn new() -> Self {
        MvccTxn::default()
    }

    /// Whether nothing changes, neither in storage nor in memory.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.parts.modifies.is_empty() && self.parts.shared.is_empty() && self.parts.memory.is_empty()
    }

    /// How many changes are to be replicated.
    #[must_use]
    pub fn modify_count(&self) -> usize {
        self.parts.modifies.len()
    }

    /// What was gathered.
    #[must_use]
    pub fn into_parts(self) -> TxnParts {
        self.parts
    }

    fn put(&mut self, cf: Cf, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.parts.modifies.push(Modify::Put(cf, key.into(), value.into()));
    }

    fn delete(&mut self, cf: Cf, key: impl Into<Bytes>) {
        self.parts.modifies.push(Modify::Delete(cf, key.into()));
    }

    /// Notes that data is added.
    pub fn set_adds_data(&mut self) {
        self.parts.adds_data = true;
    }

    /// Stores a lock; an exclusive one takes the place of whatever is there.
    pub fn put_lock(&mut self, key: &Key, lock: &Lock) {
        if lock.shared {
            let (start_ts, lock) = (lock.start_ts, Some(lock.clone()));
            self.parts.shared.push(SharedChange { key: key.clone(), start_ts, lock });
            return;
        }
        self.put(Cf::Lock, Bytes::copy_from_slice(key.encoded()), lock.to_bytes());
    }

    /// Sets a lock where it is already: in memory, or stored.
    pub fn update_lock(&mut self, key: &Key, lock: &Lock, in_memory: bool) {
        if in_memory {
            self.put_memory_lock(key, lock.clone());
        } else {
            self.put_lock(key, lock);
        }
    }

    /// Sets a pessimistic lock in memory; the scheduler stores it instead when memory is short.
    pub fn put_memory_lock(&mut self, key: &Key, lock: Lock) {
        self.parts.memory.push(MemoryChange::Put(key.clone(), lock));
    }

    /// Forgets a lock in memory because a stored one takes its place.
    pub fn replace_memory_lock(&mut self, key: &Key, start_ts: Timestamp) {
        self.parts.memory.push(MemoryChange::Remove(key.clone(), start_ts));
    }

    /// Removes a lock from where it is; its waiters are woken.
    pub fn unlock(&mut self, key: &Key, lock: &Lock, in_memory: bool) {
        if in_memory {
            self.parts.memory.push(MemoryChange::Remove(key.clone(), lock.start_ts));
        } else if lock.shared {
            self.parts.shared.push(SharedChange { key: key.clone(), start_ts: lock.start_ts, lock: None });
        } else {
            self.delete(Cf::Lock, Bytes::copy_from_slice(key.encoded()));
        }
        self.parts.released.push(key.clone());
    }

    /// Stores a value too long for the record that names it.
    pub fn put_value(&mut self, key: &Key, start_ts: Timestamp, value: Bytes) {
        self.put(Cf::Default, key.at(start_ts), value);
    }

    /// Removes such a value.
    pub fn delete_value(&mut self, key: &Key, start_ts: Timestamp) {
        self.delete(Cf::Default, key.at(start_ts));
    }

    /// Stores a version or a rollback.
    pub fn put_write(&mut self, key: &Key, commit_ts: Timestamp, write: &Write) {
        self.put(Cf::Write, key.at(commit_ts), write.to_bytes());
    }

    /// Removes a version or a rollback.
    pub fn delete_write(&mut self, key: &Key, commit_ts: Timestamp) {
        self.delete(Cf::Write, key.at(commit_ts));
    }

    /// Removes a record, and whatever older ones of its key a replica has.
    pub fn delete_writes_from(&mut self, key: &Key, commit_ts: Timestamp) {
        self.parts.modifies.push(Modify::DeleteVersions(key.at(commit_ts).into()));
    }
}
