//! SST ingestion: cuts a sorted stream of pairs into SST files and ingests them into the stores.

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use rutile_base::{Reservation, cpu};
use rutile_client::KvPair;
use rutile_proto::ids::Timestamp;
use rutile_proto::kvrpcpb::CommandPri;
use tokio::sync::mpsc;

use super::ranges::Journal;
use super::sort::{Chunk, MergeIterator, SortedSource};
use super::{Priority, run_in_background, spill, try_buffer};
use crate::context::StatementContext;
use rutile_error::{Error, Result};

/// Approximate size of the keys and values in one SST file.
pub const FILE_BYTES: usize = 16 << 20;
/// Minimum number of files for a small input. Smaller files shorten the start and the end of the pipeline,
/// where merging and writing do not overlap.
const FILES_MIN: usize = 12;
/// Minimum file size, because each file costs several fsyncs.
const FILE_BYTES_MIN: usize = 2 << 20;
/// Maximum number of files ingested concurrently.
const FILES_IN_FLIGHT_MAX: usize = 2;
/// Memory of a pair beyond its data: the `KvPair` itself, and its copies in the requests to three stores.
const PAIR_OVERHEAD_BYTES: usize = 4 * size_of::<KvPair>();
/// One file may take the statement's share of memory divided by this number. Four files exist at a time for
/// each of up to two key spaces.
const FILES_PER_SHARE: usize = 16;
/// The memory that a file may take however small the share is.
const FILE_MEMORY_BYTES_MIN: usize = 8 << 20;
/// Buffered size at which already ordered input is flushed.
const GROUP_BYTES: usize = 4 * FILE_BYTES;

/// The result of an ingestion.
pub enum IngestOutcome {
    /// All pairs were ingested; holds their number.
    Ingested(u64),
    /// This pair's key occurred twice with different values.
    Duplicate(KvPair),
}

/// Ingests the output of a merge, file by file, as committed at `ts`. Runs at background priority.
///
/// # Errors
///
/// Fails if the merge or an ingest request fails, or the statement is cancelled.
pub fn ingest(
    mut merge: MergeIterator,
    ts: Timestamp,
    ctx: &StatementContext,
) -> BoxFuture<'_, Result<IngestOutcome>> {
    Box::pin(async move {
        let file_bytes =
            merge.bytes().map_or(FILE_BYTES, |total| (total / FILES_MIN).clamp(FILE_BYTES_MIN, FILE_BYTES));
        ingest_all(move || merge.next(), file_bytes, ts, Priority::Background, None, ctx).await
    })
}

/// Ingests the pairs returned by `next`, which must be in ascending key order. See [`ingest`]. With a
/// `journal`, the keys of each file are added to it first.
///
/// # Errors
///
/// Fails if `next` or an ingest request fails, or the statement is cancelled.
pub async fn ingest_all(
    mut next: impl FnMut() -> Result<Option<KvPair>> + Send + 'static,
    file_bytes: usize,
    ts: Timestamp,
    priority: Priority,
    journal: Option<&Journal>,
    ctx: &StatementContext,
) -> Result<IngestOutcome> {
    let (files, receiver) = mpsc::channel(1);
    let memory_bytes_max = (ctx.memory.share_bytes() / FILES_PER_SHARE).max(FILE_MEMORY_BYTES_MIN);
    let merge = priority.run(move || {
        let mut last: Option<KvPair> = None;
        let mut count: u64 = 0;
        let mut expected = 0;
        loop {
            let mut pairs = Vec::with_capacity(expected);
            let mut bytes = 0;
            while bytes < file_bytes
                && bytes + pairs.len() * PAIR_OVERHEAD_BYTES < memory_bytes_max
                && let Some(pair) = next()?
            {
                if let Some(last) = pairs.last().or(last.as_ref()).filter(|last| last.key == pair.key) {
                    if last.value != pair.value {
                        return Ok((count, Some(pair)));
                    }
                    // An identical pair comes from a repeated array element in a multi-valued index.
                    continue;
                }
                bytes += pair.key.len() + pair.value.len();
                pairs.push(pair);
            }
            cpu::pace();
            last = pairs.last().cloned();
            count += pairs.len() as u64;
            expected = pairs.len();
            if pairs.is_empty() || files.blocking_send(pairs).is_err() {
                return Ok((count, None));
            }
        }
    });
    let merge_task = tokio::spawn(cpu::inherit(merge));
    let sent = send(receiver, ts, priority, journal, ctx).await;
    match merge_task.await.map_err(|e| Error::internal(e.to_string()))?? {
        (_, Some(pair)) => Ok(IngestOutcome::Duplicate(pair)),
        (pairs, None) => sent.map(|()| IngestOutcome::Ingested(pairs)),
    }
}

