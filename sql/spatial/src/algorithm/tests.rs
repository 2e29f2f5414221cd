//! The algorithms against MySQL's answers, the `geo` crate on the plane, and GeographicLib on the ellipsoid.

use std::cell::Cell;

use geo::{Coord, LineString, MultiLineString, Polygon, Relate};
use geographiclib_rs::{DirectGeodesic, Geodesic, InverseGeodesic};
use proptest::prelude::*;

use super::*;
use crate::error::Error;
use crate::format::{AxisOrder, from_wkt, to_wkt};
use crate::shape::Shape;
use crate::srs::{Srs, WGS84};

const PLANE: &Srs = Srs::UNITLESS;
const OPERATIONS: [Operation; 4] =
    [Operation::Union, Operation::Intersection, Operation::Difference, Operation::SymDifference];
const SQUARE: &str = "POLYGON((0 0,10 0,10 10,0 10,0 0))";

fn earth() -> &'static Srs {
    Srs::builtin(WGS84).unwrap()
}

/// Parses WKT with the longitude first.
fn wkt(text: &str) -> Shape {
    from_wkt(text.as_bytes(), PLANE, AxisOrder::default()).unwrap()
}

fn relate(predicate: Predicate, a: &Shape, b: &Shape, srs: &Srs) -> Result<Option<bool>, Error> {
    Prepared::new(a, srs).relate(predicate, &Prepared::new(b, srs))
}

fn relate_mbr(predicate: Predicate, a: &Shape, b: &Shape, srs: &Srs) -> Option<bool> {
    Prepared::new(a, srs).relate_mbr(predicate, &Prepared::new(b, srs))
}

fn distance(a: &Shape, b: &Shape, srs: &Srs) -> Result<Option<f64>, Error> {
    Prepared::new(a, srs).distance(&Prepared::new(b, srs))
}

fn text(shape: Shape) -> String {
    to_wkt(shape, PLANE, AxisOrder::default())
}

fn holds(predicate: Predicate, a: &Shape, b: &Shape, srs: &Srs) -> bool {
    relate(predicate, a, b, srs).unwrap() == Some(true)
}

fn polygon(points: impl IntoIterator<Item = (f64, f64)>) -> Shape {
    Shape::Polygon(Polygon::new(points.into_iter().collect(), Vec::new()))
}

/// Generates points, lines and polygons with the given ordinates. They need not be valid.
fn shapes(ordinate: impl Strategy<Value = f64> + 'static) -> impl Strategy<Value = Shape> {
    let ordinate = ordinate.boxed();
    let points = |count| prop::collection::vec((ordinate.clone(), ordinate.clone()), count);
    prop_oneof![
        1 => points(1..2).prop_map(|points| Shape::Point(points[0].into())),
        1 => points(2..4).prop_map(|points| Shape::MultiPoint(points.into())),
        2 => points(2..5).prop_map(|points| Shape::LineString(points.into())),
        1 => (points(2..4), points(2..4))
            .prop_map(|(a, b)| Shape::MultiLineString(MultiLineString(vec![a.into(), b.into()]))),
        5 => points(4..7).prop_map(polygon),
    ]
}

/// Generates valid and simple shapes on a small grid, where shared vertices and edges are frequent.
fn grid_shapes() -> impl Strategy<Value = Shape> {
    let is_regular = |shape: &Shape| is_valid(shape, PLANE) && is_simple(shape, PLANE).unwrap();
    shapes((0..7).prop_map(f64::from)).prop_filter("irregular", is_regular)
}

fn to_geo(shape: &Shape) -> geo::Geometry {
    match shape.clone() {
        Shape::Point(point) => point.into(),
        Shape::MultiPoint(points) => points.into(),
        Shape::LineString(line) => line.into(),
        Shape::MultiLineString(lines) => lines.into(),
        Shape::Polygon(polygon) => polygon.into(),
        other => unreachable!("{other:?} is not generated"),
    }
}

/// Moves a shape from the grid to the ellipsoid: to middle latitudes, the antimeridian, or around a pole.
fn place(mut shape: Shape, site: usize) -> Shape {
    shape.map_coords(|Coord { x, y }| match site {
        0 => (x + 10.0, y + 45.0).into(),
        1 => ((x * 5.0 + 345.0) % 360.0 - 180.0, y * 5.0 - 15.0).into(),
        _ => {
            let latitude = 90.0 - 3.0 * (x - 3.1).hypot(y - 2.7);
            ((y - 2.7).atan2(x - 3.1).to_degrees(), if site == 2 { latitude } else { -latitude }).into()
        }
    });
    shape
}

