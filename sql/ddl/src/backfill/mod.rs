//! Index backfill by SST ingestion: adds the index entries of existing rows while the table is in use,
//! bypassing transactions.
//!
//! All writers already maintain the index at this point. The rows are read at one timestamp S, and their
//! entries are sorted and ingested as SST files committed at S (see `ingest` in `rutile_client`). Any
//! concurrent or later write to an entry has a later timestamp and takes precedence. The snapshot at S is
//! held until the end, so that GC cannot remove a deletion above S before the entry below it is ingested.
//!
//! A unique index needs an extra check. Duplicates among the rows at S collide in the merge. But until the
//! files are ingested, writers cannot see the entries of older rows: a writer may insert a duplicate value,
//! and a later change to either row deletes the other row's entry. So after ingestion, once all transactions
//! that may have missed the entries have ended, `check::verify_unique` examines every index key written since
//! S and the rows that its versions point to.
//!
//! Large tables are backfilled range by range, and another server can resume with the remaining ranges: at
//! the same S for unique indexes (`Progress::checkpoint_ts`), at any timestamp otherwise. Large ranges are
//! split into `subtasks` for the other SQL servers.

pub mod check;
mod rows;
mod scan;
pub mod splitter;
pub mod subtasks;

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rutile_base::Reservation;
use rutile_client::{Client, CoprStream, KvPair, ReadView, ScanOptions, Snapshot};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;

use self::scan::EntryEncoder;
use self::splitter::{RangeSize, RangeSplitter};
use crate::job_context::progress::ProgressTracker;
use rutile_error::{Error, Result};
use rutile_executor::bulk::ingest::IngestOutcome;
use rutile_executor::bulk::sort::{Chunk, MergeIterator, SortedSource};
use rutile_executor::bulk::{Priority, ingest, run_in_background, spill, try_buffer};
use rutile_executor::context::StatementContext;
use rutile_schema::model::job::{BackfillResult, JobId};
use rutile_schema::model::{IndexId, IndexInfo, TableInfo};
use rutile_schema::table::index_kind::{self, INDEX_PREFIX_LEN};
use rutile_schema::table::{index, row};
use rutile_statistics::sample;

/// Tables with fewer rows are backfilled with transactions.
const ROWS_MIN: usize = 2048;
/// A uniqueness check that [`fill`] leaves to `check::verify_unique`. Holds the backfill snapshot.
pub struct PendingUniqueCheck {
    snapshot: Snapshot,
    indexes: Vec<Arc<IndexInfo>>,
}

/// Returns whether a table is small enough for transactional backfill to be just as fast.
async fn is_small(table: &TableInfo, client: &Client) -> Result<bool> {
    if table.id.is_temporary() {
        return Ok(true);
    }
    let snapshot = client.snapshot(client.timestamp().await?);
    let options = ScanOptions { limit: Some(ROWS_MIN), key_only: true, ..ScanOptions::default() };
    Ok(snapshot.scan(row::row_range(table.id), options).collect().await?.len() < ROWS_MIN)
}

