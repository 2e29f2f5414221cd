//! MVCC garbage collection: removes old versions once PD's GC safe point has passed them.
//!
//! The SQL server that leads GC resolves the locks of old transactions and advances the safe point. Every
//! store polls the safe point, rejects reads and new locks below it, and lets compaction drop what it can
//! (`GcFilter`). A leader sweeps a region for the remaining garbage once enough has been written to it.
//! Removal is an ordinary command (latches, a fresh snapshot, one replicated write), so it is ordered with
//! other commands on the same keys and all replicas remove the same records.
//!
//! The leader replicates the beginning of a sweep, checkpoints and its end as the region's [`GcProgress`]. It
//! reads only after the beginning was applied, so a write record is either seen by the sweep or counted as
//! written since.
//!
//! A store acts on a safe point only after it has known it for two polls. By then the other stores know it
//! too, and reject reads below it if they become leader.
//!
//! Invariant: a store rejects reads below what it removes. The safe point is raised before the first removal,
//! and reads check it after taking their snapshot.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use rutile_kv_engine::blocking_reads::detect_polls;
use rutile_kv_engine::{Cf, GcFilter, GcRule, IterOptions, WriteRecordKind, in_unit_tests};
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_raftstore::{GcProgress, RaftStore, RegionSnapshot};
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{self, CommandPri};
use rutile_proto::metapb;
use tokio::sync::watch;

use super::actions;
use super::error::Result;
use super::scheduler::Scheduler;
use super::scheduler::blocking::run_blocking;
use crate::mvcc::key::{Key, split_ts};
use crate::mvcc::write::{WriteRef, WriteType};

/// Maximum number of keys per GC command. Their latches are held for one replicated write.
const KEYS_MAX: usize = 256;

/// Number of records after which a sweep releases its snapshot and records its progress.
fn checkpoint_records() -> u64 {
    if in_unit_tests!() { 64 } else { 1 << 16 }
}

/// Bytes per second that sweeps read, unless a disk is full.
const READ_RATE: f64 = 128.0 * 1024.0 * 1024.0;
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
            WriteType::Put => WriteRecordKind::Version,
            WriteType::Delete => WriteRecordKind::Deletion,
            WriteType::Lock | WriteType::Rollback => WriteRecordKind::LockOrRollback,
        })
    };
    GcRule { safe_point, classify }
}

/// Returns whether a region with this progress should be swept at `safe_point`.
pub(crate) fn is_due(progress: Option<&GcProgress>, safe_point: Timestamp, is_disk_full: bool) -> bool {
    let Some(last) = progress.filter(|last| last.resume_key.is_none()) else { return true };
    let garbage = last.pending_garbage + last.written;
    if safe_point.0 <= last.safe_point || garbage == 0 {
        return false;
    }
    let elapsed = Duration::from_millis(safe_point.physical_ms() - Timestamp(last.safe_point).physical_ms());
    if is_disk_full || elapsed >= SWEEP_INTERVAL_MAX {
        return true;
    }
    // A long life time thus keeps a busy region from being read for every small advance of the safe point.
    let has_expired_half = safe_point.0 >= last.safe_point.midpoint(last.newest_ts);
    has_expired_half
        && (garbage * RECORDS_PER_GARBAGE_MAX >= last.records || last.records <= SMALL_REGION_RECORDS)
}

