//! The RPC service between SQL servers.
//!
//! A call is an HTTP/2 request to the status port of the other server, with a JSON body. Each server
//! publishes its [`PeerEndpoint`] in the server registry, and keeps one connection to each server that it
//! calls.
//!
//! Invariants:
//!
//! - A request is handled at most once, and only by the process that it was addressed to (see `auth`). It may
//!   be lost, and it may be handled after the caller's timeout or after a later request.
//! - A handler that has started runs to completion, even if the caller gives up.
//! - The cached registry contains every server that has introduced itself
//!   (`Peers::broadcast_registry_change`) to this one. It can lack a server that could not reach this one,
//!   until the next [`Peers::update`].

mod auth;
mod number;
mod transport;

use std::any::Any;
use std::collections::HashMap;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use parking_lot::RwLock;
use rutile_base::cpu::RoundTrip;
use rutile_client::Client;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::auth::Credentials;
pub use self::number::SERVER_NUMBERS;
use self::transport::Peer;
use crate::registry::endpoint::{PeerEndpoint, Secret};
use crate::registry::{self, RetainedSizes, ServerEntry};

/// Time for which a server that starts or stops waits for the others to take notice.
const BROADCAST_TIMEOUT: Duration = Duration::from_millis(500);

/// A request to an SQL server. It and its response travel as JSON, so map keys must be strings or integers.
pub trait PeerRequest: Serialize + DeserializeOwned + Send + 'static {
    /// The unique name of the request type, in printable ASCII.
    const METHOD: &'static str;
    type Response: Serialize + DeserializeOwned + Send + 'static;
}

/// The failure of a call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PeerError {
    /// The request was not sent, because the server is not in the registry.
    #[error("the server has left the cluster")]
    NotRegistered,
    /// The request was not handled, because the server has no handler for it.
    #[error("the server is starting or stopping")]
    NotServing,
    /// The request may have been handled, or may still be.
    #[error("no answer in time")]
    Timeout,
    /// The connection failed or the response was invalid. The request may have been handled, or may still be.
    #[error("{0}")]
    Failed(String),
}

impl PeerError {
    fn failed(error: impl std::error::Error) -> PeerError {
        PeerError::Failed(rutile_net::root_cause(&error))
    }
}

type TypedHandler<R> = Box<dyn Fn(R) -> BoxFuture<'static, <R as PeerRequest>::Response> + Send + Sync>;

/// A [`TypedHandler`] of any request type.
trait Handler: Any + Send + Sync {
    fn call_encoded(&self, request: &[u8]) -> BoxFuture<'static, Result<Vec<u8>, PeerError>>;
}

impl<R: PeerRequest> Handler for TypedHandler<R> {
    fn call_encoded(&self, request: &[u8]) -> BoxFuture<'static, Result<Vec<u8>, PeerError>> {
        let response = serde_json::from_slice::<R>(request).map(self).map_err(PeerError::failed);
        Box::pin(async move { serde_json::to_vec(&response?.await).map_err(PeerError::failed) })
    }
}

/// The other servers, as of the latest read of the registry.
struct Directory {
    /// When that read started.
    read_at: Instant,
    servers: HashMap<u64, Arc<Peer>>,
    /// The smallest `memory-limit` among them.
    memory_limit_bytes_min: Option<usize>,
    retained: Vec<RetainedSizes>,
}

/// Asks a server to read the registry again.
#[derive(Clone, Serialize, Deserialize)]
struct RegistryChanged;

impl PeerRequest for RegistryChanged {
    const METHOD: &'static str = "registry_changed";
    type Response = ();
}

/// One SQL server's end of the RPC service.
pub struct Peers {
    client: Client,
    id: u64,
    address: String,
    sql_address: OnceLock<String>,
    secret: Secret,
    number: OnceLock<u32>,
    credentials: Credentials,
    handlers: RwLock<HashMap<&'static str, Arc<dyn Handler>>>,
    directory: RwLock<Directory>,
    /// Runs the connections, whichever thread makes a call.
    runtime: Handle,
    closed: CancellationToken,
}

