//! Row mutations: inserts, updates and deletes rows with their index entries, and enforces unique keys.
//!
//! Duplicate detection depends on the transaction:
//!
//! | transaction | detected by | reported |
//! |---|---|---|
//! | autocommit, optimistic | the store, at prewrite (`insert` flag) | at commit, see `duplicate_key_error` |
//! | pessimistic | locking the keys with an existence check | by the statement |
//! | explicit, optimistic | reading the keys at the start timestamp | by the statement |
//!
//! Non-unique index entries are written blindly, because any writer also holds the row key. Writes respect
//! schema states: an index or column in the delete-only state has entries deleted but never added.

pub(crate) mod cascade;

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use rutile_client::{Client, LockOptions, LockWait, Transaction, TxnMode};
use rutile_expr::types::Datum;
use rutile_expr::{EvalContext, Reservation};
use rutile_proto::codec;

use self::cascade::{ForeignKeyState, RowChange};
use rutile_catalog::model::partition::router::Router;
use rutile_catalog::model::{HandleKind, IndexInfo, InfoSchema, TableAccess, TableId, TableInfo};
use rutile_catalog::table::auto_id;
use rutile_catalog::table::index;
use rutile_catalog::table::index::IndexEntry;
use rutile_catalog::table::multi_valued::IndexRows;
use rutile_catalog::table::row;
use rutile_catalog::table::row::Row;
use rutile_catalog::table::row::{Handle, INDEX_PREFIX_SEP, PREFIX_LEN, RECORD_PREFIX_SEP, TABLE_PREFIX};
use rutile_error::{Error, Result};
use rutile_planner::context::{Effects, StatementContext, StatementTxn};

/// Writes to one table within one statement.
pub struct TableWriter<'a> {
    pub(crate) ctx: &'a StatementContext,
    pub(crate) table: &'a TableInfo,
    pub(crate) eval: &'a EvalContext,
    pub(crate) txn: &'a Transaction,
    effects: &'a Effects,
    key_cache: KeyCache,
    /// Foreign keys to enforce, and their pending referential actions.
    pub(crate) references: ForeignKeyState<'a>,
    /// Routes rows to partitions; `None` for a non-partitioned table.
    router: Option<&'a Router>,
    /// Partitions listed in the statement's PARTITION clause.
    named_partitions: Option<&'a [usize]>,
    lock_wait_ms: u64,
    /// Whether duplicate detection is left to the store at commit.
    checked_at_commit: bool,
}

/// A unique key violation: the index and the existing row.
#[derive(Debug, Clone)]
pub struct UniqueConflict<'a> {
    /// The violated index; the primary key if the row key itself exists.
    pub index: &'a IndexInfo,
    /// Handle of the existing row.
    pub handle: Handle,
}

/// Cached values of keys that were locked or read. `None` means that the key does not exist.
#[derive(Default)]
struct KeyCache {
    values: HashMap<Bytes, Option<Bytes>>,
    /// Memory reserved for values that were read. Locked values are charged with the transaction.
    reservation: Option<Reservation>,
}

impl<'a> TableWriter<'a> {
    /// Creates a writer in the statement's transaction. Values are validated with `eval`.
    ///
    /// # Errors
    ///
    /// Returns `TableChanging` if the table is not writable, or fails if the transaction cannot be started.
    pub async fn new(ctx: &'a StatementContext, eval: &'a EvalContext, table: &'a TableInfo) -> Result<Self> {
        if table.access(ctx.locks) != TableAccess::All {
            return Err(Error::TableChanging);
        }
        let txn = ctx.txn.transaction_for(table.id).await?;
        Ok(TableWriter {
            ctx,
            table,
            eval,
            txn,
            effects: &ctx.effects,
            key_cache: KeyCache::default(),
            references: ForeignKeyState::new(table, ctx)?,
            router: ctx.row_rules(table.id).and_then(|rules| rules.router.as_deref()),
            named_partitions: None,
            lock_wait_ms: ctx.settings.lock_wait_timeout_ms,
            checked_at_commit: is_checked_at_commit(&ctx.txn),
        })
    }

    /// Restricts writes to the given partitions.
    #[must_use]
    pub fn with_partitions(self, named_partitions: Option<&'a [usize]>) -> Self {
        TableWriter { named_partitions, ..self }
    }

