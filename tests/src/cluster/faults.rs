//! Clusters for fault injection: starting and healing them, and observing them through PD's HTTP API.
//!
//! These methods panic on failure, which makes the cluster keep its logs.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_client::Client;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{Cluster, NodeId, Role, sql};
use crate::devices::{self, Devices};
use crate::limiter::{Waiting, Weight};
use crate::network::{CLIENT_HOST, Network};
use crate::process::{ServerProcess, binary, words};
use crate::wait::{TIMEOUT, eventually, holds_within, until_async, wait_until};

/// Allows only one cluster at a time, because several would compete for CPU.
static CLUSTER_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

/// Store configuration: small caches and frequent heartbeats to PD.
const KV_CONFIG: &str = "[engine]\nblock-cache-size = '32MiB'\nwrite-buffer-size = '8MiB'\n\
    [raft]\nstore-heartbeat-interval = '1s'\nregion-heartbeat-interval = '5s'\n";

/// Topology and features of a test cluster.
pub struct ClusterSpec {
    pub pds: usize,
    pub stores: usize,
    pub sqls: usize,
    /// The number of nodes. If it is not 0, they replace the separate processes.
    pub nodes: usize,
    /// Whether each process gets its own network namespace.
    pub network: bool,
    /// Whether the processes have [simulated devices](crate::devices).
    pub devices: bool,
    /// Whether the fail points of the processes are [armed](ServerProcess::arm_faults).
    pub fail_points: bool,
    /// Extra lines for the `[raft]` section of the store configuration.
    pub raft_config: &'static str,
}

impl Default for ClusterSpec {
    fn default() -> Self {
        ClusterSpec {
            pds: 3,
            stores: 3,
            sqls: 2,
            nodes: 0,
            network: false,
            devices: false,
            fail_points: false,
            raft_config: "",
        }
    }
}

/// The state that only a cluster for fault injection has.
pub(super) struct FaultInjection {
    /// The preloaded library that simulates devices.
    library: Option<PathBuf>,
    has_fail_points: bool,
    _guard: tokio::sync::MutexGuard<'static, ()>,
}

impl FaultInjection {
    /// Sets up a process to run in its network namespace, with its simulated devices and fail points.
    pub(super) fn prepare(&self, process: &mut ServerProcess, data_dir: &Path, network: Option<&Network>) {
        // The process is killed when the spawning thread exits, even if the test aborts.
        process.launcher = words(&["setpriv", "--pdeathsig", "KILL", "--"]);
        process.launcher.extend(network.map_or_else(Vec::new, |network| network.exec_prefix(process.host)));
        process.args.insert(1, "--insecure".to_owned());
        process.environment = vec![
            ("RUST_BACKTRACE".into(), "1".into()),
            ("RUTILE_ROOT_PASSWORD".into(), sql::PASSWORD.into()),
        ];
        if let Some(library) = &self.library {
            process.use_devices(library, data_dir);
        }
        if self.has_fail_points {
            process.arm_faults();
        }
    }
}

fn spawn_all(processes: &[ServerProcess]) {
    processes.iter().try_for_each(ServerProcess::spawn).unwrap();
}

/// A region as reported by PD.
#[derive(Debug)]
pub struct RegionStatus {
    pub id: u64,
    /// The start key in PD's format: memcomparable, and in hexadecimal.
    pub start_key: String,
    pub leader: Option<u64>,
    pub voters: Vec<u64>,
    /// Stores of all voting peers, including incoming and demoting voters.
    pub voting: Vec<u64>,
    /// Whether every peer is a voter that is neither down nor pending.
    pub is_healthy: bool,
}

/// The prefix of all keys of a table.
pub struct TablePrefix(pub Vec<u8>);

impl TablePrefix {
    /// Parses a prefix as `rutile ctl` prints it.
    fn parse(text: &str) -> Self {
        let byte = |offset: usize| u8::from_str_radix(&text[offset..offset + 2], 16).expect("hexadecimal");
        TablePrefix(("0x".len()..text.len()).step_by(2).map(byte).collect())
    }

    /// Returns the key of the row with an integer primary key.
    pub fn row_key(&self, id: i64) -> Vec<u8> {
        let mut key = [&self.0[..], b"_r"].concat();
        rutile_proto::codec::encode_i64(&mut key, id);
        key
    }
}

