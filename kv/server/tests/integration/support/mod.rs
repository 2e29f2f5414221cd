//! Test support: an in-memory PD and a store on a temporary directory.

pub mod cluster;
pub mod net;
pub mod nodes;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use parking_lot::Mutex;
use rutile_kv_engine::{Cf, Engine, RaftLog};
use rutile_kv_raftstore::pd_client::{Error, PdClient, Result};
use rutile_kv_raftstore::{
    Modify, NoopTransport, RaftKv, RaftStore, RaftTransport, StoreOptions, WriteData, bootstrap,
};
use rutile_kv_server::config::Config;
use rutile_kv_server::salvage;
use rutile_proto::ids::{ClusterId, RegionId, StoreId, Timestamp};
use rutile_proto::{kvrpcpb, metapb, pdpb};
use tokio::sync::mpsc;

/// An in-memory PD. Cheap to clone.
#[derive(Clone)]
pub struct MemoryPd(Arc<MemoryPdState>);

pub struct MemoryPdState {
    pub cluster_id: u64,
    ids: AtomicU64,
    timestamps: AtomicU64,
    bootstrapped: AtomicBool,
    pub safe_point: Mutex<Timestamp>,
    pub regions: Mutex<Vec<metapb::Region>>,
    pub reported: Mutex<Vec<Vec<metapb::Region>>>,
    pub heartbeats: Mutex<Vec<pdpb::RegionHeartbeatRequest>>,
    stores: Mutex<BTreeMap<u64, metapb::Store>>,
    /// The last heartbeat of each store.
    stats: Mutex<BTreeMap<u64, pdpb::StoreStats>>,
    ignores_heartbeats: AtomicBool,
    /// The methods whose next call fails as if PD had no leader.
    pub unavailable_once: Mutex<Vec<&'static str>>,
    response_streams: Mutex<Vec<mpsc::UnboundedSender<pdpb::RegionHeartbeatResponse>>>,
}

impl MemoryPd {
    pub fn new(cluster_id: u64) -> Self {
        MemoryPd(Arc::new(MemoryPdState {
            cluster_id,
            ids: AtomicU64::new(1),
            timestamps: AtomicU64::new(1 << 18),
            bootstrapped: AtomicBool::new(false),
            safe_point: Mutex::new(Timestamp::ZERO),
            regions: Mutex::default(),
            reported: Mutex::default(),
            heartbeats: Mutex::default(),
            stores: Mutex::default(),
            stats: Mutex::default(),
            ignores_heartbeats: AtomicBool::new(false),
            unavailable_once: Mutex::default(),
            response_streams: Mutex::default(),
        }))
    }

    /// Sends an operator step to all stores. The region's leader executes it if the epoch matches the last
    /// heartbeat.
    pub fn send_operator_step(&self, mut step: pdpb::RegionHeartbeatResponse) {
        let region = self.regions.lock().iter().find(|r| r.id == step.region_id).cloned();
        step.region_epoch = region.and_then(|r| r.region_epoch);
        self.response_streams.lock().retain(|responses| responses.send(step.clone()).is_ok());
    }

    /// Advances the physical part of the timestamps, which is otherwise constant.
    pub fn advance_clock(&self, ms: u64) {
        self.timestamps.fetch_add(Timestamp::compose(ms, 0).0, Ordering::SeqCst);
    }

    /// Returns the address of a store.
    pub fn store_address(&self, store_id: u64) -> String {
        self.stores.lock()[&store_id].address.clone()
    }

    /// Returns the broken peers that a store has last reported.
    pub fn broken_peers(&self, store_id: u64) -> Vec<pdpb::BrokenPeer> {
        self.stats.lock().get(&store_id).map(|stats| stats.broken_peers.clone()).unwrap_or_default()
    }

    /// Returns whether a store was busy at its last heartbeat, if it has sent one.
    pub fn is_busy(&self, store_id: u64) -> Option<bool> {
        self.stats.lock().get(&store_id).map(|stats| stats.is_busy)
    }

