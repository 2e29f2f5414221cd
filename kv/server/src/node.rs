//! Startup and shutdown of a store.
//!
//! Startup:
//!
//! 1. Lock the data directory.
//! 2. Open and verify the SST files and the Raft logs, and salvage them if they are damaged.
//! 3. Load the store's identity, bootstrap the cluster if necessary, fence the replicas of an old copy of the
//!    directory, and register with PD.
//! 4. Start the Raft threads. Single-voter regions have leaders after this step.
//! 5. Split at the boundaries of the DEFAULT keyspace.
//! 6. Open the listeners.
//!
//! Shutdown:
//!
//! 1. Transfer leaders, if other stores remain.
//! 2. Close the listeners and stop the Raft threads.
//! 3. Flush the engine, and close the Raft logs with a clean-shutdown marker.

use std::convert::Infallible;
use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::StreamExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_base::supervisor;
use rutile_health::Registration;
use rutile_health::progress::StoreProgress;
use rutile_kv_copr::cache::ColumnCache;
use rutile_kv_copr::spill::SpillFiles;
use rutile_kv_engine::{Engine, RaftLog};
use rutile_kv_raftstore::clock::MonotonicClock;
use rutile_kv_raftstore::pacer::Pacer;
use rutile_kv_raftstore::pd_client::{self, PdClient};
use rutile_kv_raftstore::store::bootstrap;
use rutile_kv_raftstore::{RaftKv, RaftStore, StoreOptions};
use rutile_kv_txn::feed::bound_file_timestamps;
use rutile_kv_txn::gc::{GcWorker, gc_rule_for};
use rutile_kv_txn::import::Importer;
use rutile_net::{AccessPolicy, Vitals};
use rutile_proto::deadlock::deadlock_server::DeadlockServer;
use rutile_proto::health::health_server::HealthServer;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{Done, RaftMessage, SnapshotChunk};
use rutile_proto::release::Release;
use rutile_proto::tikvpb::BatchRaftMessage;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::{Status, Streaming};

use super::deadlock::{self, DeadlockService};
use super::error::Error;
use super::grpc::{GrpcService, RaftReceiver};
use super::health::HealthService;
use super::raft_client::RaftClient;
use super::service::Service;
use super::store_client::StoreClient;
use super::verify::Verifier;
use super::{encryption, load, salvage, status};
use crate::config::Config;

/// Time that in-flight requests get to finish at shutdown.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum time that startup waits for PD to learn of the locally led regions.
const PD_SYNC_TIMEOUT: Duration = Duration::from_millis(500);
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(5);
const LEADER_TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of leader transfers in progress. Each holds a range latch, which the commands on its tables
/// must check.
const CONCURRENT_TRANSFERS_MAX: usize = 1024;
/// Delay before a snapshot is refused for lack of space, because its sender tries again at once.
const SNAPSHOT_REFUSAL_DELAY: Duration = Duration::from_secs(2);
/// Average rate at which a full store receives snapshots that turn out not to shrink their replicas.
const REFUSED_SNAPSHOT_BYTES_PER_SECOND: u64 = 4 << 20;
const PD_SYNC_POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Interval at which a failed store gives away the leaderships that it has won again.
const STEP_ASIDE_INTERVAL: Duration = Duration::from_secs(1);
const HALT_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a starting store tries an unavailable PD again.
const PD_RETRY_DELAY: Duration = Duration::from_millis(500);

/// The reason why a running store must be stopped.
#[derive(Clone, Debug, Default)]
pub struct Failure {
    /// One line for the user.
    pub reason: String,
    /// Whether the next start removes the cause, so that the process should restart.
    pub is_repairable: bool,
}

impl Failure {
    /// Notes an error in the store's directory, for the next start.
    fn record(dir: &Path, error: &rutile_kv_engine::Error) -> Failure {
        let recorded = salvage::record(dir, error);
        if let Err(error) = &recorded {
            tracing::warn!(%error, "cannot note the failure in the data directory");
        }
        Failure { reason: error.to_string(), is_repairable: recorded.is_ok() && error.is_repairable() }
    }
}

