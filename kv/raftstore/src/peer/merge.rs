//! The peer's side of a region merge, as source and as target.
//!
//! Once its prepare is committed, a source serves no requests, because another store may already have merged
//! it. Every source peer that has applied the prepare offers the merge to the target peer on its own store,
//! and the target's leader proposes it.

use std::sync::Arc;

use raft::GetEntriesContext;
use raft::eraftpb::{Entry, MessageType};
use rutile_kv_engine::{Engine, test_assert};
use rutile_proto::ids::RegionId;
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::raft_serverpb::{MergeState, PeerState, RegionLocalState};

use super::Peer;
use crate::apply::conf_change::is_joint;
use crate::apply::merge::{have_same_stores, merge_regions};
use crate::command::{self, CommitMergeCommand, PrepareMergeCommand};
use crate::context::StoreContext;
use crate::messages::{AdminCallback, ApplyMsg, Callback, StoreMsg};
use crate::region_error;
use crate::storage::epoch_history;

/// Maximum number of entries by which a source peer may lag behind its leader.
const LAG_MAX: u64 = 1024;
/// Ticks between offers of the merge to the target.
const OFFER_TICKS: u32 = 5;
/// Ticks after which a merge that no voter could decide is logged.
const UNDECIDED_TICKS: u32 = 600;

/// The state of a merge source.
#[derive(Default)]
pub(super) struct PendingMerge {
    /// `None` while the prepare is committed but not yet applied.
    state: Option<MergeState>,
    ticks: u32,
    /// ID of the local target region, if it is paused waiting for this source.
    waiting_target: Option<RegionId>,
    /// Whether this peer has logged that the merge is undecided.
    has_warned: bool,
}

/// Returns a region's version and `conf_ver`.
fn epoch(region: &metapb::Region) -> (u64, u64) {
    let epoch = region.region_epoch.unwrap_or_default();
    (epoch.version, epoch.conf_ver)
}

/// Returns the version up to which this store had skipped the target's log when the target went past the
/// `expected` epoch, or `None` if that is unknown. `target` is its present state, which is a tombstone or has
/// a later epoch.
fn skipped_version(
    engine: &Engine,
    expected: &metapb::Region,
    target: &RegionLocalState,
) -> rutile_kv_engine::Result<Option<u64>> {
    let past = expected.region_epoch.unwrap_or_default();
    if let Some(start) = epoch_history::start_of_span_past(engine, expected.id(), past)? {
        return Ok(Some(start.version));
    }
    // A target that was itself merged into another region has applied its whole log.
    if target.state() != PeerState::Tombstone
        || target.merge_state.as_ref().is_some_and(|merge| merge.commit > 0)
    {
        return Ok(Some(epoch_history::snapshot_epoch(engine, expected.id())?.version));
    }
    // An older tombstone may belong to an earlier peer.
    let (version, conf_ver) = target.region.as_ref().map(epoch).unwrap_or_default();
    Ok((conf_ver > past.conf_ver).then_some(version))
}

impl Peer {
    /// Returns whether the region is waiting to be merged into another.
    pub(super) fn is_merging(&self) -> bool {
        self.merge.is_some()
    }

    /// Returns the highest index up to which the log may be truncated without breaking a merge.
    pub(super) fn merge_truncation_limit(&self) -> u64 {
        match &self.merge {
            Some(PendingMerge { state: Some(state), .. }) => state.min_index,
            Some(_) => 0,
            None => u64::MAX,
        }
    }

    /// Restores the merge state loaded from disk.
    pub(crate) fn set_merging(&mut self, state: MergeState) {
        self.merge = Some(PendingMerge { state: Some(state), ..PendingMerge::default() });
    }

    /// Proposes merging this region into an adjacent one.
    pub(crate) fn propose_merge(
        &mut self,
        ctx: &StoreContext,
        epoch: Option<metapb::RegionEpoch>,
        target: metapb::Region,
        callback: AdminCallback,
    ) {
        let min_index = match self.check_merge(ctx, epoch, &target) {
            Ok(min_index) => min_index,
            Err(error) => return callback(Err(error)),
        };
        let epoch = self.region.region_epoch.unwrap_or_default();
        let prepare = PrepareMergeCommand { conf_ver: epoch.conf_ver, min_index, target: Some(target) };
        let data = command::encode_prepare_merge(epoch.version, &prepare);
        self.propose(ctx, self.raft.raft.term, data, Callback::Admin(callback));
    }

