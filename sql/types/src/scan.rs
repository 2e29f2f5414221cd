//! Decodes stored key-value pairs into Arrow arrays of the requested columns.
//!
//! ```text
//! row key      t ‖ table (8 B) ‖ _r ‖ handle
//! index key    t ‖ table (8 B) ‖ _i ‖ index (8 B) ‖ parts [‖ handle]
//! index value  flags ‖ [handle length (2 B) ‖ handle] ‖ restore
//! ```
//!
//! `restore` is an encoded row (see the `row` module) holding the key parts that cannot be decoded from the
//! key.

use std::sync::Arc;

use arrow::array::ArrayRef;
use arrow::datatypes::{DataType, Field, Schema, SchemaRef};

use rutile_error::{Error, Result};
use smallvec::SmallVec;

use crate::array::ColumnBuilder;
use crate::index_key::{self, KeyPart};
use crate::row::{Cell, RowView, push_bytes};
use crate::{Datum, FieldType};

/// Length of the key prefix: `t`, the table id, and `_r` or `_i`.
pub const PREFIX_LEN: usize = 1 + 8 + 2;
/// Separator between the table id and the handle in a row key.
pub const RECORD_PREFIX_SEP: &[u8; 2] = b"_r";
/// Length of the index id that follows the prefix.
pub const INDEX_ID_LEN: usize = 8;
/// Index value flag: the value contains the handle.
pub const HAS_HANDLE: u8 = 1;

const SIGN: u64 = 1 << 63;

/// Describes the source of a scan and the columns to decode.
#[derive(Debug, Clone, PartialEq)]
pub struct ScanSpec {
    pub source: ScanSource,
    /// Output columns.
    pub columns: Vec<ScanColumn>,
}

/// The kind of key-value pairs that a scan reads.
#[derive(Debug, Clone, PartialEq)]
pub enum ScanSource {
    Rows,
    /// Index entries with these key parts, which may be followed by the parts of a non-integer handle.
    Entries(Vec<ScanIndexPart>),
}

/// One key part of the scanned index.
#[derive(Debug, Clone, PartialEq)]
pub struct ScanIndexPart {
    pub column_id: i64,
    pub field_type: FieldType,
    /// Length of the indexed prefix in characters.
    pub prefix_len: Option<u32>,
    pub descending: bool,
}

impl ScanIndexPart {
    fn key_part(&self) -> KeyPart<'_> {
        KeyPart { field_type: &self.field_type, prefix_len: self.prefix_len, descending: self.descending }
    }
}

/// An output column and its source.
#[derive(Debug, Clone, PartialEq)]
pub struct ScanColumn {
    pub field_type: FieldType,
    pub from: ScanColumnSource,
}

/// The source of a scan column's values.
#[derive(Debug, Clone, PartialEq)]
pub enum ScanColumnSource {
    /// A column of the row value. `missing` is the default for rows written before the column was added.
    Stored { id: i64, missing: Datum },
    /// The integer handle.
    Handle,
    /// The index key part at this position.
    Part(usize),
    /// The encoded row key. For an index entry, the key of the row that it points to.
    RowKey,
}

impl ScanSpec {
    /// Returns the output schema.
    #[must_use]
    pub fn arrow(&self) -> SchemaRef {
        let field =
            |(i, column): (usize, &ScanColumn)| Field::new(format!("c{i}"), column.field_type.arrow(), true);
        Arc::new(Schema::new(self.columns.iter().enumerate().map(field).collect::<Vec<_>>()))
    }

    /// Checks that every column can be decoded from the scan's source.
    ///
    /// # Errors
    ///
    /// Returns `Internal` for the first column that cannot.
    pub fn check(&self) -> Result<()> {
        let parts = match &self.source {
            ScanSource::Rows => 0,
            ScanSource::Entries(parts) => parts.len(),
        };
        let is_int = |ty: &FieldType| matches!(ty.arrow(), DataType::Int64 | DataType::UInt64);
        for column in &self.columns {
            let fits = match (&column.from, &self.source) {
                (ScanColumnSource::Stored { id, .. }, ScanSource::Rows) => u32::try_from(*id).is_ok(),
                (ScanColumnSource::Part(part), ScanSource::Entries(_)) => *part < parts,
                (ScanColumnSource::Handle, _) => is_int(&column.field_type),
                (ScanColumnSource::RowKey, _) => column.field_type.arrow() == DataType::Binary,
                _ => false,
            };
            if !fits {
                return Err(Error::internal(format!("scan cannot produce {column:?}")));
            }
        }
        Ok(())
    }
}

