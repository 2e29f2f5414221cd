//! Row mutations: inserts, updates and deletes rows with their index entries, and enforces unique keys.
//!
//! Duplicate detection depends on the transaction:
//!
//! | transaction | detected by | reported |
//! |---|---|---|
//! | autocommit, optimistic | the store, at prewrite (`insert` flag) | at commit, see `duplicate_key_error` |
//! | autocommit, plain INSERT with deferred locks | the store, at prewrite | by a second attempt, with locks |
//! | pessimistic | locking the keys, with a shared lock on a duplicate | by the statement |
//! | explicit, optimistic | reading the keys at the start timestamp | by the statement |
//!
//! A pessimistic transaction locks every key that it writes, non-unique index entries included, so that the
//! write waits for other transactions' range locks and their locking reads wait for it.
//! [`TableWriter::finish`] takes the locks that duplicate detection has not, unless the transaction defers
//! them or a range lock covers the row. A large UPDATE or DELETE may
//! [postpone](TableWriter::postpone_entry_locks) those of index entries.
//!
//! Writes respect schema states: an index or column in the delete-only state has entries deleted but never
//! added. A conflict in a unique index that is still being added fails the statement, even one with REPLACE
//! or IGNORE.

pub(crate) mod cascade;
mod key_locks;
mod prediction;
pub mod reversal;
mod vector;

use std::collections::BTreeMap;

use ahash::AHashSet;
use bytes::Bytes;
use rutile_base::stage::{IoTarget, TableIo};
use rutile_client::{Client, LockWait, Savepoint, Transaction, TxnMode};
use rutile_expr::EvalContext;
use rutile_proto::codec;
use rutile_types::Datum;

use self::cascade::{ForeignKeyState, RowChange};
use self::key_locks::KeyLocks;
pub(crate) use self::key_locks::KeyMode;
use crate::context::{Effects, StatementContext};
use crate::partition_use;
use rutile_catalog::auto_id;
use rutile_error::{Error, Result};
use rutile_planner::context::FastPath;
use rutile_schema::model::partition::router::Router;
use rutile_schema::model::{HandleKind, IndexInfo, InfoSchema, SchemaState, TableAccess, TableId, TableInfo};
use rutile_schema::table::index::IndexEntry;
use rutile_schema::table::row::{Handle, INDEX_PREFIX_SEP, Row, TABLE_PREFIX};
use rutile_schema::table::{index, index_kind, row};
use rutile_types::scan::{PREFIX_LEN, RECORD_PREFIX_SEP};

/// Writes to one table within one statement.
pub struct TableWriter<'a> {
    pub(crate) ctx: &'a StatementContext,
    pub(crate) table: &'a TableInfo,
    pub(crate) eval: &'a EvalContext,
    pub(crate) txn: &'a Transaction,
    effects: &'a Effects,
    locks: KeyLocks<'a>,
    /// Foreign keys to enforce, and their pending referential actions.
    pub(crate) references: ForeignKeyState<'a>,
    /// Routes rows to partitions; `None` for a non-partitioned table.
    router: Option<&'a Router>,
    /// Partitions listed in the statement's PARTITION clause.
    named_partitions: Option<&'a [usize]>,
    /// Whether duplicate detection may be left to the store at commit.
    may_check_at_commit: bool,
    /// The largest value that an update in this chunk has given the AUTO_INCREMENT column, or 0.
    updated_id_max: u64,
    /// The lock on a key that must be unique.
    unique_mode: KeyMode,
    /// Whether writes of the current chunk were undone.
    has_undone_rows: bool,
    /// Whether [`TableWriter::finish`] may leave index entries unlocked.
    postpones_entry_locks: bool,
    /// Whether [`TableWriter::update`] predicts its locks, because its row is the only row of the chunk.
    predicts_locks: bool,
    directories: vector::Directories,
    copied_columns: &'a [usize],
}

/// A unique key violation: the index and the existing row.
#[derive(Debug, Clone)]
pub struct UniqueConflict<'a> {
    /// The violated index; the primary key if the row key itself exists.
    pub index: &'a IndexInfo,
    /// Handle of the existing row.
    pub handle: Handle,
    /// Key of the locked index entry, unless the conflict is on the row key.
    entry_key: Option<Bytes>,
}

