//! Converts the rows of `INSERT … VALUES` to LOAD DATA lines.

use rutile_parser::lexer::{Tok, unescape};

use super::text::Tokens;

/// The encoding in which a column's values are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Form {
    /// Sent as escaped text.
    Text,
    /// JSON, sent as escaped text.
    Document,
    /// Binary data, sent as hexadecimal.
    Bytes,
    /// BIT values, sent as hexadecimal without leading zero bytes.
    Bits,
}

impl Form {
    fn is_text(self) -> bool {
        matches!(self, Form::Text | Form::Document)
    }
}

/// The result of parsing one row.
#[derive(Debug, PartialEq, Eq)]
pub enum Found {
    /// A row that ends at this offset and is followed by another.
    Row(usize),
    /// The last row of the statement, which ends at this offset.
    LastRow(usize),
    /// A value is not a constant, or the statement has more than a list of rows.
    Other,
    /// More input is needed.
    TooShort,
}

/// Parses the next row and appends it to `line`.
pub fn row(tokens: &mut Tokens<'_>, forms: &[Form], line: &mut Vec<u8>) -> Found {
    let begun = line.len();
    let found = try_row(tokens, forms, line).unwrap_or(Found::TooShort);
    if matches!(found, Found::Other | Found::TooShort) {
        line.truncate(begun);
    }
    found
}

fn try_row(tokens: &mut Tokens<'_>, forms: &[Form], line: &mut Vec<u8>) -> Option<Found> {
    if tokens.take_whole()?.0.kind != Tok::LParen {
        return Some(Found::Other);
    }
    for (place, form) in forms.iter().enumerate() {
        if place > 0 {
            line.push(b'\t');
        }
        if !value(tokens, *form, line)? {
            return Some(Found::Other);
        }
        let expected = if place + 1 == forms.len() { Tok::RParen } else { Tok::Comma };
        if tokens.take_whole()?.0.kind != expected {
            return Some(Found::Other);
        }
    }
    line.push(b'\n');
    let (next, end) = tokens.take_whole()?;
    Some(match next.kind {
        Tok::Comma => Found::Row(end),
        Tok::Semicolon | Tok::Eof => Found::LastRow(end),
        _ => Found::Other,
    })
}

/// Parses a value and appends it. Returns `Some(false)` if it is not a constant.
fn value(tokens: &mut Tokens<'_>, form: Form, line: &mut Vec<u8>) -> Option<bool> {
    let (mut token, _) = tokens.take_whole()?;
    let text = tokens.text(token);
    if token.kind == Tok::Word {
        if text.eq_ignore_ascii_case(b"null") {
            line.extend_from_slice(b"\\N");
            return Some(true);
        }
        if text.eq_ignore_ascii_case(b"convert") {
            return converted(tokens, form, line);
        }
        // `_binary 'text'`
        if text[0] != b'_' {
            return Some(false);
        }
        token = tokens.take_whole()?.0;
    }
    let sign = if token.kind == Tok::Minus { "-" } else { "" };
    if token.kind == Tok::Minus {
        token = tokens.take_whole()?.0;
    }
    let text = tokens.text(token);
    match token.kind {
        Tok::Int | Tok::Decimal | Tok::Float if form.is_text() => {
            line.extend_from_slice(sign.as_bytes());
            line.extend_from_slice(text);
        }
        Tok::Int if form == Form::Bits => {
            let Some(number) = std::str::from_utf8(text).ok().and_then(|text| text.parse::<u64>().ok())
            else {
                return Some(false);
            };
            put(&number.to_be_bytes(), form, line);
        }
        Tok::Str => {
            let (quote, inner) = (text[0], &text[1..text.len() - 1]);
            match form.is_text() && !inner.iter().any(|byte| is_special(*byte) || *byte == quote) {
                true => line.extend_from_slice(inner),
                false => put(&unescape(inner, quote, true), form, line),
            }
        }
        Tok::HexNum | Tok::HexStr => {
            let digits = if token.kind == Tok::HexNum { &text[2..] } else { &text[2..text.len() - 1] };
            put(&of_digits(digits, 16), form, line);
        }
        Tok::BitNum | Tok::BitStr => {
            let digits = if token.kind == Tok::BitNum { &text[2..] } else { &text[2..text.len() - 1] };
            put(&of_digits(digits, 2), form, line);
        }
        _ => return Some(false),
    }
    Some(true)
}

/// Parses `CONVERT('text' USING utf8mb4)`, which mydumper writes for JSON.
fn converted(tokens: &mut Tokens<'_>, form: Form, line: &mut Vec<u8>) -> Option<bool> {
    let (open, _) = tokens.take_whole()?;
    if open.kind != Tok::LParen || !value(tokens, form, line)? {
        return Some(false);
    }
    let (using, _) = tokens.take_whole()?;
    let is_using = tokens.text(using).eq_ignore_ascii_case(b"using");
    let (charset, _) = tokens.take_whole()?;
    let is_utf8 = tokens.text(charset).eq_ignore_ascii_case(b"utf8mb4");
    Some(is_using && is_utf8 && tokens.take_whole()?.0.kind == Tok::RParen)
}

/// Decodes the hexadecimal or binary digits of a literal.
fn of_digits(digits: &[u8], radix: u32) -> Vec<u8> {
    let per_byte = if radix == 16 { 2 } else { 8 };
    let value = |digit: &u8| char::from(*digit).to_digit(radix).unwrap_or(0);
    let byte = |digits: &[u8]| digits.iter().fold(0, |byte, digit| byte * radix + value(digit)) as u8;
    let mut bytes: Vec<u8> = digits.rchunks(per_byte).map(byte).collect();
    bytes.reverse();
    bytes
}

/// Returns whether LOAD DATA requires this byte to be escaped.
fn is_special(byte: u8) -> bool {
    matches!(byte, b'\\' | b'\t' | b'\n')
}

/// Appends a value in the encoding that LOAD DATA expects.
pub fn put(bytes: &[u8], form: Form, line: &mut Vec<u8>) {
    const DIGITS: &[u8; 16] = b"0123456789ABCDEF";
    match form {
        Form::Text | Form::Document => {
            for &byte in bytes {
                match byte {
                    b'\t' => line.extend_from_slice(b"\\t"),
                    b'\n' => line.extend_from_slice(b"\\n"),
                    b'\\' => line.extend_from_slice(b"\\\\"),
                    _ => line.push(byte),
                }
            }
        }
        Form::Bytes | Form::Bits => {
            let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
            let skipped = if form == Form::Bits { zeros.min(bytes.len().saturating_sub(1)) } else { 0 };
            for byte in &bytes[skipped..] {
                line.push(DIGITS[usize::from(byte >> 4)]);
                line.push(DIGITS[usize::from(byte & 15)]);
            }
        }
    }
}
