//! Execution stage of a running statement, for SHOW PROCESSLIST.

use std::borrow::Cow;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::trace::{Span, SpanKind};

/// Maximum number of plan nodes whose rows are counted.
const OPERATORS_MAX: usize = 256;

/// The current activity of a connection's statement, as shown in the State column of SHOW PROCESSLIST (empty
/// by default), and the counts of its work.
#[derive(Debug, Default)]
pub struct ExecutionStage {
    text: Mutex<Cow<'static, str>>,
    examined: AtomicU64,
    changed: AtomicU64,
    sorted: AtomicU64,
    table_io: Mutex<Vec<(IoTarget, TableIo)>>,
    /// The ids of plan nodes, each with the number of rows that it has returned.
    operator_rows: Mutex<Vec<(usize, u64)>>,
}

/// The rows of a table, or one of its indexes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct IoTarget {
    /// The ID of the table or partition.
    pub table: i64,
    /// The ID of the index, or `None` for the rows.
    pub index: Option<i64>,
}

/// Counts of the operations on an [`IoTarget`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableIo {
    /// Searches for a key or a range.
    pub searches: u64,
    /// Full scans.
    pub scans: u64,
    /// Rows or index entries read.
    pub fetches: u64,
    pub inserts: u64,
    pub updates: u64,
    pub deletes: u64,
}

impl std::ops::AddAssign for TableIo {
    fn add_assign(&mut self, other: TableIo) {
        self.searches += other.searches;
        self.scans += other.scans;
        self.fetches += other.fetches;
        self.inserts += other.inserts;
        self.updates += other.updates;
        self.deletes += other.deletes;
    }
}

impl ExecutionStage {
    /// Sets the stage to `text` until the returned guard is dropped. A constant text also names a span of the
    /// statement. Other texts do not, because they may contain values.
    #[must_use]
    pub fn enter(&self, text: impl Into<Cow<'static, str>>) -> StageGuard<'_> {
        let text: Cow<'static, str> = text.into();
        let span = match text {
            Cow::Borrowed(name) => Span::start(SpanKind::Step, name),
            Cow::Owned(_) => Span::default(),
        };
        let previous = std::mem::replace(&mut *self.text.lock(), text);
        StageGuard { stage: self, previous, _span: span }
    }

    /// Adds to the number of examined rows and index entries.
    pub fn add_examined(&self, rows: u64) {
        self.examined.fetch_add(rows, Ordering::Relaxed);
    }

    /// Returns the number of examined rows.
    pub fn examined(&self) -> u64 {
        self.examined.load(Ordering::Relaxed)
    }

    /// Returns the number of examined rows and resets it.
    pub fn take_examined(&self) -> u64 {
        self.examined.swap(0, Ordering::Relaxed)
    }

    /// Adds to the number of inserted, updated and deleted rows.
    pub fn add_changed(&self, rows: u64) {
        self.changed.fetch_add(rows, Ordering::Relaxed);
    }

    /// Resets the number of changed rows.
    pub fn clear_changed(&self) {
        self.changed.store(0, Ordering::Relaxed);
    }

    /// Returns the numbers of changed and of examined rows, including those of attempts that were undone.
    pub fn rows(&self) -> (u64, u64) {
        (self.changed.load(Ordering::Relaxed), self.examined.load(Ordering::Relaxed))
    }

    /// Adds to the number of examined rows, and attributes them to `target`.
    pub fn add_fetched(&self, target: IoTarget, rows: u64) {
        self.add_examined(rows);
        self.count_io(target, |io| io.fetches += rows);
    }

    /// Updates the operation counts of `target`.
    pub fn count_io(&self, target: IoTarget, count: impl FnOnce(&mut TableIo)) {
        let mut table_io = self.table_io.lock();
        let position = table_io.iter().position(|(other, _)| *other == target).unwrap_or(table_io.len());
        if position == table_io.len() {
            table_io.push((target, TableIo::default()));
        }
        count(&mut table_io[position].1);
    }

    /// Passes the operation counts of each target to `consume`, and resets them.
    pub fn drain_io(&self, mut consume: impl FnMut(IoTarget, TableIo)) {
        self.table_io.lock().drain(..).for_each(|(target, io)| consume(target, io));
    }

    /// Adds to the number of rows that a plan node has returned.
    pub fn add_operator_rows(&self, node: usize, rows: u64) {
        let mut counts = self.operator_rows.lock();
        match counts.iter().position(|(other, _)| *other == node) {
            Some(position) => counts[position].1 += rows,
            None if counts.len() < OPERATORS_MAX => counts.push((node, rows)),
            None => {}
        }
    }

    /// Returns the number of rows that a plan node has returned, or `None` if they were not counted.
    pub fn operator_rows(&self, node: usize) -> Option<u64> {
        self.operator_rows.lock().iter().find(|(other, _)| *other == node).map(|(_, rows)| *rows)
    }

    /// Resets the row counts of all plan nodes.
    pub fn clear_operator_rows(&self) {
        self.operator_rows.lock().clear();
    }

    /// Adds to the number of sorted rows.
    pub fn add_sorted(&self, rows: u64) {
        self.sorted.fetch_add(rows, Ordering::Relaxed);
    }

    /// Returns the number of sorted rows and resets it.
    pub fn take_sorted(&self) -> u64 {
        self.sorted.swap(0, Ordering::Relaxed)
    }

    /// Returns the current stage text.
    pub fn text(&self) -> Cow<'static, str> {
        self.text.lock().clone()
    }
}

/// Restores the previous text of an [`ExecutionStage`] when dropped.
#[derive(Debug)]
pub struct StageGuard<'a> {
    stage: &'a ExecutionStage,
    previous: Cow<'static, str>,
    _span: Span,
}

impl Drop for StageGuard<'_> {
    fn drop(&mut self) {
        *self.stage.text.lock() = std::mem::take(&mut self.previous);
    }
}