async fn send(
    mut files: mpsc::Receiver<Vec<KvPair>>,
    ts: Timestamp,
    pace: Priority,
    journal: Option<&Journal>,
    ctx: &StatementContext,
) -> Result<()> {
    let priority = match pace {
        Priority::Background => CommandPri::Low,
        Priority::Foreground => CommandPri::Normal,
    };
    let mut at_end = false;
    let mut sending = FuturesUnordered::new();
    while !at_end || !sending.is_empty() {
        tokio::select! {
            pairs = files.recv(), if !at_end && sending.len() < FILES_IN_FLIGHT_MAX => match pairs {
                Some(pairs) => {
                    ctx.check_cancelled()?;
                    sending.push(async move {
                        if let Some(journal) = journal {
                            journal.add(&pairs).await?;
                        }
                        Ok::<_, Error>(ctx.client.ingest(ts, pairs, priority).await?)
                    });
                }
                None => at_end = true,
            },
            Some(result) = sending.next() => result?,
            // A store may delay an upload for many seconds.
            () = ctx.cancel.cancelled() => return Err(Error::QueryInterrupted),
        }
    }
    Ok(())
}

/// Buffers sorted chunks and ingests them as SST files.
pub struct SstIngester<'a> {
    ts: Timestamp,
    ctx: &'a StatementContext,
    /// Length of the prefix shared by all keys.
    prefix_len: usize,
    /// Whether chunks arrive roughly in key order and have no keys in common.
    in_order: bool,
    pending: Vec<SortedSource>,
    reservation: Reservation,
}

impl<'a> SstIngester<'a> {
    /// Creates an ingester for pairs committed at `ts`.
    pub fn new(
        ts: Timestamp,
        prefix_len: usize,
        in_order: bool,
        ctx: &'a StatementContext,
    ) -> SstIngester<'a> {
        SstIngester { ts, ctx, prefix_len, in_order, pending: Vec::new(), reservation: ctx.memory.reserve() }
    }

    /// Adds a chunk. If this triggers a flush, returns the duplicate pair that it found, if any.
    ///
    /// # Errors
    ///
    /// Fails if spilling or ingestion fails.
    pub async fn add(&mut self, chunk: Chunk) -> Result<Option<KvPair>> {
        let is_buffered = try_buffer(&mut self.reservation, chunk.bytes(), &self.ctx.memory);
        self.pending.push(SortedSource::InMemory(chunk));
        if self.in_order && self.reservation.bytes() >= GROUP_BYTES {
            return self.finish().await;
        }
        if !is_buffered {
            spill(&mut self.pending, self.prefix_len, Priority::Background).await?;
            self.reservation.force_resize(0);
        }
        Ok(None)
    }

    /// Ingests the buffered chunks. Returns a pair whose key occurred twice with different values, if any.
    ///
    /// # Errors
    ///
    /// Fails if merging or ingestion fails.
    pub async fn finish(&mut self) -> Result<Option<KvPair>> {
        let pending = std::mem::take(&mut self.pending);
        let prefix_len = self.prefix_len;
        let merge = run_in_background(move || MergeIterator::new(pending, prefix_len)).await?;
        let outcome = ingest(merge, self.ts, self.ctx).await?;
        self.reservation.force_resize(0);
        Ok(match outcome {
            IngestOutcome::Duplicate(pair) => Some(pair),
            IngestOutcome::Ingested(_) => None,
        })
    }
}
