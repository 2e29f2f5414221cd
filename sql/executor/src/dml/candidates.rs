//! Finds, locks and deduplicates the rows that a DML statement modifies.
//!
//! Every DML statement processes its rows chunk by chunk:
//!
//! 1. Read them with the plan's reader, which does not see the statement's own writes.
//! 2. Lock them. If one has changed since it was read, the statement is retried, so the whole condition is
//!    evaluated on locked rows.
//! 3. Skip rows that a join has already produced.
//! 4. Build and check the new row, and write it and its index entries with `TableWriter`.

use std::collections::{HashSet, VecDeque};

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_expr::Reservation;
use rutile_expr::array::DatumReader;
use rutile_expr::types::{Datum, FieldType};

use crate::operator;
use crate::operator::lock;
use crate::operator::{ExecContext, RowStream};
use rutile_catalog::table::{Handle, Row, row};
use rutile_error::Result;
use rutile_planner::plan::logical::{LockClause, LockWaitPolicy};
use rutile_planner::plan::{DmlTarget, PhysicalNode, PhysicalPlan};

/// Maximum number of rows in a chunk.
pub const CHUNK_ROWS: usize = 1024;
/// A chunk is cut short once its rows take this many bytes.
pub const CHUNK_BYTES: usize = 16 << 20;
/// Estimated overhead per key in a hash set.
const KEY_OVERHEAD_BYTES: usize = 48;

/// Reads the rows of a plan in chunks.
pub struct RowChunks {
    batches: RowStream,
    types: Vec<FieldType>,
    ctx: ExecContext,
    /// Rows that were read but not returned yet.
    rows: VecDeque<Row>,
    /// Memory reserved for `rows`, approximately.
    reservation: Reservation,
    ended: bool,
    /// Number of rows to collect before returning a chunk.
    rows_min: usize,
}

impl RowChunks {
    /// # Errors
    ///
    /// Fails if the plan cannot be opened.
    pub fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<RowChunks> {
        Ok(RowChunks {
            batches: operator::open(plan, ctx)?,
            types: plan.schema.columns.iter().map(|column| column.ty.clone()).collect(),
            ctx: ctx.clone(),
            rows: VecDeque::new(),
            reservation: ctx.statement.memory.reserve(),
            ended: false,
            rows_min: if filters_by_variables(plan) { 1 } else { CHUNK_ROWS },
        })
    }

    /// Returns the next chunk, which is empty at the end.
    ///
    /// # Errors
    ///
    /// Fails if the plan fails, the statement is cancelled or the memory quota is exceeded.
    pub async fn next(&mut self) -> Result<Vec<Row>> {
        while self.rows.len() < self.rows_min && self.reservation.bytes() < CHUNK_BYTES && !self.ended {
            self.ctx.statement.check_cancelled()?;
            match self.batches.next().await {
                Some(batch) => {
                    let batch = batch?;
                    self.reservation.grow(batch.get_array_memory_size())?;
                    self.push(&batch);
                }
                None => self.ended = true,
            }
        }
        let rows: Vec<Row> = self.rows.drain(..self.rows.len().min(CHUNK_ROWS)).collect();
        if self.rows.is_empty() {
            self.reservation.resize(0)?;
        }
        Ok(rows)
    }

    /// Returns whether all rows have been returned.
    pub fn is_exhausted(&self) -> bool {
        self.ended && self.rows.is_empty()
    }

    fn push(&mut self, batch: &RecordBatch) {
        let columns = batch.columns().iter().zip(&self.types);
        let readers: Vec<DatumReader<'_>> =
            columns.map(|(array, ty)| DatumReader::new(array.as_ref(), ty)).collect();
        let row = |index| readers.iter().map(|reader| reader.get(index)).collect();
        self.rows.extend((0..batch.num_rows()).map(row));
    }
}

/// Returns whether a plan's conditions may read user variables that the statement assigns for the rows that it
/// has returned so far. Such a plan must not be read ahead.
fn filters_by_variables(plan: &PhysicalPlan) -> bool {
    match &plan.node {
        PhysicalNode::Filter { predicates, .. } => {
            predicates.iter().any(|predicate| predicate.any_call(&|call| call.func.name == "getvar_now"))
        }
        PhysicalNode::Project { input, .. } | PhysicalNode::Limit { input, .. } => {
            filters_by_variables(input)
        }
        _ => false,
    }
}

/// A row of the reader, with the handles of the target rows to modify.
pub struct Candidate {
    pub row: Row,
    /// The handle for each target; `None` if an outer join found no match or the row was already returned.
    pub handles: Vec<Option<Handle>>,
}

/// The rows that UPDATE and DELETE modify.
pub struct Candidates<'p> {
    chunks: RowChunks,
    targets: &'p [DmlTarget],
    /// The row keys already returned, per target. `None` if the reader cannot repeat rows.
    seen: Option<Vec<HashSet<Vec<u8>>>>,
    /// Memory reserved for `seen`, approximately.
    seen_reservation: Reservation,
    locks: bool,
}

impl<'p> Candidates<'p> {
    /// # Errors
    ///
    /// Fails if the reader cannot be opened.
    pub fn open(reader: &PhysicalPlan, targets: &'p [DmlTarget], ctx: &ExecContext) -> Result<Self> {
        Ok(Candidates {
            chunks: RowChunks::open(reader, ctx)?,
            targets,
            seen_reservation: ctx.statement.memory.reserve(),
            seen: reader.may_repeat_rows().then(|| vec![HashSet::new(); targets.len()]),
            locks: lock::takes_locks(ctx) && !reader.locks_before_read(),
        })
    }

    /// Returns the next chunk of rows, locked, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if reading or locking fails, or with `RowsChanged` if a row changed before it was locked.
    pub async fn next(&mut self) -> Result<Option<Vec<Candidate>>> {
        let rows = self.chunks.next().await?;
        if rows.is_empty() {
            return Ok(None);
        }
        if self.locks {
            let keys = rows.iter().flat_map(|row| self.targets.iter().filter_map(|target| key(target, row)));
            let keys = keys.map(Bytes::copy_from_slice).collect();
            let clause = LockClause { exclusive: true, wait: LockWaitPolicy::Default };
            lock::lock_rows(keys, clause, &self.chunks.ctx).await?;
        }
        let mut candidates = Vec::with_capacity(rows.len());
        let mut seen_bytes = 0;
        for row in rows {
            let mut handles = Vec::with_capacity(self.targets.len());
            for (index, target) in self.targets.iter().enumerate() {
                let key = key(target, &row).filter(|key| match &mut self.seen {
                    Some(seen) => {
                        seen_bytes += KEY_OVERHEAD_BYTES + key.len();
                        seen[index].insert(key.to_vec())
                    }
                    None => true,
                });
                handles.push(key.map(|key| row::handle_of_row_key(&target.table, key)).transpose()?);
            }
            candidates.push(Candidate { row, handles });
        }
        self.seen_reservation.grow(seen_bytes)?;
        Ok(Some(candidates))
    }

    /// Returns whether all rows have been returned.
    pub fn is_exhausted(&self) -> bool {
        self.chunks.is_exhausted()
    }
}

/// Returns the row key of a target in a reader row.
fn key<'r>(target: &DmlTarget, row: &'r [Datum]) -> Option<&'r [u8]> {
    match &row[target.first_column + target.table.columns.len()] {
        Datum::Bytes(key) => Some(key),
        _ => None,
    }
}
