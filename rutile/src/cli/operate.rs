//! Command-line arguments of the operator tools, except for `rutile ctl`.

use std::path::PathBuf;

use clap::{Args, Subcommand, ValueEnum};
use rutile_proto::ids::StoreId;
use rutile_transfer::remote::ServerArgs;

/// Options for connecting to a cluster.
#[derive(Debug, Clone, Args)]
pub struct ClusterArgs {
    /// Placement driver endpoints. Defaults to RUTILE_PD.
    #[arg(
        long,
        global = true,
        default_value = "127.0.0.1:2379",
        value_name = "HOST[:PORT],…",
        value_delimiter = ',',
        value_parser = super::pd_address
    )]
    pub pd: Vec<String>,
    /// Directory with a node or admin certificate. Defaults to RUTILE_CERTS.
    #[arg(long, global = true, value_name = "DIR")]
    pub certs: Option<PathBuf>,
}

/// Options of `rutile doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// First verify all files, as `rutile ctl verify` does.
    #[arg(long)]
    pub verify: bool,
}

/// Options of `rutile bug-report`.
#[derive(Debug, Args)]
pub struct BugReportArgs {
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Archive to create, which must not exist [default: rutile-report-TIME.tar.gz].
    #[arg(long, short, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Duration of the CPU profile of each process. 0 takes none.
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u64).range(..=60))]
    pub cpu_seconds: u64,
}

/// Options common to backup and restore.
#[derive(Debug, Clone, Default, Args)]
pub struct TransferArgs {
    /// Only these databases. Without --database or --table, all databases and accounts are included.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub database: Vec<String>,
    /// Only these tables.
    #[arg(long, value_name = "DATABASE.TABLE,…", value_delimiter = ',', conflicts_with = "database")]
    pub table: Vec<String>,
    /// Maximum transfer rate.
    #[arg(long, value_name = "MB/S")]
    pub rate_limit: Option<u64>,
    /// Number of ranges to transfer concurrently [default: 4].
    #[arg(long, value_name = "N")]
    pub jobs: Option<u64>,
    /// File with the backup's encryption password.
    #[arg(long, value_name = "FILE")]
    pub encryption_password_file: Option<PathBuf>,
}

/// Options of a backup.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    /// Destination: `s3://bucket/dir`, `gs://…`, `az://…`, or `file:///dir` on the SQL server's machine.
    #[arg(required = true, value_name = "URL")]
    pub place: Option<String>,
    /// Back up only the changes since the last backup at this destination.
    #[arg(long)]
    pub incremental: bool,
    /// Take an incremental backup and then log every change, for point-in-time recovery.
    #[arg(long, conflicts_with = "incremental")]
    pub continuous: bool,
    /// Have the cluster repeat the backup at this interval, such as 30m, 6h or 1d.
    #[arg(long, value_name = "PERIOD", value_parser = period_s)]
    pub every: Option<u64>,
    /// Interval between the full backups of --continuous or --incremental --every [default: the retention, at
    /// most 7d].
    #[arg(long, value_name = "PERIOD", value_parser = period_s)]
    pub full_every: Option<u64>,
    /// Delete what is not needed to restore the times within this period, such as 14d.
    #[arg(long, value_name = "PERIOD", value_parser = period_s)]
    pub retention: Option<u64>,
    /// Hours to retain old MVCC versions for the next incremental backup [default: 26].
    #[arg(long, value_name = "HOURS")]
    pub keep_versions: Option<u64>,
    #[command(flatten)]
    pub transfer: TransferArgs,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Parses a period such as `7d` into seconds.
fn period_s(text: &str) -> Result<u64, &'static str> {
    let units = [('s', 1), ('m', 60), ('h', 3600), ('d', 86_400), ('w', 7 * 86_400)];
    let parse =
        |(unit, seconds): (char, u64)| text.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(seconds);
    units.into_iter().find_map(parse).ok_or("expected a number and one of the units s, m, h, d and w")
}

/// Subcommands of `rutile backup`.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// List the databases and backups at a location, and the times that can be restored.
    List {
        /// Location of the backup.
        #[arg(value_name = "URL")]
        place: String,
        /// File with the password of an encrypted backup.
        #[arg(long, value_name = "FILE")]
        encryption_password_file: Option<PathBuf>,
        #[command(flatten)]
        server: ServerArgs,
    },
    /// Restore a backup into a playground in $TMPDIR, compare checksums and check all indexes.
    Verify {
        /// Location of the backup.
        #[arg(value_name = "URL")]
        place: String,
        #[command(flatten)]
        transfer: TransferArgs,
    },
    /// Stop a continuous or scheduled backup, and stop retaining versions for incremental backups.
    Stop {
        /// Location of the backup.
        #[arg(value_name = "URL")]
        place: String,
        #[command(flatten)]
        server: ServerArgs,
    },
}

/// Options of a restore.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Location of the backup.
    #[arg(value_name = "URL")]
    pub place: String,
    /// New name for the restored database or table. Requires exactly one.
    #[arg(long = "as", value_name = "NAME")]
    pub renamed: Option<String>,
    /// Point in time to restore, in UTC, such as '2026-12-24 18:30:00' [default: latest].
    #[arg(long, value_name = "TIME")]
    pub as_of: Option<String>,
    /// Restore although the backup was taken with another value of --lower-case-table-names.
    #[arg(long)]
    pub ignore_lower_case_table_names: bool,
    /// Let the events run at once, although the backup is of another cluster.
    #[arg(long)]
    pub keep_events_enabled: bool,
    #[command(flatten)]
    pub transfer: TransferArgs,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// File formats of an export.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// Apache Parquet, compressed with Snappy
    Parquet,
}

