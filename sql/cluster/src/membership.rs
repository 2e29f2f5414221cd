//! The SQL server registry: each server's schema lease, the oldest table definitions that it may still use,
//! and its [metadata locks](crate::metadata_lock).
//!
//! A server writes its entry at startup, whenever the entry changes, and once a second, from a dedicated
//! thread that statements cannot delay. The lease is measured in cluster timestamps, and every commit
//! timestamp must lie within it (see `commit_gate`). Other servers can therefore proceed as soon as their
//! timestamps pass the lease, however slow or isolated its holder is. After its lease expires, a server
//! commits nothing until it has rewritten its entry and reloaded the schema.
//!
//! A server's catalog is *current* while its lease is valid and it has loaded every change that was committed
//! more than `LEASE_MS` ago. Only then does it serve clients, so a change need not wait longer than that for
//! any server.
//!
//! An expired entry is deleted once the server's [liveness lease](crate::liveness) has ended too, or once
//! others have been able to renew theirs for `GRACE_MS` while it could not, because strong metadata locks
//! wait for it.
//!
//! A server that has recently missed renewals is *unresponsive*: other servers take over its work, in
//! particular its DDL jobs.
//!
//! The cluster's background [tasks](crate::tasks) are divided among the responsive servers.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use rutile_base::clock;
use rutile_client::{Client, TxnMode, TxnOptions};
use rutile_error::{Error, Result};
use rutile_proto::ids::{LeaseId, Timestamp};
use rutile_proto::release::Release;
use rutile_types::SystemZone;
use tokio::sync::watch;

use crate::metadata_lock::{Audience, RegisteredServer, ServerLocks};
use crate::peers::Peers;
use crate::records::encode;
use crate::registry::{self, RetainedSizes, ServerEntry, server_key};
use crate::schema_use::VersionsInUse;
use crate::tasks::{Candidate, ClusterTask, ServerView, TaskAssignment};

/// Duration of the schema lease.
pub const LEASE_MS: u64 = 6_000;
/// Time for which an expired entry is kept unless its liveness lease has ended. It outlasts the restart of a
/// store. For example, an entry last renewed at 0 s expires at 6 s, and is kept until 20 s.
const GRACE_MS: u64 = 14_000;
/// Maximum time that a commit or the holder of a lock waits for the schema lease to be renewed.
pub const RENEWAL_WAIT: Duration = Duration::from_secs(50);
/// Interval between lease renewals.
const RENEW_MS: u64 = 1_000;
/// Age of an entry at which its server counts as unresponsive.
const UNRESPONSIVE_MS: u64 = 2_000;
/// Offset of the system clock from which a server leaves the cluster's tasks to others.
const CLOCK_OFFSET_US_MAX: i64 = 60_000_000;

/// This server's membership in the registry.
pub struct Membership {
    client: Client,
    id: u64,
    peers: Arc<Peers>,
    /// See [`ServerEntry::predecessor`].
    predecessor: Option<LeaseId>,
    started: Instant,
    lease: watch::Sender<SchemaLease>,
    /// The last entry written.
    written: parking_lot::Mutex<Option<PublishedEntry>>,
    /// Whether the entry was found deleted since the last renewal took effect.
    was_deleted: AtomicBool,
}

/// This server's view of its schema lease.
#[derive(Debug, Clone, Copy, Default)]
pub struct SchemaLease {
    /// Expiration in milliseconds since server start, for checks that have no timestamp.
    ends_ms: u64,
    /// Since when the lease has been valid without a break, on the clock of `ends_ms`.
    began_ms: u64,
    /// The start of the last successful check for catalog changes plus `LEASE_MS`, on the clock of `ends_ms`.
    loaded_until_ms: u64,
    /// The last timestamp at which this server may commit.
    pub until: Timestamp,
    /// Number of times the lease has expired, allowing other servers to change the schema without waiting.
    pub expirations: u64,
    /// Number of times that other servers have deleted the entry, which ends the named locks and metadata
    /// locks.
    pub generation: u64,
    /// The value of `expirations` at the start of the generation.
    pub generation_began: u64,
}

