//! The commands of those who run a cluster.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use rutile_proto::ids::StoreId;

/// A cluster, and who asks.
#[derive(Debug, Clone, Args)]
pub struct ClusterArgs {
    /// Placement drivers.
    #[arg(
        long,
        global = true,
        default_value = "127.0.0.1:2379",
        value_name = "HOST:PORT,…",
        value_delimiter = ','
    )]
    pub pd: Vec<String>,
    /// A node's or an administrator's certificates; else RUTILE_CERTS is taken.
    #[arg(long, global = true, value_name = "DIR")]
    pub certs: Option<PathBuf>,
}

/// A SQL server, and who asks.
#[derive(Debug, Clone, Args)]
pub struct ServerArgs {
    /// The server, by its MySQL protocol.
    #[arg(long, default_value = "127.0.0.1:4000", value_name = "HOST:PORT")]
    pub server: String,
    /// The account.
    #[arg(long, default_value = "root")]
    pub user: String,
    /// Has the password; else RUTILE_PASSWORD is taken.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Speak TLS, and trust the ca.crt in this folder; else RUTILE_CERTS is taken.
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
}

/// What backups and restores have in common.
#[derive(Debug, Clone, Default, Args)]
pub struct TransferArgs {
    /// Only these databases; without them and tables, all, and accounts too.
    #[arg(long, value_name = "NAME,…", value_delimiter = ',')]
    pub database: Vec<String>,
    /// Only these tables.
    #[arg(long, value_name = "DATABASE.TABLE,…", value_delimiter = ',', conflicts_with = "database")]
    pub table: Vec<String>,
    /// No faster than this.
    #[arg(long, value_name = "MB/S")]
    pub rate_limit: Option<u64>,
    /// Ranges at a time [default: 4].
    #[arg(long, value_name = "N")]
    pub jobs: Option<u64>,
    /// Has the password that the backup is encrypted with.
    #[arg(long, value_name = "FILE")]
    pub encryption_password_file: Option<PathBuf>,
}

/// Options of a backup.
#[derive(Debug, Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub struct BackupArgs {
    #[command(subcommand)]
    pub command: Option<BackupCommand>,
    /// s3://bucket/folder, gs://…, az://…, or file:///folder on the SQL server's machine.
    #[arg(required = true, value_name = "URL")]
    pub place: Option<String>,
    /// Only what has changed since the last backup there.
    #[arg(long)]
    pub incremental: bool,
    /// The same, and from then on every change, so that any moment can be restored.
    #[arg(long, conflicts_with = "incremental")]
    pub continuous: bool,
    /// Old versions wait so long for the next incremental backup [default: 26].
    #[arg(long, value_name = "HOURS")]
    pub keep_versions: Option<u64>,
    #[command(flatten)]
    pub transfer: TransferArgs,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// What else can be done with a backup.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Restores it into a playground in $TMPDIR, compares checksums and checks all indexes.
    Verify {
        /// Where it is.
        #[arg(value_name = "URL")]
        place: String,
        #[command(flatten)]
        transfer: TransferArgs,
    },
    /// Ends a continuous backup, and keeps no more versions for an incremental one.
    Stop {
        /// Where it is.
        #[arg(value_name = "URL")]
        place: String,
        #[command(flatten)]
        server: ServerArgs,
    },
}

/// Options of a restore.
#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// Where the backup is.
    #[arg(value_name = "URL")]
    pub place: String,
    /// Another name for the one database or table.
    #[arg(long = "as", value_name = "NAME")]
    pub renamed: Option<String>,
    /// The moment, in UTC: '2026-12-24 18:30:00' [default: the last one].
    #[arg(long, value_name = "TIME")]
    pub as_of: Option<String>,
    #[command(flatten)]
    pub transfer: TransferArgs,
    #[command(flatten)]
    pub server: ServerArgs,
}

/// Certificates that can be made.
#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// The cluster's authority. Its key belongs on no machine of the cluster.
    Ca {
        /// Where ca.crt and ca.key are put.
        #[arg(default_value = "authority")]
        dir: PathBuf,
        /// How long it lasts.
        #[arg(long, default_value_t = 3650)]
        days: u16,
    },
    /// For the processes of a machine.
    Node {
        #[command(flatten)]
        issue: IssueArgs,
        /// All names and addresses by which it is reached.
        #[arg(required = true, value_name = "HOST")]
        hosts: Vec<String>,
    },
    /// For somebody who uses `rutile ctl` and `rutile doctor`.
    Admin(IssueArgs),
    /// For a client of the key-value store: it reads and writes all keys, and administers nothing.
    Client(IssueArgs),
}

/// A certificate to be signed.
#[derive(Debug, Args)]
pub struct IssueArgs {
    /// Where ca.crt, tls.crt and tls.key are put; what is there is renewed.
    pub dir: PathBuf,
    /// The authority's folder.
    #[arg(long, default_value = "authority", value_name = "DIR")]
    pub ca: PathBuf,
    /// How long it lasts.
    #[arg(long, default_value_t = 730)]
    pub days: u16,
}

/// What is left of a cluster; its processes are stopped.
#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Of the one placement driver that goes on, if most of them are lost.
    #[arg(long, value_name = "DIR", required_unless_present = "kv_dir")]
    pub pd_dir: Option<PathBuf>,
    /// Of this machine's store, if regions have lost most of their replicas.
    #[arg(long, value_name = "DIR")]
    pub kv_dir: Option<PathBuf>,
    /// All stores that are left, if there are several; the command is then run for each.
    #[arg(long, value_name = "ID,…", value_delimiter = ',')]
    pub survivors: Vec<StoreId>,
}
