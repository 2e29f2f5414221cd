//! Interprets and validates a reference system definition (MySQL manual, "CREATE SPATIAL REFERENCE SYSTEM").
//!
//! ```text
//! GEOGCS[name, DATUM[name, SPHEROID[name, a, 1/f], TOWGS84[...]?], PRIMEM[name, longitude],
//!        UNIT[name, radians], AXIS[name, direction], AXIS[name, direction]]
//! PROJCS[name, GEOGCS[...], PROJECTION[name], PARAMETER[name, value]..., UNIT[name, metres], (AXIS, AXIS)?]
//! ```
//!
//! Every clause but `TOWGS84` and `AXIS` may end with `AUTHORITY[organization, code]`.

use geo::Coord;

use super::geographic::{self, Ellipsoid, Geographic};
use super::projection::{self, Parameter, Projection};
use super::syntax::{Clause, Value};
use super::{Kind, Srs, WGS84};
use crate::error::{Error, Result};

const DIRECTIONS: [&str; 5] = ["NORTH", "SOUTH", "EAST", "WEST", "OTHER"];

/// The `AUTHORITY` clause of an element.
#[derive(Clone, Copy, PartialEq)]
enum Authority {
    Absent,
    Epsg(u32),
    Other,
}

impl Authority {
    fn epsg_code(self) -> Option<u32> {
        if let Self::Epsg(code) = self { Some(code) } else { None }
    }
}

/// The values of a clause that have not been read yet. Methods return `None` if the next value is not theirs.
struct Values<'a>(&'a [Value<'a>]);

impl<'a> Values<'a> {
    fn next<T>(&mut self, accept: impl FnOnce(&'a Value<'a>) -> Option<T>) -> Option<T> {
        let (first, rest) = self.0.split_first()?;
        accept(first).inspect(|_| self.0 = rest)
    }

    fn text(&mut self) -> Option<&'a str> {
        self.next(|value| if let Value::Text(text) = value { Some(*text) } else { None })
    }

    fn number(&mut self) -> Option<f64> {
        self.next(|value| if let Value::Number(number) = value { Some(*number) } else { None })
    }

    /// Reads the clause `keyword` with `read`, which must consume all of its values.
    fn clause<T>(&mut self, keyword: &str, read: impl FnOnce(&mut Self) -> Option<T>) -> Option<T> {
        self.next(|value| match value {
            Value::Clause(clause) => Self::read(clause, keyword, read),
            _ => None,
        })
    }

    fn read<T>(
        clause: &'a Clause<'a>,
        keyword: &str,
        read: impl FnOnce(&mut Self) -> Option<T>,
    ) -> Option<T> {
        let mut values = clause.is(keyword).then_some(Self(&clause.values))?;
        read(&mut values).filter(|_| values.0.is_empty())
    }

    fn authority(&mut self) -> Authority {
        match self.clause("AUTHORITY", |values| values.text().zip(values.text())) {
            Some((name, code)) if name.eq_ignore_ascii_case("EPSG") => {
                code.parse().map_or(Authority::Other, Authority::Epsg)
            }
            Some(_) => Authority::Other,
            None => Authority::Absent,
        }
    }

    /// Reads `keyword[name, number, authority?]`.
    fn quantity(&mut self, keyword: &str) -> Option<(&'a str, f64, Authority)> {
        self.clause(keyword, |values| Some((values.text()?, values.number()?, values.authority())))
    }

    fn axis(&mut self) -> Option<&'static str> {
        self.clause("AXIS", |values| {
            values.text()?;
            values.next(|value| match value {
                Value::Word(word) => DIRECTIONS.into_iter().find(|name| name.eq_ignore_ascii_case(word)),
                _ => None,
            })
        })
    }
}

/// A `GEOGCS` clause that has not been validated.
struct GeographicClause {
    ellipsoid: Ellipsoid,
    to_wgs84: Option<[f64; 7]>,
    prime_meridian: f64,
    unit_radians: f64,
    axes: [&'static str; 2],
    /// Whether the authority is EPSG 4326, and the authorities of the parts do not contradict that.
    claims_wgs84: bool,
}

impl GeographicClause {
    fn read(values: &mut Values) -> Option<Self> {
        values.text()?;
        let ((ellipsoid, spheroid), to_wgs84, datum) = values.clause("DATUM", |values| {
            values.text()?;
            let spheroid = values.clause("SPHEROID", |values| {
                values.text()?;
                let ellipsoid =
                    Ellipsoid { semi_major_m: values.number()?, inverse_flattening: values.number()? };
                Some((ellipsoid, values.authority()))
            })?;
            let to_wgs84 = values.clause("TOWGS84", |values| {
                std::iter::from_fn(|| values.number()).collect::<Vec<_>>().try_into().ok()
            });
            Some((spheroid, to_wgs84, values.authority()))
        })?;
        let (_, prime_meridian, meridian) = values.quantity("PRIMEM")?;
        let (_, unit_radians, unit) = values.quantity("UNIT")?;
        let axes = [values.axis()?, values.axis()?];
        let claims_wgs84 = values.authority() == Authority::Epsg(WGS84)
            && [(spheroid, 7030), (datum, 6326), (meridian, 8901), (unit, 9122)]
                .iter()
                .all(|&(authority, code)| [Authority::Absent, Authority::Epsg(code)].contains(&authority));
        Some(Self { ellipsoid, to_wgs84, prime_meridian, unit_radians, axes, claims_wgs84 })
    }

