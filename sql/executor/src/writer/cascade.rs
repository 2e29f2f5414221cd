//! Foreign key enforcement for writes: checks that parent rows exist, and applies referential actions
//! (RESTRICT, CASCADE, SET NULL) to child rows.

use std::collections::HashMap;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{KeyRange, KvPair, LockOptions, LockWait, ReadView, ScanOptions, TxnMode};
use rutile_expr::types::Datum;

use super::TableWriter;
use rutile_catalog::model::{HandleKind, ReferentialAction, TableInfo};
use rutile_catalog::table::constraint::{RowContext, generate};
use rutile_catalog::table::foreign_key::{
    ChildKey, Parent, ParentChange, ParentKey, database_name, missing_parent_error, referenced_parent_error,
};
use rutile_catalog::table::row::Row;
use rutile_catalog::table::{Handle, auto_id, index, row};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// Maximum depth of cascading changes.
const DEPTH_MAX: usize = 15;
/// Number of parent rows whose children are looked up concurrently.
const LOOKUP_CONCURRENCY: usize = 16;

/// The foreign key state of a table that is being written.
#[derive(Default)]
pub(crate) struct ForeignKeyState<'a> {
    parents: Vec<ParentKey<'a>>,
    children: Vec<ChildKey<'a>>,
    /// Whether each looked-up parent key exists, for keys that this transaction has not written.
    parent_exists: HashMap<Bytes, bool>,
    parent_changes: Vec<ParentChange>,
    /// The number of cascade levels that led to this writer.
    depth: usize,
}

/// An update of one row.
pub struct RowChange {
    pub old: Row,
    pub old_handle: Handle,
    pub new: Row,
    pub new_handle: Handle,
}

impl<'a> ForeignKeyState<'a> {
    pub(crate) fn new(table: &'a TableInfo, ctx: &'a StatementContext) -> Result<ForeignKeyState<'a>> {
        if !ctx.settings.foreign_key_checks {
            return Ok(ForeignKeyState::default());
        }
        let parents = table.foreign_keys.iter().map(|key| ParentKey::new(table, key, &ctx.schema));
        let children = ctx.schema.referrers(table.id).iter().map(|referrer| ChildKey::new(table, referrer));
        Ok(ForeignKeyState {
            parents: parents.collect(),
            children: children.collect::<Result<_>>()?,
            ..ForeignKeyState::default()
        })
    }

    /// Records that a row was updated or deleted, if that triggers a referential action.
    pub(crate) fn record_change(&mut self, old: &[Datum], new: Option<&[Datum]>) {
        if self.children.is_empty() {
            return;
        }
        let change =
            ParentChange { old: old.to_vec(), new: new.map(<[Datum]>::to_vec), deleted: new.is_none() };
        if self.children.iter().any(|child| child.action(&change).is_some()) {
            self.parent_changes.push(change);
        }
    }
}

