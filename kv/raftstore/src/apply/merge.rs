//! Applies region merges: the source stops serving (`PrepareMerge`), then either the target absorbs its range
//! (`CommitMerge`) or the source resumes (`RollbackMerge`).
//!
//! On each store, the commit takes effect once the local source peer has applied its prepare; until then the
//! target is paused. Source and target are updated in one batch.

use std::collections::VecDeque;
use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::Entry;
use rutile_kv_engine::{Cf, Error, test_assert};
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{MergeState, PeerState, RaftApplyState, RegionLocalState};

use super::{Applier, ApplyDelegate, ApplyTask};
use crate::command::{self, CommitMergeCommand, PrepareMergeCommand, RaftCommand};
use crate::messages::{AdminCallback, Callback, ExecResult, StoreMsg};
use crate::{keys, metrics, region_error, threads};

fn into_admin(callback: Option<Callback>) -> Option<AdminCallback> {
    match callback {
        Some(Callback::Admin(callback)) => Some(callback),
        _ => None,
    }
}

impl ApplyDelegate {
    /// Called before an entry changes the region's data or range. The target takes a source as it is at its
    /// prepare, and no entry but the rollback is proposed at the epoch version that the prepare creates.
    pub(super) fn assert_not_merging(&self) {
        assert!(!self.merging, "region {} changes after its merge was prepared", self.region.id());
    }
}

impl Applier {
    fn put_state(&mut self, kind: PeerState, region: &metapb::Region, merge_state: Option<MergeState>) {
        let state = RegionLocalState { state: kind.into(), region: Some(region.clone()), merge_state };
        self.batch.put(Cf::Raft, &keys::region_state(region.id()), &state.encode_to_vec());
    }

    /// Applies `PrepareMerge`: the source stops accepting writes and membership changes.
    pub(super) fn exec_prepare_merge(
        &mut self,
        delegate: &mut ApplyDelegate,
        index: u64,
        prepare: PrepareMergeCommand,
        callback: Option<Callback>,
    ) {
        let callback = into_admin(callback);
        let mut region = (*delegate.region).clone();
        let epoch = region.region_epoch.get_or_insert_default();
        if epoch.conf_ver != prepare.conf_ver {
            let error = region_error::epoch_not_match(region.id(), vec![(*delegate.region).clone()]);
            callback.into_iter().for_each(|callback| callback(Err(error.clone())));
            delegate.results.push(ExecResult::MergeAborted { region: None });
            return;
        }
        delegate.assert_not_merging();
        test_assert!(
            prepare.min_index < index,
            "all peers of region {} have its prepare already",
            delegate.region.id()
        );
        epoch.conf_ver += 1;
        epoch.version += 1;
        let state = MergeState { min_index: prepare.min_index, target: prepare.target, commit: index };
        self.put_state(PeerState::Merging, &region, Some(state.clone()));
        let region = Arc::new(region);
        delegate.region = Arc::clone(&region);
        delegate.merging = true;
        delegate.results.push(ExecResult::MergePrepared { region, state, callback });
    }

    /// Applies `RollbackMerge`: the target has changed, so the source resumes service.
    pub(super) fn exec_rollback_merge(&mut self, delegate: &mut ApplyDelegate) {
        test_assert!(
            delegate.merging,
            "region {} rolls back a merge that is not prepared",
            delegate.region.id()
        );
        if !delegate.merging {
            return;
        }
        let mut region = (*delegate.region).clone();
        region.region_epoch.get_or_insert_default().version += 1;
        self.put_state(PeerState::Normal, &region, None);
        let region = Arc::new(region);
        delegate.region = Arc::clone(&region);
        delegate.merging = false;
        delegate.set_handover(&[]);
        metrics::MERGE_ROLLBACKS.inc();
        delegate.results.push(ExecResult::MergeAborted { region: Some(region) });
    }

