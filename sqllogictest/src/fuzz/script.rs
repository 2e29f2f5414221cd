//! Random scripts: tables, rows, DML statements and a final query.

use rand::RngExt;
use rand::rngs::StdRng;

use super::expr::{ExprKind, FuzzExpr};

/// Column types, each with the type of its values.
pub const COLUMNS: [(&str, ExprKind); 14] = [
    ("INT", ExprKind::Number),
    ("INT UNSIGNED", ExprKind::Number),
    ("TINYINT", ExprKind::Number),
    ("BIGINT", ExprKind::Number),
    ("BIGINT UNSIGNED", ExprKind::Number),
    ("DECIMAL(12,4)", ExprKind::Number),
    ("DOUBLE", ExprKind::Number),
    ("VARCHAR(20)", ExprKind::Text),
    ("VARCHAR(20) COLLATE utf8mb4_bin", ExprKind::Text),
    ("CHAR(8)", ExprKind::Text),
    ("VARBINARY(20)", ExprKind::Text),
    ("DATE", ExprKind::Time),
    ("DATETIME(3)", ExprKind::Time),
    ("TIME", ExprKind::Time),
];
const NO_COLUMNS: &[(String, ExprKind)] = &[];

/// A statement: text fragments interleaved with expressions.
#[derive(Debug, Clone)]
pub struct FuzzStatement {
    parts: Vec<String>,
    exprs: Vec<FuzzExpr>,
}

impl FuzzStatement {
    fn new(text: impl Into<String>) -> FuzzStatement {
        FuzzStatement { parts: vec![text.into()], exprs: Vec::new() }
    }

    fn expr(mut self, expr: FuzzExpr, then: impl Into<String>) -> FuzzStatement {
        self.exprs.push(expr);
        self.parts.push(then.into());
        self
    }

    /// Returns variants of the statement with one expression shrunk.
    pub fn shrink(&self) -> Vec<FuzzStatement> {
        let mut variants = Vec::new();
        for (index, expr) in self.exprs.iter().enumerate() {
            for smaller in expr.shrink() {
                let mut copy = self.clone();
                copy.exprs[index] = smaller;
                variants.push(copy);
            }
        }
        variants
    }
}

impl std::fmt::Display for FuzzStatement {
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
pub struct FuzzSchema {
    tables: Vec<Vec<(String, ExprKind)>>,
    pub setup: Vec<FuzzStatement>,
}

impl FuzzSchema {
    pub fn random(rng: &mut StdRng) -> FuzzSchema {
        let mut schema = FuzzSchema { tables: Vec::new(), setup: Vec::new() };
        for number in 0..2 {
            let mut columns = vec![(format!("t{number}.id"), ExprKind::Number)];
            let mut definition = "id INT PRIMARY KEY".to_owned();
            for index in 0..rng.random_range(2..6) {
                let (ty, kind) = COLUMNS[rng.random_range(0..COLUMNS.len())];
                definition += &format!(", c{index} {ty}");
                if rng.random_ratio(1, 3) {
                    definition += &format!(", KEY (c{index})");
                }
                columns.push((format!("t{number}.c{index}"), kind));
            }
            schema.setup.push(FuzzStatement::new(format!("CREATE TABLE t{number} ({definition})")));
            schema.tables.push(columns);
            for id in 0..rng.random_range(1..12) {
                schema.setup.push(schema.insert(rng, number, id));
            }
        }
        schema
    }

    fn insert(&self, rng: &mut StdRng, table: usize, id: usize) -> FuzzStatement {
        let mut statement = FuzzStatement::new(format!("INSERT IGNORE INTO t{table} VALUES ({id}, "));
        let columns = &self.tables[table][1..];
        for (index, (_, kind)) in columns.iter().enumerate() {
            let end = if index + 1 == columns.len() { ")" } else { ", " };
            statement = statement.expr(FuzzExpr::random(rng, *kind, NO_COLUMNS, 0), end);
        }
        statement
    }

    fn any_kind(rng: &mut StdRng) -> ExprKind {
        [ExprKind::Number, ExprKind::Text, ExprKind::Time, ExprKind::Bool][rng.random_range(0..4)]
    }

    /// Generates a DML or transaction control statement.
    pub fn change(&self, rng: &mut StdRng) -> FuzzStatement {
        let table = rng.random_range(0..self.tables.len());
        let columns = &self.tables[table];
        let condition = FuzzExpr::random(rng, ExprKind::Bool, columns, 2);
        match rng.random_range(0..6) {
            0 => FuzzStatement::new("BEGIN"),
            1 => FuzzStatement::new(["COMMIT", "ROLLBACK"][rng.random_range(0..2)]),
            2 => FuzzStatement::new(format!("DELETE FROM t{table} WHERE ")).expr(condition, ""),
            3 => {
                let id = rng.random_range(0..20);
                self.insert(rng, table, id)
            }
            _ => {
                let (column, kind) = &columns[rng.random_range(1..columns.len())];
                let value = FuzzExpr::random(rng, *kind, columns, 2);
                FuzzStatement::new(format!("UPDATE t{table} SET {column} = "))
                    .expr(value, " WHERE ")
                    .expr(condition, "")
            }
        }
    }

