//! What a statement has done, as its client and the statistics are told.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;

use rutile_catalog::model::TableId;
use rutile_catalog::statistics::Change;

/// What a statement did, for its OK packet and for `ROW_COUNT()`, `LAST_INSERT_ID()`, `FOUND_ROWS()`.
#[derive(Debug, Default)]
pub struct Effects {
    affected_rows: AtomicU64,
    found_rows: AtomicI64,
    /// The first generated AUTO_INCREMENT value: `LAST_INSERT_ID()` from now on. 0 is none.
    generated_id: AtomicU64,
    /// The last value stored in an AUTO_INCREMENT column, given or generated: the OK packet's, if nothing was generated.
    stored_id: AtomicU64,
    info: Mutex<String>,
    changes: Mutex<Vec<Change>>,
}

impl Effects {
    /// Counts rows that were inserted, changed or deleted, as MySQL counts them.
    pub fn add_affected(&self, rows: u64) {
        self.affected_rows.fetch_add(rows, Ordering::Relaxed);
    }

    /// Rows that were counted are not there after all.
    pub fn take_affected(&self, rows: u64) {
        self.affected_rows.fetch_sub(rows, Ordering::Relaxed);
    }

    /// Rows counted so far.
    pub fn affected_rows(&self) -> u64 {
        self.affected_rows.load(Ordering::Relaxed)
    }

    /// `SQL_CALC_FOUND_ROWS` counted so many rows.
    pub fn set_found_rows(&self, rows: u64) {
        self.found_rows.store(rows as i64 + 1, Ordering::Relaxed);
    }

    /// What [`Effects::set_found_rows`] said, if anything.
    pub fn found_rows(&self) -> Option<u64> {
        (self.found_rows.load(Ordering::Relaxed) as u64).checked_sub(1)
    }

    /// An AUTO_INCREMENT value was generated; only the first of a statement counts.
    pub fn set_generated_id(&self, id: u64) {
        let _ = self.generated_id.compare_exchange(0, id, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// The first generated value; 0 is none.
    pub fn generated_id(&self) -> u64 {
        self.generated_id.load(Ordering::Relaxed)
    }

    /// A value was given for the AUTO_INCREMENT column; the last one counts.
    pub fn set_stored_id(&self, id: u64) {
        self.stored_id.store(id, Ordering::Relaxed);
    }

    /// What the OK packet carries as its insert id.
    pub fn insert_id(&self) -> u64 {
        match self.generated_id() {
            0 => self.stored_id.load(Ordering::Relaxed),
            id => id,
        }
    }

    /// The text of the OK packet: `Records: 3  Duplicates: 0  Warnings: 0`.
    pub fn set_info(&self, info: String) {
        *self.info.lock() = info;
    }

    /// The text of the OK packet.
    pub fn info(&self) -> String {
        self.info.lock().clone()
    }

    /// A row of a table was inserted (1), deleted (-1) or changed (0).
    pub fn changed_row(&self, table: TableId, rows: i64) {
        let mut changes = self.changes.lock();
        match changes.iter_mut().find(|change| change.table == table) {
            Some(change) => {
                change.rows += rows;
                change.modified += 1;
            }
            None => changes.push(Change { table, rows, modified: 1 }),
        }
    }

    /// A table has got so many rows at once.
    pub fn filled(&self, table: TableId, rows: u64) {
        self.changes.lock().push(Change { table, rows: rows as i64, modified: rows });
    }

    /// What was written to a table is not written after all.
    pub fn forget_changes(&self, table: TableId) {
        self.changes.lock().retain(|change| change.table != table);
    }

    /// What was done to tables that others know, once.
    pub fn take_changes(&self) -> Vec<Change> {
        let mut changes = std::mem::take(&mut *self.changes.lock());
        changes.retain(|change| !change.table.is_temporary());
        changes
    }

    /// The last temporary table that was changed.
    pub fn changed_temporary(&self) -> Option<TableId> {
        let changes = self.changes.lock();
        changes.iter().map(|change| change.table).rfind(|table| table.is_temporary())
    }

    /// Forgets everything: the statement is run again after a conflict.
    pub fn reset(&self) {
        self.affected_rows.store(0, Ordering::Relaxed);
        self.found_rows.store(0, Ordering::Relaxed);
        self.generated_id.store(0, Ordering::Relaxed);
        self.stored_id.store(0, Ordering::Relaxed);
        self.info.lock().clear();
        self.changes.lock().clear();
    }
}
