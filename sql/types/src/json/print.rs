//! Formats JSON values as text, with MySQL's spacing.

use std::fmt::{self, Write};

use base64::Engine as _;
use rutile_base::checkpoint::checkpoint;

use super::Json;
use crate::number::format_f64;

/// The number of bytes that MySQL encodes as one line of Base64.
const BASE64_LINE_BYTES: usize = 57;

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        checkpoint(1);
        match self {
            Json::Array(elements) => {
                f.write_char('[')?;
                for (index, element) in elements.iter().enumerate() {
                    write!(f, "{}{element}", if index > 0 { ", " } else { "" })?;
                }
                f.write_char(']')
            }
            Json::Object(members) => {
                f.write_char('{')?;
                for (index, (name, value)) in members.iter().enumerate() {
                    f.write_str(if index > 0 { ", " } else { "" })?;
                    write_quoted(name, f)?;
                    write!(f, ": {value}")?;
                }
                f.write_char('}')
            }
            scalar => write_scalar(scalar, f),
        }
    }
}

fn write_scalar(value: &Json, out: &mut dyn Write) -> fmt::Result {
    match value {
        Json::Null => out.write_str("null"),
        Json::Bool(value) => write!(out, "{value}"),
        Json::Int(value) => write!(out, "{value}"),
        Json::UInt(value) => write!(out, "{value}"),
        Json::Decimal(value) => write!(out, "{value}"),
        Json::Double(value) => {
            let text = format_f64(*value);
            out.write_str(&text)?;
            // Append `.0` to distinguish a double from an integer.
            if text.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-') {
                out.write_str(".0")
            } else {
                Ok(())
            }
        }
        other => write_quoted(&unquoted(other), out),
    }
}

/// Returns the unquoted text of a string, or of a value that is printed as a string.
fn unquoted(value: &Json) -> String {
    match value {
        Json::String(text) => text.clone(),
        Json::Date(date) => date.format_date(),
        Json::DateTime(time) | Json::Timestamp(time) => time.format_datetime(6),
        Json::Time(time) => time.format(6),
        Json::Opaque(tp, bytes) => {
            let encode = |line| base64::engine::general_purpose::STANDARD.encode(line);
            let lines: Vec<String> = bytes.chunks(BASE64_LINE_BYTES).map(encode).collect();
            format!("base64:type{tp}:{}", lines.join("\n"))
        }
        other => other.to_string(),
    }
}

impl Json {
    /// JSON_UNQUOTE(): returns the text of the value, without quotes if it is a string.
    #[must_use]
    pub fn to_unquoted(&self) -> String {
        unquoted(self)
    }
}

fn write_quoted(text: &str, out: &mut dyn Write) -> fmt::Result {
    out.write_char('"')?;
    for c in text.chars() {
        match c {
            '"' => out.write_str("\\\"")?,
            '\\' => out.write_str("\\\\")?,
            '\u{8}' => out.write_str("\\b")?,
            '\u{c}' => out.write_str("\\f")?,
            '\n' => out.write_str("\\n")?,
            '\r' => out.write_str("\\r")?,
            '\t' => out.write_str("\\t")?,
            '\0'..='\u{1f}' => write!(out, "\\u{:04x}", c as u32)?,
            _ => out.write_char(c)?,
        }
    }
    out.write_char('"')
}

/// Quotes and escapes `text` as a JSON string.
#[must_use]
pub fn quoted(text: &str) -> String {
    let mut out = String::with_capacity(text.len() + 2);
    // Writing to a `String` cannot fail.
    let _ = write_quoted(text, &mut out);
    out
}

/// JSON_PRETTY(): prints one element or member per line.
#[must_use]
pub fn pretty(value: &Json) -> String {
    let mut out = String::new();
    write_pretty(value, 0, &mut out);
    out
}

fn write_pretty(value: &Json, level: usize, out: &mut String) {
    checkpoint(1);
    let line = |out: &mut String, index: usize, level: usize| {
        out.push_str(if index > 0 { ",\n" } else { "\n" });
        out.push_str(&"  ".repeat(level));
    };
    let (open, close, length) = match value {
        Json::Array(elements) => ('[', ']', elements.len()),
        Json::Object(members) => ('{', '}', members.len()),
        scalar => return out.push_str(&scalar.to_string()),
    };
    out.push(open);
    match value {
        Json::Array(elements) => elements.iter().enumerate().for_each(|(index, element)| {
            line(out, index, level + 1);
            write_pretty(element, level + 1, out);
        }),
        Json::Object(members) => members.iter().enumerate().for_each(|(index, (name, value))| {
            line(out, index, level + 1);
            out.push_str(&quoted(name));
            out.push_str(": ");
            write_pretty(value, level + 1, out);
        }),
        _ => {}
    }
    if length > 0 {
        line(out, 0, level);
    }
    out.push(close);
}
