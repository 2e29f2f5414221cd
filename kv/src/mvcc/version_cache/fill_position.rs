//! Decides where the fills after a miss start.
//!
//! A fill starts a little before the missed key. That serves descending scans, and closes the short gaps that
//! random reads would otherwise leave between chunks.

use std::ops::Bound::{Excluded, Included, Unbounded};

use super::{CachedValue, VersionCache, successor};
use crate::engine::{Cf, IterOptions};
use crate::mvcc::Result;
use crate::mvcc::key::split_ts;
use crate::raftstore::RegionSnapshot;

/// Number of records before a missed key at which a fill starts.
const RECORDS_BEFORE: usize = if cfg!(test) { 1 } else { 128 };

impl VersionCache {
    /// Loads an encoded key and its neighbors on both sides, unless they are cached. `snapshot` takes a new
    /// snapshot of the region, if it can.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn fill_around(&self, key: &[u8], snapshot: impl Fn() -> Option<RegionSnapshot>) -> Result<()> {
        let load = |from: Vec<u8>| {
            let Some(fill) = self.fill(from) else { return Ok(()) };
            snapshot().map_or(Ok(()), |snapshot| fill.load(&snapshot))
        };
        if let Some(gap_start) = self.unknown_gap_before(key)
            && let Some(snapshot) = snapshot()
        {
            let gap_start = gap_start.max(snapshot.region().start_key.to_vec());
            if gap_start[..] < *key {
                load(step_back(&snapshot, gap_start, key)?)?;
            }
        }
        if self.is_unknown(key) { load(key.to_vec()) } else { Ok(()) }
    }

    /// Returns the start of the gap between entries that ends at or contains `key`, if it is not cached.
    fn unknown_gap_before(&self, key: &[u8]) -> Option<Vec<u8>> {
        let state = self.state.read();
        let next = state.entries.range::<[u8], _>((Included(key), Unbounded)).next();
        if next.is_some_and(|(_, entry)| entry.continuous) {
            return None;
        }
        let previous = state.entries.range::<[u8], _>((Unbounded, Excluded(key))).next_back();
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
