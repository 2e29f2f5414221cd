//! The `KvLockRead` command: locks keys or a range and returns the newest committed values.

use std::time::Duration;

use bytes::Bytes;
use rutile_base::future::MaybeReady;
use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::kvrpcpb::lock_read_request::{AbsentKey, OnConflict, Scan};
use rutile_proto::kvrpcpb::lock_read_response::Entry;
use rutile_proto::kvrpcpb::{
    Context, LockInfo, LockReadRequest, LockReadResponse, PendingVersion, RangeLock,
};
use rutile_proto::lock::is_of_large_txn;

use super::context_of;
use super::read::bytes_max;
use crate::actions::conflict::can_be_abandoned;
use crate::actions::lock_key::{KeyLockProps, KeyRead, lock_key, requested_mode};
use crate::actions::lock_scan::{ScanProps, lock_scan, read_page};
use crate::actions::reader::CommandReader;
use crate::cache_fill::MissKind;
use crate::error::{Error, Result};
use crate::lock_manager::lock_wait::{WaitHandle, WaitRequest};
use crate::lock_manager::memory_locks::RegionView;
use crate::lock_manager::mode::{Holder, LockMode};
use crate::lock_manager::span::KeySpan;
use crate::mvcc::key::Key;
use crate::mvcc::txn::MvccTxn;
use crate::mvcc::version_cache::RowLoader;
use crate::read::cached::row_loader;
use crate::scheduler::locking::{RangeLocks, enqueue};
use crate::scheduler::{LatchedCommand, Scheduler};

/// Maximum wait per request. Between requests, the client checks whether the holder is still alive.
const WAIT_MS_MAX: u64 = 500;
/// Time for which a waiter keeps its place between two requests.
const PARK_DURATION: Duration = Duration::from_millis(300);
/// Number of keys above which a request is part of a bulk write, whose keys are unlikely to be locked again
/// soon.
const SMALL_REQUEST_KEYS_MAX: usize = 256;

/// A request with the state that it keeps across attempts.
struct LockRead<'a> {
    req: &'a LockReadRequest,
    ctx: &'a Context,
    start_ts: Timestamp,
    grant: GrantId,
    keys: Vec<Key>,
    /// The part of the scan that is not locked yet.
    rest: Option<KeySpan>,
    /// Set while the request waits.
    place: Option<WaitHandle>,
    /// If false, an attempt that would have to wait fails with `MustWait` before it has any effect.
    may_wait: bool,
    reply: Reply,
}

/// The contents of the response.
#[derive(Default)]
struct Reply {
    entries: Vec<Entry>,
    range_locks: Vec<RangeLock>,
    /// The obstacle at the key after the last entry.
    blocked_by: Option<Box<LockInfo>>,
    skipped_locks: Vec<LockInfo>,
    newest_ts: Timestamp,
    pending_versions: Vec<PendingVersion>,
}

/// Returns a grant that no other execution of a request has, on any store.
fn new_grant() -> GrantId {
    if in_unit_tests!()
        && let Some(id) = rutile_kv_raftstore::sim_hooks::unique_id()
    {
        return GrantId(id);
    }
    GrantId(rand::random::<u64>().max(1))
}

impl<'a> LockRead<'a> {
    fn new(scheduler: &Scheduler, req: &'a LockReadRequest, may_wait: bool) -> Result<Self> {
        let invalid = |reason: &str| Err(Error::InvalidRequest(reason.into()));
        if req.scan.is_some() && !req.keys.is_empty() {
            return invalid("a locking read has either keys or a scan");
        }
        if req.scan.as_ref().is_some_and(|scan| scan.limit == 0) && req.on_conflict() == OnConflict::Skip {
            return invalid("a scan that returns nothing cannot skip keys");
        }
        scheduler.timestamps().check_safe_point(Timestamp(req.start_version))?;
        Ok(LockRead {
            req,
            ctx: context_of(&req.context),
            may_wait,
            start_ts: Timestamp(req.start_version),
            grant: new_grant(),
            keys: req.keys.iter().map(|request| Key::from_raw(&request.key)).collect(),
            rest: req.scan.as_ref().and_then(|scan| KeySpan::new(&scan.start_key, &scan.end_key)),
            place: None,
            reply: Reply::default(),
        })
    }

