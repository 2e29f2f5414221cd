//! Decides from the observed progress which processes can be stopped, and whether a node has caught up.
//! Performs no I/O.
//!
//! A process can be stopped if each Raft group in which it votes has a majority of other voters that are
//! *usable*: they have answered, are not behind, have no disqualifying finding and no broken link. Stores
//! count as a whole, which can only turn a yes into a no.

use std::collections::{BTreeMap, BTreeSet};

use rutile_health::progress::{MemberProgress, VoterSet};
use rutile_health::{Finding, Severity, checks};
use rutile_proto::ids::{RegionId, StoreId};

use crate::progress::Progress;
use crate::survey::{ProcessStatus, SQL_SERVER, Survey, Topology};

/// The least number of voters of which one may fail.
const REDUNDANT_VOTERS_MIN: usize = 3;

/// A unit that can be stopped: a node, or a store or PD member that belongs to none.
#[derive(Debug, Default)]
pub struct Target {
    /// Display name, including the address.
    pub name: String,
    node_id: Option<u64>,
    stores: Vec<StoreId>,
    /// Names of PD members.
    members: Vec<String>,
    addresses: Vec<String>,
}

impl Target {
    fn is_named(&self, name: &str) -> bool {
        let has_host = |address: &str| {
            address.rsplit_once(':').is_some_and(|(host, _)| host.trim_matches(['[', ']']) == name)
        };
        self.node_id.is_some_and(|id| name == id.to_string())
            || self.addresses.iter().any(|address| address == name || has_host(address))
    }

    fn merge(mut self, other: Target) -> Target {
        self.name = format!("{} and {}", self.name, other.name);
        self.stores.extend(other.stores);
        self.members.extend(other.members);
        self.addresses.extend(other.addresses);
        self
    }
}

/// The state of all voters, according to a survey and the progress that was observed after it.
pub struct Redundancy<'a> {
    survey: &'a Survey,
    progress: &'a Progress,
    sets: Vec<&'a VoterSet>,
    /// The stores that are behind, each with a description.
    behind: BTreeMap<StoreId, String>,
}

