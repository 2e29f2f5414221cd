//! The nemesis: injects faults into a cluster and heals them. The sequence of faults is determined by a seed.

use std::time::Duration;

use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

/// A kind of fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    KillStore,
    KillPd,
    KillPdLeader,
    KillSql,
    /// Kills every process at once, as in a power failure.
    KillAll,
    PauseStore,
    PausePdLeader,
    PauseSql,
    /// Partitions a store from the cluster; clients can still reach it.
    PartitionStore,
    /// Partitions a store from both the cluster and the clients.
    IsolateStore,
    /// Drops the outgoing packets of a store.
    DropStoreOutbound,
    /// Drops the packets that other processes send to a store.
    DropStoreInbound,
    /// Partitions two stores from each other; the third reaches both.
    PartitionTwoStores,
    /// Partitions a store from all PD members, but not from other stores.
    PartitionStoreFromPd,
    /// Isolates the PD leader.
    IsolatePdLeader,
    /// Partitions a SQL server from one store.
    PartitionSqlFromStore,
    /// Drops random packets on all hosts.
    PacketLoss,
    /// Delays the outgoing packets of a store.
    Delay,
    /// Slows down the fsyncs of a store.
    SlowDisk,
}

use Fault::*;
use rutile_tests::cluster::{Cluster, NodeId, Role};
use rutile_tests::devices::Devices;
use rutile_tests::network::CLIENT_HOST;

const PROCESS_FAULTS: [Fault; 8] =
    [KillStore, KillPd, KillPdLeader, KillSql, KillAll, PauseStore, PausePdLeader, PauseSql];
const NETWORK_FAULTS: [Fault; 10] = [
    PartitionStore,
    IsolateStore,
    DropStoreOutbound,
    DropStoreInbound,
    PartitionTwoStores,
    PartitionStoreFromPd,
    IsolatePdLeader,
    PartitionSqlFromStore,
    PacketLoss,
    Delay,
];

/// A seeded fault injector.
pub struct Nemesis {
    rng: StdRng,
    kinds: Vec<Fault>,
    /// Fault kinds not yet used in the current round.
    remaining: Vec<Fault>,
}

impl Nemesis {
    /// Creates a nemesis that uses every fault this environment supports.
    pub fn new(cluster: &Cluster, seed: u64) -> Self {
        let mut kinds = PROCESS_FAULTS.to_vec();
        if cluster.network.is_some() {
            kinds.extend(NETWORK_FAULTS);
        }
        if cluster.has_devices() {
            kinds.push(SlowDisk);
        }
        Nemesis { rng: StdRng::seed_from_u64(seed), kinds, remaining: vec![] }
    }

    /// Picks the next fault. Every kind is used once before any repeats.
    fn next_fault(&mut self) -> Fault {
        if self.remaining.is_empty() {
            self.remaining = self.kinds.clone();
        }
        let index = self.rng.random_range(0..self.remaining.len());
        self.remaining.swap_remove(index)
    }

    /// Injects one fault (occasionally two), waits for a random time and heals the cluster. Returns a
    /// description.
    pub async fn inject_and_heal(&mut self, cluster: &Cluster) -> String {
        let mut description = self.inject(cluster).await;
        if self.rng.random_bool(0.25) {
            description = format!("{description} and {}", self.inject(cluster).await);
        }
        // A long fault outlasts the leases of a SQL server.
        let range_ms = if self.rng.random_bool(0.2) { 3500..8000 } else { 300..3500 };
        let ms = self.rng.random_range(range_ms);
        tokio::time::sleep(Duration::from_millis(ms)).await;
        cluster.heal().await;
        description = format!("{description} for {ms} ms");
        println!("  {description}");
        description
    }

    /// Injects the next fault and returns its description.
    async fn inject(&mut self, cluster: &Cluster) -> String {
        let fault = self.next_fault();
        let nodes = |role| cluster.with_role(role).collect::<Vec<_>>();
        let stores = nodes(Role::Kv);
        let pds = nodes(Role::Pd);
        let sqls = nodes(Role::Sql);
        let store = *stores.choose(&mut self.rng).expect("there are stores");
        let other = stores.iter().copied().find(|node| *node != store).unwrap_or(store);
        let pd = *pds.choose(&mut self.rng).expect("there are PD members");
        let sql = *sqls.choose(&mut self.rng).expect("there are SQL servers");
        let pd_leader = match fault {
            KillPdLeader | PausePdLeader | IsolatePdLeader => cluster.pd_leader().await.unwrap_or(pd),
            _ => pd,
        };
        let victim = match fault {
            KillPd => pd,
            KillPdLeader | PausePdLeader | IsolatePdLeader => pd_leader,
            KillSql | PauseSql | PartitionSqlFromStore => sql,
            _ => store,
        };
        let effect = match fault {
            KillStore | KillPd | KillPdLeader | KillSql => {
                cluster[victim].kill();
                "killed"
            }
            KillAll => {
                cluster.processes().for_each(|process| process.kill());
                "everything killed"
            }
            PauseStore | PausePdLeader | PauseSql => {
                cluster[victim].signal(Signal::SIGSTOP).unwrap();
                "paused"
            }
            SlowDisk => {
                cluster[victim].set_devices(&Devices { sync_delay_ms: 150, ..Devices::default() });
                "slow disk"
            }
            _ => self.inject_network_fault(cluster, fault, victim, other),
        };
        format!("{fault:?} ({}, {effect})", cluster[victim].name)
    }

    fn inject_network_fault(
        &mut self,
        cluster: &Cluster,
        fault: Fault,
        victim: NodeId,
        other: NodeId,
    ) -> &'static str {
        let network = cluster.network.as_ref().expect("chosen only with a network");
        let host = |node: NodeId| cluster[node].host;
        let hosts = || cluster.processes().map(|process| process.host).filter(|h| *h != host(victim));
        match fault {
            PartitionStore => cluster.isolate(host(victim), false),
            IsolateStore | IsolatePdLeader => cluster.isolate(host(victim), true),
            DropStoreOutbound => hosts().for_each(|to| network.block(host(victim), to)),
            DropStoreInbound => hosts().for_each(|from| network.block(from, host(victim))),
            // The SQL server and the store of a node cannot be partitioned from each other.
            PartitionSqlFromStore if host(victim) == host(other) => return "nothing",
            PartitionTwoStores | PartitionSqlFromStore => network.partition(host(victim), host(other)),
            PartitionStoreFromPd => {
                let others = cluster.with_role(Role::Pd).map(host).filter(|pd| *pd != host(victim));
                others.for_each(|pd| network.partition(host(victim), pd));
            }
            PacketLoss => {
                let percent = self.rng.random_range(2..15);
                cluster.processes().for_each(|process| network.drop_packets(process.host, percent));
                return "packets lost";
            }
            Delay => return network.delay(host(victim), self.rng.random_range(10..80)),
            _ => unreachable!("{fault:?} is not a network fault"),
        }
        if fault == DropStoreOutbound {
            network.block(host(victim), CLIENT_HOST);
        }
        "partitioned"
    }
}
