//! Lifecycle of SST files uploaded for ingestion, from upload until their effect is flushed.
//!
//! A file is stored in `import/`, named by its region ID and its UUID, which is the same on all stores. A
//! Raft entry references the files, and each peer ingests its store's copies, by hard link, when it applies
//! the entry. RocksDB persists them at once, but earlier entries may still be only in the memtable. A restart
//! then replays the log and ingests the files again. A file is therefore retained as long as an entry after
//! the flushed applied index references it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ahash::AHashMap;
use parking_lot::Mutex;
use rutile_kv_engine::{Cf, Engine, Error, Result};
use rutile_proto::ids::RegionId;
use rutile_proto::import_sstpb::SstMeta;
use rutile_proto::key;

/// Returns the column family and path of a file, or `None` if its metadata is invalid.
pub fn sst_location(engine: &Engine, meta: &SstMeta) -> Option<(Cf, PathBuf)> {
    let cf = Cf::from_name(&meta.cf_name).filter(|cf| matches!(cf, Cf::Default | Cf::Write))?;
    if meta.uuid.is_empty() || meta.uuid.len() > 64 {
        return None;
    }
    Some((cf, dir(engine).join(format!("{}-{}.{}.sst", meta.region_id(), hex(&meta.uuid), cf.name()))))
}

pub fn dir(engine: &Engine) -> PathBuf {
    engine.dir().with_file_name("import")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The files ingested by one entry of a region's log.
pub(crate) struct IngestRecord {
    pub(crate) region_id: RegionId,
    pub(crate) index: u64,
    pub(crate) files: Vec<(Cf, PathBuf)>,
}

/// The state from which the store decides when to remove its files. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct IngestedFiles {
    /// The ingestions whose entries are not yet covered by a flush.
    records: Arc<Mutex<Vec<IngestRecord>>>,
    /// The monotonic time at which each file was first listed. Modification times depend on the system clock.
    pub(crate) first_seen: Arc<Mutex<AHashMap<String, Duration>>>,
}

impl IngestedFiles {
    pub(crate) fn add(&self, ingested: IngestRecord) {
        self.records.lock().push(ingested);
    }

    /// Removes and returns all recorded ingestions.
    pub(crate) fn take(&self) -> Vec<IngestRecord> {
        std::mem::take(&mut *self.records.lock())
    }
}

/// Checks that the metadata is valid and that the file exists on this store.
///
/// # Errors
///
/// Fails if the metadata is invalid or the file is missing.
pub fn check_file(engine: &Engine, meta: &SstMeta) -> std::result::Result<(), Error> {
    let file_error = |reason: &str| Error::Rocks(format!("SST file {}: {reason}", hex(&meta.uuid)));
    let (_, path) = sst_location(engine, meta).ok_or_else(|| file_error("invalid file metadata"))?;
    std::fs::metadata(&path).map(drop).map_err(|_| file_error("not found"))
}

/// Returns whether a transaction has written a key since the last flush within the file's range.
///
/// # Errors
///
/// Fails if the engine cannot be read.
pub fn overlaps_memtables(engine: &Engine, meta: &SstMeta) -> Result<bool> {
    let range = meta.range.clone().unwrap_or_default();
    let start = key::txn_pd_key(&range.start);
    let mut end = key::txn_pd_key(&range.end);
    // Sorts after all versions of the last key.
    end.extend_from_slice(&[0xFF; 9]);
    engine.memtables_overlap(Cf::Write, &key::data_key(&start), &key::data_key(&end))
}
