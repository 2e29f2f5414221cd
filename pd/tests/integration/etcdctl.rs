//! Tests the etcd service with `etcdctl` against any member of a three-member group.
//!
//! The tests fail if `etcdctl` (Debian package etcd-client) is missing. `make setup` installs it.

use std::process::{Command, Output, Stdio};
use std::time::Duration;

use rutile_pd::{Config, Server};
use tokio::net::TcpListener;

struct Group {
    servers: Vec<Server>,
    endpoints: Vec<String>,
    _dir: tempfile::TempDir,
}

impl Group {
    async fn start(size: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut ports = Vec::new();
        for _ in 0..size {
            let bind = || TcpListener::bind("127.0.0.1:0");
            ports.push((bind().await.unwrap(), bind().await.unwrap()));
        }
        let address = |port: &TcpListener| port.local_addr().unwrap().to_string();
        let endpoints: Vec<String> = ports.iter().map(|(client, _)| address(client)).collect();
        let list: Vec<String> =
            ports.iter().enumerate().map(|(i, (_, peer))| format!("m{i}=http://{}", address(peer))).collect();
        let mut servers = Vec::new();
        for (i, (client, peer)) in ports.into_iter().enumerate() {
            let config = Config {
                name: format!("m{i}"),
                data_dir: dir.path().join(format!("m{i}")),
                client_addr: address(&client),
                peer_addr: address(&peer),
                initial_cluster: list.join(","),
                ..Config::default()
            };
            let server = Server::start(config).await.unwrap();
            server.serve_peers(peer).await.unwrap();
            server.serve(client).await.unwrap();
            servers.push(server);
        }
        let elected = async {
            while !servers.iter().any(Server::is_leader) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(90), elected).await.expect("a leader is elected");
        Group { servers, endpoints, _dir: dir }
    }

    fn command(&self, endpoints: &[String], args: &[&str]) -> Command {
        let mut command = Command::new("etcdctl");
        command.env("ETCDCTL_API", "3").arg("--endpoints").arg(endpoints.join(",")).args(args);
        command
    }

    async fn run(&self, args: &[&str]) -> Output {
        self.run_at(&self.endpoints, args).await
    }

    async fn run_at(&self, endpoints: &[String], args: &[&str]) -> Output {
        let mut command = self.command(endpoints, args);
        tokio::task::spawn_blocking(move || command.output().unwrap()).await.unwrap()
    }

