//! A group of three PD processes: kills, pauses, restarts and rejection of misconfigured members.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use rutile_client::Client;
use rutile_proto::ids::Timestamp;
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::binary;
use rutile_tests::wait::until_async;

/// Members `pd-1` to `pd-3`.
struct Group {
    cluster: Cluster,
    clients: Vec<String>,
    peers: Vec<String>,
}

impl Group {
    fn start() -> Self {
        let cluster = Cluster::with_pds(3).unwrap();
        let peer = |args: &[String]| args.iter().skip_while(|arg| *arg != "--peer-addr").nth(1).cloned();
        let peers = cluster.pds.iter().map(|pd| peer(&pd.args).unwrap()).collect();
        Group { clients: cluster.pd_endpoints(), peers, cluster }
    }

    fn members(&self) -> String {
        let entries: Vec<String> =
            (1..).zip(&self.peers).map(|(i, peer)| format!("pd-{i}=http://{peer}")).collect();
        entries.join(",")
    }

    fn data(&self, index: usize) -> PathBuf {
        self.cluster.dir().join(format!("pd-{}", index + 1))
    }

    fn command(&self, index: usize, data: &Path, members: &str) -> Command {
        let mut command = Command::new(binary().unwrap());
        command
            .args(["pd", "--name", &format!("pd-{}", index + 1), "--initial-cluster", members])
            .args(["--client-addr", &self.clients[index], "--peer-addr", &self.peers[index]])
            .args(["--log-level", "warn", "--data-dir"])
            .arg(data);
        command
    }

    fn start_member(&self, index: usize) {
        self.cluster.pds[index].spawn().unwrap();
    }

    fn kill_member(&self, index: usize) {
        self.cluster.pds[index].kill();
    }

    /// Returns the index of the leader, as reported by the running members.
    async fn leader(&self) -> usize {
        let mut leader = None;
        until_async("a member leads", async || {
            let text = String::from_utf8(self.cluster.ctl_output(&["members"])?.stdout).unwrap();
            let named = text.lines().find(|line| line.contains("\tleader\t")).map(str::to_owned);
            leader = named.and_then(|line| self.clients.iter().position(|client| line.contains(client)));
            Ok(leader.is_some_and(|index| self.cluster.pds[index].is_running()))
        })
        .await
        .unwrap();
        leader.unwrap()
    }

    async fn client(&self) -> Client {
        self.cluster.client().await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leader_failover_takes_less_than_three_seconds() {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    let group = Group::start();
    let client = Arc::new(group.client().await);
    let mut last = client.timestamp().await.unwrap();
    for round in 0..3 {
        let leader = group.leader().await;
        let begin = Instant::now();
        group.kill_member(leader);
        let next = client.timestamp().await.unwrap();
        let elapsed = begin.elapsed();
        println!("round {round}: timestamps again after {} ms", elapsed.as_millis());
        assert!(elapsed < Duration::from_secs(3), "round {round}: {elapsed:?}");
        assert!(next > last, "round {round}: {next} after {last}");
        last = next;
        group.start_member(leader);
        group.cluster.pds[leader].wait_ready().unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctl_waits_for_the_next_leader() {
    let group = Group::start();
    group.kill_member(group.leader().await);
    let output = group.cluster.ctl_output(&["stores"]).unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Several clients request timestamps while leaders are killed and paused. Each timestamp exceeds all those
/// returned before it was requested.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn timestamps_increase_over_killed_and_paused_leaders() {
    let group = Group::start();
    let newest = Arc::new(newest::Newest::default());
    let stop = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let mut tasks = Vec::new();
    for _ in 0..3 {
        let client = group.client().await;
        let newest = newest.clone();
        let stop = stop.clone();
        tasks.push(tokio::spawn(async move {
            let mut count = 0u64;
            while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                let before = newest.get();
                if let Ok(ts) = client.timestamp().await {
                    assert!(ts > before, "{ts} was allocated after {before}");
                    newest.raise(ts);
                    count += 1;
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            count
        }));
    }
    for round in 0..4 {
        let leader = group.leader().await;
        let seen = newest.get();
        if round % 2 == 0 {
            group.kill_member(leader);
        } else {
            group.cluster.pds[leader].signal(Signal::SIGSTOP).unwrap();
        }
        until_async("timestamps advance", async || Ok(newest.get() > Timestamp(seen.0 + (1 << 18))))
            .await
            .unwrap();
        if round % 2 == 0 {
            group.start_member(leader);
        } else {
            group.cluster.pds[leader].signal(Signal::SIGCONT).unwrap();
        }
    }
    stop.store(true, std::sync::atomic::Ordering::Relaxed);
    for task in tasks {
        assert!(task.await.unwrap() > 10);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn misconfigured_members_fail_with_one_line_error() {
    let group = Group::start();
    group.client().await.timestamp().await.unwrap();
    let error_line = |output: Output| {
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
        text
    };
    let victim = (group.leader().await + 1) % 3;
    group.kill_member(victim);
    // A member list that differs from the one the directory was created with.
    let other = group.members().replace(&group.peers[(victim + 1) % 3], "127.0.0.1:1");
    let text = error_line(group.command(victim, &group.data(victim), &other).output().unwrap());
    assert!(text.contains("127.0.0.1:1") && text.contains("was created for"), "{text}");
    // A member list that differs from the other members'.
    let fresh = group.cluster.dir().join("fresh");
    let text = error_line(group.command(victim, &fresh, &other).output().unwrap());
    assert!(text.contains("initial-cluster"), "{text}");
    // The member lost its directory.
    let lost = group.cluster.dir().join("lost");
    let text = error_line(group.command(victim, &lost, &group.members()).output().unwrap());
    assert!(text.contains("another data directory"), "{text}");
    // An invalid number of members. With its own directory and list, the member then rejoins.
    let two = group.members().rsplit_once(',').unwrap().0.to_owned();
    let text = error_line(group.command(0, &fresh, &two).output().unwrap());
    assert!(text.contains("1, 3 or 5"), "{text}");
    group.start_member(victim);
    group.cluster.pds[victim].wait_ready().unwrap();
}

/// Tracks the largest timestamp that any task has seen.
mod newest {
    use std::sync::atomic::{AtomicU64, Ordering};

    use rutile_proto::ids::Timestamp;

    #[derive(Default)]
    pub struct Newest(AtomicU64);

    impl Newest {
        pub fn get(&self) -> Timestamp {
            Timestamp(self.0.load(Ordering::SeqCst))
        }

        pub fn raise(&self, ts: Timestamp) {
            self.0.fetch_max(ts.0, Ordering::SeqCst);
        }
    }
}
