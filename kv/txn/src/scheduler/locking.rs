//! The scheduler's part in locking: queues blocked requests, and takes, releases, validates and expires range
//! locks.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rutile_kv_raftstore::RaftKv;
use rutile_kv_raftstore::region_error::key_not_in_region;
use rutile_proto::ids::{GrantId, Timestamp};
use rutile_proto::kvrpcpb::{Context, RangeLock};
use rutile_proto::{codec, metapb};
use tokio::sync::watch;

use super::{LatchedCommand, Scheduler};
use crate::actions::conflict::check_uncontended;
use crate::actions::reader::CommandReader;
use crate::error::{Error, Result};
use crate::lock_manager::lock_wait::{LockWaitQueues, WaitHandle, WaitRequest};
use crate::lock_manager::memory_locks::{MemoryLocks, RegionView};
use crate::lock_manager::mode::Holder;
use crate::lock_manager::range_locks::RangeLockId;
use crate::lock_manager::span::KeySpan;
use crate::metrics;
use crate::mvcc::key::Key;
use crate::timestamps::StoreTimestamps;

/// Interval at which expired range locks are removed from regions that receive no commands.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

/// Returns whether a lock lies entirely in a region.
fn is_in_region(lock: &RangeLock, region: &metapb::Region) -> bool {
    KeySpan::new(&lock.start_key, &lock.end_key).is_none_or(|raw| raw.encoded().is_within(region))
}

/// Range locks of one transaction, as named by a request.
#[derive(Default)]
pub struct RangeLocks {
    start_ts: Timestamp,
    /// The id and encoded range of each lock.
    locks: Vec<(RangeLockId, KeySpan)>,
    /// The smallest raw range that includes all locks, if there are any.
    pub hull: Option<KeySpan>,
}

impl RangeLocks {
    /// Parses the locks of a request. Empty ranges are dropped.
    #[must_use]
    pub fn new(start_ts: Timestamp, locks: &[RangeLock]) -> Self {
        let mut parsed = RangeLocks { start_ts, ..RangeLocks::default() };
        for lock in locks {
            let Some(raw) = KeySpan::new(&lock.start_key, &lock.end_key) else { continue };
            parsed.locks.push((RangeLockId { id: lock.id, grant: lock.grant() }, raw.encoded()));
            parsed.hull = Some(parsed.hull.map_or_else(|| raw.clone(), |hull| hull.hull(&raw)));
        }
        parsed
    }

    /// Returns the id of each lock.
    pub fn ids(&self) -> impl Iterator<Item = RangeLockId> {
        self.locks.iter().map(|(id, _)| *id)
    }

    /// Checks that the parts of the locks that lie in the command's region are still held.
    ///
    /// # Errors
    ///
    /// Fails with `LockLost`.
    pub fn validate(&self, latched: &LatchedCommand) -> Result<()> {
        let region = KeySpan::of_region(latched.snapshot().region());
        let start_ts = self.start_ts;
        let inside = self.locks.iter().filter_map(|(id, span)| Some((*id, span.intersection(&region)?)));
        let mut lost =
            inside.flat_map(|(id, span)| latched.reader.memory().missing_range(start_ts, id, &span));
        lost.next().map_or(Ok(()), |span| {
            let key = codec::decode_bytes_exact(&span.start).map(Bytes::from).unwrap_or_default();
            Err(Error::LockLost { start_ts, key })
        })
    }
}

impl LatchedCommand {
    /// Checks that a raw range lies in the command's region.
    ///
    /// # Errors
    ///
    /// Fails with a region error if it does not.
    pub fn check_range(&self, range: &KeySpan) -> Result<()> {
        let region = self.snapshot().region();
        let encoded = range.encoded();
        if encoded.is_within(region) {
            return Ok(());
        }
        let outside = if self.snapshot().contains(&encoded.start) { &range.end } else { &range.start };
        Err(key_not_in_region(outside, region).into())
    }

