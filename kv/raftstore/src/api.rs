//! The interface that the replication layer offers to upper layers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_kv_engine::Cf;
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::liveness::STALL;
use rutile_proto::{errorpb, kvrpcpb, metapb};

use super::region::snapshot::FlowCounter;
use super::{DiskLevel, RegionSnapshot};

/// A result, or the region error to return to the client.
pub type RegionResult<T> = Result<T, errorpb::Error>;

/// Called when a write has been applied, has failed, or has an unknown outcome (`undetermined_result`).
pub type WriteCallback = Box<dyn FnOnce(RegionResult<()>) + Send>;

/// The regions that have applied an entry since they were [watched](RaftKv::watch_applied).
pub type AppliedRegions = Mutex<Vec<RegionId>>;

/// Tells later writes that a write on which they depend has failed. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct FailureFlag(Arc<AtomicBool>);

impl FailureFlag {
    /// Marks the write as failed. Its callback must do this before it returns.
    pub fn set(&self) {
        self.0.store(true, Ordering::SeqCst);
    }

    /// Returns whether the write has failed.
    #[must_use]
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

/// One change to a region. Keys are encoded (in storage order) and have no data prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Modify {
    /// Sets a key.
    Put(Cf, Bytes, Bytes),
    /// Removes a key.
    Delete(Cf, Bytes),
    /// Removes the keys in `[start, end)`. The range must lie within the region; an empty end means the
    /// region's end.
    DeleteRange(Cf, Bytes, Bytes),
    /// Removes a record from the `write` CF together with all older records of its key, which may differ
    /// between replicas.
    DeleteVersions(Bytes),
}

/// Changes to one region that become visible atomically.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteData {
    /// Applied in order; a later change to the same key wins.
    pub modifies: Vec<Modify>,
    /// The fullest level of its region at which the write is accepted. Only writes that free space or finish
    /// an existing transaction should use the reserve.
    pub disk_level_max: DiskLevel,
}

impl WriteData {
    /// Creates a write. It is allowed on a full disk if it contains no puts.
    #[must_use]
    pub fn new(modifies: Vec<Modify>) -> Self {
        let has_puts = modifies.iter().any(|m| matches!(m, Modify::Put(..)));
        Self { modifies, disk_level_max: if has_puts { DiskLevel::Normal } else { DiskLevel::VeryLow } }
    }

    /// Returns the total size of the keys and values.
    #[must_use]
    pub fn size_bytes(&self) -> usize {
        let size = |m: &Modify| match m {
            Modify::Put(_, key, value) => key.len() + value.len(),
            Modify::Delete(_, key) | Modify::DeleteVersions(key) => key.len(),
            Modify::DeleteRange(_, start, end) => start.len() + end.len(),
        };
        self.modifies.iter().map(size).sum()
    }
}

/// A state change of a peer on this store.
#[derive(Clone, Debug)]
pub enum RegionEvent {
    /// The peer became leader in `term`. Delivered before it serves any read or write in that term.
    BecameLeader {
        /// The current region metadata.
        region: Arc<metapb::Region>,
        /// The leader's term.
        term: u64,
    },
    /// The peer is no longer leader. Delivered after it has stopped serving.
    LostLeader {
        /// The current region metadata.
        region: Arc<metapb::Region>,
        /// The new term.
        term: u64,
    },
    /// A split was applied. Delivered before any of the resulting regions serves requests at its new epoch.
    Split {
        /// ID of the region that was split.
        region_id: RegionId,
        /// All resulting regions in key order, including the original one.
        regions: Vec<Arc<metapb::Region>>,
        /// The leader's term, if this store leads the region that was split.
        term: Option<u64>,
    },
    /// The leader took over keys whose previous leader left a [`Handover`], after a leader transfer or a
    /// merge. Delivered before it serves any request for those keys.
    Inherited {
        /// The current region metadata.
        region: Arc<metapb::Region>,
        /// The leader's term.
        term: u64,
        /// The previous leader's [`Handover::state`].
        state: Bytes,
    },
    /// The region's membership changed.
    MembersChanged {
        /// The current region metadata.
        region: Arc<metapb::Region>,
    },
    /// The peer was removed from this store.
    Destroyed {
        /// The last region metadata.
        region: Arc<metapb::Region>,
    },
}

/// A leader's in-memory state of a region, frozen for a planned leader transfer or merge.
pub struct Handover {
    /// The term in which the state was read.
    pub term: u64,
    /// The serialized state.
    pub state: Bytes,
    /// Keeps the state from changing until it is dropped.
    pub guard: Box<dyn Send + Sync>,
}

/// Observer of region events. Called on the store's threads, so it must be fast and must not block.
pub trait RegionObserver: Send + Sync {
    /// Called for every event, in order for each region.
    fn on_region_event(&self, event: &RegionEvent);

