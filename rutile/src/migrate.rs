//! `rutile migrate`, and the temporary playground that its `check` needs.

use rutile_base::signals::StopSignals;
use rutile_migrate::args::MigrateCommand;
use rutile_migrate::check::Check;
use rutile_transfer::error::Error as ImportError;

use crate::config::PlaygroundConfig;
use crate::error::Result;
use crate::playground::Playground;

/// Runs a command.
///
/// # Errors
///
/// Fails if the command does, or finds a problem.
pub async fn run(command: &MigrateCommand) -> Result<()> {
    let rehearse = async |check: Check| {
        let outcome = run_on_playground(&check).await;
        outcome.map_err(|error| ImportError::Import(error.to_string()))
    };
    Ok(Box::pin(rutile_migrate::run(command, rehearse)).await?)
}

async fn run_on_playground(check: &Check) -> Result<()> {
    let mut signals = StopSignals::install()?;
    let mut config = PlaygroundConfig::disposable();
    config.sql.lower_case_table_names = check.name_case().try_into().ok();
    let playground = Playground::start(config).await?;
    let outcome = tokio::select! {
        outcome = check.run(playground.addresses().sql) => outcome,
        _ = signals.wait() => Err(ImportError::Import("interrupted".to_owned())),
    };
    playground.shutdown().await;
    Ok(outcome?)
}
