//! Copies the data of a clone. The stores export uncompressed blocks, whose keys get the new table ID and
//! stay sorted.
//!
//! Large blocks are ingested as SST files at one timestamp, and small blocks are written by transactions of
//! the job's owner. Both can be repeated, so the progress records only the ingested ranges.

use std::collections::HashMap;

use bytes::{Bytes, BytesMut};
use futures::TryStreamExt;
use futures::future::{BoxFuture, try_join_all};
use futures::stream::FuturesUnordered;
use rutile_catalog::meta::Meta;
use rutile_client::{KvPair, Snapshot, TxnOptions};
use rutile_ddl::job_context::ownership::JobOwnership;
use rutile_ddl::job_context::progress::ProgressTracker;
use rutile_error::{Error, Result};
use rutile_executor::bulk::run_in_background;
use rutile_executor::context::StatementContext;
use rutile_executor::regions::{self, DEFAULT_SPLIT_REGIONS, RegionReservation};
use rutile_proto::ids::Timestamp;
use rutile_proto::key::KeyRange;
use rutile_proto::kvrpcpb::{CommandPri, ExportRequest, SampleRowsRequest};
use rutile_proto::{codec, export, metapb};
use rutile_schema::model::TableId;
use rutile_schema::table::row;

use super::clone_error;
use crate::definitions::{self, span_range, table_spans};
use crate::progress::{BackupProgress, TRANSFER_BYTES};
use crate::restore::{CHECKPOINT_BYTES, FILE_BYTES_MIN};
use crate::segment::Segment;
use crate::target::RestoreTarget;

/// Average size below which the regions of a source count as nearly empty.
const SPARSE_REGION_BYTES_MAX: u64 = 1 << 20;
/// Number of concurrent requests for the regions and sizes of the source.
const SURVEYS_MAX: usize = 16;
/// Size of the buffers that the new keys share.
const KEY_BUFFER_BYTES: usize = 64 << 10;

/// A range of the source within one span.
#[derive(Clone)]
struct Part {
    keys: KeyRange,
    /// The physical ID of the copy.
    into: TableId,
    /// The ID of the new table, if the keys are those of rows.
    rows_of: Option<TableId>,
    /// The number of spans, each of which has an equal share in the progress of a row.
    spans: u64,
}

/// A finished step of a block.
enum Step {
    /// The block has been read. `rest` is what remains of its part.
    Read {
        block: Part,
        pairs: Vec<KvPair>,
        bytes: u64,
        rest: KeyRange,
    },
    Ingested {
        block: Part,
        pairs: u64,
    },
}

/// Copies the tables of a clone for one attempt of its job.
pub(super) struct DataCopier<'a> {
    pub source: Snapshot,
    pub commit_ts: Timestamp,
    pub ownership: &'a JobOwnership,
    pub progress: &'a ProgressTracker,
    pub ctx: &'a StatementContext,
}

