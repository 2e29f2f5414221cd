//! Copies hints from one statement to another that differs only in its literals and hints, as plan bindings
//! require.
//!
//! The hints are `/*+ … */`, `USE | FORCE | IGNORE INDEX (…)` and `SELECT STRAIGHT_JOIN`.

use std::ops::Range;

use crate::lexer::{Lexer, Tok, Token};
use crate::options::ParseOptions;

/// A hint's byte range and the number of words that precede it. Statements that differ only in literals have
/// the same words.
struct HintSpan {
    preceding_words: usize,
    range: Range<usize>,
}

struct HintScan<'a> {
    sql: &'a [u8],
    hints: Vec<HintSpan>,
    /// End offset of each word that is not part of a hint.
    word_ends: Vec<usize>,
}

impl HintScan<'_> {
    fn is(&self, token: Token, words: &[&str]) -> bool {
        let text = &self.sql[token.start..token.end];
        token.kind == Tok::Word && words.iter().any(|word| word.as_bytes().eq_ignore_ascii_case(text))
    }
}

fn scan(sql: &[u8], options: ParseOptions) -> HintScan<'_> {
    let mut lexer = Lexer::new(sql, options);
    let mut scan = HintScan { sql, hints: Vec::new(), word_ends: Vec::new() };
    let mut token = lexer.next_token();
    let mut after_select = false;
    while !matches!(token.kind, Tok::Eof | Tok::Error | Tok::Semicolon) {
        let mut next = lexer.next_token();
        let words = scan.word_ends.len();
        if scan.is(token, &["USE", "FORCE", "IGNORE"]) && scan.is(next, &["INDEX", "KEY"]) {
            while !matches!(next.kind, Tok::RParen | Tok::Eof | Tok::Error) {
                next = lexer.next_token();
            }
            scan.hints.push(HintSpan { preceding_words: words, range: token.start..next.end });
            token = lexer.next_token();
            continue;
        }
        if after_select && scan.is(token, &["STRAIGHT_JOIN"]) {
            scan.hints.push(HintSpan { preceding_words: words, range: token.start..token.end });
            (token, after_select) = (next, false);
            continue;
        }
        after_select = scan.is(token, &["SELECT"]);
        // NULL, TRUE and FALSE are literals, so they do not count as words.
        if matches!(token.kind, Tok::Word | Tok::QuotedIdent) && !scan.is(token, &["NULL", "TRUE", "FALSE"]) {
            scan.word_ends.push(token.end);
            let between = &sql[token.end..next.start.max(token.end)];
            let begin = memchr::memmem::find(between, b"/*+");
            let end = begin
                .and_then(|begin| memchr::memmem::find(&between[begin..], b"*/").map(|end| begin + end + 2));
            if let (Some(begin), Some(end)) = (begin, end) {
                let range = token.end + begin..token.end + end;
                scan.hints.push(HintSpan { preceding_words: words + 1, range });
            }
        }
        token = next;
    }
    scan
}

/// Returns the text with its hints removed.
pub fn without_hints(sql: &[u8], options: ParseOptions) -> Vec<u8> {
    let mut out = Vec::with_capacity(sql.len());
    let mut copied = 0;
    for hint in scan(sql, options).hints {
        out.extend_from_slice(&sql[copied..hint.range.start]);
        copied = hint.range.end;
    }
    out.extend_from_slice(&sql[copied..]);
    out
}

/// Returns `sql` with its own hints replaced by those of `hinted`.
pub fn with_hints_of(hinted: &[u8], sql: &[u8], options: ParseOptions) -> Vec<u8> {
    let plain = without_hints(sql, options);
    let ends = scan(&plain, options).word_ends;
    let mut out = Vec::with_capacity(plain.len() + 64);
    let mut copied = 0;
    for hint in scan(hinted, options).hints {
        let offset =
            hint.preceding_words.checked_sub(1).and_then(|word| ends.get(word).copied()).unwrap_or(copied);
        out.extend_from_slice(&plain[copied..offset]);
        out.push(b' ');
        out.extend_from_slice(&hinted[hint.range]);
        out.push(b' ');
        copied = offset;
    }
    out.extend_from_slice(&plain[copied..]);
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hints_transfer_between_statements() {
        let options = ParseOptions::default();
        let cases = [
            (
                "select /*+ hash_join(t) */ * from t use index (b, c) join u on t.a = u.a where t.b in (1, null)",
                "SELECT * FROM t JOIN u ON t.a = u.a WHERE t.b IN (7, 8, 9, null, 3)",
                "SELECT /*+ hash_join(t) */  * FROM t use index (b, c)  JOIN u ON t.a = u.a WHERE t.b IN (7, 8, 9, null, 3)",
            ),
            (
                "select straight_join a from `t` as x force index for order by (i), u where a = 1",
                "select /*+ no_index(t) */ a from `t` as x ignore key (k), u where a = ?",
                "select straight_join   a from `t` as x force index for order by (i)  , u where a = ?",
            ),
            ("select a from t", "select a from t use index (b)", "select a from t "),
        ];
        for (hinted, sql, expected) in cases {
            let rewritten = with_hints_of(hinted.as_bytes(), sql.as_bytes(), options);
            assert_eq!(String::from_utf8_lossy(&rewritten), expected);
        }
    }
}
