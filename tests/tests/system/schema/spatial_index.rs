//! SPATIAL indexes give the same answers as table scans, during concurrent writes and schema changes.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, SqlServer, connect};

/// Enough rows for the backfill to ingest files.
const ROWS: u32 = 2500;
const QUERIES_PER_CHANGE: usize = 6;

/// Random geometries as SQL expressions, close to the places where cells and coordinates have boundaries.
struct Shapes(StdRng);

impl Shapes {
    fn corner(&mut self, srid: u32) -> (f64, f64) {
        let x = self.0.random_range(-8.0..8.0);
        let y = self.0.random_range(-8.0..8.0);
        match (srid, self.0.random_range(0..3)) {
            (_, 0) => (x, y),
            (0, 1) => (x + 1024.0, y),
            (0, _) => (x / 1000.0, y / 1000.0),
            (_, 1) => (x + 180.0, y + 60.0),
            (_, _) => (x * 22.0, y / 4.0 + 84.0),
        }
    }

    /// Returns a point, a line or a triangle for 1, 2 or 3 vertices.
    fn with_vertices(&mut self, count: usize, srid: u32) -> String {
        let (x, y) = self.corner(srid);
        let size = 2f64.powi(self.0.random_range(-8..3));
        let vertex = |x: f64, y: f64| match srid {
            0 => format!("{x} {y}"),
            _ => format!("{} {}", y.min(90.0), if x > 180.0 { x - 360.0 } else { x }),
        };
        let a = vertex(x, y);
        let b = vertex(x + 3.0 * size, y);
        let c = vertex(x + size, y + size);
        let text = match count {
            1 => format!("POINT({a})"),
            2 => format!("LINESTRING({a},{b})"),
            _ => format!("POLYGON(({a},{b},{c},{a}))"),
        };
        format!("ST_GeomFromText('{text}', {srid})")
    }

    fn any(&mut self, srid: u32) -> String {
        let count = self.0.random_range(1..=3);
        self.with_vertices(count, srid)
    }

    fn row(&mut self, id: u32) -> String {
        format!("({id}, {}, {}, {})", self.any(0), self.any(4326), self.with_vertices(1, 4326))
    }

    /// Returns an indexed column and a condition on it.
    fn condition(&mut self) -> (&'static str, String) {
        match self.0.random_range(0..7) {
            0 => ("plane", format!("ST_Intersects(plane, {})", self.any(0))),
            1 => ("plane", format!("MBRContains({}, plane)", self.with_vertices(3, 0))),
            2 => ("plane", format!("ST_Distance(plane, {}) <= 0.5", self.any(0))),
            3 => ("earth", format!("MBRIntersects(earth, {})", self.any(4326))),
            4 => ("earth", format!("ST_Distance({}, earth) < 100000", self.with_vertices(1, 4326))),
            5 => ("spot", format!("ST_Within(spot, {})", self.with_vertices(3, 4326))),
            _ => ("spot", format!("ST_Distance_Sphere(spot, {}) < 700000", self.with_vertices(1, 4326))),
        }
    }
}

/// Compares the indexes with scans in one snapshot. Returns the number of rows found.
async fn compare(conn: &mut Conn, shapes: &mut Shapes) -> Result<usize> {
    let mut found = 0;
    conn.query_drop("START TRANSACTION WITH CONSISTENT SNAPSHOT").await?;
    // The indexes must also show the transaction's own row, which no writer touches.
    conn.query_drop(format!("INSERT INTO t (id, plane, earth, spot) VALUES {}", shapes.row(ROWS))).await?;
    for _ in 0..QUERIES_PER_CHANGE {
        let (index, condition) = shapes.condition();
        let query =
            |hint: &str| format!("SELECT id FROM t {hint} INDEX ({index}) WHERE {condition} ORDER BY id");
        let by_index: Vec<u32> = conn.query(query("FORCE")).await?;
        let by_rows: Vec<u32> = conn.query(query("IGNORE")).await?;
        ensure!(by_index == by_rows, "{condition}: {by_index:?} by the index, {by_rows:?} by the rows");
        let plan: Vec<(String, String, String, String, String)> =
            conn.query(format!("EXPLAIN FORMAT=ROW {}", query("FORCE"))).await?;
        ensure!(plan.iter().any(|line| line.3.contains(index)), "the index is not read: {plan:?}");
        found += by_rows.len();
    }
    conn.query_drop("ROLLBACK").await?;
    conn.query_drop("ADMIN CHECK TABLE t").await?;
    Ok(found)
}

async fn write(mut conn: Conn, mut shapes: Shapes, stop: Arc<AtomicBool>) -> Result<()> {
    while !stop.load(Ordering::Relaxed) {
        let id = shapes.0.random_range(0..ROWS);
        let statement = match shapes.0.random_range(0..4) {
            0 => format!("DELETE FROM s.t WHERE id = {id}"),
            1 => format!(
                "UPDATE s.t SET plane = {}, earth = {} WHERE id = {id}",
                shapes.any(0),
                shapes.any(4326)
            ),
            _ => format!("REPLACE INTO s.t (id, plane, earth, spot) VALUES {}", shapes.row(id)),
        };
        match conn.query_drop(&statement).await {
            // Deadlocks, write conflicts and schema changes abort the statement.
            Err(mysql_async::Error::Server(error)) if matches!(error.code, 1213 | 9007 | 8028) => {}
            result => result.context(statement)?,
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_equal_those_of_scans() -> Result<()> {
    let _permit = Permit::acquire(Weight::CpuHeavy);
    let mut db = Playground::start()?;
    let second = SqlServer::start(&db)?;
    let mut conn = db.connect("").await?;
    let mut shapes = Shapes(StdRng::seed_from_u64(0));
    conn.query_drop("CREATE DATABASE s; USE s").await?;
    conn.query_drop(
        "CREATE TABLE t (id INT PRIMARY KEY, plane GEOMETRY NOT NULL, earth GEOMETRY NOT NULL SRID 4326,
                         spot POINT NOT NULL SRID 4326, SPATIAL KEY (plane))",
    )
    .await?;
    let rows: Vec<String> = (0..ROWS).map(|id| shapes.row(id)).collect();
    conn.query_drop(format!("INSERT INTO t VALUES {}", rows.join(","))).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let mut writers = Vec::new();
    for (seed, port) in [(1, db.ports.sql), (2, second.port)] {
        let conn = connect(port, "").await?;
        writers.push(tokio::spawn(write(conn, Shapes(StdRng::seed_from_u64(seed)), Arc::clone(&stop))));
    }
    let mut found = 0;
    for change in [
        "ADD SPATIAL INDEX (earth), ADD SPATIAL INDEX (spot)",
        "DROP INDEX plane, ADD SPATIAL INDEX plane (plane)",
        "MODIFY id BIGINT UNSIGNED AFTER spot",
    ] {
        conn.query_drop(format!("ALTER TABLE t {change}")).await.context(change)?;
        found += compare(&mut conn, &mut shapes).await.context(change)?;
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        writer.await??;
    }
    ensure!(found > 0, "no query found a row");
    drop(second);
    db.stop()
}
