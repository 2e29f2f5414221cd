//! The tags that applications add to a statement in a comment, as in `SELECT 1 /*route='%2F',user='7'*/`.
//!
//! Source: the sqlcommenter specification.

use memchr::memmem;

use crate::lexer::{Lexer, Tok};
use crate::options::ParseOptions;

/// Returns the value of the first tag with this key in the comments of `sql`, still URL-encoded. Text inside
/// a literal or a quoted name is never taken for a tag.
pub fn find<'a>(sql: &'a [u8], options: ParseOptions, key: &str) -> Option<&'a [u8]> {
    // Most statements need no lexer.
    memmem::find(sql, key.as_bytes())?;
    let mut lexer = Lexer::new(sql, options);
    let mut previous_end = 0;
    loop {
        let token = lexer.next_token();
        if token.kind == Tok::Error {
            return None;
        }
        let value = find_in_comments(&sql[previous_end..token.start], key);
        if value.is_some() || token.kind == Tok::Eof {
            return value;
        }
        previous_end = token.end;
    }
}

/// Searches the text between two tokens.
fn find_in_comments<'a>(gap: &'a [u8], key: &str) -> Option<&'a [u8]> {
    if gap.len() < key.len() {
        return None;
    }
    memmem::find_iter(gap, key.as_bytes()).find_map(|start| {
        gap[..start].last().filter(|byte| matches!(byte, b'*' | b',') || byte.is_ascii_whitespace())?;
        let value = gap[start + key.len()..].strip_prefix(b"='")?;
        Some(&value[..memchr::memchr(b'\'', value)?])
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(sql: &str) -> Option<&[u8]> {
        find(sql.as_bytes(), ParseOptions::default(), "parent")
    }

    #[test]
    fn tag_is_found_in_any_comment() {
        for sql in [
            "SELECT 1 /*parent='p'*/",
            "SELECT 1; /*action='a',parent='p',state='s'*/",
            "/* parent='p' */ SELECT 1",
            "SELECT /*grandparent='g',parent='p'*/ 'parent' /*parent='q'*/",
            "SELECT 1 -- parent='p'",
        ] {
            assert_eq!(tag(sql), Some(&b"p"[..]), "{sql}");
        }
    }

    #[test]
    fn other_text_is_not_a_tag() {
        for sql in [
            "SELECT 1",
            "SELECT 1 FROM t WHERE parent='p'",
            "SELECT \"/*parent='p'*/\"",
            "SELECT `/*parent='p'*/`",
            "SELECT 1 /*!80000 , parent='p' */",
            "SELECT 1 /*parent='p*/",
            "SELECT 1 /*parent=p*/",
            "SELECT 1 /*parent='p'",
        ] {
            assert_eq!(tag(sql), None, "{sql}");
        }
    }
}
