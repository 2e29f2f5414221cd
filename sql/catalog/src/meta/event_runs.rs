//! The last run of each event. A server may start a run only after it has committed the run's scheduled time
//! here, so each run starts at most once in the cluster, unless the cluster time is set back by more than a
//! minute.
//!
//! A record is keyed by the event's creation time, which RENAME TO keeps. No two enabled events have the same
//! creation time.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::BoxFuture;
use rutile_client::{Client, ScanOptions, Snapshot, TxnOptions, clock};
use rutile_cluster::records::{decode, encode, id_key};
use rutile_error::Result;
use rutile_parser::ast::ProgramKind;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{ProgramKey, StoredProgram};

use super::PROGRAM_PREFIX;
use super::definitions::{for_each_program, program_key};

const PREFIX: &[u8] = b"m/e";
/// A run that is further ahead of the cluster time than this belongs to a time before the clocks were set
/// back.
pub const AHEAD_S_MAX: i64 = 60;

fn run_key(event: &StoredProgram) -> Vec<u8> {
    id_key(PREFIX, &[event.created_ms])
}

/// Claims the run of an event that is scheduled for `time_s`. Returns false if this run or a later one has
/// been claimed, `time_s` is in the future, or `event` is no longer the stored definition.
///
/// # Errors
///
/// Fails if the transaction fails or its result is unknown. The caller must not start the run, but may try to
/// claim it again.
pub fn claim<'a>(
    client: &'a Client,
    key: &'a ProgramKey,
    event: &'a StoredProgram,
    time_s: i64,
) -> BoxFuture<'a, Result<bool>> {
    Box::pin(async move {
        let txn = client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
        let definition_key = program_key(key);
        let run_key = run_key(event);
        let stored = txn.get(definition_key.as_slice()).await?;
        let stored: Option<StoredProgram> =
            stored.map(|value| decode(&definition_key, &value)).transpose()?;
        let last_s = txn.get(run_key.as_slice()).await?;
        let last_s: Option<i64> = last_s.map(|value| decode(&run_key, &value)).transpose()?;
        // All servers use PD's time, because their own may not have followed a step yet.
        let limit_s = (clock::wall_ms(txn.start_ts().await?) / 1000) as i64 + AHEAD_S_MAX;
        let is_claimed = last_s.is_some_and(|last_s| (time_s..=limit_s).contains(&last_s));
        if stored.as_ref() != Some(event) || is_claimed || time_s > limit_s {
            txn.rollback().await?;
            return Ok(false);
        }
        txn.put(run_key, encode(&time_s)?)?;
        txn.commit().await?;
        Ok(true)
    })
}

/// Reads the scheduled time of each event's last run, in seconds since the Unix epoch.
///
/// # Errors
///
/// Fails if a scan fails or a record is corrupt.
pub async fn last_runs(client: &Client) -> Result<BTreeMap<ProgramKey, i64>> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let runs = runs(&snapshot).await?;
    if runs.is_empty() {
        return Ok(BTreeMap::new());
    }
    let events = events(&snapshot).await?;
    Ok(events.into_iter().filter_map(|(key, run_key)| Some((key, *runs.get(&run_key)?))).collect())
}

/// Deletes the records of events that no longer exist.
///
/// # Errors
///
/// Fails if a scan or the transaction fails, or a record is corrupt.
pub async fn remove_dropped(client: &Client) -> Result<()> {
    let txn = client.begin(TxnOptions { allow_on_almost_full: true, ..TxnOptions::default() }).await?;
    let snapshot = client.snapshot(txn.start_ts().await?);
    let in_use: BTreeSet<Vec<u8>> =
        events(&snapshot).await?.into_iter().map(|(_, run_key)| run_key).collect();
    for key in runs(&snapshot).await?.into_keys().filter(|key| !in_use.contains(key)) {
        txn.delete(key)?;
    }
    txn.commit().await?;
    Ok(())
}

/// Reads all records by their keys.
async fn runs(snapshot: &Snapshot) -> Result<BTreeMap<Vec<u8>, i64>> {
    let pairs = snapshot.scan(KeyRange::prefix(PREFIX), ScanOptions::default()).collect().await?;
    pairs.iter().map(|pair| Ok((pair.key.to_vec(), decode(&pair.key, &pair.value)?))).collect()
}

/// Lists all events with the keys of their records.
async fn events(snapshot: &Snapshot) -> Result<Vec<(ProgramKey, Vec<u8>)>> {
    let mut events = Vec::new();
    for_each_program(snapshot, PROGRAM_PREFIX, |database, program| {
        if program.kind() == ProgramKind::Event {
            events.push((ProgramKey::new(database, ProgramKind::Event, &program.name), run_key(&program)));
        }
        Ok(())
    })
    .await?;
    Ok(events)
}
