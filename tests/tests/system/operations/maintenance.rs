//! Rolling restarts, upgrades, member replacement and recovery from a lost majority.

use anyhow::{Result, ensure};
use rutile_proto::metapb;
use rutile_proto::metapb::Store;
use rutile_proto::pdpb::pd_client::PdClient;
use rutile_proto::pdpb::{BootstrapRequest, GetMembersRequest, PutStoreRequest, RequestHeader};
use rutile_proto::release::Release;
use rutile_tests::cluster::Cluster;
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::ports;
use rutile_tests::process::ServerProcess;
use rutile_tests::wait::wait_until;

use super::machines::{Shell, TlsCluster, expect_contains, expect_failure, load_shop, source, sql, start};

#[tokio::test(flavor = "multi_thread")]
async fn rolling_restart_causes_no_errors_and_loses_no_locks() -> Result<()> {
    let _permit = Permit::acquire(Weight::TimingSensitive);
    use mysql_async::prelude::Queryable;
    let mut cluster = TlsCluster::start(3)?;
    let port = cluster.sql[0].port;
    sql(port, "CREATE DATABASE sbtest; CREATE TABLE sbtest.held (id INT PRIMARY KEY) SELECT 1 AS id")?;
    let mut holder = rutile_tests::process::connect(port, "sbtest").await?;
    holder.query_drop("BEGIN; SELECT * FROM held FOR UPDATE").await?;
    // Use enough rows that no two transactions deadlock. Any error stops sysbench.
    let sysbench = format!(
        "sysbench oltp_read_write --mysql-host=127.0.0.1 --mysql-port={port} --mysql-user=root --rand-type=uniform --table-size=20000 --mysql-ignore-errors=1"
    );
    cluster.shell.run(&format!("{sysbench} prepare"))?;
    let mut load = cluster
        .shell
        .spawn(&format!("{sysbench} --threads=4 --time=600 --report-interval=1 run >load.log 2>&1"))?;
    for n in 0..3 {
        for process in [&mut cluster.pd[n], &mut cluster.kv[n]]
            .into_iter()
            .chain(cluster.sql.get_mut(n).filter(|_| n > 0))
        {
            cluster.shell.wait("sleep 1; tail -n 1 load.log | grep 'tps: [1-9]' || ! cat load.log")?;
            process.stop()?;
            process.restart()?;
        }
        expect_contains(&cluster.kv[n].log(), "leader transfer finished remaining=0")?;
        expect_failure(sql(port, "SELECT * FROM sbtest.held FOR UPDATE NOWAIT"), "3572")?;
    }
    holder.query_drop("DELETE FROM held; COMMIT").await?;
    ensure!(load.0.try_wait()?.is_none(), "{}", cluster.shell.run("cat load.log")?);
    Ok(())
}

/// Starts a PD member that the others must reject. It exits, unless they answer too late for the check at its
/// start. Then they reject each of its connections.
fn expect_rejection(member: &mut ServerProcess) -> Result<()> {
    if member.restart().is_ok() {
        wait_until("the member is rejected", || Ok(member.log().contains("rejected this member")))?;
        member.kill();
    }
    Ok(())
}

/// Replaces a lost machine's PD member with an empty one.
fn replace_pd_member(cluster: &mut TlsCluster, n: usize) -> Result<()> {
    cluster.shell.run(&format!("rm -rf pd{n}"))?;
    cluster.pd[n].args.push("--replace".to_owned());
    cluster.pd[n].restart()?;
    wait_until("it has the state", || Ok(cluster.pd[n].log().contains("installed a snapshot")))
}

#[test]
fn all_pd_members_can_be_replaced_in_turn() -> Result<()> {
    let mut cluster = TlsCluster::start(3)?;
    sql(cluster.sql[0].port, "CREATE DATABASE d; CREATE TABLE d.t (n INT)")?;
    for n in 0..3 {
        cluster.pd[n].kill();
        cluster.shell.run(&format!("rm -rf pd{n}"))?;
        expect_rejection(&mut cluster.pd[n])?;
        expect_contains(&cluster.pd[n].log(), "a member that lost its directory cannot come back")?;
        // The replacement uses another address.
        let [old, ..] = cluster.other_ports[n];
        let [new] = ports::free()?;
        for arg in cluster.pd[n..].iter_mut().flat_map(|member| &mut member.args) {
            *arg = arg.replace(&format!(":{old}"), &format!(":{new}"));
        }
        replace_pd_member(&mut cluster, n)?;
        sql(cluster.sql[0].port, "INSERT INTO d.t VALUES (1)")?;
    }
    cluster.pd.iter_mut().try_for_each(|member| member.restart())?;
    wait_until("it serves", || Ok(sql(cluster.sql[0].port, "SELECT COUNT(*) FROM d.t")? == "3"))
}

