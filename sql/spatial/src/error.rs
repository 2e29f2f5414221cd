//! Errors of spatial operations.

use crate::geometry_type::GeometryType;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed spatial operation. Each variant corresponds to one MySQL error, and carries the arguments of its
/// message other than the name of the SQL function. The messages are in the SQL layer's table of errors.
#[derive(Clone, Debug, PartialEq)]
pub enum Error {
    /// `ER_GIS_INVALID_DATA`.
    InvalidData,
    /// `ER_GIS_DATA_WRONG_ENDIANESS`.
    WrongEndianness,
    /// `ER_GIS_UNKNOWN_ERROR`.
    Unknown,
    /// `ER_WRONG_ARGUMENTS`.
    WrongArguments,
    /// `ER_DATA_OUT_OF_RANGE`, with the name of the value, such as `Result` or `latitude`.
    OutOfRange(&'static str),
    /// `ER_WRONG_VALUE_FOR_TYPE`.
    WrongValue { name: &'static str, value: String },
    /// `ER_UNEXPECTED_GEOMETRY_TYPE`. `expected` is a type name, or several separated by slashes.
    UnexpectedType { expected: &'static str, found: GeometryType },
    /// `ER_GIS_DIFFERENT_SRIDS`.
    DifferentSrids(u32, u32),
    /// `ER_NOT_IMPLEMENTED_FOR_CARTESIAN_SRS`, with the argument types, such as `POINT, POLYGON`.
    NotImplementedForCartesian(String),
    /// `ER_NOT_IMPLEMENTED_FOR_PROJECTED_SRS`, with the argument types.
    NotImplementedForProjected(String),
    /// `ER_NOT_IMPLEMENTED_FOR_GEOGRAPHIC_SRS`, with the argument types.
    NotImplementedForGeographic(String),
    /// `ER_NOT_SUPPORTED_YET`: an operation that MySQL has and this crate does not.
    Unsupported(String),
    /// `ER_NONPOSITIVE_RADIUS`.
    NonPositiveRadius,

    /// `ER_LONGITUDE_OUT_OF_RANGE`, or `ER_GEOMETRY_PARAM_LONGITUDE_OUT_OF_RANGE` if the value is
    /// `in_geometry`, a geometry argument. The range is `(-max, max]`.
    LongitudeOutOfRange { value: f64, max: f64, in_geometry: bool },
    /// `ER_LATITUDE_OUT_OF_RANGE`, or `ER_GEOMETRY_PARAM_LATITUDE_OUT_OF_RANGE` if the value is
    /// `in_geometry`, a geometry argument. The range is `[-max, max]`.
    LatitudeOutOfRange { value: f64, max: f64, in_geometry: bool },
    /// `ER_SRS_NOT_FOUND`.
    SrsNotFound(u32),
    /// `ER_SRS_NOT_GEOGRAPHIC`.
    SrsNotGeographic(u32),
    /// `ER_UNIT_NOT_FOUND`.
    UnitNotFound(String),
    /// `ER_GEOMETRY_IN_UNKNOWN_LENGTH_UNIT`, with the requested unit.
    UnknownLengthUnit(String),
    /// `ER_TRANSFORM_SOURCE_SRS_NOT_SUPPORTED`.
    TransformSourceNotSupported(u32),
    /// `ER_TRANSFORM_TARGET_SRS_NOT_SUPPORTED`.
    TransformTargetNotSupported(u32),
    /// `ER_TRANSFORM_SOURCE_SRS_MISSING_TOWGS84`.
    TransformSourceMissingToWgs84(u32),
    /// `ER_TRANSFORM_TARGET_SRS_MISSING_TOWGS84`.
    TransformTargetMissingToWgs84(u32),

    /// `ER_SRS_PARSE_ERROR`.
    SrsParse(u32),
    /// `ER_SRS_PROJ_PARAMETER_MISSING`.
    SrsParameterMissing { srid: u32, name: &'static str, epsg: u32 },
    /// `ER_SRS_GEOGCS_INVALID_AXES`.
    SrsInvalidAxes { srid: u32, first: &'static str, second: &'static str },
    /// `ER_SRS_INVALID_SEMI_MAJOR_AXIS`.
    SrsInvalidSemiMajorAxis,
    /// `ER_SRS_INVALID_INVERSE_FLATTENING`.
    SrsInvalidInverseFlattening,
    /// `ER_SRS_INVALID_ANGULAR_UNIT`.
    SrsInvalidAngularUnit,
    /// `ER_SRS_INVALID_PRIME_MERIDIAN`.
    SrsInvalidPrimeMeridian,
    /// `ER_SRS_UNUSED_PROJ_PARAMETER_PRESENT`.
    SrsUnusedParameter { srid: u32, name: String },
    /// `ER_SRS_INVALID_LATITUDE_OF_ORIGIN`.
    SrsInvalidLatitudeOfOrigin,
    /// `ER_SRS_INVALID_LONGITUDE_OF_ORIGIN`.
    SrsInvalidLongitudeOfOrigin,
    /// `ER_SRS_INVALID_LATITUDE_POLAR_STERE_VAR_A`.
    SrsInvalidPolarLatitude,
    /// `ER_SRS_INVALID_HEIGHT`.
    SrsInvalidHeight,
    /// `ER_SRS_INVALID_SCALING`.
    SrsInvalidScaling,
    /// `ER_SRS_INVALID_ZONE_WIDTH`.
    SrsInvalidZoneWidth,

    /// `ER_INVALID_CAST_TO_GEOMETRY`.
    InvalidCast { from: GeometryType, to: GeometryType },
    /// `ER_INVALID_CAST_POLYGON_RING_DIRECTION`.
    InvalidCastRingDirection { from: GeometryType, to: GeometryType },

    /// `ER_INVALID_GEOJSON_UNSPECIFIED`.
    GeoJsonInvalid,
    /// `ER_INVALID_GEOJSON_MISSING_MEMBER`.
    GeoJsonMissingMember(&'static str),
    /// `ER_INVALID_GEOJSON_WRONG_TYPE`.
    GeoJsonWrongType { member: &'static str, expected: &'static str },
    /// `ER_INVALID_GEOJSON_CRS_NOT_TOP_LEVEL`.
    GeoJsonCrsNotTopLevel,
    /// `ER_DIMENSION_UNSUPPORTED`, with the number of dimensions found. Two are expected.
    DimensionUnsupported(usize),

    /// `ER_INVALID_OPTION_KEY`.
    OptionKey(String),
    /// `ER_INVALID_OPTION_VALUE`.
    OptionValue { key: String, value: String },
    /// `ER_INVALID_OPTION_KEY_VALUE_PAIR`. The separator in MySQL's message is `=`.
    OptionPair(String),
    /// `ER_INVALID_OPTION_START_CHARACTER`.
    OptionStartCharacter(char),
    /// `ER_INVALID_OPTION_END_CHARACTER`.
    OptionEndCharacter(char),
    /// `ER_INVALID_OPTION_CHARACTERS`.
    OptionCharacters(String),
    /// `ER_DUPLICATE_OPTION_KEY`.
    OptionDuplicateKey(String),
}
