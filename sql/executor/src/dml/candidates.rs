//! The rows that a statement changes: found, locked, and each taken once.
//!
//! Every statement that changes rows goes the same way, chunk by chunk: find them (the plan's reader, which does not see what the
//! statement itself has written), lock them ([`crate::operator::lock`]: if one has changed meanwhile, all runs again, so the whole condition
//! is judged by the rows under the locks), take each row once, however often a join finds it; then build the new row, check it, and
//! write row and entries ([`TableWriter`](crate::writer::TableWriter)).

use std::collections::{HashSet, VecDeque};

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_expr::Reservation;
use rutile_expr::array::Reader;
use rutile_expr::types::{Datum, FieldType};

use crate::operator;
use crate::operator::lock;
use crate::operator::{ExecContext, RowStream};
use rutile_catalog::table::{Handle, Row, row};
use rutile_error::Result;
use rutile_planner::plan::logical::{LockClause, LockWait};
use rutile_planner::plan::{DmlTarget, PhysicalPlan};

/// Rows that are changed together,
pub const CHUNK_ROWS: usize = 1024;
/// fewer if they take more than this.
const CHUNK_BYTES: usize = 16 << 20;
/// What a set takes for a key besides its bytes.
const KEPT_KEY_BYTES: usize = 48;

/// The rows of a plan in chunks.
pub struct Chunks {
    batches: RowStream,
    types: Vec<FieldType>,
    ctx: ExecContext,
    /// Read, and not given yet.
    rows: VecDeque<Row>,
    /// What the rows take, about.
    held: Reservation,
    ended: bool,
}

impl Chunks {
    pub fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<Chunks> {
        Ok(Chunks {
            batches: operator::open(plan, ctx)?,
            types: plan.schema.columns.iter().map(|column| column.ty.clone()).collect(),
            ctx: ctx.clone(),
            rows: VecDeque::new(),
            held: ctx.statement.memory.reserve(),
            ended: false,
        })
    }

    /// The next rows; none at the end.
    pub async fn next(&mut self) -> Result<Vec<Row>> {
        while self.rows.len() < CHUNK_ROWS && self.held.bytes() < CHUNK_BYTES && !self.ended {
            self.ctx.statement.check_cancelled()?;
            match self.batches.next().await {
                Some(batch) => {
                    let batch = batch?;
                    self.held.grow(batch.get_array_memory_size())?;
                    self.push(&batch);
                }
                None => self.ended = true,
            }
        }
        let rows: Vec<Row> = self.rows.drain(..self.rows.len().min(CHUNK_ROWS)).collect();
        if self.rows.is_empty() {
            self.held.resize(0)?;
        }
        Ok(rows)
    }

    /// Whether everything was given.
    pub fn is_over(&self) -> bool {
        self.ended && self.rows.is_empty()
    }

    fn push(&mut self, batch: &RecordBatch) {
        let columns = batch.columns().iter().zip(&self.types);
        let readers: Vec<Reader<'_>> = columns.map(|(array, ty)| Reader::new(array.as_ref(), ty)).collect();
        let row = |at| readers.iter().map(|reader| reader.get(at)).collect();
        self.rows.extend((0..batch.num_rows()).map(row));
    }
}

/// A row of the reader, and whose rows in it are to be changed.
pub struct Candidate {
    pub row: Row,
    /// By target; `None` where an outer join found no row, or where the row was there before.
    pub handles: Vec<Option<Handle>>,
}

/// The rows that UPDATE and DELETE change.
pub struct Candidates<'p> {
    chunks: Chunks,
    targets: &'p [DmlTarget],
    /// By target: the keys of rows taken before. `None` where no row comes twice.
    taken: Option<Vec<HashSet<Vec<u8>>>>,
    /// What the keys take, about.
    taken_held: Reservation,
    locks: bool,
}

impl<'p> Candidates<'p> {
    pub fn open(reader: &PhysicalPlan, targets: &'p [DmlTarget], ctx: &ExecContext) -> Result<Self> {
        Ok(Candidates {
            chunks: Chunks::open(reader, ctx)?,
            targets,
            taken_held: ctx.statement.memory.reserve(),
            taken: reader.repeats_rows().then(|| vec![HashSet::new(); targets.len()]),
            locks: lock::takes_locks(ctx) && !reader.locks_first(),
        })
    }

    /// The next rows, locked; `None` at the end.
    pub async fn next(&mut self) -> Result<Option<Vec<Candidate>>> {
        let rows = self.chunks.next().await?;
        if rows.is_empty() {
            return Ok(None);
        }
        if self.locks {
            let keys = rows.iter().flat_map(|row| self.targets.iter().filter_map(|target| key(target, row)));
            let keys = keys.map(Bytes::copy_from_slice).collect();
            let clause = LockClause { exclusive: true, wait: LockWait::Default };
            lock::lock_rows(keys, clause, &self.chunks.ctx).await?;
        }
        let mut candidates = Vec::with_capacity(rows.len());
        let mut kept_bytes = 0;
        for row in rows {
            let mut handles = Vec::with_capacity(self.targets.len());
            for (at, target) in self.targets.iter().enumerate() {
                let key = key(target, &row).filter(|key| match &mut self.taken {
                    Some(taken) => {
                        kept_bytes += KEPT_KEY_BYTES + key.len();
                        taken[at].insert(key.to_vec())
                    }
                    None => true,
                });
                handles.push(key.map(|key| row::handle_of_row_key(&target.table, key)).transpose()?);
            }
            candidates.push(Candidate { row, handles });
        }
        self.taken_held.grow(kept_bytes)?;
        Ok(Some(candidates))
    }

    /// Whether everything was given.
    pub fn is_over(&self) -> bool {
        self.chunks.is_over()
    }
}

/// The key of a target's row.
fn key<'r>(target: &DmlTarget, row: &'r [Datum]) -> Option<&'r [u8]> {
    match &row[target.first_column + target.table.columns.len()] {
        Datum::Bytes(key) => Some(key),
        _ => None,
    }
}
