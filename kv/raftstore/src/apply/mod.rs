//! Apply threads: apply committed Raft entries to the engine.
//!
//! Each region belongs to one apply thread. A thread drains its queue, puts the effects and the regions'
//! apply states into one RocksDB write batch, writes it, and only then notifies readers and proposers.
//!
//! Invariant: a region's apply state in RocksDB covers exactly the entries whose effects are in RocksDB.

pub mod conf_change;
mod exec;
pub(super) mod gc_progress;
mod handover;
pub(super) mod ingest;
mod locks;
pub(super) mod merge;
mod records;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use ahash::AHashMap;
use crossbeam_channel::{Receiver, Sender};
use prost::Message as _;
use raft::eraftpb::Entry;
use rutile_base::faults;
use rutile_kv_engine::{Cf, Engine, GcRule, WriteBatch, in_unit_tests, test_assert};
use rutile_proto::ids::{RegionId, Timestamp};
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::RaftApplyState;

use self::gc_progress::TrackedProgress;
use self::locks::LockChanges;
use self::records::RecordChanges;
use super::api::WriteCallback;
use super::context::{Observers, StoreContext};
use super::messages::{ApplyMsg, ApplyTask, ExecResult, HashTask, RegionTask, StoreMsg};
use super::registry::RegionHandle;
use super::storage::ingest::IngestedFiles;
use super::{command, keys, region_error, threads};
use crate::metrics;

/// A batch is written once it reaches this size, even if more entries are queued.
const BATCH_SIZE_BYTES_MAX: usize = 4 << 20;

/// The state machine of one region. Counterpart of TiKV's `ApplyDelegate`.
struct ApplyDelegate {
    region: Arc<metapb::Region>,
    handle: Arc<RegionHandle>,
    applied_index: u64,
    applied_term: u64,
    /// The entries up to this index may be replayed after a crash. Ingested files are durable before the
    /// apply state, so the engine may already hold the files of later entries.
    replay_end: u64,
    bytes: u64,
    keys: u64,
    results: Vec<ExecResult>,
    /// The region has effects in the current batch.
    dirty: bool,
    /// The region is waiting to be merged into another.
    merging: bool,
    /// Lock changes in the current batch, for the lock observer.
    locks: LockChanges,
    /// Record changes in the current batch, for the record observer.
    records: RecordChanges,
    /// The progress of garbage collection, if this replica knows it. Boxed to keep the delegate small.
    gc: Option<Box<TrackedProgress>>,
    /// Tasks held back while the region is paused, for example until a merge source is ready.
    paused_tasks: Option<VecDeque<ApplyTask>>,
}

/// Destroys a delegate. Callbacks of unapplied entries fail with an undetermined result.
fn destroy_delegate(delegate: ApplyDelegate) -> metapb::Region {
    for task in delegate.paused_tasks.into_iter().flatten() {
        for (_, callback) in task.callbacks {
            callback.fail(region_error::undetermined("the peer was destroyed or replaced by a snapshot"));
        }
    }
    (*delegate.region).clone()
}

/// The state of one apply thread.
pub struct Applier {
    engine: Engine,
    rx: Receiver<ApplyMsg>,
    /// Senders to the store threads, selected by region ID.
    stores: Vec<Sender<StoreMsg>>,
    /// Receives the IDs of regions that have grown enough to need a split check.
    size_checks: tokio::sync::mpsc::UnboundedSender<RegionId>,
    split_check_diff: u64,
    region_tasks: Sender<RegionTask>,
    delegates: AHashMap<RegionId, Box<ApplyDelegate>>,
    batch: WriteBatch,
    dirty: Vec<RegionId>,
    /// Time at which the oldest entry in the batch was queued.
    oldest_queued_at: Option<Instant>,
    pending_callbacks: Vec<WriteCallback>,
    key_buffer: Vec<u8>,
    ingested: IngestedFiles,
    observers: Observers,
    /// An entry could not be applied, so nothing more is written.
    failed: bool,
}

