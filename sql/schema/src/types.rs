//! Converts declared column types to `FieldType`s and enforces MySQL's limits.

use std::sync::Arc;

use rutile_expr::EvalContext;
use rutile_types::decimal::{DECIMAL_PRECISION_MAX, DECIMAL_SCALE_MAX};
use rutile_types::field_type::{LENGTH_UNSPECIFIED, VECTOR_DIMENSIONS_DEFAULT, VECTOR_DIMENSIONS_MAX};
use rutile_types::{Charset, Collation, FieldType, MysqlType};

use rutile_error::{Error, Result};
use rutile_parser::ast::{DataType, TypeName};

const CHAR_LENGTH_MAX: u64 = 255;
const VARCHAR_BYTES_MAX: u64 = 65_535;
const BIT_LENGTH_MAX: u64 = 64;
const DISPLAY_WIDTH_MAX: u64 = 255;
const FRACTION_DIGITS_MAX: u64 = 6;
/// FLOAT(p) with more bits than this is a DOUBLE.
const FLOAT_BITS_MAX: u64 = 24;
const DOUBLE_BITS_MAX: u64 = 53;

/// The collations that apply to a definition without a COLLATE clause.
#[derive(Debug, Clone, Copy)]
pub struct DefaultCollations {
    /// The collation of the enclosing table, database or server, for a definition without a character set.
    pub inherited: Collation,
    /// `default_collation_for_utf8mb4`, for a definition that names that character set.
    pub utf8mb4: Collation,
}

impl DefaultCollations {
    /// Returns the defaults for a definition in the statement that `eval` belongs to.
    pub fn new(inherited: Collation, eval: &EvalContext) -> DefaultCollations {
        DefaultCollations { inherited, utf8mb4: eval.utf8mb4_collation }
    }
}

/// Resolves optional CHARACTER SET and COLLATE clauses to a collation.
///
/// # Errors
///
/// Fails if a name is unknown, or returns `CollationCharsetMismatch` if the collation does not belong to the
/// character set.
pub fn resolve_collation(
    charset: Option<&str>,
    collate: Option<&str>,
    defaults: DefaultCollations,
) -> Result<Collation> {
    let charset = match charset {
        None => None,
        Some("default") => Some(defaults.inherited.charset()),
        Some(name) => Some(Charset::from_name(name)?),
    };
    let collation = match collate {
        None | Some("default") => None,
        Some(name) => Some(Collation::from_name(name)?),
    };
    match (charset, collation) {
        (None, None) => Ok(defaults.inherited),
        (Some(charset), None) => Ok(charset.default_collation_with(defaults.utf8mb4)),
        (None, Some(collation)) => Ok(collation),
        (Some(charset), Some(collation)) if collation.charset() == charset => Ok(collation),
        (Some(charset), Some(collation)) => Err(Error::CollationCharsetMismatch {
            collation: collation.name().into(),
            charset: charset.name().into(),
        }),
    }
}

/// Returns the type of a stored program's variable, parameter or result. A string that is too long for a
/// VARCHAR column becomes TEXT.
///
/// # Errors
///
/// Fails if the type is invalid or unsupported.
pub fn variable_type(ty: &DataType, defaults: DefaultCollations) -> Result<FieldType> {
    let converted = match (field_type("", ty, None, defaults), &ty.name) {
        (Err(Error::TooBigFieldLength { .. }), TypeName::VarChar) => {
            field_type("", &DataType { name: TypeName::Text, ..ty.clone() }, None, defaults)
        }
        (converted, _) => converted,
    };
    Ok(converted?.with_not_null(false))
}

