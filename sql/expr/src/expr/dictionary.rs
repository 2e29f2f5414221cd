//! Dictionary-encoded columns: a low-cardinality column stores a one-byte code per row.
//!
//! The column cache holds columns in this form. An encoded batch contains them in place of plain columns and
//! therefore has its own schema. Expressions accept both forms: a comparison of an encoded column with
//! constants is evaluated once per dictionary value, and every other use decodes the column. Encoded batches
//! never leave a coprocessor plan. NULL is an ordinary dictionary value.

use std::hash::Hash;
use std::sync::Arc;

use ahash::AHashMap;
use arrow::array::{
    Array, ArrayRef, AsArray, BooleanArray, BooleanBufferBuilder, DictionaryArray, NullArray, RecordBatch,
    UInt32Array,
};
use arrow::buffer::{BooleanBuffer, Buffer, NullBuffer};
use arrow::compute::{FilterBuilder, take};
use arrow::datatypes::{
    DataType, Decimal128Type, Field, Int64Type, Schema, SchemaRef, UInt8Type, UInt64Type,
};
use rutile_error::Result;

use crate::context::EvalContext;
use crate::expr::{CallContext, Expr, is_infallible};

/// Minimum average number of rows per distinct value for a column to be encoded.
const ROWS_PER_VALUE_MIN: usize = 4;
/// While more than one row in this many is still selected, evaluating all rows is cheaper than filtering them
/// first.
const DENSE_SELECTION_RATIO: usize = 4;

/// A dictionary-encoded column.
pub type DictColumn = DictionaryArray<UInt8Type>;

/// Dictionary-encodes a column, or returns it unchanged if it has too many distinct values.
#[must_use]
pub fn encode(array: ArrayRef) -> ArrayRef {
    let assigned_codes = match array.data_type() {
        DataType::Utf8 => codes(array.as_string::<i32>().iter()),
        DataType::Binary => codes(array.as_binary::<i32>().iter()),
        DataType::Int64 => codes(array.as_primitive::<Int64Type>().iter()),
        DataType::UInt64 => codes(array.as_primitive::<UInt64Type>().iter()),
        DataType::Decimal128(..) => codes(array.as_primitive::<Decimal128Type>().iter()),
        _ => None,
    };
    let encoded = assigned_codes.and_then(|(codes, first_rows)| {
        let values = take(&array, &UInt32Array::from(first_rows), None).ok()?;
        DictColumn::try_new(codes.into(), values).ok()
    });
    encoded.map_or(array, |dict| Arc::new(dict))
}

/// Returns the code of each row and the first row of each code.
fn codes<T: Hash + Eq>(values: impl ExactSizeIterator<Item = T>) -> Option<(Vec<u8>, Vec<u32>)> {
    let values_max = (values.len() / ROWS_PER_VALUE_MIN).min(usize::from(u8::MAX));
    let mut code_by_value = AHashMap::with_capacity(values_max + 1);
    let mut codes = Vec::with_capacity(values.len());
    let mut first_rows = Vec::new();
    for (row, value) in values.enumerate() {
        codes.push(*code_by_value.entry(value).or_insert_with(|| {
            first_rows.push(row as u32);
            (first_rows.len() - 1) as u8
        }));
        if first_rows.len() > values_max {
            return None;
        }
    }
    (!codes.is_empty()).then_some((codes, first_rows))
}

/// Decodes a dictionary-encoded column. A plain column is returned unchanged.
///
/// # Errors
///
/// Returns `Internal` if Arrow fails to build the array.
pub fn decode(array: &ArrayRef) -> Result<ArrayRef> {
    match array.as_dictionary_opt::<UInt8Type>() {
        Some(dict) => Ok(take(dict.values(), dict.keys(), None)?),
        None => Ok(Arc::clone(array)),
    }
}

/// Returns the approximate size of a column in bytes after decoding.
#[must_use]
pub fn decoded_size(array: &ArrayRef) -> usize {
    let string_bytes =
        |offsets: &[i32]| size_of_val(offsets) + (offsets[offsets.len() - 1] - offsets[0]) as usize;
    match array.data_type() {
        DataType::Dictionary(..) => {
            let values = array.as_any_dictionary().values();
            decoded_size(values) * array.len() / values.len().max(1)
        }
        DataType::Utf8 => string_bytes(array.as_string::<i32>().value_offsets()),
        DataType::Binary => string_bytes(array.as_binary::<i32>().value_offsets()),
        other => other.primitive_width().unwrap_or(0) * array.len(),
    }
}

/// Builds a batch from columns that may be dictionary-encoded.
///
/// # Errors
///
/// Returns `Internal` if a column does not have `rows` rows.
pub fn batch_from_columns(columns: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
    let fields = columns.iter().map(|array| Field::new("", array.data_type().clone(), true));
    rutile_types::array::from_arrays(&Arc::new(Schema::new(fields.collect::<Vec<_>>())), columns, rows)
}

