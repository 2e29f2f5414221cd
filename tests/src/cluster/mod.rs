//! A cluster of PD, store and SQL server processes. All are killed when it is dropped.
//!
//! [`Cluster::start`] builds one step by step on 127.0.0.1. [`Cluster::launch`] starts a whole one for fault
//! injection, optionally with a network namespace per process. In a cluster of nodes (`rutile start`), every
//! process has all three roles.

mod faults;
pub mod sql;

use std::net::SocketAddr;
use std::ops::Index;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};

use anyhow::{Context, Result, ensure};

use crate::limiter::{Permit, Weight};
use crate::network::Network;
use crate::ports;
use crate::process::{ServerProcess, binary, localhost, words};
use crate::wait::wait_until;
use faults::FaultInjection;
pub use faults::{ClusterSpec, RegionStatus, TablePrefix};

/// Short heartbeat intervals, so that tests run quickly.
const KV_SETTINGS: &str = "[raft]\nstore-heartbeat-interval = '500ms'\nregion-heartbeat-interval = '1s'\n";
/// A node's default ports: PD, store, SQL and status.
const NODE_PORTS: [u16; 4] = [2379, 20160, 4000, 10780];

/// The kind of server that a process runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Pd,
    Kv,
    Sql,
}

/// Identifies a process of a cluster: `cluster[node]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeId(Role, usize);

/// A running cluster. Its logs and data are kept if the test panics or `FAULT_KEEP` is set.
pub struct Cluster {
    // Fields are dropped in order: the processes before their network and directory, and the permits last.
    pub pds: Vec<ServerProcess>,
    pub stores: Vec<ServerProcess>,
    pub sql: Vec<ServerProcess>,
    /// The processes of a cluster of nodes, each with the address of its PD member.
    pub nodes: Vec<ServerProcess>,
    /// The addresses of each node's store and SQL server.
    node_addresses: Vec<[SocketAddr; 2]>,
    pub network: Option<Network>,
    dir: tempfile::TempDir,
    kv_settings: String,
    _permit: Permit,
    faults: Option<FaultInjection>,
}

impl Index<NodeId> for Cluster {
    type Output = ServerProcess;

    fn index(&self, NodeId(role, index): NodeId) -> &ServerProcess {
        &self.processes_with_role(role)[index]
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if !std::thread::panicking() && std::env::var_os("FAULT_KEEP").is_none() {
            return;
        }
        for process in self.processes() {
            process.kill();
            process.error_log_lines().iter().rev().take(5).for_each(|line| eprintln!("{line}"));
        }
        eprintln!("logs and data are kept in {}", self.keep().display());
    }
}

impl Cluster {
    /// Starts a cluster with only PD.
    ///
    /// # Errors
    ///
    /// Fails if PD does not start.
    pub fn start() -> Result<Cluster> {
        Cluster::start_configured("")
    }

    /// Starts a cluster with only PD. Stores that are added later get `raft_settings` in their `[raft]`
    /// section.
    ///
    /// # Errors
    ///
    /// Fails if PD does not start.
    pub fn start_configured(raft_settings: &str) -> Result<Cluster> {
        let mut cluster = Cluster::with_pds(1)?;
        cluster.kv_settings.push_str(raft_settings);
        Ok(cluster)
    }

    /// Starts a PD group of `count` members, without stores, and waits until all accept connections.
    ///
    /// # Errors
    ///
    /// Fails if a member cannot be started or does not become ready.
    pub fn with_pds(count: usize) -> Result<Cluster> {
        let mut cluster = Cluster::empty(Weight::Cluster, KV_SETTINGS.to_owned())?;
        cluster.define_pds(count)?;
        cluster.pds.iter().try_for_each(ServerProcess::spawn)?;
        cluster.pds.iter().try_for_each(ServerProcess::wait_ready)?;
        Ok(cluster)
    }