    /// Generates a query whose result is unordered.
    pub fn query(&self, rng: &mut StdRng) -> FuzzStatement {
        let all_columns: Vec<(String, ExprKind)> = self.tables.concat();
        let kind = Self::any_kind(rng);
        let table = rng.random_range(0..self.tables.len());
        let columns = &self.tables[table];
        match rng.random_range(0..6) {
            0 => FuzzStatement::new("SELECT t0.id, t1.id, ")
                .expr(FuzzExpr::random(rng, kind, &all_columns, 2), " FROM t0 JOIN t1 ON ")
                .expr(FuzzExpr::random(rng, ExprKind::Bool, &all_columns, 2), ""),
            1 => FuzzStatement::new("SELECT t0.id, t1.id FROM t0 LEFT JOIN t1 ON ")
                .expr(FuzzExpr::random(rng, ExprKind::Bool, &all_columns, 2), " WHERE ")
                .expr(FuzzExpr::random(rng, ExprKind::Bool, &all_columns, 2), ""),
            2 => FuzzStatement::new("SELECT ")
                .expr(FuzzExpr::random(rng, kind, columns, 1), " AS g, COUNT(*), MIN(")
                .expr(FuzzExpr::random(rng, ExprKind::Number, columns, 1), "), COUNT(DISTINCT ")
                .expr(FuzzExpr::random(rng, kind, columns, 1), format!(") FROM t{table} GROUP BY g")),
            3 => FuzzStatement::new(format!("SELECT id FROM t{table} WHERE "))
                .expr(FuzzExpr::random(rng, ExprKind::Number, columns, 1), " IN (SELECT ")
                .expr(
                    FuzzExpr::random(rng, ExprKind::Number, &self.tables[1 - table], 1),
                    format!(" FROM t{})", 1 - table),
                ),
            4 => FuzzStatement::new(format!("SELECT * FROM t{table} WHERE "))
                .expr(FuzzExpr::random(rng, ExprKind::Bool, columns, 3), ""),
            _ => FuzzStatement::new("SELECT id, ")
                .expr(FuzzExpr::random(rng, kind, columns, 3), format!(" FROM t{table}")),
        }
    }

    /// Generates a stored function, a trigger and a procedure, and statements that run them.
    pub fn programs(&self, rng: &mut StdRng) -> Vec<FuzzStatement> {
        let table = rng.random_range(0..self.tables.len());
        let columns = &self.tables[table];
        let (ty, kind) = COLUMNS[rng.random_range(0..COLUMNS.len())];
        let variables = [("x".to_owned(), kind), ("i".to_owned(), ExprKind::Number)];
        let head = format!("CREATE FUNCTION fuzz_f(x {ty}, i INT) RETURNS {ty} DETERMINISTIC");
        let function = if rng.random() {
            fixed(&format!("{head} RETURN ")).expr(FuzzExpr::random(rng, kind, &variables, 2), "")
        } else {
            let action = ["CONTINUE", "EXIT"][rng.random_range(0..2)];
            let handler = format!("DECLARE {action} HANDLER FOR SQLEXCEPTION SET x = NULL");
            fixed(&format!("{head} BEGIN l: BEGIN {handler}; WHILE i > 0 DO SET i = LEAST(i, 4) - 1; IF "))
                .expr(FuzzExpr::random(rng, ExprKind::Bool, &variables, 2), " THEN LEAVE l; END IF; SET x = ")
                .expr(FuzzExpr::random(rng, kind, &variables, 2), "; END WHILE; END; RETURN x; END")
        };
        let call = fixed("SELECT id, fuzz_f(")
            .expr(FuzzExpr::random(rng, kind, columns, 1), format!(", id) FROM t{table}"));

        let row = |name: &'static str| {
            columns.iter().map(move |(column, kind)| (column.replace(&format!("t{table}"), name), *kind))
        };
        let rows: Vec<(String, ExprKind)> = row("NEW").chain(row("OLD")).collect();
        let (target, target_kind) = &rows[rng.random_range(1..columns.len())];
        let trigger =
            fixed(&format!("CREATE TRIGGER fuzz_g BEFORE UPDATE ON t{table} FOR EACH ROW SET {target} = "))
                .expr(FuzzExpr::random(rng, *target_kind, &rows, 2), "");
        let procedure = fixed(&format!(
            "CREATE PROCEDURE fuzz_p() BEGIN DECLARE k INT; DECLARE c CURSOR FOR SELECT id FROM t{table} WHERE "
        ))
        .expr(
            FuzzExpr::random(rng, ExprKind::Bool, columns, 2),
            format!(
                " ORDER BY id; DECLARE EXIT HANDLER FOR NOT FOUND BEGIN END; OPEN c; \
                 LOOP FETCH c INTO k; UPDATE t{table} SET c0 = c0 WHERE id = k; END LOOP; END"
            ),
        );
        let mut script = vec![function, call, trigger, procedure, fixed("CALL fuzz_p()")];
        script.extend(contents());
        script
    }

    /// Generates a condition on a random table. Returns the table's number and the condition.
    pub fn condition(&self, rng: &mut StdRng) -> (usize, FuzzExpr) {
        let table = rng.random_range(0..self.tables.len());
        (table, FuzzExpr::random(rng, ExprKind::Bool, &self.tables[table], 3))
    }
}

/// Returns the queries that read both tables in full.
pub fn contents() -> Vec<FuzzStatement> {
    vec![FuzzStatement::new("SELECT * FROM t0"), FuzzStatement::new("SELECT * FROM t1")]
}

/// Creates a statement with fixed text.
pub fn fixed(text: &str) -> FuzzStatement {
    FuzzStatement::new(text)
}
