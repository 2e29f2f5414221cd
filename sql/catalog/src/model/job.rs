//! Jobs: changes of the schema as records in the store. Whoever looks can follow one, and any server can go on with it.
//!
//! A record is written in the transactions that change the tables it is about, so both always say the same. What it has done within a
//! step ([`JobProgress`]) and what people ask of it ([`Wish`]) have keys of their own: each is written by one side only.

use std::collections::BTreeMap;
use std::sync::Arc;

use rutile_client::KeyRange;
use serde::{Deserialize, Serialize};

use super::{IndexId, SchemaState, TableId, TableInfo};
use rutile_error::Error;

/// A job: the schema version that began it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct JobId(pub i64);

/// How a job stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobState {
    /// Another change of its table comes first.
    Queueing,
    Running,
    Paused,
    /// What it has done is being undone.
    RollingBack,
    Done,
    /// Undone, as somebody asked for it.
    Cancelled,
    /// Undone, as it failed.
    RolledBack,
}

impl JobState {
    /// Whether nothing more happens.
    pub fn is_over(self) -> bool {
        matches!(self, JobState::Done | JobState::Cancelled | JobState::RolledBack)
    }

    /// As ADMIN SHOW DDL JOBS prints it.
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

/// A change of the schema.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Job {
    pub id: JobId,
    pub statement: String,
    /// `add index`
    pub kind: String,
    pub database_id: i64,
    pub database: String,
    pub table: String,
    pub table_id: TableId,
    /// The server that carries it out.
    pub server: u64,
    pub state: JobState,
    /// Where what is added or dropped stands.
    pub schema_state: SchemaState,
    /// When it is over; [`JobProgress`] has them before.
    pub rows_done: u64,
    /// Milliseconds since 1970, UTC.
    pub created_ms: i64,
    pub ended_ms: Option<i64>,
    /// Why it failed.
    pub error: Option<JobError>,
    /// What is to be done; nothing once it is over.
    pub work: Option<Arc<Work>>,
}

/// How far a job is, for people.
pub struct Advance {
    /// Rows.
    pub done: u64,
    pub percent: Option<u64>,
    /// Rows per second.
    pub rate: Option<f64>,
    /// Seconds.
    pub left: Option<u64>,
}

impl Job {
    /// Whether both records have the same server at the same step.
    pub fn is_level_with(&self, other: &Job) -> bool {
        let step = |job: &Job| job.work.as_ref().map(|work| (work.since, work.target.physical_ids()));
        self.server == other.server && step(self) == step(other)
    }

    /// By what was noted last.
    pub fn advance(&self, progress: Option<&JobProgress>) -> Advance {
        // What is known of another stage's rows tells nothing of this one.
        let stage = self.work.as_ref().map(|work| work.stage);
        let progress = progress.filter(|progress| Some(progress.stage) == stage);
        let (done, estimated) =
            progress.map_or((self.rows_done, 0), |now| (now.rows_done, now.rows_estimated));
        let percent = match (self.state, estimated) {
            (JobState::Done, _) => Some(100),
            (_, 0) => None,
            _ => Some(done * 100 / estimated.max(done)),
        };
        let rate = progress.map(|now| now.rows_per_s).filter(|rate| *rate >= 1.0);
        let left = rate.map(|rate| (estimated.saturating_sub(done) as f64 / rate).ceil() as u64);
        Advance { done, percent, rate, left }
    }
}

/// An error as others are told it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobError {
    pub code: u16,
    pub state: String,
    pub message: String,
}

impl JobError {
    /// What is kept of an error.
    pub fn of(error: &Error) -> JobError {
        JobError { code: error.code(), state: error.sql_state().to_owned(), message: error.to_string() }
    }
}

/// How MySQL goes about a change, the cheapest way first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Way {
    /// Only the description changes.
    Instant,
    /// Rows stay, or are stored anew unnoticed.
    Inplace,
    /// Rows are copied one by one, and counted as affected.
    Copy,
}

