//! The way Rutile is deployed, three nodes behind a load balancer, for tests that also run on a playground.
//!
//! Running all such tests on a cluster takes too long for every change, so `make test` runs a fixed
//! [`selection`].

pub mod selection;
mod splitter;

use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;

pub use self::splitter::Splitter;
use crate::cluster::Cluster;
use crate::ports;
use crate::process::{Playground, ServerProcess, connect, localhost};
use crate::wait::wait_until;

/// If this environment variable is set, a [`Deployment`] is a cluster.
pub const ON_CLUSTER: &str = "ON_CLUSTER";

const NODES: usize = 3;
/// Pause between two searches for tables to split.
const SPLIT_PAUSE: Duration = Duration::from_millis(100);

/// Three nodes, and a load balancer that gives each new connection to the next node. Dropping the cluster
/// stops the nodes and the load balancer.
pub struct BalancedCluster {
    /// The port of the load balancer.
    pub port: u16,
    // Fields are dropped in order: the background work before the nodes.
    background: Vec<oneshot::Sender<()>>,
    pub cluster: Cluster,
}

impl BalancedCluster {
    /// Starts the nodes with `settings` appended to their configuration file, and waits until all serve SQL
    /// and hold every region.
    ///
    /// # Errors
    ///
    /// Fails if a node exits or is not ready in time.
    pub fn start(settings: &str) -> Result<BalancedCluster> {
        let cluster = Cluster::of_nodes(NODES, "")?;
        let mut config = std::fs::File::options().append(true).open(cluster.dir().join("node.toml"))?;
        config.write_all(settings.as_bytes())?;
        cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
        let servers = cluster.sql_addresses();
        wait_until("the nodes are ready", || {
            let is_replicated = || {
                let regions = cluster.regions()?;
                anyhow::Ok(!regions.is_empty() && regions.iter().all(|region| region.stores.len() == NODES))
            };
            let serves = |address: &SocketAddr| std::net::TcpStream::connect(address).is_ok();
            Ok(cluster.unexpected_exit().is_some() || (servers.iter().all(serves) && is_replicated()?))
        })?;
        let [port] = ports::free()?;
        let listener = std::net::TcpListener::bind(localhost(port))?;
        listener.set_nonblocking(true)?;
        let mut balanced = BalancedCluster { port, background: Vec::new(), cluster };
        balanced.check()?;
        balanced.cluster.keep_leaders_spread()?;
        balanced.spawn(balance(listener, servers))?;
        Ok(balanced)
    }

    /// Runs a task until the cluster is dropped. The task gets its own thread, because a test may block
    /// the test's thread.
    fn spawn(&mut self, task: impl Future<Output = Result<()>> + Send + 'static) -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let (stop, stopped) = oneshot::channel();
        self.background.push(stop);
        std::thread::spawn(move || {
            runtime.block_on(async {
                tokio::select! {
                    result = task => result.expect("a background task of the cluster failed"),
                    _ = stopped => {}
                }
            });
        });
        Ok(())
    }

    /// Returns the host and port of each node's SQL server.
    #[must_use]
    pub fn servers(&self) -> Vec<(String, u16)> {
        self.cluster
            .sql_addresses()
            .iter()
            .map(|address| (address.ip().to_string(), address.port()))
            .collect()
    }

    /// Returns the output of all nodes so far.
    #[must_use]
    pub fn log(&self) -> String {
        self.cluster.nodes.iter().map(ServerProcess::log).collect()
    }

    /// Checks that no node has exited or panicked.
    ///
    /// # Errors
    ///
    /// Fails with the nodes' output otherwise.
    pub fn check(&self) -> Result<()> {
        let log = self.log();
        if let Some(exit) = self.cluster.unexpected_exit() {
            bail!("{exit}:\n{log}");
        }
        ensure!(!log.contains("panicked at"), "{log}");
        Ok(())
    }
}

async fn balance(listener: std::net::TcpListener, servers: Vec<SocketAddr>) -> Result<()> {
    let listener = TcpListener::from_std(listener)?;
    for address in servers.into_iter().cycle() {
        let (mut client, _) = listener.accept().await?;
        tokio::spawn(async move {
            let mut server = TcpStream::connect(address).await?;
            client.set_nodelay(true)?;
            server.set_nodelay(true)?;
            tokio::io::copy_bidirectional(&mut client, &mut server).await
        });
    }
    Ok(())
}

/// The ports on 127.0.0.1 at which clients reach a [`Deployment`].
#[derive(Debug, Clone, Copy)]
pub struct ClientPorts {
    pub sql: u16,
    pub pd: u16,
}

/// The servers of a client test: a playground, or, if [`ON_CLUSTER`] is set, a [`BalancedCluster`] whose
/// tables are split while the test runs.
pub struct Deployment {
    pub ports: ClientPorts,
    servers: Servers,
}

enum Servers {
    Playground(Box<Playground>),
    Cluster(Box<BalancedCluster>),
}

impl Deployment {
    /// Starts the servers and waits until they accept connections.
    ///
    /// # Errors
    ///
    /// Fails if one exits or is not ready in time.
    pub fn start() -> Result<Deployment> {
        Deployment::start_configured("")
    }

    /// Starts the servers with the given configuration file contents.
    ///
    /// # Errors
    ///
    /// Fails if one exits or is not ready in time.
    pub fn start_configured(settings: &str) -> Result<Deployment> {
        if std::env::var_os(ON_CLUSTER).is_none() {
            let playground = Playground::start_configured(settings)?;
            let ports = ClientPorts { sql: playground.ports.sql, pd: playground.ports.pd };
            return Ok(Deployment { ports, servers: Servers::Playground(Box::new(playground)) });
        }
        let mut balanced = BalancedCluster::start(settings)?;
        let endpoints = balanced.cluster.pd_endpoints();
        balanced.spawn(async move {
            let splitter = Splitter::connect(&endpoints).await?;
            loop {
                splitter.split_new_tables().await;
                tokio::time::sleep(SPLIT_PAUSE).await;
            }
        })?;
        let ports = ClientPorts { sql: balanced.port, pd: balanced.cluster.nodes[0].port };
        Ok(Deployment { ports, servers: Servers::Cluster(Box::new(balanced)) })
    }

    /// Connects as root. An empty `database` selects none.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub async fn connect(&self, database: &str) -> Result<mysql_async::Conn> {
        connect(self.ports.sql, database).await
    }

    /// Returns the servers' output so far.
    #[must_use]
    pub fn log(&self) -> String {
        match &self.servers {
            Servers::Playground(playground) => playground.log(),
            Servers::Cluster(cluster) => cluster.log(),
        }
    }

    /// Ends a test. A playground is stopped with SIGTERM; a cluster runs until it is dropped.
    ///
    /// # Errors
    ///
    /// Fails if the playground does not exit cleanly, or if a node has exited or panicked.
    pub fn stop(&mut self) -> Result<()> {
        match &mut self.servers {
            Servers::Playground(playground) => playground.stop(),
            Servers::Cluster(cluster) => cluster.check(),
        }
    }
}
