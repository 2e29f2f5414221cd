//! Parameterizes SQL text for the non-prepared plan cache, so that statements that differ only in literals
//! share one form.
//!
//! [`parameterize`] replaces with `?` the literals that are plain values: those compared in a WHERE clause,
//! assigned or added by UPDATE, or listed by INSERT. No other literal is replaced. One in the select list
//! determines the column name, one in LIMIT or ORDER BY has a special meaning, and one next to an operator, a
//! type or a character set introducer is part of that construct.

use rutile_expr::types::{Datum, Decimal};

use crate::lexer::{Lexer, Tok, Token};
use crate::options::ParseOptions;

/// SQL text whose literals have been replaced by parameters.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct ParameterizedSql {
    /// The text with `?` markers.
    pub text: Vec<u8>,
    /// The extracted values: integers, strings, and decimals that are assigned or inserted.
    pub values: Vec<Datum>,
}

/// Maximum number of literals. Statements with more are rarely repeated.
const VALUES_MAX: usize = 64;
/// Maximum length of a decimal literal. Longer ones may be truncated with a warning.
const DECIMAL_CHARS_MAX: usize = 30;
/// Maximum length of a statement to parameterize.
const TEXT_BYTES_MAX: usize = 4096;

/// Keywords after which no more literals are parameterized.
const STOP_KEYWORDS: &[&[u8]] = &[
    b"GROUP",
    b"HAVING",
    b"ORDER",
    b"LIMIT",
    b"UNION",
    b"EXCEPT",
    b"INTERSECT",
    b"WINDOW",
    b"INTO",
    b"FOR",
    b"LOCK",
    b"SELECT",
    b"CASE",
    b"MATCH",
    b"ON",
    b"AS",
];

/// The clause being scanned, which determines the literals to parameterize.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ScannedClause {
    /// No literals are parameterized.
    Verbatim,
    /// `SET column = value`
    Set,
    /// `VALUES (value, …), …`
    Values,
    /// `WHERE expr = value`
    Where,
}

struct Parameterizer<'a> {
    sql: &'a [u8],
    clause: ScannedClause,
    is_insert: bool,
    depth: usize,
    /// Parenthesis depth of the enclosing `IN (…)` list.
    in_list_depth: Option<usize>,
    /// A BETWEEN is waiting for its AND.
    in_between: bool,
    /// The last token was the AND of a BETWEEN.
    after_between_and: bool,
    /// The last token was IN.
    after_in: bool,
    previous: Tok,
    out: ParameterizedSql,
    /// Offset up to which the text has been copied to the output.
    copied: usize,
}

/// Replaces eligible literals with parameters. Returns `None` if there are none, or if the text is another
/// kind of statement, has several statements or already has parameters.
pub fn parameterize(sql: &[u8], options: ParseOptions) -> Option<ParameterizedSql> {
    if sql.len() > TEXT_BYTES_MAX || memchr::memmem::find(sql, b"/*").is_some() {
        return None;
    }
    let mut lexer = Lexer::new(sql, options.ansi_quotes, !options.no_backslash_escapes);
    let mut token = lexer.next_token();
    let keywords: [&[u8]; 4] = [b"SELECT", b"UPDATE", b"DELETE", b"INSERT"];
    let keyword_index = keywords.iter().position(|verb| is_word(sql, token, verb))?;
    let mut scan = Parameterizer {
        sql,
        clause: ScannedClause::Verbatim,
        is_insert: keyword_index == 3,
        depth: 0,
        in_list_depth: None,
        in_between: false,
        after_between_and: false,
        after_in: false,
        previous: Tok::Word,
        out: ParameterizedSql { text: Vec::with_capacity(sql.len()), values: Vec::new() },
        copied: 0,
    };
    token = lexer.next_token();
    let mut ended = false;
    while !ended {
        let next = lexer.next_token();
        match token.kind {
            Tok::Eof => break,
            Tok::Semicolon if next.kind == Tok::Eof => break,
            Tok::Semicolon | Tok::Error | Tok::Param => return None,
            Tok::Int | Tok::Decimal | Tok::Str if scan.is_value(token.kind, next) => {
                let escapes = !options.no_backslash_escapes;
                if let Some(value) = literal_value(token.kind, &sql[token.start..token.end], escapes) {
                    scan.replace(token, value)?;
                }
            }
            _ => {}
        }
        ended = scan.advance(token);
        token = next;
    }
    if scan.out.values.is_empty() {
        return None;
    }
    scan.out.text.extend_from_slice(&sql[scan.copied..]);
    Some(scan.out)
}

