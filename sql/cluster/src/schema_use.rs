//! Tracks which versions of table definitions are in use on this server, for online schema changes.
//!
//! A statement pins the whole schema during name resolution and planning, and afterwards only the tables that
//! it references. A transaction holds every table that it has accessed until it ends. A schema change takes
//! its next step only when no session on this or any other server (see [`membership`](crate::membership))
//! uses a definition older than that of the previous step.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use dashmap::DashMap;
use parking_lot::Mutex;
use rutile_schema::model::{
    CatalogChange, IndexId, IndexInfo, InfoSchema, PartitionInfo, SchemaState, TableAccess, TableChange,
    TableId, TableInfo, TableKey, TableKind,
};
use serde::{Deserialize, Serialize};

/// Version counter for private snapshots. Versions are negative, so plans built on them are never reused
/// elsewhere.
static PRIVATE_VERSION: AtomicI64 = AtomicI64::new(-1);

/// Returns a unique version for a private snapshot.
pub fn private_version() -> i64 {
    PRIVATE_VERSION.fetch_sub(1, Ordering::Relaxed)
}

/// A pinned schema snapshot. Schema changes wait until older pins are released.
#[derive(Clone)]
pub struct SchemaPin {
    pub schema: Arc<InfoSchema>,
    token: Arc<()>,
}

impl SchemaPin {
    /// Creates the first pin of a snapshot.
    pub fn new(schema: Arc<InfoSchema>) -> SchemaPin {
        SchemaPin { schema, token: Arc::new(()) }
    }
}

/// The oldest definitions in use on a server, as published to the other servers.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionsInUse {
    /// No statement uses a schema from before this version.
    pub schema: i64,
    /// Tables that have changed since a transaction accessed them, without duplicates.
    pub outdated: Vec<OutdatedTable>,
}

/// The oldest definition of a table that is held by a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutdatedTable {
    pub table: TableId,
    pub version: i64,
    /// The connection of one such transaction, for diagnostics.
    pub connection: u64,
    /// Whether any transaction with an outdated definition has written to the table.
    pub is_written: bool,
}

/// The sessions for which a schema change waits: those that use a definition of `tables` older than
/// `version`.
#[derive(Debug, Clone, Copy)]
pub struct OlderUsers<'a> {
    pub tables: &'a [TableId],
    pub version: i64,
    /// Leaves out the transactions that have not written to these tables so far.
    pub only_writers: bool,
}

impl<'a> OlderUsers<'a> {
    /// Returns both readers and writers.
    pub fn all(tables: &'a [TableId], version: i64) -> OlderUsers<'a> {
        OlderUsers { tables, version, only_writers: false }
    }

    fn includes(self, table: TableId, version: i64, is_written: bool) -> bool {
        version < self.version && self.tables.contains(&table) && (is_written || !self.only_writers)
    }
}

impl VersionsInUse {
    /// Returns whether both block the same schema changes.
    pub fn has_same_versions(&self, other: &VersionsInUse) -> bool {
        let definition = |outdated: &OutdatedTable| (outdated.table, outdated.version, outdated.is_written);
        self.schema == other.schema
            && self.outdated.iter().map(definition).eq(other.outdated.iter().map(definition))
    }

    /// Returns the connection of one of `users`.
    pub fn blocking_connection(&self, users: OlderUsers<'_>) -> Option<u64> {
        let is_older = |used: &&OutdatedTable| users.includes(used.table, used.version, used.is_written);
        self.outdated.iter().find(is_older).map(|outdated| outdated.connection)
    }
}

/// The definitions that the statements and transactions of one server use.
#[derive(Default)]
pub struct SchemaUsers {
    /// Superseded schema versions, each with a weak reference to its pins.
    superseded: Mutex<Vec<(i64, Weak<()>)>>,
    transactions: DashMap<u64, Arc<AccessedTables>>,
    next_id: AtomicU64,
}

/// The tables that a transaction has accessed, with their definitions at first access.
#[derive(Default)]
struct AccessedTables {
    connection: u64,
    tables: Mutex<Vec<Arc<TableInfo>>>,
    /// The tables that it may have written to.
    written: Mutex<Vec<TableId>>,
}

impl AccessedTables {
    fn has_written(&self, table: TableId) -> bool {
        self.written.lock().contains(&table)
    }

