//! Transactional index backfill. Small optimistic transactions write the entries and lock the row keys, so a
//! concurrent row change makes the batch conflict and retry.
//!
//! Until a row has its entry in a unique index, a writer may give the same value to another row, and a later
//! change to either row deletes the other row's entry. Unique indexes are therefore compared with the rows
//! afterwards and repaired until they are complete at one timestamp. From then on, writers see every existing
//! value.

use std::sync::Arc;

use bytes::Bytes;
use rutile_client::{KvPair, ScanOptions, TxnMode, TxnOptions};
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_proto::key::KeyRange;
use rutile_schema::model::{IndexId, IndexInfo, TableInfo};
use rutile_schema::table::index::IndexEntry;
use rutile_schema::table::{index, index_kind, row};
use rutile_types::Datum;

use crate::job_context::progress::ProgressTracker;

/// Rows per transaction.
const BATCH_ROWS: usize = 256;
/// Maximum number of retries of a batch after write conflicts.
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
        while !range.is_empty() {
            self.ctx.check_cancelled()?;
            match self.fill_batch(&range).await {
                Ok((rows, next)) => {
                    done(rows, KeyRange::new(range.start, next.clone()));
                    range.start = next;
                    attempts = 0;
                }
                Err(Error::WriteConflict { .. }) if attempts < ATTEMPTS_MAX => attempts += 1,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Backfills the first batch of rows in `range`. Returns their number and the start key of the next
    /// batch.
    async fn fill_batch(&self, range: &KeyRange) -> Result<(u64, Bytes)> {
        let txn =
            self.ctx.client.begin(TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() }).await?;
        let options = ScanOptions { limit: Some(BATCH_ROWS), ..ScanOptions::default() };
        let pairs = txn.scan(range.clone(), options).await?.collect().await?;
        let Some(last) = pairs.last() else {
            txn.rollback().await?;
            return Ok((0, range.end.clone()));
        };
        let expected = self.entries(&pairs)?;
        let existing = txn.batch_get(distinct_keys(&expected)).await?;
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
        txn.locker().check_at_commit(pairs.iter().map(|pair| pair.key.clone()));
        txn.commit().await?;
        Ok((pairs.len() as u64, KeyRange::point(&last.key).end))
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

fn distinct_keys(expected: &[ExpectedEntry<'_>]) -> Vec<Bytes> {
    expected.iter().filter(|item| item.entry.distinct).map(|item| item.entry.key.clone()).collect()
}
