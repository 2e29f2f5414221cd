//! Operator controller: tracks the running operators (at most one per region), enforces per-kind limits, and
//! advances operators on heartbeats and ticks.

use std::collections::{BTreeMap, VecDeque};

use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::pdpb::RegionHeartbeatResponse;

use super::config::ScheduleConfig;
use super::operator::{Operator, OperatorStatus, OperatorStep};
use super::proposal::OperatorKind;
use super::view::{Influence, Placement};
use crate::cluster::region_tree::{RegionInfo, RegionTree};

/// Interval after which a step is resent if no heartbeat has arrived.
const RESEND_INTERVAL_MS: u64 = 5_000;
/// Interval for requesting a heartbeat while a new peer catches up.
const POLL_INTERVAL_MS: u64 = 1_000;
/// Maximum number of finished operators retained.
const HISTORY_MAX: usize = 1024;

/// The running and recently finished operators.
#[derive(Debug, Default)]
pub struct OperatorController {
    running: BTreeMap<RegionId, RunningOperator>,
    history: VecDeque<Operator>,
    counts: BTreeMap<(String, &'static str), u64>,
}

#[derive(Debug)]
struct RunningOperator {
    operator: Operator,
    sent_ms: u64,
}

impl OperatorController {
    /// Returns whether another operator of this kind is within the schedule limit.
    #[must_use]
    pub fn is_below_limit(&self, kind: OperatorKind, config: &ScheduleConfig) -> bool {
        let limit = match kind {
            OperatorKind::Leader => config.leader_schedule_limit,
            OperatorKind::Region => config.region_schedule_limit,
            OperatorKind::Replica => config.replica_schedule_limit,
            OperatorKind::Hot => config.hot_region_schedule_limit,
            OperatorKind::Merge => config.merge_schedule_limit,
            OperatorKind::Split | OperatorKind::Admin => usize::MAX,
        };
        self.count(kind) < limit
    }

    /// Returns the number of running operators of a kind.
    #[must_use]
    pub fn count(&self, kind: OperatorKind) -> usize {
        self.running.values().filter(|running| running.operator.kind == kind).count()
    }

    /// Adds an operator, replacing a lower-priority one on the same region.
    ///
    /// # Errors
    ///
    /// Fails if the operator has no steps, or the region has an operator of equal or higher priority.
    pub fn add(&mut self, operator: Operator) -> Result<(), String> {
        if operator.steps.is_empty() {
            return Err(format!("region {} is already in the requested state", operator.region_id));
        }
        if let Some(existing) = self.running.get(&operator.region_id) {
            if existing.operator.kind.priority() >= operator.kind.priority() {
                return Err(format!("region {} has an operator: {}", operator.region_id, existing.operator));
            }
            self.finish(operator.region_id, OperatorStatus::Replaced);
        }
        *self.counts.entry((operator.reason.clone(), "created")).or_default() += 1;
        self.running.insert(operator.region_id, RunningOperator { operator, sent_ms: 0 });
        Ok(())
    }

    /// Advances the region's operator on a heartbeat and returns the next command for its leader, if any.
    pub fn on_heartbeat(&mut self, region: &RegionInfo, now_ms: u64) -> Option<RegionHeartbeatResponse> {
        let running = self.running.get_mut(&region.meta.id())?;
        running.operator.advance(region, now_ms);
        if running.operator.status != OperatorStatus::Running {
            let status = running.operator.status;
            self.finish(region.meta.id(), status);
            return None;
        }
        running.sent_ms = now_ms;
        running.operator.current_step()?.to_response(region).filter(has_action)
    }

    /// Returns the commands to send without waiting for a heartbeat: first steps of new operators and overdue
    /// resends. Also finishes operators that have timed out or whose region no longer exists.
    pub fn tick(&mut self, regions: &RegionTree, now_ms: u64) -> Vec<RegionHeartbeatResponse> {
        let mut finished = Vec::new();
        let mut responses = Vec::new();
        for (id, running) in &mut self.running {
            let operator = &mut running.operator;
            let Some(region) = regions.by_id(*id) else {
                let merged = matches!(operator.current_step(), Some(OperatorStep::Merge(_)));
                finished
                    .push((*id, if merged { OperatorStatus::Success } else { OperatorStatus::Cancelled }));
                continue;
            };
            operator.check_timeout(now_ms);
            if operator.status != OperatorStatus::Running {
                finished.push((*id, operator.status));
                continue;
            }
            let Some(response) = operator.current_step().and_then(|step| step.to_response(region)) else {
                continue;
            };
            let wait_ms = if has_action(&response) { RESEND_INTERVAL_MS } else { POLL_INTERVAL_MS };
            if now_ms.saturating_sub(running.sent_ms) >= wait_ms {
                running.sent_ms = now_ms;
                responses.push(response);
            }
        }
        for (id, status) in finished {
            self.finish(id, status);
        }
        responses
    }

