//! The start of a new timeline, after `rutile recover` has given the cluster a new ID.
//!
//! Invariant: no SQL server serves, sequences or backs up under a new ID until all steps are durable. Each
//! step compares a stored ID within its own transaction, so it takes effect once, even if several servers
//! start together, or one dies or stalls midway.

use rutile_catalog::meta;
use rutile_client::Client;
use rutile_error::Result;

/// Enters the cluster's timeline if it has been recovered, unless that has been done.
pub(crate) async fn enter(client: &Client) -> Result<()> {
    if client.pd().former_cluster_ids().await?.is_empty() {
        return Ok(());
    }
    let snapshot = client.snapshot(client.timestamp().await?);
    if meta::timeline::is_entered(&snapshot, client.cluster_id().get()).await? {
        return Ok(());
    }
    tracing::warn!(
        "the cluster was recovered: the binary log starts a new timeline, and continuous backups stop"
    );
    rutile_binlog::service::enter_timeline(client).await?;
    rutile_backup::task::enter_timeline(client).await?;
    meta::timeline::enter(client).await
}
