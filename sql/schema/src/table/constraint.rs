//! Column constraints: type conversion, NOT NULL, defaults, CHECK and generated columns, in strict mode,
//! non-strict mode and with IGNORE.
//!
//! Strictness is part of the evaluation context. [`dml_context`] builds the context used to validate a
//! statement's values.

use std::sync::Arc;

use rutile_error::{Error, Result, WarningLevel};
use rutile_expr::convert::assignment;
use rutile_expr::convert::assignment::AssignTarget;
use rutile_expr::func::json::schema::explain_violation;
use rutile_expr::{EvalContext, EvalInput, Expr, OnBadValue, ValueCharge};
use rutile_spatial::Stored;
use rutile_types::field_type::Family;
use rutile_types::{Datum, FieldType, MysqlType, SqlMode, Time, TimeZone};

use super::index_kind::multi_valued;
use crate::model::{ColumnDefault, ColumnInfo, TableInfo};

/// Returns the evaluation context for INSERT, UPDATE and DELETE. Invalid values are errors in strict mode; in
/// non-strict mode or with IGNORE they are adjusted with a warning.
pub fn dml_context(eval: &Arc<EvalContext>, ignore: bool) -> Arc<EvalContext> {
    let on_bad_value = if eval.sql_mode.is_strict() && !ignore { OnBadValue::Fail } else { OnBadValue::Warn };
    if eval.on_bad_value == on_bad_value {
        return eval.clone();
    }
    let mut context = eval.for_folding();
    context.on_bad_value = on_bad_value;
    context.params.clone_from(&eval.params);
    context.warnings = eval.warnings.clone();
    Arc::new(context)
}

/// The destination of a value: its column, and the 1-based row number used in error messages.
#[derive(Clone, Copy)]
pub struct ColumnSlot<'a> {
    /// Table name.
    pub table: &'a str,
    /// Destination column.
    pub column: &'a ColumnInfo,
    /// 1-based row number within the statement.
    pub row: usize,
}

