//! The PD server: starts its components, serves gRPC and HTTP on one port, and shuts down in reverse order.

mod audit;
mod clock;
mod completion;
mod encryption;
mod etcd_api;
mod files;
mod forward;
mod grpc;
mod header;
mod health;
mod homes;
mod http;
mod http_admin;
mod http_nodes;
mod join;
mod leader;
mod listener;
mod meta_storage;
mod node_heartbeat;
mod nodes;
mod peers;
mod preference;
mod presplit;
mod progress;
pub mod recover;
mod regions;
mod rejoin;
mod release;
mod roster;
mod scheduling;
mod service;
mod watch;
mod zones;

use std::fs::File;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use rutile_base::clock::SteadyClock;
use rutile_base::supervisor;
use rutile_encryption::DataKey;
use rutile_health::Registration;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use self::clock::Timekeeper;
use self::leader::LeaderRole;
use self::node_heartbeat::HeartbeatSender;
use self::roster::Roster;
use crate::config::Config;
use crate::error::{Error, Result};
use crate::members::Members;
use crate::metrics::Metrics;
use crate::replicated::{GroupOptions, Inbox, ReplicatedStore};
use crate::tso::Tso;

pub use self::encryption::{check_key_file, encrypt_directory};
pub use self::homes::DatabaseHome;
pub use self::http::render_metrics;
pub use self::join::JoinOptions;
use self::listener::Listener;
pub use self::nodes::NodeStatus;
pub use self::service::PdService;

/// Timeout for the leader transfer during shutdown.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A running placement driver.
pub struct Server {
    service: Arc<PdService>,
    inbox: Inbox,
    /// The transport's send queues, until [`Server::run_group`] takes them.
    queues: Mutex<Option<peers::OpenedQueues>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    listeners: tokio::sync::Mutex<Vec<Listener>>,
    /// Data directory lock, held until shutdown has written everything.
    lock: Mutex<Option<File>>,
    _findings: Registration,
}

/// A member whose log is open, but which exchanges no messages yet.
struct OpenedLog {
    store: ReplicatedStore,
    inbox: Inbox,
    queues: peers::OpenedQueues,
}

