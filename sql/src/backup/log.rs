//! Continuous backups: the server that leads adds a segment with every version each few seconds. `mbackup` place → [`Log`] as JSON.
//!
//! Until the place has it, the log is nothing but the stores' versions, which garbage collection leaves alone: so a place, a store or a server may be
//! away for hours. Two servers that believe to lead write segments that overlap.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use rutile_client::{Client, Timestamp};
use serde::{Deserialize, Serialize};

use super::definitions::Scope;
use super::segment::Segment;
use super::storage::Storage;
use super::work::Work;
use super::{Hold, take};
use rutile_catalog::{Catalog, meta};
use rutile_error::Result;
use rutile_error::panic::contained;

const PREFIX: &[u8] = b"mbackup";
const INTERVAL: Duration = Duration::from_secs(5);

/// A continuous backup. Credentials and key are as safe here as the rows that they guard.
#[derive(Clone, Serialize, Deserialize)]
pub struct Log {
    pub place: String,
    /// Why the last segment was not written.
    pub error: Option<String>,
    url: String,
    key: Option<[u8; 32]>,
    scope: Scope,
    last: Segment,
    /// So long versions wait for a place that is away.
    keep_s: u64,
}

fn key(place: &str) -> Vec<u8> {
    [PREFIX, place.as_bytes()].concat()
}

impl Log {
    pub async fn list(client: &Client) -> Result<Vec<Log>> {
        meta::all(client, PREFIX).await
    }

    /// Every moment up to this one can be restored.
    pub fn until(&self) -> Timestamp {
        Timestamp(self.last.to)
    }

    pub fn subject(&self) -> String {
        format!("{} to {}", self.scope, self.place)
    }

    async fn go_on(&self, client: &Client, storage: &Storage) -> Result<()> {
        let segment = Segment { to: client.timestamp().await?.0, from: self.last.to, is_log: true };
        let written = take::write(
            client,
            storage,
            &self.scope,
            segment,
            Some(self.last),
            &Work::new(&Default::default()),
        )
        .await;
        let (last, error) =
            written.map_or_else(|error| (self.last, Some(error.to_string())), |_| (segment, None));
        if let Some(error) = error.as_ref().filter(|_| self.error.is_none()) {
            tracing::warn!(error, "a continuous backup falls behind");
        }
        let mut goes_on = false;
        meta::update(client, &key(&self.place), |known: Option<Log>| {
            goes_on = known.as_ref().is_some_and(|known| known.last == self.last);
            known.map(|known| if goes_on { Log { last, error: error.clone(), ..known } } else { known })
        })
        .await?;
        if goes_on && error.is_none() {
            Hold::new(client, "log", &self.place).keep(Timestamp(last.to), self.keep_s).await?;
            // An incremental backup would go on from here.
            Hold::new(client, "backup", &self.place).release().await?;
        }
        Ok(())
    }
}

/// Lets the log of a place go on from `last`; one that is there and can go on from where it is does so, with the new credentials.
pub(super) async fn begin(
    client: &Client,
    url: &str,
    storage: &Storage,
    scope: &Scope,
    last: Segment,
    keep_s: u64,
) -> Result<()> {
    let (place, hold) = (storage.place.clone(), Hold::new(client, "log", &storage.place));
    let known = Log::list(client).await?.into_iter().find(|log| log.place == place && last.from != 0);
    let last = match known {
        Some(known) if hold.keep(known.until(), keep_s).await? => known.last,
        _ => last,
    };
    hold.keep(Timestamp(last.to), keep_s).await?;
    let log =
        Log { place, error: None, url: url.to_owned(), key: storage.key, scope: scope.clone(), last, keep_s };
    meta::update(client, &key(&log.place), |_| Some(log.clone())).await
}

/// BACKUP STOP: nothing is kept for a place any more. Answers whether it had a log.
pub async fn stop(client: &Client, url: &str) -> Result<bool> {
    let (place, mut was_there) = (Storage::place_of(url)?.1, false);
    meta::update(client, &key(&place), |known: Option<Log>| {
        was_there = known.is_some();
        None
    })
    .await?;
    for purpose in ["log", "backup", "pending"] {
        Hold::new(client, purpose, &place).release().await?;
    }
    Ok(was_there)
}

/// Works until it is dropped.
pub async fn keep(catalog: Arc<Catalog>) {
    let mut open = HashMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = contained("continuous backups", turn(&catalog, &mut open)).await {
            tracing::debug!(%error, "continuous backups wait for their next turn");
        }
    }
}

async fn turn(catalog: &Catalog, open: &mut HashMap<String, Storage>) -> Result<()> {
    let logs = Log::list(catalog.client()).await?;
    open.retain(|url, _| logs.iter().any(|log| log.url == *url));
    if logs.is_empty() || !catalog.leads().await? {
        return Ok(());
    }
    for log in &logs {
        let storage = match open.entry(log.url.clone()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => new.insert(Storage::open(&log.url)?),
        };
        storage.key = log.key;
    }
    let each: Vec<_> = logs.iter().map(|log| log.go_on(catalog.client(), &open[&log.url])).collect();
    futures::future::join_all(each).await.into_iter().collect()
}
