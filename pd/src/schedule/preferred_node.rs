//! The preferred node: the one node to which the clients of the whole cluster should connect, so that their
//! requests are function calls instead of network round trips. The [locality scheduler](super::locality) gathers
//! leaders there.
//!
//! A cluster of nodes always has a preferred node, so that a load balancer can ask for it at any time. The
//! choice is a replicated [`Preference`], which [`PreferredNode::decide`] changes for these reasons only:
//!
//! | Reason | Delay |
//! |---|---|
//! | The node is stopping | None |
//! | The node has not reported that it is ready | `SILENCE_MS` |
//! | On request: another node is checked by the load balancer, has a better disk, or is in the preferred zone | `PROBATION_MS` |
//! | Otherwise: another node has most of the clients | Until its [dominance](super::demand) is confirmed, and once in `COOLDOWN_MS` |
//!
//! The preference only routes clients and leaders. Neither isolation nor durability depends on it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rutile_proto::ids::StoreId;
use serde::{Deserialize, Serialize};

use super::config::{LEADER_AFFINITY, ScheduleConfig};
use super::demand::{CONFIRM_MS, COOLDOWN_MS, Demand, Threshold, Usage};
use super::view::{ClusterView, StoreHealth};

/// Time for which a node relies on its copy of the preference, from when it sent its last successful
/// heartbeat.
pub const LEASE_MS: u64 = 3_000;
/// Time without a report of readiness after which the preferred node is replaced. Its lease has ended by
/// then.
const SILENCE_MS: u64 = LEASE_MS + 500;
/// Age up to which a report describes its node.
pub(super) const REPORT_TTL_MS: u64 = 2_000;
/// Time for which a node must have been ready to replace a failed one. After an outage of all nodes, the
/// preferred one thus keeps its role even if it is not the first to report.
const STEADY_MS: u64 = 2_000;
/// Time for which a better node must have been available to replace a working one.
const PROBATION_MS: u64 = 10_000;
/// A lighter load leaves the cluster idle.
const THRESHOLD: Threshold = Threshold { rate_min: 10, pause_ms: CONFIRM_MS };

/// Whether the leaders are gathered on the preferred node, and why.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Gathering {
    /// The leaders are balanced over all nodes.
    #[default]
    Off,
    /// The node runs most statements. It leads the regions of which it has a replica, unless they
    /// belong to a placement group.
    ForLoad,
    /// A load balancer asks for the preferred node, or there is a preferred zone. It leads all regions, and
    /// replicas move to it too.
    OnRequest,
}

/// The replicated choice of the preferred node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Preference {
    /// The store of the node, or `StoreId::UNSET` until the first node is ready.
    pub store: StoreId,
    /// The number of times that `store` has changed.
    pub version: u64,
    /// Whether the leaders are gathered there.
    pub gathering: Gathering,
    /// When the node was chosen for its load, if it was, in Unix milliseconds.
    pub followed_at_ms: Option<u64>,
}

/// The report on its SQL server that a node sends once a second.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeReport {
    /// The node's `/ready` check succeeds.
    pub is_ready: bool,
    /// The node has begun to shut down.
    pub is_stopping: bool,
    /// Whether a load balancer checks its `/preferred`.
    pub is_watched: bool,
    /// Statements per second since the previous report.
    pub statement_rate: u64,
    /// The number of connections that have each run several of them.
    pub busy_connections: u64,
}

/// A node's role in PD's Raft group, in ascending order of its fitness to be preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PdRole {
    /// The node's PD member has no vote.
    Learner,
    /// The node's PD member votes.
    Voter,
    /// The node's PD member is the leader.
    Leader,
}

/// A node whose store is up.
#[derive(Clone, Copy, Debug)]
pub struct Candidate {
    store: StoreId,
    has_good_disk: bool,
    is_in_zone: bool,
    is_caught_up: bool,
    pd_role: PdRole,
}

