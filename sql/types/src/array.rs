//! Conversion between datums and Arrow arrays.

use std::sync::Arc;

use arrow::array::{
    Array, ArrayRef, BinaryArray, BinaryBuilder, Decimal128Array, Decimal128Builder, Decimal256Array,
    Decimal256Builder, Float64Array, Float64Builder, Int64Array, Int64Builder, NullArray, StringArray,
    StringBuilder, UInt32Array, UInt64Array, UInt64Builder,
};
use arrow::compute::take;
use arrow::datatypes::{DataType, SchemaRef, i256};
use arrow::record_batch::{RecordBatch, RecordBatchOptions};
use ethnum::I256;
use rutile_base::checkpoint::{STEP_BYTES, checkpoint};
use rutile_error::{Error, Result};

use crate::MysqlType;
use crate::decimal::DECIMAL_PRECISION_MAX;
use crate::field_type::Family;
use crate::{Datum, Decimal, Duration, FieldType, Time};

/// Converts an `ethnum` 256-bit integer to Arrow's `i256`.
#[inline]
#[must_use]
pub fn to_arrow_i256(value: I256) -> i256 {
    i256::from_le_bytes(value.to_le_bytes())
}

/// Converts Arrow's `i256` to an `ethnum` 256-bit integer.
#[inline]
#[must_use]
pub fn from_arrow_i256(value: i256) -> I256 {
    I256::from_le_bytes(value.to_le_bytes())
}

