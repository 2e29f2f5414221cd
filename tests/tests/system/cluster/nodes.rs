//! Clusters of nodes (`rutile start`): creation, growth, voter replacement, removal, and the placement of
//! leaders.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::cluster::Cluster;
use rutile_tests::process::{ServerProcess, binary, connect, words};
use rutile_tests::tools;
use rutile_tests::wait::{until_async, wait_until};

/// One line of `rutile ctl nodes`.
#[derive(Debug)]
struct NodeLine {
    address: String,
    store: u64,
    role: String,
    state: String,
}

fn node_lines(cluster: &Cluster) -> Result<Vec<NodeLine>> {
    let parse = |line: &str| {
        let columns: Vec<&str> = line.split('\t').collect();
        let [_, address, _, store, role, state, _] = columns[..] else { anyhow::bail!("bad line: {line}") };
        Ok(NodeLine {
            address: address.into(),
            store: store.parse()?,
            role: role.into(),
            state: state.into(),
        })
    };
    cluster.ctl(&["nodes"])?.lines().skip(1).map(parse).collect()
}

fn node_line(cluster: &Cluster, index: usize) -> Result<NodeLine> {
    let address = cluster.nodes[index].address.to_string();
    node_lines(cluster)?.into_iter().rfind(|line| line.address == address).context("the node is not listed")
}

/// Waits until exactly the nodes at `indexes` are up and vote.
pub(super) fn wait_for_voters(cluster: &Cluster, indexes: &[usize]) -> Result<()> {
    let expected: BTreeSet<_> =
        indexes.iter().map(|index| (cluster.nodes[*index].address.to_string(), "Up".to_owned())).collect();
    wait_until(&format!("the voters are the nodes at {indexes:?}"), || {
        let voters = node_lines(cluster)?.into_iter().filter(|line| line.role != "learner");
        Ok(voters.map(|line| (line.address, line.state)).collect::<BTreeSet<_>>() == expected)
    })
}

/// Waits until every region has a replica on each of the nodes at `indexes`, and no other.
pub(super) fn wait_for_replicas(cluster: &Cluster, indexes: &[usize]) -> Result<()> {
    wait_until("every region has its replicas", || {
        let stores = indexes
            .iter()
            .map(|index| Ok(node_line(cluster, *index)?.store))
            .collect::<Result<BTreeSet<_>>>()?;
        let regions = cluster.regions()?;
        let is_settled = !cluster.ctl(&["regions"])?.contains("learner")
            && cluster.ctl(&["operators"])?.contains("no running");
        Ok(is_settled
            && regions.iter().all(|region| region.stores.iter().copied().collect::<BTreeSet<_>>() == stores))
    })
}

/// Runs a statement on a node as soon as it accepts connections, and returns the first value.
pub(super) async fn query(cluster: &Cluster, index: usize, sql: &str) -> Result<Option<u64>> {
    let port = cluster.sql_addresses()[index].port();
    let mut value = None;
    until_async(&format!("node {index} runs {sql}"), async || {
        let Ok(mut conn) = connect(port, "").await else { return Ok(false) };
        value = conn.query_first(sql).await?;
        Ok(true)
    })
    .await?;
    Ok(value)
}

async fn create_table(cluster: &Cluster, index: usize) -> Result<()> {
    query(cluster, index, "CREATE TABLE IF NOT EXISTS test.t (id INT PRIMARY KEY)").await?;
    let rows =
        "WITH RECURSIVE r AS (SELECT 1 n UNION ALL SELECT n + 1 FROM r WHERE n < 1000) SELECT n FROM r";
    query(cluster, index, &format!("INSERT IGNORE INTO test.t {rows}")).await.map(drop)
}

async fn expect_table(cluster: &Cluster, index: usize) -> Result<()> {
    ensure!(query(cluster, index, "SELECT COUNT(*) FROM test.t").await? == Some(1000));
    Ok(())
}

fn cluster_id(cluster: &Cluster) -> Result<String> {
    Ok(cluster.ctl(&["members"])?.lines().next().context("no output")?.to_owned())
}

