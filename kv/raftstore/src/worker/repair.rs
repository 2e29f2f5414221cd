//! Repair worker: finds the [broken replicas](crate::repair) for the store heartbeats, destroys the fenced
//! replicas that have left their regions, and deletes the kept files afterwards.
//!
//! Each pass compares all of PD's regions with the local regions, because a store that has lost state does
//! not know which replicas it should have. PD's records may be out of date, which only delays the repair.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use rutile_kv_engine::Error;
use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::{PeerRole, Region, RegionEpoch};
use rutile_proto::pdpb::BrokenPeer;
use rutile_proto::raft_serverpb::{PeerState, RaftMessage};

use super::pd::tombstone_message;
use crate::context::StoreContext;
use crate::messages::StoreMsg;
use crate::pd_client::{self, PdClient};
use crate::registry::data_range;
use crate::repair;
use crate::storage::region_states::load_region_states;

/// The pause after a pass is this many times its duration, within the following bounds.
const PAUSE_FACTOR: u32 = 4;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// A replica of this store.
#[derive(Default)]
struct LocalReplica {
    region: Region,
    is_fenced: bool,
    /// Whether the replica has lost keys.
    has_gap: bool,
    /// The region into which it waits to be merged.
    merge_target: Option<Region>,
}

/// PD's regions.
struct Listing {
    regions: BTreeMap<RegionId, Region>,
    /// Whether they cover all keys.
    is_complete: bool,
}

/// Makes passes until nothing is left to repair, and again on request.
pub(super) async fn run(ctx: Arc<StoreContext>, pd: Arc<dyn PdClient>) {
    let mut is_done = ctx.peer_floor == 0 && ctx.repair.reason.lock().is_none() && !ctx.engine.has_gaps();
    loop {
        if is_done {
            ctx.repair.pass_requested().await;
        }
        let started = Instant::now();
        is_done = match list_regions(&ctx, &*pd).await {
            Ok(listing) => {
                let ctx = Arc::clone(&ctx);
                match tokio::task::spawn_blocking(move || pass(&ctx, &listing)).await {
                    Ok(Ok(is_done)) => is_done,
                    Ok(Err(error)) => {
                        tracing::warn!(%error, "cannot check the broken replicas");
                        false
                    }
                    Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                    Err(_) => return,
                }
            }
            // The heartbeats report that PD is unavailable.
            Err(_) => false,
        };
        tokio::time::sleep((started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX)).await;
    }
}

/// Lists PD's regions. Where PD knows none, it continues with the next local one.
async fn list_regions(ctx: &StoreContext, pd: &dyn PdClient) -> pd_client::Result<Listing> {
    let mut listing = Listing { regions: BTreeMap::new(), is_complete: true };
    let mut key = Bytes::new();
    loop {
        let next = match pd.get_region(&key).await? {
            Some((region, _)) => {
                let end = region.end_key.clone();
                listing.regions.insert(region.id(), region);
                end
            }
            None => {
                listing.is_complete = false;
                let handles = ctx.registry.all();
                let mut starts = handles.iter().map(|handle| handle.delegate().region.start_key.clone());
                starts.find(|start| *start > key).unwrap_or_default()
            }
        };
        if next <= key {
            return Ok(listing);
        }
        key = next;
    }
}

