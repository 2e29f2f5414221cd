//! `rutile proxy`: what clients see when their node stops, dies or is cut off.

mod commits;
mod nodes;
mod relay;
mod security;
mod sessions;

use anyhow::{Context, Result};
use mysql_async::Conn;
use mysql_async::prelude::Queryable;
use rutile_tests::wait::TIMEOUT;

/// The error for a transaction that was lost with its node.
const ER_LOCK_DEADLOCK: u16 = 1213;

/// The outcome of a command, as its client sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Success,
    Error(u16),
    Closed,
}

impl Outcome {
    fn of<T>(result: &mysql_async::Result<T>) -> Outcome {
        match result {
            Ok(_) => Outcome::Success,
            Err(mysql_async::Error::Server(error)) => Outcome::Error(error.code),
            Err(_) => Outcome::Closed,
        }
    }
}

/// Runs one or more statements.
async fn run(conn: &mut Conn, statements: &str) -> Outcome {
    let result = tokio::time::timeout(TIMEOUT, conn.query_drop(statements)).await;
    Outcome::of(&result.unwrap_or_else(|_| panic!("no answer to {statements}")))
}

async fn number(conn: &mut Conn, query: &str) -> Result<i64> {
    conn.query_first(query).await.with_context(|| query.to_owned())?.context("no row")
}

/// Returns the first row of a query as text, with commas between its values.
async fn row(conn: &mut Conn, query: &str) -> Result<String> {
    let row: mysql_async::Row =
        conn.query_first(query).await.with_context(|| query.to_owned())?.context("no row")?;
    let text =
        |value: mysql_async::Value| mysql_async::from_value::<Option<String>>(value).unwrap_or("NULL".into());
    Ok(row.unwrap().into_iter().map(text).collect::<Vec<_>>().join(","))
}
