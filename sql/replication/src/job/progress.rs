//! State that the job stores besides its position: the copy progress of each table, and the accounts that it
//! has created.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use rutile_schema::model::replica::ReplicaJob;
use rutile_transfer::load::TableName;
use serde::{Deserialize, Serialize};

use crate::binlog::statement::Changed;
use crate::schema::{Schema, Table};
use crate::scope::Scope;

/// The `state` of a checkpoint.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct JobState {
    /// The `origin` of the job, to which `server` and `tables` belong.
    pub origin: u64,
    /// The identity of the server to which a file position belongs.
    pub server: String,
    /// The job's `databases`. Release 0.5 does not write them.
    pub databases: Option<Vec<String>>,
    pub tables: CopiedTables,
    /// A checksum of the statements of each account that the job has created, or 0 until all of them have
    /// run.
    pub accounts: BTreeMap<String, u64>,
    pub recopy: Recopy,
}

impl JobState {
    /// Takes over the accounts of a deleted job that has followed the same databases of the same server, as the
    /// job before a cutover has. They may have been changed since, so their checksums are void.
    pub fn inherit_accounts(&mut self, former: JobState) {
        if former.server == self.server && former.databases == self.databases {
            self.accounts = former.accounts.into_keys().map(|name| (name, 0)).collect();
        }
    }

    /// Adds the tables of the requests that are new to the recopy.
    pub fn accept_requests(&mut self, job: &ReplicaJob, scope: &Scope) {
        for request in job.recopies.iter().filter(|request| request.revision > self.recopy.accepted) {
            let name = stored_name(scope.key_of(&request.table));
            self.recopy.tables.insert(name.clone());
            self.recopy.undefined.insert(name);
        }
        self.recopy.accepted = job.recopy_revision();
    }

    /// Like [`CopiedTables::prune`], during a recopy. Returns the progress of all tables, among which those
    /// outside of the recopy are complete. If one of those has to be forgotten, it joins the recopy.
    pub fn prune_recopy(
        &mut self,
        schema: &Schema,
        changed: &[Changed],
        logs_cascades: bool,
    ) -> CopiedTables {
        let key = |table: &Table| stored_name(schema.scope.key(&table.name));
        let tables = schema.tables();
        let mut all = std::mem::take(&mut self.tables);
        for table in &tables {
            if !self.recopy.tables.contains(&key(table)) {
                all.tables
                    .insert(table.name.quoted(), TableProgress { rows: 0, boundary: None, is_loose: false });
            } else if self.recopy.undefined.contains(&key(table)) {
                all.tables.remove(&table.name.quoted());
            }
        }
        all.prune(schema, changed, logs_cascades);
        for table in &tables {
            match all.get(table) {
                None => {
                    self.recopy.tables.insert(key(table));
                }
                Some(progress) if self.recopy.tables.contains(&key(table)) => {
                    self.tables.tables.insert(table.name.quoted(), progress.clone());
                }
                Some(_) => {}
            }
        }
        all
    }

    /// Records that all tables of the recopy are complete.
    pub fn end_recopy(&mut self) {
        self.tables = CopiedTables::default();
        self.recopy.tables.clear();
        self.recopy.finished = self.recopy.accepted;
    }
}

/// The database and the name of a table, as [`Scope::key`] folds them.
type StoredName = (String, String);

fn stored_name(name: TableName) -> StoredName {
    (name.database, name.table)
}

fn table_names(names: &BTreeSet<StoredName>) -> BTreeSet<TableName> {
    names.iter().cloned().map(|(database, table)| TableName { database, table }).collect()
}

/// The tables that are being [copied again](super::recopy).
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Recopy {
    /// The revision of the last request whose tables have been added.
    accepted: u64,
    /// The revision of the last request that has been carried out.
    pub finished: u64,
    pub tables: BTreeSet<StoredName>,
    /// Those among `tables` whose definition must be read from the source. They have no progress.
    pub undefined: BTreeSet<StoredName>,
}

impl Recopy {
    pub fn all_tables(&self) -> BTreeSet<TableName> {
        table_names(&self.tables)
    }

    pub fn undefined_tables(&self) -> BTreeSet<TableName> {
        table_names(&self.undefined)
    }

    /// Makes all tables among `changed` undefined, if any of them belongs to the recopy. Returns whether one
    /// does.
    pub fn undefine(&mut self, changed: &[Changed], scope: &Scope) -> bool {
        let mut named = Vec::new();
        for object in changed {
            if let Changed::Table(name) = object {
                named.push(stored_name(scope.key(name)));
            }
        }
        let is_concerned = named.iter().any(|name| self.tables.contains(name));
        if is_concerned {
            self.tables.extend(named.iter().cloned());
            self.undefined.extend(named);
        }
        is_concerned
    }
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

/// The tables of which a copy has anything, by their quoted names.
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
    /// source's. `logs_cascades` says whether the log has the effects of foreign key actions.
    pub fn prune(&mut self, schema: &Schema, changed: &[Changed], logs_cascades: bool) {
        // The ranges before these have been given up.
        self.ahead.clear();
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
            let can_move = !logs_cascades && table.has_moving_rows();
            let is_void = is_changed(&table.name) || (can_move && progress.boundary.is_some());
            if !is_void {
                self.tables.insert(name, progress);
            }
        }
        if logs_cascades {
            return;
        }
        // Nothing cascades from a parent row that has not been copied.
        loop {
            let count = self.tables.len();
            for table in &tables {
                let keys = table.foreign_keys.iter().filter(|key| key.cascades());
                let is_incomplete = |parent: &TableName| {
                    is_changed(parent) || schema.get(parent).is_some_and(|parent| !self.is_complete(parent))
                };
                if keys.map(|key| &key.parent).any(is_incomplete) {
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
    fn recopy_takes_in_the_children_only_if_cascades_are_not_logged() {
        let schema = schema();
        for (logs_cascades, expected) in [(false, vec!["child", "parent"]), (true, vec!["parent"])] {
            let mut state = JobState::default();
            state.recopy.tables.insert(stored_name(name("parent")));
            assert!(!state.recopy.undefine(&[Changed::Table(name("plain"))], &schema.scope));
            let all = state.prune_recopy(&schema, &[], logs_cascades);
            assert_eq!(state.recopy.all_tables(), expected.into_iter().map(name).collect());
            assert!(all.is_complete(schema.get(&name("plain")).unwrap()) && state.tables.is_empty());
        }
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
            copied.prune(&schema, changed, false);
            copied.tables.into_keys().collect::<Vec<_>>().join(" ").replace("`d`.", "").replace('`', "")
        };
        assert_eq!(kept(None, &[Changed::Program("d".to_owned())]), "child parent plain tree");
        assert_eq!(kept(Some("5"), &[]), "parent plain");
        assert_eq!(kept(None, &[Changed::Table(name("parent"))]), "plain tree");
        assert_eq!(kept(None, &[Changed::Database("d".to_owned())]), "");
    }
}
