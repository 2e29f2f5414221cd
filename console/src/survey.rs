//! Collects the status of all processes in a cluster, tolerating those that do not respond.

use std::time::Instant;

use futures::future::join_all;
use rutile_backup::task::BackupTask;
use rutile_base::clock::{Reading, now_ms};
use rutile_catalog::service::{system_zone, upgrade};
use rutile_client::Client;
use rutile_client::clock::ClusterClock;
use rutile_cluster::peers::{PeerError, Peers};
use rutile_cluster::registry;
use rutile_net::{Vitals, http, strip_scheme};
use rutile_proto::ids::StoreId;
use rutile_proto::pdpb::ClockHistory;
use rutile_proto::release::Release;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer};

use crate::replication::Replication;
use crate::servers::GetStatus;
use crate::timeout::{TIMEOUT, with_timeout};

/// The start of the [name](ProcessStatus::name) of a SQL server.
pub(crate) const SQL_SERVER: &str = "SQL server";

pub(crate) async fn get<T: DeserializeOwned>(address: &str, path: &str) -> Result<T, String> {
    serde_json::from_value(with_timeout(http::call(address, "GET", path, None)).await?)
        .map_err(|error| error.to_string())
}

/// A store as reported by PD's HTTP API.
#[derive(Default, Deserialize)]
pub struct Store {
    pub store: StoreMeta,
    pub status: StoreStatus,
}

/// The identity and state of a store.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StoreMeta {
    pub id: StoreId,
    pub address: String,
    pub version: String,
    pub state_name: String,
}

/// The disk usage and region counts of a store.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StoreStatus {
    #[serde(rename = "capacity", deserialize_with = "deserialize_size")]
    pub capacity_bytes: u64,
    #[serde(rename = "available", deserialize_with = "deserialize_size")]
    pub available_bytes: u64,
    #[serde(rename = "used_size", deserialize_with = "deserialize_size")]
    pub used_bytes: u64,
    pub leader_count: u64,
    pub region_count: u64,
}

/// Reads a size such as `1.5GiB`, which is the only form that TiKV's PD reports, as bytes.
fn deserialize_size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let text = String::deserialize(deserializer)?;
    let size: bytesize::ByteSize = text.parse().map_err(serde::de::Error::custom)?;
    Ok(size.as_u64())
}

/// Cluster-wide information from PD's HTTP API.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct ClusterSummary {
    /// Release of the cluster. TiKV's PD reports neither this nor the counts below.
    pub release: Option<String>,
    pub regions: Option<u64>,
    pub regions_lacking_replicas: Option<u64>,
}

/// The cluster topology known to PD.
#[derive(Default)]
pub struct Topology {
    /// Names and addresses of the PD members, leader first.
    pub members: Vec<(String, String)>,
    pub stores: Vec<Store>,
    pub cluster: ClusterSummary,
    /// Running operators.
    pub operators: Vec<String>,
}

impl Topology {
    /// Asks PD.
    ///
    /// # Errors
    ///
    /// Fails with the reason if it has no leader or does not answer in time.
    pub async fn read(client: &Client) -> Result<Topology, String> {
        #[derive(Deserialize)]
        struct Stores {
            stores: Vec<Store>,
        }
        let mut response = with_timeout(client.pd().members()).await?;
        let leader = response.leader.unwrap_or_default().name;
        response.members.sort_by_key(|member| member.name != leader);
        let members: Vec<_> = response
            .members
            .into_iter()
            .map(|member| {
                (member.name, member.client_urls.first().map_or("", |url| strip_scheme(url)).to_owned())
            })
            .collect();
        let (_, leader) = members.first().ok_or("PD has no members")?;
        let (stores, cluster, operators) = tokio::join!(
            get::<Stores>(leader, "/pd/api/v1/stores"),
            get(leader, "/pd/api/v1/cluster"),
            get(leader, "/pd/api/v1/operators")
        );
        Ok(Topology {
            members,
            stores: stores?.stores,
            cluster: cluster?,
            operators: operators.unwrap_or_default(),
        })
    }
}

