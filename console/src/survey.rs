//! Collects the status of all processes in a cluster, tolerating those that do not respond.

use std::sync::Arc;

use futures::future::join_all;
use rutile_client::Client;
use rutile_net::{Vitals, bare, http, now_ms};
use rutile_proto::ids::StoreId;
use rutile_proto::release::Release;
use rutile_sql::backup::log::Log;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::Console;
use crate::servers::Entry;
use crate::timeout::briefly;

async fn get<T: DeserializeOwned>(address: &str, path: &str) -> Result<T, String> {
    serde_json::from_value(briefly(http::call(address, "GET", path, None)).await?)
        .map_err(|error| error.to_string())
}

/// A store as reported by PD's HTTP API.
#[derive(Default, Deserialize)]
pub struct Store {
    pub store: StoreMeta,
    pub status: StoreStatus,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StoreMeta {
    pub id: StoreId,
    pub address: String,
    pub version: String,
    pub state_name: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct StoreStatus {
    pub capacity_bytes: u64,
    pub available_bytes: u64,
    pub used_bytes: u64,
    pub leader_count: u64,
    pub region_count: u64,
}

/// Cluster-wide information from PD's HTTP API.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Cluster {
    /// Release of the cluster. TiKV's PD reports neither this nor the counts below.
    pub release: Option<String>,
    pub regions: Option<u64>,
    pub regions_lacking_replicas: Option<u64>,
}

/// The cluster topology known to PD.
#[derive(Default)]
pub struct Map {
    /// Names and addresses of the PD members, leader first.
    pub members: Vec<(String, String)>,
    pub stores: Vec<Store>,
    pub cluster: Cluster,
    /// Running operators.
    pub moves: Vec<String>,
}

impl Map {
    pub(crate) async fn read(client: &Client) -> Result<Map, String> {
        #[derive(Deserialize)]
        struct Stores {
            stores: Vec<Store>,
        }
        let mut told = briefly(client.pd().members()).await?;
        let leader = told.leader.unwrap_or_default().name;
        told.members.sort_by_key(|member| member.name != leader);
        let members: Vec<_> = told
            .members
            .into_iter()
            .map(|member| (member.name, member.client_urls.first().map_or("", |url| bare(url)).to_owned()))
            .collect();
        let (_, leader) = members.first().ok_or("PD has no members")?;
        let (stores, cluster, moves) = tokio::join!(
            get::<Stores>(leader, "/pd/api/v1/stores"),
            get(leader, "/pd/api/v1/cluster"),
            get(leader, "/pd/api/v1/operators")
        );
        Ok(Map { members, stores: stores?.stores, cluster: cluster?, moves: moves.unwrap_or_default() })
    }
}

/// The status of one process.
pub struct Process {
    /// Display name, including the address.
    pub name: String,
    /// The process's vitals, or the reason why it did not respond.
    pub vitals: Result<Vitals, String>,
    /// Lower bound of the clock offset relative to the PD leader.
    pub ahead_ms: i64,
}

impl Process {
    async fn ask(name: String, address: &str) -> Process {
        let before_ms = now_ms();
        let asked = async {
            match http::call(address, "GET", Vitals::PATH, None).await {
                Ok(answer) => Ok(serde_json::from_value(answer).unwrap_or_default()),
                // The process is up, but is an older release or another implementation.
                Err(http::Error::Refused(_)) => Ok(Vitals::default()),
                Err(http::Error::Unreachable { reason, .. }) => Err(reason),
            }
        };
        let vitals: Result<Vitals, String> = briefly(asked).await;
        let told_ms = vitals
            .as_ref()
            .ok()
            .map(|vitals| vitals.now_ms)
            .filter(|told_ms| *told_ms > 0)
            .unwrap_or(before_ms);
        let ahead_ms = told_ms as i64 - told_ms.clamp(before_ms, now_ms().max(before_ms)) as i64;
        Process { name: format!("{name} at {address}"), vitals, ahead_ms }
    }
}

/// A snapshot of the status of the whole cluster.
#[derive(Default)]
pub struct Survey {
    pub now_ms: u64,
    pub map: Map,
    pub processes: Vec<Process>,
    pub logs: Vec<Log>,
    /// The error if the topology could not be read from PD.
    pub no_driver: Option<String>,
    /// The error if the catalog could not be read from the stores.
    pub no_catalog: Option<String>,
    /// Clock offset of the surveying process relative to the PD leader.
    pub(crate) own_ahead_ms: i64,
}

impl Survey {
    /// Surveys the cluster. Takes at most a few seconds.
    pub async fn take(client: &Client) -> Survey {
        let map = match Map::read(client).await {
            Ok(map) => map,
            Err(reason) => return Survey { no_driver: Some(reason), ..Survey::default() },
        };
        let mut asked: Vec<_> = map
            .members
            .iter()
            .map(|(name, address)| Process::ask(format!("placement driver {name}"), address))
            .collect();
        for Store { store, .. } in &map.stores {
            if Release::of_store(&store.version) > Release::FIRST {
                asked.push(Process::ask(format!("store {}", store.id), &store.address));
            }
        }
        let (mut processes, servers, logs) =
            tokio::join!(join_all(asked), briefly(Entry::list(client)), briefly(Log::list(client)));
        let own_ahead_ms = -processes[0].ahead_ms;
        processes
            .iter_mut()
            .filter(|process| process.vitals.is_ok())
            .for_each(|process| process.ahead_ms += own_ahead_ms);
        processes.extend(servers.into_iter().flatten().map(|entry| Process {
            name: format!("SQL server at {}", entry.address),
            vitals: Ok(entry.vitals),
            ahead_ms: entry.ahead_ms,
        }));
        Survey {
            now_ms: now_ms(),
            map,
            processes,
            no_driver: None,
            no_catalog: logs.as_ref().err().cloned(),
            logs: logs.unwrap_or_default(),
            own_ahead_ms,
        }
    }
}

impl Console {
    pub(crate) async fn survey_anew(&self) -> Arc<Survey> {
        let survey = Arc::new(Survey::take(&self.instance.client).await);
        self.survey.lock().insert(survey).clone()
    }

    /// Returns the latest survey, or takes a new one if the recorder has fallen behind.
    pub(crate) async fn recent_survey(&self) -> Arc<Survey> {
        const AGE_MS_MAX: u64 = 12_000;
        let known = self.survey.lock().clone().filter(|survey| survey.now_ms + AGE_MS_MAX > now_ms());
        match known {
            Some(survey) => survey,
            None => self.survey_anew().await,
        }
    }
}
