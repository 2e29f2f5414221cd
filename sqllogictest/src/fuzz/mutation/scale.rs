//! Scales a statement up: lengthens its lists, chains and values, and deepens its nesting.

use rand::RngExt;
use rand::rngs::StdRng;

use super::tokens::{Tokens, pick};

/// Repetition stops when a statement has reached this length.
const STATEMENT_BYTES_MAX: usize = 1 << 20;

/// Expressions that nest at `$`. `#` stands for the original operand.
const NESTED_EXPRESSIONS: [&str; 24] = [
    "($)",
    "(NOT $)",
    "- $",
    "# + $",
    "$ + #",
    "$ IS NULL",
    "$ COLLATE utf8mb4_bin",
    "{a $}",
    "NULLIF($, #)",
    "COALESCE($, #)",
    "CONCAT($, #)",
    "JSON_ARRAY($)",
    "CASE $ WHEN 1 THEN 2 WHEN # THEN 1 END",
    "CASE WHEN # THEN 1 ELSE $ END",
    "($ BETWEEN # AND '2020-01-01')",
    "($ IN (1, 'a', #))",
    "(($, #) < (#, 1))",
    "(($, #) IN ((1, 1), (#, 2)))",
    "(# AND (# OR $))",
    "INTERVAL($, 1)",
    "(# + INTERVAL ($) DAY)",
    "(SELECT $)",
    "((SELECT $) UNION SELECT #)",
    "($ IN (SELECT #))",
];
/// Queries that nest at `$`.
const NESTED_QUERIES: [&str; 7] = [
    "($)",
    "SELECT * FROM ($) fuzz_d",
    "SELECT * FROM ((($) fuzz_d))",
    "SELECT * FROM {oj ($) fuzz_d}",
    "SELECT DISTINCT * FROM ($) fuzz_d LIMIT 9",
    "SELECT 1 WHERE EXISTS ($)",
    "WITH fuzz_c AS ($) SELECT * FROM fuzz_c UNION SELECT * FROM fuzz_c",
];
/// Bodies of common table expressions with the column `c`, in which `$` stands for the previous expression.
const CHAINED_CTES: [&str; 5] = [
    "SELECT c FROM $",
    "SELECT c + c FROM $",
    "SELECT x.c FROM $ x JOIN $ y USING (c)",
    "SELECT c FROM $ UNION ALL SELECT c FROM $",
    "SELECT MAX(c) OVER () FROM $ WHERE c IN (SELECT c FROM $)",
];

