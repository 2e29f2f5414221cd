//! Runs the SQL layer against the stand-in for TiKV, and TiKV's own requests against PD.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::stream;
use mysql_async::prelude::Queryable;
use rutile_net::Dial;
use rutile_proto::{meta_storagepb as meta, pdpb, resource_manager as resources};
use rutile_tests::cluster::Cluster;
use rutile_tests::process;
use rutile_tests::tikv::{Options, TikvStandIn};
use rutile_tests::wait::wait_until;

use super::machines::{Shell, expect_contains, expect_failure, load_shop, numbers, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_layer_runs_on_tikv() -> Result<()> {
    let tikv =
        TikvStandIn::start(Options { status_delay: Duration::from_millis(200), ..Options::default() })?;
    let (shell, dir, port, backend_pd) =
        (Shell::new()?, tikv.dir().display(), tikv.sql_port, tikv.backend_pd_port);
    let shop = |statements: &str| sql(port, &format!("USE shop; {statements}"));
    load_shop(port)?;
    shop(&format!(
        "CREATE TABLE big (id INT PRIMARY KEY, v BIGINT); INSERT INTO big SELECT id, id FROM {}",
        numbers(20_000)
    ))?;
    shop(
        "ALTER TABLE big ADD UNIQUE (v); ALTER TABLE big MODIFY v INT; ANALYZE TABLE big; ADMIN CHECK TABLE big, item",
    )?;
    ensure!(shop("SELECT COUNT(*), SUM(v) FROM big WHERE v % 2 GROUP BY v > 0")? == "10000\t100000000");
    let found = shop(
        "CREATE TABLE kinds (id INT PRIMARY KEY, t TEXT, g POINT NOT NULL SRID 0, v VECTOR(1) NOT NULL);
         INSERT INTO kinds SELECT id, CONCAT('word', id), POINT(id, 0), TO_VECTOR(CONCAT('[', id, ']'))
             FROM big WHERE id <= 300;
         ALTER TABLE kinds ADD FULLTEXT (t), ADD SPATIAL (g), ADD VECTOR INDEX (v);
         DELETE FROM kinds WHERE ST_Distance(g, POINT(7, 0)) < 1; ADMIN CHECK TABLE kinds;
         SELECT id FROM kinds WHERE MATCH (t) AGAINST ('word7 word8');
         SELECT id FROM kinds WHERE ST_Distance(g, POINT(7.4, 0)) < 1;
         SELECT id FROM kinds ORDER BY VEC_DISTANCE_EUCLIDEAN(v, TO_VECTOR('[7.4]')) LIMIT 1",
    )?;
    ensure!(found == "8\n8\n8", "{found}");
    expect_failure(shop(&format!("BACKUP DATABASE shop TO 'file://{dir}/backup'")), "mysqldump")?;
    wait_until("heartbeats come", || {
        Ok(!shell
            .run(&format!("curl -s 127.0.0.1:{backend_pd}/metrics"))?
            .contains("region_heartbeats_total 0"))
    })?;

    let mut other = process::connect(port, "shop").await?;
    other.query_drop("DO GET_LOCK('job', 0); XA START 'x'; DELETE FROM big WHERE id = 1; XA END 'x'").await?;
    ensure!(shop("SELECT GET_LOCK('job', 0)")? == "0");
    expect_contains(&format!("{:?}", other.query_drop("XA PREPARE 'x'").await), "XA PREPARE on TiKV")?;
    other.query_drop("XA COMMIT 'x' ONE PHASE; DO RELEASE_LOCK('job')").await?;
    ensure!(shop("SELECT GET_LOCK('job', 0), MIN(id) FROM big")? == "1\t2");

    let serializable = "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE; BEGIN; SELECT * FROM big WHERE id > 19990; UPDATE item SET stock = stock + 1 WHERE id = 1";
    other.query_drop(format!("{serializable}; COMMIT; {serializable}")).await?;
    for begin in ["DO 0", "BEGIN"] {
        let started = std::time::Instant::now();
        expect_failure(
            shop(&format!(
                "SET innodb_lock_wait_timeout = 1; {begin}; UPDATE item SET stock = 0 WHERE id = 1"
            )),
            "1205",
        )?;
        println!("the lock wait took {:?}", started.elapsed());
    }
    shop("INSERT INTO big VALUES (30000, 0)")?;
    expect_contains(&format!("{:?}", other.query_drop("COMMIT").await), "1213")?;
    tikv.check_requests()
}

#[test]
fn writes_stay_within_tikvs_size_limits() -> Result<()> {
    let tikv = TikvStandIn::start(Options::default())?;
    sql(tikv.sql_port, "CREATE DATABASE d")?;
    let run = |statements: &str| sql(tikv.sql_port, &format!("USE d; {statements}"));

    // The keys alone would fit in one request, but their commit records do not.
    run(&format!(
        "CREATE TABLE many (id INT PRIMARY KEY); INSERT INTO many SELECT id FROM {}",
        numbers(25_000)
    ))?;
    ensure!(run("SELECT COUNT(*) FROM many")? == "25000");

    // Every lock repeats the primary key, which is the first key written.
    run("CREATE TABLE wide (k VARBINARY(3000) PRIMARY KEY)")?;
    let insert = "BEGIN; INSERT INTO wide VALUES (REPEAT('0', 3000)); INSERT INTO wide SELECT id FROM";
    run(&format!("{insert} {0}; ROLLBACK; {insert} {0}; COMMIT", numbers(3000)))?;
    ensure!(run("SELECT COUNT(*) FROM wide")? == "3001");

    run("CREATE TABLE large (k VARCHAR(768) PRIMARY KEY, v LONGBLOB)")?;
    run("INSERT INTO large VALUES ('a', REPEAT('a', 1900000)), ('b', REPEAT('b', 7000000))")?;
    for begin in ["DO 0", "BEGIN"] {
        let insert = |row: &str| run(&format!("{begin}; INSERT INTO large VALUES ('c', ''), {row}; COMMIT"));
        expect_failure(insert("('d', REPEAT('d', 9000000))"), "Row is too large for the store")?;
        // This character has eight collation weights.
        expect_failure(insert("(REPEAT(_utf8mb4 X'EFB7BA', 768), '')"), "max-key-size is 8192 bytes")?;
    }
    ensure!(run("SELECT k, LENGTH(v) FROM large FOR UPDATE NOWAIT")? == "a\t1900000\nb\t7000000");
    tikv.check_requests()
}

#[tokio::test]
async fn pd_serves_requests_that_tikv_sends() -> Result<()> {
    let cluster = Cluster::start()?;
    let channel = rutile_net::endpoint(&format!("127.0.0.1:{}", cluster.pds[0].port))?.dial().await?;
    let mut pd = pdpb::pd_client::PdClient::new(channel.clone());
    let cluster_id = pd
        .get_members(pdpb::GetMembersRequest::default())
        .await?
        .into_inner()
        .header
        .unwrap_or_default()
        .cluster_id;
    let header = || Some(pdpb::RequestHeader { cluster_id, ..Default::default() });
    ensure!(
        !pd.is_snapshot_recovering(pdpb::IsSnapshotRecoveringRequest { header: header() })
            .await?
            .into_inner()
            .marked
    );
    pd.report_min_resolved_ts(pdpb::ReportMinResolvedTsRequest {
        header: header(),
        store_id: 1,
        min_resolved_ts: 2,
    })
    .await?;

    let (mut storage, key) = (meta::meta_storage_client::MetaStorageClient::new(channel.clone()), || {
        Bytes::from("resource_group/settings")
    });
    let response = storage.get(meta::GetRequest { key: key(), ..Default::default() }).await?.into_inner();
    let start_revision = response.header.unwrap_or_default().revision + 1;
    let mut watch = storage
        .watch(meta::WatchRequest { key: key(), start_revision, ..Default::default() })
        .await?
        .into_inner();
    storage.put(meta::PutRequest { key: key(), value: "v".into(), ..Default::default() }).await?;
    ensure!(watch.message().await?.is_some_and(|response| response.events.len() == 1));
    ensure!(
        storage.delete(meta::DeleteRequest { key: key(), ..Default::default() }).await?.into_inner().deleted
            == 1
    );

    let mut manager = resources::resource_manager_client::ResourceManagerClient::new(channel);
    ensure!(
        manager
            .acquire_token_buckets(stream::iter([resources::TokenBucketsRequest {}]))
            .await?
            .into_inner()
            .message()
            .await?
            .is_some()
    );
    Ok(())
}
