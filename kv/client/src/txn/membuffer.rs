//! The transaction's write buffer, ordered by key, with savepoints.
//!
//! Every write pushes the replaced entry onto an undo log, and a savepoint is a length of that log. Each
//! entry refers to its undo record, so the buffer can be read as of any savepoint. A statement that writes
//! while reading thus does not see its own writes (the Halloween problem).
//!
//! The entries and the undo log are the memtable of a [spilling map](crate::spill). A flush keeps every
//! version, with its position in the undo log as its sequence number, so savepoints stay valid. A read of the
//! runs that fails finds nothing, and makes [`MemBuffer::check`] fail.

use std::borrow::Cow;
use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use rutile_proto::key::KeyRange;

use crate::error::{Error, Result};
use crate::spill::{
    FilteredWriter, Merged, Page, Record, RunSet, SpillConfig, SpillMap, entries_in, merge_pages,
    range_after, tree_page,
};

/// A buffered write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct BufferEntry {
    /// The new value, or `None` for a delete.
    pub value: Option<Bytes>,
    /// Whether the commit must verify that the key does not exist, because it was inserted without a check.
    pub must_not_exist: bool,
    /// Whether all writes of the key were [dependent](super::Transaction::write_dependent).
    pub is_dependent: bool,
    /// The position in the undo log of the entry that this entry replaced. Zero if the entry was read from a
    /// run.
    undo_position: usize,
}

impl BufferEntry {
    /// Returns this entry as the successor of an earlier write of its key.
    fn replacing(self, old: &BufferEntry) -> BufferEntry {
        let is_dependent = self.is_dependent && old.is_dependent;
        BufferEntry { must_not_exist: old.must_not_exist, is_dependent, ..self }
    }
}

impl Record for BufferEntry {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.must_not_exist) | (u8::from(self.is_dependent) << 1));
        self.value.encode(out);
    }

    fn decode(mut bytes: Bytes) -> Self {
        let flags = bytes::Buf::get_u8(&mut bytes);
        let value = Option::<Bytes>::decode(bytes);
        BufferEntry { value, must_not_exist: flags & 1 != 0, is_dependent: flags & 2 != 0, undo_position: 0 }
    }

    fn memory_bytes(&self) -> usize {
        self.value.memory_bytes()
    }
}

/// Memory overhead of an entry beyond its key and value: the tree node and allocator overhead.
const ENTRY_OVERHEAD_BYTES: usize = 160;
/// Memory overhead of an undo record beyond the value that it restores.
const UNDO_OVERHEAD_BYTES: usize = 80;
/// Maximum number of writes that [`MemBuffer::written_from`] examines at once.
const WRITES_PER_STEP_MAX: usize = 32_768;
/// Number of spilled keys that [`MemBuffer::has_writes_in`] examines in its last or largest step.
const PROBED_KEYS_MAX: usize = 4096;

/// The entries of the [snapshot overlay](super::overlay), which take precedence over both the snapshot and
/// the buffered writes.
#[derive(Debug, Default)]
pub(crate) struct SnapshotOverlay {
    /// `None` hides a key. It spills together with the write buffer.
    pub entries: SpillMap<Option<Bytes>>,
    /// For the start key of each range, the length of the undo log that the overlay accounts for.
    pub covered: HashMap<Bytes, usize>,
    /// The length of the undo log at the last change. Entries may depend on all writes before it.
    pub changed_at: usize,
}

impl SnapshotOverlay {
    pub fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.entries.get(key).as_deref().cloned()
    }

    /// Returns `false` if a range certainly has no entries.
    pub fn may_have_entries_in(&self, range: &KeyRange) -> bool {
        self.entries.page(range, false, 1).1.is_some() || self.entries.check().is_err()
    }

    /// Discards the overlay if it depends on writes that a rollback to `savepoint` undoes.
    pub fn rollback_to(&mut self, savepoint: usize) {
        if self.changed_at > savepoint {
            *self = SnapshotOverlay::default();
        }
    }
}

