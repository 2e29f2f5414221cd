use super::*;
use crate::shape;

const GEOGRAPHIC: &str = r#"GEOGCS["g",DATUM["d",SPHEROID["s",6378137,298.257223563],TOWGS84[0,0,0,0,0,0,0]],
    PRIMEM["p",0],UNIT["degree",0.017453292519943278],AXIS["Lat",NORTH],AXIS["Lon",EAST]]"#;

/// Zone 32 of the Universal Transverse Mercator system.
const PROJECTION: &str = r#"PROJECTION["Transverse Mercator",AUTHORITY["EPSG","9807"]],
    PARAMETER["latitude_of_origin",0],PARAMETER["central_meridian",9],PARAMETER["scale_factor",0.9996],
    PARAMETER["false_easting",500000],PARAMETER["n",0,AUTHORITY["EPSG","8807"]],UNIT["metre",1]"#;

fn builtin(id: u32) -> &'static Srs {
    Srs::builtin(id).unwrap()
}

fn geographic(old: &str, new: &str) -> Result<Srs> {
    Srs::parse(1, &GEOGRAPHIC.replace(old, new))
}

fn projected(old: &str, new: &str) -> Result<Srs> {
    Srs::parse(1, &format!(r#"PROJCS["p",{GEOGRAPHIC},{PROJECTION}]"#).replace(old, new))
}

#[track_caller]
fn assert_transforms(point: (f64, f64), from: &Srs, to: &Srs, expected: (f64, f64), tolerance: f64) {
    let found = transform(Shape::point(point.0, point.1), from, to).unwrap().vertex_bounds().unwrap().min();
    assert!((found.x - expected.0).hypot(found.y - expected.1) <= tolerance, "{found:?}");
}

#[test]
fn every_listed_system_can_be_used() {
    let definitions: Vec<_> = builtin_definitions().collect();
    assert!(definitions.len() > 5000);
    for definition in &definitions {
        assert_eq!(builtin(definition.id).id(), definition.id);
    }
    for Definition { id, wkt, .. } in definitions.iter().step_by(50) {
        assert_eq!(&Srs::parse(*id, wkt).unwrap(), builtin(*id));
    }
    // A geocentric system and unassigned codes.
    assert!([4978, 1, 65536 + WGS84, u32::MAX].into_iter().all(|id| Srs::builtin(id).is_none()));
}

#[test]
fn predefined_systems_have_the_axes_and_units_of_mysql() {
    assert_eq!(
        [WGS84, 4269, 7084, 3857, 0].map(|id| builtin(id).is_latitude_first()),
        [true, true, false, false, false]
    );
    assert_eq!(builtin(WGS84).geographic().unwrap().ellipsoid, Ellipsoid::WGS84);
    assert_eq!(builtin(2263).convert_length(1.0, "METRE"), Ok(0.30480060960121924));
    assert_eq!(builtin(WGS84).convert_length(1852.0, "nautical mile"), Ok(1.0));
    assert_eq!(builtin(WGS84).convert_length(1.0, "meter"), Err(Error::UnitNotFound("meter".into())));
    assert_eq!(Srs::UNITLESS.convert_length(1.0, "foot"), Err(Error::UnknownLengthUnit("foot".into())));

    let grads = builtin(4807);
    assert_eq!(grads.check_input(&Shape::point(-200.0, 100.0)), Ok(()));
    assert_eq!(
        grads.check_argument(&Shape::point(0.0, 101.0)),
        Err(Error::LatitudeOutOfRange { value: 101.0, max: 100.0, in_geometry: true })
    );
}

#[test]
fn definitions_are_validated() {
    assert!(Srs::parse(1, &GEOGRAPHIC.to_lowercase().replace('[', " ( ").replace(']', ")")).is_ok());
    for (result, error) in [
        (geographic("PRIMEM[\"p\",0]", "PRIMEM(\"p\",0)"), Error::SrsParse(1)),
        (geographic("[0,0,", "[0,"), Error::SrsParse(1)),
        (geographic("6378137", "NaN"), Error::SrsParse(1)),
        (Srs::parse(1, &"A[".repeat(100_000)), Error::SrsParse(1)),
        (geographic("6378137", "0"), Error::SrsInvalidSemiMajorAxis),
        (geographic("298.257223563", "1"), Error::SrsInvalidInverseFlattening),
        (geographic("0.017453292519943278", "0"), Error::SrsInvalidAngularUnit),
        (geographic("\"p\",0", "\"p\",181"), Error::SrsInvalidPrimeMeridian),
        (geographic("EAST", "SOUTH"), Error::SrsInvalidAxes { srid: 1, first: "NORTH", second: "SOUTH" }),
        (projected("8807", "1"), Error::SrsParameterMissing { srid: 1, name: "false_northing", epsg: 8807 }),
        (projected("9807", "9806"), Error::SrsUnusedParameter { srid: 1, name: "scale_factor".into() }),
        (projected("origin\",0", "origin\",91"), Error::SrsInvalidLatitudeOfOrigin),
        (projected("9807", "9810"), Error::SrsInvalidPolarLatitude),
    ] {
        assert_eq!(result, Err(error));
    }
}

#[test]
fn a_replacement_may_only_change_names_or_add_a_datum_shift() {
    let with_shift = geographic("\"g\"", "\"h\"").unwrap();
    let without = geographic(",TOWGS84[0,0,0,0,0,0,0]", "").unwrap();
    assert!(without.can_be_replaced_by(&with_shift));
    assert!(!with_shift.can_be_replaced_by(&without));
    assert!(!with_shift.can_be_replaced_by(&geographic("EAST", "WEST").unwrap()));
    let utm = projected("\"p\"", "\"q\"").unwrap();
    assert!(utm.can_be_replaced_by(&projected("\"n\"", "\"m\"").unwrap()));
    assert!(!utm.can_be_replaced_by(&projected("500000", "0").unwrap()));
}

/// The expected coordinates are the results of MySQL.
#[test]
fn transformations_agree_with_mysql() {
    let wgs84 = builtin(WGS84);
    let ed50 = geographic(
        "6378137,298.257223563],TOWGS84[0,0,0,0,0,0,0]",
        "6378388,297],TOWGS84[-157.89,-17.16,-78.41,2.118,2.697,-1.434,-5.38]",
    )
    .unwrap();
    for (point, target, expected, tolerance) in [
        ((10.0, 52.0), builtin(3857), (1113194.9079327346, 6800125.4543972965), 1e-6),
        ((10.0, 52.0), builtin(32632), (568649.7048951696, 5761510.316555302), 1e-3),
        ((10.0, 52.0), &projected("\"p\"", "\"q\"").unwrap(), (568649.7048951696, 5761510.316555302), 1e-3),
        ((10.396918, 63.426912), &ed50, (10.39850138231576, 63.42724031799022), 1e-9),
        ((0.0, 0.0), &geographic("\"p\",0", "\"p\",1").unwrap(), (-1.0, 0.0), 0.0),
        (
            (90.0, 45.0),
            &geographic("0.017453292519943278", "0.01570796326794895").unwrap(),
            (100.0, 50.0),
            0.0,
        ),
    ] {
        assert_transforms(point, wgs84, target, expected, tolerance);
        assert_transforms(expected, target, wgs84, point, 1e-7);
    }
    let pole = || Shape::point(0.0, 90.0);
    assert_eq!(transform(pole(), wgs84, builtin(3857)), Err(Error::OutOfRange("Result")));
    assert_eq!(transform(pole(), builtin(4047), Srs::UNITLESS), Err(Error::TransformTargetNotSupported(0)));
    assert_eq!(transform(pole(), builtin(4047), wgs84), Err(Error::TransformSourceMissingToWgs84(4047)));
}

#[test]
fn ring_direction_accounts_for_the_antimeridian() {
    let ring = vec![(170.0, 0.0), (-170.0, 0.0), (-170.0, 10.0), (170.0, 0.0)];
    let original = Shape::Polygon(shape::polygon(vec![ring.into()]).unwrap());
    let mut oriented = original.clone();
    builtin(WGS84).orient_rings(&mut oriented);
    assert_eq!(oriented, original);
    Srs::UNITLESS.orient_rings(&mut oriented);
    assert_ne!(oriented, original);
}
