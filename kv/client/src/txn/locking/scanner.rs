//! Locking scans: read a range page by page, locking exactly what has been read.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_base::future::boxed;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::lock_read_request::{OnConflict, Scan};
use rutile_proto::kvrpcpb::{LockInfo, RangeLock};
use rutile_proto::lock::is_of_large_txn;
use rutile_proto::release::Release;

use super::diagnostics::RequestRecorder;
use super::unrecorded::UnrecordedLocks;
use super::waiter::{Obstacle, Waiter};
use super::{AbsentKey, LockOptions, LockWait, Locker, fallback};
use crate::backoff::Backoff;
use crate::error::{Error, Result, from_key_error};
use crate::sender::SendOutcome;
use crate::txn::lock_owner::{LockOwner, LockSet, PARALLEL_REQUESTS};
use crate::txn::state::{Protection, RangeSlot, ScanFilter};
use crate::txn::{KvPair, ScanOptions, Snapshot, TxnMode};

/// Maximum number of keys per request.
const REQUEST_KEYS_MAX: usize = 4096;
/// Factor by which a request grows if the transaction's own writes hid everything that the previous request
/// returned.
const REQUEST_GROWTH: usize = 4;
/// The first release whose stores let a range lock pass committed locks.
const PASSES_COMMITTED_LOCKS: Release = Release(0, 6, 0);
/// Maximum size of the values in each of several ranges that are read at once.
const SHORT_RANGE_BYTES_MAX: usize = 256 << 10;

/// Options of a locking scan.
#[derive(Clone, Copy, Debug, Default)]
pub struct LockScanOptions {
    /// The lock wait policy.
    pub wait: LockWait,
    /// Whether the keys get shared locks.
    pub shared: bool,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Whether to omit the values.
    pub key_only: bool,
    /// Whether to hide the writes made since
    /// [`Transaction::begin_statement`](crate::Transaction::begin_statement).
    pub before_statement: bool,
}

/// A pair that a locking scan has read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockedPair {
    /// The key.
    pub key: Bytes,
    /// The newest committed value or the transaction's own. Empty in key-only scans.
    pub value: Bytes,
    /// Whether the key was left unlocked because of [`LockWait::SkipLocked`].
    pub skipped: bool,
}

/// The direction of a scan.
#[derive(Clone, Copy)]
struct Direction {
    reverse: bool,
}

impl Direction {
    /// Returns whether the scan reaches `a` before `b`.
    fn precedes(self, a: &[u8], b: &[u8]) -> bool {
        if self.reverse { a > b } else { a < b }
    }

    /// Cuts a range just after `key`, and returns the parts in scan order, unless they are empty.
    fn cut_after(self, range: &KeyRange, key: &[u8]) -> (Option<KeyRange>, Option<KeyRange>) {
        let KeyRange { start, end } = KeyRange::point(key);
        self.cut_at(range, if self.reverse { &start } else { &end })
    }

    /// Cuts a range just before `key`, and returns the parts in scan order, unless they are empty.
    fn cut_before(self, range: &KeyRange, key: &[u8]) -> (Option<KeyRange>, Option<KeyRange>) {
        let KeyRange { start, end } = KeyRange::point(key);
        self.cut_at(range, if self.reverse { &end } else { &start })
    }

    /// Cuts a range into the keys below `bound` and the others, and returns the parts in scan order.
    fn cut_at(self, range: &KeyRange, bound: &Bytes) -> (Option<KeyRange>, Option<KeyRange>) {
        let unbounded = Bytes::new();
        let below =
            Some(range.intersection(&unbounded, bound)).filter(|part| !bound.is_empty() && !part.is_empty());
        let above = Some(range.intersection(bound, &unbounded)).filter(|part| !part.is_empty());
        if self.reverse { (above, below) } else { (below, above) }
    }

    /// Returns what is left of `range` after its first part `read`.
    fn remainder(self, range: &KeyRange, read: &KeyRange) -> Option<KeyRange> {
        if self.reverse {
            self.cut_at(range, &read.start).1
        } else if read.end.is_empty() {
            None
        } else {
            self.cut_at(range, &read.end).1
        }
    }
}

