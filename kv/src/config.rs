//! Store configuration. Unknown keys are rejected.

use std::path::PathBuf;

pub use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_encryption::{DataKey, MasterKey};
use serde::{Deserialize, Serialize};

/// An invalid value in a configuration file or flag.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// A store's configuration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Config {
    /// Directory for all of the store's data.
    pub data_dir: PathBuf,
    /// Listening address of the service.
    pub addr: String,
    /// Address advertised to other processes. Defaults to `addr` if empty.
    pub advertise_addr: String,
    /// Listening address of the HTTP status port. Disabled if empty.
    pub status_addr: String,
    /// Location labels, such as zone, rack and host.
    pub labels: std::collections::BTreeMap<String, String>,
    /// RocksDB settings.
    pub engine: EngineConfig,
    /// Raft log storage settings.
    pub raft_log: RaftLogConfig,
    /// Raft and region settings.
    pub raft: RaftConfig,
    /// MVCC garbage collection settings.
    pub gc: GcConfig,
    /// Resolved timestamp settings, for stale reads.
    pub resolved_ts: ResolvedTsConfig,
    /// Settings of load-based splitting.
    pub load_split: LoadSplitConfig,
    /// Coprocessor settings.
    pub copr: CoprConfig,
    /// Capacity of the version cache, which holds the latest versions of keys in frequent point gets, lock requests and
    /// short scans.
    pub version_cache_size: ByteSize,
    /// The master key of the process, if the directory is encrypted.
    #[serde(skip)]
    pub master_key: Option<MasterKey>,
}

/// Coprocessor settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct CoprConfig {
    /// Number of plans that run concurrently. 0 means the number of CPUs.
    pub threads: usize,
    /// Memory capacity of the column cache, which holds decoded columns of repeatedly scanned data.
    pub column_cache_size: ByteSize,
    /// Capacity of the column cache's spill files in the data directory.
    pub column_files_size: ByteSize,
}

impl Default for CoprConfig {
    fn default() -> Self {
        CoprConfig {
            threads: 0,
            column_cache_size: share_of_memory(8),
            column_files_size: share_of_memory(1),
        }
    }
}

/// Returns the memory limit of the process divided by `divisor`.
fn share_of_memory(divisor: usize) -> ByteSize {
    ByteSize::mib((rutile_base::memory::limit_bytes() / divisor) as u64 >> 20)
}

impl CoprConfig {
    /// Returns the number of threads to start.
    #[must_use]
    pub fn threads(&self) -> usize {
        match self.threads {
            0 => std::thread::available_parallelism().map_or(1, usize::from),
            threads => threads,
        }
    }
}

/// Settings of the resolved timestamp, on which stale reads rely.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct ResolvedTsConfig {
    /// Interval at which the resolved timestamp is advanced. `0s` disables it, except for change feeds.
    pub advance_interval: ReadableDuration,
}

/// Settings of load-based splitting.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct LoadSplitConfig {
    /// Load of a store's leaders, in reads per second, from which its regions may be split. A written key counts as
    /// several reads. 0 disables splitting by load.
    pub keys_per_second: u64,
    /// Time over which the load is measured. `0s` also disables balancing by load.
    pub window: ReadableDuration,
}

impl Default for LoadSplitConfig {
    fn default() -> Self {
        LoadSplitConfig { keys_per_second: 5000, window: ReadableDuration::ms(5_000) }
    }
}

/// MVCC garbage collection settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct GcConfig {
    /// Interval at which the GC safe point is polled.
    pub poll_interval: ReadableDuration,
}

