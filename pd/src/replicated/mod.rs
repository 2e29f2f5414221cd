//! A small Raft-replicated ordered store with propose, read and watch operations. It fills the role of the
//! etcd embedded in TiKV's PD.
//!
//! A group has one to five voters, and any number of learners. Only the leader serves requests. It starts
//! once it has applied an entry of its own term, and continues while it holds the leader lease, which a
//! quorum renews on every heartbeat.
//!
//! The group records what each member has acknowledged, so that a member can notice that it runs on an old
//! copy of its files. Invariant: that index is committed, and the member has synced it. A committed entry is
//! never truncated, so the log of an intact member reaches the index, however late the member learns of it.

pub mod command;
pub(crate) mod conversion;
mod disk;
pub mod etcd;
mod lease;
mod log_file;
pub mod membership;
mod node;
mod raft_log;
mod sealing;
pub mod state;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use prost::Message as _;
use raft::eraftpb::{HardState, Message, Snapshot};
use rutile_base::{faults, supervisor};
use rutile_encryption::DataKey;
use tokio::sync::{mpsc, oneshot, watch};

use self::command::{ApplyResult, CommandOp, LogCommand, SystemBatch};
use self::disk::DiskWait;
use self::lease::LeaderLease;
use self::membership::{MemberChange, Membership};
use self::node::{RaftNode, RaftRequest};
pub(crate) use self::raft_log::ELECTION_TIMEOUT_FILE;
use self::raft_log::RaftStorage;
use self::state::StateMachine;
use crate::error::{Error, Result};

/// Capacity of the Raft thread's request queue.
const QUEUE_MAX: usize = 4096;
/// Maximum size of an encoded command.
pub const COMMAND_SIZE_BYTES_MAX: usize = 16 << 20;
/// Minimum election timeout, in ticks.
const ELECTION_TICKS: u64 = 20;
/// Leader heartbeat interval, in ticks.
const HEARTBEAT_TICKS: u64 = 3;
/// Key prefix of the replicated records `acknowledged/<big-endian Raft id>`.
const ACKNOWLEDGED_PREFIX: &[u8] = b"acknowledged/";
/// Interval at which a requested rewrite of the files is checked.
const REWRITE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Raft ids that are congruent modulo this value share a member slot: the larger id replaces the smaller.
pub const MEMBER_SLOTS: u64 = 8;

/// Sends Raft messages to other members. Messages may be lost, duplicated or reordered.
pub trait PeerTransport: Send {
    /// Queues a message for the member `message.to` without blocking. The result of sending a snapshot is
    /// reported later through the [`Inbox`].
    fn send(&mut self, message: Message);
}

/// Options for opening a Raft group member.
pub struct GroupOptions {
    /// Raft id of this member.
    pub raft_id: u64,
    /// Raft ids of the voters when the data directory is created. Empty for a member that joins a running
    /// group.
    pub voters: Vec<u64>,
    /// Whether members may be added and removed. Otherwise the group keeps the slots of `voters`.
    pub is_elastic: bool,
    /// Log size above which the log is compacted into a snapshot.
    pub log_size_bytes_max: u64,
    /// Election timeout. The actual timeout is randomized between this value and twice this value.
    pub election_timeout: Duration,
    /// Transport to the other members.
    pub transport: Box<dyn PeerTransport>,
    /// The key of an encrypted directory.
    pub key: Option<DataKey>,
}

/// This member's view of the group's leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The latest Raft term.
    pub term: u64,
    /// The leader's Raft id, or 0 if unknown.
    pub leader: u64,
    /// Whether this member is the leader and has applied all entries of earlier terms.
    pub is_leader: bool,
}

/// Statistics of the Raft group, for metrics and status reports.
#[derive(Debug, Default)]
pub struct GroupStats {
    /// Index of the last entry in the log. It is updated before an entry is acknowledged.
    pub last_index: AtomicU64,
    /// Index of the last applied entry.
    pub applied_index: AtomicU64,
    /// Size of the log and snapshot in bytes.
    pub size_bytes: AtomicU64,
    /// Number of proposals accepted.
    pub proposals: AtomicU64,
    /// Messages sent to other members.
    pub messages_sent: AtomicU64,
    /// Messages received from other members.
    pub messages_received: AtomicU64,
    /// Snapshots installed.
    pub snapshots_installed: AtomicU64,
    /// Number of times the snapshot and the log have been replaced.
    pub rewrites: AtomicU64,
    /// Number of times this member became the leader.
    pub elections_won: AtomicU64,
    /// Number of synced log writes.
    pub syncs: AtomicU64,
    /// Total duration of the synced log writes, in microseconds.
    pub sync_us: AtomicU64,
    /// Each member with the last index that it has persisted. Only the leader knows the indexes of the other
    /// members.
    pub matched: Mutex<Vec<(u64, u64)>>,
}

