//! A consistent snapshot of one region. Keys are encoded, and nothing outside the region is visible.
//!
//! Every read fails if the engine cannot be read.
#![allow(clippy::missing_errors_doc)]

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use prost::Message;
use rutile_kv_engine::{Cf, EngineIterator, EngineSnapshot, FirstKey, IterOptions, Result};
use rutile_proto::ids::Timestamp;
use rutile_proto::raft_serverpb::RaftApplyState;
use rutile_proto::{key, metapb};

use super::dirty_keys::RegionChanges;
use super::empty_ranges::{Probe, SkippedRanges};
use crate::keys;

/// Counts the bytes and keys read from or written to a region.
#[derive(Debug, Default)]
pub struct FlowCounter {
    bytes: AtomicU64,
    keys: AtomicU64,
    operations: AtomicU64,
    reported_bytes: AtomicU64,
    reported_keys: AtomicU64,
}

impl FlowCounter {
    /// Counts one operation.
    #[inline]
    pub fn add(&self, keys: u64, bytes: u64) {
        self.operations.fetch_add(1, Ordering::Relaxed);
        self.keys.fetch_add(keys, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes and keys counted since the last call.
    pub fn take(&self) -> (u64, u64) {
        let (bytes, keys) = self.total();
        let since = |reported: &AtomicU64, now: u64| now - reported.swap(now, Ordering::Relaxed).min(now);
        (since(&self.reported_bytes, bytes), since(&self.reported_keys, keys))
    }

    /// Returns the total number of operations.
    pub fn operations(&self) -> u64 {
        self.operations.load(Ordering::Relaxed)
    }

    /// Returns the total bytes and keys.
    pub fn total(&self) -> (u64, u64) {
        (self.bytes.load(Ordering::Relaxed), self.keys.load(Ordering::Relaxed))
    }
}

/// A consistent snapshot of one region. Cheap to clone.
#[derive(Clone, Debug)]
pub struct RegionSnapshot {
    snapshot: Arc<EngineSnapshot>,
    region: Arc<metapb::Region>,
    term: u64,
    flow: Option<Arc<FlowCounter>>,
    changes: Option<Arc<RegionChanges>>,
    /// The ranges that iterators skip, in key order.
    skipped: Option<Arc<[Range<Bytes>]>>,
}

impl RegionSnapshot {
    /// Restricts an engine snapshot to `region`. `term` is the term in which it was taken.
    #[must_use]
    pub fn new(snapshot: Arc<EngineSnapshot>, region: Arc<metapb::Region>, term: u64) -> Self {
        Self { snapshot, region, term, flow: None, changes: None, skipped: None }
    }

    /// Attaches a counter for the reads served from this snapshot.
    #[must_use]
    pub fn with_flow(self, flow: Arc<FlowCounter>) -> Self {
        Self { flow: Some(flow), ..self }
    }

    /// Attaches the region's change tracking.
    #[must_use]
    pub fn with_changes(self, changes: Arc<RegionChanges>) -> Self {
        Self { changes: Some(changes), ..self }
    }

    /// Returns the region's change tracking, which may include changes newer than this snapshot.
    #[must_use]
    pub fn changes(&self) -> Option<&Arc<RegionChanges>> {
        self.changes.as_ref()
    }

    /// Returns a snapshot whose iterators skip the ranges of `[lower, upper)` that are known to hold only
    /// keys which were deleted at or before `ts`. Also returns the newest timestamp in those ranges.
    #[must_use]
    pub fn skipping_empty_ranges(&self, lower: &[u8], upper: &[u8], ts: Timestamp) -> (Self, Timestamp) {
        let known = self.changes.as_ref().and_then(|changes| changes.empty_ranges());
        let SkippedRanges { ranges, newest_ts } = match known.filter(|known| known.overlaps(lower, upper)) {
            // A failed read has already stopped the store.
            Some(known) => known.skippable((lower, upper), ts, self.applied_index().unwrap_or(0)),
            None => SkippedRanges::default(),
        };
        let skipped = (!ranges.is_empty()).then(|| ranges.into());
        (Self { skipped, ..self.clone() }, newest_ts)
    }

    /// Starts to verify an empty range around an encoded key. Returns `None` if this snapshot is too old for
    /// that.
    pub fn probe_empty_range(&self, key: &[u8]) -> Result<Option<Probe>> {
        let Some(changes) = &self.changes else { return Ok(None) };
        Ok(changes.probe_empty_range(key, self.applied_index()?))
    }

    /// Counts data returned to a client.
    #[inline]
    pub fn count_read(&self, keys: usize, bytes: usize) {
        if let Some(flow) = &self.flow {
            flow.add(keys as u64, bytes as u64);
        }
    }

    /// Returns the region metadata.
    #[must_use]
    #[inline]
    pub fn region(&self) -> &Arc<metapb::Region> {
        &self.region
    }

    /// Returns the term in which the snapshot was taken.
    #[must_use]
    #[inline]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the index of the last command included in this snapshot. The region's records are unchanged as
    /// long as this index is.
    pub fn applied_index(&self) -> Result<u64> {
        Ok(self.applied_entry()?.0)
    }

    /// Returns the index and the term of the last entry included in this snapshot, or zeros if the region has
    /// been merged away.
    pub fn applied_entry(&self) -> Result<(u64, u64)> {
        let stored = self.snapshot.get(Cf::Raft, &keys::apply_state(self.region.id()))?;
        let state = stored.and_then(|bytes| RaftApplyState::decode(bytes).ok());
        Ok(state.map_or((0, 0), |state| (state.applied_index, state.commit_term)))
    }

    /// Returns whether a key belongs to the region.
    #[must_use]
    #[inline]
    pub fn contains(&self, pd_key: &[u8]) -> bool {
        key::in_range(pd_key, &self.region.start_key, &self.region.end_key)
    }

    /// Returns whether a column family has a [gap](rutile_kv_engine::DataGap) in the region.
    #[must_use]
    pub fn has_gap(&self, cf: Cf) -> bool {
        let (lower, upper) = self.clamp(&[], &[]);
        self.snapshot.gap_in(cf, &key::data_key(lower), &key::data_end_key(upper)).is_some()
    }

    /// Returns the value of a key.
    ///
    /// # Panics
    ///
    /// Panics if the key is outside the region. Check keys from clients with [`RegionSnapshot::contains`]
    /// first.
    pub fn get(&self, cf: Cf, pd_key: &[u8]) -> Result<Option<Bytes>> {
        assert!(self.contains(pd_key), "read of a key outside region {}", self.region.id());
        with_data_key(pd_key, |data_key| self.snapshot.get(cf, data_key))
    }

    /// Calls [`EngineSnapshot::timestamp_bound`] for an encoded key.
    #[must_use]
    pub fn timestamp_bound(&self, pd_key: &[u8]) -> Timestamp {
        with_data_key(pd_key, |data_key| self.snapshot.timestamp_bound(data_key))
    }

    /// Calls [`EngineSnapshot::first_key`] for the keys of the region from `lower` on. Keys are encoded.
    pub fn first_key(&self, cf: Cf, lower: &[u8], tombstones_max: u64) -> Result<FirstKey> {
        let (lower, upper) = self.clamp(lower, &[]);
        let mut first =
            self.snapshot.first_key(cf, &key::data_key(lower), &key::data_end_key(upper), tombstones_max)?;
        if let FirstKey::Found(data_key) = &mut first {
            data_key.remove(0);
        }
        Ok(first)
    }

    /// Calls [`EngineSnapshot::approximate_bytes`] for the part of a range of encoded keys that lies in the
    /// region.
    #[must_use]
    pub fn approximate_bytes(&self, lower: &[u8], upper: &[u8]) -> u64 {
        let (lower, upper) = self.clamp(lower, upper);
        self.snapshot.approximate_bytes(&key::data_key(lower), &key::data_end_key(upper))
    }

    /// Returns the part of a range of encoded keys that lies in the region. An empty `upper` is unbounded.
    #[must_use]
    pub fn clamp<'a>(&'a self, lower: &'a [u8], upper: &'a [u8]) -> (&'a [u8], &'a [u8]) {
        let end = &self.region.end_key[..];
        let upper = match upper {
            [] => end,
            upper if end.is_empty() => upper,
            upper => std::cmp::min(upper, end),
        };
        (std::cmp::max(lower, &self.region.start_key[..]), upper)
    }

    /// Calls [`EngineSnapshot::visit_recent_versions`] for the part of a range that lies in the region.
    /// Bounds and visited keys are encoded.
    pub fn visit_recent_versions(
        &self,
        lower: &[u8],
        upper: &[u8],
        since: Timestamp,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        let (lower, upper) = self.clamp(lower, upper);
        let lower = key::data_key(lower);
        let upper = key::data_end_key(upper);
        self.snapshot.visit_recent_versions((&lower, &upper), since, |data_key| visit(&data_key[1..]))
    }

    /// Returns an iterator over the part of the range that lies in the region. Bounds are encoded keys.
    #[must_use]
    pub fn iter(&self, cf: Cf, options: IterOptions) -> RegionIterator {
        let (lower, upper) = self.clamp(&options.lower, &options.upper);
        // RocksDB's bounds must not cross.
        let lower = key::data_key(lower);
        let upper = key::data_end_key(upper);
        let upper = std::cmp::max(upper, lower.clone());
        let options = IterOptions { lower, upper, ..options };
        let buffer = Vec::with_capacity(64);
        let Some(skipped) = self.skipped.as_ref().filter(|_| matches!(cf, Cf::Write | Cf::Lock)) else {
            return RegionIterator { inner: self.snapshot.iter(cf, options), buffer, parts: None };
        };
        let bounds = subtract(options, skipped);
        let inner = self.snapshot.iter(cf, bounds[0].clone());
        let parts = Parts { snapshot: Arc::clone(&self.snapshot), cf, bounds, current: 0 };
        RegionIterator { inner, buffer, parts: Some(Box::new(parts)) }
    }
}

/// Returns what is left of a range of data keys without the `skipped` ranges of encoded keys: at least one
/// part, which may be empty.
fn subtract(mut rest: IterOptions, skipped: &[Range<Bytes>]) -> Vec<IterOptions> {
    let mut parts = Vec::new();
    for range in skipped {
        let start = key::data_key(&range.start).min(rest.upper.clone());
        if rest.lower < start {
            parts.push(IterOptions { upper: start, ..rest.clone() });
        }
        rest.lower = key::data_key(&range.end).clamp(rest.lower, rest.upper.clone());
    }
    if parts.is_empty() || rest.lower < rest.upper {
        parts.push(rest);
    }
    parts
}

/// Calls `f` with the data key. Short keys need no allocation.
fn with_data_key<T>(pd_key: &[u8], f: impl FnOnce(&[u8]) -> T) -> T {
    let mut buffer = [0; 128];
    if pd_key.len() < buffer.len() {
        buffer[0] = key::DATA_PREFIX;
        buffer[1..=pd_key.len()].copy_from_slice(pd_key);
        f(&buffer[..=pd_key.len()])
    } else {
        f(&key::data_key(pd_key))
    }
}

/// A cursor over one column family of a region. It is invalid until the first seek.
pub struct RegionIterator {
    inner: EngineIterator,
    buffer: Vec<u8>,
    /// `None` unless ranges are skipped.
    parts: Option<Box<Parts>>,
}

/// The parts of an iterator's range. Each needs its own engine iterator, because only bounds keep RocksDB
/// from stepping through its tombstones.
struct Parts {
    snapshot: Arc<EngineSnapshot>,
    cf: Cf,
    bounds: Vec<IterOptions>,
    current: usize,
}

impl RegionIterator {
    /// Switches to the part that `choose` returns, if there are parts and it returns one. Returns whether it
    /// did.
    fn enter(&mut self, choose: impl FnOnce(&Parts, &[u8]) -> Option<usize>) -> bool {
        let Some(parts) = &mut self.parts else { return false };
        let Some(chosen) = choose(parts, &self.buffer).filter(|part| *part < parts.bounds.len()) else {
            return false;
        };
        if std::mem::replace(&mut parts.current, chosen) != chosen {
            self.inner = parts.snapshot.iter(parts.cf, parts.bounds[chosen].clone());
        }
        true
    }

