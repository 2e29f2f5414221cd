//! The cluster release, whose requests and formats the members and stores may use. It never decreases, and
//! older processes cannot join.
//!
//! A cluster starts at the release of its oldest founder, and rises by itself only as far as
//! [`Release::OLDEST_COMPATIBLE`], once Rutile's stores have replaced those of TiKV.
//!
//! Beyond that, it rises only when an upgrade is finalized. That is one write, under the locks with which
//! stores and nodes register, so a process that goes back meanwhile either prevents it or is refused.
//! Separate members register without a lock, and therefore also check their own release while they run.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use futures::future::join_all;
use rutile_net::release::UpgradeState;
use rutile_net::strip_scheme;
use rutile_proto::release::Release;

use super::PdService;
use super::http_admin::ApiError;
use super::join::{self, NodeDescription};
use super::leader::LeaderState;
use super::roster::Roster;
use crate::error::{Error, Result};
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;

const KEY: &[u8] = b"cluster/release";

/// Returns the cluster release, or `None` before the first store has registered.
pub(super) fn current(store: &ReplicatedStore) -> Option<Release> {
    Release::parse(std::str::from_utf8(&store.system_get(KEY)?).ok()?)
}

/// Checks that a process of the given release may join the cluster.
pub(super) fn check(store: &ReplicatedStore, release: Release) -> std::result::Result<(), String> {
    release.check_compatible("this process").map_err(|refusal| refusal.to_string())?;
    match current(store) {
        Some(current) if release == Release::FOREIGN && release < current => {
            Err(format!("the cluster release is Rutile {current}: non-Rutile processes cannot join it"))
        }
        Some(current) => release.check_reads(current).map_err(|refusal| refusal.to_string()),
        None => Ok(()),
    }
}

/// Checks this member's release against the cluster release, as far as this member knows it. Fails if an
/// upgrade to a later release has been finalized.
pub(super) fn check_own(store: &ReplicatedStore) -> Result<()> {
    check(store, Release::current()).map_err(Error::Invalid)
}

/// Returns the name and the release of each member and store that has not been removed, whether or not it is
/// running.
fn process_releases(roster: &Roster, leader_state: &LeaderState) -> Vec<(String, Release)> {
    let members: Vec<(String, String)> = if roster.members.is_node {
        let nodes = roster.nodes().into_iter().filter(|node| !node.is_removed);
        nodes.map(|node| (node.address, node.version)).collect()
    } else {
        roster.all_members().into_iter().map(|member| (member.name, member.binary_version)).collect()
    };
    let mut processes = Vec::new();
    for (name, version) in members {
        // A member introduces itself before its record changes.
        let introduced = roster.introduced_release(&name);
        if let Some(release) = Release::parse(&version).into_iter().chain(introduced).min() {
            processes.push((format!("placement driver {}", strip_scheme(&name)), release));
        }
    }
    let view = leader_state.cluster.view();
    for store in view.stores.iter().filter(|store| !store.is_tombstone()) {
        let name = format!("store {} at {}", store.meta.id, store.meta.address);
        processes.push((name, Release::from_store_version(&store.meta.version)));
    }
    processes
}

fn upgrade_state(roster: &Roster, leader_state: &LeaderState) -> UpgradeState {
    let enabled = current(&roster.store).unwrap_or(Release::OLDEST_COMPATIBLE);
    UpgradeState { enabled, processes: process_releases(roster, leader_state) }
}

/// Gives a release to a new cluster, or to one that had foreign processes. The caller must hold
/// `release_lock`.
pub(super) async fn initialize(roster: &Roster, leader_state: &LeaderState) -> Result<()> {
    let recorded = current(&roster.store);
    if recorded >= Some(Release::OLDEST_COMPATIBLE)
        || leader_state.cluster.view().stores.iter().next().is_none()
    {
        return Ok(());
    }
    // A founder that does not describe itself as new has been admitted, so the records are read afterwards.
    let founders = roster.founding_peers.lock().clone();
    let probes = join_all(founders.iter().map(|address| join::describe(address))).await;
    let mut releases: Vec<Release> = Vec::new();
    for probe in probes {
        if let Ok(NodeDescription::New { version, .. }) = probe {
            releases.extend(Release::parse(&version));
        }
    }
    let _nodes_guard = leader_state.nodes_lock.lock().await;
    releases.extend(process_releases(roster, leader_state).into_iter().map(|(_, release)| release));
    let release = match releases.into_iter().min() {
        None => return Ok(()),
        Some(Release::FOREIGN) => Release::FOREIGN,
        Some(oldest) if recorded.is_none() => oldest.series().max(Release::OLDEST_COMPATIBLE),
        Some(_) => Release::OLDEST_COMPATIBLE,
    };
    raise(roster, leader_state, release).await
}

/// Raises the cluster release to `target`, unless a member or store is older. Returns the resulting state.
async fn finalize_upgrade(
    roster: &Roster,
    leader_state: &LeaderState,
    target: Release,
) -> Result<UpgradeState> {
    let _release_guard = leader_state.release_lock.lock().await;
    let _nodes_guard = leader_state.nodes_lock.lock().await;
    if upgrade_state(roster, leader_state).older_than(target).is_none() {
        raise(roster, leader_state, target).await?;
    }
    Ok(upgrade_state(roster, leader_state))
}

async fn raise(roster: &Roster, leader_state: &LeaderState, release: Release) -> Result<()> {
    if Some(release) > current(&roster.store) {
        leader_state.store.write_system(SystemBatch::default().put(KEY, release.to_string())).await?;
        tracing::info!(%release, "raised the cluster release");
    }
    Ok(())
}

/// Handles `GET` of [`UpgradeState::PATH`].
pub(super) async fn show(
    State(service): State<Arc<PdService>>,
) -> std::result::Result<Json<UpgradeState>, ApiError> {
    let leader_state = service.leader_state()?;
    Ok(Json(upgrade_state(&service.roster, &leader_state)))
}

/// Handles `POST` of [`UpgradeState::PATH`].
pub(super) async fn finalize(
    State(service): State<Arc<PdService>>,
    Json(target): Json<Release>,
) -> std::result::Result<Json<UpgradeState>, ApiError> {
    let leader_state = service.leader_state()?;
    // The locks must be held until the write has ended, even if the caller disconnects.
    let task =
        tokio::spawn(async move { finalize_upgrade(&service.roster, &leader_state, target.series()).await });
    Ok(Json(task.await.map_err(|error| ApiError::Internal(error.to_string()))??))
}
