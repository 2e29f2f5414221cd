//! The merge checker: merges a small region into a small neighbor, after moving its replicas to the
//! neighbor's stores.

use std::collections::BTreeSet;

use rutile_proto::ids::StoreId;
use rutile_proto::key::keyspace_bounds;

use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::ClusterView;
use crate::cluster::region_tree::RegionInfo;

/// Proposes the next step toward merging a region, if it is eligible.
#[must_use]
pub fn check(view: &ClusterView<'_>, region: &RegionInfo, keyspace_ids: &[u32]) -> Option<Proposal> {
    if !is_small(view, region) {
        return None;
    }
    let after = (!region.meta.end_key.is_empty())
        .then(|| view.regions.by_key(&region.meta.end_key))
        .flatten()
        .filter(|next| next.meta.start_key == region.meta.end_key);
    let before = view.regions.before_key(&region.meta.start_key);
    let allowed =
        |bound: &[u8]| !keyspace_ids.iter().any(|id| keyspace_bounds(*id).iter().any(|b| b == bound));
    let next = after.filter(|next| is_small(view, next) && allowed(&next.meta.start_key));
    let previous = before.filter(|previous| is_small(view, previous) && allowed(&region.meta.start_key));
    let target = match (previous, next) {
        (Some(a), Some(b)) if b.approximate_size_bytes < a.approximate_size_bytes => b,
        (Some(neighbor), _) | (None, Some(neighbor)) => neighbor,
        (None, None) => return None,
    };
    let fits = region.approximate_size_bytes + target.approximate_size_bytes
        <= view.config.max_merge_region_size.bytes() * 2;
    // Of two neighbors that could merge into each other, the one with the larger id is the source.
    let is_source = region.meta.id() > target.meta.id();
    if !fits || !is_source {
        return None;
    }
    let stores = |region: &RegionInfo| -> BTreeSet<StoreId> {
        region.meta.peers.iter().map(|p| p.store_id()).collect()
    };
    let (source_stores, target_stores) = (stores(region), stores(target));
    let goal = if source_stores == target_stores {
        Goal::MergeInto { target: target.meta.id() }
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

fn is_small(view: &ClusterView<'_>, region: &RegionInfo) -> bool {
    let config = view.config;
    view.is_healthy(region)
        && region.approximate_size_bytes <= config.max_merge_region_size.bytes()
        && region.approximate_keys <= config.max_merge_region_keys
        && view.now_ms.saturating_sub(region.split_ms) >= config.split_merge_interval.as_ms()
}
