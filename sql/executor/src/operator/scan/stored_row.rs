//! Decodes a stored row into datums, for readers that need rows rather than columns.

use bytes::Bytes;
use rutile_client::KvPair;
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_planner::plan::logical::ROW_KEY_OFFSET;
use rutile_planner::plan::physical::TableAccess;
use rutile_schema::model::TableInfo;
use rutile_schema::table::row::{Handle, Row, decode_column, handle_of_row_key};
use rutile_types::Datum;
use rutile_types::row::{Cell, RowView};

/// A row in its stored form.
pub(crate) struct StoredRow {
    pub key: Bytes,
    pub handle: Handle,
    pub value: Bytes,
}

impl StoredRow {
    /// Creates the row of a table's stored pair.
    ///
    /// # Errors
    ///
    /// Fails if the key is malformed.
    pub(crate) fn new(table: &TableInfo, KvPair { key, value }: KvPair) -> Result<StoredRow> {
        Ok(StoredRow { handle: handle_of_row_key(table, &key)?, key, value })
    }

    /// Returns the columns of `access`. Those at the ascending offsets `unread` are not decoded: they get an
    /// empty placeholder instead of a stored string.
    ///
    /// # Errors
    ///
    /// Fails if the row is corrupt, or a column's original default cannot be evaluated.
    pub(crate) fn decode(&self, access: &TableAccess, unread: &[usize], eval: &EvalContext) -> Result<Row> {
        let table = &access.table;
        let cells = RowView::new(&self.value)?;
        let mut unread = unread.iter().peekable();
        let mut row = Vec::with_capacity(access.offsets.len());
        for &offset in &access.offsets {
            row.push(if offset == ROW_KEY_OFFSET {
                Datum::Bytes(self.key.to_vec())
            } else if unread.next_if_eq(&&offset).is_some()
                && matches!(cells.cell(table.columns[offset].id.0)?, Cell::Value(_))
            {
                Datum::Bytes(Vec::new())
            } else {
                decode_column(eval, table, &self.handle, &cells, offset)?
            });
        }
        Ok(row)
    }
}
