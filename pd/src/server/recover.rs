//! Offline disaster recovery of PD after a permanent loss of quorum.
//!
//! One surviving member becomes the only voter, and the others are set aside to join again as new members. If
//! the stores are recovered too, the cluster gets a new id, which shuts out every process of the old
//! timeline.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use bytes::Bytes;
use prost::Message as _;
use rutile_encryption::{DataKey, MasterKey};
use rutile_proto::ids::{StoreId, Timestamp};
use rutile_proto::metapb::{NodeState, Region, Store, StoreState};
use rutile_proto::pdpb::ClockHistory;
use serde::{Deserialize, Serialize};

use crate::cluster::{self, CLUSTER_ID_KEY, FORMER_IDS_KEY, STORE_PREFIX};
use crate::members::{IDENTITY_FILE, MemberRecord, Members, RECORD_PREFIX};
use crate::nodes::NodeRecord;
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;
use crate::replicated::state::StateMachine;
use crate::state_file::sync_dir;
use crate::{Config, Error, Result, id_alloc, tso};

/// Margin added to the id allocator, to skip ids that the lost members may have allocated without this one.
pub const ID_MARGIN: u64 = 100_000_000;

/// The description of a surviving member.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberReport {
    /// The member's name, which for a node is its address.
    pub name: String,
    /// The random id of the data directory.
    pub incarnation: u64,
    /// The cluster's former ids, followed by its current one. Empty if the member has not received the state.
    pub cluster_ids: Vec<u64>,
    /// The term and the index of the last log entry.
    pub last_entry: (u64, u64),
    /// The largest id that the member knows to be reserved.
    pub last_id: u64,
    /// The stores that the member knows.
    pub stores: Vec<KnownStore>,
    /// The encoded clock history.
    pub clock_history: Vec<u8>,
}

impl MemberReport {
    /// Returns the cluster time at which a timestamp was allocated, in Unix milliseconds.
    #[must_use]
    pub fn wall_ms(&self, ts: Timestamp) -> u64 {
        ClockHistory::decode(self.clock_history.as_slice()).unwrap_or_default().wall_ms(ts)
    }
}

/// A store as a member has recorded it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownStore {
    pub id: StoreId,
    pub address: String,
    pub is_tombstone: bool,
}

/// The state in which a recovery leaves the stores.
pub struct Timeline {
    /// The cluster's former ids, followed by its new one.
    pub cluster_ids: Vec<u64>,
    /// The surviving stores. All others become tombstones.
    pub stores: Vec<StoreId>,
    /// The new regions, which cover all keys.
    pub regions: Vec<Region>,
    /// The largest id of a new region or peer.
    pub last_id: u64,
    /// The newest commit that was found on the stores.
    pub newest_commit: Timestamp,
}

/// The locked data directory of a member that is not running.
pub struct StoppedMember {
    config: Config,
    key: Option<DataKey>,
    _lock: File,
}

impl StoppedMember {
    /// Locks a data directory.
    ///
    /// # Errors
    ///
    /// Fails if the directory is in use or cannot be written, or if `master` does not fit it.
    pub fn open(dir: &Path, master: Option<&MasterKey>) -> Result<Self> {
        let config = Config { data_dir: dir.to_owned(), ..Config::default() };
        let lock = super::lock_dir(&config)?;
        let key = rutile_encryption::check_directory(dir, master, Members::is_claimed(dir))?;
        Ok(StoppedMember { config, key, _lock: lock })
    }

    /// Describes the member, taking its entire log as committed.
    ///
    /// # Errors
    ///
    /// Returns `Error::Corrupt` if a file is damaged. Also fails if a file cannot be read.
    pub fn report(&self) -> Result<MemberReport> {
        let members = Members::from_dir(&self.config.data_dir)?;
        let log_dir = self.config.data_dir.join("raft");
        let (state, last_entry) = if log_dir.is_dir() {
            ReplicatedStore::read_stopped(&log_dir, members.raft_id(), self.key.as_ref())?
        } else {
            (StateMachine::default(), (0, 0))
        };
        let mut cluster_ids = cluster::former_cluster_ids(&state);
        cluster_ids.extend(Some(number(&state, CLUSTER_ID_KEY)).filter(|id| *id != 0));
        let known = |(_, store): (Bytes, Store)| KnownStore {
            id: store.id(),
            is_tombstone: store.state() == StoreState::Tombstone,
            address: store.address,
        };
        let node = NodeRecord::get(&state, members.raft_id());
        Ok(MemberReport {
            name: node.map_or_else(|| members.local().name.clone(), |node| node.address),
            incarnation: members.incarnation,
            cluster_ids,
            last_entry,
            last_id: number(&state, id_alloc::RESERVED_KEY),
            stores: stores(&state).into_iter().map(known).collect(),
            clock_history: tso::stored_history(&state).encode_to_vec(),
        })
    }

