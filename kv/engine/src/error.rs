//! Storage engine errors.

use std::path::PathBuf;

/// Result type of the engine layer.
pub type Result<T> = std::result::Result<T, Error>;

/// A storage engine error. The store stops on any of them but `Lost`, and restarts if the error is
/// [repairable](Error::is_repairable).
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A file is corrupt. The message names the file.
    #[error("data corruption: {0}")]
    Corruption(String),
    /// The store has lost state that it had acknowledged. The message gives the evidence.
    #[error("the directory is an old copy: {0}")]
    Outdated(String),
    /// A read has touched keys that this replica no longer has.
    #[error("{what} was lost to a damaged file; {}", advice_on_loss(.what))]
    Lost {
        /// A description of the keys.
        what: String,
        /// Whether no other store has them.
        is_final: bool,
    },
    /// The directory is locked by another process.
    #[error("{dir} is in use by another process")]
    Locked {
        /// The store's directory.
        dir: PathBuf,
    },
    /// The master key or the key file does not fit the directory. This is never corruption.
    #[error(transparent)]
    Encryption(#[from] rutile_encryption::Error),
    /// A file system operation failed.
    #[error("{path}: {reason}")]
    Io {
        /// The affected path.
        path: PathBuf,
        /// The error message.
        reason: String,
    },
    /// Any other RocksDB error.
    #[error("storage engine: {0}")]
    Rocks(String),
    /// Any other raft-engine error.
    #[error("raft log: {0}")]
    RaftLog(String),
}

/// The description of lost keys that belong to the catalog.
pub(super) const CATALOG_KEYS: &str = "part of the catalog";

/// Returns what to do about lost keys. A node cannot start without the catalog, so `rutile doctor` cannot
/// help then.
fn advice_on_loss(what: &str) -> &'static str {
    match what {
        CATALOG_KEYS => "unless another node has an intact replica, restore a backup into an empty directory",
        _ => "`rutile doctor` names the tables and says how to restore them",
    }
}

impl Error {
    /// Wraps an I/O error on `path`.
    pub fn io(path: impl Into<PathBuf>, e: &std::io::Error) -> Self {
        Error::Io { path: path.into(), reason: e.to_string() }
    }

    /// Returns whether the next start of the store removes the cause, so that a restart cannot loop.
    #[must_use]
    pub fn is_repairable(&self) -> bool {
        match self {
            Error::Outdated(_) => true,
            // The salvage removes these files or copies the log, even if they then read well.
            Error::Corruption(text) => {
                !sst_numbers(text).is_empty()
                    || ["/raft/", "/raft:", "/snap/", "/import/"].iter().any(|dir| text.contains(dir))
            }
            _ => false,
        }
    }

    /// Classifies an error message of RocksDB. An SST file that is missing or unreadable is corrupt, whereas
    /// a lack of space or of file descriptors never is.
    pub(super) fn from_rocks_text(text: String) -> Self {
        let is_unreadable = text.contains("No such file") || text.contains("Input/output error");
        if text.starts_with("Corruption") || (is_unreadable && !sst_numbers(&text).is_empty()) {
            Error::Corruption(text)
        } else {
            Error::Rocks(text)
        }
    }
}

/// Returns the numbers of the RocksDB files that an error message names.
#[must_use]
pub fn sst_numbers(text: &str) -> Vec<u64> {
    let number = |(end, _): (usize, &str)| text[..end].rsplit_once('/')?.1.parse::<u64>().ok();
    text.match_indices(".sst").filter_map(number).collect()
}

impl From<rocksdb::Error> for Error {
    fn from(e: rocksdb::Error) -> Self {
        Error::from_rocks_text(e.into_string())
    }
}

impl From<raft_engine::Error> for Error {
    fn from(e: raft_engine::Error) -> Self {
        match e {
            raft_engine::Error::Corruption(message) => Error::Corruption(format!("raft log: {message}")),
            e => Error::RaftLog(e.to_string()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_catalog_needs_a_backup() {
        let message = |what: &str| Error::Lost { what: what.to_owned(), is_final: true }.to_string();
        assert!(message(CATALOG_KEYS).contains("restore a backup"));
        assert!(message("data of tables").contains("rutile doctor"));
    }

    #[test]
    fn only_damaged_files_count_as_corruption() {
        for (text, is_corruption) in [
            ("Corruption: block checksum mismatch in /d/db/000012.sst offset 0", true),
            ("IO error: No such file or directory: While open a file: /d/db/000012.sst", true),
            ("IO error: While pread offset 0 len 9: /d/db/000012.sst: Input/output error", true),
            ("IO error: While appending to file: /d/db/000012.sst: No space left on device", false),
            ("IO error: While open a file for random read: /d/db/000012.sst: Too many open files", false),
            ("IO error: While fsync: /d/db/MANIFEST-000005: Input/output error", false),
        ] {
            let error = Error::from_rocks_text(text.to_owned());
            assert_eq!(matches!(error, Error::Corruption(_)), is_corruption, "{text}");
        }
        assert_eq!(sst_numbers("/d/db/000012.sst, /d/snap/2_7_write.sst and /d/db/000345.sst"), [12, 345]);
    }
}
