//! Generates scripts that reach the fast paths. A script has every template, and repeats each with other
//! literals, as text and as a prepared statement.

use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};

use crate::fuzz::expr::{ExprKind, FuzzExpr};
use crate::fuzz::script::COLUMNS;
use crate::fuzz::template::expand;

/// A text statement has a cached plan from its third execution on, and a prepared one from its second.
const TEXT_EXECUTIONS: usize = 5;
const PREPARED_EXECUTIONS: usize = 3;

const SETUP: [&str; 10] = [
    "CREATE TABLE big (id INT PRIMARY KEY, k INT, a $a_type, KEY (k))",
    "CREATE TABLE t (id INT PRIMARY KEY, u INT UNIQUE, k INT, s VARCHAR(20), a $a_type, b $b_type, KEY (k), KEY (a))",
    "CREATE TABLE child (id INT AUTO_INCREMENT PRIMARY KEY, u INT, a $a_type, \
     FOREIGN KEY (u) REFERENCES t (u) ON DELETE $action ON UPDATE $action)",
    "CREATE FUNCTION f(x $a_type, i INT) RETURNS $a_type DETERMINISTIC RETURN $variable_value",
    "CREATE PROCEDURE p(x $a_type, i INT) BEGIN IF $variable_condition THEN SET x = $variable_value; END IF; \
     UPDATE t SET a = x WHERE id = i; SELECT x, i; END",
    // Locking so many keys one by one would take seconds.
    "SET @switches = @@rutile_fast_paths, rutile_fast_paths = 'speculative_locks=on'",
    "INSERT IGNORE INTO big \
     WITH RECURSIVE r (n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM r WHERE n < 149), \
     numbers (n) AS (SELECT x.n * 150 + y.n FROM r x, r y WHERE x.n * 150 < $big_rows) \
     SELECT n % ($big_rows - 9), n % 97, ELT(n % 5, $a, $a, $a, $a) FROM numbers ORDER BY n",
    "SET rutile_fast_paths = @switches",
    "INSERT IGNORE INTO t SELECT id, id, id % 4, $text, a, $b FROM big WHERE id < 30",
    "INSERT IGNORE INTO child (u, a) SELECT id % 20, a FROM big WHERE id < 30 ORDER BY id",
];
/// Statements that evaluate the same expressions on the same rows with any plan.
const EXACT: [&str; 19] = [
    "SELECT id, u, s FROM t WHERE id = $id",
    "SELECT b, a FROM t WHERE id = $key",
    "SELECT id, a FROM t WHERE u = $id",
    "SELECT id, f(a, id), f($a, $id) FROM t WHERE id = $id",
    "INSERT INTO t VALUES ($id, $id, $k, $text, $a, $b)",
    "INSERT $ignore INTO t VALUES ($id, $id, $k, $text, $a, $b), ($id, $id, $k, $text, $a, $b)",
    "INSERT INTO t (id, u, a) VALUES ($id, $id, $a), ($id, $id, $a) ON DUPLICATE KEY UPDATE s = $text, a = VALUES(a)",
    "REPLACE INTO t VALUES ($id, $id, $k, $text, $a, $b)",
    "INSERT $ignore INTO child (u, a) VALUES ($id, $a), ($id, $a), ($id, $a)",
    "INSERT $ignore INTO t (id, u, k, a) SELECT id, id, k % 4, a FROM big WHERE id BETWEEN $id AND 39 ORDER BY id",
    "UPDATE $ignore t SET a = $a, s = $text WHERE id = $key",
    "UPDATE t SET a = $value WHERE id = $id",
    "UPDATE $ignore t SET u = $id WHERE u = $id",
    "UPDATE $ignore t SET a = $value WHERE id > $id",
    "UPDATE $ignore t SET u = u + 20 * $k WHERE id < $id",
    "UPDATE big SET a = $a, k = $k WHERE id = $id",
    "DELETE FROM t WHERE id = $id",
    "DELETE $ignore FROM t WHERE id BETWEEN $id AND 39 AND id % 8 = $k",
    "CALL p($a, $id)",
];
/// Queries whose plan decides which rows an expression sees, and so which warnings and errors it raises.
const SEARCHES: [&str; 15] = [
    // The planner expects few rows to pass these conditions, so the plans switch.
    "SELECT x.k, COUNT(*), SUM(y.k) FROM big x JOIN big y ON y.id = x.id + $k WHERE x.id % 1 = 0 AND x.k % 1 = 0 \
     AND x.id DIV 99999 = 0 AND x.k DIV 99999 = 0 GROUP BY x.k",
    "SELECT x.id, (SELECT MAX(y.id) FROM big y WHERE y.k = x.k) FROM big x WHERE x.id % 1 = 0 AND x.k % 1 = 0 \
     AND x.id DIV 99999 = 0 AND x.k DIV 99999 = 0",
    "SELECT id, a FROM big WHERE id >= $id AND id < 99999 AND k > 95",
    "SELECT id FROM t WHERE a $comparison $a OR s $comparison $text",
    "SELECT id FROM t WHERE a IN ($a, $a, $a) AND id BETWEEN $key AND 39",
    "SELECT id, $value FROM t WHERE $condition AND k <> $k",
    "SELECT id, f(a, id) FROM t WHERE f(a, $k) $comparison $a",
    "SELECT DISTINCT k, u % 3 FROM t WHERE id > $id",
    "SELECT t.id, child.id FROM t LEFT JOIN child ON t.a = child.a AND child.id > $id",
    "SELECT id FROM t WHERE a NOT IN (SELECT a FROM child WHERE u = $id) ORDER BY a DESC, id LIMIT $id",
    "SELECT /*+ HASH_JOIN(t, big) */ t.id, COUNT(*) FROM t JOIN big ON t.u = big.k WHERE t.k = $k GROUP BY t.id",
    "SELECT t.id, COUNT(*) FROM t JOIN big ON t.a = big.a WHERE t.id IN ($id, $id) GROUP BY t.id",
    "SELECT k, COUNT(DISTINCT a), SUM(id) FROM big WHERE a $comparison $a GROUP BY k",
    "SELECT id, a FROM big WHERE k = $id",
    "SELECT * FROM big ORDER BY id LIMIT $id OFFSET $id",
];
const CONTENTS: [&str; 4] =
    ["SELECT * FROM t", "SELECT * FROM child", "SELECT * FROM big", "SELECT SUM(k), COUNT(a) FROM big"];