/// Runs a process that must refuse to start, and returns its last line.
fn refusal(args: &[String]) -> Result<String> {
    let output = Command::new("timeout").arg("60").arg(binary()?).args(args).output()?;
    let text = String::from_utf8_lossy(&output.stderr);
    let line = text.lines().last().unwrap_or_default();
    // The systemd unit does not restart a node after status 78.
    let status = if line.contains("was removed") || line.contains("was recovered") { 78 } else { 1 };
    ensure!(output.status.code() == Some(status), "{}: {text}", output.status);
    Ok(line.to_owned())
}

fn expect_refusal(args: &[String], words: &str) -> Result<()> {
    let line = refusal(args)?;
    ensure!(line.starts_with("rutile: ") && line.contains(words), "no \"{words}\" in: {line}");
    Ok(())
}

/// Returns a node's arguments with another `--join` list, which is the last argument.
fn joining(node: &ServerProcess, list: &str) -> Vec<String> {
    let mut args = node.args.clone();
    args.pop();
    args.push(list.to_owned());
    args
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lagging_local_replica_changes_neither_reads_nor_locks() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    let table =
        "CREATE TABLE IF NOT EXISTS test.t (id INT PRIMARY KEY, u INT, k INT, UNIQUE KEY u (u), KEY k (k))";
    query(&cluster, 0, table).await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    for index in 0..3_usize {
        query(&cluster, index, "SELECT COUNT(*) FROM test.t").await?;
        let port = cluster.sql_addresses()[index].port();
        let mut conn = connect(port, "test").await?;
        let mut other = connect(port, "test").await?;
        for id in index * 10..index * 10 + 10 {
            // A follower learns of a commit with its leader's next message, so it guesses the old row.
            let old = id * 10;
            let new = id * 10 + 5;
            other.query_drop(format!("INSERT INTO t VALUES ({id}, {old}, {old})")).await?;
            other.query_drop(format!("UPDATE t SET u = {new}, k = {new} WHERE id = {id}")).await?;
            conn.query_drop("BEGIN").await?;
            conn.query_drop(format!("UPDATE t SET u = u + 1, k = k + 1 WHERE id = {id}")).await?;
            other.query_drop(format!("INSERT INTO t VALUES ({id} + 100, {old} + 1, {old} + 1)")).await?;
            let probe = format!("SELECT id FROM t FORCE INDEX (k) WHERE k = {new} FOR SHARE NOWAIT");
            let probed = other.query_drop(probe).await;
            let is_locked = matches!(&probed, Err(mysql_async::Error::Server(error)) if error.code == 3572);
            ensure!(is_locked, "row {id}: {probed:?}");
            conn.query_drop("COMMIT").await?;

            other.query_drop("BEGIN").await?;
            for condition in [format!("id = {id}"), format!("u = {new} + 1"), format!("id = {id}")] {
                let found: Option<usize> =
                    other.query_first(format!("SELECT k FROM t WHERE {condition}")).await?;
                ensure!(found == Some(new + 1), "{condition}: {found:?}");
            }
            other.query_drop("COMMIT").await?;
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_and_removed_voters_are_replaced() -> Result<()> {
    let cluster = Cluster::of_nodes(4, "")?;
    cluster.nodes[..3].iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    create_table(&cluster, 0).await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    let error = cluster.ctl(&["node", "remove", "1"]).expect_err("three replicas need three nodes");
    ensure!(error.to_string().contains("cannot leave"), "{error}");

    cluster.nodes[3].spawn()?;
    expect_table(&cluster, 3).await?;
    ensure!(node_line(&cluster, 3)?.role == "learner");

    // A voter keeps its vote while it is merely disconnected.
    cluster.ctl(&["config", "set", "store-disconnected", "3s"])?;
    cluster.nodes[1].kill();
    wait_until("the node is disconnected", || Ok(node_line(&cluster, 1)?.state == "Disconnected"))?;
    ensure!(node_line(&cluster, 1)?.role == "voter");
    cluster.ctl(&["config", "set", "max-store-down-time", "5s"])?;
    wait_for_voters(&cluster, &[0, 2, 3])?;
    cluster.ctl(&["config", "set", "max-store-down-time", "1800s"])?;
    cluster.ctl(&["config", "set", "store-disconnected", "20s"])?;

    // It returns as a learner, and takes over from the leader when that is removed.
    cluster.nodes[1].spawn()?;
    expect_table(&cluster, 1).await?;
    let mut leader = 0;
    wait_until("all nodes are up", || {
        let lines = node_lines(&cluster)?;
        let address = &lines.iter().find(|line| line.role == "leader").context("no leader")?.address;
        leader = cluster
            .nodes
            .iter()
            .position(|node| node.address.to_string() == *address)
            .context("no such node")?;
        Ok(lines.iter().all(|line| line.state == "Up"))
    })?;
    cluster.ctl(&["node", "remove", &cluster.nodes[leader].address.to_string(), "--wait"])?;
    let remaining: Vec<usize> = (0..4).filter(|index| *index != leader).collect();
    wait_for_voters(&cluster, &remaining)?;
    wait_until("the removed node exits", || Ok(cluster.nodes[leader].unexpected_exit().is_some()))?;
    expect_refusal(&cluster.nodes[leader].args, "was removed")?;
    expect_table(&cluster, remaining[0]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn emptied_directory_never_creates_a_second_cluster() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    create_table(&cluster, 0).await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    let id = cluster_id(&cluster)?;

    // The node that created the cluster comes back empty, while the others are down.
    let first = (0..3).min_by_key(|index| cluster.nodes[*index].address.to_string()).context("no nodes")?;
    let node = &cluster.nodes[first];
    cluster.nodes.iter().for_each(ServerProcess::kill);
    std::fs::remove_dir_all(cluster.dir().join(&node.name))?;
    let waits_before = node.log().matches("waiting for the other nodes").count();
    node.spawn()?;
    wait_until("the node waits", || {
        Ok(node.log().matches("waiting for the other nodes").count() > waits_before)
    })?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    expect_table(&cluster, first).await?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;

    // It also waits if its list names only itself.
    cluster.nodes.iter().for_each(ServerProcess::kill);
    std::fs::remove_dir_all(cluster.dir().join(&node.name))?;
    let args = joining(node, &node.address.to_string());
    let itself = ServerProcess::new(cluster.dir(), "itself", node.address, args);
    itself.spawn()?;
    wait_until("the node waits", || Ok(itself.log().contains("--join names only this node")))?;
    (0..3).filter(|index| *index != first).try_for_each(|index| cluster.nodes[index].spawn())?;
    expect_table(&cluster, first).await?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;

    // Even without a list of nodes, it is found by the cluster.
    itself.kill();
    std::fs::remove_dir_all(cluster.dir().join(&node.name))?;
    let alone = ServerProcess::new(cluster.dir(), "alone", node.address, joining(node, ""));
    alone.spawn()?;
    expect_table(&cluster, first).await?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    ensure!(cluster_id(&cluster)? == id);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copy_of_a_node_starts_only_after_the_original_has_stopped() -> Result<()> {
    let cluster = Cluster::of_nodes(4, "")?;
    cluster.nodes[..3].iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    create_table(&cluster, 0).await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    let original = &cluster.nodes[2];
    let copy = &cluster.nodes[3];
    let copy_directory = || {
        original.kill();
        let from = cluster.dir().join(&original.name);
        let to = cluster.dir().join(&copy.name);
        tools::run(Command::new("cp").arg("-r").arg(from).arg(to))
    };
    copy_directory()?;
    original.spawn()?;
    expect_table(&cluster, 2).await?;
    expect_refusal(&copy.args, "which is running at")?;

    std::fs::remove_dir_all(cluster.dir().join(&copy.name))?;
    copy_directory()?;
    copy.spawn()?;
    expect_table(&cluster, 3).await?;
    wait_for_voters(&cluster, &[0, 1, 3])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_copy_of_a_store_gets_fresh_replicas() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    query(&cluster, 0, "SELECT 1").await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    let node = &cluster.nodes[2];
    let dir = cluster.dir().join(&node.name).join("kv-1");
    let old = cluster.dir().join("old");
    node.kill();
    tools::run(Command::new("cp").arg("-a").arg(&dir).arg(&old))?;
    node.spawn()?;

    // The copy misses the rows, and a split.
    create_table(&cluster, 2).await?;
    cluster.split_tables(&["test.t"]);
    node.kill();
    std::fs::remove_dir_all(&dir)?;
    std::fs::rename(&old, &dir)?;
    node.spawn()?;
    expect_table(&cluster, 2).await?;
    ensure!(node.log().contains("the directory is an old copy"), "{}", node.log());
    wait_until("the repair is complete", || Ok(!dir.join("damaged").exists()))?;
    ensure!(node.unexpected_exit().is_none(), "{}", node.log());
    cluster.nodes[0].kill();
    expect_table(&cluster, 2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn playground_grows_into_a_cluster() -> Result<()> {
    let cluster = Cluster::of_nodes(4, "")?;
    let as_playground = |node: &ServerProcess| {
        let mut args = node.args[..node.args.len() - 2].to_vec();
        args[0] = "playground".into();
        ServerProcess::new(cluster.dir(), &format!("playground-{}", node.name), node.address, args)
    };
    let mut playground = as_playground(&cluster.nodes[0]);
    playground.spawn()?;
    create_table(&cluster, 0).await?;
    // This persists the playground's limit of one replica.
    cluster.ctl(&["config", "set", "store-limit", "9"])?;
    expect_refusal(
        &joining(&cluster.nodes[1], &playground.address.to_string()),
        "only `rutile start` runs nodes",
    )?;
    playground.stop()?;

    cluster.nodes[..3].iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    cluster.nodes[0].kill();
    expect_table(&cluster, 1).await?;
    expect_refusal(&playground.args, "use `rutile start`")?;

    // Another playground's directory belongs to another cluster.
    let mut other = as_playground(&cluster.nodes[3]);
    other.spawn()?;
    query(&cluster, 3, "SELECT 1").await?;
    other.stop()?;
    expect_refusal(&cluster.nodes[3].args, "correct --join or --data-dir")?;

    // A member is refused too if it lists only that cluster, although its own is running.
    let node = &cluster.nodes[3];
    let foreign = ServerProcess::new(cluster.dir(), "foreign", node.address, joining(node, ""));
    foreign.spawn()?;
    query(&cluster, 3, "SELECT 1").await?;
    expect_refusal(&joining(&cluster.nodes[0], &node.address.to_string()), "correct --join or --data-dir")
}

/// Runs `rutile recover` in the directory that holds the nodes' data directories.
pub(super) fn recover(cluster: &Cluster, args: &[&str]) -> Result<String> {
    tools::run(Command::new(binary()?.canonicalize()?).current_dir(cluster.dir()).arg("recover").args(args))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_node_is_recovered_and_grows_again() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    create_table(&cluster, 0).await?;
    let survivor = cluster.region_of_table("test.t")?.leader;
    let survivor =
        (0..3).find(|index| node_line(&cluster, *index).is_ok_and(|line| Some(line.store) == survivor));
    let survivor = survivor.context("the table has no leader")?;
    cluster.nodes.iter().for_each(ServerProcess::kill);
    let dir = |index: usize| cluster.dir().join(&cluster.nodes[index].name);
    let summary = recover(&cluster, &["--data-dir", &cluster.nodes[survivor].name])?;
    let (_, tables) = summary.split_once("Tables that may have lost data:").context(summary.clone())?;
    ensure!(tables.contains("\n  test.t ") && !summary.contains("no sign"), "{summary}");
    cluster.nodes[survivor].spawn()?;
    expect_table(&cluster, survivor).await?;
    expect_refusal(&cluster.nodes[(survivor + 1) % 3].args, "was recovered")?;
    (0..3).filter(|index| *index != survivor).try_for_each(|index| std::fs::remove_dir_all(dir(index)))?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    expect_table(&cluster, (survivor + 1) % 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survivors_are_compared_before_they_are_recovered() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    create_table(&cluster, 0).await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    // The survivor with the lower store id misses a write, which the other one must acknowledge.
    let mut by_store = Vec::new();
    for index in 0..3 {
        by_store.push((node_line(&cluster, index)?.store, index));
    }
    by_store.sort_unstable();
    let behind = by_store[0].1;
    let current = by_store[1].1;
    cluster.nodes[behind].kill();
    query(&cluster, current, "INSERT IGNORE INTO test.t VALUES (0)").await?;
    cluster.nodes.iter().for_each(ServerProcess::kill);

    let dirs = [behind, current].map(|index| cluster.nodes[index].name.as_str());
    recover(&cluster, &["--data-dir", dirs[0], "--write-report", "a.json"])?;
    recover(&cluster, &["--data-dir", dirs[1], "--write-report", "b.json"])?;
    recover(&cluster, &["--reports", "a.json,b.json", "--write-plan", "plan.json"])?;
    for dir in dirs {
        recover(&cluster, &["--data-dir", dir, "--plan", "plan.json"])?;
    }
    cluster.nodes[behind].spawn()?;
    cluster.nodes[current].spawn()?;
    ensure!(query(&cluster, behind, "SELECT COUNT(*) FROM test.t").await? == Some(1001));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_follow_the_load_of_one_node() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    create_table(&cluster, 0).await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    let leader = cluster.region_of_table("test.t")?.leader;
    let leads_nothing = |line: NodeLine| Some(line.store) != leader && line.role != "leader";
    let user =
        (0..3).find(|index| node_line(&cluster, *index).is_ok_and(leads_nothing)).context("no idle node")?;
    let store = node_line(&cluster, user)?.store;

    let mut conn = connect(cluster.sql_addresses()[user].port(), "test").await?;
    let reads = tokio::spawn(async move {
        for id in (0..1000).map(|n| n * 7 % 1000).cycle() {
            conn.query_drop(format!("SELECT id FROM t WHERE id IN ({id}, {id} + 1, {id} + 2)")).await?;
        }
        anyhow::Ok(())
    });
    wait_until("the node leads the table and PD", || {
        let regions = cluster.ctl(&["region", "table", "test.t"])?;
        let leaders: Vec<&str> = regions.lines().skip(1).filter_map(|line| line.split('\t').nth(4)).collect();
        let leads_regions =
            !leaders.is_empty() && leaders.iter().all(|leader| leader.ends_with(&format!("@{store}")));
        Ok(leads_regions && node_line(&cluster, user)?.role == "leader")
    })?;
    ensure!(!reads.is_finished(), "a read failed: {:?}", reads.await);
    reads.abort();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn six_nodes_survive_the_loss_of_a_zone() -> Result<()> {
    const ZONES: [&str; 6] = ["zone=a", "zone=a", "zone=b", "zone=b", "zone=c", "zone=c"];
    let mut cluster = Cluster::of_nodes(6, "")?;
    for (node, zone) in cluster.nodes.iter_mut().zip(ZONES) {
        node.args.extend(words(&["--labels", zone]));
    }
    // The voters and the replicas start with their majority in zone a.
    cluster.nodes[..3].iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    create_table(&cluster, 0).await?;
    cluster.nodes[3..].iter().try_for_each(ServerProcess::spawn)?;

    let voters = || -> Result<Vec<u64>> {
        let voters = node_lines(&cluster)?.into_iter().filter(|line| line.role != "learner");
        Ok(voters.map(|line| line.store).collect())
    };
    let mut zones = BTreeMap::new();
    for (index, zone) in ZONES.into_iter().enumerate() {
        wait_until("the node is up", || {
            let line = node_line(&cluster, index)?;
            zones.insert(line.store, zone);
            Ok(line.state == "Up")
        })?;
    }
    let is_spread = |stores: &[u64]| {
        stores.len() == 3
            && stores.iter().filter_map(|store| zones.get(store)).collect::<BTreeSet<_>>().len() == 3
    };
    let set_replicas = |count: &str| {
        wait_until("max-replicas is set", || {
            cluster.ctl(&["config", "set", "max-replicas", count]).map(|_| true)
        })
    };
    wait_until("each zone has a voter", || Ok(is_spread(&voters()?)))?;
    set_replicas("4")?;
    wait_until("five nodes vote", || Ok(voters()?.len() == 5))?;
    wait_until("PD's leader reports that four replicas do not survive the loss of a zone", || {
        let urls = cluster.nodes.iter().map(|node| format!("http://{}/vitals", node.address));
        let vitals = tools::run(Command::new("curl").args(["-fsS", "--noproxy", "*"]).args(urls))?;
        Ok(vitals.contains("of the regions"))
    })?;
    set_replicas("3")?;
    wait_until("each zone has one voter, and one replica of each region", || {
        Ok(is_spread(&voters()?)
            && cluster.ctl(&["operators"])?.contains("no running")
            && cluster.regions()?.iter().all(|region| is_spread(&region.stores)))
    })?;

    cluster.nodes[..2].iter().for_each(ServerProcess::kill);
    until_async("the other zones serve writes and reads", async || {
        let is_written = query(&cluster, 4, "INSERT IGNORE INTO test.t VALUES (0)").await.is_ok();
        Ok(is_written && matches!(query(&cluster, 4, "SELECT COUNT(*) FROM test.t").await, Ok(Some(1001))))
    })
    .await
}
