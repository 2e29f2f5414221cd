//! Random schema changes, writes and queries under random time zones, character sets, collations and SQL
//! modes. `generator.txt` has their grammar.
//!
//! The table `t` has indexes and partitions. Each of its statements runs with other settings, on one of two
//! servers whose processes have other time zones than the cluster. Its twin `plain` has neither. It is
//! changed with default settings, and read by a scan without pushdown. The sessions of `plain` name their
//! time zone where those of `t` have `SYSTEM`.
//!
//! After each change, the tables must have the same rows, queries must give the same results on both, and
//! `ADMIN CHECK TABLE` must pass.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use mysql_async::prelude::Queryable;
use mysql_async::{Conn, Row, Value};
use rutile_tests::grammar::Grammar;
use rutile_tests::process::connect;

use super::{Servers, start};

const CHANGES: usize = 10;
const QUERIES_PER_CHANGE: usize = 20;
const SMALL_ROWS: usize = 60;
/// Enough rows for an online rebuild. Every fourth seed has them.
const LARGE_ROWS: usize = 2100;
const DEFAULT_SETTINGS: &str = "NAMES utf8mb4, sql_mode = DEFAULT";
const SHORTCUTS_ON: &str =
    "rutile_coprocessor = ON, rutile_text_plan_cache = ON, rutile_fast_paths = DEFAULT";
const SHORTCUTS_OFF: &str = "rutile_coprocessor = OFF, rutile_text_plan_cache = OFF, rutile_fast_paths = 0";

/// The rows of a statement, or the number of its error.
type Outcome = Result<Vec<Vec<Value>>, u16>;

/// The random settings of one statement.
struct Settings {
    /// The character sets, collations and SQL mode, as assignments.
    assignments: String,
    time_zone: String,
}

struct Sequence<'a> {
    grammar: Grammar,
    /// A connection to each server.
    connections: &'a mut [Conn],
    /// A value of `time_zone` that is equivalent to `SYSTEM`.
    system_zone: String,
    /// The changes so far, and the last query.
    script: Vec<String>,
    successful_queries: usize,
}

