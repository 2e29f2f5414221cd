//! Messages exchanged between the threads of a store.

use std::sync::Arc;
use std::time::Instant;

use raft::eraftpb::{ConfChangeType, ConfChangeV2, Entry, Message};
use rutile_kv_engine::{EngineSnapshot, GcRule};
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::raft_serverpb::{MergeState, RaftMessage, RaftSnapshotData};
use rutile_proto::{errorpb, metapb};
use tokio::sync::oneshot;

use super::api::{FailureFlag, RegionResult, WriteCallback};
use super::command::CommitMergeCommand;
use super::registry::RegionHandle;
use crate::backlog::BacklogGuard;

/// Receives all resulting regions in key order.
pub type AdminCallback = Box<dyn FnOnce(RegionResult<Vec<metapb::Region>>) + Send>;

/// Called when the peer may serve the read: leadership is confirmed and the read index is applied.
pub type ReadCallback = Box<dyn FnOnce(Result<(), errorpb::Error>) + Send>;

/// The completion callback of a proposal.
pub enum Callback {
    Write(WriteCallback),
    Admin(AdminCallback),
    Ingest(WriteCallback),
}

impl Callback {
    pub(crate) fn fail(self, error: rutile_proto::errorpb::Error) {
        match self {
            Callback::Write(callback) | Callback::Ingest(callback) => callback(Err(error)),
            Callback::Admin(callback) => callback(Err(error)),
        }
    }
}

/// A message to a store thread.
pub enum StoreMsg {
    /// The log writer has completed a write.
    LogWritten,
    /// Propose an entry. `term` is the term in which the request was validated.
    Propose {
        region_id: RegionId,
        term: u64,
        data: Vec<u8>,
        callback: Callback,
    },
    /// Propose a write, unless one that it depends on has failed.
    ProposeAfter {
        region_id: RegionId,
        term: u64,
        data: Vec<u8>,
        predecessors: Vec<FailureFlag>,
        callback: WriteCallback,
    },
    /// Proposals that are to share a round.
    Together(Vec<StoreMsg>),
    /// Confirm leadership for a read.
    ReadIndex {
        region_id: RegionId,
        callback: ReadCallback,
    },
    /// Invoke the callback when an index is applied.
    AwaitApplied {
        region_id: RegionId,
        index: u64,
        /// The term of the entry, if a leader has reported it as committed.
        committed_term: Option<u64>,
        callback: ReadCallback,
    },
    /// A Raft message from a peer on another store, and its part of the backlog of received messages.
    Raft(Box<RaftMessage>, Option<BacklogGuard>),
    /// Results from an apply thread.
    Applied {
        region_id: RegionId,
        results: Vec<ExecResult>,
    },
    /// Truncate the log up to `index`, which is applied and flushed.
    Truncate {
        region_id: RegionId,
        index: u64,
    },
    /// Find out whether a peer could take over leadership. `ready` is dropped if it could not.
    ProbeTransfer {
        region_id: RegionId,
        target: PeerId,
        ready: oneshot::Sender<()>,
    },
    /// Transfer leadership to a peer.
    TransferLeader {
        region_id: RegionId,
        peer: metapb::Peer,
        /// The applied index at which a handover began. A later split or merge makes the handover void, so it
        /// cancels the transfer.
        handover_since: Option<u64>,
    },
    /// Change the membership. An empty list leaves the joint configuration, one change is a simple change,
    /// and several enter a joint configuration.
    ChangePeers {
        region_id: RegionId,
        epoch: Option<metapb::RegionEpoch>,
        changes: Vec<(ConfChangeType, metapb::Peer)>,
        callback: AdminCallback,
    },
    /// Remove a voter, provided that the remaining voters still form a quorum.
    RemoveVoter {
        region_id: RegionId,
        epoch: Option<metapb::RegionEpoch>,
        voter: metapb::Peer,
    },
    /// Create a peer for a region that was split off a region on another thread.
    Create {
        region: Arc<metapb::Region>,
        campaign: bool,
        on_created: Box<dyn FnOnce() + Send>,
    },
    /// A message to a peer was lost.
    Unreachable {
        region_id: RegionId,
        peer_id: PeerId,
    },
    /// The connection to a store was lost.
    StoreUnreachable {
        store_id: StoreId,
    },
    /// Sending a snapshot to a peer has succeeded or failed.
    SnapshotSent {
        region_id: RegionId,
        peer_id: PeerId,
        delivered: bool,
    },
    /// All applied data is flushed, so a received snapshot may be passed to Raft.
    FlushedForSnapshot {
        region_id: RegionId,
        from: metapb::Peer,
        message: Box<Message>,
    },
    /// A snapshot's data is in the engine and flushed.
    SnapshotApplied {
        region_id: RegionId,
    },
    /// A peer's data is deleted and its tombstone is flushed.
    Cleared {
        region_id: RegionId,
    },
    /// Merge a region into an adjacent region.
    PrepareMerge {
        region_id: RegionId,
        epoch: Option<metapb::RegionEpoch>,
        target: metapb::Region,
        callback: AdminCallback,
    },
    /// The merge source is ready on this store. The target proposes `CommitMerge` if it is the leader.
    CommitMerge {
        region_id: RegionId,
        commit: CommitMergeCommand,
    },
    /// The merge target is waiting for the local source peer to catch up.
    CatchUp {
        region_id: RegionId,
        target_id: RegionId,
        commit: CommitMergeCommand,
    },
    /// The region was merged into another.
    Merged {
        region_id: RegionId,
        tombstone: metapb::Region,
    },
    /// Other stores have merged the region, and no local target is waiting for it: destroy the peer.
    DestroyMerged {
        region_id: RegionId,
    },
    /// The next entry needs something that this store lacks (a merge source or an SST file), so the peer
    /// needs a snapshot.
    NeedsSnapshot {
        region_id: RegionId,
    },
    /// Start a consistency check across the peers of a region.
    CheckConsistency {
        region_id: RegionId,
    },
    /// The checksum of a peer's data at an index.
    HashComputed {
        region_id: RegionId,
        index: u64,
        hash: u64,
    },
    /// Report the progress of the loaded peers that vote, without waking any.
    Progress {
        reply: oneshot::Sender<Vec<(RegionId, PeerProgress)>>,
    },
    /// Wake a peer that may be hibernating.
    WakeUp {
        region_id: RegionId,
    },
    /// Sync a small write, to find out whether the disk responds. That also renews the leases.
    Probe,
    Stop,
}

