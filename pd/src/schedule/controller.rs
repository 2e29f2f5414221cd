//! Operator controller: tracks the running operators (at most one per region), enforces per-kind limits, and
//! advances operators on heartbeats and ticks.

use std::collections::{BTreeMap, VecDeque};

use rutile_proto::ids::{RegionId, StoreId};
use rutile_proto::pdpb::RegionHeartbeatResponse;

use super::config::ScheduleConfig;
use super::operator::{Operator, Status, Step};
use super::proposal::Kind;
use super::view::Influence;
use crate::cluster::region_tree::{RegionInfo, RegionTree};

/// Interval after which a step is resent if no heartbeat has arrived.
const RESEND_MS: u64 = 5_000;
/// Interval for requesting a heartbeat while a new peer catches up.
const ASK_MS: u64 = 1_000;
/// Maximum number of finished operators retained.
const HISTORY_MAX: usize = 1024;

/// The running and recently finished operators.
#[derive(Debug, Default)]
pub struct Controller {
    running: BTreeMap<RegionId, Running>,
    ended: VecDeque<Operator>,
    counts: BTreeMap<(String, &'static str), u64>,
}

#[derive(Debug)]
struct Running {
    operator: Operator,
    sent_ms: u64,
}

impl Controller {
    /// Returns whether another operator of this kind is within the schedule limit.
    #[must_use]
    pub fn has_room(&self, kind: Kind, config: &ScheduleConfig) -> bool {
        let limit = match kind {
            Kind::Leader => config.leader_schedule_limit,
            Kind::Region => config.region_schedule_limit,
            Kind::Replica => config.replica_schedule_limit,
            Kind::Hot => config.hot_region_schedule_limit,
            Kind::Merge => config.merge_schedule_limit,
            Kind::Split | Kind::Admin => usize::MAX,
        };
        self.count(kind) < limit
    }

    /// Returns the number of running operators of a kind.
    #[must_use]
    pub fn count(&self, kind: Kind) -> usize {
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
        if let Some(known) = self.running.get(&operator.region_id) {
            if known.operator.kind.priority() >= operator.kind.priority() {
                return Err(format!("region {} has an operator: {}", operator.region_id, known.operator));
            }
            self.end(operator.region_id, Status::Replaced);
        }
        *self.counts.entry((operator.reason.clone(), "created")).or_default() += 1;
        self.running.insert(operator.region_id, Running { operator, sent_ms: 0 });
        Ok(())
    }

    /// Advances the region's operator on a heartbeat and returns the next command for its leader, if any.
    pub fn on_heartbeat(&mut self, region: &RegionInfo, now_ms: u64) -> Option<RegionHeartbeatResponse> {
        let running = self.running.get_mut(&region.meta.id())?;
        running.operator.advance(region, now_ms);
        if running.operator.status != Status::Running {
            let status = running.operator.status;
            self.end(region.meta.id(), status);
            return None;
        }
        running.sent_ms = now_ms;
        running.operator.current()?.instruct(region).filter(has_action)
    }

    /// Returns the commands to send without waiting for a heartbeat: first steps of new operators and overdue
    /// resends. Also finishes operators that have timed out or whose region no longer exists.
    pub fn tick(&mut self, regions: &RegionTree, now_ms: u64) -> Vec<RegionHeartbeatResponse> {
        let mut over = Vec::new();
        let mut answers = Vec::new();
        for (id, running) in &mut self.running {
            let operator = &mut running.operator;
            let Some(region) = regions.by_id(*id) else {
                let merged = matches!(operator.current(), Some(Step::Merge(_)));
                over.push((*id, if merged { Status::Success } else { Status::Cancelled }));
                continue;
            };
            operator.check_time(now_ms);
            if operator.status != Status::Running {
                over.push((*id, operator.status));
                continue;
            }
            let Some(answer) = operator.current().and_then(|step| step.instruct(region)) else { continue };
            let wait_ms = if has_action(&answer) { RESEND_MS } else { ASK_MS };
            if now_ms.saturating_sub(running.sent_ms) >= wait_ms {
                running.sent_ms = now_ms;
                answers.push(answer);
            }
        }
        for (id, status) in over {
            self.end(id, status);
        }
        answers
    }

    /// Cancels the operators that depend on one of `stores`, which are down or being removed. The checkers
    /// clean up any partial changes.
    pub fn give_up_on(&mut self, stores: &[StoreId]) {
        let stranded = |running: &Running| stores.iter().any(|store| running.operator.needs(*store));
        let ids: Vec<RegionId> =
            self.running.iter().filter(|(_, running)| stranded(running)).map(|(id, _)| *id).collect();
        for id in ids {
            self.end(id, Status::Cancelled);
        }
    }

    /// Cancels a region's operator, including the other half of a merge. Returns `false` if there is none.
    pub fn cancel(&mut self, region_id: RegionId) -> bool {
        let Some(running) = self.running.get(&region_id) else { return false };
        let partner = running.operator.steps.iter().find_map(|step| match step {
            Step::Merge(target) => Some(target.id()),
            Step::AwaitMerge { source } => Some(*source),
            _ => None,
        });
        self.end(region_id, Status::Cancelled);
        if let Some(partner) = partner {
            self.end(partner, Status::Cancelled);
        }
        true
    }

