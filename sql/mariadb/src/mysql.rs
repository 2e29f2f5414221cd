//! Removes the clauses of a logged MySQL statement that have left no trace in the source's table.

use rutile_parser::lexer::Tok;

use super::alter;
use super::head::Head;
use super::rewrite::{Context, Rewrite, Span};

const METHODS: [&str; 7] = ["DEFAULT", "INSTANT", "INPLACE", "COPY", "NONE", "SHARED", "EXCLUSIVE"];

/// The clauses that a server accepts, but ignores.
#[derive(Debug, Clone, Copy, Default)]
pub struct Ignored {
    checks: bool,
    column_references: bool,
}

impl Ignored {
    /// Returns the clauses that a version of MySQL ignores.
    pub fn by_mysql(version: (u16, u16, u16)) -> Ignored {
        Ignored { checks: version < (8, 0, 16), column_references: version < (9, 0, 0) }
    }
}

/// Returns a statement without the `ignored` clauses, and without ALGORITHM and LOCK, because what the source
/// could do in place says nothing about the copy.
pub fn strip_clauses(statement: &[u8], context: Context<'_>, ignored: Ignored) -> Vec<u8> {
    let mut sql = Rewrite::new(statement, context);
    let head = Head::parse(&sql, 0);
    if let Some(table) = head.indexed_table(&sql) {
        for at in sql.outer(table.end..sql.end()) {
            strip_method(&mut sql, at);
        }
    } else if head.is("create", "table") {
        strip_list(&mut sql, head.name.end, ignored);
    } else if head.is("alter", "table") {
        let (clauses, _) = alter::split(&sql, head.name.end);
        for clause in &clauses {
            strip_method(&mut sql, clause.start);
            if !sql.is_any(clause.start, &["ADD", "MODIFY", "CHANGE"]) {
                continue;
            }
            let start = clause.start + 1 + usize::from(sql.is(clause.start + 1, "COLUMN"));
            let elements = if sql.kind(start) == Tok::LParen {
                strip_list(&mut sql, start, ignored);
                sql.inside(start)
            } else {
                strip_element(&mut sql, start..clause.end, ignored);
                start..clause.end
            };
            if sql.is_removed(elements) {
                sql.remove(clause.clone());
            }
        }
        sql.finish_list(&clauses, &[]);
    }
    sql.statement()
}

fn strip_method(sql: &mut Rewrite<'_>, at: usize) {
    let value = sql.value_of(at);
    if sql.is_any(at, &["ALGORITHM", "LOCK"]) && sql.is_any(value, &METHODS) {
        sql.remove(at..value + 1);
    }
}

/// Edits the columns and constraints in parentheses, if there are any at `open`.
fn strip_list(sql: &mut Rewrite<'_>, open: usize, ignored: Ignored) {
    if sql.kind(open) == Tok::LParen {
        let elements = sql.items(sql.inside(open));
        for element in &elements {
            strip_element(sql, element.clone(), ignored);
        }
        sql.finish_list(&elements, &[]);
    }
}

fn strip_element(sql: &mut Rewrite<'_>, element: Span, ignored: Ignored) {
    let find = |word: &str| sql.find(element.clone(), &[word]).filter(|&at| sql.kind(at - 1) != Tok::Dot);
    let check = find("CHECK").filter(|_| ignored.checks);
    let check = check.map(|at| find("CONSTRAINT").map_or(at, |start| start.min(at))..sql.after(at + 1));
    let reference = find("REFERENCES").filter(|_| ignored.column_references && find("FOREIGN").is_none());
    let reference = reference.map(|at| {
        let position = sql.find(sql.name_span(at + 1).end..element.end, &["FIRST", "AFTER"]);
        at..position.unwrap_or(element.end)
    });
    for span in check.into_iter().chain(reference) {
        sql.remove(span);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strip(text: &str, major: u16) -> String {
        let ignored = Ignored::by_mysql((major, 4, 0));
        String::from_utf8(strip_clauses(text.as_bytes(), Context::default(), ignored)).unwrap()
    }

    #[test]
    fn algorithm_and_lock_are_removed() {
        for (text, expected) in [
            (
                "ALTER TABLE t ALGORITHM=INSTANT, ADD algorithm INT, LOCK NONE",
                "ALTER TABLE t ADD algorithm INT",
            ),
            ("CREATE INDEX i ON t (a) ALGORITHM = INPLACE LOCK = NONE", "CREATE INDEX i ON t (a)"),
            ("DROP INDEX i ON algorithm LOCK=DEFAULT", "DROP INDEX i ON algorithm"),
            ("CREATE ALGORITHM=MERGE VIEW v AS SELECT 1", "CREATE ALGORITHM=MERGE VIEW v AS SELECT 1"),
        ] {
            assert_eq!(strip(text, 9), expected);
        }
    }

    #[test]
    fn only_what_the_version_ignores_is_removed() {
        let create = "CREATE TABLE t (a INT CHECK (a > 0), b INT REFERENCES p (id) ON DELETE CASCADE, \
                      CONSTRAINT c CHECK (b > 0), FOREIGN KEY (a) REFERENCES p (id))";
        assert_eq!(strip(create, 9), create);
        assert_eq!(strip(create, 8), create.replace(" REFERENCES p (id) ON DELETE CASCADE", ""));
        assert_eq!(strip(create, 5), "CREATE TABLE t (a INT, b INT, FOREIGN KEY (a) REFERENCES p (id))");
        let alter = "ALTER TABLE t ADD CHECK (a), ADD c INT REFERENCES p (id) FIRST, ADD (d INT, CHECK (d))";
        assert_eq!(strip(alter, 5), "ALTER TABLE t ADD c INT FIRST, ADD (d INT)");
    }
}
