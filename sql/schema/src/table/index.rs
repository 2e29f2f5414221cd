//! Entry encoding of B-tree indexes. See [`super::index_kind`] for the entries of a row in any index.
//!
//! Key: `t ‖ table_id ‖ _i ‖ index_id ‖ columns [‖ handle]`. The handle is appended unless the entry is
//! *distinct*, meaning that the index is unique and no column is NULL. Strings are encoded as their collation
//! sort keys, truncated to the index prefix length.
//!
//! Value: `flags ‖ [handle length (2 B) ‖ handle] ‖ restore`. A distinct entry stores its handle in the
//! value. `restore` is a row value (see `rutile_types::row`) with the columns that cannot be recovered from
//! their sort keys, for use by covering reads. They include the columns of the primary key if
//! `IndexInfo::covers_primary_key` is set.

use bytes::Bytes;
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::codec;
use rutile_proto::key::KeyRange;
use rutile_types::format::to_text;
use rutile_types::index_key::{self, KeyPart};
use rutile_types::row::RowView;
use rutile_types::scan::{HAS_HANDLE, PREFIX_LEN, split_value};
use rutile_types::{Datum, FieldType};

use super::row::{self, Handle};
use crate::model::{HandleKind, IndexColumnInfo, IndexInfo, TableInfo};

/// An encoded index entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IndexEntry {
    /// Encoded key.
    pub key: Bytes,
    /// Encoded value.
    pub value: Bytes,
    /// Whether no other row may have this key.
    pub distinct: bool,
}

/// Returns the key prefix of an index.
pub fn index_prefix(table: &TableInfo, index: &IndexInfo) -> Vec<u8> {
    let mut key = row::indexes_prefix(table.id, 64);
    codec::encode_i64(&mut key, index.id.0);
    key
}

/// Replaces the contents of `key` with the key prefix of an index.
pub(super) fn write_prefix(key: &mut Vec<u8>, table: &TableInfo, index: &IndexInfo) {
    key.clear();
    key.push(row::TABLE_PREFIX);
    codec::encode_i64(key, table.id.0);
    key.extend_from_slice(&row::INDEX_PREFIX_SEP[..]);
    codec::encode_i64(key, index.id.0);
}

/// Returns the key range of all entries of an index.
pub fn index_range(table: &TableInfo, index: &IndexInfo) -> KeyRange {
    KeyRange::prefix(&index_prefix(table, index))
}

/// Appends one column value to an index key.
///
/// # Errors
///
/// Fails if the value cannot be encoded as a key of this type.
pub fn encode_value(out: &mut Vec<u8>, value: &Datum, ty: &FieldType, part: &IndexColumnInfo) -> Result<()> {
    index_key::encode(value, &key_part(ty, part), out)
}

/// Describes an index column for the key codec.
pub fn key_part<'a>(ty: &'a FieldType, part: &IndexColumnInfo) -> KeyPart<'a> {
    KeyPart { field_type: ty, prefix_len: part.prefix, descending: part.desc }
}

/// Returns the key of the distinct entry with these column values, or `None` if any value is NULL.
///
/// # Errors
///
/// Fails if a value cannot be encoded.
pub fn unique_key(table: &TableInfo, index: &IndexInfo, values: &[Datum]) -> Result<Option<Bytes>> {
    if values.iter().any(Datum::is_null) {
        return Ok(None);
    }
    let mut key = index_prefix(table, index);
    for (part, value) in index.columns.iter().zip(values) {
        encode_value(&mut key, value, table.columns[part.offset].key_type(), part)?;
    }
    Ok(Some(key.into()))
}

/// Returns the handle for these primary key values, or `None` if any value is NULL.
///
/// # Errors
///
/// Fails if a value cannot be encoded or a clustered table has no primary key.
pub fn handle_of_values(table: &TableInfo, values: &[Datum]) -> Result<Option<Handle>> {
    if values.iter().any(Datum::is_null) {
        return Ok(None);
    }
    match &table.handle {
        HandleKind::Int { .. } => Ok(values.first().and_then(Handle::from_datum)),
        HandleKind::Hidden => Ok(None),
        HandleKind::Common => {
            let primary =
                table.primary().ok_or_else(|| Error::internal("a clustered table has no primary key"))?;
            common_handle(table, primary, values.iter()).map(Some)
        }
    }
}

/// Encodes the values of a clustered primary key, none of which is NULL.
fn common_handle<'a>(
    table: &TableInfo,
    primary: &IndexInfo,
    values: impl Iterator<Item = &'a Datum>,
) -> Result<Handle> {
    let mut out = Vec::with_capacity(64);
    for (part, value) in primary.columns.iter().zip(values) {
        encode_value(&mut out, value, table.columns[part.offset].key_type(), part)?;
    }
    Ok(Handle::Common(Bytes::copy_from_slice(&out)))
}

/// Returns a row's handle from its primary key columns, or `None` if the table uses a hidden row ID.
///
/// # Errors
///
/// Fails if a value cannot be encoded or a clustered table has no primary key.
pub fn handle_of_row(table: &TableInfo, row: &[Datum]) -> Result<Option<Handle>> {
    match &table.handle {
        HandleKind::Int { offset } => Ok(Handle::from_datum(&row[*offset])),
        HandleKind::Hidden => Ok(None),
        HandleKind::Common => {
            let primary =
                table.primary().ok_or_else(|| Error::internal("a clustered table has no primary key"))?;
            let values = primary.columns.iter().map(|part| &row[part.offset]);
            if values.clone().any(Datum::is_null) {
                return Ok(None);
            }
            common_handle(table, primary, values).map(Some)
        }
    }
}