    /// Discards all further heartbeats.
    pub fn ignore_heartbeats(&self) {
        self.ignores_heartbeats.store(true, Ordering::SeqCst);
    }

    fn check_available(&self, method: &str) -> Result<()> {
        let mut methods = self.unavailable_once.lock();
        let Some(position) = methods.iter().position(|name| *name == method) else { return Ok(()) };
        methods.remove(position);
        Err(Error::Unavailable("the placement driver has no leader".to_owned()))
    }

    fn on_heartbeat(&self, heartbeat: pdpb::RegionHeartbeatRequest) {
        if self.ignores_heartbeats.load(Ordering::SeqCst) {
            return;
        }
        if let Some(region) = &heartbeat.region {
            let mut regions = self.regions.lock();
            let supersedes = |existing: &metapb::Region| {
                let version = |r: &metapb::Region| {
                    let epoch = r.region_epoch.unwrap_or_default();
                    (epoch.version, epoch.conf_ver)
                };
                version(region) >= version(existing)
            };
            match regions.iter_mut().find(|r| r.id == region.id) {
                Some(existing) if supersedes(existing) => *existing = region.clone(),
                Some(_) => {}
                None => regions.push(region.clone()),
            }
        }
        self.heartbeats.lock().push(heartbeat);
    }
}

impl std::ops::Deref for MemoryPd {
    type Target = MemoryPdState;

    fn deref(&self) -> &MemoryPdState {
        &self.0
    }
}

#[async_trait]
impl PdClient for MemoryPd {
    async fn cluster_id(&self) -> Result<ClusterId> {
        self.check_available("cluster_id")?;
        Ok(ClusterId::new(self.cluster_id).unwrap())
    }
    async fn is_bootstrapped(&self) -> Result<bool> {
        self.check_available("is_bootstrapped")?;
        Ok(self.bootstrapped.load(Ordering::SeqCst))
    }
    async fn bootstrap(&self, _store: metapb::Store, region: metapb::Region) -> Result<()> {
        if self.bootstrapped.swap(true, Ordering::SeqCst) {
            return Err(Error::AlreadyBootstrapped);
        }
        self.regions.lock().push(region);
        Ok(())
    }
    async fn alloc_ids(&self, count: u32) -> Result<u64> {
        Ok(self.ids.fetch_add(u64::from(count), Ordering::SeqCst))
    }
    async fn put_store(&self, store: metapb::Store) -> Result<()> {
        self.check_available("put_store")?;
        self.stores.lock().insert(store.id, store);
        Ok(())
    }
    async fn get_store(&self, StoreId(store_id): StoreId) -> Result<metapb::Store> {
        let store = self.stores.lock().get(&store_id).cloned();
        store.ok_or_else(|| Error::Rejected(format!("invalid store ID {store_id}, not found")))
    }
    async fn get_all_stores(&self) -> Result<Vec<metapb::Store>> {
        Ok(self.stores.lock().values().cloned().collect())
    }
    async fn get_region(&self, key: &[u8]) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>> {
        let regions = self.regions.lock();
        let containing =
            regions.iter().filter(|r| rutile_proto::key::in_range(key, &r.start_key, &r.end_key));
        Ok(containing.max_by_key(|r| r.region_epoch.unwrap_or_default().version).map(|r| (r.clone(), None)))
    }
    async fn get_region_by_id(
        &self,
        RegionId(id): RegionId,
    ) -> Result<Option<(metapb::Region, Option<metapb::Peer>)>> {
        Ok(self.regions.lock().iter().find(|r| r.id == id).map(|r| (r.clone(), None)))
    }
    async fn timestamps(&self, count: u32) -> Result<Timestamp> {
        self.check_available("timestamps")?;
        Ok(Timestamp(self.timestamps.fetch_add(u64::from(count), Ordering::SeqCst) + u64::from(count)))
    }
    async fn store_heartbeat(&self, stats: pdpb::StoreStats) -> Result<()> {
        self.stats.lock().insert(stats.store_id, stats);
        Ok(())
    }
    async fn region_heartbeats(
        &self,
        mut heartbeats: mpsc::Receiver<pdpb::RegionHeartbeatRequest>,
    ) -> Result<BoxStream<'static, Result<pdpb::RegionHeartbeatResponse>>> {
        let pd = self.clone();
        #[expect(clippy::disallowed_methods, reason = "a test sends only a few responses")]
        let (tx, rx) = mpsc::unbounded_channel();
        self.response_streams.lock().push(tx);
        tokio::spawn(async move {
            while let Some(heartbeat) = heartbeats.recv().await {
                pd.on_heartbeat(heartbeat);
            }
        });
        Ok(tokio_stream::wrappers::UnboundedReceiverStream::new(rx).map(Ok).boxed())
    }
    async fn ask_batch_split(&self, region: metapb::Region, count: u32) -> Result<Vec<pdpb::SplitId>> {
        let mut ids = Vec::new();
        for _ in 0..count {
            let first = self.alloc_ids(1 + region.peers.len() as u32).await?;
            let new_peer_ids = (1..=region.peers.len() as u64).map(|i| first + i).collect();
            ids.push(pdpb::SplitId { new_region_id: first, new_peer_ids });
        }
        Ok(ids)
    }
    async fn report_batch_split(&self, regions: Vec<metapb::Region>) -> Result<()> {
        self.reported.lock().push(regions);
        Ok(())
    }
    async fn gc_safe_point(&self) -> Result<Timestamp> {
        self.check_available("gc_safe_point")?;
        Ok(*self.safe_point.lock())
    }
}

