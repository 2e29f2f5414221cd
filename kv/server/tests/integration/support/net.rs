//! The in-process network between test stores. Every message passes through filters that can drop, delay,
//! duplicate or reorder it.

use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use raft::eraftpb::{Message, MessageType};
use rutile_kv_raftstore::{RaftRouter, RaftTransport, SnapshotSource};
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::raft_serverpb::RaftMessage;

/// A filter's decision for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterAction {
    Pass,
    Drop,
    Duplicate,
    /// Deliver later, possibly after messages that were sent afterwards.
    Delay(Duration),
}

type Filter = Arc<dyn Fn(&RaftMessage) -> FilterAction + Send + Sync>;

#[derive(Default)]
struct NetState {
    routers: Mutex<BTreeMap<u64, RaftRouter>>,
    filters: Mutex<Vec<(&'static str, Filter)>>,
    delayed: Mutex<BinaryHeap<DelayedMessage>>,
    wake: Condvar,
    snapshots: AtomicU64,
}

/// The test network. Cheap to clone.
#[derive(Clone, Default)]
pub struct Net(Arc<NetState>);

struct DelayedMessage {
    deliver_at: Instant,
    sequence: u64,
    message: RaftMessage,
}

impl PartialEq for DelayedMessage {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}
impl Eq for DelayedMessage {}
impl PartialOrd for DelayedMessage {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl Ord for DelayedMessage {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (other.deliver_at, other.sequence).cmp(&(self.deliver_at, self.sequence))
    }
}

/// Returns the source and destination store IDs of a message.
pub fn endpoints(message: &RaftMessage) -> (u64, u64) {
    (message.from_peer.map_or(0, |p| p.store_id), message.to_peer.map_or(0, |p| p.store_id))
}

/// Returns the type of a Raft message.
pub fn kind(message: &RaftMessage) -> MessageType {
    let raft: Message = protobuf::Message::parse_from_bytes(&message.message).unwrap_or_default();
    raft.get_msg_type()
}

impl Net {
    pub fn new() -> Self {
        let net = Net::default();
        let state = Arc::downgrade(&net.0);
        std::thread::spawn(move || {
            while let Some(state) = state.upgrade() {
                Net(state).deliver_delayed();
            }
        });
        net
    }

    /// Adds a message filter. The name only labels it.
    pub fn filter(
        &self,
        name: &'static str,
        filter: impl Fn(&RaftMessage) -> FilterAction + Send + Sync + 'static,
    ) {
        self.0.filters.lock().push((name, Arc::new(filter)));
    }

    /// Partitions the given stores from all others.
    pub fn isolate(&self, stores: &[u64]) {
        let stores = stores.to_vec();
        self.filter("isolate", move |m| {
            let (from, to) = endpoints(m);
            if stores.contains(&from) == stores.contains(&to) {
                FilterAction::Pass
            } else {
                FilterAction::Drop
            }
        });
    }

    /// Heals all partitions and other faults.
    pub fn heal(&self) {
        self.0.filters.lock().clear();
    }

    /// Returns the number of snapshots delivered.
    pub fn snapshots(&self) -> u64 {
        self.0.snapshots.load(Ordering::SeqCst)
    }

    /// Returns the transport for a store.
    pub fn transport(&self, store_id: u64) -> Arc<dyn RaftTransport> {
        Arc::new(NetTransport { store_id, net: self.clone() })
    }

    fn apply_filters(&self, message: &RaftMessage) -> Vec<FilterAction> {
        let filters: Vec<Filter> = self.0.filters.lock().iter().map(|(_, f)| Arc::clone(f)).collect();
        filters.iter().map(|f| f(message)).filter(|action| *action != FilterAction::Pass).collect()
    }

    fn router(&self, store_id: u64) -> Option<RaftRouter> {
        self.0.routers.lock().get(&store_id).cloned()
    }

    fn deliver(&self, message: RaftMessage) {
        match self.router(endpoints(&message).1) {
            Some(router) => router.step(message),
            None => self.report_dropped(&message),
        }
    }

    fn report_dropped(&self, message: &RaftMessage) {
        if let (Some(router), Some(to)) = (self.router(endpoints(message).0), message.to_peer) {
            router.unreachable(message.region_id(), to.id());
        }
    }

    fn send(&self, message: RaftMessage) {
        static NEXT_SEQUENCE: AtomicU64 = AtomicU64::new(0);
        let actions = self.apply_filters(&message);
        if actions.contains(&FilterAction::Drop) {
            self.report_dropped(&message);
            return;
        }
        let delay = actions.iter().find_map(|f| if let FilterAction::Delay(d) = f { Some(*d) } else { None });
        if actions.contains(&FilterAction::Duplicate) {
            self.deliver(message.clone());
        }
        match delay {
            Some(delay) => {
                let sequence = NEXT_SEQUENCE.fetch_add(1, Ordering::Relaxed);
                self.0.delayed.lock().push(DelayedMessage {
                    deliver_at: Instant::now() + delay,
                    sequence,
                    message,
                });
                self.0.wake.notify_one();
            }
            None => self.deliver(message),
        }
    }

    fn deliver_delayed(&self) {
        let mut delayed = self.0.delayed.lock();
        let now = Instant::now();
        let mut due = Vec::new();
        while delayed.peek().is_some_and(|l| l.deliver_at <= now) {
            due.extend(delayed.pop());
        }
        if due.is_empty() {
            let until = delayed.peek().map_or(now + Duration::from_millis(100), |l| l.deliver_at);
            self.0.wake.wait_until(&mut delayed, until.min(now + Duration::from_millis(100)));
            return;
        }
        drop(delayed);
        due.into_iter().for_each(|delayed| self.deliver(delayed.message));
    }
}

struct NetTransport {
    store_id: u64,
    net: Net,
}

impl RaftTransport for NetTransport {
    fn start(&self, router: RaftRouter) {
        self.net.0.routers.lock().insert(self.store_id, router);
    }

    fn send(&self, message: RaftMessage) {
        self.net.send(message);
    }

    fn send_snapshot(&self, message: RaftMessage, source: SnapshotSource) {
        let net = self.net.clone();
        let Some(sender) = net.router(self.store_id) else { return };
        let region_id = message.region_id;
        let to = message.to_peer.unwrap_or_default();
        let dropped = net.apply_filters(&message).contains(&FilterAction::Drop);
        std::thread::spawn(move || {
            let target = net.router(to.store_id).filter(|_| !dropped);
            let chunks = source.chunks().map(|chunk| chunk.expect("the engine can be read"));
            let delivered = target.is_some_and(|target| target.receive_snapshot(message, chunks).is_ok());
            net.0.snapshots.fetch_add(u64::from(delivered), Ordering::SeqCst);
            sender.snapshot_sent(RegionId(region_id), to.id(), delivered);
        });
    }

    fn stop(&self) {
        let other_routers: Vec<RaftRouter> = {
            let mut routers = self.net.0.routers.lock();
            routers.remove(&self.store_id);
            routers.values().cloned().collect()
        };
        // Notify the other stores, as a broken connection would.
        other_routers.iter().for_each(|other| other.store_unreachable(StoreId(self.store_id)));
    }
}