impl Applier {
    pub(crate) fn new(
        ctx: &StoreContext,
        rx: Receiver<ApplyMsg>,
        size_checks: tokio::sync::mpsc::UnboundedSender<RegionId>,
    ) -> Self {
        Self {
            engine: ctx.engine.clone(),
            rx,
            stores: ctx.stores.clone(),
            size_checks,
            split_check_diff: ctx.config.split_check_diff.bytes(),
            region_tasks: ctx.region_tasks.clone(),
            delegates: AHashMap::new(),
            batch: ctx.engine.batch(),
            dirty: Vec::new(),
            oldest_queued_at: None,
            pending_callbacks: Vec::new(),
            key_buffer: Vec::with_capacity(256),
            ingested: ctx.ingested.clone(),
            observers: Arc::clone(&ctx.observers),
            failed: false,
        }
    }

    /// Handles up to `messages_max` queued messages without waiting. Returns false if the thread must stop.
    pub fn poll(&mut self, messages_max: usize) -> bool {
        self.run_once(None, messages_max)
    }

    /// Runs until it is stopped or the engine fails.
    pub(crate) fn run(mut self) {
        while let Ok(first) = self.rx.recv() {
            faults::panic_point("store-apply");
            if !self.run_once(Some(first), usize::MAX) {
                return;
            }
        }
    }

    /// Handles up to `messages_max` queued messages, starting with `first`, or until the batch is full, then
    /// writes the batch. Returns false if the thread is stopped or the engine fails.
    fn run_once(&mut self, first: Option<ApplyMsg>, messages_max: usize) -> bool {
        let mut next = first.or_else(|| self.rx.try_recv().ok());
        let mut handled = 0;
        while let Some(msg) = next {
            if !self.handle(msg) {
                return false;
            }
            handled += 1;
            let more = handled < messages_max && !self.is_batch_full();
            next = if more { self.rx.try_recv().ok() } else { None };
        }
        self.flush()
    }

    fn is_batch_full(&self) -> bool {
        self.batch.size_bytes() >= BATCH_SIZE_BYTES_MAX
    }

    /// Returns whether any message is queued.
    pub fn has_work(&self) -> bool {
        !self.rx.is_empty()
    }

    /// Handles one message. Returns false if the thread is stopped or the engine fails.
    fn handle(&mut self, msg: ApplyMsg) -> bool {
        let unregister = |this: &mut Self, region_id: RegionId| {
            let written = this.flush();
            written.then(|| this.delegates.remove(&region_id).map(|delegate| destroy_delegate(*delegate)))
        };
        match msg {
            ApplyMsg::Register { region, handle, merging, replay_end } => {
                self.register(region, handle, merging, replay_end);
            }
            ApplyMsg::Resume { region_id } => self.resume(region_id),
            ApplyMsg::Apply(tasks) => {
                for task in tasks {
                    if self.is_batch_full() && !self.flush() {
                        return false;
                    }
                    self.apply(task);
                }
            }
            ApplyMsg::Snapshot(mut task) => {
                let Some(old) = unregister(self, task.region_id) else { return false };
                task.old_region = old;
                let _ = self.region_tasks.send(RegionTask::ApplySnapshot(task));
            }
            ApplyMsg::Clear(mut task) => {
                let Some(old) = unregister(self, task.region_id) else { return false };
                task.old_region = old;
                let _ = self.region_tasks.send(RegionTask::Clear(task));
            }
            ApplyMsg::Stop => {
                self.flush();
                return false;
            }
        }
        true
    }

    fn register(
        &mut self,
        region: Arc<metapb::Region>,
        handle: Arc<RegionHandle>,
        merging: bool,
        replay_end: u64,
    ) {
        handle.changes.invalidate_all(handle.applied_index());
        if let Some(observer) = &*handle.record_observer.read() {
            observer.on_changes_missed();
        }
        let delegate = Box::new(ApplyDelegate {
            region,
            applied_index: handle.applied_index(),
            applied_term: handle.applied_term(),
            replay_end,
            gc: gc_progress::load(&self.engine, handle.region_id).map(TrackedProgress::boxed),
            handle,
            bytes: 0,
            keys: 0,
            results: Vec::new(),
            dirty: false,
            merging,
            locks: LockChanges::default(),
            records: RecordChanges::default(),
            paused_tasks: None,
        });
        // A snapshot may have skipped the entry that ended a handover.
        delegate.set_handover(&[]);
        self.delegates.insert(delegate.handle.region_id, delegate);
    }

