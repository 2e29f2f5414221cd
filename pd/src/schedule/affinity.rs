//! The leader-affinity scheduler: moves region leaders to the node whose SQL server uses them, so that its requests
//! are function calls instead of network round trips.
//!
//! Each node reports its request rates. A node is *active* if it sends at least `RATE_MIN` requests per second in all.
//! A region's requests are counted in samples of at least `SAMPLE_MIN`, and an active node *dominates* the region if it
//! sent three quarters of the last sample. No rate is required of a single region, so cutting a load into more regions
//! only makes each sample take longer. Three delays keep leaders from oscillating:
//!
//! - A leader moves only after one node has dominated for `CONFIRM_MS`.
//! - It does not follow another node within `COOLDOWN_MS`.
//! - The balancers leave it alone from the first sign of dominance until `RELEASE_MS` after its end.
//!
//! PD's own leadership follows the sum over all regions by the same rules.

use std::collections::{BTreeMap, HashMap};

use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::metapb::PeerRole;

use super::proposal::Proposal;
use super::view::{ClusterView, LeaderPreferences, StoreView};

/// Requests per second, to all regions, from which a node is active. Background tasks stay below it.
const RATE_MIN: u64 = 50;
/// Number of requests below which one node's share may be chance.
const SAMPLE_MIN: u64 = 50;
const CONFIRM_MS: u64 = 5_000;
const COOLDOWN_MS: u64 = 30_000;
const RELEASE_MS: u64 = 60_000;
/// Age at which a report is ignored, and time within which the reports cover a new region.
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
    total_rate: u64,
}

/// The history of a region that is in use.
#[derive(Debug, Default)]
struct Usage {
    /// The thousandths of requests that each store's node has sent since the last complete sample.
    sample: BTreeMap<StoreId, u64>,
    last_used_ms: u64,
    /// The store of the node that dominates now, and since when.
    dominant: Option<(StoreId, u64)>,
    last_dominated_ms: u64,
    /// The store that should lead, and since when.
    preferred: Option<(StoreId, u64)>,
}

/// Tracks which nodes use which regions. The default is for a cluster without nodes, which sends no reports.
#[derive(Debug, Default)]
pub struct Affinity {
    expects_reports: bool,
    reports: HashMap<StoreId, Report>,
    regions: BTreeMap<RegionId, Usage>,
    updated_at_ms: u64,
}

impl Affinity {
    /// Creates the state of a PD leader in a cluster of nodes.
    #[must_use]
    pub fn of_nodes() -> Self {
        Affinity { expects_reports: true, ..Affinity::default() }
    }

    /// Records the requests per second that the node of `store` sends to each region.
    pub fn record(&mut self, store: StoreId, mut rates: Vec<(RegionId, u64)>, now_ms: u64) {
        let total_rate = rates.iter().fold(0, |sum: u64, (_, rate)| sum.saturating_add(*rate));
        rates.push((PD, total_rate));
        rates.retain(|(_, rate)| *rate > 0);
        self.reports.insert(store, Report { at_ms: now_ms, rates, total_rate });
    }

    /// Applies the latest reports to the time since the previous update.
    pub fn update(&mut self, now_ms: u64) -> LeaderPreferences {
        self.reports.retain(|_, report| now_ms < report.at_ms + REPORT_TTL_MS);
        self.count_requests(now_ms);
        let reports = &self.reports;
        let is_active = |store| reports.get(&store).is_some_and(|report| report.total_rate >= RATE_MIN);
        self.regions.retain(|_, usage| {
            usage.evaluate(is_active, now_ms);
            now_ms < usage.last_used_ms + RELEASE_MS
        });
        let pinned =
            self.regions.iter().filter(|(region, usage)| **region != PD && usage.is_pinned(is_active));
        LeaderPreferences {
            regions: pinned.map(|(region, _)| (*region, self.target(*region, now_ms))).collect(),
            unreported_since_ms: self.expects_reports.then_some(now_ms.saturating_sub(REPORT_TTL_MS)),
        }
    }

