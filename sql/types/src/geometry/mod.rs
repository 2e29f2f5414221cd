//! Geometry values in SQL: their errors, their JSON form, and the spatial reference systems of a cluster.
//!
//! A value is a binary string in MySQL's storage format. `rutile-spatial` decodes it and implements all
//! operations.

mod error;
mod systems;

use rutile_spatial::GeometryType;
use rutile_spatial::format::geojson;

pub use self::error::sql_error;
pub use self::systems::{SpatialSystems, SrsDefinition};
use super::field_type::geometry_type_name;
use super::json::Json;

/// The `options` of ST_AsGeoJSON that add the reference system's name in its long form.
const LONG_CRS_OPTION: u8 = 4;

/// Returns the keyword of a type in CAST.
#[must_use]
pub fn cast_name(target: GeometryType) -> &'static str {
    if target == GeometryType::Collection { "geometrycollection" } else { geometry_type_name(Some(target)) }
}

/// Returns the GeoJSON object that a value becomes in a JSON document, or `None` if the value is malformed.
pub(super) fn to_json(value: &[u8]) -> Option<Json> {
    let geometry = rutile_spatial::Geometry::decode(value).ok()?;
    geojson::write(&geometry, i32::MAX.cast_unsigned(), LONG_CRS_OPTION).ok().map(from_geojson)
}

/// Converts the output of the GeoJSON writer to a JSON value.
pub fn from_geojson(value: geojson::Json) -> Json {
    use geojson::Json as G;
    match value {
        G::Null => Json::Null,
        G::Bool(value) => Json::Bool(value),
        G::Number(number) => Json::Double(number),
        G::String(text) => Json::String(text),
        G::Array(items) => Json::Array(items.into_iter().map(from_geojson).collect()),
        G::Object(members) => {
            Json::object(members.into_iter().map(|(name, value)| (name, from_geojson(value))).collect())
        }
    }
}

/// Converts a JSON value to the input of the GeoJSON reader. Temporal and opaque scalars become strings.
pub fn to_geojson(value: Json) -> geojson::Json {
    use geojson::Json as G;
    match value {
        Json::Null => G::Null,
        Json::Bool(value) => G::Bool(value),
        Json::Int(number) => G::Number(number as f64),
        Json::UInt(number) => G::Number(number as f64),
        Json::Double(number) => G::Number(number),
        Json::Decimal(number) => G::Number(number.to_f64()),
        Json::String(text) => G::String(text),
        Json::Array(items) => G::Array(items.into_iter().map(to_geojson).collect()),
        Json::Object(members) => {
            G::Object(members.into_iter().map(|(name, value)| (name, to_geojson(value))).collect())
        }
        other => G::String(other.to_string()),
    }
}
