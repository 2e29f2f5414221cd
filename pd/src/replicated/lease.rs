//! The leader lease: the period during which no other member can become the leader.
//!
//! A follower does not vote for one election timeout after hearing from the leader. A heartbeat acknowledged
//! by a quorum therefore guarantees leadership for slightly less than that timeout, measured from when it was
//! sent. Members may have different timeouts, so each reports its own, and the leader uses the shortest.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::ELECTION_TICKS;

/// Lease expiry of a sole voter, whose leadership cannot change.
const FOREVER: u64 = u64::MAX;

/// The leader lease, renewed by the Raft thread and checked by request handlers.
#[derive(Debug)]
pub struct LeaderLease {
    base: Instant,
    term: AtomicU64,
    /// Expiry in microseconds after `base`, or 0 if no lease is held. Written after `term` and read before
    /// it, so that a reader never attributes a new lease to an old term.
    until_us: AtomicU64,
}

impl LeaderLease {
    /// Creates a lease that is not yet held.
    pub fn new() -> Self {
        let term = AtomicU64::new(0);
        let until_us = AtomicU64::new(0);
        LeaderLease { base: Instant::now(), term, until_us }
    }

    /// Renews the lease after a quorum acknowledged, in `term`, a heartbeat sent at `sent`.
    /// `election_timeout` is the shortest among the members.
    pub fn renew(&self, term: u64, sent: Instant, election_timeout: Duration) {
        // Subtract two ticks because followers count ticks rather than time, and 10% for clock drift.
        let duration = election_timeout / ELECTION_TICKS as u32 * (ELECTION_TICKS as u32 - 2) * 9 / 10;
        self.set(term, (sent + duration).saturating_duration_since(self.base).as_micros() as u64);
    }

    /// Holds the lease in `term` until it is renewed or expired. Only the sole voter may do this.
    pub fn hold(&self, term: u64) {
        self.set(term, FOREVER);
    }

    fn set(&self, term: u64, until_us: u64) {
        let previous = self.term.load(Ordering::Relaxed);
        assert!(previous <= term, "the lease goes back from term {previous} to term {term}");
        if previous != term {
            self.until_us.store(0, Ordering::Release);
            self.term.store(term, Ordering::Release);
        }
        self.until_us.store(until_us, Ordering::Release);
    }

    /// Expires the lease immediately.
    pub fn expire(&self) {
        self.until_us.store(0, Ordering::Release);
    }

    /// Returns whether the lease is currently held in `term`.
    pub fn holds(&self, term: u64) -> bool {
        let until_us = self.until_us.load(Ordering::Acquire);
        if term == 0 || self.term.load(Ordering::Acquire) != term {
            return false;
        }
        until_us == FOREVER || (self.base.elapsed().as_micros() as u64) < until_us
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_is_bound_to_its_term_and_expires() {
        let lease = LeaderLease::new();
        let timeout = Duration::from_secs(60);
        assert!(!lease.holds(0) && !lease.holds(2));
        lease.renew(2, Instant::now(), timeout);
        assert!(lease.holds(2) && !lease.holds(1) && !lease.holds(3));
        lease.expire();
        assert!(!lease.holds(2));
        lease.renew(3, Instant::now().checked_sub(Duration::from_secs(61)).unwrap(), timeout);
        assert!(!lease.holds(3), "sent too long ago");
        let sole_voter = LeaderLease::new();
        sole_voter.hold(4);
        assert!(sole_voter.holds(4));
        sole_voter.renew(4, Instant::now(), Duration::ZERO);
        assert!(!sole_voter.holds(4), "the lease is limited once there are other voters");
    }
}