/// Backfills the ranges that `progress` does not record as finished. All writers must already maintain the
/// indexes. A returned check must be run after all transactions that used the table before this call have
/// ended.
///
/// # Errors
///
/// Returns `DupEntry` if existing rows violate a unique index. Also fails on cancellation or a storage error.
pub async fn fill(
    job: JobId,
    table: &Arc<TableInfo>,
    indexes: &[IndexId],
    progress: &ProgressTracker,
    ctx: &StatementContext,
) -> Result<Option<PendingUniqueCheck>> {
    if ctx.client.is_on_tikv() || is_small(table, &ctx.client).await? {
        return rows::fill(table, indexes, progress, ctx).await.map(|()| None);
    }
    let indexes = indexes_by_id(table, indexes);
    let table_range = row::row_range(table.id);
    let mut splitter = RangeSplitter::new(table_range.clone(), RangeSize::Largest, progress, &ctx.client);
    if !indexes.iter().any(|index| index.unique) {
        // Non-unique indexes need no cross-range check.
        while let Some(range) = splitter.next().await? {
            let backfill =
                IngestBackfill::begin(table, &indexes, ctx.client.ingest_timestamp().await?, progress, ctx);
            if backfill.fill_or_shrink(job, &range, &mut splitter).await?.is_some() {
                progress.finish(range);
            }
        }
        return Ok(None);
    }
    let ts = progress.checkpoint_ts(table.id, &ctx.client).await?;
    let backfill = IngestBackfill::begin(table, &indexes, ts, progress, ctx);
    while let Some(range) = splitter.next().await? {
        let filled = backfill.fill_or_shrink(job, &range, &mut splitter).await?;
        let Some((BackfillResult { entries, .. }, parts)) = filled else { continue };
        let is_single_range = range == table_range && parts == 1;
        progress
            .finish_with(range, |checkpoint| *checkpoint.entries.entry(table.id.0).or_default() += entries);
        if is_single_range {
            return Ok(Some(PendingUniqueCheck { snapshot: backfill.snapshot.clone(), indexes }));
        }
    }
    backfill.check_across_ranges(table_range).await?;
    Ok(Some(PendingUniqueCheck { snapshot: backfill.snapshot.clone(), indexes }))
}

fn indexes_by_id(table: &TableInfo, ids: &[IndexId]) -> Vec<Arc<IndexInfo>> {
    ids.iter().filter_map(|id| table.indexes.iter().find(|info| info.id == *id).cloned()).collect()
}

/// A backfill at one timestamp.
struct IngestBackfill<'a> {
    table: &'a Arc<TableInfo>,
    entries: Arc<EntryEncoder>,
    indexes: &'a [Arc<IndexInfo>],
    ts: Timestamp,
    snapshot: Snapshot,
    progress: &'a ProgressTracker,
    ctx: &'a StatementContext,
}

impl<'a> IngestBackfill<'a> {
    fn begin(
        table: &'a Arc<TableInfo>,
        indexes: &'a [Arc<IndexInfo>],
        ts: Timestamp,
        progress: &'a ProgressTracker,
        ctx: &'a StatementContext,
    ) -> Self {
        let entries = Arc::new(EntryEncoder::new(table, indexes.to_vec(), &ctx.eval));
        let snapshot = ctx.client.snapshot(ts).in_background();
        IngestBackfill { table, entries, indexes, ts, snapshot, progress, ctx }
    }

    /// Like `fill_distributed`, but returns `None` if the spill files have no room and `splitter` can divide
    /// the range.
    async fn fill_or_shrink(
        &self,
        job: JobId,
        range: &KeyRange,
        splitter: &mut RangeSplitter<'_>,
    ) -> Result<Option<(BackfillResult, usize)>> {
        let filled = self.fill_distributed(job, range).await;
        if matches!(filled, Err(Error::RecordFileFull { .. })) && splitter.shrink(range).await? {
            tracing::info!(job = job.0, "no room for spill files; backfilling in smaller ranges");
            self.progress.rewind();
            return Ok(None);
        }
        filled.map(Some)
    }

    async fn fill_range(&self, rows: KeyRange) -> Result<BackfillResult> {
        let mut result = BackfillResult::default();
        // Memory stays charged until all entries are ingested.
        let mut reservation = self.ctx.memory.reserve();
        let before = self.progress.rows().0;
        let gathered = self.gather(rows, &mut reservation).await?;
        result.rows = self.progress.rows().0 - before;
        for (index, sorted) in self.indexes.iter().zip(gathered) {
            let merge = run_in_background(move || MergeIterator::new(sorted, INDEX_PREFIX_LEN)).await?;
            let entries = self.ingest(index, merge).await?;
            if index.unique {
                result.entries += entries;
            }
        }
        Ok(result)
    }

    /// Detects duplicates across ranges. They collapse into one entry, so the index has fewer entries than
    /// were written.
    async fn check_across_ranges(&self, table_range: KeyRange) -> Result<()> {
        let expected = self
            .progress
            .checkpoint()
            .and_then(|checkpoint| checkpoint.entries.get(&self.table.id.0).copied());
        let mut actual = 0;
        for index in self.indexes.iter().filter(|index| index.unique) {
            actual += count(&self.snapshot, index::index_range(self.table, index), self.ctx).await?;
        }
        if expected != Some(actual) {
            // Backfill again as one range, so that the duplicates collide and are reported.
            self.fill_range(table_range).await?;
        }
        Ok(())
    }