impl SchemaLease {
    /// Returns when the catalog stops being current, in milliseconds since server start. The value does not
    /// change while the server fails to recover.
    pub fn current_until_ms(&self) -> u64 {
        self.ends_ms.min(self.loaded_until_ms)
    }
}

/// An entry that has been written to the registry.
#[derive(Debug, Clone)]
struct PublishedEntry {
    /// Time of the write, in milliseconds since server start.
    at_ms: u64,
    entry: ServerEntry,
}

/// A lease renewal that has just been written.
#[derive(Debug)]
pub struct Renewal {
    written: PublishedEntry,
    /// Whether the previous lease was missing or expired, in which case the cached schema may be outdated.
    pub expired: bool,
    /// Whether other servers have deleted the previous entry.
    pub was_deleted: bool,
    /// The servers that have to read the entry. A wait for the versions in use polls the registry by itself.
    pub audience: Audience,
}

impl Membership {
    /// Creates the membership of a server that has not registered yet.
    pub fn new(client: Client, peers: Arc<Peers>, predecessor: Option<LeaseId>) -> Membership {
        Membership {
            client,
            id: peers.id(),
            peers,
            predecessor,
            started: Instant::now(),
            lease: watch::Sender::new(SchemaLease::default()),
            written: parking_lot::Mutex::new(None),
            was_deleted: AtomicBool::new(false),
        }
    }

    /// Returns this server's ID, chosen randomly at each start.
    #[inline]
    pub fn server_id(&self) -> u64 {
        self.id
    }

    /// Returns the RPC service between SQL servers.
    #[inline]
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    #[inline]
    fn elapsed_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Returns whether fewer than `ms` milliseconds have passed since the server started.
    #[inline]
    fn is_before(&self, ms: u64) -> bool {
        Instant::now() < self.started + Duration::from_millis(ms)
    }

    /// Returns the current lease.
    #[inline]
    pub fn lease(&self) -> SchemaLease {
        *self.lease.borrow()
    }

    /// Returns whether the lease is valid according to the local clock.
    #[inline]
    pub fn has_lease(&self) -> bool {
        self.is_before(self.lease().ends_ms)
    }

    /// Returns whether the catalog is current according to the local clock.
    #[inline]
    pub fn is_current(&self) -> bool {
        self.is_before(self.lease().current_until_ms())
    }

    /// Waits until the catalog is current.
    pub async fn until_current(&self) {
        let mut lease = self.lease.subscribe();
        let _ = lease.wait_for(|lease| self.elapsed_ms() < lease.current_until_ms()).await;
    }

    /// Records that the catalog has all changes that were committed before `time`.
    pub fn record_load(&self, time: Instant) {
        let until_ms = time.saturating_duration_since(self.started).as_millis() as u64 + LEASE_MS;
        self.lease.send_modify(|lease| lease.loaded_until_ms = lease.loaded_until_ms.max(until_ms));
    }

    /// Waits until the lease covers a commit at `ts`.
    ///
    /// # Errors
    ///
    /// Returns `SchemaOutOfDate` if the lease is not renewed within `limit`.
    pub async fn await_lease(&self, ts: Timestamp, limit: Duration) -> Result<SchemaLease> {
        let mut lease = self.lease.subscribe();
        let renewed = async {
            let renewed =
                lease.wait_for(|lease| ts <= lease.until && self.elapsed_ms() < lease.ends_ms).await;
            renewed.ok().map(|lease| *lease)
        };
        self.client.timeout(limit, renewed).await.flatten().ok_or(Error::SchemaOutOfDate)
    }

    /// Waits until the entry is known to exist, unless it was renewed so recently that it cannot have been
    /// deleted.
    ///
    /// # Errors
    ///
    /// Fails if the lease is not renewed in time, or if no timestamp can be obtained.
    pub async fn await_recent_renewal(&self) -> Result<()> {
        if self.elapsed_ms() + LEASE_MS >= self.lease().ends_ms + UNRESPONSIVE_MS {
            self.await_lease(Timestamp::ZERO, RENEWAL_WAIT).await?;
            self.await_lease(self.client.timestamp().await?, RENEWAL_WAIT).await?;
        }
        Ok(())
    }

