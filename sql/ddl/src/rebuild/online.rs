//! Online table rebuild: copies a table to a new definition while it is being read and written.
//!
//! 1. The rows are read at one timestamp S and ingested into the new table as SST files. Its indexes are
//!    backfilled from them.
//! 2. Catch-up rounds find the rows changed since S and replace their copies. Each round advances to a later
//!    timestamp.
//! 3. The last round runs with writes blocked. It is short because a change feed delivers the changed rows.
//!    Without the feed, a round scans the MVCC versions of all rows.
//!
//! Each timestamp is checkpointed before anything is written at it, and repeating a range or a round is
//! idempotent, so another server can resume the job. Writes that are not committed at S are fenced by the job
//! ownership check.
//!
//! This requires that a row's new form depends only on that row. Conversions that depend on row order (row
//! numbers in messages, generated AUTO_INCREMENT values) fall back to the offline `rebuild`.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::stream::FuturesUnordered;
use futures::{StreamExt, TryStreamExt};
use rutile_client::{KvPair, ScanOptions, Snapshot, TxnMode, TxnOptions};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use rutile_error::{Error, Result};
use rutile_executor::bulk::ingest::SstIngester;
use rutile_executor::bulk::run_in_background;
use rutile_executor::bulk::sort::{Chunk, ChunkBuilder};
use rutile_executor::context::StatementContext;
use rutile_schema::model::{HandleKind, TableId, TableInfo};
use rutile_schema::table::{index, row};

use super::{BATCH_BYTES, Copier, CopyResult, EncodedPair};
use crate::backfill;
use crate::backfill::splitter::{RangeSize, RangeSplitter};
use crate::job_context::ownership::JobOwnership;
use crate::job_context::progress::ProgressTracker;
use rutile_catalog::change_cursor::ChangeCursor;

/// Changed rows per transaction.
const BATCH_ROWS: usize = 512;
/// A round with fewer changed rows is small enough for the remainder to be applied with writes blocked.
const FINAL_ROUND_ROWS_MAX: usize = 2000;
/// Memory for the changed keys of a round. A round with more of them scans the table.
const CHANGED_KEYS_BYTES_MAX: usize = 64 << 20;
/// Time after which a round stops waiting for the change feed and scans the table.
const FEED_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of catch-up rounds before writes are blocked, regardless of the write rate.
const ROUNDS_MAX: usize = 12;

/// An online rebuild: a copy that is consistent with the old table as of a timestamp.
///
/// The state is also checkpointed in the job's progress, so that another server resumes at the same
/// timestamps.
pub struct OnlineRebuild {
    copy: Copier,
    ownership: JobOwnership,
    snapshot: Snapshot,
    /// The changes after `snapshot`, if the last round read the change feed.
    changes: Option<ChangeCursor>,
    rows: i64,
    last_auto_id: u64,
}

/// Returns whether each row can be converted independently, with a handle derived from the row.
fn rows_are_independent(copy: &Copier) -> bool {
    let old = &copy.old;
    let new = &copy.new;
    let has_handles = new.handle != HandleKind::Hidden || old.handle == HandleKind::Hidden;
    let auto_column_id = |table: &TableInfo| table.auto_column().map(|(_, column)| column.id);
    has_handles
        && (new.auto_column().is_none() || auto_column_id(old) == auto_column_id(new))
        && copy.is_deterministic()
}

/// Returns whether rows keep their handles.
fn preserves_handles(copy: &Copier) -> bool {
    let old = &copy.old;
    let new = &copy.new;
    let key = |table: &TableInfo, offset: usize| {
        let column = &table.columns[offset];
        (column.id, column.ty.unsigned)
    };
    // EXCHANGE PARTITION may have introduced rows with duplicate hidden row IDs.
    if old.partitioning.is_some() && old.handle == HandleKind::Hidden {
        return false;
    }
    match (&old.handle, &new.handle) {
        (HandleKind::Hidden, HandleKind::Hidden) => true,
        (HandleKind::Int { offset: a }, HandleKind::Int { offset: b }) => key(old, *a) == key(new, *b),
        _ => false,
    }
}

/// Returns the length of the prefix shared by all row keys of a table.
fn common_prefix_len(new: &TableInfo) -> usize {
    row::row_prefix(new.id).len() - if new.partitioning.is_some() { size_of::<i64>() + 2 } else { 0 }
}

