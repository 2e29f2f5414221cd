//! Transactional index backfill. Small optimistic transactions write the entries and lock the row keys, so a
//! concurrent row change makes the batch conflict and retry. Each conflict shrinks the batch. A single row
//! is locked pessimistically, so that its writers cannot starve the backfill.
//!
//! Until a row has its entry in a unique index, a writer may give the same value to another row, and a later
//! change to either row deletes the other row's entry. Unique indexes are therefore compared with the rows
//! afterwards and repaired until they are complete at one timestamp. From then on, writers see every existing
//! value.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{KvPair, LockOptions, LockWait, ScanOptions, Transaction, TxnMode, TxnOptions};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{IndexId, IndexInfo, TableInfo};
use rutile_schema::table::index::IndexEntry;
use rutile_schema::table::{index, index_kind, row};
use rutile_types::Datum;

use crate::job_context::progress::ProgressTracker;

/// Maximum number of rows per transaction.
const BATCH_ROWS_MAX: usize = 256;
/// The factor by which a conflict shrinks the batch. Each success doubles it.
const SHRINK_FACTOR: usize = 4;
/// Time for which a row's lock is awaited before the job checks whether it has been cancelled.
const LOCK_WAIT_MS: u64 = 1000;
/// Maximum number of retries of a batch after conflicts, and of repairs of a unique index.
const ATTEMPTS_MAX: usize = 100;

/// Backfills the ranges that `progress` does not record as finished.
///
/// # Errors
///
/// Returns `DupEntry` if existing rows violate a unique index. Also fails on cancellation or a storage error.
pub async fn fill(
    table: &TableInfo,
    indexes: &[IndexId],
    progress: &ProgressTracker,
    ctx: &StatementContext,
) -> Result<()> {
    let added: Vec<&IndexInfo> =
        table.indexes.iter().map(|index| &**index).filter(|index| indexes.contains(&index.id)).collect();

    let backfill = TxnBackfill { table, indexes: added, ctx };
    for range in progress.remaining_in(&row::row_range(table.id)) {
        backfill
            .fill_range(range, |rows, done| {
                progress.add_rows(rows);
                progress.finish(done);
            })
            .await?;
    }
    let unique = backfill.indexes.into_iter().filter(|index| index.unique).collect();
    TxnBackfill { table, indexes: unique, ctx }.repair_unique().await
}

struct TxnBackfill<'a> {
    table: &'a TableInfo,
    indexes: Vec<&'a IndexInfo>,
    ctx: &'a StatementContext,
}

/// An index entry that a row must have.
struct ExpectedEntry<'a> {
    index: &'a IndexInfo,
    entry: IndexEntry,
    row_key: Bytes,
    row: Arc<Vec<Datum>>,
}

impl<'a> TxnBackfill<'a> {
    /// Rewrites missing unique index entries until none are missing.
    async fn repair_unique(&self) -> Result<()> {
        if self.indexes.is_empty() || self.table.id.is_temporary() {
            return Ok(());
        }
        for _ in 0..ATTEMPTS_MAX {
            let snapshot = self.ctx.client.snapshot(self.ctx.client.timestamp().await?);
            let mut pages = snapshot.scan(row::row_range(self.table.id), ScanOptions::default());
            let mut is_complete = true;
            while let Some(page) = pages.next_page().await? {
                self.ctx.check_cancelled()?;
                let expected = self.entries(&page)?;
                let stored = snapshot.batch_get(distinct_keys(&expected)).await?;
                for ExpectedEntry { entry, row_key, .. } in expected {
                    if entry.distinct && stored.get(&entry.key) != Some(&entry.value) {
                        is_complete = false;
                        self.fill_range(KeyRange::point(&row_key), |_, _| ()).await?;
                    }
                }
            }
            if is_complete {
                return Ok(());
            }
        }
        Err(Error::internal("index entries did not converge during backfill"))
    }

