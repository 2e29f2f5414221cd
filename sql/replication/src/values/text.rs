//! Text that Rutile cannot store.
//!
//! MySQL stores the bytes of a text, and Rutile its Unicode characters. A value therefore survives only if
//! decoding and encoding it gives the same bytes. That excludes undefined codes, such as 0x81 in `cp1250`,
//! the second code of a character that has two, as in `cp932`, and surrogates.

use std::borrow::Cow;

use rutile_types::Charset;

/// Returns the text of a value, or `None` if storing it would change its bytes.
pub fn exact(charset: Charset, bytes: &[u8]) -> Option<Cow<'_, str>> {
    charset.decode(bytes).filter(|text| charset.is_utf8() || *charset.encode(text) == *bytes)
}

/// Returns the text that is stored if the change of a value is accepted. An undefined code becomes `?`.
pub fn nearest(charset: Charset, bytes: &[u8]) -> String {
    characters(charset, bytes).map(|(_, character)| character).collect()
}

/// Returns the first code of a value that storing it would change.
pub fn first_changed(charset: Charset, bytes: &[u8]) -> &[u8] {
    let mut codes = characters(charset, bytes).map(|(code, _)| code);
    codes.find(|code| exact(charset, code).is_none()).unwrap_or_default()
}

/// Splits a value into its codes, each with the character that is stored for it.
fn characters(charset: Charset, mut bytes: &[u8]) -> impl Iterator<Item = (&[u8], char)> {
    std::iter::from_fn(move || {
        let lengths = (1..=charset.char_bytes_max() as usize).filter(|n| n % charset.char_bytes_min() == 0);
        let defined = lengths.map_while(|length| bytes.get(..length)).find_map(|code| {
            let text = charset.decode(code)?;
            // Decoding also makes question marks of some undefined codes.
            let character = text.chars().next().filter(|c| *c != '?' || *charset.encode("?") == *code)?;
            Some((code.len(), if charset.can_encode(character) { character } else { '?' }))
        });
        let (length, character) = defined.unwrap_or_else(|| (undefined_code_bytes(charset, bytes), '?'));
        let (code, rest) = bytes.split_at(length.min(bytes.len()));
        bytes = rest;
        (!code.is_empty()).then_some((code, character))
    })
}

/// Returns the length of the undefined code with which `bytes` begin.
fn undefined_code_bytes(charset: Charset, bytes: &[u8]) -> usize {
    match (charset, bytes) {
        (Charset::Utf8mb4 | Charset::Utf8mb3, [0xED, 0xA0..=0xBF, 0x80..=0xBF, ..]) => 3,
        (Charset::Utf8mb4 | Charset::Utf8mb3, _) => 1,
        (Charset::Ujis | Charset::Eucjpms, [0x8F, ..]) => 3,
        (Charset::Gb18030, [_, b'0'..=b'9', ..]) | (Charset::Utf32, _) => 4,
        _ => charset.char_bytes_max().min(2) as usize,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts are MySQL's results of `CONVERT(… USING utf8mb4)`, except that MySQL keeps surrogates.
    #[test]
    fn only_the_codes_that_cannot_be_stored_change() {
        let cases: [(Charset, &[u8], &[u8], &str); 7] = [
            (Charset::Cp1250, b"\x8a\x81?", b"\x81", "Š??"),
            (Charset::Ascii, b"A\xff", b"\xff", "A?"),
            (Charset::Cp932, b"a\x87\x90\x81\xe0", b"\x87\x90", "a≒≒"),
            (Charset::Sjis, b"\x85\x40A", b"\x85\x40", "?A"),
            (Charset::Ujis, b"\x8f\xa1\xa1\xa4\xa2", b"\x8f\xa1\xa1", "?あ"),
            (Charset::Ucs2, b"\x00A\xd8\x00\x00B", b"\xd8\x00", "A?B"),
            (Charset::Utf8mb4, b"\xc3\xa9\xed\xa0\x80!", b"\xed\xa0\x80", "é?!"),
        ];
        for (charset, bytes, code, text) in cases {
            assert_eq!(exact(charset, bytes), None, "{charset:?}");
            assert_eq!((first_changed(charset, bytes), nearest(charset, bytes).as_str()), (code, text));
            assert_eq!(exact(charset, &charset.encode(text)).as_deref(), Some(text));
        }
    }
}
