//! Inserts, changes and deletes rows together with their index entries, and keeps unique keys unique.
//!
//! Who finds a duplicate depends on the transaction:
//!
//! | transaction | found by | reported |
//! |---|---|---|
//! | one statement, optimistic | the store, when the key is prewritten (`insert` flag) | at commit, see [`duplicate_of_key`] |
//! | pessimistic | locking the keys with a check of their existence | at the statement |
//! | several statements, optimistic | reading the keys at the start timestamp | at the statement |
//!
//! Entries of other indexes are written blindly: whoever changes them holds the row's key. Writes respect schema states: an
//! index or column in delete-only state loses entries and gains none.

pub(crate) mod cascade;

use std::collections::HashMap;

use bytes::Bytes;
use rutile_client::{Client, LockOptions, LockWait, Transaction, TxnMode};
use rutile_expr::EvalContext;
use rutile_expr::types::Datum;
use rutile_proto::codec;

use self::cascade::{References, RowChange};
use rutile_catalog::model::partition::router::Router;
use rutile_catalog::model::{Access, HandleKind, IndexInfo, InfoSchema, TableId, TableInfo};
use rutile_catalog::table::array_key::Seen;
use rutile_catalog::table::auto_id;
use rutile_catalog::table::index;
use rutile_catalog::table::index::Entry;
use rutile_catalog::table::row;
use rutile_catalog::table::row::Row;
use rutile_catalog::table::row::{Handle, INDEX_MARK, PREFIX_LEN, ROW_MARK, TABLE_PREFIX};
use rutile_error::{Error, Result};
use rutile_planner::context::{Effects, StatementContext, StatementTxn};

/// Writes to one table within one statement.
pub struct TableWriter<'a> {
    pub(crate) ctx: &'a StatementContext,
    pub(crate) table: &'a TableInfo,
    pub(crate) eval: &'a EvalContext,
    pub(crate) txn: &'a Transaction,
    effects: &'a Effects,
    found: Found,
    /// Foreign keys to heed, and what they have yet to do.
    pub(crate) references: References<'a>,
    /// Of a table with partitions: where its rows belong.
    router: Option<&'a Router>,
    /// The partitions that the statement is about.
    named: Option<&'a [usize]>,
    lock_wait_ms: u64,
    /// The store finds duplicates at commit.
    checked_at_commit: bool,
}

/// Which of a row's unique keys is taken, and by which row.
#[derive(Debug, Clone)]
pub struct Conflict<'a> {
    /// The index; of the primary key when the row key itself is taken.
    pub index: &'a IndexInfo,
    /// The row that has it.
    pub handle: Handle,
}

/// What the store is known to have under keys: values of keys that were locked or read, `None` for missing ones.
#[derive(Default)]
struct Found {
    values: HashMap<Bytes, Option<Bytes>>,
}

impl<'a> TableWriter<'a> {
    /// A writer within the statement's transaction, judging values under `eval`.
    pub async fn new(ctx: &'a StatementContext, eval: &'a EvalContext, table: &'a TableInfo) -> Result<Self> {
        if table.access(ctx.locks) != Access::All {
            return Err(Error::TableChanging);
        }
        let txn = ctx.txn.transaction_for(table.id).await?;
        Ok(TableWriter {
            ctx,
            table,
            eval,
            txn,
            effects: &ctx.effects,
            found: Found::default(),
            references: References::of(table, ctx)?,
            router: ctx.rules_of(table.id).and_then(|rules| rules.router.as_deref()),
            named: None,
            lock_wait_ms: ctx.settings.lock_wait_timeout_ms,
            checked_at_commit: is_checked_at_commit(&ctx.txn),
        })
    }

    /// Lets rows be written to these partitions only.
    #[must_use]
    pub fn within(self, named: Option<&'a [usize]>) -> Self {
        TableWriter { named, ..self }
    }

