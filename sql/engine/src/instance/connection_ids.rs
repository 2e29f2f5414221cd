//! Connection ids, which are unique in the cluster.
//!
//! ```text
//! | 0 | server number: 11 bits | proxied: 1 bit | counter: 19 bits |
//! ```
//!
//! An id fits the four bytes of the handshake, also for clients that read them as a signed integer. The
//! counter wraps around and skips the ids in use, so a server needs nothing from the cluster to accept a
//! connection. A [proxied](super::proxied) session keeps its id when it moves, so its server number means nothing.

use std::sync::atomic::{AtomicU64, Ordering};

use rutile_cluster::peers::SERVER_NUMBERS;

const IDS_PER_SERVER: u64 = (1 << 31) / SERVER_NUMBERS as u64;
/// Number of a server's ids for direct connections. As many for proxied sessions follow them.
const DIRECT_IDS: u64 = IDS_PER_SERVER / 2;
/// Number of ids in each of the blocks in which the latter are used.
pub(super) const PROXIED_BLOCK_IDS: u64 = 1 << 13;
pub(super) const PROXIED_BLOCKS: u64 = DIRECT_IDS / PROXIED_BLOCK_IDS;

/// Generates the connection ids of one server.
pub(super) struct ConnectionIds {
    first: u64,
    counter: AtomicU64,
    proxied_blocks: AtomicU64,
}

impl ConnectionIds {
    pub(super) fn new(server_number: u32) -> ConnectionIds {
        ConnectionIds {
            first: u64::from(server_number) * IDS_PER_SERVER,
            counter: AtomicU64::new(0),
            proxied_blocks: AtomicU64::new(0),
        }
    }

    /// Returns the next id that is neither 0 nor in use, if there is one.
    pub(super) fn next(&self, is_in_use: impl Fn(u64) -> bool) -> Option<u64> {
        let next = |_| self.first + self.counter.fetch_add(1, Ordering::Relaxed) % DIRECT_IDS;
        (0..DIRECT_IDS).map(next).find(|id| *id != 0 && !is_in_use(*id))
    }

    /// Returns the first id of the next block for proxied sessions.
    pub(super) fn next_proxied_block(&self) -> u64 {
        let block = self.proxied_blocks.fetch_add(1, Ordering::Relaxed) % PROXIED_BLOCKS;
        self.first + DIRECT_IDS + block * PROXIED_BLOCK_IDS
    }
}

/// Returns whether an id is one of a proxied session. Release 0.5 gives such ids to direct connections.
pub(super) fn is_proxied(id: u64) -> bool {
    server_number(id).is_some() && id % IDS_PER_SERVER >= DIRECT_IDS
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
        let last_direct = (1..DIRECT_IDS).filter_map(|_| ids.next(|_| false)).max().unwrap();
        let blocks: Vec<u64> = (0..=PROXIED_BLOCKS).map(|_| ids.next_proxied_block()).collect();
        assert_eq!((blocks[0], blocks.last()), (last_direct + 1, Some(&blocks[0])));
        assert!(!is_proxied(last_direct) && is_proxied(blocks[0]));
        let last = blocks.iter().max().unwrap() + PROXIED_BLOCK_IDS - 1;
        assert_eq!(last, i32::MAX as u64);
        assert_eq!([first, last, last + 1].map(server_number), [Some(2047), Some(2047), None]);
        assert_eq!(ids.next(|id| id == first), Some(first + 1));
        assert_eq!(ids.next(|_| true), None);
    }
}