/// Decodes selected columns of a scan's key-value pairs.
pub struct ScanDecoder {
    spec: Arc<ScanSpec>,
    /// Indexes into `spec.columns` of the columns to decode.
    selected: Vec<usize>,
    builders: Vec<ColumnBuilder>,
    /// Position of each column in the previous row.
    hints: Vec<usize>,
    /// For each index key part, the builders that it fills.
    part_builders: Vec<SmallVec<usize, 2>>,
    /// Number of leading key parts that must be parsed.
    parts_read: usize,
    /// Builders filled from the handle or the row key.
    handles: SmallVec<usize, 2>,
    rows: usize,
    capacity: usize,
    /// The builders' buffers were taken by `finish` and must be reallocated.
    needs_alloc: bool,
    /// Total string bytes of each column in the previous batch.
    value_bytes: Vec<usize>,
    default_bytes: usize,
}

impl ScanDecoder {
    /// Creates a decoder for all columns, sized for about `capacity` rows per batch.
    #[must_use]
    pub fn new(spec: Arc<ScanSpec>, capacity: usize) -> ScanDecoder {
        let selected = (0..spec.columns.len()).collect();
        ScanDecoder::with_columns(spec, selected, capacity)
    }

    /// Creates a decoder for the `selected` columns.
    #[must_use]
    pub fn with_columns(spec: Arc<ScanSpec>, selected: Vec<usize>, capacity: usize) -> ScanDecoder {
        let builder = |index: &usize| ColumnBuilder::new(&spec.columns[*index].field_type, capacity);
        let builders = selected.iter().map(builder).collect();
        let hints = vec![0; selected.len()];
        let value_bytes = vec![0; selected.len()];
        let parts = match &spec.source {
            ScanSource::Rows => 0,
            ScanSource::Entries(parts) => parts.len(),
        };
        let mut part_builders = vec![SmallVec::new(); parts];
        let mut handles = SmallVec::new();
        for (builder_index, column_index) in selected.iter().enumerate() {
            match spec.columns[*column_index].from {
                ScanColumnSource::Part(part) => part_builders[part].push(builder_index),
                ScanColumnSource::Handle | ScanColumnSource::RowKey => handles.push(builder_index),
                ScanColumnSource::Stored { .. } => {}
            }
        }
        let parts_read = part_builders
            .iter()
            .rposition(|targets: &SmallVec<usize, 2>| !targets.is_empty())
            .map_or(0, |at| at + 1);
        ScanDecoder {
            builders,
            hints,
            part_builders,
            parts_read,
            handles,
            spec,
            selected,
            rows: 0,
            capacity,
            needs_alloc: false,
            value_bytes,
            default_bytes: 0,
        }
    }

    /// Returns true if decoding reads the keys.
    #[must_use]
    pub fn needs_key(&self) -> bool {
        match self.spec.source {
            ScanSource::Rows => !self.handles.is_empty(),
            ScanSource::Entries(_) => !self.selected.is_empty(),
        }
    }

    /// Returns true if decoding reads the values.
    #[must_use]
    pub fn needs_value(&self) -> bool {
        let is_stored =
            |index: &usize| matches!(self.spec.columns[*index].from, ScanColumnSource::Stored { .. });
        match self.spec.source {
            ScanSource::Rows => self.selected.iter().any(is_stored),
            ScanSource::Entries(_) => !self.selected.is_empty(),
        }
    }

    /// Returns the size of the strings in the current batch that are not stored: the defaults of columns that
    /// were added after the rows were written.
    #[must_use]
    pub fn default_bytes(&self) -> usize {
        self.default_bytes
    }

    /// Sizes the next batch for `rows` rows, unless it has been started.
    pub fn reserve(&mut self, rows: usize) {
        if self.rows == 0 {
            self.needs_alloc |= rows > self.capacity;
            self.capacity = rows;
        }
    }