/// Returns the first new physical ID, which identifies the checkpoint of this rebuild.
pub fn first_id(old: &TableInfo, new: &TableInfo) -> TableId {
    new.physical_ids_not_in(old).first().copied().unwrap_or(new.id)
}

impl OnlineRebuild {
    /// Copies the table and catches up until few changes remain. Returns `None` if the table must be rebuilt
    /// offline.
    ///
    /// # Errors
    ///
    /// Fails if a row violates the new definition, the job is cancelled or loses ownership, or a storage
    /// request fails.
    pub async fn begin(
        copy: Copier,
        ownership: JobOwnership,
        ctx: &StatementContext,
        progress: &ProgressTracker,
    ) -> Result<Option<OnlineRebuild>> {
        if !rows_are_independent(&copy) {
            return Ok(None);
        }
        let client = &ctx.client;
        let ts = progress.checkpoint_ts(first_id(&copy.old, &copy.new), client).await?;
        let checkpoint = progress.checkpoint().unwrap_or_default();
        let rows = checkpoint.rows;
        let last_auto_id = checkpoint.last_auto_id;
        let snapshot = client.snapshot(ts).in_background();
        let copy = copy.with_private_warnings();
        let mut rebuild = OnlineRebuild { copy, ownership, snapshot, changes: None, rows, last_auto_id };
        if let Some(catch_up_ts) = checkpoint.catch_up_ts {
            rebuild.snapshot = client.snapshot(ts);
            // The initial copy was complete. Redo the interrupted catch-up round.
            rebuild.apply_changes(Timestamp(catch_up_ts), true, ctx).await?;
        } else {
            match rebuild.copy_snapshot(ctx, progress).await {
                Ok(true) => {}
                Ok(false) => return Ok(None),
                Err(error) => {
                    ctx.check_cancelled()?;
                    // Revalidate in key order, to report the error for the first offending row.
                    rebuild.copy.validate(&rebuild.snapshot, ctx).await?;
                    return Err(error);
                }
            }
            rebuild.fill_indexes(ctx, progress).await?;
        }
        // Catch-up runs at normal priority, because it races with writers and finally blocks them.
        rebuild.snapshot = client.snapshot(rebuild.snapshot.ts());
        rebuild.converge(ctx, progress).await?;
        Ok(Some(rebuild))
    }

    /// Catches up until few changes remain, or more rounds do not help.
    ///
    /// # Errors
    ///
    /// Fails as [`Self::catch_up`] does.
    pub async fn converge(&mut self, ctx: &StatementContext, progress: &ProgressTracker) -> Result<()> {
        for _ in 0..ROUNDS_MAX {
            let is_small = self.catch_up(ctx, progress).await? < FINAL_ROUND_ROWS_MAX;
            // The last round should find the feed running.
            if is_small && (self.changes.is_some() || ctx.client.is_on_tikv()) {
                break;
            }
        }
        Ok(())
    }

    async fn fill_indexes(&self, ctx: &StatementContext, progress: &ProgressTracker) -> Result<()> {
        let new = &self.copy.new;
        let secondary = new.indexes.iter().filter(|index| !new.is_clustered(index));
        let indexes: Vec<_> = secondary.map(|index| index.id).collect();
        if indexes.is_empty() {
            return Ok(());
        }
        let ids = new.physical_ids_not_in(&self.copy.old);
        for table in new.physical_tables().filter(|table| ids.contains(&table.id)) {
            backfill::fill(self.ownership.id, &Arc::new(table.clone()), &indexes, progress, ctx).await?;
        }
        Ok(())
    }

    /// Copies the rows of the initial snapshot. Returns `false` if a row cannot be converted independently.
    async fn copy_snapshot(&mut self, ctx: &StatementContext, progress: &ProgressTracker) -> Result<bool> {
        let ids = self.copy.old.physical_ids_not_in(&self.copy.new);
        let is_single_table = ids.len() == 1;
        let mut is_single_range = false;
        for id in ids {
            let table_range = row::row_range(id);
            let mut splitter =
                RangeSplitter::new(table_range.clone(), RangeSize::Timed, progress, &ctx.client);
            while let Some(range) = splitter.next().await? {
                is_single_range = is_single_table && range == table_range;
                if !self.copy_range(&range, ctx, progress).await? {
                    return Ok(false);
                }
                let rows = self.rows;
                let last_auto_id = self.last_auto_id;
                progress.finish_with(range, |checkpoint| {
                    checkpoint.rows = rows;
                    checkpoint.last_auto_id = last_auto_id;
                });
            }
        }
        if is_single_range || preserves_handles(&self.copy) || self.row_count_matches(ctx).await? {
            return Ok(true);
        }
        if let [id] = self.copy.old.physical_ids_not_in(&self.copy.new)[..] {
            // Copy again as one range, so that the duplicate keys collide and are reported.
            self.copy_range(&row::row_range(id), ctx, progress).await?;
        }
        Ok(false)
    }