    /// Defines `count` nodes without starting them. They join the first three, and get `kv_settings` appended
    /// to the `[raft]` section of their stores.
    ///
    /// # Errors
    ///
    /// Fails if ports or files cannot be allocated.
    pub fn of_nodes(count: usize, kv_settings: &str) -> Result<Cluster> {
        let mut cluster = Cluster::empty(Weight::CpuHeavy, format!("{KV_SETTINGS}{kv_settings}"))?;
        cluster.define_nodes(count)?;
        Ok(cluster)
    }

    fn empty(weight: Weight, kv_settings: String) -> Result<Cluster> {
        let permit = Permit::acquire(weight);
        Ok(Cluster {
            pds: Vec::new(),
            stores: Vec::new(),
            sql: Vec::new(),
            nodes: Vec::new(),
            node_addresses: Vec::new(),
            network: None,
            dir: tempfile::Builder::new().prefix("rutile-cluster-").tempdir()?,
            kv_settings,
            _permit: permit,
            faults: None,
        })
    }

    /// Starts a cluster with `count` stores and waits until all regions are fully replicated.
    ///
    /// # Errors
    ///
    /// Fails if a process does not start or replication times out.
    pub fn with_stores(count: usize) -> Result<Cluster> {
        let mut cluster = Cluster::start()?;
        cluster.add_stores(count)?;
        Ok(cluster)
    }

    /// Adds stores and waits until every region has one replica per store, up to three.
    ///
    /// # Errors
    ///
    /// Fails if a store does not start or replication times out.
    pub fn add_stores(&mut self, count: usize) -> Result<()> {
        for _ in 0..count {
            self.add_store(|port| port)?;
        }
        let replicas = self.stores.len().min(3);
        wait_until("every region has its replicas", || {
            let regions = self.regions()?;
            Ok(!regions.is_empty() && regions.iter().all(|region| region.stores.len() == replicas))
        })
    }

    /// Keeps the nodes from gathering the leaders of each database, so that a test's transactions span nodes.
    ///
    /// # Errors
    ///
    /// Fails if PD has no leader in time.
    pub fn keep_leaders_spread(&self) -> Result<()> {
        wait_until("the leaders stay spread", || {
            self.ctl(&["scheduler", "off", "leader-affinity"]).map(|_| true)
        })
    }

    /// Preserves the logs and data after the cluster is dropped, and returns their directory.
    pub fn keep(&mut self) -> &Path {
        self.dir.disable_cleanup(true);
        self.dir.path()
    }

    /// The directory of all logs, configuration files and data directories.
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the data directory of a process.
    pub fn data_dir(&self, node: NodeId) -> PathBuf {
        self.dir().join(&self[node].name)
    }

    fn processes_with_role(&self, role: Role) -> &[ServerProcess] {
        match role {
            _ if !self.nodes.is_empty() => &self.nodes,
            Role::Pd => &self.pds,
            Role::Kv => &self.stores,
            Role::Sql => &self.sql,
        }
    }

    /// The processes that have a role.
    pub fn with_role(&self, role: Role) -> impl Iterator<Item = NodeId> + use<> {
        (0..self.processes_with_role(role).len()).map(move |index| NodeId(role, index))
    }

    /// Returns the address at which a process serves its role.
    pub fn address(&self, node: NodeId) -> SocketAddr {
        match (node.0, self.node_addresses.get(node.1)) {
            (Role::Kv, Some([store, _])) => *store,
            (Role::Sql, Some([_, sql])) => *sql,
            _ => self[node].address,
        }
    }

    /// Returns the address at which a process serves `/status` and `/metrics`.
    pub fn status_address(&self, node: NodeId) -> SocketAddr {
        let process = &self[node];
        match (process.flag("--status-port"), process.flag("--status-addr")) {
            (Some(port), _) => SocketAddr::new(process.address.ip(), port.parse().expect("a port")),
            (_, Some(address)) => address.parse().expect("an address"),
            _ => process.address,
        }
    }

    /// All processes, in start order: PD members, stores, SQL servers, nodes.
    pub fn processes(&self) -> impl Iterator<Item = &ServerProcess> {
        self.pds.iter().chain(&self.stores).chain(&self.sql).chain(&self.nodes)
    }