/// The comparison of the two responses to a statement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expectation {
    /// Both succeed, with the same rows and counts.
    Success,
    /// The rows, counts, error and warnings are the same.
    SameResponse,
    /// The rows are the same, unless either response is an error.
    SameRows,
}

/// One execution of a statement.
pub struct Step {
    pub sql: String,
    /// If it is sent as a prepared statement, its text with markers and their values.
    pub prepared: Option<(String, Vec<i64>)>,
    pub expectation: Expectation,
}

impl Step {
    fn text(sql: &str, expectation: Expectation) -> Step {
        Step { sql: sql.to_owned(), prepared: None, expectation }
    }
}

/// Returns the queries that read all tables in full.
pub fn contents() -> Vec<Step> {
    CONTENTS.iter().map(|sql| Step::text(sql, Expectation::Success)).collect()
}

/// Returns a script for an empty database, whose table `big` gets about `big_rows` rows.
pub fn script(rng: &mut StdRng, big_rows: usize) -> Vec<Step> {
    let types = [(); 2].map(|()| COLUMNS[rng.random_range(0..COLUMNS.len())]);
    let mut generator = Generator { rng, types, big_rows };
    let mut steps = Vec::new();
    if generator.rng.random_ratio(1, 3) {
        steps.push(Step::text("SET sql_mode = ''", Expectation::Success));
    }
    for template in SETUP {
        let shape = expand(template, |name| generator.structure(name));
        steps.push(Step::text(&expand(&shape, |name| generator.literal(name)), Expectation::Success));
    }
    steps.extend(contents());
    let mut templates = EXACT.map(|template| (template, Expectation::SameResponse)).to_vec();
    templates.extend(SEARCHES.map(|template| (template, Expectation::SameRows)));
    templates.shuffle(generator.rng);
    for (template, expectation) in templates {
        let executions = generator.executions(template, expectation);
        if generator.rng.random_ratio(1, 5) {
            steps.push(Step::text("BEGIN", Expectation::Success));
            steps.extend(executions);
            let end = if generator.rng.random() { "COMMIT" } else { "ROLLBACK" };
            steps.push(Step::text(end, Expectation::Success));
        } else {
            steps.extend(executions);
        }
    }
    steps
}

