//! GC, transaction and service safe points.
//!
//! Versions older than the GC safe point may be collected, and transactions older than the transaction safe
//! point are rejected. Both only increase. Services such as backups and change feeds hold them back with a
//! service safe point that has a TTL.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use rutile_proto::ids::Timestamp;
use rutile_proto::pdpb::ServiceHold;
use tokio::sync::Mutex;

use crate::error::{Error, Result};
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;

const GC_KEY: &[u8] = b"gc/safe_point";
const TXN_KEY: &[u8] = b"gc/txn_safe_point";
const SERVICE_PREFIX: &[u8] = b"gc/service/";
/// Service id of the GC worker, which always has a safe point.
const GC_WORKER: &[u8] = b"gc_worker";

/// A safe point registered by a service to hold back GC.
#[derive(Clone, PartialEq, prost::Message)]
pub struct ServiceSafePoint {
    /// Name of the service.
    #[prost(bytes = "bytes", tag = "1")]
    pub service_id: Bytes,
    /// Expiry time, in seconds of [running time](crate::tso::Tso::running_ms). It is not a date.
    #[prost(int64, tag = "2")]
    pub expires_at_s: i64,
    /// Snapshots at or above this timestamp must remain readable.
    #[prost(uint64, tag = "3")]
    pub safe_point: u64,
}

/// All safe points of the cluster.
pub struct SafePoints {
    store: Arc<ReplicatedStore>,
    write_lock: Mutex<()>,
}

/// Result of advancing the transaction safe point.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdvanceResult {
    /// The previous safe point.
    pub old: u64,
    /// The current safe point.
    pub new: u64,
    /// The service that limited the advance, or empty if there was none.
    pub blocker: String,
}

impl SafePoints {
    /// Creates the safe point manager on top of the replicated store.
    #[must_use]
    pub fn new(store: Arc<ReplicatedStore>) -> Self {
        SafePoints { store, write_lock: Mutex::new(()) }
    }

    /// Returns the GC safe point.
    #[must_use]
    pub fn gc(&self) -> u64 {
        self.store.system_get_u64(GC_KEY)
    }

    /// Returns the transaction safe point, which is never below the GC safe point.
    #[must_use]
    pub fn txn(&self) -> u64 {
        self.store.system_get_u64(TXN_KEY).max(self.gc())
    }

    /// Advances the GC safe point and returns its current value. A value above `now`, a fresh timestamp, is
    /// ignored, because the safe point never decreases and all reads would fail until that time.
    ///
    /// # Errors
    ///
    /// Fails if the update cannot be replicated.
    pub async fn update_gc(&self, safe_point: u64, now: Timestamp) -> Result<u64> {
        let _guard = self.write_lock.lock().await;
        let old = self.gc();
        if safe_point <= old || safe_point > now.0 {
            return Ok(old);
        }
        self.put(GC_KEY, safe_point).await?;
        Ok(safe_point)
    }

    /// Advances the transaction safe point toward `target`, limited by the service safe points.
    ///
    /// # Errors
    ///
    /// Returns `Error::Invalid` if `target` is above `now` or below the current value. Also fails if the
    /// update cannot be replicated.
    pub async fn advance_txn(&self, target: u64, now: Timestamp, now_s: i64) -> Result<AdvanceResult> {
        let _guard = self.write_lock.lock().await;
        let old = self.txn();
        if target > now.0 {
            return Err(Error::Invalid(format!("the txn safe point {target} is in the future")));
        }
        if target < old {
            return Err(Error::Invalid(format!("the txn safe point cannot go back from {old} to {target}")));
        }
        let blocking_service = self
            .services(now_s)
            .into_iter()
            .filter(|service| service.service_id.as_ref() != GC_WORKER && service.safe_point < target)
            .min_by_key(|service| service.safe_point);
        let (new, blocker) = match blocking_service {
            Some(service) => {
                let name = String::from_utf8_lossy(&service.service_id).into_owned();
                (service.safe_point.max(old), format!("service {name} holds {}", service.safe_point))
            }
            None => (target, String::new()),
        };
        if new > old {
            self.put(TXN_KEY, new).await?;
        }
        Ok(AdvanceResult { old, new, blocker })
    }