/// Resolves a column's declared type. `collate` is a COLLATE clause among the column attributes.
///
/// # Errors
///
/// Fails if the type is unsupported, or its length, precision, scale, members or collation are invalid.
pub fn field_type(
    column: &str,
    ty: &DataType,
    collate: Option<&str>,
    defaults: DefaultCollations,
) -> Result<FieldType> {
    use TypeName as T;
    let mut ft = match ty.name {
        T::TinyInt | T::Bool => integer(column, ty, MysqlType::Tiny, if ty.unsigned { 3 } else { 4 })?,
        T::SmallInt => integer(column, ty, MysqlType::Short, if ty.unsigned { 5 } else { 6 })?,
        T::MediumInt => integer(column, ty, MysqlType::Int24, if ty.unsigned { 8 } else { 9 })?,
        T::Int => integer(column, ty, MysqlType::Long, if ty.unsigned { 10 } else { 11 })?,
        T::BigInt => integer(column, ty, MysqlType::LongLong, 20)?,
        T::Serial => FieldType::bigint_unsigned().with_not_null(true),
        T::Decimal => decimal(column, ty)?,
        T::Float | T::Double => float(column, ty)?,
        T::Bit => bit(column, ty)?,
        T::Year => match ty.length {
            None | Some(4) => FieldType::new(MysqlType::Year),
            Some(_) => {
                return Err(Error::InvalidYearWidth);
            }
        },
        T::Date => FieldType::date(),
        T::Time => temporal(column, ty, MysqlType::Time, 10)?,
        T::DateTime => temporal(column, ty, MysqlType::DateTime, 19)?,
        T::Timestamp => temporal(column, ty, MysqlType::Timestamp, 19)?,
        T::Json => FieldType::new(MysqlType::Json),
        T::Char
        | T::VarChar
        | T::TinyText
        | T::Text
        | T::MediumText
        | T::LongText
        | T::Binary
        | T::VarBinary
        | T::TinyBlob
        | T::Blob
        | T::MediumBlob
        | T::LongBlob => string(column, ty, collate, defaults)?,
        T::Enum | T::Set => enum_or_set(column, ty, collate, defaults)?,
        T::Vector => vector(column, ty.length)?,
        T::Geometry(subtype) => {
            resolve_collation(Some("binary"), collate, defaults)?;
            FieldType::geometry(subtype)
        }
        T::Signed | T::Unsigned => return Err(Error::internal("SIGNED is not a column type")),
    };
    if ft.is_numeric() {
        ft.zerofill = ty.zerofill;
        ft.unsigned |= ty.unsigned || ty.zerofill;
    }
    Ok(ft)
}

fn vector(column: &str, dimensions: Option<u64>) -> Result<FieldType> {
    let dimensions = dimensions.unwrap_or(VECTOR_DIMENSIONS_DEFAULT.into());
    match u32::try_from(dimensions) {
        Ok(numbers) if numbers <= VECTOR_DIMENSIONS_MAX => {
            Ok(FieldType::new(MysqlType::Vector).with_flen(numbers * 4))
        }
        _ => Err(Error::ExceedsVectorMaxDimensions {
            bytes: dimensions.saturating_mul(4),
            dimensions,
            max_bytes: VECTOR_DIMENSIONS_MAX * 4,
            max_dimensions: VECTOR_DIMENSIONS_MAX,
            column: column.to_owned(),
        }),
    }
}

fn integer(column: &str, ty: &DataType, tp: MysqlType, default_width: u32) -> Result<FieldType> {
    let width = match (ty.name, ty.length) {
        (TypeName::Bool, _) => 1,
        (_, None) => default_width,
        // The display width matters only for ZEROFILL and, to clients, for TINYINT(1).
        (_, Some(width)) if width <= DISPLAY_WIDTH_MAX => {
            if ty.zerofill || (tp == MysqlType::Tiny && width == 1) { width as u32 } else { default_width }
        }
        _ => return Err(Error::TooBigDisplayWidth { column: column.into(), max: DISPLAY_WIDTH_MAX }),
    };
    Ok(FieldType::new(tp).with_flen(width))
}

fn decimal(column: &str, ty: &DataType) -> Result<FieldType> {
    let scale = ty.decimals.unwrap_or(0);
    let precision = match ty.length {
        None | Some(0) => 10,
        Some(precision) => precision,
    };
    if scale > u64::from(DECIMAL_SCALE_MAX) {
        return Err(Error::TooBigScale { scale, column: column.into(), max: u64::from(DECIMAL_SCALE_MAX) });
    }
    if precision > u64::from(DECIMAL_PRECISION_MAX) {
        return Err(Error::TooBigPrecision {
            precision,
            column: column.into(),
            max: u64::from(DECIMAL_PRECISION_MAX),
        });
    }
    if scale > precision {
        return Err(Error::MBiggerThanD { column: column.into() });
    }
    Ok(FieldType::decimal(precision as u32, scale as u8))
}

