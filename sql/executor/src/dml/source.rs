//! The rows that a DML statement reads, in chunks.
//!
//! InnoDB finishes each row before it locks the next, so a statement that waits or fails holds no later row.
//! To behave the same with whole pages, a page of a single table is written tentatively, without waiting. If
//! that fails, its writes are undone, the locks after its first row are released, and the statement continues
//! with that row alone.

use std::collections::VecDeque;
use std::sync::Arc;

use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_base::future::boxed;
use rutile_client::{LockWait, Savepoint};
use rutile_error::{Error, Result};
use rutile_expr::{Expr, Warnings, batch};
use rutile_planner::context::FastPath;
use rutile_planner::plan::physical::PointGet;
use rutile_planner::plan::{PhysicalNode, PhysicalPlan, SchemaRef};
use rutile_schema::model::TableInfo;
use rutile_schema::table::Row;
use rutile_types::array::DatumReader;

use crate::context::RowCounts;
use crate::operator;
use crate::operator::scan::locking::{LockedRows, LockingReader};
use crate::operator::scan::point_get;
use crate::operator::scan::stored_row::StoredRow;
use crate::operator::{ExecContext, RowStream, limit};
use crate::writer::is_row_error;

/// Maximum number of rows in a chunk.
pub const CHUNK_ROWS: usize = 1024;
/// A chunk is cut short once its rows take this many bytes.
pub const CHUNK_BYTES: usize = 16 << 20;

/// The rows of a statement's reader. The outcome of writing each chunk must be passed to
/// [`RowSource::finish_chunk`].
pub struct RowSource<'p> {
    input: Input<'p>,
    lock_wait_ms: u64,
    /// See [`RowSource::skip_decoding`].
    unread_columns: &'p [usize],
    /// The stored values of the current chunk's rows, if they were decoded from those.
    stored_rows: Vec<Bytes>,
}

enum Input<'p> {
    /// A point get with the id of its plan node, until it has run.
    Point(Option<(&'p PointGet, usize, &'p ExecContext)>),
    Chunks(Box<RowChunks>),
    Pages(Box<TentativePages>),
}

impl<'p> RowSource<'p> {
    /// Opens the reader. With `reads_ahead`, rows are locked well before they are written, as MySQL does if a
    /// statement writes to the key that it scans.
    ///
    /// # Errors
    ///
    /// Fails if the reader cannot be opened.
    pub fn open(reader: &'p PhysicalPlan, reads_ahead: bool, ctx: &'p ExecContext) -> Result<RowSource<'p>> {
        let lock_wait_ms = ctx.statement.settings.lock_wait_timeout_ms;
        if let PhysicalNode::PointGet(get) = &reader.node
            && point_get::is_direct(get, ctx)
        {
            return Ok(RowSource {
                input: Input::Point(Some((get, reader.id, ctx))),
                lock_wait_ms,
                unread_columns: &[],
                stored_rows: Vec::new(),
            });
        }
        // The rows of a page that is undone are evaluated again.
        let is_repeatable = !ctx.properties.assigns_variables && !ctx.properties.may_block;
        let pages = if !reads_ahead && is_repeatable && ctx.statement.txn.is_pessimistic() {
            TentativePages::open(reader, ctx)?
        } else {
            None
        };
        let input = match pages {
            Some(pages) => Input::Pages(Box::new(pages)),
            None => Input::Chunks(Box::new(RowChunks::open(reader, reads_ahead, ctx)?)),
        };
        Ok(RowSource { input, lock_wait_ms, unread_columns: &[], stored_rows: Vec::new() })
    }

    /// Lets the rows have placeholders for the [unread columns](rutile_planner::plan::UpdatePlan) of an UPDATE
    /// or DELETE. An UPDATE must then copy those cells from [`RowSource::take_stored_rows`].
    pub fn skip_decoding(&mut self, unread_columns: &'p [usize]) {
        self.unread_columns = unread_columns;
    }

    /// Returns the stored value of each row of the current chunk. If it returns none, the rows have no
    /// placeholders.
    pub fn take_stored_rows(&mut self) -> Vec<Bytes> {
        std::mem::take(&mut self.stored_rows)
    }

    /// Returns the next chunk, which is empty at the end.
    ///
    /// # Errors
    ///
    /// Fails if reading or locking fails, the statement is cancelled or the memory quota is exceeded.
    pub async fn next(&mut self) -> Result<Vec<Row>> {
        self.stored_rows.clear();
        match &mut self.input {
            Input::Point(point) => {
                let Some((get, node, ctx)) = point.take() else { return Ok(Vec::new()) };
                let Some(stored) = point_get::fetch(get, ctx, false).await? else {
                    count_rows(node, 0, ctx);
                    return Ok(Vec::new());
                };
                let row = point_get::output(get, &stored, self.unread_columns, &ctx.eval)?;
                self.stored_rows.push(stored.value);
                count_rows(node, usize::from(row.is_some()), ctx);
                Ok(row.into_iter().collect())
            }
            Input::Chunks(chunks) => boxed(|| chunks.next()).await,
            Input::Pages(pages) => {
                let rows = boxed(|| pages.next(self.unread_columns, &mut self.stored_rows)).await?;
                pages.page_rows = rows.len();
                if rows.is_empty() {
                    // A scan that finds nothing has a count too.
                    count_rows(pages.node, 0, &pages.ctx);
                }
                Ok(rows)
            }
        }
    }

    /// Returns how the writes of the current chunk wait for locks.
    pub fn lock_wait(&self) -> LockWait {
        match &self.input {
            Input::Pages(pages) if pages.undo.is_some() => LockWait::NoWait,
            _ => LockWait::TimeoutMs(self.lock_wait_ms),
        }
    }

    /// Ends the current chunk, whose writes had this result. Returns false if they were undone, in which case
    /// its rows will be returned again.
    ///
    /// # Errors
    ///
    /// Returns the error in `result` if it is final, or fails if locks cannot be released.
    pub async fn finish_chunk(&mut self, result: Result<()>) -> Result<bool> {
        match &mut self.input {
            Input::Point(_) | Input::Chunks(_) => result.map(|()| true),
            Input::Pages(pages) => {
                let is_kept = boxed(|| pages.finish_page(result)).await;
                if !matches!(is_kept, Ok(false)) {
                    count_rows(pages.node, pages.page_rows, &pages.ctx);
                }
                is_kept
            }
        }
    }

    /// Returns whether all rows are known to have been returned.
    pub fn is_exhausted(&self) -> bool {
        match &self.input {
            Input::Point(point) => point.is_none(),
            Input::Chunks(chunks) => chunks.is_exhausted(),
            Input::Pages(_) => false,
        }
    }
}