/// The stored pairs in the first part of a range.
#[derive(Default)]
struct Fetched {
    pairs: Vec<LockedPair>,
    /// The part of the range that was read, if any.
    read: Option<KeyRange>,
    /// Whether a lock has kept the scan from going further.
    is_blocked: bool,
    /// The lock that stopped the scan, if the caller must wait for it.
    obstacle: Option<Obstacle>,
}

/// Reads a range page by page under locks, merged with the transaction's buffered writes. Created by
/// [`Locker::lock_scan`].
///
/// A scanner must not be used after one of its methods has failed or been cancelled. What it has locked stays
/// locked until the transaction ends.
pub struct LockScanner {
    locker: Locker,
    options: LockScanOptions,
    direction: Direction,
    range: KeyRange,
    /// The part of `range` that has not been read.
    rest: Option<KeyRange>,
    keeps_gaps: bool,
    /// The size after which a store ends a response, if it is smaller than usual.
    bytes_max: Option<u64>,
    filter: Option<ScanFilter>,
    /// The timestamp of the first snapshot, without range locks. The scan waits for no insert of a later
    /// transaction, because it might never catch up with such inserts.
    first_read_at: Option<Timestamp>,
    /// The ranges that the last page has locked.
    page_ranges: Vec<RangeSlot>,
    /// The key locks that the last page has taken instead of range locks.
    page_keys: Vec<Bytes>,
    waiter: Waiter,
}

impl LockScanner {
    pub(super) fn new(locker: Locker, range: KeyRange, options: LockScanOptions) -> Self {
        LockScanner {
            locker,
            options,
            direction: Direction { reverse: options.reverse },
            rest: Some(range.clone()).filter(|range| !range.is_empty()),
            range,
            keeps_gaps: true,
            bytes_max: None,
            filter: None,
            first_read_at: None,
            page_ranges: Vec::new(),
            page_keys: Vec::new(),
            waiter: Waiter::new(options.wait),
        }
    }

    /// Makes the scan hold no gap while it waits or after its end, as under READ COMMITTED. The gaps of each
    /// page are released by [`LockScanner::release_page`].
    #[must_use]
    pub fn without_gaps(self) -> Self {
        LockScanner { keeps_gaps: false, ..self }
    }

    /// Lets the commit succeed on TiKV although others have inserted keys into the range, if they fail
    /// `filter`. The scan itself still returns every pair.
    #[must_use]
    pub fn with_filter(self, filter: Option<ScanFilter>) -> Self {
        LockScanner { filter, ..self }
    }

    /// Locks and returns the next pairs, at least one and at most `limit`, or `None` at the end. It returns a
    /// short page rather than wait, so it only ever waits for the first key of a page.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_keys`] does.
    pub async fn next_page(&mut self, limit: usize) -> Result<Option<Vec<LockedPair>>> {
        self.page_ranges.clear();
        self.page_keys.clear();
        if self.rest.is_none() { Ok(None) } else { self.read_page(limit.clamp(1, REQUEST_KEYS_MAX)).await }
    }

    /// Locks and returns the whole range as the first page, if that takes no wait and at most `pairs_max`
    /// pairs. Otherwise it leaves nothing locked, and the scan starts again. It needs range locks.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::lock_keys`] does.
    pub async fn try_only_page(&mut self, pairs_max: usize) -> Result<Option<Vec<LockedPair>>> {
        let wait = self.options.wait;
        self.set_wait(LockWait::NoWait);
        let page = self.next_page(pairs_max + 1).await;
        self.set_wait(wait);
        match page.map(Option::unwrap_or_default) {
            Ok(pairs) if self.rest.is_none() && pairs.len() <= pairs_max => return Ok(Some(pairs)),
            Ok(_) | Err(Error::LockNoWait { .. }) => {}
            Err(error) => return Err(error),
        }
        self.rest = Some(self.range.clone());
        self.give_back_page(Vec::new()).await.map(|()| None)
    }

    fn set_wait(&mut self, wait: LockWait) {
        self.options.wait = wait;
        self.waiter = Waiter::new(wait);
    }

    /// Returns whether a scan [without gaps](LockScanner::without_gaps) had to wait for `key` of the last
    /// page.
    #[must_use]
    pub fn waited_for(&self, key: &[u8]) -> bool {
        self.waiter.key().is_some_and(|awaited| awaited == key)
    }