    /// Waits until the generation differs from `generation`, and returns the new generation.
    pub async fn next_generation(&self, generation: u64) -> u64 {
        let mut lease = self.lease.subscribe();
        let changed = lease.wait_for(|lease| lease.generation != generation).await;
        changed.expect("the sender outlives the wait").generation
    }

    /// Writes the entry if it has changed or is due for renewal. The lease takes effect when the renewal is
    /// passed to [`Membership::activate`]. `retained` is called only if the entry is written.
    ///
    /// # Errors
    ///
    /// Fails if a timestamp cannot be obtained or the entry cannot be committed.
    pub async fn announce(
        &self,
        client: &Client,
        in_use: VersionsInUse,
        locks: ServerLocks,
        retained: impl FnOnce() -> RetainedSizes,
    ) -> Result<Option<Renewal>> {
        let now_ms = self.elapsed_ms();
        let previous = self.written.lock().clone();
        let unchanged = previous
            .as_ref()
            .filter(|before| before.entry.in_use.has_same_versions(&in_use) && before.entry.locks == locks);
        if unchanged.is_some_and(|before| now_ms < before.at_ms + RENEW_MS) {
            return Ok(None);
        }
        let audience = previous.as_ref().map_or(Audience::All, |before| locks.audience(&before.entry.locks));
        // The entry reflects nothing after the start timestamp, so its commit needs no second timestamp from
        // PD. The commit is still ordered after every read that has missed the entry.
        let txn =
            client.begin(TxnOptions { autocommit: true, waits_for_locks: true, ..optimistic() }).await?;
        let now = txn.start_ts().await?;
        let until_ms = now.physical_ms() + LEASE_MS;
        let release = Some(Release::current().to_string());
        let endpoint = Some(self.peers.endpoint());
        let liveness = self.client.lease_id();
        let predecessor = self.predecessor;
        let has_wrong_clock = clock::system_offset_us().is_some_and(|us| us.abs() > CLOCK_OFFSET_US_MAX);
        let entry = ServerEntry {
            until_ms,
            in_use,
            release,
            liveness,
            predecessor,
            locks,
            endpoint,
            has_wrong_clock,
            time_zone: Some(SystemZone::of_process().to_string()),
            memory_limit_bytes: Some(rutile_base::memory::limit_bytes()),
            retained: retained(),
        };
        // A deletion starts after the lease, so it conflicts with a renewal that starts within it.
        if previous.as_ref().is_some_and(|before| before.entry.until_ms < now.physical_ms())
            && txn.view(now).get(&server_key(self.id)).await?.is_none()
        {
            self.was_deleted.store(true, Ordering::Relaxed);
        }
        txn.put(server_key(self.id), encode(&entry)?)?;
        let committed = txn.commit().await?;
        let was_valid = |before: PublishedEntry| {
            committed.is_some_and(|committed| committed.physical_ms() <= before.entry.until_ms)
        };
        let expired = !previous.is_some_and(was_valid);
        let was_deleted = self.was_deleted.load(Ordering::Relaxed);
        Ok(Some(Renewal { written: PublishedEntry { at_ms: now_ms, entry }, expired, was_deleted, audience }))
    }

    /// Activates a renewed lease. After an expiration, the caller must have reloaded the schema first.
    pub fn activate(&self, renewal: Renewal) {
        *self.written.lock() = Some(renewal.written.clone());
        self.lease.send_modify(|lease| {
            lease.ends_ms = renewal.written.at_ms + LEASE_MS;
            lease.until = Timestamp::compose(renewal.written.entry.until_ms, 0);
            if renewal.expired {
                lease.expirations += 1;
                lease.began_ms = self.elapsed_ms();
            }
            if self.was_deleted.swap(false, Ordering::Relaxed) {
                lease.generation += 1;
                lease.generation_began = lease.expirations;
            }
        });
    }

