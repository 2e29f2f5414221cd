//! Command-line arguments.

mod operate;
mod profile;
mod subcommands;

use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use clap::{Args, CommandFactory, Parser, Subcommand};
use rutile_base::units::ByteSize;
use rutile_import::args::ImportArgs;
use rutile_migrate::args::MigrateCommand;
use rutile_parser::NameCase;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::release::Release;

pub use self::operate::*;
use crate::error::{Error, Result};
use crate::ports::{DEFAULT_PD_PORT, join_host_port, split_host_port};

fn version() -> &'static str {
    static VERSION: LazyLock<String> = LazyLock::new(|| Release::current().to_string());
    VERSION.as_str()
}

/// Parses an entry of `--pd`, and adds the default port if it has none.
fn pd_address(entry: &str) -> std::result::Result<String, &'static str> {
    let address = rutile_net::strip_scheme(entry.trim());
    // A list that a script has joined may end in a comma.
    if address.is_empty() {
        return Ok(String::new());
    }
    let (host, port) = split_host_port(address, DEFAULT_PD_PORT).ok_or("expected HOST or HOST:PORT")?;
    Ok(join_host_port(host, port))
}

/// A MySQL-compatible distributed SQL database. Runs the playground if no command is given.
#[derive(Debug, Parser)]
#[command(name = "rutile", version = version(), args_conflicts_with_subcommands = true)]
pub struct Cli {
    /// Command to run. Defaults to the playground.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Options of the playground.
    #[command(flatten)]
    pub playground: PlaygroundArgs,
}

impl Cli {
    /// Returns the definitions of all commands. Unlike [`CommandFactory::command`], they include `--profile`.
    #[must_use]
    pub fn definitions() -> clap::Command {
        profile::add_flag(Cli::command())
    }

    /// Parses the arguments of this process, and takes the connection options that they lack from the
    /// environment and the selected profile. Exits if they are invalid.
    #[must_use]
    pub fn from_process() -> Cli {
        profile::parse(std::env::args_os().collect(), &|name| std::env::var_os(name))
            .unwrap_or_else(|error| error.exit())
    }

    /// Prints the completion script for a shell.
    pub fn print_completions(shell: clap_complete::Shell) {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Cli::definitions(), "rutile", &mut script);
        say!("{}", String::from_utf8_lossy(&script));
    }

    /// Writes `rutile.1` and a manual page for each subcommand to a directory, which is created if necessary.
    ///
    /// # Errors
    ///
    /// Fails with `System` if a file cannot be written.
    pub fn write_manual_pages(dir: &Path) -> Result<()> {
        fn write(command: &clap::Command, dir: &Path) -> std::io::Result<()> {
            // An empty date would be omitted, and the following fields would take its place.
            let page = clap_mangen::Man::new(command.clone()).date(" ");
            page.source(format!("Rutile {}", version())).manual("Rutile Manual").generate_to(dir)?;
            let mut visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
            visible.try_for_each(|subcommand| write(subcommand, dir))
        }
        let mut root = Cli::definitions().disable_help_subcommand(true);
        root.build();
        let written = std::fs::create_dir_all(dir).and_then(|()| write(&root, dir));
        written.map_err(|error| Error::System(format!("cannot write to {}: {error}", dir.display())))
    }
}

