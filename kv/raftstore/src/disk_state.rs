//! Disk state of a store: whether there is space to write, and whether syncs are slow.
//!
//! A full disk would stop the store, so it stops growing well before that:
//!
//! | [`DiskLevel`] | Free space | Writes that a leader accepts |
//! |---|---|---|
//! | `Normal` | The reserve | All |
//! | `Low` | Half of it | Prewrites that only delete, large appends to the binary log, and those below |
//! | `VeryLow` | A quarter of it | Commits, rollbacks, locks, garbage collection and small essential writes |
//! | `Exhausted` | Less | None |
//!
//! The *region's level* is the best level that a majority of its voters reach. For example, voters at
//! `Normal`, `Low` and `Exhausted` give `Low`. A write that the region's level does not allow fails. A write
//! that only the leader's own disk cannot take makes the leader hand over, and the client repeats the write
//! at the next leader.
//!
//! Followers report their level in responses, and learn the region's from appends. A follower that is fuller
//! than its region accepts only a trickle of entries. Below the reserve it accepts only snapshots that shrink
//! its replica, and when exhausted no entry with data. Reads and range destruction are always allowed.
//!
//! Invariant: a level only decides whether a proposal is refused before Raft, an append is dropped as if it
//! were lost, or a leader transfer is requested. An outdated one is therefore safe, and every store protects
//! its own last quarter.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::{self, PeerRole};

use crate::follower_health::FollowerHealth;

/// Bytes of entries per second that a follower accepts if it is fuller than its region.
const TRICKLE_BYTES_PER_SECOND: f64 = 16384.0;
/// Average duration of a Raft log sync from which the disk counts as slow.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// Time for which syncs must be slow before the disk is reported as slow.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// Time for which syncs must be fast or absent before that is taken back.
const RECOVERED_AFTER: Duration = Duration::from_secs(30);
/// Time after which the level that another store has reported is forgotten, because that store may have been
/// removed.
const PEER_LEVEL_TTL: Duration = Duration::from_secs(600);

/// The share of its reserve that a disk has used. Raft messages carry these numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskLevel {
    /// The reserve is free.
    #[default]
    Normal = 0,
    /// At least half of the reserve is free.
    Low = 1,
    /// At least a quarter of the reserve is free.
    VeryLow = 2,
    /// Less than a quarter of the reserve is free.
    Exhausted = 3,
}

impl From<u32> for DiskLevel {
    fn from(number: u32) -> Self {
        match number {
            0 => DiskLevel::Normal,
            1 => DiskLevel::Low,
            2 => DiskLevel::VeryLow,
            _ => DiskLevel::Exhausted,
        }
    }
}

/// Another store that has reported a level other than `Normal`.
struct FullPeer {
    store_id: StoreId,
    level: DiskLevel,
    /// Time since the report.
    age: Duration,
}

/// The state of a store's disk.
pub struct DiskState {
    reserve: u64,
    /// Free space in bytes, less the memtables and the committed entries that are yet to reach the disk.
    available: AtomicU64,
    /// Bytes that replication has been allowed to write since the last refresh.
    admitted: AtomicU64,
    /// Bytes of entries that followers may still accept below the reserve.
    trickle: AtomicI64,
    /// The number and total duration of the syncs since the last refresh.
    syncs: Mutex<(u32, Duration)>,
    latency: Mutex<LatencyHistory>,
    is_slow: AtomicBool,
    full_peers: Mutex<Vec<FullPeer>>,
    /// Whether `full_peers` has entries. It spares writes the lock while no disk is full.
    has_full_peers: AtomicBool,
    /// The regions that have refused a write because of this disk alone, and need another leader.
    handover_requests: Mutex<BTreeSet<RegionId>>,
}

#[derive(Default)]
struct LatencyHistory {
    slow_for: Duration,
    since_slow: Duration,
}

impl DiskState {
    /// Creates the state of a disk of which `reserve` bytes must stay free.
    pub(crate) fn new(reserve: u64) -> Self {
        DiskState {
            reserve,
            available: AtomicU64::new(u64::MAX),
            admitted: AtomicU64::new(0),
            trickle: AtomicI64::new(0),
            syncs: Mutex::default(),
            latency: Mutex::default(),
            is_slow: AtomicBool::new(false),
            full_peers: Mutex::default(),
            has_full_peers: AtomicBool::new(false),
            handover_requests: Mutex::default(),
        }
    }

