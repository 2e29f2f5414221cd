//! The start timestamp and the snapshot timestamp of a transaction, both allocated on first use.

use std::time::Instant;

use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;
use tokio::sync::OnceCell;

use crate::error::Result;
use crate::txn::TxnCore;
use crate::txn::active_ts::ActiveTsGuard;

/// A start timestamp and the local time of its allocation, from which lock TTLs are measured.
pub(super) type Start = (Timestamp, Instant);

/// The timestamps of one transaction. Concurrent callers agree on each timestamp, and it never changes.
pub(super) struct TxnTimestamps {
    start: OnceCell<Start>,
    /// The timestamp of a pessimistic transaction's snapshot.
    snapshot_ts: OnceCell<Timestamp>,
    /// Protects the start timestamp from GC until the transaction ends.
    gc_guard: Mutex<Option<ActiveTsGuard>>,
}

impl TxnTimestamps {
    /// Starts at `start_ts`, or without a start timestamp.
    pub(super) fn new(core: &TxnCore, start_ts: Option<Timestamp>) -> Self {
        TxnTimestamps {
            start: OnceCell::new_with(start_ts.map(|ts| (ts, Instant::now()))),
            snapshot_ts: OnceCell::new(),
            gc_guard: Mutex::new(start_ts.and_then(|ts| core.active_ts.register(ts))),
        }
    }

    /// Returns the start if it has been allocated.
    pub(super) fn try_start(&self) -> Option<Start> {
        self.start.get().copied()
    }

    /// Returns the start, allocating it if necessary. Only then does it call `may_be_pooled`, which decides
    /// whether a timestamp from the client's pool will do.
    pub(super) async fn start(&self, core: &TxnCore, may_be_pooled: impl Fn() -> bool) -> Result<Start> {
        let allocate = || async {
            let pooled = if may_be_pooled() { core.cluster.try_recent_timestamp() } else { None };
            let start = match pooled {
                Some(start) => start,
                None => (core.cluster.timestamp().await?, Instant::now()),
            };
            Ok(self.protect_start(core, start))
        };
        self.start.get_or_try_init(allocate).await.copied()
    }

    /// Returns a new timestamp, which also becomes the start timestamp if there is none yet.
    pub(super) async fn fresh(&self, core: &TxnCore) -> Result<Timestamp> {
        let ts = core.cluster.timestamp().await?;
        let adopt = || async { self.protect_start(core, (ts, Instant::now())) };
        // A concurrent call may have started the transaction at a later timestamp.
        Ok(ts.max(self.start.get_or_init(adopt).await.0))
    }

    /// Returns the timestamp of a pessimistic transaction's snapshot, if the snapshot has been taken.
    pub(super) fn try_snapshot_ts(&self) -> Option<Timestamp> {
        self.snapshot_ts.get().copied()
    }

    /// Returns the timestamp of a pessimistic transaction's snapshot, taking the snapshot if necessary.
    pub(super) async fn snapshot_ts(&self, core: &TxnCore) -> Result<Timestamp> {
        // It needs no guard of its own: GC keeps the versions at the start timestamp and all later versions.
        self.snapshot_ts.get_or_try_init(|| self.fresh(core)).await.copied()
    }

    /// Keeps GC from passing a new start timestamp, and returns `start`.
    fn protect_start(&self, core: &TxnCore, start: Start) -> Start {
        *self.gc_guard.lock() = core.active_ts.register(start.0);
        start
    }

    /// Lets GC pass the start timestamp, because the transaction has ended.
    pub(super) fn release_gc_guard(&self) {
        self.gc_guard.lock().take();
    }
}
