//! Runs the SQL layer against the stand-in for TiKV, and TiKV's own requests against PD.

use std::time::Duration;

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures::stream;
use mysql_async::prelude::Queryable;
use rutile_client::{Client, TxnOptions};
use rutile_net::Dial;
use rutile_proto::{codec, meta_storagepb as meta, pdpb, resource_manager as resources};
use rutile_tests::cluster::Cluster;
use rutile_tests::process;
use rutile_tests::tikv::{Options, TikvStandIn};
use rutile_tests::wait::{until_async, wait_until};

use super::machines::{Shell, expect_contains, expect_failure, load_shop, numbers, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sql_layer_runs_on_tikv() -> Result<()> {
    let tikv =
        TikvStandIn::start(Options { status_delay: Duration::from_millis(200), ..Options::default() })?;
    let shell = Shell::new()?;
    let dir = tikv.dir().display();
    let port = tikv.sql_port;
    let backend_pd = tikv.backend_pd_port;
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
    expect_failure(
        shop(&format!("BACKUP DATABASE shop TO 'file://{dir}/backup'")),
        "on TiKV; use mysqldump",
    )?;
    expect_failure(shop("SHOW TRANSACTIONS FOR TABLE big"), "SHOW TRANSACTIONS on TiKV")?;
    expect_failure(shop("FLASHBACK TRANSACTION 1"), "FLASHBACK TRANSACTION on TiKV")?;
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

#[test]
fn large_rows_are_read_in_small_pages() -> Result<()> {
    let tikv = TikvStandIn::start(Options::default())?;
    let run = |statements: &str| sql(tikv.sql_port, &format!("USE test; {statements}"));
    let load = |table: &str, length: &str, rows| {
        run(&format!(
            "CREATE TABLE {table} (id INT PRIMARY KEY, k INT, v LONGBLOB, KEY (k));
             INSERT INTO {table} SELECT id, id, REPEAT('x', {length}) FROM {}",
            numbers(rows)
        ))
    };
    let total = |from: &str| {
        run(&format!("SET rutile_mem_quota_query = 32 << 20; SELECT SUM(LENGTH(v)) FROM {from}"))
    };

    load("large", "1000000", 40)?;
    let by_index = "large FORCE INDEX (k) WHERE k > 0";
    for from in ["large", by_index, "large FOR UPDATE"] {
        ensure!(total(from)? == "40000000", "{from}");
    }
    // This read holds all rows of a page of index entries, so it needs a larger quota.
    ensure!(run(&format!("SELECT SUM(LENGTH(v)) FROM {by_index} FOR UPDATE"))? == "40000000");
    ensure!(tikv.response_bytes_max() < 5 << 20, "{} bytes", tikv.response_bytes_max());

    // The size of these rows cannot be foreseen.
    load("mixed", "IF(id > 100, 1000000, 0)", 140)?;
    for from in ["mixed", "mixed FORCE INDEX (k) WHERE k > 0"] {
        ensure!(total("mixed WHERE id <= 100")? == "0" && total(from)? == "40000000", "{from}");
    }
    tikv.check_requests()
}

async fn connect(tikv: &TikvStandIn) -> Result<Client> {
    Ok(Client::connect(&[format!("127.0.0.1:{}", tikv.pd_port)]).await?)
}

/// Writes a key, or deletes it.
async fn set(client: &Client, key: &[u8], exists: bool) -> Result<()> {
    let txn = client.begin(TxnOptions::default()).await?;
    if exists {
        txn.put(key.to_vec(), "TiDB")?
    } else {
        txn.delete(key.to_vec())?
    }
    txn.commit().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_with_tidbs_data_is_refused() -> Result<()> {
    const REFUSAL: &str = "holds TiDB's data";
    let tikv = TikvStandIn::start_without_sql(Options { gc_life_time_s: Some(1), ..Options::default() })?;
    let client = connect(&tikv).await?;
    let row = |table: i64| {
        let mut key = b"t".to_vec();
        codec::encode_i64(&mut key, table);
        key.extend_from_slice(b"_r");
        codec::encode_i64(&mut key, 1);
        key
    };
    let metadata = b"mNextGlob\xffalID\0\0\0\0\xfb\0\0\0\0\0\0\0s";
    let is_refused_at_start = || {
        let [port] = rutile_tests::ports::free()?;
        let flags =
            format!("--addr 127.0.0.1:{port} --status-addr 127.0.0.1:0 --pd 127.0.0.1:{}", tikv.pd_port);
        expect_failure(Shell::new()?.run(&format!("timeout 60 rutile sql {flags}")), REFUSAL)
    };

    for key in [&metadata[..], &row(4)[..]] {
        set(&client, key, true).await?;
        is_refused_at_start()?;
        set(&client, key, false).await?;
    }
    let snapshot = client.snapshot(client.timestamp().await?);
    ensure!(
        snapshot.scan(Default::default(), Default::default()).collect().await?.is_empty(),
        "a refused server wrote"
    );
    drop(snapshot);

    // The first table gets ID 100.
    let server = tikv.start_sql()?;
    sql(server.port, "DO 0")?;
    set(&client, &row(100), true).await?;
    expect_failure(sql(server.port, "CREATE TABLE test.t (id INT PRIMARY KEY)"), REFUSAL)?;
    is_refused_at_start()?;
    set(&client, &row(100), false).await?;

    // TiDB arrives later, and uses the ID of an existing table.
    sql(server.port, "CREATE TABLE test.t (id INT PRIMARY KEY)")?;
    set(&client, metadata, true).await?;
    set(&client, &row(100), true).await?;
    sql(server.port, "DROP TABLE test.t; PURGE TABLE test.t")?;
    let rounds = || server.log().matches("garbage collection is suspended").count();
    let before = rounds();
    until_async("GC has had time to erase the table", async || Ok(rounds() >= before + 3)).await?;
    let exists =
        async || anyhow::Ok(client.snapshot(client.timestamp().await?).get(&row(100)).await?.is_some());
    ensure!(exists().await?);
    set(&client, metadata, false).await?;
    until_async("GC resumes", async || Ok(!exists().await?)).await?;
    tikv.check_requests()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ctl_lists_regions_in_key_order() -> Result<()> {
    let tikv = TikvStandIn::start_without_sql(Options::default())?;
    let shell = Shell::new()?;
    connect(&tikv).await?.split_region(b"key").await?;
    let ctl = |command: &str| shell.run(&format!("rutile ctl --pd 127.0.0.1:{} {command}", tikv.pd_port));
    wait_until("PD knows of the split", || Ok(ctl("regions")?.matches("key").count() == 2))?;
    let regions = ctl("regions")?;
    let stores = ctl("stores")?;
    ensure!(
        regions.find("-inf") < regions.find("key") && regions.rfind("key") < regions.find("+inf"),
        "{regions}"
    );
    ensure!(!regions.contains("null") && !stores.contains("null"), "{regions}\n{stores}");
    Ok(())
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

    let mut storage = meta::meta_storage_client::MetaStorageClient::new(channel.clone());
    let key = || Bytes::from("resource_group/settings");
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
