//! Registry of SQL servers under the key `mconsole/s<id>`. Each server publishes its status and long-running
//! sessions there, and picks up kill requests from other servers.

use std::time::Duration;

use rutile_catalog::meta;
use rutile_client::{Client, Timestamp};
use rutile_error::Result;
use rutile_net::{Vitals, now_ms};
use rutile_sql::instance::Instance;
use serde::{Deserialize, Serialize};

use crate::Console;

const PREFIX: &str = "mconsole/s";
const TICK: Duration = Duration::from_secs(1);
/// Ticks between updates of the entry while there are no long-running sessions.
const IDLE_UPDATE_TICKS: u64 = 10;
/// A server whose entry is older than this is considered dead.
const ENTRY_TTL_MS: u64 = 30_000;
const SESSIONS_MAX: usize = 100;
const TEXT_BYTES_MAX: usize = 500;

/// A connection that is running a statement or has an open transaction.
#[derive(Clone, Serialize, Deserialize)]
pub struct ActiveSession {
    pub id: u64,
    #[serde(rename = "who")]
    pub user_host: String,
    pub seconds: u64,
    pub state: String,
    pub statement: Option<String>,
    pub transaction: Option<u64>,
}

/// The registry entry of one SQL server.
#[derive(Clone, Serialize, Deserialize)]
pub struct ServerEntry {
    pub id: u64,
    pub address: String,
    pub vitals: Vitals,
    /// Clock offset relative to the PD leader.
    #[serde(rename = "ahead_ms")]
    pub clock_offset_ms: i64,
    pub connections: usize,
    /// Active sessions, longest-running first.
    pub sessions: Vec<ActiveSession>,
    /// Time of the last update, by the cluster's clock.
    #[serde(rename = "noted_ms")]
    updated_ms: u64,
    #[serde(rename = "ends")]
    kill_requests: Vec<KillRequest>,
}

/// A request to kill a connection, or only its statement.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct KillRequest {
    pub server: u64,
    pub connection: u64,
    /// Kills the connection if true, and only its running statement otherwise.
    pub whole: bool,
    /// Whether the requester has the SYSTEM_USER privilege.
    #[serde(default)]
    pub by_system_user: bool,
}

fn key(id: u64) -> Vec<u8> {
    format!("{PREFIX}{id:x}").into_bytes()
}

impl KillRequest {
    /// Kills the target immediately if it is on this server. Otherwise queues the request, which the other
    /// server handles within a second.
    ///
    /// # Errors
    ///
    /// Fails if the request cannot be written to the cluster, or SYSTEM_USER protects a connection on this server.
    pub async fn submit(self, instance: &Instance) -> Result<()> {
        if self.server != instance.catalog.server_id() {
            let enqueue = |entry: ServerEntry| ServerEntry {
                kill_requests: [&entry.kill_requests[..], &[self]].concat(),
                ..entry
            };
            return meta::update(&instance.client, &key(self.server), |entry| entry.map(enqueue)).await;
        }
        match instance.connection(self.connection) {
            Some(connection) if connection.is_protected_from(self.by_system_user) => {
                return Err(rutile_error::Error::KillDenied { id: self.connection });
            }
            Some(connection) if self.whole => connection.kill(),
            Some(connection) => connection.kill_query(),
            None => {}
        }
        Ok(())
    }
}

/// Returns this server's sessions that have been active for at least `seconds_min`.
fn sessions(instance: &Instance, seconds_min: u64) -> Vec<ActiveSession> {
    let busy = instance
        .processes()
        .into_iter()
        .filter(|process| process.info.is_some() || process.transaction.is_some());
    let mut sessions: Vec<ActiveSession> = busy
        .map(|process| ActiveSession {
            id: process.id,
            user_host: format!("{}@{}", process.user, process.host),
            seconds: process
                .transaction
                .map_or(0, |ts| now_ms().saturating_sub(Timestamp(ts).physical_ms()) / 1000)
                .max(process.seconds),
            state: process.state.into_owned(),
            statement: process.info.map(|text| text[..text.floor_char_boundary(TEXT_BYTES_MAX)].to_owned()),
            transaction: process.transaction,
        })
        .filter(|session| session.seconds >= seconds_min)
        .collect();
    sessions.sort_by_key(|session| std::cmp::Reverse(session.seconds));
    sessions.truncate(SESSIONS_MAX);
    sessions
}

