//! The privilege check for the statistics of columns and indexes.
//!
//! These statistics are derived from the values of columns, and a histogram even contains some. They are
//! therefore shown only to an account that may select the column, or all columns of the index. The figures
//! of a whole table, such as its row count, need only some privilege on the table.

use rutile_auth::{Privileges, SecurityContext};
use rutile_schema::model::{ColumnInfo, IndexInfo, TableInfo};
use rutile_statistics::Statistics;

/// Decides which statistics of one table an account may see.
#[derive(Clone, Copy)]
pub struct VisibleStatistics<'a> {
    /// The privileges of the account.
    pub access: &'a SecurityContext,
    /// The name of the table's database.
    pub database: &'a str,
    pub table: &'a TableInfo,
}

impl VisibleStatistics<'_> {
    /// Returns whether the account may see the statistics of a column. No privileges apply to a session's
    /// temporary tables.
    pub fn includes_column(&self, column: &ColumnInfo) -> bool {
        self.table.id.is_temporary()
            || self.access.on_column(self.database, &self.table.name, &column.name).has(Privileges::SELECT)
    }

    /// Returns whether the account may see the statistics of an index. A functional key part needs the
    /// privilege on the whole table, because its column is hidden.
    pub fn includes_index(&self, index: &IndexInfo) -> bool {
        index.columns.iter().all(|part| self.includes_column(&self.table.columns[part.offset]))
    }

    /// Returns the estimated number of distinct values in the key parts of `index` up to the zero-based
    /// `position`, or `None` if the account may not see it.
    pub fn cardinality(&self, statistics: &Statistics, index: &IndexInfo, position: usize) -> Option<u64> {
        self.includes_index(index).then(|| statistics.cardinality(self.table, index, position))
    }
}
