//! State that the job stores besides its position: the copy progress of each table, and the accounts that it
//! has created.

use std::collections::{BTreeMap, HashMap};

use rutile_transfer::load::TableName;
use serde::{Deserialize, Serialize};

use crate::binlog::statement::Changed;
use crate::schema::{Schema, Table};

/// The `state` of a checkpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobState {
    /// The `origin` of the job, to which `server` and `tables` belong.
    pub origin: u64,
    /// The identity of the server to which a file position belongs.
    pub server: String,
    pub tables: CopiedTables,
    /// A checksum of the statements of each account that the job has created, or 0 until all of them have
    /// run.
    pub accounts: BTreeMap<String, u64>,
}

/// The copy progress of a table.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableProgress {
    pub rows: u64,
    /// The literal up to which the first column of the key is complete. `None` if the whole table is.
    pub boundary: Option<String>,
    /// The table has no transactions, so its rows may be from after the snapshot.
    pub is_loose: bool,
}

/// The tables of which the initial copy has anything, by their quoted names.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct CopiedTables {
    tables: BTreeMap<String, TableProgress>,
    /// The ranges that have finished before earlier ones, by their table and lower bound.
    #[serde(skip)]
    ahead: HashMap<(String, Option<String>), TableProgress>,
}

impl CopiedTables {
    pub fn is_empty(&self) -> bool {
        self.tables.is_empty()
    }

    pub fn get(&self, table: &Table) -> Option<&TableProgress> {
        self.tables.get(&table.name.quoted())
    }

    pub fn is_complete(&self, table: &Table) -> bool {
        self.get(table).is_some_and(|progress| progress.boundary.is_none())
    }

    /// Returns whether a change to a table may find its row missing, or already changed.
    pub fn is_lenient(&self, table: &Table) -> bool {
        self.get(table).is_some_and(|progress| progress.boundary.is_some() || progress.is_loose)
    }

    /// Records that the rows after `lower` have been copied, as far as `range` says.
    pub fn add_range(&mut self, table: &Table, lower: Option<String>, range: TableProgress) {
        let name = table.name.quoted();
        self.ahead.insert((name.clone(), lower), range);
        while !self.is_complete(table) {
            let (boundary, rows) =
                self.get(table).map_or((None, 0), |done| (done.boundary.clone(), done.rows));
            let Some(next) = self.ahead.remove(&(name.clone(), boundary)) else { return };
            self.tables.insert(name.clone(), TableProgress { rows: rows + next.rows, ..next });
        }
    }

    /// Forgets the tables without transactions. It is not known what an earlier attempt has seen of their
    /// changes.
    pub fn forget_loose(&mut self) {
        self.tables.retain(|_, progress| !progress.is_loose);
    }

    /// Forgets the tables that are `changed`, and the tables that the binary log cannot keep equal to the
    /// source's.
    pub fn prune(&mut self, schema: &Schema, changed: &[Changed]) {
        let scope = &schema.scope;
        let is_changed = |name: &TableName| {
            changed.iter().any(|object| match object {
                Changed::Database(database) => scope.fold(database) == scope.fold(&name.database),
                Changed::Table(table) => scope.key(table) == scope.key(name),
                Changed::Program(_) => false,
            })
        };
        let mut earlier = std::mem::take(&mut self.tables);
        let tables = schema.tables();
        for table in &tables {
            let Some((name, progress)) = earlier.remove_entry(&table.name.quoted()) else { continue };
            // A cascade could move a row that is missing into the part that counts as complete.
            let can_move = table.foreign_keys.iter().any(|key| {
                let columns = table.indexes_of(&key.columns).unwrap_or_default();
                key.cascades_update && table.key.first().is_some_and(|first| columns.contains(first))
            });
            // A foreign key follows the renaming of its parent and the parent's columns.
            let is_void = is_changed(&table.name)
                || table.foreign_keys.iter().any(|key| is_changed(&key.parent))
                || (can_move && progress.boundary.is_some());
            if !is_void {
                self.tables.insert(name, progress);
            }
        }
        // Nothing cascades from a parent row that has not been copied.
        loop {
            let count = self.tables.len();
            for table in &tables {
                let keys = table.foreign_keys.iter().filter(|key| key.cascades());
                if keys.filter_map(|key| schema.get(&key.parent)).any(|parent| !self.is_complete(parent)) {
                    self.tables.remove(&table.name.quoted());
                }
            }
            if self.tables.len() == count {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::tests::{name, schema};

    fn up_to(boundary: Option<&str>, rows: u64) -> TableProgress {
        TableProgress { rows, boundary: boundary.map(str::to_owned), is_loose: false }
    }

    #[test]
    fn boundary_advances_only_over_adjacent_ranges() {
        let schema = schema();
        let mut copied = CopiedTables::default();
        let table = schema.get(&name("plain")).unwrap();
        copied.add_range(table, Some("20".to_owned()), up_to(None, 3));
        assert!(copied.is_empty());
        copied.add_range(table, None, up_to(Some("10"), 10));
        assert!(copied.get(table) == Some(&up_to(Some("10"), 10)) && copied.is_lenient(table));
        copied.add_range(table, Some("10".to_owned()), up_to(Some("20"), 10));
        assert!(copied.get(table) == Some(&up_to(None, 23)) && !copied.is_lenient(table));
    }

    #[test]
    fn child_is_kept_only_with_its_whole_parent() {
        let schema = schema();
        let kept = |boundary: Option<&str>, changed: &[Changed]| {
            let mut copied = CopiedTables::default();
            for (table, boundary) in
                [("parent", boundary), ("tree", boundary), ("child", None), ("plain", None)]
            {
                copied.add_range(schema.get(&name(table)).unwrap(), None, up_to(boundary, 1));
            }
            copied.prune(&schema, changed);
            copied.tables.into_keys().collect::<Vec<_>>().join(" ").replace("`d`.", "").replace('`', "")
        };
        assert_eq!(kept(None, &[Changed::Program("d".to_owned())]), "child parent plain tree");
        assert_eq!(kept(Some("5"), &[]), "parent plain");
        assert_eq!(kept(None, &[Changed::Table(name("parent"))]), "plain tree");
        assert_eq!(kept(None, &[Changed::Database("d".to_owned())]), "");
    }
}