impl<'a> Redundancy<'a> {
    pub(crate) fn new(survey: &'a Survey, progress: &'a Progress) -> Redundancy<'a> {
        Redundancy { survey, progress, sets: current_sets(progress), behind: stores_behind(progress) }
    }

    /// Returns all that has this node id, address or host, as one target.
    #[must_use]
    pub fn target(&self, name: &str) -> Option<Target> {
        self.targets().into_iter().filter(|target| target.is_named(name)).reduce(Target::merge)
    }

    fn targets(&self) -> Vec<Target> {
        let topology = &self.survey.topology;
        let mut targets = Vec::new();
        for member in &self.progress.pd.members {
            let members = vec![member.name.clone()];
            if let Some((id, store)) = member.node {
                let mut addresses = members.clone();
                addresses.extend(store_address(topology, store).map(str::to_owned));
                let name = format!("node {id} at {}", member.name);
                targets.push(Target { name, node_id: Some(id), stores: vec![store], members, addresses });
            } else if let Some(address) = member_address(topology, member) {
                let name = format!("placement driver {} at {address}", member.name);
                targets.push(Target {
                    name,
                    members,
                    addresses: vec![address.to_owned()],
                    ..Target::default()
                });
            }
        }
        for store in topology.stores.iter().map(|store| &store.store) {
            match targets.iter_mut().find(|target| target.addresses.contains(&store.address)) {
                Some(target) if target.stores.contains(&store.id) => {}
                // A replaced store has the address of its successor.
                Some(target) => target.stores.push(store.id),
                None => {
                    let name = store_name(topology, store.id);
                    let addresses = vec![store.address.clone()];
                    targets.push(Target { name, stores: vec![store.id], addresses, ..Target::default() });
                }
            }
        }
        targets
    }

    /// Returns the reasons why stopping `target` would interrupt the service. There are none if it can be
    /// stopped.
    #[must_use]
    pub fn obstacles(&self, target: &Target) -> Vec<String> {
        let mut reasons = BTreeSet::new();
        let mut defects: BTreeMap<StoreId, Option<String>> = BTreeMap::new();
        for set in self.sets.iter().filter(|set| set.voters.iter().any(|id| target.stores.contains(id))) {
            let others = set.voters.iter().filter(|id| !target.stores.contains(id));
            let others =
                others.map(|id| defects.entry(*id).or_insert_with(|| self.store_defect(*id, target)).clone());
            reasons.extend(lacking_majority("a region", set.voters.len(), others.collect()));
        }
        if self.sets.is_empty() && !target.stores.is_empty() {
            reasons.insert("no store has reported its regions".to_owned());
        }
        let pd = &self.progress.pd;
        let is_stopped = |member: &MemberProgress| target.members.contains(&member.name);
        if pd.is_changing && pd.members.iter().any(is_stopped) {
            reasons.insert("PD is changing its members".to_owned());
        }
        let voters: Vec<&MemberProgress> = pd.members.iter().filter(|member| member.is_voter).collect();
        if voters.iter().any(|voter| is_stopped(voter)) {
            let others = voters.iter().filter(|voter| !is_stopped(voter));
            let others = others.map(|voter| self.member_defect(voter, target));
            reasons.extend(lacking_majority("PD", voters.len(), others.collect()));
        }
        reasons.into_iter().collect()
    }

    /// Returns why a store is not usable once `target` has stopped.
    fn store_defect(&self, id: StoreId, target: &Target) -> Option<String> {
        let topology = &self.survey.topology;
        let address = store_address(topology, id).filter(|_| self.progress.stores.contains_key(&id));
        let defect = self.process_defect(address, target).or_else(|| self.behind.get(&id).cloned());
        defect.map(|defect| format!("{} {defect}", store_name(topology, id)))
    }

    /// Returns why a PD voter is not usable once `target` has stopped.
    fn member_defect(&self, member: &MemberProgress, target: &Target) -> Option<String> {
        let defect = self.process_defect(member_address(&self.survey.topology, member), target);
        let defect = defect.or_else(|| member.is_behind.then(|| "is behind".to_owned()));
        defect.map(|defect| format!("placement driver {} {defect}", member.name))
    }

    fn process_defect(&self, address: Option<&str>, target: &Target) -> Option<String> {
        let Some(vitals) = address.and_then(|address| self.survey.vitals(address)) else {
            return Some("does not answer".to_owned());
        };
        if let Some(finding) = vitals.findings.iter().find(|finding| finding.disqualifies) {
            return Some(format!("reports {}", finding.check));
        }
        let process = |address: &str| self.survey.vitals(address).map(|vitals| vitals.process_id);
        let stopped: Vec<_> = target.addresses.iter().map(|address| process(address)).collect();
        let mut links =
            self.progress.broken_links.iter().flat_map(|(from, all)| all.iter().map(move |to| (from, to)));
        let (from, to) = links.find(|(from, to)| {
            let ends = [process(from), process(to)];
            ends.contains(&Some(vitals.process_id)) && !ends.iter().any(|end| stopped.contains(end))
        })?;
        Some(format!("is affected by the broken link from {from} to {to}"))
    }

    /// Replaces the findings about each target that does not answer, and about the consequences, by one.
    pub(crate) fn merge_outages(&self, findings: &mut Vec<Finding>) {
        let mut outages = Vec::new();
        for target in self.targets() {
            let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_owned());
            let is_own = |process: &&ProcessStatus| target.addresses.contains(&process.address);
            let mut own = self.survey.processes.iter().filter(is_own);
            let Some(reason) = own.clone().find_map(|process| process.vitals.as_ref().err()) else {
                continue;
            };
            // The SQL server of a node has another port.
            let is_own_server = |process: &&ProcessStatus| {
                target.node_id.is_some()
                    && process.vitals.is_err()
                    && process.name.starts_with(SQL_SERVER)
                    && target.addresses.iter().any(|address| host(address) == host(&process.address))
            };
            let servers = self.survey.processes.iter().filter(is_own_server).map(|process| &process.address);
            let addresses: Vec<&String> = target.addresses.iter().chain(servers).collect();
            let is_about_target = |finding: &Finding| {
                [checks::UNREACHABLE.name, checks::REPLICAS_BEHIND.name].contains(&finding.check.as_str())
                    && finding.message.split(' ').any(|word| addresses.iter().any(|address| *address == word))
            };
            let is_unreachable =
                |finding: &&Finding| finding.check == checks::UNREACHABLE.name && is_about_target(finding);
            let first = findings.iter().find(is_unreachable);
            let Some(first) = first.filter(|_| own.all(|process| process.vitals.is_err())) else { continue };
            let message = format!("{} is unreachable and probably down: {reason}", target.name);
            outages.push(Finding { message, ..first.clone() });
            findings.retain(|finding| !is_about_target(finding));
        }
        let Some(last) = outages.last_mut() else { return };
        let consequences = [checks::REPLICAS_MISSING.name, checks::NO_REDUNDANCY.name];
        for finding in findings.extract_if(.., |finding| consequences.contains(&finding.check.as_str())) {
            let is_redundancy = finding.check == checks::NO_REDUNDANCY.name;
            let consequence =
                if is_redundancy { "another failure would interrupt the service" } else { &finding.message };
            last.message += &format!("; {consequence}");
        }
        // What a process reports about itself is often the cause, and stays first.
        let position = findings.iter().take_while(|finding| finding.disqualifies).count();
        findings.splice(position..position, outages);
    }

    /// Returns the findings about lagging voters, broken links and targets that cannot be stopped.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for (from, addresses) in &self.progress.broken_links {
            let message = format!("the process at {from} cannot reach {}", addresses.join(", "));
            findings.push(checks::LINK_BROKEN.finding(Severity::Problem, message));
        }
        for (id, lag) in &self.behind {
            let message = format!("{} {lag}", store_name(&self.survey.topology, *id));
            findings.push(checks::REPLICAS_BEHIND.finding(Severity::Warning, message));
        }
        for member in self.progress.pd.members.iter().filter(|member| member.is_behind) {
            let message = format!("placement driver {} is behind", member.name);
            findings.push(checks::REPLICAS_BEHIND.finding(Severity::Warning, message));
        }
        // With fewer than three stores or members, no redundancy is expected.
        let targets = self.targets();
        let stores = targets.iter().filter(|target| !target.stores.is_empty()).count();
        let members = targets.iter().filter(|target| !target.members.is_empty()).count();
        let mut names = Vec::new();
        let mut reasons = BTreeSet::new();
        for target in &targets {
            let count = if target.stores.is_empty() { members } else { stores };
            let obstacles = if count >= REDUNDANT_VOTERS_MIN { self.obstacles(target) } else { Vec::new() };
            if !obstacles.is_empty() {
                names.push(target.name.as_str());
                reasons.extend(obstacles);
            }
        }
        if !names.is_empty() {
            let names = names.join(" or ");
            let reasons = Vec::from_iter(reasons).join("; ");
            let message = format!("stopping {names} would interrupt the service: {reasons}");
            findings.push(checks::NO_REDUNDANCY.finding(Severity::Problem, message));
        }
        findings
    }
}

