//! The row changes of a transaction, and their descriptions.

use std::collections::BTreeMap;

use bytes::Bytes;
use prost::Message as _;
use rutile_client::KeyChange;
use rutile_client::spill::{SpillConfig, SpillMap, range_after};
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::FeedChange;
use rutile_schema::model::{ColumnInfo, TableId, TableInfo};
use rutile_schema::table::row::{self, Handle, Row};
use rutile_types::format::to_text;
use rutile_types::{Datum, MysqlType};

/// Bounds of the rows that are decoded and locked together.
const PAGE_ROWS_MAX: usize = 1024;
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Number of characters of a value that are shown.
const VALUE_CHARS_MAX: usize = 64;

/// The numbers of rows that a transaction has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChangeCounts {
    pub inserted: u64,
    pub updated: u64,
    pub deleted: u64,
}

impl ChangeCounts {
    /// Counts a change of a row.
    pub fn add(&mut self, old_value: Option<&Bytes>, value: Option<&Bytes>) {
        match (old_value, value) {
            (None, _) => self.inserted += 1,
            (_, None) => self.deleted += 1,
            _ => self.updated += 1,
        }
    }

    /// Returns the number of all changed rows.
    pub fn total(self) -> u64 {
        self.inserted + self.updated + self.deleted
    }
}

/// The row changes of one transaction. They spill to disk, and are charged to the memory budget of the
/// process.
#[derive(Default)]
pub struct ChangedRows {
    /// The value and old value of each row key, as a [`FeedChange`].
    records: SpillMap,
    /// The counts and the size of the largest record, by physical table.
    parts: BTreeMap<TableId, (ChangeCounts, usize)>,
}

impl ChangedRows {
    /// Adds the change of a row key, unless the row has kept its value.
    pub fn add(&mut self, change: KeyChange) {
        self.put(&change.key, change.old_value, change.value);
    }

    /// Like [`ChangedRows::add`], for a change that has been decoded.
    pub(super) fn add_row(&mut self, row: ChangedRow) {
        self.put(&row.key, row.stored_before, row.stored_after);
    }

    fn put(&mut self, key: &[u8], old_value: Option<Bytes>, value: Option<Bytes>) {
        if value == old_value {
            return;
        }
        let (counts, bytes_max) = self.parts.entry(row::table_of_key(key)).or_default();
        counts.add(old_value.as_ref(), value.as_ref());
        let record = FeedChange { value, old_value, ..FeedChange::default() };
        let record = Bytes::from(record.encode_to_vec());
        *bytes_max = record.len().max(*bytes_max);
        self.records.put(Bytes::copy_from_slice(key), record);
    }

    /// Spills the changes if they take too much memory.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be written.
    pub async fn spill_if_needed(&mut self) -> Result<()> {
        Ok(self.records.spill_if_needed(&SpillConfig::default()).await?)
    }

    /// Returns the IDs of the tables and partitions that have changes.
    pub fn physical_ids(&self) -> Vec<TableId> {
        self.parts.keys().copied().collect()
    }

    /// Returns the numbers of changed rows in a table.
    pub fn counts(&self, table: &TableInfo) -> ChangeCounts {
        let mut sum = ChangeCounts::default();
        for (counts, _) in table.physical_ids().iter().filter_map(|id| self.parts.get(id)) {
            sum.inserted += counts.inserted;
            sum.updated += counts.updated;
            sum.deleted += counts.deleted;
        }
        sum
    }

    /// Returns a cursor over the changed rows of a table.
    pub fn pages<'a>(&'a self, table: &'a TableInfo) -> Pages<'a> {
        let range = |id: TableId| {
            let (_, bytes_max) = self.parts.get(&id)?;
            Some((row::row_range(id), (PAGE_BYTES_MAX / (*bytes_max).max(1)).clamp(1, PAGE_ROWS_MAX)))
        };
        let ranges = table.physical_ids().into_iter().rev().filter_map(range).collect();
        Pages { records: &self.records, table, ranges }
    }
}

/// A cursor over the changed rows of one table.
pub struct Pages<'a> {
    records: &'a SpillMap,
    table: &'a TableInfo,
    /// The unread ranges, last first, each with its page size.
    ranges: Vec<(KeyRange, usize)>,
}