#[test]
fn one_machine_of_three_is_enough_to_recover() -> Result<()> {
    let mut cluster = TlsCluster::start(3)?;
    let port = cluster.sql[0].port;
    // With only two stores up, the survivor takes part in every write.
    cluster.kv[2].kill();
    load_shop(port)?;
    let recover = "rutile recover --pd-dir pd0 --kv-dir kv0";
    expect_failure(cluster.shell.run(recover), "stop it first")?;
    cluster.pd.iter_mut().chain(&mut cluster.kv).chain(&mut cluster.sql).for_each(|process| process.kill());
    cluster.shell.run(recover)?;
    for process in [&mut cluster.pd[0], &mut cluster.kv[0], &mut cluster.sql[0]] {
        process.restart()?;
    }
    ensure!(
        sql(
            port,
            "USE shop; ADMIN CHECK TABLE item, note, sale; DELETE FROM item LIMIT 100; SELECT COUNT(*) FROM item"
        )? == "2000"
    );
    expect_rejection(&mut cluster.pd[1])?;
    ensure!(cluster.kv[1].restart().is_err(), "an abandoned store must not rejoin");
    for n in 1..3 {
        replace_pd_member(&mut cluster, n)?;
        cluster.shell.run(&format!("rm -rf kv{n}"))?;
        cluster.kv[n].restart()?;
    }
    cluster.wait_for_replicas()?;
    cluster.pd[0].kill();
    cluster.kv[0].kill();
    let served =
        wait_until("the new ones serve", || Ok(sql(port, "SELECT COUNT(*) FROM shop.item")? == "2000"));
    if let Err(error) = served {
        return Err(error.context(format!(
            "the stores logged:\n{}\n{}",
            cluster.kv[1].log(),
            cluster.kv[2].log()
        )));
    }
    expect_failure(cluster.admin("doctor"), "is unreachable")
}

#[test]
fn data_and_backups_of_past_releases_open() -> Result<()> {
    let archives = Shell::new()?.run(&format!("ls {}/*[0-9].tar.xz", source("tests/releases").display()))?;
    for archive in archives.lines() {
        let shell = Shell::new()?;
        let [port] = ports::free()?;
        shell.run(&format!("tar xf {archive}"))?;
        let _db = start(
            &shell,
            "db",
            port,
            &format!(
                "playground --data-dir {} --sql-port {port} --pd-port 0 --kv-port 0 --status-port 0",
                shell.path("data")
            ),
        )?;
        let rows =
            "SET NAMES utf8mb4; TABLE item ORDER BY id; TABLE note ORDER BY item; TABLE sale ORDER BY item";
        let compare = format!(
            "mysql --no-defaults -h127.0.0.1 -P{port} -uclerk -pclerk shop -Ne '{rows}' | sha256sum | cmp - rows.sha256"
        );
        shell.run(&compare)?;
        ensure!(sql(port, "SELECT @@lower_case_table_names")? == "0");
        sql(port, "USE shop; INSERT INTO item (name) VALUES ('new'); ADMIN CHECK TABLE item, note, sale")?;
        let backup = shell.path("backup");
        let restore = format!("RESTORE DATABASE shop FROM 'file://{backup}' ENCRYPTION_PASSWORD = 'old'");
        sql(port, &format!("DROP DATABASE shop; {restore}"))?;
        shell.run(&compare)?;
    }
    Ok(())
}

#[tokio::test]
async fn cluster_release_follows_oldest_store_and_never_decreases() -> Result<()> {
    let cluster = Cluster::start()?;
    let mut pd = PdClient::connect(rutile_net::endpoint(&cluster.pd_endpoints()[0])?).await?;
    let cluster_id = pd
        .get_members(GetMembersRequest::default())
        .await?
        .into_inner()
        .header
        .unwrap_or_default()
        .cluster_id;
    let header = || Some(RequestHeader { cluster_id, ..Default::default() });
    let store = |id, version: &str| {
        Some(Store {
            id,
            address: format!("127.0.0.1:{id}"),
            version: version.to_owned(),
            ..Default::default()
        })
    };
    let peers = vec![metapb::Peer { id: 4, store_id: 1, ..Default::default() }];
    let region =
        Some(metapb::Region { id: 3, region_epoch: Some(Default::default()), peers, ..Default::default() });
    let tikv = "8.5.3";
    let old = Release(0, 4, 0).store_version();
    pd.bootstrap(BootstrapRequest { header: header(), store: store(1, tikv), region }).await?;
    let new = Release::current().store_version();
    let reached = Release::OLDEST_COMPATIBLE.to_string();
    for (id, version, is_accepted, release) in [
        (2, &*new, true, "0.0.0"),
        (2, &old, false, "0.0.0"),
        (2, tikv, true, "0.0.0"),
        (2, &new, true, "0.0.0"),
        (1, &new, true, &reached),
        (1, tikv, false, &reached),
    ] {
        let response =
            pd.put_store(PutStoreRequest { header: header(), store: store(id, version) }).await?.into_inner();
        ensure!(response.header.unwrap_or_default().error.is_none() == is_accepted);
        ensure!(pd.get_members(GetMembersRequest::default()).await?.into_inner().cluster_release == release);
    }
    Ok(())
}
