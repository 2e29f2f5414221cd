//! An ordered map of any size.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;

use bytes::Bytes;
use rutile_base::MemoryBudget;
use rutile_proto::key::KeyRange;

use super::filter::FilteredWriter;
use super::run_set::{Job, Merged, RunSet};
use super::{MemoryCharge, Page, Record, SpillConfig, merge_pages, tree_page};
use crate::error::Result;

/// An ordered map that spills to local disk when its owner asks it to. It allocates nothing until it is used.
///
/// A read that fails finds nothing, so the owner must call [`SpillMap::check`] before it relies on its reads.
#[derive(Debug)]
pub struct SpillMap<V = Bytes> {
    /// `None` hides the key's records in the runs.
    memtable: BTreeMap<Bytes, Option<V>>,
    memtable_bytes: usize,
    /// The sequence number of a record is the number of earlier flushes.
    runs: RunSet,
    charge: MemoryCharge,
}

impl<V> Default for SpillMap<V> {
    fn default() -> Self {
        SpillMap {
            memtable: BTreeMap::new(),
            memtable_bytes: 0,
            runs: RunSet::new(false),
            charge: MemoryCharge::default(),
        }
    }
}

impl<V: Record> SpillMap<V> {
    /// Memory usage of an entry beyond its key and value: its part of a tree node, and allocator overhead.
    const ENTRY_OVERHEAD_BYTES: usize = size_of::<(Bytes, Option<V>)>() * 3 / 2 + 32;

    /// Creates a map that is charged to `budget` instead of that of the process.
    pub(crate) fn in_budget(budget: &Arc<MemoryBudget>) -> Self {
        SpillMap { charge: MemoryCharge::in_budget(budget), ..SpillMap::default() }
    }

