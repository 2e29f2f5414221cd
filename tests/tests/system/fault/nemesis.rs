//! The nemesis: injects faults into a cluster and heals them. The sequence of faults is determined by a seed.

use std::time::Duration;

use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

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
    CutStore,
    /// Partitions a store from both the cluster and the clients.
    IsolateStore,
    /// Drops the outgoing packets of a store.
    MuteStore,
    /// Drops the packets that other processes send to a store.
    DeafStore,
    /// Partitions two stores from each other; the third reaches both.
    CutTwoStores,
    /// Partitions a store from all PD members, but not from other stores.
    CutStoreFromPd,
    /// Isolates the PD leader.
    CutPdLeader,
    /// Partitions a SQL server from one store.
    CutSqlFromStore,
    /// Drops random packets on all hosts.
    Loss,
    /// Delays the outgoing packets of a store.
    Delay,
    /// Slows down the fsyncs of a store.
    SlowDisk,
}

use Fault::*;
use rutile_tests::cluster::{Cluster, NodeId, Role};
use rutile_tests::network::CLIENTS;

const EVERYWHERE: [Fault; 8] =
    [KillStore, KillPd, KillPdLeader, KillSql, KillAll, PauseStore, PausePdLeader, PauseSql];
const NETWORK: [Fault; 10] = [
    CutStore,
    IsolateStore,
    MuteStore,
    DeafStore,
    CutTwoStores,
    CutStoreFromPd,
    CutPdLeader,
    CutSqlFromStore,
    Loss,
    Delay,
];

/// A seeded fault injector.
pub struct Nemesis {
    rng: StdRng,
    kinds: Vec<Fault>,
    /// Fault kinds not yet used in the current round.
    deck: Vec<Fault>,
}

impl Nemesis {
    /// Creates a nemesis that uses every fault this environment supports.
    pub fn new(cluster: &Cluster, seed: u64) -> Self {
        let mut kinds = EVERYWHERE.to_vec();
        if cluster.network.is_some() {
            kinds.extend(NETWORK);
        }
        if cluster.has_slow_disks() {
            kinds.push(SlowDisk);
        }
        Nemesis { rng: StdRng::seed_from_u64(seed), kinds, deck: vec![] }
    }

    /// Restricts the nemesis to the given faults.
    pub fn only(mut self, kinds: &[Fault]) -> Self {
        self.kinds = kinds.to_vec();
        self
    }

    /// Picks the next fault. Every kind is used once before any repeats.
    fn draw(&mut self) -> Fault {
        if self.deck.is_empty() {
            self.deck = self.kinds.clone();
        }
        let at = self.rng.random_range(0..self.deck.len());
        self.deck.swap_remove(at)
    }

    /// Injects one fault (occasionally two), waits for a random time and heals the cluster. Returns a
    /// description.
    pub async fn strike(&mut self, cluster: &Cluster) -> String {
        let mut what = self.begin(cluster).await;
        if self.kinds.len() > 2 && self.rng.random_bool(0.25) {
            what = format!("{what} and {}", self.begin(cluster).await);
        }
        let ms = self.rng.random_range(300..3500);
        tokio::time::sleep(Duration::from_millis(ms)).await;
        cluster.heal().await;
        what = format!("{what} for {ms} ms");
        println!("  {what}");
        what
    }

    /// Injects the next fault and returns its description.
    async fn begin(&mut self, cluster: &Cluster) -> String {
        let fault = self.draw();
        let of = |role| cluster.of(role).collect::<Vec<_>>();
        let (stores, pds, sqls) = (of(Role::Kv), of(Role::Pd), of(Role::Sql));
        let store = *stores.choose(&mut self.rng).expect("there are stores");
        let other = stores.iter().copied().find(|at| *at != store).unwrap_or(store);
        let pd = *pds.choose(&mut self.rng).expect("there are PD members");
        let sql = *sqls.choose(&mut self.rng).expect("there are SQL servers");
        let pd_leader = match fault {
            KillPdLeader | PausePdLeader | CutPdLeader => cluster.pd_leader().await.unwrap_or(pd),
            _ => pd,
        };
        let victim = match fault {
            KillPd => pd,
            KillPdLeader | PausePdLeader | CutPdLeader => pd_leader,
            KillSql | PauseSql | CutSqlFromStore => sql,
            _ => store,
        };
        let how = match fault {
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
                std::fs::write(&cluster[victim].sync_ms, "150").expect("a file is written");
                "slow disk"
            }
            _ => self.harm_network(cluster, fault, victim, other),
        };
        format!("{fault:?} ({}, {how})", cluster[victim].name)
    }

    fn harm_network(
        &mut self,
        cluster: &Cluster,
        fault: Fault,
        victim: NodeId,
        other: NodeId,
    ) -> &'static str {
        let network = cluster.network.as_ref().expect("chosen only with a network");
        let host = |at: NodeId| cluster[at].host;
        let hosts = || cluster.processes().map(|process| process.host).filter(|h| *h != host(victim));
        match fault {
            CutStore => cluster.isolate(host(victim), false),
            IsolateStore | CutPdLeader => cluster.isolate(host(victim), true),
            MuteStore => hosts().for_each(|to| network.cut(host(victim), to)),
            DeafStore => hosts().for_each(|from| network.cut(from, host(victim))),
            CutTwoStores | CutSqlFromStore => network.cut_both(host(victim), host(other)),
            CutStoreFromPd => cluster.of(Role::Pd).for_each(|at| network.cut_both(host(victim), host(at))),
            Loss => {
                let percent = self.rng.random_range(2..15);
                cluster.processes().for_each(|process| network.lose(process.host, percent));
                return "packets lost";
            }
            Delay => return network.delay(host(victim), self.rng.random_range(10..80)),
            _ => unreachable!("{fault:?} is not a network fault"),
        }
        if fault == MuteStore {
            network.cut(host(victim), CLIENTS);
        }
        "partitioned"
    }
}