    /// The table that a row's keys are made for: its partition, if the table has any.
    pub(crate) fn physical(&self, row: &[Datum]) -> Result<&'a TableInfo> {
        let (Some(router), Some(partitioning)) = (self.router, &self.table.partitioning) else {
            return Ok(self.table);
        };
        let place = router.place_of(self.eval, self.table, row)?;
        if self.named.is_some_and(|named| !named.contains(&place)) {
            return Err(Error::RowOutsidePartitions);
        }
        Ok(self.table.physical(partitioning.at(place)))
    }

    /// Whether there is a partition for a row, among those that the statement is about.
    pub fn check_partition(&self, row: &[Datum]) -> Result<()> {
        self.physical(row).map(drop)
    }

    /// Whether a change takes a row to another partition.
    pub fn moves(&self, old: &[Datum], new: &[Datum]) -> Result<bool> {
        Ok(self.router.is_some() && self.physical(old)?.id != self.physical(new)?.id)
    }

    /// The handle of a row that moves to another partition: a hidden row id may be taken there, as partitions change places with tables.
    pub async fn handle_after(&self, change: &RowChange) -> Result<Handle> {
        match self.table.handle {
            HandleKind::Hidden if self.moves(&change.old, &change.new)? => {
                Ok(Handle::of_i64(auto_id::next_row_id(&self.ctx.client, self.table.id).await?))
            }
            _ => Ok(change.new_handle.clone()),
        }
    }

    /// The table.
    pub fn table(&self) -> &'a TableInfo {
        self.table
    }

    /// What values are judged under.
    pub fn eval(&self) -> &'a EvalContext {
        self.eval
    }

    /// The unique keys of a row, the row's own first.
    fn unique_keys(&self, row: &[Datum], handle: &Handle) -> Result<Vec<Bytes>> {
        let mut keys = self.unique_entries(row, handle)?;
        if self.has_row_key() {
            keys.insert(0, row::row_key(self.physical(row)?.id, handle));
        }
        Ok(keys)
    }

    /// The keys of a row's entries in unique indexes.
    pub fn unique_entries(&self, row: &[Datum], handle: &Handle) -> Result<Vec<Bytes>> {
        let (table, mut keys) = (self.physical(row)?, Vec::new());
        for index in self.entry_indexes().filter(|i| i.unique && i.state.is_writable()) {
            for row in Seen::of(table, index, row).rows() {
                let (key, distinct) = index::entry_key(self.eval, table, index, row, handle)?;
                if distinct {
                    keys.push(key);
                }
            }
        }
        Ok(keys)
    }

    /// Whether the row's key is a primary key that users choose.
    fn has_row_key(&self) -> bool {
        self.table.primary().is_some_and(|p| self.table.is_clustered(p))
    }

    /// Indexes with entries of their own that writes must look after.
    fn entry_indexes(&self) -> impl Iterator<Item = &'a IndexInfo> + use<'a> {
        let table = self.table;
        table.indexes.iter().map(|i| &**i).filter(|i| !table.is_clustered(i) && i.state.is_deletable())
    }

    /// Makes sure that duplicates among these rows' unique keys will be found: locks or reads the keys, unless the store
    /// checks at commit. `values`: also learn who has taken them (for IGNORE, REPLACE, ON DUPLICATE KEY UPDATE).
    pub async fn prepare(&mut self, rows: &[(Row, Handle)], values: bool) -> Result<()> {
        self.prepare_keys(rows, values).await?;
        self.find_parents(rows.iter().map(|(row, _)| row)).await
    }

    async fn prepare_keys(&mut self, rows: &[(Row, Handle)], values: bool) -> Result<()> {
        if self.checked_at_commit && !values {
            return Ok(());
        }
        let mut keys = Vec::with_capacity(rows.len());
        for (row, handle) in rows {
            keys.extend(self.unique_keys(row, handle)?);
        }
        self.learn(keys.clone(), values).await?;
        if !values {
            return Ok(());
        }
        // The rows behind taken index entries will be read or changed.
        let mut behind = Vec::new();
        for key in &keys {
            if is_index_key(key)
                && let Some(value) = self.current(key)
                && let Some(handle) = self.handle_behind(key, &value)?
            {
                behind.push(row::row_key(row::table_of_key(key), &handle));
            }
        }
        self.learn(behind, true).await
    }

    /// Locks (pessimistic) or reads keys that are not known yet.
    pub(crate) async fn learn(&mut self, mut keys: Vec<Bytes>, values: bool) -> Result<()> {
        keys.retain(|key| !self.found.values.contains_key(key));
        keys.sort_unstable();
        keys.dedup();
        if keys.is_empty() {
            return Ok(());
        }
        if self.txn.mode() == TxnMode::Pessimistic {
            let options = LockOptions {
                wait: LockWait::TimeoutMs(self.lock_wait_ms),
                return_values: values,
                check_existence: true,
                refresh_on_conflict: true,
                shared: false,
                only_existing: false,
            };
            let locked = self.txn.lock_keys(keys.clone(), options).await?;
            if values {
                let stored = |(key, locked): (Bytes, rutile_client::LockedValue)| (key, locked.value);
                self.found.values.extend(keys.into_iter().zip(locked).map(stored));
            }
            return Ok(());
        }
        let mut stored = self.txn.batch_get(keys.clone()).await?;
        self.found.values.extend(keys.into_iter().map(|key| {
            let value = stored.remove(&key);
            (key, value)
        }));
        Ok(())
    }

    /// What is under a key now: own writes first, then what was learnt.
    fn current(&self, key: &Bytes) -> Option<Bytes> {
        match self.txn.own_write(key) {
            Some(own) => own,
            None => self.found.values.get(key).cloned().flatten(),
        }
    }

    fn handle_behind(&self, key: &Bytes, value: &[u8]) -> Result<Option<Handle>> {
        let id = index_id_of(key);
        let Some(index) = self.table.indexes.iter().find(|i| Some(i.id.0) == id) else { return Ok(None) };
        index::handle_of_entry(self.table, index, key, value).map(Some)
    }

    /// The first unique key of a row that another row has; only what [`TableWriter::prepare`] learnt with values.
    pub fn conflict(&self, row: &[Datum], handle: &Handle) -> Result<Option<Conflict<'a>>> {
        let table = self.physical(row)?;
        if self.has_row_key() && self.current(&row::row_key(table.id, handle)).is_some() {
            return Ok(self.table.primary().map(|index| Conflict { index, handle: handle.clone() }));
        }
        self.index_conflict(row, handle)
    }

    /// As [`TableWriter::conflict`], leaving the row's own key out and entries that already belong to `handle`.
    fn index_conflict(&self, row: &[Datum], handle: &Handle) -> Result<Option<Conflict<'a>>> {
        let table = self.physical(row)?;
        for index in self.entry_indexes().filter(|i| i.unique && i.state.is_writable()) {
            for row in Seen::of(table, index, row).rows() {
                let (key, distinct) = index::entry_key(self.eval, table, index, row, handle)?;
                let Some(value) = self.current(&key).filter(|_| distinct) else { continue };
                let owner = index::handle_of_entry(self.table, index, &key, &value)?;
                if owner != *handle {
                    return Ok(Some(Conflict { index, handle: owner }));
                }
            }
        }
        Ok(None)
    }

    /// The row with this handle, which [`TableWriter::prepare`] has learnt or this transaction has written. It is in the same partition as
    /// `beside`.
    pub async fn row_of(&mut self, handle: &Handle, beside: &[Datum]) -> Result<Option<Row>> {
        let key = row::row_key(self.physical(beside)?.id, handle);
        if self.txn.own_write(&key).is_none() {
            self.learn(vec![key.clone()], true).await?;
        }
        match self.current(&key) {
            Some(value) => row::decode_row(self.eval, self.table, handle, &value).map(Some),
            None => Ok(None),
        }
    }

    /// Inserts a row. `DupEntry` if a unique key is taken, as far as that is known now; `NoReferencedRow` if a parent is missing.
    pub fn insert(&self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.place(row, handle)?;
        self.check_parents(row, None)
    }

    /// Whether a row meets the table's CHECK constraints.
    pub fn check_conditions(&self, row: &[Datum]) -> Result<()> {
        match self.ctx.rules_of(self.table.id) {
            Some(rules) => rutile_catalog::table::constraint::check_conditions(self.eval, &rules.checks, row),
            None => Ok(()),
        }
    }

    /// Writes a new row and its entries.
    fn place(&self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.check_conditions(row)?;
        let table = self.physical(row)?;
        let key = row::row_key(table.id, handle);
        let value = row::encode_row(self.eval, self.table, row)?;
        if self.has_row_key() {
            let primary = self.table.primary();
            self.put_unique(key, value, || match primary {
                Some(index) => index::duplicate(self.table, index, row),
                None => Error::internal("a clustered table has no primary key"),
            })?;
        } else {
            self.txn.put(key, value)?;
        }
        for index in self.entry_indexes().filter(|i| i.state.is_writable()) {
            for seen in Seen::of(table, index, row).rows() {
                let entry = index::entry(self.eval, table, index, seen, handle)?;
                self.put_entry(index, entry, row)?;
            }
        }
        self.effects.changed_row(self.table.id, 1);
        Ok(())
    }

    fn put_entry(&self, index: &IndexInfo, entry: Entry, row: &[Datum]) -> Result<()> {
        match entry.distinct {
            true => self.put_unique(entry.key, entry.value, || index::duplicate(self.table, index, row)),
            false => Ok(self.txn.put(entry.key, entry.value)?),
        }
    }

    /// Writes a key that no other row may have.
    fn put_unique(&self, key: Bytes, value: Bytes, duplicate: impl FnOnce() -> Error) -> Result<()> {
        if self.found.values.get(&key).is_some_and(Option::is_some) {
            // Taken in the store, unless this transaction has deleted it.
            if self.txn.own_write(&key) != Some(None) {
                return Err(duplicate());
            }
        }
        match self.txn.insert(key, value) {
            Err(rutile_client::Error::AlreadyExists { .. }) => Err(duplicate()),
            result => Ok(result?),
        }
    }

    /// Deletes a row and its entries. What refers to it is looked after by [`TableWriter::settle`].
    pub fn delete(&mut self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.remove(row, handle)?;
        self.references.note(row, None);
        Ok(())
    }

    fn remove(&self, row: &[Datum], handle: &Handle) -> Result<()> {
        let table = self.physical(row)?;
        for index in self.entry_indexes() {
            for row in Seen::of(table, index, row).rows() {
                let (key, _) = index::entry_key(self.eval, table, index, row, handle)?;
                self.txn.delete(key)?;
            }
        }
        self.effects.changed_row(self.table.id, -1);
        Ok(self.txn.delete(row::row_key(table.id, handle))?)
    }

    /// Replaces a row by another version of it, which may have another primary key. Only entries that change are touched. What refers to
    /// it is looked after by [`TableWriter::settle`].
    pub fn update(
        &mut self,
        old: &[Datum],
        old_handle: &Handle,
        new: &[Datum],
        new_handle: &Handle,
    ) -> Result<()> {
        // Before it is written: a changed row is no parent of itself.
        self.check_parents(new, Some(old))?;
        if old_handle == new_handle && !self.moves(old, new)? {
            self.rewrite(old, new, new_handle)?;
        } else {
            self.remove(old, old_handle)?;
            self.place(new, new_handle)?;
        }
        self.references.note(old, Some(new));
        Ok(())
    }

    fn rewrite(&self, old: &[Datum], new: &[Datum], handle: &Handle) -> Result<()> {
        self.check_conditions(new)?;
        let table = self.physical(new)?;
        for index in self.entry_indexes() {
            if index.is_multi_valued() {
                self.rewrite_elements(index, old, new, handle)?;
                continue;
            }
            let (old_key, _) = index::entry_key(self.eval, table, index, old, handle)?;
            let entry = index::entry(self.eval, table, index, new, handle)?;
            let moved = old_key != entry.key;
            let is_outdated = moved || self.is_restored_changed(index, old, new);
            // What cannot be brought up to date goes: the fill would take it for another row's.
            if moved || is_outdated && !index.state.is_writable() {
                self.txn.delete(old_key)?;
            }
            if !index.state.is_writable() {
                continue;
            }
            if moved && entry.distinct {
                self.put_unique(entry.key, entry.value, || index::duplicate(self.table, index, new))?;
            } else if is_outdated || !index.state.is_public() {
                self.txn.put(entry.key, entry.value)?;
            }
        }
        self.effects.changed_row(self.table.id, 0);
        Ok(self.txn.put(row::row_key(table.id, handle), row::encode_row(self.eval, self.table, new)?)?)
    }

    /// The entries of a row in an index that has one for each element of an array.
    fn rewrite_elements(
        &self,
        index: &IndexInfo,
        old: &[Datum],
        new: &[Datum],
        handle: &Handle,
    ) -> Result<()> {
        let (table, mut left) = (self.physical(new)?, Vec::new());
        for row in Seen::of(table, index, old).rows() {
            left.push(index::entry_key(self.eval, table, index, row, handle)?.0);
        }
        let mut added = Vec::new();
        for row in Seen::of(table, index, new).rows() {
            let entry = index::entry(self.eval, table, index, row, handle)?;
            match left.iter().position(|key| *key == entry.key) {
                Some(place) => drop(left.swap_remove(place)),
                None => added.push(entry),
            }
        }
        for key in left {
            self.txn.delete(key)?;
        }
        if index.state.is_writable() {
            for entry in added {
                self.put_entry(index, entry, new)?;
            }
        }
        Ok(())
    }

    /// Whether an entry's key stays but the values that it keeps aside change (`'a'` to `'A'`).
    fn is_restored_changed(&self, index: &IndexInfo, old: &[Datum], new: &[Datum]) -> bool {
        index.columns.iter().any(|p| index::is_restored(self.table, p) && old[p.offset] != new[p.offset])
    }

    /// Whether an update gives the row a unique key that it did not have, and the keys that it gives up.
    pub fn unique_keys_moved(
        &self,
        old: &[Datum],
        old_handle: &Handle,
        new: &[Datum],
        new_handle: &Handle,
    ) -> Result<(bool, Vec<Bytes>)> {
        let mut before = self.unique_keys(old, old_handle)?;
        let after = self.unique_keys(new, new_handle)?;
        let takes = after.iter().any(|key| !before.contains(key));
        before.retain(|key| !after.contains(key));
        Ok((takes, before))
    }

    /// Locks unique keys that rows lose: who has locked one of them has locked its row, and is waited for here, not at the
    /// commit.
    pub async fn lock_given_up(&mut self, keys: Vec<Bytes>) -> Result<()> {
        match self.txn.mode() {
            TxnMode::Pessimistic => self.learn(keys, false).await,
            TxnMode::Optimistic => Ok(()),
        }
    }

    /// From here on duplicates are looked for by [`TableWriter::prepare`]: rows that trade keys with each other cannot
    /// wait for the commit.
    pub fn check_now(&mut self) {
        self.checked_at_commit = false;
    }
}

