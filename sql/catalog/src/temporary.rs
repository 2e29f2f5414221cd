//! Session temporary tables. They are invisible to other sessions, belong to no schema version, and are
//! dropped with the session.
//!
//! Their definitions are overlaid on every schema snapshot that the session takes, so name resolution needs
//! no special case. Their rows have dedicated table IDs in a key range that the session's client stores
//! locally (`PrivateKeys`), so they are read and written like any other table.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_base::{MemoryBudget, MemoryTracker, Reservation};
use rutile_client::{Client, PrivateKeys};
use rutile_cluster::schema_use::private_version;
use rutile_proto::ids::ClusterId;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{DatabaseInfo, InfoSchema, TableId, TableInfo};

use super::meta::DroppedTable;
use crate::auto_id;

/// The next temporary table ID in this process.
static NEXT_ID: AtomicI64 = AtomicI64::new(TableId::FIRST_TEMPORARY.0);

/// The key range of all temporary table IDs.
static KEYS: LazyLock<KeyRange> = LazyLock::new(|| {
    let end = KeyRange::prefix(&key_prefix(TableId(i64::MAX))).end;
    KeyRange::new(key_prefix(TableId::FIRST_TEMPORARY), end)
});

fn key_prefix(table: TableId) -> Bytes {
    DroppedTable::garbage(table, None).key_prefix().into()
}

/// A temporary table and its database, which may have been dropped since.
pub type TemporaryTable = (Arc<DatabaseInfo>, Arc<TableInfo>);

/// The temporary tables of one session.
pub struct TemporaryTables {
    cluster: ClusterId,
    keys: Arc<PrivateKeys>,
    state: Mutex<TemporaryState>,
    memory: Arc<MemoryTracker>,
}

#[derive(Default)]
struct TemporaryState {
    tables: Arc<Vec<TemporaryTable>>,
    /// The last base snapshot and its cached overlay.
    view: Option<(Arc<InfoSchema>, Arc<InfoSchema>)>,
    definitions: HashMap<TableId, Reservation>,
}

impl TemporaryTables {
    /// Creates an empty set of temporary tables, and the client that the session must use from now on.
    pub fn new(client: &Client, budget: Arc<MemoryBudget>) -> (Client, Arc<TemporaryTables>) {
        let (client, keys) = client.with_private_range(KEYS.clone(), Arc::clone(&budget));
        let cluster = client.cluster_id();
        let memory = Arc::new(MemoryTracker::with_budget(&budget, usize::MAX));
        (client, Arc::new(TemporaryTables { cluster, keys, state: Mutex::default(), memory }))
    }

    /// Returns whether the session has no temporary tables.
    pub fn is_empty(&self) -> bool {
        self.state.lock().tables.is_empty()
    }

    /// Returns `schema` overlaid with the session's temporary tables.
    pub fn overlay(&self, schema: Arc<InfoSchema>) -> Arc<InfoSchema> {
        let mut state = self.state.lock();
        if state.tables.is_empty() {
            return schema;
        }
        if let Some((base, view)) = &state.view
            && Arc::ptr_eq(base, &schema)
        {
            return Arc::clone(view);
        }
        // Use a private version, so that plans built on the overlay are not reused by other sessions.
        let view = Arc::new(schema.with_temporary(private_version(), Arc::clone(&state.tables)));
        state.view = Some((schema, Arc::clone(&view)));
        view
    }

    /// Checks that there is room for a definition, which [`TemporaryTables::put`] charges.
    ///
    /// # Errors
    ///
    /// Fails if the server's memory budget is exhausted.
    pub fn check_memory(&self, table: &TableInfo) -> rutile_base::Result<()> {
        self.memory.check_available(table.definition_bytes())
    }

    /// Allocates a table ID and opens its key range.
    pub fn new_id(&self) -> TableId {
        let id = TableId(NEXT_ID.fetch_add(1, Ordering::Relaxed));
        self.keys.open(key_prefix(id));
        id
    }

    /// Adds a table. If `old` is given, the table replaces that definition.
    pub fn put(&self, database: Arc<DatabaseInfo>, table: Arc<TableInfo>, old: Option<TableId>) {
        let id = table.id;
        let mut reservation = self.memory.reserve();
        reservation.force_resize(table.definition_bytes());
        self.state.lock().definitions.insert(id, reservation);
        self.change(|tables| {
            tables.retain(|(_, other)| Some(other.id) != old);
            tables.push((database, table));
        });
        if let Some(old) = old.filter(|old| *old != id) {
            self.delete_rows(old);
        }
    }

    /// Makes a table that is still being created visible to this session, until [`TemporaryTables::hide`].
    pub fn show(&self, database: Arc<DatabaseInfo>, table: Arc<TableInfo>) {
        self.change(|tables| tables.push((database, table)));
    }

    /// Removes a table's definition from the session without deleting its rows.
    pub fn hide(&self, table: TableId) {
        self.change(|tables| tables.retain(|(_, other)| other.id != table));
    }

    /// Removes a table with its rows.
    pub fn remove(&self, table: TableId) {
        self.hide(table);
        self.delete_rows(table);
    }

    /// Deletes a table's rows and its auto ID state.
    pub fn delete_rows(&self, table: TableId) {
        self.keys.close(&key_prefix(table));
        auto_id::remove_table(self.cluster, table);
        self.state.lock().definitions.remove(&table);
    }

    /// Removes all temporary tables when the session ends or is reset.
    pub fn clear(&self) {
        let tables = Arc::clone(&self.state.lock().tables);
        tables.iter().for_each(|(_, table)| self.remove(table.id));
    }

    fn change(&self, change: impl FnOnce(&mut Vec<TemporaryTable>)) {
        let mut state = self.state.lock();
        change(Arc::make_mut(&mut state.tables));
        state.view = None;
    }
}

impl Drop for TemporaryTables {
    fn drop(&mut self) {
        self.clear();
    }
}
