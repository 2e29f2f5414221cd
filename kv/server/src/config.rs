//! Store configuration. Unknown keys are rejected.

use std::path::PathBuf;

use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_encryption::MasterKey;
use rutile_kv_engine::config::{EngineConfig, RaftLogConfig, share_of_memory};
use rutile_kv_raftstore::config::RaftConfig;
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
    /// Capacity of the version cache, which holds the latest versions of keys in frequent point gets, lock
    /// requests and short scans.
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
    /// Load of a store's leaders, in reads per second, from which its regions may be split. A written key
    /// counts as several reads. 0 disables splitting by load.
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
    fn unknown_keys_and_bad_values_are_reported() {
        assert!(from_toml("[raft]\nteck = '1s'").unwrap_err().0.contains("teck"));
        assert!(from_toml("[raft]\ntick = '1 fortnight'").unwrap_err().0.contains("fortnight"));
        assert!(from_toml("[raft]\nelection-ticks = 3").unwrap_err().0.contains("election-ticks"));
        assert!(from_toml("[raft]\nsnapshot-rate = '100B'").unwrap_err().0.contains("snapshot-rate"));
    }
}
