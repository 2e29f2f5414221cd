//! Typed JSON: a text form of documents that loses nothing.
//!
//! JSON text does not tell a date from a string, or a decimal from a double. Typed JSON is JSON text in which
//! each such value is preceded by the name of its type and a space:
//!
//! ```text
//! {"id": UNSIGNED 7, "day": DATE "2020-01-02", "hash": OPAQUE "base64:type15:/w==", "price": DECIMAL 19.90}
//! ```
//!
//! A number without a name is a signed integer if it can be, and a double if it has a fraction or an
//! exponent.

use std::fmt::Write;

use base64::Engine as _;
use rutile_base::checkpoint::checkpoint;
use rutile_error::{Error, Result};
use rutile_proto::release::Release;

pub use super::parse::parse_typed as parse;
use super::{Json, invalid_json_error, quoted};
use crate::Decimal;
use crate::time::parse::{DateRules, parse_datetime, parse_duration};

/// The first release that can read a stored [`Json::Timestamp`].
const TIMESTAMP_RELEASE: Release = Release(0, 6, 0);

/// Returns the name that precedes a value for which JSON_TYPE() returns `json_type`, or `None` if the value's
/// text is enough.
#[must_use]
pub fn tag(json_type: &str) -> Option<&'static str> {
    match json_type {
        "UNSIGNED INTEGER" => Some("UNSIGNED"),
        "BIT" | "BLOB" | "OPAQUE" => Some("OPAQUE"),
        _ => ["DECIMAL", "DATE", "TIME", "DATETIME", "TIMESTAMP"].into_iter().find(|name| *name == json_type),
    }
}

/// Returns the value that has this tag and this unquoted text, or `None` if there is none.
#[must_use]
pub fn tagged_value(tag: &str, text: &str) -> Option<Json> {
    let rules = DateRules { allow_invalid: true, ..DateRules::fuzzy() };
    let time = || Some(parse_datetime(text, rules)?.parts.pack());
    let value = match tag {
        "UNSIGNED" => return text.parse().ok().map(Json::UInt),
        "DECIMAL" if text.contains(['e', 'E']) => return None,
        "DECIMAL" => return Decimal::parse_exact(text).map(Json::Decimal),
        "OPAQUE" => {
            let (code, data) = text.strip_prefix("base64:type")?.split_once(':')?;
            let data = base64::engine::general_purpose::STANDARD.decode(data.replace('\n', "")).ok()?;
            // MySQL would read the bytes of these column types as a decimal, a date or a time.
            let code = code.parse().ok().filter(|code| !matches!(code, 7 | 10..=12 | 246))?;
            return Some(Json::Opaque(code, data));
        }
        "DATE" => Json::Date(time()?.to_date()),
        "DATETIME" => Json::DateTime(time()?),
        "TIMESTAMP" => Json::Timestamp(time()?),
        "TIME" => Json::Time(parse_duration(text)?.round(6, true)),
        _ => return None,
    };
    (value.to_unquoted() == text).then_some(value)
}

/// Formats a document as typed JSON. Two documents have the same text only if they are identical.
#[must_use]
pub fn to_text(document: &Json) -> String {
    let mut out = String::new();
    write_value(document, &mut out);
    out
}

fn write_value(value: &Json, out: &mut String) {
    checkpoint(1);
    match value {
        Json::Array(elements) => {
            out.push('[');
            for (index, element) in elements.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                write_value(element, out);
            }
            out.push(']');
        }
        Json::Object(members) => {
            out.push('{');
            for (index, (name, value)) in members.iter().enumerate() {
                out.push_str(if index > 0 { ", " } else { "" });
                out.push_str(&quoted(name));
                out.push_str(": ");
                write_value(value, out);
            }
            out.push('}');
        }
        scalar => {
            if let Some(tag) = tag(scalar.type_name()) {
                out.push_str(tag);
                out.push(' ');
            }
            // Writing to a `String` cannot fail.
            let _ = write!(out, "{scalar}");
        }
    }
}

/// RUTILE_FROM_TYPED_JSON(): parses a document that may be stored.
///
/// # Errors
///
/// Fails on a syntax error, and on a TIMESTAMP while the cluster may have nodes that cannot read one.
pub fn from_text(text: &str) -> Result<Json> {
    let document = parse(text).map_err(|error| invalid_json_error(error, 1, "rutile_from_typed_json"))?;
    if Release::enabled() < TIMESTAMP_RELEASE && has_timestamp(&document) {
        return Err(Error::not_supported("a TIMESTAMP in JSON before the upgrade is finalized"));
    }
    Ok(document)
}

fn has_timestamp(value: &Json) -> bool {
    match value {
        Json::Array(elements) => elements.iter().any(has_timestamp),
        Json::Object(members) => members.iter().any(|(_, value)| has_timestamp(value)),
        scalar => matches!(scalar, Json::Timestamp(_)),
    }
}
