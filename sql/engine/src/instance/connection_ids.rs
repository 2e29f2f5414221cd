//! Connection ids, which are unique in the cluster.
//!
//! ```text
//! | 0 | server number: 11 bits | counter: 20 bits |
//! ```
//!
//! An id fits the four bytes of the handshake, also for clients that read them as a signed integer. The
//! counter wraps around and skips the ids in use, so a server needs nothing from the cluster to accept a
//! connection.

use std::sync::atomic::{AtomicU64, Ordering};

use rutile_cluster::peers::SERVER_NUMBERS;

const IDS_PER_SERVER: u64 = (1 << 31) / SERVER_NUMBERS as u64;

/// Generates the connection ids of one server.
pub(super) struct ConnectionIds {
    first: u64,
    counter: AtomicU64,
}

impl ConnectionIds {
    pub(super) fn new(server_number: u32) -> ConnectionIds {
        ConnectionIds { first: u64::from(server_number) * IDS_PER_SERVER, counter: AtomicU64::new(0) }
    }

    /// Returns the next id that is neither 0 nor in use, if there is one.
    pub(super) fn next(&self, is_in_use: impl Fn(u64) -> bool) -> Option<u64> {
        let next = |_| self.first + self.counter.fetch_add(1, Ordering::Relaxed) % IDS_PER_SERVER;
        (0..IDS_PER_SERVER).map(next).find(|id| *id != 0 && !is_in_use(*id))
    }
}

/// Returns the number of the server that may have issued a connection id.
pub(super) fn server_number(id: u64) -> Option<u32> {
    u32::try_from(id / IDS_PER_SERVER).ok().filter(|number| *number < SERVER_NUMBERS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_wraps_around_within_the_servers_range_and_skips_ids_in_use() {
        assert_eq!(ConnectionIds::new(0).next(|_| false), Some(1));
        let ids = ConnectionIds::new(SERVER_NUMBERS - 1);
        let first = ids.next(|_| false).unwrap();
        let last = (1..IDS_PER_SERVER).filter_map(|_| ids.next(|_| false)).max().unwrap();
        assert_eq!(last, i32::MAX as u64);
        assert_eq!([first, last, last + 1].map(server_number), [Some(2047), Some(2047), None]);
        assert_eq!(ids.next(|id| id == first), Some(first + 1));
        assert_eq!(ids.next(|_| true), None);
    }
}
