//! JSON_TABLE: expands a document into rows.
//!
//! Each value matched by the table's path produces one row, or several if nested paths match several values.
//! Sibling nested paths are expanded one after another: while one path fills its columns, the columns of its
//! siblings are NULL.

use rutile_error::{Error, Result};
use rutile_types::field_type::Family;
use rutile_types::json::{Json, JsonPath, JsonView, scalar};
use rutile_types::{Collation, Datum, FieldType, MysqlType};

use crate::context::EvalContext;
use crate::convert::assignment::{AssignTarget, assign};

/// `path COLUMNS (…)`.
#[derive(Debug, Clone, PartialEq)]
pub struct JsonTableSpec {
    pub path: JsonPath,
    pub columns: Vec<JsonTableColumnSpec>,
}

/// One entry of a COLUMNS clause.
#[derive(Debug, Clone, PartialEq)]
pub enum JsonTableColumnSpec {
    /// FOR ORDINALITY: the row number within the enclosing path.
    Ordinality,
    /// EXISTS PATH: whether the path matches anything.
    Exists {
        path: JsonPath,
        name: String,
        ty: FieldType,
    },
    Value {
        path: JsonPath,
        name: String,
        ty: FieldType,
        on_empty: JsonTableFallback,
        on_error: JsonTableFallback,
    },
    Nested(JsonTableSpec),
}

/// The action of an ON EMPTY or ON ERROR clause.
#[derive(Debug, Clone, PartialEq)]
pub enum JsonTableFallback {
    Null,
    Error,
    Default(Json),
}

impl JsonTableSpec {
    /// Returns the number of columns, including nested ones.
    #[must_use]
    pub fn width(&self) -> usize {
        let width = |column: &JsonTableColumnSpec| match column {
            JsonTableColumnSpec::Nested(table) => table.width(),
            _ => 1,
        };
        self.columns.iter().map(width).sum()
    }

    /// Calls `emit` for every row produced by a document.
    ///
    /// # Errors
    ///
    /// Fails if a column with ERROR ON EMPTY or ERROR ON ERROR has no valid value, or if `emit` fails.
    pub fn rows(
        &self,
        ctx: &EvalContext,
        document: JsonView<'_>,
        emit: &mut dyn FnMut(&[Datum]) -> Result<()>,
    ) -> Result<()> {
        let mut row = vec![Datum::Null; self.width()];
        self.fill(ctx, document, &mut row, 0, emit).map(|_| ())
    }

    /// Fills the columns starting at `first` and emits the rows. Returns true if the path matched anything.
    fn fill(
        &self,
        ctx: &EvalContext,
        value: JsonView<'_>,
        row: &mut [Datum],
        first: usize,
        emit: &mut dyn FnMut(&[Datum]) -> Result<()>,
    ) -> Result<bool> {
        let matches = self.path.find(value);
        for (ordinal, value) in matches.iter().enumerate() {
            let mut offset = first;
            for column in &self.columns {
                if let JsonTableColumnSpec::Nested(table) = column {
                    offset += table.width();
                    continue;
                }
                row[offset] = column.value(ctx, *value, ordinal)?;
                offset += 1;
            }
            let mut offset = first;
            let mut nested = false;
            for column in &self.columns {
                let JsonTableColumnSpec::Nested(table) = column else {
                    offset += 1;
                    continue;
                };
                let end = offset + table.width();
                nested |= table.fill(ctx, *value, row, offset, emit)?;
                row[offset..end].fill(Datum::Null);
                offset = end;
            }
            if !nested {
                emit(row)?;
            }
        }
        Ok(!matches.is_empty())
    }
}

