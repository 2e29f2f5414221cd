//! Copies hints from one statement to another that differs only in its literals and hints, as plan bindings
//! require.
//!
//! The hints are `/*+ … */`, `USE | FORCE | IGNORE INDEX (…)` and `SELECT STRAIGHT_JOIN`.

use super::editor::TokenEditor;
use crate::Digest;
use crate::lexer::Tok;
use crate::options::ParseOptions;

/// A word that is not part of a hint. Statements that differ only in literals have the same words.
struct Word {
    position: usize,
    /// The hints between this word and the next, each after a space.
    hints: String,
}

/// Removes the hints of a statement, and returns them with its words.
fn take_hints(sql: &mut TokenEditor) -> Vec<Word> {
    let mut words: Vec<Word> = Vec::new();
    let mut at = 0;
    while !matches!(sql.kind(at), Tok::Eof | Tok::Semicolon) {
        if let Some(end) = hint_end(sql, at)
            && let Some(word) = words.last_mut()
        {
            word.hints.extend([" ", &sql.text(at..end)]);
            sql.remove(at..end);
            at = end;
            continue;
        }
        // NULL, TRUE and FALSE are literals, so they do not count as words.
        if matches!(sql.kind(at), Tok::Word | Tok::QuotedIdent) && !sql.is_any(at, &["NULL", "TRUE", "FALSE"])
        {
            let comment = sql.hint(at).map(|comment| format!(" {}", String::from_utf8_lossy(comment)));
            if comment.is_some() {
                sql.remove_hint(at);
            }
            words.push(Word { position: at, hints: comment.unwrap_or_default() });
        }
        at += 1;
    }
    words
}

/// Matches a hint that consists of tokens, and returns the position after it.
fn hint_end(sql: &TokenEditor, at: usize) -> Option<usize> {
    if sql.is_any(at, &["USE", "FORCE", "IGNORE"]) && sql.is_any(at + 1, &["INDEX", "KEY"]) {
        let closing = (at..sql.end()).find(|&next| sql.has_kind(next, Tok::RParen));
        return Some(closing.map_or(sql.end(), |closing| closing + 1));
    }
    (at > 0 && sql.are(at - 1, &["SELECT", "STRAIGHT_JOIN"])).then_some(at + 1)
}

/// Returns the text with its hints removed.
pub fn without_hints(sql: &[u8], options: ParseOptions) -> Vec<u8> {
    with_hints_of(b"", sql, options)
}

/// Returns the digest used to match bindings: the digest of the statement without its hints.
pub fn plain_digest(sql: impl AsRef<[u8]>, options: ParseOptions) -> [u8; 32] {
    Digest::new(&without_hints(sql.as_ref(), options), options).hash()
}

/// Returns `sql` with its own hints replaced by those of `hinted`.
pub fn with_hints_of(hinted: &[u8], sql: &[u8], options: ParseOptions) -> Vec<u8> {
    let mut sql = TokenEditor::new(sql, options);
    let models = take_hints(&mut TokenEditor::new(hinted, options));
    for (word, model) in take_hints(&mut sql).iter().zip(models) {
        if !model.hints.is_empty() {
            sql.append(word.position, &model.hints);
        }
    }
    sql.statement()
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
                "SELECT /*+ hash_join(t) */ * FROM t use index (b, c) JOIN u ON t.a = u.a WHERE t.b IN (7, 8, 9, null, 3)",
            ),
            (
                "select straight_join a from `t` as x force index for order by (i), u where a = 1",
                "select /*+ no_index(t) */ a from `t` as x ignore key (k), u where a = ?",
                "select straight_join a from `t` as x force index for order by (i), u where a = ?",
            ),
            ("select a from t", "select a from t use index (b)", "select a from t"),
        ];
        for (hinted, sql, expected) in cases {
            let rewritten = with_hints_of(hinted.as_bytes(), sql.as_bytes(), options);
            assert_eq!(String::from_utf8_lossy(&rewritten), expected);
        }
    }
}
