//! Serves locking reads, which want the newest version of a key whatever its timestamp and its locks.
//!
//! The caller holds a latch on what it reads, so no transaction changes it meanwhile. Besides the versions,
//! it learns a timestamp that none of their keys' records exceeds. A fill keeps no entries for deleted keys,
//! so there the bound is that of the whole region. It is used only if it precedes the caller's start
//! timestamp, so that it can neither hide a record of that transaction nor raise its commit timestamp.

use bytes::Bytes;
use rutile_proto::ids::Timestamp;

use super::{CacheMiss, CacheView, CachedValue, Cursor, Entry, KEY_SPACE_END, successor};
use crate::mvcc::deleted_keys::DeletedRun;
use crate::mvcc::newest_scanner::Newest;
use crate::mvcc::write::{Write, WriteType};

impl Entry {
    /// Returns the raw key and the newest value, if the key exists.
    fn newest_pair(&self, key: &[u8]) -> Result<Option<(&Bytes, &Bytes)>, CacheMiss> {
        if self.pending_changes > 0 {
            return Err(CacheMiss::Other);
        }
        self.mark_referenced();
        match &self.cached {
            CachedValue::Unknown => Err(CacheMiss::Unknown(key.to_vec())),
            CachedValue::TooLong | CachedValue::RegionEnd => Err(CacheMiss::Other),
            CachedValue::Absent => Ok(None),
            CachedValue::Value { raw, value } => Ok(Some((raw, value))),
        }
    }

    fn newest_ts(&self) -> Timestamp {
        self.commit_ts.max(self.lock_or_rollback_ts)
    }
}

impl CacheView {
    /// Returns the newest version of an encoded key for transaction `start_ts`, or `None` on a miss.
    #[must_use]
    pub fn newest(&self, key: &[u8], start_ts: Timestamp, cursor: &mut Cursor) -> Option<Newest> {
        let state = self.current_state().ok()?;
        let bound = Some(state.read_ts_min).filter(|ts| *ts < start_ts);
        let entry = match state.find_near(key, cursor) {
            Ok(entry) => entry,
            Err(is_in_gap) => return bound.filter(|_| is_in_gap).map(|ts| (ts, None)),
        };
        let pair = entry.newest_pair(key).ok()?;
        let put = pair.map(|(_, value)| Write::new(WriteType::Put, entry.start_ts, Some(value.clone())));
        let deleted_by = if entry.commit_ts.is_zero() { bound? } else { Timestamp::ZERO };
        Some((entry.newest_ts().max(deleted_by), put))
    }

    /// Passes the newest pairs in `[lower, upper)` (encoded keys) to `visitor` until it returns false.
    /// Returns a timestamp that no record up to there exceeds. The range must lie within the region.
    ///
    /// # Errors
    ///
    /// Returns a `CacheMiss` on reaching a key or gap that the cache cannot serve.
    pub fn scan_newest(
        &self,
        (lower, upper): (&[u8], &[u8]),
        start_ts: Timestamp,
        visitor: &mut dyn FnMut(&Bytes, &Bytes) -> bool,
    ) -> Result<Timestamp, CacheMiss> {
        let state = self.current_state()?;
        if state.read_ts_min >= start_ts {
            return Err(CacheMiss::Other);
        }
        // The range is fully cached up to this key.
        let mut last: Option<&[u8]> = None;
        let mut newest_ts = state.read_ts_min;
        let mut run = DeletedRun::default();
        let upper = if upper.is_empty() { &KEY_SPACE_END[..] } else { upper };
        for (key, entry) in state.entries.iter_from(lower) {
            if !entry.continuous && (last.is_some() || key != lower) {
                break;
            }
            if key >= upper {
                return Ok(newest_ts);
            }
            newest_ts = newest_ts.max(entry.newest_ts());
            let pair = entry.newest_pair(key)?;
            // A scan of the engine records the run. The search for locks then skips their tombstones there.
            if run.push(pair.is_none()) {
                return Err(CacheMiss::Other);
            }
            if pair.is_some_and(|(raw, value)| !visitor(raw, value)) {
                return Ok(newest_ts);
            }
            last = Some(key);
        }
        Err(CacheMiss::Unknown(last.map_or_else(|| lower.to_vec(), successor)))
    }
}
