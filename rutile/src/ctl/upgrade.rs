//! `rutile ctl upgrade`: the releases of the processes, and the step that ends an upgrade.

use rutile_catalog::service::upgrade;
use rutile_client::Client;
use serde_json::{Value, json};

use super::{Format, show};
use crate::cli::UpgradeCommand;
use crate::error::{Error, Result};

/// Runs the command, and prints the resulting state.
pub(super) async fn run(endpoints: &[String], command: &UpgradeCommand, format: Format) -> Result<()> {
    // A member has just answered, so only its leader can be missing.
    let client = Client::connect(endpoints).await.map_err(|_| Error::NoPdLeader)?;
    let state = match command {
        UpgradeCommand::Status => Box::pin(upgrade::status(&client)).await,
        UpgradeCommand::Finalize => Box::pin(upgrade::finalize(&client)).await,
    };
    let state = state.map_err(|error| Error::Ctl(error.to_string()))?;
    let enabled = state.enabled;
    let target = state.target();
    let advice = match state.older_than(target) {
        _ if target == enabled => "There is nothing left to finalize.".to_owned(),
        Some(_) => format!("Some processes do not run {target} yet."),
        None => format!("`rutile ctl upgrade finalize` enables {target}, and ends the way back."),
    };
    let processes: Vec<Value> = state
        .processes
        .iter()
        .map(|(name, release)| json!({ "name": name, "release": release.to_string() }))
        .collect();
    let object = json!({
        "processes": processes,
        "enabled": enabled.to_string(),
        "target": target.to_string(),
        "can_finalize": target != enabled && state.older_than(target).is_none(),
    });
    let rows = state.processes.iter().map(|(name, release)| format!("{name}\t{release}"));
    let table = show::table("process\trelease", rows);
    format.print(&object, &format!("{table}\nRelease {enabled} is enabled. {advice}"));
    Ok(())
}
