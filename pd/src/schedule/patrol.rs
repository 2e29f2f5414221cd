//! One scheduling round: runs all checkers and schedulers over the cluster.

use std::collections::BTreeSet;

use super::config::{self, ScheduleConfig};
use super::controller::OperatorController;
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::ClusterView;
use super::{affinity, balance_leader, balance_region, hot_region, merge_checker, replica_checker};

/// Maximum number of balance-region proposals per round.
const BALANCE_MAX: usize = 32;
/// Multiple of `leader-schedule-limit` that applies to gathering leaders. Unlike balancing, statements wait
/// for it.
const GATHER_FACTOR: usize = 16;

/// Collects the proposals of all checkers and schedulers, at most one per region. `seed` selects the region
/// at which the scans start.
#[must_use]
pub fn propose(
    cluster: &mut ClusterView<'_>,
    controller: &OperatorController,
    keyspace_ids: &[u32],
    seed: u64,
) -> Vec<Proposal> {
    let config = cluster.config;
    let can_schedule =
        |kind: OperatorKind, name: &str| config.is_enabled(name) && controller.is_below_limit(kind, config);
    let mut proposals = check_regions(cluster, config, &can_schedule, keyspace_ids, seed);
    if config.is_enabled(config::LEADER_AFFINITY) {
        let limit = config.leader_schedule_limit.saturating_mul(GATHER_FACTOR);
        let count = limit.saturating_sub(controller.count(OperatorKind::Leader));
        proposals.extend(affinity::gather_leaders(cluster, seed, count));
    }
    if can_schedule(OperatorKind::Region, config::LEADER_AFFINITY) {
        proposals.extend(affinity::gather_replicas(cluster, seed));
    }
    if can_schedule(OperatorKind::Region, config::BALANCE_REGION) {
        proposals.extend(balance_region::schedule(cluster, seed, BALANCE_MAX));
    }
    if can_schedule(OperatorKind::Leader, config::BALANCE_LEADER) {
        proposals.extend(balance_leader::schedule(cluster, seed, config.leader_schedule_limit));
    }
    if can_schedule(OperatorKind::Hot, config::HOT_REGION) {
        let count = config.hot_region_schedule_limit - controller.count(OperatorKind::Hot);
        proposals.extend(hot_region::schedule(cluster, count));
    }
    proposals.retain(|proposal| !makes_broken_peer_lead(cluster, proposal));
    let mut regions = BTreeSet::new();
    proposals.retain(|proposal| regions.insert(proposal.region_id));
    proposals
}

fn makes_broken_peer_lead(cluster: &ClusterView<'_>, proposal: &Proposal) -> bool {
    let Goal::Place { leader: Some(store), .. } = proposal.goal else { return false };
    cluster.regions.by_id(proposal.region_id).is_some_and(|region| cluster.is_broken_on(region, store))
}

fn check_regions(
    cluster: &mut ClusterView<'_>,
    config: &ScheduleConfig,
    can_schedule: &impl Fn(OperatorKind, &str) -> bool,
    keyspace_ids: &[u32],
    seed: u64,
) -> Vec<Proposal> {
    let mut proposals: Vec<Proposal> = Vec::new();
    let replicas = can_schedule(OperatorKind::Replica, config::REPLICA);
    let merges = can_schedule(OperatorKind::Merge, config::MERGE);
    let mut replicas_left = config.replica_schedule_limit;
    let mut merges_left = config.merge_schedule_limit;
    let regions: Vec<_> = cluster.regions_from(seed).cloned().collect();
    for region in regions {
        let mut proposal = None;
        if replicas && replicas_left > 0 {
            proposal = replica_checker::check(cluster, &region);
            replicas_left -= usize::from(proposal.is_some());
        }
        if proposal.is_none() && merges && merges_left > 0 {
            proposal = merge_checker::check(cluster, &region, keyspace_ids);
            merges_left -= usize::from(proposal.is_some());
        }
        if let Some(proposal) = proposal {
            cluster.apply_proposal(&region, &proposal);
            proposals.push(proposal);
        }
    }
    proposals
}
