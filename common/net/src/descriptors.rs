//! The division of the process's file descriptors. No port may take the descriptors that storage needs,
//! because a store that cannot open its log must stop.
//!
//! | User | Share |
//! |---|---|
//! | MySQL port | 3/8 |
//! | Each other port, of which a node has four | 1/16 |
//! | SST files | 3/16 |
//! | Raft log, spill files and outgoing connections | The rest |

use std::sync::LazyLock;

/// Returns the soft limit on open files, if the operating system reports one.
pub(crate) fn limit() -> Option<u64> {
    let limits = std::fs::read_to_string("/proc/self/limits").ok()?;
    limits
        .lines()
        .find_map(|line| line.strip_prefix("Max open files"))?
        .split_whitespace()
        .next()?
        .parse()
        .ok()
}

fn sixteenths(count: usize) -> usize {
    static LIMIT: LazyLock<usize> = LazyLock::new(|| limit().map_or(1 << 20, |limit| limit as usize));
    (*LIMIT / 16).max(1) * count
}

/// Returns the maximum number of connections to the MySQL port.
#[must_use]
pub fn for_mysql_port() -> usize {
    sixteenths(6)
}

/// Returns the maximum number of clients of a proxy. Each needs a second descriptor for its node, and some a
/// third while they move.
#[must_use]
pub fn for_proxy_clients() -> usize {
    sixteenths(6)
}

/// Returns the maximum number of connections to a gRPC or HTTP port.
pub(crate) fn for_port() -> usize {
    sixteenths(1)
}

/// Returns the maximum number of SST files that are kept open.
#[must_use]
pub fn for_sst_files() -> usize {
    sixteenths(3)
}
