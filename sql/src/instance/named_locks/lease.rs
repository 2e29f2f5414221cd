//! The lease under which a SQL server holds named locks.
//!
//! The stored expiration is a cluster timestamp. The server gives the lease up `MARGIN` earlier by its own
//! clock and disconnects the holders, so they are gone before another server can consider their locks free. An
//! expired lease is never renewed; the server takes a new one.
//!
//! The lease is longer than the schema lease, so that it outlasts a leader election or the restart of a store.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rutile_client::{Feature, KeyRange, ScanOptions, Snapshot, Timestamp};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use crate::instance::connection::ConnectionHandle;
use rutile_catalog::{Catalog, meta};
use rutile_error::Result;

/// Time for which the locks of a dead server stay held.
const DURATION: Duration = Duration::from_secs(20);
/// Allowance for clock drift, and for the jump of cluster timestamps after a PD leader change.
const MARGIN: Duration = Duration::from_secs(4);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// Time without any holder or waiter after which a lease is given up.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Identifies a lease. It is chosen at random.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct LeaseId(u64);

fn prefix() -> Vec<u8> {
    [rutile_proto::reserved::NAMED_LOCKS, b"l"].concat()
}

impl LeaseId {
    /// Returns the key of the expiration, which is the physical part of a timestamp in milliseconds.
    fn key(self) -> Vec<u8> {
        [&prefix()[..], &self.0.to_be_bytes()].concat()
    }

    /// Returns whether the lease has expired at the snapshot's timestamp `ts`.
    ///
    /// # Errors
    ///
    /// Fails if the lease cannot be read or decoded.
    pub async fn is_expired(self, snapshot: &Snapshot, ts: Timestamp) -> Result<bool> {
        let key = self.key();
        match snapshot.get(&key).await? {
            Some(value) => Ok(meta::decode::<u64>(&key, &value)? < ts.physical_ms()),
            None => Ok(true),
        }
    }
}

/// A lease of this server.
pub(super) struct Lease {
    pub id: LeaseId,
    /// Whether a server of an earlier release, which ignores the queues, may be running.
    has_legacy_peers: AtomicBool,
    state: Mutex<LeaseState>,
}

struct LeaseState {
    /// The end of the lease by the local clock. It does not move once it has passed.
    deadline: Instant,
    last_used: Instant,
    /// The holders and waiters, by ticket.
    members: HashMap<u64, Member>,
}

struct Member {
    wake: Arc<Notify>,
    /// The connection, once it has been granted the lock.
    holder: Option<Arc<ConnectionHandle>>,
}

impl Lease {
    /// Takes a new lease and keeps renewing it while it is in use.
    ///
    /// # Errors
    ///
    /// Fails if the lease cannot be written.
    pub async fn start(catalog: &Arc<Catalog>) -> Result<Arc<Lease>> {
        let now = Instant::now();
        let state =
            LeaseState { deadline: now + (DURATION - MARGIN), last_used: now, members: HashMap::new() };
        let lease = Arc::new(Lease {
            id: LeaseId(rand::random()),
            has_legacy_peers: AtomicBool::new(true),
            state: Mutex::new(state),
        });
        lease.renew(catalog).await?;
        tokio::spawn(Arc::clone(&lease).keep_alive(Arc::clone(catalog)));
        Ok(lease)
    }

    pub fn is_valid(&self) -> bool {
        let state = self.state.lock();
        Instant::now() < state.deadline
    }

    /// Postpones the idle timeout, and returns whether the lease is still valid.
    pub fn touch(&self) -> bool {
        let mut state = self.state.lock();
        state.last_used = Instant::now();
        state.last_used < state.deadline
    }

    pub fn has_legacy_peers(&self) -> bool {
        self.has_legacy_peers.load(Ordering::Relaxed)
    }

    /// Registers a waiter, and returns the signal that [`Lease::wake`] gives it.
    pub fn join(&self, ticket: u64) -> Arc<Notify> {
        let wake = Arc::new(Notify::new());
        self.state.lock().members.insert(ticket, Member { wake: Arc::clone(&wake), holder: None });
        wake
    }

    /// Turns a waiter into a holder, which is disconnected if the lease expires. Returns false if it already has.
    pub fn grant(&self, ticket: u64, connection: &Arc<ConnectionHandle>) -> bool {
        let mut state = self.state.lock();
        let is_valid = Instant::now() < state.deadline;
        if let Some(member) = state.members.get_mut(&ticket).filter(|_| is_valid) {
            member.holder = Some(Arc::clone(connection));
        }
        is_valid
    }

    pub fn leave(&self, ticket: u64) {
        let mut state = self.state.lock();
        state.members.remove(&ticket);
        state.last_used = Instant::now();
    }

    /// Makes a waiter read its queue again, if it is on this server.
    pub fn wake(&self, ticket: u64) {
        if let Some(member) = self.state.lock().members.get(&ticket) {
            member.wake.notify_one();
        }
    }

    async fn renew(&self, catalog: &Catalog) -> Result<()> {
        let (client, started) = (catalog.client(), Instant::now());
        let until_ms = client.timestamp().await?.physical_ms() + DURATION.as_millis() as u64;
        meta::update(client, &self.id.key(), |_: Option<u64>| Some(until_ms)).await?;
        {
            let mut state = self.state.lock();
            if Instant::now() < state.deadline {
                state.deadline = started + (DURATION - MARGIN);
            }
        }
        // The release of TiKV's stores says nothing about the SQL servers.
        let is_upgrading = client.supports(Feature::Plans) && !client.supports(Feature::NamedLockRecords);
        let has_legacy_peers =
            is_upgrading || !catalog.all_servers_support(Feature::NamedLockRecords).await?;
        self.has_legacy_peers.store(has_legacy_peers, Ordering::Relaxed);
        Ok(())
    }

    /// Ends the lease if it has not been used for a while. Returns the time left otherwise.
    fn time_left(&self) -> Option<Duration> {
        let mut state = self.state.lock();
        let now = Instant::now();
        if state.members.is_empty() && now > state.last_used + IDLE_TIMEOUT {
            state.deadline = state.deadline.min(now);
        }
        (now < state.deadline).then(|| state.deadline - now)
    }

    async fn keep_alive(self: Arc<Self>, catalog: Arc<Catalog>) {
        while let Some(left) = self.time_left() {
            let renewal = async {
                tokio::time::sleep(RENEW_INTERVAL).await;
                self.renew(&catalog).await
            };
            if let Ok(Err(error)) = tokio::time::timeout(left, renewal).await {
                tracing::warn!(%error, "failed to renew the lease of the named locks");
            }
        }
        let members = std::mem::take(&mut self.state.lock().members);
        for connection in members.into_values().filter_map(|member| member.holder) {
            tracing::warn!(connection = connection.id, "closing a connection whose named lock has expired");
            connection.kill();
        }
    }
}

/// Deletes the records of the leases that have expired at the snapshot's timestamp `ts`.
pub(super) async fn delete_expired(catalog: &Catalog, snapshot: &Snapshot, ts: Timestamp) -> Result<()> {
    for pair in snapshot.scan(KeyRange::prefix(&prefix()), ScanOptions::default()).collect().await? {
        if meta::decode::<u64>(&pair.key, &pair.value)? < ts.physical_ms() {
            meta::update(catalog.client(), &pair.key, |_: Option<u64>| None).await?;
        }
    }
    Ok(())
}
