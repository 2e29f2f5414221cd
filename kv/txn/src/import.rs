//! The SST importer for bulk loads: writes sorted pairs from clients into SST files, which the region's
//! leader then ingests through Raft.
//!
//! A file holds data committed at one timestamp, so MVCC orders it among earlier and later versions. Its keys
//! and values have the same format as those that a transaction writes; see `mvcc::write`.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use rutile_kv_engine::{Cf, Engine, SstOptions, SstWriter, prefetch_file};
use rutile_kv_raftstore::storage::ingest;
use rutile_kv_raftstore::{RaftStore, RegionResult};
use rutile_proto::ids::Timestamp;
use rutile_proto::import_sstpb::{Pair, Range, SstMeta, WriteBatch};
use rutile_proto::{codec, key, kvrpcpb};

use crate::mvcc::inline_value;
use crate::mvcc::write::encode_put;

/// Counter that makes temporary file names unique.
static NEXT_FILE_ID: AtomicU64 = AtomicU64::new(0);

/// The longest time to which waiting for compactions extends an upload. It is well below the client's request
/// timeout.
const COMPACTION_WAIT_MAX: Duration = Duration::from_secs(30);
/// Uploads below this size wait less, in proportion, because they cause little compaction.
const FULL_WAIT_BYTES_MIN: u64 = 1 << 20;
/// Interval at which a waiting upload checks the write pressure.
const PRESSURE_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Writes SST files on this store and ingests them.
#[derive(Clone)]
pub struct Importer {
    raft: Arc<RaftStore>,
}

/// An SST file being written.
struct PendingSst<'a> {
    writer: SstWriter<'a>,
    temporary: PathBuf,
    meta: SstMeta,
}

impl Importer {
    /// Creates the importer of a store.
    #[must_use]
    pub fn new(raft: Arc<RaftStore>) -> Self {
        Importer { raft }
    }

    /// Writes committed pairs, sorted by key, into one SST file per affected column family. `meta` identifies
    /// the region and the upload. This call blocks, and the files are durable when it returns.
    ///
    /// An upload that is cut off looks like one that has ended, and the leader may ingest the complete files
    /// of the other stores under the same name. So no file is kept if there are fewer pairs than
    /// `meta.total_kvs`.
    ///
    /// # Errors
    ///
    /// Fails on I/O errors, a full disk, unsorted keys, missing pairs, a missing commit timestamp or an
    /// invalid id.
    pub fn write(
        &self,
        meta: &SstMeta,
        batches: impl Iterator<Item = WriteBatch>,
    ) -> Result<Vec<SstMeta>, String> {
        let engine = self.raft.engine();
        let dir = ingest::dir(engine);
        std::fs::create_dir_all(&dir).map_err(|e| e.to_string())?;
        let options = [Cf::Default, Cf::Write].map(|cf| (cf, engine.sst_options(cf)));
        let mut files = SstFileSet { engine, dir: &dir, options: &options, meta, open: [None, None] };
        let mut is_full = false;
        let batches = batches.take_while(|_| {
            is_full = !self.raft.has_disk_space();
            !is_full
        });
        let filled = files.fill(batches);
        if is_full {
            // The client tries again if the leader lacks the files.
            self.raft.ctx.disk.request_handover(meta.region_id());
        }
        let has_space = if is_full { Err("the store's disk is full".to_owned()) } else { Ok(()) };
        let written = filled.and(has_space).and_then(|()| files.finish());
        if written.is_err() {
            files.open.iter().flatten().for_each(|file| drop(std::fs::remove_file(&file.temporary)));
        }
        written
    }

    /// Prepares the engine for written files, so that ingesting them delays neither the apply thread nor
    /// other writers: waits for compactions that have fallen behind, then flushes the memtables if the files
    /// overlap them. `elapsed` is the time that the upload has taken so far. Ingestion is correct without
    /// this.
    ///
    /// # Errors
    ///
    /// Fails if the flush does.
    pub async fn prepare(&self, files: Vec<SstMeta>, elapsed: Duration) -> Result<Vec<SstMeta>, String> {
        let engine = self.raft.engine().clone();
        let bytes = files.iter().map(|meta| meta.total_bytes).sum();
        wait_for_compactions(bytes, elapsed, || engine.write_pressure()).await;
        let flush = move || -> Result<Vec<SstMeta>, String> {
            if files.iter().any(|meta| ingest::overlaps_memtables(&engine, meta).unwrap_or(false)) {
                engine.flush_shared().map_err(|e| e.to_string())?;
            }
            Ok(files)
        };
        tokio::task::spawn_blocking(flush).await.map_err(|e| e.to_string())?
    }

    /// Ingests previously written files on all peers of their region.
    ///
    /// # Errors
    ///
    /// Returns a region error, for example if this peer is not the leader or the epoch has changed.
    pub async fn ingest(&self, ctx: &kvrpcpb::Context, files: Vec<SstMeta>) -> RegionResult<()> {
        self.raft.ingest(ctx, files).await
    }
}