struct Generator<'a> {
    rng: &'a mut StdRng,
    /// The types of the columns `a` and `b`.
    types: [(&'static str, ExprKind); 2],
    big_rows: usize,
}

impl Generator<'_> {
    /// Returns several executions of one shape. The integers of a prepared one are its parameters.
    fn executions(&mut self, template: &str, expectation: Expectation) -> Vec<Step> {
        let shape = expand(template, |name| self.structure(name));
        let mut steps = Vec::new();
        for _ in 0..TEXT_EXECUTIONS {
            steps.push(Step::text(&expand(&shape, |name| self.literal(name)), expectation));
        }
        let shape =
            expand(&shape, |name| if integer_end(name).is_some() { None } else { self.literal(name) });
        let marked = expand(&shape, |_| Some("?".to_owned()));
        for _ in 0..PREPARED_EXECUTIONS {
            let mut values = Vec::new();
            let sql = expand(&shape, |name| {
                let value = self.rng.random_range(0..integer_end(name)?);
                values.push(value);
                Some(value.to_string())
            });
            steps.push(Step { sql, prepared: Some((marked.clone(), values)), expectation });
        }
        steps
    }

    /// Returns the text of a placeholder that is part of a statement's shape.
    fn structure(&mut self, name: &str) -> Option<String> {
        let [(a_type, a), (b_type, b)] = self.types;
        let columns = [("a", a), ("b", b), ("s", ExprKind::Text), ("id", ExprKind::Number)];
        let variables = [("x", a), ("i", ExprKind::Number)];
        let choices: &[&str] = match name {
            "a_type" => return Some(a_type.to_owned()),
            "b_type" => return Some(b_type.to_owned()),
            "big_rows" => return Some(self.big_rows.to_string()),
            "value" => return Some(self.expr(a, &columns, 2)),
            "condition" => return Some(self.expr(ExprKind::Bool, &columns, 2)),
            "variable_value" => return Some(self.expr(a, &variables, 2)),
            "variable_condition" => return Some(self.expr(ExprKind::Bool, &variables, 2)),
            "action" => &["CASCADE", "CASCADE", "SET NULL", "RESTRICT"],
            "comparison" => &["=", "<", ">=", "<>", "<=>"],
            "ignore" => &["", "IGNORE"],
            _ => return None,
        };
        choices.choose(self.rng).map(ToString::to_string)
    }

    /// Returns a literal for a placeholder. Some have another type than their column.
    fn literal(&mut self, name: &str) -> Option<String> {
        let is_mismatched = self.rng.random_ratio(1, 6);
        let kind = match name {
            "a" | "b" | "text" | "key" if is_mismatched => {
                *[ExprKind::Number, ExprKind::Text].choose(self.rng)?
            }
            "a" => self.types[0].1,
            "b" => self.types[1].1,
            "text" => ExprKind::Text,
            _ => return Some(self.rng.random_range(0..integer_end(name)?).to_string()),
        };
        Some(self.expr(kind, &[], 0))
    }

    fn expr(&mut self, kind: ExprKind, operands: &[(&str, ExprKind)], depth: usize) -> String {
        let operands: Vec<_> = operands.iter().map(|(name, kind)| ((*name).to_owned(), *kind)).collect();
        FuzzExpr::random(self.rng, kind, &operands, depth).to_string()
    }
}

/// Returns the exclusive upper bound of a placeholder that stands for an integer.
fn integer_end(name: &str) -> Option<i64> {
    match name {
        "id" | "key" => Some(40),
        "k" => Some(4),
        _ => None,
    }
}
