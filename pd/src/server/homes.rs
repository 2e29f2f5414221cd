//! The replicated records of the [homes](crate::schedule::locality): the leader updates them, and every node reads
//! its own copy, within its lease on the [preferred node](super::preference). Nothing is recorded before the
//! upgrade to the first release with homes has been finalized.
//!
//! The leader learns the placement groups from the SQL server in its own process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{Buf, BufMut};
use rutile_proto::ids::StoreId;
use rutile_proto::release::Release;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::leader::LeaderState;
use super::roster::Roster;
use super::{PdService, release};
use crate::error::Result;
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;
use crate::schedule::locality::Locality;
use crate::schedule::locality::groups::{GroupId, PartitionNumber, PlacementGroups};
use crate::schedule::locality::homes::Home;
use crate::schedule::preferred_node::Gathering;

/// Key prefix of the records `home/<database>[<partitioning><number>]`, with big-endian numbers and a [`Home`] as
/// JSON.
const HOME_PREFIX: &[u8] = b"home/";
/// Key of the [`HomeNodes`], stored as JSON.
const NODES_KEY: &[u8] = b"home-nodes";
/// The first release with homes.
const HAS_HOMES: Release = Release(0, 6, 0);
/// Maximum number of records that one round writes.
const WRITES_MAX: usize = 4096;
/// The value of [`HomeNodes::moves`] after each home has moved once.
const ONE_MOVE: u64 = 1 << 32;

/// The nodes that can be homes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct HomeNodes {
    stores: BTreeSet<StoreId>,
    /// A random key for the hash of names, without which an outsider could tell a hashed home from a real one.
    secret: [u8; 16],
    /// The mean number of moves of a real home between working nodes, in units of 1 / `ONE_MOVE`.
    moves: u64,
    /// Whether the moves to the homes are paused.
    is_paused: bool,
}

impl HomeNodes {
    fn stored(store: &ReplicatedStore) -> Option<HomeNodes> {
        serde_json::from_slice(&store.system_get(NODES_KEY)?).ok()
    }

    /// Returns the home of a name that has no record, by rendezvous hashing. Like a real home, it leaves a node that
    /// fails. It is also drawn again as often as real homes move, so a move does not prove that a database exists.
    fn hashed(&self, name: &str) -> Option<StoreId> {
        let named = Sha256::new().chain_update(self.secret).chain_update(name);
        let phase = u64::from((&named.clone().finalize()[..]).get_u32());
        let named = named.chain_update((self.moves.wrapping_add(phase) / ONE_MOVE).to_be_bytes());
        let score = |store: &StoreId| named.clone().chain_update(store.get().to_be_bytes()).finalize();
        self.stores.iter().copied().max_by_key(score)
    }
}

/// The node to which the clients of a database should connect.
#[derive(Clone, Debug)]
pub struct DatabaseHome {
    /// The store of the node, and the state of the database.
    pub home: Home,
    /// Advertised `host:port` of its SQL server.
    pub sql_address: String,
    /// Whether the preferred node stands in for the homes of all databases.
    pub is_preferred_node: bool,
    /// Whether PD moves the database's leaders there.
    pub is_gathered: bool,
}

fn key(group: GroupId) -> Vec<u8> {
    let mut key = HOME_PREFIX.to_vec();
    key.put_i64(group.database);
    if let Some(partition) = group.partition {
        key.put_u32(partition.partitioning);
        key.put_u32(partition.number);
    }
    key
}

fn group_of(key: &[u8]) -> Option<GroupId> {
    let mut rest = key.strip_prefix(HOME_PREFIX)?;
    let database = rest.try_get_i64().ok()?;
    let numbers = rest.try_get_u32().ok().zip(rest.try_get_u32().ok());
    Some(GroupId {
        database,
        partition: numbers.map(|(partitioning, number)| PartitionNumber { partitioning, number }),
    })
}

fn stored_records(store: &ReplicatedStore) -> BTreeMap<GroupId, Home> {
    let records = store.read().system_scan(HOME_PREFIX);
    records
        .iter()
        .filter_map(|(key, json)| Some((group_of(key)?, serde_json::from_slice(json).ok()?)))
        .collect()
}

fn to_json(record: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(record).expect("a record has only numbers and booleans")
}

/// Returns the scheduler of a new PD leader.
pub(super) fn load(store: &ReplicatedStore, now_ms: u64) -> Locality {
    Locality::new(stored_records(store), HomeNodes::stored(store).unwrap_or_default().stores, now_ms)
}

fn are_enabled(roster: &Roster) -> bool {
    roster.members.is_node && release::current(&roster.store) >= Some(HAS_HOMES)
}

