//! Asks the stores and PD for the [progress](rutile_health::progress) of their voters, and for the processes
//! that they cannot reach. All these requests can be repeated. A request that is not answered counts against
//! its process.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use rutile_health::progress::{PdProgress, StoreProgress, WAIT};
use rutile_net::{Vitals, http};
use rutile_proto::ids::StoreId;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::survey::{StoreMeta, Survey, Topology};
use crate::timeout::TIMEOUT;

const ANSWER_TIMEOUT: Duration = WAIT.saturating_add(TIMEOUT);

/// The progress of all voters at one moment.
#[derive(Default)]
pub struct Progress {
    /// The answers of the stores.
    pub stores: BTreeMap<StoreId, StoreProgress>,
    pub pd: PdProgress,
    /// The address of each process that cannot reach others although they are up, with their addresses.
    pub broken_links: Vec<(String, Vec<String>)>,
}

impl Progress {
    /// Asks the PD leader and all stores. It does not test the links.
    ///
    /// # Errors
    ///
    /// Fails with the reason if PD does not answer.
    pub async fn observe(topology: &Topology) -> Result<Progress, String> {
        let stores = topology.stores.iter().map(|store| &store.store).collect();
        Progress::ask(topology, stores).await
    }

    /// Asks the processes that have answered a survey, and tests the links between them.
    pub(crate) async fn after(survey: &Survey) -> Result<Progress, String> {
        let stores = answering_stores(survey);
        let tests = link_tests(survey);
        let (progress, links) = tokio::join!(Progress::ask(&survey.topology, stores), join_all(tests));
        let broken_links = links.into_iter().filter(|(_, unreachable)| !unreachable.is_empty()).collect();
        Ok(Progress { broken_links, ..progress? })
    }

    async fn ask(topology: &Topology, stores: Vec<&StoreMeta>) -> Result<Progress, String> {
        let (_, leader) = topology.members.first().ok_or("PD has no members")?;
        let mut requests = Vec::new();
        for store in stores {
            requests.push(ask_store(store));
        }
        let (pd, answers) =
            tokio::join!(call::<PdProgress>(leader, PdProgress::PATH, None), join_all(requests));
        let stores = answers.into_iter().flatten().map(|answer| (answer.store_id, answer)).collect();
        Ok(Progress { stores, pd: pd?, broken_links: Vec::new() })
    }
}

/// Sends a GET request, or a POST request if there is a body.
async fn call<T: DeserializeOwned>(address: &str, path: &str, body: Option<&Value>) -> Result<T, String> {
    let request = http::call(address, if body.is_some() { "POST" } else { "GET" }, path, body);
    let answer = tokio::time::timeout(ANSWER_TIMEOUT, request).await.map_err(|_| "timed out")?;
    serde_json::from_value(answer.map_err(|error| error.to_string())?).map_err(|error| error.to_string())
}

async fn ask_store(store: &StoreMeta) -> Option<StoreProgress> {
    let answer = call::<StoreProgress>(&store.address, StoreProgress::PATH, None).await.ok()?;
    // A replaced store has the address of its successor.
    (answer.store_id == store.id).then_some(answer)
}

fn answering_stores(survey: &Survey) -> Vec<&StoreMeta> {
    let stores = survey.topology.stores.iter().map(|store| &store.store);
    stores.filter(|store| survey.vitals(&store.address).is_some()).collect()
}

/// Returns a request for each process of a PD voter or store, to try the addresses of all the others.
fn link_tests(survey: &Survey) -> Vec<impl Future<Output = (String, Vec<String>)> + Send + use<>> {
    let members = survey.topology.members.iter().map(|(_, address)| address);
    let addresses = members.chain(survey.topology.stores.iter().map(|store| &store.store.address));
    let ends: Vec<(u64, &String)> =
        addresses.filter_map(|address| Some((survey.vitals(address)?.process_id, address))).collect();
    let mut asked = BTreeSet::new();
    let mut tests = Vec::new();
    for &(process, from) in &ends {
        let others: BTreeSet<&String> =
            ends.iter().filter(|(other, _)| *other != process).map(|(_, address)| *address).collect();
        if asked.insert(process) && !others.is_empty() {
            tests.push(test_links(from.clone(), others.into_iter().cloned().collect()));
        }
    }
    tests
}

/// Returns `from` with the addresses that it cannot reach.
async fn test_links(from: String, addresses: Vec<String>) -> (String, Vec<String>) {
    let body = Value::from(addresses.clone());
    let answer = call::<Vec<String>>(&from, Vitals::LINKS_PATH, Some(&body)).await;
    (from, answer.unwrap_or(addresses))
}
