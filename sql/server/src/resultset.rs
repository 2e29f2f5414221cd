//! Encodes rows from Arrow columns, a single row or a point read into the output buffer, in the text (COM_QUERY) or
//! binary (COM_STMT_EXECUTE) protocol. Each column's array and type are matched once per batch, and most
//! cells are written without allocating.

use std::slice;

use arrow::array::GenericByteArray;
use arrow::array::{Array, ArrayRef, AsArray};
use arrow::datatypes::{BinaryType, ByteArrayType, Utf8Type};
use arrow::datatypes::{DataType, Decimal128Type, Decimal256Type, Float64Type, Int64Type, UInt64Type, i256};
use arrow::record_batch::RecordBatch;
use rutile_error::{Error, Result};
use rutile_executor::operator::scan::point_read::{PointCell, PointRead, PointRow};
use rutile_planner::plan::OutputColumn;
use rutile_types::Datum;
use rutile_types::array::Scalar;
use rutile_types::field_type::NOT_FIXED_DECIMALS;
use rutile_types::{Charset, Duration, MysqlType, Time, TimeZone, number};

use super::codec::{put_lenenc_bytes, put_lenenc_int};

/// The encoding of result rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowFormat {
    /// The text protocol: every cell is a length-encoded string.
    Text,
    /// The binary protocol: every cell has a type-specific encoding.
    Binary,
}

const NULL_CELL: u8 = 0xfb;
const NO_ELEMS: &[String] = &[];

