//! Mutation fuzzing: takes statements from the `.slt` cases and swaps, duplicates or drops tokens, or inserts
//! edge-case values.
//!
//! Most results are rejected, and some get a new meaning. The server must respond to each of them within its
//! time and memory limits.

use anyhow::{Result, ensure};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use sqllogictest::{AsyncDB, DefaultColumnType, Record};

use super::FuzzTarget;
use crate::{cases_dir, files};

/// Number of mutations per statement.
const MUTATIONS: usize = 2;
/// Keywords of statements that would close the connection, stop the server, lock the test out or wait
/// deliberately.
const EXCLUDED_KEYWORDS: [&str; 11] = [
    "KILL",
    "SHUTDOWN",
    "USER",
    "PASSWORD",
    "GLOBAL",
    "PERSIST",
    "SLEEP",
    "BENCHMARK",
    "GET_LOCK",
    "ROLE",
    "LOGIN ",
];
/// Boundary values and tokens that stress the parser.
const EDGE_CASES: [&str; 28] = [
    "NULL",
    "0",
    "-1",
    "''",
    "'x'",
    "1e308",
    "-9223372036854775808",
    "18446744073709551615",
    "99999999999999999999999999999999999999999999999999999999999999999",
    "0.000000000000000000000000000001",
    "x''",
    "0xFF",
    "b'1'",
    "_binary'\\0'",
    "'2024-02-30'",
    "DATE'9999-12-31'",
    "TIME'-838:59:59'",
    "'[1, {\"a\": null}]'",
    "CAST('{}' AS JSON)",
    "TRUE",
    "REPEAT('a', 70000)",
    "(SELECT 1)",
    "(1, 2)",
    "*",
    "@v",
    "?",
    "(",
    ")",
];

/// Splits a statement into words, numbers, quoted strings and symbols, each with its trailing whitespace.
fn words(statement: &str) -> Vec<String> {
    let mut words: Vec<String> = Vec::new();
    let mut quote = None;
    for c in statement.chars() {
        let joins = match (quote, words.last().and_then(|w| w.chars().last())) {
            (_, None) => false,
            (Some(_), _) => true,
            (None, Some(last)) => c.is_whitespace() || (is_word_char(c) && is_word_char(last)),
        };
        match quote {
            Some(open) if c == open => quote = None,
            None if matches!(c, '\'' | '"' | '`') => quote = Some(c),
            _ => {}
        }
        match words.last_mut() {
            Some(word) if joins => word.push(c),
            _ => words.push(c.to_string()),
        }
    }
    words
}

fn is_word_char(c: char) -> bool {
    c.is_alphanumeric() || matches!(c, '_' | '.' | '@' | '$')
}

/// Applies one to three mutations to a statement. Tokens may be borrowed from the statements in `corpus`.
fn mutate_statement(rng: &mut StdRng, statement: &str, corpus: &[String]) -> String {
    let mut words = words(statement);
    for _ in 0..rng.random_range(1..=3) {
        if words.is_empty() {
            break;
        }
        let index = rng.random_range(0..words.len());
        match rng.random_range(0..6) {
            0 => drop(words.remove(index)),
            1 => words.insert(index, words[index].clone()),
            2 => {
                let other = rng.random_range(0..words.len());
                words.swap(index, other);
            }
            3 | 4 => words[index] = format!("{} ", EDGE_CASES[rng.random_range(0..EDGE_CASES.len())]),
            _ => {
                let donor = self::words(&corpus[rng.random_range(0..corpus.len())]);
                let from = rng.random_range(0..donor.len());
                let borrowed = donor[from..].iter().take(rng.random_range(1..6)).cloned();
                words.splice(index..=index, borrowed);
            }
        }
    }
    words.concat()
}

fn is_excluded(statement: &str) -> bool {
    let statement = statement.to_uppercase();
    EXCLUDED_KEYWORDS.iter().any(|word| statement.contains(word))
}

/// Returns the statements of a randomly chosen case file.
fn statements(rng: &mut StdRng) -> Result<Vec<String>> {
    let files = files(&cases_dir())?;
    let file = &files[rng.random_range(0..files.len())];
    let records: Vec<Record<DefaultColumnType>> = sqllogictest::parse_file(file)?;
    let statements = records.into_iter().filter_map(|record| match record {
        Record::Statement { sql, .. } | Record::Query { sql, .. } => Some(sql),
        _ => None,
    });
    Ok(statements.filter(|sql| !sql.trim().is_empty() && !is_excluded(sql)).collect())
}

/// Runs one round: each statement of a case file, first unchanged and then mutated. Returns the statements
/// that caused an internal error or a disconnect.
///
/// # Errors
///
/// Fails if the cases cannot be read or the server is no longer reachable.
pub async fn fuzz_mutations(server: &FuzzTarget, seed: u64) -> Result<Vec<String>> {
    let mut rng = StdRng::seed_from_u64(seed);
    let statements = statements(&mut rng)?;
    let mut conn = server.fresh().await?;
    conn.run("SET max_execution_time = 2000").await?;
    let mut failed = Vec::new();
    for statement in &statements {
        conn.run(statement).await.ok();
        for _ in 0..MUTATIONS {
            let mutated = mutate_statement(&mut rng, statement, &statements);
            if is_excluded(&mutated) {
                continue;
            }
            let Err(error) = conn.run(&mutated).await else { continue };
            let message = error.message();
            if message.contains("internal error") {
                failed.push(format!("{mutated}\n  {message}"));
            } else if error.to_string().parse::<u16>().is_err() {
                failed.push(format!("{mutated}\n  ended the connection: {message}"));
                conn = server.fresh().await?;
            }
        }
    }
    conn.shutdown().await;
    let mut probe = server.fresh().await?;
    ensure!(probe.run("SELECT 1").await.is_ok(), "the server is down after seed {seed}");
    probe.shutdown().await;
    Ok(failed)
}

#[cfg(test)]
mod tests {
    use super::words;

    #[test]
    fn splits_words_numbers_strings_and_symbols() {
        let got = words("SELECT t.a+1, 'it is' FROM `a b`");
        assert_eq!(got, ["SELECT ", "t.a", "+", "1", ", ", "'it is' ", "FROM ", "`a b`"]);
    }
}
