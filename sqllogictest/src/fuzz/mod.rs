//! SQL fuzzer with three oracles:
//!
//! - Differential testing. Each round creates two tables, modifies their rows and queries both servers. A
//!   script on which they differ is minimized and saved as an `.slt` case with the peer's results.
//! - Ternary logic partitioning (TLP). The rows for which a condition is true, false and NULL must add up to
//!   the whole table, whichever index is used.
//! - Mutation. A server must respond to any garbled statement.

mod expr;
mod garbled;
mod script;

pub use garbled::garbled;

use anyhow::Result;
use rand::SeedableRng;
use rand::rngs::StdRng;
use sqllogictest::{AsyncDB, DBOutput};

use crate::Connection;
use script::{Schema, Statement, contents, fixed};

/// Number of DML statements and queries per round.
const CHANGES: usize = 6;
const QUERIES: usize = 12;
/// Error numbers for unsupported features, which do not count as differences.
const UNSUPPORTED: [&str; 3] = ["1235", "1305", "1115"];

/// A server's response to a statement.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Answer {
    Done,
    /// Rows, sorted as text.
    Rows(Vec<Vec<String>>),
    /// An error, identified by its number.
    Refused(String),
}

impl Answer {
    fn is_unsupported(&self) -> bool {
        matches!(self, Answer::Refused(code) if UNSUPPORTED.contains(&code.as_str()))
    }
}

/// A server under test.
pub struct Server {
    host: String,
    port: u16,
}

impl Server {
    pub fn new(host: &str, port: u16) -> Server {
        Server { host: host.to_owned(), port }
    }

    /// Connects and selects a newly created, empty database.
    async fn fresh(&self) -> Result<Connection> {
        let mut conn = Connection::open(&self.host, self.port, None).await?;
        for statement in ["DROP DATABASE IF EXISTS fuzz", "CREATE DATABASE fuzz", "USE fuzz"] {
            conn.run(statement).await?;
        }
        Ok(conn)
    }
}

async fn ask(conn: &mut Connection, statement: &Statement) -> Result<Answer> {
    match conn.run(&statement.to_string()).await {
        Ok(DBOutput::Rows { mut rows, .. }) => {
            rows.sort();
            Ok(Answer::Rows(rows))
        }
        Ok(_) => Ok(Answer::Done),
        Err(error) => match error.to_string() {
            code if code.parse::<u16>().is_ok() => Ok(Answer::Refused(code)),
            other => anyhow::bail!("{statement}: {other}"),
        },
    }
}

/// Returns the index of the first statement on which the servers differ, if any.
async fn first_difference(servers: [&Server; 2], script: &[Statement]) -> Result<Option<usize>> {
    let (mut subject, mut peer) = (servers[0].fresh().await?, servers[1].fresh().await?);
    let mut found = None;
    for (at, statement) in script.iter().enumerate() {
        let (own, wanted) = (ask(&mut subject, statement).await?, ask(&mut peer, statement).await?);
        if own.is_unsupported() {
            break;
        }
        if own != wanted {
            found = Some(at);
            break;
        }
    }
    subject.shutdown().await;
    peer.shutdown().await;
    Ok(found)
}

/// Shrinks the script as long as the difference remains.
async fn minimise(servers: [&Server; 2], mut script: Vec<Statement>) -> Result<Vec<Statement>> {
    loop {
        let last = script.len() - 1;
        let mut shorter = None;
        for at in 0..last {
            let mut candidate = script.clone();
            candidate.remove(at);
            if first_difference(servers, &candidate).await? == Some(last - 1) {
                shorter = Some(candidate);
                break;
            }
        }
        if shorter.is_none() {
            'statements: for at in (0..script.len()).rev() {
                for smaller in script[at].smaller() {
                    let mut candidate = script.clone();
                    candidate[at] = smaller;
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
async fn as_case(server: &Server, script: &[Statement], title: &str) -> Result<String> {
    let mut conn = server.fresh().await?;
    let mut text = format!("# {title}\n");
    for statement in script {
        match ask(&mut conn, statement).await? {
            Answer::Done => text += &format!("statement ok\n{statement}\n\n"),
            Answer::Refused(code) => text += &format!("statement error {code}\n{statement}\n\n"),
            Answer::Rows(rows) => {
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
pub async fn compare(subject: &Server, peer: &Server, seed: u64) -> Result<Option<String>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let schema = Schema::random(&mut rng);
    let servers = [subject, peer];
    let mut base = schema.setup.clone();
    base.extend((0..CHANGES).map(|_| schema.change(&mut rng)));
    base.push(fixed("COMMIT"));
    base.extend(contents());
    let mut script = base.clone();
    script.extend((0..QUERIES).map(|_| schema.query(&mut rng)));
    let Some(at) = first_difference(servers, &script).await? else { return Ok(None) };
    script.truncate(at + 1);
    let smallest = minimise(servers, script).await?;
    as_case(peer, &smallest, &format!("Found with the seed {seed}.")).await.map(Some)
}

/// Runs one round of ternary logic partitioning. Returns a description of the mismatch, if there is one.
///
/// # Errors
///
/// Fails if the connection to the server fails.
pub async fn partition(server: &Server, seed: u64) -> Result<Option<String>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let schema = Schema::random(&mut rng);
    let mut conn = server.fresh().await?;
    for statement in &schema.setup {
        ask(&mut conn, statement).await?;
    }
    let mut wrong = None;
    for _ in 0..QUERIES {
        let (table, condition) = schema.condition(&mut rng);
        let all = ask(&mut conn, &fixed(&format!("SELECT * FROM t{table}"))).await?;
        let mut parts = Vec::new();
        let mut refused = false;
        for part in [format!("{condition}"), format!("NOT {condition}"), format!("({condition}) IS NULL")] {
            match ask(&mut conn, &fixed(&format!("SELECT * FROM t{table} WHERE {part}"))).await? {
                Answer::Rows(rows) => parts.extend(rows),
                _ => refused = true,
            }
        }
        parts.sort();
        if !refused && all != Answer::Rows(parts.clone()) {
            let setup: Vec<String> = schema.setup.iter().map(|statement| format!("{statement};")).collect();
            let setup = setup.join("\n");
            wrong = Some(format!(
                "seed {seed}: {condition} splits t{table} into {parts:?}, not {all:?}\n{setup}"
            ));
            break;
        }
    }
    conn.shutdown().await;
    Ok(wrong)
}
