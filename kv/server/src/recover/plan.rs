//! The choice of one successor for each key, as a pure function of the survivors' reports.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use rutile_proto::ids::{PeerId, RegionId, StoreId, Timestamp};
use rutile_proto::{key, metapb};
use serde::{Deserialize, Serialize};

use super::report::{LogPosition, Replica, StoreReport};

/// Margin added to the epoch version, to exceed any that the lost peers reached without the survivors.
const VERSION_MARGIN: u64 = 1 << 20;
/// The start of the first range, and the end of the last.
const UNBOUNDED: &[u8] = &[];

/// The possible data loss of a range, from least to most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Loss {
    /// The successor has every acknowledged write.
    None,
    /// The successor has every acknowledged write, but also locks whose primary key may have lost its commit.
    Transactions,
    /// Writes may have been acknowledged that only the lost replicas had.
    RecentWrites,
    /// The successor and all its copies have also lost keys to damaged files.
    DamagedKeys,
    /// No survivor has the range.
    All,
}

/// A key range that becomes a new region.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlannedRange {
    /// The first key, in PD form.
    pub start: Vec<u8>,
    /// The key after the last, in PD form, or empty if the range is unbounded.
    pub end: Vec<u8>,
    pub region_id: RegionId,
    /// The voters: the successor, followed by the replicas that provably hold the same data.
    pub peers: Vec<(StoreId, PeerId)>,
    /// The old region whose data the peers keep, or `None` if the range starts empty.
    pub source: Option<RegionId>,
    pub loss: Loss,
    /// The successor's newest commit, or zero if it is unknown.
    pub newest_commit: Timestamp,
}

/// The regions of a new timeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plan {
    /// The cluster's former IDs, followed by its new ID.
    pub cluster_ids: Vec<u64>,
    /// The smallest ID of a new region or peer.
    pub(super) first_id: u64,
    /// The largest ID of a new region or peer.
    pub last_id: u64,
    /// The epoch version of the new regions.
    version: u64,
    /// The ranges in key order, which cover all keys.
    pub ranges: Vec<PlannedRange>,
    /// The reports that the plan was made from.
    pub reports: Vec<StoreReport>,
}

/// A replica and its store.
#[derive(Clone, Copy)]
struct Survivor<'a> {
    store: &'a StoreReport,
    replica: &'a Replica,
}

impl Survivor<'_> {
    /// Returns the order of preference among the replicas that hold a key. The version comes before the log,
    /// because the logs of different regions cannot be compared, and a higher version has a split or merge
    /// that a lower one lacks.
    fn rank(&self) -> (u64, LogPosition, bool, Reverse<StoreId>) {
        (self.replica.version, self.replica.usable(), !self.replica.has_gap, Reverse(self.store.store_id))
    }

    /// Returns whether this replica is on another store than the successor, and holds the same data.
    /// Different recoveries can give a region the same ID and log, so the timelines must be equal too.
    fn is_copy_of(&self, successor: &Survivor<'_>) -> bool {
        self.store.store_id != successor.store.store_id
            && self.store.cluster_ids == successor.store.cluster_ids
            && self.replica.agrees_with(successor.replica)
    }
}

impl Plan {
    /// Plans the recovery of the stores that `reports` describe. `known_ids` are the cluster's IDs according
    /// to PD, with the current one last. The new regions and peers are numbered from `first_id`.
    #[must_use]
    pub fn new(reports: Vec<StoreReport>, known_ids: &[u64], new_cluster_id: u64, first_id: u64) -> Plan {
        let is_one_timeline = reports.iter().all(|store| store.cluster_ids.last() == known_ids.last());
        let mut last_id = first_id - 1;
        let ranges = plan_ranges(&reports, is_one_timeline, || {
            last_id += 1;
            last_id
        });
        let mut cluster_ids = known_ids.to_vec();
        for id in reports.iter().flat_map(|store| &store.cluster_ids) {
            if !cluster_ids.contains(id) {
                cluster_ids.push(*id);
            }
        }
        cluster_ids.push(new_cluster_id);
        let versions = reports.iter().flat_map(|store| &store.replicas).map(|replica| replica.version);
        let version = versions.max().unwrap_or(0) + VERSION_MARGIN;
        Plan { cluster_ids, first_id, last_id, version, ranges, reports }
    }

    /// Returns the cluster's new ID.
    #[must_use]
    pub fn cluster_id(&self) -> u64 {
        self.cluster_ids.last().copied().unwrap_or(0)
    }

    /// Returns the newest commit that was found on a successor, or zero.
    #[must_use]
    pub fn newest_commit(&self) -> Timestamp {
        self.ranges.iter().map(|range| range.newest_commit).max().unwrap_or_default()
    }

