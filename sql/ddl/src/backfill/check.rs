//! Uniqueness check after a backfill by ingestion, during which writers could not see all entries. See the
//! parent module.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use rutile_client::{Client, ReadView, ScanOptions, Snapshot, TxnMode, TxnOptions};
use rutile_expr::EvalContext;
use rutile_proto::key::KeyRange;

use super::PendingUniqueCheck;
use rutile_error::{Error, Result};
use rutile_executor::context::StatementContext;
use rutile_schema::model::{IndexInfo, TableInfo};
use rutile_schema::table::{Handle, index, index_kind, row};
use rutile_statistics::sample;

/// Number of keys checked concurrently.
const CHECK_CONCURRENCY: usize = 16;
/// Maximum number of attempts to repair a key after write conflicts.
const ATTEMPTS_MAX: usize = 100;

/// Checks every unique index key written during the backfill. Restores an entry that was deleted on behalf of
/// another row that briefly had the same value.
///
/// # Errors
///
/// Returns `DupEntry` if two rows have the same key. Also fails on cancellation or a storage error.
pub async fn verify_unique(
    pending: PendingUniqueCheck,
    table: &TableInfo,
    ctx: &StatementContext,
) -> Result<()> {
    let client = &ctx.client;
    let eval = &*ctx.eval;
    let snapshot = client.snapshot(client.timestamp().await?);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    for index in pending.indexes.iter().filter(|index| index.unique) {
        let checker = UniqueChecker { pending: &pending, table, index, eval, client };
        let index_range = index::index_range(table, index);
        // Deleted entries may precede the first live entry.
        let mut parts = sample::split_range(&snapshot, index_range.clone(), threads).await?;
        match parts.first_mut() {
            Some(first) => first.start = index_range.start,
            None => parts.push(index_range),
        }
        try_join_all(parts.into_iter().map(|part| checker.verify_range(&snapshot, part, ctx))).await?;
    }
    Ok(())
}

struct UniqueChecker<'a> {
    pending: &'a PendingUniqueCheck,
    table: &'a TableInfo,
    index: &'a IndexInfo,
    eval: &'a EvalContext,
    client: &'a Client,
}

/// The stored and the expected value of an index key, and the keys of the rows involved.
struct KeyState {
    rows: Vec<Bytes>,
    stored: Option<Bytes>,
    expected: Option<Bytes>,
}

impl UniqueChecker<'_> {
    async fn verify_range(&self, snapshot: &Snapshot, range: KeyRange, ctx: &StatementContext) -> Result<()> {
        let options =
            ScanOptions { changed_since: Some(self.pending.snapshot.ts()), ..ScanOptions::default() };
        let mut changed = snapshot.scan(range, options);
        while let Some(page) = changed.next_page().await? {
            ctx.check_cancelled()?;
            let view = ReadView::from(snapshot.clone());
            let mut checks = FuturesUnordered::new();
            for pair in page {
                if checks.len() == CHECK_CONCURRENCY {
                    checks.next().await.transpose()?;
                }
                checks.push(self.verify_key(&view, pair.key));
            }
            while checks.next().await.transpose()?.is_some() {}
        }
        Ok(())
    }

    async fn verify_key(&self, view: &ReadView, key: Bytes) -> Result<()> {
        let state = self.inspect(view, &key).await?;
        if state.stored == state.expected {
            return Ok(());
        }
        for _ in 0..ATTEMPTS_MAX {
            match self.repair(&key).await {
                Err(Error::WriteConflict { .. }) => {}
                result => return result,
            }
        }
        Err(Error::internal("index entries did not converge during backfill"))
    }

    async fn repair(&self, key: &Bytes) -> Result<()> {
        let options = TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() };
        let txn = self.client.begin(options).await?;
        let view = txn.view(txn.start_ts().await?);
        let KeyState { rows, stored, expected } = self.inspect(&view, key).await?;
        if stored == expected {
            txn.rollback().await?;
            return Ok(());
        }
        match expected {
            Some(entry) => txn.put(key.clone(), entry)?,
            None => txn.delete(key.clone())?,
        }
        txn.locker().check_at_commit(rows);
        txn.commit().await?;
        Ok(())
    }

    /// Computes the expected entry from all rows that the key's versions point to.
    async fn inspect(&self, view: &ReadView, key: &Bytes) -> Result<KeyState> {
        let table = self.table;
        let index = self.index;
        // Read first: a get waits for in-flight commits, but listing versions does not.
        let stored = view.get(key).await?;
        let versions = self.client.values_since(key, self.pending.snapshot.ts()).await?;
        let handle = |value: &Bytes| index_kind::handle_of_entry(table, index, key, value);
        let handles: BTreeSet<Handle> = versions.iter().chain(&stored).map(handle).collect::<Result<_>>()?;
        let rows: Vec<Bytes> = handles.iter().map(|handle| row::row_key(table.id, handle)).collect();
        let row_values = view.batch_get(rows.clone()).await?;
        let mut expected: Option<Bytes> = None;
        for (handle, row_key) in handles.iter().zip(&rows) {
            let Some(stored) = row_values.get(row_key) else { continue };
            let values = row::decode_row(self.eval, table, handle, stored)?;
            for entry in index_kind::entries(table, index, &values, handle)? {
                if entry.key == *key
                    && expected.replace(entry.value.clone()).is_some_and(|other| other != entry.value)
                {
                    return Err(index::duplicate_entry_error(self.eval, table, index, &values));
                }
            }
        }
        Ok(KeyState { rows, stored, expected })
    }
}
