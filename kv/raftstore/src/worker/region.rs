//! Region worker: applies snapshots and deletes region data on its own thread, so that other regions are not
//! blocked. Checksums take far longer and can be skipped, so a second thread computes them.
//!
//! Every task can be repeated after a crash at any point. A snapshot is recorded in the Raft log (synced)
//! until its effect is flushed, and a removed peer's Raft log is retained until its tombstone is flushed.

use crossbeam_channel::{Receiver, Sender, bounded};
use prost::Message as _;
use rutile_base::{faults, supervisor};
use rutile_kv_engine::{Cf, DataGap, Engine, Error, GcFilter, IterOptions, Result};
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{MergeState, PeerState, RaftApplyState, RegionLocalState};

use crate::messages::{ClearTask, HashTask, RegionTask, SnapshotTask, StoreMsg};
use crate::registry::data_range;
use crate::storage::snapshot::SnapshotFiles;
use crate::storage::{destroyed_ranges, epoch_history};
use crate::{keys, repair, threads};

/// Maximum number of checksums that wait to be computed. Each pins an engine snapshot, so further checksums
/// are skipped.
const QUEUED_CHECKSUMS_MAX: usize = 8;

/// The state of the region worker thread.
pub struct RegionWorker {
    pub(crate) engine: Engine,
    pub(crate) rx: Receiver<RegionTask>,
    pub(crate) stores: Vec<Sender<StoreMsg>>,
}

impl RegionWorker {
    /// Runs until it is stopped or the engine fails.
    pub(crate) fn run(self) {
        let (checksums, queued) = bounded(QUEUED_CHECKSUMS_MAX);
        std::thread::scope(|scope| {
            scope
                .spawn(|| supervisor::run("store-checksums", || queued.iter().all(|task| self.handle(task))));
            self.rx.iter().all(|task| match task {
                RegionTask::Hash(_) => {
                    if checksums.try_send(task).is_err() {
                        tracing::debug!(
                            "skipping a consistency check, because earlier ones are still running"
                        );
                    }
                    true
                }
                _ => self.handle(task),
            });
            queued.try_iter().for_each(drop);
            drop(checksums);
        });
    }

    /// Runs one queued task, if any. Returns false if the worker is stopped or the engine fails.
    pub fn run_once(&self) -> bool {
        self.rx.try_recv().map_or(true, |task| self.handle(task))
    }

    /// Returns whether any task is queued.
    pub fn has_work(&self) -> bool {
        !self.rx.is_empty()
    }

    fn handle(&self, task: RegionTask) -> bool {
        faults::panic_point(if matches!(task, RegionTask::Hash(_)) {
            "store-checksums"
        } else {
            "store-region"
        });
        let (region_id, result, reply) = match task {
            RegionTask::FlushForSnapshot { region_id, from, message } => {
                (region_id, self.engine.flush(), StoreMsg::FlushedForSnapshot { region_id, from, message })
            }
            RegionTask::ApplySnapshot(task) => {
                let region_id = task.region_id;
                (region_id, apply_snapshot(&self.engine, &task), StoreMsg::SnapshotApplied { region_id })
            }
            RegionTask::Clear(task) => {
                let region_id = task.region_id;
                (region_id, clear(&self.engine, &task), StoreMsg::Cleared { region_id })
            }
            RegionTask::Hash(task) => {
                let region_id = task.region.id();
                let index = task.index;
                // The engine has reported a failed read itself.
                let Ok(hash) = hash(&task) else { return true };
                if self.engine.gc_rule().safe_point > task.gc_rule.safe_point {
                    // Compaction may have dropped hashed versions. Skip this check.
                    return true;
                }
                // This follows the scan, because a destruction also deletes files under existing snapshots.
                let (start, end) = data_range(&task.region);
                if destroyed_ranges::overlaps(&self.engine, &start, &end).unwrap_or(true) {
                    return true;
                }
                (region_id, Ok(()), StoreMsg::HashComputed { region_id, index, hash })
            }
            RegionTask::Stop => return false,
        };
        if let Err(error) = result {
            self.engine.fail(error);
            return false;
        }
        let _ = threads::of_region(&self.stores, region_id).send(reply);
        true
    }
}

/// Replaces the region's data with a received snapshot and flushes it. Idempotent.
pub(crate) fn apply_snapshot(engine: &Engine, task: &SnapshotTask) -> Result<()> {
    let files = SnapshotFiles::new(engine, task.region_id, task.index, task.term);
    replace_data(engine, task, Some(&files))
}

/// Gives a region the state of a snapshot whose files are lost, with a gap instead of its data. Its log is
/// intact, so the replica can vote until it is replaced.
pub(crate) fn apply_lost_snapshot(engine: &Engine, task: &SnapshotTask) -> Result<()> {
    replace_data(engine, task, None)
}