    /// Returns the ranges that overlap `[start, end)`, which is in PD form and not empty. An empty `end` is
    /// unbounded.
    #[must_use]
    pub fn overlapping(&self, start: &[u8], end: &[u8]) -> &[PlannedRange] {
        let first = self.ranges.partition_point(|range| range.start.as_slice() <= start).saturating_sub(1);
        let rest = &self.ranges[first..];
        &rest[..rest.partition_point(|range| end.is_empty() || range.start.as_slice() < end)]
    }

    /// Returns the region that a range becomes.
    #[must_use]
    pub fn region(&self, range: &PlannedRange) -> metapb::Region {
        let voter = |(store_id, id): &(StoreId, PeerId)| metapb::Peer {
            id: id.get(),
            store_id: store_id.get(),
            ..Default::default()
        };
        metapb::Region {
            id: range.region_id.get(),
            start_key: range.start.clone().into(),
            end_key: range.end.clone().into(),
            region_epoch: Some(metapb::RegionEpoch { conf_ver: 1, version: self.version }),
            peers: range.peers.iter().map(voter).collect(),
            ..Default::default()
        }
    }
}

fn plan_ranges(
    reports: &[StoreReport],
    is_one_timeline: bool,
    mut next_id: impl FnMut() -> u64,
) -> Vec<PlannedRange> {
    let mut survivors = Vec::new();
    for store in reports {
        survivors.extend(store.replicas.iter().map(|replica| Survivor { store, replica }));
    }
    let mut by_region: BTreeMap<RegionId, Vec<Survivor<'_>>> = BTreeMap::new();
    for survivor in &survivors {
        by_region.entry(survivor.replica.region_id).or_default().push(*survivor);
    }
    let first_store = reports.iter().map(|store| store.store_id).min().unwrap_or_default();
    let starts = choose_successors(&survivors);
    let ends = starts.iter().skip(1).map(|(next, _)| *next).chain([UNBOUNDED]);
    let mut ranges = Vec::new();
    for (&(start, successor), end) in starts.iter().zip(ends) {
        let successor = successor.map(|index| survivors[index]);
        let (stores, loss) = match successor {
            None => (vec![first_store], Loss::All),
            Some(successor) => {
                let replica = successor.replica;
                let peers = &by_region[&successor.replica.region_id];
                let copies = peers.iter().filter(|peer| peer.is_copy_of(&successor));
                let is_damaged = replica.has_gap && copies.clone().all(|copy| copy.replica.has_gap);
                let mut stores = vec![successor.store.store_id];
                stores.extend(copies.map(|copy| copy.store.store_id));
                let is_whole = replica.start == start && replica.end == end;
                let is_complete = is_one_timeline && is_whole && has_all_writes(replica, peers);
                let loss = match (is_complete, replica.has_locks) {
                    _ if is_damaged => Loss::DamagedKeys,
                    (false, _) => Loss::RecentWrites,
                    (true, true) => Loss::Transactions,
                    (true, false) => Loss::None,
                };
                (stores, loss)
            }
        };
        ranges.push(PlannedRange {
            start: start.to_vec(),
            end: end.to_vec(),
            region_id: RegionId(next_id()),
            peers: stores.into_iter().map(|store_id| (store_id, PeerId(next_id()))).collect(),
            source: successor.map(|successor| successor.replica.region_id),
            loss,
            newest_commit: successor.map_or(Timestamp::ZERO, |successor| successor.replica.newest_commit),
        });
    }
    // Locks are harmless if every primary key has all its writes.
    if ranges.iter().all(|range| range.loss <= Loss::Transactions) {
        for range in &mut ranges {
            range.loss = Loss::None;
        }
    }
    ranges
}