    /// Scans a row range and returns its sorted entries for each index.
    async fn gather(&self, rows: KeyRange, reservation: &mut Reservation) -> Result<Vec<Vec<SortedSource>>> {
        let mut sources: Vec<Vec<SortedSource>> = self.indexes.iter().map(|_| Vec::new()).collect();
        let threads = std::thread::available_parallelism().map_or(1, usize::from);
        let view = ReadView::from(self.snapshot.clone());
        let request = self.entries.request()?;
        let parts = sample::split_range(&self.snapshot, rows, 2 * threads).await?;
        let mut reading: FuturesUnordered<_> =
            parts.into_iter().map(|part| next_page(view.coprocess(vec![part], request.clone()))).collect();
        let mut working = FuturesUnordered::new();
        loop {
            self.ctx.check_cancelled()?;
            let chunks: Option<(u64, Vec<Chunk>)> = tokio::select! {
                Some((pages, page)) = reading.next(), if working.len() <= threads => {
                    if let Some(page) = page? {
                        let entries = Arc::clone(&self.entries);
                        working.push(run_in_background(move || entries.encode_page(page)));
                        reading.push(next_page(pages));
                    }
                    None
                }
                Some(done) = working.next() => Some(done?),
                else => break,
            };
            let Some((rows, chunks)) = chunks else { continue };
            self.progress.add_rows_throttled(rows).await;
            let bytes = chunks.iter().map(Chunk::bytes).sum();
            sources.iter_mut().zip(chunks).for_each(|(all, chunk)| all.push(SortedSource::InMemory(chunk)));
            if !try_buffer(reservation, bytes, &self.ctx.memory) {
                for sorted in &mut sources {
                    spill(sorted, INDEX_PREFIX_LEN, Priority::Background).await?;
                }
                reservation.force_resize(0);
            }
        }
        Ok(sources)
    }

    /// Ingests the entries of one index and returns their number.
    async fn ingest(&self, index: &IndexInfo, merge: MergeIterator) -> Result<u64> {
        match ingest::ingest(merge, self.ts, self.ctx).await? {
            IngestOutcome::Duplicate(entry) => Err(self.duplicate(index, &entry).await?),
            IngestOutcome::Ingested(pairs) => Ok(pairs),
        }
    }

    /// Builds the duplicate entry error for an entry whose key occurs twice.
    async fn duplicate(&self, index: &IndexInfo, entry: &KvPair) -> Result<Error> {
        let handle = index_kind::handle_of_entry(self.table, index, &entry.key, &entry.value)?;
        let stored = self.snapshot.get(&row::row_key(self.table.id, &handle)).await?;
        let stored = stored.ok_or_else(|| Error::internal("index entry has no row"))?;
        let row = row::decode_row(&self.ctx.eval, self.table, &handle, &stored)?;
        Ok(index::duplicate_entry_error(&self.ctx.eval, self.table, index, &row))
    }
}

/// Counts the keys in a range.
///
/// # Errors
///
/// Fails on cancellation or a storage error.
pub async fn count(snapshot: &Snapshot, range: KeyRange, ctx: &StatementContext) -> Result<u64> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let parts = sample::split_range(snapshot, range, 2 * threads).await?;
    let counting = parts.into_iter().map(|part| async {
        let options = ScanOptions { key_only: true, ..ScanOptions::default() };
        let mut pages = snapshot.scan(part, options);
        let mut keys = 0;
        while let Some(page) = pages.next_page().await? {
            ctx.check_cancelled()?;
            keys += page.len() as u64;
        }
        Ok::<_, Error>(keys)
    });
    Ok(futures::future::try_join_all(counting).await?.into_iter().sum())
}

async fn next_page(mut pages: CoprStream) -> (CoprStream, rutile_client::Result<Option<Bytes>>) {
    let page = pages.next_page().await;
    (pages, page.map(|page| page.map(|page| page.data)))
}