/// Returns the batch with all columns decoded.
///
/// # Errors
///
/// Returns `Internal` if the decoded columns do not match `schema`.
pub fn decode_batch(rows: &RecordBatch, schema: &SchemaRef) -> Result<RecordBatch> {
    rutile_types::array::from_arrays(
        schema,
        rows.columns().iter().map(decode).collect::<Result<_>>()?,
        rows.num_rows(),
    )
}

/// Returns the dictionary-encoded column that `expr` refers to, if any.
#[must_use]
pub fn column<'b>(expr: &Expr, rows: &'b RecordBatch) -> Option<&'b DictColumn> {
    let Expr::Column { index, .. } = expr else { return None };
    rows.columns().get(*index)?.as_dictionary_opt()
}

/// Returns a bitmap of the rows that satisfy all predicates. A predicate that is expensive or may raise an
/// error or warning is evaluated only on the rows that passed the previous ones.
///
/// # Errors
///
/// Fails if evaluating a predicate fails.
pub fn filter_mask(rows: &RecordBatch, predicates: &[&Expr], ctx: &EvalContext) -> Result<BooleanBuffer> {
    let row_count = rows.num_rows();
    let mut mask = BooleanBuffer::new_set(row_count);
    for predicate in predicates {
        let selected = mask.count_set_bits();
        if selected == 0 {
            break;
        }
        if let Expr::Call(call) = predicate
            && let Some(select_rows) = call.func.select
            && let Some(passing) = select_rows(&CallContext { ctx, call }, rows, &mask)
        {
            mask = passing;
            continue;
        }
        let used_columns = predicate.columns();
        let is_text =
            |index: &usize| matches!(rows.column(*index).data_type(), DataType::Utf8 | DataType::Binary);
        if selected == row_count
            || (selected * DENSE_SELECTION_RATIO > row_count
                && is_infallible(predicate)
                && !used_columns.iter().any(is_text))
        {
            mask = &mask & &true_mask(&predicate.eval_predicate(ctx, rows)?);
            continue;
        }
        let truths = true_mask(&predicate.eval_predicate(ctx, &select(rows, &mask, &used_columns)?)?);
        let positions: Vec<usize> = mask.set_indices().collect();
        let mut narrowed = BooleanBufferBuilder::new(row_count);
        narrowed.append_n(row_count, false);
        truths.set_indices().for_each(|at| narrowed.set_bit(positions[at], true));
        mask = narrowed.finish();
    }
    Ok(mask)
}

/// Returns the selected rows that are not NULL and pass a test. No other row is tested.
pub(crate) fn retain(
    selection: &BooleanBuffer,
    nulls: Option<&NullBuffer>,
    passes: impl Fn(usize) -> bool,
) -> BooleanBuffer {
    let candidates = nulls.map_or_else(|| selection.clone(), |nulls| selection & nulls.inner());
    let mut words: Vec<u64> = candidates.bit_chunks().iter_padded().collect();
    for (start, word) in (0_usize..).step_by(64).zip(&mut words) {
        let mut rest = *word;
        let mut passing = 0u64;
        if rest == u64::MAX {
            // The inner loop is unrolled, and then shifts by constants.
            for byte in 0..8_usize {
                let first = start + byte * 8;
                let bits =
                    (0..8_usize).fold(0u64, |bits, bit| bits | (u64::from(passes(first + bit)) << bit));
                passing |= bits << (byte * 8);
            }
        } else {
            while rest != 0 {
                let bit = rest.trailing_zeros() as usize;
                passing |= u64::from(passes(start + bit)) << bit;
                rest &= rest - 1;
            }
        }
        *word = passing.to_le();
    }
    BooleanBuffer::new(Buffer::from_vec(words), 0, selection.len())
}

fn true_mask(truths: &BooleanArray) -> BooleanBuffer {
    truths.nulls().map_or_else(|| truths.values().clone(), |nulls| truths.values() & nulls.inner())
}

/// Filters the given columns by a selection bitmap. The other columns become placeholders and must not be
/// read.
///
/// # Errors
///
/// Returns `Internal` if the selection does not match the batch.
pub fn select(rows: &RecordBatch, selection: &BooleanBuffer, columns: &[usize]) -> Result<RecordBatch> {
    if selection.count_set_bits() == rows.num_rows() {
        return Ok(rows.clone());
    }
    let filter = FilterBuilder::new(&BooleanArray::new(selection.clone(), None));
    let filter = if columns.len() > 1 { filter.optimize() } else { filter }.build();
    let placeholder: ArrayRef = Arc::new(NullArray::new(filter.count()));
    let mut arrays = vec![placeholder; rows.num_columns()];
    for index in columns {
        arrays[*index] = filter.filter(rows.column(*index))?;
    }
    batch_from_columns(arrays, filter.count())
}
