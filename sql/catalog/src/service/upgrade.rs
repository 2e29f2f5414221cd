//! Finalizing an upgrade, which enables the formats of the new release and ends the way back.
//!
//! PD records the enabled release for its members and the stores, and the catalog records it for the SQL
//! servers, also on TiKV. PD's is raised first, so the stores can read whatever the SQL servers write. An
//! interrupted attempt leaves a valid state, and can be repeated.
//!
//! The catalog's record is raised in a transaction that finds no older server in the
//! [registry](rutile_cluster::membership). A server whose entry may have been missing there rewrites the
//! record before its lease takes effect. So it either makes that transaction start again, or finds the record
//! raised and is refused.

use std::time::{Duration, Instant};

use rutile_client::{Client, Snapshot, TxnMode, TxnOptions};
use rutile_cluster::{records, registry};
use rutile_error::{Error, Result};
use rutile_net::http;
use rutile_net::release::UpgradeState;
use rutile_proto::release::Release;

use super::system_zone;
use crate::meta;

const KEY: &[u8] = b"m/V";
const FIRST_RELEASE_KEY: &[u8] = b"m/F";
/// Time for which requests are repeated while PD has no leader.
const PD_TIMEOUT: Duration = Duration::from_secs(20);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const CONFLICTS_MAX: u32 = 10;

/// Checks that release 0.5.0 or a later one has created the catalog, if there is one. It writes nothing.
///
/// # Errors
///
/// Returns `OldData` if an earlier release has created the catalog, even if 0.5.0 has upgraded it since. Also
/// fails if the catalog cannot be read.
pub async fn check_origin(client: &Client) -> Result<()> {
    let snapshot = client.snapshot(client.timestamp().await?);
    meta::name_case::read(&snapshot).await.map(drop)
}

/// Reads the release that is enabled for the SQL servers.
///
/// # Errors
///
/// Fails if the record cannot be read.
pub async fn enabled(client: &Client) -> Result<Release> {
    enabled_in(&client.snapshot(client.timestamp().await?)).await
}

async fn enabled_in(snapshot: &Snapshot) -> Result<Release> {
    snapshot.get(KEY).await?.map_or(Ok(Release::OLDEST_COMPATIBLE), |record| records::decode(KEY, &record))
}

/// Reads the enabled release, and lets this process use its formats.
///
/// # Errors
///
/// Fails if this process runs an older release, or the record cannot be read.
pub async fn refresh(client: &Client) -> Result<()> {
    adopt(enabled(client).await?)
}

fn adopt(enabled: Release) -> Result<()> {
    Release::current().check_reads(enabled).map_err(|refusal| Error::internal(refusal.to_string()))?;
    enabled.enable();
    Ok(())
}

/// Returns the release that this server enables if it is the first in its cluster.
fn initial_release(client: &Client) -> Release {
    let own = Release::current().series();
    if client.is_on_tikv() { own } else { own.min(client.release()).max(Release::OLDEST_COMPATIBLE) }
}

/// Returns the release that was enabled first in this cluster, or that will be if no SQL server has started
/// yet. Finalizing an upgrade does not change it.
///
/// # Errors
///
/// Fails if PD or the catalog is unavailable.
pub async fn first_release(client: &Client) -> Result<Release> {
    client.refresh_release().await?;
    let snapshot = client.snapshot(client.timestamp().await?);
    if let Some(record) = snapshot.get(FIRST_RELEASE_KEY).await? {
        return records::decode(FIRST_RELEASE_KEY, &record);
    }
    let is_new = snapshot.get(KEY).await?.is_none();
    Ok(if is_new { initial_release(client) } else { Release::OLDEST_COMPATIBLE })
}

/// Admits this server, which has just written its entry without holding a lease. The first server creates the
/// records.
pub(super) async fn admit(client: &Client) -> Result<()> {
    let initial = initial_release(client);
    let is_new = client.snapshot(client.timestamp().await?).get(KEY).await?.is_none();
    if is_new && initial > Release::OLDEST_COMPATIBLE {
        records::update(client, FIRST_RELEASE_KEY, |record: Option<Release>| record.or(Some(initial)))
            .await?;
    }
    let mut enabled = initial;
    records::update(client, KEY, |record: Option<Release>| {
        enabled = record.unwrap_or(initial);
        Some(enabled)
    })
    .await?;
    adopt(enabled)
}

