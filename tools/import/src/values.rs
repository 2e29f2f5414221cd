//! Converts the rows of `INSERT … VALUES` to LOAD DATA lines.

use rutile_parser::lexer::{Tok, unescape};
use rutile_transfer::encoding::{ColumnEncoding, encode_value, is_special};

use super::sql_reader::Tokens;

/// The result of parsing one row.
#[derive(Debug, PartialEq, Eq)]
pub enum ParsedRow {
    /// A row that ends at this offset and is followed by another.
    Row(usize),
    /// The last row of the statement, which ends at this offset.
    LastRow(usize),
    /// A value is not a constant, or the statement has more than a list of rows.
    Unsupported,
    /// More input is needed.
    Incomplete,
}

/// Parses the next row and appends it to `line`.
pub fn row(tokens: &mut Tokens<'_>, encodings: &[ColumnEncoding], line: &mut Vec<u8>) -> ParsedRow {
    let start = line.len();
    let parsed = try_row(tokens, encodings, line).unwrap_or(ParsedRow::Incomplete);
    if matches!(parsed, ParsedRow::Unsupported | ParsedRow::Incomplete) {
        line.truncate(start);
    }
    parsed
}

fn try_row(tokens: &mut Tokens<'_>, encodings: &[ColumnEncoding], line: &mut Vec<u8>) -> Option<ParsedRow> {
    if tokens.next_complete()?.0.kind != Tok::LParen {
        return Some(ParsedRow::Unsupported);
    }
    for (index, encoding) in encodings.iter().enumerate() {
        if index > 0 {
            line.push(b'\t');
        }
        if !value(tokens, *encoding, line)? {
            return Some(ParsedRow::Unsupported);
        }
        let expected = if index + 1 == encodings.len() { Tok::RParen } else { Tok::Comma };
        if tokens.next_complete()?.0.kind != expected {
            return Some(ParsedRow::Unsupported);
        }
    }
    line.push(b'\n');
    let (next, end) = tokens.next_complete()?;
    Some(match next.kind {
        Tok::Comma => ParsedRow::Row(end),
        Tok::Semicolon | Tok::Eof => ParsedRow::LastRow(end),
        _ => ParsedRow::Unsupported,
    })
}

/// Parses a value and appends it. Returns `Some(false)` if it is not a constant.
fn value(tokens: &mut Tokens<'_>, encoding: ColumnEncoding, line: &mut Vec<u8>) -> Option<bool> {
    let (mut token, _) = tokens.next_complete()?;
    let text = tokens.text(token);
    if token.kind == Tok::Word {
        if text.eq_ignore_ascii_case(b"null") {
            line.extend_from_slice(b"\\N");
            return Some(true);
        }
        if text.eq_ignore_ascii_case(b"convert") {
            return parse_convert(tokens, encoding, line);
        }
        // `_binary 'text'`
        if text[0] != b'_' {
            return Some(false);
        }
        token = tokens.next_complete()?.0;
    }
    let sign = if token.kind == Tok::Minus { "-" } else { "" };
    if token.kind == Tok::Minus {
        token = tokens.next_complete()?.0;
    }
    let text = tokens.text(token);
    match token.kind {
        Tok::Int | Tok::Decimal | Tok::Float if encoding.is_text() => {
            line.extend_from_slice(sign.as_bytes());
            line.extend_from_slice(text);
        }
        Tok::Int if encoding == ColumnEncoding::Bits => {
            let Some(number) = std::str::from_utf8(text).ok().and_then(|text| text.parse::<u64>().ok())
            else {
                return Some(false);
            };
            encode_value(&number.to_be_bytes(), encoding, line);
        }
        Tok::Str => {
            let quote = text[0];
            let inner = &text[1..text.len() - 1];
            if encoding.is_text() && !inner.iter().any(|byte| is_special(*byte) || *byte == quote) {
                line.extend_from_slice(inner)
            } else {
                encode_value(&unescape(inner, quote, true), encoding, line)
            }
        }
        Tok::HexNum | Tok::HexStr => {
            let digits = if token.kind == Tok::HexNum { &text[2..] } else { &text[2..text.len() - 1] };
            encode_value(&decode_digits(digits, 16), encoding, line);
        }
        Tok::BitNum | Tok::BitStr => {
            let digits = if token.kind == Tok::BitNum { &text[2..] } else { &text[2..text.len() - 1] };
            encode_value(&decode_digits(digits, 2), encoding, line);
        }
        _ => return Some(false),
    }
    Some(true)
}

/// Parses `CONVERT('text' USING utf8mb4)`, which mydumper writes for JSON.
fn parse_convert(tokens: &mut Tokens<'_>, encoding: ColumnEncoding, line: &mut Vec<u8>) -> Option<bool> {
    let (open, _) = tokens.next_complete()?;
    if open.kind != Tok::LParen || !value(tokens, encoding, line)? {
        return Some(false);
    }
    let (using, _) = tokens.next_complete()?;
    let is_using = tokens.text(using).eq_ignore_ascii_case(b"using");
    let (charset, _) = tokens.next_complete()?;
    let is_utf8 = tokens.text(charset).eq_ignore_ascii_case(b"utf8mb4");
    Some(is_using && is_utf8 && tokens.next_complete()?.0.kind == Tok::RParen)
}

/// Decodes the hexadecimal or binary digits of a literal.
fn decode_digits(digits: &[u8], radix: u32) -> Vec<u8> {
    let per_byte = if radix == 16 { 2 } else { 8 };
    let value = |digit: &u8| char::from(*digit).to_digit(radix).unwrap_or(0);
    let byte = |digits: &[u8]| digits.iter().fold(0, |byte, digit| byte * radix + value(digit)) as u8;
    let mut bytes: Vec<u8> = digits.rchunks(per_byte).map(byte).collect();
    bytes.reverse();
    bytes
}