    fn count_requests(&mut self, now_ms: u64) {
        let previous_ms = std::mem::replace(&mut self.updated_at_ms, now_ms);
        let elapsed_ms = now_ms.saturating_sub(previous_ms).min(1000);
        // The background tasks of an idle node would outweigh a small enough piece of another node's load.
        let highest = self.reports.values().map(|report| report.total_rate).max().unwrap_or(0);
        let is_background = |report: &Report| report.total_rate < RATE_MIN.min(highest / 4);
        for (store, report) in self.reports.iter().filter(|(_, report)| !is_background(report)) {
            for (region, rate) in &report.rates {
                let usage = self.regions.entry(*region).or_default();
                let count = usage.sample.entry(*store).or_default();
                *count = count.saturating_add(rate.saturating_mul(elapsed_ms));
                usage.last_used_ms = now_ms;
            }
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
    fn sample_total(&self) -> u64 {
        self.sample.values().fold(0, |sum, count| sum.saturating_add(*count))
    }

    /// Returns the store of the active node that has sent three quarters of the sample so far.
    fn main_sender(&self, is_active: impl Fn(StoreId) -> bool) -> Option<StoreId> {
        let (store, count) =
            self.sample.iter().max_by_key(|(_, count)| **count).filter(|(_, count)| **count > 0)?;
        (*count >= self.sample_total() / 4 * 3 && is_active(*store)).then_some(*store)
    }

    fn is_pinned(&self, is_active: impl Fn(StoreId) -> bool) -> bool {
        self.preferred.is_some() || self.dominant.is_some() || self.main_sender(is_active).is_some()
    }

    /// Completes the sample if it is large enough, and ends a dominance or a preference that has lapsed.
    fn evaluate(&mut self, is_active: impl Fn(StoreId) -> bool, now_ms: u64) {
        if self.sample_total() >= SAMPLE_MIN * 1000 {
            self.observe(self.main_sender(&is_active), now_ms);
            self.sample.clear();
        }
        self.dominant = self.dominant.filter(|(store, _)| is_active(*store));
        if self.dominant.is_some() {
            self.last_dominated_ms = now_ms;
        } else if now_ms >= self.last_dominated_ms + RELEASE_MS {
            self.preferred = None;
        }
    }

    fn observe(&mut self, dominant: Option<StoreId>, now_ms: u64) {
        let Some(store) = dominant else {
            self.dominant = None;
            return;
        };
        let since_ms =
            self.dominant.filter(|(earlier, _)| *earlier == store).map_or(now_ms, |(_, since_ms)| since_ms);
        self.dominant = Some((store, since_ms));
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
            && view.stores.get(&target).is_some_and(StoreView::is_good_leader_target);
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
        assert_eq!(run(&mut affinity, 200..300, [45, 55, 45]), None);
        assert_eq!(affinity.pd_leader_target(299_000), None);
    }

    #[test]
    fn leaders_follow_a_load_however_finely_it_is_cut() {
        for pieces in [1, 4, 69, 1000] {
            let mut affinity = Affinity::of_nodes();
            for second in 1..=120 {
                // Store 2 reads all pieces. The background tasks of the other nodes use the first one.
                let rates = (1..=pieces).map(|id| (RegionId(id), 1000 / pieces)).collect();
                affinity.record(StoreId(2), rates, second * 1000);
                for store in [1, 3] {
                    affinity.record(StoreId(store), vec![(RegionId(1), 15)], second * 1000);
                }
                let regions = affinity.update(second * 1000).regions;
                assert_eq!(regions.len() as u64, pieces, "the balancers may move a piece at {second} s");
                assert!(
                    second < 120 || regions.values().all(|target| *target == Some(StoreId(2))),
                    "{pieces}"
                );
            }
        }
    }

    #[test]
    fn sparse_requests_from_several_nodes_move_nothing() {
        let mut affinity = Affinity::of_nodes();
        for second in 1..300 {
            // In any one second, each region hears from a single node.
            for store in 1..=3 {
                let regions = (1..=300).filter(|id| (id + second) % 3 == store % 3);
                affinity.record(StoreId(store), regions.map(|id| (RegionId(id), 1)).collect(), second * 1000);
            }
            assert!(affinity.update(second * 1000).regions.values().all(Option::is_none));
        }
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