fn is_word(sql: &[u8], token: Token, word: &[u8]) -> bool {
    token.kind == Tok::Word && sql[token.start..token.end].eq_ignore_ascii_case(word)
}

impl Parameterizer<'_> {
    /// Returns true if the current literal, followed by `next`, can be parameterized.
    fn is_value(&self, kind: Tok, next: Token) -> bool {
        let word = |word: &[u8]| is_word(self.sql, next, word);
        let ends_value = match next.kind {
            Tok::Eof | Tok::Semicolon | Tok::RParen | Tok::Comma => true,
            Tok::Word => {
                word(b"AND") || word(b"OR") || word(b"WHERE") || STOP_KEYWORDS.iter().any(|end| word(end))
            }
            _ => false,
        };
        let is_list_item =
            self.in_list_depth == Some(self.depth) && matches!(self.previous, Tok::LParen | Tok::Comma);
        ends_value
            && match self.clause {
                ScannedClause::Verbatim => false,
                ScannedClause::Set => {
                    let is_added = matches!(self.previous, Tok::Plus | Tok::Minus) && kind != Tok::Str;
                    self.depth == 0 && (self.previous == Tok::Eq || is_added)
                }
                // A decimal is converted to the type of the other operand at plan time, so it must stay a
                // literal.
                ScannedClause::Where if kind == Tok::Decimal => false,
                ScannedClause::Values => self.depth == 1 && matches!(self.previous, Tok::LParen | Tok::Comma),
                ScannedClause::Where => {
                    let compared = matches!(
                        self.previous,
                        Tok::Eq | Tok::NullSafeEq | Tok::Ne | Tok::Lt | Tok::Le | Tok::Gt | Tok::Ge
                    );
                    compared
                        || is_list_item
                        || self.after_between_and
                        || (self.in_between && self.previous == Tok::Word && word(b"AND"))
                }
            }
    }

    fn replace(&mut self, token: Token, value: Datum) -> Option<()> {
        if self.out.values.len() == VALUES_MAX {
            return None;
        }
        self.out.text.extend_from_slice(&self.sql[self.copied..token.start]);
        self.out.text.push(b'?');
        self.copied = token.end;
        self.out.values.push(value);
        Some(())
    }

    /// Advances past a token. Returns true if no later literal can be parameterized.
    fn advance(&mut self, token: Token) -> bool {
        let (mut after_between_and, mut after_in) = (false, false);
        match token.kind {
            Tok::LParen => {
                self.depth += 1;
                if self.after_in {
                    self.in_list_depth = Some(self.depth);
                }
            }
            Tok::RParen => {
                if self.in_list_depth == Some(self.depth) {
                    self.in_list_depth = None;
                }
                self.depth = self.depth.saturating_sub(1);
            }
            Tok::Word => {
                let word = |word: &[u8]| is_word(self.sql, token, word);
                let in_clause = self.clause != ScannedClause::Verbatim;
                if self.depth == 0 && word(b"WHERE") {
                    self.clause = ScannedClause::Where;
                } else if self.depth == 0 && word(b"SET") && !in_clause {
                    self.clause = ScannedClause::Set;
                } else if self.depth == 0
                    && self.is_insert
                    && !in_clause
                    && (word(b"VALUES") || word(b"VALUE"))
                {
                    self.clause = ScannedClause::Values;
                } else if in_clause && STOP_KEYWORDS.iter().any(|end| word(end)) {
                    return true;
                } else if word(b"BETWEEN") {
                    self.in_between = true;
                } else if word(b"AND") {
                    after_between_and = std::mem::take(&mut self.in_between);
                } else if word(b"IN") {
                    after_in = true;
                }
            }
            _ => {}
        }
        (self.after_between_and, self.after_in, self.previous) = (after_between_and, after_in, token.kind);
        false
    }
}