    fn apply(&mut self, mut task: ApplyTask) {
        let Some(mut delegate) = self.delegates.remove(&task.region_id) else {
            for (_, callback) in task.callbacks {
                callback.fail(region_error::undetermined("the entry is committed, but the peer is gone"));
            }
            return;
        };
        if let Some(paused_tasks) = &mut delegate.paused_tasks {
            // Release the backlog, because the region that the paused region waits for must be able to make
            // progress.
            task.backlog_guard = None;
            paused_tasks.push_back(task);
            self.delegates.insert(delegate.region.id(), delegate);
            return;
        }
        let ApplyTask { region_id, entries, callbacks, queued_at, backlog_guard: _queued } = task;
        self.oldest_queued_at.get_or_insert(queued_at);
        let mut callbacks = callbacks.into_iter().peekable();
        let mut entries = entries.into_iter();
        while let Some(entry) = entries.next() {
            assert!(
                entry.index == delegate.applied_index + 1,
                "region {region_id} applies entry {} after {}",
                entry.index,
                delegate.applied_index
            );
            let Some((mut ready, is_ready)) = self.check_entry_ready(delegate, &entry) else { return };
            if !is_ready {
                let entries = std::iter::once(entry).chain(entries).collect();
                let callbacks = callbacks.collect();
                self.pause(
                    ready,
                    ApplyTask { region_id, entries, callbacks, queued_at, backlog_guard: None },
                );
                return;
            }
            let callback =
                callbacks.next_if(|(index, _)| *index == entry.index).map(|(_, callback)| callback);
            if in_unit_tests!() {
                super::sim_hooks::on_apply(region_id, &entry);
            }
            if entry.term != ready.applied_term {
                test_assert!(
                    entry.term > ready.applied_term,
                    "region {region_id} applies an entry of an earlier term"
                );
                self.on_new_term(&ready, entry.term);
            }
            self.exec(&mut ready, &entry, callback);
            ready.applied_index = entry.index;
            ready.applied_term = entry.term;
            if !ready.dirty {
                ready.dirty = true;
                self.dirty.push(region_id);
            }
            delegate = ready;
            if entry.data.first() == Some(&command::KIND_COMPUTE_HASH)
                && (entry.index > delegate.replay_end || injected_bug!(HashDuringReplay))
                && let Ok(command::RaftCommand::ComputeHash { safe_point }) = command::decode(&entry.data)
            {
                let Some(written) = self.flush_with_delegate(delegate) else { return };
                delegate = written;
                self.schedule_hash(&delegate, safe_point);
            }
        }
        assert!(callbacks.next().is_none(), "callback has no matching entry in region {region_id}");
        self.delegates.insert(region_id, delegate);
    }

    /// Returns whether an entry can be applied now; if not, the region must pause. Returns `None` if the
    /// engine failed.
    fn check_entry_ready(
        &mut self,
        delegate: Box<ApplyDelegate>,
        entry: &Entry,
    ) -> Option<(Box<ApplyDelegate>, bool)> {
        match entry.data.first() {
            Some(&command::KIND_COMMIT_MERGE) => self.is_source_ready(delegate, entry),
            Some(&command::KIND_INGEST) => self.has_files(delegate, entry),
            Some(&command::KIND_GC) => Some((self.flush_with_delegate(delegate)?, true)),
            _ => Some((delegate, true)),
        }
    }

    /// Writes the current batch, including the effects of a delegate that is in use. Returns `None` if the
    /// engine failed.
    fn flush_with_delegate(&mut self, mut delegate: Box<ApplyDelegate>) -> Option<Box<ApplyDelegate>> {
        let region_id = delegate.region.id();
        if !delegate.dirty {
            delegate.dirty = true;
            self.dirty.push(region_id);
        }
        self.delegates.insert(region_id, delegate);
        if self.flush() { self.delegates.remove(&region_id) } else { None }
    }