    /// Registers, renews or removes (`ttl_s` ≤ 0) a service safe point, and returns the minimum service safe
    /// point. A new service is not registered if its safe point is below that minimum.
    ///
    /// # Errors
    ///
    /// Fails if the update cannot be replicated.
    pub async fn update_service(
        &self,
        id: Bytes,
        ttl_s: i64,
        safe_point: u64,
        now_s: i64,
    ) -> Result<ServiceSafePoint> {
        let _guard = self.write_lock.lock().await;
        let key = [SERVICE_PREFIX, &id].concat();
        if ttl_s <= 0 {
            self.store.write_system(SystemBatch::default().delete(key)).await?;
        } else {
            let smallest = self.min_service_safe_point(now_s);
            let registered = self.services(now_s).iter().any(|service| service.service_id == id);
            if safe_point >= smallest.safe_point || (registered && safe_point >= self.gc()) {
                let expires_at_s = now_s.saturating_add(ttl_s);
                let record = ServiceSafePoint { service_id: id, expires_at_s, safe_point };
                self.store.write_system(SystemBatch::default().put(key, record.encode_to_vec())).await?;
            }
        }
        Ok(self.min_service_safe_point(now_s))
    }

    /// Returns the service safe points that have not expired.
    #[must_use]
    pub fn services(&self, now_s: i64) -> Vec<ServiceSafePoint> {
        let records = self.store.read().system_scan(SERVICE_PREFIX);
        records
            .into_iter()
            .filter_map(|(_, value)| ServiceSafePoint::decode(value).ok())
            .filter(|service| service.expires_at_s > now_s)
            .collect()
    }

    /// Returns the service safe points that hold GC back, which are all but the GC worker's own.
    #[must_use]
    pub fn holds(&self, now_s: i64) -> Vec<ServiceHold> {
        let hold = |service: ServiceSafePoint| ServiceHold {
            service_id: service.service_id,
            safe_point: service.safe_point,
            ttl: service.expires_at_s.saturating_sub(now_s),
        };
        let services = self.services(now_s).into_iter();
        services.filter(|service| service.service_id.as_ref() != GC_WORKER).map(hold).collect()
    }

    fn min_service_safe_point(&self, now_s: i64) -> ServiceSafePoint {
        let worker = || ServiceSafePoint {
            service_id: Bytes::from_static(GC_WORKER),
            expires_at_s: i64::MAX,
            safe_point: self.gc(),
        };
        let mut services = self.services(now_s);
        if !services.iter().any(|service| service.service_id.as_ref() == GC_WORKER) {
            services.push(worker());
        }
        services.into_iter().min_by_key(|service| service.safe_point).unwrap_or_else(worker)
    }

    async fn put(&self, key: &'static [u8], value: u64) -> Result<()> {
        self.store.write_system(SystemBatch::default().put(key, value.to_be_bytes().to_vec())).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn safe_points_are_monotonic_and_blocked_by_services() {
        let dir = tempfile::tempdir().unwrap();
        let points = SafePoints::new(Arc::new(ReplicatedStore::open(dir.path(), 1 << 20).unwrap()));
        let now = Timestamp(100);
        assert_eq!(points.update_gc(10, now).await.unwrap(), 10);
        assert_eq!(points.update_gc(5, now).await.unwrap(), 10);
        assert_eq!(
            points.update_gc(101, now).await.unwrap(),
            10,
            "a future safe point would block all reads"
        );
        assert!(points.advance_txn(u64::MAX, now, 1000).await.is_err());
        assert_eq!(points.txn(), 10);

        let smallest = points.update_service("br".into(), 60, 20, 1000).await.unwrap();
        assert_eq!((smallest.service_id.as_ref(), smallest.safe_point), (GC_WORKER, 10));
        let advanced = points.advance_txn(30, now, 1001).await.unwrap();
        assert_eq!((advanced.old, advanced.new), (10, 20));
        assert!(advanced.blocker.contains("br"));
        assert_eq!(points.advance_txn(30, now, 2000).await.unwrap().new, 30, "the service expired");
        assert!(points.advance_txn(29, now, 2000).await.is_err());

        points.update_service("br".into(), 60, 40, 2000).await.unwrap();
        points.update_service("br".into(), 0, 0, 2000).await.unwrap();
        assert!(points.services(2000).is_empty());
        points.update_service("late".into(), 60, 3, 2000).await.unwrap();
        assert!(points.services(2000).is_empty(), "below the smallest safe point: not registered");
    }
}