    /// Checks the row count of the copy. Rows from different ranges that have the same key overwrite each
    /// other.
    async fn row_count_matches(&self, ctx: &StatementContext) -> Result<bool> {
        let mut copied = 0;
        for id in self.copy.new.physical_ids_not_in(&self.copy.old) {
            copied += backfill::count(&self.snapshot, row::row_range(id), ctx).await? as i64;
        }
        Ok(copied == self.rows)
    }

    async fn copy_range(
        &mut self,
        range: &KeyRange,
        ctx: &StatementContext,
        progress: &ProgressTracker,
    ) -> Result<bool> {
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let is_partitioned = self.copy.old.partitioning.is_some() || self.copy.new.partitioning.is_some();
        let in_order = !is_partitioned && preserves_handles(&self.copy);
        let mut ingester =
            SstIngester::new(self.snapshot.ts(), common_prefix_len(&self.copy.new), in_order, ctx);
        let mut pages = self.snapshot.scan(range.clone(), ScanOptions::default()).into_pages().boxed();
        let mut working = FuturesUnordered::new();
        let mut at_end = false;
        while !at_end || !working.is_empty() {
            ctx.check_cancelled()?;
            let done: Option<ConvertedPage> = tokio::select! {
                page = pages.try_next(), if !at_end && working.len() <= threads => {
                    match page? {
                        Some(page) => working.push(convert_in_background(self.copy.clone(), page)),
                        None => at_end = true,
                    }
                    None
                }
                Some(done) = working.next() => Some(done?),
            };
            let Some(done) = done else { continue };
            if !done.is_order_independent {
                return Ok(false);
            }
            if !done.rest.is_empty() {
                working.push(convert_in_background(self.copy.clone(), done.rest));
            }
            self.rows += done.rows as i64;
            self.last_auto_id = self.last_auto_id.max(done.last_auto_id);
            progress.add_rows_throttled(done.rows).await;
            if let Some(pair) = ingester.add(done.chunk).await? {
                return self.handle_duplicate(&pair);
            }
        }
        match ingester.finish().await? {
            None => Ok(true),
            Some(pair) => self.handle_duplicate(&pair),
        }
    }

    /// Handles two rows with the same key. Duplicate hidden row IDs fall back to the offline rebuild, which
    /// reassigns them.
    fn handle_duplicate(&self, pair: &KvPair) -> Result<bool> {
        let new = &self.copy.new;
        if new.handle == HandleKind::Hidden {
            return Ok(false);
        }
        let handle = row::handle_of_row_key(new, &pair.key)?;
        let row = row::decode_row(&self.copy.eval, new, &handle, &pair.value)?;
        let clustered = new.indexes.iter().find(|index| new.is_clustered(index));
        Err(clustered.map_or(Error::internal("two rows have the same handle"), |index| {
            index::duplicate_entry_error(&self.copy.eval, new, index, &row)
        }))
    }

    /// Applies the changes since the previous round and returns the number of changed rows.
    ///
    /// # Errors
    ///
    /// Returns `SchemaChanged` if job ownership was lost. Also fails if a row violates the new definition.
    pub async fn catch_up(&mut self, ctx: &StatementContext, progress: &ProgressTracker) -> Result<usize> {
        let now = ctx.client.timestamp().await?;
        let snapshot_ts = self.snapshot.ts().0;
        let rows = self.rows;
        let last_auto_id = self.last_auto_id;
        progress.update_checkpoint(|checkpoint| {
            checkpoint.snapshot_ts = snapshot_ts;
            checkpoint.catch_up_ts = Some(now.0);
            checkpoint.rows = rows;
            checkpoint.last_auto_id = last_auto_id;
        });
        // Save the checkpoint before any partial write, so that the next job owner knows about the round.
        if !self.ownership.save_progress(progress, 0.0).await? {
            return Err(Error::SchemaChanged);
        }
        self.apply_changes(now, false, ctx).await
    }

