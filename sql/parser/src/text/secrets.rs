//! Redaction of passwords, hashes and credentials in the statements that are logged or shown to other
//! sessions.
//!
//! The grammar marks the literals that are secret. It does so when a text is about to be shown, with the
//! options of the parse that ran it, so that other statements pay nothing. Any part of a text that does not
//! parse may be a secret, so only the start of its digest is shown.
//!
//! No grammar can tell that a value will become dynamic SQL. As a precaution, a string that looks like a part
//! of a statement with a secret is hidden too.

use std::borrow::Cow;

use super::digest::Digest;
use super::editor::TokenEditor;
use crate::ast::BodyKind;
use crate::consumed::without_markup;
use crate::grammar::cursor::{Parser, Secret, Secrets};
use crate::lexer::{Lexer, MarkupKind, Tok, is_ident_byte, tokenize, unescape};
use crate::options::ParseOptions;

const PLACEHOLDER: &str = "'<secret>'";
/// A longer statement is shown as its digest. This bounds the time and the memory of a redaction.
const TOKENS_MAX: usize = 32 << 10;
/// The first tokens of the statements whose grammar has no secrets, and which are therefore not parsed again.
const PLAIN_STARTS: [&str; 11] =
    ["SELECT", "INSERT", "UPDATE", "DELETE", "REPLACE", "WITH", "TABLE", "VALUES", "CALL", "DO", "("];
/// One of these precedes every secret.
const MARKERS: [&str; 3] = ["identified", "password", "://"];

/// Returns a statement, or the body of an event, without its secrets. `options` are those with which it was
/// parsed.
pub fn redact(sql: &[u8], options: ParseOptions) -> Cow<'_, [u8]> {
    redact_start(sql, options, usize::MAX)
}

/// Returns the first `bytes_max` bytes of a [redacted](redact) text. The rest of a query or of DML is not
/// even read.
pub fn redact_start(sql: &[u8], options: ParseOptions, bytes_max: usize) -> Cow<'_, [u8]> {
    let first = Lexer::new(sql, options).next_token();
    let first = &sql[first.start..first.end];
    let mut text = if PLAIN_STARTS.iter().any(|start| first.eq_ignore_ascii_case(start.as_bytes())) {
        let start = &sql[..sql.len().min(bytes_max)];
        if !may_have_secret(start) {
            return Cow::Borrowed(start);
        }
        redact_plain(start, options)
    } else {
        redact_parsed(sql, options).unwrap_or_else(|| digest_start(sql, options).into_bytes())
    };
    text.truncate(bytes_max);
    text.shrink_to_fit();
    Cow::Owned(text)
}

/// Returns false if a text certainly has no secret, however it is parsed.
pub fn may_have_secret(text: &[u8]) -> bool {
    MARKERS.iter().any(|marker| find(text, marker).is_some())
}

/// Returns the message of an error without the text that a syntax error quotes.
pub fn redact_message(message: &str) -> &str {
    message.split_once(" near '").map_or(message, |(start, _)| start)
}

/// Redacts a query or DML, which may have been cut off. Further statements are left out.
fn redact_plain(sql: &[u8], options: ParseOptions) -> Vec<u8> {
    let mut secrets = Secrets::new();
    let mut end = sql.len();
    let mut has_secret = false;
    for (count, token) in tokenize(sql, options).enumerate() {
        let text = &sql[token.start..token.end];
        match token.kind {
            Tok::Str | Tok::NationalStr if has_secret || is_dynamic_secret(text) => {
                if count > TOKENS_MAX {
                    return digest_start(sql, options).into_bytes();
                }
                has_secret = true;
                secrets.insert(token.start, Secret::Value);
            }
            Tok::Error if has_secret || is_dynamic_secret(&sql[token.start..]) => end = token.start,
            Tok::Semicolon => {
                end = token.end;
                break;
            }
            _ => {}
        }
    }
    hide(&sql[..end], options, &secrets)
}

