//! One scheduling round: runs all checkers and schedulers over the cluster.

use std::collections::BTreeSet;

use super::config;
use super::controller::OperatorController;
use super::locality::Locality;
use super::locality::homes::Homes;
use super::proposal::{Goal, OperatorKind, Proposal};
use super::view::ClusterView;
use super::{balance_leader, balance_region, merge_checker, replica_checker};

/// Maximum number of balance-region proposals per round.
const BALANCE_MAX: usize = 32;

/// Collects the proposals of all checkers and schedulers, at most one per region. `seed` selects the region
/// at which the scans start.
#[must_use]
pub fn propose(
    cluster: &mut ClusterView<'_>,
    locality: &mut Locality,
    controller: &OperatorController,
    keyspace_ids: &[u32],
    seed: u64,
) -> Vec<Proposal> {
    let config = cluster.config;
    let awaits_groups = locality.awaits_groups(cluster.now_ms);
    let can_schedule = |kind: OperatorKind, name: &str| {
        let is_repair = kind == OperatorKind::Replica;
        config.is_enabled(name) && controller.is_below_limit(kind, config) && (is_repair || !awaits_groups)
    };
    let mut proposals = check_regions(cluster, locality.homes(), &can_schedule, keyspace_ids, seed);
    if !awaits_groups {
        proposals.extend(locality.schedule(cluster, controller, seed));
    }
    let homes = locality.homes();
    if can_schedule(OperatorKind::Region, config::BALANCE_REGION) {
        proposals.extend(balance_region::schedule(cluster, homes, seed, BALANCE_MAX));
    }
    if can_schedule(OperatorKind::Leader, config::BALANCE_LEADER) {
        proposals.extend(balance_leader::schedule(cluster, homes, seed, config.leader_schedule_limit));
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
    homes: &Homes,
    can_schedule: &impl Fn(OperatorKind, &str) -> bool,
    keyspace_ids: &[u32],
    seed: u64,
) -> Vec<Proposal> {
    let config = cluster.config;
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
            proposal = merge_checker::check(cluster, homes, &region, keyspace_ids);
            merges_left -= usize::from(proposal.is_some());
        }
        if let Some(proposal) = proposal {
            cluster.apply_proposal(&region, &proposal);
            proposals.push(proposal);
        }
    }
    proposals
}