/// RocksDB settings.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct EngineConfig {
    /// Capacity of the cache of uncompressed blocks.
    pub block_cache_size: ByteSize,
    /// Maximum size of one memtable. Those for locks are half as large.
    pub write_buffer_size: ByteSize,
    /// Maximum total size of all memtables.
    pub write_buffer_total: ByteSize,
    /// Number of flush and compaction threads.
    pub background_jobs: u32,
    /// Bytes per second that flushes and compactions write. By default the rate adapts to the backlog. `0B` is
    /// unlimited.
    pub background_write_rate: Option<ByteSize>,
    /// Maximum number of open SST files. The process's limit on open files can lower it.
    pub open_files_max: u32,
    /// SST files are fully verified at startup if their total size is below this limit. Otherwise blocks are
    /// verified as they are read.
    pub verify_at_start_max: ByteSize,
    /// Interval at which a running store verifies all its files, starting at most ten minutes after its start. `0s`
    /// disables that.
    pub verify_interval: ReadableDuration,
    /// Bytes per second at which the files are verified in the background. `0B` is unlimited.
    pub verify_rate: ByteSize,
    /// The key of the store's directory, once that is open.
    #[serde(skip)]
    pub key: Option<DataKey>,
}

/// Settings of raft-engine, which stores the Raft logs.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct RaftLogConfig {
    /// Size at which a log file is rotated.
    pub file_size: ByteSize,
    /// Total log size above which old logs are purged, unless a lagging replica needs them.
    pub purge_threshold: ByteSize,
    /// The key of the store's directory, once that is open.
    #[serde(skip)]
    pub key: Option<DataKey>,
}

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
    /// Size above which a region is split. That can happen from halfway between `region_split_size` and this size.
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
    /// Size up to which the Raft log grows while lagging replicas need its entries. Defaults to a tenth of the disk, at most
    /// 16 GiB. It is lowered to a quarter of the space that is left for data. The log can always reach
    /// `raft-log.purge-threshold`.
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
    /// Free disk space below which writes are rejected, and followers stop replicating. Defaults to a twentieth of the
    /// space that the store can use when it starts, between 128 MiB and 4 GiB.
    pub disk_reserve: Option<ByteSize>,
    /// Space that the store may use including its reserve, if it shares its disk. Compactions and snapshots can exceed
    /// it temporarily.
    pub disk_capacity: Option<ByteSize>,
    /// Whether to split a new cluster at the boundaries of the `DEFAULT` keyspace.
    pub split_at_bootstrap: bool,
}

impl Default for Config {
    fn default() -> Self {
        Config {
            data_dir: PathBuf::from("rutile-data/kv"),
            addr: "127.0.0.1:20160".into(),
            advertise_addr: String::new(),
            status_addr: String::new(),
            labels: std::collections::BTreeMap::new(),
            engine: EngineConfig::default(),
            raft_log: RaftLogConfig::default(),
            raft: RaftConfig::default(),
            gc: GcConfig::default(),
            resolved_ts: ResolvedTsConfig::default(),
            load_split: LoadSplitConfig::default(),
            copr: CoprConfig::default(),
            version_cache_size: share_of_memory(16),
            master_key: None,
        }
    }
}

impl Default for ResolvedTsConfig {
    fn default() -> Self {
        ResolvedTsConfig { advance_interval: ReadableDuration::ms(1000) }
    }
}

impl Default for GcConfig {
    fn default() -> Self {
        GcConfig { poll_interval: ReadableDuration::ms(10_000) }
    }
}

impl Default for EngineConfig {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = (cores / 2).clamp(3, 16) as u32;
        EngineConfig {
            block_cache_size: share_of_memory(8).max(ByteSize::mib(32)),
            // Memtable contents are replayed after a crash, so their size is capped on large machines.
            write_buffer_size: share_of_memory(256).clamp(ByteSize::mib(32), ByteSize::mib(128)),
            write_buffer_total: share_of_memory(128).clamp(ByteSize::mib(64), ByteSize::mib(512)),
            background_jobs: threads,
            background_write_rate: None,
            open_files_max: 65_536,
            verify_at_start_max: ByteSize::mib(64),
            verify_interval: ReadableDuration::ms(24 * 3_600_000),
            verify_rate: ByteSize::mib(8),
            key: None,
        }
    }
}

