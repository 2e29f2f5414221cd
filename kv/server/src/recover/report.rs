//! The description of a stopped store's replicas.
//!
//! The *tail* of a log is its entries after the applied index. Any of them may have been acknowledged, so the
//! recovery applies them too, up to the first that needs another region or a missing file. That part of the
//! log is *usable*.

use std::ops::RangeInclusive;
use std::sync::Arc;

use raft::eraftpb::{Entry, EntryType};
use rutile_kv_engine::{Cf, Engine, Error, IterOptions, RaftLog, Result};
use rutile_kv_raftstore::command::{self, ModifyRef, RaftCommand};
use rutile_kv_raftstore::keys;
use rutile_kv_raftstore::storage::ingest::check_file;
use rutile_kv_raftstore::storage::peer_storage::{INIT_LOG_INDEX, INIT_LOG_TERM};
use rutile_kv_raftstore::storage::region_states::{PersistedRegion, load_region_states};
use rutile_kv_txn::mvcc::key::split_ts;
use rutile_kv_txn::mvcc::write::{WriteRef, WriteType};
use rutile_proto::ids::{PeerId, RegionId, StoreId, Timestamp};
use rutile_proto::metapb::{self, PeerRole};
use rutile_proto::raft_serverpb::{PeerState, StoreIdent};
use rutile_proto::{key, reserved};
use serde::{Deserialize, Serialize};

const POSITIONS_MAX: usize = 64;
/// Maximum number of entries that are searched for a region's newest commit.
const SEARCHED_ENTRIES_MAX: usize = 256;

/// The description of a surviving store.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreReport {
    pub store_id: StoreId,
    /// The cluster's former IDs, followed by its current one.
    pub cluster_ids: Vec<u64>,
    /// The largest ID of a store, region or peer that the store knows.
    pub last_id: u64,
    /// Whether the directory is known to be an old copy, so that its replicas may lack entries that they
    /// acknowledged.
    pub is_outdated: bool,
    /// The replicas, ordered by region ID.
    pub replicas: Vec<Replica>,
}

/// The position of a log entry. As in an election, the log that ends at the greater position is more up to
/// date.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}

/// The description of a surviving replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub region_id: RegionId,
    pub peer_id: PeerId,
    /// The version of the region's epoch.
    pub version: u64,
    /// The first key, in PD form.
    pub start: Vec<u8>,
    /// The key after the last, in PD form, or empty if the region is unbounded.
    pub end: Vec<u8>,
    /// The incoming and the outgoing voters, which differ only in a joint configuration.
    pub voters: [Vec<PeerId>; 2],
    pub applied_index: u64,
    /// The end of the log.
    pub last: LogPosition,
    /// The positions at which the replica has its final data, newest first, starting with the end of the
    /// usable log.
    pub positions: Vec<LogPosition>,
    /// Whether the region is merging, or its tail has a membership change.
    pub is_changing: bool,
    /// Whether the replica is fenced, and so may have acknowledged more than its log holds.
    pub is_fenced: bool,
    pub has_locks: bool,
    /// Whether the replica has lost keys to a damaged file.
    pub has_gap: bool,
    /// The newest commit of the SQL layer in the usable log, or zero if none was found.
    pub newest_commit: Timestamp,
}

impl Replica {
    /// Returns the end of the usable log.
    pub(super) fn usable(&self) -> LogPosition {
        self.positions.first().copied().unwrap_or_default()
    }

    /// Returns whether two replicas of one timeline hold the same data, by Raft's log matching property.
    /// Their logs may still differ, for example by the empty entry of a new leader.
    pub(super) fn agrees_with(&self, other: &Replica) -> bool {
        (self.region_id, self.version) == (other.region_id, other.version)
            && self.positions.iter().any(|position| other.positions.contains(position))
    }
}

/// A region of which the store has a replica.
pub(super) struct LocalRegion {
    pub(super) region: metapb::Region,
    pub(super) peer_id: PeerId,
    pub(super) applied_index: u64,
    is_merging: bool,
}

impl LocalRegion {
    /// Returns the incoming and the outgoing voters.
    pub(super) fn voters(&self) -> [Vec<PeerId>; 2] {
        [PeerRole::IncomingVoter, PeerRole::DemotingVoter].map(|side| {
            let voters =
                self.region.peers.iter().filter(|peer| [PeerRole::Voter, side].contains(&peer.role()));
            voters.map(|peer| peer.id()).collect()
        })
    }
}