struct ServerTasks {
    tasks: Vec<JoinHandle<()>>,
    stop: watch::Sender<bool>,
}

/// A running store.
pub struct StoreNode {
    config: Config,
    cluster_id: u64,
    raft: Arc<RaftStore>,
    engine: Engine,
    raft_log: RaftLog,
    service: Service,
    deadlocks: DeadlockServer<DeadlockService>,
    health: HealthService,
    verifier: Arc<Verifier>,
    failed: watch::Receiver<Option<Failure>>,
    server_tasks: Mutex<ServerTasks>,
    _findings: Registration,
    /// The data directory lock, held for the node's lifetime.
    _lock: File,
}

/// The opened on-disk state of a store, before any thread starts.
pub(super) struct OpenedStorage {
    lock: File,
    pub(super) raft_log: RaftLog,
    pub(super) engine: Engine,
}

impl OpenedStorage {
    /// Locks the directory, and [opens](salvage::open) its files.
    pub(super) async fn open(config: &Config, pd: Option<&dyn PdClient>) -> Result<Self, Error> {
        let dir = &config.data_dir;
        std::fs::create_dir_all(dir).map_err(|e| rutile_kv_engine::Error::io(dir, &e))?;
        let lock = lock_dir(dir)?;
        let mut config = config.clone();
        config.engine.key = encryption::open(dir, config.master_key.as_ref())?;
        config.raft_log.key = config.engine.key.clone();
        let (engine, raft_log) = salvage::open(&config, pd).await?;
        Ok(Self { lock, raft_log, engine })
    }
}

pub(super) fn lock_dir(dir: &Path) -> Result<File, rutile_kv_engine::Error> {
    let path = dir.join("LOCK");
    let file = File::options().create(true).truncate(false).write(true).open(&path);
    let file = file.map_err(|e| rutile_kv_engine::Error::io(&path, &e))?;
    file.try_lock().map_err(|_| rutile_kv_engine::Error::Locked { dir: dir.to_owned() })?;
    Ok(file)
}

/// Waits until a PD request of a starting store may be repeated. Returns its `error` if that would not help.
async fn wait_if_unavailable(error: pd_client::Error) -> Result<(), Error> {
    let pd_client::Error::Unavailable(reason) = error else { return Err(error.into()) };
    tracing::warn!(reason, "the store is waiting for a leader of the placement driver");
    tokio::time::sleep(PD_RETRY_DELAY).await;
    Ok(())
}

