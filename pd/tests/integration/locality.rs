//! The locality scheduler in the [simulated cluster](super::simulation), with databases and their clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_base::units::ReadableDuration;
use rutile_pd::cluster::heat::RegionHeat;
use rutile_pd::cluster::region_tree::RegionInfo;
use rutile_pd::schedule::config::{BALANCE_REGION, HOT_REGION, LEADER_AFFINITY, ScheduleConfig};
use rutile_pd::schedule::demand::Usage;
use rutile_pd::schedule::locality::groups::{GroupId, PartitionNumber, PlacementGroups, table_start};
use rutile_pd::schedule::locality::homes::Home;
use rutile_pd::schedule::locality::{DatabaseUsage, Locality};
use rutile_pd::schedule::preferred_node::LeaderPreferences;
use rutile_pd::schedule::view::Placement;
use rutile_proto::ids::StoreId;
use rutile_proto::metapb::StoreState;

use super::simulation::{SimCluster, steady_writes};

/// A cluster whose tables have the ids 0, 1, and so on.
struct Site {
    cluster: SimCluster,
    /// The group of each table.
    tables: Vec<GroupId>,
}

fn databases(ids: &[i64]) -> Vec<GroupId> {
    ids.iter().copied().map(GroupId::of_database).collect()
}

fn inside(table: i64) -> Bytes {
    [&table_start(table)[..], b"r"].concat().into()
}

impl Site {
    /// Starts with all tables in one region.
    fn unsplit(stores: u64, tables: Vec<GroupId>) -> Site {
        let mut site = Site { cluster: SimCluster::new(stores, 1, ScheduleConfig::default()), tables };
        site.publish_groups();
        site
    }

    /// Gives each table two regions, and lets the balancers scatter them while the groups are paused.
    fn scattered(stores: u64, tables: Vec<GroupId>) -> Site {
        let mut site = Site::unsplit(stores, tables);
        let keys: Vec<Bytes> =
            site.table_ids().flat_map(|table| [table_start(table), inside(table)]).collect();
        site.cluster.split(1, &keys);
        site.cluster.config.paused_schedulers.insert(LEADER_AFFINITY.into());
        site.cluster.run_until_idle();
        site.cluster.config.paused_schedulers.clear();
        site
    }

    fn table_ids(&self) -> std::ops::Range<i64> {
        0..self.tables.len() as i64
    }

    fn tables_of(&self, group: GroupId) -> Vec<i64> {
        self.table_ids().filter(|table| group.includes(self.tables[*table as usize])).collect()
    }

    fn publish_groups(&mut self) {
        let tables = self.table_ids().zip(self.tables.iter().copied()).collect();
        self.cluster.locality.set_groups(Arc::new(PlacementGroups::new([], tables)));
    }

    fn replace_pd_leader(&mut self) {
        let old = &self.cluster.locality;
        self.cluster.locality =
            Locality::new(old.homes().records.clone(), old.nodes().clone(), self.cluster.now_ms);
        self.run(3);
        self.publish_groups();
    }

    /// Adds eight clients of a group on a node, which run `statement_rate` statements on each of its tables.
    fn add_clients(&mut self, store: u64, group: GroupId, statement_rate: u64) {
        let usage = Usage { statement_rate, busy_connections: 8 };
        let tables: Vec<(i64, Usage)> =
            self.tables_of(group).into_iter().map(|table| (table, usage)).collect();
        let usage = Usage { statement_rate: statement_rate * tables.len() as u64, ..usage };
        self.cluster.usage.entry(store).or_default().push(DatabaseUsage {
            database: group.database,
            usage,
            tables,
        });
    }

    fn add_round_robin_clients(&mut self, group: GroupId) {
        // The clients beside the leaders are much faster.
        let home = self.home(group.parent()).store.get();
        for store in 1..=self.cluster.stores.iter().count() as u64 {
            self.add_clients(store, group, if store == home { 5_000 } else { 100 });
        }
    }

    fn regions_of(&mut self, group: GroupId) -> Vec<&mut RegionInfo> {
        let tables = self.tables_of(group);
        let overlaps = |region: &&mut RegionInfo| {
            let (start, end) = (&region.meta.start_key, &region.meta.end_key);
            tables.iter().any(|table| {
                *start < table_start(table + 1) && (end.is_empty() || *end > table_start(*table))
            })
        };
        self.cluster.regions.values_mut().filter(overlaps).collect()
    }

