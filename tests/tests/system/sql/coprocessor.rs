//! Coprocessor results match those of the SQL server: across many regions, during splits, with uncommitted
//! writes and under cancellation.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row};
use rutile_client::Client;
use rutile_proto::codec;
use rutile_proto::kvrpcpb::{RowLookup, row_lookup};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::Playground;

const ROWS: i64 = 20_000;

/// Queries with filters, aggregation, limits and ordering, over table and index scans.
const QUERIES: [&str; 17] = [
    "SELECT g, COUNT(*), MAX(id) FROM t GROUP BY g",
    "SELECT COUNT(n), SUM(v), MAX(s) FROM t FORCE INDEX (g) WHERE g BETWEEN 3 AND 9 AND d > '2021-01-01'",
    "SELECT /*+ MERGE_JOIN(a) */ COUNT(*), SUM(b.v) FROM t a LEFT JOIN t b ON a.id = b.id AND a.v > b.g",
    "SELECT COUNT(*), COUNT(n), SUM(v), MIN(s), MAX(d) FROM t",
    "SELECT COUNT(*) FROM t WHERE v > 500 AND s LIKE 'name 1%'",
    "SELECT g, COUNT(*), SUM(v), AVG(v), MIN(id), MAX(s) FROM t GROUP BY g ORDER BY g",
    "SELECT s, COUNT(*) FROM t WHERE id % 7 = 3 GROUP BY s ORDER BY s",
    "SELECT DISTINCT g, n FROM t ORDER BY g, n",
    "SELECT id, v FROM t ORDER BY v DESC, id LIMIT 7, 11",
    "SELECT id, s FROM t WHERE g = 3 ORDER BY id LIMIT 25",
    "SELECT id, s FROM t ORDER BY id DESC LIMIT 300",
    "SELECT STDDEV(v), BIT_XOR(id), BIT_OR(g) FROM t WHERE d >= '2021-03-01'",
    "SELECT YEAR(d), COUNT(DISTINCT g) FROM t GROUP BY YEAR(d) ORDER BY 1",
    "SELECT COUNT(*), SUM(g) FROM t FORCE INDEX (g) WHERE g BETWEEN 2 AND 40",
    "SELECT g, COUNT(*) FROM t FORCE INDEX (g) GROUP BY g ORDER BY g DESC LIMIT 5",
    "SELECT COUNT(*) FROM t a JOIN t b ON a.id = b.id + 1 WHERE a.v < b.v",
    "SELECT UPPER(s), LENGTH(long_text), long_text LIKE '%x19%' FROM t WHERE id IN (19, 119, 12345) OR v = 3.25 ORDER BY id",
];

async fn query_results(conn: &mut Conn, push_down: bool) -> Result<Vec<String>> {
    conn.query_drop(format!("SET rutile_coprocessor = {}", u8::from(push_down))).await?;
    let mut results = Vec::new();
    for query in QUERIES {
        let rows: Vec<Row> = conn.query(query).await.with_context(|| query.to_owned())?;
        let text: Vec<_> = rows.into_iter().map(|row| format!("{:?}", row.unwrap())).collect();
        results.push(text.join("\n"));
    }
    Ok(results)
}

async fn compare(conn: &mut Conn) -> Result<()> {
    conn.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    let local = query_results(conn, false).await?;
    let pushed_down = query_results(conn, true).await?;
    conn.query_drop("COMMIT").await?;
    for ((query, local_rows), pushed_rows) in QUERIES.iter().zip(&local).zip(&pushed_down) {
        ensure!(local_rows == pushed_rows, "{query}:\nlocal\n{local_rows}\npushed down\n{pushed_rows}");
    }
    Ok(())
}