    fn is_among(&self, users: OlderUsers<'_>) -> bool {
        self.tables.lock().iter().any(|used| users.includes(used.id, used.version, self.has_written(used.id)))
    }
}

impl SchemaUsers {
    /// Records that a snapshot has been superseded.
    pub fn retire(&self, pin: &SchemaPin) {
        let mut superseded = self.superseded.lock();
        superseded.retain(|(_, token)| token.strong_count() > 0);
        superseded.push((pin.schema.version(), Arc::downgrade(&pin.token)));
    }

    /// Returns the oldest superseded version that is still pinned.
    fn oldest_pinned(&self) -> Option<i64> {
        let superseded = self.superseded.lock();
        superseded.iter().filter(|(_, token)| token.strong_count() > 0).map(|(version, _)| *version).min()
    }

    /// Returns the versions in use, given the latest schema `current`.
    pub fn in_use(&self, current: &InfoSchema) -> VersionsInUse {
        // Check pins first, because a statement locks its tables before it unpins the schema.
        let schema = self.oldest_pinned().unwrap_or(i64::MAX).min(current.version());
        let mut outdated = BTreeMap::new();
        for transaction in &self.transactions {
            for table in transaction.tables.lock().iter() {
                if current.table_by_id(table.id).is_some_and(|(_, latest)| latest.version > table.version) {
                    // Report the oldest version, because a schema change may be waiting on any version since.
                    let used = OutdatedTable {
                        table: table.id,
                        version: table.version,
                        connection: transaction.connection,
                        is_written: transaction.has_written(table.id),
                    };
                    let oldest = outdated.entry(table.id.0).or_insert(used);
                    let is_written = oldest.is_written || used.is_written;
                    if used.version < oldest.version {
                        *oldest = used;
                    }
                    oldest.is_written = is_written;
                }
            }
        }
        VersionsInUse { schema, outdated: outdated.into_values().collect() }
    }

    /// Returns whether this server has one of `users`, or an older snapshot is pinned.
    pub fn has(&self, users: OlderUsers<'_>) -> bool {
        self.oldest_pinned().is_some_and(|oldest| oldest < users.version)
            || self.transactions.iter().any(|transaction| transaction.is_among(users))
    }

    /// Returns the connections of `users`.
    pub fn blocking_connections(&self, users: OlderUsers<'_>) -> Vec<u64> {
        let blockers = self.transactions.iter().filter(|transaction| transaction.is_among(users));
        let mut connections: Vec<u64> = blockers.map(|transaction| transaction.connection).collect();
        connections.sort_unstable();
        connections.dedup();
        connections
    }

    /// Starts tracking a transaction or autocommit statement.
    pub fn begin(self: &Arc<Self>, start_schema: Arc<InfoSchema>, connection: u64) -> TransactionSchema {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let touched = Arc::new(AccessedTables { connection, ..AccessedTables::default() });
        self.transactions.insert(id, Arc::clone(&touched));
        let start_version = start_schema.version();
        let view = Mutex::new(None);
        TransactionSchema {
            users: Arc::clone(self),
            id,
            touched,
            start_version,
            snapshot_schema: start_schema,
            view,
        }
    }
}

/// A shared handle to the tables that a transaction has accessed.
#[derive(Clone)]
pub struct TouchedTables(Arc<AccessedTables>);

impl TouchedTables {
    /// Returns each table with the version of the definition in use.
    pub fn versions(&self) -> Vec<(TableId, i64)> {
        self.0.tables.lock().iter().map(|used| (used.id, used.version)).collect()
    }

    /// Returns the IDs under which the definitions in use store their rows.
    pub fn physical_ids(&self) -> Vec<TableId> {
        self.0.tables.lock().iter().flat_map(|used| used.physical_ids()).collect()
    }

    /// Returns the changes that cannot take their next step in `current` until the transaction has ended.
    pub fn delayed_changes(&self, current: &InfoSchema) -> Vec<TableChange> {
        let mut changes = Vec::new();
        for used in self.0.tables.lock().iter() {
            match current.table_by_id(used.id) {
                Some((_, latest)) if latest.version == used.version => {}
                Some((_, latest)) => {
                    // A change that adds a foreign key also waits for the users of the parent.
                    let keys = current.referrers(used.id).iter();
                    let added = keys.filter(|child| !child.foreign_key().state.is_public());
                    changes.extend(
                        latest.change.into_iter().chain(added.filter_map(|child| child.table.change)),
                    );
                }
                // The table was rebuilt under a new ID.
                None => changes.extend(used.change),
            }
        }
        changes
    }