impl Peers {
    /// Creates the service of a new server, with a random server ID. The caller must serve [`Peers::router`]
    /// at `address`.
    pub fn new(client: Client, address: String) -> Arc<Peers> {
        let id = rand::random_range(1..=i64::MAX as u64);
        let secret = Secret::random();
        let peers = Arc::new(Peers {
            client,
            id,
            credentials: Credentials::new(id, &secret),
            address,
            sql_address: OnceLock::new(),
            secret,
            number: OnceLock::new(),
            handlers: RwLock::default(),
            directory: RwLock::new(Directory {
                read_at: Instant::now(),
                servers: HashMap::new(),
                memory_limit_bytes_min: None,
                retained: Vec::new(),
            }),
            runtime: Handle::current(),
            closed: CancellationToken::new(),
        });
        let this = Arc::clone(&peers);
        peers.handle(move |RegistryChanged| {
            let this = Arc::clone(&this);
            async move {
                if let Err(error) = this.refresh().await {
                    tracing::debug!(%error, "cannot read the server registry");
                }
            }
        });
        peers
    }

    /// Returns this server's ID.
    pub fn id(&self) -> u64 {
        self.id
    }

    /// Returns this server's endpoint, for its registry entry.
    pub fn endpoint(&self) -> PeerEndpoint {
        PeerEndpoint {
            address: self.address.clone(),
            sql_address: self.sql_address.get().cloned(),
            secret: self.secret.clone(),
            number: self.number(),
        }
    }

    /// Sets the `host:port` at which proxies reach this server. It must be called before the server registers.
    pub fn advertise_sql_address(&self, address: String) {
        self.sql_address.get_or_init(|| address);
    }

    /// Returns the IDs and the MySQL ports of this server and of those in the cached registry.
    pub fn sql_addresses(&self) -> Vec<(u64, String)> {
        let directory = self.directory.read();
        let others = directory.servers.iter().map(|(id, peer)| (*id, peer.sql_address.as_ref()));
        let all = others.chain([(self.id, self.sql_address.get())]);
        all.filter_map(|(id, address)| Some((id, address?.clone()))).collect()
    }

    /// Returns the address of this server or of one in the cached registry.
    pub fn address_of(&self, server: u64) -> Option<String> {
        if server == self.id {
            Some(self.address.clone())
        } else {
            self.cached(server).map(|peer| peer.address().to_owned())
        }
    }

    /// Returns the IDs of the other servers in the cached registry, in ascending order.
    pub fn others(&self) -> Vec<u64> {
        let mut ids: Vec<u64> = self.directory.read().servers.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    /// Returns the smallest `memory-limit` of this server and the others in the cached registry.
    pub fn memory_limit_bytes_min(&self) -> usize {
        self.directory
            .read()
            .memory_limit_bytes_min
            .unwrap_or(usize::MAX)
            .min(rutile_base::memory::limit_bytes())
    }

    /// Returns the sizes of the dropped definitions that each other server in the cached registry still
    /// holds.
    pub fn retained_sizes(&self) -> Vec<RetainedSizes> {
        self.directory.read().retained.clone()
    }

    /// Registers the handler of `R`. Until then, such requests fail with `NotServing`.
    ///
    /// A handler should answer promptly: with TLS, a connection carries at most 200 calls at a time, and a
    /// call that lasts over three minutes may fail.
    ///
    /// # Panics
    ///
    /// Panics if the method already has a handler.
    pub fn handle<R, F>(&self, handler: impl Fn(R) -> F + Send + Sync + 'static)
    where
        R: PeerRequest,
        F: Future<Output = R::Response> + Send + 'static,
    {
        let handler: TypedHandler<R> = Box::new(move |request| Box::pin(handler(request)));
        let previous = self.handlers.write().insert(R::METHOD, Arc::new(handler));
        assert!(previous.is_none(), "{} has two handlers", R::METHOD);
    }

    /// Sends a request to a server, at most once. A request to this server is a direct call.
    ///
    /// # Errors
    ///
    /// Each [`PeerError`] says whether the request may have been handled.
    pub async fn call<R: PeerRequest>(
        &self,
        server: u64,
        request: R,
        timeout: Duration,
    ) -> Result<R::Response, PeerError> {
        let call = async move {
            if server == self.id {
                return self.call_directly(request).await;
            }
            let request = serde_json::to_vec(&request).map_err(PeerError::failed)?;
            let trip = RoundTrip::begin();
            let response = self.call_encoded(server, R::METHOD, request).await?;
            trip.end();
            serde_json::from_slice(&response).map_err(PeerError::failed)
        };
        tokio::time::timeout(timeout, call).await.unwrap_or(Err(PeerError::Timeout))
    }

    /// Sends a request to [all other servers](Peers::others) concurrently. Returns their IDs and results.
    pub async fn call_others<R: PeerRequest + Clone>(
        &self,
        request: R,
        timeout: Duration,
    ) -> Vec<(u64, Result<R::Response, PeerError>)> {
        let servers = self.others();
        let mut calls = Vec::new();
        for server in &servers {
            calls.push(self.call(*server, request.clone(), timeout));
        }
        let results = join_all(calls).await;
        servers.into_iter().zip(results).collect()
    }

    async fn call_directly<R: PeerRequest>(&self, request: R) -> Result<R::Response, PeerError> {
        let response = {
            let handler = self.handler(R::METHOD)?;
            let handler: &dyn Any = &*handler;
            handler.downcast_ref::<TypedHandler<R>>().expect("method names are unique")(request)
        };
        self.run_to_completion(response).await
    }

    fn call_encoded(
        &self,
        server: u64,
        method: &'static str,
        request: Vec<u8>,
    ) -> BoxFuture<'_, Result<bytes::Bytes, PeerError>> {
        Box::pin(async move {
            if self.cached(server).is_none() {
                self.refresh().await.map_err(PeerError::failed)?;
            }
            self.cached(server).ok_or(PeerError::NotRegistered)?.send(self, method, request).await
        })
    }

    fn handler(&self, method: &str) -> Result<Arc<dyn Handler>, PeerError> {
        self.handlers.read().get(method).cloned().ok_or(PeerError::NotServing)
    }

    /// Runs a handler, and moves it to a task of its own if it has to wait.
    async fn run_to_completion<T: Send + 'static>(
        &self,
        mut handler: BoxFuture<'static, T>,
    ) -> Result<T, PeerError> {
        if let Poll::Ready(response) = futures::poll!(&mut handler) {
            return Ok(response);
        }
        self.runtime.spawn(handler).await.map_err(PeerError::failed)
    }

