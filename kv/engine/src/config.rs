//! The settings of RocksDB and of the Raft log. Unknown keys are rejected.

use rutile_base::units::{ByteSize, ReadableDuration};
use rutile_encryption::DataKey;
use serde::{Deserialize, Serialize};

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
    /// Bytes per second that flushes and compactions write. By default the rate adapts to the backlog. `0B`
    /// is unlimited.
    pub background_write_rate: Option<ByteSize>,
    /// Maximum number of open SST files. The process's limit on open files can lower it.
    pub open_files_max: u32,
    /// SST files are fully verified at startup if their total size is below this limit. Otherwise blocks are
    /// verified as they are read.
    pub verify_at_start_max: ByteSize,
    /// Interval at which a running store verifies all its files, starting at most ten minutes after its
    /// start. `0s` disables that.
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

/// Returns the memory limit of the process divided by `divisor`.
#[must_use]
pub fn share_of_memory(divisor: usize) -> ByteSize {
    ByteSize::mib((rutile_base::memory::limit_bytes() / divisor) as u64 >> 20)
}
