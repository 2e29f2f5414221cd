//! The `rutile` binary: the playground, nodes, the `pd`, `kv` and `sql` servers, and the operator tools. As a
//! library, it runs a playground inside a test process.

#[macro_use]
mod output;

pub mod backup;
pub mod bug_report;
pub mod cert;
pub mod cli;
pub mod config;
pub mod ctl;
mod diagnostics;
pub mod doctor;
pub mod encrypt;
pub mod error;
pub mod liveness;
pub mod local_pd;
pub mod local_transport;
pub mod logging;
pub mod memory;
pub mod migrate;
pub mod node;
pub mod permissions;
pub mod playground;
pub mod ports;
pub mod processes;
pub mod proxy;
pub mod recover;
pub mod release;
pub mod runtime;
pub mod security;
pub mod status_port;
pub mod traces;
pub mod waiting;

use cli::{Cli, Command};
pub use error::{Error, Result};

/// Runs the command of a command line until it ends.
///
/// # Errors
///
/// Fails if the command does.
pub fn run(cli: Cli, runtime: &tokio::runtime::Runtime) -> Result<()> {
    runtime.block_on(async {
        match cli.command {
            None => processes::playground(&cli.playground).await,
            Some(Command::Playground(args)) => processes::playground(&args).await,
            Some(Command::Start(args)) => node::run(&args).await,
            Some(Command::Pd(args)) => processes::pd(&args).await,
            Some(Command::Kv(args)) => processes::kv(&args).await,
            Some(Command::Sql(args)) => processes::sql(&args).await,
            Some(Command::Proxy(args)) => proxy::run(&args).await,
            Some(Command::Ctl(args)) => ctl::run(&args).await,
            Some(Command::Import(args)) => match &args.follow {
                Some(url) => rutile_migrate::follow(url, &args.to, args.jobs).await.map_err(Into::into),
                None => rutile_import::run(&args).await.map_err(Into::into),
            },
            Some(Command::Migrate(command)) => migrate::run(&command).await,
            Some(Command::Export(args)) => backup::export(&args).await,
            Some(Command::Backup(args)) => backup::back_up(&args).await,
            Some(Command::Restore(args)) => backup::restore(&args).await,
            Some(Command::Cert(command)) => cert::run(&command),
            Some(Command::Encrypt(args)) => encrypt::run(&args),
            Some(Command::Doctor(args)) => doctor::run(&args).await,
            Some(Command::BugReport(args)) => bug_report::run(&args).await,
            Some(Command::Manpages { dir }) => Cli::write_manual_pages(&dir),
            Some(Command::Recover(args)) => recover::run(&args).await,
            Some(Command::Completions { shell }) => {
                Cli::print_completions(shell);
                Ok(())
            }
        }
    })
}
