//! Nodes whose CPUs are saturated by SQL statements hold no elections. Other load on the machine can cause
//! some, so the test runs only in `make soak`.

use std::process::Command;
use std::time::{Duration, Instant};

use mysql_async::prelude::Queryable;
use rutile_tests::cluster::{Cluster, ClusterSpec, sql};
use rutile_tests::process::ServerProcess;
use rutile_tests::tools::{self, env_number};
use rutile_tests::wait::eventually;

use super::load::WriteLoad;

/// Returns how often a peer on this node has become the leader of its region.
fn region_elections_won(node: &ServerProcess) -> usize {
    let port = node.args.iter().skip_while(|arg| *arg != "--status-port").nth(1).expect("a status port");
    let url = format!("http://127.0.0.1:{port}/metrics");
    let metrics = tools::run(Command::new("curl").args(["-fsS", url.as_str()])).unwrap();
    let count = metrics.lines().find_map(|line| line.strip_prefix("rutile_kv_leaderships_total "));
    count.expect("the counter is exported").parse().unwrap()
}

/// Returns the number of elections won in PD and in the regions, apart from the first one of each region.
async fn elections(cluster: &Cluster) -> usize {
    let in_pd = |node: &ServerProcess| node.log().matches("this member became the leader").count();
    let won: usize = cluster.nodes.iter().map(|node| region_elections_won(node) + in_pd(node)).sum();
    won.saturating_sub(cluster.region_infos().await.len())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs an idle machine; see `make soak`"]
async fn busy_statements_cause_no_elections() {
    let duration = Duration::from_secs(env_number("SATURATION_SECONDS", 120));
    let cluster = Cluster::launch(ClusterSpec { nodes: 3, ..ClusterSpec::default() }).await;
    // A leader transfer is an election too.
    for scheduler in ["balance-leader", "balance-hot-region", "leader-affinity", "merge-checker"] {
        cluster.ctl(&["scheduler", "off", scheduler]).unwrap();
    }
    // The writers keep their regions from hibernating.
    let load = WriteLoad::start(&cluster, &cluster.sql_addresses(), 0).await;
    load.throttle();
    eventually("no operator is running", || async {
        cluster.ctl(&["operators"]).is_ok_and(|output| output.contains("no running"))
    })
    .await;
    cluster.wait_for_recovery(3).await;
    let before = elections(&cluster).await;

    let sessions_per_node = 2 * std::thread::available_parallelism().map_or(1, |count| count.get());
    let end = Instant::now() + duration;
    let mut sessions = Vec::new();
    for address in cluster.sql_addresses() {
        for _ in 0..sessions_per_node {
            let mut conn = sql::connect(address, "").await.unwrap();
            sessions.push(tokio::spawn(async move {
                while Instant::now() < end {
                    conn.query_drop("SELECT BENCHMARK(5000000, MD5('a'))").await.unwrap();
                }
            }));
        }
    }
    for session in sessions {
        session.await.unwrap();
    }
    assert_eq!(elections(&cluster).await, before);
    load.check(&cluster).await;
    cluster.assert_no_crashes();
}