impl Default for RaftLogConfig {
    fn default() -> Self {
        RaftLogConfig { file_size: ByteSize::mib(32), purge_threshold: ByteSize::mib(256), key: None }
    }
}

/// Returns the default numbers of store threads and of apply threads. A small machine gains more from large batches
/// than from a second thread.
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
            region_size_max: ByteSize::mib(256),
            region_split_size: ByteSize::mib(128),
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
    /// Returns the reserve of a store whose files and free space add up to `space_bytes`. Other programs' files do not
    /// count, so that a store on a large but well-filled disk still accepts writes.
    pub(crate) fn reserve_bytes(&self, space_bytes: u64) -> u64 {
        // The upper limit holds the largest compaction several times.
        self.disk_reserve.map_or((space_bytes / 20).clamp(128 << 20, 4 << 30), ByteSize::bytes)
    }
}

impl Config {
    /// Returns the address that other processes connect to.
    #[must_use]
    pub fn advertised_addr(&self) -> &str {
        if self.advertise_addr.is_empty() { &self.addr } else { &self.advertise_addr }
    }

    /// Validates value ranges and the constraints between fields.
    ///
    /// # Errors
    ///
    /// Returns the first violated constraint.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let raft = &self.raft;
        let require =
            |ok: bool, message: &str| if ok { Ok(()) } else { Err(ConfigError(message.to_owned())) };
        require(raft.store_threads > 0, "raft.store-threads must be at least 1")?;
        require(raft.apply_threads > 0, "raft.apply-threads must be at least 1")?;
        require(!raft.tick.0.is_zero(), "raft.tick must be longer than 0")?;
        require(raft.heartbeat_ticks > 0, "raft.heartbeat-ticks must be at least 1")?;
        require(
            raft.election_ticks > 2 * raft.heartbeat_ticks,
            "raft.election-ticks must exceed 2 × raft.heartbeat-ticks",
        )?;
        require(!self.gc.poll_interval.0.is_zero(), "gc.poll-interval must be longer than 0")?;
        require(raft.proposals_max > 0, "raft.proposals-max must be at least 1")?;
        require(
            raft.snapshot_rate.0 == 0 || raft.snapshot_rate >= ByteSize::mib(1),
            "raft.snapshot-rate must be 0B or at least 1MiB",
        )?;
        require(
            self.engine.background_write_rate.is_none_or(|rate| rate.0 == 0 || rate >= ByteSize::mib(1)),
            "engine.background-write-rate must be 0B or at least 1MiB",
        )?;
        require(
            raft.region_split_size <= raft.region_size_max && raft.region_split_size.0 > 0,
            "raft.region-split-size must be between 1B and raft.region-size-max",
        )?;
        require(
            self.raft_log.purge_threshold >= self.raft_log.file_size,
            "raft-log.purge-threshold must be at least raft-log.file-size",
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn from_toml(text: &str) -> Result<Config, ConfigError> {
        let config: Config = toml::from_str(text).map_err(|e| ConfigError(e.to_string()))?;
        config.validate()?;
        Ok(config)
    }

    #[test]
    fn default_round_trips_through_toml() {
        let text = toml::to_string(&Config::default()).unwrap();
        assert_eq!(from_toml(&text).unwrap(), Config::default());
    }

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

    #[test]
    fn unknown_keys_and_bad_values_are_reported() {
        assert!(from_toml("[raft]\nteck = '1s'").unwrap_err().0.contains("teck"));
        assert!(from_toml("[raft]\ntick = '1 fortnight'").unwrap_err().0.contains("fortnight"));
        assert!(from_toml("[raft]\nelection-ticks = 3").unwrap_err().0.contains("election-ticks"));
        assert!(from_toml("[raft]\nsnapshot-rate = '100B'").unwrap_err().0.contains("snapshot-rate"));
    }
}