    /// Backfills a row range. Calls `done` with the row count and key range of each batch.
    async fn fill_range(&self, mut range: KeyRange, done: impl Fn(u64, KeyRange)) -> Result<()> {
        let mut attempts = 0;
        let mut batch_rows = BATCH_ROWS_MAX;
        while !range.is_empty() {
            self.ctx.check_cancelled()?;
            match self.fill_batch(&range, batch_rows).await {
                Ok((rows, next)) => {
                    done(rows, KeyRange::new(range.start, next.clone()));
                    range.start = next;
                    attempts = 0;
                    batch_rows = (2 * batch_rows).min(BATCH_ROWS_MAX);
                }
                Err(Error::LockWaitTimeout) => {}
                Err(Error::WriteConflict { .. } | Error::Deadlock | Error::LockLost)
                    if attempts < ATTEMPTS_MAX =>
                {
                    attempts += 1;
                    batch_rows = (batch_rows / SHRINK_FACTOR).max(1);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Backfills the first `batch_rows` rows in `range`. Returns their number and the start key of the next
    /// batch.
    async fn fill_batch(&self, range: &KeyRange, batch_rows: usize) -> Result<(u64, Bytes)> {
        let is_locking = batch_rows == 1;
        let mode = if is_locking { TxnMode::Pessimistic } else { TxnMode::Optimistic };
        let txn = self.ctx.client.begin(TxnOptions { mode, ..TxnOptions::default() }).await?;
        let options = ScanOptions { limit: Some(batch_rows), ..ScanOptions::default() };
        let mut pairs = txn.scan(range.clone(), options).await?.collect().await?;
        let Some(next) = pairs.last().map(|last| KeyRange::point(&last.key).end) else {
            txn.rollback().await?;
            return Ok((0, range.end.clone()));
        };
        let row_keys: Vec<Bytes> = pairs.iter().map(|pair| pair.key.clone()).collect();
        if is_locking {
            pairs = lock_and_read(&txn, row_keys).await?;
        } else {
            txn.locker().check_at_commit(row_keys);
        }
        let expected = self.entries(&pairs)?;
        let existing: HashMap<Bytes, Bytes> = if is_locking {
            let entries = lock_and_read(&txn, distinct_keys(&expected)).await?;
            entries.into_iter().map(|pair| (pair.key, pair.value)).collect()
        } else {
            txn.batch_get(distinct_keys(&expected)).await?.into_iter().collect()
        };
        for ExpectedEntry { index, entry, row, .. } in expected {
            let other =
                existing.get(&entry.key).cloned().or_else(|| txn.buffered_write(&entry.key).flatten());
            match other {
                Some(value) if entry.distinct && value != entry.value => {
                    return Err(index::duplicate_entry_error(&self.ctx.eval, self.table, index, &row));
                }
                Some(_) if entry.distinct => {}
                _ => txn.put(entry.key, entry.value)?,
            }
        }
        txn.commit().await?;
        Ok((pairs.len() as u64, next))
    }

    fn entries(&self, rows: &[KvPair]) -> Result<Vec<ExpectedEntry<'a>>> {
        let table = self.table;
        let eval = &self.ctx.eval;
        let mut expected = Vec::with_capacity(rows.len() * self.indexes.len());
        for pair in rows {
            let handle = row::handle_of_row_key(table, &pair.key)?;
            let row = Arc::new(row::decode_row(eval, table, &handle, &pair.value)?);
            for &index in &self.indexes {
                for entry in index_kind::entries(table, index, &row, &handle)? {
                    expected.push(ExpectedEntry {
                        index,
                        entry,
                        row_key: pair.key.clone(),
                        row: Arc::clone(&row),
                    });
                }
            }
        }
        Ok(expected)
    }
}

/// Locks keys, and returns the latest values of those that exist.
async fn lock_and_read(txn: &Transaction, keys: Vec<Bytes>) -> Result<Vec<KvPair>> {
    let options = LockOptions {
        wait: LockWait::TimeoutMs(LOCK_WAIT_MS),
        return_values: true,
        ..LockOptions::default()
    };
    let locked = txn.locker().lock_keys(keys.clone(), options).await?;
    Ok(keys
        .into_iter()
        .zip(locked)
        .filter_map(|(key, locked)| Some(KvPair { key, value: locked.value? }))
        .collect())
}

fn distinct_keys(expected: &[ExpectedEntry<'_>]) -> Vec<Bytes> {
    expected.iter().filter(|item| item.entry.distinct).map(|item| item.entry.key.clone()).collect()
}