/// The smallest and the largest of some keys.
#[derive(Debug, Default)]
struct KeyBounds(Option<(Bytes, Bytes)>);

impl KeyBounds {
    fn add(&mut self, key: &Bytes) {
        let (first, last) = self.0.get_or_insert_with(|| (key.clone(), key.clone()));
        if *key < *first {
            *first = key.clone();
        } else if *key > *last {
            *last = key.clone();
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.0.as_ref().is_some_and(|(first, last)| first[..] <= *key && *key <= last[..])
    }
}

/// The uncommitted writes of a transaction.
#[derive(Debug, Default)]
pub(crate) struct MemBuffer {
    /// The keys that were written since the last flush.
    entries: BTreeMap<Bytes, BufferEntry>,
    /// The undo log from `base` on. `None` means that the key was not in `entries`.
    undo: Vec<(Bytes, Option<BufferEntry>)>,
    /// Total size of the keys and values of `entries`.
    size_bytes: usize,
    /// Total size of the overwritten values that only the undo log holds.
    undo_bytes: usize,
    /// The number of writes that were flushed.
    base: usize,
    /// The version that each of them has written.
    versions: RunSet,
    /// Their keys, by big-endian position.
    log: RunSet,
    /// An upper bound of what `size_bytes` would be for them.
    flushed_bytes: usize,
    /// The bounds of the flushed keys that [must not exist](BufferEntry::must_not_exist), and of the flushed
    /// keys that are not [dependent](BufferEntry::is_dependent). Outside these bounds, a write inherits
    /// nothing from the runs, and need not read them.
    flushed_inserts: KeyBounds,
    flushed_independent: KeyBounds,
    /// The range whose flushed writes have been [taken](MemBuffer::take).
    taken: Option<KeyRange>,
    /// The savepoint at which the current statement began.
    statement_start: usize,
    /// Corrections for snapshot reads, which depend on the writes.
    pub overlay: SnapshotOverlay,
}

/// The final writes in a range, after they were taken from their buffer.
#[derive(Debug, Default)]
pub(crate) struct TakenWrites {
    resident: BTreeMap<Bytes, Option<Bytes>>,
    /// The buffer's runs, if they have writes in `range`.
    versions: RunSet,
    range: KeyRange,
}

impl TakenWrites {
    pub fn is_empty(&self) -> bool {
        self.resident.is_empty() && self.versions.is_empty()
    }

    /// Returns the write of `key`, which lies in the taken range. `Some(None)` is a delete.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn get(&self, key: &[u8]) -> Result<Option<Option<Bytes>>> {
        let flushed = || self.versions.get(key, u64::MAX).map(|payload| BufferEntry::decode(payload).value);
        let write = self.resident.get(key).cloned().or_else(flushed);
        self.versions.check().map(|()| write)
    }

    /// Returns at most `limit` of the writes in a range, in scan order. `None` is a delete.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn page(&self, range: &KeyRange, reverse: bool, limit: usize) -> Result<Page<Option<Bytes>>> {
        let range = range.intersection(&self.range.start, &self.range.end);
        let resident = tree_page(&self.resident, &range, reverse, limit, |value| Some(value.clone()));
        let flushed = flushed_page(&self.versions, &range, reverse, limit, u64::MAX);
        self.versions.check().map(|()| merge_pages(resident, flushed, reverse, limit))
    }
}

impl MemBuffer {
    /// Returns whether there are no writes, other than the writes that [`MemBuffer::take`] has removed.
    pub fn is_empty(&self) -> bool {
        let Some(KeyRange { start, end }) = &self.taken else {
            return self.entries.is_empty() && self.base == 0;
        };
        let has_before =
            !start.is_empty() && self.has_writes_in(&KeyRange::new("", start.clone()), self.base);
        let has_after = !end.is_empty() && self.has_writes_in(&KeyRange::new(end.clone(), ""), self.base);
        !(has_before || has_after)
    }

    /// Returns whether some writes are in runs.
    pub fn is_spilled(&self) -> bool {
        self.base > 0
    }