    /// Runs a command that must succeed and returns its stdout.
    async fn ok(&self, args: &[&str]) -> String {
        let output = self.run(args).await;
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Runs a command that must fail and returns its stderr.
    async fn fails(&self, args: &[&str]) -> String {
        let output = self.run(args).await;
        assert!(!output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    async fn shutdown(self) {
        for server in self.servers {
            server.shutdown().await;
        }
    }
}

fn revision(json: &str) -> i64 {
    let value: serde_json::Value = serde_json::from_str(json).unwrap();
    value["header"]["revision"].as_i64().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_older_revisions() {
    let group = Group::start(3).await;
    // Send a request to every member; followers forward it to the leader.
    for (i, endpoint) in group.endpoints.iter().enumerate() {
        let key = format!("key{i}");
        let value = format!("v{i}");
        let put = group.run_at(std::slice::from_ref(endpoint), &["put", &key, &value]).await;
        assert!(put.status.success(), "{put:?}");
    }
    assert_eq!(group.ok(&["get", "--prefix", "key"]).await, "key0\nv0\nkey1\nv1\nkey2\nv2\n");
    assert_eq!(
        group.ok(&["get", "--prefix", "key", "--keys-only", "--order=DESCEND", "--limit=2"]).await,
        "key2\n\nkey1\n\n"
    );
    assert_eq!(group.ok(&["get", "key0", "key2", "--print-value-only"]).await, "v0\nv1\n");

    let before = revision(&group.ok(&["get", "key0", "-w", "json"]).await);
    assert_eq!(group.ok(&["put", "key0", "new", "--prev-kv"]).await, "OK\nkey0\nv0\n");
    assert_eq!(group.ok(&["del", "key1"]).await, "1\n");
    let rev_flag = format!("--rev={before}");
    assert_eq!(group.ok(&["get", "--prefix", "key", &rev_flag]).await, "key0\nv0\nkey1\nv1\nkey2\nv2\n");
    assert_eq!(group.ok(&["get", "--prefix", "key"]).await, "key0\nnew\nkey2\nv2\n");
    let future = group.fails(&["get", "key0", "--rev=99999"]).await;
    assert!(future.contains("future revision"), "{future}");

    let now = (before + 2).to_string();
    assert!(group.ok(&["compact", &now]).await.contains("compacted revision"));
    let error = group.fails(&["get", "key0", &rev_flag]).await;
    assert!(error.contains("has been compacted"), "{error}");
    let error = group.fails(&["compact", &now]).await;
    assert!(error.contains("has been compacted"), "{error}");
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_watches_and_leases() {
    let group = Group::start(3).await;
    group.ok(&["put", "a", "1"]).await;
    let script = "value(\"a\") = \"1\"\n\nput a 2\nget a\n\nput a 3\n\n";
    let mut txn = group.command(&group.endpoints, &["txn"]);
    let output = tokio::task::spawn_blocking(move || {
        use std::io::Write as _;
        let mut child = txn.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        child.stdin.take().unwrap().write_all(script.as_bytes()).unwrap();
        child.wait_with_output().unwrap()
    });
    let output = String::from_utf8(output.await.unwrap().stdout).unwrap();
    assert!(output.contains("SUCCESS") && output.contains("a\n2"), "{output}");

    // A watch from a past revision receives all events in order, through every member.
    let start = revision(&group.ok(&["get", "a", "-w", "json"]).await) - 1;
    for endpoint in &group.endpoints {
        let rev_flag = format!("--rev={start}");
        let args = ["watch", &rev_flag, "a"];
        let mut watch = group.command(std::slice::from_ref(endpoint), &args);
        let seen = tokio::task::spawn_blocking(move || {
            use std::io::BufRead as _;
            let mut child = watch.stdout(Stdio::piped()).spawn().unwrap();
            let lines = std::io::BufReader::new(child.stdout.take().unwrap()).lines();
            let seen: Vec<String> = lines.take(6).map(Result::unwrap).collect();
            child.kill().unwrap();
            child.wait().unwrap();
            seen
        });
        let seen = tokio::time::timeout(Duration::from_secs(90), seen).await.expect("events arrive").unwrap();
        assert_eq!(seen, ["PUT", "a", "1", "PUT", "a", "2"]);
    }

    let granted = group.ok(&["lease", "grant", "60"]).await;
    let lease = granted.split(' ').nth(1).unwrap().to_owned();
    group.ok(&["put", "--lease", &lease, "held", "x"]).await;
    assert!(group.ok(&["lease", "timetolive", "--keys", &lease]).await.contains("attached keys([held])"));
    assert!(group.ok(&["lease", "list"]).await.contains(&lease));
    assert!(group.ok(&["lease", "keep-alive", "--once", &lease]).await.contains("keepalived with TTL(60)"));
    group.ok(&["lease", "revoke", &lease]).await;
    assert_eq!(group.ok(&["get", "held"]).await, "");
    let unknown = group.fails(&["put", "--lease", &lease, "held", "x"]).await;
    assert!(unknown.contains("lease not found"), "{unknown}");
    // Clients build distributed locks from these primitives.
    assert!(group.ok(&["lock", "mutex", "echo", "held"]).await.contains("held"));
    group.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_and_their_status() {
    let group = Group::start(3).await;
    let all_known = async {
        loop {
            let list = group.ok(&["member", "list"]).await;
            if group.endpoints.iter().all(|endpoint| list.contains(&format!("http://{endpoint}"))) {
                return list;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let list = tokio::time::timeout(Duration::from_secs(90), all_known).await.expect("all members are known");
    assert_eq!(list.lines().filter(|line| line.contains("started")).count(), 3);
    let health = group.run(&["endpoint", "health"]).await;
    assert!(health.status.success(), "{health:?}");
    let status = group.ok(&["endpoint", "status", "-w", "json"]).await;
    let status: serde_json::Value = serde_json::from_str(&status).unwrap();
    let statuses = status.as_array().unwrap();
    let leader = statuses[0]["Status"]["leader"].as_u64().unwrap();
    assert!(statuses.len() == 3 && statuses.iter().all(|s| s["Status"]["leader"].as_u64() == Some(leader)));

    // Leadership moves to the requested member.
    let leader_index =
        statuses.iter().position(|s| s["Status"]["header"]["member_id"].as_u64() == Some(leader)).unwrap();
    let other =
        statuses.iter().find(|s| s["Status"]["header"]["member_id"].as_u64() != Some(leader)).unwrap();
    let other = format!("{:x}", other["Status"]["header"]["member_id"].as_u64().unwrap());
    let leader_endpoint = [statuses[leader_index]["Endpoint"].as_str().unwrap().to_owned()];
    let moved = group.run_at(&leader_endpoint, &["move-leader", &other]).await;
    assert!(moved.status.success(), "{moved:?}");
    group.shutdown().await;
}