struct Shared {
    state: RwLock<StateMachine>,
    leadership: watch::Sender<Leadership>,
    membership: RwLock<Membership>,
    lease: LeaderLease,
    revision: watch::Sender<i64>,
    stats: GroupStats,
    opened_at: Instant,
    /// Start of the Raft thread's current round, in microseconds after `opened_at`; 0 between rounds.
    round_started_us: AtomicU64,
}

/// Handle through which the transport delivers events to the Raft thread.
#[derive(Clone)]
pub struct Inbox {
    requests: mpsc::Sender<RaftRequest>,
}

impl Inbox {
    /// Delivers a message from another member. The message is dropped if the queue is full.
    pub fn step(&self, message: Message) {
        drop(self.requests.try_send(RaftRequest::Step(Box::new(message))));
    }

    /// Reports that a member is unreachable.
    pub fn report_unreachable(&self, raft_id: u64) {
        drop(self.requests.try_send(RaftRequest::Unreachable(raft_id)));
    }

    /// Reports whether a snapshot was sent successfully.
    pub async fn report_snapshot(&self, raft_id: u64, ok: bool) {
        drop(self.requests.send(RaftRequest::SnapshotSent(raft_id, ok)).await);
    }

    /// Reports a snapshot result without waiting. The report is dropped if the queue is full.
    pub fn try_report_snapshot(&self, raft_id: u64, ok: bool) {
        drop(self.requests.try_send(RaftRequest::SnapshotSent(raft_id, ok)));
    }
}

/// A handle to the replicated store, optionally bound to a Raft term. The group stops when its last handle is
/// dropped.
#[derive(Clone)]
pub struct ReplicatedStore {
    shared: Arc<Shared>,
    requests: mpsc::Sender<RaftRequest>,
    thread: Arc<RaftThread>,
    /// The only term in which proposals are accepted, or 0 for any term.
    term: u64,
}

struct RaftThread {
    disk: Arc<DiskWait>,
    handle: Mutex<Option<JoinHandle<()>>>,
    requests: mpsc::Sender<RaftRequest>,
}

/// Transport of a single-member group, which never sends messages.
struct SingleMemberTransport;

impl PeerTransport for SingleMemberTransport {
    fn send(&mut self, message: Message) {
        tracing::error!(to = message.to, "single-member group tried to send a Raft message");
    }
}

impl ReplicatedStore {
    /// Opens or creates a single-member group in `dir` and becomes its leader. All previously acknowledged
    /// writes are applied before this returns.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the log is corrupt or belongs to a group with other members.
    pub fn open(dir: &Path, log_size_bytes_max: u64) -> Result<Self> {
        let options = GroupOptions {
            raft_id: 1,
            voters: vec![1],
            is_elastic: false,
            log_size_bytes_max,
            election_timeout: Duration::from_secs(1),
            transport: Box::new(SingleMemberTransport),
            key: None,
        };
        Self::open_group(dir, mpsc::channel(QUEUE_MAX), options)
    }

    /// Creates the request channel in advance, because the transport needs the inbox before the group is
    /// opened.
    #[must_use]
    pub fn channel() -> (Inbox, mpsc::Receiver<RaftRequest>) {
        let (requests, receiver) = mpsc::channel(QUEUE_MAX);
        (Inbox { requests }, receiver)
    }

    /// Opens or creates a member of a group in `dir`.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, or if the log is corrupt or outdated, or its voters do not match `options`.
    pub fn open_member(
        dir: &Path,
        (inbox, receiver): (Inbox, mpsc::Receiver<RaftRequest>),
        options: GroupOptions,
    ) -> Result<Self> {
        Self::open_group(dir, (inbox.requests, receiver), options)
    }

