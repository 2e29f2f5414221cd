//! Replica placement: prefers the store most isolated from the other replicas by location labels, then the
//! one with the least data.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rutile_proto::ids::StoreId;

use super::view::{ClusterView, StoreView};
use crate::cluster::region_tree::RegionInfo;

/// Returns the topological distance between two stores, determined by the widest label that differs. Missing
/// labels compare equal.
#[must_use]
pub fn distance(labels: &[String], a: &BTreeMap<String, String>, b: &BTreeMap<String, String>) -> u64 {
    let differs = labels.iter().position(|label| a.get(label) != b.get(label));
    differs.map_or(0, |at| 100u64.pow((labels.len() - at - 1).min(9) as u32))
}

/// Returns the isolation score of a store: the sum of its distances to the other stores.
#[must_use]
pub fn isolation<'a>(
    labels: &[String],
    store: &StoreView,
    others: impl Iterator<Item = &'a StoreView>,
) -> u64 {
    others
        .filter(|other| other.id != store.id)
        .map(|other| distance(labels, &store.labels, &other.labels))
        .sum()
}

/// Returns the sum of the isolation scores of some stores among each other.
#[must_use]
pub fn total_isolation(view: &ClusterView<'_>, stores: &BTreeSet<StoreId>) -> u64 {
    let stores = || stores.iter().filter_map(|id| view.stores.get(id));
    stores().map(|store| isolation(&view.location_labels, store, stores())).sum()
}

/// Returns `stores` with `added` among them. It replaces the one with the most data for which the result
/// `is_allowed`, and no closer together.
#[must_use]
pub fn with_store(
    view: &ClusterView<'_>,
    stores: &BTreeSet<StoreId>,
    added: StoreId,
    is_allowed: impl Fn(&BTreeSet<StoreId>) -> bool,
) -> Option<BTreeSet<StoreId>> {
    if stores.contains(&added) {
        return Some(stores.clone());
    }
    let mut sources: Vec<&StoreView> = stores.iter().filter_map(|id| view.stores.get(id)).collect();
    sources.sort_by_key(|source| Reverse((source.weight, source.id)));
    let replace =
        |source: &StoreView| stores.iter().copied().filter(|id| *id != source.id).chain([added]).collect();
    let isolation_min = total_isolation(view, stores);
    sources
        .into_iter()
        .map(replace)
        .find(|new| is_allowed(new) && total_isolation(view, new) >= isolation_min)
}

/// Returns the best store for a new replica next to those on `staying`, and its isolation score. Among the
/// stores that have room and no peer of the region, it is the most isolated one, with ties broken by the
/// least weight.
///
/// Returns `None` while all of the most isolated stores are receiving too many peers. That passes soon,
/// whereas a replica in a worse location would have to be copied again.
#[must_use]
pub fn best_store<'a>(
    view: &'a ClusterView<'_>,
    region: &RegionInfo,
    staying: &[StoreId],
) -> Option<(&'a StoreView, u64)> {
    let labels = &view.location_labels;
    let has_peer =
        |id: StoreId| region.meta.peers.iter().any(|peer| peer.store_id() == id) || staying.contains(&id);
    view.stores
        .values()
        .filter(|store| store.has_room_for(region) && !has_peer(store.id))
        .map(|store| {
            let others = staying.iter().filter_map(|id| view.stores.get(id));
            (store, isolation(labels, store, others))
        })
        .max_by_key(|(store, score)| {
            (*score, store.can_take_peer(region, view.config), Reverse(store.weight), Reverse(store.id))
        })
        .filter(|(store, _)| store.can_take_peer(region, view.config))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn widest_differing_label_determines_distance() {
        let labels = ["zone".to_owned(), "host".to_owned()];
        let location = |zone: &str, host: &str| {
            BTreeMap::from([("zone".to_owned(), zone.to_owned()), ("host".to_owned(), host.to_owned())])
        };
        assert_eq!(distance(&labels, &location("a", "1"), &location("b", "1")), 100);
        assert_eq!(distance(&labels, &location("a", "1"), &location("a", "2")), 1);
        assert_eq!(distance(&labels, &location("a", "1"), &location("a", "1")), 0);
        assert_eq!(distance(&labels, &BTreeMap::new(), &BTreeMap::new()), 0);
        assert_eq!(distance(&[], &location("a", "1"), &location("b", "2")), 0);
    }
}