async fn fill(conn: &mut Conn) -> Result<()> {
    conn.query_drop("CREATE DATABASE c").await?;
    conn.query_drop("USE c").await?;
    let columns =
        "id BIGINT PRIMARY KEY, g INT, v DECIMAL(10,2), s VARCHAR(30), d DATE, n INT, long_text TEXT";
    conn.query_drop(format!("CREATE TABLE t ({columns}, KEY g (g))")).await?;
    for first in (0..ROWS).step_by(2000) {
        let row = |id: i64| {
            let n = if id % 5 == 0 { "NULL".to_owned() } else { (id % 3).to_string() };
            let year = 2020 + id % 4;
            let month = 1 + id % 12;
            let long = format!("x{id} ").repeat((id % 100) as usize);
            format!(
                "({id}, {}, {}.25, 'Name {}', '{year}-{month}-11', {n}, '{long}')",
                id % 50,
                id * 37 % 1000,
                id % 30
            )
        };
        let rows: Vec<_> = (first..first + 2000).map(row).collect();
        conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(","))).await?;
    }
    Ok(())
}

/// Finds the row key prefix of the table that has `rows_min` rows or more by scanning, because its id is not
/// exposed.
async fn row_key_prefix(client: &Client, rows_min: usize) -> Result<Vec<u8>> {
    let snapshot = client.snapshot(client.timestamp().await?);
    let mut best = (0, Vec::new());
    for id in 1..400i64 {
        let mut prefix = b"t".to_vec();
        codec::encode_i64(&mut prefix, id);
        prefix.extend_from_slice(b"_r");
        let mut scanner = snapshot.scan(rutile_proto::key::KeyRange::prefix(&prefix), Default::default());
        let mut rows = 0;
        while rows < rows_min
            && let Some(page) = scanner.next_page().await?
        {
            rows += page.len();
        }
        if rows > best.0 {
            best = (rows, prefix);
        }
    }
    ensure!(best.0 >= rows_min, "the table is not found");
    Ok(best.1)
}

fn split_key(prefix: &[u8], handle: i64) -> Vec<u8> {
    let mut key = prefix.to_vec();
    codec::encode_i64(&mut key, handle);
    key
}

/// Returns the execution info of the Gather operator in EXPLAIN ANALYZE.
async fn gather_info(conn: &mut Conn, query: &str) -> Result<String> {
    let lines: Vec<Row> = conn.query(format!("EXPLAIN ANALYZE {query}")).await?;
    let cell = |row: &Row, at: usize| row.get::<String, _>(at).unwrap_or_default();
    let line = lines.iter().find(|row| cell(row, 0).contains("Gather"));
    let line = line.with_context(|| format!("no Gather operator in the plan of {query}"))?;
    Ok((0..line.len()).map(|at| cell(line, at)).find(|text| text.contains("regions:")).unwrap_or_default())
}

