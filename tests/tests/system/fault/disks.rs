//! Stores whose disk is full or slow.

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_tests::cluster::{Cluster, ClusterSpec, Role};
use rutile_tests::devices::Devices;
use rutile_tests::tools;
use rutile_tests::wait::{eventually, wait_until};

use super::load::WriteLoad;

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
    // 100 MB that cannot be compressed. A statement fails while the full store still leads its region.
    let insert = format!("INSERT INTO t (data) VALUES {}", vec!["(RANDOM_BYTES(1000))"; 500].join(", "));
    let mut inserted = 0;
    for _ in 0..2000 {
        match conn.query_drop(&insert).await {
            Ok(()) => inserted += 500,
            Err(_) => tokio::time::sleep(std::time::Duration::from_millis(50)).await,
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
