//! BACKUP and RESTORE.

use super::{Expr, Ident, ObjectName};

/// `BACKUP … TO url …`, `RESTORE … FROM url …`
#[derive(Debug, Clone, PartialEq)]
pub struct Backup {
    pub verb: BackupVerb,
    pub of: BackupOf,
    pub url: String,
    pub options: BackupOptions,
}

#[derive(Debug, Clone, PartialEq)]
pub enum BackupVerb {
    Take(BackupKind),
    /// `BACKUP STOP url`
    Stop,
    /// `… [AS name] FROM url [AS OF TIMESTAMP time]`
    Restore {
        renamed: Option<ObjectName>,
        as_of: Option<Box<Expr>>,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupKind {
    Full,
    /// What has changed since the last one at that place.
    Incremental,
    /// The same, and from then on every change.
    Continuous,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupOf {
    /// `DATABASE *`
    Everything,
    Databases(Vec<Ident>),
    Tables(Vec<ObjectName>),
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupOptions {
    /// `RATE_LIMIT = n MB/SECOND`
    pub mb_per_s: Option<u64>,
    pub concurrency: Option<u64>,
    /// `ENCRYPTION_PASSWORD = text`
    pub password: Option<String>,
    /// `KEEP_VERSIONS = n HOUR`: for the next incremental backup.
    pub keep_hours: Option<u64>,
    /// `WITHOUT LOG`: no further than the last full or incremental backup.
    pub without_log: bool,
}
