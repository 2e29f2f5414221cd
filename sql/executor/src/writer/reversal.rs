//! The reversal of a committed transaction: gives each row that it changed its previous value, in the
//! statement's transaction. No triggers or referential actions run, because their effects are among those
//! rows.
//!
//! The rows are known in key order, not in the order in which they were changed. Each pass therefore covers
//! all tables before the next begins, and constraints hold only at the end:
//!
//! | Pass | Work |
//! |---|---|
//! | `Remove` | Locks and compares the rows that the transaction left. Updates those that keep their unique keys, and deletes the others |
//! | `Restore` | Inserts the previous rows that are still missing. All unique keys that the transaction took are free by now |
//! | `CheckReferences` | Locks the parents of the restored rows, and searches for children of the removed keys |
//!
//! A preview runs the same passes in an optimistic transaction, which locks nothing and is never committed.

use std::collections::BTreeMap;
use std::sync::Arc;

use ahash::AHashSet;
use bytes::Bytes;
use prost::Message as _;
use rutile_client::KeyChange;
use rutile_client::spill::{SpillConfig, SpillMap, range_after};
use rutile_error::{Error, Result};
use rutile_expr::EvalContext;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::FeedChange;
use rutile_schema::model::{ColumnInfo, DatabaseInfo, TableId, TableInfo};
use rutile_schema::table::constraint;
use rutile_schema::table::foreign_key::ParentChange;
use rutile_schema::table::row::{self, Handle, Row};
use rutile_types::format::to_text;
use rutile_types::{Datum, MysqlType};

use super::{KeyMode, TableWriter, has_same_values};
use crate::context::StatementContext;

/// Bounds of the rows that are decoded and locked together.
const PAGE_ROWS_MAX: usize = 1024;
const PAGE_BYTES_MAX: usize = 4 << 20;
/// Number of characters of a value that are shown.
const VALUE_CHARS_MAX: usize = 64;

/// The numbers of rows that a transaction has changed.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ChangeCounts {
    pub inserted: u64,
    pub updated: u64,
    pub deleted: u64,
}

impl ChangeCounts {
    /// Counts a change of a row.
    pub fn add(&mut self, change: &KeyChange) {
        match (&change.old_value, &change.value) {
            (None, _) => self.inserted += 1,
            (_, None) => self.deleted += 1,
            _ => self.updated += 1,
        }
    }

    /// Returns the number of all changed rows.
    pub fn total(self) -> u64 {
        self.inserted + self.updated + self.deleted
    }
}

/// The row changes of one transaction. They spill to disk, and are charged to the memory budget of the
/// process.
#[derive(Default)]
pub struct ChangedRows {
    /// The value and old value of each row key, as a [`FeedChange`].
    records: SpillMap,
    /// The counts and the size of the largest record, by physical table.
    parts: BTreeMap<TableId, (ChangeCounts, usize)>,
}

impl ChangedRows {
    /// Adds the change of a row key, unless the row has kept its value.
    pub fn add(&mut self, change: KeyChange) {
        if change.value == change.old_value {
            return;
        }
        let (counts, bytes_max) = self.parts.entry(row::table_of_key(&change.key)).or_default();
        counts.add(&change);
        let record = FeedChange { value: change.value, old_value: change.old_value, ..FeedChange::default() };
        let record = Bytes::from(record.encode_to_vec());
        *bytes_max = record.len().max(*bytes_max);
        self.records.put(Bytes::copy_from_slice(&change.key), record);
    }

    /// Spills the changes if they take too much memory.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be written.
    pub async fn spill_if_needed(&mut self) -> Result<()> {
        Ok(self.records.spill_if_needed(&SpillConfig::default()).await?)
    }

    /// Returns the IDs of the tables and partitions that have changes.
    pub fn physical_ids(&self) -> Vec<TableId> {
        self.parts.keys().copied().collect()
    }

    /// Returns the numbers of changed rows in a table.
    pub fn counts(&self, table: &TableInfo) -> ChangeCounts {
        let mut sum = ChangeCounts::default();
        for (counts, _) in table.physical_ids().iter().filter_map(|id| self.parts.get(id)) {
            sum.inserted += counts.inserted;
            sum.updated += counts.updated;
            sum.deleted += counts.deleted;
        }
        sum
    }

    /// Returns a cursor over the changed rows of a table.
    pub fn pages<'a>(&'a self, table: &'a TableInfo) -> Pages<'a> {
        let range = |id: TableId| {
            let (_, bytes_max) = self.parts.get(&id)?;
            Some((row::row_range(id), (PAGE_BYTES_MAX / (*bytes_max).max(1)).clamp(1, PAGE_ROWS_MAX)))
        };
        let ranges = table.physical_ids().into_iter().rev().filter_map(range).collect();
        Pages { records: &self.records, table, ranges }
    }
}

/// A cursor over the changed rows of one table.
pub struct Pages<'a> {
    records: &'a SpillMap,
    table: &'a TableInfo,
    /// The unread ranges, last first, each with its page size.
    ranges: Vec<(KeyRange, usize)>,
}

