//! Searches for *cliffs*: statements that cost far more than they do on MySQL, or in an equivalent spelling.
//!
//! Costs are counts, so they do not depend on the machine. They are converted to rows, and the highest one is
//! the cost of a statement:
//!
//! | Count | Rutile | MySQL |
//! |---|---|---|
//! | Examined rows | `SUM_ROWS_EXAMINED` | The `Handler_read` counters |
//! | Rows of the busiest operator | `EXPLAIN ANALYZE` | `EXPLAIN ANALYZE` |
//! | Store requests | `EXPLAIN ANALYZE`, or `SUM_ROUND_TRIPS` if that is higher | |
//! | Planning steps | `EXPLAIN ANALYZE` | |
//!
//! `EXPLAIN ANALYZE` does not run statements that change rows, so these have only the other counts.

mod data;
mod statements;

use std::fmt;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::data::{Data, State};
use self::statements::Statement;
use super::{DATABASE, DIGESTS, Session};
use crate::log_in;

/// A cliff costs over this many times as much as its reference.
const RATIO_MAX: u64 = 10;
/// A cliff also costs over this many rows more.
const EXCESS_ROWS_MAX: u64 = 1000;
const ROWS_PER_REQUEST: u64 = 20;
const PLANNING_STEPS_PER_ROW: u64 = 50;
/// Time after which MySQL is taken to have a cliff of its own, and the statement is skipped.
const MYSQL_TIMEOUT_MS: u64 = 2000;
const ER_QUERY_TIMEOUT: u16 = 3024;

/// The counts of one execution.
#[derive(Debug, Clone, Copy, Default)]
struct Counts {
    examined: u64,
    operator_rows: u64,
    requests: u64,
    planning_steps: u64,
}

impl Counts {
    fn cost(self) -> u64 {
        let overhead = (self.requests * ROWS_PER_REQUEST).max(self.planning_steps / PLANNING_STEPS_PER_ROW);
        self.examined.max(self.operator_rows).max(overhead)
    }
}

/// A statement that costs far more than its reference.
pub struct Cliff {
    seed: u64,
    state: State,
    /// The family of statements to which it belongs.
    pub kind: &'static str,
    sql: String,
    counts: Counts,
    reference: u64,
}

impl fmt::Display for Cliff {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Cliff { seed, state, kind, sql, counts, reference } = self;
        write!(f, "seed {seed}, {state:?}, {kind}: {counts:?} against {reference} rows: {sql}")
    }
}

/// The outcome of [`find_cliffs`].
#[derive(Default)]
pub struct Findings {
    /// The number of statements that were compared.
    pub statements: u64,
    pub cliffs: Vec<Cliff>,
}

/// The rows of a query, or the number of rows that another statement has changed.
type Outcome = (Vec<Vec<Value>>, u64);

/// Runs a statement, and undoes its changes.
async fn execute(conn: &mut Conn, sql: &str, state: State) -> mysql_async::Result<Outcome> {
    if is_query(sql) {
        let rows: Vec<Row> = conn.query(sql).await?;
        return Ok((rows.into_iter().map(Row::unwrap).collect(), 0));
    }
    let (begin, undo) =
        if state == State::Uncommitted { ("SAVEPOINT s", "ROLLBACK TO s") } else { ("BEGIN", "ROLLBACK") };
    conn.query_drop(begin).await?;
    conn.query_drop(sql).await?;
    let changed = conn.affected_rows();
    conn.query_drop(undo).await?;
    Ok((Vec::new(), changed))
}

fn is_query(sql: &str) -> bool {
    sql.starts_with("SELECT") || sql.starts_with("WITH")
}

/// Returns the number that follows `label` in `text`, or 0.
fn number_after(text: &str, label: &str) -> f64 {
    let Some((_, rest)) = text.split_once(label) else { return 0.0 };
    rest.split([' ', ',', ')']).next().and_then(|number| number.parse().ok()).unwrap_or(0.0)
}

async fn handler_reads(conn: &mut Conn) -> Result<u64> {
    let counters: Vec<(String, u64)> = conn.query("SHOW SESSION STATUS LIKE 'Handler_read%'").await?;
    Ok(counters.iter().map(|(_, count)| count).sum())
}

/// Returns the outcome and the counts of a statement on MySQL, or `None` if it takes too long.
async fn measure_mysql(conn: &mut Conn, sql: &str, state: State) -> Result<Option<(Outcome, Counts)>> {
    let before = handler_reads(conn).await?;
    let outcome = match execute(conn, sql, state).await {
        Err(mysql_async::Error::Server(error)) if error.code == ER_QUERY_TIMEOUT => return Ok(None),
        outcome => outcome?,
    };
    let mut counts = Counts { examined: handler_reads(conn).await? - before, ..Counts::default() };
    if is_query(sql) {
        let tree: Option<String> = conn.query_first(format!("EXPLAIN ANALYZE FORMAT=TREE {sql}")).await?;
        for (_, actual) in
            tree.iter().flat_map(|tree| tree.lines()).filter_map(|line| line.split_once("(actual"))
        {
            let rows = number_after(actual, "rows=") * number_after(actual, "loops=");
            counts.operator_rows = counts.operator_rows.max(rows as u64);
        }
    }
    Ok(Some((outcome, counts)))
}