impl Server {
    /// Opens the data directory and starts serving in-process callers. A single member is the leader when
    /// this returns. A member of a group also needs [`Server::serve_peers`]. Call [`Server::serve`] to accept
    /// network clients. A member of a group whose log is damaged or outdated waits for another one, and
    /// rejoins.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, the data directory is locked or corrupt, the master key does
    /// not fit it, another member rejects this one, or a member runs an incompatible release.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            config.validate()?;
            let lock = lock_dir(&config)?;
            let key = encryption::open_key(&config)?;
            let mut members = Members::parse(&config)?;
            members.claim(&config.data_dir)?;
            let log = match open_log(&config, &members, key.as_ref()).await {
                Err(loss) if rejoin::is_loss(&loss) && members.is_multi_member() => {
                    rejoin::replace_member(&config, &mut members, loss).await?;
                    open_log(&config, &members, key.as_ref()).await?
                }
                opened => opened?,
            };
            let server = Self::open(config, members, log, lock).await?;
            let service = &server.service;
            if service.roster.members.is_multi_member() {
                let urls =
                    service.roster.members.peers().map(|member| service.roster.peer_url(member)).collect();
                peers::check_accepted_by_peers(&service.roster, urls).await?;
                server.run_group();
            } else {
                service.role.become_leader(service.store.leadership().term).await?;
            }
            Ok(server)
        })
    }

    /// Starts the member of a [node](crate::nodes), and serves clients and other members on `listener`. With
    /// an empty data directory, it first joins the cluster at `options.addresses` or creates one, which can
    /// take any time. With a damaged or outdated log, it joins again. The name and the addresses in `config`
    /// must all be the advertised address of `listener`.
    ///
    /// # Errors
    ///
    /// Fails like [`Server::start`], or if the addresses belong to another cluster or cannot be joined at
    /// all.
    pub fn start_node(
        config: Config,
        options: JoinOptions,
        listener: std::net::TcpListener,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            config.validate()?;
            let lock = lock_dir(&config)?;
            let key = encryption::open_key(&config)?;
            let mut members = Members::parse(&config)?;
            members.is_node = true;
            let share_listener =
                || listener.try_clone().and_then(TcpListener::from_std).map_err(Error::io("client address"));
            let is_new = !Members::is_claimed(&config.data_dir);
            if is_new {
                join::join_or_create(&mut members, &options, share_listener()?, None).await?;
            }
            members.claim(&config.data_dir)?;
            let log = match open_log(&config, &members, key.as_ref()).await {
                Err(loss) if rejoin::is_loss(&loss) => {
                    rejoin::replace_node(&config.data_dir, &mut members, &options, share_listener()?, loss)
                        .await?;
                    open_log(&config, &members, key.as_ref()).await?
                }
                opened => opened?,
            };
            let server = Self::open(config, members, log, lock).await?;
            if is_new && server.service.roster.members.joined_cluster_id == 0 {
                server.service.roster.founding_peers.lock().clone_from(&options.addresses);
            }
            join::check_cluster(&server.service.roster, &options).await?;
            server.run_group();
            server.serve(share_listener()?).await?;
            Ok(server)
        })
    }

    /// Creates the service, which neither leads nor contacts other members yet.
    async fn open(config: Config, members: Members, log: OpenedLog, lock: File) -> Result<Self> {
        let OpenedLog { store, inbox, queues } = log;
        let store = Arc::new(store);
        let tso = Tso::new(store.clone(), config.tso_window.as_ms());
        let state_files = files::read_state_files(&config.data_dir)?;
        let metrics = Arc::new(Metrics::new().map_err(|e| Error::Config(e.to_string()))?);
        let config = Arc::new(config);
        let clock = Arc::new(SteadyClock::default());
        let roster = Arc::new(Roster::new(config.clone(), members, store.clone()));
        let timekeeper = Arc::new(Timekeeper::new(roster.clone(), tso.clone()));
        let role =
            LeaderRole::new(roster.clone(), tso.clone(), timekeeper.clone(), clock.clone(), metrics.clone());
        let role = Arc::new(role);
        let service = Arc::new(PdService {
            heartbeats: HeartbeatSender::new(roster.clone(), role.clone()),
            config,
            roster,
            role: role.clone(),
            store,
            tso,
            state_files,
            channels: Default::default(),
            metrics,
            clock,
        });
        service.check_own_release()?;
        files::repair_state_files(&service).await;
        let rewrites = supervisor::spawn("pd-files", files::run_rewrites(Arc::downgrade(&service)));
        let polls = supervisor::spawn("pd-clock", timekeeper.run(move || role.term()));
        Ok(Server {
            _findings: health::register(&service.store),
            service,
            inbox,
            queues: Mutex::new(Some(queues)),
            tasks: Mutex::new(vec![rewrites, polls]),
            listeners: tokio::sync::Mutex::default(),
            lock: Mutex::new(Some(lock)),
        })
    }

    /// Starts to exchange Raft messages, and to serve whenever this member is the leader.
    fn run_group(&self) {
        let Some(queues) = self.queues.lock().take() else { return };
        self.tasks.lock().extend([
            supervisor::spawn(
                "pd-senders",
                peers::run_senders(self.service.roster.clone(), self.inbox.clone(), queues),
            ),
            supervisor::spawn("pd-leader", self.service.role.clone().run()),
        ]);
    }

    /// Returns the service, for in-process callers.
    #[must_use]
    pub fn service(&self) -> Arc<PdService> {
        self.service.clone()
    }

    /// Serves gRPC and HTTP/1.1 on a bound socket until [`Server::shutdown`].
    ///
    /// # Errors
    ///
    /// Fails if the socket's local address cannot be read.
    pub fn serve(&self, listener: TcpListener) -> BoxFuture<'_, Result<SocketAddr>> {
        Box::pin(async move {
            let address = listener.local_addr().map_err(Error::io("client address"))?;
            let mut router = grpc::router(self.service.clone()).merge(rutile_profile::http::router());
            if self.service.roster.members.is_node {
                router = router
                    .merge(peers::router(self.service.roster.clone(), self.inbox.clone()))
                    .merge(rutile_net::relay::router());
            }
            let listener = Listener::for_clients(listener, router, self.service.clone());
            self.listeners.lock().await.push(listener);
            Ok(address)
        })
    }

    /// Serves the other members on a bound socket until [`Server::shutdown`].
    ///
    /// # Errors
    ///
    /// Fails if the socket's local address cannot be read.
    pub fn serve_peers(&self, listener: TcpListener) -> BoxFuture<'_, Result<SocketAddr>> {
        Box::pin(async move {
            let address = listener.local_addr().map_err(Error::io("peer address"))?;
            let router = peers::router(self.service.roster.clone(), self.inbox.clone())
                .merge(rutile_net::Vitals::router());
            self.listeners.lock().await.push(Listener::for_members(listener, router));
            Ok(address)
        })
    }

    /// Returns whether this member is the serving leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.service.is_leader()
    }

    /// Flushes pending state, transfers leadership, closes connections and stops. Idempotent.
    pub async fn shutdown(&self) {
        if self.lock.lock().is_none() {
            return;
        }
        let service = &self.service;
        service.store.stop_waiting_for_space();
        if let Ok(leader_state) = service.leader_state() {
            leader_state.close().await;
            if let Err(error) = service.tso.close().await {
                tracing::warn!(%error, "failed to release the timestamp window; the next start skips past it");
            }
            if service.store.membership().voters.len() > 1
                && !service.store.transfer_leader(0, SHUTDOWN_TRANSFER_TIMEOUT).await
            {
                tracing::info!("leader transfer timed out during shutdown");
            }
        }
        for listener in self.listeners.lock().await.drain(..) {
            listener.shutdown().await;
        }
        for task in std::mem::take(&mut *self.tasks.lock()) {
            task.abort();
        }
        drop(service.role.step_down());
        let store = service.store.clone();
        if tokio::task::spawn_blocking(move || store.shutdown()).await.is_err() {
            tracing::error!("stopping the log failed");
        }
        if let Some(lock) = self.lock.lock().take() {
            // Closing the file is not enough while a child process that is being spawned shares it.
            drop(lock.unlock());
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

async fn open_log(config: &Config, members: &Members, key: Option<&DataKey>) -> Result<OpenedLog> {
    let (inbox, receiver) = ReplicatedStore::channel();
    let (transport, queues) = peers::GrpcPeerTransport::new(members, inbox.clone());
    let has_joined = members.joined_cluster_id != 0;
    let options = GroupOptions {
        raft_id: members.raft_id(),
        voters: members.all().iter().filter(|_| !has_joined).map(|member| member.raft_id).collect(),
        is_elastic: members.is_node,
        log_size_bytes_max: config.log_size_max.bytes(),
        election_timeout: config.election_timeout.0,
        transport: Box::new(transport),
        key: key.cloned(),
    };
    let dir = config.data_dir.join("raft");
    let channel = (inbox.clone(), receiver);
    let store = tokio::task::spawn_blocking(move || ReplicatedStore::open_member(&dir, channel, options))
        .await
        .map_err(|e| Error::Undetermined(format!("opening the log: {e}")))??;
    Ok(OpenedLog { store, inbox, queues })
}

/// Locks the data directory. The lock is released when the process exits.
fn lock_dir(config: &Config) -> Result<File> {
    let dir = &config.data_dir;
    std::fs::create_dir_all(dir).map_err(Error::io(dir))?;
    let path = dir.join("LOCK");
    let file =
        File::options().create(true).write(true).truncate(false).open(&path).map_err(Error::io(&path))?;
    file.try_lock().map_err(|_| Error::Locked { path: dir.clone() })?;
    Ok(file)
}
