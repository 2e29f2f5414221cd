//! Redaction of user data in logs, which is on in a process with a [master key](crate::encryption).
//!
//! Errors show values in quotes, and keys in hexadecimal or as lists of bytes. The log's formatter removes
//! these forms from all fields. A text that can show user data in any other form must be logged as
//! [`UserData`].

use std::fmt;

use crate::encryption;

const PLACEHOLDER: &str = "<redacted>";
/// Longest word of hexadecimal digits that is kept. Any 64-bit number fits, but no key of a row does.
const DIGITS_MAX: usize = 20;
/// Longest list of numbers that is kept.
const LIST_ITEMS_MAX: usize = 8;

/// A value that is displayed only if logs are not redacted.
pub struct UserData<T>(pub T);

impl<T: fmt::Display> fmt::Display for UserData<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if encryption::is_enabled() { f.write_str(PLACEHOLDER) } else { self.0.fmt(f) }
    }
}

/// Returns `text` without keys, and without anything after its first quote. The closing quote cannot be
/// recognized, because a value may contain quotes or be cut short.
#[must_use]
pub fn without_values(text: &str) -> String {
    let is_apostrophe = |at: usize| {
        text[..at].ends_with(char::is_alphabetic)
            && ["'s ", "'t "].iter().any(|end| text[at..].starts_with(*end))
    };
    match text.match_indices(['\'', '"', '`']).find(|(at, _)| !is_apostrophe(*at)) {
        Some((at, _)) => without_keys(&text[..at]) + PLACEHOLDER,
        None => without_keys(text),
    }
}

/// Returns `text` without keys.
#[must_use]
pub fn without_keys(text: &str) -> String {
    let mut kept = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(first) = rest.chars().next() {
        let length_of = |belongs: fn(char) -> bool| rest.find(|c: char| !belongs(c)).unwrap_or(rest.len());
        let (length, is_key) = if rest.starts_with("b\"") && rest.contains("\\x") {
            (rest.len(), true)
        } else if first.is_ascii_alphanumeric() {
            let word = &rest[..length_of(|c| c.is_ascii_alphanumeric())];
            let is_long_number = word.len() > DIGITS_MAX && word.chars().all(|c| c.is_ascii_hexdigit());
            (word.len(), is_long_number || word.starts_with("0x"))
        } else if first == '[' {
            let list = &rest[..length_of(|c| c.is_ascii_digit() || matches!(c, '[' | ']' | ',' | ' '))];
            let list = list.trim_end_matches([',', ' ']);
            if list.split(',').count() > LIST_ITEMS_MAX { (list.len(), true) } else { (1, false) }
        } else {
            (first.len_utf8(), false)
        };
        kept.push_str(if is_key { PLACEHOLDER } else { &rest[..length] });
        rest = &rest[length..];
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_and_keys_are_removed() {
        for (text, expected) in [
            ("Duplicate entry 'it's é' for key 't.k'", "Duplicate entry <redacted>"),
            ("Can't read the store's log: 's ecret", "Can't read the store's log: <redacted>"),
            ("key 7480000000000000015F72AB of région 7", "key <redacted> of région 7"),
            ("from 0x6162 to [1, 2, 3, 4, 5, 6, 7, 8, 9], twice", "from <redacted> to <redacted>, twice"),
            ("voters [1, 2, 3] at 467812345678901234", "voters [1, 2, 3] at 467812345678901234"),
        ] {
            assert_eq!(without_values(text), expected);
        }
        assert_eq!(without_keys(r#"use `start`; Gap(b"t\x80abc")"#), "use `start`; Gap(<redacted>");
    }
}