/// Returns a larger form of a statement, with up to `count_max` repetitions of one of its parts.
pub fn scale(rng: &mut StdRng, statement: &str, count_max: usize) -> Option<String> {
    // Counts are log-uniform: exponential growth shows at small counts, and the limits reject most large
    // counts.
    let count = (count_max as f64).powf(rng.random_range(0.2..1.0)) as usize;
    let tokens = Tokens::new(statement);
    match rng.random_range(0..if tokens.is_query() { 12 } else { 8 }) {
        0 | 1 => {
            let item = pick(rng, &tokens.items_after("( , SELECT BY VALUES SET FROM"))?;
            let list = repeat(&tokens.text(item.clone()), ", ", count);
            Some(tokens.replace(item, &list))
        }
        2 => {
            let condition = pick(rng, &tokens.items_after("WHERE ON HAVING"))?;
            let operator = pick(rng, &[" AND ", " OR ", " XOR "])?;
            let chain = repeat(&format!("({})", tokens.text(condition.clone())), operator, count);
            Some(tokens.replace(condition, &chain))
        }
        3 => {
            let target = pick(rng, &tokens.operands())?;
            let operand = tokens.text(target.clone());
            let list = match rng.random_range(0..4) {
                0 => format!("({operand} IN ({}))", repeat("1", ", ", count)),
                1 => format!("(({operand}, {operand}) IN ({}))", repeat("(1, 2)", ", ", count)),
                2 => format!("(({0}) <= ({0}))", repeat(&operand, ", ", count)),
                _ => format!("CASE {operand} {} END", repeat("WHEN 1 THEN 2", " ", count)),
            };
            Some(tokens.replace(target, &list))
        }
        4 | 5 => {
            let target = pick(rng, &tokens.operands())?;
            let operand = tokens.text(target.clone());
            let (prefix, suffix) = pick(rng, &NESTED_EXPRESSIONS)?.split_once('$')?;
            let prefix = prefix.replace('#', &operand);
            let suffix = suffix.replace('#', &operand);
            Some(tokens.replace(target, &nest(&prefix, &operand, &suffix, count)))
        }
        6 => {
            // Nest a function call or subquery in one of its own operands.
            let mut operands = tokens.operands();
            let groups: Vec<_> = operands.iter().filter(|operand| operand.len() > 1).cloned().collect();
            let outer = pick(rng, &groups)?;
            operands.retain(|operand| operand.start > outer.start && operand.end < outer.end);
            let inner = pick(rng, &operands)?;
            let prefix = tokens.text(outer.start..inner.start);
            let suffix = tokens.text(inner.end..outer.end);
            Some(tokens.replace(outer, &nest(&prefix, &tokens.text(inner), &suffix, count)))
        }
        7 => {
            let strings: Vec<usize> =
                (0..tokens.words.len()).filter(|index| tokens.is_string(*index)).collect();
            let index = pick(rng, &strings)?;
            let word = tokens.word(index);
            let value = if rng.random() {
                format!("REPEAT({word}, {})", count * 10)
            } else {
                format!("'{}'", nest(&word[1..word.len() - 1], "", "", count))
            };
            Some(tokens.replace(index..index + 1, &value))
        }
        8 => {
            let (prefix, suffix) = pick(rng, &NESTED_QUERIES)?.split_once('$')?;
            Some(nest(prefix, statement, suffix, count))
        }
        9 => {
            let operator = pick(rng, &[" UNION ", " UNION ALL ", " INTERSECT ", " EXCEPT ALL "])?;
            Some(repeat(&format!("({statement})"), operator, count))
        }
        10 => {
            let body = pick(rng, &CHAINED_CTES)?;
            let count = count.min(100);
            let cte = |level: usize| {
                format!(", c{level} (c) AS ({})", body.replace('$', &format!("c{}", level - 1)))
            };
            let ctes: String = (1..=count).map(cte).collect();
            let first = format!("SELECT COUNT(*) FROM ({statement}) fuzz_d");
            Some(format!("WITH c0 (c) AS ({first}){ctes} SELECT * FROM c{count} WHERE c > 0"))
        }
        _ => {
            let join = pick(rng, &["NATURAL JOIN", "NATURAL LEFT JOIN", "JOIN"])?;
            let joins: String =
                (0..count.min(70)).map(|number| format!(" {join} fuzz_c t{number}")).collect();
            Some(format!("WITH fuzz_c AS ({statement}) SELECT COUNT(*) FROM fuzz_c{joins}"))
        }
    }
}

/// Joins `count` copies of `item`. Its integers are incremented in each copy, so that the copies differ.
fn repeat(item: &str, separator: &str, count: usize) -> String {
    let words = Tokens::new(item).words;
    let copy = |number: usize| -> String {
        let vary = |word: &String| match word.trim().parse::<u32>() {
            Ok(value) => format!("{} ", value as usize + number),
            Err(_) => word.clone(),
        };
        words.iter().map(vary).collect()
    };
    let count = count.min(STATEMENT_BYTES_MAX / (item.len() + separator.len())).max(1);
    (0..count).map(copy).collect::<Vec<_>>().join(separator)
}

/// Surrounds `inner` with `count` levels of `prefix` and `suffix`.
fn nest(prefix: &str, inner: &str, suffix: &str, count: usize) -> String {
    let count = count.min(STATEMENT_BYTES_MAX / (prefix.len() + suffix.len() + 1));
    format!("{}{inner}{}", prefix.repeat(count), suffix.repeat(count))
}