/// Stores the changes that the scheduler has made.
pub(super) async fn save(roster: &Roster, leader_state: &LeaderState) -> Result<()> {
    if !are_enabled(roster) {
        return Ok(());
    }
    let mut batch = SystemBatch::default();
    let stored = stored_records(&roster.store);
    let stored_nodes = HomeNodes::stored(&roster.store);
    {
        let locality = leader_state.scheduling.locality.lock();
        let homes = locality.homes();
        let changed = homes.records.iter().filter(|(group, home)| stored.get(group) != Some(home));
        for (group, home) in changed.take(WRITES_MAX) {
            tracing::debug!(%group, ?home, "the home has changed");
            batch = batch.put(key(*group), to_json(home));
        }
        for group in stored.keys().filter(|group| !homes.records.contains_key(group)).take(WRITES_MAX) {
            batch = batch.delete(key(*group));
        }
        let secret = stored_nodes.as_ref().map_or_else(rand::random, |nodes| nodes.secret);
        let databases = || homes.records.iter().filter(|(group, _)| group.partition.is_none());
        let has_moved = |(group, home): &(&GroupId, &Home)| {
            stored
                .get(group)
                .is_some_and(|old| old.store != home.store && locality.nodes().contains(&old.store))
        };
        let added =
            databases().filter(has_moved).count() as u64 * ONE_MOVE / databases().count().max(1) as u64;
        let moves = stored_nodes.as_ref().map_or(0, |nodes| nodes.moves).wrapping_add(added);
        let nodes = HomeNodes { stores: locality.nodes().clone(), secret, moves, is_paused: homes.is_paused };
        if stored_nodes.as_ref() != Some(&nodes) {
            batch = batch.put(NODES_KEY, to_json(&nodes));
        }
    }
    if batch != SystemBatch::default() {
        leader_state.store.write_system(batch).await?;
    }
    Ok(())
}

impl PdService {
    /// Returns whether this member is the leader, and lacks the placement groups of a schema version.
    #[must_use]
    pub fn needs_placement_groups(&self, schema_version: i64) -> bool {
        let is_behind =
            |state: Arc<LeaderState>| *state.scheduling.schema_version.lock() != Some(schema_version);
        self.leader_state().is_ok_and(is_behind) && are_enabled(&self.roster)
    }

    /// Gives this member the placement groups of a schema version. It has no effect unless it
    /// [needs them](PdService::needs_placement_groups).
    pub fn set_placement_groups(&self, schema_version: i64, groups: PlacementGroups) {
        if let Ok(leader_state) = self.leader_state()
            && are_enabled(&self.roster)
        {
            leader_state.scheduling.locality.lock().set_groups(Arc::new(groups));
            *leader_state.scheduling.schema_version.lock() = Some(schema_version);
            leader_state.scheduling.wake();
        }
    }

    /// Returns the home of the database with this id, or `None` if this node's knowledge may be out of date. A
    /// database without an id or a record gets a home by its `name`, so the answer does not tell whether it exists.
    #[must_use]
    pub fn database_home(&self, id: Option<i64>, name: &str) -> Option<DatabaseHome> {
        let preference = self.preference()?;
        let is_requested = preference.gathering == Gathering::OnRequest;
        let nodes = HomeNodes::stored(&self.store).unwrap_or_default();
        let hashed = nodes.hashed(name).filter(|_| !is_requested);
        let record = id.and_then(|id| self.store.system_get(&key(GroupId::of_database(id))));
        let recorded = record.and_then(|json| serde_json::from_slice::<Home>(&json).ok());
        let home = match hashed {
            Some(store) => recorded.unwrap_or(Home { store, ..Home::default() }),
            None => Home { store: preference.store.if_set()?, ..Home::default() },
        };
        let records = self.roster.nodes();
        let node = records.into_iter().find(|node| !node.is_removed && node.store_id == home.store.get());
        Some(DatabaseHome {
            home,
            sql_address: node.map(|node| node.sql_address).unwrap_or_default(),
            is_preferred_node: hashed.is_none(),
            is_gathered: is_requested || (recorded.is_some() && !nodes.is_paused),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_name_their_groups() {
        let partition = Some(PartitionNumber { partitioning: u32::MAX, number: 7 });
        for group in [GroupId::of_database(3), GroupId { database: i64::MAX, partition }] {
            assert_eq!(group_of(&key(group)), Some(group));
        }
    }

    #[test]
    fn hashed_homes_behave_like_real_ones() {
        let nodes = |ids: &[u64]| HomeNodes {
            stores: ids.iter().copied().map(StoreId).collect(),
            ..HomeNodes::default()
        };
        let homes =
            |nodes: HomeNodes| (0..60).map(|n| nodes.hashed(&format!("db{n}")).unwrap()).collect::<Vec<_>>();
        let before = homes(nodes(&[1, 2, 3]));
        assert_eq!(BTreeSet::from_iter(&before).len(), 3);
        assert!(before.iter().zip(homes(nodes(&[1, 2]))).all(|(old, new)| *old == new || *old == StoreId(3)));
        let later = homes(HomeNodes { moves: ONE_MOVE / 3, ..nodes(&[1, 2, 3]) });
        assert!((5..25).contains(&before.iter().zip(&later).filter(|(old, new)| old != new).count()));
        assert_ne!(before, homes(HomeNodes { secret: [1; 16], ..nodes(&[1, 2, 3]) }));
    }
}
