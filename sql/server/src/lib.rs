//! The MySQL protocol server: listener, handshake, authentication, commands and result sets.
//!
//! Each connection has one task and one input buffer. Rows are encoded directly from Arrow
//! columns into an output buffer, which is flushed once per response. A failure in one connection does not
//! affect the others.

mod auth;
mod codec;
mod command;
mod compression;
mod connection;
mod connection_state;
mod dump;
mod error;
mod handshake;
mod input_memory;
mod login;
mod packet;
mod params;
mod point_read;
mod proxy;
mod proxy_link;
mod proxy_protocol;
mod response;
mod resultset;
mod run;
pub mod status;
pub mod status_port;
mod timeline;
pub mod tls;
mod wait_limits;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use rutile_base::{cpu, supervisor};
use rutile_catalog::Catalog;
use rutile_client::Client;
use rutile_client::clock::ClusterClock;
use rutile_cluster::peers::Peers;
use rutile_engine::config::Config;
use rutile_engine::instance::drain::{HANDOVER, Phase};
use rutile_engine::instance::gc::GcWorker;
use rutile_engine::instance::{Instance, gc_report};
use rutile_engine::session::serve_explain_requests;
use rutile_engine::variables::value_by_name;
use rutile_engine::{jobs, replica};
use rutile_parser::NameCase;
use rutile_statistics::worker::StatsWorker;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_rustls::TlsAcceptor;
use tokio_util::task::TaskTracker;

use auth::AuthState;

/// Time for killed connections to roll back.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of sockets beyond the port's share of descriptors. Each is about to be rejected, or to displace an
/// unfinished login.
const EXCESS_SOCKETS_MAX: usize = 16;

/// A startup error, as a one-line message for the operator.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct StartError(pub String);

/// Maintains the vector indexes until the catalog stops.
fn start_vector_maintenance(instance: &Instance) {
    let catalog = Arc::clone(&instance.catalog);
    let client = catalog.client().clone();
    let stop = catalog.stop_token();
    let indexes = Arc::clone(&instance.vector_indexes);
    supervisor::spawn("vector-maintenance", indexes.maintain(client, move || catalog.snapshot(), stop));
}

/// Returns the cluster's `lower_case_table_names`. A new cluster gets the `configured` value, and any other
/// must have it.
async fn name_case(client: &Client, configured: Option<NameCase>) -> Result<NameCase, StartError> {
    let stored = rutile_catalog::meta::name_case::initialize(client, configured.unwrap_or_default()).await;
    let stored = stored.map_err(|e| StartError(format!("cannot read the catalog: {e}")))?;
    match configured.filter(|configured| *configured != stored) {
        Some(configured) => Err(StartError(format!(
            "lower-case-table-names is {configured}, but the cluster was created with {stored}, which cannot be changed: \
             remove the setting, or set it to {stored}"
        ))),
        None => Ok(stored),
    }
}

/// State shared by all connections of a server.
pub(crate) struct Shared {
    instance: Arc<Instance>,
    tls: Option<TlsAcceptor>,
    auth: Arc<AuthState>,
    leases: proxy::Leases,
    cluster_key: proxy_link::seal::ClusterKey,
}

/// A running SQL server.
pub struct Server {
    shared: Arc<Shared>,
    local_addr: SocketAddr,
    acceptor: JoinHandle<()>,
    tasks: Vec<JoinHandle<()>>,
    connections: TaskTracker,
    gc_worker: JoinHandle<()>,
    statistics: JoinHandle<()>,
    /// The password generated for root at this startup, if any.
    root_password: Option<String>,
}

