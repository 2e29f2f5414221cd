//! GeoJSON in its 2008 version, which has `crs` members (MySQL manual, "Spatial GeoJSON Functions").
//!
//! Positions are in storage order, longitude first. Member names are case-insensitive, and type names are
//! not. A feature stands for its geometry, and a feature collection for a geometry collection.

use geo::{Coord, LineString, MultiLineString, MultiPoint, MultiPolygon, Point, Polygon};

use super::rounding;
use crate::error::{Error, Result};
use crate::geometry_type::GeometryType;
use crate::shape::{self, NESTING_DEPTH_MAX, Shape};
use crate::srs::WGS84;
use crate::stored::Geometry;

/// Bits of the `options` argument of `ST_AsGeoJSON`. The long form of the CRS name overrides the short one.
const ADD_BOUNDING_BOX: u8 = 1;
const ADD_SHORT_CRS: u8 = 2;
const ADD_LONG_CRS: u8 = 4;

const URN_PREFIX: &str = "urn:ogc:def:crs:";

/// A JSON document. The SQL layer converts between this and its own representation.
#[derive(Clone, Debug, PartialEq)]
pub enum Json {
    Null,
    Bool(bool),
    Number(f64),
    String(String),
    Array(Vec<Json>),
    Object(Vec<(String, Json)>),
}

type Members = [(String, Json)];

fn type_name(kind: GeometryType) -> &'static str {
    match kind {
        GeometryType::Point => "Point",
        GeometryType::LineString => "LineString",
        GeometryType::Polygon => "Polygon",
        GeometryType::MultiPoint => "MultiPoint",
        GeometryType::MultiLineString => "MultiLineString",
        GeometryType::MultiPolygon => "MultiPolygon",
        GeometryType::Collection => "GeometryCollection",
    }
}

/// Converts a GeoJSON document to a geometry (`ST_GeomFromGeoJSON`), or to `None` if it is null or a
/// feature without a geometry.
///
/// The SRID is `srid_argument`, or else that of the top-level `crs` member, or else 4326. The caller checks
/// that the system exists, and that the coordinates are in range.
///
/// # Errors
///
/// Returns one of the `GeoJson` errors for a malformed document, and [`Error::DimensionUnsupported`] for a
/// position with more than two numbers if `reject_extra_dimensions` is set. Otherwise, those numbers are
/// dropped.
pub fn read(
    document: &Json,
    reject_extra_dimensions: bool,
    srid_argument: Option<u32>,
) -> Result<Option<Geometry>> {
    let members = match document {
        Json::Object(members) => members,
        Json::Null => return Ok(None),
        _ => return Err(Error::GeoJsonInvalid),
    };
    let document_srid = crs(members)?.unwrap_or(WGS84);
    let reader =
        Reader { reject_extra_dimensions, required_srid: srid_argument.is_none().then_some(document_srid) };
    let shape = reader.object(members, false, NESTING_DEPTH_MAX)?;
    Ok(shape.map(|shape| Geometry::new(srid_argument.unwrap_or(document_srid), shape)))
}

struct Reader {
    reject_extra_dimensions: bool,
    /// The SRID that `crs` members of nested objects must agree with.
    required_srid: Option<u32>,
}

impl Reader {
    fn object(&self, members: &Members, in_features: bool, depth: usize) -> Result<Option<Shape>> {
        if crs(members)?.zip(self.required_srid).is_some_and(|(srid, required)| srid != required) {
            return Err(Error::GeoJsonCrsNotTopLevel);
        }
        let deeper = depth.checked_sub(1).ok_or(Error::GeoJsonInvalid);
        let kind = match string_member(members, "type")? {
            "Feature" => {
                let geometry = nullable_object_member(members, "geometry")?;
                nullable_object_member(members, "properties")?;
                return geometry.map_or(Ok(None), |geometry| self.object(geometry, false, deeper?));
            }
            "FeatureCollection" if !in_features => {
                return self.collection(array_member(members, "features")?, true, deeper?);
            }
            name => GeometryType::ALL.into_iter().find(|&kind| type_name(kind) == name),
        };
        let coordinates = || array_member(members, "coordinates");
        Ok(Some(match kind.ok_or(Error::GeoJsonInvalid)? {
            GeometryType::Point => Shape::Point(self.point(coordinates()?)?),
            GeometryType::LineString => Shape::LineString(self.line(coordinates()?)?),
            GeometryType::Polygon => Shape::Polygon(self.polygon(coordinates()?)?),
            GeometryType::MultiPoint => {
                Shape::MultiPoint(MultiPoint(self.list(coordinates()?, Self::point)?))
            }
            GeometryType::MultiLineString => {
                Shape::MultiLineString(MultiLineString(self.list(coordinates()?, Self::line)?))
            }
            GeometryType::MultiPolygon => {
                Shape::MultiPolygon(MultiPolygon(self.list(coordinates()?, Self::polygon)?))
            }
            GeometryType::Collection => {
                return self.collection(array_member(members, "geometries")?, false, deeper?);
            }
        }))
    }

