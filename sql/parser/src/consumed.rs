//! The text that the parser has consumed, for storing and logging it.
//!
//! Other servers run such text later, often with all privileges: a replica from the binary log, and any
//! server from a dump.
//!
//! **Invariant:** every MySQL, MariaDB and Rutile server reads the same tokens from a consumed text, given
//! the same `sql_mode`. It is the original without the [`Markup`] that the lexer has met, so it keeps
//! ordinary comments and hints.

use std::ops::Range;

use crate::lexer::{Lexer, Markup, Tok};
use crate::options::ParseOptions;

/// Returns the consumed text of `sql`, up to its first invalid token.
pub fn consumed_text(sql: &[u8], options: ParseOptions) -> Vec<u8> {
    let mut lexer = Lexer::new(sql, options);
    let mut markup = Vec::new();
    loop {
        let token = lexer.next_token_with(|found| markup.push(found));
        if matches!(token.kind, Tok::Eof | Tok::Error) {
            return without_markup(sql, 0..token.start, &markup);
        }
    }
}

/// Returns a part of `sql` without its `markup`, which is in order. The part must not begin or end within a
/// comment that the lexer has skipped.
pub(crate) fn without_markup(sql: &[u8], part: Range<usize>, markup: &[Markup]) -> Vec<u8> {
    let first = markup.partition_point(|markup| markup.span.start < part.start);
    let mut text = Vec::with_capacity(part.len());
    let mut copied = part.start;
    for Markup { span, .. } in markup[first..].iter().take_while(|markup| markup.span.start < part.end) {
        text.extend_from_slice(&sql[copied..span.start]);
        copied = span.end;
        separate_minus_signs(&mut text);
        let is_solid = |byte: &u8| !byte.is_ascii_whitespace();
        if text.last().is_some_and(is_solid) && sql[copied..part.end].first().is_some_and(is_solid) {
            text.push(b' ');
        }
    }
    text.extend_from_slice(&sql[copied..part.end]);
    text
}

/// Separates the minus signs at the end of `text`. With a space after them, two would begin a comment.
pub(crate) fn separate_minus_signs(text: &mut Vec<u8>) {
    let further = text.iter().rev().take_while(|byte| **byte == b'-').count().saturating_sub(1);
    text.truncate(text.len() - further);
    text.extend(b" -".repeat(further));
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) const PIECES: [&str; 22] = [
        "a",
        "1",
        ".5",
        "-",
        "*",
        "/",
        " ",
        "\n",
        "\0",
        "'",
        "\\",
        "\"",
        "#",
        "/*",
        "*/",
        "/*+",
        "/*!",
        "/*!50000",
        "/*!90000",
        "/*M!",
        "/*T![ttl]",
        "/*T![other]",
    ];

    /// Returns the kinds and the texts of the tokens, or `None` if one is invalid.
    fn tokens(sql: &[u8], options: ParseOptions) -> Option<Vec<(Tok, &[u8])>> {
        let mut lexer = Lexer::new(sql, options);
        let mut tokens = Vec::new();
        loop {
            let token = lexer.next_token();
            match token.kind {
                Tok::Eof => return Some(tokens),
                Tok::Error => return None,
                kind => tokens.push((kind, &sql[token.start..token.end])),
            }
        }
    }

    #[test]
    fn ordinary_comments_and_hints_stay() {
        let sql =
            b"/* marker */ SELECT /*+ BKA(t) */ /*!50000 1 */, 2 /*!99999 /* */ , 3 */ /*M! , 4 */ -- end\n";
        let text = consumed_text(sql, ParseOptions::default());
        assert_eq!(String::from_utf8_lossy(&text), "/* marker */ SELECT /*+ BKA(t) */  1 , 2   -- end\n");
    }

    #[test]
    fn comments_that_mislead_the_client_are_removed() {
        for comment in
            ["/*+ ' */", "/*+ ;; */", r"/*+ \! ls */", "/*+ # */", "/* /*! */", "/* /*/", "--\x01 ;;\n"]
        {
            assert_eq!(consumed_text(format!("DO{comment}1").as_bytes(), ParseOptions::default()), b"DO 1");
        }
        assert_eq!(consumed_text("1--\u{a0}".as_bytes(), ParseOptions::default()), "1- - \u{a0}".as_bytes());
    }

    #[test]
    fn text_of_mysql_is_read_as_its_version_has_read_it() {
        let sql = b"a /*!50000 b*/ /*!80000 c*/ /*!90000 d*/ /*T![ttl] e*/";
        for (version, expected) in [(0, "a b c e"), (50_720, "a b"), (90_700, "a b c d")] {
            let text = consumed_text(sql, ParseOptions::default().with_source_version(version));
            assert_eq!(
                String::from_utf8_lossy(&text).split_whitespace().collect::<Vec<_>>().join(" "),
                expected
            );
        }
    }

    #[test]
    fn every_server_reads_the_same_tokens() {
        let mut state = 1_u64;
        let mut below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % bound
        };
        let mut with_markup = 0;
        for _ in 0..300_000 {
            let sql: String = (0..3 + below(7)).map(|_| PIECES[below(PIECES.len())]).collect();
            let options = ParseOptions {
                ansi_quotes: below(2) == 0,
                no_backslash_escapes: below(2) == 0,
                ..ParseOptions::default()
            };
            let Some(expected) = tokens(sql.as_bytes(), options) else { continue };
            let text = consumed_text(sql.as_bytes(), options);
            with_markup += usize::from(text != sql.as_bytes());
            for version in [0, 1, 999_999] {
                let actual = tokens(&text, options.with_source_version(version));
                assert_eq!(actual.as_ref(), Some(&expected), "{sql:?} on version {version}");
            }
            assert_eq!(consumed_text(&text, options), text, "{sql:?} keeps markup");
        }
        assert!(with_markup > 1000, "only {with_markup} texts had markup");
    }
}
