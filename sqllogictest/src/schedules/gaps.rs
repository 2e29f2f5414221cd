//! Recognizes the conflicts that exist only because InnoDB locks more than the searched range.
//!
//! InnoDB attaches locks to index records, so they extend to the neighbours of a range. Rutile locks the
//! range itself. The functions here classify one of InnoDB's locks from what its holder searched and from the
//! rows.

use super::plan::{COLUMNS, ID, Kind, NULL, Search, Statement, UNIQUE, index_name};
use super::server::Lock;

/// A reason why MySQL's outcome of a statement is not binding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Exemption {
    /// An insert waits for a gap, and its key is not known to be in a range that the holder searched.
    WiderGap,
    /// The conflict is on the record just past the range of a scan or of a duplicate check.
    RecordPastRange,
    /// The conflict is on a deleted record that has not been purged.
    DeleteMarkedRecord,
    /// Several statements resume at once, so that the outcome depends on their timing.
    Race,
    /// An `ALTER TABLE` waits, or holds others up, which an online or instant change need not do.
    OnlineChange,
    /// A statement waits for MySQL to close the tables in its cache.
    TableFlush,
    /// MySQL refuses a table whose definition is newer than the snapshot.
    OlderSnapshot,
}

/// A version of a row: its table and the values of its indexed columns.
pub type RowVersion = (&'static str, [i32; 3]);

/// The rows of the tables at the start of the schedule, as committed now, and with uncommitted changes.
pub struct Rows {
    pub initial: Vec<RowVersion>,
    pub committed: Vec<RowVersion>,
    pub uncommitted: Vec<RowVersion>,
}

/// The locking statements of a transaction, the current one last.
pub struct Transaction<'a> {
    /// Each statement, and whether it has ended successfully.
    pub statements: Vec<(&'a Statement, bool)>,
    pub locks_gaps: bool,
}

/// Returns the indexed column of a lock, and the key and primary key of its record. The supremum has no
/// record.
fn record(lock: &Lock) -> (usize, Option<(i32, i32)>) {
    let column = (0..COLUMNS.len()).find(|column| index_name(*column) == lock.index).unwrap_or(ID);
    let parse = |field: &str| if field == "NULL" { Some(NULL) } else { field.parse::<i32>().ok() };
    let (key, id) = lock.data.split_once(", ").unwrap_or((lock.data.as_str(), lock.data.as_str()));
    (column, parse(key).zip(parse(id)))
}

/// Returns whether a lock covers its record, and not only the gap before it.
pub fn covers_record(lock: &Lock) -> bool {
    !lock.mode.contains(",GAP") && record(lock).1.is_some()
}

impl Rows {
    /// Returns whether an index has had an entry strictly between two values throughout the schedule.
    fn separate(&self, table: &str, column: usize, low: i32, high: i32) -> bool {
        self.initial.iter().any(|(name, keys)| {
            let has_entry = |rows: &[RowVersion]| {
                rows.iter()
                    .any(|(other, now)| other == name && now[ID] == keys[ID] && now[column] == keys[column])
            };
            let is_between = *name == table && low < keys[column] && keys[column] < high;
            is_between && has_entry(&self.committed) && has_entry(&self.uncommitted)
        })
    }

    /// Returns the committed and the uncommitted version of a row, as far as they exist.
    fn versions(&self, table: &str, id: i32) -> Vec<[i32; 3]> {
        let rows = self.committed.iter().chain(&self.uncommitted);
        rows.filter(|(name, keys)| *name == table && keys[ID] == id).map(|(_, keys)| *keys).collect()
    }

    /// Judges the wait of an insert for the gap of `held`.
    pub fn judge_gap(
        &self,
        held: &Lock,
        waiter: &Transaction<'_>,
        holder: &Transaction<'_>,
    ) -> Option<Exemption> {
        let (column, record) = record(held);
        let next = record.map_or(i32::MAX, |(key, _)| key);
        let mut inserted = Vec::new();
        for &(table, entry_column, value) in &waiter.statements.last()?.0.entries {
            let is_in_gap = value <= next && !self.separate(table, column, value, next);
            if table == held.table && entry_column == column && is_in_gap {
                inserted.push(value);
            }
        }
        let has_searched = |&(statement, succeeded): &(&Statement, bool)| {
            let Some(search) = &statement.search else { return false };
            let is_inside = !inserted.is_empty() && inserted.iter().all(|value| search.contains(*value));
            // A scan that stopped early has passed the gap if it took a next-key lock on the record after it.
            let took_next_key_lock = holder.statements.len() == 1 && !held.mode.contains("GAP");
            let has_passed = took_next_key_lock && !search.is_descending && search.contains(next);
            search.table == held.table
                && search.column == column
                && statement.kind != Kind::SkipLocked
                && (search.is_full_scan() || is_inside)
                && ((succeeded && !search.has_limit) || has_passed)
        };
        // A search for one unique value locks a gap only because it has met a delete-marked record.
        let is_deleted = record.is_some_and(|(key, id)| {
            let has_entry =
                |(name, keys): &RowVersion| *name == held.table && (keys[column], keys[ID]) == (key, id);
            !self.uncommitted.iter().any(has_entry)
        });
        let waits_for_unique_value = holder.statements.last().is_some_and(|(statement, succeeded)| {
            let search = statement.search.as_ref();
            !succeeded && search.is_some_and(|search| search.column == UNIQUE && !search.is_range)
        });
        if column == UNIQUE && is_deleted && waits_for_unique_value {
            return Some(Exemption::DeleteMarkedRecord);
        }
        let is_searched = holder.locks_gaps && holder.statements.iter().any(has_searched);
        (!is_searched).then_some(Exemption::WiderGap)
    }

    /// Judges a conflict of the waiter's current statement with the record of `held`.
    pub fn judge_record(
        &self,
        held: &Lock,
        waiter: &Transaction<'_>,
        holder: &Transaction<'_>,
    ) -> Option<Exemption> {
        let (column, Some((key, id))) = record(held) else { return None };
        let versions = self.versions(&held.table, id);
        if !versions.iter().any(|keys| keys[column] == key) {
            return Some(Exemption::DeleteMarkedRecord);
        }
        let is_past = |statement: &Statement, locks_gaps: bool| {
            // The duplicate check of REPLACE or an upsert scans the unique index up to the next value. If the
            // statement changes a key, the checked value is unknown, so any record may be the next.
            if column == UNIQUE && !statement.overwrites.is_empty() {
                let precedes = |value: &i32| *value < key && !self.separate(&held.table, column, *value, key);
                return statement.entries.is_empty() || statement.overwrites.iter().any(precedes);
            }
            let Some(search) = &statement.search else { return false };
            // An ascending scan of the primary key takes only a gap lock on the record past its range.
            let stops_at_gap = search.column == ID && !search.is_descending && locks_gaps;
            let follows = |keys: &[i32; 3]| self.follows(search, keys[search.column], statement.kind);
            search.table == held.table
                && search.is_range
                && !stops_at_gap
                && (column == search.column || column == ID)
                && versions.iter().any(follows)
        };
        let past_waiter =
            waiter.statements.last().is_some_and(|(current, _)| is_past(current, waiter.locks_gaps));
        let past_holder =
            holder.statements.iter().any(|(statement, _)| is_past(statement, holder.locks_gaps));
        (past_waiter || past_holder).then_some(Exemption::RecordPastRange)
    }

    /// Returns whether a scan that has left its range can reach the entry with `value` next.
    fn follows(&self, search: &Search, value: i32, kind: Kind) -> bool {
        let (low, high) = search.ranges[0];
        let (from, to) = if search.is_descending { (value, low) } else { (high, value) };
        from < to && (kind == Kind::SkipLocked || !self.separate(search.table, search.column, from, to))
    }
}