impl StoreNode {
    /// Starts a store on its data directory, without opening any listener. It waits for as long as PD is
    /// unavailable.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, the directory is locked, corrupt or from another cluster, or PD
    /// rejects a request.
    pub fn start(config: Config, pd: Arc<dyn PdClient>) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            config.validate()?;
            let mut has_found_damage = false;
            loop {
                match Self::try_start(config.clone(), Arc::clone(&pd)).await {
                    // Some damage shows only when the replicas are loaded.
                    Err(Error::Engine(error))
                        if !has_found_damage && Failure::record(&config.data_dir, &error).is_repairable =>
                    {
                        has_found_damage = true;
                    }
                    Err(Error::Pd(error) | Error::Bootstrap(bootstrap::Error::Pd(error))) => {
                        wait_if_unavailable(error).await?;
                    }
                    result => return result,
                }
            }
        })
    }

    fn try_start(config: Config, pd: Arc<dyn PdClient>) -> BoxFuture<'static, Result<Self, Error>> {
        Box::pin(async move {
            let OpenedStorage { lock, raft_log, engine } = OpenedStorage::open(&config, Some(&*pd)).await?;
            let (failed_tx, failed) = watch::channel(None);
            let dir = config.data_dir.clone();
            engine.on_failure(move |error| drop(failed_tx.send_replace(Some(Failure::record(&dir, error)))));
            let ident = bootstrap::load_or_create_ident(&engine, &raft_log, &*pd).await?;
            let start_time_s = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
            let mut meta = store_meta(&config, ident.store_id(), start_time_s as i64);
            bootstrap::bootstrap(&engine, &*pd, &meta).await?;
            meta.log_generation =
                salvage::start_generation(&config.data_dir, &engine, &raft_log, &*pd, ident.store_id())
                    .await?;
            let options = StoreOptions {
                store_id: ident.store_id(),
                config: config.raft.clone(),
                engine: engine.clone(),
                raft_log: raft_log.clone(),
                pd: Arc::clone(&pd),
                transport: Arc::new(RaftClient::new(Arc::clone(&pd), config.raft.snapshot_rate)),
                start_time_s: start_time_s as u32,
            };
            // Register before the threads start, because PD rejects heartbeats from unknown stores.
            pd.put_store(meta.clone()).await?;
            // Set before any checksum is computed, because compactions in an earlier run may have dropped
            // versions up to this point.
            let safe_point = pd.gc_safe_point().await?;
            engine.set_gc_rule(gc_rule_for(safe_point));
            let raft = RaftStore::start(options).await?;
            if config.raft.split_at_bootstrap {
                bootstrap::split_keyspace(&raft).await;
            }
            wait_for_pd_sync(&raft, &*pd).await;
            let service =
                Service::new(Arc::clone(&raft) as Arc<dyn RaftKv>, Arc::clone(&pd), ident.cluster_id);
            let scheduler = service.scheduler().clone();
            // This sets the clock of raw TTLs. The threads are running, so the start cannot begin again.
            while let Err(error) = scheduler.timestamps().allocate().await {
                wait_if_unavailable(error).await?;
            }
            scheduler.version_caches().set_bytes_max(config.version_cache_size.bytes() as usize);
            let version_caches = Arc::downgrade(scheduler.version_caches());
            rutile_base::memory::register_cache(version_caches);
            let files = SpillFiles::new(config.data_dir.clone(), config.copr.column_files_size.bytes());
            let columns = ColumnCache::new(config.copr.column_cache_size.bytes() as usize, files);
            let endpoint = rutile_kv_copr::Endpoint::start(scheduler.clone(), config.copr.threads(), columns)
                .map_err(|e| rutile_kv_engine::Error::io(&config.data_dir, &e))?;
            let service =
                service.with_coprocessor(Arc::new(endpoint)).with_importer(Importer::new(Arc::clone(&raft)));
            scheduler.timestamps().raise_safe_point(safe_point);
            let stop = watch::channel(false).0;
            scheduler.set_store_rpc(Arc::new(StoreClient::new(Arc::clone(&pd))));
            let (deadlocks, mut tasks) = deadlock::start(
                Arc::clone(&raft) as Arc<dyn RaftKv>,
                Arc::clone(&pd),
                scheduler.lock_wait(),
                &stop,
            );
            let interval = config.resolved_ts.advance_interval.0;
            tasks.push(supervisor::spawn(
                "resolved-ts",
                scheduler.resolver().clone().run(interval, stop.subscribe()),
            ));
            tasks.push(supervisor::spawn(
                "file-timestamps",
                bound_file_timestamps(scheduler.clone(), engine.clone(), stop.subscribe()),
            ));
            tasks.push(supervisor::spawn(
                "range-lock-sweeps",
                scheduler.range_locks().clone().run_sweeps(stop.subscribe()),
            ));
            tasks.push(supervisor::spawn(
                "log-generation",
                salvage::raise_generations(Arc::clone(&raft), Arc::clone(&pd), meta, stop.subscribe()),
            ));
            if !config.load_split.window.0.is_zero() {
                let service = service.clone();
                let config = config.load_split.clone();
                tasks.push(supervisor::spawn(
                    "store-load",
                    load::run(service, Arc::clone(&raft), config, stop.subscribe()),
                ));
            }
            let gc_worker = GcWorker::new(scheduler, Arc::clone(&raft), pd, config.gc.poll_interval.0)
                .run(stop.subscribe());
            tasks.push(supervisor::spawn("store-gc", gc_worker));
            let verifier = Verifier::new(Arc::clone(&raft));
            let passes = Arc::clone(&verifier).run(config.engine.clone(), stop.subscribe());
            tasks.push(supervisor::spawn("store-verify", passes));
            let server_tasks = Mutex::new(ServerTasks { tasks, stop });
            let cluster_id = ident.cluster_id;
            let health = HealthService::default();
            let weak = Arc::downgrade(&raft);
            let findings = rutile_health::register(move |findings| {
                if let Some(raft) = weak.upgrade() {
                    raft.report_health(findings);
                }
            });
            tracing::info!(
                store_id = %ident.store_id(),
                cluster_id,
                regions = raft.regions().len(),
                "store started"
            );
            Ok(Self {
                config,
                cluster_id,
                raft,
                engine,
                raft_log,
                service,
                deadlocks,
                health,
                verifier,
                failed,
                server_tasks,
                _findings: findings,
                _lock: lock,
            })
        })
    }

    /// Returns the RPC service, for in-process callers.
    #[must_use]
    pub fn service(&self) -> Service {
        self.service.clone()
    }

    /// Returns the replication layer.
    #[must_use]
    pub fn raft(&self) -> &Arc<RaftStore> {
        &self.raft
    }

    /// Returns the ID of this store.
    #[must_use]
    pub fn store_id(&self) -> StoreId {
        self.raft.store_id()
    }

    /// Returns the ID of the cluster that this store belongs to.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_id
    }

    /// Serves gRPC on a listener until the node stops.
    ///
    /// # Errors
    ///
    /// Fails with `Listen` if the listener's local address cannot be read.
    pub fn serve_grpc(&self, listener: TcpListener) -> Result<SocketAddr, Error> {
        let receiver = Arc::new(RaftMessageReceiver {
            raft: Arc::clone(&self.raft),
            stop: self.server_tasks.lock().stop.subscribe(),
            snapshot_pacer: Pacer::new(MonotonicClock::system(), self.config.raft.snapshot_rate.bytes()),
            refusal_pacer: Pacer::new(MonotonicClock::system(), REFUSED_SNAPSHOT_BYTES_PER_SECOND),
        });
        let routes = tonic::service::Routes::new(GrpcService::server(self.service.clone(), receiver))
            .add_service(GrpcService::import_server(self.service.clone()))
            .add_service(self.deadlocks.clone())
            .add_service(HealthServer::new(self.health.clone()));
        let raft = Arc::clone(&self.raft);
        let progress = axum::routing::get(move || async move { axum::Json(raft.progress().await) });
        let endpoints = Vitals::router().merge(self.verifier.router());
        self.serve(
            listener,
            &self.config.addr,
            routes.prepare().into_axum_router().merge(endpoints).route(StoreProgress::PATH, progress),
            super::grpc::ACCESS_POLICY,
        )
    }

    /// Serves HTTP on a listener until the node stops.
    ///
    /// # Errors
    ///
    /// Fails with `Listen` if the listener's local address cannot be read.
    pub fn serve_status(&self, listener: TcpListener) -> Result<SocketAddr, Error> {
        let router = status::router(self.config.clone(), self.cluster_id, Arc::clone(&self.raft));
        self.serve(listener, &self.config.status_addr, router, status::ACCESS_POLICY)
    }

    fn serve(
        &self,
        listener: TcpListener,
        configured_addr: &str,
        router: axum::Router,
        policy: AccessPolicy,
    ) -> Result<SocketAddr, Error> {
        let addr = listener
            .local_addr()
            .map_err(|source| Error::Listen { addr: configured_addr.to_owned(), source })?;
        let mut server_tasks = self.server_tasks.lock();
        let mut stop = server_tasks.stop.subscribe();
        let stopped = async move { drop(stop.wait_for(|stop| *stop).await) };
        server_tasks.tasks.push(supervisor::spawn(
            "store-listener",
            rutile_net::serve(listener, router, policy, stopped, drop),
        ));
        Ok(addr)
    }

    /// Transfers leadership to other stores before a planned shutdown, so that clients neither wait for
    /// elections nor lose locks. A halted store cannot do so.
    pub async fn transfer_leaders(&self) {
        let deadline = Instant::now() + LEADER_TRANSFER_TIMEOUT;
        for round in 0.. {
            let candidates = self.raft.transfer_candidates(round);
            if candidates.is_empty() || Instant::now() > deadline || self.engine.is_halted() {
                return tracing::info!(remaining = candidates.len(), "leader transfer finished");
            }
            let transfers: Vec<_> = candidates
                .iter()
                .map(|(region, peer)| self.raft.transfer_leader_gracefully(region, *peer))
                .collect();
            let time_left = deadline.saturating_duration_since(Instant::now());
            let transfers = futures::stream::iter(transfers).buffer_unordered(CONCURRENT_TRANSFERS_MAX);
            let _ = tokio::time::timeout(time_left, transfers.count()).await;
            tokio::time::sleep(LEADER_TRANSFER_POLL_INTERVAL).await;
        }
    }

    /// Keeps a failed store out of the way until it is shut down. It goes on voting, so that stores which
    /// fail together keep their quorums, but leads nothing. It stops as soon as it can no longer apply
    /// entries.
    pub async fn step_aside(&self) -> Infallible {
        while !self.engine.is_halted() {
            let give_way = async {
                self.transfer_leaders().await;
                tokio::time::sleep(STEP_ASIDE_INTERVAL).await;
            };
            let halted = async {
                while !self.engine.is_halted() {
                    tokio::time::sleep(HALT_POLL_INTERVAL).await;
                }
            };
            tokio::select! {
                () = give_way => {}
                () = halted => {}
            }
        }
        self.shutdown().await;
        std::future::pending().await
    }

    /// Waits until the store fails (lost state or an I/O error) and must be stopped.
    pub async fn failed(&self) -> Failure {
        let mut failed = self.failed.clone();
        match failed.wait_for(Option::is_some).await {
            Ok(failure) => failure.clone().unwrap_or_default(),
            Err(_) => std::future::pending().await,
        }
    }

    /// Shuts down in order and persists all state. Safe to call twice.
    pub async fn shutdown(&self) {
        self.health.set_serving(false);
        let tasks = {
            let mut server_tasks = self.server_tasks.lock();
            server_tasks.stop.send_replace(true);
            std::mem::take(&mut server_tasks.tasks)
        };
        for mut task in tasks {
            if tokio::time::timeout(DRAIN_TIMEOUT, &mut task).await.is_err() {
                task.abort();
            }
        }
        self.raft.stop().await;
        let engine = self.engine.clone();
        let raft_log = self.raft_log.clone();
        let closed = tokio::task::spawn_blocking(move || {
            if engine.is_halted() { Ok(()) } else { engine.flush().and_then(|()| raft_log.close()) }
        });
        match closed.await {
            Ok(Ok(())) => tracing::info!(store_id = %self.store_id(), "store stopped"),
            Ok(Err(error)) => tracing::error!(%error, "the store did not stop cleanly"),
            Err(error) => tracing::error!(%error, "the store did not stop cleanly"),
        }
    }
}