/// Makes one pass, and returns whether the repair is complete.
fn pass(ctx: &StoreContext, listing: &Listing) -> rutile_kv_engine::Result<bool> {
    let engine = &ctx.engine;
    let regions = &listing.regions;
    let io_error = |error: std::io::Error| Error::io(engine.dir().with_file_name(repair::KEPT_DIR), &error);
    let local = local_replicas(ctx)?;
    let is_only_voter = |replica: &LocalReplica| {
        replica
            .region
            .peers
            .iter()
            .all(|peer| peer.store_id() == ctx.store_id || peer.role() == PeerRole::Learner)
    };
    let mut damaged = local.values().filter(|replica| replica.has_gap).peekable();
    engine.set_gaps_final(damaged.peek().is_some() && damaged.all(is_only_voter));
    let broken = find_broken(ctx.store_id, ctx.peer_floor, regions, &local);
    let broken_regions: BTreeSet<RegionId> = broken.iter().map(BrokenPeer::region_id).collect();
    // PD may remove a replica as soon as it hears of it.
    for region_id in &broken_regions {
        repair::keep(engine, *region_id, voters_to_restore(&regions[region_id])).map_err(io_error)?;
    }
    ctx.repair.set_broken(broken);
    // A damaged replica learns of its removal like any other.
    for replica in local.values().filter(|replica| replica.is_fenced) {
        if is_succeeded(ctx.store_id, &replica.region, regions, &broken_regions)
            && let Some(message) = tombstone_for(ctx.store_id, replica, listing, &local)
        {
            let _ = ctx.store_sender(replica.region.id()).send(StoreMsg::Raft(Box::new(message), None));
        }
    }
    if !listing.is_complete {
        return Ok(false);
    }
    let is_repaired = |region_id: RegionId, voters: usize| {
        let has_voters = |region: &Region| {
            region.peers.len() >= voters && region.peers.iter().all(|peer| peer.role() == PeerRole::Voter)
        };
        !broken_regions.contains(&region_id) && regions.get(&region_id).is_none_or(has_voters)
    };
    let is_released = repair::release(engine, is_repaired).map_err(io_error)?;
    if !is_released || local.values().any(|replica| replica.is_fenced || replica.has_gap) {
        return Ok(false);
    }
    repair::release_all(engine).map_err(io_error)?;
    if ctx.repair.reason.lock().take().is_some() {
        tracing::info!(store_id = %ctx.store_id, "all broken replicas have been replaced");
    }
    Ok(true)
}

/// Reads the replicas from the engine, because the registry omits one that applies a snapshot.
fn local_replicas(ctx: &StoreContext) -> rutile_kv_engine::Result<BTreeMap<RegionId, LocalReplica>> {
    let mut replicas = BTreeMap::new();
    for (region_id, state) in load_region_states(&ctx.engine)? {
        if state.kind != PeerState::Tombstone {
            let (start, end) = data_range(&state.region);
            let replica = LocalReplica {
                is_fenced: ctx.raft_log.is_fenced(region_id)?,
                has_gap: ctx.engine.has_gap(&start, &end),
                merge_target: state.merge.and_then(|merge| merge.target),
                region: state.region,
            };
            replicas.insert(region_id, replica);
        }
    }
    Ok(replicas)
}

/// Returns the peers that PD lists for a store and that are broken there.
fn find_broken(
    store_id: StoreId,
    peer_floor: u64,
    regions: &BTreeMap<RegionId, Region>,
    local: &BTreeMap<RegionId, LocalReplica>,
) -> Vec<BrokenPeer> {
    // The local replicas that PD has yet to remove, in key order.
    let mut remaining: Vec<&Region> = local.values().map(|replica| &replica.region).collect();
    remaining.retain(|region| regions.contains_key(&region.id()));
    remaining.sort_by(|a, b| a.start_key.cmp(&b.start_key));
    let mut broken = Vec::new();
    for region in regions.values() {
        let Some(peer) = region.peers.iter().find(|peer| peer.store_id() == store_id) else { continue };
        let replica = local.get(&region.id());
        let is_fenced = match replica.filter(|replica| replica.region.peers.iter().any(|p| p.id == peer.id)) {
            Some(replica) if replica.is_fenced || replica.has_gap => replica.is_fenced,
            None if peer.id < peer_floor => true,
            _ => continue,
        };
        // An old copy has the parents of later splits, which leave no room for a new peer of their children.
        let first = remaining.partition_point(|other| ends_before(other, region));
        let mut overlapping = remaining[first..].iter().take_while(|other| !ends_before(region, other));
        let must_wait = overlapping.any(|other| other.id != region.id);
        broken.push(BrokenPeer { region_id: region.id, peer_id: peer.id, is_fenced, must_wait });
    }
    broken
}

/// Returns whether all keys of `a` precede those of `b`.
fn ends_before(a: &Region, b: &Region) -> bool {
    !a.end_key.is_empty() && a.end_key <= b.start_key
}