fn is_member(operation: Operation, a: bool, b: bool) -> bool {
    match operation {
        Operation::Union => a || b,
        Operation::Intersection => a && b,
        Operation::Difference => a && !b,
        Operation::SymDifference => a != b,
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        max_local_rejects: u32::MAX,
        max_global_rejects: u32::MAX,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn predicates_agree_with_geo(a in grid_shapes(), b in grid_shapes()) {
        let matrix = to_geo(&a).relate(&to_geo(&b));
        for (predicate, expected) in [
            (Predicate::Intersects, matrix.is_intersects()),
            (Predicate::Within, matrix.is_within()),
            (Predicate::Contains, matrix.is_contains()),
            (Predicate::Covers, matrix.is_covers()),
            (Predicate::Equals, matrix.is_equal_topo()),
            (Predicate::Touches, matrix.is_touches()),
            (Predicate::Crosses, matrix.is_crosses()),
            (Predicate::Overlaps, matrix.is_overlaps()),
        ] {
            let found = relate(predicate, &a, &b, PLANE).unwrap();
            prop_assert!(found.is_none_or(|found| found == expected), "{predicate:?}");
        }
    }

    #[test]
    fn overlays_contain_the_right_points(a in grid_shapes(), b in grid_shapes(), site in 0..5usize) {
        let srs = if site == 4 { PLANE } else { earth() };
        let place = |shape| if site == 4 { shape } else { place(shape, site) };
        let a = place(a);
        let b = place(b);
        prop_assume!(is_valid(&a, srs) && is_valid(&b, srs));
        for operation in OPERATIONS {
            let result = match overlay(operation, &a, &b, srs) {
                Err(Error::Unsupported(_)) if site != 4 => continue,
                result => result.unwrap(),
            };
            prop_assert!(is_valid(&result, srs), "{operation:?} {result:?}");
            for cell in 0..36 {
                let point = place(Shape::point(f64::from(cell % 6) + 0.3719, f64::from(cell / 6) + 0.5813));
                let [a, b, found] = [&a, &b, &result].map(|shape| holds(Predicate::Intersects, &point, shape, srs));
                prop_assert_eq!(found, is_member(operation, a, b), "{:?} {:?}", operation, point);
            }
        }
    }

    #[test]
    fn buffers_contain_the_near_points(shape in grid_shapes(), radius in 0.1..4.0, x in -3.0..9.0, y in -3.0..9.0) {
        let point = Shape::point(x, y);
        let result = buffer(&shape, PLANE, radius, &[]).unwrap();
        let ratio = distance(&shape, &point, PLANE).unwrap().unwrap() / radius;
        prop_assert!(is_valid(&result, PLANE));
        prop_assert!((0.99..1.01).contains(&ratio) || holds(Predicate::Within, &point, &result, PLANE) == (ratio < 1.0));
    }

    #[test]
    fn shapes_that_intersect_have_bounds_that_do(a in grid_shapes(), b in grid_shapes(), site in 0..4usize) {
        let a = place(a, site);
        let b = place(b, site);
        let intersects = holds(Predicate::Intersects, &a, &b, earth());
        prop_assert!(!intersects || relate_mbr(Predicate::Intersects, &a, &b, earth()) == Some(true));
    }

    #[test]
    fn distance_to_a_geodesic_agrees_with_geographiclib(
        (x, y, azimuth) in (-180.0..180.0, -89.0..89.0, -180.0..180.0),
        (length_m, fraction, offset_m) in (1e4..8e6, 0.05..0.95, 1e4..2e6),
    ) {
        let exact = Geodesic::wgs84();
        let (end_y, end_x) = exact.direct(y, x, azimuth, length_m);
        let (foot_y, foot_x, heading): (f64, f64, f64) = exact.direct(y, x, azimuth, length_m * fraction);
        let (point_y, point_x) = exact.direct(foot_y, foot_x, heading + 90.0, offset_m);
        let line = Shape::LineString(LineString::from(vec![(x, y), (end_x, end_y)]));
        let found = distance(&Shape::point(point_x, point_y), &line, earth()).unwrap().unwrap();
        prop_assert!((found - offset_m).abs() < 2e-5 * (offset_m + length_m), "{found}");
        let whole: f64 = exact.inverse(y, x, end_y, end_x);
        prop_assert!((length(&line, earth()).unwrap().unwrap() / whole - 1.0).abs() < 2e-5);
    }

    #[test]
    fn extreme_input_does_not_panic(
        [a, b] in prop::array::uniform2(shapes(prop::sample::select(
            &[0.0, -0.0, 5e-324, 1e-17, 1.0, 45.0, -90.0, 90.0, -180.0, 180.0, 1e17, 1e200, f64::MAX, f64::MIN][..],
        ))),
        amount in prop::sample::select(&[-1e308, -1.0, 1e-9, 0.5, 1e6, 1e308][..]),
        is_geographic: bool,
    ) {
        let mut a = a;
        let mut b = b;
        let srs = if is_geographic { earth() } else { PLANE };
        for shape in [&mut a, &mut b].into_iter().filter(|_| is_geographic) {
            shape.map_coords(|Coord { x, y }| (x.clamp(-180.0, 180.0), y.clamp(-90.0, 90.0)).into());
        }
        let both = Shape::Collection(vec![a.clone(), b.clone()]);
        let mut results = OPERATIONS.map(|operation| overlay(operation, &a, &b, srs).ok()).to_vec();
        results.extend([buffer(&a, srs, amount, &[]).ok(), line_interpolate_point(&a, srs, amount).ok()]);
        results.extend([centroid(&a, srs), convex_hull(&a, srs), simplify(&a, srs, amount)].map(|r| r.ok().flatten()));
        for shape in results.into_iter().flatten() {
            prop_assert!(crate::Geometry::decode(&crate::Geometry::new(0, shape).encode()).is_ok());
        }
        let _ = (relate(Predicate::Within, &both, &b, srs), relate_mbr(Predicate::Within, &a, &b, srs));
        let _ = (distance(&a, &b, srs), area(&a, srs), is_valid(&both, srs), is_simple(&both, srs));
    }
}

#[test]
fn overlays_have_the_form_that_mysql_returns() {
    use Operation::*;
    let shifted = "POLYGON((5 5,15 5,15 15,5 15,5 5))";
    let adjacent = "POLYGON((10 0,20 0,20 10,10 10,10 0))";
    for (operation, other, expected) in [
        (Union, shifted, "POLYGON((5 10,0 10,0 0,10 0,10 5,15 5,15 15,5 15,5 10))"),
        (Intersection, shifted, "POLYGON((5 10,5 5,10 5,10 10,5 10))"),
        (Difference, shifted, "POLYGON((5 10,0 10,0 0,10 0,10 5,5 5,5 10))"),
        (Union, adjacent, "POLYGON((20 10,0 10,0 0,10 0,20 0,20 10))"),
        (Intersection, adjacent, "LINESTRING(10 0,10 10)"),
        (Intersection, "LINESTRING(-5 5,0 5,0 7,5 7,15 7)", "LINESTRING(0 5,0 7,5 7,10 7)"),
        (Intersection, "POINT(11 0)", "GEOMETRYCOLLECTION EMPTY"),
    ] {
        assert_eq!(text(overlay(operation, &wkt(SQUARE), &wkt(other), PLANE).unwrap()), expected);
    }
}

#[test]
fn buffers_follow_their_strategies() {
    let flat = buffer_strategy(b"end_flat", None).unwrap();
    let miter = buffer_strategy(b"join_miter", Some(5.0)).unwrap();
    let corner = buffer(&wkt("LINESTRING(0 0,10 0,10 10)"), PLANE, 1.0, &[&flat, &miter]).unwrap();
    assert_eq!(text(corner), "POLYGON((9 1,0 1,0 -1,10 -1,11 -1,11 0,11 10,9 10,9 1))");
    assert_eq!(text(buffer(&wkt(SQUARE), PLANE, -1.0, &[]).unwrap()), "POLYGON((9 1,9 9,1 9,1 1,9 1))");
    for distance in [-5.0, -6.0, -11.0, -100.0] {
        assert_eq!(buffer(&wkt(SQUARE), PLANE, distance, &[]), Ok(Shape::EMPTY));
    }
    assert_eq!(buffer(&wkt(SQUARE), PLANE, 1.0, &[&flat]), Err(Error::WrongArguments));
}

#[test]
fn buffers_of_long_rough_outlines_are_valid() {
    let points = (0..600).map(|index| {
        let angle = f64::from(index) / 96.0;
        let radius = 10.0 + f64::from(index * index % 7) / 20.0;
        (radius * angle.cos(), radius * angle.sin())
    });
    let line = Shape::LineString(points.clone().collect());
    let disc = polygon(points);
    for (shape, distance, inner, outer) in
        [(&disc, 2.0, 0.0, 12.2), (&disc, -2.0, 0.0, 8.0), (&line, 2.0, 8.0, 12.2)]
    {
        let result = buffer(shape, PLANE, distance, &[]).unwrap();
        let expected = std::f64::consts::PI * (outer * outer - inner * inner);
        assert!(is_valid(&result, PLANE) && (area(&result, PLANE).unwrap() / expected - 1.0).abs() < 0.01);
        assert!(
            matches!(result, Shape::Polygon(result) if result.interiors().len() == usize::from(inner > 0.0))
        );
    }
}

#[test]
fn a_collection_is_the_union_of_its_members() {
    let halves =
        wkt("GEOMETRYCOLLECTION(POLYGON((0 0,10 0,10 10,0 0)),POLYGON((0 0,10 10,0 10,0 0)),POINT(0 5))");
    assert!(holds(Predicate::Equals, &halves, &wkt(SQUARE), PLANE));
    assert!(holds(Predicate::Contains, &halves, &wkt("POINT(5 5)"), PLANE));
    assert!(holds(Predicate::Touches, &halves, &wkt("LINESTRING(0 5,-1 5)"), PLANE));
    assert_eq!(relate(Predicate::Disjoint, &halves, &Shape::EMPTY, PLANE), Ok(None));
}

#[test]
fn geodesic_polygons_cross_the_antimeridian_and_surround_poles() {
    for (polygon, inside, outside) in [
        ("POLYGON((170 -10,-170 -10,-170 10,170 10,170 -10))", "POINT(-180 0)", "POINT(0 0)"),
        ("POLYGON((0 80,120 80,-120 80,0 80))", "POINT(33 90)", "POINT(60 82)"),
        ("POLYGON((0 -80,120 -80,-120 -80,0 -80))", "POINT(0 -90)", "POINT(0 0)"),
        ("POLYGON((170 0,-170 0,0 90,170 0))", "POINT(180 89)", "POINT(0 89)"),
        ("POLYGON((0 40,60 40,60 50,0 50,0 40))", "POINT(30 52)", "POINT(30 42)"),
    ] {
        let polygon = wkt(polygon);
        let inside = wkt(inside);
        assert!(holds(Predicate::Contains, &polygon, &inside, earth()), "{polygon:?}");
        assert_eq!(relate_mbr(Predicate::Covers, &polygon, &inside, earth()), Some(true));
        assert!(holds(Predicate::Disjoint, &polygon, &wkt(outside), earth()), "{polygon:?}");
    }
}

#[test]
fn geographic_measures_are_those_of_mysql() {
    let is_close = |found: f64, expected: f64| (found / expected - 1.0).abs() < 1e-10;
    let between = |a, b| distance(&wkt(a), &wkt(b), earth()).unwrap().unwrap();
    assert!(is_close(between("POINT(10 50)", "POINT(11 51)"), 131_936.616_540_318_82));
    assert!(is_close(between("POINT(0 0)", "POINT(0 10)"), 1_105_843.247_087_976));
    assert!(is_close(area(&wkt("POLYGON((0 0,1 0,1 1,0 0))"), earth()).unwrap(), 6_154_855_102.021_9));
    assert!(is_close(
        area(&wkt("POLYGON((0 80,120 80,-120 80,0 80))"), earth()).unwrap(),
        1_634_783_588_571.125
    ));
}

#[test]
fn validity_requires_a_connected_interior() {
    let with_hole = |hole| is_valid(&wkt(&format!("POLYGON((0 0,10 0,10 10,0 10,0 0),({hole}))")), PLANE);
    assert!(with_hole("0 5,5 4,5 6,0 5"));
    assert!(!with_hole("0 5,10 5,5 6,0 5"));
    assert!(!with_hole("20 5,25 4,25 6,20 5"));
}

#[test]
fn unbounded_or_inexact_results_are_refused() {
    let is_refused = |result| matches!(result, Err(Error::Unsupported(_)));
    let strategy = buffer_strategy(b"point_circle", Some(1e18)).unwrap();
    assert!(is_refused(buffer(&Shape::point(0.0, 0.0), PLANE, 1.0, &[&strategy])));
    assert!(is_refused(line_interpolate_points(&wkt("LINESTRING(0 0,1 1)"), PLANE, 1e-300)));
    let far = wkt("POLYGON((1e15 0,2e15 0,2e15 1e15,1e15 0))");
    assert!(is_refused(overlay(Operation::Union, &wkt(SQUARE), &far, PLANE)));
    let antipodal = wkt("POLYGON((170 0,180 0,180 -10,170 0))");
    assert!(is_refused(overlay(Operation::Union, &wkt(SQUARE), &antipodal, earth())));
}

#[test]
fn work_grows_almost_linearly_and_is_reported() {
    thread_local!(static STEPS: Cell<usize> = const { Cell::new(0) });
    set_hooks(Hooks { checkpoint: |steps| STEPS.set(STEPS.get() + steps), use_memory: |_| {} });
    let count = 10_000;
    let circle = |x: f64| {
        let angles = (0..count).map(|index| std::f64::consts::TAU * index as f64 / count as f64);
        polygon(angles.map(|angle| (x + angle.cos(), angle.sin())))
    };
    assert!(holds(Predicate::Overlaps, &circle(0.0), &circle(0.5), PLANE));
    assert!(is_valid(&overlay(Operation::Union, &circle(0.0), &circle(0.5), PLANE).unwrap(), PLANE));
    assert!((count..count * 1000).contains(&STEPS.get()), "{}", STEPS.get());
}
