//! Fuzz tests of all decoders. Each takes a valid input, checks that it survives a round trip, and then
//! mutates it. A decoder must not panic, and whatever it accepts must be well-formed.
//!
//! `SPATIAL_FUZZ_SECONDS` sets the duration of each test. By default, a test runs one batch of cases.

use std::time::{Duration, Instant};

use geo::{Coord, LineString, MultiLineString, Polygon};
use proptest::collection::vec;
use proptest::num::f64::{NEGATIVE, NORMAL, POSITIVE, SUBNORMAL, ZERO};
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::{Config, TestRunner};

use crate::format::geojson::{self, Json};
use crate::format::{AxisOrder, from_wkb, from_wkt, geohash, to_wkb, to_wkt};
use crate::srs::{self, WGS84};
use crate::{Geometry, GeometryType, Shape, Srs, Stored};

const ORDER: AxisOrder = AxisOrder::SridDefined;

fn fuzz<S: Strategy>(strategy: S, check: impl Fn(S::Value)) {
    let seconds = std::env::var("SPATIAL_FUZZ_SECONDS").map_or(0, |seconds| seconds.parse().unwrap());
    let deadline = Instant::now() + Duration::from_secs(seconds);
    loop {
        let mut runner = TestRunner::new(Config { failure_persistence: None, ..Config::default() });
        let result = runner.run(&strategy, |value| {
            check(value);
            Ok(())
        });
        result.unwrap_or_else(|failure| panic!("{failure}"));
        if Instant::now() >= deadline {
            return;
        }
    }
}

fn shapes() -> impl Strategy<Value = Shape> {
    let number = prop_oneof![(-9..9).prop_map(f64::from), POSITIVE | NEGATIVE | NORMAL | SUBNORMAL | ZERO];
    let coord = (number.clone(), number).prop_map(Coord::from);
    let line = |length_min| vec(coord.clone(), length_min..6).prop_map(LineString);
    // A ring may be closed by chance, so four points are needed before `Polygon::new` closes it.
    let polygon = (line(4), vec(line(4), 0..2)).prop_map(|(exterior, holes)| Polygon::new(exterior, holes));
    let flat = prop_oneof![
        coord.clone().prop_map(|coord| Shape::Point(coord.into())),
        line(2).prop_map(Shape::LineString),
        polygon.clone().prop_map(Shape::Polygon),
        vec(coord.clone(), 1..3).prop_map(|points| Shape::MultiPoint(points.into())),
        vec(line(2), 1..3).prop_map(|lines| Shape::MultiLineString(MultiLineString(lines))),
        vec(polygon, 1..3).prop_map(|polygons| Shape::MultiPolygon(polygons.into())),
    ];
    flat.prop_recursive(3, 8, 3, |member| vec(member, 0..3).prop_map(Shape::Collection))
}

/// Replaces a number of bytes at a position by other bytes.
type Edit = (Index, usize, Vec<u8>);

/// Returns edits that insert random bytes, or one of the `|`-separated `tokens`.
fn edits(tokens: &'static str) -> impl Strategy<Value = Vec<Edit>> {
    let token = select(tokens.split('|').map(Vec::from).collect::<Vec<_>>());
    vec((any::<Index>(), 0..5usize, prop_oneof![1 => vec(any::<u8>(), 0..5), 3 => token]), 0..4)
}

fn mutate(input: impl Into<Vec<u8>>, edits: Vec<Edit>) -> Vec<u8> {
    let mut bytes = input.into();
    for (position, length, replacement) in edits {
        let start = position.index(bytes.len() + 1);
        bytes.splice(start..bytes.len().min(start + length), replacement);
    }
    bytes
}

/// Checks that a shape, and each cast of it, can be stored and read back.
fn assert_well_formed(shape: Shape) {
    let casts = GeometryType::ALL.map(|to| crate::cast(shape.clone(), Srs::UNITLESS, to));
    for shape in casts.into_iter().flatten().chain([shape]) {
        let geometry = Geometry::new(0, shape);
        assert_eq!(Geometry::decode(&geometry.encode()), Ok(geometry));
    }
}

#[test]
fn stored_values_and_wkb() {
    fuzz((shapes(), edits("\0|\x01|\x02|\x03|\x04|\x07|\0\0\0\0|\x01\0\0\0")), |(shape, edits)| {
        let wkb = to_wkb(shape.clone(), Srs::UNITLESS, ORDER);
        assert_eq!(from_wkb(&wkb, Srs::UNITLESS, ORDER), Ok(shape));
        let wkb = mutate(wkb, edits);
        from_wkb(&wkb, Srs::UNITLESS, ORDER).into_iter().for_each(assert_well_formed);

        let bytes = [&WGS84.to_le_bytes(), &wkb[..]].concat();
        let summary = Geometry::decode(&bytes).map(|Geometry { srid, shape }| Stored {
            srid,
            geometry_type: shape.geometry_type(),
            vertex_bounds: shape.vertex_bounds(),
        });
        assert_eq!(Stored::scan(&bytes), summary);
    });
}

