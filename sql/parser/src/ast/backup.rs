//! BACKUP, RESTORE and EXPORT.

use super::{Expr, Ident, ObjectName};

/// `BACKUP … TO url …`, `RESTORE … FROM url …`, `EXPORT … TO url …`
#[derive(Debug, Clone, PartialEq)]
pub struct Backup {
    pub action: BackupAction,
    pub objects: BackupObjects,
    pub url: String,
    pub options: BackupOptions,
}

/// The operation of a BACKUP, RESTORE or EXPORT statement.
#[derive(Debug, Clone, PartialEq)]
pub enum BackupAction {
    Create(BackupKind),
    /// `BACKUP STOP url`
    Stop,
    /// `BACKUP LIST url [ENCRYPTION_PASSWORD = text]`
    List,
    /// `… [AS name] FROM url [AS OF TIMESTAMP time]`
    Restore {
        renamed: Option<ObjectName>,
        as_of: Option<Box<Expr>>,
    },
    /// `… TO url [FORMAT = PARQUET] [AS OF TIMESTAMP time]`
    Export {
        as_of: Option<Box<Expr>>,
    },
}

/// The kind of backup to create.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupKind {
    Full,
    /// The changes since the last backup at the same URL.
    Incremental,
    /// An incremental backup, followed by a continuous log of all later changes.
    Continuous,
}

/// The objects to back up, restore or export.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BackupObjects {
    /// `DATABASE *`
    AllDatabases,
    Databases(Vec<Ident>),
    Tables(Vec<ObjectName>),
}

/// Options of BACKUP, RESTORE and EXPORT.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupOptions {
    /// `RATE_LIMIT = n MB/SECOND`
    pub mb_per_s: Option<u64>,
    pub concurrency: Option<u64>,
    /// `ENCRYPTION_PASSWORD = text`
    pub password: Option<String>,
    /// `KEEP_VERSIONS = n HOUR`: how long to retain old versions for the next incremental backup.
    pub keep_hours: Option<u64>,
    /// `EVERY n unit`: repeat the backup at this interval.
    pub every_s: Option<u64>,
    /// `FULL EVERY n unit`: the interval between the full backups of a schedule or a log.
    pub full_every_s: Option<u64>,
    /// `RETENTION = n unit`: delete what is not needed to restore the times within this period.
    pub retention_s: Option<u64>,
    /// `WITHOUT LOG`: restore only up to the last full or incremental backup.
    pub without_log: bool,
    /// `IGNORE_LOWER_CASE_TABLE_NAMES`: restore although the backup's setting differs from the cluster's.
    pub ignores_name_case: bool,
    /// `KEEP_EVENTS_ENABLED`: let the restored events run, although the backup is of another cluster.
    pub keeps_events_enabled: bool,
    /// `DATES_AS_TEXT`: export DATE, DATETIME and TIMESTAMP columns as text.
    pub dates_as_text: bool,
}
