//! The storage engine of a store: one RocksDB for the state machines and one raft-engine for the Raft logs.
//!
//! The Raft log provides durability. RocksDB runs without a write-ahead log: memtable contents lost in a
//! crash are reapplied from the Raft log, which is truncated only below the flushed applied index.

pub mod config;
mod crash_image;
mod encryption;
mod error;
mod raft_log;
mod rocks;
pub mod unit_tests;

pub use crash_image::CrashImage;
pub use encryption::{file_key_id, write_file};
pub use error::{Error, Result, sst_numbers};
pub use raft_log::lossy_fs::LossyFs;
pub use raft_log::{RaftLog, RaftLogBatch};
pub use rocks::compaction_filter::{GcFilter, GcRule, VersionCursor, WriteRecordKind};
pub use rocks::gaps::{DataGap, describe_keys};
pub use rocks::lock_buffer::EngineIterator;
pub use rocks::recent_versions::FileSet;
pub use rocks::reclaim::DataRange;
pub use rocks::salvage::{Salvaged, salvage};
pub use rocks::snapshot::{EngineSnapshot, FirstKey, IterOptions};
pub use rocks::sst::{SstOptions, SstWriter, prefetch_file};
pub use rocks::verify::Pace;
pub use rocks::{Engine, TS_SIZE_BYTES, WeakEngine, WriteBatch, blocking_reads};

/// A column family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Cf {
    /// Long transactional values, keyed by the memcomparable key followed by `!start_ts`, and raw data.
    Default = 0,
    /// Locks, keyed by the memcomparable key.
    Lock = 1,
    /// Write records, keyed by the memcomparable key followed by `!commit_ts`.
    Write = 2,
    /// Region and apply states; never holds user data.
    Raft = 3,
}

impl Cf {
    /// The column families that hold user data.
    pub const DATA: [Cf; 3] = [Cf::Default, Cf::Lock, Cf::Write];
    /// All column families.
    pub const ALL: [Cf; 4] = [Cf::Default, Cf::Lock, Cf::Write, Cf::Raft];

    /// Returns the name used in RocksDB and on the wire.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Cf::Default => "default",
            Cf::Lock => "lock",
            Cf::Write => "write",
            Cf::Raft => "raft",
        }
    }

    /// Looks up a column family by name. As in kvrpcpb, the empty name means the default family.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Cf> {
        match name {
            "" | "default" => Some(Cf::Default),
            "lock" => Some(Cf::Lock),
            "write" => Some(Cf::Write),
            "raft" => Some(Cf::Raft),
            _ => None,
        }
    }

    pub const fn from_u8(tag: u8) -> Option<Cf> {
        match tag {
            0 => Some(Cf::Default),
            1 => Some(Cf::Lock),
            2 => Some(Cf::Write),
            3 => Some(Cf::Raft),
            _ => None,
        }
    }
}