/// The servers of a cluster and the tools that operate it.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a complete database in one process: placement driver, stores and SQL server.
    Playground(PlaygroundArgs),
    /// Run a node of a cluster: placement driver, store and SQL server in one process.
    Start(StartArgs),
    /// Run a placement driver (PD).
    Pd(PdArgs),
    /// Run a KV store.
    Kv(KvArgs),
    /// Run a SQL server.
    Sql(SqlArgs),
    /// Run a proxy beside an application, which keeps its connections open while nodes restart or are lost.
    Proxy(ProxyArgs),
    /// Inspect and control a running cluster.
    Ctl(CtlArgs),
    /// Import dumps (mysqldump, mydumper) and CSV files.
    Import(ImportArgs),
    /// Copy and follow a running MySQL, MariaDB or Rutile server, to move in from it or as its standby.
    #[command(subcommand)]
    Migrate(MigrateCommand),
    /// Write a consistent snapshot of tables as Parquet files, for DuckDB, Spark and similar systems.
    Export(ExportArgs),
    /// Back up databases to a directory or bucket, or verify a backup.
    Backup(BackupArgs),
    /// Restore databases from a backup.
    Restore(RestoreArgs),
    /// Create TLS certificates.
    #[command(subcommand)]
    Cert(CertCommand),
    /// Generate a master key, or encrypt the data directory of a stopped server.
    Encrypt(EncryptArgs),
    /// Check a cluster's clocks, disks, limits, versions and certificates, and suggest fixes.
    Doctor(DoctorArgs),
    /// Collect the logs, settings, health, metrics and profiles of all nodes, without secrets or row data.
    BugReport(BugReportArgs),
    /// Recover the survivors after most machines are permanently lost. Data that only they held is lost.
    Recover(RecoverArgs),
    /// Print a shell completion script.
    Completions {
        /// The shell.
        shell: clap_complete::Shell,
    },
    /// Write a manual page for each command.
    Manpages {
        /// Output directory.
        dir: PathBuf,
    },
}

/// Options common to all servers.
#[derive(Debug, Default, Clone, Args)]
pub struct CommonArgs {
    /// TOML configuration file. Flags override it.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Print the configuration, including defaults, and exit.
    #[arg(long)]
    pub print_config: bool,
    /// error, warn, info, debug, trace, or a filter like info,rutile_pd=debug.
    #[arg(long, value_name = "LEVEL")]
    pub log_level: Option<String>,
    /// Memory of the whole process. Defaults to the size of the machine or container.
    #[arg(long, value_name = "SIZE")]
    pub memory_limit: Option<ByteSize>,
    /// Total size of the spill files. Defaults to half of the free disk space.
    #[arg(long, value_name = "SIZE")]
    pub spill_limit: Option<ByteSize>,
    /// Directory of the spill files. Defaults to tmp in the data directory, or else to TMPDIR or /var/tmp.
    #[arg(long, value_name = "DIR")]
    pub spill_dir: Option<PathBuf>,
    /// Master key for encryption at rest: a file, or command: followed by a shell command that prints it.
    #[arg(long, value_name = "FILE|command:COMMAND")]
    pub encryption_key: Option<String>,
    /// URL of an OpenTelemetry collector's OTLP/HTTP receiver, such as `http://127.0.0.1:4318`. Without it,
    /// tracing is off.
    #[arg(long, value_name = "URL")]
    pub trace_endpoint: Option<String>,
    /// Share of the statements without a traceparent comment that are traced, from 0 to 1 [default: 0.001].
    #[arg(long, value_name = "RATIO")]
    pub trace_sample_ratio: Option<f64>,
    /// Maximum number of statements per second that this SQL server traces [default: 100].
    #[arg(long, value_name = "N")]
    pub trace_rate_limit: Option<u32>,
    /// Directory with this machine's certificates, from `rutile cert node`. Defaults to RUTILE_CERTS.
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
    /// Allow non-loopback addresses without certificates. Anyone who can reach the ports can read and delete
    /// all data.
    #[arg(long, conflicts_with = "certs")]
    pub insecure: bool,
}

