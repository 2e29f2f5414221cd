//! Transactions over the cluster: snapshots, scans, optimistic and pessimistic transactions, lock resolution.
//!
//! Source: Percolator (OSDI '10) and TiKV's extensions of it: pessimistic locks, async commit, one-phase commit.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::release::{Feature, Release};

use crate::sender::Cluster;

mod committer;
mod compute;
mod gate;
pub(crate) mod gc;
mod items;
mod membuffer;
mod open;
mod pessimistic;
mod private;
mod reads;
mod resolver;
mod results;
mod scanner;
mod snapshot;
mod transaction;
mod view;

pub use compute::{Computation, ComputeStats, Computing, Page};
pub use gate::CommitGate;
pub use private::PrivateKeys;
pub use scanner::Scanner;
pub use snapshot::Snapshot;
pub use transaction::{LockOptions, LockWait, LockedValue, Savepoint, Transaction, TxnMode, TxnOptions};
pub use view::ReadView;

/// Bytes after which a store ends an answer with several pairs.
const ANSWER_BYTES_MAX: u64 = 4 << 20;

/// What every snapshot and transaction of a client shares.
pub(crate) struct TxnCore {
    pub(crate) results: Arc<results::Results>,
    pub cluster: Arc<Cluster>,
    pub resolver: Arc<resolver::LockResolver>,
    pub open: Arc<open::OpenTimestamps>,
    /// What all members have, as far as that is known.
    pub release: Arc<RwLock<Release>>,
    /// Keys that are not in the cluster.
    pub private: Option<Arc<PrivateKeys>>,
}

impl TxnCore {
    pub fn new(cluster: Arc<Cluster>) -> Self {
        let resolver = Arc::new(resolver::LockResolver::new(cluster.clone()));
        let release = Arc::new(RwLock::new(Release::FIRST));
        TxnCore { resolver, cluster, release, open: Arc::default(), results: Arc::default(), private: None }
    }

    /// Whether all members know something.
    pub fn has(&self, feature: Feature) -> bool {
        self.release.read().has(feature)
    }

    /// Where a key lives that is not in the cluster.
    pub fn private_of(&self, key: &[u8]) -> Option<&Arc<PrivateKeys>> {
        self.private.as_ref().filter(|private| private.owns(key))
    }
}

/// Keys from `start` (inclusive) to `end` (exclusive); an empty `end` is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// First key.
    pub start: Bytes,
    /// Just after the last key.
    pub end: Bytes,
}

impl KeyRange {
    /// The range between two keys.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        KeyRange { start: start.into(), end: end.into() }
    }

    /// Every key that begins with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        KeyRange { start: Bytes::copy_from_slice(prefix), end: codec::prefix_next(prefix) }
    }

    /// Exactly one key.
    #[must_use]
    pub fn point(key: &[u8]) -> Self {
        let mut end = Vec::with_capacity(key.len() + 1);
        end.extend_from_slice(key);
        end.push(0);
        KeyRange { start: Bytes::copy_from_slice(key), end: end.into() }
    }

    /// Whether `key` lies inside.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        rutile_proto::key::in_range(key, &self.start, &self.end)
    }

    /// Whether no key lies inside.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvPair {
    /// The key.
    pub key: Bytes,
    /// The value; empty when only keys were asked for.
    pub value: Bytes,
}

/// How to scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// At most so many pairs in all; `None` is no limit.
    pub limit: Option<usize>,
    /// From the range's end downwards.
    pub reverse: bool,
    /// Leave the values out.
    pub key_only: bool,
    /// Only keys that were written after this timestamp, removed ones included, without values. Not in reverse.
    pub changed_since: Option<Timestamp>,
    /// Changes will be asked for again: the stores note them for a while, so that it costs by what was written and not by what is stored.
    pub follows_changes: bool,
}
