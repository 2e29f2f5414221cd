//! A set of rows of any size, for DISTINCT aggregates and recursive `UNION DISTINCT`.
//!
//! The keys are in the hash table that GROUP BY uses, and compare as there: NULL equals NULL, and negative
//! zero equals zero. When the table outgrows the statement's memory, they move to a [`KeySet`], which spills
//! to disk. From then on the table only saves lookups of recent keys, and is dropped whenever it is full.

use std::sync::Arc;

use arrow::array::{ArrayRef, BooleanArray};
use arrow::datatypes::{Field, Schema, SchemaRef};
use arrow::record_batch::RecordBatch;
use arrow::row::{RowConverter, SortField};
use datafusion_common::float_semantics::normalize_floats;
use datafusion_expr::EmitTo;
use datafusion_physical_plan::aggregates::group_values::{GroupValues, new_group_values};
use datafusion_physical_plan::aggregates::order::GroupClustering;
use futures::{StreamExt, TryStreamExt};
use rutile_base::{MemoryTracker, Reservation};
use rutile_error::Result;
use rutile_expr::Expr;
use rutile_operators::error::from_datafusion;
use rutile_operators::memory_pool::may_buffer;
use rutile_types::batch_size::{row_bytes_max, rows_per_batch};
use sha2::{Digest, Sha256};

use super::cooperative::with_yielding;
use super::{ExecContext, RowStream};
use crate::key_set::KeySet;

/// Maximum size of the hash table, whatever the quota. Its strings have 32-bit offsets.
const TABLE_BYTES_MAX: usize = 1 << 30;
/// Number of keys that are added to a [`KeySet`] between two yield points.
const STEP_ROWS_MAX: usize = 1024;
/// Longer keys are spilled as their SHA-256 digests. The index of a spill file, which stays in memory, would
/// otherwise hold most of them.
const SPILLED_KEY_BYTES_MAX: usize = 256;

/// A set of rows, which are equal if their keys are.
pub(super) struct RowSet {
    keys: Vec<Expr>,
    /// The recent keys, or all keys if none have been spilled.
    table: Option<Box<dyn GroupValues>>,
    /// The charge for `table`.
    reservation: Reservation,
    /// All keys, once the table has been full.
    spilled: Option<KeySet>,
}

impl RowSet {
    /// Creates an empty set. There must be at least one key, and strings must be given as their sort keys.
    pub(super) fn new(keys: Vec<Expr>, ctx: &ExecContext) -> RowSet {
        RowSet { keys, table: None, reservation: ctx.statement.memory.reserve(), spilled: None }
    }

    /// Removes all rows.
    pub(super) fn clear(&mut self) {
        self.table = None;
        self.spilled = None;
        self.reservation.force_resize(0);
    }

    /// Adds the rows of a batch, and returns which were new. Of equal rows, that is the first.
    ///
    /// # Errors
    ///
    /// Fails if a key cannot be evaluated, a spill file cannot be written or read, or the statement is
    /// cancelled.
    pub(super) async fn insert(&mut self, batch: &RecordBatch, ctx: &ExecContext) -> Result<BooleanArray> {
        let mut keys = Vec::with_capacity(self.keys.len());
        for key in &self.keys {
            keys.push(key.eval(&ctx.eval, batch)?);
        }
        let mut table = match self.table.take() {
            Some(table) => table,
            None => new_group_values(schema_of(&keys), &GroupClustering::None).map_err(from_datafusion)?,
        };
        let mut is_new = insert_in_table(table.as_mut(), &keys)?;
        if let Some(spilled) = &mut self.spilled {
            Box::pin(insert_spilling(spilled, keys, &mut is_new, ctx)).await?;
        }
        if self.try_charge(table.size(), &ctx.statement.memory) {
            self.table = Some(table);
            return Ok(BooleanArray::from(is_new));
        }
        if self.spilled.is_none() {
            let mut all = vec![true; table.len()];
            let keys = table.emit(EmitTo::All).map_err(from_datafusion)?;
            drop(table);
            Box::pin(insert_spilling(self.spilled.insert(KeySet::default()), keys, &mut all, ctx)).await?;
        }
        self.reservation.force_resize(0);
        Ok(BooleanArray::from(is_new))
    }

    /// Charges the table if it may stay in memory.
    fn try_charge(&mut self, bytes: usize, memory: &MemoryTracker) -> bool {
        let held_bytes = self.reservation.bytes();
        bytes <= TABLE_BYTES_MAX.min(memory.share_bytes() / 2)
            && may_buffer(memory, held_bytes, bytes.saturating_sub(held_bytes))
            && self.reservation.resize(bytes).is_ok()
    }
}

fn schema_of(keys: &[ArrayRef]) -> SchemaRef {
    let fields: Vec<Field> = keys.iter().map(|key| Field::new("", key.data_type().clone(), true)).collect();
    Arc::new(Schema::new(fields))
}

/// Adds keys to a hash table, and returns which were new.
fn insert_in_table(table: &mut dyn GroupValues, keys: &[ArrayRef]) -> Result<Vec<bool>> {
    let known = table.len();
    let mut numbers = Vec::new();
    table.intern(keys, &mut numbers).map_err(from_datafusion)?;
    // New keys are numbered from `known` on, but not always in the order of their rows.
    let mut is_unseen = vec![true; table.len() - known];
    let is_new = |number: usize| number >= known && std::mem::take(&mut is_unseen[number - known]);
    Ok(numbers.into_iter().map(is_new).collect())
}

/// Adds the keys for which `is_new` is set to `set`, and clears the flags of those that it already has.
async fn insert_spilling(
    set: &mut KeySet,
    keys: Vec<ArrayRef>,
    is_new: &mut [bool],
    ctx: &ExecContext,
) -> Result<()> {
    let mut parts = with_yielding(in_steps(RecordBatch::try_new(schema_of(&keys), keys)?), ctx);
    let mut start = 0;
    while let Some(part) = parts.try_next().await? {
        insert_encoded(set, part.columns(), &mut is_new[start..])?;
        start += part.num_rows();
        set.spill_if_needed().await?;
    }
    Ok(())
}

fn in_steps(keys: RecordBatch) -> RowStream {
    let count = keys.num_rows();
    let step = rows_per_batch(row_bytes_max(&keys)).min(STEP_ROWS_MAX);
    let part = move |start: usize| Ok(keys.slice(start, step.min(count - start)));
    futures::stream::iter((0..count).step_by(step).map(part)).boxed()
}

/// Performs one step of [`insert_spilling`].
fn insert_encoded(set: &mut KeySet, keys: &[ArrayRef], is_new: &mut [bool]) -> Result<()> {
    let keys: Vec<ArrayRef> = keys.iter().map(normalize_floats).collect();
    let fields = keys.iter().map(|key| SortField::new(key.data_type().clone())).collect();
    let rows = RowConverter::new(fields)?.convert_columns(&keys)?;
    for (row, is_new) in rows.iter().zip(is_new).filter(|(_, is_new)| **is_new) {
        *is_new = match row.data() {
            key if key.len() > SPILLED_KEY_BYTES_MAX => set.insert(&Sha256::digest(key))?,
            key => set.insert(key)?,
        };
    }
    Ok(())
}
