//! The definition and the status of the replication job, with which the cluster copies and follows another
//! server. See `docs/internals/migration.md`.

mod position;

use serde::{Deserialize, Serialize};

pub use self::position::BinlogPosition;
use super::InfoSchema;

/// The user variable that holds the position which the next commit of an applier's session stores.
pub const POSITION_VARIABLE: &str = "source_position";

/// Returns whether a database belongs to the server, and is therefore never replicated.
pub fn is_system_database(name: &str) -> bool {
    ["information_schema", "mysql", "performance_schema", "sys"]
        .iter()
        .any(|system| system.eq_ignore_ascii_case(name))
}

/// A table or view of the source.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct SourceTable {
    pub database: String,
    pub table: String,
}

impl std::fmt::Display for SourceTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.database, self.table)
    }
}

/// Selects among the tables and views of the followed databases. Both lists are sorted.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TableFilter {
    /// Unless this is empty, only these are followed.
    pub included: Vec<SourceTable>,
    /// These are not followed, even if they are included.
    pub excluded: Vec<SourceTable>,
}

impl TableFilter {
    /// Returns whether the filter selects everything.
    pub fn is_empty(&self) -> bool {
        self.included.is_empty() && self.excluded.is_empty()
    }
}

/// The options of CHANGE REPLICATION SOURCE and CHANGE REPLICATION FILTER, except for the password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaSettings {
    /// The addresses at which the source or its successor may be found, as `host[:port],…`.
    pub hosts: String,
    /// The port of the hosts that name none.
    pub port: u16,
    pub user: String,
    pub uses_tls: bool,
    /// The trusted certificates in PEM format, or the path of their file on every SQL server.
    pub tls_ca: String,
    /// Whether the source's certificate must name its host.
    pub verifies_host: bool,
    /// The followed databases. Empty means all.
    pub databases: Vec<String>,
    /// The position that the data already has. Without one, the job begins with a copy.
    pub start: Option<BinlogPosition>,
    pub copy_threads: u64,
    /// The number of rows in a key range of the copy, or 0 to derive it from their size.
    pub copy_range_rows: u64,
    pub copies_accounts: bool,
    /// Whether the source may have another `lower_case_table_names`.
    pub ignores_name_case: bool,
    #[serde(skip_serializing_if = "TableFilter::is_empty")]
    pub tables: TableFilter,
    /// The rate limit of the copy, over all of its connections. `None` and 0 mean that there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copy_rows_per_s: Option<u64>,
    /// Whether text that a column's character set cannot store here is replaced, instead of stopping the job.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accept_changed_text: bool,
}

impl Default for ReplicaSettings {
    fn default() -> ReplicaSettings {
        ReplicaSettings {
            hosts: String::new(),
            port: 3306,
            user: String::new(),
            uses_tls: false,
            tls_ca: String::new(),
            verifies_host: false,
            databases: Vec::new(),
            start: None,
            copy_threads: 4,
            copy_range_rows: 0,
            copies_accounts: true,
            ignores_name_case: false,
            tables: TableFilter::default(),
            copy_rows_per_s: None,
            accept_changed_text: false,
        }
    }
}

impl ReplicaSettings {
    /// Returns the host and port of each address.
    pub fn addresses(&self) -> Vec<(String, u16)> {
        let mut addresses = Vec::new();
        for address in self.hosts.split(',').map(str::trim).filter(|address| !address.is_empty()) {
            // An IPv6 address has a port only if it is in brackets.
            let with_port =
                address.rsplit_once(':').filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
            let with_port = with_port.and_then(|(host, port)| Some((host, port.parse::<u16>().ok()?)));
            let (host, port) = with_port.unwrap_or((address, self.port));
            addresses.push((host.trim_matches(['[', ']']).to_owned(), port));
        }
        addresses
    }

    /// Returns whether a database of `schema`, which need not exist, is among the followed ones.
    pub fn follows(&self, database: &str, schema: &InfoSchema) -> bool {
        if self.databases.is_empty() {
            return !is_system_database(database);
        }
        let id = |name: &str| schema.database(name).map(|entry| entry.info.id);
        let lowercase = database.to_lowercase();
        self.databases.iter().any(|name| name.to_lowercase() == lowercase && id(name) == id(database))
    }
}

/// The password of the source's account. Its `Debug` form hides it.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password(pub String);

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("<secret>")
    }
}

