//! PD error types.

use std::io;
use std::path::PathBuf;

/// Result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// A PD error. The `server` module converts these into client responses.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file system operation failed; nothing was acknowledged.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Another process uses the directory; stop it or choose another directory.
    #[error("data directory {} is in use by another process", path.display())]
    Locked {
        /// The directory.
        path: PathBuf,
    },
    /// A file is damaged, so the member cannot run.
    #[error(
        "{} is corrupt at offset {offset}: {reason}; if most other members are intact, replace this one \
         (docs/operating/runbooks.md#replace-a-node), and otherwise restore a backup",
        path.display()
    )]
    Corrupt {
        /// The corrupt file.
        path: PathBuf,
        /// Byte offset at which the corruption starts.
        offset: u64,
        /// Description of the corruption.
        reason: String,
    },
    /// The member has forgotten entries, and possibly votes, so it must never run under its Raft id again.
    #[error("the PD member lacks log entries that it has acknowledged, so it was started from an old copy")]
    Outdated,
    /// The master key or the key file does not fit the directory, whose files may well be intact.
    #[error(transparent)]
    Encryption(#[from] rutile_encryption::Error),
    /// The configuration is invalid.
    #[error("configuration: {0}")]
    Config(String),
    /// The other members rejected this member.
    #[error("refused by the other members: {0}")]
    Rejected(String),
    /// Another process of the cluster runs an incompatible release.
    #[error(transparent)]
    Incompatible(#[from] rutile_proto::release::IncompatibleRelease),
    /// This member is not the leader; retry on the leader.
    #[error("not leader")]
    NotLeader,
    /// No other member could pass a request on to a leader, for these reasons.
    #[error("no leader responds ({0})")]
    NoLeader(String),
    /// Raft rejected the proposal; nothing was written.
    #[error("raft: {0}")]
    Raft(#[from] raft::Error),
    /// The log failed or the member stopped during a write, which may or may not take effect.
    #[error("result undetermined: {0}")]
    Undetermined(String),
    /// The member is shutting down.
    #[error("the placement driver is stopping")]
    Stopping,
    /// The request is invalid. The message is returned to the client verbatim.
    #[error("{0}")]
    Invalid(String),
}

impl Error {
    /// Returns a closure that attaches `path` to an I/O error.
    pub(crate) fn io(path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Error {
        let path = path.into();
        move |source| Error::Io { path, source }
    }
}

impl From<Error> for tonic::Status {
    fn from(error: Error) -> Self {
        let text = error.to_string();
        match error {
            Error::NotLeader | Error::NoLeader(_) | Error::Stopping => tonic::Status::unavailable(text),
            Error::Invalid(_) | Error::Config(_) | Error::Rejected(_) | Error::Incompatible(_) => {
                tonic::Status::invalid_argument(text)
            }
            Error::Encryption(_) => tonic::Status::unknown(text),
            Error::Raft(_) | Error::Outdated => tonic::Status::unavailable(text),
            Error::Io { .. } | Error::Locked { .. } | Error::Corrupt { .. } | Error::Undetermined(_) => {
                tonic::Status::unknown(text)
            }
        }
    }
}