    /// Reads the rest of the range as one page. Returns `None` at a conflict, after more than `pairs_max`
    /// pairs, or if the values are large.
    async fn read_all(&mut self, pairs_max: usize) -> Result<Option<Vec<LockedPair>>> {
        // Many such scans run at once.
        self.bytes_max = Some(SHORT_RANGE_BYTES_MAX as u64);
        let mut pairs: Vec<LockedPair> = Vec::new();
        while self.rest.is_some() {
            match self.read_page((pairs_max + 1).min(REQUEST_KEYS_MAX)).await {
                Err(Error::LockNoWait { .. }) => return Ok(None),
                page => pairs.extend(page?.into_iter().flatten()),
            }
            let bytes: usize = pairs.iter().map(|pair| pair.value.len()).sum();
            if pairs.len() > pairs_max || bytes > SHORT_RANGE_BYTES_MAX {
                return Ok(None);
            }
        }
        Ok(Some(pairs))
    }

    fn read_page(&mut self, limit: usize) -> BoxFuture<'_, Result<Option<Vec<LockedPair>>>> {
        boxed(|| async move {
            self.locker.spill_if_needed().await?;
            self.waiter.reset();
            let mut size = limit;
            let mut is_blocked = false;
            // A buffered row that precedes an obstacle, and at which the next request must end.
            let mut own_row: Option<Bytes> = None;
            while let Some(rest) = self.rest.clone() {
                let LockScanOptions { reverse, before_statement, .. } = self.options;
                let (writes, last_write) = self.locker.txn.with_buffer(|buffer| {
                    let page = buffer.page(&rest, reverse, size, buffer.read_savepoint(before_statement));
                    buffer.check().map(|()| page)
                })?;
                let last_write = own_row.take().or(last_write);
                let range = last_write.as_ref().and_then(|key| self.direction.cut_after(&rest, key).0);
                // A buffered row may precede the first locked key, and must then be returned without waiting.
                let first_row = writes.iter().find(|(_, value)| value.is_some()).map(|(key, _)| key.clone());
                let may_wait = is_blocked || first_row.is_none();
                let fetched = self.fetch(range.as_ref().unwrap_or(&rest), size, may_wait).await?;
                if let Some(read) = &fetched.read {
                    self.rest = self.direction.remainder(&rest, read);
                    let is_full = fetched.pairs.len() == size || last_write.is_some();
                    let mut page = self.merge(fetched.pairs, writes, read);
                    if let Some(last) = page.get(limit - 1).map(|pair| pair.key.clone()) {
                        page.truncate(limit);
                        self.rewind_to(&last).await?;
                    }
                    if !page.is_empty() {
                        return Ok(Some(page));
                    }
                    if is_full {
                        size = (size * REQUEST_GROWTH).min(REQUEST_KEYS_MAX);
                    }
                }
                if !self.keeps_gaps {
                    self.give_back_page(Vec::new()).await?;
                }
                // A store that stops at a lock leaves the gap before it unread, including the buffered rows
                // in it.
                if let Some(row) = first_row
                    && let Some(obstacle) = &fetched.obstacle
                    && self.direction.precedes(&row, &obstacle.lock.key)
                {
                    own_row = Some(row);
                    continue;
                }
                is_blocked = fetched.is_blocked;
                match fetched.obstacle {
                    Some(obstacle) => {
                        let owner = self.locker.txn.lock_owner().await?;
                        Box::pin(self.waiter.on_blocked(&self.locker, &owner, obstacle)).await?;
                    }
                    None => self.waiter.reset(),
                }
            }
            Ok(None)
        })
    }

    /// Merges the buffered `writes` that lie in `read` into the stored pairs.
    fn merge(
        &self,
        stored: Vec<LockedPair>,
        writes: Vec<(Bytes, Option<Bytes>)>,
        read: &KeyRange,
    ) -> Vec<LockedPair> {
        if writes.is_empty() {
            return stored;
        }
        let mut merged = Vec::with_capacity(stored.len() + writes.len());
        let mut stored = stored.into_iter().peekable();
        for (key, value) in writes.into_iter().take_while(|(key, _)| read.contains(key)) {
            while let Some(pair) = stored.next_if(|pair| self.direction.precedes(&pair.key, &key)) {
                merged.push(pair);
            }
            stored.next_if(|pair| pair.key == key);
            let value = value.map(|value| if self.options.key_only { Bytes::new() } else { value });
            merged.extend(value.map(|value| LockedPair { key, value, skipped: false }));
        }
        merged.extend(stored);
        merged
    }

    /// Locks and reads up to `size` stored pairs at the start of `range`.
    async fn fetch(&mut self, range: &KeyRange, size: usize, may_wait: bool) -> Result<Fetched> {
        if self.locker.txn.core().private_keys_for(&range.start).is_some() {
            return Box::pin(self.read_snapshot(range, size, Timestamp::MAX)).await;
        }
        let owner = self.locker.begin_locking().await?;
        match self.locker.txn.mode() {
            TxnMode::Pessimistic if owner.uses_range_locks => {
                self.fetch_locked(&owner, range, size, may_wait).await
            }
            TxnMode::Pessimistic => Box::pin(self.fetch_with_key_locks(&owner, range, size, may_wait)).await,
            TxnMode::Optimistic if self.locker.txn.fails_on_locks() => {
                Err(self.locker.require_pessimistic_retry(range.start.clone()))
            }
            TxnMode::Optimistic => {
                let fetched = Box::pin(self.read_snapshot(range, size, owner.start_ts)).await?;
                self.check_at_commit(&fetched, owner.start_ts);
                Ok(fetched)
            }
        }
    }

    async fn fetch_locked(
        &mut self,
        owner: &LockOwner,
        range: &KeyRange,
        size: usize,
        may_wait: bool,
    ) -> Result<Fetched> {
        // Without gaps, the scan learns of an obstacle first, and then waits for that key alone.
        let awaited = self.waiter.key().filter(|key| !self.keeps_gaps && range.contains(key));
        let target = awaited.map_or_else(|| range.clone(), |key| KeyRange::point(key));
        let scan = Scan {
            reverse: self.options.reverse,
            shared: self.options.shared,
            limit: size as u32,
            ..Scan::default()
        };
        let request = RangeRequest {
            scan,
            key_only: self.options.key_only,
            may_wait: may_wait && self.keeps_gaps,
            bytes_max: self.bytes_max,
        };
        loop {
            let (mut fetched, slots, skipped_locks) =
                request.send(&self.locker, owner, &target, &self.waiter).await?;
            if !skipped_locks.is_empty()
                && Box::pin(self.waiter.remove_leftovers(owner, skipped_locks)).await?
            {
                self.locker.unlock_ranges(&slots).await?;
                continue;
            }
            self.page_ranges.extend(slots);
            if !self.keeps_gaps {
                // The gap before the obstacle counts as read, whether or not it was locked.
                fetched.read = match (&fetched.obstacle, &fetched.read) {
                    (Some(obstacle), _) => self.direction.cut_before(range, &obstacle.lock.key).0,
                    (None, Some(read)) if self.options.reverse => self.direction.cut_at(range, &read.start).0,
                    (None, Some(read)) => Some(KeyRange::new(range.start.clone(), read.end.clone())),
                    (None, None) => None,
                };
            }
            return Ok(fetched);
        }
    }

    /// Reads a fresh snapshot, locks the keys that it returns and waits for uncommitted inserts among them.
    /// If a key has changed meanwhile, it starts again, so that the result is the state at a single
    /// timestamp. The commit validates the range against that timestamp.
    async fn fetch_with_key_locks(
        &mut self,
        owner: &LockOwner,
        range: &KeyRange,
        size: usize,
        may_wait: bool,
    ) -> Result<Fetched> {
        let options = self.key_options();
        let mut acquired: Vec<Bytes> = Vec::new();
        loop {
            let now = self.locker.txn.advance_for_update_ts(owner.core.cluster.timestamp().await?);
            self.locker.txn.observe_commit_ts(now);
            let mut fetched = self.read_snapshot(range, size, now).await?;
            let mut keys: Vec<Bytes> = fetched.pairs.iter().map(|pair| pair.key.clone()).collect();
            if let Some(read) = fetched.read.as_ref().filter(|_| options.wait != LockWait::SkipLocked) {
                let began_by = *self.first_read_at.get_or_insert(now);
                // The limit leaves room for the transaction's own locks. A missed insert is caught by the
                // validation.
                keys.extend(
                    fallback::keys_locked_by_others(owner, read, began_by, size + REQUEST_KEYS_MAX).await?,
                );
                keys.sort_by(|a, b| if self.options.reverse { b.cmp(a) } else { a.cmp(b) });
                keys.dedup();
            }
            let locked = self.locker.lock_in_order(&keys, options, usize::from(may_wait)).await?;
            for (key, lock) in keys.iter().zip(&locked) {
                if lock.acquired {
                    acquired.push(key.clone());
                }
            }
            if self.locker.newest_commit_ts() > now {
                continue;
            }
            if let Some(blocked) = keys.get(locked.len()) {
                fetched.pairs.retain(|pair| self.direction.precedes(&pair.key, blocked));
                fetched.read = self.direction.cut_before(range, blocked).0;
                fetched.is_blocked = true;
            }
            // Only `SkipLocked` skips keys, and in that case `keys` lists exactly the keys of the pairs.
            for (pair, lock) in fetched.pairs.iter_mut().zip(locked) {
                pair.skipped = lock.skipped;
            }
            let is_beyond = |key: &mut Bytes| fetched.read.as_ref().is_none_or(|read| !read.contains(key));
            let beyond: Vec<Bytes> = acquired.extract_if(.., is_beyond).collect();
            self.page_keys.append(&mut acquired);
            self.check_at_commit(&fetched, now);
            self.locker.unlock_keys(beyond).await?;
            return Ok(fetched);
        }
    }

    async fn read_snapshot(&self, range: &KeyRange, size: usize, ts: Timestamp) -> Result<Fetched> {
        let LockScanOptions { reverse, key_only, .. } = self.options;
        let snapshot = Snapshot::new(Arc::clone(self.locker.txn.core()), ts);
        let scanner =
            snapshot.scan(range.clone(), ScanOptions { reverse, key_only, ..ScanOptions::default() });
        let (pairs, rest) = scanner.first_page(size).await?;
        let read = match rest {
            Some(rest) => self.direction.cut_at(range, if reverse { &rest.end } else { &rest.start }).0,
            None => Some(range.clone()),
        };
        let pairs = pairs.into_iter().map(|KvPair { key, value }| LockedPair { key, value, skipped: false });
        Ok(Fetched { pairs: pairs.collect(), read, ..Fetched::default() })
    }

    /// Makes the commit check that what was fetched at `ts` is unchanged, except for each skipped key and the
    /// gap before it.
    fn check_at_commit(&mut self, fetched: &Fetched, ts: Timestamp) {
        let direction = self.direction;
        let mut rest = fetched.read.clone();
        let mut ranges = Vec::new();
        let mut previous: Option<&LockedPair> = None;
        for pair in &fetched.pairs {
            if pair.skipped
                && let Some(range) = rest.take()
            {
                ranges.extend(previous.and_then(|previous| direction.cut_after(&range, &previous.key).0));
                rest = direction.cut_after(&range, &pair.key).1;
            }
            previous = Some(pair);
        }
        ranges.extend(rest);
        self.locker.txn.with_state(|state| {
            let hold = |range| state.locks.hold_range(range, Protection::ReadAt(ts, self.filter.clone()));
            self.page_ranges.extend(ranges.into_iter().map(hold));
        });
    }

    fn key_options(&self) -> LockOptions {
        let LockScanOptions { wait, shared, .. } = self.options;
        LockOptions { wait, shared, absent: AbsentKey::Ignore, ..LockOptions::default() }
    }

    /// Releases the locks that the last page has taken beyond `key`, which must be a key of that page. The
    /// next page continues after `key`.
    ///
    /// # Errors
    ///
    /// Fails as [`Locker::unlock_keys`] does.
    pub async fn rewind_to(&mut self, key: &[u8]) -> Result<()> {
        let direction = self.direction;
        self.rest = direction.cut_after(&self.range, key).1;
        let mut keys: Vec<Bytes> =
            self.page_keys.extract_if(.., |locked| direction.precedes(key, locked)).collect();
        let ranges = self.locker.txn.with_state(|state| {
            keys.retain(|key| state.buffer.get(key).is_none());
            state.locks.shrink_ranges(&self.page_ranges, |range| direction.cut_after(range, key))
        });
        let locks = LockSet { keys, ranges };
        if locks.is_empty() { Ok(()) } else { self.locker.give_back(locks).await }
    }

    /// Releases the locks of the last page except for the keys of `keep`, which get key locks instead.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`, or if a region stays unavailable.
    pub async fn release_page(&mut self, keep: Vec<Bytes>) -> Result<()> {
        self.give_back_page(keep).await
    }

    fn give_back_page(&mut self, keep: Vec<Bytes>) -> BoxFuture<'_, Result<()>> {
        boxed(|| async move {
            let locker = self.locker.clone();
            let options = self.key_options();
            let slots = std::mem::take(&mut self.page_ranges);
            let mut keys = std::mem::take(&mut self.page_keys);
            if locker.txn.mode() == TxnMode::Optimistic {
                locker.check_keys_at_commit(keep.iter().cloned(), options.shared);
            } else if !keep.is_empty() {
                locker.lock_in_order(&keep, options, keep.len()).await?;
            }
            let ranges = locker.txn.with_state(|state| state.locks.forget_ranges(&slots));
            if ranges.is_empty() {
                let keep: HashSet<&Bytes> = keep.iter().collect();
                keys.retain(|key| !keep.contains(key));
                return locker.unlock_keys(keys).await;
            }
            let unrecorded =
                UnrecordedLocks::new(&locker.txn, locker.txn.lock_owner().await?, LockSet { keys, ranges });
            // If the range locks were lost, the new key locks could be on newer data than the page has
            // returned.
            if keep.is_empty() { unrecorded.release().await } else { unrecorded.validate_and_release().await }
        })
    }
}

