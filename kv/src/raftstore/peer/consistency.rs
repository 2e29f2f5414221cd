//! Replica consistency check. All peers compute a checksum at one entry, and a later entry carries the
//! leader's. A mismatch is reported but never repaired, because it is unknown which replica is correct.

use rutile_proto::ids::Timestamp;

use super::Peer;
use crate::metrics;
use crate::raftstore::command;

/// Holds the local or the leader's checksum until the other one arrives.
#[derive(Default)]
pub(super) struct Checksums {
    local: Option<(u64, u64)>,
    leader: Option<(u64, u64)>,
}

impl Checksums {
    /// Returns whether no checksum is waiting to be compared.
    pub(super) fn is_empty(&self) -> bool {
        self.local.is_none() && self.leader.is_none()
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
    pub(crate) fn on_hash_computed(&mut self, index: u64, hash: u64) {
        self.checksums.local = Some((index, hash));
        if self.is_leader && !self.is_merging() {
            self.wake();
            let _ = self.raft.propose(Vec::new(), command::encode_verify_hash(index, hash));
        }
        self.compare_checksums();
    }

    /// Records the leader's checksum at `index`.
    pub(crate) fn on_verify_hash(&mut self, index: u64, hash: u64) {
        self.checksums.leader = Some((index, hash));
        self.compare_checksums();
    }

    fn compare_checksums(&mut self) {
        let (Some(local), Some(leader)) = (self.checksums.local, self.checksums.leader) else { return };
        if local.0 != leader.0 {
            return;
        }
        self.checksums = Checksums::default();
        metrics::CONSISTENCY_CHECKS.inc();
        if local.1 != leader.1 {
            metrics::CONSISTENCY_ERRORS.inc();
            tracing::error!(
                region_id = %self.region.id(),
                peer_id = %self.peer.id(),
                store_id = %self.peer.store_id(),
                index = local.0,
                "this replica's data differs from that of its leader"
            );
        }
    }
}