/// Runs an async test alone in a child process, for tests that measure process-wide memory, CPU time or
/// metrics.
///
/// The test binary is executed again with `--exact` and the name of the function that defines `test`, which
/// must be an async block written in the test function itself.
pub fn run_in_own_process<F: Future<Output = ()>>(test: F) {
    const CHILD: &str = "RUTILE_ISOLATED_TEST";
    if std::env::var_os(CHILD).is_some() {
        return tokio::runtime::Runtime::new().unwrap().block_on(test);
    }
    // The type of an async block is named `crate::module::function::{{closure}}`.
    let path = std::any::type_name::<F>().split("::").skip(1).take_while(|part| !part.starts_with('{'));
    let name = path.collect::<Vec<_>>().join("::");
    let mut command = std::process::Command::new(std::env::current_exe().unwrap());
    let output =
        command.args(["--exact", &name, "--nocapture", "--color=never"]).env(CHILD, "1").output().unwrap();
    let stdout = String::from_utf8_lossy(&output.stdout);
    print!("{stdout}");
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{name} failed in its child process: {}", output.status);
    assert!(stdout.contains(" 1 passed;"), "no test is named {name}");
}

/// Returns a test configuration for a data directory.
pub fn config(dir: &Path) -> Config {
    let mut config = Config { data_dir: dir.to_owned(), ..Default::default() };
    config.raft.split_at_bootstrap = false;
    config
}

/// Returns whether an error may be caused by a split in progress, including one replayed after a restart. A
/// new region has no leader for a moment.
fn is_split_in_progress(e: &rutile_proto::errorpb::Error) -> bool {
    e.epoch_not_match.is_some()
        || e.key_not_in_region.is_some()
        || e.region_not_found.is_some()
        || e.not_leader.is_some()
}

/// A running store.
pub struct TestStore {
    pub store: Arc<RaftStore>,
    pub engine: Engine,
    pub log: RaftLog,
}

impl TestStore {
    /// Opens the data directory and starts the store.
    pub async fn start(config: &Config, pd: &MemoryPd) -> Self {
        Self::try_start(config, pd).await.unwrap()
    }