/// A `LockRead` request for the first region of a range.
struct RangeRequest {
    /// The scan, without its bounds.
    scan: Scan,
    key_only: bool,
    may_wait: bool,
    bytes_max: Option<u64>,
}

impl RangeRequest {
    /// Sends the request and records its range locks. Also returns their slots, and the locks that it
    /// skipped.
    async fn send(
        &self,
        locker: &Locker,
        owner: &LockOwner,
        range: &KeyRange,
        waiter: &Waiter,
    ) -> Result<(Fetched, Vec<RangeSlot>, Vec<LockInfo>)> {
        let cluster = &owner.core.cluster;
        let mut backoff = Backoff::new(Backoff::WRITE_MS);
        let direction = Direction { reverse: self.scan.reverse };
        loop {
            let region = if !direction.reverse {
                cluster.locate(&codec::encoded_bytes(&range.start), &mut backoff).await?
            } else if range.end.is_empty() {
                cluster.locate_before(&[], &mut backoff).await?
            } else {
                cluster.locate_before(&codec::encoded_bytes(&range.end), &mut backoff).await?
            };
            let part = region.clip(range)?;
            let start_key = part.start.clone();
            let end_key = part.end.clone();
            let mut request = locker.lock_read_request(owner);
            let lock = RangeLock {
                id: request.range_lock_id,
                start_key: start_key.clone(),
                end_key: end_key.clone(),
                grant: 0,
            };
            request.scan = Some(Scan { start_key, end_key, ..self.scan.clone() });
            request.key_only = self.key_only;
            request.max_bytes = self.bytes_max.unwrap_or(request.max_bytes);
            waiter.configure(locker, &mut request, self.may_wait);
            let waits = request.on_conflict() == OnConflict::Wait;
            let recorder = RequestRecorder::new(&locker.txn, &request);
            let mut unrecorded = UnrecordedLocks::new(
                &locker.txn,
                owner.clone(),
                LockSet { keys: Vec::new(), ranges: vec![lock] },
            );
            let SendOutcome::Response(response) = unrecorded.send(&region, request, &mut backoff).await?
            else {
                unrecorded.disarm();
                continue;
            };
            recorder.finish(&response);
            let response = *response;
            let slots = locker.txn.with_state(|state| {
                state.check_running()?;
                let locks = &mut state.locks;
                locks.newest_commit_ts = locks.newest_commit_ts.max(Timestamp(response.newest_commit_ts));
                let hold = |lock| locks.hold_range_lock(lock, self.scan.shared, owner);
                Ok::<Vec<RangeSlot>, Error>(response.range_locks.into_iter().map(hold).collect())
            })?;
            unrecorded.disarm();
            if let Some(error) = response.error {
                return Err(from_key_error(owner.start_ts, *error));
            }
            let read = match response.resume_key {
                // An empty end key is unbounded, so nothing was read.
                Some(bound) if direction.reverse && bound.is_empty() => None,
                Some(bound) => direction.cut_at(&part, &bound).0,
                None => Some(part),
            };
            let ticket = response.wait_ticket;
            let waited = waits && response.entries.is_empty();
            let obstacle = response.blocked_by.map(|lock| Obstacle { lock: *lock, ticket, waited });
            let existing = response.entries.into_iter().filter(|entry| entry.exists);
            let pairs = existing.map(|entry| LockedPair {
                key: entry.key,
                value: entry.value,
                skipped: entry.skipped,
            });
            let fetched = Fetched { pairs: pairs.collect(), read, is_blocked: obstacle.is_some(), obstacle };
            return Ok((fetched, slots, response.skipped_locks));
        }
    }
}