/// Options of the playground.
#[derive(Debug, Default, Clone, Args)]
pub struct PlaygroundArgs {
    /// Options common to all servers.
    #[command(flatten)]
    pub common: CommonArgs,
    /// Data directory [default: ./rutile-data].
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Number of stores. Regions have this many replicas, up to 3 [default: 1].
    #[arg(long, value_name = "N")]
    pub kv: Option<usize>,
    /// Address to listen on [default: 127.0.0.1].
    #[arg(long)]
    pub host: Option<String>,
    /// Address of the MySQL port alone, if it differs from --host. It needs neither --certs nor --insecure.
    #[arg(long, value_name = "HOST")]
    pub sql_host: Option<String>,
    /// MySQL protocol port [default: 4000].
    #[arg(long, value_name = "PORT")]
    pub sql_port: Option<u16>,
    /// Console and HTTP status port [default: 10780].
    #[arg(long, value_name = "PORT")]
    pub status_port: Option<u16>,
    /// Placement driver port, for gRPC and HTTP [default: 2379].
    #[arg(long, value_name = "PORT")]
    pub pd_port: Option<u16>,
    /// gRPC port of the first store. Further stores use the following ports [default: 20160].
    #[arg(long, value_name = "PORT")]
    pub kv_port: Option<u16>,
    /// Store the data in a temporary directory that is deleted on exit.
    #[arg(long)]
    pub ephemeral: bool,
    /// File with the root password, used if root has none yet. Defaults to RUTILE_ROOT_PASSWORD.
    #[arg(long, value_name = "FILE")]
    pub root_password_file: Option<PathBuf>,
    /// Ignore the values that SET GLOBAL and SET PERSIST have stored, for example to undo one that prevents
    /// logins.
    #[arg(long)]
    pub ignore_stored_variables: bool,
    /// Log in every client on the loopback interface as root, and refuse all others. For resetting a lost
    /// root password.
    #[arg(long)]
    pub skip_grant_tables: bool,
    /// Letter case of database and table names in a new cluster, as in MySQL: 0, 1 or 2 [default: 0].
    #[arg(long, value_name = "N")]
    pub lower_case_table_names: Option<NameCase>,
}

/// Options of a node.
#[derive(Debug, Default, Clone, Args)]
pub struct StartArgs {
    /// Options common to all servers.
    #[command(flatten)]
    pub common: CommonArgs,
    /// The cluster's first nodes, the same on every node. A port is that node's --pd-port. Without it, an
    /// empty data directory becomes a new cluster.
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',')]
    pub join: Option<Vec<String>>,
    /// Data directory, which may be a playground's [default: ./rutile-data].
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address to listen on [default: this machine's address in --join or towards it, else 127.0.0.1].
    #[arg(long)]
    pub host: Option<String>,
    /// Name or address at which other processes reach this node, if it differs from --host.
    #[arg(long, value_name = "HOST")]
    pub advertise_host: Option<String>,
    /// MySQL protocol port [default: 4000].
    #[arg(long, value_name = "PORT")]
    pub sql_port: Option<u16>,
    /// Console and HTTP status port [default: 10780].
    #[arg(long, value_name = "PORT")]
    pub status_port: Option<u16>,
    /// Placement driver port, for other nodes and key-value clients [default: 2379].
    #[arg(long, value_name = "PORT")]
    pub pd_port: Option<u16>,
    /// gRPC port of the store [default: 20160].
    #[arg(long, value_name = "PORT")]
    pub kv_port: Option<u16>,
    /// Location labels of the store, such as zone=z1,host=h1.
    #[arg(long, value_name = "KEY=VALUE,…", value_delimiter = ',')]
    pub labels: Vec<String>,
    /// File with the root password, used if root has none yet. Defaults to RUTILE_ROOT_PASSWORD.
    #[arg(long, value_name = "FILE")]
    pub root_password_file: Option<PathBuf>,
    /// Ignore the values that SET GLOBAL and SET PERSIST have stored, for example to undo one that prevents
    /// logins.
    #[arg(long)]
    pub ignore_stored_variables: bool,
    /// Log in every client on the loopback interface as root, and refuse all others. For resetting a lost
    /// root password.
    #[arg(long)]
    pub skip_grant_tables: bool,
    /// Letter case of database and table names in a new cluster, as in MySQL: 0, 1 or 2 [default: 0].
    #[arg(long, value_name = "N")]
    pub lower_case_table_names: Option<NameCase>,
}