impl Candidate {
    /// Describes the node of `store`. Returns `None` unless that store is up.
    #[must_use]
    pub fn new(view: &ClusterView<'_>, store: StoreId, pd_role: PdRole) -> Option<Candidate> {
        let state = view.stores.get(&store).filter(|state| state.health == StoreHealth::Up)?;
        Some(Candidate {
            store,
            has_good_disk: !state.is_busy && !state.is_nearly_full,
            is_in_zone: view.config.is_in_preferred_zone(&state.labels),
            is_caught_up: !state.is_catching_up,
            pd_role,
        })
    }
}

/// The requests of the preferred node to the schedulers.
#[derive(Clone, Copy, Debug, Default)]
pub struct LeaderPreferences {
    /// The store on which the leaders are gathered, if they are.
    pub store: Option<StoreId>,
    /// The preferred node is ready to receive leaders.
    pub is_ready: bool,
    /// Whether all regions should get a replica on it, whatever their groups.
    pub moves_replicas: bool,
}

/// The nodes to which clients can be sent, by store.
#[derive(Clone, Debug, Default)]
pub struct NodeAvailability {
    /// Those that may keep their clients.
    pub working: BTreeSet<StoreId>,
    /// Those of them that have been ready for long enough to get new ones.
    pub steady: BTreeSet<StoreId>,
}

/// The recent reports of one node.
#[derive(Debug, Default)]
struct History {
    report: NodeReport,
    reported_at_ms: u64,
    /// The first and the last of its latest uninterrupted reports of readiness.
    ready_since_ms: u64,
    ready_at_ms: u64,
}

impl History {
    fn is_current(&self, now_ms: u64) -> bool {
        now_ms < self.reported_at_ms + REPORT_TTL_MS
    }

    fn is_watched(&self, now_ms: u64) -> bool {
        self.report.is_watched && now_ms < self.reported_at_ms + PROBATION_MS
    }

    /// Returns for how long the node has been ready, or `None` if it is not.
    fn ready_for_ms(&self, now_ms: u64) -> Option<u64> {
        (self.report.is_ready && !self.report.is_stopping && self.is_current(now_ms))
            .then(|| self.ready_at_ms.saturating_sub(self.ready_since_ms))
    }
}

/// One PD leader's observations of the nodes. It counts everything from the start of its term.
#[derive(Debug)]
pub struct PreferredNode {
    nodes: BTreeMap<StoreId, History>,
    started_at_ms: u64,
    demand: Demand,
    /// Since when there has been a better node than the preferred one.
    outranked_since_ms: Option<u64>,
}

impl PreferredNode {
    /// Creates the state of a PD leader whose term begins at `now_ms`.
    #[must_use]
    pub fn new(now_ms: u64) -> Self {
        PreferredNode {
            nodes: BTreeMap::new(),
            started_at_ms: now_ms,
            demand: Demand::new(now_ms),
            outranked_since_ms: None,
        }
    }

    /// Records a report of the node of `store`.
    pub fn record(&mut self, store: StoreId, report: NodeReport, now_ms: u64) {
        let node = self.nodes.entry(store).or_default();
        if report.is_ready {
            if node.ready_for_ms(now_ms).is_none() {
                node.ready_since_ms = now_ms;
            }
            node.ready_at_ms = now_ms;
        }
        node.report = report;
        node.reported_at_ms = now_ms;
    }

    fn is_ready_for(&self, store: StoreId, duration_ms: u64, now_ms: u64) -> bool {
        let ready_for_ms = self.nodes.get(&store).and_then(|node| node.ready_for_ms(now_ms));
        ready_for_ms.is_some_and(|ready_for_ms| ready_for_ms >= duration_ms)
    }

    /// Returns whether a node is stopping, or has not reported its readiness for so long that its lease has ended.
    fn is_gone(&self, store: StoreId, now_ms: u64) -> bool {
        let node = self.nodes.get(&store);
        node.is_some_and(|node| node.report.is_stopping)
            || now_ms >= node.map_or(0, |node| node.ready_at_ms).max(self.started_at_ms) + SILENCE_MS
    }