/// Returns why the `remaining` voters of a group, each given by its defect, are not a usable majority of all
/// `voters`.
fn lacking_majority(group: &str, voters: usize, remaining: Vec<Option<String>>) -> Vec<String> {
    if 2 * remaining.len() <= voters {
        return vec![format!("{group} would keep only {} of {voters} voters", remaining.len())];
    }
    let usable = remaining.iter().filter(|defect| defect.is_none()).count();
    if 2 * usable > voters { Vec::new() } else { remaining.into_iter().flatten().collect() }
}

fn store_address(topology: &Topology, id: StoreId) -> Option<&str> {
    topology.stores.iter().find(|store| store.store.id == id).map(|store| store.store.address.as_str())
}

fn store_name(topology: &Topology, id: StoreId) -> String {
    format!("store {id} at {}", store_address(topology, id).unwrap_or("an unknown address"))
}

fn member_address<'a>(topology: &'a Topology, member: &MemberProgress) -> Option<&'a str> {
    topology.members.iter().find(|(name, _)| *name == member.name).map(|(_, address)| address.as_str())
}

/// Returns the voters of all regions. A follower's view counts only if its leader has not answered, because a
/// removed replica that hibernates knows obsolete voters.
fn current_sets(progress: &Progress) -> Vec<&VoterSet> {
    let mut sets = Vec::new();
    for (id, store) in &progress.stores {
        let has_answered =
            |leader: StoreId| progress.stores.get(&leader).is_some_and(|leader| leader.error.is_none());
        sets.extend(store.voter_sets.iter().filter(|set| set.leader == *id || !has_answered(set.leader)));
    }
    sets
}

