//! Errors of keys and key files. Each is one line that says what to do, and none means that data is corrupt.

use std::path::{Path, PathBuf};

/// Result type of this crate.
pub type Result<T> = std::result::Result<T, Error>;

/// The reason why a key cannot be used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("cannot get the master key from {from}: {reason}")]
    Source { from: String, reason: String },
    #[error("{dir} is encrypted; name its master key with --encryption-key")]
    MissingKey { dir: PathBuf },
    #[error(
        "wrong master key: {dir} needs the key with id {needed}, but --encryption-key supplies {supplied}; \
         after a rotation, list the previous key below the new one"
    )]
    WrongKey { dir: PathBuf, needed: String, supplied: String },
    #[error("{dir} is not encrypted; convert it with `rutile encrypt`, or omit --encryption-key")]
    NotEncrypted { dir: PathBuf },
    #[error("{dir} is only partly encrypted; run `rutile encrypt` again to finish")]
    Converting { dir: PathBuf },
    #[error(
        "the key file {path} is damaged, missing or from another directory; restore it, or replace the node"
    )]
    DamagedKeyFile { path: PathBuf },
    #[error("{path}: {reason}")]
    Io { path: PathBuf, reason: String },
}

impl Error {
    pub(crate) fn io(path: &Path, error: &std::io::Error) -> Error {
        Error::Io { path: path.to_owned(), reason: error.to_string() }
    }
}