/// Whether the store alone finds duplicates: nobody asks before the commit.
fn is_checked_at_commit(txn: &StatementTxn) -> bool {
    !txn.is_pessimistic() && !txn.is_explicit()
}

fn is_index_key(key: &[u8]) -> bool {
    key.get(PREFIX_LEN - 2..PREFIX_LEN) == Some(&INDEX_MARK[..])
}

fn index_id_of(key: &[u8]) -> Option<i64> {
    is_index_key(key).then(|| codec::decode_i64(&mut key.get(PREFIX_LEN..)?).ok()).flatten()
}

/// The error of a commit that found `key` taken: names the entry as the transaction was to write it, or, where that is not
/// known any more, as the row that has it spells it.
pub async fn duplicate_of_key(
    schema: &InfoSchema,
    client: &Client,
    eval: &EvalContext,
    key: &Bytes,
    txn: Option<&Transaction>,
) -> Error {
    let unnamed = || Error::DupEntry { entry: hex::encode(key), key: "?".to_owned() };
    duplicate_in(schema, client, eval, key, txn).await.ok().flatten().unwrap_or_else(unnamed)
}

async fn duplicate_in(
    schema: &InfoSchema,
    client: &Client,
    eval: &EvalContext,
    key: &Bytes,
    txn: Option<&Transaction>,
) -> Result<Option<Error>> {
    let own = |key: &Bytes| txn.and_then(|txn| txn.own_write(key)).flatten();
    let Some(mut id) = key.strip_prefix(&[TABLE_PREFIX]) else { return Ok(None) };
    let Ok(id) = codec::decode_i64(&mut id) else { return Ok(None) };
    let Some(table) = schema.physical_table(TableId(id)) else { return Ok(None) };
    let value = match own(key) {
        Some(value) => value,
        None => match client.snapshot(rutile_client::Timestamp::MAX).get(key).await? {
            Some(value) => value,
            None => return Ok(None),
        },
    };
    let (index, row) = if key.get(PREFIX_LEN - 2..PREFIX_LEN) == Some(&ROW_MARK[..]) {
        let handle = row::handle_of_row_key(table, key)?;
        (table.primary(), row::decode_row(eval, table, &handle, &value)?)
    } else {
        let index = table.indexes.iter().find(|i| Some(i.id.0) == index_id_of(key));
        let Some(index) = index else { return Ok(None) };
        if index.is_multi_valued() {
            // The entry has one element, the row all.
            let handle = index::handle_of_entry(table, index, key, &value)?;
            if let Some(value) = own(&row::row_key(table.id, &handle)) {
                let row = row::decode_row(eval, table, &handle, &value)?;
                return Ok(Some(index::duplicate(table, index, &row)));
            }
        }
        let mut row = vec![Datum::Null; table.columns.len()];
        let values = index::values_of_entry(table, index, key, &value)?;
        for (part, value) in index.columns.iter().zip(values) {
            row[part.offset] =
                rutile_catalog::model::timestamp::from_storage(eval, value, &table.columns[part.offset].ty);
        }
        (Some(index), row)
    };
    Ok(index.map(|index| index::duplicate(table, index, &row)))
}
