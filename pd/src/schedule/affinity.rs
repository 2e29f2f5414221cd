//! The leader-affinity scheduler: moves region leaders to the node whose SQL server uses them, so that its requests
//! are function calls instead of network round trips.
//!
//! Each node reports its request rates. A node *dominates* a region if it sends at least three quarters of the
//! requests. Three delays keep leaders from oscillating:
//!
//! - A leader moves only after one node has dominated for `CONFIRM_MS`.
//! - It does not follow another node within `COOLDOWN_MS`.
//! - The balancers leave it alone until no node has dominated for `RELEASE_MS`.
//!
//! PD's own leadership follows the sum over all regions by the same rules.

use std::collections::{BTreeMap, HashMap};

use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::PeerRole;

use super::proposal::Proposal;
use super::view::{ClusterView, LeaderPreferences, StoreView};

/// Requests per second below which a region counts as unused. Background tasks stay below it.
const RATE_MIN: u64 = 50;
const CONFIRM_MS: u64 = 5_000;
const COOLDOWN_MS: u64 = 30_000;
const RELEASE_MS: u64 = 60_000;
/// Age at which a report is ignored.
const REPORT_TTL_MS: u64 = 5_000;
/// Age of a node's latest report up to which leaders are moved to it. A transfer to a dead peer blocks writes.
const LIVENESS_MS: u64 = 700;
/// Stands for PD among the regions.
const PD: RegionId = RegionId::UNSET;

/// The request rates of one node.
#[derive(Debug)]
struct Report {
    at_ms: u64,
    rates: Vec<(RegionId, u64)>,
}

/// The history of a region that a node has dominated.
#[derive(Debug, Default)]
struct Usage {
    /// The store of the node that dominates now, and since when.
    dominant: Option<(StoreId, u64)>,
    last_dominated_ms: u64,
    /// The store that should lead, and since when.
    preferred: Option<(StoreId, u64)>,
}

/// Tracks which nodes use which regions.
#[derive(Debug, Default)]
pub struct Affinity {
    reports: HashMap<StoreId, Report>,
    regions: BTreeMap<RegionId, Usage>,
    /// The time by which all nodes should have reported to this PD leader.
    informed_at_ms: u64,
}

impl Affinity {
    /// Creates the state of a PD leader whose term starts at `now_ms` in a cluster of nodes.
    #[must_use]
    pub fn new(now_ms: u64) -> Self {
        Affinity { informed_at_ms: now_ms + REPORT_TTL_MS, ..Affinity::default() }
    }

    /// Records the requests per second that the node of `store` sends to each region.
    pub fn record(&mut self, store: StoreId, mut rates: Vec<(RegionId, u64)>, now_ms: u64) {
        rates.push((PD, rates.iter().fold(0, |sum: u64, (_, rate)| sum.saturating_add(*rate))));
        self.reports.insert(store, Report { at_ms: now_ms, rates });
    }

    /// Evaluates the latest reports.
    pub fn update(&mut self, now_ms: u64) -> LeaderPreferences {
        self.reports.retain(|_, report| now_ms < report.at_ms + REPORT_TTL_MS);
        // The total rate of each region, and the highest rate with its store.
        let mut rates: HashMap<RegionId, (u64, (u64, StoreId))> = HashMap::new();
        for (store, report) in &self.reports {
            for (region, rate) in &report.rates {
                let (total, highest) = rates.entry(*region).or_default();
                (*total, *highest) = (total.saturating_add(*rate), (*highest).max((*rate, *store)));
            }
        }
        rates.retain(|_, (total, (rate, _))| *rate >= RATE_MIN && *rate >= *total / 4 * 3);
        for region in rates.keys() {
            self.regions.entry(*region).or_default();
        }
        self.regions.retain(|region, usage| {
            usage.observe(rates.get(region).map(|(_, (_, store))| *store), now_ms);
            usage.dominant.is_some()
                || usage.preferred.is_some() && now_ms < usage.last_dominated_ms + RELEASE_MS
        });
        let regions = self.regions.keys().filter(|region| **region != PD);
        LeaderPreferences {
            regions: regions.map(|region| (*region, self.target(*region, now_ms))).collect(),
            is_incomplete: now_ms < self.informed_at_ms,
        }
    }

