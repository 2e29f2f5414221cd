//! Statement mutation: garbles the tokens of a statement, replaces its values, or combines it with another.

use rand::RngExt;
use rand::rngs::StdRng;

use super::corpus::Corpus;
use super::tokens::{Tokens, pick};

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

/// Swaps, duplicates, drops or replaces one to three tokens. Most results are syntax errors.
pub fn garble(rng: &mut StdRng, statement: &str, corpus: &Corpus) -> String {
    let mut words = Tokens::new(statement).words;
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
                let donor = Tokens::new(corpus.random_statement(rng)).words;
                let from = rng.random_range(0..donor.len());
                let borrowed = donor[from..].iter().take(rng.random_range(1..6)).cloned();
                words.splice(index..=index, borrowed);
            }
        }
    }
    words.concat()
}

/// Replaces an operand by a boundary value, or by an operand of `other`. Most results are valid.
pub fn replace_operand(rng: &mut StdRng, statement: &str, other: &str) -> Option<String> {
    let tokens = Tokens::new(statement);
    let donor = Tokens::new(other);
    let target = pick(rng, &tokens.operands())?;
    let value = match pick(rng, &donor.operands()) {
        Some(operand) if rng.random() => donor.text(operand),
        _ => pick(rng, &EDGE_CASES)?.to_owned(),
    };
    Some(tokens.replace(target, &value))
}

/// Combines a statement with the query `other`, which becomes a subquery or an operand of a set operation or
/// a join.
pub fn combine(rng: &mut StdRng, statement: &str, other: &str) -> Option<String> {
    let tokens = Tokens::new(statement);
    if tokens.is_query() && rng.random_ratio(1, 3) {
        let operator = pick(rng, &["UNION", "UNION ALL", "INTERSECT", "EXCEPT ALL"])?;
        let join = pick(rng, &["NATURAL JOIN", "NATURAL LEFT JOIN", "NATURAL RIGHT JOIN", ", LATERAL"])?;
        return Some(if rng.random() {
            format!("({statement}) {operator} ({other})")
        } else {
            format!("SELECT * FROM ({statement}) fuzz_l {join} ({other}) fuzz_r")
        });
    }
    let target = pick(rng, &tokens.operands())?;
    let operand = tokens.text(target.clone());
    let subquery = match rng.random_range(0..6) {
        0 => format!("({other})"),
        1 => format!("EXISTS ({other})"),
        2 => format!("({operand} IN ({other}))"),
        3 => format!("({operand} > ALL ({other}))"),
        4 => format!("(SELECT {operand} FROM ({other}) fuzz_s LIMIT 1)"),
        _ => format!("(SELECT COUNT(*) FROM ({other}) fuzz_s WHERE {operand} IS NOT NULL)"),
    };
    Some(tokens.replace(target, &subquery))
}
