//! Spatial predicates, measures, overlays and the other functions that run a geometric algorithm.

use rutile_error::Error;
use rutile_spatial::GeometryType;
use rutile_spatial::algorithm::{self, Operation, Predicate};
use rutile_types::Datum;

use super::Param::{Bytes, Geometry, LegacyGeometry as Legacy, Real, Text};
use super::eval::{Args, Outcome};
use super::{Function, Param, Returns, function};

const PAIR: &[Param] = &[Geometry, Geometry];
const PAIR_AND_UNIT: &[Param] = &[Geometry, Geometry, Text];
const WITH_NUMBER: &[Param] = &[Geometry, Real];

#[rustfmt::skip]
pub(super) const FUNCTIONS: &[Function] = &[
    predicate("st_contains", |a| relate(a, Predicate::Contains)),
    predicate("st_crosses", |a| relate(a, Predicate::Crosses)),
    predicate("st_disjoint", |a| relate(a, Predicate::Disjoint)),
    predicate("st_equals", |a| relate(a, Predicate::Equals)),
    predicate("st_intersects", |a| relate(a, Predicate::Intersects)),
    predicate("st_overlaps", |a| relate(a, Predicate::Overlaps)),
    predicate("st_touches", |a| relate(a, Predicate::Touches)),
    predicate("st_within", |a| relate(a, Predicate::Within)),
    predicate("mbrcontains", |a| relate_boxes(a, Predicate::Contains)),
    predicate("mbrcoveredby", |a| relate_boxes(a, Predicate::CoveredBy)),
    predicate("mbrcovers", |a| relate_boxes(a, Predicate::Covers)),
    predicate("mbrdisjoint", |a| relate_boxes(a, Predicate::Disjoint)),
    predicate("mbrequals", |a| relate_boxes(a, Predicate::Equals)),
    predicate("mbrintersects", |a| relate_boxes(a, Predicate::Intersects)),
    predicate("mbroverlaps", |a| relate_boxes(a, Predicate::Overlaps)),
    predicate("mbrtouches", |a| relate_boxes(a, Predicate::Touches)),
    predicate("mbrwithin", |a| relate_boxes(a, Predicate::Within)),

    function("st_area", 1, &[Geometry], Returns::Real, |a| Ok(algorithm::area(a.shape, a.srs)?.into())),
    function("st_length", 1, &[Geometry, Text], Returns::Real, |a| in_unit(a, 1, algorithm::length(a.shape, a.srs)?)),
    function("st_distance", 2, PAIR_AND_UNIT, Returns::Real, |a| {
        let [first, second] = a.prepared();
        in_unit(a, 2, first.distance(second)?)
    }),
    function("st_frechetdistance", 2, PAIR_AND_UNIT, Returns::Real, |a| {
        in_unit(a, 2, algorithm::frechet_distance(a.shape, a.other, a.srs)?)
    }),
    function("st_hausdorffdistance", 2, PAIR_AND_UNIT, Returns::Real, |a| {
        in_unit(a, 2, algorithm::hausdorff_distance(a.shape, a.other, a.srs)?)
    }),
    function("st_distance_sphere", 2, &[Geometry, Geometry, Real], Returns::Real, distance_sphere),

    function("st_union", 2, PAIR, Returns::Geometry, |a| overlay(a, Operation::Union)),
    function("st_intersection", 2, PAIR, Returns::Geometry, |a| overlay(a, Operation::Intersection)),
    function("st_difference", 2, PAIR, Returns::Geometry, |a| overlay(a, Operation::Difference)),
    function("st_symdifference", 2, PAIR, Returns::Geometry, |a| overlay(a, Operation::SymDifference)),
    function("st_buffer", 2, &[Geometry, Real, Bytes, Bytes, Bytes], Returns::Geometry, |a| {
        let strategies: Vec<&[u8]> = (2..a.values.len()).map(|index| a.bytes(index)).collect();
        a.geometry(algorithm::buffer(a.shape, a.srs, a.real(1), &strategies)?)
    }),
    function("st_buffer_strategy", 1, &[Text, Real], Returns::Bytes(16), buffer_strategy),

    function("st_centroid", 1, &[Legacy], Returns::Subtype(GeometryType::Point), |a| {
        a.geometry(algorithm::centroid(a.shape, a.srs)?)
    }),
    function("st_convexhull", 1, &[Legacy], Returns::Geometry, |a| a.geometry(algorithm::convex_hull(a.shape, a.srs)?)),
    function("st_simplify", 2, WITH_NUMBER, Returns::Geometry, |a| {
        a.geometry(algorithm::simplify(a.shape, a.srs, a.real(1))?)
    }),
    function("st_lineinterpolatepoint", 2, WITH_NUMBER, Returns::Geometry, |a| {
        a.geometry(algorithm::line_interpolate_point(a.shape, a.srs, a.real(1))?)
    }),
    function("st_lineinterpolatepoints", 2, WITH_NUMBER, Returns::Geometry, |a| {
        a.geometry(algorithm::line_interpolate_points(a.shape, a.srs, a.real(1))?)
    }),
    function("st_pointatdistance", 2, WITH_NUMBER, Returns::Geometry, |a| {
        a.geometry(algorithm::point_at_distance(a.shape, a.srs, a.real(1))?)
    }),

    function("st_issimple", 1, &[Geometry], Returns::Bool, |a| Ok(Datum::bool(algorithm::is_simple(a.shape, a.srs)?))),
    function("st_isvalid", 1, &[Geometry], Returns::Bool, |a| Ok(Datum::bool(algorithm::is_valid(a.shape, a.srs)))),
    function("st_validate", 1, &[Geometry], Returns::Geometry, |a| {
        Ok(algorithm::is_valid(a.shape, a.srs).then(|| a.values[0].clone()).into())
    }),
];