    fn open_group(
        dir: &Path,
        (requests, receiver): (mpsc::Sender<RaftRequest>, mpsc::Receiver<RaftRequest>),
        options: GroupOptions,
    ) -> Result<Self> {
        if raft_log::is_outdated(dir)? {
            return Err(Error::Outdated);
        }
        let is_new = !dir.exists();
        let (log, image) = RaftStorage::open(dir, &options.voters, options.key.as_ref())?;
        let members = log.members();
        let is_configured = |id: &u64| options.voters.contains(&(id % MEMBER_SLOTS));
        let is_as_configured = members.voters.iter().all(is_configured) && members.learners.is_empty();
        if !options.is_elastic && !is_as_configured {
            return Err(Error::Config(format!(
                "the raft group in {} has {} members, the configuration {}; if it belongs to a node of a cluster, use \
                 `rutile start`",
                dir.display(),
                members.voters.len() + members.learners.len(),
                options.voters.len()
            )));
        }
        let state = StateMachine::from_image(image);
        let (revision, _) = watch::channel(state.revision());
        let needs_ticks = options.is_elastic || options.voters.len() > 1;
        let tick = options.election_timeout / ELECTION_TICKS as u32;
        let shared = Arc::new(Shared {
            state: RwLock::new(state),
            leadership: watch::channel(Leadership::default()).0,
            membership: RwLock::default(),
            lease: LeaderLease::new(),
            revision,
            stats: GroupStats::default(),
            opened_at: Instant::now(),
            round_started_us: AtomicU64::new(0),
        });
        let longest_timeout = raft_log::record_election_timeout(dir, options.election_timeout)?;
        let no_vote_until = (!is_new).then(|| Instant::now() + longest_timeout);
        let disk = log.disk().clone();
        let mut node = RaftNode::new(options, log, shared.clone(), no_vote_until)?;
        node.recover()?;
        disk.set_enabled(true);
        if needs_ticks {
            spawn_ticker(tick, requests.clone())?;
        }
        let handle = std::thread::Builder::new()
            .name("pd-raft".into())
            .spawn(move || supervisor::run("pd-raft", || node.run(receiver)))
            .map_err(Error::io(dir))?;
        let thread = RaftThread { disk, handle: Mutex::new(Some(handle)), requests: requests.clone() };
        Ok(ReplicatedStore { shared, requests, thread: Arc::new(thread), term: 0 })
    }

    /// Returns a handle whose proposals are rejected in any term other than `term`.
    #[must_use]
    pub fn in_term(&self, term: u64) -> Arc<Self> {
        Arc::new(ReplicatedStore { term, ..self.clone() })
    }

    /// Returns the term that this handle is bound to, or 0 if it is unbound.
    #[must_use]
    pub fn bound_term(&self) -> u64 {
        self.term
    }

    /// Replicates a command and applies it. Not cancel-safe: once called, the command may take effect.
    ///
    /// # Errors
    ///
    /// Returns `Error::NotLeader` if this member is not the leader in the bound term, `Error::Invalid` if the
    /// command is too large, `Error::Stopping` during shutdown, and `Error::Undetermined` if the outcome is
    /// unknown.
    pub async fn propose(&self, op: CommandOp) -> Result<ApplyResult> {
        let data = encode(op)?;
        let (sender, receiver) = oneshot::channel();
        let reply = Box::new(move |result| drop(sender.send(result)));
        let request = RaftRequest::Propose { term: self.term, data, reply };
        self.requests.send(request).await.map_err(|_| Error::Stopping)?;
        receiver.await.map_err(|_| Error::Undetermined("the raft thread ended".into()))?
    }

    /// Proposes a command without waiting. `reply` runs on the Raft thread and must not block.
    pub fn propose_with(&self, op: CommandOp, reply: impl FnOnce(Result<ApplyResult>) + Send + 'static) {
        let data = match encode(op) {
            Ok(data) => data,
            Err(error) => return reply(Err(error)),
        };
        let request = RaftRequest::Propose { term: self.term, data, reply: Box::new(reply) };
        if let Err(error) = self.requests.try_send(request) {
            let (mpsc::error::TrySendError::Full(request) | mpsc::error::TrySendError::Closed(request)) =
                error;
            if let RaftRequest::Propose { reply, .. } = request {
                reply(Err(Error::Stopping));
            }
        }
    }

    /// Writes a batch of PD's internal records. Returns `false` if a condition did not hold.
    ///
    /// # Errors
    ///
    /// Fails if the proposal fails; see [`Self::propose`].
    pub async fn write_system(&self, batch: SystemBatch) -> Result<bool> {
        match self.propose(CommandOp::System(batch)).await? {
            ApplyResult::System { applied } => Ok(applied),
            other => Err(Error::Undetermined(format!("unexpected result of a system batch: {other:?}"))),
        }
    }