/// The state of the job. The followed databases are read-only in all but the first.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaState {
    /// It has never been started.
    #[default]
    New,
    /// `run` is the revision of START REPLICA.
    Running {
        run: u64,
    },
    Stopped,
    Failed {
        error: String,
    },
}

/// The definition of the job. *Revisions* are those of [`super::variables::StoredVariables`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaJob {
    /// The revision that created the job.
    pub id: u64,
    /// The revision that created the job or last set its position. Progress from an earlier one is void.
    pub origin: u64,
    pub settings: ReplicaSettings,
    pub password: Password,
    pub state: ReplicaState,
    /// The last request to copy each table again. Those up to [`Checkpoint::recopied`] have been carried out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recopies: Vec<RecopyRequest>,
}

/// A table that ADMIN RECOPY REPLICA TABLE has named.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecopyRequest {
    pub table: SourceTable,
    /// The revision of that statement.
    pub revision: u64,
}

impl ReplicaJob {
    /// Returns the revision of the last request to copy a table again, or 0 if there has been none.
    pub fn recopy_revision(&self) -> u64 {
        self.recopies.iter().map(|request| request.revision).max().unwrap_or_default()
    }

    /// Returns whether the job has anything that a server of release 0.5 would ignore.
    pub fn needs_release_0_6(&self) -> bool {
        let settings = &self.settings;
        !settings.tables.is_empty()
            || settings.copy_rows_per_s.is_some()
            || settings.accept_changed_text
            || !self.recopies.is_empty()
    }

    /// Returns the identity of the current run, if the job is running.
    pub fn run(&self) -> Option<u64> {
        match self.state {
            ReplicaState::Running { run } => Some(run),
            _ => None,
        }
    }
}

impl InfoSchema {
    /// Returns the replication job, if there is one.
    pub fn replica_job(&self) -> Option<&ReplicaJob> {
        self.variables().replica.as_ref()
    }

    /// Returns whether a database is the copy of another server's, and therefore read-only.
    pub fn is_replicated(&self, database: &str) -> bool {
        self.replica_job()
            .is_some_and(|job| job.state != ReplicaState::New && job.settings.follows(database, self))
    }
}

/// The server that the job follows, as of its last answer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceReport {
    pub host: String,
    pub port: u16,
    pub server_id: u64,
    /// Empty for MariaDB.
    pub uuid: String,
    /// Whether the source's `read_only` is off.
    pub is_writable: bool,
}

/// The status that the running job reports. Nothing depends on it, and it may be a second old.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ReplicaReport {
    /// `None` unless the source has just answered.
    pub source: Option<SourceReport>,
    /// The age of the oldest transaction that has not been applied. `None` during the copy, and without a
    /// source.
    pub lag_s: Option<u64>,
    /// The failure that the job is trying to overcome.
    pub error: Option<String>,
    pub applied_transactions: u64,
    pub applied_rows: u64,
    pub copied_tables: u64,
    pub total_tables: u64,
    pub copied_rows: u64,
    /// The source's estimate.
    pub total_rows: u64,
    /// The recent rate of the copy, or 0 if no rows are being copied.
    pub copy_rows_per_s: u64,
}

/// The result of ADMIN SHOW REPLICA.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaStatus {
    pub settings: ReplicaSettings,
    pub state: ReplicaState,
    /// The position up to which the source's transactions have been applied.
    pub position: Option<BinlogPosition>,
    /// Whether the databases are complete as of `position`.
    pub is_copied: bool,
    /// Whether the databases are incomplete only because some tables are being copied again.
    #[serde(default)]
    pub is_recopying: bool,
    pub report: ReplicaReport,
    /// Notes on everything that the job has skipped or translated.
    pub notes: Vec<String>,
}

impl ReplicaStatus {
    pub fn is_running(&self) -> bool {
        matches!(self.state, ReplicaState::Running { .. })
    }