/// Returns the key of a row's index entry and whether the entry is distinct.
///
/// # Errors
///
/// Fails if a column value cannot be encoded.
pub(super) fn entry_key(
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: &Handle,
) -> Result<(Bytes, bool)> {
    let mut key = index_prefix(table, index);
    let distinct = write_key(&mut key, table, index, row, handle)?;
    Ok((key.into(), distinct))
}

/// Appends the part of a row's index key that follows the index prefix. Returns whether the entry is
/// distinct.
///
/// # Errors
///
/// Fails if a column value cannot be encoded.
pub(super) fn write_key(
    key: &mut Vec<u8>,
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: &Handle,
) -> Result<bool> {
    let mut has_null = false;
    for part in &index.columns {
        let ty = table.columns[part.offset].key_type();
        let value = &row[part.offset];
        has_null |= value.is_null();
        encode_value(key, value, ty, part)?;
    }
    let distinct = index.unique && !has_null;
    if !distinct {
        handle.encode(key);
    }
    Ok(distinct)
}

/// Builds the index entry of a row.
///
/// # Errors
///
/// Fails if a column value cannot be encoded or the handle is too long.
pub(super) fn entry(
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: &Handle,
) -> Result<IndexEntry> {
    let (key, distinct) = entry_key(table, index, row, handle)?;
    let mut value = Vec::new();
    write_value(&mut value, table, index, row, distinct.then_some(handle))?;
    Ok(IndexEntry { key, value: value.into(), distinct })
}

/// Appends the value of a row's index entry. Pass `handle` if the key does not contain it.
///
/// # Errors
///
/// Fails if the encoded handle is longer than 65,535 bytes.
pub(super) fn write_value(
    value: &mut Vec<u8>,
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: Option<&Handle>,
) -> Result<()> {
    value.push(if handle.is_some() { HAS_HANDLE } else { 0 });
    if let Some(handle) = handle {
        let len_offset = value.len();
        value.extend_from_slice(&[0, 0]);
        handle.encode(value);
        let length = u16::try_from(value.len() - len_offset - 2)
            .map_err(|_| Error::internal("a handle is too long"))?;
        value[len_offset..len_offset + 2].copy_from_slice(&length.to_be_bytes());
    }
    let columns: Vec<(i64, &Datum)> =
        restored_parts(table, index).map(|p| (p.column.0, &row[p.offset])).collect();
    if !columns.is_empty() {
        rutile_types::row::encode(&columns, value);
    }
    Ok(())
}

/// Returns the parts of a non-integer primary key that can be read from the entries of an index, other than
/// its own. Without `covers_primary_key`, these exclude the parts that need restore data, and all parts if
/// the index is unique.
pub fn covered_handle_parts<'a>(
    table: &'a TableInfo,
    index: &'a IndexInfo,
) -> impl Iterator<Item = &'a IndexColumnInfo> {
    let primary = if table.handle == HandleKind::Common { table.primary() } else { None };
    primary.into_iter().flat_map(|primary| &primary.columns).filter(move |part| {
        part.prefix.is_none()
            && !index.columns.iter().any(|own| own.offset == part.offset && own.prefix.is_none())
            && (index.covers_primary_key || !(index.unique || is_restored(table, part)))
    })
}

/// Returns the columns that are stored in the value of an index's entries.
pub fn restored_parts<'a>(
    table: &'a TableInfo,
    index: &'a IndexInfo,
) -> impl Iterator<Item = &'a IndexColumnInfo> {
    index
        .columns
        .iter()
        .chain(covered_handle_parts(table, index))
        .filter(move |part| index.kind.is_btree() && is_restored(table, part))
}

/// Returns whether a column's value cannot be recovered from the key.
fn is_restored(table: &TableInfo, part: &IndexColumnInfo) -> bool {
    part.prefix.is_none() && !index_key::is_restorable(&key_part(table.columns[part.offset].key_type(), part))
}

/// Decodes the column values of an index entry, in index order. Prefix columns cannot be
/// recovered and are returned as NULL.
///
/// # Errors
///
/// Fails if the entry is malformed.
pub fn values_of_entry(table: &TableInfo, index: &IndexInfo, key: &[u8], value: &[u8]) -> Result<Vec<Datum>> {
    let mut rest = key.get(PREFIX_LEN + 8..).ok_or_else(|| Error::internal("an index key is too short"))?;
    let (_, restore) = split_value(value)?;
    let mut values = Vec::with_capacity(index.columns.len());
    for part in &index.columns {
        let ty = table.columns[part.offset].key_type();
        values.push(match index_key::decode(&mut rest, &key_part(ty, part))? {
            Some(value) => value,
            None if restore.is_empty() => Datum::Null,
            None => RowView::new(restore)?.datum(part.column.0, ty, &Datum::Null)?,
        });
    }
    Ok(values)
}

/// Builds the error `Duplicate entry '1-a' for key 't.u'` from row values.
pub fn duplicate_entry_error(
    eval: &EvalContext,
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
) -> Error {
    let text = |part: &IndexColumnInfo| {
        let value = &row[part.offset];
        let mut text = match value {
            Datum::Null => "NULL".to_owned(),
            value @ Datum::Bytes(_) if part.multi => to_text(value, &table.columns[part.offset].ty),
            value => {
                let ty = table.columns[part.offset].key_type();
                to_text(&rutile_expr::timestamp::local_value(&eval.time_zone, value.clone(), ty).0, ty)
            }
        };
        if let Some(length) = part.prefix
            && let Some((end, _)) = text.char_indices().nth(length as usize)
        {
            text.truncate(end);
        }
        text
    };
    let entry = index.columns.iter().map(text).collect::<Vec<_>>().join("-");
    Error::DupEntry { entry, key: format!("{}.{}", table.name, index.name) }
}
