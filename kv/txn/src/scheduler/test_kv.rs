//! A `RaftKv` for tests: one unreplicated region on a bare engine, with every write applied immediately.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message;
use rutile_kv_engine::config::EngineConfig;
use rutile_kv_engine::{Cf, Engine, WriteBatch};
use rutile_kv_raftstore::keys::apply_state;
use rutile_kv_raftstore::{
    AppliedRegions, FailureFlag, FlowCounter, LockObserver, Modify, PeerStatus, RaftKv, RecordObserver,
    RegionChanges, RegionObserver, RegionResult, RegionSnapshot, WriteCallback, WriteData, pd_client,
};
use rutile_proto::ids::{RegionId, StoreId, Timestamp};
use rutile_proto::key::{data_end_key, data_key};
use rutile_proto::raft_serverpb::RaftApplyState;
use rutile_proto::{errorpb, kvrpcpb, metapb};

use super::Scheduler;
use crate::mvcc::version_cache::VersionCache;
use crate::timestamps::TimestampSource;

/// One region without replication.
pub struct TestKv {
    pub engine: Engine,
    region: Mutex<Arc<metapb::Region>>,
    term: AtomicU64,
    writes: AtomicU64,
    changes: Arc<RegionChanges>,
    /// Injected fault: changes are not reported to the dirty-key trackers.
    pub skip_change_tracking: AtomicBool,
    lock_observer: Mutex<Option<Arc<dyn LockObserver>>>,
    record_observer: Mutex<Option<Arc<dyn RecordObserver>>>,
    /// Counts the reads served from the version cache.
    pub cache_flow: Arc<FlowCounter>,
    /// Injected fault: every fifth write is hidden from the record observer.
    pub drops_notifications: AtomicBool,
    /// The result of [`RaftKv::has_stalled_lately`].
    pub is_after_stall: AtomicBool,
    /// A cache to fill between a write's announcement and its visibility.
    pub cache_to_fill: Mutex<Option<Arc<VersionCache>>>,
    /// While this is locked, taking a snapshot blocks the thread, which simulates a request that computes for
    /// long.
    pub snapshot_gate: Mutex<()>,
    /// The writes of `write_after`, which wait for [`TestKv::finish_next`].
    queued: Mutex<VecDeque<(WriteData, Vec<FailureFlag>, WriteCallback)>>,
    _dir: tempfile::TempDir,
}

/// A timestamp source that counts up from 1,000,000.
#[derive(Default)]
pub struct TestClock(AtomicU64);

#[async_trait]
impl TimestampSource for TestClock {
    async fn timestamp(&self) -> pd_client::Result<Timestamp> {
        Ok(Timestamp(1_000_000 + self.0.fetch_add(1, Ordering::SeqCst)))
    }
}

impl TestKv {
    pub fn new() -> Arc<Self> {
        let dir = tempfile::tempdir().unwrap();
        let engine = Engine::open(dir.path(), &EngineConfig::default()).unwrap();
        // The engine is empty. With a bound, the checks for late requests skip reads as they do in a running
        // store.
        engine.bound_files(engine.file_set().unwrap(), Timestamp::ZERO).unwrap();
        let region = metapb::Region {
            id: 1,
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![metapb::Peer { id: 1, store_id: 1, ..Default::default() }],
            ..Default::default()
        };
        let region = Mutex::new(Arc::new(region));
        let term = AtomicU64::new(5);
        let writes = AtomicU64::new(0);
        Arc::new(TestKv {
            engine,
            region,
            term,
            writes,
            lock_observer: Mutex::default(),
            record_observer: Mutex::default(),
            cache_flow: Arc::default(),
            drops_notifications: AtomicBool::new(false),
            is_after_stall: AtomicBool::new(false),
            cache_to_fill: Mutex::default(),
            changes: Arc::default(),
            skip_change_tracking: AtomicBool::new(false),
            snapshot_gate: Mutex::default(),
            queued: Mutex::default(),
            _dir: dir,
        })
    }

    /// Applies or refuses the oldest queued write.
    pub fn finish_next(&self, is_accepted: bool) {
        let (data, predecessors, callback) = self.queued.lock().pop_front().expect("a write is queued");
        if !is_accepted || predecessors.iter().any(FailureFlag::is_set) {
            return callback(Err(rutile_kv_raftstore::region_error::stale_command()));
        }
        self.apply(data);
        callback(Ok(()));
    }

    /// Simulates losing and regaining leadership.
    pub fn next_term(&self) {
        self.term.fetch_add(2, Ordering::SeqCst);
    }

    /// Sets the region's end key and bumps its epoch, as a split or merge does.
    pub fn set_end(&self, end: &'static [u8]) {
        let mut region = self.region.lock();
        let mut changed = metapb::Region::clone(&region);
        changed.end_key = Bytes::from(rutile_proto::codec::encoded_bytes(end));
        changed.region_epoch.as_mut().unwrap().version += 1;
        *region = Arc::new(changed);
    }

