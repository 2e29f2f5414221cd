//! Multi-version concurrency control (MVCC) records on top of a region snapshot.
//!
//! | CF | key | content |
//! |---|---|---|
//! | `lock` | `mce(key)` | the `Lock` of an in-flight transaction, or several shared locks |
//! | `write` | `mce(key) ‖ !commit_ts` | `Write` records, newest first; values up to 4 KiB inline |
//! | `default` | `mce(key) ‖ !start_ts` | longer values |
//!
//! `mce` is the memcomparable encoding. Source: Percolator (OSDI '10) §2.2; the record layouts follow TiKV.

mod absent_range;
pub mod changes;
pub mod deleted_keys;
pub mod export;
pub mod feed;
pub mod inline_value;
pub mod key;
pub mod lock;
pub mod newest_scanner;
pub mod pair;
pub mod point_getter;
pub mod reader;
pub mod sample;
pub mod scanner;
pub mod txn;
pub mod varint;
pub mod version_cache;
pub mod write;

use rutile_proto::codec::CodecError;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::{self, LockInfo};

/// Number of versions that a cursor skips one by one before it seeks instead.
pub(crate) const STEPS_BEFORE_SEEK_MAX: usize = 8;

/// Result type of the MVCC layer.
pub type Result<T> = std::result::Result<T, Error>;

/// An error of an MVCC read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] rutile_kv_engine::Error),
    /// A stored record is malformed.
    #[error("malformed record: {0}")]
    Malformed(#[from] CodecError),
    /// A write record refers to a value that does not exist.
    #[error("value of version start_ts {start_ts} is missing")]
    ValueMissing {
        /// Start timestamp of the transaction that wrote the record.
        start_ts: Timestamp,
    },
    /// Another transaction's lock blocks the read; resolve it and retry.
    #[error("key locked by start_ts {}", .0.lock_version)]
    KeyIsLocked(Box<LockInfo>),
    /// An `RcCheckTs` read found a newer version; retry with a new timestamp.
    #[error("a version newer than {} exists", .0.start_ts)]
    RcCheckTs(Box<kvrpcpb::WriteConflict>),
}

/// Options that control how a read treats locks and versions.
#[derive(Debug, Clone, Default)]
pub struct ReadOptions {
    /// The snapshot's timestamp; `MAX` reads the newest version.
    pub ts: Timestamp,
    pub isolation: kvrpcpb::IsolationLevel,
    /// Start timestamps of transactions whose locks can be ignored.
    pub bypass_locks: Vec<u64>,
    /// Start timestamps of transactions known to have committed before `ts`. The value in their lock is the
    /// visible version.
    pub access_locks: Vec<u64>,
    /// Whether to return empty values.
    pub key_only: bool,
    /// Whether to avoid filling the block cache.
    pub skip_cache: bool,
    /// Whether a point read fails on any stored lock, and on a version newer than `ts`.
    pub report_locks: bool,
    /// Whether the reader uses the commit timestamps of the versions, which a lock that it reads through lacks.
    pub needs_commit_ts: bool,
}

impl ReadOptions {
    /// Builds the options from a request context.
    #[must_use]
    pub fn from_context(ctx: &kvrpcpb::Context, ts: Timestamp) -> Self {
        ReadOptions {
            ts,
            isolation: ctx.isolation_level(),
            bypass_locks: ctx.resolved_locks.clone(),
            access_locks: ctx.committed_locks.clone(),
            key_only: false,
            skip_cache: ctx.not_fill_cache,
            report_locks: ctx.report_locks,
            needs_commit_ts: false,
        }
    }

    /// Creates options for snapshot isolation at `ts`, with no bypassed locks.
    #[must_use]
    pub fn for_ts(ts: Timestamp) -> Self {
        ReadOptions { ts, ..ReadOptions::default() }
    }

    fn checks_locks(&self) -> bool {
        self.isolation != kvrpcpb::IsolationLevel::Rc
    }
}

/// The effect of a lock on a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LockEffect {
    /// Read the committed versions.
    Ignore,
    /// The lock's value is the visible one.
    ReadThrough,
    /// The read fails.
    Block,
}

fn lock_effect<B>(lock: &lock::Lock<B>, options: &ReadOptions) -> LockEffect {
    match options.isolation {
        kvrpcpb::IsolationLevel::Rc => LockEffect::Ignore,
        kvrpcpb::IsolationLevel::RcCheckTs => {
            let writes_nothing = matches!(lock.lock_type, lock::LockType::Lock | lock::LockType::Pessimistic);
            if writes_nothing || options.bypass_locks.contains(&lock.start_ts.0) {
                LockEffect::Ignore
            } else {
                LockEffect::Block
            }
        }
        kvrpcpb::IsolationLevel::Si => {
            if !lock.blocks_read(options.ts, &options.bypass_locks) {
                LockEffect::Ignore
            } else if options.access_locks.contains(&lock.start_ts.0) {
                LockEffect::ReadThrough
            } else {
                LockEffect::Block
            }
        }
    }
}

fn lock_error(lock: &lock::Lock, raw_key: bytes::Bytes, options: &ReadOptions) -> Error {
    if options.isolation == kvrpcpb::IsolationLevel::RcCheckTs {
        return rc_check_ts(options.ts, lock.start_ts, Timestamp::ZERO, raw_key);
    }
    Error::KeyIsLocked(Box::new(lock.to_info(raw_key)))
}

fn rc_check_ts(
    read_ts: Timestamp,
    start_ts: Timestamp,
    commit_ts: Timestamp,
    raw_key: bytes::Bytes,
) -> Error {
    Error::RcCheckTs(Box::new(kvrpcpb::WriteConflict {
        start_ts: read_ts.0,
        conflict_ts: start_ts.0,
        conflict_commit_ts: commit_ts.0,
        key: raw_key,
        primary: bytes::Bytes::new(),
        reason: kvrpcpb::write_conflict::Reason::RcCheckTs as i32,
    }))
}
