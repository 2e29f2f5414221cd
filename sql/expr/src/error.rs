//! Errors of type conversion and expression evaluation, with their MySQL error numbers and SQLSTATEs.

use thiserror::Error;

/// Result type of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An evaluation or type inference error. `Display` produces MySQL's message.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Error {
    /// A value that does not fit its column or conversion target.
    #[error("Out of range value for column '{column}' at row {row}")]
    OutOfRangeColumn { column: String, row: u64 },
    /// NULL was assigned to a NOT NULL column.
    #[error("Column '{column}' cannot be null")]
    BadNull { column: String },
    /// A value was truncated when stored in a column, or is not a member of the ENUM or SET.
    #[error("Data truncated for column '{column}' at row {row}")]
    DataTruncated { column: String, row: u64 },
    /// A string longer than its column.
    #[error("Data too long for column '{column}' at row {row}")]
    DataTooLong { column: String, row: u64 },
    /// A string is not a valid value for a temporal column.
    #[error("Incorrect {kind} value: '{value}' for column '{column}' at row {row}")]
    IncorrectTemporalColumn { kind: &'static str, value: String, column: String, row: u64 },
    /// A string is not a valid value for a numeric or string column.
    #[error("Incorrect {kind} value: '{value}' for column '{column}' at row {row}")]
    IncorrectColumn { kind: &'static str, value: String, column: String, row: u64 },
    /// Only a valid prefix of a string was converted; the rest was ignored.
    #[error("Truncated incorrect {kind} value: '{value}'")]
    TruncatedWrong { kind: &'static str, value: String },
    /// CAST truncated a string.
    #[error("Truncated incorrect {kind}({length}) value: '{value}'")]
    TruncatedText { kind: &'static str, length: u32, value: String },
    /// A string is not a valid value of the target type.
    #[error("Incorrect {kind} value: '{value}'")]
    IncorrectValue { kind: &'static str, value: String },
    /// A numeric literal exceeds the range of DOUBLE.
    #[error("Illegal {kind} '{value}' value found during parsing")]
    IllegalLiteral { kind: &'static str, value: String },
    /// A literal such as DATE'…' that is not valid.
    #[error("Incorrect {kind} value: '{value}'")]
    WrongLiteral { kind: &'static str, value: String },
    /// A string argument is not valid for the function.
    #[error("Incorrect {kind} value: '{value}' for function {function}")]
    WrongValueForFunction { kind: &'static str, value: String, function: &'static str },
    /// An arithmetic result overflowed; `kind` is DOUBLE, BIGINT, BIGINT UNSIGNED or DECIMAL.
    #[error("{kind} value is out of range in '{expr}'")]
    DataOutOfRange { kind: &'static str, expr: String },
    /// Division by zero (a warning unless sql_mode makes it an error).
    #[error("Division by 0")]
    DivisionByZero,
    /// The argument of a logarithm is outside its domain.
    #[error("Invalid argument for logarithm")]
    InvalidLogarithm,
    /// The result of date arithmetic is out of range.
    #[error("Datetime function: {function} field overflow")]
    DatetimeOverflow { function: &'static str },
    /// A wrong number of arguments for a built-in function.
    #[error("Incorrect parameter count in the call to native function '{function}'")]
    WrongParamCount { function: String },
    /// An argument is out of range.
    #[error("Incorrect parameters in the call to native function '{function}'")]
    WrongParametersToNative { function: &'static str },
    /// Binary and nonbinary strings were mixed in a pattern match.
    #[error("Character set '{a}' cannot be used in conjunction with '{b}' in call to {function}.")]
    CharacterSetMismatch { a: &'static str, b: &'static str, function: String },
    /// The arguments are not valid for the function.
    #[error("Incorrect arguments to {function}")]
    WrongArguments { function: String },
    /// A window frame offset is negative, NULL or not an integer.
    #[error("Window '{window}': frame start or end is negative, NULL or of non-integral type")]
    IllegalFrame { window: String },
    /// A user-level lock name is invalid.
    #[error(
        "Incorrect user-level lock name '{name}'. The name is empty, NULL, or can not be expressed in the current character-set."
    )]
    WrongLockName { name: String },
    #[error("User-level lock name '{name}' should not exceed 64 characters.")]
    TooLongLockName { name: String },
    /// Waiting for a user-level lock would deadlock.
    #[error(
        "Deadlock found when trying to get user-level lock; try rolling back transaction/releasing locks and restarting lock acquisition."
    )]
    LockDeadlock,
    /// A service that the function depends on is unreachable.
    #[error("{message}")]
    Unreachable { message: String },
    /// No such function.
    #[error("FUNCTION {function} does not exist")]
    FunctionDoesNotExist { function: String },
    /// An operand has the wrong number of columns.
    #[error("Operand should contain {columns} column(s)")]
    OperandColumns { columns: usize },
    /// Two operands have conflicting collations of equal coercibility.
    #[error("Illegal mix of collations {collations} for operation '{operation}'")]
    IllegalMix2 { collations: String, operation: String },
    /// Three operands have conflicting collations.
    #[error("Illegal mix of collations {collations} for operation '{operation}'")]
    IllegalMix3 { collations: String, operation: String },
    /// More than three operands have conflicting collations.
    #[error("Illegal mix of collations for operation '{operation}'")]
    IllegalMix { operation: String },
    /// The binary string operands of a bitwise operator differ in length.
    #[error("Binary operands of bitwise operators must be of equal length")]
    UnequalBinaryOperands,
    /// No such collation.
    #[error("Unknown collation: '{name}'")]
    UnknownCollation { name: String },
    /// No such character set.
    #[error("Unknown character set: '{name}'")]
    UnknownCharset { name: String },
    /// The collation belongs to another character set.
    #[error("COLLATION '{collation}' is not valid for CHARACTER SET '{charset}'")]
    CollationCharsetMismatch { collation: String, charset: String },
    /// A byte sequence is not valid in the character set.
    #[error("Invalid {charset} character string: '{value}'")]
    InvalidCharacterString { charset: &'static str, value: String },
    /// A string cannot be represented in the target character set.
    #[error("Cannot convert string '{value}' from {from} to {to}")]
    CannotConvertString { value: String, from: &'static str, to: &'static str },
    /// A result exceeds `max_allowed_packet`.
    #[error("Result of {function}() was larger than max_allowed_packet ({limit}) - truncated")]
    ResultTooLarge { function: &'static str, limit: u64 },
    /// GROUP_CONCAT reached group_concat_max_len.
    #[error("Row {row} was cut by GROUP_CONCAT()")]
    CutByGroupConcat { row: u64 },
    /// A local time that the session time zone skips, assigned to a TIMESTAMP column.
    #[error("Invalid TIMESTAMP value in column '{column}' at row {row}")]
    InvalidTimestamp { column: String, row: u64 },
    /// A time zone that is neither an offset nor a known name.
    #[error("Unknown or incorrect time zone: '{name}'")]
    UnknownTimeZone { name: String },
    /// DECIMAL(M,D) with D > M.
    #[error("For float(M,D), double(M,D) or decimal(M,D), M must be >= D (column '{column}').")]
    PrecisionBelowScale { column: String },
    /// The precision exceeds the maximum for the type.
    #[error("Too-big precision {precision} specified for '{column}'. Maximum is {max}.")]
    TooBigPrecision { precision: u64, column: String, max: u64 },
    /// The scale exceeds the maximum for the type.
    #[error("Too big scale {scale} specified for column '{column}'. Maximum is {max}.")]
    TooBigScale { scale: u64, column: String, max: u64 },
    /// A regular expression cannot be compiled or matched. Only the conversion from `RegexError` creates it.
    #[error("{message}")]
    Regexp { code: u16, message: String },
    /// The result of REGEXP_REPLACE exceeds `max_allowed_packet`.
    #[error("The result string is larger than the result buffer.")]
    RegexpResultTooLarge,
    /// A position or group number of a regular expression search is out of range.
    #[error("Index out of bounds in regular expression search.")]
    RegexpIndexOutOfBounds,
    /// A replacement string refers to a capture group that is not valid.
    #[error("A capture group has an invalid name.")]
    RegexpInvalidGroupName,
    /// A string is not valid JSON.
    #[error(
        "Invalid JSON text in argument {argument} to function {function}: \"{message}\" at position {position}."
    )]
    InvalidJson { argument: usize, function: &'static str, message: String, position: usize },
    /// A JSON scalar cannot be converted to the type of its JSON_TABLE column.
    #[error("Invalid JSON value for CAST to {kind} from column {column} at row 1")]
    InvalidJsonCast { kind: &'static str, column: String },
    /// A required JSON_TABLE column value is missing.
    #[error("Missing value for JSON_TABLE column '{column}'")]
    MissingJsonValue { column: String },
    #[error("Can't store an array or an object in the scalar JSON_TABLE column '{column}'")]
    NoJsonScalar { column: String },
    #[error("Value is out of range for JSON_TABLE's column '{column}'")]
    OutOfRangeOfTable { column: String },
    /// A binary string was used as JSON text.
    #[error("Cannot create a JSON value from a string with CHARACTER SET 'binary'.")]
    BinaryJsonString,
    /// A value assigned to a JSON column is not valid JSON.
    #[error("Invalid JSON text: \"{reason}\" at position {position} in value for column '{column}'.")]
    InvalidJsonInColumn { reason: &'static str, position: usize, column: String },
    /// A document argument is neither JSON nor a string.
    #[error(
        "Invalid data type for JSON data in argument {argument} to function {function}; a JSON string or JSON type is required."
    )]
    InvalidJsonType { argument: usize, function: &'static str },
    /// A JSON schema is not an object.
    #[error("Invalid JSON type in argument 1 to function {function}; an object is required.")]
    JsonObjectRequired { function: &'static str },
    /// The argument of JSON_QUOTE or JSON_UNQUOTE is not a string.
    #[error("Incorrect type for argument 1 in function {function}.")]
    JsonStringRequired { function: &'static str },
    /// The name of a JSON object member is NULL.
    #[error("JSON documents may not contain NULL member names.")]
    NullJsonMemberName,
    /// A JSON document is nested too deeply.
    #[error("The JSON document exceeds the maximum depth.")]
    JsonTooDeep,
    /// A JSON path does not parse.
    #[error("Invalid JSON path expression. The error is around character position {position}.")]
    InvalidJsonPath { position: usize },
    /// A JSON path that must select one value can select several.
    #[error("In this situation, path expressions may not contain the * and ** tokens or an array range.")]
    JsonPathWildcard,
    /// The path of JSON_REMOVE selects the whole document.
    #[error("The path expression '$' is not allowed in this context.")]
    JsonPathIsRoot,
    /// The path of JSON_ARRAY_INSERT does not end in an array index.
    #[error("A path expression is not a path to a cell in an array.")]
    JsonPathNotArrayCell,
    /// The `one_or_all` argument of a JSON function is not valid.
    #[error("The oneOrAll argument to {function} may take these values: 'one' or 'all'.")]
    JsonOneOrAll { function: String },
    /// The path of JSON_VALUE selects nothing.
    #[error("No value was found by 'json_value' on the specified path.")]
    JsonValueMissing,
    /// The path of JSON_VALUE selects several values.
    #[error("More than one value was found by 'json_value' on the specified path.")]
    JsonValueAmbiguous,
    /// The search string of `MATCH … AGAINST` is not valid.
    #[error("syntax error, unexpected {detail}")]
    FullTextSyntax { detail: String },
    /// The parentheses of a search string are nested too deeply.
    #[error("Too many nested sub-expressions in a full-text search")]
    FullTextTooDeep,
    /// A phrase in a search string is too long.
    #[error("Too many words in a FTS phrase or proximity search")]
    FullTextPhraseTooLong,
    /// An error of `rutile-spatial`. Only [`sql_error`](crate::types::geometry::sql_error) creates it.
    #[error("{message}")]
    Spatial { code: u16, message: String },
    /// A value assigned to a spatial column is not a geometry of its type.
    #[error("Cannot get geometry object from data you send to the GEOMETRY field")]
    CantCreateGeometryObject,
    /// An argument of a geometry constructor is not a geometry.
    #[error("Illegal non geometric '{value}' value found during parsing")]
    NonGeometricValue { value: String },
    /// An argument of a spatial function has the wrong type.
    #[error("Incorrect type for argument {argument} in function {function}.")]
    IncorrectArgumentType { argument: String, function: String },
    /// The argument of BIT_AND, BIT_OR or BIT_XOR is too long.
    #[error(
        "Aggregate bitwise functions cannot accept arguments longer than 511 bytes; consider using the SUBSTRING() function"
    )]
    BitwiseAggregateTooLong,
    /// A spatial algorithm panicked.
    #[error("Unknown exception caught in GIS function {function}.")]
    SpatialException { function: &'static str },
    /// The result of ST_Distance_Sphere is infinite.
    #[error("Overflow error: INFINITY in function st_distance_sphere.")]
    SphereDistanceOverflow,
    /// A buffer strategy exceeds `max_points_in_geometry`.
    #[error(
        "Parameter points_per_circle exceeds the maximum number of points in a geometry ({limit}) in function st_buffer_strategy."
    )]
    TooManyPointsPerCircle { limit: u64 },
    /// ST_SRID met an SRID that is not defined (a warning).
    #[error("There's no spatial reference system with SRID {srid}.")]
    UnknownSrid { srid: u32 },
    /// A geometry whose SRID is not defined was formatted (a warning).
    #[error("There's no spatial reference system with SRID {srid}. The axis order is unknown.")]
    UnknownAxisOrder { srid: u32 },
    /// ST_GeoHash does not support the SRID of its argument.
    #[error("Function st_geohash is only defined for SRID 0 and SRID 4326.")]
    GeohashSrid,
    /// The geometries of an aggregate differ in their SRID.
    #[error(
        "Arguments to function {function} contains geometries with different SRIDs: {first} and {other}. All geometries must have the same SRID."
    )]
    AggregatedSridsDiffer { function: &'static str, first: u32, other: u32 },
    /// A value cannot be cast to a spatial type.
    #[error("Invalid cast from {from} to {to}.")]
    InvalidGeometryCast { from: String, to: String },
    /// A value assigned to a VECTOR column is not a vector; `size` is in bytes.
    #[error("Value of type '{kind}, size: {size}' cannot be converted to 'vector' type.")]
    NotConvertibleToVector { kind: &'static str, size: usize },
    /// An argument is not a valid vector.
    #[error("Data cannot be converted to a valid vector: '{input:.512}'")]
    InvalidVector { input: String },
    /// No argument of VEC_DISTANCE is a column with a vector index.
    #[error("Cannot determine distance type for VEC_DISTANCE, index is not found")]
    VectorIndexNotFound,
    /// No such key derivation function (KDF).
    #[error("KDF method name is not valid. Please use hkdf or pbkdf2_hmac method name")]
    InvalidKdfName,
    /// The iteration count of PBKDF2 is out of range.
    #[error(
        "For KDF method pbkdf2_hmac iterations value less than 1000 or more than 65535 is not allowed due to security reasons. Please provide iterations >= 1000 and iterations < 65535"
    )]
    InvalidKdfIterations,
    /// An option of a key derivation function is NULL or too long.
    #[error("KDF option size is invalid, please provide valid size < 256 bytes and not NULL")]
    InvalidKdfOptionSize,
    /// An AES key was folded to `length` bytes (a warning).
    #[error(
        "AES key size should be {length} bytes length or secure KDF methods hkdf or pbkdf2_hmac should be used, please provide exact AES key size or use KDF methods for better security."
    )]
    AesKeyTooLong { length: usize },
    /// An initialization vector was passed in ECB mode (a warning).
    #[error("<IV> option ignored")]
    InitVectorIgnored,
    /// An initialization vector is shorter than a cipher block.
    #[error(
        "The initialization vector supplied to {function} is too short. Must be at least {bytes_min} bytes long"
    )]
    InitVectorTooShort { function: &'static str, bytes_min: usize },
    /// The argument of RANDOM_BYTES is out of range.
    #[error("length value is out of range in 'random_bytes'")]
    RandomBytesLength,
    /// The result of UNCOMPRESS would exceed `max_allowed_packet` (a warning).
    #[error(
        "Uncompressed data size too large; the maximum size is {limit} (probably, length of uncompressed data was corrupted)"
    )]
    UncompressedTooLarge { limit: u64 },
    /// A compressed string cannot be decoded (a warning).
    #[error("ZLIB: Input data corrupted")]
    CorruptCompressedData,
    /// No such locale.
    #[error("Unknown locale: '{name}'")]
    UnknownLocale { name: String },
    /// A function that is reserved for MySQL's system views was called.
    #[error("Access to native function '{name}' is rejected.")]
    NativeFunctionRejected { name: String },
    /// The argument of FROM_DAYS is out of range (a warning).
    #[error("DATE value is out of range in 'from_days({number})'")]
    DayNumberOutOfRange { number: i64 },
    /// A GTID set does not parse.
    #[error("Malformed GTID set specification '{detail}'.")]
    MalformedGtidSet { detail: String },
    /// An XPath argument is not constant.
    #[error("Only constant XPATH queries are supported")]
    XPathNotConstant,
    /// An XPath expression does not parse.
    #[error("{0}")]
    InvalidXPath(String),
    /// A date string has a nonstandard delimiter (a warning).
    #[error(
        "Delimiter '{sign}' in position {position} in datetime value '{value}' at row {row} is deprecated. Prefer the standard '{standard}'."
    )]
    DeprecatedDelimiter { sign: char, position: usize, value: String, row: u64, standard: char },
    /// A date string has a superfluous delimiter (a warning).
    #[error(
        "Delimiter '{sign}' in position {position} in datetime value '{value}' at row {row} is superfluous and is deprecated. Please remove."
    )]
    SuperfluousDelimiter { sign: char, position: usize, value: String, row: u64 },
    /// A MySQL feature that Rutile does not implement.
    #[error("This version of Rutile doesn't yet support '{what}'")]
    NotSupported { what: String },
    /// The statement exceeded its memory quota.
    #[error(
        "Your query has been cancelled due to exceeding the allowed memory limit for a single SQL query. Please try narrowing your query scope or increase rutile_mem_quota_query and try again."
    )]
    MemoryQuotaExceeded,
    /// The statement was killed or timed out.
    #[error("Query execution was interrupted")]
    Interrupted,
    /// An expression exceeds the depth limit.
    #[error("Thread stack overrun: the statement is nested too deeply")]
    TooDeep,
    /// An error that was raised elsewhere: by a store's coprocessor, the parser, or a subquery that ran ahead.
    #[error("{message}")]
    Relayed { code: u16, sqlstate: String, message: String },
    /// Stored data cannot be decoded.
    #[error("Corrupt encoded value: {what}")]
    Corrupt { what: String },
    /// A bug in Rutile or an unexpected Arrow error.
    #[error("Internal error: {0}")]
    Internal(String),
}