/// Counts rows of a plan node that runs without its operator, for the record of slow executions.
fn count_rows(node: usize, rows: usize, ctx: &ExecContext) {
    ctx.statement.eval.session.stage.add_operator_rows(node, rows as u64);
}

/// Reads the rows of a plan in chunks.
struct RowChunks {
    batches: RowStream,
    schema: SchemaRef,
    ctx: ExecContext,
    /// Rows that were read but not returned yet. They are at most a chunk and a batch, and are not charged,
    /// like any batch between two operators.
    rows: VecDeque<Row>,
    ended: bool,
    /// Number of rows to collect before returning a chunk.
    rows_min: usize,
}

impl RowChunks {
    /// Opens a plan. If `reads_ahead` is false, each batch of a locking read is returned as soon as it
    /// arrives.
    fn open(plan: &PhysicalPlan, reads_ahead: bool, ctx: &ExecContext) -> Result<RowChunks> {
        let is_paced = !reads_ahead && ctx.statement.txn.is_pessimistic() && plan.locks_rows();
        Ok(RowChunks {
            batches: operator::open(plan, ctx)?,
            schema: Arc::clone(&plan.schema),
            ctx: ctx.clone(),
            rows: VecDeque::new(),
            ended: false,
            rows_min: if is_paced || filters_by_variables(plan) { 1 } else { CHUNK_ROWS },
        })
    }

    async fn next(&mut self) -> Result<Vec<Row>> {
        let mut bytes = 0;
        while self.rows.len() < self.rows_min && bytes < CHUNK_BYTES && !self.ended {
            self.ctx.statement.check_cancelled()?;
            match self.batches.next().await {
                Some(batch) => {
                    let rows = to_rows(&batch?, &self.schema);
                    bytes += rows.iter().map(|row| super::row_bytes(row)).sum::<usize>();
                    self.rows.extend(rows);
                }
                None => self.ended = true,
            }
        }
        Ok(self.rows.drain(..self.rows.len().min(CHUNK_ROWS)).collect())
    }

    fn is_exhausted(&self) -> bool {
        self.ended && self.rows.is_empty()
    }
}

fn to_rows(batch: &RecordBatch, schema: &SchemaRef) -> Vec<Row> {
    let columns = batch.columns().iter().zip(&schema.columns);
    let readers: Vec<DatumReader<'_>> =
        columns.map(|(array, column)| DatumReader::new(array.as_ref(), &column.ty)).collect();
    (0..batch.num_rows()).map(|index| readers.iter().map(|reader| reader.get(index)).collect()).collect()
}

