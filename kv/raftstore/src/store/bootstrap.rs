//! Store identity and cluster bootstrap (creation of the first region).

use prost::Message as _;
use rutile_kv_engine::{Cf, Engine, RaftLog, WriteBatch};
use rutile_proto::ids::RegionId;
use rutile_proto::raft_serverpb::{PeerState, RaftApplyState, RegionLocalState, StoreIdent};
use rutile_proto::{key, metapb};

use crate::pd_client::{self, PdClient};
use crate::region::leader_context;
use crate::storage::peer_storage::{INIT_LOG_INDEX, INIT_LOG_TERM};
use crate::{RaftKv, RaftStore, keys};

/// An error that prevents a store from starting.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// The data directory belongs to a different cluster.
    #[error(
        "the data directory {dir} belongs to cluster {actual}, not to cluster {expected}; use another directory, or \
         complete `rutile recover` if a recovery is under way"
    )]
    ClusterMismatch {
        /// The store's data directory.
        dir: String,
        /// PD's cluster ID.
        expected: u64,
        /// The cluster ID recorded in the directory.
        actual: u64,
    },
    /// The directory has data without Raft logs, or Raft logs without data.
    #[error(
        "the data directory {dir} is incomplete: {reason}; restore the missing files, or use an empty directory"
    )]
    Incomplete {
        /// The store's data directory.
        dir: String,
        /// Description of the missing part.
        reason: &'static str,
    },
    /// The data and the Raft logs come from different stores.
    #[error(
        "the data directory {dir} is inconsistent: its raft logs are from store {logs}, its data is from store {data}; \
         restore matching files, use an empty directory, or complete `rutile recover` if a recovery is under way"
    )]
    IdentMismatch {
        /// The store's data directory.
        dir: String,
        /// The store and cluster that the Raft logs belong to.
        logs: String,
        /// The store and cluster that the data belongs to.
        data: String,
    },
    /// A storage engine error.
    #[error(transparent)]
    Engine(#[from] rutile_kv_engine::Error),
    /// A PD error.
    #[error(transparent)]
    Pd(#[from] pd_client::Error),
}

/// Loads the store's identity from its data directory, or allocates and persists a new one.
///
/// # Errors
///
/// Fails if the directory is incomplete, inconsistent or from another cluster, or on an engine or PD error.
pub async fn load_or_create_ident(
    engine: &Engine,
    log: &RaftLog,
    pd: &dyn PdClient,
) -> Result<StoreIdent, Error> {
    let dir = || log.dir().display().to_string();
    let cluster_id = pd.cluster_id().await?.get();
    if let Some(ident) = log.ident()? {
        if ident.cluster_id != cluster_id {
            return Err(Error::ClusterMismatch {
                dir: dir(),
                expected: cluster_id,
                actual: ident.cluster_id,
            });
        }
        let engine_ident = engine.get(Cf::Raft, keys::STORE_IDENT)?.and_then(|m| StoreIdent::decode(m).ok());
        // Stores in different clusters may have the same ID.
        if let Some(mark) = engine_ident.filter(|engine_ident| *engine_ident != ident) {
            let name = |store: &StoreIdent| format!("{} of cluster {}", store.store_id(), store.cluster_id);
            return Err(Error::IdentMismatch { dir: dir(), logs: name(&ident), data: name(&mark) });
        }
        return Ok(ident);
    }
    if !log.is_empty()? {
        return Err(Error::Incomplete { dir: dir(), reason: "the raft logs have no store identity" });
    }
    if engine.get(Cf::Raft, keys::STORE_IDENT)?.is_some() {
        return Err(Error::Incomplete { dir: dir(), reason: "there is data but there are no raft logs" });
    }
    let ident = StoreIdent { cluster_id, store_id: pd.alloc_ids(1).await? };
    let mut batch = engine.batch();
    batch.put(Cf::Raft, keys::STORE_IDENT, &ident.encode_to_vec());
    engine.write(batch)?;
    engine.flush()?;
    let mut batch = log.batch();
    batch.put_ident(&ident)?;
    log.write(&mut batch, true)?;
    Ok(ident)
}

/// Creates the first region if the cluster has none. The region is persisted before it is reported to PD, and
/// removed again if another store bootstrapped first.
///
/// # Errors
///
/// Fails if the directory has Raft logs but no data, or on an engine or PD error.
pub async fn bootstrap(engine: &Engine, pd: &dyn PdClient, store: &metapb::Store) -> Result<(), Error> {
    if engine.get(Cf::Raft, keys::STORE_IDENT)?.is_none() {
        return Err(Error::Incomplete {
            dir: engine.dir().display().to_string(),
            reason: "there are raft logs but no data",
        });
    }
    if pd.is_bootstrapped().await? {
        return Ok(());
    }
    let region = match prepared_region(engine)? {
        Some(region) => region,
        None => {
            // Allocate one ID at a time, because older PD releases ignore the count.
            let region_id = pd.alloc_ids(1).await?;
            let peer = metapb::Peer { id: pd.alloc_ids(1).await?, store_id: store.id, ..Default::default() };
            metapb::Region {
                id: region_id,
                region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: 1 }),
                peers: vec![peer],
                ..Default::default()
            }
        }
    };
    write_first_region(engine, &region)?;
    match pd.bootstrap(store.clone(), region.clone()).await {
        Ok(()) => Ok(()),
        Err(pd_client::Error::AlreadyBootstrapped) => {
            // Either another store bootstrapped, or this store did and the response was lost.
            let is_local_region =
                pd.get_region_by_id(region.id()).await?.is_some_and(|(r, _)| r.peers == region.peers);
            if !is_local_region {
                clear_first_region(engine, region.id())?;
            }
            Ok(())
        }
        Err(e) => Err(e.into()),
    }
}