/// Options of a placement driver.
#[derive(Debug, Default, Clone, Args)]
pub struct PdArgs {
    /// Options common to all servers.
    #[command(flatten)]
    pub common: CommonArgs,
    /// This member's name.
    #[arg(long)]
    pub name: Option<String>,
    /// Data directory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Listen address for clients (gRPC and HTTP).
    #[arg(long, value_name = "HOST:PORT")]
    pub client_addr: Option<String>,
    /// Address advertised to clients, if it differs from --client-addr.
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_client_addr: Option<String>,
    /// Listen address for the other members.
    #[arg(long, value_name = "HOST:PORT")]
    pub peer_addr: Option<String>,
    /// All members, as `name=http://host:port,…`.
    #[arg(long, value_name = "MEMBERS")]
    pub initial_cluster: Option<String>,
    /// Replace the permanently lost member with this name. Requires an empty data directory.
    #[arg(long)]
    pub replace: bool,
}

/// Options of a store.
#[derive(Debug, Default, Clone, Args)]
pub struct KvArgs {
    /// Options common to all servers.
    #[command(flatten)]
    pub common: CommonArgs,
    /// Data directory.
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Listen address for the gRPC service.
    #[arg(long, value_name = "HOST:PORT")]
    pub addr: Option<String>,
    /// Address advertised to other processes, if it differs from --addr.
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_addr: Option<String>,
    /// Listen address for HTTP status.
    #[arg(long, value_name = "HOST:PORT")]
    pub status_addr: Option<String>,
    /// Placement driver endpoints [default: 127.0.0.1:2379].
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',', value_parser = pd_address)]
    pub pd: Vec<String>,
    /// Location labels of the store, such as zone=z1,host=h1.
    #[arg(long, value_name = "KEY=VALUE,…", value_delimiter = ',')]
    pub labels: Vec<String>,
}

/// Options of a SQL server.
#[derive(Debug, Default, Clone, Args)]
pub struct SqlArgs {
    /// Options common to all servers.
    #[command(flatten)]
    pub common: CommonArgs,
    /// Listen address for the MySQL protocol.
    #[arg(long, value_name = "HOST:PORT")]
    pub addr: Option<String>,
    /// Listen address for the console, HTTP status and calls from other SQL servers.
    #[arg(long, value_name = "HOST:PORT")]
    pub status_addr: Option<String>,
    /// Address advertised to other SQL servers, if it differs from --status-addr.
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise_status_addr: Option<String>,
    /// Placement driver endpoints [default: 127.0.0.1:2379].
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',', value_parser = pd_address)]
    pub pd: Vec<String>,
    /// File with the root password, used if root has none yet. Defaults to RUTILE_ROOT_PASSWORD.
    #[arg(long, value_name = "FILE")]
    pub root_password_file: Option<PathBuf>,
    /// Ignore the values that SET GLOBAL and SET PERSIST have stored, for example to undo one that prevents
    /// logins.
    #[arg(long)]
    pub ignore_stored_variables: bool,
    /// Log in every client on the loopback interface as root, and refuse all others. For resetting a lost
    /// root password.
    #[arg(long)]
    pub skip_grant_tables: bool,
    /// Letter case of database and table names in a new cluster, as in MySQL: 0, 1 or 2 [default: 0].
    #[arg(long, value_name = "N")]
    pub lower_case_table_names: Option<NameCase>,
}

/// Options of a proxy.
#[derive(Debug, Clone, Args)]
pub struct ProxyArgs {
    /// One or more nodes, from which the proxy learns the others. A port is that node's --sql-port [default: 4000].
    #[arg(long, value_name = "HOST[:PORT],…", value_delimiter = ',', required = true)]
    pub nodes: Vec<String>,
    /// Listen address for the MySQL protocol.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:4000")]
    pub addr: String,
    /// Listen address for /ready, /status and /metrics [default: none].
    #[arg(long, value_name = "HOST:PORT")]
    pub status_addr: Option<String>,
    /// Directory with the proxy's certificates, from `rutile cert proxy`. Defaults to RUTILE_CERTS.
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
    /// Allow non-loopback addresses without certificates. Passwords and data then reach the nodes unencrypted.
    #[arg(long, conflicts_with = "certs")]
    pub insecure: bool,
    /// error, warn, info, debug or trace.
    #[arg(long, value_name = "LEVEL", default_value = "info")]
    pub log_level: String,
    /// Move each session to another node after each command that allows it, in order to test the checkpoints.
    #[arg(long, hide = true)]
    pub move_after_every_command: bool,
}

