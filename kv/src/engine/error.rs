//! Storage engine errors.

use std::path::PathBuf;

/// Result type of the engine layer.
pub type Result<T> = std::result::Result<T, Error>;

/// A storage engine error. None is retryable; the store stops on any of them.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// A file is corrupt. The message names the file.
    #[error("data corruption: {0}")]
    Corruption(String),
    /// The directory is locked by another process.
    #[error("{dir} is in use by another process")]
    Locked {
        /// The store's directory.
        dir: PathBuf,
    },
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

impl Error {
    /// Wraps an I/O error on `path`.
    pub fn io(path: impl Into<PathBuf>, e: &std::io::Error) -> Self {
        Error::Io { path: path.into(), reason: e.to_string() }
    }
}

impl From<rocksdb::Error> for Error {
    fn from(e: rocksdb::Error) -> Self {
        match e.kind() {
            rocksdb::ErrorKind::Corruption => Error::Corruption(e.into_string()),
            _ => Error::Rocks(e.into_string()),
        }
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