impl<'a> TableWriter<'a> {
    /// Creates a writer in the statement's transaction. Values are validated with `eval`.
    ///
    /// # Errors
    ///
    /// Returns `TableChanging` if the table is not writable, or fails if the transaction cannot be started.
    pub async fn new(ctx: &'a StatementContext, eval: &'a EvalContext, table: &'a TableInfo) -> Result<Self> {
        if table.access() != TableAccess::All {
            return Err(Error::TableChanging);
        }
        let txn = ctx.txn.transaction_for(table.id).await?;
        Ok(TableWriter {
            ctx,
            table,
            eval,
            txn,
            effects: &ctx.effects,
            locks: KeyLocks::new(txn, ctx),
            references: ForeignKeyState::new(table, ctx)?,
            router: ctx.row_rules(table.id).and_then(|rules| rules.router.as_deref()),
            named_partitions: None,
            unique_mode: KeyMode::Insert,
            has_undone_rows: false,
            postpones_entry_locks: false,
            predicts_locks: false,
            directories: Vec::new(),
            copied_columns: &[],
            may_check_at_commit: true,
            updated_id_max: 0,
        })
    }

    /// Restricts writes to the given partitions.
    #[must_use]
    pub fn with_partitions(self, named_partitions: Option<&'a [usize]>) -> Self {
        TableWriter { named_partitions, ..self }
    }

    /// Makes updates copy the cells at these ascending offsets from the stored row, if
    /// they have one. Such a row must keep its key.
    #[must_use]
    pub fn with_copied_columns(self, copied_columns: &'a [usize]) -> Self {
        TableWriter { copied_columns, ..self }
    }

    /// Makes every duplicate check lock exclusively, as in REPLACE and ON DUPLICATE KEY UPDATE.
    pub fn lock_duplicates_exclusively(&mut self) {
        self.unique_mode = KeyMode::Overwrite;
    }

    /// Sets whether the writer waits for locks.
    pub fn set_lock_wait(&mut self, wait: LockWait) {
        self.locks.wait = wait;
    }

    /// Lets a large statement postpone the locks of index entries, unless a search for child rows or a stored
    /// program could rely on them. The statement must end with [`StatementContext::take_postponed_locks`].
    pub fn postpone_entry_locks(&mut self) {
        self.postpones_entry_locks =
            !self.has_children() && self.ctx.programs.is_none() && self.ctx.allows(FastPath::PostponedLocks);
    }

    /// Returns the physical table of a row: its partition, or the table itself.
    pub(crate) fn physical(&self, row: &[Datum]) -> Result<&'a TableInfo> {
        let Some(router) = self.router else { return Ok(self.table) };
        let Some(partitioning) = &self.table.partitioning else { return Ok(self.table) };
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
                Ok(Handle::from_i64(Box::pin(auto_id::next_row_id(&self.ctx.client, self.table.id)).await?))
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