/// Returns the outcome and the counts of a statement on Rutile. The `monitor` reads the statement summary,
/// whose truncation would commit the transaction of `conn`.
async fn measure(conn: &mut Conn, monitor: &mut Conn, sql: &str, state: State) -> Result<(Outcome, Counts)> {
    monitor.query_drop(format!("TRUNCATE TABLE {DIGESTS}")).await?;
    let outcome = execute(conn, sql, state).await?;
    // A statement is recorded after its result has been sent.
    conn.ping().await?;
    let sums = format!(
        "SELECT MAX(SUM_ROWS_EXAMINED), MAX(SUM_ROUND_TRIPS) FROM {DIGESTS} WHERE SCHEMA_NAME = '{DATABASE}'"
    );
    let (examined, requests) = monitor.query_first(sums).await?.context("the summary has no row")?;
    let mut counts = Counts { examined, requests, ..Counts::default() };
    if is_query(sql) {
        let mut requests = 0.0;
        for line in conn.query::<Row, _>(format!("EXPLAIN ANALYZE FORMAT=ROW {sql}")).await? {
            let text = |column: usize| line.get::<String, _>(column).unwrap_or_default();
            let details = text(5);
            // The heading of a CTE or a subquery has no count.
            counts.operator_rows = counts.operator_rows.max(text(2).parse().unwrap_or(0));
            counts.planning_steps += number_after(&details, "planning steps:") as u64;
            let reads_table = text(4).starts_with("table:");
            requests += number_after(&details, if reads_table { "loops:" } else { "requests:" });
        }
        counts.requests = counts.requests.max(requests as u64);
    }
    Ok((outcome, counts))
}

/// Loads tables of up to `rows` rows into Rutile at `address` and into MySQL at `peer`, and compares
/// `statements` generated statements. The seed also decides the state of the statistics. Turns automatic
/// analysis off.
///
/// # Errors
///
/// Fails if a statement fails, or if its results differ between the servers or its spellings.
pub async fn find_cliffs(
    address: &(String, u16),
    peer: &(String, u16),
    seed: u64,
    rows: u64,
    statements: u64,
) -> Result<Findings> {
    let mut random = StdRng::seed_from_u64(seed);
    let state = State::ALL[seed as usize % State::ALL.len()];
    let data = Data::generate(&mut random, state, rows);
    let mut rutile = Session::open(address).await?;
    let mut mysql = Session::open(peer).await?;
    let mut monitor = log_in(address, "root", None, None).await?;
    rutile.run("SET GLOBAL rutile_auto_analyze = OFF, SESSION rutile_result_cache = OFF").await?;
    for sql in data.script() {
        tokio::try_join!(rutile.run(&sql), mysql.run(&sql))?;
    }
    mysql.run(&format!("SET max_execution_time = {MYSQL_TIMEOUT_MS}")).await?;

    let mut findings = Findings::default();
    for _ in 0..statements {
        let Statement { kind, spellings } = Statement::generate(&mut random, &data);
        let context = |sql: &str| format!("seed {seed}, {state:?}: {sql}");
        let on_mysql = measure_mysql(&mut mysql.conn, &spellings[0], state).await;
        let Some((expected, reference)) = on_mysql.with_context(|| context(&spellings[0]))? else { continue };
        let mut measured = Vec::new();
        for sql in &spellings {
            let result = measure(&mut rutile.conn, &mut monitor, sql, state).await;
            let (outcome, counts) = result.with_context(|| context(sql))?;
            ensure!(outcome == expected, "{}\nMySQL: {expected:?}\nRutile: {outcome:?}", context(sql));
            measured.push(counts);
        }
        let reference = measured.iter().map(|counts| counts.cost()).fold(reference.cost(), u64::min);
        for (sql, counts) in spellings.into_iter().zip(measured) {
            findings.statements += 1;
            if counts.cost() > (reference * RATIO_MAX).max(reference + EXCESS_ROWS_MAX) {
                findings.cliffs.push(Cliff { seed, state, kind, sql, counts, reference });
            }
        }
    }
    // The next round drops the database, which would wait for these transactions.
    tokio::try_join!(rutile.run("ROLLBACK"), mysql.run("ROLLBACK"))?;
    Ok(findings)
}