    /// Returns the physical table of a row: its partition, or the table itself.
    pub(crate) fn physical(&self, row: &[Datum]) -> Result<&'a TableInfo> {
        let (Some(router), Some(partitioning)) = (self.router, &self.table.partitioning) else {
            return Ok(self.table);
        };
        let position = router.locate(row)?;
        if self.named_partitions.is_some_and(|named| !named.contains(&position)) {
            return Err(Error::RowOutsidePartitions);
        }
        Ok(self.table.physical(partitioning.at(position)))
    }

    /// Checks that the row belongs to a partition that the statement may write.
    ///
    /// # Errors
    ///
    /// Returns `NoPartitionForValue` if no partition matches, or `RowOutsidePartitions` if the partition is
    /// not in the PARTITION clause.
    pub fn check_partition(&self, row: &[Datum]) -> Result<()> {
        self.physical(row).map(drop)
    }

    /// Returns whether an update moves the row to another partition.
    ///
    /// # Errors
    ///
    /// Fails if either version of the row has no writable partition.
    pub fn changes_partition(&self, old: &[Datum], new: &[Datum]) -> Result<bool> {
        Ok(self.router.is_some() && self.physical(old)?.id != self.physical(new)?.id)
    }

    /// Returns the handle of a row after an update. A row that moves to another partition gets a new hidden
    /// row ID, because EXCHANGE PARTITION can leave the old ID in use there.
    ///
    /// # Errors
    ///
    /// Fails if the row has no writable partition or a row ID cannot be allocated.
    pub async fn handle_after_update(&self, change: &RowChange) -> Result<Handle> {
        match self.table.handle {
            HandleKind::Hidden if self.changes_partition(&change.old, &change.new)? => {
                Ok(Handle::from_i64(auto_id::next_row_id(&self.ctx.client, self.table.id).await?))
            }
            _ => Ok(change.new_handle.clone()),
        }
    }

    /// Returns the table being written.
    pub fn table(&self) -> &'a TableInfo {
        self.table
    }

    /// Returns the evaluation context used to validate values.
    pub fn eval(&self) -> &'a EvalContext {
        self.eval
    }

    /// Returns the unique keys of a row, starting with the row key.
    fn unique_keys(&self, row: &[Datum], handle: &Handle) -> Result<Vec<Bytes>> {
        let mut keys = self.unique_entries(row, handle)?;
        if self.has_clustered_key() {
            keys.insert(0, row::row_key(self.physical(row)?.id, handle));
        }
        Ok(keys)
    }

    /// Returns the keys of a row's distinct entries in unique indexes.
    ///
    /// # Errors
    ///
    /// Fails if the row has no writable partition or a key cannot be encoded.
    pub fn unique_entries(&self, row: &[Datum], handle: &Handle) -> Result<Vec<Bytes>> {
        let (table, mut keys) = (self.physical(row)?, Vec::new());
        for index in self.entry_indexes().filter(|i| i.unique && i.state.is_writable()) {
            for row in IndexRows::new(table, index, row).rows() {
                let (key, distinct) = index::entry_key(table, index, row, handle)?;
                if distinct {
                    keys.push(key);
                }
            }
        }
        Ok(keys)
    }

    /// Returns whether the row key is a user-defined primary key.
    fn has_clustered_key(&self) -> bool {
        self.table.primary().is_some_and(|p| self.table.is_clustered(p))
    }

    /// Returns the non-clustered indexes that writes must maintain.
    fn entry_indexes(&self) -> impl Iterator<Item = &'a IndexInfo> + use<'a> {
        let table = self.table;
        table.indexes.iter().map(|i| &**i).filter(|i| !table.is_clustered(i) && i.state.is_deletable())
    }

    /// Prepares duplicate detection for these rows by locking or reading their unique keys, unless the store
    /// checks at commit. With `fetch_values`, also fetches the conflicting rows (for IGNORE, REPLACE and ON
    /// DUPLICATE KEY UPDATE).
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be encoded, locked or read, for example on a lock wait timeout or deadlock.
    pub async fn prepare(&mut self, rows: &[(Row, Handle)], fetch_values: bool) -> Result<()> {
        self.prepare_keys(rows, fetch_values).await?;
        self.lock_parents(rows.iter().map(|(row, _)| row)).await
    }

    async fn prepare_keys(&mut self, rows: &[(Row, Handle)], fetch_values: bool) -> Result<()> {
        if self.checked_at_commit && !fetch_values {
            return Ok(());
        }
        let mut keys = Vec::with_capacity(rows.len());
        for (row, handle) in rows {
            keys.extend(self.unique_keys(row, handle)?);
        }
        self.lock_or_read(keys.clone(), fetch_values).await?;
        if !fetch_values {
            return Ok(());
        }
        // The rows that own the conflicting index entries will be read or updated.
        let mut row_keys = Vec::new();
        for key in &keys {
            if is_index_key(key)
                && let Some(value) = self.current(key)
                && let Some(handle) = self.handle_of_entry(key, &value)?
            {
                row_keys.push(row::row_key(row::table_of_key(key), &handle));
            }
        }
        self.lock_or_read(row_keys, true).await
    }

    /// Locks (in a pessimistic transaction) or reads the keys that are not cached yet.
    pub(crate) async fn lock_or_read(&mut self, mut keys: Vec<Bytes>, fetch_values: bool) -> Result<()> {
        keys.retain(|key| !self.key_cache.values.contains_key(key));
        keys.sort_unstable();
        keys.dedup();
        if keys.is_empty() {
            return Ok(());
        }
        if self.txn.mode() == TxnMode::Pessimistic {
            let options = LockOptions {
                wait: LockWait::TimeoutMs(self.lock_wait_ms),
                return_values: fetch_values,
                check_existence: true,
                refresh_on_conflict: true,
                shared: false,
                only_existing: false,
            };
            let locked = self.txn.lock_keys(keys.clone(), options).await?;
            if fetch_values {
                let stored = |(key, locked): (Bytes, rutile_client::LockedValue)| (key, locked.value);
                self.key_cache.values.extend(keys.into_iter().zip(locked).map(stored));
            }
            return Ok(());
        }
        let mut stored = self.txn.batch_get(keys.clone()).await?;
        let bytes: usize = stored.values().map(Bytes::len).sum();
        if bytes > 0 {
            self.key_cache.reservation.get_or_insert_with(|| self.ctx.memory.reserve()).grow(bytes)?;
        }
        self.key_cache.values.extend(keys.into_iter().map(|key| {
            let value = stored.remove(&key);
            (key, value)
        }));
        Ok(())
    }

    /// Discards the values that were fetched for earlier rows. The next rows must be prepared again.
    pub(crate) fn clear_key_cache(&mut self) {
        self.key_cache = KeyCache::default();
    }

    /// Returns the current value of a key: the transaction's own write if there is one, otherwise the cached
    /// value.
    fn current(&self, key: &Bytes) -> Option<Bytes> {
        match self.txn.buffered_write(key) {
            Some(buffered) => buffered,
            None => self.key_cache.values.get(key).cloned().flatten(),
        }
    }

    fn handle_of_entry(&self, key: &Bytes, value: &[u8]) -> Result<Option<Handle>> {
        let id = decode_index_id(key);
        let Some(index) = self.table.indexes.iter().find(|i| Some(i.id.0) == id) else { return Ok(None) };
        index::handle_of_entry(self.table, index, key, value).map(Some)
    }

    /// Returns the first unique key of the row that belongs to another row. Only sees values fetched by
    /// [`TableWriter::prepare`].
    ///
    /// # Errors
    ///
    /// Fails if the row has no writable partition or an index entry cannot be encoded or decoded.
    pub fn conflict(&self, row: &[Datum], handle: &Handle) -> Result<Option<UniqueConflict<'a>>> {
        let table = self.physical(row)?;
        if self.has_clustered_key() && self.current(&row::row_key(table.id, handle)).is_some() {
            return Ok(self.table.primary().map(|index| UniqueConflict { index, handle: handle.clone() }));
        }
        self.index_conflict(row, handle)
    }

    /// Like [`TableWriter::conflict`], but ignores the row key and entries that already belong to `handle`.
    fn index_conflict(&self, row: &[Datum], handle: &Handle) -> Result<Option<UniqueConflict<'a>>> {
        let table = self.physical(row)?;
        for index in self.entry_indexes().filter(|i| i.unique && i.state.is_writable()) {
            for row in IndexRows::new(table, index, row).rows() {
                let (key, distinct) = index::entry_key(table, index, row, handle)?;
                let Some(value) = self.current(&key).filter(|_| distinct) else { continue };
                let owner = index::handle_of_entry(self.table, index, &key, &value)?;
                if owner != *handle {
                    return Ok(Some(UniqueConflict { index, handle: owner }));
                }
            }
        }
        Ok(None)
    }

    /// Returns the row with this handle in the same partition as `sibling`. The row is normally cached by
    /// [`TableWriter::prepare`] or written by this transaction.
    ///
    /// # Errors
    ///
    /// Fails if the row cannot be locked, read or decoded.
    pub async fn get_row(&mut self, handle: &Handle, sibling: &[Datum]) -> Result<Option<Row>> {
        let key = row::row_key(self.physical(sibling)?.id, handle);
        if self.txn.buffered_write(&key).is_none() {
            self.lock_or_read(vec![key.clone()], true).await?;
        }
        match self.current(&key) {
            Some(value) => row::decode_row(self.eval, self.table, handle, &value).map(Some),
            None => Ok(None),
        }
    }

    /// Inserts a row and its index entries.
    ///
    /// # Errors
    ///
    /// Returns `DupEntry` if a unique key is already known to exist, `NoReferencedRow` if a parent row is
    /// missing, or `CheckViolated`.
    pub fn insert(&self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.add_record(row, handle)?;
        self.check_parents(row, None)
    }

    /// Checks a row against the table's NOT NULL and CHECK constraints.
    ///
    /// # Errors
    ///
    /// Returns `BadNull` or `CheckViolated` if a constraint is violated.
    pub fn validate(&self, row: &[Datum]) -> Result<()> {
        let checks = self.ctx.row_rules(self.table.id).map_or(&[][..], |rules| &rules.checks[..]);
        rutile_catalog::table::constraint::validate_row(self.eval, self.table, checks, row)
    }

    /// Writes a new row and its index entries.
    fn add_record(&self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.validate(row)?;
        let table = self.physical(row)?;
        let key = row::row_key(table.id, handle);
        let value = row::encode_row(self.table, row)?;
        if self.has_clustered_key() {
            let primary = self.table.primary();
            self.put_unique(key, value, || match primary {
                Some(index) => index::duplicate_entry_error(self.eval, self.table, index, row),
                None => Error::internal("a clustered table has no primary key"),
            })?;
        } else {
            self.txn.put(key, value)?;
        }
        for index in self.entry_indexes().filter(|i| i.state.is_writable()) {
            for index_row in IndexRows::new(table, index, row).rows() {
                let entry = index::entry(table, index, index_row, handle)?;
                self.put_entry(index, entry, row)?;
            }
            self.charge_multi_valued(index)?;
        }
        self.effects.record_row_change(self.table.id, 1);
        Ok(())
    }

    fn put_entry(&self, index: &IndexInfo, entry: IndexEntry, row: &[Datum]) -> Result<()> {
        match entry.distinct {
            true => self.put_unique(entry.key, entry.value, || {
                index::duplicate_entry_error(self.eval, self.table, index, row)
            }),
            false => Ok(self.txn.put(entry.key, entry.value)?),
        }
    }

    /// Writes a key that must be unique.
    fn put_unique(&self, key: Bytes, value: Bytes, duplicate: impl FnOnce() -> Error) -> Result<()> {
        if self.key_cache.values.get(&key).is_some_and(Option::is_some) {
            // The key exists in the store, so it is a duplicate unless this transaction has deleted it.
            if self.txn.buffered_write(&key) != Some(None) {
                return Err(duplicate());
            }
        }
        match self.txn.insert(key, value) {
            Err(rutile_client::Error::AlreadyExists { .. }) => Err(duplicate()),
            result => Ok(result?),
        }
    }

    /// Deletes a row and its index entries. Referential actions are queued and applied later.
    ///
    /// # Errors
    ///
    /// Fails if the row has no writable partition or the transaction rejects the write.
    pub fn delete(&mut self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.remove_record(row, handle)?;
        self.references.record_change(row, None);
        Ok(())
    }

    fn remove_record(&self, row: &[Datum], handle: &Handle) -> Result<()> {
        let table = self.physical(row)?;
        for index in self.entry_indexes() {
            for row in IndexRows::new(table, index, row).rows() {
                let (key, _) = index::entry_key(table, index, row, handle)?;
                self.txn.delete(key)?;
            }
            self.charge_multi_valued(index)?;
        }
        self.effects.record_row_change(self.table.id, -1);
        Ok(self.txn.delete(row::row_key(table.id, handle))?)
    }

    /// Updates a row, possibly changing its primary key. Only index entries that change are written.
    /// Referential actions are queued and applied later.
    ///
    /// # Errors
    ///
    /// Returns `DupEntry`, `NoReferencedRow` or `CheckViolated` if the new row violates a constraint.
    pub fn update(
        &mut self,
        old: &[Datum],
        old_handle: &Handle,
        new: &[Datum],
        new_handle: &Handle,
    ) -> Result<()> {
        // Check before writing, so that the updated row does not count as its own parent.
        self.check_parents(new, Some(old))?;
        if old_handle == new_handle && !self.changes_partition(old, new)? {
            self.update_in_place(old, new, new_handle)?;
        } else {
            self.remove_record(old, old_handle)?;
            self.add_record(new, new_handle)?;
        }
        self.references.record_change(old, Some(new));
        Ok(())
    }

    fn update_in_place(&self, old: &[Datum], new: &[Datum], handle: &Handle) -> Result<()> {
        self.validate(new)?;
        let table = self.physical(new)?;
        for index in self.entry_indexes() {
            if index.is_multi_valued() {
                self.update_multi_valued(index, old, new, handle)?;
                continue;
            }
            let (old_key, _) = index::entry_key(table, index, old, handle)?;
            let entry = index::entry(table, index, new, handle)?;
            let moved = old_key != entry.key;
            let is_outdated = moved || self.restore_data_changed(index, old, new);
            // Delete an entry that cannot be updated; otherwise the backfill would mistake it for another
            // row's entry.
            if moved || is_outdated && !index.state.is_writable() {
                self.txn.delete(old_key)?;
            }
            if !index.state.is_writable() {
                continue;
            }
            if moved && entry.distinct {
                self.put_unique(entry.key, entry.value, || {
                    index::duplicate_entry_error(self.eval, self.table, index, new)
                })?;
            } else if is_outdated || !index.state.is_public() {
                self.txn.put(entry.key, entry.value)?;
            }
        }
        self.effects.record_row_change(self.table.id, 0);
        Ok(self.txn.put(row::row_key(table.id, handle), row::encode_row(self.table, new)?)?)
    }

    /// Updates a row's entries in a multi-valued index, which has one entry per array element.
    fn update_multi_valued(
        &self,
        index: &IndexInfo,
        old: &[Datum],
        new: &[Datum],
        handle: &Handle,
    ) -> Result<()> {
        let (table, mut stale) = (self.physical(new)?, HashSet::new());
        for row in IndexRows::new(table, index, old).rows() {
            stale.insert(index::entry_key(table, index, row, handle)?.0);
        }
        let mut added = Vec::new();
        for row in IndexRows::new(table, index, new).rows() {
            let entry = index::entry(table, index, row, handle)?;
            if !stale.remove(&entry.key) {
                added.push(entry);
            }
        }
        for key in stale {
            self.txn.delete(key)?;
        }
        if index.state.is_writable() {
            for entry in added {
                self.put_entry(index, entry, new)?;
            }
        }
        self.charge_multi_valued(index)
    }

    /// Checks the memory quota and cancellation after a row's entries in a multi-valued index were written. A
    /// row can have thousands of them, so the checks between chunks are not enough.
    fn charge_multi_valued(&self, index: &IndexInfo) -> Result<()> {
        if !index.is_multi_valued() {
            return Ok(());
        }
        self.ctx.check_cancelled()?;
        self.ctx.charge_writes()
    }

    /// Returns whether the restore data of an entry changes, which can happen without its key changing (`'a'`
    /// to `'A'`).
    fn restore_data_changed(&self, index: &IndexInfo, old: &[Datum], new: &[Datum]) -> bool {
        index.columns.iter().any(|p| index::is_restored(self.table, p) && old[p.offset] != new[p.offset])
    }

    /// Returns whether an update acquires a new unique key, and the unique keys that it releases.
    ///
    /// # Errors
    ///
    /// Fails if either row has no writable partition or a key cannot be encoded.
    pub fn unique_key_changes(
        &self,
        old: &[Datum],
        old_handle: &Handle,
        new: &[Datum],
        new_handle: &Handle,
    ) -> Result<(bool, Vec<Bytes>)> {
        let mut before = self.unique_keys(old, old_handle)?;
        let mut after = self.unique_keys(new, new_handle)?;
        before.sort_unstable();
        after.sort_unstable();
        let acquires = after.iter().any(|key| before.binary_search(key).is_err());
        before.retain(|key| after.binary_search(key).is_err());
        Ok((acquires, before))
    }

    /// Locks the unique keys that rows release. A lock on such a key counts as a lock on its row, so the wait
    /// must happen here rather than at commit.
    ///
    /// # Errors
    ///
    /// Fails on a lock wait timeout, a deadlock or a storage error.
    pub async fn lock_released_keys(&mut self, keys: Vec<Bytes>) -> Result<()> {
        match self.txn.mode() {
            TxnMode::Pessimistic => self.lock_or_read(keys, false).await,
            TxnMode::Optimistic => Ok(()),
        }
    }

    /// Makes [`TableWriter::prepare`] check for duplicates from now on. The check cannot be deferred to
    /// commit when rows swap keys.
    pub fn disable_lazy_check(&mut self) {
        self.checked_at_commit = false;
    }
}