    /// Returns the value of `key`.
    #[must_use]
    pub fn get(&self, key: &[u8]) -> Option<Cow<'_, V>> {
        match self.memtable.get(key) {
            Some(value) => value.as_ref().map(Cow::Borrowed),
            None => spilled_value(&self.runs, key).map(Cow::Owned),
        }
    }

    /// Like [`SpillMap::get`], for a key that will be inserted if it is absent. Its absence is noted in the
    /// memtable, so that no lookup searches the runs for it again before the next flush.
    pub(crate) fn get_before_insert(&mut self, key: &[u8]) -> Option<Cow<'_, V>> {
        if self.runs.is_empty() {
            return self.get(key);
        }
        match self.memtable.entry(Bytes::copy_from_slice(key)) {
            Entry::Occupied(entry) => entry.into_mut().as_ref().map(Cow::Borrowed),
            Entry::Vacant(entry) => {
                let value = spilled_value::<V>(&self.runs, key);
                if value.is_none() {
                    self.memtable_bytes += Self::ENTRY_OVERHEAD_BYTES + key.len();
                    entry.insert(None);
                }
                value.map(Cow::Owned)
            }
        }
    }

    /// Sets the value of `key`. The memory usage assumes that neither is a slice of a larger buffer.
    pub fn put(&mut self, key: Bytes, value: V) {
        self.set(key, Some(value));
    }

    /// Removes `key`, if it exists.
    pub fn delete(&mut self, key: &[u8]) {
        if self.runs.may_contain(key) {
            self.set(Bytes::copy_from_slice(key), None);
        } else if let Some(old) = self.memtable.remove(key) {
            self.memtable_bytes -= Self::ENTRY_OVERHEAD_BYTES + key.len() + old.memory_bytes();
        }
    }

    /// Changes the value of `key`, if it exists.
    pub fn update(&mut self, key: &[u8], change: impl FnOnce(&mut V)) {
        match self.memtable.get_mut(key) {
            Some(Some(value)) => {
                self.memtable_bytes -= value.memory_bytes();
                change(value);
                self.memtable_bytes += value.memory_bytes();
            }
            Some(None) => {}
            None => {
                if let Some(mut value) = spilled_value::<V>(&self.runs, key) {
                    change(&mut value);
                    self.put(Bytes::copy_from_slice(key), value);
                }
            }
        }
    }

    /// Sets the value of `key` to one that depends on the old value, with a single search of the memtable.
    pub(crate) fn upsert(&mut self, key: Bytes, new_value: impl FnOnce(Option<V>) -> V) {
        let (old, slot) = match self.memtable.entry(key) {
            Entry::Occupied(entry) => {
                self.memtable_bytes -= entry.get().memory_bytes();
                let slot = entry.into_mut();
                (slot.take(), slot)
            }
            Entry::Vacant(entry) => {
                self.memtable_bytes += Self::ENTRY_OVERHEAD_BYTES + entry.key().len();
                let old = spilled_value::<V>(&self.runs, entry.key());
                (old, entry.insert(None))
            }
        };
        let value = new_value(old);
        self.memtable_bytes += value.memory_bytes();
        *slot = Some(value);
    }

    fn set(&mut self, key: Bytes, value: Option<V>) {
        let key_bytes = Self::ENTRY_OVERHEAD_BYTES + key.len();
        self.memtable_bytes += key_bytes + value.memory_bytes();
        if let Some(old) = self.memtable.insert(key, value) {
            self.memtable_bytes -= key_bytes + old.memory_bytes();
        }
    }

    /// Returns at most `limit` entries, which is at least 1, from the start of a range, or from its end if
    /// `reverse` is set. [`range_after`](super::range_after) returns the range of the next page.
    #[must_use]
    pub fn page(&self, range: &KeyRange, reverse: bool, limit: usize) -> Page<V> {
        if self.runs.is_empty() {
            return tree_page(&self.memtable, range, reverse, limit, Option::clone);
        }
        let resident = tree_page(&self.memtable, range, reverse, limit, |value| Some(value.clone()));
        let (records, last) = self.runs.page(range, reverse, limit, u64::MAX);
        let spilled = records.into_iter().map(|(key, payload)| (key, Option::<V>::decode(payload))).collect();
        let (entries, last) = merge_pages(resident, (spilled, last), reverse, limit);
        (entries.into_iter().filter_map(|(key, value)| Some((key, value?))).collect(), last)
    }

    /// Iterates in key order over the entries that were written since the last flush.
    pub fn resident(&self) -> impl Iterator<Item = (&Bytes, &V)> {
        self.memtable.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)))
    }

    /// Returns the approximate memory usage of the entries that were written since the last flush.
    #[must_use]
    pub fn memtable_bytes(&self) -> usize {
        self.memtable_bytes
    }

    /// Returns the approximate memory usage.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.memtable_bytes + self.runs.memory_bytes()
    }

    /// Returns whether any entry was flushed.
    #[must_use]
    pub fn is_spilled(&self) -> bool {
        !self.runs.is_empty()
    }

    /// Checks that all reads so far were complete.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a read has ever failed.
    pub fn check(&self) -> Result<()> {
        self.runs.check()
    }

    /// Turns the memtable into a run, without I/O. The owner should then run [jobs](SpillMap::next_job).
    pub fn flush(&mut self, config: &SpillConfig) {
        if self.memtable.is_empty() {
            return;
        }
        let mut writer = FilteredWriter::new(config, self.memtable.len());
        let seq = self.runs.end();
        for (key, value) in std::mem::take(&mut self.memtable) {
            writer.add(&key, seq, |out| value.encode(out));
        }
        self.runs.push(writer, seq + 1, config);
        self.memtable_bytes = 0;
    }

    /// Returns the next job that is due. The map stays usable while it runs.
    #[must_use]
    pub fn next_job(&self, config: &SpillConfig) -> Option<Job> {
        self.runs.next_job(config)
    }

    /// Applies the result of a job. It is ignored if it is outdated.
    pub fn install(&mut self, done: Merged, config: &SpillConfig) {
        self.runs.install(&done, config);
    }

    /// Returns a cheap snapshot of the map as of its last flush.
    #[must_use]
    pub fn frozen(&self) -> SpillMap<V> {
        self.frozen_since(0)
    }

    /// Like [`SpillMap::frozen`], but it may lack the entries that have not changed since [`RunSet::end`] was
    /// `seq`.
    pub(crate) fn frozen_since(&self, seq: u64) -> SpillMap<V> {
        SpillMap { runs: self.runs.since(seq), ..SpillMap::default() }
    }

    pub(crate) fn runs_mut(&mut self) -> &mut RunSet {
        &mut self.runs
    }

    pub(crate) fn runs(&self) -> &RunSet {
        &self.runs
    }

    /// Charges the map to the memory budget of the process, and spills it if it is too large. Cancel-safe.
    ///
    /// # Errors
    ///
    /// Returns `Error::Spill` if a file cannot be written, which leaves the contents intact, or if a read has
    /// ever failed.
    pub async fn spill_if_needed(&mut self, config: &SpillConfig) -> Result<()> {
        if self.update_charge(config) {
            self.flush(config);
            while let Some(job) = self.next_job(config) {
                let done = Box::pin(job.run()).await?;
                self.install(done, config);
            }
            self.update_charge(config);
        }
        self.check()
    }

    /// Like [`SpillMap::spill_if_needed`], but writes on this thread. That suits only a small threshold.
    ///
    /// # Errors
    ///
    /// Fails as [`SpillMap::spill_if_needed`] does.
    pub fn spill_blocking(&mut self, config: &SpillConfig) -> Result<()> {
        if self.update_charge(config) {
            self.flush(config);
            while let Some(job) = self.next_job(config) {
                self.install(job.run_blocking()?, config);
            }
            self.update_charge(config);
        }
        self.check()
    }

    /// Charges the current memory usage, and returns whether to spill.
    pub(crate) fn update_charge(&mut self, config: &SpillConfig) -> bool {
        let memory_bytes = self.memory_bytes();
        let unwritten_bytes = self.runs.unwritten_bytes(config);
        self.charge.update(config, memory_bytes, self.memtable_bytes + unwritten_bytes)
    }
}