    fn cached(&self, server: u64) -> Option<Arc<Peer>> {
        self.directory.read().servers.get(&server).cloned()
    }

    /// Replaces the cached registry with `servers`, unless it comes from a later read. `read_at` must have
    /// been taken before the read obtained its timestamp. A process that has been restarted is left out.
    pub fn update(&self, read_at: Instant, servers: &[(u64, ServerEntry)]) {
        let mut directory = self.directory.write();
        if read_at < directory.read_at {
            return;
        }
        directory.read_at = read_at;
        let dead: Vec<_> = servers.iter().filter_map(|(_, entry)| entry.predecessor).collect();
        let is_replaced = |entry: &ServerEntry| entry.liveness.is_some_and(|lease| dead.contains(&lease));
        let others: Vec<_> =
            servers.iter().filter(|(id, entry)| *id != self.id && !is_replaced(entry)).collect();
        directory.memory_limit_bytes_min =
            others.iter().filter_map(|(_, entry)| entry.memory_limit_bytes).min();
        directory.retained = others.iter().map(|(_, entry)| entry.retained.clone()).collect();
        directory.servers.retain(|id, _| others.iter().any(|(other, _)| other == id));
        for (id, entry) in others {
            if let Some(endpoint) = &entry.endpoint {
                directory.servers.entry(*id).or_insert_with(|| Arc::new(Peer::new(endpoint)));
            }
        }
    }

    /// Reads the registry into the cache.
    ///
    /// # Errors
    ///
    /// Fails if the registry cannot be read.
    pub async fn refresh(&self) -> rutile_error::Result<()> {
        let read_at = Instant::now();
        let snapshot = self.client.snapshot(self.client.timestamp().await?);
        self.update(read_at, &registry::servers(&snapshot).await?);
        Ok(())
    }

    /// Makes the servers that can be reached read the registry, after this server has joined or left it.
    pub async fn broadcast_registry_change(&self) {
        for (server, result) in self.call_others(RegistryChanged, BROADCAST_TIMEOUT).await {
            if let Err(error) = result {
                tracing::info!(address = self.address_of(server), %error, "cannot reach another SQL server");
            }
        }
    }

    /// Stops handling requests, and drops the handlers together with the state that they refer to.
    pub fn close(&self) {
        let handlers = std::mem::take(&mut *self.handlers.write());
        drop(handlers);
        self.closed.cancel();
    }

    /// Waits until the server has left the cluster.
    pub async fn closed(&self) {
        self.closed.cancelled().await;
    }
}
