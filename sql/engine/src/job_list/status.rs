//! The status of a job of any kind, as SHOW JOBS, the console and `rutile doctor` show it.

use serde::{Deserialize, Serialize};

/// The kind of a job, as users know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JobType {
    SchemaChange,
    Clone,
    Backup,
    Restore,
    Import,
    Export,
    RowExpiry,
    Statistics,
    Binlog,
    Replication,
}

impl JobType {
    /// Returns the value of the `Kind` column.
    pub fn name(self) -> &'static str {
        match self {
            JobType::SchemaChange => "schema change",
            JobType::Clone => "clone",
            JobType::Backup => "backup",
            JobType::Restore => "restore",
            JobType::Import => "import",
            JobType::Export => "export",
            JobType::RowExpiry => "row expiry",
            JobType::Statistics => "statistics",
            JobType::Binlog => "binlog",
            JobType::Replication => "replication",
        }
    }
}

/// The state of a job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    /// The job waits for another change of its table.
    Queued,
    Running,
    /// The job has failed, and will try again by itself.
    Retrying,
    /// The job waits for its next run.
    Scheduled,
    /// The job waits until a user resumes or enables it.
    Paused,
    RollingBack,
    /// An error has stopped the job until a user starts it again.
    Stopped,
    Done,
    Failed,
    Cancelled,
    /// The job ran as a part of a statement or command that has vanished.
    Interrupted,
}

impl Phase {
    /// Returns the value of the `State` column.
    pub fn name(self) -> &'static str {
        match self {
            Phase::Queued => "queued",
            Phase::Running => "running",
            Phase::Retrying => "retrying",
            Phase::Scheduled => "scheduled",
            Phase::Paused => "paused",
            Phase::RollingBack => "rolling back",
            Phase::Stopped => "stopped",
            Phase::Done => "done",
            Phase::Failed => "failed",
            Phase::Cancelled => "cancelled",
            Phase::Interrupted => "interrupted",
        }
    }

    /// Returns whether the job is history.
    pub fn has_ended(self) -> bool {
        matches!(self, Phase::Done | Phase::Failed | Phase::Cancelled | Phase::Interrupted)
    }
}

/// One row of SHOW JOBS. It holds no statement text, URL with credentials, password or key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JobStatus {
    pub kind: JobType,
    /// The ID of a schema change or clone, which the ADMIN statements for DDL jobs take.
    pub id: Option<u64>,
    /// The table, location or source on which the job works.
    pub subject: String,
    pub phase: Phase,
    /// The status address of the SQL server that runs the job, if that is known.
    pub server: Option<String>,
    pub percent: Option<u64>,
    pub seconds_left: Option<u64>,
    /// Milliseconds since the Unix epoch.
    pub started_ms: Option<u64>,
    /// A description of the job's work and progress.
    pub details: String,
    pub error: Option<String>,
}

impl JobStatus {
    /// Creates a status without the optional fields.
    pub(super) fn new(kind: JobType, subject: String, phase: Phase) -> JobStatus {
        JobStatus {
            kind,
            id: None,
            subject,
            phase,
            server: None,
            percent: None,
            seconds_left: None,
            started_ms: None,
            details: String::new(),
            error: None,
        }
    }
}