/// Returns whether duplicate detection is deferred to the store at commit.
fn is_checked_at_commit(txn: &StatementTxn) -> bool {
    !txn.is_pessimistic() && !txn.is_explicit()
}

fn is_index_key(key: &[u8]) -> bool {
    key.get(PREFIX_LEN - 2..PREFIX_LEN) == Some(&INDEX_PREFIX_SEP[..])
}

fn decode_index_id(key: &[u8]) -> Option<i64> {
    is_index_key(key).then(|| codec::decode_i64(&mut key.get(PREFIX_LEN..)?).ok()).flatten()
}

/// Builds the duplicate entry error for a commit that found `key` to exist. The message uses the value that
/// the transaction tried to write or, if that is no longer available, the value of the existing row.
pub async fn duplicate_key_error(
    schema: &InfoSchema,
    client: &Client,
    eval: &EvalContext,
    key: &Bytes,
    txn: Option<&Transaction>,
) -> Error {
    let unnamed = || Error::DupEntry { entry: hex::encode(key), key: "?".to_owned() };
    decode_duplicate_error(schema, client, eval, key, txn).await.ok().flatten().unwrap_or_else(unnamed)
}

async fn decode_duplicate_error(
    schema: &InfoSchema,
    client: &Client,
    eval: &EvalContext,
    key: &Bytes,
    txn: Option<&Transaction>,
) -> Result<Option<Error>> {
    let buffered_value = |key: &Bytes| txn.and_then(|txn| txn.buffered_write(key)).flatten();
    let Some(mut id) = key.strip_prefix(&[TABLE_PREFIX]) else { return Ok(None) };
    let Ok(id) = codec::decode_i64(&mut id) else { return Ok(None) };
    let Some(table) = schema.physical_table(TableId(id)) else { return Ok(None) };
    let value = match buffered_value(key) {
        Some(value) => value,
        None => match client.snapshot(rutile_client::Timestamp::MAX).get(key).await? {
            Some(value) => value,
            None => return Ok(None),
        },
    };
    let (index, row) = if key.get(PREFIX_LEN - 2..PREFIX_LEN) == Some(&RECORD_PREFIX_SEP[..]) {
        let handle = row::handle_of_row_key(table, key)?;
        (table.primary(), row::decode_row(eval, table, &handle, &value)?)
    } else {
        let index = table.indexes.iter().find(|i| Some(i.id.0) == decode_index_id(key));
        let Some(index) = index else { return Ok(None) };
        if index.is_multi_valued() {
            // The entry holds one array element; the message needs the whole array from the row.
            let handle = index::handle_of_entry(table, index, key, &value)?;
            if let Some(value) = buffered_value(&row::row_key(table.id, &handle)) {
                let row = row::decode_row(eval, table, &handle, &value)?;
                return Ok(Some(index::duplicate_entry_error(eval, table, index, &row)));
            }
        }
        let mut row = vec![Datum::Null; table.columns.len()];
        let values = index::values_of_entry(table, index, key, &value)?;
        for (part, value) in index.columns.iter().zip(values) {
            row[part.offset] = value;
        }
        (Some(index), row)
    };
    Ok(index.map(|index| index::duplicate_entry_error(eval, table, index, &row)))
}
