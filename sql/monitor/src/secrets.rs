//! Redaction of passwords and credentials in SQL text.

use std::borrow::Cow;

use rutile_parser::ParseOptions;
use rutile_parser::lexer::{Lexer, Tok};

const SECRET: &[u8] = b"'<secret>'";

/// Returns whether `text` contains `word`, ignoring case.
fn contains_ignore_case(text: &[u8], word: &[u8]) -> bool {
    let (lower, upper) = (word[0].to_ascii_lowercase(), word[0].to_ascii_uppercase());
    memchr::memchr2_iter(lower, upper, text)
        .any(|at| text.get(at..at + word.len()).is_some_and(|candidate| candidate.eq_ignore_ascii_case(word)))
}

/// Returns whether a string literal, with its quotes, may be a statement that sets a password.
fn holds_secret_statement(literal: &[u8]) -> bool {
    let text = literal[1..].trim_ascii_start();
    let starts_with =
        |verb: &&str| text.get(..verb.len()).is_some_and(|start| start.eq_ignore_ascii_case(verb.as_bytes()));
    contains_ignore_case(text, b"identified")
        || contains_ignore_case(text, b"password") && ["SET", "CHANGE", "START", "/*"].iter().any(starts_with)
}

/// Replaces passwords with `'<secret>'`: strings after IDENTIFIED, and after PASSWORD in statements on
/// accounts or servers. The text need not parse. A string literal that itself contains such a statement is
/// redacted entirely.
pub fn redact(text: &[u8]) -> Cow<'_, [u8]> {
    if !contains_ignore_case(text, b"identified")
        && !contains_ignore_case(text, b"password")
        && !contains_ignore_case(text, b"://")
    {
        return Cow::Borrowed(text);
    }
    let mut lexer = Lexer::new(text, ParseOptions::default());
    let (mut out, mut copied) = (Vec::with_capacity(text.len()), 0);
    // Whether the statement is DML or a query, in which `password` may be a column name.
    let mut is_dml = None;
    let mut identified = false;
    let mut expects_secret = false;
    // `SET PASSWORD FOR user = …`
    let mut names_user = false;
    loop {
        let token = lexer.next_token();
        let word = &text[token.start..token.end];
        let is = |names: &[&str]| names.iter().any(|name| name.as_bytes().eq_ignore_ascii_case(word));
        match token.kind {
            Tok::Eof => break,
            Tok::Word => {
                let dml_keywords =
                    ["SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", "TABLE", "VALUES", "CALL"];
                let is_row_statement = *is_dml.get_or_insert_with(|| is(&dml_keywords));
                identified |= is(&["IDENTIFIED"]);
                names_user |= expects_secret && is(&["FOR"]);
                expects_secret = !is_row_statement && contains_ignore_case(word, b"password")
                    || identified && is(&["BY", "AS", "REPLACE"])
                    || (expects_secret || names_user) && is(&["TO", "REPLACE"]);
            }
            // `Tok::Error` is the remainder of a text that ends inside a string.
            Tok::Str | Tok::Error if expects_secret || holds_secret_statement(word) => {
                out.extend_from_slice(&text[copied..token.start]);
                out.extend_from_slice(SECRET);
                copied = token.end;
            }
            // Credentials in the user information and the query string of a storage URL.
            Tok::Str | Tok::Error if is_dml == Some(false) && contains_ignore_case(word, b"://") => {
                let authority = memchr::memmem::find(word, b"://").map_or(0, |at| at + 3);
                let query_start = memchr::memchr(b'?', word).filter(|at| *at >= authority);
                if let Some(length) =
                    memchr::memrchr(b'@', &word[authority..query_start.unwrap_or(word.len())])
                {
                    out.extend_from_slice(&text[copied..token.start + authority]);
                    out.extend_from_slice(&SECRET[1..SECRET.len() - 1]);
                    copied = token.start + authority + length;
                }
                if let Some(query_start) = query_start {
                    out.extend_from_slice(&text[copied..=token.start + query_start]);
                    out.extend_from_slice(&SECRET[1..]);
                    copied = token.end;
                }
            }
            Tok::Eq => expects_secret |= names_user,
            Tok::Comma => expects_secret = false,
            Tok::Semicolon => (is_dml, identified, expects_secret, names_user) = (None, false, false, false),
            _ => {}
        }
        if token.kind == Tok::Error {
            break;
        }
    }
    out.extend_from_slice(&text[copied..]);
    Cow::Owned(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_passwords_are_redacted() {
        let cases = [
            ("CREATE USER a@'h' IDENTIFIED BY 'pw'", "CREATE USER a@'h' IDENTIFIED BY '<secret>'"),
            (
                "alter user a identified with mysql_native_password as '*hash' comment 'c'",
                "alter user a identified with mysql_native_password as '<secret>' comment 'c'",
            ),
            (
                "ALTER USER a IDENTIFIED BY 'new' REPLACE 'old', b IDENTIFIED BY \"x\"",
                "ALTER USER a IDENTIFIED BY '<secret>' REPLACE '<secret>', b IDENTIFIED BY '<secret>'",
            ),
            ("SET PASSWORD = 'pw'", "SET PASSWORD = '<secret>'"),
            ("SET PASSWORD FOR 'a' = 'pw'", "SET PASSWORD FOR 'a' = '<secret>'"),
            ("SET PASSWORD FOR 'a' TO 'pw'", "SET PASSWORD FOR 'a' TO '<secret>'"),
            (
                "SET PASSWORD FOR 'a'@'h' = PASSWORD('pw') REPLACE 'old'",
                "SET PASSWORD FOR 'a'@'h' = PASSWORD('<secret>') REPLACE '<secret>'",
            ),
            ("PREPARE s FROM 'create user a identified by \"pw\"'", "PREPARE s FROM '<secret>'"),
            ("PREPARE s FROM 'set password = ''pw'''", "PREPARE s FROM '<secret>'"),
            ("SELECT CONCAT('SET PASSWORD = ''pw''') INTO @s", "SELECT CONCAT('<secret>') INTO @s"),
            (
                "BACKUP DATABASE d TO 's3://me:pw@b/p?key=k'",
                "BACKUP DATABASE d TO 's3://<secret>@b/p?<secret>'",
            ),
            ("CREATE USER a IDENTIFIED BY 'broken", "CREATE USER a IDENTIFIED BY '<secret>'"),
            ("UPDATE u SET password = 'x' WHERE a = 'b'", "UPDATE u SET password = 'x' WHERE a = 'b'"),
            (
                "CHANGE REPLICATION SOURCE TO SOURCE_PASSWORD = 'pw', SOURCE_HOST = 'h'",
                "CHANGE REPLICATION SOURCE TO SOURCE_PASSWORD = '<secret>', SOURCE_HOST = 'h'",
            ),
        ];
        for (text, expected) in cases {
            assert_eq!(String::from_utf8_lossy(&redact(text.as_bytes())), expected);
        }
    }
}