/// Returns the first region written by an earlier, interrupted start, if any.
fn prepared_region(engine: &Engine) -> Result<Option<metapb::Region>, Error> {
    let Some(id) = engine.get(Cf::Raft, keys::FIRST_REGION)? else { return Ok(None) };
    let Ok(id) = id[..].try_into().map(u64::from_be_bytes) else { return Ok(None) };
    let state = engine.get(Cf::Raft, &keys::region_state(RegionId(id)))?;
    Ok(state.and_then(|s| RegionLocalState::decode(s).ok()).and_then(|s| s.region))
}

/// Adds the records of a region that has no log yet.
pub fn put_initial_states(batch: &mut WriteBatch, region: &metapb::Region) {
    let state = RegionLocalState {
        state: PeerState::Normal.into(),
        region: Some(region.clone()),
        ..Default::default()
    };
    batch.put(Cf::Raft, &keys::region_state(region.id()), &state.encode_to_vec());
    let applied =
        RaftApplyState { applied_index: INIT_LOG_INDEX, commit_term: INIT_LOG_TERM, ..Default::default() };
    batch.put(Cf::Raft, &keys::apply_state(region.id()), &applied.encode_to_vec());
}

/// Durably writes the states of a new cluster's first region.
///
/// # Errors
///
/// Fails if the engine cannot be written.
pub fn write_first_region(engine: &Engine, region: &metapb::Region) -> Result<(), Error> {
    let mut batch = engine.batch();
    put_initial_states(&mut batch, region);
    batch.put(Cf::Raft, keys::FIRST_REGION, &region.id.to_be_bytes());
    engine.write(batch)?;
    Ok(engine.flush()?)
}

fn clear_first_region(engine: &Engine, region_id: RegionId) -> Result<(), Error> {
    let mut batch = engine.batch();
    batch.delete(Cf::Raft, &keys::region_state(region_id));
    batch.delete(Cf::Raft, &keys::apply_state(region_id));
    batch.delete(Cf::Raft, keys::FIRST_REGION);
    engine.write(batch)?;
    Ok(engine.flush()?)
}

/// Splits locally led regions at the boundaries of the DEFAULT keyspace, if not already done. Some clients
/// misbehave when a keyspace shares a region with other keys.
pub async fn split_keyspace(store: &RaftStore) {
    for bound in key::keyspace_bounds(0) {
        let Some(region) = store.region_by_key(&bound) else { continue };
        if region.start_key == bound {
            continue;
        }
        let bounds = key::keyspace_bounds(0);
        let ctx = store.context_for(&region);
        if let Err(error) = store.split(&ctx, bounds).await {
            tracing::warn!(
                region_id = %region.id(),
                ?error,
                "cannot split at the bounds of the keyspace DEFAULT yet"
            );
            return;
        }
    }
}

impl RaftStore {
    /// Returns a request context addressed to the local peer of `region`.
    #[must_use]
    pub fn context_for(&self, region: &metapb::Region) -> rutile_proto::kvrpcpb::Context {
        leader_context(region, self.store_id())
    }
}
