//! The cluster release: the oldest release among the members and stores. It never decreases, because data may
//! already have been written in a newer format.

use rutile_proto::release::Release;

use super::PdService;
use super::leader::LeaderState;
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
        match self.release().filter(|current| release < *current) {
            Some(current) => Err(format!(
                "the cluster release is Rutile {current}: older or non-Rutile processes cannot join it"
            )),
            None => Ok(()),
        }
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
        if let Some(oldest) =
            stores.min(members).map(Release::series).filter(|oldest| Some(*oldest) > self.release())
        {
            leader_state.store.write_system(SystemBatch::default().put(KEY, oldest.to_string())).await?;
            tracing::info!(release = %oldest, "raised the cluster release");
        }
        Ok(())
    }
}
