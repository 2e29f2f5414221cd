//! Keeps the SQL servers of [incompatible releases](Release::is_compatible) out of the cluster.
//!
//! Rutile's stores refuse their requests, but TiKV does not. A starting server therefore looks for them in the
//! registry, and then writes the schema version in a form that they cannot read. Without reading it, they can
//! neither start nor regain an expired schema lease.

use std::time::{Duration, Instant};

use rutile_client::Client;
use rutile_cluster::membership::LEASE_MS;
use rutile_cluster::registry;
use rutile_error::{Error, Result};
use rutile_proto::release::{IncompatibleRelease, Release};

use crate::meta;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Limits the wait for leases to expire, because timestamps stand still after PD's clock has been set back.
const WAIT_MAX: Duration = Duration::from_millis(2 * LEASE_MS);

/// Checks that no SQL server of an incompatible release is running. The lease of one that has just been killed is
/// still valid, so this waits until each such lease either expires or is renewed.
///
/// # Errors
///
/// Fails if such a server renews its lease, or if the registry cannot be read.
pub async fn check_servers_stopped(client: &Client) -> Result<()> {
    let started = Instant::now();
    let mut leases = incompatible_leases(client).await?;
    while !leases.is_empty() && started.elapsed() < WAIT_MAX {
        tokio::time::sleep(POLL_INTERVAL).await;
        let current = incompatible_leases(client).await?;
        let is_renewed = |(id, until_ms): &(u64, u64)| {
            current.iter().any(|(current_id, current_ms)| current_id == id && current_ms != until_ms)
        };
        if leases.iter().any(is_renewed) {
            let refusal = IncompatibleRelease { process: "another SQL server".to_owned() };
            return Err(Error::internal(refusal.to_string()));
        }
        leases.retain(|lease| current.contains(lease));
    }
    Ok(())
}

/// Prevents the SQL servers of incompatible releases from using the catalog from now on. This also affects those
/// that are running, so it must follow [`check_servers_stopped`].
///
/// # Errors
///
/// Fails if such a server has started since that check, or if the catalog cannot be read or written.
pub async fn exclude_servers(client: &Client) -> Result<()> {
    meta::upgrade_version_record(client).await?;
    check_servers_stopped(client).await?;
    Box::pin(crate::recycle_bin::adopt_old_records(client)).await
}

/// Returns the ID and the lease expiration of each server of an incompatible release whose lease is valid.
async fn incompatible_leases(client: &Client) -> Result<Vec<(u64, u64)>> {
    let ts = client.timestamp().await?;
    let servers = registry::servers(&client.snapshot(ts)).await?.into_iter().filter(|(_, entry)| {
        let release = entry.release.as_deref().and_then(Release::parse);
        entry.until_ms >= ts.physical_ms() && !release.is_some_and(Release::is_compatible)
    });
    Ok(servers.map(|(id, entry)| (id, entry.until_ms)).collect())
}