/// The position of a peer in its region's log.
#[derive(Clone)]
pub struct PeerProgress {
    pub(crate) is_leader: bool,
    pub(crate) has_leader: bool,
    pub(crate) last_index: u64,
    pub(crate) committed: u64,
    pub(crate) applied: u64,
    /// On a leader, the last index that each other voter has persisted.
    pub(crate) matched: Vec<(StoreId, u64)>,
}

/// The result of applying an entry, to be handled by the store thread.
pub enum ExecResult {
    /// The region was split. `regions` is in key order, with the original region last.
    Split { regions: Vec<Arc<metapb::Region>>, callback: Option<AdminCallback> },
    /// A split had no effect.
    SplitRejected,
    /// A configuration change was applied. `changed` is `None` if the entry had no effect.
    ConfChange {
        index: u64,
        changed: Option<(Arc<metapb::Region>, ConfChangeV2)>,
        callback: Option<AdminCallback>,
    },
    /// The leader's checksum at `index`.
    VerifyHash { index: u64, hash: u64 },
    /// The region no longer accepts writes and is waiting to be merged.
    MergePrepared { region: Arc<metapb::Region>, state: MergeState, callback: Option<AdminCallback> },
    /// The merge was aborted. `region` is the new metadata, or `None` if it is unchanged.
    MergeAborted { region: Option<Arc<metapb::Region>> },
    /// The region has absorbed the source region.
    MergeCommitted {
        region: Arc<metapb::Region>,
        source: Arc<metapb::Region>,
        /// The term of the `CommitMerge` entry.
        term: u64,
        callback: Option<AdminCallback>,
    },
}

/// A task for the region worker, which operates on a region's entire data.
pub(crate) enum RegionTask {
    /// Flush all applied data before a received snapshot is accepted.
    FlushForSnapshot {
        region_id: RegionId,
        from: metapb::Peer,
        message: Box<Message>,
    },
    /// Replace a region's data with a received snapshot.
    ApplySnapshot(SnapshotTask),
    /// Remove a region's data and leave a tombstone.
    Clear(ClearTask),
    /// Compute a checksum of a region's data.
    Hash(HashTask),
    Stop,
}

/// A snapshot whose files are complete.
pub(crate) struct SnapshotTask {
    pub(crate) region_id: RegionId,
    pub(crate) data: RaftSnapshotData,
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The peer's previous region metadata; filled in by the apply thread.
    pub(crate) old_region: Option<metapb::Region>,
}

/// A request to checksum a region's data at an index.
pub struct HashTask {
    pub region: Arc<metapb::Region>,
    pub index: u64,
    pub snapshot: Arc<EngineSnapshot>,
    /// Versions to exclude, because replicas drop them at different times.
    pub gc_rule: GcRule,
}

/// A request to clean up a destroyed peer.
pub(crate) struct ClearTask {
    pub(crate) region_id: RegionId,
    /// The data now belongs to another region.
    pub(crate) keep_data: bool,
    /// The region metadata at the epoch in which the peer was no longer a member.
    pub(crate) tombstone: metapb::Region,
    /// The region that this region was merged into.
    pub(crate) target: Option<metapb::Region>,
    /// The peer's previous region metadata; filled in by the apply thread.
    pub(crate) old_region: Option<metapb::Region>,
}

/// An event for the PD worker.
pub enum PdEvent {
    /// Send a heartbeat for this region now.
    Heartbeat { region_id: RegionId },
    /// A split has completed. `regions` is in key order.
    Split { regions: Vec<Arc<metapb::Region>> },
    /// A peer has had no leader for a long time; ask PD whether it is still a member.
    ValidatePeer { region_id: RegionId, peer: metapb::Peer },
}

/// Committed entries of one region, with their callbacks in index order.
pub(crate) struct ApplyTask {
    pub(crate) region_id: RegionId,
    pub(crate) entries: Vec<Entry>,
    pub(crate) callbacks: Vec<(u64, Callback)>,
    /// Time at which the entries were queued, for metrics.
    pub(crate) queued_at: Instant,
    /// Counts the entries towards the backlog while they are queued.
    pub(crate) backlog_guard: Option<BacklogGuard>,
}

/// A message to an apply thread.
pub(crate) enum ApplyMsg {
    /// Registers a peer at its current applied index.
    Register {
        region: Arc<metapb::Region>,
        handle: Arc<RegionHandle>,
        /// The region is waiting to be merged into another.
        merging: bool,
        /// The last index in the peer's log. An earlier process may have applied the entries up to it.
        replay_end: u64,
    },
    /// Applies entries of any of the thread's regions, in order.
    Apply(Vec<ApplyTask>),
    /// Unregisters the peer and replaces its data with a snapshot.
    Snapshot(SnapshotTask),
    /// Unregisters the peer and deletes its data.
    Clear(ClearTask),
    /// Resumes a paused region.
    Resume {
        region_id: RegionId,
    },
    Stop,
}