    /// Returns which of the nodes whose stores are up can serve clients.
    #[must_use]
    pub fn availability(&self, candidates: &[Candidate], now_ms: u64) -> NodeAvailability {
        let usable = candidates.iter().filter(|node| node.has_good_disk && !self.is_gone(node.store, now_ms));
        let working: BTreeSet<StoreId> = usable.map(|node| node.store).collect();
        let steady =
            working.iter().copied().filter(|store| self.is_ready_for(*store, STEADY_MS, now_ms)).collect();
        NodeAvailability { working, steady }
    }

    /// Returns what the schedulers should do about `preference`.
    #[must_use]
    pub fn leader_preferences(&self, preference: Preference, now_ms: u64) -> LeaderPreferences {
        LeaderPreferences {
            store: preference.store.if_set().filter(|_| preference.gathering != Gathering::Off),
            is_ready: self.is_ready_for(preference.store, STEADY_MS, now_ms),
            moves_replicas: preference.gathering == Gathering::OnRequest,
        }
    }

    /// Returns the preference that should replace `current`, which is usually the same. Call it several times
    /// a second.
    #[must_use]
    pub fn decide(
        &mut self,
        current: Preference,
        candidates: &[Candidate],
        config: &ScheduleConfig,
        now_ms: u64,
    ) -> Preference {
        self.demand.observe(&self.usages(now_ms), current.store, THRESHOLD, now_ms);
        let is_enabled = config.is_enabled(LEADER_AFFINITY);
        let has_good_disk =
            |store: StoreId| candidates.iter().any(|other| other.store == store && other.has_good_disk);
        let wanted = self.gathering(current.gathering, config, now_ms);
        let gathering = match wanted {
            _ if !is_enabled => Gathering::Off,
            Gathering::ForLoad if !has_good_disk(current.store) => Gathering::Off,
            _ => wanted,
        };
        let choose = |store: StoreId, gathering: Gathering, followed_at_ms: Option<u64>| {
            let version = current.version + u64::from(store != current.store);
            Preference { store, version, gathering, followed_at_ms }
        };
        if let Some(store) = self.successor(current.store, wanted == Gathering::OnRequest, candidates, now_ms)
        {
            self.demand.on_move();
            // Unless they ask, the clients of the previous node may go anywhere.
            let gathering = if gathering == Gathering::OnRequest { gathering } else { Gathering::Off };
            return choose(store, gathering, None);
        }
        let may_follow = is_enabled
            && gathering != Gathering::OnRequest
            && current.followed_at_ms.is_none_or(|at_ms| at_ms.abs_diff(now_ms) >= COOLDOWN_MS);
        if may_follow
            && let Some(dominance) =
                self.demand.current_dominance().filter(|dominance| dominance.is_confirmed())
            && let store = dominance.store
            && (store != current.store || gathering == Gathering::Off)
            && self.is_ready_for(store, STEADY_MS, now_ms)
            && has_good_disk(store)
        {
            self.demand.on_move();
            return choose(store, Gathering::ForLoad, Some(now_ms));
        }
        Preference { gathering, ..current }
    }

    /// Returns the latest load of each node that still reports.
    fn usages(&self, now_ms: u64) -> Vec<(StoreId, Usage)> {
        let usage =
            |NodeReport { statement_rate, busy_connections, .. }| Usage { statement_rate, busy_connections };
        let reporting = self.nodes.iter().filter(|(_, node)| node.is_current(now_ms));
        reporting.map(|(store, node)| (*store, usage(node.report))).collect()
    }

