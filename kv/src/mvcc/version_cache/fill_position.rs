//! Decides where the fills after a miss start.
//!
//! A fill starts a little before the missed key. That serves descending scans, and closes the short gaps that
//! random reads would otherwise leave between chunks. In a region that keeps missing, it also reads
//! ahead, as long as memory is plentiful.

use std::sync::atomic::Ordering;

use super::{CachedValue, SharedQuota, VersionCache, successor};
use crate::engine::{Cf, IterOptions};
use crate::mvcc::Result;
use crate::mvcc::key::split_ts;
use crate::raftstore::RegionSnapshot;

/// Number of records before a missed key at which a fill starts.
const RECORDS_BEFORE: usize = if cfg!(test) { 1 } else { 128 };

/// A fill reads one chunk ahead for this many misses that its region has had.
const MISSES_PER_CHUNK_AHEAD: u32 = 32;
const CHUNKS_AHEAD_MAX: u32 = 16;

impl VersionCache {
    /// Loads an encoded key and its neighbors on both sides, unless they are cached. `snapshot` takes a new
    /// snapshot of the region, if it can.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn fill_around(&self, key: &[u8], snapshot: impl Fn() -> Option<RegionSnapshot>) -> Result<()> {
        let load = |from: Vec<u8>| {
            let Some(fill) = self.fill(from) else { return Ok(None) };
            snapshot().map_or(Ok(None), |snapshot| fill.load(&snapshot))
        };
        let mut next = None;
        if let Some(gap_start) = self.unknown_gap_before(key)
            && let Some(snapshot) = snapshot()
        {
            let gap_start = gap_start.max(snapshot.region().start_key.to_vec());
            if gap_start[..] < *key {
                next = load(step_back(&snapshot, gap_start, key)?)?;
            }
        }
        if self.is_unknown(key) {
            next = load(key.to_vec())?;
        }
        for _ in 0..self.chunks_ahead() {
            let Some(from) = next else { break };
            next = if self.has_capacity() { load(from)? } else { None };
        }
        Ok(())
    }

    /// Returns the number of chunks to load after that of a missed key. Half of the quota is kept for missed keys.
    fn chunks_ahead(&self) -> u32 {
        let SharedQuota { bytes, bytes_max, .. } = &*self.quota;
        if bytes.load(Ordering::Relaxed) > bytes_max.load(Ordering::Relaxed) / 2 {
            return 0;
        }
        (self.misses.load(Ordering::Relaxed) / MISSES_PER_CHUNK_AHEAD).min(CHUNKS_AHEAD_MAX)
    }

    /// Returns the start of the gap between entries that ends at or contains `key`, if it is not cached.
    fn unknown_gap_before(&self, key: &[u8]) -> Option<Vec<u8>> {
        let state = self.state.read();
        let next = state.entries.iter_from(key).next();
        if next.is_some_and(|(_, entry)| entry.continuous) {
            return None;
        }
        let previous = state.entries.iter_before(key).next();
        Some(previous.map(|(key, _)| successor(key)).unwrap_or_default())
    }

    fn is_unknown(&self, key: &[u8]) -> bool {
        match self.state.read().find(key) {
            Ok(entry) => matches!(entry.cached, CachedValue::Unknown),
            Err(is_in_cached_gap) => !is_in_cached_gap,
        }
    }
}

/// Returns the key that lies `RECORDS_BEFORE` records before `key`, or `lower` if that is closer.
fn step_back(snapshot: &RegionSnapshot, lower: Vec<u8>, key: &[u8]) -> Result<Vec<u8>> {
    let bounds = IterOptions { lower: lower.clone(), upper: key.to_vec(), ..IterOptions::default() };
    let mut cursor = snapshot.iter(Cf::Write, bounds);
    let mut valid = cursor.seek_to_last()?;
    for _ in 0..RECORDS_BEFORE {
        valid = valid && cursor.prev()?;
    }
    Ok(if valid { split_ts(cursor.key())?.0.to_vec().max(lower) } else { lower })
}
