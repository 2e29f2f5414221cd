//! Row locking for locking reads and DML.
//!
//! Rows are read at one timestamp and locked afterwards. If another transaction commits in between, a row may
//! no longer match the statement, and other rows may match now. The statement is then retried at a new
//! timestamp (`Error::RowsChanged`) and keeps the locks it holds, so its final result is based on the rows as
//! they are under its locks.

use arrow::array::{Array, BinaryArray, BooleanArray};
use arrow::record_batch::RecordBatch;
use bytes::Bytes;
use futures::StreamExt;
use rutile_client::{LockOptions, LockWait as ClientWait, LockedValue, TxnMode};

use super::limit;
use super::{ExecContext, RowStream};
use crate::operator;
use rutile_catalog::table::row;
use rutile_error::{Error, Result};
use rutile_planner::plan::logical::{LockClause, LockWaitPolicy, LockedTable};
use rutile_planner::plan::physical::PhysicalLock;

/// Number of rows that are locked in one batch.
const LOCK_BATCH_ROWS: usize = 1024;

/// Returns whether the statement locks rows. An optimistic autocommit statement does not; it checks its
/// writes at commit.
pub fn takes_locks(ctx: &ExecContext) -> bool {
    ctx.statement.txn.is_pessimistic() || ctx.statement.txn.is_explicit()
}

fn options(clause: LockClause, ctx: &ExecContext) -> LockOptions {
    let wait = match clause.wait {
        LockWaitPolicy::NoWait => ClientWait::NoWait,
        LockWaitPolicy::SkipLocked => ClientWait::SkipLocked,
        LockWaitPolicy::Default => ClientWait::TimeoutMs(ctx.statement.settings.lock_wait_timeout_ms),
    };
    LockOptions { wait, shared: !clause.exclusive, ..LockOptions::default() }
}

/// Locks a key and returns its current value. Returns `None` if the key does not exist or is skipped by SKIP
/// LOCKED.
///
/// # Errors
///
/// Fails on a lock wait timeout, a deadlock, a NOWAIT conflict or a storage error.
pub async fn lock_value(key: Bytes, clause: LockClause, ctx: &ExecContext) -> Result<Option<Bytes>> {
    let txn = ctx.statement.txn.transaction_for(row::table_of_key(&key)).await?;
    let only_existing = !ctx.statement.txn.locks_missing_keys();
    let options = LockOptions { return_values: true, only_existing, ..options(clause, ctx) };
    let locked = txn.lock_keys(vec![key], options).await?.pop();
    Ok(locked.filter(|locked| !locked.skipped).and_then(|locked| locked.value))
}

/// Locks rows that were read from the statement's current view. Returns for each row whether it is now
/// locked; only rows skipped by SKIP LOCKED are not.
///
/// # Errors
///
/// Fails with `RowsChanged` if a row has changed since it was read, or if a lock cannot be acquired.
pub async fn lock_rows(keys: Vec<Bytes>, clause: LockClause, ctx: &ExecContext) -> Result<Vec<bool>> {
    let Some(table) = keys.first().map(|key| row::table_of_key(key)) else { return Ok(Vec::new()) };
    let read_ts = ctx.statement.txn.current_view().await?.ts();
    let txn = ctx.statement.txn.transaction_for(table).await?;
    let locked = txn.lock_keys(keys, options(clause, ctx)).await?;
    let changed = |key: &LockedValue| !key.skipped && key.locked_at > read_ts;
    match txn.mode() == TxnMode::Pessimistic && locked.iter().any(changed) {
        true => Err(Error::RowsChanged),
        false => Ok(locked.iter().map(|key| !key.skipped).collect()),
    }
}

/// Opens the Lock operator.
pub(crate) fn open(lock: &PhysicalLock, ctx: &ExecContext) -> Result<RowStream> {
    let input = operator::open(&lock.input, ctx)?;
    if !takes_locks(ctx) {
        return Ok(input);
    }
    let bounds = lock.limit.as_ref().map(|clause| limit::bounds(clause, &ctx.eval)).transpose()?;
    let remaining = bounds.map_or(usize::MAX, limit::Bounds::fetch);
    let state = LockState { input, tables: lock.tables.clone(), remaining, ctx: ctx.clone() };
    Ok(futures::stream::try_unfold(state, |mut state| async move {
        Ok(state.next().await?.map(|batch| (batch, state)))
    })
    .boxed())
}

struct LockState {
    input: RowStream,
    tables: Vec<LockedTable>,
    /// Number of rows still needed.
    remaining: usize,
    ctx: ExecContext,
}

impl LockState {
    async fn next(&mut self) -> Result<Option<RecordBatch>> {
        while self.remaining > 0 {
            self.ctx.statement.check_cancelled()?;
            let Some(batch) = self.next_coalesced().await? else { return Ok(None) };
            let batch = lock(batch, self.remaining, &self.tables, &self.ctx).await?;
            self.remaining -= batch.num_rows().min(self.remaining);
            if batch.num_rows() > 0 {
                return Ok(Some(batch));
            }
        }
        Ok(None)
    }

    /// Coalesces small batches, because each batch costs a lock request.
    async fn next_coalesced(&mut self) -> Result<Option<RecordBatch>> {
        let mut batches: Vec<RecordBatch> = Vec::new();
        let mut rows = 0;
        while rows < LOCK_BATCH_ROWS.min(self.remaining) {
            let Some(batch) = self.input.next().await else { break };
            let batch = batch?;
            rows += batch.num_rows();
            batches.push(batch);
        }
        match batches.as_slice() {
            [] => Ok(None),
            [batch] => Ok(Some(batch.clone())),
            [first, ..] => Ok(Some(arrow::compute::concat_batches(&first.schema(), &batches)?)),
        }
    }
}

/// Locks up to `needed` rows of a batch, and removes the rows that are skipped or not needed.
async fn lock(
    batch: RecordBatch,
    needed: usize,
    tables: &[LockedTable],
    ctx: &ExecContext,
) -> Result<RecordBatch> {
    let mut acquired = vec![false; batch.num_rows()];
    let (mut next, mut locked_count) = (0, 0);
    while next < acquired.len() && locked_count < needed {
        let end = acquired.len().min(next.saturating_add(needed - locked_count));
        acquired[next..end].fill(true);
        for table in tables {
            let (mut indices, mut row_keys) = (Vec::new(), Vec::new());
            {
                let keys = keys(&batch, table)?;
                for row in (next..end).filter(|row| acquired[*row] && keys.is_valid(*row)) {
                    indices.push(row);
                    row_keys.push(Bytes::copy_from_slice(keys.value(row)));
                }
            }
            let locked = lock_rows(row_keys, table.clause, ctx).await?;
            for (row, locked) in indices.into_iter().zip(locked) {
                acquired[row] = locked;
            }
        }
        locked_count += acquired[next..end].iter().filter(|is_locked| **is_locked).count();
        next = end;
    }
    match acquired.iter().all(|is_locked| *is_locked) {
        true => Ok(batch),
        false => Ok(arrow::compute::filter_record_batch(&batch, &BooleanArray::from(acquired))?),
    }
}

fn keys<'a>(batch: &'a RecordBatch, table: &LockedTable) -> Result<&'a BinaryArray> {
    let column = batch.column(table.key).as_any().downcast_ref();
    column.ok_or_else(|| Error::internal("row key column is not binary"))
}
