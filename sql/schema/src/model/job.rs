//! Persistent DDL job records. Any server can observe a job or resume it.
//!
//! A job record is written in the same transactions that change its tables, so the two are always consistent.
//! Progress within a step ([`JobProgress`]) and control requests ([`ControlRequest`]) have separate keys, so
//! that each key has a single writer.

use std::collections::BTreeMap;
use std::sync::Arc;

use rutile_proto::key::KeyRange;
use serde::{Deserialize, Serialize};

use super::{IndexId, LoggedStatement, SchemaState, TableId, TableInfo};
use rutile_error::Error;

/// A job ID: the schema version that created the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct JobId(pub i64);

/// The state of a DDL job.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// Waiting for another change to the same table.
    Queueing,
    Running,
    Paused,
    /// The job's changes are being rolled back.
    RollingBack,
    Done,
    /// Rolled back because the user cancelled it.
    Cancelled,
    /// Rolled back because it failed.
    RolledBack,
}

impl JobState {
    /// Returns whether the state is final.
    pub fn is_finished(self) -> bool {
        matches!(self, JobState::Done | JobState::Cancelled | JobState::RolledBack)
    }

    /// Returns the name shown by ADMIN SHOW DDL JOBS.
    pub fn name(self) -> &'static str {
        match self {
            JobState::Queueing => "queueing",
            JobState::Running => "running",
            JobState::Paused => "paused",
            JobState::RollingBack => "rollingback",
            JobState::Done => "synced",
            JobState::Cancelled => "cancelled",
            JobState::RolledBack => "rollback done",
        }
    }
}

/// A DDL job.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DdlJob {
    pub id: JobId,
    pub statement: String,
    /// Job type, such as `add index`.
    pub kind: String,
    pub database_id: i64,
    pub database: String,
    pub table: String,
    pub table_id: TableId,
    /// ID of the server that owns the job.
    pub server: u64,
    pub state: JobState,
    /// Schema state of the object being added or dropped.
    pub schema_state: SchemaState,
    /// Rows processed, set when the job finishes. Until then the count is in [`JobProgress`].
    pub rows_done: u64,
    /// Milliseconds since the Unix epoch.
    pub created_ms: i64,
    pub ended_ms: Option<i64>,
    /// The error that made the job fail.
    pub error: Option<JobError>,
    /// The change to perform; `None` once the job has finished.
    pub work: Option<Arc<JobWork>>,
    /// The work of a clone. Such a job has no `work`, and `database` and `table` name the copy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cloning: Option<Arc<CloneWork>>,
}

/// The source of a clone, and the IDs of its copy.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CloneWork {
    pub database: String,
    /// The table, or `None` for the whole database.
    pub table: Option<String>,
    /// The timestamp of the definitions and rows that are copied.
    pub read_ts: u64,
    /// Whether the statement has `AS OF TIMESTAMP`.
    pub is_past: bool,
    /// The commit timestamp of the ingested files.
    pub commit_ts: u64,
    /// The IDs of the new tables and their partitions.
    pub ids: std::ops::Range<i64>,
    /// The session's `sql_log_bin`.
    pub log_bin: bool,
    pub settings: JobSettings,
    pub interruptions: Interruptions,
}

impl DdlJob {
    /// Returns whether both records are at the same step.
    pub fn is_at_same_step(&self, other: &DdlJob) -> bool {
        let step = |job: &DdlJob| job.work.as_ref().map(|work| (work.since, work.target.physical_ids()));
        step(self) == step(other)
    }

    /// Returns whether this is a clone that has not ended.
    pub fn is_unfinished_clone(&self) -> bool {
        self.cloning.is_some() && !self.state.is_finished()
    }
}

/// A job's error in persistent form.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobError {
    pub code: u16,
    pub state: String,
    pub message: String,
}

impl JobError {
    /// Captures the code, SQLSTATE and message of an error.
    pub fn from_error(error: &Error) -> JobError {
        JobError { code: error.code(), state: error.sql_state().to_owned(), message: error.to_string() }
    }
}

/// The ALTER TABLE algorithm that MySQL would use, cheapest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum DdlAlgorithm {
    /// Only metadata changes.
    Instant,
    /// Rows are left in place or rebuilt without being counted as affected.
    Inplace,
    /// Rows are copied one by one, and counted as affected.
    Copy,
}

/// The old and target definitions of a job's table, and the current stage of the change.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobWork {
    pub old: Arc<TableInfo>,
    /// The target definition under its final name. Added foreign keys are in the write-only state.
    pub target: Arc<TableInfo>,
    /// The database of the target.
    pub database: String,
    /// Whether the table is rebuilt under the target's ID.
    #[serde(rename = "anew")]
    pub rebuild: bool,
    /// Whether the rebuild is online: the table is large, so the old table stays writable meanwhile.
    #[serde(default)]
    #[serde(rename = "in_use")]
    pub online: bool,
    #[serde(rename = "way")]
    pub algorithm: DdlAlgorithm,
    pub stage: JobStage,
    /// The schema version that entered this stage. Older definitions must be out of use before the job
    /// continues.
    pub since: i64,
    pub settings: JobSettings,
    /// The statement for the binary log, until the step that makes the target public.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub statement: Option<Box<LoggedStatement>>,
    /// Whether the statement is in the binary log, so that the job must not be rolled back.
    #[serde(default)]
    pub is_logged: bool,
    #[serde(default)]
    pub interruptions: Interruptions,
}

