//! Continuous (log) backup. Every few seconds, the leader SQL server writes a segment with all new versions.
//! Tasks are stored as JSON under the key `mbackup` + location.
//!
//! Until a segment is written, the log is just the stores' MVCC versions, protected from GC by a service safe
//! point. The backup storage, a store or a server may therefore be unavailable for hours. If two servers both
//! act as leader, they write overlapping segments, which is harmless.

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

/// A continuous backup task. Its credentials and encryption key are stored with the same protection as the
/// rows that they guard.
#[derive(Clone, Serialize, Deserialize)]
pub struct Log {
    pub place: String,
    /// The error from the last attempt to write a segment, if it failed.
    pub error: Option<String>,
    url: String,
    key: Option<[u8; 32]>,
    scope: Scope,
    last: Segment,
    /// How long versions are retained while the backup storage is unavailable, in seconds.
    keep_s: u64,
}

fn key(place: &str) -> Vec<u8> {
    [PREFIX, place.as_bytes()].concat()
}

impl Log {
    /// Lists all continuous backup tasks.
    ///
    /// # Errors
    ///
    /// Fails if the scan fails or a record is corrupt.
    pub async fn list(client: &Client) -> Result<Vec<Log>> {
        meta::all(client, PREFIX).await
    }

    /// Returns the latest timestamp that can be restored.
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
            tracing::warn!(error, "continuous backup is falling behind");
        }
        let mut goes_on = false;
        meta::update(client, &key(&self.place), |known: Option<Log>| {
            goes_on = known.as_ref().is_some_and(|known| known.last == self.last);
            known.map(|known| if goes_on { Log { last, error: error.clone(), ..known } } else { known })
        })
        .await?;
        if goes_on && error.is_none() {
            Hold::new(client, "log", &self.place).keep(Timestamp(last.to), self.keep_s).await?;
            // Release the safe point of the last snapshot backup: an incremental backup would now start from
            // this segment.
            Hold::new(client, "backup", &self.place).release().await?;
        }
        Ok(())
    }
}

/// Starts a continuous backup from segment `last`. An existing task that can still continue from its own
/// position does so, with the new credentials.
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

/// Executes BACKUP STOP: deletes the location's task and releases its safe points. Returns whether it had a
/// continuous backup.
///
/// # Errors
///
/// Fails if the URL is invalid, or on a storage or PD error.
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

/// Runs the continuous backup loop until the future is dropped.
pub async fn keep(catalog: Arc<Catalog>) {
    let mut open = HashMap::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = contained("continuous backups", turn(&catalog, &mut open)).await {
            tracing::debug!(%error, "continuous backup iteration failed; will retry");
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