    /// Returns whether all of the tables are unchanged in `schema`.
    pub fn are_current(&self, schema: &InfoSchema) -> bool {
        let is_unchanged = |used: &Arc<TableInfo>| {
            schema.table_by_id(used.id).is_some_and(|(_, latest)| latest.version == used.version)
        };
        self.0.tables.lock().iter().all(is_unchanged)
    }
}

/// The schema view of a transaction or autocommit statement. Dropping it releases the definitions that it
/// holds.
pub struct TransactionSchema {
    users: Arc<SchemaUsers>,
    id: u64,
    touched: Arc<AccessedTables>,
    /// The schema version at the start of the transaction.
    start_version: i64,
    /// The latest schema from before the transaction's snapshot.
    snapshot_schema: Arc<InfoSchema>,
    /// The cached view and the schema version that it was built from.
    view: Mutex<Option<(i64, Arc<InfoSchema>)>>,
}

/// Returns whether a table is shared between sessions, and not among those that are locked.
fn needs_lock(table: &TableInfo, locked: &[Arc<TableInfo>]) -> bool {
    table.kind == TableKind::Base
        && !table.id.is_temporary()
        && !locked.iter().any(|other| other.id == table.id)
}

impl TransactionSchema {
    /// Holds these definitions until the transaction ends. Each comes with whether its rows may be written or
    /// locked for update.
    pub fn touch<'a>(&self, tables: impl IntoIterator<Item = (&'a Arc<TableInfo>, bool)>) {
        let mut touched = self.touched.tables.lock();
        for (table, writes) in tables {
            if writes && !self.touched.has_written(table.id) {
                self.touched.written.lock().push(table.id);
            }
            if needs_lock(table, &touched) {
                touched.push(Arc::clone(table));
                // The cached view follows the latest definition of this table, so invalidate it.
                if touched.len() > 1 || table.version > self.start_version {
                    *self.view.lock() = None;
                }
            }
        }
    }

    /// Returns the number of definitions held.
    pub fn count(&self) -> usize {
        self.touched.tables.lock().len()
    }

    /// Releases all but the first `count` definitions.
    pub fn truncate(&self, count: usize) {
        self.touched.tables.lock().truncate(count);
        *self.view.lock() = None;
    }

    /// Returns whether the transaction's snapshot may have rows of this table under other IDs, or none at all
    /// because the table is newer, or only some because it was unpublished.
    pub fn is_newer_than_snapshot(&self, table: &TableInfo) -> bool {
        if table.kind != TableKind::Base || table.id.is_temporary() {
            return false;
        }
        let before = self.snapshot_schema.table_by_id(table.id);
        before.is_none_or(|(_, before)| {
            before.version != table.version
                && (before.is_unpublished != table.is_unpublished || is_reorganized(before, table))
        })
    }

    /// Records that the snapshot has not been taken yet, so that it will include the tables and indexes of
    /// `current`.
    pub fn advance_snapshot(&mut self, current: &Arc<InfoSchema>) {
        if current.version() <= self.snapshot_schema.version() {
            return;
        }
        self.snapshot_schema = Arc::clone(current);
        *self.view.get_mut() = None;
        if !self.has_tables() {
            self.start_version = current.version();
        }
    }

    /// Returns whether the transaction has accessed any table.
    fn has_tables(&self) -> bool {
        !self.touched.tables.lock().is_empty()
    }

    /// Returns a live handle to the tables that the transaction has accessed.
    pub fn tables(&self) -> TouchedTables {
        TouchedTables(Arc::clone(&self.touched))
    }

    /// Returns the schema for the transaction's next statement. Tables already accessed keep their
    /// definitions. For other tables, only indexes that were public before the snapshot are
    /// readable, because entries backfilled since then are not in it.
    pub fn view(&self, current: &Arc<InfoSchema>) -> Arc<InfoSchema> {
        if current.version() == self.start_version {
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

    /// Returns `view` with the snapshot's versions of the tables that bulk loads have replaced since, or
    /// `None` if there are none. It is only for snapshot reads. Tables that the transaction has written to
    /// stay as they are.
    pub fn before_bulk_loads(&self, view: &InfoSchema) -> Option<Arc<InfoSchema>> {
        let touched = self.touched.tables.lock();
        let mut changes = Vec::new();
        for (database, table) in view.tables_changed_since(self.snapshot_schema.version()) {
            if needs_lock(table, &touched)
                && let Some(earlier) = self.before_bulk_load(table)
            {
                let earlier =
                    TableInfo { name: table.name.clone(), change: None, ..TableInfo::clone(earlier) };
                changes.push(CatalogChange::DetachTable(database.id, table.id));
                changes.push(CatalogChange::PutTable(database.id, Arc::new(earlier)));
            }
        }
        (!changes.is_empty()).then(|| Arc::new(view.with_changes(private_version(), &changes)))
    }

    /// Returns the snapshot's version of a table that differs from it only because bulk loads have given it
    /// new IDs.
    pub fn before_bulk_load(&self, table: &TableInfo) -> Option<&Arc<TableInfo>> {
        let original_id =
            table.original_id.filter(|_| self.snapshot_schema.table_by_id(table.id).is_none())?;
        let loaded = self.snapshot_schema.tables_with(TableKey::Original(original_id));
        let candidates = self.snapshot_schema.table_by_id(original_id).into_iter().chain(loaded);
        let mut candidates = candidates.map(|(_, earlier)| earlier);
        let earlier = candidates.find(|earlier| earlier.original_id.unwrap_or(earlier.id) == original_id);
        earlier.filter(|earlier| earlier.columns == table.columns)
    }

    /// Returns whether the transaction has used a table of the same name that a rebuild has replaced in
    /// `current`.
    pub fn has_used_predecessor(&self, table: &TableInfo, current: &InfoSchema) -> bool {
        // A bulk load replaces a table whose earlier version the transaction may still read.
        if table.version <= self.start_version || table.original_id.is_some() || table.id.is_temporary() {
            return false;
        }
        let is_predecessor = |used: &Arc<TableInfo>| {
            used.name == table.name && used.change.is_some() && current.table_by_id(used.id).is_none()
        };
        self.touched.tables.lock().iter().any(is_predecessor)
    }

    fn overlay(&self, current: &Arc<InfoSchema>) -> Arc<InfoSchema> {
        let touched = self.touched.tables.lock();
        let mut changes = Vec::new();
        for (database, table) in current.tables_changed_since(self.snapshot_schema.version()) {
            if touched.iter().all(|used| used.id != table.id) {
                let before = self.snapshot_schema.table_by_id(table.id).map(|(_, before)| before);
                let before = before.or_else(|| self.before_bulk_load(table)).map(|before| &**before);
                changes.push(CatalogChange::PutTable(database.id, Arc::new(hide_new_indexes(table, before))));
            }
        }
        for used in touched.iter() {
            if let Some((database, table)) = current.table_by_id(used.id)
                && used.version != table.version
            {
                let mut used = Arc::clone(used);
                // A rebuild may have let writers continue, or have been rolled back. It or any later one
                // waits for this transaction before it copies any more rows.
                if let Some(frozen) =
                    used.change.filter(|change| change.recorded && change.access == TableAccess::Read)
                    && table
                        .change
                        .is_none_or(|latest| latest.job != frozen.job || latest.access == TableAccess::All)
                {
                    Arc::make_mut(&mut used).change =
                        Some(TableChange { access: TableAccess::All, ..frozen });
                }
                changes.push(CatalogChange::PutTable(database.id, used));
            }
        }
        // Even an unchanged view gets a private version, so that this transaction's plans are not reused by
        // others.
        let version = private_version();
        Arc::new(current.with_changes(version, &changes))
    }
}

impl Drop for TransactionSchema {
    fn drop(&mut self) {
        self.users.transactions.remove(&self.id);
    }
}

/// Returns whether rows of `before` may have moved to new partitions. Those that were truncated, or added
/// after the last one, have taken over no rows.
fn is_reorganized(before: &TableInfo, table: &TableInfo) -> bool {
    let Some((old, new)) = before.partitioning.as_ref().zip(table.partitioning.as_ref()) else {
        return false;
    };
    let is_same = |a: &PartitionInfo, b: &PartitionInfo| a.name == b.name && a.values == b.values;
    let last = old.physical().last();
    let mut not_appended = new.physical().take_while(|part| !last.is_some_and(|last| is_same(last, part)));
    !before.physical_ids_not_in(table).is_empty()
        && not_appended.any(|part| !old.physical().any(|old| is_same(old, part)))
}

/// Returns the table with every secondary index that was not public in `before` made write-only.
fn hide_new_indexes(table: &TableInfo, before: Option<&TableInfo>) -> TableInfo {
    let was_public = |id: IndexId| {
        let before = before.and_then(|before| before.indexes.iter().find(|index| index.id == id));
        before.is_some_and(|index| index.state.is_public())
    };
    let mut table = table.clone();
    for position in 0..table.indexes.len() {
        let index = &table.indexes[position];
        if index.state.is_public() && !table.is_clustered(index) && !was_public(index.id) {
            let state = SchemaState::WriteReorganization;
            table.indexes[position] = Arc::new(IndexInfo { state, ..IndexInfo::clone(index) });
        }
    }
    table
}