/// Reads the pages of a single table's locking scan, each of which may be released after its first row.
struct TentativePages {
    reader: LockingReader,
    /// The id of the scan's plan node.
    node: usize,
    /// Number of rows in the current page. They are counted when it ends, unless they will be read again.
    page_rows: usize,
    /// The projections above the scan, lowest first.
    projections: Vec<(Vec<Expr>, arrow::datatypes::SchemaRef)>,
    schema: SchemaRef,
    ctx: ExecContext,
    /// Maximum number of rows in the next page. It drops to one after a failure and then doubles.
    rows_max: usize,
    /// The state to return to if the current page is tentative and fails.
    undo: Option<PageUndo>,
    /// The first row of a page that was undone.
    retried: Option<LockedRows>,
}

/// The state of a statement before it wrote a page.
struct PageUndo {
    savepoint: Savepoint,
    warning_count: u64,
    counts: RowCounts,
    /// The first row, before the projections.
    first_row: LockedRows,
}

impl TentativePages {
    /// Returns `None` unless the plan is a locking scan with only projections and limits above it.
    fn open(plan: &PhysicalPlan, ctx: &ExecContext) -> Result<Option<TentativePages>> {
        let mut scan = plan;
        let mut projections = Vec::new();
        let mut rows = usize::MAX;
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
        // A page releases the locks of its rejected rows after its writes. In a table that references itself,
        // a rejected row may by then be the parent of a written row.
        let is_own_parent = |table: &TableInfo| super::may_have_cascaded(1, table, ctx);
        if !ctx.statement.txn.locks_gaps() && scan.access().is_some_and(|access| is_own_parent(&access.table))
        {
            return Ok(None);
        }
        let mut readers = LockingReader::for_plan(scan, &ctx.combining_ranges(plan))?.unwrap_or_default();
        let Some(mut reader) = readers.pop().filter(|_| readers.is_empty()) else { return Ok(None) };
        reader.limit_to(rows);
        Ok(Some(TentativePages {
            reader,
            node: scan.id,
            page_rows: 0,
            projections,
            schema: Arc::clone(&plan.schema),
            ctx: ctx.clone(),
            rows_max: usize::MAX,
            undo: None,
            retried: None,
        }))
    }

    /// Returns the rows of the next page. If it decodes them from their stored values, it skips the columns
    /// at the offsets `unread`, and appends the values to `stored_rows`.
    async fn next(&mut self, unread: &[usize], stored_rows: &mut Vec<Bytes>) -> Result<Vec<Row>> {
        if let Some(row) = self.retried.take() {
            return self.decode(row, unread, stored_rows);
        }
        let rows_max = if self.ctx.statement.allows(FastPath::TentativeWrites) { self.rows_max } else { 1 };
        let rows = self.reader.read_rows(rows_max, self.projections.is_empty()).await?;
        let Some(rows) = rows else { return Ok(Vec::new()) };
        match self.ctx.statement.txn.active_transaction().filter(|_| self.reader.is_ahead()) {
            Some(txn) => {
                self.undo = Some(PageUndo {
                    savepoint: txn.savepoint(),
                    warning_count: self.ctx.eval.warnings.count(),
                    counts: self.ctx.statement.effects.row_counts(),
                    first_row: rows.first(1),
                });
            }
            None => self.reader.keep().await?,
        }
        self.decode(rows, unread, stored_rows)
    }

    fn decode(&self, rows: LockedRows, unread: &[usize], stored_rows: &mut Vec<Bytes>) -> Result<Vec<Row>> {
        let pairs = match rows {
            LockedRows::Batch(batch) => return self.project(batch),
            LockedRows::Stored(pairs) => pairs,
        };
        let access = self.reader.access();
        let mut rows = Vec::with_capacity(pairs.len());
        stored_rows.reserve(pairs.len());
        for pair in pairs {
            let stored = StoredRow::new(&access.table, pair)?;
            rows.push(stored.decode(access, unread, &self.ctx.eval)?);
            stored_rows.push(stored.value);
        }
        Ok(rows)
    }

    fn project(&self, mut batch: RecordBatch) -> Result<Vec<Row>> {
        for (exprs, schema) in &self.projections {
            batch = batch::project(&batch, exprs, schema, &self.ctx.eval)?;
        }
        Ok(to_rows(&batch, &self.schema))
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
            txn.locker().release_undone_locks().await?;
        }
        statement.effects.restore_row_counts(undo.counts);
        truncate_warnings(&self.ctx.eval.warnings, undo.warning_count);
        self.reader.keep_first().await?;
        self.rows_max = 1;
        self.retried = Some(undo.first_row);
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

/// Returns whether a plan's conditions may read user variables that the statement assigns for the rows that
/// it has returned so far. Such a plan must not be read ahead.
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