/// Waits until there is no [write pressure](Engine::write_pressure). The wait is limited in proportion to the
/// pressure, so that a load still advances when other writers keep the pressure up.
async fn wait_for_compactions(bytes: u64, mut elapsed: Duration, pressure: impl Fn() -> f64) {
    let limit = COMPACTION_WAIT_MAX.mul_f64((bytes as f64 / FULL_WAIT_BYTES_MIN as f64).min(1.0));
    while elapsed < limit.mul_f64(pressure().min(1.0)) {
        tokio::time::sleep(PRESSURE_POLL_INTERVAL).await;
        elapsed += PRESSURE_POLL_INTERVAL;
    }
}

struct SstFileSet<'a> {
    engine: &'a Engine,
    dir: &'a Path,
    options: &'a [(Cf, SstOptions); 2],
    meta: &'a SstMeta,
    /// The open files of the default and write column families.
    open: [Option<PendingSst<'a>>; 2],
}

impl SstFileSet<'_> {
    fn fill(&mut self, batches: impl Iterator<Item = WriteBatch>) -> Result<(), String> {
        let mut data_key = Vec::with_capacity(128);
        let mut record = Vec::with_capacity(128);
        for batch in batches {
            let ts = Timestamp(batch.commit_ts);
            if ts == Timestamp::ZERO {
                return Err("batch has no commit timestamp".to_owned());
            }
            for Pair { key, value } in batch.pairs {
                data_key.clear();
                data_key.push(key::DATA_PREFIX);
                codec::encode_bytes(&mut data_key, &key);
                codec::encode_u64_desc(&mut data_key, ts.0);
                let is_short = value.len() <= inline_value::BYTES_MAX;
                if !is_short {
                    self.put(0, ts, &key, &data_key, &value)?;
                }
                record.clear();
                encode_put(&mut record, ts, is_short.then_some(&value[..]));
                self.put(1, ts, &key, &data_key, &record)?;
            }
        }
        Ok(())
    }

    fn put(
        &mut self,
        cf_index: usize,
        ts: Timestamp,
        key: &Bytes,
        data_key: &[u8],
        value: &[u8],
    ) -> Result<(), String> {
        if self.open[cf_index].is_none() {
            let (cf, options) = &self.options[cf_index];
            let unique = NEXT_FILE_ID.fetch_add(1, Ordering::Relaxed);
            let temporary = self.dir.join(format!("{}-{unique}.{}.tmp", self.meta.region_id(), cf.name()));
            let writer = SstWriter::create(options, &temporary).map_err(|e| e.to_string())?;
            let range = Some(Range { start: key.clone(), end: Bytes::new() });
            let meta = SstMeta { cf_name: cf.name().to_owned(), range, ..self.meta.clone() };
            let meta = SstMeta { total_kvs: 0, total_bytes: 0, commit_ts: ts.0, ..meta };
            self.open[cf_index] = Some(PendingSst { writer, temporary, meta });
        }
        let Some(file) = &mut self.open[cf_index] else { return Ok(()) };
        file.writer.put(data_key, value).map_err(|e| e.to_string())?;
        file.meta.commit_ts = file.meta.commit_ts.min(ts.0);
        file.meta.total_kvs += 1;
        file.meta.total_bytes += (data_key.len() + value.len()) as u64;
        if let Some(range) = &mut file.meta.range {
            range.end = key.clone();
        }
        Ok(())
    }

    fn finish(&mut self) -> Result<Vec<SstMeta>, String> {
        // Every pair has a record in the write column family.
        let pairs = self.open[1].as_ref().map_or(0, |file| file.meta.total_kvs);
        if pairs < self.meta.total_kvs {
            return Err(format!("the upload ended after {pairs} of {} pairs", self.meta.total_kvs));
        }
        let mut metas = Vec::new();
        for PendingSst { writer, temporary, mut meta } in self.open.iter_mut().filter_map(Option::take) {
            let text = |e: std::io::Error| e.to_string();
            writer.finish().map_err(|e| e.to_string())?;
            // Loaded rows are soon read by queries or by a compaction. A larger store would evict them before
            // that.
            if self.engine.used_size_bytes() <= rutile_base::memory::limit_bytes() as u64 / 4 {
                prefetch_file(&temporary);
            }
            meta.length = std::fs::metadata(&temporary).map_err(text)?.len();
            let (_, path) = ingest::sst_location(self.engine, &meta).ok_or("SST file has an invalid id")?;
            std::fs::rename(&temporary, path).map_err(text)?;
            metas.push(meta);
        }
        std::fs::File::open(self.dir).and_then(|dir| dir.sync_all()).map_err(|e| e.to_string())?;
        Ok(metas)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test]
    async fn upload_waits_until_the_pressure_ends_or_for_a_time_in_proportion() {
        for (bytes, elapsed, pressures, checks) in [
            (FULL_WAIT_BYTES_MIN, Duration::ZERO, [0.0; 4], 1),
            (FULL_WAIT_BYTES_MIN, Duration::ZERO, [2.0, 1.0, 0.5, 0.0], 4),
            (FULL_WAIT_BYTES_MIN, Duration::ZERO, [0.0025; 4], 3),
            (FULL_WAIT_BYTES_MIN, COMPACTION_WAIT_MAX, [2.0; 4], 1),
            (1000, Duration::ZERO, [2.0; 4], 2),
        ] {
            let checked = Cell::new(0_usize);
            wait_for_compactions(bytes, elapsed, || pressures[checked.replace(checked.get() + 1)]).await;
            assert_eq!(checked.get(), checks, "{pressures:?}");
        }
    }
}