    /// Gives up the lease and deletes the entry at shutdown.
    ///
    /// # Errors
    ///
    /// Fails if the deletion cannot be committed.
    pub async fn deregister(&self, client: &Client) -> Result<()> {
        self.lease.send_modify(|lease| {
            lease.ends_ms = 0;
            lease.until = Timestamp::ZERO;
        });
        let txn = client.begin(optimistic()).await?;
        txn.start_ts().await?;
        txn.delete(server_key(self.id))?;
        txn.commit().await?;
        Ok(())
    }

    /// Returns the servers with a valid lease, including this server.
    ///
    /// # Errors
    ///
    /// Fails if the registry cannot be read or updated.
    pub async fn live(&self) -> Result<Vec<(u64, ServerEntry)>> {
        let (ts, mut servers) = self.read(&self.client).await?;
        servers.retain(|(id, entry)| *id == self.id || entry.until_ms >= ts.physical_ms());
        Ok(servers)
    }

    /// Returns the IDs of the servers whose named locks are valid.
    ///
    /// # Errors
    ///
    /// Fails if the registry cannot be read or updated.
    pub async fn registered_servers(&self) -> Result<Vec<u64>> {
        let (_, servers) = self.read(&self.client).await?;
        Ok(servers.into_iter().map(|(id, _)| id).collect())
    }

    /// Returns the servers whose metadata locks are valid at `ts`, which was requested after `started`.
    ///
    /// # Errors
    ///
    /// Fails if the registry cannot be read or updated.
    pub async fn lock_servers(
        &self,
        client: &Client,
        started: Instant,
        ts: Timestamp,
    ) -> Result<Vec<RegisteredServer>> {
        let servers = self.read_at(client, started, ts).await?;
        // The entry of a dead process stays for the commits that it may have sent, but it has no sessions.
        let dead: Vec<LeaseId> = servers.iter().filter_map(|(_, entry)| entry.predecessor).collect();
        let servers = servers
            .into_iter()
            .filter(|(_, entry)| entry.liveness.is_none_or(|lease| !dead.contains(&lease)));
        let servers = servers.map(|(id, entry)| RegisteredServer {
            id,
            is_live: entry.until_ms >= ts.physical_ms(),
            locks: entry.locks,
        });
        Ok(servers.collect())
    }

    /// Like [`Membership::read_at`], at a new timestamp.
    fn read<'a>(&'a self, client: &'a Client) -> BoxFuture<'a, Result<(Timestamp, Vec<(u64, ServerEntry)>)>> {
        Box::pin(async move {
            let started = Instant::now();
            let ts = client.timestamp().await?;
            Ok((ts, self.read_at(client, started, ts).await?))
        })
    }

