//! Vector indexes: the queries that use them, their recall, and their consistency under writes, splits and
//! crashes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::*;
use mysql_async::{Conn, Row};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{self, Playground, SqlServer};
use rutile_tests::wait;

const DIMENSIONS: usize = 32;
const CLUSTERS: u64 = 40;
const WRITERS: u32 = 4;
/// Number of rows that the writers insert before each crash, which is enough for several splits.
const ROWS_PER_ROUND: u32 = 1500;
const ROWS_PER_INSERT: u32 = 25;

/// Returns a vector near one of `CLUSTERS` fixed centers, as a literal.
fn random_vector(rng: &mut StdRng) -> String {
    let mut center = StdRng::seed_from_u64(rng.random_range(0..CLUSTERS));
    let elements =
        (0..DIMENSIONS).map(|_| center.random_range(-1.0f32..1.0) + rng.random_range(-0.5f32..0.5));
    let digits: Vec<String> = elements.flat_map(f32::to_le_bytes).map(|byte| format!("{byte:02x}")).collect();
    format!("x'{}'", digits.concat())
}

fn insert_statement(ids: std::ops::Range<u32>, rng: &mut StdRng) -> String {
    let rows: Vec<String> = ids.map(|id| format!("({id}, {}, {})", id % 100, random_vector(rng))).collect();
    format!("INSERT INTO t VALUES {}", rows.join(", "))
}

async fn create_table(db: &Playground) -> Result<Conn> {
    let mut conn = db.connect("").await?;
    conn.query_drop("CREATE DATABASE vectors").await?;
    conn.query_drop("USE vectors").await?;
    conn.query_drop(format!(
        "CREATE TABLE t (id INT PRIMARY KEY, tag INT, v VECTOR({DIMENSIONS}) NOT NULL, \
         VECTOR INDEX near (v) DISTANCE=cosine)"
    ))
    .await?;
    Ok(conn)
}

async fn explain(conn: &mut Conn, query: &str) -> Result<String> {
    let rows: Vec<Row> = conn.query(format!("EXPLAIN FORMAT=ROW {query}")).await?;
    Ok(rows.iter().filter_map(|row| row.get::<String, _>(0)).collect::<Vec<_>>().join("\n"))
}

/// Returns the fraction of the 10 nearest rows that the index finds, over several queries.
async fn recall(conn: &mut Conn, condition: &str, rng: &mut StdRng) -> Result<f64> {
    let mut found = 0;
    let mut expected = 0;
    for _ in 0..20 {
        let rest =
            format!("WHERE {condition} ORDER BY VEC_DISTANCE_COSINE(v, {}) LIMIT 10", random_vector(rng));
        let exact: Vec<u32> = conn.query(format!("SELECT id FROM t IGNORE INDEX (near) {rest}")).await?;
        let approximate: Vec<u32> = conn.query(format!("SELECT id FROM t {rest}")).await?;
        ensure!(approximate.len() == exact.len(), "{approximate:?} instead of {exact:?} where {condition}");
        found += exact.iter().filter(|id| approximate.contains(id)).count();
        expected += exact.len();
    }
    Ok(found as f64 / expected as f64)
}

/// Waits until a search reads less than half of the index, which requires that maintenance has split it.
async fn wait_for_partitions(conn: &mut Conn, rng: &mut StdRng) -> Result<()> {
    let rows: u64 = conn.query_first("SELECT COUNT(*) FROM t").await?.context("no count")?;
    wait::until_async("a search reads few entries", async || {
        let order = format!("VEC_DISTANCE_COSINE(v, {})", random_vector(rng));
        conn.query_drop("FLUSH STATUS").await?;
        conn.query_drop(format!(
            "SET STATEMENT mhnsw_ef_search = 4 FOR SELECT id FROM t ORDER BY {order} LIMIT 1"
        ))
        .await?;
        let status: Option<(String, u64)> = conn.query_first("SHOW STATUS LIKE 'Handler_read_next'").await?;
        Ok(status.is_some_and(|(_, entries)| (10..rows / 2).contains(&entries)))
    })
    .await
}

#[tokio::test]
async fn filled_and_built_indexes_find_the_nearest_rows() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let db = Playground::start()?;
    let mut conn = create_table(&db).await?;
    let mut rng = StdRng::seed_from_u64(1);
    for first in (0..8000).step_by(200) {
        conn.query_drop(insert_statement(first..first + 200, &mut rng)).await?;
    }
    for change in [
        "ANALYZE TABLE t",
        "ALTER TABLE t DROP INDEX near, ADD VECTOR INDEX near (v) DISTANCE=cosine",
        "ALTER TABLE t MODIFY id BIGINT UNSIGNED",
    ] {
        conn.query_drop(change).await?;
        wait_for_partitions(&mut conn, &mut rng).await?;
        for condition in ["TRUE", "tag < 20", "tag = 7", "id < 5"] {
            let description = format!("recall is 0.95 where {condition} after {change}");
            wait::until_async(&description, async || {
                Ok(recall(&mut conn, condition, &mut rng).await? >= 0.95)
            })
            .await?;
        }
        conn.query_drop("ADMIN CHECK TABLE t").await?;
    }
    Ok(())
}

