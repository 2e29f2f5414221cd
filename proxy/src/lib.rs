//! `rutile proxy`: keeps the connections of MySQL clients open while nodes restart or are lost.
//!
//! It runs beside the application, and parses neither SQL nor results. Servers send it the state of each session
//! after each command, and announce each commit. With that, another server continues the session. See
//! `docs/internals/proxy.md` for the invariants, and [`protocol`] for the messages, which the servers share.

mod balance;
pub mod frames;
mod ledger;
mod link;
pub mod protocol;
mod registry;
mod servers;
mod session;
pub mod status;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_rustls::TlsAcceptor;

use self::protocol::{Availability, Refusal};
use self::registry::{Registry, SessionHandle};
use self::servers::Servers;
use self::status::Metrics;

/// Time for which a stopping proxy lets commands and transactions finish.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of sockets beyond the limit of clients. Each is about to be refused, or has displaced an unfinished login.
const EXCESS_SOCKETS_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The settings of a proxy.
pub struct Config {
    /// The MySQL ports of some nodes, as `host:port`.
    pub nodes: Vec<String>,
    /// Returns the TLS configuration for a new client.
    pub tls: Box<dyn Fn() -> TlsAcceptor + Send + Sync>,
    /// Moves each session to the next server after each command that allows it, in order to test the checkpoints.
    pub moves_after_every_command: bool,
}

/// The state that the sessions of a proxy share.
pub struct Proxy {
    servers: Arc<Servers>,
    registry: Registry,
    metrics: Metrics,
    tls: Box<dyn Fn() -> TlsAcceptor + Send + Sync>,
    moves_after_every_command: bool,
}

/// Removes a session from the registry when its task ends.
struct Registration(Arc<Proxy>, Arc<SessionHandle>);

impl Drop for Registration {
    fn drop(&mut self) {
        self.0.registry.remove(&self.1);
    }
}

impl Proxy {
    /// Begins to contact the nodes. The proxy works until the runtime ends.
    pub fn start(Config { nodes, tls, moves_after_every_command }: Config) -> Arc<Proxy> {
        let proxy = Arc::new(Proxy {
            servers: Servers::start(nodes),
            registry: Registry::default(),
            metrics: Metrics::default(),
            tls,
            moves_after_every_command,
        });
        let directed = Arc::clone(&proxy);
        tokio::spawn(async move { directed.registry.direct(&directed.servers).await });
        proxy
    }

    fn has_working_server(&self) -> bool {
        self.servers.leased().iter().any(|server| server.availability() >= Availability::Unready)
    }

    /// Waits until a node can serve sessions.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator if the nodes refuse this proxy.
    pub async fn until_ready(&self) -> Result<(), String> {
        while !self.has_working_server() {
            if let Some(refusal) = self.servers.refusal() {
                return Err(refusal);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Accepts clients until the future is dropped.
    pub async fn serve(self: &Arc<Self>, listener: TcpListener) -> Infallible {
        let clients_max = rutile_net::descriptors::for_proxy_clients();
        let sockets = Arc::new(Semaphore::new(clients_max + EXCESS_SOCKETS_MAX));
        loop {
            let permit = Arc::clone(&sockets).acquire_owned().await.expect("the semaphore stays open");
            let (stream, client) = match listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Most likely out of file descriptors. Wait for some to be released.
                    tracing::warn!(%error, "cannot accept a connection");
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                }
            };
            self.metrics.accepted.inc();
            let handle = self.registry.add(self.metrics.accepted.get(), client, clients_max);
            let proxy = Arc::clone(self);
            tokio::spawn(async move {
                let _permit = permit;
                let Some(handle) = handle else {
                    let message = "Too many connections".to_owned();
                    let refusal =
                        Refusal { is_final: false, code: 1040, sql_state: "08004".to_owned(), message };
                    return session::refuse(stream, &refusal).await;
                };
                let registration = Registration(Arc::clone(&proxy), Arc::clone(&handle));
                registration.1.evicted.run_until_cancelled(session::serve(proxy, handle, stream)).await;
            });
        }
    }

    /// Closes each connection once it is idle outside a transaction, and waits a limited time for that. The future
    /// of [`Proxy::serve`] must have been dropped.
    pub async fn stop(&self) {
        self.registry.begin_stopping();
        let emptied = async {
            while self.registry.count() > 0 {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(STOP_TIMEOUT, emptied).await;
    }
}
