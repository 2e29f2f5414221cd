//! Ordered maps that spill to local disk, as small log-structured merge trees (O'Neil et al., 1996).
//!
//! Writes go to a tree in memory, the *memtable*. A *flush* serializes it into an immutable sorted
//! [run](rutile_runs), which is still in memory. [Jobs](Job) then write runs to [spill
//! files](rutile_base::spill) and merge them. A flush does no I/O and a job needs no access to the map, so an
//! owner never holds a mutex while it writes, and a job that fails or is cancelled loses nothing.
//!
//! Reads are synchronous and return no error. One that fails finds nothing, and makes [`SpillMap::check`]
//! fail from then on. The owner must call that before it reveals or commits anything that it has computed
//! from its reads.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use rutile_base::memory::{self, MemoryBudget, MemoryTracker, Reservation};
use rutile_proto::key::KeyRange;

use crate::error::Error;

mod filter;
mod map;
mod run_set;

pub(crate) use self::filter::FilteredWriter;
pub use self::map::SpillMap;
pub(crate) use self::run_set::RunSet;
pub use self::run_set::{Job, Merged};

/// Memory usage from which a map is charged to the budget of the process.
const CHARGED_BYTES_MIN: usize = 64 << 10;
/// Size below which a lack of memory does not cause a spill.
const SPILL_BYTES_MIN: usize = 1 << 20;

/// When and how to spill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SpillConfig {
    /// Size of the memtable above which it spills. It spills earlier if the process is short of memory.
    pub threshold_bytes: usize,
    /// Size of the blocks in which runs are read.
    pub block_bytes: usize,
    /// Number of runs that a merge combines. At least 2.
    pub fan_in: usize,
    /// Number of keys that a large transaction commits or releases in one step.
    pub chunk_keys: usize,
    /// Number of range locks above which a transaction merges them.
    pub range_locks_max: usize,
    /// Whether runs go to files. Otherwise, neither files, threads nor the memory budget are used.
    pub on_disk: bool,
}

impl Default for SpillConfig {
    fn default() -> Self {
        SpillConfig {
            threshold_bytes: (memory::limit_bytes() / 64).clamp(4 << 20, 64 << 20),
            block_bytes: 8 << 10,
            fan_in: 8,
            chunk_keys: 8192,
            range_locks_max: 32_768,
            on_disk: true,
        }
    }
}

impl SpillConfig {
    /// Returns a deterministic configuration for tests, with which everything spills at once, but stays in
    /// memory.
    #[must_use]
    pub const fn tiny() -> Self {
        SpillConfig {
            threshold_bytes: 0,
            block_bytes: 64,
            fan_in: 2,
            chunk_keys: 1,
            range_locks_max: usize::MAX,
            on_disk: false,
        }
    }

    /// Lowers the threshold, and with it the size of the Bloom filters, to suit a budget of `limit_bytes`.
    pub(crate) fn fit_into(&mut self, limit_bytes: usize) {
        self.threshold_bytes = self.threshold_bytes.min((limit_bytes / 16).max(SPILL_BYTES_MIN));
    }

    /// Returns the size that the Bloom filters of one map may have together.
    fn filter_bytes_max(&self) -> usize {
        (self.threshold_bytes / 4 * 3).max(4 << 10)
    }
}

/// A charge to a memory budget. By default that is the process's, and the charge costs nothing while the
/// usage is small.
#[derive(Debug, Default)]
pub(crate) struct MemoryCharge(Option<Reservation>);

impl MemoryCharge {
    pub fn in_budget(budget: &Arc<MemoryBudget>) -> Self {
        MemoryCharge(Some(Arc::new(MemoryTracker::with_budget(budget, usize::MAX)).reserve()))
    }

    /// Records a usage of `memory_bytes`, and returns whether to spill, which would free `spillable_bytes`.
    pub fn update(&mut self, config: &SpillConfig, memory_bytes: usize, spillable_bytes: usize) -> bool {
        let is_charged = config.on_disk && (self.0.is_some() || memory_bytes >= CHARGED_BYTES_MIN);
        let fits =
            !is_charged || self.0.get_or_insert_with(Reservation::in_process).resize_or_spill(memory_bytes);
        spillable_bytes > config.threshold_bytes || (!fits && spillable_bytes >= SPILL_BYTES_MIN)
    }
}