impl Pages<'_> {
    /// Returns the next rows in key order, which may be none before the end.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read or a row cannot be decoded.
    pub fn next(&mut self, eval: &EvalContext) -> Result<Option<Vec<ChangedRow>>> {
        let Some((range, limit)) = self.ranges.pop() else { return Ok(None) };
        let (records, last) = self.records.page(&range, false, limit);
        self.records.check()?;
        self.ranges.extend(range_after(&range, last, false).map(|rest| (rest, limit)));
        let mut rows = Vec::with_capacity(records.len());
        for (key, record) in records {
            let FeedChange { value, old_value, .. } = FeedChange::decode(record)
                .map_err(|error| Error::internal(format!("cannot decode a changed row: {error}")))?;
            let handle = row::handle_of_row_key(self.table, &key)?;
            let decode = |stored: &Option<Bytes>| {
                stored.as_ref().map(|stored| row::decode_row(eval, self.table, &handle, stored)).transpose()
            };
            let before = decode(&old_value)?;
            let after = decode(&value)?;
            rows.push(ChangedRow {
                key,
                handle,
                before,
                after,
                stored_before: old_value,
                stored_after: value,
            });
        }
        Ok(Some(rows))
    }
}

/// A row before and after a transaction. It exists at one of these times at least.
pub struct ChangedRow {
    pub(super) key: Bytes,
    pub(super) handle: Handle,
    pub(super) before: Option<Row>,
    pub(super) after: Option<Row>,
    /// The encoded forms of `before` and `after`.
    pub(super) stored_before: Option<Bytes>,
    pub(super) stored_after: Option<Bytes>,
}

impl ChangedRow {
    /// Returns the verb for the reversal of the change.
    pub fn action(&self) -> &'static str {
        match (&self.before, &self.after) {
            (None, _) => "delete",
            (_, None) => "insert",
            _ => "update",
        }
    }

    /// Describes the primary key, or else the hidden row ID.
    pub fn describe_key(&self, table: &TableInfo, eval: &EvalContext) -> String {
        let Some((primary, row)) = table.primary().zip(self.after.as_ref().or(self.before.as_ref())) else {
            return format!("row id {}", self.handle.as_i64().unwrap_or_default());
        };
        let parts = primary.columns.iter().map(|part| (&table.columns[part.offset], &row[part.offset]));
        let parts = parts.map(|(column, value)| format!("{}={}", column.name, describe(value, column, eval)));
        parts.collect::<Vec<_>>().join(", ")
    }

    /// Describes the values that the reversal changes, inserts or deletes.
    pub fn describe_values(&self, table: &TableInfo, eval: &EvalContext) -> String {
        let mut parts = Vec::new();
        for (offset, column) in table.public_columns() {
            let text = |row: &Row| describe(&row[offset], column, eval);
            match (&self.after, &self.before) {
                (Some(after), Some(before)) if !after[offset].is_identical(&before[offset]) => {
                    parts.push(format!("{}: {} -> {}", column.name, text(after), text(before)));
                }
                (Some(row), None) | (None, Some(row)) => parts.push(format!("{}={}", column.name, text(row))),
                _ => {}
            }
        }
        parts.join(", ")
    }
}

/// Formats a value for a person, and shortens it if it is long.
fn describe(value: &Datum, column: &ColumnInfo, eval: &EvalContext) -> String {
    let ty = &column.ty;
    let is_number = !matches!(ty.tp, MysqlType::Enum | MysqlType::Set);
    let (mut text, quote) = match value {
        Datum::Null => ("NULL".to_owned(), ""),
        Datum::UInt(bits) if ty.tp == MysqlType::Bit => (format!("{bits:#b}"), ""),
        Datum::Bytes(bytes) if ty.tp != MysqlType::Json => {
            (format!("0x{}", hex::encode(&bytes[..bytes.len().min(VALUE_CHARS_MAX)])), "")
        }
        Datum::Int(_) | Datum::UInt(_) | Datum::Double(_) | Datum::Decimal(_) if is_number => {
            (to_text(value, ty), "")
        }
        _ => (to_text(&rutile_expr::timestamp::local_value(&eval.time_zone, value.clone(), ty).0, ty), "'"),
    };
    if let Some((end, _)) = text.char_indices().nth(VALUE_CHARS_MAX) {
        text.truncate(end);
        text.push_str("...");
    }
    format!("{quote}{text}{quote}")
}
