//! MVCC reader for write commands: loads locks and write records for conflict checks and transaction status.
//! Counterpart of TiKV's `MvccReader`.

use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_kv_engine::{Cf, IterOptions};
use rutile_kv_raftstore::{RegionIterator, RegionSnapshot};
use rutile_proto::ids::Timestamp;

use super::absent_range::AbsentRange;
use super::key::{Key, split_ts};
use super::lock::{KeyLocks, Lock, parse_locks};
use super::newest_scanner::Newest;
use super::version_cache::{CacheMiss, CacheView, Cursor};
use super::write::{Write, WriteRef, WriteType};
use super::{Error, Result};

/// The commit or rollback record of a transaction on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnRecord {
    /// The transaction's own record: a commit at `commit_ts`, or a rollback.
    Own { commit_ts: Timestamp, write: Write },
    /// The transaction was rolled back. The flag is on another transaction's record, whose `commit_ts` equals
    /// this `start_ts`.
    OverlappedRollback,
    /// No record exists. `overlapped` is another transaction's record whose `commit_ts` equals this
    /// `start_ts`.
    None { overlapped: Option<Write> },
}

/// A write record that may not be applied yet. It is newer than the stored versions of its key.
#[derive(Debug, Clone)]
pub struct PendingRecord {
    /// The encoded key.
    pub key: Bytes,
    pub commit_ts: Timestamp,
    pub write: Write,
    /// Whether the record commits a stored lock whose transaction is [decided](crate::scheduler::deferred_commit).
    /// Otherwise it belongs to a [pipelined commit](crate::scheduler::pipeline), which may still fail.
    pub replaces_lock: bool,
}

/// The source of the record that a reader has returned last.
#[derive(Clone, Copy, Default)]
enum Position {
    #[default]
    Cursor,
    Cache,
    Pending(Timestamp),
}

/// Maximum number of cache misses that a reader reports.
const MISSES_MAX: usize = 128;

/// Reads locks and write records from one snapshot, reusing its cursor.
pub struct MvccReader {
    snapshot: RegionSnapshot,
    write_cursor: Option<RegionIterator>,
    /// Cache of the newest records of some keys.
    cache: Option<CacheView>,
    /// The cache's [`Cursor`]. A large command reads its keys in order.
    cache_cursor: AtomicUsize,
    /// The first encoded keys that the cache could not serve.
    misses: Vec<Vec<u8>>,
    pending: Vec<PendingRecord>,
    position: Position,
    absent_locks: Mutex<AbsentRange>,
    absent_writes: AbsentRange,
}

impl MvccReader {
    /// Creates a reader over `snapshot`.
    #[must_use]
    pub fn new(snapshot: RegionSnapshot) -> Self {
        MvccReader {
            snapshot,
            write_cursor: None,
            cache: None,
            cache_cursor: AtomicUsize::new(0),
            misses: Vec::new(),
            pending: Vec::new(),
            position: Position::Cursor,
            absent_locks: Mutex::new(AbsentRange::new(Cf::Lock)),
            absent_writes: AbsentRange::new(Cf::Write),
        }
    }

    /// Makes the reader consult the version cache. The caller must prevent concurrent changes to the keys
    /// that it reads.
    #[must_use]
    pub fn with_cache(self, cache: Option<CacheView>) -> Self {
        MvccReader { cache, ..self }
    }

    /// Makes the reader see pending records as if they were stored.
    #[must_use]
    pub fn with_pending(self, pending: Vec<PendingRecord>) -> Self {
        MvccReader { pending, ..self }
    }

    /// Returns the records of the decided locks, which the reader sees instead of those locks.
    pub fn decided_records(&self) -> impl Iterator<Item = &PendingRecord> {
        self.pending.iter().filter(|record| record.replaces_lock)
    }

    /// Returns whether the reader sees any decided lock as committed.
    #[must_use]
    pub fn has_decided(&self) -> bool {
        self.decided_records().next().is_some()
    }

