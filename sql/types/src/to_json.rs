//! Converts SQL values to JSON values.

use rutile_error::Result;

use crate::format::{bit_bytes, to_text};
use crate::json::{Json, JsonView, invalid_json_error, parse};
use crate::{Datum, FieldType, MysqlType, geometry};

impl Json {
    /// Converts a SQL value to a JSON value. A string becomes a JSON string and is not parsed.
    #[must_use]
    pub fn from_datum(value: &Datum, ty: &FieldType) -> Json {
        match value {
            Datum::Null => Json::Null,
            Datum::Int(v) if ty.boolean => Json::Bool(*v != 0),
            Datum::Int(v) => Json::Int(*v),
            Datum::UInt(_) if matches!(ty.tp, MysqlType::Enum | MysqlType::Set) => {
                Json::String(to_text(value, ty))
            }
            Datum::UInt(v) if ty.tp == MysqlType::Bit => Json::Opaque(type_code(ty.tp), bit_bytes(ty, *v)),
            Datum::UInt(v) => Json::UInt(*v),
            Datum::Double(v) => Json::Double(*v),
            Datum::Decimal(v) => Json::Decimal(*v),
            Datum::String(v) => Json::String(v.clone()),
            Datum::Bytes(v) if ty.tp == MysqlType::Json => JsonView::new(v).to_tree(),
            Datum::Bytes(v) if ty.is_geometry() => geometry::to_json(v).unwrap_or(Json::Null),
            Datum::Bytes(v) => Json::Opaque(type_code(ty.tp), v.clone()),
            Datum::Time(v) if ty.tp == MysqlType::Date => Json::Date(*v),
            Datum::Time(v) => Json::DateTime(*v),
            Datum::Duration(v) => Json::Time(*v),
        }
    }
}

/// CAST(… AS JSON): parses a string as a document, and converts any other value to a JSON value.
///
/// # Errors
///
/// Returns error 3141 for invalid JSON text, or 3157 if it is nested too deeply.
pub fn cast(value: &Datum, from: &FieldType) -> Result<Datum> {
    let document = match value {
        Datum::String(text) if from.is_string() => {
            parse(text).map_err(|error| invalid_json_error(error, 1, "cast_as_json"))?
        }
        other => Json::from_datum(other, from),
    };
    Ok(Datum::Bytes(document.to_bytes()))
}

/// Returns the MySQL type code for an opaque value.
fn type_code(tp: MysqlType) -> u8 {
    match tp {
        MysqlType::Bit => 16,
        MysqlType::TinyBlob => 249,
        MysqlType::MediumBlob => 250,
        MysqlType::LongBlob => 251,
        MysqlType::Blob => 252,
        MysqlType::Char => 254,
        MysqlType::Geometry => 255,
        MysqlType::Vector => 242,
        _ => 15,
    }
}
