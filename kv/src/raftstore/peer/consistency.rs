//! Replica consistency check. All peers compute a checksum at one entry, and a later entry carries the
//! leader's. A mismatch is reported but never repaired, because it is unknown which replica is correct.

use rutile_proto::ids::Timestamp;

use super::Peer;
use crate::metrics;
use crate::raftstore::command;

/// Holds the local or the leader's checksum until the other one arrives.
#[derive(Default)]
pub(super) struct Checksums {
    own: Option<(u64, u64)>,
    leaders: Option<(u64, u64)>,
}

impl Checksums {
    /// Returns whether no checksum is waiting to be compared.
    pub(super) fn is_empty(&self) -> bool {
        self.own.is_none() && self.leaders.is_none()
    }
}

impl Peer {
    /// Proposes that all peers compute a checksum of the data that is live at `safe_point`.
    pub(crate) fn check_consistency(&mut self, safe_point: Timestamp) {
        if self.is_leader && !self.is_merging() {
            self.wake();
            let _ = self.raft.propose(Vec::new(), command::encode_compute_hash(safe_point));
        }
    }

    /// Records this peer's checksum at `index`. A leader also replicates it.
    pub(crate) fn on_hashed(&mut self, index: u64, hash: u64) {
        self.checksums.own = Some((index, hash));
        if self.is_leader && !self.is_merging() {
            self.wake();
            let _ = self.raft.propose(Vec::new(), command::encode_verify_hash(index, hash));
        }
        self.compare();
    }

    /// Records the leader's checksum at `index`.
    pub(crate) fn on_verify_hash(&mut self, index: u64, hash: u64) {
        self.checksums.leaders = Some((index, hash));
        self.compare();
    }

    fn compare(&mut self) {
        let (Some(own), Some(leaders)) = (self.checksums.own, self.checksums.leaders) else { return };
        if own.0 != leaders.0 {
            return;
        }
        self.checksums = Checksums::default();
        metrics::CONSISTENCY_CHECKS.inc();
        if own.1 != leaders.1 {
            metrics::CONSISTENCY_ERRORS.inc();
            tracing::error!(
                region_id = %self.region.id(),
                peer_id = %self.peer.id(),
                store_id = %self.peer.store_id(),
                index = own.0,
                "this replica's data differs from that of its leader"
            );
        }
    }
}
