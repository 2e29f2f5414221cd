//! Disk state of a store: whether there is space to write, and whether syncs are slow.
//!
//! A full disk would stop the store, so it stops growing well before that:
//!
//! | Free space | As a leader | As a follower |
//! |---|---|---|
//! | Below the reserve | Accepts only writes that free space or finish a transaction | Accepts a trickle of entries, and no snapshot |
//! | Below a quarter of it | Accepts no write | Accepts no entry |
//!
//! The trickle lets a region drop tables and change its members although most of its replicas are full. Reads and
//! range destruction are always allowed.

use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

/// Bytes of entries per second that followers accept below the reserve.
const TRICKLE_BYTES_PER_SECOND: f64 = 16384.0;
/// Average duration of a Raft log sync from which the disk counts as slow.
const SLOW_SYNC: Duration = Duration::from_millis(100);
/// Time for which syncs must be slow before the disk is reported as slow.
const SLOW_AFTER: Duration = Duration::from_secs(5);
/// Time for which syncs must be fast or absent before that is taken back.
const RECOVERED_AFTER: Duration = Duration::from_secs(30);

/// The state of a store's disk.
pub(crate) struct DiskState {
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
        let needed = if allowed_on_disk_full { self.reserve / 4 } else { self.reserve };
        self.available.load(Ordering::Relaxed) >= needed
    }

    /// Returns whether replication may write more data, and counts it. A peer that catches up could otherwise use up the
    /// reserve between two refreshes.
    pub(crate) fn admit(&self, bytes: usize) -> bool {
        self.has_space(false)
            && self.admitted.fetch_add(bytes as u64, Ordering::Relaxed) <= self.usable_bytes()
    }

    /// Returns whether a follower may append entries of this size, and counts them if so.
    pub(crate) fn admit_entries(&self, bytes: impl FnOnce() -> usize) -> bool {
        if self.has_space(false) {
            // An entry is written to the Raft log, and again to an SST file.
            return self.admit(2 * bytes());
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
        let (count, total) = &mut *self.syncs.lock();
        (*count, *total) = (count.saturating_add(1), *total + duration);
    }

    /// Sets the free space, and evaluates the syncs of the last `elapsed`.
    pub(crate) fn refresh(&self, available: u64, elapsed: Duration) {
        self.available.store(available, Ordering::Relaxed);
        self.admitted.store(0, Ordering::Relaxed);
        let refill = (TRICKLE_BYTES_PER_SECOND * elapsed.as_secs_f64()) as i64;
        let refilled = |bytes: i64| Some((bytes + refill).min(TRICKLE_BYTES_PER_SECOND as i64));
        let _ = self.trickle.fetch_update(Ordering::Relaxed, Ordering::Relaxed, refilled);

        let (count, total) = std::mem::take(&mut *self.syncs.lock());
        let LatencyHistory { slow_for, since_slow } = &mut *self.latency.lock();
        *since_slow += elapsed;
        match total.checked_div(count) {
            Some(average) if average >= SLOW_SYNC => {
                (*slow_for, *since_slow) = (*slow_for + total.max(elapsed), Duration::ZERO)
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
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn burst_between_refreshes_stops_at_the_reserve() {
        let disk = DiskState::new(1000);
        disk.refresh(1500, SECOND);
        assert!(disk.admit(300) && disk.admit_entries(|| 150));
        assert!(!disk.admit(1) && !disk.admit_entries(|| 1));
        disk.refresh(1200, SECOND);
        assert!(disk.admit(1));
    }

    #[test]
    fn follower_accepts_a_trickle_below_the_reserve() {
        let disk = DiskState::new(1000);
        assert!(disk.admit_entries(|| 1 << 20));
        disk.refresh(999, SECOND);
        assert!(disk.admit_entries(|| 40_000) && !disk.admit_entries(|| 1));
        disk.refresh(999, SECOND);
        assert!(!disk.admit_entries(|| 1), "the large entry has not been paid for");
        disk.refresh(999, SECOND);
        assert!(disk.admit_entries(|| 1));
        disk.refresh(249, SECOND);
        assert!(!disk.admit_entries(|| 1));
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
