//! Snapshot handling on a follower: the snapshot is recorded in the Raft log, applied to the engine by the
//! region worker, and then served.

use std::sync::Arc;

use prost::Message as _;
use raft::eraftpb::{Entry, Message, MessageType};
use raft::{GetEntriesContext, Ready};
use rutile_kv_engine::{Error, RaftLogBatch, Result, test_assert};
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::raft_serverpb::{RaftSnapshotData, RaftTruncatedState};

use super::{Peer, validate};
use crate::api::RegionEvent;
use crate::command::{KIND_COMMIT_MERGE, KIND_INGEST};
use crate::context::StoreContext;
use crate::disk_state::DiskLevel;
use crate::messages::{ApplyMsg, RegionTask, SnapshotTask, StoreMsg};
use crate::registry::RegionHandle;
use crate::storage::snapshot::SnapshotFiles;

/// Maximum number of entries that a leader scans for commands that a member may be unable to apply.
const UNAPPLIED_MAX: u64 = 1024;

fn index_and_term(message: &Message) -> (u64, u64) {
    let metadata = message.get_snapshot().get_metadata();
    (metadata.index, metadata.term)
}

/// A snapshot that is being applied to the engine.
pub(super) struct ApplyingSnapshot {
    region: Arc<metapb::Region>,
    index: u64,
    term: u64,
    /// Entries after the snapshot that are already committed.
    committed: Vec<Entry>,
}

impl Peer {
    /// Prepares for a received snapshot if its range is free on this store, and deletes its files otherwise.
    /// Everything applied to the range must be flushed before the snapshot is recorded, or a restart would
    /// replay it on top of the snapshot.
    pub(crate) fn step_snapshot(&mut self, ctx: &StoreContext, from: &metapb::Peer, message: Message) {
        let id @ (index, term) = index_and_term(&message);
        let data = RaftSnapshotData::decode(&message.get_snapshot().data[..]).unwrap_or_default();
        let region_id = self.region.id();
        let files = SnapshotFiles::new(&ctx.engine, region_id, index, term);
        let Some(region) = data.region.as_ref().filter(|r| r.id() == region_id) else { return };
        let raft = &self.raft.raft;
        if validate::find_violation(&message, raft.term, raft.raft_log.last_index()).is_some()
            || files.paths(&data).is_err()
        {
            tracing::debug!(%region_id, store_id = %from.store_id(), index, "ignoring an unusable snapshot");
            return;
        }
        let in_progress = self.snapshot_in_progress();
        if in_progress == Some(id) {
            // A duplicate of the snapshot in progress, whose files are still needed.
            return;
        }
        if in_progress.is_some() || !ctx.registry.reserve(region_id, &region.start_key, &region.end_key) {
            tracing::debug!(%region_id, index, ?in_progress, "the range of a snapshot is not free");
            self.destroy_merged_overlaps(ctx, region);
            files.remove();
            return;
        }
        self.wake();
        self.snapshot_awaiting_flush = Some(id);
        let task = RegionTask::FlushForSnapshot { region_id, from: *from, message: Box::new(message) };
        let _ = ctx.region_tasks.send(task);
    }

    /// Returns the index and term of the snapshot in progress.
    pub(super) fn snapshot_in_progress(&self) -> Option<(u64, u64)> {
        let accepted = self.raft.snap().filter(|s| !s.is_empty());
        let accepted = accepted.map(|s| (s.get_metadata().index, s.get_metadata().term));
        self.snapshot_awaiting_flush
            .or(accepted)
            .or_else(|| self.applying_snapshot.as_ref().map(|a| (a.index, a.term)))
    }

    /// Destroys local peers that overlap a snapshot and that other stores have already merged.
    fn destroy_merged_overlaps(&self, ctx: &StoreContext, region: &metapb::Region) {
        // Entries that are still being applied could commit the merge locally in the meantime.
        let is_apply_idle = self.needs_snapshot || self.handle.applied_index() == self.last_applying_index;
        let version = region.region_epoch.unwrap_or_default().version;
        for (merged_id, merged) in ctx.registry.merged_in(&region.start_key, &region.end_key) {
            let is_target = merged.target.id() == region.id();
            if version >= merged.version()
                && if is_target { is_apply_idle } else { ctx.load_region_state(merged.target.id()).is_none() }
            {
                let _ = ctx.store_sender(merged_id).send(StoreMsg::DestroyMerged { region_id: merged_id });
            }
        }
    }