fn float(column: &str, ty: &DataType) -> Result<FieldType> {
    let single = ty.name == TypeName::Float;
    match (ty.length, ty.decimals) {
        (None, _) => Ok(FieldType::new(if single { MysqlType::Float } else { MysqlType::Double })),
        (Some(bits), None) if single => match bits {
            0..=FLOAT_BITS_MAX => Ok(FieldType::new(MysqlType::Float)),
            _ if bits <= DOUBLE_BITS_MAX => Ok(FieldType::new(MysqlType::Double)),
            _ => Err(Error::WrongFieldSpec { column: column.into() }),
        },
        (Some(_), None) => Err(Error::WrongFieldSpec { column: column.into() }),
        (Some(digits), Some(scale)) => {
            if scale > u64::from(DECIMAL_SCALE_MAX) {
                return Err(Error::TooBigScale {
                    scale,
                    column: column.into(),
                    max: u64::from(DECIMAL_SCALE_MAX),
                });
            }
            if digits > DISPLAY_WIDTH_MAX {
                return Err(Error::TooBigDisplayWidth { column: column.into(), max: DISPLAY_WIDTH_MAX });
            }
            if scale > digits {
                return Err(Error::MBiggerThanD { column: column.into() });
            }
            let tp = if single { MysqlType::Float } else { MysqlType::Double };
            Ok(FieldType::new(tp).with_flen(digits as u32).with_decimals(scale as u8))
        }
    }
}

fn bit(column: &str, ty: &DataType) -> Result<FieldType> {
    match ty.length.unwrap_or(1) {
        0 => Ok(FieldType::new(MysqlType::Bit).with_flen(1)),
        length if length <= BIT_LENGTH_MAX => Ok(FieldType::new(MysqlType::Bit).with_flen(length as u32)),
        _ => Err(Error::TooBigDisplayWidth { column: column.into(), max: BIT_LENGTH_MAX }),
    }
}

fn temporal(column: &str, ty: &DataType, tp: MysqlType, width: u32) -> Result<FieldType> {
    let fsp = ty.length.unwrap_or(0);
    if fsp > FRACTION_DIGITS_MAX {
        return Err(Error::TooBigPrecision {
            precision: fsp,
            column: column.into(),
            max: FRACTION_DIGITS_MAX,
        });
    }
    let width = if fsp > 0 { width + 1 + fsp as u32 } else { width };
    Ok(FieldType::new(tp).with_decimals(fsp as u8).with_flen(width))
}

/// Resolves the collation of a character column.
fn column_collation(ty: &DataType, collate: Option<&str>, defaults: DefaultCollations) -> Result<Collation> {
    let collate = collate.or(ty.collate.as_deref());
    let collation = resolve_collation(ty.charset.as_deref(), collate, defaults)?;
    Ok(if ty.binary && collate.is_none() { collation.charset().bin_collation() } else { collation })
}

fn string(
    column: &str,
    ty: &DataType,
    collate: Option<&str>,
    defaults: DefaultCollations,
) -> Result<FieldType> {
    use TypeName as T;
    let collation = match ty.name {
        T::Binary | T::VarBinary | T::TinyBlob | T::Blob | T::MediumBlob | T::LongBlob => Collation::Binary,
        _ => column_collation(ty, collate, defaults)?,
    };
    let char_bytes = u64::from(collation.charset().char_bytes_max());
    let too_long = |max| Error::TooBigFieldLength { column: column.into(), max };
    if ty.length.is_some_and(|length| length > u64::from(u32::MAX)) {
        return Err(Error::TooBigDisplayWidth { column: column.into(), max: u64::from(u32::MAX) });
    }
    let (tp, flen) = match ty.name {
        T::Char | T::Binary => match ty.length.unwrap_or(1) {
            length if length <= CHAR_LENGTH_MAX => (MysqlType::Char, length as u32),
            _ => return Err(too_long(CHAR_LENGTH_MAX)),
        },
        T::VarChar | T::VarBinary => match ty.length.unwrap_or(1) {
            length if length <= VARCHAR_BYTES_MAX / char_bytes => (MysqlType::Varchar, length as u32),
            _ => return Err(too_long(VARCHAR_BYTES_MAX / char_bytes)),
        },
        T::Text | T::Blob => match ty.length {
            Some(length) if length > 0 => {
                blob_for(length * char_bytes).unwrap_or((MysqlType::LongBlob, LENGTH_UNSPECIFIED))
            }
            _ => (MysqlType::Blob, 65_535),
        },
        T::TinyText | T::TinyBlob => (MysqlType::TinyBlob, 255),
        T::MediumText | T::MediumBlob => (MysqlType::MediumBlob, 16_777_215),
        _ => (MysqlType::LongBlob, LENGTH_UNSPECIFIED),
    };
    Ok(FieldType::new(tp).with_flen(flen).with_collation(collation))
}

