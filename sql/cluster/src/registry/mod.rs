//! The stored form of the SQL server registry. [`membership`](crate::membership) has the protocol.
//!
//! ```text
//! m/s server_id  ServerEntry as JSON
//! m/S            IDs of the last servers that stopped in order while they ran jobs, as JSON
//! ```

pub mod endpoint;

use std::collections::BTreeMap;

use rutile_client::{Client, ScanOptions, Snapshot};
use rutile_error::{Error, Result};
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use serde::{Deserialize, Serialize};

use crate::records::{decode, id_key, update};
use crate::schema_use::VersionsInUse;

const SERVER_PREFIX: &[u8] = b"m/s";
const STOPPED_SERVERS_KEY: &[u8] = b"m/S";
const STOPPED_SERVERS_MAX: usize = 256;

/// The memory of the dropped and replaced definitions that one server still holds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedSizes {
    pub total_bytes: usize,
    /// By name, because a database can be dropped and created again.
    pub database_bytes: BTreeMap<String, usize>,
}

/// The registry entry of an SQL server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerEntry {
    /// Lease expiration, as the physical part of a cluster timestamp in milliseconds.
    pub until_ms: u64,
    /// The oldest versions in use, per table.
    #[serde(default)]
    pub in_use: VersionsInUse,
    /// The server's release.
    #[serde(default)]
    pub release: Option<String>,
    /// The server's liveness lease. There is none on TiKV.
    #[serde(default)]
    pub liveness: Option<rutile_proto::ids::LeaseId>,
    /// The liveness lease of the previous process on the server's data directory, which is certainly dead.
    #[serde(default)]
    pub predecessor: Option<rutile_proto::ids::LeaseId>,
    /// The metadata locks that concern other servers.
    #[serde(default)]
    pub locks: crate::metadata_lock::ServerLocks,
    /// The server's RPC endpoint.
    #[serde(default)]
    pub endpoint: Option<endpoint::PeerEndpoint>,
    /// Whether the server's system clock is so far off that object stores may refuse its signatures.
    #[serde(default)]
    pub has_wrong_clock: bool,
    /// The [time zone of the process](rutile_types::SystemZone::of_process). Release 0.5 does not write it.
    #[serde(default)]
    pub time_zone: Option<String>,
    /// The `memory-limit` of the process. Release 0.5 does not write it.
    #[serde(default)]
    pub memory_limit_bytes: Option<usize>,
    /// The dropped definitions that the server still holds. Release 0.5 does not write it.
    #[serde(default)]
    pub retained: RetainedSizes,
}

/// Returns the key of a server's entry.
pub(crate) fn server_key(id: u64) -> Vec<u8> {
    id_key(SERVER_PREFIX, &[id as i64])
}

/// Reads the entries of all SQL servers, ordered by ID.
///
/// # Errors
///
/// Fails if the scan fails or an entry is corrupt.
pub async fn servers(snapshot: &Snapshot) -> Result<Vec<(u64, ServerEntry)>> {
    let pairs = snapshot.scan(KeyRange::prefix(SERVER_PREFIX), ScanOptions::default()).collect().await?;
    let mut servers = Vec::with_capacity(pairs.len());
    for pair in &pairs {
        let id = codec::decode_i64(&mut &pair.key[SERVER_PREFIX.len()..])
            .map_err(|_| Error::internal(format!("the catalog key {} is corrupt", hex::encode(&pair.key))))?;
        servers.push((id as u64, decode(&pair.key, &pair.value)?));
    }
    Ok(servers)
}

/// Records that a server stops in order, so that its jobs are not suspected of having stopped it.
///
/// # Errors
///
/// Fails if the record cannot be updated.
pub async fn record_orderly_stop(client: &Client, server: u64) -> Result<()> {
    let add = |earlier: Option<Vec<u64>>| -> Option<Vec<u64>> {
        Some([server].into_iter().chain(earlier.unwrap_or_default()).take(STOPPED_SERVERS_MAX).collect())
    };
    update(client, STOPPED_SERVERS_KEY, add).await
}

/// Returns whether a server that ran jobs has stopped in order.
///
/// # Errors
///
/// Fails if the read fails or the record is corrupt.
pub async fn has_stopped_in_order(snapshot: &Snapshot, server: u64) -> Result<bool> {
    let Some(record) = snapshot.get(STOPPED_SERVERS_KEY).await? else { return Ok(false) };
    Ok(decode::<Vec<u64>>(STOPPED_SERVERS_KEY, &record)?.contains(&server))
}
