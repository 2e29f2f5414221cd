//! The matrix of column types, operators and kinds of constants for which MySQL reads ranges of an index.
//!
//! `ranges.txt` has a line `type | stored value | constant | choices` for each column type and constant.
//! `choices` has a character for each of [`CONDITIONS`]: `+` if MySQL uses ranges, otherwise `-`. The
//! constant `?` is a parameter that is bound to the stored value as a string.

use anyhow::{Context, Result};
use mysql_async::Row;
use mysql_async::prelude::Queryable;

use super::{Session, file};

/// The conditions on the column `c`, in which `$x` is the constant and `$y` the stored value.
const CONDITIONS: [&str; 12] = [
    "c = $x",
    "c <=> $x",
    "$x > c",
    "c >= $x",
    "c <> $x",
    "c IN ($x, $y)",
    "c NOT IN ($x, $y)",
    "c BETWEEN $x AND $y",
    "c NOT BETWEEN $x AND $y",
    "c = $x OR c IS NULL",
    "c LIKE $x",
    "(c, v) IN (($x, 1), ($y, 2))",
];

/// Returns whether Rutile is known to scan the whole index. An index on a prefix or on a TIMESTAMP cannot
/// exclude a single value.
fn is_known_difference(ty: &str, condition: &str) -> bool {
    matches!(ty, "TEXT" | "TIMESTAMP") && (condition.contains("<>") || condition.contains("NOT IN"))
}

/// One line of the matrix.
struct Line<'a> {
    ty: &'a str,
    stored: &'a str,
    constant: &'a str,
    choices: &'a str,
}

impl Line<'_> {
    /// Returns whether the server reads ranges for a condition. A condition that it rejects reads none.
    async fn uses_ranges(&self, session: &mut Session, condition: &str) -> Result<bool> {
        let condition = condition.replace("$x", self.constant).replace("$y", self.stored);
        let sql = format!("EXPLAIN FORMAT=TRADITIONAL SELECT * FROM typed FORCE INDEX (k) WHERE {condition}");
        let plan: mysql_async::Result<Option<Row>> = match self.constant {
            "?" => session.conn.exec_first(sql, (self.stored.trim_matches('\'').to_owned(),)).await,
            _ => session.conn.query_first(sql).await,
        };
        let access = match plan {
            Err(mysql_async::Error::Server(_)) => None,
            plan => plan?.and_then(|row| row.get::<Option<String>, _>("type")).flatten(),
        };
        Ok(matches!(access.as_deref(), Some("ref" | "ref_or_null" | "range")))
    }

    /// Creates the table for this line. The existing table is kept if the `previous` line had the same column
    /// type.
    async fn prepare(&self, session: &mut Session, previous: &mut String) -> Result<()> {
        let Line { ty, stored, .. } = *self;
        if std::mem::replace(previous, ty.to_owned()) == ty {
            return Ok(());
        }
        let part = if ty == "TEXT" { "c(4)" } else { "c" };
        session.run("DROP TABLE IF EXISTS typed").await?;
        session
            .run(&format!("CREATE TABLE typed (id INT PRIMARY KEY, c {ty}, v INT, KEY k ({part}))"))
            .await?;
        session.run(&format!("INSERT INTO typed VALUES (1, {stored}, 1), (2, NULL, 2)")).await
    }
}

fn parse(line: &str) -> Result<Line<'_>> {
    let fields: Option<[&str; 4]> = line.split(" | ").collect::<Vec<_>>().try_into().ok();
    let [ty, stored, constant, choices] = fields.with_context(|| format!("malformed line: {line}"))?;
    Ok(Line { ty, stored, constant, choices })
}

/// Describes the conditions for which MySQL reads ranges and the server does not.
///
/// # Errors
///
/// Fails if the file is missing or malformed, or a table cannot be created.
pub async fn check_ranges(session: &mut Session) -> Result<Vec<String>> {
    let text = std::fs::read_to_string(file("ranges.txt"))?;
    let mut failures = Vec::new();
    let mut ty = String::new();
    for line in text.lines() {
        let line = parse(line)?;
        line.prepare(session, &mut ty).await?;
        for (condition, choice) in CONDITIONS.into_iter().zip(line.choices.chars()) {
            if choice == '+'
                && !is_known_difference(line.ty, condition)
                && !line.uses_ranges(session, condition).await?
            {
                failures.push(format!("no ranges on {} for {condition} with {}", line.ty, line.constant));
            }
        }
    }
    Ok(failures)
}

/// Writes the server's choices to the file.
///
/// # Errors
///
/// Fails if the file is missing or malformed, or a table cannot be created.
pub async fn record_ranges(session: &mut Session) -> Result<()> {
    let text = std::fs::read_to_string(file("ranges.txt"))?;
    let mut recorded = String::new();
    let mut ty = String::new();
    for line in text.lines() {
        let line = parse(line)?;
        line.prepare(session, &mut ty).await?;
        recorded += &format!("{} | {} | {} | ", line.ty, line.stored, line.constant);
        for condition in CONDITIONS {
            recorded.push(if line.uses_ranges(session, condition).await? { '+' } else { '-' });
        }
        recorded.push('\n');
    }
    Ok(std::fs::write(file("ranges.txt"), recorded)?)
}