/// Returns the regions of which the store has a replica, ordered by ID.
pub(super) fn local_regions(engine: &Engine, store_id: StoreId) -> Result<Vec<LocalRegion>> {
    let mut regions = Vec::new();
    for PersistedRegion { region, kind, applied, .. } in load_region_states(engine)?.into_values() {
        let peer_id = region.peers.iter().find(|peer| peer.store_id() == store_id).map(|peer| peer.id());
        let Some(peer_id) = peer_id.filter(|_| kind != PeerState::Tombstone) else { continue };
        let applied_index = applied.ok_or_else(|| corrupt(region.id(), "the apply state is missing"))?;
        regions.push(LocalRegion { region, peer_id, applied_index, is_merging: kind == PeerState::Merging });
    }
    Ok(regions)
}

/// Describes the store with this identity.
pub(super) fn describe_store(
    engine: &Engine,
    log: &RaftLog,
    ident: StoreIdent,
    is_outdated: bool,
) -> Result<StoreReport> {
    let cluster_ids = match engine.get(Cf::Raft, keys::CLUSTER_IDS)? {
        Some(stored) => stored.as_chunks::<8>().0.iter().map(|id| u64::from_be_bytes(*id)).collect(),
        None => vec![ident.cluster_id],
    };
    let mut last_id = log.regions()?.into_iter().map(RegionId::get).fold(ident.store_id, u64::max);
    let mut replicas = Vec::new();
    for local in local_regions(engine, ident.store_id())? {
        let ids = local.region.peers.iter().map(|peer| peer.id.max(peer.store_id));
        last_id = ids.fold(last_id.max(local.region.id), u64::max);
        replicas.push(describe_replica(engine, log, &local)?);
    }
    Ok(StoreReport { store_id: ident.store_id(), cluster_ids, last_id, is_outdated, replicas })
}

fn describe_replica(engine: &Engine, log: &RaftLog, local: &LocalRegion) -> Result<Replica> {
    let LocalRegion { region, applied_index, .. } = local;
    let current_version = region.region_epoch.unwrap_or_default().version;
    let is_fenced = log.is_fenced(region.id())?;
    let log = RegionLog::open(log, region.id())?;
    if !(log.truncated.index..=log.last_index).contains(applied_index) {
        return Err(corrupt(region.id(), "the log lacks the applied index: files were lost"));
    }
    let bounds = IterOptions {
        lower: key::data_key(&region.start_key),
        upper: key::data_end_key(&region.end_key),
        ..Default::default()
    };
    let has_gap = engine.has_gap(&bounds.lower, &bounds.upper);
    let mut has_locks = has_gap || Arc::new(engine.snapshot()).iter(Cf::Lock, bounds).seek_to_first()?;
    let mut usable_index = *applied_index;
    let mut is_changing = local.is_merging;
    for entry in log.entries(applied_index + 1..=log.last_index) {
        let entry = entry?;
        is_changing |= entry.get_entry_type() != EntryType::EntryNormal;
        // An entry that was proposed at an earlier version has no effect.
        let is_usable = match log.decode(&entry)? {
            RaftCommand::Split { version, .. }
            | RaftCommand::PrepareMerge { version, .. }
            | RaftCommand::CommitMerge { version, .. }
            | RaftCommand::RollbackMerge { version } => version < current_version,
            RaftCommand::Ingest { version, ingest } => {
                version < current_version || ingest.files.iter().all(|meta| check_file(engine, meta).is_ok())
            }
            RaftCommand::Write { mut changes, .. } => {
                has_locks |= changes.any(|change| matches!(change, Ok(ModifyRef::Put(Cf::Lock, ..))));
                true
            }
            RaftCommand::Noop
            | RaftCommand::ComputeHash { .. }
            | RaftCommand::VerifyHash { .. }
            | RaftCommand::GcProgress { .. }
            | RaftCommand::Handover { .. } => true,
        };
        if !is_usable {
            break;
        }
        usable_index = entry.index;
    }
    Ok(Replica {
        region_id: region.id(),
        peer_id: local.peer_id,
        version: current_version,
        start: region.start_key.to_vec(),
        end: region.end_key.to_vec(),
        voters: local.voters(),
        applied_index: *applied_index,
        last: log.last()?,
        positions: log.positions_since_last_change(usable_index)?,
        is_changing,
        is_fenced,
        has_locks,
        has_gap,
        newest_commit: log.newest_commit(usable_index)?,
    })
}