impl Cluster {
    /// Starts all processes and waits until SQL is served and every region is fully replicated.
    pub async fn launch(spec: ClusterSpec) -> Self {
        let waiting = Waiting::begin();
        let guard = CLUSTER_LOCK.lock().await;
        drop(waiting);
        let kv_settings = format!("{KV_CONFIG}{}", spec.raft_config);
        let mut cluster = Cluster::empty(Weight::TimingSensitive, kv_settings).unwrap();
        let library = spec.devices.then(|| devices::build_library(cluster.dir()));
        cluster.faults = Some(FaultInjection { library, has_fail_points: spec.fail_points, _guard: guard });
        cluster.network = if spec.network { Network::open() } else { None };
        if spec.nodes > 0 {
            cluster.define_nodes(spec.nodes).unwrap();
            cluster.start_processes(spec.nodes).await;
            let has_voters = || async { cluster.ctl_table(&["members"]).len() == 3 };
            eventually("PD has three voters", has_voters).await;
            cluster.keep_leaders_spread().unwrap();
            return cluster;
        }
        cluster.define_pds(spec.pds).unwrap();
        for _ in 0..spec.stores {
            cluster.define_store(|port| port).unwrap();
        }
        for _ in 0..spec.sqls {
            cluster.define_sql("").unwrap();
        }
        cluster.start_processes(spec.stores).await;
        cluster
    }

    /// Returns whether [`ServerProcess::set_devices`] can be used.
    pub fn has_devices(&self) -> bool {
        self.faults.as_ref().is_some_and(|faults| faults.library.is_some())
    }

    async fn start_processes(&self, stores: usize) {
        spawn_all(self.processes_with_role(Role::Pd));
        eventually("PD has a leader", || async { self.pd_leader().await.is_some() }).await;
        spawn_all(&self.stores);
        eventually("the stores are up", || async {
            assert_eq!(self.unexpected_exit(), None);
            self.stores().await.len() == stores
        })
        .await;
        spawn_all(&self.sql);
        for address in self.sql_addresses() {
            eventually("a SQL server accepts connections", || async {
                assert_eq!(self.unexpected_exit(), None);
                sql::connect(address, "").await.is_ok()
            })
            .await;
        }
        self.query("CREATE DATABASE IF NOT EXISTS test").await;
        let replicas = stores.min(3);
        eventually("every region has its replicas", || self.is_healthy(replicas)).await;
    }

    /// Connects a key-value client.
    pub async fn client(&self) -> Client {
        let mut client = None;
        eventually("a client connects", || async { Client::connect(&self.pd_endpoints()).await.is_ok() })
            .await;
        while client.is_none() {
            client = Client::connect(&self.pd_endpoints()).await.ok();
        }
        client.expect("connected")
    }

    /// Runs a statement on the first SQL server and panics if it fails.
    pub async fn query(&self, statement: &str) {
        let mut conn = sql::connect(self.sql_addresses()[0], "").await.unwrap();
        conn.query_drop(statement).await.unwrap_or_else(|e| panic!("{statement}: {e}"));
    }

    /// Waits until a newly created table is visible on every SQL server.
    pub async fn wait_for_table(&self, table: &str) {
        for address in self.sql_addresses() {
            let mut conn = sql::connect(address, "").await.unwrap();
            let probe = format!("SELECT 1 FROM {table} LIMIT 1");
            let is_visible = async || Ok(conn.query_drop(&probe).await.is_ok());
            until_async("the table is visible on every server", is_visible).await.unwrap();
        }
    }

    /// Makes a region start at each of the tables, and returns their key prefixes. The tables must be new,
    /// and listed in the order of their creation.
    pub fn split_tables(&self, tables: &[&str]) -> Vec<TablePrefix> {
        let first = self.region_of_table(tables[0]).unwrap();
        let id = first.id.to_string();
        let keys = tables.iter().map(|table| format!("table:{table}"));
        let args: Vec<String> = words(&["operators", "add", "split", &id]).into_iter().chain(keys).collect();
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let mut starts = vec![];
        wait_until("the tables have regions of their own", || {
            // This is rejected while another operator is running, and after the split.
            self.ctl(&args).ok();
            starts = vec![first.start.clone()];
            for table in tables {
                let start = self.region_of_table(table)?.start;
                if starts.contains(&start) {
                    return Ok(false);
                }
                starts.push(start);
            }
            Ok(true)
        })
        .unwrap();
        starts[1..].iter().map(|start| TablePrefix::parse(start)).collect()
    }

    /// The rows of a table that `rutile ctl` prints, without the header, split into fields.
    pub fn ctl_table(&self, args: &[&str]) -> Vec<Vec<String>> {
        let text = String::from_utf8(self.ctl_output(args).unwrap().stdout).unwrap();
        text.lines().skip(1).map(|line| line.split('\t').map(str::to_owned).collect()).collect()
    }

