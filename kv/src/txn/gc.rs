//! MVCC garbage collection: removes old versions once PD's GC safe point has passed them.
//!
//! The SQL server that leads GC resolves the locks of old transactions and advances the safe point. Every
//! store polls the safe point, rejects reads and new locks below it, and lets compaction drop what it can
//! (`GcFilter`). A leader sweeps a region for the remaining garbage once enough has been written to it.
//! Removal is an ordinary command (latches, a fresh snapshot, one replicated write), so it is ordered with
//! other commands on the same keys and all replicas remove the same records.
//!
//! A store acts on a safe point only after it has known it for two polls. By then the other stores know it
//! too, and reject reads below it if they become leader.
//!
//! Invariant: a store rejects reads below what it removes. The safe point is raised before the first removal,
//! and reads check it after taking their snapshot.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::kvrpcpb::{self, CommandPri};
use rutile_proto::metapb;
use tokio::sync::watch;

use super::actions::gc::collect_garbage;
use super::error::Result;
use super::scheduler::Scheduler;
use super::scheduler::blocking::run_blocking;
use crate::engine::{Cf, GcFilter, GcRule, IterOptions, WriteRecordKind};
use crate::mvcc::key::{Key, split_ts};
use crate::mvcc::write::{WriteRef, WriteType};
use crate::pd_client::PdClient;
use crate::raftstore::{RaftStore, RegionSnapshot};

/// Maximum number of keys per GC command. Their latches are held for one replicated write.
const KEYS_MAX: usize = 64;
/// Maximum number of modifications per GC command.
const MODIFIES_MAX: usize = 2048;
/// Number of polls for which a safe point must be known before it is acted on.
const SAFE_POINT_DELAY_POLLS: usize = 2;
/// A region is swept when at least one in this many records may be garbage, which bounds the records scanned
/// per write.
const RECORDS_PER_GARBAGE_MAX: u64 = 16;
/// Regions with at most this many records are swept for any amount of garbage.
const SMALL_REGION_RECORDS: u64 = 100_000;
/// A region with any garbage is swept at least this often.
const SWEEP_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
/// With this many writes between two sweeps, compaction runs often enough to be relied on.
const WRITE_HEAVY_RECORDS: u64 = 500_000;

/// Returns the compaction filter rule for a safe point.
#[must_use]
pub fn gc_rule_for(safe_point: Timestamp) -> GcRule {
    let classify = |bytes: &[u8]| {
        let write = WriteRef::parse(bytes).ok()?;
        Some(match write.write_type {
            WriteType::Put if write.short_value.is_none() => WriteRecordKind::LongVersion,
            WriteType::Put | WriteType::Delete => WriteRecordKind::Version,
            WriteType::Lock | WriteType::Rollback => WriteRecordKind::LockOrRollback,
        })
    };
    GcRule { safe_point, classify }
}

/// The parameters and statistics of one GC scan of a region.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sweep {
    pub safe_point: Timestamp,
    /// Garbage that compaction can drop is left to it.
    pub rely_on_compaction: bool,
    /// Number of records scanned.
    pub records: u64,
    /// Number of scanned records that remain but are, or may produce, garbage.
    pub pending_garbage: u64,
}

/// A region's last sweep, with its epoch version and write count at that time.
struct LastSweep {
    sweep: Sweep,
    finished_at: Instant,
    version: u64,
    written: u64,
}

impl Sweep {
    /// Returns whether another sweep is worthwhile, given the records written and the time elapsed since this
    /// one.
    pub(crate) fn is_outdated(&self, written: u64, elapsed: Duration) -> bool {
        let garbage = self.pending_garbage + written;
        garbage > 0
            && (garbage * RECORDS_PER_GARBAGE_MAX >= self.records
                || self.records <= SMALL_REGION_RECORDS
                || elapsed >= SWEEP_INTERVAL_MAX)
    }
}

/// Removes garbage of the regions that a store leads.
pub struct GcWorker {
    scheduler: Scheduler,
    raft: Arc<RaftStore>,
    pd: Arc<dyn PdClient>,
    interval: Duration,
    /// The safe points from the latest polls, oldest first.
    recent_safe_points: VecDeque<Timestamp>,
    /// The last sweep of each locally led region.
    last_sweeps: HashMap<RegionId, LastSweep>,
}

impl GcWorker {
    /// Creates a worker that polls the safe point every `interval`.
    #[must_use]
    pub fn new(
        scheduler: Scheduler,
        raft: Arc<RaftStore>,
        pd: Arc<dyn PdClient>,
        interval: Duration,
    ) -> Self {
        GcWorker {
            scheduler,
            raft,
            pd,
            interval,
            recent_safe_points: VecDeque::new(),
            last_sweeps: HashMap::new(),
        }
    }

