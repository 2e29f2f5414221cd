//! A store that is started with the wrong directory, address or cluster fails with one line that says what is
//! wrong and what to do.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use rutile_tests::cluster::Cluster;
use rutile_tests::process::{ServerProcess, binary, words};

/// Returns free loopback addresses.
fn free_addresses<const N: usize>() -> [SocketAddr; N] {
    rutile_tests::ports::free().unwrap().map(|port| SocketAddr::from(([127, 0, 0, 1], port)))
}

/// A PD process, with stores started on demand.
struct Fixture(Cluster);

impl Fixture {
    fn start() -> Self {
        Fixture(Cluster::start().unwrap())
    }

    fn data(&self, store: &str) -> PathBuf {
        self.0.dir().join(store)
    }

    fn args(&self, data: &Path, address: SocketAddr) -> Vec<String> {
        let mut args = words(&["kv", "--log-level", "error", "--addr", &address.to_string()]);
        args.extend(words(&["--pd", &self.0.pd_endpoints()[0], "--data-dir", data.to_str().unwrap()]));
        args
    }

    fn store(&self, name: &str, address: SocketAddr) -> ServerProcess {
        ServerProcess::start(self.0.dir(), name, address.port(), self.args(&self.data(name), address))
            .unwrap()
    }

    /// Starts a store that must fail, and returns its one-line error.
    fn startup_error(&self, data: &Path, address: SocketAddr) -> String {
        let output = Command::new(binary().unwrap()).args(self.args(data, address)).output().unwrap();
        let text = String::from_utf8(output.stderr).unwrap();
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert_eq!(text.lines().count(), 1, "{text}");
        text
    }
}

fn copy(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("-a").args([from, to]).status().unwrap();
    assert!(copied.success());
}

#[test]
fn running_store_cannot_be_started_twice() {
    let cluster = Fixture::start();
    let [address, other] = free_addresses();
    let _store = cluster.store("kv-1", address);
    let text = cluster.startup_error(&cluster.data("kv-1"), other);
    assert!(
        text.contains("kv-1") && text.contains("another rutile process") && text.contains("--data-dir"),
        "{text}"
    );
    let text = cluster.startup_error(&cluster.data("kv-2"), address);
    assert!(text.contains(&address.to_string()) && text.contains("--addr"), "{text}");
}

#[test]
fn an_address_belongs_to_one_store() {
    let cluster = Fixture::start();
    let [address] = free_addresses();
    drop(cluster.store("kv-1", address));
    let text = cluster.startup_error(&cluster.data("kv-2"), address);
    assert!(
        text.contains(&address.to_string()) && text.contains("store") && text.contains("--addr"),
        "{text}"
    );
    // The original store may reuse its address.
    drop(cluster.store("kv-1", address));
}

#[test]
fn a_store_belongs_to_one_cluster() {
    let one = Fixture::start();
    let two = Fixture::start();
    let [address] = free_addresses();
    drop(one.store("kv-1", address));
    let text = two.startup_error(&one.data("kv-1"), address);
    assert!(
        text.contains("kv-1") && text.contains("belongs to cluster") && text.contains("another directory"),
        "{text}"
    );
    drop(one.store("kv-1", address));
}

/// Mixes the Raft logs and data of different stores: within one cluster, and across two clusters with equal
/// store ids.
#[test]
fn mismatched_raft_logs_and_data_are_rejected() {
    let one = Fixture::start();
    let two = Fixture::start();
    let [first, second] = free_addresses();
    drop(one.store("kv-1", first));
    drop(one.store("kv-2", second));
    drop(two.store("kv-1", first));
    for (name, logs, data) in
        [("mixed", one.data("kv-1"), one.data("kv-2")), ("foreign", one.data("kv-1"), two.data("kv-1"))]
    {
        let mixed = one.data(name);
        std::fs::create_dir(&mixed).unwrap();
        copy(&logs.join("raft"), &mixed);
        copy(&data.join("db"), &mixed);
        let text = one.startup_error(&mixed, first);
        assert!(text.contains(name) && text.contains("is inconsistent"), "{text}");
    }
    for (name, lost, expected) in [("no-logs", "raft", "no raft logs"), ("no-data", "db", "no data")] {
        let half = one.data(name);
        copy(&one.data("kv-1"), &half);
        std::fs::remove_dir_all(half.join(lost)).unwrap();
        let text = one.startup_error(&half, first);
        assert!(text.contains(name) && text.contains(expected), "{text}");
    }
}