/// The values of one column: those of an array, or the one value of a single row.
enum Values<'a> {
    Null,
    Int(&'a [i64]),
    UInt(&'a [u64]),
    Double(&'a [f64]),
    /// Unscaled values and their scale.
    Decimal128(&'a [i128], u32),
    Decimal256(&'a [i256], u32),
    Text(Texts<'a>),
    Bytes(ByteStrings<'a>),
}

enum Strings<'a, T: ByteArrayType> {
    Array(&'a GenericByteArray<T>),
    One(&'a T::Native),
}

type Texts<'a> = Strings<'a, Utf8Type>;
type ByteStrings<'a> = Strings<'a, BinaryType>;

impl<T: ByteArrayType> Strings<'_, T> {
    fn get(&self, row: usize) -> &T::Native {
        match self {
            Strings::Array(array) => array.value(row),
            Strings::One(value) => value,
        }
    }
}

impl<'a> Values<'a> {
    fn of_array(array: &'a ArrayRef, column: &OutputColumn) -> Result<Values<'a>> {
        Ok(match array.data_type() {
            DataType::Null => Values::Null,
            DataType::Int64 => Values::Int(array.as_primitive::<Int64Type>().values()),
            DataType::UInt64 => Values::UInt(array.as_primitive::<UInt64Type>().values()),
            DataType::Float64 => Values::Double(array.as_primitive::<Float64Type>().values()),
            DataType::Decimal128(_, scale) => {
                Values::Decimal128(array.as_primitive::<Decimal128Type>().values(), (*scale).max(0) as u32)
            }
            DataType::Decimal256(_, scale) => {
                Values::Decimal256(array.as_primitive::<Decimal256Type>().values(), (*scale).max(0) as u32)
            }
            DataType::Utf8 => Values::Text(Strings::Array(array.as_string::<i32>())),
            DataType::Binary => Values::Bytes(Strings::Array(array.as_binary::<i32>())),
            other => return Err(Error::internal(format!("cannot encode {other} as {:?}", column.ty.tp))),
        })
    }

    fn of_scalar(scalar: &'a Scalar<'a>) -> Values<'a> {
        match scalar {
            Scalar::Null => Values::Null,
            Scalar::Int(value) => Values::Int(slice::from_ref(value)),
            Scalar::UInt(value) => Values::UInt(slice::from_ref(value)),
            Scalar::Double(value) => Values::Double(slice::from_ref(value)),
            Scalar::Decimal128(value, scale) => Values::Decimal128(slice::from_ref(value), (*scale).into()),
            Scalar::String(text) => Values::Text(Strings::One(*text)),
            Scalar::Bytes(bytes) => Values::Bytes(Strings::One(*bytes)),
        }
    }
}

/// One column of a batch, ready to write cells.
enum Cells<'a> {
    Null,
    Int(&'a [i64], IntWidth),
    UInt(&'a [u64], IntWidth),
    /// UNSIGNED ZEROFILL: padded to a width in text.
    ZeroFilled(&'a [u64], IntWidth, usize),
    Bit(&'a [u64], usize),
    Double(&'a [f64], u8),
    Float(&'a [f64], u8),
    /// A DECIMAL with its scale and its ZEROFILL width.
    Decimal128(&'a [i128], u32, usize),
    Decimal256(&'a [i256], u32, usize),
    /// Text in UTF-8, to be sent in a character set.
    Text(Texts<'a>, Charset),
    Bytes(ByteStrings<'a>),
    Json(ByteStrings<'a>, Charset),
    Date(&'a [u64]),
    DateTime(&'a [u64], u8),
    Time(&'a [i64], u8),
    Enum(&'a [u64], &'a [String], Charset),
    Set(&'a [u64], &'a [String], Charset),
}

/// Bytes of an integer in a binary row.
#[derive(Clone, Copy)]
enum IntWidth {
    One,
    Two,
    Four,
    Eight,
}

/// Returns the encoded width of a column's integers, based on the type in its column definition packet.
fn int_width(column: &OutputColumn) -> IntWidth {
    let tp = if column.metadata.is_some() { column.describe().reported().ty.tp } else { column.ty.tp };
    match tp {
        MysqlType::Tiny => IntWidth::One,
        MysqlType::Short | MysqlType::Year => IntWidth::Two,
        MysqlType::Long | MysqlType::Int24 => IntWidth::Four,
        _ => IntWidth::Eight,
    }
}

/// Writes the rows of one batch.
pub struct BatchWriter<'a> {
    cells: Vec<(Option<&'a dyn Array>, Cells<'a>)>,
    format: RowFormat,
}

/// Casts arrays that an operator produced in another representation (views, large offsets, dictionaries) to
/// the canonical representation for their type, and converts TIMESTAMP values to `zone`. Returns `None` if no
/// array changes.
///
/// # Errors
///
/// Fails if a cast fails.
pub fn normalize(
    batch: &RecordBatch,
    columns: &[OutputColumn],
    zone: &TimeZone,
) -> Result<Option<Vec<ArrayRef>>> {
    let expected = |column: &OutputColumn| column.ty.arrow();
    let fits =
        |array: &ArrayRef, column: &OutputColumn| is_compatible_type(array.data_type(), &expected(column));
    let is_final = |(array, column): (&ArrayRef, &OutputColumn)| {
        fits(array, column) && (zone.is_utc() || !column.ty.is_timestamp())
    };
    if batch.columns().iter().zip(columns).all(is_final) {
        return Ok(None);
    }
    let convert = |(array, column): (&ArrayRef, &OutputColumn)| {
        let array =
            if fits(array, column) { array.clone() } else { arrow::compute::cast(array, &expected(column))? };
        Ok(if column.ty.is_timestamp() { rutile_expr::timestamp::local_array(zone, &array) } else { array })
    };
    batch.columns().iter().zip(columns).map(convert).collect::<Result<Vec<_>>>().map(Some)
}

/// Returns whether an array can be written without a cast. Decimals may differ in precision, the scale is
/// taken from the array, and a NULL array matches every type.
fn is_compatible_type(actual: &DataType, expected: &DataType) -> bool {
    match (actual, expected) {
        (
            DataType::Decimal128(..) | DataType::Decimal256(..),
            DataType::Decimal128(..) | DataType::Decimal256(..),
        ) => true,
        (DataType::Null, _) => true,
        // Strings and bytes are interchangeable.
        (DataType::Utf8 | DataType::Binary, DataType::Utf8 | DataType::Binary) => true,
        (DataType::Int64 | DataType::UInt64, DataType::Int64 | DataType::UInt64) => true,
        _ => actual == expected,
    }
}

impl<'a> BatchWriter<'a> {
    /// Prepares `arrays` (see [`normalize`]) for writing; `charset` is `character_set_results`.
    ///
    /// # Errors
    ///
    /// Fails if the number of arrays or an array's type does not match the columns.
    pub fn new(
        arrays: &'a [ArrayRef],
        columns: &'a [OutputColumn],
        format: RowFormat,
        charset: Option<Charset>,
    ) -> Result<BatchWriter<'a>> {
        if arrays.len() != columns.len() {
            let message = format!("{} arrays for {} result columns", arrays.len(), columns.len());
            return Err(Error::internal(message));
        }
        let prepare = |(array, column): (&'a ArrayRef, &'a OutputColumn)| {
            let nulls = (array.null_count() > 0).then_some(array.as_ref());
            Ok((nulls, cells(Values::of_array(array, column)?, column, charset)))
        };
        let cells = arrays.iter().zip(columns).map(prepare).collect::<Result<Vec<_>>>()?;
        Ok(BatchWriter { cells, format })
    }

    /// Appends row `row`'s payload.
    pub fn write_row(&self, row: usize, out: &mut Vec<u8>) {
        let encoder = RowEncoder::begin(self.format, self.cells.len(), out);
        for (column, (nulls, cells)) in self.cells.iter().enumerate() {
            if nulls.is_some_and(|array| array.is_null(row)) {
                encoder.put_null(column, out);
            } else {
                encoder.put_cell(cells, column, row, out);
            }
        }
    }
}

/// Converts the TIMESTAMP values of a row to `zone`.
pub(super) fn localize(values: &mut [Datum], columns: &[OutputColumn], zone: &TimeZone) {
    for (value, column) in values.iter_mut().zip(columns).filter(|(_, column)| column.ty.is_timestamp()) {
        (*value, _) = rutile_expr::timestamp::local_value(zone, std::mem::take(value), &column.ty);
    }
}

/// Appends the payload of a [`SingleRow`](rutile_executor::context::SingleRow); `charset` is
/// `character_set_results`.
pub(super) fn write_single_row(
    values: &[Datum],
    columns: &[OutputColumn],
    format: RowFormat,
    charset: Option<Charset>,
    out: &mut Vec<u8>,
) {
    let encoder = RowEncoder::begin(format, columns.len(), out);
    for (index, (value, column)) in values.iter().zip(columns).enumerate() {
        let scalar = Scalar::of(value, &column.ty).expect("a single row has the form of its columns");
        encoder.put_cell(&cells(Values::of_scalar(&scalar), column, charset), index, 0, out);
    }
}

/// Appends the payload of a row that `read` has returned; `charset` is `character_set_results`.
pub(super) fn write_point_row(
    read: &PointRead,
    row: &PointRow,
    format: RowFormat,
    charset: Option<Charset>,
    out: &mut Vec<u8>,
) {
    let columns = &read.schema.columns;
    let encoder = RowEncoder::begin(format, columns.len(), out);
    let decoded = read.cells(row, |index, cell| {
        let column = &columns[index];
        match cell {
            PointCell::Null => encoder.put_null(index, out),
            PointCell::Int(value) => encoder.put_integer(value, || int_width(column), out),
            PointCell::UInt(value) => encoder.put_integer(value, || int_width(column), out),
            PointCell::Bytes(bytes) => match std::str::from_utf8(bytes) {
                Ok(text) if !column.ty.is_binary_string() => {
                    put_text(out, text, charset.unwrap_or_else(|| column.ty.collation.charset()));
                }
                _ => put_lenenc_bytes(out, bytes),
            },
        }
    });
    // The row has already been validated, so decoding cannot fail.
    debug_assert!(decoded.is_ok());
}

/// Encodes the header, the NULLs and the integers of one row, whatever its source. Strings are the same in
/// both formats.
#[derive(Clone, Copy)]
struct RowEncoder {
    format: RowFormat,
    /// The offset of a binary row's NULL bitmap in the output.
    bitmap: usize,
}

impl RowEncoder {
    fn begin(format: RowFormat, columns: usize, out: &mut Vec<u8>) -> RowEncoder {
        // A binary row starts with a zero byte, and its bitmap with two unused bits.
        let bitmap = out.len() + 1;
        if format == RowFormat::Binary {
            out.resize(bitmap + (columns + 9) / 8, 0);
        }
        RowEncoder { format, bitmap }
    }

    #[inline]
    fn put_cell(self, cells: &Cells<'_>, column: usize, row: usize, out: &mut Vec<u8>) {
        match cells {
            Cells::Null => self.put_null(column, out),
            Cells::Int(values, width) => self.put_integer(values[row], || *width, out),
            Cells::UInt(values, width) => self.put_integer(values[row], || *width, out),
            _ if self.format == RowFormat::Text => put_text_cell(cells, row, out),
            _ => put_binary_cell(cells, row, out),
        }
    }

    fn put_null(self, column: usize, out: &mut Vec<u8>) {
        match self.format {
            RowFormat::Text => out.push(NULL_CELL),
            RowFormat::Binary => out[self.bitmap + (column + 2) / 8] |= 1 << ((column + 2) % 8),
        }
    }

    fn put_integer<T>(self, value: T, width: impl FnOnce() -> IntWidth, out: &mut Vec<u8>)
    where
        T: itoa::Integer + Into<i128>,
    {
        match self.format {
            RowFormat::Text => put_short(out, itoa::Buffer::new().format(value).as_bytes()),
            RowFormat::Binary => put_int(out, Into::<i128>::into(value) as u64, width()),
        }
    }
}

fn cells<'a>(values: Values<'a>, column: &'a OutputColumn, charset: Option<Charset>) -> Cells<'a> {
    use MysqlType as T;
    let ty = &column.ty;
    let target = charset.unwrap_or_else(|| ty.collation.charset());
    let elems = ty.elems.as_deref().unwrap_or(NO_ELEMS);
    let digits = ty.decimals;
    let width = int_width(column);
    let zerofill_width = if ty.zerofill { ty.flen.min(255) as usize } else { 0 };
    match (values, ty.tp) {
        (Values::Null, _) => Cells::Null,
        (Values::UInt(values), T::Bit) => Cells::Bit(values, (ty.flen.clamp(1, 64) as usize).div_ceil(8)),
        (Values::UInt(values), T::Year) => Cells::ZeroFilled(values, width, 4),
        (Values::UInt(values), T::Enum) => Cells::Enum(values, elems, target),
        (Values::UInt(values), T::Set) => Cells::Set(values, elems, target),
        (Values::UInt(values), T::Date) => Cells::Date(values),
        (Values::UInt(values), T::DateTime | T::Timestamp) => Cells::DateTime(values, digits.min(6)),
        (Values::UInt(values), _) if ty.zerofill => {
            Cells::ZeroFilled(values, width, ty.flen.min(255) as usize)
        }
        (Values::UInt(values), _) => Cells::UInt(values, width),
        (Values::Int(values), T::Time) => Cells::Time(values, digits.min(6)),
        (Values::Int(values), _) => Cells::Int(values, width),
        (Values::Double(values), T::Float) => Cells::Float(values, digits),
        (Values::Double(values), _) => Cells::Double(values, digits),
        (Values::Decimal128(values, scale), _) => Cells::Decimal128(values, scale, zerofill_width),
        (Values::Decimal256(values, scale), _) => Cells::Decimal256(values, scale, zerofill_width),
        (Values::Text(values), _) => Cells::Text(values, target),
        (Values::Bytes(values), T::Json) => Cells::Json(values, charset.unwrap_or(Charset::Utf8mb4)),
        (Values::Bytes(values), _) => Cells::Bytes(values),
    }
}

fn put_text_cell(cells: &Cells<'_>, row: usize, out: &mut Vec<u8>) {
    let mut buffer = itoa::Buffer::new();
    match cells {
        Cells::ZeroFilled(values, _, width) => {
            let digits = buffer.format(values[row]).as_bytes();
            let padding = width.saturating_sub(digits.len());
            put_lenenc_int(out, (padding + digits.len()) as u64);
            out.resize(out.len() + padding, b'0');
            out.extend_from_slice(digits);
        }
        Cells::Date(values) => with_length(out, |out| put_date(out, Time(values[row]))),
        Cells::DateTime(values, fsp) => with_length(out, |out| {
            let time = Time(values[row]);
            put_date(out, time);
            out.push(b' ');
            put_time_of_day(out, time.hour(), time.minute(), time.second(), time.micros(), *fsp);
        }),
        Cells::Time(values, fsp) => with_length(out, |out| {
            let time = Duration(values[row]);
            if time.is_negative() {
                out.push(b'-');
            }
            put_time_of_day(out, time.hours(), time.minutes(), time.seconds(), time.micros(), *fsp);
        }),
        Cells::Double(values, digits) => put_lenenc_bytes(out, double_text(values[row], *digits).as_bytes()),
        Cells::Float(values, digits) => put_lenenc_bytes(out, float_text(values[row], *digits).as_bytes()),
        _ => put_string_cell(cells, row, out),
    }
}

/// Cells that are length-encoded strings in both formats.
fn put_string_cell(cells: &Cells<'_>, row: usize, out: &mut Vec<u8>) {
    match cells {
        Cells::Bit(values, bytes) => put_lenenc_bytes(out, &values[row].to_be_bytes()[8 - bytes..]),
        Cells::Decimal128(values, scale, zerofill_width) => with_length(out, |out| {
            let value = values[row];
            let mut digits = itoa::Buffer::new();
            let digits = digits.format(value.unsigned_abs());
            if digits.len() < *zerofill_width {
                put_decimal(
                    out,
                    value < 0,
                    format!("{digits:0>zerofill_width$}").as_bytes(),
                    *scale as usize,
                );
            } else {
                put_decimal(out, value < 0, digits.as_bytes(), *scale as usize)
            }
        }),
        Cells::Decimal256(values, scale, zerofill_width) => with_length(out, |out| {
            let value = values[row];
            let negative = value < i256::ZERO;
            let digits = format!("{:0>zerofill_width$}", value.wrapping_abs().to_string());
            put_decimal(out, negative, digits.as_bytes(), *scale as usize);
        }),
        Cells::Text(values, charset) => put_text(out, values.get(row), *charset),
        Cells::Bytes(values) => put_lenenc_bytes(out, values.get(row)),
        Cells::Json(values, charset) => {
            put_text(out, &rutile_types::json::to_string(values.get(row)), *charset)
        }
        Cells::Enum(values, elems, charset) => {
            let index = values[row] as usize;
            put_text(
                out,
                index.checked_sub(1).and_then(|i| elems.get(i)).map_or("", String::as_str),
                *charset,
            );
        }
        Cells::Set(values, elems, charset) => {
            let bits = values[row];
            let members = elems.iter().enumerate().filter(|(i, _)| *i < 64 && bits & (1 << i) != 0);
            let joined = members.map(|(_, elem)| elem.as_str()).collect::<Vec<_>>().join(",");
            put_text(out, &joined, *charset);
        }
        _ => unreachable!("cells of other kinds are written by their own format"),
    }
}

fn put_binary_cell(cells: &Cells<'_>, row: usize, out: &mut Vec<u8>) {
    match cells {
        Cells::ZeroFilled(values, width, _) => put_int(out, values[row], *width),
        // A sum that has overflowed is sent as 0, as it is in text.
        Cells::Double(values, _) => {
            let value = Some(values[row]).filter(|value| value.is_finite());
            out.extend_from_slice(&value.unwrap_or_default().to_le_bytes());
        }
        Cells::Float(values, _) => out.extend_from_slice(&(values[row] as f32).to_le_bytes()),
        Cells::Date(values) => put_binary_datetime(out, Time(values[row]), true),
        Cells::DateTime(values, _) => put_binary_datetime(out, Time(values[row]), false),
        Cells::Time(values, _) => put_binary_time(out, Duration(values[row])),
        _ => put_string_cell(cells, row, out),
    }
}

/// Writes an integer as wide as its type is in binary rows.
fn put_int(out: &mut Vec<u8>, value: u64, width: IntWidth) {
    let bytes = match width {
        IntWidth::One => 1,
        IntWidth::Two => 2,
        IntWidth::Four => 4,
        IntWidth::Eight => 8,
    };
    out.extend_from_slice(&value.to_le_bytes()[..bytes]);
}

fn put_binary_datetime(out: &mut Vec<u8>, time: Time, date_only: bool) {
    let has_time = !date_only && (time.hour() | time.minute() | time.second()) != 0;
    let micros = if date_only { 0 } else { time.micros() };
    let length = match (time.0, has_time, micros) {
        (0, ..) => 0,
        (_, _, 1..) => 11,
        (_, true, 0) => 7,
        (_, false, 0) => 4,
    };
    out.push(length);
    if length >= 4 {
        out.extend_from_slice(&(time.year() as u16).to_le_bytes());
        out.extend_from_slice(&[time.month() as u8, time.day() as u8]);
    }
    if length >= 7 {
        out.extend_from_slice(&[time.hour() as u8, time.minute() as u8, time.second() as u8]);
    }
    if length == 11 {
        out.extend_from_slice(&micros.to_le_bytes());
    }
}

fn put_binary_time(out: &mut Vec<u8>, time: Duration) {
    if time.0 == 0 {
        out.push(0);
        return;
    }
    let micros = time.micros();
    out.push(if micros == 0 { 8 } else { 12 });
    out.push(u8::from(time.is_negative()));
    out.extend_from_slice(&(time.hours() / 24).to_le_bytes());
    out.extend_from_slice(&[(time.hours() % 24) as u8, time.minutes() as u8, time.seconds() as u8]);
    if micros != 0 {
        out.extend_from_slice(&micros.to_le_bytes());
    }
}

/// Writes a length-encoded string that is known to be shorter than 251 bytes.
fn put_short(out: &mut Vec<u8>, bytes: &[u8]) {
    out.push(bytes.len() as u8);
    out.extend_from_slice(bytes);
}

/// Writes a string of less than 251 bytes and then fills in its length prefix.
fn with_length(out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let length_offset = out.len();
    out.push(0);
    write(out);
    out[length_offset] = (out.len() - length_offset - 1) as u8;
}

/// Writes text as a length-encoded string in a character set.
pub(super) fn put_text(out: &mut Vec<u8>, text: &str, charset: Charset) {
    match charset {
        Charset::Utf8mb4 | Charset::Binary => put_lenenc_bytes(out, text.as_bytes()),
        _ => put_lenenc_bytes(out, &charset.encode(text)),
    }
}

fn put_two_digits(out: &mut Vec<u8>, value: u32) {
    out.extend_from_slice(&[b'0' + (value / 10 % 10) as u8, b'0' + (value % 10) as u8]);
}

fn put_date(out: &mut Vec<u8>, time: Time) {
    let year = time.year();
    put_two_digits(out, year / 100);
    put_two_digits(out, year % 100);
    out.push(b'-');
    put_two_digits(out, time.month());
    out.push(b'-');
    put_two_digits(out, time.day());
}

fn put_time_of_day(out: &mut Vec<u8>, hours: u32, minutes: u32, seconds: u32, micros: u32, fsp: u8) {
    if hours >= 100 {
        out.push(b'0' + (hours / 100) as u8);
    }
    put_two_digits(out, hours % 100);
    out.push(b':');
    put_two_digits(out, minutes);
    out.push(b':');
    put_two_digits(out, seconds);
    if fsp > 0 {
        out.push(b'.');
        let mut unit = 100_000;
        for _ in 0..fsp {
            out.push(b'0' + (micros / unit % 10) as u8);
            unit = (unit / 10).max(1);
        }
    }
}

fn put_decimal(out: &mut Vec<u8>, negative: bool, digits: &[u8], scale: usize) {
    if negative {
        out.push(b'-');
    }
    if scale == 0 {
        out.extend_from_slice(digits);
    } else if digits.len() > scale {
        let (integer, fraction) = digits.split_at(digits.len() - scale);
        out.extend_from_slice(integer);
        out.push(b'.');
        out.extend_from_slice(fraction);
    } else {
        out.extend_from_slice(b"0.");
        out.resize(out.len() + scale - digits.len(), b'0');
        out.extend_from_slice(digits);
    }
}

fn double_text(value: f64, decimals: u8) -> String {
    if decimals < NOT_FIXED_DECIMALS {
        number::format_fixed(value, decimals)
    } else {
        number::format_f64(value)
    }
}

fn float_text(value: f64, decimals: u8) -> String {
    if decimals < NOT_FIXED_DECIMALS {
        number::format_fixed(value, decimals)
    } else {
        number::format_f32(value as f32)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use arrow::array::{Decimal128Array, Decimal256Array, Float64Array, Int64Array, UInt64Array};
    use rutile_types::FieldType;

    use super::*;

    fn rows(columns: Vec<(FieldType, ArrayRef)>, format: RowFormat) -> Vec<Vec<u8>> {
        let (types, arrays): (Vec<_>, Vec<_>) = columns.into_iter().unzip();
        let columns: Vec<_> = types.into_iter().map(|ty| OutputColumn::computed(0, "c", ty)).collect();
        let writer = BatchWriter::new(&arrays, &columns, format, Some(Charset::Utf8mb4)).unwrap();
        let row = |row| {
            let mut out = Vec::new();
            writer.write_row(row, &mut out);
            out
        };
        (0..arrays[0].len()).map(row).collect()
    }

    fn text(ty: FieldType, array: ArrayRef) -> Vec<String> {
        let cell = |row: Vec<u8>| match row[0] {
            NULL_CELL => "NULL".to_owned(),
            length => {
                assert_eq!(usize::from(length), row.len() - 1);
                String::from_utf8(row[1..].to_vec()).unwrap()
            }
        };
        rows(vec![(ty, array)], RowFormat::Text).into_iter().map(cell).collect()
    }

    #[test]
    fn numbers_are_formatted_like_mysql() {
        let ints: ArrayRef = Arc::new(Int64Array::from(vec![Some(i64::MIN), None, Some(0)]));
        assert_eq!(text(FieldType::bigint(), ints), ["-9223372036854775808", "NULL", "0"]);
        let decimals =
            Decimal128Array::from(vec![5, -5, 12345, -100]).with_precision_and_scale(10, 2).unwrap();
        assert_eq!(text(FieldType::decimal(10, 2), Arc::new(decimals)), ["0.05", "-0.05", "123.45", "-1.00"]);
        let wide = Decimal256Array::from(vec![i256::from_i128(-7)]).with_precision_and_scale(65, 3).unwrap();
        assert_eq!(text(FieldType::decimal(65, 3), Arc::new(wide)), ["-0.007"]);
        let mut filled = FieldType::new(MysqlType::Long).with_unsigned(true).with_flen(5);
        filled.zerofill = true;
        assert_eq!(text(filled, Arc::new(UInt64Array::from(vec![42, 1234567]))), ["00042", "1234567"]);
        let doubles: ArrayRef = Arc::new(Float64Array::from(vec![1.5, -0.25]));
        assert_eq!(text(FieldType::double(), doubles.clone()), ["1.5", "-0.25"]);
        assert_eq!(text(FieldType::double().with_decimals(3), doubles), ["1.500", "-0.250"]);
    }

    #[test]
    fn overflowed_sum_is_zero_in_both_formats() {
        let infinity: ArrayRef = Arc::new(Float64Array::from(vec![f64::INFINITY]));
        assert_eq!(text(FieldType::double(), infinity.clone()), ["0"]);
        assert_eq!(rows(vec![(FieldType::double(), infinity)], RowFormat::Binary)[0], [0; 10]);
    }

    #[test]
    fn temporal_values_are_written_in_both_formats() {
        let datetime = Time::datetime(2026, 11, 23, 4, 5, 6, 70_000);
        let array: ArrayRef = Arc::new(UInt64Array::from(vec![datetime.0, 0]));
        let ty = FieldType::datetime(3);
        assert_eq!(text(ty.clone(), array.clone()), ["2026-11-23 04:05:06.070", "0000-00-00 00:00:00.000"]);
        let binary = rows(vec![(ty, array)], RowFormat::Binary);
        assert_eq!(binary[0], [0, 0, 11, 0xea, 7, 11, 23, 4, 5, 6, 0x70, 0x11, 1, 0]);
        assert_eq!(binary[1], [0, 0, 0]);
        let span: ArrayRef = Arc::new(Int64Array::from(vec![-((25 * 3600 + 61) * 1_000_000)]));
        assert_eq!(text(FieldType::time(0), span.clone()), ["-25:01:01"]);
        assert_eq!(
            rows(vec![(FieldType::time(0), span)], RowFormat::Binary)[0],
            [0, 0, 8, 1, 1, 0, 0, 0, 1, 1, 1]
        );
    }

    #[test]
    fn enums_sets_bits_and_nulls() {
        let elems = vec!["a".to_owned(), "b".to_owned(), "c".to_owned()];
        let ty = |tp| {
            FieldType::new(tp).with_collation(rutile_types::Collation::DEFAULT).with_elems(elems.clone())
        };
        let array: ArrayRef = Arc::new(UInt64Array::from(vec![Some(0), Some(3), None]));
        assert_eq!(text(ty(MysqlType::Enum), array.clone()), ["", "c", "NULL"]);
        assert_eq!(text(ty(MysqlType::Set), array), ["", "a,b", "NULL"]);
        let bits: ArrayRef = Arc::new(UInt64Array::from(vec![0x102]));
        let bit = FieldType::new(MysqlType::Bit).with_flen(9);
        assert_eq!(rows(vec![(bit, bits)], RowFormat::Text)[0], [2, 1, 2]);
        let columns =
            (0..7).map(|_| (FieldType::bigint(), Arc::new(Int64Array::from(vec![None])) as ArrayRef));
        assert_eq!(rows(columns.collect(), RowFormat::Binary)[0], [0, 0b1111_1100, 1]);
    }
}
