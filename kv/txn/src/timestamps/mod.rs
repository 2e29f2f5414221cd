//! The timestamps that a store accepts: none below the GC safe point, and none that PD has yet to issue.

mod pd_clock;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use dashmap::DashMap;
use rutile_kv_raftstore::RegionSnapshot;
use rutile_kv_raftstore::pd_client::{self, PdClient};
use rutile_proto::errorpb;
use rutile_proto::ids::{RegionId, Timestamp};

use self::pd_clock::PdClock;
use crate::error::{Error, Result};
use crate::lock_manager::concurrency::ConcurrencyManager;

/// Maximum amount by which a client's timestamp may exceed the estimate of PD's clock, which can lag by this
/// much.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(100);

/// A source of fresh timestamps.
#[async_trait]
pub trait TimestampSource: Send + Sync + 'static {
    /// Returns a timestamp larger than all earlier ones.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    async fn timestamp(&self) -> pd_client::Result<Timestamp>;
}

/// A timestamp source backed by PD.
pub struct PdTimestamps(pub Arc<dyn PdClient>);

#[async_trait]
impl TimestampSource for PdTimestamps {
    async fn timestamp(&self) -> pd_client::Result<Timestamp> {
        self.0.timestamp().await
    }
}

fn future_timestamp(ts: Timestamp) -> Error {
    Error::InvalidRequest(format!("timestamp {ts} is in the future"))
}

/// Allocates timestamps, validates the timestamps of clients, and raises `max_ts` accordingly.
pub struct StoreTimestamps {
    source: Arc<dyn TimestampSource>,
    pd_clock: PdClock,
    /// Holds `max_ts`.
    concurrency: ConcurrencyManager,
    /// For each region, the term and epoch version at which `max_ts` was raised above all reads served
    /// elsewhere.
    max_ts_synced: DashMap<RegionId, (u64, u64), ahash::RandomState>,
    /// The GC safe point. Versions needed only by earlier reads may be gone.
    safe_point: AtomicU64,
}

impl StoreTimestamps {
    pub(crate) fn new(source: Arc<dyn TimestampSource>, concurrency: ConcurrencyManager) -> Self {
        StoreTimestamps {
            source,
            pd_clock: PdClock::default(),
            concurrency,
            max_ts_synced: DashMap::default(),
            safe_point: AtomicU64::new(0),
        }
    }

    /// Allocates a fresh timestamp.
    ///
    /// # Errors
    ///
    /// Fails if PD is unavailable.
    pub async fn allocate(&self) -> pd_client::Result<Timestamp> {
        let ts = self.source.timestamp().await?;
        self.pd_clock.observe(ts);
        Ok(ts)
    }

    /// Returns an estimate of the physical time of PD's timestamps, or 0 before the first [`Self::allocate`].
    #[must_use]
    pub fn pd_now_ms(&self) -> u64 {
        self.pd_clock.now_ms()
    }

    /// Updates the estimate of PD's clock from a timestamp allocated elsewhere.
    #[cfg(test)]
    pub fn observe_pd_timestamp(&self, ts: Timestamp) {
        self.pd_clock.observe(ts);
    }

    /// Allocates a timestamp that a command requires. A failure becomes a retryable region error.
    pub(crate) async fn required_timestamp(&self) -> Result<Timestamp> {
        let failed = |e| errorpb::Error {
            message: format!("failed to get a timestamp from the placement driver: {e}"),
            stale_command: Some(errorpb::StaleCommand {}),
            ..errorpb::Error::default()
        };
        Ok(self.allocate().await.map_err(failed)?)
    }

    /// Returns the latest GC safe point known to this store.
    #[must_use]
    pub fn safe_point(&self) -> Timestamp {
        Timestamp(self.safe_point.load(Ordering::SeqCst))
    }

    /// Raises the GC safe point. It never decreases.
    pub fn raise_safe_point(&self, safe_point: Timestamp) {
        self.safe_point.fetch_max(safe_point.0, Ordering::SeqCst);
    }

    /// Validates the timestamp of a read or of a transaction's lock request against the GC safe point. A read
    /// must call this after taking its snapshot, because versions are only removed after the safe point is
    /// raised.
    ///
    /// # Errors
    ///
    /// Fails with `BelowSafePoint` if the versions at `ts` may be gone.
    pub fn check_safe_point(&self, ts: Timestamp) -> Result<()> {
        let safe_point = self.safe_point();
        if ts >= safe_point { Ok(()) } else { Err(Error::BelowSafePoint { ts, safe_point }) }
    }

    /// Raises `max_ts` to a client's timestamp, so that commit timestamps derived later on this store are
    /// larger.
    ///
    /// Future timestamps are rejected, because they would push commits into the future, where no reader sees
    /// them yet.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if `ts` is in the future, or with a region error if PD is unavailable.
    pub async fn observe_ts(&self, ts: Timestamp) -> Result<()> {
        if self.try_observe_ts(ts).is_ok() {
            return Ok(());
        }
        Box::pin(self.required_timestamp()).await?;
        self.try_observe_ts(ts).map_err(|_| future_timestamp(ts))
    }

    /// Like [`Self::observe_ts`], without asking PD.
    ///
    /// # Errors
    ///
    /// Fails with `MustWait` if `ts` is ahead of the estimate of PD's clock.
    pub fn try_observe_ts(&self, ts: Timestamp) -> Result<()> {
        if ts != Timestamp::MAX && ts > self.concurrency.max_ts() {
            if !self.pd_clock.has_reached(ts, CLOCK_TOLERANCE) {
                return Err(Error::MustWait);
            }
            self.concurrency.update_max_ts(ts);
        }
        Ok(())
    }

    /// Checks that PD has reached the timestamp of an untrusted caller. Unlike [`Self::observe_ts`], this
    /// trusts no estimate, so it asks PD unless the store has seen a later timestamp. It waits for a
    /// timestamp that is only slightly ahead, as a timestamp from the caller's own clock may be.
    ///
    /// # Errors
    ///
    /// Fails with `InvalidRequest` if `ts` is in the future, or with a region error if PD is unavailable.
    pub async fn check_issued(&self, ts: Timestamp) -> Result<()> {
        if ts == Timestamp::MAX || self.pd_clock.has_issued(ts) {
            return Ok(());
        }
        let mut now = self.required_timestamp().await?;
        let ahead = Duration::from_millis(ts.physical_ms().saturating_sub(now.physical_ms()) + 1);
        if ts > now && ahead <= CLOCK_TOLERANCE {
            tokio::time::sleep(ahead).await;
            now = self.required_timestamp().await?;
        }
        if ts <= now { Ok(()) } else { Err(future_timestamp(ts)) }
    }

    /// Raises `max_ts` above every read that an earlier leader of these keys served. Must be called, with a
    /// snapshot from the current term, before a commit timestamp is derived from `max_ts`.
    ///
    /// # Errors
    ///
    /// Fails with a region error if PD is unavailable.
    pub async fn sync_max_ts(&self, snapshot: &RegionSnapshot) -> Result<()> {
        let region = snapshot.region();
        let version = region.region_epoch.as_ref().map_or(0, |e| e.version);
        let leadership = (snapshot.term(), version);
        if self.max_ts_synced.get(&region.id()).is_some_and(|synced| *synced == leadership) {
            return Ok(());
        }
        let fresh_ts = self.required_timestamp().await?;
        self.concurrency.update_max_ts(fresh_ts);
        self.max_ts_synced.insert(region.id(), leadership);
        Ok(())
    }
}