/// Waits briefly until PD knows the leaders of the locally led regions, because clients locate regions
/// through PD.
async fn wait_for_pd_sync(raft: &RaftStore, pd: &dyn PdClient) {
    let deadline = Instant::now() + PD_SYNC_TIMEOUT;
    for (region, _) in raft.regions().into_iter().filter(|(_, is_leader)| *is_leader) {
        while Instant::now() < deadline {
            match pd.get_region_by_id(region.id()).await {
                Ok(Some((reported, Some(_)))) if reported.region_epoch == region.region_epoch => break,
                _ => tokio::time::sleep(PD_SYNC_POLL_INTERVAL).await,
            }
        }
    }
}

fn store_meta(config: &Config, store_id: StoreId, start_timestamp: i64) -> metapb::Store {
    let label =
        |(key, value): (&String, &String)| metapb::StoreLabel { key: key.clone(), value: value.clone() };
    metapb::Store {
        id: store_id.get(),
        address: config.advertised_addr().to_owned(),
        labels: config.labels.iter().map(label).collect(),
        version: Release::current().store_version(),
        status_address: config.status_addr.clone(),
        start_timestamp,
        deploy_path: config.data_dir.to_string_lossy().into_owned(),
        node_state: metapb::NodeState::Serving.into(),
        is_encrypted: rutile_base::encryption::is_enabled(),
        ..Default::default()
    }
}