    /// Lists a voter on each of these stores in the region. Nothing is replicated to them.
    pub fn add_voters(&self, store_ids: &[u64]) {
        let mut region = self.region.lock();
        let voter = |id: &u64| metapb::Peer { id: *id, store_id: *id, ..Default::default() };
        Arc::make_mut(&mut *region).peers.extend(store_ids.iter().map(voter));
    }

    /// While set, writes bypass change tracking, like data from a merge or an SST file. Clearing it applies a
    /// command that invalidates the whole region.
    pub fn set_untracked_writes(&self, is_untracked: bool) {
        self.skip_change_tracking.store(is_untracked, Ordering::Relaxed);
        if !is_untracked {
            let index = self.writes.fetch_add(1, Ordering::SeqCst) + 1;
            self.changes.invalidate_all(index);
            let mut batch = self.engine.batch();
            self.put_applied(&mut batch, index);
            self.engine.write(batch).unwrap();
        }
    }

    fn put_applied(&self, batch: &mut WriteBatch, index: u64) {
        let applied = RaftApplyState { applied_index: index, ..RaftApplyState::default() };
        batch.put(Cf::Raft, &apply_state(self.region.lock().id()), &applied.encode_to_vec());
    }

    fn apply(&self, data: WriteData) {
        let mut batch = self.engine.batch();
        let lock_observer = self.lock_observer.lock();
        let index = self.writes.fetch_add(1, Ordering::SeqCst) + 1;
        let skip_notification = self.drops_notifications.load(Ordering::SeqCst) && index.is_multiple_of(5);
        let record_observer = self.record_observer.lock().clone().filter(|_| !skip_notification);
        let mut changes = Vec::new();
        let recorder = self.changes.begin(index);
        for modify in data.modifies {
            if let (Some(observer), Modify::Put(Cf::Lock, key, lock)) = (&*lock_observer, &modify) {
                changes.push((key[..].into(), observer.tracked_ts(lock)));
            }
            if let Modify::Delete(Cf::Lock, key) = &modify {
                changes.push((key[..].into(), None));
            }
            match &modify {
                _ if self.skip_change_tracking.load(Ordering::Relaxed) => {}
                Modify::Put(cf, key, _) => recorder.put(*cf, key),
                Modify::Delete(cf, key) => recorder.delete(*cf, key),
                Modify::DeleteRange(_, start, end) => recorder.record_range(start, end),
                Modify::DeleteVersions(_) => {}
            }
            if let Some(observer) = &record_observer {
                match &modify {
                    Modify::Put(cf, key, value) => observer.on_change(*cf, key, Some(value)),
                    Modify::Delete(cf, key) => observer.on_change(*cf, key, None),
                    Modify::DeleteRange(..) => observer.on_changes_missed(),
                    Modify::DeleteVersions(key) => observer.on_change(Cf::Write, key, None),
                }
            }
            match modify {
                Modify::Put(cf, key, value) => batch.put(cf, &data_key(&key), &value),
                Modify::Delete(cf, key) => batch.delete(cf, &data_key(&key)),
                Modify::DeleteVersions(key) => {
                    let versions = self.engine.versions().at_or_before(&data_key(&key)).unwrap();
                    versions.iter().for_each(|version| batch.delete(Cf::Write, version));
                }
                Modify::DeleteRange(cf, start, end) => {
                    batch.delete_range(cf, &data_key(&start), &data_end_key(&end));
                }
            }
        }
        self.put_applied(&mut batch, index);
        self.fill();
        self.engine.write(batch).unwrap();
        if index.is_multiple_of(3) {
            self.fill();
        }
        if let Some(observer) = &record_observer {
            observer.on_visible();
        }
        if let Some(observer) = &*lock_observer {
            observer.on_changes(0, &mut changes);
        }
    }

    fn fill(&self) {
        let cache = self.cache_to_fill.lock().clone();
        let writes = self.writes.load(Ordering::SeqCst);
        if let Some(cache) = cache.as_ref().filter(|_| writes.is_multiple_of(7)) {
            // Simulate an eviction.
            cache.on_changes_missed();
        }
        if let Some(fill) = cache.as_ref().and_then(|cache| cache.fill(Vec::new())) {
            fill.load(&self.snapshot_now()).unwrap();
        }
    }

    /// Returns a snapshot of the current state.
    pub fn snapshot_now(&self) -> RegionSnapshot {
        self.try_snapshot(&kvrpcpb::Context::default()).unwrap().unwrap()
    }

    /// Returns the number of records in a column family.
    pub fn count(&self, cf: Cf) -> usize {
        let snapshot = self.snapshot_now();
        let mut cursor = snapshot.iter(cf, Default::default());
        let mut count = 0;
        let mut valid = cursor.seek_to_first().unwrap();
        while valid {
            count += 1;
            valid = cursor.next().unwrap();
        }
        count
    }
}

