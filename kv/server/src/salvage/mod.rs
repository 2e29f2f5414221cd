//! Recovery of a starting store from lost state.
//!
//! A running store that finds such a loss only leaves a *note* in its directory, and restarts. The note is
//! `OUTDATED` if the directory is an old copy, and `DAMAGED` if a file is corrupt. Each has one line per
//! finding.
//!
//! A start also notices an old copy by its *generation*. The store syncs each new generation to its Raft log
//! before it tells PD, so PD knows a higher one only if the directory has gone back in time.

mod damage;
mod log;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rutile_base::{encryption, redact};
use rutile_kv_engine::{Engine, Error, RaftLog};
use rutile_kv_raftstore::RaftStore;
use rutile_kv_raftstore::pd_client::PdClient;
use rutile_kv_raftstore::repair::{KEPT_DIR, REASON_FILE};
use rutile_kv_raftstore::storage::region_states::load_region_states;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::raft_serverpb::PeerState;
use tokio::sync::watch;

pub use self::damage::open;
pub(crate) use self::damage::{ENGINE_DIR, RECEIVED_DIRS};

const OUTDATED_NOTE: &str = "OUTDATED";
const DAMAGED_NOTE: &str = "DAMAGED";
const GENERATION_INTERVAL: Duration = Duration::from_secs(10);

/// Durably notes an error in a store's directory, if it is evidence of lost state.
///
/// # Errors
///
/// Fails if the note cannot be written.
pub fn record(dir: &Path, error: &Error) -> io::Result<()> {
    match error {
        Error::Outdated(reason) => mark_outdated(dir, reason),
        Error::Corruption(_) => append_line(dir, DAMAGED_NOTE, &error.to_string()),
        _ => Ok(()),
    }
}

/// Tells the next start of the store in `dir`, if there is one, that any replica may have forgotten entries
/// and votes.
///
/// # Errors
///
/// Fails if the note cannot be written.
pub fn mark_outdated(dir: &Path, reason: &str) -> io::Result<()> {
    if dir.is_dir() { append_line(dir, OUTDATED_NOTE, reason) } else { Ok(()) }
}

/// Returns the last line of the note `OUTDATED`, if there is one.
pub(super) fn outdated_note(dir: &Path) -> Result<Option<String>, Error> {
    Ok(read_note(dir, OUTDATED_NOTE)?.map(|note| note.lines().next_back().unwrap_or_default().to_owned()))
}

/// Durably removes the note `OUTDATED`, if there is one.
pub(super) fn remove_outdated_note(dir: &Path) -> Result<(), Error> {
    remove_note(dir, OUTDATED_NOTE)
}

fn read_note(dir: &Path, name: &str) -> Result<Option<String>, Error> {
    let path = dir.join(name);
    match std::fs::read(&path) {
        Ok(text) => Ok(Some(String::from_utf8_lossy(&text).into_owned())),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(Error::io(path, &e)),
    }
}

fn remove_note(dir: &Path, name: &str) -> Result<(), Error> {
    let path = dir.join(name);
    match std::fs::remove_file(&path).and_then(|()| File::open(dir)?.sync_all()) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(Error::io(path, &e)),
        _ => Ok(()),
    }
}

/// Fences the replicas if `dir` is an old copy, gets a peer floor from PD if one is needed, and starts a
/// generation. Returns that generation, with which the store must register. It must precede
/// [`RaftStore::start`].
///
/// # Errors
///
/// Fails on an engine, I/O or PD error. The next start then repeats the work.
pub async fn start_generation(
    dir: &Path,
    engine: &Engine,
    log: &RaftLog,
    pd: &dyn PdClient,
    store_id: StoreId,
) -> Result<u64, crate::Error> {
    let stores = pd.get_all_stores().await?;
    let known = stores.iter().find(|store| store.id() == store_id).map_or(0, |store| store.log_generation);
    let own = log.generation()?;
    let is_floor_pending = log.peer_floor()? == u64::MAX;
    // A log that had to be started afresh has no generation, and its replicas are fenced already.
    let is_log_new = is_floor_pending && own == 0;
    let mismatch =
        (own < known && !is_log_new).then(|| format!("it has generation {own}, but had reached {known}"));
    let outdated = outdated_note(dir)?.or(mismatch).map(Error::Outdated);
    let mut fenced = Vec::new();
    if let Some(error) = &outdated {
        let is_alone = stores.iter().all(|store| store.id() == store_id);
        fenced = replaceable_replicas(engine, log, pd, store_id, is_alone).await?;
        tracing::warn!(%store_id, fenced_replicas = fenced.len(), "{error}");
        if !is_alone || !fenced.is_empty() {
            append_reason(dir, &error.to_string())?;
        }
    }
    // PD's IDs only grow, so every peer that the store may have had has an ID below the next ID that PD
    // allocates.
    let floor = if is_floor_pending || outdated.is_some() { Some(pd.alloc_ids(1).await?) } else { None };
    let mut batch = log.batch();
    let generation = own.max(known) + 1;
    for region_id in fenced {
        batch.fence(region_id)?;
    }
    if let Some(floor) = floor {
        batch.put_peer_floor(floor)?;
    }
    batch.put_generation(generation)?;
    log.write(&mut batch, true)?;
    remove_outdated_note(dir)?;
    Ok(generation)
}

