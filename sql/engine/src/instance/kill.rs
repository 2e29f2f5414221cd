//! KILL of a connection on any SQL server. The connection's server decides whether the account may kill it.

use std::time::Duration;

use rutile_auth::SecurityContext;
use rutile_cluster::peers::{PeerError, PeerRequest};
use rutile_error::{Error, Result};
use rutile_executor::system_tables::cluster;
use serde::{Deserialize, Serialize};

use super::proxied::{Pinning, are_proxies_enabled};
use super::{Instance, connection_ids};

/// Time for which a statement waits for the server of a connection.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Time allowed for reading the registry, if a connection id names no known server.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which KILL waits until the session's proxy knows of it. A proxy does not answer while its client
/// leaves a result unread.
const PIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of times that KILL follows a session to another server.
const MOVES_MAX: usize = 10;
/// Time that a moving session gets to leave its server.
const MOVE_PAUSE: Duration = Duration::from_millis(20);

/// A request to kill a connection, or only its running statement.
#[derive(Clone, Serialize, Deserialize)]
pub struct KillRequest {
    id: u64,
    query_only: bool,
    /// The requester's connection, which is not interrupted even if it is the target.
    requester: Option<u64>,
    user: String,
    is_admin: bool,
    is_system_user: bool,
}

/// The answer to a [`KillRequest`].
#[derive(Serialize, Deserialize)]
pub enum KillOutcome {
    Accepted,
    NoSuchConnection,
    Denied,
    /// The session's proxy has left the server.
    Moved,
}

impl PeerRequest for KillRequest {
    const METHOD: &'static str = "kill";
    type Response = KillOutcome;
}

impl KillRequest {
    /// Creates the request of an account with these privileges, from the connection `requester`.
    pub fn new(id: u64, query_only: bool, access: &SecurityContext, requester: Option<u64>) -> KillRequest {
        KillRequest {
            id,
            query_only,
            requester,
            user: access.account.user.clone(),
            is_admin: access.is_connection_admin(),
            is_system_user: access.is_system_user(),
        }
    }
}

impl Instance {
    /// Returns the server that has issued a connection id, according to the cached registry.
    pub(crate) fn server_of(&self, connection: u64) -> Option<u64> {
        self.catalog.peers().owner_of(connection_ids::server_number(connection)?)
    }

    /// Returns whether a connection id may belong to another server.
    pub(crate) fn is_remote(&self, connection: u64) -> bool {
        if may_move(connection) {
            return self.connection(connection).is_none();
        }
        self.server_of(connection).is_some_and(|server| server != self.catalog.membership().server_id())
    }

    /// Sends a request to the SQL server that holds connection `id`. A request to this server itself works
    /// without the rest of the cluster.
    ///
    /// # Errors
    ///
    /// Fails with `NoSuchThread` if there is no such server, or with `ServerUnreachable`.
    pub(crate) async fn call_server_of<R: PeerRequest>(&self, id: u64, request: R) -> Result<R::Response> {
        let peers = self.catalog.peers();
        let server = if may_move(id) {
            self.locate_proxied(id).await?
        } else {
            if self.server_of(id).is_none() {
                // Without a quorum, the cached registry is the best that is known.
                let _ = tokio::time::timeout(LOOKUP_TIMEOUT, peers.refresh()).await;
            }
            self.server_of(id)
        };
        let server = server.ok_or(Error::NoSuchThread { id })?;
        let address = peers.address_of(server).unwrap_or_default();
        cluster::call(&self.catalog, server, request, CALL_TIMEOUT).await.map_err(|error| match error {
            PeerError::NotRegistered | PeerError::NotServing => Error::NoSuchThread { id },
            error => Error::ServerUnreachable { address, reason: error.to_string() },
        })
    }

    /// Kills a connection or its statement.
    ///
    /// # Errors
    ///
    /// Fails with `NoSuchThread` or `KillDenied`, or with `ServerUnreachable` if the outcome is unknown.
    pub async fn kill(&self, request: KillRequest) -> Result<()> {
        let id = request.id;
        for _ in 0..MOVES_MAX {
            let outcome = match self.call_server_of(id, request.clone()).await {
                Err(Error::NoSuchThread { .. }) => KillOutcome::NoSuchConnection,
                outcome => outcome?,
            };
            match outcome {
                KillOutcome::Accepted => return Ok(()),
                KillOutcome::Denied => return Err(Error::KillDenied { id }),
                KillOutcome::NoSuchConnection if !may_move(id) => break,
                KillOutcome::NoSuchConnection | KillOutcome::Moved => tokio::time::sleep(MOVE_PAUSE).await,
            }
        }
        Err(Error::NoSuchThread { id })
    }

    /// Handles a request for a connection of this server.
    pub(super) async fn kill_local(&self, request: KillRequest) -> KillOutcome {
        let Some(target) = self.connection(request.id) else { return KillOutcome::NoSuchConnection };
        let is_allowed = request.is_admin || target.user() == request.user;
        if !is_allowed || target.is_protected_from(request.is_system_user) {
            return KillOutcome::Denied;
        }
        if request.requester == Some(target.id) {
            return KillOutcome::Accepted;
        }
        if request.query_only {
            target.kill_query();
            return KillOutcome::Accepted;
        }
        // Otherwise a crash of this server could revive the session.
        let pinning = match target.proxy.get() {
            Some(link) => tokio::time::timeout(PIN_TIMEOUT, link.pin()).await.ok(),
            None => None,
        };
        target.kill();
        if pinning == Some(Pinning::Left) { KillOutcome::Moved } else { KillOutcome::Accepted }
    }
}

/// Returns whether the session with this id may be on any server.
fn may_move(id: u64) -> bool {
    connection_ids::is_proxied(id) && are_proxies_enabled()
}