/// Removes garbage of the regions that a store leads.
pub struct GcWorker {
    scheduler: Scheduler,
    raft: Arc<RaftStore>,
    pd: Arc<dyn PdClient>,
    interval: Duration,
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
        GcWorker { scheduler, raft, pd, interval }
    }

    /// Runs until it is stopped. The polls do not wait for the sweeps.
    pub async fn run(self, mut stop: watch::Receiver<bool>) {
        let (polled, safe_points) = watch::channel(Timestamp::ZERO);
        let work = futures::future::join(self.poll_safe_point(polled), self.sweep_regions(safe_points));
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => {}
            _ = work => {}
        }
    }

    /// Polls the safe point forever, and stops serving older reads at once. Garbage is removed only up to the
    /// safe point of `SAFE_POINT_DELAY_POLLS` polls ago, which is sent to `polled`.
    async fn poll_safe_point(&self, polled: watch::Sender<Timestamp>) {
        let mut recent = VecDeque::new();
        loop {
            tokio::time::sleep(self.interval).await;
            match self.pd.gc_safe_point().await {
                Ok(safe_point) => self.scheduler.timestamps().raise_safe_point(safe_point),
                Err(error) => {
                    tracing::debug!(%error, "the GC safe point is unknown");
                    continue;
                }
            }
            recent.push_back(self.scheduler.timestamps().safe_point());
            if recent.len() > SAFE_POINT_DELAY_POLLS
                && let Some(safe_point) = recent.pop_front().filter(|ts| !ts.is_zero())
            {
                self.raft.engine().set_gc_rule(gc_rule_for(safe_point));
                polled.send_replace(safe_point);
            }
        }
    }

    /// After each poll, sweeps the regions that this store leads and that are due.
    async fn sweep_regions(&self, mut safe_points: watch::Receiver<Timestamp>) {
        // The regions that need nothing more at one safe point and state of the disks.
        let mut done = HashSet::new();
        let mut done_at = (Timestamp::ZERO, false);
        while safe_points.changed().await.is_ok() {
            let is_disk_full = self.raft.is_any_disk_full();
            for (region, is_leader) in self.scheduler.raft().regions() {
                let safe_point = *safe_points.borrow();
                if done_at != (safe_point, is_disk_full) {
                    done_at = (safe_point, is_disk_full);
                    done.clear();
                }
                if !is_leader || done.contains(&region.id()) {
                    continue;
                }
                if !is_due(self.raft.gc_progress(region.id()).as_ref(), safe_point, is_disk_full) {
                    done.insert(region.id());
                } else if let Err(error) = self.sweep(&region, safe_point, is_disk_full).await {
                    // The region moved or changed; the next pass picks up its new state.
                    tracing::debug!(%error, region_id = %region.id(), "GC of the region postponed");
                }
            }
        }
    }

    /// Continues the unfinished sweep of a region, or else begins one if that is due.
    async fn sweep(&self, region: &metapb::Region, safe_point: Timestamp, is_disk_full: bool) -> Result<()> {
        let store_id = self.scheduler.raft().store_id();
        let ctx = kvrpcpb::Context {
            region_id: region.id,
            region_epoch: region.region_epoch,
            peer: region.peers.iter().find(|peer| peer.store_id() == store_id).copied(),
            ..kvrpcpb::Context::default()
        };
        // A read waits until the entries of earlier leaders are applied, so the stored progress is current.
        let term = self.scheduler.snapshot(&ctx).await?.term();
        let last = self.raft.gc_progress(region.id());
        if !is_due(last.as_ref(), safe_point, is_disk_full) {
            return Ok(());
        }
        let last = last.unwrap_or_default();
        let mut progress = if last.resume_key.is_some() {
            GcProgress { safe_point: last.safe_point.min(safe_point.0), ..last }
        } else {
            let progress = GcProgress {
                safe_point: safe_point.0,
                resume_key: Some(region.start_key.clone()),
                rely_on_compaction: last.written >= WRITE_HEAVY_RECORDS,
                ..GcProgress::default()
            };
            self.raft.record_gc_progress(&ctx, term, progress.clone(), true).await?;
            progress
        };
        let safe_point = Timestamp(progress.safe_point);
        let mut recorded = progress.records;
        while progress.resume_key.is_some() {
            let snapshot = self.scheduler.snapshot(&ctx).await?;
            let scan = move || find_garbage(&snapshot, &mut progress).map(|found| (found, progress));
            let ((keys, read_bytes), advanced) = run_blocking(CommandPri::Low, scan).await??;
            progress = advanced;
            // The search has left nothing in the block cache.
            while !keys.is_empty()
                && detect_polls(Box::pin(collect_garbage(&self.scheduler, &ctx, &keys, safe_point))).await?
            {
            }
            if progress.resume_key.is_none() || progress.records >= recorded + checkpoint_records() {
                recorded = progress.records;
                self.raft.record_gc_progress(&ctx, term, progress.clone(), false).await?;
            }
            let pause = Duration::from_secs_f64(read_bytes as f64 / READ_RATE);
            if pause >= Duration::from_millis(1) && !self.raft.is_any_disk_full() {
                tokio::time::sleep(pause).await;
            }
        }
        Ok(())
    }
}