    fn pipelined_records(&self) -> impl Iterator<Item = &PendingRecord> {
        self.pending.iter().filter(|record| !record.replaces_lock)
    }

    /// Returns whether the reader sees any record of a pipelined commit.
    #[must_use]
    pub fn has_pending(&self) -> bool {
        self.pipelined_records().next().is_some()
    }

    /// Returns the newest Put or Delete of `key` that belongs to a pipelined commit.
    #[must_use]
    pub fn pending_version(&self, key: &Key) -> Option<&PendingRecord> {
        let versions =
            self.pipelined_records().filter(|record| record.key == key.encoded() && record.write.is_data());
        versions.max_by_key(|record| record.commit_ts)
    }

    /// Returns some encoded keys whose newest record was not cached.
    pub fn take_cache_misses(&mut self) -> Vec<Vec<u8>> {
        std::mem::take(&mut self.misses)
    }

    /// Returns the underlying snapshot.
    #[must_use]
    pub fn snapshot(&self) -> &RegionSnapshot {
        &self.snapshot
    }

    /// Returns the persisted locks on `key`.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or the lock record is corrupt.
    pub fn load_locks(&self, key: &Key) -> Result<KeyLocks> {
        if self.decided_records().any(|record| record.key == key.encoded()) {
            return Ok(KeyLocks::new());
        }
        let mut cursor = Cursor(self.cache_cursor.load(Ordering::Relaxed));
        if let Some(locks) = self.cache.as_ref().and_then(|cache| cache.locks(key.encoded(), &mut cursor)) {
            self.cache_cursor.store(cursor.0, Ordering::Relaxed);
            return Ok(locks);
        }
        let mut absent = self.absent_locks.lock();
        if absent.contains(key.encoded()) {
            return Ok(KeyLocks::new());
        }
        let stored = self.snapshot.get(Cf::Lock, key.encoded())?;
        if stored.is_none() {
            absent.record_miss(&self.snapshot, key.encoded())?;
        }
        Ok(stored.map(|bytes| parse_locks(&bytes)).transpose()?.unwrap_or_default())
    }