    fn validate(self, srid: u32) -> Result<Geographic> {
        let Self { ellipsoid, to_wgs84, unit_radians, axes: [first, second], .. } = self;
        let unit_degrees = geographic::unit_degrees(unit_radians);
        if ellipsoid.semi_major_m <= 0.0 {
            return Err(Error::SrsInvalidSemiMajorAxis);
        }
        if ellipsoid.inverse_flattening != 0.0 && ellipsoid.inverse_flattening <= 1.0 {
            return Err(Error::SrsInvalidInverseFlattening);
        }
        if unit_radians <= 0.0 || !unit_degrees.is_finite() {
            return Err(Error::SrsInvalidAngularUnit);
        }
        let prime_meridian_degrees = self.prime_meridian * unit_degrees;
        if prime_meridian_degrees.abs() > 180.0 {
            return Err(Error::SrsInvalidPrimeMeridian);
        }
        let latitude_first = matches!(first, "NORTH" | "SOUTH");
        let (x, y) = match if latitude_first { (second, first) } else { (first, second) } {
            ("EAST", "NORTH") => (1.0, 1.0),
            ("EAST", "SOUTH") => (1.0, -1.0),
            ("WEST", "NORTH") => (-1.0, 1.0),
            ("WEST", "SOUTH") => (-1.0, -1.0),
            _ => return Err(Error::SrsInvalidAxes { srid, first, second }),
        };
        let is_wgs84 = self.claims_wgs84
            && (ellipsoid, prime_meridian_degrees, unit_degrees) == (Ellipsoid::WGS84, 0.0, 1.0)
            && self.axes == ["NORTH", "EAST"]
            && to_wgs84.is_none_or(|shift| shift == [0.0; 7]);
        Ok(Geographic {
            ellipsoid,
            unit_radians,
            unit_degrees,
            prime_meridian_degrees,
            direction: Coord { x, y },
            latitude_first,
            to_wgs84: to_wgs84.or(is_wgs84.then_some([0.0; 7])),
            is_wgs84,
        })
    }
}

/// Builds the system that `definition` describes. `proj_string` is the same definition in the syntax of the
/// PROJ library, if it is known.
pub(super) fn interpret(id: u32, definition: &Clause, proj_string: Option<&str>) -> Result<Srs> {
    if let Some(geographic) = Values::read(definition, "GEOGCS", GeographicClause::read) {
        return Ok(Srs { id, kind: Kind::Geographic(geographic.validate(id)?) });
    }
    let projected = Values::read(definition, "PROJCS", |values| {
        values.text()?;
        let base = values.clause("GEOGCS", GeographicClause::read)?;
        let method = values.clause("PROJECTION", |values| Some((values.text()?, values.authority())))?;
        let parameters: Vec<_> = std::iter::from_fn(|| values.quantity("PARAMETER"))
            .map(|(name, value, authority)| Parameter { name, value, epsg: authority.epsg_code() })
            .collect();
        let (_, unit_m, _) = values.quantity("UNIT")?;
        let axes = match values.axis() {
            Some(first) => Some([first, values.axis()?]),
            None => None,
        };
        values.authority();
        Some((base, method, parameters, unit_m, axes))
    });
    let (base, (method_name, method), parameters, unit_m, axes) = projected.ok_or(Error::SrsParse(id))?;
    let base = base.validate(id)?;
    let method =
        projection::Method::new(id, method_name, method.epsg_code(), &parameters, base.unit_degrees)?;
    let proj_string = proj_string.map(str::to_owned);
    let proj_string = proj_string.or_else(|| proj4wkt::wkt_to_projstring(&definition.to_string()).ok());
    let projection = Projection::new(method, unit_m, axes, proj_string.as_deref());
    Ok(Srs { id, kind: Kind::Projected(base, Box::new(projection)) })
}