impl TableWriter<'_> {
    /// Takes shared locks on the parents of rows that will be written, and records which of them exist.
    ///
    /// # Errors
    ///
    /// Fails if a parent key cannot be encoded or its lock cannot be acquired.
    pub async fn lock_parents<'r>(&mut self, rows: impl IntoIterator<Item = &'r Row>) -> Result<()> {
        let ForeignKeyState { parents, parent_exists, .. } = &mut self.references;
        if parents.is_empty() {
            return Ok(());
        }
        let mut keys = Vec::new();
        for row in rows {
            for parent in &*parents {
                if let Parent::Key(key) = parent.parent_of(self.eval, row)?
                    && !parent_exists.contains_key(&key)
                    && self.txn.buffered_write(&key).is_none()
                {
                    keys.push(key);
                }
            }
        }
        keys.sort_unstable();
        keys.dedup();
        if keys.is_empty() {
            return Ok(());
        }
        let options = LockOptions {
            wait: LockWait::TimeoutMs(self.ctx.settings.lock_wait_timeout_ms),
            check_existence: true,
            shared: true,
            ..LockOptions::default()
        };
        let locked = self.txn.lock_keys(keys.clone(), options).await?;
        parent_exists.extend(keys.into_iter().zip(locked).map(|(key, locked)| (key, locked.exists)));
        Ok(())
    }

    /// Checks that a row's parents exist, skipping references that are unchanged from `old`.
    /// [`TableWriter::lock_parents`] must have been called.
    pub(crate) fn check_parents(&self, row: &[Datum], old: Option<&[Datum]>) -> Result<()> {
        for parent in &self.references.parents {
            if old.is_some_and(|old| parent.has_same_parent(old, row)) {
                continue;
            }
            let exists = match parent.parent_of(self.eval, row)? {
                Parent::None => true,
                Parent::Missing => false,
                Parent::Key(key) => match self.txn.buffered_write(&key) {
                    Some(buffered) => buffered.is_some(),
                    None => self.references.parent_exists.get(&key) == Some(&true),
                },
            };
            if !exists {
                return Err(missing_parent_error(
                    &database_name(&self.ctx.schema, self.table),
                    self.table,
                    parent.key,
                ));
            }
        }
        Ok(())
    }

    /// Returns whether the table references itself. If so, referential actions must be applied after each
    /// row.
    pub fn is_self_referencing(&self) -> bool {
        self.references.children.iter().any(|child| child.referrer.table.id == self.table.id)
    }

    /// Returns whether any foreign key references this table.
    pub fn has_children(&self) -> bool {
        !self.references.children.is_empty()
    }

    /// Rereads rows that may have been changed since they were read, and omits those that were deleted.
    ///
    /// # Errors
    ///
    /// Fails if the rows cannot be locked, read or decoded.
    pub async fn reread_rows(&mut self, rows: Vec<(Row, Handle)>) -> Result<Vec<(Row, Handle)>> {
        let key = |(row, handle): &(Row, Handle)| Ok(row::row_key(self.physical(row)?.id, handle));
        let keys = rows.iter().map(key).collect::<Result<_>>()?;
        self.lock_or_read(keys, true).await?;
        let mut current = Vec::with_capacity(rows.len());
        for (row, handle) in rows {
            if let Some(row) = self.get_row(&handle, &row).await? {
                current.push((row, handle));
            }
        }
        Ok(current)
    }

    /// Records that `row` replaces the rows deleted since the last
    /// [`TableWriter::apply_referential_actions`].
    pub fn replaced_by(&mut self, row: &[Datum]) {
        self.references.parent_changes.iter_mut().for_each(|change| change.new = Some(row.to_vec()));
    }

    /// Applies the foreign keys' referential actions to the children of updated and deleted rows.
    ///
    /// # Errors
    ///
    /// Fails with `ParentRowIsReferenced` if a foreign key restricts the change, with `ForeignKeyTooDeep` if
    /// cascades nest too deeply, or if a child write fails.
    pub async fn apply_referential_actions(&mut self) -> Result<()> {
        let changes = std::mem::take(&mut self.references.parent_changes);
        if changes.is_empty() {
            return Ok(());
        }
        let ts = match self.txn.mode() {
            // Read after the parents are locked, to see the writes of transactions that held shared locks on
            // them.
            TxnMode::Pessimistic => self.ctx.client.timestamp().await?,
            TxnMode::Optimistic => self.txn.start_ts().await?,
        };
        let view = self.txn.view(ts);
        for child in &self.references.children {
            self.check_restrict(child, &changes, &view).await?;
            for change in &changes {
                match child.action(change) {
                    Some(ReferentialAction::Cascade | ReferentialAction::SetNull) => {
                        self.cascade(child, change, &view).await?
                    }
                    _ => continue,
                }
            }
        }
        Ok(())
    }

    fn apply_nested_actions(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.apply_referential_actions())
    }

    /// Fails if a restricting foreign key has child rows for any of the changed parents.
    async fn check_restrict(
        &self,
        child: &ChildKey<'_>,
        changes: &[ParentChange],
        view: &ReadView,
    ) -> Result<()> {
        let restricts = |action| !matches!(action, ReferentialAction::Cascade | ReferentialAction::SetNull);
        let mut ranges = Vec::new();
        for change in changes.iter().filter(|gone| child.action(gone).is_some_and(restricts)) {
            ranges.extend(child.range(self.eval, &change.old)?);
        }
        let options = ScanOptions { limit: Some(1), key_only: true, ..ScanOptions::default() };
        let first =
            |range: KeyRange| async move { Ok::<_, Error>(view.scan(range, options).next_page().await?) };
        let mut pages = futures::stream::iter(ranges).map(first).buffer_unordered(LOOKUP_CONCURRENCY);
        while let Some(page) = pages.try_next().await? {
            if page.is_some_and(|page| !page.is_empty()) {
                return Err(referenced_parent_error(child.referrer));
            }
        }
        Ok(())
    }

    /// Deletes or updates the children of one parent row.
    async fn cascade(&self, child: &ChildKey<'_>, change: &ParentChange, view: &ReadView) -> Result<()> {
        let Some(range) = child.range(self.eval, &change.old)? else { return Ok(()) };
        let mut scanner = view.scan(range.clone(), ScanOptions::default());
        while let Some(page) = scanner.next_page().await? {
            if page.is_empty() {
                continue;
            }
            self.ctx.check_cancelled()?;
            self.ctx.charge_writes()?;
            if self.references.depth + 1 >= DEPTH_MAX {
                return Err(Error::ForeignKeyTooDeep);
            }
            let mut writer = TableWriter::new(self.ctx, self.eval, &child.referrer.table).await?;
            writer.references.depth = self.references.depth + 1;
            let children = writer.children(child, &range, page).await?;
            match (child.action(change), &change.new) {
                (Some(ReferentialAction::Cascade), _) if change.deleted => {
                    writer.delete_all(&children).await?
                }
                (Some(ReferentialAction::Cascade), parent) => {
                    writer.update_all(child, children, parent.as_ref()).await?;
                }
                _ => writer.update_all(child, children, None).await?,
            }
        }
        Ok(())
    }

    /// Locks and reads the rows of a page of index entries, and returns those that still reference the
    /// parent.
    async fn children(
        &mut self,
        key: &ChildKey<'_>,
        range: &KeyRange,
        page: Vec<KvPair>,
    ) -> Result<Vec<(Row, Handle)>> {
        let table = self.table;
        let handle = |pair: &KvPair| match table.is_clustered(key.index) {
            true => row::handle_of_row_key(table, &pair.key),
            false => index::handle_of_entry(table, key.index, &pair.key, &pair.value),
        };
        let handles = page.iter().map(handle).collect::<Result<Vec<_>>>()?;
        self.lock_or_read(handles.iter().map(|handle| row::row_key(table.id, handle)).collect(), true)
            .await?;
        let mut children = Vec::with_capacity(handles.len());
        for handle in handles {
            // Tables with foreign keys are never partitioned.
            if let Some(row) = self.get_row(&handle, &[]).await?
                && key.refers(&row, range)?
            {
                children.push((row, handle));
            }
        }
        Ok(children)
    }

    async fn delete_all(&mut self, rows: &[(Row, Handle)]) -> Result<()> {
        let mut released_keys = Vec::new();
        for (row, handle) in rows {
            released_keys.extend(self.unique_entries(row, handle)?);
        }
        self.lock_released_keys(released_keys).await?;
        for (row, handle) in rows {
            self.delete(row, handle)?;
        }
        self.apply_nested_actions().await
    }

    async fn update_all(
        &mut self,
        key: &ChildKey<'_>,
        rows: Vec<(Row, Handle)>,
        parent: Option<&Vec<Datum>>,
    ) -> Result<()> {
        let mut changes = Vec::with_capacity(rows.len());
        for (old, old_handle) in rows {
            let mut new = key.updated_child(self.eval, &old, parent)?;
            let generated = self.ctx.generated_columns(self.table.id);
            generate(self.eval, self.table, generated, &mut new, RowContext::for_update(1, false))?;
            let new_handle = self.updated_handle(&new, &old_handle)?;
            changes.push(RowChange { old, old_handle, new, new_handle });
        }
        self.disable_lazy_check();
        self.prepare_changes(&changes).await?;
        for change in &changes {
            self.update(&change.old, &change.old_handle, &change.new, &change.new_handle)?;
        }
        self.apply_nested_actions().await
    }

    /// Returns the handle of an updated row whose previous handle was `old`.
    ///
    /// # Errors
    ///
    /// Fails if the primary key cannot be encoded.
    pub fn updated_handle(&self, row: &[Datum], old: &Handle) -> Result<Handle> {
        match self.table.handle {
            HandleKind::Hidden => Ok(old.clone()),
            HandleKind::Int { .. } | HandleKind::Common => index::handle_of_row(self.table, row)?
                .ok_or_else(|| Error::internal("a row has no primary key")),
        }
    }

    /// Takes the locks and does the reads that detect duplicate keys and missing parents among updated rows. Also
    /// moves the AUTO_INCREMENT counter past their new values.
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be encoded, locked or read.
    pub async fn prepare_changes(&mut self, changes: &[RowChange]) -> Result<()> {
        let (mut rows_with_new_keys, mut released_keys) = (Vec::new(), Vec::new());
        for c in changes {
            let (acquires, releases) =
                self.unique_key_changes(&c.old, &c.old_handle, &c.new, &c.new_handle)?;
            if acquires {
                rows_with_new_keys.push((c.new.clone(), c.new_handle.clone()));
            }
            released_keys.extend(releases);
        }
        if !rows_with_new_keys.is_empty() {
            self.prepare(&rows_with_new_keys, false).await?;
        }
        let has_new_parents = |c: &&RowChange| {
            self.references.parents.iter().any(|parent| !parent.has_same_parent(&c.old, &c.new))
        };
        let with_new_parents: Vec<&Row> = changes.iter().filter(has_new_parents).map(|c| &c.new).collect();
        self.lock_parents(with_new_parents).await?;
        self.lock_released_keys(released_keys).await?;
        if let Some((offset, _)) = self.table.auto_column() {
            let mut largest = 0;
            for change in changes {
                if change.old[offset] != change.new[offset] {
                    largest = largest.max(auto_id::to_counter(&change.new[offset]));
                }
            }
            if largest > 0 {
                auto_id::rebase(&self.ctx.client, self.table, largest).await?;
            }
        }
        Ok(())
    }
}
