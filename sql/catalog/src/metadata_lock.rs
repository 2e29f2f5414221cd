//! Who in this server still works with which definition of a table.
//!
//! A statement holds on to the whole schema while it resolves its names and is planned, and to the tables it names from then on; a
//! transaction to each table that it has touched, until it ends. A schema change takes its next step only when nobody here, and no
//! other server ([`crate::service::servers`]), works with an older definition of its table than that of the step before.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use dashmap::DashMap;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::model::{Change, IndexId, IndexInfo, InfoSchema, SchemaState, TableId, TableInfo, TableKind};

/// Versions of snapshots that a transaction made for itself: negative, so that no plan made under one serves elsewhere.
static PRIVATE_VERSION: AtomicI64 = AtomicI64::new(-1);

/// A version that no other snapshot has.
pub fn private_version() -> i64 {
    PRIVATE_VERSION.fetch_sub(1, Ordering::Relaxed)
}

/// A snapshot that is in use as a whole: no schema change goes on as if nobody knew it.
#[derive(Clone)]
pub struct SchemaPin {
    pub schema: Arc<InfoSchema>,
    held: Arc<()>,
}

impl SchemaPin {
    /// Of a snapshot that nobody else has pinned.
    pub fn new(schema: Arc<InfoSchema>) -> SchemaPin {
        SchemaPin { schema, held: Arc::new(()) }
    }
}

/// How old the definitions are that a server works with, as it tells the others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InUse {
    /// No statement uses a schema from before this version.
    pub schema: i64,
    /// Tables that have changed since a transaction touched them, each once.
    pub outdated: Vec<Outdated>,
}

/// The oldest definition of a table that a transaction holds on to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outdated {
    pub table: TableId,
    pub version: i64,
    /// Of one such transaction, for people.
    pub connection: u64,
}

impl InUse {
    /// The oldest version of anything.
    pub fn oldest(&self) -> i64 {
        self.outdated.iter().map(|outdated| outdated.version).fold(self.schema, i64::min)
    }

    /// Whether the same changes have to wait for both.
    pub fn is_as_old_as(&self, other: &InUse) -> bool {
        let definition = |outdated: &Outdated| (outdated.table, outdated.version);
        self.schema == other.schema
            && self.outdated.iter().map(definition).eq(other.outdated.iter().map(definition))
    }

    /// A connection whose transaction uses a definition of one of the tables from before `version`.
    pub fn user_of_older(&self, tables: &[TableId], version: i64) -> Option<u64> {
        let is_older = |outdated: &&Outdated| outdated.version < version && tables.contains(&outdated.table);
        self.outdated.iter().find(is_older).map(|outdated| outdated.connection)
    }
}

/// The statements and transactions of one server.
#[derive(Default)]
pub struct Usage {
    /// Versions before the newest, and whether somebody has them pinned.
    old: Mutex<Vec<(i64, Weak<()>)>>,
    transactions: DashMap<u64, Arc<Touched>>,
    next_id: AtomicU64,
}

/// The tables a transaction has touched, as they were at its first touch.
#[derive(Default)]
struct Touched {
    connection: u64,
    tables: Mutex<Vec<Arc<TableInfo>>>,
}

impl Touched {
    fn uses_older(&self, tables: &[TableId], version: i64) -> bool {
        self.tables.lock().iter().any(|used| used.version < version && tables.contains(&used.id))
    }
}

impl Usage {
    /// A snapshot is replaced by a newer one.
    pub fn retire(&self, pin: &SchemaPin) {
        let mut old = self.old.lock();
        old.retain(|(_, held)| held.strong_count() > 0);
        old.push((pin.schema.version(), Arc::downgrade(&pin.held)));
    }

    /// The oldest version before the newest that somebody has pinned.
    fn oldest_pinned(&self) -> Option<i64> {
        let old = self.old.lock();
        old.iter().filter(|(_, held)| held.strong_count() > 0).map(|(version, _)| *version).min()
    }

    /// What is in use while `current` is the newest schema.
    pub fn in_use(&self, current: &InfoSchema) -> InUse {
        // First: a statement touches its tables before it lets the schema go.
        let schema = self.oldest_pinned().unwrap_or(i64::MAX).min(current.version());
        let mut outdated = BTreeMap::new();
        for transaction in &self.transactions {
            for table in transaction.tables.lock().iter() {
                if current.table_by_id(table.id).is_some_and(|(_, now)| now.version > table.version) {
                    // There may be several versions in between, and somebody may wait for any of them.
                    let used = Outdated {
                        table: table.id,
                        version: table.version,
                        connection: transaction.connection,
                    };
                    let oldest = outdated.entry(table.id.0).or_insert(used);
                    if used.version < oldest.version {
                        *oldest = used;
                    }
                }
            }
        }
        InUse { schema, outdated: outdated.into_values().collect() }
    }

    /// Whether a snapshot before `version` is pinned, or a definition of one of the tables before it in use.
    pub fn uses_older(&self, tables: &[TableId], version: i64) -> bool {
        self.oldest_pinned().is_some_and(|oldest| oldest < version)
            || self.transactions.iter().any(|transaction| transaction.uses_older(tables, version))
    }

