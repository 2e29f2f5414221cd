//! The client's check of the GC safe point. TiKV serves a read below the safe point without the versions that
//! it has removed, and leaves it to clients to discard the result. Rutile's stores refuse such reads
//! themselves.
//!
//! A read was complete if the safe point has not passed its timestamp *after* the response has arrived. PD
//! can always tell. To save that request, the client's service safe point serves as a lease: until it
//! expires, the safe point cannot pass it.

use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rutile_proto::ids::Timestamp;

use crate::error::Result;
use crate::pd_client::PdClient;

/// The guarantee of a client's service safe point.
#[derive(Default)]
pub(crate) struct SafePointLease(Mutex<LeaseState>);

#[derive(Default)]
struct LeaseState {
    /// The lowest protected timestamp. It is at least every safe point that the client has sent to PD,
    /// because any of them may have let GC advance.
    floor: Timestamp,
    /// The end of the lease on both clocks, because the monotonic clock may stop while the machine is
    /// suspended.
    until: Option<(Instant, SystemTime)>,
}

impl SafePointLease {
    /// Returns whether the lease guarantees that the safe point has not passed `ts`.
    pub(super) fn covers(&self, ts: Timestamp) -> bool {
        let state = self.0.lock();
        ts >= state.floor
            && state.until.is_some_and(|(instant, time)| Instant::now() < instant && SystemTime::now() < time)
    }

    /// Returns the lowest protected timestamp.
    pub(crate) fn floor(&self) -> Timestamp {
        self.0.lock().floor
    }

    fn raise_floor(&self, ts: Timestamp) {
        let mut state = self.0.lock();
        state.floor = state.floor.max(ts);
    }

    /// Registers or renews the client's service safe point at `ts`, or as low as PD still allows.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable or rejects a request.
    pub async fn hold(&self, pd: &PdClient, service: &str, ttl_s: u32, mut ts: Timestamp) -> Result<()> {
        // PD counts whole seconds, on a clock that may jump.
        let duration = Duration::from_secs(ttl_s.saturating_sub(1).into()) / 2;
        let until = (Instant::now() + duration, SystemTime::now() + duration);
        loop {
            self.raise_floor(ts);
            let smallest = pd.update_service_safe_point(service, ttl_s.into(), ts).await?;
            if smallest <= ts {
                break;
            }
            // PD has refused `ts`, because another safe point is already later. The client's later timestamps
            // still need protection.
            ts = smallest;
        }
        self.raise_floor(pd.gc_safe_point().await?);
        self.0.lock().until = Some(until);
        Ok(())
    }

    /// Removes the client's service safe point.
    ///
    /// # Errors
    ///
    /// Returns `Error::Pd` if PD stays unreachable or rejects the request.
    pub async fn release(&self, pd: &PdClient, service: &str) -> Result<()> {
        self.0.lock().until = None;
        pd.update_service_safe_point(service, 0, Timestamp::ZERO).await.map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_covers_timestamps_from_its_floor_until_either_clock_ends_it() {
        let lease = SafePointLease::default();
        let hour = Duration::from_secs(3600);
        let covers = |until, ts| {
            lease.0.lock().until = until;
            lease.covers(Timestamp(ts))
        };
        lease.raise_floor(Timestamp(20));
        lease.raise_floor(Timestamp(10));
        let instant = Instant::now();
        let time = SystemTime::now();
        assert!(covers(Some((instant + hour, time + hour)), 20));
        assert!(!covers(Some((instant + hour, time + hour)), 19));
        assert!(!covers(Some((instant, time + hour)), 20));
        assert!(!covers(Some((instant + hour, time - hour)), 20));
        assert!(!covers(None, 20));
    }
}