/// Changes the collation of a type. A TEXT type is widened if the same number of characters needs more bytes.
pub fn widen_for_collation(ty: &FieldType, collation: Collation) -> FieldType {
    let chars_bytes = |collation: Collation| u64::from(collation.charset().char_bytes_max());
    let from = chars_bytes(ty.collation);
    let to = chars_bytes(collation);
    let widened = blob_for(u64::from(ty.flen) / from * to).filter(|_| ty.is_blob() && to > from);
    let (tp, flen) = widened.unwrap_or((ty.tp, ty.flen));
    FieldType { tp, flen, collation, ..ty.clone() }
}

/// Returns the smallest TEXT or BLOB type that holds `bytes` bytes.
fn blob_for(bytes: u64) -> Option<(MysqlType, u32)> {
    match bytes {
        0..=255 => Some((MysqlType::TinyBlob, 255)),
        256..=65_535 => Some((MysqlType::Blob, 65_535)),
        65_536..=16_777_215 => Some((MysqlType::MediumBlob, 16_777_215)),
        16_777_216..=4_294_967_295 => Some((MysqlType::LongBlob, LENGTH_UNSPECIFIED)),
        _ => None,
    }
}

/// Resolves an ENUM or SET type.
fn enum_or_set(
    column: &str,
    ty: &DataType,
    collate: Option<&str>,
    defaults: DefaultCollations,
) -> Result<FieldType> {
    let collation = column_collation(ty, collate, defaults)?;
    let (tp, name) = match ty.name {
        TypeName::Enum => (MysqlType::Enum, "ENUM"),
        _ => (MysqlType::Set, "SET"),
    };
    let mut elems: Vec<String> = Vec::with_capacity(ty.elems.len());
    let mut positions = std::collections::HashMap::new();
    for elem in &ty.elems {
        let Ok(text) = std::str::from_utf8(elem) else {
            return Err(Error::not_supported(format!(
                "a member of {name} that is not valid UTF-8; write it as a string, or use VARBINARY"
            )));
        };
        // Trailing spaces of members are ignored.
        let elem = text.trim_end_matches(' ').to_string();
        if let Some(first) = positions.insert(collation.sort_key(elem.as_bytes()), elems.len()) {
            return Err(Error::DuplicatedValueInType {
                column: column.into(),
                value: elems.swap_remove(first),
                tp: name,
            });
        }
        elems.push(elem);
    }
    if tp == MysqlType::Set {
        if elems.len() > 64 {
            return Err(Error::TooBigSet { column: column.to_string() });
        }
        if let Some(elem) = elems.iter().find(|elem| elem.contains(',')) {
            return Err(Error::IllegalValueForType { kind: "set", value: elem.to_string() });
        }
    }
    let chars = |elem: &String| elem.chars().count() as u32;
    let flen = match tp {
        MysqlType::Enum => elems.iter().map(chars).max().unwrap_or(0),
        _ => elems.iter().map(chars).sum::<u32>() + elems.len().saturating_sub(1) as u32,
    };
    let elems: Arc<[String]> = elems.into();
    Ok(FieldType::new(tp).with_flen(flen).with_collation(collation).with_elems(elems))
}
