//! Foreign key enforcement for writes: checks that parent rows exist, and applies referential actions
//! (RESTRICT, CASCADE, SET NULL) to child rows.
//!
//! Both directions are locking reads, as in InnoDB. A child takes a shared lock on its parent's key. A parent
//! locks the keys that it removes and then scans its children's range, with a shared lock for RESTRICT and an
//! exclusive one otherwise.
//!
//! MySQL visits the children of a row before it touches the row's index entries. A writer does so too where
//! the order cannot change the result. The range lock then keeps new children out until the parent's key is
//! locked. READ COMMITTED locks no gaps, and instead looks for children once more afterwards. So does any
//! pessimistic transaction on TiKV, which has no range locks.
//!
//! The children of several parents are first locked together, without waiting. If that is not possible, those
//! locks are released and the parents are handled one by one. Several updated parents are likewise written
//! tentatively before their children, and undone if anything fails or would have to wait.

use std::collections::HashSet;

use ahash::AHashSet;
use bytes::Bytes;
use futures::future::BoxFuture;
use rutile_client::{LockScanOptions, LockScanner, LockWait, LockedPair, ScanOptions, TxnMode};
use rutile_error::{Error, Result};
use rutile_parser::ast::ReferentialAction;
use rutile_planner::context::FastPath;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{HandleKind, Referrer, TableId, TableInfo};
use rutile_schema::table::constraint::{RowContext, generate};
use rutile_schema::table::foreign_key::{
    ChildKey, Parent, ParentChange, ParentKey, database_name, missing_parent_error, referenced_parent_error,
};
use rutile_schema::table::row::Row;
use rutile_schema::table::{Handle, index, index_kind, row};
use rutile_types::Datum;

use super::{KeyMode, TableWriter, is_row_error, violation_of};
use crate::context::StatementContext;

/// Maximum depth of cascading changes.
const DEPTH_MAX: usize = 15;
/// Maximum number of parent rows whose children are locked together.
const BATCH_PARENTS_MAX: usize = 64;
/// Maximum number of children of each parent row in a batch that is locked together.
const BATCH_CHILDREN_MAX: usize = 64;
/// Minimum number of updated rows that are written before their children. An attempt that fails late keeps
/// the locks on the children of later rows, which is not worth the few requests that fewer rows would save.
const BATCH_UPDATES_MIN: usize = 8;
/// Maximum number of children that a cascade locks and changes at a time.
const CASCADE_PAGE_ROWS: usize = 1024;
/// Number of parents above which a writer forgets that it has found them.
const FOUND_PARENTS_MAX: usize = 65_536;

/// The foreign key state of a table that is being written.
#[derive(Default)]
pub(crate) struct ForeignKeyState<'a> {
    parents: Vec<ParentKey<'a>>,
    children: Vec<ChildKey<'a>>,
    /// The starts of the ranges of non-unique keys in which a parent in another table was found and locked.
    found_ranges: HashSet<Bytes>,
    /// The keys of the parents that were found and locked. Only a bulk load, which undoes nothing, keeps
    /// them.
    found_keys: Option<AHashSet<Bytes>>,
    parent_changes: Vec<ParentChange>,
    /// The number of cascade levels that led to this writer.
    depth: usize,
    /// The rows whose deletion has cascaded to this writer, if they can be children too.
    deleted_ancestors: Vec<(TableId, Row)>,
    /// Whether the actions of updated rows are always queued, because the writes are tentative.
    queues_actions: bool,
}

/// A child row, and the change of the parent that it refers to.
struct Child<'c> {
    row: Row,
    handle: Handle,
    change: &'c ParentChange,
}

/// A changed parent, and the range of its children in their index.
struct ChildRange<'c> {
    change: &'c ParentChange,
    range: KeyRange,
}

