//! Conversion of SQL text from the client's character set to UTF-8, which the parser reads.

use bytes::Bytes;
use rutile_expr::types::Charset;

/// Converts the text of COM_QUERY or COM_STMT_PREPARE. `has_escapes` is false under `NO_BACKSLASH_ESCAPES`.
pub fn to_utf8(mut text: Bytes, charset: Charset, has_escapes: bool) -> Bytes {
    // Some clients, such as mysqlslap, send the terminator of a C string, which MySQL ignores.
    if let Some(last) = text.iter().rposition(|byte| !byte.is_ascii_whitespace() && *byte != b';')
        && text[last] == 0
    {
        text.truncate(last);
    }
    if charset.is_utf8() || text.is_ascii() {
        return text;
    }
    // Every byte is a character of its own in latin1.
    if charset == Charset::Latin1
        && let Some(decoded) = charset.decode(&text)
    {
        return decoded.into_owned().into();
    }
    convert_between_quotes(&text, charset, has_escapes).into()
}

/// Converts text that may contain binary string literals. It is split at single quotes, and the parts that
/// are invalid in `charset` keep their bytes. No character turns into an escape, or hides one.
fn convert_between_quotes(text: &[u8], charset: Charset, has_escapes: bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(text.len());
    // The current part, prepared for conversion and prepared for keeping its bytes.
    let (mut source, mut raw) = (Vec::new(), Vec::new());
    let mut rest = text;
    while !rest.is_empty() {
        let unit_bytes = match *rest {
            [lead, trail, ..] if is_double_byte(charset, lead, trail) => 2,
            [b'\\', _, ..] if has_escapes => 2,
            [b'\'', b'\'', ..] => 2,
            _ => 1,
        };
        let unit = &rest[..unit_bytes];
        rest = &rest[unit_bytes..];
        source.extend_from_slice(unit);
        raw.extend_from_slice(unit);
        match (charset, unit) {
            (_, [0x80..=0xff, b'\\']) if has_escapes => raw.push(b'\\'),
            // These characters convert to a backslash or a quote, which must be doubled to stand for itself.
            (Charset::Sjis, [0x81, 0x5f]) | (Charset::Ujis, [0xa1, 0xc0]) if has_escapes => {
                source.extend_from_slice(unit);
            }
            (Charset::Armscii8, [0xff]) => source.extend_from_slice(unit),
            _ => {}
        }
        if unit == b"'" || rest.is_empty() {
            // Decoding replaces unassigned characters with question marks.
            let marks = |bytes: &[u8]| memchr::memchr_iter(b'?', bytes).count();
            match charset.decode(&source).filter(|decoded| marks(decoded.as_bytes()) == marks(&source)) {
                Some(decoded) => out.extend_from_slice(decoded.as_bytes()),
                None => out.extend_from_slice(&raw),
            }
            source.clear();
            raw.clear();
        }
    }
    out
}

/// Returns whether the bytes have the form of one character, in a character set where a character can be
/// mistaken for a backslash. Clients escape by this rule, whether or not the character is assigned.
fn is_double_byte(charset: Charset, lead: u8, trail: u8) -> bool {
    match charset {
        Charset::Big5 => matches!((lead, trail), (0xa1..=0xf9, 0x40..=0x7e | 0xa1..=0xfe)),
        Charset::Gbk | Charset::Gb18030 => matches!((lead, trail), (0x81..=0xfe, 0x40..=0x7e | 0x80..=0xfe)),
        Charset::Sjis | Charset::Cp932 => {
            matches!((lead, trail), (0x81..=0x9f | 0xe0..=0xfc, 0x40..=0x7e | 0x80..=0xfc))
        }
        Charset::Ujis => matches!((lead, trail), (0x8e | 0xa1..=0xfe, 0xa1..=0xfe)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(text: &'static [u8], has_escapes: bool) -> Bytes {
        to_utf8(Bytes::from_static(text), Charset::Sjis, has_escapes)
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
}
