//! Uniqueness check after a backfill by ingestion, during which writers could not see all entries. See the
//! parent module.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use rutile_client::{Client, KeyRange, LockOptions, ReadView, ScanOptions, Snapshot, TxnMode, TxnOptions};
use rutile_expr::EvalContext;

use super::Unsettled;
use rutile_catalog::model::{IndexInfo, TableInfo};
use rutile_catalog::statistics::sample;
use rutile_catalog::table::array_key::Seen;
use rutile_catalog::table::{Handle, index, row};
use rutile_error::{Error, Result};
use rutile_planner::context::StatementContext;

/// Number of keys checked concurrently.
const PARALLEL: usize = 16;
/// Maximum number of attempts to repair a key after write conflicts.
const ATTEMPTS_MAX: usize = 100;

/// Checks every unique index key written during the backfill. Restores an entry that was deleted on behalf of
/// another row that briefly had the same value.
///
/// # Errors
///
/// Returns `DupEntry` if two rows have the same key. Also fails on cancellation or a storage error.
pub async fn settle(unsettled: Unsettled, table: &TableInfo, ctx: &StatementContext) -> Result<()> {
    let (client, eval) = (&ctx.client, &*ctx.eval);
    let now = client.snapshot(client.timestamp().await?);
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    for index in unsettled.indexes.iter().filter(|index| index.unique) {
        let judge = Judge { unsettled: &unsettled, table, index, eval, client };
        let all = index::index_range(table, index);
        // Deleted entries may precede the first live entry.
        let mut parts = sample::cut(&now, all.clone(), threads).await?;
        match parts.first_mut() {
            Some(first) => first.start = all.start,
            None => parts.push(all),
        }
        try_join_all(parts.into_iter().map(|part| judge.settle_range(&now, part, ctx))).await?;
    }
    Ok(())
}

struct Judge<'a> {
    unsettled: &'a Unsettled,
    table: &'a TableInfo,
    index: &'a IndexInfo,
    eval: &'a EvalContext,
    client: &'a Client,
}

/// The stored and the expected value of an index key, and the keys of the rows involved.
struct Verdict {
    rows: Vec<Bytes>,
    stored: Option<Bytes>,
    wanted: Option<Bytes>,
}

impl Judge<'_> {
    async fn settle_range(&self, now: &Snapshot, range: KeyRange, ctx: &StatementContext) -> Result<()> {
        let options =
            ScanOptions { changed_since: Some(self.unsettled.snapshot.ts()), ..ScanOptions::default() };
        let mut changed = now.scan(range, options);
        while let Some(page) = changed.next_page().await? {
            ctx.check_cancelled()?;
            let view = ReadView::from(now.clone());
            let mut settling = FuturesUnordered::new();
            for pair in page {
                if settling.len() == PARALLEL {
                    settling.next().await.transpose()?;
                }
                settling.push(self.settle(&view, pair.key));
            }
            while settling.next().await.transpose()?.is_some() {}
        }
        Ok(())
    }

    async fn settle(&self, view: &ReadView, key: Bytes) -> Result<()> {
        let verdict = self.judge(view, &key).await?;
        if verdict.stored == verdict.wanted {
            return Ok(());
        }
        for _ in 0..ATTEMPTS_MAX {
            match self.correct(&key).await {
                Err(Error::WriteConflict { .. }) => {}
                result => return result,
            }
        }
        Err(Error::internal("index entries did not converge during backfill"))
    }

    async fn correct(&self, key: &Bytes) -> Result<()> {
        let options = TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() };
        let txn = self.client.begin(options).await?;
        let view = txn.view(txn.start_ts().await?);
        let Verdict { rows, stored, wanted } = self.judge(&view, key).await?;
        if stored == wanted {
            txn.rollback().await?;
            return Ok(());
        }
        match wanted {
            Some(entry) => txn.put(key.clone(), entry)?,
            None => txn.delete(key.clone())?,
        }
        txn.lock_keys(rows, LockOptions::default()).await?;
        txn.commit().await?;
        Ok(())
    }

    /// Computes the expected entry from all rows that the key's versions point to.
    async fn judge(&self, view: &ReadView, key: &Bytes) -> Result<Verdict> {
        let (table, index) = (self.table, self.index);
        // Read first: a get waits for in-flight commits, but listing versions does not.
        let stored = view.get(key).await?;
        let versions = self.client.values_since(key, self.unsettled.snapshot.ts()).await?;
        let handle = |value: &Bytes| index::handle_of_entry(table, index, key, value);
        let handles: BTreeSet<Handle> = versions.iter().chain(&stored).map(handle).collect::<Result<_>>()?;
        let rows: Vec<Bytes> = handles.iter().map(|handle| row::row_key(table.id, handle)).collect();
        let found = view.batch_get(rows.clone()).await?;
        let mut wanted: Option<Bytes> = None;
        for (handle, row_key) in handles.iter().zip(&rows) {
            let Some(stored) = found.get(row_key) else { continue };
            let values = row::decode_row(self.eval, table, handle, stored)?;
            for seen in Seen::of(table, index, &values).rows() {
                let entry = index::entry(self.eval, table, index, seen, handle)?;
                if entry.key == *key
                    && wanted.replace(entry.value.clone()).is_some_and(|other| other != entry.value)
                {
                    return Err(index::duplicate(table, index, &values));
                }
            }
        }
        Ok(Verdict { rows, stored, wanted })
    }
}