    /// Cancels the operators that depend on one of `stores`, which are down or being removed. The checkers
    /// clean up any partial changes.
    pub fn cancel_for_stores(&mut self, stores: &[StoreId]) {
        let is_affected =
            |running: &RunningOperator| stores.iter().any(|store| running.operator.depends_on(*store));
        let ids: Vec<RegionId> =
            self.running.iter().filter(|(_, running)| is_affected(running)).map(|(id, _)| *id).collect();
        for id in ids {
            self.finish(id, OperatorStatus::Cancelled);
        }
    }

    /// Cancels a region's operator, including the other half of a merge. Returns `false` if there is none.
    pub fn cancel(&mut self, region_id: RegionId) -> bool {
        let Some(running) = self.running.get(&region_id) else { return false };
        let partner = running.operator.steps.iter().find_map(|step| match step {
            OperatorStep::Merge(target) => Some(target.id()),
            OperatorStep::AwaitMerge { source } => Some(*source),
            _ => None,
        });
        self.finish(region_id, OperatorStatus::Cancelled);
        if let Some(partner) = partner {
            self.finish(partner, OperatorStatus::Cancelled);
        }
        true
    }

    fn finish(&mut self, region_id: RegionId, status: OperatorStatus) {
        let Some(mut running) = self.running.remove(&region_id) else { return };
        running.operator.status = status;
        *self.counts.entry((running.operator.reason.clone(), status.name())).or_default() += 1;
        if status != OperatorStatus::Success {
            tracing::info!(operator = %running.operator, status = status.name(), "operator finished");
        }
        self.history.push_back(running.operator);
        if self.history.len() > HISTORY_MAX {
            self.history.pop_front();
        }
    }

    /// Returns whether a region has a running operator.
    #[must_use]
    pub fn is_running(&self, region_id: RegionId) -> bool {
        self.running.contains_key(&region_id)
    }

    /// Iterates over the running operators in region id order.
    pub fn running(&self) -> impl Iterator<Item = &Operator> {
        self.running.values().map(|running| &running.operator)
    }

    /// Returns a region's running operator, or else its most recently finished one.
    #[must_use]
    pub fn latest_for_region(&self, region_id: RegionId) -> Option<&Operator> {
        let running = self.running.get(&region_id).map(|running| &running.operator);
        running.or_else(|| self.history.iter().rev().find(|operator| operator.region_id == region_id))
    }

    /// Iterates over the finished operators, oldest first.
    pub fn history(&self) -> impl Iterator<Item = &Operator> {
        self.history.iter()
    }

    /// Iterates over `(reason, event, count)` for operator creations and outcomes.
    pub fn counts(&self) -> impl Iterator<Item = (&str, &'static str, u64)> {
        self.counts.iter().map(|((reason, status), count)| (reason.as_str(), *status, *count))
    }