/// Reads datums from an array, downcasting it only once.
pub enum DatumReader<'a> {
    Null,
    Int(&'a Int64Array),
    Duration(&'a Int64Array),
    UInt(&'a UInt64Array),
    Time(&'a UInt64Array),
    Double(&'a Float64Array),
    Decimal128(&'a Decimal128Array, u8),
    Decimal256(&'a Decimal256Array, u8),
    String(&'a StringArray),
    Bytes(&'a BinaryArray),
}

fn cast<'a, T: 'static>(array: &'a dyn Array, field_type: &FieldType) -> &'a T {
    let typed = array.as_any().downcast_ref::<T>();
    typed.unwrap_or_else(|| panic!("array type {:?} does not match {field_type:?}", array.data_type()))
}

impl<'a> DatumReader<'a> {
    /// Creates a reader for an array that holds values of `field_type`.
    #[must_use]
    pub fn new(array: &'a dyn Array, field_type: &FieldType) -> DatumReader<'a> {
        match (array.data_type(), field_type.family()) {
            (DataType::Null, _) => DatumReader::Null,
            (DataType::Int64, Family::Duration) => DatumReader::Duration(cast(array, field_type)),
            (DataType::Int64, _) => DatumReader::Int(cast(array, field_type)),
            (DataType::UInt64, Family::Time) => DatumReader::Time(cast(array, field_type)),
            (DataType::UInt64, _) => DatumReader::UInt(cast(array, field_type)),
            (DataType::Float64, _) => DatumReader::Double(cast(array, field_type)),
            (DataType::Decimal128(_, scale), _) => {
                DatumReader::Decimal128(cast(array, field_type), *scale as u8)
            }
            (DataType::Decimal256(_, scale), _) => {
                DatumReader::Decimal256(cast(array, field_type), *scale as u8)
            }
            (DataType::Utf8, _) => DatumReader::String(cast(array, field_type)),
            _ => DatumReader::Bytes(cast(array, field_type)),
        }
    }

    /// Returns the value at `row`.
    #[inline]
    #[must_use]
    pub fn get(&self, row: usize) -> Datum {
        fn datum_or_null<T, A: Array>(
            array: &A,
            row: usize,
            get: impl FnOnce(&A) -> T,
            make: impl FnOnce(T) -> Datum,
        ) -> Datum {
            if array.is_null(row) { Datum::Null } else { make(get(array)) }
        }
        match self {
            DatumReader::Null => Datum::Null,
            DatumReader::Int(a) => datum_or_null(*a, row, |a| a.value(row), Datum::Int),
            DatumReader::Duration(a) => {
                datum_or_null(*a, row, |a| a.value(row), |v| Datum::Duration(Duration(v)))
            }
            DatumReader::UInt(a) => datum_or_null(*a, row, |a| a.value(row), Datum::UInt),
            DatumReader::Time(a) => datum_or_null(*a, row, |a| a.value(row), |v| Datum::Time(Time(v))),
            DatumReader::Double(a) => datum_or_null(*a, row, |a| a.value(row), Datum::Double),
            DatumReader::Decimal128(a, scale) => {
                datum_or_null(*a, row, |a| a.value(row), |v| Datum::Decimal(Decimal::from_i128(v, *scale)))
            }
            DatumReader::Decimal256(a, scale) => datum_or_null(
                *a,
                row,
                |a| a.value(row),
                |v| Datum::Decimal(Decimal::new(from_arrow_i256(v), *scale)),
            ),
            DatumReader::String(a) => datum_or_null(*a, row, |a| a.value(row).to_string(), Datum::String),
            DatumReader::Bytes(a) => datum_or_null(*a, row, |a| a.value(row).to_vec(), Datum::Bytes),
        }
    }
}

/// Returns the value of `array` at `row`.
#[must_use]
pub fn datum_at(array: &dyn Array, field_type: &FieldType, row: usize) -> Datum {
    DatumReader::new(array, field_type).get(row)
}

/// A value as an array stores it.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Scalar<'a> {
    Null,
    Int(i64),
    UInt(u64),
    Double(f64),
    /// The unscaled value and the scale.
    Decimal128(i128, u8),
    String(&'a str),
    Bytes(&'a [u8]),
}

impl<'a> Scalar<'a> {
    /// Returns the form of `value` in an array of this type, provided that reading that array returns the
    /// same value. Returns `None` for a value that a [`ColumnBuilder`] converts, and for a wide DECIMAL.
    #[must_use]
    pub fn of(value: &'a Datum, field_type: &FieldType) -> Option<Scalar<'a>> {
        let is_duration = field_type.tp == MysqlType::Time;
        let is_time = matches!(field_type.tp, MysqlType::Date | MysqlType::DateTime | MysqlType::Timestamp);
        Some(match (value, field_type.arrow()) {
            (Datum::Null, _) => Scalar::Null,
            (Datum::Int(value), DataType::Int64) if !is_duration => Scalar::Int(*value),
            (Datum::Duration(value), DataType::Int64) if is_duration => Scalar::Int(value.0),
            (Datum::UInt(value), DataType::UInt64) if !is_time => Scalar::UInt(*value),
            (Datum::Time(value), DataType::UInt64) if is_time => Scalar::UInt(value.0),
            (Datum::Double(value), DataType::Float64) => Scalar::Double(*value),
            (Datum::Decimal(value), DataType::Decimal128(precision, scale))
                if value.scale() == scale as u8 =>
            {
                let fits = |unscaled: &i128| unscaled.unsigned_abs() < 10_u128.pow(precision.into());
                Scalar::Decimal128(value.unscaled_i128().filter(fits)?, value.scale())
            }
            (Datum::String(text), DataType::Utf8) => Scalar::String(text),
            (Datum::Bytes(bytes), DataType::Binary) => Scalar::Bytes(bytes),
            _ => return None,
        })
    }
}

/// Builds an Arrow array from datums of one field type.
pub enum ColumnBuilder {
    Null(usize),
    Int(Int64Builder),
    UInt(UInt64Builder),
    Double(Float64Builder),
    Decimal128(Decimal128Builder, u32, u8),
    Decimal256(Decimal256Builder, u32, u8),
    String(StringBuilder),
    Bytes(BinaryBuilder),
}

impl ColumnBuilder {
    /// Creates a builder for values of `field_type`.
    #[must_use]
    pub fn new(field_type: &FieldType, capacity: usize) -> ColumnBuilder {
        ColumnBuilder::with_bytes(field_type, capacity, 0)
    }

    /// Like [`ColumnBuilder::new`], but preallocates for string values totalling `bytes` bytes.
    #[must_use]
    pub fn with_bytes(field_type: &FieldType, capacity: usize, bytes: usize) -> ColumnBuilder {
        let bytes = if bytes == 0 { capacity * 16 } else { bytes + bytes / 16 };
        match field_type.arrow() {
            DataType::Null => ColumnBuilder::Null(0),
            DataType::Int64 => ColumnBuilder::Int(Int64Builder::with_capacity(capacity)),
            DataType::UInt64 => ColumnBuilder::UInt(UInt64Builder::with_capacity(capacity)),
            DataType::Float64 => ColumnBuilder::Double(Float64Builder::with_capacity(capacity)),
            dt @ DataType::Decimal128(p, s) => ColumnBuilder::Decimal128(
                Decimal128Builder::with_capacity(capacity).with_data_type(dt),
                u32::from(p),
                s as u8,
            ),
            dt @ DataType::Decimal256(p, s) => ColumnBuilder::Decimal256(
                Decimal256Builder::with_capacity(capacity).with_data_type(dt),
                u32::from(p),
                s as u8,
            ),
            DataType::Utf8 => ColumnBuilder::String(StringBuilder::with_capacity(capacity, bytes)),
            _ => ColumnBuilder::Bytes(BinaryBuilder::with_capacity(capacity, bytes)),
        }
    }

    /// Appends NULL.
    #[inline]
    pub fn push_null(&mut self) {
        match self {
            ColumnBuilder::Null(rows) => *rows += 1,
            ColumnBuilder::Int(b) => b.append_null(),
            ColumnBuilder::UInt(b) => b.append_null(),
            ColumnBuilder::Double(b) => b.append_null(),
            ColumnBuilder::Decimal128(b, ..) => b.append_null(),
            ColumnBuilder::Decimal256(b, ..) => b.append_null(),
            ColumnBuilder::String(b) => b.append_null(),
            ColumnBuilder::Bytes(b) => b.append_null(),
        }
    }

    /// Appends a value of the builder's type. Signedness, decimal scale and text/binary differences are
    /// adjusted; any other mismatch is a caller bug.
    ///
    /// # Errors
    ///
    /// Returns `Internal` on a type mismatch, or `MemoryQuotaExceeded` if a string column would exceed 2 GiB.
    pub fn push(&mut self, value: &Datum) -> Result<()> {
        match (self, value) {
            (ColumnBuilder::Null(rows), _) => *rows += 1,
            (builder, Datum::Null) => builder.push_null(),
            (ColumnBuilder::Int(b), Datum::Int(v)) => b.append_value(*v),
            (ColumnBuilder::Int(b), Datum::UInt(v)) => b.append_value(*v as i64),
            (ColumnBuilder::Int(b), Datum::Duration(v)) => b.append_value(v.0),
            (ColumnBuilder::UInt(b), Datum::UInt(v)) => b.append_value(*v),
            (ColumnBuilder::UInt(b), Datum::Int(v)) => b.append_value(*v as u64),
            (ColumnBuilder::UInt(b), Datum::Time(v)) => b.append_value(v.0),
            (ColumnBuilder::Double(b), Datum::Double(v)) => b.append_value(*v),
            (ColumnBuilder::Double(b), Datum::Int(v)) => b.append_value(*v as f64),
            (ColumnBuilder::Double(b), Datum::UInt(v)) => b.append_value(*v as f64),
            (ColumnBuilder::Double(b), Datum::Decimal(v)) => b.append_value(v.to_f64()),
            (ColumnBuilder::Decimal128(b, precision, scale), v) => {
                let fitted = fit_decimal(v, *precision, *scale)?;
                b.append_value(fitted.unscaled_i128().unwrap_or_default());
            }
            (ColumnBuilder::Decimal256(b, precision, scale), v) => {
                b.append_value(to_arrow_i256(fit_decimal(v, *precision, *scale)?.unscaled()));
            }
            (ColumnBuilder::String(b), Datum::String(v)) => {
                check_length(b.values_slice(), v.len())?;
                b.append_value(v);
            }
            (ColumnBuilder::String(b), Datum::Bytes(v)) => b.append_value(String::from_utf8_lossy(v)),
            (ColumnBuilder::Bytes(b), Datum::Bytes(v)) => {
                check_length(b.values_slice(), v.len())?;
                b.append_value(v);
            }
            (ColumnBuilder::Bytes(b), Datum::String(v)) => b.append_value(v),
            (_, value) => return Err(Error::internal(format!("{value:?} does not fit the column's type"))),
        }
        Ok(())
    }

    /// Returns the total length of the string values in bytes, or 0 for other types.
    #[must_use]
    pub fn value_bytes(&self) -> usize {
        match self {
            ColumnBuilder::String(b) => b.values_slice().len(),
            ColumnBuilder::Bytes(b) => b.values_slice().len(),
            _ => 0,
        }
    }

    /// Returns the number of rows appended.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        use arrow::array::ArrayBuilder as _;
        match self {
            ColumnBuilder::Null(rows) => *rows,
            ColumnBuilder::Int(b) => b.len(),
            ColumnBuilder::UInt(b) => b.len(),
            ColumnBuilder::Double(b) => b.len(),
            ColumnBuilder::Decimal128(b, ..) => b.len(),
            ColumnBuilder::Decimal256(b, ..) => b.len(),
            ColumnBuilder::String(b) => b.len(),
            ColumnBuilder::Bytes(b) => b.len(),
        }
    }

    /// Returns true if no rows have been appended.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the array and resets the builder.
    pub fn finish(&mut self) -> ArrayRef {
        match self {
            ColumnBuilder::Null(rows) => Arc::new(NullArray::new(std::mem::take(rows))),
            ColumnBuilder::Int(b) => Arc::new(b.finish()),
            ColumnBuilder::UInt(b) => Arc::new(b.finish()),
            ColumnBuilder::Double(b) => Arc::new(b.finish()),
            ColumnBuilder::Decimal128(b, ..) => Arc::new(b.finish()),
            ColumnBuilder::Decimal256(b, ..) => Arc::new(b.finish()),
            ColumnBuilder::String(b) => Arc::new(b.finish()),
            ColumnBuilder::Bytes(b) => Arc::new(b.finish()),
        }
    }
}

/// Checks that the string data of one column stays within Arrow's 2 GiB offset limit.
fn check_length(column: &[u8], additional: usize) -> Result<()> {
    if column.len() + additional > i32::MAX as usize { Err(Error::MemoryQuotaExceeded) } else { Ok(()) }
}

fn fit_decimal(value: &Datum, precision: u32, scale: u8) -> Result<Decimal> {
    let decimal = match value {
        Datum::Decimal(v) => v.rescale(scale),
        Datum::Int(v) => Decimal::from(*v).rescale(scale),
        Datum::UInt(v) => Decimal::from(*v).rescale(scale),
        other => return Err(Error::internal(format!("{other:?} does not fit a decimal column"))),
    };
    // A type with the maximum precision also holds longer intermediate results.
    if decimal.fits(precision) || precision >= DECIMAL_PRECISION_MAX {
        return Ok(decimal);
    }
    // Like MySQL, clamp the result to the declared precision.
    let max = Decimal::max(precision, scale);
    Ok(if decimal.is_negative() { max.neg() } else { max })
}

/// Builds an array from datums.
///
/// # Errors
///
/// Fails if a value cannot be appended; see [`ColumnBuilder::push`].
pub fn array_from_datums<'a>(
    field_type: &FieldType,
    values: impl IntoIterator<Item = &'a Datum>,
) -> Result<ArrayRef> {
    let values = values.into_iter();
    let mut builder = ColumnBuilder::new(field_type, values.size_hint().0);
    for value in values {
        builder.push(value)?;
    }
    Ok(builder.finish())
}

/// Builds an array that repeats `value` `rows` times.
///
/// # Errors
///
/// Fails if the value cannot be appended; see [`ColumnBuilder::push`].
pub fn repeat(field_type: &FieldType, value: &Datum, rows: usize) -> Result<ArrayRef> {
    let bytes = value.as_bytes().map_or(0, <[u8]>::len).saturating_mul(rows);
    check_length(&[], bytes)?;
    let mut builder = ColumnBuilder::with_bytes(field_type, rows, bytes);
    // This charges the buffer before its pages are touched.
    checkpoint(bytes / STEP_BYTES);
    if rows > 1 && !matches!(builder, ColumnBuilder::String(_) | ColumnBuilder::Bytes(_)) {
        let single_row = repeat(field_type, value, 1)?;
        return Ok(take(&single_row, &UInt32Array::from(vec![0; rows]), None)?);
    }
    for _ in 0..rows {
        builder.push(value)?;
    }
    Ok(builder.finish())
}

/// Builds a batch with an explicit row count, so that it can have rows but no columns.
///
/// # Errors
///
/// Returns `Internal` if the arrays do not match the schema or the row count.
pub fn from_arrays(schema: &SchemaRef, arrays: Vec<ArrayRef>, rows: usize) -> Result<RecordBatch> {
    let options = RecordBatchOptions::new().with_row_count(Some(rows));
    Ok(RecordBatch::try_new_with_options(SchemaRef::clone(schema), arrays, &options)?)
}

/// Byte-level access to a `Utf8` or `Binary` array.
pub enum ByteArrayView<'a> {
    String(&'a StringArray),
    Binary(&'a BinaryArray),
}

impl<'a> ByteArrayView<'a> {
    /// Returns `None` if the array has another type.
    #[inline]
    pub fn new(array: &'a ArrayRef) -> Option<ByteArrayView<'a>> {
        let any = array.as_any();
        let string = any.downcast_ref::<StringArray>().map(ByteArrayView::String);
        string.or_else(|| any.downcast_ref::<BinaryArray>().map(ByteArrayView::Binary))
    }

    /// Returns the offsets of the rows, and the bytes that they refer to.
    #[inline]
    pub fn offsets_and_bytes(&self) -> (&'a [i32], &'a [u8]) {
        match *self {
            ByteArrayView::String(a) => (a.value_offsets(), a.value_data()),
            ByteArrayView::Binary(a) => (a.value_offsets(), a.value_data()),
        }
    }

    /// Returns the bytes of a row.
    #[inline]
    pub fn get(&self, row: usize) -> &'a [u8] {
        match self {
            ByteArrayView::String(a) => a.value(row).as_bytes(),
            ByteArrayView::Binary(a) => a.value(row),
        }
    }
}
