//! Stores and nodes whose disk is full, slow or hung.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures::StreamExt;
use futures::future::{join, try_join_all};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_proto::pdpb::pd_client::PdClient;
use rutile_proto::pdpb::{RegionHeartbeatRequest, RequestHeader};
use rutile_tests::cluster::{Cluster, ClusterSpec, Role, sql};
use rutile_tests::devices::{Devices, Disk};
use rutile_tests::process::{Playground, connect};
use rutile_tests::tools;
use rutile_tests::wait::{TIMEOUT, eventually, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::load::WriteLoad;

/// Time after the start of a stall at which PD has used up its window of timestamps.
const WINDOW_USED_UP: Duration = Duration::from_secs(4);

/// A small file system that is unmounted when dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(dir: PathBuf, size: &str) -> Result<SmallDisk> {
        std::fs::create_dir_all(&dir)?;
        tools::run(
            Command::new("mount").args(["-t", "tmpfs", "-o", &format!("size={size}"), "tmpfs"]).arg(&dir),
        )?;
        Ok(SmallDisk(dir))
    }

    fn resize(&self, size: &str) -> Result<()> {
        tools::run(Command::new("mount").args(["-o", &format!("remount,size={size}")]).arg(&self.0)).map(drop)
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        Command::new("umount").arg("--lazy").arg(&self.0).status().ok();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(lacks = "mounts", ignore = "needs permission to mount a tmpfs")]
async fn store_with_a_full_disk_stays_up_and_catches_up() -> Result<()> {
    // The reserve must hold a compaction and a rewrite of the Raft log at the same time.
    let settings = "disk-reserve = '64MiB'\nlog-gc-interval = '1s'\nlog-gc-keep = 16\nlog-gc-lag-max = 64\n\
        [raft-log]\nfile-size = '4MiB'\npurge-threshold = '16MiB'\n[engine]\nwrite-buffer-size = '4MiB'\n";
    let mut cluster = Cluster::start_configured(settings)?;
    let disk = SmallDisk::mount(cluster.dir().join("kv-3"), "104m")?;
    cluster.add_stores(3)?;
    cluster.add_sql()?;
    let mut conn = cluster.connect("test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY AUTO_INCREMENT, data BLOB)").await?;
    // 100 MB that cannot be compressed. A statement can fail on a busy machine.
    let insert = format!("INSERT INTO t (data) VALUES {}", vec!["(RANDOM_BYTES(1000))"; 500].join(", "));
    let mut inserted = 0;
    for _ in 0..2000 {
        match conn.query_drop(&insert).await {
            Ok(()) => inserted += 500,
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
        if inserted == 100_000 {
            break;
        }
    }
    ensure!(inserted == 100_000, "only {inserted} rows could be inserted");
    wait_until("the store reports its disk", || Ok(cluster.stores[2].log().contains("disk space is low")))?;
    ensure!(cluster.unexpected_exit().is_none(), "{}", cluster.stores[2].log());

    disk.resize("1g")?;
    let store = cluster.store_id(cluster.with_role(Role::Kv).last().expect("three stores")).await;
    let region = cluster.region_of_table("test.t")?.id;
    cluster.ctl(&["scheduler", "off", "balance-leader"])?;
    wait_until("the store accepts writes", || {
        Ok(cluster.stores[2].log().contains("disk space has recovered"))
    })?;
    cluster.transfer_leader(region, store.expect("the store is registered"))?;
    ensure!(conn.query_first("SELECT COUNT(*) FROM t").await? == Some(inserted));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leaders_leave_a_store_with_a_slow_disk() {
    let cluster =
        Cluster::launch(ClusterSpec { pds: 1, sqls: 1, devices: true, ..ClusterSpec::default() }).await;
    let load = WriteLoad::start(&cluster, &cluster.sql_addresses(), 0).await;
    let slow = cluster.leader_of("test.written").await.expect("the table has a leader");
    let store = cluster.store_id(slow).await.expect("the store is registered");
    cluster[slow].set_devices(&Devices { sync_delay_ms: 200, ..Devices::default() });
    let leads_nothing =
        || async { cluster.stores().await.get(&store).is_some_and(|(leaders, _)| *leaders == 0) };
    eventually("the slow store has no leaders", leads_nothing).await;
    load.check(&cluster).await;
    cluster.assert_no_crashes();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pd_leader_with_a_full_disk_ends_idle_heartbeat_streams() -> Result<()> {
    let spec = ClusterSpec { stores: 1, sqls: 1, fail_points: true, ..ClusterSpec::default() };
    let cluster = Cluster::launch(spec).await;
    eventually("PD has a leader", || async { cluster.pd_leader().await.is_some() }).await;
    let leader = cluster.pd_leader().await.context("PD has lost its leader")?;
    let mut pd = PdClient::connect(rutile_net::endpoint(&cluster.address(leader).to_string())?).await?;
    let cluster_id = cluster.client().await.cluster_id().get();
    let header = Some(RequestHeader { cluster_id, ..Default::default() });
    let heartbeat = RegionHeartbeatRequest { header, ..Default::default() };
    // PD answers a heartbeat without a region with an error header, which proves that it serves the stream.
    let open = async {
        loop {
            let requests = futures::stream::iter([heartbeat.clone()]).chain(futures::stream::pending());
            if let Ok(mut responses) =
                pd.region_heartbeat(requests).await.map(|response| response.into_inner())
                && let Ok(Some(_)) = responses.message().await
            {
                break responses;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let mut responses = tokio::time::timeout(TIMEOUT, open).await.context("PD serves no stream")?;

    cluster[leader].inject("pd-disk-full")?;
    let end = tokio::time::timeout(TIMEOUT, responses.message()).await.context("the stream stays open")?;
    ensure!(end.as_ref().is_err_and(|status| status.message().contains("not leader")), "{end:?}");
    Ok(())
}

/// Returns the response to `/ready`, with its status line.
async fn readiness(address: SocketAddr) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = String::new();
    stream.write_all(b"GET /ready HTTP/1.0\r\n\r\n").await?;
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

async fn wait_for_readiness(address: SocketAddr, expected: &str) {
    let has_expected =
        || async { readiness(address).await.is_ok_and(|response| response.contains(expected)) };
    eventually(&format!("/ready answers {expected}"), has_expected).await;
}

/// Hangs the disk of the node that leads PD and every region. The others must serve, and continue the binary
/// log.
async fn hang_one_disk(cluster: &Cluster) -> Result<()> {
    for name in cluster.ctl(&["scheduler", "list"])?.lines() {
        cluster.ctl(&["scheduler", "off", name])?;
    }
    cluster.query("SET GLOBAL rutile_binlog = ON").await;
    let pd_leader = cluster.pd_leader().await;
    let index = cluster.with_role(Role::Pd).position(|pd| Some(pd) == pd_leader).unwrap_or(0);
    let victim = cluster.with_role(Role::Kv).nth(index).context("no such node")?;
    let store = cluster.store_id(victim).await.context("unknown store")?;
    let mut others = cluster.sql_addresses();
    others.remove(index);
    let load = WriteLoad::start(cluster, &others, 0).await;
    load.throttle();
    for region in cluster.regions()? {
        cluster.transfer_leader(region.id, store)?;
    }

    cluster[victim].set_devices(&Devices { disk: Disk::Hung, ..Devices::default() });
    let hung_at = Instant::now();
    wait_for_readiness(cluster.status_address(victim), "503 Service Unavailable").await;
    load.wait_for_progress(Instant::now()).await;
    let pause = hung_at.elapsed();
    println!("writes resumed after {pause:?}; failures: {:?}", load.take_failures());
    ensure!(
        pause.as_secs() < tools::env_number("PAUSE_SECONDS_MAX", u64::MAX),
        "writes paused for {pause:?}"
    );
    // The statement returns once the log has reached a new timestamp.
    let is_log_current = || async {
        let Ok(mut conn) = sql::connect(others[0], "").await else { return false };
        conn.query_drop("SHOW BINARY LOG STATUS").await.is_ok()
    };
    eventually("the binary log continues", is_log_current).await;
    wait_for_readiness(cluster.status_address(victim), "disk-stalled").await;

    cluster.heal().await;
    for node in cluster.with_role(Role::Sql) {
        wait_for_readiness(cluster.status_address(node), "200 OK").await;
    }
    load.check(cluster).await;
    Ok(())
}

/// Hangs all disks for longer than a client retries in an outage. A login and a write on each node must
/// outlast that.
async fn hang_all_disks(cluster: &Cluster) -> Result<()> {
    cluster.query("CREATE TABLE test.delayed_rows (id INT PRIMARY KEY)").await;
    for process in cluster.processes() {
        process.set_devices(&Devices { disk: Disk::Hung, ..Devices::default() });
    }
    let inserts = cluster.sql_addresses().into_iter().map(|address| async move {
        tokio::time::sleep(WINDOW_USED_UP).await;
        // Unlike the harness's connections, this one has no time limit.
        let url = format!("mysql://root:{}@{address}/test?prefer_socket=false", sql::PASSWORD);
        let mut conn = Conn::from_url(url).await?;
        conn.query_drop(format!("INSERT INTO delayed_rows VALUES ({})", address.port())).await
    });
    let inserted = try_join_all(inserts);
    let heal = async {
        tokio::time::sleep(Duration::from_secs(tools::env_number("STALL_SECONDS", 13))).await;
        cluster.heal().await;
    };
    let (inserted, ()) = tokio::time::timeout(TIMEOUT * 2, join(inserted, heal)).await?;
    inserted?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_hung_disk_is_survived_and_three_only_delay() {
    let cluster = Cluster::launch(ClusterSpec { nodes: 3, devices: true, ..ClusterSpec::default() }).await;
    hang_one_disk(&cluster).await.unwrap();
    hang_all_disks(&cluster).await.unwrap();
    cluster.assert_no_crashes();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hung_disk_of_a_playground_only_delays() -> Result<()> {
    let mut db = Playground::start()?;
    let port = db.ports.sql;
    let process = db.restart_with_devices()?;
    let mut conn = connect(port, "test").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY)").await?;
    process.set_devices(&Devices { disk: Disk::Hung, ..Devices::default() });
    let insert = async {
        tokio::time::sleep(WINDOW_USED_UP).await;
        connect(port, "test").await?.query_drop("INSERT INTO t VALUES (1)").await?;
        anyhow::Ok(())
    };
    let heal = async {
        tokio::time::sleep(Duration::from_secs(tools::env_number("STALL_SECONDS", 13))).await;
        process.set_devices(&Devices::default());
    };
    tokio::time::timeout(TIMEOUT * 2, join(insert, heal)).await?.0?;
    ensure!(conn.query_first("SELECT COUNT(*) FROM t").await? == Some(1));
    Ok(())
}
