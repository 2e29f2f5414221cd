//! Transactions over the cluster: snapshots, scans, optimistic and pessimistic transactions, lock resolution.
//!
//! Source: Percolator (OSDI '10) and TiKV's extensions of it: pessimistic locks, async commit, one-phase
//! commit.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::RwLock;
use rutile_proto::ids::Timestamp;
use rutile_proto::release::Release;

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
mod read_indexes;
mod read_set;
pub(crate) mod resolver;
mod safe_point;
mod scanner;
mod snapshot;
mod spilling;
mod transaction;
mod view;

pub use self::copr::{CoprPage, CoprRequest, CoprStats, CoprStream};
pub use gate::CommitGate;
pub use locking::{
    AbsentKey, KeyLock, LockOptions, LockScanOptions, LockScanner, LockWait, LockedPair, LockedRanges,
    LockedValue, RangeSlot,
};
pub use locking::{GrantedLock, LockWaitStats};
pub use prepared::{PreparedTransaction, PrivateWrites};
pub use private::PrivateKeys;
pub use read_indexes::ExpectedReads;
pub use read_set::ScanFilter;
pub use scanner::TxnScanner;
pub use snapshot::Snapshot;
pub use spilling::{TxnPhase, TxnProgress};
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
            copr_cache: copr_cache::CoprCache::new(),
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
