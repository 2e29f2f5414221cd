//! Removes the clauses that only say where and how a server of the MySQL family stores its files.

use rutile_parser::lexer::Tok;

use super::alter;
use super::head::Head;
use super::rewrite::{Context, Rewrite, Span};
use super::statement::Translation;

/// The options of tables and partitions that are removed whatever their value.
const FILE_OPTIONS: [&[&str]; 7] = [
    &["TABLESPACE"],
    &["DATA", "DIRECTORY"],
    &["INDEX", "DIRECTORY"],
    &["AUTOEXTEND_SIZE"],
    &["ENGINE_ATTRIBUTE"],
    &["SECONDARY_ENGINE"],
    &["SECONDARY_ENGINE_ATTRIBUTE"],
];
/// The first words of the clauses of ALTER TABLE that name something, and are no table options.
const ACTIONS: &str = "ADD ALTER ANALYZE CHANGE CHECK DISCARD DROP EXCHANGE IMPORT MODIFY OPTIMIZE ORDER REBUILD \
    RENAME REORGANIZE REPAIR TRUNCATE";

/// Returns a statement in MySQL's dialect without such clauses, or no statement if nothing else remains.
/// DISCARD and IMPORT TABLESPACE change the rows, and are kept.
pub fn strip_file_clauses(statement: &[u8], context: Context<'_>) -> Translation {
    let mut sql = Rewrite::new(statement, context);
    let head = Head::parse(&sql, 0);
    let rest = head.name.end..sql.end();
    if head.is("create", "table") {
        let end = sql.find(rest.clone(), &["PARTITION", "SELECT", "LIKE"]).unwrap_or(rest.end);
        if strip_options(&mut sql, rest.start..end) {
            // Commas between options are optional.
            for at in sql.outer(rest.start..end) {
                if sql.kind(at) == Tok::Comma {
                    sql.remove(at..at + 1);
                }
            }
        }
    } else if head.is("alter", "table") {
        let (clauses, _) = alter::split(&sql, rest.start);
        // The names in a list such as `ORDER BY a, b` have no values, so they are not taken for options.
        for clause in &clauses {
            if sql.is_any(clause.start, &["SECONDARY_LOAD", "SECONDARY_UNLOAD"]) && clause.start == rest.start
            {
                sql.is_skipped = true;
            } else if !ACTIONS.split(' ').any(|word| sql.is(clause.start, word)) {
                strip_options(&mut sql, clause.clone());
            }
        }
        sql.finish_list(&clauses, &[]);
    } else if head.noun == "database" && head.verb != "drop" {
        // ALTER DATABASE need not name the database.
        let is_encryption = |at: &usize| sql.is(*at, "ENCRYPTION") && sql.kind(sql.value_of(*at)) == Tok::Str;
        if let Some(at) = (head.name.start..rest.end).find(is_encryption) {
            let option = at..sql.value_of(at) + 1;
            strip_options(&mut sql, option);
            sql.is_skipped = head.verb == "alter" && sql.is_removed(rest.clone());
        }
    }
    if head.noun == "table" {
        strip_partitions(&mut sql, rest);
    }
    let statements = if sql.is_skipped { Vec::new() } else { vec![sql.statement()] };
    Translation { statements, subject: head.subject(&sql), notes: sql.notes, ..Translation::default() }
}

/// Edits the options of all partitions and subpartitions that a span defines.
fn strip_partitions(sql: &mut Rewrite<'_>, span: Span) {
    for open in span {
        let is_list = sql.is_any(open + 1, &["PARTITION", "SUBPARTITION"]) && !sql.is(open + 2, "BY");
        if sql.kind(open) == Tok::LParen && is_list {
            for partition in sql.items(sql.inside(open)) {
                strip_options(sql, partition.start + 2..partition.end);
            }
        }
    }
}