    /// Returns the timestamp that the request's locks start with, and which `max_ts` must reach first.
    fn for_update_ts(&self) -> Timestamp {
        Timestamp(self.req.for_update_ts).max(self.start_ts)
    }

    /// Returns whether the request could wait for a raw key.
    fn wants(&self, key: &Bytes) -> bool {
        self.keys.first().is_some_and(|first| first.raw() == key)
            || self.rest.as_ref().is_some_and(|rest| rest.contains(key))
    }

    fn scan_props<'s>(&self, scan: &'s Scan) -> ScanProps<'s> {
        ScanProps {
            start_ts: self.start_ts,
            reverse: scan.reverse,
            shared: scan.shared,
            limit: scan.limit as usize,
            bytes_max: bytes_max(self.req.max_bytes),
            key_only: self.req.key_only || scan.limit == 0,
            on_conflict: self.req.on_conflict(),
            committed_txns: &scan.committed_txns,
        }
    }

    fn range_lock(&self, span: KeySpan) -> RangeLock {
        RangeLock {
            id: self.req.range_lock_id,
            start_key: span.start,
            end_key: span.end,
            grant: self.grant.get(),
        }
    }

    fn range_holder(&self, shared: bool) -> Holder {
        let lease = self.ctx.lease_id();
        let ttl = self.req.lock_ttl;
        Holder { start_ts: self.start_ts, lease, ttl, shared, is_range: true }
    }

    fn wait_request(&self, mode: LockMode) -> WaitRequest {
        WaitRequest {
            start_ts: self.start_ts,
            mode,
            primary: self.req.primary_lock.clone(),
            ttl: self.req.lock_ttl,
            range_lock_id: self.req.range_lock_id,
            is_scan: self.req.scan.is_some(),
            weight: self.req.weight,
        }
    }

    fn lock_keys(&self, txn: &mut MvccTxn, reader: &mut CommandReader) -> Result<Reply> {
        let req = self.req;
        let mut props = KeyLockProps {
            start_ts: self.start_ts,
            primary: req.primary_lock.clone(),
            ttl: req.lock_ttl,
            lease: self.ctx.lease_id(),
            grant: self.grant,
            for_update_ts: self.for_update_ts(),
            durable: req.durable,
            overflows: req.large && reader.memory().is_half_full(),
            blind: req.blind,
        };
        let mut locked = Reply::default();
        let mut bytes = 0;
        locked.entries.reserve_exact(self.keys.len());
        for (key, request) in self.keys.iter().zip(&req.keys) {
            let KeyRead { put, newest_ts, conflict, grant } =
                lock_key(txn, reader, &mut props, key, request, self.place.as_ref())?;
            let exists = put.is_some();
            let skipped = conflict.is_some();
            if skipped && req.on_conflict() != OnConflict::Skip {
                locked.blocked_by = conflict.map(Box::new);
                break;
            }
            if skipped {
                locked.skipped_locks.extend(conflict.filter(can_be_abandoned));
            }
            if !exists && !skipped && request.absent() == AbsentKey::Gap {
                locked.range_locks.push(self.range_lock(KeySpan::point(key.raw())));
            }
            let value = match put {
                Some(put) if !(req.key_only || request.key_only) => {
                    reader.load_value(key, &put)?.unwrap_or_default()
                }
                _ => Bytes::new(),
            };
            locked.pending_versions.extend(reader.pending_version(key).map(|record| PendingVersion {
                key: key.raw().clone(),
                start_version: record.write.start_ts.0,
                commit_version: record.commit_ts.0,
            }));
            bytes += value.len();
            locked.newest_ts = locked.newest_ts.max(newest_ts);
            locked.entries.push(Entry { key: Bytes::new(), value, exists, skipped, grant: grant.get() });
            if bytes >= bytes_max(req.max_bytes) {
                break;
            }
        }
        reader.snapshot().count_read(locked.entries.len(), bytes);
        Ok(locked)
    }

    /// Builds the response, and parks the request if it is still queued and its client will return.
    fn into_response(self, result: Result<()>, wait_us: u64) -> Result<LockReadResponse> {
        let LockRead { req, rest, place, mut reply, .. } = self;
        let mut wait_ticket = 0;
        let mut error = None;
        match (result, place) {
            (Ok(()), None) => {}
            (Ok(()), Some(place)) => {
                if let Some(info) = &mut reply.blocked_by {
                    info.duration_to_last_update_ms = place.holder_age_ms().max(1);
                }
                if req.wait_timeout_ms > WAIT_MS_MAX {
                    wait_ticket = place.park(PARK_DURATION, true);
                }
            }
            (Err(failure), place) => {
                if let (Error::Region(_), Some(place)) = (&failure, place) {
                    // After a split or merge, the retry returns to this store.
                    place.park(PARK_DURATION, false);
                }
                if reply.range_locks.is_empty() {
                    return Err(failure);
                }
                reply.blocked_by = None;
                error = Some(failure);
            }
        }
        let reverse = req.scan.as_ref().is_some_and(|scan| scan.reverse);
        Ok(LockReadResponse {
            region_error: None,
            error: error.and_then(|error| error.split().ok()).map(Box::new),
            entries: reply.entries,
            blocked_by: reply.blocked_by,
            wait_ticket,
            range_locks: reply.range_locks,
            resume_key: rest.map(|rest| if reverse { rest.end } else { rest.start }),
            newest_commit_ts: reply.newest_ts.0,
            skipped_locks: reply.skipped_locks,
            pending_versions: reply.pending_versions,
            wait_us,
        })
    }

    /// Adds the ranges that a scan has locked to the response, merging adjacent ranges.
    fn report_ranges(&mut self, locks: Vec<RangeLock>) {
        for lock in locks {
            match self.reply.range_locks.last_mut() {
                Some(last) if !last.end_key.is_empty() && last.end_key == lock.start_key => {
                    last.end_key = lock.end_key
                }
                Some(last) if !lock.end_key.is_empty() && lock.end_key == last.start_key => {
                    last.start_key = lock.start_key
                }
                _ => self.reply.range_locks.push(lock),
            }
        }
    }
}

