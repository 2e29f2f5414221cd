//! Compares the fast paths with the general paths. Two sessions run the same script, each in its own
//! database, and one of them has turned fast paths off.

mod generate;

use anyhow::{Context, Result, bail};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Row};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_tests::process::Playground;
use tokio::task::JoinSet;

use self::generate::{Expectation, Step};
use super::mutation::INTERNAL_ERROR;
use super::{Finding, format_row};

/// The variables that switch a fast path which `rutile_fast_paths` does not cover.
const VARIABLES: [&str; 3] = ["rutile_coprocessor", "rutile_result_cache", "rutile_text_plan_cache"];
/// Numbers of rows that suffice for the coprocessor and DataFusion's operators, and for a bulk load.
const LARGE_INPUT_ROWS: usize = 1200;
const BULK_LOAD_ROWS: usize = 16_800;
/// Number of connections that update one row at the same time, and of the updates of each.
const HOT_ROW_WRITERS: usize = 4;
const HOT_ROW_UPDATES: usize = 8;

/// Runs one round. Every fourth seed turns all fast paths off and includes a bulk load; the others turn off a
/// random subset. Returns the first difference, if there is one.
///
/// # Errors
///
/// Fails if a connection fails, or the round cannot be set up.
pub async fn compare_fast_paths(server: &Playground, seed: u64) -> Result<Option<Finding>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let is_full = seed.is_multiple_of(4);
    let script = generate::script(&mut rng, if is_full { BULK_LOAD_ROWS } else { LARGE_INPUT_ROWS });
    // The plan cache's key includes the database, so earlier rounds have no effect on this round.
    let mut fast = Side::open(server, format!("fuzz_fast_{seed}")).await?;
    let mut general = Side::open(server, format!("fuzz_general_{seed}")).await?;
    let switches = general.turn_off(|| is_full || rng.random()).await?;
    let mut history = vec![switches];
    let mut finding = first_difference([&mut fast, &mut general], script, &mut history).await?;
    if finding.is_none() {
        fast.update_hot_row(server, "DO 0").await?;
        general.update_hot_row(server, &history[0]).await?;
        finding = first_difference([&mut fast, &mut general], generate::contents(), &mut history).await?;
    }
    for Side { mut conn, database } in [fast, general] {
        conn.query_drop(format!("DROP DATABASE {database}")).await?;
        conn.disconnect().await?;
    }
    Ok(finding)
}

/// Runs the steps on both sides until they differ, and appends them to `history`.
async fn first_difference(
    [fast, general]: [&mut Side; 2],
    steps: Vec<Step>,
    history: &mut Vec<String>,
) -> Result<Option<Finding>> {
    for step in steps {
        let actual = fast.run(&step).await.with_context(|| step.sql.clone())?;
        let expected = general.run(&step).await.with_context(|| step.sql.clone())?;
        let errors = [actual.error, expected.error];
        let has_error = errors != [None, None];
        let is_consistent = match step.expectation {
            Expectation::Success => !has_error && actual.lines == expected.lines,
            Expectation::SameResponse => actual.lines == expected.lines,
            Expectation::SameRows => has_error || actual.lines == expected.lines,
        };
        let statement =
            if step.prepared.is_some() { format!("/* prepared */ {}", step.sql) } else { step.sql };
        if !is_consistent || errors.contains(&Some(INTERNAL_ERROR)) {
            let same = actual.lines.iter().zip(&expected.lines).take_while(|(a, b)| a == b).count();
            let index = if actual.lines == expected.lines { 0 } else { same };
            let found = actual.lines.get(index);
            let wanted = expected.lines.get(index);
            let problem = format!("{found:?} with fast paths, but {wanted:?} after {}", history[0]);
            return Ok(Some(Finding { problem, statement, history: std::mem::take(history) }));
        }
        history.push(statement);
    }
    Ok(None)
}

/// A response in a form that can be compared.
struct Response {
    error: Option<u16>,
    /// The rows and counts, or the error; then the warnings if they are compared.
    lines: Vec<String>,
}

/// One of the two sessions.
struct Side {
    conn: Conn,
    database: String,
}

impl Side {
    async fn open(server: &Playground, database: String) -> Result<Side> {
        let mut conn = server.connect("").await?;
        conn.query_drop(format!("CREATE DATABASE {database}; USE {database}")).await?;
        Ok(Side { conn, database })
    }

    /// Turns off each fast path for which `is_off` returns true. Returns the statement that did so.
    async fn turn_off(&mut self, mut is_off: impl FnMut() -> bool) -> Result<String> {
        let all: Option<String> = self.conn.query_first("SELECT @@rutile_fast_paths").await?;
        let all = all.context("the server has no switches")?;
        let off: Vec<String> =
            all.split(',').filter(|_| is_off()).map(|on| on.replace("=on", "=off")).collect();
        let mut statement = format!("SET rutile_fast_paths = '{}'", off.join(","));
        statement.extend(VARIABLES.iter().filter(|_| is_off()).map(|name| format!(", {name} = OFF")));
        self.conn.query_drop(statement.as_str()).await?;
        Ok(statement)
    }

    async fn run(&mut self, step: &Step) -> Result<Response> {
        let result: mysql_async::Result<Vec<Row>> = match &step.prepared {
            Some((marked, values)) => self.conn.exec(marked.as_str(), values.clone()).await,
            None => self.conn.query(step.sql.as_str()).await,
        };
        let mut response = match result {
            Ok(rows) => {
                let mut lines: Vec<String> = rows.into_iter().map(format_row).collect();
                if !step.sql.contains("ORDER BY") {
                    lines.sort();
                }
                let affected = self.conn.affected_rows();
                let id = self.conn.last_insert_id();
                lines.push(format!("{affected} affected rows, insert id {id:?}"));
                Response { error: None, lines }
            }
            Err(Error::Server(error)) => {
                Response { error: Some(error.code), lines: vec![self.normalize(&error.to_string())] }
            }
            Err(error) => bail!(error),
        };
        if step.expectation == Expectation::SameResponse {
            let rows: Vec<Row> = self.conn.query("SHOW WARNINGS").await?;
            let mut warnings: Vec<String> =
                rows.into_iter().map(|row| self.normalize(&format_row(row))).collect();
            // Expressions are evaluated by row or by column.
            warnings.sort();
            response.lines.extend(warnings);
        }
        Ok(response)
    }

    /// Removes the database's name from a message, and the expression that it quotes, which depends on the
    /// plan.
    fn normalize(&self, message: &str) -> String {
        message.split(" is out of range in ").next().unwrap_or_default().replace(&self.database, "")
    }

    /// Increments one row from several connections, whose commits can then be pipelined.
    async fn update_hot_row(&self, server: &Playground, switches: &str) -> Result<()> {
        let mut writers = JoinSet::new();
        for _ in 0..HOT_ROW_WRITERS {
            let mut conn = server.connect(&self.database).await?;
            conn.query_drop(switches).await?;
            writers.spawn(async move {
                for _ in 0..HOT_ROW_UPDATES {
                    conn.query_drop("UPDATE big SET k = k + 1 WHERE id = 1").await?;
                }
                conn.disconnect().await
            });
        }
        writers.join_all().await.into_iter().try_for_each(|result| result.context("update a hot row"))
    }
}
