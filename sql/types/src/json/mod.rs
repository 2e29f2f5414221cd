//! JSON support: a tree representation for building and modifying documents, a binary storage format with
//! random access, text parsing and printing, path expressions and ordering.

mod binary;
mod order;
mod parse;
mod path;
mod print;
pub mod scalar;
pub mod schema;
pub mod size;
pub mod typed;

use std::cmp::Ordering;

pub use binary::JsonView;
pub use order::sort_key;
pub use parse::{JsonParseError, parse, parse_preserving_order};
pub use path::{Index, JsonPath, Leg};
pub use print::{pretty, quoted};

use crate::{Decimal, Duration, Time};
use rutile_error::{Error, Result};

/// A JSON value in tree form.
#[derive(Debug, Clone, PartialEq)]
pub enum Json {
    Null,
    Bool(bool),
    Int(i64),
    UInt(u64),
    Double(f64),
    Decimal(Decimal),
    String(String),
    Date(Time),
    DateTime(Time),
    /// A DATETIME that MySQL has taken from a TIMESTAMP column. Only [`typed`] JSON creates one.
    Timestamp(Time),
    Time(Duration),
    /// A value of a SQL type that has no JSON representation: the MySQL type code and the raw bytes.
    Opaque(u8, Vec<u8>),
    Array(Vec<Json>),
    /// Members with unique names, sorted by name length and then by name bytes.
    Object(Vec<(String, Json)>),
}

/// Compares member names in storage order: by length, then bytewise.
pub fn name_order(a: &str, b: &str) -> Ordering {
    a.len().cmp(&b.len()).then_with(|| a.as_bytes().cmp(b.as_bytes()))
}

impl Json {
    /// Creates an object. If a name occurs more than once, the last member wins.
    #[must_use]
    pub fn object(mut members: Vec<(String, Json)>) -> Json {
        members.sort_by(|a, b| name_order(&a.0, &b.0));
        let mut unique: Vec<(String, Json)> = Vec::with_capacity(members.len());
        for member in members {
            match unique.last_mut() {
                Some(last) if last.0 == member.0 => *last = member,
                _ => unique.push(member),
            }
        }
        Json::Object(unique)
    }

    /// JSON_TYPE().
    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Json::Null => "NULL",
            Json::Bool(_) => "BOOLEAN",
            Json::Int(_) => "INTEGER",
            Json::UInt(_) => "UNSIGNED INTEGER",
            Json::Double(_) => "DOUBLE",
            Json::Decimal(_) => "DECIMAL",
            Json::String(_) => "STRING",
            Json::Date(_) => "DATE",
            Json::DateTime(_) => "DATETIME",
            Json::Timestamp(_) => "TIMESTAMP",
            Json::Time(_) => "TIME",
            Json::Opaque(16, _) => "BIT",
            Json::Opaque(15 | 249..=254, _) => "BLOB",
            Json::Opaque(..) => "OPAQUE",
            Json::Array(_) => "ARRAY",
            Json::Object(_) => "OBJECT",
        }
    }

    /// Returns the nesting depth. A scalar has depth 1.
    #[must_use]
    pub fn depth(&self) -> usize {
        let inner = match self {
            Json::Array(elements) => elements.iter().map(Json::depth).max(),
            Json::Object(members) => members.iter().map(|(_, value)| value.depth()).max(),
            _ => None,
        };
        1 + inner.unwrap_or(0)
    }

    /// Returns the number of elements or members, or 1 for a scalar.
    #[must_use]
    pub fn length(&self) -> usize {
        match self {
            Json::Array(elements) => elements.len(),
            Json::Object(members) => members.len(),
            _ => 1,
        }
    }

    /// Encodes a value that a function has built from other documents.
    ///
    /// # Errors
    ///
    /// Returns error 3157 if it is nested more deeply than a parsed document may be.
    pub fn to_bytes_checked(&self) -> Result<Vec<u8>> {
        // The depth counts the innermost scalar, and the limit does not.
        if self.depth() > parse::DEPTH_MAX + 1 { Err(Error::JsonTooDeep) } else { Ok(self.to_bytes()) }
    }

    /// Encodes the value in the binary storage format.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        binary::encode(self, &mut out);
        out
    }
}

/// Converts a JSON parse error to a MySQL error.
#[must_use]
pub fn invalid_json_error(error: JsonParseError, argument: usize, function: &'static str) -> Error {
    match error {
        JsonParseError::Syntax(message, position) => {
            Error::InvalidJson { argument, function, message: message.to_owned(), position }
        }
        JsonParseError::TooDeep => Error::JsonTooDeep,
    }
}

/// Returns the error for an invalid path expression at the given position.
#[must_use]
pub fn invalid_path_error(position: usize) -> Error {
    Error::InvalidJsonPath { position }
}

/// Formats a binary document as text.
#[must_use]
pub fn to_string(stored: &[u8]) -> String {
    JsonView::new(stored).to_tree().to_string()
}