#[test]
fn well_known_text() {
    fuzz((shapes(), edits("|(|)|,| |-|.|e|e999|0|EMPTY|POINT|GEOMETRYCOLLECTION(")), |(shape, edits)| {
        let text = to_wkt(shape.clone(), Srs::UNITLESS, ORDER);
        assert_eq!(from_wkt(text.as_bytes(), Srs::UNITLESS, ORDER), Ok(shape));
        from_wkt(&mutate(text, edits), Srs::UNITLESS, ORDER).into_iter().for_each(assert_well_formed);
    });
}

/// Replaces the value that `path` leads to, or removes it if there is no replacement.
fn mutate_json(json: &mut Json, path: &[Index], replacement: Option<Json>) {
    match (json, path, replacement) {
        (Json::Array(items), [last], None) if !items.is_empty() => _ = items.remove(last.index(items.len())),
        (Json::Object(items), [last], None) if !items.is_empty() => _ = items.remove(last.index(items.len())),
        (Json::Array(items), [first, rest @ ..], new) if !items.is_empty() => {
            mutate_json(first.get_mut(items), rest, new);
        }
        (Json::Object(items), [first, rest @ ..], new) if !items.is_empty() => {
            mutate_json(&mut first.get_mut(items).1, rest, new);
        }
        (json, _, new) => *json = new.unwrap_or(Json::Null),
    }
}

#[test]
fn geojson_documents() {
    let words =
        "Feature|FeatureCollection|Point|Polygon|MultiPolygon|type|geometry|features|properties|crs|EPSG:1";
    let word = select(words.split('|').map(String::from).collect::<Vec<_>>());
    let scalar = prop_oneof![
        Just(Json::Null),
        any::<f64>().prop_map(Json::Number),
        word.clone().prop_map(Json::String)
    ];
    let json = scalar.prop_recursive(3, 12, 4, move |value| {
        let members = vec((word.clone(), value.clone()), 0..4);
        prop_oneof![vec(value, 0..4).prop_map(Json::Array), members.prop_map(Json::Object)]
    });
    let edits = vec((vec(any::<Index>(), 0..7), proptest::option::of(json)), 1..3);
    fuzz((shapes(), any::<u32>(), 2..8u8, edits), |(shape, srid, options, edits)| {
        let geometry = Geometry::new(srid, shape);
        let mut document = geojson::write(&geometry, u32::MAX, options).unwrap();
        assert_eq!(geojson::read(&document, true, None), Ok(Some(geometry)));
        edits.into_iter().for_each(|(path, replacement)| mutate_json(&mut document, &path, replacement));
        if let Ok(Some(geometry)) = geojson::read(&document, false, None) {
            assert_well_formed(geometry.shape);
        }
    });
}

#[test]
fn geohashes() {
    fuzz((-180.0..=180.0, -90.0..=90.0, 12..=100i64, edits("0|z|Z|a")), |(x, y, length, edits)| {
        let hash = geohash::encode(Coord { x, y }, length).unwrap();
        let error = geohash::decode(hash.as_bytes()).unwrap() - Coord { x, y };
        assert!(error.x.hypot(error.y) < 1e-6);
        if let Ok(point) = geohash::decode(&mutate(hash, edits)) {
            assert!(point.x.abs() <= 180.0 + 1e-9 && point.y.abs() <= 90.0 + 1e-9);
        }
    });
}

#[test]
fn axis_order_options() {
    fuzz(edits("=|,| |axis-order|lat-long"), |edits| {
        _ = AxisOrder::from_options(&String::from_utf8_lossy(&mutate("axis-order=long-lat", edits)));
    });
}

#[test]
fn reference_system_definitions() {
    let definitions: Vec<_> = (2000..33_000).step_by(7).filter_map(srs::builtin_definition).collect();
    let edits = edits("|[|]|,|\"|0|9|90|-|.|e300|e-300");
    let wgs84 = Srs::builtin(WGS84).unwrap();
    fuzz(
        (select(definitions), edits, -180.0..=180.0, -90.0..=90.0, -9..300),
        |(definition, edits, x, y, exponent)| {
            let Ok(srs) = Srs::parse(1, &String::from_utf8_lossy(&mutate(definition.wkt, edits))) else {
                return;
            };
            srs::transform(Shape::point(x, y), wgs84, &srs).into_iter().for_each(assert_well_formed);
            srs::transform(Shape::point(x * 10f64.powi(exponent), y), &srs, wgs84)
                .into_iter()
                .for_each(assert_well_formed);
        },
    );
}
