//! The size and the free space of a file system.

use std::io;
use std::path::Path;

/// The capacity of a file system at one moment.
#[derive(Debug, Clone, Copy)]
pub struct DiskSpace {
    pub total_bytes: u64,
    /// The free space that an unprivileged process can use. It excludes the blocks that are reserved for
    /// root.
    pub available_bytes: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `path`.
    ///
    /// # Errors
    ///
    /// Fails if `path` does not exist or cannot be reached.
    pub fn of(path: &Path) -> io::Result<DiskSpace> {
        let statistics = nix::sys::statvfs::statvfs(path)?;
        let block_bytes = statistics.fragment_size();
        Ok(DiskSpace {
            total_bytes: statistics.blocks() * block_bytes,
            available_bytes: statistics.blocks_available() * block_bytes,
        })
    }
}
