//! Finds, locks and deduplicates the rows that a DML statement modifies.
//!
//! Every DML statement processes its rows chunk by chunk:
//!
//! 1. Lock and read them with the plan's reader, which does not see the statement's own writes.
//! 2. Skip rows that a join has already produced.
//! 3. Build and check the new row, and write it and its index entries with `TableWriter`.

use bytes::Bytes;
use rutile_error::Result;
use rutile_planner::plan::{DmlTarget, PhysicalPlan};
use rutile_schema::table::{Handle, Row, row};
use rutile_types::Datum;
use smallvec::SmallVec;

use super::source::RowSource;
use crate::key_set::KeySet;
use crate::operator::ExecContext;

/// A row of the reader, with the handles of the target rows to modify.
pub struct Candidate {
    pub row: Row,
    /// The handle for each target; `None` if an outer join found no match or the row was already returned.
    pub handles: SmallVec<Option<Handle>, 1>,
    /// The stored value of the row, if `row` may have placeholders for cells of it.
    pub stored_row: Option<Bytes>,
}

/// The rows that UPDATE and DELETE modify.
pub struct Candidates<'p> {
    pub source: RowSource<'p>,
    targets: &'p [DmlTarget],
    /// The row keys already returned, per target. Empty if the reader cannot repeat rows.
    seen: Vec<KeySet>,
}

impl<'p> Candidates<'p> {
    /// Opens the reader. See [`RowSource::open`] for `reads_ahead`.
    ///
    /// # Errors
    ///
    /// Fails if the reader cannot be opened.
    pub fn open(
        reader: &'p PhysicalPlan,
        targets: &'p [DmlTarget],
        reads_ahead: bool,
        ctx: &'p ExecContext,
    ) -> Result<Self> {
        let sets = if reader.may_repeat_rows() { targets.len() } else { 0 };
        Ok(Candidates {
            source: RowSource::open(reader, reads_ahead, ctx)?,
            targets,
            seen: (0..sets).map(|_| KeySet::default()).collect(),
        })
    }

    /// Lets the rows of the only target have placeholders for the columns that the plan does not read, unless
    /// something outside the plan may look at them: a stored program, a cascade that comes back to a row, or a
    /// foreign key of another table. Returns the offsets of the columns that may have placeholders.
    pub fn skip_decoding(&mut self, unread_columns: &'p [usize], ctx: &ExecContext) -> &'p [usize] {
        if unread_columns.is_empty() || ctx.statement.programs.is_some() {
            return &[];
        }
        let table = &self.targets[0].table;
        let is_unread =
            |name: &String| table.column(name).is_none_or(|(offset, _)| unread_columns.contains(&offset));
        let referrers = ctx.statement.schema.referrers(table.id);
        let mut keys = referrers.iter().map(|referrer| &referrer.table.foreign_keys[referrer.key]);
        if super::may_have_cascaded(1, table, ctx) || keys.any(|key| key.parent_columns.iter().any(is_unread))
        {
            return &[];
        }
        self.source.skip_decoding(unread_columns);
        unread_columns
    }

    /// Returns the next chunk of rows, locked, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if reading, locking or spilling fails.
    pub async fn next(&mut self) -> Result<Option<Vec<Candidate>>> {
        let rows = self.source.next().await?;
        if rows.is_empty() {
            return Ok(None);
        }
        let mut candidates = Vec::with_capacity(rows.len());
        let mut stored_rows = self.source.take_stored_rows().into_iter();
        for row in rows {
            let mut handles = SmallVec::with_capacity(self.targets.len());
            for (index, target) in self.targets.iter().enumerate() {
                let key = match (key(target, &row), self.seen.get_mut(index)) {
                    (Some(key), Some(seen)) => seen.insert(key)?.then_some(key),
                    (key, _) => key,
                };
                handles.push(key.map(|key| row::handle_of_row_key(&target.table, key)).transpose()?);
            }
            candidates.push(Candidate { row, handles, stored_row: stored_rows.next() });
        }
        for seen in &mut self.seen {
            Box::pin(seen.spill_if_needed()).await?;
        }
        Ok(Some(candidates))
    }
}

/// Returns the row key of a target in a reader row.
fn key<'r>(target: &DmlTarget, row: &'r [Datum]) -> Option<&'r [u8]> {
    match &row[target.first_column + target.table.columns.len()] {
        Datum::Bytes(key) => Some(key),
        _ => None,
    }
}