    fn collection(&self, elements: &[Json], of_features: bool, depth: usize) -> Result<Option<Shape>> {
        let mut shapes = Vec::new();
        for element in elements {
            let Json::Object(members) = element else {
                return Err(Error::GeoJsonWrongType { member: "geometries", expected: "object array" });
            };
            shapes.extend(self.object(members, of_features, depth)?);
        }
        Ok(Some(Shape::Collection(shapes)))
    }

    /// Reads one or more arrays with `item`.
    fn list<T>(&self, elements: &[Json], item: fn(&Self, &[Json]) -> Result<T>) -> Result<Vec<T>> {
        if elements.is_empty() {
            return Err(Error::GeoJsonInvalid);
        }
        let read = |element: &Json| match element {
            Json::Array(values) => item(self, values),
            _ => Err(Error::GeoJsonInvalid),
        };
        elements.iter().map(read).collect()
    }

    fn coord(&self, position: &[Json]) -> Result<Coord> {
        let [x, y, extra @ ..] = position else { return Err(Error::GeoJsonInvalid) };
        if !extra.is_empty() && self.reject_extra_dimensions {
            return Err(Error::DimensionUnsupported(position.len()));
        }
        let number = |value: &Json| match *value {
            Json::Number(number) if number.is_finite() => Ok(number),
            _ => Err(Error::GeoJsonWrongType { member: "array coordinate", expected: "number" }),
        };
        extra.iter().try_for_each(|value| number(value).map(drop))?;
        Ok(Coord { x: number(x)?, y: number(y)? })
    }

    fn point(&self, position: &[Json]) -> Result<Point> {
        self.coord(position).map(Point)
    }

    fn line(&self, positions: &[Json]) -> Result<LineString> {
        if positions.len() < 2 {
            return Err(Error::GeoJsonInvalid);
        }
        self.list(positions, Self::coord).map(LineString)
    }

    fn polygon(&self, rings: &[Json]) -> Result<Polygon> {
        shape::polygon(self.list(rings, Self::line)?).ok_or(Error::GeoJsonInvalid)
    }
}

/// Returns the SRID that the `crs` member of an object names, if it has one.
fn crs(members: &Members) -> Result<Option<u32>> {
    let crs = match member(members, "crs") {
        Ok(_) => nullable_object_member(members, "crs")?,
        Err(_) => None,
    };
    let Some(crs) = crs else { return Ok(None) };
    let kind = string_member(crs, "type")?;
    let properties = nullable_object_member(crs, "properties")?;
    let properties =
        properties.ok_or(Error::GeoJsonWrongType { member: "properties", expected: "object" })?;
    if !kind.eq_ignore_ascii_case("name") {
        return Err(Error::GeoJsonInvalid);
    }
    let name = string_member(properties, "name")?.to_ascii_lowercase();
    let srid = match name.strip_prefix(URN_PREFIX).map_or(name.split_once(':'), |urn| urn.split_once("::")) {
        Some(("epsg", code)) => code.parse().ok().filter(|&srid| srid > 0),
        Some(("mysql", "0")) => Some(0),
        _ => (name.strip_prefix(URN_PREFIX) == Some("ogc:1.3:crs84")).then_some(WGS84),
    };
    srid.map(Some).ok_or(Error::GeoJsonInvalid)
}