/// The status of one process.
pub struct ProcessStatus {
    /// Display name, including the address.
    pub name: String,
    pub address: String,
    /// The process's vitals, or the reason why it did not respond.
    pub vitals: Result<Vitals, String>,
    /// Lower bound of the distance by which its system clock is ahead of the cluster time.
    pub clock_offset_ms: i64,
}

impl ProcessStatus {
    async fn probe(name: String, address: &str) -> ProcessStatus {
        let before_ms = now_ms();
        let request = async {
            match http::call(address, "GET", Vitals::PATH, None).await {
                Ok(response) => Ok(serde_json::from_value(response).unwrap_or_default()),
                // The process is up, but is another implementation.
                Err(http::Error::Rejected(_)) => Ok(Vitals::default()),
                Err(http::Error::Unreachable { reason, .. }) => Err(reason),
            }
        };
        ProcessStatus::new(&name, address, with_timeout(request).await, before_ms)
    }

    /// Probes the SQL servers whose leases are valid. The others have stopped or failed, and need not come
    /// back.
    async fn probe_sql_servers(client: &Client, peers: &Peers) -> rutile_error::Result<Vec<ProcessStatus>> {
        let read_at = Instant::now();
        let ts = client.timestamp().await?;
        let servers = registry::servers(&client.snapshot(ts)).await?;
        peers.update(read_at, &servers);
        let probe = async |server: u64| {
            let status_address = peers.address_of(server)?;
            let before_ms = now_ms();
            let (address, vitals) = match peers.call(server, GetStatus, TIMEOUT).await {
                Ok(status) => (status.address, Ok(status.vitals)),
                Err(PeerError::NotRegistered | PeerError::NotServing) => return None,
                Err(error) => (status_address, Err(error.to_string())),
            };
            Some(ProcessStatus::new(SQL_SERVER, &address, vitals, before_ms))
        };
        let mut probes = Vec::new();
        for (server, _) in servers.iter().filter(|(_, entry)| entry.until_ms >= ts.physical_ms()) {
            probes.push(probe(*server));
        }
        Ok(join_all(probes).await.into_iter().flatten().collect())
    }

    /// Creates the status from the answer to a request that was sent at `before_ms`.
    fn new(name: &str, address: &str, vitals: Result<Vitals, String>, before_ms: u64) -> ProcessStatus {
        let reported_ms = vitals
            .as_ref()
            .ok()
            .map(|vitals| vitals.now_ms)
            .filter(|report_time_ms| *report_time_ms > 0)
            .unwrap_or(before_ms);
        let clock_offset_ms =
            reported_ms as i64 - reported_ms.clamp(before_ms, now_ms().max(before_ms)) as i64;
        ProcessStatus {
            name: format!("{name} at {address}"),
            address: address.to_owned(),
            vitals,
            clock_offset_ms,
        }
    }
}

/// Returns how many milliseconds this process's time is behind the cluster's, and the clock history. TiKV has
/// neither.
async fn read_cluster_clock(client: &Client, topology: &Topology) -> Option<(i64, ClockHistory)> {
    if topology
        .stores
        .iter()
        .any(|store| Release::from_store_version(&store.store.version) == Release::FOREIGN)
    {
        return None;
    }
    let clock = with_timeout(ClusterClock::open(client)).await.ok()?;
    let (now, history) = with_timeout(clock.read()).await.ok()?;
    let own = Reading::since(Instant::now(), rutile_base::clock::now_us());
    Some((now.offset_us(&own) / 1000, history))
}