/// An update of one row.
pub struct RowChange {
    pub old: Row,
    pub old_handle: Handle,
    pub new: Row,
    pub new_handle: Handle,
    /// The stored value of `old`, if both rows have placeholders for the writer's
    /// [copied columns](TableWriter::with_copied_columns).
    pub stored_row: Option<Bytes>,
}

impl<'a> ForeignKeyState<'a> {
    pub(crate) fn new(table: &'a TableInfo, ctx: &'a StatementContext) -> Result<ForeignKeyState<'a>> {
        if !ctx.settings.foreign_key_checks {
            return Ok(ForeignKeyState::default());
        }
        let parents = table.foreign_keys.iter().filter(|key| key.state.is_writable());
        let parents = parents.map(|key| ParentKey::new(table, key, &ctx.schema));
        let children =
            ctx.schema.referrers(table.id).iter().filter(|child| child.foreign_key().state.is_writable());
        let children = children.map(|referrer| ChildKey::new(table, referrer));
        Ok(ForeignKeyState {
            parents: parents.collect(),
            children: children.collect::<Result<_>>()?,
            ..ForeignKeyState::default()
        })
    }

    /// Bounds the memory for the parents that were found, which stay locked. A writer that lasts for several
    /// chunks calls this before each.
    pub(crate) fn begin_chunk(&mut self) {
        if self.found_ranges.len() > FOUND_PARENTS_MAX {
            self.found_ranges.clear();
        }
        if let Some(found) = self.found_keys.as_mut().filter(|found| found.len() > FOUND_PARENTS_MAX) {
            found.clear();
        }
    }

    /// Returns whether the table has foreign keys to check.
    pub(crate) fn has_parents(&self) -> bool {
        !self.parents.is_empty()
    }

    /// Starts to remember the parents that were found. Their locks must then be kept to the end.
    pub(crate) fn remember_parents(&mut self) {
        self.found_keys = Some(AHashSet::new());
    }

    fn has_found(&self, parent: &Bytes) -> bool {
        self.found_keys.as_ref().is_some_and(|found| found.contains(parent))
    }

    /// Forgets the queued referential actions, because their row was not written.
    pub(crate) fn discard_changes(&mut self) {
        self.parent_changes.clear();
    }

    /// Records that a row was updated or deleted, if that triggers a referential action. `new` is the updated
    /// row.
    pub(crate) fn record_change(&mut self, old: &[Datum], new: Option<&[Datum]>) {
        if self.children.is_empty() {
            return;
        }
        let change = ParentChange { old: old.to_vec(), new: new.map(<[Datum]>::to_vec) };
        if self.children.iter().any(|child| child.action(&change).is_some()) {
            self.parent_changes.push(change);
        }
    }
}

impl<'a> TableWriter<'a> {
    /// Locks the parents of the next rows speculatively. Each row is paired with its old version, if it has
    /// one.
    pub(crate) async fn prefetch_parents(&mut self, rows: Vec<(&[Datum], Option<&[Datum]>)>) -> Result<()> {
        let mut keys = Vec::new();
        let mut seen = AHashSet::new();
        for (row, old) in rows {
            self.push_parents(row, old, &mut keys)?;
        }
        keys.retain(|key| seen.insert(key.clone()));
        self.locks.prefetch(keys, KeyMode::Parent).await
    }

    /// Appends the keys of a row's parents, except the parents of `old`. Returns false if checking the row
    /// needs more than these keys, because it scans a range or fails.
    pub(super) fn push_parents(
        &self,
        row: &[Datum],
        old: Option<&[Datum]>,
        keys: &mut Vec<Bytes>,
    ) -> Result<bool> {
        let mut is_complete = true;
        for parent in &self.references.parents {
            if old.is_some_and(|old| parent.has_same_parent(old, row)) {
                continue;
            }
            match parent.parent_of(self.eval, row)? {
                Parent::Key(key) if !self.references.has_found(&key) => keys.push(key),
                Parent::Key(_) | Parent::None => {}
                Parent::Missing | Parent::Range(_) | Parent::Candidates(_) => is_complete = false,
            }
        }
        Ok(is_complete)
    }