impl DataCopier<'_> {
    /// Copies what earlier attempts have left, and commits `writes` too. Returns the rows that it has copied,
    /// by new table.
    pub async fn run(
        &self,
        target: &RestoreTarget,
        is_first_attempt: bool,
        mut writes: Vec<KvPair>,
    ) -> Result<HashMap<TableId, u64>> {
        let quota_bytes = self.ctx.memory.quota_bytes();
        let concurrency = BackupProgress::new(&Default::default(), quota_bytes).concurrency;
        let transfer_bytes = TRANSFER_BYTES.min(quota_bytes / 2);
        let mut buffers = self.ctx.memory.reserve();
        buffers.grow(concurrency * transfer_bytes)?;
        let mut parts = self.prepare(target, is_first_attempt).await?;
        let mut steps: FuturesUnordered<BoxFuture<'_, Result<Step>>> = FuturesUnordered::new();
        let mut rows = HashMap::<TableId, u64>::new();
        let mut write_bytes = 0;
        loop {
            while steps.len() < concurrency
                && let Some(part) = parts.pop()
            {
                steps.push(Box::pin(self.read(part, transfer_bytes as u64)));
            }
            let Some(step) = steps.try_next().await? else { break };
            let (block, pairs, is_durable) = match step {
                Step::Read { block, pairs, bytes, rest } => {
                    if !rest.is_empty() {
                        parts.push(Part { keys: rest, ..block.clone() });
                    }
                    if bytes >= FILE_BYTES_MIN {
                        steps.push(Box::pin(self.ingest(block, pairs)));
                        continue;
                    }
                    let count = pairs.len() as u64;
                    for KvPair { key, value } in pairs {
                        // The pair must not keep the buffers of its block alive.
                        let key = Bytes::copy_from_slice(&key);
                        let value = Bytes::copy_from_slice(&value);
                        writes.push(KvPair { key, value });
                    }
                    write_bytes += bytes;
                    (block, count, false)
                }
                Step::Ingested { block, pairs } => (block, pairs, true),
            };
            if let Some(table) = block.rows_of {
                *rows.entry(table).or_default() += pairs;
            }
            self.progress.add_rows_throttled(pairs / block.spans).await;
            if is_durable {
                self.progress.finish(block.keys);
            }
            if write_bytes >= CHECKPOINT_BYTES {
                self.commit(std::mem::take(&mut writes)).await?;
                write_bytes = 0;
            }
        }
        self.commit(writes).await?;
        Ok(rows)
    }

    /// Checks the free space, and gives the copy the region boundaries of the source. Returns the parts that
    /// remain, in descending order.
    async fn prepare(&self, target: &RestoreTarget, is_first_attempt: bool) -> Result<Vec<Part>> {
        let mut spans = Vec::new();
        for table in &target.tables {
            let old = table_spans(&table.old);
            let new = table_spans(&table.new);
            let count = (old.len() / table.old.physical_ids().len()) as u64;
            for (old, new) in old.iter().zip(&new) {
                let keys = span_range(old);
                let into = row::table_of_key(&span_range(new).start);
                let is_rows = keys == row::row_range(row::table_of_key(&keys.start));
                spans.push(Part { keys, into, rows_of: is_rows.then_some(table.new.id), spans: count });
            }
        }
        let mut parts: Vec<Part> = Vec::new();
        let mut splits: Vec<Bytes> = Vec::new();
        let mut bytes = 0_u64;
        let mut replicas = 1_usize;
        for batch in spans.chunks(SURVEYS_MAX) {
            let mut requests = Vec::new();
            for span in batch {
                requests.push(regions::with_prefix(&span.keys.start, &self.ctx.client));
            }
            let found = try_join_all(requests).await?;
            for (span, regions) in batch.iter().zip(found) {
                let mut bounds = vec![span.keys.start.clone()];
                for found in &regions {
                    replicas = replicas.max(found.region.peers.len());
                    let start = codec::decode_bytes_exact(&found.region.start_key).unwrap_or_default();
                    if bounds.last().is_some_and(|last| last[..] < start[..]) && span.keys.contains(&start) {
                        bounds.push(Bytes::from(start));
                    }
                }
                if bounds.len() > 1 {
                    splits.extend(bounds.iter().map(|key| row::with_table_id(span.into, key)));
                }
                bounds.push(span.keys.end.clone());
                for pair in bounds.windows(2) {
                    for keys in self.progress.remaining_in(&KeyRange::new(pair[0].clone(), pair[1].clone())) {
                        parts.push(Part { keys, ..span.clone() });
                    }
                }
            }
        }
        for batch in parts.chunks(SURVEYS_MAX) {
            let mut requests = Vec::new();
            for part in batch {
                requests.push(self.stored_bytes(part.keys.clone()));
            }
            bytes += try_join_all(requests).await?.into_iter().sum::<u64>();
        }
        let available = self.available_bytes().await?;
        check_space(bytes, replicas as u64, &available)?;
        if is_first_attempt && !splits.is_empty() {
            // Clones must not multiply the empty regions of SPLIT TABLE without a bound.
            let count = splits.len() as u64;
            let is_sparse = bytes / count < SPARSE_REGION_BYTES_MAX;
            let reservation = if is_sparse {
                RegionReservation::new(count, DEFAULT_SPLIT_REGIONS, &self.ctx.client).await?
            } else {
                None
            };
            if !is_sparse || reservation.is_some() {
                splits.sort_unstable();
                self.ctx.client.split_regions(&splits).await?;
                if available.len() > replicas {
                    self.ctx.client.scatter_regions(&splits).await?;
                }
            }
        }
        parts.sort_unstable_by(|a, b| b.keys.start.cmp(&a.keys.start));
        Ok(parts)
    }

    /// Returns the approximate size of one replica of a range on disk.
    async fn stored_bytes(&self, mut keys: KeyRange) -> Result<u64> {
        let mut bytes = 0;
        while !keys.is_empty() {
            // At these rates the store reads one cell and returns no rows.
            let request = SampleRowsRequest {
                start_key: keys.start.clone(),
                end_key: keys.end.clone(),
                cell_rate: 1e-9,
                max_bytes: u64::MAX,
                ..SampleRowsRequest::default()
            };
            let response = self.source.sample_rows(request).await?;
            bytes += response.stored_bytes;
            keys.start = response.end_key;
        }
        Ok(bytes)
    }

    /// Returns the free space of each store that takes new data. A store that has not reported yet counts as
    /// unlimited.
    async fn available_bytes(&self) -> Result<Vec<u64>> {
        let pd = self.ctx.client.pd();
        let mut available = Vec::new();
        for store in pd.all_stores().await? {
            if let Some(id) = store.id().if_set().filter(|_| store.state() == metapb::StoreState::Up) {
                available.push(pd.store_stats(id).await?.map_or(u64::MAX, |stats| stats.available));
            }
        }
        Ok(available)
    }

    /// Reads the first block of a part, which may take `memory_bytes` until it is written.
    async fn read(&self, part: Part, memory_bytes: u64) -> Result<Step> {
        let snapshot = Segment { to: self.source.ts().0, from: 0, is_log: false };
        // The handles of small pairs, such as those of an index, take more memory than their data.
        let max_bytes = memory_bytes / if part.rows_of.is_some() { 4 } else { 16 };
        let request = ExportRequest {
            whole: true,
            plain: true,
            max_bytes,
            ..definitions::request(snapshot, &part.keys)
        };
        let response = self.source.export(request).await?;
        let file = response.file;
        let into = part.into;
        let bytes = file.len() as u64;
        let pairs = if bytes < FILE_BYTES_MIN {
            decode(file, into)?
        } else {
            run_in_background(move || decode(file, into)).await?
        };
        let rest = KeyRange::new(response.end_key.clone(), part.keys.end.clone());
        let block = Part { keys: KeyRange::new(part.keys.start.clone(), response.end_key), ..part };
        Ok(Step::Read { block, pairs, bytes, rest })
    }

    async fn ingest(&self, block: Part, pairs: Vec<KvPair>) -> Result<Step> {
        let count = pairs.len() as u64;
        self.ctx.client.ingest(self.commit_ts, pairs, CommandPri::Low).await?;
        Ok(Step::Ingested { block, pairs: count })
    }

    /// Commits pairs, unless the job has another owner or has ended, in which case they could overwrite rows
    /// in use.
    async fn commit(&self, pairs: Vec<KvPair>) -> Result<()> {
        let txn = self.ctx.client.begin(TxnOptions::default()).await?;
        self.ownership.fence(&txn).await?;
        let meta = Meta::new(&txn).await?;
        if meta.job(self.ownership.id).await?.is_none_or(|job| job.state.is_finished()) {
            return Err(Error::SchemaChanged);
        }
        for KvPair { key, value } in pairs {
            txn.put(key, value)?;
        }
        txn.commit().await?;
        Ok(())
    }
}