/// Cuts the key space where the best replica changes. Returns the start of each piece, with that replica's
/// index.
fn choose_successors<'a>(survivors: &[Survivor<'a>]) -> Vec<(&'a [u8], Option<usize>)> {
    let mut bounds: BTreeSet<&'a [u8]> = BTreeSet::from([UNBOUNDED]);
    for survivor in survivors {
        bounds.extend([survivor.replica.start.as_slice(), survivor.replica.end.as_slice()]);
    }
    let mut pieces: Vec<(&'a [u8], Option<usize>)> = bounds.into_iter().map(|start| (start, None)).collect();
    for (index, survivor) in survivors.iter().enumerate() {
        let Replica { start, end, .. } = survivor.replica;
        let first = pieces.partition_point(|(bound, _)| *bound < start.as_slice());
        for (_, best) in pieces[first..].iter_mut().take_while(|(bound, _)| key::in_range(bound, start, end))
        {
            if best.is_none_or(|best| survivors[best].rank() < survivor.rank()) {
                *best = Some(index);
            }
        }
    }
    pieces.dedup_by_key(|(_, best)| *best);
    pieces
}

/// Returns whether a replica provably has every committed entry of its region: each quorum includes one of
/// the surviving `peers` that is neither fenced nor an old copy, and none of their logs is more up to date.
fn has_all_writes(replica: &Replica, peers: &[Survivor<'_>]) -> bool {
    let meets_every_quorum = |voters: &Vec<PeerId>| {
        let intact = peers.iter().filter(|peer| !peer.store.is_outdated && !peer.replica.is_fenced);
        intact.filter(|peer| voters.contains(&peer.replica.peer_id)).count() * 2 >= voters.len()
    };
    !replica.is_changing
        && replica.voters.iter().any(meets_every_quorum)
        && peers.iter().all(|peer| peer.replica.last <= replica.usable())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(term: u64, index: u64) -> LogPosition {
        LogPosition { term, index }
    }

    /// Returns a replica whose last entry is a write. The voters are the peers 1, 2 and 3.
    fn replica(region: u64, version: u64, (start, end): (&str, &str), last: LogPosition) -> Replica {
        let voters = vec![PeerId(1), PeerId(2), PeerId(3)];
        Replica {
            region_id: RegionId(region),
            version,
            start: start.into(),
            end: end.into(),
            voters: [voters.clone(), voters],
            last,
            positions: vec![last],
            ..Replica::default()
        }
    }

    fn whole(last: LogPosition) -> Replica {
        replica(1, 1, ("", ""), last)
    }

    /// Returns the reports of the stores 1, 2 and so on. The ID of each peer is that of its store.
    fn reports(stores: &[&[Replica]]) -> Vec<StoreReport> {
        let report = |(id, replicas): (u64, &&[Replica])| StoreReport {
            store_id: StoreId(id),
            cluster_ids: vec![7],
            last_id: 50,
            is_outdated: false,
            replicas: replicas
                .iter()
                .map(|replica| Replica { peer_id: PeerId(id), ..replica.clone() })
                .collect(),
        };
        (1..).zip(stores).map(report).collect()
    }

    /// Checks that a plan covers all keys with distinct IDs, and describes its ranges.
    fn describe(plan: &Plan) -> Vec<String> {
        let ranges = &plan.ranges;
        assert!(ranges[0].start.is_empty() && ranges[ranges.len() - 1].end.is_empty());
        assert!(ranges.windows(2).all(|pair| pair[0].end == pair[1].start && pair[0].start < pair[0].end));
        let mut ids = Vec::new();
        let mut lines = Vec::new();
        for range in ranges {
            ids.push(range.region_id.get());
            ids.extend(range.peers.iter().map(|(_, id)| id.get()));
            let stores: Vec<StoreId> = range.peers.iter().map(|(store_id, _)| *store_id).collect();
            lines.push(format!("{}.. {stores:?} {:?}", String::from_utf8_lossy(&range.start), range.loss));
        }
        assert!(ids.into_iter().eq(plan.first_id..=plan.last_id));
        lines
    }

    fn planned(stores: &[&[Replica]]) -> Vec<String> {
        describe(&Plan::new(reports(stores), &[7], 8, 100))
    }

    #[test]
    fn successor_has_the_highest_last_term_and_then_index() {
        assert_eq!(planned(&[&[whole(at(6, 90))], &[whole(at(7, 20))]]), [".. [2] None"]);
        assert_eq!(planned(&[&[whole(at(7, 20))], &[whole(at(7, 21))]]), [".. [2] None"]);
        assert_eq!(planned(&[&[whole(at(7, 20))], &[whole(at(7, 20))]]), [".. [1, 2] None"]);
    }

    #[test]
    fn higher_version_wins_across_splits_and_merges() {
        let child = replica(2, 2, ("", "m"), at(5, 5));
        assert_eq!(
            planned(&[&[whole(at(9, 90))], &[child]]),
            [".. [2] RecentWrites", "m.. [1] RecentWrites"]
        );
        let parents = [replica(1, 3, ("", "m"), at(9, 90)), replica(2, 2, ("m", ""), at(6, 10))];
        assert_eq!(planned(&[&parents, &[replica(2, 4, ("", ""), at(6, 11))]]), [".. [2] None"]);
    }

    #[test]
    fn keys_without_a_replica_start_empty_on_the_first_store() {
        let plan = Plan::new(reports(&[&[], &[replica(1, 1, ("d", "m"), at(6, 10))]]), &[7], 8, 100);
        assert_eq!(describe(&plan), [".. [1] All", "d.. [2] RecentWrites", "m.. [1] All"]);
        let count = |start: &str, end: &str| plan.overlapping(start.as_bytes(), end.as_bytes()).len();
        assert_eq!([count("", ""), count("d", "m"), count("c", "e"), count("z", "")], [3, 1, 2, 1]);
    }

    #[test]
    fn copies_may_differ_only_by_entries_without_data() {
        let elected = Replica { positions: vec![at(7, 11), at(6, 10)], ..whole(at(7, 11)) };
        assert_eq!(planned(&[&[whole(at(6, 10))], &[elected], &[whole(at(6, 9))]]), [".. [2, 1] None"]);
    }

    #[test]
    fn stores_of_different_timelines_are_neither_copies_nor_complete() {
        let mut stores = reports(&[&[whole(at(5, 5))], &[whole(at(5, 5))]]);
        stores[1].cluster_ids.push(9);
        let plan = Plan::new(stores, &[7], 8, 100);
        assert_eq!(describe(&plan), [".. [1] RecentWrites"]);
        assert_eq!(plan.cluster_ids, [7, 9, 8]);
    }

    #[test]
    fn nothing_is_lost_only_if_every_quorum_had_a_survivor() {
        let loss = |replica: Replica, survivors: usize| {
            let replicas = [replica];
            Plan::new(reports(&vec![&replicas[..]; survivors]), &[7], 8, 100).ranges[0].loss
        };
        let voters = |incoming: &[u64], outgoing: &[u64]| Replica {
            voters: [incoming, outgoing].map(|ids| ids.iter().copied().map(PeerId).collect()),
            ..whole(at(6, 10))
        };
        assert_eq!(loss(whole(at(6, 10)), 2), Loss::None);
        assert_eq!(loss(whole(at(6, 10)), 1), Loss::RecentWrites);
        assert_eq!(loss(voters(&[1], &[1]), 1), Loss::None);
        assert_eq!(loss(voters(&[1, 2, 3, 4], &[1, 2, 3, 4]), 2), Loss::None);
        assert_eq!(loss(voters(&[1, 3, 4], &[1, 2, 3]), 2), Loss::None);
        assert_eq!(loss(voters(&[1, 3, 4], &[1, 3, 5]), 2), Loss::RecentWrites, "peer 2 is a learner");
        assert_eq!(loss(Replica { last: at(6, 11), ..whole(at(6, 10)) }, 3), Loss::RecentWrites);
        assert_eq!(loss(Replica { is_changing: true, ..whole(at(6, 10)) }, 3), Loss::RecentWrites);
    }

    #[test]
    fn old_copy_can_be_a_successor_but_proves_nothing() {
        let mut stores = reports(&[&[whole(at(6, 10))], &[whole(at(6, 11))]]);
        stores[1].is_outdated = true;
        assert_eq!(describe(&Plan::new(stores, &[7], 8, 100)), [".. [2] RecentWrites"]);
    }

    #[test]
    fn fenced_replica_can_be_a_successor_but_proves_nothing() {
        let fenced = |last: LogPosition| Replica { is_fenced: true, ..whole(last) };
        assert_eq!(planned(&[&[whole(at(6, 9))], &[fenced(at(6, 10))]]), [".. [2] RecentWrites"]);
        assert_eq!(planned(&[&[fenced(at(6, 8))], &[whole(at(6, 9))], &[whole(at(6, 10))]]), [".. [3] None"]);
    }

    #[test]
    fn damaged_replica_is_the_last_choice_and_its_loss_is_reported() {
        let damaged = |last: LogPosition| Replica { has_gap: true, ..whole(last) };
        assert_eq!(planned(&[&[damaged(at(6, 10))], &[whole(at(6, 10))]]), [".. [2, 1] None"]);
        assert_eq!(planned(&[&[damaged(at(6, 11))], &[whole(at(6, 10))]]), [".. [1] DamagedKeys"]);
    }

    #[test]
    fn locks_matter_only_if_another_range_has_a_loss() {
        let locked = Replica { has_locks: true, ..replica(1, 2, ("", "m"), at(6, 10)) };
        let both = [locked, replica(2, 2, ("m", ""), at(6, 10))];
        assert_eq!(planned(&[&both, &both]), [".. [1, 2] None", "m.. [1, 2] None"]);
        assert_eq!(planned(&[&both, &both[..1]]), [".. [1, 2] Transactions", "m.. [1] RecentWrites"]);
    }
}