/// Options of an export.
#[derive(Debug, Args)]
pub struct ExportArgs {
    /// Empty destination: `s3://bucket/dir`, `gs://…`, `az://…`, or `file:///dir` on the SQL server's
    /// machine.
    #[arg(value_name = "URL")]
    pub place: String,
    /// Format of the files.
    #[arg(long, value_enum, default_value_t = ExportFormat::Parquet)]
    pub format: ExportFormat,
    /// Only these databases. Without --database or --table, all tables are exported.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub database: Vec<String>,
    /// Only these tables.
    #[arg(long, value_name = "DATABASE.TABLE,…", value_delimiter = ',', conflicts_with = "database")]
    pub table: Vec<String>,
    /// Point in time to export, in UTC, such as '2026-12-24 18:30:00' [default: the present].
    #[arg(long, value_name = "TIME")]
    pub as_of: Option<String>,
    /// Write DATE, DATETIME and TIMESTAMP as text. Otherwise zero and invalid dates become NULL.
    #[arg(long)]
    pub dates_as_text: bool,
    /// Maximum rate at which rows are read.
    #[arg(long, value_name = "MB/S")]
    pub rate_limit: Option<u64>,
    /// Number of regions to export concurrently [default: 4].
    #[arg(long, value_name = "N")]
    pub jobs: Option<u64>,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Subcommands of `rutile cert`.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create the cluster's certificate authority. Do not keep its key on any cluster machine.
    Ca {
        /// Output directory for ca.crt and ca.key.
        #[arg(default_value = "authority")]
        dir: PathBuf,
        /// Validity period in days.
        #[arg(long, default_value_t = 3650)]
        days: u16,
    },
    /// Issue a certificate for the processes of one machine.
    Node {
        #[command(flatten)]
        issue: IssueArgs,
        /// All host names and IP addresses of the machine.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Issue a certificate for `rutile proxy`. It can only relay the sessions of MySQL clients.
    Proxy {
        #[command(flatten)]
        issue: IssueArgs,
        /// The names and IP addresses at which clients reach the proxy, besides localhost.
        #[arg(value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// Issue a certificate for `rutile ctl` and `rutile doctor`.
    Admin(IssueArgs),
    /// Issue a certificate for a KV client. It can read and write all keys but cannot administer the cluster.
    Client(IssueArgs),
}

/// Options for issuing a certificate.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Output directory for ca.crt, tls.crt and tls.key. Existing files are replaced.
    pub dir: PathBuf,
    /// Directory of the certificate authority.
    #[arg(long, default_value = "authority", value_name = "DIR")]
    pub ca: PathBuf,
    /// Validity period in days.
    #[arg(long, default_value_t = 730)]
    pub days: u16,
}

/// Options of `rutile recover`. The surviving processes must be stopped.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Data directory of a surviving node or playground. It can be repeated, as can the next two flags.
    #[arg(long, value_name = "DIR", required_unless_present_any = ["pd_dir", "kv_dir", "reports"])]
    pub data_dir: Vec<PathBuf>,
    /// Data directory of a surviving placement driver. Without any store, only the placement driver is
    /// recovered.
    #[arg(long, value_name = "DIR")]
    pub pd_dir: Vec<PathBuf>,
    /// Data directory of a surviving store.
    #[arg(long, value_name = "DIR")]
    pub kv_dir: Vec<PathBuf>,
    /// The master key of encrypted directories, as for the servers.
    #[arg(long, value_name = "FILE|command:COMMAND")]
    pub encryption_key: Option<String>,
    /// Show what would be lost, without changing the data directories.
    #[arg(long)]
    pub dry_run: bool,
    /// Recreate the key ranges that no survivor has, without their data.
    #[arg(long)]
    pub accept_empty_ranges: bool,
    /// Refuse to make a plan that leaves out one of these stores.
    #[arg(long, value_name = "ID,…", value_delimiter = ',', conflicts_with_all = ["write_report", "plan"])]
    pub survivors: Vec<StoreId>,
    /// If several machines survive, first describe the directories of each one in this file.
    #[arg(long, value_name = "FILE", conflicts_with = "plan")]
    pub write_report: Option<PathBuf>,
    /// Second, compare the reports of all surviving machines.
    #[arg(
        long,
        value_name = "FILE,…",
        value_delimiter = ',',
        conflicts_with_all = ["data_dir", "pd_dir", "kv_dir", "write_report", "plan"]
    )]
    pub reports: Vec<PathBuf>,
    /// Write the plan that follows from --reports to this file.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["data_dir", "pd_dir", "kv_dir", "dry_run"])]
    pub write_plan: Option<PathBuf>,
    /// Third, apply this plan to the directories of each surviving machine.
    #[arg(long, value_name = "FILE")]
    pub plan: Option<PathBuf>,
}

/// Options of `rutile encrypt`.
#[derive(Debug, Clone, Args)]
pub struct EncryptArgs {
    /// Data directory of a stopped node, playground, placement driver or store. It can be repeated.
    #[arg(long, value_name = "DIR", required_unless_present = "generate_key", requires = "encryption_key")]
    pub data_dir: Vec<PathBuf>,
    /// Master key for encryption at rest: a file, or command: followed by a shell command that prints it.
    #[arg(long, value_name = "FILE|command:COMMAND", requires = "data_dir")]
    pub encryption_key: Option<String>,
    /// Write a new master key to this file, which must not exist.
    #[arg(long, value_name = "FILE")]
    pub generate_key: Option<PathBuf>,
}