fn member<'a>(members: &'a Members, name: &'static str) -> Result<&'a Json> {
    let found = members.iter().find(|(key, _)| key.eq_ignore_ascii_case(name));
    found.map(|(_, value)| value).ok_or(Error::GeoJsonMissingMember(name))
}

fn string_member<'a>(members: &'a Members, name: &'static str) -> Result<&'a str> {
    match member(members, name)? {
        Json::String(text) => Ok(text),
        _ => Err(Error::GeoJsonWrongType { member: name, expected: "string" }),
    }
}

fn array_member<'a>(members: &'a Members, name: &'static str) -> Result<&'a [Json]> {
    match member(members, name)? {
        Json::Array(elements) => Ok(elements),
        _ => Err(Error::GeoJsonWrongType { member: name, expected: "array" }),
    }
}

fn nullable_object_member<'a>(members: &'a Members, name: &'static str) -> Result<Option<&'a Members>> {
    match member(members, name)? {
        Json::Object(members) => Ok(Some(members)),
        Json::Null => Ok(None),
        _ => Err(Error::GeoJsonWrongType { member: name, expected: "object" }),
    }
}

/// Converts a geometry to a GeoJSON object (`ST_AsGeoJSON`), rounding coordinates to `max_digits` decimals.
/// `options` is a sum of 1 for bounding boxes, 2 for a short CRS name and 4 for a long one.
///
/// # Errors
///
/// Returns [`Error::WrongValue`] if `options` has any other bit set.
pub fn write(geometry: &Geometry, max_digits: u32, options: u8) -> Result<Json> {
    if options > ADD_BOUNDING_BOX | ADD_SHORT_CRS | ADD_LONG_CRS {
        return Err(Error::WrongValue { name: "options", value: options.to_string() });
    }
    let mut shape = geometry.shape.clone();
    let round = rounding(max_digits);
    shape.map_coords(|Coord { x, y }| Coord { x: round(x), y: round(y) });
    let mut members = write_shape(&shape, options & ADD_BOUNDING_BOX != 0);
    if options & (ADD_SHORT_CRS | ADD_LONG_CRS) != 0 {
        let authority = if geometry.srid == 0 { "MySQL" } else { "EPSG" };
        let srid = geometry.srid;
        let name = match options & ADD_LONG_CRS {
            0 => format!("{authority}:{srid}"),
            _ => format!("{URN_PREFIX}{authority}::{srid}"),
        };
        let properties = Json::Object(vec![("name".into(), Json::String(name))]);
        let crs = vec![("type".into(), Json::String("name".into())), ("properties".into(), properties)];
        members.insert(0, ("crs".into(), Json::Object(crs)));
    }
    Ok(Json::Object(members))
}

fn write_shape(shape: &Shape, bounding_box: bool) -> Vec<(String, Json)> {
    fn array<T>(items: impl IntoIterator<Item = T>, item: impl Fn(T) -> Json) -> Json {
        Json::Array(items.into_iter().map(item).collect())
    }
    let position = |point: Point| array([point.x(), point.y()], Json::Number);
    let line = |line: &LineString| array(line.points(), position);
    let polygon = |polygon: &Polygon| array(shape::rings(polygon), line);
    let content = match shape {
        Shape::Point(point) => position(*point),
        Shape::LineString(points) => line(points),
        Shape::Polygon(rings) => polygon(rings),
        Shape::MultiPoint(points) => array(points.iter().copied(), position),
        Shape::MultiLineString(lines) => array(lines, line),
        Shape::MultiPolygon(polygons) => array(polygons, polygon),
        Shape::Collection(members) => {
            array(members, |member| Json::Object(write_shape(member, bounding_box)))
        }
    };
    let mut members = Vec::with_capacity(4);
    if bounding_box && let Some(bounds) = shape.vertex_bounds() {
        let min = bounds.min();
        let max = bounds.max();
        members.push(("bbox".into(), array([min.x, min.y, max.x, max.y], Json::Number)));
    }
    let kind = shape.geometry_type();
    members.push(("type".into(), Json::String(type_name(kind).into())));
    members
        .push((if kind == GeometryType::Collection { "geometries" } else { "coordinates" }.into(), content));
    members
}