/// Options of `rutile ctl`.
#[derive(Debug, Clone, Args)]
pub struct CtlArgs {
    /// Cluster to connect to.
    #[command(flatten)]
    pub cluster: ClusterArgs,
    /// Print JSON, one object on each line.
    #[arg(long, global = true)]
    pub json: bool,
    /// Command to run.
    #[command(subcommand)]
    pub command: CtlCommand,
}

/// Subcommands of `rutile ctl`.
#[derive(Debug, Clone, Subcommand)]
pub enum CtlCommand {
    /// List the nodes that were started with `rutile start`.
    Nodes,
    /// Check whether a node can be stopped, show the preferred node, or remove a node.
    Node {
        /// Node command.
        #[command(subcommand)]
        command: NodeCommand,
    },
    /// List the voting placement driver members.
    Members,
    /// List all stores with their capacity, leaders, regions and state.
    Stores,
    /// Inspect or decommission a store.
    Store {
        /// Store command.
        #[command(subcommand)]
        command: StoreCommand,
    },
    /// List all regions in key order.
    Regions {
        /// Maximum number of regions to list; 0 means all.
        #[arg(long, default_value_t = 0)]
        limit: i32,
    },
    /// Look up a region.
    Region {
        /// Lookup method.
        #[command(subcommand)]
        by: RegionBy,
    },
    /// Inspect and manage region operators.
    Operators {
        /// Operator command. Defaults to `show`.
        #[command(subcommand)]
        command: Option<OperatorCommand>,
    },
    /// List, enable or disable schedulers.
    Scheduler {
        /// Scheduler command.
        #[command(subcommand)]
        command: SchedulerCommand,
    },
    /// Show the lock and all MVCC versions of a key.
    Mvcc {
        /// User key, as text or as hexadecimal with a 0x prefix.
        key: String,
    },
    /// Show the GC safe point and everything that holds it back.
    Gc,
    /// Read all files of the stores to find damage, which they then repair. Exits with status 1 if there was
    /// any.
    Verify {
        /// Only this store. Otherwise the placement driver members also write their files again.
        #[arg(long, value_name = "ID")]
        store: Option<StoreId>,
    },
    /// Show or finalize an upgrade.
    Upgrade {
        /// Upgrade command.
        #[command(subcommand)]
        command: UpgradeCommand,
    },
    /// Get a new timestamp.
    Tso,
    /// Show or change the placement driver configuration.
    Config {
        /// Configuration command. Defaults to `show`.
        #[command(subcommand)]
        command: Option<ConfigCommand>,
    },
}

/// Subcommands of `rutile ctl upgrade`.
#[derive(Debug, Clone, Subcommand)]
pub enum UpgradeCommand {
    /// Show the release of each process, and the one whose formats the cluster uses.
    Status,
    /// Enable the formats of the release that all processes run. Older releases are refused from then on.
    Finalize,
}

/// Subcommands of `rutile ctl node`.
#[derive(Debug, Clone, Subcommand)]
pub enum NodeCommand {
    /// Check whether a node can be stopped now without interrupting the service. Exits with status 1 if not.
    CanStop {
        /// The node's id, host or PD address. With separate roles, the host or address of a store or PD
        /// member.
        node: String,
        /// Wait until it can.
        #[arg(long)]
        wait: bool,
    },
    /// Show the node to which clients should connect, and whether the leaders are gathered on it.
    Preferred,
    /// Move all regions and the PD vote off a node and remove it permanently. A running node then exits.
    Remove {
        /// The node's id, host or PD address.
        node: String,
        /// Show the progress until the node has left.
        #[arg(long)]
        wait: bool,
    },
}