    /// Returns the total size of the keys and values, or an upper bound if the buffer has spilled.
    pub fn size_bytes(&self) -> usize {
        self.size_bytes + self.flushed_bytes
    }

    /// Returns the approximate memory usage of the writes since the last flush.
    pub fn memtable_bytes(&self) -> usize {
        let overhead = self.entries.len() * ENTRY_OVERHEAD_BYTES + self.undo.len() * UNDO_OVERHEAD_BYTES;
        self.size_bytes + self.undo_bytes + overhead
    }

    /// Returns the runs of the versions, whose payloads are [`BufferEntry`] records, and the runs of the undo
    /// log.
    pub fn runs(&self) -> [&RunSet; 2] {
        [&self.versions, &self.log]
    }

    /// Checks that all reads so far were complete.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a read has ever failed.
    pub fn check(&self) -> Result<()> {
        self.versions.check()?;
        self.overlay.entries.check()?;
        self.log.check()
    }

    /// Returns the newest version of `key`.
    fn newest(&self, key: &[u8]) -> Option<Cow<'_, BufferEntry>> {
        match self.entries.get(key) {
            Some(entry) => Some(Cow::Borrowed(entry)),
            None => self.versions.get(key, u64::MAX).map(|payload| Cow::Owned(BufferEntry::decode(payload))),
        }
    }

    /// Returns the buffered write of `key`. `Some(None)` is a delete.
    pub fn get(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.newest(key).map(|entry| entry.value.clone())
    }

    /// Returns the buffered write of `key` as of a savepoint.
    pub fn get_at(&self, key: &[u8], savepoint: usize) -> Option<Option<Bytes>> {
        let entry = if savepoint > self.base { self.entries.get(key) } else { None };
        match entry.and_then(|entry| self.version_at(entry, savepoint)) {
            Some(entry) => Some(entry.value.clone()),
            None => {
                self.versions.get(key, savepoint as u64).map(|payload| BufferEntry::decode(payload).value)
            }
        }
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
        if before_statement { self.get_at(key, self.statement_start) } else { self.get(key) }
    }

    /// Returns what the key of `entry` held at a savepoint, if that was written since the last flush.
    fn version_at<'a>(&'a self, mut entry: &'a BufferEntry, savepoint: usize) -> Option<&'a BufferEntry> {
        while entry.undo_position >= savepoint {
            entry = self.replaced_by(entry)?;
        }
        Some(entry)
    }

    /// Returns the entry that `entry` has replaced in the memtable.
    fn replaced_by(&self, entry: &BufferEntry) -> Option<&BufferEntry> {
        self.undo.get(entry.undo_position - self.base)?.1.as_ref()
    }

    /// Returns whether `key` was inserted without a check for duplicates.
    pub fn must_not_exist(&self, key: &[u8]) -> bool {
        (self.entries.contains_key(key) || self.flushed_inserts.contains(key))
            && self.newest(key).is_some_and(|entry| entry.must_not_exist)
    }

    /// Examines the first `limit` entries of a range in scan order, or fewer if the entries are large.
    /// Returns their writes as of a savepoint, and the last examined key if there may be more.
    pub fn page(
        &self,
        range: &KeyRange,
        reverse: bool,
        limit: usize,
        savepoint: usize,
    ) -> Page<Option<Bytes>> {
        let mut page = (Vec::new(), None);
        if savepoint > self.base {
            let read = |entry: &BufferEntry| Some(self.version_at(entry, savepoint)?.value.clone());
            page = tree_page(&self.entries, range, reverse, limit, read);
        }
        if !self.is_spilled() {
            return page;
        }
        merge_pages(
            page,
            flushed_page(&self.versions, range, reverse, limit, savepoint as u64),
            reverse,
            limit,
        )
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
        // Ascending keys, as in most multi-row inserts, need no search.
        let is_new = !self.is_spilled() && self.entries.last_key_value().is_none_or(|(last, _)| *last < key);
        let old = if is_new { None } else { self.newest(&key) };
        let old = old.map(|old| (old.value.is_some(), old.must_not_exist));
        let (exists, must_not_exist) = old.unwrap_or((false, !known_absent));
        if exists {
            return Err(Error::AlreadyExists { key });
        }
        self.write(key, Some(value), must_not_exist, false);
        Ok(())
    }

    pub fn delete(&mut self, key: Bytes) {
        self.write(key, None, false, false);
    }

    pub fn write_dependent(&mut self, key: Bytes, value: Option<Bytes>) {
        self.write(key, value, false, true);
    }

    pub fn savepoint(&self) -> usize {
        self.base + self.undo.len()
    }

    /// Examines a bounded number of writes from the savepoint `start` on, in the order written. Returns the
    /// written keys that pass `filter`, and the savepoint after the examined writes.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read.
    pub fn written_from(
        &self,
        start: usize,
        mut filter: impl FnMut(&Bytes) -> bool,
    ) -> Result<(Vec<Bytes>, usize)> {
        if start >= self.base {
            let end = (start - self.base + WRITES_PER_STEP_MAX).min(self.undo.len());
            let keys = self.undo.get(start - self.base..end).unwrap_or_default().iter().map(|(key, _)| key);
            return Ok((keys.filter(|key| filter(key)).cloned().collect(), self.base + end));
        }
        let range = KeyRange::new(log_key(start).to_vec(), log_key(self.base).to_vec());
        let (records, _) = self.log.page(&range, false, WRITES_PER_STEP_MAX, u64::MAX);
        self.log.check()?;
        let end = start + records.len();
        Ok((records.into_iter().map(|(_, key)| key).filter(filter).collect(), end))
    }

    /// Returns whether some writes since a savepoint are in runs.
    pub fn has_spilled_since(&self, savepoint: usize) -> bool {
        savepoint < self.base
    }

    /// Undoes the writes since a savepoint. It does no I/O.
    pub fn rollback_to(&mut self, savepoint: usize) {
        self.overlay.rollback_to(savepoint);
        self.statement_start = self.statement_start.min(savepoint);
        if savepoint < self.base {
            self.clear_memtable();
            self.versions.truncate(savepoint as u64);
            self.log.truncate(savepoint as u64);
            self.base = savepoint;
            if savepoint == 0 {
                self.flushed_bytes = 0;
            }
        }
        while self.savepoint() > savepoint {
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

    /// Returns whether a range had buffered writes at a savepoint. It may also return `true` if the range has
    /// many later writes in runs, and always returns `true` after a failed read.
    pub fn has_writes_in(&self, range: &KeyRange, savepoint: usize) -> bool {
        let is_visible = |(_, entry): (&Bytes, &BufferEntry)| self.version_at(entry, savepoint).is_some();
        if savepoint > self.base && entries_in(&self.entries, range).any(is_visible) {
            return true;
        }
        let mut rest = self.is_spilled().then(|| range.clone());
        let mut limit = 1;
        while let Some(range) = rest {
            let (writes, last) = self.versions.page(&range, false, limit, savepoint as u64);
            let gives_up = last.is_some() && limit == PROBED_KEYS_MAX && self.has_spilled_since(savepoint);
            if gives_up || !writes.is_empty() {
                return true;
            }
            rest = range_after(&range, last, false);
            limit = (limit * 64).min(PROBED_KEYS_MAX);
        }
        self.check().is_err()
    }

    /// Removes the writes in a range from the writes to commit, and returns them. If there are any, all
    /// savepoints become invalid, and nothing more may be written. A buffer that has spilled must have been
    /// flushed.
    pub fn take(&mut self, range: &KeyRange) -> TakenWrites {
        let mut taken = TakenWrites::default();
        if self.is_spilled() {
            assert!(self.entries.is_empty(), "the buffer was not flushed");
            if self.taken.is_none() && self.has_writes_in(range, self.base) {
                taken.versions = self.versions.clone();
                taken.range = range.clone();
                self.taken = Some(range.clone());
            }
            return taken;
        }
        for (key, entry) in entries_in(&self.entries, range) {
            taken.resident.insert(key.clone(), entry.value.clone());
            self.size_bytes -= size_of(key, entry);
        }
        if !taken.is_empty() {
            taken.range = range.clone();
            self.clear_undo();
            for key in taken.resident.keys() {
                self.entries.remove(key);
            }
        }
        taken
    }

    /// Returns the range whose writes were taken, but are still in the runs.
    pub fn taken_range(&self) -> Option<&KeyRange> {
        self.taken.as_ref()
    }

    /// Turns the memtable into runs, without I/O.
    pub fn flush(&mut self, config: &SpillConfig) {
        if self.undo.is_empty() {
            return;
        }
        let mut versions = FilteredWriter::new(config, self.entries.len());
        for (key, newest) in &self.entries {
            if newest.must_not_exist {
                self.flushed_inserts.add(key);
            }
            if !newest.is_dependent {
                self.flushed_independent.add(key);
            }
            for entry in std::iter::successors(Some(newest), |entry| self.replaced_by(entry)) {
                versions.add(key, entry.undo_position as u64, |out| entry.encode(out));
            }
        }
        let mut log = FilteredWriter::new(config, 0);
        for (position, (key, _)) in (self.base..).zip(&self.undo) {
            log.add(&log_key(position), position as u64, |out| out.extend_from_slice(key));
        }
        self.base = self.savepoint();
        self.flushed_bytes += self.size_bytes + self.undo_bytes;
        self.clear_memtable();
        self.versions.push(versions, self.base as u64, config);
        self.log.push(log, self.base as u64, config);
    }

    fn clear_memtable(&mut self) {
        self.entries = BTreeMap::new();
        self.undo = Vec::new();
        self.size_bytes = 0;
        self.undo_bytes = 0;
    }

    /// Applies the result of a job, if it belongs to one of the buffer's [runs](MemBuffer::runs).
    pub fn install(&mut self, done: &Merged, config: &SpillConfig) {
        self.versions.install(done, config);
        self.log.install(done, config);
    }

    /// Frees the undo log. This invalidates all savepoints, and so all reads of ranges and later flushes.
    pub fn clear_undo(&mut self) {
        self.undo = Vec::new();
        self.undo_bytes = 0;
        self.statement_start = 0;
    }

    /// Iterates over the writes since the last flush, in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &BufferEntry)> {
        self.entries.iter()
    }

    /// Writes a key. `must_not_exist` applies only to its first write, because later writes see the
    /// transaction's own value. A caller that sets the flag has checked that no earlier write of the key
    /// lacks the flag.
    fn write(&mut self, key: Bytes, value: Option<Bytes>, must_not_exist: bool, is_dependent: bool) {
        let entry = BufferEntry { value, must_not_exist, is_dependent, undo_position: self.savepoint() };
        self.size_bytes += size_of(&key, &entry);
        let before = match self.entries.entry(key.clone()) {
            Entry::Vacant(slot) => {
                let may_inherit = (!must_not_exist && self.flushed_inserts.contains(&key))
                    || (is_dependent && self.flushed_independent.contains(&key));
                let flushed = if may_inherit { self.versions.get(&key, u64::MAX) } else { None };
                slot.insert(match flushed {
                    Some(flushed) => entry.replacing(&BufferEntry::decode(flushed)),
                    None => entry,
                });
                None
            }
            Entry::Occupied(mut slot) => {
                let entry = entry.replacing(slot.get());
                Some(slot.insert(entry))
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

fn log_key(position: usize) -> [u8; 8] {
    (position as u64).to_be_bytes()
}

/// Returns a page of the values that the runs of a buffer had at the savepoint `below`.
fn flushed_page(
    versions: &RunSet,
    range: &KeyRange,
    reverse: bool,
    limit: usize,
    below: u64,
) -> Page<Option<Bytes>> {
    let (records, last) = versions.page(range, reverse, limit, below);
    (records.into_iter().map(|(key, payload)| (key, BufferEntry::decode(payload).value)).collect(), last)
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

    fn scan(
        buffer: &MemBuffer,
        range: &KeyRange,
        reverse: bool,
        savepoint: usize,
    ) -> Vec<(Bytes, Option<Bytes>)> {
        let mut writes = Vec::new();
        let mut rest = Some(range.clone());
        while let Some(range) = rest {
            let (page, last) = buffer.page(&range, reverse, 2, savepoint);
            writes.extend(page);
            rest = range_after(&range, last, reverse);
        }
        writes
    }

    fn written_since(buffer: &MemBuffer, mut position: usize) -> Vec<Bytes> {
        let mut written = Vec::new();
        while position < buffer.savepoint() {
            let (keys, next) = buffer.written_from(position, |_| true).unwrap();
            written.extend(keys);
            position = next;
        }
        written
    }

    #[test]
    fn spilled_writes_are_taken_once() {
        let mut buffer = MemBuffer::default();
        let private = KeyRange::prefix(b"p");
        buffer.put(b("p1"), b("1"));
        buffer.delete(b("p2"));
        let savepoint = buffer.savepoint();
        buffer.put(b("q"), b("2"));
        buffer.flush(&SpillConfig::tiny());
        let taken = buffer.take(&private);
        assert!(!buffer.is_empty() && buffer.take(&private).is_empty());
        let page = taken.page(&KeyRange::default(), false, 10).unwrap();
        assert_eq!(page, (vec![(b("p1"), Some(b("1"))), (b("p2"), None)], None));
        buffer.rollback_to(savepoint);
        assert!(buffer.is_empty());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn spilling_changes_no_read(steps in proptest::collection::vec((0u8..16, 0u8..6, 0usize..60), 0..80)) {
            let mut plain = MemBuffer::default();
            let mut spilling = MemBuffer::default();
            let config = SpillConfig::tiny();
            for (action, key, number) in steps {
                let key = Bytes::from(vec![key]);
                let value = Bytes::from(vec![number as u8; number]);
                let apply = |buffer: &mut MemBuffer| {
                    match action {
                        0..=2 => buffer.put(key.clone(), value.clone()),
                        3..=5 => return buffer.insert(key.clone(), value.clone(), number < 20).is_ok(),
                        6..=8 => buffer.delete(key.clone()),
                        9 | 10 => buffer.write_dependent(key.clone(), Some(value.clone())),
                        11 => buffer.rollback_to(buffer.savepoint().saturating_sub(number / 5)),
                        _ => {}
                    }
                    true
                };
                prop_assert_eq!(apply(&mut plain), apply(&mut spilling));
                if action >= 13 {
                    spilling.flush(&config);
                }
                if matches!(action, 12 | 13) {
                    while let Some(job) = spilling.versions.next_job(&config).or(spilling.log.next_job(&config)) {
                        spilling.install(&job.run_blocking().unwrap(), &config);
                    }
                }
                let newest = |buffer: &MemBuffer| {
                    buffer.newest(&key).map(|entry| (entry.value.clone(), entry.must_not_exist, entry.is_dependent))
                };
                prop_assert_eq!(newest(&plain), newest(&spilling));
                prop_assert_eq!((plain.savepoint(), plain.is_empty()), (spilling.savepoint(), spilling.is_empty()));
                prop_assert!(plain.size_bytes() <= spilling.size_bytes());
            }
            for at in 0..=plain.savepoint() {
                prop_assert_eq!(written_since(&plain, at), written_since(&spilling, at));
                for key in 0u8..6 {
                    prop_assert_eq!(plain.get_at(&[key], at), spilling.get_at(&[key], at));
                }
                for (range, reverse) in [(KeyRange::default(), false), (KeyRange::new(vec![2u8], vec![5u8]), true)] {
                    prop_assert_eq!(scan(&plain, &range, reverse, at), scan(&spilling, &range, reverse, at));
                    prop_assert_eq!(plain.has_writes_in(&range, at), spilling.has_writes_in(&range, at));
                }
            }
        }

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