    /// Decodes and appends one pair. A key or value that is not needed may be empty.
    ///
    /// # Errors
    ///
    /// Returns `Corrupt` if the key or value is malformed.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        self.rows += 1;
        if self.needs_alloc {
            self.needs_alloc = false;
            let builders = self.builders.iter_mut().zip(&self.value_bytes);
            for ((builder, bytes), index) in builders.zip(&self.selected) {
                *builder =
                    ColumnBuilder::with_bytes(&self.spec.columns[*index].field_type, self.capacity, *bytes);
            }
        }
        match &self.spec.source {
            ScanSource::Rows => self.push_row(key, value),
            ScanSource::Entries(_) => self.push_entry(key, value),
        }
    }

    fn push_row(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let mut row: Option<RowView<'_>> = None;
        for ((index, builder), hint) in self.selected.iter().zip(&mut self.builders).zip(&mut self.hints) {
            let column = &self.spec.columns[*index];
            match &column.from {
                ScanColumnSource::Stored { id, missing } => {
                    let view = match &row {
                        Some(view) => view,
                        None => row.insert(RowView::new(value)?),
                    };
                    match view.cell_with_hint(*id, hint)? {
                        Cell::Value(bytes) => push_bytes(builder, bytes, &column.field_type)?,
                        Cell::Null => builder.push_null(),
                        Cell::Missing => {
                            self.default_bytes += missing.as_bytes().map_or(0, <[u8]>::len);
                            builder.push(missing)?;
                        }
                    }
                }
                ScanColumnSource::Handle => push_handle(builder, key.get(PREFIX_LEN..).unwrap_or_default())?,
                ScanColumnSource::RowKey => match builder {
                    ColumnBuilder::Bytes(b) => b.append_value(key),
                    other => other.push(&Datum::Bytes(key.to_vec()))?,
                },
                ScanColumnSource::Part(_) => return Err(corrupt("index column requested from a table row")),
            }
        }
        Ok(())
    }

    fn push_entry(&mut self, key: &[u8], value: &[u8]) -> Result<()> {
        let ScanSource::Entries(parts) = &self.spec.source else { return Err(corrupt("not an index scan")) };
        if self.selected.is_empty() {
            return Ok(());
        }
        let (stored_handle, restore) = split_value(value)?;
        let mut rest = key.get(PREFIX_LEN + INDEX_ID_LEN..).ok_or_else(|| corrupt("index key length"))?;
        // If the handle is at the end of the key, all key parts must be skipped to reach it.
        let parts_read = match stored_handle {
            None if !self.handles.is_empty() => parts.len(),
            _ => self.parts_read,
        };
        for (part, targets) in parts.iter().zip(&self.part_builders).take(parts_read) {
            if rest.is_empty() {
                // The parts of a composite handle normally follow the index's parts in the key. A distinct
                // entry stores the handle in its value instead.
                rest = stored_handle.unwrap_or_default();
            }
            let key_part = part.key_part();
            if targets.is_empty() {
                let len = index_key::encoded_len(rest, &key_part)?;
                rest = rest.get(len..).ok_or_else(|| corrupt("index key length"))?;
                continue;
            }
            let value = match index_key::decode(&mut rest, &key_part)? {
                Some(value) => value,
                None if restore.is_empty() => Datum::Null,
                None => RowView::new(restore)?.datum(part.column_id, &part.field_type, &Datum::Null)?,
            };
            for target in targets {
                self.builders[*target].push(&value)?;
            }
        }
        let handle = stored_handle.unwrap_or(rest);
        for target in &self.handles {
            let builder = &mut self.builders[*target];
            match (&self.spec.columns[self.selected[*target]].from, &mut *builder) {
                (ScanColumnSource::RowKey, ColumnBuilder::Bytes(b)) => {
                    let table = key.get(..PREFIX_LEN - RECORD_PREFIX_SEP.len()).unwrap_or_default();
                    b.append_value([table, RECORD_PREFIX_SEP, handle].concat());
                }
                _ => push_handle(builder, handle)?,
            }
        }
        Ok(())
    }

    /// Returns the number of pairs appended since the last `finish`.
    #[inline]
    #[must_use]
    pub fn rows(&self) -> usize {
        self.rows
    }

    /// Returns the selected columns and resets the decoder.
    pub fn finish(&mut self) -> Vec<ArrayRef> {
        self.default_bytes = 0;
        self.capacity = self.capacity.max(self.rows);
        self.rows = 0;
        self.needs_alloc = true;
        for (builder, bytes) in self.builders.iter().zip(&mut self.value_bytes) {
            *bytes = builder.value_bytes();
        }
        self.builders.iter_mut().map(ColumnBuilder::finish).collect()
    }
}

fn corrupt(reason: &str) -> Error {
    Error::Corrupt { what: reason.to_owned() }
}

/// Splits an index value into the optional handle and the restore data.
///
/// # Errors
///
/// Returns `Corrupt` if the value is truncated.
pub fn split_value(value: &[u8]) -> Result<(Option<&[u8]>, &[u8])> {
    let malformed = || corrupt("index value");
    let (flags, rest) = value.split_first().ok_or_else(malformed)?;
    if flags & HAS_HANDLE == 0 {
        return Ok((None, rest));
    }
    let (length, rest) = rest.split_first_chunk::<2>().ok_or_else(malformed)?;
    let length = usize::from(u16::from_be_bytes(*length));
    let (handle, rest) = rest.split_at_checked(length).ok_or_else(malformed)?;
    Ok((Some(handle), rest))
}

fn push_handle(builder: &mut ColumnBuilder, bytes: &[u8]) -> Result<()> {
    let Ok(bits) = bytes.try_into().map(u64::from_be_bytes) else {
        // The columns of a non-integer (common) handle are read from the row instead.
        builder.push_null();
        return Ok(());
    };
    match builder {
        ColumnBuilder::Int(b) => b.append_value((bits ^ SIGN) as i64),
        ColumnBuilder::UInt(b) => b.append_value(bits),
        other => other.push(&Datum::Int((bits ^ SIGN) as i64))?,
    }
    Ok(())
}