    /// Replaces the copies of the rows that changed up to `to`. `is_retry` means that some may already have
    /// been replaced.
    async fn apply_changes(
        &mut self,
        to: Timestamp,
        is_retry: bool,
        ctx: &StatementContext,
    ) -> Result<usize> {
        let to = ctx.client.snapshot(to);
        let ranges: Vec<KeyRange> =
            self.copy.old.physical_ids_not_in(&self.copy.new).into_iter().map(row::row_range).collect();
        let changed = self.keys_from_feed(ranges.clone(), to.ts(), ctx).await?;
        let options = ScanOptions { changed_since: Some(self.snapshot.ts()), ..ScanOptions::default() };
        // Delete all old versions before inserting the new versions, because a unique value may have moved
        // between rows.
        let mut count = 0;
        for inserting in [false, true] {
            if let Some(keys) = &changed {
                count += self.apply_keys(keys, inserting, is_retry, &to, ctx).await?;
                continue;
            }
            for range in &ranges {
                let mut pages = to.scan(range.clone(), options);
                while let Some(page) = pages.next_page().await? {
                    let keys: Vec<Bytes> = page.into_iter().map(|pair| pair.key).collect();
                    count += self.apply_keys(&keys, inserting, is_retry, &to, ctx).await?;
                }
            }
        }
        self.snapshot = to;
        Ok(count)
    }

    /// Returns the keys that changed up to `to`, or `None` if a scan must find them.
    async fn keys_from_feed(
        &mut self,
        ranges: Vec<KeyRange>,
        to: Timestamp,
        ctx: &StatementContext,
    ) -> Result<Option<Vec<Bytes>>> {
        let cursor = ChangeCursor::resume(self.changes.take(), &ctx.client, ranges, self.snapshot.ts());
        let Some(mut cursor) = cursor else { return Ok(None) };
        let mut keys = BTreeSet::new();
        let mut bytes = 0;
        while bytes <= CHANGED_KEYS_BYTES_MAX {
            ctx.check_cancelled()?;
            match cursor.next(to, FEED_TIMEOUT).await {
                Ok(Some(changes)) => {
                    for change in changes {
                        // A copy does not keep the buffer with the values alive.
                        if keys.insert(Bytes::copy_from_slice(&change.key)) {
                            bytes += change.key.len() + 2 * size_of::<Bytes>();
                        }
                    }
                }
                Ok(None) => {
                    self.changes = Some(cursor);
                    return Ok(Some(keys.into_iter().collect()));
                }
                Err(error @ Error::LateCommit { .. }) => return Err(error),
                Err(error) => {
                    tracing::info!(%error, "online rebuild scans for changes instead of reading the change feed");
                    break;
                }
            }
        }
        Ok(None)
    }

    /// Deletes the copies of these rows, or inserts their new versions. Returns the number of keys if it
    /// inserts.
    async fn apply_keys(
        &mut self,
        keys: &[Bytes],
        inserting: bool,
        is_retry: bool,
        to: &Snapshot,
        ctx: &StatementContext,
    ) -> Result<usize> {
        let mut rest = keys;
        let mut rows_max = BATCH_ROWS;
        while !rest.is_empty() {
            ctx.check_cancelled()?;
            let (batch, later) = rest.split_at(rows_max.min(rest.len()));
            let applied = if inserting {
                self.put(batch, to, ctx).await
            } else {
                self.remove(batch, is_retry.then_some(to), ctx).await
            };
            match applied {
                Err(Error::MemoryQuotaExceeded) if batch.len() > 1 => rows_max = batch.len() / 2,
                applied => rest = applied.map(|()| later)?,
            }
        }
        Ok(if inserting { keys.len() } else { 0 })
    }

    /// Deletes the copies of these rows. `retry_snapshot` is the timestamp of an interrupted round, which may
    /// have written their new versions too.
    async fn remove(
        &mut self,
        keys: &[Bytes],
        retry_snapshot: Option<&Snapshot>,
        ctx: &StatementContext,
    ) -> Result<()> {
        let old_rows = self.encode_rows(keys, &self.snapshot).await?;
        let mut obsolete: Vec<Bytes> = old_rows.pairs.into_iter().map(|pair| pair.key).collect();
        if let Some(round) = retry_snapshot {
            let new_rows = self.encode_rows(keys, round).await?;
            let new_keys: Vec<Bytes> = new_rows.pairs.into_iter().map(|pair| pair.key).collect();
            // The round wrote only after its timestamp. A key that the copy had by then belongs to the old
            // version of some row, and must remain to be found as a duplicate if that row is unchanged.
            let occupied = round.batch_get(new_keys.clone()).await?;
            obsolete.extend(new_keys.into_iter().filter(|key| !occupied.contains_key(key)));
        }
        let txn = ctx.client.begin(optimistic()).await?;
        self.ownership.fence(&txn).await?;
        obsolete.into_iter().try_for_each(|key| txn.delete(key))?;
        txn.commit().await?;
        self.rows -= old_rows.rows as i64;
        Ok(())
    }

