//! Counts the sequential waits of a statement for other processes.
//!
//! The count is a logical clock: a response advances it to one more than it was when the request was sent.
//! Requests that are in flight together therefore count once, whichever threads send them.

use std::sync::atomic::{AtomicU64, Ordering};

/// The number of a statement in the upper half, and its round trips in the lower.
#[derive(Default)]
pub(super) struct RoundTripClock(AtomicU64);

impl RoundTripClock {
    pub(super) fn begin_statement(&self) {
        self.0.store((self.now() | u64::from(u32::MAX)).wrapping_add(1), Ordering::Relaxed);
    }

    pub(super) fn count(&self) -> u64 {
        self.now() & u64::from(u32::MAX)
    }

    pub(super) fn now(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts a response, unless its request belongs to another statement.
    pub(super) fn receive(&self, sent: u64) {
        if sent >> u32::BITS == self.now() >> u32::BITS {
            self.0.fetch_max(sent.wrapping_add(1), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_sequential_requests_of_the_statement_add_up() {
        let clock = RoundTripClock::default();
        clock.begin_statement();
        let first = clock.now();
        let parallel = clock.now();
        clock.receive(first);
        let second = clock.now();
        clock.receive(parallel);
        assert_eq!(clock.count(), 1);
        clock.receive(second);
        assert_eq!(clock.count(), 2);
        let late = clock.now();
        clock.begin_statement();
        clock.receive(late);
        assert_eq!(clock.count(), 0);
    }
}