/// A snapshot of the status of the whole cluster.
#[derive(Default)]
pub struct Survey {
    /// The cluster time.
    pub now_ms: u64,
    /// The clock history, unless the cluster time is unknown and this process's time is used instead.
    pub clock_history: Option<ClockHistory>,
    pub topology: Topology,
    pub processes: Vec<ProcessStatus>,
    pub backups: Vec<BackupTask>,
    /// The release that is enabled for the SQL servers, which is the last to be raised.
    pub enabled_release: Option<Release>,
    /// The differences between the `SYSTEM` time zones of the SQL servers, which can exist until an upgrade
    /// is finalized.
    pub time_zone_disagreement: Option<String>,
    /// Why the binary log has stopped, if it has.
    pub binlog_incident: Option<String>,
    pub replication: Replication,
    /// The error if the topology could not be read from PD.
    pub pd_error: Option<String>,
    /// The error if the catalog could not be read from the stores.
    pub catalog_error: Option<String>,
}

impl Survey {
    /// Returns the physical time of the timestamps at the time of the survey.
    pub(crate) fn timestamp_ms(&self) -> u64 {
        self.now_ms + self.clock_history.as_ref().map_or(0, |history| history.current().lead_ms)
    }

    /// Surveys the cluster. Takes at most a few seconds.
    pub async fn take(client: &Client, peers: &Peers) -> Survey {
        let topology = match Topology::read(client).await {
            Ok(map) => map,
            Err(reason) => return Survey { pd_error: Some(reason), ..Survey::default() },
        };
        let (behind_ms, clock_history) = read_cluster_clock(client, &topology).await.unzip();
        let behind_ms = behind_ms.unwrap_or(0);
        let mut probes: Vec<_> = topology
            .members
            .iter()
            .map(|(name, address)| ProcessStatus::probe(format!("placement driver {name}"), address))
            .collect();
        for Store { store, .. } in &topology.stores {
            if Release::from_store_version(&store.version) != Release::FOREIGN {
                probes.push(ProcessStatus::probe(format!("store {}", store.id), &store.address));
            }
        }
        let (mut processes, servers, backups, enabled_release, time_zone_disagreement, binlog_incident) = tokio::join!(
            join_all(probes),
            tokio::time::timeout(2 * TIMEOUT, ProcessStatus::probe_sql_servers(client, peers)),
            with_timeout(BackupTask::list(client)),
            with_timeout(upgrade::enabled(client)),
            with_timeout(system_zone::disagreement(client)),
            with_timeout(rutile_binlog::service::incident(client))
        );
        processes.extend(servers.into_iter().flatten().flatten());
        let catalog_error = backups.as_ref().err().or(binlog_incident.as_ref().err()).cloned();
        let replication = match catalog_error {
            Some(error) => Err(error),
            None => Replication::read(client, peers).await,
        };
        processes
            .iter_mut()
            .filter(|process| process.vitals.is_ok())
            .for_each(|process| process.clock_offset_ms -= behind_ms);
        Survey {
            now_ms: now_ms().saturating_add_signed(behind_ms),
            clock_history,
            topology,
            processes,
            pd_error: None,
            catalog_error: replication.as_ref().err().cloned(),
            replication: replication.unwrap_or_default(),
            backups: backups.unwrap_or_default(),
            enabled_release: enabled_release.ok(),
            time_zone_disagreement: time_zone_disagreement.unwrap_or_default(),
            binlog_incident: binlog_incident.unwrap_or_default(),
        }
    }

    /// Returns the vitals of the process at an address, if it has answered.
    pub(crate) fn vitals(&self, address: &str) -> Option<&Vitals> {
        self.processes.iter().find(|process| process.address == address)?.vitals.as_ref().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn store_sizes_are_read_as_tikvs_pd_reports_them() {
        let status =
            r#"{"capacity": "1.5TiB", "available": "0B", "used_size": "290.5MiB", "leader_count": 3}"#;
        let status: StoreStatus = serde_json::from_str(status).unwrap();
        assert_eq!(
            [status.capacity_bytes, status.available_bytes, status.used_bytes],
            [3 << 39, 0, 581 << 19]
        );
    }
}