/// Returns the regions with a state or a log, except the regions in which no other store votes. An old copy
/// of the directory has to ask PD about that, because a region may have gained voters since.
async fn replaceable_replicas(
    engine: &Engine,
    log: &RaftLog,
    pd: &dyn PdClient,
    store_id: StoreId,
    is_alone: bool,
) -> Result<Vec<RegionId>, crate::Error> {
    let is_only_voter = |region: &metapb::Region| {
        region.peers.iter().all(|peer| peer.store_id() == store_id || peer.role() == PeerRole::Learner)
    };
    let states = load_region_states(engine)?;
    let ids: BTreeSet<RegionId> = log.regions()?.into_iter().chain(states.keys().copied()).collect();
    let mut replaceable = Vec::new();
    for region_id in ids {
        let is_replaceable = match states.get(&region_id) {
            Some(state) if state.kind == PeerState::Tombstone => false,
            Some(state) if !is_only_voter(&state.region) => true,
            _ if is_alone => false,
            _ => pd.get_region_by_id(region_id).await?.is_none_or(|(region, _)| !is_only_voter(&region)),
        };
        if is_replaceable {
            replaceable.push(region_id);
        }
    }
    Ok(replaceable)
}

/// Starts a new generation periodically, until `stop` is set. `meta` is what the store has registered with
/// PD.
pub(super) async fn raise_generations(
    raft: Arc<RaftStore>,
    pd: Arc<dyn PdClient>,
    mut meta: metapb::Store,
    mut stop: watch::Receiver<bool>,
) {
    let raise = async {
        loop {
            tokio::time::sleep(GENERATION_INTERVAL).await;
            if !raft.has_disk_space() {
                continue;
            }
            meta.log_generation += 1;
            let log = raft.ctx.raft_log.clone();
            let generation = meta.log_generation;
            let write = move || {
                let mut batch = log.batch();
                batch.put_generation(generation).and_then(|()| log.write(&mut batch, true))
            };
            match tokio::task::spawn_blocking(write).await {
                // A lost or late request only leaves PD with a lower generation.
                Ok(Ok(())) => drop(pd.put_store(meta.clone()).await),
                Ok(Err(error)) => return raft.engine().fail(error),
                Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Err(_) => return,
            }
        }
    };
    tokio::select! {
        () = raise => {}
        _ = stop.wait_for(|stop| *stop) => {}
    }
}

/// Records why replicas are broken. The store reports the last reason until all of them are replaced.
fn append_reason(dir: &Path, reason: &str) -> Result<(), Error> {
    let kept = dir.join(KEPT_DIR);
    let written = std::fs::create_dir_all(&kept).and_then(|()| append_line(&kept, REASON_FILE, reason));
    written.and_then(|()| File::open(dir)?.sync_all()).map_err(|e| Error::io(&kept, &e))
}

/// Returns a line without the keys that RocksDB's errors can show. Paths stay, because a salvage looks for
/// them.
fn redacted(line: &str) -> String {
    let redact = |word: &str| if word.contains('/') { word.to_owned() } else { redact::without_keys(word) };
    line.split(' ').map(redact).collect::<Vec<_>>().join(" ")
}

/// Durably appends a line to a file in `dir`, which is not encrypted.
fn append_line(dir: &Path, name: &str, line: &str) -> io::Result<()> {
    let line = if encryption::is_enabled() { redacted(line) } else { line.to_owned() };
    let mut file = File::options().create(true).append(true).open(dir.join(name))?;
    file.write_all((line.replace('\n', " ") + "\n").as_bytes())?;
    file.sync_all()?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_keep_paths_but_no_keys() {
        let hex = "7A74800000000000000A5F72AB";
        let expected = format!("/import/{hex}.sst: largest key: '<redacted>' seq:7");
        assert_eq!(redacted(&format!("/import/{hex}.sst: largest key: '{hex}' seq:7")), expected);
    }
}
