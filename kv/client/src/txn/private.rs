//! Session-private keys, stored in this process instead of the cluster and dropped with the session.
//!
//! A client may have one such range ([`Client::with_private_range`](crate::Client::with_private_range)).
//! Transactions write to it as usual, with savepoints and rollback, but commits go to memory. There are no
//! other writers, so nothing is locked and only the latest version of each key is stored.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use bytes::Bytes;
use parking_lot::RwLock;

use crate::error::Result;
use crate::spill::range_after;
use crate::txn::membuffer::TakenWrites;
use crate::txn::{KeyRange, KvPair};

/// Memory overhead of an entry beyond its key and value: the tree node and allocator overhead.
const ENTRY_OVERHEAD_BYTES: usize = 120;
/// Maximum number of committed writes that are applied in one step.
const PAGE_WRITES_MAX: usize = 4096;

/// The committed pairs of a private range.
#[derive(Debug)]
pub struct PrivateKeys {
    range: KeyRange,
    state: RwLock<PrivateState>,
}

#[derive(Debug, Default)]
struct PrivateState {
    pairs: BTreeMap<Bytes, Bytes>,
    /// The open key prefixes.
    prefixes: BTreeSet<Bytes>,
    memory_bytes: usize,
}

impl PrivateKeys {
    pub(crate) fn new(range: KeyRange) -> Self {
        PrivateKeys { range, state: RwLock::default() }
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
        self.state.write().prefixes.insert(prefix.into());
    }

    /// Deletes all keys with this prefix, and discards any that a running transaction commits later.
    pub fn close(&self, prefix: &[u8]) {
        let mut state = self.state.write();
        state.prefixes.remove(prefix);
        let KeyRange { start, end } = KeyRange::prefix(prefix);
        let mut removed = state.pairs.split_off(&start);
        let mut tail = removed.split_off(&end);
        state.pairs.append(&mut tail);
        state.memory_bytes -= removed.iter().map(|(key, value)| size_of(key, value)).sum::<usize>();
    }

    /// Returns the approximate memory usage.
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        self.state.read().memory_bytes
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Bytes> {
        self.state.read().pairs.get(key).cloned()
    }

    /// Returns up to `limit` pairs from the start of a range, or from its end if `reverse` is set.
    pub(crate) fn page(&self, range: &KeyRange, reverse: bool, limit: usize, key_only: bool) -> Vec<KvPair> {
        if range.is_empty() {
            return Vec::new();
        }
        let state = self.state.read();
        let end = if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(&range.end[..]) };
        let pairs = state.pairs.range::<[u8], _>((Bound::Included(&range.start[..]), end));
        let pair = |(key, value): (&Bytes, &Bytes)| KvPair {
            key: key.clone(),
            value: if key_only { Bytes::new() } else { value.clone() },
        };
        match reverse {
            false => pairs.take(limit).map(pair).collect(),
            true => pairs.rev().take(limit).map(pair).collect(),
        }
    }

    /// Applies the writes of a committed transaction.
    pub(crate) fn install(&self, writes: &TakenWrites) {
        if let Err(error) = self.apply_pages(writes) {
            tracing::error!(%error, "committed writes to temporary tables are lost");
        }
    }

    fn apply_pages(&self, writes: &TakenWrites) -> Result<()> {
        let mut rest = (!writes.is_empty()).then(KeyRange::default);
        while let Some(range) = rest {
            let (page, last) = writes.page(&range, false, PAGE_WRITES_MAX)?;
            self.apply(page);
            rest = range_after(&range, last, false);
        }
        Ok(())
    }

    fn apply(&self, writes: Vec<(Bytes, Option<Bytes>)>) {
        let mut state = self.state.write();
        for (key, value) in writes {
            let old = match value {
                Some(value) => {
                    let before =
                        state.prefixes.range::<[u8], _>((Bound::Unbounded, Bound::Included(&key[..])));
                    if !before.last().is_some_and(|prefix| key.starts_with(prefix)) {
                        continue;
                    }
                    state.memory_bytes += size_of(&key, &value);
                    state.pairs.insert(key.clone(), value)
                }
                None => state.pairs.remove(&key),
            };
            state.memory_bytes -= old.map_or(0, |old| size_of(&key, &old));
        }
    }
}

fn size_of(key: &Bytes, value: &Bytes) -> usize {
    key.len() + value.len() + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_prefix_is_deleted_and_ignores_writes() {
        let keys = PrivateKeys::new(KeyRange::prefix(b"p"));
        let write = |key: &'static str| (Bytes::from_static(key.as_bytes()), Some(Bytes::from_static(b"v")));
        keys.open(&b"p1"[..]);
        keys.open(&b"p2"[..]);
        keys.apply(vec![write("p1a"), write("p1b"), write("p2a"), write("p3a")]);
        let all = |reverse| {
            let pairs = keys.page(&KeyRange::prefix(b"p"), reverse, 9, true).into_iter();
            pairs.map(|pair| String::from_utf8(pair.key.to_vec()).unwrap()).collect::<Vec<_>>()
        };
        assert_eq!(all(false), ["p1a", "p1b", "p2a"]);
        keys.close(b"p1");
        keys.apply(vec![write("p1c"), (Bytes::from_static(b"p2x"), None)]);
        assert_eq!(all(true), ["p2a"]);
        keys.close(b"p2");
        assert_eq!(keys.memory_bytes(), 0);
    }
}