    /// Appends the keys of a row in the order in which they are inserted, or only those that must be unique.
    fn push_keys(
        &self,
        row: &[Datum],
        handle: &Handle,
        only_unique: bool,
        keys: &mut Vec<Bytes>,
    ) -> Result<()> {
        let table = self.physical(row)?;
        if !only_unique || self.has_clustered_key() {
            keys.push(row::row_key(table.id, handle));
        }
        for index in self.entry_indexes().filter(|i| (i.unique || !only_unique) && i.state.is_writable()) {
            for (key, distinct) in index_kind::entry_keys(table, index, row, handle)? {
                if distinct || !only_unique {
                    keys.push(key);
                }
            }
        }
        Ok(())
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

    /// Returns whether the next rows to insert should be passed to [`TableWriter::prefetch`]. That is the
    /// case at first and after each wait.
    pub(crate) fn needs_prefetch(&self) -> bool {
        self.locks.needs_prefetch() && (!self.is_checked_at_commit() || self.references.has_parents())
    }

    /// Locks the parents and keys of the next rows to insert with as few requests as possible, and without
    /// waiting. In mode `Overwrite`, also locks the rows that they conflict with.
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be encoded or a store is unavailable.
    pub(crate) async fn prefetch(&mut self, rows: &[(&Row, &Handle)], mode: KeyMode) -> Result<()> {
        let keys = self.keys_of_new_rows(rows, mode)?;
        let first_row = rows.first().filter(|_| mode == KeyMode::Overwrite && self.references.has_parents());
        if let Some(&(row, _)) = first_row {
            // An upgrade to an exclusive lock cannot be undone, and a scan for a parent waits without
            // releasing anything. Otherwise this is the only request.
            let mut first = keys.clone();
            let is_upgrade = |(key, mode): &(Bytes, KeyMode)| {
                *mode != KeyMode::Parent && self.txn.locker().holds_shared_lock(key)
            };
            if first.iter().any(is_upgrade) || !self.push_parents(row, None, &mut Vec::new())? {
                first.retain(|(_, mode)| *mode == KeyMode::Parent);
            }
            Box::pin(self.locks.prefetch_each(first)).await?;
            // A missing parent is reported when its row is written.
            if let Err(error) = Box::pin(self.check_parents(row, None)).await {
                return if is_row_error(&error) { Ok(()) } else { Err(error) };
            }
        }
        let entries: Vec<Bytes> = keys
            .iter()
            .filter(|(key, mode)| *mode == KeyMode::Overwrite && is_index_key(key))
            .map(|(key, _)| key.clone())
            .collect();
        self.locks.prefetch_each(keys).await?;
        let mut owners = Vec::new();
        for key in &entries {
            if let Some(value) = self.locks.value(key)
                && let Some(handle) = self.handle_of_entry(key, &value)?
            {
                owners.push(row::row_key(row::table_of_key(key), &handle));
            }
        }
        self.locks.prefetch(owners, mode).await
    }

    /// Returns the keys that inserting rows will lock, row by row. A row's own keys precede its parents, so
    /// that the transaction's primary key is a key that the transaction writes.
    fn keys_of_new_rows(&self, rows: &[(&Row, &Handle)], mode: KeyMode) -> Result<Vec<(Bytes, KeyMode)>> {
        let locks_own_keys = !self.is_checked_at_commit();
        let only_unique = self.txn.mode() == TxnMode::Optimistic || self.txn.locker().defers_write_locks();
        let with_mode = |key: Bytes| {
            let is_non_unique_entry = decode_index_id(&key)
                .is_some_and(|id| self.table.indexes.iter().any(|index| index.id.0 == id && !index.unique));
            (key, if is_non_unique_entry { KeyMode::Blind } else { mode })
        };
        let mut all = Vec::<(Bytes, KeyMode)>::new();
        let mut keys = Vec::new();
        for (row, handle) in rows {
            // A row without a partition fails when it is written.
            if locks_own_keys && self.physical(row).is_ok() {
                self.push_keys(row, handle, only_unique, &mut keys)?;
                all.extend(keys.drain(..).map(with_mode));
            }
            self.push_parents(row, None, &mut keys)?;
            all.extend(keys.drain(..).map(|key| (key, KeyMode::Parent)));
        }
        if self.references.has_parents() {
            // One row may be the parent of another.
            let mut seen = AHashSet::with_capacity(all.len());
            all.retain(|(key, _)| seen.insert(key.clone()));
        }
        Ok(all)
    }

    /// Locks the new parents and new unique keys of rows that will be updated, like `prefetch`.
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be encoded or a store is unavailable.
    pub async fn prefetch_changes(&mut self, changes: &[RowChange]) -> Result<()> {
        self.predicts_locks = changes.len() == 1
            && self.unique_mode == KeyMode::Insert
            && self.txn.locker().predicts_locks()
            && self.ctx.allows(FastPath::PredictedLocks);
        if changes.len() > 1 {
            let rows = changes.iter().map(|change| (change.new.as_slice(), Some(change.old.as_slice())));
            Box::pin(self.prefetch_parents(rows.collect())).await?;
            let mut keys = Vec::new();
            let mut before = Vec::new();
            let mut after = Vec::new();
            let may_have_new_keys = |change: &&RowChange| {
                let is_changed =
                    |index: &IndexInfo| index.unique && !has_same_values(index, &change.old, &change.new);
                self.router.is_some() || self.table.indexes.iter().any(|index| is_changed(index))
            };
            for change in
                changes.iter().filter(may_have_new_keys).filter(|change| self.physical(&change.new).is_ok())
            {
                before.clear();
                self.push_keys(&change.old, &change.old_handle, true, &mut before)?;
                self.push_keys(&change.new, &change.new_handle, true, &mut after)?;
                before.sort_unstable();
                keys.extend(after.drain(..).filter(|key| before.binary_search(key).is_err()));
            }
            Box::pin(self.locks.prefetch(keys, KeyMode::Insert)).await?;
            let changed_in = |index: &IndexInfo| {
                let changed = changes.iter().filter(|change| {
                    change.old_handle != change.new_handle
                        || !has_same_values(index, &change.old, &change.new)
                });
                changed.map(|change| change.old_handle.clone()).collect()
            };
            self.prefetch_locators(changed_in).await?;
        }
        Ok(())
    }

    /// Undoes the writes of a row that IGNORE skips, which began at `savepoint`. The locks that only those
    /// writes needed are released at the end of the chunk.
    pub fn undo_row(&mut self, savepoint: Savepoint) {
        self.references.discard_changes();
        self.has_undone_rows |= self.txn.savepoint() != savepoint;
        self.txn.rollback_to(savepoint);
    }

    /// Ends a chunk of rows: releases the locks that were taken in advance but not needed, locks the written
    /// keys, and moves the AUTO_INCREMENT counter past updated values. It must be called after the last
    /// write.
    ///
    /// # Errors
    ///
    /// Fails on a lock wait timeout, a deadlock or a storage error.
    pub async fn finish(&mut self) -> Result<()> {
        self.locks.release_unused().await?;
        if std::mem::take(&mut self.has_undone_rows) {
            Box::pin(self.txn.locker().release_undone_locks()).await?;
        }
        if self.postpones_entry_locks {
            let table = self.table;
            self.locks.lock_writes_or_postpone(&move |key| is_dependent_entry(table, key)).await?;
        } else {
            self.locks.lock_writes().await?;
        }
        match std::mem::take(&mut self.updated_id_max) {
            0 => Ok(()),
            id => Box::pin(auto_id::rebase(self.ctx.server_catalog()?, None, self.table, id)).await,
        }
    }

    /// Ends a chunk whose writes had this result. After a failure, the rows before the failed one still wait
    /// for their locks first, as they would have in InnoDB.
    ///
    /// # Errors
    ///
    /// Returns the error of [`TableWriter::finish`], or else that of `result`.
    pub async fn finish_with<T>(&mut self, result: Result<T>) -> Result<T> {
        if result.is_err() {
            self.references.discard_changes();
        }
        match &result {
            Err(error) if !is_row_error(error) => self.locks.release_unused().await.unwrap_or_default(),
            _ => self.finish().await?,
        }
        result
    }

    fn handle_of_entry(&self, key: &Bytes, value: &[u8]) -> Result<Option<Handle>> {
        let id = decode_index_id(key);
        let Some(index) = self.table.indexes.iter().find(|i| Some(i.id.0) == id) else { return Ok(None) };
        index_kind::handle_of_entry(self.table, index, key, value).map(Some)
    }

    /// Locks the unique keys of a row in order, up to the first that belongs to another row, and returns
    /// that.
    ///
    /// # Errors
    ///
    /// Fails if the row has no writable partition, a key cannot be locked, or an index entry cannot be
    /// encoded or decoded.
    pub(crate) async fn conflict(
        &mut self,
        row: &[Datum],
        handle: &Handle,
        mode: KeyMode,
    ) -> Result<Option<UniqueConflict<'a>>> {
        let table = self.physical(row)?;
        if self.has_clustered_key() && self.locks.lock(&row::row_key(table.id, handle), mode).await?.is_some()
        {
            return Ok(self.table.primary().map(|index| UniqueConflict {
                index,
                handle: handle.clone(),
                entry_key: None,
            }));
        }
        for index in &self.table.indexes {
            if table.is_clustered(index) || !index.unique || !index.state.is_writable() {
                continue;
            }
            for entry in index_kind::entries(table, index, row, handle)? {
                if entry.distinct
                    && let Some(value) = self.locks.lock(&entry.key, mode).await?
                {
                    let owner = index_kind::handle_of_entry(self.table, index, &entry.key, &value)?;
                    if owner != *handle {
                        if index.state.is_transitional() {
                            return Err(self.duplicate_error(index, row));
                        }
                        let mut keys = Vec::new();
                        self.push_keys(row, handle, true, &mut keys)?;
                        keys.iter().for_each(|key| self.locks.abandon(key));
                        return Ok(Some(UniqueConflict { index, handle: owner, entry_key: Some(entry.key) }));
                    }
                }
            }
        }
        Ok(None)
    }

