//! Result types of casts, unions and aggregates.

use std::sync::Arc;

use rutile_error::{Error, Result};
use rutile_expr::func::coercion;
use rutile_expr::{EvalContext, Expr, registry};
use rutile_operators::agg;
use rutile_parser::ast::{DataType, TypeName};
use rutile_types::field_type::{Family, LENGTH_UNSPECIFIED};
use rutile_types::{Charset, Collation, FieldType, MysqlType};

use super::ids::IdAllocator;
use crate::plan::logical::BoundAggregateCall;

/// Returns the common type of both sides of a UNION, or of all rows of VALUES.
pub(super) fn unify(eval: &EvalContext, values: &[&Expr]) -> Result<FieldType> {
    coercion::common_type(eval, values, "UNION")
}

/// An aggregate's result type.
pub(super) fn aggregate_type(eval: &Arc<EvalContext>, call: agg::AggregateCall) -> Result<FieldType> {
    Ok(agg::resolve(eval, call)?.field_type)
}

/// Casts `expr` to `ty`, unless it already has that representation.
pub(super) fn cast(expr: Expr, ty: &FieldType) -> Result<Expr> {
    if same_representation(expr.field_type(), ty) {
        return Ok(expr);
    }
    Ok(registry::cast(if ty.is_string() { coercion::coerce(expr, ty.collation) } else { expr }, ty.clone()))
}

/// Builds an aggregate call without DISTINCT or ORDER BY.
pub(super) fn simple_aggregate(
    eval: &Arc<EvalContext>,
    ids: &mut IdAllocator,
    name: &str,
    args: Vec<Expr>,
) -> Result<BoundAggregateCall> {
    let call =
        agg::AggregateCall { name: name.to_owned(), args: args.clone(), ..agg::AggregateCall::default() };
    let ty = aggregate_type(eval, call)?;
    let output = ids.output("", ty).derived_from(&args);
    Ok(BoundAggregateCall::new(name, args, output))
}

/// The type of `CAST(… AS type)`.
pub(super) fn cast_type(eval: &EvalContext, in_stored_definition: bool, ty: &DataType) -> Result<FieldType> {
    let fsp = || match ty.length.unwrap_or(0) {
        digits @ 0..=6 => Ok(digits as u8),
        precision => Err(Error::TooBigPrecision { precision, column: "CAST".into(), max: 6 }),
    };
    Ok(match ty.name {
        TypeName::Unsigned => FieldType::bigint_unsigned(),
        TypeName::Signed => FieldType::bigint(),
        TypeName::Decimal => {
            let precision = ty.length.unwrap_or(10);
            let scale = ty.decimals.unwrap_or(0);
            if precision > 65 {
                let max = 65;
                return Err(Error::TooBigPrecision { precision, column: "".into(), max });
            }
            FieldType::decimal(if precision == 0 { 10 } else { precision as u32 }, scale as u8)
        }
        TypeName::Double => FieldType::double(),
        TypeName::Float => match ty.length.unwrap_or(0) {
            0..=24 => FieldType::new(MysqlType::Float),
            25..=53 => FieldType::double(),
            precision => {
                return Err(Error::TooBigPrecision { precision, column: "CAST".into(), max: 53 });
            }
        },
        TypeName::Date => FieldType::date(),
        TypeName::DateTime | TypeName::Timestamp => FieldType::datetime(fsp()?),
        TypeName::Time => FieldType::time(fsp()?),
        TypeName::Year => FieldType::new(MysqlType::Year),
        TypeName::Char | TypeName::VarChar => cast_char(eval, in_stored_definition, ty)?,
        TypeName::Binary | TypeName::VarBinary => {
            let length = cast_length(ty)?;
            // With a length, shorter values are padded with zero bytes.
            let tp = if ty.length.is_some() { MysqlType::Char } else { MysqlType::Varchar };
            FieldType { tp, ..FieldType::varchar(length, Collation::Binary) }
        }
        TypeName::Json => FieldType::new(MysqlType::Json),
        other => return Err(Error::not_supported(format!("CAST AS {other:?}"))),
    })
}

fn cast_char(eval: &EvalContext, in_stored_definition: bool, ty: &DataType) -> Result<FieldType> {
    if ty.charset.as_deref() == Some("binary") {
        return cast_type(
            eval,
            in_stored_definition,
            &DataType { name: TypeName::Binary, charset: None, ..ty.clone() },
        );
    }
    let length = cast_length(ty)?;
    let collation = match (&ty.charset, &ty.collate) {
        (_, Some(collation)) => Collation::from_name(collation)?,
        (Some(charset), None) => Charset::from_name(charset)?.default_collation(),
        (None, None) if ty.binary => Charset::Utf8mb4.bin_collation(),
        (None, None) => eval.connection_collation,
    };
    let bytes = ty.length.unwrap_or(0) * u64::from(collation.charset().char_bytes_max());
    if bytes > u64::from(u32::MAX) && !in_stored_definition {
        return Err(Error::ValueOutOfRange { kind: "char(n)", expression: "cast_as_char".to_owned() });
    }
    Ok(FieldType::varchar(length, collation))
}

/// The length in `CHAR(n)` and `BINARY(n)`.
fn cast_length(ty: &DataType) -> Result<u32> {
    let max = u64::from(u32::MAX);
    match ty.length {
        Some(length) if length > max => Err(Error::TooBigDisplayWidth { column: "cast as char".into(), max }),
        // The maximum value means "unspecified", so clamp below it. Both lengths exceed `max_allowed_packet`
        // anyway.
        Some(length) => Ok((length as u32).min(LENGTH_UNSPECIFIED - 1)),
        None => Ok(LENGTH_UNSPECIFIED),
    }
}

/// Returns whether both types have the same representation, so that no cast is needed.
pub(super) fn same_representation(a: &FieldType, b: &FieldType) -> bool {
    let same_attributes = match a.family() {
        Family::Decimal => a.flen == b.flen && a.decimals == b.decimals,
        Family::Time | Family::Duration => a.tp == b.tp && a.decimals == b.decimals,
        Family::String => a.collation == b.collation,
        Family::Enum => false,
        Family::Double => a.tp == b.tp,
        Family::Int => a.tp == b.tp || !matches!((a.tp, b.tp), (MysqlType::Bit, _) | (_, MysqlType::Bit)),
        Family::Null | Family::Json => true,
    };
    a.family() == b.family() && a.arrow() == b.arrow() && same_attributes
}
