//! Conversions between geometries and well-known text, well-known binary, GeoJSON and geohashes.

use std::ops::RangeInclusive;

use rutile_error::Error;
use rutile_spatial::format::{self, AxisOrder, geohash, geojson};
use rutile_spatial::{Coord, Error as SpatialError, Geometry, GeometryType as Type, Shape, Srs, srs};
use rutile_types::field_type::LENGTH_UNSPECIFIED;
use rutile_types::format::to_text;
use rutile_types::{Datum, geometry};

use super::Param::{Bytes, Int, Json, Real, Strict, Text};
use super::eval::{Args, Failure, Outcome, decode_legacy, stored};
use super::{Function, Param, Returns, function, incorrect_type};
use crate::func::json::document_tree;

/// The length in characters that MySQL reports for well-known text.
const WKT_CHARS: u32 = 16_777_216;
const GEOHASH_CHARS_MAX: u32 = 100;

const WKT: &[Param] = &[Text, Int, Text];
const WKB: &[Param] = &[Bytes, Int, Text];
const SRID: Param = Strict("SRID", &Int);
const OPTIONS: Param = Strict("options", &Int);
const GEOHASH: Param = Strict("geohash", &Text);
const GEOHASH_LENGTH: Param = Strict("geohash max length", &Int);

#[rustfmt::skip]
pub(super) const FUNCTIONS: &[Function] = &[
    reader("st_geomfromtext st_geometryfromtext", WKT, |a| from_wkt(a, None)),
    reader("st_pointfromtext", WKT, |a| from_wkt(a, Some(Type::Point))),
    reader("st_linefromtext st_linestringfromtext", WKT, |a| from_wkt(a, Some(Type::LineString))),
    reader("st_polyfromtext st_polygonfromtext", WKT, |a| from_wkt(a, Some(Type::Polygon))),
    reader("st_mpointfromtext st_multipointfromtext", WKT, |a| from_wkt(a, Some(Type::MultiPoint))),
    reader("st_mlinefromtext st_multilinestringfromtext", WKT, |a| from_wkt(a, Some(Type::MultiLineString))),
    reader("st_mpolyfromtext st_multipolygonfromtext", WKT, |a| from_wkt(a, Some(Type::MultiPolygon))),
    reader("st_geomcollfromtext st_geomcollfromtxt st_geometrycollectionfromtext", WKT, |a| {
        from_wkt(a, Some(Type::Collection))
    }),
    function("st_astext", 1, &[Bytes, Text], Returns::Text(WKT_CHARS), |a| write(a, format::to_wkt)),

    reader("st_geomfromwkb st_geometryfromwkb", WKB, |a| from_wkb(a, None)),
    reader("st_pointfromwkb", WKB, |a| from_wkb(a, Some(Type::Point))),
    reader("st_linefromwkb st_linestringfromwkb", WKB, |a| from_wkb(a, Some(Type::LineString))),
    reader("st_polyfromwkb st_polygonfromwkb", WKB, |a| from_wkb(a, Some(Type::Polygon))),
    reader("st_mpointfromwkb st_multipointfromwkb", WKB, |a| from_wkb(a, Some(Type::MultiPoint))),
    reader("st_mlinefromwkb st_multilinestringfromwkb", WKB, |a| from_wkb(a, Some(Type::MultiLineString))),
    reader("st_mpolyfromwkb st_multipolygonfromwkb", WKB, |a| from_wkb(a, Some(Type::MultiPolygon))),
    reader("st_geomcollfromwkb st_geometrycollectionfromwkb", WKB, |a| from_wkb(a, Some(Type::Collection))),
    function("st_aswkb", 1, &[Bytes, Text], Returns::Bytes(LENGTH_UNSPECIFIED), |a| write(a, format::to_wkb)),

    reader("st_geomfromgeojson", &[Strict("geojson", &Json), OPTIONS, SRID], from_geojson),
    function(
        "st_asgeojson", 1, &[Strict("geometry", &Bytes), Strict("max decimal digits", &Int), OPTIONS], Returns::Json,
        to_geojson,
    ),

    function("st_geohash", 2, &[Strict("point", &Bytes), GEOHASH_LENGTH], Returns::Text(GEOHASH_CHARS_MAX), hash_point),
    function(
        "st_geohash", 3, &[Strict("longitude", &Real), Strict("latitude", &Real), GEOHASH_LENGTH],
        Returns::Text(GEOHASH_CHARS_MAX),
        |a| Ok(geohash::encode(Coord { x: a.real(0), y: a.real(1) }, a.int(2))?.into()),
    ),
    function("st_longfromgeohash", 1, &[GEOHASH], Returns::Real, |a| Ok(geohash::decode(a.bytes(0))?.x.into())),
    function("st_latfromgeohash", 1, &[GEOHASH], Returns::Real, |a| Ok(geohash::decode(a.bytes(0))?.y.into())),
    function("st_pointfromgeohash", 2, &[GEOHASH, SRID], Returns::Subtype(Type::Point), |a| {
        let srs = a.srs_argument(1)?.unwrap_or(Srs::UNITLESS);
        Ok(stored(Shape::Point(geohash::decode(a.bytes(0))?.into()), srs))
    }),
];

