//! The transaction's write buffer, ordered by key, with savepoints.
//!
//! Every write pushes the replaced entry onto an undo log, and a savepoint is a length of that log. Each entry
//! refers to its undo record, so the buffer can be read as of any savepoint. A statement that writes while reading
//! thus does not see its own writes (the Halloween problem).

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ops::Bound;

use bytes::Bytes;

use crate::error::{Error, Result};
use crate::txn::KeyRange;
use crate::txn::overlay::SnapshotOverlay;

/// A buffered write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BufferEntry {
    /// The new value, or `None` for a delete.
    pub value: Option<Bytes>,
    /// Whether the commit must verify that the key does not exist, because it was inserted without a check.
    pub must_not_exist: bool,
    /// Whether all writes of the key were [dependent](super::Transaction::write_dependent).
    pub is_dependent: bool,
    /// The position in the undo log of the entry that this one replaced.
    undo_position: usize,
}

/// Memory overhead of an entry beyond its key and value: the tree node and allocator overhead.
const ENTRY_OVERHEAD_BYTES: usize = 160;
/// Memory overhead of an undo record beyond the value that it restores.
const UNDO_OVERHEAD_BYTES: usize = 80;

/// The uncommitted writes of a transaction.
#[derive(Debug, Default)]
pub(crate) struct MemBuffer {
    entries: BTreeMap<Bytes, BufferEntry>,
    undo: Vec<(Bytes, Option<BufferEntry>)>,
    size_bytes: usize,
    /// Total size of the overwritten values that only the undo log holds.
    undo_bytes: usize,
    /// The savepoint at which the current statement began.
    statement_start: usize,
    /// Corrections for snapshot reads, which depend on the writes.
    pub overlay: SnapshotOverlay,
}

impl MemBuffer {
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns the approximate memory usage.
    pub fn memory_bytes(&self) -> usize {
        let overhead = self.entries.len() * ENTRY_OVERHEAD_BYTES + self.undo.len() * UNDO_OVERHEAD_BYTES;
        self.size_bytes + self.undo_bytes + overhead
    }

