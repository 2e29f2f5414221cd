//! State shared by a store's threads and peers, the Raft transport trait, and the router for incoming
//! messages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use crossbeam_channel::Sender;
use parking_lot::RwLock;
use prost::Message as _;
use rutile_kv_engine::{Cf, Engine, RaftLog, WeakEngine};
use rutile_proto::ids::{PeerId, RegionId, StoreId};
use rutile_proto::liveness::STALL;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::{RaftMessage, RegionLocalState};
use tokio::sync::mpsc::UnboundedSender;

use super::api::{RegionEvent, RegionObserver};
use super::clock::MonotonicClock;
use super::disk_state::DiskState;
use super::lease::StoreLeases;
use super::messages::{PdEvent, RegionTask, StoreMsg};
use super::pacer::Pacer;
use super::registry::Registry;
use super::repair::RepairState;
use super::storage::ingest::IngestedFiles;
use super::storage::snapshot::{self, SnapshotSource};
use super::write_throttle::WriteThrottle;
use super::{keys, threads};
use crate::backlog::Backlog;
use crate::config::RaftConfig;
use crate::messages::ApplyMsg;

/// The longest time for which a follower delays committed entries, unless its ticks are short.
const APPLY_DELAY_MAX: Duration = Duration::from_millis(25);

/// The observers of region events, shared by the store and apply threads.
pub(crate) type Observers = Arc<RwLock<Vec<Arc<dyn RegionObserver>>>>;

/// Sends Raft messages to other stores. May drop messages, but must not block.
pub trait RaftTransport: Send + Sync {
    /// Called once before any message is sent. `router` receives incoming messages and delivery reports.
    fn start(&self, _router: RaftRouter) {}
    /// Sends a message to the store of `message.to_peer`.
    fn send(&self, message: RaftMessage);
    /// Sends a snapshot to the store of `message.to_peer` and reports the outcome to the router.
    fn send_snapshot(&self, message: RaftMessage, source: SnapshotSource);
    /// Flushes buffered messages, so that they can be sent as a batch.
    fn flush(&self) {}
    /// Stops sending and releases the router.
    fn stop(&self) {}
}

/// A transport that drops all messages, for a standalone store.
pub struct NoopTransport;

impl RaftTransport for NoopTransport {
    fn send(&self, _message: RaftMessage) {}

    fn send_snapshot(&self, _message: RaftMessage, _source: SnapshotSource) {}
}

/// Routes messages from other stores to the store threads. Cheap to clone.
#[derive(Clone)]
pub struct RaftRouter {
    stores: Vec<Sender<StoreMsg>>,
    /// Weak, so that a leftover router does not keep a stopped store's files open.
    engine: WeakEngine,
}

impl RaftRouter {
    pub(crate) fn new(stores: Vec<Sender<StoreMsg>>, engine: &Engine) -> Self {
        Self { stores, engine: engine.downgrade() }
    }

    pub(crate) fn send(&self, region_id: RegionId, msg: StoreMsg) {
        let _ = threads::of_region(&self.stores, region_id).send(msg);
    }

    /// Delivers a Raft message from another store.
    pub fn step(&self, message: RaftMessage) {
        self.send(message.region_id(), StoreMsg::Raft(Box::new(message), None));
    }

    /// Reports that a message to a peer was lost.
    pub fn unreachable(&self, region_id: RegionId, peer_id: PeerId) {
        self.send(region_id, StoreMsg::Unreachable { region_id, peer_id });
    }

    /// Reports that the connection to a store was lost.
    pub fn store_unreachable(&self, store_id: StoreId) {
        for store in &self.stores {
            let _ = store.send(StoreMsg::StoreUnreachable { store_id });
        }
    }

    /// Reports whether a snapshot was delivered to a peer.
    pub fn snapshot_sent(&self, region_id: RegionId, peer_id: PeerId, delivered: bool) {
        self.send(region_id, StoreMsg::SnapshotSent { region_id, peer_id, delivered });
    }

    /// Receives the chunks of a snapshot, and passes the message to Raft once they are complete and
    /// persisted. Blocks.
    ///
    /// # Errors
    ///
    /// Fails if the store has stopped, or the snapshot is invalid or cannot be written.
    pub fn receive_snapshot(
        &self,
        message: RaftMessage,
        chunks: impl Iterator<Item = Bytes>,
    ) -> Result<(), String> {
        let engine = self.engine.upgrade().ok_or("the store has stopped")?;
        snapshot::receive(&engine, &message, chunks)?;
        self.step(message);
        Ok(())
    }
}