    /// Passes the snapshot to Raft once all applied data is flushed.
    pub(crate) fn step_flushed_snapshot(
        &mut self,
        ctx: &StoreContext,
        from: &metapb::Peer,
        message: Message,
    ) {
        let (index, term) = index_and_term(&message);
        self.snapshot_awaiting_flush = None;
        // While a request is pending, Raft restores even an earlier snapshot, and so drops acknowledged
        // entries.
        if index >= self.raft.raft.pending_request_snapshot {
            self.step(ctx, from, message, DiskLevel::Normal);
        }
        let accepted = self.raft.snap().is_some_and(|s| s.get_metadata().index == index);
        if !accepted {
            ctx.registry.unreserve(self.region.id());
            SnapshotFiles::new(&ctx.engine, self.region.id(), index, term).remove();
        }
    }

    /// On the leader: returns whether a member has unapplied entries that it may be unable to apply.
    pub(super) fn may_need_snapshot(&self, member: &metapb::Peer) -> bool {
        let applied = match self.peer_applied_indexes.iter().find(|(id, _)| *id == member.id()) {
            _ if member.id() == self.peer.id() => self.handle.applied_index(),
            // All members apply the whole log before hibernating.
            _ if self.is_hibernating() => return false,
            Some((_, index)) => *index,
            None => return true,
        };
        let log = &self.raft.raft.raft_log;
        if applied + 1 < log.first_index() || applied + UNAPPLIED_MAX < log.last_index() {
            return true;
        }
        let may_stop = |entry: &Entry| matches!(entry.data.first(), Some(&(KIND_INGEST | KIND_COMMIT_MERGE)));
        log.entries(applied + 1, None, GetEntriesContext::empty(false))
            .map_or(true, |unapplied| unapplied.iter().any(may_stop))
    }

    /// Acknowledges the persisted log again. A peer that requests a snapshot rejects all appends, but the
    /// leader cannot create one until it knows that these entries are committed.
    fn acknowledge_again(&mut self) {
        let raft = &mut self.raft.raft;
        let index = raft.raft_log.persisted;
        if raft.leader_id != raft::INVALID_ID && raft.raft_log.match_term(index, raft.term) {
            let from = raft.id;
            let to = raft.leader_id;
            let term = raft.term;
            raft.msgs.push(Message {
                msg_type: MessageType::MsgAppendResponse,
                from,
                to,
                term,
                index,
                ..Default::default()
            });
        }
    }

    /// Marks the log as impossible to apply on this store.
    pub(crate) fn set_needs_snapshot(&mut self) {
        self.needs_snapshot = true;
        self.wake();
    }

    /// Called on every tick while the log cannot be applied. A follower requests a snapshot; a leader
    /// transfers its leadership.
    pub(super) fn maybe_request_snapshot(&mut self) {
        if !self.needs_snapshot || self.is_applying_snapshot() {
            return;
        }
        if !self.is_leader {
            let term = self.raft.raft.term;
            if std::mem::replace(&mut self.snapshot_request_term, term) != term {
                // A peer waiting for a snapshot accepts no entries, but a new leader may need to commit one
                // before it can create a snapshot.
                self.raft.raft.pending_request_snapshot = raft::INVALID_INDEX;
            }
            self.acknowledge_again();
            if let Err(error) = self.raft.request_snapshot() {
                tracing::debug!(region_id = %self.region.id(), %error, "failed to request a snapshot");
            }
            return;
        }
        let raft = &self.raft.raft;
        let last = raft.raft_log.last_index();
        let can_lead = |p: &&metapb::Peer| {
            p.id() != self.peer.id()
                && p.role() == PeerRole::Voter
                && raft.prs().get(p.id).is_some_and(|progress| progress.matched == last)
        };
        let candidates: Vec<_> = self.region.peers.iter().filter(can_lead).copied().collect();
        if !candidates.is_empty() && raft.lead_transferee.is_none() {
            // Choose at random, because the target may need a snapshot too.
            let to = candidates[self.rng.below(candidates.len() as u64) as usize];
            self.transfer_leader(&to);
        }
    }

