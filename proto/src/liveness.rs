//! Liveness leases, with which PD tells the SQL servers which of them have failed.
//!
//! Each server renews one lease, and its locks name that lease. Others may remove the locks of a lease that
//! has ended. That is all that a lease decides, so the [`Keeper`] needs no durable state, and a lease resumes
//! if its owner is heard again. The owner's commits find out which locks were removed.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::ids::{LeaseId, Timestamp};
use crate::pdpb::{RenewLeaseRequest, RenewLeaseResponse};

/// Time after its last renewal at which a lease ends.
pub const LEASE_DURATION: Duration = Duration::from_millis(2500);
/// Interval between renewals.
pub const RENEW_INTERVAL: Duration = Duration::from_millis(250);
/// Time for which a process must have waited for its disk before it counts as stalled, and others take over
/// its work.
pub const STALL: Duration = Duration::from_secs(3);
/// The wait for its disk from which a process takes the precautions that cost little if the disk responds
/// soon.
pub const STALL_SUSPECTED: Duration = Duration::from_secs(1);
/// The most that a gap between two requests counts towards the age of the leases. In a longer gap not even
/// the next caller has reached the keeper, so the keeper was probably unavailable.
const GAP_MAX: Duration = Duration::from_millis(500);

/// The leases that one PD leader has seen in its term.
#[derive(Debug, Default)]
pub struct Keeper {
    /// The time of the last request, since the start of the term.
    last_request: Duration,
    /// The time for which the keeper has been available in this term.
    available: Duration,
    leases: BTreeMap<LeaseId, Lease>,
}

#[derive(Debug)]
struct Lease {
    /// The value of [`Keeper::available`] at which the lease ends.
    ends_at: Duration,
    predecessor: LeaseId,
}

impl Keeper {
    /// Renews a lease and reports on all leases. `elapsed` is the monotonic time since the start of the term,
    /// and `now` a fresh timestamp.
    pub fn renew(
        &mut self,
        request: &RenewLeaseRequest,
        elapsed: Duration,
        now: Timestamp,
    ) -> RenewLeaseResponse {
        self.available += elapsed.saturating_sub(self.last_request).min(GAP_MAX);
        self.last_request = self.last_request.max(elapsed);
        let lease = Lease { ends_at: self.available + LEASE_DURATION, predecessor: request.predecessor_id() };
        self.leases.insert(request.lease_id(), lease);
        self.leases.retain(|_, lease| lease.ends_at > self.available);
        // An id is a timestamp. A young one may be missing because its first renewal is still on its way.
        let old = Timestamp::compose(now.physical_ms().saturating_sub(LEASE_DURATION.as_millis() as u64), 0);
        let predecessors = self.leases.values().filter_map(|lease| lease.predecessor.if_set());
        RenewLeaseResponse {
            header: None,
            live_ids: self.leases.keys().map(|id| id.get()).collect(),
            complete_below_id: if self.available >= LEASE_DURATION { old.0 } else { 0 },
            succeeded_ids: predecessors.map(LeaseId::get).collect(),
        }
    }
}

impl RenewLeaseResponse {
    /// Returns whether the response reports that a lease has ended.
    #[must_use]
    pub fn has_ended(&self, lease: LeaseId) -> bool {
        let id = lease.get();
        self.succeeded_ids.contains(&id) || (id < self.complete_below_id && !self.live_ids.contains(&id))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: LeaseId = LeaseId(1);
    const B: LeaseId = LeaseId(2);

    fn renew(keeper: &mut Keeper, lease: LeaseId, at_ms: u64) -> RenewLeaseResponse {
        let request = RenewLeaseRequest { lease_id: lease.get(), ..Default::default() };
        keeper.renew(&request, Duration::from_millis(at_ms), Timestamp::compose(100_000 + at_ms, 0))
    }

    /// Renews `A` from `from_ms` on, and returns the time at which `lease` is first reported as ended.
    fn end_of(keeper: &mut Keeper, lease: LeaseId, from_ms: u64) -> Option<u64> {
        (from_ms..from_ms + 10_000).step_by(250).find(|at_ms| renew(keeper, A, *at_ms).has_ended(lease))
    }

    #[test]
    fn lease_ends_without_renewals_and_resumes_with_one() {
        let mut keeper = Keeper::default();
        renew(&mut keeper, B, 250);
        assert_eq!(end_of(&mut keeper, B, 250), Some(2750));
        assert!(!renew(&mut keeper, B, 3000).has_ended(B));
        assert_eq!(end_of(&mut keeper, A, 3000), None);
    }

    #[test]
    fn new_keeper_gives_unknown_leases_their_whole_duration() {
        assert_eq!(end_of(&mut Keeper::default(), B, 0), Some(2500));
    }

    #[test]
    fn time_in_which_the_keeper_is_unavailable_does_not_count() {
        let mut keeper = Keeper::default();
        renew(&mut keeper, B, 0);
        assert_eq!(end_of(&mut keeper, B, 60_000), Some(62_000));
    }

    #[test]
    fn young_lease_has_not_ended_before_its_first_renewal() {
        let mut keeper = Keeper::default();
        let young = LeaseId(Timestamp::compose(105_000, 0).0);
        assert_eq!(end_of(&mut keeper, young, 0), Some(7750));
    }

    #[test]
    fn successor_ends_a_lease_at_once_despite_late_renewals() {
        let mut keeper = Keeper::default();
        let request = RenewLeaseRequest { lease_id: 3, predecessor_id: B.get(), ..Default::default() };
        assert!(keeper.renew(&request, Duration::ZERO, Timestamp::compose(100_000, 0)).has_ended(B));
        renew(&mut keeper, B, 10);
        assert!(renew(&mut keeper, A, 20).has_ended(B));
    }
}