    /// Makes [`Scheduler::finish`] release range locks once the command's write has succeeded.
    pub fn release_on_finish(&mut self, locks: RangeLocks) {
        self.released_ranges = locks;
    }
}

/// Takes, releases and expires range locks, and tells the wait queues of each change. Cheap to clone.
#[derive(Clone)]
pub struct RangeLockManager {
    pub(super) raft: Arc<dyn RaftKv>,
    pub(super) timestamps: Arc<StoreTimestamps>,
    pub(super) memory_locks: MemoryLocks,
    pub(super) lock_wait: LockWaitQueues,
}

impl RangeLockManager {
    /// Takes range locks. The command must hold latches on them and have found no conflict.
    ///
    /// # Errors
    ///
    /// Fails with `LockTableFull`, or with a region error if the region has changed since the snapshot.
    pub fn lock_ranges(&self, latched: &LatchedCommand, locks: &RangeLocks, holder: Holder) -> Result<()> {
        if !locks.locks.is_empty() {
            latched.reader.memory().put_ranges(holder, &locks.locks)?;
            self.on_ranges_changed(locks);
        }
        Ok(())
    }

    /// Parses the range locks of a one-phase commit, and returns two groups: the locks in the request's
    /// region, and the locks elsewhere.
    #[must_use]
    pub fn split_range_locks(
        &self,
        ctx: &Context,
        start_ts: Timestamp,
        locks: &[RangeLock],
    ) -> (RangeLocks, RangeLocks) {
        let status = if locks.is_empty() { None } else { self.raft.peer_status(ctx.region_id()) };
        // Under another epoch than the client's, the request fails on a lock outside the region and is sent
        // again.
        let Some(status) = status.filter(|status| status.region.region_epoch == ctx.region_epoch) else {
            return (RangeLocks::new(start_ts, locks), RangeLocks::default());
        };
        let (inside, outside): (Vec<_>, Vec<_>) =
            locks.iter().cloned().partition(|lock| is_in_region(lock, &status.region));
        (RangeLocks::new(start_ts, &inside), RangeLocks::new(start_ts, &outside))
    }

    /// Returns whether each range lock is still held in a region that this store leads under a valid lease.
    #[must_use]
    pub fn holds_range_locks(&self, locks: &RangeLocks) -> bool {
        locks.locks.iter().all(|(id, span)| {
            let region = self.raft.region_by_key(&span.start);
            region.and_then(|region| self.raft.peer_status(region.id())).is_some_and(|status| {
                status.has_lease
                    && span.is_within(&status.region)
                    && self
                        .memory_locks
                        .view(&status.region, status.term)
                        .missing_range(locks.start_ts, *id, span)
                        .is_empty()
            })
        })
    }

    /// Releases range locks under any grant, which includes the locks that duplicates of their requests have
    /// taken. Wakes the waiters in those ranges.
    pub fn release_ranges(&self, view: &RegionView, locks: &RangeLocks) {
        if !locks.locks.is_empty() {
            let any_grant = |(id, span): &(RangeLockId, KeySpan)| {
                (RangeLockId { grant: GrantId::UNSET, ..*id }, span.clone())
            };
            view.remove_ranges(locks.start_ts, &locks.locks.iter().map(any_grant).collect::<Vec<_>>());
            self.on_ranges_changed(locks);
        }
    }

    /// Removes the range locks of a transaction whose owner has lost its lease, unless their TTL is endless.
    pub fn evict_ranges(&self, view: &RegionView, start_ts: Timestamp) {
        view.evict_ranges(start_ts);
        self.on_ranges_expired(vec![start_ts]);
    }

    /// Ends the transaction's own waits for the locks that it releases, which belong to a cancelled request.
    pub fn cancel_waits(&self, keys: &[Key], locks: &RangeLocks) {
        self.lock_wait.cancel(locks.start_ts, keys, &locks.locks);
    }