/// Returns the stores that are behind, each with a description.
fn stores_behind(progress: &Progress) -> BTreeMap<StoreId, String> {
    let mut behind = BTreeMap::new();
    let mut replicas: BTreeMap<(StoreId, &Vec<StoreId>, StoreId), u64> = BTreeMap::new();
    let mut lags: BTreeMap<StoreId, (u64, RegionId)> = BTreeMap::new();
    for (id, store) in &progress.stores {
        replicas.extend(store.voter_sets.iter().map(|set| ((*id, &set.voters, set.leader), set.regions)));
        for lag in &store.behind {
            lags.entry(lag.store_id).or_insert((0, lag.example)).0 += lag.regions;
        }
    }
    // A hibernating leader does not notice that a follower has lost its replica.
    for (id, store) in &progress.stores {
        for set in store.voter_sets.iter().filter(|set| set.leader == *id) {
            for voter in set.voters.iter().filter(|voter| progress.stores.contains_key(*voter)) {
                if replicas.get(&(*voter, &set.voters, *id)).copied().unwrap_or(0) < set.hibernating {
                    behind.insert(*voter, format!("does not follow some idle regions of store {id}"));
                }
            }
        }
    }
    for (id, (regions, example)) in lags {
        behind.insert(id, format!("is behind in {regions} regions, such as region {example}"));
    }
    for (id, store) in &progress.stores {
        if let Some(error) = &store.error {
            behind.insert(*id, format!("cannot report its progress: {error}"));
        } else if store.leaderless > 0 {
            behind.insert(*id, format!("knows no leader for {} regions", store.leaderless));
        }
    }
    behind
}

/// A node's progress since it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CatchUp {
    /// The node has all entries that its leaders had.
    Done,
    /// A leader has found the node behind, or the node has not taken over all replicas of the node that it
    /// replaces.
    Behind,
    /// A leader is missing, which need not be the node's fault.
    Unknown,
}

/// Returns how far the node with this store and PD member has got.
#[must_use]
pub fn catch_up(topology: &Topology, progress: &Progress, store: StoreId, member: &str) -> CatchUp {
    let address = store_address(topology, store);
    let stores = topology.stores.iter().map(|other| &other.store);
    let predecessors: Vec<StoreId> = stores
        .filter(|other| other.id != store && Some(other.address.as_str()) == address)
        .map(|other| other.id)
        .collect();
    let must_take_over = |set: &VoterSet| {
        !set.voters.contains(&store) && set.voters.iter().any(|id| predecessors.contains(id))
    };
    let is_behind = progress.stores.iter().any(|(id, other)| {
        other.behind.iter().any(|lag| lag.store_id == store)
            || other.voter_sets.iter().any(|set| set.leader == *id && must_take_over(set))
    });
    if is_behind || progress.pd.members.iter().any(|other| other.name == member && other.is_behind) {
        return CatchUp::Behind;
    }
    let answer = |id: StoreId| progress.stores.get(&id).filter(|answer| answer.error.is_none());
    let has_leaders = answer(store).is_some_and(|own| {
        own.leaderless == 0 && own.voter_sets.iter().all(|set| answer(set.leader).is_some())
    });
    if has_leaders { CatchUp::Done } else { CatchUp::Unknown }
}

