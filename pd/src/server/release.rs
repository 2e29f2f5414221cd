//! The cluster release: the oldest release among the members and stores. It never decreases, because data may
//! already have been written in a newer format.

use rutile_proto::release::Release;

use super::PdService;
use super::leading::Leading;
use crate::error::Result;
use crate::replicated::command::SystemBatch;

const KEY: &[u8] = b"cluster/release";

impl PdService {
    /// Returns the cluster release, or `None` before the first store has registered.
    pub(super) fn release(&self) -> Option<Release> {
        Release::parse(std::str::from_utf8(&self.store.system_get(KEY)?).ok()?)
    }

    /// Checks that a process of the given release may join the cluster.
    pub(super) fn admits(&self, release: Release) -> std::result::Result<(), String> {
        match self.release().filter(|reached| release < *reached) {
            Some(reached) => Err(format!(
                "the cluster release is Rutile {reached}: older or non-Rutile processes cannot join it"
            )),
            None => Ok(()),
        }
    }

    /// Raises the cluster release if every member and store has been upgraded. The caller must hold
    /// `release_lock`.
    pub(super) async fn raise_release(&self, leading: &Leading) -> Result<()> {
        let stores = leading
            .cluster
            .view()
            .stores
            .iter()
            .filter(|store| !store.is_tombstone())
            .map(|store| Release::of_store(&store.meta.version))
            .min();
        let members =
            self.all_members().iter().filter_map(|member| Release::parse(&member.binary_version)).min();
        if let Some(oldest) =
            stores.min(members).map(Release::series).filter(|oldest| Some(*oldest) > self.release())
        {
            leading.store.write_system(SystemBatch::default().put(KEY, oldest.to_string())).await?;
            tracing::info!(release = %oldest, "raised the cluster release");
        }
        Ok(())
    }
}
