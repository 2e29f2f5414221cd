//! Session-private keys, stored in this process instead of the cluster and dropped with the session.
//!
//! A client may have one such range ([`Client::with_private_range`](crate::Client::with_private_range)).
//! Transactions write to it as usual, with savepoints and rollback, but commits go to [spilling
//! maps](crate::spill). There are no other writers, so nothing is locked and only the latest version of each
//! key is stored.
//!
//! The contents are the maps overlaid with the *pending* commits, within the open prefixes. A commit only
//! becomes pending, which cannot fail, so a full disk never leaves half a transaction. *Settling* then moves
//! its writes into the maps, and may stop and resume at any point.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use rutile_base::MemoryBudget;
use rutile_proto::key::KeyRange;

use crate::error::Result;
use crate::spill::{Page, SpillConfig, SpillMap, entries_in, merge_pages, range_after};
use crate::txn::membuffer::TakenWrites;

/// The committed pairs of a private range.
#[derive(Debug)]
pub struct PrivateKeys {
    range: KeyRange,
    config: SpillConfig,
    budget: Arc<MemoryBudget>,
    state: RwLock<PrivateState>,
}

#[derive(Debug, Default)]
struct PrivateState {
    /// The pairs of each open prefix.
    tables: BTreeMap<Bytes, SpillMap>,
    /// The pending commits, oldest first, each with the range of the writes that are yet to be moved.
    pending: VecDeque<(TakenWrites, KeyRange)>,
    /// The prefixes whose maps have changed since they could last spill.
    changed: BTreeSet<Bytes>,
}

impl PrivateState {
    /// Returns the open prefix that `key` starts with, and its map.
    fn table_of(&self, key: &[u8]) -> Option<(&Bytes, &SpillMap)> {
        let mut before = self.tables.range::<[u8], _>((Bound::Unbounded, Bound::Included(key)));
        before.next_back().filter(|(prefix, _)| key.starts_with(prefix))
    }

    /// Returns a page of `range`, which lies within the prefix of `table`.
    fn page(&self, table: &SpillMap, range: &KeyRange, reverse: bool, limit: usize) -> Result<Page<Bytes>> {
        let (pairs, last) = table.page(range, reverse, limit);
        table.check()?;
        if self.pending.is_empty() {
            return Ok((pairs, last));
        }
        let mut page: Page<Option<Bytes>> =
            (pairs.into_iter().map(|(key, value)| (key, Some(value))).collect(), last);
        for (writes, _) in &self.pending {
            page = merge_pages(writes.page(range, reverse, limit)?, page, reverse, limit);
        }
        Ok((page.0.into_iter().filter_map(|(key, value)| Some((key, value?))).collect(), page.1))
    }

    /// Moves at most `limit` writes of the oldest pending commit into the maps.
    fn move_page(&mut self, limit: usize) -> Result<()> {
        let Some((writes, range)) = self.pending.front_mut() else { return Ok(()) };
        let (page, last) = writes.page(range, false, limit)?;
        match range_after(range, last, false) {
            Some(rest) => *range = rest,
            None => drop(self.pending.pop_front()),
        }
        for (key, value) in page {
            let bounds = (Bound::Unbounded, Bound::Included(&key[..]));
            let before = self.tables.range_mut::<[u8], _>(bounds).next_back();
            let Some((prefix, table)) = before.filter(|(prefix, _)| key.starts_with(prefix)) else {
                continue;
            };
            match value {
                Some(value) => table.put(key, value),
                None => table.delete(&key),
            }
            self.changed.insert(prefix.clone());
        }
        Ok(())
    }
}

impl PrivateKeys {
    pub(crate) fn new(range: KeyRange, budget: Arc<MemoryBudget>) -> Self {
        PrivateKeys { range, config: SpillConfig::default(), budget, state: RwLock::default() }
    }