    /// Records a snapshot in the round's batch, so that a restart resumes applying it.
    pub(super) fn persist_snapshot(
        &mut self,
        ctx: &StoreContext,
        batch: &mut RaftLogBatch,
        ready: &Ready,
    ) -> Result<Option<SnapshotTask>> {
        let metadata = ready.snapshot().get_metadata();
        let index = metadata.index;
        let term = metadata.term;
        if index == 0 {
            return Ok(None);
        }
        let region_id = self.region.id();
        let data = RaftSnapshotData::decode(&ready.snapshot().data[..])
            .map_err(|e| Error::Corruption(format!("a snapshot of region {region_id}: {e}")))?;
        let truncated = RaftTruncatedState { index, term };
        batch.clean(region_id);
        batch.put_truncated(region_id, &truncated)?;
        batch.put_hard_state(region_id, &self.raft.raft.hard_state())?;
        batch.put_applying(region_id, &data)?;
        self.raft.mut_store().restore(truncated);
        tracing::info!(%region_id, store_id = %ctx.store_id, index, "applying a snapshot");
        Ok(Some(SnapshotTask { region_id, data, index, term, old_region: None }))
    }

    /// Starts applying a snapshot that is recorded on disk. The region is not served until its data is in the
    /// engine.
    pub(super) fn begin_snapshot(&mut self, ctx: &StoreContext, task: SnapshotTask, committed: Vec<Entry>) {
        let region = Arc::new(task.data.region.clone().unwrap_or_default());
        self.applying_snapshot =
            Some(ApplyingSnapshot { region, index: task.index, term: task.term, committed });
        if self.is_initialized() {
            // Reserve the old range until it is cleared.
            let old = Arc::clone(&self.region);
            ctx.registry.remove(&self.handle);
            ctx.registry.reserve(old.id(), &old.start_key, &old.end_key);
        }
        self.applying_conf_changes.clear();
        self.reset_merge(ctx);
        self.fail_proposals_before(task.index, task.term);
        self.send_committed(ctx);
        let _ = ctx.apply_sender(self.region.id()).send(ApplyMsg::Snapshot(task));
    }

    /// Resumes the peer after the snapshot's data is in the engine.
    pub(crate) fn finish_snapshot(&mut self, ctx: &StoreContext) {
        let Some(ApplyingSnapshot { region, index, term, committed }) = self.applying_snapshot.take() else {
            return;
        };
        let Some(peer) = ctx.local_peer(&region).copied() else { return };
        self.peer = peer;
        self.region = Arc::clone(&region);
        self.peer_cache.retain(|s| region.peers.iter().all(|p| p.id() != s.id()));
        self.handle = Arc::new(RegionHandle::new(Arc::clone(&region), peer, (index, term)));
        self.last_applying_index = index;
        self.raft.advance_apply_to(index);
        test_assert!(
            !ctx.registry.overlaps(&region.start_key, &region.end_key, region.id()),
            "the snapshot of region {} overlaps another local region",
            region.id()
        );
        ctx.registry.unreserve(region.id());
        self.register(ctx);
        ctx.registry.publish(&self.handle, self.read_delegate());
        SnapshotFiles::new(&ctx.engine, region.id(), index, term).remove();
        ctx.notify_then_publish(&RegionEvent::MembersChanged { region }, || ());
        self.schedule_apply(ctx, committed);
    }

    /// Returns the applied index to report to Raft, which stays below any configuration change that Raft has
    /// not yet applied.
    pub(super) fn applied_for_raft(&self) -> u64 {
        let applied = self.handle.applied_index();
        self.applying_conf_changes.front().map_or(applied, |index| applied.min(index - 1))
    }
}