fn spilled_value<V: Record>(runs: &RunSet, key: &[u8]) -> Option<V> {
    runs.get(key, u64::MAX).and_then(Option::<V>::decode)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::spill::range_after;

    fn scan(map: &SpillMap, range: KeyRange, reverse: bool, limit: usize) -> Vec<(Bytes, Bytes)> {
        let mut entries = Vec::new();
        let mut rest = Some(range);
        while let Some(range) = rest {
            let (page, last) = map.page(&range, reverse, limit);
            assert!(page.len() <= limit);
            entries.extend(page);
            rest = range_after(&range, last, reverse);
        }
        entries
    }

    #[tokio::test]
    async fn memory_stays_bounded_with_files() {
        let config =
            SpillConfig { threshold_bytes: 32 << 10, block_bytes: 1024, fan_in: 4, ..SpillConfig::default() };
        let entry =
            |number: u32| (Bytes::from(number.to_be_bytes().to_vec()), Bytes::from(vec![number as u8; 200]));
        let mut map = SpillMap::<Bytes>::default();
        for step in 0..5000 {
            let (key, value) = entry(step * 1237 % 5000);
            map.put(key, value);
            map.spill_if_needed(&config).await.unwrap();
            assert!(map.memory_bytes() < 128 << 10, "{} bytes", map.memory_bytes());
        }
        assert!(map.runs.size_bytes() > 900_000);
        assert_eq!(scan(&map, KeyRange::default(), false, 700), (0..5000).map(entry).collect::<Vec<_>>());
        assert_eq!(map.get(&entry(77).0).map(Cow::into_owned), Some(entry(77).1));
        map.check().unwrap();
    }

    #[test]
    fn key_to_insert_is_looked_up_in_the_runs_once() {
        let mut map = SpillMap::<Bytes>::default();
        let value = Bytes::from_static(b"value");
        map.put(Bytes::from_static(b"old"), value.clone());
        map.flush(&SpillConfig::tiny());
        assert_eq!(map.get_before_insert(b"old").as_deref(), Some(&value));
        assert_eq!(map.memtable_bytes(), 0);
        assert!(map.get_before_insert(b"new").is_none());
        assert_eq!(map.memtable.get(&b"new"[..]), Some(&None));
        let noted_bytes = map.memtable_bytes();
        map.upsert(Bytes::from_static(b"new"), |old| old.unwrap_or_else(|| value.clone()));
        assert_eq!(map.get_before_insert(b"new").as_deref(), Some(&value));
        assert_eq!(map.memtable_bytes(), noted_bytes + value.len());
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(128))]

        #[test]
        fn behaves_like_a_tree(
            steps in prop::collection::vec((0u8..11, prop::collection::vec(0u8..3, 0..3), 0usize..90), 0..120),
            limit in 1usize..6,
        ) {
            let config = SpillConfig::tiny();
            let mut map = SpillMap::<Bytes>::default();
            let mut model = BTreeMap::<Bytes, Bytes>::new();
            for (action, key, len) in steps {
                let key = Bytes::from(key);
                let value = Bytes::from(vec![len as u8; len]);
                match action {
                    0..=4 => {
                        map.put(key.clone(), value.clone());
                        model.insert(key.clone(), value);
                    }
                    5 | 6 => {
                        map.delete(&key);
                        model.remove(&key);
                    }
                    7 => {
                        map.update(&key, |old| old.truncate(len));
                        model.entry(key.clone()).and_modify(|old| old.truncate(len));
                    }
                    8 => map.flush(&config),
                    9 => {
                        let found = map.get_before_insert(&key).map(Cow::into_owned);
                        prop_assert_eq!(found, model.get(&key).cloned());
                    }
                    _ => map.spill_blocking(&config).unwrap(),
                }
                prop_assert_eq!(map.get(&key).map(Cow::into_owned), model.get(&key).cloned());
            }
            for range in [KeyRange::default(), KeyRange::new(vec![0u8, 1], vec![2u8])] {
                let mut expected: Vec<(Bytes, Bytes)> =
                    model.clone().into_iter().filter(|(key, _)| range.contains(key)).collect();
                prop_assert_eq!(scan(&map, range.clone(), false, limit), expected.clone());
                expected.reverse();
                prop_assert_eq!(scan(&map, range, true, limit), expected);
            }
        }
    }
}