/// Passes Raft messages and snapshots from other stores to the raftstore.
struct RaftMessageReceiver {
    raft: Arc<RaftStore>,
    stop: watch::Receiver<bool>,
    snapshot_pacer: Pacer,
    /// Charged with what was received of the snapshots that were refused.
    refusal_pacer: Pacer,
}

impl RaftMessageReceiver {
    /// Returns the next message of a stream, or `None` when it ends or this store stops.
    async fn next<T>(&self, stream: &mut Streaming<T>) -> Result<Option<T>, Status> {
        let mut stop = self.stop.clone();
        tokio::select! {
            message = stream.message() => message,
            _ = stop.wait_for(|stop| *stop) => Ok(None),
        }
    }

    /// Returns the size up to which a full store receives a snapshot of a region: half the size of the
    /// store's replica. A replica that has missed a deletion can free its space in no other way. The size of
    /// a snapshot is known only at its end, because the sender's files may still hold the deleted data.
    async fn shrinking_bytes_max(&self, region_id: RegionId) -> u64 {
        if self.raft.has_disk_space() || !self.refusal_pacer.delay().is_zero() {
            return 0;
        }
        let raft = Arc::clone(&self.raft);
        tokio::task::spawn_blocking(move || raft.replica_size_bytes(region_id) / 2).await.unwrap_or(0)
    }
}