/// Locks keys or a range and returns the newest committed values. The request stops before the first key
/// that it cannot lock, and waits there only if it has nothing to return.
///
/// # Errors
///
/// Fails with `Deadlock`, `LockLost` or another lock error, or on a region or storage error. If a scan
/// has already locked a gap, the response reports that gap instead, with the error unless it is a region
/// error.
pub fn lock_read<'a>(
    scheduler: &'a Scheduler,
    req: &'a LockReadRequest,
) -> MaybeReady<'a, Result<LockReadResponse>> {
    match lock_without_waiting(scheduler, req) {
        Err(Error::MustWait) => MaybeReady::Waiting(Box::pin(lock_with_waiting(scheduler, req))),
        result => MaybeReady::Ready(result),
    }
}

/// Serves a request that gets its latches and its locks at once, and replicates nothing. Fails with `MustWait`
/// for any other.
fn lock_without_waiting(scheduler: &Scheduler, req: &LockReadRequest) -> Result<LockReadResponse> {
    let mut read = LockRead::new(scheduler, req, false)?;
    scheduler.timestamps().try_observe_ts(read.for_update_ts())?;
    let waiters = scheduler.lock_wait();
    if waiters.has_parked(read.start_ts) || read.keys.first().is_some_and(|key| waiters.has_waiters(key)) {
        return Err(Error::MustWait);
    }
    let result = match (&req.scan, read.rest.clone()) {
        (Some(_), None) => Ok(()),
        (Some(_), Some(range)) if scheduler.is_range_busy(&range) => Err(Error::MustWait),
        (Some(scan), Some(range)) => {
            let mut latched = scheduler.try_start(read.ctx, &[], Some(range.clone()), false)?;
            lock_page(scheduler, &mut read, scan, &range, None, &mut latched)
        }
        (None, _) => {
            let uncached = UncachedKeys::find(scheduler, &read);
            let mut latched = scheduler.try_start(read.ctx, &read.keys, None, req.pipelined)?;
            match grant_keys(scheduler, &mut read, uncached, &mut latched)? {
                Some((txn, grant)) => {
                    grant.confirm(scheduler, &mut read, scheduler.try_finish(&latched, &txn))
                }
                None => unreachable!("a request that may not wait was queued"),
            }
        }
    };
    read.into_response(result, 0)
}