    fn set_heat(&mut self, group: GroupId, heat: &RegionHeat) {
        for region in self.regions_of(group) {
            region.heat = heat.clone();
        }
    }

    fn run(&mut self, seconds: u64) {
        for seed in 0..seconds {
            self.cluster.tick(seed);
        }
    }

    fn home(&self, group: GroupId) -> Home {
        self.cluster.locality.homes().records[&group]
    }

    /// Returns the different leaders and stores of a group's regions.
    fn placements(&mut self, group: GroupId) -> BTreeSet<(StoreId, BTreeSet<StoreId>)> {
        let placements = self.regions_of(group).into_iter().map(|region| Placement::of(region));
        placements.map(|placement| (placement.leader, placement.stores)).collect()
    }

    /// Asserts that a group's regions share their stores and their leader, and returns that.
    #[track_caller]
    fn only_leader(&mut self, group: GroupId) -> u64 {
        let placements = Vec::from_iter(self.placements(group));
        assert_eq!(placements.len(), 1, "{group} is on {placements:?}");
        placements[0].0.get()
    }
}

/// Each seed draws the tables, and then several rounds of clients, node failures and elections of PD.
#[test]
fn databases_come_to_rest_together_and_near_their_clients() {
    for seed in 0..40 {
        println!("seed {seed}");
        let mut rng = StdRng::seed_from_u64(seed);
        let stores = rng.random_range(3..=6);
        let tables: Vec<GroupId> = (0..12).map(|_| GroupId::of_database(rng.random_range(0..5))).collect();
        let groups: BTreeSet<GroupId> = tables.iter().copied().collect();
        let mut site = Site::scattered(stores, tables);
        for _ in 0..3 {
            site.cluster.usage.clear();
            let mut pinned = Vec::new();
            for group in groups.iter().copied() {
                let store = rng.random_range(1..=stores);
                match rng.random_range(0..3) {
                    0 => site.add_round_robin_clients(group),
                    1 => {
                        site.add_clients(store, group, 200);
                        pinned.push((group, store));
                    }
                    _ => {}
                }
            }
            site.run(rng.random_range(0..20));
            if rng.random() {
                site.replace_pd_leader();
            }
            if rng.random() {
                let store = rng.random_range(1..=stores);
                site.cluster.dead.insert(store);
                site.run(30);
                assert!(groups.iter().all(|group| site.home(*group).store.get() != store));
                site.cluster.dead.clear();
            }
            site.run(150);
            site.cluster.run_until_idle();
            for group in groups.iter().copied() {
                assert_eq!(site.only_leader(group), site.home(group).store.get());
                assert_eq!(site.home(group).is_near_clients, pinned.iter().any(|(other, _)| *other == group));
            }
            assert!(pinned.iter().all(|(group, store)| site.home(*group).store.get() == *store));
        }
    }
}

#[test]
fn round_robin_clients_and_elections_move_nothing() {
    let groups = databases(&[0, 1, 2, 3, 4, 5]);
    let mut site = Site::scattered(6, groups.repeat(2));
    site.cluster.run_until_idle();
    let homes = site.cluster.locality.homes().records.clone();
    assert_eq!(homes.values().map(|home| home.store).collect::<BTreeSet<_>>().len(), 6);
    let operators = site.cluster.operators;
    for group in groups {
        site.add_round_robin_clients(group);
    }
    site.run(100);
    site.replace_pd_leader();
    site.run(100);
    assert_eq!((&site.cluster.locality.homes().records, site.cluster.operators), (&homes, operators));
}

#[test]
fn shared_region_is_split_only_between_databases_with_different_clients() {
    let groups = databases(&Vec::from_iter(0..100));
    let mut site = Site::unsplit(3, groups.clone());
    site.cluster.run_until_idle();
    assert_eq!(site.cluster.operators, 0);
    site.add_clients(2, groups[10], 200);
    site.add_clients(2, groups[20], 200);
    site.cluster.run_until_idle();
    assert_eq!((site.cluster.regions.len(), site.only_leader(groups[10])), (1, 2));
    site.add_clients(3, groups[70], 200);
    site.cluster.run_until_idle();
    assert_eq!(site.cluster.regions.len(), 2);
    assert_eq!([20, 70].map(|database| site.only_leader(groups[database])), [2, 3]);
}

