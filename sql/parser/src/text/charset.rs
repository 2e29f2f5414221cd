//! Converts a statement from the character set of its client to UTF-8.
//!
//! **Invariant:** the result has the tokens that MySQL reads from the original, or does not parse. That takes
//! care, because the second byte of a character can look like a backslash or a backtick, some characters
//! convert to punctuation, and some character sets have a second space. The text is therefore converted one
//! token at a time.

use std::borrow::Cow;

use rutile_types::Charset;

use crate::lexer::{Lexer, Tok, Token, is_double_byte, is_space};
use crate::options::ParseOptions;

/// A byte that is invalid in UTF-8, so that the parser refuses a name which has it.
const INVALID_BYTE: u8 = 0xff;

/// Converts text from [`ParseOptions::charset`]. A string that is invalid in it may be binary, and keeps its
/// bytes.
pub fn to_utf8(sql: &[u8], options: ParseOptions) -> Cow<'_, [u8]> {
    let Some(charset) = options.charset.filter(|_| !sql.is_ascii()) else { return Cow::Borrowed(sql) };
    let converter = Converter { charset, options: ParseOptions { charset: None, ..options } };
    let mut lexer = Lexer::new(sql, options);
    let mut converted = Vec::with_capacity(sql.len());
    let mut copied = 0;
    while copied < sql.len() {
        let token = lexer.next_token();
        converted.extend_from_slice(&converter.gap(&sql[copied..token.start]));
        converted.extend_from_slice(&converter.token(token.kind, &sql[token.start..token.end]));
        copied = token.end;
    }
    Cow::Owned(converted)
}

/// Returns whether a server reads `sql` again after it has been encoded in `charset`.
pub fn survives_encoding(sql: &str, charset: Charset, options: ParseOptions) -> bool {
    *to_utf8(&charset.encode(sql), options.with_charset(charset)) == *sql.as_bytes()
}

struct Converter {
    charset: Charset,
    /// The options with which the result is parsed.
    options: ParseOptions,
}

impl Converter {
    /// Converts the spaces and comments between two tokens.
    fn gap<'a>(&self, text: &'a [u8]) -> Cow<'a, [u8]> {
        if text.is_ascii() {
            return Cow::Borrowed(text);
        }
        let plain: Vec<u8> =
            text.iter().map(|&byte| if is_space(self.charset, byte) { b' ' } else { byte }).collect();
        Cow::Owned(self.decode(&plain).unwrap_or(plain))
    }

    fn token<'a>(&self, kind: Tok, text: &'a [u8]) -> Cow<'a, [u8]> {
        match (kind, text) {
            // These signs would be valid in UTF-8. The backslash keeps them a syntax error.
            (Tok::Error, b"--") => Cow::Borrowed(br"--\"),
            _ if text.is_ascii() => Cow::Borrowed(text),
            (Tok::Error, _) => self.decode(text).map_or(Cow::Borrowed(text), Cow::Owned),
            (Tok::Str | Tok::NationalStr, _) => Cow::Owned(self.string(kind, text)),
            _ => Cow::Owned(self.decode_token(kind, text).unwrap_or_else(|| self.invalid_name(kind, text))),
        }
    }

    /// Converts a string literal so that no character turns into an escape, or hides one.
    fn string(&self, kind: Tok, text: &[u8]) -> Vec<u8> {
        let has_escapes = !self.options.no_backslash_escapes;
        let mut convertible = Vec::with_capacity(text.len());
        let mut binary = Vec::with_capacity(text.len());
        let mut rest = text;
        while let [first, ..] = rest {
            let is_pair = is_double_byte(self.charset, rest) || (has_escapes && *first == b'\\');
            let (unit, tail) = rest.split_at((1 + usize::from(is_pair)).min(rest.len()));
            rest = tail;
            convertible.extend_from_slice(unit);
            binary.extend_from_slice(unit);
            match (self.charset, unit) {
                (_, [0x80..=0xff, b'\\']) if has_escapes => binary.push(b'\\'),
                // These characters convert to a backslash or a quote, which must be doubled to stand for
                // itself.
                (Charset::Sjis, [0x81, 0x5f]) | (Charset::Ujis, [0xa1, 0xc0]) if has_escapes => {
                    convertible.extend_from_slice(unit);
                }
                (Charset::Armscii8, [0xff]) if text.ends_with(b"'") => convertible.extend_from_slice(unit),
                _ => {}
            }
        }
        self.decode_token(kind, &convertible).unwrap_or(binary)
    }

    /// Returns the replacement for a name that cannot be converted: its original bytes if they still form one
    /// token, and otherwise a quoted invalid byte.
    fn invalid_name(&self, kind: Tok, text: &[u8]) -> Vec<u8> {
        if self.is_token(kind, text) { text.to_vec() } else { vec![b'`', INVALID_BYTE, b'`'] }
    }

    /// Converts a token, unless it would no longer be one token of its kind.
    fn decode_token(&self, kind: Tok, text: &[u8]) -> Option<Vec<u8>> {
        self.decode(text).filter(|decoded| self.is_token(kind, decoded))
    }

    fn is_token(&self, kind: Tok, text: &[u8]) -> bool {
        Lexer::new(text, self.options).next_token() == Token { kind, start: 0, end: text.len() }
    }

    /// Converts text that has only assigned characters. Decoding replaces the others with question marks.
    fn decode(&self, text: &[u8]) -> Option<Vec<u8>> {
        let marks = |bytes: &[u8]| memchr::memchr_iter(b'?', bytes).count();
        let decoded = self.charset.decode(text)?.into_owned().into_bytes();
        (marks(&decoded) == marks(text)).then_some(decoded)
    }
}

