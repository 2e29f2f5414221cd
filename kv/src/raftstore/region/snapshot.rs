//! A consistent snapshot of one region. Keys are encoded, and nothing outside the region is visible.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use prost::Message;
use rutile_proto::raft_serverpb::RaftApplyState;
use rutile_proto::{key, metapb};

use super::dirty_keys::RegionChanges;
use crate::engine::{Cf, EngineIterator, EngineSnapshot, IterOptions, Result};
use crate::raftstore::keys;

/// Counts the bytes and keys read from or written to a region.
#[derive(Debug, Default)]
pub struct FlowCounter {
    bytes: AtomicU64,
    keys: AtomicU64,
    reported_bytes: AtomicU64,
    reported_keys: AtomicU64,
}

impl FlowCounter {
    /// Adds to the counters.
    pub fn add(&self, keys: u64, bytes: u64) {
        self.keys.fetch_add(keys, Ordering::Relaxed);
        self.bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Returns the bytes and keys counted since the last call.
    pub fn take(&self) -> (u64, u64) {
        let (bytes, keys) = self.total();
        let since = |reported: &AtomicU64, now: u64| now - reported.swap(now, Ordering::Relaxed).min(now);
        (since(&self.reported_bytes, bytes), since(&self.reported_keys, keys))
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
}

impl RegionSnapshot {
    /// Restricts an engine snapshot to `region`. `term` is the term in which it was taken.
    #[must_use]
    pub fn new(snapshot: Arc<EngineSnapshot>, region: Arc<metapb::Region>, term: u64) -> Self {
        Self { snapshot, region, term, flow: None, changes: None }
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

    /// Counts data returned to a client.
    pub fn count_read(&self, keys: usize, bytes: usize) {
        if let Some(flow) = &self.flow {
            flow.add(keys as u64, bytes as u64);
        }
    }

    /// Returns the region metadata.
    #[must_use]
    pub fn region(&self) -> &Arc<metapb::Region> {
        &self.region
    }

    /// Returns the term in which the snapshot was taken.
    #[must_use]
    pub fn term(&self) -> u64 {
        self.term
    }

    /// Returns the index of the last command included in this snapshot. The region's records are unchanged as
    /// long as this index is.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn applied_index(&self) -> Result<u64> {
        let stored = self.snapshot.get(Cf::Raft, &keys::apply_state(self.region.id()))?;
        let state = stored.and_then(|bytes| RaftApplyState::decode(bytes).ok());
        Ok(state.map_or(0, |state| state.applied_index))
    }

    /// Returns whether a key belongs to the region.
    #[must_use]
    pub fn contains(&self, pd_key: &[u8]) -> bool {
        key::in_range(pd_key, &self.region.start_key, &self.region.end_key)
    }

    /// Returns the value of a key.
    ///
    /// # Panics
    ///
    /// Panics if the key is outside the region. Check keys from clients with [`RegionSnapshot::contains`]
    /// first.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn get(&self, cf: Cf, pd_key: &[u8]) -> Result<Option<Bytes>> {
        assert!(self.contains(pd_key), "read of a key outside region {}", self.region.id());
        with_data_key(pd_key, |data_key| self.snapshot.get(cf, data_key))
    }

    /// Returns an iterator over the part of the range that lies in the region. Bounds are encoded keys.
    #[must_use]
    pub fn iter(&self, cf: Cf, options: IterOptions) -> RegionIterator {
        let lower = std::cmp::max(&options.lower[..], &self.region.start_key[..]);
        let end = &self.region.end_key[..];
        let upper = match &options.upper[..] {
            [] => end,
            upper if end.is_empty() => upper,
            upper => std::cmp::min(upper, end),
        };
        // RocksDB's bounds must not cross.
        let (lower, upper) = (key::data_key(lower), key::data_end_key(upper));
        let upper = std::cmp::max(upper, lower.clone());
        let inner = self.snapshot.iter(cf, IterOptions { lower, upper, ..options });
        RegionIterator { inner, buffer: Vec::with_capacity(64) }
    }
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
}

impl RegionIterator {
    fn data_key(&mut self, pd_key: &[u8]) {
        self.buffer.clear();
        self.buffer.push(key::DATA_PREFIX);
        self.buffer.extend_from_slice(pd_key);
    }

    /// Moves to the first key at or after `pd_key`. Returns whether there is one within the bounds.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn seek(&mut self, pd_key: &[u8]) -> Result<bool> {
        self.data_key(pd_key);
        self.inner.seek(&self.buffer)
    }

    /// Moves to the last key at or before `pd_key`.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn seek_for_prev(&mut self, pd_key: &[u8]) -> Result<bool> {
        self.data_key(pd_key);
        self.inner.seek_for_prev(&self.buffer)
    }

    /// Moves to the first key within the bounds.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn seek_to_first(&mut self) -> Result<bool> {
        self.inner.seek_to_first()
    }

    /// Moves to the last key within the bounds.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn seek_to_last(&mut self) -> Result<bool> {
        self.inner.seek_to_last()
    }

    /// Moves to the next key. The cursor must be valid.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<bool> {
        self.inner.next()
    }

    /// Moves to the previous key. The cursor must be valid.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot be read.
    pub fn prev(&mut self) -> Result<bool> {
        self.inner.prev()
    }

    /// Returns whether the cursor is on a key.
    #[must_use]
    pub fn valid(&self) -> bool {
        self.inner.valid()
    }

    /// Returns the encoded key, or an empty slice if the cursor is invalid.
    #[must_use]
    pub fn key(&self) -> &[u8] {
        self.inner.key().get(1..).unwrap_or_default()
    }

    /// Returns the value, or an empty slice if the cursor is invalid.
    #[must_use]
    pub fn value(&self) -> &[u8] {
        self.inner.value()
    }
}