#[test]
fn small_regions_merge_but_not_across_homes_with_clients() {
    for stores in 3..=6 {
        let groups = databases(&[0, 1, 2]);
        let mut site = Site::scattered(stores, groups.repeat(2));
        site.add_clients(1, groups[0], 200);
        site.add_clients(2, groups[1], 200);
        site.cluster.config.split_merge_interval = ReadableDuration::ms(1_000);
        site.cluster.run_until_idle();
        assert!(site.cluster.regions.len() <= 7, "{}", site.cluster.regions.len());
        assert_eq!([0, 1].map(|database| site.only_leader(groups[database])), [1, 2]);
    }
}

#[test]
fn large_region_is_split_between_databases() {
    let mut site = Site::unsplit(3, databases(&[0, 1, 0, 2, 2]));
    site.cluster.regions.get_mut(&1).unwrap().approximate_size_bytes = 600 << 20;
    site.cluster.run_until_idle();
    let starts: Vec<Bytes> =
        site.cluster.pd_regions.iter().map(|region| region.meta.start_key.clone()).collect();
    assert_eq!(starts, [Bytes::new(), table_start(3)]);
}

#[test]
fn light_load_follows_only_the_preferred_node() {
    let group = GroupId::of_database(0);
    let mut site = Site::scattered(3, vec![group]);
    site.cluster.run_until_idle();
    let other = site.only_leader(group) % 3 + 1;
    site.add_clients(other, group, 1);
    site.run(100);
    assert_ne!(site.only_leader(group), other);
    site.cluster.preferences =
        LeaderPreferences { store: Some(StoreId(other)), is_ready: true, moves_replicas: false };
    site.run(5);
    assert_eq!(site.only_leader(group), other);
}

#[test]
fn overloading_database_spreads_unless_its_clients_are_on_one_node() {
    let group = GroupId::of_database(0);
    let mut site = Site::scattered(3, vec![group; 3]);
    site.cluster.run_until_idle();
    site.add_round_robin_clients(group);
    site.set_heat(group, &steady_writes());
    site.cluster.config.paused_schedulers.insert(HOT_REGION.into());
    site.cluster.run_until_idle();
    site.only_leader(group);

    site.cluster.config.paused_schedulers.clear();
    site.cluster.run_until_idle();
    let operators = site.cluster.operators;
    site.replace_pd_leader();
    site.run(300);
    assert_eq!((site.placements(group).len(), site.cluster.operators), (3, operators));

    site.cluster.usage.clear();
    site.add_clients(2, group, 1_000);
    site.run(300);
    assert_eq!(site.only_leader(group), 2);

    site.cluster.usage.clear();
    site.add_round_robin_clients(group);
    site.run(60);
    assert_eq!(site.placements(group).len(), 3);
    site.set_heat(group, &RegionHeat::default());
    site.run(150);
    site.only_leader(group);
}

#[test]
fn followers_of_busy_tenants_are_balanced() {
    let groups = databases(&[0, 1, 2, 3, 4, 5]);
    let mut site = Site::scattered(6, groups.clone());
    for (store, group) in (1..).zip(groups.iter().rev().copied()) {
        site.add_clients(store, group, 1_000);
        site.set_heat(group, &steady_writes());
    }
    site.run(60);
    site.cluster.run_until_idle();
    let mut replicas = [0; 6];
    for (store, group) in (1..).zip(groups.iter().rev().copied()) {
        assert_eq!(site.only_leader(group), store);
        for id in site.placements(group).pop_first().unwrap().1 {
            replicas[id.get() as usize - 1] += 1;
        }
    }
    assert_eq!(replicas, [3; 6]);
}

#[test]
fn added_node_takes_whole_databases_and_gives_them_back() {
    let groups = databases(&Vec::from_iter(0..12));
    let mut site = Site::scattered(3, groups.repeat(2));
    site.cluster.run_until_idle();
    site.cluster.add_store(4, &[]);
    site.cluster.run_until_idle();
    assert!(groups.iter().filter(|group| site.only_leader(**group) == 4).count() >= 2);
    assert!(site.cluster.peers_on(4) >= 28, "{}", site.cluster.peers_on(4));
    site.cluster.set_state(4, StoreState::Offline);
    site.cluster.run_until_idle();
    assert_eq!(site.cluster.peers_on(4), 0);
    assert!(groups.iter().all(|group| site.only_leader(*group) != 4));
}