/// The result of [`Locker::try_lock_scans`].
pub struct LockedRanges {
    /// The pairs of each range.
    pub pairs: Vec<Vec<LockedPair>>,
    locker: Locker,
    /// The parts of the ranges that are still locked.
    ranges: Vec<KeyRange>,
    slots: Vec<RangeSlot>,
}

impl LockedRanges {
    /// Releases the locks on everything above `key`, and returns those parts of the ranges, in their order.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn rewind_to(&mut self, key: &[u8]) -> Result<Vec<KeyRange>> {
        let cut = |range: &KeyRange| Direction { reverse: false }.cut_after(range, key);
        let released: Vec<KeyRange> = self.ranges.iter().filter_map(|range| cut(range).1).collect();
        self.ranges = self.ranges.iter().filter_map(|range| cut(range).0).collect();
        let ranges = self.locker.txn.with_state(|state| state.locks.shrink_ranges(&self.slots, cut));
        self.locker.give_back(LockSet { keys: Vec::new(), ranges }).await?;
        Ok(released)
    }

    /// Releases the locks on the ranges.
    ///
    /// # Errors
    ///
    /// Fails if a region stays unavailable.
    pub async fn release(self) -> Result<()> {
        self.locker.unlock_ranges(&self.slots).await
    }
}

