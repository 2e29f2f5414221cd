//! Index kinds: the entries that a row has in an index.
//!
//! Writers, bulk load, backfill and consistency checks get a row's entries from this module, and treat them
//! as ordinary transactional keys whatever the kind.
//!
//! | kind | entries per row | key after the index prefix | value after the flags |
//! |---|---|---|---|
//! | ordered | one | key parts, handle | see [`super::index`] |
//! | [`multi_valued`] | one per array element | key parts, handle | see [`super::index`] |
//! | [`full_text`] | one per term | term, frequency, handle | nothing |
//! | [`spatial`] | one per covering cell | cell, handle | the geometry or its bounding box |
//! | [`vector`] | one, which is later moved to a partition | tag, handle | the quantized vector |
//!
//! The part of a key that takes the place of the key parts is called its *token*.

pub mod full_text;
pub mod multi_valued;
pub mod spatial;
pub mod vector;

use bytes::Bytes;
use rutile_error::{Error, Result};
use rutile_types::scan::{PREFIX_LEN, split_value};
use rutile_types::{Datum, index_key};

use super::index::{self, IndexEntry};
use super::row::Handle;
use crate::model::{IndexInfo, IndexKind, TableInfo};

/// Length of the key prefix shared by all entries of one index.
pub const INDEX_PREFIX_LEN: usize = PREFIX_LEN + 8;

/// An index entry that borrows from an [`EntryBuffer`].
#[derive(Debug, Clone, Copy)]
pub struct EntryRef<'a> {
    pub key: &'a [u8],
    pub value: &'a [u8],
    /// Whether no other row may have this key.
    pub distinct: bool,
}

/// Reusable memory for encoding entries.
#[derive(Debug, Default)]
pub struct EntryBuffer {
    key: Vec<u8>,
    value: Vec<u8>,
}

/// The receiver of one row's entries, which encodes them.
struct EntrySink<'a> {
    table: &'a TableInfo,
    index: &'a IndexInfo,
    handle: &'a Handle,
    buffer: &'a mut EntryBuffer,
    visit: &'a mut dyn FnMut(EntryRef<'_>) -> Result<()>,
}

impl EntrySink<'_> {
    /// Adds the entry whose key holds the key parts of `row`.
    fn push_columns(&mut self, row: &[Datum]) -> Result<()> {
        let EntryBuffer { key, value } = &mut *self.buffer;
        key.truncate(INDEX_PREFIX_LEN);
        value.clear();
        let distinct = index::write_key(key, self.table, self.index, row, self.handle)?;
        index::write_value(value, self.table, self.index, row, distinct.then_some(self.handle))?;
        (self.visit)(EntryRef { key, value, distinct })
    }

    /// Adds the entry with this token and payload. The tokens of one row must differ.
    fn push(&mut self, token: &[u8], payload: &[u8]) -> Result<()> {
        let EntryBuffer { key, value } = &mut *self.buffer;
        key.truncate(INDEX_PREFIX_LEN);
        key.extend_from_slice(token);
        self.handle.encode(key);
        value.clear();
        value.push(0);
        value.extend_from_slice(payload);
        (self.visit)(EntryRef { key, value, distinct: false })
    }
}

/// Calls `visit` with each entry that a row has in an index of the physical table `table`. In a vector index,
/// this is the entry that a build writes, before the index has partitions.
///
/// # Errors
///
/// Fails if a value cannot be encoded, or with the error of `visit`.
pub fn for_each_entry(
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: &Handle,
    buffer: &mut EntryBuffer,
    mut visit: impl FnMut(EntryRef<'_>) -> Result<()>,
) -> Result<()> {
    index::write_prefix(&mut buffer.key, table, index);
    let sink = &mut EntrySink { table, index, handle, buffer, visit: &mut visit };
    match &index.kind {
        IndexKind::BTree if index.is_ordered() => sink.push_columns(row),
        IndexKind::BTree => multi_valued::entries(row, sink),
        IndexKind::FullText(options) => full_text::entries(options, row, sink),
        IndexKind::Spatial(surface) => spatial::entries(*surface, row, sink),
        IndexKind::Vector(_) => vector::entries(row, sink),
    }
}

/// An iterator that needs no allocation for the single entry of an ordered index.
pub type OneOrMany<T> = std::iter::Chain<std::option::IntoIter<T>, std::vec::IntoIter<T>>;

/// Returns the entries of [`for_each_entry`] as owned values.
///
/// # Errors
///
/// Fails if a value cannot be encoded.
pub fn entries(
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: &Handle,
) -> Result<OneOrMany<IndexEntry>> {
    let mut many = Vec::new();
    if index.is_ordered() {
        return Ok(Some(index::entry(table, index, row, handle)?).into_iter().chain(many));
    }
    for_each_entry(table, index, row, handle, &mut EntryBuffer::default(), |entry| {
        let key = Bytes::copy_from_slice(entry.key);
        let value = Bytes::copy_from_slice(entry.value);
        many.push(IndexEntry { key, value, distinct: entry.distinct });
        Ok(())
    })?;
    Ok(None.into_iter().chain(many))
}

/// Returns the key of each of a row's entries, and whether no other row may have it.
///
/// # Errors
///
/// Fails if a value cannot be encoded.
pub fn entry_keys(
    table: &TableInfo,
    index: &IndexInfo,
    row: &[Datum],
    handle: &Handle,
) -> Result<OneOrMany<(Bytes, bool)>> {
    let mut many = Vec::new();
    if index.is_ordered() {
        return Ok(Some(index::entry_key(table, index, row, handle)?).into_iter().chain(many));
    }
    for_each_entry(table, index, row, handle, &mut EntryBuffer::default(), |entry| {
        many.push((Bytes::copy_from_slice(entry.key), entry.distinct));
        Ok(())
    })?;
    Ok(None.into_iter().chain(many))
}

/// Returns the part of an entry's value that its kind defines.
pub fn payload(value: &[u8]) -> &[u8] {
    value.get(1..).unwrap_or_default()
}

/// Decodes the row handle from an index entry.
///
/// # Errors
///
/// Fails if the entry is malformed.
pub fn handle_of_entry(table: &TableInfo, index: &IndexInfo, key: &[u8], value: &[u8]) -> Result<Handle> {
    let too_short = || Error::internal("an index key is too short");
    let mut rest = key.get(INDEX_PREFIX_LEN..).ok_or_else(too_short)?;
    let token_len = match &index.kind {
        IndexKind::BTree => {
            if let (Some(handle), _) = split_value(value)? {
                return Handle::decode(&table.handle, handle);
            }
            for part in &index.columns {
                index_key::decode(&mut rest, &index::key_part(table.columns[part.offset].key_type(), part))?;
            }
            0
        }
        IndexKind::FullText(_) => full_text::token_len(rest)?,
        IndexKind::Spatial(_) => spatial::TOKEN_LEN,
        IndexKind::Vector(_) => vector::TOKEN_LEN,
    };
    Handle::decode(&table.handle, rest.get(token_len..).ok_or_else(too_short)?)
}