/// Returns the number of voters that a region has again once its broken replica is replaced. An even number
/// above two may include an extra one, which is not replaced.
fn voters_to_restore(region: &Region) -> usize {
    let roles = region.peers.iter().map(|peer| peer.role());
    let voters = roles.filter(|role| matches!(role, PeerRole::Voter | PeerRole::DemotingVoter)).count();
    if voters > 2 { (voters - 1) | 1 } else { voters }
}

/// Returns whether PD still knows `region`, or another region has taken over its keys. That other region must
/// have a peer on another store, and must not be broken on this store. A merge alone proves nothing: all
/// stores may be copies from before it, and a recovery then needs the source.
fn is_succeeded(
    store_id: StoreId,
    region: &Region,
    regions: &BTreeMap<RegionId, Region>,
    broken: &BTreeSet<RegionId>,
) -> bool {
    regions.contains_key(&region.id())
        || regions.values().any(|other| {
            !ends_before(other, region)
                && !ends_before(region, other)
                && !broken.contains(&other.id())
                && other.peers.iter().any(|peer| peer.store_id() != store_id)
        })
}

/// Returns the message that destroys a fenced replica, if PD shows that it has been removed or its region
/// merged.
fn tombstone_for(
    store_id: StoreId,
    replica: &LocalReplica,
    listing: &Listing,
    local: &BTreeMap<RegionId, LocalReplica>,
) -> Option<RaftMessage> {
    let epoch = |region: &Region| region.region_epoch.unwrap_or_default();
    let region = &replica.region;
    let own = epoch(&replica.region);
    let peer = *region.peers.iter().find(|peer| peer.store_id() == store_id)?;
    if let Some(current) = listing.regions.get(&region.id()) {
        return tombstone_message(current, peer);
    }
    let overlaps = |other: &&Region| !ends_before(other, region) && !ends_before(region, other);
    let mut successors = listing.regions.values().filter(overlaps);
    if !listing.is_complete || successors.any(|other| epoch(other).version <= own.version) {
        return None;
    }
    // A target that can still absorb the replica from its log must do so, or get a snapshot, before the data
    // is deleted.
    let may_absorb = |expected: &&Region| {
        local.get(&expected.id()).is_some_and(|target| {
            let actual = epoch(&target.region);
            let expected = epoch(expected);
            !target.is_fenced && actual.version <= expected.version && actual.conf_ver <= expected.conf_ver
        })
    };
    let merge_target = replica.merge_target.as_ref().filter(may_absorb).map(|target| {
        let merged = RegionEpoch { version: epoch(target).version + 1, ..epoch(target) };
        Region { region_epoch: Some(merged), ..target.clone() }
    });
    let region_epoch = Some(RegionEpoch { conf_ver: own.conf_ver + 1, ..own });
    let message = tombstone_message(&Region { id: region.id, region_epoch, ..Region::default() }, peer)?;
    Some(RaftMessage { merge_target, ..message })
}

#[cfg(test)]
mod tests {
    use rutile_proto::metapb::Peer;

    use super::*;

    const STORE: StoreId = StoreId(1);
    const FLOOR: u64 = 100;

    /// Returns a region whose peer on the store has the ID `peer_id`.
    fn region(id: u64, (start, end): (&'static str, &'static str), version: u64, peer_id: u64) -> Region {
        Region {
            id,
            start_key: start.into(),
            end_key: end.into(),
            region_epoch: Some(RegionEpoch { conf_ver: 5, version }),
            peers: vec![Peer { id: peer_id, store_id: STORE.get(), ..Peer::default() }],
            ..Region::default()
        }
    }

    fn intact(region: &Region) -> LocalReplica {
        LocalReplica { region: region.clone(), ..LocalReplica::default() }
    }

    fn fenced(region: &Region) -> LocalReplica {
        LocalReplica { is_fenced: true, ..intact(region) }
    }

    fn listing(regions: &[&Region]) -> Listing {
        let regions = regions.iter().map(|region| (region.id(), (*region).clone())).collect();
        Listing { regions, is_complete: true }
    }