    /// Atomically makes the member the only voter. The other members are rejected until they are replaced.
    /// Without a `timeline`, the cluster keeps its id and its stores.
    ///
    /// # Errors
    ///
    /// Fails if a file is corrupt, or cannot be read or written.
    pub fn force(&self, timeline: Option<&Timeline>) -> Result<()> {
        let members = Members::from_dir(&self.config.data_dir)?;
        let log_dir = self.config.data_dir.join("raft");
        ReplicatedStore::force_single_member(&log_dir, members.raft_id(), self.key.as_ref(), |state| {
            let now_ms = rutile_base::clock::now_ms() + tso::stored_history(state).current().lead_ms;
            let newest_commit_ms = timeline.map_or(0, |timeline| timeline.newest_commit.physical_ms());
            let window_end_ms = now_ms.max(newest_commit_ms) + self.config.tso_window.as_ms();
            let last_id =
                number(state, id_alloc::RESERVED_KEY).max(timeline.map_or(0, |timeline| timeline.last_id));
            let batch = SystemBatch::default()
                .raise(tso::WINDOW_KEY, window_end_ms)
                .raise(id_alloc::RESERVED_KEY, last_id + ID_MARGIN);
            let batch = remove_other_members(state, batch, &members);
            match timeline {
                Some(timeline) => enter_timeline(state, batch, timeline),
                None => batch,
            }
        })
    }

    /// Moves the member's files into a new subdirectory and returns that. The next start creates a new
    /// member.
    ///
    /// # Errors
    ///
    /// Fails if a file cannot be moved.
    pub fn set_aside(&self) -> Result<PathBuf> {
        let dir = &self.config.data_dir;
        let target = dir.join(format!("before-recovery-{}", rutile_base::clock::now_ms()));
        fs::create_dir_all(&target).map_err(Error::io(&target))?;
        let copy = format!("{IDENTITY_FILE}.copy");
        // The log goes first, so that an interrupted recovery still finds the member.
        for name in ["raft", IDENTITY_FILE, copy.as_str()] {
            let path = dir.join(name);
            if path.exists() {
                fs::rename(&path, target.join(name)).map_err(Error::io(&path))?;
                sync_dir(&target)?;
                sync_dir(dir)?;
            }
        }
        Ok(target)
    }
}

fn number(state: &StateMachine, key: &[u8]) -> u64 {
    state.system_get(key).and_then(|value| value[..].try_into().ok()).map_or(0, u64::from_be_bytes)
}

/// Returns the store records with their keys.
fn stores(state: &StateMachine) -> Vec<(Bytes, Store)> {
    let records = state.system_scan(STORE_PREFIX).into_iter();
    records.filter_map(|(key, value)| Some((key, Store::decode(value).ok()?))).collect()
}

fn remove_other_members(state: &StateMachine, mut batch: SystemBatch, members: &Members) -> SystemBatch {
    for member in members.peers() {
        let key = [RECORD_PREFIX, member.name.as_bytes()].concat();
        let record =
            state.system_get(&key).and_then(|bytes| MemberRecord::decode(bytes).ok()).unwrap_or_default();
        batch =
            batch.put(key, MemberRecord { incarnation: 0, version: String::new(), ..record }.encode_to_vec());
    }
    for node in NodeRecord::all(state).into_iter().filter(|node| node.id != members.raft_id()) {
        batch = NodeRecord { is_removed: true, ..node }.put_into(batch);
    }
    batch
}

fn enter_timeline(state: &StateMachine, mut batch: SystemBatch, timeline: &Timeline) -> SystemBatch {
    if let Some((id, former_ids)) = timeline.cluster_ids.split_last() {
        let former_ids: Vec<u8> = former_ids.iter().flat_map(|id| id.to_be_bytes()).collect();
        batch = batch.put(CLUSTER_ID_KEY, id.to_be_bytes().to_vec()).put(FORMER_IDS_KEY, former_ids);
    }
    for (key, store) in stores(state) {
        let store = if timeline.stores.contains(&store.id()) {
            // An old copy would otherwise take its new replicas for outdated.
            Store { log_generation: 0, ..store }
        } else {
            Store { state: StoreState::Tombstone.into(), node_state: NodeState::Removed.into(), ..store }
        };
        batch = batch.put(key, store.encode_to_vec());
    }
    cluster::replace_regions(state, batch, &timeline.regions)
}