impl Error {
    /// Returns the MySQL error number.
    #[must_use]
    pub fn code(&self) -> u16 {
        self.code_and_sqlstate().0
    }

    /// Returns the SQLSTATE that corresponds to [`Error::code`].
    #[must_use]
    pub fn sqlstate(&self) -> &'static str {
        self.code_and_sqlstate().1
    }

    fn code_and_sqlstate(&self) -> (u16, &'static str) {
        use Error as E;
        match self {
            E::OutOfRangeColumn { .. } => (1264, "22003"),
            E::BadNull { .. } => (1048, "23000"),
            E::DataTruncated { .. } => (1265, "01000"),
            E::DataTooLong { .. } => (1406, "22001"),
            E::IncorrectTemporalColumn { .. }
            | E::TruncatedWrong { .. }
            | E::TruncatedText { .. }
            | E::IncorrectValue { .. } => (1292, "22007"),
            E::IncorrectColumn { .. } => (1366, "HY000"),
            E::IllegalLiteral { .. } => (1367, "22007"),
            E::WrongLiteral { .. } => (1525, "HY000"),
            E::WrongValueForFunction { .. } => (1411, "HY000"),
            E::DataOutOfRange { .. } => (1690, "22003"),
            E::DivisionByZero => (1365, "22012"),
            E::InvalidLogarithm => (3020, "2201E"),
            E::DatetimeOverflow { .. } => (1441, "22008"),
            E::WrongParamCount { .. } => (1582, "42000"),
            E::WrongParametersToNative { .. } => (1583, "42000"),
            E::CharacterSetMismatch { .. } => (3995, "HY000"),
            E::WrongArguments { .. } => (1210, "HY000"),
            E::IllegalFrame { .. } => (3586, "HY000"),
            E::WrongLockName { .. } => (3057, "42000"),
            E::TooLongLockName { .. } => (4163, "42000"),
            E::LockDeadlock => (3058, "HY000"),
            E::Unreachable { .. } => (1105, "HY000"),
            E::FunctionDoesNotExist { .. } => (1305, "42000"),
            E::OperandColumns { .. } => (1241, "21000"),
            E::IllegalMix2 { .. } => (1267, "HY000"),
            E::IllegalMix3 { .. } => (1270, "HY000"),
            E::IllegalMix { .. } => (1271, "HY000"),
            E::UnequalBinaryOperands => (3513, "HY000"),
            E::UnknownCollation { .. } => (1273, "HY000"),
            E::UnknownCharset { .. } => (1115, "42000"),
            E::CollationCharsetMismatch { .. } => (1253, "42000"),
            E::InvalidCharacterString { .. } => (1300, "HY000"),
            E::CannotConvertString { .. } => (3854, "HY000"),
            E::ResultTooLarge { .. } => (1301, "HY000"),
            E::CutByGroupConcat { .. } => (1260, "HY000"),
            E::UnknownTimeZone { .. } => (1298, "HY000"),
            E::InvalidTimestamp { .. } => (1299, "HY000"),
            E::PrecisionBelowScale { .. } => (1427, "42000"),
            E::TooBigPrecision { .. } => (1426, "42000"),
            E::TooBigScale { .. } => (1425, "42000"),
            E::Regexp { code, .. } => (*code, "HY000"),
            E::RegexpResultTooLarge => (3684, "HY000"),
            E::RegexpIndexOutOfBounds => (3686, "HY000"),
            E::RegexpInvalidGroupName => (3887, "HY000"),
            E::InvalidJson { .. } => (3141, "22032"),
            E::InvalidJsonCast { .. } => (3156, "22018"),
            E::MissingJsonValue { .. } => (3665, "22035"),
            E::NoJsonScalar { .. } => (3666, "2203F"),
            E::OutOfRangeOfTable { .. } => (3669, "22003"),
            E::BinaryJsonString => (3144, "22032"),
            E::InvalidJsonInColumn { .. } => (3140, "22032"),
            E::InvalidJsonType { .. } => (3146, "22032"),
            E::JsonObjectRequired { .. } => (3853, "22032"),
            E::JsonStringRequired { .. } => (3064, "42000"),
            E::NullJsonMemberName => (3158, "22032"),
            E::JsonTooDeep => (3157, "22032"),
            E::InvalidJsonPath { .. } => (3143, "42000"),
            E::JsonPathWildcard => (3149, "42000"),
            E::JsonPathIsRoot => (3153, "42000"),
            E::JsonPathNotArrayCell => (3165, "42000"),
            E::JsonOneOrAll { .. } => (3154, "42000"),
            E::JsonValueMissing => (3966, "22035"),
            E::JsonValueAmbiguous => (3967, "22034"),
            E::FullTextSyntax { .. } => (1064, "42000"),
            E::FullTextTooDeep => (209, "HY000"),
            E::FullTextPhraseTooLong => (191, "HY000"),
            E::Spatial { code, .. } => (*code, spatial_sqlstate(*code)),
            E::CantCreateGeometryObject => (1416, "22003"),
            E::NonGeometricValue { .. } => (1367, "22007"),
            E::IncorrectArgumentType { .. } => (3064, "HY000"),
            E::BitwiseAggregateTooLong => (3514, "HY000"),
            E::SpatialException { .. } => (3036, "HY000"),
            E::SphereDistanceOverflow => (3049, "HY000"),
            E::TooManyPointsPerCircle { .. } => (3134, "HY000"),
            E::UnknownSrid { .. } => (3519, "HY000"),
            E::UnknownAxisOrder { .. } => (3565, "HY000"),
            E::GeohashSrid => (3682, "22S00"),
            E::AggregatedSridsDiffer { .. } => (4034, "22S05"),
            E::InvalidGeometryCast { .. } => (4032, "22S01"),
            E::NotConvertibleToVector { .. } => (6136, "HY000"),
            E::InvalidVector { .. } => (6138, "HY000"),
            E::VectorIndexNotFound => (4206, "HY000"),
            E::InvalidKdfName => (3235, "HY000"),
            E::InvalidKdfIterations => (3236, "HY000"),
            E::InvalidKdfOptionSize => (3238, "HY000"),
            E::AesKeyTooLong { .. } => (3237, "HY000"),
            E::InitVectorIgnored => (1618, "HY000"),
            E::InitVectorTooShort { .. } => (1882, "HY000"),
            E::RandomBytesLength => (1690, "HY000"),
            E::UncompressedTooLarge { .. } => (1256, "HY000"),
            E::CorruptCompressedData => (1259, "HY000"),
            E::UnknownLocale { .. } => (1649, "HY000"),
            E::NativeFunctionRejected { .. } => (3566, "HY000"),
            E::DayNumberOutOfRange { .. } => (6527, "HY000"),
            E::MalformedGtidSet { .. } => (1772, "HY000"),
            E::XPathNotConstant => (1105, "HY000"),
            E::InvalidXPath(_) => (1105, "HY000"),
            E::DeprecatedDelimiter { .. } => (4095, "HY000"),
            E::SuperfluousDelimiter { .. } => (4096, "HY000"),
            E::NotSupported { .. } => (1235, "42000"),
            E::Relayed { code, sqlstate, .. } => (*code, intern_sqlstate(sqlstate)),
            E::TooDeep => (1436, "HY000"),
            E::Interrupted => (1317, "70100"),
            E::MemoryQuotaExceeded => (8175, "HY000"),
            E::Corrupt { .. } | E::Internal(_) => (1105, "HY000"),
        }
    }
}

