//! Row keys, row values and handles.
//!
//! Row key: `t ‖ table_id (8 B) ‖ _r ‖ handle`. An integer handle takes 8 bytes, giving a 19-byte key. A
//! common handle is the memcomparable encoding of the primary key columns. The row value holds every column
//! except an integer handle column, which is already in the key.

use bytes::Bytes;
use rutile_expr::EvalContext;
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_types::Datum;
use rutile_types::row::RowWriter;
use rutile_types::row::{Cell, RowView, decode_value};
use rutile_types::scan::{PREFIX_LEN, RECORD_PREFIX_SEP};

use super::constraint::origin_default;
use crate::model::{HandleKind, TableId, TableInfo};
use rutile_error::{Error, Result};

/// First byte of every table key.
pub const TABLE_PREFIX: u8 = b't';
/// Separator between the table ID and the index ID.
pub const INDEX_PREFIX_SEP: &[u8; 2] = b"_i";

const SIGN: u64 = 1 << 63;

/// The identifier of a row within its table. Handles sort in key order.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Handle {
    /// An integer primary key or hidden row ID in order-preserving form: signed values have the sign bit
    /// flipped.
    Int(u64),
    /// The encoded columns of a primary key.
    Common(Bytes),
}

impl Handle {
    /// Creates a handle from a hidden row ID or a signed integer primary key.
    pub fn from_i64(value: i64) -> Handle {
        Handle::Int(value as u64 ^ SIGN)
    }

    /// Creates a handle from an integer primary key. Returns `None` for a non-integer value.
    pub fn from_datum(value: &Datum) -> Option<Handle> {
        match value {
            Datum::Int(v) => Some(Handle::from_i64(*v)),
            Datum::UInt(v) => Some(Handle::Int(*v)),
            _ => None,
        }
    }

    /// Returns the value of an integer handle, or `None` for a common handle.
    pub fn to_datum(&self, unsigned: bool) -> Option<Datum> {
        match self {
            Handle::Int(bits) if unsigned => Some(Datum::UInt(*bits)),
            Handle::Int(bits) => Some(Datum::Int((bits ^ SIGN) as i64)),
            Handle::Common(_) => None,
        }
    }

    /// Returns the hidden row ID or signed integer primary key, or `None` for a common handle.
    pub fn as_i64(&self) -> Option<i64> {
        match self {
            Handle::Int(bits) => Some((bits ^ SIGN) as i64),
            Handle::Common(_) => None,
        }
    }

    /// Appends the handle in key encoding.
    pub fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Handle::Int(bits) => out.extend_from_slice(&bits.to_be_bytes()),
            Handle::Common(bytes) => out.extend_from_slice(bytes),
        }
    }

    /// Decodes the remainder of a key as a handle of the given kind.
    ///
    /// # Errors
    ///
    /// Fails if an integer handle is not 8 bytes long.
    pub fn decode(kind: &HandleKind, bytes: &[u8]) -> Result<Handle> {
        match kind {
            HandleKind::Common => Ok(Handle::Common(Bytes::copy_from_slice(bytes))),
            HandleKind::Int { .. } | HandleKind::Hidden => {
                let bits: [u8; 8] = bytes
                    .try_into()
                    .map_err(|_| Error::internal("row key has a handle of invalid length"))?;
                Ok(Handle::Int(u64::from_be_bytes(bits)))
            }
        }
    }
}

fn prefix(table: TableId, separator: &[u8; 2], capacity: usize) -> Vec<u8> {
    let mut key = Vec::with_capacity(PREFIX_LEN + capacity);
    key.push(TABLE_PREFIX);
    codec::encode_i64(&mut key, table.0);
    key.extend_from_slice(separator);
    key
}

/// Returns the key prefix of a table's rows.
pub fn row_prefix(table: TableId) -> Vec<u8> {
    prefix(table, RECORD_PREFIX_SEP, 8)
}

/// Returns the key prefix shared by all indexes of a table.
pub(super) fn indexes_prefix(table: TableId, capacity: usize) -> Vec<u8> {
    prefix(table, INDEX_PREFIX_SEP, capacity)
}

/// Returns the prefix under which a bulk load lists the keys that it is ingesting into a table. It is that of
/// an index ID that is never allocated.
pub fn journal_prefix(table: TableId) -> Vec<u8> {
    let mut key = indexes_prefix(table, 64);
    codec::encode_i64(&mut key, i64::MAX);
    key
}

/// Returns the key of a row.
pub fn row_key(table: TableId, handle: &Handle) -> Bytes {
    // `Bytes` takes over a vector without spare capacity more cheaply.
    let handle_len = match handle {
        Handle::Int(_) => size_of::<u64>(),
        Handle::Common(bytes) => bytes.len(),
    };
    let mut key = prefix(table, RECORD_PREFIX_SEP, handle_len);
    handle.encode(&mut key);
    key.into()
}

/// Returns the key range of all rows of a table.
pub fn row_range(table: TableId) -> KeyRange {
    KeyRange::prefix(&row_prefix(table))
}

/// Returns the key range of a whole table: rows and indexes.
pub fn table_range(table: TableId) -> KeyRange {
    KeyRange::prefix(&prefix(table, RECORD_PREFIX_SEP, 0)[..PREFIX_LEN - 2])
}

/// Rewrites a key for another table or partition with the same definition.
pub fn with_table_id(table: TableId, key: &[u8]) -> Bytes {
    let mut new_key = prefix(table, RECORD_PREFIX_SEP, key.len());
    new_key.truncate(PREFIX_LEN - RECORD_PREFIX_SEP.len());
    new_key.extend_from_slice(key.get(new_key.len()..).unwrap_or_default());
    new_key.into()
}