impl Pages<'_> {
    /// Returns the next rows in key order, which may be none before the end.
    ///
    /// # Errors
    ///
    /// Fails if a spill file cannot be read or a row cannot be decoded.
    pub fn next(&mut self, eval: &EvalContext) -> Result<Option<Vec<ChangedRow>>> {
        let Some((range, limit)) = self.ranges.pop() else { return Ok(None) };
        let (records, last) = self.records.page(&range, false, limit);
        self.records.check()?;
        self.ranges.extend(range_after(&range, last, false).map(|rest| (rest, limit)));
        let mut rows = Vec::with_capacity(records.len());
        for (key, record) in records {
            let FeedChange { value, old_value, .. } = FeedChange::decode(record)
                .map_err(|error| Error::internal(format!("cannot decode a changed row: {error}")))?;
            let handle = row::handle_of_row_key(self.table, &key)?;
            let decode = |stored: &Option<Bytes>| {
                stored.as_ref().map(|stored| row::decode_row(eval, self.table, &handle, stored)).transpose()
            };
            let before = decode(&old_value)?;
            let after = decode(&value)?;
            rows.push(ChangedRow { key, handle, before, after, stored_after: value });
        }
        Ok(Some(rows))
    }
}

/// A row before and after a transaction. It exists at one of these times at least.
pub struct ChangedRow {
    key: Bytes,
    handle: Handle,
    before: Option<Row>,
    after: Option<Row>,
    stored_after: Option<Bytes>,
}

impl ChangedRow {
    /// Returns the verb for the reversal of the change.
    pub fn action(&self) -> &'static str {
        match (&self.before, &self.after) {
            (None, _) => "delete",
            (_, None) => "insert",
            _ => "update",
        }
    }

    /// Describes the primary key, or else the hidden row ID.
    pub fn describe_key(&self, table: &TableInfo, eval: &EvalContext) -> String {
        let Some((primary, row)) = table.primary().zip(self.after.as_ref().or(self.before.as_ref())) else {
            return format!("row id {}", self.handle.as_i64().unwrap_or_default());
        };
        let parts = primary.columns.iter().map(|part| (&table.columns[part.offset], &row[part.offset]));
        let parts = parts.map(|(column, value)| format!("{}={}", column.name, describe(value, column, eval)));
        parts.collect::<Vec<_>>().join(", ")
    }

    /// Describes the values that the reversal changes, inserts or deletes.
    pub fn describe_values(&self, table: &TableInfo, eval: &EvalContext) -> String {
        let mut parts = Vec::new();
        for (offset, column) in table.public_columns() {
            let text = |row: &Row| describe(&row[offset], column, eval);
            match (&self.after, &self.before) {
                (Some(after), Some(before)) if after[offset] != before[offset] => {
                    parts.push(format!("{}: {} -> {}", column.name, text(after), text(before)));
                }
                (Some(row), None) | (None, Some(row)) => parts.push(format!("{}={}", column.name, text(row))),
                _ => {}
            }
        }
        parts.join(", ")
    }
}

/// Formats a value for a person, and shortens it if it is long.
fn describe(value: &Datum, column: &ColumnInfo, eval: &EvalContext) -> String {
    let ty = &column.ty;
    let is_number = !matches!(ty.tp, MysqlType::Enum | MysqlType::Set);
    let (mut text, quote) = match value {
        Datum::Null => ("NULL".to_owned(), ""),
        Datum::UInt(bits) if ty.tp == MysqlType::Bit => (format!("{bits:#b}"), ""),
        Datum::Bytes(bytes) if ty.tp != MysqlType::Json => {
            (format!("0x{}", hex::encode(&bytes[..bytes.len().min(VALUE_CHARS_MAX)])), "")
        }
        Datum::Int(_) | Datum::UInt(_) | Datum::Double(_) | Datum::Decimal(_) if is_number => {
            (to_text(value, ty), "")
        }
        _ => (to_text(&rutile_expr::timestamp::local_value(&eval.time_zone, value.clone(), ty).0, ty), "'"),
    };
    if let Some((end, _)) = text.char_indices().nth(VALUE_CHARS_MAX) {
        text.truncate(end);
        text.push_str("...");
    }
    format!("{quote}{text}{quote}")
}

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
        let place = match (self.table, self.key) {
            (Some(table), Some(key)) => format!("table '{table}', row ({key}): "),
            (Some(table), None) => format!("table '{table}': "),
            (None, _) => String::new(),
        };
        Error::CannotUndo { id, reason: place + &self.reason }
    }
}