    /// Locks a row's parents and checks that they exist, skipping references that are unchanged from `old`. A
    /// new row may be its own parent.
    pub(super) async fn check_parents(&mut self, row: &[Datum], old: Option<&[Datum]>) -> Result<()> {
        for position in 0..self.references.parents.len() {
            let parent = &self.references.parents[position];
            let is_satisfied = match old {
                Some(old) => parent.has_same_parent(old, row),
                None => parent.is_own_parent(self.eval, row)?,
            };
            if is_satisfied {
                continue;
            }
            let key = parent.key;
            let exists = match parent.parent_of(self.eval, row)? {
                Parent::None => true,
                Parent::Missing => false,
                Parent::Key(key) if self.references.has_found(&key) => true,
                Parent::Key(key) => {
                    let exists = self.locks.lock(&key, KeyMode::Parent).await?.is_some();
                    if exists && let Some(found) = &mut self.references.found_keys {
                        found.insert(key);
                    }
                    exists
                }
                Parent::Range(range) => self.has_parent_in(range).await?,
                Parent::Candidates(range) => Box::pin(self.has_parent_among(parent, row, range)).await?,
            };
            if !exists {
                let database = database_name(&self.ctx.schema, self.table);
                return Err(violation_of(key.state, missing_parent_error(&database, self.table, key)));
            }
        }
        Ok(())
    }

    /// Locks the first parent in a range of a non-unique key, and returns whether there is one.
    async fn has_parent_in(&mut self, range: KeyRange) -> Result<bool> {
        let start = range.start.clone();
        if self.references.found_ranges.contains(&start) {
            return Ok(true);
        }
        let exists = self.lock_first(range, self.ctx.txn.locks_gaps()).await?;
        // The statement itself may remove a parent in the same table.
        if exists && row::table_of_key(&start) != self.table.id {
            self.references.found_ranges.insert(start);
        }
        Ok(exists)
    }

