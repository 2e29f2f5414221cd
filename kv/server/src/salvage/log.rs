//! Copies the usable parts of a damaged Raft log to a new log.
//!
//! | Damage | Fenced replicas |
//! |---|---|
//! | Entries that have been applied | None |
//! | Later entries | Their own |
//! | A log that does not contain its region's applied index | Its own, and all that have other peers, because the log or the data is old |
//! | Anything else | All, except those without other peers after a clean shutdown |
//!
//! Invariant: in the new log, each replica can be loaded, and either is fenced or has all its votes and all
//! entries after its applied index.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use prost::Message as _;
use raft::eraftpb::HardState;
use rutile_kv_engine::config::RaftLogConfig;
use rutile_kv_engine::{Cf, Engine, Error, RaftLog, Result};
use rutile_kv_raftstore::keys;
use rutile_kv_raftstore::storage::peer_storage::INIT_LOG_INDEX;
use rutile_kv_raftstore::storage::region_states::load_region_states;
use rutile_proto::ids::RegionId;
use rutile_proto::metapb::Region;
use rutile_proto::raft_serverpb::{PeerState, RaftApplyState, RaftTruncatedState, StoreIdent};

const BATCH_SIZE_BYTES: usize = 1 << 20;

/// A replica in the engine.
struct Replica {
    region: Region,
    /// The index and the term of its last applied entry.
    applied: RaftTruncatedState,
}

/// The kind of loss in the log of one region.
#[derive(Clone, Copy, PartialEq, Eq)]
enum LogLoss {
    None,
    Entries,
    /// It does not contain the applied index.
    Position,
}

/// Copies the log in `source` to the new directory `target`. Returns the regions that the copy has fenced. A
/// region that is not in the engine has only its ID set.
pub(super) fn copy(
    (source, target): (&Path, &Path),
    config: &RaftLogConfig,
    engine: &Engine,
) -> Result<Vec<Region>> {
    let (replicas, removed) = load_replicas(engine)?;
    let has_other_peers =
        |id: &RegionId| replicas.get(id).is_none_or(|replica| replica.region.peers.len() > 1);
    let was_closed = RaftLog::was_closed(source)?;
    let new = RaftLog::open(target, config)?;
    let mut batch = new.batch();
    let mut lost = BTreeSet::new();
    let mut ids: BTreeSet<RegionId> = replicas.keys().copied().collect();
    match RaftLog::open_damaged(source, config) {
        Ok(old) => {
            for id in old.regions()? {
                if !removed.contains(&id) || old.applying(id)?.is_some() {
                    ids.insert(id);
                }
            }
            let mut is_out_of_step = false;
            for &id in &ids {
                let loss = copy_region(&old, &new, id, replicas.get(&id).map(|replica| replica.applied))?;
                is_out_of_step |= loss == LogLoss::Position;
                if old.is_fenced(id)? {
                    batch.fence(id)?;
                } else if loss != LogLoss::None {
                    lost.insert(id);
                }
            }
            if is_out_of_step {
                lost.extend(ids.iter().copied().filter(has_other_peers));
            }
            if let Some(ident) = old.ident()? {
                batch.put_ident(&ident)?;
            }
            batch.put_generation(old.generation()?)?;
            batch.put_peer_floor(if lost.is_empty() { old.peer_floor()? } else { u64::MAX })?;
        }
        Err(error @ Error::Corruption(_)) => {
            let ident =
                engine.get(Cf::Raft, keys::STORE_IDENT)?.and_then(|ident| StoreIdent::decode(ident).ok());
            batch.put_ident(&ident.ok_or(error)?)?;
            batch.put_peer_floor(u64::MAX)?;
            for (&id, Replica { applied, .. }) in &replicas {
                let state = HardState { term: applied.term, commit: applied.index, ..HardState::default() };
                batch.put_truncated(id, applied)?;
                batch.put_hard_state(id, &state)?;
            }
            // A clean shutdown has flushed all writes that were acknowledged.
            lost.extend(ids.iter().copied().filter(|id| !was_closed || has_other_peers(id)));
        }
        Err(error) => return Err(error),
    }
    for &id in &lost {
        batch.fence(id)?;
    }
    new.write(&mut batch, true)?;
    let region = |id: RegionId| match replicas.get(&id) {
        Some(replica) => replica.region.clone(),
        None => Region { id: id.get(), ..Region::default() },
    };
    Ok(lost.into_iter().map(region).collect())
}