    /// Returns the store of the node to which PD's leadership should be transferred now, as of the last update.
    #[must_use]
    pub fn pd_leader_target(&self, now_ms: u64) -> Option<StoreId> {
        self.target(PD, now_ms)
    }

    fn target(&self, region: RegionId, now_ms: u64) -> Option<StoreId> {
        let usage = self.regions.get(&region)?;
        let ((dominant, _), (preferred, _)) = (usage.dominant?, usage.preferred?);
        let is_alive = now_ms < self.reports.get(&preferred)?.at_ms + LIVENESS_MS;
        (dominant == preferred && is_alive).then_some(preferred)
    }
}

impl Usage {
    fn observe(&mut self, dominant: Option<StoreId>, now_ms: u64) {
        let Some(store) = dominant else {
            self.dominant = None;
            return;
        };
        let since_ms =
            self.dominant.filter(|(earlier, _)| *earlier == store).map_or(now_ms, |(_, since_ms)| since_ms);
        (self.dominant, self.last_dominated_ms) = (Some((store, since_ms)), now_ms);
        let may_change = self
            .preferred
            .is_none_or(|(preferred, at_ms)| preferred != store && now_ms >= at_ms + COOLDOWN_MS);
        if may_change && now_ms >= since_ms + CONFIRM_MS {
            self.preferred = Some((store, now_ms));
        }
    }
}

/// Proposes at most `count` leader transfers to preferred stores that have a healthy voter.
#[must_use]
pub fn schedule(view: &ClusterView<'_>, count: usize) -> Vec<Proposal> {
    let proposals = view.leader_preferences.regions.iter().filter_map(|(id, target)| {
        let (region, target) = (view.regions.by_id(*id)?, (*target)?);
        let peer = region
            .meta
            .peers
            .iter()
            .find(|peer| peer.store_id() == target && peer.role() == PeerRole::Voter)?;
        let can_lead = region.is_responsive(peer.id())
            && view.stores.get(&target).is_some_and(StoreView::can_take_leader);
        (can_lead && view.is_idle(region) && region.leader?.store_id() != target)
            .then(|| Proposal::transfer_leader(region, target, "leader-affinity"))
    });
    proposals.take(count).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const REGION: RegionId = RegionId(7);

    /// Reports the rates of stores 1 to 3 in each of `seconds`. Returns the last preference for the region.
    fn run(
        affinity: &mut Affinity,
        seconds: std::ops::Range<u64>,
        rates: [u64; 3],
    ) -> Option<Option<StoreId>> {
        let mut preference = None;
        for second in seconds {
            for (store, rate) in (1..).zip(rates) {
                affinity.record(StoreId(store), vec![(REGION, rate)], second * 1000);
            }
            preference = affinity.update(second * 1000).regions.get(&REGION).copied();
        }
        preference
    }

    #[test]
    fn even_or_light_load_moves_nothing() {
        let mut affinity = Affinity::default();
        assert_eq!(run(&mut affinity, 0..100, [900, 1000, 1100]), None);
        assert_eq!(run(&mut affinity, 100..200, [0, 20, 0]), None);
        assert_eq!(affinity.pd_leader_target(199_000), None);
    }

    #[test]
    fn leader_follows_sustained_load_with_hysteresis() {
        let mut affinity = Affinity::default();
        assert_eq!(run(&mut affinity, 0..3, [10, 1000, 10]), Some(None), "a burst moves nothing");
        assert_eq!(run(&mut affinity, 3..10, [10, 1000, 10]), Some(Some(StoreId(2))));
        assert_eq!(affinity.pd_leader_target(9_000), Some(StoreId(2)));
        assert_eq!(affinity.pd_leader_target(11_000), None, "the node may have died");
        assert_eq!(run(&mut affinity, 10..30, [1000, 10, 10]), Some(None), "the leader has just moved");
        assert_eq!(run(&mut affinity, 30..40, [1000, 10, 10]), Some(Some(StoreId(1))));
        assert_eq!(run(&mut affinity, 40..90, [0, 0, 0]), Some(None), "the balancers still leave it alone");
        assert_eq!(run(&mut affinity, 90..110, [0, 0, 0]), None);
    }
}
