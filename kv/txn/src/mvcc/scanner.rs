//! MVCC range scan at one timestamp, forward or backward. Merges a cursor over the `write` CF with a cursor
//! over the `lock` CF.
//!
//! Irrelevant versions are skipped with a few `next` calls, then with a seek. So are the region's known runs
//! of deleted keys (see `deleted_keys`).

use std::cmp::Ordering;

use bytes::Bytes;
use rutile_kv_engine::{Cf, IterOptions, in_unit_tests};
use rutile_kv_raftstore::{RegionIterator, RegionSnapshot};
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::IsolationLevel;

use super::deleted_keys::{DeletedRun, record_run};
use super::key::{append_ts, split_ts};
use super::lock::{Lock, LockRef, LockType};
use super::pair::{Arena, PairKey};
use super::point_getter::VersionedValue;
use super::reader::load_long_value;
use super::write::{Write, WriteRef, WriteType};
use super::{
    Error, LockEffect, ReadOptions, Result, STEPS_BEFORE_SEEK_MAX, lock_effect, lock_error, rc_check_ts,
};

/// Number of written keys in the first and in the largest window of the lock cursor.
fn window_keys_min() -> usize {
    if in_unit_tests!() { 1 } else { 32 }
}

fn window_keys_max() -> usize {
    if in_unit_tests!() { 2 } else { 4096 }
}

/// A raw key with its visible version, or with the error caused by its lock.
pub type ScanItem = (Bytes, std::result::Result<VersionedValue, Error>);

/// Iterates over the visible versions in `[lower, upper)`.
pub struct MvccScanner {
    snapshot: RegionSnapshot,
    options: ReadOptions,
    reverse: bool,
    write: RegionIterator,
    /// Cursor over the `lock` CF; `None` if locks are ignored or checked after the scan.
    lock: Option<RegionIterator>,
    /// The encoded bound at which the window of `lock` ends in scan order, unless it reaches the end of the
    /// range.
    window_end: Option<Vec<u8>>,
    /// Number of written keys in the next window.
    window_keys: usize,
    /// Whether the scan has met a lock of a committed transaction.
    has_read_through: bool,
    started: bool,
    /// Buffer for the current key. After `visit`, it holds the last visited key.
    encoded: Vec<u8>,
    arena: Arena,
    /// Cursor over the `default` CF, used by `visit`.
    values: Option<RegionIterator>,
    visited: bool,
    newer_seen: bool,
    /// Largest commit timestamp among the visited keys.
    commit_ts_max: Timestamp,
    /// Largest commit timestamp in the empty ranges that the cursors skip.
    skipped_ts_max: Timestamp,
    deleted_run: DeletedRun,
    /// Bounds of the range, as encoded keys.
    bounds: (Vec<u8>, Vec<u8>),
    /// The bound up to which `visit` has already checked the range for locks, in scan order.
    checked_to: Vec<u8>,
}

impl MvccScanner {
    /// Creates a scanner over `[lower, upper)` (encoded keys; empty means unbounded), clamped to the region.
    #[must_use]
    pub fn new(
        snapshot: &RegionSnapshot,
        lower: &[u8],
        upper: &[u8],
        reverse: bool,
        options: ReadOptions,
    ) -> Self {
        let bounds = || IterOptions {
            lower: lower.to_vec(),
            upper: upper.to_vec(),
            prefix_seek: false,
            skip_cache: options.skip_cache,
        };
        let (snapshot, skipped_ts_max) = snapshot.skipping_empty_ranges(lower, upper, options.ts);
        let write = snapshot.iter(Cf::Write, bounds());
        MvccScanner {
            snapshot,
            skipped_ts_max,
            deleted_run: DeletedRun::default(),
            options,
            reverse,
            write,
            lock: None,
            window_end: None,
            window_keys: window_keys_min(),
            has_read_through: false,
            started: false,
            encoded: Vec::with_capacity(64),
            arena: Arena::default(),
            values: None,
            visited: false,
            newer_seen: false,
            commit_ts_max: Timestamp::ZERO,
            bounds: (lower.to_vec(), upper.to_vec()),
            checked_to: if reverse { upper.to_vec() } else { lower.to_vec() },
        }
    }

