//! The `ctl` commands that verify the files of a cluster, and make a store forget its lost keys.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use rutile_client::Client;
use rutile_console::survey::{Store, Topology};
use rutile_health::damage::{LostKeys, Verification};
use rutile_net::http;
use rutile_proto::ids::StoreId;
use rutile_proto::release::Release;
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{Format, Pd};
use crate::error::{Error, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time for which a store may neither advance its pass nor come back from a restart.
const STORE_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum number of passes on one store. Each ends at the first damaged file.
const PASSES_MAX: usize = 5;

async fn call<T: DeserializeOwned>(
    address: &str,
    method: &str,
    path: &str,
) -> std::result::Result<T, String> {
    let response = http::call(address, method, path, None).await.map_err(|error| error.to_string())?;
    serde_json::from_value(response).map_err(|error| error.to_string())
}

/// Prints a step in the verification of a process. `is_ok` is false if it has found damage or has failed.
fn report(format: Format, process: &str, is_ok: bool, message: &str) {
    format.print(
        &json!({ "process": process, "ok": is_ok, "message": message }),
        &format!("{process}: {message}"),
    );
}

/// Verifies the files of one store, or those of all stores and PD members. It takes one store at a time,
/// because a store that finds damage restarts.
///
/// # Errors
///
/// Fails if PD has no leader, if a file was damaged, or if a process could not be verified.
pub(crate) async fn verify(client: &Client, only: Option<StoreId>, format: Format) -> Result<()> {
    let topology = Topology::read(client).await.map_err(|_| Error::NoPdLeader)?;
    if topology
        .stores
        .iter()
        .any(|store| Release::from_store_version(&store.store.version) == Release::FOREIGN)
    {
        format.print_message("The files of a TiKV cluster cannot be verified.");
        return Ok(());
    }
    let mut stores: Vec<&Store> = topology.stores.iter().collect();
    stores
        .retain(|store| store.store.state_name != "Tombstone" && only.is_none_or(|id| store.store.id == id));
    let mut is_intact = true;
    match only {
        Some(id) if stores.is_empty() => return Err(Error::Ctl(format!("there is no store {id}"))),
        Some(_) => {}
        None => is_intact &= rewrite_pd_files(&topology, format).await,
    }
    for Store { store, .. } in stores {
        let name = format!("store {} at {}", store.id, store.address);
        is_intact &= verify_store(&name, &store.address, format).await;
    }
    if is_intact {
        Ok(())
    } else {
        Err(Error::Ctl("some files were damaged or could not be verified".to_owned()))
    }
}

/// Makes each PD member write its files again from memory, and returns whether all have.
async fn rewrite_pd_files(topology: &Topology, format: Format) -> bool {
    let mut addresses: BTreeSet<String> =
        topology.members.iter().map(|(_, address)| address.clone()).collect();
    // The members are only the voters, but every node has PD's files.
    if let Some((_, leader)) = topology.members.first()
        && let Ok(response) = http::call(leader, "GET", "/pd/api/v1/nodes", None).await
    {
        let nodes =
            response["nodes"].as_array().into_iter().flatten().filter(|node| node["state_name"] == "Up");
        addresses.extend(nodes.filter_map(|node| node["address"].as_str()).map(str::to_owned));
    }
    let mut is_done = true;
    for address in addresses {
        let name = format!("placement driver at {address}");
        match http::call(&address, "POST", "/pd/api/v1/rewrite-files", None).await {
            Ok(_) => report(format, &name, true, "rewrote its files"),
            Err(error) => {
                report(format, &name, false, &format!("cannot rewrite its files: {error}"));
                is_done = false;
            }
        }
    }
    is_done
}

/// Repeats passes on a store until one finds no damage, and returns whether that was the first.
async fn verify_store(name: &str, address: &str, format: Format) -> bool {
    let report_failure = |message: &str| report(format, name, false, message);
    for pass in 0..PASSES_MAX {
        let request: Verification = match call(address, "POST", Verification::PATH).await {
            Ok(request) => request,
            Err(reason) => {
                report_failure(&format!("not verified: {reason}"));
                return false;
            }
        };
        let has_restarted = |state: &Verification| state.run != request.run;
        let has_ended = |state: &Verification| has_restarted(state) || state.finished >= request.requested;
        let Some(state) = wait_for(address, has_ended).await else { break };
        match (&state.damage, &state.error) {
            _ if has_restarted(&state) => report_failure("restarted during the verification; see its log"),
            (Some(damage), _) => {
                report_failure(&format!("{damage}; waiting while it restarts and salvages its files"))
            }
            (None, Some(error)) => {
                report_failure(&format!("not verified: {error}"));
                return false;
            }
            (None, None) => {
                report(format, name, true, &format!("verified {:.1} MiB", state.bytes as f64 / 1_048_576.0));
                return pass == 0;
            }
        }
        if wait_for(address, has_restarted).await.is_none() {
            break;
        }
    }
    report_failure("gave up; see its log");
    false
}

/// Polls a store until its state passes a test. Returns `None` if it makes no progress for too long.
async fn wait_for(address: &str, is_reached: impl Fn(&Verification) -> bool) -> Option<Verification> {
    let mut bytes = 0;
    let mut progressed_at = Instant::now();
    while progressed_at.elapsed() < STORE_TIMEOUT {
        match call::<Verification>(address, "GET", Verification::PATH).await {
            Ok(state) if is_reached(&state) => return Some(state),
            Ok(state) if state.bytes != bytes => (bytes, progressed_at) = (state.bytes, Instant::now()),
            _ => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    None
}

impl Pd {
    /// Makes the keys that a store has lost read as absent.
    pub(super) async fn forget_damage(&self, id: StoreId, force: bool) -> Result<()> {
        let store = self.http("GET", &format!("/store/{id}"), None).await?;
        let address = store["store"]["address"].as_str().unwrap_or_default();
        let store_error = |reason: String| Error::Ctl(format!("store {id} at {address}: {reason}"));
        let lost: LostKeys = call(address, "GET", LostKeys::PATH).await.map_err(store_error)?;
        if lost.gaps.is_empty() {
            self.format.print_message(&format!("Store {id} has no lost keys."));
            return Ok(());
        }
        if !lost.is_final && !force {
            return Err(Error::Ctl(format!(
                "store {id} can get its lost keys from other replicas; use --force only if all of them are damaged too"
            )));
        }
        let forgotten = http::call(address, "POST", LostKeys::FORGET_PATH, None).await;
        forgotten.map_err(|error| store_error(error.to_string()))?;
        self.format.print_message(&format!("The keys that store {id} has lost now read as absent."));
        Ok(())
    }
}