    /// Locks the candidates for the parent of a row, and their rows, up to the first that is its parent.
    /// Returns whether there is one.
    async fn has_parent_among(&self, parent: &ParentKey<'_>, row: &[Datum], range: KeyRange) -> Result<bool> {
        let locks_gaps = self.ctx.txn.locks_gaps();
        let mut candidates = self.shared_scan(range, false, locks_gaps)?;
        while let Some(candidate) = lock_next(&mut candidates, locks_gaps).await? {
            let key = parent.candidate_key(&candidate.key, &candidate.value)?;
            let mut rows = self.shared_scan(KeyRange::prefix(&key), false, locks_gaps)?;
            if let Some(stored) = lock_next(&mut rows, locks_gaps).await?
                && parent.is_parent(self.eval, row, &stored.key, &stored.value)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes a shared lock on the first key of a range, and returns whether there is one.
    async fn lock_first(&self, range: KeyRange, locks_gaps: bool) -> Result<bool> {
        let mut scanner = self.shared_scan(range, true, locks_gaps)?;
        Ok(lock_next(&mut scanner, locks_gaps).await?.is_some())
    }

    /// Starts a scan that takes shared locks.
    fn shared_scan(&self, range: KeyRange, key_only: bool, locks_gaps: bool) -> Result<LockScanner> {
        self.ctx.txn.check_may_lock_ranges()?;
        let options =
            LockScanOptions { wait: self.locks.wait, shared: true, key_only, ..LockScanOptions::default() };
        let scanner = self.txn.locker().lock_scan(range, options);
        Ok(if locks_gaps { scanner } else { scanner.without_gaps() })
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

    /// Returns whether an update changes a key that children may refer to.
    pub(super) fn changes_referenced_key(&self, old: &[Datum], new: &[Datum]) -> bool {
        self.references.children.iter().any(|child| !child.has_same_key(old, new))
    }

    /// Deletes a single row and applies its referential actions, first if possible.
    ///
    /// # Errors
    ///
    /// Fails as [`TableWriter::delete`] and [`TableWriter::apply_referential_actions`] do.
    pub async fn delete_one(&mut self, row: &[Datum], handle: &Handle) -> Result<()> {
        self.references.record_change(row, None);
        self.apply_actions_before_write().await?;
        self.remove_record(row, handle).await?;
        self.apply_referential_actions().await
    }

    /// Updates several rows and then their children, without waiting. Returns false if the rows must be
    /// updated one by one instead, which finds the error or the wait that comes first in InnoDB.
    ///
    /// # Errors
    ///
    /// Fails if a lock is lost, the statement is cancelled, or a resource is unavailable.
    pub async fn try_update_parents(&mut self, changes: &[RowChange]) -> Result<bool> {
        if changes.len() < BATCH_UPDATES_MIN
            || !self.ctx.allows(FastPath::BatchedCascades)
            || self.txn.mode() != TxnMode::Pessimistic
            || !changes.iter().any(|change| self.changes_referenced_key(&change.old, &change.new))
            || !self.descendants_form_tree()
        {
            return Ok(false);
        }
        let savepoint = self.txn.savepoint();
        let wait = self.locks.wait;
        self.locks.wait = LockWait::NoWait;
        self.references.queues_actions = true;
        let result = Box::pin(self.update_in_order(changes)).await;
        self.locks.wait = wait;
        self.references.queues_actions = false;
        match result {
            Ok(()) => Ok(true),
            Err(error) if error != Error::LockNowait && !is_row_error(&error) => Err(error),
            Err(_) => {
                self.undo_row(savepoint);
                self.finish().await.map(|()| false)
            }
        }
    }

    /// Updates rows, and applies the referential actions that are still queued afterwards.
    async fn update_in_order(&mut self, changes: &[RowChange]) -> Result<()> {
        for change in changes {
            self.update(change).await?;
        }
        self.apply_nested_actions().await
    }

    /// Applies the queued referential actions of a row that is yet to be written, unless they could depend on
    /// it.
    pub(super) async fn apply_actions_before_write(&mut self) -> Result<()> {
        if self.references.parent_changes.is_empty()
            || self.references.queues_actions
            || self.txn.mode() != TxnMode::Pessimistic
            || !self.descendants_form_tree()
        {
            return Ok(());
        }
        let repeats = self.references.children.iter().any(|child| self.relies_on_entry_lock(child));
        let repeated = self.references.parent_changes.last().filter(|_| repeats).cloned();
        self.apply_nested_actions().await?;
        self.references.parent_changes.extend(repeated);
        Ok(())
    }

    /// Returns whether a search for children protects its range until the transaction ends.
    fn locks_child_gaps(&self) -> bool {
        (self.ctx.txn.locks_gaps() && !self.ctx.client.is_on_tikv())
            || self.txn.mode() != TxnMode::Pessimistic
    }

    /// Returns whether only the lock on the parent's index entry keeps new children out: no gaps are locked,
    /// and the children do not refer to the key of the parent's row.
    fn relies_on_entry_lock(&self, child: &ChildKey<'_>) -> bool {
        !self.locks_child_gaps() && !child.refers_to_row_key()
    }

    /// Returns whether following the foreign keys that refer to this table reaches no table twice.
    fn descendants_form_tree(&self) -> bool {
        let mut reached = HashSet::from([self.table.id]);
        let mut pending = vec![self.table.id];
        while let Some(table) = pending.pop() {
            for referrer in self.ctx.schema.referrers(table) {
                if !reached.insert(referrer.table.id) {
                    return false;
                }
                pending.push(referrer.table.id);
            }
        }
        true
    }

    /// Applies the foreign keys' referential actions to the children of updated and deleted rows.
    ///
    /// # Errors
    ///
    /// Fails with `ParentRowIsReferenced` if a foreign key restricts the change, with `ForeignKeyTooDeep` if
    /// cascades nest too deeply, or if a child write fails.
    pub async fn apply_referential_actions(&mut self) -> Result<()> {
        if self.references.parent_changes.is_empty() {
            return Ok(());
        }
        Box::pin(self.apply_queued_actions()).await
    }

    async fn apply_queued_actions(&mut self) -> Result<()> {
        let changes = std::mem::take(&mut self.references.parent_changes);
        // Children lock the keys that their parents remove, so these must be locked before the search.
        if self.references.children.iter().any(|child| self.relies_on_entry_lock(child)) {
            self.txn.locker().take_deferred_locks().await?;
        }
        self.locks.lock_writes().await?;
        for child in &self.references.children {
            self.check_restrict(child, &changes).await?;
            let cascades =
                |change: &&ParentChange| child.action(change).is_some_and(|action| !restricts(action));
            let changes: Vec<&ParentChange> = changes.iter().filter(cascades).collect();
            for batch in changes.chunks(BATCH_PARENTS_MAX) {
                if batch.len() > 1 && self.try_cascade_together(child, batch).await? {
                    continue;
                }
                for change in batch {
                    self.cascade(child, change).await?;
                }
            }
        }
        Ok(())
    }

    fn apply_nested_actions(&mut self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            self.finish().await?;
            self.apply_referential_actions().await
        })
    }

    /// Fails if a restricting foreign key has child rows for any of the changed parents.
    async fn check_restrict(&self, child: &ChildKey<'_>, changes: &[ParentChange]) -> Result<()> {
        let violation =
            || violation_of(child.referrer.foreign_key().state, referenced_parent_error(child.referrer));
        let mut ranges = Vec::new();
        for change in changes.iter().filter(|gone| child.action(gone).is_some_and(restricts)) {
            let Some(range) = child.range(self.eval, &change.old)? else { continue };
            if change.is_delete() && self.is_held_by_deleted_row(child, change, &range)? {
                return Err(violation());
            }
            ranges.push(range);
        }
        if self.has_any_key(ranges).await? { Err(violation()) } else { Ok(()) }
    }

    /// Returns whether a deleted row refers to itself, or is the parent of a row whose deletion has cascaded
    /// to it. InnoDB counts these as children, because it removes their secondary index entries only after
    /// the cascade.
    fn is_held_by_deleted_row(
        &self,
        child: &ChildKey<'_>,
        change: &ParentChange,
        range: &KeyRange,
    ) -> Result<bool> {
        let table = &child.referrer.table;
        let own = child.refers_to_row_key().then_some((self.table.id, &change.old));
        for (id, row) in self.references.deleted_ancestors.iter().map(|(id, row)| (*id, row)).chain(own) {
            if id == table.id && !table.is_clustered(child.index) && child.refers(row, range)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Takes shared locks on ranges of a child's index, and returns whether any of them holds a key.
    async fn has_any_key(&self, ranges: Vec<KeyRange>) -> Result<bool> {
        let locks_gaps = self.locks_child_gaps();
        let options = LockScanOptions { shared: true, key_only: true, ..LockScanOptions::default() };
        for batch in ranges.chunks(BATCH_PARENTS_MAX) {
            if batch.len() > 1
                && let Some(locked) = self.txn.locker().try_lock_scans(batch, options, 0).await?
            {
                if !locks_gaps {
                    locked.release().await?;
                }
                continue;
            }
            for range in batch {
                if self.lock_first(range.clone(), locks_gaps).await? {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns the numbers of the changes that leave a child without a parent, each with the foreign key. The
    /// changes must have been written and locked, without their referential actions. Another row may have
    /// taken a removed key.
    pub(super) async fn find_orphans(
        &self,
        changes: &[(usize, ParentChange)],
    ) -> Result<Vec<(usize, &'a Referrer)>> {
        let mut found = Vec::new();
        for child in &self.references.children {
            let mut removed = Vec::new();
            for (number, change) in changes {
                if child.action(change).is_some()
                    && let Some(range) = child.range(self.eval, &change.old)?
                {
                    removed.push((*number, &change.old, range));
                }
            }
            let ranges: Vec<KeyRange> = removed.iter().map(|(.., range)| range.clone()).collect();
            if ranges.is_empty() || !self.has_child_in(ranges).await? {
                continue;
            }
            for (number, parent, range) in removed {
                self.ctx.check_cancelled()?;
                if self.has_child_in(vec![range]).await? && !self.has_parent_like(child, parent).await? {
                    found.push((number, child.referrer));
                }
            }
        }
        Ok(found)
    }

    /// Like `has_any_key`. An optimistic transaction only reads, since it would keep every range in memory
    /// for its commit.
    async fn has_child_in(&self, mut ranges: Vec<KeyRange>) -> Result<bool> {
        if self.txn.mode() == TxnMode::Pessimistic {
            return self.has_any_key(ranges).await;
        }
        ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        ranges.dedup();
        let ts = self.txn.read_ts().await?;
        let mut scanner = self.txn.view(ts).scan_ranges(ranges.into(), ScanOptions::default());
        while let Some(page) = scanner.next_page().await? {
            if !page.is_empty() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Locks a row that has the referenced values of `parent`, and returns whether there is one.
    async fn has_parent_like(&self, child: &ChildKey<'a>, parent: &Row) -> Result<bool> {
        let table = &*child.referrer.table;
        let key = child.referrer.foreign_key();
        let nulls = vec![Datum::Null; table.columns.len()];
        let Ok(row) = child.updated_child(self.eval, &nulls, Some(parent)) else { return Ok(false) };
        let mut writer = TableWriter::new(self.ctx, self.eval, table).await?;
        writer.references.parents.retain(|other| other.key.name == key.name);
        match writer.check_parents(&row, None).await {
            Err(Error::NoReferencedRow { .. }) => Ok(false),
            result => result.map(|()| true),
        }
    }

    /// Deletes or updates the children of several rows. Returns false, without having changed or locked
    /// anything, if the rows must be handled one by one.
    async fn try_cascade_together(&self, child: &ChildKey<'_>, changes: &[&ParentChange]) -> Result<bool> {
        // The order of the parents must not matter, so no row may be reached in two ways.
        let is_hierarchy = self.references.children.len() == 1 && self.is_self_referencing();
        if !changes.iter().all(|change| change.is_delete() == changes[0].is_delete())
            || !self.ctx.allows(FastPath::BatchedCascades)
            || self.relies_on_entry_lock(child)
            || !(is_hierarchy || self.descendants_form_tree())
        {
            return Ok(false);
        }
        let mut parents = Vec::<ChildRange<'_>>::with_capacity(changes.len());
        let mut targets = Vec::new();
        for &change in changes {
            let Some(range) = child.range(self.eval, &change.old)? else { continue };
            // With a non-unique key, this parent's action would also apply to the children that an earlier
            // parent's action moved.
            if targets.contains(&range) {
                return Ok(false);
            }
            if let Some(new) = &change.new {
                targets.extend(child.range(self.eval, new)?);
            }
            if parents.iter().all(|parent| parent.range != range) {
                parents.push(ChildRange { change, range });
            }
        }
        let ranges: Vec<KeyRange> = parents.iter().map(|parent| parent.range.clone()).collect();
        let locked =
            self.txn.locker().try_lock_scans(&ranges, LockScanOptions::default(), BATCH_CHILDREN_MAX).await?;
        let Some(locked) = locked else { return Ok(false) };
        let mut handles = Vec::new();
        for (parent, pairs) in parents.iter().zip(&locked.pairs) {
            for pair in pairs {
                handles.push((child_handle(child, pair)?, parent));
            }
        }
        if !handles.is_empty() {
            let mut writer = self.child_writer(child).await?;
            let keys = handles.iter().map(|(handle, _)| row::row_key(writer.table.id, handle)).collect();
            if !writer.locks.prefetch_all(keys, KeyMode::Overwrite).await? {
                locked.release().await?;
                return Ok(false);
            }
            let children = writer.read_children(child, handles).await?;
            writer.apply_action(child, children).await?;
        }
        Ok(true)
    }

    /// Deletes or updates the children of one parent row.
    async fn cascade(&self, child: &ChildKey<'_>, change: &ParentChange) -> Result<()> {
        let Some(range) = child.range(self.eval, &change.old)? else { return Ok(()) };
        self.ctx.txn.check_may_lock_ranges()?;
        let options = LockScanOptions { wait: self.locks.wait, ..LockScanOptions::default() };
        let mut scanner = self.txn.locker().lock_scan(range.clone(), options);
        let parent = ChildRange { change, range };
        // Gaps are cheaper to keep, and do no harm while new children wait for the parent's row anyway. On
        // TiKV, they would only be ranges that stay in memory for the commit to read again.
        let is_pessimistic_on_tikv = self.txn.mode() == TxnMode::Pessimistic && self.ctx.client.is_on_tikv();
        let releases_gaps = is_pessimistic_on_tikv || self.relies_on_entry_lock(child);
        if releases_gaps {
            scanner = scanner.without_gaps();
        }
        while let Some(page) = scanner.next_page(CASCADE_PAGE_ROWS).await? {
            if page.is_empty() {
                continue;
            }
            let mut writer = self.child_writer(child).await?;
            if change.is_delete() && !self.table.foreign_keys.is_empty() {
                writer.references.deleted_ancestors.push((self.table.id, change.old.clone()));
            }
            let children = writer.children(child, &parent, page, &mut scanner, releases_gaps).await?;
            writer.apply_action(child, children).await?;
        }
        Ok(())
    }

    /// Returns a writer for the next level of a cascade.
    async fn child_writer<'c>(&self, child: &ChildKey<'c>) -> Result<TableWriter<'c>>
    where
        'a: 'c,
    {
        self.ctx.check_cancelled()?;
        self.ctx.spill_writes().await?;
        if self.references.depth + 1 >= DEPTH_MAX {
            return Err(Error::ForeignKeyTooDeep);
        }
        let mut writer = TableWriter::new(self.ctx, self.eval, &child.referrer.table).await?;
        writer.set_lock_wait(self.locks.wait);
        writer.references.depth = self.references.depth + 1;
        writer.references.deleted_ancestors.clone_from(&self.references.deleted_ancestors);
        writer.references.queues_actions = self.references.queues_actions;
        // The parent may not have been written yet.
        writer.references.parents.retain(|parent| parent.key.name != child.referrer.foreign_key().name);
        Ok(writer)
    }

    /// Applies a referential action to rows of this writer's table, whose parents were all deleted or all
    /// updated.
    async fn apply_action(&mut self, key: &ChildKey<'_>, children: Vec<Child<'_>>) -> Result<()> {
        let Some(&Child { change, .. }) = children.first() else { return self.finish().await };
        match key.action(change) {
            Some(ReferentialAction::Cascade) if change.is_delete() => self.delete_all(&children).await,
            action => self.update_all(key, children, action == Some(ReferentialAction::Cascade)).await,
        }
    }

    /// Locks and reads the rows of a page of index entries, and returns those that still reference the
    /// parent. The page ends before a row that another transaction has locked, or after it if it is the
    /// first.
    async fn children<'c>(
        &mut self,
        key: &ChildKey<'_>,
        parent: &ChildRange<'c>,
        page: Vec<LockedPair>,
        scanner: &mut LockScanner,
        releases_gaps: bool,
    ) -> Result<Vec<Child<'c>>> {
        let table = self.table;
        let mut handles = page.iter().map(|pair| child_handle(key, pair)).collect::<Result<Vec<_>>>()?;
        let keys: Vec<Bytes> = handles.iter().map(|handle| row::row_key(table.id, handle)).collect();
        self.locks.prefetch(keys.clone(), KeyMode::Overwrite).await?;
        let available = keys.iter().take_while(|key| self.locks.is_locked_or_written(key)).count().max(1);
        if available < handles.len() {
            handles.truncate(available);
            scanner.rewind_to(&page[available - 1].key).await?;
        }
        if releases_gaps {
            scanner.release_page(page[..available].iter().map(|pair| pair.key.clone()).collect()).await?;
        }
        self.read_children(key, handles.into_iter().map(|handle| (handle, parent)).collect()).await
    }

    /// Locks and reads rows, and returns those that still reference the parent of their range.
    async fn read_children<'c>(
        &mut self,
        key: &ChildKey<'_>,
        handles: Vec<(Handle, &ChildRange<'c>)>,
    ) -> Result<Vec<Child<'c>>> {
        let mut children = Vec::with_capacity(handles.len());
        for (handle, parent) in handles {
            // Tables with foreign keys are never partitioned.
            if let Some(row) = self.get_row(&handle, &[]).await?
                && key.refers(&row, &parent.range)?
            {
                children.push(Child { row, handle, change: parent.change });
            }
        }
        Ok(children)
    }

    async fn delete_all(&mut self, children: &[Child<'_>]) -> Result<()> {
        self.prefetch_locators(|_| children.iter().map(|child| child.handle.clone()).collect()).await?;
        for Child { row, handle, .. } in children {
            self.delete(row, handle).await?;
        }
        self.apply_nested_actions().await
    }

    /// Gives children the new values of their parents if the action `cascades`, and otherwise NULL.
    async fn update_all(
        &mut self,
        key: &ChildKey<'_>,
        children: Vec<Child<'_>>,
        cascades: bool,
    ) -> Result<()> {
        let mut changes = Vec::with_capacity(children.len());
        for Child { row: old, handle: old_handle, change } in children {
            let parent = change.new.as_ref().filter(|_| cascades);
            let mut new = key.updated_child(self.eval, &old, parent)?;
            let generated = self.ctx.generated_columns(self.table.id);
            generate(self.eval, self.table, generated, &mut new, RowContext::for_update(1, false))?;
            let new_handle = self.updated_handle(&new, &old_handle)?;
            changes.push(RowChange { old, old_handle, new, new_handle, stored_row: None });
        }
        self.disable_lazy_check();
        self.prefetch_changes(&changes).await?;
        self.update_in_order(&changes).await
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
}

/// Locks the next key of a scan and returns its pair.
async fn lock_next(scanner: &mut LockScanner, locks_gaps: bool) -> Result<Option<LockedPair>> {
    while let Some(page) = scanner.next_page(1).await? {
        if !locks_gaps {
            scanner.release_page(page.iter().map(|pair| pair.key.clone()).collect()).await?;
        }
        if let Some(pair) = page.into_iter().next() {
            return Ok(Some(pair));
        }
    }
    Ok(None)
}

/// Returns whether an action rejects the change of a parent that has children.
fn restricts(action: ReferentialAction) -> bool {
    !matches!(action, ReferentialAction::Cascade | ReferentialAction::SetNull)
}

/// Returns the handle of the row that a pair of the child's index belongs to.
fn child_handle(key: &ChildKey<'_>, pair: &LockedPair) -> Result<Handle> {
    let table = &key.referrer.table;
    if table.is_clustered(key.index) {
        row::handle_of_row_key(table, &pair.key)
    } else {
        index_kind::handle_of_entry(table, key.index, &pair.key, &pair.value)
    }
}
