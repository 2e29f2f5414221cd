//! The transaction's write buffer, ordered by key, with savepoints.
//!
//! Every write pushes the replaced entry onto an undo log, and a savepoint is a length of that log. The
//! entries as of the start of the current statement are also retained, so that a statement that writes while
//! reading does not see its own writes (the Halloween problem).

use std::collections::{BTreeMap, HashMap};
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
    statement_start: StatementStart,
    /// Corrections for snapshot reads, which depend on the writes.
    pub overlay: SnapshotOverlay,
}

/// The entries overwritten by the current statement.
#[derive(Debug, Default)]
enum StatementStart {
    /// The buffer was empty when the statement began.
    #[default]
    Empty,
    /// The previous entry of each key that the statement has written. Other keys are unchanged.
    Replaced(HashMap<Bytes, Option<BufferEntry>>),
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
        self.statement_start = match self.entries.is_empty() {
            true => StatementStart::Empty,
            false => StatementStart::Replaced(HashMap::new()),
        };
    }

    /// Like [`MemBuffer::get`], but ignores the writes of the current statement.
    pub fn get_at_statement_start(&self, key: &[u8]) -> Option<Option<Bytes>> {
        let StatementStart::Replaced(replaced) = &self.statement_start else { return None };
        match replaced.get(key) {
            Some(before) => before.as_ref().map(|entry| entry.value.clone()),
            None => self.get(key),
        }
    }

    /// Returns the buffered write of `key`, optionally ignoring the writes of the current statement.
    pub fn visible(&self, key: &[u8], before_statement: bool) -> Option<Option<Bytes>> {
        if before_statement { self.get_at_statement_start(key) } else { self.get(key) }
    }

    /// Returns whether `key` was inserted without a check for duplicates.
    pub fn must_not_exist(&self, key: &[u8]) -> bool {
        self.entries.get(key).is_some_and(|entry| entry.must_not_exist)
    }

    /// Examines the first `limit` entries of a non-empty range in scan order. Returns the visible writes among them,
    /// and the last examined key if there may be more.
    pub fn page(
        &self,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
        before_statement: bool,
    ) -> (Vec<(Bytes, Option<Bytes>)>, Option<Bytes>) {
        if before_statement && matches!(self.statement_start, StatementStart::Empty) {
            return (Vec::new(), None);
        }
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let keys =
            self.entries.range::<[u8], _>((Bound::Included(&range.start[..]), end)).map(|(key, _)| key);
        let keys: Vec<&Bytes> =
            if reverse { keys.rev().take(limit).collect() } else { keys.take(limit).collect() };
        let write = |key: &&Bytes| Some(((*key).clone(), self.visible(key, before_statement)?));
        (keys.iter().filter_map(write).collect(), keys.get(limit - 1).map(|key| (*key).clone()))
    }

    pub fn put(&mut self, key: Bytes, value: Bytes) {
        let must_not_exist = self.entries.get(&key).is_some_and(|e| e.must_not_exist);
        self.write(key, BufferEntry { value: Some(value), must_not_exist });
    }

    /// Inserts a key that must not exist. A key that this transaction has deleted is known to be absent.
    ///
    /// # Errors
    ///
    /// Returns `Error::AlreadyExists` if the buffer already holds a value for the key.
    pub fn insert(&mut self, key: Bytes, value: Bytes, known_absent: bool) -> Result<()> {
        let must_not_exist = match self.entries.get(&key) {
            Some(BufferEntry { value: Some(_), .. }) => return Err(Error::AlreadyExists { key }),
            Some(deleted) => deleted.must_not_exist,
            None => !known_absent,
        };
        self.write(key, BufferEntry { value: Some(value), must_not_exist });
        Ok(())
    }

    pub fn delete(&mut self, key: Bytes) {
        let must_not_exist = self.entries.get(&key).is_some_and(|e| e.must_not_exist);
        self.write(key, BufferEntry { value: None, must_not_exist });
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

    /// Returns the buffered writes in a range, in key order.
    pub fn range(&self, range: &KeyRange) -> Vec<(Bytes, Option<Bytes>)> {
        if range.is_empty() || self.entries.is_empty() {
            return Vec::new();
        }
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let entries = self.entries.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        entries.map(|(k, e)| (k.clone(), e.value.clone())).collect()
    }

    /// Like [`MemBuffer::range`], but ignores the writes of the current statement.
    pub fn range_at_statement_start(&self, range: &KeyRange) -> Vec<(Bytes, Option<Bytes>)> {
        let StatementStart::Replaced(replaced) = &self.statement_start else { return Vec::new() };
        let mut pairs = self.range(range);
        if !replaced.is_empty() {
            pairs.retain_mut(|(key, value)| match replaced.get(key) {
                Some(Some(before)) => {
                    value.clone_from(&before.value);
                    true
                }
                Some(None) => false,
                None => true,
            });
        }
        pairs
    }

    /// Returns whether there are buffered writes in a range.
    pub fn has_writes_in(&self, range: &KeyRange) -> bool {
        if range.is_empty() || self.entries.is_empty() {
            return false;
        }
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        self.entries.range::<[u8], _>((Bound::Included(&range.start[..]), end)).next().is_some()
    }

    /// Removes and returns the writes in a range. If there are any, all savepoints become invalid.
    pub fn take(&mut self, range: &KeyRange) -> Vec<(Bytes, Option<Bytes>)> {
        let writes = self.range(range);
        if !writes.is_empty() {
            self.undo.clear();
            self.undo_bytes = 0;
            for (key, value) in &writes {
                self.entries.remove(key);
                self.size_bytes -= key.len() + value.as_ref().map_or(0, Bytes::len);
            }
        }
        writes
    }

    /// Frees the undo log, invalidating all savepoints.
    pub fn clear_undo(&mut self) {
        (self.undo, self.undo_bytes) = (Vec::new(), 0);
        self.statement_start = StatementStart::Empty;
    }

    /// Iterates over all writes in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &BufferEntry)> {
        self.entries.iter()
    }

    fn write(&mut self, key: Bytes, entry: BufferEntry) {
        self.size_bytes += size_of(&key, &entry);
        let before = self.entries.insert(key.clone(), entry);
        let replaced_bytes = before.as_ref().map_or(0, |e| size_of(&key, e));
        self.size_bytes -= replaced_bytes;
        self.undo_bytes += replaced_bytes;
        if let StatementStart::Replaced(replaced) = &mut self.statement_start {
            replaced.entry(key.clone()).or_insert_with(|| before.clone());
        }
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
        assert_eq!(entry(&buffer), BufferEntry { value: None, must_not_exist: true });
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
        assert_eq!(buffer.get_at_statement_start(b"a"), None);
        buffer.begin_statement();
        let all = KeyRange::new(Bytes::new(), Bytes::new());
        let before = buffer.range(&all);
        let savepoint = buffer.savepoint();
        buffer.put(b("a"), b("2"));
        buffer.put(b("b"), b("2"));
        buffer.delete(b("a"));
        assert_eq!(buffer.get_at_statement_start(b"a"), Some(Some(b("1"))));
        assert_eq!(buffer.get_at_statement_start(b"b"), None);
        assert_eq!(buffer.range_at_statement_start(&all), before);
        buffer.rollback_to(savepoint);
        assert_eq!(buffer.range_at_statement_start(&all), before);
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
            prop_assert_eq!(buffer.size_bytes(), buffer.iter().map(|(k, e)| size_of(k, e)).sum::<usize>());
            buffer.rollback_to(savepoint);
            prop_assert_eq!(&buffer.entries, &entries);
            prop_assert_eq!(buffer.size_bytes(), size);
        }
    }
}