/// Advances a sweep up to a batch of keys that have garbage. Returns those keys and the number of bytes that
/// it has read.
pub(crate) fn find_garbage(snapshot: &RegionSnapshot, sweep: &mut GcProgress) -> Result<(Vec<Key>, usize)> {
    let lower = sweep.resume_key.take().unwrap_or_default().to_vec();
    let options = IterOptions { lower, skip_cache: true, ..IterOptions::default() };
    let mut cursor = snapshot.iter(Cf::Write, options);
    let safe_point = Timestamp(sweep.safe_point);
    let records_max = sweep.records + checkpoint_records();
    let mut keys: Vec<Key> = Vec::new();
    let mut current = Vec::<u8>::new();
    let mut read_bytes = 0;
    // Whether the key has a version at or below the safe point before this record, and whether the previous
    // record of the key is above the safe point.
    let mut covered = false;
    let mut follows_recent = false;
    let mut compaction = GcFilter::new(gc_rule_for(safe_point));
    let mut valid = cursor.seek_to_first().map_err(crate::mvcc::Error::from)?;
    while valid {
        let (encoded, commit_ts) = split_ts(cursor.key()).map_err(crate::mvcc::Error::from)?;
        if encoded != &current[..] {
            if keys.len() >= KEYS_MAX || sweep.records >= records_max {
                sweep.resume_key = Some(Bytes::copy_from_slice(encoded));
                break;
            }
            encoded.clone_into(&mut current);
            covered = false;
            follows_recent = false;
        }
        sweep.records += 1;
        read_bytes += cursor.key().len() + cursor.value().len();
        let write_type = WriteRef::parse(cursor.value()).map_err(crate::mvcc::Error::from)?.write_type;
        // The only version of a key never becomes garbage.
        let mut is_pending = follows_recent;
        follows_recent = commit_ts > safe_point;
        if follows_recent {
            sweep.newest_ts = sweep.newest_ts.max(commit_ts.0);
            is_pending |= write_type != WriteType::Put;
        } else if sweep.rely_on_compaction && compaction.should_drop(cursor.key(), cursor.value()) {
            is_pending = true;
            sweep.expired += 1;
        } else {
            let garbage = covered || write_type != WriteType::Put;
            sweep.expired += u64::from(garbage);
            covered |= matches!(write_type, WriteType::Put | WriteType::Delete);
            if garbage && keys.last().is_none_or(|last| last.encoded() != &current[..]) {
                keys.push(Key::from_encoded(&current).map_err(crate::mvcc::Error::from)?);
            }
        }
        sweep.pending_garbage += u64::from(is_pending);
        valid = cursor.next().map_err(crate::mvcc::Error::from)?;
    }
    Ok((keys, read_bytes))
}

/// Removes the garbage of `keys` in one region. Returns whether any remains.
///
/// # Errors
///
/// Fails on a region error or if storage cannot be read.
pub async fn collect_garbage(
    scheduler: &Scheduler,
    ctx: &kvrpcpb::Context,
    keys: &[Key],
    safe_point: Timestamp,
) -> Result<bool> {
    assert!(safe_point <= scheduler.timestamps().safe_point(), "reads at {safe_point} are still served");
    scheduler
        .run(ctx, keys, |txn, reader| {
            let mut has_more = false;
            for key in keys {
                has_more |= actions::gc::collect_garbage(txn, reader, key, safe_point, MODIFIES_MAX)?;
            }
            Ok(has_more)
        })
        .await
}