    /// Locks and returns the existing row with which `row` conflicts.
    ///
    /// # Errors
    ///
    /// Returns `LockLost` if the row has lost its index entry because the lock on that entry was lost. Also
    /// fails if the row is missing for another reason, or as [`TableWriter::get_row`] does.
    pub(crate) async fn conflicting_row(
        &mut self,
        conflict: &UniqueConflict<'_>,
        row: &[Datum],
    ) -> Result<Row> {
        let old = self.get_row(&conflict.handle, row).await?;
        if let Some(key) = &conflict.entry_key {
            let mut has_entry = false;
            if let Some(old) = &old {
                for entry in index_kind::entries(self.physical(row)?, conflict.index, old, &conflict.handle)?
                {
                    has_entry |= entry.key == *key;
                }
            }
            if !has_entry {
                Box::pin(self.txn.locker().validate_lock(key.clone())).await?;
            }
        }
        old.ok_or_else(|| Error::internal("an index entry has no row"))
    }

    /// Locks and returns the current row with this handle in the same partition as `sibling`.
    ///
    /// # Errors
    ///
    /// Fails if the row cannot be locked, read or decoded.
    pub async fn get_row(&mut self, handle: &Handle, sibling: &[Datum]) -> Result<Option<Row>> {
        let key = row::row_key(self.physical(sibling)?.id, handle);
        match self.locks.lock(&key, KeyMode::Overwrite).await? {
            Some(value) => row::decode_row(self.eval, self.table, handle, &value).map(Some),
            None => Ok(None),
        }
    }