    /// Requests a path under `/pd/api/v1` and returns the first successful response from any PD member.
    pub async fn pd_get(&self, path: &str) -> Option<Value> {
        self.pd_call("GET", path, "").await
    }

    /// Asks PD to start an operator, and returns whether it has.
    pub async fn add_operator(&self, operator: &Value) -> bool {
        self.pd_call("POST", "/operators", &operator.to_string()).await.is_some()
    }

    async fn pd_call(&self, method: &str, path: &str, body: &str) -> Option<Value> {
        for node in self.with_role(Role::Pd) {
            let request = http_call(self[node].address, method, path, body);
            if let Ok(Ok(value)) = tokio::time::timeout(std::time::Duration::from_secs(2), request).await {
                return Some(value);
            }
        }
        None
    }

    /// Returns the node of the PD leader.
    pub async fn pd_leader(&self) -> Option<NodeId> {
        let leader = self.pd_get("/leader").await?;
        let url = leader["client_urls"][0].as_str()?.to_owned();
        self.with_role(Role::Pd).find(|node| url.ends_with(&format!("//{}", self[*node].address)))
    }

    /// Returns the leader and region counts of each store that is up.
    pub async fn stores(&self) -> BTreeMap<u64, (i64, i64)> {
        let response = self.pd_get("/stores").await.unwrap_or_default();
        let stores = response["stores"].as_array().cloned().unwrap_or_default();
        let up = stores.iter().filter(|store| store["store"]["state_name"] == "Up");
        up.filter_map(|store| {
            let status = &store["status"];
            let counts = (status["leader_count"].as_i64()?, status["region_count"].as_i64()?);
            Some((store["store"]["id"].as_u64()?, counts))
        })
        .collect()
    }

    /// Returns the store id of a process, once it has registered with PD.
    pub async fn store_id(&self, node: NodeId) -> Option<u64> {
        let response = self.pd_get("/stores").await?;
        let address = self.address(node).to_string();
        let store =
            response["stores"].as_array()?.iter().find(|s| s["store"]["address"] == address.as_str())?;
        store["store"]["id"].as_u64()
    }

    /// Returns the node that runs a store.
    pub async fn store_process(&self, id: u64) -> Option<NodeId> {
        let store = self.pd_get(&format!("/store/{id}")).await?;
        let address = store["store"]["address"].as_str()?.to_owned();
        self.with_role(Role::Kv).find(|node| self.address(*node).to_string() == address)
    }

    /// Returns all regions in key order, or none if PD does not respond.
    pub async fn region_infos(&self) -> Vec<RegionStatus> {
        let response = self.pd_get("/regions").await.unwrap_or_default();
        let regions = response["regions"].as_array().cloned().unwrap_or_default();
        regions.iter().map(region_info).collect()
    }

    /// Returns whether every region has a leader and exactly `replicas` healthy voters.
    pub async fn is_healthy(&self, replicas: usize) -> bool {
        let regions = self.region_infos().await;
        !regions.is_empty()
            && regions.iter().all(|r| r.is_healthy && r.voters.len() == replicas && r.leader.is_some())
    }

    /// Returns the node of the store that leads the first region of a table.
    pub async fn leader_of(&self, table: &str) -> Option<NodeId> {
        let id = self.ctl_table(&["region", "table", table]).first()?.first()?.clone();
        let region = region_info(&self.pd_get(&format!("/region/id/{id}")).await?);
        self.store_process(region.leader?).await
    }

    /// Runs `rutile doctor`, and returns the check and the message of each warning and problem. It leaves out
    /// the findings about the open file limit and the free space of the test machine.
    pub async fn doctor(&self) -> Vec<(String, String)> {
        self.doctor_with(&[]).await
    }