    pub fn pd_endpoints(&self) -> Vec<String> {
        self.with_role(Role::Pd).map(|pd| self.address(pd).to_string()).collect()
    }

    pub fn sql_addresses(&self) -> Vec<SocketAddr> {
        self.with_role(Role::Sql).map(|server| self.address(server)).collect()
    }

    /// The addresses of a process: `default_ports` on a new host of the network, or else free local ports.
    fn allocate_addresses<const N: usize>(
        &self,
        host: u8,
        default_ports: [u16; N],
    ) -> Result<[SocketAddr; N]> {
        let Some(network) = &self.network else { return Ok(ports::free()?.map(localhost)) };
        network.add_host(host).map_err(anyhow::Error::msg)?;
        Ok(default_ports.map(|port| SocketAddr::new(network.address(host), port)))
    }

    fn new_process(&self, name: &str, host: u8, address: SocketAddr, args: Vec<String>) -> ServerProcess {
        let mut process = ServerProcess::new(self.dir(), name, address, args);
        process.host = host;
        if let Some(faults) = &self.faults {
            faults.prepare(&mut process, &self.dir().join(name), self.network.as_ref());
        }
        process
    }

    /// Adds a process without starting it.
    fn define(&mut self, role: Role, name: &str, host: u8, address: SocketAddr, args: Vec<String>) -> NodeId {
        let process = self.new_process(name, host, address, args);
        let processes = match role {
            Role::Pd => &mut self.pds,
            Role::Kv => &mut self.stores,
            Role::Sql => &mut self.sql,
        };
        processes.push(process);
        NodeId(role, processes.len() - 1)
    }

    fn define_pds(&mut self, count: usize) -> Result<()> {
        let mut members = Vec::new();
        for host in 1..=u8::try_from(count)? {
            members.push((format!("pd-{host}"), host, self.allocate_addresses(host, [2379, 2380])?));
        }
        let urls: Vec<_> =
            members.iter().map(|(name, _, [_, peer])| format!("{name}=http://{peer}")).collect();
        for (name, host, [client, peer]) in members {
            let data = self.dir().join(&name).display().to_string();
            let mut args = words(&["pd", "--name", &name, "--data-dir", &data]);
            args.extend(words(&["--client-addr", &client.to_string(), "--peer-addr", &peer.to_string()]));
            args.extend(words(&["--initial-cluster", &urls.join(",")]));
            self.define(Role::Pd, &name, host, client, args);
        }
        Ok(())
    }

    fn define_nodes(&mut self, count: usize) -> Result<()> {
        let hosts = 1..=u8::try_from(count)?;
        let addresses = hosts.map(|host| self.allocate_addresses(host, NODE_PORTS));
        let addresses: Vec<[SocketAddr; 4]> = addresses.collect::<Result<_>>()?;
        let join: Vec<String> = addresses.iter().take(3).map(|[pd, ..]| pd.to_string()).collect();
        std::fs::write(self.dir().join("node.toml"), self.kv_settings.replace('[', "[kv."))?;
        for (host, addresses) in (1..).zip(addresses) {
            self.push_node(host, addresses, &join);
        }
        Ok(())
    }

    /// Adds a node to a cluster of nodes without starting it. The returned id refers to the node's store.
    ///
    /// # Errors
    ///
    /// Fails if no address is available.
    pub fn define_node(&mut self) -> Result<NodeId> {
        let host = u8::try_from(self.nodes.len() + 1)?;
        let addresses = self.allocate_addresses(host, NODE_PORTS)?;
        let join: Vec<String> = self.nodes.iter().take(3).map(|node| node.address.to_string()).collect();
        self.push_node(host, addresses, &join);
        Ok(NodeId(Role::Kv, self.nodes.len() - 1))
    }

