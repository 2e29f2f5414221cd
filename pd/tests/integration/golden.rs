//! Golden tests of each checker's and scheduler's proposals for small clusters, in `golden/<scheduler>.txt`.
//!
//! A case consists of a comment, stores and regions, `----`, and the expected proposals.
//! `UPDATE_GOLDENFILES=1` regenerates the expected output.
//!
//! ```text
//! set max-replicas 5
//! store 1 zone=a host=h1 [silent 40] [offline] [full] [free 500] [busy] [adding 8]
//! store 2 [damaged 1] [fenced 2] [blocked 3]
//! region 2 m.. 1L 2 3 [candidates p:25 s:50] [by-load] [split 200] [cooled 130] [earlier 1000]
//! region 1 a..m 1L 2 3l 4^ 5v [down 3] [pending 2] [size 64] [written 1000] [read 1000] [young]
//! preferred 1 [requested] [unready]
//! ```
//!
//! `candidates` are split keys, each with the percentage of the load before it. `by-load` marks a region's
//! start as made by a split by load. `split` and `cooled` are the times since its split and since the last
//! report of its load. `earlier` is the load in the report before that, if it differed.
//!
//! A peer is written as its store id. `L` marks the leader, `l` a learner, and `^` and `v` incoming and
//! demoting voters in a joint state. Sizes are in MiB, rates in tens per second and times in seconds. A disk
//! has 10 GiB, and a `full` one is just below the low-space threshold. `preferred` names the store on which
//! the leaders are gathered. `damaged`, `fenced` and `blocked` name a region whose peer the store reports as
//! broken; a `blocked` one is fenced and must wait.

use std::path::Path;
use std::sync::Arc;

use rutile_pd::cluster::heat::RegionHeat;
use rutile_pd::cluster::region_tree::{RegionInfo, RegionTree};
use rutile_pd::cluster::stores::Stores;
use rutile_pd::schedule::config::ScheduleConfig;
use rutile_pd::schedule::locality::homes::Homes;
use rutile_pd::schedule::locality::{gather, load};
use rutile_pd::schedule::preferred_node::LeaderPreferences;
use rutile_pd::schedule::proposal::Proposal;
use rutile_pd::schedule::scatter::{self, ScatterGroup};
use rutile_pd::schedule::view::{ClusterView, Influence};
use rutile_pd::schedule::{balance_leader, balance_region, merge_checker, replica_checker};
use rutile_proto::ids::StoreId;
use rutile_proto::metapb::{Peer, PeerRole, Region, RegionEpoch, Store, StoreLabel, StoreState};
use rutile_proto::pdpb::{BrokenPeer, PeerStats, RegionLoad, SplitCandidate, StoreStats};

const NOW_MS: u64 = 100_000_000;

#[derive(Default)]
struct Case {
    config: ScheduleConfig,
    stores: Stores,
    regions: RegionTree,
    influence: Influence,
    preferences: LeaderPreferences,
}

/// Parses the `[name value]` options of a line.
fn options(line: &str) -> Vec<(&str, &str)> {
    let parts = line.split('[').skip(1).filter_map(|part| part.split(']').next());
    parts.map(|part| part.split_once(' ').unwrap_or((part, ""))).collect()
}

fn split_candidate(word: &str) -> SplitCandidate {
    let (key, percent) = word.split_once(':').unwrap();
    let position = percent.parse::<f64>().unwrap() / 100.0;
    SplitCandidate { key: key.to_owned().into(), position, ..Default::default() }
}

impl Case {
    fn parse(text: &str) -> Self {
        let mut case = Case::default();
        for line in text.lines().filter(|line| !line.starts_with('#') && !line.trim().is_empty()) {
            let words: Vec<&str> = line.split('[').next().unwrap().split_whitespace().collect();
            match words[0] {
                "set" => case.config = case.config.with_setting(words[1], words[2]).unwrap(),
                "store" => case.store(&words[1..], &options(line)),
                "region" => case.region(&words[1..], &options(line)),
                "preferred" => case.preferred(words[1], &options(line)),
                other => panic!("\"{other}\" in a golden file"),
            }
        }
        case
    }

