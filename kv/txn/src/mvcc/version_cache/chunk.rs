//! Loads a contiguous chunk of the key space into the version cache.

use rutile_kv_engine::{Cf, IterOptions, in_unit_tests};
use rutile_kv_raftstore::{RegionIterator, RegionSnapshot};
use rutile_proto::ids::Timestamp;

use super::key_map::KeyMap;
use super::{CachedValue, Entry, FILL_BYTES_MAX, KEY_SPACE_END, successor};
use crate::mvcc::key::{append_ts, split_ts};
use crate::mvcc::pair::Arena;
use crate::mvcc::reader::load_long_value;
use crate::mvcc::write::{WriteRef, WriteType};
use crate::mvcc::{Result, STEPS_BEFORE_SEEK_MAX};

/// Maximum number of keys in a chunk. Tests use a tiny value to exercise chunk boundaries.
pub(super) fn keys_max() -> usize {
    if in_unit_tests!() { 3 } else { 512 }
}

/// Longer values are not cached.
const VALUE_LEN_MAX: usize = 4 << 10;

/// The cache entries loaded by one fill.
pub(super) struct LoadedChunk {
    pub(super) entries: KeyMap<Entry>,
    /// Total size of the entries.
    pub(super) bytes: usize,
    /// Exclusive end of the chunk.
    pub(super) to: Vec<u8>,
    pub(super) ends_region: bool,
    pub(super) removed_at: Timestamp,
}

impl LoadedChunk {
    /// Reads from `from` up to `to`, or until the chunk is full.
    pub(super) fn read(snapshot: &RegionSnapshot, from: &[u8], to: &[u8]) -> Result<LoadedChunk> {
        let bounds = |upper: &[u8]| IterOptions {
            lower: from.to_vec(),
            upper: upper.to_vec(),
            ..IterOptions::default()
        };
        let mut cursor = snapshot.iter(Cf::Write, bounds(&versioned_bound(to)));
        let mut arena = Arena::default();
        let mut entries = KeyMap::default();
        let mut bytes = 0;
        let mut removed_at = Timestamp::ZERO;
        let mut valid = cursor.seek_to_first()?;
        let mut key = Vec::new();
        let mut keys = 0;
        // A value turns out to be too long only when it has been read, and its neighbors are often as long.
        let mut reads_long_values = true;
        while valid && keys < keys_max() && bytes < FILL_BYTES_MAX {
            let (current, newest_ts) = split_ts(cursor.key())?;
            current.clone_into(&mut key);
            // The successor of a key still sorts before that key's versions.
            if key[..] < *from {
                valid = skip_key(&mut cursor, &key)?;
                continue;
            }
            keys += 1;
            match newest_entry(&mut cursor, snapshot, &key, &mut arena, reads_long_values)? {
                Entry { cached: CachedValue::Absent, .. } => removed_at = removed_at.max(newest_ts),
                entry => {
                    reads_long_values &= !matches!(entry.cached, CachedValue::TooLong);
                    bytes += entry.bytes(&key);
                    entries.push(&key, entry);
                }
            }
            valid = skip_key(&mut cursor, &key)?;
        }
        let ends_region = !valid && to.is_empty();
        // The end is either not a valid key or already has an entry.
        let to = match &snapshot.region().end_key {
            _ if valid => successor(&key),
            _ if !to.is_empty() => to.to_vec(),
            end if end.is_empty() => KEY_SPACE_END.to_vec(),
            end => end.to_vec(),
        };
        let mut locks = snapshot.iter(Cf::Lock, bounds(&to));
        let mut locked = locks.seek_to_first()?;
        while locked {
            let key = locks.key();
            let lock = Some(Box::from(locks.value()));
            match entries.get_mut(key) {
                Some(entry) => {
                    bytes += locks.value().len();
                    entry.lock = lock;
                }
                None => {
                    let entry =
                        Entry { cached: CachedValue::Absent, continuous: true, lock, ..Entry::default() };
                    bytes += entry.bytes(key);
                    entries.insert(key, entry);
                }
            }
            locked = locks.next()?;
        }
        Ok(LoadedChunk { entries, bytes, to, ends_region, removed_at })
    }
}

/// Converts a key bound into a bound on versioned keys. Encoded keys never end with a zero byte, but the
/// result of `successor` does.
fn versioned_bound(bound: &[u8]) -> Vec<u8> {
    match bound.iter().rposition(|byte| *byte != 0) {
        Some(last) if last + 1 < bound.len() => [&bound[..=last], &[0xff; 9]].concat(),
        _ => bound.to_vec(),
    }
}

/// Reads the newest version of the key under the cursor. The cursor stays on the key's records or moves to
/// the next key. Without `reads_long_values`, a value outside the write record stays unknown.
pub(super) fn newest_entry(
    cursor: &mut RegionIterator,
    snapshot: &RegionSnapshot,
    key: &[u8],
    arena: &mut Arena,
    reads_long_values: bool,
) -> Result<Entry> {
    let mut lock_or_rollback_ts = Timestamp::ZERO;
    loop {
        let (_, commit_ts) = split_ts(cursor.key())?;
        let write = WriteRef::parse(cursor.value())?;
        let start_ts = write.start_ts;
        let has_overlapped_rollback = write.has_overlapped_rollback;
        let cached = match (write.write_type, write.short_value) {
            (WriteType::Put, Some(value)) => {
                CachedValue::Value { raw: arena.raw_key(key)?, value: arena.value(value) }
            }
            (WriteType::Put, None) if !reads_long_values => CachedValue::Unknown,
            (WriteType::Put, None) => match load_long_value(snapshot, key, write.start_ts)? {
                value if value.len() > VALUE_LEN_MAX => CachedValue::TooLong,
                value => CachedValue::Value { raw: arena.raw_key(key)?, value },
            },
            (WriteType::Delete, _) => CachedValue::Absent,
            (WriteType::Lock | WriteType::Rollback, _) => {
                lock_or_rollback_ts = lock_or_rollback_ts.max(commit_ts);
                if cursor.next()? && is_on_key(cursor, key) {
                    continue;
                }
                return Ok(Entry { lock_or_rollback_ts, cached: CachedValue::Absent, ..Entry::default() });
            }
        };
        if has_overlapped_rollback {
            lock_or_rollback_ts = lock_or_rollback_ts.max(commit_ts);
        }
        return Ok(Entry {
            commit_ts,
            start_ts,
            lock_or_rollback_ts,
            cached,
            continuous: true,
            is_in_arena: true,
            ..Entry::default()
        });
    }
}

pub(super) fn is_on_key(cursor: &RegionIterator, key: &[u8]) -> bool {
    split_ts(cursor.key()).is_ok_and(|(current, _)| current == key)
}

/// Moves the cursor to the next key. Returns false if there is none.
fn skip_key(cursor: &mut RegionIterator, key: &[u8]) -> Result<bool> {
    let mut steps = 0;
    while cursor.valid() && is_on_key(cursor, key) {
        steps += 1;
        if steps > STEPS_BEFORE_SEEK_MAX {
            cursor.seek(&append_ts(key, Timestamp::ZERO))?;
            steps = 0;
        } else {
            cursor.next()?;
        }
    }
    Ok(cursor.valid())
}