/// The log of one region.
pub(super) struct RegionLog<'a> {
    log: &'a RaftLog,
    region_id: RegionId,
    truncated: LogPosition,
    last_index: u64,
}

impl<'a> RegionLog<'a> {
    pub(super) fn open(log: &'a RaftLog, region_id: RegionId) -> Result<Self> {
        let truncated = match log.truncated(region_id)? {
            Some(state) => LogPosition { term: state.term, index: state.index },
            None => LogPosition { term: INIT_LOG_TERM, index: INIT_LOG_INDEX },
        };
        let last_index = log.last_index(region_id)?.unwrap_or(truncated.index);
        Ok(RegionLog { log, region_id, truncated, last_index })
    }

    /// Reads entries one at a time.
    pub(super) fn entries(
        &self,
        indexes: RangeInclusive<u64>,
    ) -> impl DoubleEndedIterator<Item = Result<Entry>> {
        indexes.map(move |index| {
            let entry = self.log.entry(self.region_id, index)?;
            entry.ok_or_else(|| corrupt(self.region_id, "a log entry is missing"))
        })
    }

    /// Decodes an entry. A membership change counts as an empty entry.
    pub(super) fn decode<'e>(&self, entry: &'e Entry) -> Result<RaftCommand<'e>> {
        match entry.get_entry_type() {
            EntryType::EntryNormal => command::decode(&entry.data).map_err(|_| self.malformed()),
            EntryType::EntryConfChange | EntryType::EntryConfChangeV2 => Ok(RaftCommand::Noop),
        }
    }

    pub(super) fn malformed(&self) -> Error {
        corrupt(self.region_id, "a log entry cannot be decoded")
    }

    /// Reads the entries from `index` back to the start of the log.
    fn entries_back_from(&self, index: u64) -> impl Iterator<Item = Result<Entry>> {
        self.entries(self.truncated.index + 1..=index).rev()
    }

    fn last(&self) -> Result<LogPosition> {
        let entry = self.entries_back_from(self.last_index).next().transpose()?;
        Ok(entry.as_ref().map_or(self.truncated, position))
    }

    /// Returns the positions from `index` back to the last entry that changes data, or to the start of the
    /// log.
    fn positions_since_last_change(&self, index: u64) -> Result<Vec<LogPosition>> {
        let mut positions = Vec::new();
        for entry in self.entries_back_from(index) {
            let entry = entry?;
            positions.push(position(&entry));
            let changes_data =
                matches!(self.decode(&entry)?, RaftCommand::Write { .. } | RaftCommand::Ingest { .. });
            if changes_data || positions.len() == POSITIONS_MAX {
                return Ok(positions);
            }
        }
        positions.push(self.truncated);
        Ok(positions)
    }

    /// Returns the timestamp of the SQL layer's last commit up to `index`, or zero if none is found.
    fn newest_commit(&self, index: u64) -> Result<Timestamp> {
        for entry in self.entries_back_from(index).take(SEARCHED_ENTRIES_MAX) {
            let entry = entry?;
            if let RaftCommand::Write { changes, .. } = self.decode(&entry)?
                && let Some(commit_ts) = changes.flatten().filter_map(sql_commit_ts).max()
            {
                return Ok(commit_ts);
            }
        }
        Ok(Timestamp::ZERO)
    }
}

fn position(entry: &Entry) -> LogPosition {
    LogPosition { term: entry.term, index: entry.index }
}

/// Returns the timestamp at which a change commits a key of the SQL layer. Other keys can have arbitrary
/// timestamps.
fn sql_commit_ts(change: ModifyRef<'_>) -> Option<Timestamp> {
    let ModifyRef::Put(Cf::Write, key, value) = change else { return None };
    let is_commit = WriteRef::parse(value).is_ok_and(|write| write.write_type != WriteType::Rollback);
    let (_, commit_ts) = split_ts(key).ok()?;
    (is_commit && reserved::RAW_KEYS.contains(key)).then_some(commit_ts)
}

fn corrupt(region_id: RegionId, reason: &str) -> Error {
    Error::Corruption(format!("region {region_id}: {reason}"))
}
