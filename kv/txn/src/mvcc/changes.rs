//! Finds the keys of a range that have changed since a timestamp.

use bytes::Bytes;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::{RegionIterator, RegionSnapshot};
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;

use super::key::{append_ts, split_ts};
use super::lock::Lock;
use super::write::{WriteRef, WriteType};
use super::{LockEffect, ReadOptions, Result, STEPS_BEFORE_SEEK_MAX, lock_effect, lock_error};

/// Returns the first `limit` keys (in request form) of `[lower, upper)` (in PD form) with a put or delete
/// committed after `since` and at or before `options.ts`.
///
/// # Errors
///
/// Fails if a lock in the range blocks a read at `options.ts`, a record is malformed or the engine fails.
pub fn changed_since(
    snapshot: &RegionSnapshot,
    lower: &[u8],
    upper: &[u8],
    options: &ReadOptions,
    since: Timestamp,
    limit: usize,
) -> Result<Vec<Bytes>> {
    let bounds = || IterOptions {
        lower: lower.to_vec(),
        upper: upper.to_vec(),
        prefix_seek: false,
        skip_cache: options.skip_cache,
    };
    check_locks(snapshot, bounds(), options)?;
    let mut changed = Vec::new();
    let mut writes = snapshot.iter(Cf::Write, bounds());
    writes.seek_to_first()?;
    let mut encoded = Vec::with_capacity(64);
    while writes.valid() && changed.len() < limit {
        encoded.clear();
        encoded.extend_from_slice(split_ts(writes.key())?.0);
        if has_changed(&mut writes, &encoded, options.ts, since)? {
            changed.push(Bytes::from(codec::decode_bytes_exact(&encoded)?));
        }
        skip_key(&mut writes, &encoded)?;
    }
    Ok(changed)
}

/// Fails if any lock within `bounds` blocks the read.
pub(super) fn check_locks(
    snapshot: &RegionSnapshot,
    bounds: IterOptions,
    options: &ReadOptions,
) -> Result<()> {
    let mut locks = snapshot.iter(Cf::Lock, bounds);
    let mut valid = locks.seek_to_first()?;
    while valid {
        if let Some(lock) = Lock::parse_exclusive(locks.value())?
            && lock_effect(&lock, options) != LockEffect::Ignore
        {
            return Err(lock_error(&lock, Bytes::from(codec::decode_bytes_exact(locks.key())?), options));
        }
        valid = locks.next()?;
    }
    Ok(())
}

pub(super) fn is_at_key(writes: &RegionIterator, encoded: &[u8]) -> bool {
    writes.valid() && split_ts(writes.key()).is_ok_and(|(key, _)| key == encoded)
}

/// Returns whether the key has a put or delete in `(since, until]`. The cursor must be on its newest version.
fn has_changed(
    writes: &mut RegionIterator,
    encoded: &[u8],
    until: Timestamp,
    since: Timestamp,
) -> Result<bool> {
    while is_at_key(writes, encoded) {
        let (_, commit_ts) = split_ts(writes.key())?;
        if commit_ts <= since {
            return Ok(false);
        }
        let kind = WriteRef::parse(writes.value())?.write_type;
        if commit_ts <= until && matches!(kind, WriteType::Put | WriteType::Delete) {
            return Ok(true);
        }
        writes.next()?;
    }
    Ok(false)
}

pub(super) fn skip_key(writes: &mut RegionIterator, encoded: &[u8]) -> Result<()> {
    let mut steps = 0;
    while is_at_key(writes, encoded) {
        steps += 1;
        if steps == STEPS_BEFORE_SEEK_MAX {
            writes.seek(&append_ts(encoded, Timestamp::ZERO))?;
        } else {
            writes.next()?;
        }
    }
    Ok(())
}