impl ServerEntry {
    fn local(console: &Console, sessions: Vec<ActiveSession>) -> ServerEntry {
        let (instance, addr) = (&console.instance, console.instance.config.addr);
        let named = instance
            .globals()
            .get("hostname")
            .filter(|_| addr.ip().is_unspecified())
            .map(|name| format!("{}:{}", name.as_str(), addr.port()));
        ServerEntry {
            id: instance.catalog.server_id(),
            address: named.unwrap_or_else(|| addr.to_string()),
            vitals: Vitals::current(),
            clock_offset_ms: console.survey.lock().as_ref().map_or(0, |survey| survey.local_clock_offset_ms),
            connections: instance.connection_count(),
            sessions,
            updated_ms: 0,
            kill_requests: Vec::new(),
        }
    }

    /// Lists the entries of live servers and deletes those of dead ones.
    ///
    /// # Errors
    ///
    /// Fails if the entries cannot be read or deleted.
    pub async fn list(client: &Client) -> Result<Vec<ServerEntry>> {
        let (entries, now_ms) = (
            meta::scan_records::<ServerEntry>(client, PREFIX.as_bytes()).await?,
            client.timestamp().await?.physical_ms(),
        );
        let (live, dead): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| entry.updated_ms + ENTRY_TTL_MS > now_ms);
        for entry in dead {
            meta::update(client, &key(entry.id), |_| None::<ServerEntry>).await?;
        }
        Ok(live)
    }

    /// Returns this server's current entry, followed by the other servers' entries if the cluster responds.
    pub(crate) async fn all(console: &Console) -> Vec<ServerEntry> {
        let registered = crate::timeout::with_timeout(ServerEntry::list(&console.instance.client))
            .await
            .unwrap_or_default();
        let local = ServerEntry::local(console, sessions(&console.instance, 0));
        let id = local.id;
        [local].into_iter().chain(registered.into_iter().filter(|other| other.id != id)).collect()
    }
}

/// Keeps this server's entry up to date until the server stops.
pub(crate) async fn run_heartbeat(console: &Console) {
    let (instance, mut was_idle) = (&console.instance, true);
    for tick in 0.. {
        let sessions = sessions(instance, 1);
        let is_idle = sessions.is_empty();
        if (!is_idle || !was_idle || tick % IDLE_UPDATE_TICKS == 0)
            && let Err(error) = publish(instance, ServerEntry::local(console, sessions)).await
        {
            tracing::debug!(%error, "failed to publish this server's console entry");
        }
        was_idle = is_idle;
        if instance.shutdown.run_until_cancelled(tokio::time::sleep(TICK)).await.is_none() {
            break;
        }
    }
    let _ = meta::update(&instance.client, &key(instance.catalog.server_id()), |_| None::<ServerEntry>).await;
}

async fn publish(instance: &Instance, entry: ServerEntry) -> Result<()> {
    let (updated_ms, mut kill_requests) = (instance.client.timestamp().await?.physical_ms(), Vec::new());
    meta::update(&instance.client, &key(entry.id), |stored: Option<ServerEntry>| {
        kill_requests = stored.map(|stored| stored.kill_requests).unwrap_or_default();
        Some(ServerEntry { updated_ms, ..entry.clone() })
    })
    .await?;
    for request in kill_requests {
        if let Err(error) = request.submit(instance).await {
            tracing::warn!(%error, "refused a kill request from the console");
        }
    }
    Ok(())
}
