//! Functions that construct, cast and take apart geometries.

use rutile_error::Error;
use rutile_spatial::access::{self, Ordinate};
use rutile_spatial::{Error as SpatialError, Geometry, GeometryType as Type, Srs, construct, srs};
use rutile_types::Datum;

use super::Param::{Bytes, Geometry as Checked, Int, LegacyGeometry as Legacy, Members, Real};
use super::eval::{Args, Outcome, stored};
use super::{Function, Returns, function};

const COORDINATE: Returns = Returns::Property(&Returns::Real);

#[rustfmt::skip]
pub(super) const FUNCTIONS: &[Function] = &[
    function("point", 2, &[Real, Real], Returns::Subtype(Type::Point), |a| {
        a.geometry(construct::point(a.real(0), a.real(1))?)
    }),
    function("linestring", 1, &[Members], Returns::Geometry, |a| from_members(a, Type::LineString)),
    function("polygon", 1, &[Members], Returns::Geometry, |a| from_members(a, Type::Polygon)),
    function("multipoint", 1, &[Members], Returns::Geometry, |a| from_members(a, Type::MultiPoint)),
    function("multilinestring", 1, &[Members], Returns::Geometry, |a| from_members(a, Type::MultiLineString)),
    function("multipolygon", 1, &[Members], Returns::Geometry, |a| from_members(a, Type::MultiPolygon)),
    function("geomcollection", 0, &[Members], Returns::Geometry, |a| from_members(a, Type::Collection)),
    function("st_makeenvelope", 2, &[Legacy, Legacy], Returns::Geometry, |a| {
        Ok(stored(construct::make_envelope(a.shape, a.other, a.srs)?, Srs::UNITLESS))
    }),

    cast_to("cast_as_point", Type::Point),
    cast_to("cast_as_linestring", Type::LineString),
    cast_to("cast_as_polygon", Type::Polygon),
    cast_to("cast_as_multipoint", Type::MultiPoint),
    cast_to("cast_as_multilinestring", Type::MultiLineString),
    cast_to("cast_as_multipolygon", Type::MultiPolygon),
    cast_to("cast_as_geometrycollection", Type::Collection),

    function("st_srid", 1, &[Bytes, Int], Returns::Property(&Returns::Int), srid),
    function("st_transform", 2, &[Checked, Int], Returns::Geometry, transform),
    function("st_swapxy", 1, &[Bytes], Returns::Geometry, swap_xy),
    function("st_geometrytype", 1, &[Legacy], Returns::Text(15), |a| Ok(a.shape.geometry_type().name().into())),
    function("st_dimension", 1, &[Legacy], Returns::Int, |a| Ok(access::dimension(a.shape).map(i64::from).into())),
    function("st_isempty", 1, &[Legacy], Returns::Bool, |a| Ok(Datum::bool(a.shape.is_empty()))),
    function("st_envelope", 1, &[Legacy], Returns::Geometry, |a| a.geometry(access::envelope(a.shape, a.srs)?)),

    function("st_x", 1, &[Checked, Real], COORDINATE, |a| coordinate(a, Ordinate::X)),
    function("st_y", 1, &[Checked, Real], COORDINATE, |a| coordinate(a, Ordinate::Y)),
    function("st_latitude", 1, &[Checked, Real], COORDINATE, |a| coordinate(a, Ordinate::Latitude)),
    function("st_longitude", 1, &[Checked, Real], COORDINATE, |a| coordinate(a, Ordinate::Longitude)),

    function("st_numpoints", 1, &[Legacy], Returns::Int, |a| count(access::num_points(a.shape))),
    function("st_startpoint", 1, &[Legacy], Returns::Geometry, |a| a.geometry(access::start_point(a.shape))),
    function("st_endpoint", 1, &[Legacy], Returns::Geometry, |a| a.geometry(access::end_point(a.shape))),
    function("st_pointn", 2, &[Legacy, Int], Returns::Geometry, |a| a.geometry(access::point_n(a.shape, a.int(1)))),
    function("st_isclosed", 1, &[Legacy], Returns::Bool, is_closed),
    function("st_exteriorring", 1, &[Legacy], Returns::Geometry, |a| a.geometry(access::exterior_ring(a.shape))),
    function("st_numinteriorrings", 1, &[Legacy], Returns::Int, |a| count(access::num_interior_rings(a.shape))),
    function("st_interiorringn", 2, &[Legacy, Int], Returns::Geometry, |a| {
        a.geometry(access::interior_ring_n(a.shape, a.int(1)))
    }),
    function("st_numgeometries", 1, &[Legacy], Returns::Int, |a| count(access::num_geometries(a.shape))),
    function("st_geometryn", 2, &[Legacy, Int], Returns::Geometry, |a| {
        a.geometry(access::geometry_n(a.shape, a.int(1)))
    }),
];

const fn cast_to(name: &'static str, target: Type) -> Function {
    function(name, 1, &[Checked], Returns::Subtype(target), |a| {
        let target = a.scope.return_type().geometry.ok_or(SpatialError::Unknown)?;
        a.geometry(rutile_spatial::cast(a.shape.clone(), a.srs, target)?)
    })
}

fn from_members(a: &Args<'_>, kind: Type) -> Outcome {
    let members = (0..a.values.len()).map(|index| Geometry::decode(a.bytes(index)));
    Ok(construct::from_members(kind, members.collect::<Result<_, _>>()?)?.encode().into())
}

fn count(number: Option<usize>) -> Outcome {
    Ok(number.map(|number| number as i64).into())
}

/// Returns the SRID of a geometry, or relabels the geometry. Its present SRID need not be defined.
fn srid(a: &Args<'_>) -> Outcome {
    let target = a.srs_argument(1)?;
    let geometry = Geometry::decode(a.bytes(0))?;
    if let Some(target) = target {
        target.check_argument(&geometry.shape)?;
        return Ok(stored(geometry.shape, target));
    }
    if let Ok(srs) = a.find_srs(geometry.srid) {
        srs.check_argument(&geometry.shape)?;
    } else {
        a.scope.ctx.warn(&Error::SrsNotFoundWarning { srid: geometry.srid });
    }
    Ok(Datum::Int(geometry.srid.into()))
}

fn transform(a: &Args<'_>) -> Outcome {
    let target = a.srs_argument(1)?.unwrap_or(Srs::UNITLESS);
    if target.id() == a.srs.id() {
        return Ok(a.values[0].clone());
    }
    Ok(stored(srs::transform(a.shape.clone(), a.srs, target)?, target))
}

fn swap_xy(a: &Args<'_>) -> Outcome {
    let mut geometry = Geometry::decode(a.bytes(0))?;
    geometry.shape.swap_xy();
    Ok(stored(geometry.shape, a.find_srs(geometry.srid)?))
}

/// Returns a coordinate of a point, or the point with the coordinate replaced.
fn coordinate(a: &Args<'_>, ordinate: Ordinate) -> Outcome {
    match a.optional_real(1) {
        None => Ok(access::ordinate(a.shape, a.srs, ordinate)?.into()),
        Some(value) => a.geometry(access::with_ordinate(a.shape, a.srs, ordinate, value)?),
    }
}

fn is_closed(a: &Args<'_>) -> Outcome {
    if a.srs.geographic().is_some() {
        return Err(SpatialError::NotImplementedForGeographic(a.shape.geometry_type().to_string()).into());
    }
    Ok(access::is_closed(a.shape).map(Datum::bool).into())
}
