//! Incidents in which one node of three is alive but broken, under the client workloads. The checks are:
//!
//! 1. No acknowledged write is lost, and no answer is wrong.
//! 2. The other nodes serve again, within `PAUSE_SECONDS_MAX` if that is set.
//! 3. `rutile doctor` names a fault while it lasts. Afterwards the cluster heals by itself, or the damage is
//!    named.
//! 4. When doctor finds nothing, stopping a node is harmless.
//!
//! The first round has one fixed incident of each family in `FAULT_FAMILIES`. Until `FAULT_SECONDS` have
//! passed, all faults of those families then follow in random order:
//!
//! ```text
//! FAULT_FAMILIES=disk,data FAULT_SECONDS=600 scripts/test.sh -p rutile-tests fault::incidents -- --nocapture
//! ```

mod faults;
mod files;
mod service_manager;

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use rutile_base::clock::now_ms;
use rutile_health::checks;
use rutile_tests::cluster::{Cluster, ClusterSpec, Role, sql};
use rutile_tests::devices::Devices;
use rutile_tests::tools::{self, env_number};
use rutile_tests::wait::{TIMEOUT, holds_within};

use super::region_changes::RegionChanges;
use super::runs::seed;
use super::workload::Workloads;
use faults::{FAMILIES, Fault};
use service_manager::ServiceManager;

const NODES: usize = 3;
/// The findings about damage that may last until the node is replaced.
const DAMAGE_CHECKS: &[&str] = &["data-damaged", "outdated-directory"];
/// Number of exits after which a node is in a crash loop.
const CRASH_LOOP_EXITS: usize = 4;
/// Time after which a part that has not panicked counts as idle.
const PANIC_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which regions are split, merged and moved before a random incident.
const REGION_CHANGES_DURATION: Duration = Duration::from_secs(2);
const DAY_S: u64 = 86_400;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn broken_node_is_survived_and_reported() {
    let families = std::env::var("FAULT_FAMILIES").unwrap_or_else(|_| FAMILIES.to_owned());
    let families: Vec<&str> = families.split(',').collect();
    let spec = ClusterSpec { nodes: NODES, devices: true, fail_points: true, ..ClusterSpec::default() };
    let cluster = Cluster::launch(spec).await;
    let workload = Workloads::start(&cluster).await;
    let manager = ServiceManager::new(&cluster);
    let seed = seed();
    println!("FAULT_SEED={seed}");
    let mut incidents = Incidents { cluster: &cluster, workload: &workload, manager: &manager, rng: None };
    // Nodes must be started on this thread, because they end with the thread that has started them.
    tokio::select! {
        () = Box::pin(incidents.run(&families, seed)) => {}
        () = manager.run() => {}
    }
    let violations = workload.check().await;
    assert!(violations.is_empty(), "FAULT_SEED={seed}: {violations:#?}");
}

/// Returns whether doctor has found nothing. A slow disk does not count: a busy machine causes that finding,
/// and it outlasts its cause by half a minute.
fn is_nothing(findings: &[(String, String)]) -> bool {
    findings.iter().all(|(check, _)| check == checks::DISK_SLOW.name)
}

fn others(node: usize) -> [usize; NODES - 1] {
    [(node + 1) % NODES, (node + 2) % NODES]
}

/// A run of incidents. Nodes are identified by their index, which is also that of their SQL server.
struct Incidents<'a> {
    cluster: &'a Cluster,
    workload: &'a Workloads,
    manager: &'a ServiceManager<'a>,
    /// `None` in the first round, which makes no random choices.
    rng: Option<StdRng>,
}

