//! The event loop of a store thread, which drives the Raft groups of its regions in rounds.
//!
//! A round drains the queued messages, collects the entries of all affected peers in one batch, writes it
//! with a single sync, and then finishes each peer. Proposals for the next round queue up during the sync, so
//! many clients share one sync (group commit). When followers can respond in the meantime, the `log_writer`
//! thread performs the write instead.

mod apply_batches;
mod incoming;
mod lifecycle;
mod log_writer;
mod merge;
mod missed_merge;
mod peers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ahash::AHashSet;
use crossbeam_channel::{Receiver, RecvTimeoutError};
use rutile_base::faults;
use rutile_kv_engine::{RaftLogBatch, Result, test_assert};
use rutile_proto::ids::RegionId;

use self::apply_batches::ApplyBatches;
use self::incoming::PendingVotes;
use self::log_writer::LogWriter;
use self::peers::Peers;
use super::api::FailureFlag;
use super::context::StoreContext;
use super::messages::{Callback, ExecResult, StoreMsg};
use super::peer::{Peer, PendingReady};
use super::region_error;
use crate::messages::ApplyMsg;

/// Maximum number of messages handled per round.
const MESSAGES_MAX: usize = 4096;
/// Maximum sleep time of a thread that has no ticking peers.
const IDLE_TICK_INTERVAL: Duration = Duration::from_secs(10);

/// The state of one store thread.
pub struct StoreLoop {
    ctx: Arc<StoreContext>,
    index: usize,
    rx: Receiver<StoreMsg>,
    peers: Peers,
    /// Peers that are ticking, or that cache entries until they are applied.
    awake: BTreeSet<RegionId>,
    /// Peers to poll in this round.
    pending: Vec<RegionId>,
    batch: RaftLogBatch,
    sync: bool,
    writer: LogWriter,
    applies: ApplyBatches,
    /// Only ordinary replication has happened since the last round.
    only_replication: bool,
    /// Time of the next tick, by the store's clock.
    next_tick: Duration,
    /// Time at which the thread next checks whether the leases need a synced write. Only the first thread
    /// does.
    next_lease_check: Duration,
    /// Callbacks to run after the next round, when new peers have published their leadership.
    after_round: Vec<Box<dyn FnOnce() + Send>>,
    /// Regions whose data is being removed.
    clearing: AHashSet<RegionId>,
    votes: PendingVotes,
    /// Merge targets whose source peer is not yet on this store.
    waiting_targets: Vec<RegionId>,
}

impl StoreLoop {
    pub(crate) fn new(ctx: Arc<StoreContext>, index: usize, rx: Receiver<StoreMsg>) -> Self {
        let batch = ctx.raft_log.batch();
        Self {
            peers: Peers::new(Arc::clone(&ctx)),
            applies: ApplyBatches::new(&ctx),
            next_tick: ctx.clock.now(),
            next_lease_check: if index == 0 { Duration::ZERO } else { Duration::MAX },
            ctx,
            index,
            rx,
            awake: BTreeSet::new(),
            pending: Vec::new(),
            batch,
            sync: false,
            writer: LogWriter::default(),
            only_replication: false,
            after_round: Vec::new(),
            clearing: AHashSet::new(),
            votes: PendingVotes::default(),
            waiting_targets: Vec::new(),
        }
    }

    /// Adds a peer loaded from disk, before the loop starts.
    pub(crate) fn add(&mut self, mut peer: Peer) {
        peer.suppress_votes_after_restart(&self.ctx);
        peer.register(&self.ctx);
        if peer.is_only_voter() {
            peer.campaign();
        }
        let region_id = peer.region.id();
        self.peers.insert(region_id, peer);
        self.mark_pending(region_id);
    }

    /// Runs until it is stopped or the disk fails. `started` is called after the first round.
    pub(crate) fn run(mut self, started: impl FnOnce()) {
        let mut started = Some(started);
        loop {
            faults::panic_point("store-raft");
            if let Err(error) = self.round() {
                self.ctx.engine.fail(error);
                return;
            }
            if let Some(started) = started.take() {
                started();
            }
            if !self.wait() {
                return;
            }
        }
    }