/// Returns the state of the SQL servers alone.
async fn state_of_servers(snapshot: &Snapshot) -> Result<UpgradeState> {
    let mut processes = Vec::new();
    for (_, entry) in registry::servers(snapshot).await? {
        let release = entry.release.as_deref().and_then(Release::parse);
        if let Some((release, endpoint)) = release.zip(entry.endpoint) {
            processes.push((format!("SQL server at {}", endpoint.address), release));
        }
    }
    processes.sort();
    Ok(UpgradeState { enabled: enabled_in(snapshot).await?, processes })
}

/// Returns the state of PD's members and the stores, after asking PD to enable `target` if that is given.
async fn call_pd(client: &Client, target: Option<Release>) -> Result<UpgradeState> {
    let method = if target.is_some() { "POST" } else { "GET" };
    let body = target.map(|target| serde_json::json!(target));
    let started = Instant::now();
    loop {
        let response = client.pd().members().await?;
        if response.cluster_release.is_empty() {
            return Err(Error::not_supported("finalizing an upgrade of Rutile's stores under TiKV's PD"));
        }
        let mut reason = "it has no leader".to_owned();
        let members = response.leader.into_iter().chain(response.members);
        let urls: Vec<String> = members.flat_map(|member| member.client_urls).collect();
        // Every member forwards the request to the leader.
        for url in urls {
            match http::call(&url, method, UpgradeState::PATH, body.as_ref()).await {
                Ok(state) => {
                    return serde_json::from_value(state).map_err(|error| Error::internal(error.to_string()));
                }
                Err(error) => reason = error.to_string(),
            }
        }
        if started.elapsed() > PD_TIMEOUT {
            return Err(Error::PdUnavailable { reason });
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Returns the state of all processes, or on TiKV that of the SQL servers.
///
/// # Errors
///
/// Fails if PD or the catalog is unavailable.
pub async fn status(client: &Client) -> Result<UpgradeState> {
    client.refresh_release().await?;
    let servers = state_of_servers(&client.snapshot(client.timestamp().await?)).await?;
    if client.is_on_tikv() {
        return Ok(servers);
    }
    let mut state = call_pd(client, None).await?;
    state.enabled = state.enabled.min(servers.enabled);
    state.processes.extend(servers.processes);
    Ok(state)
}

fn check_upgraded(state: &UpgradeState, target: Release) -> Result<()> {
    let Some(older) = state.older_than(target) else { return Ok(()) };
    let reason =
        format!("first upgrade or remove these processes, whose release is before {target}: {older}");
    Err(Error::UpgradeRefused { reason })
}

/// Enables the release that all processes run, and returns the resulting state. Does nothing if it is
/// enabled.
///
/// # Errors
///
/// Returns `UpgradeRefused` if the processes run different releases or the servers [disagree on the time
/// zone](system_zone), or fails if PD or the catalog is unavailable.
pub async fn finalize(client: &Client) -> Result<UpgradeState> {
    let state = status(client).await?;
    let target = state.target();
    if target == state.enabled {
        return Ok(state);
    }
    // The data of an old cluster can only be dumped with 0.5.0, so the way back must stay open.
    check_origin(client).await?;
    check_upgraded(&state, target)?;
    system_zone::check_agreement(client).await?;
    if !client.is_on_tikv() {
        let result = call_pd(client, Some(target)).await?;
        if result.enabled < target {
            check_upgraded(&result, target)?;
            return Err(Error::UpgradeRefused {
                reason: "a process has restarted meanwhile; try again".into(),
            });
        }
    }
    enable_for_servers(client, target).await?;
    target.min(Release::current().series()).enable();
    Ok(UpgradeState { enabled: target, ..state })
}

async fn enable_for_servers(client: &Client, target: Release) -> Result<()> {
    let mut conflicts = 0;
    loop {
        let options =
            TxnOptions { mode: TxnMode::Optimistic, allow_on_almost_full: true, ..TxnOptions::default() };
        let txn = client.begin(options).await?;
        let snapshot = client.snapshot(txn.start_ts().await?);
        let state = state_of_servers(&snapshot).await?;
        check_upgraded(&state, target)?;
        system_zone::record_agreement(&txn, &snapshot).await?;
        txn.put(KEY.to_vec(), records::encode(&target.max(state.enabled))?)?;
        match txn.commit().await {
            Err(error) if error.is_retryable_transaction() && conflicts < CONFLICTS_MAX => conflicts += 1,
            result => return Ok(result.map(drop)?),
        }
    }
}
