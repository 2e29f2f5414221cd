//! Row encoding, similar to TiDB's row format v2.
//!
//! ```text
//! version (1 byte = 1) | flags (1: large) | present count u16 | null count u16
//! | ids of present columns, ascending | ids of NULL columns, ascending
//! | end offsets of the values | values
//! ```
//!
//! Ids are u8 and offsets u16; with the `large` flag both are u32. All numbers are little-endian. A column in
//! neither list was added after the row was written and reads as its default.
//!
//! Values are encoded as follows:
//!
//! - Integers: the shortest of 1, 2, 4 or 8 bytes; signed values are sign-extended when read.
//! - DOUBLE and TIME: 8 bytes.
//! - DECIMAL: a scale byte, then the unscaled value as minimal two's complement.
//! - DATE, DATETIME and TIMESTAMP: the packed 8 bytes.
//! - Strings: the raw bytes.

use std::collections::HashMap;

use ethnum::I256;
use rutile_error::{Error, Result};
use rutile_proto::release::{reads_test_format, writes_test_format};

use crate::array::ColumnBuilder;
use crate::field_type::Family;
use crate::{Datum, Decimal, Duration, FieldType, Time};

const VERSION: u8 = 1;
/// The version that the test build gives to the rows of an imitated later release.
const TEST_VERSION: u8 = 0xFF;
const FLAG_LARGE: u8 = 1;
const HEADER_SIZE_BYTES: usize = 6;

/// Encodes a row from column ids and values, given in any order. Only the id is stored for a NULL.
pub fn encode(columns: &[(i64, &Datum)], out: &mut Vec<u8>) {
    let mut writer = RowWriter::with_capacity(columns.len());
    for (id, value) in columns {
        writer.push(*id, value);
    }
    writer.finish_into(out);
}

/// The value of a cell that is about to be encoded.
#[derive(Clone, Copy)]
enum CellValue<'a> {
    /// Bytes that are stored as they are.
    Encoded(&'a [u8]),
    /// A range of [`RowWriter::numbers`].
    Number { start: u32, len: u8 },
}

/// Collects the cells of a row in any order, and then encodes it with one copy of each string.
pub struct RowWriter<'a> {
    present: Vec<(u32, CellValue<'a>)>,
    nulls: Vec<u32>,
    /// The encoded values that are not strings.
    numbers: Vec<u8>,
    /// The size of all encoded values.
    value_bytes: usize,
}

impl<'a> RowWriter<'a> {
    /// Creates a writer for about `columns` cells.
    #[must_use]
    pub fn with_capacity(columns: usize) -> RowWriter<'a> {
        let numbers = Vec::with_capacity(8 * columns);
        RowWriter { present: Vec::with_capacity(columns), nulls: Vec::new(), numbers, value_bytes: 0 }
    }

    /// Adds the value of a column.
    pub fn push(&mut self, column_id: i64, value: &'a Datum) {
        match value {
            Datum::Null => self.push_cell(column_id, Cell::Null),
            Datum::String(text) => self.push_cell(column_id, Cell::Value(text.as_bytes())),
            Datum::Bytes(bytes) => self.push_cell(column_id, Cell::Value(bytes)),
            _ => {
                let start = self.numbers.len();
                encode_value(value, &mut self.numbers);
                let len = self.numbers.len() - start;
                self.value_bytes += len;
                self.present
                    .push((stored_id(column_id), CellValue::Number { start: start as u32, len: len as u8 }));
            }
        }
    }

    /// Adds a cell of another row, without decoding it. A missing cell stays missing.
    #[inline]
    pub fn push_cell(&mut self, column_id: i64, cell: Cell<'a>) {
        match cell {
            Cell::Missing => {}
            Cell::Null => self.nulls.push(stored_id(column_id)),
            Cell::Value(bytes) => {
                self.value_bytes += bytes.len();
                self.present.push((stored_id(column_id), CellValue::Encoded(bytes)));
            }
        }
    }

    /// Appends the row to `out`, which gets no more capacity than it needs.
    pub fn finish_into(self, out: &mut Vec<u8>) {
        let RowWriter { mut present, mut nulls, numbers, value_bytes } = self;
        if !present.is_sorted_by_key(|(id, _)| *id) {
            present.sort_unstable_by_key(|(id, _)| *id);
        }
        nulls.sort_unstable();
        let id_max = present.last().map_or(0, |(id, _)| *id).max(nulls.last().copied().unwrap_or(0));
        let large = id_max > 0xFF || value_bytes > 0xFFFF;
        let (id_bytes, end_bytes) = if large { (4, 4) } else { (1, 2) };
        let ids_len = (present.len() + nulls.len()) * id_bytes;
        let ends_len = present.len() * end_bytes;
        let len = HEADER_SIZE_BYTES + ids_len + ends_len + value_bytes;
        if out.is_empty() {
            out.reserve_exact(len)
        } else {
            out.reserve(len)
        }

        let version = if writes_test_format() { TEST_VERSION } else { VERSION };
        out.extend_from_slice(&[version, if large { FLAG_LARGE } else { 0 }]);
        out.extend_from_slice(&(present.len() as u16).to_le_bytes());
        out.extend_from_slice(&(nulls.len() as u16).to_le_bytes());
        let bytes_of = |value: CellValue<'a>| match value {
            CellValue::Encoded(bytes) => bytes,
            CellValue::Number { start, len } => &numbers[start as usize..][..usize::from(len)],
        };
        let ids = present.iter().map(|(id, _)| *id).chain(nulls.iter().copied());
        let ends = present.iter().scan(0, |end, (_, value)| {
            *end += bytes_of(*value).len() as u32;
            Some(*end)
        });
        if large {
            ids.chain(ends).for_each(|number| out.extend_from_slice(&number.to_le_bytes()));
        } else {
            out.extend(ids.map(|id| id as u8));
            ends.for_each(|end| out.extend_from_slice(&(end as u16).to_le_bytes()));
        }
        for (_, value) in &present {
            out.extend_from_slice(bytes_of(*value));
        }
    }
}