    /// Returns the current version of a row that the statement has locked and read as `row`, and may have
    /// changed since.
    ///
    /// # Errors
    ///
    /// Fails if the row cannot be decoded.
    pub fn current_row(&self, row: &[Datum], handle: &Handle) -> Result<Option<Row>> {
        match self.txn.buffered_write(&row::row_key(self.physical(row)?.id, handle)) {
            Some(Some(value)) => row::decode_row(self.eval, self.table, handle, &value).map(Some),
            Some(None) => Ok(None),
            None => Ok(Some(row.to_vec())),
        }
    }

    /// Inserts a row and its index entries.
    ///
    /// # Errors
    ///
    /// Returns `CheckViolated`, `NoReferencedRow` if a parent row is missing, or `DupEntry` if a unique key
    /// is known to exist. Also fails if a lock cannot be acquired.
    pub async fn insert(&mut self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.check_new_row(row).await?;
        self.add_record(row, handle).await
    }

    /// Checks the constraints of a row to insert, apart from its unique keys, and locks its parents.
    ///
    /// # Errors
    ///
    /// Fails as [`TableWriter::insert`] does, but never with `DupEntry`.
    pub async fn check_new_row(&mut self, row: &[Datum]) -> Result<()> {
        self.validate(row)?;
        if self.references.has_parents() {
            Box::pin(self.check_parents(row, None)).await?;
        }
        Ok(())
    }

    /// Checks a row against the table's NOT NULL and CHECK constraints.
    ///
    /// # Errors
    ///
    /// Returns `BadNull` or `CheckViolated` if a constraint is violated.
    pub fn validate(&self, row: &[Datum]) -> Result<()> {
        let checks = self.ctx.row_rules(self.table.id).map_or(&[][..], |rules| &rules.checks[..]);
        rutile_schema::table::constraint::validate_row(self.eval, self.table, checks, row)
    }

    /// Writes a new row and its index entries.
    async fn add_record(&mut self, row: &[Datum], handle: &Handle) -> Result<()> {
        let table = self.physical(row)?;
        let key = row::row_key(table.id, handle);
        let value = row::encode_row(self.table, row)?;
        match self.table.primary().filter(|primary| table.is_clustered(primary)) {
            Some(primary) => self.put_entry(primary, IndexEntry { key, value, distinct: true }, row).await?,
            // A hidden row ID is new. It is checked all the same, so that a wrong counter cannot overwrite a
            // row.
            None => self.txn.insert(key, value)?,
        }
        for index in &self.table.indexes {
            if table.is_clustered(index) || !index.state.is_writable() {
                continue;
            }
            if index.kind.is_vector() {
                Box::pin(self.add_vector(index, row, handle)).await?;
                continue;
            }
            for entry in index_kind::entries(table, index, row, handle)? {
                self.put_entry(index, entry, row).await?;
            }
            self.spill_entries(index).await?;
        }
        self.effects.record_row_change(self.table.id, 1);
        if self.router.is_some() {
            let (changed_rows, _) = self.eval.stage.rows();
            partition_use::note(self.table, table.id, changed_rows as usize, self.eval);
        }
        self.count_change(|io| io.inserts += 1);
        Ok(())
    }

