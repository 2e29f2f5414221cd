//! Runs one query on both sides, and decides whether a difference is one that SQL allows.

use mysql_async::Column;
use rutile_parser::ast::{Expr, Literal, Query, quote_name as quoted};

use super::answer::{Answer, KEPT_MAX};
use super::report::Verdict;
use super::session::{Failure, Outcome, Side, TIMEOUT_ERRORS};
use super::statement::{Clauses, Lexed};

/// The number of rows after a LIMIT that are searched for the end of a group of ties.
const TIES_MAX: usize = 10_000;
const TIES: &str = "have a LIMIT among ties";
const UNKNOWN_TIES: &str = "differ, but have too many rows or ties to tell whether they may";
/// Errors of the source that do not show what it would answer the application: privileges, syntax, missing
/// objects, and the READ ONLY transaction.
const REFUSALS: [u16; 11] = [1044, 1045, 1046, 1049, 1064, 1142, 1143, 1146, 1227, 1356, 1792];
const ROUTINE_DENIED: u16 = 1370;

/// Returns the verdict for a query that has failed on the source.
pub fn source_failure(failure: &Failure, copy_answers: bool) -> Verdict {
    if TIMEOUT_ERRORS.contains(&failure.code) || failure.is_transient {
        Verdict::SetAside("timed out or were interrupted on the source")
    } else if failure.code == ROUTINE_DENIED {
        Verdict::SetAside("call a stored function, for which the source's account needs EXECUTE")
    } else if copy_answers && !REFUSALS.contains(&failure.code) {
        Verdict::Different(format!("error {} only on the source", failure.code), failure.message.clone())
    } else {
        Verdict::SetAside("fail on the source")
    }
}

/// Returns the verdict for a query that the source accepts, and that has failed on the copy.
pub fn copy_failure(failure: &Failure) -> Verdict {
    let kind = match failure.code {
        0 => "connection lost on Rutile".to_owned(),
        code if TIMEOUT_ERRORS.contains(&code) => "time limit exceeded on Rutile".to_owned(),
        code => format!("error {code} on Rutile"),
    };
    Verdict::Different(kind, failure.message.clone())
}

/// Returns the start of a clause that appends sort keys.
fn further_keys(is_ordered: bool) -> &'static str {
    if is_ordered { ", " } else { " ORDER BY " }
}

/// A query and the source's answer, with the means to ask the source about its ties.
pub struct Comparison<'a, 'b> {
    pub source: &'a mut Side<'b>,
    pub lexed: &'a Lexed,
    pub query: &'a Query,
    pub expected: &'a Answer,
}

impl Comparison<'_, '_> {
    pub async fn verdict(&mut self, actual: &Answer) -> Verdict {
        let expected = self.expected;
        let clauses = self.lexed.clauses();
        let is_same_multiset = expected.is_same_multiset(actual);
        let (kind, may_be_ties) = if expected.columns.len() != actual.columns.len() {
            ("different columns", false)
        } else if expected.count != actual.count {
            ("different number of rows", false)
        } else if expected.found_rows != actual.found_rows {
            ("different FOUND_ROWS()", false)
        } else if !is_same_multiset {
            ("different rows", self.query.limit.is_some())
        } else if clauses.is_ordered && !expected.is_same_list(actual) {
            ("different order", true)
        } else {
            return Verdict::Equal;
        };
        if !is_same_multiset && expected.is_anagram(actual) && self.query.any_expr(&mut is_unordered_list) {
            return Verdict::SetAside("aggregate a list without ORDER BY");
        }
        if self.depends_on_nested_ties(&clauses).await {
            return Verdict::SetAside(TIES);
        }
        let fits = if may_be_ties { self.fits(&clauses, actual).await } else { Some(false) };
        match fits {
            Some(true) if is_same_multiset => Verdict::Equal,
            Some(true) => Verdict::SetAside(TIES),
            None => Verdict::SetAside(UNKNOWN_TIES),
            Some(false) => Verdict::Different(kind.to_owned(), String::new()),
        }
    }

    /// Returns whether the source's answer changes with the order of ties before the LIMIT of a subquery.
    async fn depends_on_nested_ties(&mut self, clauses: &Clauses) -> bool {
        for direction in ["ASC", "DESC"] {
            let mut sql = self.lexed.sql.clone();
            for limit in clauses.limits.iter().rev().filter(|limit| limit.is_nested) {
                let key = format!("{}1 {direction} ", further_keys(limit.is_ordered));
                sql = [&sql[..limit.start], key.as_bytes(), &sql[limit.start..]].concat();
            }
            if sql != self.lexed.sql
                && let Ok(answer) = self.source.run(&sql, Some(self.expected), false).await
                && !answer.is_same_multiset(self.expected)
            {
                return true;
            }
        }
        false
    }

    /// Returns whether the source could have given the copy's answer, if that can be determined.
    async fn fits(&mut self, clauses: &Clauses, actual: &Answer) -> Option<bool> {
        let offset = match self.query.limit.as_ref().and_then(|limit| limit.offset.as_ref()) {
            Some(Expr::Literal(Literal::Int(offset), _)) => usize::try_from(*offset).ok()?.min(KEPT_MAX),
            _ => 0,
        };
        let window = (offset + actual.count + TIES_MAX).min(KEPT_MAX);
        for by_bytes in [true, false] {
            let up = match self.sorted(clauses, "ASC", by_bytes, window).await {
                Ok(up) => up,
                // Not every column can be named in an expression.
                Err(failure) if !TIMEOUT_ERRORS.contains(&failure.code) => continue,
                Err(_) => return None,
            };
            let down = self.sorted(clauses, "DESC", by_bytes, window).await.ok()?;
            // If the source's own answer does not fit, these are not its ties.
            let is_valid = self.expected.fits(offset, &up, &down, window) != Some(false);
            return actual.fits(offset, &up, &down, window).filter(|_| is_valid);
        }
        None
    }

    /// Returns the source's first rows with ties sorted by all columns, and then by the bytes of strings.
    async fn sorted(&mut self, clauses: &Clauses, direction: &str, by_bytes: bool, window: usize) -> Outcome {
        let columns: &[Column] = &self.expected.columns;
        let mut keys: Vec<String> =
            (1..=columns.len()).map(|number| format!("{number} {direction}")).collect();
        // 63 is the binary character set.
        for column in columns.iter().filter(|column| by_bytes && column.character_set() != 63) {
            if column.name_ref().is_ascii() {
                keys.push(format!("CAST({} AS BINARY) {direction}", quoted(&column.name_str())));
            }
        }
        let end = clauses.limits.iter().find(|limit| !limit.is_nested).map(|limit| limit.start);
        let tail = format!("{}{} LIMIT {window}", further_keys(clauses.is_ordered), keys.join(", "));
        let sql = [&self.lexed.sql[..end.unwrap_or(self.lexed.sql.len())], tail.as_bytes()].concat();
        self.source.run(&sql, Some(self.expected), false).await
    }
}

fn is_unordered_list(expr: &Expr) -> bool {
    matches!(expr, Expr::Function(call) if call.order_by.is_empty()
        && ["group_concat", "json_arrayagg", "json_objectagg"].iter().any(|name| call.name.eq_ignore_ascii_case(name)))
}
