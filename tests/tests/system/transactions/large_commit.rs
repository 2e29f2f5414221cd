//! Statements that run while a large committed transaction still has its locks.

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use rutile_client::Client;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{CommitRequest, Mutation, PrewriteRequest, ScanLockRequest};
use rutile_proto::tikvpb::tikv_client::TikvClient;
use rutile_tests::process::Playground;

const ROWS: usize = 3000;

/// Queries that scan rows, scan and follow index entries in both directions, and join.
const QUERIES: [&str; 7] = [
    "SELECT CONCAT(COUNT(*), ' ', SUM(k), ' ', SUM(LENGTH(note))) FROM t IGNORE INDEX (k)",
    "SELECT CONCAT(COUNT(*)) FROM t FORCE INDEX (k) WHERE k > 10",
    "SELECT CONCAT(SUM(LENGTH(note))) FROM t FORCE INDEX (k) WHERE k = 7",
    "SELECT CONCAT(id) FROM t ORDER BY id DESC LIMIT 40",
    "SELECT note FROM t WHERE id IN (1, 500, 2999)",
    "SELECT CONCAT(k, ' ', MAX(id)) FROM t WHERE note LIKE 'x%' GROUP BY k ORDER BY k",
    "SELECT CONCAT(COUNT(*)) FROM t a JOIN t b ON b.id = a.k",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn statements_resolve_few_locks_of_a_large_transaction() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE s; USE s").await?;
    conn.query_drop("CREATE TABLE t (id INT PRIMARY KEY, k INT, note TEXT, KEY (k))").await?;
    // Some values are too long to be stored in their locks.
    let row =
        |id| format!("({id}, {}, REPEAT('x', {}))", id % 50, if id % 500 == 0 { 20_000 } else { id % 9 });
    let rows: Vec<String> = (1..=ROWS).map(row).collect();
    conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(", "))).await?;
    let mut expected: Vec<Vec<String>> = Vec::new();
    for query in QUERIES {
        expected.push(conn.query(query).await?);
    }

    let job: Option<mysql_async::Row> =
        conn.query_first("ADMIN SHOW DDL JOBS WHERE TABLE_NAME = 't'").await?;
    let id: u64 = job.and_then(|job| job.get("TABLE_ID")).context("the table has no id")?;
    let range = KeyRange::prefix(&[&b"t"[..], &(id ^ 1 << 63).to_be_bytes()].concat());
    let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let snapshot = client.snapshot(client.timestamp().await?);
    let pairs = snapshot.scan(range.clone(), Default::default()).collect().await?;
    ensure!(pairs.len() == 2 * ROWS);
    conn.query_drop("DELETE FROM t WHERE id > 0").await?;

    // Insert the same rows again, and stop after committing the primary key.
    let mut store = TikvClient::connect(format!("http://127.0.0.1:{}", db.ports.kv)).await?;
    let start_ts = client.timestamp().await?;
    let primary = pairs[0].key.clone();
    let context = Some(client.regions(&KeyRange::point(&primary)).await?[0].0.context());
    let mutations =
        pairs.into_iter().map(|pair| Mutation { key: pair.key, value: pair.value, ..Default::default() });
    let prewrite = PrewriteRequest {
        context: context.clone(),
        mutations: mutations.collect(),
        primary_lock: primary.clone(),
        start_version: start_ts.0,
        lock_ttl: 600_000,
        txn_size: 2 * ROWS as u64,
        ..Default::default()
    };
    let response = store.kv_prewrite(prewrite).await?.into_inner();
    ensure!(response.region_error.is_none() && response.errors.is_empty(), "{response:?}");
    let commit = CommitRequest {
        context: context.clone(),
        start_version: start_ts.0,
        commit_version: client.timestamp().await?.0,
        keys: vec![primary],
        ..Default::default()
    };
    let response = store.kv_commit(commit).await?.into_inner();
    ensure!(response.region_error.is_none() && response.error.is_none(), "{response:?}");

    for (query, expected) in QUERIES.into_iter().zip(expected) {
        ensure!(conn.query::<String, _>(query).await? == expected, "{query}");
    }
    conn.query_drop("UPDATE t SET note = 'changed' WHERE id BETWEEN 1001 AND 1200").await?;
    ensure!(conn.affected_rows() == 200);
    let scan = ScanLockRequest { context, max_version: start_ts.0, ..Default::default() };
    let remaining = store.kv_scan_lock(scan.clone()).await?.into_inner().locks.len();
    ensure!(remaining > ROWS, "only {remaining} locks remain");

    // A scan that locks the rest of the table at once reads through those locks, and leaves no row out.
    conn.query_drop("BEGIN").await?;
    let locked: Vec<String> = conn.query("SELECT note FROM t WHERE note = 'changed' FOR UPDATE").await?;
    ensure!(locked.len() == 200);
    // No locking read has met the locks of the index entries. Only the first pages have resolved those of rows.
    let remaining = store.kv_scan_lock(scan).await?.into_inner().locks.len();
    ensure!(remaining > ROWS, "only {remaining} locks remain");
    let mut other = db.connect("s").await?;
    let free: Vec<String> = other.query("SELECT note FROM t FOR UPDATE SKIP LOCKED").await?;
    ensure!(free.is_empty(), "{} rows are not locked", free.len());
    conn.query_drop("COMMIT").await?;
    conn.query_drop("ADMIN CHECK TABLE t").await?;
    db.stop()
}
