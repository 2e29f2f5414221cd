//! Mutation fuzzing: no statement may harm the server or other connections, and no result may depend on how
//! the server computes it.
//!
//! A round replays the statements of one `.slt` file, and then a generated script. After each statement it
//! runs variants of it:
//!
//! | Module | Role |
//! |---|---|
//! | `mutate` | Garbles a statement, replaces its operands or combines it with another |
//! | `scale` | Lengthens its lists and deepens its nesting |
//! | `wrap` | Wraps it in EXPLAIN, PREPARE, a view, a CTE, a subquery or INSERT … SELECT |
//! | `watchdog` | Detects aborts, internal errors, excess memory, slow KILLs and stalled connections |
//! | `equivalence` | Compares the ways to execute a query, and runs ADMIN CHECK TABLE |
//!
//! The hostile part of a round follows:
//!
//! | Module | Role |
//! |---|---|
//! | `hostile` | Generates a third script, with wide values, long literals, schema changes and account statements |
//! | `stall` | Checks that a stalled client loses its locks |
//! | `restart` | Checks that the server starts again after a crash, with the same data and accounts |

mod client;
mod corpus;
mod equivalence;
mod hostile;
mod mutate;
mod restart;
mod scale;
mod stall;
mod tokens;
mod watchdog;
mod wrap;

use std::time::Duration;

use anyhow::Result;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use rutile_tests::process::Playground;

pub use self::corpus::Corpus;
use self::tokens::{Tokens, pick};
pub(super) use self::watchdog::INTERNAL_ERROR;
use self::watchdog::{Outcome, Watchdog};
use super::script::FuzzSchema;

/// Number of variants of each statement.
const VARIANTS: usize = 3;
/// Number of DML statements and of queries in a generated script.
const GENERATED_STATEMENTS: usize = 4;
/// Number of characters of a problem or statement that a finding displays.
const EXCERPT_CHARS_MAX: usize = 500;

/// The limits of a fuzzing run.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Time after which a statement is killed.
    pub run_time: Duration,
    /// Longest acceptable time for a KILL to take effect, and for another connection to get a response.
    pub latency: Duration,
    /// Maximum length of a scaled list, and maximum depth of scaled nesting.
    pub scale: usize,
    /// Whether a round ends with hostile statements, a stalled client and a restart.
    pub is_hostile: bool,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            run_time: Duration::from_millis(300),
            latency: Duration::from_secs(1),
            scale: 20_000,
            is_hostile: true,
        }
    }
}

/// A statement that harmed the server or returned an inconsistent result.
#[derive(Debug)]
pub struct Finding {
    pub(super) problem: String,
    pub(super) statement: String,
    /// The earlier statements of the round that may have changed the session or its data.
    pub(super) history: Vec<String>,
}

impl Finding {
    /// Returns a script that reproduces the finding in an empty database.
    #[must_use]
    pub fn script(&self) -> String {
        let statements: Vec<&str> =
            self.history.iter().chain([&self.statement]).map(String::as_str).collect();
        format!("-- {}\n{}\n;\n", self.problem.replace('\n', " "), statements.join("\n;\n"))
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let excerpt = |text: &str| text.chars().take(EXCERPT_CHARS_MAX).collect::<String>();
        write!(
            f,
            "{}\n  {} ({} bytes)",
            excerpt(&self.problem),
            excerpt(&self.statement),
            self.statement.len()
        )
    }
}

/// The result of one round.
#[derive(Debug, Default)]
pub struct Report {
    /// Number of statements sent by the fuzzed session.
    pub statements: u64,
    pub findings: Vec<Finding>,
}

