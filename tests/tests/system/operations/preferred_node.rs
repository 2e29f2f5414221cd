//! The preferred node behind the HAProxy of `deploy/`: clients and leaders move together, and only when they
//! must.

use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use nix::sys::signal::Signal;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{ServerProcess, connect, words};
use rutile_tests::wait::{until_async, wait_until};
use rutile_tests::{ports, tools};

use super::machines::Shell;
use super::readiness::{http_status, port_of, start_haproxy};

/// The changes that the comments in the file ask for.
const EDITS: [(&str, &str); 3] = [
    ("http-check send meth GET uri /ready", ""),
    ("#http-check send meth GET uri /preferred", "http-check send meth GET uri /preferred"),
    ("#default-server fall 3", "default-server fall 3"),
];
/// Time for which nothing may move. It exceeds PD's delay before it prefers a node that has returned.
const OBSERVATION: Duration = Duration::from_secs(14);

struct Site {
    cluster: Cluster,
    shell: Shell,
    /// HAProxy's port.
    port: u16,
}

impl Site {
    fn passes(&self, index: usize, page: &str) -> bool {
        let port = port_of(&self.cluster.nodes[index], "--status-port");
        http_status(port, page).is_ok_and(|status| status == 200)
    }

    /// Returns the nodes to which HAProxy sends new connections.
    fn routed(&self) -> Result<Vec<usize>> {
        let mut curl = Command::new("curl");
        curl.args(["-sS", "--noproxy", "*", "--unix-socket", "admin", "http://haproxy/;csv"]);
        let table = tools::run(curl.current_dir(self.shell.dir()))?;
        let is_up = |index: &usize| {
            let name = format!("rutile,node{},", index + 1);
            table.lines().any(|line| line.starts_with(&name) && line.contains(",UP"))
        };
        Ok((0..3).filter(is_up).collect())
    }

    /// Returns the node that alone gets the clients, and leads PD and all regions.
    fn gathered_on(&self) -> Result<usize> {
        let routed = self.routed()?;
        ensure!(routed.len() == 1, "HAProxy uses the nodes at {routed:?}");
        let address = format!("\t{}\t", self.cluster.nodes[routed[0]].address);
        let nodes = self.cluster.ctl(&["nodes"])?;
        let line = nodes.lines().find(|line| line.contains(&address)).context("the node is not listed")?;
        let columns: Vec<&str> = line.split('\t').collect();
        ensure!(columns[4] == "leader", "the node at {routed:?} does not lead PD: {nodes}");
        let store = columns[3].parse::<u64>()?;
        let regions = self.cluster.regions()?;
        ensure!(regions.iter().all(|region| region.leader == Some(store)), "not on {store}: {regions:?}");
        Ok(routed[0])
    }

    /// Waits until all is gathered on a node for which `is_expected` holds, and returns that.
    fn wait_for_gathering(&self, is_expected: impl Fn(usize) -> bool) -> Result<usize> {
        let mut index = 0;
        wait_until("the clients and the leaders are on one node", || {
            index = self.gathered_on()?;
            Ok(is_expected(index))
        })?;
        Ok(index)
    }

    fn restart(&self, index: usize) -> Result<()> {
        self.cluster.nodes[index].kill();
        self.cluster.nodes[index].spawn()?;
        wait_until("the node is ready again", || Ok(self.passes(index, "/ready")))
    }

    /// Returns the node that serves a connection.
    async fn node_of(&self, conn: &mut Conn) -> Result<usize> {
        let port: Option<u16> = conn.query_first("SELECT @@port").await?;
        let index = self.cluster.nodes.iter().position(|node| Some(port_of(node, "--sql-port")) == port);
        index.context("unknown port")
    }

    /// Returns how often a node has become the leader of the AUTO_INCREMENT counters.
    fn counter_terms(&self, index: usize) -> usize {
        self.cluster.nodes[index].log().matches("now leads the AUTO_INCREMENT counters").count()
    }
}

async fn insert(conn: &mut Conn) -> Result<u64> {
    conn.query_drop("INSERT INTO t VALUES (NULL)").await?;
    conn.last_insert_id().context("no id")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_and_leaders_follow_the_preferred_node() -> Result<()> {
    let mut cluster = Cluster::of_nodes(3, "")?;
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        node.args.extend(words(&["--log-level", "info", "--labels", &format!("zone=z{index}")]));
    }
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    let [port] = ports::free()?;
    let site = Site { cluster, shell: Shell::new()?, port };
    let cluster = &site.cluster;
    wait_until("the cluster tolerates a failure", || {
        let has_learners = (cluster.ctl(&["nodes"])? + &cluster.ctl(&["regions"])?).contains("learner");
        let is_replicated = cluster.regions()?.iter().all(|region| region.stores.len() == 3);
        Ok(!has_learners && is_replicated && (0..3).all(|index| site.passes(index, "/ready")))
    })?;
    let tables =
        "CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT); CREATE TABLE unused (id INT PRIMARY KEY)";
    cluster.connect("test").await?.query_drop(tables).await?;
    cluster.split_tables(&["test.t", "test.unused"]);
    wait_until("a node is named", || Ok(cluster.ctl(&["node", "preferred"])?.contains("not gathered")))?;

    // The checks alone gather the leaders.
    let _haproxy = start_haproxy(&site.shell, cluster, site.port, &EDITS)?;
    wait_until("PD knows of HAProxy", || Ok(cluster.ctl(&["node", "preferred"])?.contains("load balancer")))?;
    let first = site.wait_for_gathering(|_| true)?;

    cluster.nodes[first].kill();
    let second = site.wait_for_gathering(|index| index != first)?;
    site.restart(first)?;
    let mut conn = connect(site.port, "test").await?;
    let returned_at = Instant::now();
    while returned_at.elapsed() < OBSERVATION {
        ensure!(!site.passes(first, "/preferred"), "the role has moved back");
        ensure!(site.node_of(&mut conn).await? == second);
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    site.wait_for_gathering(|index| index == second)?;

    // An operator moves the role. The open transaction completes, and the counters follow without a gap.
    ensure!(cluster.ctl(&["config", "set", "preferred-zone", "nowhere"]).is_err());
    conn.query_drop("BEGIN").await?;
    let id = insert(&mut conn).await?;
    let terms = site.counter_terms(first);
    cluster.ctl(&["config", "set", "preferred-zone", &format!("z{first}")])?;
    site.wait_for_gathering(|index| index == first)?;
    wait_until("the node leads the counters", || Ok(site.counter_terms(first) > terms))?;
    conn.query_drop("COMMIT").await?;
    until_async("the connection is closed", async || Ok(conn.ping().await.is_err())).await?;
    let mut conn = connect(site.port, "test").await?;
    ensure!(site.node_of(&mut conn).await? == first);
    ensure!(insert(&mut conn).await? == id + 1);
    cluster.ctl(&["config", "set", "preferred-zone", ""])?;

    // A node that stops hands the role over while it drains.
    cluster.nodes[first].signal(Signal::SIGTERM)?;
    let third = site.wait_for_gathering(|index| index != first)?;
    ensure!(site.node_of(&mut connect(site.port, "test").await?).await? == third);
    wait_until("the node exits", || Ok(cluster.nodes[first].unexpected_exit().is_some()))?;
    Ok(())
}