/// A value that can be stored in a run.
pub trait Record: Clone + Send + Sync + 'static {
    /// Appends the serialized value to `out`.
    fn encode(&self, out: &mut Vec<u8>);

    /// Restores a value from exactly the bytes that [`Record::encode`] has appended.
    fn decode(bytes: Bytes) -> Self;

    /// Returns the size of the heap memory that the value owns.
    fn memory_bytes(&self) -> usize;
}

impl Record for Bytes {
    fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(self);
    }

    fn decode(bytes: Bytes) -> Self {
        bytes
    }

    fn memory_bytes(&self) -> usize {
        self.len()
    }
}

impl<V: Record> Record for Option<V> {
    fn encode(&self, out: &mut Vec<u8>) {
        out.push(u8::from(self.is_some()));
        if let Some(value) = self {
            value.encode(out);
        }
    }

    fn decode(mut bytes: Bytes) -> Self {
        (bytes.get_u8() != 0).then(|| V::decode(bytes))
    }

    fn memory_bytes(&self) -> usize {
        self.as_ref().map_or(0, V::memory_bytes)
    }
}

/// Entries in scan order, and the last examined key if there may be more. A short or empty page is the end
/// only if that key is `None`.
pub type Page<V> = (Vec<(Bytes, V)>, Option<Bytes>);

/// Returns what is left of `range` after a page whose last examined key is `last`, or `None` at the end.
#[must_use]
pub fn range_after(range: &KeyRange, last: Option<Bytes>, reverse: bool) -> Option<KeyRange> {
    let last = last?;
    let rest = if !reverse {
        KeyRange::new(KeyRange::point(&last).end, range.end.clone())
    } else if last.is_empty() {
        // An empty end would be unbounded.
        return None;
    } else {
        KeyRange::new(range.start.clone(), last)
    };
    (!rest.is_empty()).then_some(rest)
}

/// Merges two pages that start at the same key into one of at most `limit` entries, which is at least 1. It
/// ends where the first of them ends. For a key that both have, `newer` takes precedence.
#[must_use]
pub fn merge_pages<V>(newer: Page<V>, older: Page<V>, reverse: bool, limit: usize) -> Page<V> {
    let precedes = |a: &Bytes, b: &Bytes| if reverse { a > b } else { a < b };
    let mut last = match (newer.1, older.1) {
        (Some(a), Some(b)) => Some(if precedes(&a, &b) { a } else { b }),
        (a, b) => a.or(b),
    };
    let mut entries = older.0;
    if entries.is_empty() {
        entries = newer.0;
    } else if !newer.0.is_empty() {
        let merged = Vec::with_capacity(entries.len() + newer.0.len());
        let mut rest = std::mem::replace(&mut entries, merged).into_iter().peekable();
        for entry in newer.0 {
            while let Some(before) = rest.next_if(|(key, _)| precedes(key, &entry.0)) {
                entries.push(before);
            }
            rest.next_if(|(key, _)| *key == entry.0);
            entries.push(entry);
        }
        entries.extend(rest);
    }
    if let Some(last) = &last {
        entries.truncate(entries.partition_point(|(key, _)| !precedes(last, key)));
    }
    if entries.len() > limit {
        entries.truncate(limit);
        last = entries.last().map(|(key, _)| key.clone());
    }
    (entries, last)
}

/// Iterates over the entries of a tree that lie in a range, in key order.
pub(crate) fn entries_in<'a, V>(
    tree: &'a BTreeMap<Bytes, V>,
    range: &KeyRange,
) -> std::collections::btree_map::Range<'a, Bytes, V> {
    let start = &range.start[..];
    let end =
        if range.end.is_empty() { Bound::Unbounded } else { Bound::Excluded(start.max(&range.end[..])) };
    tree.range::<[u8], _>((Bound::Included(start), end))
}

/// Examines the first `limit` entries of a range of a tree in scan order, and returns those that `read` finds
/// a value for.
pub(crate) fn tree_page<T, V>(
    tree: &BTreeMap<Bytes, T>,
    range: &KeyRange,
    reverse: bool,
    limit: usize,
    read: impl Fn(&T) -> Option<V>,
) -> Page<V> {
    let mut rest = entries_in(tree, range);
    let mut entries = Vec::new();
    let mut examined = 0;
    while let Some((key, entry)) = if reverse { rest.next_back() } else { rest.next() } {
        entries.extend(read(entry).map(|value| (key.clone(), value)));
        examined += 1;
        if examined >= limit {
            return (entries, Some(key.clone()));
        }
    }
    (entries, None)
}

fn spill_error(error: io::Error) -> Error {
    Error::Spill { is_full: rutile_base::spill::is_full(&error), message: error.to_string() }
}
