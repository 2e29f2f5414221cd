//! The simulated network: holds messages until they are delivered or dropped.

use std::sync::Arc;

use parking_lot::Mutex;
use rand::RngExt;
use rand::rngs::StdRng;
use rutile_kv_raftstore::{RaftTransport, SnapshotSource};
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::raft_serverpb::RaftMessage;

/// A message in flight.
pub(super) struct Packet {
    pub(super) due: u64,
    /// Send order, which breaks ties between messages that are due at the same time.
    pub(super) sequence: u64,
    pub(super) message: RaftMessage,
    pub(super) snapshot: Option<SnapshotSource>,
}

/// Messages that the stores have sent since the network last collected them.
pub(super) type SimOutbox = Arc<Mutex<Vec<(RaftMessage, Option<SnapshotSource>)>>>;

/// A store's transport in the simulated network.
pub(super) struct SimTransport(pub(super) SimOutbox);

impl RaftTransport for SimTransport {
    fn send(&self, message: RaftMessage) {
        self.0.lock().push((message, None));
    }

    fn send_snapshot(&self, message: RaftMessage, source: SnapshotSource) {
        self.0.lock().push((message, Some(source)));
    }
}

/// Returns the source and destination store IDs of a message.
pub(super) fn endpoints(message: &RaftMessage) -> (StoreId, StoreId) {
    (
        message.from_peer.map_or(StoreId::UNSET, |p| p.store_id()),
        message.to_peer.map_or(StoreId::UNSET, |p| p.store_id()),
    )
}

/// Probabilities of network faults, per thousand messages.
#[derive(Clone, Copy, Default)]
pub(super) struct FaultRates {
    pub(super) drop: u32,
    pub(super) duplicate: u32,
    pub(super) delay: u32,
}

/// The simulated network.
#[derive(Default)]
pub(super) struct SimNetwork {
    pub(super) packets: Vec<Packet>,
    /// Blocked links, as (source, destination) store IDs.
    pub(super) blocked_links: Vec<(StoreId, StoreId)>,
    /// Stores whose messages for one region are lost.
    pub(super) muted_peers: Vec<(StoreId, RegionId)>,
    /// The stores between which lease renewals pass even on blocked links, as if only their regions' messages
    /// were lost.
    pub(super) renewing_stores: Vec<StoreId>,
    pub(super) fault_rates: FaultRates,
    sent: u64,
}

impl SimNetwork {
    pub(super) fn is_blocked(&self, message: &RaftMessage) -> bool {
        let (from, to) = endpoints(message);
        let passes = message.lease_renewal.is_some()
            && self.renewing_stores.contains(&from)
            && self.renewing_stores.contains(&to);
        (!passes && self.blocked_links.contains(&(from, to)))
            || self.muted_peers.contains(&(from, message.region_id()))
    }

    /// Accepts a message for delivery. Returns it if it is dropped immediately.
    pub(super) fn send(
        &mut self,
        rng: &mut StdRng,
        now: u64,
        message: RaftMessage,
        snapshot: Option<SnapshotSource>,
    ) -> Option<RaftMessage> {
        if self.is_blocked(&message) || rng.random_ratio(self.fault_rates.drop, 1000) {
            return Some(message);
        }
        if rng.random_ratio(self.fault_rates.duplicate, 1000) {
            let delay = self.delay(rng);
            self.put(now + delay, message.clone(), snapshot.clone());
        }
        let delay = self.delay(rng);
        self.put(now + delay, message, snapshot);
        None
    }

    fn delay(&self, rng: &mut StdRng) -> u64 {
        if rng.random_ratio(self.fault_rates.delay, 1000) {
            return rng.random_range(1_000_000..300_000_000);
        }
        rng.random_range(50_000..1_500_000)
    }

    fn put(&mut self, due: u64, message: RaftMessage, snapshot: Option<SnapshotSource>) {
        self.sent += 1;
        self.packets.push(Packet { due, sequence: self.sent, message, snapshot });
    }

    /// Removes and returns the packets that are due, in delivery order.
    pub(super) fn due(&mut self, now: u64) -> Vec<Packet> {
        let (mut due, remaining): (Vec<_>, Vec<_>) = self.packets.drain(..).partition(|p| p.due <= now);
        self.packets = remaining;
        due.sort_by_key(|p| (p.due, p.sequence));
        due
    }

    /// Drops the snapshots that a crashed store was sending.
    pub(super) fn drop_snapshots_from(&mut self, store_id: StoreId) {
        self.packets.retain(|p| p.snapshot.is_none() || endpoints(&p.message).0 != store_id);
    }
}