/// Edits a series of options. Returns whether it has removed any.
fn strip_options(sql: &mut Rewrite<'_>, span: Span) -> bool {
    let engine = sql.find(span.clone(), &["ENGINE"]).and_then(|at| sql.name(sql.value_of(at)));
    let is_innodb = engine.is_none_or(|engine| engine.eq_ignore_ascii_case("innodb"));
    let mut has_removed = false;
    let mut at = span.start;
    while at < span.end {
        let words = FILE_OPTIONS.into_iter().find(|words| sql.are(at, words));
        let value = sql.value_of(at + words.map_or(0, |words| words.len() - 1));
        let setting = sql.name(value).unwrap_or_default().to_ascii_uppercase();
        let mut start = at;
        if value >= span.end
            || matches!(sql.kind(value), Tok::Dot | Tok::Comma)
            || sql.is_any(value, &["ASC", "DESC"])
        {
            at = sql.after(at);
            continue;
        } else if let Some(words) = words {
            sql.note(None, &format!("{} is removed", words.join(" ")));
        } else if sql.is(at, "STORAGE") && matches!(setting.as_str(), "DISK" | "MEMORY") {
            sql.note(None, "STORAGE is removed");
        } else if sql.is(at, "ROW_FORMAT") && setting == "FIXED" && is_innodb {
            // InnoDB ignores it without `innodb_strict_mode`.
            sql.note(None, "ROW_FORMAT=FIXED is removed");
        } else if sql.is(at, "ENCRYPTION") && setting == "Y" {
            start -= usize::from(sql.is(at - 1, "DEFAULT"));
            sql.warn(None, "ENCRYPTION is removed: data is encrypted only if the whole cluster is");
        } else {
            at = sql.after(at);
            continue;
        }
        sql.remove(start..value + 1);
        has_removed = true;
        at = value + 1;
    }
    has_removed
}

#[cfg(test)]
mod tests {
    use super::*;

    fn strip(text: &str) -> String {
        let statements = strip_file_clauses(text.as_bytes(), Context::default()).statements;
        String::from_utf8(statements.concat()).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn clauses_on_files_are_removed() {
        for (text, expected) in [
            (
                "CREATE TABLE t (a INT) TABLESPACE s STORAGE DISK, COMMENT 'c', DATA DIRECTORY = '/d' AUTOEXTEND_SIZE 4M",
                "CREATE TABLE t (a INT) COMMENT 'c'",
            ),
            (
                "ALTER TABLE t TABLESPACE = `s`, ADD b INT, ENCRYPTION 'y' COMMENT 'c'",
                "ALTER TABLE t ADD b INT, COMMENT 'c'",
            ),
            (
                "ALTER TABLE t ADD PARTITION (PARTITION p VALUES IN (1) TABLESPACE s (SUBPARTITION q DATA DIRECTORY '/d'))",
                "ALTER TABLE t ADD PARTITION (PARTITION p VALUES IN (1) (SUBPARTITION q))",
            ),
            ("CREATE DATABASE d DEFAULT ENCRYPTION = 'Y' CHARSET latin1", "CREATE DATABASE d CHARSET latin1"),
            ("ALTER DATABASE d ENCRYPTION 'Y'", ""),
            ("ALTER DATABASE ENCRYPTION 'Y'", ""),
            ("ALTER TABLE t SECONDARY_LOAD", ""),
        ] {
            assert_eq!(strip(text), expected);
        }
    }

    #[test]
    fn names_and_changes_of_rows_are_kept() {
        for text in [
            "CREATE TABLE tablespace (tablespace INT) ENGINE = MyISAM ROW_FORMAT = FIXED",
            "CREATE TABLE t LIKE tablespace",
            "CREATE TABLE t (a INT) PARTITION BY LIST (a) (PARTITION tablespace VALUES IN (1) STORAGE ENGINE InnoDB)",
            "ALTER TABLE t ADD tablespace INT, ORDER BY a, tablespace DESC",
            "ALTER TABLE t DROP PARTITION p, tablespace",
            "ALTER TABLE t DISCARD TABLESPACE",
            "ALTER DATABASE tablespace CHARSET latin1",
            "ALTER DATABASE CHARSET latin1",
        ] {
            assert_eq!(strip(text), text);
        }
    }
}