/// Gives the new directory `target` and an empty engine the identity of the log in `source`, and nothing
/// else. The peer floor keeps the store from taking part in its former regions.
pub(super) fn start_afresh(
    (source, target): (&Path, &Path),
    config: &RaftLogConfig,
    engine: &Engine,
) -> Result<()> {
    let no_ident = || Error::Corruption(format!("{}: the store's identity is lost", source.display()));
    let ident = RaftLog::open_damaged(source, config)?.ident()?.ok_or_else(no_ident)?;
    let mut batch = engine.batch();
    batch.put(Cf::Raft, keys::STORE_IDENT, &ident.encode_to_vec());
    engine.write(batch)?;
    engine.flush()?;
    let new = RaftLog::open(target, config)?;
    let mut batch = new.batch();
    batch.put_ident(&ident)?;
    batch.put_peer_floor(u64::MAX)?;
    new.write(&mut batch, true)
}

/// Returns the replicas in the engine, and the regions that have a tombstone.
fn load_replicas(engine: &Engine) -> Result<(BTreeMap<RegionId, Replica>, BTreeSet<RegionId>)> {
    let mut replicas = BTreeMap::new();
    let mut removed = BTreeSet::new();
    for (id, state) in load_region_states(engine)? {
        let applied = engine
            .get(Cf::Raft, &keys::apply_state(id))?
            .and_then(|state| RaftApplyState::decode(state).ok());
        if state.kind == PeerState::Tombstone {
            removed.insert(id);
        } else if let Some(applied) = applied {
            let applied = RaftTruncatedState { index: applied.applied_index, term: applied.commit_term };
            replicas.insert(id, Replica { region: state.region, applied });
        }
    }
    Ok((replicas, removed))
}

/// Copies a region's log up to its first unreadable entry. It starts at the applied index if it cannot start
/// earlier.
fn copy_region(
    old: &RaftLog,
    new: &RaftLog,
    id: RegionId,
    applied: Option<RaftTruncatedState>,
) -> Result<LogLoss> {
    let mut truncated = old.truncated(id)?;
    let mut hard_state = old.hard_state(id)?;
    let applying = old.applying(id)?;
    let mut start = truncated.map_or(INIT_LOG_INDEX, |truncated| truncated.index);
    let last = old.last_index(id)?.unwrap_or(start);
    let mut end = last_readable(old, id, start, last)?;
    let mut is_out_of_step = false;
    // The log of a replica that applies a snapshot belongs to that snapshot.
    if let Some(applied) =
        applied.filter(|applied| applying.is_none() && !(start..=end).contains(&applied.index))
    {
        is_out_of_step = !(start..=last).contains(&applied.index);
        truncated = Some(applied);
        start = applied.index;
        end = if is_out_of_step { start } else { last_readable(old, id, start, last)? };
        let state = hard_state.get_or_insert_default();
        state.term = state.term.max(applied.term);
    }

    let mut batch = new.batch();
    let mut entries = Vec::new();
    let mut size_bytes = 0;
    for index in start + 1..=end {
        let missing =
            || Error::Corruption(format!("{}: entry {index} of region {id} is missing", old.dir().display()));
        let entry = old.entry(id, index)?.ok_or_else(missing)?;
        size_bytes += entry.data.len();
        entries.push(entry);
        if size_bytes >= BATCH_SIZE_BYTES || index == end {
            batch.append(id, &std::mem::take(&mut entries))?;
            new.write(&mut batch, false)?;
            size_bytes = 0;
        }
    }
    if let Some(truncated) = truncated {
        batch.put_truncated(id, &truncated)?;
    }
    if let Some(state) = hard_state {
        batch.put_hard_state(id, &HardState { commit: state.commit.min(end), ..state })?;
    }
    if let Some(applying) = applying {
        batch.put_applying(id, &applying)?;
    }
    new.write(&mut batch, false)?;
    Ok(match (is_out_of_step, end < last) {
        (true, _) => LogLoss::Position,
        (false, true) => LogLoss::Entries,
        (false, false) => LogLoss::None,
    })
}

/// Returns the highest index, at most `last`, up to which all entries after `start` can be read.
fn last_readable(log: &RaftLog, id: RegionId, start: u64, last: u64) -> Result<u64> {
    for index in start + 1..=last {
        match log.entry(id, index) {
            Ok(Some(_)) => {}
            Ok(None) | Err(Error::Corruption(_)) => return Ok(index - 1),
            Err(error) => return Err(error),
        }
    }
    Ok(last.max(start))
}
