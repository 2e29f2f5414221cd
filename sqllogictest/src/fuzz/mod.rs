//! SQL fuzzer with four oracles:
//!
//! - Differential testing. Each round creates two tables, modifies their rows and queries both servers. A
//!   script on which they differ is minimized and saved as an `.slt` case with the peer's results.
//! - Ternary logic partitioning (TLP). The rows for which a condition is true, false and NULL must add up to
//!   the whole table, whichever index is used.
//! - Mutation. No variant of a statement from the `.slt` cases may harm the server or other connections, and
//!   its result must not depend on how the server executes it.
//! - Fast paths. A script has the same responses and leaves the same rows if they are turned off.

mod expr;
mod fast_paths;
mod mutation;
mod script;
mod template;

pub use self::fast_paths::compare_fast_paths;
pub use self::mutation::{Corpus, Finding, Limits, Report, fuzz_mutations};

use anyhow::Result;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sqllogictest::{AsyncDB, DBOutput};

use crate::SltConnection;
use script::{FuzzSchema, FuzzStatement, contents, fixed};

/// Number of DML statements and queries per round.
const CHANGES: usize = 6;
const QUERIES: usize = 12;
/// Error numbers for unsupported features, which do not count as differences.
const UNSUPPORTED: [&str; 3] = ["1235", "1305", "1115"];

/// A server's response to a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Response {
    Done,
    /// Rows, sorted as text.
    Rows(Vec<Vec<String>>),
    /// An error, identified by its number.
    Error(String),
}

impl Response {
    fn is_unsupported(&self) -> bool {
        matches!(self, Response::Error(code) if UNSUPPORTED.contains(&code.as_str()))
    }
}

/// A server under test.
pub struct FuzzTarget {
    host: String,
    port: u16,
}

impl FuzzTarget {
    pub fn new(host: &str, port: u16) -> FuzzTarget {
        FuzzTarget { host: host.to_owned(), port }
    }

    /// Connects and selects a newly created, empty database.
    async fn fresh(&self) -> Result<SltConnection> {
        let mut conn = SltConnection::open(&self.host, self.port, None).await?;
        for statement in ["DROP DATABASE IF EXISTS fuzz", "CREATE DATABASE fuzz", "USE fuzz"] {
            conn.run(statement).await?;
        }
        Ok(conn)
    }
}

/// Formats a row as a list of SQL literals.
fn format_row(row: mysql_async::Row) -> String {
    row.unwrap().iter().map(|value| value.as_sql(true)).collect::<Vec<_>>().join(", ")
}

async fn execute(conn: &mut SltConnection, statement: &FuzzStatement) -> Result<Response> {
    match conn.run(&statement.to_string()).await {
        Ok(DBOutput::Rows { mut rows, .. }) => {
            rows.sort();
            Ok(Response::Rows(rows))
        }
        Ok(_) => Ok(Response::Done),
        Err(error) => match error.to_string() {
            code if code.parse::<u16>().is_ok() => Ok(Response::Error(code)),
            other => anyhow::bail!("{statement}: {other}"),
        },
    }
}

/// Returns the index of the first statement on which the servers differ, if any.
async fn first_difference(servers: [&FuzzTarget; 2], script: &[FuzzStatement]) -> Result<Option<usize>> {
    let mut subject = servers[0].fresh().await?;
    let mut peer = servers[1].fresh().await?;
    let mut difference = None;
    for (index, statement) in script.iter().enumerate() {
        let actual = execute(&mut subject, statement).await?;
        let expected = execute(&mut peer, statement).await?;
        if actual.is_unsupported() {
            break;
        }
        if actual != expected {
            difference = Some(index);
            break;
        }
    }
    subject.shutdown().await;
    peer.shutdown().await;
    Ok(difference)
}

