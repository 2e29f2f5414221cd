//! Random sequences of schema changes and writes on a filled table. Each statement must succeed or fail as on
//! MySQL, and leave the same columns, indexes and rows. `random_changes.txt` has the grammar of the
//! statements.

use anyhow::{Context, Result, bail, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use rutile_tests::grammar::{Grammar, expand};
use rutile_tests::limiter::{Permit, Weight};
use rutile_tests::process::{Playground, connect};

use crate::operations::machines::{MySql, Shell};

const STATEMENTS: usize = 25;
const SMALL_ROWS: usize = 20;
/// Enough rows for an online rebuild. Every eighth seed has them.
const LARGE_ROWS: usize = 2100;
/// Rutile must accept this clause if MySQL does. Otherwise both run the statement without it.
const IN_PLACE: &str = ", ALGORITHM=INPLACE";

type Rows = Vec<Vec<String>>;

/// The state of a table, which must be equal on both servers.
#[derive(Default)]
struct Table {
    /// The name, type and nullability of each column.
    columns: Rows,
    /// The index name, position, uniqueness, column and prefix of each key part, sorted.
    key_parts: Rows,
    /// Sorted.
    rows: Rows,
}

impl Table {
    async fn read(conn: &mut Conn) -> Result<Table> {
        let project = |rows: Rows, fields: &[usize]| -> Rows {
            rows.iter().map(|row| fields.iter().map(|field| row[*field].clone()).collect()).collect()
        };
        let columns = project(query(conn, "SHOW COLUMNS FROM t").await?, &[0, 1, 2]);
        let mut key_parts = project(query(conn, "SHOW INDEX FROM t").await?, &[2, 3, 1, 4, 7]);
        // `*` would leave out invisible columns.
        let names: Vec<&str> = columns.iter().map(|column| column[0].as_str()).collect();
        let select = format!("SELECT {} FROM t", names.join(", "));
        let mut rows = query(conn, &select).await?;
        key_parts.sort();
        rows.sort();
        Ok(Table { columns, key_parts, rows })
    }
}

async fn query(conn: &mut Conn, sql: &str) -> Result<Rows> {
    let text = |value: Value| match value {
        Value::Bytes(bytes) => {
            String::from_utf8(bytes).unwrap_or_else(|error| format!("{:?}", error.as_bytes()))
        }
        other => other.as_sql(true),
    };
    let rows: Vec<Row> = conn.query(sql).await.with_context(|| sql.to_owned())?;
    Ok(rows.into_iter().map(|row| row.unwrap().into_iter().map(text).collect()).collect())
}

/// Runs a statement. Returns the number and message of the server's error, if any.
async fn attempt(conn: &mut Conn, sql: &str) -> Result<Option<(u16, String)>> {
    match conn.query_drop(sql).await {
        Ok(()) => Ok(None),
        Err(mysql_async::Error::Server(error)) => Ok(Some((error.code, error.message))),
        Err(error) => Err(error.into()),
    }
}

struct Generator {
    grammar: Grammar,
    new_names: usize,
    /// The table after the last statement.
    table: Table,
}

impl Generator {
    fn new(seed: u64) -> Generator {
        let grammar = Grammar::new(include_str!("random_changes.txt"), seed);
        Generator { grammar, new_names: 0, table: Table::default() }
    }

    fn pick(&mut self, mut names: Vec<String>) -> String {
        if names.is_empty() {
            "missing".to_owned()
        } else {
            names.swap_remove(self.grammar.below(names.len()))
        }
    }

    /// Picks a column whose type contains one of the words.
    fn column(&mut self, words: &[&str]) -> String {
        let columns =
            self.table.columns.iter().filter(|column| words.iter().any(|word| column[1].contains(*word)));
        let names = columns.map(|column| column[0].clone()).collect();
        self.pick(names)
    }

    fn generate(&mut self, name: &str) -> String {
        match name {
            "nothing" => String::new(),
            "new" => {
                self.new_names += 1;
                format!("c{}", self.new_names)
            }
            "index" => {
                let names = self.table.key_parts.iter().map(|part| part[0].clone());
                let names = names.filter(|name| name != "PRIMARY").collect();
                self.pick(names)
            }
            "column" => self.column(&[""]),
            "number_column" => self.column(&["int", "decimal", "double"]),
            "text_column" => self.column(&["char", "text"]),
            "time_column" => self.column(&["date", "timestamp"]),
            "enum_column" => self.column(&["enum"]),
            _ => {
                let alternative = self.grammar.choose(name);
                expand(&alternative, |name| self.generate(name))
            }
        }
    }
}

struct Servers {
    mysql: Conn,
    rutile: Conn,
    /// The statements of the current sequence.
    script: Vec<String>,
}

impl Servers {
    /// Runs a statement on both servers, and returns whether it succeeded. The errors may differ, because a
    /// statement can have several.
    async fn run(&mut self, mut sql: &str) -> Result<bool> {
        let mut expected = attempt(&mut self.mysql, sql).await?;
        if let (Some((1845 | 1846, _)), Some(plain)) = (&expected, sql.strip_suffix(IN_PLACE)) {
            sql = plain;
            expected = attempt(&mut self.mysql, sql).await?;
        }
        self.script.push(sql.to_owned());
        let actual = attempt(&mut self.rutile, sql).await?;
        ensure!(actual.is_some() == expected.is_some(), "the error is {actual:?}, but {expected:?} on MySQL");
        Ok(expected.is_none())
    }

    /// Compares the servers' tables, and returns MySQL's.
    async fn compare(&mut self) -> Result<Table> {
        let expected = Table::read(&mut self.mysql).await?;
        let actual = Table::read(&mut self.rutile).await?;
        for (what, expected, actual) in [
            ("column", &expected.columns, &actual.columns),
            ("key part", &expected.key_parts, &actual.key_parts),
            ("row", &expected.rows, &actual.rows),
        ] {
            if let Some(at) =
                (0..expected.len().max(actual.len())).find(|at| expected.get(*at) != actual.get(*at))
            {
                bail!("{what} {at} is {:?}, but {:?} on MySQL", actual.get(at), expected.get(at));
            }
        }
        self.rutile.query_drop("ADMIN CHECK TABLE t").await?;
        Ok(expected)
    }

    /// Runs the sequence of a seed, and returns the number of its statements that succeeded.
    async fn run_sequence(&mut self, seed: u64) -> Result<usize> {
        let mut generator = Generator::new(seed);
        let rows = if seed.is_multiple_of(8) { LARGE_ROWS } else { SMALL_ROWS };
        let create = generator.generate("create");
        let fill = generator.generate("fill").replace('?', &rows.to_string());
        self.script.clear();
        for sql in [
            "DROP DATABASE IF EXISTS random_changes",
            "CREATE DATABASE random_changes",
            "USE random_changes",
            "SET NAMES utf8mb4",
            "SET sql_mode = DEFAULT, time_zone = '+00:00', timestamp = 1000000000, cte_max_recursion_depth = 3000",
            create.as_str(),
            fill.as_str(),
        ] {
            ensure!(self.run(sql).await?, "the setup failed");
        }
        generator.table = self.compare().await?;
        let mut successes = 0;
        for _ in 0..STATEMENTS {
            let sql = generator.generate("statement");
            successes += usize::from(self.run(&sql).await?);
            generator.table = self.compare().await?;
        }
        Ok(successes)
    }
}

/// `SCHEMA_CHANGE_SEEDS` selects the seeds, as in `17` or `1-1000`.
#[tokio::test]
#[cfg_attr(lacks = "mysql", ignore = "needs the MySQL server of `make setup`")]
async fn tables_agree_with_mysqls_after_each_change() -> Result<()> {
    let seeds = std::env::var("SCHEMA_CHANGE_SEEDS").unwrap_or_else(|_| "1-8".to_owned());
    let (first, last) = seeds.split_once('-').unwrap_or((seeds.as_str(), seeds.as_str()));
    let _permit = Permit::acquire(Weight::Cluster);
    let shell = Shell::new()?;
    let mysql = MySql::start(&shell, "--skip-log-bin")?;
    let mut db = Playground::start()?;
    let mut servers =
        Servers { mysql: connect(mysql.port, "").await?, rutile: db.connect("").await?, script: Vec::new() };
    let mut successes = 0;
    let mut statements = 0;
    for seed in first.parse::<u64>()?..=last.parse::<u64>()? {
        let result = servers.run_sequence(seed).await;
        successes += result
            .with_context(|| format!("SCHEMA_CHANGE_SEEDS={seed}, after\n{};", servers.script.join(";\n")))?;
        statements += STATEMENTS;
    }
    ensure!(successes * 4 > statements, "only {successes} of {statements} statements were valid");
    servers.rutile.disconnect().await?;
    db.stop()
}