/// Runs one round. The seed determines its statements. It drops the server's databases, and restarts the
/// server after an abort or a hang. A server that does not survive the final restart is replaced by one on
/// other ports.
///
/// # Errors
///
/// Fails if the round cannot be set up, or the server cannot be restarted.
pub async fn fuzz_mutations(
    server: &mut Playground,
    corpus: &Corpus,
    limits: Limits,
    seed: u64,
) -> Result<Report> {
    let mut rng = StdRng::seed_from_u64(seed);
    let generated = generated_script(&mut rng);
    let log_start = server.log().len();
    let mut watchdog = Watchdog::start(server, limits).await?;
    for script in [corpus.script(seed), generated.as_slice()] {
        run_script(&mut rng, &mut watchdog, script, corpus, limits.scale).await?;
    }
    if limits.is_hostile {
        for statement in hostile::setup(&mut rng, limits.scale) {
            watchdog.run(&statement).await?;
        }
        let script = hostile::script(&mut rng, limits.scale);
        run_script(&mut rng, &mut watchdog, &script, corpus, limits.scale).await?;
    }
    let (mut report, history) = watchdog.finish().await;
    if limits.is_hostile {
        report.findings.extend(stall::check(&mut rng, server, limits, seed.is_multiple_of(2)).await?);
        let problem = restart::check(server).await?;
        report.findings.extend(problem.map(|problem| Finding { problem, statement: String::new(), history }));
    }
    // A panic in a background task reaches no client.
    let log = server.log();
    for line in log.get(log_start..).unwrap_or_default().lines().filter(|line| line.contains("panicked")) {
        report.findings.push(Finding {
            problem: line.to_owned(),
            statement: String::new(),
            history: Vec::new(),
        });
    }
    Ok(report)
}

/// Returns a script with random tables, indexes, changes, queries and stored programs.
fn generated_script(rng: &mut StdRng) -> Vec<String> {
    let schema = FuzzSchema::random(rng);
    let mut script = vec!["DROP TABLE IF EXISTS t0, t1".to_owned()];
    script.extend(schema.setup.iter().map(ToString::to_string));
    for _ in 0..GENERATED_STATEMENTS {
        script.extend([schema.change(rng).to_string(), schema.query(rng).to_string()]);
    }
    script.extend(schema.programs(rng).iter().map(ToString::to_string));
    script
}

async fn run_script(
    rng: &mut StdRng,
    watchdog: &mut Watchdog<'_>,
    script: &[String],
    corpus: &Corpus,
    scale_max: usize,
) -> Result<()> {
    let queries: Vec<&str> =
        script.iter().map(String::as_str).filter(|sql| Tokens::new(sql).is_query()).collect();
    for statement in script {
        if Tokens::new(statement).is(0, "DROP TRUNCATE") {
            equivalence::check_tables(watchdog).await?;
        }
        // The number of random values that a check draws depends on the server's responses.
        let mut check_rng = StdRng::seed_from_u64(rng.random());
        if let Outcome::Rows(_) = watchdog.run(statement).await? {
            equivalence::check_query(&mut check_rng, watchdog, statement).await?;
        }
        for _ in 0..VARIANTS {
            // Queries of the same script name tables that exist.
            let other = match pick(rng, &queries) {
                Some(query) if rng.random_ratio(3, 4) => query,
                _ => corpus.random_statement(rng),
            };
            let (variant, is_comparable) = match rng.random_range(0..8) {
                0 => (Some(mutate::garble(rng, statement, corpus)), false),
                1 | 2 => (mutate::replace_operand(rng, statement, other), true),
                3 | 4 => (mutate::combine(rng, statement, other), true),
                5 | 6 => (scale::scale(rng, statement, scale_max), false),
                _ => (None, false),
            };
            let statements = match variant {
                Some(variant) if rng.random_ratio(2, 3) => vec![variant],
                variant => wrap::wrap(rng, variant.as_deref().unwrap_or(statement)),
            };
            for sql in &statements {
                if matches!(watchdog.run(sql).await?, Outcome::Rows(_)) && is_comparable {
                    equivalence::check_query(&mut check_rng, watchdog, sql).await?;
                }
            }
        }
        if rng.random_ratio(1, 4) {
            equivalence::change_time_zone(rng, watchdog).await?;
        }
    }
    for statement in ["UNLOCK TABLES", "COMMIT", "SET sql_mode = DEFAULT", "USE fuzz"] {
        watchdog.run(statement).await?;
    }
    equivalence::check_tables(watchdog).await
}