    pub(crate) fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Returns whether `key` is in the private range.
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        self.range.contains(key)
    }

    /// Starts storing keys with this prefix, until [`PrivateKeys::close`].
    pub fn open(&self, prefix: impl Into<Bytes>) {
        self.state.write().tables.entry(prefix.into()).or_insert_with(|| SpillMap::in_budget(&self.budget));
    }

    /// Deletes all keys with this prefix, and discards any that a running transaction commits later.
    pub fn close(&self, prefix: &[u8]) {
        let mut state = self.state.write();
        state.tables.remove(prefix);
        state.changed.remove(prefix);
        if state.tables.is_empty() {
            state.pending.clear();
        }
    }

    /// Returns the value of `key`. Fails if a spill file cannot be read.
    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let state = self.state.read();
        let Some((_, table)) = state.table_of(key) else { return Ok(None) };
        for (writes, _) in state.pending.iter().rev() {
            if let Some(value) = writes.get(key)? {
                return Ok(value);
            }
        }
        let value = table.get(key).as_deref().cloned();
        table.check().map(|()| value)
    }

    /// Returns at most `limit` pairs from the start of a range, or from its end if `reverse` is set. Fails if
    /// a spill file cannot be read.
    pub(crate) fn page(&self, range: &KeyRange, reverse: bool, limit: usize) -> Result<Page<Bytes>> {
        if range.is_empty() {
            return Ok((Vec::new(), None));
        }
        let state = self.state.read();
        let first = state.table_of(&range.start).map_or(&range.start, |(prefix, _)| prefix);
        let mut tables = entries_in(&state.tables, &KeyRange::new(first.clone(), range.end.clone()));
        while let Some((prefix, table)) = if reverse { tables.next_back() } else { tables.next() } {
            let part = KeyRange::prefix(prefix).intersection(&range.start, &range.end);
            let (pairs, mut last) = state.page(table, &part, reverse, limit)?;
            if last.is_none() && tables.clone().next().is_some() {
                last = pairs.last().map(|(key, _)| key.clone());
            }
            if last.is_some() || !pairs.is_empty() {
                return Ok((pairs, last));
            }
        }
        Ok((Vec::new(), None))
    }

    /// Makes the writes of a committed transaction visible, and then tries to settle them.
    pub(crate) async fn commit(&self, writes: TakenWrites) {
        if writes.is_empty() {
            return;
        }
        self.state.write().pending.push_back((writes, KeyRange::default()));
        if let Err(error) = Box::pin(self.settle()).await {
            tracing::debug!(%error, "committed writes to temporary tables stay pending");
        }
    }

    pub(super) fn is_settled(&self) -> bool {
        let state = self.state.read();
        state.pending.is_empty() && state.changed.is_empty()
    }

    /// Moves the pending commits into the maps, and spills the maps. Cancel-safe.
    pub(super) async fn settle(&self) -> Result<()> {
        loop {
            let changed: Vec<Bytes> = self.state.read().changed.iter().cloned().collect();
            for prefix in changed {
                self.spill_if_needed(&prefix).await?;
                self.state.write().changed.remove(&prefix);
            }
            if self.is_settled() {
                return Ok(());
            }
            self.state.write().move_page(self.config.chunk_keys)?;
            let has_more = !self.state.read().pending.is_empty();
            if has_more {
                tokio::task::yield_now().await;
            }
        }
    }

    /// Like [`SpillMap::spill_if_needed`], but holds no lock while it writes.
    async fn spill_if_needed(&self, prefix: &[u8]) -> Result<()> {
        let config = &self.config;
        if self.with_table(prefix, |table| table.update_charge(config)) == Some(true) {
            self.with_table(prefix, |table| table.flush(config));
            while let Some(job) = self.with_table(prefix, |table| table.next_job(config)).flatten() {
                let done = job.run().await?;
                self.with_table(prefix, |table| table.install(done, config));
            }
            self.with_table(prefix, |table| table.update_charge(config));
        }
        Ok(())
    }

    fn with_table<T>(&self, prefix: &[u8], action: impl FnOnce(&mut SpillMap) -> T) -> Option<T> {
        self.state.write().tables.get_mut(prefix).map(action)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::txn::membuffer::MemBuffer;

    fn scan(keys: &PrivateKeys, reverse: bool) -> Vec<(Bytes, Bytes)> {
        let mut pairs = Vec::new();
        let mut rest = Some(keys.range().clone());
        while let Some(range) = rest {
            let (page, last) = keys.page(&range, reverse, 3).unwrap();
            pairs.extend(page);
            rest = range_after(&range, last, reverse);
        }
        pairs
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn reads_match_a_map_however_far_commits_are_settled(
            commits in prop::collection::vec(
                (prop::collection::vec((0u8..3, 0u8..6, any::<Option<u8>>()), 1..12), any::<bool>(), 0usize..4),
                1..8,
            ),
        ) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let config = SpillConfig::tiny();
            let keys = PrivateKeys { config, ..PrivateKeys::new(KeyRange::prefix(b"p"), MemoryBudget::new(usize::MAX)) };
            let mut model = BTreeMap::<Bytes, Bytes>::new();
            keys.open(vec![b'p', 0]);
            keys.open(vec![b'p', 2]);
            for (writes, is_large, steps) in commits {
                let mut buffer = MemBuffer::default();
                for (table, row, value) in writes {
                    let key = Bytes::from(vec![b'p', table, row]);
                    model.remove(&key);
                    if let Some(value) = value {
                        model.insert(key.clone(), Bytes::from(vec![value]));
                        buffer.put(key, Bytes::from(vec![value]));
                    } else {
                        buffer.delete(key);
                    }
                }
                model.retain(|key, _| key[1] != 1);
                if is_large {
                    buffer.flush(&config);
                }
                let writes = buffer.take(keys.range());
                if steps == 3 {
                    runtime.block_on(keys.commit(writes));
                    prop_assert!(keys.is_settled());
                } else {
                    keys.state.write().pending.push_back((writes, KeyRange::default()));
                    keys.state.write().move_page(steps + 1).unwrap();
                }
                for key in (0u8..18).map(|number| Bytes::from(vec![b'p', number / 6, number % 6])) {
                    prop_assert_eq!(keys.get(&key).unwrap(), model.get(&key).cloned());
                }
                let mut expected: Vec<(Bytes, Bytes)> = model.clone().into_iter().collect();
                prop_assert_eq!(scan(&keys, false), expected.clone());
                expected.reverse();
                prop_assert_eq!(scan(&keys, true), expected);
            }
            keys.close(b"p\0");
            model.retain(|key, _| key[1] != 0);
            prop_assert_eq!(scan(&keys, false), model.into_iter().collect::<Vec<_>>());
        }
    }
}
