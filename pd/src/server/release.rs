//! The release of the cluster: what its oldest member or store has. It never goes back, as what is new may have been written since.

use rutile_proto::release::Release;

use super::PdService;
use super::leading::Leading;
use crate::error::Result;
use crate::replicated::command::SystemBatch;

const KEY: &[u8] = b"cluster/release";

impl PdService {
    /// None before the first store.
    pub(super) fn release(&self) -> Option<Release> {
        Release::parse(std::str::from_utf8(&self.store.system_get(KEY)?).ok()?)
    }

    /// Why a process of this release cannot take part.
    pub(super) fn admits(&self, release: Release) -> std::result::Result<(), String> {
        match self.release().filter(|reached| release < *reached) {
            Some(reached) => Err(format!(
                "all of this cluster has had Rutile {reached}: nothing older, or of another make, can join it"
            )),
            None => Ok(()),
        }
    }

    /// To be called with [`Leading::releasing`].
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
            tracing::info!(release = %oldest, "the cluster's release");
        }
        Ok(())
    }
}