    /// Moves to the first key of the later parts.
    fn next_part(&mut self) -> Result<bool> {
        while self.enter(|parts, _| Some(parts.current + 1)) {
            if self.inner.seek_to_first()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Moves to the last key of the earlier parts.
    fn previous_part(&mut self) -> Result<bool> {
        while self.enter(|parts, _| parts.current.checked_sub(1)) {
            if self.inner.seek_to_last()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Switches to the last part that starts at or before the seek key, or else to the first.
    fn enter_sought_part(&mut self) {
        self.enter(|parts, key| {
            Some(parts.bounds.partition_point(|part| part.lower[..] <= *key).saturating_sub(1))
        });
    }

    fn data_key(&mut self, pd_key: &[u8]) {
        self.buffer.clear();
        self.buffer.push(key::DATA_PREFIX);
        self.buffer.extend_from_slice(pd_key);
    }

    /// Moves to the first key at or after `pd_key`. Returns whether there is one within the bounds.
    pub fn seek(&mut self, pd_key: &[u8]) -> Result<bool> {
        self.data_key(pd_key);
        self.enter_sought_part();
        Ok(self.inner.seek(&self.buffer)? || self.next_part()?)
    }

    /// Moves to the last key at or before `pd_key`.
    pub fn seek_for_prev(&mut self, pd_key: &[u8]) -> Result<bool> {
        self.data_key(pd_key);
        self.enter_sought_part();
        Ok(self.inner.seek_for_prev(&self.buffer)? || self.previous_part()?)
    }

    /// Moves to the first key within the bounds.
    pub fn seek_to_first(&mut self) -> Result<bool> {
        self.enter(|_, _| Some(0));
        Ok(self.inner.seek_to_first()? || self.next_part()?)
    }

    /// Moves to the last key within the bounds.
    pub fn seek_to_last(&mut self) -> Result<bool> {
        self.enter(|parts, _| Some(parts.bounds.len() - 1));
        Ok(self.inner.seek_to_last()? || self.previous_part()?)
    }

    /// Moves to the next key. The cursor must be valid.
    #[allow(clippy::should_implement_trait)]
    #[inline]
    pub fn next(&mut self) -> Result<bool> {
        Ok(self.inner.next()? || self.next_part()?)
    }

    /// Moves to the previous key. The cursor must be valid.
    #[inline]
    pub fn prev(&mut self) -> Result<bool> {
        Ok(self.inner.prev()? || self.previous_part()?)
    }

    /// Returns whether the cursor is on a key.
    #[must_use]
    #[inline]
    pub fn valid(&self) -> bool {
        self.inner.valid()
    }

    /// Returns the encoded key, or an empty slice if the cursor is invalid.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &[u8] {
        self.inner.key().get(1..).unwrap_or_default()
    }

    /// Returns the value, or an empty slice if the cursor is invalid.
    #[must_use]
    #[inline]
    pub fn value(&self) -> &[u8] {
        self.inner.value()
    }
}