    /// Returns the newest version of `key` for a locking read of transaction `start_ts`. A returned timestamp
    /// below `start_ts` may be only an upper bound of the timestamps of the key's records. For example, with
    /// a `start_ts` of 20, a key that was last written at 5 may be reported as written at 12.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn newest(&mut self, key: &Key, start_ts: Timestamp) -> Result<Newest> {
        if let Some(newest) = self.cached_newest(key, start_ts) {
            return Ok(newest);
        }
        let mut record = self.seek_write(key, Timestamp::MAX)?;
        let newest_ts = record.as_ref().map_or(Timestamp::ZERO, |(commit_ts, _)| *commit_ts);
        while record.as_ref().is_some_and(|(_, write)| !write.is_data()) {
            record = self.next_write(key)?;
        }
        Ok((newest_ts, record.map(|(_, write)| write).filter(|write| write.write_type == WriteType::Put)))
    }

    /// Returns whether the cache shows that `key` has no value, and no record at or after `start_ts`. Unlike
    /// [`MvccReader::seek_write`], this needs no storage for a key that may have been deleted.
    pub fn is_known_absent(&mut self, key: &Key, start_ts: Timestamp) -> bool {
        self.cached_newest(key, start_ts)
            .is_some_and(|(newest_ts, put)| put.is_none() && newest_ts < start_ts)
    }

    fn cached_newest(&mut self, key: &Key, start_ts: Timestamp) -> Option<Newest> {
        if self.pending.iter().any(|record| record.key == key.encoded()) {
            return None;
        }
        let mut cursor = Cursor(*self.cache_cursor.get_mut());
        let newest = self.cache.as_ref()?.newest(key.encoded(), start_ts, &mut cursor);
        *self.cache_cursor.get_mut() = cursor.0;
        newest
    }

    /// Calls [`CacheView::scan_newest`]. Returns `None` on a miss, in which case the visited pairs must be
    /// discarded.
    pub fn scan_cached(
        &mut self,
        bounds: (&[u8], &[u8]),
        start_ts: Timestamp,
        visitor: &mut dyn FnMut(&Bytes, &Bytes) -> bool,
    ) -> Option<Timestamp> {
        let result = match &self.cache {
            Some(cache) => cache.scan_newest(bounds, start_ts, visitor),
            None => Err(CacheMiss::Unknown(bounds.0.to_vec())),
        };
        match result {
            Ok(newest_ts) => return Some(newest_ts),
            Err(CacheMiss::Unknown(key)) => self.misses.push(key),
            Err(CacheMiss::Other) => {}
        }
        None
    }

    /// Returns the newest write record of `key` with `commit_ts <= ts`.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or the record is corrupt.
    pub fn seek_write(&mut self, key: &Key, ts: Timestamp) -> Result<Option<(Timestamp, Write)>> {
        let pending = || self.pending.iter().filter(|record| record.key == key.encoded());
        if pending().next().is_some() {
            let newest =
                pending().filter(|record| record.commit_ts <= ts).max_by_key(|record| record.commit_ts);
            let Some(PendingRecord { commit_ts, write, replaces_lock, .. }) = newest.cloned() else {
                return self.seek_stored(key, ts);
            };
            // A stored rollback record can have any timestamp. A pipelined commit has chosen a later one, but a
            // lock may have been there before the rollback.
            let may_be_older = replaces_lock && self.snapshot.timestamp_bound(key.encoded()) > commit_ts;
            if (ts != Timestamp::MAX || may_be_older)
                && let Some((stored_ts, stored)) =
                    self.seek_stored(key, ts)?.filter(|(at, _)| *at > commit_ts)
            {
                self.position = Position::Pending(stored_ts);
                return Ok(Some((stored_ts, stored)));
            }
            self.position = Position::Pending(commit_ts);
            return Ok(Some((commit_ts, write)));
        }
        if let Some(record) = self.cache.as_ref().and_then(|cache| cache.newest_record(key.encoded(), ts)) {
            self.position = Position::Cache;
            return Ok(record);
        }
        if self.absent_writes.contains(key.encoded()) {
            return Ok(None);
        }
        if ts == Timestamp::MAX && self.misses.len() < MISSES_MAX {
            self.misses.push(key.encoded().to_vec());
        }
        let record = self.seek_stored(key, ts)?;
        if record.is_none() {
            self.absent_writes.record_miss(&self.snapshot, key.encoded())?;
        }
        Ok(record)
    }

    fn seek_stored(&mut self, key: &Key, ts: Timestamp) -> Result<Option<(Timestamp, Write)>> {
        self.position = Position::Cursor;
        let snapshot = &self.snapshot;
        let cursor = self.write_cursor.get_or_insert_with(|| {
            snapshot.iter(Cf::Write, IterOptions { prefix_seek: true, ..IterOptions::default() })
        });
        cursor.seek(&key.with_ts(ts))?;
        current_write(cursor, key)
    }

    /// Returns the next older record after the one last found by [`MvccReader::seek_write`].
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or the record is corrupt.
    pub fn next_write(&mut self, key: &Key) -> Result<Option<(Timestamp, Write)>> {
        match self.position {
            Position::Cursor => {}
            // The cache only returns the newest record, so position the cursor there.
            Position::Cache => drop(self.seek_stored(key, Timestamp::MAX)?),
            Position::Pending(commit_ts) => return self.seek_write(key, commit_ts.prev()),
        }
        let cursor = self.write_cursor.as_mut().expect("next_write follows seek_write");
        if !cursor.valid() {
            return Ok(None);
        }
        cursor.next()?;
        current_write(cursor, key)
    }

    /// Returns the newest Put or Delete of `key` with `commit_ts <= ts`.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn visible_write(&mut self, key: &Key, ts: Timestamp) -> Result<Option<(Timestamp, Write)>> {
        let mut record = self.seek_write(key, ts)?;
        while let Some((_, write)) = &record {
            match write.write_type {
                WriteType::Put | WriteType::Delete => break,
                WriteType::Lock | WriteType::Rollback => record = self.next_write(key)?,
            }
        }
        Ok(record)
    }

    /// Returns the value that `write` assigns to `key`, or `None` if it is not a Put.
    ///
    /// # Errors
    ///
    /// Fails with `ValueMissing` if a long value is not in the `default` CF, or if storage cannot be read.
    pub fn load_value(&self, key: &Key, write: &Write) -> Result<Option<Bytes>> {
        match (write.write_type, &write.short_value) {
            (WriteType::Put, Some(value)) => Ok(Some(value.clone())),
            (WriteType::Put, None) => {
                load_long_value(&self.snapshot, key.encoded(), write.start_ts).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns whether `key` may have a record at or after `ts`, without reading storage.
    #[must_use]
    pub fn may_have_record_since(&self, key: &Key, ts: Timestamp) -> bool {
        self.pending.iter().any(|record| record.key == key.encoded())
            || self.snapshot.timestamp_bound(key.encoded()) >= ts
    }

    /// Returns the commit or rollback record of transaction `start_ts` on `key`.
    ///
    /// A pessimistic transaction with a smaller `start_ts` can have a larger `commit_ts`, so all versions
    /// down to `start_ts` are examined.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a record is corrupt.
    pub fn txn_record(&mut self, key: &Key, start_ts: Timestamp) -> Result<TxnRecord> {
        let mut record = self.seek_write(key, Timestamp::MAX)?;
        while let Some((commit_ts, write)) = record {
            if write.start_ts == start_ts {
                return Ok(TxnRecord::Own { commit_ts, write });
            }
            if commit_ts == start_ts {
                if write.has_overlapped_rollback {
                    return Ok(TxnRecord::OverlappedRollback);
                }
                return Ok(TxnRecord::None { overlapped: Some(write) });
            }
            if commit_ts < start_ts {
                break;
            }
            record = self.next_write(key)?;
        }
        Ok(TxnRecord::None { overlapped: None })
    }

    /// Returns the locks in `[start, end)` (encoded keys, clamped to the region) that pass `filter`. Stops
    /// after `limit` locks (0 means no limit), but always returns all the locks of one key together.
    ///
    /// # Errors
    ///
    /// Fails if storage cannot be read or a lock record is corrupt.
    pub fn scan_locks(
        &self,
        start: &[u8],
        end: &[u8],
        limit: usize,
        filter: impl Fn(&Lock) -> bool,
    ) -> Result<Vec<(Key, Lock)>> {
        let options = IterOptions { lower: start.to_vec(), upper: end.to_vec(), ..IterOptions::default() };
        let mut cursor = self.snapshot.iter(Cf::Lock, options);
        let mut locks = Vec::new();
        let mut valid = cursor.seek_to_first()?;
        while valid && (limit == 0 || locks.len() < limit) {
            for lock in parse_locks(cursor.value())? {
                if filter(&lock) {
                    locks.push((Key::from_encoded(cursor.key())?, lock));
                }
            }
            valid = cursor.next()?;
        }
        Ok(locks)
    }
}

fn current_write(cursor: &RegionIterator, key: &Key) -> Result<Option<(Timestamp, Write)>> {
    if !cursor.valid() {
        return Ok(None);
    }
    let (encoded, commit_ts) = split_ts(cursor.key())?;
    if encoded != key.encoded() {
        return Ok(None);
    }
    Ok(Some((commit_ts, WriteRef::parse(cursor.value())?.to_owned())))
}

/// Loads a value that is too long to be inlined in its write record.
pub(super) fn load_long_value(
    snapshot: &RegionSnapshot,
    encoded: &[u8],
    start_ts: Timestamp,
) -> Result<Bytes> {
    let value_key = super::key::append_ts(encoded, start_ts);
    snapshot.get(Cf::Default, &value_key)?.ok_or(Error::ValueMissing { start_ts })
}