    /// Counts a changed row for the process list and the table's counters.
    fn count_change(&self, count: impl FnOnce(&mut TableIo)) {
        self.eval.stage.add_changed(1);
        self.eval.stage.count_io(IoTarget { table: self.table.id.0, index: None }, count);
    }

    /// Writes a key of `row` in `index`, after checking that it is free if it must be unique.
    async fn put_entry(&mut self, index: &IndexInfo, entry: IndexEntry, row: &[Datum]) -> Result<()> {
        if !entry.distinct {
            self.locks.prepare_to_put(&entry.key).await?;
            return self.write_entry(index, entry.key, Some(entry.value));
        }
        if self.is_checked_at_commit() || self.locks.lock(&entry.key, self.unique_mode).await?.is_none() {
            match self.txn.insert(entry.key, entry.value) {
                Err(rutile_client::Error::AlreadyExists { .. }) => {}
                result => return Ok(result?),
            }
        }
        self.locks.prepare_to_reject().await?;
        Err(self.duplicate_error(index, row))
    }

    fn duplicate_error(&self, index: &IndexInfo, row: &[Datum]) -> Error {
        violation_of(index.state, index::duplicate_entry_error(self.eval, self.table, index, row))
    }

    /// Writes or deletes an index entry that belongs to a row which is written too.
    fn write_entry(&self, index: &IndexInfo, key: Bytes, value: Option<Bytes>) -> Result<()> {
        Ok(match value {
            // Only a backfill writes entries without their rows.
            value if index.state.is_public() => self.txn.write_dependent(key, value),
            Some(value) => self.txn.put(key, value),
            None => self.txn.delete(key),
        }?)
    }

    /// Deletes a row and its index entries. Referential actions are queued and applied later.
    ///
    /// # Errors
    ///
    /// Fails if the row has no writable partition or the transaction rejects the write, or if the row's entry
    /// in a vector index cannot be locked.
    pub async fn delete(&mut self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.remove_record(row, handle).await?;
        self.references.record_change(row, None);
        Ok(())
    }

    async fn remove_record(&mut self, row: &[Datum], handle: &Handle) -> Result<()> {
        let table = self.physical(row)?;
        for index in self.entry_indexes() {
            if index.kind.is_vector() {
                Box::pin(self.remove_vector(index, handle)).await?;
                continue;
            }
            for (key, _) in index_kind::entry_keys(table, index, row, handle)? {
                self.write_entry(index, key, None)?;
            }
            self.spill_entries(index).await?;
        }
        self.effects.record_row_change(self.table.id, -1);
        self.count_change(|io| io.deletes += 1);
        Ok(self.txn.overwrite(row::row_key(table.id, handle), None)?)
    }

    /// Updates a row, possibly changing its primary key. Only index entries that change are written.
    /// Referential actions are applied first if possible, and are otherwise queued.
    ///
    /// # Errors
    ///
    /// Returns `DupEntry`, `NoReferencedRow` or `CheckViolated` if the new row violates a constraint.
    pub async fn update(&mut self, change: &RowChange) -> Result<()> {
        let RowChange { old, old_handle, new, new_handle, stored_row } = change;
        let stored_row = stored_row.as_deref().filter(|_| !self.copied_columns.is_empty());
        self.validate(new)?;
        if self.predicts_locks {
            Box::pin(self.lock_for_update((old, old_handle), (new, new_handle))).await?;
        }
        let changed_id = self.table.auto_column().filter(|(offset, _)| old[*offset] != new[*offset]);
        let new_id = changed_id.map(|(offset, column)| auto_id::to_counter(&new[offset], column));
        // Only a row that is stored may raise the counter.
        self.may_check_at_commit &= new_id.is_none();
        // Check before writing, so that the updated row does not count as its own parent.
        if self.references.has_parents() {
            Box::pin(self.check_parents(new, Some(old))).await?;
        }
        self.references.record_change(old, Some(new));
        self.apply_actions_before_write().await?;
        if old_handle == new_handle && !self.changes_partition(old, new)? {
            self.update_in_place(old, new, new_handle, stored_row).await?;
        } else {
            assert!(stored_row.is_none(), "a row with placeholders is moved");
            // A duplicate primary key is detected before any index is touched.
            if let Some(duplicate) = self.lock_new_handle(new, new_handle).await? {
                return Err(duplicate);
            }
            self.remove_record(old, old_handle).await?;
            Box::pin(self.add_record(new, new_handle)).await?;
        }
        self.updated_id_max = self.updated_id_max.max(new_id.unwrap_or(0));
        Ok(())
    }