/// Creates a scheduler over a fresh test region.
pub fn test_scheduler() -> (Scheduler, Arc<TestKv>) {
    let kv = TestKv::new();
    let scheduler = Scheduler::new(kv.clone(), Arc::new(TestClock::default()));
    scheduler.version_caches().set_bytes_max(64 << 20);
    (scheduler, kv)
}

#[async_trait]
impl RaftKv for TestKv {
    fn try_snapshot(&self, _: &kvrpcpb::Context) -> Option<RegionResult<RegionSnapshot>> {
        drop(self.snapshot_gate.lock());
        let region = self.region.lock().clone();
        let term = self.term.load(Ordering::SeqCst);
        let snapshot = RegionSnapshot::new(Arc::new(self.engine.snapshot()), region, term);
        Some(Ok(snapshot.with_changes(Arc::clone(&self.changes))))
    }

    async fn snapshot(&self, ctx: &kvrpcpb::Context) -> RegionResult<RegionSnapshot> {
        self.try_snapshot(ctx).unwrap()
    }

    async fn write(&self, ctx: &kvrpcpb::Context, data: WriteData) -> RegionResult<()> {
        // Yield between proposal and apply, as real replication does.
        tokio::task::yield_now().await;
        if ctx.term != 0 && self.term.load(Ordering::SeqCst) > ctx.term + 1 {
            let stale_command = Some(errorpb::StaleCommand {});
            return Err(errorpb::Error { stale_command, ..Default::default() });
        }
        self.apply(data);
        Ok(())
    }

    fn write_after(
        &self,
        _: &kvrpcpb::Context,
        data: WriteData,
        predecessors: Vec<FailureFlag>,
        callback: WriteCallback,
    ) {
        self.queued.lock().push_back((data, predecessors, callback));
    }

    async fn split(&self, _: &kvrpcpb::Context, _: Vec<Bytes>) -> RegionResult<Vec<metapb::Region>> {
        Ok(vec![metapb::Region::clone(&self.region.lock())])
    }

    fn check(&self, _: &kvrpcpb::Context) -> RegionResult<(Arc<metapb::Region>, u64)> {
        Ok((self.region.lock().clone(), self.term.load(Ordering::SeqCst)))
    }

    fn peer_status(&self, _: RegionId) -> Option<PeerStatus> {
        let term = self.term.load(Ordering::SeqCst);
        let region = self.region.lock().clone();
        Some(PeerStatus {
            leader: region.peers.first().copied(),
            region,
            term,
            is_leader: true,
            has_lease: true,
            applied_index: self.writes.load(Ordering::SeqCst),
            applied_term: term,
            merging: false,
            hibernating: false,
        })
    }

    /// Never reports a write, so a quiet region does not wake.
    fn watch_applied(&self, _: RegionId, applied_index: u64, _: &Arc<AppliedRegions>) -> bool {
        self.writes.load(Ordering::SeqCst) == applied_index
    }

    async fn await_applied(&self, _: RegionId, _: u64) -> RegionResult<()> {
        Ok(())
    }

    fn local_snapshot(&self, ctx: &kvrpcpb::Context) -> RegionResult<RegionSnapshot> {
        self.try_snapshot(ctx).unwrap()
    }

    fn set_lock_observer(&self, _: RegionId, observer: Option<Arc<dyn LockObserver>>) -> bool {
        *self.lock_observer.lock() = observer;
        true
    }

    fn set_record_observer(&self, _: RegionId, observer: Arc<dyn RecordObserver>) -> bool {
        let mut registered = self.record_observer.lock();
        if !registered.as_ref().is_some_and(|current| Arc::ptr_eq(current, &observer)) {
            observer.on_changes_missed();
            *registered = Some(observer);
        }
        true
    }

    fn check_cached_read(
        &self,
        _: &kvrpcpb::Context,
        observer: &dyn RecordObserver,
    ) -> Option<Arc<FlowCounter>> {
        let registered = self.record_observer.lock();
        let is_registered =
            registered.as_ref().is_some_and(|current| std::ptr::addr_eq(Arc::as_ptr(current), observer));
        is_registered.then(|| Arc::clone(&self.cache_flow))
    }

    fn region_by_key(&self, _: &[u8]) -> Option<Arc<metapb::Region>> {
        Some(self.region.lock().clone())
    }

    fn regions(&self) -> Vec<(Arc<metapb::Region>, bool)> {
        vec![(self.region.lock().clone(), true)]
    }

    fn unsafe_destroy_range(&self, start: &[u8], end: &[u8]) -> Result<(), rutile_kv_engine::Error> {
        self.engine.destroy_range(&data_key(start), &data_end_key(end))
    }

    fn observe(&self, _: Arc<dyn RegionObserver>) {}

    fn has_stalled_lately(&self) -> bool {
        self.is_after_stall.load(Ordering::SeqCst)
    }

    fn store_id(&self) -> StoreId {
        StoreId(1)
    }
}