    /// Schedules a checksum of the region's current data.
    fn schedule_hash(&self, delegate: &ApplyDelegate, safe_point: Timestamp) {
        let snapshot = Arc::new(self.engine.snapshot());
        let garbage = GcRule { safe_point, ..self.engine.gc_rule() };
        let task = HashTask {
            region: Arc::clone(&delegate.region),
            index: delegate.applied_index,
            snapshot,
            gc_rule: garbage,
        };
        let _ = self.region_tasks.send(RegionTask::Hash(task));
    }

    /// Writes the batch and notifies observers, proposers and store threads. Returns false if the engine
    /// failed.
    fn flush(&mut self) -> bool {
        if self.failed {
            return false;
        }
        if self.dirty.is_empty() {
            return true;
        }
        for region_id in &self.dirty {
            let delegate = &self.delegates[region_id];
            let state = RaftApplyState {
                applied_index: delegate.applied_index,
                commit_term: delegate.applied_term,
                ..Default::default()
            };
            self.batch.put(Cf::Raft, &keys::apply_state(*region_id), &state.encode_to_vec());
        }
        crash_point!("raftstore::apply::before_write");
        // The next batch is probably about as large as this one.
        let capacity = (self.batch.size_bytes() * 9 / 8).min(BATCH_SIZE_BYTES_MAX);
        let batch = std::mem::replace(&mut self.batch, self.engine.batch_with_capacity(capacity));
        metrics::APPLY_BATCH_BYTES.observe(batch.size_bytes() as f64);
        let start = Instant::now();
        let written = self.engine.write(batch);
        metrics::APPLY_WRITE_SECONDS.observe(start.elapsed().as_secs_f64());
        if written.is_err() {
            // The engine has already reported the failure to the node. The outcome of pending writes is
            // unknown.
            self.pending_callbacks
                .drain(..)
                .for_each(|callback| callback(Err(region_error::undetermined("the store is stopping"))));
            return false;
        }
        crash_point!("raftstore::apply::before_acknowledge");
        let mut dirty = std::mem::take(&mut self.dirty);
        for region_id in &dirty {
            if let Some(delegate) = self.delegates.get_mut(region_id) {
                delegate.locks.deliver(&delegate.handle, delegate.applied_index);
                delegate.records.deliver(&delegate.handle);
            }
            self.publish(*region_id);
        }
        if let Some(queued_at) = self.oldest_queued_at.take() {
            metrics::APPLY_SECONDS.observe(queued_at.elapsed().as_secs_f64());
        }
        self.pending_callbacks.drain(..).for_each(|callback| callback(Ok(())));
        for region_id in dirty.drain(..) {
            self.notify_store(region_id);
        }
        self.dirty = dirty;
        true
    }

    fn publish(&mut self, region_id: RegionId) {
        let Some(delegate) = self.delegates.get_mut(&region_id) else { return };
        delegate.dirty = false;
        let handle = &delegate.handle;
        handle.set_applied(delegate.applied_index, delegate.applied_term);
        let bytes = std::mem::take(&mut delegate.bytes);
        let keys = std::mem::take(&mut delegate.keys);
        handle.flow.written.add(keys, bytes);
        let unchecked = handle.unchecked_bytes.fetch_add(bytes, Ordering::Relaxed) + bytes;
        if unchecked >= self.split_check_diff && !handle.split_check_pending.swap(true, Ordering::AcqRel) {
            let _ = self.size_checks.send(region_id);
        }
    }

    /// Sends apply results to the store thread, but only if it has something to do.
    fn notify_store(&mut self, region_id: RegionId) {
        let Some(delegate) = self.delegates.get_mut(&region_id) else { return };
        let results = std::mem::take(&mut delegate.results);
        if results.is_empty() && !delegate.handle.take_apply_notification(delegate.applied_index) {
            return;
        }
        let store = threads::of_region(&self.stores, region_id);
        let _ = store.send(StoreMsg::Applied { region_id, results });
    }
}