/// Returns the pairs of an uncompressed export, under the physical ID `into`.
fn decode(file: Bytes, into: TableId) -> Result<Vec<KvPair>> {
    let prefix = row::table_range(into).start;
    let mut pairs = Vec::new();
    let mut keys = BytesMut::with_capacity(KEY_BUFFER_BYTES);
    let decoded = export::read_plain(file, |key, _, value| {
        if let Some(value) = value {
            keys.reserve(key.len());
            keys.extend_from_slice(&prefix);
            keys.extend_from_slice(&key[prefix.len()..]);
            pairs.push(KvPair { key: keys.split().freeze(), value });
        }
    });
    decoded.map_err(|error| Error::internal(format!("a store's export is corrupt: {error}")))?;
    Ok(pairs)
}

/// Checks that the replicas of `bytes` fit into the stores, each of which holds at most one of them.
fn check_space(bytes: u64, replicas: u64, available: &[u64]) -> Result<()> {
    let needed = bytes * replicas.min(available.len() as u64);
    let usable: u64 = available.iter().map(|free| bytes.min(*free)).sum();
    if usable >= needed {
        return Ok(());
    }
    let [needed, usable] = [needed, usable].map(|bytes| bytes.div_ceil(1 << 20));
    Err(clone_error(format!(
        "its replicas need about {needed} MiB, but the stores have room for {usable} MiB; free some space or add stores"
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_replica_needs_space_on_another_store() {
        assert!(check_space(10, 3, &[10, 10, 10]).is_ok());
        assert!(check_space(10, 3, &[u64::MAX, 1000, 9]).is_err());
        assert!(check_space(10, 3, &[1000, 1000, 5, 5]).is_ok());
    }
}