#[inline]
fn stored_id(column_id: i64) -> u32 {
    u32::try_from(column_id).expect("column ids are small positive numbers")
}

fn push_int(value: i64, out: &mut Vec<u8>) {
    let bytes = value.to_le_bytes();
    let len = [1usize, 2, 4].into_iter().find(|n| value >> (n * 8 - 1) == value >> 63).unwrap_or(8);
    out.extend_from_slice(&bytes[..len]);
}

fn push_uint(value: u64, out: &mut Vec<u8>) {
    let len = [1usize, 2, 4].into_iter().find(|n| value >> (n * 8) == 0).unwrap_or(8);
    out.extend_from_slice(&value.to_le_bytes()[..len]);
}

/// Appends the encoding of a non-NULL value.
fn encode_value(value: &Datum, out: &mut Vec<u8>) {
    match value {
        Datum::Null => {}
        Datum::Int(v) => push_int(*v, out),
        Datum::UInt(v) => push_uint(*v, out),
        Datum::Double(v) => out.extend_from_slice(&v.to_le_bytes()),
        Datum::Decimal(v) => {
            out.push(v.scale());
            let bytes = v.unscaled().to_le_bytes();
            let fill = if v.is_negative() { 0xFF } else { 0 };
            let used = bytes.iter().rposition(|b| *b != fill).map_or(1, |at| at + 1);
            // The top bit of the last byte is the sign.
            let used = if (bytes[used - 1] ^ fill) & 0x80 != 0 { (used + 1).min(32) } else { used };
            out.extend_from_slice(&bytes[..used]);
        }
        Datum::String(v) => out.extend_from_slice(v.as_bytes()),
        Datum::Bytes(v) => out.extend_from_slice(v),
        Datum::Time(v) => out.extend_from_slice(&v.0.to_le_bytes()),
        Datum::Duration(v) => out.extend_from_slice(&v.0.to_le_bytes()),
    }
}

#[inline]
fn is_known(version: u8) -> bool {
    version == VERSION || (version == TEST_VERSION && reads_test_format())
}

fn corrupt(reason: &str) -> Error {
    Error::Corrupt { what: format!("row: {reason}") }
}

/// Decodes a signed integer.
///
/// # Errors
///
/// Returns `Corrupt` if the length is not 1, 2, 4 or 8 bytes.
pub fn decode_int(bytes: &[u8]) -> Result<i64> {
    Ok(match bytes {
        [a] => i64::from(*a as i8),
        [a, b] => i64::from(i16::from_le_bytes([*a, *b])),
        [a, b, c, d] => i64::from(i32::from_le_bytes([*a, *b, *c, *d])),
        _ => i64::from_le_bytes(bytes.try_into().map_err(|_| corrupt("integer length"))?),
    })
}