/// Subcommands of `rutile ctl store`.
#[derive(Debug, Clone, Subcommand)]
pub enum StoreCommand {
    /// Show a store.
    Show {
        /// The store's id.
        id: StoreId,
    },
    /// Move all regions off a store and remove it permanently.
    Decommission {
        /// The store's id.
        id: StoreId,
        /// Show the progress until the store is empty.
        #[arg(long)]
        wait: bool,
    },
    /// Show the decommissioning progress of a store.
    Progress {
        /// The store's id.
        id: StoreId,
    },
    /// Cancel the decommissioning of a store.
    Keep {
        /// The store's id.
        id: StoreId,
    },
    /// Make the keys that a store has lost to damaged files read as absent. Drop the affected tables first.
    ForgetDamage {
        /// The store's id.
        id: StoreId,
        /// Do so although their regions have other replicas, which can then differ from this one.
        #[arg(long)]
        force: bool,
    },
}

/// Subcommands of `rutile ctl operators`.
#[derive(Debug, Clone, Subcommand)]
pub enum OperatorCommand {
    /// Show the running operators, or the latest operator of a region.
    Show {
        /// The region's id.
        region: Option<RegionId>,
    },
    /// Show finished operators.
    History,
    /// Start an operator.
    Add {
        /// Operator to start.
        #[command(subcommand)]
        operator: NewOperator,
    },
    /// Cancel the operator of a region.
    Cancel {
        /// The region's id.
        region: RegionId,
    },
}

/// Operators that can be started manually.
#[derive(Debug, Clone, Subcommand)]
pub enum NewOperator {
    /// Transfer leadership to a peer.
    TransferLeader {
        /// The region's id.
        region: RegionId,
        /// The store of the peer.
        store: StoreId,
    },
    /// Add a peer.
    AddPeer {
        /// The region's id.
        region: RegionId,
        /// The store of the new peer.
        store: StoreId,
    },
    /// Remove a peer.
    RemovePeer {
        /// The region's id.
        region: RegionId,
        /// The store of the peer.
        store: StoreId,
    },
    /// Move a peer to another store.
    TransferPeer {
        /// The region's id.
        region: RegionId,
        /// The store of the peer.
        from: StoreId,
        /// The store of the new peer.
        to: StoreId,
    },
    /// Split a region into two or more.
    Split {
        /// The region's id.
        region: RegionId,
        /// Split keys. Each is a transactional user key as text or 0x-prefixed hexadecimal, or `table:`
        /// followed by a table id or database.table. If omitted, the store chooses.
        keys: Vec<String>,
    },
    /// Merge a region into an adjacent one.
    Merge {
        /// The region's id.
        region: RegionId,
        /// The adjacent region's id.
        target: RegionId,
    },
    /// Scatter regions across the stores.
    Scatter {
        /// The regions' ids.
        #[arg(required = true)]
        regions: Vec<RegionId>,
    },
}

/// Subcommands of `rutile ctl scheduler`.
#[derive(Debug, Clone, Subcommand)]
pub enum SchedulerCommand {
    /// List the enabled schedulers.
    List,
    /// Enable a scheduler.
    On {
        /// Scheduler name.
        name: String,
    },
    /// Disable a scheduler.
    Off {
        /// Scheduler name.
        name: String,
    },
}

/// Subcommands of `rutile ctl config`.
#[derive(Debug, Clone, Subcommand)]
pub enum ConfigCommand {
    /// Show the configuration.
    Show,
    /// Change a scheduling setting.
    Set {
        /// Setting name, such as max-replicas.
        name: String,
        /// New value. Lists are comma-separated.
        value: String,
    },
}

/// Ways to look up a region.
#[derive(Debug, Clone, Subcommand)]
pub enum RegionBy {
    /// Look up a region by id.
    Id {
        /// The region's id.
        id: RegionId,
    },
    /// Look up the region that contains a key.
    Key {
        /// Transactional user key, as text or as hexadecimal with a 0x prefix.
        key: String,
    },
    /// List the regions of a table.
    Table {
        /// The table's id, or database.table.
        table: String,
    },
}