    /// Freezes the state that the next leader of the region's keys should inherit. Only the first observer
    /// that returns a future is used.
    fn prepare_handover(
        &self,
        _region: &kvrpcpb::Context,
    ) -> Option<BoxFuture<'static, RegionResult<Handover>>> {
        None
    }
}

/// The timestamps of a lock that a [`LockObserver`] tracks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TrackedLock {
    pub start_ts: Timestamp,
    /// The lock's transaction cannot commit at or below this timestamp.
    pub bound: Timestamp,
}

/// Observer of the lock changes in one region. An apply thread calls it after the changes are visible and
/// before they are reported as applied.
pub trait LockObserver: Send + Sync {
    /// Extracts the timestamps to track from a stored lock, or `None` if the lock is irrelevant.
    fn tracked_ts(&self, lock: &[u8]) -> Option<TrackedLock>;
    /// Reports locks that were written (with their tracked timestamps) or removed, in order. Keys are
    /// encoded. They are the effect of the log up to `applied_index`.
    fn on_changes(&self, applied_index: u64, changes: &mut Vec<(Box<[u8]>, Option<TrackedLock>)>);
    /// Reports that changes were missed.
    fn on_changes_missed(&self);
}

/// Observer of the record changes in one region, called by an apply thread.
pub trait RecordObserver: Send + Sync {
    /// Announces a put, or a delete if `value` is `None`. Readers may see the change from now on. The key is
    /// encoded.
    fn on_change(&self, cf: Cf, key: &[u8], value: Option<&[u8]>);
    /// Reports that all announced changes are visible. Called before they are reported as applied.
    fn on_visible(&self);
    /// Reports that data has changed, or will change, without individual notifications.
    fn on_changes_missed(&self);
}

/// A point-in-time view of a peer on this store, available to any thread.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The region metadata.
    pub region: Arc<metapb::Region>,
    /// The current Raft term.
    pub term: u64,
    /// Whether the peer believes that it is the leader.
    pub is_leader: bool,
    /// The leader, if known.
    pub leader: Option<metapb::Peer>,
    /// Whether the leader lease is valid, and all entries are applied that an earlier leader or a follower
    /// may have served.
    pub has_lease: bool,
    /// All entries up to this index are visible.
    pub applied_index: u64,
    /// Term of the entry at the applied index.
    pub applied_term: u64,
    /// Whether the region is waiting to be merged into another and therefore serves no requests.
    pub merging: bool,
    /// Whether the peer has stopped ticking because the region is idle.
    pub hibernating: bool,
}