    fn store(&mut self, words: &[&str], options: &[(&str, &str)]) {
        let id: u64 = words[0].parse().unwrap();
        let labels = words[1..].iter().map(|word| {
            let (key, value) = word.split_once('=').unwrap();
            StoreLabel { key: key.into(), value: value.into() }
        });
        let mut store =
            Store { id, address: format!("s{id}"), labels: labels.collect(), ..Default::default() };
        let mut stats =
            StoreStats { store_id: id, capacity: 10 << 30, available: 5 << 30, ..Default::default() };
        let mut last_seen_ms = NOW_MS;
        for (name, value) in options {
            match *name {
                "offline" => store.state = StoreState::Offline as i32,
                "full" => stats.available = 1000 << 20,
                "free" => stats.available = value.parse::<u64>().unwrap() << 20,
                "busy" => stats.is_busy = true,
                "damaged" | "fenced" | "blocked" => {
                    let region_id: u64 = value.parse().unwrap();
                    stats.broken_peers.push(BrokenPeer {
                        region_id,
                        peer_id: region_id * 100 + id,
                        is_fenced: *name != "damaged",
                        must_wait: *name == "blocked",
                    });
                }
                "adding" => {
                    self.influence.stores.entry(StoreId(id)).or_default().adding = value.parse().unwrap();
                }
                "silent" => last_seen_ms -= value.parse::<u64>().unwrap() * 1000,
                other => panic!("store [{other}]"),
            }
        }
        self.stores.put(store, last_seen_ms);
        self.stores.heartbeat(stats, last_seen_ms);
    }

    fn region(&mut self, words: &[&str], options: &[(&str, &str)]) {
        let id: u64 = words[0].parse().unwrap();
        let (start, end) = words[1].split_once("..").unwrap();
        let mut region = RegionInfo { meta_changed_ms: 1, ..Default::default() };
        region.meta = Region {
            id,
            start_key: start.to_owned().into(),
            end_key: end.to_owned().into(),
            region_epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            ..Default::default()
        };
        for word in &words[2..] {
            let store_id = word.trim_end_matches(['L', 'l', '^', 'v']).parse().unwrap();
            let role = match word.chars().last().unwrap() {
                'l' => PeerRole::Learner,
                '^' => PeerRole::IncomingVoter,
                'v' => PeerRole::DemotingVoter,
                _ => PeerRole::Voter,
            };
            let peer = Peer { id: id * 100 + store_id, store_id, role: role as i32, is_witness: false };
            region.meta.peers.push(peer);
            if word.ends_with('L') {
                region.leader = Some(peer);
            }
        }
        let peer_on = |text: &str| {
            let store_id: u64 = text.parse().unwrap();
            *region.meta.peers.iter().find(|peer| peer.store_id == store_id).unwrap()
        };
        let down_seconds = self.config.max_store_down_time.0.as_secs();
        let mut down = Vec::new();
        let mut pending = Vec::new();
        let mut load = RegionLoad { window_ms: 5000, ..Default::default() };
        let mut earlier = None;
        let mut reported_ms = None;
        for (name, value) in options {
            match *name {
                "down" => down.push(PeerStats { peer: Some(peer_on(value)), down_seconds }),
                "pending" => pending.push(peer_on(value)),
                "size" => region.approximate_size_bytes = value.parse::<u64>().unwrap() << 20,
                "written" => load.writes = value.parse::<u64>().unwrap() * 10,
                "read" => load.reads = value.parse::<u64>().unwrap() * 10,
                "candidates" => load.split_candidates = value.split(' ').map(split_candidate).collect(),
                "by-load" => self.regions.add_load_bounds(std::slice::from_ref(&region.meta.start_key)),
                "split" => region.split_ms = NOW_MS - value.parse::<u64>().unwrap() * 1000,
                "cooled" => reported_ms = Some(NOW_MS - value.parse::<u64>().unwrap() * 1000),
                "earlier" => earlier = Some(value.parse::<u64>().unwrap() * 10),
                "young" => region.split_ms = NOW_MS,
                other => panic!("region [{other}]"),
            }
        }
        region.flow.read_bytes_per_s = load.reads;
        region.flow.written_bytes_per_s = load.writes;
        region.heat.reported_ms = reported_ms.unwrap_or(0);
        if load.leader_load() > 0 {
            let last_loads = [earlier.unwrap_or(load.leader_load()), load.leader_load()];
            let reported_ms = reported_ms.unwrap_or(NOW_MS);
            region.heat = RegionHeat { load: Some(Arc::new(load)), last_loads, reports: 2, reported_ms };
        }
        region.down_peers = down;
        region.pending_peers = pending;
        self.regions.update(region);
    }

