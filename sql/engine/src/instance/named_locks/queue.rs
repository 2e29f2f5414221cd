//! The stored form of a named lock: a queue whose first entry holds the lock and whose other entries wait.

use std::collections::HashSet;

use rutile_client::Snapshot;
use serde::{Deserialize, Serialize};

use rutile_catalog::Catalog;
use rutile_cluster::records;
use rutile_error::Result;

/// Key prefix of the queues. The lock's name follows.
pub(super) fn prefix() -> Vec<u8> {
    [rutile_proto::reserved::NAMED_LOCKS, b"q"].concat()
}

pub(super) fn key(name: &str) -> Vec<u8> {
    [&prefix(), name.as_bytes()].concat()
}

/// A session's place in the queue of one lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct QueueEntry {
    /// A timestamp from the time of the request, which identifies the entry.
    pub ticket: u64,
    /// The entry is void once this server has left the registry.
    #[serde(rename = "lease")]
    pub server: u64,
    pub connection: u64,
    /// The locks that the session holds while it waits, each with the ticket of its entry.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<(String, u64)>,
}

pub(super) fn decode(key: &[u8], value: Option<&[u8]>) -> Result<Vec<QueueEntry>> {
    value.map_or(Ok(Vec::new()), |value| records::decode(key, value))
}

pub(super) async fn read(snapshot: &Snapshot, name: &str) -> Result<Vec<QueueEntry>> {
    let key = key(name);
    decode(&key, snapshot.get(&key).await?.as_deref())
}

/// Removes the entries of the servers that have left the registry. Returns whether there were any.
pub(super) async fn remove_void(queue: &mut Vec<QueueEntry>, catalog: &Catalog) -> Result<bool> {
    let own = catalog.membership().server_id();
    let len = queue.len();
    if queue.iter().any(|entry| entry.server != own) {
        let registered = catalog.membership().registered_servers().await?;
        queue.retain(|entry| entry.server == own || registered.contains(&entry.server));
    }
    Ok(queue.len() < len)
}

/// Returns whether `waiter`, which waits for the lock `name`, is the newest request in a wait cycle. Each
/// cycle therefore has one victim. All queues are read from one snapshot, so the cycle is real.
///
/// The search goes from the locks that a session holds to their waiters, until it reaches the holder of
/// `name`.
pub(super) async fn closes_cycle(snapshot: &Snapshot, name: &str, waiter: &QueueEntry) -> Result<bool> {
    let mut pending = waiter.holds.clone();
    let mut visited = HashSet::new();
    while let Some((held, ticket)) = pending.pop() {
        if !visited.insert(ticket) {
            continue;
        }
        let mut queue = read(snapshot, &held).await?.into_iter();
        if queue.next().is_none_or(|holder| holder.ticket != ticket) {
            continue;
        }
        if held == name {
            return Ok(true);
        }
        pending.extend(queue.filter(|other| other.ticket < waiter.ticket).flat_map(|other| other.holds));
    }
    Ok(false)
}
