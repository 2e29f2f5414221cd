//! Removes old versions once the placement driver's safe point has passed them.
//!
//! Who does what: the SQL server that leads garbage collection finishes locks of old transactions and moves the safe
//! point; every store looks at the safe point now and then, refuses reads and new locks below it, and lets its compactions
//! drop what they can ([`GarbageFilter`]). The rest is searched for in the regions it leads, when enough was written
//! to them. Its removal is an ordinary command: latches of the keys, a fresh snapshot, one replicated
//! write. So it is ordered with commands on the same keys, and all replicas remove the same.
//!
//! A store removes nothing for a safe point that it has not known for two looks: by then the other stores know it as
//! well and refuse reads below it when they come to lead one of these regions.
//!
//! Invariant: this store refuses reads below what it removes. The safe point is raised before the first removal, and
//! reads check it after they have taken their snapshot.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rutile_expr::background;
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::{kvrpcpb, metapb};
use tokio::sync::watch;

use super::actions::gc::collect_garbage;
use super::error::{Error, Result};
use super::scheduler::Scheduler;
use crate::engine::{Cf, GarbageFilter, GarbageRule, IterOptions, Record};
use crate::mvcc::key::{Key, split_ts};
use crate::mvcc::write::{WriteRef, WriteType};
use crate::pd_client::PdClient;
use crate::raftstore::{RaftStore, RegionSnapshot};

/// Keys of one removal: their latches are held for the time of one replicated write.
const KEYS_MAX: usize = 64;
/// Changes of one removal.
const MODIFIES_MAX: usize = 2048;
/// Looks at the safe point before anything is removed for it.
const LOOKS: usize = 2;
/// A region is read when so great a part of its records may be garbage: each write pays for the reading of so many.
const GARBAGE_PART: u64 = 16;
/// For less if it has so few records,
const RECORDS_FEW: u64 = 100_000;
/// or after so long.
const SWEEP_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);
/// Where so many records are written between two sweeps, compactions come by themselves.
const WRITTEN_MANY: u64 = 500_000;

/// What compactions drop for a safe point.
#[must_use]
pub fn garbage_rule(safe_point: Timestamp) -> GarbageRule {
    let record = |bytes: &[u8]| {
        let write = WriteRef::parse(bytes).ok()?;
        Some(match write.write_type {
            WriteType::Put if write.short_value.is_none() => Record::LongVersion,
            WriteType::Put | WriteType::Delete => Record::Version,
            WriteType::Lock | WriteType::Rollback => Record::Mark,
        })
    };
    GarbageRule { safe_point, record }
}

/// One search through a region.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sweep {
    pub safe_point: Timestamp,
    /// What compactions can drop is left to them.
    pub trusts_compactions: bool,
    /// Records seen.
    pub records: u64,
    /// Of these, those that are garbage or may make some, and stay for now.
    pub left: u64,
}

/// The last sweep of a region, and what the region was before it.
struct Swept {
    sweep: Sweep,
    at: Instant,
    version: u64,
    written: u64,
}

impl Sweep {
    /// Whether another one is worth it, so many written records and so much time later.
    pub(crate) fn is_outdated(&self, written: u64, after: Duration) -> bool {
        let garbage = self.left + written;
        garbage > 0
            && (garbage * GARBAGE_PART >= self.records
                || self.records <= RECORDS_FEW
                || after >= SWEEP_PAUSE_MAX)
    }
}

/// Removes garbage of the regions that a store leads.
pub struct GcWorker {
    scheduler: Scheduler,
    raft: Arc<RaftStore>,
    pd: Arc<dyn PdClient>,
    interval: Duration,
    /// What the last looks saw, oldest first.
    seen: VecDeque<Timestamp>,
    /// Of the regions led here.
    done: HashMap<RegionId, Swept>,
}

impl GcWorker {
    /// A worker that looks every `interval`.
    #[must_use]
    pub fn new(
        scheduler: Scheduler,
        raft: Arc<RaftStore>,
        pd: Arc<dyn PdClient>,
        interval: Duration,
    ) -> Self {
        GcWorker { scheduler, raft, pd, interval, seen: VecDeque::new(), done: HashMap::new() }
    }

    /// Works until told to stop.
    pub async fn run(mut self, mut stop: watch::Receiver<bool>) {
        loop {
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = tokio::time::sleep(self.interval) => {}
            }
            tokio::select! {
                _ = stop.wait_for(|stop| *stop) => return,
                () = self.look() => {}
            }
        }
    }

    /// One look at the safe point, and what follows from it.
    pub async fn look(&mut self) {
        match self.pd.gc_safe_point().await {
            Ok(safe_point) => self.scheduler.raise_safe_point(safe_point),
            Err(error) => {
                tracing::debug!(%error, "the GC safe point is unknown");
                return;
            }
        }
        self.seen.push_back(self.scheduler.safe_point());
        if self.seen.len() <= LOOKS {
            return;
        }
        let Some(safe_point) = self.seen.pop_front().filter(|ts| !ts.is_zero()) else { return };
        self.raft.engine().set_garbage_rule(garbage_rule(safe_point));
        let mut led: Vec<Arc<metapb::Region>> =
            self.scheduler.raft().regions().into_iter().filter(|r| r.1).map(|r| r.0).collect();
        self.done.retain(|id, _| led.iter().any(|region| region.id() == *id));
        led.retain(|region| {
            self.done.get(&region.id()).is_none_or(|done| done.sweep.safe_point < safe_point)
        });
        for region in led {
            let (version, written) =
                (region.region_epoch.unwrap_or_default().version, self.raft.written_keys(region.id()));
            let last =
                self.done.get(&region.id()).filter(|last| last.version == version && last.written <= written);
            let since = written - last.map_or(0, |last| last.written);
            if last.is_some_and(|last| !last.sweep.is_outdated(since, last.at.elapsed())) {
                continue;
            }
            let sweep = Sweep { safe_point, trusts_compactions: since >= WRITTEN_MANY, ..Sweep::default() };
            match collect_region(&self.scheduler, &region, sweep).await {
                Ok(sweep) => {
                    self.done.insert(region.id(), Swept { sweep, at: Instant::now(), version, written });
                }
                // It moved or changed: the next look sees what it has become.
                Err(error) => tracing::debug!(%error, region_id = %region.id(), "garbage is left for later"),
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
        let found =
            background::run(move || find_garbage(&snapshot, lower, &mut sweep).map(|found| (found, sweep)))
                .await;
        let ((keys, next), counted) =
            found.map_err(|e| Error::InvalidRequest(format!("the search for garbage stopped: {e}")))??;
        while !keys.is_empty() && scheduler.collect_garbage(&ctx, &keys, sweep.safe_point).await? {}
        (from, sweep) = (next, counted);
    }
    Ok(sweep)
}

/// The first keys at or after `lower` that have garbage, and where to go on.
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
    let mut compaction = GarbageFilter::new(garbage_rule(sweep.safe_point));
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
            || (sweep.trusts_compactions && compaction.drops(cursor.key(), cursor.value()))
        {
            sweep.left += 1;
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
    /// Removes garbage of `keys` of one region; answers whether some is left.
    pub async fn collect_garbage(
        &self,
        ctx: &kvrpcpb::Context,
        keys: &[Key],
        safe_point: Timestamp,
    ) -> Result<bool> {
        assert!(safe_point <= self.safe_point(), "reads at {safe_point} are still served");
        self.run(ctx, keys, |txn, reader| {
            let mut left = false;
            for key in keys {
                left |= collect_garbage(txn, reader, key, safe_point, MODIFIES_MAX)?;
            }
            Ok(left)
        })
        .await
    }
}
