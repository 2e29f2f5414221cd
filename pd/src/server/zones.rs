//! The `zones` health check: the leader reports the locations whose loss would stop regions or PD, and the
//! stores that lack a location label.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rutile_health::{Finding, Severity, checks};
use rutile_proto::ids::StoreId;
use rutile_proto::metapb::PeerRole;

use super::leader::LeaderState;
use super::roster::Roster;
use crate::cluster::region_tree::RegionInfo;
use crate::cluster::stores::Stores;
use crate::schedule::view::{REGIONS_PER_ROUND, location_labels};

/// Pause between two checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The least number of voters, and of locations, with which a group can survive the loss of one voter or
/// location.
const REDUNDANCY_MIN: usize = 3;

/// Each store's location, such as `zone=a`, by the widest label that has enough values.
struct Locations(BTreeMap<StoreId, String>);

impl Locations {
    /// Returns `None` if no label has enough values.
    fn of(labels: &[String], stores: &Stores) -> Option<Locations> {
        labels.iter().find_map(|key| {
            let by_store: BTreeMap<StoreId, String> = values(key, stores)
                .into_iter()
                .filter_map(|(id, value)| value.map(|value| (id, format!("{key}={value}"))))
                .collect();
            let count = by_store.values().collect::<BTreeSet<_>>().len();
            (count >= REDUNDANCY_MIN).then_some(Locations(by_store))
        })
    }

    /// Returns the locations without which a group that has its voters on these stores has no majority. A
    /// group that is too small to survive any loss has none, because other checks report it.
    fn critical(&self, voters: &[StoreId]) -> BTreeSet<&str> {
        let locations = || voters.iter().filter_map(|id| self.0.get(id)).map(String::as_str);
        let has_half =
            |location: &str| 2 * locations().filter(|other| *other == location).count() >= voters.len();
        locations().filter(|location| voters.len() >= REDUNDANCY_MIN && has_half(location)).collect()
    }
}

/// Returns the value of a label for each store that is not a tombstone.
fn values(key: &str, stores: &Stores) -> Vec<(StoreId, Option<String>)> {
    let stores = stores.iter().filter(|store| !store.is_tombstone());
    stores.map(|store| (store.meta.id(), store.labels().remove(key))).collect()
}

/// Returns a message for each store that lacks a location label which others have.
fn missing_labels(labels: &[String], stores: &Stores) -> Vec<String> {
    let mut messages = Vec::new();
    for key in labels {
        let values = values(key, stores);
        if values.iter().any(|(_, value)| value.is_some()) {
            let missing = values.iter().filter(|(_, value)| value.is_none());
            messages.extend(missing.map(|(id, _)| format!("store {id} has no {key} label")));
        }
    }
    messages
}

/// Returns the stores of a region's voters. In a joint state, the voters of the new configuration count.
fn voter_stores(region: &RegionInfo) -> Vec<StoreId> {
    let peers = region.meta.peers.iter();
    let voters = peers.filter(|peer| matches!(peer.role(), PeerRole::Voter | PeerRole::IncomingVoter));
    voters.map(|peer| peer.store_id()).collect()
}

impl LeaderState {
    /// Counts the regions that depend on each location. Heartbeats wait for one batch of regions at most.
    async fn dependent_regions<'a>(&self, locations: &'a Locations) -> BTreeMap<&'a str, usize> {
        let total = self.cluster.view().regions.len();
        let mut counts = BTreeMap::new();
        for offset in (0..total).step_by(REGIONS_PER_ROUND) {
            let batch: Vec<Arc<RegionInfo>> = {
                let view = self.cluster.view();
                view.regions
                    .cycle_from(offset as u64)
                    .take(REGIONS_PER_ROUND.min(total - offset))
                    .cloned()
                    .collect()
            };
            for region in batch {
                for location in locations.critical(&voter_stores(&region)) {
                    *counts.entry(location).or_insert(0) += 1;
                }
            }
            tokio::task::yield_now().await;
        }
        counts
    }
}

/// Checks the locations periodically, and reports the latest findings. Runs until dropped.
pub(super) async fn run_zone_check(roster: Arc<Roster>, leader_state: Arc<LeaderState>) {
    let latest: Arc<Mutex<Vec<Finding>>> = Arc::default();
    let reported = Arc::clone(&latest);
    let _registration = rutile_health::register(move |findings| findings.extend_from_slice(&reported.lock()));
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let findings = check_zones(&roster, &leader_state).await;
        *latest.lock() = findings;
    }
}

async fn check_zones(roster: &Roster, leader_state: &LeaderState) -> Vec<Finding> {
    let (missing, locations) = {
        let config = leader_state.scheduling.config();
        let view = leader_state.cluster.view();
        let labels = location_labels(&config, &view.stores);
        (missing_labels(&labels, &view.stores), Locations::of(&labels, &view.stores))
    };
    let warning = |message: String| checks::ZONES.finding(Severity::Warning, message);
    let mut findings = Vec::new();
    for message in missing {
        findings.push(warning(message).with_advice("Restart it with that label in --labels."));
    }
    let Some(locations) = locations else { return findings };
    for (location, count) in leader_state.dependent_regions(&locations).await {
        findings.push(warning(format!("the loss of {location} would stop {count} of the regions")));
    }
    for location in locations.critical(&pd_voter_stores(roster)) {
        findings.push(warning(format!("the loss of {location} would stop PD")));
    }
    findings
}

/// Returns the stores of the nodes that vote in PD, or none while the voters change.
fn pd_voter_stores(roster: &Roster) -> Vec<StoreId> {
    let group = roster.store.membership();
    let voters =
        roster.nodes().into_iter().filter(|node| !group.is_changing && group.voters.contains(&node.id));
    voters.map(|node| StoreId(node.store_id)).collect()
}

#[cfg(test)]
mod tests {
    use rutile_proto::metapb::{Store, StoreLabel};

    use super::*;

    /// Returns stores 1, 2, and so on, whose zones are the letters of `zones`. A dash stands for no label.
    fn stores_in(zones: &str) -> Stores {
        let mut stores = Stores::default();
        for (id, zone) in (1..).zip(zones.chars()) {
            let label = StoreLabel { key: "zone".into(), value: zone.to_string() };
            let labels = if zone == '-' { Vec::new() } else { vec![label] };
            stores.put(Store { id, labels, ..Default::default() }, 1);
        }
        stores
    }

    #[test]
    fn location_with_half_of_the_voters_is_critical() {
        let labels = ["zone".to_owned()];
        assert!(Locations::of(&labels, &stores_in("aab")).is_none());
        let locations = Locations::of(&labels, &stores_in("aabbcc")).unwrap();
        let critical = |voters: &[u64]| {
            let voters: Vec<StoreId> = voters.iter().copied().map(StoreId).collect();
            Vec::from_iter(locations.critical(&voters)).join(" ")
        };
        assert_eq!(critical(&[1, 3, 5]), "");
        assert_eq!(critical(&[1, 2, 3]), "zone=a");
        assert_eq!(critical(&[1, 2, 3, 4]), "zone=a zone=b");
        assert_eq!(critical(&[1, 2, 3, 4, 5]), "");
        assert_eq!(critical(&[1]), "");
    }

    #[test]
    fn label_is_missing_only_if_another_store_has_it() {
        let labels = ["zone".to_owned(), "host".to_owned()];
        assert_eq!(missing_labels(&labels, &stores_in("a-b")), ["store 2 has no zone label"]);
    }
}