/// Scans all of `ranges` concurrently, or leaves none of them locked.
pub(super) async fn try_lock_scans(
    locker: &Locker,
    ranges: &[KeyRange],
    options: LockScanOptions,
    pairs_max: usize,
) -> Result<Option<LockedRanges>> {
    if locker.txn.mode() == TxnMode::Optimistic || !locker.txn.uses_range_locks() {
        return Ok(None);
    }
    let options = LockScanOptions { wait: LockWait::NoWait, ..options };
    let mut locked = LockedRanges {
        pairs: Vec::with_capacity(ranges.len()),
        locker: locker.clone(),
        ranges: ranges.to_vec(),
        slots: Vec::new(),
    };
    for ranges in ranges.chunks(PARALLEL_REQUESTS) {
        let mut scanners: Vec<LockScanner> =
            ranges.iter().map(|range| locker.lock_scan(range.clone(), options)).collect();
        let scans: Vec<_> = scanners.iter_mut().map(|scanner| scanner.read_all(pairs_max)).collect();
        let results: Result<Option<Vec<_>>> = futures::future::join_all(scans).await.into_iter().collect();
        locked.slots.extend(scanners.into_iter().flat_map(|scanner| scanner.page_ranges));
        match results? {
            Some(pairs) => locked.pairs.extend(pairs),
            None => return locked.release().await.map(|()| None),
        }
    }
    Ok(Some(locked))
}

