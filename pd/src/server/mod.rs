//! The PD server: starts its components, serves gRPC and HTTP on one port, and shuts down in reverse order.

mod etcd_api;
mod forward;
mod grpc;
mod header;
mod http;
mod http_admin;
mod leader;
mod listener;
mod meta_storage;
mod peers;
mod presplit;
mod recover;
mod regions;
mod release;
mod scheduling;
mod service;
mod watch;

use std::fs::File;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fs2::FileExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::config::Config;
use crate::error::{Error, Result};
use crate::members::Members;
use crate::metrics::Metrics;
use crate::replicated::{GroupOptions, Inbox, ReplicatedStore};
use crate::tso::{SystemClock, Tso, WallClock};

use self::listener::Listener;
pub use self::recover::recover;
pub use self::service::PdService;

/// Timeout for the leader transfer during shutdown.
const SHUTDOWN_TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// A running placement driver.
pub struct Server {
    service: Arc<PdService>,
    inbox: Inbox,
    tasks: Mutex<Vec<JoinHandle<()>>>,
    listeners: tokio::sync::Mutex<Vec<Listener>>,
    /// Data directory lock, held until shutdown has written everything.
    lock: Mutex<Option<File>>,
}

impl Server {
    /// Opens the data directory and starts serving in-process callers. A single member is the leader when
    /// this returns. A member of a group also needs [`Server::serve_peers`]. Call [`Server::serve`] to accept
    /// network clients.
    ///
    /// # Errors
    ///
    /// Fails if the configuration is invalid, the data directory is locked or corrupt, or another member
    /// rejects this one.
    pub async fn start(config: Config) -> Result<Self> {
        Self::start_with_clock(config, Arc::new(SystemClock)).await
    }

    /// Starts the server like [`Server::start`], with the given clock.
    ///
    /// # Errors
    ///
    /// Fails in the same cases as [`Server::start`].
    pub fn start_with_clock(config: Config, clock: Arc<dyn WallClock>) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            config.validate()?;
            let lock = lock_dir(&config)?;
            let mut members = Members::parse(&config)?;
            members.claim(&config.data_dir)?;
            let (inbox, receiver) = ReplicatedStore::channel();
            let (transport, queues) = peers::GrpcPeerTransport::new(&members, inbox.clone());
            let options = GroupOptions {
                raft_id: members.raft_id(),
                voters: members.all().iter().map(|member| member.raft_id).collect(),
                log_size_bytes_max: config.log_size_bytes_max,
                election_timeout: Duration::from_millis(config.election_timeout_ms),
                transport: Box::new(transport),
            };
            let (dir, channel) = (config.data_dir.join("raft"), (inbox.clone(), receiver));
            let store =
                tokio::task::spawn_blocking(move || ReplicatedStore::open_member(&dir, channel, options))
                    .await
                    .map_err(|e| Error::Undetermined(format!("opening the log: {e}")))??;
            let store = Arc::new(store);
            let service = Arc::new(PdService {
                tso: Tso::new(store.clone(), clock.clone(), config.tso_window_ms),
                config,
                members,
                store,
                leader_state: Default::default(),
                introductions: Default::default(),
                introduced: Default::default(),
                cluster_id: Default::default(),
                channels: Default::default(),
                metrics: Metrics::new().map_err(|e| Error::Config(e.to_string()))?,
                clock,
            });
            let mut tasks = Vec::new();
            if service.members.is_multi_member() {
                peers::check_accepted_by_peers(&service).await.map_err(Error::Rejected)?;
                for (raft_id, queue) in queues {
                    tasks.push(tokio::spawn(peers::run_sender(
                        service.clone(),
                        inbox.clone(),
                        raft_id,
                        queue,
                    )));
                }
                tasks.push(tokio::spawn(service.clone().run_leader_loop()));
            } else {
                service.become_leader(service.store.leadership().term).await?;
            }
            Ok(Server {
                service,
                inbox,
                tasks: Mutex::new(tasks),
                listeners: tokio::sync::Mutex::default(),
                lock: Mutex::new(Some(lock)),
            })
        })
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
            let listener =
                Listener::for_clients(listener, grpc::router(self.service.clone()), self.service.clone());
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
            let router = peers::router(self.service.clone(), self.inbox.clone());
            self.listeners.lock().await.push(Listener::for_members(listener, router));
            Ok(address)
        })
    }

    /// Returns whether this member is the serving leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.service.leader_state().is_ok()
    }

    /// Flushes pending state, transfers leadership, closes connections and stops. Idempotent.
    pub async fn shutdown(&self) {
        if self.lock.lock().is_none() {
            return;
        }
        let service = &self.service;
        if let Ok(leader_state) = service.leader_state() {
            leader_state.close().await;
            if let Err(error) = service.tso.close().await {
                tracing::warn!(%error, "failed to release the timestamp window; the next start skips past it");
            }
            if service.members.is_multi_member()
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
        drop(service.step_down());
        let store = service.store.clone();
        if tokio::task::spawn_blocking(move || store.shutdown()).await.is_err() {
            tracing::error!("stopping the log failed");
        }
        self.lock.lock().take();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        for task in self.tasks.lock().drain(..) {
            task.abort();
        }
    }
}

/// Locks the data directory. The lock is released when the process exits.
fn lock_dir(config: &Config) -> Result<File> {
    let dir = &config.data_dir;
    std::fs::create_dir_all(dir).map_err(Error::io(dir))?;
    let path = dir.join("LOCK");
    let file =
        File::options().create(true).write(true).truncate(false).open(&path).map_err(Error::io(&path))?;
    file.try_lock_exclusive().map_err(|_| Error::Locked { path: dir.clone() })?;
    Ok(file)
}