    /// Like [`TestStore::start`], but returns the error message on failure.
    pub async fn try_start(config: &Config, pd: &MemoryPd) -> std::result::Result<Self, String> {
        Self::try_start_on(config, pd, |_| Arc::new(NoopTransport)).await
    }

    /// Like [`TestStore::try_start`], with a transport built from the store's ID.
    pub async fn try_start_on(
        config: &Config,
        pd: &MemoryPd,
        transport: impl FnOnce(u64) -> Arc<dyn RaftTransport>,
    ) -> std::result::Result<Self, String> {
        let text = |e: &dyn std::fmt::Display| e.to_string();
        let (engine, log) = salvage::open(config, Some(pd)).await.map_err(|e| text(&e))?;
        let ident = bootstrap::load_or_create_ident(&engine, &log, pd).await.map_err(|e| text(&e))?;
        let meta = metapb::Store { id: ident.store_id, ..Default::default() };
        bootstrap::bootstrap(&engine, pd, &meta).await.map_err(|e| text(&e))?;
        let generation =
            salvage::start_generation(&config.data_dir, &engine, &log, pd, ident.store_id()).await;
        let log_generation = generation.map_err(|e| text(&e))?;
        pd.put_store(metapb::Store { log_generation, ..meta }).await.map_err(|e| text(&e))?;
        let options = StoreOptions {
            store_id: ident.store_id(),
            config: config.raft.clone(),
            engine: engine.clone(),
            raft_log: log.clone(),
            pd: Arc::new(pd.clone()),
            transport: transport(ident.store_id),
            start_time_s: 0,
        };
        let store = RaftStore::start(options).await.map_err(|e| text(&e))?;
        Ok(Self { store, engine, log })
    }

    /// Shuts down cleanly: flushes the engine and marks the log as complete.
    pub async fn close(self) {
        self.store.stop().await;
        self.engine.flush().unwrap();
        let TestStore { store, engine, log } = self;
        drop(store);
        engine.release().unwrap();
        log.close().unwrap();
    }

    /// Stops as a killed process would, losing all unflushed data.
    pub async fn crash(self) {
        self.store.stop().await;
        let TestStore { store, engine, log } = self;
        let image = engine.crash_image().unwrap();
        drop((store, engine, log));
        image.restore().unwrap();
    }

    pub fn ctx(&self, key: &[u8]) -> kvrpcpb::Context {
        self.store.context_for(&self.store.region_by_key(key).expect("every key has a region"))
    }

    /// Writes to the key's region, retrying during splits.
    pub async fn put(&self, key: &[u8], value: &[u8]) {
        for _ in 0..2000 {
            let put = Modify::Put(Cf::Default, Bytes::copy_from_slice(key), Bytes::copy_from_slice(value));
            match self.store.write(&self.ctx(key), WriteData::new(vec![put])).await {
                Ok(()) => return,
                Err(e) if is_split_in_progress(&e) => {
                    tokio::time::sleep(std::time::Duration::from_millis(2)).await;
                }
                Err(e) => panic!("write failed: {e:?}"),
            }
        }
        panic!("no region accepted the write");
    }

    pub async fn get(&self, key: &[u8]) -> Option<Bytes> {
        for _ in 0..2000 {
            match self.store.snapshot(&self.ctx(key)).await {
                Ok(snapshot) => return snapshot.get(Cf::Default, key).unwrap(),
                Err(e) if is_split_in_progress(&e) => {
                    tokio::time::sleep(std::time::Duration::from_millis(2)).await;
                }
                Err(e) => panic!("read failed: {e:?}"),
            }
        }
        panic!("no region served the read");
    }

    pub async fn split(&self, keys: &[&[u8]]) -> Vec<metapb::Region> {
        let keys: Vec<Bytes> = keys.iter().map(|k| Bytes::copy_from_slice(k)).collect();
        self.store.split(&self.ctx(&keys[0]), keys).await.unwrap()
    }
}
