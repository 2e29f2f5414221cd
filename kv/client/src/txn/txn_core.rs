//! The state that all snapshots and transactions of one client share.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use parking_lot::RwLock;
use rutile_proto::ids::Timestamp;
use rutile_proto::release::Release;
use tokio::sync::Notify;

use crate::error::{Error, Result};
use crate::sender::ClusterHandle;
use crate::txn::active_ts::ActiveTimestamps;
use crate::txn::copr_cache::CoprCache;
use crate::txn::page_limits::PageLimits;
use crate::txn::resolver::LockResolver;
use crate::txn::safe_point::SafePointLease;
use crate::txn::{PrivateKeys, RESPONSE_BYTES_MAX};

/// State shared by all snapshots and transactions of a client.
pub(crate) struct TxnCore {
    pub(crate) copr_cache: Arc<CoprCache>,
    pub cluster: Arc<ClusterHandle>,
    pub resolver: Arc<LockResolver>,
    pub active_ts: Arc<ActiveTimestamps>,
    pub safe_point_lease: Arc<SafePointLease>,
    pub page_limits: Arc<PageLimits>,
    pub lock_waits: Arc<LockWaitStats>,
    /// The oldest release in the cluster, as last fetched.
    pub release: Arc<RwLock<Release>>,
    /// Keys stored locally instead of in the cluster.
    pub private: Option<Arc<PrivateKeys>>,
}

impl TxnCore {
    pub fn new(cluster: Arc<ClusterHandle>) -> Self {
        let resolver = Arc::new(LockResolver::new(cluster.clone()));
        let release = Arc::new(RwLock::new(Release::OLDEST_COMPATIBLE));
        TxnCore {
            resolver,
            cluster,
            release,
            active_ts: Arc::default(),
            page_limits: Arc::default(),
            safe_point_lease: Arc::default(),
            copr_cache: CoprCache::new(),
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

    /// Checks that the stores had all versions from `ts` on when they sent their responses so far.
    ///
    /// # Errors
    ///
    /// Returns `Error::Aborted` if `ts` is below the GC safe point, and `Error::Pd` if that is unknown.
    pub async fn check_safe_point(&self, ts: Timestamp) -> Result<()> {
        if ts == Timestamp::MAX || !self.is_on_tikv() || self.safe_point_lease.covers(ts) {
            return Ok(());
        }
        let safe_point = Box::pin(self.cluster.pd().gc_safe_point()).await?;
        if ts >= safe_point {
            return Ok(());
        }
        let message = format!("timestamp {ts} is below the GC safe point {safe_point}");
        Err(Error::Aborted { start_ts: ts.0, message })
    }

    /// Returns how many values to request at most, of keys near `key`.
    pub fn page_limit(&self, key: &[u8]) -> usize {
        if self.is_on_tikv() { self.page_limits.get(key) } else { usize::MAX }
    }

    /// Records the sizes of the values that a request for `count` keys near `key` has returned. Returns how
    /// many of them to keep, which is at least one.
    pub fn record_page(&self, key: &[u8], count: usize, sizes: impl Iterator<Item = usize>) -> usize {
        if !self.is_on_tikv() {
            return usize::MAX;
        }
        let mut bytes = 0;
        let mut kept = 0;
        for size in sizes {
            kept += usize::from(bytes < RESPONSE_BYTES_MAX as usize);
            bytes += size;
        }
        self.page_limits.record(key, count, bytes);
        kept.max(1)
    }
}

/// Statistics of the lock waits of a client's transactions. TiKV does not report waits.
#[derive(Debug, Default)]
pub struct LockWaitStats {
    /// Number of waits.
    pub waits: AtomicU64,
    /// Total time of all waits.
    pub time_us: AtomicU64,
    /// Time of the longest wait.
    pub time_us_max: AtomicU64,
    /// Number of waits in progress. A wait is known only once the store has reported it, after half a second.
    pub current: AtomicU64,
    /// The reports that have not been taken yet.
    long_waits: Mutex<Vec<LongWait>>,
    has_long_waits: Notify,
}

/// A wait that is still in progress after half a second. It is reported again every half second.
#[derive(Debug)]
pub struct LongWait {
    /// The start timestamp of the waiting transaction.
    pub waiter: u64,
    /// The start timestamp of a transaction that holds the lock.
    pub holder: u64,
    pub key: Bytes,
    pub elapsed: Duration,
}

impl LockWaitStats {
    /// Maximum number of reports that are kept until they are taken.
    const LONG_WAITS_MAX: usize = 256;

    pub(crate) fn report(&self, wait: LongWait) {
        let mut waits = self.long_waits.lock();
        if waits.len() < Self::LONG_WAITS_MAX {
            waits.push(wait);
        }
        self.has_long_waits.notify_one();
    }

    /// Waits for reports of long waits, and takes them. The result may be empty.
    pub async fn take_long_waits(&self) -> Vec<LongWait> {
        self.has_long_waits.notified().await;
        std::mem::take(&mut *self.long_waits.lock())
    }
}