impl Server {
    /// Loads the catalog and starts serving.
    ///
    /// # Errors
    ///
    /// Fails if the TLS or password configuration is invalid, the catalog comes from a release before 0.5.0,
    /// or the cluster, its time, the catalog or the statistics cannot be read.
    pub fn start(
        mut config: Config,
        client: Client,
        peers: Arc<Peers>,
        listener: TcpListener,
    ) -> BoxFuture<'static, Result<Server, StartError>> {
        Box::pin(async move {
            let io = |e: std::io::Error| StartError(format!("sql listener: {e}"));
            let local_addr = listener.local_addr().map_err(io)?;

            config.addr = local_addr;
            config.validate().map_err(StartError)?;
            let tls = tls::acceptor(&config.tls).map_err(StartError)?;
            let configured_password = config.root_password().map_err(StartError)?;
            client
                .refresh_release()
                .await
                .map_err(|e| StartError(format!("cannot query the stores: {e}")))?;
            if client.is_on_tikv() {
                tracing::info!(
                    "the stores are not Rutile stores: coprocessor pushdown and bulk load are disabled"
                );
            }
            let refused = |e: rutile_error::Error| StartError(e.to_string());
            rutile_catalog::service::upgrade::check_origin(&client).await.map_err(refused)?;
            let without_time =
                |e: rutile_client::Error| StartError(format!("cannot get the cluster time: {e}"));
            let clock = ClusterClock::open(&client).await.map_err(without_time)?;
            clock.synchronize().await.map_err(without_time)?;
            rutile_catalog::foreign_data::check(&client).await.map_err(|e| StartError(e.to_string()))?;
            rutile_catalog::service::upgrade::refresh(&client).await.map_err(refused)?;
            let name_case = name_case(&client, config.lower_case_table_names).await?;
            let entered = timeline::enter(&client).await;
            entered.map_err(|e| StartError(format!("cannot start the recovered cluster's timeline: {e}")))?;
            peers.claim_number().await.map_err(|e| StartError(format!("cannot read the catalog: {e}")))?;
            let catalog =
                Catalog::start(client.clone(), config.lease_file.as_deref(), peers, name_case).await;
            let catalog = catalog.map_err(|e| StartError(format!("cannot read the catalog: {e}")))?;
            let instance = Instance::new(config, client, catalog);
            start_vector_maintenance(&instance);
            serve_explain_requests(&instance);
            let activated = instance.activate_stored_variables().await;
            activated.map_err(|e| StartError(format!("cannot update the stored variables: {e}")))?;
            let statistics = instance.statistics.load(&instance.client).await;
            statistics.map_err(|e| StartError(format!("cannot read the statistics: {e}")))?;
            if instance.config.skip_grant_tables {
                tracing::warn!(
                    "skip-grant-tables is on: every client on the loopback interface is root, and all others are refused"
                );
            }
            let is_exposed =
                !local_addr.ip().to_canonical().is_loopback() && !instance.config.skip_grant_tables;
            let root_password = instance.secure_root(configured_password, is_exposed).await;
            let root_password =
                root_password.map_err(|e| StartError(format!("cannot set the root password: {e}")))?;
            let ended = instance.shutdown.clone();
            let mut tasks = vec![supervisor::spawn("binlog", Arc::clone(&instance.binlog).follow_head())];
            tasks.extend(jobs::start_binlog(&instance));
            if (instance.config.binlog || value_by_name(&instance.globals(), "rutile_binlog").is_on())
                && !instance.catalog.snapshot().binlog_enabled()
                && let Err(error) = instance.binlog.enable().await
            {
                tracing::error!(%error, "cannot enable the binary log: retry with SET GLOBAL rutile_binlog = ON");
            }
            instance.client.wait_out_stalls();
            let shared = Arc::new(Shared {
                instance,
                tls,
                auth: Arc::default(),
                leases: Default::default(),
                cluster_key: Default::default(),
            });
            let connections = TaskTracker::new();
            let acceptor =
                supervisor::spawn("sql-listener", accept(Arc::clone(&shared), listener, connections.clone()));
            let applier = applier_acceptor(Arc::clone(&shared));
            tasks.extend(jobs::start(&shared.instance, connections.clone(), applier));
            tasks.extend([
                supervisor::spawn("clock", clock.follow()),
                supervisor::spawn(
                    "events",
                    rutile_engine::events::run(Arc::clone(&shared.instance), connections.clone()),
                ),
                supervisor::spawn(
                    "lock-holders",
                    Arc::clone(&shared.instance).disconnect_former_lock_holders(),
                ),
                supervisor::spawn("memory-watch", Arc::clone(&shared.instance).watch_memory()),
                supervisor::spawn("audit-log", Arc::clone(&shared.instance).tick_audit_log()),
                supervisor::spawn("lock-waits", Arc::clone(&shared.instance).expedite_lock_holders()),
                supervisor::spawn("lock-wait-history", Arc::clone(&shared.instance).record_lock_waits()),
                supervisor::spawn("runaways", Arc::clone(&shared.instance).watch_runaways()),
                supervisor::spawn("account-shares", Arc::clone(&shared.instance).watch_shares()),
                supervisor::spawn("admission", Arc::clone(&shared.instance.admission).run()),
                supervisor::spawn("cluster-version", poll_cluster_version(shared.instance.client.clone())),
                tokio::spawn(Arc::clone(&shared.instance.rsa_key).preload()),
                supervisor::spawn("gc-report", gc_report::report_health(Arc::clone(&shared.instance))),
                supervisor::spawn("xa-recovery", Arc::clone(&shared.instance.xa).run_recovery()),
            ]);
            let instance = &shared.instance;
            let gc_worker = GcWorker::new(Arc::clone(instance));
            let gc_worker = supervisor::spawn("sql-gc", gc_worker.run(ended.clone()));
            let worker = StatsWorker {
                client: instance.client.clone(),
                catalog: Arc::clone(&instance.catalog),
                statistics: Arc::clone(&instance.statistics),
            };
            let statistics = supervisor::spawn("statistics", worker.run(ended));
            Ok(Server {
                shared,
                local_addr,
                acceptor,
                tasks,
                connections,
                gc_worker,
                statistics,
                root_password,
            })
        })
    }

    /// Returns the address on which MySQL clients connect.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns the password generated for root at startup, if any. It should be shown to the operator once.
    pub fn root_password(&self) -> Option<&str> {
        self.root_password.as_deref()
    }

    /// Returns the state shared by the server's sessions.
    pub fn instance(&self) -> &Arc<Instance> {
        &self.shared.instance
    }

    /// Lets the clients move to other servers, and closes their connections; see
    /// [`rutile_engine::instance::drain`].
    pub async fn drain(&self) {
        let instance = &self.shared.instance;
        tracing::info!(connections = instance.connection_count(), "draining");
        instance.drain.advance(Phase::Unready);
        self.connections.close();
        let unused = async {
            self.connections.wait().await;
            if instance.drain.is_watched() {
                std::future::pending::<()>().await;
            }
        };
        let _ = tokio::time::timeout(instance.config.shutdown_delay.0, unused).await;
        self.acceptor.abort();
        instance.drain.advance(Phase::Handover);
        let _ = tokio::time::timeout(HANDOVER, self.connections.wait()).await;
        self.close_connections(Phase::Closing).await;
    }

    /// Closes each connection as soon as it runs no statement, and rolls back its transaction.
    pub async fn disconnect(&self) {
        self.close_connections(Phase::Aborting).await;
    }

    /// Enters a phase in which connections close, and kills the connections that remain at the deadline.
    async fn close_connections(&self, phase: Phase) {
        let instance = &self.shared.instance;
        self.acceptor.abort();
        instance.drain.advance(phase);
        self.connections.close();
        let timeout = instance.config.graceful_shutdown.0;
        if tokio::time::timeout(timeout, self.connections.wait()).await.is_err() {
            tracing::warn!(
                connections = instance.connection_count(),
                "killing connections that are still busy"
            );
            instance.kill_all();
            let _ = tokio::time::timeout(KILL_TIMEOUT, self.connections.wait()).await;
        }
    }

    /// Stops the background tasks and leaves the cluster. Call [`Server::drain`] or [`Server::disconnect`]
    /// first.
    pub async fn shutdown(self) {
        let instance = &self.shared.instance;
        instance.shutdown.cancel();
        self.tasks.iter().for_each(JoinHandle::abort);
        let _ = self.gc_worker.await;
        let _ = self.statistics.await;
        instance.catalog.stop().await;
        instance.audit.tick().await;
    }
}