#[tonic::async_trait]
impl RaftReceiver for RaftMessageReceiver {
    async fn raft(&self, mut messages: Streaming<RaftMessage>) -> Result<Done, Status> {
        while let Some(message) = self.next(&mut messages).await? {
            self.raft.step(message);
        }
        Ok(Done {})
    }

    async fn batch_raft(&self, mut messages: Streaming<BatchRaftMessage>) -> Result<Done, Status> {
        while let Some(batch) = self.next(&mut messages).await? {
            batch.msgs.into_iter().for_each(|message| self.raft.step(message));
        }
        Ok(Done {})
    }

    async fn snapshot(&self, mut chunks: Streaming<SnapshotChunk>) -> Result<Done, Status> {
        let head = self.next(&mut chunks).await?.and_then(|chunk| chunk.message);
        let head = head.ok_or_else(|| {
            Status::invalid_argument("the first snapshot chunk must contain the raft message")
        })?;
        let shrinking_bytes_max = self.shrinking_bytes_max(head.region_id()).await;
        let mut received = 0_u64;
        let (tx, mut rx) = tokio::sync::mpsc::channel(4);
        let router = self.raft.router();
        let writer = tokio::task::spawn_blocking(move || {
            router.receive_snapshot(head, std::iter::from_fn(|| rx.blocking_recv()))
        });
        while let Some(chunk) = self.next(&mut chunks).await? {
            let bytes = chunk.data.len() as u64;
            if !self.raft.admit_snapshot_chunk(chunk.data.len(), received + bytes <= shrinking_bytes_max) {
                self.refusal_pacer.charge(received, Duration::ZERO);
                // The writer sees the end of its input, and removes its files.
                drop(tx);
                tokio::time::sleep(SNAPSHOT_REFUSAL_DELAY).await;
                return Err(Status::resource_exhausted("the store's disk is full"));
            }
            received += bytes;
            // A snapshot has its own connection, so this does not delay Raft messages.
            self.snapshot_pacer.charge(bytes, Duration::ZERO);
            let delay = self.snapshot_pacer.delay();
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            if tx.send(chunk.data).await.is_err() {
                break;
            }
        }
        drop(tx);
        match writer.await {
            Ok(Ok(())) => Ok(Done {}),
            Ok(Err(error)) => Err(Status::data_loss(error)),
            Err(error) => Err(Status::internal(error.to_string())),
        }
    }
}