    /// Applies `CommitMerge`: the target absorbs the source's range.
    pub(super) fn exec_commit_merge(
        &mut self,
        delegate: &mut ApplyDelegate,
        term: u64,
        commit: &CommitMergeCommand,
        callback: Option<Callback>,
    ) {
        let callback = into_admin(callback);
        let source = commit.source.clone().unwrap_or_default();
        let merged =
            if target_matches(delegate, commit) { merge_regions(&delegate.region, &source) } else { None };
        let Some(region) = merged else {
            let error = region_error::epoch_not_match(delegate.region.id(), vec![(*delegate.region).clone()]);
            callback.into_iter().for_each(|callback| callback(Err(error.clone())));
            return;
        };
        test_assert!(have_same_stores(&region, &source), "region {} is merged across stores", source.id());
        self.put_state(PeerState::Normal, &region, None);
        let tombstone = merged_tombstone(&source);
        // Recording the prepare index shows that this store applied the source's entire log.
        let state = MergeState { target: Some(region.clone()), commit: commit.commit, ..Default::default() };
        self.put_state(PeerState::Tombstone, &tombstone, Some(state));
        self.batch.delete(Cf::Raft, &keys::apply_state(source.id()));
        self.merge_gc_progress(delegate, source.id());
        let region = Arc::new(region);
        let source = Arc::new(source);
        delegate.region = Arc::clone(&region);
        delegate.set_handover(&[]);
        delegate.results.push(ExecResult::MergeCommitted { region, source, term, callback });
    }

    /// Returns whether the local source peer is ready for the merge to commit, or `None` if the engine
    /// failed. Writes the current batch before inspecting the source.
    pub(super) fn is_source_ready(
        &mut self,
        delegate: Box<ApplyDelegate>,
        entry: &Entry,
    ) -> Option<(Box<ApplyDelegate>, bool)> {
        let Ok(RaftCommand::CommitMerge { commit, .. }) = command::decode(&entry.data) else {
            return Some((delegate, true));
        };
        if !target_matches(&delegate, &commit) {
            // The entry is stale and has no effect.
            return Some((delegate, true));
        }
        let target_id = delegate.region.id();
        let delegate = self.flush_with_delegate(delegate)?;
        let source_id = commit.source.as_ref().map_or(RegionId::UNSET, |s| s.id());
        match self.source_state(source_id) {
            Ok(MergeSourceState::Prepared(index)) if index == commit.commit => Some((delegate, true)),
            Ok(MergeSourceState::Destroyed) => {
                let store = threads::of_region(&self.stores, target_id);
                let _ = store.send(StoreMsg::NeedsSnapshot { region_id: target_id });
                Some((delegate, false))
            }
            Ok(_) => {
                let store = threads::of_region(&self.stores, source_id);
                let _ = store.send(StoreMsg::CatchUp { region_id: source_id, target_id, commit });
                Some((delegate, false))
            }
            Err(error) => {
                self.failed = true;
                self.engine.fail(error);
                None
            }
        }
    }

    fn source_state(&self, source_id: RegionId) -> Result<MergeSourceState, Error> {
        let Some(state) = self.engine.get(Cf::Raft, &keys::region_state(source_id))? else {
            return Ok(MergeSourceState::Behind);
        };
        let corrupt = || Error::Corruption(format!("the state of region {source_id} cannot be decoded"));
        let state = RegionLocalState::decode(state).map_err(|_| corrupt())?;
        match (state.state(), state.merge_state) {
            (PeerState::Merging, Some(merge)) => {
                let applied =
                    self.engine.get(Cf::Raft, &keys::apply_state(source_id))?.ok_or_else(corrupt)?;
                let applied = RaftApplyState::decode(applied).map_err(|_| corrupt())?;
                assert!(
                    applied.applied_index >= merge.commit,
                    "region {source_id} is merging before its prepare was applied"
                );
                Ok(MergeSourceState::Prepared(merge.commit))
            }
            (PeerState::Tombstone, _) => Ok(MergeSourceState::Destroyed),
            _ => Ok(MergeSourceState::Behind),
        }
    }