    /// Waits for messages or the next tick and handles them. Returns false if the thread must stop.
    fn wait(&mut self) -> bool {
        let mut messages_max = MESSAGES_MAX;
        if self.pending.is_empty() {
            let timeout = self.next_timer().saturating_sub(self.ctx.clock.now());
            match self.rx.recv_timeout(timeout) {
                Ok(msg) => {
                    if !self.handle(msg) {
                        return false;
                    }
                    messages_max -= 1;
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return false,
            }
        }
        self.poll_messages(messages_max)
    }

    /// Handles queued messages and a due tick. Returns false if the thread must stop.
    pub fn poll_messages(&mut self, messages_max: usize) -> bool {
        for _ in 0..messages_max {
            match self.rx.try_recv() {
                Ok(msg) => {
                    if !self.handle(msg) {
                        return false;
                    }
                }
                Err(_) => break,
            }
        }
        if self.ctx.clock.now() >= self.next_tick {
            if !self.require_sync_round() {
                return false;
            }
            self.tick();
        }
        self.sync_for_leases()
    }

    fn next_timer(&self) -> Duration {
        self.next_tick.min(self.next_lease_check).min(self.applies.due_at().unwrap_or(Duration::MAX))
    }

    /// Adds a synced write to the round if the leases are due for renewal, because no thread has synced one
    /// lately. Returns false if the disk has failed.
    fn sync_for_leases(&mut self) -> bool {
        let now = self.ctx.clock.now();
        if now < self.next_lease_check {
            return true;
        }
        let due_at = self.ctx.leases.sync_due_at();
        self.next_lease_check =
            due_at.filter(|due_at| now < *due_at).unwrap_or(now + self.ctx.leases.renewal_interval());
        let must_sync = due_at.is_some_and(|due_at| due_at <= now) && self.ctx.disk.has_space(true);
        !must_sync || self.handle(StoreMsg::Probe)
    }

    /// Returns whether a round would have work to do.
    pub fn has_work(&self) -> bool {
        !self.pending.is_empty() || !self.rx.is_empty() || self.ctx.clock.now() >= self.next_timer()
    }

    /// Returns whether any peer holds committed entries back.
    pub fn has_delayed_entries(&self) -> bool {
        self.applies.due_at().is_some()
    }

    fn tick(&mut self) {
        let mut touched = Vec::new();
        let mut idle = Vec::new();
        let peers = &mut self.peers;
        let ctx = &self.ctx;
        self.awake.retain(|region_id| {
            let Some(peer) = peers.get(*region_id) else { return false };
            test_assert!(
                !peer.has_committed() || peer.is_pending || self.applies.is_delayed(*region_id),
                "the committed entries of region {region_id} are forgotten"
            );
            let cached = peer.on_applied();
            if peer.needs_ticks() {
                peer.tick(ctx);
                touched.push(*region_id);
            }
            let awake = cached || peer.needs_ticks() || peer.is_applying_snapshot() || !peer.is_idle(ctx);
            if !awake {
                peer.shrink();
                idle.push(*region_id);
            }
            awake
        });
        idle.into_iter().for_each(|region_id| self.peers.try_unload(region_id));
        if self.awake.is_empty() && self.batch.is_empty() {
            // A batch keeps the capacity of its largest round, which may have had writes of all regions.
            self.batch = self.ctx.raft_log.batch();
        }
        touched.into_iter().for_each(|region_id| self.mark_pending(region_id));
        for region_id in self.waiting_targets.drain(..) {
            let _ = self.ctx.apply_sender(region_id).send(ApplyMsg::Resume { region_id });
        }
        self.next_tick = self.ctx.clock.now()
            + if self.awake.is_empty() { IDLE_TICK_INTERVAL } else { self.ctx.config.tick.0 };
    }

    /// Schedules a peer for this round. It keeps ticking until it is idle.
    fn mark_pending(&mut self, region_id: RegionId) {
        if let Some(peer) = self.peers.get(region_id)
            && !peer.is_pending
        {
            peer.is_pending = true;
            self.pending.push(region_id);
            // Include hibernating peers, so that they can be unloaded again.
            self.awake.insert(region_id);
        }
    }

    /// Runs one round, with a single write for all peers that have state to persist.
    ///
    /// # Errors
    ///
    /// Fails on a storage error, which must stop the store.
    pub fn round(&mut self) -> Result<()> {
        self.with_stall_tracking(Self::handle_readies)
    }

    /// Runs potentially slow work while recording its start time for the stall monitor.
    fn with_stall_tracking(&mut self, work: fn(&mut Self) -> Result<()>) -> Result<()> {
        let started_at = self.ctx.clock.now().as_nanos() as u64;
        self.ctx.round_started_at[self.index].store(started_at.max(1), Ordering::Relaxed);
        let result = work(self);
        self.ctx.round_started_at[self.index].store(0, Ordering::Relaxed);
        result
    }

    fn handle_readies(&mut self) -> Result<()> {
        let only_replication = std::mem::replace(&mut self.only_replication, true);
        let touched = std::mem::take(&mut self.pending);
        let mut readies: Vec<PendingReady> = Vec::with_capacity(touched.len());
        for region_id in touched {
            let Some(peer) = self.peers.get(region_id) else { continue };
            // A region is listed twice if its peer was replaced during the round. Raft allows one `Ready` at
            // a time.
            if !std::mem::take(&mut peer.is_pending) {
                continue;
            }
            if let Some((ready, sync)) = peer.begin_ready(&self.ctx, &mut self.batch)? {
                self.sync |= sync;
                readies.push(ready);
            }
            self.applies.collect(&self.ctx, peer);
        }
        self.ctx.transport.flush();
        if self.applies.due_at().is_some_and(|due_at| due_at <= self.ctx.clock.now()) {
            self.applies.release(&self.ctx, &mut self.peers);
        }
        self.applies.send(&self.ctx);
        // The log writer combines the rounds that arrive during a write.
        let benefits_from_async = self.ctx.config.log_writer && readies.iter().any(|ready| ready.replicates);
        if self.writer.is_busy()
            || (benefits_from_async && only_replication && readies.iter().all(PendingReady::can_write_async))
        {
            return self.advance_async(readies);
        }
        self.write_all()?;
        for ready in readies {
            let region_id = ready.region_id;
            let Some(peer) = self.peers.get(region_id) else { continue };
            let has_ready = peer.finish_ready(&self.ctx, ready);
            self.applies.collect(&self.ctx, peer);
            if has_ready {
                self.mark_pending(region_id);
            }
        }
        self.applies.send(&self.ctx);
        self.ctx.transport.flush();
        self.after_round.drain(..).for_each(|callback| callback());
        Ok(())
    }

    /// Finishes a round without waiting for its write.
    fn advance_async(&mut self, readies: Vec<PendingReady>) -> Result<()> {
        for ready in readies {
            if let Some(peer) = self.peers.get(ready.region_id) {
                self.writer.next.push(peer.advance_async(ready));
            }
        }
        self.submit_write()
    }

    /// Prepares for an event other than ordinary replication: waits for earlier writes and makes this round
    /// synchronous. Returns false if the disk has failed.
    fn require_sync_round(&mut self) -> bool {
        self.only_replication = false;
        self.wait_for_log()
    }

    /// Handles one message. Returns false on `Stop` or if the disk has failed.
    fn handle(&mut self, msg: StoreMsg) -> bool {
        let is_replication = match &msg {
            StoreMsg::Propose { callback, .. } => matches!(callback, Callback::Write(_)),
            StoreMsg::Applied { results, .. } => results.is_empty(),
            // Raft messages are classified after they are decoded.
            StoreMsg::LogWritten
            | StoreMsg::ProposeAfter { .. }
            | StoreMsg::Together(_)
            | StoreMsg::Raft(..)
            | StoreMsg::ReadIndex { .. }
            | StoreMsg::AwaitApplied { .. } => true,
            _ => false,
        };
        if !is_replication && !self.require_sync_round() {
            return false;
        }
        match msg {
            StoreMsg::Propose { region_id, term, data, callback } => match self.peers.get(region_id) {
                Some(peer) => {
                    peer.propose(&self.ctx, term, data, callback);
                    self.mark_pending(region_id);
                }
                None => callback.fail(region_error::region_not_found(region_id)),
            },
            StoreMsg::ProposeAfter { region_id, term, data, predecessors, callback } => {
                if !predecessors.iter().any(FailureFlag::is_set) {
                    return self.handle(StoreMsg::Propose {
                        region_id,
                        term,
                        data,
                        callback: Callback::Write(callback),
                    });
                }
                callback(Err(region_error::stale_command()));
            }
            StoreMsg::Together(proposals) => return proposals.into_iter().all(|msg| self.handle(msg)),
            StoreMsg::ReadIndex { region_id, callback } => match self.peers.get(region_id) {
                Some(peer) => {
                    peer.read_index(callback);
                    self.mark_pending(region_id);
                }
                None => callback(Err(region_error::region_not_found(region_id))),
            },
            StoreMsg::AwaitApplied { region_id, index, committed_term, callback } => {
                match self.peers.get(region_id) {
                    Some(peer) => {
                        match committed_term {
                            Some(term) => peer.await_committed(index, term, callback),
                            None => peer.await_applied(index, callback),
                        }
                        self.mark_pending(region_id);
                    }
                    None => callback(Err(region_error::region_not_found(region_id))),
                }
            }
            StoreMsg::Applied { region_id, results } => self.on_applied(region_id, results),
            StoreMsg::Truncate { region_id, index } => self.truncate(region_id, index),
            StoreMsg::Raft(message, _) if message.lease_renewal.is_some() => {
                if let Some(response) = self.ctx.leases.step(&message) {
                    self.ctx.transport.send(response);
                }
            }
            StoreMsg::Raft(message, _queued) => {
                let raft = incoming::decode(&message);
                let peer = self.peers.get(message.region_id());
                let is_replication = peer
                    .zip(raft.as_ref())
                    .is_some_and(|(peer, raft)| peer.is_plain_replication(&message, raft));
                if !is_replication && !self.require_sync_round() {
                    return false;
                }
                self.step_decoded(&message, raft);
            }
            StoreMsg::LogWritten => {
                if let Err(error) = self.complete_write(false) {
                    self.ctx.engine.fail(error);
                    return false;
                }
            }
            StoreMsg::ProbeTransfer { region_id, target, ready } => {
                if let Some(peer) = self.peers.get(region_id) {
                    peer.probe_transfer(&self.ctx, target, ready);
                    self.mark_pending(region_id);
                }
            }
            StoreMsg::TransferLeader { region_id, peer: to, handover_since } => {
                if let Some(peer) = self.peers.get(region_id)
                    && handover_since.is_none_or(|index| !peer.has_admin_proposal_after(index))
                {
                    peer.transfer_leader(&to);
                    self.mark_pending(region_id);
                }
            }
            StoreMsg::Create { region, campaign, on_created: created } => {
                self.create(region, campaign);
                self.after_round.push(created);
            }
            StoreMsg::ChangePeers { region_id, epoch, changes, callback } => {
                match self.peers.get(region_id) {
                    Some(peer) => {
                        peer.propose_conf_change(&self.ctx, epoch, &changes, callback);
                        self.mark_pending(region_id);
                    }
                    None => callback(Err(region_error::region_not_found(region_id))),
                }
            }
            StoreMsg::RemoveVoter { region_id, epoch, voter } => {
                if let Some(peer) = self.peers.get(region_id) {
                    peer.remove_voter(&self.ctx, epoch, voter);
                    self.mark_pending(region_id);
                }
            }
            StoreMsg::Unreachable { region_id, peer_id } => {
                if let Some(peer) = self.peers.get(region_id) {
                    peer.on_unreachable(peer_id);
                }
            }
            StoreMsg::StoreUnreachable { store_id } => self.on_store_unreachable(store_id),
            StoreMsg::SnapshotSent { region_id, peer_id, delivered } => {
                if let Some(peer) = self.peers.get(region_id) {
                    peer.on_snapshot_sent(peer_id, delivered);
                    self.mark_pending(region_id);
                }
            }
            StoreMsg::FlushedForSnapshot { region_id, from, message } => {
                self.on_flushed_for_snapshot(region_id, &from, *message)
            }
            StoreMsg::SnapshotApplied { region_id } => self.on_snapshot_applied(region_id),
            StoreMsg::Cleared { region_id } => self.on_cleared(region_id),
            StoreMsg::PrepareMerge { region_id, epoch, target, callback } => {
                self.propose_merge(region_id, epoch, target, callback);
            }
            StoreMsg::CommitMerge { region_id, commit } => self.propose_commit_merge(region_id, &commit),
            StoreMsg::CatchUp { region_id, target_id, commit } => {
                self.catch_up(region_id, target_id, &commit);
            }
            StoreMsg::Merged { region_id, tombstone } => self.on_merged(region_id, tombstone),
            StoreMsg::DestroyMerged { region_id } => self.destroy_merged(region_id),
            StoreMsg::NeedsSnapshot { region_id } => self.on_snapshot_needed(region_id),
            StoreMsg::CheckConsistency { region_id } => {
                if let Some(peer) = self.peers.get(region_id) {
                    peer.check_consistency(self.ctx.engine.gc_rule().safe_point);
                    self.mark_pending(region_id);
                }
            }
            StoreMsg::HashComputed { region_id, index, hash } => {
                if let Some(peer) = self.peers.get(region_id) {
                    peer.on_hash_computed(index, hash);
                    self.mark_pending(region_id);
                }
            }
            StoreMsg::Progress { reply } => drop(reply.send(self.peers.progress())),
            StoreMsg::WakeUp { region_id } => {
                if let Some(peer) = self.peers.get(region_id) {
                    peer.wake();
                    self.mark_pending(region_id);
                }
            }
            StoreMsg::Probe => {
                if let Err(error) = self.batch.put_probe() {
                    self.ctx.engine.fail(error);
                }
                self.sync = true;
            }
            StoreMsg::Stop => {
                self.applies.release(&self.ctx, &mut self.peers);
                self.applies.send(&self.ctx);
                return false;
            }
        }
        self.next_tick = self.next_tick.min(self.ctx.clock.now() + self.ctx.config.tick.0);
        true
    }

    fn on_applied(&mut self, region_id: RegionId, results: Vec<ExecResult>) {
        for result in results {
            match result {
                ExecResult::Split { regions, callback } => self.on_split(region_id, regions, callback),
                ExecResult::SplitRejected => {
                    if let Some(peer) = self.peers.get(region_id) {
                        peer.finish_split();
                    }
                }
                ExecResult::ConfChange { index, changed, callback } => {
                    self.on_conf_change_applied(region_id, index, changed, callback);
                }
                ExecResult::VerifyHash { index, hash } => {
                    if let Some(peer) = self.peers.get(region_id) {
                        peer.on_verify_hash(index, hash);
                    }
                }
                ExecResult::MergePrepared { region, state, callback } => {
                    if let Some(peer) = self.peers.get(region_id) {
                        peer.on_merge_prepared(&self.ctx, Arc::clone(&region), state);
                    }
                    callback.into_iter().for_each(|callback| callback(Ok(vec![(*region).clone()])));
                }
                ExecResult::MergeAborted { region } => {
                    if let Some(peer) = self.peers.get(region_id) {
                        peer.on_merge_aborted(&self.ctx, region);
                    }
                }
                ExecResult::MergeCommitted { region, source, term, callback } => {
                    self.on_merge_committed(region_id, region, &source, term, callback);
                }
            }
        }
        if let Some(peer) = self.peers.get(region_id) {
            peer.on_applied();
        }
        self.mark_pending(region_id);
    }

    fn truncate(&mut self, region_id: RegionId, index: u64) {
        let Some(peer) = self.peers.get(region_id) else { return };
        if let Some(truncated) = peer.truncate(index) {
            if let Err(error) = self.batch.truncate(region_id, &truncated) {
                self.ctx.engine.fail(error);
            }
            // This also maintains the rule that no unsynced record precedes a synced one.
            self.sync = true;
        }
    }
}
