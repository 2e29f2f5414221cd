//! The cluster release: the oldest release among the members and stores. It never decreases, because data may
//! already have been written in a newer format.
//!
//! A member or store that is recorded with an [incompatible](Release::is_compatible) release can only return with a
//! compatible one, so it does not hold the cluster release back.

use prost::Message as _;
use rutile_proto::metapb::{Store, StoreState};
use rutile_proto::release::Release;

use super::PdService;
use super::leader::LeaderState;
use crate::cluster::STORE_PREFIX;
use crate::error::Result;
use crate::replicated::command::SystemBatch;

const KEY: &[u8] = b"cluster/release";

impl PdService {
    /// Returns the cluster release, or `None` before the first store has registered.
    pub(super) fn release(&self) -> Option<Release> {
        Release::parse(std::str::from_utf8(&self.store.system_get(KEY)?).ok()?)
    }

    /// Checks that a process of the given release may join the cluster.
    pub(super) fn check_release(&self, release: Release) -> std::result::Result<(), String> {
        release.check_compatible("this process").map_err(|refusal| refusal.to_string())?;
        match self.release().filter(|current| release < *current) {
            Some(current) => Err(format!(
                "the cluster release is Rutile {current}: older or non-Rutile processes cannot join it"
            )),
            None => Ok(()),
        }
    }

    /// Checks that the stores which last registered with an incompatible release are not running.
    pub(super) async fn check_stores_stopped(&self) -> Result<()> {
        let records = self.store.read().system_scan(STORE_PREFIX);
        let addresses: Vec<String> = records
            .into_iter()
            .filter_map(|(_, record)| Store::decode(record).ok())
            .filter(|store| store.state() != StoreState::Tombstone)
            .filter(|store| !Release::from_store_version(&store.version).is_compatible())
            .map(|store| store.address)
            .collect();
        Ok(rutile_net::release::check_processes(&addresses).await?)
    }

    /// Raises the cluster release if every member and store has been upgraded. The caller must hold
    /// `release_lock`.
    pub(super) async fn raise_release(&self, leader_state: &LeaderState) -> Result<()> {
        let stores = leader_state
            .cluster
            .view()
            .stores
            .iter()
            .filter(|store| !store.is_tombstone())
            .map(|store| Release::from_store_version(&store.meta.version))
            .min();
        let members =
            self.all_members().iter().filter_map(|member| Release::parse(&member.binary_version)).min();
        let next = |oldest: Release| match oldest.is_compatible() {
            true => oldest.series(),
            false => Release::OLDEST_COMPATIBLE,
        };
        if let Some(oldest) = stores.min(members).map(next).filter(|oldest| Some(*oldest) > self.release()) {
            leader_state.store.write_system(SystemBatch::default().put(KEY, oldest.to_string())).await?;
            tracing::info!(release = %oldest, "raised the cluster release");
        }
        Ok(())
    }
}