/// Shrinks the script as long as the difference remains.
async fn minimize(servers: [&FuzzTarget; 2], mut script: Vec<FuzzStatement>) -> Result<Vec<FuzzStatement>> {
    loop {
        let last = script.len() - 1;
        let mut shorter = None;
        for index in 0..last {
            let mut candidate = script.clone();
            candidate.remove(index);
            if first_difference(servers, &candidate).await? == Some(last - 1) {
                shorter = Some(candidate);
                break;
            }
        }
        if shorter.is_none() {
            'statements: for index in (0..script.len()).rev() {
                for smaller in script[index].shrink() {
                    let mut candidate = script.clone();
                    candidate[index] = smaller;
                    if first_difference(servers, &candidate).await? == Some(last) {
                        shorter = Some(candidate);
                        break 'statements;
                    }
                }
            }
        }
        match shorter {
            Some(shorter) => script = shorter,
            None => return Ok(script),
        }
    }
}

/// Formats the script as an `.slt` case with a server's results.
async fn as_case(server: &FuzzTarget, script: &[FuzzStatement], title: &str) -> Result<String> {
    let mut conn = server.fresh().await?;
    let mut text = format!("# {title}\n");
    for statement in script {
        match execute(&mut conn, statement).await? {
            Response::Done => text += &format!("statement ok\n{statement}\n\n"),
            Response::Error(code) => text += &format!("statement error {code}\n{statement}\n\n"),
            Response::Rows(rows) => {
                let rows: Vec<String> = rows.iter().map(|row| row.join(" ")).collect();
                text += &format!("query T rowsort\n{statement}\n----\n{}\n\n", rows.join("\n"));
            }
        }
    }
    conn.shutdown().await;
    Ok(text)
}

/// Runs one round of differential testing. Returns the minimized differing script as an `.slt` case, if there
/// is one.
///
/// # Errors
///
/// Fails if a connection to either server fails.
pub async fn compare(subject: &FuzzTarget, peer: &FuzzTarget, seed: u64) -> Result<Option<String>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let schema = FuzzSchema::random(&mut rng);
    let servers = [subject, peer];
    let mut base = schema.setup.clone();
    base.extend((0..CHANGES).map(|_| schema.change(&mut rng)));
    base.push(fixed("COMMIT"));
    base.extend(contents());
    let mut script = base.clone();
    script.extend((0..QUERIES).map(|_| schema.query(&mut rng)));
    script.extend(schema.programs(&mut rng));
    let Some(index) = first_difference(servers, &script).await? else { return Ok(None) };
    script.truncate(index + 1);
    let smallest = minimize(servers, script).await?;
    as_case(peer, &smallest, &format!("Found with the seed {seed}.")).await.map(Some)
}

/// Runs one round of ternary logic partitioning. Returns a description of the mismatch, if there is one.
///
/// # Errors
///
/// Fails if the connection to the server fails.
pub async fn partition(server: &FuzzTarget, seed: u64) -> Result<Option<String>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let schema = FuzzSchema::random(&mut rng);
    let mut conn = server.fresh().await?;
    for statement in &schema.setup {
        execute(&mut conn, statement).await?;
    }
    let mut mismatch = None;
    for _ in 0..QUERIES {
        let (table, condition) = schema.condition(&mut rng);
        let all_rows = execute(&mut conn, &fixed(&format!("SELECT * FROM t{table}"))).await?;
        let mut parts = Vec::new();
        let mut failed = false;
        for part in [format!("{condition}"), format!("NOT {condition}"), format!("({condition}) IS NULL")] {
            match execute(&mut conn, &fixed(&format!("SELECT * FROM t{table} WHERE {part}"))).await? {
                Response::Rows(rows) => parts.extend(rows),
                _ => failed = true,
            }
        }
        parts.sort();
        if !failed && all_rows != Response::Rows(parts.clone()) {
            let setup: Vec<String> = schema.setup.iter().map(|statement| format!("{statement};")).collect();
            let setup = setup.join("\n");
            mismatch = Some(format!(
                "seed {seed}: {condition} splits t{table} into {parts:?}, not {all_rows:?}\n{setup}"
            ));
            break;
        }
    }
    conn.shutdown().await;
    Ok(mismatch)
}