    /// Validates a merge and returns the highest index that all peers have.
    fn check_merge(
        &self,
        ctx: &StoreContext,
        epoch: Option<metapb::RegionEpoch>,
        target: &metapb::Region,
    ) -> Result<u64, rutile_proto::errorpb::Error> {
        let region = &self.region;
        if !self.is_leader {
            return Err(region_error::not_leader(region.id(), self.read_delegate().leader));
        }
        if epoch.is_some() && epoch != region.region_epoch {
            return Err(region_error::epoch_not_match(region.id(), vec![(**region).clone()]));
        }
        let local_target = ctx.registry.get(target.id()).map(|h| h.delegate());
        let target_matches =
            local_target.is_some_and(|k| k.region.region_epoch == target.region_epoch && !k.merging);
        let raft = &self.raft.raft;
        let reason = if !target_matches {
            "the target is missing, merging or at a different epoch on this store"
        } else if merge_regions(target, region).is_none() {
            "the target is not adjacent"
        } else if !have_same_stores(target, region) {
            "the peers of the regions are on different stores"
        } else if is_joint(region) || raft.has_pending_conf() {
            "the members are changing"
        } else if raft.lead_transferee.is_some() || !raft.commit_to_current_term() {
            "the leader is changing"
        } else if region.peers.iter().any(|peer| self.may_need_snapshot(peer))
            && !injected_bug!(MergeUnapplied)
        {
            // A merging source sends no snapshots, so the target would wait forever.
            "a peer may not be able to apply the log"
        } else {
            let min_index = raft.prs().iter().map(|(_, p)| p.matched).min().unwrap_or(0);
            let first = self.raft.store().truncated().index;
            if min_index > first && raft.raft_log.last_index() - min_index <= LAG_MAX {
                return Ok(min_index);
            }
            "a peer lags behind"
        };
        Err(region_error::other(reason))
    }

    /// Stops serving when a prepare is committed. Must be called before other peers learn of the commit,
    /// because another store may then merge the region and write to it.
    pub(super) fn on_prepares_committed(&mut self, entries: &[Entry]) {
        let is_prepare = |e: &&Entry| e.data.first() == Some(&command::KIND_PREPARE_MERGE);
        let count = entries.iter().filter(is_prepare).count();
        if count == 0 {
            return;
        }
        self.pending_prepares += count;
        self.merge.get_or_insert_default();
        self.reads.fail_all(&region_error::merging(self.region.id()));
    }

    /// Discards the merge state, because a snapshot supersedes it. A waiting target is resumed so that it
    /// checks again.
    pub(super) fn reset_merge(&mut self, ctx: &StoreContext) {
        if let Some(region_id) = self.merge.as_ref().and_then(|merge| merge.waiting_target) {
            let _ = ctx.apply_sender(region_id).send(ApplyMsg::Resume { region_id });
        }
        self.merge = None;
        self.pending_prepares = 0;
        self.merging_source = None;
        self.needs_snapshot = false;
        self.pending_splits = 0;
    }

    /// Returns whether a Raft message must be ignored: a merge source does not confirm reads.
    pub(super) fn ignores_while_merging(&self, kind: MessageType) -> bool {
        self.is_merging() && kind == MessageType::MsgReadIndex
    }

    /// Handles an applied `PrepareMerge`.
    pub(crate) fn on_merge_prepared(
        &mut self,
        ctx: &StoreContext,
        region: Arc<metapb::Region>,
        state: MergeState,
    ) {
        if self.is_applying_snapshot() {
            return;
        }
        tracing::info!(
            region_id = %region.id(),
            target = state.target.as_ref().map(|t| t.id),
            store_id = %ctx.store_id,
            "merge prepared"
        );
        test_assert!(
            !self.handle.lease.is_held(&ctx.clock),
            "region {} holds a lease while it is merging",
            region.id()
        );
        self.pending_prepares = self.pending_prepares.saturating_sub(1);
        let waiting_target = self.merge.take().and_then(|m| m.waiting_target);
        self.merge = Some(PendingMerge { state: Some(state), ..PendingMerge::default() });
        self.region = region;
        ctx.registry.publish(&self.handle, self.read_delegate());
        if self.is_leader {
            ctx.heartbeat(self.region.id());
        }
        if let Some(target_id) = waiting_target {
            let _ = ctx.apply_sender(target_id).send(ApplyMsg::Resume { region_id: target_id });
        }
    }