    fn by_id(replicas: Vec<LocalReplica>) -> BTreeMap<RegionId, LocalReplica> {
        replicas.into_iter().map(|replica| (replica.region.id(), replica)).collect()
    }

    /// Returns the ID of each broken peer, whether it is fenced, and whether it must wait.
    fn broken(regions: &[&Region], local: Vec<LocalReplica>) -> Vec<(u64, bool, bool)> {
        let broken = find_broken(STORE, FLOOR, &listing(regions).regions, &by_id(local));
        broken.iter().map(|peer| (peer.peer_id, peer.is_fenced, peer.must_wait)).collect()
    }

    #[test]
    fn peers_are_broken_if_they_are_marked_or_forgotten() {
        let old = region(1, ("", ""), 1, 11);
        let new = region(1, ("", ""), 1, FLOOR + 1);
        assert!(broken(&[&old], vec![intact(&old)]).is_empty());
        assert_eq!(broken(&[&old], vec![fenced(&old)]), [(11, true, false)]);
        assert_eq!(
            broken(&[&old], vec![LocalReplica { has_gap: true, ..intact(&old) }]),
            [(11, false, false)]
        );
        assert_eq!(broken(&[&old], Vec::new()), [(11, true, false)]);
        assert!(broken(&[&new], Vec::new()).is_empty());
        assert!(broken(&[&new], vec![fenced(&old)]).is_empty());
    }

    #[test]
    fn child_of_a_missed_split_waits_for_its_parent() {
        let whole = region(1, ("", "x"), 1, 11);
        let last = region(3, ("x", ""), 1, 13);
        let child = region(2, ("", "m"), 2, 12);
        let parent = region(1, ("m", "x"), 2, 11);
        let regions = [&child, &parent, &last];
        assert_eq!(
            broken(&regions, vec![fenced(&whole), fenced(&last)]),
            [(11, true, false), (12, true, true), (13, true, false)]
        );
        assert_eq!(broken(&regions, vec![intact(&parent), intact(&last)]), [(12, true, false)]);
    }

    #[test]
    fn merged_replica_stays_until_its_successor_is_repaired() {
        let source = region(2, ("", "m"), 2, 12);
        let mut merged = region(1, ("", ""), 3, 11);
        let may_go = |merged: &Region, broken: &[RegionId]| {
            is_succeeded(STORE, &source, &listing(&[merged]).regions, &broken.iter().copied().collect())
        };
        assert!(!may_go(&merged, &[]), "no other store has the keys");
        merged.peers.push(Peer { id: 21, store_id: 2, ..Peer::default() });
        assert!(!may_go(&merged, &[merged.id()]));
        assert!(may_go(&merged, &[]));
    }

    #[test]
    fn fenced_replica_is_destroyed_once_it_is_removed_or_merged() {
        let source = region(2, ("", "m"), 2, 12);
        let target = region(1, ("m", ""), 2, 11);
        let merged = region(1, ("", ""), 3, 11);
        let unsplit = region(1, ("", ""), 1, 11);
        let tombstone = |replica: &LocalReplica, listing: Listing, target: LocalReplica| {
            tombstone_for(STORE, replica, &listing, &by_id(vec![target]))
        };
        let is_destroyed = |listing: Listing| tombstone(&fenced(&source), listing, fenced(&target)).is_some();
        assert!(!is_destroyed(listing(&[&source, &target])));
        assert!(is_destroyed(listing(&[&region(2, ("", "m"), 2, FLOOR + 1), &target])));
        assert!(is_destroyed(listing(&[&merged])));
        assert!(!is_destroyed(listing(&[&unsplit])), "PD has missed the split");
        assert!(!is_destroyed(Listing { is_complete: false, ..listing(&[&target]) }));
        assert_eq!(broken(&[&merged], vec![fenced(&source), fenced(&target)]), [(11, true, false)]);

        let prepared = LocalReplica { merge_target: Some(target.clone()), ..fenced(&source) };
        let waits_for = |target: LocalReplica| {
            tombstone(&prepared, listing(&[&merged]), target).unwrap().merge_target.is_some()
        };
        assert!(waits_for(intact(&target)));
        assert!(!waits_for(fenced(&target)));
    }
}
