//! Errors of spatial operations.

use crate::geometry_type::GeometryType;

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// A failed spatial operation. Each variant corresponds to one MySQL error, and carries the arguments of its
/// message other than the name of the SQL function.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Error {
    /// `ER_GIS_INVALID_DATA`.
    #[error("invalid GIS data")]
    InvalidData,
    /// `ER_GIS_DATA_WRONG_ENDIANESS`.
    #[error("geometry byte string must be little endian")]
    WrongEndianness,
    /// `ER_GIS_UNKNOWN_ERROR`.
    #[error("unknown GIS error")]
    Unknown,
    /// `ER_WRONG_ARGUMENTS`.
    #[error("incorrect arguments")]
    WrongArguments,
    /// `ER_DATA_OUT_OF_RANGE`, with the name of the value, such as `Result` or `latitude`.
    #[error("{0} value is out of range")]
    OutOfRange(&'static str),
    /// `ER_WRONG_VALUE_FOR_TYPE`.
    #[error("incorrect {name} value: '{value}'")]
    WrongValue { name: &'static str, value: String },
    /// `ER_UNEXPECTED_GEOMETRY_TYPE`. `expected` is a type name, or several separated by slashes.
    #[error("{expected} value is a geometry of unexpected type {found}")]
    UnexpectedType { expected: &'static str, found: GeometryType },
    /// `ER_GIS_DIFFERENT_SRIDS`.
    #[error("two geometries of different srids: {0} and {1}")]
    DifferentSrids(u32, u32),
    /// `ER_NOT_IMPLEMENTED_FOR_CARTESIAN_SRS`, with the argument types, such as `POINT, POLYGON`.
    #[error("({0}) has not been implemented for Cartesian spatial reference systems")]
    NotImplementedForCartesian(String),
    /// `ER_NOT_IMPLEMENTED_FOR_PROJECTED_SRS`, with the argument types.
    #[error("({0}) has not been implemented for projected spatial reference systems")]
    NotImplementedForProjected(String),
    /// `ER_NOT_IMPLEMENTED_FOR_GEOGRAPHIC_SRS`, with the argument types.
    #[error("({0}) has not been implemented for geographic spatial reference systems")]
    NotImplementedForGeographic(String),
    /// `ER_NOT_SUPPORTED_YET`: an operation that MySQL has and this crate does not.
    #[error("{0} is not supported")]
    Unsupported(String),
    /// `ER_NONPOSITIVE_RADIUS`.
    #[error("radius must be greater than zero")]
    NonPositiveRadius,

    /// `ER_LONGITUDE_OUT_OF_RANGE`, or `ER_GEOMETRY_PARAM_LONGITUDE_OUT_OF_RANGE` if the value is
    /// `in_geometry`, a geometry argument. The range is `(-max, max]`.
    #[error("longitude {value:.6} is out of range (-{max:.6}, {max:.6}]")]
    LongitudeOutOfRange { value: f64, max: f64, in_geometry: bool },
    /// `ER_LATITUDE_OUT_OF_RANGE`, or `ER_GEOMETRY_PARAM_LATITUDE_OUT_OF_RANGE` if the value is
    /// `in_geometry`, a geometry argument. The range is `[-max, max]`.
    #[error("latitude {value:.6} is out of range [-{max:.6}, {max:.6}]")]
    LatitudeOutOfRange { value: f64, max: f64, in_geometry: bool },
    /// `ER_SRS_NOT_FOUND`.
    #[error("there is no spatial reference system with SRID {0}")]
    SrsNotFound(u32),
    /// `ER_SRS_NOT_GEOGRAPHIC`.
    #[error("SRID {0} is not geographic")]
    SrsNotGeographic(u32),
    /// `ER_UNIT_NOT_FOUND`.
    #[error("there is no unit of measure named '{0}'")]
    UnitNotFound(String),
    /// `ER_GEOMETRY_IN_UNKNOWN_LENGTH_UNIT`, with the requested unit.
    #[error("SRID 0 has no length unit to convert to '{0}'")]
    UnknownLengthUnit(String),
    /// `ER_TRANSFORM_SOURCE_SRS_NOT_SUPPORTED`.
    #[error("transformation from SRID {0} is not supported")]
    TransformSourceNotSupported(u32),
    /// `ER_TRANSFORM_TARGET_SRS_NOT_SUPPORTED`.
    #[error("transformation to SRID {0} is not supported")]
    TransformTargetNotSupported(u32),
    /// `ER_TRANSFORM_SOURCE_SRS_MISSING_TOWGS84`.
    #[error("source SRID {0} has no TOWGS84 clause")]
    TransformSourceMissingToWgs84(u32),
    /// `ER_TRANSFORM_TARGET_SRS_MISSING_TOWGS84`.
    #[error("target SRID {0} has no TOWGS84 clause")]
    TransformTargetMissingToWgs84(u32),

    /// `ER_SRS_PARSE_ERROR`.
    #[error("cannot parse the definition of SRID {0}")]
    SrsParse(u32),
    /// `ER_SRS_PROJ_PARAMETER_MISSING`.
    #[error("the definition of SRID {srid} lacks the projection parameter {name} (EPSG {epsg})")]
    SrsParameterMissing { srid: u32, name: &'static str, epsg: u32 },
    /// `ER_SRS_GEOGCS_INVALID_AXES`.
    #[error("the definition of SRID {srid} has the invalid geographic axes {first} and {second}")]
    SrsInvalidAxes { srid: u32, first: &'static str, second: &'static str },
    /// `ER_SRS_INVALID_SEMI_MAJOR_AXIS`.
    #[error("the length of the semi-major axis must be a positive number")]
    SrsInvalidSemiMajorAxis,
    /// `ER_SRS_INVALID_INVERSE_FLATTENING`.
    #[error("the inverse flattening must be larger than 1, or 0 for a sphere")]
    SrsInvalidInverseFlattening,
    /// `ER_SRS_INVALID_ANGULAR_UNIT`.
    #[error("the angular unit conversion factor must be a positive number")]
    SrsInvalidAngularUnit,
    /// `ER_SRS_INVALID_PRIME_MERIDIAN`.
    #[error("the prime meridian must be within (-180, 180] degrees")]
    SrsInvalidPrimeMeridian,
    /// `ER_SRS_UNUSED_PROJ_PARAMETER_PRESENT`.
    #[error("the definition of SRID {srid} contains the unused projection parameter {name}")]
    SrsUnusedParameter { srid: u32, name: String },
    /// `ER_SRS_INVALID_LATITUDE_OF_ORIGIN`.
    #[error("the latitude of origin must be within [-90, 90] degrees")]
    SrsInvalidLatitudeOfOrigin,
    /// `ER_SRS_INVALID_LONGITUDE_OF_ORIGIN`.
    #[error("the longitude of origin must be within (-180, 180] degrees")]
    SrsInvalidLongitudeOfOrigin,
    /// `ER_SRS_INVALID_LATITUDE_POLAR_STERE_VAR_A`.
    #[error("the latitude of origin of a polar stereographic projection must be a pole")]
    SrsInvalidPolarLatitude,
    /// `ER_SRS_INVALID_HEIGHT`.
    #[error("the height parameter must not be negative")]
    SrsInvalidHeight,
    /// `ER_SRS_INVALID_SCALING`.
    #[error("the scaling parameter must not be negative")]
    SrsInvalidScaling,
    /// `ER_SRS_INVALID_ZONE_WIDTH`.
    #[error("the zone width must be an integer between 1 and 60")]
    SrsInvalidZoneWidth,

    /// `ER_INVALID_CAST_TO_GEOMETRY`.
    #[error("invalid cast from {from} to {to}")]
    InvalidCast { from: GeometryType, to: GeometryType },
    /// `ER_INVALID_CAST_POLYGON_RING_DIRECTION`.
    #[error("invalid cast from {from} to {to}: a polygon ring is in the wrong direction")]
    InvalidCastRingDirection { from: GeometryType, to: GeometryType },

    /// `ER_INVALID_GEOJSON_UNSPECIFIED`.
    #[error("invalid GeoJSON data")]
    GeoJsonInvalid,
    /// `ER_INVALID_GEOJSON_MISSING_MEMBER`.
    #[error("missing required GeoJSON member '{0}'")]
    GeoJsonMissingMember(&'static str),
    /// `ER_INVALID_GEOJSON_WRONG_TYPE`.
    #[error("GeoJSON member '{member}' must be of type '{expected}'")]
    GeoJsonWrongType { member: &'static str, expected: &'static str },
    /// `ER_INVALID_GEOJSON_CRS_NOT_TOP_LEVEL`.
    #[error("GeoJSON member 'crs' must be specified in the top level object")]
    GeoJsonCrsNotTopLevel,
    /// `ER_DIMENSION_UNSUPPORTED`, with the number of dimensions found. Two are expected.
    #[error("unsupported number of coordinate dimensions: {0}")]
    DimensionUnsupported(usize),

    /// `ER_INVALID_OPTION_KEY`.
    #[error("invalid option key '{0}'")]
    OptionKey(String),
    /// `ER_INVALID_OPTION_VALUE`.
    #[error("invalid value '{value}' for option '{key}'")]
    OptionValue { key: String, value: String },
    /// `ER_INVALID_OPTION_KEY_VALUE_PAIR`. The separator in MySQL's message is `=`.
    #[error("the string '{0}' is not a valid key = value pair")]
    OptionPair(String),
    /// `ER_INVALID_OPTION_START_CHARACTER`.
    #[error("the options argument starts with the invalid character '{0}'")]
    OptionStartCharacter(char),
    /// `ER_INVALID_OPTION_END_CHARACTER`.
    #[error("the options argument ends with the invalid character '{0}'")]
    OptionEndCharacter(char),
    /// `ER_INVALID_OPTION_CHARACTERS`.
    #[error("the options argument contains the invalid character sequence '{0}'")]
    OptionCharacters(String),
    /// `ER_DUPLICATE_OPTION_KEY`.
    #[error("duplicate option key '{0}'")]
    OptionDuplicateKey(String),
}
