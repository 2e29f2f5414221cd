//! Connections that a proxy relays. Their sessions can move between servers, and keep their ids. See
//! `docs/internals/proxy.md`.

use std::collections::HashSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rutile_cluster::peers::{PeerError, PeerRequest};
use rutile_error::{Error, Result};
use rutile_proto::release::Release;
use serde::{Deserialize, Serialize};

use super::Instance;
use super::connection::ConnectionHandle;
use super::connection_ids::{self, PROXIED_BLOCK_IDS};

/// Time for which a server waits for the others to list their proxied connections.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns whether all servers know of proxies. Release 0.5 takes a proxy's certificate for that of a key-value
/// client.
pub fn are_proxies_enabled() -> bool {
    Release::enabled() >= Release(0, 6, 0)
}

/// A change to the state of a session that its proxy holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateEntry {
    pub key: Vec<u8>,
    /// `None` removes the entry.
    pub value: Option<Vec<u8>>,
}

/// The notice that a proxy must receive before a command has a lasting effect.
pub enum Permit {
    /// No other server could find out whether the command has taken effect.
    Unrecoverable,
    /// The command takes effect if and only if one transaction commits.
    Commit {
        /// Identifies the transaction, and has the command's result.
        record: Vec<u8>,
        /// The changes to the session if it commits.
        changes: Vec<StateEntry>,
    },
}

/// A proxy's response to the request never to resume a session on another server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pinning {
    Acknowledged,
    /// The proxy has left this server, and may have resumed the session on another.
    Left,
}

/// The connection to the proxy of one session.
pub trait ProxyLink: Send + Sync {
    /// Returns the lease of the proxy, with which the connection ends.
    fn lease(&self) -> u64;

    /// Returns a random number that the session has on all servers.
    fn session(&self) -> u128;

    /// Returns whether the proxy grants a permit. Otherwise it may have sent the command to another server.
    fn request_permit(&self, permit: Permit) -> BoxFuture<'_, bool>;

    /// Tells the proxy never to resume the session.
    fn pin(&self) -> BoxFuture<'_, Pinning>;

    /// Makes an idle session report what has changed without a command of its own.
    fn refresh(&self);
}

/// Asks a server which of these connection ids its proxied sessions have.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ListProxied(pub Range<u64>);

impl PeerRequest for ListProxied {
    const METHOD: &'static str = "list_proxied";
    type Response = Vec<u64>;
}

/// The ids that this server can give to proxied sessions without asking the others.
#[derive(Default)]
pub(super) struct IdBlock {
    unused: Range<u64>,
    /// The ids that other servers had when the block was opened.
    taken: HashSet<u64>,
}

impl Instance {
    /// Returns an id for a new proxied session. A session with an earlier id of this server may live on another
    /// server, so the others are asked about each block of ids before it is used.
    ///
    /// # Errors
    ///
    /// Fails with `TooManyConnections` if all ids are in use.
    pub async fn new_proxied_id(&self) -> Result<u64> {
        let mut block = self.proxied_ids.lock().await;
        for _ in 0..=connection_ids::PROXIED_BLOCKS {
            let IdBlock { unused, taken } = &mut *block;
            if let Some(id) = unused.find(|id| !taken.contains(id) && !self.connections.contains_key(id)) {
                return Ok(id);
            }
            let start = self.connection_ids.next_proxied_block();
            let unused = start..start + PROXIED_BLOCK_IDS;
            let answers = self.catalog.peers().call_others(ListProxied(unused.clone()), LIST_TIMEOUT).await;
            let taken = answers.into_iter().filter_map(|(_, ids)| ids.ok()).flatten().collect();
            *block = IdBlock { unused, taken };
        }
        Err(Error::TooManyConnections)
    }

    pub(super) fn list_proxied(&self, ids: &Range<u64>) -> Vec<u64> {
        let proxied = self.connections.iter().filter(|entry| entry.proxy.get().is_some());
        proxied.map(|entry| entry.id).filter(|id| ids.contains(id)).collect()
    }

    /// Returns the first server that is found to have a proxied session. A moving session is missed if its new
    /// server is asked before it arrives, and its old one after it has left.
    ///
    /// # Errors
    ///
    /// Fails with `ServerUnreachable` if the session may be on a server that does not answer.
    pub(super) async fn locate_proxied(&self, id: u64) -> Result<Option<u64>> {
        let peers = self.catalog.peers();
        if self.connections.contains_key(&id) {
            return Ok(Some(peers.id()));
        }
        let ask =
            |server| async move { (server, peers.call(server, ListProxied(id..id + 1), LIST_TIMEOUT).await) };
        let mut answers: FuturesUnordered<_> = peers.others().into_iter().map(ask).collect();
        let mut outcome = Ok(None);
        while let Some((server, answer)) = answers.next().await {
            match answer {
                Ok(ids) if !ids.is_empty() => return Ok(Some(server)),
                Ok(_) | Err(PeerError::NotRegistered | PeerError::NotServing) => {}
                Err(error) => {
                    let address = peers.address_of(server).unwrap_or_default();
                    outcome = Err(Error::ServerUnreachable { address, reason: error.to_string() });
                }
            }
        }
        outcome
    }

    /// Returns the connections that the proxy with this lease relays.
    pub fn connections_of_proxy(&self, lease: u64) -> Vec<Arc<ConnectionHandle>> {
        let is_relayed =
            |connection: &ConnectionHandle| connection.proxy.get().is_some_and(|link| link.lease() == lease);
        self.connections.iter().filter(|entry| is_relayed(entry)).map(|entry| Arc::clone(&entry)).collect()
    }
}