    /// Returns the buffered write of `key`. `Some(None)` is a delete.
    pub fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.entries.get(key).map(|e| e.value.clone())
    }

    /// Marks the start of a statement.
    pub fn begin_statement(&mut self) {
        self.statement_start = self.savepoint();
    }

    /// Makes an earlier statement the current one again.
    pub fn resume_statement(&mut self, start: usize) {
        self.statement_start = start.min(self.savepoint());
    }

    /// Returns the savepoint as of which a read sees the buffer, optionally ignoring the current statement.
    pub fn read_savepoint(&self, before_statement: bool) -> usize {
        if before_statement { self.statement_start } else { self.savepoint() }
    }

    /// Returns the buffered write of `key`, optionally ignoring the writes of the current statement.
    pub fn visible(&self, key: &[u8], before_statement: bool) -> Option<Option<Bytes>> {
        let entry = self.entries.get(key)?;
        let entry = if before_statement { self.version_at(entry, self.statement_start)? } else { entry };
        Some(entry.value.clone())
    }

    /// Returns what the key of `entry` held at a savepoint.
    fn version_at<'a>(&'a self, mut entry: &'a BufferEntry, savepoint: usize) -> Option<&'a BufferEntry> {
        while entry.undo_position >= savepoint {
            entry = self.undo.get(entry.undo_position)?.1.as_ref()?;
        }
        Some(entry)
    }

    /// Iterates over the entries of a range, in key order.
    fn entries_in(&self, range: &KeyRange) -> impl DoubleEndedIterator<Item = (&Bytes, &BufferEntry)> {
        let start = &range.start[..];
        let end =
            if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(start.max(&range.end[..])) };
        self.entries.range::<[u8], _>((Bound::Included(start), end))
    }

    /// Returns whether `key` was inserted without a check for duplicates.
    pub fn must_not_exist(&self, key: &[u8]) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.must_not_exist)
    }

    /// Examines the first `limit` entries of a range in scan order. Returns their writes as of a savepoint, and the
    /// last examined key if there may be more.
    pub fn page(
        &self,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
        savepoint: usize,
    ) -> (Vec<(Bytes, Option<Bytes>)>, Option<Bytes>) {
        if savepoint == 0 {
            return (Vec::new(), None);
        }
        let entries = self.entries_in(range);
        let entries: Vec<(&Bytes, &BufferEntry)> =
            if reverse { entries.rev().take(limit).collect() } else { entries.take(limit).collect() };
        let writes = entries.iter().filter_map(|&(key, entry)| {
            Some((key.clone(), self.version_at(entry, savepoint)?.value.clone()))
        });
        (writes.collect(), entries.get(limit - 1).map(|&(key, _)| key.clone()))
    }

    pub fn put(&mut self, key: Bytes, value: Bytes) {
        self.write(key, Some(value), false, false);
    }

    /// Inserts a key that must not exist. A key that this transaction has deleted is known to be absent.
    ///
    /// # Errors
    ///
    /// Returns `Error::AlreadyExists` if the buffer already holds a value for the key.
    pub fn insert(&mut self, key: Bytes, value: Bytes, known_absent: bool) -> Result<()> {
        if self.entries.get(&key).is_some_and(|entry| entry.value.is_some()) {
            return Err(Error::AlreadyExists { key });
        }
        self.write(key, Some(value), !known_absent, false);
        Ok(())
    }

    pub fn delete(&mut self, key: Bytes) {
        self.write(key, None, false, false);
    }

    pub fn write_dependent(&mut self, key: Bytes, value: Option<Bytes>) {
        self.write(key, value, false, true);
    }

    pub fn savepoint(&self) -> usize {
        self.undo.len()
    }

    /// Returns the key of each write since a savepoint, in the order written.
    pub fn written_since(&self, savepoint: usize) -> impl Iterator<Item = &Bytes> {
        self.undo.get(savepoint..).unwrap_or_default().iter().map(|(key, _)| key)
    }

    pub fn rollback_to(&mut self, savepoint: usize) {
        self.overlay.rollback_to(savepoint);
        self.statement_start = self.statement_start.min(savepoint);
        while self.undo.len() > savepoint {
            let Some((key, before)) = self.undo.pop() else { return };
            let after = match before {
                Some(entry) => {
                    self.undo_bytes -= size_of(&key, &entry);
                    self.size_bytes += size_of(&key, &entry);
                    self.entries.insert(key.clone(), entry)
                }
                None => self.entries.remove(&key),
            };
            self.size_bytes -= after.map_or(0, |entry| size_of(&key, &entry));
        }
    }

    /// Returns whether a range had buffered writes at a savepoint.
    pub fn has_writes_in(&self, range: &KeyRange, savepoint: usize) -> bool {
        savepoint > 0 && self.entries_in(range).any(|(_, entry)| self.version_at(entry, savepoint).is_some())
    }

    /// Removes and returns the writes in a range. If there are any, all savepoints become invalid.
    pub fn take(&mut self, range: &KeyRange) -> Vec<(Bytes, Option<Bytes>)> {
        let writes: Vec<_> =
            self.entries_in(range).map(|(key, entry)| (key.clone(), entry.value.clone())).collect();
        if !writes.is_empty() {
            self.clear_undo();
            for (key, value) in &writes {
                self.entries.remove(key);
                self.size_bytes -= key.len() + value.as_ref().map_or(0, Bytes::len);
            }
        }
        writes
    }

    /// Frees the undo log. This invalidates all savepoints, and so all reads of ranges.
    pub fn clear_undo(&mut self) {
        (self.undo, self.undo_bytes) = (Vec::new(), 0);
        self.statement_start = 0;
    }

    /// Iterates over all writes in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &BufferEntry)> {
        self.entries.iter()
    }

    /// Writes a key. `must_not_exist` applies only to its first write, because later ones see the transaction's own.
    fn write(&mut self, key: Bytes, value: Option<Bytes>, must_not_exist: bool, is_dependent: bool) {
        let entry = BufferEntry { value, must_not_exist, is_dependent, undo_position: self.undo.len() };
        self.size_bytes += size_of(&key, &entry);
        let before = match self.entries.entry(key.clone()) {
            Entry::Vacant(slot) => {
                slot.insert(entry);
                None
            }
            Entry::Occupied(mut slot) => {
                let must_not_exist = slot.get().must_not_exist;
                let is_dependent = is_dependent && slot.get().is_dependent;
                Some(slot.insert(BufferEntry { must_not_exist, is_dependent, ..entry }))
            }
        };
        let replaced_bytes = before.as_ref().map_or(0, |e| size_of(&key, e));
        self.size_bytes -= replaced_bytes;
        self.undo_bytes += replaced_bytes;
        self.undo.push((key, before));
    }
}

