//! The merge checker: merges a small region into a small neighbor, and the pieces of a split by load once the
//! load has gone. It first moves the replicas to the neighbor's stores.

use std::collections::BTreeSet;

use rutile_proto::ids::StoreId;
use rutile_proto::key::keyspace_bounds;

use super::locality::homes::{Homes, Replicas};
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::ClusterView;
use crate::cluster::region_tree::RegionInfo;

/// Time without load after which a region may be merged, unless `split-merge-interval` is shorter.
const COLD_MS: u64 = 120_000;
/// Size up to which the pieces of a split by load are merged. The reported size of a small but much written
/// region can be that large.
const REJOINED_BYTES_MAX: u64 = 256 << 20;

/// Proposes the next step toward merging a region, if it is eligible.
#[must_use]
pub fn check(
    view: &ClusterView<'_>,
    homes: &Homes,
    region: &RegionInfo,
    keyspace_ids: &[u32],
) -> Option<Proposal> {
    let is_piece = view.regions.is_load_bound(&region.meta.start_key)
        || view.regions.is_load_bound(&region.meta.end_key);
    if !is_piece && !is_small(view, region) {
        return None;
    }
    let after = (!region.meta.end_key.is_empty())
        .then(|| view.regions.by_key(&region.meta.end_key))
        .flatten()
        .filter(|next| next.meta.start_key == region.meta.end_key);
    let before = view.regions.before_key(&region.meta.start_key);
    let allowed =
        |bound: &[u8]| !keyspace_ids.iter().any(|id| keyspace_bounds(*id).iter().any(|b| b == bound));
    let next = after.filter(|next| may_merge(view, homes, region, next) && allowed(&next.meta.start_key));
    let previous =
        before.filter(|previous| may_merge(view, homes, previous, region) && allowed(&region.meta.start_key));
    let target = match (previous, next) {
        (Some(a), Some(b)) if b.approximate_size_bytes < a.approximate_size_bytes => b,
        (Some(neighbor), _) | (None, Some(neighbor)) => neighbor,
        (None, None) => return None,
    };
    // Of two neighbors that could merge into each other, the one with the larger id is the source.
    let is_source = region.meta.id() > target.meta.id();
    if !is_source {
        return None;
    }
    let stores = |region: &RegionInfo| -> BTreeSet<StoreId> {
        region.meta.peers.iter().map(|p| p.store_id()).collect()
    };
    let source_stores = stores(region);
    let target_stores = stores(target);
    let goal = if source_stores == target_stores {
        Goal::MergeInto { target: target.meta.id() }
    } else if homes.target_of(region).is_some_and(|wanted| matches!(wanted.replicas, Replicas::On(_))) {
        // Its group would fetch it back.
        return None;
    } else {
        Goal::Place { voters: target_stores, leader: None }
    };
    Some(Proposal {
        region_id: region.meta.id(),
        reason: "merge-small-region",
        kind: OperatorKind::Merge,
        goal,
    })
}

/// Returns whether the boundary between two adjacent regions is no longer needed.
fn may_merge(view: &ClusterView<'_>, homes: &Homes, left: &RegionInfo, right: &RegionInfo) -> bool {
    let now_ms = view.now_ms;
    let cold_ms = view.config.split_merge_interval.as_ms().min(COLD_MS);
    let has_passed = |since_ms: u64, duration_ms: u64| now_ms.saturating_sub(since_ms) >= duration_ms;
    let is_cold = |region: &RegionInfo| {
        let may_be_hot = view.hot_load > 0 && view.is_newly_split(region);
        !may_be_hot && region.heat.current(now_ms).is_none() && has_passed(region.heat.reported_ms, cold_ms)
    };
    // Pieces whose leaders are held on one store spread no load.
    let holder = |region: &RegionInfo| {
        homes.target_of(region).filter(|target| target.holds_leader(region)).map(|target| target.group)
    };
    let is_needless = |region: &RegionInfo| {
        let is_gathered =
            holder(left).is_some() && holder(left) == holder(right) && !view.is_newly_split(region);
        (is_cold(region) || is_gathered) && has_passed(region.split_ms, cold_ms)
    };
    let both = [left, right];
    let are_small = both.into_iter().all(|region| is_small(view, region) && is_cold(region));
    let are_pieces = view.regions.is_load_bound(&right.meta.start_key)
        && left.approximate_size_bytes.saturating_add(right.approximate_size_bytes) <= REJOINED_BYTES_MAX
        && both.into_iter().all(is_needless);
    (are_small || are_pieces)
        && both.into_iter().all(|region| view.is_healthy(region))
        && homes.separating_keys(&left.meta.start_key, &right.meta.end_key).is_empty()
}

fn is_small(view: &ClusterView<'_>, region: &RegionInfo) -> bool {
    let config = view.config;
    region.approximate_size_bytes <= config.max_merge_region_size.bytes()
        && region.approximate_keys <= config.max_merge_region_keys
        && view.now_ms.saturating_sub(region.split_ms) >= config.split_merge_interval.as_ms()
}