    fn end(&mut self, region_id: RegionId, status: Status) {
        let Some(mut running) = self.running.remove(&region_id) else { return };
        running.operator.status = status;
        *self.counts.entry((running.operator.reason.clone(), status.name())).or_default() += 1;
        if status != Status::Success {
            tracing::info!(operator = %running.operator, status = status.name(), "operator finished");
        }
        self.ended.push_back(running.operator);
        if self.ended.len() > HISTORY_MAX {
            self.ended.pop_front();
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
    pub fn of_region(&self, region_id: RegionId) -> Option<&Operator> {
        let running = self.running.get(&region_id).map(|running| &running.operator);
        running.or_else(|| self.ended.iter().rev().find(|operator| operator.region_id == region_id))
    }

    /// Iterates over the finished operators, oldest first.
    pub fn ended(&self) -> impl Iterator<Item = &Operator> {
        self.ended.iter()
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
            for store in operator.adds() {
                let store = influence.stores.entry(store).or_default();
                store.adding += 1;
                store.peers += 1;
            }
            for store in operator.removes() {
                let store = influence.stores.entry(store).or_default();
                store.removing += 1;
                store.peers -= 1;
            }
            let region = regions.by_id(operator.region_id);
            let leads = region.and_then(|region| region.leader).map(|leader| leader.store_id());
            if let (Some(from), Some(to)) = (leads, operator.leader_goes_to())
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
fn has_action(answer: &RegionHeartbeatResponse) -> bool {
    answer.change_peer.is_some()
        || answer.change_peer_v2.is_some()
        || answer.transfer_leader.is_some()
        || answer.merge.is_some()
        || answer.split_region.is_some()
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
        RegionInfo { meta, leader: Some(peer(leader, PeerRole::Voter)), since_ms: 1, ..Default::default() }
    }

    #[test]
    fn heartbeats_lead_from_step_to_step() {
        use PeerRole::{DemotingVoter, IncomingVoter, Learner, Voter};
        let start = region(1, &[(1, Voter), (2, Voter), (3, Voter)], 1);
        let steps = builder::place(
            &start,
            &BTreeSet::from([1, 2, 4].map(StoreId)),
            None,
            |_| true,
            (4..).map(PeerId),
        )
        .unwrap();
        let mut controller = Controller::default();
        let operator = |kind| Operator::new(&start, "test", kind, steps.clone(), 0);
        controller.add(operator(Kind::Region)).unwrap();
        assert!(controller.add(operator(Kind::Region)).unwrap_err().contains("has an operator"));
        controller.add(operator(Kind::Replica)).unwrap();

        let answer = controller.on_heartbeat(&start, 10).unwrap();
        assert_eq!(answer.change_peer.unwrap().change_type, 2);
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
        assert_eq!(controller.of_region(RegionId(1)).unwrap().status, Status::Success);
        assert_eq!(controller.running().count(), 0);
    }

    #[test]
    fn operators_end_when_others_change_the_region_or_time_is_over() {
        use PeerRole::Voter;
        let start = region(1, &[(1, Voter), (2, Voter)], 1);
        let transfer = || {
            let steps = vec![Step::TransferLeader(StoreId(2))];
            Operator::new(&start, "test", Kind::Leader, steps, 101_000)
        };
        let mut controller = Controller::default();
        controller.add(transfer()).unwrap();
        let mut split = start.clone();
        split.meta.region_epoch = Some(RegionEpoch { conf_ver: 1, version: 2 });
        assert_eq!(controller.on_heartbeat(&split, 2_000), None);
        assert_eq!(controller.of_region(RegionId(1)).unwrap().status, Status::Cancelled);

        controller.add(transfer()).unwrap();
        let mut tree = RegionTree::default();
        tree.update(start.clone());
        assert_eq!(controller.tick(&tree, 102_000).len(), 1, "sent without a heartbeat");
        assert_eq!(controller.tick(&tree, 103_000).len(), 0);
        assert_eq!(controller.tick(&tree, 108_000).len(), 1, "sent again");
        assert_eq!(controller.tick(&tree, 200_000).len(), 0);
        assert_eq!(controller.of_region(RegionId(1)).unwrap().status, Status::Timeout);
        controller.add(transfer()).unwrap();
        controller.give_up_on(&[StoreId(3)]);
        assert!(controller.is_running(RegionId(1)));
        controller.give_up_on(&[StoreId(2)]);
        assert!(!controller.is_running(RegionId(1)), "the target store of the transfer is down");
        controller.add(transfer()).unwrap();
        assert!(controller.cancel(RegionId(1)) && !controller.cancel(RegionId(1)));
    }

    #[test]
    fn a_region_that_prepares_its_merge_is_not_taken_for_another() {
        use PeerRole::Voter;
        let peers = [(1, Voter), (2, Voter)];
        let source = region(5, &peers, 1);
        let mut controller = Controller::default();
        let target = Region { id: 2, ..Default::default() };
        controller.add(Operator::new(&source, "merge", Kind::Merge, vec![Step::Merge(target)], 0)).unwrap();
        assert!(controller.on_heartbeat(&source, 0).unwrap().merge.is_some());
        let mut prepared = region(6, &peers, 1);
        prepared.meta.region_epoch.as_mut().unwrap().version += 1;
        controller.on_heartbeat(&prepared, 1);
        assert_eq!(controller.of_region(RegionId(1)).unwrap().status, Status::Running);
        controller.tick(&RegionTree::default(), 2);
        assert_eq!(controller.of_region(RegionId(1)).unwrap().status, Status::Success);
    }
}
