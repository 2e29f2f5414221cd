//! The three-way merge of a row that has changed again after the transaction that is undone.
//!
//! | Column of an updated row | Conflict | Result |
//! |---|---|---|
//! | The transaction did not change it | Never | Its current value |
//! | The transaction changed it | If it has changed since | Its earlier value |
//! | `ON UPDATE CURRENT_TIMESTAMP` | Never | Its earlier value, unless it has changed since |
//! | Generated | Never | Computed from the others |
//!
//! For a row that the transaction inserted or deleted, any difference is a conflict.
//!
//! Changes are known by key. A row that was moved to another key is two changes, and nothing connects them.
//! Reversing only one would lose or duplicate the row, so [`Merger::may_skip`] rules that out.

use std::hash::{DefaultHasher, Hasher};

use ahash::AHashSet;
use bytes::Bytes;
use rutile_base::Reservation;
use rutile_error::Result;
use rutile_expr::EvalContext;
use rutile_schema::model::{HandleKind, TableInfo};
use rutile_schema::table::constraint::{self, RowContext};
use rutile_schema::table::index;
use rutile_schema::table::row::{self, Row};
use rutile_types::Datum;

use super::{Cause, ChangedRow, ChangedRows};
use crate::context::StatementContext;
use crate::writer::is_row_error;

/// Approximate memory usage of a fingerprint in a set.
const FINGERPRINT_BYTES: usize = 24;

/// A later change that contradicts the reversal of a row.
pub(super) enum Conflict {
    /// The names of the columns that have changed.
    Columns(Vec<String>),
    Deleted,
    Inserted,
}

impl std::fmt::Display for Conflict {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Conflict::Columns(names) if names.len() == 1 => write!(f, "in column {}", names[0]),
            Conflict::Columns(names) => write!(f, "in columns {}", names.join(", ")),
            Conflict::Deleted => f.write_str("and is deleted"),
            Conflict::Inserted => f.write_str("and exists again"),
        }
    }
}

/// The [fingerprints](Merger::fingerprint) of the changed rows of a table.
struct Fingerprints {
    before: AHashSet<u64>,
    after: AHashSet<u64>,
    /// Whether the two sets are equal, as they are after an exchange of keys.
    are_equal: bool,
    memory: Reservation,
}

/// Merges later changes into the changed rows of one table.
pub(super) struct Merger<'a> {
    table: &'a TableInfo,
    /// The transaction's own changes.
    changes: &'a ChangedRows,
    ctx: &'a StatementContext,
    eval: &'a EvalContext,
    /// Whether the transaction can have given rows other keys, which shows as deletions and insertions.
    may_have_moves: bool,
    /// Computed when they are first needed.
    fingerprints: Option<Fingerprints>,
}