    fn push_node(&mut self, host: u8, [pd, store, sql, status]: [SocketAddr; 4], join: &[String]) {
        let name = format!("node-{host}");
        let config = self.dir().join("node.toml").display().to_string();
        let data = self.dir().join(&name).display().to_string();
        let mut args = words(&["start", "--config", &config, "--data-dir", &data]);
        for (flag, address) in
            [("--pd-port", pd), ("--kv-port", store), ("--sql-port", sql), ("--status-port", status)]
        {
            args.extend(words(&[flag, &address.port().to_string()]));
        }
        args.extend(words(&["--join", &join.join(",")]));
        self.nodes.push(self.new_process(&name, host, pd, args));
        self.node_addresses.push([store, sql]);
    }

    /// Adds a store without starting it. `advertise` maps its listening port to the port that it advertises.
    ///
    /// # Errors
    ///
    /// Fails if no address is available, or if the configuration file cannot be written.
    pub fn define_store(&mut self, advertise: impl FnOnce(u16) -> u16) -> Result<NodeId> {
        let number = u8::try_from(self.stores.len() + 1)?;
        let name = format!("kv-{number}");
        let host = 10 + number;
        let [address, status] = self.allocate_addresses(host, [20160, 20180])?;
        let advertised = SocketAddr::new(address.ip(), advertise(address.port()));
        let settings = self.dir().join(format!("{name}.toml"));
        std::fs::write(&settings, &self.kv_settings)?;
        let data = self.dir().join(&name).display().to_string();
        let mut args = words(&["kv", "--config", &settings.display().to_string(), "--data-dir", &data]);
        args.extend(words(&["--addr", &address.to_string(), "--advertise-addr", &advertised.to_string()]));
        args.extend(words(&["--status-addr", &status.to_string(), "--pd", &self.pd_endpoints().join(",")]));
        Ok(self.define(Role::Kv, &name, host, address, args))
    }

    fn define_sql(&mut self, settings: &str) -> Result<NodeId> {
        let number = u8::try_from(self.sql.len() + 1)?;
        let name = format!("sql-{number}");
        let host = 20 + number;
        let [address, status] = self.allocate_addresses(host, [4000, 10780])?;
        let config = self.dir().join(format!("{name}.toml"));
        std::fs::write(&config, settings)?;
        let mut args = words(&["sql", "--config", &config.display().to_string()]);
        args.extend(words(&["--addr", &address.to_string(), "--status-addr", &status.to_string()]));
        args.extend(words(&["--pd", &self.pd_endpoints().join(",")]));
        Ok(self.define(Role::Sql, &name, host, address, args))
    }

    /// Adds a store. `advertise` maps its listening port to the port that it advertises.
    ///
    /// # Errors
    ///
    /// Fails if the store does not start.
    pub fn add_store(&mut self, advertise: impl FnOnce(u16) -> u16) -> Result<()> {
        let store = self.define_store(advertise)?;
        self[store].spawn()?;
        self[store].wait_ready()
    }

    /// Adds a SQL server.
    ///
    /// # Errors
    ///
    /// Fails if the server does not start.
    pub fn add_sql(&mut self) -> Result<()> {
        self.add_sql_configured("")
    }

    /// Adds a SQL server with the given configuration file contents.
    ///
    /// # Errors
    ///
    /// Fails if the server does not start.
    pub fn add_sql_configured(&mut self, settings: &str) -> Result<()> {
        let server = self.define_sql(settings)?;
        self[server].spawn()?;
        self[server].wait_ready()
    }

    /// Connects to the first SQL server.
    ///
    /// # Errors
    ///
    /// Fails if the connection cannot be established.
    pub async fn connect(&self, database: &str) -> Result<mysql_async::Conn> {
        crate::process::connect(self.sql_addresses()[0].port(), database).await
    }

    /// Runs `rutile ctl` and returns its output, whether it succeeds or not.
    ///
    /// # Errors
    ///
    /// Fails if the binary cannot be found or started.
    pub fn ctl_output(&self, args: &[&str]) -> Result<Output> {
        Ok(Command::new(binary()?)
            .args(["ctl", "--pd", &self.pd_endpoints().join(",")])
            .args(args)
            .output()?)
    }

