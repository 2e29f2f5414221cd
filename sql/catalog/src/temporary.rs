//! The temporary tables of one session: known to nobody else, in no schema version, gone with the session.
//!
//! Their definitions lie over every snapshot that the session takes, so that all names are resolved in one place. Their rows are under
//! ids of their own, in a range of keys that the session's client keeps to itself ([`PrivateKeys`]): whoever reads or writes rows does so
//! as with any other table.

use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, LazyLock};

use bytes::Bytes;
use parking_lot::Mutex;
use rutile_client::{Client, KeyRange, PrivateKeys};
use rutile_expr::{Budget, Memory, Reservation};
use rutile_proto::ids::ClusterId;

use super::meta::DroppedTable;
use super::model::{DatabaseInfo, InfoSchema, TableId, TableInfo};
use crate::metadata_lock::private_version;
use crate::table::auto_id;

/// The id that the next temporary table of this process gets.
static NEXT_ID: AtomicI64 = AtomicI64::new(TableId::FIRST_TEMPORARY.0);

/// The keys of all temporary tables there can be.
static KEYS: LazyLock<KeyRange> = LazyLock::new(|| {
    let end = KeyRange::prefix(&key_prefix(TableId(i64::MAX))).end;
    KeyRange::new(key_prefix(TableId::FIRST_TEMPORARY), end)
});

fn key_prefix(table: TableId) -> Bytes {
    DroppedTable::garbage(table, None).key_prefix().into()
}

/// A table and the database it is in, which may have been dropped since.
pub type Owned = (Arc<DatabaseInfo>, Arc<TableInfo>);

/// The temporary tables of one session.
pub struct TemporaryTables {
    cluster: ClusterId,
    keys: Arc<PrivateKeys>,
    state: Mutex<State>,
    budget: Arc<Budget>,
}

#[derive(Default)]
struct State {
    tables: Arc<Vec<Owned>>,
    /// The last snapshot without and with them.
    view: Option<(Arc<InfoSchema>, Arc<InfoSchema>)>,
    /// The memory of their rows.
    held: Option<Reservation>,
}

impl TemporaryTables {
    /// None yet, and the client through which the session reads and writes from now on.
    pub fn new(client: &Client, budget: Arc<Budget>) -> (Client, Arc<TemporaryTables>) {
        let (client, keys) = client.with_private_range(KEYS.clone());
        let cluster = client.cluster_id();
        (client, Arc::new(TemporaryTables { cluster, keys, state: Mutex::default(), budget }))
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.state.lock().tables.is_empty()
    }

    /// What the session sees where others see `schema`.
    pub fn over(&self, schema: Arc<InfoSchema>) -> Arc<InfoSchema> {
        let mut state = self.state.lock();
        if state.tables.is_empty() {
            return schema;
        }
        if let Some((below, view)) = &state.view
            && Arc::ptr_eq(below, &schema)
        {
            return Arc::clone(view);
        }
        // Plans made under it must not serve others.
        let view = Arc::new(schema.with_temporary(private_version(), Arc::clone(&state.tables)));
        state.view = Some((schema, Arc::clone(&view)));
        view
    }

    /// Makes room for the rows of a table to come.
    pub fn new_id(&self) -> TableId {
        let id = TableId(NEXT_ID.fetch_add(1, Ordering::Relaxed));
        self.keys.open(key_prefix(id));
        id
    }

    /// Adds a table, in place of `old` if it is a new form of that.
    pub fn put(&self, database: Arc<DatabaseInfo>, table: Arc<TableInfo>, old: Option<TableId>) {
        let id = table.id;
        self.change(|tables| {
            tables.retain(|(_, other)| Some(other.id) != old);
            tables.push((database, table));
        });
        if let Some(old) = old.filter(|old| *old != id) {
            self.forget_rows(old);
        }
    }

    /// Shows the session a table that others do not see yet, until [`TemporaryTables::hide`].
    pub fn show(&self, database: Arc<DatabaseInfo>, table: Arc<TableInfo>) {
        self.change(|tables| tables.push((database, table)));
    }

    /// See [`TemporaryTables::show`].
    pub fn hide(&self, table: TableId) {
        self.change(|tables| tables.retain(|(_, other)| other.id != table));
    }

    /// Removes a table with its rows.
    pub fn remove(&self, table: TableId) {
        self.hide(table);
        self.forget_rows(table);
    }

    /// Removes what there is of a table's rows.
    pub fn forget_rows(&self, table: TableId) {
        self.keys.close(&key_prefix(table));
        auto_id::forget(self.cluster, table);
        let mut state = self.state.lock();
        if let Some(held) = &mut state.held {
            // Less than before: always granted.
            let _ = held.resize(self.keys.memory_bytes());
        }
    }

    /// Removes all of them: the session ends or begins anew.
    pub fn clear(&self) {
        let tables = Arc::clone(&self.state.lock().tables);
        tables.iter().for_each(|(_, table)| self.remove(table.id));
    }

    /// Charges the rows there are and `more_bytes` that are about to be committed. Fails when there is no more memory.
    pub fn charge(&self, more_bytes: usize) -> Result<(), rutile_expr::Error> {
        let mut state = self.state.lock();
        if state.tables.is_empty() {
            return Ok(());
        }
        let all = || Arc::new(Memory::within(&self.budget, usize::MAX)).reserve();
        state.held.get_or_insert_with(all).resize(self.keys.memory_bytes() + more_bytes)
    }

    fn change(&self, change: impl FnOnce(&mut Vec<Owned>)) {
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