/// Replicated key-value storage, as used by upper layers. Counterpart of TiKV's `RaftKv`.
#[async_trait]
pub trait RaftKv: Send + Sync + 'static {
    /// Takes a consistent snapshot of the region on the caller's thread, after checking the epoch, leadership
    /// and lease. Returns `None` if the lease is not valid; use [`RaftKv::snapshot`] in that case.
    fn try_snapshot(&self, ctx: &kvrpcpb::Context) -> Option<RegionResult<RegionSnapshot>>;

    /// Takes a consistent snapshot like [`RaftKv::try_snapshot`], falling back to a read index request
    /// without a valid lease. Also serves follower reads.
    ///
    /// # Errors
    ///
    /// Returns a region error if the request is misrouted or stale, or if leadership cannot be confirmed.
    async fn snapshot(&self, ctx: &kvrpcpb::Context) -> RegionResult<RegionSnapshot>;

    /// Replicates the changes and returns once they are persisted on a quorum and applied locally.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not undo the write.
    ///
    /// # Errors
    ///
    /// Returns a region error if the request is misrouted, stale or too large, the disk is full, or the
    /// outcome is undetermined.
    async fn write(&self, ctx: &kvrpcpb::Context, data: WriteData) -> RegionResult<()>;

    /// Queues a write behind all earlier writes, and invokes a callback, which must be fast, with its result.
    /// The callback receives `server_is_busy` if the proposal queue is full.
    ///
    /// The write takes effect only if its `predecessors` do. They must have been queued earlier, for the same
    /// region, term and epoch. If one is refused, so is this write, and otherwise it commits only if they do.
    fn write_after(
        &self,
        ctx: &kvrpcpb::Context,
        data: WriteData,
        predecessors: Vec<FailureFlag>,
        callback: WriteCallback,
    );

    /// Returns whether [`RaftKv::write`] currently delays writes. [`RaftKv::write_after`] never does.
    fn is_throttled(&self) -> bool {
        false
    }

    /// Returns for how long the store has been waiting for its disk.
    fn stalled_for(&self) -> Duration {
        Duration::ZERO
    }

    /// Returns whether the store has waited for its disk for so long that others take over its work.
    fn is_stalled(&self) -> bool {
        self.stalled_for() >= STALL
    }

    /// Returns whether the store is stalled, or was so recently that transactions may not have renewed their
    /// locks yet.
    fn has_stalled_lately(&self) -> bool {
        false
    }

    /// Splits a region at the given encoded keys, which must be valid region boundaries. Keys that are not
    /// strictly inside the region are ignored. Returns all resulting regions in key order.
    ///
    /// # Errors
    ///
    /// Returns a region error if this peer is not the leader, the epoch is stale or PD cannot allocate IDs.
    async fn split(&self, ctx: &kvrpcpb::Context, keys: Vec<Bytes>) -> RegionResult<Vec<metapb::Region>>;

    /// Validates the request's region, store, peer, leader, term and epoch before any work is done. Returns
    /// the region and the term.
    ///
    /// # Errors
    ///
    /// Returns the region error of the first check that fails.
    fn check(&self, ctx: &kvrpcpb::Context) -> RegionResult<(Arc<metapb::Region>, u64)>;

    /// Returns the current status of a local peer without contacting or waking it. A fenced peer has none,
    /// and neither has a leader that has given up a write with an unknown outcome.
    fn peer_status(&self, region_id: RegionId) -> Option<PeerStatus>;

    /// Returns a number that changes at a restart, and after any local peer appears, disappears, or changes
    /// its term, leader or region. It does so before the peer votes or serves in its new state. It also
    /// changes before a proposer learns that the outcome of its write is unknown.
    fn peers_version(&self) -> u64 {
        0
    }

    /// Adds a region to `applied` once, when it next applies entries and before their proposers are notified.
    /// Returns whether its applied index is still `applied_index`.
    fn watch_applied(
        &self,
        _region_id: RegionId,
        _applied_index: u64,
        _applied: &Arc<AppliedRegions>,
    ) -> bool {
        false
    }

    /// Waits until the local peer of a region has applied `index`.
    ///
    /// # Errors
    ///
    /// Returns `region_not_found` if the peer does not exist or is destroyed while waiting.
    async fn await_applied(&self, region_id: RegionId, index: u64) -> RegionResult<()>;

    /// Like [`RaftKv::await_applied`], for an entry of `term` that the leader of that term has committed. A
    /// follower that has the entry applies it without waiting for its leader's next message. A false report
    /// would corrupt the replica.
    ///
    /// # Errors
    ///
    /// Fails as [`RaftKv::await_applied`] does, and with `server_is_busy` if too many callers are waiting.
    async fn catch_up(&self, region_id: RegionId, index: u64, _term: u64) -> RegionResult<()> {
        self.await_applied(region_id, index).await
    }

    /// Takes a snapshot of the peer's applied state without confirming leadership. The caller must ensure
    /// that it is recent enough.
    ///
    /// # Errors
    ///
    /// Returns a region error if the request is misrouted or stale.
    fn local_snapshot(&self, ctx: &kvrpcpb::Context) -> RegionResult<RegionSnapshot>;

    /// Sets or clears the lock observer of a region. Returns false if the region does not exist.
    fn set_lock_observer(&self, region_id: RegionId, observer: Option<Arc<dyn LockObserver>>) -> bool;

    /// Sets the record observer of a region. A newly registered observer is notified that it missed changes.
    /// Returns false if the region does not exist.
    fn set_record_observer(&self, region_id: RegionId, observer: Arc<dyn RecordObserver>) -> bool;

    /// Checks whether a read may be served from the observer's cache: the lease must be valid or the
    /// request's read index applied, and the observer must be the registered one. If so, returns the region's
    /// read counter.
    fn check_cached_read(
        &self,
        ctx: &kvrpcpb::Context,
        observer: &dyn RecordObserver,
    ) -> Option<Arc<FlowCounter>>;

    /// Returns the local region that contains an encoded key.
    fn region_by_key(&self, key: &[u8]) -> Option<Arc<metapb::Region>>;

    /// Returns all local regions in key order, each with whether this store leads it.
    fn regions(&self) -> Vec<(Arc<metapb::Region>, bool)>;

    /// Physically deletes a range of encoded keys on this store, bypassing Raft. An empty end means the end
    /// of all data.
    ///
    /// # Errors
    ///
    /// Fails if the engine cannot delete the range.
    fn unsafe_destroy_range(&self, start: &[u8], end: &[u8]) -> Result<(), rutile_kv_engine::Error>;

    /// Registers an observer for all future events. It immediately receives `BecameLeader` for each region
    /// that this store already leads.
    fn observe(&self, observer: Arc<dyn RegionObserver>);

    /// Returns the ID of this store.
    fn store_id(&self) -> StoreId;
}
