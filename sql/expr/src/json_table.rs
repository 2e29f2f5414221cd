//! JSON_TABLE: expands a document into rows.
//!
//! Each value matched by the table's path produces one row, or several if nested paths match several values.
//! Sibling nested paths are expanded one after another: while one fills its columns, those of the others are
//! NULL.

use crate::context::EvalContext;
use crate::convert::assignment::{Target, assign};
use crate::error::{Error, Result};
use crate::types::field_type::Family;
use crate::types::json::{Json, Path, View, scalar};
use crate::types::{Collation, Datum, FieldType, MysqlType};

/// `path COLUMNS (…)`.
#[derive(Debug, Clone, PartialEq)]
pub struct Table {
    pub path: Path,
    pub columns: Vec<Column>,
}

/// One entry of a COLUMNS clause.
#[derive(Debug, Clone, PartialEq)]
pub enum Column {
    /// FOR ORDINALITY: the row number within the enclosing path.
    Ordinality,
    /// EXISTS PATH: whether the path matches anything.
    Exists {
        path: Path,
        name: String,
        ty: FieldType,
    },
    Value {
        path: Path,
        name: String,
        ty: FieldType,
        on_empty: Otherwise,
        on_error: Otherwise,
    },
    Nested(Table),
}

/// The action of an ON EMPTY or ON ERROR clause.
#[derive(Debug, Clone, PartialEq)]
pub enum Otherwise {
    Null,
    Error,
    Default(Json),
}

impl Table {
    /// Returns the number of columns, including nested ones.
    #[must_use]
    pub fn width(&self) -> usize {
        let width = |column: &Column| match column {
            Column::Nested(table) => table.width(),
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
        document: View<'_>,
        each: &mut dyn FnMut(&[Datum]) -> Result<()>,
    ) -> Result<()> {
        let mut row = vec![Datum::Null; self.width()];
        self.fill(ctx, document, &mut row, 0, each).map(|_| ())
    }

    /// Fills the columns starting at `first` and emits the rows. Returns true if the path matched anything.
    fn fill(
        &self,
        ctx: &EvalContext,
        value: View<'_>,
        row: &mut [Datum],
        first: usize,
        each: &mut dyn FnMut(&[Datum]) -> Result<()>,
    ) -> Result<bool> {
        let found = self.path.find(value);
        for (place, value) in found.iter().enumerate() {
            let mut at = first;
            for column in &self.columns {
                if let Column::Nested(table) = column {
                    at += table.width();
                    continue;
                }
                row[at] = column.value(ctx, *value, place)?;
                at += 1;
            }
            let (mut at, mut nested) = (first, false);
            for column in &self.columns {
                let Column::Nested(table) = column else {
                    at += 1;
                    continue;
                };
                let end = at + table.width();
                nested |= table.fill(ctx, *value, row, at, each)?;
                row[at..end].fill(Datum::Null);
                at = end;
            }
            if !nested {
                each(row)?;
            }
        }
        Ok(!found.is_empty())
    }
}

impl Column {
    fn value(&self, ctx: &EvalContext, row: View<'_>, place: usize) -> Result<Datum> {
        match self {
            Column::Ordinality => Ok(Datum::UInt(place as u64 + 1)),
            Column::Exists { path, name, ty } => {
                let found = !path.find(row).is_empty();
                assigned(ctx, Datum::Int(i64::from(found)), &FieldType::bigint(), name, ty)
            }
            Column::Value { path, name, ty, on_empty, on_error } => {
                let found = path.find(row);
                let value = match found.as_slice() {
                    [] => {
                        return otherwise(
                            ctx,
                            on_empty,
                            name,
                            ty,
                            Error::MissingJsonValue { column: name.clone() },
                        );
                    }
                    [one] => one.to_tree(),
                    many => Json::Array(many.iter().map(|value| value.to_tree()).collect()),
                };
                convert(ctx, &value, name, ty).or_else(|error| otherwise(ctx, on_error, name, ty, error))
            }
            Column::Nested(_) => Ok(Datum::Null),
        }
    }
}

fn otherwise(ctx: &EvalContext, what: &Otherwise, name: &str, ty: &FieldType, error: Error) -> Result<Datum> {
    match what {
        Otherwise::Null => Ok(Datum::Null),
        Otherwise::Error => Err(error),
        Otherwise::Default(value) => convert(ctx, value, name, ty),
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
    assigned(ctx, value, &from, name, ty)
}

fn assigned(ctx: &EvalContext, value: Datum, from: &FieldType, name: &str, ty: &FieldType) -> Result<Datum> {
    let target = Target { column: name, row: 1, field_type: ty };
    assign(ctx, value, from, &target).map_err(|_| Error::OutOfRangeOfTable { column: name.to_owned() })
}