    /// Returns whether the leaders should be gathered, short of beginning to follow a load.
    fn gathering(&self, current: Gathering, config: &ScheduleConfig, now_ms: u64) -> Gathering {
        let is_requested =
            !config.preferred_zone.is_empty() || self.nodes.values().any(|node| node.is_watched(now_ms));
        match current {
            _ if is_requested => Gathering::OnRequest,
            // The nodes may not have found this leader yet.
            Gathering::OnRequest if now_ms < self.started_at_ms + PROBATION_MS => Gathering::OnRequest,
            Gathering::OnRequest | Gathering::ForLoad if self.demand.holds_leaders() => Gathering::ForLoad,
            _ => Gathering::Off,
        }
    }

    /// Returns the qualities for which a working node is replaced. A load balancer that does not know the
    /// preferred node, or cannot reach it, has no node at all, so its checks come first.
    fn merit(&self, candidate: &Candidate, now_ms: u64) -> (bool, bool, bool) {
        let is_watched = self.nodes.get(&candidate.store).is_some_and(|node| node.is_watched(now_ms));
        (is_watched, candidate.has_good_disk, candidate.is_in_zone)
    }

    /// Returns the node that should replace `preferred` regardless of the load, if any.
    fn successor(
        &mut self,
        preferred: StoreId,
        is_requested: bool,
        candidates: &[Candidate],
        now_ms: u64,
    ) -> Option<StoreId> {
        let since_ms = self.outranked_since_ms.take().unwrap_or(now_ms);
        let best = |ready_ms_min: u64| {
            let others = candidates.iter().copied().filter(|other| other.store != preferred);
            others.filter(|other| self.is_ready_for(other.store, ready_ms_min, now_ms)).max_by_key(|other| {
                let merit = self.merit(other, now_ms);
                let has_clients = self.demand.is_dominated_by(other.store);
                (merit, other.is_caught_up, has_clients, other.pd_role, Reverse(other.store))
            })
        };
        let node = self.nodes.get(&preferred);
        if preferred == StoreId::UNSET || node.is_some_and(|node| node.report.is_stopping) {
            return best(STEADY_MS).or_else(|| best(0)).map(|best| best.store);
        }
        let is_silent = self.is_gone(preferred, now_ms);
        let challenger = best(STEADY_MS)?;
        if let Some(incumbent) =
            candidates.iter().find(|candidate| candidate.store == preferred && !is_silent)
        {
            if !is_requested || self.merit(&challenger, now_ms) <= self.merit(incumbent, now_ms) {
                return None;
            }
            if now_ms < since_ms + PROBATION_MS || !challenger.is_caught_up {
                self.outranked_since_ms = Some(since_ms);
                return None;
            }
        }
        Some(challenger.store)
    }
}

#[cfg(test)]
mod tests {
    use super::Gathering::{ForLoad, Off, OnRequest};
    use super::*;

    const READY: NodeReport = NodeReport {
        is_ready: true,
        is_stopping: false,
        is_watched: false,
        statement_rate: 0,
        busy_connections: 0,
    };
    const WATCHED: Option<NodeReport> = Some(NodeReport { is_watched: true, ..READY });

    /// Nodes 1 to 3, of which the first is preferred.
    struct Cluster {
        chooser: PreferredNode,
        preference: Preference,
        candidates: [Candidate; 3],
        config: ScheduleConfig,
        now_ms: u64,
    }

    impl Cluster {
        fn new() -> Cluster {
            let candidates = [1, 2, 3].map(|id| Candidate {
                store: StoreId(id),
                has_good_disk: true,
                is_in_zone: false,
                is_caught_up: true,
                pd_role: PdRole::Voter,
            });
            let now_ms = 1_000_000;
            let preference = Preference::default();
            let config = ScheduleConfig::default();
            let mut cluster =
                Cluster { chooser: PreferredNode::new(now_ms), preference, candidates, config, now_ms };
            assert_eq!(cluster.load(5, [0, 0, 0]), (1, Off));
            cluster
        }

