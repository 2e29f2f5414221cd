//! The reversal of a committed transaction: gives the rows that it changed their previous values, in the
//! statement's transaction. No triggers or referential actions run, because their effects are among those
//! rows.
//!
//! The rows are known in key order, not in the order in which they were changed. Each pass therefore covers
//! all tables before the next begins, and constraints hold only at the end:
//!
//! | Pass | Work |
//! |---|---|
//! | `Remove` | Locks the rows that the transaction left, and merges the later changes. Updates the rows that keep their unique keys, and deletes the others |
//! | `Restore` | Inserts the previous rows that are still missing. All unique keys that the transaction took are free by now |
//! | `CheckReferences` | Locks the parents of the restored rows, and searches for children of the removed keys |
//!
//! A pass hands the next one the changes as it has merged them, without those that it has refused or skipped.
//! The constraints are thus checked against the rows that are really written.
//!
//! A preview runs the same passes in an optimistic transaction, which locks nothing and is never committed.

mod changes;
mod merge;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use rutile_error::{Error, Result};
use rutile_schema::model::{DatabaseInfo, TableInfo};
use rutile_schema::table::constraint;
use rutile_schema::table::foreign_key::ParentChange;
use rutile_schema::table::row::{self, Handle};
use rutile_types::Datum;

pub use self::changes::{ChangeCounts, ChangedRow, ChangedRows, Pages};
use self::merge::{Conflict, Merger};
use super::{KeyMode, TableWriter, has_same_values};
use crate::context::StatementContext;

/// Number of skipped conflicts that get a warning of their own. It is below the default `max_error_count`.
const WARNINGS_MAX: usize = 1000;
/// Approximate memory usage of an obstacle.
const OBSTACLE_BYTES: usize = 1024;

/// A table that a transaction has changed, with its definition at the commit.
pub struct ChangedTable {
    pub database: Arc<DatabaseInfo>,
    pub table: Arc<TableInfo>,
}

impl ChangedTable {
    /// Returns the qualified name.
    pub fn name(&self) -> String {
        format!("{}.{}", self.database.name, self.table.name)
    }

    /// Returns an obstacle that concerns the whole table.
    pub fn obstacle(&self, reason: &str) -> Obstacle {
        Obstacle { table: Some(self.name()), key: None, reason: reason.to_owned() }
    }
}

/// A reason why a transaction cannot be undone.
#[derive(Debug, Clone)]
pub struct Obstacle {
    /// The qualified name of the table that it concerns.
    pub table: Option<String>,
    /// The key of the row that it concerns.
    pub key: Option<String>,
    pub reason: String,
}

impl Obstacle {
    /// Returns the error of the statement that would undo the transaction `id`.
    pub fn into_error(self, id: u64) -> Error {
        Error::CannotUndo { id, reason: self.describe() }
    }

    fn describe(self) -> String {
        let place = match (self.table, self.key) {
            (Some(table), Some(key)) => format!("table '{table}', row ({key}): "),
            (Some(table), None) => format!("table '{table}': "),
            (None, _) => String::new(),
        };
        place + &self.reason
    }
}

/// All that is needed to undo a transaction.
pub struct Reversal {
    /// The start timestamp of the transaction.
    pub id: u64,
    pub tables: Vec<ChangedTable>,
    pub changes: ChangedRows,
    /// Whether a row that conflicts with a later change is left as it is, instead of being an obstacle.
    pub skips_conflicts: bool,
}

/// The result of writing a reversal.
#[derive(Default)]
pub struct ReversalReport {
    /// If there are any, the writes must be rolled back, and the other fields are incomplete.
    pub obstacles: Vec<Obstacle>,
    /// The first of the conflicts that were skipped.
    pub skipped: Vec<Obstacle>,
    pub skipped_count: usize,
    /// The changes that were reversed. The later work that was kept is in both versions of a row.
    pub reversed: ChangedRows,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Remove,
    Restore,
    CheckReferences,
}

