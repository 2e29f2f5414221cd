//! The settings of Raft and of regions. Unknown keys are rejected.

use rutile_base::units::{ByteSize, ReadableDuration};
use serde::{Deserialize, Serialize};

/// Raft and region settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct RaftConfig {
    /// Number of threads that drive Raft groups.
    pub store_threads: usize,
    /// Number of threads that apply committed entries.
    pub apply_threads: usize,
    /// Whether a separate thread syncs the log, so that leaders keep working meanwhile.
    pub log_writer: bool,
    /// Duration of one Raft tick.
    pub tick: ReadableDuration,
    /// Leader heartbeat interval, in ticks.
    pub heartbeat_ticks: usize,
    /// Election timeout, in ticks.
    pub election_ticks: usize,
    /// Number of idle ticks after which a region hibernates. 0 disables hibernation.
    pub hibernate_ticks: usize,
    /// Maximum size of a log entry.
    pub entry_size_max: ByteSize,
    /// Maximum number of proposals queued for one store thread.
    pub proposals_max: usize,
    /// Size above which a region is split. That can happen from halfway between `region_split_size` and this
    /// size.
    pub region_size_max: ByteSize,
    /// Target size of the regions that a split produces.
    pub region_split_size: ByteSize,
    /// Number of written bytes after which a region's size is checked again.
    pub split_check_diff: ByteSize,
    /// Interval between Raft log compaction checks.
    pub log_gc_interval: ReadableDuration,
    /// Number of applied entries retained for lagging followers.
    pub log_gc_keep: u64,
    /// Maximum number of entries that a region retains for a lagging replica. Unlimited by default.
    pub log_gc_lag_max: Option<u64>,
    /// Size up to which the Raft log grows while lagging replicas need its entries. Defaults to a tenth of
    /// the disk, at most 16 GiB. It is lowered to a quarter of the space that is left for data. The log can
    /// always reach `raft-log.purge-threshold`.
    pub log_size_max: Option<ByteSize>,
    /// Bytes per second at which a store sends snapshots, and at which it receives them. `0B` is unlimited.
    pub snapshot_rate: ByteSize,
    /// Time without a leader after which a peer asks PD whether it is still a member.
    pub leaderless_max: ReadableDuration,
    /// Interval between replica consistency checks of the regions led by this store. `0s` disables them.
    pub consistency_check_interval: ReadableDuration,
    /// Interval between store heartbeats.
    pub store_heartbeat_interval: ReadableDuration,
    /// Interval between heartbeats of an unchanged region.
    pub region_heartbeat_interval: ReadableDuration,
    /// Free disk space below which writes are rejected, and followers stop replicating. Defaults to a
    /// twentieth of the space that the store can use when it starts, between 128 MiB and 4 GiB.
    pub disk_reserve: Option<ByteSize>,
    /// Space that the store may use including its reserve, if it shares its disk. Compactions and snapshots
    /// can exceed it temporarily.
    pub disk_capacity: Option<ByteSize>,
    /// Whether to split a new cluster at the boundaries of the `DEFAULT` keyspace.
    pub split_at_bootstrap: bool,
}

/// Returns the default numbers of store threads and of apply threads. A small machine gains more from large
/// batches than from a second thread.
fn raft_threads(cores: usize) -> (usize, usize) {
    if cores <= 4 { (1, 1) } else { ((cores / 8).clamp(2, 8), (cores / 4).clamp(2, 16)) }
}

impl Default for RaftConfig {
    fn default() -> Self {
        let (store_threads, apply_threads) = raft_threads(rutile_base::cpu::cores());
        RaftConfig {
            store_threads,
            apply_threads,
            log_writer: true,
            tick: ReadableDuration::ms(100),
            heartbeat_ticks: 2,
            election_ticks: 10,
            hibernate_ticks: 30,
            entry_size_max: ByteSize::mib(128),
            proposals_max: 8192,
            region_size_max: ByteSize::mib(1024),
            region_split_size: ByteSize::mib(512),
            split_check_diff: ByteSize::mib(16),
            log_gc_interval: ReadableDuration::ms(10_000),
            log_gc_keep: 256,
            log_gc_lag_max: None,
            log_size_max: None,
            snapshot_rate: ByteSize::mib(100),
            leaderless_max: ReadableDuration::ms(60_000),
            consistency_check_interval: ReadableDuration::ms(6 * 3_600_000),
            store_heartbeat_interval: ReadableDuration::ms(10_000),
            region_heartbeat_interval: ReadableDuration::ms(60_000),
            disk_reserve: None,
            disk_capacity: None,
            split_at_bootstrap: true,
        }
    }
}

impl RaftConfig {
    /// Returns the reserve of a store whose files and free space add up to `space_bytes`. Other programs'
    /// files do not count, so that a store on a large but well-filled disk still accepts writes.
    pub(crate) fn reserve_bytes(&self, space_bytes: u64) -> u64 {
        // The upper limit holds the largest compaction several times.
        self.disk_reserve.map_or((space_bytes / 20).clamp(128 << 20, 4 << 30), ByteSize::bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_threads_grow_with_the_cores() {
        let threads = [2, 4, 8, 32, 64, 256].map(raft_threads);
        assert_eq!(threads, [(1, 1), (1, 1), (2, 2), (4, 8), (8, 16), (8, 16)]);
    }

    #[test]
    fn reserve_grows_with_the_disk() {
        let reserve_mib = |config: &RaftConfig, mib: u64| config.reserve_bytes(mib << 20) >> 20;
        let config = RaftConfig::default();
        assert_eq!([0, 600, 20_000, 1 << 20].map(|mib| reserve_mib(&config, mib)), [128, 128, 1000, 4096]);
        let config = RaftConfig { disk_reserve: Some(ByteSize::mib(7)), ..config };
        assert_eq!(reserve_mib(&config, 20_000), 7);
    }
}