    fn preferred(&mut self, store: &str, options: &[(&str, &str)]) {
        self.preferences = LeaderPreferences {
            store: Some(StoreId(store.parse().unwrap())),
            is_ready: !options.contains(&("unready", "")),
            moves_replicas: options.contains(&("requested", "")),
        };
    }

    fn propose(&self, scheduler: &str) -> Vec<Proposal> {
        let view = ClusterView::new(&self.regions, &self.stores, &self.config, &self.influence, NOW_MS);
        let homes = Homes { preferred: self.preferences, ..Homes::default() };
        let by_load = || load::schedule(&view, &homes, &Default::default(), |_| None, 8).proposals;
        let regions = || self.regions.iter();
        match scheduler {
            "replica_checker" => regions().filter_map(|r| replica_checker::check(&view, r)).collect(),
            "merge_checker" => {
                regions().filter_map(|r| merge_checker::check(&view, &homes, r, &[0])).collect()
            }
            "balance_region" => balance_region::schedule(&view, &homes, 0, 8),
            "balance_leader" => balance_leader::schedule(&view, &homes, 0, 8),
            "hot_region" => by_load(),
            "affinity" => {
                let mut proposals =
                    gather::schedule(&view, &homes, 0, gather::Limits { transfers: 8, moves: 8 });
                proposals.extend(balance_leader::schedule(&view, &homes, 0, 8));
                proposals.extend(by_load());
                proposals
            }
            "scatter" => {
                let mut group = ScatterGroup::default();
                regions().filter_map(|region| scatter::scatter(&view, region, &mut group)).collect()
            }
            other => panic!("no scheduler {other}"),
        }
    }
}

fn check(scheduler: &str) {
    let manifest_dir = std::env::var("CARGO_MANIFEST_DIR").expect("cargo runs the tests");
    let path = Path::new(&manifest_dir).join(format!("tests/golden/{scheduler}.txt"));
    let text = std::fs::read_to_string(&path).unwrap();
    let mut actual = String::new();
    for case in text.split("\n\n").filter(|case| !case.trim().is_empty()) {
        let input = case.split("----").next().unwrap().trim_end();
        actual.push_str(input.trim_start());
        actual.push_str("\n----\n");
        let proposals = Case::parse(input).propose(scheduler);
        if proposals.is_empty() {
            actual.push_str("nothing\n");
        }
        for proposal in proposals {
            actual.push_str(&format!("{proposal}\n"));
        }
        actual.push('\n');
    }
    let mut mint = goldenfile::Mint::new(path.parent().unwrap());
    std::fs::write(mint.new_goldenpath(path.file_name().unwrap()).unwrap(), actual).unwrap();
}

macro_rules! golden {
    ($($scheduler:ident)*) => {
        $(
            #[test]
            fn $scheduler() {
                check(stringify!($scheduler));
            }
        )*
    };
}

golden!(replica_checker merge_checker balance_region balance_leader hot_region affinity scatter);