/// Polls the cluster version, so that new features are enabled once an upgrade has been finalized.
async fn poll_cluster_version(client: Client) {
    loop {
        tokio::time::sleep(Duration::from_secs(10)).await;
        if let Err(error) = client.refresh_release().await {
            tracing::debug!(%error, "failed to refresh the cluster version");
        }
        if let Err(error) = rutile_catalog::service::upgrade::refresh(&client).await {
            tracing::debug!(%error, "failed to read the enabled release");
        }
    }
}

/// Serves the connections of the replication job. A shutdown does not wait for them, because the job resumes
/// elsewhere.
fn applier_acceptor(shared: Arc<Shared>) -> replica::Acceptor {
    Box::new(move |stream, peer, applier| {
        let connection = Box::pin(connection::serve(Arc::clone(&shared), stream, peer, Some(applier)));
        tokio::spawn(cpu::scheduled(cpu::Task::new(), connection));
    })
}

async fn accept(shared: Arc<Shared>, listener: TcpListener, connections: TaskTracker) {
    // A connection counts against the limits only once its task runs, and this loop can get far ahead of the
    // tasks.
    let sockets = Arc::new(Semaphore::new(rutile_net::descriptors::for_mysql_port() + EXCESS_SOCKETS_MAX));
    while let Ok(permit) = Arc::clone(&sockets).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, peer)) => {
                let connection = Box::pin(connection::serve(Arc::clone(&shared), stream, peer, None));
                connections.spawn(cpu::scheduled(cpu::Task::new(), connection).map(move |()| drop(permit)));
            }
            Err(error) => {
                // Most likely out of file descriptors. Wait for some to be released.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