    /// Like [`Cluster::doctor`], with further flags. If it fails without printing a problem, its error is
    /// returned as a finding of the check `failed`.
    pub async fn doctor_with(&self, flags: &[&str]) -> Vec<(String, String)> {
        let mut command = tokio::process::Command::new(binary().unwrap());
        command.args(["doctor", "--pd", &self.pd_endpoints().join(",")]).args(flags).kill_on_drop(true);
        let output = command.output().await.unwrap();
        let text = String::from_utf8(output.stdout).unwrap();
        let mut findings = Vec::new();
        let mut message = "";
        if !output.status.success() && !text.contains("PROBLEM") {
            findings.push(("failed".to_owned(), String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        for line in text.lines() {
            if line.starts_with("PROBLEM") || line.starts_with("warning") {
                message = line.split_once(": ").map_or(line, |(_, message)| message);
            } else if let Some((_, check)) = line.split_once("See docs/operating/runbooks.md#")
                && !matches!(check, "open-files" | "disk-filling" | "file-permissions")
            {
                findings.push((check.to_owned(), message.to_owned()));
            }
        }
        findings
    }

    /// Describes the first process that exited unexpectedly, if any.
    pub fn unexpected_exit(&self) -> Option<String> {
        self.processes().find_map(ServerProcess::unexpected_exit)
    }

    /// Clears all network, disk and clock faults and resumes or restarts every process. PD starts first,
    /// because the other processes exit if they cannot reach it.
    pub async fn heal(&self) {
        if let Some(network) = &self.network {
            network.heal();
        }
        for process in self.processes() {
            if self.has_devices() {
                process.set_devices(&Devices::default());
            }
            process.signal(Signal::SIGCONT).unwrap();
        }
        spawn_all(self.processes_with_role(Role::Pd));
        if self.stores.iter().chain(&self.sql).any(|process| !process.is_running()) {
            eventually("PD has a leader", || async { self.pd_leader().await.is_some() }).await;
        }
        spawn_all(&self.stores);
        spawn_all(&self.sql);
    }

    /// Partitions a host from all other cluster hosts, and optionally from the clients.
    pub fn isolate(&self, host: u8, from_clients: bool) {
        let Some(network) = &self.network else { return };
        for other in self.processes().map(|process| process.host).filter(|other| *other != host) {
            network.partition(host, other);
        }
        if from_clients {
            network.partition(host, CLIENT_HOST);
        }
    }

    /// Asserts that no process exited unexpectedly or panicked.
    pub fn assert_no_crashes(&self) {
        assert_eq!(self.unexpected_exit(), None);
        let panics: Vec<String> = self.processes().flat_map(ServerProcess::error_log_lines).collect();
        let panics: Vec<&String> = panics.iter().filter(|line| line.contains("panicked at")).collect();
        assert!(panics.is_empty(), "{panics:#?}");
    }

    /// Waits until every region is fully replicated again.
    pub async fn wait_for_recovery(&self, replicas: usize) {
        if holds_within(TIMEOUT, || self.is_healthy(replicas)).await {
            return;
        }
        let show =
            |args: &[&str]| String::from_utf8_lossy(&self.ctl_output(args).unwrap().stdout).into_owned();
        let errors: Vec<String> = self.processes().flat_map(ServerProcess::error_log_lines).collect();
        panic!(
            "regions do not recover; ended: {:?}\n{}\n{}\n{}\n{}\n{:#?}",
            self.unexpected_exit(),
            errors[errors.len().saturating_sub(20)..].join("\n"),
            show(&["stores"]),
            show(&["regions"]),
            show(&["operators"]),
            self.region_infos().await
        );
    }
}

fn region_info(region: &Value) -> RegionStatus {
    let peers = region["peers"].as_array().cloned().unwrap_or_default();
    let is_empty = |name: &str| region[name].as_array().is_none_or(Vec::is_empty);
    let stores = |has_role: &dyn Fn(&Value) -> bool| -> Vec<u64> {
        peers
            .iter()
            .filter(|peer| has_role(&peer["role_name"]))
            .filter_map(|peer| peer["store_id"].as_u64())
            .collect()
    };
    let voters = stores(&|role| role == "Voter");
    RegionStatus {
        id: region["id"].as_u64().unwrap_or_default(),
        start_key: region["start_key"].as_str().unwrap_or_default().to_owned(),
        leader: region["leader"]["store_id"].as_u64(),
        is_healthy: voters.len() == peers.len() && is_empty("down_peers") && is_empty("pending_peers"),
        voting: stores(&|role| role != "Learner"),
        voters,
    }
}

async fn http_call(address: SocketAddr, method: &str, path: &str, body: &str) -> std::io::Result<Value> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!(
        "{method} /pd/api/v1{path} HTTP/1.0\r\nHost: {address}\r\nConnection: close\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    stream.write_all(request.as_bytes()).await?;
    let mut response = vec![];
    stream.read_to_end(&mut response).await?;
    let response = String::from_utf8_lossy(&response);
    let bad = || std::io::Error::other(response.lines().next().unwrap_or("no response").to_owned());
    let (head, body) = response.split_once("\r\n\r\n").ok_or_else(bad)?;
    if head.split_whitespace().nth(1) != Some("200") {
        return Err(bad());
    }
    serde_json::from_str(body).map_err(std::io::Error::other)
}