    /// Reads the registry at `ts`, which was requested after `started`. Deletes the entries of the servers
    /// that have failed, and returns the remaining entries.
    fn read_at<'a>(
        &'a self,
        client: &'a Client,
        started: Instant,
        ts: Timestamp,
    ) -> BoxFuture<'a, Result<Vec<(u64, ServerEntry)>>> {
        Box::pin(async move {
            let has_been_writable = self.has_lease() && self.lease().began_ms + GRACE_MS < self.elapsed_ms();
            let has_failed = |entry: &ServerEntry| {
                let is_overdue = entry.until_ms + GRACE_MS < ts.physical_ms();
                match entry.liveness {
                    Some(lease) if self.client.has_lease_ended(lease) => entry.until_ms < ts.physical_ms(),
                    Some(_) => is_overdue && has_been_writable,
                    None => is_overdue,
                }
            };
            let mut registered = Vec::new();
            for (id, entry) in registry::servers(&client.snapshot(ts)).await? {
                if id == self.id || !has_failed(&entry) || !self.delete(id, ts).await? {
                    registered.push((id, entry));
                }
            }
            self.peers.update(started, &registered);
            Ok(registered)
        })
    }

    /// Deletes a server's entry, unless it has been written since `read_ts`. Returns whether it did.
    async fn delete(&self, id: u64, read_ts: Timestamp) -> Result<bool> {
        let txn = self.client.begin(TxnOptions { start_ts: Some(read_ts), ..optimistic() }).await?;
        txn.start_ts().await?;
        txn.delete(server_key(id))?;
        match txn.commit().await {
            Ok(_) => Ok(true),
            Err(error) if error.is_retryable_transaction() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    /// Returns the IDs of the responsive servers.
    ///
    /// # Errors
    ///
    /// Fails if the registry cannot be read or updated.
    pub async fn responsive_servers(&self) -> Result<Vec<u64>> {
        let live = self.live().await?;
        let now_ms = self.client.timestamp().await?.physical_ms();
        Ok(candidates(&live, now_ms, UNRESPONSIVE_MS).into_iter().map(|server| server.id).collect())
    }

    /// Returns whether schema changes are certain to have waited for a read that has just ended. `lease` is
    /// the lease from before the reader obtained its definitions.
    #[inline]
    pub fn lease_covers_read(&self, lease: &SchemaLease) -> bool {
        let current = self.lease();
        self.is_before(current.ends_ms) && current.expirations == lease.expirations
    }

    /// Reads the registry, and divides the cluster's tasks among its servers. A server without a lease
    /// assigns nothing.
    ///
    /// # Errors
    ///
    /// Fails if the server registry cannot be read.
    pub async fn view(&self) -> Result<ServerView> {
        let live = self.live().await?;
        let now_ms = self.client.timestamp().await?.physical_ms();
        let eligible = if self.has_lease() { &live[..] } else { &[] };
        let assignment = |age_ms| TaskAssignment::new(self.id, candidates(eligible, now_ms, age_ms));
        Ok(ServerView {
            responsive: assignment(UNRESPONSIVE_MS),
            leased: assignment(LEASE_MS),
            live: live.iter().map(|(id, _)| *id).collect(),
        })
    }

    /// Returns whether a task is assigned to this server. Two servers may both believe so while the registry
    /// changes.
    ///
    /// # Errors
    ///
    /// Fails if the server registry cannot be read.
    pub async fn is_assigned(&self, task: ClusterTask) -> Result<bool> {
        Ok(self.has_lease() && self.view().await?.responsive.is_local(task))
    }

    /// Returns the IDs of the servers with a valid lease.
    ///
    /// # Errors
    ///
    /// Fails if the server registry cannot be read or updated.
    pub async fn live_servers(&self) -> Result<Vec<u64>> {
        Ok(self.live().await?.into_iter().map(|(id, _)| id).collect())
    }
}

/// Returns the servers whose entries are at most `age_ms` old at `now_ms`.
fn candidates(servers: &[(u64, ServerEntry)], now_ms: u64, age_ms: u64) -> Vec<Candidate> {
    let recent = servers.iter().filter(|(_, entry)| entry.until_ms + age_ms >= now_ms + LEASE_MS);
    recent.map(|(id, entry)| Candidate { id: *id, has_wrong_clock: entry.has_wrong_clock }).collect()
}

fn optimistic() -> TxnOptions {
    TxnOptions { mode: TxnMode::Optimistic, allow_on_almost_full: true, ..TxnOptions::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unresponsive_server_disputes_its_tasks_until_its_lease_ends() {
        let entry = |renewed_ms: u64, has_wrong_clock: bool| ServerEntry {
            until_ms: renewed_ms + LEASE_MS,
            in_use: VersionsInUse::default(),
            release: None,
            liveness: None,
            predecessor: None,
            locks: ServerLocks::default(),
            endpoint: None,
            has_wrong_clock,
            time_zone: None,
            memory_limit_bytes: None,
            retained: Default::default(),
        };
        let servers = [(1, entry(3000, true)), (2, entry(0, false)), (3, entry(3000, false))];
        let at = |now_ms: u64, age_ms: u64| -> Vec<(u64, bool)> {
            candidates(&servers, now_ms, age_ms)
                .iter()
                .map(|server| (server.id, server.has_wrong_clock))
                .collect()
        };
        assert_eq!(at(3000, UNRESPONSIVE_MS), [(1, true), (3, false)]);
        assert_eq!(at(3000, LEASE_MS), [(1, true), (2, false), (3, false)]);
        assert_eq!(at(LEASE_MS + 1, LEASE_MS), [(1, true), (3, false)]);
    }
}
