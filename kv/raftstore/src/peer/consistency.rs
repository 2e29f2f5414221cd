//! Replica consistency check. All peers compute a checksum at one entry, and a later entry carries the
//! leader's. A mismatch is reported once the next round has confirmed it. It is never repaired, because it is
//! unknown which replica is correct.

use rutile_kv_engine::in_unit_tests;
use rutile_proto::ids::Timestamp;

use super::Peer;
use crate::{command, metrics};

/// The checksum of a region's data at a log index.
#[derive(Clone, Copy)]
struct Checksum {
    index: u64,
    hash: u64,
}

/// The result of comparing a replica's checksum with its leader's.
#[derive(Debug, PartialEq, Eq)]
enum Comparison {
    Equal,
    /// The difference may be temporary. For example, a snapshot lacks what its sender has destroyed or
    /// compacted.
    FirstMismatch,
    /// The previous comparison has found a difference too.
    ConfirmedMismatch,
}

/// Holds the local or the leader's checksum until the other checksum arrives.
#[derive(Default)]
pub(super) struct Checksums {
    local: Option<Checksum>,
    leader: Option<Checksum>,
    /// Whether the last comparison has found a difference.
    has_differed: bool,
}

impl Checksums {
    /// Returns whether there is nothing to remember for a later comparison.
    pub(super) fn is_empty(&self) -> bool {
        self.local.is_none() && self.leader.is_none() && !self.has_differed
    }

    /// Compares the two checksums and discards them, if they are for the same index.
    fn compare(&mut self) -> Option<Comparison> {
        let (local, leader) =
            self.local.zip(self.leader).filter(|(local, leader)| local.index == leader.index)?;
        let comparison = if local.hash == leader.hash {
            Comparison::Equal
        } else if self.has_differed {
            Comparison::ConfirmedMismatch
        } else {
            Comparison::FirstMismatch
        };
        *self = Checksums { has_differed: comparison != Comparison::Equal, ..Checksums::default() };
        Some(comparison)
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
        if in_unit_tests!() {
            crate::sim_hooks::on_checksum(self.region.id(), index, hash);
        }
        self.checksums.local = Some(Checksum { index, hash });
        if self.is_leader && !self.is_merging() {
            self.wake();
            let _ = self.raft.propose(Vec::new(), command::encode_verify_hash(index, hash));
        }
        self.compare_checksums(index);
    }

    /// Records the leader's checksum at `index`.
    pub(crate) fn on_verify_hash(&mut self, index: u64, hash: u64) {
        self.checksums.leader = Some(Checksum { index, hash });
        self.compare_checksums(index);
    }

    fn compare_checksums(&mut self, index: u64) {
        let Some(comparison) = self.checksums.compare() else { return };
        metrics::CONSISTENCY_CHECKS.inc();
        let region_id = self.region.id();
        let peer_id = self.peer.id();
        let store_id = self.peer.store_id();
        match comparison {
            Comparison::Equal => {}
            Comparison::FirstMismatch => {
                tracing::info!(%region_id, %peer_id, %store_id, index, "a checksum mismatch awaits the next consistency check");
            }
            Comparison::ConfirmedMismatch => {
                metrics::CONSISTENCY_ERRORS.inc();
                tracing::error!(%region_id, %peer_id, %store_id, index, "this replica's data differs from that of its leader");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Comparison::{ConfirmedMismatch, Equal, FirstMismatch};
    use super::*;

    #[test]
    fn only_consecutive_mismatches_are_confirmed() {
        let mut checksums = Checksums::default();
        let mut compare = |local_index, leader_index, is_equal: bool| {
            checksums.local = Some(Checksum { index: local_index, hash: 1 });
            checksums.leader = Some(Checksum { index: leader_index, hash: u64::from(is_equal) });
            checksums.compare()
        };
        assert_eq!(compare(10, 10, false), Some(FirstMismatch));
        assert_eq!(compare(20, 20, true), Some(Equal));
        assert_eq!(compare(30, 30, false), Some(FirstMismatch));
        assert_eq!(compare(40, 50, false), None, "each side has skipped a round");
        assert_eq!(compare(60, 60, false), Some(ConfirmedMismatch));
    }
}
