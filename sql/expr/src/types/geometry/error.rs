//! MySQL's numbers and messages for the errors of `rutile-spatial`.

use crate::error::Error;

/// Converts the error of a spatial operation that the SQL function `function` requested.
#[must_use]
pub fn sql_error(error: rutile_spatial::Error, function: &str) -> Error {
    use rutile_spatial::Error as E;
    let not_implemented = |types: String, kind: &str| {
        format!("{function}({types}) has not been implemented for {kind} spatial reference systems.")
    };
    let out_of_range = |axis: &str, value: f64, in_geometry: bool| match in_geometry {
        true => format!(
            "A parameter of function {function} contains a geometry with {} {value:.6}, which is out of range.",
            axis.to_lowercase()
        ),
        false => format!("{axis} {value:.6} is out of range in function {function}."),
    };
    let untransformable =
        |side: &str, srid: u32| format!("Transformation {side} SRID {srid} is not supported.");
    let no_towgs84 = " The spatial reference system has no TOWGS84 clause.";
    let in_degrees = "degrees, specified in the SRS angular unit";
    let definition = |srid: u32| format!("The spatial reference system definition for SRID {srid}");
    let geojson = || format!("Invalid GeoJSON data provided to function {function}");
    let options = || format!("The options argument in function {function}");
    let (code, message) = match error {
        E::Unsupported(what) => return Error::NotSupported { what },
        E::WrongArguments => return Error::WrongArguments { function: function.to_owned() },
        E::OutOfRange(kind) => return Error::DataOutOfRange { kind, expr: function.to_owned() },
        E::WrongValue { name, value } => {
            (1411, format!("Incorrect {name} value: '{value}' for function {function}"))
        }
        E::DifferentSrids(a, b) => (
            3033,
            format!(
                "Binary geometry function {function} given two geometries of different srids: {a} and {b}, which should have been identical."
            ),
        ),
        E::UnsupportedArgument => {
            (3034, format!("Calling geometry function {function} with unsupported types of arguments."))
        }
        E::Unknown => (3035, format!("Unknown GIS error occurred in function {function}.")),
        E::InvalidData => (3037, format!("Invalid GIS data provided to function {function}.")),
        E::WrongEndianness => (3055, "Geometry byte string must be little endian.".to_owned()),
        E::GeoJsonMissingMember(member) => {
            (3070, format!("{}: Missing required member '{member}'", geojson()))
        }
        E::GeoJsonWrongType { member, expected } => {
            (3071, format!("{}: Member '{member}' must be of type '{expected}'", geojson()))
        }
        E::GeoJsonInvalid => (3072, geojson()),
        E::GeoJsonCrsNotTopLevel => {
            (3672, format!("{}: Member 'crs' must be specified in the top level object.", geojson()))
        }
        E::DimensionUnsupported(found) => (
            3073,
            format!(
                "Unsupported number of coordinate dimensions in function {function}: Found {found}, expected 2"
            ),
        ),
        E::UnexpectedType { expected, found } => {
            (3516, format!("{expected} value is a geometry of unexpected type {found} in {function}."))
        }
        E::SrsParse(srid) => {
            (3517, format!("Can't parse the spatial reference system definition of SRID {srid}."))
        }
        E::SrsParameterMissing { srid, name, epsg } => (
            3518,
            format!(
                "{} does not specify the mandatory {name} (EPSG {epsg}) projection parameter.",
                definition(srid)
            ),
        ),
        E::SrsNotFound(srid) => (3548, format!("There's no spatial reference system with SRID {srid}.")),
        E::OptionKey(key) => (3558, format!("Invalid option key '{key}' in function {function}.")),
        E::OptionValue { key, value } => {
            (3559, format!("Invalid value '{value}' for option '{key}' in function '{function}'."))
        }
        E::OptionPair(pair) => {
            (3560, format!("The string '{pair}' is not a valid key = value pair in function {function}."))
        }
        E::OptionStartCharacter(char) => {
            (3561, format!("{} starts with the invalid character '{char}'.", options()))
        }
        E::OptionEndCharacter(char) => {
            (3562, format!("{} ends with the invalid character '{char}'.", options()))
        }
        E::OptionCharacters(chars) => {
            (3563, format!("{} contains the invalid character sequence '{chars}'.", options()))
        }
        // The misspelling is MySQL's.
        E::OptionDuplicateKey(key) => {
            (3564, format!("Duplicate option key '{key}' in funtion '{function}'."))
        }
        E::LongitudeOutOfRange { value, max, in_geometry } => (
            if in_geometry { 3731 } else { 3616 },
            format!(
                "{} It must be within (-{max:.6}, {max:.6}].",
                out_of_range("Longitude", value, in_geometry)
            ),
        ),
        E::LatitudeOutOfRange { value, max, in_geometry } => (
            if in_geometry { 3732 } else { 3617 },
            format!(
                "{} It must be within [-{max:.6}, {max:.6}].",
                out_of_range("Latitude", value, in_geometry)
            ),
        ),
        E::NotImplementedForGeographic(types) => (3618, not_implemented(types, "geographic")),
        E::NotImplementedForCartesian(types) => (3704, not_implemented(types, "Cartesian")),
        E::NotImplementedForProjected(types) => (3705, not_implemented(types, "projected")),
        E::NonPositiveRadius => (
            3706,
            format!("Invalid radius provided to function {function}: Radius must be greater than zero."),
        ),
        E::SrsNotGeographic(srid) => (
            3726,
            format!(
                "Function {function} is only defined for geographic spatial reference systems, but one of its arguments is in SRID {srid}, which is not geographic."
            ),
        ),
        E::SrsInvalidAxes { srid, first, second } => (
            3736,
            format!(
                "{} specifies invalid geographic axes '{first}' and '{second}'. One axis must be NORTH or SOUTH and the other must be EAST or WEST.",
                definition(srid)
            ),
        ),
        E::SrsInvalidSemiMajorAxis => {
            (3737, "The length of the semi-major axis must be a positive number.".to_owned())
        }
        E::SrsInvalidInverseFlattening => (
            3738,
            "The inverse flattening must be larger than 1.0, or 0.0 if the ellipsoid is a sphere.".to_owned(),
        ),
        E::SrsInvalidAngularUnit => {
            (3739, "The angular unit conversion factor must be a positive number.".to_owned())
        }
        E::SrsInvalidPrimeMeridian => {
            (3740, format!("The prime meridian must be within (-180, 180] {in_degrees}."))
        }
        E::TransformSourceNotSupported(srid) => (3741, untransformable("from", srid)),
        E::TransformTargetNotSupported(srid) => (3742, untransformable("to", srid)),
        E::TransformSourceMissingToWgs84(srid) => (3743, untransformable("from", srid) + no_towgs84),
        E::TransformTargetMissingToWgs84(srid) => (3744, untransformable("to", srid) + no_towgs84),
        E::UnknownLengthUnit(unit) => (
            3882,
            format!(
                "The geometry passed to function {function} is in SRID 0, which doesn't specify a length unit. Can't convert to '{unit}'."
            ),
        ),
        E::UnitNotFound(unit) => (3902, format!("There's no unit of measure named '{unit}'.")),
        E::InvalidCast { from, to } => {
            return Error::InvalidGeometryCast { from: from.to_string(), to: to.to_string() };
        }
        E::InvalidCastRingDirection { from, to } => {
            (4033, format!("Invalid cast from {from} to {to}. A polygon ring is in the wrong direction."))
        }
        E::SrsInvalidLatitudeOfOrigin => {
            (4105, format!("Latitude of origin must be within [-90, 90] {in_degrees}."))
        }
        E::SrsInvalidLongitudeOfOrigin => {
            (4106, format!("Longitude of origin must be within (-180, 180] {in_degrees}."))
        }
        E::SrsUnusedParameter { srid, name } => {
            (4107, format!("{} contains unused projection parameter \"{name}\".", definition(srid)))
        }
        E::SrsInvalidHeight => (4124, "Height parameter must be non negative.".to_owned()),
        E::SrsInvalidScaling => (4125, "Scaling parameter must be non negative.".to_owned()),
        E::SrsInvalidZoneWidth => (4126, "Zone width parameter must be an integer between 1-60.".to_owned()),
        E::SrsInvalidPolarLatitude => (
            4127,
            format!(
                "Latitude of origin must be +-90 {in_degrees}, in Polar Stereographic (variant A) projection method (EPSG:9810)."
            ),
        ),
    };
    Error::Spatial { code, message }
}
