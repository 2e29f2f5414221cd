//! Random scripts: tables, rows, DML statements and a final query.

use rand::Rng;
use rand::rngs::StdRng;

use super::expr::{Expr, Kind};

/// Column types, each with the type of its values.
const COLUMNS: [(&str, Kind); 14] = [
    ("INT", Kind::Number),
    ("INT UNSIGNED", Kind::Number),
    ("TINYINT", Kind::Number),
    ("BIGINT", Kind::Number),
    ("BIGINT UNSIGNED", Kind::Number),
    ("DECIMAL(12,4)", Kind::Number),
    ("DOUBLE", Kind::Number),
    ("VARCHAR(20)", Kind::Text),
    ("VARCHAR(20) COLLATE utf8mb4_bin", Kind::Text),
    ("CHAR(8)", Kind::Text),
    ("VARBINARY(20)", Kind::Text),
    ("DATE", Kind::Time),
    ("DATETIME(3)", Kind::Time),
    ("TIME", Kind::Time),
];
const NO_COLUMNS: &[(String, Kind)] = &[];

/// A statement: text fragments interleaved with expressions.
#[derive(Debug, Clone)]
pub struct Statement {
    parts: Vec<String>,
    exprs: Vec<Expr>,
}

impl Statement {
    fn new(text: impl Into<String>) -> Statement {
        Statement { parts: vec![text.into()], exprs: Vec::new() }
    }

    fn expr(mut self, expr: Expr, then: impl Into<String>) -> Statement {
        self.exprs.push(expr);
        self.parts.push(then.into());
        self
    }

    /// Returns variants of the statement with one expression shrunk.
    pub fn smaller(&self) -> Vec<Statement> {
        let mut all = Vec::new();
        for (at, expr) in self.exprs.iter().enumerate() {
            for smaller in expr.smaller() {
                let mut copy = self.clone();
                copy.exprs[at] = smaller;
                all.push(copy);
            }
        }
        all
    }
}

impl std::fmt::Display for Statement {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut exprs = self.exprs.iter();
        for part in &self.parts {
            f.write_str(part)?;
            if let Some(expr) = exprs.next() {
                write!(f, "{expr}")?;
            }
        }
        Ok(())
    }
}

/// Two tables, `t0` and `t1`, each with an `id` and columns `c0`, `c1`, ….
pub struct Schema {
    tables: Vec<Vec<(String, Kind)>>,
    pub setup: Vec<Statement>,
}

impl Schema {
    pub fn random(rng: &mut StdRng) -> Schema {
        let mut schema = Schema { tables: Vec::new(), setup: Vec::new() };
        for number in 0..2 {
            let mut columns = vec![(format!("t{number}.id"), Kind::Number)];
            let mut definition = "id INT PRIMARY KEY".to_owned();
            for at in 0..rng.random_range(2..6) {
                let (ty, kind) = COLUMNS[rng.random_range(0..COLUMNS.len())];
                definition += &format!(", c{at} {ty}");
                if rng.random_ratio(1, 3) {
                    definition += &format!(", KEY (c{at})");
                }
                columns.push((format!("t{number}.c{at}"), kind));
            }
            schema.setup.push(Statement::new(format!("CREATE TABLE t{number} ({definition})")));
            schema.tables.push(columns);
            for id in 0..rng.random_range(1..12) {
                schema.setup.push(schema.insert(rng, number, id));
            }
        }
        schema
    }

    fn insert(&self, rng: &mut StdRng, table: usize, id: usize) -> Statement {
        let mut statement = Statement::new(format!("INSERT IGNORE INTO t{table} VALUES ({id}, "));
        let columns = &self.tables[table][1..];
        for (at, (_, kind)) in columns.iter().enumerate() {
            let end = if at + 1 == columns.len() { ")" } else { ", " };
            statement = statement.expr(Expr::random(rng, *kind, NO_COLUMNS, 0), end);
        }
        statement
    }

    fn any_kind(rng: &mut StdRng) -> Kind {
        [Kind::Number, Kind::Text, Kind::Time, Kind::Truth][rng.random_range(0..4)]
    }

    /// Generates a DML or transaction control statement.
    pub fn change(&self, rng: &mut StdRng) -> Statement {
        let table = rng.random_range(0..self.tables.len());
        let columns = &self.tables[table];
        let condition = Expr::random(rng, Kind::Truth, columns, 2);
        match rng.random_range(0..6) {
            0 => Statement::new("BEGIN"),
            1 => Statement::new(["COMMIT", "ROLLBACK"][rng.random_range(0..2)]),
            2 => Statement::new(format!("DELETE FROM t{table} WHERE ")).expr(condition, ""),
            3 => {
                let id = rng.random_range(0..20);
                self.insert(rng, table, id)
            }
            _ => {
                let (column, kind) = &columns[rng.random_range(1..columns.len())];
                let value = Expr::random(rng, *kind, columns, 2);
                Statement::new(format!("UPDATE t{table} SET {column} = "))
                    .expr(value, " WHERE ")
                    .expr(condition, "")
            }
        }
    }

    /// Generates a query whose result is unordered.
    pub fn query(&self, rng: &mut StdRng) -> Statement {
        let all: Vec<(String, Kind)> = self.tables.concat();
        let (kind, table) = (Self::any_kind(rng), rng.random_range(0..self.tables.len()));
        let own = &self.tables[table];
        match rng.random_range(0..6) {
            0 => Statement::new("SELECT t0.id, t1.id, ")
                .expr(Expr::random(rng, kind, &all, 2), " FROM t0 JOIN t1 ON ")
                .expr(Expr::random(rng, Kind::Truth, &all, 2), ""),
            1 => Statement::new("SELECT t0.id, t1.id FROM t0 LEFT JOIN t1 ON ")
                .expr(Expr::random(rng, Kind::Truth, &all, 2), " WHERE ")
                .expr(Expr::random(rng, Kind::Truth, &all, 2), ""),
            2 => Statement::new("SELECT ")
                .expr(Expr::random(rng, kind, own, 1), " AS g, COUNT(*), MIN(")
                .expr(Expr::random(rng, Kind::Number, own, 1), "), COUNT(DISTINCT ")
                .expr(Expr::random(rng, kind, own, 1), format!(") FROM t{table} GROUP BY g")),
            3 => Statement::new(format!("SELECT id FROM t{table} WHERE "))
                .expr(Expr::random(rng, Kind::Number, own, 1), " IN (SELECT ")
                .expr(
                    Expr::random(rng, Kind::Number, &self.tables[1 - table], 1),
                    format!(" FROM t{})", 1 - table),
                ),
            4 => Statement::new(format!("SELECT * FROM t{table} WHERE "))
                .expr(Expr::random(rng, Kind::Truth, own, 3), ""),
            _ => {
                Statement::new("SELECT id, ").expr(Expr::random(rng, kind, own, 3), format!(" FROM t{table}"))
            }
        }
    }

    /// Generates a condition on a random table. Returns the table's number and the condition.
    pub fn condition(&self, rng: &mut StdRng) -> (usize, Expr) {
        let table = rng.random_range(0..self.tables.len());
        (table, Expr::random(rng, Kind::Truth, &self.tables[table], 3))
    }
}

/// Returns the queries that read both tables in full.
pub fn contents() -> Vec<Statement> {
    vec![Statement::new("SELECT * FROM t0"), Statement::new("SELECT * FROM t1")]
}

/// Creates a statement with fixed text.
pub fn fixed(text: &str) -> Statement {
    Statement::new(text)
}