    /// Locks this member's applied state for reading. The guard must not be held across an await.
    pub fn read(&self) -> RwLockReadGuard<'_, StateMachine> {
        self.shared.state.read()
    }

    /// Returns one of PD's internal records.
    #[must_use]
    pub fn system_get(&self, key: &[u8]) -> Option<Bytes> {
        self.read().system_get(key)
    }

    /// Returns an internal record as a big-endian integer, or 0 if it does not exist.
    #[must_use]
    pub fn system_get_u64(&self, key: &[u8]) -> u64 {
        self.system_get(key)
            .and_then(|value| value.as_ref().try_into().ok().map(u64::from_be_bytes))
            .unwrap_or(0)
    }

    /// Returns an index up to which a member is known to have acknowledged the log.
    #[must_use]
    pub fn acknowledged_index(&self, raft_id: u64) -> u64 {
        self.system_get_u64(&acknowledged_key(raft_id))
    }

    /// Checks that the log reaches `index`, which another member of the group reports as this one's
    /// [acknowledged index](Self::acknowledged_index). Otherwise the member marks its log as outdated, stops
    /// for good, and [restarts](supervisor::restart) the process.
    ///
    /// # Errors
    ///
    /// Returns `Error::Outdated` if the member has stopped for that reason, and the process cannot be
    /// restarted.
    pub async fn check_acknowledged(&self, index: u64) -> Result<()> {
        if index <= self.shared.stats.last_index.load(Ordering::SeqCst) {
            return Ok(());
        }
        drop(self.requests.send(RaftRequest::Retire).await);
        self.requests.closed().await;
        Err(Error::Outdated)
    }

    /// Returns this member's view of the leadership.
    #[must_use]
    pub fn leadership(&self) -> Leadership {
        *self.shared.leadership.borrow()
    }

    /// Subscribes to leadership changes.
    #[must_use]
    pub fn watch_leadership(&self) -> watch::Receiver<Leadership> {
        self.shared.leadership.subscribe()
    }

    /// Returns whether this member holds the leader lease in `term`, so that no other member can be the
    /// leader.
    #[must_use]
    pub fn holds_lease(&self, term: u64) -> bool {
        self.shared.lease.holds(term)
    }

    /// Returns for how long the Raft thread has been in its current round, which on a hung disk never ends.
    /// The [leadership](Self::leadership) is not updated meanwhile.
    #[must_use]
    pub fn stalled_for(&self) -> Duration {
        match self.shared.round_started_us.load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            started_us => self.shared.opened_at.elapsed().saturating_sub(Duration::from_micros(started_us)),
        }
    }

    /// Returns the group's statistics.
    #[must_use]
    pub fn stats(&self) -> &GroupStats {
        &self.shared.stats
    }

    /// Subscribes to the revision of the etcd service.
    #[must_use]
    pub fn watch_revision(&self) -> watch::Receiver<i64> {
        self.shared.revision.subscribe()
    }

    /// Transfers leadership to member `to`, or to the most up-to-date member if `to` is 0. Returns whether
    /// this member was replaced within `timeout`.
    pub async fn transfer_leader(&self, to: u64, timeout: Duration) -> bool {
        let mut leadership = self.watch_leadership();
        let before = self.leadership();
        drop(self.requests.send(RaftRequest::TransferLeader(to)).await);
        // After a failed transfer, this member steps down only to be elected again.
        let replaced =
            leadership.wait_for(|role| !before.is_leader || ![0, before.leader].contains(&role.leader));
        tokio::time::timeout(timeout, replaced).await.is_ok_and(|role| role.is_ok())
    }

    /// Sets the replacement members. While it is the leader, this member makes each of them a voter in place
    /// of the current holder of its slot.
    pub async fn set_successors(&self, successors: Vec<u64>) {
        drop(self.requests.send(RaftRequest::SetSuccessors(successors)).await);
    }

    /// Returns this member's view of the voters and learners.
    #[must_use]
    pub fn membership(&self) -> Membership {
        self.shared.membership.read().clone()
    }

    /// Proposes a membership change that was planned for the membership `seen`. It is dropped if this member
    /// is not the leader, or another change is in progress or has happened since. The caller should plan
    /// again later.
    pub async fn change_members(&self, seen: Membership, change: MemberChange) {
        drop(self.requests.send(RaftRequest::ChangeMembers(Box::new(seen), change)).await);
    }

    /// Returns the state of the stopped member in `dir` after its entire log, and the term and index of its
    /// last entry.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors or if the log is corrupt.
    pub fn read_stopped(
        dir: &Path,
        raft_id: u64,
        key: Option<&DataKey>,
    ) -> Result<(StateMachine, (u64, u64))> {
        let (log, state) = replay(dir, raft_id, key)?;
        Ok((state, (log.last_entry_term(), log.last_entry_index())))
    }

    /// Makes the stopped member in `dir` the only voter, for disaster recovery. Its entire log is treated as
    /// committed, even if it is outdated, and then the batch returned by `change` is applied.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors or if the log is corrupt.
    pub fn force_single_member(
        dir: &Path,
        raft_id: u64,
        key: Option<&DataKey>,
        change: impl FnOnce(&StateMachine) -> SystemBatch,
    ) -> Result<()> {
        let (mut log, mut state) = replay(dir, raft_id, key)?;
        state.apply(LogCommand { op: Some(CommandOp::System(change(&state))) });
        let hard_state = HardState { term: log.hard_state().term + 1, ..HardState::default() };
        let mut snapshot = Snapshot::default();
        let metadata = snapshot.mut_metadata();
        metadata.index = log.last_entry_index() + 1;
        metadata.term = hard_state.term;
        metadata.mut_conf_state().voters = vec![raft_id];
        // The installation comes last, because a recovery that finds it done does nothing.
        log.unmark_outdated()?;
        log.install(&snapshot, &hard_state, state.image())
    }

    /// Replaces the snapshot and the log by new files, which are written from memory.
    ///
    /// # Errors
    ///
    /// Returns `Error::Stopping` if the member has stopped.
    pub async fn rewrite_files(&self) -> Result<()> {
        let rewrites = || self.shared.stats.rewrites.load(Ordering::Acquire);
        let seen = rewrites();
        // The request is repeated because a single member has no ticks, and would not finish the compaction.
        while rewrites() == seen {
            self.requests.send(RaftRequest::Rewrite(seen)).await.map_err(|_| Error::Stopping)?;
            tokio::time::sleep(REWRITE_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns whether a write is waiting because the disk is full.
    #[must_use]
    pub fn is_waiting_for_space(&self) -> bool {
        self.thread.disk.is_waiting()
    }

    /// Makes a full disk a failure of the log from now on, so that it cannot hold up a shutdown.
    pub fn stop_waiting_for_space(&self) {
        self.thread.disk.set_enabled(false);
    }

    /// Responds to all pending proposals and stops the Raft thread.
    pub fn shutdown(&self) {
        self.thread.stop();
    }
}

impl RaftThread {
    fn stop(&self) {
        let Some(thread) = self.handle.lock().take() else { return };
        self.disk.set_enabled(false);
        // A full queue always drains, because the Raft thread never waits for this thread.
        while let Err(mpsc::error::TrySendError::Full(_)) = self.requests.try_send(RaftRequest::Stop) {
            std::thread::yield_now();
        }
        if thread.join().is_err() {
            tracing::error!("the raft thread panicked");
        }
    }
}

impl Drop for RaftThread {
    fn drop(&mut self) {
        self.stop();
    }
}

fn acknowledged_key(raft_id: u64) -> Vec<u8> {
    [ACKNOWLEDGED_PREFIX, &raft_id.to_be_bytes()].concat()
}

/// Opens the log of a stopped member and applies all its entries, committed or not.
fn replay(dir: &Path, raft_id: u64, key: Option<&DataKey>) -> Result<(RaftStorage, StateMachine)> {
    let (log, image) = RaftStorage::open(dir, &[raft_id], key)?;
    let mut state = StateMachine::from_image(image);
    for data in log.commands() {
        state.apply(
            LogCommand::decode(data)
                .map_err(|e| Error::Undetermined(format!("failed to decode a log entry: {e}")))?,
        );
    }
    Ok((log, state))
}

fn spawn_ticker(tick: Duration, requests: mpsc::Sender<RaftRequest>) -> Result<()> {
    let tick_until_closed = move || {
        loop {
            std::thread::sleep(tick);
            faults::panic_point("pd-tick");
            if let Err(mpsc::error::TrySendError::Closed(_)) = requests.try_send(RaftRequest::Tick) {
                return;
            }
        }
    };
    let spawned = std::thread::Builder::new()
        .name("pd-tick".into())
        .spawn(move || supervisor::run("pd-tick", tick_until_closed));
    spawned.map(drop).map_err(Error::io("pd-tick"))
}

fn encode(op: CommandOp) -> Result<Vec<u8>> {
    let data = LogCommand { op: Some(op) }.encode_to_vec();
    if data.len() > COMMAND_SIZE_BYTES_MAX {
        return Err(Error::Invalid(format!("request is too large: {} bytes", data.len())));
    }
    Ok(data)
}
