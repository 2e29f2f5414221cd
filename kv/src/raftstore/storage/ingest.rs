//! Table files that clients fill regions with, from when they are written here until their effect is flushed.
//!
//! A file lies in `import/` under its region's id and its own, which is the same on all stores. A raft entry names files; each peer
//! takes its store's copies in when it applies the entry, by hard links. RocksDB keeps them from then on, but what was applied before
//! them may still be in memory only: a restart applies the log again from there, and takes them in again on top. So a file stays as long
//! as an entry behind the flushed applied index names it.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use rutile_proto::ids::RegionId;
use rutile_proto::import_sstpb::SstMeta;
use rutile_proto::key;

use crate::engine::{Cf, Engine, Error, IterOptions, Result};

/// A file's family and place; `None` if its description makes no sense.
pub(crate) fn file_of(engine: &Engine, meta: &SstMeta) -> Option<(Cf, PathBuf)> {
    let cf = Cf::from_name(&meta.cf_name).filter(|cf| matches!(cf, Cf::Default | Cf::Write))?;
    if meta.uuid.is_empty() || meta.uuid.len() > 64 {
        return None;
    }
    Some((cf, dir(engine).join(format!("{}-{}.{}.sst", meta.region_id(), hex(&meta.uuid), cf.name()))))
}

pub(crate) fn dir(engine: &Engine) -> PathBuf {
    engine.dir().with_file_name("import")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Files that were taken in, and by which entry of which region's log.
pub(crate) struct Ingested {
    pub(crate) region_id: RegionId,
    pub(crate) index: u64,
    pub(crate) files: Vec<(Cf, PathBuf)>,
}

/// What the apply threads have taken in and no flush has covered yet. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct IngestedFiles(Arc<Mutex<Vec<Ingested>>>);

impl IngestedFiles {
    pub(crate) fn add(&self, ingested: Ingested) {
        self.0.lock().push(ingested);
    }

    /// Removes and returns all recorded ingestions.
    pub(crate) fn take(&self) -> Vec<Ingested> {
        std::mem::take(&mut *self.0.lock())
    }
}

/// What the entry of a file's region needs; an error when the file is not there or not as described.
pub(in crate::raftstore) fn check_file(engine: &Engine, meta: &SstMeta) -> std::result::Result<(), Error> {
    let bad = |what: &str| Error::Rocks(format!("table file {}: {what}", hex(&meta.uuid)));
    let (_, path) = file_of(engine, meta).ok_or_else(|| bad("no such file is possible"))?;
    match std::fs::metadata(&path) {
        Ok(_) => Ok(()),
        Err(_) => Err(bad("not found")),
    }
}

/// Whether a transaction has written a key within a file's range.
pub(crate) fn holds_keys(engine: &Engine, meta: &SstMeta) -> Result<bool> {
    let range = meta.range.clone().unwrap_or_default();
    let (start, mut end) = (key::txn_pd_key(&range.start), key::txn_pd_key(&range.end));
    // Behind all versions of the last key.
    end.extend_from_slice(&[0xFF; 9]);
    let options = IterOptions {
        lower: key::data_key(&start),
        upper: key::data_key(&end),
        skip_cache: true,
        ..Default::default()
    };
    Arc::new(engine.snapshot()).iter(Cf::Write, options).seek_to_first()
}