/// The reason why one row cannot be restored.
enum Cause {
    Conflict(Conflict),
    /// The row has changed since, and may be one half of a move to another key.
    Moved,
    /// The earlier and the later values together belong under another key or in another partition.
    WouldMove,
    Misplaced,
    Constraint(Error),
    /// A foreign key refers to the row. It is named if the account may see its table.
    Referenced(Option<String>),
}

impl Cause {
    fn describe(self) -> String {
        match self {
            Cause::Conflict(conflict) => format!("the row has changed since, {conflict}"),
            Cause::Moved => {
                "the row has changed since, and the transaction may have changed its primary key or \
                             partition, so it cannot be merged or skipped. Undo the later change first"
                    .to_owned()
            }
            Cause::WouldMove => {
                "the row has changed since, and would need another primary key or partition".to_owned()
            }
            Cause::Misplaced => "the row does not belong to the partition that holds it".to_owned(),
            Cause::Constraint(Error::DupEntry { key, entry }) => {
                format!("the unique key '{key}' would be violated, since another row has '{entry}'")
            }
            Cause::Constraint(Error::NoReferencedRow { key }) => {
                format!("a foreign key would be violated, since the parent row is missing ({key})")
            }
            Cause::Constraint(error) => format!("a constraint would be violated: {error}"),
            Cause::Referenced(key) => {
                let key = key.map(|key| format!(" ({key})")).unwrap_or_default();
                format!("a foreign key would be violated, since a child row refers to the row{key}")
            }
        }
    }
}

/// The rows of a page that cannot be restored, by position.
type Causes = BTreeMap<usize, Cause>;

/// Returns the violated constraint, if that is the reason why a write has failed.
fn violation(result: Result<()>) -> Result<Option<Cause>> {
    match result {
        Ok(()) => Ok(None),
        Err(
            error @ (Error::DupEntry { .. }
            | Error::NoReferencedRow { .. }
            | Error::CheckViolated { .. }
            | Error::BadNull { .. }),
        ) => Ok(Some(Cause::Constraint(error))),
        Err(error) => Err(error),
    }
}

impl Reversal {
    /// Writes the reversal in the statement's transaction. The tables must still have their definitions.
    ///
    /// # Errors
    ///
    /// Returns `CannotUndo` for the first obstacle, after which the caller must roll back. Also fails as
    /// [`Reversal::write`] does.
    pub async fn apply(&self, ctx: &StatementContext) -> Result<()> {
        let mut report = self.write(ctx, 1, WARNINGS_MAX).await?;
        if let Some(obstacle) = report.obstacles.pop() {
            return Err(obstacle.into_error(self.id));
        }
        let unlisted = report.skipped_count - report.skipped.len();
        let listed = report.skipped.into_iter().map(Obstacle::describe);
        for conflict in listed.chain((unlisted > 0).then(|| format!("each of {unlisted} more rows"))) {
            ctx.eval.warn(&Error::ConflictSkipped { conflict });
        }
        let counts = self.tables.iter().map(|changed| report.reversed.counts(&changed.table).total());
        ctx.effects.add_affected(counts.sum());
        Ok(())
    }

