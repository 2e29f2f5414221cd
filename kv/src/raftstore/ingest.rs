//! Table files that clients fill regions with, from when they are written here until their effect is flushed.
//!
//! A file lies in `import/` under its region's id and its own, which is the same on all stores. A raft entry names files; each peer
//! takes its store's copies in when it applies the entry, by hard links. RocksDB keeps them from then on, but what was applied before
//! them may still be in memory only: a restart applies the log again from there, and takes them in again on top. So a file stays as long
//! as an entry behind the flushed applied index names it.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use parking_lot::Mutex;
use rutile_proto::import_sstpb::SstMeta;
use rutile_proto::key;

use super::command::{self, Command};
use super::context::StoreContext;
use super::worker::log_gc::flushed_index;
use crate::engine::{Cf, Engine, Error, IterOptions, Result};

/// After so long nobody will ask for a file any more.
const UNUSED_MAX: Duration = Duration::from_secs(3600);
/// So long after its start a store has the entries that it missed.
const CATCHING_UP: Duration = Duration::from_secs(600);
/// Log read at a time.
const LOG_PAGE_BYTES: usize = 1 << 20;

/// A file's family and place; `None` if its description makes no sense.
pub(crate) fn file_of(engine: &Engine, meta: &SstMeta) -> Option<(Cf, PathBuf)> {
    let cf = Cf::from_name(&meta.cf_name).filter(|cf| matches!(cf, Cf::Default | Cf::Write))?;
    if meta.uuid.is_empty() || meta.uuid.len() > 64 {
        return None;
    }
    Some((cf, dir(engine).join(format!("{}-{}.{}.sst", meta.region_id, hex(&meta.uuid), cf.name()))))
}

pub(crate) fn dir(engine: &Engine) -> PathBuf {
    engine.dir().with_file_name("import")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Files that were taken in, and by which entry of which region's log.
pub(crate) struct Ingested {
    pub(crate) region_id: u64,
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

    /// Removes the files that no restart would need.
    pub(super) fn remove_flushed(&self, ctx: &StoreContext) -> Result<()> {
        // Not in the loop's head: the lock would be held all through it.
        let all = std::mem::take(&mut *self.0.lock());
        let mut ended = ahash::AHashSet::new();
        for ingested in all {
            if ctx.registry.get(ingested.region_id).is_none() {
                // Until the region's end is flushed, a restart brings it back.
                if ended.insert(ingested.region_id) {
                    ctx.engine.flush()?;
                }
            } else if flushed_index(ctx, ingested.region_id)? < ingested.index {
                self.add(ingested);
                continue;
            }
            for (_, path) in ingested.files {
                let _ = std::fs::remove_file(path);
            }
        }
        Ok(())
    }
}

/// Removes files that no entry names which is, or may yet be, applied again. `at_start`: only unfinished ones, as another store's
/// log may name the others.
pub(super) fn remove_unused(ctx: &StoreContext, at_start: bool) -> Result<()> {
    let Ok(entries) = std::fs::read_dir(dir(&ctx.engine)) else { return Ok(()) };
    for entry in entries.flatten() {
        let written = entry.metadata().and_then(|meta| meta.modified()).ok();
        let age = written.and_then(|at| SystemTime::now().duration_since(at).ok()).unwrap_or_default();
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_due = match at_start {
            true => !name.ends_with(".sst"),
            false => age >= UNUSED_MAX && ctx.clock.now() >= CATCHING_UP,
        };
        if !is_due {
            continue;
        }
        let region_id = name.split_once('-').and_then(|(region, _)| region.parse().ok());
        let named = match region_id {
            Some(region_id) if name.ends_with(".sst") => is_named(ctx, region_id, &name)?,
            _ => false,
        };
        if !named {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Whether an entry whose effect is not flushed names a file.
fn is_named(ctx: &StoreContext, region_id: u64, name: &str) -> Result<bool> {
    let Some(last) = ctx.raft_log.last_index(region_id)? else { return Ok(false) };
    let truncated = ctx.raft_log.truncated(region_id)?.map_or(0, |truncated| truncated.index);
    let mut next = flushed_index(ctx, region_id)?.max(truncated) + 1;
    while next <= last {
        let entries = match ctx.raft_log.entries(region_id, next, last + 1, Some(LOG_PAGE_BYTES)) {
            Ok(entries) if !entries.is_empty() => entries,
            // Cut off meanwhile.
            _ => return Ok(true),
        };
        for entry in &entries {
            if entry.data.first() != Some(&command::KIND_INGEST) {
                continue;
            }
            let Ok(Command::Ingest { ingest, .. }) = command::decode(&entry.data) else { continue };
            let is_it = |meta: &SstMeta| {
                let file = file_of(&ctx.engine, meta);
                file.is_some_and(|(_, path)| path.file_name().is_some_and(|known| *known == *name))
            };
            if ingest.files.iter().any(is_it) {
                return Ok(true);
            }
        }
        next += entries.len() as u64;
    }
    Ok(false)
}

/// What the entry of a file's region needs; an error when the file is not there or not as described.
pub(super) fn check_file(engine: &Engine, meta: &SstMeta) -> std::result::Result<(), Error> {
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