fn parse_counter(info: &str, name: &str) -> Result<u64> {
    let offset = info.find(name).with_context(|| format!("no {name} in {info}"))? + name.len();
    let digits: String = info[offset..].chars().take_while(char::is_ascii_digit).collect();
    Ok(digits.parse()?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pushdown_matches_local_execution() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let db = Playground::start_with(&["--kv", "3"])?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    compare(&mut conn).await.context("in one region")?;

    // Split regions while the queries run.
    let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let prefix = row_key_prefix(&client, 5000).await?;
    let splitting = Arc::new(AtomicBool::new(true));
    let splitter = tokio::spawn({
        let client = client.clone();
        let prefix = prefix.clone();
        let splitting = Arc::clone(&splitting);
        async move {
            for step in 1..40 {
                client.split_region(&split_key(&prefix, step * 500)).await?;
                // Spread the splits over many queries.
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            splitting.store(false, Ordering::Relaxed);
            anyhow::Ok(())
        }
    });
    while splitting.load(Ordering::Relaxed) && !splitter.is_finished() {
        compare(&mut conn).await.context("while regions split")?;
    }
    splitter.await??;
    compare(&mut conn).await.context("in many regions")?;

    let groups = "SELECT g, SUM(v) FROM t GROUP BY g";
    let info = gather_info(&mut conn, groups).await?;
    ensure!(parse_counter(&info, "regions:")? >= 20, "{info}");
    ensure!(parse_counter(&info, "scanned keys:")? == ROWS as u64, "{info}");
    let rows = gather_info(&mut conn, "SELECT * FROM t WHERE id >= 0 AND v >= 0").await?;
    let group_bytes = parse_counter(&info, "bytes:")?;
    let row_bytes = parse_counter(&rows, "bytes:")?;
    println!("{group_bytes} bytes for the groups, {row_bytes} for the rows");

    // The transaction's own writes are visible.
    conn.query_drop("BEGIN").await?;
    conn.query_drop("INSERT INTO t (id, g, v) VALUES (1000000, 7, 1.5)").await?;
    conn.query_drop("DELETE FROM t WHERE id = 7").await?;
    let counted: Option<(i64, i64)> = conn.query_first("SELECT COUNT(*), MAX(id) FROM t").await?;
    ensure!(counted == Some((ROWS, 1_000_000)), "{counted:?}");
    conn.query_drop("ROLLBACK").await?;
    let counted: Option<i64> = conn.query_first("SELECT COUNT(*) FROM t").await?;
    ensure!(counted == Some(ROWS), "{counted:?}");
    drop(conn);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_follows_index_entries_to_rows_in_other_regions() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE c").await?;
    conn.query_drop("CREATE TABLE c.t (id BIGINT PRIMARY KEY, g BIGINT NOT NULL, v INT, KEY (g))").await?;
    // The order of the index alternates between the regions.
    let ids: Vec<i64> = (0..400).map(|g| g % 4 * 100 + g / 4).collect();
    let rows: Vec<_> = ids.iter().enumerate().map(|(g, id)| format!("({id}, {g}, {g})")).collect();
    conn.query_drop(format!("INSERT INTO c.t VALUES {}", rows.join(","))).await?;
    let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let prefix = row_key_prefix(&client, ids.len()).await?;
    for handle in [0, 100, 200, 300] {
        client.split_region(&split_key(&prefix, handle)).await?;
    }
    let snapshot = client.snapshot(client.timestamp().await?);
    conn.query_drop("UPDATE c.t SET v = -1 WHERE id % 7 = 0").await?;

    let entries = rutile_proto::key::KeyRange::prefix(&[&prefix[..prefix.len() - 1], b"i"].concat());
    let part = row_lookup::Part { value_len: Some(8), descending: false };
    let deadline = Instant::now() + Duration::from_secs(60);
    let rows = loop {
        let mut scanner = snapshot.scan(entries.clone(), Default::default()).with_first_page(ids.len());
        scanner.set_row_lookup(Some(RowLookup { parts: vec![part] }));
        scanner.next_page().await?;
        let rows: Vec<_> = scanner.take_rows().flatten().collect();
        if rows.len() == ids.len() {
            break rows;
        }
        // A region that is new may have no lease yet.
        ensure!(Instant::now() < deadline, "only {} rows came with their entries", rows.len());
        snapshot.scan(rutile_proto::key::KeyRange::prefix(&prefix), Default::default()).collect().await?;
    };
    for (row, id) in rows.into_iter().zip(ids) {
        ensure!(row.key == split_key(&prefix, id), "the row of {id} is out of place");
        ensure!(snapshot.get(&row.key).await? == Some(row.value), "the row of {id} has another version");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_follows_unique_entries_to_the_rows_of_the_snapshot() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE c").await?;
    conn.query_drop("CREATE TABLE c.t (id BIGINT PRIMARY KEY, u BIGINT, v INT, UNIQUE KEY (u))").await?;
    let rows: Vec<_> = (0..400).map(|id| format!("({id}, {id}, 0)")).collect();
    conn.query_drop(format!("INSERT INTO c.t VALUES {}", rows.join(","))).await?;
    let client = Client::connect(&[format!("127.0.0.1:{}", db.ports.pd)]).await?;
    let prefix = row_key_prefix(&client, rows.len()).await?;
    let snapshot = client.snapshot(client.timestamp().await?);
    conn.query_drop("UPDATE c.t SET v = 1").await?;

    let index = rutile_proto::key::KeyRange::prefix(&[&prefix[..prefix.len() - 1], b"i"].concat());
    let entry = snapshot.scan(index, Default::default()).collect().await?.swap_remove(7);
    let view = rutile_client::ReadView::from(snapshot.clone());
    let found = view.batch_get_with_rows(vec![entry.key.clone()]).await?;
    let key = split_key(&prefix, 7);
    ensure!(found.len() == 2 && found.get(&entry.key) == Some(&entry.value), "{found:?}");
    ensure!(found.get(&key[..]).cloned() == snapshot.get(&key).await?, "the row has another version");

    // The transaction's own row takes precedence over the one that the store sends.
    conn.query_drop("BEGIN").await?;
    conn.query_drop("UPDATE c.t SET v = 2 WHERE id = 7").await?;
    let values: Vec<i64> = conn.query("SELECT v FROM c.t WHERE u IN (7, 8, 400) ORDER BY v").await?;
    ensure!(values == [1, 2], "{values:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn kill_query_cancels_coprocessor_requests() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let db = Playground::start()?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    let id: Option<u64> = conn.query_first("SELECT CONNECTION_ID()").await?;
    let id = id.context("no connection id")?;
    let mut killer = db.connect("").await?;
    let long = "SELECT COUNT(*) FROM t a, t b, t c WHERE MD5(CONCAT(a.s, b.s, c.s)) = 'x'";
    let start = Instant::now();
    let (killed, result) = tokio::join!(
        async {
            loop {
                let running: Option<i64> = killer
                    .query_first("SELECT COUNT(*) FROM information_schema.processlist WHERE info LIKE 'SELECT COUNT(*) FROM t a%'")
                    .await?;
                if running == Some(1) {
                    return killer.query_drop(format!("KILL QUERY {id}")).await;
                }
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        },
        conn.query_drop(long)
    );
    killed?;
    match result {
        Err(mysql_async::Error::Server(error)) => ensure!(error.code == 1317, "{error}"),
        other => anyhow::bail!("the query was not killed: {other:?}"),
    }
    ensure!(start.elapsed() < Duration::from_secs(60), "killed after {:?}", start.elapsed());
    let counted: Option<i64> = conn.query_first("SELECT COUNT(*) FROM t").await?;
    ensure!(counted == Some(ROWS), "{counted:?}");
    Ok(())
}

#[tokio::test]
async fn explain_analyze_measures_nested_plans() -> Result<()> {
    let db = Playground::start_with(&[])?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    let lines = async |conn: &mut Conn, query: &str| -> Result<Vec<Vec<String>>> {
        let rows: Vec<Row> = conn.query(format!("EXPLAIN ANALYZE {query}")).await?;
        let cells = |row: Row| (0..row.len()).map(|at| row.get(at).unwrap_or_default()).collect();
        Ok(rows.into_iter().map(cells).collect())
    };
    let rows_of = |lines: &[Vec<String>], name: &str| -> Result<String> {
        let line = lines.iter().find(|line| line[0].contains(name));
        Ok(line.with_context(|| format!("no {name} in {lines:?}"))?[2].clone())
    };

    let joined = "SELECT /*+ INL_JOIN(b) */ COUNT(*) FROM t a JOIN t b ON b.id = a.g WHERE a.id < 300";
    let plan = lines(&mut conn, joined).await?;
    let inner = plan.iter().skip_while(|line| !line[0].contains("IndexJoin")).last();
    let inner = inner.context("no index join")?;
    // Each of the 50 keys is looked up once for every batch of outer rows.
    let looked_up: u64 = inner[2].parse()?;
    ensure!((50..=300).contains(&looked_up) && looked_up.is_multiple_of(50), "{plan:?}");

    let plan = lines(&mut conn, "SELECT COUNT(*) FROM t WHERE v > (SELECT AVG(v) FROM t)").await?;
    ensure!(plan.iter().any(|line| line[0].contains("Subquery")), "{plan:?}");
    ensure!(plan.iter().all(|line| line.len() == plan[0].len()), "{plan:?}");

    let correlated = "SELECT (SELECT MAX(b.v) FROM t b WHERE b.id = a.g + 1) FROM t a WHERE a.id < 10";
    let plan = lines(&mut conn, correlated).await?;
    ensure!(rows_of(&plan, "Apply").is_ok() || plan.len() > 2, "{plan:?}");
    drop(conn);
    Ok(())
}

/// A repeatedly computed sum stays constant while writers move amounts between rows: the column cache is
/// never staler than the snapshot.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeated_scans_see_every_write() -> Result<()> {
    const WRITERS: i64 = 3;
    const DEADLOCK: u16 = 1213;
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    let end = Instant::now() + Duration::from_secs(8);
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let mut conn = db.connect("c").await?;
        writers.push(tokio::spawn(async move {
            let mut moved = 0;
            while Instant::now() < end {
                let from = moved * 7919 % ROWS;
                let to = (moved * 104_729 + writer + 1) % ROWS;
                // A single statement updates both rows atomically.
                let update =
                    format!("UPDATE t SET g = g + IF(id = {from}, -1, 1) WHERE id IN ({from}, {to})");
                if from != to {
                    match conn.query_drop(update).await {
                        Err(mysql_async::Error::Server(error)) if error.code == DEADLOCK => continue,
                        updated => updated?,
                    }
                    moved += 1;
                    let query = format!("SELECT COUNT(*) FROM t WHERE id = {to} AND v < -{writer}.5");
                    ensure!(conn.query_first::<u64, _>(query).await? == Some(0), "no such row");
                }
                // Occasionally pause long enough for two scans without a write in between.
                let pause = if moved % 5 == 0 { 300 } else { 5 };
                tokio::time::sleep(Duration::from_millis(pause)).await;
            }
            Ok(moved)
        }));
    }
    let sum = "SELECT CAST(SUM(g) AS SIGNED), COUNT(*) FROM t WHERE v >= 0";
    let before: Option<(i64, i64)> = conn.query_first(sum).await?;
    let mut scans = 0;
    while Instant::now() < end {
        let now = conn.query_first(sum).await?;
        ensure!(now == before, "{now:?} after {before:?}");
        // A write is visible immediately.
        conn.query_drop(format!("UPDATE t SET n = {scans} WHERE id = {}", scans % ROWS)).await?;
        let seen: Option<i64> =
            conn.query_first(format!("SELECT COUNT(*) FROM t WHERE n = {scans} AND v >= 0")).await?;
        ensure!(seen >= Some(1), "the write of scan {scans} is not seen");
        scans += 1;
    }
    conn.query_drop("SET rutile_result_cache = OFF").await?;
    let info = gather_info(&mut conn, sum).await?;
    let scanned = parse_counter(&info, "scanned keys:")?;
    let cached = parse_counter(&info, "cached keys:")?;
    ensure!(scanned == ROWS as u64 && cached > scanned / 2, "{info}");
    for writer in writers {
        ensure!(writer.await?? > 0);
    }
    db.stop()
}

/// The coprocessor cache serves only requests that would get the same result, and the parts of a region
/// arrive in order.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coprocessor_cache_is_used_until_data_changes() -> Result<()> {
    let mut db = Playground::start()?;
    let mut conn = db.connect("").await?;
    fill(&mut conn).await?;
    conn.query_drop("CREATE TABLE u (id INT PRIMARY KEY, v INT)").await?;
    conn.query_drop("INSERT INTO u SELECT a.id * 10 + b.id, 1 FROM t a JOIN t b ON b.id < 10").await?;
    let sum = "SELECT SUM(v) FROM u WHERE CRC32(id) >= 0";
    let mut older = Vec::new();
    for round in 0..5 {
        let expected = Some(ROWS * 10 + round);
        // Background writes, such as leases and statistics, occasionally invalidate the region.
        let mut attempts = 0..100;
        while parse_counter(&gather_info(&mut conn, sum).await?, "cache hits:")? == 0 {
            attempts.next().context("the coprocessor cache was never hit")?;
        }
        ensure!(conn.query_first(sum).await? == expected, "round {round}");
        let mut reader = db.connect("c").await?;
        reader.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
        older.push((reader, expected));
        for (reader, old_sum) in &mut older {
            ensure!(reader.query_first(sum).await? == *old_sum, "an older snapshot in round {round}");
        }
        conn.query_drop(format!("UPDATE u SET v = v + 1 WHERE id = {}", round * 40_000)).await?;
    }
    let ids: Vec<i64> = conn.query("SELECT id FROM u WHERE id % 1000 = 0").await?;
    ensure!(ids.into_iter().eq((0..ROWS * 10).step_by(1000)));
    let timed = "SELECT MAX(NOW(6) + INTERVAL v SECOND) FROM u";
    ensure!(conn.query_first::<String, _>(timed).await? != conn.query_first(timed).await?);
    db.stop()
}