    /// Returns one word for what the job does.
    pub fn phase(&self) -> &'static str {
        match self.state {
            ReplicaState::New | ReplicaState::Stopped => "stopped",
            ReplicaState::Failed { .. } => "failed",
            ReplicaState::Running { .. } if self.report.source.is_none() => "connecting",
            ReplicaState::Running { .. } if self.is_copied => "following",
            ReplicaState::Running { .. } => "copying",
        }
    }

    /// Returns the error that has stopped the job, or that it is trying to overcome.
    pub fn error(&self) -> Option<&str> {
        match &self.state {
            ReplicaState::Failed { error } => Some(error.as_str()),
            _ => self.report.error.as_deref(),
        }
    }

    /// Returns the progress of the copy. Only a complete one has 100.
    pub fn copy_percent(&self) -> u64 {
        if self.is_copied {
            100
        } else {
            (self.report.copied_rows.saturating_mul(100) / self.report.total_rows.max(1)).min(99)
        }
    }

    /// Describes the phase with its progress or lag.
    pub fn summary(&self) -> String {
        let ReplicaReport { copied_tables, total_tables, copied_rows, .. } = &self.report;
        let mut summary = self.phase().to_owned();
        if !self.is_copied {
            let percent = self.copy_percent();
            let again = if self.is_recopying { " again" } else { "" };
            summary += &format!(
                ", {percent} % copied{again} ({copied_tables} of {total_tables} tables, {copied_rows} rows)"
            );
            summary += &self.report.describe_rate();
        }
        if let Some(lag_s) = self.report.lag_s {
            summary += &format!(", lag {lag_s} s");
        }
        summary
    }
}

impl ReplicaReport {
    /// Describes the rate of the copy and the remaining time, as far as they are known.
    fn describe_rate(&self) -> String {
        let rate = self.copy_rows_per_s;
        if rate == 0 || self.source.is_none() {
            return String::new();
        }
        let time = match self.total_rows.saturating_sub(self.copied_rows).div_ceil(rate) {
            // The source's estimate was too low.
            0 => return format!(", {rate} rows/s"),
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds / 60),
            seconds => format!("{} h", seconds / 3600),
        };
        format!(", {rate} rows/s, about {time} left")
    }
}

/// The durable progress of the job.
#[derive(Debug, Clone, Default)]
pub struct Checkpoint {
    pub position: Option<BinlogPosition>,
    /// Whether the initial copy is complete.
    pub is_copied: bool,
    /// The revision up to which all [requests to copy a table again](ReplicaJob::recopies) have been carried
    /// out.
    pub recopied: u64,
    /// Whatever else the runner needs in order to resume, in its own format.
    pub state: String,
}

/// Identifies a replicated schema change, so that it takes effect once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatementId {
    pub transaction: String,
    /// The number of earlier statements in that transaction.
    pub ordinal: u32,
}

/// A request of ADMIN HOLD REPLICA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The position up to which the job may go on. Without one, it stays where it is.
    pub until: Option<BinlogPosition>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_default_to_the_port() {
        let settings =
            ReplicaSettings { hosts: "a, b:4000,::1,[::2]:5".to_owned(), ..ReplicaSettings::default() };
        let expected = [("a", 3306), ("b", 4000), ("::1", 3306), ("::2", 5)];
        assert_eq!(settings.addresses(), expected.map(|(host, port)| (host.to_owned(), port)));
    }

    #[test]
    fn job_without_a_filter_follows_all_but_the_system_databases() {
        let schema = InfoSchema::default();
        let mut settings = ReplicaSettings::default();
        assert!(settings.follows("shop", &schema) && !settings.follows("mysql", &schema));
        settings.databases.push("blog".to_owned());
        assert!(settings.follows("blog", &schema) && !settings.follows("shop", &schema));
    }

    #[test]
    fn summary_has_the_rate_and_the_remaining_time() {
        let report = ReplicaReport {
            source: Some(SourceReport::default()),
            total_tables: 2,
            copied_rows: 100_000,
            total_rows: 400_000,
            copy_rows_per_s: 1000,
            ..ReplicaReport::default()
        };
        let state = ReplicaState::Running { run: 1 };
        let mut status = ReplicaStatus { state, report, ..ReplicaStatus::default() };
        assert_eq!(
            status.summary(),
            "copying, 25 % copied (0 of 2 tables, 100000 rows), 1000 rows/s, about 5 min left"
        );
        status.report.total_rows = 90_000;
        assert!(status.summary().ends_with("100000 rows), 1000 rows/s"), "{}", status.summary());
    }

    #[test]
    fn debug_form_hides_the_password() {
        let job = ReplicaJob { password: Password("hunter2".to_owned()), ..ReplicaJob::default() };
        assert!(!format!("{job:?}").contains("hunter2"));
    }
}