/// The numbers of [`Error::Spatial`] whose SQLSTATE is not `HY000`.
const SPATIAL_STATES: [(&str, &[u16]); 11] = [
    ("22003", &[3706]),
    ("22023", &[3037, 3558, 3559, 3560, 3561, 3562, 3563, 3564]),
    ("22S00", &[3618, 3704, 3705, 3726, 3741, 3742, 3743, 3744]),
    ("22S01", &[3516]),
    ("22S02", &[3616, 3731]),
    ("22S03", &[3617, 3732]),
    ("22S04", &[4033]),
    ("SR001", &[3548]),
    ("SR002", &[3517, 3736, 3737, 3738, 3739, 3740, 4105, 4106, 4107, 4124, 4125, 4126, 4127]),
    ("SR003", &[3518]),
    ("SU001", &[3882, 3902]),
];

fn spatial_sqlstate(code: u16) -> &'static str {
    SPATIAL_STATES.iter().find(|(_, codes)| codes.contains(&code)).map_or("HY000", |(state, _)| state)
}

/// Maps a SQLSTATE that evaluation can produce to a static string, or to `HY000` if it is unknown.
fn intern_sqlstate(text: &str) -> &'static str {
    const STATES: [&str; 16] = [
        "01000", "21000", "22001", "22003", "22007", "22008", "22012", "22018", "22032", "22035", "2203F",
        "2201E", "22S05", "23000", "42000", "70100",
    ];
    let mut states = STATES.into_iter().chain(SPATIAL_STATES.map(|(state, _)| state));
    states.find(|state| *state == text).unwrap_or("HY000")
}

