//! PD members that are started from an old copy of their directory, or with a damaged log.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use rutile_tests::cluster::Cluster;
use rutile_tests::process::ServerProcess;
use rutile_tests::tools;
use rutile_tests::wait::wait_until;

use super::nodes::{query, recover, wait_for_replicas, wait_for_voters};

/// The process of a PD member, and the member's directory.
struct Member<'a> {
    process: &'a ServerProcess,
    dir: PathBuf,
}

impl Member<'_> {
    fn statistic(&self, name: &str) -> Result<u64> {
        let url = format!("http://{}/metrics", self.process.address);
        let metrics = tools::run(Command::new("curl").args(["-fsS", "-m", "10", "--noproxy", "*"]).arg(url))?;
        let prefix = format!("rutile_pd_raft{{name=\"{name}\"}} ");
        let value = metrics.lines().find_map(|line| line.strip_prefix(prefix.as_str()));
        Ok(value.context("the metric is missing")?.parse()?)
    }

    /// Copies the directory, and waits until the group has recorded that the member has acknowledged more.
    fn make_old_copy(&self, cluster: &Cluster) -> Result<()> {
        self.process.kill();
        tools::run(Command::new("cp").arg("-a").arg(&self.dir).arg(self.dir.with_extension("old")))?;
        self.process.spawn()?;
        let mut copied_index = None;
        wait_until("the copy is old", || {
            let copied_index = *copied_index.get_or_insert(self.statistic("last_index")?);
            // PD writes whenever its window of timestamps is used up.
            cluster.ctl(&["tso"])?;
            // The margin covers entries that the copy has, but which were truncated after the restart.
            Ok(self.statistic("acknowledged_index")? > copied_index + 2)
        })
    }

    fn restore_old_copy(&self) -> Result<()> {
        self.process.kill();
        std::fs::remove_dir_all(&self.dir)?;
        tools::run(Command::new("cp").arg("-a").arg(self.dir.with_extension("old")).arg(&self.dir)).map(drop)
    }

    fn damage_snapshot(&self) -> Result<()> {
        self.process.kill();
        for path in files_named(&self.dir.join("raft"), "snapshot-")? {
            let mut content = std::fs::read(&path)?;
            if let Some(byte) = content.last_mut() {
                *byte ^= 1;
            }
            std::fs::write(path, content)?;
        }
        Ok(())
    }

    /// Starts the process, and waits until it is a member again under a new id.
    fn expect_rejoin(&self) -> Result<()> {
        let rejoins = || self.process.log().matches("rejoins under a new id").count();
        let before = rejoins();
        self.process.spawn()?;
        let has_exited = || self.process.unexpected_exit().is_some();
        let waited = wait_until("the member has rejoined", || {
            Ok(has_exited() || (rejoins() > before && files_named(&self.dir, "raft-retired-")?.is_empty()))
        });
        ensure!(waited.is_ok() && !has_exited(), "the member has not rejoined:\n{}", self.process.log());
        Ok(())
    }
}

fn files_named(dir: &Path, prefix: &str) -> Result<Vec<PathBuf>> {
    let entries = std::fs::read_dir(dir)?.collect::<std::io::Result<Vec<_>>>()?;
    let named = entries.iter().filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    Ok(named.map(|entry| entry.path()).collect())
}

fn wait_for_timestamp(cluster: &Cluster) -> Result<()> {
    wait_until("PD issues a timestamp", || cluster.ctl(&["tso"]).map(|_| true))
}

#[test]
fn outdated_or_damaged_member_of_a_fixed_list_rejoins() -> Result<()> {
    let cluster = Cluster::with_pds(3)?;
    let member = Member { process: &cluster.pds[0], dir: cluster.dir().join(&cluster.pds[0].name) };
    member.make_old_copy(&cluster)?;
    // No leader remembers what the member has acknowledged.
    cluster.pds.iter().for_each(ServerProcess::kill);
    member.restore_old_copy()?;
    cluster.pds[1..].iter().try_for_each(ServerProcess::spawn)?;
    wait_for_timestamp(&cluster)?;
    member.expect_rejoin()?;

    member.damage_snapshot()?;
    member.expect_rejoin()?;
    cluster.pds[1].kill();
    wait_for_timestamp(&cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn outdated_or_damaged_node_rejoins() -> Result<()> {
    let cluster = Cluster::of_nodes(3, "")?;
    cluster.nodes.iter().try_for_each(ServerProcess::spawn)?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    query(&cluster, 1, "SELECT 1").await?;
    wait_for_replicas(&cluster, &[0, 1, 2])?;
    let dir = |index: usize| cluster.dir().join(&cluster.nodes[index].name);
    let member = Member { process: &cluster.nodes[0], dir: dir(0).join("pd") };
    member.make_old_copy(&cluster)?;
    // The second time, the copy has the id of a node that was removed.
    for _ in 0..2 {
        member.restore_old_copy()?;
        member.expect_rejoin()?;
    }
    member.damage_snapshot()?;
    member.expect_rejoin()?;
    wait_for_voters(&cluster, &[0, 1, 2])?;
    cluster.nodes[2].kill();
    wait_for_timestamp(&cluster)?;

    // Without a majority, an outdated node tells its store, keeps its files, and can be recovered.
    cluster.nodes.iter().for_each(ServerProcess::kill);
    let markers = [dir(1).join("pd/raft/outdated"), dir(1).join("kv-1/OUTDATED")];
    std::fs::write(&markers[0], "")?;
    cluster.nodes[1].spawn()?;
    wait_until("the node waits", || {
        Ok(cluster.nodes[1].log().contains("only a majority of the other voters"))
    })?;
    cluster.nodes[1].kill();
    ensure!(markers.iter().all(|marker| marker.exists()));
    recover(&cluster, &["--data-dir", &cluster.nodes[1].name])?;
    ensure!(!markers.iter().any(|marker| marker.exists()));
    cluster.nodes[1].spawn()?;
    query(&cluster, 1, "SELECT 1").await.map(drop)
}