    /// Runs `rutile ctl` and returns its output.
    ///
    /// # Errors
    ///
    /// Fails with the command's stderr if it exits unsuccessfully.
    pub fn ctl(&self, args: &[&str]) -> Result<String> {
        let output = self.ctl_output(args)?;
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end().to_owned();
        ensure!(output.status.success(), "{}", text(&output.stderr));
        Ok(text(&output.stdout))
    }

    /// Runs `rutile ctl` with a closed stdout. Returns its exit status and stderr.
    ///
    /// # Errors
    ///
    /// Fails if the command cannot be spawned.
    pub fn ctl_with_closed_stdout(&self, args: &[&str]) -> Result<(ExitStatus, String)> {
        let mut command = Command::new(binary()?);
        command.args(["ctl", "--pd", &self.pd_endpoints().join(",")]).args(args);
        let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        drop(child.stdout.take());
        let output = child.wait_with_output()?;
        Ok((output.status, String::from_utf8_lossy(&output.stderr).into_owned()))
    }

    /// Returns all regions, as listed by `rutile ctl regions`.
    ///
    /// # Errors
    ///
    /// Fails if `rutile ctl` fails or its output cannot be parsed.
    pub fn regions(&self) -> Result<Vec<RegionLine>> {
        self.ctl(&["regions"])?.lines().skip(1).map(RegionLine::parse).collect()
    }

    /// Returns the region that contains a key, given as text or `0x`-prefixed hexadecimal.
    ///
    /// # Errors
    ///
    /// Fails if `rutile ctl` fails or its output cannot be parsed.
    pub fn region_of(&self, key: &str) -> Result<RegionLine> {
        let output = self.ctl(&["region", "key", key])?;
        RegionLine::parse(output.lines().nth(1).context("no region")?)
    }

    /// Returns the region that contains the start of a table.
    ///
    /// # Errors
    ///
    /// Fails if `rutile ctl` fails or its output cannot be parsed.
    pub fn region_of_table(&self, table: &str) -> Result<RegionLine> {
        let output = self.ctl(&["region", "table", table])?;
        RegionLine::parse(output.lines().nth(1).context("no region")?)
    }

    /// Transfers a region's leadership to a store and waits for it to complete.
    ///
    /// # Errors
    ///
    /// Fails if the transfer times out.
    pub fn transfer_leader(&self, region: u64, store: u64) -> Result<()> {
        wait_until(&format!("region {region} is led from store {store}"), || {
            let leader = self.region(region)?.leader;
            if leader != Some(store) {
                // This is rejected while another operator is running, so keep retrying.
                let args = ["operators", "add", "transfer-leader", &region.to_string(), &store.to_string()];
                self.ctl(&args).ok();
            }
            Ok(leader == Some(store))
        })
    }

    /// Returns a region by id.
    ///
    /// # Errors
    ///
    /// Fails if `rutile ctl` fails or its output cannot be parsed.
    pub fn region(&self, id: u64) -> Result<RegionLine> {
        let output = self.ctl(&["region", "id", &id.to_string()])?;
        RegionLine::parse(output.lines().nth(1).context("no region")?)
    }
}

/// One line of `rutile ctl regions`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionLine {
    pub id: u64,
    /// Start key as printed: quoted text, or `0x`-prefixed hexadecimal.
    pub start: String,
    /// The store of the leader.
    pub leader: Option<u64>,
    /// Stores of the peers, in peer id order.
    pub stores: Vec<u64>,
    /// Bytes per second.
    pub written: u64,
    /// Bytes per second.
    pub read: u64,
}

impl RegionLine {
    fn parse(line: &str) -> Result<RegionLine> {
        let columns: Vec<&str> = line.split('\t').collect();
        ensure!(columns.len() >= 10, "a region of {} columns: {line}", columns.len());
        let store = |peer: &str| peer.split('@').nth(1)?.split(' ').next()?.parse().ok();
        Ok(RegionLine {
            id: columns[0].parse()?,
            start: columns[1].to_owned(),
            leader: store(columns[4]),
            stores: columns[5].split(',').filter_map(store).collect(),
            written: columns[8].parse()?,
            read: columns[9].parse()?,
        })
    }
}