const fn predicate(name: &'static str, body: fn(&Args<'_>) -> Outcome) -> Function {
    function(name, 2, PAIR, Returns::Bool, body)
}

fn relate(a: &Args<'_>, predicate: Predicate) -> Outcome {
    let [first, second] = a.prepared();
    Ok(first.relate(predicate, second)?.map(Datum::bool).into())
}

fn relate_boxes(a: &Args<'_>, predicate: Predicate) -> Outcome {
    let [first, second] = a.prepared();
    Ok(first.relate_mbr(predicate, second).map(Datum::bool).into())
}

fn overlay(a: &Args<'_>, operation: Operation) -> Outcome {
    a.geometry(algorithm::overlay(operation, a.shape, a.other, a.srs)?)
}

/// Converts a length to the unit that the optional argument at `index` names.
fn in_unit(a: &Args<'_>, index: usize, length: Option<f64>) -> Outcome {
    match (length, a.text(index)) {
        (Some(length), Some(unit)) => Ok(a.srs.convert_length(length, &unit)?.into()),
        _ => Ok(length.into()),
    }
}

fn distance_sphere(a: &Args<'_>) -> Outcome {
    let distance = algorithm::distance_sphere(a.shape, a.other, a.srs, a.optional_real(2))?;
    if distance.is_infinite() {
        return Err(Error::SphereDistanceOverflow.into());
    }
    Ok(distance.into())
}

fn buffer_strategy(a: &Args<'_>) -> Outcome {
    let name = a.bytes(0);
    let points = a.optional_real(1);
    let strategy = algorithm::buffer_strategy(name, points)?;
    let limit = a.scope.ctx.max_points_in_geometry;
    // The number of a miter join is a ratio, not a number of points.
    if points.is_some_and(|points| points > limit.into()) && !name.eq_ignore_ascii_case(b"join_miter") {
        return Err(Error::TooManyPointsPerCircle { limit: limit.into() }.into());
    }
    Ok(strategy.to_vec().into())
}