    /// Handles a merge that was rolled back or whose prepare was rejected.
    pub(crate) fn on_merge_aborted(&mut self, ctx: &StoreContext, region: Option<Arc<metapb::Region>>) {
        if self.is_applying_snapshot() {
            return;
        }
        match region {
            Some(region) => {
                tracing::info!(region_id = %region.id(), store_id = %ctx.store_id, "merge rolled back");
                self.region = region;
                if let Some(merge) = &mut self.merge {
                    merge.state = None;
                }
            }
            None => self.pending_prepares = self.pending_prepares.saturating_sub(1),
        }
        // Another prepare is already committed or applied, or the target is waiting for one.
        if self.pending_prepares > 0
            || self.merge.as_ref().is_some_and(|m| m.state.is_some() || m.waiting_target.is_some())
        {
            return;
        }
        self.merge = None;
        ctx.registry.publish(&self.handle, self.read_delegate());
        self.update_lease();
        if self.is_leader {
            ctx.heartbeat(self.region.id());
        }
    }

    /// Periodically offers the merge to the local target peer, or rolls it back if the target has changed.
    pub(super) fn offer_merge(&mut self, ctx: &StoreContext) {
        let Some(merge) = &mut self.merge else { return };
        merge.ticks += 1;
        let Some(state) = merge.state.as_ref().filter(|_| merge.ticks % OFFER_TICKS == 1) else { return };
        let Some(expected) = &state.target else { return };
        let commit = state.commit;
        let local_target = ctx.registry.get(expected.id()).map(|target| target.delegate());
        match local_target.filter(|target| epoch(&target.region) == epoch(expected)) {
            Some(target) if target.is_leader => {
                let min_index = state.min_index;
                let region_id = expected.id();
                let (version, conf_ver) = epoch(expected);
                let entries = self.encoded_entries(min_index + 1, commit);
                let source = Some((*self.region).clone());
                let offer = CommitMergeCommand { conf_ver, version, source, commit, entries, min_index };
                let _ = ctx.store_sender(region_id).send(StoreMsg::CommitMerge { region_id, commit: offer });
            }
            None if self.is_leader => {
                let expected = expected.clone();
                let round = merge.ticks / OFFER_TICKS;
                self.check_changed_target(ctx, &expected, round as usize);
            }
            _ => {}
        }
    }

    /// On the leader: rolls the merge back if this store can prove that the target has changed without
    /// committing it. If the target has changed but the proof is missing, the other voters take turns to
    /// lead, since their stores may have it.
    ///
    /// Entries that were applied here did not commit the merge, or the source would be gone. Entries that a
    /// snapshot or the peer's removal has skipped did not either, unless they end at a higher version than
    /// both regions had.
    fn check_changed_target(&mut self, ctx: &StoreContext, expected: &metapb::Region, round: usize) {
        let Some(target) = ctx.load_region_state(expected.id()) else { return };
        let last = target.region.as_ref().map(epoch).unwrap_or_default();
        if target.state() != PeerState::Tombstone && last <= epoch(expected) {
            return;
        }
        let skipped_to = match skipped_version(&ctx.engine, expected, &target) {
            Ok(version) => version,
            Err(error) => return ctx.engine.fail(error),
        };
        // The source is read last, because the target may be applying entries meanwhile.
        if !self.is_still_merging(ctx) {
            return;
        }
        if skipped_to.is_some_and(|version| version <= epoch(expected).0.max(epoch(&self.region).0)) {
            let rollback = command::encode_rollback_merge(epoch(&self.region).0);
            if let Err(error) = self.raft.propose(Vec::new(), rollback) {
                tracing::debug!(region_id = %self.region.id(), %error, "merge rollback proposal dropped");
            }
            return;
        }
        if let Some(merge) =
            self.merge.as_mut().filter(|merge| merge.ticks >= UNDECIDED_TICKS && !merge.has_warned)
        {
            merge.has_warned = true;
            tracing::warn!(
                region_id = %self.region.id(),
                target = %expected.id(),
                "the region is unavailable, because no reachable store knows whether it was merged; see \
                 docs/operating/runbooks.md#undecided-merge"
            );
        }
        let is_candidate = |peer: &&metapb::Peer| peer.role() == PeerRole::Voter && peer.id != self.peer.id;
        if let Some(&next) = self.region.peers.iter().filter(is_candidate).cycle().nth(round) {
            self.transfer_leader(&next);
        }
    }

    /// Checks the persisted state of the source, which changes in the same batch as the target's.
    fn is_still_merging(&self, ctx: &StoreContext) -> bool {
        ctx.load_region_state(self.region.id()).is_some_and(|s| s.state() == PeerState::Merging)
    }

    /// Returns the entries `[low, last]`, or the suffix that is still available after a log truncation or
    /// snapshot.
    fn encoded_entries(&self, low: u64, last: u64) -> Vec<bytes::Bytes> {
        let low = low.max(self.raft.raft.raft_log.first_index());
        if low > last {
            return Vec::new();
        }
        let context = GetEntriesContext::empty(false);
        let entries = raft::Storage::entries(self.raft.store(), low, last + 1, None, context);
        let entries = entries.ok().filter(|entries| entries.last().is_some_and(|e| e.index == last));
        let bytes = |e: &Entry| protobuf::Message::write_to_bytes(e).ok().map(Into::into);
        entries.and_then(|entries| entries.iter().map(bytes).collect()).unwrap_or_default()
    }