/// Shared by all threads of a store.
pub struct StoreContext {
    pub store_id: StoreId,
    pub(crate) config: RaftConfig,
    pub(crate) engine: Engine,
    pub raft_log: RaftLog,
    pub registry: Arc<Registry>,
    pub(crate) leases: StoreLeases,
    pub(crate) transport: Arc<dyn RaftTransport>,
    pub(crate) stores: Vec<Sender<StoreMsg>>,
    pub(crate) appliers: Vec<Sender<ApplyMsg>>,
    pub(crate) region_tasks: Sender<RegionTask>,
    pub(crate) pd: UnboundedSender<PdEvent>,
    pub(crate) observers: Observers,
    pub(crate) clock: MonotonicClock,
    /// Seed for the peers' randomized election timeouts.
    pub(crate) seed: u64,
    /// Logger for raft-rs, shared by all peers. Discards all output.
    pub(crate) raft_logger: slog::Logger,
    pub disk: DiskState,
    /// See [`RaftLog::peer_floor`].
    pub(crate) peer_floor: u64,
    pub repair: RepairState,
    pub throttle: WriteThrottle,
    /// Limits the reads of the Raft log for followers that catch up.
    pub(crate) log_reads: Arc<Pacer>,
    /// Committed entries waiting for the apply threads.
    pub backlog: Backlog,
    /// Raft messages waiting for the store threads.
    pub(crate) received: Backlog,
    /// Ingested SST files that are retained until the next flush.
    pub(crate) ingested: IngestedFiles,
    /// Start time of each store thread's current round, in clock nanoseconds; 0 between rounds.
    pub(crate) round_started_at: Vec<AtomicU64>,
    /// The end of the grace period after a stall, in which no TTL expires, in clock nanoseconds.
    pub(crate) stall_grace_until: AtomicU64,
}

impl StoreContext {
    /// Returns for how long a store thread has been in its current round, which on a hung disk never ends.
    pub(crate) fn thread_stalled_for(&self, thread: usize) -> Duration {
        match self.round_started_at[thread].load(Ordering::Relaxed) {
            0 => Duration::ZERO,
            started_at => self.clock.now().saturating_sub(Duration::from_nanos(started_at)),
        }
    }

    /// Returns the longest [`StoreContext::thread_stalled_for`] of all store threads.
    pub(crate) fn stalled_for(&self) -> Duration {
        (0..self.stores.len()).map(|thread| self.thread_stalled_for(thread)).max().unwrap_or_default()
    }

    /// Returns whether the store has waited for its disk for so long that others take over its work.
    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled_for() >= STALL
    }

    /// Returns the longest time for which a follower delays committed entries.
    pub(crate) fn apply_delay_max(&self) -> Duration {
        APPLY_DELAY_MAX.min(self.config.tick.0 / 4)
    }

    /// Returns the index of the store thread that drives a region.
    pub(crate) fn thread_of(&self, region_id: RegionId) -> usize {
        threads::index_of(region_id, self.stores.len())
    }

    /// Notifies the observers, then publishes. An observer that registers concurrently sees either the event
    /// or its outcome.
    pub(crate) fn notify_then_publish(&self, event: &RegionEvent, publish: impl FnOnce()) {
        let observers = self.observers.read();
        for observer in observers.iter() {
            observer.on_region_event(event);
        }
        publish();
    }

    pub fn store_sender(&self, region_id: RegionId) -> &Sender<StoreMsg> {
        &self.stores[self.thread_of(region_id)]
    }

    pub(crate) fn apply_sender(&self, region_id: RegionId) -> &Sender<ApplyMsg> {
        threads::of_region(&self.appliers, region_id)
    }

    /// Returns the persisted state of a region, or `None` if there is none or the engine has failed.
    pub(crate) fn load_region_state(&self, region_id: RegionId) -> Option<RegionLocalState> {
        match self.engine.get(Cf::Raft, &keys::region_state(region_id)) {
            Ok(state) => state.map(|state| RegionLocalState::decode(state).unwrap_or_default()),
            Err(error) => {
                self.engine.fail(error);
                None
            }
        }
    }

    pub(crate) fn heartbeat(&self, region_id: RegionId) {
        let _ = self.pd.send(PdEvent::Heartbeat { region_id });
    }

    /// Returns this store's peer in `region`.
    pub(crate) fn local_peer<'a>(&self, region: &'a metapb::Region) -> Option<&'a metapb::Peer> {
        region.peers.iter().find(|p| p.store_id() == self.store_id)
    }
}