        /// Repeats the reports of the nodes that are not silent. Returns the preference after `seconds`.
        fn run(&mut self, seconds: u64, reports: [Option<NodeReport>; 3]) -> (u64, Gathering) {
            for _ in 0..seconds {
                self.now_ms += 1000;
                for (store, report) in (1..).zip(reports) {
                    if let Some(report) = report {
                        self.chooser.record(StoreId(store), report, self.now_ms);
                    }
                }
                self.preference =
                    self.chooser.decide(self.preference, &self.candidates, &self.config, self.now_ms);
            }
            (self.preference.store.get(), self.preference.gathering)
        }

        fn load(&mut self, seconds: u64, rates: [u64; 3]) -> (u64, Gathering) {
            self.run(seconds, rates.map(|statement_rate| Some(NodeReport { statement_rate, ..READY })))
        }

        fn replace_pd_leader(&mut self) {
            self.chooser = PreferredNode::new(self.now_ms);
        }
    }

    #[test]
    fn spread_or_light_load_gathers_nothing() {
        let mut cluster = Cluster::new();
        for rates in [[900, 1000, 1100], [0, 5, 0], [0, 700, 300]] {
            assert_eq!(cluster.load(100, rates), (1, Off));
        }
        assert_eq!(cluster.chooser.leader_preferences(cluster.preference, cluster.now_ms).store, None);
    }

    #[test]
    fn light_load_must_last_longer_and_without_a_pause() {
        let mut cluster = Cluster::new();
        for _ in 0..30 {
            cluster.load(1, [0, 50, 0]);
            assert_eq!(cluster.load(14, [0, 0, 0]), (1, Off));
        }
        assert_eq!(cluster.load(24, [0, 20, 0]), (1, Off));
        assert_eq!(cluster.load(1, [0, 20, 0]), (2, ForLoad));
    }

    #[test]
    fn spread_clients_release_the_leaders_although_the_local_ones_are_faster() {
        let mut cluster = Cluster::new();
        let reports = |connections: [u64; 3]| {
            [(9000, connections[0]), (300, connections[1]), (300, connections[2])].map(
                |(statement_rate, busy_connections)| {
                    Some(NodeReport { statement_rate, busy_connections, ..READY })
                },
            )
        };
        assert_eq!(cluster.run(10, reports([8, 1, 1])), (1, ForLoad));
        assert_eq!(cluster.run(10, reports([8, 8, 8])), (1, Off));
        assert_eq!(cluster.run(100, reports([8, 8, 8])), (1, Off));
    }

