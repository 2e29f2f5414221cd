//! Decides when a miss leads to a fill, and where the fill starts.
//!
//! A fill starts a little before the missed key. That serves descending scans, and closes the short gaps that
//! random reads would otherwise leave between chunks. In a region that keeps missing, it also reads ahead, as
//! long as memory and CPU time are plentiful. Otherwise a fill waits until the misses have cost about as much
//! as it does, which bounds the work that is wasted on keys that are not read again.

use std::sync::atomic::Ordering;

use rutile_kv_engine::{Cf, IterOptions, in_unit_tests};
use rutile_kv_raftstore::RegionSnapshot;

use super::{SharedQuota, VersionCache, successor};
use crate::mvcc::Result;
use crate::mvcc::key::split_ts;

/// Number of records before a missed key at which a fill starts.
fn records_before() -> usize {
    if in_unit_tests!() { 1 } else { 128 }
}

/// A fill reads one chunk ahead for this many misses that its region has had.
const MISSES_PER_CHUNK_AHEAD: u32 = 32;
const CHUNKS_AHEAD_MAX: u32 = 16;

/// The cost of a fill, in the unit of [`VersionCache::earns_fill`]. It is prime, so that the fills do not
/// always go to the same key of a repeated statement.
fn fill_cost() -> u32 {
    if in_unit_tests!() { 7 } else { 127 }
}

/// The cost of a fill while the cache is full. A fill then displaces as many keys as it adds, and gains
/// nothing unless reads are skewed.
fn displacing_fill_cost() -> u32 {
    if in_unit_tests!() { fill_cost() } else { 1021 }
}

impl VersionCache {
    /// Accounts for a miss of the given cost, and returns whether the misses have now paid for a fill.
    /// Reading one key from the engine costs about 4.
    pub fn earns_fill(&self, cost: u32) -> bool {
        let SharedQuota { bytes, bytes_max } = &*self.quota;
        let is_full = bytes.load(Ordering::Relaxed) > bytes_max.load(Ordering::Relaxed) / 8 * 7;
        let price = if is_full { displacing_fill_cost() } else { fill_cost() };
        let cost = cost.min(fill_cost());
        self.fill_credit.fetch_add(cost, Ordering::Relaxed) % price + cost >= price
    }

    /// Returns whether at most three quarters of the quota is used.
    #[must_use]
    pub fn has_spare_memory(&self) -> bool {
        let SharedQuota { bytes, bytes_max } = &*self.quota;
        bytes.load(Ordering::Relaxed) <= bytes_max.load(Ordering::Relaxed) / 4 * 3
    }

    /// Loads an encoded key and its neighbors on both sides, unless they are cached, and further chunks if it
    /// `reads_ahead`. `snapshot` takes a new snapshot of the region, if it can.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn fill_around(
        &self,
        key: &[u8],
        reads_ahead: bool,
        snapshot: impl Fn() -> Option<RegionSnapshot>,
    ) -> Result<()> {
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
        // The key itself may have been loaded as a single row.
        if self.state.read().is_unknown(key) {
            next = load(key.to_vec())?;
        } else if next.is_none() && self.state.read().is_unknown(&successor(key)) {
            next = load(successor(key))?;
        }
        for _ in 0..(self.misses.load(Ordering::Relaxed) / MISSES_PER_CHUNK_AHEAD).min(CHUNKS_AHEAD_MAX) {
            let Some(from) = next.filter(|_| reads_ahead && self.has_spare_memory()) else { break };
            next = load(from)?;
        }
        Ok(())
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
}

/// Returns the key that lies `records_before` records before `key`, or `lower` if that is closer.
fn step_back(snapshot: &RegionSnapshot, lower: Vec<u8>, key: &[u8]) -> Result<Vec<u8>> {
    let bounds = IterOptions { lower: lower.clone(), upper: key.to_vec(), ..IterOptions::default() };
    let mut cursor = snapshot.iter(Cf::Write, bounds);
    let mut valid = cursor.seek_to_last()?;
    for _ in 0..records_before() {
        valid = valid && cursor.prev()?;
    }
    Ok(if valid { split_ts(cursor.key())?.0.to_vec().max(lower) } else { lower })
}