    async fn put(&mut self, keys: &[Bytes], to: &Snapshot, ctx: &StatementContext) -> Result<()> {
        let new_rows = self.encode_rows(keys, to).await?;
        self.rows += new_rows.rows as i64;
        self.last_auto_id = self.last_auto_id.max(new_rows.last_auto_id);
        let txn = ctx.client.begin(optimistic()).await?;
        self.ownership.fence(&txn).await?;
        self.copy.put(new_rows.pairs, &txn).await?;
        txn.commit().await?;
        Ok(())
    }

    /// Returns the new table's pairs for these rows of the old table, as of the snapshot, or
    /// `MemoryQuotaExceeded` if they need several batches.
    async fn encode_rows(&self, keys: &[Bytes], snapshot: &Snapshot) -> Result<EncodedRows> {
        let values = snapshot.batch_get(keys.to_vec()).await?;
        let mut copy = self.copy.clone();
        let mut encoded = EncodedRows::default();
        let mut bytes = 0;
        for (key, value) in &values {
            let (row, handle) = copy.row(key, value)?;
            bytes += copy.write(row, &handle, &mut encoded.pairs)?;
            if bytes > BATCH_BYTES && keys.len() > 1 {
                return Err(Error::MemoryQuotaExceeded);
            }
            encoded.rows += 1;
        }
        if copy.generated_auto_id {
            return Err(Error::internal(
                "a row without an AUTO_INCREMENT value was written during an online rebuild",
            ));
        }
        encoded.last_auto_id = copy.last_auto_id;
        Ok(encoded)
    }

    /// Returns the totals of the copy as of the last [`Self::catch_up`].
    pub fn result(&self) -> CopyResult {
        let has_auto_ids = self.copy.new.auto_column().is_some() && self.last_auto_id > 0;
        let next_auto_id = if has_auto_ids { self.last_auto_id.saturating_add(1) } else { 0 };
        CopyResult { rows: self.rows.max(0) as u64, next_auto_id }
    }
}

/// The encoded pairs of a batch of rows.
#[derive(Default)]
struct EncodedRows {
    pairs: Vec<EncodedPair>,
    rows: usize,
    last_auto_id: u64,
}

/// The first rows of a scanned page, converted and sorted.
struct ConvertedPage {
    chunk: Chunk,
    /// The rows that did not fit in the chunk.
    rest: Vec<KvPair>,
    rows: u64,
    last_auto_id: u64,
    /// Whether the conversion was independent of row order: no warnings and no generated AUTO_INCREMENT
    /// values.
    is_order_independent: bool,
}

async fn convert_in_background(copy: Copier, page: Vec<KvPair>) -> Result<ConvertedPage> {
    run_in_background(move || convert(copy, page)).await
}

fn convert(mut copy: Copier, mut page: Vec<KvPair>) -> Result<ConvertedPage> {
    let before = copy.eval.warnings.count();
    let mut chunk = ChunkBuilder::with_capacity(common_prefix_len(&copy.new), page.len());
    let mut rows = 0;
    while let Some(pair) = page.get(rows).filter(|_| chunk.bytes() < BATCH_BYTES) {
        copy.eval.check_killed()?;
        rows += 1;
        let (row, handle) = copy.row(&pair.key, &pair.value)?;
        let id = copy.table_of(&row)?.id;
        chunk.push(&row::row_key(id, &handle), &row::encode_row(&copy.new, &row)?)?;
    }
    let is_order_independent = !copy.generated_auto_id && copy.eval.warnings.count() == before;
    Ok(ConvertedPage {
        chunk: chunk.sorted(),
        rest: page.split_off(rows),
        rows: rows as u64,
        last_auto_id: copy.last_auto_id,
        is_order_independent,
    })
}

fn optimistic() -> TxnOptions {
    TxnOptions { mode: TxnMode::Optimistic, ..TxnOptions::default() }
}