#[cfg(test)]
mod tests {
    use rutile_health::progress::{Behind, StoreProgress};
    use rutile_net::Vitals;

    use super::*;
    use crate::survey::{ProcessStatus, Store};

    /// Nodes at the hosts `n1`, `n2` and so on, whose stores have the same numbers.
    #[derive(Default)]
    struct Nodes {
        survey: Survey,
        progress: Progress,
    }

    fn set(voters: &[u64], leader: u64) -> VoterSet {
        let voters = voters.iter().copied().map(StoreId).collect();
        VoterSet { voters, leader: StoreId(leader), regions: 2, hibernating: 1 }
    }

    impl Nodes {
        /// Creates healthy nodes. Those in `voters` vote in PD and in the regions, which node 1 leads.
        fn new(count: u64, voters: &[u64]) -> Nodes {
            let mut nodes = Nodes::default();
            for id in 1..=count {
                let name = format!("n{id}:1");
                let is_voter = voters.contains(&id);
                for address in [name.clone(), format!("n{id}:2")] {
                    let vitals = Ok(Vitals { process_id: id, ..Vitals::default() });
                    nodes.survey.processes.push(ProcessStatus {
                        name: String::new(),
                        address,
                        vitals,
                        clock_offset_ms: 0,
                    });
                }
                nodes.survey.topology.members.extend(is_voter.then(|| (name.clone(), name.clone())));
                nodes.add_store(id, id);
                let voter_sets = if is_voter { vec![set(voters, 1)] } else { Vec::new() };
                let store_id = StoreId(id);
                nodes
                    .progress
                    .stores
                    .insert(store_id, StoreProgress { store_id, voter_sets, ..StoreProgress::default() });
                let member = MemberProgress { name, node: Some((id, store_id)), is_voter, is_behind: false };
                nodes.progress.pd.members.push(member);
            }
            nodes
        }

        fn add_store(&mut self, id: u64, host: u64) {
            let mut store = Store::default();
            store.store.id = StoreId(id);
            store.store.address = format!("n{host}:2");
            self.survey.topology.stores.push(store);
        }

        fn store(&mut self, id: u64) -> &mut StoreProgress {
            self.progress.stores.get_mut(&StoreId(id)).unwrap()
        }

        fn kill(&mut self, id: u64) {
            self.survey.processes.retain(|process| !process.address.starts_with(&format!("n{id}:")));
            self.progress.stores.remove(&StoreId(id));
            self.progress.pd.members[id as usize - 1].is_behind = true;
        }

        /// Returns the nodes that can be stopped, and checks that there is a finding about any other.
        fn stoppable(&self) -> Vec<u64> {
            let redundancy = Redundancy::new(&self.survey, &self.progress);
            let count = self.progress.pd.members.len();
            let can_stop =
                |id: &u64| redundancy.obstacles(&redundancy.target(&id.to_string()).unwrap()).is_empty();
            let stoppable: Vec<u64> = (1..=count as u64).filter(can_stop).collect();
            let is_reported =
                redundancy.findings().iter().any(|finding| finding.check == checks::NO_REDUNDANCY.name);
            assert_eq!(is_reported, count >= 3 && stoppable.len() < count);
            stoppable
        }

        fn catch_up(&self, id: u64) -> CatchUp {
            catch_up(&self.survey.topology, &self.progress, StoreId(id), &format!("n{id}:1"))
        }
    }

    fn three(change: impl FnOnce(&mut Nodes)) -> Nodes {
        let mut nodes = Nodes::new(3, &[1, 2, 3]);
        change(&mut nodes);
        nodes
    }

    fn lag(store: u64) -> Behind {
        Behind { store_id: StoreId(store), regions: 1, ..Behind::default() }
    }

