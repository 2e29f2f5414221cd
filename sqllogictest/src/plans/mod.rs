//! Plan-quality checks. They count the rows that a statement examines, so they do not depend on time.
//!
//! - `ranges` compares the conditions that can use an index with MySQL's.
//! - [`check_bounds`] runs fixed statements that must examine few rows.
//! - `forced` compares the plans of random queries with those that index hints force.
//! - `cliffs` compares the cost of random statements with MySQL's, and between equivalent spellings.

mod cliffs;
mod forced;
mod ranges;

pub use self::cliffs::find_cliffs;
pub use self::forced::compare_with_forced;
pub use self::ranges::{check_ranges, record_ranges};

use std::path::PathBuf;

use anyhow::{Context, Result};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use rand::RngExt;
use rand::rngs::StdRng;

use crate::{cases_dir, log_in};

const DATABASE: &str = "plan_quality";
const DIGESTS: &str = "performance_schema.events_statements_summary_by_digest";

/// A connection whose current database holds the tables of the checks.
pub struct Session {
    conn: Conn,
}

impl Session {
    /// Connects as root, and replaces the database of the checks by an empty one.
    ///
    /// # Errors
    ///
    /// Fails if the server is unreachable or rejects the login.
    pub async fn open(address: &(String, u16)) -> Result<Session> {
        let mut session = Session { conn: log_in(address, "root", None, None).await? };
        for command in ["DROP DATABASE IF EXISTS", "CREATE DATABASE", "USE"] {
            session.run(&format!("{command} {DATABASE}")).await?;
        }
        Ok(session)
    }

    async fn run(&mut self, sql: &str) -> Result<()> {
        self.conn.query_drop(sql).await.with_context(|| sql.chars().take(500).collect::<String>())
    }

    /// Runs a statement. Returns its rows and the number of rows and index entries that it examined.
    async fn measure(&mut self, sql: &str) -> Result<(Vec<Vec<Value>>, u64)> {
        self.run(&format!("TRUNCATE TABLE {DIGESTS}")).await?;
        let rows: Vec<Row> = self.conn.query(sql).await.with_context(|| sql.to_owned())?;
        let sum = format!("SELECT SUM(SUM_ROWS_EXAMINED) FROM {DIGESTS} WHERE SCHEMA_NAME = '{DATABASE}'");
        let examined: Option<Option<u64>> = self.conn.query_first(sum).await?;
        let examined =
            examined.flatten().with_context(|| format!("{sql} is not in the statement summary"))?;
        Ok((rows.into_iter().map(Row::unwrap).collect(), examined))
    }
}

/// Returns a number below `count`, with a Zipf-like distribution.
fn skewed(random: &mut StdRng, count: u64) -> u64 {
    ((count + 1) as f64).powf(random.random()) as u64 - 1
}

fn file(name: &str) -> PathBuf {
    cases_dir().with_file_name("plans").join(name)
}

/// Runs `bounds.txt` and describes the statements that examine too many rows. Turns automatic analysis off.
///
/// # Errors
///
/// Fails if the file cannot be read or a statement fails.
pub async fn check_bounds(session: &mut Session) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(file("bounds.txt"))?.replace("\n  ", " ");
    let mut failures = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let bounded = line.split_once(": ").and_then(|(bound, sql)| Some((bound.parse::<u64>().ok()?, sql)));
        let Some((bound, sql)) = bounded else {
            session.run(line).await?;
            continue;
        };
        let (_, examined) = session.measure(sql).await?;
        if examined > bound {
            failures.push(format!("{examined} rows instead of at most {bound}: {sql}"));
        }
    }
    Ok(failures)
}