/// All that is needed to undo a transaction.
pub struct Reversal {
    /// The start timestamp of the transaction.
    pub id: u64,
    pub tables: Vec<ChangedTable>,
    pub changes: ChangedRows,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Pass {
    Remove,
    Restore,
    CheckReferences,
}

/// The reason why one row cannot be restored.
enum Cause {
    Changed,
    Misplaced,
    Constraint(Error),
    /// A foreign key refers to the row. It is named if the account may see its table.
    Referenced(Option<String>),
}

impl Cause {
    fn describe(self) -> String {
        match self {
            Cause::Changed => "the row has changed since".to_owned(),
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
        if let Some(obstacle) = self.write(ctx, 1).await?.pop() {
            return Err(obstacle.into_error(self.id));
        }
        ctx.effects.add_affected(
            self.tables.iter().map(|changed| self.changes.counts(&changed.table).total()).sum(),
        );
        Ok(())
    }

    /// Writes as much of the reversal as possible, and returns the obstacles. It stops when it has
    /// `obstacles_max`.
    ///
    /// # Errors
    ///
    /// Fails on a lock wait timeout, a deadlock, a storage error or KILL.
    pub async fn write(&self, ctx: &StatementContext, obstacles_max: usize) -> Result<Vec<Obstacle>> {
        let eval = constraint::dml_context(&ctx.eval, false);
        let mut obstacles = Vec::new();
        let mut failed_keys = AHashSet::<Bytes>::new();
        for pass in [Pass::Remove, Pass::Restore, Pass::CheckReferences] {
            for changed in &self.tables {
                let table = &*changed.table;
                let mut pages = self.changes.pages(table);
                while let Some(mut rows) = pages.next(&eval)? {
                    rows.retain(|row| !failed_keys.contains(&row.key));
                    let mut writer = TableWriter::new(ctx, &eval, table).await?;
                    writer.disable_lazy_check();
                    let causes = match pass {
                        Pass::Remove => Box::pin(writer.remove_changed(&rows)).await?,
                        Pass::Restore => Box::pin(writer.restore_changed(&rows)).await?,
                        Pass::CheckReferences if writer.references.has_parents() || writer.has_children() => {
                            Box::pin(writer.check_references(&rows)).await?
                        }
                        Pass::CheckReferences => break,
                    };
                    for (position, cause) in causes {
                        let row = &rows[position];
                        failed_keys.insert(row.key.clone());
                        obstacles.push(Obstacle {
                            table: Some(changed.name()),
                            key: Some(row.describe_key(table, &eval)),
                            reason: cause.describe(),
                        });
                        if obstacles.len() >= obstacles_max {
                            return Ok(obstacles);
                        }
                    }
                    writer.finish().await?;
                    ctx.spill_writes().await?;
                    ctx.check_cancelled()?;
                    // A page may need no request at all.
                    tokio::task::yield_now().await;
                }
            }
        }
        Ok(obstacles)
    }
}

impl TableWriter<'_> {
    /// Returns whether a row must be deleted and inserted again, because other rows may need its unique keys.
    fn changes_unique_key(&self, before: &[Datum], after: &[Datum]) -> bool {
        self.table.indexes.iter().any(|index| index.unique && !has_same_values(index, before, after))
    }

    /// Locks the keys of the rows that exist after the transaction or, if `exists` is false, of the rows that
    /// it deleted. Returns the rows that have changed since the transaction or are in the wrong partition.
    async fn lock_changed(&mut self, rows: &[ChangedRow], exists: bool) -> Result<Causes> {
        let positions: Vec<usize> =
            (0..rows.len()).filter(|at| rows[*at].after.is_some() == exists).collect();
        let mut causes = Causes::new();
        for (done, &position) in positions.iter().enumerate() {
            if self.locks.needs_prefetch() {
                let keys: Vec<Bytes> = positions[done..].iter().map(|at| rows[*at].key.clone()).collect();
                self.locks.prefetch(keys, KeyMode::Overwrite).await?;
            }
            let row = &rows[position];
            let stored = self.locks.lock(&row.key, KeyMode::Overwrite).await?;
            if !self.is_as_left(row, stored)? {
                causes.insert(position, Cause::Changed);
            } else if !self.is_in_place(row) {
                causes.insert(position, Cause::Misplaced);
            }
        }
        Ok(causes)
    }

    fn is_as_left(&self, row: &ChangedRow, stored: Option<Bytes>) -> Result<bool> {
        if stored == row.stored_after {
            return Ok(true);
        }
        let Some((stored, after)) = stored.zip(row.after.as_ref()) else { return Ok(false) };
        // The same values can have several encodings.
        let current = row::decode_row(self.eval, self.table, &row.handle, &stored)?;
        Ok(row::encode_row(self.table, &current)? == row::encode_row(self.table, after)?)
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

    async fn remove_changed(&mut self, rows: &[ChangedRow]) -> Result<Causes> {
        let mut causes = self.lock_changed(rows, true).await?;
        let handles: Vec<Handle> =
            rows.iter().filter(|row| row.after.is_some()).map(|row| row.handle.clone()).collect();
        self.prefetch_locators(|_| handles.clone()).await?;
        for (position, row) in rows.iter().enumerate() {
            let Some(after) = row.after.as_ref().filter(|_| !causes.contains_key(&position)) else {
                continue;
            };
            match &row.before {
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

    async fn restore_changed(&mut self, rows: &[ChangedRow]) -> Result<Causes> {
        // The lock on an absent key lasts only if its page writes the key, so the first pass cannot take it.
        let mut causes = self.lock_changed(rows, false).await?;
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