    /// Locks the primary key that a row is about to get. Returns the duplicate entry error if another row has
    /// it.
    ///
    /// # Errors
    ///
    /// Fails if the row has no writable partition or the key cannot be locked.
    pub(crate) async fn lock_new_handle(&mut self, row: &[Datum], handle: &Handle) -> Result<Option<Error>> {
        let primary =
            self.table.primary().filter(|_| self.has_clustered_key() && !self.is_checked_at_commit());
        let Some(primary) = primary else { return Ok(None) };
        let key = row::row_key(self.physical(row)?.id, handle);
        let exists = self.locks.lock(&key, self.unique_mode).await?.is_some();
        Ok(exists.then(|| index::duplicate_entry_error(self.eval, self.table, primary, row)))
    }

    async fn update_in_place(
        &mut self,
        old: &[Datum],
        new: &[Datum],
        handle: &Handle,
        stored_row: Option<&[u8]>,
    ) -> Result<()> {
        let table = self.physical(new)?;
        for index in &self.table.indexes {
            if table.is_clustered(index) || !index.state.is_deletable() {
                continue;
            }
            if index.state.is_public()
                && has_same_values(index, old, new)
                && !self.restore_data_changed(index, old, new)
            {
                continue;
            }
            if index.kind.is_vector() {
                Box::pin(self.remove_vector(index, handle)).await?;
                if index.state.is_writable() {
                    Box::pin(self.add_vector(index, new, handle)).await?;
                }
                continue;
            }
            if !index.is_ordered() {
                Box::pin(self.update_entries(index, old, new, handle)).await?;
                continue;
            }
            let old_key = index_kind::entry_keys(table, index, old, handle)?.next();
            let Some(((old_key, _), entry)) =
                old_key.zip(index_kind::entries(table, index, new, handle)?.next())
            else {
                return Err(Error::internal("a row has no entry in an ordered index"));
            };
            let moved = old_key != entry.key;
            let is_outdated = moved || self.restore_data_changed(index, old, new);
            // Delete an entry that cannot be updated; otherwise the backfill would mistake it for another
            // row's entry.
            if moved || is_outdated && !index.state.is_writable() {
                self.write_entry(index, old_key, None)?;
            }
            if !index.state.is_writable() {
                continue;
            }
            if moved {
                self.put_entry(index, entry, new).await?;
            } else if is_outdated || !index.state.is_public() {
                self.write_entry(index, entry.key, Some(entry.value))?;
            }
        }
        self.effects.record_row_change(self.table.id, 0);
        self.count_change(|io| io.updates += 1);
        let value = match stored_row {
            Some(stored) => row::encode_updated_row(self.table, new, stored, self.copied_columns)?,
            None => row::encode_row(self.table, new)?,
        };
        Ok(self.txn.overwrite(row::row_key(table.id, handle), Some(value))?)
    }

    /// Updates a row's entries in an index in which it may have any number of them.
    async fn update_entries(
        &mut self,
        index: &IndexInfo,
        old: &[Datum],
        new: &[Datum],
        handle: &Handle,
    ) -> Result<()> {
        let table = self.physical(new)?;
        let mut stale: BTreeMap<Bytes, Bytes> =
            index_kind::entries(table, index, old, handle)?.map(|entry| (entry.key, entry.value)).collect();
        let mut added = Vec::new();
        for entry in index_kind::entries(table, index, new, handle)? {
            match stale.remove(&entry.key) {
                None => added.push(entry),
                Some(value) if value == entry.value => {}
                Some(_) => {
                    self.write_entry(index, entry.key, index.state.is_writable().then_some(entry.value))?
                }
            }
        }
        for key in stale.into_keys() {
            self.write_entry(index, key, None)?;
        }
        if index.state.is_writable() {
            for entry in added {
                self.put_entry(index, entry, new).await?;
            }
        }
        self.spill_entries(index).await
    }