/// Returns the value of a simple literal: a 64-bit integer, a decimal, or a UTF-8 string without escapes.
fn literal_value(kind: Tok, text: &[u8], escapes: bool) -> Option<Datum> {
    let text = std::str::from_utf8(text).ok()?;
    if kind == Tok::Int {
        return text.parse().ok().map(Datum::Int);
    }
    if kind == Tok::Decimal {
        return Decimal::parse(text).filter(|_| text.len() <= DECIMAL_CHARS_MAX).map(Datum::Decimal);
    }
    let quote = text.chars().next()?;
    let inner = text.strip_prefix(quote)?.strip_suffix(quote)?;
    let plain = !(inner.contains(quote) || escapes && inner.contains('\\'));
    plain.then(|| Datum::String(inner.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalize(sql: &str) -> Option<(String, Vec<String>)> {
        let parameterized = parameterize(sql.as_bytes(), ParseOptions::default())?;
        let values = parameterized.values.iter().map(|value| match value {
            Datum::Int(number) => number.to_string(),
            Datum::Decimal(number) => number.to_string(),
            other => format!("{:?}", other.as_str().unwrap_or_default()),
        });
        Some((String::from_utf8(parameterized.text).expect("UTF-8"), values.collect()))
    }

    fn assert_parameterized(sql: &str, text: &str, values: &[&str]) {
        let (actual_text, actual_values) = normalize(sql).unwrap_or_else(|| panic!("no parameters in {sql}"));
        assert_eq!(actual_text, text);
        assert_eq!(actual_values, values, "{sql}");
    }

    #[test]
    fn compared_and_assigned_literals_become_parameters() {
        assert_parameterized("SELECT c FROM t WHERE id=5043", "SELECT c FROM t WHERE id=?", &["5043"]);
        assert_parameterized(
            "select 'x', 1 from t where a >= 7 and b in (1, 'y') or c between 'k' and 9 limit 10",
            "select 'x', 1 from t where a >= ? and b in (?, ?) or c between ? and ? limit 10",
            &["7", "1", "\"y\"", "\"k\"", "9"],
        );
        assert_parameterized(
            "DELETE FROM t WHERE (a = 1) ORDER BY 1;",
            "DELETE FROM t WHERE (a = ?) ORDER BY 1;",
            &["1"],
        );
        assert_parameterized(
            "UPDATE t SET a = a + 1.50, b = b * 2, c = 'z' WHERE id = 4",
            "UPDATE t SET a = a + ?, b = b * 2, c = ? WHERE id = ?",
            &["1.50", "\"z\"", "4"],
        );
        assert_parameterized(
            "INSERT INTO t (a, b) VALUES (1, 'x'), (2 + 1, NULL)",
            "INSERT INTO t (a, b) VALUES (?, ?), (2 + 1, NULL)",
            &["1", "\"x\""],
        );
    }

    #[test]
    fn context_dependent_literals_are_not_replaced() {
        for sql in [
            "SELECT 1",
            "SELECT a = 1 FROM t",
            "SELECT (SELECT b FROM t WHERE a = 1) FROM u",
            "SELECT a FROM t WHERE a = -1",
            "SELECT a FROM t WHERE a = 1 + b",
            "SELECT a FROM t WHERE d = DATE '2020-01-01'",
            "SELECT a FROM t WHERE a = _latin1'x'",
            "SELECT a FROM t WHERE a = 'x' COLLATE utf8mb4_bin",
            "SELECT a FROM t WHERE a = 'x' 'y'",
            "SELECT a FROM t WHERE a = 'it''s'",
            "SELECT a FROM t WHERE a = 'a\\nb'",
            "SELECT a FROM t WHERE a LIKE 'x%'",
            "SELECT a FROM t WHERE a > 1.5 AND b = 99999999999999999999",
            "SELECT a FROM t WHERE (a, b) = (1, 2)",
            "SELECT a FROM t WHERE (a, b) IN ((1, 2), (3, 4))",
            "SELECT a FROM t GROUP BY a HAVING a = 1",
            "SELECT a FROM t WHERE a IN (SELECT b FROM u WHERE c = 1)",
            "SELECT a FROM t ORDER BY 1 LIMIT 5",
            "INSERT INTO t SELECT 1",
        ] {
            assert_eq!(normalize(sql), None, "{sql}");
        }
    }

    #[test]
    fn ineligible_statements_are_not_parameterized() {
        for sql in [
            "SELECT a FROM t WHERE a = 1; SELECT 2",
            "SELECT /*+ NO_INDEX */ a FROM t WHERE a = 1",
            "SELECT a FROM t WHERE a = ?",
            "SET x = 1",
        ] {
            assert_eq!(normalize(sql), None, "{sql}");
        }
        let ansi = ParseOptions { ansi_quotes: true, ..ParseOptions::default() };
        assert_eq!(parameterize(b"SELECT a FROM t WHERE a = \"b\"", ansi), None);
        let plain = ParseOptions { no_backslash_escapes: true, ..ParseOptions::default() };
        let parameterized =
            parameterize(b"SELECT a FROM t WHERE a = 'b\\n'", plain).expect("statement has a parameter");
        assert_eq!(parameterized.values, [Datum::String("b\\n".to_owned())]);
    }
}