/// Returns whether the second byte of a character can look like a backslash or a backtick.
pub fn has_ambiguous_bytes(charset: Charset) -> bool {
    is_double_byte(charset, b"\xe0\\")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(text: &[u8], has_escapes: bool) -> Vec<u8> {
        let options = ParseOptions { no_backslash_escapes: !has_escapes, ..ParseOptions::default() };
        to_utf8(text, options.with_charset(Charset::Sjis)).into_owned()
    }

    #[test]
    fn text_beside_a_binary_literal_is_converted() {
        let expected = ["SELECT '表', ".as_bytes(), b"'\xff\\'\x95\x5d''\x95\x5d'"].concat();
        assert_eq!(convert(b"SELECT '\x95\x5c', '\xff\\'\x95\x5d''\x95\x5d'", true), expected);
    }

    #[test]
    fn conversion_neither_creates_nor_hides_an_escape() {
        assert_eq!(convert(b"'\x81\x5f'", true), b"'\\\\'".to_vec());
        assert_eq!(convert(b"'\xff\\''", true), b"'\xff\\''".to_vec());
    }

    #[test]
    fn second_byte_does_not_escape_the_closing_quote() {
        assert_eq!(convert(b"'\xff\x95\x5c'", true), b"'\xff\x95\\\\'".to_vec());
        assert_eq!(convert(b"'\xff\x95\x5c'", false), b"'\xff\x95\\'".to_vec());
    }

    #[test]
    fn conversion_keeps_the_tokens() {
        const BYTES: &[u8] = b"'\"`\\-_ \x81\x95\xa0\xff";
        let kinds = |sql: &[u8], options| {
            crate::lexer::tokenize(sql, options).map(|token| token.kind).collect::<Vec<_>>()
        };
        for mut number in 0..BYTES.len().pow(5) {
            let text: [u8; 5] = std::array::from_fn(|_| {
                let byte = BYTES[number % BYTES.len()];
                number /= BYTES.len();
                byte
            });
            for charset in [Charset::Armscii8, Charset::Gbk, Charset::Latin1, Charset::Sjis] {
                let options = ParseOptions::default().with_charset(charset);
                let expected = kinds(&text, options);
                if !expected.contains(&Tok::Error) {
                    let converted = to_utf8(&text, options);
                    let is_refused = converted.windows(3).any(|name| name == b"`\xff`");
                    let actual = kinds(&converted, ParseOptions::default());
                    assert!(is_refused || actual == expected, "{charset:?}: {}", text.escape_ascii());
                }
            }
        }
    }
}
