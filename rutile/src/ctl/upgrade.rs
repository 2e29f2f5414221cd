//! `rutile ctl upgrade`: the releases of the processes, and the step that ends an upgrade.

use rutile_catalog::service::upgrade;
use rutile_client::Client;

use crate::cli::UpgradeCommand;
use crate::error::{Error, Result};

/// Runs the command, and prints the resulting state.
pub(super) async fn run(endpoints: &[String], command: &UpgradeCommand) -> Result<()> {
    // A member has just answered, so only its leader can be missing.
    let client = Client::connect(endpoints).await.map_err(|_| Error::NoPdLeader)?;
    let state = match command {
        UpgradeCommand::Status => Box::pin(upgrade::status(&client)).await,
        UpgradeCommand::Finalize => Box::pin(upgrade::finalize(&client)).await,
    };
    let state = state.map_err(|error| Error::Ctl(error.to_string()))?;
    say!("process\trelease");
    for (name, release) in &state.processes {
        say!("{name}\t{release}");
    }
    let enabled = state.enabled;
    let target = state.target();
    let advice = match state.older_than(target) {
        _ if target == enabled => "There is nothing left to finalize.".to_owned(),
        Some(_) => format!("Some processes do not run {target} yet."),
        None => format!("`rutile ctl upgrade finalize` enables {target}, and ends the way back."),
    };
    say!("Release {enabled} is enabled. {advice}");
    Ok(())
}
