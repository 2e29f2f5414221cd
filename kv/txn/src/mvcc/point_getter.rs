//! MVCC point get: a bloom-filtered lookup in the `lock` CF, then one seek in the `write` CF. Counterpart of
//! TiKV's `PointGetter`.

use bytes::Bytes;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::{RegionIterator, RegionSnapshot};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::IsolationLevel;

use super::key::{Key, split_ts};
use super::lock::{Lock, LockType, parse_locks, to_lock_info};
use super::reader::load_long_value;
use super::write::{WriteRef, WriteType};
use super::{
    Error, LockEffect, ReadOptions, Result, STEPS_BEFORE_SEEK_MAX, lock_effect, lock_error, rc_check_ts,
};

/// A value and its commit timestamp (zero if the value was read through a lock).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionedValue {
    pub value: Bytes,
    pub commit_ts: Timestamp,
}

/// Reads keys from one snapshot in any order, reusing its cursor.
pub struct PointGetter<'a> {
    snapshot: &'a RegionSnapshot,
    options: &'a ReadOptions,
    cursor: Option<RegionIterator>,
}

impl<'a> PointGetter<'a> {
    /// Creates a getter. The cursor is opened on first use.
    #[must_use]
    pub fn new(snapshot: &'a RegionSnapshot, options: &'a ReadOptions) -> Self {
        PointGetter { snapshot, options, cursor: None }
    }

    /// Returns the visible version of `key`, if any.
    ///
    /// # Errors
    ///
    /// Fails with `KeyIsLocked` or `RcCheckTs` if the read conflicts with a lock or a newer version, or if
    /// storage cannot be read.
    pub fn get(&mut self, key: &Key) -> Result<Option<VersionedValue>> {
        if self.options.report_locks {
            if let Some(stored) = self.snapshot.get(Cf::Lock, key.encoded())? {
                return Err(Error::KeyIsLocked(Box::new(to_lock_info(&parse_locks(&stored)?, key.raw()))));
            }
        } else if self.options.checks_locks()
            && let Some(stored) = self.snapshot.get(Cf::Lock, key.encoded())?
            && let Some(lock) = Lock::parse_exclusive(&stored)?
        {
            match lock_effect(&lock, self.options) {
                LockEffect::Ignore => {}
                LockEffect::Block => return Err(lock_error(&lock, key.raw().clone(), self.options)),
                LockEffect::ReadThrough => match lock.lock_type {
                    LockType::Put => return self.load_lock_value(key, lock).map(Some),
                    LockType::Delete => return Ok(None),
                    LockType::Lock | LockType::Pessimistic => {}
                },
            }
        }
        self.get_committed(key)
    }

    fn load_lock_value(&self, key: &Key, lock: Lock) -> Result<VersionedValue> {
        let value = match lock.short_value {
            Some(value) => value,
            None => load_long_value(self.snapshot, key.encoded(), lock.start_ts)?,
        };
        Ok(VersionedValue { value, commit_ts: Timestamp::ZERO })
    }

    fn get_committed(&mut self, key: &Key) -> Result<Option<VersionedValue>> {
        let snapshot = self.snapshot;
        let options = self.options;
        let cursor = self.cursor.get_or_insert_with(|| {
            let skip_cache = options.skip_cache;
            snapshot.iter(Cf::Write, IterOptions { prefix_seek: true, skip_cache, ..IterOptions::default() })
        });
        if options.isolation == IsolationLevel::RcCheckTs {
            check_no_newer_version(cursor, key, options.ts)?;
        }
        let from = if options.report_locks { Timestamp::MAX } else { options.ts };
        let mut valid = cursor.seek(&key.with_ts(from))?;
        let mut steps = 0;
        while valid {
            let (encoded, commit_ts) = split_ts(cursor.key())?;
            if encoded != key.encoded() {
                return Ok(None);
            }
            let write = WriteRef::parse(cursor.value())?;
            match write.write_type {
                WriteType::Put | WriteType::Delete if commit_ts > options.ts => {
                    return Err(rc_check_ts(options.ts, write.start_ts, commit_ts, key.raw().clone()));
                }
                WriteType::Put => {
                    let value = match write.short_value {
                        _ if options.key_only => Bytes::new(),
                        Some(value) => Bytes::copy_from_slice(value),
                        None => load_long_value(snapshot, key.encoded(), write.start_ts)?,
                    };
                    return Ok(Some(VersionedValue { value, commit_ts }));
                }
                WriteType::Delete => return Ok(None),
                WriteType::Lock | WriteType::Rollback => {}
            }
            steps += 1;
            valid = if steps % STEPS_BEFORE_SEEK_MAX == 0 && !commit_ts.is_zero() {
                cursor.seek(&key.with_ts(commit_ts.prev()))?
            } else {
                cursor.next()?
            };
        }
        Ok(None)
    }
}

fn check_no_newer_version(cursor: &mut RegionIterator, key: &Key, ts: Timestamp) -> Result<()> {
    let mut valid = cursor.seek(&key.with_ts(Timestamp::MAX))?;
    while valid {
        let (encoded, commit_ts) = split_ts(cursor.key())?;
        if encoded != key.encoded() || commit_ts <= ts {
            break;
        }
        let write = WriteRef::parse(cursor.value())?;
        if matches!(write.write_type, WriteType::Put | WriteType::Delete) {
            return Err(rc_check_ts(ts, write.start_ts, commit_ts, key.raw().clone()));
        }
        valid = cursor.next()?;
    }
    Ok(())
}
