//! Command-line arguments.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use rutile_transfer::remote::ServerArgs;

/// Supported dump formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Dialect {
    /// mysqldump, mariadb-dump, mydumper
    Mysql,
    /// As mysql, for a dump of MariaDB that is not recognized as one
    Mariadb,
    /// pg_dump, as plain text
    Postgres,
    /// .dump of sqlite3
    Sqlite,
}

impl Dialect {
    /// Returns whether the dumps are MySQL's or MariaDB's.
    pub fn is_mysql_family(self) -> bool {
        matches!(self, Dialect::Mysql | Dialect::Mariadb)
    }
}

/// Options of `rutile import`.
#[derive(Debug, Clone, Args)]
pub struct ImportArgs {
    /// Dumps (.sql), data files (.csv, .tsv, .parquet), optionally compressed (.gz, .zst), or directories of
    /// them, such as mydumper output.
    #[arg(required_unless_present = "follow", value_name = "PATH")]
    pub sources: Vec<PathBuf>,
    /// Alias for `rutile migrate start --source URL`.
    #[arg(long, value_name = "URL", conflicts_with_all = ["sources", "database", "table"])]
    pub follow: Option<String>,
    /// Target server.
    #[command(flatten)]
    pub to: ServerArgs,
    /// Default database for sources that name none.
    #[arg(long)]
    pub database: Option<String>,
    /// SQL dialect of the dumps.
    #[arg(long, value_enum, default_value_t = Dialect::Mysql)]
    pub dialect: Dialect,
    /// Number of tables to import concurrently.
    #[arg(long, default_value_t = 4, value_name = "N")]
    pub jobs: usize,
    /// File that records the completed tables, so that an import can be resumed.
    #[arg(long, default_value = "rutile-import.checkpoint", value_name = "FILE")]
    pub checkpoint: PathBuf,
    /// CSV, Parquet: target table. By default it is taken from the file name: database.table.csv or
    /// table.csv.
    #[arg(long)]
    pub table: Option<String>,
    /// CSV: the first line contains the column names.
    #[arg(long)]
    pub header: bool,
    /// CSV: field delimiter.
    #[arg(long, default_value = ",", value_name = "TEXT")]
    pub delimiter: String,
    /// CSV: text that represents NULL.
    #[arg(long, value_name = "TEXT")]
    pub null: Option<String>,
    /// CSV, Parquet: allow importing into a non-empty table.
    #[arg(long)]
    pub append: bool,
    /// CSV, Parquet: convert invalid values to the closest valid ones with a warning, instead of failing the
    /// table.
    #[arg(long)]
    pub lenient: bool,
}