/// Takes range locks on all of `ranges`, or on none.
pub(super) fn try_lock_ranges(
    locker: &Locker,
    ranges: Vec<KeyRange>,
    shared: bool,
) -> BoxFuture<'_, Result<bool>> {
    boxed(|| async move {
        let owner = locker.begin_locking().await?;
        let mut slots = Vec::new();
        for ranges in ranges.chunks(PARALLEL_REQUESTS) {
            let calls = ranges
                .iter()
                .map(|range| try_lock_range(locker, &owner, range.clone(), shared, CommittedLocks::Pass));
            let mut is_complete = true;
            for result in futures::future::join_all(calls).await {
                let (range_slots, is_locked) = result?;
                slots.extend(range_slots);
                is_complete &= is_locked;
            }
            if !is_complete {
                locker.unlock_ranges(&slots).await?;
                return Ok(false);
            }
        }
        // The stores have examined no versions, so the only known bound of the commit timestamps in these
        // ranges is the current time.
        locker.txn.observe_commit_ts(owner.core.cluster.timestamp().await?);
        Ok(true)
    })
}

/// The way a range lock handles the unresolved locks of a large, committed transaction.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CommittedLocks {
    /// They are turned into versions first, which costs as much as writing their rows.
    Resolve,
    /// They stay. The caller reads the range at a new timestamp, and thereby through them. Only a key that it
    /// then locks or writes has its lock resolved.
    ///
    /// Invariant: this transaction commits after those whose locks it has passed, because its `for_update_ts`
    /// is taken from PD after their commit was seen.
    Pass,
}