    /// Checks for cancellation and lets the transaction spill after a row's entries were written. Unless the
    /// index is ordered, a row can have thousands of them, so doing that between chunks is not enough.
    async fn spill_entries(&self, index: &IndexInfo) -> Result<()> {
        if index.is_ordered() {
            return Ok(());
        }
        self.ctx.check_cancelled()?;
        Box::pin(self.ctx.spill_writes()).await
    }

    /// Returns whether the restore data of an entry changes, which can happen without its key changing (`'a'`
    /// to `'A'`).
    fn restore_data_changed(&self, index: &IndexInfo, old: &[Datum], new: &[Datum]) -> bool {
        index::restored_parts(self.table, index).any(|p| !old[p.offset].is_identical(&new[p.offset]))
    }

    /// Makes the writer check for duplicates from now on. The check cannot be deferred to commit when rows
    /// swap keys or a duplicate is not an error.
    pub fn disable_lazy_check(&mut self) {
        self.may_check_at_commit = false;
    }

    /// Returns whether duplicate detection is left to the store at commit.
    fn is_checked_at_commit(&self) -> bool {
        self.may_check_at_commit
            && (self.ctx.txn.is_first_attempt() || self.txn.locker().defers_write_locks())
    }
}

/// Returns the error for a violation of a constraint that is in `state`.
///
/// A constraint that is still being added may be rolled back, so it may fail a statement but must not change
/// what the statement writes. Its error has the usual number and text, but is of a kind that IGNORE does not
/// handle.
fn violation_of(state: SchemaState, error: Error) -> Error {
    if !state.is_transitional() {
        return error;
    }
    Error::Relayed { code: error.code(), state: error.sql_state().to_owned(), message: error.to_string() }
}

/// Returns whether an error is caused by the row that is being written, rather than by a lock or a resource.
pub(crate) fn is_row_error(error: &Error) -> bool {
    !matches!(
        error,
        Error::LockNowait
            | Error::LockWaitTimeout
            | Error::Deadlock
            | Error::LockLost
            | Error::WriteConflict { .. }
            | Error::QueryInterrupted
            | Error::MemoryQuotaExceeded
            | Error::RecordFileFull { .. }
            | Error::TableChanging
            | Error::RegionUnavailable { .. }
            | Error::PdUnavailable { .. }
            | Error::DiskFull { .. }
    )
}

/// Returns whether two versions of a row are [identical](Datum::is_identical) in all columns.
pub(crate) fn is_unchanged(old: &[Datum], new: &[Datum]) -> bool {
    old.len() == new.len() && old.iter().zip(new).all(|(old, new)| old.is_identical(new))
}

/// Returns whether two versions of a row have identical values in the columns of an index.
fn has_same_values(index: &IndexInfo, old: &[Datum], new: &[Datum]) -> bool {
    index.columns.iter().all(|part| old[part.offset].is_identical(&new[part.offset]))
}

fn is_index_key(key: &[u8]) -> bool {
    key.get(PREFIX_LEN - 2..PREFIX_LEN) == Some(&INDEX_PREFIX_SEP[..])
}

/// Returns whether `key` is an index entry of `table` that is only written together with its row.
fn is_dependent_entry(table: &TableInfo, key: &[u8]) -> bool {
    let id = decode_index_id(key);
    table
        .indexes
        .iter()
        .any(|index| Some(index.id.0) == id && index.state.is_public() && !index.kind.is_vector())
}

/// Returns the ID of the index that a key belongs to, or `None` for a row key.
pub(crate) fn decode_index_id(key: &[u8]) -> Option<i64> {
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
        None => match client.snapshot(rutile_proto::ids::Timestamp::MAX).get(key).await? {
            Some(value) => value,
            None => return Ok(None),
        },
    };
    let (index, row) = if key.get(PREFIX_LEN - 2..PREFIX_LEN) == Some(&RECORD_PREFIX_SEP[..]) {
        if table.handle == HandleKind::Hidden {
            return Ok(Some(Error::internal(format!(
                "a new row ID of table {} is already in use",
                table.name
            ))));
        }
        let handle = row::handle_of_row_key(table, key)?;
        (table.primary(), row::decode_row(eval, table, &handle, &value)?)
    } else {
        let index = table.indexes.iter().find(|i| Some(i.id.0) == decode_index_id(key));
        let Some(index) = index else { return Ok(None) };
        if !index.is_ordered() {
            // The entry holds one array element; the message needs the whole array from the row.
            let handle = index_kind::handle_of_entry(table, index, key, &value)?;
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