    /// Writes as much of the reversal as possible. It stops when it has `obstacles_max` obstacles, and lists
    /// up to `skipped_max` of the conflicts that it skips.
    ///
    /// # Errors
    ///
    /// Fails on a lock wait timeout, a deadlock, a storage error or KILL, or if the memory quota is exceeded.
    pub async fn write(
        &self,
        ctx: &StatementContext,
        obstacles_max: usize,
        skipped_max: usize,
    ) -> Result<ReversalReport> {
        let eval = constraint::dml_context(&ctx.eval, false);
        let mut report = ReversalReport::default();
        let mut memory = ctx.memory.reserve();
        for pass in [Pass::Remove, Pass::Restore, Pass::CheckReferences] {
            let input = if pass == Pass::Remove { &self.changes } else { &report.reversed };
            let mut output = (pass != Pass::CheckReferences).then(ChangedRows::default);
            for changed in &self.tables {
                let table = &*changed.table;
                let mut merger = Merger::new(table, &self.changes, ctx, &eval);
                let mut pages = input.pages(table);
                while let Some(mut rows) = pages.next(&eval)? {
                    let mut writer = TableWriter::new(ctx, &eval, table).await?;
                    writer.disable_lazy_check();
                    let mut causes = match pass {
                        Pass::Remove => Box::pin(writer.remove_changed(&mut rows, &mut merger)).await?,
                        Pass::Restore => Box::pin(writer.restore_changed(&mut rows, &mut merger)).await?,
                        Pass::CheckReferences if writer.references.has_parents() || writer.has_children() => {
                            Box::pin(writer.check_references(&rows)).await?
                        }
                        Pass::CheckReferences => break,
                    };
                    for (position, row) in rows.into_iter().enumerate() {
                        let Some(mut cause) = causes.remove(&position) else {
                            if let Some(output) = &mut output {
                                output.add_row(row);
                            }
                            continue;
                        };
                        let mut is_skipped = self.skips_conflicts && matches!(cause, Cause::Conflict(_));
                        if is_skipped && !Box::pin(merger.may_skip()).await? {
                            is_skipped = false;
                            cause = Cause::Moved;
                        }
                        let (list, len_max) = if is_skipped {
                            report.skipped_count += 1;
                            (&mut report.skipped, skipped_max)
                        } else {
                            (&mut report.obstacles, obstacles_max)
                        };
                        if list.len() < len_max {
                            memory.grow(OBSTACLE_BYTES)?;
                            let key = Some(row.describe_key(table, &eval));
                            list.push(Obstacle { key, ..changed.obstacle(&cause.describe()) });
                        }
                    }
                    if report.obstacles.len() >= obstacles_max {
                        return Ok(report);
                    }
                    writer.finish().await?;
                    ctx.spill_writes().await?;
                    if let Some(output) = &mut output {
                        output.spill_if_needed().await?;
                    }
                    ctx.check_cancelled()?;
                    // A page may need no request at all.
                    tokio::task::yield_now().await;
                }
            }
            if let Some(output) = output {
                report.reversed = output;
            }
        }
        Ok(report)
    }
}