    /// Runs until it is stopped.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = tokio::time::sleep(self.interval) => {}
            }
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = self.run_once() => {}
            }
        }
    }

    /// Polls the safe point once and sweeps the regions that need it.
    pub async fn run_once(&mut self) {
        match self.pd.gc_safe_point().await {
            Ok(safe_point) => self.scheduler.raise_safe_point(safe_point),
            Err(error) => {
                tracing::debug!(%error, "the GC safe point is unknown");
                return;
            }
        }
        self.recent_safe_points.push_back(self.scheduler.safe_point());
        if self.recent_safe_points.len() <= SAFE_POINT_DELAY_POLLS {
            return;
        }
        let Some(safe_point) = self.recent_safe_points.pop_front().filter(|ts| !ts.is_zero()) else { return };
        self.raft.engine().set_gc_rule(gc_rule_for(safe_point));
        let mut leader_regions: Vec<Arc<metapb::Region>> =
            self.scheduler.raft().regions().into_iter().filter(|r| r.1).map(|r| r.0).collect();
        let led: HashSet<RegionId> = leader_regions.iter().map(|region| region.id()).collect();
        self.last_sweeps.retain(|id, _| led.contains(id));
        leader_regions.retain(|region| {
            self.last_sweeps.get(&region.id()).is_none_or(|last| last.sweep.safe_point < safe_point)
        });
        for region in leader_regions {
            let (version, written) =
                (region.region_epoch.unwrap_or_default().version, self.raft.written_keys(region.id()));
            let last = self
                .last_sweeps
                .get(&region.id())
                .filter(|last| last.version == version && last.written <= written);
            let written_since = written - last.map_or(0, |last| last.written);
            // On a full disk, any garbage is worth a sweep.
            let is_full = self.raft.is_any_disk_full();
            let elapsed =
                |last: &LastSweep| if is_full { SWEEP_INTERVAL_MAX } else { last.finished_at.elapsed() };
            if last.is_some_and(|last| !last.sweep.is_outdated(written_since, elapsed(last))) {
                continue;
            }
            let sweep = Sweep {
                safe_point,
                rely_on_compaction: written_since >= WRITE_HEAVY_RECORDS,
                ..Sweep::default()
            };
            match collect_region(&self.scheduler, &region, sweep).await {
                Ok(sweep) => {
                    self.last_sweeps.insert(
                        region.id(),
                        LastSweep { sweep, finished_at: Instant::now(), version, written },
                    );
                }
                // The region moved or changed; the next poll picks up its new state.
                Err(error) => tracing::debug!(%error, region_id = %region.id(), "GC of the region postponed"),
            }
        }
    }
}

/// Removes the garbage of one region.
async fn collect_region(scheduler: &Scheduler, region: &metapb::Region, mut sweep: Sweep) -> Result<Sweep> {
    let store_id = scheduler.raft().store_id();
    let ctx = kvrpcpb::Context {
        region_id: region.id,
        region_epoch: region.region_epoch,
        peer: region.peers.iter().find(|peer| peer.store_id() == store_id).copied(),
        ..kvrpcpb::Context::default()
    };
    let mut from = Some(region.start_key.to_vec());
    while let Some(lower) = from {
        let snapshot = scheduler.snapshot(&ctx).await?;
        let scan = move || find_garbage(&snapshot, lower, &mut sweep).map(|garbage| (garbage, sweep));
        let ((keys, next), counted) = run_blocking(CommandPri::Low, scan).await??;
        while !keys.is_empty() && scheduler.collect_garbage(&ctx, &keys, sweep.safe_point).await? {}
        (from, sweep) = (next, counted);
    }
    Ok(sweep)
}

/// Returns the first batch of keys at or after `lower` that have garbage, and the key at which to resume.
pub(crate) fn find_garbage(
    snapshot: &RegionSnapshot,
    lower: Vec<u8>,
    sweep: &mut Sweep,
) -> Result<(Vec<Key>, Option<Vec<u8>>)> {
    let options = IterOptions { lower, skip_cache: true, ..IterOptions::default() };
    let mut cursor = snapshot.iter(Cf::Write, options);
    let mut keys: Vec<Key> = Vec::new();
    let mut current = Vec::new();
    let mut covered = false;
    let mut compaction = GcFilter::new(gc_rule_for(sweep.safe_point));
    let mut valid = cursor.seek_to_first().map_err(crate::mvcc::Error::from)?;
    while valid {
        let (encoded, commit_ts) = split_ts(cursor.key()).map_err(crate::mvcc::Error::from)?;
        if encoded != &current[..] {
            if keys.len() >= KEYS_MAX {
                return Ok((keys, Some(encoded.to_vec())));
            }
            current = encoded.to_vec();
            covered = false;
        }
        sweep.records += 1;
        if commit_ts > sweep.safe_point
            || (sweep.rely_on_compaction && compaction.should_drop(cursor.key(), cursor.value()))
        {
            sweep.pending_garbage += 1;
        } else {
            let write = WriteRef::parse(cursor.value()).map_err(crate::mvcc::Error::from)?;
            let garbage = covered || write.write_type != WriteType::Put;
            covered |= matches!(write.write_type, WriteType::Put | WriteType::Delete);
            if garbage && keys.last().is_none_or(|last| last.encoded() != &current[..]) {
                keys.push(Key::from_encoded(&current).map_err(crate::mvcc::Error::from)?);
            }
        }
        valid = cursor.next().map_err(crate::mvcc::Error::from)?;
    }
    Ok((keys, None))
}

impl Scheduler {
    /// Removes the garbage of `keys` in one region. Returns whether any remains.
    ///
    /// # Errors
    ///
    /// Fails on a region error or if storage cannot be read.
    pub async fn collect_garbage(
        &self,
        ctx: &kvrpcpb::Context,
        keys: &[Key],
        safe_point: Timestamp,
    ) -> Result<bool> {
        assert!(safe_point <= self.safe_point(), "reads at {safe_point} are still served");
        self.run(ctx, keys, |txn, reader| {
            let mut has_more = false;
            for key in keys {
                has_more |= collect_garbage(txn, reader, key, safe_point, MODIFIES_MAX)?;
            }
            Ok(has_more)
        })
        .await
    }
}