fn size_of(key: &Bytes, entry: &BufferEntry) -> usize {
    key.len() + entry.value.as_ref().map_or(0, Bytes::len)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn b(s: &'static str) -> Bytes {
        Bytes::from_static(s.as_bytes())
    }

    #[test]
    fn duplicate_insert_fails_immediately() {
        let mut buffer = MemBuffer::default();
        buffer.insert(b("k"), b("1"), false).unwrap();
        assert!(matches!(buffer.insert(b("k"), b("2"), false), Err(Error::AlreadyExists { .. })));
        buffer.delete(b("k"));
        let entry = |buffer: &MemBuffer| buffer.iter().next().unwrap().1.clone();
        assert_eq!(
            entry(&buffer),
            BufferEntry { value: None, must_not_exist: true, is_dependent: false, undo_position: 1 }
        );
        buffer.insert(b("k"), b("3"), false).unwrap();
        assert!(entry(&buffer).must_not_exist, "still must not have existed before the transaction");
    }

    #[test]
    fn insert_after_delete_is_a_plain_put() {
        let mut buffer = MemBuffer::default();
        buffer.delete(b("k"));
        buffer.insert(b("k"), b("1"), false).unwrap();
        assert!(!buffer.iter().next().unwrap().1.must_not_exist);
    }

    #[test]
    fn statement_does_not_see_its_own_writes() {
        let mut buffer = MemBuffer::default();
        buffer.begin_statement();
        buffer.put(b("a"), b("1"));
        assert_eq!(buffer.visible(b"a", true), None);
        buffer.begin_statement();
        let all = KeyRange::new(Bytes::new(), Bytes::new());
        let at_statement_start =
            |buffer: &MemBuffer| buffer.page(&all, false, 10, buffer.read_savepoint(true)).0;
        let before = [(b("a"), Some(b("1")))];
        let savepoint = buffer.savepoint();
        buffer.put(b("a"), b("2"));
        buffer.put(b("b"), b("2"));
        buffer.delete(b("a"));
        assert_eq!(buffer.visible(b"a", true), Some(Some(b("1"))));
        assert_eq!(buffer.visible(b"b", true), None);
        assert_eq!(at_statement_start(&buffer), before);
        buffer.rollback_to(savepoint);
        assert_eq!(at_statement_start(&buffer), before);
    }

    proptest! {
        #[test]
        fn rollback_restores_the_savepoint_state(
            before in proptest::collection::vec((0u8..8, proptest::option::of(0u8..3)), 0..20),
            after in proptest::collection::vec((0u8..8, proptest::option::of(0u8..3)), 0..20),
        ) {
            let mut buffer = MemBuffer::default();
            let apply = |buffer: &mut MemBuffer, writes: Vec<(u8, Option<u8>)>| {
                for (k, v) in writes {
                    let key = Bytes::from(vec![k]);
                    match v {
                        Some(0) => buffer.delete(key),
                        Some(v) => buffer.put(key, vec![v; v as usize].into()),
                        None => drop(buffer.insert(key, Bytes::new(), false)),
                    }
                }
            };
            apply(&mut buffer, before);
            let entries = buffer.entries.clone();
            let size = buffer.size_bytes();
            let savepoint = buffer.savepoint();
            apply(&mut buffer, after);
            let writes: Vec<_> = entries.iter().map(|(key, entry)| (key.clone(), entry.value.clone())).collect();
            prop_assert_eq!(buffer.page(&KeyRange::new(Bytes::new(), Bytes::new()), false, 10, savepoint).0, writes);
            prop_assert_eq!(buffer.size_bytes(), buffer.iter().map(|(k, e)| size_of(k, e)).sum::<usize>());
            buffer.rollback_to(savepoint);
            prop_assert_eq!(&buffer.entries, &entries);
            prop_assert_eq!(buffer.size_bytes(), size);
        }
    }
}
