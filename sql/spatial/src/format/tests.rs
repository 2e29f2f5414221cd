//! The expected results are those of MySQL.

use super::geojson::Json;
use super::*;
use crate::shape::NESTING_DEPTH_MAX;
use crate::srs::WGS84;
use crate::stored::Geometry;

fn parse(text: &str) -> Result<Shape> {
    from_wkt(text.as_bytes(), Srs::UNITLESS, AxisOrder::default())
}

fn object<const N: usize>(members: [(&str, Json); N]) -> Json {
    Json::Object(members.map(|(name, value)| (name.to_owned(), value)).into())
}

fn numbers(values: &[f64]) -> Json {
    Json::Array(values.iter().copied().map(Json::Number).collect())
}

#[test]
fn wkt_is_normalized() {
    for (text, expected) in [
        (" point ( .5 +1. ) ", "POINT(0.5 1)"),
        ("POINT(1-2)", "POINT(1 -2)"),
        ("POINT(1e15 1e14)", "POINT(1e15 100000000000000)"),
        ("POINT(1e-15 1e-16)", "POINT(0.000000000000001 1e-16)"),
        ("POINT(1234567890123456.7 -0)", "POINT(1234567890123456.8 -0)"),
        ("POINT(1.2345e-14 1.2345678901e-14)", "POINT(0.000000000000012345 1.2345678901e-14)"),
        ("MULTIPOINT(1 1, 2 2)", "MULTIPOINT((1 1),(2 2))"),
        ("GeometryCollection(GeometryCollection())", "GEOMETRYCOLLECTION(GEOMETRYCOLLECTION EMPTY)"),
    ] {
        assert_eq!(to_wkt(parse(text).unwrap(), Srs::UNITLESS, AxisOrder::default()), expected);
    }
}

#[test]
fn malformed_wkt_is_rejected() {
    for text in [
        "",
        "POINT EMPTY",
        "POINT(1 2 3)",
        "POINT(1e 2)",
        "POINT(1e400 2)",
        "POINT(1 2)x",
        "LINESTRING(0 0)",
        "POLYGON((0 0,1 1,0 0))",
        "POLYGON((0 0,1 1,1 0,2 2))",
        "MULTIPOINT()",
        "MULTIPOINT(1 1,(2 2))",
        "GEOMETRYCOLLECTION(POINT(1 1),)",
    ] {
        assert_eq!(parse(text), Err(Error::InvalidData), "{text}");
    }
}

#[test]
fn wkb_may_be_big_endian_but_stored_values_may_not() {
    let wkb = [&[0, 0, 0, 0, 1], &1f64.to_be_bytes()[..], &2f64.to_be_bytes()].concat();
    assert_eq!(from_wkb(&wkb, Srs::UNITLESS, AxisOrder::default()), Ok(Shape::point(1.0, 2.0)));
    assert_eq!(Geometry::decode(&[&[0; 4], &wkb[..]].concat()), Err(Error::InvalidData));
}

#[test]
fn decoders_bound_depth_and_distrust_counts() {
    let wkb = |bytes: &[u8]| from_wkb(bytes, Srs::UNITLESS, AxisOrder::default());
    for depth in [NESTING_DEPTH_MAX, NESTING_DEPTH_MAX + 1, 100_000] {
        let text = "GEOMETRYCOLLECTION(".repeat(depth) + &")".repeat(depth);
        let bytes = [[1, 7, 0, 0, 0, 1, 0, 0, 0].repeat(depth - 1), vec![1, 7, 0, 0, 0, 0, 0, 0, 0]].concat();
        assert_eq!(parse(&text).is_ok(), depth == NESTING_DEPTH_MAX);
        assert_eq!(wkb(&bytes), parse(&text));
    }
    for code in 2..=7 {
        assert_eq!(wkb(&[1, code, 0, 0, 0, 255, 255, 255, 255]), Err(Error::InvalidData));
    }
}

#[test]
fn axis_order_applies_to_geographic_systems() {
    let read = |srid, options| {
        from_wkt(b"POINT(1 100)", Srs::builtin(srid).unwrap(), AxisOrder::from_options(options)?)
    };
    assert_eq!(read(WGS84, " "), Ok(Shape::point(100.0, 1.0)));
    assert_eq!(read(3857, "axis-order=lat-long"), Ok(Shape::point(1.0, 100.0)));
    for (options, error) in [
        (
            " AXIS-order = LONG-lat ",
            Error::LatitudeOutOfRange { value: 100.0, max: 90.0, in_geometry: false },
        ),
        ("=a", Error::OptionStartCharacter('=')),
        ("a=b,", Error::OptionEndCharacter(',')),
        ("a=b, ,c=d", Error::OptionCharacters(",,".into())),
        ("A=b=C", Error::OptionPair("a=b=c".into())),
        ("A=b,a=c", Error::OptionDuplicateKey("a".into())),
        ("z=b,y=c", Error::OptionKey("y".into())),
        ("axis-order=x", Error::OptionValue { key: "axis-order".into(), value: "x".into() }),
    ] {
        assert_eq!(read(WGS84, options), Err(error));
    }
}

#[test]
fn geohashes_stop_when_exact_and_round_to_their_precision() {
    assert_eq!(geohash::encode((0.0, 0.0).into(), 5).unwrap(), "s0000");
    assert_eq!(geohash::encode((10.0, 10.0).into(), 100).unwrap(), "s1z0gs3y0zh7w1z0gs3y0zw");
    assert_eq!(geohash::encode((0.0, 91.0).into(), 1), Err(Error::OutOfRange("latitude")));
    assert_eq!(geohash::decode(b"0"), Ok((-158.0, -68.0).into()));
    assert_eq!(geohash::decode(b"U4pruydqqvj"), Ok((10.40744, 57.64911).into()));
    assert!(geohash::decode(b"").is_err() && geohash::decode(b"sa").is_err());
}

#[test]
fn geojson_features_stand_for_their_geometries() {
    let kind = |name: &str| ("TYPE", Json::String(name.into()));
    let feature = |geometry| object([kind("Feature"), ("geometry", geometry), ("properties", Json::Null)]);
    let point = object([kind("Point"), ("coordinates", numbers(&[1.0, 2.0, 3.0]))]);
    let features = Json::Array(vec![feature(Json::Null), feature(point)]);
    let document = object([kind("FeatureCollection"), ("features", features)]);

    let expected = Geometry::new(WGS84, Shape::Collection(vec![Shape::point(1.0, 2.0)]));
    assert_eq!(geojson::read(&document, false, None), Ok(Some(expected)));
    assert_eq!(geojson::read(&document, true, None), Err(Error::DimensionUnsupported(3)));
    assert_eq!(geojson::read(&feature(Json::Null), true, None), Ok(None));
    assert_eq!(
        geojson::read(&object([kind("Point")]), true, None),
        Err(Error::GeoJsonMissingMember("coordinates"))
    );
}

#[test]
fn geojson_has_optional_members() {
    let text = |text: &str| Json::String(text.into());
    let expected = object([
        ("crs", object([("type", text("name")), ("properties", object([("name", text("EPSG:3857"))]))])),
        ("bbox", numbers(&[1.25, 3.0, 1.25, 3.0])),
        ("type", text("Point")),
        ("coordinates", numbers(&[1.25, 3.0])),
    ]);
    assert_eq!(geojson::write(&Geometry::new(3857, Shape::point(1.255, 2.999)), 2, 3), Ok(expected));
}