/// Decodes an unsigned integer.
///
/// # Errors
///
/// Returns `Corrupt` if the length is not 1, 2, 4 or 8 bytes.
pub fn decode_uint(bytes: &[u8]) -> Result<u64> {
    Ok(match bytes {
        [a] => u64::from(*a),
        [a, b] => u64::from(u16::from_le_bytes([*a, *b])),
        [a, b, c, d] => u64::from(u32::from_le_bytes([*a, *b, *c, *d])),
        _ => u64::from_le_bytes(bytes.try_into().map_err(|_| corrupt("integer length"))?),
    })
}

fn decode_decimal(bytes: &[u8]) -> Result<Decimal> {
    let (scale, digits) = bytes.split_first().ok_or_else(|| corrupt("empty decimal"))?;
    let last = digits.last().ok_or_else(|| corrupt("empty decimal"))?;
    if digits.len() > 32 {
        return Err(corrupt("decimal length"));
    }
    let mut extended = [if last & 0x80 != 0 { 0xFF } else { 0 }; 32];
    extended[..digits.len()].copy_from_slice(digits);
    Ok(Decimal::new(I256::from_le_bytes(extended), *scale))
}

/// Decodes the stored value of one column.
///
/// # Errors
///
/// Returns `Corrupt` if the bytes are not a value of `field_type`.
pub fn decode_value(bytes: &[u8], field_type: &FieldType) -> Result<Datum> {
    Ok(match field_type.family() {
        Family::Null => Datum::Null,
        Family::Int if !field_type.unsigned => Datum::Int(decode_int(bytes)?),
        Family::Int | Family::Enum => Datum::UInt(decode_uint(bytes)?),
        Family::Double => {
            Datum::Double(f64::from_le_bytes(bytes.try_into().map_err(|_| corrupt("double length"))?))
        }
        Family::Decimal => Datum::Decimal(decode_decimal(bytes)?),
        Family::Time => Datum::Time(Time(decode_uint(bytes)?)),
        Family::Duration => Datum::Duration(Duration(decode_int(bytes)?)),
        Family::String if !field_type.is_binary_string() => {
            Datum::String(std::str::from_utf8(bytes).map_err(|_| corrupt("text is not UTF-8"))?.to_string())
        }
        Family::String | Family::Json => Datum::Bytes(bytes.to_vec()),
    })
}

/// A view of an encoded row that looks up individual columns without decoding the rest.
#[derive(Clone, Copy)]
pub struct RowView<'a> {
    large: bool,
    present: &'a [u8],
    nulls: &'a [u8],
    ends: &'a [u8],
    values: &'a [u8],
}

/// The stored state of one column in a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cell<'a> {
    /// The row was written before the column was added.
    Missing,
    Null,
    Value(&'a [u8]),
}

impl<'a> RowView<'a> {
    /// Parses the header of an encoded row.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the version is unknown or the row is truncated.
    pub fn new(row: &'a [u8]) -> Result<RowView<'a>> {
        if row.len() < HEADER_SIZE_BYTES || !is_known(row[0]) {
            return Err(corrupt("header"));
        }
        let large = row[1] & FLAG_LARGE != 0;
        let present = usize::from(u16::from_le_bytes([row[2], row[3]]));
        let nulls = usize::from(u16::from_le_bytes([row[4], row[5]]));
        let (id_size, end_size) = if large { (4, 4) } else { (1, 2) };
        let nulls_offset = HEADER_SIZE_BYTES + present * id_size;
        let ends_offset = nulls_offset + nulls * id_size;
        let values_offset = ends_offset + present * end_size;
        if row.len() < values_offset {
            return Err(corrupt("length"));
        }
        Ok(RowView {
            large,
            present: &row[HEADER_SIZE_BYTES..nulls_offset],
            nulls: &row[nulls_offset..ends_offset],
            ends: &row[ends_offset..values_offset],
            values: &row[values_offset..],
        })
    }

    fn find(&self, ids: &[u8], id: u32) -> Option<usize> {
        if self.large {
            let ids = ids.as_chunks::<4>().0;
            ids.binary_search_by_key(&id, |bytes| u32::from_le_bytes(*bytes)).ok()
        } else {
            // The ids ascend from at least zero, and usually have few gaps, so the search goes back from the
            // last position that the id can have.
            let candidates = &ids[..ids.len().min(id as usize + 1)];
            candidates.iter().rposition(|x| u32::from(*x) <= id).filter(|at| u32::from(ids[*at]) == id)
        }
    }

    fn end(&self, index: usize) -> usize {
        if self.large {
            let offset = index * 4;
            u32::from_le_bytes([
                self.ends[offset],
                self.ends[offset + 1],
                self.ends[offset + 2],
                self.ends[offset + 3],
            ]) as usize
        } else {
            usize::from(u16::from_le_bytes([self.ends[index * 2], self.ends[index * 2 + 1]]))
        }
    }

    /// Looks up a column by id.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the column id or the value offsets are invalid.
    #[inline]
    pub fn cell(&self, column_id: i64) -> Result<Cell<'a>> {
        let id = u32::try_from(column_id).map_err(|_| corrupt("column id"))?;
        if let Some(index) = self.find(self.present, id) {
            let start = if index == 0 { 0 } else { self.end(index - 1) };
            let bytes = self.values.get(start..self.end(index)).ok_or_else(|| corrupt("offsets"))?;
            return Ok(Cell::Value(bytes));
        }
        Ok(if self.find(self.nulls, id).is_some() { Cell::Null } else { Cell::Missing })
    }

