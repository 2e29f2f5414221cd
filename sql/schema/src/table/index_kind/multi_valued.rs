//! Multi-valued indexes: key parts over JSON arrays, with one index entry per element.
//!
//! The key part's hidden column holds the array, with its elements converted to the type declared in the
//! index.

use std::collections::HashSet;

use rutile_error::{Error, Result};
use rutile_expr::{EvalContext, OnBadValue, json_table};
use rutile_types::field_type::Family;
use rutile_types::json::{Json, JsonView};
use rutile_types::{Datum, FieldType};

use super::EntrySink;
use crate::model::ColumnInfo;

/// Maximum number of distinct values per row, which bounds the work of writing one row. MySQL's limit depends
/// on the key type and is lower.
const VALUES_MAX: usize = 8192;

/// Returns the index name from the name of its hidden column, `!hidden!name!0!0`.
fn index_name(column: &ColumnInfo) -> &str {
    let name = column.name.strip_prefix("!hidden!").unwrap_or(&column.name);
    name.rsplitn(3, '!').last().unwrap_or(name)
}

/// Converts a document to the array that the hidden column stores. `row` is the row number for error
/// messages.
///
/// # Errors
///
/// Fails if the document is an object, or an element is not a scalar (3908), is invalid (3903) or does not
/// fit the type (3907, 3751, 3752), or if there are too many distinct elements (3905).
pub fn convert_array(
    eval: &EvalContext,
    value: &Datum,
    column: &ColumnInfo,
    elements: &FieldType,
    row: usize,
) -> Result<Datum> {
    let Some(document) = value.as_bytes() else { return Ok(Datum::Null) };
    let strict = EvalContext { on_bad_value: OnBadValue::Fail, ..eval.for_folding() };
    let convert = |element: &Json| -> Result<Json> {
        eval.check_killed()?;
        let value = convert_element(&strict, element, elements).map_err(|error| error.error(column, row))?;
        Ok(Json::from_datum(&value, elements))
    };
    let document = match JsonView::new(document).to_tree() {
        Json::Array(items) => {
            let items: Vec<Json> = items.iter().map(convert).collect::<Result<_>>()?;
            let count = if items.len() > VALUES_MAX { distinct(&items).len() } else { 0 };
            if count > VALUES_MAX {
                let index = index_name(column).to_owned();
                let excess = count - VALUES_MAX;
                return Err(Error::ExceededMvKeysNum { index, excess });
            }
            Json::Array(items)
        }
        Json::Object(_) => return Err(Error::not_supported("CAST-ing JSON OBJECT type to array")),
        scalar => Json::Array(vec![convert(&scalar)?]),
    };
    Ok(Datum::Bytes(document.to_bytes()))
}

/// Returns the first occurrence of each element. The elements must have been converted to the same type.
fn distinct(elements: &[Json]) -> Vec<&Json> {
    let mut seen = HashSet::new();
    elements.iter().filter(|element| seen.insert(element.to_bytes())).collect()
}

/// The reason why an element cannot be converted to the key type.
enum ElementError {
    NotScalar,
    InvalidValue,
    OutOfRange(Family),
}

impl ElementError {
    fn error(self, column: &ColumnInfo, row: usize) -> Error {
        let index = index_name(column);
        match self {
            ElementError::NotScalar => Error::WrongMviValue { index: index.to_owned() },
            ElementError::InvalidValue => Error::InvalidJsonValueForFuncIndex { index: index.to_owned() },
            ElementError::OutOfRange(Family::String) => {
                Error::FunctionalIndexDataIsTooLong { index: index.to_owned() }
            }
            ElementError::OutOfRange(Family::Time | Family::Duration) => {
                Error::DataTruncatedFunctionalIndex { index: index.to_owned(), row }
            }
            ElementError::OutOfRange(_) => {
                Error::DataOutOfRangeFunctionalIndex { index: index.to_owned(), row }
            }
        }
    }
}

/// Converts one element to the key type. `eval` must be strict.
fn convert_element(
    eval: &EvalContext,
    element: &Json,
    ty: &FieldType,
) -> std::result::Result<Datum, ElementError> {
    match element {
        Json::Null => return Err(ElementError::InvalidValue),
        Json::Array(_) | Json::Object(_) => return Err(ElementError::NotScalar),
        _ => {}
    }
    json_table::convert(eval, element, "", ty).map_err(|error| match error {
        Error::InvalidJsonCast { .. } => ElementError::InvalidValue,
        _ => ElementError::OutOfRange(ty.family()),
    })
}

/// Produces one entry for each distinct element of the row's array, or one for NULL.
pub(super) fn entries(row: &[Datum], sink: &mut EntrySink<'_>) -> Result<()> {
    let table = sink.table;
    let index = sink.index;
    let array = index.columns.iter().find(|part| part.multi).and_then(|part| {
        Some((part.offset, row[part.offset].as_bytes()?, table.columns[part.offset].elements.as_ref()?))
    });
    let Some((offset, array, elements)) = array else { return sink.push_columns(row) };
    let Json::Array(items) = JsonView::new(array).to_tree() else { return Ok(()) };
    let mut key_row = vec![Datum::Null; row.len()];
    for other in index.columns.iter().filter(|other| !other.multi) {
        key_row[other.offset] = match (&row[other.offset], other.prefix.map(|length| length as usize)) {
            (Datum::String(text), Some(length)) => Datum::String(text.chars().take(length).collect()),
            (Datum::Bytes(bytes), Some(length)) => Datum::Bytes(bytes[..length.min(bytes.len())].to_vec()),
            (value, _) => value.clone(),
        };
    }
    for element in distinct(&items) {
        key_row[offset] = stored_element(element, elements);
        sink.push_columns(&key_row)?;
    }
    Ok(())
}

/// Returns an already converted element as a datum of the key type.
fn stored_element(element: &Json, ty: &FieldType) -> Datum {
    match element {
        Json::Int(value) if ty.unsigned => Datum::UInt(*value as u64),
        Json::Int(value) => Datum::Int(*value),
        Json::UInt(value) => Datum::UInt(*value),
        Json::Double(value) => Datum::Double(*value),
        Json::Decimal(value) => Datum::Decimal(*value),
        Json::String(value) => Datum::String(value.clone()),
        Json::Date(value) | Json::DateTime(value) | Json::Timestamp(value) => Datum::Time(*value),
        Json::Time(value) => Datum::Duration(*value),
        Json::Opaque(_, bytes) => Datum::Bytes(bytes.clone()),
        Json::Null | Json::Bool(_) | Json::Array(_) | Json::Object(_) => Datum::Null,
    }
}

/// Returns the index values that find the rows whose arrays share an element with `document`, or `None` if an
/// element cannot be converted.
pub fn lookup_values(eval: &EvalContext, document: &Json, ty: &FieldType) -> Option<Vec<Datum>> {
    let strict = EvalContext { on_bad_value: OnBadValue::Fail, ..eval.for_folding() };
    let elements = match document {
        Json::Array(items) => items.as_slice(),
        scalar => std::slice::from_ref(scalar),
    };
    elements.iter().map(|element| convert_element(&strict, element, ty).ok()).collect()
}
