//! Removes imported SST files that no Raft log entry can need again.

use std::time::Duration;

use rutile_kv_engine::Result;
use rutile_proto::ids::RegionId;
use rutile_proto::import_sstpb::SstMeta;

use super::log_gc::flushed_index;
use crate::command::{self, RaftCommand};
use crate::context::StoreContext;
use crate::storage::ingest::{IngestedFiles, dir, sst_location};

/// Time after which an unreferenced file is deleted. A restart resets it, so that the store can catch up
/// first.
const UNUSED_FILE_TTL: Duration = Duration::from_secs(3600);
/// Number of ingestions above which the store flushes to release their files. Ingestion does not fill the
/// memtables, so nothing else would bound the disk space of the files, or the work of a restart.
const RETAINED_INGESTIONS_MAX: usize = 64;
/// Number of log bytes read at a time.
const LOG_PAGE_BYTES: usize = 1 << 20;

impl IngestedFiles {
    /// Removes the files that no restart would need.
    pub(super) fn remove_flushed(&self, ctx: &StoreContext) -> Result<()> {
        // Do not lock in the loop header: the guard would be held for the whole loop.
        let records = self.take();
        if records.len() > RETAINED_INGESTIONS_MAX {
            ctx.engine.flush_shared()?;
        }
        let mut removed_regions = ahash::AHashSet::new();
        for ingested in records {
            if ctx.registry.get(ingested.region_id).is_none() {
                // Until the region's removal is flushed, a restart would bring it back.
                if removed_regions.insert(ingested.region_id) {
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

/// Removes files that are not referenced by any entry that may still be applied or replayed. With `at_start`,
/// removes only partial uploads, because another store's log may reference the complete files.
pub(crate) fn remove_unused(ctx: &StoreContext, at_start: bool) -> Result<()> {
    let Ok(entries) = std::fs::read_dir(dir(&ctx.engine)) else { return Ok(()) };
    let now = ctx.clock.now();
    let mut first_seen = ctx.ingested.first_seen.lock();
    let seen_before = std::mem::take(&mut *first_seen);
    for entry in entries.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let seen_at = seen_before.get(&name).copied().unwrap_or(now);
        first_seen.insert(name.clone(), seen_at);
        let is_due = if at_start { !name.ends_with(".sst") } else { now >= seen_at + UNUSED_FILE_TTL };
        if !is_due {
            continue;
        }
        let region_id = name.split_once('-').and_then(|(region, _)| region.parse().ok());
        let referenced = match region_id {
            Some(region_id) if name.ends_with(".sst") => is_referenced(ctx, region_id, &name)?,
            _ => false,
        };
        if !referenced {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    Ok(())
}

/// Returns whether an entry whose effect is not yet flushed references the file.
fn is_referenced(ctx: &StoreContext, region_id: RegionId, name: &str) -> Result<bool> {
    let Some(last) = ctx.raft_log.last_index(region_id)? else { return Ok(false) };
    let truncated = ctx.raft_log.truncated(region_id)?.map_or(0, |truncated| truncated.index);
    let mut next = flushed_index(ctx, region_id)?.max(truncated) + 1;
    while next <= last {
        let entries = match ctx.raft_log.entries(region_id, next, last + 1, Some(LOG_PAGE_BYTES)) {
            Ok(entries) if !entries.is_empty() => entries,
            // The log was truncated concurrently.
            _ => return Ok(true),
        };
        for entry in &entries {
            if entry.data.first() != Some(&command::KIND_INGEST) {
                continue;
            }
            let Ok(RaftCommand::Ingest { ingest, .. }) = command::decode(&entry.data) else { continue };
            let matches_file = |meta: &SstMeta| {
                let file = sst_location(&ctx.engine, meta);
                file.is_some_and(|(_, path)| path.file_name().is_some_and(|file_name| *file_name == *name))
            };
            if ingest.files.iter().any(matches_file) {
                return Ok(true);
            }
        }
        next += entries.len() as u64;
    }
    Ok(false)
}
