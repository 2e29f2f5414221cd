//! Statement effects: the counters reported to the client and to the statistics subsystem.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use parking_lot::Mutex;

use rutile_schema::model::{TableDelta, TableId};

/// The effects of a statement, for its OK packet and for `ROW_COUNT()`, `LAST_INSERT_ID()` and
/// `FOUND_ROWS()`.
#[derive(Debug, Default)]
pub struct Effects {
    affected_rows: AtomicU64,
    found_rows: AtomicI64,
    /// First generated AUTO_INCREMENT value, which becomes `LAST_INSERT_ID()`. 0 means none.
    generated_id: AtomicU64,
    insert_id: AtomicU64,
    info: Mutex<String>,
    changes: Mutex<Vec<TableDelta>>,
    /// The first AUTO_INCREMENT values that the statement allocated. A retry uses them again.
    reserved_ids: Mutex<Option<(TableId, RangeInclusive<u64>)>>,
    /// The SQL servers that have not answered a request of the statement.
    unreachable_servers: Mutex<Vec<u64>>,
}

/// The affected rows and table changes of a statement at some point of its execution.
#[derive(Debug)]
pub struct RowCounts {
    affected: u64,
    changes: Vec<TableDelta>,
}

impl Effects {
    /// Returns whether a server has not answered an earlier request of the statement.
    pub fn is_unreachable(&self, server: u64) -> bool {
        self.unreachable_servers.lock().contains(&server)
    }

    /// Records that a server has not answered. Returns whether this is the first time.
    pub fn mark_unreachable(&self, server: u64) -> bool {
        let mut servers = self.unreachable_servers.lock();
        let is_new = !servers.contains(&server);
        servers.extend(is_new.then_some(server));
        is_new
    }

    /// Adds to the number of affected rows, following MySQL's counting rules.
    pub fn add_affected(&self, rows: u64) {
        self.affected_rows.fetch_add(rows, Ordering::Relaxed);
    }

    /// Subtracts rows that were counted but not written.
    pub fn sub_affected(&self, rows: u64) {
        self.affected_rows.fetch_sub(rows, Ordering::Relaxed);
    }

    /// Returns the number of affected rows so far.
    pub fn affected_rows(&self) -> u64 {
        self.affected_rows.load(Ordering::Relaxed)
    }

    /// Records the row count computed for `SQL_CALC_FOUND_ROWS`.
    pub fn set_found_rows(&self, rows: u64) {
        self.found_rows.store(rows as i64 + 1, Ordering::Relaxed);
    }

    /// Returns the value recorded by [`Effects::set_found_rows`], if any.
    pub fn found_rows(&self) -> Option<u64> {
        (self.found_rows.load(Ordering::Relaxed) as u64).checked_sub(1)
    }

    /// Records a generated AUTO_INCREMENT value. Only the statement's first value is retained.
    pub fn set_generated_id(&self, id: u64) {
        let _ = self.generated_id.compare_exchange(0, id, Ordering::Relaxed, Ordering::Relaxed);
    }

    /// Returns the first generated AUTO_INCREMENT value, or 0 if there is none.
    pub fn generated_id(&self) -> u64 {
        self.generated_id.load(Ordering::Relaxed)
    }

    /// Forgets the generated AUTO_INCREMENT value, so that it does not become `LAST_INSERT_ID()`.
    pub fn discard_generated_id(&self) {
        self.generated_id.store(0, Ordering::Relaxed);
    }

    /// Sets the insert ID of the OK packet.
    pub fn set_insert_id(&self, id: u64) {
        self.insert_id.store(id, Ordering::Relaxed);
    }

    /// Returns the insert ID of the OK packet, or 0 if there is none.
    pub fn insert_id(&self) -> u64 {
        self.insert_id.load(Ordering::Relaxed)
    }

    /// Sets the info string of the OK packet to named counts, such as `Records: 3  Duplicates: 0  Warnings: 0`.
    pub fn set_info(&self, counts: &[(&str, u64)]) {
        let mut info = String::with_capacity(64);
        for (name, count) in counts {
            let separator = if info.is_empty() { "" } else { "  " };
            info.extend([separator, name, ": ", itoa::Buffer::new().format(*count)]);
        }
        *self.info.lock() = info;
    }

    /// Returns the info string of the OK packet.
    pub fn info(&self) -> String {
        self.info.lock().clone()
    }

    /// Records that a row was inserted (`rows` is 1), deleted (-1) or updated (0).
    pub fn record_row_change(&self, table: TableId, rows: i64) {
        let mut changes = self.changes.lock();
        match changes.iter_mut().find(|change| change.table == table) {
            Some(change) => {
                change.rows += rows;
                change.modified += 1;
            }
            None => changes.push(TableDelta { table, rows, modified: 1 }),
        }
    }

    /// Records that `rows` rows were bulk loaded into a table.
    pub fn record_bulk_load(&self, table: TableId, rows: u64) {
        self.changes.lock().push(TableDelta { table, rows: rows as i64, modified: rows });
    }

    /// Discards the recorded changes of a table whose writes were undone.
    pub fn discard_changes(&self, table: TableId) {
        self.changes.lock().retain(|change| change.table != table);
    }

    /// Returns the row counts so far, for [`Effects::restore_row_counts`].
    pub fn row_counts(&self) -> RowCounts {
        RowCounts { affected: self.affected_rows(), changes: self.changes.lock().clone() }
    }

    /// Returns to earlier row counts after the writes since then were undone.
    pub fn restore_row_counts(&self, counts: RowCounts) {
        self.affected_rows.store(counts.affected, Ordering::Relaxed);
        *self.changes.lock() = counts.changes;
    }

    /// Records the first AUTO_INCREMENT values that the statement has for a table.
    pub fn reserve_ids(&self, table: TableId, ids: RangeInclusive<u64>) {
        *self.reserved_ids.lock() = Some((table, ids));
    }

    /// Returns the values recorded by [`Effects::reserve_ids`], with their table.
    pub fn reserved_ids(&self) -> Option<(TableId, RangeInclusive<u64>)> {
        self.reserved_ids.lock().clone()
    }

    /// Drains the recorded changes, omitting temporary tables.
    pub fn take_changes(&self) -> Vec<TableDelta> {
        let mut changes = std::mem::take(&mut *self.changes.lock());
        changes.retain(|change| !change.table.is_temporary());
        changes
    }
}