    /// Passes visible pairs to `visitor` until it returns false or the range ends. Returns true if the
    /// visitor stopped the scan, so that more pairs may remain.
    ///
    /// Locks are checked after the pairs, and only over the range visited. Removed locks leave many
    /// tombstones, which checking the whole range would skip again for every page.
    ///
    /// # Errors
    ///
    /// Fails if a key is locked, storage cannot be read or the visitor fails. A lock may be reported after
    /// nearby pairs were visited; the caller must then discard them.
    pub fn visit<E: From<Error>>(
        &mut self,
        visitor: &mut dyn FnMut(PairKey<'_>, &[u8]) -> std::result::Result<bool, E>,
    ) -> std::result::Result<bool, E> {
        let simple = self.options.isolation == IsolationLevel::Si && self.options.access_locks.is_empty();
        if !simple || self.lock.is_some() {
            return self.visit_merged(visitor);
        }
        if !self.started {
            self.started = true;
            self.position()?;
        }
        self.newer_seen |= self.reverse;
        let more = loop {
            let fast = if self.reverse { None } else { self.visit_fast_path(visitor)? };
            let proceed = match fast {
                Some(should_continue) => should_continue,
                None if !self.write.valid() => break false,
                None => match self.step_committed()? {
                    None => {
                        if self.reverse && self.deleted_run.push(true) {
                            record_run(&self.snapshot, &self.bounds.0, &self.bounds.1, &self.encoded)?;
                        }
                        true
                    }
                    Some(version) => {
                        self.deleted_run.push(false);
                        self.visited = true;
                        visitor(PairKey::Encoded(&self.encoded), &version.value)?
                    }
                },
            };
            if !proceed {
                break true;
            }
        };
        self.check_locks(more)?;
        Ok(more)
    }

    /// Like `visit`, but only for the given encoded keys. Locks are checked over the whole range.
    ///
    /// # Errors
    ///
    /// Fails if a key in the range is locked, storage cannot be read or the visitor fails.
    pub fn visit_keys<E: From<Error>>(
        &mut self,
        keys: &[Vec<u8>],
        visitor: &mut dyn FnMut(PairKey<'_>, &[u8]) -> std::result::Result<bool, E>,
    ) -> std::result::Result<(), E> {
        for key in keys {
            self.write.seek(key).map_err(Error::from)?;
            if self.is_on_key(key)
                && self.visit_fast_path(visitor)?.is_none()
                && let Some(version) = self.step_committed()?
            {
                visitor(PairKey::Encoded(key), &version.value)?;
            }
        }
        Ok(self.check_locks(false)?)
    }

    /// General path of `visit`, for any isolation level and for reads through locks.
    fn visit_merged<E: From<Error>>(
        &mut self,
        visitor: &mut dyn FnMut(PairKey<'_>, &[u8]) -> std::result::Result<bool, E>,
    ) -> std::result::Result<bool, E> {
        self.newer_seen = true;
        loop {
            let Some(version) = self.next_version()? else { return Ok(false) };
            let version = version?;
            self.visited = true;
            if !visitor(PairKey::Encoded(&self.encoded), &version.value)? {
                return Ok(true);
            }
        }
    }

    /// Returns the visible version of the key under the write cursor and copies the key to `encoded`.
    fn step_committed(&mut self) -> Result<Option<VersionedValue>> {
        let mut encoded = std::mem::take(&mut self.encoded);
        encoded.clear();
        encoded.extend_from_slice(split_ts(self.write.key())?.0);
        let version = self.committed(&encoded);
        self.encoded = encoded;
        version
    }

    /// Returns the bound at which the range ends in scan order.
    fn range_end(&self) -> &[u8] {
        if self.reverse { &self.bounds.0 } else { &self.bounds.1 }
    }

    /// Returns the bound that directly follows an encoded key in scan order.
    fn bound_after(&self, encoded: &[u8]) -> Vec<u8> {
        // Appending a zero byte gives the key's immediate successor.
        if self.reverse { encoded.to_vec() } else { [encoded, &[0]].concat() }
    }

    /// Returns a cursor between two bounds in scan order. Without an `end`, it reaches the end of the range.
    fn cursor(&self, cf: Cf, start: &[u8], end: Option<&[u8]>) -> RegionIterator {
        let start = start.to_vec();
        let end = end.unwrap_or(self.range_end()).to_vec();
        let (lower, upper) = if self.reverse { (end, start) } else { (start, end) };
        self.snapshot
            .iter(cf, IterOptions { lower, upper, prefix_seek: false, skip_cache: self.options.skip_cache })
    }

    /// Checks for blocking locks from `checked_to` through the last visited key, or to the end of the range
    /// if `more` is false.
    fn check_locks(&mut self, more: bool) -> Result<()> {
        let end = more.then(|| self.bound_after(&self.encoded));
        let mut locks = self.cursor(Cf::Lock, &self.checked_to, end.as_deref());
        self.checked_to = end.unwrap_or_else(|| self.range_end().to_vec());
        let mut valid = locks.seek_to_first()?;
        self.newer_seen |= valid;
        while valid {
            if let Some(lock) = LockRef::borrow_exclusive(locks.value())?
                && lock_effect(&lock, &self.options) != LockEffect::Ignore
            {
                return Err(lock_error(&Lock::parse(locks.value())?, raw_key(locks.key())?, &self.options));
            }
            valid = locks.next()?;
        }
        Ok(())
    }

    /// Forward fast path: if the newest version of the current key is visible, passes it to `visitor` and
    /// returns whether to continue. Returns `None` if the fast path does not apply or the range is exhausted.
    fn visit_fast_path<E: From<Error>>(
        &mut self,
        visitor: &mut dyn FnMut(PairKey<'_>, &[u8]) -> std::result::Result<bool, E>,
    ) -> std::result::Result<Option<bool>, E> {
        if !self.write.valid() {
            return Ok(None);
        }
        let (key, commit_ts) = split_ts(self.write.key()).map_err(Error::from)?;
        if commit_ts > self.options.ts {
            self.newer_seen = true;
            return Ok(None);
        }
        self.commit_ts_max = self.commit_ts_max.max(commit_ts);
        let mut encoded = std::mem::take(&mut self.encoded);
        encoded.clear();
        encoded.extend_from_slice(key);
        let outcome = self.visit_newest(&encoded, visitor);
        self.encoded = encoded;
        let outcome = outcome?;
        if self.deleted_run.push(outcome.is_none()) {
            record_run(&self.snapshot, &self.bounds.0, &self.bounds.1, &self.encoded)?;
        }
        let Some(proceed) = outcome else { return Ok(Some(true)) };
        self.visited = true;
        Ok(Some(proceed))
    }

    /// Passes the newest version of the current key to `visitor` if it is a Put, then moves past the key.
    fn visit_newest<E: From<Error>>(
        &mut self,
        encoded: &[u8],
        visitor: &mut dyn FnMut(PairKey<'_>, &[u8]) -> std::result::Result<bool, E>,
    ) -> std::result::Result<Option<bool>, E> {
        let mut proceed = None;
        loop {
            let write = WriteRef::parse(self.write.value()).map_err(Error::from)?;
            match (write.write_type, write.short_value) {
                // Lock and Rollback records carry no data.
                (WriteType::Lock | WriteType::Rollback, _) => {
                    self.write.next().map_err(Error::from)?;
                    if self.is_on_key(encoded) {
                        continue;
                    }
                    return Ok(None);
                }
                (WriteType::Delete, _) => {}
                (WriteType::Put, _) if self.options.key_only => {
                    proceed = Some(visitor(PairKey::Encoded(encoded), &[])?);
                }
                (WriteType::Put, Some(value)) => proceed = Some(visitor(PairKey::Encoded(encoded), value)?),
                (WriteType::Put, None) => {
                    let start_ts = write.start_ts;
                    let cursor = self.seek_value(encoded, start_ts)?;
                    proceed = Some(visitor(PairKey::Encoded(encoded), cursor.value())?);
                }
            }
            self.skip_key(encoded)?;
            return Ok(proceed);
        }
    }

    /// Positions the value cursor on a long value. Values are stored in key order, so the next wanted value
    /// is usually close.
    fn seek_value(&mut self, encoded: &[u8], start_ts: Timestamp) -> Result<&RegionIterator> {
        let value_key = append_ts(encoded, start_ts);
        let snapshot = &self.snapshot;
        let skip_cache = self.options.skip_cache;
        let cursor = self.values.get_or_insert_with(|| {
            let bounds = IterOptions { skip_cache, ..IterOptions::default() };
            snapshot.iter(Cf::Default, bounds)
        });
        let mut steps = 0;
        while cursor.valid() && cursor.key() < &value_key[..] && steps < STEPS_BEFORE_SEEK_MAX {
            cursor.next()?;
            steps += 1;
        }
        if !(cursor.valid() && cursor.key() == &value_key[..]) {
            cursor.seek(&value_key)?;
        }
        if cursor.valid() && cursor.key() == &value_key[..] {
            return Ok(cursor);
        }
        Err(Error::ValueMissing { start_ts })
    }

    /// Returns the last visited key as a raw key.
    ///
    /// # Errors
    ///
    /// Fails if the key cannot be decoded.
    pub fn last_key(&self) -> Result<Option<Vec<u8>>> {
        if !self.visited {
            return Ok(None);
        }
        Ok(Some(codec::decode_bytes_exact(&self.encoded)?))
    }

    /// Returns and resets the timestamp from which every snapshot sees the recently visited keys as this scan
    /// did, provided that nothing is written. Returns `None` if the scan met a newer version or a lock, so
    /// that a later snapshot may differ.
    pub fn take_stable_since(&mut self) -> Option<Timestamp> {
        let newest = std::mem::take(&mut self.commit_ts_max).max(self.skipped_ts_max);
        (!std::mem::take(&mut self.newer_seen)).then_some(newest)
    }

    /// Returns the next visible or locked key, or `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt. Lock conflicts are returned inside the item.
    #[allow(clippy::should_implement_trait)]
    pub fn next(&mut self) -> Result<Option<ScanItem>> {
        let Some(version) = self.next_version()? else { return Ok(None) };
        Ok(Some((self.arena.raw_key(&self.encoded)?, version)))
    }

    /// Like [`MvccScanner::next`], but leaves the key in `encoded`.
    fn next_version(&mut self) -> Result<Option<Result<VersionedValue>>> {
        if !self.started {
            self.started = true;
            self.position()?;
            if self.options.checks_locks() {
                let start = self.checked_to.clone();
                self.open_window(&start)?;
            }
        }
        let mut encoded = std::mem::take(&mut self.encoded);
        let item = self.next_into(&mut encoded);
        self.encoded = encoded;
        item
    }

    fn next_into(&mut self, encoded: &mut Vec<u8>) -> Result<Option<Result<VersionedValue>>> {
        loop {
            encoded.clear();
            if self.has_left_window()?
                && let Some(start) = self.window_end.take()
            {
                self.open_window(&start)?;
            }
            let Some((locked, written)) = self.current(encoded)? else { return Ok(None) };
            let encoded = &encoded[..];
            let visible = if locked { self.step_lock(encoded)? } else { Ok(LockView::Committed) };
            let item = match visible {
                Err(error) => {
                    if written {
                        self.skip_key(encoded)?;
                    }
                    Some(Err(error))
                }
                Ok(LockView::Value(version)) => {
                    if written {
                        self.skip_key(encoded)?;
                    }
                    version.map(Ok)
                }
                Ok(LockView::Committed) if !written => None,
                Ok(LockView::Committed) => self.committed(encoded).transpose(),
            };
            if self.deleted_run.push(item.is_none()) {
                record_run(&self.snapshot, &self.bounds.0, &self.bounds.1, encoded)?;
            }
            match item {
                None => {}
                Some(Ok(_) | Err(Error::KeyIsLocked(_) | Error::RcCheckTs(_))) => return Ok(item),
                Some(Err(e)) => return Err(e),
            }
        }
    }

    /// Moves the write cursor to the start of the scan.
    fn position(&mut self) -> Result<()> {
        if self.reverse {
            self.write.seek_to_last()?;
        } else {
            self.write.seek_to_first()?;
        }
        Ok(())
    }

    /// Opens the lock cursor from the bound `start` on, in a window that includes the key under the write
    /// cursor.
    ///
    /// A read through the locks of a committed transaction competes with their removal. Without a window,
    /// each of its pages would step through all tombstones up to the first remaining lock. Windows cost a
    /// second pass over the written keys, so they end once the scan has reached such a lock. It may then step
    /// through one run of tombstones that it does not need, in which the next page starts with windows again.
    fn open_window(&mut self, start: &[u8]) -> Result<()> {
        self.window_end = None;
        if !self.options.access_locks.is_empty() && !self.has_read_through && self.write.valid() {
            let mut ahead = self.cursor(Cf::Write, start, None);
            let key = self.write.key();
            if self.reverse {
                ahead.seek_for_prev(key)?;
            } else {
                ahead.seek(key)?;
            }
            let mut last_key = Vec::new();
            for _ in 0..self.window_keys {
                if !ahead.valid() {
                    break;
                }
                last_key.clear();
                last_key.extend_from_slice(split_ts(ahead.key())?.0);
                skip_versions(&mut ahead, &last_key, self.reverse)?;
            }
            if ahead.valid() {
                self.window_end = Some(self.bound_after(&last_key));
            }
            self.window_keys = (2 * self.window_keys).min(window_keys_max());
        }
        let mut locks = self.cursor(Cf::Lock, start, self.window_end.as_deref());
        if self.reverse {
            locks.seek_to_last()?;
        } else {
            locks.seek_to_first()?;
        }
        self.lock = Some(locks);
        Ok(())
    }

    /// Returns whether both cursors have passed all keys of a window that another one follows.
    fn has_left_window(&self) -> Result<bool> {
        let Some(end) = &self.window_end else { return Ok(false) };
        if self.lock.as_ref().is_some_and(RegionIterator::valid) {
            return Ok(false);
        }
        if !self.write.valid() {
            return Ok(true);
        }
        let key = split_ts(self.write.key())?.0;
        Ok(if self.reverse { key < end.as_slice() } else { key >= end.as_slice() })
    }

    /// Copies the next key of the two cursors to `encoded` and returns which cursors (lock, write) are
    /// positioned on it.
    fn current(&self, encoded: &mut Vec<u8>) -> Result<Option<(bool, bool)>> {
        let written = if self.write.valid() { Some(split_ts(self.write.key())?.0) } else { None };
        let locked = self.lock.as_ref().filter(|c| c.valid()).map(RegionIterator::key);
        let (key, positioned) = match (locked, written) {
            (None, None) => return Ok(None),
            (Some(l), None) => (l, (true, false)),
            (None, Some(w)) => (w, (false, true)),
            (Some(l), Some(w)) => match if self.reverse { w.cmp(l) } else { l.cmp(w) } {
                Ordering::Less => (l, (true, false)),
                Ordering::Equal => (l, (true, true)),
                Ordering::Greater => (w, (false, true)),
            },
        };
        encoded.extend_from_slice(key);
        Ok(Some(positioned))
    }

    /// Evaluates the lock under the lock cursor and moves past it. The inner error applies to this key only.
    fn step_lock(&mut self, encoded: &[u8]) -> Result<Result<LockView>> {
        let cursor = self.lock.as_mut().expect("a locked key comes from the lock cursor");
        let lock = LockRef::borrow_exclusive(cursor.value())?;
        let view = match lock.as_ref().map(|lock| (lock_effect(lock, &self.options), lock)) {
            None | Some((LockEffect::Ignore, _)) => Ok(LockView::Committed),
            Some((LockEffect::Block, _)) => {
                Err(lock_error(&Lock::parse(cursor.value())?, raw_key(encoded)?, &self.options))
            }
            Some((LockEffect::ReadThrough, lock)) => {
                self.has_read_through = true;
                Ok(match lock.lock_type {
                    LockType::Put => {
                        let value = match lock.short_value {
                            _ if self.options.key_only => Bytes::new(),
                            Some(value) => self.arena.value(value),
                            None => load_long_value(&self.snapshot, encoded, lock.start_ts)?,
                        };
                        LockView::Value(Some(VersionedValue { value, commit_ts: Timestamp::ZERO }))
                    }
                    LockType::Delete => LockView::Value(None),
                    LockType::Lock | LockType::Pessimistic => LockView::Committed,
                })
            }
        };
        if self.reverse {
            cursor.prev()?;
        } else {
            cursor.next()?;
        }
        Ok(view)
    }

    /// Returns the visible version of the key under the write cursor and moves past the key.
    fn committed(&mut self, encoded: &[u8]) -> Result<Option<VersionedValue>> {
        if self.reverse { self.committed_backward(encoded) } else { self.committed_forward(encoded) }
    }

    #[inline]
    fn is_on_key(&self, encoded: &[u8]) -> bool {
        is_on_key(&self.write, encoded)
    }

    /// Finds the visible version, moving from the newest version to older ones.
    fn committed_forward(&mut self, encoded: &[u8]) -> Result<Option<VersionedValue>> {
        let ts = self.options.ts;
        let mut steps = 0;
        while self.is_on_key(encoded) {
            let (_, commit_ts) = split_ts(self.write.key())?;
            if commit_ts <= ts {
                break;
            }
            if self.options.isolation == IsolationLevel::RcCheckTs {
                let write = WriteRef::parse(self.write.value())?;
                if matches!(write.write_type, WriteType::Put | WriteType::Delete) {
                    let error = rc_check_ts(ts, write.start_ts, commit_ts, raw_key(encoded)?);
                    self.skip_key(encoded)?;
                    return Err(error);
                }
            }
            steps += 1;
            if steps > STEPS_BEFORE_SEEK_MAX && self.options.isolation != IsolationLevel::RcCheckTs {
                self.write.seek(&append_ts(encoded, ts))?;
            } else {
                self.write.next()?;
            }
        }
        let version = self.newest_from_here(encoded)?;
        self.skip_key(encoded)?;
        Ok(version)
    }

    /// Returns the value of the first Put or Delete at or after the cursor, which must be on a version at or
    /// below the read timestamp.
    fn newest_from_here(&mut self, encoded: &[u8]) -> Result<Option<VersionedValue>> {
        while self.is_on_key(encoded) {
            let (_, commit_ts) = split_ts(self.write.key())?;
            let write = WriteRef::parse(self.write.value())?;
            match write.write_type {
                WriteType::Put => {
                    let value = match write.short_value {
                        _ if self.options.key_only => Bytes::new(),
                        Some(value) => self.arena.value(value),
                        None => load_long_value(&self.snapshot, encoded, write.start_ts)?,
                    };
                    return Ok(Some(VersionedValue { value, commit_ts }));
                }
                WriteType::Delete => return Ok(None),
                WriteType::Lock | WriteType::Rollback => {}
            }
            self.write.next()?;
        }
        Ok(None)
    }

    /// Finds the visible version, moving from the oldest version to newer ones.
    fn committed_backward(&mut self, encoded: &[u8]) -> Result<Option<VersionedValue>> {
        let ts = self.options.ts;
        let mut newest_visible: Option<(Timestamp, Write)> = None;
        let mut steps = 0;
        while self.is_on_key(encoded) {
            let (_, commit_ts) = split_ts(self.write.key())?;
            let write = WriteRef::parse(self.write.value())?;
            let is_data = matches!(write.write_type, WriteType::Put | WriteType::Delete);
            if commit_ts > ts {
                if is_data && self.options.isolation == IsolationLevel::RcCheckTs {
                    let error = rc_check_ts(ts, write.start_ts, commit_ts, raw_key(encoded)?);
                    self.skip_key(encoded)?;
                    return Err(error);
                }
                if self.options.isolation != IsolationLevel::RcCheckTs {
                    break;
                }
            } else if is_data {
                newest_visible = Some((commit_ts, write.to_owned()));
            }
            steps += 1;
            if steps > STEPS_BEFORE_SEEK_MAX && self.options.isolation != IsolationLevel::RcCheckTs {
                self.write.seek(&append_ts(encoded, ts))?;
                let version = self.newest_from_here(encoded)?;
                self.skip_key(encoded)?;
                return Ok(version);
            }
            self.write.prev()?;
        }
        self.skip_key(encoded)?;
        let Some((commit_ts, write)) = newest_visible.filter(|(_, w)| w.write_type == WriteType::Put) else {
            return Ok(None);
        };
        let value = match write.short_value {
            _ if self.options.key_only => Bytes::new(),
            Some(value) => value,
            None => load_long_value(&self.snapshot, encoded, write.start_ts)?,
        };
        Ok(Some(VersionedValue { value, commit_ts }))
    }

    /// Moves the write cursor past all versions of `encoded`, in scan direction.
    #[inline]
    fn skip_key(&mut self, encoded: &[u8]) -> Result<()> {
        if !self.write.valid() && self.reverse {
            // A seek within the key ran off the upper bound.
            self.write.seek_for_prev(&append_ts(encoded, Timestamp::MAX))?;
            return Ok(());
        }
        skip_versions(&mut self.write, encoded, self.reverse)?;
        // A backward scan may have moved forward past the key while seeking the version.
        if self.reverse && self.write.valid() && split_ts(self.write.key())?.0 > encoded {
            self.write.seek_for_prev(&append_ts(encoded, Timestamp::MAX))?;
        }
        Ok(())
    }
}

/// Returns whether a cursor over the `write` CF is on a version of `encoded`.
#[inline]
fn is_on_key(cursor: &RegionIterator, encoded: &[u8]) -> bool {
    cursor.valid() && split_ts(cursor.key()).is_ok_and(|(key, _)| key == encoded)
}

/// Moves a cursor over the `write` CF past the remaining versions of `encoded`. The number of steps is bounded,
/// however many versions there are.
#[inline]
fn skip_versions(cursor: &mut RegionIterator, encoded: &[u8], reverse: bool) -> Result<()> {
    let mut steps = 0;
    while is_on_key(cursor, encoded) {
        steps += 1;
        match (reverse, steps > STEPS_BEFORE_SEEK_MAX) {
            (false, false) => cursor.next()?,
            (false, true) => {
                cursor.seek(&append_ts(encoded, Timestamp::ZERO))?;
                if is_on_key(cursor, encoded) { cursor.next()? } else { cursor.valid() }
            }
            (true, false) => cursor.prev()?,
            (true, true) => cursor.seek_for_prev(&append_ts(encoded, Timestamp::MAX))?,
        };
    }
    Ok(())
}

/// The data that a scan sees on a locked key.
enum LockView {
    /// The committed versions.
    Committed,
    /// The lock's own value; `None` for a delete.
    Value(Option<VersionedValue>),
}

fn raw_key(encoded: &[u8]) -> Result<Bytes> {
    Ok(Bytes::from(codec::decode_bytes_exact(encoded)?))
}
