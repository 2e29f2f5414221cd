//! `rutile migrate check`: rehearses a migration on a temporary server, and reports what would fail.
//!
//! The source and the real cluster are only read. The caller provides the temporary server.

mod findings;
mod objects;
mod prerequisites;
mod samples;
pub(crate) mod settings;
mod statements;
mod values;
mod way_back;
pub mod zones;

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;

use clap::Args;
use futures::future::LocalBoxFuture;
use mysql_async::OptsBuilder;
use mysql_async::prelude::Queryable;
use rutile_replication::definitions::{self, Object};
use rutile_replication::scope::Scope;
use rutile_replication::source::{PACKET_BYTES_MAX, Source};
use rutile_schema::model::replica::ReplicaSettings;
use rutile_transfer::error::{Error, Result};
use rutile_transfer::output::{counted, say};
use rutile_transfer::remote::{RemoteServer, ServerArgs};

use self::findings::{Findings, Level, Topic};
use self::samples::Samples;
use super::args::{FilterArgs, SourceArgs};

/// Options of `rutile migrate check`.
#[derive(Debug, Clone, Args)]
pub struct CheckArgs {
    /// The server to check.
    #[command(flatten)]
    pub from: SourceArgs,
    /// The tables that the job is to follow.
    #[command(flatten)]
    pub filter: FilterArgs,
    /// Also try the statements of this slow or general log. Can be repeated.
    #[arg(long, value_name = "FILE")]
    pub log: Vec<PathBuf>,
    /// Also read all text and JSON, and name the rows that Rutile cannot store.
    #[arg(long)]
    pub data: bool,
    /// With --data, name only the rows that would stop a job which has this option.
    #[arg(long, requires = "data")]
    pub accept_changed_text: bool,
    /// Leave out the source's accounts.
    #[arg(long)]
    pub no_accounts: bool,
    /// Compare settings and names with this cluster, instead of a new one. It is only read. Defaults to
    /// RUTILE_SERVER.
    #[arg(long, value_name = "HOST:PORT")]
    pub server: Option<String>,
    /// User name for --server. Defaults to RUTILE_USER.
    #[arg(long, default_value = "root")]
    pub user: String,
    /// File with the password for --server. Defaults to RUTILE_PASSWORD.
    #[arg(long, value_name = "FILE")]
    pub password_file: Option<PathBuf>,
    /// Use TLS for --server, and trust the ca.crt in this directory. Defaults to RUTILE_CERTS.
    #[arg(long, value_name = "DIR")]
    pub certs: Option<PathBuf>,
}

/// A check that has reached its source.
pub struct Check {
    source: Source,
    scope: Scope,
    settings: ReplicaSettings,
    databases: Vec<String>,
    samples: Samples,
    reads_rows: bool,
    cluster: Option<RemoteServer>,
}

impl Check {
    /// Connects to the source, and collects the sampled statements.
    pub async fn open(args: &CheckArgs) -> Result<Check> {
        if args.from.source.is_none() {
            return Err(Error::Config("give --source mysql://user@host:port/[database,…]".to_owned()));
        }
        let mut settings = ReplicaSettings {
            copies_accounts: !args.no_accounts,
            accept_changed_text: args.accept_changed_text,
            ..ReplicaSettings::default()
        };
        let password = args.from.apply(&mut settings)?.unwrap_or_default();
        args.filter.apply(&mut settings);
        let (host, port) = settings.addresses().into_iter().next().unwrap_or_default();
        let source = Source::open(&settings, &password, &host, port).await?;
        let scope = Scope::new(&settings, source.name_case(), source.name_case())?;
        let mut conn = source.connect().await?;
        let databases = scope.source_databases(&mut conn).await?;
        if let Some(name) = scope.missing_database(&databases) {
            return Err(Error::Import(format!("{} has no database {name}", source.server.address())));
        }
        let mut samples = Samples::new(&scope, &databases);
        samples.read_digests(&mut conn).await?;
        for path in &args.log {
            tokio::task::block_in_place(|| samples.read_log(path))?;
        }
        let cluster = args.server.clone().map(|server| ServerArgs {
            server,
            user: args.user.clone(),
            password_file: args.password_file.clone(),
            certs: args.certs.clone(),
        });
        let cluster = cluster.as_ref().map(RemoteServer::from_args).transpose()?;
        Ok(Check { source, scope, settings, databases, samples, reads_rows: args.data, cluster })
    }

    /// Returns the `lower_case_table_names` that the temporary server must have.
    pub fn name_case(&self) -> u64 {
        self.source.name_case()
    }

    /// Runs the check on a new, empty server, and prints the report. Fails if the report has a problem.
    pub fn run(&self, temporary: SocketAddr) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let source = &self.source;
            let scope = &self.scope;
            let databases = &self.databases;
            let temporary = secure(temporary).await?;
            let mut findings = Findings::default();
            let mut conn = source.connect().await?;
            prerequisites::check_source(source, &self.settings, &mut findings).await?;
            let mut objects = definitions::list(&mut conn, databases).await?;
            let tables: Vec<_> = objects.iter().filter_map(Object::table).collect();
            let misspelled = scope.check_filter(&self.settings.tables, &tables)?;
            for warning in misspelled.into_iter().chain(scope.divided_foreign_keys(&mut conn).await?) {
                findings.add_job_note(Topic::Definitions, &warning);
            }
            objects.retain(|object| object.table().is_none_or(|name| scope.selects(&name)));
            prerequisites::check_names(source, scope, &objects, self.cluster.as_ref(), &mut findings).await?;
            let schema =
                objects::create_definitions(source, scope, &objects, &temporary, &mut findings).await?;
            values::check(source, &schema, self.reads_rows, &mut findings).await?;
            way_back::check(source, databases, &objects, &schema, &temporary, &mut findings).await?;
            way_back::check_definers(source, self.cluster.as_ref().unwrap_or(&temporary), &mut findings)
                .await?;
            settings::compare(source, &temporary, self.cluster.as_ref(), &mut findings).await?;
            if self.settings.copies_accounts {
                objects::create_accounts(source, scope, &temporary, self.cluster.as_ref(), &mut findings)
                    .await?;
            }
            statements::try_all(source, scope, &self.samples, &temporary, &mut findings).await?;

            let problems = findings.count(Level::Problem);
            let warnings = counted(findings.count(Level::Warning), "warning");
            let _ = write!(std::io::stdout(), "{findings}");
            if problems > 0 {
                return Err(Error::Import(format!("found {} and {warnings}", counted(problems, "problem"))));
            }
            say(&format!("No problems found; {warnings}."));
            Ok(())
        })
    }
}

/// Keeps the source's events from running on the temporary server, and other local users from reading its
/// password hashes.
async fn secure(address: SocketAddr) -> Result<RemoteServer> {
    let options = OptsBuilder::default()
        .ip_or_hostname(address.ip().to_string())
        .tcp_port(address.port())
        .user(Some("root"))
        // Any new server takes its password from there.
        .pass(std::env::var("RUTILE_ROOT_PASSWORD").ok())
        .max_allowed_packet(Some(PACKET_BYTES_MAX));
    let mut conn = RemoteServer(options.clone().into()).connect("").await?;
    let password = uuid::Uuid::new_v4().to_string();
    conn.query_drop("SET GLOBAL event_scheduler = OFF").await?;
    conn.query_drop(format!("ALTER USER CURRENT_USER() IDENTIFIED BY '{password}'")).await?;
    Ok(RemoteServer(options.pass(Some(password)).into()))
}