    fn on_ranges_changed(&self, locks: &RangeLocks) {
        for (_, span) in &locks.locks {
            self.lock_wait.on_range_changed(locks.start_ts, span);
        }
    }

    /// Returns the time against which the TTLs of range locks are checked. It is zero after a stall, which
    /// has delayed their renewals too.
    fn expiry_clock_ms(&self) -> u64 {
        if self.raft.has_stalled_lately() { 0 } else { self.timestamps.pd_now_ms() }
    }

    /// Removes the expired range locks of one region.
    pub(super) fn expire_ranges(&self, view: &RegionView) {
        self.on_ranges_expired(view.expire_ranges(|| self.expiry_clock_ms()));
    }

    /// Removes the expired range locks of all regions.
    pub fn sweep_range_locks(&self) {
        self.on_ranges_expired(self.memory_locks.expire_ranges(self.expiry_clock_ms()));
    }

    /// Sweeps the range locks periodically until it is stopped.
    pub async fn run_sweeps(self, mut stop: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = tokio::time::sleep(SWEEP_INTERVAL) => {}
            }
            self.sweep_range_locks();
        }
    }

    fn on_ranges_expired(&self, txns: Vec<Timestamp>) {
        for start_ts in txns {
            metrics::RANGE_LOCK_EXPIRIES.inc();
            self.lock_wait.on_range_changed(start_ts, &KeySpan::default());
        }
    }
}

/// Queues a request that `key` blocks, or keeps its `place`. The caller must hold a latch on the key.
///
/// # Errors
///
/// Fails if storage cannot be read.
pub fn enqueue(
    lock_wait: &LockWaitQueues,
    reader: &mut CommandReader,
    key: &Key,
    request: WaitRequest,
    place: &mut Option<WaitHandle>,
) -> Result<()> {
    let exists = reader.exists(key)?;
    let locks = reader.locks(key)?;
    lock_wait.enqueue(place, key, request, exists, || {
        let mut holders = reader.memory().range_holders(key.encoded());
        holders.extend(locks.iter().map(|found| Holder::of_key_lock(&found.lock)));
        // If the region has changed since the snapshot, its waiters were woken before this request joined
        // them.
        if reader.memory().is_current() { holders } else { Vec::new() }
    });
    Ok(())
}

/// Like [`report_locks`], but fails with `MustWait` if there are locks or waiters to examine under a latch.
pub(crate) fn try_report_locks(scheduler: &Scheduler, ctx: &Context, keys: &[Key]) -> Result<()> {
    // Waiting for a commit in flight would most likely end in a write conflict.
    if let Some(lock) =
        keys.iter().find_map(|key| scheduler.concurrency().blocking_lock(key, Timestamp::MAX, &[]))
    {
        return Err(Error::locked(lock));
    }
    if scheduler.memory_locks().any_locked(ctx.region_id(), keys)
        || keys.iter().any(|key| scheduler.lock_wait().has_waiters(key))
    {
        return Err(Error::MustWait);
    }
    Ok(())
}

/// Serves the in-memory part of `Context.report_locks` for a read of `keys` by transaction `start_ts`. The
/// read must follow and check the stored records, to which an in-memory lock may move meanwhile.
///
/// # Errors
///
/// Fails with `KeyIsLocked` if an exclusive locking read of a key would have to wait, or on a region or
/// storage error.
pub async fn report_locks(
    scheduler: &Scheduler,
    ctx: &Context,
    start_ts: Timestamp,
    keys: &[Key],
) -> Result<()> {
    match try_report_locks(scheduler, ctx, keys) {
        Err(Error::MustWait) => {}
        result => return result,
    }
    let LatchedCommand { mut reader, latches: _latches, .. } =
        Box::pin(scheduler.start_pipelined(ctx, keys.iter(), true)).await?;
    let checked = keys.iter().try_for_each(|key| check_uncontended(&mut reader, key, start_ts));
    reader.memory().check_current().and(checked)
}