#[test]
fn groups_keep_their_replicas_in_three_zones() {
    let groups = databases(&[0, 1, 2]);
    let mut site = Site::scattered(6, groups.repeat(2));
    site.cluster.run_until_idle();
    for (id, zone) in (1..).zip(["a", "a", "b", "b", "c", "c"]) {
        site.cluster.add_store(id, &[("zone", zone)]);
    }
    site.add_clients(6, groups[0], 200);
    site.run(100);
    site.cluster.run_until_idle();
    assert_eq!(site.only_leader(groups[0]), 6);
    for group in groups {
        site.only_leader(group);
        let (_, stores) = site.placements(group).pop_first().unwrap();
        assert_eq!(Vec::from_iter(stores.iter().map(|id| id.get().div_ceil(2))), [1, 2, 3]);
    }
}

#[test]
fn restart_of_most_nodes_moves_no_home_and_a_lost_home_copies_no_data() {
    let groups = databases(&[0, 1, 2, 3, 4, 5]);
    let mut site = Site::scattered(6, groups.clone());
    site.cluster.run_until_idle();
    for region in site.cluster.regions.values_mut() {
        region.approximate_size_bytes = 512 << 20;
    }
    site.cluster.config.paused_schedulers.insert(BALANCE_REGION.into());
    let stores = |site: &mut Site| {
        Vec::from_iter(groups.iter().map(|group| site.placements(*group).pop_first().unwrap().1))
    };
    let (homes, before) = (site.cluster.locality.homes().records.clone(), stores(&mut site));
    site.cluster.unready.extend(2..=6);
    site.replace_pd_leader();
    site.run(30);
    assert_eq!(site.cluster.locality.homes().records, homes);
    for store in 1..=6 {
        site.cluster.unready = BTreeSet::from([store]);
        site.replace_pd_leader();
        site.run(30);
        assert!(groups.iter().all(|group| site.only_leader(*group) != store));
    }
    assert_eq!(stores(&mut site), before);
}

#[test]
fn short_load_does_not_copy_large_partitions() {
    let tables = partitions();
    let mut site = Site::scattered(4, tables.clone());
    site.cluster.run_until_idle();
    for region in site.regions_of(tables[0]) {
        region.approximate_size_bytes = 1 << 30;
    }
    let (_, stores) = site.placements(tables[0]).pop_first().unwrap();
    let other = (1..=4).find(|id| !stores.contains(&StoreId(*id))).unwrap();
    site.cluster.config.paused_schedulers.insert(BALANCE_REGION.into());
    site.add_clients(other, tables[0], 200);
    site.run(300);
    assert_ne!(site.only_leader(tables[0]), other);
    site.run(600);
    assert_eq!(site.only_leader(tables[0]), other);
}

/// Returns two tables of six partitions.
fn partitions() -> Vec<GroupId> {
    let group =
        |number| GroupId { database: 0, partition: Some(PartitionNumber { partitioning: 1, number }) };
    (0..6).chain(0..6).map(group).collect()
}

#[test]
fn outgrown_database_spreads_by_partitions() {
    let tables = partitions();
    let database = tables[0].parent();
    let mut site = Site::scattered(6, tables.clone());
    site.cluster.run_until_idle();
    site.only_leader(database);
    for region in site.regions_of(database) {
        region.approximate_size_bytes = 4 << 30;
    }
    site.cluster.run_until_idle();
    // A home moves only among the stores of its group, so one node may remain without any.
    let leaders: BTreeSet<u64> = tables.iter().map(|group| site.only_leader(*group)).collect();
    assert!(leaders.len() >= 5 && (1..=6).all(|store| site.cluster.peers_on(store) >= 8), "{leaders:?}");
    for region in site.regions_of(database) {
        region.approximate_size_bytes = 64 << 20;
    }
    site.cluster.run_until_idle();
    site.only_leader(database);
}

#[test]
fn partitions_follow_their_own_clients() {
    let tables = partitions();
    let mut site = Site::scattered(3, tables.clone());
    for store in 1..=3 {
        site.add_clients(store, tables[store as usize], 200);
    }
    site.cluster.run_until_idle();
    assert_eq!([1, 2, 3].map(|number| site.only_leader(tables[number])), [1, 2, 3]);
    site.cluster.usage.clear();
    site.run(100);
    site.only_leader(tables[0].parent());
}