/// The takeovers of a job from failed servers since it last made progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interruptions {
    pub count: u32,
    /// The furthest stage at which it was interrupted, and the rows that it had finished in that stage.
    pub position: (JobStage, u64),
}

impl Interruptions {
    /// Adds an interruption at `position`.
    #[must_use]
    pub fn and_one_at(self, position: (JobStage, u64)) -> Interruptions {
        if position > self.position {
            Interruptions { count: 1, position }
        } else {
            Interruptions { count: self.count + 1, ..self }
        }
    }
}

/// The stages of a DDL job, in order. Stages that do not apply to a change are skipped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum JobStage {
    /// Nothing has changed yet.
    #[default]
    #[serde(rename = "Begun")]
    Initial,
    /// Added indexes are delete-only. Added columns are written but not visible.
    DeleteOnly,
    /// Added indexes are maintained by writes and backfilled from existing rows.
    WriteOnly,
    /// The table is being rebuilt online.
    Copying,
    /// Writes to the old table are blocked during an offline rebuild or the final catch-up of an online
    /// rebuild.
    Frozen,
    /// Added foreign keys are enforced for writes, and existing rows are being validated.
    #[serde(rename = "Judged")]
    Validating,
    /// The target is public. Dropped objects are still maintained for readers of the old definition.
    Public,
    /// Dropped indexes are delete-only.
    #[serde(rename = "Leaving")]
    DropDeleteOnly,
    /// The table has the target definition.
    Done,
}

/// The session variables that affect how a job computes values.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobSettings {
    pub sql_mode: u64,
    pub time_zone: String,
    /// `system_time_zone`. Release 0.5 does not write it.
    #[serde(default)]
    pub system_time_zone: String,
    pub now_micros: i64,
    /// Collation ID.
    pub collation: u16,
    pub div_precision_increment: u8,
    pub default_week_format: u8,
    pub time_names: String,
    pub foreign_key_checks: bool,
    /// Timeout of each step's wait for metadata locks on the old definition.
    pub wait_ms: u64,
    pub memory_quota_bytes: usize,
}

/// The progress of a job within its current stage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobProgress {
    /// The stage that this progress applies to.
    pub stage: JobStage,
    pub rows_done: u64,
    /// The part of `rows_done` that belongs to finished ranges.
    pub rows_finished: u64,
    pub rows_estimated: u64,
    /// Recent throughput in rows per second.
    pub rows_per_s: f64,
    /// Finished key ranges, as hexadecimal start and end keys.
    pub finished: Vec<(String, String)>,
    /// The checkpoint, for stages whose ranges must be mutually consistent.
    #[serde(default)]
    #[serde(rename = "anchor")]
    pub checkpoint: Option<Checkpoint>,
}

/// A backfill checkpoint: the timestamp at which all ranges of a stage are read and written, even across
/// failover, and the totals of the finished ranges.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checkpoint {
    /// The first physical table ID being filled. The checkpoint is invalid for any other target.
    #[serde(rename = "into")]
    pub target_id: TableId,
    /// The snapshot timestamp that the backfilled data reflects.
    #[serde(rename = "at")]
    pub snapshot_ts: u64,
    /// Changes up to this timestamp are being applied and may be partially present.
    #[serde(rename = "bringing")]
    pub catch_up_ts: Option<u64>,
    /// Number of rows copied.
    pub rows: i64,
    /// Largest AUTO_INCREMENT value among the copied rows.
    pub last_auto_id: u64,
    /// Number of entries per unique index, keyed by the ID that they are stored under.
    pub entries: BTreeMap<i64, u64>,
}

impl JobProgress {
    /// Encodes key ranges for [`JobProgress::finished`].
    pub fn encode_ranges(ranges: &[KeyRange]) -> Vec<(String, String)> {
        ranges.iter().map(|range| (hex::encode(&range.start), hex::encode(&range.end))).collect()
    }

    /// Decodes the ranges of [`JobProgress::finished`].
    pub fn ranges(&self) -> Vec<KeyRange> {
        let decoded = self
            .finished
            .iter()
            .filter_map(|(start, end)| Some(KeyRange::new(hex::decode(start).ok()?, hex::decode(end).ok()?)));
        decoded.collect()
    }
}

/// The subtasks of a distributed backfill, by server ID.
pub type Subtasks = BTreeMap<u64, Subtask>;

/// A row range whose index entries are backfilled by a server other than the job owner.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subtask {
    /// The table or partition.
    pub table: TableId,
    pub indexes: Vec<IndexId>,
    /// Start and end key of the rows.
    pub rows: (Vec<u8>, Vec<u8>),
    /// The timestamp at which the rows are read and their entries are committed.
    #[serde(rename = "at")]
    pub snapshot_ts: u64,
    /// The result, once the subtask has finished.
    #[serde(rename = "filled")]
    pub result: Option<BackfillResult>,
}

/// The result of backfilling a row range.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackfillResult {
    pub rows: u64,
    /// Number of unique index entries written.
    pub entries: u64,
}

/// A user's request to cancel or pause a job. The job owner polls for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ControlRequest {
    Cancel,
    Pause,
}
