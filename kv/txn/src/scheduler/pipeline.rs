//! Pipelined one-phase commits, with which the successive writers of a hot key share an fsync. Source:
//! "Controlled Lock Violation" (Graefe et al., SIGMOD 2013).
//!
//! A pipelined commit releases its key latches and locks as soon as it is proposed, and leaves its versions
//! in `PendingWrites` until it is applied or has failed. Meanwhile:
//!
//! | Request for one of its keys | Behavior |
//! |---|---|
//! | A pipelined locking read | Returns the pending version, and says so |
//! | A pipelined commit | Is proposed behind it in the same region, term and epoch, and fails with it |
//! | Any other write command | Waits with the key's latch, which also keeps the pipeline from growing |
//! | A locking scan, a handover | Waits for its range latch |
//! | A snapshot read, the resolved timestamp | Observes its in-flight locks |

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_kv_engine::Cf;
use rutile_kv_raftstore::{FailureFlag, Modify, RegionSnapshot, WriteData, region_error};
use rutile_proto::ids::RegionId;
use rutile_proto::kvrpcpb::Context;
use tokio::sync::{Notify, oneshot};

use super::{LatchedCommand, Scheduler, write_context};
use crate::error::Result;
use crate::lock_manager::concurrency::InFlightLocks;
use crate::metrics;
use crate::mvcc::key::{Key, split_ts};
use crate::mvcc::reader::PendingRecord;
use crate::mvcc::txn::{MemoryLockChange, MvccTxn};
use crate::mvcc::write::WriteRef;

/// A region, and a term and an epoch version of it.
type Leadership = (RegionId, u64, u64);

fn leadership(snapshot: &RegionSnapshot) -> Leadership {
    let region = snapshot.region();
    (region.id(), snapshot.term(), region.region_epoch.unwrap_or_default().version)
}

/// A commit that is proposed but not yet applied.
pub(super) struct PendingCommit {
    leadership: Leadership,
    records: Vec<PendingRecord>,
    failure: FailureFlag,
}

/// The pending commits of a store.
#[derive(Default)]
pub(super) struct PendingWrites {
    /// The commits of each encoded key, oldest first.
    by_key: Mutex<HashMap<Bytes, Vec<Arc<PendingCommit>>, ahash::RandomState>>,
    /// Number of commits. Lets commands skip the mutex.
    count: AtomicUsize,
    finished: Notify,
}

/// The pending commits that a command builds on.
#[derive(Default)]
pub(super) struct Predecessors(Vec<Arc<PendingCommit>>);

impl Predecessors {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether all were proposed under the leadership in which `snapshot` was taken.
    pub(super) fn precede(&self, snapshot: &RegionSnapshot) -> bool {
        self.0.iter().all(|commit| commit.leadership == leadership(snapshot))
    }

    pub(super) fn records(&self) -> Vec<PendingRecord> {
        self.0.iter().flat_map(|commit| &commit.records).cloned().collect()
    }
}

impl PendingWrites {
    /// Returns the commits of `keys`. The caller must hold their latches, and take its snapshot afterwards.
    pub(super) fn of<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Predecessors {
        if self.count.load(Ordering::SeqCst) == 0 {
            return Predecessors::default();
        }
        let by_key = self.by_key.lock();
        let mut commits: Vec<_> =
            keys.filter_map(|key| by_key.get(key.encoded())).flatten().cloned().collect();
        commits.sort_unstable_by_key(Arc::as_ptr);
        commits.dedup_by(|a, b| Arc::ptr_eq(a, b));
        Predecessors(commits)
    }

    /// Waits until `keys` have no pending commit. The caller must hold their latches. Cancel-safe.
    pub(super) async fn drain<'a>(&self, keys: impl Iterator<Item = &'a Key> + Clone) {
        loop {
            let finished = self.finished.notified();
            if self.of(keys.clone()).is_empty() {
                return;
            }
            finished.await;
        }
    }

    fn register(self: &Arc<Self>, commit: PendingCommit) -> Registration {
        let commit = Arc::new(commit);
        self.count.fetch_add(1, Ordering::SeqCst);
        let mut by_key = self.by_key.lock();
        for record in &commit.records {
            by_key.entry(record.key.clone()).or_default().push(Arc::clone(&commit));
        }
        Registration { writes: Arc::clone(self), commit, is_applied: false }
    }
}