impl JsonTableColumnSpec {
    fn value(&self, ctx: &EvalContext, row: JsonView<'_>, ordinal: usize) -> Result<Datum> {
        match self {
            JsonTableColumnSpec::Ordinality => Ok(Datum::Int(ordinal as i64 + 1)),
            JsonTableColumnSpec::Exists { path, name, ty } => {
                let exists = !path.find(row).is_empty();
                assign_to_column(ctx, Datum::Int(i64::from(exists)), &FieldType::bigint(), name, ty)
            }
            JsonTableColumnSpec::Value { path, name, ty, on_empty, on_error } => {
                let matches = path.find(row);
                let value = match matches.as_slice() {
                    [] => {
                        return apply_fallback(
                            ctx,
                            on_empty,
                            name,
                            ty,
                            Error::MissingJsonValue { column: name.clone() },
                        );
                    }
                    [single] => single.to_tree(),
                    many => Json::Array(many.iter().map(|value| value.to_tree()).collect()),
                };
                let converted = match value {
                    // A string column gets the bytes of a binary value, not their Base64 form.
                    Json::Opaque(_, bytes) if ty.is_string() => {
                        let from = FieldType::varchar(bytes.len() as u32, Collation::Binary);
                        assign_to_column(ctx, Datum::Bytes(bytes), &from, name, ty)
                    }
                    value => convert(ctx, &value, name, ty),
                };
                converted.or_else(|error| apply_fallback(ctx, on_error, name, ty, error))
            }
            JsonTableColumnSpec::Nested(_) => Ok(Datum::Null),
        }
    }
}

fn apply_fallback(
    ctx: &EvalContext,
    fallback: &JsonTableFallback,
    name: &str,
    ty: &FieldType,
    error: Error,
) -> Result<Datum> {
    match fallback {
        JsonTableFallback::Null => Ok(Datum::Null),
        JsonTableFallback::Error => Err(error),
        JsonTableFallback::Default(value) => convert(ctx, value, name, ty),
    }
}

/// Converts a JSON value to a column's type. `ctx` must be configured to fail on bad values.
///
/// # Errors
///
/// Returns `NoJsonScalar`, `InvalidJsonCast` or `OutOfRangeOfTable` if the value does not fit the column.
pub fn convert(ctx: &EvalContext, value: &Json, name: &str, ty: &FieldType) -> Result<Datum> {
    let invalid = |kind| Error::InvalidJsonCast { kind, column: name.to_owned() };
    match value {
        Json::Null => return Ok(Datum::Null),
        _ if ty.tp == MysqlType::Json => return Ok(Datum::Bytes(value.to_bytes())),
        Json::Array(_) | Json::Object(_) => return Err(Error::NoJsonScalar { column: name.to_owned() }),
        _ => {}
    }
    let (value, from) = match ty.family() {
        Family::Int if ty.tp != MysqlType::Year => match scalar::to_integer(value) {
            Some(value @ Datum::UInt(_)) => (value, FieldType::bigint_unsigned()),
            Some(value) => (value, FieldType::bigint()),
            None => return Err(invalid("INTEGER")),
        },
        Family::Decimal => match scalar::to_decimal(value) {
            Some(value) => (Datum::Decimal(value), FieldType::decimal(value.precision(), value.scale())),
            None => return Err(invalid("DECIMAL")),
        },
        Family::Double => match scalar::to_double(value) {
            Some(value) => (Datum::Double(value), FieldType::double()),
            None => return Err(invalid("DOUBLE")),
        },
        _ => {
            let text = value.to_unquoted();
            let length = text.chars().count() as u32;
            (Datum::String(text), FieldType::varchar(length, Collation::Utf8mb4Bin))
        }
    };
    assign_to_column(ctx, value, &from, name, ty)
}

fn assign_to_column(
    ctx: &EvalContext,
    value: Datum,
    from: &FieldType,
    name: &str,
    ty: &FieldType,
) -> Result<Datum> {
    let target = AssignTarget { column: name, row: 1, field_type: ty };
    assign(ctx, value, from, &target).map_err(|_| Error::OutOfRangeOfTable { column: name.to_owned() })
}