/// From which definition of a table to which a job leads, and how far it is.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Work {
    pub old: Arc<TableInfo>,
    /// With the name it will have. Foreign keys that are added are write-only here.
    pub target: Arc<TableInfo>,
    /// The database of the target.
    pub database: String,
    /// Rows are stored anew, under the target's id.
    pub anew: bool,
    /// There are so many rows that others go on with the old table meanwhile.
    #[serde(default)]
    pub in_use: bool,
    pub way: Way,
    pub stage: Stage,
    /// The schema version that brought it there: nobody is to know the table as it was before.
    pub since: i64,
    pub settings: JobSettings,
}

/// The stages of a change, in order; those that change nothing for a table are left out.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Stage {
    /// Nothing is changed yet.
    #[default]
    Begun,
    /// Added indexes lose entries and gain none; added columns are written and cannot be named.
    DeleteOnly,
    /// Added indexes are written, and filled from the rows there were before.
    WriteOnly,
    /// The rows of the old table are stored anew while it is in use.
    Copying,
    /// Nobody writes to the old table while its rows are stored anew, or the last of them are.
    Frozen,
    /// Added foreign keys are heeded, and the rows there were before are judged.
    Judged,
    /// The target is public; what it has no more is still written, for those who read the table as it was.
    Public,
    /// Dropped indexes lose entries and gain none.
    Leaving,
    /// The table is the target.
    Done,
}

/// What of a session's variables decides how values are computed.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobSettings {
    pub sql_mode: u64,
    pub time_zone: String,
    pub now_micros: i64,
    /// By id.
    pub collation: u16,
    pub div_precision_increment: u8,
    pub default_week_format: u8,
    pub time_names: String,
    pub foreign_key_checks: bool,
    /// How long each step waits for those who use the table as it was.
    pub wait_ms: u64,
    pub memory_quota_bytes: usize,
}

/// How far a job is within its stage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobProgress {
    /// The stage that it is about.
    pub stage: Stage,
    pub rows_done: u64,
    /// Of them, those of finished ranges.
    pub rows_finished: u64,
    pub rows_estimated: u64,
    /// Rows per second lately.
    pub rows_per_s: f64,
    /// Where nothing is left to be done, in hexadecimal: from a key up to another one.
    pub finished: Vec<(String, String)>,
    /// Where ranges have to fit together.
    #[serde(default)]
    pub anchor: Option<Anchor>,
}

/// The timestamp that all ranges of a stage are read at and stored at, whoever does it, and what came of the finished ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Anchor {
    /// The first id that is filled: nothing of this is true of another one.
    pub into: TableId,
    /// What is stored is as the rows were then.
    pub at: u64,
    /// What was written up to this timestamp is being brought, and may be there in part.
    pub bringing: Option<u64>,
    /// Copied rows.
    pub rows: i64,
    /// The largest AUTO_INCREMENT value of them.
    pub last_auto_id: u64,
    /// Entries of unique indexes, by the id that they are under.
    pub entries: BTreeMap<i64, u64>,
}

impl JobProgress {
    /// The ranges as they are stored.
    pub fn encode_ranges(ranges: &[KeyRange]) -> Vec<(String, String)> {
        ranges.iter().map(|range| (hex::encode(&range.start), hex::encode(&range.end))).collect()
    }

    /// The ranges of [`JobProgress::finished`].
    pub fn ranges(&self) -> Vec<KeyRange> {
        let decoded = self
            .finished
            .iter()
            .filter_map(|(start, end)| Some(KeyRange::new(hex::decode(start).ok()?, hex::decode(end).ok()?)));
        decoded.collect()
    }
}

/// What other servers do for a job, by their ids.
pub type Shares = BTreeMap<u64, Share>;

/// Rows whose entries another server than the job's fills in.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Share {
    /// The table or partition.
    pub table: TableId,
    pub indexes: Vec<IndexId>,
    /// From a key up to another one.
    pub rows: (Vec<u8>, Vec<u8>),
    /// The timestamp at which they are read and their entries committed.
    pub at: u64,
    /// Once it is done.
    pub filled: Option<Filled>,
}

/// What came of a range of rows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Filled {
    pub rows: u64,
    /// Those of unique indexes.
    pub entries: u64,
    /// Always set in a share: servers of release 0.1 leave a check out without it.
    pub overlapped: bool,
}

/// What people ask of a job: its server looks for it again and again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Wish {
    Cancel,
    Pause,
}