impl TableWriter<'_> {
    /// Returns whether a row must be deleted and inserted again, because other rows may need its unique keys.
    fn changes_unique_key(&self, before: &[Datum], after: &[Datum]) -> bool {
        self.table.indexes.iter().any(|index| index.unique && !has_same_values(index, before, after))
    }

    /// Locks the keys of the rows that exist after the transaction or, if `exists` is false, of the rows that
    /// it deleted, and merges the later changes into them. Returns the rows for which that is impossible, or
    /// that are in the wrong partition.
    async fn lock_changed(
        &mut self,
        rows: &mut [ChangedRow],
        exists: bool,
        merger: &mut Merger<'_>,
    ) -> Result<Causes> {
        let positions: Vec<usize> =
            (0..rows.len()).filter(|at| rows[*at].after.is_some() == exists).collect();
        let mut causes = Causes::new();
        for (done, &position) in positions.iter().enumerate() {
            if self.locks.needs_prefetch() {
                let keys: Vec<Bytes> = positions[done..].iter().map(|at| rows[*at].key.clone()).collect();
                self.locks.prefetch(keys, KeyMode::Overwrite).await?;
            }
            let row = &mut rows[position];
            let stored = self.locks.lock(&row.key, KeyMode::Overwrite).await?;
            let cause = if !self.is_in_place(row) {
                Some(Cause::Misplaced)
            } else if stored == row.stored_after {
                None
            } else {
                let cause = merger.merge(row, stored).await?;
                cause.or_else(|| (!self.is_in_place(row)).then_some(Cause::WouldMove))
            };
            causes.extend(cause.map(|cause| (position, cause)));
        }
        Ok(causes)
    }

    /// Returns whether a row is stored in the partition that its values belong to. After EXCHANGE PARTITION …
    /// WITHOUT VALIDATION it may not be, and the writer would then change the row with the same handle in the
    /// other partition.
    fn is_in_place(&self, row: &ChangedRow) -> bool {
        let id = row::table_of_key(&row.key);
        row.before
            .iter()
            .chain(&row.after)
            .all(|values| self.physical(values).is_ok_and(|table| table.id == id))
    }

    async fn remove_changed(&mut self, rows: &mut [ChangedRow], merger: &mut Merger<'_>) -> Result<Causes> {
        let mut causes = self.lock_changed(rows, true, merger).await?;
        let handles: Vec<Handle> =
            rows.iter().filter(|row| row.after.is_some()).map(|row| row.handle.clone()).collect();
        self.prefetch_locators(|_| handles.clone()).await?;
        for (position, row) in rows.iter().enumerate() {
            let Some(after) = row.after.as_ref().filter(|_| !causes.contains_key(&position)) else {
                continue;
            };
            match &row.before {
                // Later changes have overwritten all that there was to restore.
                _ if row.stored_before == row.stored_after => {}
                Some(before) if !self.changes_unique_key(before, after) => {
                    if let Some(cause) = violation(self.validate(before))? {
                        causes.insert(position, cause);
                        continue;
                    }
                    self.update_in_place(after, before, &row.handle, None).await?;
                }
                _ => self.remove_record(after, &row.handle).await?,
            }
        }
        Ok(causes)
    }

    async fn restore_changed(&mut self, rows: &mut [ChangedRow], merger: &mut Merger<'_>) -> Result<Causes> {
        // The lock on an absent key lasts only if its page writes the key, so the first pass cannot take it.
        let mut causes = self.lock_changed(rows, false, merger).await?;
        let mut missing = Vec::new();
        let mut keys = Vec::new();
        for (position, row) in rows.iter().enumerate() {
            if let Some(before) = &row.before
                && row.after.as_ref().is_none_or(|after| self.changes_unique_key(before, after))
                && !causes.contains_key(&position)
            {
                self.push_keys(before, &row.handle, true, &mut keys)?;
                missing.push((position, before, &row.handle));
            }
        }
        self.locks.prefetch(keys, KeyMode::Insert).await?;
        for (position, before, handle) in missing {
            let mut result = self.validate(before);
            if result.is_ok() {
                result = self.add_record(before, handle).await;
            }
            causes.extend(violation(result)?.map(|cause| (position, cause)));
        }
        Ok(causes)
    }

    async fn check_references(&mut self, rows: &[ChangedRow]) -> Result<Causes> {
        let mut causes = Causes::new();
        let mut restored = Vec::new();
        let mut removed = Vec::new();
        for (position, row) in rows.iter().enumerate() {
            if let Some(before) = &row.before {
                restored.push((before.as_slice(), row.after.as_deref()));
            }
            if let Some(after) = row.after.as_ref().filter(|_| self.has_children()) {
                removed.push((position, ParentChange { old: after.clone(), new: row.before.clone() }));
            }
        }
        self.prefetch_parents(restored).await?;
        for (position, row) in rows.iter().enumerate() {
            let Some(before) = &row.before else { continue };
            let result = self.check_parents(before, row.after.as_deref()).await;
            causes.extend(violation(result)?.map(|cause| (position, cause)));
        }
        let orphaning = self.find_orphans(&removed).await?;
        let access = self.ctx.environment.security_context();
        for (position, referrer) in orphaning {
            let database = &referrer.database.name;
            let table = &referrer.table.name;
            let name =
                || format!("constraint '{}' of table '{database}.{table}'", referrer.foreign_key().name);
            causes.insert(position, Cause::Referenced(access.can_see_table(database, table).then(name)));
        }
        Ok(causes)
    }
}
