//! After a crash, the server must start again with the same definitions, rows and accounts.

use std::collections::BTreeMap;

use anyhow::Result;
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Error, Row};
use rutile_tests::process::Playground;
use rutile_tests::wait::TIMEOUT;
use tokio::time::timeout;

const QUERIES: [&str; 5] = [
    "SELECT * FROM information_schema.schemata",
    "SELECT * FROM information_schema.routines",
    "SELECT * FROM information_schema.triggers",
    "SELECT * FROM information_schema.events",
    "SELECT * FROM mysql.user",
];
/// Queries for the two parts of some names, with their separator and the statements that describe each
/// object.
const OBJECTS: [(&str, char, [&str; 2]); 2] = [
    (
        "SELECT table_schema, table_name FROM information_schema.tables \
         WHERE table_schema NOT IN ('information_schema', 'performance_schema', 'mysql', 'sys', 'fuzz_probe')",
        '.',
        ["SHOW CREATE TABLE", "CHECKSUM TABLE"],
    ),
    ("SELECT user, host FROM mysql.user", '@', ["SHOW CREATE USER", "SHOW GRANTS FOR"]),
];

/// Kills the server and starts it again. Returns a description of the problem, if there is one. A server that
/// does not come back is replaced by a new server without data.
///
/// # Errors
///
/// Fails if the server cannot be read before the restart, or cannot be replaced.
pub async fn check(server: &mut Playground) -> Result<Option<String>> {
    // Events would change rows in the meantime.
    server.connect("").await?.query_drop("SET GLOBAL event_scheduler = OFF").await?;
    let before = timeout(TIMEOUT, describe(server)).await??;
    server.kill()?;
    let restarted = async {
        server.spawn()?;
        let after = timeout(TIMEOUT, describe(server)).await??;
        server.connect("").await?.query_drop("SET GLOBAL event_scheduler = ON").await?;
        anyhow::Ok(after)
    };
    let after = match restarted.await {
        Ok(after) => after,
        Err(error) => {
            let reason = error.to_string();
            let log = server.log();
            let last_lines: Vec<&str> = log.lines().rev().take(3).collect();
            *server = Playground::start()?;
            let reason = reason.lines().next().unwrap_or_default();
            return Ok(Some(format!("did not start again: {reason}; the log ends with {last_lines:?}")));
        }
    };
    let changed = before.keys().chain(after.keys()).find(|sql| before.get(*sql) != after.get(*sql));
    Ok(changed
        .map(|sql| format!("a restart changed {sql} from {:?} to {:?}", before.get(sql), after.get(sql))))
}

/// Returns the statements that show the server's persistent state, with their results.
async fn describe(server: &Playground) -> Result<BTreeMap<String, Vec<String>>> {
    let mut conn = server.connect("").await?;
    let mut statements = QUERIES.map(str::to_owned).to_vec();
    for (query, separator, verbs) in OBJECTS {
        let names: Vec<(Vec<u8>, Vec<u8>)> = conn.query(query).await?;
        for (first, second) in names {
            let [first, second] =
                [first, second].map(|name| String::from_utf8_lossy(&name).replace('`', "``"));
            statements.extend(verbs.map(|verb| format!("{verb} `{first}`{separator}`{second}`")));
        }
    }
    let mut state = BTreeMap::new();
    for sql in statements {
        let lines = answer(&mut conn, &sql).await?;
        state.insert(sql, lines);
    }
    conn.disconnect().await?;
    Ok(state)
}

/// Returns the sorted rows of a statement, or its error. A crash may skip AUTO_INCREMENT values, so they are
/// omitted.
async fn answer(conn: &mut Conn, sql: &str) -> Result<Vec<String>> {
    let rows: Vec<Row> = match conn.query(sql).await {
        Ok(rows) => rows,
        Err(Error::Server(error)) => return Ok(vec![error.to_string()]),
        Err(error) => return Err(error.into()),
    };
    let without_counter = |line: String| {
        line.split(' ').filter(|word| !word.starts_with("AUTO_INCREMENT=")).collect::<Vec<_>>().join(" ")
    };
    let mut lines: Vec<String> = rows.into_iter().map(crate::fuzz::format_row).map(without_counter).collect();
    lines.sort();
    Ok(lines)
}
