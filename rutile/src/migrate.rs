//! `rutile migrate`, and the temporary playground that its `check` needs.

use futures::future::LocalBoxFuture;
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
    Ok(rutile_migrate::run(command, rehearse).await?)
}

fn rehearse(check: Check) -> LocalBoxFuture<'static, rutile_transfer::error::Result<()>> {
    Box::pin(async move {
        run_on_playground(&check).await.map_err(|error| ImportError::Import(error.to_string()))
    })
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
