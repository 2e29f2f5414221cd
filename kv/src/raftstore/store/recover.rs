//! Offline unsafe recovery: lets a stopped store continue after its regions have permanently lost their
//! quorum.
//!
//! In each such region, the surviving voter with the lowest store ID becomes the only member. Its entire log
//! is treated as committed, because any entry may have been acknowledged. Entries that only the lost peers
//! had are gone. Logs are applied before epochs change; otherwise the splits in them would be rejected.

use std::sync::Arc;
use std::time::{Duration, Instant};

use prost::Message as _;
use rutile_proto::ids::StoreId;
use rutile_proto::metapb::{Peer, PeerRole, Region};
use rutile_proto::raft_serverpb::RegionLocalState;

use crate::config::RaftConfig;
use crate::engine::{Cf, Engine, Error, RaftLog, Result};
use crate::pd_client::GrpcPdClient;
use crate::raftstore::{NoopTransport, RaftKv, RaftStore, StoreOptions, keys};

/// Epoch increment large enough to exceed any change that the lost peers made without this store.
const EPOCH_INCREMENT: u64 = 1 << 20;
/// If apply makes no progress for this long, it is waiting for data that was lost.
const APPLY_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Summary of a recovery.
#[derive(Debug)]
pub struct RecoveryReport {
    pub store_id: StoreId,
    /// Number of regions of which this store is now the only member.
    pub regions: usize,
}

/// Recovers the regions that have lost their quorum. `other_survivors` lists the other surviving stores, each
/// of which must be recovered the same way.
///
/// # Errors
///
/// Fails if the directory holds no store, a sole survivor does not cover all keys, the log needs lost data,
/// or the engine fails.
pub async fn recover(
    config: &RaftConfig,
    engine: &Engine,
    log: &RaftLog,
    other_survivors: &[StoreId],
) -> Result<RecoveryReport> {
    let error = |reason: &str| Error::io(engine.dir(), &std::io::Error::other(reason.to_owned()));
    let store_id = log.ident()?.ok_or_else(|| error("no store has run here"))?.store_id();
    let is_sole_survivor = other_survivors.iter().all(|other| *other == store_id);
    let local_successor = |region: &Region| {
        choose_successor(region, |id| id == store_id || other_survivors.contains(&id))
            .filter(|peer| peer.store_id() == store_id)
    };

    let regions = apply_logs(config, engine, log, store_id).await?;
    if is_sole_survivor && !has_all_keys(&regions) {
        return Err(error(
            "this store does not have all keys; list the other surviving stores with --survivors, or restore a backup",
        ));
    }
    let mut batch = log.batch();
    for region in regions.iter().filter(|region| local_successor(region).is_some()) {
        if let (Some(mut state), Some(last)) = (log.hard_state(region.id())?, log.last_index(region.id())?) {
            state.commit = last;
            batch.put_hard_state(region.id(), &state)?;
        }
    }
    log.write(&mut batch, true)?;

    let (mut batch, mut count) = (engine.batch(), 0);
    for region in apply_logs(config, engine, log, store_id).await? {
        let Some(peer) = local_successor(&region) else { continue };
        let key = keys::region_state(region.id());
        let state = engine
            .get(Cf::Raft, &key)?
            .and_then(|state| RegionLocalState::decode(state).ok())
            .unwrap_or_default();
        let mut epoch = region.region_epoch.unwrap_or_default();
        // With several survivors, a stale replica must not supersede a healthy region.
        epoch.conf_ver += if is_sole_survivor { EPOCH_INCREMENT } else { 1 };
        epoch.version += if is_sole_survivor { EPOCH_INCREMENT } else { 0 };
        let region = Some(Region { peers: vec![peer], region_epoch: Some(epoch), ..Region::clone(&region) });
        batch.put(Cf::Raft, &key, &RegionLocalState { region, ..state }.encode_to_vec());
        count += 1;
    }
    engine.write(batch)?;
    engine.flush()?;
    Ok(RecoveryReport { store_id, regions: count })
}

/// Returns the peer that becomes the only member, if the region can no longer elect a leader.
fn choose_successor(region: &Region, survives: impl Fn(StoreId) -> bool) -> Option<Peer> {
    let has_majority = |side| {
        let voters = || region.peers.iter().filter(|peer| [PeerRole::Voter, side].contains(&peer.role()));
        voters().filter(|peer| survives(peer.store_id())).count() * 2 > voters().count()
    };
    if has_majority(PeerRole::IncomingVoter) && has_majority(PeerRole::DemotingVoter) {
        return None;
    }
    let survivors = region.peers.iter().filter(|peer| survives(peer.store_id()));
    let successor = survivors.min_by_key(|peer| (peer.role() == PeerRole::Learner, peer.store_id()))?;
    Some(Peer { role: PeerRole::Voter.into(), ..*successor })
}

fn has_all_keys(regions: &[Arc<Region>]) -> bool {
    let mut starts: Vec<_> = regions.iter().map(|region| &region.start_key).collect();
    let mut ends: Vec<_> = regions.iter().map(|region| &region.end_key).collect();
    starts.sort();
    ends.sort();
    !regions.is_empty() && starts == ends
}

/// Runs the store in isolation until it has applied all committed entries.
async fn apply_logs(
    config: &RaftConfig,
    engine: &Engine,
    log: &RaftLog,
    store_id: StoreId,
) -> Result<Vec<Arc<Region>>> {
    let store = RaftStore::start(StoreOptions {
        store_id,
        config: config.clone(),
        engine: engine.clone(),
        raft_log: log.clone(),
        pd: Arc::new(GrpcPdClient::new(Vec::new())),
        transport: Arc::new(NoopTransport),
        start_time_s: 0,
    })
    .await?;
    let (mut last_progress, mut progressed_at) = (None, Instant::now());
    let regions = loop {
        let regions: Vec<_> = store.regions().into_iter().map(|(region, _)| region).collect();
        let mut unapplied = 0;
        for region in &regions {
            let applied = store.peer_status(region.id()).map_or(0, |state| state.applied_index);
            unapplied += log.hard_state(region.id())?.map_or(0, |state| state.commit).saturating_sub(applied);
        }
        // The new regions of a split appear shortly after it is applied.
        if last_progress.replace((unapplied, regions.len())) != Some((unapplied, regions.len())) {
            progressed_at = Instant::now();
        } else if unapplied == 0 {
            break Ok(regions);
        } else if progressed_at.elapsed() > APPLY_STALL_TIMEOUT {
            break Err(Error::Corruption(format!(
                "{unapplied} entries depend on data that only the lost stores had; restore a backup"
            )));
        }
        tokio::time::sleep(Duration::from_millis(300)).await;
    };
    store.stop().await;
    engine.flush()?;
    regions
}