    #[test]
    fn only_the_broken_node_of_three_can_be_stopped() {
        let healthy = three(|_| ());
        assert_eq!(healthy.stoppable(), [1, 2, 3]);
        assert!(Redundancy::new(&healthy.survey, &healthy.progress).findings().is_empty());
        assert_eq!(three(|nodes| nodes.kill(3)).stoppable(), [3]);
        assert_eq!(three(|nodes| nodes.kill(1)).stoppable(), [1]);
        assert_eq!(three(|nodes| nodes.store(1).behind.push(lag(3))).stoppable(), [3]);
        assert_eq!(three(|nodes| nodes.store(3).leaderless = 1).stoppable(), [3]);
        assert_eq!(three(|nodes| nodes.store(3).voter_sets.clear()).stoppable(), [3]);
        assert_eq!(three(|nodes| nodes.progress.pd.members[2].is_behind = true).stoppable(), [3]);
        let stalled = three(|nodes| {
            for process in &mut nodes.survey.processes[4..] {
                process
                    .vitals
                    .as_mut()
                    .unwrap()
                    .findings
                    .push(checks::DISK_STALLED.finding(Severity::Problem, ""));
            }
        });
        assert_eq!(stalled.stoppable(), [3]);
    }

    #[test]
    fn the_other_voters_must_be_a_connected_majority() {
        let broken_link =
            three(|nodes| nodes.progress.broken_links.push(("n2:1".into(), vec!["n3:2".into()])));
        assert_eq!(broken_link.stoppable(), [2, 3]);
        assert!(three(|nodes| nodes.progress.pd.is_changing = true).stoppable().is_empty());
        assert_eq!(
            three(|nodes| nodes.store(1).voter_sets.push(VoterSet { hibernating: 0, ..set(&[1, 2], 1) }))
                .stoppable(),
            [3]
        );
        assert!(three(|nodes| nodes.progress.stores.clear()).stoppable().is_empty());
        let obsolete = three(|nodes| nodes.store(3).voter_sets.push(set(&[1, 3, 9], 1)));
        assert_eq!(obsolete.stoppable(), [1, 2, 3]);
        assert!(Nodes::new(2, &[1, 2]).stoppable().is_empty());
        assert_eq!(Nodes::new(3, &[1]).stoppable(), [2, 3]);
        let mut five = Nodes::new(5, &[1, 2, 3, 4, 5]);
        five.kill(5);
        assert_eq!(five.stoppable(), [1, 2, 3, 4, 5]);
        five.kill(4);
        assert_eq!(five.stoppable(), [4, 5]);
    }

    #[test]
    fn a_host_names_all_its_processes() {
        let mut nodes = Nodes::new(3, &[1, 2, 3]);
        nodes.survey.topology.stores[2].store.address = "n2:3".into();
        let redundancy = Redundancy::new(&nodes.survey, &nodes.progress);
        assert_eq!(redundancy.target("n2").unwrap().stores, [StoreId(2), StoreId(3)]);
        assert_eq!(redundancy.target("n2:1").unwrap().stores, [StoreId(2)]);
        assert!(redundancy.target("n4").is_none());
    }

    #[test]
    fn only_its_own_lag_holds_a_node_back() {
        assert_eq!(Nodes::new(1, &[1]).catch_up(1), CatchUp::Done);
        assert_eq!(Nodes::new(4, &[1, 2, 3]).catch_up(4), CatchUp::Done, "it has no replicas yet");
        assert_eq!(three(|nodes| nodes.kill(2)).catch_up(3), CatchUp::Done);
        assert_eq!(three(|nodes| nodes.store(1).behind.push(lag(2))).catch_up(3), CatchUp::Done);
        assert_eq!(three(|nodes| nodes.store(1).behind.push(lag(3))).catch_up(3), CatchUp::Behind);
        assert_eq!(three(|nodes| nodes.progress.pd.members[2].is_behind = true).catch_up(3), CatchUp::Behind);
        assert_eq!(three(|nodes| nodes.kill(1)).catch_up(3), CatchUp::Unknown);
        assert_eq!(three(|nodes| nodes.store(3).leaderless = 1).catch_up(3), CatchUp::Unknown);
        let successor = three(|nodes| {
            nodes.add_store(9, 3);
            nodes.store(1).voter_sets.push(set(&[1, 2, 9], 1));
        });
        assert_eq!([2, 3].map(|id| successor.catch_up(id)), [CatchUp::Done, CatchUp::Behind]);
    }
}
