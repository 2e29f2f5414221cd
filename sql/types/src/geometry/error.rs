//! Converts the errors of `rutile-spatial`.

use rutile_error::Error;

/// Converts the error of a spatial operation that the SQL function `function` requested.
#[must_use]
pub fn sql_error(error: rutile_spatial::Error, function: &str) -> Error {
    use rutile_spatial::Error as E;
    let function = function.to_owned();
    match error {
        E::Unsupported(feature) => Error::NotSupported { feature },
        E::WrongArguments => Error::WrongArguments { to: function },
        E::OutOfRange(kind) => Error::ValueOutOfRange { kind, expression: function },
        E::WrongValue { name, value } => Error::WrongValueForFunction { kind: name, value, function },
        E::SrsNotFound(srid) => Error::SrsNotFound { srid },
        E::InvalidCast { from, to } => {
            Error::InvalidGeometryCast { from: from.to_string(), to: to.to_string() }
        }
        E::DifferentSrids(a, b) => Error::DifferentSrids { function, a, b },
        E::Unknown => Error::GisUnknownError { function },
        E::InvalidData => Error::GisInvalidData { function },
        E::WrongEndianness => Error::GisWrongEndianness,
        E::GeoJsonMissingMember(member) => Error::GeoJsonMissingMember { function, member },
        E::GeoJsonWrongType { member, expected } => Error::GeoJsonWrongType { function, member, expected },
        E::GeoJsonInvalid => Error::GeoJsonInvalid { function },
        E::GeoJsonCrsNotTopLevel => Error::GeoJsonCrsNotTopLevel { function },
        E::DimensionUnsupported(found) => Error::DimensionUnsupported { function, found },
        E::UnexpectedType { expected, found } => {
            Error::UnexpectedGeometryType { function, expected, found: found.to_string() }
        }
        E::SrsParse(srid) => Error::SrsParse { srid },
        E::SrsParameterMissing { srid, name, epsg } => Error::SrsParameterMissing { srid, name, epsg },
        E::OptionKey(key) => Error::InvalidOptionKey { function, key },
        E::OptionValue { key, value } => Error::InvalidOptionValue { function, key, value },
        E::OptionPair(pair) => Error::InvalidOptionPair { function, pair },
        E::OptionStartCharacter(sign) => Error::InvalidOptionStart { function, sign },
        E::OptionEndCharacter(sign) => Error::InvalidOptionEnd { function, sign },
        E::OptionCharacters(signs) => Error::InvalidOptionCharacters { function, signs },
        E::OptionDuplicateKey(key) => Error::DuplicateOptionKey { function, key },
        E::LongitudeOutOfRange { value, max, in_geometry: false } => {
            Error::LongitudeOutOfRange { function, value, max }
        }
        E::LatitudeOutOfRange { value, max, in_geometry: false } => {
            Error::LatitudeOutOfRange { function, value, max }
        }
        E::LongitudeOutOfRange { value, max, .. } => {
            Error::GeometryLongitudeOutOfRange { function, value, max }
        }
        E::LatitudeOutOfRange { value, max, .. } => {
            Error::GeometryLatitudeOutOfRange { function, value, max }
        }
        E::NotImplementedForGeographic(types) => Error::NotImplementedForGeographic { function, types },
        E::NotImplementedForCartesian(types) => Error::NotImplementedForCartesian { function, types },
        E::NotImplementedForProjected(types) => Error::NotImplementedForProjected { function, types },
        E::NonPositiveRadius => Error::NonPositiveRadius { function },
        E::SrsNotGeographic(srid) => Error::SrsNotGeographic { function, srid },
        E::SrsInvalidAxes { srid, first, second } => Error::SrsInvalidAxes { srid, first, second },
        E::SrsInvalidSemiMajorAxis => Error::SrsInvalidSemiMajorAxis,
        E::SrsInvalidInverseFlattening => Error::SrsInvalidInverseFlattening,
        E::SrsInvalidAngularUnit => Error::SrsInvalidAngularUnit,
        E::SrsInvalidPrimeMeridian => Error::SrsInvalidPrimeMeridian,
        E::TransformSourceNotSupported(srid) => Error::TransformSourceNotSupported { srid },
        E::TransformTargetNotSupported(srid) => Error::TransformTargetNotSupported { srid },
        E::TransformSourceMissingToWgs84(srid) => Error::TransformSourceMissingToWgs84 { srid },
        E::TransformTargetMissingToWgs84(srid) => Error::TransformTargetMissingToWgs84 { srid },
        E::UnknownLengthUnit(unit) => Error::UnknownLengthUnit { function, unit },
        E::UnitNotFound(unit) => Error::UnitNotFound { unit },
        E::InvalidCastRingDirection { from, to } => {
            Error::InvalidCastRingDirection { from: from.to_string(), to: to.to_string() }
        }
        E::SrsInvalidLatitudeOfOrigin => Error::SrsInvalidLatitudeOfOrigin,
        E::SrsInvalidLongitudeOfOrigin => Error::SrsInvalidLongitudeOfOrigin,
        E::SrsUnusedParameter { srid, name } => Error::SrsUnusedParameter { srid, name },
        E::SrsInvalidHeight => Error::SrsInvalidHeight,
        E::SrsInvalidScaling => Error::SrsInvalidScaling,
        E::SrsInvalidZoneWidth => Error::SrsInvalidZoneWidth,
        E::SrsInvalidPolarLatitude => Error::SrsInvalidPolarLatitude,
    }
}