    /// Pauses the region, holding back this entry and all later ones.
    pub(super) fn pause(&mut self, mut delegate: Box<ApplyDelegate>, rest: ApplyTask) {
        tracing::debug!(region_id = %delegate.region.id(), "pausing apply at an entry that is not ready");
        delegate.paused_tasks = Some(VecDeque::from([rest]));
        self.delegates.insert(delegate.region.id(), delegate);
    }

    /// Resumes a paused region and applies the entries that were held back.
    pub(super) fn resume(&mut self, region_id: RegionId) {
        let Some(delegate) = self.delegates.get_mut(&region_id) else { return };
        for task in delegate.paused_tasks.take().into_iter().flatten() {
            self.apply(task);
        }
    }
}

/// The progress of a merge source on this store.
enum MergeSourceState {
    /// The source has not yet applied its prepare.
    Behind,
    /// The source has applied the prepare at this log index.
    Prepared(u64),
    /// The source was destroyed because other stores have already merged it.
    Destroyed,
}

/// Returns whether the target still has the epoch that the source expects and is not itself merging.
fn target_matches(delegate: &ApplyDelegate, commit: &CommitMergeCommand) -> bool {
    let epoch = delegate.region.region_epoch.unwrap_or_default();
    (epoch.conf_ver, epoch.version) == (commit.conf_ver, commit.version) && !delegate.merging
}

/// Returns whether two regions have their peers on the same stores and in the same roles, as a merge
/// requires.
pub(crate) fn have_same_stores(first: &metapb::Region, second: &metapb::Region) -> bool {
    let stores = |region: &metapb::Region| {
        let mut stores: Vec<_> = region.peers.iter().map(|peer| (peer.store_id(), peer.role)).collect();
        stores.sort_unstable();
        stores
    };
    stores(first) == stores(second)
}

/// Returns the tombstone metadata of a merged source, which has no members.
pub(crate) fn merged_tombstone(source: &metapb::Region) -> metapb::Region {
    let mut tombstone = metapb::Region { peers: Vec::new(), ..source.clone() };
    tombstone.region_epoch.get_or_insert_default().conf_ver += 1;
    tombstone
}

/// Returns the target extended by the source's range, or `None` if they are not adjacent.
pub(crate) fn merge_regions(target: &metapb::Region, source: &metapb::Region) -> Option<metapb::Region> {
    let mut region = target.clone();
    if !source.end_key.is_empty() && source.end_key == target.start_key {
        region.start_key = source.start_key.clone();
    } else if !target.end_key.is_empty() && target.end_key == source.start_key {
        region.end_key = source.end_key.clone();
    } else {
        return None;
    }
    let version = |r: &metapb::Region| r.region_epoch.unwrap_or_default().version;
    let larger = version(target).max(version(source));
    region.region_epoch.get_or_insert_default().version = larger + 1;
    Some(region)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn region(id: u64, start: &'static str, end: &'static str, version: u64) -> metapb::Region {
        metapb::Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version }),
            ..Default::default()
        }
    }

    #[test]
    fn adjacent_regions_merge_on_either_side() {
        let target = region(1, "d", "m", 3);
        let left = merge_regions(&target, &region(2, "a", "d", 7)).unwrap();
        assert_eq!((&left.start_key[..], &left.end_key[..]), (&b"a"[..], &b"m"[..]));
        assert_eq!((left.id, left.region_epoch.unwrap().version), (1, 8));
        let right = merge_regions(&target, &region(2, "m", "", 1)).unwrap();
        assert_eq!((&right.start_key[..], &right.end_key[..]), (&b"d"[..], &b""[..]));
        assert_eq!(right.region_epoch.unwrap().version, 4);
        assert!(merge_regions(&target, &region(2, "n", "", 1)).is_none());
        assert!(merge_regions(&region(1, "", "", 1), &region(2, "", "", 1)).is_none());
    }
}