impl Sequence<'_> {
    /// Runs a statement on a random server, with `@` standing for `table`.
    async fn attempt(&mut self, assignments: &str, statement: &str, table: &str) -> Result<Outcome> {
        let server = self.grammar.below(self.connections.len());
        let statement = statement.replace('@', table);
        self.script.push(format!("/* server {server} */ SET {assignments}; {statement}"));
        let conn = &mut self.connections[server];
        conn.query_drop(format!("SET {assignments}")).await?;
        match conn.query::<Row, _>(statement).await {
            Ok(rows) => Ok(Ok(rows.into_iter().map(Row::unwrap).collect())),
            Err(mysql_async::Error::Server(error)) => Ok(Err(error.code)),
            Err(error) => Err(error.into()),
        }
    }

    fn random_settings(&mut self) -> Settings {
        Settings {
            assignments: self.grammar.generate("settings"),
            time_zone: self.grammar.generate("time_zone"),
        }
    }

    async fn on_indexed(&mut self, settings: &Settings, statement: &str, table: &str) -> Result<Outcome> {
        let assignments =
            format!("{}, time_zone = '{}', {SHORTCUTS_ON}", settings.assignments, settings.time_zone);
        self.attempt(&assignments, statement, table).await
    }

    async fn on_plain(&mut self, settings: &Settings, statement: &str) -> Result<Outcome> {
        let time_zone = settings.time_zone.replace("SYSTEM", &self.system_zone);
        let assignments = format!("{}, time_zone = '{time_zone}', {SHORTCUTS_OFF}", settings.assignments);
        self.attempt(&assignments, statement, "plain").await
    }

    /// Runs a statement that must succeed on `t`, and returns its time zone.
    async fn change_indexed(&mut self, statement: &str) -> Result<String> {
        let settings = self.random_settings();
        let outcome = self.on_indexed(&settings, statement, "t").await?;
        ensure!(outcome.is_ok(), "the statement has failed: {outcome:?}");
        Ok(settings.time_zone)
    }

    async fn change_both(&mut self, statement: &str) -> Result<()> {
        let time_zone = self.change_indexed(statement).await?;
        let settings = Settings { assignments: DEFAULT_SETTINGS.to_owned(), time_zone };
        let outcome = self.on_plain(&settings, statement).await?;
        ensure!(outcome.is_ok(), "the statement has failed: {outcome:?}");
        Ok(())
    }

    /// Compares the result of a query on `plain` with those on `t`, with and without forcing its indexes.
    async fn compare(&mut self, query: &str, indexes: &str) -> Result<()> {
        let changes = self.script.len();
        let settings = self.random_settings();
        let expected = self.on_plain(&settings, query).await?;
        for table in ["t".to_owned(), format!("t FORCE INDEX ({indexes})")] {
            let actual = self.on_indexed(&settings, query, &table).await?;
            match (&actual, &expected) {
                (Ok(actual), Ok(expected)) if actual != expected => {
                    let difference =
                        actual.iter().zip(expected).find(|(actual, expected)| actual != expected);
                    anyhow::bail!(
                        "{} rows, but {} in the scan; {difference:?}",
                        actual.len(),
                        expected.len()
                    );
                }
                _ => ensure!(
                    actual == expected,
                    "error {:?}, but {:?} in the scan",
                    actual.as_ref().err(),
                    expected.as_ref().err()
                ),
            }
        }
        self.successful_queries += usize::from(expected.is_ok());
        self.script.truncate(changes);
        Ok(())
    }

    async fn check(&mut self) -> Result<()> {
        let changes = self.script.len();
        self.change_indexed("ADMIN CHECK TABLE @").await?;
        let settings = self.random_settings();
        let violations = self.grammar.generate("violations");
        let outcome = self.on_indexed(&settings, &violations, "t").await?;
        ensure!(outcome == Ok(Vec::new()), "a virtual column differs from its expression: {outcome:?}");

        let conn = &mut self.connections[0];
        conn.query_drop(format!("SET {DEFAULT_SETTINGS}")).await?;
        let names = "SELECT DISTINCT CONCAT('`', index_name, '`') FROM information_schema.statistics \
                     WHERE table_schema = 'test' AND table_name = 't' AND index_name != 'PRIMARY' ORDER BY 1";
        let indexes = conn.query::<String, _>(names).await?.join(", ");
        let contents = self.grammar.generate("contents");
        self.compare(&contents, &indexes).await?;
        for _ in 0..QUERIES_PER_CHANGE {
            let query = self.grammar.generate("query");
            self.compare(&query, &indexes).await?;
        }
        self.script.truncate(changes);
        Ok(())
    }

    async fn run(&mut self, rows: usize) -> Result<()> {
        let zones = self.grammar.generate("system_zone");
        let (system_zone, equivalent) = zones.split_once(' ').unwrap_or((&zones, &zones));
        equivalent.clone_into(&mut self.system_zone);
        self.change_indexed(&format!("SET GLOBAL system_time_zone = '{system_zone}'")).await?;
        self.change_both("DROP TABLE IF EXISTS @").await?;
        let create = self.grammar.generate("create");
        self.change_both(&create).await?;
        let layout = self.grammar.generate("first_layout");
        self.change_indexed(&layout).await?;
        let fill = self.grammar.generate("fill").replace('?', &rows.to_string());
        self.change_both(&fill).await?;
        for _ in 0..CHANGES {
            if self.grammar.below(3) == 0 {
                let layout = self.grammar.generate("layout");
                self.change_indexed(&layout).await?;
            } else {
                let change = self.grammar.generate("change");
                self.change_both(&change).await?;
            }
            self.check().await?;
        }
        Ok(())
    }
}

/// `SETTINGS_SEEDS` selects the seeds, as in `17` or `1-1000`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn results_do_not_depend_on_who_computes_them() -> Result<()> {
    let seeds = std::env::var("SETTINGS_SEEDS").unwrap_or_else(|_| "1-4".to_owned());
    let (first, last) = seeds.split_once('-').unwrap_or((seeds.as_str(), seeds.as_str()));
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/system/sql/time_zones/generator.txt");
    let grammar = std::fs::read_to_string(path)?;
    let mut servers = Servers::new()?;
    start(&mut servers.playground, &[("TZ", "Asia/Tokyo"), ("LC_ALL", "tr_TR.ISO-8859-9")])?;
    start(&mut servers.second, &[("TZ", "PST8PDT,M3.2.0,M11.1.0"), ("LC_ALL", "C")])?;
    let mut connections = Vec::new();
    for port in [servers.playground.port, servers.second.port] {
        let mut conn = connect(port, "test").await?;
        conn.query_drop(format!("SET cte_max_recursion_depth = {LARGE_ROWS}")).await?;
        connections.push(conn);
    }
    for seed in first.parse::<u64>()?..=last.parse::<u64>()? {
        let mut sequence = Sequence {
            grammar: Grammar::new(&grammar, seed),
            connections: &mut connections,
            system_zone: String::new(),
            script: Vec::new(),
            successful_queries: 0,
        };
        let result = sequence.run(if seed.is_multiple_of(4) { LARGE_ROWS } else { SMALL_ROWS }).await;
        result.with_context(|| format!("SETTINGS_SEEDS={seed}, after\n{};", sequence.script.join(";\n")))?;
        let successes = sequence.successful_queries;
        ensure!(
            successes * 2 > CHANGES * QUERIES_PER_CHANGE,
            "only {successes} queries of seed {seed} were valid"
        );
    }
    Ok(())
}
