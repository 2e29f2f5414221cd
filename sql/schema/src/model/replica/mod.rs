//! The definition and the status of the replication job, with which the cluster copies and follows another
//! server. See `docs/architecture/migration.md`.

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
}

impl ReplicaJob {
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
        let ReplicaReport { copied_tables, total_tables, copied_rows, lag_s, .. } = &self.report;
        match (self.is_copied, lag_s) {
            (false, _) => format!(
                "{}, {} % copied ({copied_tables} of {total_tables} tables, {copied_rows} rows)",
                self.phase(),
                self.copy_percent()
            ),
            (true, Some(lag_s)) => format!("{}, lag {lag_s} s", self.phase()),
            (true, None) => self.phase().to_owned(),
        }
    }
}

/// The durable progress of the job.
#[derive(Debug, Clone, Default)]
pub struct Checkpoint {
    pub position: Option<BinlogPosition>,
    pub is_copied: bool,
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
    fn debug_form_hides_the_password() {
        let job = ReplicaJob { password: Password("hunter2".to_owned()), ..ReplicaJob::default() };
        assert!(!format!("{job:?}").contains("hunter2"));
    }
}