impl<'a> ColumnSlot<'a> {
    /// Returns the conversion target. `name` is the column name used in error messages.
    fn target(&self, name: &'a str) -> AssignTarget<'a> {
        AssignTarget { column: name, row: self.row as u64, field_type: &self.column.ty }
    }
}

/// Converts a value to the type of its destination column.
///
/// # Errors
///
/// Fails in strict mode if the value is invalid, too long or out of range for the column.
pub fn convert(eval: &EvalContext, value: Datum, from: &FieldType, slot: ColumnSlot<'_>) -> Result<Datum> {
    if is_exact(&value, from, &slot.column.ty) {
        return Ok(value);
    }
    if slot.column.ty.tp == MysqlType::Json {
        let name = format!("{}.{}", slot.table, slot.column.name);
        return assignment::assign(eval, value, from, &slot.target(&name));
    }
    assignment::assign(eval, value, from, &slot.target(&slot.column.name))
}

/// Returns whether the value needs no conversion: it is NULL, or a signed BIGINT stored in a signed BIGINT
/// column.
fn is_exact(value: &Datum, from: &FieldType, to: &FieldType) -> bool {
    match value {
        Datum::Null => true,
        Datum::Int(_) => to.tp == MysqlType::LongLong && !to.unsigned && from.tp == MysqlType::LongLong,
        _ => false,
    }
}

/// Returns whether assigning NULL to the column stores the current time, as it does for a
/// `TIMESTAMP NOT NULL` without `explicit_defaults_for_timestamp`.
pub fn null_means_now(eval: &EvalContext, column: &ColumnInfo) -> bool {
    !eval.explicit_defaults_for_timestamp
        && column.ty.is_timestamp()
        && column.ty.not_null
        && column.generated.is_none()
}

/// Enforces NOT NULL, unless [`null_means_now`]. In non-strict mode NULL is replaced by the type's implicit
/// default with a warning, except in a single-row INSERT (`single_row`) without IGNORE.
///
/// # Errors
///
/// Returns `BadNull` (1048) for NULL in a NOT NULL column, in strict mode or in a single-row INSERT without
/// IGNORE. A geometry has no implicit default, so it fails with `BadNullNotIgnored` (3673) in any mode.
pub fn check_null(
    eval: &EvalContext,
    value: Datum,
    slot: ColumnSlot<'_>,
    single_row: bool,
    ignore: bool,
) -> Result<Datum> {
    if !value.is_null() || !slot.column.ty.not_null {
        return Ok(value);
    }
    if null_means_now(eval, slot.column) {
        return now(eval, &slot.column.ty);
    }
    if slot.column.ty.is_geometry() {
        return Err(Error::BadNullNotIgnored { column: slot.column.name.clone() });
    }
    let error = Error::BadNull { column: slot.column.name.clone() };
    if eval.on_bad_value == OnBadValue::Fail || (single_row && !ignore) {
        return Err(error);
    }
    eval.warn(&error);
    Ok(assignment::implicit_default(&slot.column.ty))
}

/// Returns the value of a column that the statement omits or sets to DEFAULT.
///
/// # Errors
///
/// Returns `NoDefaultForField` (1364) in strict mode if the column has no default. Also fails for an
/// expression default or a default that cannot be converted.
pub fn default_value(eval: &EvalContext, column: &ColumnInfo) -> Result<Datum> {
    match &column.default {
        ColumnDefault::Null => Ok(Datum::Null),
        ColumnDefault::Value(bytes) => match column.utc_default {
            Some(utc) => Ok(Datum::Time(Time(utc))),
            None if column.ty.family() == Family::Time => {
                constant(&stored_value_context(eval), bytes, column)
            }
            None => constant(eval, bytes, column),
        },
        ColumnDefault::CurrentTimestamp => now(eval, &column.ty),
        ColumnDefault::Expr(_) => Err(Error::not_supported("DEFAULT (expression)")),
        ColumnDefault::None => missing_default(eval, column),
    }
}

/// Returns the column's value for rows written before the column was added.
///
/// # Errors
///
/// Fails if the stored default cannot be converted to the column's type.
pub fn origin_default(eval: &EvalContext, column: &ColumnInfo) -> Result<Datum> {
    match (&column.origin_default, column.utc_origin_default) {
        (ColumnDefault::Value(_), Some(utc)) => Ok(Datum::Time(Time(utc))),
        // The implicit default of a VECTOR is empty, which an assignment would reject.
        (ColumnDefault::Value(bytes), None) if column.ty.tp == MysqlType::Vector => {
            Ok(Datum::Bytes(bytes.clone()))
        }
        (ColumnDefault::Value(bytes), None) => constant(&stored_value_context(eval), bytes, column),
        _ => Ok(Datum::Null),
    }
}

/// Returns the context in which a stored default is decoded. The default was validated when it was defined,
/// so the reader's SQL mode and time zone must not reject it, as `NO_ZERO_DATE` would.
fn stored_value_context(eval: &EvalContext) -> EvalContext {
    EvalContext {
        sql_mode: SqlMode::ALLOW_INVALID_DATES,
        on_bad_value: OnBadValue::Warn,
        ..eval.for_folding()
    }
}

/// Handles a column without a default: error 1364 in strict mode, otherwise a warning and NULL or, if the
/// column is NOT NULL, the type's implicit default. An ENUM has neither the error nor the warning.
fn missing_default(eval: &EvalContext, column: &ColumnInfo) -> Result<Datum> {
    if column.ty.tp != MysqlType::Enum {
        let error = Error::NoDefaultForField { column: column.name.clone() };
        if eval.on_bad_value == OnBadValue::Fail || column.ty.is_geometry() {
            return Err(error);
        }
        eval.warn(&error);
    }
    Ok(if column.ty.not_null { assignment::implicit_default(&column.ty) } else { Datum::Null })
}

/// Converts a constant default from its catalog representation to the column's type.
fn constant(eval: &EvalContext, bytes: &[u8], column: &ColumnInfo) -> Result<Datum> {
    let (value, from) = match std::str::from_utf8(bytes) {
        Ok(text) if column.ty.tp != MysqlType::Bit && !column.ty.is_binary_string() => {
            (Datum::from(text), FieldType::varchar(text.len() as u32, eval.connection_collation))
        }
        _ => {
            let ty = FieldType::varchar(bytes.len() as u32, rutile_types::Collation::Binary);
            (Datum::Bytes(bytes.to_vec()), ty)
        }
    };
    let target = AssignTarget { column: &column.name, row: 1, field_type: &column.ty };
    assignment::assign(eval, value, &from, &target)
}

/// Returns `CURRENT_TIMESTAMP` as a value of a DATETIME or TIMESTAMP column.
///
/// # Errors
///
/// Fails if the current time is outside the supported range.
pub fn now(eval: &EvalContext, ty: &FieldType) -> Result<Datum> {
    let now = if ty.is_timestamp() {
        TimeZone::utc().from_unix_micros(eval.now_micros)
    } else {
        eval.time_zone.from_unix_micros(eval.now_micros)
    };
    let now = now.ok_or_else(|| Error::internal("the clock is out of range"))?;
    Ok(Datum::Time(now.truncate(ty.fsp())))
}

/// Validates a complete row against the table's NOT NULL, SRID and CHECK constraints. Every row passes this
/// function before it is stored, whether a statement, a cascade, a bulk load or a table rebuild writes it.
/// The values must already have their columns' types (see [`convert`]). A CHECK that is NULL is not violated.
///
/// # Errors
///
/// Returns `BadNull`, `WrongSridForColumn` or `CheckViolated`, or the error from evaluating a condition.
pub fn validate_row(
    eval: &EvalContext,
    table: &TableInfo,
    checks: &[(String, Expr)],
    row: &[Datum],
) -> Result<()> {
    for (column, value) in table.columns.iter().zip(row) {
        if value.is_null() && column.ty.not_null && column.state.is_public() {
            return Err(Error::BadNull { column: column.name.clone() });
        }
        if let Some(expected) = column.srid
            && let Some(Ok(found)) = value.as_bytes().map(Stored::srid_of)
            && found != expected
        {
            return Err(Error::WrongSridForColumn { column: column.name.clone(), found, expected });
        }
    }
    for (name, condition) in checks {
        let value = condition.eval_value(eval, &EvalInput::Row(row))?.get(condition.field_type(), 0);
        if rutile_expr::convert::to_bool(eval, &value, condition.field_type())? == Some(false) {
            if let Some(reason) = explain_violation(eval, condition, row) {
                let is_strict = eval.on_bad_value == OnBadValue::Fail;
                eval.warnings
                    .add(if is_strict { WarningLevel::Error } else { WarningLevel::Warning }, &reason);
            }
            return Err(Error::CheckViolated { name: name.clone() });
        }
    }
    Ok(())
}

/// The position of a row within its statement, and the options that decide how NOT NULL violations are
/// handled.
#[derive(Debug, Clone, Copy)]
pub struct RowContext {
    /// 1-based row number.
    pub number: usize,
    /// Whether the statement inserts only this row.
    pub single_row: bool,
    /// Whether the statement has the IGNORE modifier.
    pub ignore: bool,
}

impl RowContext {
    /// Returns the context of an updated row.
    pub fn for_update(number: usize, ignore: bool) -> RowContext {
        RowContext { number, single_row: false, ignore }
    }
}

/// Computes the generated columns of an inserted or updated row.
///
/// # Errors
///
/// Fails if an expression cannot be evaluated, or its result violates the column's type or NOT NULL
/// constraint.
pub fn generate(
    eval: &EvalContext,
    table: &TableInfo,
    generated: &[(usize, Expr)],
    row: &mut [Datum],
    row_ctx: RowContext,
) -> Result<()> {
    let mut charge = ValueCharge::default();
    for (offset, expr) in generated {
        let slot = ColumnSlot { table: &table.name, column: &table.columns[*offset], row: row_ctx.number };
        let value = expr.eval_value(eval, &EvalInput::Row(row))?.get(expr.field_type(), 0);
        charge.add(&value, &eval.memory)?;
        let value = match &slot.column.elements {
            Some(elements) => {
                multi_valued::convert_array(eval, &value, slot.column, elements, row_ctx.number)?
            }
            None => convert(eval, value, expr.field_type(), slot)?,
        };
        row[*offset] = check_null(eval, value, slot, row_ctx.single_row, row_ctx.ignore)?;
    }
    Ok(())
}
