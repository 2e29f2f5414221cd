//! Command-line arguments of `rutile migrate`.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use mysql_async::Opts;
use rutile_schema::model::replica::{ReplicaSettings, SourceTable};
use rutile_transfer::error::{Error, Result};
use rutile_transfer::remote::{ServerArgs, read_secret};

/// The steps of a migration.
#[derive(Debug, Clone, Subcommand)]
pub enum MigrateCommand {
    /// Try a server's definitions, accounts and statements on a temporary Rutile, and report what would fail.
    Check(super::check::CheckArgs),
    /// Start or resume the job that copies a server and follows it, and wait until it has caught up.
    Start(MigrateStartArgs),
    /// Show the job's progress, its lag, and what it has skipped or translated.
    Status(MigrateStatusArgs),
    /// Compare the data of the source and the cluster, and name the rows that differ.
    Verify(super::verify::VerifyArgs),
    /// Compare the data, and replace the rows that differ with the source's.
    Repair(super::verify::VerifyArgs),
    /// Copy tables again, while the job follows the others.
    Recopy(super::repair::RecopyArgs),
    /// Run the reads of a query log on both sides, and compare their answers and latency.
    Replay(super::replay::ReplayArgs),
    /// Stop the job. The copy stays read-only.
    Stop(ServerArgs),
    /// Move the writes to the cluster and make the source follow it, or with --back, the reverse.
    Cutover(CutoverArgs),
    /// Open the copy for writes because the source is gone, and report the last transaction applied.
    Promote(PromoteArgs),
    /// Delete the job, and leave the copied databases writable as they are.
    Discard(ServerArgs),
}

/// Options for connecting to the source.
#[derive(Debug, Clone, Default, Args)]
pub struct SourceArgs {
    /// The MySQL, MariaDB or Rutile server, as `mysql://user@host:port/[database,…]`. Add `?require_ssl=true`
    /// for TLS, and `&verify_identity=false` if its certificate does not name the host. Defaults to the job's
    /// source.
    #[arg(long, value_name = "URL")]
    pub source: Option<String>,
    /// Further addresses, at which the source's successor may be found after a failover.
    #[arg(long, value_name = "HOST:PORT", value_delimiter = ',', requires = "source")]
    pub failover: Vec<String>,
    /// File with the password for the source. Defaults to RUTILE_SOURCE_PASSWORD.
    #[arg(long, value_name = "FILE")]
    pub source_password_file: Option<PathBuf>,
    /// Use TLS, and trust the certificates in this PEM file.
    #[arg(long, value_name = "FILE", requires = "source")]
    pub source_ca: Option<PathBuf>,
}

impl SourceArgs {
    /// Puts the source into `settings`, if one is given, and returns the password, if one is given.
    pub fn apply(&self, settings: &mut ReplicaSettings) -> Result<Option<String>> {
        let mut password = self.source_password_file.as_deref().map(read_secret).transpose()?;
        if let Some(url) = &self.source {
            // The parser's message may quote the password.
            let options = Opts::from_url(url).map_err(|_| {
                Error::Config("the source must be mysql://user@host:port/[database,…]".to_owned())
            })?;
            let mut hosts = vec![options.ip_or_hostname().to_owned()];
            hosts.extend(self.failover.iter().cloned());
            settings.hosts = hosts.join(",");
            settings.port = options.tcp_port();
            settings.user = options.user().unwrap_or("root").to_owned();
            let databases = options.db_name().unwrap_or_default().split(',').filter(|name| !name.is_empty());
            settings.databases = databases.map(str::to_owned).collect();
            settings.databases.sort_unstable();
            settings.databases.dedup();
            let tls = options.ssl_opts();
            let is_lax = tls.is_some_and(|tls| tls.skip_domain_validation() || tls.accept_invalid_certs());
            settings.tls_ca = self.source_ca.as_deref().map(read_secret).transpose()?.unwrap_or_default();
            settings.uses_tls = tls.is_some() || self.source_ca.is_some();
            settings.verifies_host = settings.uses_tls && !is_lax;
            password = password.or_else(|| options.pass().map(str::to_owned));
        }
        Ok(password.or_else(|| std::env::var("RUTILE_SOURCE_PASSWORD").ok()))
    }
}

/// Options that select tables.
#[derive(Debug, Clone, Default, Args)]
pub struct FilterArgs {
    /// Follow only these tables and views.
    #[arg(long, value_name = "DATABASE.TABLE", value_delimiter = ',', value_parser = parse_table)]
    pub include: Vec<SourceTable>,
    /// Leave out these tables and views.
    #[arg(long, value_name = "DATABASE.TABLE", value_delimiter = ',', value_parser = parse_table)]
    pub exclude: Vec<SourceTable>,
}

impl FilterArgs {
    /// Puts the lists that are given into `settings`.
    pub fn apply(&self, settings: &mut ReplicaSettings) {
        let filter = &mut settings.tables;
        for (given, tables) in [(&self.include, &mut filter.included), (&self.exclude, &mut filter.excluded)]
        {
            if !given.is_empty() {
                tables.clone_from(given);
                tables.sort_unstable();
                tables.dedup();
            }
        }
    }
}