/// Returns the ID of the table that a key belongs to.
pub fn table_of_key(key: &[u8]) -> TableId {
    let id = key.strip_prefix(&[TABLE_PREFIX]).and_then(|mut id| codec::decode_i64(&mut id).ok());
    TableId(id.unwrap_or_default())
}

/// Decodes the handle from a row key.
///
/// # Errors
///
/// Fails if the key is too short or the handle has an invalid length.
pub fn handle_of_row_key(table: &TableInfo, key: &[u8]) -> Result<Handle> {
    let handle = key.get(PREFIX_LEN..).ok_or_else(|| Error::internal("a row key is too short"))?;
    Handle::decode(&table.handle, handle)
}

/// Encodes a row value with every writable column except the integer handle. `row` has one datum per table
/// column.
///
/// # Errors
///
/// Currently never fails.
pub fn encode_row(table: &TableInfo, row: &[Datum]) -> Result<Bytes> {
    encode_cells(table, row, |_, _| Ok(Cell::Missing))
}

/// Like [`encode_row`], but takes the cells of the columns at the ascending offsets `copied` from the `stored`
/// row, if it has them.
///
/// # Errors
///
/// Fails if the stored row is corrupt.
pub fn encode_updated_row(
    table: &TableInfo,
    row: &[Datum],
    stored: &[u8],
    copied: &[usize],
) -> Result<Bytes> {
    let stored = RowView::new(stored)?;
    let mut copied = copied.iter().peekable();
    encode_cells(table, row, |offset, column_id| match copied.next_if_eq(&&offset) {
        Some(_) => Ok(stored.cell(column_id)?),
        None => Ok(Cell::Missing),
    })
}

/// Encodes a row. `copied_cell` gets the offset and the id of each column, and may return its encoded value.
fn encode_cells<'a>(
    table: &TableInfo,
    row: &'a [Datum],
    mut copied_cell: impl FnMut(usize, i64) -> Result<Cell<'a>>,
) -> Result<Bytes> {
    let handle = int_handle(table);
    let mut writer = RowWriter::with_capacity(row.len());
    for (offset, column) in table.columns.iter().enumerate() {
        let cell = copied_cell(offset, column.id.0)?;
        if cell != Cell::Missing {
            writer.push_cell(column.id.0, cell);
        } else if column.state.is_writable() && handle != Some(offset) {
            writer.push(column.id.0, &row[offset]);
        }
    }
    let mut value = Vec::new();
    writer.finish_into(&mut value);
    Ok(value.into())
}

/// Decodes a row into one datum per table column. Columns added after the row was written get
/// their original default.
///
/// # Errors
///
/// Fails if the row value is malformed.
pub fn decode_row(
    eval: &EvalContext,
    table: &TableInfo,
    handle: &Handle,
    value: &[u8],
) -> Result<Vec<Datum>> {
    let stored = RowView::new(value)?;
    let mut row = Vec::with_capacity(table.columns.len());
    for offset in 0..table.columns.len() {
        row.push(decode_column(eval, table, handle, &stored, offset)?);
    }
    Ok(row)
}

/// Decodes the column at `offset` of a stored row, or returns its original default if it was added later.
///
/// # Errors
///
/// Fails if the row value is malformed.
pub fn decode_column(
    eval: &EvalContext,
    table: &TableInfo,
    handle: &Handle,
    stored: &RowView<'_>,
    offset: usize,
) -> Result<Datum> {
    let column = &table.columns[offset];
    if int_handle(table) == Some(offset) {
        return Ok(handle.to_datum(column.ty.unsigned).unwrap_or_default());
    }
    match stored.cell(column.id.0)? {
        Cell::Missing => origin_default(eval, column),
        Cell::Null => Ok(Datum::Null),
        Cell::Value(bytes) => decode_value(bytes, &column.ty),
    }
}

/// Returns the offset of the integer handle column, if there is one.
fn int_handle(table: &TableInfo) -> Option<usize> {
    match table.handle {
        HandleKind::Int { offset } => Some(offset),
        HandleKind::Common | HandleKind::Hidden => None,
    }
}

/// A row of a table: one datum per column.
pub type Row = Vec<Datum>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_keys_sort_in_handle_order() {
        let table = TableId(7);
        let keys: Vec<Bytes> = [i64::MIN, -1, 0, 1, i64::MAX]
            .into_iter()
            .map(|v| row_key(table, &Handle::from_i64(v)))
            .collect();
        assert!(keys.windows(2).all(|w| w[0] < w[1]));
        assert!(keys.iter().all(|k| k.len() == 19 && row_range(table).contains(k)));
        assert!(table_range(table).contains(&keys[0]));
        assert!(!row_range(TableId(8)).contains(&keys[0]));
        let unsigned = |v| row_key(table, &Handle::from_datum(&Datum::UInt(v)).unwrap());
        assert!(unsigned(1) < unsigned(u64::MAX));
    }

    #[test]
    fn handle_round_trips_through_row_key() {
        let handle = Handle::from_i64(-5);
        let key = row_key(TableId(7), &handle);
        let decoded = Handle::decode(&HandleKind::Hidden, &key[PREFIX_LEN..]).unwrap();
        assert_eq!((decoded.as_i64(), decoded.to_datum(false)), (Some(-5), Some(Datum::Int(-5))));
        assert!(Handle::decode(&HandleKind::Hidden, b"short").is_err());
    }
}