    /// The connections whose transactions use a definition of one of the tables from before `version`.
    pub fn users_of_older(&self, tables: &[TableId], version: i64) -> Vec<u64> {
        let users = self.transactions.iter().filter(|transaction| transaction.uses_older(tables, version));
        let mut users: Vec<u64> = users.map(|transaction| transaction.connection).collect();
        users.sort_unstable();
        users.dedup();
        users
    }

    /// A transaction, or a statement on its own, begins to use the schema.
    pub fn begin(self: &Arc<Self>, began: Arc<InfoSchema>, connection: u64) -> TransactionSchema {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let touched = Arc::new(Touched { connection, ..Touched::default() });
        self.transactions.insert(id, Arc::clone(&touched));
        TransactionSchema { usage: Arc::clone(self), id, touched, began, view: Mutex::new(None) }
    }
}

/// The tables that a transaction has touched.
#[derive(Clone)]
pub struct TouchedTables(Arc<Touched>);

impl TouchedTables {
    /// Whether they are the same in another snapshot.
    pub fn are_current(&self, schema: &InfoSchema) -> bool {
        let same = |used: &Arc<TableInfo>| {
            schema.table_by_id(used.id).is_some_and(|(_, now)| now.version == used.version)
        };
        self.0.tables.lock().iter().all(same)
    }
}

/// What one transaction, or a statement on its own, sees of the schema; ends with it.
pub struct TransactionSchema {
    usage: Arc<Usage>,
    id: u64,
    touched: Arc<Touched>,
    /// The schema when it began: its reads may be as old.
    began: Arc<InfoSchema>,
    /// The last view made, of this version.
    view: Mutex<Option<(i64, Arc<InfoSchema>)>>,
}

impl TransactionSchema {
    /// Holds on to these definitions until the transaction ends.
    pub fn touch<'a>(&self, tables: impl IntoIterator<Item = &'a Arc<TableInfo>>) {
        let mut touched = self.touched.tables.lock();
        for table in tables {
            let is_shared = table.kind == TableKind::Base && !table.id.is_temporary();
            if is_shared && !touched.iter().any(|other| other.id == table.id) {
                touched.push(Arc::clone(table));
                // Views made before know it as it is now.
                if touched.len() > 1 || table.version > self.began.version() {
                    *self.view.lock() = None;
                }
            }
        }
    }

    /// Does not hold on to a table any more.
    pub fn leave(&self, table: TableId) {
        self.touched.tables.lock().retain(|used| used.id != table);
    }

    /// The schema when it began.
    pub fn began(&self) -> &Arc<InfoSchema> {
        &self.began
    }

    /// Whether it has touched any.
    pub fn has_tables(&self) -> bool {
        !self.touched.tables.lock().is_empty()
    }

    /// Whether a change of a table that it has touched waits for its end.
    pub fn is_waited_for(&self, current: &InfoSchema) -> bool {
        self.touched.tables.lock().iter().any(|used| match current.table_by_id(used.id) {
            Some((_, now)) => now.version != used.version && now.change.is_some(),
            // Its rows were stored anew.
            None => used.change.is_some(),
        })
    }

    /// The tables it has touched, and will.
    pub fn tables(&self) -> TouchedTables {
        TouchedTables(Arc::clone(&self.touched))
    }

    /// The schema of the transaction's next statement: tables it has touched stay as they were; of others it reads only the indexes that
    /// were there when it began, as entries filled in meanwhile are newer than what it reads.
    pub fn view(&self, current: &Arc<InfoSchema>) -> Arc<InfoSchema> {
        if current.version() == self.began.version() {
            return Arc::clone(current);
        }
        let mut view = self.view.lock();
        if let Some((version, schema)) = &*view
            && *version == current.version()
        {
            return Arc::clone(schema);
        }
        let schema = self.overlay(current);
        *view = Some((current.version(), Arc::clone(&schema)));
        schema
    }

    fn overlay(&self, current: &Arc<InfoSchema>) -> Arc<InfoSchema> {
        let touched = self.touched.tables.lock();
        let mut changes = Vec::new();
        for (database, table) in current.all_tables() {
            if let Some(used) = touched.iter().find(|used| used.id == table.id) {
                if used.version != table.version {
                    changes.push(Change::PutTable(database.id, Arc::clone(used)));
                }
            } else if table.version > self.began.version() {
                let before = self.began.table_by_id(table.id).map(|(_, before)| &**before);
                changes.push(Change::PutTable(database.id, Arc::new(without_new_reads(table, before))));
            }
        }
        // Even an unchanged view is one of its own: plans of this transaction must not serve others.
        let version = private_version();
        Arc::new(current.with_changes(version, &changes))
    }
}

impl Drop for TransactionSchema {
    fn drop(&mut self) {
        self.usage.transactions.remove(&self.id);
    }
}

/// The table with those secondary indexes written and not read that it could not be read by `before`.
fn without_new_reads(table: &TableInfo, before: Option<&TableInfo>) -> TableInfo {
    let was_read = |id: IndexId| {
        let before = before.and_then(|before| before.indexes.iter().find(|index| index.id == id));
        before.is_some_and(|index| index.state.is_public())
    };
    let mut table = table.clone();
    for position in 0..table.indexes.len() {
        let index = &table.indexes[position];
        if index.state.is_public() && !table.is_clustered(index) && !was_read(index.id) {
            let state = SchemaState::WriteReorganization;
            table.indexes[position] = Arc::new(IndexInfo { state, ..IndexInfo::clone(index) });
        }
    }
    table
}