fn replace_data(engine: &Engine, task: &SnapshotTask, files: Option<&SnapshotFiles>) -> Result<()> {
    crash_point!("raftstore::snapshot::before_apply");
    let region = task.data.region.as_ref();
    let region = region.ok_or_else(|| Error::Corruption("snapshot has no region metadata".to_owned()))?;
    for region in task.old_region.iter().chain([region]) {
        clear_data(engine, region)?;
    }
    let mut batch = engine.batch();
    if let Some(files) = files {
        engine.ingest(&files.paths(&task.data)?)?;
    } else {
        let (start, end) = data_range(region);
        for cf in Cf::DATA {
            batch.add_gap(DataGap { cf, start: start.to_vec(), end: end.to_vec() });
        }
    }
    crash_point!("raftstore::snapshot::after_ingest");
    let state = RegionLocalState {
        state: PeerState::Normal.into(),
        region: Some(region.clone()),
        ..Default::default()
    };
    batch.put(Cf::Raft, &keys::region_state(task.region_id), &state.encode_to_vec());
    epoch_history::end_span(engine, &mut batch, task.region_id, region.region_epoch)?;
    let applied = RaftApplyState { applied_index: task.index, commit_term: task.term, ..Default::default() };
    batch.put(Cf::Raft, &keys::apply_state(task.region_id), &applied.encode_to_vec());
    batch.delete(Cf::Raft, &keys::gc_progress(task.region_id));
    engine.write(batch)?;
    engine.flush()?;
    crash_point!("raftstore::snapshot::after_flush");
    crate::metrics::SNAPSHOTS_APPLIED.inc();
    Ok(())
}

/// Computes a checksum of a region's data, boundaries and membership.
///
/// # Errors
///
/// Fails if the engine cannot be read.
pub fn hash(task: &HashTask) -> Result<u64> {
    let (start, end) = data_range(&task.region);
    let mut digest = crc64fast::Digest::new();
    let mut gc_filter = GcFilter::new(task.gc_rule);
    digest.write(&task.region.encode_to_vec());
    for cf in Cf::DATA {
        let options = IterOptions {
            lower: start.to_vec(),
            upper: end.to_vec(),
            skip_cache: true,
            ..Default::default()
        };
        let mut iter = task.snapshot.iter(cf, options);
        let mut valid = iter.seek_to_first()?;
        while valid {
            let is_included = cf != Cf::Write || !gc_filter.should_drop(iter.key(), iter.value());
            for bytes in [iter.key(), iter.value()].into_iter().filter(|_| is_included) {
                digest.write(&(bytes.len() as u64).to_le_bytes());
                digest.write(bytes);
            }
            valid = iter.next()?;
        }
    }
    Ok(digest.sum64())
}

/// Deletes a peer's data, writes a tombstone and flushes. Idempotent.
pub(crate) fn clear(engine: &Engine, task: &ClearTask) -> Result<()> {
    if task.keep_data {
        // The tombstone was written together with the other region's new range.
        return engine.flush();
    }
    if let Some(state) = engine.get(Cf::Raft, &keys::region_state(task.region_id))?
        && RegionLocalState::decode(state)
            .is_ok_and(|s| s.state() == PeerState::Tombstone && s.merge_state.is_some_and(|m| m.commit > 0))
    {
        // The merge target has absorbed the region in the meantime.
        return engine.flush();
    }
    if let Some(old) = &task.old_region {
        repair::link_kept_files(engine, old)?;
        clear_data(engine, old)?;
    }
    let mut batch = engine.batch();
    let state = RegionLocalState {
        state: PeerState::Tombstone.into(),
        region: Some(task.tombstone.clone()),
        merge_state: task
            .target
            .clone()
            .map(|target| MergeState { target: Some(target), ..Default::default() }),
    };
    batch.put(Cf::Raft, &keys::region_state(task.region_id), &state.encode_to_vec());
    epoch_history::end_span(engine, &mut batch, task.region_id, None)?;
    batch.delete(Cf::Raft, &keys::apply_state(task.region_id));
    batch.delete(Cf::Raft, &keys::gc_progress(task.region_id));
    engine.write(batch)?;
    engine.flush()
}

fn clear_data(engine: &Engine, region: &metapb::Region) -> Result<()> {
    let (start, end) = data_range(region);
    engine.clear_range(&start, &end)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use rutile_kv_engine::GcRule;
    use rutile_kv_engine::config::EngineConfig;
    use rutile_proto::ids::RegionId;

    use super::*;

    #[test]
    fn consistency_checks_do_not_delay_snapshots() {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        // The check of region 2 cannot finish until its result is received, which simulates a long scan.
        let (to_checked, checked) = bounded(0);
        let (to_restored, restored) = bounded(1);
        let (tasks, rx) = bounded(11 * QUEUED_CHECKSUMS_MAX);
        let region = Arc::new(metapb::Region { id: 2, ..Default::default() });
        for index in 0..10 * QUEUED_CHECKSUMS_MAX as u64 {
            let region = Arc::clone(&region);
            let snapshot = Arc::new(engine.snapshot());
            tasks
                .send(RegionTask::Hash(HashTask { region, index, snapshot, gc_rule: GcRule::default() }))
                .unwrap();
        }
        let region_id = RegionId(1);
        let from = metapb::Peer::default();
        tasks.send(RegionTask::FlushForSnapshot { region_id, from, message: Box::default() }).unwrap();
        let worker = RegionWorker { engine, rx, stores: vec![to_checked, to_restored] };
        let worker = std::thread::spawn(|| worker.run());

        let timeout = Duration::from_secs(60);
        assert!(matches!(restored.recv_timeout(timeout), Ok(StoreMsg::FlushedForSnapshot { .. })));
        assert!(matches!(checked.recv_timeout(timeout), Ok(StoreMsg::HashComputed { index: 0, .. })));
        drop(tasks);
        assert!(checked.iter().count() <= QUEUED_CHECKSUMS_MAX, "a backlog of checks is skipped");
        worker.join().unwrap();
    }
}