impl From<rutile_base::Error> for Error {
    fn from(error: rutile_base::Error) -> Error {
        match error {
            rutile_base::Error::MemoryQuotaExceeded => Error::MemoryQuotaExceeded,
            rutile_base::Error::Interrupted => Error::Interrupted,
            rutile_base::Error::TooDeep => Error::TooDeep,
        }
    }
}

impl From<arrow::error::ArrowError> for Error {
    fn from(e: arrow::error::ArrowError) -> Self {
        match e {
            arrow::error::ArrowError::ExternalError(inner) => match inner.downcast::<Error>() {
                Ok(error) => *error,
                Err(other) => Error::Internal(other.to_string()),
            },
            other => Error::Internal(other.to_string()),
        }
    }
}

impl From<datafusion_common::DataFusionError> for Error {
    fn from(e: datafusion_common::DataFusionError) -> Self {
        match e {
            datafusion_common::DataFusionError::External(inner) => match inner.downcast::<Error>() {
                Ok(error) => *error,
                Err(other) => Error::Internal(other.to_string()),
            },
            other => match other.find_root() {
                datafusion_common::DataFusionError::ResourcesExhausted(_) => Error::MemoryQuotaExceeded,
                _ => Error::Internal(other.to_string()),
            },
        }
    }
}

impl From<Error> for datafusion_common::DataFusionError {
    fn from(e: Error) -> Self {
        datafusion_common::DataFusionError::External(Box::new(e))
    }
}