    /// Returns the size of the reserve.
    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve
    }

    /// Returns the free space above the reserve, in bytes.
    pub(crate) fn usable_bytes(&self) -> u64 {
        self.available.load(Ordering::Relaxed).saturating_sub(self.reserve)
    }

    /// Returns whether the disk has space for a write. Writes that are allowed on a full disk may use most of
    /// the reserve.
    pub(crate) fn has_space(&self, allowed_on_disk_full: bool) -> bool {
        self.level() <= if allowed_on_disk_full { DiskLevel::VeryLow } else { DiskLevel::Normal }
    }

    /// Returns the free space that a disk has at least at a level. No write may use the last quarter of the
    /// reserve.
    fn floor_bytes(&self, level: DiskLevel) -> u64 {
        match level {
            DiskLevel::Normal => self.reserve,
            DiskLevel::Low => self.reserve / 2,
            DiskLevel::VeryLow | DiskLevel::Exhausted => self.reserve / 4,
        }
    }

    /// Returns the level of this store's disk.
    pub(crate) fn level(&self) -> DiskLevel {
        let available = self.available.load(Ordering::Relaxed);
        let mut levels = [DiskLevel::Normal, DiskLevel::Low, DiskLevel::VeryLow].into_iter();
        levels.find(|level| available >= self.floor_bytes(*level)).unwrap_or(DiskLevel::Exhausted)
    }

    /// Returns whether another store has reported that it is below its reserve.
    pub(crate) fn has_full_peers(&self) -> bool {
        self.has_full_peers.load(Ordering::Relaxed)
    }

    /// Records the level that another store has reported.
    pub(crate) fn record_peer(&self, store_id: StoreId, level: DiskLevel) {
        if level == DiskLevel::Normal && !self.has_full_peers() {
            return;
        }
        let mut peers = self.full_peers.lock();
        peers.retain(|peer| peer.store_id != store_id);
        if level != DiskLevel::Normal {
            peers.push(FullPeer { store_id, level, age: Duration::ZERO });
        }
        self.has_full_peers.store(!peers.is_empty(), Ordering::Relaxed);
    }

    /// Returns the level that another store has last reported.
    pub(crate) fn peer_level(&self, store_id: StoreId) -> DiskLevel {
        let peers = self.full_peers.lock();
        peers.iter().find(|peer| peer.store_id == store_id).map_or(DiskLevel::Normal, |peer| peer.level)
    }

    /// Returns the level of a region that is led by this store, whose ID is `own_id`, and a store at that
    /// level.
    pub(crate) fn region_level(
        &self,
        own_id: StoreId,
        region: &metapb::Region,
        followers: &Mutex<FollowerHealth>,
    ) -> (DiskLevel, StoreId) {
        let own = (self.level(), own_id);
        if own.0 == DiskLevel::Normal && !self.has_full_peers() {
            return own;
        }
        let down = followers.lock().down.clone();
        let mut levels = Vec::new();
        let mut voters = 0_usize;
        for voter in region.peers.iter().filter(|peer| peer.role() != PeerRole::Learner) {
            voters += 1;
            // The space of a voter that is down is of no use. One that merely lags only delays the write.
            if voter.store_id() == own_id {
                levels.push(own);
            } else if down.iter().all(|(peer, _)| peer.id != voter.id) {
                levels.push((self.peer_level(voter.store_id()), voter.store_id()));
            }
        }
        levels.sort_unstable();
        levels.truncate(voters / 2 + 1);
        levels.pop().filter(|fullest| fullest.0 != own.0).unwrap_or(own)
    }

    /// Asks the disk monitor to transfer a region's leadership, if this store is fuller than the region.
    pub fn request_handover(&self, region_id: RegionId) {
        self.handover_requests.lock().insert(region_id);
    }

    /// Takes the regions for which [`DiskState::request_handover`] has been called.
    pub(crate) fn take_handover_requests(&self) -> BTreeSet<RegionId> {
        std::mem::take(&mut *self.handover_requests.lock())
    }

    /// Returns whether replication may write more data without the disk getting fuller than `level_max`, and
    /// counts it. A peer that catches up could otherwise use up the reserve between two refreshes.
    pub(crate) fn admit(&self, level_max: DiskLevel, bytes: usize) -> bool {
        let room = self.available.load(Ordering::Relaxed).saturating_sub(self.floor_bytes(level_max));
        self.level() <= level_max && self.admitted.fetch_add(bytes as u64, Ordering::Relaxed) <= room
    }

    /// Returns whether a follower may append entries of this size, and counts them if so.
    pub(crate) fn admit_entries(&self, region_level: DiskLevel, bytes: impl FnOnce() -> usize) -> bool {
        if self.level() <= region_level && self.has_space(true) {
            // An entry is written to the Raft log, and again to an SST file.
            return self.admit(region_level, 2 * bytes());
        }
        let is_admitted = self.has_space(true) && self.trickle.load(Ordering::Relaxed) > 0;
        if is_admitted {
            self.trickle.fetch_sub(bytes() as i64, Ordering::Relaxed);
        }
        is_admitted
    }

    /// Returns whether syncs have been slow for a while.
    pub(crate) fn is_slow(&self) -> bool {
        self.is_slow.load(Ordering::Relaxed)
    }

    /// Records the duration of a Raft log sync.
    pub(crate) fn record_sync(&self, duration: Duration) {
        rutile_base::usage::add_disk_sync(duration);
        let (count, total) = &mut *self.syncs.lock();
        *count = count.saturating_add(1);
        *total += duration;
    }

    /// Sets the free space, and evaluates the syncs of the last `elapsed`.
    pub(crate) fn refresh(&self, available: u64, elapsed: Duration) {
        self.available.store(available, Ordering::Relaxed);
        self.admitted.store(0, Ordering::Relaxed);
        let refill = (TRICKLE_BYTES_PER_SECOND * elapsed.as_secs_f64()) as i64;
        let refilled = |bytes: i64| Some((bytes + refill).min(TRICKLE_BYTES_PER_SECOND as i64));
        let _ = self.trickle.try_update(Ordering::Relaxed, Ordering::Relaxed, refilled);
        if self.has_full_peers() {
            let mut peers = self.full_peers.lock();
            peers.retain_mut(|peer| {
                peer.age += elapsed;
                peer.age < PEER_LEVEL_TTL
            });
            self.has_full_peers.store(!peers.is_empty(), Ordering::Relaxed);
        }

        let (count, total) = std::mem::take(&mut *self.syncs.lock());
        let LatencyHistory { slow_for, since_slow } = &mut *self.latency.lock();
        *since_slow += elapsed;
        match total.checked_div(count) {
            Some(average) if average >= SLOW_SYNC => {
                *slow_for += total.max(elapsed);
                *since_slow = Duration::ZERO;
            }
            Some(_) => *slow_for = Duration::ZERO,
            None if *since_slow >= RECOVERED_AFTER => *slow_for = Duration::ZERO,
            None => {}
        }
        let is_slow = *slow_for >= SLOW_AFTER || self.is_slow() && *since_slow < RECOVERED_AFTER;
        self.is_slow.store(is_slow, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::DiskLevel::{Exhausted, Low, Normal, VeryLow};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn burst_between_refreshes_stops_at_the_reserve() {
        let disk = DiskState::new(1000);
        disk.refresh(1500, SECOND);
        assert!(disk.admit(Normal, 300) && disk.admit_entries(Normal, || 150));
        assert!(!disk.admit(Normal, 1) && !disk.admit_entries(Normal, || 1));
        disk.refresh(1200, SECOND);
        assert!(disk.admit(Normal, 1));
        disk.refresh(700, SECOND);
        assert!(!disk.admit(Normal, 1) && disk.admit(Low, 201) && !disk.admit(Low, 1));
    }

    #[test]
    fn follower_accepts_a_trickle_below_the_reserve() {
        let disk = DiskState::new(1000);
        assert!(disk.admit_entries(Normal, || 1 << 20));
        disk.refresh(999, SECOND);
        assert!(disk.admit_entries(Normal, || 40_000) && !disk.admit_entries(Normal, || 1));
        disk.refresh(999, SECOND);
        assert!(!disk.admit_entries(Normal, || 1), "the large entry has not been paid for");
        disk.refresh(999, SECOND);
        assert!(disk.admit_entries(Normal, || 1));
        disk.refresh(249, SECOND);
        assert!(!disk.admit_entries(Normal, || 1));
    }

    #[test]
    fn follower_keeps_up_with_a_region_that_is_as_full() {
        let disk = DiskState::new(1000);
        let level_at = |available: u64| {
            disk.refresh(available, SECOND);
            disk.level()
        };
        assert_eq!(
            [1000, 999, 500, 499, 250, 249].map(level_at),
            [Normal, Low, Low, VeryLow, VeryLow, Exhausted]
        );
        assert!(!disk.admit_entries(Exhausted, || 1));
        disk.refresh(700, SECOND);
        assert!(disk.admit_entries(Low, || 100) && disk.admit_entries(Low, || 100));
        assert!(!disk.admit_entries(Low, || 1), "half of the reserve must stay free");
        disk.refresh(700, SECOND);
        assert!(disk.admit_entries(Low, || 1 << 20));
        disk.refresh(499, SECOND);
        assert!(disk.admit_entries(VeryLow, || 1 << 20));
        assert!(disk.admit_entries(Low, || 1 << 20) && !disk.admit_entries(Low, || 1), "a trickle");
    }

    #[test]
    fn region_is_as_full_as_its_emptiest_majority() {
        // Store 1 leads, and all others lag. The voters are followed by an exhausted learner.
        let level = |available: u64, others: &[DiskLevel], down: Option<usize>| {
            let disk = DiskState::new(1000);
            let mut region = metapb::Region::default();
            disk.refresh(available, SECOND);
            for (id, level) in (1_u64..).zip([&[Normal][..], others, &[Exhausted][..]].concat()) {
                disk.record_peer(StoreId(id), level);
                region.peers.push(metapb::Peer { id, store_id: id, ..Default::default() });
            }
            region.peers.last_mut().unwrap().set_role(PeerRole::Learner);
            let down = down.map(|index| (region.peers[index], Duration::ZERO)).into_iter().collect();
            let followers = Mutex::new(FollowerHealth { down, pending: region.peers[1..].to_vec() });
            let (level, store_id) = disk.region_level(StoreId(1), &region, &followers);
            (level, store_id.get())
        };
        assert_eq!(level(1000, &[], None), (Normal, 1));
        assert_eq!(level(1000, &[Exhausted, Normal], None), (Normal, 1));
        assert_eq!(level(1000, &[Exhausted, Low], None), (Low, 3));
        assert_eq!(level(300, &[], None), (VeryLow, 1));
        assert_eq!(level(300, &[Low, Low], None), (Low, 3));
        assert_eq!(level(0, &[Normal, Normal], None), (Normal, 3));
        assert_eq!(level(0, &[Normal, Low], Some(2)), (Exhausted, 1));
        assert_eq!(level(1000, &[Low, Normal], Some(2)), (Low, 2));
        assert_eq!(level(1000, &[Low, Low, Normal, Normal], None), (Normal, 1));
        assert_eq!(level(1000, &[Low, VeryLow, VeryLow, Normal], None), (Low, 2));
    }

    #[test]
    fn full_peer_is_forgotten_when_it_recovers_or_stays_silent() {
        let disk = DiskState::new(1000);
        disk.record_peer(StoreId(2), Low);
        disk.record_peer(StoreId(2), Normal);
        assert!(!disk.has_full_peers());
        disk.record_peer(StoreId(2), Low);
        disk.refresh(1000, SECOND);
        assert!(disk.has_full_peers());
        disk.refresh(1000, PEER_LEVEL_TTL);
        assert!(!disk.has_full_peers());
    }

    #[test]
    fn disk_is_slow_only_after_a_while_and_recovers_later() {
        let disk = DiskState::new(0);
        let is_slow_after = |seconds: u32, sync_ms: u64| {
            for _ in 0..seconds {
                disk.record_sync(Duration::from_millis(sync_ms));
                disk.refresh(1, SECOND);
            }
            disk.is_slow()
        };
        assert!(!is_slow_after(4, 200) && !is_slow_after(1, 1) && !is_slow_after(4, 200));
        assert!(is_slow_after(1, 200) && is_slow_after(29, 1));
        assert!(!is_slow_after(1, 1));
    }
}