async fn lock_with_waiting(scheduler: &Scheduler, req: &LockReadRequest) -> Result<LockReadResponse> {
    let mut read = LockRead::new(scheduler, req, true)?;
    scheduler.timestamps().observe_ts(read.for_update_ts()).await?;
    read.place = scheduler.lock_wait().resume(read.start_ts, req.wait_ticket, |key| read.wants(key));
    let mut result = attempt(scheduler, &mut read).await;
    let mut wait_us = 0;
    if result.is_ok() && read.place.is_some() {
        let queued = tokio::time::Instant::now();
        result = wait_for_lock(scheduler, &mut read).await;
        wait_us = (queued.elapsed().as_micros() as u64).max(1);
    }
    read.into_response(result, wait_us)
}

/// Repeats a queued request until it has a result or its time is up. Only in the latter case does it stay
/// queued.
async fn wait_for_lock(scheduler: &Scheduler, read: &mut LockRead<'_>) -> Result<()> {
    let req = read.req;
    // The locks of a large transaction outlast its commit for a long time, so the client should check its
    // status before it waits. It keeps its place, and returns with a ticket.
    let inspects_first = req.wait_ticket == 0
        && req.wait_timeout_ms > WAIT_MS_MAX
        && read.reply.blocked_by.as_deref().is_some_and(is_of_large_txn);
    let timeout =
        Duration::from_millis(if inspects_first { 0 } else { req.wait_timeout_ms.min(WAIT_MS_MAX) });
    let deadline = tokio::time::Instant::now() + timeout;
    loop {
        let Some(place) = &read.place else { return Ok(()) };
        if !place.wait(deadline).await.map_err(Error::Deadlock)? {
            return Ok(());
        }
        attempt(scheduler, read).await?;
    }
}

/// Waits for the latches, and makes one attempt to lock the keys or a page of the scan. Queues the request if
/// it must wait for a lock.
async fn attempt(scheduler: &Scheduler, read: &mut LockRead<'_>) -> Result<()> {
    let req = read.req;
    let Some(scan) = &req.scan else {
        let uncached = UncachedKeys::find(scheduler, read);
        let mut latched = scheduler.start_pipelined(read.ctx, read.keys.iter(), req.pipelined).await?;
        let Some((txn, grant)) = grant_keys(scheduler, read, uncached, &mut latched)? else { return Ok(()) };
        let written = scheduler.finish(read.ctx, latched, txn, None).await;
        return grant.confirm(scheduler, read, written);
    };
    let Some(range) = read.rest.clone() else { return Ok(()) };
    let props = read.scan_props(scan);
    // A latch that has to wait also delays later writers, so it should cover only what will be read.
    let mut last = None;
    if props.limit > 0 && scheduler.is_range_busy(&range) {
        let reader = scheduler.unlatched_reader(read.ctx).await?;
        last = read_page(&reader, &props, &range)?.last;
    }
    let extent = props.through(&range, last.as_ref());
    let mut latched = scheduler.start_with_range(read.ctx, read.keys.iter(), Some(extent)).await?;
    lock_page(scheduler, read, scan, &range, last, &mut latched)
}

/// The keys of a request that the version cache lacks.
#[derive(Default)]
struct UncachedKeys {
    encoded: Vec<Vec<u8>>,
    loader: Option<RowLoader>,
}

impl UncachedKeys {
    /// Finds the keys that are worth loading. The snapshot must be taken afterwards.
    fn find(scheduler: &Scheduler, read: &LockRead<'_>) -> UncachedKeys {
        // A key that gets a write intent is usually new, so a fill of its gap helps more than its own entry.
        if read.req.keys.iter().all(|key| key.absent() == AbsentKey::WriteIntent) {
            return UncachedKeys::default();
        }
        let loader = row_loader(scheduler, read.ctx, read.keys.len());
        let encoded = loader.as_ref().map(|loader| loader.uncached(&read.keys)).unwrap_or_default();
        UncachedKeys { loader: loader.filter(|_| !encoded.is_empty()), encoded }
    }
}

/// The result of a request for keys, which holds once its key locks are written.
struct Grant {
    reply: Reply,
    /// The locks on absent keys, which are taken already.
    gaps: Option<(RegionView, RangeLocks)>,
}

impl Grant {
    /// Makes this the result of the request, or releases the gaps if the key locks were not `written`.
    fn confirm(self, scheduler: &Scheduler, read: &mut LockRead<'_>, written: Result<()>) -> Result<()> {
        if let (Err(_), Some((view, ranges))) = (&written, &self.gaps) {
            scheduler.range_locks().release_ranges(view, ranges);
        }
        written?;
        read.place = None;
        read.reply = self.reply;
        Ok(())
    }
}