/// Redacts the first statement, or else a compound statement. Returns `None` if the text is neither, or is
/// too long.
fn redact_parsed(sql: &[u8], options: ParseOptions) -> Option<Vec<u8>> {
    if tokenize(sql, options).nth(TOKENS_MAX).is_some() {
        return None;
    }
    let parser = [false, true].into_iter().find_map(|is_body| {
        let mut parser = Parser::new(sql, options);
        parser.secrets = Some(Secrets::new());
        while parser.eat(Tok::Semicolon) {}
        let is_valid = if is_body {
            parser.program_body(BodyKind::Procedure).is_ok()
        } else {
            parser.is(Tok::Eof) || parser.statement().is_ok()
        };
        (is_valid && matches!(parser.tok.kind, Tok::Eof | Tok::Semicolon)).then_some(parser)
    })?;
    let text = hide(&sql[..parser.tok.end], options, parser.secrets.as_ref()?);
    Some(without_skipped_secrets(&text, options))
}

/// Removes the comments that are meant for other servers, if they may have a secret.
fn without_skipped_secrets(sql: &[u8], options: ParseOptions) -> Vec<u8> {
    let mut markup = Lexer::new(sql, options).markup();
    markup.retain(|markup| markup.kind == MarkupKind::Skipped && may_have_secret(&sql[markup.span.clone()]));
    without_markup(sql, 0..sql.len(), &markup)
}

fn hide(sql: &[u8], options: ParseOptions, secrets: &Secrets) -> Vec<u8> {
    if secrets.is_empty() {
        return sql.to_vec();
    }
    let mut editor = TokenEditor::with_limit(sql.to_vec(), options, TOKENS_MAX + 1);
    let mut depth = 0;
    // In `CONCAT('… IDENTIFIED BY ', QUOTE('pw'))`, the secret is in a later string of the same expression.
    let mut is_in_dynamic_sql = false;
    for at in 0..editor.end() {
        depth += i32::from(editor.has_kind(at, Tok::LParen)) - i32::from(editor.has_kind(at, Tok::RParen));
        is_in_dynamic_sql &= depth > 0 || !matches!(editor.kind(at), Tok::Comma | Tok::Semicolon);
        let Some(secret) = secrets.get(&editor.offset(at)) else { continue };
        let literal = editor.bytes(at);
        let is_hidden = match secret {
            Secret::Password => true,
            Secret::Url => false,
            Secret::Statement => {
                let text =
                    unescape(&literal[1..literal.len() - 1], literal[0], !options.no_backslash_escapes);
                redact(&text, options).trim_ascii() != text.trim_ascii()
            }
            Secret::Value => {
                is_in_dynamic_sql |= is_dynamic_secret(literal);
                is_in_dynamic_sql
            }
        };
        let is_url = *secret == Secret::Url || (*secret == Secret::Value && find(literal, "://").is_some());
        if is_hidden {
            editor.replace(at..at + 1, PLACEHOLDER);
        } else if is_url && let Some(url) = without_credentials(&String::from_utf8_lossy(literal)) {
            editor.replace(at..at + 1, &url);
        }
    }
    editor.statement()
}

/// Returns whether a string looks like the part of a statement that has or precedes a secret.
fn is_dynamic_secret(literal: &[u8]) -> bool {
    let has = |part: &str| find(literal, part).is_some();
    let has_word = |word: &str| {
        literal.split(|byte| !is_ident_byte(*byte)).any(|other| other.eq_ignore_ascii_case(word.as_bytes()))
    };
    has("identified")
        || (has("password")
            && (has_word("SET") || ["source_", "master_", "encryption_"].into_iter().any(has)))
        || (has("://") && ["BACKUP", "RESTORE", "EXPORT"].into_iter().any(has_word))
}

/// Returns a quoted URL without its user information and its query, if it has either.
fn without_credentials(literal: &str) -> Option<String> {
    let first_mark = literal.find(['@', '?'])?;
    let quote = literal.chars().next_back()?;
    let Some((scheme, _)) = literal[..first_mark].split_once("://") else {
        return Some(PLACEHOLDER.to_owned());
    };
    let rest = &literal[scheme.len() + "://".len()..];
    let (user, location) = match rest.rsplit_once('@') {
        // Either the password has a question mark, or the query has an at sign.
        Some((user, _)) if user.contains('?') => return Some(format!("{scheme}://<secret>{quote}")),
        Some((_, location)) => ("<secret>@", location),
        None => ("", rest),
    };
    Some(match location.split_once('?') {
        Some((path, _)) => format!("{scheme}://{user}{path}?<secret>{quote}"),
        None => format!("{scheme}://{user}{location}"),
    })
}

