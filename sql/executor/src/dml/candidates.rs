//! Finds, locks and deduplicates the rows that a DML statement modifies.
//!
//! Every DML statement processes its rows chunk by chunk:
//!
//! 1. Lock and read them with the plan's reader, which does not see the statement's own writes.
//! 2. Skip rows that a join has already produced.
//! 3. Build and check the new row, and write it and its index entries with `TableWriter`.
//!
//! InnoDB finishes each row before it locks the next, so a statement that waits or fails holds no later row. To
//! behave the same with whole pages, a page of a single table is written tentatively, without waiting. If that
//! fails, its writes are undone, the locks after its first row are given back, and the statement continues with
//! that row alone.

use std::collections::{HashSet, VecDeque};

use arrow::record_batch::RecordBatch;
use futures::StreamExt;
use rutile_client::{LockWait, Savepoint};
use rutile_expr::{Expr, Reservation, Warnings};
use rutile_expr::array::DatumReader;
use rutile_expr::types::{Datum, FieldType};

use crate::operator;
use crate::operator::scan::locking::LockingReader;
use crate::operator::{ExecContext, RowStream, filter, limit};
use crate::writer::is_row_error;
use rutile_catalog::statistics::TableDelta;
use rutile_catalog::table::{Handle, Row, row};
use rutile_error::{Error, Result};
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
    /// Opens a plan. If `reads_ahead` is false, each batch of a locking read is returned as soon as it arrives.
    ///
    /// # Errors
    ///
    /// Fails if the plan cannot be opened.
    pub fn open(plan: &PhysicalPlan, reads_ahead: bool, ctx: &ExecContext) -> Result<RowChunks> {
        let is_paced = !reads_ahead && ctx.statement.txn.is_pessimistic() && plan.locks_rows();
        Ok(RowChunks {
            batches: operator::open(plan, ctx)?,
            types: plan.schema.columns.iter().map(|column| column.ty.clone()).collect(),
            ctx: ctx.clone(),
            rows: VecDeque::new(),
            reservation: ctx.statement.memory.reserve(),
            ended: false,
            rows_min: if is_paced || filters_by_variables(plan) { 1 } else { CHUNK_ROWS },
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
                    self.rows.extend(to_rows(&batch, &self.types));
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
}

fn to_rows(batch: &RecordBatch, types: &[FieldType]) -> Vec<Row> {
    let columns = batch.columns().iter().zip(types);
    let readers: Vec<DatumReader<'_>> = columns.map(|(array, ty)| DatumReader::new(array.as_ref(), ty)).collect();
    (0..batch.num_rows()).map(|index| readers.iter().map(|reader| reader.get(index)).collect()).collect()
}

/// Reads the pages of a single table's locking scan, each of which may be given back after its first row.
struct TentativePages {
    reader: LockingReader,
    /// The projections above the scan, lowest first.
    projections: Vec<(Vec<Expr>, arrow::datatypes::SchemaRef)>,
    types: Vec<FieldType>,
    ctx: ExecContext,
    /// Maximum number of rows in the next page. It drops to one after a failure and then doubles.
    rows_max: usize,
    /// The state to return to if the current page is tentative and fails.
    undo: Option<PageUndo>,
    /// The first row of a page that was given back.
    retried: Option<Row>,
}

/// The state of a statement before it wrote a page.
struct PageUndo {
    savepoint: Savepoint,
    warning_count: u64,
    changes: Vec<TableDelta>,
    first_row: Row,
}

impl TentativePages {
    /// Returns `None` unless the plan is a locking scan below nothing but projections and limits.
    fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<Option<TentativePages>> {
        let (mut scan, mut projections, mut rows) = (plan, Vec::new(), usize::MAX);
        loop {
            scan = match &scan.node {
                PhysicalNode::Gather(gather) => &gather.input,
                PhysicalNode::Project { input, exprs } if !exprs.iter().any(Expr::is_row_wise) => {
                    projections.insert(0, (exprs.clone(), scan.schema.arrow()));
                    input
                }
                PhysicalNode::Limit { input, limit: clause } if clause.offset.is_none() => {
                    rows = rows.min(limit::bounds(clause, &ctx.eval)?.count);
                    input
                }
                _ => break,
            };
        }
        let mut readers = LockingReader::for_plan(scan, ctx)?.unwrap_or_default();
        let Some(mut reader) = readers.pop().filter(|_| readers.is_empty()) else { return Ok(None) };
        reader.limit_to(rows);
        Ok(Some(TentativePages {
            reader,
            projections,
            types: plan.schema.columns.iter().map(|column| column.ty.clone()).collect(),
            ctx: ctx.clone(),
            rows_max: usize::MAX,
            undo: None,
            retried: None,
        }))
    }

    async fn next(&mut self) -> Result<Vec<Row>> {
        if let Some(row) = self.retried.take() {
            return Ok(vec![row]);
        }
        let Some(mut batch) = self.reader.read(self.rows_max).await? else { return Ok(Vec::new()) };
        for (exprs, schema) in &self.projections {
            batch = filter::project(&batch, exprs, schema, &self.ctx.eval)?;
        }
        let rows = to_rows(&batch, &self.types);
        match self.ctx.statement.txn.active_transaction().filter(|_| self.reader.is_ahead()) {
            Some(txn) => {
                self.undo = Some(PageUndo {
                    savepoint: txn.savepoint(),
                    warning_count: self.ctx.eval.warnings.count(),
                    changes: self.ctx.statement.effects.changes(),
                    first_row: rows[0].clone(),
                });
            }
            None => self.reader.keep().await?,
        }
        Ok(rows)
    }

    async fn finish_page(&mut self, result: Result<()>) -> Result<bool> {
        self.rows_max = self.rows_max.saturating_mul(2);
        let Some(undo) = self.undo.take() else { return result.map(|()| true) };
        match result {
            Ok(()) => return self.reader.keep().await.map(|()| true),
            Err(error) if error != Error::LockNowait && !is_row_error(&error) => return Err(error),
            Err(_) => {}
        }
        let statement = &self.ctx.statement;
        if let Some(txn) = statement.txn.active_transaction() {
            txn.rollback_to(undo.savepoint);
            txn.release_undone_locks().await?;
        }
        statement.effects.restore_changes(undo.changes);
        truncate_warnings(&self.ctx.eval.warnings, undo.warning_count);
        self.reader.keep_first().await?;
        (self.rows_max, self.retried) = (1, Some(undo.first_row));
        Ok(false)
    }
}

/// Removes all but the first `count` warnings.
fn truncate_warnings(warnings: &Warnings, count: u64) {
    let stored = warnings.list();
    warnings.clear();
    for warning in stored.into_iter().take(count as usize) {
        warnings.push(warning.level, warning.code, warning.message);
    }
    warnings.add_count(count - warnings.count());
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

/// The source of the candidates.
enum Input {
    Chunks(Box<RowChunks>),
    Pages(Box<TentativePages>),
}

/// The rows that UPDATE and DELETE modify. The outcome of writing each chunk must be passed to
/// [`Candidates::finish_chunk`].
pub struct Candidates<'p> {
    input: Input,
    targets: &'p [DmlTarget],
    /// The row keys already returned, per target. `None` if the reader cannot repeat rows.
    seen: Option<Vec<HashSet<Vec<u8>>>>,
    /// Memory reserved for `seen`, approximately.
    seen_reservation: Reservation,
    lock_wait_ms: u64,
}

impl<'p> Candidates<'p> {
    /// Opens the reader. With `reads_ahead`, rows are locked well before they are written, as MySQL does for an
    /// UPDATE of the key that it scans.
    ///
    /// # Errors
    ///
    /// Fails if the reader cannot be opened.
    pub fn open(
        reader: &PhysicalPlan,
        targets: &'p [DmlTarget],
        reads_ahead: bool,
        ctx: &ExecContext,
    ) -> Result<Self> {
        // The rows of a page that is given back are evaluated again.
        let is_repeatable = !ctx.properties.assigns_variables && !ctx.properties.may_block;
        // A row that a page releases after its writes may have become the parent of one of them.
        let may_release_parent = !ctx.statement.txn.locks_gaps()
            && targets.iter().any(|target| super::may_have_cascaded(1, &target.table, ctx));
        let pages = match !reads_ahead && is_repeatable && !may_release_parent && ctx.statement.txn.is_pessimistic() {
            true => TentativePages::open(reader, ctx)?,
            false => None,
        };
        Ok(Candidates {
            input: match pages {
                Some(pages) => Input::Pages(Box::new(pages)),
                None => Input::Chunks(Box::new(RowChunks::open(reader, reads_ahead, ctx)?)),
            },
            targets,
            seen_reservation: ctx.statement.memory.reserve(),
            seen: reader.may_repeat_rows().then(|| vec![HashSet::new(); targets.len()]),
            lock_wait_ms: ctx.statement.settings.lock_wait_timeout_ms,
        })
    }

    /// Returns the next chunk of rows, locked, or `None` at the end.
    ///
    /// # Errors
    ///
    /// Fails if reading or locking fails.
    pub async fn next(&mut self) -> Result<Option<Vec<Candidate>>> {
        let rows = match &mut self.input {
            Input::Chunks(chunks) => chunks.next().await?,
            Input::Pages(pages) => pages.next().await?,
        };
        if rows.is_empty() {
            return Ok(None);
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

    /// Returns how the writes of the current chunk wait for locks.
    pub fn lock_wait(&self) -> LockWait {
        match &self.input {
            Input::Pages(pages) if pages.undo.is_some() => LockWait::NoWait,
            _ => LockWait::TimeoutMs(self.lock_wait_ms),
        }
    }

    /// Ends the current chunk, whose writes had this result. Returns false if they were undone, in which case its
    /// rows will be returned again.
    ///
    /// # Errors
    ///
    /// Returns the error in `result` if it is final, or fails if locks cannot be released.
    pub async fn finish_chunk(&mut self, result: Result<()>) -> Result<bool> {
        match &mut self.input {
            Input::Chunks(_) => result.map(|()| true),
            Input::Pages(pages) => pages.finish_page(result).await,
        }
    }

    /// Returns whether all rows are known to have been returned.
    pub fn is_exhausted(&self) -> bool {
        matches!(&self.input, Input::Chunks(chunks) if chunks.is_exhausted())
    }
}

/// Returns the row key of a target in a reader row.
fn key<'r>(target: &DmlTarget, row: &'r [Datum]) -> Option<&'r [u8]> {
    match &row[target.first_column + target.table.columns.len()] {
        Datum::Bytes(key) => Some(key),
        _ => None,
    }
}