#[tokio::test]
async fn optimizer_recognizes_the_queries_of_frameworks() -> Result<()> {
    let db = Playground::start()?;
    let mut conn = create_table(&db).await?;
    let distance = format!("VEC_DISTANCE_COSINE(v, {})", random_vector(&mut StdRng::seed_from_u64(1)));
    for (uses_index, query) in [
        (true, "SELECT id, v, $ AS distance FROM t WHERE tag = 1 ORDER BY distance ASC LIMIT 4"),
        (true, "SELECT id, 1.0 - $ / SQRT(2) AS score FROM t ORDER BY score DESC, id LIMIT 4 OFFSET 4"),
        (true, "SELECT * FROM (SELECT id, $ AS d FROM t) AS t WHERE d < 0.5 ORDER BY d LIMIT 4"),
        (
            true,
            "SELECT * FROM (SELECT id, (2 - $) / 2 AS s FROM t) AS t WHERE s >= 0 ORDER BY s DESC LIMIT 4",
        ),
        (true, "SELECT id FROM t ORDER BY 1 / (1 + $) DESC LIMIT 4"),
        (true, "SELECT id FROM t ORDER BY VEC_DISTANCE(v, (SELECT v FROM t WHERE id = 1)) LIMIT 4"),
        (false, "SELECT id FROM t ORDER BY $"),
        (false, "SELECT id FROM t ORDER BY $ DESC LIMIT 4"),
        (false, "SELECT id FROM t ORDER BY $ * -1 LIMIT 4"),
        (false, "SELECT id FROM t ORDER BY $ + tag LIMIT 4"),
        (false, "SELECT id FROM t WHERE id IN (1, 2) ORDER BY $ LIMIT 4"),
        (false, "SELECT id FROM t ORDER BY $ LIMIT 4 FOR UPDATE"),
        (false, "SELECT id FROM t ORDER BY VEC_DISTANCE_EUCLIDEAN(v, '[1]') LIMIT 4"),
    ] {
        let plan = explain(&mut conn, &query.replace('$', &distance)).await?;
        ensure!(plan.contains("VectorSearch") == uses_index, "{query}:\n{plan}");
    }
    Ok(())
}

/// Inserts rows and changes them until the connection breaks. The writers have no rows in common, so any
/// error of the server is caused by the index.
async fn write_until_broken(mut conn: Conn, next_id: Arc<AtomicU32>, seed: u64) -> Result<()> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut own = Vec::new();
    loop {
        let first = next_id.fetch_add(ROWS_PER_INSERT, Ordering::Relaxed);
        own.extend(first..first + ROWS_PER_INSERT);
        let mut statements = vec![insert_statement(first..first + ROWS_PER_INSERT, &mut rng)];
        let [updated, deleted, replaced] = [(); 3].map(|()| own[rng.random_range(0..own.len())]);
        statements.extend([
            format!("UPDATE t SET v = {} WHERE id = {updated}", random_vector(&mut rng)),
            format!("DELETE FROM t WHERE id IN ({deleted}, {first})"),
            insert_statement(replaced..replaced + 1, &mut rng).replace("INSERT", "REPLACE"),
        ]);
        if let Some(end) = ["COMMIT", "ROLLBACK"].get(rng.random_range(0..4)) {
            statements.insert(1, "BEGIN".to_owned());
            statements.push((*end).to_owned());
        }
        for statement in statements {
            match conn.query_drop(&statement).await {
                Ok(()) => {}
                Err(error @ mysql_async::Error::Server(_)) => return Err(error).context(statement),
                Err(_) => return Ok(()),
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_row_has_one_entry_under_writes_splits_and_crashes() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let rounds =
        std::env::var("RUTILE_CRASH_ROUNDS").ok().and_then(|rounds| rounds.parse().ok()).unwrap_or(2);
    let mut db = Playground::start()?;
    drop(create_table(&db).await?);
    let next_id = Arc::new(AtomicU32::new(0));
    for round in 0..rounds {
        let second = SqlServer::start(&db)?;
        let mut writers = Vec::new();
        for writer in 0..WRITERS {
            let conn = match writer % 2 {
                0 => db.connect("vectors").await?,
                _ => process::connect(second.port, "vectors").await?,
            };
            let seed = u64::from(round * WRITERS + writer);
            writers.push(tokio::spawn(write_until_broken(conn, Arc::clone(&next_id), seed)));
        }
        let mut conn = db.connect("vectors").await?;
        let goal = next_id.load(Ordering::Relaxed) + ROWS_PER_ROUND;
        wait::until_async("the writers have inserted their rows", async || {
            conn.query_drop("ADMIN CHECK TABLE t").await?;
            Ok(next_id.load(Ordering::Relaxed) >= goal || writers.iter().any(|writer| writer.is_finished()))
        })
        .await?;
        drop(second);
        db.kill()?;
        for writer in writers {
            writer.await?.with_context(|| format!("round {round}"))?;
        }
        db.spawn()?;
        db.connect("vectors").await?.query_drop("ADMIN CHECK TABLE t").await?;
    }
    let mut conn = db.connect("vectors").await?;
    let mut rng = StdRng::seed_from_u64(0);
    wait_for_partitions(&mut conn, &mut rng).await?;
    wait::until_async("recall is 0.95", async || Ok(recall(&mut conn, "TRUE", &mut rng).await? >= 0.95)).await
}