/// Locks a range up to the first conflict. Returns the locked parts, and whether they are the whole range.
pub(super) async fn try_lock_range(
    locker: &Locker,
    owner: &LockOwner,
    range: KeyRange,
    shared: bool,
    committed_locks: CommittedLocks,
) -> Result<(Vec<RangeSlot>, bool)> {
    let mut request = RangeRequest {
        scan: Scan { shared, ..Scan::default() },
        key_only: true,
        may_wait: false,
        bytes_max: None,
    };
    let forward = Direction { reverse: false };
    let mut waiter = Waiter::new(LockWait::NoWait);
    // The parts that are not locked yet, in descending order.
    let mut parts = vec![range];
    let mut slots = Vec::new();
    while let Some(range) = parts.pop() {
        let (fetched, part_slots, _) = request.send(locker, owner, &range, &waiter).await?;
        slots.extend(part_slots);
        let mut rest = match fetched.read {
            Some(read) => forward.remainder(&range, &read),
            None => Some(range),
        };
        if let Some(Obstacle { lock, .. }) = fetched.obstacle {
            // A store that reports a listed transaction again cannot pass its locks.
            if committed_locks == CommittedLocks::Pass
                && *owner.core.release.read() >= PASSES_COMMITTED_LOCKS
                && is_of_large_txn(&lock)
                && !lock.use_async_commit
                && lock.shared_lock_infos.is_empty()
                && !request.scan.committed_txns.contains(&lock.lock_version)
                && owner.core.resolver.has_committed(&lock).await?
            {
                locker.txn.advance_for_update_ts(owner.core.cluster.timestamp().await?);
                locker.txn.with_state(|state| {
                    if !state.locks.passed_txns.contains(&lock.lock_version) {
                        state.locks.passed_txns.push(lock.lock_version);
                    }
                });
                request.scan.committed_txns.push(lock.lock_version);
                parts.extend(rest);
                continue;
            }
            // The keys before the lock get a request of their own. Otherwise each attempt would step through
            // the tombstones of all locks resolved so far, under a latch that holds up the commit of the
            // others.
            if let Some(blocked) = rest.take_if(|_| is_of_large_txn(&lock)) {
                let (before, after) = forward.cut_before(&blocked, &lock.key);
                parts.extend(after);
                rest = before;
            }
            if !waiter.remove_leftovers(owner, vec![lock]).await? {
                return Ok((slots, false));
            }
        }
        parts.extend(rest);
    }
    Ok((slots, true))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(start, end)
    }

    #[test]
    fn ranges_are_cut_in_scan_order() {
        let forward = Direction { reverse: false };
        let reverse = Direction { reverse: true };
        let all = range("b", "");
        assert_eq!(forward.cut_after(&all, b"d"), (Some(range("b", "d\0")), Some(range("d\0", ""))));
        assert_eq!(forward.cut_before(&all, b"b"), (None, Some(all.clone())));
        assert_eq!(reverse.cut_after(&all, b"d"), (Some(range("d", "")), Some(range("b", "d"))));
        assert_eq!(reverse.cut_after(&all, b"b"), (Some(all.clone()), None));
        assert_eq!(reverse.cut_before(&range("b", "d\0"), b"d"), (None, Some(range("b", "d\0"))));
        for direction in [forward, reverse] {
            assert_eq!(direction.remainder(&range("", ""), &range("", "")), None);
        }
    }
}
