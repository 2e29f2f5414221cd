//! Loads a store's peers from disk at startup and finishes operations that a crash interrupted.

use std::sync::Arc;

use rutile_kv_engine::Result;
use rutile_proto::ids::RegionId;
use rutile_proto::metapb;
use rutile_proto::raft_serverpb::PeerState;

use crate::context::StoreContext;
use crate::messages::{ClearTask, SnapshotTask};
use crate::peer::Peer;
use crate::storage::region_states::{PersistedRegion, corrupt, load_region_states};
use crate::storage::snapshot::SnapshotFiles;
use crate::worker::ingest_gc;
use crate::worker::region::{apply_lost_snapshot, apply_snapshot, clear};

/// Loads all peers. Finishes applying interrupted snapshots and deletes the logs of removed peers.
pub(super) fn load_peers(ctx: &StoreContext) -> Result<Vec<Peer>> {
    let interrupted = interrupted_snapshots(ctx)?;
    let needed: Vec<SnapshotFiles> = interrupted.iter().map(|(files, _)| files.clone()).collect();
    SnapshotFiles::remove_all_except(&ctx.engine, &needed);
    for (files, task) in interrupted {
        finish_snapshot(ctx, &files, task)?;
        files.remove();
    }
    ingest_gc::remove_unused(ctx, true)?;
    let mut peers = Vec::new();
    for PersistedRegion { region, kind, applied, merge } in load_region_states(&ctx.engine)?.into_values() {
        match applied {
            _ if kind == PeerState::Tombstone => remove_log(ctx, region.id())?,
            _ if ctx.local_peer(&region).is_none() => finish_removal(ctx, region)?,
            Some(applied) => {
                let mut peer = Peer::load(ctx, Arc::new(region), applied)?;
                merge.filter(|_| kind == PeerState::Merging).into_iter().for_each(|m| peer.set_merging(m));
                peers.push(peer);
            }
            None => return Err(corrupt(&ctx.engine, region.id(), "the (missing) apply state")),
        }
    }
    Ok(peers)
}

fn interrupted_snapshots(ctx: &StoreContext) -> Result<Vec<(SnapshotFiles, SnapshotTask)>> {
    let mut snapshots = Vec::new();
    for region_id in ctx.raft_log.regions()? {
        let Some(data) = ctx.raft_log.applying(region_id)? else { continue };
        let truncated = ctx.raft_log.truncated(region_id)?;
        let truncated =
            truncated.ok_or_else(|| corrupt(&ctx.engine, region_id, "the (missing) truncated state"))?;
        let index = truncated.index;
        let term = truncated.term;
        let files = SnapshotFiles::new(&ctx.engine, region_id, index, term);
        snapshots.push((files, SnapshotTask { region_id, data, index, term, old_region: None }));
    }
    Ok(snapshots)
}

/// Reapplies a snapshot that a crash interrupted, unless it had completed.
fn finish_snapshot(ctx: &StoreContext, files: &SnapshotFiles, mut task: SnapshotTask) -> Result<()> {
    let region_id = task.region_id;
    let mut states = load_region_states(&ctx.engine)?;
    let old = states.remove(&region_id);
    let complete = old.as_ref().is_some_and(|old| {
        old.kind == PeerState::Normal && old.applied.is_some_and(|applied| applied >= task.index)
    });
    if !complete {
        tracing::info!(%region_id, store_id = %ctx.store_id, "resuming snapshot apply");
        task.old_region = old.filter(|old| old.kind != PeerState::Tombstone).map(|old| old.region);
        match files.paths(&task.data) {
            Ok(_) => apply_snapshot(&ctx.engine, &task)?,
            Err(error) => {
                tracing::error!(%region_id, %error, "the replica has lost its data");
                apply_lost_snapshot(&ctx.engine, &task)?;
            }
        }
    }
    let mut batch = ctx.raft_log.batch();
    batch.delete_applying(region_id);
    ctx.raft_log.write(&mut batch, true)
}

/// Finishes removing a peer after a crash between applying its removal and writing its tombstone.
fn finish_removal(ctx: &StoreContext, region: metapb::Region) -> Result<()> {
    let region_id = region.id();
    tracing::info!(%region_id, store_id = %ctx.store_id, "resuming peer removal");
    let old = Some(region.clone());
    clear(
        &ctx.engine,
        &ClearTask { region_id, tombstone: region, target: None, keep_data: false, old_region: old },
    )?;
    remove_log(ctx, region_id)
}

/// Deletes the log of a removed peer after a crash that followed the tombstone write.
fn remove_log(ctx: &StoreContext, region_id: RegionId) -> Result<()> {
    if ctx.raft_log.hard_state(region_id)?.is_none() {
        return Ok(());
    }
    let mut batch = ctx.raft_log.batch();
    batch.clean(region_id);
    ctx.raft_log.write(&mut batch, true)
}
