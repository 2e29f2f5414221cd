//! The origin of the cluster's `SYSTEM` time zone, which is part of the [stored
//! variables](StoredVariables::system_zone).
//!
//! A new cluster records the zone of the server that bootstraps it. In a cluster from release 0.5, each
//! server uses the zone of its process until the upgrade is finalized. The transaction that finalizes it
//! records the zone on which the registered servers agree, so no session sees a change.

use std::sync::Arc;

use rutile_client::{Client, Snapshot, Transaction};
use rutile_cluster::registry;
use rutile_error::{Error, Result};
use rutile_proto::release::Release;
use rutile_schema::model::CatalogChange;
use rutile_schema::model::variables::StoredVariables;
use rutile_types::SystemZone;

use crate::meta::schema_diff::SchemaDiff;
use crate::meta::{self, Meta};

/// The first release that records the zone.
const FIRST_RELEASE: Release = Release(0, 6, 0);

/// Returns whether this server should record its own zone, because the cluster supports a recorded zone but
/// has none yet.
pub fn is_missing(variables: &StoredVariables) -> bool {
    variables.system_time_zone.is_none() && Release::enabled() >= FIRST_RELEASE
}

/// Records the zone of this process if the cluster's [is missing](is_missing).
pub fn initialize(variables: &mut StoredVariables) {
    if is_missing(variables) {
        variables.system_time_zone = Some(SystemZone::of_process().to_string());
    }
}

/// The zones of the registered servers of a cluster that has not recorded a zone, each with the server's
/// address.
struct ServerZones(Vec<(String, SystemZone)>);

impl ServerZones {
    async fn read(snapshot: &Snapshot) -> Result<ServerZones> {
        let mut zones = Vec::new();
        if meta::variables(snapshot).await?.system_time_zone.is_none() {
            for (_, entry) in registry::servers(snapshot).await? {
                if let Some((endpoint, name)) = entry.endpoint.zip(entry.time_zone) {
                    zones.push((endpoint.address.to_string(), SystemZone::parse(&name)?));
                }
            }
        }
        zones.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(ServerZones(zones))
    }

    fn disagreement(&self) -> Option<String> {
        let (_, first) = self.0.first()?;
        if self.0.iter().all(|(_, zone)| zone.agrees_with(first)) {
            return None;
        }
        let names: Vec<String> = self.0.iter().map(|(address, zone)| format!("{address} ({zone})")).collect();
        Some(format!("the SQL servers have different time zones: {}", names.join(", ")))
    }

    fn check_agreement(&self) -> Result<()> {
        let Some(disagreement) = self.disagreement() else { return Ok(()) };
        Err(Error::UpgradeRefused { reason: format!("{disagreement}; restart them with the same TZ") })
    }
}

/// Describes how the servers disagree on `SYSTEM`, if they do.
///
/// # Errors
///
/// Fails if the catalog cannot be read.
pub async fn disagreement(client: &Client) -> Result<Option<String>> {
    Ok(ServerZones::read(&client.snapshot(client.timestamp().await?)).await?.disagreement())
}

/// Returns `UpgradeRefused` if the servers disagree on `SYSTEM`.
pub(super) async fn check_agreement(client: &Client) -> Result<()> {
    ServerZones::read(&client.snapshot(client.timestamp().await?)).await?.check_agreement()
}

/// Records the servers' common zone as a catalog change in `txn`, which reads at `snapshot`. If no server is
/// registered, the next server that starts records its zone. Returns `UpgradeRefused` if the servers have
/// different zones.
pub(super) async fn record_agreement(txn: &Transaction, snapshot: &Snapshot) -> Result<()> {
    let zones = ServerZones::read(snapshot).await?;
    zones.check_agreement()?;
    let Some((_, zone)) = zones.0.first() else { return Ok(()) };
    let mut variables = Arc::unwrap_or_clone(meta::variables(snapshot).await?);
    variables.revision += 1;
    variables.system_time_zone = Some(zone.to_string());
    let meta = Meta::new(txn).await?;
    let version = meta.version().await? + 1;
    variables.common_horizon = Some(version);
    meta.put_variables(&variables)?;
    let diff = SchemaDiff::from_changes(&[CatalogChange::PutVariables(Arc::new(variables))]);
    meta.put_schema_diff(version, &diff)?;
    meta.set_version(version)
}