/// Reads the latched keys, and returns the key locks to write. Returns `None` if it has queued the request
/// instead.
fn grant_keys(
    scheduler: &Scheduler,
    read: &mut LockRead<'_>,
    uncached: UncachedKeys,
    latched: &mut LatchedCommand,
) -> Result<Option<(MvccTxn, Grant)>> {
    let req = read.req;
    if let Some(loader) = uncached.loader {
        loader.load(latched.reader.snapshot(), &read.keys)?;
    }
    let mut txn = MvccTxn::new();
    let reply = read.lock_keys(&mut txn, &mut latched.reader);
    latched.reader.memory().check_current()?;
    let reply = reply?;
    let waits =
        reply.blocked_by.is_some() && reply.entries.is_empty() && req.on_conflict() == OnConflict::Wait;
    if !read.may_wait && (waits || !txn.only_sets_memory_locks()) {
        return Err(Error::MustWait);
    }
    let mut missed = uncached.encoded;
    missed.append(&mut latched.reader.take_cache_misses());
    let is_bulk = req.large || read.keys.len() > SMALL_REQUEST_KEYS_MAX;
    let kind = if is_bulk { MissKind::Write } else { MissKind::Lock };
    scheduler.cache_filler().on_misses(read.ctx, missed, kind);
    if waits {
        read.reply = reply;
        let request = read.wait_request(requested_mode(&req.keys[0]));
        enqueue(scheduler.lock_wait(), &mut latched.reader, &read.keys[0], request, &mut read.place)?;
        return Ok(None);
    }
    let mut gaps = None;
    if !reply.range_locks.is_empty() {
        let ranges = RangeLocks::new(read.start_ts, &reply.range_locks);
        // The mode of a lock on an absent key makes no difference.
        scheduler.range_locks().lock_ranges(latched, &ranges, read.range_holder(true))?;
        gaps = Some((latched.reader.memory().clone(), ranges));
    }
    Ok(Some((txn, Grant { reply, gaps })))
}

/// Locks a page of the raw `range`, which is latched up to `last` or else entirely. Queues the request if it
/// must wait.
fn lock_page(
    scheduler: &Scheduler,
    read: &mut LockRead<'_>,
    scan: &Scan,
    range: &KeySpan,
    last: Option<Bytes>,
    latched: &mut LatchedCommand,
) -> Result<()> {
    let req = read.req;
    let props = read.scan_props(scan);
    latched.check_range(range)?;
    let outcome = lock_scan(&mut latched.reader, &props, range, last, read.place.as_ref())?;
    latched.reader.memory().check_current()?;
    let waits = outcome.entries.is_empty() && props.on_conflict == OnConflict::Wait;
    if waits && outcome.blocked.is_some() && !read.may_wait {
        return Err(Error::MustWait);
    }
    let is_bulk = req.large || outcome.entries.len() > SMALL_REQUEST_KEYS_MAX;
    let kind = if is_bulk { MissKind::Write } else { MissKind::Scan };
    scheduler.cache_filler().on_misses(read.ctx, latched.reader.take_cache_misses(), kind);
    if let Some(gap) = outcome.locked.last().filter(|_| waits && outcome.blocked.is_some()) {
        scheduler.lock_wait().on_scan_waiting(read.start_ts, &gap.encoded());
    }
    let locks: Vec<RangeLock> = outcome.locked.into_iter().map(|span| read.range_lock(span)).collect();
    scheduler.range_locks().lock_ranges(
        latched,
        &RangeLocks::new(read.start_ts, &locks),
        read.range_holder(scan.shared),
    )?;
    read.report_ranges(locks);
    read.rest = outcome.rest;
    match &outcome.blocked {
        Some((key, _)) if waits => {
            let request = read.wait_request(LockMode::read(scan.shared));
            enqueue(scheduler.lock_wait(), &mut latched.reader, key, request, &mut read.place)?;
        }
        _ => read.place = None,
    }
    let bytes = outcome.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum();
    latched.reader.snapshot().count_read(outcome.entries.len(), bytes);
    let reply = &mut read.reply;
    reply.entries = outcome.entries;
    reply.blocked_by = outcome.blocked.map(|(_, info)| Box::new(info));
    reply.skipped_locks = outcome.skipped_locks;
    reply.newest_ts = reply.newest_ts.max(outcome.newest_ts);
    Ok(())
}