    #[test]
    fn load_gathers_nothing_on_a_bad_disk() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.load(10, [1000, 0, 0]), (1, ForLoad));
        cluster.candidates[0].has_good_disk = false;
        assert_eq!(cluster.load(100, [1000, 0, 0]), (1, Off));
    }

    #[test]
    fn role_moves_to_a_node_that_the_load_balancer_reaches() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.run(3, [Some(READY), WATCHED, WATCHED]), (1, OnRequest), "it may be checked next");
        assert_eq!(cluster.run(20, [WATCHED; 3]), (1, OnRequest));
        assert_eq!(cluster.run(11, [Some(READY), Some(READY), WATCHED]), (3, OnRequest));
        assert_eq!(cluster.run(4, [Some(READY), WATCHED, None]), (2, OnRequest));
    }

    #[test]
    fn preference_follows_sustained_load_with_hysteresis() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.load(3, [10, 200, 10]), (1, Off), "a burst moves nothing");
        assert_eq!(cluster.load(2, [10, 200, 10]), (2, ForLoad));
        cluster.replace_pd_leader();
        assert_eq!(cluster.load(8, [1000, 10, 10]), (2, ForLoad), "the leaders have just moved");
        assert_eq!(cluster.load(25, [1000, 10, 10]), (1, ForLoad));
        assert_eq!(cluster.load(50, [0, 0, 0]), (1, ForLoad));
        assert_eq!(cluster.load(20, [0, 0, 0]), (1, Off));
        assert_eq!(cluster.load(5, [1000, 0, 0]), (1, ForLoad));
        assert_eq!(cluster.load(10, [1000, 1000, 1000]), (1, Off), "the clients have spread");
    }

    #[test]
    fn failed_node_is_replaced_and_its_return_moves_nothing() {
        for failed in [None, Some(NodeReport::default())] {
            let mut cluster = Cluster::new();
            assert_eq!(cluster.run(1, [WATCHED; 3]), (1, OnRequest));
            assert_eq!(cluster.run(3, [failed, WATCHED, WATCHED]), (1, OnRequest), "it has its lease");
            assert_eq!(cluster.run(1, [failed, WATCHED, WATCHED]), (2, OnRequest));
            let busy = Some(NodeReport { statement_rate: 1000, is_watched: true, ..READY });
            assert_eq!(cluster.run(100, [busy, WATCHED, WATCHED]), (2, OnRequest));
            assert_eq!(cluster.preference.version, 2);
            assert_eq!(cluster.load(1, [300, 300, 300]), (2, Off), "the load balancer has stopped asking");
        }
    }

    #[test]
    fn load_before_a_failure_does_not_bring_the_preference_back() {
        let mut cluster = Cluster::new();
        assert_eq!(cluster.load(10, [1000, 0, 0]), (1, ForLoad));
        assert_eq!(cluster.run(5, [None, Some(READY), Some(READY)]), (2, Off));
        assert_eq!(cluster.load(30, [0, 0, 0]), (2, Off));
    }

    #[test]
    fn stopping_node_is_replaced_at_once() {
        let mut cluster = Cluster::new();
        cluster.candidates[1].pd_role = PdRole::Learner;
        assert_eq!(cluster.run(1, [Some(NodeReport { is_stopping: true, ..READY }), WATCHED, WATCHED]).0, 3);
    }

    #[test]
    fn election_or_outage_of_all_nodes_moves_nothing() {
        let mut cluster = Cluster::new();
        cluster.run(1, [WATCHED; 3]);
        cluster.replace_pd_leader();
        assert_eq!(cluster.run(1, [None; 3]), (1, OnRequest));
        assert_eq!(cluster.run(2, [None, WATCHED, WATCHED]), (1, OnRequest));
        cluster.run(20, [WATCHED; 3]);
        cluster.run(5, [None; 3]);
        cluster.run(2, [None, WATCHED, WATCHED]);
        assert_eq!(cluster.run(20, [WATCHED; 3]), (1, OnRequest));
    }

    #[test]
    fn preferred_zone_is_left_only_while_it_cannot_serve() {
        let mut cluster = Cluster::new();
        cluster.config.preferred_zone = "c".into();
        cluster.candidates[2].is_in_zone = true;
        assert_eq!(cluster.load(11, [1000, 0, 0]), (3, OnRequest));
        assert_eq!(cluster.run(5, [Some(READY), Some(READY), None]), (1, OnRequest));
        assert_eq!(cluster.load(5, [0, 0, 0]).0, 1, "it may fail again");
        assert_eq!(cluster.load(10, [0, 0, 0]).0, 3);
        for has_good_disk in [false, true, false] {
            cluster.candidates[2].has_good_disk = has_good_disk;
            assert_eq!(cluster.load(8, [0, 0, 0]).0, 3, "the disk may recover");
        }
        assert_eq!(cluster.load(3, [0, 0, 0]).0, 1);
        cluster.candidates[2].has_good_disk = true;
        cluster.candidates[2].is_caught_up = false;
        assert_eq!(cluster.load(20, [0, 0, 0]).0, 1, "it lags");
    }

    #[test]
    fn paused_scheduler_gathers_nothing_but_still_names_a_node() {
        let mut cluster = Cluster::new();
        cluster.config.paused_schedulers.insert(LEADER_AFFINITY.into());
        assert_eq!(cluster.load(20, [0, 0, 1000]), (1, Off));
        assert_eq!(cluster.run(5, [None, WATCHED, None]), (2, Off));
    }
}