impl<'a> Merger<'a> {
    pub fn new(
        table: &'a TableInfo,
        changes: &'a ChangedRows,
        ctx: &'a StatementContext,
        eval: &'a EvalContext,
    ) -> Merger<'a> {
        let counts = changes.counts(table);
        let has_changeable_keys = table.handle != HandleKind::Hidden || table.partitioning.is_some();
        let may_have_moves = has_changeable_keys && counts.inserted > 0 && counts.deleted > 0;
        Merger { table, changes, ctx, eval, may_have_moves, fingerprints: None }
    }

    /// Replaces the later version of `change` with the row that is `stored` now, and the earlier version with
    /// the row to write. If that is impossible, returns the reason instead.
    pub async fn merge(&mut self, change: &mut ChangedRow, stored: Option<Bytes>) -> Result<Option<Cause>> {
        let decode = |stored: Bytes| row::decode_row(self.eval, self.table, &change.handle, &stored);
        let current = stored.map(decode).transpose()?;
        // The same values can have several encodings.
        if let Some((current, after)) = current.as_ref().zip(change.after.as_ref())
            && current.iter().zip(after).all(|(current, after)| current.is_identical(after))
        {
            return Ok(None);
        }
        if self.may_have_moves && Box::pin(self.is_moved(change)).await? {
            return Ok(Some(Cause::Moved));
        }
        let Some(current) = current else { return Ok(Some(Cause::Conflict(Conflict::Deleted))) };
        let Some(after) = &change.after else { return Ok(Some(Cause::Conflict(Conflict::Inserted))) };
        let Some(before) = &change.before else {
            let columns = self.table.public_columns();
            let changed = columns.filter(|(offset, _)| !current[*offset].is_identical(&after[*offset]));
            let names = changed.map(|(_, column)| column.name.clone()).collect();
            return Ok(Some(Cause::Conflict(Conflict::Columns(names))));
        };
        let mut merged = match merge_columns(self.table, before, after, &current) {
            Ok(merged) => merged,
            Err(conflict) => return Ok(Some(Cause::Conflict(conflict))),
        };
        let generated = self.ctx.generated_columns(self.table.id);
        let row_ctx = RowContext::for_update(1, false);
        match constraint::generate(self.eval, self.table, generated, &mut merged, row_ctx) {
            Err(error) if is_row_error(&error) => return Ok(Some(Cause::Constraint(error))),
            result => result?,
        }
        if index::handle_of_row(self.table, &merged)?.is_some_and(|handle| handle != change.handle) {
            return Ok(Some(Cause::WouldMove));
        }
        change.stored_before = Some(row::encode_row(self.table, &merged)?);
        change.stored_after = Some(row::encode_row(self.table, &current)?);
        change.before = Some(merged);
        change.after = Some(current);
        Ok(None)
    }

    /// Returns whether a conflicting row of the table can be left as it is while the others are reversed.
    ///
    /// A move can change any other column too, so values do not tell it from unrelated changes. It shows as a
    /// deletion and an insertion, and either becomes an update if another row has used the same key. Only
    /// changes that are all of one kind are therefore independent, unless they are an exchange of keys.
    pub async fn may_skip(&mut self) -> Result<bool> {
        // A hidden row ID is never changed or used again, but its row can move to another partition.
        if self.table.handle == HandleKind::Hidden {
            return Ok(!self.may_have_moves);
        }
        let counts = self.changes.counts(self.table);
        if counts.updated == counts.total() {
            return Ok(counts.updated == 1 || !self.fingerprints().await?.are_equal);
        }
        Ok(counts.inserted == counts.total() || counts.deleted == counts.total())
    }

    /// Returns whether a change looks like a part of a move: the values that left its key have arrived at a
    /// key, and those that arrived have left one. A merge would then give a later change to another row.
    async fn is_moved(&mut self, change: &ChangedRow) -> Result<bool> {
        let before = self.fingerprint(change.before.clone())?;
        let after = self.fingerprint(change.after.clone())?;
        let all = self.fingerprints().await?;
        Ok(before.is_none_or(|left| all.after.contains(&left))
            && after.is_none_or(|arrived| all.before.contains(&arrived)))
    }

    async fn fingerprints(&mut self) -> Result<&Fingerprints> {
        if self.fingerprints.is_none() {
            self.fingerprints = Some(self.read_fingerprints().await?);
        }
        Ok(self.fingerprints.as_ref().expect("the fingerprints have been read"))
    }

    async fn read_fingerprints(&self) -> Result<Fingerprints> {
        let memory = self.ctx.memory.reserve();
        let mut all =
            Fingerprints { before: AHashSet::new(), after: AHashSet::new(), are_equal: false, memory };
        let mut pages = self.changes.pages(self.table);
        while let Some(rows) = pages.next(self.eval)? {
            for row in rows {
                all.before.extend(self.fingerprint(row.before)?);
                all.after.extend(self.fingerprint(row.after)?);
            }
            all.memory.resize((all.before.len() + all.after.len()) * FINGERPRINT_BYTES)?;
            self.ctx.check_cancelled()?;
            tokio::task::yield_now().await;
        }
        all.are_equal = all.before == all.after;
        Ok(all)
    }

    /// Hashes the values of a row that stay the same when its key is updated. Without a clustered key, any
    /// column may decide the partition, so all rows are alike.
    fn fingerprint(&self, row: Option<Row>) -> Result<Option<u64>> {
        let Some(mut row) = row else { return Ok(None) };
        let key = self.table.primary().filter(|primary| self.table.is_clustered(primary));
        for (offset, column) in self.table.columns.iter().enumerate() {
            let is_key = key.is_none_or(|key| key.columns.iter().any(|part| part.offset == offset));
            if is_key || column.on_update_now || column.generated.is_some() {
                row[offset] = Datum::Null;
            }
        }
        let mut hasher = DefaultHasher::new();
        hasher.write(&row::encode_row(self.table, &row)?);
        Ok(Some(hasher.finish()))
    }
}

/// Returns the `current` row without the update from `before` to `after`. Its generated columns are yet to be
/// computed.
fn merge_columns(
    table: &TableInfo,
    before: &[Datum],
    after: &[Datum],
    current: &[Datum],
) -> std::result::Result<Row, Conflict> {
    let mut merged = current.to_vec();
    let mut conflicts = Vec::new();
    for (offset, column) in table.columns.iter().enumerate() {
        if column.generated.is_some() || before[offset].is_identical(&after[offset]) {
            continue;
        }
        if current[offset].is_identical(&after[offset]) {
            merged[offset] = before[offset].clone();
        } else if !column.on_update_now {
            conflicts.push(column.name.clone());
        }
    }
    if conflicts.is_empty() { Ok(merged) } else { Err(Conflict::Columns(conflicts)) }
}
