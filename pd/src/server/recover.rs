//! Offline disaster recovery of PD after a permanent loss of quorum.

use std::path::Path;

use prost::Message as _;
use rutile_proto::ids::StoreId;
use rutile_proto::metapb::{NodeState, Store, StoreState};

use crate::cluster::STORE_PREFIX;
use crate::members::{MemberRecord, Members, RECORD_PREFIX};
use crate::nodes::NodeRecord;
use crate::replicated::ReplicatedStore;
use crate::replicated::command::SystemBatch;
use crate::{Config, Result, id_alloc, tso};

/// Margin added to the id allocator, to skip ids that the lost members may have allocated without this one.
const ID_MARGIN: u64 = 100_000_000;

/// Makes the stopped member in `dir` the only voter. The other members are rejected until they are replaced.
/// If `stores` is not empty, all other stores become tombstones.
///
/// # Errors
///
/// Fails if the directory is in use, unreadable or corrupt.
pub fn recover(dir: &Path, stores: &[StoreId]) -> Result<()> {
    let members = Members::from_dir(dir)?;
    let config = Config { data_dir: dir.to_owned(), ..Config::default() };
    let _lock = super::lock_dir(&config)?;
    ReplicatedStore::force_single_member(&dir.join("raft"), members.raft_id(), |state| {
        let number = |key| {
            state.system_get(key).and_then(|value| value[..].try_into().ok()).map_or(0, u64::from_be_bytes)
        };
        let now_ms = rutile_net::now_ms() + tso::stored_history(state).current().lead_ms;
        let window_end_ms = number(tso::WINDOW_KEY).max(now_ms + config.tso_window.as_ms());
        let mut batch = SystemBatch::default()
            .put(tso::WINDOW_KEY, window_end_ms.to_be_bytes().to_vec())
            .put(id_alloc::RESERVED_KEY, (number(id_alloc::RESERVED_KEY) + ID_MARGIN).to_be_bytes().to_vec());
        for member in members.peers() {
            let key = [RECORD_PREFIX, member.name.as_bytes()].concat();
            let record =
                state.system_get(&key).and_then(|bytes| MemberRecord::decode(bytes).ok()).unwrap_or_default();
            batch = batch
                .put(key, MemberRecord { incarnation: 0, version: String::new(), ..record }.encode_to_vec());
        }
        for node in NodeRecord::all(state).into_iter().filter(|node| node.id != members.raft_id()) {
            batch = NodeRecord { is_removed: true, ..node }.put_into(batch);
        }
        for (key, value) in state.system_scan(STORE_PREFIX) {
            if let Some(store) =
                Store::decode(value).ok().filter(|store| !stores.is_empty() && !stores.contains(&store.id()))
            {
                let tombstone = Store {
                    state: StoreState::Tombstone.into(),
                    node_state: NodeState::Removed.into(),
                    ..store
                };
                batch = batch.put(key, tombstone.encode_to_vec());
            }
        }
        batch
    })
}
