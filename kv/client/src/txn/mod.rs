//! Transactions over the cluster: snapshots, scans, optimistic and pessimistic transactions, lock resolution.
//!
//! Source: Percolator (OSDI '10) and TiKV's extensions of it: pessimistic locks, async commit, one-phase
//! commit.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use rutile_proto::codec;
use rutile_proto::ids::Timestamp;
use rutile_proto::release::Release;

use crate::error::Result;
use crate::region_cache::Region;
use crate::sender::ClusterHandle;

mod active_ts;
mod committer;
mod copr;
mod copr_cache;
mod gate;
pub(crate) mod gc;
pub(crate) mod heartbeat;
mod locking;
mod membuffer;
mod mutations;
mod overlay;
mod page_limits;
mod prepared;
mod private;
mod read_set;
pub(crate) mod resolver;
mod safe_point;
mod scanner;
mod snapshot;
mod transaction;
mod view;

pub use self::copr::{CoprPage, CoprRequest, CoprStats, CoprStream};
pub use gate::CommitGate;
pub use locking::{
    AbsentKey, LockOptions, LockScanOptions, LockScanner, LockWait, LockedPair, LockedRanges, LockedValue,
    RangeSlot,
};
pub use locking::{GrantedLock, LockWaitStats};
pub use prepared::{PreparedTransaction, PrivateWrites};
pub use private::PrivateKeys;
pub use read_set::ScanFilter;
pub use scanner::TxnScanner;
pub use snapshot::Snapshot;
pub use transaction::{Savepoint, Transaction, TxnMode, TxnOptions};
pub use view::ReadView;

/// Size at which a store ends a multi-pair response.
const RESPONSE_BYTES_MAX: u64 = 4 << 20;

/// State shared by all snapshots and transactions of a client.
pub(crate) struct TxnCore {
    pub(crate) copr_cache: Arc<copr_cache::CoprCache>,
    pub cluster: Arc<ClusterHandle>,
    pub resolver: Arc<resolver::LockResolver>,
    pub active_ts: Arc<active_ts::ActiveTimestamps>,
    pub safe_point_lease: Arc<safe_point::SafePointLease>,
    pub page_limits: Arc<page_limits::PageLimits>,
    pub lock_waits: Arc<LockWaitStats>,
    /// The oldest release in the cluster, as last fetched.
    pub release: Arc<RwLock<Release>>,
    /// Keys stored locally instead of in the cluster.
    pub private: Option<Arc<PrivateKeys>>,
}

impl TxnCore {
    pub fn new(cluster: Arc<ClusterHandle>) -> Self {
        let resolver = Arc::new(resolver::LockResolver::new(cluster.clone()));
        let release = Arc::new(RwLock::new(Release::OLDEST_COMPATIBLE));
        TxnCore {
            resolver,
            cluster,
            release,
            active_ts: Arc::default(),
            page_limits: Arc::default(),
            safe_point_lease: Arc::default(),
            copr_cache: Arc::default(),
            lock_waits: Arc::default(),
            private: None,
        }
    }

    /// Returns whether some store is not a Rutile store.
    pub fn is_on_tikv(&self) -> bool {
        *self.release.read() == Release::FOREIGN
    }

    /// Returns the local store that owns `key`, if the key is not stored in the cluster.
    pub fn private_keys_for(&self, key: &[u8]) -> Option<&Arc<PrivateKeys>> {
        self.private.as_ref().filter(|private| private.owns(key))
    }
}

/// Keys from `start` (inclusive) to `end` (exclusive); an empty `end` is unbounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyRange {
    /// Inclusive start key.
    pub start: Bytes,
    /// Exclusive end key, or empty if unbounded.
    pub end: Bytes,
}

impl KeyRange {
    /// Creates the range `[start, end)`.
    pub fn new(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        KeyRange { start: start.into(), end: end.into() }
    }

    /// Creates the range of all keys that start with `prefix`.
    #[must_use]
    pub fn prefix(prefix: &[u8]) -> Self {
        KeyRange { start: Bytes::copy_from_slice(prefix), end: codec::prefix_next(prefix) }
    }

    /// Creates the range that contains only `key`.
    #[must_use]
    pub fn point(key: &[u8]) -> Self {
        let mut end = Vec::with_capacity(key.len() + 1);
        end.extend_from_slice(key);
        end.push(0);
        KeyRange { start: Bytes::copy_from_slice(key), end: end.into() }
    }

    /// Returns whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        rutile_proto::key::in_range(key, &self.start, &self.end)
    }

    /// Returns whether the range contains no key.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.end.is_empty() && self.start >= self.end
    }

    /// Returns the part of the range that lies in `[start, end)`, where an empty `end` is unbounded.
    pub(crate) fn intersection(&self, start: &Bytes, end: &Bytes) -> KeyRange {
        let ends_first = end.is_empty() || (!self.end.is_empty() && self.end <= *end);
        let (start, end) = (std::cmp::max(&self.start, start), if ends_first { &self.end } else { end });
        KeyRange::new(start.clone(), end.clone())
    }

    /// Returns the part of a range of transactional keys that lies in `region`. A request must not name more,
    /// because TiKV rejects a range that crosses a region boundary.
    ///
    /// # Errors
    ///
    /// Returns `Error::Protocol` if a boundary of the region is not an encoded key.
    pub(crate) fn clamp_to(&self, region: &Region) -> Result<KeyRange> {
        let (start, end) = region.txn_bounds()?;
        Ok(self.intersection(&start, &end))
    }
}

/// A key and its value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KvPair {
    /// The key.
    pub key: Bytes,
    /// The value, which is empty in key-only scans.
    pub value: Bytes,
}

/// Options of a scan.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ScanOptions {
    /// Maximum total number of pairs, or `None` for no limit.
    pub limit: Option<usize>,
    /// Whether to scan in descending key order.
    pub reverse: bool,
    /// Whether to omit the values.
    pub key_only: bool,
    /// Returns only the keys written after this timestamp, including deleted ones, without values. Not
    /// supported in reverse scans.
    pub changed_since: Option<Timestamp>,
}
