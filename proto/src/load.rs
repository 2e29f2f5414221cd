//! The measure of load on which stores and PD agree. Its unit is one read of one key per second.

use crate::pdpb::RegionLoad;

/// The load on a leader of one write to the engine per second. A follower, which only logs and applies it,
/// has 1.
const LEADER_WRITE_LOAD: u64 = 3;

impl RegionLoad {
    /// Returns the load that the region puts on the store of its leader.
    #[must_use]
    pub fn leader_load(&self) -> u64 {
        self.reads.saturating_add(self.writes.saturating_mul(LEADER_WRITE_LOAD))
    }
}