impl Incidents<'_> {
    async fn run(&mut self, families: &[&str], seed: u64) {
        let end = Instant::now() + Duration::from_secs(env_number("FAULT_SECONDS", 0));
        self.wait_for_health().await;
        for family in families {
            let fault = Fault::of_family(family, self.cluster).swap_remove(0);
            Box::pin(self.play(&fault)).await;
        }
        let mut rng = StdRng::seed_from_u64(seed);
        self.rng = Some(StdRng::seed_from_u64(rng.random()));
        let region_changes = RegionChanges::new(&self.workload.split_keys);
        while Instant::now() < end {
            let mut round: Vec<Fault> =
                families.iter().flat_map(|family| Fault::of_family(family, self.cluster)).collect();
            round.shuffle(&mut rng);
            println!("a round of {} faults begins", round.len());
            while Instant::now() < end
                && let Some(fault) = round.pop()
            {
                let changes = region_changes.run(self.cluster, rng.random());
                let _ = tokio::time::timeout(REGION_CHANGES_DURATION, changes).await;
                Box::pin(self.play(&fault)).await;
            }
            println!("left out of this round: {round:?}; region changes: {region_changes}");
        }
    }

    /// Returns the first option in the first round, and later a random one.
    fn choose<T: Clone>(&mut self, options: &[T]) -> T {
        let index: usize = self.rng.as_mut().map_or(0, |rng| rng.random_range(0..options.len()));
        options[index].clone()
    }

    /// Runs one incident on a healthy cluster, and leaves it healthy.
    async fn play(&mut self, fault: &Fault) {
        let cluster = self.cluster;
        self.workload.wait_for_progress().await;
        let leader = cluster.pd_leader().await;
        let leader = cluster.with_role(Role::Pd).position(|pd| Some(pd) == leader).unwrap_or(0);
        let [first, second] = others(leader);
        let victim = match fault {
            // Some parts of PD run only on its leader.
            Fault::Panic(part) if part.starts_with("pd-") => leader,
            _ => self.choose(&[leader, leader, first, second]),
        };
        println!("{fault:?} on {}", cluster.nodes[victim].name);
        let start = Instant::now();
        self.manager.set_fragile(fault.may_end_process().then_some(victim));
        let crashes = self.manager.logged_crashes();

        Box::pin(self.inject(fault, victim)).await;
        Box::pin(self.observe(fault, victim)).await;
        cluster.nodes.iter().for_each(|node| node.set_devices(&Devices::default()));
        cluster.nodes[victim].inject("").unwrap();
        if fault.may_damage_files() {
            Box::pin(self.wait_for_repair(victim)).await;
        } else {
            self.wait_for_health().await;
        }
        assert_eq!(self.manager.logged_crashes(), crashes, "a node has crashed without a reason");
        println!("  healed after {} s", start.elapsed().as_secs());

        // The cluster now depends on the victim.
        let other = self.choose(&others(victim));
        self.stop(other).await;
        cluster.nodes[other].spawn().unwrap();
        self.wait_for_health().await;
        // Damage that only a start reveals must not coincide with the next incident.
        if matches!(fault, Fault::FlippedBit { is_running: true, .. }) {
            self.stop(victim).await;
            cluster.nodes[victim].spawn().unwrap();
            Box::pin(self.wait_for_repair(victim)).await;
        }
    }

    async fn inject(&mut self, fault: &Fault, victim: usize) {
        let cluster = self.cluster;
        let process = &cluster.nodes[victim];
        let healthy = Devices::default();
        match fault {
            Fault::ClockStep { ms } => process.set_devices(&Devices { clock_offset_ms: *ms, ..healthy }),
            Fault::ClockDrift { ppm } => process.set_devices(&Devices { clock_drift_ppm: *ppm, ..healthy }),
            Fault::Disk(disk) => process.set_devices(&Devices { disk: *disk, ..healthy }),
            Fault::SlowDisk => process.set_devices(&Devices { sync_delay_ms: 150, ..healthy }),
            Fault::FlippedBit { kind, is_running: true } => self.flip_bit(victim, kind),
            Fault::FlippedBit { kind, is_running: false } => {
                self.stop(victim).await;
                self.flip_bit(victim, kind);
                process.spawn().unwrap();
            }
            Fault::OldDirectory => {
                let dir = self.data_dir(victim);
                let copy = dir.with_extension("copy");
                self.stop(victim).await;
                tools::run(Command::new("cp").arg("-a").arg(&dir).arg(&copy)).unwrap();
                process.spawn().unwrap();
                self.workload.wait_for_progress().await;
                self.wait_for_health().await;
                self.stop(victim).await;
                std::fs::remove_dir_all(&dir).unwrap();
                std::fs::rename(&copy, &dir).unwrap();
                process.spawn().unwrap();
            }
            Fault::Panic(part) => process.inject(&format!("panic:{part}")).unwrap(),
            Fault::CannotCallOthers => self.mute(victim, &others(victim)),
            Fault::CannotCallOne => {
                let other = self.choose(&others(victim));
                self.mute(victim, &[other]);
            }
            Fault::CannotBeCalled => others(victim).into_iter().for_each(|other| self.mute(other, &[victim])),
        }
    }

    /// Drops what a node sends on its connections to the nodes `targets`.
    fn mute(&self, node: usize, targets: &[usize]) {
        let addresses = targets.iter().flat_map(|target| self.addresses(*target));
        let muted_ports = addresses.map(|address| address.port()).collect();
        self.cluster.nodes[node].set_devices(&Devices { muted_ports, ..Devices::default() });
    }

    /// Flips a bit in a file of one kind: in the first round, in the middle of the largest.
    fn flip_bit(&mut self, node: usize, kind: &str) {
        let Some(paths) = files::by_kind(&self.data_dir(node)).remove(kind) else {
            println!("  there is no such file");
            return;
        };
        let path = self.choose(&paths);
        let position = self.rng.as_mut().map_or(0.5, |rng| rng.random::<f64>());
        // A running node may have deleted the file.
        println!("  the byte flipped in {}: {:?}", path.display(), files::flip_bit(&path, position));
    }

    /// Waits for the effect of a fault, and requires all the while that the other nodes serve.
    async fn observe(&self, fault: &Fault, victim: usize) {
        let is_observed = Cell::new(false);
        let effect = async {
            if matches!(fault, Fault::Panic(_)) {
                let exits = self.manager.exits();
                if !holds_within(PANIC_TIMEOUT, || async { self.manager.exits() > exits }).await {
                    println!("  the part is idle or does not run on this node");
                }
            } else if !fault.checks().is_empty() {
                self.wait_for_finding(fault, victim).await;
            }
            if matches!(fault, Fault::ClockStep { .. }) {
                self.check_time().await;
            }
            is_observed.set(true);
        };
        let service = async {
            loop {
                let is_last = is_observed.get();
                self.expect_service_without(victim).await;
                if is_last {
                    break;
                }
            }
        };
        tokio::join!(effect, service);
    }

    /// Requires that the clients of all other nodes make progress.
    async fn expect_service_without(&self, node: usize) {
        let (pause, ()) = tokio::join!(
            self.workload.time_writes_except(node),
            self.workload.wait_for_progress_except(Some(node))
        );
        if pause.as_secs() > 0 {
            println!("  writes paused for {} ms", pause.as_millis());
        }
        assert!(pause.as_secs() < env_number("PAUSE_SECONDS_MAX", u64::MAX), "writes paused for {pause:?}");
    }

    /// Requires that each node tells the right time, or none.
    async fn check_time(&self) {
        for server in self.cluster.sql_addresses() {
            let mut session = sql::session(&[server], 0);
            if let Ok((rows, _)) = session.run::<u64>("SELECT CAST(UNIX_TIMESTAMP() AS UNSIGNED)", ()).await {
                assert!(rows[0].abs_diff(now_ms() / 1000) < DAY_S, "the time on {server} is {rows:?}");
            }
        }
    }

    async fn wait_for_finding(&self, fault: &Fault, victim: usize) {
        let is_named = || async {
            let findings = self.cluster.doctor().await;
            if fault.disables_node() {
                assert!(
                    !is_nothing(&findings),
                    "doctor finds nothing, although the cluster cannot lose a node"
                );
            }
            self.names(&findings, fault.checks(), victim)
        };
        if !holds_within(TIMEOUT, is_named).await {
            let findings = self.cluster.doctor().await;
            panic!("doctor does not name the fault: {findings:#?}");
        }
    }

    /// Returns whether a finding of one of the checks `expected` has an address of the node.
    fn names(&self, findings: &[(String, String)], expected: &[&str], node: usize) -> bool {
        let addresses = self.addresses(node).map(|address| address.to_string());
        findings.iter().any(|(check, message)| {
            expected.contains(&check.as_str())
                && addresses.iter().any(|address| message.contains(address.as_str()))
        })
    }

    /// Waits until doctor finds nothing.
    async fn wait_for_health(&self) {
        if !holds_within(TIMEOUT, || async { is_nothing(&self.cluster.doctor().await) }).await {
            let findings = self.cluster.doctor().await;
            let mut unhealthy = self.cluster.region_infos().await;
            unhealthy.retain(|region| !region.is_healthy || region.leader.is_none());
            let mut regions = String::new();
            for region in unhealthy {
                // Only PD's own description names the down and pending peers.
                let json = self.cluster.pd_get(&format!("/region/id/{}", region.id)).await;
                regions.push('\n');
                regions.push_str(&json.map_or_else(|| format!("{region:?}"), |json| json.to_string()));
            }
            panic!("the cluster does not heal: {findings:#?}\nunhealthy regions according to PD:{regions}");
        }
    }

    /// Returns whether doctor finds nothing after a verification pass.
    async fn is_verified(&self) -> bool {
        // The pass would skip a node that is still starting.
        if !is_nothing(&self.cluster.doctor().await) {
            return false;
        }
        let findings = self.cluster.doctor_with(&["--verify"]).await;
        if !is_nothing(&findings) {
            println!("  after the verification: {findings:?}");
        }
        is_nothing(&findings)
    }

    /// Waits until a node has repaired its files. If it does not, the damage must be named, and the node is
    /// replaced.
    async fn wait_for_repair(&self, victim: usize) {
        let exits_max = self.manager.exits() + CRASH_LOOP_EXITS;
        let is_in_crash_loop = || async { self.manager.exits() >= exits_max };
        let is_repaired = tokio::select! {
            is_verified = holds_within(TIMEOUT, || self.is_verified()) => is_verified,
            _ = holds_within(2 * TIMEOUT, is_in_crash_loop) => false,
        };
        if is_repaired {
            return;
        }
        let findings = self.cluster.doctor().await;
        let dir = self.data_dir(victim);
        // The runbook for an unreachable node says to read the last line of its log.
        let last_line = self.manager.last_line();
        let names_file = self.manager.exits() >= exits_max && last_line.contains(&dir.display().to_string());
        assert!(
            names_file || self.names(&findings, DAMAGE_CHECKS, victim),
            "the node does not heal, and nothing names the cause: {findings:#?}; its last exit: {last_line}"
        );
        println!("  NOT REPAIRED, so the node is replaced: {findings:?}");
        self.cluster.nodes[victim].kill();
        self.expect_service_without(victim).await;
        std::fs::remove_dir_all(&dir).unwrap();
        self.cluster.nodes[victim].spawn().unwrap();
        self.wait_for_health().await;
    }

    /// Stops a node, and requires that the others serve. They then both have the entries that it shared with
    /// only one of them, so damaging it is a single fault.
    async fn stop(&mut self, node: usize) {
        let signal = self.choose(&[Signal::SIGINT, Signal::SIGTERM, Signal::SIGKILL, Signal::SIGKILL]);
        let process = &self.cluster.nodes[node];
        println!("  {signal} to {}", process.name);
        if signal == Signal::SIGKILL {
            process.kill();
        } else {
            process.stop_with(signal).unwrap();
        }
        self.expect_service_without(node).await;
    }

    fn data_dir(&self, node: usize) -> PathBuf {
        self.cluster.dir().join(&self.cluster.nodes[node].name)
    }

    /// Returns all addresses on which a node listens.
    fn addresses(&self, node: usize) -> [SocketAddr; 4] {
        let cluster = self.cluster;
        let [pd, store, server] = [Role::Pd, Role::Kv, Role::Sql]
            .map(|role| cluster.with_role(role).nth(node).expect("the node exists"));
        [cluster.address(pd), cluster.address(store), cluster.address(server), cluster.status_address(server)]
    }
}