/// Defines a function that returns the geometry which its first argument describes.
const fn reader(names: &'static str, params: &'static [Param], body: fn(&Args<'_>) -> Outcome) -> Function {
    function(names, 1, params, Returns::Geometry, body)
}

fn axis_order(a: &Args<'_>, index: usize) -> Outcome<AxisOrder> {
    Ok(a.text(index).map(|options| AxisOrder::from_options(&options)).transpose()?.unwrap_or_default())
}

fn from_wkt(a: &Args<'_>, class: Option<Type>) -> Outcome {
    read(a, "WKT", format::from_wkt, class)
}

fn from_wkb(a: &Args<'_>, class: Option<Type>) -> Outcome {
    read(a, "WKB", format::from_wkb, class)
}

/// Parses a geometry of the given class, with optional SRID and axis order arguments.
fn read(
    a: &Args<'_>,
    format_name: &'static str,
    parse: fn(&[u8], &Srs, AxisOrder) -> rutile_spatial::Result<Shape>,
    class: Option<Type>,
) -> Outcome {
    let srs = a.srs_argument(1)?.unwrap_or(Srs::UNITLESS);
    let shape = parse(a.bytes(0), srs, axis_order(a, 2)?)?;
    let found = shape.geometry_type();
    if class.is_some_and(|class| !found.is_a(class)) {
        return Err(SpatialError::UnexpectedType { expected: format_name, found }.into());
    }
    Ok(stored(shape, srs))
}

/// Formats a geometry, with an optional axis order argument. Its SRID need not be defined.
fn write<T: Into<Datum>>(a: &Args<'_>, print: fn(Shape, &Srs, AxisOrder) -> T) -> Outcome {
    let Geometry { srid, shape } = decode_legacy(a.bytes(0))?;
    let order = axis_order(a, 1)?;
    let srs = a.find_srs(srid).unwrap_or_else(|_| {
        a.scope.ctx.warn(&Error::UnknownAxisOrder { srid });
        Srs::UNITLESS
    });
    Ok(print(shape, srs, order).into())
}

/// Returns an optional integer argument, which must be in `range`.
fn bounded(
    a: &Args<'_>,
    index: usize,
    name: &'static str,
    range: RangeInclusive<u32>,
) -> Outcome<Option<u32>> {
    let Some(value) = a.values.get(index) else { return Ok(None) };
    let number =
        value.as_u64().and_then(|number| u32::try_from(number).ok()).filter(|number| range.contains(number));
    let wrong = || {
        Failure::Spatial(SpatialError::WrongValue { name, value: to_text(value, a.scope.arg_type(index)) })
    };
    number.map(Some).ok_or_else(wrong)
}

fn from_geojson(a: &Args<'_>) -> Outcome {
    // The other options all strip coordinates after the second.
    let rejects_extra_dimensions = bounded(a, 1, "option", 1..=4)?.unwrap_or(1) == 1;
    let srid = a.srs_argument(2)?.map(Srs::id);
    let document = geometry::to_geojson(document_tree(a.scope, a.values, 0)?);
    let Some(geometry) = geojson::read(&document, rejects_extra_dimensions, srid)? else {
        return Ok(Datum::Null);
    };
    a.find_srs(geometry.srid)?.check_input(&geometry.shape)?;
    Ok(geometry.encode().into())
}

fn to_geojson(a: &Args<'_>) -> Outcome {
    const DIGITS_MAX: u32 = i32::MAX.cast_unsigned();
    let digits = bounded(a, 1, "max decimal digits", 0..=DIGITS_MAX)?.unwrap_or(DIGITS_MAX);
    let options = bounded(a, 2, "options", 0..=7)?.unwrap_or(0);
    let document = geojson::write(&decode_legacy(a.bytes(0))?, digits, options as u8)?;
    Ok(geometry::from_geojson(document).to_bytes_checked()?.into())
}

fn hash_point(a: &Args<'_>) -> Outcome {
    let Geometry { srid, shape } = decode_legacy(a.bytes(0))?;
    let Shape::Point(point) = shape else { return Err(incorrect_type("point", "st_geohash").into()) };
    if ![0, srs::WGS84].contains(&a.find_srs(srid)?.id()) {
        return Err(Error::GeohashSrid.into());
    }
    Ok(geohash::encode(point.0, a.int(1))?.into())
}