/// Keeps a commit pending until it is dropped.
struct Registration {
    writes: Arc<PendingWrites>,
    commit: Arc<PendingCommit>,
    is_applied: bool,
}

impl Registration {
    fn finish(mut self, is_applied: bool) {
        self.is_applied = is_applied;
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        if !self.is_applied {
            self.commit.failure.set();
        }
        let mut by_key = self.writes.by_key.lock();
        for PendingRecord { key, .. } in &self.commit.records {
            let Some(commits) = by_key.get_mut(key) else { continue };
            commits.retain(|other| !Arc::ptr_eq(other, &self.commit));
            if commits.is_empty() {
                by_key.remove(key);
            }
        }
        drop(by_key);
        self.writes.count.fetch_sub(1, Ordering::SeqCst);
        self.writes.finished.notify_waiters();
    }
}

/// Returns the records of a one-phase commit, unless it changes anything else in storage and so cannot be
/// pipelined.
#[must_use]
pub fn commit_records(txn: &MvccTxn) -> Option<Vec<PendingRecord>> {
    let record = |modify: &Modify| {
        let Modify::Put(Cf::Write, versioned, record) = modify else { return None };
        let (key, commit_ts) = split_ts(versioned).ok()?;
        let write = WriteRef::parse(record).ok()?.to_owned();
        Some(PendingRecord { key: versioned.slice_ref(key), commit_ts, write, replaces_lock: false })
    };
    let changes = txn.changes();
    if changes.modifies.is_empty() || !changes.shared.is_empty() {
        return None;
    }
    changes.modifies.iter().map(record).collect()
}

impl Scheduler {
    /// Proposes a one-phase commit with these [records](commit_records), releases its locks, and then waits
    /// for the result.
    ///
    /// # Cancel safety
    ///
    /// The write completes even if the caller is cancelled.
    ///
    /// # Errors
    ///
    /// Fails with a region error if this write or one of its predecessors is rejected, or its result is
    /// undetermined.
    pub async fn finish_pipelined(
        &self,
        ctx: &Context,
        latched: LatchedCommand,
        (txn, records): (MvccTxn, Vec<PendingRecord>),
        in_flight: InFlightLocks,
    ) -> Result<()> {
        let LatchedCommand { latches: (range_latch, key_latches), predecessors, reader, .. } = latched;
        assert!(!reader.has_decided(), "a pipelined commit would replace a decided lock without its record");
        let snapshot = reader.snapshot();
        let changes = txn.into_changes();
        let failure = FailureFlag::default();
        let commit = PendingCommit { leadership: leadership(snapshot), records, failure: failure.clone() };
        let registration = self.0.pending.register(commit);
        let (sender, receiver) = oneshot::channel();
        let callback = Box::new(move |result: rutile_kv_raftstore::RegionResult<()>| {
            registration.finish(result.is_ok());
            drop((in_flight, range_latch));
            drop(sender.send(result));
        });
        if !predecessors.is_empty() {
            metrics::PIPELINED_COMMITS.inc();
        }
        let disk_level_max = changes.disk_level_max(ctx.disk_full_opt());
        let data = WriteData { modifies: changes.modifies, disk_level_max };
        let flags = predecessors.0.iter().map(|commit| commit.failure.clone()).collect();
        self.0.raft.write_after(&write_context(ctx, snapshot.term()), data, flags, callback);
        if !failure.is_set() {
            for change in changes.memory {
                if let MemoryLockChange::Remove(key, start_ts) = change {
                    reader.memory().remove(key.encoded(), start_ts);
                }
            }
            self.0.lock_wait.on_keys_released(&changes.released);
        }
        drop((key_latches, reader, predecessors));
        Ok(receiver.await.unwrap_or_else(|_| Err(region_error::undetermined("the store is stopping")))?)
    }
}