/// Returns the digest text up to the first marker. After that, a password without its quotes would pass for a
/// name.
fn digest_start(sql: &[u8], options: ParseOptions) -> String {
    match MARKERS.iter().filter_map(|marker| Some(find(sql, marker)? + marker.len())).min() {
        Some(end) => Digest::new(&sql[..end], options).text() + " ...",
        None => Digest::new(sql, options).text(),
    }
}

/// Returns the offset of `part`, which is in lower case, in a text of any letter case.
fn find(text: &[u8], part: &str) -> Option<usize> {
    let part = part.as_bytes();
    memchr::memchr2_iter(part[0], part[0].to_ascii_uppercase(), text).find(|&at| {
        text.get(at..at + part.len()).is_some_and(|candidate| candidate.eq_ignore_ascii_case(part))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redacted(sql: &str, options: ParseOptions) -> String {
        String::from_utf8_lossy(&redact(sql.as_bytes(), options)).into_owned()
    }

    #[test]
    fn only_secrets_are_replaced() {
        for template in [
            "ALTER USER 'identified'@'h' IDENTIFIED BY {} REPLACE {}, b IDENTIFIED WITH 'p' AS {} COMMENT 'c'",
            "SET PASSWORD FOR 'a' = {} REPLACE {}",
            "CHANGE REPLICATION SOURCE TO SOURCE_PASSWORD = {}, SOURCE_HOST = 'h'",
            "BACKUP LIST 'file:///b' ENCRYPTION_PASSWORD = {}",
            "/* marker */ RESTORE DATABASE d FROM 'file:///b' /*!50000 ENCRYPTION_PASSWORD {} */",
            "CREATE TABLE t (password TEXT COMMENT 'c') PASSWORD = {}",
            "BEGIN DO 'a'; SET PASSWORD = {}; END",
            "CREATE PROCEDURE p() BEGIN SELECT 'a'; CREATE USER u IDENTIFIED BY {}; END",
            "UPDATE u SET password = 'x' WHERE a = 'http://b?c'",
            "PREPARE s FROM 'SELECT password FROM u'",
        ] {
            for (literal, no_backslash_escapes) in [(r"'pw\''", false), (r"'pw\'", true), ("\"pw\"", false)] {
                let options = ParseOptions { no_backslash_escapes, ..ParseOptions::default() };
                assert_eq!(
                    redacted(&template.replace("{}", literal), options),
                    template.replace("{}", PLACEHOLDER)
                );
            }
        }
    }

    #[test]
    fn indirect_and_malformed_secrets_are_hidden() {
        for (sql, expected) in [
            ("ALTER USER a IDENTIFIED WITH p AS 0x2A", "ALTER USER a IDENTIFIED WITH p AS '<secret>'"),
            ("CREATE USER a/*!99999 IDENTIFIED BY 'pw' */", "CREATE USER a"),
            ("BACKUP STOP 's3://me:pw@b/p?key=k'", "BACKUP STOP 's3://<secret>@b/p?<secret>'"),
            ("BACKUP STOP 's3://me:p?w@b'", "BACKUP STOP 's3://<secret>'"),
            (r"PREPARE s FROM 'SET P\ASSWORD = ''pw'''", "PREPARE s FROM '<secret>'"),
            (
                "SET @s = CONCAT('SET PASSWORD=', QUOTE('pw')), @t = 'a'",
                "SET @s = CONCAT('<secret>', QUOTE('<secret>')), @t = 'a'",
            ),
            ("CALL run('CREATE USER a IDENTIFIED BY ''pw''')", "CALL run('<secret>')"),
            ("DO 1; SET PASSWORD = 'pw'", "DO 1;"),
            ("SET PASSWORD = pw", "SET PASSWORD ..."),
            ("GRANT ALL ON d TO 'a IDENTIFIED BY 'pw'", "GRANT ALL ON `d` TO ..."),
        ] {
            assert_eq!(redacted(sql, ParseOptions::default()), expected);
        }
    }
}