    /// Returns the pending effect of the running operators on each store.
    #[must_use]
    pub fn influence(&self, regions: &RegionTree) -> Influence {
        let mut influence = Influence::default();
        for operator in self.running() {
            influence.busy.insert(operator.region_id);
            let region = regions.by_id(operator.region_id);
            let weight = region.map_or(0, |region| region.weight());
            for id in operator.added_stores() {
                let store = influence.stores.entry(id).or_default();
                store.adding += 1;
                store.incoming_weight += weight;
                // A learner that is catching up is already in the store's totals.
                if region.is_none_or(|region| region.meta.peers.iter().all(|peer| peer.store_id() != id)) {
                    store.peers += 1;
                    store.weight += weight;
                }
            }
            for store in operator.removed_stores() {
                let store = influence.stores.entry(store).or_default();
                store.removing += 1;
                store.peers -= 1;
                store.weight -= weight;
            }
            if let Some(region) = region {
                let mut placement = Placement::of(region);
                placement.stores.extend(operator.added_stores());
                placement.stores.retain(|store| operator.removed_stores().all(|removed| removed != *store));
                placement.leader = operator.leader_target().unwrap_or(placement.leader);
                influence.placements.insert(operator.region_id, placement);
            }
            let leader_store = region.and_then(|region| region.leader).map(|leader| leader.store_id());
            if let (Some(from), Some(to)) = (leader_store, operator.leader_target())
                && from != to
            {
                influence.stores.entry(from).or_default().leaders -= 1;
                influence.stores.entry(to).or_default().leaders += 1;
            }
        }
        influence
    }
}

/// Returns whether a response carries a command, rather than only requesting a heartbeat.
fn has_action(response: &RegionHeartbeatResponse) -> bool {
    response.change_peer.is_some()
        || response.change_peer_v2.is_some()
        || response.transfer_leader.is_some()
        || response.merge.is_some()
        || response.split_region.is_some()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rutile_proto::ids::PeerId;
    use rutile_proto::metapb::{Peer, PeerRole, Region, RegionEpoch};

    use super::*;
    use crate::schedule::builder;

    fn region(conf_ver: u64, peers: &[(u64, PeerRole)], leader: u64) -> RegionInfo {
        let peer = |id: u64, role: PeerRole| Peer { id, store_id: id, role: role as i32, is_witness: false };
        let meta = Region {
            id: 1,
            region_epoch: Some(RegionEpoch { conf_ver, version: 1 }),
            peers: peers.iter().map(|(id, role)| peer(*id, *role)).collect(),
            ..Default::default()
        };
        RegionInfo {
            meta,
            leader: Some(peer(leader, PeerRole::Voter)),
            meta_changed_ms: 1,
            ..Default::default()
        }
    }

    #[test]
    fn heartbeats_advance_operator_steps() {
        use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
        let start = region(1, &[(1, Voter), (2, Voter), (3, Voter)], 1);
        let steps = builder::build_placement(
            &start,
            &BTreeSet::from([1, 2, 4].map(StoreId)),
            None,
            |_| true,
            (4..).map(PeerId),
        )
        .unwrap();
        let mut controller = OperatorController::default();
        let operator = |kind| Operator::new(&start, "test", kind, steps.clone(), 0);
        controller.add(operator(OperatorKind::Region)).unwrap();
        assert!(controller.add(operator(OperatorKind::Region)).unwrap_err().contains("has an operator"));
        controller.add(operator(OperatorKind::Replica)).unwrap();

        let response = controller.on_heartbeat(&start, 10).unwrap();
        assert_eq!(response.change_peer.unwrap().change_type, 2);
        let mut added = region(2, &[(1, Voter), (2, Voter), (3, Voter), (4, Learner)], 1);
        added.pending_peers = vec![added.meta.peers[3]];
        assert_eq!(controller.on_heartbeat(&added, 20), None, "the learner is still catching up");
        added.pending_peers.clear();
        let joint = controller.on_heartbeat(&added, 30).unwrap().change_peer_v2.unwrap();
        assert_eq!(joint.changes.iter().map(|c| c.change_type).collect::<Vec<_>>(), [0, 2]);
        let entered = region(4, &[(1, Voter), (2, Voter), (3, DemotingVoter), (4, IncomingVoter)], 1);
        assert_eq!(controller.on_heartbeat(&entered, 40).unwrap().change_peer_v2.unwrap().changes, []);
        let left = region(6, &[(1, Voter), (2, Voter), (3, Learner), (4, Voter)], 1);
        assert_eq!(controller.on_heartbeat(&left, 50).unwrap().change_peer.unwrap().change_type, 1);
        let end = region(7, &[(1, Voter), (2, Voter), (4, Voter)], 1);
        assert_eq!(controller.on_heartbeat(&end, 60), None);
        assert_eq!(controller.latest_for_region(RegionId(1)).unwrap().status, OperatorStatus::Success);
        assert_eq!(controller.running().count(), 0);
    }

    #[test]
    fn operators_finish_on_epoch_change_or_timeout() {
        use PeerRole::Voter;
        let start = region(1, &[(1, Voter), (2, Voter)], 1);
        let transfer = || {
            let steps = vec![OperatorStep::TransferLeader(StoreId(2))];
            Operator::new(&start, "test", OperatorKind::Leader, steps, 101_000)
        };
        let mut controller = OperatorController::default();
        controller.add(transfer()).unwrap();
        let mut split = start.clone();
        split.meta.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
        assert_eq!(controller.on_heartbeat(&split, 2_000), None);
        assert_eq!(controller.latest_for_region(RegionId(1)).unwrap().status, OperatorStatus::Cancelled);

        controller.add(transfer()).unwrap();
        let mut tree = RegionTree::default();
        tree.update(start.clone());
        assert_eq!(controller.tick(&tree, 102_000).len(), 1, "sent without a heartbeat");
        assert_eq!(controller.tick(&tree, 103_000).len(), 0);
        assert_eq!(controller.tick(&tree, 108_000).len(), 1, "sent again");
        assert_eq!(controller.tick(&tree, 200_000).len(), 0);
        assert_eq!(controller.latest_for_region(RegionId(1)).unwrap().status, OperatorStatus::Timeout);
        controller.add(transfer()).unwrap();
        controller.cancel_for_stores(&[StoreId(3)]);
        assert!(controller.is_running(RegionId(1)));
        controller.cancel_for_stores(&[StoreId(2)]);
        assert!(!controller.is_running(RegionId(1)), "the target store of the transfer is down");
        controller.add(transfer()).unwrap();
        assert!(controller.cancel(RegionId(1)) && !controller.cancel(RegionId(1)));
    }

    #[test]
    fn prepare_merge_epoch_change_does_not_cancel_operator() {
        use PeerRole::Voter;
        let peers = [(1, Voter), (2, Voter)];
        let source = region(5, &peers, 1);
        let mut controller = OperatorController::default();
        let target = Region { id: 2, ..Default::default() };
        controller
            .add(Operator::new(&source, "merge", OperatorKind::Merge, vec![OperatorStep::Merge(target)], 0))
            .unwrap();
        assert!(controller.on_heartbeat(&source, 0).unwrap().merge.is_some());
        let mut prepared = region(6, &peers, 1);
        prepared.meta.region_epoch.as_mut().unwrap().version += 1;
        controller.on_heartbeat(&prepared, 1);
        assert_eq!(controller.latest_for_region(RegionId(1)).unwrap().status, OperatorStatus::Running);
        controller.tick(&RegionTree::default(), 2);
        assert_eq!(controller.latest_for_region(RegionId(1)).unwrap().status, OperatorStatus::Success);
    }
}