/// Options of `rutile migrate start`. An existing job keeps the settings that are not given.
#[derive(Debug, Clone, Args)]
pub struct MigrateStartArgs {
    /// The server to follow.
    #[command(flatten)]
    pub from: SourceArgs,
    /// The cluster that runs the job.
    #[command(flatten)]
    pub to: ServerArgs,
    /// Copy nothing, and follow from this position, which the databases already have: a GTID set or
    /// file:offset.
    #[arg(long, value_name = "POSITION")]
    pub position: Option<String>,
    /// Number of connections that copy rows [default: 4].
    #[arg(long, value_name = "N")]
    pub jobs: Option<u64>,
    /// Copy every table in key ranges of this many rows. By default only large tables are split.
    #[arg(long, value_name = "N")]
    pub range_rows: Option<u64>,
    /// Copy at most this many rows per second, to protect the source. 0 lifts the limit.
    #[arg(long, value_name = "ROWS")]
    pub rate_limit: Option<u64>,
    /// The tables to follow.
    #[command(flatten)]
    pub filter: FilterArgs,
    /// Replace text that its column's character set cannot store here, instead of stopping.
    #[arg(long)]
    pub accept_changed_text: bool,
    /// Leave out the source's accounts.
    #[arg(long)]
    pub no_accounts: bool,
    /// Accept a source whose lower_case_table_names differs from the cluster's.
    #[arg(long)]
    pub ignore_lower_case_table_names: bool,
    /// Return as soon as the job has reached the source.
    #[arg(long)]
    pub detach: bool,
}

/// Parses `database.table`. Either part may be in backticks. Without them, the database ends at the first dot.
pub(crate) fn parse_table(text: &str) -> std::result::Result<SourceTable, String> {
    let mut is_quoted = false;
    let parts = text.split_once(|char: char| {
        is_quoted ^= char == '`' && text.starts_with('`');
        char == '.' && !is_quoted
    });
    let unquoted = |name: &str| match name.strip_prefix('`') {
        Some(rest) => rest.strip_suffix('`').unwrap_or_default().replace("``", "`"),
        None => name.to_owned(),
    };
    match parts.map(|(database, table)| (unquoted(database), unquoted(table))) {
        Some((database, table)) if !database.is_empty() && !table.is_empty() => {
            Ok(SourceTable { database, table })
        }
        _ => Err("write it as database.table".to_owned()),
    }
}

/// Options of `rutile migrate status`.
#[derive(Debug, Clone, Args)]
pub struct MigrateStatusArgs {
    /// The cluster that runs the job.
    #[command(flatten)]
    pub to: ServerArgs,
    /// The source, for finding writes on the old side of a cutover.
    #[command(flatten)]
    pub from: SourceArgs,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// Options of `rutile migrate cutover`.
#[derive(Debug, Clone, Args)]
pub struct CutoverArgs {
    /// The server that the job follows, or has followed.
    #[command(flatten)]
    pub from: SourceArgs,
    /// The cluster.
    #[command(flatten)]
    pub to: ServerArgs,
    /// Move the writes from the cluster back to the source.
    #[arg(long)]
    pub back: bool,
    /// Give up an unfinished cutover, and reopen the side that had the writes.
    #[arg(long)]
    pub abort: bool,
    /// The address at which the source reaches the cluster. Defaults to --server.
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// Do not make the old side follow the new one. It cannot take over again.
    #[arg(long)]
    pub no_way_back: bool,
    /// With --back, go on although accounts regain privileges that were revoked on the cluster.
    #[arg(long, requires = "back")]
    pub restore_privileges: bool,
    /// Do not ask. Without this and without a terminal, the command only shows its plan.
    #[arg(long, short)]
    pub yes: bool,
    /// Wait for statements that must be run by hand, instead of exiting. This is the default on a terminal.
    #[arg(long)]
    pub wait: bool,
    /// Number of connections that compare rows.
    #[arg(long, default_value_t = 4, value_name = "N")]
    pub jobs: usize,
}

/// Options of `rutile migrate promote`.
#[derive(Debug, Clone, Args)]
pub struct PromoteArgs {
    /// The cluster that runs the job.
    #[command(flatten)]
    pub to: ServerArgs,
    /// Promote although the source answers and may be writable. Its further writes are lost.
    #[arg(long)]
    pub force: bool,
    /// Skip this many values of each INT or BIGINT AUTO_INCREMENT column, which lost transactions may have
    /// used.
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub auto_increment_gap: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_names_may_be_quoted() {
        for (text, database, table) in [
            ("d.t.u", "d", "t.u"),
            ("`d`.`t`", "d", "t"),
            ("`a.``b`.t", "a.`b", "t"),
            ("a`b.`t.u`", "a`b", "t.u"),
        ] {
            let name = parse_table(text).unwrap();
            assert_eq!((name.database.as_str(), name.table.as_str()), (database, table));
        }
        for text in ["t", "`d.t`", "d.`t", "d.``", ".t"] {
            assert!(parse_table(text).is_err(), "{text}");
        }
    }

    #[test]
    fn url_becomes_settings() {
        let args = SourceArgs {
            source: Some(
                "mysql://mover:p%40ss@a:3307/shop,blog?require_ssl=true&verify_identity=false".to_owned(),
            ),
            failover: vec!["b:3308".to_owned(), "c".to_owned()],
            ..SourceArgs::default()
        };
        let mut settings = ReplicaSettings::default();
        assert_eq!(args.apply(&mut settings).unwrap().as_deref(), Some("p@ss"));
        let addresses = [("a", 3307), ("b", 3308), ("c", 3307)].map(|(host, port)| (host.to_owned(), port));
        assert_eq!(settings.addresses(), addresses);
        assert!(settings.databases == ["blog", "shop"] && settings.uses_tls && !settings.verifies_host);
    }
}
