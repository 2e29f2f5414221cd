//! Wraps a statement in another: EXPLAIN, PREPARE, a view, a CTE, a subquery or INSERT … SELECT.

use rand::RngExt;
use rand::rngs::StdRng;

use super::tokens::Tokens;

const EXPLAIN_FORMATS: [&str; 7] = ["TRADITIONAL", "JSON", "TREE", "ROW", "BRIEF", "TIDB_JSON", "DOT"];
/// Queries around another query, which takes the place of `$`.
const QUERIES: [&str; 10] = [
    "SELECT * FROM ($) fuzz_d",
    "SELECT DISTINCT * FROM ($) fuzz_d ORDER BY 1 DESC",
    "SELECT *, ROW_NUMBER() OVER (ORDER BY EXISTS ($)) FROM ($) fuzz_d",
    "WITH fuzz_c AS ($) SELECT * FROM fuzz_c",
    "WITH fuzz_c AS ($) SELECT * FROM fuzz_c NATURAL JOIN fuzz_c fuzz_e",
    "WITH fuzz_c AS ($) SELECT * FROM fuzz_c WHERE EXISTS (SELECT * FROM fuzz_c LIMIT 1)",
    "WITH RECURSIVE fuzz_c AS (($) UNION SELECT * FROM fuzz_c) SELECT * FROM fuzz_c",
    "SELECT ($)",
    "SELECT 1 IN ($), EXISTS ($)",
    "SELECT COUNT(*) FROM ($) fuzz_d WHERE NOT EXISTS ($)",
];

/// Returns the statements that run `statement` inside one or two enclosing statements.
pub fn wrap(rng: &mut StdRng, statement: &str) -> Vec<String> {
    let is_query = Tokens::new(statement).is_query();
    let sql = if is_query && rng.random() {
        QUERIES[rng.random_range(0..QUERIES.len())].replace('$', statement)
    } else {
        statement.to_owned()
    };
    match rng.random_range(0..if is_query { 9 } else { 4 }) {
        0..=2 => explain(rng, &sql),
        3 => {
            let text = sql.replace('\\', "\\\\").replace('\'', "''");
            vec![format!("PREPARE fuzz_p FROM '{text}'"), "EXECUTE fuzz_p".into(), "EXECUTE fuzz_p".into()]
        }
        4 => {
            let read = "SELECT * FROM fuzz_v";
            let mut statements = vec![format!("CREATE OR REPLACE VIEW fuzz_v AS {sql}"), read.into()];
            statements.extend(explain(rng, read));
            statements.push("SHOW CREATE VIEW fuzz_v".into());
            statements
        }
        5 => vec![
            format!("CREATE TABLE fuzz_t AS {sql}"),
            format!("INSERT INTO fuzz_t {sql}"),
            "DROP TABLE IF EXISTS fuzz_t".into(),
        ],
        6 => vec![format!("SET @fuzz = ({sql})"), format!("DO EXISTS ({sql})")],
        _ => vec![sql],
    }
}

fn explain(rng: &mut StdRng, sql: &str) -> Vec<String> {
    let analyze = if rng.random_ratio(1, 4) { "ANALYZE " } else { "" };
    let format = EXPLAIN_FORMATS[rng.random_range(0..EXPLAIN_FORMATS.len())];
    let mut statements = vec![format!("EXPLAIN {analyze}FORMAT={format} {sql}")];
    if format == "JSON" {
        statements.insert(0, format!("SET explain_json_format_version = {}", rng.random_range(1..=2)));
    }
    statements
}
