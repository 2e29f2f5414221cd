//! Answers the lookups of a large write command from a key range that is known to be empty.
//!
//! Such a command looks up its keys in ascending order, and usually finds no lock. If it appends to a table,
//! it finds no version either. One seek to the next stored key then replaces all lookups before that key.

use rutile_kv_engine::{Cf, FirstKey};
use rutile_kv_raftstore::RegionSnapshot;

use super::Result;

/// Number of unsuccessful lookups before the first seek, which costs as much as several lookups.
const SEEK_INTERVAL_MIN: u32 = 16;
/// The interval grows to this value, so that keys which lie between stored keys waste few seeks.
const SEEK_INTERVAL_MAX: u32 = 512;
/// Number of tombstones that a seek may step through for each lookup that preceded it.
const TOMBSTONES_PER_LOOKUP: u32 = 2;

/// The last range in which one column family of one snapshot was found to have no keys.
pub(super) struct AbsentRange {
    cf: Cf,
    /// The encoded key at which the range starts, and the first stored key after it, if there is one.
    bounds: Option<Box<(Vec<u8>, Option<Vec<u8>>)>>,
    misses: u32,
    interval: u32,
}

impl AbsentRange {
    pub fn new(cf: Cf) -> Self {
        AbsentRange { cf, bounds: None, misses: 0, interval: SEEK_INTERVAL_MIN }
    }

    /// Returns whether it is known that no stored key starts with `encoded`.
    pub fn contains(&self, encoded: &[u8]) -> bool {
        let Some((start, end)) = self.bounds.as_deref() else { return false };
        let is_before = |end: &[u8]| encoded < end && !end.starts_with(encoded);
        start.as_slice() <= encoded && end.as_deref().is_none_or(is_before)
    }

    /// Records an unsuccessful lookup. After enough of them, finds the empty range that starts at `encoded`.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read.
    pub fn record_miss(&mut self, snapshot: &RegionSnapshot, encoded: &[u8]) -> Result<()> {
        self.misses += 1;
        if self.misses < self.interval {
            return Ok(());
        }
        let tombstones_max = u64::from(self.interval * TOMBSTONES_PER_LOOKUP);
        self.misses = 0;
        self.interval = SEEK_INTERVAL_MAX.min(self.interval * 2);
        let end = match snapshot.first_key(self.cf, encoded, tombstones_max)? {
            FirstKey::Found(key) => Some(key),
            FirstKey::Absent => None,
            FirstKey::Unknown => return Ok(()),
        };
        self.bounds = Some(Box::new((encoded.to_vec(), end)));
        Ok(())
    }
}