    /// On the target: proposes `CommitMerge` if this peer is the leader.
    pub(crate) fn propose_commit_merge(&mut self, ctx: &StoreContext, commit: &CommitMergeCommand) {
        let epoch = self.region.region_epoch.unwrap_or_default();
        let epoch_matches = (epoch.conf_ver, epoch.version) == (commit.conf_ver, commit.version);
        let source = commit.source.as_ref().map_or(RegionId::UNSET, |s| s.id());
        let proposal = (source, commit.commit, self.raft.raft.term);
        let in_progress = self.merging_source == Some(proposal);
        if !self.is_leader || !epoch_matches || in_progress || self.is_merging() {
            return;
        }
        let data = command::encode_commit_merge(commit);
        let region_id = self.region.id();
        let callback: AdminCallback = Box::new(move |result| {
            if let Err(error) = result {
                tracing::info!(%region_id, %source, ?error, "the merge was not committed");
            }
        });
        let last = self.raft.raft.raft_log.last_index();
        self.propose(ctx, self.raft.raft.term, data, Callback::Admin(callback));
        // A dropped proposal, for example during a leader transfer, is retried on the next offer.
        if self.raft.raft.raft_log.last_index() > last {
            self.merging_source = Some(proposal);
        }
    }

    /// On the source: catches up to the prepare, for which the local target is waiting.
    pub(crate) fn catch_up(&mut self, ctx: &StoreContext, target_id: RegionId, commit: &CommitMergeCommand) {
        // An earlier prepare may still be in effect here if this peer has not received its rollback.
        let state = self.merge.as_ref().and_then(|m| m.state.as_ref());
        let prepared = state.is_some_and(|state| state.commit == commit.commit);
        if prepared || self.handle.applied_index() >= commit.commit {
            let _ = ctx.apply_sender(target_id).send(ApplyMsg::Resume { region_id: target_id });
            return;
        }
        let merge = self.merge.get_or_insert_default();
        merge.waiting_target = Some(target_id);
        self.update_lease();
        self.wake();
        if !self.append_merge_entries(commit) {
            let _ = ctx.store_sender(target_id).send(StoreMsg::NeedsSnapshot { region_id: target_id });
        }
    }

    /// Appends committed entries supplied by another source peer, which Raft will no longer deliver. Returns
    /// false if there is a gap.
    fn append_merge_entries(&mut self, commit: &CommitMergeCommand) -> bool {
        let committed = self.raft.raft.raft_log.committed;
        if committed >= commit.commit {
            return true;
        }
        let decode = |e: &bytes::Bytes| <Entry as protobuf::Message>::parse_from_bytes(e).ok();
        let missing: Vec<Entry> =
            commit.entries.iter().filter_map(decode).filter(|e| e.index > committed).collect();
        let Some(first) = missing.first() else { return false };
        let Some(last) = missing.last() else { return false };
        let index = first.index - 1;
        // Local entries after this index may differ from the committed entries.
        let verified_index = committed.max(commit.min_index).min(self.raft.raft.raft_log.last_index());
        if index > verified_index || last.index < commit.commit {
            return false;
        }
        if last.term > self.raft.raft.term {
            self.raft.raft.become_follower(last.term, raft::INVALID_ID);
        }
        let log = &mut self.raft.raft.raft_log;
        let Ok(term) = log.term(index) else { return false };
        log.maybe_append(index, term, commit.commit, &missing);
        true
    }

    /// On the target: takes over the source's range after `CommitMerge` is applied.
    pub(crate) fn on_merge_committed(&mut self, ctx: &StoreContext, region: Arc<metapb::Region>) {
        self.merging_source = None;
        if self.is_applying_snapshot() {
            return;
        }
        assert!(
            region.start_key <= self.region.start_key && epoch(&region).0 > epoch(&self.region).0,
            "a merge shrinks region {} or keeps its version",
            region.id()
        );
        self.region = region;
        ctx.registry.publish(&self.handle, self.read_delegate());
        if self.is_leader {
            ctx.heartbeat(self.region.id());
        }
    }

    /// Fails the callback if this region is a merge source; otherwise returns it.
    pub(super) fn reject_while_merging(&self, callback: Callback) -> Option<Callback> {
        if self.is_merging() {
            callback.fail(region_error::merging(self.region.id()));
            return None;
        }
        Some(callback)
    }
}