    /// Like [`RowView::cell`], but first tries `hint`, the position of the column in the previous row, and
    /// updates it.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the column id or the value offsets are invalid.
    pub fn cell_with_hint(&self, column_id: i64, hint: &mut usize) -> Result<Cell<'a>> {
        if !self.large && self.present.get(*hint).is_some_and(|id| i64::from(*id) == column_id) {
            let start = if *hint == 0 { 0 } else { self.end(*hint - 1) };
            let bytes = self.values.get(start..self.end(*hint)).ok_or_else(|| corrupt("offsets"))?;
            return Ok(Cell::Value(bytes));
        }
        if !self.large
            && let Some(index) = self.present.iter().position(|id| i64::from(*id) == column_id)
        {
            *hint = index;
        }
        self.cell(column_id)
    }

    /// Decodes a column's value. Returns `missing` if the row was written before the column was added.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the value cannot be decoded as `field_type`.
    pub fn datum(&self, column_id: i64, field_type: &FieldType, missing: &Datum) -> Result<Datum> {
        match self.cell(column_id)? {
            Cell::Missing => Ok(missing.clone()),
            Cell::Null => Ok(Datum::Null),
            Cell::Value(bytes) => decode_value(bytes, field_type),
        }
    }
}

/// Decodes the given columns of a row. `missing` holds the defaults for columns added after the row was
/// written.
///
/// # Errors
///
/// Returns `Corrupt` if the row or one of the values is malformed.
pub fn decode(row: &[u8], columns: &[(i64, FieldType)], missing: &HashMap<i64, Datum>) -> Result<Vec<Datum>> {
    let view = RowView::new(row)?;
    let value = |(id, field_type): &(i64, FieldType)| {
        view.datum(*id, field_type, missing.get(id).unwrap_or(&Datum::Null))
    };
    columns.iter().map(value).collect()
}

/// Decodes up to 16 bytes of little-endian two's complement.
fn decode_i128(digits: &[u8]) -> Result<i128> {
    let last = digits.last().ok_or_else(|| corrupt("empty decimal"))?;
    let mut extended = [if last & 0x80 != 0 { 0xFF } else { 0 }; 16];
    extended[..digits.len()].copy_from_slice(digits);
    Ok(i128::from_le_bytes(extended))
}

/// Appends an encoded value to a builder, bypassing `Datum` where that saves an allocation.
pub(crate) fn push_bytes(builder: &mut ColumnBuilder, bytes: &[u8], field_type: &FieldType) -> Result<()> {
    match builder {
        ColumnBuilder::Int(b) => b.append_value(decode_int(bytes)?),
        ColumnBuilder::UInt(b) => b.append_value(decode_uint(bytes)?),
        ColumnBuilder::Double(b) => {
            b.append_value(f64::from_le_bytes(bytes.try_into().map_err(|_| corrupt("double length"))?));
        }
        ColumnBuilder::String(b) => {
            b.append_value(std::str::from_utf8(bytes).map_err(|_| corrupt("text is not UTF-8"))?)
        }
        ColumnBuilder::Bytes(b) => b.append_value(bytes),
        ColumnBuilder::Null(_) => builder.push_null(),
        ColumnBuilder::Decimal128(b, _, scale) if bytes.first() == Some(scale) && bytes.len() <= 17 => {
            b.append_value(decode_i128(&bytes[1..])?);
        }
        ColumnBuilder::Decimal128(..) | ColumnBuilder::Decimal256(..) => {
            builder.push(&decode_value(bytes, field_type)?)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_of_an_imitated_later_release_is_unreadable() {
        let mut row = Vec::new();
        encode(&[(1, &Datum::Int(7))], &mut row);
        assert!(RowView::new(&row).is_ok());
        row[0] = TEST_VERSION;
        assert!(RowView::new(&row).is_err());
    }
}
